//! Writes automatic backups into this node's backup directory. Each backup is a copy of the whole
//! cluster. The nodes take turns, so that only one is busy at a time. If no destination is
//! configured, a node writes *default backups* into its data directory.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use ringfort_base::time::{self, WallTime};
use ringfort_config::shared::BACKUPS_IN_DATA_DIR;
use tokio::sync::mpsc;

use super::NewBackup;
use super::room::DestinationSpace;
use crate::chain::NewChain;
use crate::digest::FileDigest;
use crate::files::folder;
use crate::restore::overlay;
use crate::scheduler::{Attempt, AttemptOutcome, BaseWriter, Failure};
use crate::{BackupFile, Backups, files};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::kv::backup::Schedule;
use ringfort_proto::kv::backup::chain_files::INCREMENTS_FOLDER;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker;

/// How often a node checks whether a backup is due.
const DUE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The longest delay before a retry, however often the backup has failed.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(900);

/// Names the operation in error messages.
const ACTIVITY: &str = "keeping a backup";
const CHUNK_BYTES: u64 = 256 * 1024;

/// State that carries over between attempts.
pub struct WriterState {
    /// The file that the current attempt is writing.
    partial_path: Option<PathBuf>,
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

/// The delay before the next attempt. It is zero for the first two failures. Each later failure
/// adds one [`DUE_CHECK_INTERVAL`].
fn backoff(failure_count: u32) -> Duration {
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
        let list_files = move || files::list(&schedule.dir);
        let files = worker::run_blocking_io("listing backups", list_files).await?;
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

    /// The backup schedule as configured, even if it is not in effect. A cluster that was restored
    /// as a copy writes no backups outside its data directory, but needs the configured directory
    /// to list and read the backups there.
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
        let schedule_started_at = self.directory_status.lock().started_at;
        let schedule_age_ms = time::millis(schedule_started_at.elapsed());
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
        // `coverage` asks for a default backup ahead of schedule if the cluster has no recent
        // backup. Ignore that request if this node already has a backup for the current slot.
        // `coverage` learns of backups by polling, so it may not have seen that one yet.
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

    /// If this node's backup has failed or is overdue, returns the backup directory and the reason.
    pub(crate) fn scheduled_backup_failure(&self) -> Option<(PathBuf, String)> {
        let schedule = self.configuration.current().local_backups.clone()?;
        let reason = self.schedule_failure(Destination::Directory, &schedule)?;
        Some((schedule.dir, reason))
    }

    /// Gives a written backup its final name, and prunes the old ones. If incremental backups will
    /// build on this backup, also starts their chain.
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
            let (base_time, bytes) = (chain.base_time, digest.bytes);
            let create_folder = worker::run_blocking_io(ACTIVITY, move || {
                folder::create(&path, base_time, &digest)
            });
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
        state: &mut WriterState,
        is_retry: bool,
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
        let is_estimate_outdated = data_bytes < state.data_bytes / 10 * 9
            || (is_retry && state.estimated_at.elapsed() >= schedule.interval);
        if !is_retry || is_estimate_outdated {
            state.data_bytes = data_bytes;
            state.estimated_at = time::mono();
        }
        self.check_space(
            schedule,
            disk_space.clone(),
            if is_estimate_outdated {
                Some(0)
            } else {
                state.expected_bytes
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
            // `needed_bytes` is the free space that later attempts will require if this chunk does
            // not fit. It adds only 10 % to the bytes written, because an overestimate would block
            // a backup that fits. Extrapolating to the whole backup could overestimate, because
            // buckets compress differently.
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
                .map_err(|no_space_error| {
                    state.expected_bytes = Some(needed_bytes);
                    to_node_error(no_space_error)
                })?;
        }

        state.expected_bytes = None;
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

impl BaseWriter for Backups {
    const NAME: &str = "backups";
    const DESTINATION: Destination = Destination::Directory;

    type Location = PathBuf;
    type State = WriterState;

    fn backups(&self) -> &Backups {
        self
    }

    fn schedule(settings: &Settings) -> Option<&Schedule> {
        settings.local_backups.as_ref()
    }

    fn has_destination_changed(previous: &Settings, current: &Settings) -> bool {
        current.local_backups != previous.local_backups
            || current.backup_space_limit != previous.backup_space_limit
    }

    async fn reset(&self, previous: Option<&Settings>, current: &Settings) -> WriterState {
        if previous.is_none() {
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

        let have_exclusions_changed = previous
            .is_some_and(|it| it.backup_excluded_buckets != current.backup_excluded_buckets);
        WriterState {
            partial_path: None,
            expected_bytes: have_exclusions_changed.then_some(0),
            estimated_at: time::mono(),
            data_bytes: 0,
        }
    }

    fn first_check_delay() -> Duration {
        Duration::ZERO
    }

    fn check_interval() -> Duration {
        DUE_CHECK_INTERVAL
    }

    async fn wait_until_backup_needed(&self) {
        self.coverage.backup_needed.notified().await;
    }

    async fn write_if_due(
        &self,
        schedule: &Schedule,
        state: &mut WriterState,
        attempt: Attempt,
    ) -> Result<AttemptOutcome, NodeError> {
        if self.is_default_dir(&schedule.dir) && self.coverage.default_backup_due_ms(0, 0).is_none()
        {
            return Ok(AttemptOutcome::UpToDate);
        }
        if !attempt.may_write {
            return Ok(AttemptOutcome::Deferred);
        }

        let (dir, identity) = (schedule.dir.clone(), self.cluster.identity.clone());
        let (file_count, local_backup_times) = worker::run_blocking_io(ACTIVITY, move || {
            Ok((
                files::list(&dir)?.len(),
                files::local_backup_times(&dir, &identity)?,
            ))
        })
        .await?;

        // This directory may hold backups of another cluster, and an empty cluster may be waiting
        // to be restored from them. Do not add an empty backup, because it would become the newest
        // file.
        if self.is_cluster_empty() && file_count > local_backup_times.len() {
            return Ok(AttemptOutcome::UpToDate);
        }

        let now_ms = WallTime::now().as_millis();
        let next_backup_at_ms = self.next_backup_at_ms(schedule, local_backup_times, now_ms);
        if next_backup_at_ms.is_none_or(|at_ms| at_ms > now_ms)
            && !self.needs_base(Destination::Directory)
        {
            return Ok(AttemptOutcome::NotDue);
        }

        // The partial file has a fixed name, so each attempt overwrites any leftover of the
        // previous one. Failed attempts therefore cannot fill the disk.
        let identity = &self.cluster.identity;
        let partial_path = schedule.dir.join(format!(
            "ringfort-{}-{}.{}",
            identity.name,
            identity.cluster,
            files::PARTIAL_EXTENSION
        ));
        state.partial_path = Some(partial_path.clone());
        let written = self
            .write_backup(schedule, &partial_path, state, attempt.failure_count > 0)
            .await?;

        let name = written.backup.name.clone();
        state.partial_path = None;
        self.publish_backup(schedule, partial_path, written).await?;

        let dir = self.default_dir();
        self.delete_default_backups(move || dir.reclaim()).await;
        self.coverage.request_poll();
        tracing::info!(name, "a backup was made");
        Ok(AttemptOutcome::UpToDate)
    }

    async fn clean_up(&self, state: &mut WriterState) {
        if let Some(path) = state.partial_path.take() {
            let remove = worker::run_blocking_io(ACTIVITY, move || fs::remove_file(path));
            // If the removal fails, the next attempt overwrites the file.
            let _remove_result = remove.await;
        }
    }

    fn is_destination_error(_: &Schedule, error: &NodeError) -> bool {
        // An I/O error of the kind `Other` comes from the stream that produces the backup, not from
        // the disk.
        matches!(error, NodeError::Io { source, .. } if source.kind() != io::ErrorKind::Other)
    }

    fn retry_delay(schedule: &Schedule, failure: &Failure) -> Duration {
        // Retry a disk error without back-off, because such an attempt fails early and costs
        // little. Any other failed attempt may have read most of the data, and has added an entry
        // to the audit log.
        if Self::is_destination_error(schedule, &failure.error) {
            Duration::ZERO
        } else {
            backoff(failure.count)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::backoff;

    #[test]
    fn a_backup_that_keeps_failing_is_retried_less_often() {
        assert_eq!(
            [1, 2, 3, 10, u32::MAX].map(|failure_count| backoff(failure_count).as_secs()),
            [0, 0, 60, 480, 900]
        );
    }
}
