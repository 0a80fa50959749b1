//! The history identifies the sequence of Raft log entries that produced a control state, so that
//! nodes can detect that their logs have forked (docs/internals/adr/0054-histories.md).
//!
//! A log forks if a majority of the voters is reset to older disk contents. Those voters reissue
//! terms, indexes and ids, so Raft cannot distinguish the new entries from the lost ones.
//!
//! To make a fork visible, each new leader appends an entry with a random id. That entry begins a
//! *branch*: the non-blank entries (commands and membership changes) up to the next branch.
//!
//! The *tip* of a log prefix identifies its last non-blank entry, by branch id and log index. Two
//! prefixes of the same length are equal if their tips are equal.
//!
//! The design follows the timelines of PostgreSQL and the failover log of Couchbase.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::{Command, State};
use crate::kv::bucket::sequence_number_of;
use crate::level::FormatLevel;
use crate::refusal::Refused;

/// Bounds the history to about 20 kB. If a node has missed more leader changes than this, its log
/// can no longer be compared with the logs of other nodes.
const BRANCHES_MAX: usize = 1024;

/// The log entries from the start of one leader's branch to the start of the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Branch {
    id: u64,
    first_index: u64,
    /// The log index of the branch's last non-blank entry.
    last_index: u64,
    /// The next unused bucket number (a bucket id without its flag bits) when this branch began.
    next_bucket_number: u32,
}

/// The latest branches of a log, oldest first. The history is empty until the cluster reaches
/// format level 4.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    branches: VecDeque<Branch>,
    /// Whether older branches were dropped.
    is_truncated: bool,
}

