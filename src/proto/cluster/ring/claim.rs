//! The claim algorithm assigns partitions to nodes. It computes a new preference list (ordered
//! owners) for each partition from the candidate nodes and the previous lists. Its goals, in order
//! of priority:
//! - The owners of a partition are in distinct zones (failure domains), if there are enough zones.
//! - Each node gets partitions in proportion to its weight.
//! - As little data as possible moves.
//!
//! The algorithm fills the first three positions of the lists together, because most buckets have
//! three replicas, and then each further position. It uses only integers in a fixed order, so all
//! nodes compute the same lists.
//!
//! Source: Garage computes its layout as a minimum-cost flow (Auvolat et al.,
//! `doc/optimal_layout_report`); riak_core's claim v4 keeps locations apart. This algorithm fixes
//! how many partitions a node gets before it chooses which.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::claim::flow::FlowNetwork;
use crate::cluster::ring::claim::shares::{Member, Shares};
use crate::cluster::ring::layout::Candidate;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PARTITIONS, REPLICAS_MAX};

mod flow;
mod shares;

#[cfg(test)]
mod tests;

/// The number of leading list positions that are assigned together. Most buckets have three
/// replicas, so reordering the nodes in these positions moves no data.
const LEADING_POSITIONS: usize = 3;

/// The cost of giving a node a partition that it did not have.
const MOVE_COST: u64 = 1;
/// The cost of giving a node a position beyond its share. There are fewer than 2^10 moves, so this
/// exceeds the cost of all moves together. Zones need no cost, because their limits are hard
/// constraints.
const OVER_SHARE_COST: u64 = 1 << 20;

