//! Reports the internal state of any node: its process, threads, async tasks (with their recent
//! load), files, disk and configuration. Building a report reads `/proc`, so it runs on a blocking
//! thread. Live console pages use a cached report, which is refreshed about once a second.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{cgroup, open_files, release, schema, sort, tasks};

pub mod last_minutes;
pub mod peers;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::inside::peers::PeerView;
use crate::top_clients::{ClientCounter, ClientView};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::INTERNAL_STATE_CACHE_TTL;
use ringfort_base::tasks::{Kind, TaskStats, WorkerState};
use ringfort_cluster::members::Membership;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::{Runtime, procfs, worker};

/// The maximum size of a node's report. A few hundred tasks and configuration keys take 40 KiB.
const REPORT_BYTES_MAX: usize = 1024 * 1024;
/// A report scans open files, threads and directories. Each scan stops after this many entries to
/// bound its duration, so the reported total may be too low.
const SCAN_ENTRIES_MAX: usize = 20_000;

/// A report of a node's internal state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Inside {
    pub node: u64,
    pub name: String,
    pub release: String,
    #[schemars(transform = schema::time)]
    pub at: String,
    pub process: ProcessView,
    /// The period in seconds over which each task's `busy_percent` is measured. It is 0 just after
    /// the node starts.
    pub window_s: u64,
    /// The threads, busiest first.
    pub threads: Vec<ThreadView>,
    /// The internal tasks, busiest first.
    pub tasks: Vec<TaskView>,
    /// The clients that sent the most data requests in the last minute. Empty if the node received
    /// few requests overall.
    #[serde(default)]
    pub askers: Vec<ClientView>,
    /// The reporting node's view of the other nodes.
    #[serde(default)]
    pub peers: Vec<PeerView>,
    pub disk: DiskView,
    /// Every key of the configuration. None of them holds a secret.
    pub config: Vec<ConfigLine>,
}

/// The node's worker process, which runs the server. A value that the kernel does not provide is
/// null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProcessView {
    pub pid: u32,
    /// The id of the supervisor process, which starts and restarts the worker process.
    pub supervisor_pid: Option<u32>,
    pub uptime_s: u64,
    /// The resident memory in bytes.
    pub memory: Option<u64>,
    /// The peak of `memory`.
    pub memory_peak: Option<u64>,
    /// The limit of `memory`.
    pub memory_limit: Option<u64>,
    /// Free bytes of memory on the machine.
    pub machine_free: Option<u64>,
    /// Open files of all kinds.
    pub open_files: u64,
    pub open_files_max: u64,
    /// How many of the open files are sockets.
    pub sockets: u64,
    /// The CPU limit of the node's service or container, as a percentage of one processor.
    #[serde(default)]
    pub cpu_limit_percent: Option<u64>,
    /// The percentage of the last few seconds during which the node's timers ran late. Late timers
    /// are a sign of overload.
    #[serde(default)]
    #[serde(rename = "late_percent")]
    pub timer_late_percent: Option<u64>,
}

/// All threads that have the same name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ThreadView {
    /// The thread name. All threads of the async runtime have the same name.
    pub name: String,
    pub count: u64,
    /// The state in the kernel: `running`, `sleeping`, `waits for a disk` or `stopped`.
    pub state: String,
    /// Total processor time.
    pub cpu_ms: u64,
}

