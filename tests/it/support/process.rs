//! Inspects processes through `/proc`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::support::Node;

/// The most memory that the worker ever held, in MiB.
pub async fn peak_mib(node: &Node) -> u64 {
    let pid = node.status().await["worker_pid"].clone();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

/// Whether a process is there and not merely waiting to be reaped.
pub fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['Z', 'X']))
}

/// Returns the user and system time that all threads of a process have used so far.
pub fn cpu_time(pid: u64) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();

    // `utime` and `stime` are fields 14 and 15 of proc_pid_stat(5), in ticks of 10 ms. `fields` starts at the third.
    let ticks: u64 = fields.split(' ').skip(11).take(2).map(|field| field.parse::<u64>().unwrap()).sum();
    Duration::from_millis(10 * ticks)
}
