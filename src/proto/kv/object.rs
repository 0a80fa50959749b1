//! An object is what one key holds. [`apply`] is its read-modify-write as a pure function, and
//! [`merge`] combines the copies of two replicas. The crate `kv` calls them, and `store` writes the
//! result to disk.
//!
//! Invariants: every sibling's dot is covered by the object's context; no two siblings share a dot;
//! an `lww` object has at most one sibling.
//!
//! Source: Almeida et al. 2014 (dotted version vector sets).

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::map::KeyedAdds;
use super::map::patch::Patch;
use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::key::IndexKey;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::OpId;
use ringfort_base::limits::{CONTENT_TYPE_BYTES_MAX, KEYED_OP_TTL};
use ringfort_base::{checksum, codec, time};

pub mod apply;
pub mod coding;
pub mod merge;
pub mod restored;
#[cfg(test)]
mod tests;
pub mod verified;

/// The stored format of an object.
const VERSION: u8 = 1;

/// Hybrid logical stamp: milliseconds of the cluster's time in the upper 48 bits, a count in the
/// lower 16. Orders only `lww` values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp(pub u64);

impl Stamp {
    /// A stamp above both the wall clock and one already seen, so that it never contradicts
    /// causality.
    pub fn after(wall_ms: u64, seen: Option<Self>) -> Self {
        let wall = Self(wall_ms << 16);
        seen.map_or(wall, |seen| wall.max(Self(seen.0.saturating_add(1))))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a content type has {CONTENT_TYPE_BYTES_MAX} bytes at most, all of them printable ASCII")]
pub struct BadContentType;

/// A stored content type is sent as an HTTP header, whichever protocol wrote it.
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

/// A value with its type, or the tombstone of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Value {
        /// `Content-Type` as sent, or empty, followed by the value's [`coding`].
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
    /// The time of that write, by the hybrid clock.
    pub stamp: Stamp,
    /// The wall time from which it counts as deleted.
    pub expires_ms: Option<u64>,
    pub content: Content,
}

/// A client's operation that this object has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenOp {
    pub id: OpId,
    /// The write that it became. The actor distinguishes a resend from a duplicate.
    pub dot: Dot,
    pub stamp: Stamp,
    /// A digest of the request, to detect a client that reuses the id for another request.
    pub digest: u64,
    /// When it is forgotten, by the steady clock of the node that holds the object. See
    /// [`Object::rebase`].
    pub until_ms: u64,
    /// The context that the client got back. Set only if the client sent an `Idempotency-Key`.
    pub answer: Option<Context>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Object {
    /// Covers the siblings and every write that they replaced.
    pub context: Context,
    /// The concurrent values, in the order of their dots.
    pub siblings: Vec<Sibling>,
    pub ops: Vec<SeenOp>,
}

impl Sibling {
    /// The value with its content type, unless deleted or expired at `now_ms`.
    pub fn live(&self, now_ms: u64) -> Option<(&str, &Blob)> {
        match &self.content {
            Content::Value { content_type, body }
                if self.expires_ms.is_none_or(|at| now_ms < at) =>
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

    /// When it was written, by the cluster's time.
    pub fn at_ms(&self) -> u64 {
        self.stamp.0 >> 16
    }
}

impl Object {
    /// The siblings that are readable at `now_ms`. Without any, the key does not exist.
    pub fn live(&self, now_ms: u64) -> impl Iterator<Item = &Sibling> {
        self.siblings
            .iter()
            .filter(move |sibling| sibling.live(now_ms).is_some())
    }

    /// The total bytes of the readable values, and the time of the latest.
    pub fn size_and_time(&self, now_ms: u64) -> (u64, u64) {
        let values = self
            .siblings
            .iter()
            .filter_map(|sibling| Some((sibling.live(now_ms)?.1.0.len() as u64, sibling.at_ms())));
        values.fold((0, 0), |(size, last_ms), (more, at_ms)| {
            (size + more, last_ms.max(at_ms))
        })
    }

    /// Identifies the values that are readable at `now_ms`, so both a write and an expiry change
    /// it.
    pub fn etag(&self, now_ms: u64) -> String {
        let mut bytes = SmallVec::<u8, 24>::with_capacity(self.siblings.len() * 24);
        for Sibling { dot, .. } in self.live(now_ms) {
            bytes.extend_from_slice_copy(&dot.actor.node.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.actor.incarnation.0.to_le_bytes());
            bytes.extend_from_slice_copy(&dot.counter.to_le_bytes());
        }
        ["\"", &codec::hex(&checksum::sha256_16(&[&bytes])), "\""].concat()
    }

    /// Converts the expiry of remembered operations from the sender's steady clock to this node's.
    pub fn rebase(&mut self, sender_now_ms: u64, local_now_ms: u64) {
        for op in &mut self.ops {
            op.until_ms = op
                .until_ms
                .saturating_sub(sender_now_ms)
                .saturating_add(local_now_ms);
        }
    }

    fn has(&self, dot: Dot) -> bool {
        self.siblings.iter().any(|sibling| sibling.dot == dot)
    }

    /// The highest stamp and its dot: the winner in an `lww` bucket.
    pub fn top(&self) -> Option<(Stamp, Dot)> {
        self.siblings
            .iter()
            .map(|sibling| (sibling.stamp, sibling.dot))
            .max()
    }

    /// The stamp that versions must exceed after this object is gone. A strong key keeps the stamp
    /// of its deletion only among its operations.
    pub fn highest_stamp(&self) -> Option<Stamp> {
        self.siblings
            .iter()
            .map(|sibling| sibling.stamp)
            .chain(self.ops.iter().map(|op| op.stamp))
            .max()
    }

    /// A hash that compares two copies of a key. It covers the context and the values, but not the
    /// remembered operations.
    pub fn fingerprint(&self) -> u64 {
        let values: SmallVec<_, 3> = self
            .siblings
            .iter()
            .map(|one| (one.dot, one.stamp, one.expires_ms))
            .collect();
        let covered = (&self.context, values);

        // Each write computes this, so the usual case does not allocate.
        match postcard::to_slice(&covered, &mut [0; 256]) {
            Ok(bytes) => xxh3_64(bytes),
            Err(_too_long) => xxh3_64(&postcard::to_vec(&covered).unwrap_or_default()),
        }
    }

    /// The stored form. Its checksum also covers `key`.
    pub fn encode(&self, key: &IndexKey) -> Vec<u8> {
        codec::seal_about(VERSION, key.as_bytes(), self, self.approx_size())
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
    /// Removes what the context covers, or everything in an `lww` bucket.
    Delete,
    /// Only for a `map` bucket and its strong fields.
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
    pub fn living(self, ttl_ms: Option<u64>) -> Self {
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
    Matches(Vec<String>),
    /// Every version of the key has a lower stamp, and the new one gets this stamp, unless the key
    /// is strong. Needs format level 4.
    OlderThan(Stamp),
}

/// Where the context of a write comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// The context of the client's earlier read. Values written since stay as siblings. `None`
    /// means the same as `Current`.
    Read(Option<Context>),
    /// The client sent no context, so the write replaces all current values.
    Current,
}

/// One operation on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    pub kind: Kind,
    pub action: Action,
    /// Which earlier values it replaces.
    pub basis: Basis,
    pub condition: Condition,
    pub op: OpId,
    /// Whether `op` comes from an `Idempotency-Key`.
    pub keyed: bool,
    /// When the id is forgotten, by the node's steady clock. With `None` it is never stored.
    pub op_until_ms: Option<u64>,
}

impl Update {
    /// Declares that no node applies this operation a second time, so the object need not remember
    /// its random id. The ids of a busy key would take as many bytes as a small value, in every
    /// message and record. A deletion stays remembered: that also delays the purge of its
    /// tombstone.
    pub fn never_repeats(&mut self) {
        if !self.keyed && self.action != Action::Delete {
            self.op_until_ms = None;
        }
    }
}

/// The actor, counter and time for the write that is about to be minted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewVersion {
    pub actor: Actor,
    /// The next number of this actor in this partition.
    pub counter: u64,
    /// The time that orders the write, which all nodes share.
    pub stamp_ms: u64,
    /// The stamp of an `lww` write that [has read a quorum](crate::kv::quorum::write::ReadFirst).
    /// The write loses to a higher version that has arrived since.
    pub fixed: Option<Stamp>,
    /// This node's clock, by which values expire.
    pub now_ms: u64,
    /// How far `now_ms` is behind the clocks of most other nodes. A time to live is extended by
    /// this much.
    pub behind_ms: u64,
    /// The highest stamp purged on this node (`proto::cluster::purge`). A write to an empty key is
    /// stamped above it, because a purged tombstone may return briefly and must not win.
    pub above: Option<Stamp>,
    pub memory: Memory,
    pub keyed_adds: KeyedAdds,
}

/// Decides which operations are still remembered. It uses the node's steady clock, because a jump
/// of the wall clock could make a retry apply twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    pub now_ms: u64,
    /// The node has just started, and its previous run may have had another steady clock. All
    /// stored operations then count as remembered, so that no retry applies twice. They count
    /// towards no limit.
    pub has_just_started: bool,
}

impl Memory {
    /// Whether the operation has not expired. An expiry beyond the longest possible one came from a
    /// clock that was far ahead.
    pub fn is_fresh(self, seen: &SeenOp) -> bool {
        let latest_expiry_ms = self.now_ms.saturating_add(time::millis(KEYED_OP_TTL));
        self.now_ms < seen.until_ms && seen.until_ms <= latest_expiry_ms
    }

    /// Whether an operation must not be applied again.
    pub fn holds(self, seen: &SeenOp) -> bool {
        self.has_just_started || self.is_fresh(seen)
    }
}
