//! The election timer decides when a Raft voter starts an election.
//!
//! After each message from its leader, a voter promises not to vote for another node for one *lease
//! period*. The election timeout is one lease period plus a random delay of up to one more period.
//! Each attempt picks a new delay, so two candidates cannot split the vote forever.
//!
//! When the timeout expires, the voter first asks the others whether they would vote for it (a
//! pre-vote). A voter grants a pre-vote only if it has lost contact with the leader. The asking
//! voter increments its term only after a majority has granted the pre-vote. So a node that returns
//! from a network partition cannot depose the leader. A sole voter skips the pre-vote.
//!
//! The caller supplies random numbers and the time, in milliseconds of a monotonic clock.

use std::collections::BTreeSet;

use crate::control::voters;
use ringfort_base::id::NodeId;

/// What the caller of the timer must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionAction {
    /// Send a pre-vote request to all other voters.
    SendPreVote {
        /// The sequence number of this attempt. Each response echoes it.
        attempt: u64,
    },
    /// Become a candidate and request votes.
    StartElection,
}

/// A pre-vote that waits for responses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PreVote {
    attempt: u64,
    /// The nodes that have granted the pre-vote, including the local node.
    granted_by: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionTimer {
    local_id: NodeId,
    lease_ms: u64,
    /// When the last message from a leader arrived.
    last_leader_contact_ms: Option<u64>,
    /// When the current timeout started.
    timeout_start_ms: u64,
    /// The length of the current timeout.
    timeout_ms: u64,
    attempt_count: u64,
    pre_vote: Option<PreVote>,
}

impl ElectionTimer {
    /// Starts the timer as if a leader had just sent a message, because a promise not to vote that
    /// the node made before a restart may still be in force.
    pub fn new(local_id: NodeId, lease_ms: u64, now_ms: u64, random: u64) -> Self {
        let timeout_ms = lease_ms + random % lease_ms.max(1);
        let last_leader_contact_ms = Some(now_ms);
        Self {
            local_id,
            lease_ms,
            last_leader_contact_ms,
            timeout_start_ms: now_ms,
            timeout_ms,
            attempt_count: 0,
            pre_vote: None,
        }
    }

    /// Records a message from a leader, and restarts the timeout.
    pub fn record_leader_contact(&mut self, now_ms: u64, random: u64) {
        self.last_leader_contact_ms = Some(now_ms);
        self.restart_timeout(now_ms, self.lease_ms, random);
    }

    /// Restarts the timeout after this node has voted, because the candidate needs time to take
    /// over.
    pub fn record_vote(&mut self, now_ms: u64, random: u64) {
        self.restart_timeout(now_ms, self.lease_ms, random);
    }

    /// Caps the random delay at an eighth of a lease period, for when the leader appears to be
    /// down. The suspicion may be wrong, so the full lease period still applies.
    pub fn suspect_leader_failure(&mut self) {
        self.timeout_ms = self.timeout_ms.min(self.lease_ms + self.lease_ms / 8);
    }

    /// Whether a leader has sent a message within the last lease period. If so, this node denies
    /// pre-votes.
    pub fn has_recent_leader(&self, now_ms: u64) -> bool {
        self.last_leader_contact_ms
            .is_some_and(|contact_ms| now_ms < contact_ms + self.lease_ms)
    }

    /// Returns the next action if the timeout has expired. A sole voter starts its first election
    /// without waiting. The caller must call this often.
    ///
    /// `voter_sets` normally has one set, and has two during a membership change (joint consensus).
    /// An election needs a majority of each set.
    pub fn tick(
        &mut self,
        now_ms: u64,
        voter_sets: &[BTreeSet<NodeId>],
        random: u64,
    ) -> Option<ElectionAction> {
        if !voter_sets.iter().any(|set| set.contains(&self.local_id)) {
            // This node is a learner (a non-voting member), so it never becomes a candidate. Its
            // timeout starts when it becomes a voter.
            self.timeout_start_ms = now_ms;
            self.pre_vote = None;
            return None;
        }

        let is_sole_voter = voter_sets
            .iter()
            .all(|set| set.len() == 1 && set.contains(&self.local_id));
        if is_sole_voter && (self.attempt_count == 0 || self.has_timed_out(now_ms)) {
            self.attempt_count += 1;
            self.restart_timeout(now_ms, self.lease_ms, random);
            return Some(ElectionAction::StartElection);
        }

        if !self.has_timed_out(now_ms) {
            return None;
        }

        self.attempt_count += 1;
        self.pre_vote = Some(PreVote {
            attempt: self.attempt_count,
            granted_by: BTreeSet::from([self.local_id]),
        });

        // Schedule a retry in case too few voters respond. This timeout is shorter, because the
        // leader has already been silent for a whole lease period.
        self.set_timeout(now_ms, self.lease_ms / 4, random);
        Some(ElectionAction::SendPreVote {
            attempt: self.attempt_count,
        })
    }

