//! The history identifies the sequence of Raft log entries that produced a control state, so that
//! nodes can detect that their logs have forked (docs/internals/adr/0054-histories.md).
//!
//! If a majority of the voters is reset to older disk contents, they reissue terms, indexes and
//! ids, so Raft cannot distinguish the new entries from the lost ones. Therefore each new leader
//! begins a *branch* with a random id, and every non-blank entry (one with a command) belongs to
//! the latest branch. Two logs are equal up to an index if their last non-blank entries up to that
//! index have the same branch and index.
//!
//! The design follows the timelines of PostgreSQL and the failover log of Couchbase.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::{Command, State};
use crate::kv::bucket::number_of;
use crate::level::Level;
use crate::refusal::Refused;

/// Bounds the history to about 20 kB. If a node has missed more leader changes than this, its log
/// can no longer be compared with the others.
const BRANCHES_MAX: usize = 1024;

/// The log entries from the start of one leader's branch to the start of the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Branch {
    id: u64,
    first_index: u64,
    /// The log index of the branch's last entry that is not blank.
    last_index: u64,
    /// The first bucket number (a bucket id without its flag bits) that this branch may have
    /// issued.
    next_bucket: u32,
}

/// The latest branches of a log, oldest first. It is empty below format level 4.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    branches: VecDeque<Branch>,
    /// Whether older branches were dropped.
    is_truncated: bool,
}

/// Identifies a prefix of a log by its last entry that is not blank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogTip {
    /// The prefix ends before the first branch.
    None,
    Entry {
        branch: u64,
        index: u64,
    },
    /// The prefix ends in a branch that was dropped.
    Unknown,
}

impl History {
    pub fn is_empty(&self) -> bool {
        self.branches.is_empty()
    }

    /// Returns the tip of the log prefix that ends just before `end_index`.
    pub fn tip(&self, end_index: u64) -> LogTip {
        match self
            .branches
            .iter()
            .rfind(|branch| branch.first_index < end_index)
        {
            Some(branch) => LogTip::Entry {
                branch: branch.id,
                index: branch.last_index.min(end_index - 1),
            },
            None if self.is_truncated => LogTip::Unknown,
            None => LogTip::None,
        }
    }

    /// The lowest bucket number that the two histories may have given to different buckets. `None`
    /// if the point of the fork is unknown, because the histories share no branch and at least one
    /// has dropped old branches.
    pub fn first_disputed_bucket(&self, other: &Self) -> Option<u32> {
        let position_in_other = |branch: &Branch| {
            other
                .branches
                .iter()
                .rposition(|other_branch| other_branch.id == branch.id)
        };
        let last_common_branch = self
            .branches
            .iter()
            .enumerate()
            .rev()
            .find_map(|(position, branch)| Some((position, position_in_other(branch)?)));
        let (own_position, other_position) = match last_common_branch {
            Some((own_position, other_position)) => (own_position + 1, other_position + 1),
            None if self.is_truncated || other.is_truncated => return None,
            None => (0, 0),
        };

        let branches_after_fork = self
            .branches
            .get(own_position)
            .into_iter()
            .chain(other.branches.get(other_position));
        Some(
            branches_after_fork
                .map(|branch| branch.next_bucket)
                .min()
                .unwrap_or(u32::MAX),
        )
    }

    /// Adds an entry that is not blank. `new_branch_id` is set if the entry begins a branch.
    pub fn add(&mut self, index: u64, new_branch_id: Option<u64>, next_bucket: u32) {
        match (new_branch_id, self.branches.back_mut()) {
            (Some(id), _) => self.branches.push_back(Branch {
                id,
                first_index: index,
                last_index: index,
                next_bucket,
            }),
            (None, Some(current)) => current.last_index = index,
            (None, None) => {}
        }

        if self.branches.len() > BRANCHES_MAX {
            self.branches.pop_front();
            self.is_truncated = true;
        }
    }
}

/// A summary of a node's log, sufficient to compare it with another node's log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogSummary {
    /// The history of the whole log, including entries that are not applied yet.
    pub history: History,
    /// The index after the last applied entry.
    pub applied_end_index: u64,
    /// The index after the last entry.
    pub end_index: u64,
}

impl LogSummary {
    /// Whether this log has every entry that `other` has applied. `None` if this log's history has
    /// dropped the branch that would show it.
    pub fn contains(&self, other: &Self) -> Option<bool> {
        match (
            self.history.tip(other.applied_end_index),
            other.history.tip(other.applied_end_index),
        ) {
            // `other` has no history, because its node is new or last ran below format level 4.
            (LogTip::Unknown, LogTip::None) => Some(true),
            (LogTip::Unknown, _) => None,
            (own_tip, other_tip) => {
                Some(own_tip == other_tip && self.end_index >= other.applied_end_index)
            }
        }
    }

