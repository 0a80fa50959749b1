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
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(10);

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

/// Reaps the children that have ended. Calls `on_exit` for each. Returns whether any child is left.
pub(super) fn reap(mut on_exit: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => on_exit(pid, status),
            Ok(None) => return true,
            Err(errno) => return errno != Errno::CHILD,
        }
    }
}

/// Sends `signal` to this process's group, and to each descendant outside that group. No process
/// gets the signal twice.
pub(super) fn signal_all(signal: Signal) {
    // List the processes before sending any signal. A descendant may react to the signal by
    // starting a cleanup process, which must not be signalled.
    let processes = list_descendants().unwrap_or_default();
    let current_group = rustix::process::getpgrp();

    let _kill_result = rustix::process::kill_process_group(current_group, signal);
    for process in processes
        .iter()
        .filter(|process| process.process_group != current_group.as_raw_nonzero().get())
    {
        let _kill_result = rustix::process::kill_process(process.pid, signal);
    }
}

/// Kills all descendants. Repeats until the kernel reports that no child is left, because a process
/// may fork during a pass. Fails if any are left after `KILL_TIMEOUT`.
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

        sleep(KILL_RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Lists the descendants of this process, parents before children. When killed in this order, a
/// shell dies before it can react to the death of its child.
fn list_descendants() -> io::Result<Vec<Process>> {
    let current_pid = rustix::process::getpid();
    if !fs::read_link("/proc/self")
        .is_ok_and(|link| link.as_os_str() == current_pid.to_string().as_str())
    {
        return Err(io::Error::other(
            "/proc is not mounted for this PID namespace",
        ));
    }

    let mut children_by_parent: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| read_process(&entry))
    {
        children_by_parent
            .entry(process.parent_pid)
            .or_default()
            .push(process);
    }

    let mut descendants = Vec::new();
    let mut unvisited_pids = vec![current_pid];
    while let Some(parent) = unvisited_pids.pop() {
        let direct_children = children_by_parent
            .remove(&parent.as_raw_nonzero().get())
            .unwrap_or_default();
        unvisited_pids.extend(direct_children.iter().map(|process| process.pid));
        descendants.extend(direct_children);
    }
    Ok(descendants)
}

fn read_process(entry: &fs::DirEntry) -> Option<Process> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
    let stat = fs::read(entry.path().join("stat")).ok()?;

    // Skip the process name, which may contain any bytes. The next fields are the state, the
    // parent's ID and the process group; see proc(5).
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
    Some(Process {
        pid,
        parent_pid: fields.next()?.parse().ok()?,
        process_group: fields.next()?.parse().ok()?,
    })
}
