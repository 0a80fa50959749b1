//! The supervisor is the parent process of the worker, which runs the server. The supervisor starts
//! the worker from the same binary, forwards signals to it and restarts it after a failure. The two
//! processes share a process group, and the worker dies with the supervisor.
//!
//! While workers run, the supervisor uses neither the network nor the store, and starts a thread
//! only to unwind a failed worker's stacks. As it exits, it may report a fatal startup failure to
//! peers.
//!
//! Every unclean exit becomes a crash report. A short-lived child process, the crash sender,
//! delivers the report to other nodes while the next worker starts (ADR 26).
//!
//! If every start fails, the machine rolls back to the previous release. If a rollback is not
//! possible, a rescue console replaces the worker and shows operators what went wrong (see
//! `rescue`).

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use ringfort_base::time::{self, WallTime};
use ringfort_base::{allocator, flight, program, release};
use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};
use tokio::signal::unix;
use tokio::signal::unix::SignalKind;

use crate::crashes::{classify, crash_sender, refused_start};
use crate::logs::Logs;
use crate::rescue::summary::StoppedNodeDir;
use ringfort_admin::update::machine::LAUNCHER_RELEASE_VAR;
use ringfort_base::exit::Exit;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_SEND_TIMEOUT, EXITS_BEFORE_RESCUE, SUPERVISOR_TICK};
use ringfort_observe::crash::Report;
use ringfort_observe::rescue::{EarlyExitCounter, RestartDecision};
use ringfort_observe::{crash, rescue as rescue_rules};
use ringfort_proto::control::update::CRASH_LOOP_PHRASE;
use ringfort_runtime::program::SUPERVISOR_ID_VAR;
use ringfort_store::slots;
use ringfort_store::slots::Slots;

mod marker;
mod rescue;
pub mod service;
mod watch;

use marker::RunMarker;
use service::SystemdWatchdog;
use watch::{UncleanExit, WatchedWorker};

/// The environment variable that makes a supervisor die with the process that started it.
/// `ringfort dev` sets it.
pub const PARENT_PID_ENV_VAR: &str = "RINGFORT_DIE_WITH";

/// A rollback's explanation quotes at most this many bytes of the last crash's reason, so that the
/// explanation fits into an alarm.
const ROLLBACK_REASON_BYTES_MAX: usize = 300;

/// The limit on concurrent crash senders. Each of them exits by itself after a timeout.
const CRASH_SENDERS_MAX: usize = 8;

/// Runs one worker after another, until a clean exit, a stop request, a switch to another release,
/// or a failure that a restart cannot fix. Returns the supervisor's exit code. Workers inherit this
/// process's environment, plus `extra_env_vars`.
pub async fn run(
    arguments: &[OsString],
    data_dir: &Path,
    logs: &Logs,
    extra_env_vars: &[(&str, String)],
) -> io::Result<u8> {
    let mut supervisor = Supervisor {
        arguments,
        extra_env_vars,
        data_dir,
        logs,
        signals: Signals::new()?,
        run_marker: RunMarker::open(data_dir),
        crash_senders: Vec::new(),
        early_exits: EarlyExitCounter::default(),
        last_exit: None,
        startup_failure_report: None,
    };

    let _watchdog = SystemdWatchdog::start_keepalives();
    loop {
        let exit_code = match supervisor.run_worker().await? {
            // Roll back this machine, because the previous release may be able to read data that
            // this release considers damaged. Do not pass `CRASH_LOOP_PHRASE` as `failure`: that
            // text makes the other machines roll back too.
            AfterExit::Exit(code)
                if code == Exit::BadData.code()
                    && try_roll_back(
                        data_dir,
                        "could not read its data",
                        supervisor.last_exit_reason(),
                    ) =>
            {
                None
            }
            AfterExit::Exit(code) => Some(code),
            AfterExit::Restart(RestartDecision::RestartAfter(pause)) => {
                supervisor.pause_before_restart(pause).await
            }
            AfterExit::Restart(RestartDecision::Rescue)
                if try_roll_back(data_dir, CRASH_LOOP_PHRASE, supervisor.last_exit_reason()) =>
            {
                None
            }
            AfterExit::Restart(RestartDecision::Rescue) => supervisor.run_rescue_console().await,
        };
        let exit_code = match exit_code {
            None if supervisor.has_rolled_back() => Some(Exit::SwitchingRelease.code()),
            code => code,
        };

        if let Some(code) = exit_code {
            if let Some(report) = supervisor.startup_failure_report.take() {
                refused_start::deliver_report(data_dir, report).await;
            }
            supervisor.await_crash_senders().await;
            return Ok(code);
        }
    }
}

