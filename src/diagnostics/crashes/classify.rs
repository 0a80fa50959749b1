//! Builds every crash report: the kind of end, the reason in words, and what was recorded before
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
const PANICKED: i32 = 101;
/// SIGABRT, which `abort` raises and the supervisor sends to a hung process.
const ABORT: i32 = 6;
/// SIGKILL, which the kernel sends to a process that takes too much memory.
const KILL: i32 = 9;

/// Rules out the first thing that everybody suspects behind signal 9.
pub const NO_OOM_KILL: &str = "the kernel killed no process for memory in that time";

/// Log lines in a brief report: at most 16 KiB.
const BRIEF_LINES: usize = 8;

/// Everything known about the end of a process.
#[derive(Debug)]
pub struct Findings<'a> {
    /// `None` while the process hangs.
    pub status: Option<ExitStatus>,
    /// The supervisor killed it because it hung.
    pub bitten: bool,
    /// What its threads were waiting for at that time.
    pub threads: &'a [String],
    /// Set if the kernel killed it for memory. Holds the control group's limit, if any.
    pub out_of_memory: Option<Option<u64>>,
    /// The kernel killed no process for memory while it ran.
    pub no_oom_kill: bool,
    pub asked_to_stop: bool,
    /// The limit on the size of its files.
    pub file_limit: Option<u64>,
    /// The thread limit, if the system refused threads while it ran.
    pub thread_limit: Option<u64>,
    /// The limit on its address space, in bytes.
    pub address_limit: Option<u64>,
    pub crash_context: &'a CrashContext,
}

