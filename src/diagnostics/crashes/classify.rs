//! Builds crash reports. A report has the kind of exit, its reason as text, and the *crash
//! context*: the process's last log lines, events and panic.
//!
//! The process records the context in the *crash buffer*, a region of shared memory. The
//! supervisor, its parent process, reads that buffer after the crash.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use ringfort_base::exit::Exit;
use ringfort_base::flight::{CrashContext, PanicRecord};
use ringfort_base::id::NodeId;
use ringfort_base::limits::RUNTIME_HANG_TIMEOUT;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{file_size, release, rng};
use ringfort_observe::crash;
use ringfort_observe::crash::{CrashId, Kind, Report};
use ringfort_runtime::program::COMMIT;

/// Rust's exit status after a panic in the main thread.
const PANIC_EXIT_CODE: i32 = 101;
/// `abort` raises this signal, and the supervisor sends it to a hung process.
const SIGABRT: i32 = 6;
/// The kernel sends this signal to a process that uses too much memory.
const SIGKILL: i32 = 9;

/// The report of a `SIGKILL` includes this phrase if the OOM killer is known not to have sent it.
pub const NO_OOM_KILL: &str = "the kernel killed no process for memory in that time";

/// A shortened report (see [`shorten`]) keeps this many log lines, which take at most 16 KiB.
const SHORTENED_LOG_LINES: usize = 8;

/// Everything that is known about how a process ended.
#[derive(Debug)]
pub struct ExitDetails<'a> {
    /// The exit status, or `None` while the process hangs.
    pub status: Option<ExitStatus>,
    /// Whether the supervisor killed the process because it hung.
    pub killed_by_watchdog: bool,
    /// What the threads of the hung process were waiting for.
    pub thread_states: &'a [String],
    /// `Some` if the kernel's OOM killer ended this process or another one in its cgroup. The inner
    /// value is the cgroup's memory limit in bytes, if there is a limit.
    pub oom_kill_with_limit: Option<Option<u64>>,
    /// Whether the OOM killer is known to have been inactive while this process ran.
    pub is_oom_kill_ruled_out: bool,
    pub stop_requested: bool,
    /// The limit on the size of the process's files, in bytes.
    pub file_size_limit: Option<u64>,
    /// The limit on the number of threads. Set only if the system refused to start a thread while
    /// the process ran.
    pub thread_limit: Option<u64>,
    /// The limit on the process's address space, in bytes.
    pub address_space_limit: Option<u64>,
    pub crash_context: &'a CrashContext,
}

