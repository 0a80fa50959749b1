//! Supervises the rescue console. If the worker (the server process) fails at every start, the
//! console runs in its place and shows operators what went wrong. The supervisor stops the console
//! and retries the worker after a timeout, at an operator's request or on SIGHUP. Until then, it
//! restarts a failed console with the same backoff as a worker.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::process::Child;

use crate::rescue::{EXIT_RETRY, RESCUE_ENV_VAR};
use crate::supervisor::{Supervisor, send_signal};
use ringfort_base::exit::Exit;
use ringfort_base::limits::SUPERVISOR_TICK;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::rescue;
use ringfort_observe::rescue::RescueHandover;
use ringfort_store::data_dir;
use ringfort_store::data_dir::DataDirError;

/// How long the console runs before a worker is tried again. A longer time would delay recovery
/// from a transient cause, such as a full disk or a shortage of memory. A shorter time would too
/// often interrupt an operator who is using the console.
const WORKER_RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// How long the console may take to stop. It holds nothing that must be saved.
const RESCUE_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Why the rescue console has exited.
enum RescueExit {
    /// A stop was requested.
    Stopped,
    /// A worker should be started again.
    Retry,
    Failed(ExitStatus),
}

impl Supervisor<'_> {
    /// Runs the rescue console until it is time to retry the worker. Returns the supervisor's exit
    /// code if a stop is requested meanwhile.
    pub(super) async fn run_rescue_console(&mut self) -> Option<u8> {
        let early_exit_count = self.early_exits.count();
        tracing::error!(
            ends_in_a_row = early_exit_count,
            "the worker fails at every start: its rescue console is served in its place"
        );

        let retry_at = time::mono() + WORKER_RETRY_INTERVAL;
        let mut console_failure_count = 0;
        loop {
            let exit = match self.start_rescue(retry_at) {
                Ok(mut child) => self.wait_for_rescue_exit(&mut child, retry_at).await,
                Err(error) => Err(error),
            };
            match exit {
                Ok(RescueExit::Stopped) => return Some(Exit::Ok.code()),
                Ok(RescueExit::Retry) => return None,
                Ok(RescueExit::Failed(status)) => {
                    tracing::error!(%status, "the rescue console exited, and is restarted")
                }
                Err(error) => {
                    tracing::error!(%error, "the rescue console could not be started; it is tried again")
                }
            }

            let pause = rescue::restart_pause(console_failure_count);
            console_failure_count += 1;
            if let Some(exit_code) = self.pause(pause).await {
                return Some(exit_code);
            }
            if time::mono() >= retry_at && !self.is_data_dir_locked() {
                return None;
            }
        }
    }

    fn start_rescue(&self, retry_at: Instant) -> std::io::Result<Child> {
        let remaining_ms = time::millis(retry_at.saturating_duration_since(time::mono()));
        let handover = RescueHandover {
            early_exit_count: self.early_exits.count(),
            first_exit_ms: self.early_exits.first_exit_ms(),
            next_start_ms: WallTime::now().as_millis().saturating_add(remaining_ms),
            last_exit: self
                .last_exit
                .as_ref()
                .map(|last_exit| last_exit.details.clone()),
        };

        self.child_command()?
            .envs(
                self.extra_env_vars
                    .iter()
                    .map(|(name, value)| (name, value)),
            )
            .env(RESCUE_ENV_VAR, handover.encode())
            .spawn()
    }

    /// Waits until the console exits. Stops the console on a signal, or once `retry_at` has passed
    /// and the data directory is unlocked.
    async fn wait_for_rescue_exit(
        &mut self,
        child: &mut Child,
        retry_at: Instant,
    ) -> std::io::Result<RescueExit> {
        let mut tick = tokio::time::interval(SUPERVISOR_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    let status = status?;
                    let is_retry = status.code() == Some(i32::from(EXIT_RETRY.code()));
                    return Ok(if is_retry { RescueExit::Retry } else { RescueExit::Failed(status) });
                }
                signal = self.signals.next() => {
                    terminate(child).await;
                    // SIGHUP means that the configuration may have changed, so retry the worker.
                    return Ok(if signal == Signal::HUP { RescueExit::Retry } else { RescueExit::Stopped });
                }
                _tick_time = tick.tick() => {
                    self.reap_crash_senders();

                    // A worker cannot start while the data directory is locked. Another process may
                    // have locked the directory to examine or repair the data.
                    if time::mono() >= retry_at && !self.is_data_dir_locked() {
                        tracing::info!("a worker is tried again");
                        terminate(child).await;
                        return Ok(RescueExit::Retry);
                    }
                }
            }
        }
    }

    pub(super) fn is_data_dir_locked(&self) -> bool {
        matches!(
            data_dir::lock(self.data_dir),
            Err(DataDirError::InUse { .. })
        )
    }
}

/// Sends SIGTERM, and kills the child if it does not end in time.
async fn terminate(child: &mut Child) {
    send_signal(child, Signal::TERM);

    if tokio::time::timeout(RESCUE_STOP_TIMEOUT, child.wait())
        .await
        .is_err()
    {
        let _kill_result = child.kill().await;
    }
}
