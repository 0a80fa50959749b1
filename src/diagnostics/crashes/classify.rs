//! Builds every crash report: the kind of exit, its reason as text, and what was recorded before
//! it.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use ringfort_base::exit::Exit;
use ringfort_base::flight::{CrashContext, PanicRecord};
use ringfort_base::id::NodeId;
use ringfort_base::limits::RUNTIME_SILENCE_MAX;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{file_size, release, rng};
use ringfort_observe::crash;
use ringfort_observe::crash::{CrashId, Kind, Report};
use ringfort_runtime::program::COMMIT;

/// Rust's exit status after a panic in the main thread.
const PANIC_EXIT_CODE: i32 = 101;
/// `abort` raises this signal, and the supervisor sends it to a hung process.
const SIGABRT: i32 = 6;
/// The kernel sends this signal to a process that takes too much memory.
const SIGKILL: i32 = 9;

/// This clause rules out the OOM killer, which is the usual suspect behind signal 9.
pub const NO_OOM_KILL: &str = "the kernel killed no process for memory in that time";

/// A brief report keeps this many log lines, which take at most 16 KiB.
const BRIEF_LINES: usize = 8;

/// Everything known about the end of a process.
#[derive(Debug)]
pub struct ExitFindings<'a> {
    /// The exit status, or `None` while the process hangs.
    pub status: Option<ExitStatus>,
    /// Whether the supervisor killed the process because it hung.
    pub killed_by_watchdog: bool,
    /// What the threads of the hung process were waiting for.
    pub threads: &'a [String],
    /// This is `Some` if the kernel killed the process for memory. It holds the cgroup's limit, if
    /// any.
    pub out_of_memory: Option<Option<u64>>,
    /// Whether it is certain that the kernel killed no process for memory while this one ran.
    pub no_oom_kill: bool,
    pub stop_requested: bool,
    /// The limit on the size of the process's files.
    pub file_limit: Option<u64>,
    /// The thread limit, if the system refused threads while it ran.
    pub thread_limit: Option<u64>,
    /// The limit on its address space, in bytes.
    pub address_limit: Option<u64>,
    pub crash_context: &'a CrashContext,
}

