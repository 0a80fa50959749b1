//! Classifies each partition for display by whether all, enough or too few of its owners are up. A
//! bucket has N replicas, a read quorum R and a write quorum W. This file uses the quorums that the
//! `survives` module computes.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, Layout, PreferenceList};
use crate::cluster::ring::numbers::{BucketReplication, distinct_or_default};
use crate::cluster::ring::survives::{ListRole, quorums};
use ringfort_base::id::{NodeId, PartitionId};

/// The health of a partition. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Every owner is up and has all its data.
    Whole,
    /// Every request succeeds, but fewer than N owners are available.
    Below,
    /// Some requests fail.
    Lost,
}

/// A partition's health for strict buckets (R+W > N) and for weak buckets (R+W <= N).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionHealth {
    pub partition: PartitionId,
    /// The worst health among the strict buckets. If there is no bucket at all, the default N, R
    /// and W are used.
    pub strict: Option<Health>,
    pub weak: Option<Health>,
}

pub fn health_of(
    layout: &Layout,
    live_nodes: &BTreeSet<NodeId>,
    replication: &[BucketReplication],
) -> Vec<PartitionHealth> {
    let (weak_buckets, strict_buckets): (Vec<_>, Vec<_>) = distinct_or_default(replication)
        .into_iter()
        .partition(|replication| replication.latest.is_weak());

    let worst_health = |assignment: &Assignment, buckets: &[BucketReplication]| {
        buckets
            .iter()
            .map(|&replication| health_for_bucket(assignment, live_nodes, replication))
            .max()
    };
    let partition_health = |(partition, assignment)| PartitionHealth {
        partition,
        strict: worst_health(assignment, &strict_buckets),
        weak: worst_health(assignment, &weak_buckets),
    };

    layout.assignments().map(partition_health).collect()
}

fn health_for_bucket(
    assignment: &Assignment,
    live_nodes: &BTreeSet<NodeId>,
    replication: BucketReplication,
) -> Health {
    let health_of_quorums = |list: &PreferenceList| {
        let replica_count = list.quorum_rule(replication).owners.len();
        quorums(
            list,
            ListRole::of(assignment, list),
            live_nodes,
            replication,
        )
        .map(move |(owners, required)| {
            if owners.len() < required {
                Health::Lost
            } else if owners.len() < replica_count {
                Health::Below
            } else {
                Health::Whole
            }
        })
    };
    assignment
        .lists()
        .flat_map(health_of_quorums)
        .max()
        .unwrap_or(Health::Whole)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::{Health, health_of};
    use crate::cluster::ring::fixtures::{candidate, single_node_layout};
    use crate::cluster::ring::layout::Layout;
    use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams};
    use crate::cluster::ring::plan::Plan;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::PARTITIONS;

    /// Returns a layout in which three nodes own every partition and are all synced.
    fn three_node_layout() -> Layout {
        let entry = |node| (NodeId(node), candidate(node));
        let mut layout = single_node_layout();
        let lists = vec![vec![NodeId(1), NodeId(2), NodeId(3)]; PARTITIONS];
        let plan = Plan {
            base_version: layout.planned_version,
            candidates: BTreeMap::from([1, 2, 3].map(entry)),
            lists,
        };
        layout.commit_plan(plan, &[]).unwrap();
        for node in [1, 2, 3, 1, 2, 3] {
            let synced: Vec<_> = layout
                .assignments()
                .flat_map(|(partition, assignment)| {
                    assignment
                        .lists()
                        .map(move |list| (partition, list.since_version))
                })
                .collect();
            let version = layout.version;
            layout.handle_sync_report(NodeId(node), version, &synced, &[]);
        }
        assert!(layout.is_at_rest());
        layout
    }

    #[test]
    fn partition_health_depends_on_the_live_owners_and_the_quorum_sizes() {
        let layout = three_node_layout();
        let live = |nodes: &[u64]| {
            nodes
                .iter()
                .map(|node| NodeId(*node))
                .collect::<BTreeSet<_>>()
        };
        let weak = BucketReplication::from(ReplicationParams { n: 3, r: 1, w: 1 });
        let health_with = |nodes: &[u64], replication: &[BucketReplication]| {
            let partitions = health_of(&layout, &live(nodes), replication);
            assert_eq!(partitions.len(), PARTITIONS);
            let first_health = (partitions[0].strict, partitions[0].weak);
            assert!(
                partitions
                    .iter()
                    .all(|health| (health.strict, health.weak) == first_health)
            );
            first_health
        };
        let strict = BucketReplication::default();
        assert_eq!(health_with(&[1, 2, 3], &[]), (Some(Health::Whole), None));
        assert_eq!(
            health_with(&[1, 3], &[strict, weak]),
            (Some(Health::Below), Some(Health::Below))
        );
        assert_eq!(
            health_with(&[3], &[strict, weak]),
            (Some(Health::Lost), Some(Health::Below))
        );
        assert_eq!(health_with(&[], &[weak]), (None, Some(Health::Lost)));
    }
}
