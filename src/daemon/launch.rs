//! The launcher of `ringfort run` chooses the release: this program, or one that an update installed. It chooses again
//! when another release takes over. It also runs the probation (the health checks after a new release's first start),
//! so that a new release never validates itself, and it starts the previous release when the new one keeps crashing
//! together with its supervisor.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::FutureExt;
use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

use ringfort_admin::update::machine::INSTALLED;
use ringfort_base::exit::Exit;
use ringfort_base::release;
use ringfort_base::time::{self, WallTime};
use ringfort_cli::client::{Client, Target};
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_diagnostics::logs::Logs;
use ringfort_diagnostics::supervisor;
use ringfort_diagnostics::supervisor::Signals;
use ringfort_diagnostics::supervisor::service::Beat;
use ringfort_http::handover;
use ringfort_http::handover::Pair;
use ringfort_observe::rescue::{Lives, Next};
use ringfort_proto::legacy::CRASH_LOOP;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::slots::{Choice, Slots, Trial};
use ringfort_store::{data_dir, slots};

mod output;
mod probation;

use output::StderrTail;

/// The environment variable with the launcher's pid. It is set for a supervisor that the launcher has started.
pub const LAUNCHER_PID_ENV: &str = "RINGFORT_LAUNCHED_BY";
/// How long an abandoned release may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the launcher tries to persist which release runs.
const SLOT_WRITE_TRIES: u32 = 60;
const SLOT_WRITE_PAUSE: Duration = Duration::from_secs(1);

enum Outcome {
    /// The launcher exits with this status.
    Finished(u8),
    /// Another release is to start.
    Next,
}

struct Launcher {
    data: PathBuf,
    client: Client,
    arguments: Vec<OsString>,
    /// Inherited by every process started from here, to hand over the listeners.
    pair: Option<Pair>,
    signals: Signals,
    /// A release whose program cannot be executed.
    unusable: Option<String>,
    /// The recent crashes of a release that has passed its probation, to detect a crash loop.
    crash_history: Lives,
}

/// Refuses another user's data directory with [`Exit::Denied`]. Call it before [`run`], which starts programs from
/// there.
pub fn check_owner(data: &Path) -> Result<(), Failure> {
    // Create it now, so that nobody else can after the check. The worker reports other errors, with a crash report.
    let checked = if data_dir::make(data).is_ok() { data_dir::claim(data) } else { data_dir::refuse_root(data) };
    match checked {
        Err(error @ DataDirError::NotOurs { .. }) => Err(Failure::new(Exit::Denied, error.to_string())),
        Ok(()) | Err(DataDirError::InUse { .. } | DataDirError::Io { .. }) => Ok(()),
    }
}

/// Runs one release after another, until one exits and is neither restarted nor replaced. Returns the exit status.
pub async fn run(arguments: Vec<OsString>, config: &Config, logs: &Logs) -> io::Result<u8> {
    let client = Client::new(Target::Socket(config.control_socket()), None);
    let mut launcher = Launcher {
        data: config.data(),
        client,
        arguments,
        pair: Pair::new(),
        signals: Signals::new()?,
        unusable: None,
        crash_history: Lives::default(),
    };

    loop {
        let end = match launcher.choose_release() {
            Choice::Installed => {
                let environment = launcher.environment();
                let code = supervisor::run(&launcher.arguments, &launcher.data, logs, &environment).await?;
                if code == Exit::Switched.code() { Outcome::Next } else { Outcome::Finished(code) }
            }
            Choice::Slot(release) => launcher.run_release(&release, None).await?,
            Choice::Trial(trial) => launcher.run_release(&trial.release, Some(&trial)).await?,
        };
        match end {
            Outcome::Finished(code) => return Ok(code),
            // A stop signal may have arrived while nothing was waiting for one.
            Outcome::Next if launcher.stop_requested() => return Ok(Exit::Ok.code()),
            Outcome::Next => {}
        }
    }
}

