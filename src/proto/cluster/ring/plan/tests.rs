//! Tests that the preview of a plan matches what committing the plan does.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::fixtures::{candidate, single_node_layout};
use crate::cluster::ring::layout::{Candidate, Layout};
use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams};
use crate::cluster::ring::plan::{PartitionCounts, Plan};
use crate::cluster::ring::transition::LayoutChangeError;
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;

fn candidates(ids: &[u64]) -> BTreeMap<NodeId, Candidate> {
    ids.iter().map(|&id| (NodeId(id), candidate(id))).collect()
}

/// Completes all transitions (changes of owners). Every node repeatedly reports that it has stored
/// the latest layout and has copied its partitions.
fn finish_transitions(layout: &mut Layout, replication_settings: &[BucketReplication]) {
    loop {
        let layout_before = layout.clone();
        let synced_lists: Vec<_> = layout
            .assignments()
            .map(|(partition, assignment)| (partition, assignment.target_list().since_version))
            .collect();
        let nodes: Vec<_> = layout
            .candidates
            .keys()
            .chain(layout.leaving_zones.keys())
            .copied()
            .collect();
        for node in nodes {
            layout.handle_sync_report(
                node,
                layout_before.version,
                &synced_lists,
                replication_settings,
            );
        }
        if *layout == layout_before {
            return assert!(layout.has_no_transitions());
        }
    }
}

#[test]
fn the_preview_lists_exactly_the_partitions_that_move() {
    let buckets = [BucketReplication::default()];
    let mut layout = single_node_layout();
    layout
        .commit_plan(Plan::new(&layout, candidates(&[1, 2, 3])), &buckets)
        .unwrap();
    finish_transitions(&mut layout, &buckets);

    let plan = Plan::new(&layout, candidates(&[1, 2, 3, 4]));
    let preview = plan.preview(
        &layout,
        &candidates(&[1, 2, 3, 4]).into_keys().collect(),
        &buckets,
    );
    assert_eq!(preview.moves.len(), 192);
    assert!(preview.moves.iter().all(|(_, node)| *node == NodeId(4)));
    assert_eq!(
        preview.partition_counts[&NodeId(4)],
        PartitionCounts {
            owned_before: 0,
            owned_after: 192,
            gained: 192,
            lost: 0
        }
    );
    assert_eq!(
        preview.partition_counts[&NodeId(1)],
        PartitionCounts {
            owned_before: 256,
            owned_after: 192,
            gained: 0,
            lost: 64
        }
    );
    assert_eq!(
        (
            preview.tolerance_before.clone(),
            preview
                .tolerance_before
                .strict
                .unwrap()
                .machines
                .tolerated_failures
        ),
        (preview.tolerance_after, Some(1))
    );
    // With a bucket of five replicas, the new node gains every partition.
    let buckets_with_5_replicas = [
        BucketReplication::default(),
        ReplicationParams { n: 5, r: 3, w: 3 }.into(),
    ];
    assert_eq!(
        plan.preview(&layout, &BTreeSet::new(), &buckets_with_5_replicas)
            .moves
            .len(),
        PARTITIONS
    );

    layout.commit_plan(plan.clone(), &buckets).unwrap();
    let partitions_in_transition = layout
        .assignments()
        .filter(|(_, assignment)| assignment.next.is_some())
        .map(|(partition, _)| partition);
    assert_eq!(
        partitions_in_transition.collect::<Vec<_>>(),
        preview
            .moves
            .iter()
            .map(|(partition, _)| *partition)
            .collect::<Vec<_>>()
    );
    // Committing the same plan again does not restart the transitions in progress.
    let repeated_plan = Plan::new(&layout, candidates(&[1, 2, 3, 4]));
    assert_eq!(repeated_plan.lists, plan.lists);
    let epochs = |layout: &Layout| {
        layout
            .assignments()
            .map(|(_, assignment)| assignment.epoch)
            .collect::<Vec<_>>()
    };
    let epochs_before = epochs(&layout);
    layout.commit_plan(repeated_plan, &buckets).unwrap();
    assert_eq!(epochs(&layout), epochs_before);
    finish_transitions(&mut layout, &buckets);
    assert!(
        layout
            .assignments()
            .zip(plan.lists)
            .all(|((_, assignment), list)| assignment.current.owners == list)
    );
}

#[test]
fn growing_from_one_node_adds_fault_tolerance_and_an_empty_plan_is_refused() {
    let mut layout = single_node_layout();
    let live_nodes = candidates(&[1, 2, 3]).into_keys().collect();
    let preview = Plan::new(&layout, candidates(&[1, 2, 3])).preview(&layout, &live_nodes, &[]);
    assert_eq!(preview.moves.len(), 2 * PARTITIONS);
    let tolerated_failures = [preview.tolerance_before, preview.tolerance_after]
        .map(|tolerance| tolerance.strict.unwrap().machines.tolerated_failures);
    assert_eq!(tolerated_failures, [Some(0), Some(1)]);
    assert_eq!(
        layout.commit_plan(Plan::new(&layout, BTreeMap::new()), &[]),
        Err(LayoutChangeError::Malformed)
    );
}