/// What the supervisor does after a worker has exited.
enum AfterExit {
    /// The supervisor exits with this exit code.
    Exit(u8),
    /// Another worker is started, either after a pause or after the rescue console has run.
    Restart(RestartDecision),
}

struct Supervisor<'a> {
    arguments: &'a [OsString],
    /// Additional environment variables for workers and the rescue console.
    extra_env_vars: &'a [(&'a str, String)],
    data_dir: &'a Path,
    /// The supervisor's log. Its lines are passed to the worker, which writes them to disk.
    logs: &'a Logs,
    signals: Signals,
    /// A file that exists while the node runs. Finding it at startup reveals an unreported crash.
    run_marker: RunMarker,
    crash_senders: Vec<Child>,
    /// Counts the consecutive workers that exited soon after their start.
    early_exits: EarlyExitCounter,
    /// The last unclean exit of a worker.
    last_exit: Option<UncleanExit>,
    /// The crash report of a fatal startup failure: the first worker exited before it locked the
    /// data directory, and is not restarted. The report is sent to peers before the supervisor
    /// exits.
    startup_failure_report: Option<Report>,
}

impl Supervisor<'_> {
    /// Runs one worker until it exits, and reports an unclean exit.
    async fn run_worker(&mut self) -> io::Result<AfterExit> {
        let mut watched_worker = WatchedWorker::new(self.data_dir);
        let mut worker = watched_worker
            .start(|crash_buffer_env_vars| self.spawn_worker(crash_buffer_env_vars))?;
        let (status, stop_requested) = self.wait_for_exit(&mut worker, &mut watched_worker).await?;

        let exit_code = final_exit_code(status, stop_requested);
        let is_clean = exit_code.is_some_and(|exit_code| {
            [Exit::Ok, Exit::SwitchingRelease]
                .map(Exit::code)
                .contains(&exit_code)
        }) || stop_requested && is_killed_by_stop_signal(status);
        let after_exit = match exit_code {
            Some(exit_code) => AfterExit::Exit(exit_code),
            None => AfterExit::Restart(self.decide_restart(&watched_worker)),
        };

        if is_clean {
            self.run_marker.remove();
        } else {
            tracing::error!(%status, "the worker ended");
            self.report_exit(&mut watched_worker, status, stop_requested, &after_exit);
        }
        Ok(after_exit)
    }

    /// The command that starts this program as a child of the supervisor.
    fn child_command(&self) -> io::Result<Command> {
        let mut command = Command::new(program::executable_path()?);
        command
            .args(self.arguments)
            .env(SUPERVISOR_ID_VAR, std::process::id().to_string())
            .kill_on_drop(true);
        Ok(command)
    }

    fn spawn_worker(&self, crash_buffer_env_vars: Vec<(&str, String)>) -> io::Result<Child> {
        let mut command = self.child_command()?;
        // Tune the allocator so that an idle node uses little memory
        // (docs/internals/adr/0009-memory.md).
        command.envs([allocator::tuning_env_var()]);
        command.envs(
            self.extra_env_vars
                .iter()
                .map(|(name, value)| (name, value)),
        );
        command.envs(crash_buffer_env_vars);
        command.spawn()
    }

    /// Counts an unclean exit, and decides between a restart and the rescue console.
    fn decide_restart(&mut self, watched_worker: &WatchedWorker) -> RestartDecision {
        match self
            .early_exits
            .record_exit(watched_worker.uptime(), WallTime::now().as_millis())
        {
            // Another process holds the data directory and the node's ports, so a rescue console
            // could not run. Keep restarting the worker.
            RestartDecision::Rescue
                if !watched_worker.holds_data_dir() && self.is_data_dir_locked() =>
            {
                RestartDecision::RestartAfter(rescue_rules::restart_pause(self.early_exits.count()))
            }
            decision @ (RestartDecision::RestartAfter(_) | RestartDecision::Rescue) => decision,
        }
    }

    /// Stores the report about an unclean exit, and starts sending it to other nodes.
    fn report_exit(
        &mut self,
        watched_worker: &mut WatchedWorker,
        status: ExitStatus,
        stop_requested: bool,
        after_exit: &AfterExit,
    ) {
        // Report a fatal startup failure to peers only for the first worker. After an earlier
        // failure, they already know the cause.
        let is_first_startup_failure = self.last_exit.is_none() && !watched_worker.holds_data_dir();
        // Do not report `BadData`: the data directory may hold another node's identity, so the
        // report could name the wrong node.
        let should_report_startup_failure = is_first_startup_failure
            && matches!(after_exit, AfterExit::Exit(code) if *code != Exit::BadData.code());
        let may_store_report = watched_worker.holds_data_dir()
            || matches!(after_exit, AfterExit::Restart(_)) && watched_worker.may_store_report();

        let Some(mut report) = watched_worker.exit_report(status, stop_requested) else {
            return;
        };
        report.entered_rescue = matches!(after_exit, AfterExit::Restart(RestartDecision::Rescue))
            && !can_roll_back(self.data_dir);
        if should_report_startup_failure {
            self.startup_failure_report = Some(report.clone());
        }

        // While the rescue console runs, the worker is retried periodically. If a retry fails for
        // the same cause, store no new report. Storage for reports is limited, so repeats would
        // displace the reports of the first failures.
        let repeated_exit = self.last_exit.take().filter(|last_exit| {
            self.early_exits.count() > EXITS_BEFORE_RESCUE
                && last_exit.is_reported_with_same_cause(&report)
        });
        let mut last_exit = match repeated_exit {
            Some(last_exit) => last_exit.record_repeat(&report),
            // Do not store a report without a node id, because nobody could tell which node
            // crashed.
            None => {
                let has_node_id = report.node != NodeId(0);
                watched_worker.store_report(report, may_store_report && has_node_id)
            }
        };

        if may_store_report {
            // If the run marker remained, the next start would take it as a sign of a crash and
            // report this exit again.
            self.run_marker.remove();
            if let Some(report) = last_exit.unsent_report.take() {
                self.start_crash_sender(&report);
            }
        }
        self.last_exit = Some(last_exit);
    }

    fn last_exit_reason(&self) -> &str {
        self.last_exit
            .as_ref()
            .map_or("no report could be made", |last_exit| {
                &last_exit.details.reason
            })
    }

    /// Whether the machine has rolled back from this release. The supervisor must then exit, so
    /// that its parent process, the launcher, starts the previous release. Always false without a
    /// launcher.
    fn has_rolled_back(&self) -> bool {
        std::env::var_os(LAUNCHER_RELEASE_VAR).is_some()
            && Slots::read(self.data_dir).has_rolled_back_from(release::own())
    }

    /// Logs the restart and pauses before it. Returns the supervisor's exit code if a stop is
    /// requested meanwhile.
    async fn pause_before_restart(&mut self, pause: Duration) -> Option<u8> {
        let early_exit_count = self.early_exits.count();
        tracing::error!(
            pause_ms = time::millis(pause),
            ends_in_a_row = early_exit_count,
            "the worker is started again after a pause"
        );
        self.pause(pause).await
    }

    /// Sleeps for `duration`. Returns the supervisor's exit code if a stop is requested meanwhile.
    async fn pause(&mut self, duration: Duration) -> Option<u8> {
        tokio::select! {
            () = tokio::time::sleep(duration) => None,
            _stop = self.signals.wait_for_stop() => Some(Exit::Ok.code()),
        }
    }

    /// Monitors the worker and forwards signals until it exits. Returns its exit status, and
    /// whether a stop was requested before the exit.
    async fn wait_for_exit(
        &mut self,
        worker: &mut Child,
        watched_worker: &mut WatchedWorker,
    ) -> io::Result<(ExitStatus, bool)> {
        let mut stop_requested = false;
        let mut tick = tokio::time::interval(SUPERVISOR_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let signal = tokio::select! {
                biased;
                status = worker.wait() => return Ok((status?, stop_requested)),
                // A terminal signals both the supervisor and the worker, so the worker may get a
                // signal twice. That is harmless.
                signal = self.signals.next() => signal,
                _at = tick.tick() => {
                    self.reap_crash_senders();

                    let pid = worker.id().unwrap_or(0);
                    let previous_run_report = self.run_marker.write_if_locked(watched_worker.holds_data_dir(), pid, self.data_dir);
                    if let Some(report) = &previous_run_report {
                        self.start_crash_sender(report);
                    }
                    watched_worker.forward_logs(self.logs);

                    let Some(signal) = watched_worker.check(pid) else {
                        continue;
                    };
                    if let Some(report) = watched_worker.hang_report() {
                        self.start_crash_sender(&report);
                    }
                    signal
                }
            };

            stop_requested |= signal == Signal::TERM;
            send_signal(worker, signal);
        }
    }

    /// Starts a process that sends `report` to other nodes, unless too many are already running. If
    /// no sender delivers a stored report, the next worker does.
    fn start_crash_sender(&mut self, report: &Report) {
        if self.crash_senders.len() >= CRASH_SENDERS_MAX {
            return;
        }

        let report_stdin = flight::memory_file_with(&report.encode());
        // The process's file size limit (`RLIMIT_FSIZE`) also applies to in-memory files. If the
        // report exceeds this limit, send a shortened report through a pipe.
        let report_stdin = report_stdin.or_else(|_size_limit_error| {
            flight::pipe_with(&classify::shorten(report.clone()).encode())
        });

        let spawn_result = self.child_command().and_then(|mut command| {
            command.env(crash_sender::CRASH_SENDER_ENV, report.id.as_str());
            command.stdin(report_stdin?).spawn()
        });
        match spawn_result {
            Ok(crash_sender) => self.crash_senders.push(crash_sender),
            Err(error) => {
                tracing::warn!(%error, "no crash sender could be started; the next worker delivers the report")
            }
        }
    }

    fn reap_crash_senders(&mut self) {
        self.crash_senders
            .retain_mut(|crash_sender| matches!(crash_sender.try_wait(), Ok(None)));
    }

    /// Waits a limited time for the crash senders to finish. This matters when the supervisor
    /// exits, because no further worker is started that could deliver the reports.
    async fn await_crash_senders(&mut self) {
        let wait_for_all = async {
            for crash_sender in &mut self.crash_senders {
                let _wait_result = crash_sender.wait().await;
            }
        };
        let _elapsed = tokio::time::timeout(CRASH_SEND_TIMEOUT, wait_for_all).await;
    }
}