/// Computes the preference lists of all partitions. Each list has one entry for each node with a
/// nonzero weight, but at most nine. `previous_lists` is in partition order, and a missing list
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
    let members = nodes
        .iter()
        .map(|(_, node)| Member {
            zone: zone_index(node),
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

    let new_lists = Claim {
        shares: Shares::new(members),
        previous_lists: previous_lists.collect(),
    }
    .compute_lists();
    let id_of = |index: &usize| nodes.get(*index).map(|(id, _)| *id);
    new_lists
        .iter()
        .map(|list| list.iter().filter_map(id_of).collect())
        .collect()
}

/// The input of one claim, with nodes and zones as indexes.
struct Claim {
    shares: Shares,
    previous_lists: Vec<Vec<Option<usize>>>,
}

/// The owners chosen so far for each partition, as node indexes.
type Lists = Vec<Vec<usize>>;

impl Claim {
    fn compute_lists(&self) -> Lists {
        let node_count = self.shares.members.len();
        let leading_owners = self.choose_leading_owners(LEADING_POSITIONS.min(node_count));
        let mut lists = self.order_leading_owners(&leading_owners);

        let filled_len = lists.iter().map(Vec::len).max().unwrap_or_default();
        for len in filled_len..node_count.min(REPLICAS_MAX.into()) {
            let cost = |partition: usize, node: usize| {
                let is_unmoved = self.was_among_first(partition, len + 1, node);
                let is_eligible = lists
                    .get(partition)
                    .is_some_and(|list| !list.contains(&node));
                is_eligible.then_some(if is_unmoved { 0 } else { MOVE_COST })
            };
            let added = self.fill_positions(&lists, len + 1, &self.shares.apportion(len + 1), cost);
            append(&mut lists, added);
        }
        lists
    }

    /// Chooses the first `len` owners of each partition, without an order.
    fn choose_leading_owners(&self, len: usize) -> Lists {
        let empty_lists = vec![Vec::new(); PARTITIONS];
        let cost = |partition, node| {
            Some(if self.was_among_first(partition, len, node) {
                0
            } else {
                MOVE_COST
            })
        };
        self.fill_positions(&empty_lists, len, &self.shares.apportion(len), cost)
    }

    /// Orders each partition's set of owners, so that every list position is distributed by weight
    /// and the first two owners are in distinct zones.
    fn order_leading_owners(&self, owner_sets: &Lists) -> Lists {
        let node_count = self.shares.members.len();
        let mut partition_count = vec![0; node_count];
        for node in owner_sets.iter().flatten() {
            if let Some(partition_count) = partition_count.get_mut(*node) {
                *partition_count += 1;
            }
        }

        let mut lists: Lists = vec![Vec::new(); PARTITIONS];
        for len in 0..LEADING_POSITIONS.min(node_count) {
            let added = self.fill_positions(
                &lists,
                len + 1,
                &self.shares.apportion_with_limits(len + 1, &partition_count),
                |partition, node| {
                    let is_eligible = owner_sets.get(partition)?.contains(&node)
                        && !lists.get(partition)?.contains(&node);
                    let is_unmoved =
                        self.previous_lists.get(partition)?.get(len) == Some(&Some(node));
                    is_eligible.then_some(if is_unmoved { 0 } else { MOVE_COST })
                },
            );
            append(&mut lists, added);
        }
        lists
    }

    /// Whether the node was among the first `len` owners in the partition's previous list.
    fn was_among_first(&self, partition: usize, len: usize, node: usize) -> bool {
        self.previous_lists
            .get(partition)
            .is_some_and(|list| list.iter().take(len).any(|owner| *owner == Some(node)))
    }

    /// Fills all lists up to `len` positions at the least cost, and returns the nodes to add to
    /// each list. `cost` takes a partition and a node, and returns `None` if the node is not
    /// eligible.
    fn fill_positions(
        &self,
        lists: &Lists,
        len: usize,
        shares: &[usize],
        cost: impl Fn(usize, usize) -> Option<u64>,
    ) -> Vec<Vec<usize>> {
        let source = 0;
        let sink = 1;
        let mut flow = FlowNetwork::default();
        let _: [usize; 2] = [flow.add_vertex(), flow.add_vertex()];
        let node_vertices: Vec<usize> = shares.iter().map(|_| flow.add_vertex()).collect();

        // A node takes its share at no cost, and further positions at a rising cost.
        let mut share_edges = Vec::new();
        for (node, (vertex, share)) in node_vertices.iter().zip(shares).enumerate() {
            let assigned_count = lists.iter().filter(|list| list.contains(&node)).count();
            share_edges.push(flow.add_edge(*vertex, sink, share.saturating_sub(assigned_count), 0));
            for excess in 1..=2 {
                flow.add_edge(*vertex, sink, 1, excess * OVER_SHARE_COST);
            }
            flow.add_edge(*vertex, sink, PARTITIONS, 3 * OVER_SHARE_COST);
        }

        // One unit of flow runs from a partition through a zone to the node that gets the position.
        let mut assignment_edges = Vec::new();
        for (partition, list) in lists.iter().enumerate() {
            let vertex = flow.add_vertex();
            let partition_edge = flow.add_edge(source, vertex, len - list.len(), 0);
            let room_by_zone = self.shares.room_by_zone(len, list);
            // Ties go to the edge that was added first, so each partition adds its edges starting
            // from a different zone and node. Otherwise all partitions would choose the same
            // combination of nodes.
            for (zone, room) in rotated(&room_by_zone, partition) {
                let zone_vertex = flow.add_vertex();
                let zone_edge = flow.add_edge(vertex, zone_vertex, *room, 0);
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
                        flow.try_send_free_unit(&[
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

        let mut added = vec![Vec::new(); lists.len()];
        for (partition, node, assignment_edge) in assignment_edges {
            if flow.is_full(assignment_edge)
                && let Some(added) = added.get_mut(partition)
            {
                added.push(node);
            }
        }
        added
    }
}

fn append(lists: &mut Lists, added: Vec<Vec<usize>>) {
    for (list, added) in lists.iter_mut().zip(added) {
        list.extend(added);
    }
}

/// Returns all items with their indexes, starting at index `start` and wrapping around.
fn rotated<T>(items: &[T], start: usize) -> impl Iterator<Item = (usize, &T)> {
    let skip = start.checked_rem(items.len()).unwrap_or_default();
    items
        .iter()
        .enumerate()
        .skip(skip)
        .chain(items.iter().enumerate().take(skip))
}
