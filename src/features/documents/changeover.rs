//! The background work for documents (versioned configuration). When a new version takes effect,
//! this module records that switch and seals it (makes it final). It also moves old bodies out of
//! the control state, which Raft replicates. It sets no timer unless there is a future version or
//! an old body.

use std::sync::Arc;
use std::time::Duration;

use super::{CLOCK_POLL_MS, DocumentService};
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
    async fn save_last_switch(&self, switch: ServedWatermark) -> Result<(), NodeError> {
        const ACTIVITY: &str = "saving the versions of documents";
        let dir = self.data_dir.clone();
        let write = move || ringfort_store::documents::write(&dir, switch);
        worker::block_io(ACTIVITY, write).await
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

/// Saves each version switch to this node's disk. Unlike sealing, this needs no Raft command.
impl Worker<Option<ServedWatermark>> for DocumentService {
    const NAME: &str = "documents";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, saved_switch: &mut Option<ServedWatermark>) -> Wake {
        let saved_switch = saved_switch.get_or_insert_with(|| *self.last_switch.lock());
        let documents = self.documents();
        let now_ms = self.synchronized_now_ms(&documents).await;

        let switch = *self.last_switch.lock();
        if switch != *saved_switch {
            *saved_switch = switch;
            if let Err(error) = self.save_last_switch(switch).await {
                tracing::warn!(%error, "after a restart with a wrong clock this machine may serve an older version");
                worker::record_error(&error);
            }
        }

        let has_staged_version = documents
            .unsealed_start_times()
            .any(|from_ms| from_ms > now_ms);
        if has_staged_version {
            Wake::ControlChangeOrTick(Duration::from_millis(CLOCK_POLL_MS))
        } else {
            Wake::ControlChange
        }
    }
}

/// Seals each version switch and archives old bodies. Only the Raft leader does this, to avoid
/// duplicate commands.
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
