//! Scheduled backups into this node's backup directory. The nodes take turns, so that only one is
//! busy at a time and each of their disks holds a copy of the whole cluster.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};

use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_config::shared::BACKUPS_INSIDE;
use tokio::sync::mpsc;

use super::NewBackup;
use super::coverage::CoverageState;
use super::room::Room;
use crate::{BackupFile, Backups, files};
use ringfort_config::disk_share::DiskShare;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// How often a node checks whether a backup is due.
const DUE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The longest delay after repeated failures.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(900);
/// How often a node with default backups checks whether writes need their space. The disk is
/// measured as often.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Names the operation in error messages.
const ACTIVITY: &str = "keeping a backup";
const CHUNK_BYTES: u64 = 256 * 1024;

/// State that carries over between attempts. It is reset when the backup settings change.
pub struct AttemptHistory {
    settings: Arc<Settings>,
    failures: u32,
    not_before: Instant,
    /// The expected size of the next backup. `None` means the size of the newest backup file.
    expected_bytes: Option<u64>,
    /// When the estimate was made. An estimate that exceeds the free space blocks attempts for one
    /// interval, or until the data is a tenth smaller than `data_bytes`.
    expected_since: Instant,
    data_bytes: u64,
}

impl AttemptHistory {
    fn is_outdated(&self, now: &Settings) -> bool {
        let known = &self.settings;
        now.backups != known.backups
            || now.backup_without != known.backup_without
            || now.backup_space != known.backup_space
    }
}

fn is_disk_error(error: &NodeError) -> bool {
    // An error that aborted the backup's stream has the kind `Other`.
    matches!(error, NodeError::Io { source, .. } if source.kind() != io::ErrorKind::Other)
}

/// No delay after the first two failures, and one check more after each later one.
fn retry_delay(failures: u32) -> Duration {
    DUE_CHECK_INTERVAL
        .saturating_mul(failures.saturating_sub(2))
        .min(RETRY_DELAY_MAX)
}

impl Backups {
    /// The backups in this node's directory, newest first. `None` if it has no schedule.
    pub async fn list(&self) -> Result<Option<Vec<BackupFile>>, NodeError> {
        let Some(schedule) = self.schedule() else {
            return Ok(None);
        };
        let read = move || files::list(&schedule.dir);
        let files = worker::block_io("listing backups", read).await?;
        Ok(Some(files.into_iter().map(|(_, kept)| kept).collect()))
    }

