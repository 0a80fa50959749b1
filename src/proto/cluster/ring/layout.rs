//! The layout lists the owners of each partition, which of them count for quorums, and the next
//! owners during a change (a transition). This file has the types and the queries that requests
//! need. The `transition` module changes a layout, and `sources` decides which owners a new owner
//! must copy from.
//!
//! Invariants:
//! - A list names each node once, and `synced` is a sorted subset of it.
//! - A list is identified by `since`, the layout version that introduced it.
//! - A node's report that it is synced in a list stays true through all phases of a transition.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::ring::numbers::BucketNumbers;
use crate::cluster::ring::per_partition::PerPartition;
use crate::mutant::Mutant;
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// A node that may own partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The failure domain. The owners of a partition are kept in distinct zones.
    pub zone: String,
    /// The node's share of the partitions, relative to the other nodes. With 0 it owns nothing.
    pub weight: u32,
}

/// The owners of all partitions. It is part of the control state, so every node has the same layout
/// at the same version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Rises with every change of owners or quorums.
    pub version: u64,
    /// The version of the last decision on ownership. It does not change when a transition advances
    /// to its next phase.
    pub planned_version: u64,
    /// The candidates of the last plan.
    pub nodes: BTreeMap<NodeId, Candidate>,
    /// The zones of nodes that are no longer candidates but are still in a list.
    pub leaving: BTreeMap<NodeId, String>,
    /// The highest layout version that each node has stored durably. The node refuses requests from
    /// older epochs.
    pub adopted: BTreeMap<NodeId, u64>,
    pub(super) assignments: PerPartition<Assignment>,
}

/// One partition's part of the layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The layout version in which the partition's owners or quorums last changed. Every request
    /// for the partition carries it.
    pub epoch: u64,
    pub current: List,
    /// The next list, which is set only during a transition.
    pub next: Option<Next>,
}

/// Owners in order of preference. A bucket uses the first `n`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The layout version that introduced the list. It identifies the list in the reports of nodes.
    pub since: u64,
    /// The owners are distinct, and at most nine.
    pub owners: Vec<NodeId>,
    /// The owners that hold everything acked before this list was introduced, sorted. Only they
    /// count in reads.
    pub synced: Vec<NodeId>,
    /// Whether lost nodes were removed from the list (`--accept-loss`). Every quorum then needs all
    /// remaining owners.
    pub has_lost_owners: bool,
}

/// The list that a partition is moving to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Next {
    pub list: List,
    /// The layout version from which reads use this list. `None` while reads still use the current
    /// list. Writes go to both lists in either case.
    pub reads_since: Option<u64>,
}

/// Owners that may be counted, in order of preference, and how many of them must agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum<'a> {
    pub owners: Cow<'a, [NodeId]>,
    pub required: usize,
}

/// The owners and quorum sizes that result from applying a bucket's N, R and W to a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rule<'a> {
    /// The first `n` owners of the list.
    pub(super) owners: &'a [NodeId],
    /// The number of synced owners that a read needs.
    pub(super) read: usize,
    /// The number of owners that a write needs.
    pub(super) write: usize,
    /// Any set of this many synced owners together holds every acked write.
    pub(super) merge: usize,
    /// The smallest quorum with which any node may still read from this list.
    pub(super) min_read: usize,
}

impl Rule<'_> {
    /// Whether both have the same owners, in any order, and the same quorum sizes.
    pub(super) fn is_equivalent(self, other: Rule<'_>) -> bool {
        let counts = |rule: Rule<'_>| {
            (
                rule.owners.len(),
                rule.read,
                rule.write,
                rule.merge,
                rule.min_read,
            )
        };
        counts(self) == counts(other) && self.owners.iter().all(|node| other.owners.contains(node))
    }
}

impl List {
    pub(super) fn new(since: u64, owners: Vec<NodeId>) -> Self {
        Self {
            since,
            owners,
            synced: Vec::new(),
            has_lost_owners: false,
        }
    }

    pub(super) fn rule(&self, numbers: BucketNumbers) -> Rule<'_> {
        if self.has_lost_owners {
            // A node that has not learned of the removal may still use the old quorums. A quorum of
            // all remaining owners intersects those.
            let owner_count = self.owners.len();
            return Rule {
                owners: &self.owners,
                read: owner_count,
                write: owner_count,
                merge: owner_count,
                min_read: 1,
            };
        }

