//! Classifies each partition for display by whether all, enough or too few of its owners are up. It
//! uses the quorums that the `survives` module computes.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, Layout, List};
use crate::cluster::ring::numbers::{BucketNumbers, distinct};
use crate::cluster::ring::survives::{ListRole, quorums};
use ringfort_base::id::{NodeId, PartitionId};

/// The health of a partition. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Every owner is up and has all its data.
    Whole,
    /// Every request succeeds, but with fewer than N owners.
    Below,
    /// Some requests fail.
    Lost,
}

/// A partition's health for strict buckets (R+W > N) and for weak buckets (R+W <= N).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionHealth {
    pub partition: PartitionId,
    /// The worst health among the strict buckets. If there is no bucket at all, the default
    /// definition stands in.
    pub strict: Option<Health>,
    pub weak: Option<Health>,
}

pub fn health_of(
    layout: &Layout,
    live: &BTreeSet<NodeId>,
    numbers: &[BucketNumbers],
) -> Vec<PartitionHealth> {
    let (weak, strict): (Vec<_>, Vec<_>) = distinct(numbers)
        .into_iter()
        .partition(|numbers| numbers.latest.is_weak());

    let worst = |assignment: &Assignment, buckets: &[BucketNumbers]| {
        buckets
            .iter()
            .map(|&numbers| health_for_bucket(assignment, live, numbers))
            .max()
    };
    let partition_health = |(partition, assignment)| PartitionHealth {
        partition,
        strict: worst(assignment, &strict),
        weak: worst(assignment, &weak),
    };

    layout.assignments().map(partition_health).collect()
}

fn health_for_bucket(
    assignment: &Assignment,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
) -> Health {
    let health_of_quorums = |list: &List| {
        let copies = list.rule(numbers).owners.len();
        quorums(list, ListRole::of(assignment, list), live, numbers).map(move |(owners, need)| {
            if owners.len() < need {
                Health::Lost
            } else if owners.len() < copies {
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
    use crate::cluster::ring::numbers::{BucketNumbers, Numbers};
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
            nodes: BTreeMap::from([1, 2, 3].map(entry)),
            lists,
        };
        layout.commit(plan, &[]).unwrap();
        for node in [1, 2, 3, 1, 2, 3] {
            let synced: Vec<_> = layout
                .assignments()
                .flat_map(|(p, assignment)| assignment.lists().map(move |list| (p, list.since)))
                .collect();
            let version = layout.version;
            layout.handle_report(NodeId(node), version, &synced, &[]);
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
        let weak = BucketNumbers::from(Numbers { n: 3, r: 1, w: 1 });
        let health_with = |nodes: &[u64], numbers: &[BucketNumbers]| {
            let partitions = health_of(&layout, &live(nodes), numbers);
            assert_eq!(partitions.len(), PARTITIONS);
            let first_health = (partitions[0].strict, partitions[0].weak);
            assert!(
                partitions
                    .iter()
                    .all(|health| (health.strict, health.weak) == first_health)
            );
            first_health
        };
        let strict = BucketNumbers::default();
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
