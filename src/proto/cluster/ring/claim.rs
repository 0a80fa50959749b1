//! The claim algorithm assigns partitions to nodes. It computes a new preference list (ordered
//! owners) for each partition from the candidate nodes and the previous lists. Its goals, in order
//! of priority:
//! - The owners of a partition are in distinct zones (failure domains), if there are enough zones.
//! - Each node gets partitions in proportion to its weight.
//! - As little data as possible moves.
//!
//! Most buckets have three replicas, which are the first three owners in a list. So the algorithm
//! first fills these three positions of all lists in one step. It then fills the remaining
//! positions one at a time. All nodes compute the same lists, because the algorithm uses only
//! integer arithmetic and a fixed iteration order.
//!
//! The algorithm first decides how many partitions each node gets, and then which ones.
//!
//! Prior work: Garage computes its layout as a minimum-cost flow (Auvolat et al.,
//! `doc/optimal_layout_report`), and claim v4 of riak_core places replicas in distinct locations.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::claim::flow::FlowNetwork;
use crate::cluster::ring::claim::shares::{Shares, WeightedNode};
use crate::cluster::ring::layout::Candidate;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PARTITIONS, REPLICAS_MAX};

mod flow;
mod shares;

#[cfg(test)]
mod tests;

/// The number of leading list positions that are assigned together. For the usual bucket with three
/// replicas, reordering the nodes in these positions moves no data.
const LEADING_POSITIONS: usize = 3;

/// The cost of a move: assigning a partition to a node that did not own it.
const MOVE_COST: u64 = 1;
/// The cost of giving a node more partitions than its weight entitles it to. All moves in one run
/// of `fill_positions` together cost less than 2^10, so balance takes priority over avoiding moves.
const OVER_SHARE_COST: u64 = 1 << 20;

/// Computes the preference lists of all partitions. Each list contains every node with a nonzero
/// weight, up to a limit of nine nodes. `previous_lists` is in partition order, and a missing list
/// counts as empty.
pub fn claim(
    nodes: &BTreeMap<NodeId, Candidate>,
    previous_lists: &[&[NodeId]],
) -> Vec<Vec<NodeId>> {
    let nodes: Vec<(NodeId, &Candidate)> = nodes
        .iter()
        .filter(|(_, candidate)| candidate.weight > 0)
        .map(|(node, candidate)| (*node, candidate))
        .collect();

    let zones: BTreeSet<&str> = nodes
        .iter()
        .map(|(_, candidate)| candidate.zone.as_str())
        .collect();
    let zone_index = |candidate: &Candidate| {
        zones
            .iter()
            .position(|zone| *zone == candidate.zone)
            .unwrap_or_default()
    };
    let weighted_nodes = nodes
        .iter()
        .map(|(_, node)| WeightedNode {
            zone_index: zone_index(node),
            weight: node.weight.into(),
        })
        .collect();

    let index_of = |node: &NodeId| nodes.binary_search_by_key(node, |(id, _)| *id).ok();
    let previous_lists = (0..PARTITIONS).map(|partition| {
        // A node that has left becomes `None`, so that the nodes after it keep their positions.
        previous_lists
            .get(partition)
            .map_or_else(Vec::new, |list| list.iter().map(index_of).collect())
    });

    let new_lists = ClaimInput {
        shares: Shares::new(weighted_nodes),
        previous_lists: previous_lists.collect(),
    }
    .compute_lists();
    let id_of = |index: &usize| nodes.get(*index).map(|(id, _)| *id);
    new_lists
        .iter()
        .map(|list| list.iter().filter_map(id_of).collect())
        .collect()
}

/// The input of one run of the algorithm. Nodes and zones are represented by their indexes.
struct ClaimInput {
    shares: Shares,
    previous_lists: Vec<Vec<Option<usize>>>,
}

/// The owners chosen so far for each partition, as node indexes.
type OwnerLists = Vec<Vec<usize>>;

impl ClaimInput {
    fn compute_lists(&self) -> OwnerLists {
        let node_count = self.shares.nodes.len();
        let leading_owners = self.choose_leading_owners(LEADING_POSITIONS.min(node_count));
        let mut lists = self.order_leading_owners(&leading_owners);

        let filled_len = lists.iter().map(Vec::len).max().unwrap_or_default();
        for position in filled_len..node_count.min(REPLICAS_MAX.into()) {
            let cost = |partition: usize, node: usize| {
                let is_unmoved = self.was_among_first(partition, position + 1, node);
                let is_eligible = lists
                    .get(partition)
                    .is_some_and(|list| !list.contains(&node));
                is_eligible.then_some(if is_unmoved { 0 } else { MOVE_COST })
            };
            let added_owners = self.fill_positions(
                &lists,
                position + 1,
                &self.shares.apportion(position + 1),
                cost,
            );
            append(&mut lists, added_owners);
        }
        lists
    }

    /// Chooses the set of the first `owner_count` owners of each partition, without ordering them.
    fn choose_leading_owners(&self, owner_count: usize) -> OwnerLists {
        let empty_lists = vec![Vec::new(); PARTITIONS];
        let cost = |partition, node| {
            Some(if self.was_among_first(partition, owner_count, node) {
                0
            } else {
                MOVE_COST
            })
        };
        self.fill_positions(
            &empty_lists,
            owner_count,
            &self.shares.apportion(owner_count),
            cost,
        )
    }

