//! Computes how many machines or zones can fail at once while all reads and writes still succeed.
//! It uses the layout and the set of live nodes. It covers data only, not the voters.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::cluster::ring::layout::{Assignment, Layout, List};
use crate::cluster::ring::numbers::BucketNumbers;
use crate::kv::quorum::Owners;
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The failures that the cluster survives. Buckets with R+W <= N are counted separately, because
/// they guarantee less.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survives {
    /// For buckets with R+W > N, or for the default definition if there is no bucket.
    pub strict: Option<Margins>,
    pub weak: Option<Margins>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Margins {
    pub machines: Margin,
    /// Any zones, each with all its machines.
    pub zones: Margin,
}

/// How many may fail, and what limits that number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Margin {
    /// `None` if some requests already fail.
    pub left: Option<usize>,
    /// The first list with the smallest margin.
    pub cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cause {
    pub partition: PartitionId,
    /// The index of the first bucket with these numbers.
    pub bucket: usize,
    /// In a transition there are two lists.
    pub list: Part,
    /// Owners in that list that are up, and synced if the read quorum is the limit.
    pub owners: usize,
    pub need: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Read,
    /// Only writes use it: the outgoing list, or the next list before reads move to it.
    Written,
}

impl Part {
    pub(super) fn of(assignment: &Assignment, list: &List) -> Self {
        if list.since == assignment.read_from().since {
            Self::Read
        } else {
            Self::Written
        }
    }
}

pub fn survives(layout: &Layout, live: &BTreeSet<NodeId>, numbers: &[BucketNumbers]) -> Survives {
    let mut buckets = BTreeMap::new();
    for (bucket, numbers) in numbers.iter().enumerate() {
        buckets.entry(*numbers).or_insert(bucket);
    }
    if buckets.is_empty() {
        buckets.insert(BucketNumbers::default(), 0);
    }

    let min_margins = |weak: bool| {
        let buckets = buckets
            .iter()
            .filter(|(numbers, _)| numbers.now.is_weak() == weak);
        let of_bucket = |(numbers, bucket): (&BucketNumbers, &usize)| {
            least_of_bucket(layout, live, *numbers, *bucket)
        };
        buckets.filter_map(of_bucket).reduce(Margins::min_margins)
    };
    Survives {
        strict: min_margins(false),
        weak: min_margins(true),
    }
}

impl Margins {
    fn min_margins(self, other: Self) -> Self {
        Self {
            machines: self.machines.min(other.machines),
            zones: self.zones.min(other.zones),
        }
    }
}

fn least_of_bucket(
    layout: &Layout,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
    bucket: usize,
) -> Option<Margins> {
    let of_partition = |(partition, assignment): (PartitionId, &Assignment)| {
        let of_list = |list: &List| {
            let part = Part::of(assignment, list);
            let of_quorum = move |(owners, need): (Owners, usize)| {
                let cause = Cause {
                    partition,
                    bucket,
                    list: part,
                    owners: owners.len(),
                    need,
                };
                let zones = zones_left(layout, &owners, need);
                Margins {
                    machines: Margin {
                        left: owners.len().checked_sub(need),
                        cause,
                    },
                    zones: Margin { left: zones, cause },
                }
            };
            quorums(list, part, live, numbers).map(of_quorum)
        };
        assignment
            .lists()
            .flat_map(of_list)
            .reduce(Margins::min_margins)
    };

    layout
        .assignments()
        .filter_map(of_partition)
        .reduce(Margins::min_margins)
}

/// For each quorum that requests form in `list`, the owners that count and how many are needed.
/// An owner acknowledges writes at once, but answers reads only when it is synced.
pub(super) fn quorums(
    list: &List,
    part: Part,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
) -> impl Iterator<Item = (Owners, usize)> + use<> {
    let rule = list.rule(numbers);
    let up = || rule.owners.iter().copied().filter(|id| live.contains(id));

    let write = (up().collect(), rule.write);
    let read = match part {
        Part::Read => Some((up().filter(|id| list.is_synced(*id)).collect(), rule.read)),
        Part::Written => None,
    };
    read.into_iter().chain([write])
}

/// Assumes that the largest zones fail first. A node with an unknown zone counts as its own zone.
fn zones_left(layout: &Layout, owners: &[NodeId], need: usize) -> Option<usize> {
    // Each status runs this for every partition, so it does not allocate.
    let mut zones = SmallVec::<_, 8>::new();
    for node in owners {
        let zone = layout
            .nodes
            .get(node)
            .map(|candidate| &candidate.zone)
            .or_else(|| layout.leaving.get(node));
        zones.push(zone.ok_or(node));
    }
    zones.sort_unstable();

    let mut sizes: SmallVec<_, 8> = zones.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let mut spare = owners.len().checked_sub(need)?;
    let fits = |size: &usize| match spare.checked_sub(*size) {
        Some(left) => {
            spare = left;
            true
        }
        None => false,
    };
    Some(sizes.iter().copied().take_while(fits).count())
}
