//! The layout records each partition's list of owners, and which owners count for quorums. During a
//! change of ownership (a *transition*), it also records the next list. An owner is *synced* in a
//! list once it holds all writes that were acknowledged (acked) before the list was introduced. A
//! bucket's N, R and W are its replica count and its read and write quorum sizes.
//!
//! This file has the types, and the queries that requests need. The `transition` module changes a
//! layout. The `sources` module decides which owners a new owner must copy from.
//!
//! Invariants:
//! - A preference list names each owner once, and `synced` is a sorted subset of it.
//! - A list is identified by `since_version`, the layout version that introduced it.
//! - A node's report that it is synced in a list stays true through all phases of a transition.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::ring::numbers::BucketReplication;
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
    /// The node's share of the partitions, relative to the other nodes. A node with weight 0 owns
    /// nothing.
    pub weight: u32,
}

/// The owners of all partitions. It is part of the Raft-replicated control state, so every node has
/// the same layout at the same version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Rises with every change of a partition's owners, quorums or epoch.
    pub version: u64,
    /// The version at which the last change of owners or quorums began. For example, it is set when
    /// a plan (new owners for all partitions) is committed. Unlike `version`, this field stays the
    /// same when a transition advances to its next phase.
    pub planned_version: u64,
    /// The nodes that may own partitions, according to the last committed plan.
    pub candidates: BTreeMap<NodeId, Candidate>,
    /// The zone of each leaving node: one that is no longer a candidate, but is still in a
    /// partition's list of owners.
    pub leaving_zones: BTreeMap<NodeId, String>,
    /// The highest layout version that each node has *adopted*, that is, stored durably. A node
    /// refuses a request whose [`Assignment::epoch`] is older than the one in its adopted layout.
    pub adopted_versions: BTreeMap<NodeId, u64>,
    pub(super) assignments: PerPartition<Assignment>,
}

/// One partition's part of the layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The layout version at which the partition's owners or quorums last changed, or at which its
    /// requests in flight were last invalidated. Every request for the partition carries it.
    pub epoch: u64,
    pub current: PreferenceList,
    /// The next list, which is set only during a transition.
    pub next: Option<NextList>,
}

/// A partition's owners, in order of preference. A bucket uses the first N.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreferenceList {
    /// The layout version that introduced the list. Nodes use it as the list's id when they report
    /// that they are synced.
    pub since_version: u64,
    /// At most nine distinct nodes.
    pub owners: Vec<NodeId>,
    /// The synced owners, sorted by id. They hold all writes that were acked before this list was
    /// introduced. Only they count for read quorums.
    pub synced: Vec<NodeId>,
    /// Whether an operator has removed permanently lost nodes from the list, with `--accept-loss`.
    /// Every quorum then needs all remaining owners.
    pub has_lost_owners: bool,
}

/// The list that a partition is moving to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextList {
    pub list: PreferenceList,
    /// The layout version from which reads use this list. `None` while reads still use the current
    /// list. Writes go to both lists in either case.
    pub reads_since_version: Option<u64>,
}

/// The owners that count towards a quorum, in order of preference, and how many of them are
/// required.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum<'a> {
    pub owners: Cow<'a, [NodeId]>,
    pub required_count: usize,
}

/// The owners and quorum sizes that result from applying a bucket's N, R and W to a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QuorumRule<'a> {
    /// The first N owners of the list.
    pub(super) owners: &'a [NodeId],
    /// The number of synced owners that a read needs.
    pub(super) read_size: usize,
    /// The number of owners that a write needs.
    pub(super) write_size: usize,
    /// The number of synced owners whose data, taken together, always includes every acked write.
    /// Normally N-W+1.
    pub(super) covering_size: usize,
    /// The smallest read quorum size that any node may still use for this list, including a node
    /// with an outdated layout.
    pub(super) min_read_size: usize,
}

impl QuorumRule<'_> {
    /// Whether both rules have the same owners, in any order, and the same quorum sizes.
    pub(super) fn is_equivalent(self, other: QuorumRule<'_>) -> bool {
        let sizes = |rule: QuorumRule<'_>| {
            (
                rule.owners.len(),
                rule.read_size,
                rule.write_size,
                rule.covering_size,
                rule.min_read_size,
            )
        };
        sizes(self) == sizes(other) && self.owners.iter().all(|node| other.owners.contains(node))
    }
}

impl PreferenceList {
    pub(super) fn new(since_version: u64, owners: Vec<NodeId>) -> Self {
        Self {
            since_version,
            owners,
            synced: Vec::new(),
            has_lost_owners: false,
        }
    }

    pub(super) fn quorum_rule(&self, replication: BucketReplication) -> QuorumRule<'_> {
        if self.has_lost_owners {
            // Require all remaining owners. Some nodes may not know yet that the lost owners were
            // removed, and still use the old quorums. The new quorums must intersect all of those.
            let owner_count = self.owners.len();
            return QuorumRule {
                owners: &self.owners,
                read_size: owner_count,
                write_size: owner_count,
                covering_size: owner_count,
                min_read_size: 1,
            };
        }

