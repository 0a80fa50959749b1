//! The layout lists the owners of each partition, those that count for quorums, and the next
//! owners. This file has the types and the queries that requests need. `transition` changes a
//! layout, and `sources` says what a new owner must merge.
//!
//! Invariants:
//! - A list names each node once, and `synced` is a sorted subset of it.
//! - `since`, the version that introduced a list, identifies it.
//! - A node's report about a list stays true in every phase of that list.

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
    /// Its share relative to the others; 0 owns nothing.
    pub weight: u32,
}

/// Part of the control state, so every node has the same layout at the same version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// This number rises with every change of a rule.
    pub version: u64,
    /// The version of the last decision on ownership. Phase changes leave it alone.
    pub planned: u64,
    /// The candidates of the last plan.
    pub nodes: BTreeMap<NodeId, Candidate>,
    /// The zones of nodes that are no longer candidates but are still in a list.
    pub leaving: BTreeMap<NodeId, String>,
    /// The highest version that each node has journaled and synced: it refuses older epochs.
    pub adopted: BTreeMap<NodeId, u64>,
    pub(super) assignments: PerPartition<Assignment>,
}

/// One partition's part of the layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The version in which its rules last changed; every request for it carries this.
    pub epoch: u64,
    pub now: List,
    /// The next list, which is set only during a transition.
    pub next: Option<Next>,
}

/// Owners in order of preference. A bucket uses the first `n`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The version that introduced the list. Reports identify the list by it.
    pub since: u64,
    /// The owners are distinct, and at most nine.
    pub owners: Vec<NodeId>,
    /// The owners that hold everything acked before this list was introduced, sorted. Only they
    /// count in reads.
    pub synced: Vec<NodeId>,
    /// Lost nodes were struck from the list (`--accept-loss`). Every quorum then needs all
    /// remaining owners.
    pub struck: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Next {
    pub list: List,
    /// The version from which reads use this list (phase `ReadNext`). `None` in phase `Both`.
    pub reads: Option<u64>,
}

/// Owners that may be counted, in order of preference, and how many of them must agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum<'a> {
    pub owners: Cow<'a, [NodeId]>,
    pub need: usize,
}

/// A list with a bucket's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rule<'a> {
    /// The first `n` owners of the list.
    pub(super) owners: &'a [NodeId],
    /// Synced owners that a read needs.
    pub(super) read: usize,
    /// Owners that a write needs.
    pub(super) write: usize,
    /// This many synced owners together hold every acked write.
    pub(super) merge: usize,
    /// The smallest quorum with which any node may still read from this list.
    pub(super) least_read: usize,
}

impl Rule<'_> {
    /// Whether both have the same owners, in any order, and the same quorum sizes.
    pub(super) fn is_like(self, other: Rule<'_>) -> bool {
        let counts = |rule: Rule<'_>| {
            (
                rule.owners.len(),
                rule.read,
                rule.write,
                rule.merge,
                rule.least_read,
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
            struck: false,
        }
    }

    pub(super) fn rule(&self, numbers: BucketNumbers) -> Rule<'_> {
        if self.struck {
            // A node that has not learned of the strike may use the old quorums. A quorum of all
            // owners intersects them.
            let all = self.owners.len();
            return Rule {
                owners: &self.owners,
                read: all,
                write: all,
                merge: all,
                least_read: 1,
            };
        }

        let numbers = numbers.on(self.since).effective(self.owners.len());
        let n = usize::from(numbers.n);
        let read = usize::from(numbers.r);
        let write = usize::from(numbers.w);
        let owners = self.owners.get(..n).unwrap_or(&self.owners);
        Rule {
            owners,
            read,
            write,
            merge: (n + 1).saturating_sub(write),
            least_read: read,
        }
    }

    /// Whether this node holds everything acked before the list was introduced.
    pub fn is_synced(&self, node: NodeId) -> bool {
        self.synced.binary_search(&node).is_ok()
    }

    pub(super) fn sync(&mut self, node: NodeId) -> bool {
        match self.synced.binary_search(&node) {
            Err(at) if self.owners.contains(&node) => {
                self.synced.insert(at, node);
                true
            }
            Ok(_) | Err(_) => false,
        }
    }

    pub(super) fn unsync(&mut self, node: NodeId) {
        self.synced.retain(|synced| *synced != node);
    }

    fn readers(&self, numbers: BucketNumbers) -> Quorum<'_> {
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
            need: rule.read,
        }
    }

    fn settlers(&self, numbers: BucketNumbers) -> Quorum<'_> {
        let rule = self.rule(numbers);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            need: rule.read.min(rule.write),
        }
    }

    fn writers(&self, numbers: BucketNumbers) -> Quorum<'_> {
        let rule = self.rule(numbers);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            need: rule.write,
        }
    }
}

