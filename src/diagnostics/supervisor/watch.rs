//! Watches one worker from outside: its crash buffer, the progress of its runtime and its use of
//! resources. Builds the crash report when the worker ends.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use ringfort_base::time::{self, Uptime};
use ringfort_base::{cgroup, file_size, flight};
use rustix::process::Signal;

use crate::crashes::classify;
use crate::crashes::classify::Findings;
use crate::crashes::stacks::{self, Backtrace, StackBuffer, Thread};
use crate::logs::Logs;
use ringfort_base::cgroup::Group;
use ringfort_base::flight::{CrashBuffer, CrashContext, Stage};
use ringfort_base::id::NodeId;
use ringfort_observe::crash::{Disk, Kind, Memory, Report};
use ringfort_observe::rescue::LastEnd;
use ringfort_observe::watchdog::Watchdog;
use ringfort_runtime::procfs;
use ringfort_store::crashes::Crashes;
use ringfort_store::{data_dir, identity, space};

/// How long a process may take after SIGABRT before it is killed.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Ticks between two samples of the worker's resource use: two seconds.
const VITALS_EVERY: u32 = 8;

pub(super) struct LastExit {
    /// The report that peers have yet to get, whether or not it reached the disk.
    pub(super) new: Option<Report>,
    /// The report goes to peers.
    told: bool,
    pub(super) end: LastEnd,
    fingerprint: String,
}

impl LastExit {
    /// Whether `report` has the same cause, and that cause is already reported.
    pub(super) fn is_of(&self, report: &Report) -> bool {
        self.told && self.fingerprint == report.fingerprint
    }

    /// Records a repeat of the same end.
    pub(super) fn once_more(mut self, report: &Report) -> Self {
        tracing::error!(
            reason = report.reason,
            "it ended as before; no further report is kept"
        );
        (self.new, self.end.at_ms) = (None, report.at_ms);
        self
    }
}

pub(super) struct WatchedWorker {
    data: PathBuf,
    deck: Option<CrashBuffer>,
    stacks: Option<StackBuffer>,
    /// The threads that were asked for snapshots at the last tick, because the worker hangs.
    sampled: Option<io::Result<Vec<Thread>>>,
    /// Where it hung.
    hang_backtrace: Option<Backtrace>,
    started: Instant,
    dog: Watchdog,
    looks: u32,
    /// When it was sent SIGABRT because it hung.
    bitten: Option<Instant>,
    pid: u32,
    /// Its control group, and that group's earlier count of kills for memory.
    group: Option<(Group, u64)>,
    /// [`procfs::oom_kills`] at the worker's start.
    oom_kills: Option<u64>,
    /// The count of refused threads at the worker's start.
    refused: Option<u64>,
    memory: Memory,
    open_files: Option<u64>,
    address_limit: Option<u64>,
    threads: Vec<String>,
    /// The report that was made while it hung.
    hung: Option<Report>,
    /// Bytes of the supervisor's log that were passed to the worker.
    said: u64,
}

impl WatchedWorker {
    pub(super) fn new(data: &Path) -> Self {
        let deck = flight::make();
        if let Err(error) = &deck {
            tracing::warn!(%error, "no flight deck: if the worker fails its report will say little");
        }

        let stacks = StackBuffer::create();
        if let Err(error) = &stacks {
            tracing::warn!(%error, "no stack buffer; a hang or a fault will leave no stack");
        }

        Self {
            data: data.to_owned(),
            deck: deck.ok(),
            stacks: stacks.ok(),
            sampled: None,
            hang_backtrace: None,
            started: time::mono(),
            dog: Watchdog::default(),
            looks: 0,
            bitten: None,
            pid: 0,
            group: None,
            oom_kills: None,
            refused: None,
            memory: Memory::default(),
            open_files: None,
            address_limit: None,
            threads: Vec::new(),
            hung: None,
            said: 0,
        }
    }