fn send_signal(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|id| i32::try_from(id).ok());
    if let Some(pid) = pid.and_then(Pid::from_raw) {
        // This fails if the child has just exited. The next `wait` then reports the exit.
        let _kill_result = rustix::process::kill_process(pid, signal);
    }
}

/// Whether a rollback is possible and could help. It cannot help on a full disk, which is not the
/// release's fault.
fn can_roll_back(data_dir: &Path) -> bool {
    slots::rollback_release(data_dir).is_some()
        && !StoppedNodeDir {
            data_dir: data_dir.to_owned(),
            reserve_bytes: 0,
        }
        .is_low_on_space()
}

/// Tries to select the previous release for the next start, and returns whether that succeeded.
/// `failure` is a verb phrase about this release, such as "could not read its data". `last_reason`
/// explains why the last start failed.
#[must_use]
pub fn try_roll_back(data_dir: &Path, failure: &str, last_reason: &str) -> bool {
    if !can_roll_back(data_dir) {
        return false;
    }

    let reason = format!(
        "it {failure} ({})",
        crash::printable_line(last_reason.to_owned(), ROLLBACK_REASON_BYTES_MAX)
    );
    match slots::roll_back(data_dir, &reason) {
        Ok(Some(previous)) => {
            tracing::error!(
                previous,
                last = last_reason,
                "this release {failure}; the previous one takes over"
            );
            true
        }
        Ok(None) => false,
        Err(error) => {
            tracing::error!(%error, "the previous release cannot be made the one that starts next");
            false
        }
    }
}

