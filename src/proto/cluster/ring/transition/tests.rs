//! Tests transitions, phase by phase. A transition moves a partition from its current list of
//! owners to a next list, or changes a bucket's replica count N and quorum sizes R and W. An owner
//! is synced once it holds all acknowledged (acked) writes. To become synced, it merges the data of
//! other owners, its sources.

mod lost_nodes;

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::fixtures::{candidate, node_ids, replication, single_node_layout};
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams};
use crate::cluster::ring::plan::Plan;
use crate::cluster::ring::transition::LayoutChangeError;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;

/// The partition that the tests inspect. Unless noted, all partitions have the same owners.
const PARTITION: PartitionId = PartitionId(7);

/// Returns a plan that assigns these owners to every partition.
fn plan_with_owners(layout: &Layout, owners: &[u64]) -> Plan {
    let candidates: BTreeMap<_, _> = owners
        .iter()
        .map(|&id| (NodeId(id), candidate(id)))
        .collect();
    Plan {
        base_version: layout.planned_version,
        candidates,
        lists: vec![node_ids(owners); PARTITIONS],
    }
}

/// Makes these nodes report that they have adopted the current layout version.
fn report_adopted(layout: &mut Layout, ids: &[u64], buckets: &[BucketReplication]) {
    let version = layout.version;
    for id in ids {
        layout.handle_sync_report(NodeId(*id), version, &[], buckets);
    }
}

/// Makes each of these nodes report that it is synced in every partition's target list. The target
/// list is the next list during a transition, and the current list otherwise.
fn report_synced(layout: &mut Layout, ids: &[u64], buckets: &[BucketReplication]) {
    for id in ids {
        let synced: Vec<_> = layout
            .assignments()
            .map(|(partition, assignment)| (partition, assignment.target_list().since_version))
            .collect();
        let version = layout.version;
        layout.handle_sync_report(NodeId(*id), version, &synced, buckets);
    }
}

/// Returns the transition phase of `PARTITION`. `Rest` means no transition. In `Both`, writes use
/// both lists and reads use the current list. In `ReadNext`, reads use the next list.
fn phase(layout: &Layout) -> &'static str {
    match &layout.assignment(PARTITION).next {
        None => "Rest",
        Some(next) if next.reads_since_version.is_some() => "ReadNext",
        Some(_) => "Both",
    }
}

fn phase_version_and_epoch(layout: &Layout) -> (&'static str, u64, u64) {
    let epoch = layout.assignment(PARTITION).epoch;
    (phase(layout), layout.version, epoch)
}

fn read_owners(layout: &Layout, bucket: BucketReplication) -> Vec<NodeId> {
    layout
        .assignment(PARTITION)
        .read_quorum(bucket)
        .owners
        .into_owned()
}

/// Returns a layout with these owners, all synced, and no transition in progress.
fn layout_at_rest(owners: &[u64], buckets: &[BucketReplication]) -> Layout {
    let mut layout = single_node_layout();
    layout
        .commit_plan(plan_with_owners(&layout, owners), buckets)
        .unwrap();
    report_adopted(&mut layout, &[1], buckets);
    report_synced(&mut layout, owners, buckets);
    report_adopted(&mut layout, &[1], buckets);
    report_synced(&mut layout, owners, buckets);
    assert!(layout.has_no_transitions());
    layout
}

#[test]
fn a_partition_grows_from_one_owner_to_three_in_phases() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = single_node_layout();
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3]), &default_buckets)
        .unwrap();
    assert_eq!(phase_version_and_epoch(&layout), ("Both", 2, 2));
    assert_eq!(read_owners(&layout, default_buckets[0]), node_ids(&[1]));
    report_adopted(&mut layout, &[1, 2, 3], &default_buckets);
    report_synced(&mut layout, &[2], &default_buckets);
    assert_eq!(phase(&layout), "Both", "R is 2");
    report_synced(&mut layout, &[1], &default_buckets);
    assert_eq!(phase_version_and_epoch(&layout), ("ReadNext", 3, 3));
    assert_eq!(read_owners(&layout, default_buckets[0]), node_ids(&[1, 2]));
    report_adopted(&mut layout, &[2, 3], &default_buckets);
    assert_eq!(
        phase(&layout),
        "ReadNext",
        "the old owner might still answer by the old list"
    );
    report_adopted(&mut layout, &[1], &default_buckets);
    assert_eq!(phase_version_and_epoch(&layout), ("Rest", 4, 4));
    assert_eq!(
        layout.assignment(PARTITION).current.owners,
        node_ids(&[1, 2, 3])
    );
    // The third owner can become synced, and so serve reads, after the transition has ended.
    report_synced(&mut layout, &[3], &default_buckets);
    assert_eq!(
        read_owners(&layout, default_buckets[0]),
        node_ids(&[1, 2, 3])
    );
    assert_eq!((layout.version, layout.has_no_transitions()), (4, true));
}

