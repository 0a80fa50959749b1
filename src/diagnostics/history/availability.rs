//! Measures the cluster's availability. Every second, each machine checks whether it can serve
//! reads and writes of all data. It saves the results as an `AvailabilityRecord` in
//! `blackbox/availability.json`. An [`AvailabilityView`] merges the records of all machines. The
//! calculations are in `observe::availability`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::schema;
use ringfort_base::time::{self, BootTime};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::history::{HistoryFile, StorableHistory};
use ringfort_base::id::NodeId;
use ringfort_base::units::two_unit_duration;
use ringfort_features::sinks::SinkService;
use ringfort_observe::availability::{AvailabilityRecord, Span, StateSinceLastCheck, Summary};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::ring::survives;
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{Wake, Worker};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If two checks are further apart than this, the process was frozen or suspended between them.
/// That period counts as unobserved.
const CHECK_GAP_MS_MAX: u64 = 5000;
/// How often the record is saved. A machine that is killed loses at most this much of its record.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a view is cached for the console's overview page, which refreshes every second.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// The maximum number of outages that a view lists.
const OUTAGES_MAX: usize = 200;
/// A machine with one of these alarms accepts no writes.
const UNWRITABLE_ALARMS: [Code; 3] = [Code::DiskFull, Code::FilesGone, Code::IndexFailed];

/// Records when this machine could serve reads and writes of all data.
pub struct Availability {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    sinks: Arc<SinkService>,
    record_file: Arc<HistoryFile<AvailabilityRecord>>,
    is_available: AtomicBool,
    cached_view: Mutex<Option<(Instant, AvailabilityView)>>,
}

/// How much of the time the cluster was available, and its outages.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Availability")]
pub struct AvailabilityView {
    /// The percentage of the time in which all data could be read and written.
    pub percent: f64,
    #[schemars(transform = schema::time)]
    pub since: String,
    #[schemars(transform = schema::time)]
    pub until: String,
    /// The total downtime in seconds.
    pub down_s: u64,
    /// The number of outages, including those that `outages` omits.
    pub outage_count: usize,
    /// The outages, newest first.
    pub outages: Vec<OutageView>,
    /// The machines that did not respond. Their observations are missing. A period that no
    /// responding machine observed counts as downtime.
    pub unanswered: Vec<Unanswered>,
}

/// A period in which some data could not be read or written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutageView {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub seconds: u64,
    pub cause: String,
}

/// Formats the view as plain text for an email.
impl fmt::Display for AvailabilityView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Availability since {}: {} %.", self.since, self.percent)?;
        for outage in &self.outages {
            writeln!(
                f,
                "Outage at {}, for {}: {}.",
                outage.at,
                two_unit_duration(outage.seconds * 1000),
                outage.cause
            )?;
        }
        Ok(())
    }
}

