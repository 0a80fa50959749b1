//! Uploads one backup of the cluster in each interval. The folder's list says whether one is due, so no state is shared.
//!
//! Any node may upload, so one that cannot reach S3 holds up nothing. A node first announces its attempt and then asks the
//! others, and yields if one of them has announced too. If a split still leads to two uploads, one aborts the other.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::client::{Client, Object, Upload};
use super::{Name, RETRY_BRIEFLY, RETRY_FOR, S3Backups};
use crate::failed;
use ringfort_base::time;
use ringfort_proto::control::Refused;
use ringfort_proto::control::format::Level;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_proto::kv::backup::{ENCRYPTED, Saved, Schedule};
use ringfort_runtime::cluster::questions::ASK_WITHIN;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::settings::s3::S3Folder;

/// A random time up to this one passes between two checks, so that nodes seldom announce together.
const TICK_MS: u64 = 4000;
/// An uploader that stops responding keeps its turn for so long.
const TAKEOVER_AFTER: Duration = Duration::from_secs(30);
/// A failed attempt is repeated after this time, or after so many times its duration.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const RETRY_FACTOR: u32 = 5;
/// An unfinished upload of another cluster is abandoned at this age.
const ABANDONED_MS: u64 = 7 * 86_400_000;

/// S3 takes 10,000 parts of at least 5 MiB, and some servers need them equal. So their size follows an estimate, and grows
/// only if that was far too low.
const PART_BYTES_MIN: u64 = 8 * 1024 * 1024;
const PARTS_PLANNED: u64 = 5000;
const PARTS_BEFORE_GROWTH: usize = 7000;
const PARTS_PER_DOUBLING: usize = 600;

/// What a node tells the others.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Announcement {
    /// [`S3Folder::fingerprint`] of its settings.
    folder: u64,
    is_uploading: bool,
    /// The newest backup of this cluster that it has seen in the folder.
    pub(super) newest_ms: u64,
}

/// What one check leaves to the next.
struct History {
    failures: u32,
    not_before: Instant,
    peer_uploaded_at: Option<Instant>,
}

/// Ends the announcement, also if the attempt is cancelled.
struct Announced<'s>(&'s S3Backups);

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.0.status.lock().announcement.is_uploading = false;
    }
}

impl S3Backups {
    /// Uploads backups when they are due, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut settings = self.backups.configuration.watch();
        let relevant = |it: &Settings| (it.s3_backups.clone(), it.backup_without.clone(), it.backup_keys.is_empty());

        while !self.backups.stopping.has_begun() {
            let current = relevant(&settings.borrow_and_update());
            *self.status.lock() = super::Status::new();
            let keep_uploading = async {
                match &current.0 {
                    Some(schedule) => Box::pin(self.keep_uploading(schedule)).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                () = self.backups.stopping.begun() => {}
                _ = async { settings.wait_for(|next| relevant(next) != current).await.is_ok() } => {}
                () = keep_uploading => {}
            }
            self.abort_own_upload().await;
        }
    }

    pub fn announcement(&self) -> Announcement {
        self.status.lock().announcement
    }

    async fn keep_uploading(&self, schedule: &Schedule<S3Folder>) {
        self.status.lock().announcement.folder = schedule.dir.fingerprint();
        let mut history = History { failures: 0, not_before: time::mono(), peer_uploaded_at: None };

        loop {
            sleep(Duration::from_millis(TICK_MS / 8 + draw() % TICK_MS)).await;
            let began = time::mono();
            let Err(error) = self.upload_if_due(schedule, &mut history).await else { continue };
            self.abort_own_upload().await;

            self.failures.fetch_add(1, Ordering::Relaxed);
            history.failures += 1;
            history.not_before =
                time::mono() + (began.elapsed() * RETRY_FACTOR).min(schedule.every / 4).max(RETRY_AFTER);

            // Ignore a first failure of the cluster, whose nodes may be starting, and of settings that are still being entered.
            if history.failures > 1 || (matches!(error, NodeError::S3(_)) && schedule.dir.has_keys()) {
                tracing::error!(%error, "no backup was uploaded");
                self.status.lock().failure = Some(error.to_string());
            }
        }
    }