impl Launcher {
    /// Chooses the release to start. A release on probation is chosen only if its start can be recorded on disk.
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
                tracing::error!(release, "the program of this release cannot be started; using the installed one");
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
        self.pair.iter().map(|pair| (handover::LISTENERS, pair.names())).collect()
    }

    /// Runs one release to its end.
    async fn run_release(&mut self, release: &str, trial: Option<&Trial>) -> io::Result<Outcome> {
        tracing::info!(release, "starting the release that this machine was updated to");
        let mut command = Command::new(slots::program(&self.data, release));
        command.args(&self.arguments).envs(self.environment()).env(INSTALLED, release::own());
        // The new supervisor notifies systemd's watchdog. During the probation this process does so too.
        command.env(LAUNCHER_PID_ENV, std::process::id().to_string()).env_remove("WATCHDOG_PID").kill_on_drop(true);
        let mut beat = trial.and_then(|_trial| Beat::begin());
        let mut output = StderrTail::capture(&mut command);

        let began = time::mono();
        let started = command.spawn();
        // Close this process's writing end of the pipe, which the command holds, so that the reader can reach EOF.
        drop(command);
        let mut child = match started {
            Ok(child) => child,
            Err(error) => {
                self.unusable = Some(release.to_owned());
                return Ok(self.abandon_release(&format!("its program cannot be started: {error}")));
            }
        };

        let client = self.client.clone();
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
                        self.crash_history = Lives::default();
                        return Ok(if code == Exit::Switched.code() { Outcome::Next } else { Outcome::Finished(code) });
                    }

                    let reason = output.report_crash(&self.data, release, status, uptime);
                    if !is_probation_over {
                        return Ok(self.abandon_release(&format!("it ended by itself ({reason})")));
                    }
                    return Ok(self.handle_crash(status, uptime, &reason).await);
                }
                signal = self.signals.next() => {
                    send_signal(&child, signal);
                    if signal == Signal::TERM {
                        // A requested stop is no failure, so this start does not count against the release.
                        if !is_probation_over {
                            let uncount_start = |trial: &mut Trial| trial.starts -= 1;
                            self.update_slots(|slots| slots.trial.iter_mut().for_each(uncount_start)).await;
                        }
                        let code = exit_code(child.wait().await?);
                        output.wait_for_eof().await;
                        return Ok(Outcome::Finished(code));
                    }
                }
                verdict = &mut probation_result, if !is_probation_over => {
                    is_probation_over = true;
                    drop(beat.take());
                    if let Err(reason) = verdict {
                        stop(&mut child).await;
                        return Ok(self.abandon_release(&reason));
                    }
                    tracing::info!("the new release has proved itself");
                    self.update_slots(Slots::approve).await;
                }
            }
        }
    }

    /// Restarts a release that died with its supervisor. After a crash loop the previous release starts, if that is
    /// allowed.
    async fn handle_crash(&mut self, status: ExitStatus, uptime: Duration, reason: &str) -> Outcome {
        tracing::error!(reason, "the release ended together with its supervisor");
        match self.crash_history.ended(uptime, WallTime::now().as_millis()) {
            Next::Again(pause) => tokio::time::sleep(pause).await,
            Next::Rescue if supervisor::fall_back(&self.data, CRASH_LOOP, reason) => {
                self.crash_history = Lives::default()
            }
            Next::Rescue => return Outcome::Finished(exit_code(status)),
        }
        Outcome::Next
    }

    /// Records that the release has failed its probation or cannot be executed, so that another one starts next.
    fn abandon_release(&self, reason: &str) -> Outcome {
        tracing::error!(reason, "the release is given up; the one before it starts again");
        let mut slots = Slots::read(&self.data);
        slots.give_up(reason);
        if let Err(error) = slots.write(&self.data) {
            tracing::error!(%error, "cannot record the failure; the release may be tried once more");
        }
        Outcome::Next
    }

    /// Changes and persists the record of which release runs. Retries for a while, because space may be freed on a full
    /// disk.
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

async fn stop(child: &mut Child) {
    send_signal(child, Signal::TERM);
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        let _gone = child.kill().await;
    }
}

fn send_signal(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // The child may have just exited.
        let _ended = rustix::process::kill_process(pid, signal);
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(Exit::Internal.code())
}
