//! A plan holds the next preference lists (ordered owners) of all partitions. Its preview shows
//! which data would move.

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
    /// The [`Layout::planned_version`] of the layout for which the plan was made.
    pub base_version: u64,
    /// The new candidates.
    pub nodes: BTreeMap<NodeId, Candidate>,
    /// The owners of each partition, in order of preference.
    pub lists: Vec<Vec<NodeId>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The partition counts of every node that is among the first three owners of a list, before or
    /// after the change.
    pub nodes: BTreeMap<NodeId, PartitionCounts>,
    /// The minimum set of transfers, as pairs of a partition and a node that gains it.
    pub moves: Vec<(PartitionId, NodeId)>,
    /// The failures that the current layout survives.
    pub before: Survives,
    /// The failures that the cluster survives during the move, when writes go to the old and the
    /// new owners, and reads go to the old owners.
    pub during: Survives,
    /// The failures that the cluster survives once the plan is done.
    pub after: Survives,
}

/// How many partitions one node owns before and after a plan, and how many it gains and loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PartitionCounts {
    pub before: usize,
    pub after: usize,
    pub gains: usize,
    pub loses: usize,
}

impl Plan {
    /// Plans the lists for these candidates. Transitions in progress count as done, so that they
    /// are not restarted. If no candidate has a nonzero weight, the lists are empty and every
    /// layout rejects the plan.
    pub fn new(layout: &Layout, nodes: BTreeMap<NodeId, Candidate>) -> Self {
        let previous_lists: Vec<_> = layout
            .assignments()
            .map(|(_, assignment)| assignment.target().owners.as_slice())
            .collect();
        let lists = claim(&nodes, &previous_lists);
        Self {
            base_version: layout.planned_version,
            nodes,
            lists,
        }
    }

    /// Compares the plan with the owners that currently serve reads.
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
        let mut assignments = PerPartition::from_fn(|| Assignment {
            epoch: since,
            current: List::new(since, Vec::new()),
            next: None,
        });
        for ((_, assignment), owners) in assignments.iter_mut().zip(&self.lists) {
            assignment.current.owners.clone_from(owners);
            assignment.current.synced.clone_from(owners);
            assignment.current.synced.sort_unstable();
        }

        let nodes = self.nodes.clone();
        let leaving = BTreeMap::new();
        let adopted = BTreeMap::new();
        Layout {
            version: since,
            planned_version: since,
            nodes,
            leaving,
            adopted,
            assignments,
        }
    }
}

impl Layout {
    /// The layout once all transitions have ended.
    pub fn after_transitions(&self) -> Self {
        let lists = self
            .assignments()
            .map(|(_, assignment)| assignment.target().owners.clone())
            .collect();
        Plan {
            base_version: self.planned_version,
            nodes: self.nodes.clone(),
            lists,
        }
        .layout_at_end(self)
    }
}

/// Returns each partition with the list that serves its reads in `before`, and its list in `after`.
fn lists_before_and_after<'a>(
    before: &'a Layout,
    after: &'a Layout,
) -> impl Iterator<Item = (PartitionId, &'a List, &'a List)> {
    before
        .assignments()
        .zip(after.assignments())
        .map(|((partition, before), (_, after))| (partition, before.read_list(), &after.current))
}

fn partition_counts(before: &Layout, after: &Layout) -> BTreeMap<NodeId, PartitionCounts> {
    let mut nodes = BTreeMap::<NodeId, PartitionCounts>::new();
    let three_replicas = BucketNumbers::from(Numbers { n: 3, r: 1, w: 1 });
    for (_, before, after) in lists_before_and_after(before, after) {
        let before = before.rule(three_replicas).owners;
        let after = after.rule(three_replicas).owners;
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
    for (partition, before, after) in lists_before_and_after(before, after) {
        let added_owners = |&numbers: &BucketNumbers| {
            let old_owners = before.rule(numbers).owners;
            after
                .rule(numbers)
                .owners
                .iter()
                .copied()
                .filter(|node| !old_owners.contains(node))
        };
        let new_owners: BTreeSet<_> = numbers.iter().flat_map(added_owners).collect();
        moves.extend(new_owners.into_iter().map(|node| (partition, node)));
    }
    moves
}
