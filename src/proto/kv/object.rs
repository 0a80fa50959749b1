//! An object is what one key holds. [`apply`] is its read-modify-write as a pure function, and
//! [`merge`] combines the copies of two replicas. The crate `kv` calls them, and `store` writes the
//! result to disk.
//!
//! A *sibling* is one of a key's concurrent values, and its *dot* identifies the write that created
//! it. The object's *context* is the set of dots that it has seen. Invariants: the context covers
//! every sibling's dot; no two siblings share a dot; a last-write-wins (`lww`) object has at most
//! one sibling.
//!
//! Source: Almeida et al. 2014 (dotted version vector sets).

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::map::AddNotePolicy;
use super::map::patch::Patch;
use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::key::IndexKey;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::OpId;
use ringfort_base::limits::{CONTENT_TYPE_BYTES_MAX, IDEMPOTENCY_KEY_TTL};
use ringfort_base::{checksum, codec, time};

pub mod apply;
pub mod coding;
pub mod merge;
pub mod restored;
#[cfg(test)]
mod tests;
pub mod verified;

/// The version of an object's stored format.
const VERSION: u8 = 1;

/// A hybrid logical clock (HLC) timestamp: milliseconds of the cluster's shared wall time in the
/// upper 48 bits, and a counter in the lower 16. It decides the winner among `lww` values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp(pub u64);

impl Stamp {
    /// A timestamp that is at least the wall clock and is later than `previous`, so that it never
    /// contradicts causality.
    pub fn after(wall_ms: u64, previous: Option<Self>) -> Self {
        let wall = Self(wall_ms << 16);
        previous.map_or(wall, |previous| {
            wall.max(Self(previous.0.saturating_add(1)))
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a content type has {CONTENT_TYPE_BYTES_MAX} bytes at most, all of them printable ASCII")]
pub struct BadContentType;

/// Checks that a content type is valid in an HTTP header. Reads return it in a header, whichever
/// protocol wrote the value.
pub fn check_content_type(content_type: &str) -> Result<(), BadContentType> {
    let printable = content_type
        .bytes()
        .all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
    if printable && content_type.len() <= CONTENT_TYPE_BYTES_MAX {
        Ok(())
    } else {
        Err(BadContentType)
    }
}

/// A value with its type, or the tombstone of a deleted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Value {
        /// `Content-Type` as sent, or empty, followed by the value's `Content-Encoding`: see
        /// [`coding`].
        content_type: String,
        body: Blob,
    },
    /// The value is deleted. The tombstone is kept so that a replica that missed the deletion
    /// cannot bring the value back.
    Tombstone,
}

/// One of the values that are concurrent for a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    /// The write that created it.
    pub dot: Dot,
    /// The HLC timestamp of that write.
    pub stamp: Stamp,
    /// The wall time from which it counts as deleted.
    pub expires_ms: Option<u64>,
    pub content: Content,
}

/// A deduplication record: an operation that was applied to this object and must not be applied
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupRecord {
    pub id: OpId,
    /// The write that applied the operation. If two replicas applied the same operation, there are
    /// two records whose dots have different actors.
    pub dot: Dot,
    pub stamp: Stamp,
    /// A digest of the request, to detect a client that reuses the id for another request.
    pub digest: u64,
    /// When the record expires, by the steady (monotonic) clock of the node that holds the object.
    /// See [`Object::convert_op_expiry`].
    pub until_ms: u64,
    /// The context that the client got back. Set only if the client sent an `Idempotency-Key`.
    pub client_context: Option<Context>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Object {
    /// Covers the siblings and every write that they replaced.
    pub context: Context,
    /// The concurrent values, in the order of their dots.
    pub siblings: Vec<Sibling>,
    /// The deduplication records of recent operations.
    pub ops: Vec<DedupRecord>,
}

impl Sibling {
    /// The value with its content type, unless deleted or expired at `now_ms`.
    pub fn live_value(&self, now_ms: u64) -> Option<(&str, &Blob)> {
        match &self.content {
            Content::Value { content_type, body }
                if self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms) =>
            {
                Some((coding::split(content_type).0, body))
            }
            Content::Value { .. } | Content::Tombstone => None,
        }
    }

    /// The value's `Content-Encoding`, or empty.
    pub fn coding(&self) -> &str {
        match &self.content {
            Content::Value { content_type, .. } => coding::split(content_type).1,
            Content::Tombstone => "",
        }
    }

    /// When the sibling was written, by the cluster's shared wall time.
    pub fn written_ms(&self) -> u64 {
        self.stamp.0 >> 16
    }
}

impl Object {
    /// The siblings that are readable at `now_ms`. Without any, the key does not exist.
    pub fn live_siblings(&self, now_ms: u64) -> impl Iterator<Item = &Sibling> {
        self.siblings
            .iter()
            .filter(move |sibling| sibling.live_value(now_ms).is_some())
    }

