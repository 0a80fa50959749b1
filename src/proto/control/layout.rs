//! Applies the commands that change the layout (the assignment of partitions to nodes). These
//! commands:
//! - stage and commit plans (proposed new layouts);
//! - record the progress of nodes in transitions;
//! - force transitions to continue without lost nodes.
//!
//! A transition moves a partition from one preference list (its ordered list of owners) to another;
//! see `proto::cluster::ring`.
//!
//! A command does not carry its plan: each node computes the plan from the state when it applies
//! the command. The placement algorithm (`ring::claim`) must therefore produce the same output
//! whenever the log is replayed. A new algorithm needs a new command
//! (docs/internals/adr/0020-members.md).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::cluster::ring::layout::{Assignment, Candidate, Layout};
use crate::cluster::ring::numbers::BucketReplication;
use crate::cluster::ring::plan::{Plan, Preview};
use crate::control::State;
use crate::control::members::{ClusterChange, LayoutCommit, Member, MemberState};
use crate::kv::bucket::OutOfRange;
use crate::refusal::Refused;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;

#[cfg(test)]
pub(crate) mod tests;

/// A cluster with a single data owner rebalances automatically only once this many nodes can own
/// data. With only two owners, the failure of either would stop writes.
const REBALANCE_OWNERS_MIN: usize = 3;

/// A layout plan that waits for an operator to commit it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedPlan {
    /// Identifies the plan. A version is never reused.
    pub version: u64,
    pub plan: Plan,
}

impl State {
    /// Applies a change of membership or layout, and then updates the layout and the member states
    /// to match.
    pub(super) fn apply_cluster_change(
        &mut self,
        change: ClusterChange,
    ) -> Result<Applied, Refused> {
        if self.cluster_identity.is_none() {
            return Err(Refused::NotBootstrapped);
        }

        // Change a copy, because a later step may still refuse the command.
        let mut new_state = self.clone();
        let applied = new_state.apply_change(change)?;
        if !matches!(applied, Applied::Unchanged | Applied::AlreadyAdmitted(_)) {
            new_state.reconcile_layout();
            *self = new_state;
        }
        Ok(applied)
    }

