//! Monitors the worker (the server process) from its parent, the supervisor, and builds the crash
//! report when the worker exits. The supervisor observes the worker's resource use, the progress of
//! its async runtime, and its crash buffer (shared memory that outlives the worker).

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use ringfort_base::time::{self, Uptime};
use ringfort_base::{cgroup, file_size, flight};
use rustix::process::Signal;

use crate::crashes::classify::ExitDetails;
use crate::crashes::stacks::{self, Backtrace, StackBuffer, Thread};
use crate::crashes::{classify, store_for_delivery};
use crate::logs::Logs;
use ringfort_base::cgroup::MemoryCgroup;
use ringfort_base::flight::{CrashBuffer, CrashContext, Stage};
use ringfort_base::id::NodeId;
use ringfort_observe::crash::{Disk, Kind, Memory, Report};
use ringfort_observe::rescue::LastExit;
use ringfort_observe::watchdog::Watchdog;
use ringfort_runtime::procfs;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::{data_dir, identity, space};

/// How long a worker may take to exit after SIGABRT, before it gets SIGKILL.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of ticks between samples of the worker's resource use. The supervisor calls
/// [`WatchedWorker::check`] once per tick, every 250 ms.
const RESOURCE_SAMPLE_TICKS: u32 = 8;

/// The supervisor's record of a worker's last unclean exit.
pub(super) struct UncleanExit {
    /// The report that has not yet been sent to peers, whether or not it was stored on disk.
    pub(super) unsent_report: Option<Report>,
    /// Whether the report has been or will be sent to peers.
    is_reported: bool,
    pub(super) details: LastExit,
    fingerprint: String,
}

impl UncleanExit {
    /// Whether this exit is already reported, and `report` has the same cause.
    pub(super) fn is_reported_with_same_cause(&self, report: &Report) -> bool {
        self.is_reported && self.fingerprint == report.fingerprint
    }

    /// Records an exit with the same cause, which gets no report of its own.
    pub(super) fn record_repeat(mut self, report: &Report) -> Self {
        tracing::error!(
            reason = report.reason,
            "it ended as before; no further report is kept"
        );
        self.unsent_report = None;
        self.details.at_ms = report.at_ms;
        self
    }
}

/// What the supervisor observes of one worker process.
pub(super) struct WatchedWorker {
    data_dir: PathBuf,
    crash_buffer: Option<CrashBuffer>,
    /// The shared memory into which the worker's threads write snapshots of their stacks.
    stack_buffer: Option<StackBuffer>,
    /// The threads of a hung worker that were asked for a stack snapshot. The next tick collects
    /// the snapshots.
    threads_awaiting_snapshot: Option<io::Result<Vec<Thread>>>,
    /// The stacks of the worker while it hung.
    hang_backtrace: Option<Backtrace>,
    started_at: Instant,
    watchdog: Watchdog,
    tick_count: u32,
    /// When the worker was sent SIGABRT because it hung.
    aborted_at: Option<Instant>,
    pid: u32,
    /// The worker's cgroup, and its OOM kill count when the supervisor first saw that cgroup. The
    /// count is the baseline for detecting new OOM kills.
    cgroup: Option<(MemoryCgroup, u64)>,
    /// The value of [`procfs::oom_kill_count`] at the worker's start.
    oom_kills_at_start: Option<u64>,
    /// The cgroup's count of refused thread creations at the worker's start.
    refused_threads_at_start: Option<u64>,
    memory: Memory,
    open_files: Option<u64>,
    address_space_limit: Option<u64>,
    /// What each thread was waiting for when the hang was detected.
    thread_states: Vec<String>,
    /// The report that was built while the worker hung.
    hang_report: Option<Report>,
    /// Bytes of the supervisor's log that were passed to the worker.
    log_bytes_forwarded: u64,
}