#[test]
fn reports_with_a_wrong_layout_version_or_list_id_or_node_are_ignored() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = single_node_layout();
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3]), &default_buckets)
        .unwrap();
    let list_id = layout.assignment(PARTITION).target_list().since_version;
    let layout_before = layout.clone();
    assert!(!layout.handle_sync_report(
        NodeId(2),
        layout.version + 1,
        &[(PARTITION, list_id)],
        &default_buckets
    ));
    assert!(
        !layout.handle_sync_report(
            NodeId(9),
            layout.version,
            &[(PARTITION, list_id)],
            &default_buckets
        ),
        "it is no node of the layout"
    );
    assert!(layout == layout_before);
    layout.handle_sync_report(
        NodeId(2),
        list_id - 1,
        &[(PARTITION, list_id)],
        &default_buckets,
    );
    layout.handle_sync_report(
        NodeId(2),
        list_id,
        &[(PARTITION, list_id + 1)],
        &default_buckets,
    );
    assert!(layout.assignment(PARTITION).target_list().synced.is_empty());
    layout.handle_sync_report(
        NodeId(2),
        list_id,
        &[(PARTITION, list_id)],
        &default_buckets,
    );
    assert_eq!(
        layout.assignment(PARTITION).target_list().synced,
        node_ids(&[2])
    );
}

#[test]
fn the_next_list_can_be_replaced_or_cancelled_until_it_serves_reads() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = layout_at_rest(&[1, 2, 3], &default_buckets);
    let stale_plan = plan_with_owners(&layout, &[1, 2, 9]);
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 4]), &default_buckets)
        .unwrap();
    assert_eq!(
        layout.commit_plan(stale_plan, &default_buckets),
        Err(LayoutChangeError::Stale)
    );
    report_adopted(&mut layout, &[1, 2, 3, 4], &default_buckets);
    report_synced(&mut layout, &[4], &default_buckets);
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 5]), &default_buckets)
        .unwrap();
    let assignment = layout.assignment(PARTITION);
    assert!(
        assignment.target_list().synced.is_empty(),
        "what 4 merged missed what was acked by 5's list"
    );
    assert_eq!(
        (assignment.epoch, assignment.target_list().owners.clone()),
        (layout.version, node_ids(&[1, 2, 5]))
    );
    assert!(layout.leaving_zones.contains_key(&NodeId(3)));
    assert!(!layout.leaving_zones.contains_key(&NodeId(4)));
    layout
        .commit_plan(plan_with_owners(&layout, &[3, 2, 1]), &default_buckets)
        .unwrap();
    let assignment = layout.assignment(PARTITION);
    assert_eq!((phase(&layout), assignment.epoch), ("Rest", layout.version));
    assert_eq!(
        (
            assignment.current.owners.clone(),
            assignment.current.synced.clone()
        ),
        (node_ids(&[3, 2, 1]), node_ids(&[1, 2, 3]))
    );

    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 4]), &default_buckets)
        .unwrap();
    report_adopted(&mut layout, &[1, 2, 3, 4], &default_buckets);
    report_synced(&mut layout, &[4], &default_buckets);
    report_synced(&mut layout, &[1], &default_buckets);
    assert_eq!(phase(&layout), "ReadNext");
    let layout_before = layout.clone();
    assert_eq!(
        layout.commit_plan(plan_with_owners(&layout, &[1, 2, 5]), &default_buckets),
        Err(LayoutChangeError::PartitionBusy(PartitionId(0)))
    );
    assert!(layout == layout_before);
}

#[test]
fn reordering_owners_or_changing_owners_that_no_bucket_uses_needs_no_transition() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = layout_at_rest(&[1, 2, 3], &default_buckets);
    let epoch = layout.assignment(PARTITION).epoch;
    layout
        .commit_plan(plan_with_owners(&layout, &[3, 1, 2, 4]), &default_buckets)
        .unwrap();
    assert_eq!(
        (phase(&layout), layout.assignment(PARTITION).epoch),
        ("Rest", epoch)
    );
    assert_eq!(
        layout.assignment(PARTITION).current.synced,
        node_ids(&[1, 2, 3, 4])
    );
    // If a bucket uses the fourth owner, changing that owner needs a transition.
    let buckets_with_n_5 = [replication(3, 2, 2), replication(5, 3, 3)];
    layout
        .commit_plan(plan_with_owners(&layout, &[3, 1, 2, 5]), &buckets_with_n_5)
        .unwrap();
    assert_eq!(phase(&layout), "Both");
}

