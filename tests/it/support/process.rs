//! Inspects processes through `/proc`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Pid;

use crate::support::Node;

/// The most memory that the worker ever held, in MiB.
pub async fn peak_mib(node: &Node) -> u64 {
    let pid = node.status().await["worker_pid"].clone();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        / 1024
}

/// Whether a process is there and not merely waiting to be reaped.
pub fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat"))
        .unwrap_or_default();
    stat.rsplit(") ")
        .next()
        .is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['Z', 'X']))
}

/// Returns the user and system time that all threads of a process have used so far.
pub fn cpu_time(pid: u64) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();

    // `utime` and `stime` are fields 14 and 15 of proc_pid_stat(5), in ticks of 10 ms. `fields`
    // starts at the third.
    let ticks: u64 = fields
        .split(' ')
        .skip(11)
        .take(2)
        .map(|field| field.parse::<u64>().unwrap())
        .sum();
    Duration::from_millis(10 * ticks)
}

/// Whether a thread of this process group is in one of these states of proc(5), such as `R`.
pub fn has_thread_in(group: Pid, wanted: &[&str]) -> bool {
    let entries = |dir: PathBuf| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let state_in_group = |dir: &PathBuf| {
        let stat = std::fs::read_to_string(dir.join("stat")).ok()?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let state = fields.next()?.to_owned();
        (fields.nth(1)? == group.as_raw_nonzero().to_string()).then_some(state)
    };
    let processes = entries("/proc".into()).filter(|process| state_in_group(process).is_some());
    let mut states = processes
        .flat_map(|process| entries(process.join("task")))
        .filter_map(|it| state_in_group(&it));
    states.any(|state| wanted.contains(&state.as_str()))
}
