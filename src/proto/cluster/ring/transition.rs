//! A transition changes the owners of a partition. Writes go to both the current and the next list
//! of owners throughout. Reads move to the next list once enough of its owners are synced, and then
//! the current list is dropped. A plan starts a transition, and reports from nodes advance it. An
//! operator forces it when too few owners remain. The code is deterministic, and only commands of
//! the control state call it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::ring::layout::{Assignment, Layout, List, Next};
use crate::cluster::ring::numbers::{BucketNumbers, Numbers, Old, distinct};
use crate::cluster::ring::plan::Plan;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{PARTITIONS, REPLICAS_MAX};

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

/// Why a change of owners, or of a bucket's numbers (N, R and W), was refused. The layout is
/// unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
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
    pub fn commit(&mut self, plan: Plan, numbers: &[BucketNumbers]) -> Result<(), Refused> {
        self.validate_plan(&plan)?;

        let numbers = distinct(numbers);
        let version = self.version + 1;

        let mut assignments = self.assignments.clone();
        for ((partition, assignment), owners) in assignments.iter_mut().zip(plan.lists) {
            assignment
                .set_target(owners, version, &numbers)
                .map_err(|ReadsNextList| Refused::Busy(partition))?;
        }

        self.assignments = assignments;
        self.version = version;
        self.planned_version = version;

        let previous_candidates = std::mem::replace(&mut self.nodes, plan.nodes);
        self.leaving.extend(
            previous_candidates
                .into_iter()
                .map(|(node, candidate)| (node, candidate.zone)),
        );
        self.forget_unlisted_nodes();
        Ok(())
    }

    fn validate_plan(&self, plan: &Plan) -> Result<(), Refused> {
        if plan.base_version != self.planned_version {
            return Err(Refused::Stale);
        }

        let may_own = |node: &NodeId| {
            plan.nodes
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
            Err(Refused::Malformed)
        }
    }

    /// Starts a change of one bucket's numbers, and returns the numbers to store. If no list's
    /// owners or quorum sizes change, the change is complete at once. An error leaves the layout
    /// unchanged.
    pub fn change_numbers(
        &mut self,
        bucket: BucketNumbers,
        to: Numbers,
    ) -> Result<BucketNumbers, Refused> {
        if bucket.old.is_some() {
            return Err(Refused::Changing);
        }
        let version = self.version + 1;

        let changing = BucketNumbers {
            latest: to,
            old: Some(Old {
                numbers: bucket.latest,
                before_version: version,
            }),
        };
        if self.is_settled(changing) {
            return Ok(to.into());
        }

        let mut assignments = self.assignments.clone();
        for (partition, assignment) in assignments.iter_mut() {
            let new_numbers = BucketNumbers::from(to);
            if assignment
                .lists()
                .any(|list| list.rule(changing) != list.rule(new_numbers))
            {
                let owners = assignment.target().owners.clone();
                assignment
                    .begin_transition(owners, version)
                    .map_err(|ReadsNextList| Refused::Busy(partition))?;
            }
        }

        self.assignments = assignments;
        self.version = version;
        self.planned_version = version;
        Ok(changing)
    }

    /// Handles a node's report: the layout version that it has adopted, and the lists (by partition
    /// and [`since`](List::since)) in which it is synced. Returns whether a transition advanced.
    ///
    /// A report on a partition whose epoch the node has not adopted is ignored, because the node
    /// may have lost the data since it made the report. The node reports again after adopting the
    /// epoch.
    pub fn handle_report(
        &mut self,
        node: NodeId,
        adopted: u64,
        synced: &[(PartitionId, u64)],
        numbers: &[BucketNumbers],
    ) -> bool {
        if adopted > self.version || !self.is_known(node) {
            return false;
        }

        let highest_adopted = self.adopted.entry(node).or_default();
        *highest_adopted = adopted.max(*highest_adopted);
        for &(partition, since) in synced {
            let assignment = self.assignments.at_mut(partition);
            if assignment.epoch <= adopted {
                assignment.mark_synced(node, since);
            }
        }

        self.advance(numbers)
    }

    fn is_known(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.leaving.contains_key(&node)
    }

    /// Advances every transition whose conditions are met, and returns whether any advanced. Call
    /// it after removing a bucket, whose quorums may have blocked a transition.
    pub fn advance(&mut self, numbers: &[BucketNumbers]) -> bool {
        let numbers = distinct(numbers);
        let version = self.version + 1;
        let mut has_advanced = false;
        for (_, assignment) in self.assignments.iter_mut() {
            let has_adopted = |node: NodeId, epoch| {
                self.adopted
                    .get(&node)
                    .is_some_and(|adopted| *adopted >= epoch)
            };
            has_advanced |= assignment.advance(version, &numbers, has_adopted);
        }

        if has_advanced {
            self.version = version;
            self.forget_unlisted_nodes();
        }
        has_advanced
    }

    /// Forgets nodes that are neither candidates nor in a list.
    fn forget_unlisted_nodes(&mut self) {
        let listed: BTreeSet<NodeId> = self
            .assignments()
            .flat_map(|(_, assignment)| assignment.lists())
            .flat_map(|list| list.owners.iter().copied())
            .collect();
        self.leaving
            .retain(|node, _| listed.contains(node) && !self.nodes.contains_key(node));
        self.adopted
            .retain(|node, _| self.nodes.contains_key(node) || self.leaving.contains_key(node));
    }

    /// Marks a node that has or may have lost acked data. The node does not count for reads until
    /// it has merged its [refill sources](Assignment::refill_sources) and reported that. The epochs
    /// of its partitions rise, so that its earlier ack cannot count towards a write that its
    /// sources get only later.
    pub fn mark_lost(&mut self, node: NodeId) {
        self.version += 1;
        self.adopted.remove(&node);
        for (_, assignment) in self.assignments.iter_mut() {
            if assignment.lists().any(|list| list.owners.contains(&node)) {
                assignment.epoch = self.version;
                assignment.unsync(node);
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

    /// Jumps `by` versions ahead, past all versions and epochs that an abandoned history of the
    /// control state may have reached. Nodes that follow different histories then reject each
    /// other's requests.
    pub fn skip_versions(&mut self, by: u64) {
        self.version = self.version.saturating_add(by);
        self.planned_version = self.version;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Continues without nodes that are gone for good (`--accept-loss`), which stop counting. If a
    /// partition would be stuck, those nodes are removed from its current list, and its next owners
    /// merge all remaining owners. If no owner of the current list remains, the owners of the next
    /// list replace it. Returns the partitions that were stuck, which may have lost acked writes.
    ///
    /// A partition whose owners in both lists are all gone needs another plan first.
    pub fn accept_loss(
        &mut self,
        gone: &BTreeSet<NodeId>,
        numbers: &[BucketNumbers],
    ) -> Vec<PartitionId> {
        let version = self.version + 1;
        let distinct_numbers = distinct(numbers);
        let mut forced_partitions = Vec::new();
        for (partition, assignment) in self.assignments.iter_mut() {
            for node in gone {
                assignment.unsync(*node);
            }
            if assignment.is_stuck(gone, &distinct_numbers)
                && assignment.remove_gone_owners(gone, version, &distinct_numbers)
            {
                forced_partitions.push(partition);
            }
        }

        if !forced_partitions.is_empty() {
            self.version = version;
            self.planned_version = version;
            self.forget_unlisted_nodes();
        }

        self.advance(numbers);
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
        numbers: &[BucketNumbers],
    ) -> Result<(), ReadsNextList> {
        if self.target().owners == owners {
            return Ok(());
        }

        if let Some(next) = &mut self.next {
            if next.list.can_become(&owners, version, numbers) {
                next.list.reorder(owners, numbers);
                return Ok(());
            }
            if next.reads_since.is_some() {
                return Err(ReadsNextList);
            }
        }

        if self.current.can_become(&owners, version, numbers) {
            self.current.reorder(owners, numbers);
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
            .is_some_and(|next| next.reads_since.is_some())
        {
            return Err(ReadsNextList);
        }
        self.epoch = version;
        self.next = Some(Next {
            list: List::new(version, owners),
            reads_since: None,
        });
        Ok(())
    }

    fn mark_synced(&mut self, node: NodeId, since: u64) {
        let next = self.next.as_mut().map(|next| &mut next.list);
        if let Some(list) = std::iter::once(&mut self.current)
            .chain(next)
            .find(|list| list.since == since)
        {
            list.mark_synced(node);
        }
    }

    /// Moves reads to the next list, or ends the transition. Returns whether it did either.
    fn advance(
        &mut self,
        version: u64,
        numbers: &[BucketNumbers],
        has_adopted: impl Fn(NodeId, u64) -> bool,
    ) -> bool {
        let Some(next) = &mut self.next else {
            return false;
        };
        if !numbers
            .iter()
            .all(|&numbers| next.list.can_be_read(numbers))
        {
            return false;
        }

        if let Some(reads) = next.reads_since {
            // The current list must stay until no read under an earlier epoch can reach a quorum.

            if !numbers.iter().all(|&numbers| {
                self.current
                    .is_unreadable(numbers, |node| has_adopted(node, reads))
            }) {
                return false;
            }
            self.current = next.list.clone();
            self.next = None;
        } else {
            next.reads_since = Some(version);
        }
        self.epoch = version;
        true
    }

    fn unsync(&mut self, node: NodeId) {
        self.current.mark_unsynced(node);

        if let Some(next) = &mut self.next {
            next.list.mark_unsynced(node);
        }
    }

    /// Whether the partition cannot proceed without the nodes in `gone`, which must already be
    /// marked as not synced.
    fn is_stuck(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> bool {
        match &self.next {
            None => !numbers
                .iter()
                .all(|&numbers| self.current.has_synced_owner(numbers)),
            Some(next)
                if numbers
                    .iter()
                    .all(|&numbers| next.list.can_be_read(numbers)) =>
            {
                false
            }
            Some(next) => {
                next.is_read_without_quorum(gone, numbers)
                    || !self.current.can_be_merged(gone, numbers)
            }
        }
    }

    /// Continues without the nodes in `gone`. Returns whether that changed anything.
    fn remove_gone_owners(
        &mut self,
        gone: &BTreeSet<NodeId>,
        version: u64,
        numbers: &[BucketNumbers],
    ) -> bool {
        let mut next = match &self.next {
            Some(next) => next.clone(),
            None => Next {
                list: List::new(version, self.current.owners.clone()),
                reads_since: None,
            },
        };
        if next.is_read_without_quorum(gone, numbers) {
            // Acked writes are also on W owners of the current list, so reads can return to that
            // list until another plan is committed.
            next.reads_since = None;
        }

        if !self.current.can_be_merged(gone, numbers) {
            let mut remaining = self.current.without_gone(gone, numbers);
            if remaining.owners.is_empty() {
                // Each write acked since the transition began is on only some of the next owners,
                // so each of these owners must merge all the others.
                remaining = List {
                    since: version,
                    ..next.list.without_gone(gone, numbers)
                };
                next.reads_since = None;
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
            .and_then(|next| next.reads_since.take())
            .is_some();
        if was_read {
            self.epoch = version;
        }
        was_read
    }
}

impl Next {
    /// Whether reads use this list although too few of its owners remain to ever answer.
    fn is_read_without_quorum(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> bool {
        let remaining =
            |owners: &[NodeId]| owners.iter().filter(|node| !gone.contains(node)).count();
        let rules = numbers.iter().map(|&numbers| self.list.rule(numbers));
        self.reads_since.is_some()
            && rules
                .into_iter()
                .any(|rule| remaining(rule.owners) < rule.read)
    }
}

impl List {
    /// Whether the list can take these owners without a transition, which requires that every
    /// bucket keeps the same owners and quorum sizes. That must hold under both a bucket's previous
    /// and latest numbers, so that no change of numbers is left half done.
    fn can_become(&self, owners: &[NodeId], version: u64, numbers: &[BucketNumbers]) -> bool {
        let is_equivalent_at = |since| {
            let proposed = Self::new(since, owners.to_vec());
            numbers
                .iter()
                .all(|&numbers| self.rule(numbers).is_equivalent(proposed.rule(numbers)))
        };
        !self.has_lost_owners && is_equivalent_at(self.since) && is_equivalent_at(version)
    }

    /// Changes the order of the owners, and replaces the tail of the list that no bucket uses yet.
    /// The tail counts as synced, because any bucket that uses it will be created later.
    fn reorder(&mut self, owners: Vec<NodeId>, numbers: &[BucketNumbers]) {
        self.owners = owners;
        let used_len = self.used_len(numbers);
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
    fn used_len(&self, numbers: &[BucketNumbers]) -> usize {
        numbers
            .iter()
            .map(|&numbers| self.rule(numbers).owners.len())
            .max()
            .unwrap_or(self.owners.len())
    }

    /// Whether enough owners are synced for a read from this list.
    fn can_be_read(&self, numbers: BucketNumbers) -> bool {
        let rule = self.rule(numbers);
        rule.owners
            .iter()
            .filter(|&&node| self.is_synced(node))
            .count()
            >= rule.read
    }

    /// Whether too few owners would still answer a read from this list for it to reach a quorum.
    fn is_unreadable(&self, numbers: BucketNumbers, refuses: impl Fn(NodeId) -> bool) -> bool {
        let rule = self.rule(numbers);
        let answering = rule
            .owners
            .iter()
            .filter(|&&node| self.is_synced(node) && !refuses(node))
            .count();
        answering < rule.min_read
    }

    /// Whether the remaining owners together hold every acked write, and at least one of them is
    /// synced and so can sync the others.
    fn can_be_merged(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> bool {
        numbers.iter().all(|&numbers| {
            let rule = self.rule(numbers);
            let remaining = rule
                .owners
                .iter()
                .filter(|node| !gone.contains(node))
                .count();
            remaining >= rule.merge && self.has_synced_owner(numbers)
        })
    }

    fn has_synced_owner(&self, numbers: BucketNumbers) -> bool {
        self.rule(numbers)
            .owners
            .iter()
            .any(|node| self.is_synced(*node))
    }

    /// Returns the list without the nodes in `gone`. If no remaining owner is synced, all count as
    /// synced, for lack of a better source.
    fn without_gone(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> Self {
        let used_owners = self.owners.iter().copied().take(self.used_len(numbers));
        let owners: Vec<_> = used_owners.filter(|node| !gone.contains(node)).collect();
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
            since: self.since,
            owners,
            synced,
            has_lost_owners: true,
        }
    }
}