        let params = replication
            .for_list(self.since_version)
            .effective(self.owners.len());
        let n = usize::from(params.n);
        let read_size = usize::from(params.r);
        let write_size = usize::from(params.w);
        let owners = self.owners.get(..n).unwrap_or(&self.owners);
        QuorumRule {
            owners,
            read_size,
            write_size,
            covering_size: (n + 1).saturating_sub(write_size),
            min_read_size: read_size,
        }
    }

    /// Whether `node` holds all writes that were acked before the list was introduced.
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
        self.synced.retain(|owner| *owner != node);
    }

    fn read_quorum(&self, replication: BucketReplication) -> Quorum<'_> {
        let rule = self.quorum_rule(replication);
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
            required_count: rule.read_size,
        }
    }

    fn stable_read_quorum(&self, replication: BucketReplication) -> Quorum<'_> {
        let rule = self.quorum_rule(replication);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            required_count: rule.read_size.min(rule.write_size),
        }
    }

    fn write_quorum(&self, replication: BucketReplication) -> Quorum<'_> {
        let rule = self.quorum_rule(replication);
        Quorum {
            owners: Cow::Borrowed(rule.owners),
            required_count: rule.write_size,
        }
    }
}

impl Assignment {
    /// Returns the quorums that a write needs: one, or two during a transition. An owner in both
    /// lists counts in both.
    pub fn write_quorums(
        &self,
        replication: BucketReplication,
    ) -> impl Iterator<Item = Quorum<'_>> {
        self.lists().map(move |list| list.write_quorum(replication))
    }

    /// Returns the quorums that must store a value before a read may return it: one per list, of
    /// size min(R, W). If R >= W, the value then has as many copies as an acked write. If R < W, a
    /// later read may still miss a value whose write was never acked.
    pub fn stable_read_quorums(
        &self,
        replication: BucketReplication,
    ) -> impl Iterator<Item = Quorum<'_>> {
        self.lists()
            .map(move |list| list.stable_read_quorum(replication))
    }

    /// Returns the quorum that a read needs. Only synced owners count, so the quorum may list fewer
    /// owners than its `required_count`. The read then fails.
    pub fn read_quorum(&self, replication: BucketReplication) -> Quorum<'_> {
        if Mutant::ReadOnlyTheNewLayout.is_on()
            && let Some(next) = &self.next
        {
            let rule = next.list.quorum_rule(replication);
            return Quorum {
                owners: Cow::Borrowed(rule.owners),
                required_count: rule.read_size,
            };
        }
        self.read_list().read_quorum(replication)
    }

    /// Returns how many synced owners of the [read list](Self::read_list) together hold every acked
    /// write.
    pub fn covering_owner_count(&self, replication: BucketReplication) -> usize {
        self.read_list().quorum_rule(replication).covering_size
    }

    /// Returns how many owners must hold a version of a key so that every read sees it: N-R+1. The
    /// result is capped at W, because an acked write may be on only W owners.
    pub fn stable_owner_count(&self, replication: BucketReplication) -> usize {
        let rule = self.read_list().quorum_rule(replication);
        let overlapping_count = (rule.owners.len() + 1).saturating_sub(rule.read_size);
        overlapping_count.min(rule.write_size)
    }

    /// Whether every read quorum includes an owner of every write quorum.
    pub fn do_quorums_overlap(&self, replication: BucketReplication) -> bool {
        let rule = self.read_list().quorum_rule(replication);
        rule.read_size + rule.write_size > rule.owners.len()
    }

    /// The distinct nodes that a write is sent to, in order of preference.
    pub fn write_owners(&self, replication: BucketReplication) -> impl Iterator<Item = NodeId> {
        let current_owners = self.current.quorum_rule(replication).owners;
        let next_owners = self
            .next
            .as_ref()
            .map_or(&[][..], |next| next.list.quorum_rule(replication).owners);
        current_owners.iter().copied().chain(
            next_owners
                .iter()
                .copied()
                .filter(move |node| !current_owners.contains(node)),
        )
    }

    /// Whether the node is among the bucket's first N owners in the current or the next list. Only
    /// such a node may assign an id to a new write, and only if the write carries the current
    /// epoch.
    pub fn is_owner(&self, node: NodeId, replication: BucketReplication) -> bool {
        self.lists()
            .any(|list| list.quorum_rule(replication).owners.contains(&node))
    }

    /// Whether a request with this epoch is stale and must be refused.
    pub fn is_stale_epoch(&self, epoch: u64) -> bool {
        epoch < self.epoch && !Mutant::AcceptAStaleEpoch.is_on()
    }

    /// Whether to withhold the ack for a write that has just become durable, because the write's
    /// `epoch` became stale during the flush to disk. New owners may have copied the partition from
    /// this node during that flush, and so missed the write.
    pub fn is_too_late_to_ack(&self, epoch: u64) -> bool {
        self.is_stale_epoch(epoch) && !Mutant::AckAfterHandoff.is_on()
    }

    /// Whether a new owner may copy the partition from `node`, which has adopted layout version
    /// `adopted_version`. The node must be synced, and must already refuse all earlier epochs.
    pub fn may_be_source(&self, node: NodeId, adopted_version: u64) -> bool {
        adopted_version >= self.epoch && self.current.is_synced(node)
    }

    /// Returns the list that reads use.
    pub fn read_list(&self) -> &PreferenceList {
        match &self.next {
            Some(next) if next.reads_since_version.is_some() => &next.list,
            Some(_) | None => &self.current,
        }
    }

    /// The list that applies once any transition has ended.
    pub fn target_list(&self) -> &PreferenceList {
        self.next.as_ref().map_or(&self.current, |next| &next.list)
    }

    /// Returns the current list, followed by the next list if there is a transition.
    pub fn lists(&self) -> impl Iterator<Item = &PreferenceList> {
        std::iter::once(&self.current).chain(self.next.as_ref().map(|next| &next.list))
    }
}