    fn apply_change(&mut self, change: ClusterChange) -> Result<Applied, Refused> {
        match change {
            ClusterChange::Invite {
                hash,
                created_ms,
                expires_ms,
                replaces,
            } => self.add_invite(hash, created_ms, expires_ms, replaces),
            ClusterChange::RemoveInvite { id } => self.remove_invite(id),
            ClusterChange::Admit(admission) => {
                let applied = self.admit(*admission)?;
                self.stage_plan_if_manual();
                Ok(applied)
            }
            ClusterChange::Announce { node, announcement } => self.announce(node, announcement),
            ClusterChange::SetZoneOrWeight { node, zone, weight } => {
                self.set_zone_or_weight(node, zone, weight)
            }
            ClusterChange::Depart {
                departure,
                seen_departure_count,
            } => self.apply_departure(&departure, seen_departure_count),
            ClusterChange::Drain { node, drain } => self.set_drain(node, drain),
            ClusterChange::PauseHandoff { pause } => self.set_handoff_pause(pause),
            ClusterChange::StagePlan => {
                let all_candidates = self.candidates(|_| true);
                self.stage_plan(Plan::new(&self.layout, all_candidates));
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
            ClusterChange::ReportProgress {
                node,
                adopted_version,
                synced_lists,
            } => self.apply_progress_report(node, adopted_version, &synced_lists),
            ClusterChange::DataLost { node } => {
                self.member_mut(node)?;
                if !self.layout.contains_node(node) {
                    return Ok(Applied::Unchanged);
                }

                self.fence_after_disk_loss(node);
                self.layout.mark_lost(node);
                Ok(Applied::Changed)
            }
            ClusterChange::Recovered { generation } => {
                if generation <= self.generation {
                    return Err(Refused::StaleGeneration {
                        given: generation,
                        known: self.generation,
                    });
                }

                self.generation = generation;
                Ok(Applied::Changed)
            }
        }
    }

    /// Returns the replica count `n` and the quorum sizes `r` and `w` of each user-created bucket.
    /// Health reports use only these buckets, so that internal buckets cannot make the cluster
    /// appear less healthy.
    pub fn user_bucket_quorums(&self) -> Vec<BucketReplication> {
        self.user_buckets()
            .map(|(_, bucket)| bucket.replication)
            .collect()
    }

    /// Returns `n`, `r` and `w` of all buckets, including the internal ones.
    pub fn all_bucket_quorums(&self) -> Vec<BucketReplication> {
        self.buckets
            .values()
            .map(|bucket| bucket.replication)
            .collect()
    }

    /// Describes what the staged plan would do, given the nodes that are up. `None` if no plan is
    /// staged.
    pub fn preview_staged_plan(&self, live_nodes: &BTreeSet<NodeId>) -> Option<Preview> {
        let staged = self.staged_plan.as_ref()?;
        Some(
            staged
                .plan
                .preview(&self.layout, live_nodes, &self.all_bucket_quorums()),
        )
    }

    pub(super) fn stage_plan(&mut self, plan: Plan) {
        let version = self.next_plan_id;
        self.next_plan_id = self.next_plan_id.saturating_add(1);
        self.staged_plan = Some(StagedPlan { version, plan }).into();
    }

    /// In manual commit mode, stages a plan for the current members if the layout needs to change.
    pub(super) fn stage_plan_if_manual(&mut self) {
        if self.layout_commit == LayoutCommit::Manual {
            let target_candidates = self.target_candidates();
            if target_candidates != self.layout.candidates {
                self.stage_plan(Plan::new(&self.layout, target_candidates));
            }
        }
    }

    fn clear_plan(&mut self) -> Applied {
        if self.staged_plan.is_none() {
            return Applied::Unchanged;
        }

        self.staged_plan = None.into();
        for (node, member) in self.members.iter_mut() {
            if member.state == MemberState::Leaving && self.layout.candidates.contains_key(node) {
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
        lost_nodes: &BTreeSet<NodeId>,
    ) -> Result<Applied, Refused> {
        let Some(staged) = self
            .staged_plan
            .as_ref()
            .filter(|staged| staged.version == version)
        else {
            return Err(Refused::PlanNotStaged {
                given: version,
                staged: self.staged_plan.as_ref().map(|staged| staged.version),
            });
        };
        let plan = staged.plan.clone();

        if let Some(node) = lost_nodes.iter().find(|node| self.member(**node).is_some()) {
            return Err(Refused::StillMember(*node));
        }

        let lost_nodes_in_layout = lost_nodes
            .iter()
            .filter(|node| self.layout.contains_node(**node));
        self.accepted_lost_nodes
            .extend(lost_nodes_in_layout.copied().collect::<Vec<_>>());
        let quorums = self.all_bucket_quorums();
        self.continue_without_lost_nodes();

        // The plan was current when this command began, but `continue_without_lost_nodes` may have
        // advanced the layout version since. Rebase the plan, so that it is not refused as stale.
        let plan = Plan {
            base_version: self.layout.planned_version,
            ..plan
        };
        self.layout.commit_plan(plan, &quorums)?;
        self.staged_plan = None.into();
        self.continue_without_lost_nodes();
        Ok(Applied::Changed)
    }

    fn apply_progress_report(
        &mut self,
        node: NodeId,
        adopted_version: u64,
        synced_lists: &[(PartitionId, u64)],
    ) -> Result<Applied, Refused> {
        if synced_lists.len() > 2 * PARTITIONS {
            let range = format!("at most {}: two lists for each partition", 2 * PARTITIONS);
            return Err(OutOfRange {
                field: "the number of lists in a report".into(),
                given: synced_lists.len() as u64,
                range,
            }
            .into());
        }

        // Refuse reports from removed nodes. A leaving node may report until it is in no preference
        // list.
        self.member_mut(node)?;

        let old_layout = self.layout.clone();
        let quorums = self.all_bucket_quorums();
        self.layout
            .handle_sync_report(node, adopted_version, synced_lists, &quorums);
        Ok(Applied::changed_if(self.layout != old_layout))
    }

    /// Brings the layout, the staged plan and the member states up to date after a command. It is
    /// idempotent.
    pub(super) fn reconcile_layout(&mut self) {
        self.drop_previous_replication();
        self.continue_without_lost_nodes();
        self.apply_replacements();
        if self.layout_commit == LayoutCommit::Auto {
            self.commit_target_layout();
            self.continue_without_lost_nodes();
        }
        self.refresh_staged_plan();
        self.update_member_states();
        // Continuing without lost nodes may have completed a change of a bucket's `n`, `r` or `w`.
        self.drop_previous_replication();
    }

    /// After a bucket's `n`, `r` or `w` changes, its previous values stay in use during a
    /// transition. This drops the previous values of each bucket whose transition is complete.
    fn drop_previous_replication(&mut self) {
        let changing_buckets = self
            .buckets
            .iter()
            .filter(|(_, bucket)| bucket.replication.previous.is_some());
        let settled_buckets = changing_buckets
            .filter(|(_, bucket)| self.layout.is_replication_settled(bucket.replication));
        let settled_buckets: Vec<String> = settled_buckets.map(|(name, _)| name.clone()).collect();

        for name in settled_buckets {
            if let Some(bucket) = self.buckets.get_mut(&name) {
                bucket.replication = bucket.replication.latest.into();
            }
        }
    }

    /// Forces the layout's transitions to continue without `accepted_lost_nodes`, the removed nodes
    /// whose data loss an admin has accepted. Drops a node from that set once it is in no
    /// preference list.
    fn continue_without_lost_nodes(&mut self) {
        if self.accepted_lost_nodes.is_empty() {
            return;
        }

        let quorums = self.all_bucket_quorums();
        let Self {
            layout,
            accepted_lost_nodes,
            ..
        } = self;
        let may_have_lost_writes = !layout.accept_loss(accepted_lost_nodes, &quorums).is_empty();
        accepted_lost_nodes.retain(|node| layout.contains_node(*node));
        self.invalidate_fencing_tokens(|_, _| may_have_lost_writes);
    }

    /// Commits a plan that assigns the partitions to [`Self::target_candidates`], unless the layout
    /// already has these candidates. Does nothing while any partition in transition serves reads
    /// from its new owners, because the layout would refuse to change those owners.
    fn commit_target_layout(&mut self) {
        let target_candidates = self.target_candidates();
        if target_candidates == self.layout.candidates
            || !self
                .layout
                .assignments()
                .all(|(_, assignment)| accepts_new_target(assignment))
        {
            return;
        }

        let plan = Plan::new(&self.layout, target_candidates);
        let quorums = self.all_bucket_quorums();
        // If the layout refuses the plan, nothing changes. The commit is retried after the next
        // command.
        let _commit_result: Result<(), _> = self.layout.commit_plan(plan, &quorums);
    }

    /// Recomputes the staged plan if the layout has changed since the plan was staged. The new plan
    /// omits nodes that are now leaving or removed. Drops the plan if it would no longer change
    /// anything, or would leave no node to own data.
    fn refresh_staged_plan(&mut self) {
        let Some(staged) = self
            .staged_plan
            .as_ref()
            .filter(|staged| staged.plan.base_version != self.layout.planned_version)
        else {
            return;
        };

        let staged_candidates = staged.plan.candidates.clone();
        let candidates = self.candidates(|node| staged_candidates.contains_key(&node));
        if candidates == self.layout.candidates
            || !candidates.values().any(|candidate| candidate.weight > 0)
        {
            self.staged_plan = None.into();
        } else {
            self.stage_plan(Plan::new(&self.layout, candidates));
        }
    }

    /// Promotes a joining node to a full member once it owns its share of the data. Removes a
    /// leaving node once it is in no preference list.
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
            layout.candidates.contains_key(&node)
                && !layout
                    .assignments()
                    .any(|(_, assignment)| is_incoming(node, assignment))
        };

        let state_change = |(node, state): (NodeId, MemberState)| match state {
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
        let state_changes: Vec<_> = states.filter_map(state_change).collect();
        for (node, state, reason) in state_changes {
            if let Some(member) = self.members.get_mut(&node) {
                member.set_state(state, reason);
            }
        }
    }

    /// Returns the nodes that the layout should assign partitions to. These are all `candidates`,
    /// unless a single node owns all data and fewer than three members can own data. In that case,
    /// returns only that node.
    pub(super) fn target_candidates(&self) -> BTreeMap<NodeId, Candidate> {
        let eligible_nodes = self.candidates(|_| true);
        let eligible_nodes: Vec<NodeId> = eligible_nodes
            .into_iter()
            .filter(|(_, candidate)| candidate.weight > 0)
            .map(|(node, _)| node)
            .collect();
        let is_current_owner = |node: &&NodeId| {
            self.layout
                .candidates
                .get(node)
                .is_some_and(|candidate| candidate.weight > 0)
        };
        let current_owner_count = eligible_nodes.iter().filter(is_current_owner).count();
        if eligible_nodes.len() >= REBALANCE_OWNERS_MIN || current_owner_count > 1 {
            return self.candidates(|_| true);
        }

        let sole_owner = eligible_nodes
            .iter()
            .find(is_current_owner)
            .or(eligible_nodes.first())
            .copied();
        self.candidates(|node| Some(node) == sole_owner)
    }

    /// In a two-node cluster, the second member waits without data until a third joins. If `node`
    /// is such a waiting member, returns the member that owns all data.
    pub fn sole_owner_while_waiting(&self, node: NodeId) -> Option<&Member> {
        let sole_owner = self
            .layout
            .candidates
            .keys()
            .next()
            .filter(|sole_owner| self.layout.candidates.len() == 1 && **sole_owner != node)?;

        let is_eligible =
            |member: &Member| member.is_staying() && member.weight > 0 && member.replaces.is_none();
        let has_too_few_owners = self
            .members
            .values()
            .filter(|member| is_eligible(member))
            .count()
            < REBALANCE_OWNERS_MIN;
        let is_waiting_second_member = has_too_few_owners
            && self.staged_plan.is_none()
            && self.member(node).is_some_and(is_eligible);
        if is_waiting_second_member {
            self.member(*sole_owner)
        } else {
            None
        }
    }

    /// Returns the members that a plan may assign partitions to, filtered by `is_included`.
    fn candidates(&self, is_included: impl Fn(NodeId) -> bool) -> BTreeMap<NodeId, Candidate> {
        // A member that is about to replace another node gets no share from a normal plan, because
        // it must inherit exactly that node's positions in the preference lists.
        let is_candidate = |member: &Member| member.is_staying() && member.replaces.is_none();
        let staying_members = self
            .members
            .iter()
            .filter(|(node, member)| is_candidate(member) && is_included(**node));
        staying_members
            .map(|(node, member)| (*node, member.candidate()))
            .collect()
    }
}

/// Whether a new plan may change the owners that the partition is moving to. Those owners are fixed
/// once they serve the partition's reads.
fn accepts_new_target(assignment: &Assignment) -> bool {
    assignment
        .next
        .as_ref()
        .is_none_or(|next| next.reads_since_version.is_none())
}
