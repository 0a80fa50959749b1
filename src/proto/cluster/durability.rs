//! The durability check detects a journal that has lost writes. That happens if its directory was
//! restored or wiped, or if the disk falsely acknowledged a sync. A node has two journals: `data`
//! for stored values, and `control` for the Raft log. See ADR 23.
//!
//! A journal is written in numbered batches, called commit groups. Its position is the number of
//! its last durable group. A node reports its journals' positions with every ack and by gossip, and
//! its peers record them.
//!
//! A starting node requests the recorded positions from its peers before it acks, responds or
//! votes. If a recorded position is higher than the journal's position, the node has lost acked
//! data. It then copies that data back from its peers, which is called a *refill*.
//!
//! Invariants:
//! - A node reports positions only after the check has passed, and never during a refill. So every
//!   position that the check receives was reported by an earlier run of the process, from an intact
//!   journal.
//! - [`JournalPosition::group_at_start`] does not advance across restarts until the check has
//!   passed. Otherwise the groups that each start appends could bring the journal up to the
//!   recorded position, and hide the loss.
//! - A refilled journal gets a new id. A position with the new id replaces the recorded position,
//!   and is never compared with it.
//! - Except after a refill, a recorded position never decreases.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use ringfort_base::checksum;
use ringfort_base::id::NodeId;

/// The durable position of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPosition {
    /// A random id that survives restarts, and changes when the journal is refilled after a loss.
    pub journal_id: u64,
    /// The last durable commit group when this run of the node began. If the previous run ended
    /// before the durability check passed, this is still that run's value.
    pub group_at_start: u64,
    /// The last durable commit group.
    pub last_group: u64,
}

/// A node's report of the positions of its journals. A journal's position is `None` until the
/// journal has passed the durability check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurablePositions {
    /// The incarnation number of the reporting node, which rises with each start.
    pub incarnation: u64,
    pub data: Option<JournalPosition>,
    pub control: Option<JournalPosition>,
}

/// A journal position, and the node's incarnation number when it reported the position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedPosition {
    pub incarnation: u64,
    pub position: JournalPosition,
}

/// The positions that a peer has recorded for a node's journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordedPositions {
    pub data: Option<ReportedPosition>,
    pub control: Option<ReportedPosition>,
}

/// Evidence of lost writes: a peer has recorded a position that the journal does not reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalGap {
    /// The journal was rolled back from commit group `from` to commit group `to`.
    RolledBack { from: u64, to: u64 },
    /// The peer has recorded a journal with a different id.
    DifferentJournal {
        /// The last commit group that the peer has recorded.
        from: u64,
    },
}

impl JournalGap {
    pub fn describe(self) -> String {
        match self {
            Self::RolledBack { from, to } => format!("went back from group {from} to {to}"),
            Self::DifferentJournal { from } => {
                format!("is another one than that of which others know up to group {from}")
            }
        }
    }
}

/// Returns the new id of a refilled journal. The upper 32 bits are a hash of `previous_id`, by
/// which `find_gap` recognizes the journal as its successor. The lower 32 bits are random, so two
/// refills of the same journal get different ids.
pub fn refilled_journal_id(previous_id: u64, random: u64) -> u64 {
    predecessor_hash(previous_id) << 32 | random >> 32
}

fn predecessor_hash(journal_id: u64) -> u64 {
    checksum::sha256_u64(&[&journal_id.to_be_bytes()]) >> 32
}

impl JournalPosition {
    /// Compares this journal with the position that a peer recorded during an earlier run, and
    /// returns the gap if writes are missing.
    pub fn find_gap(&self, recorded: &Self) -> Option<JournalGap> {
        let recorded_group = recorded.last_group;
        // There is no gap if this journal is the refilled successor of the recorded journal. The
        // peer's record merely predates the refill.
        if self.journal_id >> 32 == predecessor_hash(recorded.journal_id) {
            return None;
        }
        if self.journal_id != recorded.journal_id {
            return Some(JournalGap::DifferentJournal {
                from: recorded_group,
            });
        }
        (recorded_group > self.group_at_start).then_some(JournalGap::RolledBack {
            from: recorded_group,
            to: self.group_at_start,
        })
    }

