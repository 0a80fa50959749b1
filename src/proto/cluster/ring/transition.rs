//! A transition changes the owners of a partition. A plan starts it, and reports from nodes advance
//! it. It is forced when too few owners remain. The code is deterministic, and only commands of the
//! control state call it.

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

/// Why a change of owners or numbers was refused. The layout is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    /// Another plan came first.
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
    /// A list is missing, empty or too long, repeats a node, or names one without weight.
    #[error("this plan is not whole; nothing was changed; make it again")]
    Malformed,
}

impl Layout {
    /// Starts a plan. A partition gets a transition only if its rule changes for some bucket. A
    /// next list that is not read yet is replaced, and a partition that keeps its owners returns to
    /// rest. An error leaves the layout unchanged.
    pub fn commit(&mut self, plan: Plan, numbers: &[BucketNumbers]) -> Result<(), Refused> {
        self.check(&plan)?;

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
        self.planned = version;

        let before = std::mem::replace(&mut self.nodes, plan.nodes);
        self.leaving.extend(
            before
                .into_iter()
                .map(|(node, candidate)| (node, candidate.zone)),
        );
        self.forget_unlisted_nodes();
        Ok(())
    }

    fn check(&self, plan: &Plan) -> Result<(), Refused> {
        if plan.base != self.planned {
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

    /// Starts a change of one bucket's numbers, and returns the numbers to store. If no list's rule
    /// changes, the change is complete at once. An error leaves the layout unchanged.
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
            now: to,
            old: Some(Old {
                numbers: bucket.now,
                before: version,
            }),
        };
        if self.is_settled(changing) {
            return Ok(to.into());
        }

        let mut assignments = self.assignments.clone();
        for (partition, assignment) in assignments.iter_mut() {
            let present = BucketNumbers::from(to);
            if assignment
                .lists()
                .any(|list| list.rule(changing) != list.rule(present))
            {
                let owners = assignment.target().owners.clone();
                assignment
                    .begin(owners, version)
                    .map_err(|ReadsNextList| Refused::Busy(partition))?;
            }
        }

        self.assignments = assignments;
        self.version = version;
        self.planned = version;
        Ok(changing)
    }

    /// Handles a node's report: the version that it has adopted, and the lists (by partition and
    /// [`since`](List::since)) in which it is synced. Returns whether a phase advanced.
    ///
    /// A report on a partition whose epoch the node has not adopted is ignored, because the node
    /// may have lost the data since. The node repeats it after adopting the epoch.
    pub fn report(
        &mut self,
        node: NodeId,
        adopted: u64,
        synced: &[(PartitionId, u64)],
        numbers: &[BucketNumbers],
    ) -> bool {
        if adopted > self.version || !self.is_known(node) {
            return false;
        }

        let known = self.adopted.entry(node).or_default();
        *known = adopted.max(*known);
        for &(partition, since) in synced {
            let assignment = self.assignments.at_mut(partition);
            if assignment.epoch <= adopted {
                assignment.synced(node, since);
            }
        }

        self.advance(numbers)
    }

    fn is_known(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.leaving.contains_key(&node)
    }

