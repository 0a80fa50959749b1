//! Frees the space of replaced versions and broken uploads. Each minute a partition's first live owner expires what its
//! rows keep. The search for chunks that no row names reads all files, so it runs only after a start, after many failed
//! deletions, and once a day.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{TryStreamExt, stream};
use tokio::time::sleep;

use super::{FileBucket, FileRef, Files, WRITES_AT_ONCE, row_of};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::{tick, time};
use ringfort_proto::files::{Chunk, Edit, Extent};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Action, Object};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const TICK: Duration = Duration::from_secs(2);
const EXPIRE_EVERY_MS: u64 = 60_000;
const SEARCH_EVERY_MS: u64 = 24 * 3_600_000;
/// Bytes that a scan reads between two rests.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// A scan rests this many times as long as it has worked.
const REST_FACTOR: u32 = 20;
/// Failed deletions that a node remembers. Beyond that it searches.
const UNDELETED_MAX: usize = 1024;

/// The position of a scan in one partition of a bucket.
struct Scan {
    partition: PartitionId,
    bucket: BucketId,
    /// `None` at the end.
    after: Option<Vec<u8>>,
}

impl Files {
    /// Sweeps until the node stops.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.begun() => {}
            () = Box::pin(self.keep_sweeping()) => {}
        }
    }

    async fn keep_sweeping(self: &Arc<Self>) {
        let mut moved = self.control.moved();
        let mut swept_ms = self.cluster.time_ms();
        let mut searched_ms = 0;
        loop {
            while self.all_buckets().is_empty() {
                self.health.forget_problems();
                let _never_closed = moved.changed().await;
            }
            tick::next(TICK).await;
            let now_ms = self.cluster.time_ms();
            if now_ms.abs_diff(swept_ms) < EXPIRE_EVERY_MS
                || self.cluster.time().is_none()
                || !self.cluster.is_serving()
            {
                continue;
            }
            swept_ms = now_ms;
            self.retry_deletions().await;
            if self.health.has_orphans.swap(false, Ordering::Relaxed) {
                searched_ms = 0;
            }
            let searches = now_ms.abs_diff(searched_ms) >= SEARCH_EVERY_MS;
            let swept = self.sweep(searches).await;
            if searches && swept.is_ok() {
                searched_ms = now_ms;
            }
            self.health.note_sweep(swept);
            self.recheck_damage().await;
        }
    }

    fn all_buckets(&self) -> Vec<Arc<FileBucket>> {
        let state = self.control.state();
        let buckets = state.buckets.iter().filter(|(_, bucket)| bucket.definition.kind == Kind::File);
        buckets.filter_map(|(name, bucket)| self.bucket_by_id(name, bucket.id)).collect()
    }

    /// A partition that fails does not hold up the others. Returns the first error.
    async fn sweep(self: &Arc<Self>, searches: bool) -> Result<(), NodeError> {
        let mut outcome = Ok(());
        for bucket in self.all_buckets() {
            for partition in PartitionId::all() {
                let owners = self.cluster.live_owners(&IndexKey::in_partition(partition, bucket.rows, &[]));
                // Without a majority each step would wait in vain, and the alarms about quorums name the cause.
                if !self.has_majority(&bucket, partition, owners.len()) {
                    self.health.has_orphans.fetch_or(searches, Ordering::Relaxed);
                    continue;
                }
                if owners.first() == Some(&self.cluster.who.node) {
                    outcome = outcome.and(self.expire(&bucket, partition).await);
                }
                if searches && owners.contains(&self.cluster.who.node) {
                    outcome = outcome.and(self.delete_orphans(&bucket, partition).await);
                }
            }
        }
        outcome
    }

    fn has_majority(&self, bucket: &FileBucket, partition: PartitionId, live: usize) -> bool {
        2 * live > self.control.view().assignment(partition).write_owners(bucket.chunks.numbers).count()
    }

    async fn expire(&self, bucket: &Arc<FileBucket>, partition: PartitionId) -> Result<(), NodeError> {
        let now_ms = self.cluster.time_ms();
        // The local copy only nominates a row. The edit reads it again, and reports one that is unreadable.
        let is_due = move |object: &Object| row_of(object.live(0).next()).map_or(true, |row| row.has_expired(now_ms));
        let mut scan = Scan { partition, bucket: bucket.rows, after: Some(Vec::new()) };
        while let Some(keys) = self.next_page(&mut scan, is_due).await? {
            let expire = |key| async move {
                let file = bucket.file(key);
                let (old, new) = self.compare_and_set(&file, &Edit::Expire).await?;
                self.delete_or_leave(&file, old.dropped_in(&new)).await;
                Ok::<_, NodeError>(())
            };
            let keys = stream::iter(keys.into_iter().map(Key::new)).err_into();
            keys.try_for_each_concurrent(WRITES_AT_ONCE / 4, expire).await?;
        }
        Ok(())
    }

    async fn delete_orphans(&self, bucket: &Arc<FileBucket>, partition: PartitionId) -> Result<(), NodeError> {
        // The index lags, and would still list the chunks that this sweep has just deleted.
        let keys = self.keys.clone();
        worker::block("sweeping files", move || keys.wait_for_whole_index()).await?;
        let mut scan = Scan { partition, bucket: bucket.chunks.id, after: Some(Vec::new()) };
        while let Some(keys) = self.next_page(&mut scan, |object| object.live(0).next().is_some()).await? {
            let mut listed = BTreeMap::<Key, Vec<Chunk>>::new();
            for key in keys {
                let unreadable = || NodeError::Corrupt { detail: "the key of a chunk is too short".to_owned() };
                let (chunk, file) = Chunk::parse(&key).ok_or_else(unreadable)?;
                listed.entry(file).or_default().push(chunk);
            }
            for (key, mut chunks) in listed {
                let file = bucket.file(key);
                // A row from before the list could lack an upload that has begun since.
                let row = self.row(&file).await?;
                chunks.retain(|chunk| !row.names(chunk.upload));
                self.delete_chunks(&file, chunks).await?;
            }
        }
        Ok(())
    }

    /// The keys of this node's next objects that pass the test, or `None` at the end.
    async fn next_page(
        &self,
        scan: &mut Scan,
        test: impl Fn(&Object) -> bool + Send + 'static,
    ) -> Result<Option<Vec<Vec<u8>>>, NodeError> {
        let Some(after) = scan.after.take() else { return Ok(None) };
        let Scan { partition, bucket, .. } = *scan;
        let store = Arc::clone(&self.store);
        let page = worker::block("sweeping files", move || {
            let began = time::mono();
            let mut keys = Vec::new();
            let mut bytes = 0;
            let mut last = None;
            store.scan(partition, bucket, Bound::Excluded(&after), &mut |key, object| {
                keys.extend(test(&object).then(|| key.user_key().to_vec()));
                bytes += key.as_bytes().len() + object.bytes_about();
                last = (bytes >= PAGE_BYTES).then(|| key.user_key().to_vec());
                if last.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            Ok((keys, last, began.elapsed()))
        });
        let (keys, last, took) = page.await?;
        scan.after = last;
        sleep((took * REST_FACTOR).min(TICK)).await;
        Ok(Some(keys))
    }

    pub(super) fn delete_later(self: &Arc<Self>, file: &FileRef, dropped: Vec<Extent>) {
        if dropped.is_empty() {
            return;
        }
        let files = Arc::clone(self);
        let file = file.clone();
        worker::spawn("file-delete", async move { files.delete_or_leave(&file, dropped).await });
    }

    /// Deletes uploads that can never be current again. After a failure the next sweep does it.
    pub(super) async fn delete_or_leave(&self, file: &FileRef, dropped: Vec<Extent>) {
        for extent in dropped {
            if self.try_delete(file, extent).await {
                continue;
            }
            let mut undeleted = self.undeleted.lock();
            if undeleted.len() < UNDELETED_MAX {
                undeleted.push((file.clone(), extent));
            } else {
                self.health.has_orphans.store(true, Ordering::Relaxed);
            }
        }
    }

    /// A search would find only this node's chunks. Stops at the first failure, because each takes seconds.
    async fn retry_deletions(&self) {
        loop {
            let Some((file, extent)) = self.undeleted.lock().pop() else { return };
            if !self.try_delete(&file, extent).await {
                return self.undeleted.lock().insert(0, (file, extent));
            }
        }
    }

    async fn try_delete(&self, file: &FileRef, extent: Extent) -> bool {
        let deleted = self.delete_chunks(file, extent.all().collect()).await;
        let deleted = deleted.inspect_err(|error| tracing::debug!(%error, "chunks are left for the sweeper"));
        matches!(deleted, Ok(()) | Err(NodeError::NoSuchBucket { .. }))
    }

    async fn delete_chunks(&self, file: &FileRef, chunks: Vec<Chunk>) -> Result<(), NodeError> {
        let count = chunks.len() as u64;
        let delete = |chunk| self.write_chunk(file, chunk, Action::Delete);
        stream::iter(chunks.into_iter().map(Ok)).try_for_each_concurrent(WRITES_AT_ONCE, delete).await?;
        self.health.deleted_chunks.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }
}