    /// Records that `voter` has granted the pre-vote: it has no leader and would vote for this
    /// node. Returns `StartElection` once a majority has granted the pre-vote.
    pub fn handle_pre_vote_grant(
        &mut self,
        voter: NodeId,
        attempt: u64,
        now_ms: u64,
        voter_sets: &[BTreeSet<NodeId>],
        random: u64,
    ) -> Option<ElectionAction> {
        let pre_vote = self
            .pre_vote
            .as_mut()
            .filter(|pre_vote| pre_vote.attempt == attempt)?;

        pre_vote.granted_by.insert(voter);
        if !voters::is_majority(voter_sets, |node| pre_vote.granted_by.contains(&node)) {
            return None;
        }

        self.pre_vote = None;
        self.restart_timeout(now_ms, self.lease_ms, random);
        Some(ElectionAction::StartElection)
    }

    fn has_timed_out(&self, now_ms: u64) -> bool {
        now_ms >= self.timeout_start_ms + self.timeout_ms
    }

    fn restart_timeout(&mut self, now_ms: u64, min_timeout_ms: u64, random: u64) {
        self.pre_vote = None;
        self.set_timeout(now_ms, min_timeout_ms, random);
    }

    fn set_timeout(&mut self, now_ms: u64, min_timeout_ms: u64, random: u64) {
        self.timeout_start_ms = now_ms;
        self.timeout_ms = min_timeout_ms + random % self.lease_ms.max(1);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{ElectionAction, ElectionTimer};
    use ringfort_base::id::NodeId;

    const LEASE_MS: u64 = 750;

    fn three_voters() -> Vec<BTreeSet<NodeId>> {
        vec![(1..=3).map(NodeId).collect()]
    }

    fn new_timer(node: u64) -> ElectionTimer {
        ElectionTimer::new(NodeId(node), LEASE_MS, 0, 0)
    }

    #[test]
    fn the_timeout_is_a_lease_plus_a_new_random_delay_for_each_attempt() {
        let mut timer = ElectionTimer::new(NodeId(1), LEASE_MS, 0, 200);
        assert_eq!(timer.tick(949, &three_voters(), 0), None);
        assert_eq!(
            timer.tick(950, &three_voters(), 100),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        assert_eq!(
            timer.tick(950 + LEASE_MS / 4 + 99, &three_voters(), 0),
            None
        );
        assert_eq!(
            timer.tick(950 + LEASE_MS / 4 + 100, &three_voters(), 0),
            Some(ElectionAction::SendPreVote { attempt: 2 })
        );
        timer.record_leader_contact(2000, 30);
        assert_eq!(timer.tick(2000 + LEASE_MS + 29, &three_voters(), 0), None);
        assert!(
            timer
                .tick(2000 + LEASE_MS + 30, &three_voters(), 0)
                .is_some()
        );
    }

    #[test]
    fn a_node_campaigns_only_if_a_majority_has_no_leader() {
        let mut timer = new_timer(1);
        let Some(ElectionAction::SendPreVote { attempt }) =
            timer.tick(LEASE_MS, &three_voters(), 0)
        else {
            panic!()
        };
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), attempt + 1, LEASE_MS, &three_voters(), 0),
            None,
            "of another attempt"
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(7), attempt, LEASE_MS, &three_voters(), 0),
            None,
            "no voter"
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), attempt, LEASE_MS, &three_voters(), 0),
            Some(ElectionAction::StartElection)
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(3), attempt, LEASE_MS, &three_voters(), 0),
            None,
            "it stands already"
        );
        // During a membership change, the node needs a majority of both voter sets.
        let mut timer = new_timer(1);
        let joint_voters = vec![(1..=3).map(NodeId).collect(), [1, 4, 5].map(NodeId).into()];
        assert_eq!(
            timer.tick(LEASE_MS, &joint_voters, 0),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), 1, LEASE_MS, &joint_voters, 0),
            None
        );
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(5), 1, LEASE_MS, &joint_voters, 0),
            Some(ElectionAction::StartElection)
        );
    }

    #[test]
    fn a_message_from_a_leader_ends_the_attempt() {
        let mut timer = new_timer(1);
        assert_eq!(
            timer.tick(LEASE_MS, &three_voters(), 0),
            Some(ElectionAction::SendPreVote { attempt: 1 })
        );
        timer.record_leader_contact(LEASE_MS + 1, 0);
        assert_eq!(
            timer.handle_pre_vote_grant(NodeId(2), 1, LEASE_MS + 2, &three_voters(), 0),
            None
        );
        assert!(timer.has_recent_leader(LEASE_MS + 1 + LEASE_MS - 1));
        assert!(!timer.has_recent_leader(LEASE_MS + 1 + LEASE_MS));
    }

    #[test]
    fn a_sole_voter_campaigns_at_once_and_a_learner_never_does() {
        let sole_voter = vec![BTreeSet::from([NodeId(1)])];
        let mut timer = new_timer(1);
        assert_eq!(
            timer.tick(0, &sole_voter, 0),
            Some(ElectionAction::StartElection)
        );
        assert_eq!(
            timer.tick(1, &sole_voter, 0),
            None,
            "the first one is under way"
        );
        assert_eq!(
            timer.tick(LEASE_MS, &sole_voter, 0),
            Some(ElectionAction::StartElection)
        );
        let mut learner = new_timer(4);
        assert_eq!(learner.tick(100 * LEASE_MS, &three_voters(), 0), None);
        let voters_after_promotion = vec![[1, 2, 4].map(NodeId).into()];
        assert_eq!(
            learner.tick(100 * LEASE_MS + 1, &voters_after_promotion, 0),
            None,
            "its time begins with its vote"
        );
        assert!(
            learner
                .tick(102 * LEASE_MS, &voters_after_promotion, 0)
                .is_some()
        );
    }

    #[test]
    fn startup_counts_as_leader_contact_and_voting_only_restarts_the_timeout() {
        let mut timer = new_timer(1);
        assert!(timer.has_recent_leader(LEASE_MS - 1));
        timer.record_vote(LEASE_MS - 1, 0);
        assert!(
            !timer.has_recent_leader(LEASE_MS),
            "a candidate is no leader"
        );
        assert_eq!(timer.tick(2 * LEASE_MS - 2, &three_voters(), 0), None);
        assert!(timer.tick(2 * LEASE_MS - 1, &three_voters(), 0).is_some());
    }

    #[test]
    fn a_suspected_leader_failure_shortens_only_the_random_delay() {
        let mut timer = ElectionTimer::new(NodeId(1), LEASE_MS, 0, LEASE_MS - 1);
        timer.suspect_leader_failure();
        assert_eq!(timer.tick(LEASE_MS, &three_voters(), 0), None);
        assert!(
            timer
                .tick(LEASE_MS + LEASE_MS / 8, &three_voters(), 0)
                .is_some()
        );
    }

    #[test]
    fn random_delays_break_the_tie_of_two_simultaneous_candidates() {
        let mut random_state = 1_u64;
        let mut random = || {
            random_state = random_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            random_state >> 33
        };
        for _ in 0..100 {
            let mut first_timer = new_timer(1);
            let mut second_timer = new_timer(2);
            let mut tie_broken_ms = None;
            for now_ms in LEASE_MS..20 * LEASE_MS {
                let have_timed_out = (
                    first_timer
                        .tick(now_ms, &three_voters(), random())
                        .is_some(),
                    second_timer
                        .tick(now_ms, &three_voters(), random())
                        .is_some(),
                );
                if have_timed_out.0 != have_timed_out.1 {
                    tie_broken_ms = Some(now_ms);
                    break;
                }
            }
            assert!(
                tie_broken_ms.is_some_and(|at_ms| at_ms < 4 * LEASE_MS),
                "{tie_broken_ms:?}"
            );
        }
    }
}
