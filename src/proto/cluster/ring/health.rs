//! The health of a partition is whether all, enough or too few of its owners are up. This file uses
//! the numbers of `survives` to label the partitions for display.

use std::collections::BTreeSet;

use crate::cluster::ring::layout::{Assignment, Layout, List};
use crate::cluster::ring::numbers::{BucketNumbers, distinct};
use crate::cluster::ring::survives::{Part, quorums};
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

/// A partition's health for strict buckets and for weak ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionHealth {
    pub partition: PartitionId,
    /// For buckets with R+W > N, or for the default definition if there is no bucket.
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
        .partition(|numbers| numbers.now.is_weak());

    let worst = |assignment: &Assignment, buckets: &[BucketNumbers]| {
        buckets
            .iter()
            .map(|&numbers| of_partition(assignment, live, numbers))
            .max()
    };
    let partition_health = |(partition, assignment)| PartitionHealth {
        partition,
        strict: worst(assignment, &strict),
        weak: worst(assignment, &weak),
    };

    layout.assignments().map(partition_health).collect()
}

fn of_partition(
    assignment: &Assignment,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
) -> Health {
    let of_list = |list: &List| {
        let copies = list.rule(numbers).owners.len();
        quorums(list, Part::of(assignment, list), live, numbers).map(move |(owners, need)| {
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
        .flat_map(of_list)
        .max()
        .unwrap_or(Health::Whole)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::{Health, health_of};
    use crate::cluster::ring::fixtures::{candidate, first};
    use crate::cluster::ring::layout::Layout;
    use crate::cluster::ring::numbers::{BucketNumbers, Numbers};
    use crate::cluster::ring::plan::Plan;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::PARTITIONS;

    /// Three owners of everything, all synced.
    fn of_three() -> Layout {
        let entry = |node| (NodeId(node), candidate(node));
        let mut layout = first();
        let lists = vec![vec![NodeId(1), NodeId(2), NodeId(3)]; PARTITIONS];
        let plan = Plan {
            base: layout.planned,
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
            layout.report(NodeId(node), version, &synced, &[]);
        }
        assert!(layout.is_at_rest());
        layout
    }

    #[test]
    fn a_partition_is_whole_below_or_lost_by_the_numbers_of_the_buckets() {
        let layout = of_three();
        let live = |nodes: &[u64]| {
            nodes
                .iter()
                .map(|node| NodeId(*node))
                .collect::<BTreeSet<_>>()
        };
        let weak = BucketNumbers::from(Numbers { n: 3, r: 1, w: 1 });
        let all = |nodes: &[u64], numbers: &[BucketNumbers]| {
            let all = health_of(&layout, &live(nodes), numbers);
            assert_eq!(all.len(), PARTITIONS);
            let first = (all[0].strict, all[0].weak);
            assert!(all.iter().all(|one| (one.strict, one.weak) == first));
            first
        };
        let strict = BucketNumbers::default();
        assert_eq!(all(&[1, 2, 3], &[]), (Some(Health::Whole), None));
        assert_eq!(
            all(&[1, 3], &[strict, weak]),
            (Some(Health::Below), Some(Health::Below))
        );
        assert_eq!(
            all(&[3], &[strict, weak]),
            (Some(Health::Lost), Some(Health::Below))
        );
        assert_eq!(all(&[], &[weak]), (None, Some(Health::Lost)));
    }
}
