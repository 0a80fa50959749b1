//! A transition changes the owners of a partition. During a transition the partition has two lists
//! of owners, the current and the next list, and writes are sent to both. Reads move to the next
//! list once enough of its owners are *synced*, that is, hold all acknowledged (acked) writes. The
//! current list is dropped last. Each step raises the partition's *epoch*, and a node that has
//! adopted (durably stored) an epoch refuses requests from older epochs.
//!
//! A plan (new owners for all partitions) starts transitions, and reports from nodes advance them.
//! An operator can force a transition when too few owners remain. The code must be deterministic,
//! because it runs in the Raft state machine.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::ring::layout::{Assignment, Layout, NextList, PreferenceList};
use crate::cluster::ring::numbers::{
    BucketReplication, PreviousParams, ReplicationParams, distinct_or_default,
};
use crate::cluster::ring::plan::Plan;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{PARTITIONS, REPLICAS_MAX};

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

/// Why a layout change was refused. A layout change alters the owners of partitions, or a bucket's
/// replica count N and quorum sizes R and W. A refusal leaves the layout unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LayoutChangeError {
    /// Another layout change was committed after this plan was computed.
    #[error(
        "the layout has changed since this plan was made; nothing was changed; look at the new plan and commit that"
    )]
    Stale,
    /// This partition is in a transition that already serves reads from the next list. The
    /// transition must end first.
    #[error(
        "an earlier change of the machines, or of a bucket's n, r or w, is not finished in partition {0}; nothing \
         was changed; try again when `ringfort ring` says that nothing moves"
    )]
    PartitionBusy(PartitionId),
    /// An earlier change of the bucket's N, R or W has not finished.
    #[error(
        "an earlier change of this bucket's n, r or w is not finished; nothing was changed; try again when it is"
    )]
    ReplicationChangePending,
    /// One of the plan's owner lists is missing, empty or too long, repeats a node, or names a node
    /// without a positive weight.
    #[error("this plan is not whole; nothing was changed; make it again")]
    Malformed,
}

impl Layout {
    /// Commits a plan. A partition starts a transition only if its owners or quorum sizes change
    /// for some bucket. An error leaves the layout unchanged.
    ///
    /// If a transition is in progress, the plan replaces its next list, or cancels the transition
    /// by naming the current owners. Once the next list serves reads, a plan that would change its
    /// owners or quorum sizes for some bucket is refused.
    pub fn commit_plan(
        &mut self,
        plan: Plan,
        replications: &[BucketReplication],
    ) -> Result<(), LayoutChangeError> {
        self.validate_plan(&plan)?;

        let replications = distinct_or_default(replications);
        let version = self.version + 1;

        let mut assignments = self.assignments.clone();
        for ((partition, assignment), owners) in assignments.iter_mut().zip(plan.lists) {
            assignment
                .set_target_owners(owners, version, &replications)
                .map_err(|NextListServesReads| LayoutChangeError::PartitionBusy(partition))?;
        }

        self.assignments = assignments;
        self.version = version;
        self.planned_version = version;

        let previous_candidates = std::mem::replace(&mut self.candidates, plan.candidates);
        self.leaving_zones.extend(
            previous_candidates
                .into_iter()
                .map(|(node, candidate)| (node, candidate.zone)),
        );
        self.forget_unlisted_nodes();
        Ok(())
    }

    fn validate_plan(&self, plan: &Plan) -> Result<(), LayoutChangeError> {
        if plan.base_version != self.planned_version {
            return Err(LayoutChangeError::Stale);
        }

        let may_be_owner = |node: &NodeId| {
            plan.candidates
                .get(node)
                .is_some_and(|candidate| candidate.weight > 0)
        };
        let is_valid_list = |owners: &Vec<NodeId>| {
            let distinct_owners: BTreeSet<_> = owners.iter().collect();
            let len = owners.len();
            (1..=usize::from(REPLICAS_MAX)).contains(&len)
                && distinct_owners.len() == len
                && owners.iter().all(may_be_owner)
        };

        let is_well_formed = plan.lists.len() == PARTITIONS && plan.lists.iter().all(is_valid_list);
        if is_well_formed {
            Ok(())
        } else {
            Err(LayoutChangeError::Malformed)
        }
    }

