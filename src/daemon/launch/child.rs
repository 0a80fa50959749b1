//! A child process handle that can be created from a pid alone. The launcher (the node's first
//! process) needs this to adopt its running child after it has replaced itself with a newer release
//! through `exec`.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions};
use tokio::signal::unix::{self, SignalKind};

/// How long the child may take to exit after SIGTERM, before it gets SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Child {
    pid: Pid,
    sigchld: unix::Signal,
}

impl Child {
    pub fn adopt(raw_pid: u32) -> io::Result<Self> {
        let pid = i32::try_from(raw_pid)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Self {
            pid,
            sigchld: unix::signal(SignalKind::child())?,
        })
    }

    pub fn pid(&self) -> u32 {
        self.pid.as_raw_pid().cast_unsigned()
    }

    /// Waits for the child's exit. This method is cancel safe. After it returns, the kernel may
    /// reuse the pid, so the handle must not be used again.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some((_, status)) =
                rustix::process::waitpid(Some(self.pid), WaitOptions::NOHANG)?
            {
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
            self.sigchld.recv().await;
        }
    }

    pub fn send_signal(&self, signal: Signal) {
        let _kill_result = rustix::process::kill_process(self.pid, signal);
    }

    pub async fn stop(&mut self) {
        self.send_signal(Signal::TERM);
        if tokio::time::timeout(STOP_TIMEOUT, self.wait())
            .await
            .is_err()
        {
            self.send_signal(Signal::KILL);
            let _exit_status = self.wait().await;
        }
    }
}