    /// Streams one of the listed backups.
    pub async fn read(&self, caller: &Caller, name: &str) -> Result<Pieces, NodeError> {
        let missing = || NodeError::Unsuitable(format!("there is no backup `{name}` on this node"));
        let mut file = self.open_listed(name).await?.ok_or_else(missing)?;

        // Without a majority the audit log cannot be written. Allow the download anyway, because
        // that is when a backup is needed most.
        if self.control.group.catch_up().await.is_ok() {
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

        let (to, chunks) = mpsc::channel(1);
        worker::feed("reading a backup", to.clone(), async move {
            loop {
                let read = worker::block_io("reading a backup", move || {
                    let mut chunk = Vec::new();
                    let read = (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk);
                    read.map(|_| (file, chunk))
                });
                let chunk;
                (file, chunk) = match read.await {
                    Ok((_, chunk)) if chunk.is_empty() => return,
                    Ok(read) => read,
                    Err(error) => {
                        let _gone = to.send(Err(io::Error::other(error))).await;
                        return;
                    }
                };
                if to.send(Ok(chunk.into())).await.is_err() {
                    return;
                }
            }
        });
        Ok(chunks)
    }

    /// Runs `delete`, which returns how many default backups it has deleted for lack of space.
    async fn tidy(&self, delete: impl FnOnce() -> io::Result<usize> + Send + 'static) {
        match worker::block_io(ACTIVITY, delete).await {
            Ok(0) => {}
            Ok(_) => self.coverage.expire_survey(),
            Err(error) => {
                tracing::warn!(%error, "old default backups could not be deleted");
                worker::record_error(&error);
            }
        }
    }

    /// The schedule as configured. A restored copy reads its directory even if it writes nothing
    /// there.
    pub(super) fn schedule(&self) -> Option<Schedule> {
        self.configuration.now().configured().backups.clone()
    }

    /// This node's position in the order of turns, and the number of nodes.
    pub(super) fn turn(&self) -> (u64, u64) {
        let state = self.control.state();
        let members: Vec<_> = state
            .members
            .keys()
            .filter(|node| state.member(**node).is_some())
            .collect();
        (
            members
                .iter()
                .take_while(|node| ***node != self.cluster.who.node)
                .count() as u64,
            members.len() as u64,
        )
    }

    /// When this machine's next backup is due, or `None` if it needs none. `own` has the times of
    /// its existing backups.
    pub(super) fn next_backup_at_ms(
        &self,
        schedule: &Schedule,
        own: Vec<u64>,
        now_ms: u64,
    ) -> Option<u64> {
        // The first node begins at once, and the others wait for their turns.
        let turn @ (place, _) = self.turn();
        let waited_ms = time::millis(
            SteadyTime::from_millis(self.scheduled_ms.load(Ordering::Relaxed)).elapsed(),
        );
        let never_ms = if place == 0 {
            0
        } else {
            now_ms.saturating_sub(waited_ms)
        };
        let newest_ms = schedule.newest(own.into_iter(), now_ms);
        let turn_ms = schedule.next_ms(newest_ms.unwrap_or(never_ms), now_ms, turn);

        if !self.is_default_dir(&schedule.dir) {
            return Some(turn_ms);
        }
        // The survey may not have seen this node's last backup yet.
        if newest_ms.is_some() && turn_ms > now_ms {
            return self
                .coverage
                .default_backup_ms(place, turn_ms)
                .map(|_| turn_ms);
        }
        self.coverage
            .default_backup_ms(place, turn_ms)
            .map(|at_ms| at_ms.max(now_ms))
    }

    /// Makes a backup if one is due, and records any failure for the alarm.
    async fn attempt_scheduled_backup(&self, schedule: &Schedule, history: &mut AttemptHistory) {
        if time::mono() < history.not_before {
            return;
        }
        let failed = self.back_up_if_due(schedule, history).await.err();
        history.failures = if failed.is_some() {
            history.failures + 1
        } else {
            0
        };

        // A disk error is found at little cost. Any other attempt may have read most of the data,
        // and is audited.
        if failed.as_ref().is_some_and(|error| !is_disk_error(error)) {
            history.not_before = time::mono() + retry_delay(history.failures);
        }

        // Ignore a first failure, because nodes that start together cannot reach each other yet. A
        // disk error counts at once.
        let failed = failed
            .filter(|error| history.failures > 1 || is_disk_error(error))
            .map(|error| error.to_string());
        if let Some(why) = &failed {
            tracing::error!(why, dir = %schedule.dir.display(), "no backup was made");
            worker::record_error(why);
        }
        *self.failed.lock() = failed;
    }

    /// The directory and the reason, if this node's backup has failed or is overdue.
    pub(crate) fn scheduled_backup_failure(&self) -> Option<(PathBuf, String)> {
        let Backups {
            failed, good_ms, ..
        } = self;
        let schedule = self.configuration.now().backups.clone()?;
        let failed = failed.lock().clone();
        let good_at = SteadyTime::from_millis(good_ms.load(Ordering::Relaxed));
        let now = SteadyTime::now();

        let too_old = || {
            format!(
                "none was finished for {} minutes",
                now.since(good_at).as_secs() / 60
            )
        };
        let why = failed.or_else(|| {
            schedule
                .is_too_old(good_at.as_millis(), now.as_millis())
                .then(too_old)
        })?;
        Some((schedule.dir.clone(), why))
    }

    async fn back_up_if_due(
        &self,
        schedule: &Schedule,
        history: &mut AttemptHistory,
    ) -> Result<(), NodeError> {
        let failed = NodeError::io(ACTIVITY);
        if self.is_default_dir(&schedule.dir) && self.coverage.default_backup_ms(0, 0).is_none() {
            self.good_ms
                .store(SteadyTime::now().as_millis(), Ordering::Relaxed);
            return Ok(());
        }

        let state = self.control.state();
        let who = self.cluster.who.clone();
        let dir = schedule.dir.clone();
        let owner = who.clone();
        let list_files = move || {
            Ok((
                files::list(&dir)?.len(),
                files::own_backup_times(&dir, &owner)?,
            ))
        };
        let (count, own) = worker::block(ACTIVITY, move || list_files().map_err(failed)).await?;
        let now_ms = WallTime::now().as_millis();
        let began = SteadyTime::now();

        // Skip the backup during a restore, but let the overdue alarm fire: buckets that are
        // already restored may accept writes, which no backup covers yet.
        if state.is_being_restored() {
            return Ok(());
        }
        // An empty cluster may be waiting for a restore. Make no empty backup, which would then be
        // the newest file in the directory.
        if self.is_cluster_empty() && count > own.len() {
            self.good_ms.store(began.as_millis(), Ordering::Relaxed);
            return Ok(());
        }
        if self
            .next_backup_at_ms(schedule, own, now_ms)
            .is_none_or(|at_ms| at_ms > now_ms)
        {
            return Ok(());
        }

        // The partial file has a fixed name, so that failed attempts do not fill the disk.
        let partial_path = schedule.dir.join(format!(
            "ringfort-{}-{}.{}",
            who.name,
            who.cluster,
            files::PARTIAL
        ));
        let (file, new_backup) = match self.write_backup(schedule, &partial_path, history).await {
            Ok(written) => written,
            Err(error) => {
                // Free the space. If that fails too, the next attempt overwrites the file.
                let _best_effort = worker::block(ACTIVITY, move || {
                    fs::remove_file(partial_path).map_err(failed)
                })
                .await;
                return Err(error);
            }
        };

        let schedule = schedule.clone();
        let name = new_backup.name.clone();
        worker::block(ACTIVITY, move || {
            file.sync_all()
                .and_then(|()| files::publish(&schedule, &who, &partial_path, &new_backup))
                .map_err(failed)
        })
        .await?;

        let dir = self.default_dir();
        self.tidy(move || dir.reclaim()).await;
        self.coverage.expire_survey();
        self.good_ms.store(began.as_millis(), Ordering::Relaxed);
        tracing::info!(name, "a backup was made");
        Ok(())
    }

    pub(super) fn is_in_data_dir(&self, dir: &Path) -> bool {
        dir == self.disk.dir().join(BACKUPS_INSIDE) || self.is_default_dir(dir)
    }

    /// Writes a backup to `partial_path`. Creates the file first, so that a backup starts only if
    /// the directory is usable.
    async fn write_backup(
        &self,
        schedule: &Schedule,
        partial_path: &Path,
        history: &mut AttemptHistory,
    ) -> Result<(File, NewBackup), NodeError> {
        let failed = NodeError::io(ACTIVITY);
        let is_in_data_dir = self.is_in_data_dir(&schedule.dir);
        let partial_path = partial_path.to_owned();
        let mut file = worker::block(ACTIVITY, move || {
            files::create(&partial_path, is_in_data_dir).map_err(failed)
        })
        .await?;

        let room = self.room(&schedule.dir);
        let data_bytes = self.estimated_backup_bytes();
        let is_outdated = data_bytes < history.data_bytes / 10 * 9
            || (history.failures > 0 && history.expected_since.elapsed() >= schedule.every);
        if history.failures == 0 || is_outdated {
            history.data_bytes = data_bytes;
            history.expected_since = time::mono();
        }
        self.check_space(
            schedule,
            room.clone(),
            if is_outdated {
                Some(0)
            } else {
                history.expected_bytes
            },
        )
        .await?;

        let mut new_backup = self.start_automatic_backup().await?;
        let mut written = 0;
        while let Some(chunk) = new_backup.pieces.recv().await {
            let chunk = chunk.map_err(failed)?;
            let bytes = chunk.len() as u64;
            // Do not extrapolate the full size: buckets compress differently, and an overestimate
            // would block a backup that fits.
            let needed = written + written / 10 + bytes;
            let room = room.clone();
            let write = move || {
                if !room.make_room(bytes)? {
                    return Ok(Err(
                        room.out_of_space(needed, room.obtainable()?.saturating_add(written))
                    ));
                }
                file.write_all(&chunk).map(|()| Ok(file))
            };

            file = worker::block(ACTIVITY, move || write().map_err(failed))
                .await?
                .map_err(|no_room| {
                    history.expected_bytes = Some(needed);
                    failed(no_room)
                })?;
            written += bytes;
        }

        history.expected_bytes = None;
        Ok((file, new_backup))
    }

    /// Fails unless a backup of `expected_bytes` fits, after pruning if necessary. `None` means the
    /// size of the newest backup.
    async fn check_space(
        &self,
        schedule: &Schedule,
        room: Room,
        expected_bytes: Option<u64>,
    ) -> Result<(), NodeError> {
        let schedule = schedule.clone();
        let who = self.cluster.who.clone();
        let check = move || {
            let needed =
                expected_bytes.map_or_else(|| files::newest_bytes(&schedule.dir, &who), Ok)?;
            if room.obtainable()? <= needed {
                files::prune(&schedule, &who, WallTime::now().as_millis())?;
            }

            let available = room.obtainable()?;
            if available > needed {
                Ok(())
            } else {
                Err(room.out_of_space(needed, available))
            }
        };
        worker::block_io(ACTIVITY, check).await
    }
}

/// Makes backups when they are due.
impl Worker<Option<AttemptHistory>> for Backups {
    const NAME: &str = "backups";

