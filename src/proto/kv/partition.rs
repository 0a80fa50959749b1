//! Maps a key to its partition. [`crate::cluster::ring`] maps a partition to its owners, the nodes
//! that store it.

use crate::kv::bucket::{CHANGE_LOG_BIT, COLOCATED_BIT, PartitionBy};
use ringfort_base::checksum;
use ringfort_base::id::{BucketId, PartitionId};

/// The partition of a key, which is normally the first byte of the SHA-256 hash of the bucket id
/// and the key. There are two exceptions:
/// - With [`PartitionBy::Prefix`], only the part of the key before the first `/` is hashed.
/// - In change logs and colocated buckets, the last byte of the key is the partition.
///
/// A colocated bucket is an internal bucket that stores each key in the same partition as a related
/// key of another bucket.
///
/// Source: consistent hashing with fixed equal slices, DeCandia 2007 §6.2 strategy 3.
pub fn partition_of(bucket: BucketId, key: &[u8]) -> PartitionId {
    if bucket.0 & (CHANGE_LOG_BIT | COLOCATED_BIT) != 0 {
        return PartitionId(key.last().copied().unwrap_or_default());
    }
    let [top_byte, ..] = ring_position(bucket, key).to_be_bytes();
    PartitionId(top_byte)
}

/// The partition that all keys with this `prefix` share. `None` if they may be in different
/// partitions.
pub fn partition_of_prefix(bucket: BucketId, prefix: &[u8]) -> Option<PartitionId> {
    (PartitionBy::of_bucket(bucket) == PartitionBy::Prefix && prefix.contains(&b'/'))
        .then(|| partition_of(bucket, prefix))
}

/// A key's position on the consistent hash ring. Its top byte is the partition, except in change
/// logs and colocated buckets.
pub fn ring_position(bucket: BucketId, key: &[u8]) -> u64 {
    match PartitionBy::of_bucket(bucket) {
        PartitionBy::Key => key_hash(bucket, key),
        PartitionBy::Prefix => key_hash(
            bucket,
            key.split(|byte| *byte == b'/').next().unwrap_or(key),
        ),
    }
}

/// Hashes a bucket id and a key. Callers also use the hash to refer to a key without revealing the
/// key.
pub fn key_hash(bucket: BucketId, key: &[u8]) -> u64 {
    let hash = u128::from_be_bytes(checksum::sha256_16(&[&bucket.0.to_be_bytes(), key]));
    u64::try_from(hash >> 64).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{PartitionBy, partition_of, partition_of_prefix};
    use ringfort_base::id::{BucketId, PartitionId};

    #[test]
    fn the_partition_of_a_key_never_changes() {
        // These values must never change, because data on disk is stored by partition.
        assert_eq!(partition_of(BucketId(1), b"EDDF"), PartitionId(123));
        assert_eq!(partition_of(BucketId(2), b""), PartitionId(67));
    }

    #[test]
    fn a_prefix_keeps_its_keys_in_one_partition() {
        let bucket = PartitionBy::Prefix.bucket_id(1);
        for key in ["m7", "m7/", "m7/2027-01-02", "m7/a/b"] {
            assert_eq!(
                partition_of(bucket, key.as_bytes()),
                PartitionId(219),
                "golden: {key}"
            );
        }

        assert_eq!(
            partition_of_prefix(bucket, b"m7/20"),
            Some(PartitionId(219))
        );
        assert_eq!(
            partition_of_prefix(bucket, b"m7"),
            None,
            "`m70/` begins so too"
        );
        assert_eq!(partition_of_prefix(BucketId(1), b"m7/"), None);
    }

    #[test]
    fn keys_spread_evenly() {
        let mut keys_per_partition = [0_u32; 256];
        for key_number in 0..25_600_u32 {
            keys_per_partition
                [usize::from(partition_of(BucketId(1), &key_number.to_be_bytes()).0)] += 1;
        }
        // Each partition should get about 100 keys. The tolerance of 50 is five standard
        // deviations.
        assert!(
            keys_per_partition
                .iter()
                .all(|key_count| (50..=150).contains(key_count)),
            "{keys_per_partition:?}"
        );
    }
}