/// The empty layout, which applies until the cluster is created.
impl Default for Layout {
    fn default() -> Self {
        Self {
            version: 0,
            planned_version: 0,
            candidates: BTreeMap::new(),
            leaving_zones: BTreeMap::new(),
            adopted_versions: BTreeMap::new(),
            assignments: PerPartition::from_fn(|| Assignment {
                epoch: 0,
                current: PreferenceList::new(0, Vec::new()),
                next: None,
            }),
        }
    }
}

impl Layout {
    /// Returns the layout of a cluster with a single node.
    pub fn single_node(node: NodeId, candidate: Candidate) -> Self {
        let version = 1;
        let list = PreferenceList {
            synced: vec![node],
            ..PreferenceList::new(version, vec![node])
        };
        Self {
            version,
            planned_version: version,
            candidates: BTreeMap::from([(node, candidate)]),
            leaving_zones: BTreeMap::new(),
            adopted_versions: BTreeMap::from([(node, version)]),
            assignments: PerPartition::from_fn(|| Assignment {
                epoch: version,
                current: list.clone(),
                next: None,
            }),
        }
    }

    /// Whether a node is a candidate or still in some list.
    pub fn contains_node(&self, node: NodeId) -> bool {
        self.candidates.contains_key(&node) || self.leaving_zones.contains_key(&node)
    }

    /// Returns all other nodes that share a partition with `node`. They rely on `node` to retain
    /// the writes that it has acked.
    pub fn co_owners_of(&self, node: NodeId) -> BTreeSet<NodeId> {
        let owned_assignments = self
            .assignments()
            .filter(|(_, assignment)| assignment.lists().any(|list| list.owners.contains(&node)));
        let owners = owned_assignments
            .flat_map(|(_, assignment)| assignment.lists())
            .flat_map(|list| list.owners.iter().copied());
        owners.filter(|owner| *owner != node).collect()
    }

    /// Whether every partition of `node` has another owner, from which lost data could be
    /// recovered.
    pub fn has_co_owners_everywhere(&self, node: NodeId) -> bool {
        let is_sole_owner = |assignment: &Assignment| assignment.current.owners == [node];
        !self
            .assignments()
            .any(|(_, assignment)| is_sole_owner(assignment))
    }

    /// Whether the node has no adopted version and is synced in no list. That is true from
    /// [`mark_lost`](Self::mark_lost) until the node's next sync report, and also for a node that
    /// has never reported.
    pub fn is_lost(&self, node: NodeId) -> bool {
        !self.adopted_versions.contains_key(&node)
            && !self
                .assignments()
                .flat_map(|(_, assignment)| assignment.lists())
                .any(|list| list.is_synced(node))
    }

    pub fn assignment(&self, partition: PartitionId) -> &Assignment {
        self.assignments.get(partition)
    }

    pub fn assignments(&self) -> impl Iterator<Item = (PartitionId, &Assignment)> {
        self.assignments.iter()
    }

    /// Whether no partition is in a transition.
    pub fn has_no_transitions(&self) -> bool {
        self.assignments()
            .all(|(_, assignment)| assignment.next.is_none())
    }

    /// Whether a node may delete its copy of a bucket's data in a partition. The node must not be
    /// an owner, and all owners must be synced. The partition must not be in a transition, because
    /// new owners might need to copy from the node.
    ///
    /// Only the first N nodes in the list count as owners here. Checking the whole list would
    /// prevent all deletion in a small cluster, where every node is in every list.
    pub fn may_delete_data(
        &self,
        node: NodeId,
        partition: PartitionId,
        replication: BucketReplication,
    ) -> bool {
        let assignment = self.assignment(partition);
        let owners = assignment.current.quorum_rule(replication).owners;
        if Mutant::DeleteBeforeHandoffIsDurable.is_on()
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

    /// Whether a change of a bucket's N, R and W is complete, so that the previous values can be
    /// dropped. It is complete once every list has the owners and quorum sizes of the latest
    /// values.
    pub fn is_replication_settled(&self, replication: BucketReplication) -> bool {
        let latest_replication = BucketReplication::from(replication.latest);
        self.assignments()
            .flat_map(|(_, assignment)| assignment.lists())
            .all(|list| list.quorum_rule(replication) == list.quorum_rule(latest_replication))
    }
}