impl WatchedWorker {
    pub(super) fn new(data_dir: &Path) -> Self {
        let crash_buffer = flight::create_buffer();
        if let Err(error) = &crash_buffer {
            tracing::warn!(%error, "no crash buffer; a report of the worker's failure will lack details");
        }

        let stack_buffer = StackBuffer::create();
        if let Err(error) = &stack_buffer {
            tracing::warn!(%error, "no stack buffer; a hang or a fault will leave no stack");
        }

        Self {
            data_dir: data_dir.to_owned(),
            crash_buffer: crash_buffer.ok(),
            stack_buffer: stack_buffer.ok(),
            threads_awaiting_snapshot: None,
            hang_backtrace: None,
            started_at: time::mono(),
            watchdog: Watchdog::default(),
            tick_count: 0,
            aborted_at: None,
            pid: 0,
            cgroup: None,
            oom_kills_at_start: None,
            refused_threads_at_start: None,
            memory: Memory::default(),
            open_files: None,
            address_space_limit: None,
            thread_states: Vec::new(),
            hang_report: None,
            log_bytes_forwarded: 0,
        }
    }

    /// Starts the worker by calling `spawn`. The argument of `spawn` holds the environment
    /// variables that pass the crash buffer and the stack buffer to the worker.
    pub(super) fn start<T>(
        &mut self,
        spawn: impl FnOnce(Vec<(&'static str, String)>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.refresh_cgroup();
        self.oom_kills_at_start = procfs::oom_kill_count();
        self.refused_threads_at_start = cgroup::thread_limit().map(|limit| limit.refusal_count);

        let spawn_with_stack_buffer = |mut env_vars: Vec<_>| match &self.stack_buffer {
            Some(buffer) => buffer.share_with_child(|descriptor_number| {
                env_vars.push((stacks::STACK_BUFFER_FD_ENV, descriptor_number));
                spawn(env_vars)
            }),
            None => spawn(env_vars),
        };
        match &self.crash_buffer {
            Some(crash_buffer) => crash_buffer.share_with_child(|descriptor_number| {
                spawn_with_stack_buffer(vec![(flight::CRASH_BUFFER_FD_VAR, descriptor_number)])
            }),
            None => spawn_with_stack_buffer(Vec::new()),
        }
    }

    /// Takes a new baseline of OOM kills if the cgroup has changed. An operator may move the
    /// process to another cgroup, and the baseline must belong to the current cgroup.
    fn refresh_cgroup(&mut self) {
        let current_cgroup = MemoryCgroup::of_this_process();
        if current_cgroup.as_ref()
            != self
                .cgroup
                .as_ref()
                .map(|(baseline_cgroup, _)| baseline_cgroup)
        {
            self.cgroup = current_cgroup.map(|current_cgroup| {
                let oom_kills_now = current_cgroup.oom_kills();
                (current_cgroup, oom_kills_now)
            });
        }
    }

    /// Whether the worker has locked its data directory.
    pub(super) fn holds_data_dir(&self) -> bool {
        self.crash_buffer
            .as_ref()
            .is_some_and(|crash_buffer| crash_buffer.stage() >= Stage::HoldsDataDir)
    }

    /// Passes the supervisor's log lines to the worker, once the worker is writing its log file.
    pub(super) fn forward_logs(&mut self, logs: &Logs) {
        if let Some(crash_buffer) = &self.crash_buffer
            && crash_buffer.has_reader()
        {
            for record in &logs.take_queued_records() {
                self.log_bytes_forwarded =
                    crash_buffer.append_supervisor_line(self.log_bytes_forwarded, &record.encode());
            }
        }
    }

    /// Whether the directory for crash reports exists, and no other process has locked the data
    /// directory.
    pub(super) fn may_store_report(&self) -> bool {
        self.data_dir.join("crashes").is_dir() && data_dir::lock(&self.data_dir).is_ok()
    }

    /// Samples the worker's resource use and checks whether it hangs. Returns the signal to send to
    /// a hung worker: first SIGABRT, and SIGKILL after [`ABORT_TIMEOUT`].
    pub(super) fn check(&mut self, pid: u32) -> Option<Signal> {
        self.pid = pid;
        if let Some(aborted_at) = self.aborted_at {
            return (aborted_at.elapsed() >= ABORT_TIMEOUT).then_some(Signal::KILL);
        }

        if let Some(threads) = self.threads_awaiting_snapshot.take() {
            let backtrace = self
                .stack_buffer
                .as_ref()
                .map(|buffer| buffer.backtrace_during_hang(&threads?));
            self.hang_backtrace =
                backtrace.map(|result| result.unwrap_or_else(Backtrace::unavailable));
            self.aborted_at = Some(time::mono());
            tracing::error!(
                pid,
                "the worker lives but its runtime does not turn; it is ended"
            );
            return Some(Signal::ABORT);
        }

        if self.tick_count.is_multiple_of(RESOURCE_SAMPLE_TICKS) {
            self.refresh_cgroup();
            self.memory = procfs::memory_usage(pid, self.cgroup.as_ref().map(|(cgroup, _)| cgroup));
            self.open_files = procfs::open_file_count(pid);
            self.address_space_limit = procfs::address_space_limit(pid);
        }
        self.tick_count = self.tick_count.wrapping_add(1);

        let crash_buffer = self
            .crash_buffer
            .as_ref()
            .filter(|crash_buffer| crash_buffer.stage() == Stage::HoldsDataDir)?;
        let is_hung = self
            .watchdog
            .observe(Uptime::now().as_millis(), crash_buffer.heartbeats());
        if !is_hung || procfs::is_stopped(pid) {
            return None;
        }

        // Record what each thread waits for, to help diagnose a deadlock. This information is gone
        // once the process has exited.
        self.thread_states = procfs::describe_threads(pid);
        // The threads have until the next tick to write their snapshots.
        self.threads_awaiting_snapshot = Some(stacks::request_snapshots(pid));
        None
    }

    /// Returns the report about a hung worker, but only once: on the first call after SIGABRT was
    /// sent. Does no disk I/O, and does not wait for the worker's exit, which a hung disk can delay
    /// for a long time.
    pub(super) fn hang_report(&mut self) -> Option<Report> {
        if self.aborted_at.is_none() || self.hang_report.is_some() {
            return None;
        }

        let crash_context = self.crash_context();
        let node = NodeId(crash_context.identity.as_ref()?.node);
        let exit_details = self.exit_details(None, None, false, &crash_context);
        let (kind, reason) = exit_details.classify();

        let mut report = classify::build_report(node, kind, reason, &crash_context)?;
        self.add_resource_use(&mut report);
        let report = stacks::finish_report(report, self.hang_backtrace.clone());
        self.hang_report = Some(report.clone());
        Some(report)
    }

    fn crash_context(&self) -> CrashContext {
        let buffer = self.crash_buffer.as_ref();
        buffer.map(CrashBuffer::crash_context).unwrap_or_default()
    }

    /// Collects the evidence for classifying an exit or a hang. `oom_kill_with_limit` is `Some`
    /// after an OOM kill. Its inner value is the cgroup's memory limit, if any.
    fn exit_details<'f>(
        &'f self,
        status: Option<ExitStatus>,
        oom_kill_with_limit: Option<Option<u64>>,
        was_stop_requested: bool,
        crash_context: &'f CrashContext,
    ) -> ExitDetails<'f> {
        ExitDetails {
            status,
            killed_by_watchdog: self.aborted_at.is_some(),
            thread_states: &self.thread_states,
            oom_kill_with_limit,
            is_oom_kill_ruled_out: procfs::no_oom_kill_since(self.oom_kills_at_start),
            stop_requested: was_stop_requested,
            file_size_limit: file_size::limit(),
            thread_limit: self.exceeded_thread_limit(),
            address_space_limit: self.address_space_limit,
            crash_context,
        }
    }

