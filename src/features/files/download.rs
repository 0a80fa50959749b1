//! Reads the chunks of one version in order: from this node's disk if it has them, else from their owners. A slow client
//! gets one chunk at a time. For a fast one, the next batch is read while the last is sent.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use super::{FileRef, Files, Retries};
use ringfort_base::time;
use ringfort_kv::list;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::files::{CHUNK_BYTES, Chunk, Version, chunk_count};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// Chunks that a download reads in one go, because each change of thread costs as much as a chunk.
const BATCH_CHUNKS: usize = 16;
/// Downloads that may hold two batches: 16 MiB in all. The others read single chunks.
const BATCHES_MAX: usize = 8;
/// A client that takes longer for its bytes leaves the batch to a faster one.
const BATCH_WITHIN: Duration = Duration::from_millis(100);
/// Threads that read chunks from the disk.
const DISK_READS_MAX: usize = 4;
/// Chunks on their way from other nodes. They share a connection with the reads of values.
const REMOTE_READS_MAX: usize = 16;

/// What all downloads of a node share.
pub(super) struct Limits {
    batches: Arc<Semaphore>,
    disk: Arc<Semaphore>,
    remote: Semaphore,
}

impl Limits {
    pub(super) fn new() -> Self {
        Self {
            batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            disk: Arc::new(Semaphore::new(DISK_READS_MAX)),
            remote: Semaphore::new(REMOTE_READS_MAX),
        }
    }
}

pub struct Download {
    files: Arc<Files>,
    file: FileRef,
    version: Version,
    snapshot: Option<Arc<Snapshot>>,
    /// The bytes that are not read yet.
    left: Range<u64>,
    ready: VecDeque<Bytes>,
    batch: Option<OwnedSemaphorePermit>,
    last_read: Option<Instant>,
    /// The chunks that follow `ready`.
    ahead: Option<JoinHandle<Result<LocalChunks, NodeError>>>,
}

/// `None` for a chunk that this node lacks.
type LocalChunks = Vec<(IndexKey, Option<Bytes>)>;

fn body_of(object: Option<Arc<Object>>) -> Option<Bytes> {
    Some(object?.siblings.first()?.live(0)?.1.0.clone())
}

impl Files {
    /// Reads nothing yet. `bytes` must lie within the version.
    pub fn download(self: &Arc<Self>, file: FileRef, version: Version, bytes: Range<u64>) -> Download {
        assert!(bytes.end <= version.size, "a download ends within its file");
        Download {
            files: Arc::clone(self),
            file,
            version,
            snapshot: None,
            left: bytes,
            ready: VecDeque::new(),
            batch: None,
            last_read: None,
            ahead: None,
        }
    }
}

impl Download {
    /// Reads the chunks that have been deleted since this snapshot from there.
    #[must_use]
    pub fn at(self, snapshot: Option<&Arc<Snapshot>>) -> Self {
        Self { snapshot: snapshot.cloned(), ..self }
    }

    /// The next bytes, or `None` at the end. Fails with [`NodeError::FileChanged`] if the version is no longer kept.
    pub async fn next(&mut self) -> Result<Option<Bytes>, NodeError> {
        self.read_ahead().await?;
        Ok(self.ready.pop_front())
    }

