//! The body of a log entry: one version of one key. It is stored, so a new field needs a new
//! `VERSION`.

use serde::{Deserialize, Serialize};

use crate::kv::causal::Dot;
use crate::kv::object::{Content, Object, Sibling, Stamp};
use ringfort_base::codec::Blob;
use ringfort_base::id::OpId;

const VERSION: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A retry of the same request has the same operation id.
    Write(OpId),
    Copy,
    /// The change came from the second site, and is not sent back.
    Site,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange {
    pub key: Blob,
    pub version: Sibling,
    /// The versions that it replaced, in a bucket of siblings.
    pub replaces: Vec<(Stamp, Dot)>,
    pub cause: Cause,
    /// When it entered the log, by the wall clock.
    pub logged_ms: u64,
}

impl LoggedChange {
    /// A write to a map. It has no value, because a sink reads the record when it delivers.
    pub fn of_record(key: Blob, (stamp, dot): (Stamp, Dot), cause: Cause, logged_ms: u64) -> Self {
        let version = Sibling {
            dot,
            stamp,
            expires_ms: None,
            content: Content::Tombstone,
        };
        Self {
            key,
            version,
            replaces: Vec::new(),
            cause,
            logged_ms,
        }
    }

    /// A version of a strong key. A retry makes no second version there, so the version stands for
    /// the operation.
    pub fn of_strong(key: &[u8], version: Sibling, logged_ms: u64) -> Self {
        let op = xxhash_rust::xxh3::xxh3_128(
            &postcard::to_vec(&(version.stamp, version.dot)).unwrap_or_default(),
        );
        Self {
            key: Blob(key.to_vec().into()),
            version,
            replaces: Vec::new(),
            cause: Cause::Write(OpId(op)),
            logged_ms,
        }
    }

    /// The size of its key and value.
    pub fn bytes(&self) -> usize {
        let value_bytes = if let Content::Value { body, .. } = &self.version.content {
            body.0.len()
        } else {
            0
        };
        self.key.0.len() + value_bytes
    }

    /// Encodes the change without a checksum, because the enclosing object has one.
    pub fn encode(&self) -> Blob {
        let mut bytes = Vec::with_capacity(160 + self.bytes());
        ringfort_base::codec::append(&mut bytes, &(VERSION, self));
        Blob(bytes.into())
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, change): (u8, Self) = postcard::from_bytes(bytes).ok()?;
        (version == VERSION).then_some(change)
    }

    pub fn of(entry: &Object) -> Option<Self> {
        Self::decode(&entry.siblings.first()?.live(0)?.1.0)
    }
}
