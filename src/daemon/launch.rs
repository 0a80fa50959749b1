//! The launcher is the first process of `ringfort run`. At the start and after each upgrade, it
//! chooses which release to run: this program (`ProgramChoice::Installed`), or a release that an
//! upgrade has stored.
//!
//! A release runs as two processes: a worker, and a supervisor that restarts the worker after a
//! crash. For its own release, the launcher acts as the supervisor. For any other release, it
//! spawns that release's supervisor as a child process.
//!
//! A new release starts on probation: it must pass a series of health checks. The launcher runs
//! them, so that a release never validates itself. If the probation fails or the new supervisor
//! keeps crashing, the launcher rolls back to the previous release. Once a rollback is no longer
//! possible, the launcher replaces itself with the new release through `exec` ([`takeover`]).

use std::ffi::OsString;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use futures_util::FutureExt;
use rustix::process::Signal;

use ringfort_admin::update::machine::LAUNCHER_RELEASE_VAR;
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
use ringfort_http::handover::HandoverSocketPair;
use ringfort_observe::rescue::{EarlyExitCounter, RestartDecision};
use ringfort_proto::control::update::CRASH_LOOP_PHRASE;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::slots::{ProgramChoice, Slots, Trial};
use ringfort_store::{data_dir, slots};

mod child;
mod output;
mod probation;
pub mod takeover;

use child::Child;
use output::StderrTail;
use takeover::LauncherState;

/// The environment variable with the launcher's pid. The launcher sets it when it starts a
/// supervisor.
pub const LAUNCHER_PID_ENV: &str = "RINGFORT_LAUNCHED_BY";
/// How often the launcher checks whether a newer release should take over as the launcher. A
/// release takes over once it can no longer be rolled back.
const TAKEOVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many times the launcher tries to write the [`Slots`] file, which records the release to run.
/// A slot is the directory in which an upgrade stores a release.
const SLOT_WRITE_ATTEMPTS: u32 = 60;
const SLOT_WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the launcher does after a release has ended.
enum RunOutcome {
    /// The launcher exits with this status.
    Finished(u8),
    /// The launcher chooses a release again, and starts it.
    ChooseRelease,
}

struct Launcher {
    data_dir: PathBuf,
    control_socket: PathBuf,
    log_filter: String,
    arguments: Vec<OsString>,
    /// The value of `handover::SOCKET_PAIR_ENV` for child processes. It identifies the socket pair
    /// over which a worker process passes its listening sockets to the next worker.
    handover_env_value: Option<String>,
    signals: Signals,
    /// A release whose program cannot be executed.
    unusable_release: Option<String>,
    /// A release that could not take over as the launcher.
    failed_takeover_release: Option<String>,
    /// The recent crashes of a release that has passed its probation, to detect a crash loop.
    crash_history: EarlyExitCounter,
}

/// Fails with [`Exit::Denied`] if another user owns the data directory. Call this function before
/// [`run`], which executes programs from that directory.
pub fn check_data_dir_owner(data_dir: &Path) -> Result<(), Failure> {
    // Create the directory now, so that no other user can create it after the check. Errors other
    // than a wrong owner are ignored: the worker process will hit them too, and write a crash
    // report.
    let check_result = if data_dir::create_private_dir(data_dir).is_ok() {
        data_dir::verify_and_restrict(data_dir)
    } else {
        data_dir::refuse_root_in_foreign_dir(data_dir)
    };
    match check_result {
        Err(error @ DataDirError::WrongOwner { .. }) => Err(Failure::new(Exit::Denied, error)),
        Ok(()) | Err(DataDirError::InUse { .. } | DataDirError::Io { .. }) => Ok(()),
    }
}

/// Runs the chosen release, and chooses again after an upgrade, a rollback or a crash. Returns the
/// exit status when the service ends.
pub async fn run(arguments: Vec<OsString>, config: &Config, logs: &Logs) -> io::Result<u8> {
    takeover::remove_stale_record(&config.data_dir());

    let socket_pair = HandoverSocketPair::new();
    let state = LauncherState {
        pid: std::process::id(),
        data_dir: config.data_dir().into(),
        control_socket: config.control_socket().into(),
        log_filter: config.log_filter().to_owned(),
        supervisor_pid: None,
        stderr_fd: None,
    };
    Launcher::new(
        arguments,
        state,
        socket_pair.as_ref().map(HandoverSocketPair::env_value),
    )?
    .run(logs)
    .await
}

