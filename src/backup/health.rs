//! The alarms and metrics of backups and restores.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::Backups;
use crate::chain::catalog::BackupPlace;
use crate::coverage::CoverageState;
use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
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
                value: self.backed_up_until_ms().unwrap_or(0) / 1000,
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
            self.damaged_backup_finding(),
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

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let counters = &self.chains.counters;
        let chains =
            [BackupPlace::Machines, BackupPlace::S3].map(|place| self.describe_chains(place));
        let document = json!({
            "state": self.coverage.state(),
            "newest": self.coverage.newest_backup_ms().map(time::rfc3339),
            "increments": counters.increments,
            "increment_bytes": counters.increment_bytes,
            "failed": counters.failures,
            "checked": counters.checked_bytes,
            "chains": Vec::from_iter(chains.into_iter().flatten()),
        });
        Some(BundlePart::new("backups", async { document }))
    }
}

impl Backups {
    /// Describes the backups in one storage location: the active chain (a full backup and its
    /// increments), and the periods that cannot be restored (`holes`). Returns `None` if the
    /// location has never had a chain.
    fn describe_chains(&self, place: BackupPlace) -> Option<Value> {
        let state = self.control.state();
        let history = state.sections.backup_histories.get(&place.destination())?;
        let active_chain = state.sections.backup_chains.active(place.destination());
        let active_chain = active_chain.map(|(_, chain, tip)| {
            json!({
                "node": chain.writer,
                "until": time::rfc3339(chain.current_at_ms),
                "bytes": tip.base_bytes,
                "increments": tip.increment_count,
                "increment_bytes": tip.increment_bytes,
            })
        });

        let increment_interval = self.configuration.current().backup_increment_interval;
        let holes = history.holes(|_| true, increment_interval.unwrap_or_default());
        let holes = holes.into_iter().map(|hole| {
            let until = (hole.end < u64::MAX).then(|| time::rfc3339(hole.end));
            json!({ "since": time::rfc3339(hole.start), "until": until })
        });
        Some(json!({
            "kind": place,
            "active": active_chain,
            "holes": Vec::from_iter(holes),
            "damaged": history.damage.len(),
            "epoch": history.clock_epoch,
        }))
    }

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

    fn damaged_backup_finding(&self) -> Option<Finding> {
        let cause = format!(
            "A check of the backups found that {}.",
            self.recent_damage()?
        );
        let remedy = "A new full backup follows by itself if the newest one is affected. Check the disk or storage \
            that holds the backups, and whether another program deletes files there.";
        Some(Finding::new(
            Code::BackupDamaged,
            Subject::Cluster,
            cause,
            remedy,
        ))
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
