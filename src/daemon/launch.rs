//! The launcher of `ringfort run` chooses the release: this program, or one that an update
//! installed. It chooses again when another release takes over. It also runs the probation (the
//! health checks after a new release's first start), so that a new release never validates itself,
//! and it starts the previous release when the new one keeps crashing together with its supervisor.
//! When a rollback is no longer possible, the new release becomes the launcher ([`takeover`]).

use std::ffi::OsString;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use futures_util::FutureExt;
use rustix::process::Signal;

use ringfort_admin::update::machine::LAUNCHER_RELEASE;
use ringfort_base::exit::Exit;
use ringfort_base::release;
use ringfort_base::time::{self, WallTime};
use ringfort_cli::client::Client;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_diagnostics::logs::Logs;
use ringfort_diagnostics::supervisor;
use ringfort_diagnostics::supervisor::Signals;
use ringfort_diagnostics::supervisor::service::SystemdWatchdog;
use ringfort_http::handover;
use ringfort_http::handover::Pair;
use ringfort_observe::rescue::{EarlyExits, RestartDecision};
use ringfort_proto::control::update::CRASH_LOOP;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::slots::{Choice, Slots, Trial};
use ringfort_store::{data_dir, slots};

mod child;
mod output;
mod probation;
pub mod takeover;

use child::Child;
use output::StderrTail;
use takeover::LauncherState;

/// The environment variable with the launcher's pid. It is set for a supervisor that the launcher
/// has started.
pub const LAUNCHER_PID_ENV: &str = "RINGFORT_LAUNCHED_BY";
/// How often the launcher checks whether a newer release that it runs has settled.
const TAKEOVER_CHECK: Duration = Duration::from_secs(1);
/// How often the launcher tries to persist which release runs.
const SLOT_WRITE_TRIES: u32 = 60;
const SLOT_WRITE_PAUSE: Duration = Duration::from_secs(1);

/// What the launcher does after a release has ended.
enum RunOutcome {
    /// The launcher exits with this status.
    Finished(u8),
    /// Another release is to start.
    RestartDecision,
}

struct Launcher {
    data: PathBuf,
    socket: PathBuf,
    log: String,
    arguments: Vec<OsString>,
    /// Names the socket pair through which workers hand over the listeners. Every process started
    /// here inherits it.
    listeners: Option<String>,
    signals: Signals,
    /// A release whose program cannot be executed.
    unusable: Option<String>,
    /// A release that could not take over as the launcher.
    failed_takeover: Option<String>,
    /// The recent crashes of a release that has passed its probation, to detect a crash loop.
    crash_history: EarlyExits,
}

/// Refuses another user's data directory with [`Exit::Denied`]. Call it before [`run`], which
/// starts programs from there.
pub fn check_owner(data: &Path) -> Result<(), Failure> {
    // Create it now, so that nobody else can after the check. The worker reports other errors, with
    // a crash report.
    let checked = if data_dir::make(data).is_ok() {
        data_dir::claim(data)
    } else {
        data_dir::refuse_root(data)
    };
    match checked {
        Err(error @ DataDirError::NotOurs { .. }) => Err(Failure::new(Exit::Denied, error)),
        Ok(()) | Err(DataDirError::InUse { .. } | DataDirError::Io { .. }) => Ok(()),
    }
}

/// Runs one release after another, until one exits and is neither restarted nor replaced. Returns
/// the exit status.
pub async fn run(arguments: Vec<OsString>, config: &Config, logs: &Logs) -> io::Result<u8> {
    takeover::remove_stale_record(&config.data());

    let pair = Pair::new();
    let state = LauncherState {
        pid: std::process::id(),
        data: config.data().into(),
        socket: config.control_socket().into(),
        log: config.log().to_owned(),
        supervisor: None,
        output: None,
    };
    Launcher::new(arguments, state, pair.as_ref().map(Pair::names))?
        .run(logs)
        .await
}

/// Like [`run`], but continues the work of an earlier release's launcher in the same process.
pub async fn resume(arguments: Vec<OsString>, state: LauncherState, logs: &Logs) -> io::Result<u8> {
    let (supervisor, output) = (state.supervisor, state.output);
    let mut launcher = Launcher::new(arguments, state, std::env::var(handover::LISTENERS).ok())?;
    tracing::info!(
        release = release::own(),
        "the launcher of this release has taken over"
    );

    if let Some(pid) = supervisor {
        let outcome = launcher
            .watch(
                Child::adopt(pid)?,
                StderrTail::adopt(output)?,
                release::own(),
                None,
            )
            .await?;
        if let Some(code) = launcher.exit_code_after(&outcome) {
            return Ok(code);
        }
    }
    launcher.run(logs).await
}

