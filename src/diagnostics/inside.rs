//! Reports the internals of any node: process, threads, tasks and their load in the last minute,
//! files, disk and configuration. A report reads `/proc`, so it runs on a blocking thread and at
//! most once a second.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{cgroup, open_files, release, schema, sort, tasks};

pub mod peers;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::inside::peers::PeerView;
use crate::top_clients::{ClientCounter, ClientView};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::INSIDE_FRESH;
use ringfort_base::tasks::TaskStats;
use ringfort_cluster::members::Membership;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::{Runtime, procfs, worker};

/// The limit for a node's report. A few hundred tasks and configuration keys take 40 KiB.
const INSIDE_BYTES_MAX: usize = 1024 * 1024;
/// Files of each kind that a report examines. Beyond this the figure is too low, but the scan stays
/// short.
const INSIDE_FILES_MAX: usize = 20_000;

/// The internal state of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Inside {
    pub node: u64,
    pub name: String,
    pub release: String,
    #[schemars(transform = schema::time)]
    pub at: String,
    pub process: ProcessView,
    /// The seconds that `busy_percent` of the tasks covers. 0 just after the start.
    pub window_s: u64,
    /// Busiest first.
    pub threads: Vec<ThreadView>,
    /// Busiest first.
    pub tasks: Vec<TaskView>,
    /// The clients with the most value requests in the last minute. Empty if there were few
    /// requests in all.
    #[serde(default)]
    pub askers: Vec<ClientView>,
    /// Its view of the other nodes.
    #[serde(default)]
    pub peers: Vec<PeerView>,
    pub disk: DiskView,
    /// Every key of the configuration. None of them holds a secret.
    pub config: Vec<ConfigLine>,
}

/// A figure that the kernel does not provide is null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProcessView {
    pub pid: u32,
    /// The process that started it and restarts it.
    pub supervisor_pid: Option<u32>,
    pub uptime_s: u64,
    /// Resident bytes.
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
    /// Percent of one processor that its service or container may use.
    #[serde(default)]
    pub cpu_limit_percent: Option<u64>,
    /// Percent of the last seconds for which its timers ran late.
    #[serde(default)]
    pub late_percent: Option<u64>,
}

/// Threads of one name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ThreadView {
    /// The threads of the runtime share one name.
    pub name: String,
    pub count: u64,
    /// The state in the kernel: `running`, `sleeping`, `waits for a disk` or `stopped`.
    pub state: String,
    /// Total processor time.
    pub cpu_ms: u64,
}

/// Tasks of one name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskView {
    pub name: String,
    /// What happens on a failure. `kept`: the task restarts. `vital`: the process ends. `once` and
    /// `blocking`: the task just ends.
    #[schemars(transform = schema::one_of(&["kept", "vital", "once", "blocking"]))]
    pub kind: String,
    pub running: u64,
    pub begun: u64,
    pub failed: u64,
    /// Restarts.
    pub begun_again: u64,
    /// When a kept or vital task started.
    pub since: Option<String>,
    /// When the last one failed.
    pub failed_at: Option<String>,
    pub failure: Option<String>,
    /// Milliseconds that they kept threads busy.
    pub busy_ms: u64,
    /// Percent of one processor in the window.
    pub busy_percent: f64,
    /// The longest poll, during which no other task could use its thread.
    pub longest_ms: f64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskView {
    pub path: String,
    /// Bytes.
    pub free: Option<u64>,
    /// Bytes.
    pub total: Option<u64>,
    /// Bytes in each part of the directory.
    pub parts: Vec<(String, u64)>,
}

/// One key of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigLine {
    pub key: String,
    pub value: String,
    pub source: String,
    /// A reloaded value that takes effect at the next restart.
    pub pending: Option<String>,
}

/// Parts of the data directory whose sizes are reported.
const PARTS: [&str; 6] = [
    "journal", "index", "control", "blackbox", "crashes", "bundles",
];

#[derive(Clone)]
struct Cached {
    at: Instant,
    inside: Option<Arc<Inside>>,
    why: Option<&'static str>,
    is_asked: bool,
}

/// Reports the internals of any node.
pub struct Introspection {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    membership: Arc<Membership>,
    clients: Arc<ClientCounter>,
    /// The last report of each node, for live pages.
    cache: Mutex<BTreeMap<NodeId, Cached>>,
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