    /// Whether each log has applied entries that the other lacks. That happens only if the history
    /// has forked.
    pub fn diverges_from(&self, other: &Self) -> bool {
        self.contains(other) == Some(false) && other.contains(self) == Some(false)
    }
}

/// A header on a data request between nodes. It identifies the sender's control log, because forked
/// logs may use the same bucket id for different buckets.
///
/// ```text
/// [0xff] [end_index: u64] [branch: u64] [index: u64] [the request]
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryMark {
    /// The mark covers the entries before this index.
    pub end_index: u64,
    /// The branch id and the index of the last non-blank entry that the mark covers.
    branch: u64,
    index: u64,
}

impl HistoryMark {
    /// Distinguishes a mark from a bare request, whose first byte is a format version and never has
    /// this value.
    const TAG: u8 = 0xff;

    /// Returns the mark of the entries before the index `end_index`. Returns `None` before the first
    /// branch, because peers may then run a release that cannot parse marks.
    pub fn of(history: &History, end_index: u64) -> Option<Self> {
        let LogTip::Entry { branch, index } = history.tip(end_index) else {
            return None;
        };
        Some(Self {
            end_index,
            branch,
            index,
        })
    }

    /// Returns the request with this mark in front of it.
    pub fn prepend_to(self, request: &[u8]) -> Vec<u8> {
        let fields = [self.end_index, self.branch, self.index].map(u64::to_le_bytes);
        [&[Self::TAG], fields.as_flattened(), request].concat()
    }

    /// Splits a message into its mark, if it has one, and the request.
    pub fn split(bytes: &[u8]) -> (Option<Self>, &[u8]) {
        let parse = || {
            let (end_index, rest) = bytes.strip_prefix(&[Self::TAG])?.split_first_chunk()?;
            let (branch, rest) = rest.split_first_chunk()?;
            let (index, request) = rest.split_first_chunk()?;
            let [end_index, branch, index] = [*end_index, *branch, *index].map(u64::from_le_bytes);
            Some((
                Some(Self {
                    end_index,
                    branch,
                    index,
                }),
                request,
            ))
        };
        parse().unwrap_or((None, bytes))
    }

    /// Whether this mark proves that the sender's history differs from `history`.
    /// `applied_end_index` is the index after the last entry that the receiver has applied.
    pub fn contradicts(self, history: &History, applied_end_index: u64) -> bool {
        let own_tip = history.tip(self.end_index);
        applied_end_index >= self.end_index
            && own_tip != LogTip::Unknown
            && own_tip
                != LogTip::Entry {
                    branch: self.branch,
                    index: self.index,
                }
    }
}

impl Command {
    /// The id of the branch that this command begins.
    pub fn new_branch_id(&self) -> Option<u64> {
        if let Self::BeginBranch { id } = self {
            Some(*id)
        } else {
            None
        }
    }
}

impl State {
    /// Applies the command of a log entry. The entry joins the history even if the command is
    /// refused.
    pub fn apply_entry(&mut self, index: u64, command: Command) -> Result<Applied, Refused> {
        self.add_to_history(index, command.new_branch_id());
        self.apply(command)
    }

    /// Adds an entry that is not blank to the history. See [`History::add`].
    pub fn add_to_history(&mut self, index: u64, new_branch_id: Option<u64>) {
        if self.level() >= Level::FOUR {
            self.sections
                .history
                .add(index, new_branch_id, self.next_bucket_id);
        }
    }

    /// The names of the user's buckets whose bucket number is at least `number`.
    pub fn bucket_names_from_number(&self, number: u32) -> Vec<String> {
        self.user_buckets()
            .filter(|(_, bucket)| number_of(bucket.id) >= number)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Before a node replaces this state with `new`, it must drop the data of all buckets whose ids
    /// may have a different meaning in `new`. Returns the lowest such bucket number, or `None` if
    /// all ids keep their meaning. `applied_end_index` is the index after the last entry that the
    /// node has applied.
    pub fn first_bucket_to_drop(&self, applied_end_index: u64, new: &Self) -> Option<u32> {
        // Only a recovery from the loss of most voters can fork the history, and every recovery
        // raises the generation.
        if new.generation <= self.generation {
            return None;
        }

        let (own_history, new_history) = (&self.sections.history, &new.sections.history);
        let disputed_by_history =
            if own_history.tip(applied_end_index) == new_history.tip(applied_end_index) {
                None
            } else {
                own_history.first_disputed_bucket(new_history)
            };

        // Below format level 4 there is no history, and buckets are never renamed. So an id with a
        // different name in each state shows that the id was issued twice.
        let is_disputed = |(name, id): &(&String, _)| {
            new.buckets
                .iter()
                .any(|(new_name, bucket)| number_of(bucket.id) == *id && new_name != *name)
        };
        let disputed_by_name = if self.level() < Level::FOUR && new.level() < Level::FOUR {
            self.buckets
                .iter()
                .map(|(name, bucket)| (name, number_of(bucket.id)))
                .filter(is_disputed)
                .map(|(_, id)| id)
                .min()
        } else {
            None
        };

        let first_disputed = disputed_by_name
            .into_iter()
            .chain(disputed_by_history)
            .min()?;
        let is_disputed_number_in_use = self.next_bucket_id > first_disputed
            || new
                .buckets
                .values()
                .any(|bucket| number_of(bucket.id) >= first_disputed);
        is_disputed_number_in_use.then_some(first_disputed)
    }
}

#[cfg(test)]
mod tests {
    use super::{BRANCHES_MAX, History, HistoryMark, LogSummary};
    use ringfort_base::codec;

