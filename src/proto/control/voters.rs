//! Chooses the voters of the Raft group that replicates the cluster's configuration. The target is
//! three voters, in different zones if possible, or one voter if fewer than three members are
//! staying. All other members are learners, which replicate the state but do not vote.
//!
//! A voter is replaced only if it is leaving, was removed, or has been down for
//! [`VOTER_DOWN_TIMEOUT_MS`]. Its successor is a learner that has caught up with the log. Changes
//! happen one at a time. The group never has exactly two voters, because the failure of either
//! would cost it its majority.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use ringfort_base::id::NodeId;

/// The target number of voters. A cluster with fewer members has a single voter.
pub const TARGET_VOTER_COUNT: usize = 3;
/// How long a voter may be down before it is replaced. This is longer than the restart of a machine
/// with a fast disk, and much shorter than the usual time until a second machine fails.
pub const VOTER_DOWN_TIMEOUT_MS: u64 = 30_000;

/// The properties of a member that matter for choosing voters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Candidate {
    /// Members in one zone may fail together.
    pub zone: String,
    /// A leaving member does not become a voter, and is replaced if it is a voter.
    pub is_leaving: bool,
}

/// The current membership of the Raft group.
#[derive(Debug, Clone, Default)]
pub struct GroupMembership {
    /// Normally one set of voters. During a membership change (joint consensus) there are two: the
    /// old set, then the new set.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    pub learners: BTreeSet<NodeId>,
    /// Learners that are at most a few entries behind in the Raft log.
    pub caught_up_learners: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChange {
    AddLearner(NodeId),
    /// Sets the voters. Former voters become learners.
    SetVoters(BTreeSet<NodeId>),
    /// Removes a learner that is no longer a member of the cluster.
    RemoveLearner(NodeId),
}

/// Whether `is_counted` is true for a majority of each set of voters.
pub fn is_majority(voter_sets: &[BTreeSet<NodeId>], is_counted: impl Fn(NodeId) -> bool) -> bool {
    voter_sets
        .iter()
        .all(|set| 2 * set.iter().filter(|node| is_counted(**node)).count() > set.len())
}

/// Returns the next change to the Raft group, or `None` if no change is needed or possible.
/// `down_ms` has an entry for each member that `leader` sees as down, with the duration.
pub fn next_change(
    members: &BTreeMap<NodeId, Candidate>,
    down_ms: &BTreeMap<NodeId, u64>,
    membership: &GroupMembership,
    leader: NodeId,
) -> Option<VoterChange> {
    let voters = membership.voter_sets.last()?;
    if membership.voter_sets.len() > 1 {
        // Complete the membership change that a leader has left unfinished.
        return Some(VoterChange::SetVoters(voters.clone()));
    }

    let is_outside_group =
        |node: &&NodeId| !voters.contains(node) && !membership.learners.contains(node);
    if let Some(node) = members.keys().find(is_outside_group) {
        return Some(VoterChange::AddLearner(*node));
    }

    let target = VoterSelection {
        members,
        down_ms,
        membership,
        leader,
    }
    .target_voters(voters);
    if target != *voters {
        return Some(VoterChange::SetVoters(target));
    }

    membership
        .learners
        .iter()
        .find(|node| !members.contains_key(node))
        .map(|node| VoterChange::RemoveLearner(*node))
}

struct VoterSelection<'a> {
    members: &'a BTreeMap<NodeId, Candidate>,
    down_ms: &'a BTreeMap<NodeId, u64>,
    membership: &'a GroupMembership,
    leader: NodeId,
}

