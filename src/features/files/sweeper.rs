//! The sweep runs every minute, and deletes the chunks of expired uploads. An upload expires some
//! time after it stalls, or after the file version that it created is replaced.
//!
//! Each file has a metadata record (`row` in the code), which lists its uploads. The first
//! reachable replica of each partition removes the expired uploads from these records, and then
//! deletes their chunks.
//!
//! The *orphan search* deletes chunks that no metadata record refers to. It reads all files, so it
//! runs rarely: after startup, once a day, and after a failed deletion that is not queued for a
//! retry. It has low priority, and may span several sweeps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{TryStreamExt, stream};

use super::{CONCURRENT_WRITES_MAX, FileBucket, FileRef, Files, decode_stored_row};
use crate::errors::corrupt_error;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time;
use ringfort_proto::files::{Chunk, Edit, UploadExtent};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Action, Object};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const SWEEP_INTERVAL_MS: u64 = 60_000;
const ORPHAN_SEARCH_INTERVAL_MS: u64 = 24 * 3_600_000;
/// The number of bytes that a scan reads per page.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// The time limit for the orphan search in one sweep. The next sweep continues with the remaining
/// partitions.
const SEARCH_TIME_PER_SWEEP: Duration = Duration::from_secs(50);
/// A partition with more metadata records than this is scanned at low priority, unless disk space
/// is low. Sweeping it is costly, because a single upload causes a rescan of all its records.
const URGENT_SCAN_ROWS_MAX: u64 = 100;
/// The maximum number of failed deletions that a node queues for a retry. Further failures trigger
/// an orphan search.
const PENDING_DELETIONS_MAX: usize = 1024;

/// The state that carries over from one sweep to the next.
#[derive(Default)]
pub struct SweepProgress {
    last_sweep_ms: Option<u64>,
    /// When the last orphan search began.
    last_orphan_search_ms: u64,
    /// The Merkle roots of the clean partitions. A partition is clean if its last scan found no
    /// upload that could expire. It is skipped until its root changes.
    clean_roots: BTreeMap<(BucketId, PartitionId), u64>,
    /// The partitions that the current orphan search has yet to read.
    unsearched_partitions: BTreeSet<(BucketId, PartitionId)>,
}

/// The position of a scan in one partition of a bucket.
struct PartitionScan {
    partition: PartitionId,
    bucket: BucketId,
    priority: Priority,
    /// The key after which the next page starts, or `None` when the scan is complete.
    resume_after: Option<Vec<u8>>,
}

impl Files {
    pub(super) fn all_file_buckets(&self) -> Vec<Arc<FileBucket>> {
        let state = self.control.state();
        let buckets = state
            .buckets
            .iter()
            .filter(|(_, bucket)| bucket.definition.kind == Kind::File);
        buckets
            .filter_map(|(name, bucket)| self.bucket_by_id(name, bucket.id))
            .collect()
    }