        let numbers = numbers.for_list(self.since).effective(self.owners.len());
        let n = usize::from(numbers.n);
        let read = usize::from(numbers.r);
        let write = usize::from(numbers.w);
        let owners = self.owners.get(..n).unwrap_or(&self.owners);
        Rule {
            owners,
            read,
            write,
            merge: (n + 1).saturating_sub(write),
            min_read: read,
        }
    }

    /// Whether this node holds everything acked before the list was introduced.
    pub fn is_synced(&self, node: NodeId) -> bool {
        self.synced.binary_search(&node).is_ok()
    }

    /// Marks an owner as synced. Returns whether that changed the list.
    pub(super) fn mark_synced(&mut self, node: NodeId) -> bool {
        match self.synced.binary_search(&node) {
            Err(index) if self.owners.contains(&node) => {
                self.synced.insert(index, node);
                true
            }
            Ok(_) | Err(_) => false,
        }
    }

    pub(super) fn mark_unsynced(&mut self, node: NodeId) {
        self.synced.retain(|synced| *synced != node);
    }

    fn read_quorum(&self, numbers: BucketNumbers) -> Quorum<'_> {
        let rule = self.rule(numbers);
        let owners = if self.synced.len() == self.owners.len() {
            Cow::Borrowed(rule.owners)
        } else {
            rule.owners
                .iter()
                .copied()
                .filter(|&node| self.is_synced(node))
                .collect()
        };
        Quorum {
            owners,
            required: rule.read,
        }
    }

    fn settle_quorum(&self, numbers: BucketNumbers) -> Quorum<'_> {
        let rule = self.rule(numbers);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            required: rule.read.min(rule.write),
        }
    }

    fn write_quorum(&self, numbers: BucketNumbers) -> Quorum<'_> {
        let rule = self.rule(numbers);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            required: rule.write,
        }
    }
}

impl Assignment {
    /// Returns the quorums that a write needs: one, or two during a transition. An owner in both
    /// lists counts in both.
    pub fn write_quorums(&self, numbers: BucketNumbers) -> impl Iterator<Item = Quorum<'_>> {
        self.lists().map(move |list| list.write_quorum(numbers))
    }

    /// Returns the quorums that must hold a value before a read may return it, so that no later
    /// read misses the value even if its write was never acked. Each list needs the smaller of R
    /// and W.
    pub fn settle_quorums(&self, numbers: BucketNumbers) -> impl Iterator<Item = Quorum<'_>> {
        self.lists().map(move |list| list.settle_quorum(numbers))
    }

    /// The quorum of a read. It may have fewer owners than it needs, and the read then fails.
    pub fn read_quorum(&self, numbers: BucketNumbers) -> Quorum<'_> {
        if Mutant::ReadOnlyTheNewLayout.is_on()
            && let Some(next) = &self.next
        {
            let rule = next.list.rule(numbers);
            return Quorum {
                owners: Cow::Borrowed(rule.owners),
                required: rule.read,
            };
        }
        self.read_list().read_quorum(numbers)
    }

    /// Returns how many owners of the list that reads use are needed to cover every acked write.
    pub fn covering_owner_count(&self, numbers: BucketNumbers) -> usize {
        self.read_list().rule(numbers).merge
    }

    /// The distinct nodes that a write is sent to, in order of preference.
    pub fn write_owners(&self, numbers: BucketNumbers) -> impl Iterator<Item = NodeId> {
        let current_owners = self.current.rule(numbers).owners;
        let next = self
            .next
            .as_ref()
            .map_or(&[][..], |next| next.list.rule(numbers).owners);
        current_owners.iter().copied().chain(
            next.iter()
                .copied()
                .filter(move |node| !current_owners.contains(node)),
        )
    }

    /// Whether the node stores the bucket's part of the partition, in either list. Only such a node
    /// may assign ids to new writes, and only in the current epoch.
    pub fn is_owner(&self, node: NodeId, numbers: BucketNumbers) -> bool {
        self.lists()
            .any(|list| list.rule(numbers).owners.contains(&node))
    }

    /// Whether a request with this epoch is stale and must be refused.
    pub fn is_stale_epoch(&self, epoch: u64) -> bool {
        epoch < self.epoch && !Mutant::AcceptAStaleEpoch.is_on()
    }

    /// Whether a write from `epoch` must not be acked although it has just become durable. While
    /// the write was being synced, this node may have handed the partition to its new owners
    /// without it.
    pub fn is_too_late_to_ack(&self, epoch: u64) -> bool {
        self.is_stale_epoch(epoch) && !Mutant::CountWhatCameTooLate.is_on()
    }

    /// Whether a node that has durably adopted the layout version `adopted` may be a handoff
    /// source. It must be synced, and must refuse all earlier epochs.
    pub fn may_be_source(&self, node: NodeId, adopted: u64) -> bool {
        adopted >= self.epoch && self.current.is_synced(node)
    }

    /// Returns the list that reads use.
    pub fn read_list(&self) -> &List {
        match &self.next {
            Some(next) if next.reads_since.is_some() => &next.list,
            Some(_) | None => &self.current,
        }
    }

    /// The list that applies once any transition has ended.
    pub fn target(&self) -> &List {
        self.next.as_ref().map_or(&self.current, |next| &next.list)
    }

    /// Returns the current list, followed by the next list if there is a transition.
    pub fn lists(&self) -> impl Iterator<Item = &List> {
        std::iter::once(&self.current).chain(self.next.as_ref().map(|next| &next.list))
    }
}

