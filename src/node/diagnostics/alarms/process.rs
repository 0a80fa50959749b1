//! Detects a shortage of file descriptors, threads, memory or processor time, and a program file that was replaced or
//! removed.

use std::path::Path;
use std::time::Duration;

use crate::Node;
use crate::diagnostics::inside::procfs;
use crate::diagnostics::inside::procfs::Paging;
use ringfort_base::cgroup;
use ringfort_base::cgroup::{ProcessorLimit, ThreadLimit};
use ringfort_base::{open_files, program, release, time};
use ringfort_proto::control::restore;
use ringfort_proto::control::update::Progress;
use ringfort_proto::diagnostics::alarm::code::Code;
use ringfort_proto::diagnostics::alarm::{Finding, Subject};

/// Within this time a node that met the limit of its open files tells of it: whoever waits is accepted again and again.
const FILES_MET_WITHIN: Duration = Duration::from_secs(5);
/// Hundredths of it from which on a node gets too little of its processor: with two programs for each core it is late for a
/// tenth of the time.
const STARVED_PERCENT: u64 = 40;
/// With so many major page faults a second, requests wait for memory: each takes some milliseconds of a disk.
const FAULTS_PER_S: u64 = 50;

impl Node {
    pub(super) fn findings_of_the_process(&self) -> Vec<Finding> {
        let lacks = [
            self.lacks_files(),
            self.lacks_threads(),
            self.lacks_memory(),
            self.lacks_processor(),
            self.lacks_its_program(),
            self.lacks_its_backup(),
            self.lacks_mail(),
            self.lacks_snmp(),
            self.interrupted_restore(),
            self.failed_to_update(),
        ];
        lacks.into_iter().flatten().collect()
    }

    fn lacks_files(&self) -> Option<Finding> {
        if !open_files::met_within(FILES_MET_WITHIN) {
            return None;
        }
        let limit = open_files::limit();
        let cause = format!(
            "It can open no more files or connections ({limit} are allowed): devices get no answer from it. What is stored \
             is safe."
        );
        let to_do = "See who holds so many connections, or raise LimitNOFILE of the service and start it again.";
        Some(Finding::new(Code::FilesUsedUp, self.me(), cause, to_do))
    }

    fn lacks_threads(&self) -> Option<Finding> {
        let ThreadLimit { limit, refused } = cgroup::thread_limit()?;
        if !self.0.upkeep.alarms.refused_threads.lock().look(time::steady_ms().0, refused) {
            return None;
        }
        let cause = format!(
            "It cannot start more threads: its service or container may have only {limit} threads and processes. Requests \
             are slow or get no answer. Stored data is safe."
        );
        let to_do =
            "Raise that limit (`TasksMax=` of the service, `--pids-limit` of the container) and start it again.";
        Some(Finding::new(Code::ThreadsUsedUp, self.me(), cause, to_do))
    }

    fn lacks_memory(&self) -> Option<Finding> {
        let Paging { faults, swapped } = procfs::paging()?;
        let per_s = self.0.upkeep.alarms.faults.lock().look(time::steady_ms().0, faults);
        if per_s < FAULTS_PER_S {
            return None;
        }
        let cause = format!(
            "It has too little memory: {per_s} times a second it waits for memory that was moved to a disk, and {} MiB of it \
             are in swap. Requests are slow. Stored data is safe.",
            swapped / (1024 * 1024)
        );
        let to_do = "Look what else takes the memory of that machine, or raise what its service or container may have \
                     (`MemoryHigh=`, `MemoryMax=`).";
        Some(Finding::new(Code::MemoryShort, self.me(), cause, to_do))
    }

    fn lacks_its_backup(&self) -> Option<Finding> {
        let (dir, why) = self.backups().overdue()?;
        let cause = format!("It could not make its backup in {}: {why}.", dir.display());
        let to_do = "Correct that; it tries again every minute. Until then `ringfort backup FILE` makes one by hand.";
        Some(Finding::new(Code::BackupFailed, self.me(), cause, to_do))
    }