/// Like [`run`], but for a takeover: the previous launcher has replaced itself with this program
/// through `exec`, and has passed on its `state`.
pub async fn resume(arguments: Vec<OsString>, state: LauncherState, logs: &Logs) -> io::Result<u8> {
    let (supervisor_pid, stderr_fd) = (state.supervisor_pid, state.stderr_fd);
    let mut launcher = Launcher::new(
        arguments,
        state,
        std::env::var(handover::SOCKET_PAIR_ENV).ok(),
    )?;
    tracing::info!(
        release = release::own(),
        "the launcher of this release has taken over"
    );

    if let Some(pid) = supervisor_pid {
        let outcome = launcher
            .monitor_release(
                Child::adopt(pid)?,
                StderrTail::adopt(stderr_fd)?,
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
        handover_env_value: Option<String>,
    ) -> io::Result<Self> {
        Ok(Self {
            data_dir: state.data_dir.into(),
            control_socket: state.control_socket.into(),
            log_filter: state.log_filter,
            arguments,
            handover_env_value,
            signals: Signals::new()?,
            unusable_release: None,
            failed_takeover_release: None,
            crash_history: EarlyExitCounter::default(),
        })
    }

    async fn run(mut self, logs: &Logs) -> io::Result<u8> {
        loop {
            if let Some(release) = self.successor_release() {
                self.exec_new_launcher(release, None);
            }

            let outcome = match self.choose_release() {
                ProgramChoice::Installed => {
                    let exit_status = supervisor::run(
                        &self.arguments,
                        &self.data_dir,
                        logs,
                        &self.handover_env_vars(),
                    )
                    .await?;
                    if exit_status == Exit::SwitchingRelease.code() {
                        RunOutcome::ChooseRelease
                    } else {
                        RunOutcome::Finished(exit_status)
                    }
                }
                ProgramChoice::Slot(release) => self.run_release(&release, None).await?,
                ProgramChoice::Trial(trial) => {
                    self.run_release(&trial.release, Some(&trial)).await?
                }
            };
            if let Some(code) = self.exit_code_after(&outcome) {
                return Ok(code);
            }
        }
    }

    /// Returns the launcher's exit status, or `None` if the launcher should choose a release again.
    fn exit_code_after(&mut self, outcome: &RunOutcome) -> Option<u8> {
        match outcome {
            RunOutcome::Finished(code) => Some(*code),
            // A stop signal may have arrived while no release was running.
            RunOutcome::ChooseRelease => self.is_stop_requested().then_some(Exit::Ok.code()),
        }
    }

    /// Returns the newer release that should take over as the launcher. A release whose takeover
    /// has already failed is not returned again.
    fn successor_release(&self) -> Option<String> {
        takeover::newer_settled_release(&self.data_dir)
            .filter(|release| self.failed_takeover_release.as_ref() != Some(release))
    }

    /// Replaces this process with the launcher of `release`. The new launcher adopts
    /// `running_supervisor`, if there is one. Returns only on failure.
    fn exec_new_launcher(
        &mut self,
        release: String,
        running_supervisor: Option<(&Child, &StderrTail)>,
    ) {
        let try_exec = || -> io::Result<io::Error> {
            if running_supervisor.is_none() {
                takeover::check_program_runs(&self.data_dir, &release)?;
            }

            let stderr_fd = running_supervisor
                .map(|(_, stderr_tail)| stderr_tail.inheritable_fd())
                .transpose()?
                .flatten();
            let state = LauncherState {
                pid: std::process::id(),
                data_dir: self.data_dir.clone().into(),
                control_socket: self.control_socket.clone().into(),
                log_filter: self.log_filter.clone(),
                supervisor_pid: running_supervisor.map(|(child, _)| child.pid()),
                stderr_fd: stderr_fd.as_ref().map(AsRawFd::as_raw_fd),
            };

            let mut environment = self.handover_env_vars();
            environment.push(state.to_env_var()?);
            Ok(takeover::become_launcher(
                &self.data_dir,
                &release,
                &self.arguments,
                &environment,
            ))
        };

        let (Ok(error) | Err(error)) = try_exec();
        tracing::error!(%error, release, "the launcher of this release cannot take over");
        self.failed_takeover_release = Some(release);
    }

    /// Chooses the release to start.
    ///
    /// A release on probation (a `Trial`) may start only a limited number of times, so each start
    /// is counted in the `Slots` file. If the count cannot be written, the previous release is
    /// chosen instead.
    fn choose_release(&self) -> ProgramChoice {
        let mut slots = Slots::read(&self.data_dir);
        let stored_slots = slots.clone();
        let mut choice = slots.choose(release::own());
        if slots != stored_slots
            && let Err(error) = slots.write(&self.data_dir)
        {
            tracing::error!(%error, "cannot record the trial of the new release; the previous one starts");
            slots.trial = None;
            choice = slots.choose(release::own());
        }

        match &choice {
            ProgramChoice::Slot(release) if self.is_unusable(release) => {
                tracing::error!(
                    release,
                    "the program of this release cannot be started; using the installed one"
                );
                ProgramChoice::Installed
            }
            ProgramChoice::Installed | ProgramChoice::Slot(_) | ProgramChoice::Trial(_) => choice,
        }
    }

    fn is_unusable(&self, release: &String) -> bool {
        self.unusable_release.as_ref() == Some(release)
            || !slots::program_path(&self.data_dir, release).exists()
    }

    fn is_stop_requested(&mut self) -> bool {
        while let Some(signal) = self.signals.next().now_or_never() {
            if signal == Signal::TERM {
                return true;
            }
        }
        false
    }

    fn handover_env_vars(&self) -> Vec<(&'static str, String)> {
        self.handover_env_value
            .iter()
            .map(|env_value| (handover::SOCKET_PAIR_ENV, env_value.clone()))
            .collect()
    }

    /// Starts a release as a child process, and waits until it exits.
    async fn run_release(
        &mut self,
        release: &str,
        trial: Option<&Trial>,
    ) -> io::Result<RunOutcome> {
        tracing::info!(
            release,
            "starting the release that this machine was updated to"
        );
        let mut command = Command::new(slots::program_path(&self.data_dir, release));
        command
            .args(&self.arguments)
            .envs(self.handover_env_vars())
            .env(LAUNCHER_RELEASE_VAR, release::own());
        // The new supervisor must send keep-alives to systemd's watchdog, because the launcher does
        // so only during the probation. Remove `WATCHDOG_PID`: it names the launcher, and would
        // stop the supervisor from sending them.
        command
            .env(LAUNCHER_PID_ENV, std::process::id().to_string())
            .env_remove("WATCHDOG_PID");
        let stderr_tail = StderrTail::capture(&mut command);

        let spawn_result = command.spawn();
        // The command holds this process's write end of the stderr pipe. Close it, so that the
        // reader can reach EOF.
        drop(command);
        match spawn_result {
            Ok(child) => {
                self.monitor_release(Child::adopt(child.id())?, stderr_tail, release, trial)
                    .await
            }
            Err(error) => {
                self.unusable_release = Some(release.to_owned());
                Ok(self.abandon_release(&format!("its program cannot be started: {error}")))
            }
        }
    }

    /// Waits until a running release exits, and forwards signals to it. If the release is on
    /// probation (`trial` is set), also runs the probation checks.
    async fn monitor_release(
        &mut self,
        mut child: Child,
        mut stderr_tail: StderrTail,
        release: &str,
        trial: Option<&Trial>,
    ) -> io::Result<RunOutcome> {
        let started_at = time::mono();
        let mut watchdog_keepalives = trial.and_then(|_trial| SystemdWatchdog::start_keepalives());
        let is_newer_than_launcher = release::is_newer(release, release::own());

        let client = Client::for_socket(self.control_socket.clone());
        let mut probation_checks = std::pin::pin!(probation::run(&client, trial));
        let mut is_probation_over = trial.is_none();
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    let status = status?;
                    let uptime = started_at.elapsed();
                    stderr_tail.wait_for_eof().await;
                    if is_probation_over && !supervisor::is_crash(status) {
                        let code = exit_code(status);
                        self.crash_history = EarlyExitCounter::default();
                        return Ok(if code == Exit::SwitchingRelease.code() { RunOutcome::ChooseRelease } else { RunOutcome::Finished(code) });
                    }

                    let reason = stderr_tail.report_crash(&self.data_dir, release, status, uptime);
                    if !is_probation_over {
                        return Ok(self.abandon_release(&format!("it ended by itself ({reason})")));
                    }
                    return Ok(self.handle_crash(status, uptime, &reason).await);
                }
                signal = self.signals.next() => {
                    child.send_signal(signal);
                    if signal == Signal::TERM {
                        // A release on probation has a limited number of starts. A requested stop
                        // is not a failure, so do not count this start.
                        if !is_probation_over {
                            let decrement_starts = |trial: &mut Trial| trial.starts -= 1;
                            self.update_slots(|slots| slots.trial.iter_mut().for_each(decrement_starts)).await;
                        }
                        let code = exit_code(child.wait().await?);
                        stderr_tail.wait_for_eof().await;
                        return Ok(RunOutcome::Finished(code));
                    }
                }
                probation_result = &mut probation_checks, if !is_probation_over => {
                    is_probation_over = true;
                    drop(watchdog_keepalives.take());
                    if let Err(error) = probation_result {
                        child.stop().await;
                        return Ok(self.abandon_release(&error.to_string()));
                    }
                    tracing::info!("the new release has proved itself");
                    self.update_slots(Slots::approve).await;
                }
                () = tokio::time::sleep(TAKEOVER_CHECK_INTERVAL), if is_newer_than_launcher && is_probation_over => {
                    if let Some(successor) = self.successor_release().filter(|successor| successor == release) {
                        self.exec_new_launcher(successor, Some((&child, &stderr_tail)));
                    }
                }
            }
        }
    }

    /// Handles the crash of a release's supervisor. Normally the release restarts after a delay. In
    /// a crash loop, the launcher rolls back to the previous release, or exits if no rollback is
    /// allowed.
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
            RestartDecision::RestartAfter(delay) => tokio::time::sleep(delay).await,
            RestartDecision::Rescue
                if supervisor::try_roll_back(&self.data_dir, CRASH_LOOP_PHRASE, reason) =>
            {
                self.crash_history = EarlyExitCounter::default()
            }
            RestartDecision::Rescue => return RunOutcome::Finished(exit_code(status)),
        }
        RunOutcome::ChooseRelease
    }

    /// Records that the release has failed its probation or cannot be executed, so that the
    /// previous release starts next.
    fn abandon_release(&self, reason: &str) -> RunOutcome {
        tracing::error!(
            reason,
            "the release is given up; the one before it starts again"
        );
        let mut slots = Slots::read(&self.data_dir);
        slots.fail_trial(reason);
        if let Err(error) = slots.write(&self.data_dir) {
            tracing::error!(%error, "cannot record the failure; the release may be tried once more");
        }
        RunOutcome::ChooseRelease
    }

    /// Applies `change` to the [`Slots`] file. Retries a failed write, because the disk may be full
    /// only temporarily.
    async fn update_slots(&self, change: impl Fn(&mut Slots)) {
        for _attempt in 0..SLOT_WRITE_ATTEMPTS {
            let mut slots = Slots::read(&self.data_dir);
            change(&mut slots);
            match slots.write(&self.data_dir) {
                Ok(()) => return,
                Err(error) => tracing::error!(%error, "cannot record which release runs"),
            }
            tokio::time::sleep(SLOT_WRITE_RETRY_DELAY).await;
        }
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(Exit::Internal.code())
}