impl VoterSelection<'_> {
    fn target_voters(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let staying_count = self
            .members
            .values()
            .filter(|member| !member.is_leaving)
            .count();
        let voter_count = if staying_count < TARGET_VOTER_COUNT {
            1
        } else {
            TARGET_VOTER_COUNT
        };
        let target = if voters.len() == voter_count && voter_count > 1 {
            self.replace_worst_voter(voters)
        } else {
            self.choose_voters(voters, voter_count)
        };

        // A removed node receives every secret of the cluster until it leaves the Raft group, so it
        // must lose its vote even if no learner can replace it. The group then shrinks to one
        // voter, because two voters tolerate no more failures than one.
        let keeps_removed_voter =
            target == *voters && voters.iter().any(|voter| !self.members.contains_key(voter));
        if keeps_removed_voter {
            self.choose_voters(voters, 1)
        } else {
            target
        }
    }

    /// Chooses `voter_count` voters. Prefers the leader, then the other current voters. Returns
    /// `voters` unchanged if there are too few candidates.
    fn choose_voters(&self, voters: &BTreeSet<NodeId>, voter_count: usize) -> BTreeSet<NodeId> {
        let mut eligible_voters: Vec<_> = voters
            .iter()
            .filter(|node| self.can_keep_vote(**node))
            .copied()
            .collect();
        eligible_voters.sort_by_key(|node| (*node != self.leader, self.down_ms.contains_key(node)));
        let mut target: BTreeSet<_> = eligible_voters.into_iter().take(voter_count).collect();

        while target.len() < voter_count {
            let Some(candidate) = self.best_candidate(&target) else {
                return voters.clone();
            };
            target.insert(candidate);
        }
        target
    }

    /// Replaces a voter that cannot keep its vote with the best candidate, if both exist. Among
    /// several such voters, replaces the one that has been down the longest.
    fn replace_worst_voter(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let unfit_voters = voters.iter().filter(|node| !self.can_keep_vote(**node));
        let Some(worst_voter) =
            unfit_voters.max_by_key(|node| self.down_ms.get(node).copied().unwrap_or_default())
        else {
            return voters.clone();
        };

        let mut target = voters.clone();
        target.remove(worst_voter);
        match self.best_candidate(&target) {
            Some(candidate) => {
                target.insert(candidate);
                target
            }
            None => voters.clone(),
        }
    }

    fn can_keep_vote(&self, voter: NodeId) -> bool {
        let is_staying = self
            .members
            .get(&voter)
            .is_some_and(|member| !member.is_leaving);
        is_staying
            && self
                .down_ms
                .get(&voter)
                .is_none_or(|downtime_ms| *downtime_ms < VOTER_DOWN_TIMEOUT_MS)
    }

    /// The best member to add to `voters`. Prefers a zone that has no voter yet, and then the
    /// oldest member.
    fn best_candidate(&self, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let voter_zones: BTreeSet<_> = voters
            .iter()
            .filter_map(|node| self.members.get(node))
            .map(|member| &member.zone)
            .collect();

        let is_ready = |node: &&NodeId| {
            self.membership.caught_up_learners.contains(node) && !self.down_ms.contains_key(node)
        };
        let candidates = self.members.iter().filter(|(node, member)| {
            !member.is_leaving && !voters.contains(node) && is_ready(node)
        });
        candidates
            .min_by_key(|(node, member)| (voter_zones.contains(&member.zone), **node))
            .map(|(node, _)| *node)
    }
}

/// The error for removing a voter when too few other voters are up. It identifies machines by their
/// display names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{machine} is one of {voter_count} voters of the control group, and {down_names} is down: without it \
     {remaining_count} would be left of the {majority_size} that a change needs; nothing was changed; bring \
     {down_names} back first, or wait until it is replaced",
    down_names = .down_voters.join(" and ")
)]
pub struct MajorityAtRisk {
    pub machine: String,
    pub voter_count: usize,
    /// The other voters that are down.
    pub down_voters: Vec<String>,
    /// The number of voters that would still be up after the removal.
    pub remaining_count: usize,
    /// The number of voters in a majority.
    pub majority_size: usize,
}

/// Checks whether `node` may be removed while `down_nodes` are unreachable. Fails if `node` is a
/// voter, another voter is down, and the remaining live voters are not a majority.
pub fn check_removal(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    down_nodes: &BTreeSet<NodeId>,
) -> Result<(), MajorityAtRisk> {
    let remaining_count = voters
        .iter()
        .filter(|voter| **voter != node && !down_nodes.contains(voter))
        .count();
    let majority_size = voters.len() / 2 + 1;
    let other_down_voters: Vec<_> = voters
        .iter()
        .filter(|voter| **voter != node && down_nodes.contains(voter))
        .collect();
    if !voters.contains(&node)
        || voters.len() == 1
        || other_down_voters.is_empty()
        || remaining_count >= majority_size
    {
        return Ok(());
    }

    Err(MajorityAtRisk {
        machine: state.machine_label(node),
        voter_count: voters.len(),
        down_voters: other_down_voters
            .into_iter()
            .map(|voter| state.machine_label(*voter))
            .collect(),
        remaining_count,
        majority_size,
    })
}

#[cfg(test)]
mod tests;
