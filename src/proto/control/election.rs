//! The election timer decides when a voter stands for election. The voter waits until it has had no
//! message from a leader for one lease plus a random part of another. Each attempt chooses a new
//! random part, so two voters cannot block each other forever.
//!
//! A pre-vote follows: the voter raises its term only if a majority has no leader either. So a node
//! that was cut off cannot depose the leader when it returns. A sole voter skips the pre-vote.
//!
//! The caller supplies the random number and the time, in milliseconds of a steady clock.

use std::collections::BTreeSet;

use crate::control::voters;
use ringfort_base::id::NodeId;

/// What the caller of the timer must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionAction {
    /// Send a pre-vote request to all other voters.
    SendPreVote {
        /// The number of the attempt, which each response repeats.
        attempt: u64,
    },
    /// Stand for election.
    Elect,
}

/// A pre-vote that waits for responses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PreVote {
    attempt: u64,
    /// The nodes that have granted the pre-vote, including this one.
    granted_by: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionTimer {
    me: NodeId,
    lease_ms: u64,
    /// When the last message from a leader arrived.
    leader_contact_ms: Option<u64>,
    /// The start and the length of the current wait.
    since_ms: u64,
    timeout_ms: u64,
    attempts: u64,
    pre_vote: Option<PreVote>,
}

impl ElectionTimer {
    /// Starts the timer. For one lease a starting node acts as if it had a leader, because it may
    /// have promised a leader not to vote just before it stopped.
    pub fn new(me: NodeId, lease_ms: u64, now_ms: u64, random: u64) -> Self {
        let timeout_ms = lease_ms + random % lease_ms.max(1);
        let leader_contact_ms = Some(now_ms);
        Self {
            me,
            lease_ms,
            leader_contact_ms,
            since_ms: now_ms,
            timeout_ms,
            attempts: 0,
            pre_vote: None,
        }
    }

    /// Records a message from a leader, and restarts the timeout.
    pub fn record_leader_contact(&mut self, now_ms: u64, random: u64) {
        self.leader_contact_ms = Some(now_ms);
        self.restart(now_ms, self.lease_ms, random);
    }

    /// Restarts the timeout after this node has voted, because the candidate needs time to take
    /// over.
    pub fn voted(&mut self, now_ms: u64, random: u64) {
        self.restart(now_ms, self.lease_ms, random);
    }

    /// Takes a hint that the leader is gone. The hint may be wrong, so only the random part of the
    /// wait shrinks.
    pub fn leader_seems_gone(&mut self) {
        self.timeout_ms = self.timeout_ms.min(self.lease_ms + self.lease_ms / 8);
    }

    /// Whether a leader has sent a message within the last lease. If so, this node denies
    /// pre-votes.
    pub fn has_recent_leader(&self, now_ms: u64) -> bool {
        self.leader_contact_ms
            .is_some_and(|contact_ms| now_ms < contact_ms + self.lease_ms)
    }

    /// Checks the timeout, and must be called often. An election needs a majority of each set in
    /// `voters`.
    pub fn tick(
        &mut self,
        now_ms: u64,
        voters: &[BTreeSet<NodeId>],
        random: u64,
    ) -> Option<ElectionAction> {
        if !voters.iter().any(|set| set.contains(&self.me)) {
            // A learner never stands. Its wait starts when it becomes a voter.
            self.since_ms = now_ms;
            self.pre_vote = None;
            return None;
        }

        let is_sole_voter = voters
            .iter()
            .all(|set| set.len() == 1 && set.contains(&self.me));
        if is_sole_voter && (self.attempts == 0 || self.has_timed_out(now_ms)) {
            self.attempts += 1;
            self.restart(now_ms, self.lease_ms, random);
            return Some(ElectionAction::Elect);
        }

        if !self.has_timed_out(now_ms) {
            return None;
        }

        self.attempts += 1;
        self.pre_vote = Some(PreVote {
            attempt: self.attempts,
            granted_by: BTreeSet::from([self.me]),
        });

        // If too few voters respond, retry after a shorter timeout, because the leader has already
        // been silent for a whole lease.
        self.set_timeout(now_ms, self.lease_ms / 4, random);
        Some(ElectionAction::SendPreVote {
            attempt: self.attempts,
        })
    }

    /// Counts the response of a voter that has no leader and would vote for this node.
    pub fn handle_pre_vote_grant(
        &mut self,
        from: NodeId,
        attempt: u64,
        now_ms: u64,
        voters: &[BTreeSet<NodeId>],
        random: u64,
    ) -> Option<ElectionAction> {
        let pre_vote = self
            .pre_vote
            .as_mut()
            .filter(|pre_vote| pre_vote.attempt == attempt)?;

        pre_vote.granted_by.insert(from);
        if !voters::is_majority(voters, |node| pre_vote.granted_by.contains(&node)) {
            return None;
        }

        self.pre_vote = None;
        self.restart(now_ms, self.lease_ms, random);
        Some(ElectionAction::Elect)
    }

    fn has_timed_out(&self, now_ms: u64) -> bool {
        now_ms >= self.since_ms + self.timeout_ms
    }

    fn restart(&mut self, now_ms: u64, at_least_ms: u64, random: u64) {
        self.pre_vote = None;
        self.set_timeout(now_ms, at_least_ms, random);
    }

