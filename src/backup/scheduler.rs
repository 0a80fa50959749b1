//! Scheduled backups into this node's backup directory. The nodes take turns, so that only one is busy at a time and
//! each of their disks holds a copy of the whole cluster.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};

use ringfort_config::shared::BACKUPS_INSIDE;
use tokio::sync::mpsc;

use super::NewBackup;
use super::room::{self, Room};
use crate::{BackupFile, Backups, files};
use ringfort_base::time;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::kv::backup;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker;

/// How often a node checks whether a backup is due.
const BACKUP_TICK: Duration = Duration::from_secs(60);

const KEEPING: &str = "keeping a backup";
const PIECE_BYTES: u64 = 256 * 1024;

/// What one attempt leaves to the next, while the settings stay the same.
struct History {
    failures: u32,
    /// The expected size of a backup; `None` for that of the last file.
    expected_bytes: Option<u64>,
    /// An estimate holds attempts off for one interval, or until the data is a tenth smaller than `data_bytes`.
    expected_since: Instant,
    data_bytes: u64,
}

fn is_of_the_disk(error: &NodeError) -> bool {
    // An error that aborted the backup's stream has the kind `Other`.
    matches!(error, NodeError::Io { source, .. } if source.kind() != io::ErrorKind::Other)
}

impl Backups {
    /// The backups in this node's directory, newest first. `None` if it has no schedule.
    pub async fn list(&self) -> Result<Option<Vec<BackupFile>>, NodeError> {
        let Some(schedule) = self.schedule() else { return Ok(None) };
        let read =
            move || files::list(&schedule.dir).map_err(|source| NodeError::Io { doing: "listing backups", source });
        let files = worker::block("listing backups", read).await?;
        Ok(Some(files.into_iter().map(|(_, kept)| kept).collect()))
    }

    /// Streams one of the listed backups.
    pub async fn read(&self, caller: &Caller, name: &str) -> Result<Pieces, NodeError> {
        let missing = || NodeError::Unsuitable(format!("there is no backup `{name}` on this node"));
        let schedule = self.schedule().ok_or_else(missing)?;
        // Accept only backup names, so that no name can reach another file.
        let known = backup::time_of(name).is_some() && !name.contains('/');
        let path = schedule.dir.join(name);
        let opened = worker::block("opening a backup", move || Ok(known.then(|| File::open(path).ok()).flatten()));
        let mut file = opened.await?.ok_or_else(missing)?;
        // Without a majority the audit takes no entry, but that is when a backup is needed most.
        if self.control.group.catch_up().await.is_ok() {
            self.control.note(caller, AuditAction::Inspect, format!("downloads the backup `{name}`")).await?;
        } else {
            tracing::warn!(name, "a backup is downloaded while the audit takes no entries");
        }
        let (to, pieces) = mpsc::channel(1);
        worker::feed("reading a backup", to.clone(), async move {
            loop {
                let read = worker::block("reading a backup", move || {
                    let mut piece = Vec::new();
                    let read = (&mut file).take(PIECE_BYTES).read_to_end(&mut piece);
                    read.map(|_| (file, piece)).map_err(|source| NodeError::Io { doing: "reading a backup", source })
                });
                let piece;
                (file, piece) = match read.await {
                    Ok((_, piece)) if piece.is_empty() => return,
                    Ok(read) => read,
                    Err(error) => {
                        let _gone = to.send(Err(io::Error::other(error))).await;
                        return;
                    }
                };
                if to.send(Ok(piece.into())).await.is_err() {
                    return;
                }
            }
        });
        Ok(pieces)
    }

