//! Reads a strong key in one round. Owners answer with their durable state. If the result is
//! uncertain, the read goes through the [`proposer`](super::proposer), which also settles the key
//! for later reads.

use std::sync::Arc;

use super::Rules;
use crate::kv::object::Object;
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, ballots};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// How long to wait for a majority.
const TIMEOUT_MS: u64 = 300;
/// How long to wait for more answers after a majority disagrees.
const GRACE_MS: u64 = 10;

#[derive(Debug, PartialEq, Eq)]
pub enum ReadVerdict {
    Chosen(Option<Arc<Object>>),
    Doubt,
}

#[derive(Debug)]
pub struct FastRead {
    rules: Rules,
    /// Each owner's accepted ballot; none if it has promised a higher one.
    responses: Vec<(NodeId, Option<Ballot>)>,
    failed: Owners,
    /// See [`Self::including`].
    included: Owners,
    /// What a majority agrees on, while an included owner's response is outstanding.
    chosen: Option<(Ballot, Option<Arc<Object>>)>,
    until_ms: u64,
}

impl FastRead {
    /// The driver asks all of [`Rules::owners`].
    pub fn new(rules: Rules, now_ms: u64) -> Self {
        Self {
            rules,
            responses: Vec::new(),
            failed: Owners::new(),
            included: Owners::new(),
            chosen: None,
            until_ms: now_ms + TIMEOUT_MS,
        }
    }

    /// Makes the read doubtful if one of these owners is silent or ahead of the majority. A
    /// proposal without a first round may have reached only that owner, and a repair could still
    /// make it the chosen one.
    #[must_use]
    pub fn including(self, included: Owners) -> Self {
        Self { included, ..self }
    }

    /// Handles an owner's response. Returns the verdict once there is one.
    pub fn holds(
        &mut self,
        from: NodeId,
        object: Option<Arc<Object>>,
        now_ms: u64,
    ) -> Option<ReadVerdict> {
        let (promised, accepted) = ballots(object.as_deref());
        let settled =
            (promised == accepted || Mutant::ReadIgnoresPromise.is_on()).then_some(accepted);
        self.responses.push((from, settled));
        let agreeing: Owners = self
            .responses
            .iter()
            .filter(|(_, ballot)| *ballot == Some(accepted))
            .map(|(owner, _)| *owner)
            .collect();
        if settled.is_some() && self.rules.can_read(&agreeing) {
            self.chosen = Some((accepted, object));
        }

        let covers_included = |chosen: Ballot| {
            self.included.iter().all(|included| {
                self.responses.iter().any(|(owner, held)| {
                    owner == included && held.is_some_and(|held| held <= chosen)
                })
            })
        };
        match self.chosen.take_if(|(ballot, _)| covers_included(*ballot)) {
            Some((_, object)) => Some(ReadVerdict::Chosen(object)),
            None => self.check_doubt(now_ms),
        }
    }

    /// Records that an owner refused or cannot be reached.
    pub fn fails(&mut self, from: NodeId, now_ms: u64) -> Option<ReadVerdict> {
        self.failed.push(from);
        self.check_doubt(now_ms)
    }

    fn check_doubt(&mut self, now_ms: u64) -> Option<ReadVerdict> {
        let responders: Owners = self.responses.iter().map(|(owner, _)| *owner).collect();
        if self.rules.can_read(&responders) {
            self.until_ms = self.until_ms.min(now_ms + GRACE_MS);
        }
        let remaining = self.rules.without(&self.failed);
        (remaining.iter().all(|owner| responders.contains(owner))
            || !self.rules.can_read(&remaining))
        .then_some(ReadVerdict::Doubt)
    }

    /// The deadline, after which the verdict is [`ReadVerdict::Doubt`].
    pub fn until_ms(&self) -> u64 {
        self.until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::fixtures::rule;
    use crate::kv::object::Stamp;
    use crate::kv::strong::cell::Cell;

    fn cell(stamp: u64) -> Option<Arc<Object>> {
        let ballot = Ballot {
            stamp: Stamp(stamp),
            ..Ballot::ZERO
        };
        Some(Arc::new(
            Cell {
                promised: ballot,
                accepted: ballot,
                ..Cell::of(None)
            }
            .into_object(),
        ))
    }

    #[test]
    fn a_read_for_a_watch_is_doubtful_while_its_reporter_is_ahead() {
        for (reported, verdict) in [
            (4, ReadVerdict::Chosen(cell(5))),
            (5, ReadVerdict::Chosen(cell(5))),
            (6, ReadVerdict::Doubt),
        ] {
            let quorum = rule(1..=3, 2);
            let rules = Rules {
                writes: vec![quorum.clone()],
                reads: quorum,
            };
            let mut read = FastRead::new(rules, 0).including(Owners::from_iter([NodeId(3)]));

            assert_eq!(read.holds(NodeId(1), cell(5), 0), None);
            assert_eq!(read.holds(NodeId(2), cell(5), 0), None);
            assert_eq!(read.holds(NodeId(3), cell(reported), 0), Some(verdict));
        }
    }
}
