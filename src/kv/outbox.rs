//! Writes the strong (linearizable) keys of a bucket that has a sink, an external system that
//! receives the bucket's changes. Each new version is first stored in the key's *outbox*, a list in
//! the key's Paxos state, and then moved to the bucket's change log.
//! [`ringfort_proto::kv::strong::outbox`] explains the steps. If the writer fails to move a
//! version, `features/sinks/outboxes.rs` does so later.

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

/// The size of the semaphore that keeps writers from outrunning the log. A write holds one permit,
/// and one more for each [`BYTES_PER_PERMIT`] of its value, until its version is logged.
pub(crate) const UNLOGGED_WRITE_PERMITS: usize = 1024;
const BYTES_PER_PERMIT: usize = 16 << 10;
/// The delays between the attempts of a write that finds the key's outbox full. Earlier writers
/// empty the outbox within a few disk syncs.
const RETRY_DELAYS_MS: [u64; 7] = [10, 20, 50, 100, 250, 500, 1000];

impl Keys {
    /// Writes a strong key, and logs the new version in the background.
    pub(crate) async fn write_and_log(
        &self,
        key: &IndexKey,
        write: Operation,
    ) -> Result<StrongWrite, NodeError> {
        let (value_bytes, content) = match &write {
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
            // This node does not know the value that results from these operations, so it leaves
            // the logging to the key's replicas.
            Operation::Write { .. }
            | Operation::Read
            | Operation::Trim(_)
            | Operation::Queue(_) => {
                return self.0.strong.write(key, write).await;
            }
        };

        let permits = Arc::clone(&self.0.unlogged_permits)
            .acquire_many_owned((1 + value_bytes / BYTES_PER_PERMIT).try_into().unwrap_or(1));
        let permits = timeout(REPLICA_RESPONSE_TIMEOUT, permits)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(NodeError::Busy)?;

        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        let written = loop {
            match (
                self.0.strong.write(key, write.clone()).await,
                delays_ms.next(),
            ) {
                (Err(NodeError::OutboxFull), Some(delay_ms)) => {
                    sleep(Duration::from_millis(delay_ms)).await
                }
                (written, _) => break written?,
            }
        };

        let version = Sibling {
            dot: written.dot,
            stamp: written.stamp,
            expires_ms: None,
            content,
        };
        self.clone()
            .log_in_background(key.clone(), version, permits);
        Ok(written)
    }

    fn log_in_background(self, key: IndexKey, version: Sibling, permits: OwnedSemaphorePermit) {
        worker::spawn_for_request("outbox", async move {
            // After a failure, the key's replicas log the version later.
            let _log_result = Box::pin(self.log_versions(&key, vec![version])).await;
            drop(permits);
        });
    }

    /// Writes versions that Paxos has chosen to the change log, and removes them from the key's
    /// outbox. Even a full log accepts them, because their writes are already acknowledged.
    pub async fn log_versions(
        &self,
        key: &IndexKey,
        versions: Vec<Sibling>,
    ) -> Result<(), NodeError> {
        let log_and_last_sink = self
            .view()
            .change_logs
            .get(&key.bucket())
            .and_then(|log| Some((log.id, log.sinks.newest_present()?)));
        let trim = Trim {
            logged_dots: versions.iter().map(|version| version.dot).collect(),
            newest_sink: log_and_last_sink.map(|(_, sink)| sink),
        };

        if let Some((log, sink)) = log_and_last_sink {
            let changes = versions.into_iter().map(|version| {
                LoggedChange::for_strong_write(key.user_key(), version, WallTime::now().as_millis())
            });
            try_join_all(changes.map(|change| {
                self.write_log_entry((log, Addressees::UpTo(sink)), key.bucket(), change)
            }))
            .await?;
        }

        self.0.strong.trim_outbox(key, trim).await.map(drop)
    }
}