/// Whether this exit status is a crash, after which a restart may help.
pub fn is_crash(status: ExitStatus) -> bool {
    final_exit_code(status, false).is_none()
}

/// Whether SIGTERM or SIGINT killed the process. That happens only before the process has installed
/// its signal handlers.
fn is_killed_by_stop_signal(status: ExitStatus) -> bool {
    use std::os::unix::process::ExitStatusExt;
    let stop_signals = [Signal::TERM, Signal::INT].map(Signal::as_raw);
    status
        .signal()
        .is_some_and(|signal| stop_signals.contains(&signal))
}

/// Maps a worker's exit status to the supervisor's exit code. Returns `None` if the supervisor
/// should start a new worker.
fn final_exit_code(status: ExitStatus, stop_requested: bool) -> Option<u8> {
    let code = status.code().and_then(Exit::from_code);
    match code {
        // Exit with `Ok`, because nothing may start after a stop request. `SwitchingRelease` would
        // make the launcher (the supervisor's parent) start another release.
        Some(Exit::SwitchingRelease) if stop_requested => Some(Exit::Ok.code()),
        // The exit was deliberate, or a restart would fail in the same way: wrong options, missing
        // permissions or damaged data.
        Some(
            exit @ (Exit::Ok
            | Exit::SwitchingRelease
            | Exit::Usage
            | Exit::Config
            | Exit::BadData
            | Exit::Denied
            | Exit::NoInput
            | Exit::Unavailable),
        ) => Some(exit.code()),
        Some(
            Exit::CheckFailed | Exit::CheckWarned | Exit::Internal | Exit::Io | Exit::TryAgain,
        )
        | None => stop_requested.then(|| code.unwrap_or(Exit::Internal).code()),
    }
}

/// Receives the signals that are forwarded to a child process. The supervisor uses it, and so does
/// the launcher (the supervisor's parent, which chooses the release).
pub struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    hangup: unix::Signal,
}

impl Signals {
    /// Installs the handlers.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
            hangup: unix::signal(SignalKind::hangup())?,
        })
    }

    async fn wait_for_stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for the next signal, and returns the signal to forward. SIGINT becomes SIGTERM.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
        }
    }
}

/// Makes the kernel kill this process when its parent, `parent_pid`, exits. Call this before any
/// other work. Returns false if the parent has already exited.
pub fn die_with_parent(parent_pid: u32) -> io::Result<bool> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let current_parent_pid = rustix::process::getppid()
        .map(Pid::as_raw_nonzero)
        .map(std::num::NonZeroI32::get);
    Ok(current_parent_pid == i32::try_from(parent_pid).ok())
}