    /// Sweeps the partitions that this node replicates, continuing after failures. Returns the
    /// first error.
    async fn sweep(self: &Arc<Self>, progress: &mut SweepProgress) -> Result<(), NodeError> {
        let buckets = self.all_file_buckets();
        progress.unsearched_partitions.retain(|(bucket_id, _)| {
            buckets
                .iter()
                .any(|bucket| bucket.rows_bucket_id == *bucket_id)
        });

        // Start at a random partition. With a fixed order, an orphan search that is always
        // restarted before its end would never reach the last partitions.
        let [first_partition, ..] = random_u64().to_le_bytes();
        let started_at = time::mono();
        let mut sweep_result = Ok(());
        for partition in
            (0..=u8::MAX).map(|number| PartitionId(number.wrapping_add(first_partition)))
        {
            for bucket in &buckets {
                let live_owners = self.cluster.live_owners(&IndexKey::in_partition(
                    partition,
                    bucket.rows_bucket_id,
                    &[],
                ));
                // Skip a partition unless a majority of its replicas is up. Without a majority,
                // every operation would time out. The quorum alarms already report this problem.
                if !self.has_majority(bucket, partition, live_owners.len()) {
                    continue;
                }
                if live_owners.first() == Some(&self.cluster.identity.node) {
                    sweep_result =
                        sweep_result.and(self.expire_uploads(bucket, partition, progress).await);
                }

                let bucket_partition = (bucket.rows_bucket_id, partition);
                if started_at.elapsed() < SEARCH_TIME_PER_SWEEP
                    && progress.unsearched_partitions.remove(&bucket_partition)
                    && live_owners.contains(&self.cluster.identity.node)
                    && let Err(error) = self.delete_orphans(bucket, partition).await
                {
                    progress.unsearched_partitions.insert(bucket_partition);
                    sweep_result = sweep_result.and(Err(error));
                }
            }
        }
        self.health.unsearched_partitions.store(
            progress.unsearched_partitions.len() as u64,
            Ordering::Relaxed,
        );
        sweep_result
    }

    fn has_majority(
        &self,
        bucket: &FileBucket,
        partition: PartitionId,
        live_owner_count: usize,
    ) -> bool {
        2 * live_owner_count
            > self
                .control
                .view()
                .assignment(partition)
                .write_owners(bucket.chunks_bucket.replication)
                .count()
    }

    async fn expire_uploads(
        &self,
        bucket: &Arc<FileBucket>,
        partition: PartitionId,
        progress: &mut SweepProgress,
    ) -> Result<(), NodeError> {
        let bucket_partition = (bucket.rows_bucket_id, partition);
        let totals = self
            .store
            .summaries()
            .bucket_totals(partition, bucket.rows_bucket_id);
        if totals.is_some_and(|totals| {
            totals.live_size.keys == 0
                || progress.clean_roots.get(&bucket_partition) == Some(&totals.merkle_root)
        }) {
            return Ok(());
        }

        let now_ms = self.cluster.earliest_time_ms();
        // Returns `Some(true)` if the record has an expired upload, `Some(false)` if an upload may
        // expire later, and `None` if no upload can expire.
        let check_expiry =
            move |object: &Object| match decode_stored_row(object.live_siblings(0).next()) {
                Ok(row) => row
                    .has_retained_uploads()
                    .then(|| row.has_expired_uploads(now_ms)),
                // The damage may be local. Treat the record as expired, so that `compare_and_set`
                // rereads it from a quorum.
                Err(_) => Some(true),
            };

        let is_large = totals.is_some_and(|totals| totals.live_size.keys > URGENT_SCAN_ROWS_MAX);
        let priority = if is_large && !self.store.is_short_of_space() {
            Priority::Routine
        } else {
            Priority::Urgent
        };

        let mut is_clean = true;
        let mut scan = PartitionScan {
            partition,
            bucket: bucket.rows_bucket_id,
            priority,
            resume_after: Some(Vec::new()),
        };
        while let Some(candidates) = self.next_page(&mut scan, check_expiry).await? {
            is_clean &= candidates.is_empty();
            let keys: Vec<_> = candidates
                .into_iter()
                .filter_map(|(key, has_expired)| has_expired.then_some(key))
                .collect();
            let expire = |key| async move {
                let file = bucket.file(key);
                let (old_row, new_row) = self.compare_and_set(&file, &Edit::Expire, None).await?;
                self.delete_or_defer(&file, old_row.uploads_dropped_by(&new_row))
                    .await;
                Ok::<_, NodeError>(())
            };
            let keys = stream::iter(keys.into_iter().map(Key::new)).err_into();
            keys.try_for_each_concurrent(CONCURRENT_WRITES_MAX / 4, expire)
                .await?;
        }

        if is_clean && let Some(totals) = totals {
            progress
                .clean_roots
                .insert(bucket_partition, totals.merkle_root);
        }
        Ok(())
    }

