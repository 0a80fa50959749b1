//! Writes the strong keys of a bucket with a sink, and moves their versions to its log.
//! [`ringfort_proto::kv::strong::outbox`] explains the steps, and `features/sinks/outboxes.rs`
//! finds what a writer has left.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::Keys;
use crate::strong::Written;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::WallTime;
use ringfort_proto::change_log::change::Change;
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Action, Content, Sibling};
use ringfort_proto::kv::strong::operation::Operation;
use ringfort_proto::kv::strong::outbox::Trim;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// A write holds a place for every so many bytes until its version is logged, so writers cannot
/// outrun the log.
pub(crate) const PLACES: usize = 1024;
const PLACE_BYTES: usize = 16 << 10;
/// Between the tries of a write that has met a full outbox. Its writers empty it within a few
/// syncs.
const FULL_PAUSES_MS: [u64; 7] = [10, 20, 50, 100, 250, 500, 1000];

impl Keys {
    pub(crate) async fn write_and_log(
        &self,
        key: &IndexKey,
        write: Operation,
    ) -> Result<Written, NodeError> {
        let (bytes, content) = match &write {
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
            // Only the owners know what these leave, and they log it.
            Operation::Write { .. }
            | Operation::Read
            | Operation::Trim(_)
            | Operation::Queue(_) => {
                return self.0.strong.write(key, write).await;
            }
        };
        let places = Arc::clone(&self.0.unlogged)
            .acquire_many_owned((1 + bytes / PLACE_BYTES).try_into().unwrap_or(1));
        let places = timeout(ANSWER_BUDGET, places)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(NodeError::Busy)?;
        let mut pauses_ms = FULL_PAUSES_MS.into_iter();
        let written = loop {
            match (
                self.0.strong.write(key, write.clone()).await,
                pauses_ms.next(),
            ) {
                (Err(NodeError::OutboxFull), Some(pause_ms)) => {
                    sleep(Duration::from_millis(pause_ms)).await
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
        self.clone().log_later(key.clone(), version, places);
        Ok(written)
    }

    fn log_later(self, key: IndexKey, version: Sibling, places: OwnedSemaphorePermit) {
        worker::spawn_for_request("outbox", async move {
            let _else_an_owner_finishes = Box::pin(self.log_versions(&key, vec![version])).await;
            drop(places);
        });
    }

    /// Logs chosen versions, and trims them from their outbox. A full log takes them too, because
    /// they are acknowledged.
    pub async fn log_versions(
        &self,
        key: &IndexKey,
        versions: Vec<Sibling>,
    ) -> Result<(), NodeError> {
        let to = self
            .view()
            .logs
            .get(&key.bucket())
            .and_then(|log| Some((log.id, log.sinks.last()?)));
        let trim = Trim {
            logged: versions.iter().map(|version| version.dot).collect(),
            sink: to.map(|(_, sink)| sink),
        };
        if let Some((log, sink)) = to {
            let changes = versions
                .into_iter()
                .map(|it| Change::of_strong(key.user_key(), it, WallTime::now().as_millis()));
            try_join_all(
                changes.map(|change| {
                    self.log_for((log, Addressees::UpTo(sink)), key.bucket(), change)
                }),
            )
            .await?;
        }
        self.0.strong.trim(key, trim).await.map(drop)
    }
}