    /// The total bytes of the readable values, and the time at which the latest of them was
    /// written.
    pub fn size_and_modified_ms(&self, now_ms: u64) -> (u64, u64) {
        let values = self.siblings.iter().filter_map(|sibling| {
            Some((
                sibling.live_value(now_ms)?.1.0.len() as u64,
                sibling.written_ms(),
            ))
        });
        values.fold((0, 0), |(size, last_ms), (value_size, at_ms)| {
            (size + value_size, last_ms.max(at_ms))
        })
    }

    /// Identifies the values that are readable at `now_ms`, so both a write and an expiry change
    /// it.
    pub fn etag(&self, now_ms: u64) -> String {
        let mut bytes = SmallVec::<u8, 24>::with_capacity(self.siblings.len() * 24);
        for Sibling { dot, .. } in self.live_siblings(now_ms) {
            bytes.extend_from_slice_copy(&dot.actor.node.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.actor.incarnation.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.counter.to_le_bytes());
        }
        ["\"", &codec::hex(&checksum::sha256_16(&[&bytes])), "\""].concat()
    }

    /// Converts the expiry times of the deduplication records from the sender's steady clock to
    /// this node's.
    pub fn convert_op_expiry(&mut self, sender_now_ms: u64, local_now_ms: u64) {
        for op in &mut self.ops {
            op.until_ms = op
                .until_ms
                .saturating_sub(sender_now_ms)
                .saturating_add(local_now_ms);
        }
    }

    fn has_sibling(&self, dot: Dot) -> bool {
        self.siblings.iter().any(|sibling| sibling.dot == dot)
    }

    /// The highest timestamp of the siblings, and its dot: the winner in an `lww` bucket.
    pub fn highest_version(&self) -> Option<(Stamp, Dot)> {
        self.siblings
            .iter()
            .map(|sibling| (sibling.stamp, sibling.dot))
            .max()
    }

    /// The timestamp that new versions must exceed after this object is purged. The deduplication
    /// records count too, because a strongly consistent key stores the timestamp of its deletion
    /// only there.
    pub fn highest_stamp(&self) -> Option<Stamp> {
        self.siblings
            .iter()
            .map(|sibling| sibling.stamp)
            .chain(self.ops.iter().map(|op| op.stamp))
            .max()
    }

    /// A hash by which replicas compare their copies of a key. It covers the context and the
    /// values, but not the deduplication records.
    pub fn fingerprint(&self) -> u64 {
        let values: SmallVec<_, 3> = self
            .siblings
            .iter()
            .map(|sibling| (sibling.dot, sibling.stamp, sibling.expires_ms))
            .collect();
        let hashed_parts = (&self.context, values);

        // Each write computes this, so the usual case does not allocate.
        match postcard::to_slice(&hashed_parts, &mut [0; 256]) {
            Ok(bytes) => xxh3_64(bytes),
            Err(_too_long) => xxh3_64(&postcard::to_vec(&hashed_parts).unwrap_or_default()),
        }
    }

    /// The stored form. Its checksum also covers `key`.
    pub fn encode(&self, key: &IndexKey) -> Vec<u8> {
        codec::seal_with_capacity(VERSION, key.as_bytes(), self, self.approx_size())
    }

    /// A generous estimate of its size in memory and on disk.
    pub fn approx_size(&self) -> usize {
        let values = self.siblings.iter().map(|sibling| match &sibling.content {
            Content::Value { body, content_type } => body.0.len() + content_type.len(),
            Content::Tombstone => 0,
        });
        128 + values.map(|bytes| bytes + 64).sum::<usize>() + 64 * self.ops.len()
    }

    /// Fails if the bytes are corrupt or were written for another key.
    pub fn decode(key: &IndexKey, bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, key.as_bytes(), bytes)
    }
}

/// The change that a client requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Put {
        /// The content type and coding, as in [`Content::Value`].
        content_type: String,
        body: Blob,
        /// The time to live, counted from the write.
        ttl_ms: Option<u64>,
    },
    /// Removes the values that the write's context covers, or everything in an `lww` bucket.
    Delete,
    /// Changes fields of a JSON object. Only for a `map` bucket, including its strongly consistent
    /// fields.
    Patch(Patch),
}

