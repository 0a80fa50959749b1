//! An object: what one key holds, read-modify-write of it as a pure function ([`apply`]), and the merge of two replicas'
//! views ([`merge`]). Who calls them in which order is the business of `kv::requests`, what is on disk that of `store`.
//!
//! Invariants: every sibling's dot is covered by the object's context; no two siblings share a dot; an `lww` object has
//! one sibling at most.
//!
//! Source: Almeida et al. 2014 (dotted version vector sets).

use serde::{Deserialize, Serialize};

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

/// The stored format of an object.
const VERSION: u8 = 1;

/// Hybrid logical stamp: wall milliseconds in the upper 48 bits, a count in the lower 16. Orders only `lww` values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp(pub u64);

impl Stamp {
    /// A stamp above both the wall clock and one already seen, so that it never contradicts causality.
    #[must_use]
    pub fn after(wall_ms: u64, seen: Option<Self>) -> Self {
        let wall = Self(wall_ms << 16);
        seen.map_or(wall, |seen| wall.max(Self(seen.0.saturating_add(1))))
    }
}

/// Why a content type is not one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a content type has {CONTENT_TYPE_BYTES_MAX} bytes at most, all of them printable ASCII")]
pub struct BadContentType;

/// Checks a content type before it is stored: it goes out again as a header, whichever way it came in.
pub fn check_content_type(content_type: &str) -> Result<(), BadContentType> {
    let printable = content_type.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
    if printable && content_type.len() <= CONTENT_TYPE_BYTES_MAX { Ok(()) } else { Err(BadContentType) }
}

/// A value with its type, or the tombstone of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Bytes as the client sent them.
    Value {
        /// `Content-Type` as sent, empty for none; and how the bytes are coded ([`coding`]).
        content_type: String,
        /// The bytes.
        body: Blob,
    },
    /// Deleted. Kept so that a replica that missed the deletion cannot bring the value back.
    Tombstone,
}

/// One of the values that are concurrent for a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    /// The write that made it.
    pub dot: Dot,
    /// Its place in time, by the hybrid clock.
    pub stamp: Stamp,
    /// Wall milliseconds after which it counts as deleted.
    pub expires_ms: Option<u64>,
    pub content: Content,
}

/// A client's operation that this object has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenOp {
    pub id: OpId,
    /// The write it became: the actor tells a resend from a duplicate.
    pub dot: Dot,
    /// The stamp it was given.
    pub stamp: Stamp,
    /// A digest of what it asked for: the same id with another request is a client's mistake.
    pub digest: u64,
    /// Until when it is remembered, by the steady clock of the node that holds this: see [`Object::rebase`].
    pub until_ms: u64,
    /// Whether the client named it (`Idempotency-Key`); the answer it got is then kept with it.
    pub answer: Option<Context>,
}

/// What one key holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Object {
    /// Every write that is in, or was replaced by, what is here.
    pub context: Context,
    /// The concurrent values, in the order of their dots.
    pub siblings: Vec<Sibling>,
    pub ops: Vec<SeenOp>,
}

impl Sibling {
    /// The value with its content type, unless deleted or expired at `now_ms`.
    #[must_use]
    pub fn live(&self, now_ms: u64) -> Option<(&str, &Blob)> {
        match &self.content {
            Content::Value { content_type, body } if self.expires_ms.is_none_or(|at| now_ms < at) => {
                Some((coding::split(content_type).0, body))
            }
            Content::Value { .. } | Content::Tombstone => None,
        }
    }

    /// How the value's bytes are coded (`Content-Encoding`); empty for as they are.
    #[must_use]
    pub fn coding(&self) -> &str {
        match &self.content {
            Content::Value { content_type, .. } => coding::split(content_type).1,
            Content::Tombstone => "",
        }
    }

    /// When it was written, in wall milliseconds of the writing node.
    #[must_use]
    pub fn at_ms(&self) -> u64 {
        self.stamp.0 >> 16
    }
}

impl Object {
    /// Siblings whose value can be read at `now_ms`. None = the key is not there.
    pub fn live(&self, now_ms: u64) -> impl Iterator<Item = &Sibling> {
        self.siblings.iter().filter(move |sibling| sibling.live(now_ms).is_some())
    }

    /// Bytes of the values that can be read, and when the last of them was written.
    #[must_use]
    pub fn size_and_time(&self, now_ms: u64) -> (u64, u64) {
        let values =
            self.siblings.iter().filter_map(|sibling| Some((sibling.live(now_ms)?.1.0.len() as u64, sibling.at_ms())));
        values.fold((0, 0), |(size, last_ms), (more, at_ms)| (size + more, last_ms.max(at_ms)))
    }

    /// Names exactly the values that can be read at `now_ms`: a write changes it, and so does a value's end.
    #[must_use]
    pub fn etag(&self, now_ms: u64) -> String {
        let mut bytes = Vec::with_capacity(self.siblings.len() * 24);
        for Sibling { dot, .. } in self.live(now_ms) {
            bytes.extend_from_slice(&dot.actor.node.0.to_le_bytes());
            bytes.extend_from_slice(&dot.actor.incarnation.0.to_le_bytes());
            bytes.extend_from_slice(&dot.counter.to_le_bytes());
        }
        ["\"", &codec::hex(&checksum::sha256_16(&[&bytes])), "\""].concat()
    }

    /// Carries what is remembered for a while from the steady clock of the node that sent this to the own one.
    pub fn rebase(&mut self, theirs_ms: u64, mine_ms: u64) {
        for op in &mut self.ops {
            op.until_ms = op.until_ms.saturating_sub(theirs_ms).saturating_add(mine_ms);
        }
    }

