//! Deletes default backups when their space is needed, or when a configured backup destination has
//! made them obsolete. Default backups are the automatic backups that a node stores in its data
//! directory if no destination is configured.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Backups;
use crate::coverage::CoverageState;
use ringfort_base::time;
use ringfort_config::disk_share::DiskShare;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// How often a node checks whether it must delete default backups to make room for client writes.
/// Free disk space is measured at the same interval.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the cleanup runs if the disk has room and the inputs in `LastCleanup` are unchanged.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

impl Backups {
    /// Runs `delete` on a blocking thread, and logs a failure. `delete` must return the number of
    /// default backups that it deleted for lack of space.
    pub(crate) async fn delete_default_backups(
        &self,
        delete: impl FnOnce() -> io::Result<usize> + Send + 'static,
    ) {
        match worker::run_blocking_io("deleting backups", delete).await {
            Ok(0) => {}
            Ok(_) => self.coverage.request_poll(),
            Err(error) => {
                tracing::warn!(%error, "old default backups could not be deleted");
                worker::record_error(&error);
            }
        }
    }
}

/// The time of the last cleanup of default backups, and the two inputs that it used: the setting
/// `backup_space` and the time of the newest backup.
#[derive(Default)]
pub struct LastCleanup(Option<(Instant, (DiskShare, Option<u64>))>);

/// Deletes default backups if their space is needed. Once a configured destination has a recent
/// backup, also deletes the default backups that are older than the retention period.
impl Worker<LastCleanup> for Backups {
    const NAME: &str = "default backups";
    const STOP: Stop = Stop::Cancel;
    const START: Wake = Wake::After(SPACE_CHECK_INTERVAL);

    async fn work(self: &Arc<Self>, last_cleanup: &mut LastCleanup) -> Wake {
        if self.disk.reclaimable_bytes() == 0 {
            return Wake::Tick(10 * SPACE_CHECK_INTERVAL);
        }

        let settings = self.configuration.current();
        let dir = self.default_dir();
        let inputs = (
            settings.backup_space_limit,
            self.coverage.newest_backup_ms(),
        );
        let is_recent_with_same_inputs = |(cleaned_at, last_inputs): (Instant, _)| {
            cleaned_at.elapsed() < CLEANUP_INTERVAL && last_inputs == inputs
        };
        if !dir.is_disk_space_low() && last_cleanup.0.is_some_and(is_recent_with_same_inputs) {
            return Wake::Tick(SPACE_CHECK_INTERVAL);
        }
        last_cleanup.0 = Some((time::mono(), inputs));

        let is_superseded = self.coverage.has_configured_destination()
            && self.coverage.state() == CoverageState::Recent;
        let keep_count = settings
            .local_backups
            .as_ref()
            .map(Schedule::expected_backup_count)
            .or(settings
                .s3_backups
                .as_ref()
                .map(Schedule::expected_backup_count));
        let delete_before_ms = match (self.coverage.newest_backup_ms(), keep_count) {
            (Some(newest_ms), Some(keep_count)) if is_superseded => {
                let retention_ms =
                    time::millis(settings.backup_interval).saturating_mul(keep_count as u64);
                Some(newest_ms.saturating_sub(retention_ms))
            }
            _ => None,
        };
        self.delete_default_backups(move || {
            delete_before_ms.map_or(Ok(()), |cutoff_ms| dir.remove_older_than(cutoff_ms))?;
            dir.reclaim()
        })
        .await;
        Wake::Tick(SPACE_CHECK_INTERVAL)
    }
}
