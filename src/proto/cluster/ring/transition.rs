//! A transition changes the owners of a partition. Writes go to both the current and the next list
//! of owners throughout. Reads move to the next list once enough of its owners are synced (hold all
//! acknowledged writes), and then the current list is dropped. A plan starts a transition, and
//! reports from nodes advance it. An operator can force a transition when too few owners remain.
//! The code is deterministic, because it runs in the Raft state machine.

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

/// Why a change of owners, or of a bucket's replication parameters (replica count N, quorum sizes R
/// and W), was refused. The layout is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LayoutChangeError {
    /// Another plan was committed after this plan was made.
    #[error(
        "the layout has changed since this plan was made; nothing was changed; look at the new plan and commit that"
    )]
    Stale,
    /// A partition already reads from its next owners, and that transition must end first.
    #[error(
        "an earlier change of the machines, or of a bucket's n, r or w, is not finished in partition {0}; nothing \
         was changed; try again when `ringfort ring` says that nothing moves"
    )]
    Busy(PartitionId),
    #[error(
        "an earlier change of this bucket's n, r or w is not finished; nothing was changed; try again when it is"
    )]
    Changing,
    /// A list is missing, empty or too long, repeats a node, or names a node whose weight is zero.
    #[error("this plan is not whole; nothing was changed; make it again")]
    Malformed,
}

