//! Reads the chunks of one file version in order: from this node's disk if it has them, otherwise
//! from the nodes that do. A slow client gets one chunk at a time. For a fast client, the next
//! batch is read while the previous batch is sent.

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
use crate::errors::corrupt;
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
const BATCH_CHUNKS: usize = 16;
/// The most downloads that may read ahead. Each holds two batches, so together they hold 16 MiB.
/// Other downloads read single chunks.
const READ_AHEAD_DOWNLOADS_MAX: usize = 8;
/// A client that takes longer than this to consume a batch loses its read-ahead permit to a faster
/// client.
const FAST_CLIENT_THRESHOLD: Duration = Duration::from_millis(100);
/// The most threads that read chunks from the disk concurrently.
const DISK_READS_MAX: usize = 4;
/// The most concurrent chunk reads from other nodes, which share a connection with ordinary reads.
const REMOTE_READS_MAX: usize = 16;

/// Concurrency limits that all downloads of a node share.
pub(super) struct DownloadLimits {
    read_ahead: Arc<Semaphore>,
    disk_reads: Arc<Semaphore>,
    remote_reads: Semaphore,
}

impl DownloadLimits {
    pub(super) fn new() -> Self {
        Self {
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_DOWNLOADS_MAX)),
            disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX)),
            remote_reads: Semaphore::new(REMOTE_READS_MAX),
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
    prefetch: Option<JoinHandle<Result<LocalChunks, NodeError>>>,
}

/// Chunk keys with their contents, or with `None` if this node lacks the chunk.
type LocalChunks = Vec<(IndexKey, Option<Bytes>)>;

fn body_of(object: Option<Arc<Object>>) -> Option<Bytes> {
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
            prefetch: None,
        }
    }
}

impl Download {
    /// Makes the download read a chunk from `snapshot` if the chunk was deleted after that
    /// snapshot.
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
            .is_some_and(|at| at.elapsed() < FAST_CLIENT_THRESHOLD);
        let local_chunks = match self.prefetch.take() {
            Some(prefetch) => prefetch.await.unwrap_or(Err(NodeError::Stopping))?,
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
        let next_batch_chunks = (2 * chunks.len()).min(BATCH_CHUNKS);
        chunks
            .into_iter()
            .try_for_each(|chunk| self.buffer_chunk(chunk))?;
        self.last_read_at = Some(time::mono());

        if is_fast_client && !self.unread_range.is_empty() {
            if self.read_ahead_permit.is_none() {
                self.read_ahead_permit = Arc::clone(&self.files.read_limits.read_ahead)
                    .try_acquire_owned()
                    .ok();
            }
            if self.read_ahead_permit.is_some() {
                self.prefetch = Some(worker::spawn(
                    "file-read",
                    self.read_local(next_batch_chunks)?,
                ));
                // Yield, or the spawned read would not start on this thread until all buffered
                // chunks are sent.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns a future that reads up to `count` of the next chunks from this node's disk.
    fn read_local(
        &self,
        count: usize,
    ) -> Result<impl Future<Output = Result<LocalChunks, NodeError>> + use<>, NodeError> {
        let chunk_numbers =
            chunk_count(self.unread_range.start + 1) - 1..chunk_count(self.unread_range.end);
        let keys = chunk_numbers.take(count).map(|number| {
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
            let permit = Arc::clone(&files.read_limits.disk_reads)
                .acquire_owned()
                .await;
            worker::block("reading a file", move || {
                let _permit = permit;
                // Treat a damaged chunk as missing: the store reports the damage, and another node
                // has a replica.
                let read = |key: IndexKey| {
                    (
                        key.clone(),
                        files.store.read_bulk(&key).ok().and_then(body_of),
                    )
                };
                Ok(keys.into_iter().map(read).collect())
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

        let mut retries = RetryBackoff::default();
        let mut chunk_body = loop {
            let permit = self.files.read_limits.remote_reads.acquire().await;
            let read = Box::pin(self.files.kv.read_key(&key, None)).await;
            drop(permit);
            match read {
                Ok(object) => break body_of(object),
                Err(NodeError::Corrupt { .. }) => break None,
                Err(error) => retries.wait_or_give_up(error).await?,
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

        // A missing chunk means data loss only if the file's row (its metadata) still refers to the
        // chunk's upload.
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
            chunk = body_of((visited_key == key.user_key()).then(|| Arc::new(object.clone())));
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
            usize::try_from(offset - chunk_start).map_or(CHUNK_BYTES, |at| at.min(CHUNK_BYTES))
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
        corrupt(self.files.health.record_damage(&self.file, &self.version))
    }
}
