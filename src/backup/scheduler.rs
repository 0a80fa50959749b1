//! Writes scheduled backups into this node's backup directory. Each backup is a copy of the whole
//! cluster. The nodes' backups are staggered, so that only one node is busy at a time. If no
//! destination is configured, a node writes its backups into its data directory. These are called
//! default backups.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};

use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_config::shared::BACKUPS_IN_DATA_DIR;
use tokio::sync::mpsc;

use super::NewBackup;
use super::coverage::CoverageState;
use super::room::DestinationSpace;
use crate::chain::NewChain;
use crate::digest::FileDigest;
use crate::files::folder;
use crate::restore::overlay;
use crate::{BackupFile, Backups, files};
use ringfort_config::disk_share::DiskShare;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::kv::backup::Schedule;
use ringfort_proto::kv::backup::chain_files::INCREMENTS_FOLDER;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// How often a node checks whether a backup is due.
const DUE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The longest delay before a retry, however often the backup has failed.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(900);
/// How often a node checks whether it must delete default backups to make room for client writes.
/// Free disk space is measured at the same interval.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Names the operation in error messages.
const ACTIVITY: &str = "keeping a backup";
const CHUNK_BYTES: u64 = 256 * 1024;

/// State that carries over between attempts. It is reset when the backup settings change.
pub struct AttemptHistory {
    settings: Arc<Settings>,
    failure_count: u32,
    next_attempt_at: Instant,
    /// The expected size of the next backup. If `None`, the size of the newest backup file is
    /// assumed.
    expected_bytes: Option<u64>,
    /// When `expected_bytes` was estimated. The estimate is discarded after one backup interval, or
    /// when the data has shrunk below 90 % of `data_bytes`. If it never expired, an estimate above
    /// the free space would make every later attempt fail at once.
    estimated_at: Instant,
    /// The size of the data at `estimated_at`.
    data_bytes: u64,
}

/// A backup that is complete, but still has its temporary name.
struct WrittenBackup {
    file: File,
    backup: NewBackup,
    chain: Option<NewChain>,
    digest: FileDigest,
}

impl AttemptHistory {
    fn is_outdated(&self, current: &Settings) -> bool {
        let previous = &self.settings;
        current.local_backups != previous.local_backups
            || current.backup_excluded_buckets != previous.backup_excluded_buckets
            || current.backup_space_limit != previous.backup_space_limit
    }
}

fn is_disk_error(error: &NodeError) -> bool {
    // An I/O error of the kind `Other` comes from the stream that produces the backup, not from the
    // disk.
    matches!(error, NodeError::Io { source, .. } if source.kind() != io::ErrorKind::Other)
}

/// The delay before the next attempt. It is zero for the first two failures. Each later failure
/// adds one [`DUE_CHECK_INTERVAL`].
fn retry_delay(failure_count: u32) -> Duration {
    DUE_CHECK_INTERVAL
        .saturating_mul(failure_count.saturating_sub(2))
        .min(RETRY_DELAY_MAX)
}

impl Backups {
    /// The backups in this node's directory, newest first. `None` if the node has no backup
    /// schedule.
    pub async fn list_local_backups(&self) -> Result<Option<Vec<BackupFile>>, NodeError> {
        let Some(schedule) = self.schedule() else {
            return Ok(None);
        };
        let read = move || files::list(&schedule.dir);
        let files = worker::run_blocking_io("listing backups", read).await?;
        Ok(Some(files.into_iter().map(|(_, file)| file).collect()))
    }