    fn set_timeout(&mut self, now_ms: u64, at_least_ms: u64, random: u64) {
        self.since_ms = now_ms;
        self.timeout_ms = at_least_ms + random % self.lease_ms.max(1);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{ElectionAction, ElectionTimer};
    use ringfort_base::id::NodeId;

    const LEASE: u64 = 750;

    fn three() -> Vec<BTreeSet<NodeId>> {
        vec![(1..=3).map(NodeId).collect()]
    }

    fn of(node: u64) -> ElectionTimer {
        ElectionTimer::new(NodeId(node), LEASE, 0, 0)
    }

    #[test]
    fn it_waits_for_a_lease_and_a_drawn_part_and_draws_anew_each_time() {
        let mut timer = ElectionTimer::new(NodeId(1), LEASE, 0, 200);
        assert_eq!(timer.tick(949, &three(), 0), None);
        assert_eq!(
            timer.tick(950, &three(), 100),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        assert_eq!(timer.tick(950 + LEASE / 4 + 99, &three(), 0), None);
        assert_eq!(
            timer.tick(950 + LEASE / 4 + 100, &three(), 0),
            Some(ElectionAction::SendPreVote { attempt: 2 })
        );
        timer.record_leader_contact(2000, 30);
        assert_eq!(timer.tick(2000 + LEASE + 29, &three(), 0), None);
        assert!(timer.tick(2000 + LEASE + 30, &three(), 0).is_some());
    }

    #[test]
    fn a_node_campaigns_only_if_a_majority_has_no_leader() {
        let mut timer = of(1);
        let Some(ElectionAction::SendPreVote { attempt }) = timer.tick(LEASE, &three(), 0) else {
            panic!()
        };
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), attempt + 1, LEASE, &three(), 0),
            None,
            "of another attempt"
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(7), attempt, LEASE, &three(), 0),
            None,
            "no voter"
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), attempt, LEASE, &three(), 0),
            Some(ElectionAction::Elect)
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(3), attempt, LEASE, &three(), 0),
            None,
            "it stands already"
        );
        // During a change of voters both sets need a majority.
        let mut timer = of(1);
        let changing = vec![(1..=3).map(NodeId).collect(), [1, 4, 5].map(NodeId).into()];
        assert_eq!(
            timer.tick(LEASE, &changing, 0),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), 1, LEASE, &changing, 0),
            None
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(5), 1, LEASE, &changing, 0),
            Some(ElectionAction::Elect)
        );
    }

    #[test]
    fn a_message_from_a_leader_ends_the_attempt() {
        let mut timer = of(1);
        assert_eq!(
            timer.tick(LEASE, &three(), 0),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        timer.record_leader_contact(LEASE + 1, 0);
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), 1, LEASE + 2, &three(), 0),
            None
        );
        assert!(timer.has_recent_leader(LEASE + 1 + LEASE - 1));
        assert!(!timer.has_recent_leader(LEASE + 1 + LEASE));
    }

    #[test]
    fn who_is_alone_stands_at_once_and_who_has_no_vote_never() {
        let alone = vec![BTreeSet::from([NodeId(1)])];
        let mut timer = of(1);
        assert_eq!(timer.tick(0, &alone, 0), Some(ElectionAction::Elect));
        assert_eq!(timer.tick(1, &alone, 0), None, "the first one is under way");
        assert_eq!(timer.tick(LEASE, &alone, 0), Some(ElectionAction::Elect));
        let mut learner = of(4);
        assert_eq!(learner.tick(100 * LEASE, &three(), 0), None);
        let with_it = vec![[1, 2, 4].map(NodeId).into()];
        assert_eq!(
            learner.tick(100 * LEASE + 1, &with_it, 0),
            None,
            "its time begins with its vote"
        );
        assert!(learner.tick(102 * LEASE, &with_it, 0).is_some());
    }

    #[test]
    fn a_start_counts_as_a_heartbeat_and_a_granted_vote_as_time_to_lead() {
        let mut timer = of(1);
        assert!(timer.has_recent_leader(LEASE - 1));
        timer.voted(LEASE - 1, 0);
        assert!(!timer.has_recent_leader(LEASE), "a candidate is no leader");
        assert_eq!(timer.tick(2 * LEASE - 2, &three(), 0), None);
        assert!(timer.tick(2 * LEASE - 1, &three(), 0).is_some());
    }

    #[test]
    fn a_hint_shortens_only_the_drawn_part() {
        let mut timer = ElectionTimer::new(NodeId(1), LEASE, 0, LEASE - 1);
        timer.leader_seems_gone();
        assert_eq!(timer.tick(LEASE, &three(), 0), None);
        assert!(timer.tick(LEASE + LEASE / 8, &three(), 0).is_some());
    }

    #[test]
    fn random_draws_break_the_tie_of_two_simultaneous_candidates() {
        let mut draws = 1_u64;
        let mut random = || {
            draws = draws
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            draws >> 33
        };
        for _ in 0..100 {
            let mut one = of(1);
            let mut two = of(2);
            let mut apart = None;
            for now in LEASE..20 * LEASE {
                let stand = (
                    one.tick(now, &three(), random()).is_some(),
                    two.tick(now, &three(), random()).is_some(),
                );
                if stand.0 != stand.1 {
                    apart = Some(now);
                    break;
                }
            }
            assert!(apart.is_some_and(|at| at < 4 * LEASE), "{apart:?}");
        }
    }
}