impl StorableHistory for AvailabilityRecord {
    fn to_bytes(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(self).ok()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl Availability {
    /// Reads the record, or starts a new one if it is unreadable.
    pub fn open(runtime: &Runtime, sinks: Arc<SinkService>) -> Self {
        let record_file = HistoryFile::open(runtime.disk.dir(), "availability.json");
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            sinks,
            record_file,
            is_available: AtomicBool::new(false),
            cached_view: Mutex::default(),
        }
    }

    /// Why this machine currently cannot serve reads or writes of some data. `None` if all data is
    /// available.
    fn outage_cause(&self) -> Option<String> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let health = self.disk.health();

        if state
            .unfinished_restores()
            .any(|restore| !restore.closed_buckets.is_empty())
        {
            return Some("a restore kept buckets closed".to_owned());
        }
        if !self.sinks.full_logs().is_empty() {
            return Some("a change log was full, so its bucket took no writes".to_owned());
        }

        let cannot_write = |node: &NodeId| {
            if *node == self.cluster.identity.node {
                return health.is_full || health.would_lose_writes();
            }
            let peer_report = peer_status.get(node).and_then(|peer| peer.report.as_ref());
            peer_report.is_some_and(|peer_report| {
                peer_report
                    .alarms
                    .iter()
                    .any(|code| UNWRITABLE_ALARMS.contains(&code))
            })
        };
        let (unwritable_nodes, writable_nodes): (BTreeSet<NodeId>, BTreeSet<NodeId>) = self
            .cluster
            .serving_nodes()
            .into_iter()
            .partition(cannot_write);
        let fault_tolerance =
            survives::fault_tolerance(&state.layout, &writable_nodes, &state.user_bucket_quorums());
        if [fault_tolerance.strict, fault_tolerance.weak]
            .into_iter()
            .flatten()
            .all(|tolerance| tolerance.machines.tolerated_failures.is_some())
        {
            return None;
        }

        // Some requests cannot reach a quorum. Name the machines that are responsible.
        let join_names = |is_included: &dyn Fn(&NodeId) -> bool| {
            let members = state
                .members
                .keys()
                .filter(|node| is_included(node))
                .filter_map(|node| state.member(*node));
            members
                .map(|member| member.name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        };

        let clauses = [
            (
                join_names(&|node| {
                    !writable_nodes.contains(node) && !unwritable_nodes.contains(node)
                }),
                "did not serve",
            ),
            (
                join_names(&|node| unwritable_nodes.contains(node)),
                "could not write to disk",
            ),
        ];
        let clauses: Vec<_> = clauses
            .into_iter()
            .filter(|(machine_names, _)| !machine_names.is_empty())
            .map(|(machine_names, problem)| format!("{machine_names} {problem}"))
            .collect();
        Some(if clauses.is_empty() {
            "too few copies were complete".to_owned()
        } else {
            clauses.join(", and ")
        })
    }

    pub fn local_record(&self) -> AvailabilityRecord {
        self.record_file.lock().clone()
    }

    /// Merges the records of all machines.
    pub async fn view(&self) -> AvailabilityView {
        let (records, unanswered) = self
            .cluster
            .query_all(DiagnosisQuery::Availability, DIAGNOSIS_TIMEOUT, async {
                self.local_record()
            })
            .await;
        let summary = Summary::from_records(&records, self.cluster.earliest_time_ms());

        let to_outage_view = |span: &Span| OutageView {
            at: time::rfc3339(span.from_ms),
            seconds: (span.to_ms - span.from_ms).div_ceil(1000),
            cause: span.cause.clone().unwrap_or_default(),
        };
        AvailabilityView {
            percent: summary.percent(),
            since: time::rfc3339(summary.from_ms),
            until: time::rfc3339(summary.to_ms),
            down_s: summary.down_ms().div_ceil(1000),
            outage_count: summary.outages.len(),
            outages: summary
                .outages
                .iter()
                .rev()
                .take(OUTAGES_MAX)
                .map(to_outage_view)
                .collect(),
            unanswered,
        }
    }

    /// Like [`Self::view`], but may return a cached view that is up to `CACHE_TTL` old.
    pub async fn recent_view(&self) -> AvailabilityView {
        if let Some((_, view)) = self
            .cached_view
            .lock()
            .clone()
            .filter(|(cached_at, _)| cached_at.elapsed() < CACHE_TTL)
        {
            return view;
        }

        let view = self.view().await;
        *self.cached_view.lock() = Some((time::mono(), view.clone()));
        view
    }
}

impl Subsystem for Availability {
    fn gauges(&self) -> Vec<Gauge> {
        let value = self.is_available.load(Ordering::Relaxed).into();
        vec![Gauge {
            name: "ringfort_available",
            help: "1 if all data can be read and written through this machine.",
            value,
        }]
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::of_all_machines("availability", async {
            json!(self.view().await)
        }))
    }
}

/// The times of the availability worker's last check and last save.
#[derive(Default)]
pub struct CheckTimes {
    last_checked_at: Option<BootTime>,
    last_saved_at: Option<Instant>,
}

/// Checks the availability every second, and saves the record.
impl Worker<CheckTimes> for Availability {
    const NAME: &str = "availability";

    async fn work(self: &Arc<Self>, check_times: &mut CheckTimes) -> Wake {
        let boot_time = BootTime::now();
        let now_ms = self.cluster.earliest_time_ms();
        let outage_cause = self.outage_cause();

        let was_running = check_times
            .last_checked_at
            .replace(boot_time)
            .is_some_and(|previous| {
                boot_time.since(previous) <= Duration::from_millis(CHECK_GAP_MS_MAX)
            });
        self.is_available
            .store(outage_cause.is_none(), Ordering::Relaxed);
        let since_last_check = if was_running {
            StateSinceLastCheck::Running
        } else {
            StateSinceLastCheck::Stopped
        };
        let has_new_span = !dates::is_too_early(now_ms)
            && self
                .record_file
                .lock()
                .observe(now_ms, since_last_check, outage_cause);

        let last_saved_at = check_times.last_saved_at.get_or_insert_with(time::mono);
        if (has_new_span || last_saved_at.elapsed() >= SAVE_INTERVAL)
            && self.record_file.spawn_save()
        {
            *last_saved_at = time::mono();
        }
        Wake::Tick(CHECK_INTERVAL)
    }

    async fn finish(self: &Arc<Self>, check_times: &mut CheckTimes) {
        self.work(check_times).await;
        self.record_file.save().await;
    }
}
