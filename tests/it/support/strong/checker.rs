//! What one strong key promises, as a specification for the linearizability checker of
//! `todc-utils`.

use todc_utils::{Action, History, Specification, WGLChecker};

/// Every put has a value of its own, so a value also stands for its ETag.
pub type Held = Option<u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    None,
    Absent,
    Matches(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Done,
    ConditionFailed,
    /// 504, a timeout or a broken connection: it may take effect at any later time, or never.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Read(Held),
    /// Without a value it is a delete.
    Write(Held, Condition, Answer),
}

/// An operation between two ticks of a counter that all clients share.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    pub began: u64,
    pub ended: u64,
    pub operation: Operation,
}

impl Entry {
    pub fn is_unknown(&self) -> bool {
        matches!(self.operation, Operation::Write(_, _, Answer::Unknown))
    }
}

struct Key;

impl Specification for Key {
    type State = Held;
    type Operation = Operation;

    fn init() -> Held {
        None
    }

    fn apply(operation: &Operation, held: &Held) -> (bool, Held) {
        match *operation {
            Operation::Read(seen) => (seen == *held, *held),
            Operation::Write(new, condition, answer) => {
                let holds = match condition {
                    Condition::None => true,
                    Condition::Absent => held.is_none(),
                    Condition::Matches(value) => *held == Some(value),
                };
                (
                    answer == Answer::Unknown || holds == (answer == Answer::Done),
                    if holds { new } else { *held },
                )
            }
        }
    }
}

/// A write with an unknown outcome ends after everything else. The checker can place it there,
/// which is as good as never.
pub fn is_linearizable(entries: &[Entry]) -> bool {
    let mut actions = Vec::new();
    for (number, entry) in entries.iter().enumerate() {
        actions.push((entry.began, number, Action::Call(entry.operation)));
        let ended = if entry.is_unknown() {
            u64::MAX
        } else {
            entry.ended
        };
        actions.push((ended, number, Action::Response(entry.operation)));
    }
    actions.sort_by_key(|(tick, ..)| *tick);
    let actions = actions
        .into_iter()
        .map(|(_, number, action)| (number, action))
        .collect();
    entries.is_empty() || WGLChecker::<Key>::is_linearizable(History::from_actions(actions))
}
