//! A plan proposes a preference list (an ordered list of owners) for every partition. Its preview
//! shows which data would move, and how the cluster's fault tolerance would change.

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

/// A proposed assignment of all partitions. The commit command carries the whole plan, so the
/// cluster applies exactly the plan that was previewed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The [`Layout::planned_version`] of the layout on which the plan is based.
    pub base_version: u64,
    /// The nodes that may own partitions under this plan.
    pub candidates: BTreeMap<NodeId, Candidate>,
    /// The owners of each partition, in order of preference.
    pub lists: Vec<Vec<NodeId>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// Each node's partition counts, assuming three replicas. A node is omitted if it owns nothing
    /// both before and after the plan.
    pub partition_counts: BTreeMap<NodeId, PartitionCounts>,
    /// The required transfers, each as a partition and its new owner.
    pub moves: Vec<(PartitionId, NodeId)>,
    /// The failures that the current layout survives.
    pub tolerance_before: FaultTolerance,
    /// The failures that the cluster survives while the data moves. In that phase, writes use both
    /// the old and the new owners, and reads use the old owners.
    pub tolerance_during: FaultTolerance,
    /// The failures that the cluster survives once the plan is done.
    pub tolerance_after: FaultTolerance,
}

/// How many partitions one node owns before and after a plan, and how many it gains and loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PartitionCounts {
    pub owned_before: usize,
    pub owned_after: usize,
    pub gained: usize,
    pub lost: usize,
}

impl Plan {
    /// Computes the preference lists for these candidates. If a partition's owners are already
    /// changing, the computation starts from its future owners, so that the change is not
    /// restarted. If all candidates have weight 0, the lists are empty and the plan cannot be
    /// committed.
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

    /// Returns the plan's effects, measured against the owners that currently serve reads.
    pub fn preview(
        &self,
        layout: &Layout,
        live_nodes: &BTreeSet<NodeId>,
        replication_settings: &[BucketReplication],
    ) -> Preview {
        let final_layout = self.layout_after_moves(layout);
        Preview {
            partition_counts: partition_counts(layout, &final_layout),
            moves: moves(layout, &final_layout, replication_settings),
            tolerance_before: fault_tolerance(layout, live_nodes, replication_settings),
            tolerance_during: fault_tolerance(
                &self.layout_after_commit(layout, replication_settings),
                live_nodes,
                replication_settings,
            ),
            tolerance_after: fault_tolerance(&final_layout, live_nodes, replication_settings),
        }
    }

    /// Returns the layout right after the plan is committed. Returns the unchanged layout if the
    /// commit would be refused.
    fn layout_after_commit(
        &self,
        layout: &Layout,
        replication_settings: &[BucketReplication],
    ) -> Layout {
        let mut committed_layout = layout.clone();
        match committed_layout.commit_plan(self.clone(), replication_settings) {
            Ok(()) => committed_layout,
            Err(_refused) => layout.clone(),
        }
    }

    /// Returns the layout after the plan is committed and all its data has moved.
    fn layout_after_moves(&self, layout: &Layout) -> Layout {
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
    /// Returns the layout after all ongoing changes of partition owners (transitions) have ended.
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
        .layout_after_moves(self)
    }
}

/// Returns (partition, old list, new list) for each partition. The old list is the list that serves
/// reads in `before`.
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
    let mut counts_by_node = BTreeMap::<NodeId, PartitionCounts>::new();
    let three_replicas = BucketReplication::from(ReplicationParams { n: 3, r: 1, w: 1 });
    for (_, before, after) in lists_before_and_after(before, after) {
        let before = before.quorum_rule(three_replicas).owners;
        let after = after.quorum_rule(three_replicas).owners;
        for node in before {
            let counts = counts_by_node.entry(*node).or_default();
            counts.owned_before += 1;
            counts.lost += usize::from(!after.contains(node));
        }
        for node in after {
            let counts = counts_by_node.entry(*node).or_default();
            counts.owned_after += 1;
            counts.gained += usize::from(!before.contains(node));
        }
    }
    counts_by_node
}

fn moves(
    before: &Layout,
    after: &Layout,
    replication_settings: &[BucketReplication],
) -> Vec<(PartitionId, NodeId)> {
    let replication_settings = distinct_or_default(replication_settings);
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
        let new_owners: BTreeSet<_> = replication_settings.iter().flat_map(added_owners).collect();
        moves.extend(new_owners.into_iter().map(|node| (partition, node)));
    }
    moves
}
