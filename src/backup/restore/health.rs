//! Raises alarms for:
//!
//! - an interrupted restore,
//! - buckets whose names were lost in a repair of the cluster's metadata files,
//! - a cluster that was restored as a copy of another, and has not been promoted to replace it.

use crate::Backups;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::copy::RestoredCopy;
use ringfort_proto::control::orphans::is_recovered_bucket;
use ringfort_proto::control::replace::staging_bucket_name;
use ringfort_proto::control::restore;

impl Backups {
    pub(crate) fn interrupted_restore_finding(&self) -> Option<Finding> {
        let state = self.control.state();
        let this_node = self.cluster.identity.node;
        let (node, restore) = state
            .unfinished_restores()
            .filter(|restore| self.is_interrupted(restore))
            .filter_map(|restore| Some((restore.attempt?.node, restore)))
            // Only one restore is reported, so prefer one that ran on this node. The other nodes
            // learn of its interruption only through this node's alarm.
            .min_by_key(|(node, _)| *node != this_node)?;

        // A closed bucket is one that refuses requests until its restore has finished.
        let (closed_bucket_list, abort_instructions) = match restore.replaced_bucket() {
            Some(name) => (
                restore::quoted_list([name]),
                format!(
                    "To keep the bucket's present content instead, run `ringfort bucket rm {}`.",
                    staging_bucket_name(name)
                ),
            ),
            None => (
                restore::quoted_list(&restore.closed_buckets),
                "To give up, remove the closed buckets, which `ringfort status -v` names."
                    .to_owned(),
            ),
        };

        let backup_description = restore
            .opened_backup_time
            .map(|time| format!(" of the backup of {time}"))
            .unwrap_or_default();
        let cause = format!(
            "A restore{backup_description} was interrupted. These buckets answer 503: {closed_bucket_list}."
        );
        let remedy = format!(
            "Run the same `ringfort restore` command again, on any machine. {abort_instructions}"
        );
        Some(Finding::new(
            Code::RestoreUnfinished,
            Subject::Node(node),
            cause,
            remedy,
        ))
    }

    pub(crate) fn recovered_buckets_finding(&self) -> Option<Finding> {
        let state = self.control.state();
        let recovered_count = state
            .buckets
            .keys()
            .filter(|name| is_recovered_bucket(name))
            .count();

        let cause = format!(
            "A repair has lost the names of buckets, so some are missing or empty. Buckets with their values: {recovered_count}."
        );
        let remedy = "Keep devices from writing. Move the values of each bucket `ringfort.recovered.N` back as the manual \
            says under \"Damaged control files\", and then remove it.";
        (recovered_count > 0)
            .then(|| Finding::new(Code::RestoreUnfinished, Subject::Cluster, cause, remedy))
    }

    pub(crate) fn restored_copy_finding(&self) -> Option<Finding> {
        let RestoredCopy {
            source_cluster_id,
            made: backup_time,
        } = self.control.state().sections.restored_copy.clone()?;
        let cause = format!(
            "This cluster is a copy of cluster {source_cluster_id}, restored from its backup of {backup_time}. Its tasks, sources and \
             sinks wait, and it sends no mail and uploads no backup."
        );
        let remedy = "If it replaces that site, run `ringfort promote`. Never do that while the site still runs.";
        Some(Finding::new(
            Code::RestoredCopy,
            Subject::Cluster,
            cause,
            remedy,
        ))
    }
}
