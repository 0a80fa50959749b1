//! Decides which owners (sources), and how many of them, a node must copy and merge before it
//! counts as synced, that is, as holding all acked writes of a partition.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, List};
use crate::cluster::ring::numbers::{BucketNumbers, distinct};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// What a node must merge to become synced in one list of a partition.
///
/// A merge counts only if its source was listed here at the time of the merge, and only for the
/// same pair of lists. An owner that was merged earlier may have become synced in the source list
/// only afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// The id ([`List::since`]) of the list in which the node is to become synced.
    pub target_list: u64,
    /// The id of the list to which the sources belong.
    pub source_list: u64,
    /// The partition's current epoch, which a source must have adopted.
    pub epoch: u64,
    /// The distinct requirements of all buckets. Every requirement must be met.
    pub needs: Vec<Need>,
}

/// A requirement to merge `count` of these owners.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    /// Synced owners of the old list, in order of preference.
    pub owners: Vec<NodeId>,
    pub count: usize,
}

impl Sources {
    /// Whether merging the nodes in `merged` is enough to make the node synced.
    pub fn is_satisfied_by(&self, merged: &BTreeSet<NodeId>) -> bool {
        self.needs.iter().all(|need| {
            need.owners
                .iter()
                .filter(|node| merged.contains(node))
                .count()
                >= need.count
        })
    }

    /// The distinct sources, in order of preference.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for node in self.needs.iter().flat_map(|need| &need.owners) {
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
    pub fn sources(&self, node: NodeId, numbers: &[BucketNumbers]) -> Vec<Sources> {
        let is_unsynced_owner = |list: &&List| list.owners.contains(&node) && !list.is_synced(node);
        self.lists()
            .filter(is_unsynced_owner)
            .map(|list| self.sources_for(list, node, &distinct(numbers)))
            .collect()
    }

    /// Returns what a node that lost acked data must merge before it serves again: N-W+1 *other*
    /// owners, after the layout has [marked it as
    /// lost](crate::cluster::ring::layout::Layout::mark_lost). Unlike for a new owner, one source
    /// is not enough, because a write may have been only on this node and W-1 others. If there are
    /// fewer other owners, the node merges all of them. A write that one owner acked alone can be
    /// lost with that owner.
    pub fn refill_sources(&self, node: NodeId, numbers: &[BucketNumbers]) -> Sources {
        let numbers = distinct(numbers);
        let owned_buckets = numbers
            .into_iter()
            .filter(|&numbers| self.is_owner(node, numbers));
        let needs = owned_buckets.map(|numbers| {
            let rule = self.current.rule(numbers);
            let other_owner_count = rule.owners.iter().filter(|&&owner| owner != node).count();
            let count = if Mutant::RefillFromOneOwner.is_on() {
                1
            } else {
                rule.merge
            };
            let mut need = self.need(numbers, count.min(other_owner_count));
            need.owners.retain(|&owner| owner != node);
            need
        });

        let list = if self.current.owners.contains(&node) {
            &self.current
        } else {
            self.target()
        };
        self.sources_with(list, needs.collect())
    }

    /// Returns the copies that can still be merged if a [full refill](Self::refill_sources) can
    /// never finish, because its sources are removed or need a refill themselves. Returns `None` if
    /// a full refill can finish. These copies may lack acked writes, so an operator must accept
    /// that loss.
    pub fn partial_refill(
        &self,
        node: NodeId,
        numbers: &[BucketNumbers],
        is_member: impl Fn(NodeId) -> bool,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Option<Sources> {
        let mut is_blocked = false;
        let mut needs = BTreeSet::new();

        for numbers in distinct(numbers)
            .into_iter()
            .filter(|&numbers| self.is_owner(node, numbers))
        {
            let rule = self.current.rule(numbers);
            let others = || rule.owners.iter().copied().filter(|&owner| owner != node);
            let members = || others().filter(|&owner| is_member(owner));

            // A single synced owner can sync all other owners that are not marked as lost.
            let has_synced = members().any(|owner| self.current.is_synced(owner));
            let syncable_count = members()
                .filter(|&owner| has_synced && !is_lost(owner))
                .count();
            is_blocked |= syncable_count < rule.merge.min(others().count());

            let available_owners: Vec<_> = members()
                .filter(|&owner| self.current.is_synced(owner) || is_lost(owner))
                .collect();
            needs.insert(Need {
                count: available_owners.len(),
                owners: available_owners,
            });
        }

        is_blocked.then(|| Sources {
            needs: needs.into_iter().collect(),
            ..self.refill_sources(node, numbers)
        })
    }

    /// Whether the [other synced owners](Self::refill_sources) hold every acked write of a bucket,
    /// so that `node` can drop its own copy before a refill without losing data.
    pub fn is_elsewhere(&self, node: NodeId, numbers: BucketNumbers) -> bool {
        let rule = self.current.rule(numbers);
        rule.owners
            .iter()
            .filter(|&&owner| owner != node && self.current.is_synced(owner))
            .count()
            >= rule.merge
    }

    /// Whether `source` sends a bucket's data to the node `to`. It does if `to` owns the bucket in
    /// either list, and `source` owns it in the current list. To own any other bucket, the node
    /// needs another transition, in which it merges again.
    pub fn gives(&self, source: NodeId, to: NodeId, numbers: BucketNumbers) -> bool {
        self.current.rule(numbers).owners.contains(&source) && self.is_owner(to, numbers)
    }

    /// Whether both nodes own a bucket in the current list, and so should hold the same data.
    pub fn are_co_owners(&self, one: NodeId, other: NodeId, numbers: BucketNumbers) -> bool {
        let owners = self.current.rule(numbers).owners;
        one != other && owners.contains(&one) && owners.contains(&other)
    }

    fn sources_for(&self, list: &List, node: NodeId, numbers: &[BucketNumbers]) -> Sources {
        let is_next_list = list.since != self.current.since;
        let owned_buckets = numbers
            .iter()
            .copied()
            .filter(|&numbers| list.rule(numbers).owners.contains(&node));
        // A list becomes current only when every bucket can be read from it. So if this node is a
        // bucket's only owner in the current list, the bucket was created after the list, and no
        // source for it exists.
        let owned_buckets =
            owned_buckets.filter(|&numbers| is_next_list || list.rule(numbers).owners.len() > 1);
        let needs = owned_buckets.map(|numbers| {
            let count = if is_next_list {
                self.current.rule(numbers).merge
            } else {
                1
            };
            self.need(numbers, count)
        });
        self.sources_with(list, needs.collect())
    }

    fn need(&self, numbers: BucketNumbers, count: usize) -> Need {
        let owners = self.current.rule(numbers).owners.iter().copied();
        Need {
            owners: owners
                .filter(|&owner| self.current.is_synced(owner))
                .collect(),
            count,
        }
    }

    fn sources_with(&self, list: &List, needs: BTreeSet<Need>) -> Sources {
        Sources {
            target_list: list.since,
            source_list: self.current.since,
            epoch: self.epoch,
            needs: needs.into_iter().collect(),
        }
    }
}
