//! Applies the commands that change the layout (the assignment of partitions to nodes): staging and
//! committing plans, progress reports from nodes, and forcing transitions to continue without lost
//! nodes. `proto::cluster::ring` defines the transitions.
//!
//! Each node computes a plan from the state alone while applying the command. A replay of the log
//! must therefore get the same output from `ring::claim`, so a new placement algorithm needs a new
//! command (docs/internals/adr/0020-members.md).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::cluster::ring::layout::{Assignment, Candidate, Layout};
use crate::cluster::ring::numbers::BucketNumbers;
use crate::cluster::ring::plan::{Plan, Preview};
use crate::control::State;
use crate::control::members::{ClusterChange, LayoutCommit, Member, MemberState};
use crate::kv::bucket::OutOfRange;
use crate::refusal::Refused;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;

#[cfg(test)]
pub(crate) mod tests;

/// A cluster with a single data-owning node spreads its data automatically only once this many
/// nodes can own data. With two owners, the failure of either would stop writes.
const OWNERS_MIN_TO_GROW: usize = 3;

/// A plan that waits for an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedPlan {
    /// The number of the plan, which is never reused.
    pub version: u64,
    pub plan: Plan,
}

impl State {
    /// Applies a change of membership or layout, and then its consequences.
    pub(super) fn apply_to_cluster(&mut self, change: ClusterChange) -> Result<Applied, Refused> {
        if self.cluster_identity.is_none() {
            return Err(Refused::NotBootstrapped);
        }

        // Change a copy, because a later step may still refuse the command.
        let mut new_state = self.clone();
        let applied = new_state.apply_change(change)?;
        if !matches!(applied, Applied::Unchanged | Applied::AdmittedBefore(_)) {
            new_state.reconcile_layout();
            *self = new_state;
        }
        Ok(applied)
    }

    fn apply_change(&mut self, change: ClusterChange) -> Result<Applied, Refused> {
        match change {
            ClusterChange::Invite {
                hash,
                made_ms,
                expires_ms,
                replaces,
            } => self.add_invite(hash, made_ms, expires_ms, replaces),
            ClusterChange::RemoveInvite { id } => self.remove_invite(id),
            ClusterChange::Admit(admission) => {
                let applied = self.admit(*admission)?;
                self.stage_if_manual();
                Ok(applied)
            }
            ClusterChange::Announce { node, announcement } => self.announce(node, announcement),
            ClusterChange::Alter { node, zone, weight } => self.alter(node, zone, weight),
            ClusterChange::Parting { part, seen } => self.apply_departure(&part, seen),
            ClusterChange::Drain { node, drain } => self.drain(node, drain),
            ClusterChange::PauseHandoff { pause } => self.pause(pause),
            ClusterChange::StagePlan => {
                let all_candidates = self.candidates(|_| true);
                self.stage(Plan::new(&self.layout, all_candidates));
                Ok(Applied::Changed)
            }
            ClusterChange::ClearPlan => Ok(self.clear_plan()),
            ClusterChange::CommitPlan {
                version,
                accept_loss,
            } => self.commit_plan(version, &accept_loss),
            ClusterChange::SetLayoutCommit(layout_commit) => {
                Ok(Applied::assign(&mut self.layout_commit, layout_commit))
            }
            ClusterChange::Report {
                node,
                adopted,
                synced,
            } => self.report(node, adopted, &synced),
            ClusterChange::Lost { node } => {
                self.member_mut(node)?;
                if !self.layout.contains_node(node) {
                    return Ok(Applied::Unchanged);
                }

                self.invalidate_fences_held_only_by(node);
                self.layout.mark_lost(node);
                Ok(Applied::Changed)
            }
            ClusterChange::Recovered { generation } => {
                if generation <= self.generation {
                    return Err(Refused::OldGeneration {
                        given: generation,
                        known: self.generation,
                    });
                }

                self.generation = generation;
                Ok(Applied::Changed)
            }
        }
    }

    /// Returns `n`, `r` and `w` of the user's buckets, which the health assessments for operators
    /// are based on. Internal buckets, such as the task ledger, must not worsen an assessment.
    pub fn user_numbers(&self) -> Vec<BucketNumbers> {
        self.user_buckets()
            .map(|(_, bucket)| bucket.numbers)
            .collect()
    }

    /// Returns `n`, `r` and `w` of all buckets, including the internal ones.
    pub fn numbers(&self) -> Vec<BucketNumbers> {
        self.buckets.values().map(|bucket| bucket.numbers).collect()
    }

    pub fn preview(&self, live: &BTreeSet<NodeId>) -> Option<Preview> {
        let staged = self.staged.as_ref()?;
        Some(staged.plan.preview(&self.layout, live, &self.numbers()))
    }

    pub(super) fn stage(&mut self, plan: Plan) {
        let version = self.next_plan;
        self.next_plan = self.next_plan.saturating_add(1);
        self.staged = Some(StagedPlan { version, plan }).into();
    }