    /// Starts a change of one bucket's N, R and W, and returns the bucket's new replication state.
    /// The change completes at once if it alters neither the owners nor the quorum sizes in any
    /// list. An error leaves the layout unchanged.
    pub fn change_replication(
        &mut self,
        old_replication: BucketReplication,
        new_params: ReplicationParams,
    ) -> Result<BucketReplication, LayoutChangeError> {
        if old_replication.previous.is_some() {
            return Err(LayoutChangeError::ReplicationChangePending);
        }
        let version = self.version + 1;

        let changing_replication = BucketReplication {
            latest: new_params,
            previous: Some(PreviousParams {
                params: old_replication.latest,
                before_version: version,
            }),
        };
        if self.is_replication_settled(changing_replication) {
            return Ok(new_params.into());
        }

        let mut assignments = self.assignments.clone();
        for (partition, assignment) in assignments.iter_mut() {
            let new_replication = BucketReplication::from(new_params);
            if assignment.lists().any(|list| {
                list.quorum_rule(changing_replication) != list.quorum_rule(new_replication)
            }) {
                let owners = assignment.target_list().owners.clone();
                assignment
                    .begin_transition(owners, version)
                    .map_err(|NextListServesReads| LayoutChangeError::PartitionBusy(partition))?;
            }
        }

        self.assignments = assignments;
        self.version = version;
        self.planned_version = version;
        Ok(changing_replication)
    }

    /// Handles a node's report, and returns whether a transition advanced. The node has adopted the
    /// layout version `adopted_version`, and is synced in `synced_lists`. A list is identified by
    /// its partition and its `since_version`.
    ///
    /// An entry of `synced_lists` is ignored if the partition's epoch exceeds `adopted_version`,
    /// because the node may have lost its data since it sent the report (see `mark_lost`). The node
    /// reports again after adopting the epoch.
    pub fn handle_sync_report(
        &mut self,
        node: NodeId,
        adopted_version: u64,
        synced_lists: &[(PartitionId, u64)],
        replications: &[BucketReplication],
    ) -> bool {
        if adopted_version > self.version || !self.is_known_node(node) {
            return false;
        }

        let highest_adopted_version = self.adopted_versions.entry(node).or_default();
        *highest_adopted_version = adopted_version.max(*highest_adopted_version);
        for &(partition, since_version) in synced_lists {
            let assignment = self.assignments.get_mut(partition);
            if assignment.epoch <= adopted_version {
                assignment.mark_synced(node, since_version);
            }
        }

        self.advance_transitions(replications)
    }

    fn is_known_node(&self, node: NodeId) -> bool {
        self.candidates.contains_key(&node) || self.leaving_zones.contains_key(&node)
    }

    /// Advances every transition whose conditions are met, and returns whether any advanced. Call
    /// this after removing a bucket, because the bucket's quorums may have blocked a transition.
    pub fn advance_transitions(&mut self, replications: &[BucketReplication]) -> bool {
        let replications = distinct_or_default(replications);
        let version = self.version + 1;
        let mut has_advanced = false;
        for (_, assignment) in self.assignments.iter_mut() {
            let has_adopted = |node: NodeId, epoch| {
                self.adopted_versions
                    .get(&node)
                    .is_some_and(|adopted_version| *adopted_version >= epoch)
            };
            has_advanced |= assignment.advance(version, &replications, has_adopted);
        }

        if has_advanced {
            self.version = version;
            self.forget_unlisted_nodes();
        }
        has_advanced
    }

    /// Drops the records of nodes that are neither candidates for ownership nor in any owner list.
    fn forget_unlisted_nodes(&mut self) {
        let listed_nodes: BTreeSet<NodeId> = self
            .assignments()
            .flat_map(|(_, assignment)| assignment.lists())
            .flat_map(|list| list.owners.iter().copied())
            .collect();
        self.leaving_zones
            .retain(|node, _| listed_nodes.contains(node) && !self.candidates.contains_key(node));
        self.adopted_versions.retain(|node, _| {
            self.candidates.contains_key(node) || self.leaving_zones.contains_key(node)
        });
    }

