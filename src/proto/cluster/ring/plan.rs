//! A plan holds the next preference lists for a given layout. Its preview shows what would move.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::ring::claim::claim;
use crate::cluster::ring::layout::{Assignment, Candidate, Layout, List};
use crate::cluster::ring::numbers::{BucketNumbers, Numbers, distinct};
use crate::cluster::ring::per_partition::PerPartition;
use crate::cluster::ring::survives::{Survives, survives};
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The commit command carries the whole plan, so that exactly what was previewed happens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// [`Layout::planned`] of the layout that it was made against.
    pub base: u64,
    /// The new candidates.
    pub nodes: BTreeMap<NodeId, Candidate>,
    /// For each partition its owners in order of preference.
    pub lists: Vec<Vec<NodeId>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// Every node that is among the first three of a list, before or after.
    pub nodes: BTreeMap<NodeId, Held>,
    /// The copies that are needed at least: each partition with a node that gains it.
    pub moves: Vec<(PartitionId, NodeId)>,
    /// The failures that the current layout survives.
    pub before: Survives,
    /// The same during the move, when writes go to old and new owners and reads to the old ones.
    pub during: Survives,
    /// The same once the plan is done.
    pub after: Survives,
}

/// Partition counts of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Held {
    pub before: usize,
    pub after: usize,
    pub gains: usize,
    pub loses: usize,
}

impl Plan {
    /// Plans the lists for these candidates. Transitions in progress count as done, so that they
    /// are not restarted. If no candidate has a weight, the lists are empty and every layout
    /// rejects the plan.
    pub fn new(layout: &Layout, nodes: BTreeMap<NodeId, Candidate>) -> Self {
        let before: Vec<_> = layout
            .assignments()
            .map(|(_, assignment)| assignment.target().owners.as_slice())
            .collect();
        let lists = claim(&nodes, &before);
        Self {
            base: layout.planned,
            nodes,
            lists,
        }
    }

    /// Compares the plan with the owners that reads currently ask.
    pub fn preview(
        &self,
        layout: &Layout,
        live: &BTreeSet<NodeId>,
        numbers: &[BucketNumbers],
    ) -> Preview {
        let after = self.layout_at_end(layout);
        Preview {
            nodes: partition_counts(layout, &after),
            moves: moves(layout, &after, numbers),
            before: survives(layout, live, numbers),
            during: survives(&self.layout_at_start(layout, numbers), live, numbers),
            after: survives(&after, live, numbers),
        }
    }

    /// The layout right after the commit, or unchanged if the plan cannot start yet.
    fn layout_at_start(&self, layout: &Layout, numbers: &[BucketNumbers]) -> Layout {
        let mut committed = layout.clone();
        match committed.commit(self.clone(), numbers) {
            Ok(()) => committed,
            Err(_refused) => layout.clone(),
        }
    }

    /// The layout once the plan is done.
    fn layout_at_end(&self, layout: &Layout) -> Layout {
        let since = layout.version + 1;
        let mut assignments = PerPartition::all(|| Assignment {
            epoch: since,
            now: List::new(since, Vec::new()),
            next: None,
        });
        for ((_, assignment), owners) in assignments.iter_mut().zip(&self.lists) {
            assignment.now.owners.clone_from(owners);
            assignment.now.synced.clone_from(owners);
            assignment.now.synced.sort_unstable();
        }

        let nodes = self.nodes.clone();
        let leaving = BTreeMap::new();
        let adopted = BTreeMap::new();
        Layout {
            version: since,
            planned: since,
            nodes,
            leaving,
            adopted,
            assignments,
        }
    }
}

impl Layout {
    /// The layout once all transitions have ended.
    pub fn when_done(&self) -> Self {
        let lists = self
            .assignments()
            .map(|(_, assignment)| assignment.target().owners.clone())
            .collect();
        Plan {
            base: self.planned,
            nodes: self.nodes.clone(),
            lists,
        }
        .layout_at_end(self)
    }
}

/// Each partition with its list before and after.
fn pairs<'a>(
    before: &'a Layout,
    after: &'a Layout,
) -> impl Iterator<Item = (PartitionId, &'a List, &'a List)> {
    before
        .assignments()
        .zip(after.assignments())
        .map(|((partition, before), (_, after))| (partition, before.read_from(), &after.now))
}

fn partition_counts(before: &Layout, after: &Layout) -> BTreeMap<NodeId, Held> {
    let mut nodes = BTreeMap::<NodeId, Held>::new();
    let first = BucketNumbers::from(Numbers { n: 3, r: 1, w: 1 });
    for (_, before, after) in pairs(before, after) {
        let before = before.rule(first).owners;
        let after = after.rule(first).owners;
        for node in before {
            let counts = nodes.entry(*node).or_default();
            counts.before += 1;
            counts.loses += usize::from(!after.contains(node));
        }
        for node in after {
            let counts = nodes.entry(*node).or_default();
            counts.after += 1;
            counts.gains += usize::from(!before.contains(node));
        }
    }
    nodes
}

fn moves(before: &Layout, after: &Layout, numbers: &[BucketNumbers]) -> Vec<(PartitionId, NodeId)> {
    let numbers = distinct(numbers);
    let mut moves = Vec::new();
    for (partition, before, after) in pairs(before, after) {
        let new = |&numbers: &BucketNumbers| {
            let old_owners = before.rule(numbers).owners;
            after
                .rule(numbers)
                .owners
                .iter()
                .copied()
                .filter(|node| !old_owners.contains(node))
        };
        let new: BTreeSet<_> = numbers.iter().flat_map(new).collect();
        moves.extend(new.into_iter().map(|node| (partition, node)));
    }
    moves
}
