//! Decides which owners, and how many of them, a node must merge before it counts as synced.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, List};
use crate::cluster::ring::numbers::{BucketNumbers, distinct};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// What a node must merge to become synced in one list of a partition.
///
/// A merge counts only if its source was listed here at the time, and only for the same two lists.
/// An owner that was merged for a future list may have become synced in it only later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// The list to become synced in.
    pub since: u64,
    /// The list of the sources.
    pub from_list: u64,
    /// The partition's current epoch, which a source must have adopted.
    pub epoch: u64,
    /// The distinct needs of all buckets.
    pub needs: Vec<Need>,
}

/// Requires merging `count` of these owners.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    /// Synced owners of the old list, in order of preference.
    pub of: Vec<NodeId>,
    pub count: usize,
}

impl Sources {
    /// Whether having merged from these makes the node synced.
    pub fn enough(&self, merged: &BTreeSet<NodeId>) -> bool {
        self.needs
            .iter()
            .all(|need| need.of.iter().filter(|node| merged.contains(node)).count() >= need.count)
    }

    /// The distinct sources, in order of preference.
    pub fn from(&self) -> Vec<NodeId> {
        let mut from = Vec::new();
        for node in self.needs.iter().flat_map(|need| &need.of) {
            if !from.contains(node) {
                from.push(*node);
            }
        }
        from
    }
}

impl Assignment {
    /// What this node must merge for each list in which it is not synced, the current list first.
    /// The node itself counts as merged once it has adopted the epoch.
    ///
    /// For the current list one synced owner is enough: it has everything acked before the list,
    /// and later acked writes are on W of its owners. The next list needs N-W+1 owners of the
    /// current one: each acked write is on W of them, and each of those took it before it adopted
    /// the transition.
    pub fn sources(&self, node: NodeId, numbers: &[BucketNumbers]) -> Vec<Sources> {
        let is_unsynced_owner = |list: &&List| list.owners.contains(&node) && !list.is_synced(node);
        self.lists()
            .filter(is_unsynced_owner)
            .map(|list| self.sources_for(list, node, &distinct(numbers)))
            .collect()
    }

    /// What a node that lost acked data must merge before it serves again: N-W+1 *other* owners,
    /// after the layout has marked it [`lost`](crate::cluster::ring::layout::Layout::lost). Unlike
    /// for a new owner, one is not enough, because a write may have been only on this node and W-1
    /// others. With fewer others it merges all of them: a write that one owner acked alone can be
    /// lost with that owner.
    pub fn refill(&self, node: NodeId, numbers: &[BucketNumbers]) -> Sources {
        let numbers = distinct(numbers);
        let owned_buckets = numbers
            .into_iter()
            .filter(|&numbers| self.is_owner(node, numbers));
        let needs = owned_buckets.map(|numbers| {
            let rule = self.now.rule(numbers);
            let others = rule.owners.iter().filter(|&&owner| owner != node).count();
            let count = if Mutant::RefillFromOneOwner.is_on() {
                1
            } else {
                rule.merge
            };
            let mut need = self.need(numbers, count.min(others));
            need.of.retain(|&owner| owner != node);
            need
        });

        let list = if self.now.owners.contains(&node) {
            &self.now
        } else {
            self.target()
        };
        self.sources_with(list, needs.collect())
    }

    /// What is left to merge if [`refill`](Self::refill) can never end, because its sources are
    /// removed or need a refill themselves. `None` if it can end. These copies may lack acked
    /// writes, so an operator must accept that loss.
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
            let rule = self.now.rule(numbers);
            let others = || rule.owners.iter().copied().filter(|&owner| owner != node);
            let members = || others().filter(|&owner| is_member(owner));

            // One synced owner can sync all that are not lost.
            let has_synced = members().any(|owner| self.now.is_synced(owner));
            let can_sync = members()
                .filter(|&owner| has_synced && !is_lost(owner))
                .count();
            is_blocked |= can_sync < rule.merge.min(others().count());

            let of: Vec<_> = members()
                .filter(|&owner| self.now.is_synced(owner) || is_lost(owner))
                .collect();
            needs.insert(Need {
                count: of.len(),
                of,
            });
        }

        is_blocked.then(|| Sources {
            needs: needs.into_iter().collect(),
            ..self.refill(node, numbers)
        })
    }

    /// Whether the sources of [`refill`](Self::refill) hold every acked write of a bucket, so that
    /// the node can drop its own copy first without loss.
    pub fn is_elsewhere(&self, node: NodeId, numbers: BucketNumbers) -> bool {
        let rule = self.now.rule(numbers);
        rule.owners
            .iter()
            .filter(|&&owner| owner != node && self.now.is_synced(owner))
            .count()
            >= rule.merge
    }

    /// Whether a source sends a bucket's data to a node: the node owns the bucket in either list,
    /// and the source owns it in the current one. To own any other bucket the node needs another
    /// transition, and merges again then.
    pub fn gives(&self, source: NodeId, to: NodeId, numbers: BucketNumbers) -> bool {
        self.now.rule(numbers).owners.contains(&source) && self.is_owner(to, numbers)
    }

    /// Whether both nodes own a bucket in the current list, and so should hold the same data.
    pub fn shares(&self, one: NodeId, other: NodeId, numbers: BucketNumbers) -> bool {
        let owners = self.now.rule(numbers).owners;
        one != other && owners.contains(&one) && owners.contains(&other)
    }

    fn sources_for(&self, list: &List, node: NodeId, numbers: &[BucketNumbers]) -> Sources {
        let is_next_list = list.since != self.now.since;
        let owned_buckets = numbers
            .iter()
            .copied()
            .filter(|&numbers| list.rule(numbers).owners.contains(&node));
        // A list becomes current only when each bucket can be read from it. So a bucket that has no
        // other owner there is younger than the list, and nobody could ever be its source.
        let owned_buckets =
            owned_buckets.filter(|&numbers| is_next_list || list.rule(numbers).owners.len() > 1);
        let needs = owned_buckets.map(|numbers| {
            let count = if is_next_list {
                self.now.rule(numbers).merge
            } else {
                1
            };
            self.need(numbers, count)
        });
        self.sources_with(list, needs.collect())
    }

    fn need(&self, numbers: BucketNumbers, count: usize) -> Need {
        let owners = self.now.rule(numbers).owners.iter().copied();
        Need {
            of: owners.filter(|&owner| self.now.is_synced(owner)).collect(),
            count,
        }
    }

    fn sources_with(&self, list: &List, needs: BTreeSet<Need>) -> Sources {
        Sources {
            since: list.since,
            from_list: self.now.since,
            epoch: self.epoch,
            needs: needs.into_iter().collect(),
        }
    }
}
