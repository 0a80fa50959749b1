//! The supervisor starts the worker from the same binary, forwards signals and restarts it after a
//! failure. Both share a process group, and the worker dies with the supervisor. The supervisor
//! uses no network or store, and a thread only to unwind stacks.
//!
//! Every unclean exit becomes a crash report. A crash sender takes it to other nodes while the next
//! worker starts (ADR 26). If every start fails, the previous release takes over while the way back
//! is open. Otherwise a rescue console replaces the worker (see `rescue`).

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
use crate::rescue::look::DataLocation;
use ringfort_admin::update::machine::LAUNCHER_RELEASE;
use ringfort_base::exit::Exit;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_SENDER_BUDGET, RESCUE_AFTER_ENDS, SUPERVISOR_TICK};
use ringfort_observe::crash::Report;
use ringfort_observe::rescue::{Lives, Next};
use ringfort_observe::{crash, rescue as rescue_rules};
use ringfort_proto::control::update::CRASH_LOOP;
use ringfort_runtime::program::WORKER_OF;
use ringfort_store::slots;
use ringfort_store::slots::Slots;

mod marker;
mod rescue;
pub mod service;
mod watch;

use marker::Marker;
use service::Beat;
use watch::{LastExit, WatchedWorker};

/// Tells a supervisor to die with the process that started it (`ringfort dev`).
pub const DIE_WITH: &str = "RINGFORT_DIE_WITH";

/// Bytes of the last crash's reason, so that the whole text fits into an alarm.
const FALL_BACK_REASON_BYTES: usize = 300;

/// Concurrent crash senders. Each ends by itself after a timeout.
const CRASH_SENDERS: usize = 8;

/// Runs workers until one ends cleanly or a restart cannot help, and returns the exit status.
/// Workers get `environment` in addition to that of this process.
pub async fn run(
    arguments: &[OsString],
    data: &Path,
    logs: &Logs,
    environment: &[(&str, String)],
) -> io::Result<u8> {
    let mut supervisor = Supervisor {
        arguments,
        environment,
        data,
        logs,
        signals: Signals::new()?,
        marker: Marker::of(data),
        crash_senders: Vec::new(),
        lives: Lives::default(),
        left: None,
        refused: None,
    };
    let _as_long_as_this_runs = Beat::begin();
    loop {
        let over = match supervisor.run_worker().await? {
            // The previous release may be able to read what this one takes for damage. That is too
            // little evidence to roll back the other machines.
            WorkerEnd::Over(code)
                if code == Exit::BadData.code()
                    && fall_back(data, "could not read its data", supervisor.last_reason()) =>
            {
                None
            }
            WorkerEnd::Over(code) => Some(code),
            WorkerEnd::Ended(Next::Again(pause)) => supervisor.rest(pause).await,
            WorkerEnd::Ended(Next::Rescue)
                if fall_back(data, CRASH_LOOP, supervisor.last_reason()) =>
            {
                None
            }
            WorkerEnd::Ended(Next::Rescue) => supervisor.rescue().await,
        };
        let over = over.or_else(|| {
            supervisor
                .has_fallen_back()
                .then_some(Exit::Switched.code())
        });
        if let Some(code) = over {
            if let Some(report) = supervisor.refused.take() {
                refused_start::deliver_report(data, report).await;
            }
            supervisor.await_crash_senders().await;
            return Ok(code);
        }
    }
}

enum WorkerEnd {
    /// The supervisor exits with this status.
    Over(u8),
    /// Another worker may do better.
    Ended(Next),
}

struct Supervisor<'a> {
    arguments: &'a [OsString],
    /// Additional variables for workers.
    environment: &'a [(&'a str, String)],
    data: &'a Path,
    /// The supervisor's log. The worker writes it to disk.
    logs: &'a Logs,
    signals: Signals,
    marker: Marker,
    crash_senders: Vec<Child>,
    lives: Lives,
    left: Option<LastExit>,
    /// The report of a worker that ended before it held the directory and has no successor.
    refused: Option<Report>,
}

