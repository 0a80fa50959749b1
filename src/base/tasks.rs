//! Counts the running async tasks, their busy time and their failures, by task name. All tasks of
//! one name form a group. There is one global table of groups, because the process has one runtime.
//! The table lives in this lowest crate because the crates `net` and `control` have tasks too. Each
//! layer has one function that spawns tasks, and that function uses this module.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use crate::time::{self, WallTime};

pub mod blocking;
mod meter;
pub mod request_queue;

pub use meter::{CatchPanic, Metered};

/// How many samples of the busy times are retained. At one every five seconds, they cover the last
/// minute.
const SAMPLES_MAX: usize = 13;

crate::api_enum! {
    /// What happens when a task fails.
    pub enum Kind {
        /// The task is restarted after a panic.
        Kept = "kept",
        /// The task cannot be restarted, so a panic ends the process.
        Vital = "vital",
        /// The task is short-lived, and a panic only ends it early.
        Once = "once",
        /// Like `Once`, on a blocking thread.
        Blocking = "blocking",
    }
}

crate::api_enum! {
    pub enum WorkerState {
        Active = "active",
        Idle = "idle",
        Stopped = "stopped",
    }
}

/// The live counters that all tasks of one name share.
#[derive(Debug)]
pub struct TaskGroup {
    kind: Kind,
    running: AtomicUsize,
    starts: AtomicU64,
    failed: AtomicU64,
    restarts: AtomicU64,
    busy_ns: AtomicU64,
    polls: AtomicU64,
    longest_poll_ns: AtomicU64,
    latest_events: Mutex<LatestEvents>,
}

#[derive(Debug, Default)]
struct LatestEvents {
    started_at: WallTime,
    failure: Option<TaskFailure>,
    error: Option<TaskFailure>,
    state: Option<WorkerState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    pub at: WallTime,
    pub why: String,
}

/// The statistics of all tasks of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskStats {
    pub name: &'static str,
    pub kind: Kind,
    pub running: usize,
    pub starts: u64,
    pub failure_count: u64,
    /// How often a task was restarted after a failure.
    pub restarts: u64,
    /// When a long-lived task ([`Kind::Kept`] or [`Kind::Vital`]) of this name last started.
    pub started_at: WallTime,
    /// The last panic.
    pub last_panic: Option<TaskFailure>,
    /// The last error that the task has handled.
    pub last_error: Option<TaskFailure>,
    /// `None` unless the task is a background worker, which alternates between working and waiting.
    pub state: Option<WorkerState>,
    /// Total busy time since the process started.
    pub busy: Duration,
    /// How often the tasks were polled.
    pub polls: u64,
    /// The longest poll, during which no other task could use its thread.
    pub longest_poll: Duration,
}

static GROUPS: OnceLock<RwLock<BTreeMap<&'static str, Arc<TaskGroup>>>> = OnceLock::new();
static SAMPLES: Mutex<VecDeque<BusyTimeSample>> = Mutex::new(VecDeque::new());

/// The total busy time of each name at one moment.
#[derive(Debug, Clone)]
pub struct BusyTimeSample {
    pub at: Instant,
    pub busy: BTreeMap<&'static str, Duration>,
}

fn groups() -> &'static RwLock<BTreeMap<&'static str, Arc<TaskGroup>>> {
    GROUPS.get_or_init(RwLock::default)
}

/// Returns the group for `name`, and creates it if necessary. The first caller sets its kind.
pub fn group_named(name: &'static str, kind: Kind) -> Arc<TaskGroup> {
    if let Some(group) = groups()
        .read()
        .unwrap_or_else(PoisonError::into_inner)
        .get(name)
    {
        return Arc::clone(group);
    }

    let new_group = || {
        Arc::new(TaskGroup {
            kind,
            running: AtomicUsize::new(0),
            starts: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            restarts: AtomicU64::new(0),
            busy_ns: AtomicU64::new(0),
            polls: AtomicU64::new(0),
            longest_poll_ns: AtomicU64::new(0),
            latest_events: Mutex::default(),
        })
    };
    Arc::clone(
        groups()
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(name)
            .or_insert_with(new_group),
    )
}

impl TaskGroup {
    fn update_latest_events(&self, change: impl FnOnce(&mut LatestEvents)) {
        change(
            &mut self
                .latest_events
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
    }

    pub fn record_failure(&self, why: &str) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        let failure = TaskFailure {
            at: WallTime::now(),
            why: why.to_owned(),
        };
        self.update_latest_events(|latest_events| latest_events.failure = Some(failure));
    }

    pub fn set_state(&self, state: WorkerState) {
        self.update_latest_events(|latest_events| latest_events.state = Some(state));
    }

    pub fn record_restart(&self) {
        self.restarts.fetch_add(1, Ordering::Relaxed);
        self.record_start();
    }

    fn record_start(&self) {
        // Nobody needs the start time of per-request tasks, and the lock would be costly for them.
        if matches!(self.kind, Kind::Kept | Kind::Vital) {
            self.update_latest_events(|latest_events| latest_events.started_at = WallTime::now());
        }
    }
}