impl Action {
    pub fn ttl_ms(&self) -> Option<u64> {
        match self {
            Self::Put { ttl_ms, .. } | Self::Patch(Patch { ttl_ms, .. }) => *ttl_ms,
            Self::Delete => None,
        }
    }

    /// Sets the time to live, unless this is a deletion.
    #[must_use]
    pub fn with_ttl(self, ttl_ms: Option<u64>) -> Self {
        match self {
            Self::Put {
                content_type, body, ..
            } => Self::Put {
                content_type,
                body,
                ttl_ms,
            },
            Self::Patch(patch) => Self::Patch(Patch { ttl_ms, ..patch }),
            Self::Delete => Self::Delete,
        }
    }
}

/// A precondition on the stored value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    None,
    /// `If-None-Match: *`: the key has no value.
    Absent,
    /// `If-Match`: one of these ETags matches. `*` matches any value.
    MatchesEtag(Vec<String>),
    /// Requires every version of the key to have a lower timestamp than this. The new version gets
    /// this timestamp, unless the key is strongly consistent. Used only once the cluster's data
    /// format level is at least 4.
    OlderThan(Stamp),
}

/// Which of the stored values a write replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// The context of the client's earlier read. Values written since stay as siblings. `None`
    /// means the same as `Current`.
    ReadContext(Option<Context>),
    /// The client sent no context, so the write replaces all current values.
    Current,
}

/// One operation on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    pub kind: Kind,
    pub action: Action,
    /// Which earlier values the write replaces.
    pub basis: Basis,
    pub condition: Condition,
    pub op_id: OpId,
    /// Whether `op` comes from an `Idempotency-Key`.
    pub has_idempotency_key: bool,
    /// When the operation's deduplication record expires, by the node's steady clock. With `None`,
    /// no record is stored.
    pub dedup_until_ms: Option<u64>,
}

impl Update {
    /// Declares that no node applies this operation a second time, so the object needs no
    /// deduplication record for its random id. On a busy key, those records would take as many
    /// bytes as a small value, in every message and on disk. A deletion keeps its record, because
    /// the record also delays the purge of its tombstone.
    pub fn mark_as_never_repeated(&mut self) {
        if !self.has_idempotency_key && self.action != Action::Delete {
            self.dedup_until_ms = None;
        }
    }
}

/// The actor, counter and time for the version that a write is about to create.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewVersion {
    pub actor: Actor,
    /// The next write number of this actor in this partition.
    pub counter: u64,
    /// The cluster's shared time, from which the write's timestamp is derived.
    pub stamp_ms: u64,
    /// The predetermined timestamp of an `lww` write that [has read a
    /// quorum](crate::kv::quorum::write::PreWriteRead). The write loses to a higher version that
    /// has arrived since.
    pub fixed_stamp: Option<Stamp>,
    /// This node's clock, by which values expire.
    pub now_ms: u64,
    /// How far `now_ms` is behind the clocks of most other nodes. A time to live is extended by
    /// this much.
    pub clock_lag_ms: u64,
    /// The highest timestamp of the tombstones that this node has purged (`proto::cluster::purge`).
    /// A write to an empty key gets a higher timestamp, because a purged tombstone may reappear
    /// briefly and must not win.
    pub highest_purged: Option<Stamp>,
    pub dedup_clock: DedupClock,
    pub add_notes: AddNotePolicy,
}

/// Decides which deduplication records are still valid. It uses the node's steady clock, because a
/// jump of the wall clock could make a retry apply twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DedupClock {
    pub now_ms: u64,
    /// The node has just started, and its previous run may have had another steady clock. All
    /// deduplication records then count as valid, so that no retry applies twice. Records that are
    /// valid only for this reason do not count towards the limit on idempotency keys.
    pub has_just_started: bool,
}

impl DedupClock {
    /// Whether the record has not expired. An expiry time further away than the longest lifetime
    /// counts as expired, because it came from a clock that was far ahead.
    pub fn is_unexpired(self, record: &DedupRecord) -> bool {
        let latest_expiry_ms = self
            .now_ms
            .saturating_add(time::millis(IDEMPOTENCY_KEY_TTL));
        self.now_ms < record.until_ms && record.until_ms <= latest_expiry_ms
    }

    /// Whether the record is still valid, so that its operation must not be applied again.
    pub fn still_deduplicates(self, record: &DedupRecord) -> bool {
        self.has_just_started || self.is_unexpired(record)
    }
}