impl Supervisor<'_> {
    /// Runs one worker to its end.
    async fn run_worker(&mut self) -> io::Result<WorkerEnd> {
        let mut watched = WatchedWorker::new(self.data);
        let mut worker = watched.start(|buffers| self.start(buffers))?;
        let (status, asked_to_stop) = self.until_end(&mut worker, &mut watched).await?;
        let code = final_code(status, asked_to_stop);
        let in_order = code
            .is_some_and(|code| [Exit::Ok, Exit::Switched].map(Exit::code).contains(&code))
            || asked_to_stop && is_told_to_stop(status);
        let life = match code {
            Some(code) => WorkerEnd::Over(code),
            None => WorkerEnd::Ended(self.next(&watched)),
        };
        if in_order {
            self.marker.remove();
        } else {
            tracing::error!(%status, "the worker ended");
            self.note_end(&mut watched, status, asked_to_stop, &life);
        }
        Ok(life)
    }

    fn start(&self, buffers: Vec<(&str, String)>) -> io::Result<Child> {
        let mut command = Command::new(program::own()?);
        command
            .args(self.arguments)
            .env(WORKER_OF, std::process::id().to_string())
            .kill_on_drop(true);
        // An idle node should use little memory (docs/internals/adr/0009-memory.md).
        command.envs([allocator::settings()]);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.envs(buffers);
        command.spawn()
    }

    fn next(&mut self, watched: &WatchedWorker) -> Next {
        match self
            .lives
            .ended(watched.lived(), WallTime::now().as_millis())
        {
            // Another process holds the directory and its addresses.
            Next::Rescue if !watched.holds() && self.is_in_use() => {
                Next::Again(rescue_rules::pause(self.lives.ends()))
            }
            next @ (Next::Again(_) | Next::Rescue) => next,
        }
    }

    /// Stores the report about an end, and has it sent to other nodes.
    fn note_end(
        &mut self,
        watched: &mut WatchedWorker,
        status: ExitStatus,
        asked_to_stop: bool,
        life: &WorkerEnd,
    ) {
        // Report a refused start only for the first worker, because peers know the cause of an end
        // that follows another. Do not report bad data: the identity may belong to another node.
        let is_first = self.left.is_none() && !watched.holds();
        let is_refused =
            is_first && matches!(life, WorkerEnd::Over(code) if *code != Exit::BadData.code());
        let may_write =
            watched.holds() || matches!(life, WorkerEnd::Ended(_)) && watched.may_write();
        let Some(mut report) = watched.report(status, asked_to_stop) else {
            return;
        };
        report.rescue = matches!(life, WorkerEnd::Ended(Next::Rescue)) && !may_fall_back(self.data);
        if is_refused {
            self.refused = Some(report.clone());
        }
        // Retries from the rescue console that fail as before would push out the reports of the
        // first failures.
        let known = self
            .left
            .take()
            .filter(|left| self.lives.ends() > RESCUE_AFTER_ENDS && left.is_of(&report));
        let mut left = match known {
            Some(left) => left.once_more(&report),
            // A report without a node could not be attributed.
            None => {
                let is_named = report.node != NodeId(0);
                watched.keep(report, may_write && is_named)
            }
        };
        if may_write {
            // A later start that found the marker would report the same end again.
            self.marker.remove();
            left.new
                .take()
                .iter()
                .for_each(|report| self.start_crash_sender(report));
        }
        self.left = Some(left);
    }

    fn last_reason(&self) -> &str {
        self.left
            .as_ref()
            .map_or("no report could be made", |left| &left.end.reason)
    }

    /// Includes a fall-back that an operator ordered in the rescue console. Only a launcher can
    /// start the other release.
    fn has_fallen_back(&self) -> bool {
        std::env::var_os(LAUNCHER_RELEASE).is_some()
            && Slots::read(self.data).has_left(release::own())
    }

    /// Pauses between two workers. Returns the exit status if a stop is requested.
    async fn rest(&mut self, pause: Duration) -> Option<u8> {
        let ends_in_a_row = self.lives.ends();
        tracing::error!(
            pause_ms = time::millis(pause),
            ends_in_a_row,
            "the worker is started again after a pause"
        );
        tokio::select! {
            () = tokio::time::sleep(pause) => None,
            _stop = self.signals.stop() => Some(Exit::Ok.code()),
        }
    }

    /// Waits for the worker's end. Also returns whether a stop was requested before it.
    async fn until_end(
        &mut self,
        worker: &mut Child,
        watched: &mut WatchedWorker,
    ) -> io::Result<(ExitStatus, bool)> {
        let mut asked_to_stop = false;
        let mut tick = tokio::time::interval(SUPERVISOR_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let signal = tokio::select! {
                biased;
                status = worker.wait() => return Ok((status?, asked_to_stop)),
                // A terminal signals both processes. The worker tolerates the second signal.
                signal = self.signals.next() => signal,
                _at = tick.tick() => {
                    self.crash_senders.retain_mut(|crash_sender| matches!(crash_sender.try_wait(), Ok(None)));
                    let pid = worker.id().unwrap_or(0);
                    let found = self.marker.note_holding(watched.holds(), pid, self.data);
                    found.iter().for_each(|report| self.start_crash_sender(report));
                    watched.pass_on(self.logs);
                    match watched.look(pid) {
                        Some(signal) => {
                            watched.hang().iter().for_each(|report| self.start_crash_sender(report));
                            signal
                        }
                        None => continue,
                    }
                }
            };
            asked_to_stop |= signal == Signal::TERM;
            let pid = worker
                .id()
                .and_then(|id| i32::try_from(id).ok())
                .and_then(Pid::from_raw);
            if let Some(pid) = pid {
                // It may have just ended, and `wait` reports that next.
                let _ended = rustix::process::kill_process(pid, signal);
            }
        }
    }

    /// Sends a report to other nodes. If no process can be started, the next worker delivers it,
    /// provided that it is on disk.
    fn start_crash_sender(&mut self, report: &Report) {
        if self.crash_senders.len() >= CRASH_SENDERS {
            return;
        }
        let parcel = flight::parcel(&report.encode());
        // A limit on file sizes also applies to shared memory.
        let parcel =
            parcel.or_else(|_limited| flight::piped(&classify::brief(report.clone()).encode()));
        let started = program::own().and_then(|binary| {
            Command::new(binary)
                .args(self.arguments)
                .env(crash_sender::CRASH_SENDER, report.id.as_str())
                .env(WORKER_OF, std::process::id().to_string())
                .stdin(parcel?)
                .kill_on_drop(true)
                .spawn()
        });
        match started {
            Ok(crash_sender) => self.crash_senders.push(crash_sender),
            Err(error) => {
                tracing::warn!(%error, "no crash sender could be started; the next worker delivers the report")
            }
        }
    }

    /// No worker follows, so give running crash senders time to finish.
    async fn await_crash_senders(&mut self) {
        let all = async {
            for crash_sender in &mut self.crash_senders {
                let _ended = crash_sender.wait().await;
            }
        };
        let _late = tokio::time::timeout(CRASH_SENDER_BUDGET, all).await;
    }
}