    async fn delete_orphans(
        &self,
        bucket: &Arc<FileBucket>,
        partition: PartitionId,
    ) -> Result<(), NodeError> {
        // Wait for the store's index to catch up. It would otherwise still list the chunks that
        // this sweep has just deleted.
        let kv = self.kv.clone();
        worker::run_blocking("sweeping files", move || kv.wait_for_index_to_catch_up()).await?;
        if self
            .store
            .summaries()
            .bucket_totals(partition, bucket.chunks_bucket.id)
            .is_some_and(|totals| totals.live_size.keys == 0)
        {
            return Ok(());
        }

        let mut scan = PartitionScan {
            partition,
            bucket: bucket.chunks_bucket.id,
            priority: Priority::Routine,
            resume_after: Some(Vec::new()),
        };
        while let Some(keys) = self
            .next_page(&mut scan, |object| object.live_siblings(0).next().map(drop))
            .await?
        {
            let mut chunks_by_file = BTreeMap::<Key, Vec<Chunk>>::new();
            for (key, ()) in keys {
                let short_key_error = || corrupt_error("the key of a chunk is too short");
                let (chunk, file_key) = Chunk::parse(&key).ok_or_else(short_key_error)?;
                chunks_by_file.entry(file_key).or_default().push(chunk);
            }

            for (key, mut chunks) in chunks_by_file {
                let file = bucket.file(key);
                // Read the file's metadata after listing the chunks. In the opposite order, an
                // upload could begin between the two steps, and its chunks would be mistaken for
                // orphans.
                let row = self.read_row(&file).await?;
                chunks.retain(|chunk| !row.refers_to(chunk.upload));
                self.delete_chunks(&file, chunks).await?;
            }
        }
        Ok(())
    }