    /// Whether this position exceeds the position at which a later run (`later`) started in the
    /// same journal. If so, the journal lost writes between the two runs.
    fn is_beyond_start_of(&self, later: &Self) -> bool {
        self.journal_id == later.journal_id && self.last_group > later.group_at_start
    }
}

impl ReportedPosition {
    /// Merges `report` into `recorded`. If a later run of the node began below an earlier run's
    /// position, the node has lost data without noticing. In that case, returns the earlier run's
    /// report.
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
        if earlier.incarnation < later.incarnation
            && earlier.position.is_beyond_start_of(&later.position)
        {
            // Ignore the later run's reports until a refill gives its journal a new id.
            *recorded = Some(earlier);
            return Some(earlier);
        }

        let is_same_journal = earlier.position.journal_id == later.position.journal_id;
        let last_group = if is_same_journal {
            later.position.last_group.max(earlier.position.last_group)
        } else {
            later.position.last_group
        };
        *recorded = Some(Self {
            position: JournalPosition {
                last_group,
                ..later.position
            },
            ..later
        });
        None
    }
}

/// The journal positions that a node has recorded for each of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerPositions(BTreeMap<NodeId, RecordedPositions>);

impl PeerPositions {
    /// Records a node's report. If the node has restarted below a position that it reported
    /// earlier, that position stays recorded and is returned. The caller can then notify the node
    /// of its loss.
    pub fn record_report(
        &mut self,
        node: NodeId,
        report: DurablePositions,
    ) -> Option<RecordedPositions> {
        let recorded = self.0.entry(node).or_default();
        let with_incarnation = |position| ReportedPosition {
            incarnation: report.incarnation,
            position,
        };

        let lost_positions = RecordedPositions {
            data: report.data.and_then(|position| {
                ReportedPosition::record_report(&mut recorded.data, with_incarnation(position))
            }),
            control: report.control.and_then(|position| {
                ReportedPosition::record_report(&mut recorded.control, with_incarnation(position))
            }),
        };
        (lost_positions != RecordedPositions::default()).then_some(lost_positions)
    }

    pub fn positions_of(&self, node: NodeId) -> RecordedPositions {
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
    /// Enough peers have responded, and none of them has recorded more than the journal holds.
    Intact,
    LostWrites(JournalGap),
}

/// Checks whether a journal still reaches every position that this node has reported.
///
/// The check waits for every peer that may have recorded a position. After the deadline a majority
/// is enough, counting this node, so that a dead peer cannot block the check. A majority rarely
/// misses a loss, because gossip usually spreads a node's last position to several peers.
///
/// Without a majority, the check waits until an operator intervenes. No write could be acked in
/// that state anyway.
#[derive(Debug, Clone)]
pub struct JournalCheck {
    local_position: JournalPosition,
    deadline_ms: u64,
    responders: BTreeSet<NodeId>,
    gap: Option<JournalGap>,
}

impl JournalCheck {
    pub fn new(local_position: JournalPosition, deadline_ms: u64) -> Self {
        Self {
            local_position,
            deadline_ms,
            responders: BTreeSet::new(),
            gap: None,
        }
    }

    /// Records a peer's response: the position that the peer has for this journal, if any.
    pub fn record_report(&mut self, peer: NodeId, recorded: Option<&JournalPosition>) {
        self.responders.insert(peer);
        if self.gap.is_none() {
            self.gap = recorded.and_then(|recorded| self.local_position.find_gap(recorded));
        }
    }

    pub fn has_response_from(&self, node: NodeId) -> bool {
        self.responders.contains(&node)
    }

