//! Classifies each partition for display, by whether all, enough or too few of its owners are up.
//! The quorums come from [`super::survives`]. N is a bucket's replica count, R its read quorum
//! size, and W its write quorum size.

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
    /// Too few owners are available for a quorum, so some requests fail.
    Lost,
}

/// A partition's health for strict buckets (R+W > N) and for weak buckets (R+W <= N).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionHealth {
    pub partition: PartitionId,
    /// The worst health among the strict buckets, or `None` if all buckets are weak. A cluster
    /// without buckets is evaluated with the default N, R and W.
    pub strict: Option<Health>,
    /// The worst health among the weak buckets, or `None` if there are none.
    pub weak: Option<Health>,
}

pub fn health_of(
    layout: &Layout,
    live_nodes: &BTreeSet<NodeId>,
    replications: &[BucketReplication],
) -> Vec<PartitionHealth> {
    let (weak_buckets, strict_buckets): (Vec<_>, Vec<_>) = distinct_or_default(replications)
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
        .map(move |(live_owners, required_count)| {
            if live_owners.len() < required_count {
                Health::Lost
            } else if live_owners.len() < replica_count {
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
        let candidate_entry = |node| (NodeId(node), candidate(node));
        let mut layout = single_node_layout();
        let lists = vec![vec![NodeId(1), NodeId(2), NodeId(3)]; PARTITIONS];
        let plan = Plan {
            base_version: layout.planned_version,
            candidates: BTreeMap::from([1, 2, 3].map(candidate_entry)),
            lists,
        };
        layout.commit_plan(plan, &[]).unwrap();
        for node in [1, 2, 3, 1, 2, 3] {
            let synced_lists: Vec<_> = layout
                .assignments()
                .flat_map(|(partition, assignment)| {
                    assignment
                        .lists()
                        .map(move |list| (partition, list.since_version))
                })
                .collect();
            let version = layout.version;
            layout.handle_sync_report(NodeId(node), version, &synced_lists, &[]);
        }
        assert!(layout.has_no_transitions());
        layout
    }

    #[test]
    fn partition_health_depends_on_the_live_owners_and_the_quorum_sizes() {
        let layout = three_node_layout();
        let live_nodes = |nodes: &[u64]| {
            nodes
                .iter()
                .map(|node| NodeId(*node))
                .collect::<BTreeSet<_>>()
        };
        let weak = BucketReplication::from(ReplicationParams { n: 3, r: 1, w: 1 });
        let health_with = |nodes: &[u64], replications: &[BucketReplication]| {
            let partitions = health_of(&layout, &live_nodes(nodes), replications);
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
