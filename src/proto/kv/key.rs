//! Validates user keys and bucket names. Also defines `IndexKey`, the key under which a node's
//! storage engine stores an object. Despite its name, `IndexKey` is unrelated to secondary indexes.
//!
//! ```text
//! index key = [partition: u8][bucket: u32 big-endian][key: 1 to 1024 bytes]
//! ```

use smallvec::SmallVec;

use crate::kv::partition::partition_of;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{BUCKET_NAME_BYTES_MAX, KEY_BYTES_MAX};

/// A key of 1 to 1024 arbitrary bytes. It is opaque, and is never used as a file path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Vec<u8>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the key is empty; a key has 1 to {KEY_BYTES_MAX} bytes")]
    Empty,
    #[error("the key has {len} bytes; a key has 1 to {KEY_BYTES_MAX}")]
    TooLong { len: usize },
    #[error(
        "a bucket's name has 1 to {BUCKET_NAME_BYTES_MAX} characters a-z 0-9 . _ - and begins with a letter or digit"
    )]
    InvalidBucketName,
}

impl Key {
    pub fn new(bytes: Vec<u8>) -> Result<Self, KeyError> {
        match bytes.len() {
            0 => Err(KeyError::Empty),
            len if len > KEY_BYTES_MAX => Err(KeyError::TooLong { len }),
            _ => Ok(Self(bytes)),
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn as_text(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok()
    }
}

/// A bucket's name must match `[a-z0-9][a-z0-9._-]{0,62}`.
pub fn check_bucket_name(name: &str) -> Result<(), KeyError> {
    let is_lower_or_digit =
        |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    let is_valid = name.len() <= BUCKET_NAME_BYTES_MAX
        && name.starts_with(is_lower_or_digit)
        && name
            .chars()
            .all(|character| is_lower_or_digit(character) || matches!(character, '.' | '_' | '-'));
    if is_valid {
        Ok(())
    } else {
        Err(KeyError::InvalidBucketName)
    }
}

/// Whether this bucket is for the cluster's internal use. Client requests cannot name such a
/// bucket.
pub fn is_internal_bucket(name: &str) -> bool {
    name.starts_with('~')
}

/// The key of an object in the node's storage engine. The partition comes first, so that each
/// partition is one contiguous range of keys.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexKey(SmallVec<u8, 32>);

impl Clone for IndexKey {
    /// Copies the bytes in bulk. The derived `clone` would copy them one by one, which is slower.
    fn clone(&self) -> Self {
        Self(SmallVec::from(self.0.as_slice()))
    }
}

pub const INDEX_KEY_PREFIX_BYTES: usize = 5;

impl IndexKey {
    pub fn new(bucket: BucketId, key: &Key) -> Self {
        Self::in_partition(partition_of(bucket, key.as_bytes()), bucket, key.as_bytes())
    }

    /// Builds an index key in the given partition, for use as a bound of a range scan. `key` may be
    /// empty.
    pub fn in_partition(partition: PartitionId, bucket: BucketId, key: &[u8]) -> Self {
        let mut bytes = SmallVec::with_capacity(INDEX_KEY_PREFIX_BYTES + key.len());
        bytes.push(partition.0);
        bytes.extend_from_slice_copy(&bucket.0.to_be_bytes());
        bytes.extend_from_slice_copy(key);
        Self(bytes)
    }

    /// Validates bytes from disk. `None` if the length is wrong or the key does not hash to the
    /// partition.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (prefix, key) = bytes.split_first_chunk::<INDEX_KEY_PREFIX_BYTES>()?;
        let [partition, b0, b1, b2, b3] = *prefix;
        let bucket = BucketId(u32::from_be_bytes([b0, b1, b2, b3]));
        let has_valid_length = !key.is_empty() && key.len() <= KEY_BYTES_MAX;
        (has_valid_length && partition_of(bucket, key).0 == partition)
            .then(|| Self(SmallVec::from(bytes)))
    }

    /// Wraps an index key that this node validated before storing it. Checking the partition again
    /// would need a hash of the key, which would double the cost of processing the key.
    pub fn from_validated(bytes: &[u8]) -> Self {
        Self(SmallVec::from(bytes))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn partition(&self) -> PartitionId {
        PartitionId(self.0.first().copied().unwrap_or_default())
    }

    pub fn bucket(&self) -> BucketId {
        Self::bucket_of(&self.0)
    }

    /// Extracts the bucket id from the raw bytes of an index key.
    pub fn bucket_of(index_key: &[u8]) -> BucketId {
        let bytes = index_key
            .get(1..INDEX_KEY_PREFIX_BYTES)
            .and_then(|bytes| bytes.try_into().ok())
            .unwrap_or_default();
        BucketId(u32::from_be_bytes(bytes))
    }

    pub fn user_key(&self) -> &[u8] {
        self.0.get(INDEX_KEY_PREFIX_BYTES..).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::{IndexKey, Key, KeyError, check_bucket_name};
    use ringfort_base::id::BucketId;

    #[test]
    fn a_key_may_contain_any_bytes_but_has_a_length_limit() {
        assert_eq!(Key::new(vec![]), Err(KeyError::Empty));
        assert_eq!(
            Key::new(vec![0; 1025]),
            Err(KeyError::TooLong { len: 1025 })
        );
        for valid_key in [&b"\0"[..], b"\xff", b"../../etc/passwd", &[7; 1024]] {
            assert!(Key::new(valid_key.to_vec()).is_ok());
        }
    }

    #[test]
    fn bucket_names_follow_their_pattern() {
        for valid_name in ["a", "0", "a.b_c-d", &"x".repeat(63)] {
            assert_eq!(check_bucket_name(valid_name), Ok(()), "{valid_name}");
        }
        for invalid_name in ["", "A", "-a", ".a", "a/b", "a b", "ä", &"x".repeat(64)] {
            assert_eq!(
                check_bucket_name(invalid_name),
                Err(KeyError::InvalidBucketName),
                "{invalid_name}"
            );
        }
    }

    #[test]
    fn an_index_key_round_trips_and_a_wrong_partition_is_rejected() {
        let key = IndexKey::new(BucketId(258), &Key::new(b"EDDF".to_vec()).unwrap());
        assert_eq!(
            (key.bucket(), key.user_key()),
            (BucketId(258), &b"EDDF"[..])
        );
        assert_eq!(IndexKey::parse(key.as_bytes()), Some(key.clone()));
        let mut corrupted_key = key.as_bytes().to_vec();
        corrupted_key[0] ^= 1;
        assert_eq!(
            IndexKey::parse(&corrupted_key),
            None,
            "filed under a partition that is not its own"
        );
        assert_eq!(IndexKey::parse(&corrupted_key[..5]), None);
    }
}
