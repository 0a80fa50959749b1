//! Summarises a node's copy of a partition. For each bucket, the summary holds a Merkle tree, a key
//! count and a byte count. All of these are sums over the stored objects: the tree combines hashes
//! by wrapping addition. So a write just subtracts the old object's contribution (its
//! [`Footprint`]) and adds the new object's.

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::{self, BucketTree, Tree};
use crate::cluster::purge::PurgeEligibility;
use crate::kv::bucket::BucketSize;
use crate::kv::object::{Object, verified};
use crate::kv::strong::outbox;
use ringfort_base::codec::DecodeError;
use ringfort_base::id::BucketId;

/// The maximum number of buckets per partition that store their Merkle leaves (2 KiB per bucket).
/// The other buckets store only their Merkle root.
pub const TREES_MAX: usize = 8;

/// What one object contributes to the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    pub fingerprint: u64,
    pub value_bytes: u64,
    has_value: bool,
    has_outbox: bool,
    /// The earliest time at which the object can be purged (deleted from disk) as a tombstone.
    /// `None` if the object cannot become purgeable without another write.
    pub purge_eligibility: Option<PurgeEligibility>,
}

impl Footprint {
    pub fn of(object: &Object) -> Self {
        Self {
            fingerprint: object.fingerprint(),
            value_bytes: object.size_and_modified_ms(0).0,
            has_value: object.live_siblings(0).next().is_some(),
            has_outbox: outbox::has_entries(object),
            purge_eligibility: PurgeEligibility::of(object),
        }
    }

    /// Computes the footprint of an encoded object whose checksum has already been verified.
    pub fn of_verified_bytes(encoded_object: &[u8]) -> Result<Self, DecodeError> {
        let (object_without_values, value_bytes) = verified::decode_without_values(encoded_object)?;
        Ok(Self {
            value_bytes,
            ..Self::of(&object_without_values)
        })
    }
}

/// The sums over the objects of one bucket in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BucketTotals {
    pub merkle_root: u64,
    /// The number of keys, including tombstones.
    pub keys: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
    /// The number of keys that have a value, and the total size of their values. An expired value
    /// counts until it is purged.
    pub live_size: BucketSize,
    /// The number of strongly consistent keys with a non-empty outbox. A key's outbox holds the
    /// versions that have not been written to a change log yet.
    pub keys_with_outbox: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct BucketSummary {
    id: BucketId,
    totals: BucketTotals,
    tree: Option<Tree>,
}

/// The summary of one partition, sorted by bucket. A bucket without keys has no entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartitionSummary(Vec<BucketSummary>);

impl PartitionSummary {
    /// Records that the object under `key` has changed. `old` is `None` for a new object, and `new`
    /// is `None` for a removed object.
    pub fn record_change(
        &mut self,
        bucket: BucketId,
        key: &[u8],
        old: Option<Footprint>,
        new: Option<Footprint>,
    ) {
        let index = self.search_bucket(bucket).unwrap_or_else(|index| {
            self.make_room_for_tree();
            self.0.insert(
                index,
                BucketSummary {
                    id: bucket,
                    totals: BucketTotals::default(),
                    tree: Some(Tree::default()),
                },
            );
            index
        });
        let Some(BucketSummary { totals, tree, .. }) = self.0.get_mut(index) else {
            return;
        };

        let hash_of = |footprint: Option<Footprint>| {
            footprint.map_or(0, |footprint| {
                merkle::entry_hash(key, footprint.fingerprint)
            })
        };
        let hash_delta = hash_of(new).wrapping_sub(hash_of(old));
        totals.merkle_root = totals.merkle_root.wrapping_add(hash_delta);
        if let Some(tree) = tree {
            tree.add_to_leaf(key, hash_delta);
        }

        let update_total = |total: &mut u64, amount_of: &dyn Fn(Footprint) -> u64| {
            *total = (*total + new.map_or(0, amount_of)).saturating_sub(old.map_or(0, amount_of));
        };
        update_total(&mut totals.keys, &|_| 1);
        update_total(&mut totals.bytes, &|footprint| {
            key.len() as u64 + footprint.value_bytes
        });
        update_total(&mut totals.live_size.keys, &|footprint| {
            footprint.has_value.into()
        });
        update_total(&mut totals.live_size.bytes, &|footprint| {
            footprint.value_bytes
        });
        update_total(&mut totals.keys_with_outbox, &|footprint| {
            footprint.has_outbox.into()
        });

        if totals.keys == 0 {
            self.0.remove(index);
        }
    }