    /// Advances every phase whose conditions are met, and returns whether any did. Call it after
    /// removing a bucket, which may have blocked a phase.
    pub fn advance(&mut self, numbers: &[BucketNumbers]) -> bool {
        let numbers = distinct(numbers);
        let version = self.version + 1;
        let mut moved = false;
        for (_, assignment) in self.assignments.iter_mut() {
            let adopted = |node: NodeId, epoch| {
                self.adopted
                    .get(&node)
                    .is_some_and(|adopted| *adopted >= epoch)
            };
            moved |= assignment.advance(version, &numbers, adopted);
        }

        if moved {
            self.version = version;
            self.forget_unlisted_nodes();
        }
        moved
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

    /// Marks a node that has or may have lost acked data. It does not count until it has merged
    /// what [`refill`](Assignment::refill) requires and reported that. The epochs of its partitions
    /// rise, so that its earlier ack cannot count towards a write that its sources get only later.
    pub fn lost(&mut self, node: NodeId) {
        self.version += 1;
        self.adopted.remove(&node);
        for (_, assignment) in self.assignments.iter_mut() {
            if assignment.lists().any(|list| list.owners.contains(&node)) {
                assignment.epoch = self.version;
                assignment.unsync(node);
            }
        }
    }

    /// Makes every write that is under way end by the rules that it knew, or begin again with the
    /// newest control state.
    pub fn raise_epochs(&mut self) {
        self.version += 1;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Abandons a history whose end is unknown, by jumping above all its versions and epochs. Nodes
    /// of the two histories then reject each other's requests.
    pub fn outrun(&mut self, by: u64) {
        self.version = self.version.saturating_add(by);
        self.planned = self.version;
        for (_, assignment) in self.assignments.iter_mut() {
            assignment.epoch = self.version;
        }
    }

    /// Continues without nodes that are gone for good (`--accept-loss`), which stop counting. In a
    /// partition that would be stuck, they are struck from the current list, and the next list
    /// merges all remaining owners. If none of the current list remains, the owners of the next
    /// list replace it. Returns these partitions, which may have lost acked writes.
    ///
    /// A partition whose owners in both lists are all gone needs another plan first.
    pub fn force(
        &mut self,
        gone: &BTreeSet<NodeId>,
        numbers: &[BucketNumbers],
    ) -> Vec<PartitionId> {
        let version = self.version + 1;
        let rules = distinct(numbers);
        let mut forced = Vec::new();
        for (partition, assignment) in self.assignments.iter_mut() {
            for node in gone {
                assignment.unsync(*node);
            }
            if assignment.is_stuck(gone, &rules) && assignment.strike(gone, version, &rules) {
                forced.push(partition);
            }
        }

        if !forced.is_empty() {
            self.version = version;
            self.planned = version;
            self.forget_unlisted_nodes();
        }

        self.advance(numbers);
        forced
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
            if next.reads.is_some() {
                return Err(ReadsNextList);
            }
        }

        if self.now.can_become(&owners, version, numbers) {
            self.now.reorder(owners, numbers);
            if self.next.take().is_some() {
                self.epoch = version;
            }
            return Ok(());
        }
        self.begin(owners, version)
    }

    fn begin(&mut self, owners: Vec<NodeId>, version: u64) -> Result<(), ReadsNextList> {
        if self.next.as_ref().is_some_and(|next| next.reads.is_some()) {
            return Err(ReadsNextList);
        }
        self.epoch = version;
        self.next = Some(Next {
            list: List::new(version, owners),
            reads: None,
        });
        Ok(())
    }

    fn synced(&mut self, node: NodeId, since: u64) {
        let next = self.next.as_mut().map(|next| &mut next.list);
        if let Some(list) = std::iter::once(&mut self.now)
            .chain(next)
            .find(|list| list.since == since)
        {
            list.sync(node);
        }
    }

    /// Moves reads to the next list, or ends the transition. Returns whether it did either.
    fn advance(
        &mut self,
        version: u64,
        numbers: &[BucketNumbers],
        adopted: impl Fn(NodeId, u64) -> bool,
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

        if let Some(reads) = next.reads {
            // The current list must stay until no read under an earlier epoch can reach a quorum.

            if !numbers
                .iter()
                .all(|&numbers| self.now.is_unreadable(numbers, |node| adopted(node, reads)))
            {
                return false;
            }
            self.now = next.list.clone();
            self.next = None;
        } else {
            next.reads = Some(version);
        }
        self.epoch = version;
        true
    }

    fn unsync(&mut self, node: NodeId) {
        self.now.unsync(node);

        if let Some(next) = &mut self.next {
            next.list.unsync(node);
        }
    }

    /// Whether the partition cannot proceed without the nodes in `gone`, which must be unsynced
    /// already.
    fn is_stuck(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> bool {
        match &self.next {
            None => !numbers.iter().all(|&numbers| self.now.has_synced(numbers)),
            Some(next)
                if numbers
                    .iter()
                    .all(|&numbers| next.list.can_be_read(numbers)) =>
            {
                false
            }
            Some(next) => {
                next.is_read_without_quorum(gone, numbers) || !self.now.can_be_merged(gone, numbers)
            }
        }
    }

    /// Continues without the nodes in `gone`. Returns whether that changed anything.
    fn strike(&mut self, gone: &BTreeSet<NodeId>, version: u64, numbers: &[BucketNumbers]) -> bool {
        let mut next = match &self.next {
            Some(next) => next.clone(),
            None => Next {
                list: List::new(version, self.now.owners.clone()),
                reads: None,
            },
        };
        if next.is_read_without_quorum(gone, numbers) {
            // Acked writes are on W owners of the current list too, so reads can return to it until
            // another plan comes.
            next.reads = None;
        }

        if !self.now.can_be_merged(gone, numbers) {
            let mut remaining = self.now.struck(gone, numbers);
            if remaining.owners.is_empty() {
                // Writes acked since the transition began are on some next owners, so each must
                // merge all of them.
                remaining = List {
                    since: version,
                    ..next.list.struck(gone, numbers)
                };
                next.reads = None;
            }
            if remaining.owners.is_empty() {
                return self.stop_reading_next(version);
            }
            self.now = remaining;
        }

        self.next = Some(next);
        self.epoch = version;
        true
    }

    /// When all owners of both lists are gone, stops reads from the next list so that another plan
    /// can replace it. Returns whether reads used it.
    fn stop_reading_next(&mut self, version: u64) -> bool {
        let was_read = self
            .next
            .as_mut()
            .and_then(|next| next.reads.take())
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
        self.reads.is_some()
            && rules
                .into_iter()
                .any(|rule| remaining(rule.owners) < rule.read)
    }
}

impl List {
    /// Whether the list can take these owners without a transition: every bucket keeps the same
    /// owners and quorum sizes. That must hold under both the old and the new numbers, so that no
    /// change of numbers is left half done.
    fn can_become(&self, owners: &[NodeId], version: u64, numbers: &[BucketNumbers]) -> bool {
        let is_same = |since| {
            let proposed = Self::new(since, owners.to_vec());
            numbers
                .iter()
                .all(|&numbers| self.rule(numbers).is_like(proposed.rule(numbers)))
        };
        !self.struck && is_same(self.since) && is_same(version)
    }

    /// Changes the order and the tail, which no bucket uses yet. The tail counts as synced, because
    /// any bucket that uses it will be created later.
    fn reorder(&mut self, owners: Vec<NodeId>, numbers: &[BucketNumbers]) {
        self.owners = owners;
        let counted = self.counted(numbers);
        let (head, tail) = self
            .owners
            .split_at_checked(counted)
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

    /// How many of its first owners some bucket uses.
    fn counted(&self, numbers: &[BucketNumbers]) -> usize {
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

    /// Whether too few owners remain that would answer a read under this list.
    fn is_unreadable(&self, numbers: BucketNumbers, refuses: impl Fn(NodeId) -> bool) -> bool {
        let rule = self.rule(numbers);
        let answering = rule
            .owners
            .iter()
            .filter(|&&node| self.is_synced(node) && !refuses(node))
            .count();
        answering < rule.least_read
    }

    /// Whether the remaining owners together hold every acked write, and one is synced, so that it
    /// can sync the others.
    fn can_be_merged(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> bool {
        numbers.iter().all(|&numbers| {
            let rule = self.rule(numbers);
            let remaining = rule
                .owners
                .iter()
                .filter(|node| !gone.contains(node))
                .count();
            remaining >= rule.merge && self.has_synced(numbers)
        })
    }

    fn has_synced(&self, numbers: BucketNumbers) -> bool {
        self.rule(numbers)
            .owners
            .iter()
            .any(|node| self.is_synced(*node))
    }

    /// The list without the nodes in `gone`. If no remaining owner is synced, all count as synced,
    /// for lack of a better source.
    fn struck(&self, gone: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> Self {
        let counted = self.owners.iter().copied().take(self.counted(numbers));
        let owners: Vec<_> = counted.filter(|node| !gone.contains(node)).collect();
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
            struck: true,
        }
    }
}
