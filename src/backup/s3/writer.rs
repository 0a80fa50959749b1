//! Uploads one backup of the cluster to S3 in each backup interval. A listing of the S3 folder
//! shows whether a backup is due, so the nodes need no shared state.
//!
//! Any node may upload, so backups continue as long as at least one node can reach S3. To avoid
//! duplicates, a node first announces its attempt and then queries its peers. It backs off if a
//! peer has also announced an attempt. A network partition can still lead to two uploads. One node
//! then aborts the other node's upload.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::client::{Client, MultipartUpload};
use super::objects::Listing;
use super::upload::{PartSplitter, choose_part_bytes};
use super::{BackupName, S3Backups, SHORT_RETRY_PERIOD, TRANSFER_RETRY_PERIOD, trial};
use crate::Backups;
use crate::scheduler::{Attempt, AttemptOutcome, BaseWriter, Failure};
use ringfort_base::time;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::kv::backup::{self, ENCRYPTED_SUFFIX, SavedBackup, Schedule};
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::settings::s3::S3Folder;

/// The range of the random delay between two checks for a due backup. The jitter makes it unlikely
/// that two nodes announce an attempt at the same time.
const CHECK_JITTER_MS: u64 = 4000;
/// How long the other nodes wait before they take over from an uploader that has stopped
/// responding.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);
/// The shortest delay before a failed attempt is retried.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
/// The retry delay is the failed attempt's duration times this factor. It is capped at a quarter of
/// the backup interval, but is never below `RETRY_DELAY_MIN`.
const RETRY_DELAY_FACTOR: u32 = 5;
/// An unfinished upload of another cluster counts as abandoned at this age.
const ABANDONED_AFTER_MS: u64 = 7 * 86_400_000;
/// A test of the S3 settings may leave an unfinished upload. That upload counts as abandoned at
/// this age, which is far longer than the test's timeout.
const SETTINGS_TEST_ABANDONED_AFTER_MS: u64 = 600_000;

/// The upload state that a node reports to its peers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UploadAnnouncement {
    /// A hash of the node's S3 settings; see [`S3Folder::fingerprint`].
    #[serde(rename = "folder")]
    folder_fingerprint: u64,
    is_uploading: bool,
    /// The time of this cluster's newest backup in the folder, as far as the node knows.
    #[serde(rename = "newest_ms")]
    pub newest_backup_ms: u64,
    /// Why old backups could not be deleted after the node's last upload. The field is cleared as
    /// soon as there is a newer backup.
    #[serde(default)]
    pub prune_failure: Option<String>,
}

/// The state that carries over from one check for a due backup to the next.
#[derive(Default)]
pub struct WriterState {
    /// The upload that this node has begun and not completed.
    unfinished_upload: Option<(S3Folder, MultipartUpload)>,
    /// When the upload was last skipped because the cluster was empty.
    skipped_at: Option<Instant>,
    /// When a peer was last seen uploading. This node does not upload while the field is set. It is
    /// cleared once all peers respond and none is uploading, or after `TAKEOVER_DELAY`.
    peer_seen_uploading_at: Option<Instant>,
}

/// Clears `is_uploading` when dropped, so that a cancelled attempt withdraws its announcement too.
struct AnnouncementGuard<'s>(&'s S3Backups);

impl Drop for AnnouncementGuard<'_> {
    fn drop(&mut self) {
        self.0.announcement.lock().is_uploading = false;
    }
}

impl S3Backups {
    pub fn announcement(&self) -> UploadAnnouncement {
        self.announcement.lock().clone()
    }

