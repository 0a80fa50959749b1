//! Reads what the kernel reports about a process. Every value is optional: a crash report omits
//! what cannot be read.

use std::fs;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

use procfs::process::{LimitValue, Process, Status, Task};
use procfs::{Current, Meminfo};
use rustix::fs::OFlags;

use ringfort_base::cgroup::{MemoryCgroup, read_kernel_file};
use ringfort_base::limits::CRASH_LIST_ENTRIES_MAX;
use ringfort_observe::crash::Memory;

/// The maximum number of records to read from `/dev/kmsg`, which is enough for a full kernel log.
const KERNEL_RECORDS_MAX: usize = 100_000;

/// The id of the machine's current boot. Empty if the kernel does not provide it.
pub fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

/// The number of OOM kills since the machine booted, if the kernel provides it.
pub fn oom_kill_count() -> Option<u64> {
    procfs::vmstat().ok()?.remove("oom_kill")?.try_into().ok()
}

/// Whether [`oom_kill_count`] is available and still equals the earlier reading `earlier_count`.
pub fn no_oom_kill_since(earlier_count: Option<u64>) -> bool {
    earlier_count.is_some() && earlier_count == oom_kill_count()
}

pub fn memory_usage(pid: u32, cgroup: Option<&MemoryCgroup>) -> Memory {
    let status = process(pid).and_then(|process| process.status().ok());
    Memory {
        resident: status_bytes(status.as_ref(), |status| status.vmrss),
        peak_resident: status_bytes(status.as_ref(), |status| status.vmhwm),
        limit: cgroup.and_then(MemoryCgroup::limit_bytes),
        machine_free: Meminfo::current().ok().and_then(|info| info.mem_available),
    }
}

/// A process's soft limit on address space, in bytes. `None` if it is unlimited or unreadable.
pub fn address_space_limit(pid: u32) -> Option<u64> {
    match process(pid)?.limits().ok()?.max_address_space.soft_limit {
        LimitValue::Value(bytes) => Some(bytes),
        LimitValue::Unlimited => None,
    }
}

fn process(pid: u32) -> Option<Process> {
    Process::new(pid.try_into().ok()?).ok()
}

fn status_bytes(status: Option<&Status>, field_kib: fn(&Status) -> Option<u64>) -> Option<u64> {
    Some(field_kib(status?)?.saturating_mul(1024))
}

/// The major page faults of this process so far.
pub fn major_faults() -> Option<u64> {
    Some(Process::myself().ok()?.stat().ok()?.majflt)
}

/// The bytes of this process that are in swap.
pub fn swapped_bytes() -> Option<u64> {
    status_bytes(Process::myself().ok()?.status().ok().as_ref(), |status| {
        status.vmswap
    })
}

pub fn open_file_count(pid: u32) -> Option<u64> {
    fs::read_dir(format!("/proc/{pid}/fd"))
        .ok()
        .map(|files| files.count() as u64)
}

/// Renders the standard `process_` metrics of Prometheus. Omits any metric that the kernel does not
/// report.
pub fn prometheus_metrics(start_time_s: u64) -> String {
    let status = Process::myself().and_then(|process| process.status()).ok();
    // Since Linux 6.2, the size of `/proc/self/fd` is the number of open descriptors. Using the
    // size avoids listing a directory that may have a million entries.
    let fd_count = fs::metadata("/proc/self/fd")
        .ok()
        .map(|metadata| metadata.len())
        .filter(|count| *count > 0);
    let gauges = [
        (
            "resident_memory_bytes",
            "Resident memory.",
            status_bytes(status.as_ref(), |status| status.vmrss),
        ),
        (
            "virtual_memory_bytes",
            "Virtual memory.",
            status_bytes(status.as_ref(), |status| status.vmsize),
        ),
        (
            "threads",
            "Threads of the operating system.",
            status.as_ref().map(|status| status.threads),
        ),
        (
            "open_fds",
            "Open file descriptors.",
            fd_count.or_else(|| open_file_count(std::process::id())),
        ),
        (
            "max_fds",
            "The limit of file descriptors.",
            Some(ringfort_base::open_files::limit() as u64),
        ),
        (
            "start_time_seconds",
            "The start, in seconds since 1970.",
            Some(start_time_s),
        ),
    ];

    let format_metric = |name: &str, help: &str, kind: &str, value: String| {
        format!(
            "# HELP process_{name} {help}\n# TYPE process_{name} {kind}\nprocess_{name} {value}\n"
        )
    };
    let cpu_time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let cpu_time = format!("{}.{:09}", cpu_time.tv_sec, cpu_time.tv_nsec);
    let gauges = gauges.into_iter().filter_map(|(name, help, value)| {
        Some(format_metric(name, help, "gauge", value?.to_string()))
    });
    gauges
        .chain([format_metric(
            "cpu_seconds_total",
            "User and system processor time.",
            "counter",
            cpu_time,
        )])
        .collect()
}