    /// Returns the result so far. `peers` are all nodes that rely on this journal.
    pub fn verdict(&self, peers: &BTreeSet<NodeId>, now_ms: u64) -> JournalVerdict {
        if let Some(gap) = self.gap {
            return JournalVerdict::LostWrites(gap);
        }

        let response_count = peers
            .iter()
            .filter(|node| self.responders.contains(node))
            .count();
        let is_majority = 2 * (response_count + 1) > peers.len() + 1;
        if response_count == peers.len() || (is_majority && now_ms >= self.deadline_ms) {
            return JournalVerdict::Intact;
        }
        JournalVerdict::Wait
    }
}

/// Restricts a Raft voter whose control journal may have been rolled back. Such a voter may have
/// forgotten its votes and the entries that it acked.
///
/// The node takes no part in Raft during the durability check. If data is missing, it first
/// collects the terms of all other voters. The *safe term* is the highest of those terms plus one.
/// This node cannot have voted or acked entries in the safe term or later, because a candidate or
/// leader stores its term before it contacts other nodes.
///
/// The node then accepts entries only from a leader at or above the safe term. It rejects an older
/// leader by responding with a higher term, as usual in Raft.
///
/// The node may vote and stand for election again once its last entry has at least the safe term.
/// That entry comes from a leader that was elected without this node's vote, and therefore held all
/// committed entries. They precede the new entry in the log, so this node now holds them too.
///
/// In a group of three voters, the other two must elect that leader. If one of them is permanently
/// dead, an operator must intervene.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VoteGuard {
    /// The check of the journal is still running.
    Checking,
    /// The journal has lost data, and the terms of some other voters are still unknown.
    CollectingTerms,
    /// The node catches up from a leader at or above the safe term. The other voters elect that
    /// leader without this node.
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

    /// Whether data loss bars the node from voting. The other voters must then elect a leader
    /// without it.
    pub fn has_lost_vote(self) -> bool {
        matches!(self, Self::CollectingTerms | Self::CatchingUp { .. })
    }

    /// Whether the node may accept entries from a leader of this term.
    pub fn may_accept_entries(self, term: u64) -> bool {
        match self {
            Self::Checking | Self::CollectingTerms => false,
            Self::CatchingUp { safe_term } => term >= safe_term,
            Self::Unrestricted => true,
        }
    }

