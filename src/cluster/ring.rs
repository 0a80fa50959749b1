//! Reports on the ring, which assigns partitions to nodes. The report has each partition's owners,
//! the progress of ownership changes, and the pending data transfers. The plans and commands that
//! change the ring are in [`crate::plan`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::handoff::Handoff;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::{schema, time};
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_proto::cluster::ring::health::{Health, PartitionHealth, health_of};
use ringfort_proto::cluster::ring::layout::{Assignment, Layout, PreferenceList};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};

mod arrivals;

/// Only this many of each partition's first owners are included in a node's partition count and in
/// the replica counts. The value is a bucket's default replica count. Previews of rebalancing plans
/// use the same limit.
const COUNTED_OWNERS: usize = 3;

/// Returns the time of the given node's last log line, in RFC 3339 format. It searches the copies
/// of that log on other nodes.
pub type FindLastLogTime = Box<dyn Fn(NodeId) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// The assignment of partitions to nodes (the layout), as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Ring")]
pub struct RingView {
    /// The layout's version. It rises when a partition's owners change, and when a moving partition
    /// enters its next phase.
    pub version: u64,
    /// The layout version in which the last change of owners or quorums began.
    #[serde(rename = "planned")]
    pub planned_version: u64,
    /// True if no partition is moving to new owners.
    #[serde(rename = "at_rest")]
    pub is_at_rest: bool,
    pub phases: Phases,
    pub nodes: Vec<ShareView>,
    /// All 256 partitions.
    pub partitions: Vec<PartitionView>,
    pub handoff: HandoffView,
    /// Partition health for strict buckets; null if no bucket is strict. In a strict bucket, reads
    /// return every acknowledged write.
    pub strict: Option<HealthCounts>,
    /// Partition health for weak buckets; null if no bucket is weak. In a weak bucket, reads may
    /// miss an acknowledged write.
    pub weak: Option<HealthCounts>,
    /// Pending transfers, by receiving node.
    pub transfers: Vec<TransferView>,
    /// The current pause of data transfers between nodes (handoff); null if they are not paused.
    pub pause: Option<PauseView>,
}

/// Numbers of partitions by health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct HealthCounts {
    /// Partitions whose owners are all up and have all their data.
    pub whole: usize,
    /// Partitions in which every request succeeds, although some owners are down or lack data.
    pub below: usize,
    /// Partitions in which some requests fail.
    pub lost: usize,
}

/// The data that one node still has to receive from other owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TransferView {
    /// The receiving node.
    pub to: NodeId,
    pub name: String,
    pub up: bool,
    /// The number of partitions that the node still has to receive from other owners.
    pub partitions: usize,
    /// Bytes of objects that the node has received since it started; null if it has not reported.
    pub bytes: Option<u64>,
    /// Bytes received per second, averaged over the last few seconds.
    pub bytes_per_s: Option<u64>,
    /// The estimated seconds left, at the rate so far.
    pub eta_s: Option<u64>,
}

/// Numbers of replicas, summed over all partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaCounts {
    pub desired: usize,
    /// Replicas that have all their partition's data and are on a node that is up.
    pub available: usize,
    /// The number of replicas that each partition should have.
    pub desired_per_partition: usize,
}

/// A pause of the data transfers between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PauseView {
    pub reason: String,
    #[schemars(transform = schema::time)]
    pub since: String,
    /// When the pause expires.
    #[schemars(transform = schema::time)]
    pub until: String,
}

ringfort_base::api_enum! {
    pub enum PartitionPhase {
        Settled = "settled",
        Both = "both",
        ReadNext = "read_next",
    }
}

ringfort_base::api_enum! {
    pub enum ReplicaHealth {
        Whole = "whole",
        Below = "below",
        Lost = "lost",
    }
}

/// Numbers of partitions in each phase of a move to new owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Phases {
    /// Partitions that are not moving.
    pub settled: usize,
    /// Moving partitions that write to the old and the new owners, and still read from the old.
    #[serde(rename = "both")]
    pub dual_write: usize,
    /// Moving partitions that write to the old and the new owners, and already read from the new.
    pub read_next: usize,
}