/// Whether a process is stopped (SIGSTOP, or by a debugger).
pub fn is_stopped(pid: u32) -> bool {
    let state = process(pid)
        .and_then(|process| process.stat().ok())
        .map(|stat| stat.state);
    matches!(state, Some('T' | 't'))
}

/// Describes up to `CRASH_LIST_ENTRIES_MAX` threads of a process: id, name, state, and the kernel
/// function in which each waits.
pub fn describe_threads(pid: u32) -> Vec<String> {
    let Some(tasks) = process(pid).and_then(|process| process.tasks().ok()) else {
        return Vec::new();
    };
    let describe_thread = |task: Task| {
        let Status { name, state, .. } = task.status().ok()?;
        Some(
            match read_kernel_file(format!("/proc/{pid}/task/{}/wchan", task.tid)).trim() {
                "" | "0" => format!("{} {name}: {state}", task.tid),
                kernel_function => format!("{} {name}: {state}, in {kernel_function}", task.tid),
            },
        )
    };

    let mut threads: Vec<String> = tasks
        .flatten()
        .take(CRASH_LIST_ENTRIES_MAX)
        .filter_map(describe_thread)
        .collect();
    threads.sort_unstable();
    threads
}

/// The kernel's log lines about the OOM kill of a process. Empty if the log cannot be read.
pub fn oom_kill_log_lines(pid: u32) -> Vec<String> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or(0);
    let Ok(mut kernel_log) = fs::OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open("/dev/kmsg")
    else {
        return Vec::new();
    };

    // Each read returns one record, which fits into this buffer.
    let mut record = vec![0; 8192];
    let mut lines = Vec::new();
    let kill_message = format!("Killed process {pid} (");
    for _ in 0..KERNEL_RECORDS_MAX {
        let bytes_read = match kernel_log.read(&mut record) {
            Ok(bytes_read @ 1..) => bytes_read,
            // The record was overwritten before it was read. Continue with the next one.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::PIPE.raw_os_error()) => {
                continue;
            }
            Ok(_) | Err(_) => break,
        };

        let text = String::from_utf8_lossy(record.get(..bytes_read).unwrap_or_default());
        if text.contains(&kill_message) {
            let text = text.split_once(';').map_or(&*text, |(_, text)| text);
            lines.extend(text.lines().next().map(ToOwned::to_owned));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::{describe_threads, is_stopped, memory_usage, open_file_count};

    #[test]
    fn the_address_limit_is_the_soft_limit_of_the_process() {
        let limit = rustix::process::getrlimit(rustix::process::Resource::As);
        assert_eq!(
            super::address_space_limit(std::process::id()),
            limit.current
        );
    }

    #[test]
    fn the_kernel_reports_this_process() {
        let pid = std::process::id();
        assert!(
            memory_usage(pid, None)
                .resident
                .is_some_and(|bytes| bytes > 1024 * 1024)
        );
        assert!(open_file_count(pid).is_some_and(|count| count >= 3));
        assert!(!is_stopped(pid));
        assert!(super::major_faults().is_some_and(|faults| faults < 1 << 40));
        assert!(super::swapped_bytes().is_some_and(|bytes| bytes < 1 << 40));
        assert!(
            describe_threads(pid)
                .iter()
                .any(|thread| thread.contains("(running)")),
            "{:?}",
            describe_threads(pid)
        );
    }
}