impl Launcher {
    fn new(
        arguments: Vec<OsString>,
        state: LauncherState,
        listeners: Option<String>,
    ) -> io::Result<Self> {
        Ok(Self {
            data: state.data.into(),
            socket: state.socket.into(),
            log: state.log,
            arguments,
            listeners,
            signals: Signals::new()?,
            unusable: None,
            failed_takeover: None,
            crash_history: EarlyExits::default(),
        })
    }

    async fn run(mut self, logs: &Logs) -> io::Result<u8> {
        loop {
            if let Some(release) = self.successor() {
                self.hand_over(release, None);
            }

            let outcome = match self.choose_release() {
                Choice::Installed => {
                    let code =
                        supervisor::run(&self.arguments, &self.data, logs, &self.environment())
                            .await?;
                    if code == Exit::Switched.code() {
                        RunOutcome::RestartDecision
                    } else {
                        RunOutcome::Finished(code)
                    }
                }
                Choice::Slot(release) => self.run_release(&release, None).await?,
                Choice::Trial(trial) => self.run_release(&trial.release, Some(&trial)).await?,
            };
            if let Some(code) = self.exit_code_after(&outcome) {
                return Ok(code);
            }
        }
    }

    /// Returns the launcher's exit status, or `None` if another release is to start.
    fn exit_code_after(&mut self, outcome: &RunOutcome) -> Option<u8> {
        match outcome {
            RunOutcome::Finished(code) => Some(*code),
            // A stop signal may have arrived while nothing was waiting for one.
            RunOutcome::RestartDecision => self.stop_requested().then_some(Exit::Ok.code()),
        }
    }

    /// The release that is due to take over as the launcher.
    fn successor(&self) -> Option<String> {
        takeover::newer_launcher(&self.data)
            .filter(|release| self.failed_takeover.as_ref() != Some(release))
    }

    /// Replaces this process by the launcher of `release`, which adopts the running supervisor.
    /// Returns only if that fails.
    fn hand_over(&mut self, release: String, running: Option<(&Child, &StderrTail)>) {
        let execute = || -> io::Result<io::Error> {
            if running.is_none() {
                takeover::probe(&self.data, &release)?;
            }

            let pipe = running
                .map(|(_, output)| output.inheritable())
                .transpose()?
                .flatten();
            let state = LauncherState {
                pid: std::process::id(),
                data: self.data.clone().into(),
                socket: self.socket.clone().into(),
                log: self.log.clone(),
                supervisor: running.map(|(child, _)| child.id()),
                output: pipe.as_ref().map(AsRawFd::as_raw_fd),
            };

            let mut environment = self.environment();
            environment.push(state.variable()?);
            Ok(takeover::become_launcher(
                &self.data,
                &release,
                &self.arguments,
                &environment,
            ))
        };

        let (Ok(error) | Err(error)) = execute();
        tracing::error!(%error, release, "the launcher of this release cannot take over");
        self.failed_takeover = Some(release);
    }

    /// Chooses the release to start. A release on probation is chosen only if its start can be
    /// recorded on disk.
    fn choose_release(&self) -> Choice {
        let mut slots = Slots::read(&self.data);
        let before = slots.clone();
        let mut choice = slots.choose(release::own());
        if slots != before
            && let Err(error) = slots.write(&self.data)
        {
            tracing::error!(%error, "cannot record the trial of the new release; the previous one starts");
            slots.trial = None;
            choice = slots.choose(release::own());
        }

        match &choice {
            Choice::Slot(release) if self.is_unusable(release) => {
                tracing::error!(
                    release,
                    "the program of this release cannot be started; using the installed one"
                );
                Choice::Installed
            }
            Choice::Installed | Choice::Slot(_) | Choice::Trial(_) => choice,
        }
    }

    fn is_unusable(&self, release: &String) -> bool {
        self.unusable.as_ref() == Some(release) || !slots::program(&self.data, release).exists()
    }

    fn stop_requested(&mut self) -> bool {
        while let Some(signal) = self.signals.next().now_or_never() {
            if signal == Signal::TERM {
                return true;
            }
        }
        false
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        self.listeners
            .iter()
            .map(|names| (handover::LISTENERS, names.clone()))
            .collect()
    }

    /// Runs one release to its end.
    async fn run_release(
        &mut self,
        release: &str,
        trial: Option<&Trial>,
    ) -> io::Result<RunOutcome> {
        tracing::info!(
            release,
            "starting the release that this machine was updated to"
        );
        let mut command = Command::new(slots::program(&self.data, release));
        command
            .args(&self.arguments)
            .envs(self.environment())
            .env(LAUNCHER_RELEASE, release::own());
        // The new supervisor notifies systemd's watchdog. During the probation this process does so
        // too.
        command
            .env(LAUNCHER_PID_ENV, std::process::id().to_string())
            .env_remove("WATCHDOG_PID");
        let output = StderrTail::capture(&mut command);

        let started = command.spawn();
        // Close this process's writing end of the pipe, which the command holds, so that the reader
        // can reach EOF.
        drop(command);
        match started {
            Ok(child) => {
                self.watch(Child::adopt(child.id())?, output, release, trial)
                    .await
            }
            Err(error) => {
                self.unusable = Some(release.to_owned());
                Ok(self.abandon_release(&format!("its program cannot be started: {error}")))
            }
        }
    }

