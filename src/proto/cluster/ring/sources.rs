//! Decides which owners a node must copy a partition from. These owners are its *sources*. To
//! *merge* a source is to merge its data into the local copy. After merging enough sources, the
//! node is *synced*: it holds all acknowledged (acked) writes.
//!
//! A partition has a current list of owners. During a change of ownership (a transition), it also
//! has a next list. Each change starts a new epoch, which a node *adopts* by storing it durably.
//!
//! N is a bucket's replica count, and W is its write quorum size. A `replication` holds these
//! settings for one bucket.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, PreferenceList};
use crate::cluster::ring::numbers::{BucketReplication, distinct_or_default};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// What a node must merge to become synced in one list of a partition.
///
/// A merged source counts towards the requirements only if they listed it at the time of the merge.
/// An unlisted source might not have been synced yet. If `target_list_id` or `source_list_id`
/// changes, no earlier merge counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeSources {
    /// The id of the list in which the node will become synced. A list's id is its
    /// [`PreferenceList::since_version`].
    pub target_list_id: u64,
    /// The id of the list to which the sources belong.
    pub source_list_id: u64,
    /// The partition's current epoch. A source must have adopted it.
    pub epoch: u64,
    /// The distinct requirements of all buckets. Every requirement must be met.
    pub requirements: Vec<MergeRequirement>,
}

/// A requirement to merge a minimum number of sources from `owners`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MergeRequirement {
    /// The possible sources: synced owners of the current list, in order of preference.
    pub owners: Vec<NodeId>,
    pub required_count: usize,
}

