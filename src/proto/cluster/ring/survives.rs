//! Computes how many machines or zones can fail at once while all reads and writes still succeed.
//! It uses the layout and the set of live nodes. It covers data only, not the voters of the Raft
//! group. A bucket has N replicas, a read quorum R and a write quorum W.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::cluster::ring::layout::{Assignment, Layout, PreferenceList};
use crate::cluster::ring::numbers::BucketReplication;
use crate::kv::quorum::Owners;
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The failures that the cluster survives. Buckets with R+W <= N are counted separately, because
/// they guarantee less.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultTolerance {
    /// The margins of buckets with R+W > N. If there is no bucket at all, the default N, R and W
    /// are used.
    pub strict: Option<Margins>,
    /// The margins of buckets with R+W <= N.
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
    pub cause: LimitingQuorum,
}

/// The quorum that limits a [`Margin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitingQuorum {
    pub partition: PartitionId,
    /// The index of the bucket in the input. If several buckets have the same N, R and W, this is
    /// the first of them.
    pub bucket_index: usize,
    /// Which list of owners is the limit. A partition has two lists while its owners change.
    pub list_role: ListRole,
    /// The number of owners in that list that are up. For a read quorum, only synced owners count.
    pub live_owner_count: usize,
    /// The size of the quorum.
    pub required: usize,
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
    pub(super) fn of(assignment: &Assignment, list: &PreferenceList) -> Self {
        if list.since_version == assignment.read_list().since_version {
            Self::Read
        } else {
            Self::WriteOnly
        }
    }
}

pub fn fault_tolerance(
    layout: &Layout,
    live_nodes: &BTreeSet<NodeId>,
    replication: &[BucketReplication],
) -> FaultTolerance {
    let mut buckets = BTreeMap::new();
    for (bucket, replication) in replication.iter().enumerate() {
        buckets.entry(*replication).or_insert(bucket);
    }
    if buckets.is_empty() {
        buckets.insert(BucketReplication::default(), 0);
    }

    let min_margins = |is_weak: bool| {
        let buckets = buckets
            .iter()
            .filter(|(replication, _)| replication.latest.is_weak() == is_weak);
        let bucket_margins = |(replication, bucket): (&BucketReplication, &usize)| {
            min_margins_of_bucket(layout, live_nodes, *replication, *bucket)
        };
        buckets
            .filter_map(bucket_margins)
            .reduce(Margins::min_margins)
    };
    FaultTolerance {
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
    live_nodes: &BTreeSet<NodeId>,
    replication: BucketReplication,
    bucket_index: usize,
) -> Option<Margins> {
    let partition_margins = |(partition, assignment): (PartitionId, &Assignment)| {
        let list_margins = |list: &PreferenceList| {
            let role = ListRole::of(assignment, list);
            let quorum_margins = move |(owners, required): (Owners, usize)| {
                let cause = LimitingQuorum {
                    partition,
                    bucket_index,
                    list_role: role,
                    live_owner_count: owners.len(),
                    required,
                };
                let zones = tolerated_zone_failures(layout, &owners, required);
                Margins {
                    machines: Margin {
                        tolerated_failures: owners.len().checked_sub(required),
                        cause,
                    },
                    zones: Margin {
                        tolerated_failures: zones,
                        cause,
                    },
                }
            };
            quorums(list, role, live_nodes, replication).map(quorum_margins)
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
/// are needed. A new owner acknowledges writes at once, but answers reads only once it is synced
/// (has copied all earlier writes).
pub(super) fn quorums(
    list: &PreferenceList,
    role: ListRole,
    live_nodes: &BTreeSet<NodeId>,
    replication: BucketReplication,
) -> impl Iterator<Item = (Owners, usize)> + use<> {
    let rule = list.quorum_rule(replication);
    let live_owners = || {
        rule.owners
            .iter()
            .copied()
            .filter(|id| live_nodes.contains(id))
    };

    let write = (live_owners().collect(), rule.write_size);
    let read = match role {
        ListRole::Read => Some((
            live_owners().filter(|id| list.is_synced(*id)).collect(),
            rule.read_size,
        )),
        ListRole::WriteOnly => None,
    };
    read.into_iter().chain([write])
}

/// Returns how many zones may fail while `required` of `owners` remain. It assumes that the largest
/// zones fail first. A node with an unknown zone counts as its own zone.
fn tolerated_zone_failures(layout: &Layout, owners: &[NodeId], required: usize) -> Option<usize> {
    // Every status request runs this for every partition, so avoid heap allocation.
    let mut zones = SmallVec::<_, 8>::new();
    for node in owners {
        let zone = layout
            .candidates
            .get(node)
            .map(|candidate| &candidate.zone)
            .or_else(|| layout.leaving_zones.get(node));
        zones.push(zone.ok_or(node));
    }
    zones.sort_unstable();

    let mut sizes: SmallVec<_, 8> = zones.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let mut spare_owners = owners.len().checked_sub(required)?;
    let can_fail = |size: &usize| match spare_owners.checked_sub(*size) {
        Some(remaining) => {
            spare_owners = remaining;
            true
        }
        None => false,
    };
    Some(sizes.iter().copied().take_while(can_fail).count())
}