    /// Tests a running release if it is on probation, and waits for its end.
    async fn watch(
        &mut self,
        mut child: Child,
        mut output: StderrTail,
        release: &str,
        trial: Option<&Trial>,
    ) -> io::Result<RunOutcome> {
        let began = time::mono();
        let mut beat = trial.and_then(|_trial| SystemdWatchdog::start_feeding());
        let is_newer = release::is_newer(release, release::own());

        let client = Client::for_socket(self.socket.clone());
        let mut probation_result = std::pin::pin!(probation::run(&client, trial));
        let mut is_probation_over = trial.is_none();
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    let status = status?;
                    let uptime = began.elapsed();
                    output.wait_for_eof().await;
                    if is_probation_over && !supervisor::is_crash(status) {
                        let code = exit_code(status);
                        self.crash_history = EarlyExits::default();
                        return Ok(if code == Exit::Switched.code() { RunOutcome::RestartDecision } else { RunOutcome::Finished(code) });
                    }

                    let reason = output.report_crash(&self.data, release, status, uptime);
                    if !is_probation_over {
                        return Ok(self.abandon_release(&format!("it ended by itself ({reason})")));
                    }
                    return Ok(self.handle_crash(status, uptime, &reason).await);
                }
                signal = self.signals.next() => {
                    child.signal(signal);
                    if signal == Signal::TERM {
                        // A requested stop is no failure, so this start does not count against the
                        // release.
                        if !is_probation_over {
                            let uncount_start = |trial: &mut Trial| trial.starts -= 1;
                            self.update_slots(|slots| slots.trial.iter_mut().for_each(uncount_start)).await;
                        }
                        let code = exit_code(child.wait().await?);
                        output.wait_for_eof().await;
                        return Ok(RunOutcome::Finished(code));
                    }
                }
                verdict = &mut probation_result, if !is_probation_over => {
                    is_probation_over = true;
                    drop(beat.take());
                    if let Err(error) = verdict {
                        child.stop().await;
                        return Ok(self.abandon_release(&error.to_string()));
                    }
                    tracing::info!("the new release has proved itself");
                    self.update_slots(Slots::approve).await;
                }
                () = tokio::time::sleep(TAKEOVER_CHECK), if is_newer && is_probation_over => {
                    if let Some(settled) = self.successor().filter(|settled| settled == release) {
                        self.hand_over(settled, Some((&child, &output)));
                    }
                }
            }
        }
    }

    /// Restarts a release that died with its supervisor. After a crash loop the previous release
    /// starts, if that is allowed.
    async fn handle_crash(
        &mut self,
        status: ExitStatus,
        uptime: Duration,
        reason: &str,
    ) -> RunOutcome {
        tracing::error!(reason, "the release ended together with its supervisor");
        match self
            .crash_history
            .record_exit(uptime, WallTime::now().as_millis())
        {
            RestartDecision::Again(pause) => tokio::time::sleep(pause).await,
            RestartDecision::Rescue if supervisor::fall_back(&self.data, CRASH_LOOP, reason) => {
                self.crash_history = EarlyExits::default()
            }
            RestartDecision::Rescue => return RunOutcome::Finished(exit_code(status)),
        }
        RunOutcome::RestartDecision
    }

    /// Records that the release has failed its probation or cannot be executed, so that another one
    /// starts next.
    fn abandon_release(&self, reason: &str) -> RunOutcome {
        tracing::error!(
            reason,
            "the release is given up; the one before it starts again"
        );
        let mut slots = Slots::read(&self.data);
        slots.give_up(reason);
        if let Err(error) = slots.write(&self.data) {
            tracing::error!(%error, "cannot record the failure; the release may be tried once more");
        }
        RunOutcome::RestartDecision
    }

    /// Changes and persists the record of which release runs. Retries for a while, because space
    /// may be freed on a full disk.
    async fn update_slots(&self, change: impl Fn(&mut Slots)) {
        for _try in 0..SLOT_WRITE_TRIES {
            let mut slots = Slots::read(&self.data);
            change(&mut slots);
            match slots.write(&self.data) {
                Ok(()) => return,
                Err(error) => tracing::error!(%error, "cannot record which release runs"),
            }
            tokio::time::sleep(SLOT_WRITE_PAUSE).await;
        }
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(Exit::Internal.code())
}