    /// Orders each partition's set of owners. Each node gets a share of each list position in
    /// proportion to its weight. The first two owners are in distinct zones if possible.
    fn order_leading_owners(&self, owner_sets: &OwnerLists) -> OwnerLists {
        let node_count = self.shares.nodes.len();
        let mut partition_counts = vec![0; node_count];
        for node in owner_sets.iter().flatten() {
            if let Some(partition_count) = partition_counts.get_mut(*node) {
                *partition_count += 1;
            }
        }

        let mut lists: OwnerLists = vec![Vec::new(); PARTITIONS];
        for position in 0..LEADING_POSITIONS.min(node_count) {
            let added_owners = self.fill_positions(
                &lists,
                position + 1,
                &self
                    .shares
                    .apportion_with_limits(position + 1, &partition_counts),
                |partition, node| {
                    let is_eligible = owner_sets.get(partition)?.contains(&node)
                        && !lists.get(partition)?.contains(&node);
                    let is_unmoved =
                        self.previous_lists.get(partition)?.get(position) == Some(&Some(node));
                    is_eligible.then_some(if is_unmoved { 0 } else { MOVE_COST })
                },
            );
            append(&mut lists, added_owners);
        }
        lists
    }

    /// Whether the node was among the first `owner_count` owners in the partition's previous list.
    fn was_among_first(&self, partition: usize, owner_count: usize, node: usize) -> bool {
        self.previous_lists.get(partition).is_some_and(|list| {
            list.iter()
                .take(owner_count)
                .any(|owner| *owner == Some(node))
        })
    }

    /// Returns the nodes to add to each list so that it has `target_len` owners, at the lowest
    /// total cost. `shares` holds the number of lists that each node should be in. `cost` takes a
    /// partition and a node, and returns `None` if the node is not eligible.
    fn fill_positions(
        &self,
        lists: &OwnerLists,
        target_len: usize,
        shares: &[usize],
        cost: impl Fn(usize, usize) -> Option<u64>,
    ) -> Vec<Vec<usize>> {
        let source = 0;
        let sink = 1;
        let mut flow = FlowNetwork::default();
        let _: [usize; 2] = [flow.add_vertex(), flow.add_vertex()];
        let node_vertices: Vec<usize> = shares.iter().map(|_| flow.add_vertex()).collect();

        // Assignments within a node's share cost nothing. Assignments beyond the share have a
        // rising cost.
        let mut share_edges = Vec::new();
        for (node, (vertex, share)) in node_vertices.iter().zip(shares).enumerate() {
            let assigned_count = lists.iter().filter(|list| list.contains(&node)).count();
            share_edges.push(flow.add_edge(*vertex, sink, share.saturating_sub(assigned_count), 0));
            for excess in 1..=2 {
                flow.add_edge(*vertex, sink, 1, excess * OVER_SHARE_COST);
            }
            flow.add_edge(*vertex, sink, PARTITIONS, 3 * OVER_SHARE_COST);
        }

        // Each unit of flow is one assignment. It runs from a partition through a zone to the
        // chosen node. The limit on owners per zone is an edge's capacity, so it is never exceeded.
        let mut assignment_edges = Vec::new();
        for (partition, list) in lists.iter().enumerate() {
            let partition_vertex = flow.add_vertex();
            let partition_edge =
                flow.add_edge(source, partition_vertex, target_len - list.len(), 0);
            let capacity_by_zone = self.shares.capacity_by_zone(target_len, list);
            // Among equally cheap choices, the flow solver takes the edge that was added first. So
            // each partition starts adding edges at a different zone and node. Without this
            // rotation, all partitions would choose the same combination of nodes.
            for (zone, capacity) in rotated(&capacity_by_zone, partition) {
                let zone_vertex = flow.add_vertex();
                let zone_edge = flow.add_edge(partition_vertex, zone_vertex, *capacity, 0);
                for (node, node_vertex) in rotated(&node_vertices, partition)
                    .filter(|(node, _)| self.shares.zone_of(*node) == zone)
                {
                    let Some(cost) = cost(partition, node) else {
                        continue;
                    };
                    let assignment_edge = flow.add_edge(zone_vertex, *node_vertex, 1, cost);
                    assignment_edges.push((partition, node, assignment_edge));
                    if cost == 0
                        && let Some(share_edge) = share_edges.get(node)
                    {
                        flow.try_send_zero_cost(&[
                            partition_edge,
                            zone_edge,
                            assignment_edge,
                            *share_edge,
                        ]);
                    }
                }
            }
        }

        flow.send_max_flow(source, sink);

        let mut added_owners = vec![Vec::new(); lists.len()];
        for (partition, node, assignment_edge) in assignment_edges {
            if flow.is_saturated(assignment_edge)
                && let Some(added_owners) = added_owners.get_mut(partition)
            {
                added_owners.push(node);
            }
        }
        added_owners
    }
}

fn append(lists: &mut OwnerLists, added_owners: Vec<Vec<usize>>) {
    for (list, added_owners) in lists.iter_mut().zip(added_owners) {
        list.extend(added_owners);
    }
}

/// Returns all items with their indexes, starting at index `start` and wrapping around.
fn rotated<T>(items: &[T], start: usize) -> impl Iterator<Item = (usize, &T)> {
    let offset = start.checked_rem(items.len()).unwrap_or_default();
    items
        .iter()
        .enumerate()
        .skip(offset)
        .chain(items.iter().enumerate().take(offset))
}