impl ExitDetails<'_> {
    /// Returns the kind of exit and its reason, with the resource limits that may explain it.
    pub fn classify(&self) -> (Kind, String) {
        let (kind, mut reason) = self.primary_cause();

        if let Some(limit) = self.thread_limit
            && kind != Kind::Oom
        {
            reason.push_str(&format!(
                "; the system refused threads or processes in its time: its service or container may have {limit} \
                 (`TasksMax=` of the service, `--pids-limit` of the container)"
            ));
        }

        let is_abort = self
            .status
            .is_some_and(|status| status.signal() == Some(SIGABRT))
            || kind == Kind::Panic;
        if let Some(limit) = self.address_space_limit
            && is_abort
            && !self.killed_by_watchdog
        {
            reason.push_str(&format!(
                "; its address space was limited to {} MiB (`LimitAS=` of the service, `ulimit -v`), and a program that gets no memory \
                 aborts",
                limit / (1024 * 1024)
            ));
        }

        if self.stop_requested {
            reason.push_str("; it had been asked to stop");
        }
        (kind, reason)
    }

    fn primary_cause(&self) -> (Kind, String) {
        if self.killed_by_watchdog {
            return (Kind::Watchdog, self.describe_hang());
        }

        let signal = self.status.and_then(|status| status.signal());
        let code = self.status.and_then(|status| status.code());
        if let Some(limit) = self.oom_kill_with_limit
            && signal == Some(SIGKILL)
        {
            let limit_note = limit
                .map(|bytes| format!(", which may have {} MiB", bytes / (1024 * 1024)))
                .unwrap_or_default();
            return (
                Kind::Oom,
                format!(
                    "SIGKILL: the kernel ended it because memory ran out in its control group{limit_note}"
                ),
            );
        }

        if let Some(panic) = self.unreported_panic()
            && (signal == Some(SIGABRT) || code == Some(PANIC_EXIT_CODE))
        {
            return (Kind::Panic, format!("panic: {}", panic.message));
        }

        match (signal, code) {
            (Some(SIGKILL), _) if self.is_oom_kill_ruled_out => (
                Kind::Signal,
                format!(
                    "SIGKILL: a person or a program killed it from outside (`kill -9`); {NO_OOM_KILL}"
                ),
            ),
            (Some(signal), _) => (Kind::Signal, crash::describe_signal(signal)),
            (None, code) => (Kind::Exit, self.describe_exit(code)),
        }
    }

    fn describe_hang(&self) -> String {
        let timeout_s = RUNTIME_HANG_TIMEOUT.as_secs();
        let disk_waiters: Vec<&str> = self
            .thread_states
            .iter()
            .filter_map(|thread_state| disk_waiter_name(thread_state))
            .collect();
        if disk_waiters.is_empty() {
            return format!(
                "its runtime did not turn for {timeout_s} s while the process lived, as in a deadlock; the supervisor ended it"
            );
        }

        let thread_names: BTreeSet<&str> = disk_waiters.iter().copied().collect();
        format!(
            "its disk did not answer for {timeout_s} s or more: {} of its threads ({}) waited for it in the kernel, as when a file \
             system is frozen for a snapshot or a backup, or a disk or its network hangs; the supervisor ended it",
            disk_waiters.len(),
            thread_names.into_iter().collect::<Vec<_>>().join(", ")
        )
    }

    /// Returns the last panic, if the process ended before it could report that panic.
    pub fn unreported_panic(&self) -> Option<&PanicRecord> {
        self.crash_context
            .panic
            .as_ref()
            .filter(|panic| panic.number > self.crash_context.last_reported_panic)
    }

    fn describe_exit(&self, code: Option<i32>) -> String {
        let Some(code) = code else {
            return "it ended, and the kernel does not say how".to_owned();
        };
        let meaning = match Exit::from_code(code) {
            Some(exit) => exit.description(),
            None if code == PANIC_EXIT_CODE => "a panic ended its main thread",
            None => "none of ours: something in it called exit",
        };

        // If a file size limit explains the I/O error, report the limit instead of the last logged
        // error. That error may be stale: the limit also applies to the crash buffer, so the buffer
        // may lack the newest lines.
        if let Some(limit_note) = file_size::explain_failed_writes(self.file_size_limit)
            && code == i32::from(Exit::Io.code())
        {
            return format!("exit status {code}: {meaning}; {limit_note}");
        }

        // Quote the last logged error only for an exit status that Ringfort uses. Any other status
        // means that a library called `exit` without logging a reason.
        let is_known_status = Exit::from_code(code).is_some();
        let last_error = self
            .crash_context
            .log
            .iter()
            .rev()
            .find(|line| is_known_status && line.contains("ERROR"));
        let error_note = last_error
            .map(|line| format!("; its last error: {}", strip_colours(line)))
            .unwrap_or_default();
        format!("exit status {code}: {meaning}{error_note}")
    }
}

/// Returns the name of the thread if it is in an uninterruptible wait, usually for a disk.
/// `thread_state` is a line from [`ringfort_runtime::procfs::describe_threads`].
fn disk_waiter_name(thread_state: &str) -> Option<&str> {
    let (name, state) = thread_state.split_once(' ')?.1.split_once(": ")?;
    state.starts_with('D').then_some(name)
}

/// Removes terminal colour codes from a line.
pub(super) fn strip_colours(line: &str) -> String {
    let mut plain = String::new();
    let mut rest = line;
    while let Some((before, after)) = rest.split_once('\u{1b}') {
        plain.push_str(before);
        rest = after.split_once('m').map_or("", |(_, rest)| rest);
    }
    plain + rest
}

/// Builds a report from the crash context. Returns `None` if no random bytes are available for the
/// report's id.
pub fn build_report(
    node: NodeId,
    kind: Kind,
    reason: String,
    crash_context: &CrashContext,
) -> Option<Report> {
    let at_ms = WallTime::now().as_millis();
    let id_suffix = u32::from_ne_bytes(rng::array().ok()?);
    let mut report = Report::new(
        CrashId::new(at_ms, node, id_suffix),
        time::rfc3339(at_ms),
        at_ms,
        kind,
        reason,
    );

    report.release = release::own().to_owned();
    report.build = COMMIT.to_owned();
    report.log = crash_context
        .log
        .iter()
        .map(|line| strip_colours(line))
        .collect();
    report.events.clone_from(&crash_context.events);
    report.members.clone_from(&crash_context.members);
    report.doing.clone_from(&crash_context.work_in_progress);
    if let Some(identity) = &crash_context.identity {
        report.name.clone_from(&identity.name);
    }
    Some(report)
}

