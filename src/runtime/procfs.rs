//! What the kernel says of a process, as far as this one may read it. Nothing
//! here is needed: what cannot be read is left out of a report.

use std::fs;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

use ringfort_base::cgroup::{Group, number, read};
use ringfort_base::limits::CRASH_ROWS;
use ringfort_proto::diagnostics::crash::Memory;

/// Records of the kernel's log that are looked through: all of a full one.
const KERNEL_RECORDS_MAX: usize = 100_000;

/// Which start of the machine this is; empty where the kernel does not say.
#[must_use]
pub fn boot() -> String {
    read("/proc/sys/kernel/random/boot_id").trim().to_owned()
}

/// Processes that the kernel has killed for memory since the machine started; none where it does not say.
#[must_use]
pub fn oom_kills() -> Option<u64> {
    number(&read("/proc/vmstat"), "oom_kill")
}

/// Whether [`oom_kills`] is known, and still what it was `before`.
#[must_use]
pub fn no_oom_kill_since(before: Option<u64>) -> bool {
    before.is_some() && before == oom_kills()
}

/// Memory of a process as the kernel sees it.
#[must_use]
pub fn memory(pid: u32, group: Option<&Group>) -> Memory {
    let status = read(format!("/proc/{pid}/status"));
    let bytes = |text: &str, name: &str| number(text, name).map(|kib| kib.saturating_mul(1024));
    Memory {
        resident: bytes(&status, "VmRSS"),
        peak: bytes(&status, "VmHWM"),
        limit: group.and_then(Group::limit),
        machine_free: bytes(&read("/proc/meminfo"), "MemAvailable"),
    }
}

/// Bytes of addresses that a process may have; `None` where there is no limit.
#[must_use]
pub fn address_limit(pid: u32) -> Option<u64> {
    soft_limit(&read(format!("/proc/{pid}/limits")), "Max address space")
}

/// The number behind a name in a table of limits; `None` is no limit.
fn soft_limit(limits: &str, name: &str) -> Option<u64> {
    limits.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Memory of this process that is on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paging {
    /// How often it waited for a page to come from a disk, so far.
    pub faults: u64,
    /// Bytes in swap.
    pub swapped: u64,
}

/// That of this process.
#[must_use]
pub fn paging() -> Option<Paging> {
    let stat = read("/proc/self/stat");
    // Field 12 of the line; the state behind the name is the third.
    let faults = stat.rsplit_once(')')?.1.split_whitespace().nth(9)?.parse().ok()?;
    let swapped = number(&read("/proc/self/status"), "VmSwap").unwrap_or(0).saturating_mul(1024);
    Some(Paging { faults, swapped })
}

/// How many files a process has open.
#[must_use]
pub fn open_files(pid: u32) -> Option<u64> {
    fs::read_dir(format!("/proc/{pid}/fd")).ok().map(|files| files.count() as u64)
}

/// Whether a process is stopped (SIGSTOP, or by a debugger).
#[must_use]
pub fn is_stopped(pid: u32) -> bool {
    let stat = read(format!("/proc/{pid}/stat"));
    // The name in parentheses may have blanks and parentheses in it.
    let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
    matches!(state, Some('T' | 't'))
}

/// The threads of a process: name, state, and what each waits for in the kernel.
#[must_use]
pub fn threads(pid: u32) -> Vec<String> {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    let mut threads: Vec<String> = tasks
        .flatten()
        .take(CRASH_ROWS)
        .map(|task| {
            let path = task.path();
            let status = read(path.join("status"));
            let word = |name: &str| {
                let line = status.lines().find_map(|line| line.strip_prefix(name));
                line.map(|line| line.trim_start_matches([':', '\t', ' ']).to_owned()).unwrap_or_default()
            };
            let waits = read(path.join("wchan"));
            let waits = if waits.trim().is_empty() || waits.trim() == "0" {
                String::new()
            } else {
                format!(", in {}", waits.trim())
            };
            format!("{} {}: {}{waits}", task.file_name().to_string_lossy(), word("Name"), word("State"))
        })
        .collect();
    threads.sort_unstable();
    threads
}

/// What the kernel's log says about the end of this process for memory; empty where that may not be read.
#[must_use]
pub fn kernel_on_memory(pid: u32) -> Vec<String> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or(0);
    let Ok(mut log) = fs::OpenOptions::new().read(true).custom_flags(flags).open("/dev/kmsg") else {
        return Vec::new();
    };
    // One record for each read; those are shorter.
    let mut record = vec![0; 8192];
    let mut lines = Vec::new();
    let ours = format!("Killed process {pid} (");
    for _ in 0..KERNEL_RECORDS_MAX {
        let read = match log.read(&mut record) {
            Ok(read @ 1..) => read,
            // Overwritten while it was read: the next one is there.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::PIPE.raw_os_error()) => continue,
            Ok(_) | Err(_) => break,
        };
        let text = String::from_utf8_lossy(record.get(..read).unwrap_or_default());
        if text.contains(&ours) {
            let text = text.split_once(';').map_or(&*text, |(_, text)| text);
            lines.extend(text.lines().next().map(ToOwned::to_owned));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::{is_stopped, memory, open_files, soft_limit, threads};

    #[test]
    fn a_limit_of_a_process_is_read_from_its_table() {
        let table = "Limit                     Soft Limit           Hard Limit           Units     \n\
                     Max data size             unlimited            unlimited            bytes     \n\
                     Max address space         734003200            unlimited            bytes     \n";
        assert_eq!(
            ["Max address space", "Max data size", "Max"].map(|name| soft_limit(table, name)),
            [Some(734_003_200), None, None]
        );
    }

    #[test]
    fn the_kernel_tells_of_this_process() {
        let me = std::process::id();
        assert!(memory(me, None).resident.is_some_and(|bytes| bytes > 1024 * 1024));
        assert!(open_files(me).is_some_and(|count| count >= 3) && !is_stopped(me));
        assert!(super::paging().is_some_and(|paging| paging.faults < 1 << 40 && paging.swapped < 1 << 40));
        assert!(threads(me).iter().any(|thread| thread.contains("(running)")), "{:?}", threads(me));
    }
}
