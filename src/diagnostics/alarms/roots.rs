//! Detects data directories and data files that were removed or replaced after this node opened
//! them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::alarms::Alarms;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_store::roots::LostFile;

/// Reports a directory that was removed, renamed or hidden by a mount.
pub(super) fn missing_directory_finding(former_path: &str, subject: Subject) -> Finding {
    let (what_happened, advice) = match is_mount_point(Path::new(former_path)) {
        true => (
            "is hidden: another file system was mounted over it",
            "Unmount that one. Do not restart the node before: it would not find its data.",
        ),
        false => (
            "was removed or renamed",
            "Do not stop Ringfort here. If the directory was renamed, rename it back. If it was deleted, let this \
             machine leave the cluster and wait until the data is copied; do not stop any other machine until then. \
             The command is `ringfort leave`.",
        ),
    };

    let cause = format!(
        "{former_path} {what_happened} while the node runs. Ringfort can use the data there only until it stops. New writes are \
         refused here."
    );
    Finding::new(Code::FilesGone, subject, cause, advice)
}

/// Whether `path` is the root of a file system.
fn is_mount_point(path: &Path) -> bool {
    let device_id_of = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    let device_id = device_id_of(path);
    let parent_device_id = path.parent().and_then(device_id_of);
    device_id.is_some() && parent_device_id.is_some() && device_id != parent_device_id
}

impl Alarms {
    /// Reports a missing data file. Returns `None` if a whole directory is missing, because
    /// [`missing_directory_finding`] reports that case.
    pub(super) fn missing_file_finding(&self) -> Option<Finding> {
        let health = self.disk.health();
        if health.missing_directory.is_some() {
            return None;
        }

        let has_other_replicas = self
            .control
            .state()
            .layout
            .has_co_owners_everywhere(self.cluster.identity.node);
        let advice_if_deleted = match has_other_replicas {
            true => {
                "If it is gone, leave this node running until all others are up and nothing else is wrong. It \
                 then restarts by itself, and fetches from them what it lost."
            }
            false => {
                "If it is gone, save what is stored before this node is stopped: no other one has it. Try `ringfort \
                 backup FILE`, or else `ringfort export` for each bucket. Afterwards, what that file held can \
                 only be restored from a backup, or given up with `ringfort doctor --accept-loss`."
            }
        };

        let copies_note = if has_other_replicas {
            "; copies on other machines are whole"
        } else {
            ""
        };
        let cause = match health.missing_file? {
            LostFile::Journal(path) => format!(
                "{} was removed or renamed while the node runs: what only that file holds on this machine is lost to \
                 it when this process ends{copies_note}. New writes are refused here.",
                path.display()
            ),
            LostFile::Index(path) => format!(
                "{} was removed or renamed while the node runs: what is in it can be read here only where this \
                 process has it open, and is refused otherwise{copies_note}. All else goes on.",
                path.display()
            ),
        };

        let advice = format!("If it was renamed, put it back. {advice_if_deleted}");
        Some(self.local_finding(Code::FilesGone, cause, advice))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{is_mount_point, missing_directory_finding};
    use ringfort_observe::alarm::Subject;

    #[test]
    fn hidden_directory_is_distinguished_from_a_removed_one() {
        assert!(is_mount_point(Path::new("/proc")));
        assert!(!is_mount_point(Path::new("/usr/bin")));
        let finding_for = |path: &str| missing_directory_finding(path, Subject::Cluster);
        assert!(
            finding_for("/proc")
                .cause
                .contains("another file system was mounted over it while the node runs")
        );
        assert!(finding_for("/proc").to_do.starts_with("Unmount that one."));
        assert!(
            finding_for("/nowhere/journal")
                .cause
                .starts_with("/nowhere/journal was removed or renamed while the node runs")
        );
    }
}