impl Assignment {
    /// The quorums that a write needs: one, or two in a transition. An owner in both lists counts
    /// in both.
    pub fn writes(&self, numbers: BucketNumbers) -> impl Iterator<Item = Quorum<'_>> {
        self.lists().map(move |list| list.writers(numbers))
    }

    /// The quorums that settle a value, so that no later read misses it even if it was never acked.
    /// A read returns only settled values. Each list needs the smaller of R and W.
    pub fn settles(&self, numbers: BucketNumbers) -> impl Iterator<Item = Quorum<'_>> {
        self.lists().map(move |list| list.settlers(numbers))
    }

    /// The quorum of a read. It may have fewer owners than it needs, and the read then fails.
    pub fn reads(&self, numbers: BucketNumbers) -> Quorum<'_> {
        if Mutant::ReadOnlyTheNewLayout.is_on()
            && let Some(next) = &self.next
        {
            let rule = next.list.rule(numbers);
            return Quorum {
                owners: Cow::Borrowed(rule.owners),
                need: rule.read,
            };
        }
        self.read_from().readers(numbers)
    }

    /// How many of the owners that reads ask hold every acked write between them.
    pub fn holders_of_all(&self, numbers: BucketNumbers) -> usize {
        self.read_from().rule(numbers).merge
    }

    /// The distinct nodes that a write is sent to, in order of preference.
    pub fn write_owners(&self, numbers: BucketNumbers) -> impl Iterator<Item = NodeId> {
        let now = self.now.rule(numbers).owners;
        let next = self
            .next
            .as_ref()
            .map_or(&[][..], |next| next.list.rule(numbers).owners);
        now.iter()
            .copied()
            .chain(next.iter().copied().filter(move |node| !now.contains(node)))
    }

    /// Whether the node stores the bucket's part of the partition, in either list. Only such a node
    /// mints, and only in the current epoch.
    pub fn is_owner(&self, node: NodeId, numbers: BucketNumbers) -> bool {
        self.lists()
            .any(|list| list.rule(numbers).owners.contains(&node))
    }

    /// Whether a request with this epoch is stale and must be refused.
    pub fn is_over(&self, epoch: u64) -> bool {
        epoch < self.epoch && !Mutant::AcceptAStaleEpoch.is_on()
    }

    /// Whether a write from this epoch that has only just become durable must not be acked.
    /// Meanwhile this node may have handed the partition to its new owners, without that write.
    pub fn is_too_late(&self, epoch: u64) -> bool {
        self.is_over(epoch) && !Mutant::CountWhatCameTooLate.is_on()
    }

    /// Whether a node that has durably adopted this version may be a handoff source: it is synced,
    /// and refuses all earlier epochs.
    pub fn may_give(&self, node: NodeId, adopted: u64) -> bool {
        adopted >= self.epoch && self.now.is_synced(node)
    }

    /// Returns the list that reads use.
    pub fn read_from(&self) -> &List {
        match &self.next {
            Some(next) if next.reads.is_some() => &next.list,
            Some(_) | None => &self.now,
        }
    }

    /// The list that applies once any transition has ended.
    pub fn target(&self) -> &List {
        self.next.as_ref().map_or(&self.now, |next| &next.list)
    }

    /// Returns one list at rest and two in a transition, the current one first.
    pub fn lists(&self) -> impl Iterator<Item = &List> {
        std::iter::once(&self.now).chain(self.next.as_ref().map(|next| &next.list))
    }
}

/// The empty layout from before the cluster is founded.
impl Default for Layout {
    fn default() -> Self {
        Self {
            version: 0,
            planned: 0,
            nodes: BTreeMap::new(),
            leaving: BTreeMap::new(),
            adopted: BTreeMap::new(),
            assignments: PerPartition::all(|| Assignment {
                epoch: 0,
                now: List::new(0, Vec::new()),
                next: None,
            }),
        }
    }
}

impl Layout {
    /// The layout of a cluster of one.
    pub fn first(node: NodeId, candidate: Candidate) -> Self {
        let version = 1;
        let now = List {
            synced: vec![node],
            ..List::new(version, vec![node])
        };
        Self {
            version,
            planned: version,
            nodes: BTreeMap::from([(node, candidate)]),
            leaving: BTreeMap::new(),
            adopted: BTreeMap::from([(node, version)]),
            assignments: PerPartition::all(|| Assignment {
                epoch: version,
                now: now.clone(),
                next: None,
            }),
        }
    }

    /// Whether a node is a candidate or still in some list.
    pub fn lists(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.leaving.contains_key(&node)
    }

    /// All other nodes that share a partition with this one, and so rely on its acks.
    pub fn shares_with(&self, node: NodeId) -> BTreeSet<NodeId> {
        let owned = self
            .assignments()
            .filter(|(_, assignment)| assignment.lists().any(|list| list.owners.contains(&node)));
        let owners = owned
            .flat_map(|(_, assignment)| assignment.lists())
            .flat_map(|list| list.owners.iter().copied());
        owners.filter(|owner| *owner != node).collect()
    }

    /// Whether every partition of this node has another owner, which may have what this one lost.
    pub fn has_others(&self, node: NodeId) -> bool {
        let is_sole_owner = |assignment: &Assignment| assignment.now.owners == [node];
        !self
            .assignments()
            .any(|(_, assignment)| is_sole_owner(assignment))
    }

    /// Whether the node is marked [`lost`](Self::lost) and has not recovered, or never owned
    /// anything.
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
    /// This is per bucket, because a list is longer than most buckets' `n`. In a small cluster
    /// every node is in every list.
    pub fn may_forget(&self, node: NodeId, partition: PartitionId, numbers: BucketNumbers) -> bool {
        let assignment = self.assignment(partition);
        let owners = assignment.now.rule(numbers).owners;
        if Mutant::ForgetBeforeTheReceiverIsDurable.is_on()
            && let Some(next) = &assignment.next
            && !next.list.owners.contains(&node)
        {
            return true;
        }

        assignment.next.is_none()
            && !owners.contains(&node)
            && owners.iter().all(|&owner| assignment.now.is_synced(owner))
    }

    /// Whether only a bucket's present numbers are in force, so that the old ones can be dropped.
    pub fn is_settled(&self, numbers: BucketNumbers) -> bool {
        let present = BucketNumbers::from(numbers.now);
        self.assignments()
            .flat_map(|(_, assignment)| assignment.lists())
            .all(|list| list.rule(numbers) == list.rule(present))
    }
}
