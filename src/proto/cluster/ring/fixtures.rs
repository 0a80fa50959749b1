//! Test fixtures for partition layouts, shared by the unit tests of several modules.

use crate::cluster::ring::layout::{Candidate, Layout, PreferenceList};
use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams};
use ringfort_base::id::NodeId;

pub(crate) fn node_ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

pub(crate) fn replication(n: u8, r: u8, w: u8) -> BucketReplication {
    ReplicationParams { n, r, w }.into()
}

pub(crate) fn preference_list(
    since_version: u64,
    owners: &[u64],
    synced_owners: &[u64],
) -> PreferenceList {
    PreferenceList {
        synced: node_ids(synced_owners),
        ..PreferenceList::new(since_version, node_ids(owners))
    }
}

/// Returns a candidate owner of weight 1, in the zone named `z<zone_number>`.
pub(crate) fn candidate(zone_number: u64) -> Candidate {
    Candidate {
        zone: format!("z{zone_number}"),
        weight: 1,
    }
}

/// The layout of a cluster that has only node 1.
pub(crate) fn single_node_layout() -> Layout {
    Layout::single_node(NodeId(1), candidate(1))
}