/// A node's share of the partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ShareView {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    /// The number of partitions in which the node is among the first three owners.
    pub owns: usize,
    /// The number of partitions that are moving to the node.
    #[serde(rename = "comes")]
    pub incoming_partitions: usize,
    /// The highest layout version that the node has stored on disk and uses; null before the node's
    /// first report.
    #[serde(rename = "adopted")]
    pub adopted_version: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionView {
    /// The partition's number, counted from 0.
    pub id: PartitionId,
    /// The layout version in which the partition's owners or phase last changed.
    pub epoch: u64,
    /// `settled`: the partition is not moving. `both`: writes go to the old and the new owners.
    /// `read_next`: writes still go to both, and reads go to the new owners.
    pub phase: PartitionPhase,
    /// The health for strict buckets: `whole` (all owners are up and have the data), `below` (some
    /// are not, but every request succeeds) or `lost` (some requests fail). Null if no bucket is
    /// strict. In a strict bucket, reads return every acknowledged write.
    pub strict: Option<ReplicaHealth>,
    /// Like `strict`, but for weak buckets, whose reads may miss an acknowledged write.
    pub weak: Option<ReplicaHealth>,
    /// The current owners.
    #[serde(rename = "now")]
    pub current: ListView,
    /// The future owners; null unless the partition is moving.
    pub next: Option<ListView>,
}

/// Owners in order of preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ListView {
    pub owners: Vec<NodeId>,
    /// The owners that have all the partition's data, and so count towards a read quorum.
    pub synced: Vec<NodeId>,
    /// Whether permanently lost owners were removed from the list. Every request then needs all
    /// remaining owners.
    #[serde(rename = "struck")]
    pub has_lost_owners: bool,
}

/// The data that this node still has to receive from other owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HandoffView {
    /// The reporting node.
    pub node: NodeId,
    /// The number of partitions that the node still has to receive.
    pub partitions: usize,
    /// Bytes of objects received since the node started.
    pub bytes: u64,
    /// The estimated seconds left, at the rate so far; null if nothing is left, no partition has
    /// been received yet, or the transfer is stalled.
    pub eta_s: Option<u64>,
}

/// Reports the assignment of partitions to nodes, and runs the operator commands that change it.
pub struct Ring {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) kv: Keys,
    pub(crate) replica: Arc<Replica>,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) find_last_log_time: FindLastLogTime,
}

impl Ring {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        replica: Arc<Replica>,
        handoff: Arc<Handoff>,
        find_last_log_time: FindLastLogTime,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            kv,
            replica,
            handoff,
            find_last_log_time,
        }
    }

    /// Counts the partitions that `node` owns and of which no other live node has a complete copy.
    pub fn partitions_held_only_by(&self, node: NodeId) -> usize {
        let state = self.control.state();
        let live_nodes = self.cluster.live_nodes();

        let has_other_copy = |assignment: &Assignment| {
            assignment.current.owners.iter().any(|owner| {
                *owner != node && live_nodes.contains(owner) && assignment.current.is_synced(*owner)
            })
        };
        let owned_assignments = state
            .layout
            .assignments()
            .filter(|(_, assignment)| assignment.current.owners.contains(&node));
        owned_assignments
            .filter(|(_, assignment)| !has_other_copy(assignment))
            .count()
    }

    pub fn replica_counts(&self) -> ReplicaCounts {
        let state = self.control.state();
        let live_nodes = self.cluster.live_nodes();

        let mut counts = ReplicaCounts {
            desired: 0,
            available: 0,
            desired_per_partition: 0,
        };
        for (_, assignment) in state.layout.assignments() {
            let owners = assignment.current.owners.iter().take(COUNTED_OWNERS);
            counts.desired_per_partition = counts.desired_per_partition.max(owners.len());
            counts.desired += owners.len();
            counts.available += owners
                .filter(|owner| live_nodes.contains(owner) && assignment.current.is_synced(**owner))
                .count();
        }
        counts
    }

    pub fn view(&self) -> RingView {
        let view = self.control.view();
        let layout: &Layout = &view.state.layout;

        let live_nodes = self.cluster.live_or_just_joined_nodes();
        let health = health_of(layout, &live_nodes, &view.state.user_bucket_quorums());
        let partition_view =
            |((id, assignment), health): ((PartitionId, &Assignment), &PartitionHealth)| {
                let next = assignment.next.as_ref().map(|next| list_view(&next.list));
                PartitionView {
                    id,
                    epoch: assignment.epoch,
                    phase: phase_of(assignment),
                    strict: health.strict.map(Into::into),
                    weak: health.weak.map(Into::into),
                    current: list_view(&assignment.current),
                    next,
                }
            };
        let partitions: Vec<_> = layout
            .assignments()
            .zip(&health)
            .map(partition_view)
            .collect();

        let leaving_nodes = layout
            .leaving_zones
            .iter()
            .map(|(id, zone)| (*id, zone.clone()));
        let mut nodes: Vec<_> = layout
            .candidates
            .iter()
            .map(|(id, node)| (*id, node.zone.clone()))
            .chain(leaving_nodes)
            .collect();
        nodes.sort_unstable();
        let name_of = |id: NodeId| {
            view.state
                .members
                .get(&id)
                .map(|member| member.name.clone())
                .unwrap_or_default()
        };
        let share_view = |(id, zone): (NodeId, String)| ShareView {
            id,
            name: name_of(id),
            zone,
            owns: partitions
                .iter()
                .filter(|partition| is_counted_owner(&partition.current, id))
                .count(),
            incoming_partitions: partitions
                .iter()
                .filter(|partition| {
                    partition
                        .next
                        .as_ref()
                        .is_some_and(|next| is_counted_owner(next, id))
                })
                .filter(|partition| !is_counted_owner(&partition.current, id))
                .count(),
            adopted_version: layout.adopted_versions.get(&id).copied(),
        };
        let nodes = nodes.into_iter().map(share_view).collect();

        RingView {
            version: layout.version,
            planned_version: layout.planned_version,
            is_at_rest: layout.has_no_transitions(),
            phases: count_phases(layout),
            nodes,
            partitions,
            handoff: self.handoff_view(),
            strict: count_health(health.iter().map(|partition| partition.strict)),
            weak: count_health(health.iter().map(|partition| partition.weak)),
            transfers: self.transfers(&view),
            pause: self.handoff.current_pause().map(|pause| PauseView {
                reason: pause.reason,
                since: time::rfc3339(pause.since_ms),
                until: time::rfc3339(pause.until_ms),
            }),
        }
    }

    /// Lists the data that each node still has to receive. The number of partitions comes from the
    /// layout, and the rate from the node's own report.
    fn transfers(&self, view: &View) -> Vec<TransferView> {
        let quorum_settings = view.state.user_bucket_quorums();
        let live_nodes = self.cluster.live_or_just_joined_nodes();

        let mut transfers = Vec::new();
        for (&id, member) in view.state.members.iter() {
            if view.state.member(id).is_none() {
                continue;
            }
            let pending_partition_count = view
                .state
                .layout
                .assignments()
                .filter(|(_, assignment)| !assignment.sources(id, &quorum_settings).is_empty())
                .count();
            if pending_partition_count == 0 {
                continue;
            }

            let report = self.cluster.load_of(id).map(|load| load.handoff);
            transfers.push(TransferView {
                to: id,
                name: member.name.clone(),
                up: live_nodes.contains(&id),
                partitions: pending_partition_count,
                bytes: report.map(|report| report.received_bytes),
                bytes_per_s: report.map(|report| report.bytes_per_s),
                eta_s: report.and_then(|report| report.eta_s),
            });
        }
        transfers
    }

    fn handoff_view(&self) -> HandoffView {
        let progress = self.handoff.progress();
        HandoffView {
            node: self.cluster.identity.node,
            partitions: progress.remaining_partitions,
            bytes: progress.received_bytes,
            eta_s: progress.eta.map(|eta| eta.as_secs()),
        }
    }
}

