//! Detects a shortage of file descriptors, threads, memory or CPU time. Also detects that the
//! running executable was replaced or removed on disk.

use std::path::Path;
use std::time::Duration;

use crate::alarms::Alarms;
use ringfort_base::cgroup::{ProcessorLimit, ThreadLimit};
use ringfort_base::time::MonotonicTime;
use ringfort_base::{cgroup, open_files, program, release};
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::procfs;

/// How long the alarm stays raised after the node last hit its limit of open files. While new
/// connections wait to be accepted, the node hits the limit repeatedly, which extends the alarm.
const FILE_LIMIT_ALARM_DURATION: Duration = Duration::from_secs(5);
/// A node counts as starved if it spends at least this percentage of its time waiting for a CPU, as
/// measured by cgroup throttling or by timer lag. For scale, a node reports 10 % when two programs
/// share each core.
const CPU_WAIT_PERCENT_THRESHOLD: u64 = 40;
/// This rate of major page faults raises an alarm. Each fault waits some milliseconds for the disk,
/// which slows requests.
const MAJOR_FAULTS_PER_S_THRESHOLD: u64 = 50;

impl Alarms {
    pub(super) fn findings_about_process(&self) -> Vec<Finding> {
        let findings = [
            self.file_limit_finding(),
            self.thread_limit_finding(),
            self.memory_shortage_finding(),
            self.cpu_shortage_finding(),
            self.replaced_executable_finding(),
        ];
        findings.into_iter().flatten().collect()
    }

    fn file_limit_finding(&self) -> Option<Finding> {
        if !open_files::was_limit_hit_within(FILE_LIMIT_ALARM_DURATION) {
            return None;
        }

        let limit = open_files::limit();
        let cause = format!(
            "It can open no more files or connections ({limit} are allowed): devices get no answer from it. What is \
             stored is safe."
        );
        let advice = "See who holds so many connections, or raise LimitNOFILE of the service and start it again.";
        Some(self.local_finding(Code::FilesUsedUp, cause, advice))
    }

    fn thread_limit_finding(&self) -> Option<Finding> {
        let ThreadLimit {
            limit,
            refusal_count: spawn_failure_count,
        } = cgroup::thread_limit()?;
        if !self
            .thread_spawn_failures
            .lock()
            .observe(MonotonicTime::now().as_millis(), spawn_failure_count)
        {
            return None;
        }

        let cause = format!(
            "It cannot start more threads: its service or container may have only {limit} threads and processes. \
             Requests are slow or get no answer. Stored data is safe."
        );
        let advice = "Raise that limit (`TasksMax=` of the service, `--pids-limit` of the container) and start it again.";
        Some(self.local_finding(Code::ThreadsUsedUp, cause, advice))
    }

    fn memory_shortage_finding(&self) -> Option<Finding> {
        let major_fault_count = procfs::major_faults()?;
        let faults_per_s = self
            .page_faults
            .lock()
            .observe(MonotonicTime::now().as_millis(), major_fault_count);
        if faults_per_s < MAJOR_FAULTS_PER_S_THRESHOLD {
            return None;
        }

        let cause = format!(
            "It has too little memory: {faults_per_s} times a second it waits for memory that was moved to a disk, and {} \
             MiB of it are in swap. Requests are slow. Stored data is safe.",
            procfs::swapped_bytes().unwrap_or(0) / (1024 * 1024)
        );
        let advice = "Look what else takes the memory of that machine, or raise what its service or container may have \
                     (`MemoryHigh=`, `MemoryMax=`).";
        Some(self.local_finding(Code::MemoryShort, cause, advice))
    }

    fn replaced_executable_finding(&self) -> Option<Finding> {
        let path = program::path_if_replaced()?;
        let (what_happened, advice) = if Path::new(&path).exists() {
            (
                "replaced",
                "If this was an update, restart its service. If not, put the old program back first.",
            )
        } else {
            (
                "removed",
                "Put a program back there before anything restarts the service: it could not start.",
            )
        };
        let cause = format!(
            "Its program file {path} was {what_happened}. It still runs the old program, release {}, until its service \
             restarts. Stored data is safe.",
            release::own()
        );
        Some(self.local_finding(Code::ProgramReplaced, cause, advice))
    }

    fn cpu_shortage_finding(&self) -> Option<Finding> {
        // Check the cgroup's CPU quota first. Throttling identifies the cause, whereas the timer
        // lag checked below is only a symptom.
        if let Some(ProcessorLimit {
            percent: limit_percent,
            throttled_ms,
        }) = cgroup::processor_limit()
        {
            let throttled_percent = self
                .cpu_throttling
                .lock()
                .observe(MonotonicTime::now().as_millis(), throttled_ms);
            if throttled_percent >= CPU_WAIT_PERCENT_THRESHOLD {
                let cause = format!(
                    "It gets too little processor time: its service or container may use only {limit_percent} % of one processor, \
                 and needed more for {throttled_percent} % of the last seconds. Requests are slow. Stored data is safe.{}",
                    self.client_counter.describe_dominant_client()
                );
                let advice =
                    "Raise that limit (`CPUQuota=` of the service, `--cpus` of the container).";
                return Some(self.local_finding(Code::Starved, cause, advice));
            }
        }

        let (timer_lag_percent, longest_delay_ms) = self.membership.timer_lateness();
        if timer_lag_percent < CPU_WAIT_PERCENT_THRESHOLD {
            return None;
        }

        let cause = format!(
            "It gets too little processor time: for {timer_lag_percent} % of the last seconds it had to wait, up to \
             {longest_delay_ms} ms. Requests are slow. Stored data is safe.{}",
            self.client_counter.describe_dominant_client()
        );
        let advice = "Look what else uses the processor, or whether the host of a virtual machine holds it back.";
        Some(self.local_finding(Code::Starved, cause, advice))
    }
}
