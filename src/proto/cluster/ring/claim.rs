//! The claim computes new preference lists from the candidates and the previous lists. Its goals,
//! by priority:
//! - The owners of a partition are in distinct zones, as far as zones exist.
//! - Each node gets partitions in proportion to its weight.
//! - As little data as possible moves.
//!
//! It fills the first three positions together, because they hold nearly all data, and then each
//! further position. It uses only integers in a fixed order, so all nodes compute the same lists.
//!
//! Source: Garage computes its layout as a flow of least cost (Auvolat et al.,
//! `doc/optimal_layout_report`); riak_core's claim v4 keeps locations apart. Ours fixes how many
//! partitions a node gets before it chooses them.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::claim::flow::Flow;
use crate::cluster::ring::claim::shares::{Member, Shares};
use crate::cluster::ring::layout::Candidate;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PARTITIONS, REPLICAS_MAX};

mod flow;
mod shares;

#[cfg(test)]
mod tests;

/// List positions that are claimed together. Most buckets keep three replicas, so reordering these
/// moves no data.
const FIRST: usize = 3;

/// The cost of giving a node a partition that it did not have.
const MOVE_COST: u64 = 1;
/// The cost of a position beyond a node's share. It exceeds all moves together, of which there are
/// fewer than 2^10. Zones need no cost, because their limits are hard.
const OVER_SHARE_COST: u64 = 1 << 20;

/// Computes the lists of all partitions. Each is as long as there are nodes with a weight, up to
/// nine. `before` holds the previous lists in partition order; missing ones count as empty.
pub fn claim(nodes: &BTreeMap<NodeId, Candidate>, before: &[&[NodeId]]) -> Vec<Vec<NodeId>> {
    let nodes: Vec<(NodeId, &Candidate)> = nodes
        .iter()
        .filter(|(_, candidate)| candidate.weight > 0)
        .map(|(node, candidate)| (*node, candidate))
        .collect();

    let zones: BTreeSet<&str> = nodes
        .iter()
        .map(|(_, candidate)| candidate.zone.as_str())
        .collect();
    let zone = |candidate: &Candidate| {
        zones
            .iter()
            .position(|zone| *zone == candidate.zone)
            .unwrap_or_default()
    };
    let members = nodes
        .iter()
        .map(|(_, node)| Member {
            zone: zone(node),
            weight: node.weight.into(),
        })
        .collect();

    let index_of = |node: &NodeId| nodes.binary_search_by_key(node, |(id, _)| *id).ok();
    let before = (0..PARTITIONS).map(|partition| {
        // A node that left keeps its position, so that the nodes after it keep theirs.
        before
            .get(partition)
            .map_or_else(Vec::new, |list| list.iter().map(index_of).collect())
    });

    let claimed = Claim {
        shares: Shares::new(members),
        before: before.collect(),
    }
    .lists();
    let id = |index: &usize| nodes.get(*index).map(|(id, _)| *id);
    claimed
        .iter()
        .map(|list| list.iter().filter_map(id).collect())
        .collect()
}

/// The input of one claim, with nodes and zones as indexes.
struct Claim {
    shares: Shares,
    before: Vec<Vec<Option<usize>>>,
}

/// Owners of each partition so far.
type Lists = Vec<Vec<usize>>;

impl Claim {
    fn lists(&self) -> Lists {
        let nodes = self.shares.members.len();
        let first = self.first(FIRST.min(nodes));
        let mut lists = self.in_order(&first);

        let filled = lists.iter().map(Vec::len).max().unwrap_or_default();
        for len in filled..nodes.min(REPLICAS_MAX.into()) {
            let cost = |partition: usize, node: usize| {
                let stays = self.was_within(partition, len + 1, node);
                let is_free = lists
                    .get(partition)
                    .is_some_and(|list| !list.contains(&node));
                is_free.then_some(if stays { 0 } else { MOVE_COST })
            };
            let added = self.place(&lists, len + 1, &self.shares.of(len + 1), cost);
            append(&mut lists, added);
        }
        lists
    }

