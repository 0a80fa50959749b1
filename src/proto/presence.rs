//! Presence tracks which devices are online. Each device reports that it is online under a presence
//! id, a name that belongs to a bucket.
//!
//! 1. A device renews its id periodically. The node that receives a renewal records it in its
//!    in-memory [`table`].
//! 2. Each id is a key in an internal bucket that retains concurrent values (siblings). Each node
//!    that receives renewals of the id writes one sibling, called a *row* ([`PresenceClaim`]).
//!    [`plan_write`] decides each write. One read returns the rows of all nodes, so a device that
//!    moves between nodes never appears offline.
//! 3. Every node watches the internal bucket and keeps a [`roster`] of the online ids. The roster
//!    provides counts and events, and finds the rows of unreachable nodes.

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
/// The most ids that one device may renew, per bucket and node. Devices that share an access token
/// count as one device, but are not limited until the bucket has [`SHARED_TOKEN_LIMIT_THRESHOLD`]
/// ids.
pub const IDS_PER_DEVICE_MAX: u32 = 1000;
pub const SHARED_TOKEN_LIMIT_THRESHOLD: usize = IDS_MAX / 8 * 7;
/// The most buckets with presence enabled. Each uses one watch (change subscription) on every node.
pub const BUCKETS_MAX: usize = 16;
/// Once this many buckets have presence enabled, an unscoped device token (one with access to every
/// bucket) cannot enable it for more.
pub const BUCKETS_FOR_UNSCOPED_TOKENS_MAX: usize = BUCKETS_MAX / 8 * 7;

/// A live node answers its peers' watch polls at least this often. So a node may have stayed up,
/// and accepted renewals, for this long after its last answer.
const RESPONSE_INTERVAL_MS: u64 = 1000;
const ROWS_BUCKET_PREFIX: &str = "~presence-";
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"presence";

/// The name of the internal bucket that holds the presence rows of `bucket`.
pub fn rows_bucket_name(bucket: BucketId) -> String {
    format!("{ROWS_BUCKET_PREFIX}{}", bucket.0)
}

/// Reverses [`rows_bucket_name`].
pub fn parse_rows_bucket_name(name: &str) -> Option<BucketId> {
    name.strip_prefix(ROWS_BUCKET_PREFIX)?
        .parse()
        .ok()
        .map(BucketId)
}

/// A row: one node's record that an id is online.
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
        codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes).ok()
    }

    /// A hash of the value and the TTL. A renewal with the same digest as the stored row needs no
    /// write.
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.value.0, self.ttl_ms)
    }

    fn from_sibling(sibling: &Sibling) -> Option<Self> {
        // The store never expires these siblings (`ttl_ms` is enforced separately), so pass 0 as
        // the current time.
        Self::decode(&sibling.live_value(0)?.1.0)
    }

    /// Decodes the rows of one id from its stored siblings.
    pub fn decode_all(object: &Object) -> Vec<Self> {
        object
            .siblings
            .iter()
            .filter_map(Self::from_sibling)
            .collect()
    }
}

/// Returns `(online_since_ms, value)` for the id with these rows, or `None` if there are no rows.
pub fn online_since_and_value(rows: &[PresenceClaim]) -> Option<(u64, &Blob)> {
    Some((
        rows.iter().map(|row| row.online_since_ms).min()?,
        &rows.last()?.value,
    ))
}

/// Whether a row's node has been unreachable for so long that the row's TTL must have run out.
/// `unreachable_ms` is `None` while the node is up.
pub fn is_abandoned(ttl_ms: u64, unreachable_ms: Option<u64>) -> bool {
    unreachable_ms.is_some_and(|unreachable_ms| unreachable_ms >= ttl_ms + RESPONSE_INTERVAL_MS)
}

/// The change that a node wants to make to an id's rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowChange {
    /// Stores this row, because the id is online at the row's node.
    Claim(PresenceClaim),
    /// Removes the row of the given node, because the id has timed out there.
    Release(NodeId),
    /// Removes the rows that are [abandoned](is_abandoned).
    RemoveAbandoned,
    /// Removes all rows, because the device has signed off.
    RemoveAll,
}

/// A write that replaces the siblings in `replaces` with `row`, or deletes them if `row` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PresenceWrite {
    pub replaces: Context,
    pub row: Option<PresenceClaim>,
}

/// Returns the write that carries out `change`, or `None` if `stored` needs no change. The write
/// lists the siblings that it replaces, so it preserves a row written concurrently by another node.
pub fn plan_write(
    stored: &Object,
    change: &RowChange,
    unreachable_ms: impl Fn(NodeId) -> Option<u64>,
) -> Option<PresenceWrite> {
    let is_replaced = |old_row: &PresenceClaim| match change {
        RowChange::Claim(new_row) => {
            old_row.node == new_row.node
                || old_row.value != new_row.value
                || unreachable_ms(old_row.node).is_some()
        }
        RowChange::Release(node) => old_row.node == *node,
        RowChange::RemoveAbandoned => is_abandoned(old_row.ttl_ms, unreachable_ms(old_row.node)),
        RowChange::RemoveAll => true,
    };

    let rows = PresenceClaim::decode_all(stored);
    let row = if let RowChange::Claim(new_row) = change {
        let is_stored = rows
            .iter()
            .any(|old_row| old_row.node == new_row.node && old_row.ttl_ms == new_row.ttl_ms);
        if is_stored && rows.iter().all(|old_row| old_row.value == new_row.value) {
            return None;
        }
        Some(PresenceClaim {
            online_since_ms: online_since_and_value(&rows)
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

    Some(PresenceWrite { replaces, row })
}
