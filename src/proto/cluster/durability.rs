//! The durability check detects a journal that has lost writes, through a restored directory, a
//! wipe or a disk that acknowledged a sync falsely. See ADR 23.
//!
//! A journal is written in numbered commit groups, and its position is its last durable group. A
//! node reports the positions of its journals with every ack and by gossip, so a peer knows of a
//! group as soon as it relies on it. A starting node asks its peers before it acks, answers or
//! votes. If a peer has recorded a higher position than the journal holds, the node has lost acked
//! data.
//!
//! Invariants:
//! - A node reports no position until the check has passed, nor while it refills lost data from its
//!   peers. So every recorded position comes from an intact journal and an earlier run, and a
//!   position beyond the one at which this run began proves a loss.
//! - [`Reach::group_at_start`] does not advance across restarts until the check has passed.
//!   Otherwise the groups that each start appends could hide the gap.
//! - A refilled journal gets a new id. Peers replace the position of the old journal, and never
//!   compare it with that of the new journal.
//! - Apart from that, a recorded position never decreases.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use ringfort_base::checksum;
use ringfort_base::id::NodeId;

/// The durable position of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// A random id that survives restarts and changes after a loss.
    pub journal_id: u64,
    /// The last durable commit group when this run of the node began.
    pub group_at_start: u64,
    /// The last durable commit group.
    pub last_group: u64,
}

/// A node's report of the positions of its journals. A journal that has not passed the check yet is
/// `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurablePositions {
    /// The incarnation number of the reporting node, which rises with each start.
    pub incarnation: u64,
    pub data: Option<Reach>,
    pub control: Option<Reach>,
}

/// A reported position, and the incarnation of the node that reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedReach {
    pub incarnation: u64,
    pub reach: Reach,
}

/// The positions that a peer has recorded for a node's journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Remembered {
    pub data: Option<ClaimedReach>,
    pub control: Option<ClaimedReach>,
}

/// Evidence of lost writes: a peer has recorded a position that the journal does not reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gap {
    /// The journal was rolled back from commit group `from` to commit group `to`.
    RolledBack { from: u64, to: u64 },
    /// The peer has recorded a journal with a different id.
    DifferentJournal {
        /// The last commit group that the peer has recorded.
        from: u64,
    },
}

impl Gap {
    pub fn describe(self) -> String {
        match self {
            Self::RolledBack { from, to } => format!("went back from group {from} to {to}"),
            Self::DifferentJournal { from } => {
                format!("is another one than that of which others know up to group {from}")
            }
        }
    }
}

/// Returns the id that a journal gets once it has regained all that was acknowledged under the id
/// `previous`. The upper half of the new id is a hash of `previous`. The lower half is random,
/// because a disk can be rolled back and refilled a second time.
pub fn refilled_journal_id(previous: u64, random: u64) -> u64 {
    predecessor_hash(previous) << 32 | random >> 32
}

fn predecessor_hash(journal: u64) -> u64 {
    checksum::sha256_u64(&[&journal.to_be_bytes()]) >> 32
}

impl Reach {
    /// Compares this journal with the position that a peer recorded during an earlier run, and
    /// returns the gap if writes are missing.
    pub fn find_gap(&self, recorded: &Self) -> Option<Gap> {
        let from = recorded.last_group;
        // This journal is the refilled successor of the recorded journal, and the peer has not
        // stored a report since the refill.
        if self.journal_id >> 32 == predecessor_hash(recorded.journal_id) {
            return None;
        }
        if self.journal_id != recorded.journal_id {
            return Some(Gap::DifferentJournal { from });
        }
        (from > self.group_at_start).then_some(Gap::RolledBack {
            from,
            to: self.group_at_start,
        })
    }

    /// Whether this position, from an earlier run, is beyond the position at which the run of
    /// `later` began.
    fn is_beyond_start_of(&self, later: &Self) -> bool {
        self.journal_id == later.journal_id && self.last_group > later.group_at_start
    }
}

impl ClaimedReach {
    /// Records a report. Returns the earlier report if it contradicts the later run: the node has
    /// then lost data without noticing.
    fn record_report(recorded: &mut Option<Self>, report: Self) -> Option<Self> {
        let Some(previous) = *recorded else {
            *recorded = Some(report);
            return None;
        };

        let (earlier, later) = if report.incarnation < previous.incarnation {
            (report, previous)
        } else {
            (previous, report)
        };
        if earlier.incarnation < later.incarnation && earlier.reach.is_beyond_start_of(&later.reach)
        {
            // Ignore the later run's reports until a refill gives its journal a new id.
            *recorded = Some(earlier);
            return Some(earlier);
        }

        let is_same_journal = earlier.reach.journal_id == later.reach.journal_id;
        let group = if is_same_journal {
            later.reach.last_group.max(earlier.reach.last_group)
        } else {
            later.reach.last_group
        };
        *recorded = Some(Self {
            reach: Reach {
                last_group: group,
                ..later.reach
            },
            ..later
        });
        None
    }
}