    /// Records the time of the newest existing backup, and returns whether another backup is due.
    fn record_newest_and_check_due(
        &self,
        schedule: &Schedule<S3Folder>,
        backup_times: impl IntoIterator<Item = u64>,
    ) -> bool {
        let now_ms = self.backups.cluster.earliest_time_ms();
        let skipped_backup_ms = self
            .can_skip_backup(schedule, now_ms)
            .then(|| schedule.last_scheduled_ms(now_ms, (0, 1)));
        let state = self.backups.control.state();
        let active_chain = state.sections.backup_chains.active(Destination::S3);
        let active_base_ms =
            active_chain.and_then(|(_, _, tip)| backup::parse_start_ms(&tip.base_name));
        // A skipped backup counts as taken at its scheduled time. Use the start of the active
        // chain's full backup (its base) if that is later, because after a restart no other backup
        // time may be known.
        let skipped_backup_ms =
            skipped_backup_ms.map(|at_ms| at_ms.max(active_base_ms.unwrap_or(0)));

        let needs_base = self.backups.needs_base(Destination::S3);
        let mut announcement = self.announcement.lock();
        let known_times = backup_times
            .into_iter()
            .chain(skipped_backup_ms)
            .chain([announcement.newest_backup_ms]);
        let newest_ms = schedule.newest_backup_ms(known_times, now_ms).unwrap_or(0);
        self.backups.coverage.set_newest_upload_ms(newest_ms);

        let is_due = schedule.is_due(newest_ms, now_ms, (0, 1));
        let previous_newest_ms = std::mem::replace(&mut announcement.newest_backup_ms, newest_ms);
        if newest_ms > previous_newest_ms && (previous_newest_ms > 0 || !is_due) {
            announcement.prune_failure = None;
            self.backups.s3_status.lock().record_up_to_date();
        }
        is_due || needs_base
    }

    /// Whether the next backup can be skipped because nothing has changed since the newest one.
    /// Returns false once the newest backup is older than the retention period, because an S3
    /// lifecycle rule may then delete it.
    fn can_skip_backup(&self, schedule: &Schedule<S3Folder>, now_ms: u64) -> bool {
        let state = self.backups.control.state();
        let Some((_, chain, tip)) = state.sections.backup_chains.active(Destination::S3) else {
            return false;
        };
        let base_ms = backup::parse_start_ms(&tip.base_name).unwrap_or(0);
        tip.increment_bytes == 0
            && now_ms < chain.current_at_ms + time::millis(schedule.interval / 4)
            && now_ms < base_ms + time::millis(schedule.retention_span)
    }

    async fn upload_if_due(
        &self,
        schedule: &Schedule<S3Folder>,
        state: &mut WriterState,
        attempt: Attempt,
    ) -> Result<AttemptOutcome, NodeError> {
        let cluster = &self.backups.cluster;
        if !self.record_newest_and_check_due(schedule, None) {
            return Ok(AttemptOutcome::NotDue);
        }

        let was_just_skipped = state
            .skipped_at
            .is_some_and(|at| at.elapsed() < RETRY_DELAY_MIN);
        let wants_to_upload =
            attempt.may_write && !was_just_skipped && state.peer_seen_uploading_at.is_none();
        self.announcement.lock().is_uploading = wants_to_upload;
        let _announcement_guard = AnnouncementGuard(self);

        let local_announcement = UploadAnnouncement {
            is_uploading: false,
            ..self.announcement()
        };
        let folder_fingerprint = local_announcement.folder_fingerprint;
        let (announcements, unreachable_peers) = cluster
            .query_all(DiagnosisQuery::S3Upload, DIAGNOSIS_TIMEOUT, async {
                local_announcement
            })
            .await;
        state
            .peer_seen_uploading_at
            .take_if(|seen_at| unreachable_peers.is_empty() || seen_at.elapsed() >= TAKEOVER_DELAY);
        if announcements
            .iter()
            .any(|announcement| announcement.is_uploading)
        {
            state.peer_seen_uploading_at = Some(time::mono());
        }

        let peer_backup_times = announcements
            .iter()
            .filter(|announcement| announcement.folder_fingerprint == folder_fingerprint)
            .map(|announcement| announcement.newest_backup_ms);
        if !self.record_newest_and_check_due(schedule, peer_backup_times) {
            return Ok(AttemptOutcome::NotDue);
        }
        if !wants_to_upload || state.peer_seen_uploading_at.is_some() {
            return Ok(AttemptOutcome::Deferred);
        }
        if announcements.len() <= unreachable_peers.len() {
            return Err(NodeError::TooFewOwners {
                answered: announcements.len(),
                need: usize::midpoint(announcements.len(), unreachable_peers.len()) + 1,
            });
        }

        self.upload_and_prune(schedule, state).await
    }

