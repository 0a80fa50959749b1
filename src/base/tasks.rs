//! Collects statistics of async tasks: how many run, their busy time and their failures. All tasks
//! with the same name form a group. The table of groups is global, because the process has one
//! runtime, and every crate's spawn function registers its tasks there.
//!
//! The module is in the base crate so that low-level crates such as `net` and `control` can use it.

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

/// How many [`BusyTimeSample`]s are retained. With a sample every five seconds, they span a minute.
const SAMPLES_MAX: usize = 13;

crate::api_enum! {
    /// A task's kind, which determines what happens when the task panics.
    pub enum Kind {
        /// The task is long-lived and kept running: it is restarted after a panic.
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
    running_count: AtomicUsize,
    start_count: AtomicU64,
    failure_count: AtomicU64,
    restart_count: AtomicU64,
    busy_ns: AtomicU64,
    poll_count: AtomicU64,
    longest_poll_ns: AtomicU64,
    latest_events: Mutex<LatestEvents>,
}

#[derive(Debug, Default)]
struct LatestEvents {
    started_at: WallTime,
    panic: Option<TaskFailure>,
    error: Option<TaskFailure>,
    state: Option<WorkerState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    pub failed_at: WallTime,
    pub message: String,
}

/// The statistics of all tasks of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskStats {
    pub name: &'static str,
    pub kind: Kind,
    pub running_count: usize,
    pub start_count: u64,
    pub failure_count: u64,
    /// How often a task was restarted after a failure.
    pub restart_count: u64,
    /// When a long-lived task ([`Kind::Kept`] or [`Kind::Vital`]) of this name last started.
    pub started_at: WallTime,
    /// The last panic.
    pub last_panic: Option<TaskFailure>,
    /// The last error that the task has handled.
    pub last_error: Option<TaskFailure>,
    /// `None` unless the task is a background worker, which alternates between working and waiting.
    pub state: Option<WorkerState>,
    /// Total busy time since the process started.
    pub busy_time: Duration,
    /// How often the tasks were polled.
    pub poll_count: u64,
    /// The longest poll, during which no other task could use its thread.
    pub longest_poll: Duration,
}

static GROUPS: OnceLock<RwLock<BTreeMap<&'static str, Arc<TaskGroup>>>> = OnceLock::new();
static SAMPLES: Mutex<VecDeque<BusyTimeSample>> = Mutex::new(VecDeque::new());

/// The cumulative busy time of each task group at one moment.
#[derive(Debug, Clone)]
pub struct BusyTimeSample {
    pub sampled_at: Instant,
    pub busy_times: BTreeMap<&'static str, Duration>,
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
            running_count: AtomicUsize::new(0),
            start_count: AtomicU64::new(0),
            failure_count: AtomicU64::new(0),
            restart_count: AtomicU64::new(0),
            busy_ns: AtomicU64::new(0),
            poll_count: AtomicU64::new(0),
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
    fn update_latest_events(&self, update: impl FnOnce(&mut LatestEvents)) {
        update(
            &mut self
                .latest_events
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
    }

    pub fn record_panic(&self, message: &str) {
        self.failure_count.fetch_add(1, Ordering::Relaxed);
        let failure = TaskFailure {
            failed_at: WallTime::now(),
            message: message.to_owned(),
        };
        self.update_latest_events(|latest_events| latest_events.panic = Some(failure));
    }

    pub fn set_state(&self, state: WorkerState) {
        self.update_latest_events(|latest_events| latest_events.state = Some(state));
    }

    pub fn record_restart(&self) {
        self.restart_count.fetch_add(1, Ordering::Relaxed);
        self.record_start();
    }

    fn record_start(&self) {
        // Skip short-lived tasks. Nobody needs their start times, and taking the lock for every
        // request would be costly.
        if matches!(self.kind, Kind::Kept | Kind::Vital) {
            self.update_latest_events(|latest_events| latest_events.started_at = WallTime::now());
        }
    }
}

/// Records an error that a long-lived task has handled. Errors of short-lived tasks are ignored.
pub fn record_error(name: &str, message: String) {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    if let Some(group) = groups.get(name)
        && matches!(group.kind, Kind::Kept | Kind::Vital)
    {
        let failed_at = WallTime::now();
        group.update_latest_events(|latest_events| {
            latest_events.error = Some(TaskFailure { failed_at, message })
        });
    }
}

/// Counts a task as running until this guard is dropped.
pub struct RunningTaskGuard(Arc<TaskGroup>);

#[must_use]
pub fn track_running(group: Arc<TaskGroup>) -> RunningTaskGuard {
    group.running_count.fetch_add(1, Ordering::Relaxed);
    group.start_count.fetch_add(1, Ordering::Relaxed);
    group.record_start();
    RunningTaskGuard(group)
}

impl Drop for RunningTaskGuard {
    fn drop(&mut self) {
        self.0.running_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Times one poll of a task. If it is dropped without [`Self::finish`], the poll has panicked.
pub struct PollTimer<'c> {
    group: &'c TaskGroup,
    started_at: Instant,
    has_returned: bool,
}

impl RunningTaskGuard {
    /// Starts timing one poll. The timing ends when the returned timer is dropped.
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
        // Count nanoseconds. Many polls take less than a microsecond, and would otherwise count as
        // zero.
        let poll_ns = u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.group.busy_ns.fetch_add(poll_ns, Ordering::Relaxed);
        self.group.poll_count.fetch_add(1, Ordering::Relaxed);