/// The journal positions that a node has recorded for each of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Memory(BTreeMap<NodeId, Remembered>);

impl Memory {
    /// Records a node's report. If an earlier run of the node reported a position that the later
    /// run lacks, retains that position and returns it, so that the caller can notify the node of
    /// its loss.
    pub fn record_report(&mut self, node: NodeId, report: DurablePositions) -> Option<Remembered> {
        let recorded = self.0.entry(node).or_default();
        let to_claim = |reach| ClaimedReach {
            incarnation: report.incarnation,
            reach,
        };

        let lost_positions = Remembered {
            data: report
                .data
                .and_then(|reach| ClaimedReach::record_report(&mut recorded.data, to_claim(reach))),
            control: report.control.and_then(|reach| {
                ClaimedReach::record_report(&mut recorded.control, to_claim(reach))
            }),
        };
        (lost_positions != Remembered::default()).then_some(lost_positions)
    }

    pub fn positions_of(&self, node: NodeId) -> Remembered {
        self.0.get(&node).copied().unwrap_or_default()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn retain(&mut self, should_keep: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| should_keep(*node));
    }
}

/// The result of the check of one journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalVerdict {
    /// Too few peers have responded.
    Wait,
    /// No peer has recorded more than the journal holds.
    Intact,
    LostWrites(Gap),
}

/// Checks whether a journal holds all that this node has reported.
///
/// The node queries every peer that may have recorded a position. After the deadline, responses
/// from a majority (counting this node) are enough, so the check never waits for a node that is
/// gone for good. A node gossips its positions soon after each ack, so the check can overlook a
/// loss only if the last report reached just a peer that is now gone too. Without a majority
/// nothing is acked anyway, and an operator must intervene.
#[derive(Debug, Clone)]
pub struct JournalCheck {
    reach: Reach,
    deadline_ms: u64,
    responded: BTreeSet<NodeId>,
    gap: Option<Gap>,
}

impl JournalCheck {
    pub fn new(reach: Reach, deadline_ms: u64) -> Self {
        Self {
            reach,
            deadline_ms,
            responded: BTreeSet::new(),
            gap: None,
        }
    }

    /// Records a peer's response: the position that the peer has for this journal, if any.
    pub fn record_report(&mut self, from: NodeId, recorded: Option<&Reach>) {
        self.responded.insert(from);
        if self.gap.is_none() {
            self.gap = recorded.and_then(|recorded| self.reach.find_gap(recorded));
        }
    }

    pub fn has_response_from(&self, node: NodeId) -> bool {
        self.responded.contains(&node)
    }

    /// Returns the result so far. `others` are all nodes that rely on this journal.
    pub fn verdict(&self, others: &BTreeSet<NodeId>, now_ms: u64) -> JournalVerdict {
        if let Some(gap) = self.gap {
            return JournalVerdict::LostWrites(gap);
        }

        let responded = others
            .iter()
            .filter(|node| self.responded.contains(node))
            .count();
        let is_majority = 2 * (responded + 1) > others.len() + 1;
        if responded == others.len() || (is_majority && now_ms >= self.deadline_ms) {
            return JournalVerdict::Intact;
        }
        JournalVerdict::Wait
    }
}

/// Restricts a Raft voter whose control journal may have been rolled back. Such a voter may have
/// forgotten its votes and the entries that it acked.
///
/// The voter does nothing during the check. If data is missing, it first collects the terms of all
/// other voters. Any node that it voted for or accepted entries from is among them, and had stored
/// its own term beforehand. So this node has promised nothing above the highest of these terms. The
/// next higher term is the *safe term*.
///
/// The node then accepts entries from leaders at or above the safe term, which no forgotten promise
/// can contradict. A leader below the safe term is sent a higher term, as by any voter that is
/// ahead. The node neither votes nor stands for election until its last entry has at least the safe
/// term. The leader of that entry's term was elected without this node, by a majority that holds
/// every committed entry, and the leader's own entries come after all of those.
///
/// If a second of three voters is gone for good, no majority remains and an operator must
/// intervene.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VoteGuard {
    /// The check of the journal is still running.
    Checking,
    /// The journal has lost data, and the terms of some other voters are still unknown.
    CollectingTerms,
    /// The node catches up from a leader at or above the safe term, whom the other voters elect
    /// without it.
    CatchingUp {
        /// One more than the highest term in which the node may have promised anything.
        safe_term: u64,
    },
    /// The node is a voter like any other.
    #[default]
    Unrestricted,
}