/// All internal tasks that have the same name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskView {
    pub name: String,
    /// What happens when the task fails. A `kept` task restarts. A `vital` task makes the process
    /// exit. A `once` or `blocking` task just ends.
    pub kind: Kind,
    /// The state of a background worker (a task that runs in a loop). It is null for other tasks.
    #[serde(default)]
    pub state: Option<WorkerState>,
    /// The task's last non-fatal error. `last_error_at` is when it occurred.
    #[serde(default)]
    pub last_error: Option<String>,
    #[serde(default)]
    pub last_error_at: Option<String>,
    pub running: u64,
    /// How many of these tasks have been started.
    pub begun: u64,
    pub failed: u64,
    /// How often these tasks were restarted.
    #[serde(rename = "begun_again")]
    pub restart_count: u64,
    /// When the task started, if its kind is `kept` or `vital`.
    pub since: Option<String>,
    /// When one of these tasks last failed.
    pub failed_at: Option<String>,
    pub failure: Option<String>,
    /// The total time for which these tasks kept threads busy.
    pub busy_ms: u64,
    /// The percentage of one processor that these tasks used during `window_s`.
    pub busy_percent: f64,
    /// How often the runtime has polled these tasks.
    #[serde(default)]
    pub polls: u64,
    /// The duration of the longest poll. During a poll, no other task can use the thread.
    pub longest_ms: f64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskView {
    pub path: String,
    /// The free space in bytes.
    pub free: Option<u64>,
    /// The size of the file system in bytes.
    pub total: Option<u64>,
    /// The name and the size in bytes of each main subdirectory of the data directory.
    pub parts: Vec<(String, u64)>,
}

/// One key of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigLine {
    pub key: String,
    pub value: String,
    pub source: String,
    /// A new value from a reload of the configuration, which takes effect only at the next restart.
    pub pending: Option<String>,
}

/// The subdirectories of the data directory whose sizes are reported.
const REPORTED_SUBDIRECTORIES: [&str; 6] = [
    "journal", "index", "control", "blackbox", "crashes", "bundles",
];

#[derive(Clone)]
struct CachedReport {
    fetched_at: Instant,
    report: Option<Arc<Inside>>,
    error: Option<&'static str>,
    is_refreshing: bool,
}

/// Builds this node's report of its internal state, and fetches and caches the reports of other
/// nodes.
pub struct Introspection {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    membership: Arc<Membership>,
    clients: Arc<ClientCounter>,
    /// The last report of each node, for the console pages that update live.
    cache: Mutex<BTreeMap<NodeId, CachedReport>>,
}