impl Findings<'_> {
    /// The kind of end, and its reason.
    pub fn judge(&self) -> (Kind, String) {
        let (kind, mut reason) = self.cause();
        if let Some(limit) = self.thread_limit.filter(|_| kind != Kind::Oom) {
            reason.push_str(&format!(
                "; the system refused threads or processes in its time: its service or container may have {limit} \
                 (`TasksMax=` of the service, `--pids-limit` of the container)"
            ));
        }
        let aborted = self
            .status
            .is_some_and(|status| status.signal() == Some(ABORT))
            || kind == Kind::Panic;
        if let Some(limit) = self.address_limit.filter(|_| aborted && !self.bitten) {
            reason.push_str(&format!(
                "; its address space was limited to {} MiB (`LimitAS=` of the service, `ulimit -v`), and a program that gets no memory \
                 aborts",
                limit / (1024 * 1024)
            ));
        }
        if self.asked_to_stop {
            reason.push_str("; it had been asked to stop");
        }
        (kind, reason)
    }

    fn cause(&self) -> (Kind, String) {
        if self.bitten {
            return (Kind::Watchdog, self.hang());
        }
        let signal = self.status.and_then(|status| status.signal());
        let code = self.status.and_then(|status| status.code());
        if let Some(limit) = self.out_of_memory.filter(|_| signal == Some(KILL)) {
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
        if let Some(said) = self
            .last_words()
            .filter(|_| signal == Some(ABORT) || code == Some(PANICKED))
        {
            return (Kind::Panic, format!("panic: {}", said.message));
        }
        match (signal, code) {
            (Some(KILL), _) if self.no_oom_kill => (
                Kind::Signal,
                format!(
                    "SIGKILL: a person or a program killed it from outside (`kill -9`); {NO_OOM_KILL}"
                ),
            ),
            (Some(signal), _) => (Kind::Signal, crash::signal_in_words(signal)),
            (None, code) => (Kind::Exit, self.exit_in_words(code)),
        }
    }

    fn hang(&self) -> String {
        let seconds = RUNTIME_SILENCE_MAX.as_secs();
        let waiting: Vec<&str> = self
            .threads
            .iter()
            .filter_map(|thread| waits_for_its_disk(thread))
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

    /// The panic that the process could not report itself.
    pub fn last_words(&self) -> Option<&PanicRecord> {
        self.crash_context
            .panic
            .as_ref()
            .filter(|said| said.number > self.crash_context.told)
    }

    fn exit_in_words(&self, code: Option<i32>) -> String {
        let Some(code) = code else {
            return "it ended, and the kernel does not say how".to_owned();
        };
        let means = match Exit::from_code(code) {
            Some(exit) => exit.means(),
            None if code == PANICKED => "a panic ended its main thread",
            None => "none of ours: something in it called exit",
        };
        // The limit also kept its last lines out of the crash buffer, which is a file too.
        if let Some(limited) =
            file_size::failed(self.file_limit).filter(|_| code == i32::from(Exit::Io.code()))
        {
            return format!("exit status {code}: {means}; {limited}");
        }
        // Foreign code that calls exit logs no reason.
        let is_ours = Exit::from_code(code).is_some();
        let last = self
            .crash_context
            .log
            .iter()
            .rev()
            .find(|line| is_ours && line.contains("ERROR"));
        let last = last
            .map(|line| format!("; its last error: {}", plain(line)))
            .unwrap_or_default();
        format!("exit status {code}: {means}{last}")
    }
}

/// The name of the thread if it is in an uninterruptible wait. `thread` is a line of
/// [`ringfort_runtime::procfs::threads`].
fn waits_for_its_disk(thread: &str) -> Option<&str> {
    let (name, state) = thread.split_once(' ')?.1.split_once(": ")?;
    state.starts_with('D').then_some(name)
}

/// Removes terminal colour codes from a line.
pub(super) fn plain(line: &str) -> String {
    let mut plain = String::new();
    let mut rest = line;
    while let Some((before, after)) = rest.split_once('\u{1b}') {
        plain.push_str(before);
        rest = after.split_once('m').map_or("", |(_, rest)| rest);
    }
    plain + rest
}

/// A report filled from the crash context. `None` if there is no entropy for its id.
pub fn report(
    node: NodeId,
    kind: Kind,
    reason: String,
    crash_context: &CrashContext,
) -> Option<Report> {
    let at_ms = WallTime::now().as_millis();
    let draw = u32::from_ne_bytes(rng::array().ok()?);
    let mut report = Report::new(
        CrashId::new(at_ms, node, draw),
        time::rfc3339(at_ms),
        at_ms,
        kind,
        reason,
    );
    report.release = release::own().to_owned();
    report.build = COMMIT.to_owned();
    report.log = crash_context.log.iter().map(|line| plain(line)).collect();
    report.events.clone_from(&crash_context.events);
    report.members.clone_from(&crash_context.members);
    report.doing.clone_from(&crash_context.doing);
    if let Some(who) = &crash_context.who {
        report.name.clone_from(&who.name);
    }
    Some(report)
}

/// Drops the large parts, for a channel that carries little.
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

pub fn add_panic(report: &mut Report, said: &PanicRecord) {
    report.thread = Some(said.thread.clone());
    report.task.clone_from(&said.task);
    report.backtrace = crash::frames(&said.backtrace);
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::{Findings, plain};
    use ringfort_base::flight::{CrashContext, PanicRecord};
    use ringfort_observe::crash::Kind;

    /// Findings with nothing but the crash context.
    fn nothing(crash_context: &CrashContext) -> Findings<'_> {
        Findings {
            status: None,
            bitten: false,
            threads: &[],
            out_of_memory: None,
            no_oom_kill: false,
            asked_to_stop: false,
            file_limit: None,
            thread_limit: None,
            address_limit: None,
            crash_context,
        }
    }

    fn judge(
        raw: i32,
        bitten: bool,
        out_of_memory: Option<Option<u64>>,
        crash_context: &CrashContext,
    ) -> (Kind, String) {
        let status = Some(ExitStatus::from_raw(raw));
        Findings {
            status,
            bitten,
            out_of_memory,
            ..nothing(crash_context)
        }
        .judge()
    }

    #[test]
    fn signal_9_is_from_outside_only_where_the_kernel_killed_nothing_for_memory() {
        let crash_context = CrashContext::default();
        let of = |no_oom_kill| {
            Findings {
                status: Some(ExitStatus::from_raw(9)),
                no_oom_kill,
                ..nothing(&crash_context)
            }
            .judge()
            .1
        };
        assert!(
            of(true).contains("a person or a program killed it"),
            "{}",
            of(true)
        );
        assert!(of(false).contains("or by the kernel"), "{}", of(false));
    }

    #[test]
    fn whoever_was_refused_threads_is_told_so_and_by_which_limit() {
        let crash_context = CrashContext::default();
        let of = |thread_limit| {
            let status = Some(ExitStatus::from_raw(70 << 8));
            let found = Findings {
                status,
                thread_limit,
                ..nothing(&crash_context)
            };
            found.judge().1
        };
        assert!(
            !of(None).contains("threads")
                && of(Some(12)).contains("its service or container may have 12 (`TasksMax=`")
        );
    }

    #[test]
    fn whoever_aborts_under_a_limit_of_its_addresses_is_told_so() {
        let crash_context = CrashContext::default();
        let of = |raw, address_limit| {
            let status = Some(ExitStatus::from_raw(raw));
            Findings {
                status,
                address_limit,
                ..nothing(&crash_context)
            }
            .judge()
            .1
        };
        assert!(
            of(6, Some(700 << 20)).contains("limited to 700 MiB (`LimitAS="),
            "{}",
            of(6, Some(700 << 20))
        );
        assert!(!of(6, None).contains("limited") && !of(9, Some(1)).contains("limited"));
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
            let found = Findings {
                bitten: true,
                threads,
                ..nothing(&crash_context)
            };
            found.judge()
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
        let said = CrashContext {
            panic: Some(panic),
            told: 1,
            ..CrashContext::default()
        };
        let told = CrashContext {
            told: 2,
            ..said.clone()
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
            (6, false, None, &said, Kind::Panic, "panic: no"),
            (6, false, None, &told, Kind::Signal, "SIGABRT"),
            (9, false, None, &said, Kind::Signal, "SIGKILL"),
            (exit(101), false, None, &said, Kind::Panic, "panic: no"),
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
        for (raw, bitten, out_of_memory, crash_context, kind, part) in cases {
            let (judged, reason) = judge(raw, bitten, out_of_memory, crash_context);
            assert!(
                judged == kind && reason.contains(part),
                "{raw} {bitten}: {judged:?} {reason}"
            );
        }
    }

    #[test]
    fn a_write_that_failed_under_a_limit_of_file_sizes_is_told_by_it() {
        let crash_context = CrashContext {
            log: vec!["ERROR an old one".to_owned()],
            ..CrashContext::default()
        };
        let judge = |code: i32, file_limit| {
            let status = ExitStatus::from_raw(code << 8);
            Findings {
                status: Some(status),
                file_limit,
                ..nothing(&crash_context)
            }
            .judge()
            .1
        };
        let told = judge(74, Some(16_384));
        assert!(
            told.contains("files larger than 16384 bytes") && !told.contains("an old one"),
            "{told}"
        );
        for other in [judge(74, None), judge(70, Some(16_384))] {
            assert!(
                other.contains("an old one") && !other.contains("larger"),
                "{other}"
            );
        }
    }

    #[test]
    fn colours_of_a_terminal_are_left_out() {
        assert_eq!(plain("\u{1b}[31mERROR\u{1b}[0m no"), "ERROR no");
        assert_eq!(plain("a\u{1b}[3"), "a");
    }
}
