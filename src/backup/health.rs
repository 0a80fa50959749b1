//! The alarms and metrics of backups and restores.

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
        vec![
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
