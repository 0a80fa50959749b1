//! Computes the cluster's fault tolerance: how many machines or zones can fail at once while all
//! reads and writes still succeed. The inputs are the partition layout and the set of live nodes.
//! The result covers the data only, not the Raft group. N is a bucket's replica count, R its read
//! quorum size, and W its write quorum size.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::cluster::ring::layout::{Assignment, Layout, PreferenceList};
use crate::cluster::ring::numbers::BucketReplication;
use crate::kv::quorum::Owners;
use ringfort_base::id::{NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The cluster's *margins*: how many further failures it can tolerate. Weak buckets (R+W <= N) are
/// evaluated separately, because their reads may miss acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultTolerance {
    /// The smallest margins among buckets with R+W > N. A cluster without buckets is evaluated with
    /// the default N, R and W.
    pub strict: Option<Margins>,
    /// The smallest margins among buckets with R+W <= N.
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
    /// The quorum with the smallest margin. In a tie, the lowest partition id wins.
    pub limiting_quorum: LimitingQuorum,
}

/// The quorum that limits a [`Margin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitingQuorum {
    pub partition: PartitionId,
    /// The bucket's index in the slice passed to [`fault_tolerance`]. Buckets with the same N, R
    /// and W are represented by the first of them.
    pub bucket_index: usize,
    /// Whether the quorum's owner list serves reads and writes, or only writes. A partition has two
    /// lists while its owners change.
    pub list_role: ListRole,
    /// The number of owners in that list that are up. A read quorum counts only synced owners,
    /// which have copied all earlier writes.
    pub live_owner_count: usize,
    /// The size of the quorum.
    pub required_count: usize,
}

/// How requests use a list of owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListRole {
    /// Reads and writes use the list.
    ReadWrite,
    /// Only writes use the list. During a change of owners, the new list has this role until reads
    /// move to it. After that, the old list has this role.
    WriteOnly,
}

impl ListRole {
    pub(super) fn of(assignment: &Assignment, list: &PreferenceList) -> Self {
        if list.since_version == assignment.read_list().since_version {
            Self::ReadWrite
        } else {
            Self::WriteOnly
        }
    }
}

pub fn fault_tolerance(
    layout: &Layout,
    live_nodes: &BTreeSet<NodeId>,
    replication_settings: &[BucketReplication],
) -> FaultTolerance {
    let mut bucket_indexes = BTreeMap::new();
    for (bucket_index, replication) in replication_settings.iter().enumerate() {
        bucket_indexes.entry(*replication).or_insert(bucket_index);
    }
    if bucket_indexes.is_empty() {
        bucket_indexes.insert(BucketReplication::default(), 0);
    }

    let margins_of_class = |is_weak: bool| {
        let bucket_indexes = bucket_indexes
            .iter()
            .filter(|(replication, _)| replication.latest.is_weak() == is_weak);
        let bucket_margins = |(replication, bucket_index): (&BucketReplication, &usize)| {
            min_margins_of_bucket(layout, live_nodes, *replication, *bucket_index)
        };
        bucket_indexes
            .filter_map(bucket_margins)
            .reduce(Margins::min_margins)
    };
    FaultTolerance {
        strict: margins_of_class(false),
        weak: margins_of_class(true),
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
            let quorum_margins = move |(owners, required_count): (Owners, usize)| {
                let limiting_quorum = LimitingQuorum {
                    partition,
                    bucket_index,
                    list_role: role,
                    live_owner_count: owners.len(),
                    required_count,
                };
                let zone_failures = tolerated_zone_failures(layout, &owners, required_count);
                Margins {
                    machines: Margin {
                        tolerated_failures: owners.len().checked_sub(required_count),
                        limiting_quorum,
                    },
                    zones: Margin {
                        tolerated_failures: zone_failures,
                        limiting_quorum,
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

/// Returns the quorums that requests need in `list`, each as its live owners and the required
/// count. A new owner counts for writes at once. It counts for reads only once it is synced (has
/// copied all earlier writes).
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

    let write_quorum = (live_owners().collect(), rule.write_size);
    let read_quorum = match role {
        ListRole::ReadWrite => Some((
            live_owners().filter(|id| list.is_synced(*id)).collect(),
            rule.read_size,
        )),
        ListRole::WriteOnly => None,
    };
    read_quorum.into_iter().chain([write_quorum])
}

/// Returns how many zones may fail while at least `required_count` of `owners` remain. It assumes
/// the worst case, in which the zones with the most owners fail first. A node with an unknown zone
/// counts as its own zone.
fn tolerated_zone_failures(
    layout: &Layout,
    owners: &[NodeId],
    required_count: usize,
) -> Option<usize> {
    // Every status request runs this for every partition, so avoid heap allocation.
    let mut zones = SmallVec::<_, 8>::new();
    for node in owners {
        let zone = layout
            .candidates
            .get(node)
            .map(|node_info| &node_info.zone)
            .or_else(|| layout.leaving_zones.get(node));
        zones.push(zone.ok_or(node));
    }
    zones.sort_unstable();

    let mut zone_sizes: SmallVec<_, 8> = zones.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
    zone_sizes.sort_unstable_by(|a, b| b.cmp(a));
    let mut spare_owner_count = owners.len().checked_sub(required_count)?;
    let try_lose_zone = |size: &usize| match spare_owner_count.checked_sub(*size) {
        Some(remaining) => {
            spare_owner_count = remaining;
            true
        }
        None => false,
    };
    Some(zone_sizes.iter().copied().take_while(try_lose_zone).count())
}
