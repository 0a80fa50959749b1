//! The processes below `ringfort alone`. The *guard* leads the process group of the command, reads the end of the lease from a
//! pipe, and kills the group at that time or when the pipe closes. So the command and its children end in time also when
//! `alone` is killed or stopped. Where both are killed, the kernel still kills the command.

use std::io;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::base::limits::TASK_POLL;
use crate::base::{program, time};
use crate::cli::alone::{AloneArguments, Signals};
use crate::cli::output;
use crate::node::diagnostics::supervisor;

/// Says what a copy of this program is: [`GUARD`], or the id of the process that it becomes the command for.
const ROLE: &str = "RINGFORT_ALONE_ROLE";
const GUARD: &str = "guard";

pub(super) struct Guard {
    /// Not waited for before the group is killed, so the group's id cannot go to another process.
    process: Child,
    until_ms: u64,
}

impl Guard {
    pub(super) async fn spawn(arguments: &AloneArguments) -> io::Result<Self> {
        let mut command = copy(arguments, GUARD)?;
        let mut process =
            command.arg("(guard)").process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        // From this byte on it outlives the signals that are meant for the command.
        process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_u8().await?;
        Ok(Self { process, until_ms: 0 })
    }

    /// When the guard kills the group.
    pub(super) fn until_ms(&self) -> u64 {
        self.until_ms
    }

    pub(super) async fn extend(&mut self, until_ms: u64) -> io::Result<()> {
        if until_ms > self.until_ms {
            let pipe = self.process.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
            timeout(TASK_POLL, pipe.write_all(format!("{until_ms}\n").as_bytes())).await??;
            self.until_ms = until_ms;
        }
        Ok(())
    }

    pub(super) fn spawn_command(&self, arguments: &AloneArguments, fence: u64) -> io::Result<Child> {
        let group = pid(&self.process).ok_or(io::ErrorKind::NotFound)?;
        // The kernel stops a background group that reads from the terminal.
        let input = if io::stdin().is_terminal() { Stdio::null() } else { Stdio::inherit() };
        let mut command = copy(arguments, &std::process::id().to_string())?;
        command.args(&arguments.command).env("RINGFORT_FENCE", fence.to_string());
        command.process_group(group.as_raw_nonzero().get()).stdin(input).spawn()
    }

    /// Whether the lease lasts and a process other than the guard still runs in the group.
    pub(super) fn has_followers(&self) -> bool {
        let group = pid(&self.process);
        let follows = |entry: std::fs::DirEntry| {
            let process = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|it| Some(*it) != group)?;
            let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
            // Behind the name come the state, the parent and the group (proc(5)); Z is a process that has ended.
            let mut fields = stat.rsplit_once(") ")?.1.split(' ');
            (fields.next()? != "Z" && fields.nth(1)? == group?.to_string()).then_some(())
        };
        time::since_boot_ms() < self.until_ms
            && std::fs::read_dir("/proc").into_iter().flatten().flatten().find_map(follows).is_some()
    }

    pub(super) fn signal_group(&self, signal: Signal) {
        let _gone = pid(&self.process).map(|group| rustix::process::kill_process_group(group, signal));
    }

    pub(super) async fn kill(mut self) {
        self.signal_group(Signal::KILL);
        let _gone = self.process.wait().await;
    }
}

pub(super) fn signal_process(process: &Child, signal: Signal) {
    let _gone = pid(process).map(|pid| rustix::process::kill_process(pid, signal));
}

fn pid(process: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(process.id()?).ok()?)
}

fn copy(arguments: &AloneArguments, role: &str) -> io::Result<Command> {
    let mut command = Command::new(program::own()?);
    command.args(["alone", &arguments.name, "--"]).env(ROLE, role);
    Ok(command)
}

/// Does the work of a copy and returns its exit status; none in the process that the user started.
pub(super) async fn run_role(arguments: &AloneArguments) -> io::Result<Option<u8>> {
    let Ok(role) = std::env::var(ROLE) else { return Ok(None) };
    if role == GUARD {
        let _ended = watch().await;
        rustix::process::kill_process_group(rustix::process::getpid(), Signal::KILL)?;
        return Ok(Some(0));
    }
    let has_parent = supervisor::die_with(role.parse().map_err(io::Error::other)?)?;
    let Some((program, rest)) = arguments.command.split_first().filter(|_| has_parent) else { return Ok(Some(0)) };
    let error = std::process::Command::new(program).args(rest).env_remove(ROLE).exec();
    output::error(format_args!("{}: {error}", program.display()));
    // As a shell has it.
    Ok(Some(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }))
}

/// Returns when the lease is over or `alone` is gone.
async fn watch() -> io::Result<()> {
    let _ignored = Signals::listen()?;
    let pipe = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut lines = BufReader::new(pipe).lines();
    output::raw(b"\n")?;
    let parse = |line: Option<String>| line.and_then(|line| line.parse::<u64>().ok()).unwrap_or(0);
    let mut until_ms = parse(lines.next_line().await?);
    while time::since_boot_ms() < until_ms {
        if let Ok(line) = timeout(TASK_POLL / 2, lines.next_line()).await {
            until_ms = parse(line?);
        }
    }
    Ok(())
}