    /// Streams the backup file `name` from this node's directory.
    pub async fn stream_backup_file(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<BodyChunks, NodeError> {
        let not_found =
            || NodeError::Unprocessable(format!("there is no backup `{name}` on this node"));
        let mut file = self.open_local_backup(name).await?.ok_or_else(not_found)?;

        // The audit log cannot be written while a majority of the nodes is unreachable. Allow the
        // download anyway, because a backup is needed most during such an outage.
        if self.control.raft.catch_up().await.is_ok() {
            self.control
                .record_audit(
                    caller,
                    AuditAction::Inspect,
                    format!("downloads the backup `{name}`"),
                )
                .await?;
        } else {
            tracing::warn!(
                name,
                "a backup is downloaded while the audit takes no entries"
            );
        }

        let (sender, chunks) = mpsc::channel(1);
        worker::spawn_producer("reading a backup", sender.clone(), async move {
            loop {
                let read_chunk = worker::run_blocking_io("reading a backup", move || {
                    let mut chunk = Vec::new();
                    let read_result = (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk);
                    read_result.map(|_| (file, chunk))
                });
                let chunk;
                (file, chunk) = match read_chunk.await {
                    Ok((_, chunk)) if chunk.is_empty() => return,
                    Ok(file_and_chunk) => file_and_chunk,
                    Err(error) => {
                        let _send_result = sender.send(Err(io::Error::other(error))).await;
                        return;
                    }
                };
                if sender.send(Ok(chunk.into())).await.is_err() {
                    return;
                }
            }
        });
        Ok(chunks)
    }

    /// Runs `delete`, which returns how many default backups it has deleted for lack of space.
    async fn delete_default_backups(
        &self,
        delete: impl FnOnce() -> io::Result<usize> + Send + 'static,
    ) {
        match worker::run_blocking_io(ACTIVITY, delete).await {
            Ok(0) => {}
            Ok(_) => self.coverage.request_poll(),
            Err(error) => {
                tracing::warn!(%error, "old default backups could not be deleted");
                worker::record_error(&error);
            }
        }
    }

    /// The backup schedule as configured, even if it is not in effect. For example, a cluster that
    /// was restored as a copy writes no backups outside its data directory. But it can still list
    /// and read the backups in the configured directory.
    pub(super) fn schedule(&self) -> Option<Schedule> {
        self.configuration
            .current()
            .configured()
            .local_backups
            .clone()
    }

    /// This node's position in the staggered backup schedule, and the number of nodes.
    pub(super) fn schedule_slot(&self) -> (u64, u64) {
        let state = self.control.state();
        let members: Vec<_> = state
            .members
            .keys()
            .filter(|node| state.member(**node).is_some())
            .collect();
        (
            members
                .iter()
                .take_while(|node| ***node != self.cluster.identity.node)
                .count() as u64,
            members.len() as u64,
        )
    }

    /// When this node's next backup is due, or `None` if it needs none. `local_backup_times` holds
    /// the times of this node's existing backups.
    pub(super) fn next_backup_at_ms(
        &self,
        schedule: &Schedule,
        local_backup_times: Vec<u64>,
        now_ms: u64,
    ) -> Option<u64> {
        // If this node has no backup yet, `assumed_newest_ms` stands in for the time of its newest
        // backup. The first node assumes 0, so it starts at once. Every other node assumes the time
        // at which the schedule took effect, so it waits for its next slot.
        let slot @ (position, _) = self.schedule_slot();
        let schedule_age_ms = time::millis(
            MonotonicTime::from_millis(self.schedule_started_ms.load(Ordering::Relaxed)).elapsed(),
        );
        let assumed_newest_ms = if position == 0 {
            0
        } else {
            now_ms.saturating_sub(schedule_age_ms)
        };
        let newest_ms = schedule.newest_backup_ms(local_backup_times.into_iter(), now_ms);
        let slot_ms = schedule.next_backup_ms(newest_ms.unwrap_or(assumed_newest_ms), now_ms, slot);

        if !self.is_default_dir(&schedule.dir) {
            return Some(slot_ms);
        }
        // `coverage` tracks the whole cluster's backups, and may ask for a default backup ahead of
        // schedule. It learns of backups by polling, so it may not have seen this node's newest
        // backup yet. So if this node already has a backup for the current slot, wait for the next
        // slot. `coverage` then decides only whether a backup is needed at all.
        if newest_ms.is_some() && slot_ms > now_ms {
            return self
                .coverage
                .default_backup_due_ms(position, slot_ms)
                .map(|_| slot_ms);
        }
        self.coverage
            .default_backup_due_ms(position, slot_ms)
            .map(|at_ms| at_ms.max(now_ms))
    }

    /// Makes a backup if one is due, and records any failure for the alarm.
    async fn attempt_scheduled_backup(&self, schedule: &Schedule, history: &mut AttemptHistory) {
        if time::mono() < history.next_attempt_at {
            return;
        }
        let failure = self.back_up_if_due(schedule, history).await.err();
        history.failure_count = if failure.is_some() {
            history.failure_count + 1
        } else {
            0
        };

        // Do not delay the retry after a disk error, because such an attempt fails early and costs
        // little. Any other failed attempt is costly: it may have read most of the data, and it
        // adds an entry to the audit log.
        if failure.as_ref().is_some_and(|error| !is_disk_error(error)) {
            history.next_attempt_at = time::mono() + retry_delay(history.failure_count);
        }

        // Report a disk error at once, but other errors only from the second failure on. The first
        // attempt may fail merely because the nodes are starting together, and cannot reach each
        // other yet.
        let failure = failure
            .filter(|error| history.failure_count > 1 || is_disk_error(error))
            .map(|error| error.to_string());
        if let Some(why) = &failure {
            tracing::error!(why, dir = %schedule.dir.display(), "no backup was made");
            worker::record_error(why);
        }
        *self.last_failure.lock() = failure;
    }

    /// If this node's backup has failed or is overdue, returns the backup directory and the reason.
    pub(crate) fn scheduled_backup_failure(&self) -> Option<(PathBuf, String)> {
        let Backups {
            last_failure,
            last_up_to_date_ms,
            ..
        } = self;
        let schedule = self.configuration.current().local_backups.clone()?;
        let failure = last_failure.lock().clone();
        let up_to_date_at = MonotonicTime::from_millis(last_up_to_date_ms.load(Ordering::Relaxed));
        let now = MonotonicTime::now();

        let overdue_message = || {
            format!(
                "none was finished for {} minutes",
                now.since(up_to_date_at).as_secs() / 60
            )
        };
        let why = failure.or_else(|| {
            schedule
                .has_missed_backup(up_to_date_at.as_millis(), now.as_millis())
                .then(overdue_message)
        });
        let why = why.or_else(|| self.chain_failure(Destination::Directory))?;
        Some((schedule.dir.clone(), why))
    }

    async fn back_up_if_due(
        &self,
        schedule: &Schedule,
        history: &mut AttemptHistory,
    ) -> Result<(), NodeError> {
        let to_node_error = NodeError::io(ACTIVITY);
        if self.is_default_dir(&schedule.dir) && self.coverage.default_backup_due_ms(0, 0).is_none()
        {
            self.last_up_to_date_ms
                .store(MonotonicTime::now().as_millis(), Ordering::Relaxed);
            return Ok(());
        }

        let state = self.control.state();
        let identity = self.cluster.identity.clone();
        let dir = schedule.dir.clone();
        let identity_for_listing = identity.clone();
        let list_files = move || {
            Ok((
                files::list(&dir)?.len(),
                files::local_backup_times(&dir, &identity_for_listing)?,
            ))
        };
        let (file_count, local_backup_times) =
            worker::run_blocking(ACTIVITY, move || list_files().map_err(to_node_error)).await?;
        let now_ms = WallTime::now().as_millis();
        let started_at = MonotonicTime::now();

        // Skip the backup during a full restore. Leave `last_up_to_date_ms` unchanged, so that the
        // alarm for overdue backups can still fire. The alarm is justified: the restored buckets
        // may already accept writes, and no backup covers those writes.
        if state.is_full_restore_unfinished() {
            return Ok(());
        }
        // This directory may hold backups of another cluster, and an empty cluster may be waiting
        // to be restored from them. Do not add an empty backup, because it would become the newest
        // file.
        if self.is_cluster_empty() && file_count > local_backup_times.len() {
            self.last_up_to_date_ms
                .store(started_at.as_millis(), Ordering::Relaxed);
            return Ok(());
        }
        let next_backup_at_ms = self.next_backup_at_ms(schedule, local_backup_times, now_ms);
        if next_backup_at_ms.is_none_or(|at_ms| at_ms > now_ms)
            && !self.needs_base(Destination::Directory)
        {
            return Ok(());
        }

        // The partial file has a fixed name, so each attempt overwrites any leftover of the
        // previous one. Failed attempts therefore cannot fill the disk.
        let partial_path = schedule.dir.join(format!(
            "ringfort-{}-{}.{}",
            identity.name,
            identity.cluster,
            files::PARTIAL_EXTENSION
        ));
        let written = match self.write_backup(schedule, &partial_path, history).await {
            Ok(written) => written,
            Err(error) => {
                // Delete the partial file to free its space. If the deletion fails, the next
                // attempt overwrites the file.
                let _remove_result = worker::run_blocking(ACTIVITY, move || {
                    fs::remove_file(partial_path).map_err(to_node_error)
                })
                .await;
                return Err(error);
            }
        };

        let name = written.backup.name.clone();
        self.publish_backup(schedule, partial_path, written).await?;

        let dir = self.default_dir();
        self.delete_default_backups(move || dir.reclaim()).await;
        self.coverage.request_poll();
        self.last_up_to_date_ms
            .store(started_at.as_millis(), Ordering::Relaxed);
        tracing::info!(name, "a backup was made");
        Ok(())
    }

    /// Gives a written backup its final name, prunes the old ones, and starts the backup's chain.
    async fn publish_backup(
        &self,
        schedule: &Schedule,
        partial_path: PathBuf,
        written: WrittenBackup,
    ) -> Result<(), NodeError> {
        let WrittenBackup {
            file,
            backup,
            chain,
            digest,
        } = written;
        let name = backup.name.clone();
        let path = schedule.dir.join(&name);
        let (schedule, identity) = (schedule.clone(), self.cluster.identity.clone());
        worker::run_blocking_io(ACTIVITY, move || {
            file.sync_all()?;
            files::publish(&schedule, &identity, &partial_path, &backup)
        })
        .await?;

        if let Some(chain) = chain {
            let (at_ms, bytes) = (chain.at_ms(), digest.bytes);
            let create_folder =
                worker::run_blocking_io(ACTIVITY, move || folder::create(&path, at_ms, &digest));
            self.complete_chain(chain, (name, bytes), create_folder)
                .await;
        }
        Ok(())
    }

    /// The directories that may hold this machine's backups. Default backups remain for a while
    /// after an admin has configured another destination.
    pub(super) fn local_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = Vec::from_iter(self.schedule().map(|schedule| schedule.dir));
        dirs.push(self.default_path());
        dirs.dedup();
        dirs
    }

