//! Summarises the node for `/v1/status`, the command line and `/metrics`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use ringfort_admin::access::refusals::Refusals;
use ringfort_base::release;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_cluster::handoff::{Handoff, PullProgress};
use ringfort_cluster::members::ServingState;
use ringfort_cluster::ring::Ring;
use ringfort_cluster::survival::Survives;
use ringfort_observe::alarm::AlarmDocument;
use ringfort_proto::alarm_code::{ALL_CODES, Code};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::procfs;
use ringfort_runtime::program::COMMIT;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_runtime::telemetry::{Gauge, Telemetry};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub node: u64,
    pub name: String,
    pub cluster: String,
    pub release: String,
    pub commit: String,
    pub worker_pid: u32,
    /// Whether the node serves requests.
    pub serving: ServingState,
    /// The addresses at which devices and programs reach the node.
    pub addresses: Vec<String>,
    /// Whether the node listens on loopback only, so that devices on other machines cannot reach
    /// it.
    #[serde(default)]
    pub loopback_only: bool,
    /// Whether the cluster is a copy that was restored from a backup. Such a copy contacts no
    /// external server until it is promoted with `POST /v1/promote`.
    #[serde(default)]
    pub restored_copy: bool,
    pub uptime_s: u64,
    /// The number of partition replicas on this node.
    #[serde(rename = "partitions")]
    pub partition_count: usize,
    #[serde(rename = "buckets")]
    pub bucket_count: usize,
    pub ring: RingCounts,
    pub control: ControlView,
    /// How many machines the cluster can lose at once.
    pub survives: Survives,
    pub alarms: Vec<AlarmDocument>,
    pub disk: Disk,
    pub journal: JournalCounts,
}

/// This node's state in the Raft group, which replicates the cluster's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ControlView {
    /// The leader, if this node is in contact with one.
    pub leader: Option<u64>,
    /// The last term in which this node voted.
    pub term: u64,
    /// The number of Raft log entries that this node has applied.
    #[serde(rename = "applied")]
    pub applied_count: u64,
    /// Increases with each disaster recovery, which rebuilds the Raft group from one surviving
    /// node.
    pub generation: u64,
    /// Milliseconds since the last contact with a leader that has a majority. Null if there has
    /// been none since the node started.
    #[serde(rename = "contact_ms")]
    pub contact_age_ms: Option<u64>,
}

/// A summary of the ring, which assigns each partition to its owners (the nodes that store it).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RingCounts {
    pub version: u64,
    /// The nodes to which the ring assigns data.
    pub nodes: Vec<u64>,
    /// The number of partitions whose owners are changing.
    #[serde(rename = "moving")]
    pub moving_partitions: usize,
    /// The number of partitions for which at least one owner is not fully synced.
    #[serde(rename = "behind")]
    pub unsynced_partitions: usize,
    /// The number of partitions that this node has yet to fetch from other nodes and merge into its
    /// store.
    #[serde(rename = "to_merge")]
    pub partitions_to_merge: usize,
    /// The bytes of partition data that this node has fetched for merging since it started.
    pub merged_bytes: u64,
}

/// The space on the node's data disk, in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    pub free: u64,
    pub total: u64,
    /// Writes are refused when less than this much space is free.
    #[serde(rename = "reserve")]
    pub reserve_bytes: u64,
    /// The size of the storage engine's index on disk.
    #[serde(rename = "index")]
    pub index_bytes: u64,
}

/// Totals of the journal (the write-ahead log) since the node started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JournalCounts {
    pub records: u64,
    /// The number of commit groups. A commit group is a batch of records that one disk sync makes
    /// durable.
    #[serde(rename = "groups")]
    pub commit_groups: u64,
    /// Bytes of the records.
    pub bytes: u64,
    /// The current size of the overlay, which holds writes in memory until they are applied to the
    /// index.
    pub overlay_bytes: u64,
}

/// Collects this node's status and metrics from its subsystems.
pub struct StatusReporter {
    addresses: Arc<Addresses>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    subsystems: Subsystems,
    refused_requests: Arc<Refusals>,
    handoff: Arc<Handoff>,
    ring: Arc<Ring>,
    alarms: Arc<Alarms>,
}