    fn lacks_mail(&self) -> Option<Finding> {
        let to_do = "Correct the settings for mail and press Test, or run `ringfort config test mail`. Until then, alarms may reach nobody.";
        Some(Finding::new(Code::MailFailing, self.me(), self.outbox().failure()?, to_do))
    }

    fn lacks_snmp(&self) -> Option<Finding> {
        let cause = format!("It does not reach snmpd at {}.", self.0.snmp_failure.lock().as_ref()?);
        Some(Finding::new(
            Code::SnmpFailing,
            self.me(),
            cause,
            "Correct snmpd, or remove the setting `snmp_master`. Until then, no trap is sent.",
        ))
    }

    fn interrupted_restore(&self) -> Option<Finding> {
        let (state, me) = (self.state(), self.who().node);
        let (node, closed) = state
            .unfinished_restores()
            .filter(|restore| self.backups().is_interrupted(restore))
            .filter_map(|restore| Some((restore.attempt?.node, restore.closed)))
            // The others hear of this node's own only through this alarm.
            .min_by_key(|(node, _)| *node != me)?;
        let cause = format!("A restore was interrupted. These buckets answer 503: {}.", restore::quoted(&closed));
        let to_do = "Run the same `ringfort restore` command again, on any machine. To give up, remove those buckets.";
        Some(Finding::new(Code::RestoreUnfinished, Subject::Node(node), cause, to_do))
    }

    fn failed_to_update(&self) -> Option<Finding> {
        let state = self.state();
        let rollout = state.update.rollout.as_ref()?;
        let Some(Progress::Failed { reason }) = rollout.machines.get(&self.who().node) else { return None };
        let release = &rollout.release;
        let own = release::own();
        let cause =
            format!("The update to {release} has stopped here: {reason}. The machine runs {own}. Stored data is safe.");
        let to_do = "Tell your vendor. `ringfort update resume` tries again, `ringfort update rollback` brings the old release \
                     back on all machines.";
        Some(Finding::new(Code::UpdateFailed, self.me(), cause, to_do))
    }

    fn lacks_its_program(&self) -> Option<Finding> {
        let path = program::replaced()?;
        let (what, to_do) = if Path::new(&path).exists() {
            ("replaced", "If this was an update, restart its service. If not, put the old program back first.")
        } else {
            ("removed", "Put a program back there before anything restarts the service: it could not start.")
        };
        let cause = format!(
            "Its program file {path} was {what}. It still runs the old program, release {}, until its service restarts. Stored \
             data is safe.",
            release::own()
        );
        Some(Finding::new(Code::ProgramReplaced, self.me(), cause, to_do))
    }

    fn lacks_processor(&self) -> Option<Finding> {
        let alarms = &self.0.upkeep.alarms;
        let limited = cgroup::processor_limit().map(|ProcessorLimit { percent, held_back_ms }| {
            (percent, alarms.held_back.lock().look(time::steady_ms().0, held_back_ms))
        });
        if let Some((limit, held_back)) = limited.filter(|(_, held_back)| *held_back >= STARVED_PERCENT) {
            let cause = format!(
                "It gets too little processor time: its service or container may use only {limit} % of one processor, and \
                 needed more for {held_back} % of the last seconds. Requests are slow. Stored data is safe.{}",
                self.who_asks_most()
            );
            let to_do = "Raise that limit (`CPUQuota=` of the service, `--cpus` of the container).";
            return Some(Finding::new(Code::Starved, self.me(), cause, to_do));
        }
        let (percent, longest_ms) = alarms.lateness.lock().late();
        if percent < STARVED_PERCENT {
            return None;
        }
        let cause = format!(
            "It gets too little processor time: for {percent} % of the last seconds it had to wait, up to {longest_ms} ms. \
             Requests are slow. Stored data is safe.{}",
            self.who_asks_most()
        );
        let to_do = "Look what else uses the processor, or whether the host of a virtual machine holds it back.";
        Some(Finding::new(Code::Starved, self.me(), cause, to_do))
    }
}
