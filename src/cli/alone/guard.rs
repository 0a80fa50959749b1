//! The *guard* is a process between `ringfort alone` and its command. It ensures that the command
//! and its descendants end with the lease, which is this machine's right to run the command. It
//! adopts the command's orphans, so that none escapes.
//!
//! - When the lease ends, the guard kills its descendants, even if `alone` is suspended.
//! - If `alone` is killed, its socket to the guard closes, and the guard kills its descendants.
//! - If the guard is killed, `alone` kills the descendants.
//! - If both are killed at once, the kernel kills the command, but its descendants survive.
//!
//! This file is `alone`'s side of the socket; [`process`] is the guard's.

use std::ffi::OsString;
use std::io;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustix::process::{Pid, Signal};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::tail::OutputTail;
use crate::alone::descendants;
use ringfort_base::limits::TASK_POLL_INTERVAL;
use ringfort_base::program;
use ringfort_base::time::BootTime;

pub(super) mod process;

/// `alone` runs its own executable as two helper processes, and this environment variable tells
/// them apart. For the guard, the value is [`GUARD_ROLE`]. For the guard's child, which will `exec`
/// the command, the value is the guard's process ID.
const ROLE_VARIABLE: &str = "RINGFORT_ALONE_ROLE";
const GUARD_ROLE: &str = "guard";

/// A message from `alone` to the guard.
#[derive(Serialize, Deserialize)]
enum GuardRequest {
    /// Starts the command. The command line is sent here and not in the guard's arguments, so that
    /// `pkill -f COMMAND` does not match the guard. `fence` is the lease's fencing token, and
    /// `until_ms` is the lease's end in [`BootTime`] milliseconds.
    Start {
        command: Vec<OsString>,
        fence: u64,
        until_ms: u64,
    },
    /// Moves the end of the lease to `until_ms`.
    Extend { until_ms: u64 },
    /// Sends the signal with this number to all of the guard's descendants.
    SignalAll(i32),
    /// Sends the signal with this number to the command only.
    SignalCommand(i32),
}

/// A message from the guard to `alone`. The events occur in this order.
#[derive(Serialize, Deserialize)]
enum GuardEvent {
    /// The guard has installed its signal handlers, so signals meant for the command no longer kill
    /// the guard.
    Ready,
    CommandEnded {
        wait_status: i32,
    },
    /// The command and all its descendants have ended.
    AllEnded,
}

/// A socket that carries one JSON message per line.
struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.0
            .get_mut()
            .write_all((serde_json::to_string(message)? + "\n").as_bytes())
            .await
    }

    /// Returns `None` when the other side is gone. Cancelling the future loses no message.
    async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

pub(super) struct Guard {
    /// The guard process, which leads the command's process group. The group's ID is the guard's
    /// process ID, which another process may reuse once the guard is reaped. So `kill` signals the
    /// group before it reaps the guard.
    process: Child,
    channel: Channel,
    lease_end: BootTime,
    /// Whether the guard is the only child of `alone`. Only then may `alone` kill all its own
    /// descendants. For example, after the shell command `logger & exec ringfort alone`, `logger`
    /// is also a child of `alone`, and must not be killed.
    is_only_child: bool,
}

impl Guard {
    pub(super) async fn spawn(task_name: &str) -> io::Result<(Self, OutputTail)> {
        // `reap` returns whether this process still has any child.
        let is_only_child = !descendants::reap(|_, _| ());
        if is_only_child {
            descendants::adopt_orphans()?;
        }

        let (parent_socket, guard_socket) = std::os::unix::net::UnixStream::pair()?;
        send_stdin(&parent_socket)?;
        let mut guard_command = command_for_role(task_name, GUARD_ROLE)?;
        let output_tail = OutputTail::attach(&mut guard_command)?;
        let process = Command::from(guard_command)
            .arg("(guard)")
            .process_group(0)
            .stdin(OwnedFd::from(guard_socket))
            .spawn()?;

        let mut channel = Channel::new(parent_socket)?;
        channel
            .receive::<GuardEvent>()
            .await
            .ok_or(io::ErrorKind::BrokenPipe)?;

        Ok((
            Self {
                process,
                channel,
                lease_end: BootTime::ZERO,
                is_only_child,
            },
            output_tail,
        ))
    }

