//! Decides which owners (sources), and how many of them, a node must copy and merge before it
//! counts as synced, that is, as holding all acknowledged (acked) writes of a partition. A
//! partition has a current list of owners and, during a change of ownership (a transition), also a
//! next list. N is a bucket's replica count and W is its write quorum.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, PreferenceList};
use crate::cluster::ring::numbers::{BucketReplication, distinct_or_default};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// What a node must merge to become synced in one list of a partition.
///
/// A merge counts only if its source was listed in `requirements` at the time of the merge, and
/// only for the same target and source list. Otherwise the source may not have been synced yet when
/// it was merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeSources {
    /// The id ([`PreferenceList::since_version`]) of the list in which the node is to become
    /// synced.
    pub target_list_id: u64,
    /// The id of the list to which the sources belong.
    pub source_list_id: u64,
    /// The partition's current epoch (ownership version), which a source must have adopted.
    pub epoch: u64,
    /// The distinct requirements of all buckets. Every requirement must be met.
    pub requirements: Vec<MergeRequirement>,
}

/// A requirement to merge `count` of these owners.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MergeRequirement {
    /// Synced owners of the old list, in order of preference.
    pub owners: Vec<NodeId>,
    pub count: usize,
}

impl MergeSources {
    /// Whether merging the nodes in `merged` is enough to make the node synced.
    pub fn is_satisfied_by(&self, merged: &BTreeSet<NodeId>) -> bool {
        self.requirements.iter().all(|requirement| {
            requirement
                .owners
                .iter()
                .filter(|node| merged.contains(node))
                .count()
                >= requirement.count
        })
    }

    /// The distinct sources, in order of preference.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for node in self
            .requirements
            .iter()
            .flat_map(|requirement| &requirement.owners)
        {
            if !nodes.contains(node) {
                nodes.push(*node);
            }
        }
        nodes
    }
}

impl Assignment {
    /// Returns what `node` must merge for each list in which it is not synced, the current list
    /// first. The node itself counts as merged once it has adopted the epoch.
    ///
    /// For the current list one synced owner is enough. That owner has everything acked before the
    /// list was introduced, and later acked writes are on W of the list's owners. The next list
    /// needs N-W+1 owners of the current list: each acked write is on W of those owners, and each
    /// of the W stored the write before it adopted the transition.
    pub fn sources(&self, node: NodeId, replication: &[BucketReplication]) -> Vec<MergeSources> {
        let is_unsynced_owner =
            |list: &&PreferenceList| list.owners.contains(&node) && !list.is_synced(node);
        self.lists()
            .filter(is_unsynced_owner)
            .map(|list| self.sources_for_list(list, node, &distinct_or_default(replication)))
            .collect()
    }

    /// Returns what a node that lost acked data must merge before it serves again: N-W+1 *other*
    /// owners, after the layout has [marked it as
    /// lost](crate::cluster::ring::layout::Layout::mark_lost). Unlike for a new owner, one source
    /// is not enough, because a write may have been only on this node and W-1 others. If there are
    /// fewer other owners, the node merges all of them. A write that one owner acked alone can be
    /// lost with that owner.
    pub fn refill_sources(&self, node: NodeId, replication: &[BucketReplication]) -> MergeSources {
        let replication = distinct_or_default(replication);
        let owned_buckets = replication
            .into_iter()
            .filter(|&replication| self.is_owner(node, replication));
        let needs = owned_buckets.map(|replication| {
            let rule = self.current.quorum_rule(replication);
            let other_owner_count = rule.owners.iter().filter(|&&owner| owner != node).count();
            let count = if Mutant::RefillFromOneOwner.is_on() {
                1
            } else {
                rule.covering_size
            };
            let mut requirement = self.requirement(replication, count.min(other_owner_count));
            requirement.owners.retain(|&owner| owner != node);
            requirement
        });

        let list = if self.current.owners.contains(&node) {
            &self.current
        } else {
            self.target_list()
        };
        self.build_sources(list, needs.collect())
    }

