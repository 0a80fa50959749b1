//! An *object* is the stored state of one key. [`apply`] applies a write to an object, and
//! [`merge`] combines the objects of two replicas. Both are pure functions. The crate `kv` calls
//! them, and the crate `store` writes the result to disk.
//!
//! A *sibling* is one of a key's concurrent values, and its *dot* identifies the write that created
//! it. The object's *context* is the set of dots that the object has seen. The invariants are:
//! - The context covers every sibling's dot.
//! - No two siblings share a dot.
//! - In a last-write-wins (`lww`) bucket, an object has at most one sibling.
//!
//! Maps and strongly consistent keys use the list of siblings differently: see the modules
//! `kv::map` and `kv::strong::cell`.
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
const FORMAT_VERSION: u8 = 1;

/// A hybrid logical clock (HLC) timestamp. The upper 48 bits hold milliseconds of the cluster time,
/// a wall clock that the nodes share. The lower 16 bits hold a counter. In an `lww` bucket, the
/// highest timestamp wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Returns a timestamp that is at least `wall_ms` and is later than `previous`. So a write
    /// sorts after the write that it replaces, even if the clock is behind.
    pub fn after(wall_ms: u64, previous: Option<Self>) -> Self {
        let wall_stamp = Self(wall_ms << 16);
        previous.map_or(wall_stamp, |previous| {
            wall_stamp.max(Self(previous.0.saturating_add(1)))
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a content type has {CONTENT_TYPE_BYTES_MAX} bytes at most, all of them printable ASCII")]
pub struct BadContentType;

/// Checks that a content type is valid in an HTTP header. An HTTP read returns it in a header, even
/// if the value was written through another protocol.
pub fn check_content_type(content_type: &str) -> Result<(), BadContentType> {
    let is_printable = content_type
        .bytes()
        .all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
    if is_printable && content_type.len() <= CONTENT_TYPE_BYTES_MAX {
        Ok(())
    } else {
        Err(BadContentType)
    }
}

/// A value with its type, or the tombstone of a deleted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Value {
        /// The `Content-Type` that the client sent, which may be empty. Any `Content-Encoding` is
        /// appended to it: see the module `coding`.
        content_type: String,
        body: Blob,
    },
    /// The value is deleted. The tombstone is kept so that a replica that missed the deletion
    /// cannot bring the value back.
    Tombstone,
}

/// One of a key's concurrent values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    /// The write that created this sibling.
    pub dot: Dot,
    /// The HLC timestamp of that write.
    pub stamp: Stamp,
    /// The wall-clock time at which the value expires. From then on it counts as deleted.
    pub expires_ms: Option<u64>,
    pub content: Content,
}

/// A deduplication record. It remembers an applied operation, so that a retry is not applied again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupRecord {
    pub op_id: OpId,
    /// The write that applied the operation. If two replicas applied the same operation, there are
    /// two records whose dots have different actors.
    pub dot: Dot,
    pub stamp: Stamp,
    /// A digest of the request, to detect a client that reuses the id for another request.
    pub request_digest: u64,
    /// When the record expires, by the monotonic clock of the node that holds the object. See
    /// [`Object::convert_dedup_expiry`].
    pub valid_until_ms: u64,
    /// The context that was returned to the client, so that a retry gets the same response. Set
    /// only if the client sent an `Idempotency-Key`.
    ///
    /// A `map` bucket reuses this field as a flag for merges: see `map::retries::reconcile_marker`.
    pub client_context: Option<Context>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Object {
    /// Covers the dots of the siblings and of all writes that they replaced.
    pub context: Context,
    /// The concurrent values, in the order of their dots.
    pub siblings: Vec<Sibling>,
    /// The deduplication records of recent operations.
    pub dedup_records: Vec<DedupRecord>,
}

impl Sibling {
    /// Returns the content type and the body, or `None` if the value is deleted or has expired by
    /// `now_ms`.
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
    pub fn content_encoding(&self) -> &str {
        match &self.content {
            Content::Value { content_type, .. } => coding::split(content_type).1,
            Content::Tombstone => "",
        }
    }

    /// When the sibling was written, in cluster time.
    pub fn written_at_ms(&self) -> u64 {
        self.stamp.0 >> 16
    }
}

impl Object {
    /// The siblings that are readable at `now_ms`. If there are none, the key does not exist.
    pub fn live_siblings(&self, now_ms: u64) -> impl Iterator<Item = &Sibling> {
        self.siblings
            .iter()
            .filter(move |sibling| sibling.live_value(now_ms).is_some())
    }

