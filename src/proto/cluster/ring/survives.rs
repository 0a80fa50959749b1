//! Computes how many machines or zones can fail at once while all reads and writes still succeed.
//! It uses the layout and the set of live nodes. It covers data only, not the voters of the control
//! group.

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
    /// The margins of buckets with R+W > N. If there is no bucket at all, the default definition
    /// stands in.
    pub strict: Option<Margins>,
    pub weak: Option<Margins>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Margins {
    pub machines: Margin,
    /// The margin for failures of whole zones.
    pub zones: Margin,
}

/// How many more machines or zones may fail, and what limits that number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Margin {
    /// `None` if some requests already fail.
    pub tolerated_failures: Option<usize>,
    /// The first quorum that has the smallest margin.
    pub cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cause {
    pub partition: PartitionId,
    /// The index of the bucket in the input. Of buckets with the same N, R and W, it is the first.
    pub bucket: usize,
    /// Which list of owners is the limit. A partition has two lists while its owners change.
    pub list: ListRole,
    /// The number of owners in that list that are up. For a read quorum, only synced owners count.
    pub owners: usize,
    /// The size of the quorum.
    pub need: usize,
}

/// How requests use a list of owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListRole {
    /// Reads and writes use the list.
    Read,
    /// Only writes use the list. It is the outgoing list, or the next list before reads move to it.
    WriteOnly,
}

impl ListRole {
    pub(super) fn of(assignment: &Assignment, list: &List) -> Self {
        if list.since == assignment.read_list().since {
            Self::Read
        } else {
            Self::WriteOnly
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
            .filter(|(numbers, _)| numbers.latest.is_weak() == weak);
        let bucket_margins = |(numbers, bucket): (&BucketNumbers, &usize)| {
            min_margins_of_bucket(layout, live, *numbers, *bucket)
        };
        buckets
            .filter_map(bucket_margins)
            .reduce(Margins::min_margins)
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

fn min_margins_of_bucket(
    layout: &Layout,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
    bucket: usize,
) -> Option<Margins> {
    let partition_margins = |(partition, assignment): (PartitionId, &Assignment)| {
        let list_margins = |list: &List| {
            let role = ListRole::of(assignment, list);
            let quorum_margins = move |(owners, need): (Owners, usize)| {
                let cause = Cause {
                    partition,
                    bucket,
                    list: role,
                    owners: owners.len(),
                    need,
                };
                let zones = tolerated_zone_failures(layout, &owners, need);
                Margins {
                    machines: Margin {
                        tolerated_failures: owners.len().checked_sub(need),
                        cause,
                    },
                    zones: Margin {
                        tolerated_failures: zones,
                        cause,
                    },
                }
            };
            quorums(list, role, live, numbers).map(quorum_margins)
        };
        assignment
            .lists()
            .flat_map(list_margins)
            .reduce(Margins::min_margins)
    };

    layout
        .assignments()
        .filter_map(partition_margins)
        .reduce(Margins::min_margins)
}

/// Returns, for each quorum that requests form in `list`, the live owners that count and how many
/// are needed. A new owner acknowledges writes at once, but answers reads only when it is synced.
pub(super) fn quorums(
    list: &List,
    role: ListRole,
    live: &BTreeSet<NodeId>,
    numbers: BucketNumbers,
) -> impl Iterator<Item = (Owners, usize)> + use<> {
    let rule = list.rule(numbers);
    let up = || rule.owners.iter().copied().filter(|id| live.contains(id));

    let write = (up().collect(), rule.write);
    let read = match role {
        ListRole::Read => Some((up().filter(|id| list.is_synced(*id)).collect(), rule.read)),
        ListRole::WriteOnly => None,
    };
    read.into_iter().chain([write])
}

/// Returns how many zones may fail while `need` of `owners` remain. It assumes that the largest
/// zones fail first. A node with an unknown zone counts as its own zone.
fn tolerated_zone_failures(layout: &Layout, owners: &[NodeId], need: usize) -> Option<usize> {
    // Every status request runs this for every partition, so avoid heap allocation.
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
    let mut spare_owners = owners.len().checked_sub(need)?;
    let can_fail = |size: &usize| match spare_owners.checked_sub(*size) {
        Some(left) => {
            spare_owners = left;
            true
        }
        None => false,
    };
    Some(sizes.iter().copied().take_while(can_fail).count())
}