impl Introspection {
    pub fn new(
        runtime: &Runtime,
        membership: Arc<Membership>,
        clients: Arc<ClientCounter>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            membership,
            clients,
            cache: Mutex::default(),
        }
    }

    pub async fn report_of(self: &Arc<Self>, node: NodeId) -> Result<Arc<Inside>, &'static str> {
        let DiagnosisResponse::Internals(Blob(json)) = self
            .cluster
            .diagnose_local_or_peer(
                node,
                &DiagnosisRequest::Internals,
                self.handle_report_request(),
            )
            .await?
        else {
            return Err("it sent no report; it may run another release");
        };

        if json.len() > REPORT_BYTES_MAX {
            return Err("its report is too large");
        }
        let report =
            serde_json::from_slice(&json).map_err(|_invalid| "its answer is not understood")?;
        Ok(Arc::new(report))
    }

    /// Returns the cached report, and the error if the last refresh failed. Never waits, so a live
    /// page does not block. A stale report is refreshed in the background.
    pub fn cached_report(
        self: &Arc<Self>,
        node: NodeId,
    ) -> (Option<Arc<Inside>>, Option<&'static str>) {
        let mut cache = self.cache.lock();
        // Forget nodes that are no longer members.
        let state = self.control.state();
        cache.retain(|node, _| state.members.contains_key(node));
        if !state.members.contains_key(&node) {
            return (None, Some("there is no such machine"));
        }

        let now = time::mono();
        let cached = cache.entry(node).or_insert(CachedReport {
            fetched_at: now,
            report: None,
            error: None,
            is_refreshing: false,
        });

        let is_fresh = cached.report.is_some()
            && now.duration_since(cached.fetched_at) < INTERNAL_STATE_CACHE_TTL;
        if !is_fresh && !cached.is_refreshing {
            cached.is_refreshing = true;
            worker::spawn("looking inside", self.clone().refresh(node));
        }
        (cached.report.clone(), cached.error)
    }

    async fn refresh(self: Arc<Self>, node: NodeId) {
        let result = self.report_of(node).await;
        self.cache_report(node, &result);
    }

    /// Stores a fetched report or the fetch's error, which [`Self::cached_report`] then returns.
    pub fn cache_report(&self, node: NodeId, result: &Result<Arc<Inside>, &'static str>) {
        let mut cache = self.cache.lock();
        let previous_report = cache.remove(&node).and_then(|cached| cached.report);
        let (report, error) = match result {
            Ok(report) => (Some(Arc::clone(report)), None),
            // Retain the last report of a node that has stopped responding.
            Err(error) => (previous_report, Some(*error)),
        };

        cache.insert(
            node,
            CachedReport {
                fetched_at: time::mono(),
                report,
                error,
                is_refreshing: false,
            },
        );
    }

    /// Responds with this node's report.
    pub async fn handle_report_request(self: &Arc<Self>) -> DiagnosisResponse {
        let this = self.clone();
        let result =
            worker::run_blocking("looking inside itself", move || Ok(this.build_report())).await;

        if let Ok(report) = result
            && let Ok(json) = serde_json::to_vec(&report)
        {
            DiagnosisResponse::Internals(Blob(json.into()))
        } else {
            DiagnosisResponse::Unavailable
        }
    }

    fn build_report(&self) -> Inside {
        let identity = &self.cluster.identity;
        let (tasks, window) = task_views();
        let settings = self.configuration.current();
        let config = settings.config.iter().map(|entry| ConfigLine {
            key: entry.key.to_owned(),
            value: entry.value.clone(),
            source: entry.source.clone(),
            pending: entry.pending.clone(),
        });

        Inside {
            node: identity.node.0,
            name: identity.name.clone(),
            release: release::own().to_owned(),
            at: WallTime::now().rfc3339(),
            process: process_view(self.cluster.started_at, self.membership.timer_lateness().0),
            window_s: window.as_secs(),
            threads: thread_views(),
            tasks,
            askers: self.clients.busiest_clients(),
            peers: self.peer_views(),
            disk: self.disk_view(),
            config: config.collect(),
        }
    }

    fn disk_view(&self) -> DiskView {
        let dir = self.disk.dir();
        let space = self.disk.space();
        let parts = REPORTED_SUBDIRECTORIES
            .iter()
            .map(|part| ((*part).to_owned(), directory_bytes(&dir.join(part))));
        DiskView {
            path: dir.display().to_string(),
            free: space.map(|space| space.free_bytes),
            total: space.map(|space| space.total_bytes),
            parts: parts.collect(),
        }
    }
}

fn process_view(started_at: Instant, timer_late_percent: u64) -> ProcessView {
    let pid = std::process::id();
    let local_cgroup = cgroup::MemoryCgroup::of_this_process();
    let memory = procfs::memory_usage(pid, local_cgroup.as_ref());
    let (open_count, sockets) = count_open_files();
    ProcessView {
        pid,
        supervisor_pid: rustix::process::getppid()
            .and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok()),
        uptime_s: started_at.elapsed().as_secs(),
        memory: memory.resident,
        memory_peak: memory.peak_resident,
        memory_limit: memory.limit,
        machine_free: memory.machine_free,
        open_files: open_count,
        open_files_max: open_files::limit() as u64,
        sockets,
        cpu_limit_percent: cgroup::processor_limit().map(|limit| limit.percent),
        timer_late_percent: Some(timer_late_percent),
    }
}

/// Counts open files and the sockets among them, up to [`SCAN_ENTRIES_MAX`].
fn count_open_files() -> (u64, u64) {
    let Ok(files) = fs::read_dir("/proc/self/fd") else {
        return (0, 0);
    };

    let (mut open_count, mut socket_count) = (0, 0);
    for file in files.flatten().take(SCAN_ENTRIES_MAX) {
        open_count += 1;
        let is_socket = fs::read_link(file.path()).is_ok_and(|target| {
            target
                .as_os_str()
                .as_encoded_bytes()
                .starts_with(b"socket:")
        });
        socket_count += u64::from(is_socket);
    }
    (open_count, socket_count)
}