#[test]
fn a_transition_waits_for_the_quorums_of_every_bucket() {
    let buckets = [replication(3, 2, 2), replication(5, 3, 3)];
    let mut layout = layout_at_rest(&[1, 2, 3, 4, 5], &buckets);
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 6, 4, 5]), &buckets)
        .unwrap();
    report_adopted(&mut layout, &[1, 2, 3, 4, 5, 6], &buckets);
    report_synced(&mut layout, &[4, 5, 1], &buckets);
    assert_eq!(
        phase(&layout),
        "Both",
        "3 of 5, but of the first three only one"
    );
    report_synced(&mut layout, &[6], &buckets);
    assert_eq!(phase(&layout), "ReadNext");
    // The transition ends when no read from the old list can reach a quorum. So two of nodes 1 to
    // 3, and three of nodes 1 to 5, must have adopted the new layout.
    report_adopted(&mut layout, &[1, 2], &buckets);
    assert_eq!(phase(&layout), "ReadNext");
    report_adopted(&mut layout, &[4], &buckets);
    assert_eq!(phase(&layout), "Rest");
}

#[test]
fn a_new_owner_must_merge_enough_sources_to_cover_every_acked_write() {
    let buckets = [replication(3, 2, 2), replication(5, 2, 4)];
    let mut layout = layout_at_rest(&[1, 2, 3, 4, 5], &buckets);
    layout
        .commit_plan(plan_with_owners(&layout, &[6, 2, 3, 4, 5]), &buckets)
        .unwrap();
    let sources = layout.assignment(PARTITION).sources(NodeId(6), &buckets);
    assert_eq!(sources.len(), 1);
    assert_eq!(
        (sources[0].target_list_id, sources[0].epoch),
        (layout.version, layout.version)
    );
    let is_enough = |ids: &[u64]| {
        sources[0].is_satisfied_by(&ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>())
    };
    assert!(is_enough(&[1, 2]));
    assert!(is_enough(&[3, 1]));
    // The first bucket needs two of nodes 1 to 3, and the second needs two of nodes 1 to 5.
    assert!(!is_enough(&[1, 5]));
    assert!(!is_enough(&[4, 5]));
    assert!(!is_enough(&[2]));
    assert!(!is_enough(&[]));
    // Node 4 is an owner only for the bucket with five replicas.
    let sources = layout.assignment(PARTITION).sources(NodeId(4), &buckets);
    assert!(sources[0].is_satisfied_by(&node_ids(&[4, 5]).into_iter().collect()));
    assert_eq!(
        layout.assignment(PARTITION).sources(NodeId(1), &buckets),
        []
    );
    assert_eq!(sources[0].nodes(), node_ids(&[1, 2, 3, 4, 5]));
}

#[test]
fn an_owner_that_is_unsynced_after_the_transition_needs_one_synced_source() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = single_node_layout();
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3]), &default_buckets)
        .unwrap();
    let sources_in_transition = layout
        .assignment(PARTITION)
        .sources(NodeId(3), &default_buckets);
    report_synced(&mut layout, &[1, 2], &default_buckets);
    report_adopted(&mut layout, &[1], &default_buckets);
    assert_eq!(phase(&layout), "Rest");
    // Node 3's merges during the transition no longer count, because `source_list_id` has changed
    // from the old list to the new list.
    let sources_at_rest = layout
        .assignment(PARTITION)
        .sources(NodeId(3), &default_buckets);
    assert_eq!(
        (
            sources_in_transition[0].target_list_id,
            sources_in_transition[0].source_list_id
        ),
        (sources_at_rest[0].target_list_id, 1)
    );
    assert_eq!(
        sources_at_rest[0].source_list_id,
        sources_at_rest[0].target_list_id
    );
    assert_eq!(
        (sources_at_rest.len(), sources_at_rest[0].nodes()),
        (1, node_ids(&[1, 2]))
    );
    assert!(sources_at_rest[0].is_satisfied_by(&node_ids(&[2]).into_iter().collect()));
    assert!(!sources_at_rest[0].is_satisfied_by(&node_ids(&[3]).into_iter().collect()));
    // In a new transition, node 3 needs one source for the current list, and the usual two for the
    // next list.
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 3, 4]), &default_buckets)
        .unwrap();
    let sources = layout
        .assignment(PARTITION)
        .sources(NodeId(3), &default_buckets);
    assert_eq!(
        sources
            .iter()
            .map(|sources| sources.requirements[0].required_count)
            .collect::<Vec<_>>(),
        [1, 2]
    );
    // An owner that lost acked data needs more sources than an owner that never had the data.
    let refill_sources = layout
        .assignment(PARTITION)
        .refill_sources(NodeId(1), &default_buckets);
    assert_eq!(
        (
            refill_sources.nodes(),
            refill_sources.requirements[0].required_count
        ),
        (node_ids(&[2]), 2)
    );
}