impl ExitFindings<'_> {
    /// Returns the kind of exit and its reason, with the resource limits that may explain it.
    pub fn classify(&self) -> (Kind, String) {
        let (kind, mut reason) = self.cause();

        if let Some(limit) = self.thread_limit
            && kind != Kind::Oom
        {
            reason.push_str(&format!(
                "; the system refused threads or processes in its time: its service or container may have {limit} \
                 (`TasksMax=` of the service, `--pids-limit` of the container)"
            ));
        }

        let aborted = self
            .status
            .is_some_and(|status| status.signal() == Some(SIGABRT))
            || kind == Kind::Panic;
        if let Some(limit) = self.address_limit
            && aborted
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

    fn cause(&self) -> (Kind, String) {
        if self.killed_by_watchdog {
            return (Kind::Watchdog, self.describe_hang());
        }

        let signal = self.status.and_then(|status| status.signal());
        let code = self.status.and_then(|status| status.code());
        if let Some(limit) = self.out_of_memory
            && signal == Some(SIGKILL)
        {
            let limit = limit
                .map(|bytes| format!(", which may have {} MiB", bytes / (1024 * 1024)))
                .unwrap_or_default();
            return (
                Kind::Oom,
                format!(
                    "SIGKILL: the kernel ended it because memory ran out in its control group{limit}"
                ),
            );
        }

        if let Some(panic) = self.unreported_panic()
            && (signal == Some(SIGABRT) || code == Some(PANIC_EXIT_CODE))
        {
            return (Kind::Panic, format!("panic: {}", panic.message));
        }

        match (signal, code) {
            (Some(SIGKILL), _) if self.no_oom_kill => (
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
        let seconds = RUNTIME_SILENCE_MAX.as_secs();
        let waiting: Vec<&str> = self
            .threads
            .iter()
            .filter_map(|thread| disk_waiter_name(thread))
            .collect();
        if waiting.is_empty() {
            return format!(
                "its runtime did not turn for {seconds} s while the process lived, as in a deadlock; the supervisor ended it"
            );
        }

        let names: BTreeSet<&str> = waiting.iter().copied().collect();
        format!(
            "its disk did not answer for {seconds} s or more: {} of its threads ({}) waited for it in the kernel, as when a file \
             system is frozen for a snapshot or a backup, or a disk or its network hangs; the supervisor ended it",
            waiting.len(),
            names.into_iter().collect::<Vec<_>>().join(", ")
        )
    }

    /// Returns the panic that the process could not report itself.
    pub fn unreported_panic(&self) -> Option<&PanicRecord> {
        self.crash_context
            .panic
            .as_ref()
            .filter(|panic| panic.number > self.crash_context.last_reported)
    }

    fn describe_exit(&self, code: Option<i32>) -> String {
        let Some(code) = code else {
            return "it ended, and the kernel does not say how".to_owned();
        };
        let meaning = match Exit::from_code(code) {
            Some(exit) => exit.means(),
            None if code == PANIC_EXIT_CODE => "a panic ended its main thread",
            None => "none of ours: something in it called exit",
        };

        // The log is not quoted, because the file size limit also kept the last lines out of the
        // crash buffer, which is a file too.
        if let Some(limit_note) = file_size::failed(self.file_limit)
            && code == i32::from(Exit::Io.code())
        {
            return format!("exit status {code}: {meaning}; {limit_note}");
        }

        // Foreign code that calls exit logs no reason.
        let is_ours = Exit::from_code(code).is_some();
        let last_error = self
            .crash_context
            .log
            .iter()
            .rev()
            .find(|line| is_ours && line.contains("ERROR"));
        let last_error = last_error
            .map(|line| format!("; its last error: {}", strip_colours(line)))
            .unwrap_or_default();
        format!("exit status {code}: {meaning}{last_error}")
    }
}

/// Returns the name of the thread if it is in an uninterruptible wait. `thread` is a line of
/// [`ringfort_runtime::procfs::threads`].
fn disk_waiter_name(thread: &str) -> Option<&str> {
    let (name, state) = thread.split_once(' ')?.1.split_once(": ")?;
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

/// Builds a report from the crash context. Returns `None` if there is no entropy for its id.
pub fn report(
    node: NodeId,
    kind: Kind,
    reason: String,
    crash_context: &CrashContext,
) -> Option<Report> {
    let at_ms = WallTime::now().as_millis();
    let random = u32::from_ne_bytes(rng::array().ok()?);
    let mut report = Report::new(
        CrashId::new(at_ms, node, random),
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
    report.doing.clone_from(&crash_context.doing);
    if let Some(who) = &crash_context.who {
        report.name.clone_from(&who.name);
    }
    Some(report)
}

/// Drops the large parts of a report, so that it fits into a channel of small capacity.
pub fn brief(mut report: Report) -> Report {
    report
        .log
        .drain(..report.log.len().saturating_sub(BRIEF_LINES));

    for rows in [
        &mut report.events,
        &mut report.members,
        &mut report.threads,
        &mut report.kernel,
        &mut report.backtrace,
    ] {
        rows.clear();
    }
    report
        .cut
        .push("all that takes much room: it could be sent by a narrow way only".to_owned());
    report
}

pub fn add_panic(report: &mut Report, panic: &PanicRecord) {
    report.thread = Some(panic.thread.clone());
    report.task.clone_from(&panic.task);
    report.backtrace = crash::frames(&panic.backtrace);
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::{ExitFindings, strip_colours};
    use ringfort_base::flight::{CrashContext, PanicRecord};
    use ringfort_observe::crash::Kind;

    /// Findings with nothing but the crash context.
    fn nothing(crash_context: &CrashContext) -> ExitFindings<'_> {
        ExitFindings {
            status: None,
            killed_by_watchdog: false,
            threads: &[],
            out_of_memory: None,
            no_oom_kill: false,
            stop_requested: false,
            file_limit: None,
            thread_limit: None,
            address_limit: None,
            crash_context,
        }
    }

    fn exited(raw: i32, crash_context: &CrashContext) -> ExitFindings<'_> {
        ExitFindings {
            status: Some(ExitStatus::from_raw(raw)),
            ..nothing(crash_context)
        }
    }

    #[test]
    fn signal_9_is_from_outside_only_where_the_kernel_killed_nothing_for_memory() {
        let crash_context = CrashContext::default();
        let of = |no_oom_kill| {
            let mut found = exited(9, &crash_context);
            found.no_oom_kill = no_oom_kill;
            found.classify().1
        };
        assert!(
            of(true).contains("a person or a program killed it"),
            "{}",
            of(true)
        );
        assert!(of(false).contains("or by the kernel"), "{}", of(false));
    }

    #[test]
    fn the_reason_names_the_limit_that_refused_threads() {
        let crash_context = CrashContext::default();
        let of = |thread_limit| {
            let mut found = exited(70 << 8, &crash_context);
            found.thread_limit = thread_limit;
            found.classify().1
        };
        assert!(!of(None).contains("threads"));
        assert!(of(Some(12)).contains("its service or container may have 12 (`TasksMax=`"));
    }

    #[test]
    fn the_reason_of_an_abort_names_the_address_space_limit() {
        let crash_context = CrashContext::default();
        let of = |raw, address_limit| {
            let mut found = exited(raw, &crash_context);
            found.address_limit = address_limit;
            found.classify().1
        };
        assert!(
            of(6, Some(700 << 20)).contains("limited to 700 MiB (`LimitAS="),
            "{}",
            of(6, Some(700 << 20))
        );
        assert!(!of(6, None).contains("limited"));
        assert!(!of(9, Some(1)).contains("limited"));
    }

    #[test]
    fn a_process_whose_threads_wait_for_the_disk_hangs_for_that() {
        let threads = [
            "7 journal: D (disk sleep), in percpu_rwsem_wait".to_owned(),
            "8 index: S (sleeping), in futex_wait_queue".to_owned(),
            "9 worker: D (disk sleep)".to_owned(),
        ];
        let crash_context = CrashContext::default();
        let hangs = |threads: &[String]| {
            let found = ExitFindings {
                killed_by_watchdog: true,
                threads,
                ..nothing(&crash_context)
            };
            found.classify()
        };
        let (kind, reason) = hangs(&threads);
        assert_eq!(kind, Kind::Watchdog);
        assert!(
            reason.starts_with(
                "its disk did not answer for 3 s or more: 2 of its threads (journal, worker)"
            ),
            "{reason}"
        );
        assert!(hangs(&threads[1..2]).1.contains("as in a deadlock"));
    }

    #[test]
    fn each_end_has_its_kind_and_reason() {
        let quiet = CrashContext::default();
        let loud = CrashContext {
            log: vec!["ERROR the journal failed".to_owned(), "INFO x".to_owned()],
            ..CrashContext::default()
        };
        let panic = PanicRecord {
            number: 2,
            message: "no".to_owned(),
            ..PanicRecord::default()
        };
        let unreported = CrashContext {
            panic: Some(panic),
            last_reported: 1,
            ..CrashContext::default()
        };
        let reported = CrashContext {
            last_reported: 2,
            ..unreported.clone()
        };
        let limit = Some(Some(1 << 28));
        let exit = |code: i32| code << 8;
        let cases = [
            (
                6,
                true,
                None,
                &quiet,
                Kind::Watchdog,
                "did not turn for 3 s",
            ),
            (9, true, limit, &quiet, Kind::Watchdog, "did not turn"),
            (9, false, limit, &quiet, Kind::Oom, "256 MiB"),
            (9, false, None, &quiet, Kind::Signal, "SIGKILL"),
            (11, false, limit, &quiet, Kind::Signal, "SIGSEGV"),
            (6, false, None, &quiet, Kind::Signal, "SIGABRT"),
            (6, false, None, &unreported, Kind::Panic, "panic: no"),
            (6, false, None, &reported, Kind::Signal, "SIGABRT"),
            (9, false, None, &unreported, Kind::Signal, "SIGKILL"),
            (
                exit(101),
                false,
                None,
                &unreported,
                Kind::Panic,
                "panic: no",
            ),
            (
                exit(1),
                false,
                None,
                &quiet,
                Kind::Exit,
                "exit status 1: none of ours",
            ),
            (
                exit(74),
                false,
                None,
                &loud,
                Kind::Exit,
                "its last error: ERROR the journal failed",
            ),
        ];
        for (raw, killed_by_watchdog, out_of_memory, crash_context, kind, part) in cases {
            let mut found = exited(raw, crash_context);
            found.killed_by_watchdog = killed_by_watchdog;
            found.out_of_memory = out_of_memory;
            let (actual, reason) = found.classify();
            assert!(
                actual == kind,
                "{raw} {killed_by_watchdog}: {actual:?} {reason}"
            );
            assert!(
                reason.contains(part),
                "{raw} {killed_by_watchdog}: {actual:?} {reason}"
            );
        }
    }

    #[test]
    fn the_reason_of_a_failed_write_names_the_file_size_limit() {
        let crash_context = CrashContext {
            log: vec!["ERROR an old one".to_owned()],
            ..CrashContext::default()
        };
        let classify = |code: i32, file_limit| {
            let mut found = exited(code << 8, &crash_context);
            found.file_limit = file_limit;
            found.classify().1
        };
        let reason = classify(74, Some(16_384));
        assert!(reason.contains("files larger than 16384 bytes"), "{reason}");
        assert!(!reason.contains("an old one"), "{reason}");
        for other in [classify(74, None), classify(70, Some(16_384))] {
            assert!(other.contains("an old one"), "{other}");
            assert!(!other.contains("larger"), "{other}");
        }
    }

    #[test]
    fn colours_of_a_terminal_are_left_out() {
        assert_eq!(strip_colours("\u{1b}[31mERROR\u{1b}[0m no"), "ERROR no");
        assert_eq!(strip_colours("a\u{1b}[3"), "a");
    }
}
