//! Reads the chunks of one file version in order. A chunk comes from this node's disk if possible,
//! and otherwise from other nodes. For a slow client, chunks are read one at a time. For a fast
//! client, the next batch of chunks is read ahead while the current batch is sent.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use super::{FileRef, Files, RetryBackoff};
use crate::errors::corrupt_error;
use crate::kv_requests::forward_range;
use ringfort_base::time;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::files::{CHUNK_BYTES, Chunk, Version, chunk_count};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The most chunks per disk read. Reads are batched because a thread switch costs as much as
/// reading a chunk.
const BATCH_CHUNKS_MAX: usize = 16;
/// The maximum number of downloads that read ahead. Each holds two batches in memory, so together
/// they hold up to 16 MiB. All other downloads read one chunk at a time.
const READ_AHEAD_DOWNLOADS_MAX: usize = 8;
/// A client counts as fast if it consumes a batch within this time. A slower client loses its
/// read-ahead permit.
const FAST_CLIENT_THRESHOLD: Duration = Duration::from_millis(100);
/// The most threads that read chunks from the disk concurrently.
const DISK_READS_MAX: usize = 4;
/// The maximum number of concurrent chunk reads from other nodes. These reads share a connection
/// with key-value reads.
const REMOTE_READS_MAX: usize = 16;

/// Concurrency limits that all downloads of a node share.
pub(super) struct DownloadLimits {
    read_ahead_permits: Arc<Semaphore>,
    disk_read_permits: Arc<Semaphore>,
    remote_read_permits: Semaphore,
}

impl DownloadLimits {
    pub(super) fn new() -> Self {
        Self {
            read_ahead_permits: Arc::new(Semaphore::new(READ_AHEAD_DOWNLOADS_MAX)),
            disk_read_permits: Arc::new(Semaphore::new(DISK_READS_MAX)),
            remote_read_permits: Semaphore::new(REMOTE_READS_MAX),
        }
    }
}

pub struct Download {
    files: Arc<Files>,
    file: FileRef,
    version: Version,
    snapshot: Option<Arc<Snapshot>>,
    /// The byte range of the file that has not been read yet.
    unread_range: Range<u64>,
    buffered_chunks: VecDeque<Bytes>,
    read_ahead_permit: Option<OwnedSemaphorePermit>,
    last_read_at: Option<Instant>,
    /// The background read of the chunks that follow `buffered_chunks`.
    read_ahead_task: Option<JoinHandle<Result<LocalChunks, NodeError>>>,
}

/// Pairs of a chunk's key and its content. The content is `None` if this node lacks the chunk.
type LocalChunks = Vec<(IndexKey, Option<Bytes>)>;

fn chunk_content(object: Option<Arc<Object>>) -> Option<Bytes> {
    Some(object?.siblings.first()?.live_value(0)?.1.0.clone())
}

impl Files {
    /// Creates a download without reading anything yet. `byte_range` must lie within the file.
    pub fn download(
        self: &Arc<Self>,
        file: FileRef,
        version: Version,
        byte_range: Range<u64>,
    ) -> Download {
        assert!(
            byte_range.end <= version.size,
            "a download ends within its file"
        );
        Download {
            files: Arc::clone(self),
            file,
            version,
            snapshot: None,
            unread_range: byte_range,
            buffered_chunks: VecDeque::new(),
            read_ahead_permit: None,
            last_read_at: None,
            read_ahead_task: None,
        }
    }
}

impl Download {
    /// Sets a snapshot to fall back on for chunks that have been deleted since it was taken.
    #[must_use]
    pub fn with_snapshot(self, snapshot: Option<&Arc<Snapshot>>) -> Self {
        Self {
            snapshot: snapshot.cloned(),
            ..self
        }
    }

    /// Returns the next bytes, or `None` at the end. Fails with [`NodeError::FileChanged`] if the
    /// version was deleted during the download.
    pub async fn next(&mut self) -> Result<Option<Bytes>, NodeError> {
        self.fill_buffer().await?;
        Ok(self.buffered_chunks.pop_front())
    }

