//! The alarms of backups and restores.

use crate::Backups;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::control::restore;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_runtime::subsystem::Subsystem;

impl Subsystem for Backups {
    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        self.missing_backup_finding(me).into_iter().chain(self.interrupted_restore_finding()).collect()
    }
}

impl Backups {
    fn missing_backup_finding(&self, me: Subject) -> Option<Finding> {
        let (dir, why) = self.scheduled_backup_failure()?;
        let cause = format!("It could not make its backup in {}: {why}.", dir.display());
        let remedy = "`ringfort backups` names the cause. Until it is fixed, `ringfort backup FILE` makes one by hand.";
        Some(Finding::new(Code::BackupFailed, me, cause, remedy))
    }

    fn interrupted_restore_finding(&self) -> Option<Finding> {
        let state = self.control.state();
        let me = self.cluster.who.node;
        let (node, closed, backup_time) = state
            .unfinished_restores()
            .filter(|restore| self.is_interrupted(restore))
            .filter_map(|restore| Some((restore.attempt?.node, restore.closed, restore.opened_from)))
            // Prefer this node's restore, because other nodes learn of its interruption only from this alarm.
            .min_by_key(|(node, ..)| *node != me)?;

        let of_backup = backup_time.map(|backup_time| format!(" of the backup of {backup_time}")).unwrap_or_default();
        let cause =
            format!("A restore{of_backup} was interrupted. These buckets answer 503: {}.", restore::quoted(&closed));
        let remedy = "Run the same `ringfort restore` command again, on any machine. To give up, remove the closed \
            buckets, which `ringfort status -v` names.";
        Some(Finding::new(Code::RestoreUnfinished, Subject::Node(node), cause, remedy))
    }
}