impl Subsystem for Ring {
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("ring", async { json!(self.view()) }))
    }
}

impl From<Health> for ReplicaHealth {
    fn from(health: Health) -> Self {
        match health {
            Health::Whole => Self::Whole,
            Health::Below => Self::Below,
            Health::Lost => Self::Lost,
        }
    }
}

/// Counts the partitions by health. Returns `None` if every item is `None`, which means that there
/// is no bucket of this kind (strict or weak).
fn count_health(healths: impl Iterator<Item = Option<Health>>) -> Option<HealthCounts> {
    let mut counts = HealthCounts::default();
    let mut has_any_health = false;
    for health in healths.flatten() {
        has_any_health = true;
        match health {
            Health::Whole => counts.whole += 1,
            Health::Below => counts.below += 1,
            Health::Lost => counts.lost += 1,
        }
    }
    has_any_health.then_some(counts)
}

pub(crate) fn phase_of(assignment: &Assignment) -> PartitionPhase {
    match &assignment.next {
        None => PartitionPhase::Settled,
        Some(next) if next.reads_since_version.is_none() => PartitionPhase::Both,
        Some(_) => PartitionPhase::ReadNext,
    }
}

pub fn count_phases(layout: &Layout) -> Phases {
    let mut phases = Phases::default();
    for (_, assignment) in layout.assignments() {
        match &assignment.next {
            None => phases.settled += 1,
            Some(next) if next.reads_since_version.is_none() => phases.dual_write += 1,
            Some(_) => phases.read_next += 1,
        }
    }
    phases
}

fn list_view(list: &PreferenceList) -> ListView {
    ListView {
        owners: list.owners.clone(),
        synced: list.synced.clone(),
        has_lost_owners: list.has_lost_owners,
    }
}

/// Whether a node is among the first three owners of a list.
pub fn is_counted_owner(list: &ListView, node: NodeId) -> bool {
    list.owners
        .iter()
        .take(COUNTED_OWNERS)
        .any(|owner| *owner == node)
}