    /// Returns the sources that can still be merged if a [full refill](Self::refill_sources) can
    /// never finish, because its sources are removed or need a refill themselves. Returns `None` if
    /// a full refill can finish. These sources may lack acked writes, so an operator must accept
    /// that loss.
    pub fn partial_refill_sources(
        &self,
        node: NodeId,
        replication: &[BucketReplication],
        is_member: impl Fn(NodeId) -> bool,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Option<MergeSources> {
        let mut is_blocked = false;
        let mut needs = BTreeSet::new();

        for replication in distinct_or_default(replication)
            .into_iter()
            .filter(|&replication| self.is_owner(node, replication))
        {
            let rule = self.current.quorum_rule(replication);
            let others = || rule.owners.iter().copied().filter(|&owner| owner != node);
            let members = || others().filter(|&owner| is_member(owner));

            // A single synced owner can sync all other owners that are not marked as lost.
            let has_synced_member = members().any(|owner| self.current.is_synced(owner));
            let syncable_count = members()
                .filter(|&owner| has_synced_member && !is_lost(owner))
                .count();
            is_blocked |= syncable_count < rule.covering_size.min(others().count());

            let available_owners: Vec<_> = members()
                .filter(|&owner| self.current.is_synced(owner) || is_lost(owner))
                .collect();
            needs.insert(MergeRequirement {
                count: available_owners.len(),
                owners: available_owners,
            });
        }

        is_blocked.then(|| MergeSources {
            requirements: needs.into_iter().collect(),
            ..self.refill_sources(node, replication)
        })
    }

    /// Whether the [other synced owners](Self::refill_sources) hold every acked write of a bucket,
    /// so that `node` can drop its own copy before a refill without losing data.
    pub fn is_copy_redundant(&self, node: NodeId, replication: BucketReplication) -> bool {
        let rule = self.current.quorum_rule(replication);
        rule.owners
            .iter()
            .filter(|&&owner| owner != node && self.current.is_synced(owner))
            .count()
            >= rule.covering_size
    }

    /// Whether `source` sends a bucket's data to the node `to`. It does if `to` owns the bucket in
    /// either list, and `source` owns it in the current list. Other buckets need not be sent: `to`
    /// can come to own them only through another transition, in which it merges again.
    pub fn sends_bucket(&self, source: NodeId, to: NodeId, replication: BucketReplication) -> bool {
        self.current
            .quorum_rule(replication)
            .owners
            .contains(&source)
            && self.is_owner(to, replication)
    }

    /// Whether both nodes own a bucket in the current list, and so should hold the same data.
    pub fn are_co_owners(
        &self,
        node: NodeId,
        other: NodeId,
        replication: BucketReplication,
    ) -> bool {
        let owners = self.current.quorum_rule(replication).owners;
        node != other && owners.contains(&node) && owners.contains(&other)
    }

    fn sources_for_list(
        &self,
        list: &PreferenceList,
        node: NodeId,
        replication: &[BucketReplication],
    ) -> MergeSources {
        let is_next_list = list.since_version != self.current.since_version;
        let owned_buckets = replication
            .iter()
            .copied()
            .filter(|&replication| list.quorum_rule(replication).owners.contains(&node));
        // A list becomes current only when every bucket can be read from it. So if this node is a
        // bucket's only owner in the current list, the bucket was created after the list, and no
        // source for it exists.
        let owned_buckets = owned_buckets
            .filter(|&replication| is_next_list || list.quorum_rule(replication).owners.len() > 1);
        let needs = owned_buckets.map(|replication| {
            let count = if is_next_list {
                self.current.quorum_rule(replication).covering_size
            } else {
                1
            };
            self.requirement(replication, count)
        });
        self.build_sources(list, needs.collect())
    }

    fn requirement(&self, replication: BucketReplication, count: usize) -> MergeRequirement {
        let owners = self.current.quorum_rule(replication).owners.iter().copied();
        MergeRequirement {
            owners: owners
                .filter(|&owner| self.current.is_synced(owner))
                .collect(),
            count,
        }
    }

    fn build_sources(
        &self,
        list: &PreferenceList,
        needs: BTreeSet<MergeRequirement>,
    ) -> MergeSources {
        MergeSources {
            target_list_id: list.since_version,
            source_list_id: self.current.since_version,
            epoch: self.epoch,
            requirements: needs.into_iter().collect(),
        }
    }
}