    /// Makes the next bytes ready, if there are any.
    pub async fn read_ahead(&mut self) -> Result<(), NodeError> {
        if !self.ready.is_empty() || self.left.is_empty() {
            return Ok(());
        }
        let is_fast = self.last_read.is_some_and(|at| at.elapsed() < BATCH_WITHIN);
        let local = match self.ahead.take() {
            Some(ahead) => ahead.await.unwrap_or(Err(NodeError::Stopping))?,
            None => {
                self.batch = None;
                self.read_local(1)?.await?
            }
        };
        let all = future::try_join_all(local.into_iter().map(|(key, local)| self.or_remote(key, local))).await?;
        // The batch doubles, because even a slow client's socket takes the first chunks at once.
        let count = (2 * all.len()).min(BATCH_CHUNKS);
        all.into_iter().try_for_each(|chunk| self.push(chunk))?;
        self.last_read = Some(time::mono());
        if is_fast && !self.left.is_empty() {
            self.batch = self.batch.take().or_else(|| Arc::clone(&self.files.reads.batches).try_acquire_owned().ok());
            if self.batch.is_some() {
                self.ahead = Some(worker::spawn("file-read", self.read_local(count)?));
                // Otherwise that task would wait for this thread until all ready chunks are sent.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    fn read_local(
        &self,
        count: usize,
    ) -> Result<impl Future<Output = Result<LocalChunks, NodeError>> + use<>, NodeError> {
        let numbers = chunk_count(self.left.start + 1) - 1..chunk_count(self.left.end);
        let keys = numbers.take(count).map(|number| {
            let key = Chunk { upload: self.version.upload, number }.key(&self.file.key)?;
            Ok(IndexKey::new(self.file.bucket.chunks.id, &key))
        });
        let keys = keys.collect::<Result<Vec<_>, NodeError>>()?;
        let files = Arc::clone(&self.files);
        Ok(async move {
            let turn = Arc::clone(&files.reads.disk).acquire_owned().await;
            worker::block("reading a file", move || {
                let _turn = turn;
                // The store reports a damaged chunk, and another owner has it.
                let read = |key: IndexKey| (key.clone(), files.store.read_bulk(&key).ok().and_then(body_of));
                Ok(keys.into_iter().map(read).collect())
            })
            .await
        })
    }

    async fn or_remote(&self, key: IndexKey, local: Option<Bytes>) -> Result<Bytes, NodeError> {
        if let Some(chunk) = local {
            return Ok(chunk);
        }
        let mut retries = Retries::default();
        let mut found = loop {
            let turn = self.files.reads.remote.acquire().await;
            let read = Box::pin(self.files.keys.read_key(&key, None)).await;
            drop(turn);
            match read {
                Ok(found) => break body_of(found),
                Err(NodeError::Corrupt { .. }) => break None,
                Err(error) => retries.after(self.file.name_in(error)).await?,
            }
        };

        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| found.is_none()) {
            found = Box::pin(self.read_at(snapshot, &key)).await?;
        }
        match found {
            Some(chunk) => Ok(chunk),
            None if self.files.row(&self.file).await?.names(self.version.upload) => Err(self.damaged()),
            None => Err(NodeError::FileChanged),
        }
    }

    async fn read_at(&self, snapshot: &Arc<Snapshot>, key: &IndexKey) -> Result<Option<Bytes>, NodeError> {
        let mut chunk = None;
        let take_first = |found: &[u8], object: &Object| {
            chunk = body_of((found == key.user_key()).then(|| Arc::new(object.clone())));
            false
        };
        let range = list::Range { prefix: key.user_key().to_vec(), after: Vec::new(), way: Way::Forward };
        self.files.keys.visit_objects_at(Some(snapshot), key.bucket(), range, 1, take_first).await?;
        Ok(chunk)
    }

    /// Takes the wanted part of the next chunk.
    fn push(&mut self, chunk: Bytes) -> Result<(), NodeError> {
        let begins = self.left.start - self.left.start % CHUNK_BYTES as u64;
        let within = |offset: u64| usize::try_from(offset - begins).map_or(CHUNK_BYTES, |at| at.min(CHUNK_BYTES));
        if chunk.len() != within(self.version.size) {
            return Err(self.damaged());
        }
        let wanted = chunk.slice(within(self.left.start)..within(self.left.end));
        self.left.start += wanted.len() as u64;
        self.files.health.read_bytes.fetch_add(wanted.len() as u64, Ordering::Relaxed);
        self.ready.push_back(wanted);
        Ok(())
    }

    fn damaged(&self) -> NodeError {
        NodeError::Corrupt { detail: self.files.health.note_damage(&self.file, &self.version) }
    }
}