    pub async fn inside_of(self: &Arc<Self>, node: NodeId) -> Result<Arc<Inside>, &'static str> {
        let DiagnosisResponse::Inside(Blob(found)) = self
            .cluster
            .diagnose_one(node, &DiagnosisRequest::Inside, self.answer_inside())
            .await?
        else {
            return Err("it does not say so; it may be of another release");
        };
        if found.len() > INSIDE_BYTES_MAX {
            return Err("it says more than there is to say");
        }
        let inside =
            serde_json::from_slice(&found).map_err(|_not_ours| "its answer is not understood")?;
        Ok(Arc::new(inside))
    }

    /// Returns the cached report at once, and refreshes it in the background if it is old. For live
    /// pages.
    pub fn inside_lately(
        self: &Arc<Self>,
        node: NodeId,
    ) -> (Option<Arc<Inside>>, Option<&'static str>) {
        let mut seen = self.cache.lock();
        // Forget nodes that are no longer members.
        let state = self.control.state();
        seen.retain(|node, _| state.members.contains_key(node));
        if !state.members.contains_key(&node) {
            return (None, Some("there is no such machine"));
        }
        let now = time::mono();
        let known = seen.entry(node).or_insert(Cached {
            at: now,
            inside: None,
            why: None,
            is_asked: false,
        });
        let is_fresh = known.inside.is_some() && now.duration_since(known.at) < INSIDE_FRESH;
        if !is_fresh && !known.is_asked {
            known.is_asked = true;
            worker::spawn("looking inside", self.clone().look_again(node));
        }
        (known.inside.clone(), known.why)
    }

    async fn look_again(self: Arc<Self>, node: NodeId) {
        let looked = self.inside_of(node).await;
        self.note_inside(node, &looked);
    }

    /// Caches a report for live pages.
    pub fn note_inside(&self, node: NodeId, looked: &Result<Arc<Inside>, &'static str>) {
        let mut seen = self.cache.lock();
        let before = seen.remove(&node).and_then(|seen| seen.inside);
        let (inside, why) = match looked {
            Ok(inside) => (Some(Arc::clone(inside)), None),
            // Keep the last report of a node that has stopped answering.
            Err(why) => (before, Some(*why)),
        };
        seen.insert(
            node,
            Cached {
                at: time::mono(),
                inside,
                why,
                is_asked: false,
            },
        );
    }

    /// This node's report, as a response.
    pub async fn answer_inside(self: &Arc<Self>) -> DiagnosisResponse {
        let this = self.clone();
        let looked = worker::block("looking inside itself", move || Ok(this.look_inside())).await;
        let json = looked
            .ok()
            .and_then(|inside| serde_json::to_vec(&inside).ok());
        json.map_or(DiagnosisResponse::Nothing, |json| {
            DiagnosisResponse::Inside(Blob(json.into()))
        })
    }

    fn look_inside(&self) -> Inside {
        let who = &self.cluster.who;
        let (tasks, window) = tasks();
        let settings = self.configuration.now();
        let config = settings.config.iter().map(|entry| ConfigLine {
            key: entry.key.to_owned(),
            value: entry.value.clone(),
            source: entry.source.clone(),
            pending: entry.pending.clone(),
        });
        Inside {
            node: who.node.0,
            name: who.name.clone(),
            release: release::own().to_owned(),
            at: WallTime::now().rfc3339(),
            process: process(self.cluster.started, self.membership.lateness().0),
            window_s: window.as_secs(),
            threads: threads(),
            tasks,
            askers: self.clients.busiest_clients(),
            peers: self.peers_inside(),
            disk: self.disk_inside(),
            config: config.collect(),
        }
    }

    fn disk_inside(&self) -> DiskView {
        let dir = self.disk.dir();
        let space = self.disk.space();
        let parts = PARTS
            .iter()
            .map(|part| ((*part).to_owned(), size_of(&dir.join(part))));
        DiskView {
            path: dir.display().to_string(),
            free: space.map(|space| space.free),
            total: space.map(|space| space.total),
            parts: parts.collect(),
        }
    }
}

fn process(started: Instant, late_percent: u64) -> ProcessView {
    let pid = std::process::id();
    let group = cgroup::Group::own();
    let memory = procfs::memory(pid, group.as_ref());
    let (open, sockets) = files();
    ProcessView {
        pid,
        supervisor_pid: rustix::process::getppid()
            .and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok()),
        uptime_s: started.elapsed().as_secs(),
        memory: memory.resident,
        memory_peak: memory.peak,
        memory_limit: memory.limit,
        machine_free: memory.machine_free,
        open_files: open,
        open_files_max: open_files::limit() as u64,
        sockets,
        cpu_limit_percent: cgroup::processor_limit().map(|limit| limit.percent),
        late_percent: Some(late_percent),
    }
}

/// Counts open files and the sockets among them, up to [`INSIDE_FILES_MAX`].
fn files() -> (u64, u64) {
    let Ok(files) = fs::read_dir("/proc/self/fd") else {
        return (0, 0);
    };
    let mut count = (0, 0);
    for file in files.flatten().take(INSIDE_FILES_MAX) {
        count.0 += 1;
        let is_socket = fs::read_link(file.path())
            .is_ok_and(|to| to.as_os_str().as_encoded_bytes().starts_with(b"socket:"));
        count.1 += u64::from(is_socket);
    }
    count
}

/// Bytes of the files under a directory, for up to [`INSIDE_FILES_MAX`] entries.
fn size_of(dir: &Path) -> u64 {
    let mut open = vec![dir.to_owned()];
    let mut bytes = 0_u64;
    let mut seen = 0;
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            seen += 1;
            if seen > INSIDE_FILES_MAX {
                return bytes;
            }
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => open.push(entry.path()),
                Ok(metadata) => bytes += metadata.len(),
                // It was removed meanwhile.
                Err(_) => {}
            }
        }
    }
    bytes
}

