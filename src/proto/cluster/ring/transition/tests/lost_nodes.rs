//! Tests how a partition's list of owners changes when nodes are permanently lost or have lost
//! their data. A node that has lost its data is refilled from the other owners.
//!
//! `phase` names the stage of a transition from the current to the next list of owners:
//! - `Rest`: there is no transition.
//! - `Both`: writes use both lists, and reads use the current list.
//! - `ReadNext`: writes use both lists, and reads use the next list.

use std::collections::BTreeSet;

use super::{
    PARTITION, layout_at_rest, phase, plan_with_owners, read_owners, report_adopted, report_synced,
};
use crate::cluster::ring::fixtures::{node_ids, replication, single_node_layout};
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;

#[test]
fn lost_nodes_are_removed_from_the_owner_list_only_if_they_block_the_partition() {
    let replications = [replication(3, 2, 2)];
    let node_set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    layout
        .commit_plan(plan_with_owners(&layout, &[3, 4, 5]), &replications)
        .unwrap();
    let version = layout.version;
    let epoch = layout.assignment(PARTITION).epoch;
    assert_eq!(
        layout.accept_loss(&node_set(&[1]), &replications),
        [],
        "two of three are enough"
    );
    assert_eq!(
        (
            layout.version,
            layout.assignment(PARTITION).epoch,
            layout.assignment(PARTITION).current.has_lost_owners
        ),
        (version, epoch, false)
    );
    assert_eq!(read_owners(&layout, replications[0]), node_ids(&[2, 3]));
    assert_eq!(
        layout.accept_loss(&node_set(&[1, 2]), &replications).len(),
        PARTITIONS
    );
    assert_eq!(layout.assignment(PARTITION).epoch, layout.version);
    // The next owners must merge the data of node 3, the last current owner, before they serve
    // reads.
    assert_eq!(
        (phase(&layout), read_owners(&layout, replications[0])),
        ("Both", node_ids(&[3]))
    );
    let sources = layout
        .assignment(PARTITION)
        .sources(NodeId(4), &replications);
    assert!(sources[0].is_satisfied_by(&node_ids(&[3]).into_iter().collect()));
    report_synced(&mut layout, &[3, 4], &replications);
    report_adopted(&mut layout, &[3], &replications);
    assert_eq!(
        (
            phase(&layout),
            layout.assignment(PARTITION).current.has_lost_owners
        ),
        ("Rest", false)
    );
    assert!(layout.leaving_zones.is_empty());
}

#[test]
fn if_all_current_owners_are_lost_the_next_owners_sync_from_each_other() {
    let replications = [replication(3, 2, 2)];
    let lost_nodes: BTreeSet<_> = node_ids(&[1, 2, 3]).into_iter().collect();
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    layout
        .commit_plan(plan_with_owners(&layout, &[4, 5, 6, 7]), &replications)
        .unwrap();
    layout.accept_loss(&lost_nodes, &replications);
    // With a replica count of 3, the first three of the four next owners become the current owners.
    // After an accepted loss, every quorum needs all three, because none of them is known to hold
    // every acked write.
    assert_eq!(
        (
            phase(&layout),
            layout
                .assignment(PARTITION)
                .read_quorum(replications[0])
                .required_count
        ),
        ("Both", 3)
    );
    assert_eq!(read_owners(&layout, replications[0]), node_ids(&[4, 5, 6]));
    let sources = layout
        .assignment(PARTITION)
        .sources(NodeId(4), &replications);
    assert!(sources[0].is_satisfied_by(&node_ids(&[4, 5, 6]).into_iter().collect()));
    assert!(!sources[0].is_satisfied_by(&node_ids(&[4, 5]).into_iter().collect()));
    report_synced(&mut layout, &[4, 5], &replications);
    report_adopted(&mut layout, &[4, 5, 6], &replications);
    assert_eq!(
        (phase(&layout), read_owners(&layout, replications[0])),
        ("Rest", node_ids(&[4, 5]))
    );
    assert!(layout.leaving_zones.is_empty());

    // Nothing is lost if reads already use the next list. The transition was waiting only for the
    // old owners to report that they had adopted the layout.
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    layout
        .commit_plan(plan_with_owners(&layout, &[4, 5, 6]), &replications)
        .unwrap();
    report_synced(&mut layout, &[4, 5], &replications);
    assert_eq!(phase(&layout), "ReadNext");
    layout.accept_loss(&lost_nodes, &replications);
    assert_eq!(
        (phase(&layout), read_owners(&layout, replications[0])),
        ("Rest", node_ids(&[4, 5]))
    );

    // If all owners in both lists are gone, the partition stays blocked.
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    layout
        .commit_plan(plan_with_owners(&layout, &[4]), &replications)
        .unwrap();
    assert_eq!(
        layout.accept_loss(
            &node_ids(&[1, 2, 3, 4]).into_iter().collect(),
            &replications
        ),
        []
    );
    assert_eq!(
        (phase(&layout), read_owners(&layout, replications[0])),
        ("Both", vec![])
    );
}

#[test]
fn reads_return_to_the_current_list_if_the_next_list_loses_its_quorum() {
    let replications = [replication(3, 2, 2)];
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    layout
        .commit_plan(plan_with_owners(&layout, &[4, 5, 1]), &replications)
        .unwrap();
    report_synced(&mut layout, &[4, 5], &replications);
    assert_eq!(phase(&layout), "ReadNext");
    layout.accept_loss(&node_ids(&[4, 5]).into_iter().collect(), &replications);
    assert_eq!(
        (phase(&layout), read_owners(&layout, replications[0])),
        ("Both", node_ids(&[1, 2, 3]))
    );
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3]), &replications)
        .unwrap();
    assert_eq!(phase(&layout), "Rest");
}