/// A full disk is not the release's fault.
fn may_fall_back(data: &Path) -> bool {
    slots::rollback_release(data).is_some()
        && !DataLocation {
            data: data.to_owned(),
            reserve: 0,
        }
        .lacks_room()
}

/// Makes the previous release the next one, if the way back is open. `what` says what the release
/// did, and `last` why its last start ended.
#[must_use]
pub fn fall_back(data: &Path, what: &str, last: &str) -> bool {
    if !may_fall_back(data) {
        return false;
    }
    match slots::fall_back(
        data,
        &format!(
            "it {what} ({})",
            crash::line(last.to_owned(), FALL_BACK_REASON_BYTES)
        ),
    ) {
        Ok(Some(previous)) => {
            tracing::error!(
                previous,
                last,
                "this release {what}; the previous one takes over"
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

/// Whether a restart may help after this exit status.
pub fn is_crash(status: ExitStatus) -> bool {
    final_code(status, false).is_none()
}

/// Whether a stop signal killed the process before it had installed its handler.
fn is_told_to_stop(status: ExitStatus) -> bool {
    use std::os::unix::process::ExitStatusExt;
    let asks = [Signal::TERM, Signal::INT].map(Signal::as_raw);
    status.signal().is_some_and(|signal| asks.contains(&signal))
}

/// The supervisor's exit status, or `None` if a new worker may do better.
fn final_code(status: ExitStatus, asked_to_stop: bool) -> Option<u8> {
    let code = status.code().and_then(Exit::from_code);
    match code {
        // A stop that arrives during a switch applies to all releases.
        Some(Exit::Switched) if asked_to_stop => Some(Exit::Ok.code()),
        // Wrong options, wrong rights, damaged data: the next start would find the same.
        Some(
            exit @ (Exit::Ok
            | Exit::Switched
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
        | None => asked_to_stop.then(|| code.unwrap_or(Exit::Internal).code()),
    }
}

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

    async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// The next signal, as it is forwarded.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
        }
    }
}

/// Makes a child die with the process that started it. Call it first. Returns false if that process
/// is already gone.
pub fn die_with(starter: u32) -> io::Result<bool> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let parent = rustix::process::getppid()
        .map(Pid::as_raw_nonzero)
        .map(std::num::NonZeroI32::get);
    Ok(parent == i32::try_from(starter).ok())
}