    /// Returns the thread limit, if the system has refused to create a thread since the worker's
    /// start.
    fn exceeded_thread_limit(&self) -> Option<u64> {
        let refusals_at_start = self.refused_threads_at_start?;
        let thread_limit = cgroup::thread_limit()?;
        (thread_limit.refusal_count > refusals_at_start).then_some(thread_limit.limit)
    }

    fn add_resource_use(&self, report: &mut Report) {
        report.uptime_ms = time::millis(self.started_at.elapsed());
        report.memory = self.memory;
        report.open_files = self.open_files;
        report.threads.clone_from(&self.thread_states);
    }

    pub(super) fn uptime(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the record of the exit. If `may_write` is set, stores the report on disk and marks
    /// it for sending to peers.
    pub(super) fn store_report(&self, report: Report, may_write: bool) -> UncleanExit {
        let report_dir = CrashReportDir::in_data_dir(&self.data_dir);
        let mut stored_id = None;
        if may_write {
            let store_result = store_for_delivery(&report_dir, &report);
            match store_result {
                Ok(()) => {
                    let id = report.id.as_str();
                    let kind = report.kind.name();
                    let reason = &report.reason;
                    tracing::error!(id, kind, reason, "a crash report is kept");
                    stored_id = Some(id.to_owned());
                }
                Err(error) => {
                    tracing::error!(%error, reason = report.reason, "a crash report could not be kept; others are given it");
                }
            }
        }

        let last_exit = LastExit {
            crash_id: stored_id,
            kind: report.kind,
            reason: report.reason.clone(),
            exit_status: report.exit_status,
            at_ms: report.at_ms,
        };
        let fingerprint = report.fingerprint.clone();
        UncleanExit {
            unsent_report: may_write.then_some(report),
            is_reported: may_write,
            details: last_exit,
            fingerprint,
        }
    }

    /// Builds the report about the worker's exit. Returns `None` if no random report id can be
    /// generated.
    pub(super) fn exit_report(
        &self,
        status: ExitStatus,
        was_stop_requested: bool,
    ) -> Option<Report> {
        let crash_context = self.crash_context();

        let oom_log_lines = procfs::oom_kill_log_lines(self.pid);
        let current_cgroup = MemoryCgroup::of_this_process();
        // If the process has just moved to another cgroup, the stored baseline belongs to the old
        // cgroup. Use 0 as the baseline in that case.
        let oom_kills_before = self
            .cgroup
            .as_ref()
            .filter(|(baseline_cgroup, _)| Some(baseline_cgroup) == current_cgroup.as_ref())
            .map_or(0, |(_, oom_kills_before)| *oom_kills_before);
        let has_new_oom_kills = current_cgroup
            .as_ref()
            .is_some_and(|current_cgroup| current_cgroup.oom_kills() > oom_kills_before);
        let memory_limit = current_cgroup.as_ref().and_then(MemoryCgroup::limit_bytes);
        let oom_kill_with_limit =
            (has_new_oom_kills || !oom_log_lines.is_empty()).then_some(memory_limit);

        let exit_details = self.exit_details(
            Some(status),
            oom_kill_with_limit,
            was_stop_requested,
            &crash_context,
        );
        let (kind, reason) = exit_details.classify();

        let identity = identity::read(&self.data_dir.join("identity"))
            .ok()
            .flatten();
        let node = crash_context
            .identity
            .as_ref()
            .map(|buffer_identity| NodeId(buffer_identity.node))
            .or(identity.as_ref().map(|identity| identity.node));
        let mut report =
            classify::build_report(node.unwrap_or(NodeId(0)), kind, reason, &crash_context)?;
        if kind == Kind::Panic
            && let Some(panic) = exit_details.unreported_panic()
        {
            classify::add_panic(&mut report, panic);
        }
        if report.name.is_empty()
            && let Some(identity) = identity
        {
            report.name = identity.name;
        }
        self.add_resource_use(&mut report);
        if let Some(hang_report) = &self.hang_report {
            // The exit and the hang are the same failure, so keep the id and time of the report
            // about the hang.
            (report.id, report.at, report.at_ms) = (
                hang_report.id.clone(),
                hang_report.at.clone(),
                hang_report.at_ms,
            );
        }

        report.disk = space::measure(&self.data_dir).ok().map(|space| Disk {
            free: space.free_bytes,
            total: space.total_bytes,
        });
        report.exit_status = status.code().or(status.signal().map(|signal| 128 + signal));
        report.kernel_log = oom_log_lines;
        if has_new_oom_kills && let Some(current_cgroup) = &current_cgroup {
            let path = current_cgroup.path().display();
            let oom_kills_after = current_cgroup.oom_kills();
            report.kernel_log.push(format!(
                "{path}: processes ended for memory: {oom_kills_before} before, {oom_kills_after} now"
            ));
        }

        let backtrace = match (&self.stack_buffer, status.signal()) {
            (Some(buffer), Some(signal)) if kind == Kind::Signal => Some(
                buffer
                    .backtrace_after_signal(signal)
                    .unwrap_or_else(Backtrace::unavailable),
            ),
            _ => self.hang_backtrace.clone(),
        };
        Some(stacks::finish_report(report, backtrace))
    }
}
