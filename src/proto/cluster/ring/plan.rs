//! A plan holds the next preference lists (ordered owners) of all partitions. Its preview shows
//! which data would move.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::ring::claim::claim;
use crate::cluster::ring::layout::{Assignment, Candidate, Layout, PreferenceList};
use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams, distinct_or_default};
use crate::cluster::ring::per_partition::PerPartition;
use crate::cluster::ring::survives::{FaultTolerance, fault_tolerance};
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// A proposed assignment of all partitions. The command that commits a plan carries the whole plan,
/// so that exactly what was previewed happens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The [`Layout::planned_version`] of the layout for which the plan was made.
    pub base_version: u64,
    /// The nodes that may own partitions under this plan.
    pub candidates: BTreeMap<NodeId, Candidate>,
    /// The owners of each partition, in order of preference.
    pub lists: Vec<Vec<NodeId>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The partition counts of every node that is among the first three owners of a list, before or
    /// after the change.
    pub partition_counts: BTreeMap<NodeId, PartitionCounts>,
    /// The minimum set of transfers, as pairs of a partition and a node that gains it.
    pub moves: Vec<(PartitionId, NodeId)>,
    /// The failures that the current layout survives.
    pub before: FaultTolerance,
    /// The failures that the cluster survives during the move, when writes go to the old and the
    /// new owners, and reads go to the old owners.
    pub during: FaultTolerance,
    /// The failures that the cluster survives once the plan is done.
    pub after: FaultTolerance,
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
    /// Plans the lists for these candidates. Changes of ownership (transitions) that are in
    /// progress count as done, so that they are not restarted. If no candidate has a nonzero
    /// weight, the lists are empty and every layout rejects the plan.
    pub fn new(layout: &Layout, candidates: BTreeMap<NodeId, Candidate>) -> Self {
        let previous_lists: Vec<_> = layout
            .assignments()
            .map(|(_, assignment)| assignment.target_list().owners.as_slice())
            .collect();
        let lists = claim(&candidates, &previous_lists);
        Self {
            base_version: layout.planned_version,
            candidates,
            lists,
        }
    }

    /// Compares the plan with the owners that currently serve reads.
    pub fn preview(
        &self,
        layout: &Layout,
        live_nodes: &BTreeSet<NodeId>,
        replication: &[BucketReplication],
    ) -> Preview {
        let after = self.layout_at_end(layout);
        Preview {
            partition_counts: partition_counts(layout, &after),
            moves: moves(layout, &after, replication),
            before: fault_tolerance(layout, live_nodes, replication),
            during: fault_tolerance(
                &self.layout_at_start(layout, replication),
                live_nodes,
                replication,
            ),
            after: fault_tolerance(&after, live_nodes, replication),
        }
    }

    /// The layout right after the commit, or unchanged if the plan cannot start yet.
    fn layout_at_start(&self, layout: &Layout, replication: &[BucketReplication]) -> Layout {
        let mut committed = layout.clone();
        match committed.commit_plan(self.clone(), replication) {
            Ok(()) => committed,
            Err(_refused) => layout.clone(),
        }
    }

    /// The layout once the plan is done.
    fn layout_at_end(&self, layout: &Layout) -> Layout {
        let version = layout.version + 1;
        let mut assignments = PerPartition::from_fn(|| Assignment {
            epoch: version,
            current: PreferenceList::new(version, Vec::new()),
            next: None,
        });
        for ((_, assignment), owners) in assignments.iter_mut().zip(&self.lists) {
            assignment.current.owners.clone_from(owners);
            assignment.current.synced.clone_from(owners);
            assignment.current.synced.sort_unstable();
        }

        let candidates = self.candidates.clone();
        let leaving_zones = BTreeMap::new();
        let adopted_versions = BTreeMap::new();
        Layout {
            version,
            planned_version: version,
            candidates,
            leaving_zones,
            adopted_versions,
            assignments,
        }
    }
}

impl Layout {
    /// The layout once all transitions have ended.
    pub fn after_transitions(&self) -> Self {
        let lists = self
            .assignments()
            .map(|(_, assignment)| assignment.target_list().owners.clone())
            .collect();
        Plan {
            base_version: self.planned_version,
            candidates: self.candidates.clone(),
            lists,
        }
        .layout_at_end(self)
    }
}

/// Returns each partition with the list that serves its reads in `before`, and its list in `after`.
fn lists_before_and_after<'a>(
    before: &'a Layout,
    after: &'a Layout,
) -> impl Iterator<Item = (PartitionId, &'a PreferenceList, &'a PreferenceList)> {
    before
        .assignments()
        .zip(after.assignments())
        .map(|((partition, before), (_, after))| (partition, before.read_list(), &after.current))
}

fn partition_counts(before: &Layout, after: &Layout) -> BTreeMap<NodeId, PartitionCounts> {
    let mut nodes = BTreeMap::<NodeId, PartitionCounts>::new();
    let three_replicas = BucketReplication::from(ReplicationParams { n: 3, r: 1, w: 1 });
    for (_, before, after) in lists_before_and_after(before, after) {
        let before = before.quorum_rule(three_replicas).owners;
        let after = after.quorum_rule(three_replicas).owners;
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

fn moves(
    before: &Layout,
    after: &Layout,
    replication: &[BucketReplication],
) -> Vec<(PartitionId, NodeId)> {
    let replication = distinct_or_default(replication);
    let mut moves = Vec::new();
    for (partition, before, after) in lists_before_and_after(before, after) {
        let added_owners = |&replication: &BucketReplication| {
            let old_owners = before.quorum_rule(replication).owners;
            after
                .quorum_rule(replication)
                .owners
                .iter()
                .copied()
                .filter(|node| !old_owners.contains(node))
        };
        let new_owners: BTreeSet<_> = replication.iter().flat_map(added_owners).collect();
        moves.extend(new_owners.into_iter().map(|node| (partition, node)));
    }
    moves
}