fn tasks() -> (Vec<TaskView>, Duration) {
    let looked = tasks::look();
    let before = tasks::window();
    let now = time::mono();
    let window = before.as_ref().map_or(Duration::ZERO, |before| {
        now.saturating_duration_since(before.at)
    });
    let busy_since = |looked: &TaskStats| {
        let before = before
            .as_ref()
            .and_then(|before| before.busy.get(looked.name))
            .copied()
            .unwrap_or_default();
        looked.busy.saturating_sub(before)
    };
    let mut tasks: Vec<TaskView> = looked
        .iter()
        .map(|looked| {
            let percent =
                busy_since(looked).as_secs_f64() * 100.0 / window.as_secs_f64().max(0.001);
            task(looked, if window.is_zero() { 0.0 } else { percent })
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

fn task(looked: &TaskStats, busy_percent: f64) -> TaskView {
    let failure = looked.failure.as_ref();
    TaskView {
        name: looked.name.to_owned(),
        kind: looked.kind.name().to_owned(),
        running: looked.running as u64,
        begun: looked.begun,
        failed: looked.failed,
        begun_again: looked.begun_again,
        since: (looked.since > WallTime::ZERO).then(|| looked.since.rfc3339()),
        failed_at: failure.map(|failure| failure.at.rfc3339()),
        failure: failure.map(|failure| failure.why.clone()),
        busy_ms: time::millis(looked.busy),
        busy_percent: (busy_percent * 100.0).round() / 100.0,
        longest_ms: (looked.longest.as_secs_f64() * 100_000.0).round() / 100.0,
    }
}

// Values of `ThreadView::state`.
const RUNNING: &str = "running";
const DISK_WAIT: &str = "waits for a disk";
const SLEEPING: &str = "sleeping";

fn threads() -> Vec<ThreadView> {
    let mut threads: BTreeMap<String, ThreadView> = BTreeMap::new();
    for thread in fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten()
        .take(INSIDE_FILES_MAX)
    {
        let stat = cgroup::read(thread.path().join("stat"));
        let Some((name, state, cpu_ms)) = thread_of(&stat) else {
            continue;
        };
        let fresh = ThreadView {
            name: name.clone(),
            count: 0,
            state: String::new(),
            cpu_ms: 0,
        };
        let known = threads.entry(name).or_insert(fresh);
        known.count += 1;
        known.cpu_ms += cpu_ms;
        // Report the most active state among threads of one name.
        if known.state.is_empty()
            || state == RUNNING
            || (state == DISK_WAIT && known.state == SLEEPING)
        {
            known.state = state.to_owned();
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

/// Name, state and processor milliseconds, from a thread's `stat`.
fn thread_of(stat: &str) -> Option<(String, &'static str, u64)> {
    /// The kernel counts in hundredths of a second however it is built: `USER_HZ` is part of its
    /// interface.
    const TICK_MS: u64 = 10;
    let (front, rest) = stat.rsplit_once(')')?;
    let name = front.split_once('(')?.1.to_owned();
    let words: Vec<&str> = rest.split_whitespace().collect();
    let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
    let state = match *words.first()? {
        "R" => RUNNING,
        "D" => DISK_WAIT,
        "T" | "t" => "stopped",
        _ => SLEEPING,
    };
    // Fields 14 and 15 of the line; the state is the third.
    Some((
        name,
        state,
        (number(11)? + number(12)?).saturating_mul(TICK_MS),
    ))
}

#[cfg(test)]
mod tests {
    use super::{files, size_of, thread_of, threads};

    #[test]
    fn a_thread_is_read_whatever_its_name_is() {
        let stat = "17 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 41 2 0 0 20 0 1 0 100";
        assert_eq!(
            thread_of(stat),
            Some(("a (b) c".to_owned(), "sleeping", 430))
        );
        assert_eq!(
            thread_of("17 (x) D 1 2 3 4 5 6 7 8 9 10 0 0 0").unwrap().1,
            "waits for a disk"
        );
        assert!(
            thread_of("").is_none()
                && thread_of("17 (x").is_none()
                && thread_of("17 (x) R 1").is_none()
        );
    }

    #[test]
    fn this_process_is_seen() {
        let (open, sockets) = files();
        let held = std::os::unix::net::UnixStream::pair().unwrap();
        let (more_open, more_sockets) = files();
        drop(held);
        assert!(
            open >= 3 && more_open >= 2 && more_sockets >= 2,
            "{open} {sockets} {more_open} {more_sockets}"
        );
        let threads = threads();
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
    fn a_directory_is_as_large_as_its_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("below")).unwrap();
        std::fs::write(dir.path().join("a"), [0; 100]).unwrap();
        std::fs::write(dir.path().join("below/b"), [0; 11]).unwrap();
        assert_eq!(
            (size_of(dir.path()), size_of(&dir.path().join("none"))),
            (111, 0)
        );
    }
}
