//! A child process that is known only by its pid, so that a launcher can adopt the child of the one
//! that it has replaced.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions};
use tokio::signal::unix::{self, SignalKind};

/// How long an abandoned release may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Child {
    pid: Pid,
    exits: unix::Signal,
}

impl Child {
    pub fn adopt(id: u32) -> io::Result<Self> {
        let pid = i32::try_from(id)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Self {
            pid,
            exits: unix::signal(SignalKind::child())?,
        })
    }

    pub fn id(&self) -> u32 {
        self.pid.as_raw_pid().cast_unsigned()
    }

    /// Waits for the child's exit. It is cancel safe. After it has returned, the pid may belong to
    /// another process.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some((_, status)) =
                rustix::process::waitpid(Some(self.pid), WaitOptions::NOHANG)?
            {
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
            self.exits.recv().await;
        }
    }

    pub fn signal(&self, signal: Signal) {
        let _just_exited = rustix::process::kill_process(self.pid, signal);
    }

    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        if tokio::time::timeout(STOP_TIMEOUT, self.wait())
            .await
            .is_err()
        {
            self.signal(Signal::KILL);
            let _gone = self.wait().await;
        }
    }
}