    /// Uploads a backup if the listing confirms that one is due, then prunes old ones. The caller
    /// has checked that no peer is uploading.
    async fn upload_and_prune(
        &self,
        schedule: &Schedule<S3Folder>,
        state: &mut WriterState,
    ) -> Result<AttemptOutcome, NodeError> {
        let client = self.client(schedule.dir.clone(), SHORT_RETRY_PERIOD);
        let initial_listing = client.list().await?;
        let cluster_backups = self.this_cluster_backups(&initial_listing);
        let abort_result = self.abort_abandoned_uploads(&client).await;
        let visible_backups = cluster_backups
            .iter()
            .filter(|(_, object)| !object.is_hidden);
        if !self.record_newest_and_check_due(
            schedule,
            visible_backups.map(|(summary, _)| summary.started_at_ms),
        ) {
            return Ok(AttemptOutcome::NotDue);
        }

        // An empty cluster (no buckets and no tasks) may be waiting for a restore, so its backup
        // must not become the newest one. It uploads only if it has documents to save and the
        // folder has no backups of other clusters. The absence of such backups is not enough,
        // because the wrong folder may be configured.
        let has_backups_of_other_clusters = initial_listing
            .objects
            .iter()
            .filter_map(|it| BackupName::parse(&it.name))
            .count()
            > cluster_backups.len();
        if self.backups.is_cluster_empty()
            && (has_backups_of_other_clusters
                || self
                    .backups
                    .control
                    .state()
                    .sections
                    .documents
                    .all
                    .is_empty())
        {
            state.skipped_at = Some(time::mono());
            return Ok(AttemptOutcome::UpToDate);
        }

        let upload_client = self.client(schedule.dir.clone(), TRANSFER_RETRY_PERIOD);
        let (new_backup, listing) = Box::pin(self.upload(&upload_client, state)).await?;
        self.upload_count.fetch_add(1, Ordering::Relaxed);
        self.record_newest_and_check_due(schedule, Some(new_backup.started_at_ms));

        // S3 Object Lock or a restrictive policy may prevent deletions. A failed deletion is only a
        // warning, because the new backup is stored.
        if let Err(error) = self
            .abort_abandoned_uploads(&client)
            .await
            .and(abort_result)
        {
            tracing::warn!(%error, "abandoned uploads stay in S3");
            ringfort_runtime::worker::record_error(&error);
        }
        if let Err(error) = Box::pin(self.prune(&client, schedule, &listing, new_backup)).await {
            tracing::warn!(error = error.text, "old backups stay in S3");
            self.announcement.lock().prune_failure = Some(error.text);
        }
        Ok(AttemptOutcome::UpToDate)
    }

    /// Aborts this cluster's unfinished uploads, and the old unfinished uploads of other clusters.
    /// The caller must have checked that no peer is uploading, or this could abort a running
    /// upload.
    async fn abort_abandoned_uploads(&self, client: &Client) -> Result<(), NodeError> {
        let cluster = &self.backups.cluster;
        let age_ms = |at_ms| cluster.earliest_time_ms().saturating_sub(at_ms);
        let is_abandoned = |name: BackupName| {
            name.cluster == cluster.identity.cluster.to_string()
                || age_ms(name.summary.started_at_ms) > ABANDONED_AFTER_MS
        };

        for upload in client.list_unfinished_uploads().await? {
            if BackupName::parse(&upload.name).is_some_and(is_abandoned)
                || trial::test_upload_start_ms(&upload.name)
                    .is_some_and(|at_ms| age_ms(at_ms) > SETTINGS_TEST_ABANDONED_AFTER_MS)
            {
                client.abort_upload(&upload).await?;
            }
        }
        Ok(())
    }

