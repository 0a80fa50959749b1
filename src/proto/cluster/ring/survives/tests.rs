//! Tests how many machine and zone failures a layout tolerates (its margin), and which quorum is
//! reported as the limit. A bucket has N replicas, a read quorum R and a write quorum W. It is
//! strict if R+W > N, and weak otherwise. An owner is synced once it holds all acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::fixtures::{
    candidate, node_ids, preference_list, replication, single_node_layout,
};
use crate::cluster::ring::layout::{Layout, NextList};
use crate::cluster::ring::numbers::BucketReplication;
use crate::cluster::ring::survives::{ListRole, Margins, fault_tolerance};
use ringfort_base::id::{NodeId, PartitionId};

/// Returns a layout of six nodes, two in each of three zones. Every partition is owned by `owners`,
/// and all owners are synced.
fn layout_with_owners(owners: &[u64]) -> Layout {
    let mut layout = single_node_layout();
    layout.candidates = (1..=6)
        .map(|id| (NodeId(id), candidate(id % 3)))
        .collect::<BTreeMap<_, _>>();
    let mut synced = owners.to_vec();
    synced.sort_unstable();
    for partition in PartitionId::all() {
        layout.assignments.get_mut(partition).current = preference_list(2, owners, &synced);
    }
    layout
}

fn strict_margins(layout: &Layout, live_ids: &[u64], buckets: &[BucketReplication]) -> Margins {
    fault_tolerance(
        layout,
        &node_ids(live_ids).into_iter().collect::<BTreeSet<_>>(),
        buckets,
    )
    .strict
    .unwrap()
}

fn tolerated_failures(margins: Margins) -> (Option<usize>, Option<usize>) {
    (
        margins.machines.tolerated_failures,
        margins.zones.tolerated_failures,
    )
}

const ALL_NODES: [u64; 6] = [1, 2, 3, 4, 5, 6];

#[test]
fn the_margin_is_the_number_of_owners_beyond_the_larger_quorum() {
    let six_node_layout = layout_with_owners(&[1, 2, 3, 4, 5, 6]);
    for (bucket, machine_margin, zone_margin) in [
        (replication(3, 2, 2), 1, 1),
        (replication(3, 1, 3), 0, 0),
        (replication(5, 3, 3), 2, 1),
        (replication(6, 3, 4), 2, 1),
        (replication(6, 4, 3), 2, 1),
        // There are only six owners for N = 9, so the quorum is the majority of six.
        (replication(9, 5, 5), 2, 1),
    ] {
        assert_eq!(
            tolerated_failures(strict_margins(&six_node_layout, &ALL_NODES, &[bucket])),
            (Some(machine_margin), Some(zone_margin)),
            "{bucket:?}"
        );
    }
    assert_eq!(
        tolerated_failures(strict_margins(&layout_with_owners(&[1]), &ALL_NODES, &[])),
        (Some(0), Some(0))
    );
    // With two of three owners in one zone, the layout tolerates the failure of any one machine,
    // but not the failure of that zone.
    assert_eq!(
        tolerated_failures(strict_margins(
            &layout_with_owners(&[1, 4, 2]),
            &ALL_NODES,
            &[]
        )),
        (Some(1), Some(0))
    );
}

#[test]
fn dead_and_unsynced_owners_do_not_count_for_the_margin() {
    let mut six_node_layout = layout_with_owners(&[1, 2, 3, 4, 5, 6]);
    assert_eq!(
        tolerated_failures(strict_margins(&six_node_layout, &[2, 3, 4, 5, 6], &[])),
        (Some(0), Some(0))
    );
    let margins_without_quorum = strict_margins(&six_node_layout, &[3, 4, 5, 6], &[]);
    assert_eq!(
        (
            tolerated_failures(margins_without_quorum),
            margins_without_quorum
                .machines
                .limiting_quorum
                .live_owner_count,
            margins_without_quorum
                .machines
                .limiting_quorum
                .required_count
        ),
        ((None, None), 1, 2)
    );
    six_node_layout
        .assignments
        .get_mut(PartitionId(9))
        .current
        .synced = node_ids(&[1, 3, 4, 5, 6]);
    let limiting_quorum = strict_margins(&six_node_layout, &ALL_NODES, &[])
        .machines
        .limiting_quorum;
    assert_eq!(
        (
            limiting_quorum.partition,
            limiting_quorum.bucket_index,
            limiting_quorum.list_role
        ),
        (PartitionId(9), 0, ListRole::ReadWrite)
    );
}

