//! Supervises the rescue console, a child that replaces a worker that failed at every start. The
//! console ends when a worker is to be tried again: after a timeout, on an operator's order, or at
//! SIGHUP. A console that fails restarts with the same pauses as a worker, and cannot prevent the
//! next attempt.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

use crate::rescue::{AGAIN, RESCUE};
use crate::supervisor::Supervisor;
use ringfort_base::exit::Exit;
use ringfort_base::limits::SUPERVISOR_TICK;
use ringfort_base::program;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::rescue;
use ringfort_observe::rescue::RescueHandover;
use ringfort_runtime::program::WORKER_OF;
use ringfort_store::data_dir;
use ringfort_store::data_dir::DataDirError;

/// How long the console runs before a worker is tried again. A transient cause, such as a full disk
/// or a shortage of memory, is noticed soon, and an operator is not interrupted on every page.
const RESCUE_RETRY: Duration = Duration::from_secs(300);
/// How long the console may take to stop. It holds nothing that must be saved.
const RESCUE_STOP: Duration = Duration::from_secs(3);

enum End {
    /// A stop was requested.
    Stopped,
    /// A worker is to be tried.
    Try,
    Failed(ExitStatus),
}

impl Supervisor<'_> {
    /// Serves the rescue console until a worker is to be tried again. Returns the exit status if a
    /// stop is requested.
    pub(super) async fn rescue(&mut self) -> Option<u8> {
        let ends_in_a_row = self.lives.ends();
        tracing::error!(
            ends_in_a_row,
            "the worker fails at every start: its rescue console is served in its place"
        );
        let until = time::mono() + RESCUE_RETRY;
        let mut failed = 0;
        loop {
            let end = match self.start_rescue(until) {
                Ok(mut child) => self.until_rescue_ends(&mut child, until).await,
                Err(error) => Err(error),
            };
            match end {
                Ok(End::Stopped) => return Some(Exit::Ok.code()),
                Ok(End::Try) => return None,
                Ok(End::Failed(status)) => {
                    tracing::error!(%status, "the rescue console ended; it is begun again")
                }
                Err(error) => {
                    tracing::error!(%error, "the rescue console could not be started; it is tried again")
                }
            }
            let pause = rescue::pause(failed);
            failed += 1;
            if let Some(code) = self.rest_in_rescue(pause).await {
                return Some(code);
            }
            if time::mono() >= until && !self.is_in_use() {
                return None;
            }
        }
    }

    async fn rest_in_rescue(&mut self, pause: Duration) -> Option<u8> {
        tokio::select! {
            () = tokio::time::sleep(pause) => None,
            _stop = self.signals.stop() => Some(Exit::Ok.code()),
        }
    }

    fn start_rescue(&self, until: Instant) -> std::io::Result<Child> {
        let left_ms = time::millis(until.saturating_duration_since(time::mono()));
        let told = RescueHandover {
            ends: self.lives.ends(),
            since_ms: self.lives.since_ms(),
            next_ms: WallTime::now().as_millis().saturating_add(left_ms),
            last: self.left.as_ref().map(|left| left.end.clone()),
        };
        Command::new(program::own()?)
            .args(self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .env(RESCUE, told.encode())
            .env(WORKER_OF, std::process::id().to_string())
            .kill_on_drop(true)
            .spawn()
    }

    async fn until_rescue_ends(
        &mut self,
        child: &mut Child,
        until: Instant,
    ) -> std::io::Result<End> {
        let mut tick = tokio::time::interval(SUPERVISOR_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    let status = status?;
                    let wants_a_try = status.code() == Some(i32::from(AGAIN.code()));
                    return Ok(if wants_a_try { End::Try } else { End::Failed(status) });
                }
                signal = self.signals.next() => {
                    stop(child).await;
                    // The configuration may have changed at SIGHUP, so try a worker.
                    return Ok(if signal == Signal::HUP { End::Try } else { End::Stopped });
                }
                _at = tick.tick() => {
                    self.crash_senders.retain_mut(|crash_sender| matches!(crash_sender.try_wait(), Ok(None)));
                    // No worker could take the directory while somebody examines or repairs it.
                    if time::mono() >= until && !self.is_in_use() {
                        tracing::info!("a worker is tried again");
                        stop(child).await;
                        return Ok(End::Try);
                    }
                }
            }
        }
    }

    pub(super) fn is_in_use(&self) -> bool {
        matches!(data_dir::lock(self.data), Err(DataDirError::InUse { .. }))
    }
}

/// Sends SIGTERM, and kills the child if it does not end in time.
async fn stop(child: &mut Child) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // It may have just ended.
        let _ended = rustix::process::kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(RESCUE_STOP, child.wait())
        .await
        .is_err()
    {
        let _ended = child.kill().await;
    }
}
