//! Presence tracks which devices are online. A device announces itself under an id in a bucket.
//!
//! 1. A device renews its id periodically. The node that receives a renewal records it in its
//!    in-memory [`table`].
//! 2. An id is a key in an internal bucket that keeps concurrent values (siblings), with one
//!    sibling, or row (a [`PresenceClaim`]), for each node at which it renews. [`plan_write`] decides
//!    each write. One read returns all rows of an id, so a move between nodes is never seen as a
//!    departure.
//! 3. Every node watches that bucket and keeps a [`roster`] of the online ids. The roster provides
//!    counts and events, and finds the rows of unreachable nodes.

use serde::{Deserialize, Serialize};

use crate::kv::causal::Context;
use crate::kv::object::{Object, Sibling};
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::{BucketId, NodeId};

pub mod roster;
pub mod table;
#[cfg(test)]
mod tests;

pub const ID_BYTES_MAX: usize = 255;
pub const VALUE_BYTES_MAX: usize = 1024;
pub const TTL_MS_MIN: u64 = 1000;
pub const TTL_MS_MAX: u64 = 24 * 3_600_000;
pub const TTL_MS_DEFAULT: u64 = 90_000;
/// The most ids in one bucket. Every node keeps all of them in memory.
pub const IDS_MAX: usize = 500_000;
/// The most ids of one bucket that one device may renew at one node. A token that devices share may
/// exceed this limit while the bucket has fewer than [`IDS_FOR_SHARED_TOKENS_MAX`] ids.
pub const IDS_PER_DEVICE_MAX: u32 = 1000;
pub const IDS_FOR_SHARED_TOKENS_MAX: usize = IDS_MAX / 8 * 7;
/// The most buckets with presence. Each such bucket uses one watch on every node.
pub const BUCKETS_MAX: usize = 16;
/// A device token with access to every bucket may enable presence only while fewer buckets than
/// this have it enabled.
pub const BUCKETS_FOR_UNSCOPED_TOKENS_MAX: usize = BUCKETS_MAX / 8 * 7;

/// A node responds to the other nodes' polls at least once a second. So a node that has become
/// unreachable may have accepted renewals for that long after its last response.
const RESPONSE_INTERVAL_MS: u64 = 1000;
const ROWS_BUCKET_PREFIX: &str = "~presence-";
const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"presence";

/// The name of the internal bucket that holds the presence rows of `bucket`.
pub fn rows_bucket_name(bucket: BucketId) -> String {
    format!("{ROWS_BUCKET_PREFIX}{}", bucket.0)
}

/// Reverses [`rows_bucket_name`].
pub fn bucket_of_rows(name: &str) -> Option<BucketId> {
    name.strip_prefix(ROWS_BUCKET_PREFIX)?
        .parse()
        .ok()
        .map(BucketId)
}

/// One node's statement that an id is present.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceClaim {
    pub node: NodeId,
    pub ttl_ms: u64,
    /// The wall-clock time at which the id came online. A move to another node does not change it.
    pub online_since_ms: u64,
    pub value: Blob,
}

impl PresenceClaim {
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, CHECKSUM_CONTEXT, self)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        codec::unseal(VERSION, CHECKSUM_CONTEXT, bytes).ok()
    }

    /// A hash of the value and the TTL. A renewal with the same digest as the stored row needs no
    /// write.
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.value.0, self.ttl_ms)
    }

    fn from_sibling(sibling: &Sibling) -> Option<Self> {
        // Rows have no expiry, so any time will do.
        Self::decode(&sibling.live_value(0)?.1.0)
    }

    /// Decodes the rows of one id from its stored siblings.
    pub fn all_of(object: &Object) -> Vec<Self> {
        object
            .siblings
            .iter()
            .filter_map(Self::from_sibling)
            .collect()
    }
}

/// Returns the time at which an id came online and its value, or `None` if it has no row.
pub fn arrival_and_value(rows: &[PresenceClaim]) -> Option<(u64, &Blob)> {
    Some((
        rows.iter().map(|row| row.online_since_ms).min()?,
        &rows.last()?.value,
    ))
}

/// Whether a row has timed out. `unreachable_ms` is how long the row's node has been unreachable,
/// or `None` while the node is up.
pub fn is_abandoned(ttl_ms: u64, unreachable_ms: Option<u64>) -> bool {
    unreachable_ms.is_some_and(|unreachable_ms| unreachable_ms >= ttl_ms + RESPONSE_INTERVAL_MS)
}

/// The change that a node wants to make to an id's rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// The id is present at this row's node.
    Claim(PresenceClaim),
    /// The id has timed out at this node.
    Release(NodeId),
    /// Removes the rows that are [abandoned](is_abandoned).
    Sweep,
    /// The device has signed off, so all rows are removed.
    Remove,
}

/// A write that replaces the siblings in `replaces` with `row`, or deletes them if `row` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub replaces: Context,
    pub row: Option<PresenceClaim>,
}

/// Returns the write that carries out `intent`, or `None` if `stored` needs no change. The write
/// names the siblings that it replaces, so a row that another node writes concurrently survives.
pub fn plan_write(
    stored: &Object,
    intent: &Intent,
    unreachable_ms: impl Fn(NodeId) -> Option<u64>,
) -> Option<Write> {
    let is_replaced = |old_row: &PresenceClaim| match intent {
        Intent::Claim(new_row) => {
            old_row.node == new_row.node
                || old_row.value != new_row.value
                || unreachable_ms(old_row.node).is_some()
        }
        Intent::Release(node) => old_row.node == *node,
        Intent::Sweep => is_abandoned(old_row.ttl_ms, unreachable_ms(old_row.node)),
        Intent::Remove => true,
    };

    let rows = PresenceClaim::all_of(stored);
    let row = if let Intent::Claim(new_row) = intent {
        let is_stored = rows
            .iter()
            .any(|old_row| old_row.node == new_row.node && old_row.ttl_ms == new_row.ttl_ms);
        if is_stored && rows.iter().all(|old_row| old_row.value == new_row.value) {
            return None;
        }
        Some(PresenceClaim {
            online_since_ms: arrival_and_value(&rows)
                .map_or(new_row.online_since_ms, |(since_ms, _)| since_ms),
            ..new_row.clone()
        })
    } else if rows.iter().any(is_replaced) {
        None
    } else {
        return None;
    };

    let mut replaces = Context::new();
    // Tombstones are replaced too, or they would pile up beside the rows.
    let replaced_siblings = stored.siblings.iter().filter(|sibling| {
        PresenceClaim::from_sibling(sibling).is_none_or(|old_row| is_replaced(&old_row))
    });
    for sibling in replaced_siblings {
        replaces.add(sibling.dot);
    }

    Some(Write { replaces, row })
}