    /// Returns the state after the node has appended entries. `last_term` is the term of the last
    /// of them.
    #[must_use]
    pub fn after_append(self, last_term: Option<u64>) -> Self {
        match self {
            Self::CatchingUp { safe_term } if last_term.is_some_and(|term| term >= safe_term) => {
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
        DurablePositions, JournalCheck, JournalGap, JournalPosition, JournalVerdict, PeerPositions,
        RecordedPositions, VoteGuard,
    };
    use ringfort_base::id::NodeId;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn position(journal_id: u64, group_at_start: u64, last_group: u64) -> JournalPosition {
        JournalPosition {
            journal_id,
            group_at_start,
            last_group,
        }
    }

    fn durable_positions(incarnation: u64, data: JournalPosition) -> DurablePositions {
        DurablePositions {
            incarnation,
            data: Some(data),
            control: None,
        }
    }

    #[test]
    fn the_highest_position_survives_restarts_and_a_new_journal_id_replaces_it() {
        let mut peer_positions = PeerPositions::default();
        for (incarnation, group_at_start, last_group, expected_group) in
            [(1, 0, 5, 5), (1, 0, 3, 5), (2, 7, 8, 8), (1, 0, 6, 8)]
        {
            assert_eq!(
                peer_positions.record_report(
                    A,
                    durable_positions(incarnation, position(1, group_at_start, last_group))
                ),
                None
            );
            assert_eq!(
                peer_positions
                    .positions_of(A)
                    .data
                    .unwrap()
                    .position
                    .last_group,
                expected_group
            );
        }
        assert_eq!(
            peer_positions.record_report(A, durable_positions(2, position(2, 1, 1))),
            None,
            "it merged anew what it had lost"
        );
        assert_eq!(
            peer_positions.positions_of(A).data.unwrap().position,
            position(2, 1, 1)
        );
        assert_eq!(
            (
                peer_positions.positions_of(A).control,
                peer_positions.positions_of(B)
            ),
            (None, RecordedPositions::default())
        );
        peer_positions.retain(|node| node == B);
        assert_eq!(peer_positions.positions_of(A), RecordedPositions::default());
    }

    #[test]
    fn a_refilled_journal_continues_its_predecessor_and_no_other_journal() {
        let [first_refill, second_refill] =
            [1 << 32, 2 << 32].map(|random| super::refilled_journal_id(7, random));
        let has_gap = |local_id, recorded_id| {
            position(local_id, 3, 3)
                .find_gap(&position(recorded_id, 0, 900))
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
        let mut peer_positions = PeerPositions::default();
        peer_positions.record_report(A, durable_positions(4, position(1, 0, 812)));
        let recorded = peer_positions.positions_of(A);
        for last_group in [641, 813, 2000] {
            assert_eq!(
                peer_positions.record_report(A, durable_positions(5, position(1, 640, last_group))),
                Some(recorded)
            );
            assert_eq!(
                peer_positions.positions_of(A),
                recorded,
                "it is still known"
            );
        }
        let control_positions = |incarnation, group_at_start, last_group| DurablePositions {
            incarnation,
            data: None,
            control: Some(position(9, group_at_start, last_group)),
        };
        assert_eq!(
            peer_positions.record_report(B, control_positions(4, 0, 7)),
            None
        );
        let lost_positions = peer_positions
            .record_report(
                B,
                DurablePositions {
                    data: Some(position(1, 0, 5)),
                    ..control_positions(5, 6, 6)
                },
            )
            .unwrap();
        assert_eq!(
            (
                lost_positions.data,
                lost_positions.control.unwrap().position.last_group
            ),
            (None, 7),
            "each journal for itself"
        );
        assert_eq!(peer_positions.positions_of(B).data.unwrap().incarnation, 5);
        // The earlier run's report arrives after the later run's report.
        assert_eq!(
            peer_positions.record_report(C, durable_positions(5, position(1, 640, 650))),
            None
        );
        assert_eq!(
            peer_positions.record_report(C, durable_positions(4, position(1, 0, 640))),
            None,
            "that much was there"
        );
        let lost_by_late_report = peer_positions
            .record_report(C, durable_positions(4, position(1, 0, 700)))
            .unwrap();
        assert_eq!(
            (
                lost_by_late_report.data.unwrap().incarnation,
                lost_by_late_report.data.unwrap().position.last_group
            ),
            (4, 700)
        );
        assert_eq!(
            peer_positions.record_report(C, durable_positions(5, position(2, 1, 2))),
            None,
            "until it is made good"
        );
    }

    #[test]
    fn one_peer_can_prove_a_loss_and_a_majority_suffices_only_after_the_deadline() {
        let peers = BTreeSet::from([B, C]);
        let mut check = JournalCheck::new(position(1, 640, 640), 3000);
        assert_eq!(
            check.verdict(&BTreeSet::new(), 0),
            JournalVerdict::Intact,
            "nobody else counts on it"
        );
        assert_eq!(
            check.verdict(&peers, 9000),
            JournalVerdict::Wait,
            "nobody has spoken"
        );
        check.record_report(B, Some(&position(1, 0, 640)));
        assert_eq!(
            (
                check.verdict(&peers, 2999),
                check.has_response_from(B),
                check.has_response_from(C)
            ),
            (JournalVerdict::Wait, true, false)
        );
        assert_eq!(check.verdict(&peers, 3000), JournalVerdict::Intact);
        let peers_in_cluster_of_five = BTreeSet::from([B, C, NodeId(4), NodeId(5)]);
        assert_eq!(
            check.verdict(&peers_in_cluster_of_five, 9000),
            JournalVerdict::Wait,
            "two of five are no majority"
        );
        check.record_report(C, Some(&position(1, 0, 641)));
        let gap = JournalGap::RolledBack { from: 641, to: 640 };
        assert_eq!(check.verdict(&peers, 0), JournalVerdict::LostWrites(gap));
        assert_eq!(gap.describe(), "went back from group 641 to 640");
        let mut check = JournalCheck::new(position(1, 640, 640), 3000);
        check.record_report(B, None);
        check.record_report(C, None);
        assert_eq!(check.verdict(&peers, 0), JournalVerdict::Intact);
        check.record_report(C, Some(&position(2, 0, 3)));
        assert_eq!(
            check.verdict(&peers, 0),
            JournalVerdict::LostWrites(JournalGap::DifferentJournal { from: 3 })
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