/// The empty layout from before the cluster is founded.
impl Default for Layout {
    fn default() -> Self {
        Self {
            version: 0,
            planned_version: 0,
            nodes: BTreeMap::new(),
            leaving: BTreeMap::new(),
            adopted: BTreeMap::new(),
            assignments: PerPartition::from_fn(|| Assignment {
                epoch: 0,
                current: List::new(0, Vec::new()),
                next: None,
            }),
        }
    }
}

impl Layout {
    /// Returns the layout of a cluster with a single node.
    pub fn single_node(node: NodeId, candidate: Candidate) -> Self {
        let version = 1;
        let now = List {
            synced: vec![node],
            ..List::new(version, vec![node])
        };
        Self {
            version,
            planned_version: version,
            nodes: BTreeMap::from([(node, candidate)]),
            leaving: BTreeMap::new(),
            adopted: BTreeMap::from([(node, version)]),
            assignments: PerPartition::from_fn(|| Assignment {
                epoch: version,
                current: now.clone(),
                next: None,
            }),
        }
    }

    /// Whether a node is a candidate or still in some list.
    pub fn contains_node(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.leaving.contains_key(&node)
    }

    /// Returns all other nodes that share a partition with `node`, and so rely on its acks.
    pub fn co_owners_of(&self, node: NodeId) -> BTreeSet<NodeId> {
        let owned = self
            .assignments()
            .filter(|(_, assignment)| assignment.lists().any(|list| list.owners.contains(&node)));
        let owners = owned
            .flat_map(|(_, assignment)| assignment.lists())
            .flat_map(|list| list.owners.iter().copied());
        owners.filter(|owner| *owner != node).collect()
    }

    /// Whether every partition of `node` has another owner, from which lost data could be
    /// recovered.
    pub fn has_co_owners(&self, node: NodeId) -> bool {
        let is_sole_owner = |assignment: &Assignment| assignment.current.owners == [node];
        !self
            .assignments()
            .any(|(_, assignment)| is_sole_owner(assignment))
    }

    /// Whether the node has been [marked as lost](Self::mark_lost) and has not recovered, or has
    /// never owned anything.
    pub fn is_lost(&self, node: NodeId) -> bool {
        !self.adopted.contains_key(&node)
            && !self
                .assignments()
                .flat_map(|(_, assignment)| assignment.lists())
                .any(|list| list.is_synced(node))
    }

    pub fn assignment(&self, partition: PartitionId) -> &Assignment {
        self.assignments.at(partition)
    }

    pub fn assignments(&self) -> impl Iterator<Item = (PartitionId, &Assignment)> {
        self.assignments.iter()
    }

    /// Whether no partition is in a transition.
    pub fn is_at_rest(&self) -> bool {
        self.assignments()
            .all(|(_, assignment)| assignment.next.is_none())
    }

    /// Whether a node may remove its data of a bucket in a partition: it is not an owner, no
    /// transition could need it as a source, and all owners are synced.
    ///
    /// The answer is per bucket, because a list is longer than most buckets' `n`. In a small
    /// cluster every node is in every list.
    pub fn may_delete_data(
        &self,
        node: NodeId,
        partition: PartitionId,
        numbers: BucketNumbers,
    ) -> bool {
        let assignment = self.assignment(partition);
        let owners = assignment.current.rule(numbers).owners;
        if Mutant::ForgetBeforeTheReceiverIsDurable.is_on()
            && let Some(next) = &assignment.next
            && !next.list.owners.contains(&node)
        {
            return true;
        }

        assignment.next.is_none()
            && !owners.contains(&node)
            && owners
                .iter()
                .all(|&owner| assignment.current.is_synced(owner))
    }

    /// Whether a bucket's previous N, R and W no longer affect any list, so that they can be
    /// dropped.
    pub fn is_settled(&self, numbers: BucketNumbers) -> bool {
        let latest_numbers = BucketNumbers::from(numbers.latest);
        self.assignments()
            .flat_map(|(_, assignment)| assignment.lists())
            .all(|list| list.rule(numbers) == list.rule(latest_numbers))
    }
}
