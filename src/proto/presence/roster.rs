//! One node's in-memory list of the presence ids that are online in a bucket, without their values.
//! An online id has one stored row ([`PresenceClaim`]) for each node at which its device renews it.

use std::collections::BTreeMap;
use std::ops::Bound;

use smallvec::SmallVec;

use super::{PresenceClaim, arrival_and_value, is_abandoned};
use ringfort_base::id::NodeId;

#[derive(Debug)]
struct RosterEntry {
    /// The result of [`version`] for the id's rows.
    version: u64,
    /// The nodes that have a row for the id, each with the TTL of its row.
    nodes: SmallVec<(NodeId, u64), 1>,
}

/// How many ids are present.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PresenceCount {
    pub ids: u64,
    /// The number of ids whose nodes are all unreachable.
    pub unreachable_ids: u64,
    /// The number of ids at each node. An id that renews at several nodes counts at each of them.
    pub by_node: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Default)]
pub struct Roster {
    ids: BTreeMap<Box<str>, RosterEntry>,
    row_count_by_node: BTreeMap<NodeId, usize>,
}

/// Returns a hash that changes when the id arrives or its value changes, but not when it moves to
/// another node.
pub fn version(rows: &[PresenceClaim]) -> Option<u64> {
    arrival_and_value(rows)
        .map(|(since_ms, value)| xxhash_rust::xxh3::xxh3_64_with_seed(&value.0, since_ms))
}

impl Roster {
    pub fn size(&self) -> usize {
        self.ids.len()
    }

    pub fn has(&self, id: &str) -> bool {
        self.ids.contains_key(id)
    }

    /// Updates an id from its current rows, and returns whether watching clients must be notified.
    /// The departure of an id that the roster lacks is also reported, because a client may have
    /// read the id between two changes that were coalesced.
    pub fn update(&mut self, id: &str, rows: &[PresenceClaim]) -> bool {
        let old_entry = self.ids.remove(id);
        for (node, _) in old_entry.iter().flat_map(|old_entry| &old_entry.nodes) {
            self.row_count_by_node
                .entry(*node)
                .and_modify(|count| *count -= 1);
        }

        let Some(version) = version(rows) else {
            return true;
        };
        for row in rows {
            *self.row_count_by_node.entry(row.node).or_default() += 1;
        }

        self.ids.insert(
            id.into(),
            RosterEntry {
                version,
                nodes: rows.iter().map(|row| (row.node, row.ttl_ms)).collect(),
            },
        );
        old_entry.is_none_or(|old_entry| old_entry.version != version)
    }

    pub fn count(&self, prefix: &str, is_up: impl Fn(NodeId) -> bool) -> PresenceCount {
        let from_prefix = self
            .ids
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let mut count = PresenceCount::default();
        for (_, entry) in from_prefix.take_while(|(id, _)| id.starts_with(prefix)) {
            count.ids += 1;
            count.unreachable_ids += u64::from(!entry.nodes.iter().any(|(node, _)| is_up(*node)));
            for (node, _) in &entry.nodes {
                *count.by_node.entry(*node).or_default() += 1;
            }
        }

        count
    }

    /// The ids with a row that is [abandoned](is_abandoned): its node has been unreachable for
    /// longer than its TTL.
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
            .filter(|(_, entry)| entry.nodes.iter().any(has_timed_out))
            .map(|(id, _)| id.clone())
            .collect()
    }
}