    pub(super) fn is_in_data_dir(&self, dir: &Path) -> bool {
        dir == self.disk.dir().join(BACKUPS_IN_DATA_DIR) || self.is_default_dir(dir)
    }

    /// Writes a backup to `partial_path`. Creates the file first, so that a backup starts only if
    /// the directory is usable.
    async fn write_backup(
        &self,
        schedule: &Schedule,
        partial_path: &Path,
        history: &mut AttemptHistory,
    ) -> Result<WrittenBackup, NodeError> {
        let to_node_error = NodeError::io(ACTIVITY);
        let is_in_data_dir = self.is_in_data_dir(&schedule.dir);
        let partial_path = partial_path.to_owned();
        let mut file = worker::run_blocking(ACTIVITY, move || {
            files::create(&partial_path, is_in_data_dir).map_err(to_node_error)
        })
        .await?;

        let disk_space = self.destination_space(&schedule.dir);
        let data_bytes = self.estimated_backup_bytes();
        let is_estimate_outdated = data_bytes < history.data_bytes / 10 * 9
            || (history.failure_count > 0 && history.estimated_at.elapsed() >= schedule.interval);
        if history.failure_count == 0 || is_estimate_outdated {
            history.data_bytes = data_bytes;
            history.estimated_at = time::mono();
        }
        self.check_space(
            schedule,
            disk_space.clone(),
            if is_estimate_outdated {
                Some(0)
            } else {
                history.expected_bytes
            },
        )
        .await?;

        let (mut backup, chain) = self.start_automatic_backup(Destination::Directory).await?;
        let mut digest = FileDigest::default();
        while let Some(chunk) = backup.chunks.recv().await {
            let chunk = chunk.map_err(to_node_error)?;
            let written_bytes = digest.bytes;
            digest.update(&chunk);
            let chunk_bytes = chunk.len() as u64;
            // The estimate of the space needed, in case this chunk does not fit: the bytes written
            // so far plus 10 %, plus the chunk. Later attempts do not start without that much
            // space, so an overestimate would block a backup that fits. Extrapolating to the whole
            // backup could overestimate, because buckets compress differently.
            let needed_bytes = written_bytes + written_bytes / 10 + chunk_bytes;
            let disk_space = disk_space.clone();
            let write_chunk = move || {
                if !disk_space.make_room(chunk_bytes)? {
                    return Ok(Err(disk_space.out_of_space_error(
                        needed_bytes,
                        disk_space.obtainable_bytes()?.saturating_add(written_bytes),
                    )));
                }
                file.write_all(&chunk).map(|()| Ok(file))
            };

            file = worker::run_blocking(ACTIVITY, move || write_chunk().map_err(to_node_error))
                .await?
                .map_err(|no_room_error| {
                    history.expected_bytes = Some(needed_bytes);
                    to_node_error(no_room_error)
                })?;
        }

        history.expected_bytes = None;
        Ok(WrittenBackup {
            file,
            backup,
            chain,
            digest,
        })
    }