    /// Builds a fully applied log with one entry per character: a digit begins the branch with that
    /// id, `b` creates a bucket, and `.` is a blank entry.
    fn log(entries: &str) -> LogSummary {
        let mut history = History::default();
        let mut next_bucket = 1;
        for (index, entry) in (0..)
            .zip(entries.chars())
            .filter(|(_, entry)| *entry != '.')
        {
            history.add(index, entry.to_digit(10).map(u64::from), next_bucket);
            next_bucket += u32::from(entry == 'b');
        }
        LogSummary {
            history,
            applied_end_index: entries.len() as u64,
            end_index: entries.len() as u64,
        }
    }

    #[test]
    fn a_log_contains_exactly_its_prefixes() {
        let whole_log = "b.1bb..2b.";
        for len in 0..whole_log.len() {
            let prefix = log(&whole_log[..len]);
            assert_eq!(
                (
                    log(whole_log).contains(&prefix),
                    prefix.contains(&log(whole_log))
                ),
                (Some(true), Some(false)),
                "{len}"
            );
        }

        for other in ["b.1bb..3b.", "b.1bbb", "b.1b.", "b.1bb.2", "b.1bb..."] {
            assert!(log(whole_log).diverges_from(&log(other)), "{other}");
        }
        assert!(
            !log(whole_log).diverges_from(&LogSummary {
                applied_end_index: 5,
                ..log("b.1bbb")
            }),
            "an entry that was never committed"
        );
    }

    #[test]
    fn buckets_are_disputed_from_the_fork_on() {
        for (first_log, second_log, first_disputed) in [
            ("1bbb", "1b.2b", 2),
            ("1b.2bb.3b", "1b.2b.4bb", 3),
            ("b1b", "bb", 2),
            ("1b", "2b", 1),
        ] {
            let (first_log, second_log) = (log(first_log).history, log(second_log).history);
            assert_eq!(
                [
                    first_log.first_disputed_bucket(&second_log),
                    second_log.first_disputed_bucket(&first_log)
                ],
                [Some(first_disputed); 2]
            );
        }
    }

    #[test]
    fn a_node_that_has_missed_too_many_branches_cannot_be_compared() {
        let lagging_node = log("1b");
        let mut leader = lagging_node.clone();
        for id in 2..=BRANCHES_MAX as u64 + 1 {
            assert_eq!(leader.contains(&lagging_node), Some(true));
            leader.history.add(id, Some(id), 2);
        }
        assert_eq!(
            (
                leader.contains(&lagging_node),
                leader.history.first_disputed_bucket(&lagging_node.history)
            ),
            (None, None)
        );
        assert_eq!(leader.contains(&LogSummary::default()), Some(true));
    }

    #[test]
    fn a_mark_contradicts_only_a_forked_history_that_is_applied_up_to_the_mark() {
        let mark = HistoryMark::of(&log("1b.2b").history, 5).unwrap();
        let contradicts =
            |entries| mark.contradicts(&log(entries).history, log(entries).applied_end_index);
        assert_eq!(
            ["1b.2bb", "1b.3", "1b.3b", "1bbbb"].map(contradicts),
            [false, false, true, true]
        );

        let bytes = mark.prepend_to(b"r");
        assert_eq!(
            codec::hex(&bytes),
            "ff05000000000000000200000000000000040000000000000072"
        );
        assert_eq!(HistoryMark::split(&bytes), (Some(mark), b"r".as_slice()));
        assert_eq!(HistoryMark::split(b"r"), (None, b"r".as_slice()));
    }

    #[test]
    fn a_history_matches_golden_bytes() {
        assert_eq!(
            codec::hex(&postcard::to_vec(&log("1b.2b").history).unwrap()),
            "02010001010203040200"
        );
    }
}