/// Returns the total size of the files under a directory. Stops after [`SCAN_ENTRIES_MAX`] entries.
fn directory_bytes(dir: &Path) -> u64 {
    let mut pending_dirs = vec![dir.to_owned()];
    let mut bytes = 0_u64;
    let mut visited_count = 0;
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            visited_count += 1;
            if visited_count > SCAN_ENTRIES_MAX {
                return bytes;
            }
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending_dirs.push(entry.path()),
                Ok(metadata) => bytes += metadata.len(),
                // The entry was removed during the scan.
                Err(_) => {}
            }
        }
    }
    bytes
}

/// Returns the tasks, busiest first, and the period that their `busy_percent` covers.
fn task_views() -> (Vec<TaskView>, Duration) {
    let all_stats = tasks::snapshot();
    let window_start = tasks::oldest_sample();

    let now = time::mono();
    let window = window_start
        .as_ref()
        .map_or(Duration::ZERO, |window_start| {
            now.saturating_duration_since(window_start.sampled_at)
        });
    let busy_in_window = |stats: &TaskStats| {
        let busy_at_start = window_start
            .as_ref()
            .and_then(|window_start| window_start.busy_times.get(stats.name))
            .copied()
            .unwrap_or_default();
        stats.busy_time.saturating_sub(busy_at_start)
    };

    let mut tasks: Vec<TaskView> = all_stats
        .iter()
        .map(|stats| {
            let percent =
                busy_in_window(stats).as_secs_f64() * 100.0 / window.as_secs_f64().max(0.001);
            task_view(stats, if window.is_zero() { 0.0 } else { percent })
        })
        .collect();

    sort::by(&mut tasks, |one, other| {
        other
            .busy_percent
            .total_cmp(&one.busy_percent)
            .then_with(|| one.name.cmp(&other.name))
    });
    (tasks, window)
}

fn task_view(stats: &TaskStats, busy_percent: f64) -> TaskView {
    let failure = stats.last_panic.as_ref();
    TaskView {
        name: stats.name.to_owned(),
        kind: stats.kind.clone(),
        state: stats.state.clone(),
        last_error: stats.last_error.as_ref().map(|error| error.message.clone()),
        last_error_at: stats
            .last_error
            .as_ref()
            .map(|error| error.failed_at.rfc3339()),
        running: stats.running_count as u64,
        begun: stats.start_count,
        failed: stats.failure_count,
        restart_count: stats.restart_count,
        since: (stats.started_at > WallTime::ZERO).then(|| stats.started_at.rfc3339()),
        failed_at: failure.map(|failure| failure.failed_at.rfc3339()),
        failure: failure.map(|failure| failure.message.clone()),
        polls: stats.poll_count,
        busy_ms: time::millis(stats.busy_time),
        busy_percent: (busy_percent * 100.0).round() / 100.0,
        longest_ms: (stats.longest_poll.as_secs_f64() * 100_000.0).round() / 100.0,
    }
}

// These are values of `ThreadView::state`.
const STATE_RUNNING: &str = "running";
const STATE_DISK_WAIT: &str = "waits for a disk";
const STATE_SLEEPING: &str = "sleeping";

