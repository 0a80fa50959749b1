//! Removes data from this node in paced pages: the keys that it no longer owns, and removed
//! buckets.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::cleanup::CleanupJob;
use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, HANDOFF_PAGE_OBJECTS};
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::bucket;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::budget::Priority;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::{Decision, StoreError};

/// The most bytes of objects behind one page of keys. With this limit, large objects stay in the
/// block cache until their keys are removed.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// The wait after a part of a removed bucket could not be read.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The buckets that existed at one moment.
#[derive(Clone)]
struct BucketSnapshot {
    existing: BTreeSet<BucketId>,
    next: u32,
}

impl BucketSnapshot {
    /// Whether the bucket was removed before this snapshot. A bucket whose number is `next` or
    /// higher is newer than the snapshot.
    fn is_removed(&self, bucket: BucketId) -> bool {
        bucket::number_of(bucket) < self.next && !self.existing.contains(&bucket)
    }

    fn removed_count(&self) -> usize {
        (self.next as usize).saturating_sub(self.existing.len())
    }
}

impl Handoff {
    /// Returns the next keys of a bucket in a partition, including damaged ones. The page is empty
    /// at the end.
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
                this.keys.wait_for_whole_index()?;

                let mut keys = Vec::new();
                let mut bytes = 0;
                this.store
                    .scan_keys(partition, bucket, after.as_ref(), &mut |stored| {
                        if keys.len() >= HANDOFF_PAGE_OBJECTS || bytes >= PAGE_BYTES {
                            return Ok(ControlFlow::Break(()));
                        }
                        if let Some(key) = IndexKey::parse(stored.key) {
                            keys.push(key);
                            bytes += stored.sealed.len();
                        }
                        Ok(ControlFlow::Continue(()))
                    })?;
                Ok(keys)
            });
        page.await
    }

    /// Durably removes each key for which `should_remove` holds at the time of its update. The
    /// removals share one sync. Returns the number of removed keys.
    pub(crate) async fn remove_keys(
        &self,
        mut keys: Vec<IndexKey>,
        should_remove: impl Fn(&IndexKey, &Object) -> bool + Send + Sync + 'static,
    ) -> Result<usize, NodeError> {
        let should_remove = Arc::new(should_remove);
        let mut removed = 0;

        loop {
            let store = Arc::clone(&self.store);
            let should_remove = Arc::clone(&should_remove);
            let submit = self
                .budget
                .run_now(Priority::Urgent, "removing keys", move || {
                    store.journal().together(|| {
                        let mut pendings = Vec::new();
                        let mut busy = Vec::new();
                        for key in keys {
                            let updated = store.update(&key, |held, _| match held {
                                Some(held) if should_remove(&key, held) => Decision::Remove(()),
                                _ => Decision::Leave(()),
                            });
                            match updated {
                                Err(StoreError::Busy) => busy.push(key),
                                updated => pendings.extend(updated?.0),
                            }
                        }
                        Ok((pendings, busy))
                    })
                });
            let (pendings, busy) = submit.await?;

            removed += pendings.len();
            for pending in pendings {
                pending.durable().await?;
            }

            if busy.is_empty() {
                return Ok(removed);
            }
            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }
            keys = busy;
            tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
        }
    }

    async fn remove_buckets(
        &self,
        partition: PartitionId,
        buckets: &Arc<BucketSnapshot>,
    ) -> Result<(), NodeError> {
        let mut cursor = None;
        loop {
            let store = Arc::clone(&self.store);
            let buckets = Arc::clone(buckets);
            let page = move || {
                Ok(store
                    .remove_buckets_page(partition, cursor, &|bucket| buckets.is_removed(bucket))?)
            };
            cursor = self
                .budget
                .run(Priority::Urgent, "removing a bucket", page)
                .await?;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }
}

/// The number of removed buckets at the last complete pass.
#[derive(Default)]
pub struct FinishedRemovals(Option<usize>);

/// Deletes the data of removed buckets. The first pass covers removals that this node has missed or
/// not finished.
impl Worker<FinishedRemovals> for Handoff {
    const NAME: &str = "removed buckets";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, finished: &mut FinishedRemovals) -> Wake {
        let state = self.control.state();
        let existing = state.buckets.values().map(|bucket| bucket.id).collect();
        let buckets = Arc::new(BucketSnapshot {
            existing,
            next: state.next_bucket,
        });
        if finished.0 == Some(buckets.removed_count()) {
            return Wake::ControlChange;
        }

        // The pass waits for the index first. Writes that reach the index after the pass would
        // stay until the next one.
        let keys = self.keys.clone();
        let mut outcome =
            worker::block("removing a bucket", move || keys.wait_for_whole_index()).await;
        for partition in PartitionId::all() {
            outcome = outcome.and(self.remove_buckets(partition, &buckets).await);
        }

        match outcome {
            Ok(()) => {
                self.cleanup_failures.clear(CleanupJob::RemovedBuckets);
                finished.0 = Some(buckets.removed_count());
                Wake::ControlChange
            }
            Err(error) => {
                self.cleanup_failures
                    .record(CleanupJob::RemovedBuckets, SteadyTime::now());
                tracing::warn!(%error, "the pass that looks for data of removed buckets failed");
                worker::record_error(&error);
                Wake::After(RETRY_AFTER)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_proto::kv::bucket::LOG_BIT;

    use super::*;

    #[test]
    fn a_bucket_or_log_that_is_newer_than_the_list_is_not_removed() {
        let buckets = BucketSnapshot {
            existing: [BucketId(1), BucketId(2 | LOG_BIT)].into(),
            next: 5,
        };
        let removed = [1, 2 | LOG_BIT, 3, 4 | LOG_BIT, 5, 6 | LOG_BIT]
            .map(|id| buckets.is_removed(BucketId(id)));
        assert_eq!(removed, [false, false, true, true, false, false]);
    }
}