    async fn work(self: &Arc<Self>, history: &mut Option<AttemptHistory>) -> Wake {
        if history.is_none() {
            let dir = self.default_dir();
            self.tidy(move || files::remove_partial_files(&dir.path).and_then(|()| dir.reclaim()))
                .await;
        }

        let settings = self.configuration.now();
        if history.as_ref().is_none_or(|it| it.is_outdated(&settings)) {
            self.coverage.expire_survey();
            *self.failed.lock() = None;
            for ms in [&self.good_ms, &self.scheduled_ms] {
                ms.store(SteadyTime::now().as_millis(), Ordering::Relaxed);
            }

            let exclusions_changed = history
                .as_ref()
                .is_some_and(|it| it.settings.backup_without != settings.backup_without);
            *history = Some(AttemptHistory {
                settings: Arc::clone(&settings),
                failures: 0,
                not_before: time::mono(),
                expected_bytes: exclusions_changed.then_some(0),
                expected_since: time::mono(),
                data_bytes: 0,
            });
        }

        let (Some(schedule), Some(history)) = (&settings.backups, history) else {
            return Wake::Signal;
        };
        self.attempt_scheduled_backup(schedule, history).await;
        Wake::After(DUE_CHECK_INTERVAL)
    }

    async fn signal(&self, history: &mut Option<AttemptHistory>) {
        let mut settings = self.configuration.watch();
        let differs = |next: &Arc<Settings>| history.as_ref().is_none_or(|it| it.is_outdated(next));
        tokio::select! {
            _changed = async { settings.wait_for(differs).await.is_ok() } => {}
            () = self.coverage.backup_needed.notified() => {}
        }
    }
}

/// When the default backups were last tidied, with the setting `backup_space` and the time of the
/// newest backup then.
#[derive(Default)]
pub struct LastTidying(Option<(Instant, (DiskShare, Option<u64>))>);

/// Deletes default backups that are in the way, or that backups in another place have replaced.
impl Worker<LastTidying> for Backups {
    const NAME: &str = "default backups";
    const STOP: Stop = Stop::Cancel;
    const START: Wake = Wake::After(SPACE_CHECK_INTERVAL);

