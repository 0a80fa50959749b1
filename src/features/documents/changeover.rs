//! The background work for documents (versioned configuration). When a new version takes effect,
//! each node saves that version's start time to disk. This time is the *served watermark*, and it
//! stops the node from serving an older version after a restart with a wrong clock.
//!
//! The Raft leader also *seals* the history up to the new version's start time, which makes that
//! part final. It then *archives* the bodies of old versions: it moves them from the
//! Raft-replicated control state to an internal bucket.
//!
//! No timer runs while there is nothing to seal or archive.

use std::sync::Arc;
use std::time::Duration;

use super::{CLOCK_POLL_INTERVAL_MS, DocumentService};
use crate::kv_requests::put_action;
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::control::Command;
use ringfort_proto::documents::{BUCKET, DocumentCommand};
use ringfort_proto::kv::key::Key;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::documents::ServedWatermark;

const RETRY_DELAY: Duration = Duration::from_secs(2);

impl DocumentService {
    async fn save_watermark(&self, watermark: ServedWatermark) -> Result<(), NodeError> {
        const ACTIVITY: &str = "saving the versions of documents";
        let dir = self.data_dir.clone();
        let write = move || ringfort_store::documents::write(&dir, watermark);
        worker::run_blocking_io(ACTIVITY, write).await
    }

    /// Moves the bodies of old versions from the control state into the internal bucket.
    pub(super) async fn archive_old_bodies(&self) -> Result<(), NodeError> {
        let view = self.control.view();
        let Some(bucket) = view.state.buckets.get(BUCKET) else {
            return Ok(());
        };

        let old_versions: Vec<_> = view
            .state
            .sections
            .documents
            .versions_to_archive()
            .collect();
        for (name, version) in old_versions {
            let Some((content, body)) = version.content.as_ref().zip(version.body()) else {
                continue;
            };

            let key = Key::new(content.archive_key().into_bytes())?;
            let action = put_action("", body.clone());
            Box::pin(self.kv.put_internal(&view, bucket, &key, action)).await?;

            let command = DocumentCommand::Archive {
                name: name.clone(),
                number: version.number,
            };
            self.control
                .raft
                .propose(Command::Document(command))
                .await?;
        }
        Ok(())
    }
}

/// Saves the served watermark to this node's disk whenever it changes. The watermark is local to
/// each node, so no Raft command is needed.
impl Worker<Option<ServedWatermark>> for DocumentService {
    const NAME: &str = "documents";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, saved_watermark: &mut Option<ServedWatermark>) -> Wake {
        let saved_watermark = saved_watermark.get_or_insert_with(|| *self.served_watermark.lock());
        let documents = self.documents();
        let now_ms = self.synchronized_now_ms(&documents).await;

        let watermark = *self.served_watermark.lock();
        if watermark != *saved_watermark {
            *saved_watermark = watermark;
            if let Err(error) = self.save_watermark(watermark).await {
                tracing::warn!(%error, "after a restart with a wrong clock this machine may serve an older version");
                worker::record_error(&error);
            }
        }

        let has_staged_version = documents
            .unsealed_start_times()
            .any(|from_ms| from_ms > now_ms);
        if has_staged_version {
            Wake::ControlChangeOrTick(Duration::from_millis(CLOCK_POLL_INTERVAL_MS))
        } else {
            Wake::ControlChange
        }
    }
}

/// Seals the history when a version takes effect, and archives old bodies. Only the Raft leader
/// does this, to avoid duplicate commands.
impl Worker for DocumentService {
    const NAME: &str = "document archive";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let documents = self.documents();
        if documents.unsealed_start_times().next().is_none()
            && documents.versions_to_archive().next().is_none()
        {
            return Wake::ControlChange;
        }

        if self.control.raft.leadership().is_some() {
            let first_unsealed_ms = documents.unsealed_start_times().min();
            if let Some(from_ms) = first_unsealed_ms
                && from_ms <= self.cluster.earliest_time_ms()
            {
                self.seal(from_ms).await;
            }
            if let Err(error) = self.archive_old_bodies().await {
                tracing::debug!(%error, "old versions of documents are archived later");
                worker::record_error(&error);
            }
        }
        Wake::ControlChangeOrTick(RETRY_DELAY)
    }
}