    /// Returns the deadline at which the guard kills its descendants.
    pub(super) fn deadline(&self) -> BootTime {
        self.lease_end
    }

    pub(super) async fn start(
        &mut self,
        command: Vec<OsString>,
        fencing_token: u64,
        lease_end: BootTime,
    ) -> io::Result<()> {
        self.lease_end = lease_end;
        self.channel
            .send(&GuardRequest::Start {
                command,
                fence: fencing_token,
                until_ms: lease_end.as_millis(),
            })
            .await
    }

    pub(super) async fn extend(&mut self, lease_end: BootTime) -> io::Result<()> {
        if lease_end > self.lease_end {
            self.send_request(GuardRequest::Extend {
                until_ms: lease_end.as_millis(),
            })
            .await?;
            self.lease_end = lease_end;
        }
        Ok(())
    }

    pub(super) async fn signal_all(&mut self, signal: Signal) {
        let _signal_result = self
            .send_request(GuardRequest::SignalAll(signal.as_raw()))
            .await;
    }

    pub(super) async fn signal_command(&mut self, signal: Signal) {
        let _signal_result = self
            .send_request(GuardRequest::SignalCommand(signal.as_raw()))
            .await;
    }

    /// Sends a request with a timeout, because a suspended guard must not block `alone`.
    async fn send_request(&mut self, request: GuardRequest) -> io::Result<()> {
        timeout(TASK_POLL_INTERVAL, self.channel.send(&request)).await?
    }

    /// Waits until the command ends, and returns its exit status.
    pub(super) async fn await_command_exit(&mut self) -> ExitStatus {
        ExitStatus::from_raw(match self.channel.receive().await {
            Some(GuardEvent::CommandEnded { wait_status }) => wait_status,
            // The guard is gone, so the kernel has killed the command.
            Some(GuardEvent::Ready | GuardEvent::AllEnded) | None => Signal::KILL.as_raw(),
        })
    }

    /// Waits until the command's descendants have ended or the lease is over. Call this after the
    /// command has ended.
    pub(super) async fn await_descendants(&mut self) {
        while BootTime::now() < self.lease_end
            && timeout(TASK_POLL_INTERVAL / 2, self.channel.receive::<GuardEvent>())
                .await
                .is_err()
        {}
    }

    /// Makes the guard kill its descendants now, even if the guard was suspended by SIGSTOP.
    pub(super) async fn abort(&mut self) {
        let _shutdown_result = self.channel.0.get_mut().shutdown().await;
        let _signal_result = self
            .pid()
            .map(|guard_pid| rustix::process::kill_process(guard_pid, Signal::CONT));
    }

    /// Kills the guard and all its descendants, and waits until they have ended.
    pub(super) async fn kill(mut self) {
        self.abort().await;
        while self.channel.receive::<GuardEvent>().await.is_some() {}

        // Kill the process group too, in case the guard was killed before it could kill its
        // descendants.
        let _signal_result = self
            .pid()
            .map(|group_id| rustix::process::kill_process_group(group_id, Signal::KILL));
        let _wait_result = self.process.wait().await;

        if self.is_only_child {
            // Ignore the error: the guard has already reported any process that cannot be killed.
            let _kill_result = descendants::kill_all().await;
        }
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.process.id()?).ok()?)
    }
}

/// Sends this process's standard input to the guard as a file descriptor. The command cannot simply
/// inherit that input, because the guard's standard input is the socket.
fn send_stdin(socket: impl AsFd) -> io::Result<()> {
    let stdin = io::stdin();
    let descriptors = [stdin.as_fd()];
    let mut ancillary_storage = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut ancillary_storage);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));

    rustix::net::sendmsg(
        socket,
        &[IoSlice::new(&[0])],
        &mut ancillary,
        SendFlags::empty(),
    )?;
    Ok(())
}

/// Prepares a copy of this program that runs in the given role.
fn command_for_role(task_name: &str, role: &str) -> io::Result<std::process::Command> {
    let mut command = std::process::Command::new(program::executable_path()?);
    command
        .args(["alone", task_name, "--"])
        .env(ROLE_VARIABLE, role);
    Ok(command)
}