fn thread_views() -> Vec<ThreadView> {
    let mut threads: BTreeMap<String, ThreadView> = BTreeMap::new();
    for thread in fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten()
        .take(SCAN_ENTRIES_MAX)
    {
        let stat = cgroup::read_kernel_file(thread.path().join("stat"));
        let Some((name, state, cpu_ms)) = parse_thread_stat(&stat) else {
            continue;
        };

        let empty_view = ThreadView {
            name: name.clone(),
            count: 0,
            state: String::new(),
            cpu_ms: 0,
        };
        let view = threads.entry(name).or_insert(empty_view);
        view.count += 1;
        view.cpu_ms += cpu_ms;

        // Only one state is shown for all threads with the same name. "Running" takes precedence,
        // and a disk wait takes precedence over sleeping.
        if view.state.is_empty()
            || state == STATE_RUNNING
            || (state == STATE_DISK_WAIT && view.state == STATE_SLEEPING)
        {
            view.state = state.to_owned();
        }
    }

    let mut threads: Vec<_> = threads.into_values().collect();
    sort::by(&mut threads, |one, other| {
        other
            .cpu_ms
            .cmp(&one.cpu_ms)
            .then_with(|| one.name.cmp(&other.name))
    });
    threads
}

/// Parses a thread's `stat` file into its name, its state and its processor time in milliseconds.
fn parse_thread_stat(stat: &str) -> Option<(String, &'static str, u64)> {
    /// `/proc` reports processor time in hundredths of a second (`USER_HZ`), regardless of the
    /// kernel's configured tick rate.
    const TICK_MS: u64 = 10;

    let (pid_and_name, rest) = stat.rsplit_once(')')?;
    let name = pid_and_name.split_once('(')?.1.to_owned();
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let numeric_field = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<u64>().ok())
    };

    let state = match *fields.first()? {
        "R" => STATE_RUNNING,
        "D" => STATE_DISK_WAIT,
        "T" | "t" => "stopped",
        _ => STATE_SLEEPING,
    };
    // User and system time are fields 14 and 15 of the line, and `fields` starts at field 3.
    Some((
        name,
        state,
        (numeric_field(11)? + numeric_field(12)?).saturating_mul(TICK_MS),
    ))
}

#[cfg(test)]
mod tests {
    use super::{count_open_files, directory_bytes, parse_thread_stat, thread_views};

    #[test]
    fn thread_stat_is_parsed_even_if_the_name_has_parentheses() {
        let stat = "17 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 41 2 0 0 20 0 1 0 100";
        assert_eq!(
            parse_thread_stat(stat),
            Some(("a (b) c".to_owned(), "sleeping", 430))
        );
        assert_eq!(
            parse_thread_stat("17 (x) D 1 2 3 4 5 6 7 8 9 10 0 0 0")
                .unwrap()
                .1,
            "waits for a disk"
        );
        assert!(parse_thread_stat("").is_none());
        assert!(parse_thread_stat("17 (x").is_none());
        assert!(parse_thread_stat("17 (x) R 1").is_none());
    }

    #[test]
    fn open_files_and_threads_of_this_process_are_counted() {
        let (files, sockets) = count_open_files();
        let socket_pair = std::os::unix::net::UnixStream::pair().unwrap();
        let (files_with_pair, sockets_with_pair) = count_open_files();
        drop(socket_pair);
        assert!(
            files >= 3,
            "{files} {sockets} {files_with_pair} {sockets_with_pair}"
        );
        assert!(
            files_with_pair >= 2,
            "{files} {sockets} {files_with_pair} {sockets_with_pair}"
        );
        assert!(
            sockets_with_pair >= 2,
            "{files} {sockets} {files_with_pair} {sockets_with_pair}"
        );
        let threads = thread_views();
        assert!(
            threads.iter().map(|thread| thread.count).sum::<u64>() >= 2,
            "{threads:?}"
        );
        assert!(
            threads.iter().any(|thread| thread.state == "running"),
            "{threads:?}"
        );
    }

    #[test]
    fn directory_size_is_the_recursive_sum_of_its_file_sizes() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("below")).unwrap();
        std::fs::write(dir.path().join("a"), [0; 100]).unwrap();
        std::fs::write(dir.path().join("below/b"), [0; 11]).unwrap();
        assert_eq!(
            (
                directory_bytes(dir.path()),
                directory_bytes(&dir.path().join("none"))
            ),
            (111, 0)
        );
    }
}