impl StatusReporter {
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        refused_requests: Arc<Refusals>,
        handoff: Arc<Handoff>,
        ring: Arc<Ring>,
        alarms: Arc<Alarms>,
    ) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
            subsystems,
            refused_requests,
            handoff,
            ring,
            alarms,
        }
    }

    fn owned_partition_count(&self) -> usize {
        let state = self.control.state();
        let this_node = self.cluster.identity.node;
        let is_owned_locally = |assignment: &Assignment| {
            assignment
                .lists()
                .any(|owner_list| owner_list.owners.contains(&this_node))
        };
        state
            .layout
            .assignments()
            .filter(|(_, assignment)| is_owned_locally(assignment))
            .count()
    }

    fn ring_counts(&self) -> RingCounts {
        let state = self.control.state();
        let layout = &state.layout;
        let has_unsynced_owner = |assignment: &Assignment| {
            assignment.lists().any(|owner_list| {
                owner_list
                    .owners
                    .iter()
                    .any(|owner| !owner_list.is_synced(*owner))
            })
        };
        let PullProgress {
            remaining_partitions,
            received_bytes,
            ..
        } = self.handoff.progress();

        RingCounts {
            version: layout.version,
            nodes: layout.candidates.keys().map(|node| node.0).collect(),
            moving_partitions: layout
                .assignments()
                .filter(|(_, assignment)| assignment.next.is_some())
                .count(),
            unsynced_partitions: layout
                .assignments()
                .filter(|(_, assignment)| has_unsynced_owner(assignment))
                .count(),
            partitions_to_merge: remaining_partitions,
            merged_bytes: received_bytes,
        }
    }

    fn raft_status(&self) -> ControlView {
        let raft_status = self.control.raft.status();
        ControlView {
            leader: raft_status.leader,
            term: raft_status.term,
            applied_count: raft_status.next_index,
            generation: raft_status.generation,
            contact_age_ms: raft_status.contact_age_ms,
        }
    }

    /// Builds the node's current `Status`.
    pub fn view(&self) -> Status {
        let space = self.disk.space();
        let journal_stats = self.store.journal().stats();
        Status {
            node: self.cluster.identity.node.0,
            name: self.cluster.identity.name.clone(),
            cluster: self.cluster.identity.cluster.to_string(),
            release: release::own().to_owned(),
            commit: COMMIT.to_owned(),
            worker_pid: std::process::id(),
            serving: match (
                self.cluster.is_draining_or_stopping(),
                self.cluster.is_serving(),
            ) {
                (true, _) => ServingState::Draining,
                (false, true) => ServingState::Yes,
                (false, false) => ServingState::Recovering,
            },
            addresses: self.addresses.client_urls(),
            loopback_only: self.addresses.is_loopback_only(),
            restored_copy: self.control.state().is_restored_copy(),
            uptime_s: time::mono()
                .saturating_duration_since(self.cluster.started_at)
                .as_secs(),
            partition_count: self.owned_partition_count(),
            bucket_count: self.control.state().visible_buckets().count(),
            ring: self.ring_counts(),
            control: self.raft_status(),
            survives: self.ring.fault_tolerance(),
            alarms: self.alarms.list().iter().map(AlarmDocument::from).collect(),
            disk: Disk {
                free: space.map_or(0, |space| space.free_bytes),
                total: space.map_or(0, |space| space.total_bytes),
                reserve_bytes: self.disk.reserve_bytes(),
                index_bytes: self.store.index_bytes(),
            },
            journal: JournalCounts {
                records: journal_stats.records.load(Ordering::Relaxed),
                commit_groups: journal_stats.groups.load(Ordering::Relaxed),
                bytes: journal_stats.bytes.load(Ordering::Relaxed),
                overlay_bytes: self.store.overlay_bytes() as u64,
            },
        }
    }

    /// Renders the node's metrics in Prometheus format, for `/metrics`.
    pub fn prometheus_metrics(&self) -> String {
        let status = self.view();
        let mut gauges = self.node_gauges(&status);

        let state = self.control.state();
        let member_ids = || {
            state
                .members
                .keys()
                .copied()
                .filter(|node| state.member(*node).is_some())
        };
        let up_count = member_ids()
            .filter(|node| *node == self.cluster.identity.node || self.cluster.is_up(*node))
            .count();

        gauges.extend([
            gauge(
                "ringfort_members",
                "Machines of the cluster.",
                member_ids().count() as u64,
            ),
            gauge(
                "ringfort_members_up",
                "Those that are up, as this one sees it.",
                up_count as u64,
            ),
            gauge(
                "ringfort_connections",
                "Open connections of clients.",
                self.permits.active_connections() as u64,
            ),
            self.permits.shares.refusals_gauge(),
        ]);
        gauges.extend(
            self.subsystems
                .iter()
                .flat_map(|subsystem| subsystem.gauges()),
        );

        let process_metrics =
            procfs::prometheus_metrics(MonotonicTime::origin().as_millis() / 1000);
        [
            self.telemetry.prometheus_metrics(&gauges),
            self.refused_requests.render_prometheus(),
            render_alarm_counts(&status.alarms),
            process_metrics,
        ]
        .concat()
    }

    /// Returns the gauges of this node's storage, alarms and process.
    fn node_gauges(&self, status: &Status) -> Vec<Gauge> {
        let busy_us = self.store.journal().stats().busy_ns.load(Ordering::Relaxed) / 1000;
        vec![
            gauge(
                "ringfort_journal_records_total",
                "Records made durable.",
                status.journal.records,
            ),
            gauge(
                "ringfort_journal_syncs_total",
                "Commit groups made durable, one sync each.",
                status.journal.commit_groups,
            ),
            gauge(
                "ringfort_journal_bytes_total",
                "Bytes of records made durable.",
                status.journal.bytes,
            ),
            gauge(
                "ringfort_journal_busy_microseconds_total",
                "Time spent writing and syncing groups.",
                busy_us,
            ),
            gauge(
                "ringfort_overlay_bytes",
                "Bytes durable or on their way and not yet in the index.",
                status.journal.overlay_bytes,
            ),
            gauge(
                "ringfort_index_bytes",
                "Bytes of the index on disk.",
                status.disk.index_bytes,
            ),
            gauge(
                "ringfort_disk_free_bytes",
                "Free bytes of the data directory's file system.",
                status.disk.free,
            ),
            gauge(
                "ringfort_disk_reserve_bytes",
                "Free bytes below which writes are refused.",
                status.disk.reserve_bytes,
            ),
            gauge(
                "ringfort_alarms",
                "Alarms raised now.",
                status.alarms.len() as u64,
            ),
            gauge(
                "ringfort_connections_max",
                "Connections that this machine takes at once.",
                self.permits.connection_limits.total as u64,
            ),
            gauge(
                "ringfort_tasks",
                "Tasks running now.",
                worker::running_task_count() as u64,
            ),
            gauge(
                "ringfort_uptime_seconds",
                "Seconds since the process began to serve.",
                status.uptime_s,
            ),
        ]
    }
}

fn gauge(name: &'static str, help: &'static str, value: u64) -> Gauge {
    Gauge { name, help, value }
}

/// Renders the number of raised alarms for each alarm code. Codes with a count of 0 get a row too,
/// so that an alerting rule can tell a cleared alarm from a misspelt code.
fn render_alarm_counts(alarms: &[AlarmDocument]) -> String {
    const METRIC_NAME: &str = "ringfort_alarms_raised";
    let render_row = |code: Code| {
        let count = alarms
            .iter()
            .filter(|alarm| alarm.code == code.name())
            .count();
        format!(
            "{METRIC_NAME}{{code=\"{code}\",severity=\"{}\"}} {count}\n",
            code.severity()
        )
    };
    format!(
        "# HELP {METRIC_NAME} Alarms raised now, by code.\n# TYPE {METRIC_NAME} gauge\n{}",
        ALL_CODES.map(render_row).concat()
    )
}