    /// Checks that a backup of `expected_bytes` fits, and prunes old backups first if necessary. If
    /// `expected_bytes` is `None`, the size of the newest backup is assumed.
    async fn check_space(
        &self,
        schedule: &Schedule,
        disk_space: DestinationSpace,
        expected_bytes: Option<u64>,
    ) -> Result<(), NodeError> {
        let schedule = schedule.clone();
        let identity = self.cluster.identity.clone();
        let check = move || {
            let needed_bytes = expected_bytes
                .map_or_else(|| files::newest_backup_bytes(&schedule.dir, &identity), Ok)?;
            if disk_space.obtainable_bytes()? <= needed_bytes {
                files::prune(&schedule, &identity, WallTime::now().as_millis())?;
            }

            let available_bytes = disk_space.obtainable_bytes()?;
            if available_bytes > needed_bytes {
                Ok(())
            } else {
                Err(disk_space.out_of_space_error(needed_bytes, available_bytes))
            }
        };
        worker::run_blocking_io(ACTIVITY, check).await
    }
}

/// Makes backups when they are due.
impl Worker<Option<AttemptHistory>> for Backups {
    const NAME: &str = "backups";

    async fn work(self: &Arc<Self>, history: &mut Option<AttemptHistory>) -> Wake {
        if history.is_none() {
            let dir = self.default_dir();
            let data_dir = self.disk.dir().to_owned();
            self.delete_default_backups(move || {
                overlay::remove_leftovers(&data_dir)?;
                files::remove_partial_files(&dir.path)?;
                files::remove_partial_files(&dir.path.join(INCREMENTS_FOLDER))?;
                dir.reclaim()
            })
            .await;
        }

        let settings = self.configuration.current();
        if history.as_ref().is_none_or(|it| it.is_outdated(&settings)) {
            self.coverage.request_poll();
            *self.last_failure.lock() = None;
            for timestamp_ms in [&self.last_up_to_date_ms, &self.schedule_started_ms] {
                timestamp_ms.store(MonotonicTime::now().as_millis(), Ordering::Relaxed);
            }

            let exclusions_changed = history.as_ref().is_some_and(|it| {
                it.settings.backup_excluded_buckets != settings.backup_excluded_buckets
            });
            *history = Some(AttemptHistory {
                settings: Arc::clone(&settings),
                failure_count: 0,
                next_attempt_at: time::mono(),
                expected_bytes: exclusions_changed.then_some(0),
                estimated_at: time::mono(),
                data_bytes: 0,
            });
        }

        let (Some(schedule), Some(history)) = (&settings.local_backups, history) else {
            return Wake::Signal;
        };
        self.attempt_scheduled_backup(schedule, history).await;
        Wake::After(DUE_CHECK_INTERVAL)
    }