    async fn work(self: &Arc<Self>, tidied: &mut LastTidying) -> Wake {
        if self.disk.reclaimable() == 0 {
            return Wake::Tick(10 * SPACE_CHECK_INTERVAL);
        }

        let settings = self.configuration.now();
        let dir = self.default_dir();
        let inputs = (settings.backup_space, self.coverage.newest_ms());
        let is_recent =
            |(at, known): (Instant, _)| at.elapsed() < DUE_CHECK_INTERVAL && known == inputs;
        if !dir.is_disk_short() && tidied.0.is_some_and(is_recent) {
            return Wake::Tick(SPACE_CHECK_INTERVAL);
        }
        tidied.0 = Some((time::mono(), inputs));

        let is_replaced =
            self.coverage.is_configured() && self.coverage.verdict() == CoverageState::Recent;
        let keep = settings
            .backups
            .as_ref()
            .map(|it| it.keep)
            .or(settings.s3_backups.as_ref().map(|it| it.keep));
        let expiry_ms = match (self.coverage.newest_ms(), keep) {
            (Some(newest_ms), Some(keep)) if is_replaced => {
                let kept_ms = time::millis(settings.backup_every).saturating_mul(keep as u64);
                Some(newest_ms.saturating_sub(kept_ms))
            }
            _ => None,
        };
        self.tidy(move || {
            expiry_ms.map_or(Ok(()), |at_ms| dir.remove_older_than(at_ms))?;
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
            [1, 2, 3, 10, u32::MAX].map(|failures| retry_delay(failures).as_secs()),
            [0, 0, 60, 480, 900]
        );
    }
}