    /// Uploads a backup. Returns the backup's summary, and a listing of the folder that includes
    /// the backup.
    async fn upload(
        &self,
        client: &Client,
        state: &mut WriterState,
    ) -> Result<(SavedBackup, Listing), NodeError> {
        let cluster = &self.backups.cluster;
        let started_at_ms = cluster.earliest_time_ms();
        let (backup, chain) = self.backups.start_automatic_backup(Destination::S3).await?;
        let part_bytes = choose_part_bytes(backup.uncompressed_bytes);
        let mut parts = PartSplitter::new(backup.chunks, part_bytes);

        // Read the first part before choosing the object's name, because the name records whether
        // the backup contains values. A backup that fills a whole part is assumed to contain
        // values.
        let first_part = parts.next().await?;
        let summary = SavedBackup {
            started_at_ms,
            has_values: backup.has_values.get().is_some() || first_part.len() == part_bytes,
        };
        let name = BackupName {
            cluster: cluster.identity.cluster.to_string(),
            summary,
            is_encrypted: backup.name.ends_with(ENCRYPTED_SUFFIX),
        };
        let upload: MultipartUpload = client.create_upload(&name.to_string()).await?;
        state.unfinished_upload = Some((client.folder.clone(), upload.clone()));

        let listing = parts.upload_all(client, &upload, first_part).await?;
        state.unfinished_upload = None;
        let bytes = parts.digest.bytes;
        tracing::info!(name = upload.name, bytes, "a backup was uploaded");

        if let Some(chain) = chain {
            let base_time = chain.base_time;
            let create_chain = async {
                Ok(client
                    .create_chain(&upload.name, base_time, &parts.digest)
                    .await?)
            };
            Box::pin(self.backups.complete_chain(
                chain,
                (upload.name.clone(), bytes),
                create_chain,
            ))
            .await;
        }
        Ok((summary, listing))
    }
}

impl BaseWriter for S3Backups {
    const NAME: &str = "backups to S3";
    const DESTINATION: Destination = Destination::S3;

    type Location = S3Folder;
    type State = WriterState;

    fn backups(&self) -> &Backups {
        &self.backups
    }

    fn schedule(settings: &Settings) -> Option<&Schedule<S3Folder>> {
        settings.s3_backups.as_ref()
    }

    fn has_destination_changed(previous: &Settings, current: &Settings) -> bool {
        current.s3_backups != previous.s3_backups
    }

    async fn reset(&self, _: Option<&Settings>, current: &Settings) -> WriterState {
        *self.announcement.lock() = UploadAnnouncement {
            folder_fingerprint: Self::schedule(current).map_or_default(|it| it.dir.fingerprint()),
            ..UploadAnnouncement::default()
        };
        self.backups.coverage.set_newest_upload_ms(0);
        WriterState::default()
    }

    fn first_check_delay() -> Duration {
        Self::check_interval()
    }

    fn check_interval() -> Duration {
        Duration::from_millis(CHECK_JITTER_MS / 8 + random_u64() % CHECK_JITTER_MS)
    }

    async fn write_if_due(
        &self,
        schedule: &Schedule<S3Folder>,
        state: &mut WriterState,
        attempt: Attempt,
    ) -> Result<AttemptOutcome, NodeError> {
        let result = self.upload_if_due(schedule, state, attempt).await;
        self.failure_count
            .fetch_add(result.is_err().into(), Ordering::Relaxed);
        result
    }

    async fn clean_up(&self, state: &mut WriterState) {
        let Some((folder, upload)) = state.unfinished_upload.take() else {
            return;
        };
        let client = self.client(folder, SHORT_RETRY_PERIOD);
        if let Err(error) = client.abort_upload(&upload).await {
            tracing::warn!(
                error = error.text,
                "an unfinished upload stays in S3 until the next attempt"
            );
        }
    }

    fn is_destination_error(schedule: &Schedule<S3Folder>, error: &NodeError) -> bool {
        // Without credentials, an admin may still be entering the settings.
        matches!(error, NodeError::S3(_)) && schedule.dir.has_credentials()
    }

    fn retry_delay(schedule: &Schedule<S3Folder>, failure: &Failure) -> Duration {
        (failure.duration * RETRY_DELAY_FACTOR)
            .min(schedule.interval / 4)
            .max(RETRY_DELAY_MIN)
    }
}
