//! The two helper processes of `ringfort alone`, which both run the `ringfort` executable. The
//! first helper is the guard: it kills the user's command when this machine's lease (its right to
//! run the command) ends. The guard starts the second helper, which calls `exec` to become the
//! command.

use std::io;
use std::io::{IoSliceMut, IsTerminal};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::{Pid, Signal};
use tokio::signal::unix;
use tokio::time::sleep;

use crate::alone::guard::{
    Channel, GUARD_ROLE, GuardEvent, GuardRequest, ROLE_VARIABLE, command_for_role,
};
use crate::alone::{AloneArguments, Signals, descendants};
use crate::output;
use ringfort_base::limits::TASK_POLL_INTERVAL;
use ringfort_base::time::BootTime;
use ringfort_diagnostics::supervisor;

/// If [`ROLE_VARIABLE`] marks this process as a helper, runs that helper and returns its exit
/// status. Returns `None` in the process that the user started.
pub(in crate::alone) async fn run_role(arguments: &AloneArguments) -> io::Result<Option<u8>> {
    let Ok(role) = std::env::var(ROLE_VARIABLE) else {
        return Ok(None);
    };

    if role == GUARD_ROLE {
        let result = run_guard(&arguments.name).await;
        if let Err(error) = descendants::kill_all().await {
            output::error(format_args!("a part of the command may still run: {error}"));
            rustix::process::kill_process_group(rustix::process::getpid(), Signal::KILL)?;
        }
        return result.map(|()| Some(0));
    }

    let is_guard_alive = supervisor::die_with_parent(role.parse().map_err(io::Error::other)?)?;
    if !is_guard_alive {
        return Ok(Some(0));
    }
    let Some((program, program_arguments)) = arguments.command.split_first() else {
        return Ok(Some(0));
    };

    let error = Command::new(program)
        .args(program_arguments)
        .env_remove(ROLE_VARIABLE)
        .exec();
    output::error(format_args!("{}: {error}", program.display()));
    // As in a shell, 127 means "not found" and 126 means "cannot be executed".
    Ok(Some(if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    }))
}

/// Runs the guard, which starts the command when the parent process (`alone`) requests it. Returns
/// when the lease is over or `alone` is gone.
async fn run_guard(task_name: &str) -> io::Result<()> {
    let _ignored_signals = Signals::listen()?;
    let sigchld = unix::signal(unix::SignalKind::child())?;
    descendants::adopt_orphans()?;

    let command_stdin = receive_stdin()?;
    let mut channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    channel.send(&GuardEvent::Ready).await?;

    if let Some(GuardRequest::Start {
        command,
        fence,
        until_ms,
    }) = channel.receive().await
        && let lease_end = BootTime::from_millis(until_ms)
        && BootTime::now() < lease_end
    {
        let guard_pid = std::process::id().to_string();
        let child = command_for_role(task_name, &guard_pid)?
            .args(command)
            .env("RINGFORT_FENCE", fence.to_string())
            .stdin(command_stdin)
            .spawn()?;
        supervise(channel, sigchld, Pid::from_child(&child), lease_end).await;
    }
    Ok(())
}

async fn supervise(
    mut channel: Channel,
    mut sigchld: unix::Signal,
    command_pid: Pid,
    mut lease_end: BootTime,
) {
    let mut command_pid = Some(command_pid);
    while BootTime::now() < lease_end {
        tokio::select! {
            request = channel.receive() => match request {
                Some(GuardRequest::Extend { until_ms }) => lease_end = BootTime::from_millis(until_ms),
                Some(GuardRequest::SignalAll(signal_number)) => {
                    if let Some(signal) = Signal::from_named_raw(signal_number) {
                        descendants::signal_all(signal);
                    }
                }
                Some(GuardRequest::SignalCommand(signal_number)) => {
                    let target = command_pid.zip(Signal::from_named_raw(signal_number));
                    let _kill_result = target.map(|(pid, signal)| rustix::process::kill_process(pid, signal));
                }
                Some(GuardRequest::Start { .. }) | None => return,
            },
            _ = sigchld.recv() => {}
            // Poll the clock, because timers pause during system suspend but the lease does not.
            () = sleep(TASK_POLL_INTERVAL / 2) => {}
        }

        for event in reap(&mut command_pid) {
            let _send_result = channel.send(&event).await;
        }
    }
}

/// Reaps ended children, and returns the events to send to `alone`. Clears `command_pid` once the
/// command has ended, because another process may reuse that ID.
fn reap(command_pid: &mut Option<Pid>) -> Vec<GuardEvent> {
    let mut events = Vec::new();
    let mut has_reaped = false;
    let has_children = descendants::reap(|pid, status| {
        has_reaped = true;
        if command_pid
            .take_if(|command_pid| *command_pid == pid)
            .is_some()
        {
            events.push(GuardEvent::CommandEnded {
                wait_status: status.as_raw(),
            });
        }
    });

    if has_reaped && !has_children {
        events.push(GuardEvent::AllEnded);
    }
    events
}

/// Receives the standard input of `alone` as a file descriptor. It becomes the command's standard
/// input.
fn receive_stdin() -> io::Result<Stdio> {
    let mut ancillary_storage = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut ancillary_storage);
    rustix::net::recvmsg(
        io::stdin(),
        &mut [IoSliceMut::new(&mut [0])],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next() else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };

    // If the input is a terminal, give the command `/dev/null` instead. The command runs in a
    // background process group, and the kernel suspends such a group when it reads from the
    // terminal.
    Ok(descriptors
        .find(|input| !input.is_terminal())
        .map_or_else(Stdio::null, Stdio::from))
}
