//! Detects a shortage of file descriptors, threads, memory or processor time, and a program file
//! that was replaced or removed.

use std::path::Path;
use std::time::Duration;

use crate::alarms::Alarms;
use ringfort_base::cgroup::{ProcessorLimit, ThreadLimit};
use ringfort_base::time::SteadyTime;
use ringfort_base::{cgroup, open_files, program, release};
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::procfs;

/// The alarm lasts this long after the node hit its limit of open files. As long as new connections
/// wait to be accepted, the node keeps hitting the limit, so the alarm stays raised.
const FILE_LIMIT_WINDOW: Duration = Duration::from_secs(5);
/// The percentage of time spent waiting for a processor at which a node counts as starved. For
/// scale, a node waits 10 % of the time if two programs share each CPU core.
const STARVED_PERCENT: u64 = 40;
/// This rate of major page faults raises an alarm. Each fault waits some milliseconds for the disk,
/// which slows requests.
const MAJOR_FAULTS_PER_S_THRESHOLD: u64 = 50;

impl Alarms {
    pub(super) fn process_findings(&self) -> Vec<Finding> {
        let findings = [
            self.file_limit_finding(),
            self.thread_limit_finding(),
            self.memory_shortage_finding(),
            self.cpu_shortage_finding(),
            self.replaced_program_finding(),
        ];
        findings.into_iter().flatten().collect()
    }

    fn file_limit_finding(&self) -> Option<Finding> {
        if !open_files::was_limit_hit_within(FILE_LIMIT_WINDOW) {
            return None;
        }

        let limit = open_files::limit();
        let cause = format!(
            "It can open no more files or connections ({limit} are allowed): devices get no answer from it. What is \
             stored is safe."
        );
        let advice = "See who holds so many connections, or raise LimitNOFILE of the service and start it again.";
        Some(self.own_finding(Code::FilesUsedUp, cause, advice))
    }

    fn thread_limit_finding(&self) -> Option<Finding> {
        let ThreadLimit {
            limit,
            refusal_count: refused_count,
        } = cgroup::thread_limit()?;
        if !self
            .refused_threads
            .lock()
            .observe(SteadyTime::now().as_millis(), refused_count)
        {
            return None;
        }

        let cause = format!(
            "It cannot start more threads: its service or container may have only {limit} threads and processes. \
             Requests are slow or get no answer. Stored data is safe."
        );
        let advice = "Raise that limit (`TasksMax=` of the service, `--pids-limit` of the container) and start it again.";
        Some(self.own_finding(Code::ThreadsUsedUp, cause, advice))
    }

    fn memory_shortage_finding(&self) -> Option<Finding> {
        let faults = procfs::major_faults()?;
        let faults_per_s = self
            .page_faults
            .lock()
            .observe(SteadyTime::now().as_millis(), faults);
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
        Some(self.own_finding(Code::MemoryShort, cause, advice))
    }

    fn replaced_program_finding(&self) -> Option<Finding> {
        let path = program::path_if_replaced()?;
        let (change, advice) = if Path::new(&path).exists() {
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
            "Its program file {path} was {change}. It still runs the old program, release {}, until its service \
             restarts. Stored data is safe.",
            release::own()
        );
        Some(self.own_finding(Code::ProgramReplaced, cause, advice))
    }

    fn cpu_shortage_finding(&self) -> Option<Finding> {
        // Check the cgroup's CPU quota first, because it is a more specific cause than late timers.
        if let Some(ProcessorLimit {
            percent: limit_percent,
            throttled_ms,
        }) = cgroup::processor_limit()
        {
            let throttled_percent = self
                .cpu_throttling
                .lock()
                .observe(SteadyTime::now().as_millis(), throttled_ms);
            if throttled_percent >= STARVED_PERCENT {
                let cause = format!(
                    "It gets too little processor time: its service or container may use only {limit_percent} % of one processor, \
                 and needed more for {throttled_percent} % of the last seconds. Requests are slow. Stored data is safe.{}",
                    self.client_counter.describe_dominant_client()
                );
                let advice =
                    "Raise that limit (`CPUQuota=` of the service, `--cpus` of the container).";
                return Some(self.own_finding(Code::Starved, cause, advice));
            }
        }

        let (late_percent, longest_delay_ms) = self.membership.timer_lateness();
        if late_percent < STARVED_PERCENT {
            return None;
        }

        let cause = format!(
            "It gets too little processor time: for {late_percent} % of the last seconds it had to wait, up to \
             {longest_delay_ms} ms. Requests are slow. Stored data is safe.{}",
            self.client_counter.describe_dominant_client()
        );
        let advice = "Look what else uses the processor, or whether the host of a virtual machine holds it back.";
        Some(self.own_finding(Code::Starved, cause, advice))
    }
}