impl MergeSources {
    /// Whether merging `merged_sources` meets all requirements.
    pub fn is_satisfied_by(&self, merged_sources: &BTreeSet<NodeId>) -> bool {
        self.requirements.iter().all(|requirement| {
            requirement
                .owners
                .iter()
                .filter(|node| merged_sources.contains(node))
                .count()
                >= requirement.required_count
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
    /// Returns what `node` must merge, with one entry for each list in which it is an unsynced
    /// owner. The current list comes first.
    ///
    /// A node that is synced in the current list can be one of its own sources for the next list.
    /// To merge that source, it only needs to adopt the epoch.
    ///
    /// The required number of sources depends on the list:
    /// - For the current list, one synced owner is enough. That owner has all writes that were
    ///   acked before the list was introduced. Later writes need no copying, because each is
    ///   already on W of the list's owners when it is acked.
    /// - For the next list, N-W+1 owners of the current list are needed. W current owners stored
    ///   each write that was acked before the transition, and did so before they adopted the
    ///   transition's epoch. Any N-W+1 owners include one of those W.
    pub fn sources(&self, node: NodeId, replications: &[BucketReplication]) -> Vec<MergeSources> {
        let is_unsynced_owner =
            |list: &&PreferenceList| list.owners.contains(&node) && !list.is_synced(node);
        self.lists()
            .filter(is_unsynced_owner)
            .map(|list| self.sources_for_list(list, node, &distinct_or_default(replications)))
            .collect()
    }

    /// Returns the sources for a *refill*, which restores a node that has lost acked data and is
    /// [marked as lost](super::layout::Layout::mark_lost). Before the node serves again, it must
    /// merge N-W+1 *other* owners, or all of them if there are fewer.
    ///
    /// One source is not enough, because a write may have been only on this node and W-1 others.
    /// With W = 1, a write that only this node stored cannot be recovered.
    pub fn refill_sources(&self, node: NodeId, replications: &[BucketReplication]) -> MergeSources {
        let replications = distinct_or_default(replications);
        let owned_replications = replications
            .into_iter()
            .filter(|&replication| self.is_owner(node, replication));
        let requirements = owned_replications.map(|replication| {
            let rule = self.current.quorum_rule(replication);
            let other_owner_count = rule.owners.iter().filter(|&&owner| owner != node).count();
            let source_count = if Mutant::RefillFromOneOwner.is_on() {
                1
            } else {
                rule.covering_size
            };
            let mut requirement =
                self.requirement(replication, source_count.min(other_owner_count));
            requirement.owners.retain(|&owner| owner != node);
            requirement
        });

        let list = if self.current.owners.contains(&node) {
            &self.current
        } else {
            self.target_list()
        };
        self.build_sources(list, requirements.collect())
    }

    /// Returns the fallback sources for when a [full refill](Self::refill_sources) can never
    /// finish. That happens when the required sources have left the cluster or need a refill
    /// themselves. Returns `None` if a full refill can finish.
    ///
    /// The fallback merges every other owner that is still a member, and is either synced or marked
    /// as lost. These sources may lack acked writes, so an operator must accept that loss.
    pub fn partial_refill_sources(
        &self,
        node: NodeId,
        replications: &[BucketReplication],
        is_member: impl Fn(NodeId) -> bool,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Option<MergeSources> {
        let mut is_blocked = false;
        let mut requirements = BTreeSet::new();

        for replication in distinct_or_default(replications)
            .into_iter()
            .filter(|&replication| self.is_owner(node, replication))
        {
            let rule = self.current.quorum_rule(replication);
            let other_owners = || rule.owners.iter().copied().filter(|&owner| owner != node);
            let member_owners = || other_owners().filter(|&owner| is_member(owner));

            // Count the other members that are synced or can become synced. An unsynced owner can
            // become synced only by merging a synced one. Owners marked as lost do not count,
            // because they need a refill themselves.
            let has_synced_member = member_owners().any(|owner| self.current.is_synced(owner));
            let syncable_count = member_owners()
                .filter(|&owner| has_synced_member && !is_lost(owner))
                .count();
            is_blocked |= syncable_count < rule.covering_size.min(other_owners().count());

            let available_owners: Vec<_> = member_owners()
                .filter(|&owner| self.current.is_synced(owner) || is_lost(owner))
                .collect();
            requirements.insert(MergeRequirement {
                required_count: available_owners.len(),
                owners: available_owners,
            });
        }

        is_blocked.then(|| MergeSources {
            requirements: requirements.into_iter().collect(),
            ..self.refill_sources(node, replications)
        })
    }

    /// Whether the other synced owners together hold every acked write of a bucket. If so, `node`
    /// can drop its own copy before a [refill](Self::refill_sources) without losing data.
    pub fn is_copy_redundant(&self, node: NodeId, replication: BucketReplication) -> bool {
        let rule = self.current.quorum_rule(replication);
        rule.owners
            .iter()
            .filter(|&&owner| owner != node && self.current.is_synced(owner))
            .count()
            >= rule.covering_size
    }

    /// Whether `source` sends a bucket's data to `receiver`. It does if `source` owns the bucket in
    /// the current list, and `receiver` owns it in either list. Skipping the other buckets is safe:
    /// to become an owner of such a bucket, the receiver needs another transition, in which it
    /// merges again.
    pub fn sends_bucket(
        &self,
        source: NodeId,
        receiver: NodeId,
        replication: BucketReplication,
    ) -> bool {
        self.current
            .quorum_rule(replication)
            .owners
            .contains(&source)
            && self.is_owner(receiver, replication)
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
        replications: &[BucketReplication],
    ) -> MergeSources {
        let is_next_list = list.since_version != self.current.since_version;
        let owned_replications = replications
            .iter()
            .copied()
            .filter(|&replication| list.quorum_rule(replication).owners.contains(&node));
        // For the current list, skip a bucket whose only owner is this node: it has no source. It
        // needs none, because it was created after the last transition. Had it existed earlier,
        // that transition would have waited for this node to become synced.
        let owned_replications = owned_replications
            .filter(|&replication| is_next_list || list.quorum_rule(replication).owners.len() > 1);
        let requirements = owned_replications.map(|replication| {
            let source_count = if is_next_list {
                self.current.quorum_rule(replication).covering_size
            } else {
                1
            };
            self.requirement(replication, source_count)
        });
        self.build_sources(list, requirements.collect())
    }

    fn requirement(
        &self,
        replication: BucketReplication,
        required_count: usize,
    ) -> MergeRequirement {
        let owners = self.current.quorum_rule(replication).owners.iter().copied();
        MergeRequirement {
            owners: owners
                .filter(|&owner| self.current.is_synced(owner))
                .collect(),
            required_count,
        }
    }

    fn build_sources(
        &self,
        list: &PreferenceList,
        requirements: BTreeSet<MergeRequirement>,
    ) -> MergeSources {
        MergeSources {
            target_list_id: list.since_version,
            source_list_id: self.current.since_version,
            epoch: self.epoch,
            requirements: requirements.into_iter().collect(),
        }
    }
}