    /// Whether a value of this write is here.
    fn has(&self, dot: Dot) -> bool {
        self.siblings.iter().any(|sibling| sibling.dot == dot)
    }

    /// The highest stamp with its write: what stands in an `lww` bucket.
    #[must_use]
    pub fn top(&self) -> Option<(Stamp, Dot)> {
        self.siblings.iter().map(|sibling| (sibling.stamp, sibling.dot)).max()
    }

    /// Tells two views of a key apart: the same for the same context and values, whatever operations are remembered.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let values: Vec<_> = self.siblings.iter().map(|one| (one.dot, one.stamp, one.expires_ms)).collect();
        let bytes = postcard::to_stdvec(&(&self.context, values)).unwrap_or_default();
        xxhash_rust::xxh3::xxh3_64(&bytes)
    }

    /// Bytes on disk, sealed for its place.
    #[must_use]
    pub fn encode(&self, key: &IndexKey) -> Vec<u8> {
        self.encode_onto(Vec::with_capacity(self.bytes_about()), key)
    }

    /// The same, appended to `bytes`.
    #[must_use]
    pub fn encode_onto(&self, bytes: Vec<u8>, key: &IndexKey) -> Vec<u8> {
        codec::seal_onto(bytes, VERSION, key.as_bytes(), self)
    }

    /// Bytes that it takes in memory and on disk, about; rather too many.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        let values = self.siblings.iter().map(|sibling| match &sibling.content {
            Content::Value { body, content_type } => body.0.len() + content_type.len(),
            Content::Tombstone => 0,
        });
        128 + values.map(|bytes| bytes + 64).sum::<usize>() + 64 * self.ops.len()
    }

    /// Reverses [`Object::encode`].
    ///
    /// # Errors
    /// The bytes are not what was written for this place: the key is corrupt.
    pub fn decode(key: &IndexKey, bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, key.as_bytes(), bytes)
    }
}

/// What a client asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Put {
        /// As in [`Content::Value`].
        content_type: String,
        /// The bytes.
        body: Blob,
        /// Milliseconds it lives from now on.
        ttl_ms: Option<u64>,
    },
    /// Remove what the context covers (all of it in an `lww` bucket).
    Delete,
    /// Only for a `map` bucket and its strong fields.
    Patch(Patch),
}

impl Action {
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        match self {
            Self::Put { ttl_ms, .. } | Self::Patch(Patch { ttl_ms, .. }) => *ttl_ms,
            Self::Delete => None,
        }
    }

    /// The same, with this time to live where it stores something.
    #[must_use]
    pub fn living(self, ttl_ms: Option<u64>) -> Self {
        match self {
            Self::Put { content_type, body, .. } => Self::Put { content_type, body, ttl_ms },
            Self::Patch(patch) => Self::Patch(Patch { ttl_ms, ..patch }),
            Self::Delete => Self::Delete,
        }
    }
}

/// A condition on what is there before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    None,
    /// `If-None-Match: *`: only where no value is.
    Absent,
    /// `If-Match`: only where one of these etags fits; `*` fits any value.
    Matches(Vec<String>),
}

/// Where the context of a write comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// A client's earlier read: what was written since stays beside the new value. `None` comes from nodes of release 0.1.0 and
    /// means the same as `Current`.
    Read(Option<Context>),
    /// The client names no read: whatever is there now is replaced.
    Current,
}

/// One operation on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// How the bucket settles concurrent writes.
    pub kind: Kind,
    pub action: Action,
    /// Which earlier values it replaces.
    pub basis: Basis,
    /// A condition on what is there.
    pub condition: Condition,
    pub op: OpId,
    /// Whether the client named it.
    pub keyed: bool,
    /// Until when the id is remembered, by the node's steady clock; `None` for not at all.
    pub op_until_ms: Option<u64>,
}

impl Update {
    /// Declares that no node applies this operation a second time, so the object need not remember its random id. The ids
    /// of a busy key would take as many bytes as a small value, in every message and record. A deletion stays remembered:
    /// that also delays the purge of its tombstone.
    pub fn never_repeats(&mut self) {
        if !self.keyed && self.action != Action::Delete {
            self.op_until_ms = None;
        }
    }
}

/// The write about to be minted: who, which number, when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewVersion {
    pub actor: Actor,
    /// The next number of this actor in this partition.
    pub counter: u64,
    /// The wall clock.
    pub now_ms: u64,
    /// By how much that is behind the clocks of most others: a lifetime that is counted from it ends that much later.
    pub behind_ms: u64,
    /// No lower one is given where nothing is: the highest stamp of what was purged here (`proto::cluster::purge`), which
    /// may come back for a moment and must not win over a later write.
    pub above: Option<Stamp>,
    pub memory: Memory,
}

/// Which operations are remembered, by a clock of the node that never jumps while it lives: a wall clock that does would
/// have a retry applied twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// The present by that clock, in milliseconds.
    pub now_ms: u64,
    /// The node has just begun a life, and the clock of the last one may have been another: what is there is taken for
    /// remembered, so that no retry is applied again. It counts towards no limit.
    pub just_begun: bool,
}

impl Memory {
    /// Whether an operation is within its time. One that says it is for longer than any may be was noted by a clock that
    /// was far ahead.
    #[must_use]
    pub fn is_fresh(self, seen: &SeenOp) -> bool {
        let most = self.now_ms.saturating_add(time::millis(KEYED_OP_TTL));
        self.now_ms < seen.until_ms && seen.until_ms <= most
    }

    /// Whether an operation must not be applied again.
    #[must_use]
    pub fn holds(self, seen: &SeenOp) -> bool {
        self.just_begun || self.is_fresh(seen)
    }
}