    /// Takes the time of a backup that exists, and returns whether another one is due.
    fn is_due_after(&self, schedule: &Schedule<S3Folder>, times: impl IntoIterator<Item = u64>) -> bool {
        let now_ms = self.backups.cluster.time_ms();
        let mut status = self.status.lock();
        let known = times.into_iter().chain([status.announcement.newest_ms]);
        let newest_ms = schedule.newest(known, now_ms).unwrap_or(0);

        let is_due = schedule.is_due(newest_ms, now_ms, (0, 1));
        let earlier_ms = std::mem::replace(&mut status.announcement.newest_ms, newest_ms);
        if newest_ms > earlier_ms && (earlier_ms > 0 || !is_due) {
            status.succeed();
        }
        is_due
    }

    async fn upload_if_due(&self, schedule: &Schedule<S3Folder>, history: &mut History) -> Result<(), NodeError> {
        let cluster = &self.backups.cluster;
        if !self.is_due_after(schedule, None) {
            history.failures = 0;
            return Ok(());
        }

        // A restore lets the backup become overdue, because its open buckets take writes.
        let is_ready = history.not_before <= time::mono() && !self.backups.control.state().is_being_restored();
        let wants_turn = is_ready && history.peer_uploaded_at.is_none();
        self.status.lock().announcement.is_uploading = wants_turn;
        let _announced = Announced(self);

        let own = Announcement { is_uploading: false, ..self.announcement() };
        let (all, silent) = cluster.ask_all(Question::S3Upload, ASK_WITHIN, async { own }).await;
        history.peer_uploaded_at.take_if(|at| silent.is_empty() || at.elapsed() >= TAKEOVER_AFTER);
        if all.iter().any(|node| node.is_uploading) {
            history.peer_uploaded_at = Some(time::mono());
        }

        let of_peers = all.iter().filter(|node| node.folder == own.folder).map(|node| node.newest_ms);
        if !self.is_due_after(schedule, of_peers) || !wants_turn || history.peer_uploaded_at.is_some() {
            return Ok(());
        }
        if self.backups.control.state().level() < Level::THREE {
            return Err(Refused::Level("backups to S3 need format level 3; run `ringfort update finish`".into()).into());
        }
        if all.len() <= silent.len() {
            return Err(NodeError::TooFewOwners {
                answered: all.len(),
                need: usize::midpoint(all.len(), silent.len()) + 1,
            });
        }

        self.take_turn(schedule, history).await
    }

    async fn take_turn(&self, schedule: &Schedule<S3Folder>, history: &mut History) -> Result<(), NodeError> {
        let quick = self.client(schedule.dir.clone(), RETRY_BRIEFLY);
        let listed = quick.list().await?;
        let own = self.own_among(&listed);
        let aborted = self.abort_abandoned(&quick).await;
        if !self.is_due_after(schedule, own.iter().map(|(saved, _)| saved.at_ms)) {
            return Ok(());
        }

        // An empty cluster may be waiting for a restore, so the newest file must remain the one to restore.
        // Its folder may still be the wrong one, so only documents are a reason to begin.
        let has_others = listed.iter().filter_map(|it| Name::parse(&it.name)).count() > own.len();
        if self.backups.is_cluster_empty()
            && (has_others || self.backups.control.state().sections.documents.all.is_empty())
        {
            self.status.lock().succeed();
            history.not_before = time::mono() + RETRY_AFTER;
            return Ok(());
        }

        let new = Box::pin(self.upload(&self.client(schedule.dir.clone(), RETRY_FOR))).await?;
        self.uploads.fetch_add(1, Ordering::Relaxed);
        self.is_due_after(schedule, Some(new.at_ms));
        self.status.lock().succeed();

        // Object lock or a narrow policy refuses deletions. The backup is safe all the same.
        let mut cleaned = self.abort_abandoned(&quick).await.and(aborted);
        let pushed_out = schedule.pushed_out(own.iter().map(|(saved, _)| *saved).collect(), new);
        for (_, name) in own.iter().filter(|(saved, _)| pushed_out.contains(&saved.at_ms)) {
            cleaned = cleaned.and(quick.delete(name).await.map_err(NodeError::from));
        }
        if let Err(error) = cleaned {
            tracing::warn!(%error, "old backups or uploads stay in S3");
        }
        Ok(())
    }