        // A new maximum is rare, and a load is cheaper than an update.
        if poll_ns > self.group.longest_poll_ns.load(Ordering::Relaxed) {
            self.group
                .longest_poll_ns
                .fetch_max(poll_ns, Ordering::Relaxed);
        }

        // Record a panic only for a short-lived task. Long-lived tasks record their own failures,
        // with the panic's message.
        if !self.has_returned && matches!(self.group.kind, Kind::Once | Kind::Blocking) {
            self.group.record_panic("a panic; the log has its message");
        }
    }
}

/// Returns how many tasks are running.
pub fn running_count() -> usize {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    groups
        .values()
        .map(|group| group.running_count.load(Ordering::Relaxed))
        .sum()
}

/// Returns the total number of task polls so far. Tasks on blocking threads are excluded, because
/// they would show progress even while the async runtime hangs.
pub fn async_poll_count() -> u64 {
    let groups = groups().read().unwrap_or_else(PoisonError::into_inner);
    groups
        .values()
        .filter(|group| group.kind != Kind::Blocking)
        .map(|group| group.poll_count.load(Ordering::Relaxed))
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
            running_count: group.running_count.load(Ordering::Relaxed),
            start_count: read(&group.start_count),
            failure_count: read(&group.failure_count),
            restart_count: read(&group.restart_count),
            started_at: latest_events.started_at,
            last_panic: latest_events.panic.clone(),
            last_error: latest_events.error.clone(),
            state: latest_events.state.clone(),
            busy_time: Duration::from_nanos(read(&group.busy_ns)),
            poll_count: read(&group.poll_count),
            longest_poll: Duration::from_nanos(read(&group.longest_poll_ns)),
        }
    };
    groups.iter().map(stats_of).collect()
}

/// Records the current busy times for [`oldest_sample`].
pub fn record_sample() {
    let busy_times = snapshot()
        .into_iter()
        .map(|stats| (stats.name, stats.busy_time))
        .collect();

    let mut samples = SAMPLES.lock().unwrap_or_else(PoisonError::into_inner);
    samples.push_back(BusyTimeSample {
        sampled_at: time::mono(),
        busy_times,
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

/// Wraps a short-lived task, so that it is counted and timed in the group `name`.
pub fn track_short_lived<T>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> Metered<T> {
    Metered::new(track_running(group_named(name, Kind::Once)), task)
}

/// Wraps an essential task that cannot be restarted. If the task panics, `end_process` is called
/// with the task's name and the panic message, and must end the process.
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

/// The message of a panic, or a placeholder if the panic's payload is not text.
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
