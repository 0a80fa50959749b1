//! Tests the claim algorithm, which assigns partitions to nodes, on fixed and random clusters.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::prop;
use proptest::strategy::Strategy;
use proptest::test_runner::Config;
use proptest::{prop_assert, prop_assert_eq, proptest};

use crate::cluster::ring::claim::claim;
use crate::cluster::ring::fixtures::candidate;
use crate::cluster::ring::layout::Candidate;
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;
use ringfort_test_deps::rounds;

type Nodes = BTreeMap<NodeId, Candidate>;
type OwnerLists = Vec<Vec<NodeId>>;

/// Builds candidates from tuples of id, zone and weight.
fn nodes(node_specs: &[(u64, u64, u32)]) -> Nodes {
    let entry = |&(id, zone, weight)| {
        (
            NodeId(id),
            Candidate {
                weight,
                ..candidate(zone)
            },
        )
    };
    node_specs.iter().map(entry).collect()
}

/// Returns nodes of equal weight, each in its own zone.
fn equal_nodes(ids: impl Iterator<Item = u64>) -> Nodes {
    nodes(&ids.map(|id| (id, id, 1)).collect::<Vec<_>>())
}

fn claim_from_previous(nodes: &Nodes, before: &OwnerLists) -> OwnerLists {
    claim(nodes, &before.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

/// Returns, for each node, the number of lists that have it among their first `prefix_len` owners.
fn partition_counts(lists: &OwnerLists, prefix_len: usize) -> BTreeMap<NodeId, usize> {
    let mut partition_counts = BTreeMap::new();
    for node in lists.iter().flat_map(|list| list.iter().take(prefix_len)) {
        *partition_counts.entry(*node).or_default() += 1;
    }
    partition_counts
}

/// Counts the moves. A move is a node that is among the first `prefix_len` owners of a list in
/// `after`, but not in `before`.
fn count_moves(before: &OwnerLists, after: &OwnerLists, prefix_len: usize) -> usize {
    let count_new_owners = |(before, after): (&Vec<NodeId>, &Vec<NodeId>)| {
        let old_owners: BTreeSet<_> = before.iter().take(prefix_len).collect();
        after
            .iter()
            .take(prefix_len)
            .filter(|node| !old_owners.contains(node))
            .count()
    };
    before.iter().zip(after).map(count_new_owners).sum()
}

/// Asserts that every prefix of every list is balanced across zones: owner counts per zone differ
/// by at most one. A zone may have fewer owners if all its nodes are already owners.
fn assert_zones_balanced(nodes: &Nodes, lists: &OwnerLists) {
    let mut zone_sizes = BTreeMap::<&str, usize>::new();
    for candidate in nodes.values().filter(|candidate| candidate.weight > 0) {
        *zone_sizes.entry(&candidate.zone).or_default() += 1;
    }
    for list in lists {
        let mut owners_by_zone: BTreeMap<&str, usize> =
            zone_sizes.keys().map(|zone| (*zone, 0)).collect();
        for node in list {
            *owners_by_zone.get_mut(nodes[node].zone.as_str()).unwrap() += 1;
            let max_owner_count = *owners_by_zone.values().max().unwrap();
            for (zone, count) in &owners_by_zone {
                assert!(
                    count + 1 >= max_owner_count || *count == zone_sizes[zone],
                    "{list:?}: {owners_by_zone:?}"
                );
            }
        }
    }
}

fn assert_lists_valid(nodes: &Nodes, lists: &OwnerLists) {
    let weighted_nodes: BTreeSet<_> = nodes
        .iter()
        .filter(|(_, node)| node.weight > 0)
        .map(|(id, _)| *id)
        .collect();
    assert_eq!(lists.len(), PARTITIONS);
    for list in lists {
        let distinct_owners: BTreeSet<_> = list.iter().copied().collect();
        assert_eq!(
            (list.len(), distinct_owners.len()),
            (weighted_nodes.len().min(9), list.len())
        );
        assert!(distinct_owners.is_subset(&weighted_nodes));
    }
}

#[test]
fn in_clusters_of_up_to_three_every_node_owns_every_partition() {
    assert_eq!(claim(&Nodes::new(), &[]), vec![Vec::new(); PARTITIONS]);
    assert_eq!(
        claim(&nodes(&[(1, 0, 5), (2, 0, 0)]), &[]),
        vec![vec![NodeId(1)]; PARTITIONS]
    );
    for node_count in 2..=3_u64 {
        let nodes = equal_nodes(1..=node_count);
        let lists = claim(&nodes, &[]);
        assert_lists_valid(&nodes, &lists);
        let ideal_count = PARTITIONS / usize::try_from(node_count).unwrap();
        assert!(
            partition_counts(&lists, 1)
                .values()
                .all(|count| (ideal_count..=ideal_count + 1).contains(count)),
            "primaries"
        );
    }
}

#[test]
fn equal_nodes_get_even_shares_of_every_list_prefix() {
    for node_count in 1..=12_u64 {
        let nodes = equal_nodes(1..=node_count);
        let lists = claim(&nodes, &[]);
        for prefix_len in 1..=9.min(nodes.len()) {
            let partition_counts = partition_counts(&lists, prefix_len);
            let min_count = partition_counts.values().min().unwrap();
            let max_count = partition_counts.values().max().unwrap();
            assert!(
                partition_counts.len() == nodes.len(),
                "{node_count} nodes, first {prefix_len}: {partition_counts:?}"
            );
            assert!(
                max_count - min_count <= 2,
                "{node_count} nodes, first {prefix_len}: {partition_counts:?}"
            );
        }
    }
}

#[test]
fn adding_and_removing_nodes_moves_the_fewest_partitions() {
    let mut lists = claim(&equal_nodes(1..=1), &[]);
    for node_count in 2..=12_u64 {
        let after = claim_from_previous(&equal_nodes(1..=node_count), &lists);
        let move_count = count_moves(&lists, &after, 3);
        let node_count = usize::try_from(node_count).unwrap();
        let replica_count = 3.min(node_count);
        let fair_share = (PARTITIONS * replica_count).div_ceil(node_count);
        assert!(
            move_count <= fair_share,
            "the {node_count}th moved {move_count}, its share is {fair_share}"
        );
        lists = after;
    }
    for removed_id in 1..=8_u64 {
        let after = claim_from_previous(&equal_nodes(removed_id + 1..=12), &lists);
        let removed_share = lists
            .iter()
            .filter(|list| list.iter().take(3).any(|node| *node == NodeId(removed_id)))
            .count();
        assert_eq!(
            count_moves(&lists, &after, 3),
            removed_share,
            "{removed_id} takes only what it had"
        );
        lists = after;
    }
}

#[test]
fn an_unchanged_cluster_keeps_its_lists() {
    let nodes = nodes(&[
        (1, 0, 3),
        (2, 0, 2),
        (3, 1, 2),
        (4, 1, 1),
        (5, 2, 4),
        (6, 2, 1),
        (7, 2, 2),
    ]);
    let lists = claim(&nodes, &[]);
    assert_eq!(claim_from_previous(&nodes, &lists), lists);
}

#[test]
fn replacing_a_node_moves_only_its_partitions() {
    let mut nodes = equal_nodes(1..=6);
    let lists = claim(&nodes, &[]);
    let replaced_share = partition_counts(&lists, 3)[&NodeId(4)];
    nodes.remove(&NodeId(4));
    nodes.insert(NodeId(7), candidate(4));
    assert_eq!(
        count_moves(&lists, &claim_from_previous(&nodes, &lists), 3),
        replaced_share
    );
}

fn random_node_specs() -> impl Strategy<Value = Vec<(u64, u64, u32)>> {
    (1..=5_u64)
        .prop_flat_map(|zones| prop::collection::vec((0..zones, 0..=4_u32), 1..=12))
        .prop_map(|node_specs| {
            let node = |(id, (zone, weight)): (usize, (u64, u32))| {
                (u64::try_from(id).unwrap() + 1, zone, weight)
            };
            node_specs.into_iter().enumerate().map(node).collect()
        })
}

proptest! {
    #![proptest_config(Config { cases: rounds(6, 48), ..Config::default() })]

    #[test]
    fn lists_are_valid_and_zones_balanced_after_any_change(old_nodes in random_node_specs(), new_nodes in random_node_specs()) {
        let old_nodes = nodes(&old_nodes);
        let new_nodes = nodes(&new_nodes);
        let before = claim(&old_nodes, &[]);
        assert_lists_valid(&old_nodes, &before);
        assert_zones_balanced(&old_nodes, &before);
        let after = claim_from_previous(&new_nodes, &before);
        assert_lists_valid(&new_nodes, &after);
        assert_zones_balanced(&new_nodes, &after);
        prop_assert_eq!(&claim_from_previous(&new_nodes, &before), &after);
        // Start from a mix of old and new lists, as after an interrupted change.
        let mixed_lists: OwnerLists = before.iter().zip(&after).enumerate().map(|(partition, (old_list, new_list))| {
            if partition % 2 == 0 { old_list.clone() } else { new_list.clone() }
        }).collect();
        assert_zones_balanced(&new_nodes, &claim_from_previous(&new_nodes, &mixed_lists));
    }

    #[test]
    fn shares_of_the_first_three_positions_follow_the_weights(weights in prop::collection::vec(1..=5_u32, 3..=12), is_single_zone: bool) {
        let node_specs: Vec<_> = weights.iter().zip(1..).map(|(&weight, id)| (id, if is_single_zone { 0 } else { id }, weight)).collect();
        let nodes = nodes(&node_specs);
        let lists = claim(&nodes, &[]);
        let partition_counts = partition_counts(&lists, 3);
        let total_weight: u32 = weights.iter().sum();
        if weights.iter().all(|weight| 3 * weight <= total_weight) {
            for (&(id, _, weight), ideal_count) in node_specs.iter().map(|node| (node, 768 * node.2 / total_weight)) {
                let count = u32::try_from(partition_counts[&NodeId(id)]).unwrap();
                prop_assert!(count.abs_diff(ideal_count) <= 2, "{} of weight {} has {}, not {}", id, weight, count, ideal_count);
            }
        }
    }

    #[test]
    fn a_join_or_leave_moves_little_more_than_the_nodes_share(node_specs in random_node_specs(), zone in 0..5_u64, weight in 1..=4_u32) {
        let nodes_before_join = nodes(&node_specs);
        let lists = claim(&nodes_before_join, &[]);
        let mut nodes_after_join = nodes_before_join.clone();
        nodes_after_join.insert(NodeId(99), Candidate { zone: format!("z{zone}"), weight });
        let lists_after_join = claim_from_previous(&nodes_after_join, &lists);
        let joiner_share = partition_counts(&lists_after_join, 3).get(&NodeId(99)).copied().unwrap_or_default();
        let moves_on_join = count_moves(&lists, &lists_after_join, 3);
        let zone_count = |nodes: &Nodes| {
            nodes.values().filter(|node| node.weight > 0).map(|node| node.zone.clone()).collect::<BTreeSet<_>>().len()
        };
        let weighted_node_count = nodes_before_join.values().filter(|node| node.weight > 0).count();
        // Check only clusters with enough nodes and zones. With fewer, the join can change the
        // limit on owners per zone, which forces more moves.
        if weighted_node_count >= 3 && (zone_count(&nodes_after_join) == zone_count(&nodes_before_join) || zone_count(&nodes_before_join) >= 3) && zone_count(&nodes_after_join) != 2 {
            prop_assert!(moves_on_join <= joiner_share + joiner_share / 4 + 4, "{} got {} and {} moved", 99, joiner_share, moves_on_join);
            let lists_after_leave = claim_from_previous(&nodes_before_join, &lists_after_join);
            let moves_on_leave = count_moves(&lists_after_join, &lists_after_leave, 3);
            prop_assert!(moves_on_leave <= joiner_share + joiner_share / 4 + 4, "{} had {} and {} moved back", 99, joiner_share, moves_on_leave);
        }
    }
}