    pub(super) fn stage_if_manual(&mut self) {
        if self.layout_commit == LayoutCommit::Manual {
            let target = self.target_candidates();
            if target != self.layout.nodes {
                self.stage(Plan::new(&self.layout, target));
            }
        }
    }

    fn clear_plan(&mut self) -> Applied {
        if self.staged.is_none() {
            return Applied::Unchanged;
        }

        self.staged = None.into();
        for (node, member) in self.members.iter_mut() {
            if member.state == MemberState::Leaving && self.layout.nodes.contains_key(node) {
                member.set_state(
                    MemberState::Member,
                    "the plan by which it was to leave was dropped",
                );
            }
        }
        Applied::Changed
    }

    fn commit_plan(
        &mut self,
        version: u64,
        accept_loss: &BTreeSet<NodeId>,
    ) -> Result<Applied, Refused> {
        let Some(staged) = self
            .staged
            .as_ref()
            .filter(|staged| staged.version == version)
        else {
            return Err(Refused::PlanNotStaged {
                given: version,
                staged: self.staged.as_ref().map(|staged| staged.version),
            });
        };
        let plan = staged.plan.clone();

        if let Some(node) = accept_loss
            .iter()
            .find(|node| self.member(**node).is_some())
        {
            return Err(Refused::StillMember(*node));
        }

        let listed_nodes = accept_loss
            .iter()
            .filter(|node| self.layout.contains_node(**node));
        self.gone.extend(listed_nodes.copied().collect::<Vec<_>>());
        let numbers = self.numbers();
        self.force_without_gone();

        // The plan was current when it was staged, and the forced steps since do not invalidate it.
        let plan = Plan {
            base_version: self.layout.planned_version,
            ..plan
        };
        self.layout.commit(plan, &numbers)?;
        self.staged = None.into();
        self.force_without_gone();
        Ok(Applied::Changed)
    }

    fn report(
        &mut self,
        node: NodeId,
        adopted_version: u64,
        synced: &[(PartitionId, u64)],
    ) -> Result<Applied, Refused> {
        if synced.len() > 2 * PARTITIONS {
            let range = format!("at most {}: two lists for each partition", 2 * PARTITIONS);
            return Err(OutOfRange {
                field: "the number of lists in a report",
                given: synced.len() as u64,
                range,
            }
            .into());
        }

        // Refuse reports from removed nodes. A leaving node may report until it is in no preference
        // list.
        self.member_mut(node)?;

        let old_layout = self.layout.clone();
        let numbers = self.numbers();
        self.layout
            .handle_report(node, adopted_version, synced, &numbers);
        Ok(Applied::changed_if(self.layout != old_layout))
    }

    /// Brings the layout, the staged plan and the member states up to date after a command. It is
    /// idempotent.
    pub(super) fn reconcile_layout(&mut self) {
        self.drop_old_numbers();
        self.force_without_gone();
        self.apply_replacements();
        if self.layout_commit == LayoutCommit::Auto {
            self.commit_target();
            self.force_without_gone();
        }
        self.renew_staged();
        self.update_member_states();
        // Continuing without lost nodes may have completed a change of a bucket's `n`, `r` or `w`.
        self.drop_old_numbers();
    }

    /// Drops the previous `n`, `r` and `w` of each bucket whose transition to new values is
    /// complete.
    fn drop_old_numbers(&mut self) {
        let changing = self
            .buckets
            .iter()
            .filter(|(_, bucket)| bucket.numbers.old.is_some());
        let settled = changing.filter(|(_, bucket)| self.layout.is_settled(bucket.numbers));
        let settled: Vec<String> = settled.map(|(name, _)| name.clone()).collect();

        for name in settled {
            if let Some(bucket) = self.buckets.get_mut(&name) {
                bucket.numbers = bucket.numbers.latest.into();
            }
        }
    }

    /// Forces the layout's transitions to continue without the nodes in `gone`, whose data loss an
    /// admin has accepted. A node stays in `gone` while any preference list includes it.
    fn force_without_gone(&mut self) {
        if self.gone.is_empty() {
            return;
        }

        let numbers = self.numbers();
        let Self { layout, gone, .. } = self;
        let may_have_lost_writes = !layout.accept_loss(gone, &numbers).is_empty();
        gone.retain(|node| layout.contains_node(*node));
        self.invalidate_fences(|_, _| may_have_lost_writes);
    }

    /// Commits a plan for [`Self::target_candidates`]. Does nothing while a partition is finishing
    /// a transition, because the layout would refuse the plan.
    fn commit_target(&mut self) {
        let target = self.target_candidates();
        if target == self.layout.nodes
            || !self
                .layout
                .assignments()
                .all(|(_, assignment)| accepts_new_target(assignment))
        {
            return;
        }

        let plan = Plan::new(&self.layout, target);
        let numbers = self.numbers();
        // A refusal changes nothing, and the next command tries again.
        let _retried_later: Result<(), _> = self.layout.commit(plan, &numbers);
    }