    fn own_among<'l>(&self, listed: &'l [Object]) -> Vec<(Saved, &'l str)> {
        let cluster = self.backups.cluster.who.cluster.to_string();
        let own =
            |it: &'l Object| Some((Name::parse(&it.name).filter(|name| name.cluster == cluster)?.saved, &*it.name));
        listed.iter().filter_map(own).collect()
    }

    /// Only the node that has the turn may call this.
    async fn abort_abandoned(&self, client: &Client) -> Result<(), NodeError> {
        let cluster = &self.backups.cluster;
        let is_abandoned = |name: Name| {
            name.cluster == cluster.who.cluster.to_string()
                || cluster.time_ms().saturating_sub(name.saved.at_ms) > ABANDONED_MS
        };

        for upload in client.uploads().await? {
            if Name::parse(&upload.name).is_some_and(is_abandoned) {
                client.abort(&upload).await?;
            }
        }
        Ok(())
    }

    async fn abort_own_upload(&self) {
        let Some((folder, upload)) = self.unfinished.lock().take() else { return };
        if let Err(error) = self.client(folder, RETRY_BRIEFLY).abort(&upload).await {
            tracing::warn!(error = error.text, "an unfinished upload stays in S3 until the next attempt");
        }
    }

    async fn upload(&self, client: &Client) -> Result<Saved, NodeError> {
        let cluster = &self.backups.cluster;
        let at_ms = cluster.time_ms();
        let made = self.backups.make_automatic().await?;
        let part_bytes = usize::try_from(PART_BYTES_MIN.max(made.raw_bytes / PARTS_PLANNED)).unwrap_or(usize::MAX);
        let mut parts = Parts { pieces: made.pieces, rest: Bytes::new(), part_bytes, count: 0 };

        // The name says whether there are values, and a backup that exceeds one part counts as having some.
        let mut part = parts.next().await?;
        let saved = Saved { at_ms, has_values: made.has_values.get().is_some() || part.len() == part_bytes };
        let name =
            Name { cluster: cluster.who.cluster.to_string(), saved, is_encrypted: made.name.ends_with(ENCRYPTED) };
        let upload: Upload = client.create_upload(&name.to_string()).await?;
        *self.unfinished.lock() = Some((client.folder.clone(), upload.clone()));

        let mut etags = Vec::new();
        let mut bytes = 0;
        while !part.is_empty() {
            bytes += part.len() as u64;
            let send = async { Ok(client.upload_part(&upload, etags.len() + 1, part).await?) };
            let (etag, next) = try_join(send, parts.next()).await?;
            etags.push(etag);
            part = next;
        }

        client.complete(&upload, &etags, bytes).await?;
        *self.unfinished.lock() = None;
        tracing::info!(name = upload.name, bytes, "a backup was uploaded");
        Ok(saved)
    }
}

/// Cuts a backup into the parts of an upload.
struct Parts {
    pieces: Pieces,
    rest: Bytes,
    part_bytes: usize,
    count: usize,
}

impl Parts {
    /// An empty part is the end.
    async fn next(&mut self) -> Result<Bytes, NodeError> {
        let size = self.part_bytes << self.count.saturating_sub(PARTS_BEFORE_GROWTH).div_ceil(PARTS_PER_DOUBLING);
        self.count += 1;

        let mut part = BytesMut::with_capacity(size);
        while part.len() < size {
            if self.rest.is_empty() {
                let Some(piece) = self.pieces.recv().await else { break };
                self.rest = piece.map_err(failed)?;
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(size - part.len())));
        }
        Ok(part.freeze())
    }
}