impl VoteGuard {
    /// Whether the node may vote, stand for election, and report that it has no leader.
    pub fn may_vote(self) -> bool {
        self == Self::Unrestricted
    }

    /// Whether the node has lost its vote until the other voters have elected a leader.
    pub fn has_lost_vote(self) -> bool {
        matches!(self, Self::CollectingTerms | Self::CatchingUp { .. })
    }

    /// Whether the node may accept entries from a leader of this term.
    pub fn may_accept_entries(self, term: u64) -> bool {
        match self {
            Self::Checking | Self::CollectingTerms => false,
            Self::CatchingUp { safe_term: floor } => term >= floor,
            Self::Unrestricted => true,
        }
    }

    /// Returns the state after the node has appended entries, the last of which has the term
    /// `last_term`.
    #[must_use]
    pub fn after_append(self, last_term: Option<u64>) -> Self {
        match self {
            Self::CatchingUp { safe_term: floor }
                if last_term.is_some_and(|term| term >= floor) =>
            {
                Self::Unrestricted
            }
            Self::CatchingUp { .. }
            | Self::Checking
            | Self::CollectingTerms
            | Self::Unrestricted => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{
        DurablePositions, Gap, JournalCheck, JournalVerdict, Memory, Reach, Remembered, VoteGuard,
    };
    use ringfort_base::id::NodeId;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn reach(journal: u64, opened: u64, group: u64) -> Reach {
        Reach {
            journal_id: journal,
            group_at_start: opened,
            last_group: group,
        }
    }

    fn durable_positions(start: u64, data: Reach) -> DurablePositions {
        DurablePositions {
            incarnation: start,
            data: Some(data),
            control: None,
        }
    }

    #[test]
    fn the_highest_position_survives_restarts_and_a_new_journal_id_replaces_it() {
        let mut memory = Memory::default();
        for (start, opened, group, expected_group) in
            [(1, 0, 5, 5), (1, 0, 3, 5), (2, 7, 8, 8), (1, 0, 6, 8)]
        {
            assert_eq!(
                memory.record_report(A, durable_positions(start, reach(1, opened, group))),
                None
            );
            assert_eq!(
                memory.positions_of(A).data.unwrap().reach.last_group,
                expected_group
            );
        }
        assert_eq!(
            memory.record_report(A, durable_positions(2, reach(2, 1, 1))),
            None,
            "it merged anew what it had lost"
        );
        assert_eq!(memory.positions_of(A).data.unwrap().reach, reach(2, 1, 1));
        assert_eq!(
            (memory.positions_of(A).control, memory.positions_of(B)),
            (None, Remembered::default())
        );
        memory.retain(|node| node == B);
        assert_eq!(memory.positions_of(A), Remembered::default());
    }

    #[test]
    fn a_refilled_journal_covers_only_its_predecessor() {
        let [first_refill, second_refill] =
            [1 << 32, 2 << 32].map(|random| super::refilled_journal_id(7, random));
        let has_gap = |own_id, recorded_id| {
            reach(own_id, 3, 3)
                .find_gap(&reach(recorded_id, 0, 900))
                .is_some()
        };

        assert!(!has_gap(first_refill, 7));
        assert!(has_gap(first_refill, 8));
        assert!(
            has_gap(7, first_refill),
            "the disk went back behind its refill"
        );
        assert!(
            has_gap(second_refill, first_refill),
            "two refills of the same disk are different journals"
        );
    }

    #[test]
    fn a_run_that_began_below_a_recorded_position_is_flagged_however_far_it_advances() {
        let mut memory = Memory::default();
        memory.record_report(A, durable_positions(4, reach(1, 0, 812)));
        let recorded = memory.positions_of(A);
        for group in [641, 813, 2000] {
            assert_eq!(
                memory.record_report(A, durable_positions(5, reach(1, 640, group))),
                Some(recorded)
            );
            assert_eq!(memory.positions_of(A), recorded, "it is still known");
        }
        let control = |start, opened, group| DurablePositions {
            incarnation: start,
            data: None,
            control: Some(reach(9, opened, group)),
        };
        assert_eq!(memory.record_report(B, control(4, 0, 7)), None);
        let lost_positions = memory
            .record_report(
                B,
                DurablePositions {
                    data: Some(reach(1, 0, 5)),
                    ..control(5, 6, 6)
                },
            )
            .unwrap();
        assert_eq!(
            (
                lost_positions.data,
                lost_positions.control.unwrap().reach.last_group
            ),
            (None, 7),
            "each journal for itself"
        );
        assert_eq!(memory.positions_of(B).data.unwrap().incarnation, 5);
        // The report of the earlier run arrives late.
        assert_eq!(
            memory.record_report(C, durable_positions(5, reach(1, 640, 650))),
            None
        );
        assert_eq!(
            memory.record_report(C, durable_positions(4, reach(1, 0, 640))),
            None,
            "that much was there"
        );
        let lost_by_late_report = memory
            .record_report(C, durable_positions(4, reach(1, 0, 700)))
            .unwrap();
        assert_eq!(
            (
                lost_by_late_report.data.unwrap().incarnation,
                lost_by_late_report.data.unwrap().reach.last_group
            ),
            (4, 700)
        );
        assert_eq!(
            memory.record_report(C, durable_positions(5, reach(2, 1, 2))),
            None,
            "until it is made good"
        );
    }

    #[test]
    fn one_peer_can_prove_a_loss_and_a_majority_suffices_only_after_the_deadline() {
        let others = BTreeSet::from([B, C]);
        let mut check = JournalCheck::new(reach(1, 640, 640), 3000);
        assert_eq!(
            check.verdict(&BTreeSet::new(), 0),
            JournalVerdict::Intact,
            "nobody else counts on it"
        );
        assert_eq!(
            check.verdict(&others, 9000),
            JournalVerdict::Wait,
            "nobody has spoken"
        );
        check.record_report(B, Some(&reach(1, 0, 640)));
        assert_eq!(
            (
                check.verdict(&others, 2999),
                check.has_response_from(B),
                check.has_response_from(C)
            ),
            (JournalVerdict::Wait, true, false)
        );
        assert_eq!(check.verdict(&others, 3000), JournalVerdict::Intact);
        let peers_in_cluster_of_five = BTreeSet::from([B, C, NodeId(4), NodeId(5)]);
        assert_eq!(
            check.verdict(&peers_in_cluster_of_five, 9000),
            JournalVerdict::Wait,
            "two of five are no majority"
        );
        check.record_report(C, Some(&reach(1, 0, 641)));
        let gap = Gap::RolledBack { from: 641, to: 640 };
        assert_eq!(check.verdict(&others, 0), JournalVerdict::LostWrites(gap));
        assert_eq!(gap.describe(), "went back from group 641 to 640");
        let mut check = JournalCheck::new(reach(1, 640, 640), 3000);
        check.record_report(B, None);
        check.record_report(C, None);
        assert_eq!(check.verdict(&others, 0), JournalVerdict::Intact);
        check.record_report(C, Some(&reach(2, 0, 3)));
        assert_eq!(
            check.verdict(&others, 0),
            JournalVerdict::LostWrites(Gap::DifferentJournal { from: 3 })
        );
    }

    #[test]
    fn a_voter_that_lost_data_votes_again_only_after_an_entry_of_the_safe_term() {
        for (vote_guard, term) in [
            (VoteGuard::Checking, 9),
            (VoteGuard::CollectingTerms, 9),
            (VoteGuard::CatchingUp { safe_term: 5 }, 4),
        ] {
            assert!(!vote_guard.may_vote());
            assert!(!vote_guard.may_accept_entries(term));
        }
        let vote_guard = VoteGuard::CatchingUp { safe_term: 5 };
        assert!(vote_guard.may_accept_entries(5));
        assert!(!vote_guard.may_vote());
        assert_eq!(
            (
                vote_guard.after_append(None),
                vote_guard.after_append(Some(4)),
                vote_guard.after_append(Some(5))
            ),
            (vote_guard, vote_guard, VoteGuard::Unrestricted)
        );
        assert_eq!(
            (
                VoteGuard::Checking.after_append(Some(9)),
                VoteGuard::CollectingTerms.after_append(Some(9))
            ),
            (VoteGuard::Checking, VoteGuard::CollectingTerms)
        );
        assert!(VoteGuard::Unrestricted.may_vote());
        assert!(VoteGuard::Unrestricted.may_accept_entries(0));
    }
}