    /// Recomputes the staged plan if the layout has changed since it was staged. The new plan omits
    /// nodes that are now leaving or removed.
    fn renew_staged(&mut self) {
        let Some(staged) = self
            .staged
            .as_ref()
            .filter(|staged| staged.plan.base_version != self.layout.planned_version)
        else {
            return;
        };

        let nodes = staged.plan.nodes.clone();
        let nodes = self.candidates(|node| nodes.contains_key(&node));
        if nodes == self.layout.nodes || !nodes.values().any(|candidate| candidate.weight > 0) {
            self.staged = None.into();
        } else {
            self.stage(Plan::new(&self.layout, nodes));
        }
    }

    /// Makes each joining node a full member once it owns its share of the data, and removes each
    /// leaving node that is in no preference list.
    fn update_member_states(&mut self) {
        let layout: &Layout = &self.layout;
        let is_incoming = |node: NodeId, assignment: &Assignment| {
            let is_next_owner = assignment
                .next
                .as_ref()
                .is_some_and(|next| next.list.owners.contains(&node));
            is_next_owner && !assignment.current.owners.contains(&node)
        };
        let has_joined = |node: NodeId| {
            layout.nodes.contains_key(&node)
                && !layout
                    .assignments()
                    .any(|(_, assignment)| is_incoming(node, assignment))
        };

        let next_state = |(node, state): (NodeId, MemberState)| match state {
            MemberState::Joining if has_joined(node) => {
                Some((node, MemberState::Member, "it has joined"))
            }
            MemberState::Leaving if !layout.contains_node(node) => Some((
                node,
                MemberState::Removed,
                "it left, and others have what it had",
            )),
            MemberState::Joining
            | MemberState::Member
            | MemberState::Leaving
            | MemberState::Removed => None,
        };

        let states = self
            .members
            .iter()
            .map(|(node, member)| (*node, member.state));
        let transitions: Vec<_> = states.filter_map(next_state).collect();
        for (node, state, reason) in transitions {
            if let Some(member) = self.members.get_mut(&node) {
                member.set_state(state, reason);
            }
        }
    }

    /// Returns the nodes that the layout should have: all members that are neither leaving nor
    /// removed. But a single owner keeps all data until three members can own data.
    pub(super) fn target_candidates(&self) -> BTreeMap<NodeId, Candidate> {
        let eligible_nodes = self.candidates(|_| true);
        let eligible_nodes: Vec<NodeId> = eligible_nodes
            .into_iter()
            .filter(|(_, candidate)| candidate.weight > 0)
            .map(|(node, _)| node)
            .collect();
        let is_current_owner = |node: &&NodeId| {
            self.layout
                .nodes
                .get(node)
                .is_some_and(|candidate| candidate.weight > 0)
        };
        let current_owner_count = eligible_nodes.iter().filter(is_current_owner).count();
        if eligible_nodes.len() >= OWNERS_MIN_TO_GROW || current_owner_count > 1 {
            return self.candidates(|_| true);
        }

        let sole_owner = eligible_nodes
            .iter()
            .find(is_current_owner)
            .or(eligible_nodes.first())
            .copied();
        self.candidates(|node| Some(node) == sole_owner)
    }

    /// If `node` is a second member that gets no data until a third joins, returns the member that
    /// owns all data meanwhile.
    pub fn only_owner_beside(&self, node: NodeId) -> Option<&Member> {
        let sole_owner = self
            .layout
            .nodes
            .keys()
            .next()
            .filter(|sole_owner| self.layout.nodes.len() == 1 && **sole_owner != node)?;

        let is_eligible =
            |member: &Member| member.is_staying() && member.weight > 0 && member.replaces.is_none();
        let has_too_few = self
            .members
            .values()
            .filter(|member| is_eligible(member))
            .count()
            < OWNERS_MIN_TO_GROW;
        let is_second =
            has_too_few && self.staged.is_none() && self.member(node).is_some_and(is_eligible);
        if is_second {
            self.member(*sole_owner)
        } else {
            None
        }
    }

    fn candidates(&self, is_included: impl Fn(NodeId) -> bool) -> BTreeMap<NodeId, Candidate> {
        // A replacement gets only the positions of the node that it replaces.
        let is_candidate = |member: &Member| member.is_staying() && member.replaces.is_none();
        let staying = self
            .members
            .iter()
            .filter(|(node, member)| is_candidate(member) && is_included(**node));
        staying
            .map(|(node, member)| (*node, member.candidate()))
            .collect()
    }
}

/// Whether a new plan may change the partition's target owners. That is too late once reads have
/// switched to the target.
fn accepts_new_target(assignment: &Assignment) -> bool {
    assignment
        .next
        .as_ref()
        .is_none_or(|next| next.reads_since.is_none())
}