#[test]
fn a_new_single_replica_bucket_does_not_prevent_an_owner_from_syncing() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = single_node_layout();
    layout
        .commit_plan(plan_with_owners(&layout, &[3, 1, 2]), &default_buckets)
        .unwrap();
    report_synced(&mut layout, &[1, 2], &default_buckets);
    report_adopted(&mut layout, &[1], &default_buckets);
    assert_eq!(phase(&layout), "Rest");
    let sources = layout
        .assignment(PARTITION)
        .sources(NodeId(3), &[default_buckets[0], replication(1, 1, 1)]);
    assert!(sources[0].is_satisfied_by(&[NodeId(2)].into()));
    assert!(!sources[0].is_satisfied_by(&BTreeSet::new()));
}

#[test]
fn a_former_owner_may_delete_its_data_once_all_owners_are_synced() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = layout_at_rest(&[1, 2, 3], &default_buckets);
    layout
        .commit_plan(plan_with_owners(&layout, &[4, 2, 3, 1]), &default_buckets)
        .unwrap();
    let may_delete =
        |layout: &Layout, id| layout.may_delete_data(NodeId(id), PARTITION, default_buckets[0]);
    report_synced(&mut layout, &[2, 3], &default_buckets);
    assert_eq!(phase(&layout), "ReadNext");
    assert!(!may_delete(&layout, 1));
    report_adopted(&mut layout, &[1, 2, 3], &default_buckets);
    assert_eq!(phase(&layout), "Rest");
    assert!(!may_delete(&layout, 1), "4 may yet want it");
    report_synced(&mut layout, &[4], &default_buckets);
    assert!(
        may_delete(&layout, 1),
        "also though it is in the list, as the fourth of three"
    );
    assert!(!may_delete(&layout, 2));
    assert!(may_delete(&layout, 9));
    assert!(!layout.may_delete_data(NodeId(1), PARTITION, replication(5, 3, 3)));
}

#[test]
fn a_change_of_quorum_sizes_is_a_transition_in_which_both_sizes_apply() {
    let old_replication = replication(3, 2, 2);
    let new_params = ReplicationParams { n: 3, r: 1, w: 3 };
    let mut layout = layout_at_rest(&[1, 2, 3], &[old_replication]);
    let bucket = layout
        .change_replication(old_replication, new_params)
        .unwrap();
    assert_eq!(
        layout
            .assignment(PARTITION)
            .write_quorums(bucket)
            .map(|quorum| quorum.required_count)
            .collect::<Vec<_>>(),
        [2, 3]
    );
    assert_eq!(
        (
            layout
                .assignment(PARTITION)
                .read_quorum(bucket)
                .required_count,
            layout.is_replication_settled(bucket)
        ),
        (2, false)
    );
    assert_eq!(
        layout.change_replication(bucket, new_params),
        Err(LayoutChangeError::ReplicationChangePending)
    );
    report_synced(&mut layout, &[3], &[bucket]);
    assert_eq!(
        (
            phase(&layout),
            layout
                .assignment(PARTITION)
                .read_quorum(bucket)
                .required_count
        ),
        ("ReadNext", 1)
    );
    report_adopted(&mut layout, &[1, 2], &[bucket]);
    assert_eq!(
        (phase(&layout), layout.is_replication_settled(bucket)),
        ("Rest", true)
    );
}

#[test]
fn a_plan_during_a_change_of_quorum_sizes_keeps_the_sizes_of_each_list() {
    let old_replication = replication(3, 1, 3);
    let new_params = ReplicationParams { n: 3, r: 3, w: 1 };
    let mut layout = layout_at_rest(&[1, 2, 3], &[old_replication]);
    let bucket = layout
        .change_replication(old_replication, new_params)
        .unwrap();
    report_synced(&mut layout, &[1, 2, 3], &[bucket]);
    report_adopted(&mut layout, &[1, 2, 3], &[bucket]);
    assert_eq!(phase(&layout), "Rest");
    // The partition's transition has ended, although the bucket still records its previous N, R and
    // W. After a new plan, the current list must keep using the new values.
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 4]), &[bucket])
        .unwrap();
    assert_eq!(
        layout
            .assignment(PARTITION)
            .read_quorum(bucket)
            .required_count,
        3,
        "the old R with the new W would miss what was acked"
    );
    assert_eq!(
        layout.assignment(PARTITION).sources(NodeId(4), &[bucket])[0].requirements[0]
            .required_count,
        3
    );
}

