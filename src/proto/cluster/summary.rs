//! The summary of a node's copy of a partition: for each bucket its Merkle tree and its counts. All
//! are sums, so a write subtracts the [`Footprint`] of the old object and adds that of the new one.

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::{self, BucketTree, Tree};
use crate::cluster::purge::Due;
use crate::kv::bucket::BucketSize;
use crate::kv::object::{Object, verified};
use crate::kv::strong::outbox;
use ringfort_base::codec::DecodeError;
use ringfort_base::id::BucketId;

/// Buckets of a partition that keep their leaves, at 2 KiB each. The others keep only their root.
pub const TREES_MAX: usize = 8;

/// What one object contributes to the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    pub fingerprint: u64,
    pub value_bytes: u64,
    has_value: bool,
    has_outbox: bool,
    pub due: Option<Due>,
}

impl Footprint {
    pub fn of(object: &Object) -> Self {
        Self {
            fingerprint: object.fingerprint(),
            value_bytes: object.size_and_time(0).0,
            has_value: object.live(0).next().is_some(),
            has_outbox: outbox::keeps(object),
            due: Due::of(object),
        }
    }

    /// Computes the footprint of a stored object whose checksum is verified.
    pub fn of_verified(sealed: &[u8]) -> Result<Self, DecodeError> {
        let (outline, value_bytes) = verified::outline(sealed)?;
        Ok(Self {
            value_bytes,
            ..Self::of(&outline)
        })
    }
}

/// The sums over the objects of one bucket in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Totals {
    pub root: u64,
    /// The number of keys, including tombstones.
    pub keys: u64,
    /// The bytes of keys and values.
    pub bytes: u64,
    /// An expired value counts until it is purged.
    pub size: BucketSize,
    /// Strong keys with versions that wait for a change log.
    pub outboxes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Bucket {
    id: BucketId,
    totals: Totals,
    tree: Option<Tree>,
}

/// The summary of one partition, sorted by bucket. A bucket without keys has no entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Summary(Vec<Bucket>);

impl Summary {
    /// Records that the object under an index key has changed.
    pub fn replace(
        &mut self,
        bucket: BucketId,
        key: &[u8],
        old: Option<Footprint>,
        new: Option<Footprint>,
    ) {
        let index = self.position(bucket).unwrap_or_else(|index| {
            self.make_room_for_tree();
            self.0.insert(
                index,
                Bucket {
                    id: bucket,
                    totals: Totals::default(),
                    tree: Some(Tree::default()),
                },
            );
            index
        });
        let Some(Bucket { totals, tree, .. }) = self.0.get_mut(index) else {
            return;
        };

        let entry = |footprint: Option<Footprint>| {
            footprint.map_or(0, |footprint| merkle::entry(key, footprint.fingerprint))
        };
        let delta = entry(new).wrapping_sub(entry(old));
        totals.root = totals.root.wrapping_add(delta);
        if let Some(tree) = tree {
            tree.add_to_leaf(key, delta);
        }

        let count = |total: &mut u64, part: &dyn Fn(Footprint) -> u64| {
            *total = (*total + new.map_or(0, part)).saturating_sub(old.map_or(0, part));
        };
        count(&mut totals.keys, &|_| 1);
        count(&mut totals.bytes, &|object| {
            key.len() as u64 + object.value_bytes
        });
        count(&mut totals.size.keys, &|object| object.has_value.into());
        count(&mut totals.size.bytes, &|object| object.value_bytes);
        count(&mut totals.outboxes, &|object| object.has_outbox.into());

        if totals.keys == 0 {
            self.0.remove(index);
        }
    }

    fn position(&self, bucket: BucketId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&bucket, |entry| entry.id)
    }

    /// The smallest bucket gives up its leaves, because it is the cheapest to search. If it grows,
    /// the scrub restores them.
    fn make_room_for_tree(&mut self) {
        if self.0.iter().filter(|entry| entry.tree.is_some()).count() >= TREES_MAX
            && let Some(smallest) = self
                .0
                .iter_mut()
                .filter(|entry| entry.tree.is_some())
                .min_by_key(|entry| entry.totals.bytes)
        {
            smallest.tree = None;
        }
    }

    pub fn retain(&mut self, keep: impl Fn(BucketId) -> bool) {
        self.0.retain(|entry| keep(entry.id));
    }

    pub fn bucket(&self, bucket: BucketId) -> Totals {
        self.position(bucket)
            .ok()
            .and_then(|index| self.0.get(index))
            .map(|entry| entry.totals)
            .unwrap_or_default()
    }

    pub fn buckets(&self) -> impl Iterator<Item = (BucketId, Totals)> {
        self.0.iter().map(|entry| (entry.id, entry.totals))
    }

    /// The sum of the selected buckets.
    pub fn totals(&self, selected: impl Fn(BucketId) -> bool) -> Totals {
        let mut all = Totals::default();
        for Bucket { totals, .. } in self.0.iter().filter(|entry| selected(entry.id)) {
            all.root = all.root.wrapping_add(totals.root);
            all.keys += totals.keys;
            all.bytes += totals.bytes;
            all.size.add(totals.size);
            all.outboxes += totals.outboxes;
        }
        all
    }

    pub fn trees(&self, selected: impl Fn(BucketId) -> bool) -> Vec<BucketTree> {
        let buckets = self.0.iter().filter(|entry| selected(entry.id));
        buckets
            .map(|entry| BucketTree {
                bucket: entry.id,
                root: entry.totals.root,
                leaves: entry.tree.clone(),
            })
            .collect()
    }

    /// Whether both describe the same objects in the selected buckets. They may keep the leaves of
    /// different buckets.
    pub fn agrees_with(&self, other: &Self, selected: impl Fn(BucketId) -> bool) -> bool {
        let is_selected = |(id, _): &(BucketId, Totals)| selected(*id);
        self.buckets()
            .filter(is_selected)
            .eq(other.buckets().filter(is_selected))
            && merkle::Difference::between(&self.trees(&selected), &other.trees(&selected))
                .is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_buckets_keep_their_roots_and_the_largest_keeps_its_leaves() {
        let mut summary = Summary::default();
        for id in 0..1000 {
            let value_bytes = if id == 3 { 99 } else { 1 };
            let footprint = Footprint {
                value_bytes,
                ..Footprint::of(&Object::default())
            };
            summary.replace(BucketId(id), b"key", None, Some(footprint));
        }

        let trees = summary.trees(|_| true);
        assert_eq!(trees.iter().filter(|it| it.root != 0).count(), 1000);
        assert_eq!(
            trees.iter().filter(|it| it.leaves.is_some()).count(),
            TREES_MAX
        );
        assert!(trees[3].leaves.is_some());
    }
}
