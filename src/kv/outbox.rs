//! Handles writes to strong (linearizable) keys in a bucket that has a sink. A *sink* is an
//! external system that receives the bucket's changes. Those changes are recorded in the *change
//! log*, an internal bucket.
//!
//! Each new version is first stored in the key's *outbox*, a list in the key's Paxos state. The
//! writing node then moves the version to the change log. If that fails, the key's replicas move it
//! later (`features/sinks/outboxes.rs`). [`ringfort_proto::kv::strong::outbox`] explains the steps.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::Keys;
use crate::strong::StrongWrite;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::WallTime;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Action, Content, Sibling};
use ringfort_proto::kv::strong::outbox::Trim;
use ringfort_proto::paxos::operation::Operation;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The size of the semaphore that limits the backlog of versions that are not yet in the change
/// log. A write takes one permit, plus one for each [`BYTES_PER_PERMIT`] of its value. It holds
/// them until its version is logged.
pub(crate) const UNLOGGED_WRITE_PERMITS: usize = 1024;
const BYTES_PER_PERMIT: usize = 16 << 10;
/// The delays before each retry of a write while the key's outbox is full. They are short, because
/// moving the earlier versions to the change log takes only a few disk syncs.
const RETRY_DELAYS_MS: [u64; 7] = [10, 20, 50, 100, 250, 500, 1000];

impl Keys {
    /// Writes a strong key, and appends the new version to the change log in the background.
    pub(crate) async fn write_and_log(
        &self,
        key: &IndexKey,
        operation: Operation,
    ) -> Result<StrongWrite, NodeError> {
        let (value_bytes, content) = match &operation {
            Operation::Write {
                action: Action::Put {
                    content_type, body, ..
                },
                ..
            } => (
                body.0.len(),
                Content::Value {
                    content_type: content_type.clone(),
                    body: body.clone(),
                },
            ),
            Operation::Write {
                action: Action::Delete,
                ..
            } => (0, Content::Tombstone),
            // The resulting value of any other operation, such as a patch, is not known in advance,
            // so it cannot be logged here. If the operation creates a version, the key's replicas
            // log it later.
            Operation::Write { .. }
            | Operation::Read
            | Operation::Trim(_)
            | Operation::Queue(_) => {
                return self.0.strong.write(key, operation).await;
            }
        };

        let acquire_permits = Arc::clone(&self.0.unlogged_write_permits)
            .acquire_many_owned((1 + value_bytes / BYTES_PER_PERMIT).try_into().unwrap_or(1));
        let permits = timeout(REPLICA_RESPONSE_TIMEOUT, acquire_permits)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(NodeError::Busy)?;

        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        let strong_write = loop {
            match (
                self.0.strong.write(key, operation.clone()).await,
                delays_ms.next(),
            ) {
                (Err(NodeError::OutboxFull), Some(delay_ms)) => {
                    sleep(Duration::from_millis(delay_ms)).await
                }
                (write_result, _) => break write_result?,
            }
        };

        let version = Sibling {
            dot: strong_write.dot,
            stamp: strong_write.stamp,
            expires_ms: None,
            content,
        };
        self.clone()
            .log_in_background(key.clone(), version, permits);
        Ok(strong_write)
    }

    fn log_in_background(self, key: IndexKey, version: Sibling, permits: OwnedSemaphorePermit) {
        worker::spawn_for_request("outbox", async move {
            // After a failure, the key's replicas log the version later.
            let _log_result = Box::pin(self.log_versions(&key, vec![version])).await;
            drop(permits);
        });
    }

    /// Appends committed versions to the change log, and removes them from the key's outbox. Even a
    /// full log accepts these versions, because their writes are already acknowledged.
    pub async fn log_versions(
        &self,
        key: &IndexKey,
        versions: Vec<Sibling>,
    ) -> Result<(), NodeError> {
        let log_and_newest_sink = self
            .view()
            .change_logs
            .get(&key.bucket())
            .and_then(|log| Some((log.id, log.sinks.newest_current()?)));
        let trim = Trim {
            logged_dots: versions.iter().map(|version| version.dot).collect(),
            newest_sink: log_and_newest_sink.map(|(_, sink)| sink),
        };

        if let Some((log_id, sink)) = log_and_newest_sink {
            let changes = versions.into_iter().map(|version| {
                LoggedChange::for_strong_write(key.user_key(), version, WallTime::now().as_millis())
            });
            try_join_all(changes.map(|change| {
                self.write_log_entry((log_id, Addressees::UpTo(sink)), key.bucket(), change)
            }))
            .await?;
        }

        self.0.strong.trim_outbox(key, trim).await.map(drop)
    }
}