/// Drops the large parts of a report, so that the whole report fits into a pipe's buffer.
pub fn shorten(mut report: Report) -> Report {
    report
        .log
        .drain(..report.log.len().saturating_sub(SHORTENED_LOG_LINES));

    for lines in [
        &mut report.events,
        &mut report.members,
        &mut report.threads,
        &mut report.kernel_log,
        &mut report.backtrace,
    ] {
        lines.clear();
    }
    report
        .truncation_notes
        .push("all that takes much room: it could be sent by a narrow way only".to_owned());
    report
}

pub fn add_panic(report: &mut Report, panic: &PanicRecord) {
    report.thread = Some(panic.thread.clone());
    report.task.clone_from(&panic.task);
    report.backtrace = crash::parse_backtrace(&panic.backtrace);
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::{ExitDetails, strip_colours};
    use ringfort_base::flight::{CrashContext, PanicRecord};
    use ringfort_observe::crash::Kind;

    /// Exit details that contain only the crash context.
    fn empty_details(crash_context: &CrashContext) -> ExitDetails<'_> {
        ExitDetails {
            status: None,
            killed_by_watchdog: false,
            thread_states: &[],
            oom_kill_with_limit: None,
            is_oom_kill_ruled_out: false,
            stop_requested: false,
            file_size_limit: None,
            thread_limit: None,
            address_space_limit: None,
            crash_context,
        }
    }

    fn details_after_exit(wait_status: i32, crash_context: &CrashContext) -> ExitDetails<'_> {
        ExitDetails {
            status: Some(ExitStatus::from_raw(wait_status)),
            ..empty_details(crash_context)
        }
    }

    #[test]
    fn sigkill_is_reported_as_external_only_if_an_oom_kill_is_ruled_out() {
        let crash_context = CrashContext::default();
        let reason_for = |is_oom_kill_ruled_out| {
            let mut details = details_after_exit(9, &crash_context);
            details.is_oom_kill_ruled_out = is_oom_kill_ruled_out;
            details.classify().1
        };
        assert!(
            reason_for(true).contains("a person or a program killed it"),
            "{}",
            reason_for(true)
        );
        assert!(
            reason_for(false).contains("or by the kernel"),
            "{}",
            reason_for(false)
        );
    }

    #[test]
    fn the_reason_names_the_thread_limit_if_it_was_reached() {
        let crash_context = CrashContext::default();
        let reason_for = |thread_limit| {
            let mut details = details_after_exit(70 << 8, &crash_context);
            details.thread_limit = thread_limit;
            details.classify().1
        };
        assert!(!reason_for(None).contains("threads"));
        assert!(reason_for(Some(12)).contains("its service or container may have 12 (`TasksMax=`"));
    }

    #[test]
    fn the_reason_of_an_abort_names_the_address_space_limit() {
        let crash_context = CrashContext::default();
        let reason_for = |wait_status, address_space_limit| {
            let mut details = details_after_exit(wait_status, &crash_context);
            details.address_space_limit = address_space_limit;
            details.classify().1
        };
        assert!(
            reason_for(6, Some(700 << 20)).contains("limited to 700 MiB (`LimitAS="),
            "{}",
            reason_for(6, Some(700 << 20))
        );
        assert!(!reason_for(6, None).contains("limited"));
        assert!(!reason_for(9, Some(1)).contains("limited"));
    }

    #[test]
    fn hang_is_blamed_on_the_disk_if_threads_wait_for_it() {
        let thread_states = [
            "7 journal: D (disk sleep), in percpu_rwsem_wait".to_owned(),
            "8 index: S (sleeping), in futex_wait_queue".to_owned(),
            "9 worker: D (disk sleep)".to_owned(),
        ];
        let crash_context = CrashContext::default();
        let classify_hang = |thread_states: &[String]| {
            let details = ExitDetails {
                killed_by_watchdog: true,
                thread_states,
                ..empty_details(&crash_context)
            };
            details.classify()
        };
        let (kind, reason) = classify_hang(&thread_states);
        assert_eq!(kind, Kind::Watchdog);
        assert!(
            reason.starts_with(
                "its disk did not answer for 3 s or more: 2 of its threads (journal, worker)"
            ),
            "{reason}"
        );
        assert!(
            classify_hang(&thread_states[1..2])
                .1
                .contains("as in a deadlock")
        );
    }

    #[test]
    fn each_exit_is_classified_with_its_kind_and_reason() {
        let empty_context = CrashContext::default();
        let error_log_context = CrashContext {
            log: vec!["ERROR the journal failed".to_owned(), "INFO x".to_owned()],
            ..CrashContext::default()
        };
        let panic = PanicRecord {
            number: 2,
            message: "no".to_owned(),
            ..PanicRecord::default()
        };
        let unreported_panic_context = CrashContext {
            panic: Some(panic),
            last_reported_panic: 1,
            ..CrashContext::default()
        };
        let reported_panic_context = CrashContext {
            last_reported_panic: 2,
            ..unreported_panic_context.clone()
        };
        let oom_kill = Some(Some(1 << 28));
        let wait_status_of = |code: i32| code << 8;
        let cases = [
            (
                6,
                true,
                None,
                &empty_context,
                Kind::Watchdog,
                "did not turn for 3 s",
            ),
            (
                9,
                true,
                oom_kill,
                &empty_context,
                Kind::Watchdog,
                "did not turn",
            ),
            (9, false, oom_kill, &empty_context, Kind::Oom, "256 MiB"),
            (9, false, None, &empty_context, Kind::Signal, "SIGKILL"),
            (11, false, oom_kill, &empty_context, Kind::Signal, "SIGSEGV"),
            (6, false, None, &empty_context, Kind::Signal, "SIGABRT"),
            (
                6,
                false,
                None,
                &unreported_panic_context,
                Kind::Panic,
                "panic: no",
            ),
            (
                6,
                false,
                None,
                &reported_panic_context,
                Kind::Signal,
                "SIGABRT",
            ),
            (
                9,
                false,
                None,
                &unreported_panic_context,
                Kind::Signal,
                "SIGKILL",
            ),
            (
                wait_status_of(101),
                false,
                None,
                &unreported_panic_context,
                Kind::Panic,
                "panic: no",
            ),
            (
                wait_status_of(1),
                false,
                None,
                &empty_context,
                Kind::Exit,
                "exit status 1: none of ours",
            ),
            (
                wait_status_of(74),
                false,
                None,
                &error_log_context,
                Kind::Exit,
                "its last error: ERROR the journal failed",
            ),
        ];
        for (wait_status, killed_by_watchdog, oom_kill, context, kind, expected_text) in cases {
            let mut details = details_after_exit(wait_status, context);
            details.killed_by_watchdog = killed_by_watchdog;
            details.oom_kill_with_limit = oom_kill;
            let (actual_kind, reason) = details.classify();
            assert_eq!(actual_kind, kind, "{wait_status}: {reason}");
            assert!(reason.contains(expected_text), "{wait_status}: {reason}");
        }
    }

    #[test]
    fn the_reason_of_a_failed_write_names_the_file_size_limit() {
        let crash_context = CrashContext {
            log: vec!["ERROR an old one".to_owned()],
            ..CrashContext::default()
        };
        let reason_for = |code: i32, file_size_limit| {
            let mut details = details_after_exit(code << 8, &crash_context);
            details.file_size_limit = file_size_limit;
            details.classify().1
        };
        let reason = reason_for(74, Some(16_384));
        assert!(reason.contains("files larger than 16384 bytes"), "{reason}");
        assert!(!reason.contains("an old one"), "{reason}");
        for other_reason in [reason_for(74, None), reason_for(70, Some(16_384))] {
            assert!(other_reason.contains("an old one"), "{other_reason}");
            assert!(!other_reason.contains("larger"), "{other_reason}");
        }
    }

    #[test]
    fn terminal_colour_codes_are_stripped() {
        assert_eq!(strip_colours("\u{1b}[31mERROR\u{1b}[0m no"), "ERROR no");
        assert_eq!(strip_colours("a\u{1b}[3"), "a");
    }
}
