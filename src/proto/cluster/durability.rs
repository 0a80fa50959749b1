//! The durability check detects a journal that was rolled back by a restored directory, a wipe or a
//! disk that lied. See ADR 23.
//!
//! A node in a cluster reports the durable position of its journals with every ack and by gossip.
//! So a peer knows of a commit group as soon as it relies on it. A starting node asks its peers
//! before it acks, answers or votes. If a peer remembers more than the journal holds, the node has
//! lost acked data.
//!
//! Invariants:
//! - A node reports no position while it is in doubt or being refilled. So every remembered
//!   position comes from an intact journal and an earlier run, and one beyond the start of this run
//!   proves a loss.
//! - `opened` stays where the first run in doubt began, across restarts. Otherwise the groups that
//!   each start adds could hide the gap.
//! - A refilled journal gets a new number. Peers replace the position of the old journal and never
//!   compare the two.
//! - A remembered position decreases in no other way.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use ringfort_base::checksum;
use ringfort_base::id::NodeId;

/// How far a journal is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// A random number that survives restarts and changes after a loss.
    pub journal: u64,
    /// The last durable group when this run began.
    pub opened: u64,
    /// The last durable group.
    pub group: u64,
}

/// A node's report on its journals. One that it is in doubt about is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurablePositions {
    /// The run that reports. Each start has a higher number.
    pub start: u64,
    pub data: Option<Reach>,
    pub control: Option<Reach>,
}

/// A reported position and the run that reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedReach {
    pub start: u64,
    pub reach: Reach,
}

/// What a peer remembers of a node's journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Remembered {
    pub data: Option<ClaimedReach>,
    pub control: Option<ClaimedReach>,
}

/// Peers remember more of a journal than it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gap {
    /// The same journal was rolled back.
    WentBack { from: u64, to: u64 },
    /// Peers remember another journal.
    Another {
        /// The last group that they remember.
        from: u64,
    },
}

impl Gap {
    pub fn describe(self) -> String {
        match self {
            Self::WentBack { from, to } => format!("went back from group {from} to {to}"),
            Self::Another { from } => {
                format!("is another one than that of which others know up to group {from}")
            }
        }
    }
}

/// The id that a journal gets once it has regained all that was acknowledged under the id
/// `previous`. Its upper half identifies `previous`. The lower half is random, because a disk can
/// go back and be refilled a second time.
pub fn refilled_journal_id(previous: u64, random: u64) -> u64 {
    lineage(previous) << 32 | random >> 32
}

fn lineage(journal: u64) -> u64 {
    checksum::sha256_u64(&[&journal.to_be_bytes()]) >> 32
}

impl Reach {
    /// Compares this journal with what a peer remembers from an earlier run.
    pub fn misses(&self, remembered: &Self) -> Option<Gap> {
        let from = remembered.group;
        // The peer has not stored the report that followed the last refill.
        if self.journal >> 32 == lineage(remembered.journal) {
            return None;
        }
        if self.journal != remembered.journal {
            return Some(Gap::Another { from });
        }
        (from > self.opened).then_some(Gap::WentBack {
            from,
            to: self.opened,
        })
    }

    /// Whether this position, from an earlier run, is beyond the one at which a later run began.
    fn is_beyond_start_of(&self, later: &Self) -> bool {
        self.journal == later.journal && self.group > later.opened
    }
}

impl ClaimedReach {
    /// Records a report. Returns the earlier report if it contradicts the later run: the node has
    /// then lost data without noticing.
    fn record_report(known: &mut Option<Self>, report: Self) -> Option<Self> {
        let Some(before) = *known else {
            *known = Some(report);
            return None;
        };

        let (earlier, later) = if report.start < before.start {
            (report, before)
        } else {
            (before, report)
        };
        if earlier.start < later.start && earlier.reach.is_beyond_start_of(&later.reach) {
            // The later run counts again after a refill, which gives the journal a new number.
            *known = Some(earlier);
            return Some(earlier);
        }

        let is_same_journal = earlier.reach.journal == later.reach.journal;
        let group = if is_same_journal {
            later.reach.group.max(earlier.reach.group)
        } else {
            later.reach.group
        };
        *known = Some(Self {
            reach: Reach {
                group,
                ..later.reach
            },
            ..later
        });
        None
    }
}

/// What a node remembers of the others.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Memory(BTreeMap<NodeId, Remembered>);

impl Memory {
    /// Records a node's report. If an earlier run reported more, keeps that position and returns
    /// it, to be sent to the node.
    pub fn record_report(&mut self, node: NodeId, report: DurablePositions) -> Option<Remembered> {
        let known = self.0.entry(node).or_default();
        let claim = |reach| ClaimedReach {
            start: report.start,
            reach,
        };

        let refuted = Remembered {
            data: report
                .data
                .and_then(|reach| ClaimedReach::record_report(&mut known.data, claim(reach))),
            control: report
                .control
                .and_then(|reach| ClaimedReach::record_report(&mut known.control, claim(reach))),
        };
        (refuted != Remembered::default()).then_some(refuted)
    }

