//! The body of a change log entry: one version of one key. This is a storage format, so a new field
//! needs a new `VERSION`.

use serde::{Deserialize, Serialize};

use crate::kv::causal::Dot;
use crate::kv::object::{Content, Object, Sibling, Stamp};
use ringfort_base::codec::Blob;
use ringfort_base::id::OpId;

const VERSION: u8 = 1;

/// Why a change was logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A client wrote the key. A retry of the same request has the same operation id.
    Write(OpId),
    /// The value is not new. It was logged to give a sink, a consumer of the change log, a full
    /// copy of the bucket.
    FullCopy,
    /// The change was replicated from a linked cluster (the second site), and is not sent back.
    SecondSite,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange {
    pub key: Blob,
    pub version: Sibling,
    /// The timestamp and write id (dot) of each version that this change replaced. Used only for
    /// buckets that keep concurrent values (siblings).
    pub replaced_versions: Vec<(Stamp, Dot)>,
    pub cause: Cause,
    /// When the change was logged, by the wall clock.
    pub logged_ms: u64,
}

impl LoggedChange {
    /// Creates the change for a write to a map bucket, whose values are records of fields. The
    /// change holds only a placeholder tombstone, because the current record is read at delivery.
    pub fn for_map_write(
        key: Blob,
        (stamp, dot): (Stamp, Dot),
        cause: Cause,
        logged_ms: u64,
    ) -> Self {
        let version = Sibling {
            dot,
            stamp,
            expires_ms: None,
            content: Content::Tombstone,
        };
        Self {
            key,
            version,
            replaced_versions: Vec::new(),
            cause,
            logged_ms,
        }
    }

    /// Creates the change for a write to a strongly consistent bucket. In such a bucket even a
    /// retried request creates only one version, so a hash of the version's timestamp and dot
    /// serves as the operation id.
    pub fn for_strong_write(key: &[u8], version: Sibling, logged_ms: u64) -> Self {
        let op_id = xxhash_rust::xxh3::xxh3_128(
            &postcard::to_vec(&(version.stamp, version.dot)).unwrap_or_default(),
        );
        Self {
            key: Blob(key.to_vec().into()),
            version,
            replaced_versions: Vec::new(),
            cause: Cause::Write(OpId(op_id)),
            logged_ms,
        }
    }

    /// Returns the combined size of the key and the value.
    pub fn payload_bytes(&self) -> usize {
        let value_bytes = if let Content::Value { body, .. } = &self.version.content {
            body.0.len()
        } else {
            0
        };
        self.key.0.len() + value_bytes
    }

    /// Encodes the change without a checksum, because the entry's stored object has its own
    /// checksum.
    pub fn encode(&self) -> Blob {
        let mut bytes = Vec::with_capacity(160 + self.payload_bytes());
        ringfort_base::codec::append(&mut bytes, &(VERSION, self));
        Blob(bytes.into())
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (format_version, change): (u8, Self) = postcard::from_bytes(bytes).ok()?;
        (format_version == VERSION).then_some(change)
    }

    /// Decodes the change from the stored object of a log entry.
    pub fn from_entry(entry: &Object) -> Option<Self> {
        Self::decode(&entry.siblings.first()?.live_value(0)?.1.0)
    }
}