    /// Chooses the first `len` owners of each partition, without an order.
    fn first(&self, len: usize) -> Lists {
        let empty = vec![Vec::new(); PARTITIONS];
        let cost = |partition, node| {
            Some(if self.was_within(partition, len, node) {
                0
            } else {
                MOVE_COST
            })
        };
        self.place(&empty, len, &self.shares.of(len), cost)
    }

    /// Orders each set so that every position is shared out by weight, and the first two are in
    /// distinct zones.
    fn in_order(&self, sets: &Lists) -> Lists {
        let nodes = self.shares.members.len();
        let mut held = vec![0; nodes];
        for node in sets.iter().flatten() {
            if let Some(held) = held.get_mut(*node) {
                *held += 1;
            }
        }

        let mut lists: Lists = vec![Vec::new(); PARTITIONS];
        for len in 0..FIRST.min(nodes) {
            let added = self.place(
                &lists,
                len + 1,
                &self.shares.within(len + 1, &held),
                |partition, node| {
                    let is_free = sets.get(partition)?.contains(&node)
                        && !lists.get(partition)?.contains(&node);
                    let stays = self.before.get(partition)?.get(len) == Some(&Some(node));
                    is_free.then_some(if stays { 0 } else { MOVE_COST })
                },
            );
            append(&mut lists, added);
        }
        lists
    }

    fn was_within(&self, partition: usize, len: usize, node: usize) -> bool {
        self.before
            .get(partition)
            .is_some_and(|list| list.iter().take(len).any(|place| *place == Some(node)))
    }

    /// Fills all lists up to `len` positions at the least cost. Returns the additions to each.
    fn place(
        &self,
        lists: &Lists,
        len: usize,
        shares: &[usize],
        cost: impl Fn(usize, usize) -> Option<u64>,
    ) -> Vec<Vec<usize>> {
        let source = 0;
        let sink = 1;
        let mut flow = Flow::default();
        let _: [usize; 2] = [flow.vertex(), flow.vertex()];
        let nodes: Vec<usize> = shares.iter().map(|_| flow.vertex()).collect();

        // A node takes its share at no cost, and further positions at a rising cost.
        let mut share_edges = Vec::new();
        for (node, (vertex, share)) in nodes.iter().zip(shares).enumerate() {
            let held = lists.iter().filter(|list| list.contains(&node)).count();
            share_edges.push(flow.edge(*vertex, sink, share.saturating_sub(held), 0));
            for beyond in 1..=2 {
                flow.edge(*vertex, sink, 1, beyond * OVER_SHARE_COST);
            }
            flow.edge(*vertex, sink, PARTITIONS, 3 * OVER_SHARE_COST);
        }

        // One unit of flow runs from a partition through a zone to the node that gets the position.
        let mut memberships = Vec::new();
        for (partition, list) in lists.iter().enumerate() {
            let vertex = flow.vertex();
            let partition_edge = flow.edge(source, vertex, len - list.len(), 0);
            let zones = self.shares.room(len, list);
            // Each partition starts at another zone and node, or all would choose the same
            // combination.
            for (zone, room) in rotated(&zones, partition) {
                let zone_vertex = flow.vertex();
                let zone_edge = flow.edge(vertex, zone_vertex, *room, 0);
                for (node, to) in
                    rotated(&nodes, partition).filter(|(node, _)| self.shares.zone(*node) == zone)
                {
                    let Some(cost) = cost(partition, node) else {
                        continue;
                    };
                    let membership = flow.edge(zone_vertex, *to, 1, cost);
                    memberships.push((partition, node, membership));
                    if cost == 0
                        && let Some(share_edge) = share_edges.get(node)
                    {
                        flow.push(&[partition_edge, zone_edge, membership, *share_edge]);
                    }
                }
            }
        }

        flow.run(source, sink);

        let mut added = vec![Vec::new(); lists.len()];
        for (partition, node, membership) in memberships {
            if flow.is_full(membership)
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

/// All items with their indexes, starting at index `by` and wrapping around.
fn rotated<T>(items: &[T], by: usize) -> impl Iterator<Item = (usize, &T)> {
    let skip = by.checked_rem(items.len()).unwrap_or_default();
    items
        .iter()
        .enumerate()
        .skip(skip)
        .chain(items.iter().enumerate().take(skip))
}
