//! Keeps the Raft group's voters and learners in sync with the cluster's members. The leader makes
//! one change at a time. `proto::control::voters` chooses each change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::error::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EmptyNode};
use tokio::time::timeout;

use crate::group::{Group, Inner};
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::control::State;
use ringfort_proto::control::voters;
use ringfort_proto::control::voters::{Candidate, GroupMembership, MajorityAtRisk, VoterChange};

/// How long to wait for a membership change to commit.
const CHANGE_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of entries that a learner may lag behind and still become a voter. Some lag
/// is normal, because entries may still be in flight.
const LEARNER_LAG_ENTRIES_MAX: u64 = 16;

/// Why a membership change was not confirmed. The change may still commit.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    #[error("this node no longer leads")]
    NotLeader,
    #[error("{change:?} was not committed within {} s", CHANGE_COMMIT_TIMEOUT.as_secs())]
    Timeout { change: VoterChange },
    #[error(transparent)]
    Raft(Box<RaftError<u64, ClientWriteError<u64, EmptyNode>>>),
}

impl Group {
    /// If this node is the leader, makes the next needed membership change and returns it. After an
    /// error, the change may still commit.
    ///
    /// Call this on every node, because it also tracks how long members have been down. Call it
    /// every few seconds, and whenever members or their liveness change.
    pub async fn reconcile_membership(
        &self,
        members: &BTreeMap<NodeId, Candidate>,
        live_nodes: &BTreeSet<NodeId>,
    ) -> Result<Option<VoterChange>, ReconcileError> {
        let downtime_ms_by_node = self.0.track_downtime(members, live_nodes);
        if self.0.leader_ballot().is_none() {
            return Ok(None);
        }

        let Some(change) = voters::next_change(
            members,
            &downtime_ms_by_node,
            &self.0.current_membership(),
            self.0.local_id,
        ) else {
            return Ok(None);
        };

        let outcome = timeout(CHANGE_COMMIT_TIMEOUT, self.0.apply_change(&change)).await;
        match outcome {
            Ok(Ok(())) => {
                tracing::info!(?change, "the control group changed");
                Ok(Some(change))
            }
            Ok(Err(error)) => Err(error),
            Err(_elapsed) => Err(ReconcileError::Timeout { change }),
        }
    }

    /// Checks that removing `node` does not put the Raft group's majority at risk.
    pub fn check_removal(
        &self,
        state: &State,
        node: NodeId,
        live_nodes: &BTreeSet<NodeId>,
    ) -> Result<(), MajorityAtRisk> {
        let voters: BTreeSet<_> = self.voters().into_iter().collect();
        let down_voters = voters
            .iter()
            .filter(|voter| **voter != self.0.local_id && !live_nodes.contains(voter))
            .copied()
            .collect();

        voters::check_removal(state, node, &voters, &down_voters)
    }
}

impl Inner {
    /// Updates which members are down, and returns for how many milliseconds each has been down.
    fn track_downtime(
        &self,
        members: &BTreeMap<NodeId, Candidate>,
        live_nodes: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, u64> {
        let now = time::mono();
        let mut down_since = self.down_since.lock();

        let is_down = |node: &NodeId| *node != self.local_id && !live_nodes.contains(node);
        down_since.retain(|node, _| members.contains_key(node) && is_down(node));
        for node in members.keys().filter(|node| is_down(node)) {
            down_since.entry(*node).or_insert(now);
        }

        let elapsed_ms = |since| time::millis(now.saturating_duration_since(since));
        down_since
            .iter()
            .map(|(node, since)| (*node, elapsed_ms(*since)))
            .collect()
    }

    /// Returns the current voters and learners, and the learners that have caught up.
    fn current_membership(&self) -> GroupMembership {
        let metrics = self.metrics();
        let raft_members = self.members();

        let caught_up_index_min = metrics
            .last_log_index
            .unwrap_or_default()
            .saturating_sub(LEARNER_LAG_ENTRIES_MAX);
        let last_matched_by_node = metrics.replication.unwrap_or_default();
        let is_caught_up = |node: &u64| match last_matched_by_node.get(node) {
            Some(Some(last_matched)) => last_matched.index >= caught_up_index_min,
            Some(None) | None => false,
        };

        GroupMembership {
            voter_sets: raft_members.voter_sets(),
            caught_up_learners: raft_members
                .learners
                .iter()
                .filter(|node| is_caught_up(node))
                .copied()
                .map(NodeId)
                .collect(),
            learners: raft_members.learners.iter().copied().map(NodeId).collect(),
        }
    }

    async fn apply_change(&self, change: &VoterChange) -> Result<(), ReconcileError> {
        if !self.begin_branch().await {
            return Err(ReconcileError::NotLeader);
        }

        let result = match change {
            VoterChange::AddLearner(node) => {
                self.raft.add_learner(node.0, EmptyNode {}, false).await
            }
            VoterChange::SetVoters(nodes) => {
                let voters = nodes.iter().map(|node| node.0).collect();
                self.raft
                    .change_membership(ChangeMembers::ReplaceAllVoters(voters), true)
                    .await
            }
            VoterChange::RemoveLearner(node) => {
                self.raft
                    .change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([node.0])), true)
                    .await
            }
        };
        result
            .map(drop)
            .map_err(|error| ReconcileError::Raft(Box::new(error)))
    }
}