    fn search_bucket(&self, bucket: BucketId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&bucket, |entry| entry.id)
    }

    /// If [`TREES_MAX`] buckets already store Merkle leaves, drops the leaves of the smallest one.
    /// Comparing the replicas of a bucket without leaves takes a full scan, which is cheapest for
    /// the smallest bucket. If the bucket later grows, the daily scrub rebuilds its leaves.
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

    pub fn retain(&mut self, should_keep: impl Fn(BucketId) -> bool) {
        self.0.retain(|entry| should_keep(entry.id));
    }

    pub fn bucket_totals(&self, bucket: BucketId) -> BucketTotals {
        self.search_bucket(bucket)
            .ok()
            .and_then(|index| self.0.get(index))
            .map(|entry| entry.totals)
            .unwrap_or_default()
    }

    pub fn buckets(&self) -> impl Iterator<Item = (BucketId, BucketTotals)> {
        self.0.iter().map(|entry| (entry.id, entry.totals))
    }

    /// Adds up the totals of the selected buckets.
    pub fn totals(&self, is_bucket_selected: impl Fn(BucketId) -> bool) -> BucketTotals {
        let mut sum = BucketTotals::default();
        for BucketSummary { totals, .. } in
            self.0.iter().filter(|entry| is_bucket_selected(entry.id))
        {
            sum.merkle_root = sum.merkle_root.wrapping_add(totals.merkle_root);
            sum.keys += totals.keys;
            sum.bytes += totals.bytes;
            sum.live_size.add(totals.live_size);
            sum.keys_with_outbox += totals.keys_with_outbox;
        }
        sum
    }

    pub fn trees(&self, is_bucket_selected: impl Fn(BucketId) -> bool) -> Vec<BucketTree> {
        let buckets = self.0.iter().filter(|entry| is_bucket_selected(entry.id));
        buckets
            .map(|entry| BucketTree {
                bucket: entry.id,
                root: entry.totals.merkle_root,
                leaves: entry.tree.clone(),
            })
            .collect()
    }

    /// Whether both summaries describe the same objects in the selected buckets. It does not matter
    /// which buckets store their leaves.
    pub fn agrees_with(&self, other: &Self, is_bucket_selected: impl Fn(BucketId) -> bool) -> bool {
        let is_selected = |(id, _): &(BucketId, BucketTotals)| is_bucket_selected(*id);
        self.buckets()
            .filter(is_selected)
            .eq(other.buckets().filter(is_selected))
            && merkle::Difference::between(
                &self.trees(&is_bucket_selected),
                &other.trees(&is_bucket_selected),
            )
            .is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_buckets_keep_their_roots_and_the_largest_keeps_its_leaves() {
        let mut summary = PartitionSummary::default();
        for id in 0..1000 {
            let value_bytes = if id == 3 { 99 } else { 1 };
            let footprint = Footprint {
                value_bytes,
                ..Footprint::of(&Object::default())
            };
            summary.record_change(BucketId(id), b"key", None, Some(footprint));
        }

        let trees = summary.trees(|_| true);
        assert_eq!(trees.iter().filter(|tree| tree.root != 0).count(), 1000);
        assert_eq!(
            trees.iter().filter(|tree| tree.leaves.is_some()).count(),
            TREES_MAX
        );
        assert!(trees[3].leaves.is_some());
    }
}
