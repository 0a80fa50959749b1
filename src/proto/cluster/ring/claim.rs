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
const MOVED: u64 = 1;
/// The cost of a position beyond a node's share. It exceeds all moves together, of which there are
/// fewer than 2^10. Zones need no cost, because their limits are hard.
const UNFAIR: u64 = 1 << 20;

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
    let place = |node: &NodeId| nodes.binary_search_by_key(node, |(id, _)| *id).ok();
    let before = (0..PARTITIONS).map(|assignment| {
        // A node that left keeps its position, so that the nodes after it keep theirs.
        before
            .get(assignment)
            .map_or_else(Vec::new, |list| list.iter().map(place).collect())
    });
    let claimed = Claim {
        shares: Shares::new(members),
        before: before.collect(),
    }
    .lists();
    let id = |place: &usize| nodes.get(*place).map(|(id, _)| *id);
    claimed
        .iter()
        .map(|list| list.iter().filter_map(id).collect())
        .collect()
}

/// Nodes and zones as indexes.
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
        for len in
            lists.iter().map(Vec::len).max().unwrap_or_default()..nodes.min(REPLICAS_MAX.into())
        {
            let added = self.place(
                &lists,
                len + 1,
                &self.shares.of(len + 1),
                |assignment, node| {
                    let stays = self.was_within(assignment, len + 1, node);
                    let free = lists
                        .get(assignment)
                        .is_some_and(|list| !list.contains(&node));
                    free.then_some(if stays { 0 } else { MOVED })
                },
            );
            append(&mut lists, added);
        }
        lists
    }

    /// Chooses the first `len` owners of each partition, without an order.
    fn first(&self, len: usize) -> Lists {
        let empty = vec![Vec::new(); PARTITIONS];
        let cost = |assignment, node| {
            Some(if self.was_within(assignment, len, node) {
                0
            } else {
                MOVED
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
                |assignment, node| {
                    let free = sets.get(assignment)?.contains(&node)
                        && !lists.get(assignment)?.contains(&node);
                    let stays = self.before.get(assignment)?.get(len) == Some(&Some(node));
                    free.then_some(if stays { 0 } else { MOVED })
                },
            );
            append(&mut lists, added);
        }
        lists
    }

    fn was_within(&self, assignment: usize, len: usize, node: usize) -> bool {
        self.before
            .get(assignment)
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
        let mut fair = Vec::new();
        for (node, (vertex, share)) in nodes.iter().zip(shares).enumerate() {
            let held = lists.iter().filter(|list| list.contains(&node)).count();
            fair.push(flow.edge(*vertex, sink, share.saturating_sub(held), 0));
            for beyond in 1..=2 {
                flow.edge(*vertex, sink, 1, beyond * UNFAIR);
            }
            flow.edge(*vertex, sink, PARTITIONS, 3 * UNFAIR);
        }
        let mut memberships = Vec::new();
        for (assignment, list) in lists.iter().enumerate() {
            let vertex = flow.vertex();
            let wanted = flow.edge(source, vertex, len - list.len(), 0);
            let zones = self.shares.room(len, list);
            // Each partition starts at another zone and node, or all would choose the same
            // combination.
            for (zone, room) in rotated(&zones, assignment) {
                let inner = flow.vertex();
                let enters = flow.edge(vertex, inner, *room, 0);
                for (node, to) in
                    rotated(&nodes, assignment).filter(|(node, _)| self.shares.zone(*node) == zone)
                {
                    let Some(cost) = cost(assignment, node) else {
                        continue;
                    };
                    let membership = flow.edge(inner, *to, 1, cost);
                    memberships.push((assignment, node, membership));
                    if let (0, Some(fair)) = (cost, fair.get(node)) {
                        flow.push(&[wanted, enters, membership, *fair]);
                    }
                }
            }
        }
        flow.run(source, sink);
        let mut added = vec![Vec::new(); lists.len()];
        for (assignment, node, membership) in memberships {
            if let (true, Some(added)) = (flow.is_full(membership), added.get_mut(assignment)) {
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