#[test]
fn a_change_of_n_r_w_completes_at_once_only_if_it_affects_no_list() {
    let mut layout = single_node_layout();
    let layout_before = layout.clone();
    let bucket = layout
        .change_replication(replication(3, 2, 2), ReplicationParams { n: 5, r: 3, w: 3 })
        .unwrap();
    assert!(bucket == replication(5, 3, 3));
    assert!(layout == layout_before);
    // A plan that restores the original owners does not cancel an unfinished change of N, R and W.
    let mut layout = layout_at_rest(&[1, 2, 3], &[bucket]);
    let bucket = layout
        .change_replication(bucket, ReplicationParams { n: 2, r: 1, w: 2 })
        .unwrap();
    let base_version = layout.version;
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 4]), &[bucket])
        .unwrap();
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3]), &[bucket])
        .unwrap();
    assert_eq!((phase(&layout), layout.version), ("Both", base_version + 2));
    assert!(layout.assignment(PARTITION).target_list().since_version >= base_version);
}

#[test]
fn adding_owners_during_a_change_of_n_needs_a_transition() {
    let old_replication = replication(5, 3, 3);
    let mut layout = single_node_layout();
    let mut plan_with_short_list = plan_with_owners(&layout, &[1, 2, 3, 4, 5]);
    plan_with_short_list.lists[usize::from(PARTITION.0)] = node_ids(&[1, 2, 3]);
    layout
        .commit_plan(plan_with_short_list, &[old_replication])
        .unwrap();
    for _ in 0..2 {
        report_synced(&mut layout, &[1, 2, 3, 4, 5], &[old_replication]);
    }
    assert!(layout.has_no_transitions());
    let bucket = layout
        .change_replication(old_replication, ReplicationParams { n: 3, r: 2, w: 2 })
        .unwrap();
    assert!(
        phase(&layout) == "Rest",
        "the others change, three owners are the same"
    );
    assert!(
        !layout.is_replication_settled(bucket),
        "the others change, three owners are the same"
    );
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 3, 4, 5]), &[bucket])
        .unwrap();
    let write_quorums: Vec<_> = layout
        .assignment(PARTITION)
        .write_quorums(bucket)
        .map(|quorum| (quorum.owners.into_owned(), quorum.required_count))
        .collect();
    assert_eq!(write_quorums, vec![(node_ids(&[1, 2, 3]), 2); 2]);
}

#[test]
fn removing_a_bucket_unblocks_a_transition_that_waited_for_it() {
    let buckets = [replication(3, 2, 2), replication(3, 3, 1)];
    let mut layout = layout_at_rest(&[1, 2, 3], &buckets);
    layout
        .commit_plan(plan_with_owners(&layout, &[1, 2, 4]), &buckets)
        .unwrap();
    report_synced(&mut layout, &[1, 4], &buckets);
    assert_eq!(phase(&layout), "Both");
    assert!(layout.advance_transitions(&buckets[..1]));
    assert_eq!(phase(&layout), "ReadNext");
}

#[test]
fn malformed_plans_are_refused() {
    let default_buckets = [replication(3, 2, 2)];
    let mut layout = single_node_layout();
    let valid_plan = plan_with_owners(&layout, &[1, 2, 3]);
    let plan_with_list = |list: Vec<NodeId>| {
        let mut plan = valid_plan.clone();
        plan.lists[200] = list;
        plan
    };
    let mut plan_with_zero_weight = valid_plan.clone();
    plan_with_zero_weight
        .candidates
        .get_mut(&NodeId(2))
        .unwrap()
        .weight = 0;
    let mut plan_with_missing_list = valid_plan.clone();
    plan_with_missing_list.lists.pop();
    let ten_ids: Vec<u64> = (1..=10).collect();
    for malformed_plan in [
        plan_with_list(vec![]),
        plan_with_list(node_ids(&[1, 1])),
        plan_with_list(node_ids(&[1, 4])),
        plan_with_zero_weight,
        plan_with_missing_list,
        plan_with_owners(&layout, &ten_ids),
    ] {
        assert_eq!(
            layout.commit_plan(malformed_plan, &default_buckets),
            Err(LayoutChangeError::Malformed)
        );
    }
    assert!(layout == single_node_layout());
}