impl Layout {
    /// Starts a plan. A partition gets a transition only if its owners or quorum sizes change for
    /// some bucket. A next list that does not serve reads yet is replaced, and a transition is
    /// cancelled if the plan restores the current owners. An error leaves the layout unchanged.
    pub fn commit_plan(
        &mut self,
        plan: Plan,
        replication: &[BucketReplication],
    ) -> Result<(), LayoutChangeError> {
        self.validate_plan(&plan)?;

        let replication = distinct_or_default(replication);
        let version = self.version + 1;

        let mut assignments = self.assignments.clone();
        for ((partition, assignment), owners) in assignments.iter_mut().zip(plan.lists) {
            assignment
                .set_target(owners, version, &replication)
                .map_err(|ReadsNextList| LayoutChangeError::Busy(partition))?;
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

        let may_own = |node: &NodeId| {
            plan.candidates
                .get(node)
                .is_some_and(|candidate| candidate.weight > 0)
        };
        let is_valid_list = |owners: &Vec<NodeId>| {
            let distinct: BTreeSet<_> = owners.iter().collect();
            let len = owners.len();
            (1..=usize::from(REPLICAS_MAX)).contains(&len)
                && distinct.len() == len
                && owners.iter().all(may_own)
        };

        let is_complete = plan.lists.len() == PARTITIONS && plan.lists.iter().all(is_valid_list);
        if is_complete {
            Ok(())
        } else {
            Err(LayoutChangeError::Malformed)
        }
    }

    /// Starts a change of one bucket's N, R and W, and returns the value to store for the bucket.
    /// If no list's owners or quorum sizes change, the change is complete at once. An error leaves
    /// the layout unchanged.
    pub fn change_replication(
        &mut self,
        bucket: BucketReplication,
        new_params: ReplicationParams,
    ) -> Result<BucketReplication, LayoutChangeError> {
        if bucket.previous.is_some() {
            return Err(LayoutChangeError::Changing);
        }
        let version = self.version + 1;

        let changing = BucketReplication {
            latest: new_params,
            previous: Some(PreviousParams {
                params: bucket.latest,
                before_version: version,
            }),
        };
        if self.is_replication_settled(changing) {
            return Ok(new_params.into());
        }

        let mut assignments = self.assignments.clone();
        for (partition, assignment) in assignments.iter_mut() {
            let new_replication = BucketReplication::from(new_params);
            if assignment
                .lists()
                .any(|list| list.quorum_rule(changing) != list.quorum_rule(new_replication))
            {
                let owners = assignment.target_list().owners.clone();
                assignment
                    .begin_transition(owners, version)
                    .map_err(|ReadsNextList| LayoutChangeError::Busy(partition))?;
            }
        }

        self.assignments = assignments;
        self.version = version;
        self.planned_version = version;
        Ok(changing)
    }

    /// Handles a node's report: the layout version that it has adopted, and the lists (by partition
    /// and id) in which it is synced. Returns whether a transition advanced.
    ///
    /// A report on a partition whose epoch (ownership version) the node has not adopted is ignored,
    /// because the node may have lost the data since it made the report. The node reports again
    /// after adopting the epoch.
    pub fn handle_sync_report(
        &mut self,
        node: NodeId,
        adopted_version: u64,
        synced: &[(PartitionId, u64)],
        replication: &[BucketReplication],
    ) -> bool {
        if adopted_version > self.version || !self.is_known(node) {
            return false;
        }

        let highest_adopted = self.adopted_versions.entry(node).or_default();
        *highest_adopted = adopted_version.max(*highest_adopted);
        for &(partition, since) in synced {
            let assignment = self.assignments.at_mut(partition);
            if assignment.epoch <= adopted_version {
                assignment.mark_synced(node, since);
            }
        }

        self.advance(replication)
    }

    fn is_known(&self, node: NodeId) -> bool {
        self.candidates.contains_key(&node) || self.leaving_zones.contains_key(&node)
    }

    /// Advances every transition whose conditions are met, and returns whether any advanced. Call
    /// it after removing a bucket, whose quorums may have blocked a transition.
    pub fn advance(&mut self, replication: &[BucketReplication]) -> bool {
        let replication = distinct_or_default(replication);
        let version = self.version + 1;
        let mut has_advanced = false;
        for (_, assignment) in self.assignments.iter_mut() {
            let has_adopted = |node: NodeId, epoch| {
                self.adopted_versions
                    .get(&node)
                    .is_some_and(|adopted| *adopted >= epoch)
            };
            has_advanced |= assignment.advance(version, &replication, has_adopted);
        }

        if has_advanced {
            self.version = version;
            self.forget_unlisted_nodes();
        }
        has_advanced
    }

    /// Forgets nodes that are neither candidates nor in a list.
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

    /// Marks a node that has or may have lost acked data. The node does not count for reads until
    /// it has merged its [refill sources](Assignment::refill_sources) and reported that. The epochs
    /// of its partitions rise, so that writes in flight are refused. Otherwise such a write could
    /// count the node's earlier ack, and reach the sources only after the node has copied them.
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
    /// control state that it started with, or is refused and restarts with the newest state.
    pub fn raise_epochs(&mut self) {
        self.version += 1;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Jumps `version_count` versions ahead, past all versions and epochs that an abandoned history
    /// of the control state may have reached. Nodes that follow different histories then reject
    /// each other's requests.
    pub fn skip_versions(&mut self, version_count: u64) {
        self.version = self.version.saturating_add(version_count);
        self.planned_version = self.version;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Continues without nodes that are gone for good (`--accept-loss`). They no longer count as
    /// synced. If a partition would be stuck, those nodes are removed from its current list, and
    /// its next owners merge all remaining owners. If no owner of the current list remains, the
    /// owners of the next list replace it. Returns the partitions that were stuck, which may have
    /// lost acked writes.
    ///
    /// A partition whose owners in both lists are all gone needs another plan first.
    pub fn accept_loss(
        &mut self,
        gone_nodes: &BTreeSet<NodeId>,
        replication: &[BucketReplication],
    ) -> Vec<PartitionId> {
        let version = self.version + 1;
        let distinct_replication = distinct_or_default(replication);
        let mut forced_partitions = Vec::new();
        for (partition, assignment) in self.assignments.iter_mut() {
            for node in gone_nodes {
                assignment.mark_unsynced(*node);
            }
            if assignment.is_stuck(gone_nodes, &distinct_replication)
                && assignment.remove_gone_owners(gone_nodes, version, &distinct_replication)
            {
                forced_partitions.push(partition);
            }
        }

        if !forced_partitions.is_empty() {
            self.version = version;
            self.planned_version = version;
            self.forget_unlisted_nodes();
        }

        self.advance(replication);
        forced_partitions
    }
}

/// The partition already reads from its next list.
struct ReadsNextList;

impl Assignment {
    /// Makes `owners` the target of the partition, with a transition only if one is needed.
    fn set_target(
        &mut self,
        owners: Vec<NodeId>,
        version: u64,
        replication: &[BucketReplication],
    ) -> Result<(), ReadsNextList> {
        if self.target_list().owners == owners {
            return Ok(());
        }

        if let Some(next) = &mut self.next {
            if next.list.can_become(&owners, version, replication) {
                next.list.reorder(owners, replication);
                return Ok(());
            }
            if next.reads_since_version.is_some() {
                return Err(ReadsNextList);
            }
        }

        if self.current.can_become(&owners, version, replication) {
            self.current.reorder(owners, replication);
            if self.next.take().is_some() {
                self.epoch = version;
            }
            return Ok(());
        }
        self.begin_transition(owners, version)
    }

    fn begin_transition(&mut self, owners: Vec<NodeId>, version: u64) -> Result<(), ReadsNextList> {
        if self
            .next
            .as_ref()
            .is_some_and(|next| next.reads_since_version.is_some())
        {
            return Err(ReadsNextList);
        }
        self.epoch = version;
        self.next = Some(NextList {
            list: PreferenceList::new(version, owners),
            reads_since_version: None,
        });
        Ok(())
    }

    fn mark_synced(&mut self, node: NodeId, since: u64) {
        let next = self.next.as_mut().map(|next| &mut next.list);
        if let Some(list) = std::iter::once(&mut self.current)
            .chain(next)
            .find(|list| list.since_version == since)
        {
            list.mark_synced(node);
        }
    }

    /// Moves reads to the next list, or ends the transition. Returns whether it did either.
    fn advance(
        &mut self,
        version: u64,
        replication: &[BucketReplication],
        has_adopted: impl Fn(NodeId, u64) -> bool,
    ) -> bool {
        let Some(next) = &mut self.next else {
            return false;
        };
        if !replication
            .iter()
            .all(|&replication| next.list.can_be_read(replication))
        {
            return false;
        }

        if let Some(reads_since_version) = next.reads_since_version {
            // The current list must stay until no read under an earlier epoch can reach a quorum.

            if !replication.iter().all(|&replication| {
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

    /// Whether the partition cannot proceed without the nodes in `gone_nodes`, which must already
    /// be marked as not synced.
    fn is_stuck(&self, gone_nodes: &BTreeSet<NodeId>, replication: &[BucketReplication]) -> bool {
        match &self.next {
            None => !replication
                .iter()
                .all(|&replication| self.current.has_synced_owner(replication)),
            Some(next)
                if replication
                    .iter()
                    .all(|&replication| next.list.can_be_read(replication)) =>
            {
                false
            }
            Some(next) => {
                next.is_read_without_quorum(gone_nodes, replication)
                    || !self.current.can_be_merged(gone_nodes, replication)
            }
        }
    }

    /// Continues without the nodes in `gone_nodes`. Returns whether that changed anything.
    fn remove_gone_owners(
        &mut self,
        gone_nodes: &BTreeSet<NodeId>,
        version: u64,
        replication: &[BucketReplication],
    ) -> bool {
        let mut next = match &self.next {
            Some(next) => next.clone(),
            None => NextList {
                list: PreferenceList::new(version, self.current.owners.clone()),
                reads_since_version: None,
            },
        };
        if next.is_read_without_quorum(gone_nodes, replication) {
            // Acked writes are also on W owners of the current list, so reads can return to that
            // list until another plan is committed.
            next.reads_since_version = None;
        }

        if !self.current.can_be_merged(gone_nodes, replication) {
            let mut remaining = self.current.without_gone(gone_nodes, replication);
            if remaining.owners.is_empty() {
                // Each write acked since the transition began is on only some of the next owners,
                // so each of these owners must merge all the others.
                remaining = PreferenceList {
                    since_version: version,
                    ..next.list.without_gone(gone_nodes, replication)
                };
                next.reads_since_version = None;
            }
            if remaining.owners.is_empty() {
                return self.stop_reading_next(version);
            }
            self.current = remaining;
        }

        self.next = Some(next);
        self.epoch = version;
        true
    }

    /// Stops reads from the next list, so that another plan can replace it. Used when all owners of
    /// both lists are gone. Returns whether reads were using the next list.
    fn stop_reading_next(&mut self, version: u64) -> bool {
        let was_read = self
            .next
            .as_mut()
            .and_then(|next| next.reads_since_version.take())
            .is_some();
        if was_read {
            self.epoch = version;
        }
        was_read
    }
}

impl NextList {
    /// Whether reads use this list although too few of its owners remain to ever answer.
    fn is_read_without_quorum(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replication: &[BucketReplication],
    ) -> bool {
        let remaining = |owners: &[NodeId]| {
            owners
                .iter()
                .filter(|node| !gone_nodes.contains(node))
                .count()
        };
        let rules = replication
            .iter()
            .map(|&replication| self.list.quorum_rule(replication));
        self.reads_since_version.is_some()
            && rules
                .into_iter()
                .any(|rule| remaining(rule.owners) < rule.read_size)
    }
}

impl PreferenceList {
    /// Whether the list can take these owners without a transition, which requires that every
    /// bucket keeps the same owners and quorum sizes. That must hold under both a bucket's previous
    /// and its latest N, R and W, so that no change of these values is left half done.
    fn can_become(
        &self,
        owners: &[NodeId],
        version: u64,
        replication: &[BucketReplication],
    ) -> bool {
        let is_equivalent_at = |since| {
            let proposed = Self::new(since, owners.to_vec());
            replication.iter().all(|&replication| {
                self.quorum_rule(replication)
                    .is_equivalent(proposed.quorum_rule(replication))
            })
        };
        !self.has_lost_owners && is_equivalent_at(self.since_version) && is_equivalent_at(version)
    }

    /// Changes the order of the owners, and replaces the tail of the list that no bucket uses yet.
    /// The tail counts as synced, because only a future bucket can use it, and such a bucket has no
    /// earlier writes.
    fn reorder(&mut self, owners: Vec<NodeId>, replication: &[BucketReplication]) {
        self.owners = owners;
        let used_len = self.used_len(replication);
        let (head, tail) = self
            .owners
            .split_at_checked(used_len)
            .unwrap_or((&self.owners, &[]));
        let mut synced: Vec<_> = head
            .iter()
            .copied()
            .filter(|&node| self.is_synced(node))
            .collect();
        synced.extend(tail);
        synced.sort_unstable();
        self.synced = synced;
    }

    /// Returns how many of the list's leading owners are used by some bucket.
    fn used_len(&self, replication: &[BucketReplication]) -> usize {
        replication
            .iter()
            .map(|&replication| self.quorum_rule(replication).owners.len())
            .max()
            .unwrap_or(self.owners.len())
    }

    /// Whether enough owners are synced for a read from this list.
    fn can_be_read(&self, replication: BucketReplication) -> bool {
        let rule = self.quorum_rule(replication);
        rule.owners
            .iter()
            .filter(|&&node| self.is_synced(node))
            .count()
            >= rule.read_size
    }

    /// Whether too few owners would still answer a read from this list for it to reach a quorum.
    fn is_unreadable(
        &self,
        replication: BucketReplication,
        refuses: impl Fn(NodeId) -> bool,
    ) -> bool {
        let rule = self.quorum_rule(replication);
        let answering_count = rule
            .owners
            .iter()
            .filter(|&&node| self.is_synced(node) && !refuses(node))
            .count();
        answering_count < rule.min_read_size
    }

    /// Whether the remaining owners together hold every acked write, and at least one of them is
    /// synced and so can sync the others.
    fn can_be_merged(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replication: &[BucketReplication],
    ) -> bool {
        replication.iter().all(|&replication| {
            let rule = self.quorum_rule(replication);
            let remaining = rule
                .owners
                .iter()
                .filter(|node| !gone_nodes.contains(node))
                .count();
            remaining >= rule.covering_size && self.has_synced_owner(replication)
        })
    }

    fn has_synced_owner(&self, replication: BucketReplication) -> bool {
        self.quorum_rule(replication)
            .owners
            .iter()
            .any(|node| self.is_synced(*node))
    }

    /// Returns the list without the nodes in `gone_nodes`. If no remaining owner is synced, all
    /// count as synced, for lack of a better source.
    fn without_gone(
        &self,
        gone_nodes: &BTreeSet<NodeId>,
        replication: &[BucketReplication],
    ) -> Self {
        let used_owners = self.owners.iter().copied().take(self.used_len(replication));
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