/// Identifies a prefix of a log by its last non-blank entry.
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

    /// The lowest bucket number that the two histories may have assigned to different buckets, or
    /// `u32::MAX` if both end in the same branch.
    ///
    /// Returns `None` if the fork point is unknown: the histories share no branch, and at least one
    /// of them is truncated.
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
        let (local_position, other_position) = match last_common_branch {
            Some((local_position, other_position)) => (local_position + 1, other_position + 1),
            None if self.is_truncated || other.is_truncated => return None,
            None => (0, 0),
        };

        let branches_after_fork = self
            .branches
            .get(local_position)
            .into_iter()
            .chain(other.branches.get(other_position));
        Some(
            branches_after_fork
                .map(|branch| branch.next_bucket_number)
                .min()
                .unwrap_or(u32::MAX),
        )
    }

    /// Adds a non-blank entry. `new_branch_id` is set if the entry begins a branch.
    pub fn add(&mut self, index: u64, new_branch_id: Option<u64>, next_bucket_number: u32) {
        match (new_branch_id, self.branches.back_mut()) {
            (Some(id), _) => self.branches.push_back(Branch {
                id,
                first_index: index,
                last_index: index,
                next_bucket_number,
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
    /// Whether this log has every entry that `other` has applied. Returns `None` if the branch
    /// needed for the comparison was dropped from this log's history.
    pub fn contains(&self, other: &Self) -> Option<bool> {
        match (
            self.history.tip(other.applied_end_index),
            other.history.tip(other.applied_end_index),
        ) {
            // `other` has no history, because its node is new or last ran below format level 4. Its
            // entries precede every branch, so they count as contained.
            (LogTip::Unknown, LogTip::None) => Some(true),
            (LogTip::Unknown, _) => None,
            (local_tip, other_tip) => {
                Some(local_tip == other_tip && self.end_index >= other.applied_end_index)
            }
        }
    }

    /// Whether each log has applied entries that the other lacks. That happens only if the history
    /// has forked.
    pub fn diverges_from(&self, other: &Self) -> bool {
        self.contains(other) == Some(false) && other.contains(self) == Some(false)
    }
}

/// A header on a data request between nodes. The mark identifies the tip of the sender's Raft log,
/// so that the receiver can detect a fork. After a fork, the bucket id in the request may denote
/// different buckets on the two nodes.
///
/// ```text
/// [0xff] [end_index: u64] [tip_branch_id: u64] [tip_index: u64] [the request]
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryMark {
    /// The mark covers the entries before this index.
    pub end_index: u64,
    /// The branch id and the index of the last non-blank entry that the mark covers.
    tip_branch_id: u64,
    tip_index: u64,
}

impl HistoryMark {
    /// The first byte of a mark. A request without a mark begins with a format version, which never
    /// has this value.
    const TAG: u8 = 0xff;

    /// Returns the mark of the entries before `end_index`, or `None` in two cases:
    /// - Their tip is unknown.
    /// - They all precede the first branch, so peers may still run a release that cannot parse
    ///   marks.
    pub fn of(history: &History, end_index: u64) -> Option<Self> {
        let LogTip::Entry { branch, index } = history.tip(end_index) else {
            return None;
        };
        Some(Self {
            end_index,
            tip_branch_id: branch,
            tip_index: index,
        })
    }

    /// Returns the request with this mark in front of it.
    pub fn prepend_to(self, request: &[u8]) -> Vec<u8> {
        let fields = [self.end_index, self.tip_branch_id, self.tip_index].map(u64::to_le_bytes);
        [&[Self::TAG], fields.as_flattened(), request].concat()
    }

    /// Splits a message into its mark, if it has one, and the request.
    pub fn split(bytes: &[u8]) -> (Option<Self>, &[u8]) {
        let parse = || {
            let (end_index, rest) = bytes.strip_prefix(&[Self::TAG])?.split_first_chunk()?;
            let (tip_branch_id, rest) = rest.split_first_chunk()?;
            let (tip_index, request) = rest.split_first_chunk()?;
            let [end_index, tip_branch_id, tip_index] =
                [*end_index, *tip_branch_id, *tip_index].map(u64::from_le_bytes);
            Some((
                Some(Self {
                    end_index,
                    tip_branch_id,
                    tip_index,
                }),
                request,
            ))
        };
        parse().unwrap_or((None, bytes))
    }

    /// Whether this mark proves that the sender's history differs from `history`.
    /// `applied_end_index` is the index after the last entry that the receiver has applied.
    pub fn contradicts(self, history: &History, applied_end_index: u64) -> bool {
        let local_tip = history.tip(self.end_index);
        applied_end_index >= self.end_index
            && local_tip != LogTip::Unknown
            && local_tip
                != LogTip::Entry {
                    branch: self.tip_branch_id,
                    index: self.tip_index,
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
    /// Applies the command of a log entry. The entry is added to the history even if the command is
    /// refused.
    pub fn apply_entry(&mut self, index: u64, command: Command) -> Result<Applied, Refused> {
        self.add_to_history(index, command.new_branch_id());
        self.apply(command)
    }

    /// Adds a non-blank entry to the history. See [`History::add`].
    pub fn add_to_history(&mut self, index: u64, new_branch_id: Option<u64>) {
        if self.level() >= FormatLevel::FOUR {
            self.sections
                .history
                .add(index, new_branch_id, self.next_bucket_id);
        }
    }

    /// The names of the user-created buckets whose bucket number is at least `min_number`.
    pub fn bucket_names_from_number(&self, min_number: u32) -> Vec<String> {
        self.user_buckets()
            .filter(|(_, bucket)| sequence_number_of(bucket.id) >= min_number)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the lowest bucket number that may denote a different bucket in `new_state`. Before a
    /// node replaces this state with `new_state`, it must drop the data of all buckets from that
    /// number on.
    ///
    /// Returns `None` if no fork is detected, if the fork point is unknown, or if neither state
    /// uses a disputed number.
    ///
    /// `applied_end_index` is the index after the last entry that the node has applied.
    pub fn first_bucket_to_drop(&self, applied_end_index: u64, new_state: &Self) -> Option<u32> {
        // A node switches to a forked history only after a recovery from the loss of most voters.
        // Every recovery raises `generation`, so without a higher generation there is no fork.
        if new_state.generation <= self.generation {
            return None;
        }

        let (local_history, new_history) = (&self.sections.history, &new_state.sections.history);
        let disputed_by_history =
            if local_history.tip(applied_end_index) == new_history.tip(applied_end_index) {
                None
            } else {
                local_history.first_disputed_bucket(new_history)
            };

        // Below format level 4 there is no history, so compare bucket names. Buckets are never
        // renamed at those levels, so a number with two different names was issued twice.
        let is_disputed = |(name, number): &(&String, _)| {
            new_state.buckets.iter().any(|(new_name, bucket)| {
                sequence_number_of(bucket.id) == *number && new_name != *name
            })
        };
        let disputed_by_name =
            if self.level() < FormatLevel::FOUR && new_state.level() < FormatLevel::FOUR {
                self.buckets
                    .iter()
                    .map(|(name, bucket)| (name, sequence_number_of(bucket.id)))
                    .filter(is_disputed)
                    .map(|(_, number)| number)
                    .min()
            } else {
                None
            };

        let first_disputed = disputed_by_name
            .into_iter()
            .chain(disputed_by_history)
            .min()?;
        let is_disputed_number_in_use = self.next_bucket_id > first_disputed
            || new_state
                .buckets
                .values()
                .any(|bucket| sequence_number_of(bucket.id) >= first_disputed);
        is_disputed_number_in_use.then_some(first_disputed)
    }
}

#[cfg(test)]
mod tests {
    use super::{BRANCHES_MAX, History, HistoryMark, LogSummary};
    use ringfort_base::codec;

    /// Builds a fully applied log with one entry per character: a digit begins the branch with that
    /// id, `b` creates a bucket, and `.` is a blank entry.
    fn build_log(entry_codes: &str) -> LogSummary {
        let mut history = History::default();
        let mut next_bucket_number = 1;
        for (index, entry) in (0..)
            .zip(entry_codes.chars())
            .filter(|(_, entry)| *entry != '.')
        {
            history.add(index, entry.to_digit(10).map(u64::from), next_bucket_number);
            next_bucket_number += u32::from(entry == 'b');
        }
        LogSummary {
            history,
            applied_end_index: entry_codes.len() as u64,
            end_index: entry_codes.len() as u64,
        }
    }

    #[test]
    fn a_log_contains_its_prefixes_and_diverges_from_forked_logs() {
        let whole_log = "b.1bb..2b.";
        for len in 0..whole_log.len() {
            let prefix = build_log(&whole_log[..len]);
            assert_eq!(
                (
                    build_log(whole_log).contains(&prefix),
                    prefix.contains(&build_log(whole_log))
                ),
                (Some(true), Some(false)),
                "{len}"
            );
        }

        for other in ["b.1bb..3b.", "b.1bbb", "b.1b.", "b.1bb.2", "b.1bb..."] {
            assert!(
                build_log(whole_log).diverges_from(&build_log(other)),
                "{other}"
            );
        }
        assert!(
            !build_log(whole_log).diverges_from(&LogSummary {
                applied_end_index: 5,
                ..build_log("b.1bbb")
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
            let (first_history, second_history) =
                (build_log(first_log).history, build_log(second_log).history);
            assert_eq!(
                [
                    first_history.first_disputed_bucket(&second_history),
                    second_history.first_disputed_bucket(&first_history)
                ],
                [Some(first_disputed); 2]
            );
        }
    }

    #[test]
    fn a_node_that_has_missed_too_many_branches_cannot_be_compared() {
        let lagging_log = build_log("1b");
        let mut leader_log = lagging_log.clone();
        for id in 2..=BRANCHES_MAX as u64 + 1 {
            assert_eq!(leader_log.contains(&lagging_log), Some(true));
            leader_log.history.add(id, Some(id), 2);
        }
        assert_eq!(
            (
                leader_log.contains(&lagging_log),
                leader_log
                    .history
                    .first_disputed_bucket(&lagging_log.history)
            ),
            (None, None)
        );
        assert_eq!(leader_log.contains(&LogSummary::default()), Some(true));
    }

    #[test]
    fn a_mark_contradicts_only_a_forked_history_that_is_applied_up_to_the_mark() {
        let mark = HistoryMark::of(&build_log("1b.2b").history, 5).unwrap();
        let contradicts = |entries| {
            mark.contradicts(
                &build_log(entries).history,
                build_log(entries).applied_end_index,
            )
        };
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
            codec::hex(&postcard::to_vec(&build_log("1b.2b").history).unwrap()),
            "02010001010203040200"
        );
    }
}
