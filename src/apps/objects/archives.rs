//! Reads and writes the archives of the app's stored objects (JavaScript objects with persistent
//! state). An object's row stores its state and the idempotency keys of its calls. To keep the row
//! small, a frequently called object moves its older idempotency keys into a separate value, its
//! archive. See [`ringfort_proto::app::archive`].

use std::sync::Arc;

use super::{Objects, ResolvedObject, unavailable_error};
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_control::consensus::Consensus;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::app::AppCommand;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::ObjectRow;
use ringfort_proto::control::Command;
use ringfort_proto::kv::object::{Action, Condition, Update};
use ringfort_proto::paxos::operation::etag;
use ringfort_runtime::worker;

impl Objects {
    /// Returns the bytes and the ETag of the object's archive, if it has one.
    pub(super) async fn read_archive(
        &self,
        object: &ResolvedObject,
        row: &ObjectRow,
    ) -> Result<Option<(Blob, String)>, ObjectError> {
        let class_bucket_id = object.key.bucket();

        // If the row refers to an archive but this node does not know the archive bucket, another
        // node may have just created that bucket. So catch up with the Raft log.
        if row.archive.is_some()
            && self
                .control
                .state()
                .archives_bucket_of(class_bucket_id)
                .is_none()
        {
            Box::pin(self.control.raft.catch_up())
                .await
                .map_err(unavailable_error)?;
        }

        let Some(archive_key) = self
            .control
            .state()
            .archive_location_of(&object.key)
            .map(|(_, archive_key)| archive_key)
        else {
            return Ok(None);
        };

        let local_copy = self.kv.strong().read_local(&archive_key).flatten();
        let value = match (local_copy, &row.archive) {
            (Some(local_copy), Some(archive_reference))
                if etag(local_copy.dot) == archive_reference.etag =>
            {
                Some(local_copy)
            }
            _ => Box::pin(self.kv.strong().read(&archive_key))
                .await
                .map_err(unavailable_error)?,
        };
        Ok(value.and_then(|value| Some((value.live_value(0)?.1.clone(), etag(value.dot)))))
    }

    /// Writes the object's archive and returns its new ETag. Returns `None` if the write fails, or
    /// if the archive bucket does not exist yet. The idempotency keys then stay in the object's
    /// row, and the object's next call retries the write.
    pub(super) async fn write_archive(
        &self,
        object: &ResolvedObject,
        action: Action,
        condition: Condition,
    ) -> Option<String> {
        let state = self.control.state();
        let Some((archive_bucket, archive_key)) = state.archive_location_of(&object.key) else {
            self.propose_archive_bucket(object.key.bucket());
            return None;
        };

        let write = async {
            let update = self.kv.build_update(
                archive_bucket,
                &archive_key,
                action,
                WriteOptions::default(),
            )?;
            self.kv
                .write_strong_despite_a_full_log(
                    &archive_key,
                    Update {
                        condition,
                        ..update
                    },
                )
                .await
        };
        match write.await {
            Ok((_, etag)) => Some(etag),
            Err(error) => {
                tracing::debug!(%error, "an object's keys were not archived");
                None
            }
        }
    }

    /// Proposes a Raft command that creates the archive bucket for a class of objects. The proposal
    /// runs in the background, so that calls to the objects do not wait for it.
    fn propose_archive_bucket(&self, class_bucket_id: BucketId) {
        let command = Command::App(AppCommand::StartArchives(class_bucket_id));
        let state = self.control.state();
        if state.level() < command.level() || state.archives_bucket_of(class_bucket_id).is_some() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.archive_proposal_lock).try_acquire_owned() else {
            return;
        };

        let control = Arc::clone(&self.control);
        worker::spawn("object archives", async move {
            if let Err(error) = control.raft.propose(command).await {
                tracing::debug!(%error, "the bucket for the archives of objects was not added");
            }
            drop(permit);
        });
    }
}