#[test]
fn an_owner_that_is_not_synced_counts_for_the_write_quorum() {
    let mut three_owner_layout = layout_with_owners(&[1, 2, 3]);
    three_owner_layout
        .assignments
        .get_mut(PartitionId(9))
        .current
        .synced = node_ids(&[1, 2]);

    let margins_with_w_3 = strict_margins(&three_owner_layout, &ALL_NODES, &[replication(3, 2, 3)]);
    let margins_with_r_3 = strict_margins(&three_owner_layout, &ALL_NODES, &[replication(3, 3, 2)]);

    assert_eq!(tolerated_failures(margins_with_w_3), (Some(0), Some(0)));
    assert_eq!(tolerated_failures(margins_with_r_3), (None, None));
}

#[test]
fn old_and_new_owners_both_count_and_the_limiting_list_is_reported() {
    let mut six_node_layout = layout_with_owners(&[1, 2, 3]);
    let buckets = [
        replication(2, 2, 1),
        replication(3, 2, 2),
        replication(3, 2, 2),
    ];
    let assignment = six_node_layout.assignments.get_mut(PartitionId(200));
    assignment.next = Some(NextList {
        list: preference_list(7, &[4, 5, 6], &[]),
        reads_since_version: None,
    });
    assert_eq!(
        tolerated_failures(strict_margins(&six_node_layout, &ALL_NODES, &buckets[1..])),
        (Some(1), Some(1)),
        "nobody is synced there and nobody need be"
    );
    let limiting_quorum = strict_margins(&six_node_layout, &[1, 2, 3, 4, 5], &buckets[1..])
        .machines
        .limiting_quorum;
    assert_eq!(
        (
            limiting_quorum.partition,
            limiting_quorum.bucket_index,
            limiting_quorum.list_role
        ),
        (PartitionId(200), 0, ListRole::WriteOnly)
    );
    six_node_layout.assignments.get_mut(PartitionId(200)).next = Some(NextList {
        list: preference_list(7, &[4, 5, 6], &[4, 5]),
        reads_since_version: Some(8),
    });
    let margin = strict_margins(&six_node_layout, &ALL_NODES, &buckets[1..]).machines;
    assert_eq!(
        (
            margin.tolerated_failures,
            margin.limiting_quorum.partition,
            margin.limiting_quorum.list_role
        ),
        (Some(0), PartitionId(200), ListRole::ReadWrite)
    );
    let margin = strict_margins(&six_node_layout, &ALL_NODES, &buckets).machines;
    assert_eq!(
        (
            margin.tolerated_failures,
            margin.limiting_quorum.partition,
            margin.limiting_quorum.bucket_index
        ),
        (Some(0), PartitionId(0), 0)
    );
}

#[test]
fn weak_buckets_are_reported_separately() {
    let buckets = [replication(3, 1, 1), replication(3, 2, 2)];
    let six_node_layout = layout_with_owners(&[1, 2, 3]);
    let mixed_tolerance = fault_tolerance(
        &six_node_layout,
        &node_ids(&ALL_NODES).into_iter().collect(),
        &buckets,
    );
    let strict_bucket_margins = mixed_tolerance.strict.unwrap();
    let weak_bucket_margins = mixed_tolerance.weak.unwrap();
    assert_eq!(
        (
            tolerated_failures(strict_bucket_margins),
            tolerated_failures(weak_bucket_margins)
        ),
        ((Some(1), Some(1)), (Some(2), Some(2)))
    );
    assert_eq!(
        (
            strict_bucket_margins.machines.limiting_quorum.bucket_index,
            weak_bucket_margins.machines.limiting_quorum.bucket_index
        ),
        (1, 0)
    );
    let weak_only_tolerance = fault_tolerance(
        &six_node_layout,
        &node_ids(&ALL_NODES).into_iter().collect(),
        &buckets[..1],
    );
    assert!(weak_only_tolerance.strict.is_none());
    assert!(weak_only_tolerance.weak.is_some());
}
