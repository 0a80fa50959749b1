//! The alarms and metrics of backups and restores.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::Backups;
use crate::coverage::CoverageState;
use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;

/// The delay before the alarm about a missing backup is raised. After a forward clock jump, all
/// backups seem too old. The delay gives a small cluster time to make a new backup.
const MISSING_ALARM_DELAY_MS: u64 = 15_000;

impl Subsystem for Backups {
    fn gauges(&self) -> Vec<Gauge> {
        let counters = &self.chains.counters;
        let counter = |name, help, count: &AtomicU64| Gauge {
            name,
            help,
            value: count.load(Ordering::Relaxed),
        };
        vec![
            Gauge {
                name: "ringfort_backup_current_timestamp_seconds",
                help: "The time up to which the increments have every change; 0 without increments.",
                value: self.current_at_ms().unwrap_or(0) / 1000,
            },
            counter(
                "ringfort_backup_increments_total",
                "Increments that this machine has stored.",
                &counters.increments,
            ),
            counter(
                "ringfort_backup_increment_bytes_total",
                "The size of those increments.",
                &counters.increment_bytes,
            ),
            counter(
                "ringfort_backup_increment_failures_total",
                "This machine's failed attempts to store an increment.",
                &counters.failures,
            ),
            counter(
                "ringfort_backup_checked_bytes_total",
                "Bytes of backups that this machine has read to verify them.",
                &counters.checked_bytes,
            ),
            Gauge {
                name: "ringfort_backups_on",
                help: "1 if this machine makes automatic backups, into a directory or to S3.",
                value: self.makes_automatic_backups().into(),
            },
            Gauge {
                name: "ringfort_backup_timestamp_seconds",
                help: "When the cluster's newest automatic backup began; 0 if this machine knows of none.",
                value: self.coverage.newest_backup_ms().unwrap_or(0) / 1000,
            },
            Gauge {
                name: "ringfort_default_backup_bytes",
                help: "The size of the default backups in this machine's data directory.",
                value: self.disk.reclaimable_bytes(),
            },
        ]
    }

    fn findings(&self) -> Vec<Finding> {
        let findings = [
            self.missing_backup_finding(),
            self.restored_copy_finding(),
            self.recovered_buckets_finding(),
        ];
        findings.into_iter().flatten().collect()
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        self.failed_backup_finding(this_node)
            .into_iter()
            .chain(self.damaged_backup_finding(this_node))
            .chain(self.interrupted_restore_finding())
            .collect()
    }
}

impl Backups {
    fn missing_backup_finding(&self) -> Option<Finding> {
        if self.coverage.state() != CoverageState::Missing {
            return None;
        }

        let cause = match self.coverage.newest_backup_ms() {
            Some(at_ms) => format!(
                "The cluster's newest automatic backup is from {}.",
                time::rfc3339(at_ms)
            ),
            None => "The cluster has data and no automatic backup.".to_owned(),
        };
        let remedy = "`ringfort backups` names the cause. Until it is fixed, `ringfort backup FILE` makes one by hand. If \
            the site is backed up in another way, set `backup_dir` to `off`.";
        Some(Finding {
            raise_delay_ms: MISSING_ALARM_DELAY_MS,
            ..Finding::new(Code::BackupMissing, Subject::Cluster, cause, remedy)
        })
    }

    fn damaged_backup_finding(&self, this_node: Subject) -> Option<Finding> {
        let cause = format!("It found that {}.", self.recent_damage()?);
        let remedy = "A new full backup follows by itself if the newest one is affected. Check the disk or storage \
            that holds the backups, and whether another program deletes files there.";
        Some(Finding::new(Code::BackupDamaged, this_node, cause, remedy))
    }

    fn failed_backup_finding(&self, this_node: Subject) -> Option<Finding> {
        let (dir, reason) = self.scheduled_backup_failure()?;
        let cause = format!(
            "It could not make its backup in {}: {reason}.",
            dir.display()
        );
        let remedy = "`ringfort backups` names the cause. Until it is fixed, `ringfort backup FILE` makes one by hand.";
        Some(Finding::new(Code::BackupFailed, this_node, cause, remedy))
    }
}