    /// Returns the total size of the readable values in bytes, and the latest of their write times.
    pub fn size_and_modified_ms(&self, now_ms: u64) -> (u64, u64) {
        let sizes_and_times = self.siblings.iter().filter_map(|sibling| {
            Some((
                sibling.live_value(now_ms)?.1.0.len() as u64,
                sibling.written_at_ms(),
            ))
        });
        sizes_and_times.fold(
            (0, 0),
            |(total_size, modified_ms), (value_size, written_at_ms)| {
                (total_size + value_size, modified_ms.max(written_at_ms))
            },
        )
    }

    /// An HTTP entity tag for the values that are readable at `now_ms`. It changes with each write,
    /// and when a value expires.
    pub fn etag(&self, now_ms: u64) -> String {
        let mut bytes = SmallVec::<u8, 24>::with_capacity(self.siblings.len() * 24);
        for Sibling { dot, .. } in self.live_siblings(now_ms) {
            bytes.extend_from_slice_copy(&dot.actor.node.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.actor.incarnation.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.counter.to_le_bytes());
        }
        ["\"", &codec::hex(&checksum::sha256_16(&[&bytes])), "\""].concat()
    }

    /// Converts the expiry times of the deduplication records from the sender's monotonic clock to
    /// this node's monotonic clock.
    pub fn convert_dedup_expiry(&mut self, sender_now_ms: u64, local_now_ms: u64) {
        for record in &mut self.dedup_records {
            record.valid_until_ms = record
                .valid_until_ms
                .saturating_sub(sender_now_ms)
                .saturating_add(local_now_ms);
        }
    }

    fn has_sibling(&self, dot: Dot) -> bool {
        self.siblings.iter().any(|sibling| sibling.dot == dot)
    }

    /// The timestamp and dot of the sibling with the highest timestamp. That sibling is the winner
    /// in an `lww` bucket.
    pub fn highest_version(&self) -> Option<(Stamp, Dot)> {
        self.siblings
            .iter()
            .map(|sibling| (sibling.stamp, sibling.dot))
            .max()
    }

    /// The highest timestamp of the siblings and deduplication records. After the object is purged
    /// from disk, new versions of the key must exceed it.
    ///
    /// Deduplication records count because a deleted strongly consistent key keeps its timestamp
    /// only there.
    pub fn highest_stamp(&self) -> Option<Stamp> {
        self.siblings
            .iter()
            .map(|sibling| sibling.stamp)
            .chain(self.dedup_records.iter().map(|record| record.stamp))
            .max()
    }

    /// A hash by which replicas compare their copies of a key. It covers the context and each
    /// sibling's dot, timestamp and expiry, but not the deduplication records.
    pub fn fingerprint(&self) -> u64 {
        let sibling_versions: SmallVec<_, 3> = self
            .siblings
            .iter()
            .map(|sibling| (sibling.dot, sibling.stamp, sibling.expires_ms))
            .collect();
        let hashed_parts = (&self.context, sibling_versions);

        // Try a stack buffer first to avoid an allocation, because every write computes a
        // fingerprint.
        match postcard::to_slice(&hashed_parts, &mut [0; 256]) {
            Ok(bytes) => xxh3_64(bytes),
            Err(_too_long) => xxh3_64(&postcard::to_vec(&hashed_parts).unwrap_or_default()),
        }
    }

    /// Encodes the object for storage, with a checksum that also covers `key`.
    pub fn encode(&self, key: &IndexKey) -> Vec<u8> {
        codec::encode_checked_with_capacity(
            FORMAT_VERSION,
            key.as_bytes(),
            self,
            self.approx_size(),
        )
    }

    /// A generous estimate of the object's size in bytes, in memory and on disk.
    pub fn approx_size(&self) -> usize {
        let value_sizes = self.siblings.iter().map(|sibling| match &sibling.content {
            Content::Value { body, content_type } => body.0.len() + content_type.len(),
            Content::Tombstone => 0,
        });
        128 + value_sizes.map(|value_size| value_size + 64).sum::<usize>()
            + 64 * self.dedup_records.len()
    }

    /// Fails if the bytes are corrupt or were written for another key.
    pub fn decode(key: &IndexKey, bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_checked(FORMAT_VERSION, key.as_bytes(), bytes)
    }
}