    /// Makes backups when they are due, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut settings = self.configuration.watch();
        let mut without = settings.borrow().backup_without.clone();
        while !self.stopping.has_begun() {
            let current = Arc::clone(&settings.borrow_and_update());
            let schedule = current.backups.clone();
            let has_other_buckets = std::mem::replace(&mut without, current.backup_without.clone()) != without;
            let differs = |next: &Arc<Settings>| next.backups != schedule || next.backup_without != without;

            *self.failed.lock() = None;
            [&self.good_ms, &self.scheduled_ms].iter().for_each(|ms| ms.store(time::steady_ms().0, Ordering::Relaxed));
            let mut history = History {
                failures: 0,
                expected_bytes: has_other_buckets.then_some(0),
                expected_since: time::mono(),
                data_bytes: 0,
            };
            loop {
                if let Some(schedule) = &schedule {
                    self.take_turn(schedule, &mut history).await;
                }
                tokio::select! {
                 () = self.stopping.begun() => return,
                 _other = async { settings.wait_for(differs).await.is_ok() } => break,
                 () = tokio::time::sleep(BACKUP_TICK), if schedule.is_some() => {}
                }
            }
        }
    }

    pub(super) fn schedule(&self) -> Option<Schedule> {
        self.configuration.now().backups.clone()
    }

    /// When this machine's next backup is due, given the times of those that it has.
    pub(super) fn next_ms(&self, schedule: &Schedule, own: Vec<u64>, now_ms: u64) -> u64 {
        let state = self.control.state();
        // The first node begins at once, and the others wait for their turns.
        let members: Vec<_> = state.members.keys().filter(|node| state.member(**node).is_some()).collect();
        let place = members.iter().take_while(|node| ***node != self.cluster.who.node).count() as u64;
        let waited_ms = time::steady_ms().0.saturating_sub(self.scheduled_ms.load(Ordering::Relaxed));
        let never_ms = if place == 0 { 0 } else { now_ms.saturating_sub(waited_ms) };
        let newest_ms = schedule.newest(own.into_iter(), now_ms).unwrap_or(never_ms);
        schedule.next_ms(newest_ms, now_ms, (place, members.len() as u64))
    }

    async fn take_turn(&self, schedule: &Schedule, history: &mut History) {
        let failed = self.back_up_if_due(schedule, history).await.err();
        history.failures = if failed.is_some() { history.failures + 1 } else { 0 };
        // Ignore a first failure, because nodes that start together cannot reach each other yet. A disk error counts at
        // once.
        let failed =
            failed.filter(|error| history.failures > 1 || is_of_the_disk(error)).map(|error| error.to_string());
        if let Some(why) = &failed {
            tracing::error!(why, dir = %schedule.dir.display(), "no backup was made");
        }
        *self.failed.lock() = failed;
    }

    /// The directory and the reason, if this node's backup has failed or is overdue.
    pub(crate) fn overdue(&self) -> Option<(PathBuf, String)> {
        let Backups { failed, good_ms, .. } = self;
        let schedule = self.schedule()?;
        let failed = failed.lock().clone();
        let good_ms = good_ms.load(Ordering::Relaxed);
        let now_ms = time::steady_ms().0;
        let too_old = || format!("none was finished for {} minutes", now_ms.saturating_sub(good_ms) / 60_000);
        let why = failed.or_else(|| schedule.is_too_old(good_ms, now_ms).then(too_old))?;
        Some((schedule.dir.clone(), why))
    }

    async fn back_up_if_due(&self, schedule: &Schedule, history: &mut History) -> Result<(), NodeError> {
        let failed = |source| NodeError::Io { doing: KEEPING, source };
        let state = self.control.state();
        let who = self.cluster.who.clone();
        let dir = schedule.dir.clone();
        let owner = who.clone();
        let look = move || Ok((files::list(&dir)?.len(), files::own(&dir, &owner)?));
        let (count, own) = worker::block(KEEPING, move || look().map_err(failed)).await?;
        let now_ms = time::wall_ms();
        let steady_ms = time::steady_ms().0;
        // Skip the backup but let it become overdue, because other buckets may take writes meanwhile.
        if state.is_being_restored() {
            return Ok(());
        }
        // An empty cluster may be waiting for a restore, so the newest file must remain the one to restore.
        if self.is_cluster_empty() && count > own.len() {
            self.good_ms.store(steady_ms, Ordering::Relaxed);
            return Ok(());
        }
        if self.next_ms(schedule, own, now_ms) > now_ms {
            return Ok(());
        }
        // A fixed name, so that failed attempts do not fill the disk.
        let part = schedule.dir.join(format!("ringfort-{}-{}.part", who.name, who.cluster));
        let (file, made) = match self.write_backup(schedule, &part, history).await {
            Ok(written) => written,
            Err(error) => {
                // Free the space. If that fails too, the next attempt overwrites the file.
                let _left = worker::block(KEEPING, move || fs::remove_file(part).map_err(failed)).await;
                return Err(error);
            }
        };
        let schedule = schedule.clone();
        let name = made.name.clone();
        worker::block(KEEPING, move || {
            file.sync_all().and_then(|()| files::publish(&schedule, &who, &part, &made)).map_err(failed)
        })
        .await?;
        self.good_ms.store(steady_ms, Ordering::Relaxed);
        tracing::info!(name, "a backup was made");
        Ok(())
    }

    pub(super) fn is_inside(&self, dir: &Path) -> bool {
        dir == self.disk.dir().join(BACKUPS_INSIDE)
    }

    /// Creates the file first, so that a backup starts only if the directory is usable.
    async fn write_backup(
        &self,
        schedule: &Schedule,
        part: &Path,
        history: &mut History,
    ) -> Result<(File, NewBackup), NodeError> {
        let failed = |source| NodeError::Io { doing: KEEPING, source };
        let is_inside = self.is_inside(&schedule.dir);
        let part = part.to_owned();
        let mut file = worker::block(KEEPING, move || files::create(&part, is_inside).map_err(failed)).await?;

        let room = Room::new(&schedule.dir, &self.disk, &self.store);
        let data_bytes = self.planned_bytes();
        let is_outdated = data_bytes < history.data_bytes / 10 * 9
            || (history.failures > 0 && history.expected_since.elapsed() >= schedule.every);
        if history.failures == 0 || is_outdated {
            history.data_bytes = data_bytes;
            history.expected_since = time::mono();
        }
        self.check_room(schedule, room.clone(), if is_outdated { Some(0) } else { history.expected_bytes }).await?;

        let mut made = self.make_automatic().await?;
        let mut written = 0;
        while let Some(piece) = made.pieces.recv().await {
            let piece = piece.map_err(failed)?;
            let bytes = piece.len() as u64;
            let room = room.clone();
            let write =
                move || if room.available()? < bytes { Ok(None) } else { file.write_all(&piece).map(|()| Some(file)) };

            let Some(longer) = worker::block(KEEPING, move || write().map_err(failed)).await? else {
                // No extrapolation: buckets compress differently, and a high guess would hold off a backup that fits.
                let needed = written + written / 10 + bytes;
                history.expected_bytes = Some(needed);
                return Err(failed(room::lacking(needed, written)));
            };
            file = longer;
            written += bytes;
        }

        history.expected_bytes = None;
        Ok((file, made))
    }

    async fn check_room(&self, schedule: &Schedule, room: Room, expected_bytes: Option<u64>) -> Result<(), NodeError> {
        let schedule = schedule.clone();
        let who = self.cluster.who.clone();
        let check = move || {
            let needed = expected_bytes.map_or_else(|| files::newest_bytes(&schedule.dir, &who), Ok)?;
            if room.available()? <= needed {
                files::prune(&schedule, &who, time::wall_ms())?;
            }

            let available = room.available()?;
            if available > needed { Ok(()) } else { Err(room::lacking(needed, available)) }
        };
        worker::block(KEEPING, move || check().map_err(|source| NodeError::Io { doing: KEEPING, source })).await
    }
}