/// Records an error that a long-lived task has handled. Errors of short-lived tasks are ignored.
pub fn record_error(name: &str, why: String) {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    if let Some(group) = groups.get(name)
        && matches!(group.kind, Kind::Kept | Kind::Vital)
    {
        let at = WallTime::now();
        group.update_latest_events(|latest_events| {
            latest_events.error = Some(TaskFailure { at, why })
        });
    }
}

/// Counts a task as running until it is dropped.
pub struct RunningTaskGuard(Arc<TaskGroup>);

#[must_use]
pub fn track_running(group: Arc<TaskGroup>) -> RunningTaskGuard {
    group.running.fetch_add(1, Ordering::Relaxed);
    group.starts.fetch_add(1, Ordering::Relaxed);
    group.record_start();
    RunningTaskGuard(group)
}

impl Drop for RunningTaskGuard {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Measures one poll of a task, until it is dropped.
pub struct PollTimer<'c> {
    group: &'c TaskGroup,
    started_at: Instant,
    has_returned: bool,
}

impl RunningTaskGuard {
    /// Measures busy time until the result is dropped.
    #[must_use]
    pub fn start_poll(&self) -> PollTimer<'_> {
        PollTimer {
            group: &self.0,
            started_at: time::mono(),
            has_returned: false,
        }
    }
}

impl PollTimer<'_> {
    /// Marks the poll as ended without a panic.
    pub fn finish(mut self) {
        self.has_returned = true;
    }
}

impl Drop for PollTimer<'_> {
    fn drop(&mut self) {
        // The unit is nanoseconds, because many polls are shorter than a microsecond and they add
        // up.
        let ns = u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.group.busy_ns.fetch_add(ns, Ordering::Relaxed);
        self.group.polls.fetch_add(1, Ordering::Relaxed);

        // A new maximum is rare, and a load is cheaper than an update.
        if ns > self.group.longest_poll_ns.load(Ordering::Relaxed) {
            self.group.longest_poll_ns.fetch_max(ns, Ordering::Relaxed);
        }

        // Long-lived tasks record their own failures, with the panic's message.
        if !self.has_returned && matches!(self.group.kind, Kind::Once | Kind::Blocking) {
            self.group
                .record_failure("a panic; the log has its message");
        }
    }
}

/// Returns how many tasks are running.
pub fn running_count() -> usize {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    groups
        .values()
        .map(|group| group.running.load(Ordering::Relaxed))
        .sum()
}

/// How often the runtime has polled a task so far. Blocking threads do not count, because they
/// continue while the runtime hangs.
pub fn poll_count() -> u64 {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    groups
        .values()
        .filter(|group| group.kind != Kind::Blocking)
        .map(|group| group.polls.load(Ordering::Relaxed))
        .sum()
}

/// The statistics of all groups, sorted by name.
pub fn snapshot() -> Vec<TaskStats> {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    let stats_of = |(name, group): (&&'static str, &Arc<TaskGroup>)| {
        let latest_events = group
            .latest_events
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TaskStats {
            name,
            kind: group.kind.clone(),
            running: group.running.load(Ordering::Relaxed),
            starts: read(&group.starts),
            failure_count: read(&group.failed),
            restarts: read(&group.restarts),
            started_at: latest_events.started_at,
            last_panic: latest_events.failure.clone(),
            last_error: latest_events.error.clone(),
            state: latest_events.state.clone(),
            busy: Duration::from_nanos(read(&group.busy_ns)),
            polls: read(&group.polls),
            longest_poll: Duration::from_nanos(read(&group.longest_poll_ns)),
        }
    };
    groups.iter().map(stats_of).collect()
}

/// Records the current busy times for [`oldest_sample`].
pub fn record_sample() {
    let busy = snapshot()
        .into_iter()
        .map(|stats| (stats.name, stats.busy))
        .collect();

    let mut samples = SAMPLES.lock().unwrap_or_else(PoisonError::into_inner);
    samples.push_back(BusyTimeSample {
        at: time::mono(),
        busy,
    });
    while samples.len() > SAMPLES_MAX {
        samples.pop_front();
    }
}

/// The oldest retained sample. `None` until [`record_sample`] has been called.
pub fn oldest_sample() -> Option<BusyTimeSample> {
    SAMPLES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .front()
        .cloned()
}

/// Wraps a task that ends by itself, so that it is counted and measured under this name.
pub fn track_short_lived<T>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> Metered<T> {
    Metered::new(track_running(group_named(name, Kind::Once)), task)
}

/// Wraps a task that the node cannot run without and that cannot be restarted. After a panic,
/// `end_process` gets the task's name and the panic's message, and must end the process.
pub fn track_vital<T: 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
    end_process: fn(&'static str, &str) -> T,
) -> Metered<T> {
    let guarded_task = CatchPanic::new(task);
    Metered::new(track_running(group_named(name, Kind::Vital)), async move {
        guarded_task
            .await
            .unwrap_or_else(|panic| end_process(name, &panic_message(panic.as_ref())))
    })
}

/// The message of a panic, if its payload is text.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "a panic without a message".to_owned()
    }
}

#[cfg(test)]
mod tests;
