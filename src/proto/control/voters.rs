//! Chooses the voters of the control group. A cluster has one voter below three members and three
//! from then on, in different zones if possible. All other members are learners, which copy the
//! state but do not vote.
//!
//! A voter that is up stays. A caught-up learner replaces one that is down for long, leaves or was
//! removed. Changes happen one at a time and never pass through two voters, because two survive no
//! failure.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use ringfort_base::id::NodeId;

/// The number of voters, once the cluster has this many members.
pub const VOTERS: usize = 3;
/// How long a voter is down before it is replaced: longer than the restart of a machine with a fast
/// disk, and much shorter than the usual time to a second failure.
pub const VOTER_LOST_MS: u64 = 30_000;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Candidate {
    /// Members in one zone may fail together.
    pub zone: String,
    /// A leaving member gets no vote, and gives up the one that it has.
    pub leaving: bool,
}

/// The current membership of the control group.
#[derive(Debug, Clone, Default)]
pub struct Present {
    /// Two sets while one replaces the other.
    pub voters: Vec<BTreeSet<NodeId>>,
    pub learners: BTreeSet<NodeId>,
    /// Learners that have all entries but the last few.
    pub caught_up: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChange {
    AddLearner(NodeId),
    /// Sets the voters. Former voters become learners.
    SetVoters(BTreeSet<NodeId>),
    /// Removes a learner that is no longer a member.
    Remove(NodeId),
}

/// Whether these nodes are a majority of every set.
pub fn is_majority(voters: &[BTreeSet<NodeId>], of: impl Fn(NodeId) -> bool) -> bool {
    voters
        .iter()
        .all(|set| 2 * set.iter().filter(|node| of(**node)).count() > set.len())
}

/// Returns the next change towards the target group, or `None` if none is needed or possible.
/// `down_ms` holds how long each member has been down, as `leader` sees it.
pub fn next_change(
    members: &BTreeMap<NodeId, Candidate>,
    down_ms: &BTreeMap<NodeId, u64>,
    present: &Present,
    leader: NodeId,
) -> Option<VoterChange> {
    let voters = present.voters.last()?;
    if present.voters.len() > 1 {
        // Completes a change that its leader left unfinished.
        return Some(VoterChange::SetVoters(voters.clone()));
    }

    let new = |node: &&NodeId| !voters.contains(node) && !present.learners.contains(node);
    if let Some(node) = members.keys().find(new) {
        return Some(VoterChange::AddLearner(*node));
    }

    let target = VoterSelection {
        members,
        down_ms,
        present,
        leader,
    }
    .target(voters);
    if target != *voters {
        return Some(VoterChange::SetVoters(target));
    }

    present
        .learners
        .iter()
        .find(|node| !members.contains_key(node))
        .map(|node| VoterChange::Remove(*node))
}

struct VoterSelection<'a> {
    members: &'a BTreeMap<NodeId, Candidate>,
    down_ms: &'a BTreeMap<NodeId, u64>,
    present: &'a Present,
    leader: NodeId,
}

impl VoterSelection<'_> {
    fn target(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let staying = self
            .members
            .values()
            .filter(|member| !member.leaving)
            .count();
        let count = if staying < VOTERS { 1 } else { VOTERS };
        let target = if voters.len() == count && count > 1 {
            self.replace_one(voters)
        } else {
            self.choose(voters, count)
        };

        // A voter gets every secret, so a removed one must not wait for a successor. Without it the
        // other two survive no failure either.
        let keeps_removed =
            target == *voters && voters.iter().any(|voter| !self.members.contains_key(voter));
        if keeps_removed {
            self.choose(voters, 1)
        } else {
            target
        }
    }

    /// Prefers the current voters, and the leader above all. Keeps them all if there are too few
    /// candidates.
    fn choose(&self, voters: &BTreeSet<NodeId>, count: usize) -> BTreeSet<NodeId> {
        let mut order: Vec<_> = voters
            .iter()
            .filter(|node| self.is_fit(**node))
            .copied()
            .collect();
        order.sort_by_key(|node| (*node != self.leader, self.down_ms.contains_key(node)));
        let mut target: BTreeSet<_> = order.into_iter().take(count).collect();

        while target.len() < count {
            let Some(best) = self.best(&target) else {
                return voters.clone();
            };
            target.insert(best);
        }
        target
    }

    /// Replaces the worst unfit voter by the best candidate.
    fn replace_one(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let unfit = voters.iter().filter(|node| !self.is_fit(**node));
        let Some(worst) =
            unfit.max_by_key(|node| self.down_ms.get(node).copied().unwrap_or_default())
        else {
            return voters.clone();
        };

        let mut target = voters.clone();
        target.remove(worst);
        match self.best(&target) {
            Some(best) => {
                target.insert(best);
                target
            }
            None => voters.clone(),
        }
    }

    fn is_fit(&self, voter: NodeId) -> bool {
        let stays = self
            .members
            .get(&voter)
            .is_some_and(|member| !member.leaving);
        stays
            && self
                .down_ms
                .get(&voter)
                .is_none_or(|down| *down < VOTER_LOST_MS)
    }

    /// The best addition to these voters: one in a new zone, then the oldest member.
    fn best(&self, beside: &BTreeSet<NodeId>) -> Option<NodeId> {
        let zones: BTreeSet<_> = beside
            .iter()
            .filter_map(|node| self.members.get(node))
            .map(|member| &member.zone)
            .collect();

        let is_ready = |node: &&NodeId| {
            self.present.caught_up.contains(node) && !self.down_ms.contains_key(node)
        };
        let candidates = self
            .members
            .iter()
            .filter(|(node, member)| !member.leaving && !beside.contains(node) && is_ready(node));
        candidates
            .min_by_key(|(node, member)| (zones.contains(&member.zone), **node))
            .map(|(node, _)| *node)
    }
}

/// Removing a voter would leave too few voters that are up. Machines are named by their labels.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{machine} is one of {voters} voters of the control group, and {gone} is down: without it {left} would be left of \
     the {needed} that a change needs; nothing was changed; bring {gone} back first, or wait until it is replaced",
    gone = .down.join(" and ")
)]
pub struct MajorityAtRisk {
    pub machine: String,
    pub voters: usize,
    pub down: Vec<String>,
    pub left: usize,
    pub needed: usize,
}

/// Checks that the group keeps a majority without this voter while others are down.
pub fn may_remove(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    down: &BTreeSet<NodeId>,
) -> Result<(), MajorityAtRisk> {
    let left = voters
        .iter()
        .filter(|voter| **voter != node && !down.contains(voter))
        .count();
    let needed = voters.len() / 2 + 1;
    let gone: Vec<_> = voters
        .iter()
        .filter(|voter| **voter != node && down.contains(voter))
        .collect();
    if !voters.contains(&node) || voters.len() == 1 || gone.is_empty() || left >= needed {
        return Ok(());
    }

    Err(MajorityAtRisk {
        machine: state.machine_label(node),
        voters: voters.len(),
        down: gone
            .into_iter()
            .map(|voter| state.machine_label(*voter))
            .collect(),
        left,
        needed,
    })
}

#[cfg(test)]
mod tests;
