//! Finds, signals and reaps all descendants of this process, whatever their process group or
//! session.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use tokio::time::sleep;

use ringfort_base::time;

/// How long to wait for killed processes to exit. A process that belongs to another user or hangs
/// in the kernel may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_INTERVAL: Duration = Duration::from_millis(10);

struct Process {
    pid: Pid,
    parent_pid: i32,
    process_group: i32,
}

/// Makes this process a subreaper: it adopts orphaned descendants, so that a daemon cannot escape.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(
        rustix::process::getpid(),
    ))?)
}

/// Reaps the children that have ended. Returns whether any child is left.
pub(super) fn reap(mut on_end: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => on_end(pid, status),
            Ok(None) => return true,
            Err(errno) => return errno != Errno::CHILD,
        }
    }
}

/// Sends a signal once to the caller's process group and to each descendant outside it.
pub(super) fn signal_all(signal: Signal) {
    // List the processes before signalling, to spare any process that a signal handler starts for
    // its cleanup.
    let processes = list_descendants().unwrap_or_default();
    let process_group = rustix::process::getpgrp();

    let _kill_result = rustix::process::kill_process_group(process_group, signal);
    for process in processes
        .iter()
        .filter(|process| process.process_group != process_group.as_raw_nonzero().get())
    {
        let _kill_result = rustix::process::kill_process(process.pid, signal);
    }
}

/// Kills descendants until the kernel reports that no child is left: one pass would miss a process
/// that forks meanwhile.
pub(super) async fn kill_all() -> io::Result<()> {
    let started_at = time::mono();
    while reap(|_, _| ()) {
        let processes = list_descendants()?;
        for process in &processes {
            let _kill_result = rustix::process::kill_process(process.pid, Signal::KILL);
        }

        if started_at.elapsed() > KILL_TIMEOUT {
            let pids: Vec<_> = processes
                .iter()
                .map(|process| process.pid.to_string())
                .collect();
            return Err(io::Error::other(format!(
                "SIGKILL did not end process {}",
                pids.join(", ")
            )));
        }

        sleep(KILL_INTERVAL).await;
    }
    Ok(())
}

/// Lists the descendants of this process. Parents come before their children, so that a shell is
/// dead before it can react to the death of its child.
fn list_descendants() -> io::Result<Vec<Process>> {
    let own_pid = rustix::process::getpid();
    if !fs::read_link("/proc/self")
        .is_ok_and(|link| link.as_os_str() == own_pid.to_string().as_str())
    {
        return Err(io::Error::other(
            "/proc is not mounted for this PID namespace",
        ));
    }

    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| read_process(&entry))
    {
        children
            .entry(process.parent_pid)
            .or_default()
            .push(process);
    }

    let mut descendants = Vec::new();
    let mut parents = vec![own_pid];
    while let Some(parent) = parents.pop() {
        let direct_children = children
            .remove(&parent.as_raw_nonzero().get())
            .unwrap_or_default();
        parents.extend(direct_children.iter().map(|process| process.pid));
        descendants.extend(direct_children);
    }
    Ok(descendants)
}

fn read_process(entry: &fs::DirEntry) -> Option<Process> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
    let stat = fs::read(entry.path().join("stat")).ok()?;

    // Skip the process name, which may contain any bytes. The state, the parent and the process
    // group follow it (proc(5)).
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
    Some(Process {
        pid,
        parent_pid: fields.next()?.parse().ok()?,
        process_group: fields.next()?.parse().ok()?,
    })
}