    pub fn of(&self, node: NodeId) -> Remembered {
        self.0.get(&node).copied().unwrap_or_default()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn keep(&mut self, should_keep: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| should_keep(*node));
    }
}

/// The result of the check of one journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalVerdict {
    Wait,
    /// No peer remembers more than the journal holds.
    Whole,
    Misses(Gap),
}

/// Checks whether a journal holds all that this node has reported.
///
/// The node queries every peer that may know. If one stays silent for longer than a live node
/// would, a majority that includes this node is enough. The node gossips its positions soon after
/// each ack, so the check can miss only a last-moment report to a peer that is also gone. It never
/// waits for a node that is gone for good. Without a majority nothing is acked anyway, and an
/// operator must intervene.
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

    /// Records what a peer remembers of this journal.
    pub fn record_report(&mut self, from: NodeId, remembered: Option<&Reach>) {
        self.responded.insert(from);
        if self.gap.is_none() {
            self.gap = remembered.and_then(|remembered| self.reach.misses(remembered));
        }
    }

    pub fn has_response_from(&self, node: NodeId) -> bool {
        self.responded.contains(&node)
    }

    /// Returns the result so far. `others` are all nodes that rely on this journal.
    pub fn verdict(&self, others: &BTreeSet<NodeId>, now_ms: u64) -> JournalVerdict {
        if let Some(gap) = self.gap {
            return JournalVerdict::Misses(gap);
        }

        let responded = others
            .iter()
            .filter(|node| self.responded.contains(node))
            .count();
        let is_majority = 2 * (responded + 1) > others.len() + 1;
        if responded == others.len() || (is_majority && now_ms >= self.deadline_ms) {
            return JournalVerdict::Whole;
        }
        JournalVerdict::Wait
    }
}

/// Limits a voter whose control journal may have been rolled back. It may have forgotten votes and
/// acked entries.
///
/// The voter does nothing during the check. If data is missing, it first collects the terms of all
/// other voters. Any node that it voted for or took entries from is among them, and had stored its
/// own term before. So this node has promised nothing above the highest of these terms, and the
/// floor is one more.
///
/// It then takes entries from leaders at or above the floor, which no old promise can contradict. A
/// leader below the floor learns of a higher term, as from any voter that is ahead. The node
/// neither votes nor stands until its last entry has a term at or above the floor. That term's
/// leader was elected without it, by a majority that holds everything committed, and an entry of
/// the leader's own term comes after all of that.
///
/// If another voter is gone for good as well, two of three are lost and an operator must intervene.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VoteGuard {
    /// The check of the journal is still running.
    Asking,
    /// The journal has lost data, and the terms of some other voters are still unknown.
    Broken,
    /// It catches up from a leader at or above the floor, which the others elect without it.
    CatchingUp {
        /// One more than the highest term in which it may have promised anything.
        floor: u64,
    },
    /// The node is a voter like any other.
    #[default]
    Kept,
}

impl VoteGuard {
    /// Whether the node may vote, stand for election, and report that it has no leader.
    pub fn may_vote(self) -> bool {
        self == Self::Kept
    }

    /// Whether the node votes again only after the others have elected a leader.
    pub fn is_lost(self) -> bool {
        matches!(self, Self::Broken | Self::CatchingUp { .. })
    }

    /// Whether the node may accept entries from a leader of this term.
    pub fn may_take(self, term: u64) -> bool {
        match self {
            Self::Asking | Self::Broken => false,
            Self::CatchingUp { floor } => term >= floor,
            Self::Kept => true,
        }
    }

    /// Returns the state after the node has accepted entries up to one of term `last_term`.
    #[must_use]
    pub fn after(self, last_term: Option<u64>) -> Self {
        match self {
            Self::CatchingUp { floor } if last_term.is_some_and(|term| term >= floor) => Self::Kept,
            Self::CatchingUp { .. } | Self::Asking | Self::Broken | Self::Kept => self,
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
            journal,
            opened,
            group,
        }
    }

    fn durable_positions(start: u64, data: Reach) -> DurablePositions {
        DurablePositions {
            start,
            data: Some(data),
            control: None,
        }
    }

    #[test]
    fn the_highest_is_remembered_over_lives_and_another_journal_replaces_it() {
        let mut memory = Memory::default();
        for (start, opened, group, known) in
            [(1, 0, 5, 5), (1, 0, 3, 5), (2, 7, 8, 8), (1, 0, 6, 8)]
        {
            assert_eq!(
                memory.record_report(A, durable_positions(start, reach(1, opened, group))),
                None
            );
            assert_eq!(memory.of(A).data.unwrap().reach.group, known);
        }
        assert_eq!(
            memory.record_report(A, durable_positions(2, reach(2, 1, 1))),
            None,
            "it merged anew what it had lost"
        );
        assert_eq!(memory.of(A).data.unwrap().reach, reach(2, 1, 1));
        assert_eq!(
            (memory.of(A).control, memory.of(B)),
            (None, Remembered::default())
        );
        memory.keep(|node| node == B);
        assert_eq!(memory.of(A), Remembered::default());
    }