/// The change that a client requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Put {
        /// The content type with any `Content-Encoding` appended, as in [`Content::Value`].
        content_type: String,
        body: Blob,
        /// The time to live, counted from the write.
        ttl_ms: Option<u64>,
    },
    /// Removes the values that the write's `ReplaceScope` selects. In an `lww` bucket, the scope is
    /// ignored.
    Delete,
    /// Changes fields of a JSON object. Used for the values of a `map` bucket, and for their
    /// strongly consistent fields.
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
    /// Every stored version must be older than the given timestamp. The new version gets that
    /// timestamp, unless the key is strongly consistent. Requires the cluster's data format level
    /// to be at least 4.
    OlderThan(Stamp),
}

/// Which of the stored values a write replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplaceScope {
    /// The write replaces the values that the client has read, which this context covers. Other
    /// values remain as siblings. `None` is equivalent to `Current`.
    ReadContext(Option<Context>),
    /// The client sent no context, so the write replaces all current values.
    Current,
}

/// One write operation on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    pub kind: Kind,
    pub action: Action,
    /// Which earlier values the write replaces.
    pub replace_scope: ReplaceScope,
    pub condition: Condition,
    pub op_id: OpId,
    /// Whether `op_id` was derived from the client's `Idempotency-Key`.
    pub has_idempotency_key: bool,
    /// When the operation's deduplication record expires, by this node's monotonic clock. With
    /// `None`, no record is stored.
    pub dedup_until_ms: Option<u64>,
}

impl Update {
    /// Omits the write's deduplication record. Call this if no node will apply the operation a
    /// second time. This saves space, because a key's records are part of every message and disk
    /// write for that key.
    ///
    /// It has no effect on an operation with an idempotency key, or on a deletion, whose record
    /// delays the purge of its tombstone.
    pub fn mark_as_never_repeated(&mut self) {
        if !self.has_idempotency_key && self.action != Action::Delete {
            self.dedup_until_ms = None;
        }
    }
}

/// The inputs that a write needs to create a new version: its dot, the clocks and a few policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewVersion {
    pub actor: Actor,
    /// The counter for the new dot: the actor's next write number in the key's partition.
    pub counter: u64,
    /// The cluster time, from which the write's timestamp is derived.
    pub cluster_time_ms: u64,
    /// A timestamp that was chosen in advance for an `lww` write, based on a
    /// [quorum read](crate::kv::quorum::write::PreWriteRead). The write loses to any version with a
    /// higher timestamp that has arrived since that read.
    pub fixed_stamp: Option<Stamp>,
    /// This node's wall clock, which decides whether a value has expired.
    pub now_ms: u64,
    /// How far `now_ms` is behind the clocks of most other nodes. A time to live is extended by
    /// this much, so that the value does not expire early on those nodes.
    pub clock_lag_ms: u64,
    /// The highest timestamp of the tombstones that this node has purged (`proto::cluster::purge`).
    /// A write to an empty key must exceed it. Otherwise another replica's copy of a purged
    /// tombstone could win over the write.
    pub highest_purged_stamp: Option<Stamp>,
    pub dedup_clock: DedupClock,
    /// The policy for "add notes", the records that deduplicate counter increments in a `map`
    /// bucket.
    pub add_note_policy: AddNotePolicy,
}

/// Decides which deduplication records are still valid. It uses the node's monotonic clock, because
/// a jump of the wall clock could make a retry apply twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DedupClock {
    pub now_ms: u64,
    /// Whether the node has just started. If so, `still_deduplicates` accepts even records that
    /// appear expired, because their expiry times may refer to the previous process's monotonic
    /// clock. `is_unexpired` ignores this flag.
    pub has_just_started: bool,
}

impl DedupClock {
    /// Whether the record's expiry time is still ahead. An expiry more than [`IDEMPOTENCY_KEY_TTL`]
    /// in the future counts as expired, because it must come from a clock that was far ahead.
    pub fn is_unexpired(self, record: &DedupRecord) -> bool {
        let latest_expiry_ms = self
            .now_ms
            .saturating_add(time::millis(IDEMPOTENCY_KEY_TTL));
        self.now_ms < record.valid_until_ms && record.valid_until_ms <= latest_expiry_ms
    }

    /// Whether the record is still valid, so that its operation must not be applied again.
    pub fn still_deduplicates(self, record: &DedupRecord) -> bool {
        self.has_just_started || self.is_unexpired(record)
    }
}