    /// Starts the worker with its buffers. `start` gets the environment variables that name them.
    pub(super) fn start<T>(
        &mut self,
        start: impl FnOnce(Vec<(&'static str, String)>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.note_group();
        self.oom_kills = procfs::oom_kills();
        self.refused = cgroup::thread_limit().map(|limit| limit.refused);

        let with_stacks = |mut variables: Vec<_>| match &self.stacks {
            Some(buffer) => buffer.hand_to(|number| {
                variables.push((stacks::STACK_BUFFER, number));
                start(variables)
            }),
            None => start(variables),
        };
        match &self.deck {
            Some(deck) => deck.hand_to(|number| with_stacks(vec![(flight::CRASH_BUFFER, number)])),
            None => with_stacks(Vec::new()),
        }
    }

    /// The earlier count must belong to the current group, and an operator may move the process to
    /// another.
    fn note_group(&mut self) {
        let group = Group::own();
        if group.as_ref() != self.group.as_ref().map(|(known, _)| known) {
            self.group = group.map(|group| {
                let killed = group.killed();
                (group, killed)
            });
        }
    }

    /// Whether the worker has taken its directory.
    pub(super) fn holds(&self) -> bool {
        self.deck
            .as_ref()
            .is_some_and(|deck| deck.stage() >= Stage::Holds)
    }

    /// Passes the supervisor's log lines to the worker, once the worker keeps a log.
    pub(super) fn pass_on(&mut self, logs: &Logs) {
        if let Some(deck) = self.deck.as_ref().filter(|deck| deck.is_heard()) {
            self.said = logs
                .take_waiting()
                .iter()
                .fold(self.said, |said, record| deck.say(said, &record.encode()));
        }
    }

    /// Whether the directory exists and no other process holds it.
    pub(super) fn may_write(&self) -> bool {
        self.data.join("crashes").is_dir() && data_dir::lock(&self.data).is_ok()
    }

    /// Checks the worker. Returns the signal to send if it hangs.
    pub(super) fn look(&mut self, pid: u32) -> Option<Signal> {
        self.pid = pid;
        if let Some(since) = self.bitten {
            return (since.elapsed() >= ABORT_TIMEOUT).then_some(Signal::KILL);
        }

        if let Some(threads) = self.sampled.take() {
            let backtrace = self
                .stacks
                .as_ref()
                .map(|buffer| buffer.during_hang(&threads?));
            self.hang_backtrace =
                backtrace.map(|result| result.unwrap_or_else(Backtrace::unavailable));
            self.bitten = Some(time::mono());
            tracing::error!(
                pid,
                "the worker lives but its runtime does not turn; it is ended"
            );
            return Some(Signal::ABORT);
        }

        if self.looks.is_multiple_of(VITALS_EVERY) {
            self.note_group();
            self.memory = procfs::memory(pid, self.group.as_ref().map(|(group, _)| group));
            self.open_files = procfs::open_file_count(pid);
            self.address_limit = procfs::address_space_limit(pid);
        }
        self.looks = self.looks.wrapping_add(1);
        let deck = self
            .deck
            .as_ref()
            .filter(|deck| deck.stage() == Stage::Holds)?;
        let is_dead = self.dog.look(Uptime::now().as_millis(), deck.beats());
        if !is_dead || procfs::is_stopped(pid) {
            return None;
        }

        // What each thread waits for explains a deadlock, and cannot be read after the end.
        self.threads = procfs::describe_threads(pid);
        // The threads have until the next tick to write their snapshots.
        self.sampled = Some(stacks::request_snapshots(pid));
        None
    }

    /// The report about a hung worker, once. Peers get it at once, because the worker may not end
    /// until its disk answers. Does not touch the disk.
    pub(super) fn hang(&mut self) -> Option<Report> {
        if self.bitten.is_none() || self.hung.is_some() {
            return None;
        }
        let crash_context = self
            .deck
            .as_ref()
            .map(CrashBuffer::crash_context)
            .unwrap_or_default();
        let node = NodeId(crash_context.who.as_ref()?.node);
        let findings = self.findings(None, None, false, &crash_context);
        let (kind, reason) = findings.judge();
        let mut report = classify::report(node, kind, reason, &crash_context)?;
        self.add_vitals(&mut report);
        let report = stacks::finish_report(report, self.hang_backtrace.clone());
        self.hung = Some(report.clone());
        Some(report)
    }

    fn findings<'f>(
        &'f self,
        status: Option<ExitStatus>,
        out_of_memory: Option<Option<u64>>,
        asked_to_stop: bool,
        crash_context: &'f CrashContext,
    ) -> Findings<'f> {
        Findings {
            status,
            bitten: self.bitten.is_some(),
            threads: &self.threads,
            out_of_memory,
            no_oom_kill: procfs::no_oom_kill_since(self.oom_kills),
            asked_to_stop,
            file_limit: file_size::limit(),
            thread_limit: self.threads_refused(),
            address_limit: self.address_limit,
            crash_context,
        }
    }