    /// Records that a node may have lost acked data. The node does not count for reads until it has
    /// merged the data of its [refill sources](Assignment::refill_sources) and reported that it is
    /// synced.
    ///
    /// Also raises the epochs of the node's partitions, so that writes in flight are refused.
    /// Without this, a write that the node acked and then lost could reach the other owners too
    /// late for the refill, and succeed with too few copies.
    pub fn mark_lost(&mut self, node: NodeId) {
        self.version += 1;
        self.adopted_versions.remove(&node);
        for (_, assignment) in self.assignments.iter_mut() {
            if assignment.lists().any(|list| list.owners.contains(&node)) {
                assignment.epoch = self.version;
                assignment.mark_unsynced(node);
            }
        }
    }

    /// Raises the epoch of every partition. Each write in flight then either completes under the
    /// Raft state that it started with, or is refused and restarts under the newest state.
    pub fn raise_epochs(&mut self) {
        self.version += 1;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Raises the layout version by `version_count`, and sets all epochs to the new version. Used
    /// when a Raft log is abandoned, to skip every version that the old log may have reached. Nodes
    /// that follow the old log and the new log then refuse each other's requests.
    pub fn skip_versions(&mut self, version_count: u64) {
        self.version = self.version.saturating_add(version_count);
        self.planned_version = self.version;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Lets the cluster continue without `gone_nodes`, which are permanently lost
    /// (`--accept-loss`), and marks them as unsynced. A partition that is blocked by their loss is
    /// *forced* to continue without them. Returns the forced partitions, which may have lost acked
    /// writes.
    ///
    /// If the current list of a forced partition no longer covers all acked writes, `gone_nodes`
    /// are removed from it, and the next owners merge the data of all remaining owners. If no owner
    /// remains, the next owners become the current owners.
    ///
    /// If all owners in both lists are gone, the partition needs a new plan first.
    pub fn accept_loss(
        &mut self,
        gone_nodes: &BTreeSet<NodeId>,
        replications: &[BucketReplication],
    ) -> Vec<PartitionId> {
        let version = self.version + 1;
        let distinct_replications = distinct_or_default(replications);
        let mut forced_partitions = Vec::new();
        for (partition, assignment) in self.assignments.iter_mut() {
            for node in gone_nodes {
                assignment.mark_unsynced(*node);
            }
            if assignment.is_blocked(gone_nodes, &distinct_replications)
                && assignment.remove_gone_owners(gone_nodes, version, &distinct_replications)
            {
                forced_partitions.push(partition);
            }
        }

        if !forced_partitions.is_empty() {
            self.version = version;
            self.planned_version = version;
            self.forget_unlisted_nodes();
        }

        self.advance_transitions(replications);
        forced_partitions
    }
}

/// An error: the next list cannot be replaced, because it already serves reads.
struct NextListServesReads;

impl Assignment {
    /// Sets the owners that the partition should end up with. Starts a transition only if one is
    /// needed.
    fn set_target_owners(
        &mut self,
        owners: Vec<NodeId>,
        version: u64,
        replications: &[BucketReplication],
    ) -> Result<(), NextListServesReads> {
        if self.target_list().owners == owners {
            return Ok(());
        }

        if let Some(next) = &mut self.next {
            if next
                .list
                .can_switch_directly(&owners, version, replications)
            {
                next.list.reorder(owners, replications);
                return Ok(());
            }
            if next.reads_since_version.is_some() {
                return Err(NextListServesReads);
            }
        }

        if self
            .current
            .can_switch_directly(&owners, version, replications)
        {
            self.current.reorder(owners, replications);
            if self.next.take().is_some() {
                self.epoch = version;
            }
            return Ok(());
        }
        self.begin_transition(owners, version)
    }

    fn begin_transition(
        &mut self,
        owners: Vec<NodeId>,
        version: u64,
    ) -> Result<(), NextListServesReads> {
        if self
            .next
            .as_ref()
            .is_some_and(|next| next.reads_since_version.is_some())
        {
            return Err(NextListServesReads);
        }
        self.epoch = version;
        self.next = Some(NextList {
            list: PreferenceList::new(version, owners),
            reads_since_version: None,
        });
        Ok(())
    }

    fn mark_synced(&mut self, node: NodeId, since_version: u64) {
        let next = self.next.as_mut().map(|next| &mut next.list);
        if let Some(list) = std::iter::once(&mut self.current)
            .chain(next)
            .find(|list| list.since_version == since_version)
        {
            list.mark_synced(node);
        }
    }

    /// Moves reads to the next list, or ends the transition. Returns whether it did either.
    fn advance(
        &mut self,
        version: u64,
        replications: &[BucketReplication],
        has_adopted: impl Fn(NodeId, u64) -> bool,
    ) -> bool {
        let Some(next) = &mut self.next else {
            return false;
        };
        if !replications
            .iter()
            .all(|&replication| next.list.can_serve_reads(replication))
        {
            return false;
        }

        if let Some(reads_since_version) = next.reads_since_version {
            // A node with an older layout still reads from the current list. Keep that list until
            // so many of its owners refuse the older epoch that such a read cannot reach a quorum.
            if !replications.iter().all(|&replication| {
                self.current
                    .is_unreadable(replication, |node| has_adopted(node, reads_since_version))
            }) {
                return false;
            }
            self.current = next.list.clone();
            self.next = None;
        } else {
            next.reads_since_version = Some(version);
        }
        self.epoch = version;
        true
    }

    fn mark_unsynced(&mut self, node: NodeId) {
        self.current.mark_unsynced(node);

        if let Some(next) = &mut self.next {
            next.list.mark_unsynced(node);
        }
    }

    /// Whether the partition is unable to make progress without `gone_nodes`. The caller must
    /// already have marked those nodes as unsynced.
    fn is_blocked(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replications: &[BucketReplication],
    ) -> bool {
        match &self.next {
            None => !replications
                .iter()
                .all(|&replication| self.current.has_synced_owner(replication)),
            Some(next)
                if replications
                    .iter()
                    .all(|&replication| next.list.can_serve_reads(replication)) =>
            {
                false
            }
            Some(next) => {
                next.has_lost_read_quorum(gone_nodes, replications)
                    || !self.current.covers_acked_writes(gone_nodes, replications)
            }
        }
    }

    /// Forces a blocked partition to continue without `gone_nodes`. Returns whether the assignment
    /// changed.
    fn remove_gone_owners(
        &mut self,
        gone_nodes: &BTreeSet<NodeId>,
        version: u64,
        replications: &[BucketReplication],
    ) -> bool {
        let mut next = match &self.next {
            Some(next) => next.clone(),
            None => NextList {
                list: PreferenceList::new(version, self.current.owners.clone()),
                reads_since_version: None,
            },
        };
        if next.has_lost_read_quorum(gone_nodes, replications) {
            // The next list has lost its read quorum, so reads use the current list until a new
            // plan is committed. That is safe, because every acked write is also on W owners of
            // the current list.
            next.reads_since_version = None;
        }

        if !self.current.covers_acked_writes(gone_nodes, replications) {
            let mut remaining_list = self.current.without_gone_nodes(gone_nodes, replications);
            if remaining_list.owners.is_empty() {
                // All current owners are gone, so the next owners also form the current list. Each
                // of them must then merge the data of all the others, because a write acked during
                // the transition may be on only some of them.
                remaining_list = PreferenceList {
                    since_version: version,
                    ..next.list.without_gone_nodes(gone_nodes, replications)
                };
                next.reads_since_version = None;
            }
            if remaining_list.owners.is_empty() {
                return self.stop_reading_next(version);
            }
            self.current = remaining_list;
        }

        self.next = Some(next);
        self.epoch = version;
        true
    }

    /// Stops reads from the next list, so that another plan can replace it. Used when all owners of
    /// both lists are gone. Returns whether reads were using the next list.
    fn stop_reading_next(&mut self, version: u64) -> bool {
        let was_serving_reads = self
            .next
            .as_mut()
            .and_then(|next| next.reads_since_version.take())
            .is_some();
        if was_serving_reads {
            self.epoch = version;
        }
        was_serving_reads
    }
}

impl NextList {
    /// Whether this list serves reads, but has too few remaining owners for a read quorum.
    fn has_lost_read_quorum(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replications: &[BucketReplication],
    ) -> bool {
        let count_remaining = |owners: &[NodeId]| {
            owners
                .iter()
                .filter(|node| !gone_nodes.contains(node))
                .count()
        };
        let rules = replications
            .iter()
            .map(|&replication| self.list.quorum_rule(replication));
        self.reads_since_version.is_some()
            && rules
                .into_iter()
                .any(|rule| count_remaining(rule.owners) < rule.read_size)
    }
}

impl PreferenceList {
    /// Whether the list can switch to `owners` without a transition. The list must have no lost
    /// owners, and every bucket must keep the same owners and quorum sizes.
    ///
    /// While a bucket's N, R and W are changing, this must hold for both the previous and the
    /// latest values. Without that rule, a direct switch could leave the change half done.
    fn can_switch_directly(
        &self,
        owners: &[NodeId],
        version: u64,
        replications: &[BucketReplication],
    ) -> bool {
        let is_equivalent_at = |since_version| {
            let proposed_list = Self::new(since_version, owners.to_vec());
            replications.iter().all(|&replication| {
                self.quorum_rule(replication)
                    .is_equivalent(proposed_list.quorum_rule(replication))
            })
        };
        !self.has_lost_owners && is_equivalent_at(self.since_version) && is_equivalent_at(version)
    }

    /// Switches to `owners` without a transition. The leading owners that some bucket uses must be
    /// the same nodes as before, in any order.
    ///
    /// The unused owners are all marked as synced. That is safe because only a bucket created later
    /// can use them, and a new bucket has no earlier writes to copy.
    fn reorder(&mut self, owners: Vec<NodeId>, replications: &[BucketReplication]) {
        self.owners = owners;
        let used_owner_count = self.used_owner_count(replications);
        let (used_owners, unused_owners) = self
            .owners
            .split_at_checked(used_owner_count)
            .unwrap_or((&self.owners, &[]));
        let mut synced: Vec<_> = used_owners
            .iter()
            .copied()
            .filter(|&node| self.is_synced(node))
            .collect();
        synced.extend(unused_owners);
        synced.sort_unstable();
        self.synced = synced;
    }

    /// Returns how many of the list's leading owners are used by some bucket.
    fn used_owner_count(&self, replications: &[BucketReplication]) -> usize {
        replications
            .iter()
            .map(|&replication| self.quorum_rule(replication).owners.len())
            .max()
            .unwrap_or(self.owners.len())
    }

    /// Whether enough owners are synced for a read from this list.
    fn can_serve_reads(&self, replication: BucketReplication) -> bool {
        let rule = self.quorum_rule(replication);
        rule.owners
            .iter()
            .filter(|&&node| self.is_synced(node))
            .count()
            >= rule.read_size
    }

    /// Whether a read from this list can no longer reach a quorum. `is_refusing` returns whether an
    /// owner would refuse the read.
    fn is_unreadable(
        &self,
        replication: BucketReplication,
        is_refusing: impl Fn(NodeId) -> bool,
    ) -> bool {
        let rule = self.quorum_rule(replication);
        let readable_owner_count = rule
            .owners
            .iter()
            .filter(|&&node| self.is_synced(node) && !is_refusing(node))
            .count();
        readable_owner_count < rule.min_read_size
    }

    /// Whether the owners that are not in `gone_nodes` together hold every acked write. Also
    /// requires a synced owner, from which the unsynced owners can copy.
    fn covers_acked_writes(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replications: &[BucketReplication],
    ) -> bool {
        replications.iter().all(|&replication| {
            let rule = self.quorum_rule(replication);
            let remaining_count = rule
                .owners
                .iter()
                .filter(|node| !gone_nodes.contains(node))
                .count();
            remaining_count >= rule.covering_size && self.has_synced_owner(replication)
        })
    }

    fn has_synced_owner(&self, replication: BucketReplication) -> bool {
        self.quorum_rule(replication)
            .owners
            .iter()
            .any(|node| self.is_synced(*node))
    }

    /// Returns the list without `gone_nodes`, and without the owners that no bucket uses. If no
    /// remaining owner is synced, all are marked as synced, because theirs is the only data left.
    fn without_gone_nodes(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replications: &[BucketReplication],
    ) -> Self {
        let used_owners = self
            .owners
            .iter()
            .copied()
            .take(self.used_owner_count(replications));
        let owners: Vec<_> = used_owners
            .filter(|node| !gone_nodes.contains(node))
            .collect();
        let mut synced: Vec<_> = owners
            .iter()
            .copied()
            .filter(|&node| self.is_synced(node))
            .collect();
        if synced.is_empty() {
            synced.clone_from(&owners);
        }
        synced.sort_unstable();
        Self {
            since_version: self.since_version,
            owners,
            synced,
            has_lost_owners: true,
        }
    }
}
