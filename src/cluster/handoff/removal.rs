//! Deletes two kinds of local data: keys that this node no longer owns, and the contents of removed
//! buckets. It works page by page, within the resource budget for background work.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::cleanup::CleanupJob;
use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, HANDOFF_PAGE_OBJECTS};
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::bucket;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::budget::Priority;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::{Decision, StoreError};

/// The maximum total size of the objects whose keys form one page. Each object is read twice: once
/// to list its key, and once to remove it. A page of this size stays in the block cache between the
/// two reads.
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The delay before a failed pass over removed buckets is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The buckets that existed at one moment.
#[derive(Clone)]
struct BucketSnapshot {
    existing_ids: BTreeSet<BucketId>,
    next_bucket_number: u32,
}

impl BucketSnapshot {
    /// Whether the bucket was removed before this snapshot. Buckets are numbered in order of
    /// creation. Numbers from `next_bucket_number` upwards belong to buckets created after the
    /// snapshot.
    fn is_removed(&self, bucket: BucketId) -> bool {
        bucket::sequence_number_of(bucket) < self.next_bucket_number
            && !self.existing_ids.contains(&bucket)
    }

    fn removed_count(&self) -> usize {
        (self.next_bucket_number as usize).saturating_sub(self.existing_ids.len())
    }
}

impl Handoff {
    /// Returns the next page of a bucket's keys in one partition, including the keys of damaged
    /// objects. An empty page means that no keys remain.
    pub(super) async fn page_of_keys(
        self: &Arc<Self>,
        partition: PartitionId,
        bucket: BucketId,
        after: Option<IndexKey>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let this = Arc::clone(self);
        let page = self
            .budget
            .run(Priority::Urgent, "looking what to give up", move || {
                this.kv.wait_for_index_to_catch_up()?;

                let mut keys = Vec::new();
                let mut page_bytes = 0;
                this.store.scan_bucket_raw(
                    partition,
                    bucket,
                    after.as_ref(),
                    &mut |stored_entry| {
                        if keys.len() >= HANDOFF_PAGE_OBJECTS || page_bytes >= PAGE_BYTES_MAX {
                            return Ok(ControlFlow::Break(()));
                        }
                        if let Some(key) = IndexKey::parse(stored_entry.key) {
                            keys.push(key);
                            page_bytes += stored_entry.encoded_object.len();
                        }
                        Ok(ControlFlow::Continue(()))
                    },
                )?;
                Ok(keys)
            });
        page.await
    }

    /// Durably removes each key for which `should_remove` returns true at the moment of removal.
    /// The removals share one disk sync. Returns the number of removed keys.
    pub(crate) async fn remove_keys(
        &self,
        mut keys: Vec<IndexKey>,
        should_remove: impl Fn(&IndexKey, &Object) -> bool + Send + Sync + 'static,
    ) -> Result<usize, NodeError> {
        let should_remove = Arc::new(should_remove);
        let mut removed_count = 0;

        loop {
            let store = Arc::clone(&self.store);
            let should_remove = Arc::clone(&should_remove);
            let submission = self
                .budget
                .run_now(Priority::Urgent, "removing keys", move || {
                    store.journal().batch_submissions(|| {
                        let mut pending_writes = Vec::new();
                        let mut busy_keys = Vec::new();
                        for key in keys {
                            let update_result = store.update(&key, |object, _| match object {
                                Some(object) if should_remove(&key, object) => Decision::Remove(()),
                                _ => Decision::Keep(()),
                            });
                            match update_result {
                                Err(StoreError::Busy) => busy_keys.push(key),
                                update_result => pending_writes.extend(update_result?.0),
                            }
                        }
                        Ok((pending_writes, busy_keys))
                    })
                });
            let (pending_writes, busy_keys) = submission.await?;

            removed_count += pending_writes.len();
            for pending_write in pending_writes {
                pending_write.wait_durable().await?;
            }

            if busy_keys.is_empty() {
                return Ok(removed_count);
            }
            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }
            keys = busy_keys;
            tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
        }
    }

    async fn remove_buckets(
        &self,
        partition: PartitionId,
        bucket_snapshot: &Arc<BucketSnapshot>,
    ) -> Result<(), NodeError> {
        let mut cursor = None;
        loop {
            let store = Arc::clone(&self.store);
            let bucket_snapshot = Arc::clone(bucket_snapshot);
            let remove_page = move || {
                Ok(store.remove_buckets_page(partition, cursor, &|bucket| {
                    bucket_snapshot.is_removed(bucket)
                })?)
            };
            cursor = self
                .budget
                .run(Priority::Urgent, "removing a bucket", remove_page)
                .await?;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }
}

/// How many buckets had ever been removed when the last successful deletion pass began. Another
/// pass is due when that count changes. `None` until a pass has succeeded.
#[derive(Default)]
pub struct FinishedRemovals(Option<usize>);

/// Deletes the data of removed buckets. The first pass after the node starts also covers removals
/// that this node missed or did not finish.
impl Worker<FinishedRemovals> for Handoff {
    const NAME: &str = "removed buckets";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, finished_removals: &mut FinishedRemovals) -> Wake {
        let state = self.control.state();
        let existing_ids = state.buckets.values().map(|bucket| bucket.id).collect();
        let bucket_snapshot = Arc::new(BucketSnapshot {
            existing_ids,
            next_bucket_number: state.next_bucket_id,
        });
        if finished_removals.0 == Some(bucket_snapshot.removed_count()) {
            return Wake::ControlChange;
        }

        // Wait until the storage index has caught up with the journal. Otherwise writes to a
        // removed bucket could reach the index after this pass, and would remain until the next
        // pass.
        let kv = self.kv.clone();
        let mut outcome =
            worker::run_blocking("removing a bucket", move || kv.wait_for_index_to_catch_up())
                .await;
        for partition in PartitionId::all() {
            outcome = outcome.and(self.remove_buckets(partition, &bucket_snapshot).await);
        }

        match outcome {
            Ok(()) => {
                self.cleanup_failures.clear(CleanupJob::RemovedBuckets);
                finished_removals.0 = Some(bucket_snapshot.removed_count());
                Wake::ControlChange
            }
            Err(error) => {
                self.cleanup_failures
                    .record(CleanupJob::RemovedBuckets, MonotonicTime::now());
                tracing::warn!(%error, "the pass that looks for data of removed buckets failed");
                worker::record_error(&error);
                Wake::After(RETRY_DELAY)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_proto::kv::bucket::CHANGE_LOG_BIT;

    use super::*;

    #[test]
    fn a_bucket_or_change_log_created_after_the_snapshot_does_not_count_as_removed() {
        let bucket_snapshot = BucketSnapshot {
            existing_ids: [BucketId(1), BucketId(2 | CHANGE_LOG_BIT)].into(),
            next_bucket_number: 5,
        };
        let removed_flags = [
            1,
            2 | CHANGE_LOG_BIT,
            3,
            4 | CHANGE_LOG_BIT,
            5,
            6 | CHANGE_LOG_BIT,
        ]
        .map(|id| bucket_snapshot.is_removed(BucketId(id)));
        assert_eq!(removed_flags, [false, false, true, true, false, false]);
    }
}
