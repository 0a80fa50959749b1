//! Ordered scans of a partition. A scan sees the durable objects that the index (the LSM tree that
//! stores them) held when the scan began. A scan that returns an error may have visited only some
//! of the objects.

use std::ops::{Bound, ControlFlow, Range};

use crate::disk::Disk;
use crate::gaps::Gap;
use crate::index::{END_OF_KEYS, Index, IndexError, ScanVisitor, SnapshotScan};
use crate::partition::{Store, StoreError};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

/// A raw entry of the index, whose checksum is not verified yet.
#[derive(Clone, Copy)]
pub struct RawEntry<'a> {
    pub key: &'a [u8],
    /// The encoded object with its checksum.
    pub encoded_object: &'a [u8],
}

impl RawEntry<'_> {
    /// Verifies the checksum, and returns the object's content hash.
    pub fn fingerprint(self) -> Result<u64, StoreError> {
        Ok(super::summaries::footprint(self.key, self.encoded_object)?.fingerprint)
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Visits one bucket of a partition in key order.
    pub fn scan(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.scan_snapshot_or_live(None, partition, bucket, from, visit)
    }

    /// Like [`Self::scan`], but reads from `snapshot` if there is one.
    pub fn scan_snapshot_or_live(
        &self,
        snapshot: Option<&SnapshotScan>,
        partition: PartitionId,
        bucket: BucketId,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let to_index_key = |key| key_bytes(partition, bucket, key);
        let from = match from {
            Bound::Unbounded => to_index_key(&[]),
            Bound::Included(key) => to_index_key(key),
            Bound::Excluded(key) => to_index_key(&[key, &[0]].concat()),
        };
        let to = end_of_bucket(partition, bucket);

        self.check_no_gap(partition, &from, &to)?;
        let scan_result = scan_decoded(visit, |visit| match snapshot {
            Some(snapshot_scan) => snapshot_scan(&from, &to, visit),
            None => self.shared.index.scan(&from, &to, visit),
        });
        scan_result.inspect_err(|error| self.shared.damage.record(partition, error))?;
        self.check_no_gap(partition, &from, &to)
    }

    /// Visits the key range `keys` of one bucket in a partition, in descending key order.
    pub fn scan_back(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let to_index_key = |key| key_bytes(partition, bucket, key);
        let from = to_index_key(keys.start);
        let to = to_index_key(keys.end);

        if from >= to {
            return Ok(());
        }

        self.check_no_gap(partition, &from, &to)?;
        let scan_result = scan_decoded(visit, |visit| {
            self.shared.index.scan_back(&from, &to, visit)
        });
        scan_result.inspect_err(|error| self.shared.damage.record(partition, error))?;

        self.check_no_gap(partition, &from, &to)
    }

    /// Visits one bucket's entries without decoding them, starting after the key `after`. Unlike
    /// [`Self::scan`], it does not fail on a gap (a lost key range).
    pub fn scan_bucket_raw(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        after: Option<&IndexKey>,
        visit: &mut dyn FnMut(RawEntry<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<(), StoreError> {
        let bucket_start = key_bytes(partition, bucket, &[]);
        let from = after
            .map(|after| [after.as_bytes(), &[0]].concat())
            .unwrap_or_default()
            .max(bucket_start);
        let to = end_of_bucket(partition, bucket);
        if from >= to {
            return Ok(());
        }

        let mut visit_result = Ok(());
        let scan_result = self
            .shared
            .index
            .scan(&from, &to, &mut |key, encoded_object| {
                visit(RawEntry {
                    key,
                    encoded_object,
                })
                .unwrap_or_else(|error| {
                    visit_result = Err(error);
                    ControlFlow::Break(())
                })
            });

        scan_result
            .map_err(StoreError::from)
            .and(visit_result)
            .inspect_err(|error| self.shared.damage.record(partition, error))
    }

    /// Fails if the range overlaps a gap (a range of keys that may be lost). A gap is recorded
    /// before its keys vanish, and closed after they are restored. Either event can happen during a
    /// scan, so a scan calls this both before and after it reads.
    fn check_no_gap(
        &self,
        partition: PartitionId,
        from: &[u8],
        to: &[u8],
    ) -> Result<(), StoreError> {
        if self.shared.lost_key_ranges.overlaps(from, to) {
            return Err(StoreError::Corrupt {
                detail: format!("a part of partition {partition} is lost"),
            });
        }
        Ok(())
    }

    /// Visits the surviving entries within a gap, without decoding them.
    pub fn scan_gap(&self, gap: &Gap, visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        let mut visit_if_in_gap = |key: &[u8], encoded_object: &[u8]| {
            if gap.contains(key) {
                visit(key, encoded_object)
            } else {
                ControlFlow::Continue(())
            }
        };
        Ok(self.shared.index.scan(
            &gap.key_range().start,
            &gap.key_range().end,
            &mut visit_if_in_gap,
        )?)
    }

    /// Visits a partition's entries without decoding them, for integrity checks.
    pub fn scan_partition_raw(
        &self,
        partition: PartitionId,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StoreError> {
        let scan_result =
            self.shared
                .index
                .scan(&[partition.0], &end_of_partition(partition), visit);
        scan_result
            .map_err(StoreError::from)
            .inspect_err(|error| self.shared.damage.record(partition, error))
    }
}

/// Runs an index scan and decodes each entry. Stops at the first damaged one.
fn scan_decoded(
    visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    scan: impl FnOnce(&mut ScanVisitor<'_>) -> Result<(), IndexError>,
) -> Result<(), StoreError> {
    let mut corruption_error = None;
    scan(&mut |key, bytes| {
        // The object's checksum covers its key, so the key needs no check here. Whether the key
        // hashes to its partition is checked only by the scrub (the background integrity check).
        let key = IndexKey::from_validated(key);
        match Object::decode(&key, bytes) {
            Ok(object) => visit(&key, object),
            Err(error) => {
                corruption_error = Some(StoreError::Corrupt {
                    detail: format!("key {}: {error}", key.user_key().escape_ascii()),
                });
                ControlFlow::Break(())
            }
        }
    })?;
    corruption_error.map_or(Ok(()), Err)
}

/// Encodes an index key for use as a scan bound.
fn key_bytes(partition: PartitionId, bucket: BucketId, key: &[u8]) -> Vec<u8> {
    IndexKey::in_partition(partition, bucket, key)
        .as_bytes()
        .to_vec()
}

/// The exclusive upper bound of a partition's keys.
pub(crate) fn end_of_partition(partition: PartitionId) -> Vec<u8> {
    partition
        .0
        .checked_add(1)
        .map_or_else(|| END_OF_KEYS.to_vec(), |next_id| vec![next_id])
}

/// The exclusive upper bound of a bucket's keys in a partition.
pub(crate) fn end_of_bucket(partition: PartitionId, bucket: BucketId) -> Vec<u8> {
    match bucket.0.checked_add(1) {
        Some(next_id) => key_bytes(partition, BucketId(next_id), &[]),
        None => vec![partition.0.saturating_add(1)],
    }
}