    /// The thread limit, if the system refused a thread since the start.
    fn threads_refused(&self) -> Option<u64> {
        let before = self.refused?;
        let now = cgroup::thread_limit()?;
        (now.refused > before).then_some(now.limit)
    }

    fn add_vitals(&self, report: &mut Report) {
        report.uptime_ms = time::millis(self.started.elapsed());
        report.memory = self.memory;
        report.open_files = self.open_files;
        report.threads.clone_from(&self.threads);
    }

    pub(super) fn lived(&self) -> Duration {
        self.started.elapsed()
    }

    /// Writes and syncs the report if `may_write`.
    pub(super) fn keep(&self, report: Report, may_write: bool) -> LastExit {
        let crashes = Crashes::of(&self.data);
        let id = match may_write.then(|| {
            crashes
                .keep(&report)
                .and_then(|()| crashes.to_deliver(&report.id))
        }) {
            Some(Ok(())) => {
                let id = report.id.as_str();
                let kind = report.kind.name();
                let reason = &report.reason;
                tracing::error!(id, kind, reason, "a crash report is kept");
                Some(id.to_owned())
            }
            Some(Err(error)) => {
                tracing::error!(%error, reason = report.reason, "a crash report could not be kept; others are given it");
                None
            }
            None => None,
        };
        let end = LastEnd {
            id,
            kind: report.kind,
            reason: report.reason.clone(),
            exit_status: report.exit_status,
            at_ms: report.at_ms,
        };
        let fingerprint = report.fingerprint.clone();
        LastExit {
            new: may_write.then_some(report),
            told: may_write,
            end,
            fingerprint,
        }
    }

    /// The report about the worker's end. `None` if there is no entropy for its id.
    pub(super) fn report(&self, status: ExitStatus, asked_to_stop: bool) -> Option<Report> {
        let crash_context = self
            .deck
            .as_ref()
            .map(CrashBuffer::crash_context)
            .unwrap_or_default();
        let kernel = procfs::oom_kill_log_lines(self.pid);
        let group = Group::own();
        // There is no earlier count for a group that the process has only just entered.
        let before = self
            .group
            .as_ref()
            .filter(|(known, _)| Some(known) == group.as_ref())
            .map_or(0, |(_, before)| *before);
        let killed_more = group.as_ref().is_some_and(|group| group.killed() > before);
        let limit = group.as_ref().and_then(Group::limit);
        let out_of_memory = (killed_more || !kernel.is_empty()).then_some(limit);
        let findings = self.findings(Some(status), out_of_memory, asked_to_stop, &crash_context);
        let (kind, reason) = findings.judge();
        let who = identity::read(&self.data.join("identity")).ok().flatten();
        let node = crash_context
            .who
            .as_ref()
            .map(|who| NodeId(who.node))
            .or(who.as_ref().map(|who| who.node));
        let mut report = classify::report(node.unwrap_or(NodeId(0)), kind, reason, &crash_context)?;
        if let Some(said) = findings.last_words().filter(|_| kind == Kind::Panic) {
            classify::add_panic(&mut report, said);
        }
        if let (true, Some(who)) = (report.name.is_empty(), who) {
            report.name = who.name;
        }
        self.add_vitals(&mut report);
        if let Some(hung) = &self.hung {
            // It is the same failure, so keep the id and time of the report about the hang.
            (report.id, report.at, report.at_ms) = (hung.id.clone(), hung.at.clone(), hung.at_ms);
        }
        report.disk = space::measure(&self.data).ok().map(|space| Disk {
            free: space.free,
            total: space.total,
        });
        report.exit_status = status.code().or(status.signal().map(|signal| 128 + signal));
        report.kernel = kernel;
        if let Some(group) = group.as_ref().filter(|_| killed_more) {
            let path = group.path().display();
            let now = group.killed();
            report.kernel.push(format!(
                "{path}: processes ended for memory: {before} before, {now} now"
            ));
        }

        let backtrace = match (&self.stacks, status.signal()) {
            (Some(buffer), Some(signal)) if kind == Kind::Signal => Some(
                buffer
                    .after_signal(signal)
                    .unwrap_or_else(Backtrace::unavailable),
            ),
            _ => self.hang_backtrace.clone(),
        };
        Some(stacks::finish_report(report, backtrace))
    }
}