    #[test]
    fn a_refilled_journal_covers_only_its_predecessor() {
        let [first, second] =
            [1 << 32, 2 << 32].map(|random| super::refilled_journal_id(7, random));
        let misses = |own, remembered| {
            reach(own, 3, 3)
                .misses(&reach(remembered, 0, 900))
                .is_some()
        };

        assert!(!misses(first, 7));
        assert!(misses(first, 8));
        assert!(misses(7, first), "the disk went back behind its refill");
        assert!(
            misses(second, first),
            "two refills of the same disk are different journals"
        );
    }

    #[test]
    fn a_life_that_began_below_what_is_known_is_refuted_however_far_it_comes() {
        let mut memory = Memory::default();
        memory.record_report(A, durable_positions(4, reach(1, 0, 812)));
        let known = memory.of(A);
        for group in [641, 813, 2000] {
            assert_eq!(
                memory.record_report(A, durable_positions(5, reach(1, 640, group))),
                Some(known)
            );
            assert_eq!(memory.of(A), known, "it is still known");
        }
        let control = |start, opened, group| DurablePositions {
            start,
            data: None,
            control: Some(reach(9, opened, group)),
        };
        assert_eq!(memory.record_report(B, control(4, 0, 7)), None);
        let refuted = memory
            .record_report(
                B,
                DurablePositions {
                    data: Some(reach(1, 0, 5)),
                    ..control(5, 6, 6)
                },
            )
            .unwrap();
        assert_eq!(
            (refuted.data, refuted.control.unwrap().reach.group),
            (None, 7),
            "each journal for itself"
        );
        assert_eq!(memory.of(B).data.unwrap().start, 5);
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
        let late = memory
            .record_report(C, durable_positions(4, reach(1, 0, 700)))
            .unwrap();
        assert_eq!(
            (late.data.unwrap().start, late.data.unwrap().reach.group),
            (4, 700)
        );
        assert_eq!(
            memory.record_report(C, durable_positions(5, reach(2, 1, 2))),
            None,
            "until it is made good"
        );
    }

    #[test]
    fn what_one_remembers_is_enough_and_all_are_waited_for_but_not_for_ever() {
        let others = BTreeSet::from([B, C]);
        let mut doubt = JournalCheck::new(reach(1, 640, 640), 3000);
        assert_eq!(
            doubt.verdict(&BTreeSet::new(), 0),
            JournalVerdict::Whole,
            "nobody else counts on it"
        );
        assert_eq!(
            doubt.verdict(&others, 9000),
            JournalVerdict::Wait,
            "nobody has spoken"
        );
        doubt.record_report(B, Some(&reach(1, 0, 640)));
        assert_eq!(
            (
                doubt.verdict(&others, 2999),
                doubt.has_response_from(B),
                doubt.has_response_from(C)
            ),
            (JournalVerdict::Wait, true, false)
        );
        assert_eq!(doubt.verdict(&others, 3000), JournalVerdict::Whole);
        let five = BTreeSet::from([B, C, NodeId(4), NodeId(5)]);
        assert_eq!(
            doubt.verdict(&five, 9000),
            JournalVerdict::Wait,
            "two of five are no majority"
        );
        doubt.record_report(C, Some(&reach(1, 0, 641)));
        let gap = Gap::WentBack { from: 641, to: 640 };
        assert_eq!(doubt.verdict(&others, 0), JournalVerdict::Misses(gap));
        assert_eq!(gap.describe(), "went back from group 641 to 640");
        let mut doubt = JournalCheck::new(reach(1, 640, 640), 3000);
        doubt.record_report(B, None);
        doubt.record_report(C, None);
        assert_eq!(doubt.verdict(&others, 0), JournalVerdict::Whole);
        doubt.record_report(C, Some(&reach(2, 0, 3)));
        assert_eq!(
            doubt.verdict(&others, 0),
            JournalVerdict::Misses(Gap::Another { from: 3 })
        );
    }

    #[test]
    fn a_voter_that_forgot_takes_entries_above_all_terms_first_and_votes_when_it_has_one_of_them() {
        for (vote_guard, term) in [
            (VoteGuard::Asking, 9),
            (VoteGuard::Broken, 9),
            (VoteGuard::CatchingUp { floor: 5 }, 4),
        ] {
            assert!(!vote_guard.may_vote());
            assert!(!vote_guard.may_take(term));
        }
        let vote_guard = VoteGuard::CatchingUp { floor: 5 };
        assert!(vote_guard.may_take(5));
        assert!(!vote_guard.may_vote());
        assert_eq!(
            (
                vote_guard.after(None),
                vote_guard.after(Some(4)),
                vote_guard.after(Some(5))
            ),
            (vote_guard, vote_guard, VoteGuard::Kept)
        );
        assert_eq!(
            (
                VoteGuard::Asking.after(Some(9)),
                VoteGuard::Broken.after(Some(9))
            ),
            (VoteGuard::Asking, VoteGuard::Broken)
        );
        assert!(VoteGuard::Kept.may_vote());
        assert!(VoteGuard::Kept.may_take(0));
    }
}
