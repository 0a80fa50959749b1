//! One node's in-memory list of the online devices of a bucket, by presence id.
//!
//! A device stays online by renewing its id periodically. Each node that receives these renewals
//! stores one row ([`PresenceClaim`]) for the id. The roster summarizes the rows, without their
//! values.

use std::collections::BTreeMap;
use std::ops::Bound;

use smallvec::SmallVec;

use super::{PresenceClaim, is_abandoned, online_since_and_value};
use ringfort_base::id::NodeId;

#[derive(Debug)]
struct RosterEntry {
    /// The result of [`change_hash`] for the id's rows.
    hash: u64,
    /// The nodes that have a row for the id, each with the TTL of its row.
    node_ttls: SmallVec<(NodeId, u64), 1>,
}

/// Counts of online ids.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PresenceCount {
    pub id_count: u64,
    /// The number of ids whose nodes are all unreachable.
    pub unreachable_id_count: u64,
    /// The number of ids for which each node has a row. An id can count at several nodes.
    pub by_node: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Default)]
pub struct Roster {
    ids: BTreeMap<Box<str>, RosterEntry>,
    row_count_by_node: BTreeMap<NodeId, usize>,
}

/// Returns a hash that changes when the id comes online or its value changes. A move to another
/// node does not change the hash.
pub fn change_hash(rows: &[PresenceClaim]) -> Option<u64> {
    online_since_and_value(rows)
        .map(|(since_ms, value)| xxhash_rust::xxh3::xxh3_64_with_seed(&value.0, since_ms))
}

impl Roster {
    pub fn id_count(&self) -> usize {
        self.ids.len()
    }

    pub fn contains(&self, id: &str) -> bool {
        self.ids.contains_key(id)
    }

    /// Updates an id from its current rows, and returns whether watching clients must be notified.
    ///
    /// Always returns true if there are no rows. Even if the roster never saw the id online, a
    /// client may have seen it online between two updates.
    pub fn update(&mut self, id: &str, rows: &[PresenceClaim]) -> bool {
        let old_entry = self.ids.remove(id);
        for (node, _) in old_entry.iter().flat_map(|old_entry| &old_entry.node_ttls) {
            self.row_count_by_node
                .entry(*node)
                .and_modify(|count| *count -= 1);
        }

        let Some(hash) = change_hash(rows) else {
            return true;
        };
        for row in rows {
            *self.row_count_by_node.entry(row.node).or_default() += 1;
        }

        self.ids.insert(
            id.into(),
            RosterEntry {
                hash,
                node_ttls: rows.iter().map(|row| (row.node, row.ttl_ms)).collect(),
            },
        );
        old_entry.is_none_or(|old_entry| old_entry.hash != hash)
    }

    pub fn count(&self, prefix: &str, is_up: impl Fn(NodeId) -> bool) -> PresenceCount {
        let entries_from_prefix = self
            .ids
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let mut count = PresenceCount::default();
        for (_, entry) in entries_from_prefix.take_while(|(id, _)| id.starts_with(prefix)) {
            count.id_count += 1;
            count.unreachable_id_count +=
                u64::from(!entry.node_ttls.iter().any(|(node, _)| is_up(*node)));
            for (node, _) in &entry.node_ttls {
                *count.by_node.entry(*node).or_default() += 1;
            }
        }

        count
    }

    /// The ids that have an [abandoned](is_abandoned) row. A row is abandoned if its node has been
    /// unreachable for longer than the row's TTL.
    pub fn abandoned_ids(&self, unreachable_ms: impl Fn(NodeId) -> Option<u64>) -> Vec<Box<str>> {
        let nodes_with_rows = self
            .row_count_by_node
            .iter()
            .filter(|(_, count)| **count > 0);
        let unreachable_ms_by_node: BTreeMap<NodeId, u64> = nodes_with_rows
            .filter_map(|(node, _)| Some((*node, unreachable_ms(*node)?)))
            .collect();
        if unreachable_ms_by_node.is_empty() {
            return Vec::new();
        }

        let has_timed_out = |(node, ttl_ms): &(NodeId, u64)| {
            is_abandoned(*ttl_ms, unreachable_ms_by_node.get(node).copied())
        };
        self.ids
            .iter()
            .filter(|(_, entry)| entry.node_ttls.iter().any(has_timed_out))
            .map(|(id, _)| id.clone())
            .collect()
    }
}
