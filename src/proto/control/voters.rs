//! Chooses the voters of the control group, the Raft group that replicates the cluster's
//! configuration. A cluster with fewer than three members has one voter. A larger cluster has
//! three, in different zones if possible. All other members are learners, which copy the state but
//! do not vote.
//!
//! A voter that is up keeps its vote. A caught-up learner replaces a voter that has been down for
//! [`VOTER_LOST_MS`], is leaving or was removed. Changes happen one at a time. The group never has
//! exactly two voters, because it would then lose its majority if either failed.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use ringfort_base::id::NodeId;

/// The number of voters in a cluster that has at least this many members.
pub const VOTERS: usize = 3;
/// How long a voter is down before it is replaced: longer than the restart of a machine with a fast
/// disk, and much shorter than the usual time to a second failure.
pub const VOTER_LOST_MS: u64 = 30_000;

/// The properties of a member that matter for choosing voters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Candidate {
    /// Members in one zone may fail together.
    pub zone: String,
    /// A leaving member does not become a voter, and is replaced if it is a voter.
    pub is_leaving: bool,
}

/// The current membership of the control group.
#[derive(Debug, Clone, Default)]
pub struct GroupMembership {
    /// The set of voters. During a membership change (joint consensus), this holds the old set and
    /// then the new set.
    pub voters: Vec<BTreeSet<NodeId>>,
    pub learners: BTreeSet<NodeId>,
    /// Learners that have all but the last few entries of the Raft log.
    pub caught_up_learners: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChange {
    AddLearner(NodeId),
    /// Sets the voters. Former voters become learners.
    SetVoters(BTreeSet<NodeId>),
    /// Removes a learner that is no longer a member.
    RemoveLearner(NodeId),
}

/// Whether the nodes that `is_counted` accepts are a majority of every set of voters.
pub fn is_majority(voters: &[BTreeSet<NodeId>], is_counted: impl Fn(NodeId) -> bool) -> bool {
    voters
        .iter()
        .all(|set| 2 * set.iter().filter(|node| is_counted(**node)).count() > set.len())
}

/// Returns the next change towards the target group, or `None` if none is needed or possible.
/// `down_ms` holds how long each member has been down, as `leader` sees it.
pub fn next_change(
    members: &BTreeMap<NodeId, Candidate>,
    down_ms: &BTreeMap<NodeId, u64>,
    membership: &GroupMembership,
    leader: NodeId,
) -> Option<VoterChange> {
    let voters = membership.voters.last()?;
    if membership.voters.len() > 1 {
        // Completes a membership change that a leader began but did not finish.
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
    .target(voters);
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
    fn target(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let staying_members = self
            .members
            .values()
            .filter(|member| !member.is_leaving)
            .count();
        let voter_count = if staying_members < VOTERS { 1 } else { VOTERS };
        let target = if voters.len() == voter_count && voter_count > 1 {
            self.replace_worst_voter(voters)
        } else {
            self.choose_voters(voters, voter_count)
        };

        // A voter receives every secret, so a removed voter loses its vote even if it has no
        // successor. The group then shrinks to one voter, because two voters tolerate no more
        // failures than one.
        let keeps_removed_voter =
            target == *voters && voters.iter().any(|voter| !self.members.contains_key(voter));
        if keeps_removed_voter {
            self.choose_voters(voters, 1)
        } else {
            target
        }
    }

    /// Chooses `count` voters. Prefers the current voters, and the leader above all. Returns
    /// `voters` unchanged if there are too few candidates.
    fn choose_voters(&self, voters: &BTreeSet<NodeId>, count: usize) -> BTreeSet<NodeId> {
        let mut eligible_voters: Vec<_> = voters
            .iter()
            .filter(|node| self.can_keep_vote(**node))
            .copied()
            .collect();
        eligible_voters.sort_by_key(|node| (*node != self.leader, self.down_ms.contains_key(node)));
        let mut target: BTreeSet<_> = eligible_voters.into_iter().take(count).collect();

        while target.len() < count {
            let Some(best) = self.best_candidate(&target) else {
                return voters.clone();
            };
            target.insert(best);
        }
        target
    }

    /// Replaces one voter that cannot keep its vote by the best candidate. If there are several
    /// such voters, replaces the one that has been down the longest.
    fn replace_worst_voter(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let unfit_voters = voters.iter().filter(|node| !self.can_keep_vote(**node));
        let Some(worst) =
            unfit_voters.max_by_key(|node| self.down_ms.get(node).copied().unwrap_or_default())
        else {
            return voters.clone();
        };

        let mut target = voters.clone();
        target.remove(worst);
        match self.best_candidate(&target) {
            Some(best) => {
                target.insert(best);
                target
            }
            None => voters.clone(),
        }
    }

    fn can_keep_vote(&self, voter: NodeId) -> bool {
        let stays = self
            .members
            .get(&voter)
            .is_some_and(|member| !member.is_leaving);
        stays
            && self
                .down_ms
                .get(&voter)
                .is_none_or(|down| *down < VOTER_LOST_MS)
    }

    /// The best member to add to `voters`. Prefers a zone that has no voter yet, and then the
    /// oldest member.
    fn best_candidate(&self, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let zones: BTreeSet<_> = voters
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
            .min_by_key(|(node, member)| (zones.contains(&member.zone), **node))
            .map(|(node, _)| *node)
    }
}

/// The error for removing a voter when too few other voters are up. Machines are given by their
/// display names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{machine} is one of {voters} voters of the control group, and {gone} is down: without it {left} would be left of \
     the {needed} that a change needs; nothing was changed; bring {gone} back first, or wait until it is replaced",
    gone = .down.join(" and ")
)]
pub struct MajorityAtRisk {
    pub machine: String,
    /// The number of voters.
    pub voters: usize,
    /// The other voters that are down.
    pub down: Vec<String>,
    /// The number of voters that would still be up after the removal.
    pub left: usize,
    /// The number of voters in a majority.
    pub needed: usize,
}

/// Checks that the group keeps a majority if `node` is removed while the nodes in `down` are
/// unreachable.
pub fn check_removal(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    down: &BTreeSet<NodeId>,
) -> Result<(), MajorityAtRisk> {
    let voters_left_up = voters
        .iter()
        .filter(|voter| **voter != node && !down.contains(voter))
        .count();
    let needed = voters.len() / 2 + 1;
    let other_down_voters: Vec<_> = voters
        .iter()
        .filter(|voter| **voter != node && down.contains(voter))
        .collect();
    if !voters.contains(&node)
        || voters.len() == 1
        || other_down_voters.is_empty()
        || voters_left_up >= needed
    {
        return Ok(());
    }

    Err(MajorityAtRisk {
        machine: state.machine_label(node),
        voters: voters.len(),
        down: other_down_voters
            .into_iter()
            .map(|voter| state.machine_label(*voter))
            .collect(),
        left: voters_left_up,
        needed,
    })
}

#[cfg(test)]
mod tests;