    /// Scans the next page of the local replica. Applies `select` to each object, and returns the
    /// `Some` results with their keys. Returns `None` when the scan is complete.
    async fn next_page<T: Send + 'static>(
        &self,
        scan: &mut PartitionScan,
        select: impl Fn(&Object) -> Option<T> + Send + 'static,
    ) -> Result<Option<Vec<(Vec<u8>, T)>>, NodeError> {
        let Some(after) = scan.resume_after.take() else {
            return Ok(None);
        };
        let PartitionScan {
            partition, bucket, ..
        } = *scan;
        let store = Arc::clone(&self.store);

        let page = self.budget.run(scan.priority, "sweeping files", move || {
            let mut selected_entries = Vec::new();
            let mut page_bytes = 0;
            let mut resume_after = None;
            store.scan(
                partition,
                bucket,
                Bound::Excluded(&after),
                &mut |key, object| {
                    selected_entries
                        .extend(select(&object).map(|result| (key.user_key().to_vec(), result)));
                    page_bytes += key.as_bytes().len() + object.approx_size();
                    resume_after = (page_bytes >= PAGE_BYTES).then(|| key.user_key().to_vec());
                    if resume_after.is_some() {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                },
            )?;
            Ok((selected_entries, resume_after))
        });

        let (selected_entries, resume_after) = page.await?;
        scan.resume_after = resume_after;
        Ok(Some(selected_entries))
    }

    pub(super) fn delete_in_background(
        self: &Arc<Self>,
        file: &FileRef,
        dropped_uploads: Vec<UploadExtent>,
    ) {
        if dropped_uploads.is_empty() {
            return;
        }
        let files = Arc::clone(self);
        let file = file.clone();
        worker::spawn("file-delete", async move {
            files.delete_or_defer(&file, dropped_uploads).await
        });
    }

    /// Deletes the chunks of `dropped_uploads`. The caller must ensure that none of these uploads
    /// can still become the file's current version. A failed deletion is queued for the next sweep,
    /// or left to an orphan search if the queue is full.
    pub(super) async fn delete_or_defer(&self, file: &FileRef, dropped_uploads: Vec<UploadExtent>) {
        for extent in dropped_uploads {
            if self.try_delete_upload(file, extent).await {
                continue;
            }
            let mut pending_deletions = self.pending_deletions.lock();
            if pending_deletions.len() < PENDING_DELETIONS_MAX {
                pending_deletions.push((file.clone(), extent));
            } else {
                self.health
                    .needs_orphan_search
                    .store(true, Ordering::Relaxed);
            }
        }
    }

    /// Retries the queued deletions. The orphan search cannot replace these retries, because it
    /// finds only the chunks on this node. Stops at the first failure, because each failure takes
    /// seconds.
    async fn retry_deletions(&self) {
        loop {
            let Some((file, extent)) = self.pending_deletions.lock().pop() else {
                return;
            };
            if !self.try_delete_upload(&file, extent).await {
                return self.pending_deletions.lock().insert(0, (file, extent));
            }
        }
    }

    /// Deletes the chunks of an upload. Returns false if the deletion must be retried.
    async fn try_delete_upload(&self, file: &FileRef, extent: UploadExtent) -> bool {
        let delete_result = self
            .delete_chunks(file, extent.iter_chunks().collect())
            .await;
        let delete_result = delete_result
            .inspect_err(|error| tracing::debug!(%error, "chunks are left for the sweeper"));
        matches!(
            delete_result,
            Ok(()) | Err(NodeError::NoSuchBucket { .. } | NodeError::BucketGone)
        )
    }

    async fn delete_chunks(&self, file: &FileRef, chunks: Vec<Chunk>) -> Result<(), NodeError> {
        let chunk_count = chunks.len() as u64;
        let delete = |chunk| async move {
            match self.write_chunk(file, chunk, Action::Delete).await {
                // A damaged chunk cannot be overwritten until it is repaired. Leave it to an orphan
                // search, and go on with the other chunks.
                Err(NodeError::Corrupt { .. }) => {
                    self.health
                        .needs_orphan_search
                        .store(true, Ordering::Relaxed);
                    Ok(())
                }
                delete_result => delete_result,
            }
        };
        stream::iter(chunks.into_iter().map(Ok))
            .try_for_each_concurrent(CONCURRENT_WRITES_MAX, delete)
            .await?;
        self.health
            .deleted_chunks
            .fetch_add(chunk_count, Ordering::Relaxed);
        Ok(())
    }
}

impl Worker<SweepProgress> for Files {
    const NAME: &str = "files";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, progress: &mut SweepProgress) -> Wake {
        let now_ms = self.cluster.earliest_time_ms();
        let last_sweep_ms = progress.last_sweep_ms.get_or_insert(now_ms);
        if self.all_file_buckets().is_empty() {
            self.health.clear_problems();
            return Wake::ControlChange;
        }
        if now_ms.abs_diff(*last_sweep_ms) < SWEEP_INTERVAL_MS
            || self.cluster.time().is_none()
            || !self.cluster.is_serving()
        {
            return Wake::Tick(POLL_INTERVAL);
        }

        *last_sweep_ms = now_ms;
        self.retry_deletions().await;
        if self
            .health
            .needs_orphan_search
            .swap(false, Ordering::Relaxed)
        {
            progress.last_orphan_search_ms = 0;
        }
        if now_ms.abs_diff(progress.last_orphan_search_ms) >= ORPHAN_SEARCH_INTERVAL_MS {
            progress.last_orphan_search_ms = now_ms;
            progress.clean_roots.clear();
            for bucket in self.all_file_buckets() {
                progress
                    .unsearched_partitions
                    .extend(PartitionId::all().map(|partition| (bucket.rows_bucket_id, partition)));
            }
        }

        let sweep_result = self.sweep(progress).await;
        self.health.record_sweep(sweep_result);
        self.recheck_damage().await;
        Wake::Tick(POLL_INTERVAL)
    }
}
