//! Registers the chunk buckets with the store, and schedules their garbage collection. A chunk
//! bucket holds the contents of stored files. A collection moves old chunks out of the LSM tree,
//! and frees the space of deleted chunks. `store::index::chunks` implements the collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Files;
use ringfort_base::backoff::doubled_ms;
use ringfort_base::id::BucketId;
use ringfort_base::time;
use ringfort_runtime::budget::Priority;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::index::chunks::collect::DiskSpace;
use ringfort_store::partition::chunks::CollectionProgress;

const ACTIVITY: &str = "collecting chunks";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The base delay before a failed or incomplete collection is retried.
const RETRY_DELAY_BASE: Duration = Duration::from_secs(10);
/// The retry delay is extended by a cooldown, which is this many times the duration of the last
/// attempt. There is no cooldown while disk space is low.
const COOLDOWN_FACTOR: u32 = 10;
/// After this many consecutive failures, each further failure doubles the retry delay. Frequent
/// retries would be wasted: damaged data needs a repair first, and each attempt scans the whole
/// bucket.
const FAILURES_BEFORE_BACKOFF: u64 = 5;
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// The scheduled retry of a collection that failed or skipped some work.
struct ScheduledRetry {
    not_before: Instant,
    failure_count: u64,
}

fn retry_delay(failure_count: u64) -> Duration {
    let doublings =
        u32::try_from(failure_count.saturating_sub(FAILURES_BEFORE_BACKOFF)).unwrap_or(u32::MAX);
    let [first_ms, max_ms] = [RETRY_DELAY_BASE, BACKOFF_MAX].map(ringfort_base::time::millis);
    Duration::from_millis(doubled_ms(first_ms, doublings, max_ms))
}

impl Files {
    /// Returns the ids of all chunk buckets.
    fn chunk_bucket_ids(&self) -> BTreeSet<BucketId> {
        self.all_file_buckets()
            .iter()
            .map(|bucket| bucket.chunks_bucket.id)
            .collect()
    }

    /// Registers the chunk buckets with the store, and returns the buckets that need a collection.
    async fn register_and_find_collectable(
        &self,
        chunk_buckets: BTreeSet<BucketId>,
    ) -> BTreeSet<BucketId> {
        let store = Arc::clone(&self.store);
        match worker::run_blocking(
            ACTIVITY,
            move || Ok(store.set_chunk_buckets(&chunk_buckets)),
        )
        .await
        {
            Ok(buckets_to_collect) => buckets_to_collect.into_iter().collect(),
            Err(error) => {
                tracing::debug!(%error, "chunks are collected at the next tick");
                BTreeSet::new()
            }
        }
    }

    /// Runs one collection. Returns false if it skipped some work, because disk space was short or
    /// the LSM tree had too much garbage.
    async fn collect_garbage(&self, bucket: BucketId) -> Result<bool, NodeError> {
        let store = Arc::clone(&self.store);
        let chunk_buckets = self.chunk_bucket_ids();
        let mut collection = worker::run_blocking(ACTIVITY, move || {
            Ok(store.begin_collection(bucket, &chunk_buckets))
        })
        .await?;

        loop {
            let store = Arc::clone(&self.store);
            let disk_space = DiskSpace {
                free_bytes: self.disk.space().map_or(0, |space| space.free_bytes),
                reserve_bytes: self.disk.reserve_bytes(),
            };
            match self
                .budget
                .run(Priority::Urgent, ACTIVITY, move || {
                    Ok(store.collect_page(collection, disk_space)?)
                })
                .await?
            {
                CollectionProgress::InProgress(advanced_collection) => {
                    collection = advanced_collection
                }
                CollectionProgress::Complete => return Ok(true),
                CollectionProgress::OutOfSpace => return Ok(false),
            }
        }
    }
}

/// The garbage collector's state between its rounds.
#[derive(Default)]
pub struct CollectorState {
    chunk_buckets: BTreeSet<BucketId>,
    retries: BTreeMap<BucketId, ScheduledRetry>,
    was_low_on_space: bool,
}

impl Worker<CollectorState> for Files {
    const NAME: &str = "chunks";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut CollectorState) -> Wake {
        let CollectorState {
            chunk_buckets,
            retries,
            was_low_on_space,
        } = state;
        *chunk_buckets = self.chunk_bucket_ids();
        let mut buckets_to_collect = self
            .register_and_find_collectable(chunk_buckets.clone())
            .await;
        buckets_to_collect.extend(retries.keys());
        buckets_to_collect.retain(|bucket| {
            retries
                .get(bucket)
                .is_none_or(|retry| retry.not_before <= time::mono())
        });

        // When disk space becomes low, collect every bucket, because even a little garbage is
        // now worth freeing.
        let is_low_on_space = self.store.is_short_of_space();
        let was_low_on_space = std::mem::replace(was_low_on_space, is_low_on_space);
        if is_low_on_space && !was_low_on_space {
            buckets_to_collect.extend(&*chunk_buckets);
        }

        for bucket in buckets_to_collect {
            let started_at = time::mono();
            let previous_failure_count = retries
                .remove(&bucket)
                .map_or(0, |retry| retry.failure_count);
            let failure_count = match self.collect_garbage(bucket).await {
                Ok(true) => continue,
                Ok(false) => 0,
                Err(error) => {
                    tracing::warn!(%error, "the space of deleted chunks was not freed");
                    worker::record_error(&error);
                    previous_failure_count + 1
                }
            };

            let cooldown = if is_low_on_space {
                Duration::ZERO
            } else {
                started_at.elapsed() * COOLDOWN_FACTOR
            };
            retries.insert(
                bucket,
                ScheduledRetry {
                    not_before: time::mono() + retry_delay(failure_count) + cooldown,
                    failure_count,
                },
            );
        }

        let highest_failure_count = retries
            .values()
            .map(|retry| retry.failure_count)
            .max()
            .unwrap_or(0);
        self.health
            .consecutive_collection_failures
            .store(highest_failure_count, Ordering::Relaxed);

        let needs_polling =
            !chunk_buckets.is_empty() || !retries.is_empty() || self.store.chunk_bytes() > 0;
        if needs_polling {
            Wake::Tick(POLL_INTERVAL)
        } else {
            Wake::Signal
        }
    }

    async fn signal(&self, state: &mut CollectorState) {
        let mut control_changes = self.control.watch_index();
        while self.chunk_bucket_ids() == state.chunk_buckets {
            let _never_closed = control_changes.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn backoff_doubles_after_five_failures_up_to_one_hour() {
        assert_eq!(
            [0, 5, 6, 14, u64::MAX]
                .map(|failure_count| super::retry_delay(failure_count).as_secs()),
            [10, 10, 20, 3600, 3600]
        );
    }
}