    /// Buffers the next chunks, unless some are buffered already or the download is complete.
    pub async fn fill_buffer(&mut self) -> Result<(), NodeError> {
        if !self.buffered_chunks.is_empty() || self.unread_range.is_empty() {
            return Ok(());
        }

        let is_fast_client = self
            .last_read_at
            .is_some_and(|read_at| read_at.elapsed() < FAST_CLIENT_THRESHOLD);
        let local_chunks = match self.read_ahead_task.take() {
            Some(read_ahead_task) => read_ahead_task.await.unwrap_or(Err(NodeError::Stopping))?,
            None => {
                self.read_ahead_permit = None;
                self.read_local(1)?.await?
            }
        };
        let chunks = future::try_join_all(
            local_chunks
                .into_iter()
                .map(|(key, local_chunk)| self.fetch_if_missing(key, local_chunk)),
        )
        .await?;

        // Grow the batch gradually, because the socket buffer makes even a slow client appear fast
        // at first.
        let next_batch_len = (2 * chunks.len()).min(BATCH_CHUNKS_MAX);
        chunks
            .into_iter()
            .try_for_each(|chunk| self.buffer_chunk(chunk))?;
        self.last_read_at = Some(time::mono());

        if is_fast_client && !self.unread_range.is_empty() {
            if self.read_ahead_permit.is_none() {
                self.read_ahead_permit = Arc::clone(&self.files.download_limits.read_ahead_permits)
                    .try_acquire_owned()
                    .ok();
            }
            if self.read_ahead_permit.is_some() {
                self.read_ahead_task =
                    Some(worker::spawn("file-read", self.read_local(next_batch_len)?));
                // Yield, so that the spawned read starts now. Without the yield, this task would
                // keep the thread until all buffered chunks are sent.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns a future that reads the next `chunks_max` chunks, or fewer, from this node's disk.
    fn read_local(
        &self,
        chunks_max: usize,
    ) -> Result<impl Future<Output = Result<LocalChunks, NodeError>> + use<>, NodeError> {
        let chunk_numbers =
            chunk_count(self.unread_range.start + 1) - 1..chunk_count(self.unread_range.end);
        let keys = chunk_numbers.take(chunks_max).map(|number| {
            let key = Chunk {
                upload: self.version.upload,
                number,
            }
            .key(&self.file.key)?;
            Ok(IndexKey::new(self.file.bucket.chunks_bucket.id, &key))
        });
        let keys = keys.collect::<Result<Vec<_>, NodeError>>()?;

        let files = Arc::clone(&self.files);
        Ok(async move {
            let permit = Arc::clone(&files.download_limits.disk_read_permits)
                .acquire_owned()
                .await;
            worker::run_blocking("reading a file", move || {
                let _permit = permit;
                // Treat a damaged chunk as missing: the store reports the damage, and another node
                // has a replica.
                let read_chunk = |key: IndexKey| {
                    (
                        key.clone(),
                        files.store.read_bulk(&key).ok().and_then(chunk_content),
                    )
                };
                Ok(keys.into_iter().map(read_chunk).collect())
            })
            .await
        })
    }

    async fn fetch_if_missing(
        &self,
        key: IndexKey,
        local_chunk: Option<Bytes>,
    ) -> Result<Bytes, NodeError> {
        if let Some(chunk) = local_chunk {
            return Ok(chunk);
        }

        let mut retry_backoff = RetryBackoff::default();
        let mut chunk_body = loop {
            let permit = self
                .files
                .download_limits
                .remote_read_permits
                .acquire()
                .await;
            let read_result = Box::pin(self.files.kv.read_key(&key, None)).await;
            drop(permit);
            match read_result {
                Ok(object) => break chunk_content(object),
                Err(NodeError::Corrupt { .. }) => break None,
                Err(error) => retry_backoff.wait_or_give_up(error).await?,
            }
        };

        if let Some(snapshot) = self.snapshot.as_ref()
            && chunk_body.is_none()
        {
            chunk_body = Box::pin(self.read_from_snapshot(snapshot, &key)).await?;
        }
        if let Some(chunk) = chunk_body {
            return Ok(chunk);
        }

        // A missing chunk means data loss only if the file's metadata still refers to the chunk's
        // upload.
        if self
            .files
            .read_row(&self.file)
            .await?
            .refers_to(self.version.upload)
        {
            Err(self.report_damage())
        } else {
            Err(NodeError::FileChanged)
        }
    }

    async fn read_from_snapshot(
        &self,
        snapshot: &Arc<Snapshot>,
        key: &IndexKey,
    ) -> Result<Option<Bytes>, NodeError> {
        let mut chunk = None;
        let take_first = |visited_key: &[u8], object: &Object| {
            chunk =
                chunk_content((visited_key == key.user_key()).then(|| Arc::new(object.clone())));
            false
        };
        let range = forward_range(key.user_key(), "");
        self.files
            .kv
            .visit_objects_in_snapshot(Some(snapshot), key.bucket(), range, 1, take_first)
            .await?;
        Ok(chunk)
    }

    /// Validates the length of the next chunk, and buffers the part that lies in the requested
    /// range.
    fn buffer_chunk(&mut self, chunk: Bytes) -> Result<(), NodeError> {
        let chunk_start = self.unread_range.start - self.unread_range.start % CHUNK_BYTES as u64;
        let offset_in_chunk = |offset: u64| {
            usize::try_from(offset - chunk_start).map_or(CHUNK_BYTES, |relative_offset| {
                relative_offset.min(CHUNK_BYTES)
            })
        };
        if chunk.len() != offset_in_chunk(self.version.size) {
            return Err(self.report_damage());
        }

        let requested_bytes = chunk.slice(
            offset_in_chunk(self.unread_range.start)..offset_in_chunk(self.unread_range.end),
        );
        self.unread_range.start += requested_bytes.len() as u64;
        self.files
            .health
            .read_bytes
            .fetch_add(requested_bytes.len() as u64, Ordering::Relaxed);
        self.buffered_chunks.push_back(requested_bytes);
        Ok(())
    }

    fn report_damage(&self) -> NodeError {
        corrupt_error(self.files.health.record_damage(&self.file, &self.version))
    }
}