    async fn signal(&self, history: &mut Option<AttemptHistory>) {
        let mut settings = self.configuration.watch();
        let has_changed =
            |next: &Arc<Settings>| history.as_ref().is_none_or(|it| it.is_outdated(next));
        tokio::select! {
            _changed = async { settings.wait_for(has_changed).await.is_ok() } => {}
            () = self.coverage.backup_needed.notified() => {}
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
        let is_still_valid = |(cleaned_at, last_inputs): (Instant, _)| {
            cleaned_at.elapsed() < DUE_CHECK_INTERVAL && last_inputs == inputs
        };
        if !dir.is_disk_space_low() && last_cleanup.0.is_some_and(is_still_valid) {
            return Wake::Tick(SPACE_CHECK_INTERVAL);
        }
        last_cleanup.0 = Some((time::mono(), inputs));

        let is_superseded = self.coverage.has_configured_destination()
            && self.coverage.state() == CoverageState::Recent;
        let keep_count = settings
            .local_backups
            .as_ref()
            .map(Schedule::scheduled_count)
            .or(settings.s3_backups.as_ref().map(Schedule::scheduled_count));
        let delete_before_ms = match (self.coverage.newest_backup_ms(), keep_count) {
            (Some(newest_ms), Some(keep_count)) if is_superseded => {
                let retention_ms =
                    time::millis(settings.backup_interval).saturating_mul(keep_count as u64);
                Some(newest_ms.saturating_sub(retention_ms))
            }
            _ => None,
        };
        self.delete_default_backups(move || {
            delete_before_ms.map_or(Ok(()), |at_ms| dir.remove_older_than(at_ms))?;
            dir.reclaim()
        })
        .await;
        Wake::Tick(SPACE_CHECK_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::retry_delay;

    #[test]
    fn a_backup_that_keeps_failing_is_retried_less_often() {
        assert_eq!(
            [1, 2, 3, 10, u32::MAX].map(|failure_count| retry_delay(failure_count).as_secs()),
            [0, 0, 60, 480, 900]
        );
    }
}