#[test]
fn a_node_that_lost_its_data_serves_no_reads_until_it_is_refilled() {
    let replications = [replication(3, 2, 2)];
    let mut layout = layout_at_rest(&[1, 2, 3], &replications);
    // An owner list is identified by its `since_version`.
    let owner_list_id = layout.assignment(PARTITION).current.since_version;
    let version_before = layout.version;
    layout.mark_lost(NodeId(2));
    assert_eq!(
        (
            layout.assignment(PARTITION).epoch,
            read_owners(&layout, replications[0])
        ),
        (version_before + 1, node_ids(&[1, 3]))
    );
    layout.handle_sync_report(
        NodeId(2),
        version_before,
        &[(PARTITION, owner_list_id)],
        &replications,
    );
    assert_eq!(
        read_owners(&layout, replications[0]),
        node_ids(&[1, 3]),
        "it said so before it lost them"
    );
    let refill_sources = layout
        .assignment(PARTITION)
        .refill_sources(NodeId(2), &replications);
    assert_eq!(
        (
            refill_sources.target_list_id,
            refill_sources.epoch,
            refill_sources.nodes(),
            refill_sources.requirements[0].required_count
        ),
        (owner_list_id, version_before + 1, node_ids(&[1, 3]), 2)
    );
    layout.handle_sync_report(
        NodeId(2),
        version_before + 1,
        &[(PARTITION, owner_list_id)],
        &replications,
    );
    assert_eq!(read_owners(&layout, replications[0]), node_ids(&[1, 2, 3]));
    // If all owners have lost data, an operator must accept the loss. The owners then continue with
    // their remaining data.
    for id in [1, 2, 3] {
        layout.mark_lost(NodeId(id));
    }
    assert_eq!(
        layout.accept_loss(&BTreeSet::new(), &replications).len(),
        PARTITIONS
    );
    assert_eq!(
        (
            phase(&layout),
            layout
                .assignment(PARTITION)
                .read_quorum(replications[0])
                .required_count
        ),
        ("Both", 3)
    );
    report_synced(&mut layout, &[1, 2], &replications);
    report_adopted(&mut layout, &[1, 2, 3], &replications);
    assert_eq!(
        (
            phase(&layout),
            layout
                .assignment(PARTITION)
                .read_quorum(replications[0])
                .required_count
        ),
        ("Rest", 2)
    );
}

#[test]
fn a_refill_is_partial_only_if_a_full_refill_cannot_finish() {
    let partial_source_nodes = |write_quorum,
                                lost_nodes: &[NodeId],
                                unsynced_nodes: &[NodeId],
                                removed_nodes: &[NodeId]| {
        let mut assignment = single_node_layout().assignment(PARTITION).clone();
        assignment.current.owners = node_ids(&[1, 2, 3]);
        assignment.current.synced = node_ids(&[2, 3]);
        assignment
            .current
            .synced
            .retain(|node| !lost_nodes.contains(node) && !unsynced_nodes.contains(node));

        let is_member = |node| !removed_nodes.contains(&node);
        let partial_sources = assignment.partial_refill_sources(
            NodeId(1),
            &[replication(3, 2, write_quorum)],
            is_member,
            |node| lost_nodes.contains(&node),
        )?;
        assert_eq!(
            partial_sources.requirements[0].required_count,
            partial_sources.nodes().len(),
            "every remaining copy is merged"
        );
        Some(partial_sources.nodes())
    };
    let second_owner = [NodeId(2)];

    assert_eq!(partial_source_nodes(2, &[], &[], &[]), None);
    assert_eq!(
        partial_source_nodes(2, &[], &second_owner, &[]),
        None,
        "the third owner syncs the second"
    );
    assert_eq!(
        partial_source_nodes(3, &second_owner, &[], &[]),
        None,
        "the third owner has every acked write"
    );
    assert_eq!(
        partial_source_nodes(2, &second_owner, &[], &[]),
        Some(node_ids(&[2, 3]))
    );
    assert_eq!(
        partial_source_nodes(2, &[], &[], &second_owner),
        Some(node_ids(&[3]))
    );
    assert_eq!(
        partial_source_nodes(3, &second_owner, &[NodeId(3)], &[]),
        Some(node_ids(&[2])),
        "no owner can sync the third"
    );
}

#[test]
fn a_nodes_copy_is_redundant_only_if_the_other_owners_hold_every_acked_write() {
    let owners = node_ids(&[1, 2, 3]);
    let mut assignment = single_node_layout().assignment(PARTITION).clone();
    (assignment.current.owners, assignment.current.synced) = (owners.clone(), owners);
    assert!(assignment.is_copy_redundant(NodeId(3), replication(3, 2, 2)));
    assert!(
        !assignment.is_copy_redundant(NodeId(3), replication(3, 3, 1)),
        "it may have acked something alone"
    );
    assert!(
        !assignment.is_copy_redundant(NodeId(1), replication(1, 1, 1)),
        "nobody else owns it"
    );
    assert!(
        assignment.is_copy_redundant(NodeId(3), replication(1, 1, 1)),
        "it is nothing of its own"
    );
    assignment.current.synced = node_ids(&[2, 3]);
    assert!(
        !assignment.is_copy_redundant(NodeId(3), replication(3, 2, 2)),
        "one of the others is lost as well"
    );
    assert!(
        assignment.is_copy_redundant(NodeId(3), replication(3, 1, 3)),
        "any one of them has all"
    );
}
