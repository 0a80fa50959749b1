//! Splits an incoming file into chunks, stores them, and commits the new version. If an [`Upload`]
//! is dropped before its commit, its stored chunks are deleted.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::{TryStreamExt, stream};
use md5::{Digest, Md5};
use tokio::time::timeout;

use super::{
    CONCURRENT_WRITES_MAX, FileRef, Files, RetryBackoff, is_outcome_unknown, is_transient,
};
use crate::kv_requests::put_action;
use ringfort_base::checksum::IncrementalSha256;
use ringfort_base::codec::Blob;
use ringfort_base::{codec, message, rng, time};
use ringfort_proto::files::{
    CHUNK_BYTES, Chunk, Edit, FILE_BYTES_MAX, FileMetadata, Precondition, UPLOAD_STALL_TIMEOUT_MS,
    UploadExtent, UploadId, Version, chunk_count,
};
use ringfort_runtime::admission::LongRequestPermit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// How long one chunk may take to arrive. This is enough for a link with a third of the bandwidth
/// of NB-IoT (narrowband cellular).
pub const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a running upload renews its entry in the file's metadata. Without a renewal, the entry
/// expires after `UPLOAD_STALL_TIMEOUT_MS`. This interval plus the longest wait for a chunk must
/// stay well below that time.
const RENEW_INTERVAL: Duration = Duration::from_secs(120);
const ABORT_RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub struct UploadOptions {
    pub content_type: String,
    /// The size that the file must have.
    pub expected_size: Option<u64>,
    /// The digest that the file must have.
    pub expected_sha256: Option<[u8; 32]>,
    pub expected_md5: Option<[u8; 16]>,
    pub precondition: Precondition,
    pub idempotency_key: Option<Vec<u8>>,
    /// When a file is restored from a backup, the time of its original upload.
    pub original_upload_ms: Option<u64>,
}

pub struct Upload {
    files: Arc<Files>,
    caller: Caller,
    file: FileRef,
    options: UploadOptions,
    id: UploadId,
    received_bytes: u64,
    sha256_hasher: IncrementalSha256,
    /// The running MD5, computed only if the client has supplied an MD5 to verify.
    md5_hasher: Option<Md5>,
    renewed_at: Instant,
    phase: UploadPhase,
    /// Counts this upload against the limit on concurrent uploads. An aborted upload holds the
    /// permit until its cleanup ends, so the limit also applies to cleanups.
    permit: Option<LongRequestPermit>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UploadPhase {
    Uncommitted,
    /// A commit was attempted. It may have taken effect, or may take effect later.
    CommitAttempted,
    /// The upload was committed or never registered, so it needs no cleanup.
    Finished,
}

impl Files {
    /// Runs all checks that do not need the file's content, and registers the upload in the file's
    /// metadata.
    pub async fn begin_upload(
        self: &Arc<Self>,
        caller: &Caller,
        file: FileRef,
        options: UploadOptions,
    ) -> Result<Upload, NodeError> {
        file.check_key_length()?;
        if options.expected_size > Some(FILE_BYTES_MAX) {
            return Err(NodeError::FileTooLarge);
        }
        if let Some(share) = &caller.share {
            share.check_fits_quota(options.expected_size.unwrap_or(0))?;
            share.admit_write(file.key.as_bytes().len())?;
        }
        self.disk.check_accepts_writes()?;
        let permit = Some(self.permits.acquire_upload(caller)?);

        let id = UploadId(rng::u128().map_err(NodeError::io("asking for randomness"))?);
        let extent = UploadExtent {
            upload: id,
            chunks_max: chunk_count(options.expected_size.unwrap_or(FILE_BYTES_MAX)),
        };
        let begin_edit = Edit::Begin(extent, options.precondition.clone());
        let mut upload = Upload {
            files: Arc::clone(self),
            caller: caller.clone(),
            file,
            md5_hasher: options.expected_md5.map(|_| Md5::new()),
            options,
            id,
            received_bytes: 0,
            sha256_hasher: IncrementalSha256::default(),
            renewed_at: time::mono(),
            phase: UploadPhase::Uncommitted,
            permit,
        };

        // Run the edit in its own task, so that it finishes even if the client disconnects. The
        // task owns `upload`, so the abort in `Upload::drop` cannot run before the edit.
        let begin_task = worker::spawn("file-begin", async move {
            match upload.files.edit(&upload.file, &begin_edit).await {
                Ok(_) => Ok(upload),
                Err(error) if is_outcome_unknown(&error) => Err(NodeError::ReadRepairFailed),
                Err(error) => {
                    upload.phase = UploadPhase::Finished;
                    drop(upload);
                    Err(error)
                }
            }
        });
        begin_task.await.unwrap_or(Err(NodeError::Stopping))
    }

    /// Removes an unfinished upload from the file's metadata, and returns the new metadata. Retries
    /// until the upload would have expired anyway. Without retries, a short network partition could
    /// leave aborted uploads that block further uploads to their key.
    async fn abort_upload(
        &self,
        file: &FileRef,
        upload_id: UploadId,
    ) -> Result<FileMetadata, NodeError> {
        let started_at = time::mono();
        loop {
            match self
                .compare_and_set(file, &Edit::Abort(upload_id), None)
                .await
            {
                Err(error)
                    if (is_transient(&error) || is_outcome_unknown(&error))
                        && time::millis(started_at.elapsed()) < UPLOAD_STALL_TIMEOUT_MS =>
                {
                    tokio::time::sleep(ABORT_RETRY_DELAY).await;
                }
                result => return result.map(|(_, metadata)| metadata),
            }
        }
    }
}

/// Splits a request body into chunks.
struct Chunker {
    body: BodyChunks,
    unconsumed_bytes: Bytes,
}

impl Chunker {
    /// Returns the next chunk, which is empty at the end of the body.
    async fn next(&mut self) -> Result<Bytes, NodeError> {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        while chunk.len() < CHUNK_BYTES {
            if self.unconsumed_bytes.is_empty() {
                let Some(frame) = self.body.recv().await else {
                    break;
                };
                self.unconsumed_bytes = frame.map_err(|error| {
                    NodeError::UploadIncomplete(message::without_outcome(error))
                })?;
            }
            chunk.extend_from_slice(
                &self
                    .unconsumed_bytes
                    .split_to(self.unconsumed_bytes.len().min(CHUNK_BYTES - chunk.len())),
            );
        }
        Ok(chunk.freeze())
    }
}

impl Upload {
    /// Stores the body, verifies its size and digests, and commits it. Returns once the commit is
    /// durable.
    pub async fn receive(mut self, body: BodyChunks) -> Result<Version, NodeError> {
        Box::pin(self.store_chunks(Chunker {
            body,
            unconsumed_bytes: Bytes::new(),
        }))
        .await?;
        if let Some(expected_size) = self.options.expected_size
            && expected_size != self.received_bytes
        {
            return Err(NodeError::UploadIncomplete(format!(
                "{} of {expected_size} bytes arrived",
                self.received_bytes
            )));
        }

        let sha256 = self.sha256_hasher.digest();
        let md5 = self
            .md5_hasher
            .take()
            .map(|hasher| hasher.finalize().into());
        if self
            .options
            .expected_sha256
            .is_some_and(|expected| expected != sha256)
            || self.options.expected_md5 != md5
        {
            return Err(NodeError::WrongDigest {
                found: codec::hex(&sha256),
            });
        }

        // The HTTP library, hyper, reports some HTTP/2 stream resets as a normal end of the body.
        // It then drops this future at the next await. So yield here, to avoid committing a
        // truncated upload.
        tokio::task::yield_now().await;

        let version = Version {
            upload: self.id,
            size: self.received_bytes,
            sha256,
            content_type: self.options.content_type.clone(),
            uploaded_ms: self
                .options
                .original_upload_ms
                .unwrap_or_else(|| self.files.cluster.earliest_time_ms()),
        };
        self.commit(&version).await?;
        self.files
            .health
            .completed_uploads
            .fetch_add(1, Ordering::Relaxed);
        Ok(version)
    }

    async fn store_chunks(&mut self, chunker: Chunker) -> Result<(), NodeError> {
        let files = Arc::clone(&self.files);
        let file = self.file.clone();
        let chunks = stream::try_unfold((self, chunker), |(upload, mut chunker)| async move {
            let next_chunk = upload.next_chunk(&mut chunker).await?;
            Ok::<_, NodeError>(next_chunk.map(|next_chunk| (next_chunk, (upload, chunker))))
        });

        // Divide the write permits among the running uploads, so that their queued chunks take
        // little memory.
        let concurrency = (CONCURRENT_WRITES_MAX / files.permits.active_uploads().max(1)).max(1);
        pin!(chunks)
            .try_for_each_concurrent(concurrency, |(chunk, bytes)| {
                files.write_chunk(&file, chunk, put_action("", Blob(bytes)))
            })
            .await
    }

    async fn next_chunk(
        &mut self,
        chunker: &mut Chunker,
    ) -> Result<Option<(Chunk, Bytes)>, NodeError> {
        // Yield, so that hashing does not starve other requests on this thread.
        tokio::task::yield_now().await;
        let bytes = timeout(UPLOAD_STALL_TIMEOUT, chunker.next())
            .await
            .map_err(|_elapsed| {
                NodeError::UploadIncomplete(format!(
                    "less than 64 KiB arrived in {} s",
                    UPLOAD_STALL_TIMEOUT.as_secs()
                ))
            })??;
        self.files.control.recheck_access(&self.caller)?;
        if bytes.is_empty() {
            return Ok(None);
        }
        if self.received_bytes + bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(NodeError::FileTooLarge);
        }

        let charge_result = self
            .caller
            .share
            .as_ref()
            .map_or(Ok(()), |share| share.charge_quota(bytes.len() as u64));
        // Ignore a write quota error on the last chunk. `begin_upload` checks only the file's size
        // against the quota, but the key and a fixed overhead are charged too. Without this
        // exception, a file that barely passed that check would fail at its very end.
        if self.options.expected_size != Some(self.received_bytes + bytes.len() as u64) {
            charge_result?;
        }

        if self.renewed_at.elapsed() >= RENEW_INTERVAL {
            self.renewed_at = time::mono();
            // A `Control` error means that the upload was removed from the file's metadata. Ignore
            // other errors, because several more renewals are tried before the upload expires.
            if let Err(error @ NodeError::Control(_)) =
                self.files.edit(&self.file, &Edit::Renew(self.id)).await
            {
                return Err(error);
            }
        }

        let chunk = Chunk {
            upload: self.id,
            number: chunk_count(self.received_bytes),
        };
        self.received_bytes += bytes.len() as u64;
        self.sha256_hasher.update(&bytes);
        if let Some(md5_hasher) = &mut self.md5_hasher {
            md5_hasher.update(&bytes);
        }
        Ok(Some((chunk, bytes)))
    }

    async fn commit(&mut self, version: &Version) -> Result<(), NodeError> {
        let commit_edit = Edit::Commit(version.clone(), self.options.precondition.clone());
        let op_id = self
            .options
            .idempotency_key
            .as_ref()
            .map(|key| super::derive_operation_id(key, &version.sha256));
        let mut retry_backoff = RetryBackoff::default();
        self.phase = UploadPhase::CommitAttempted;
        let metadata = loop {
            match self
                .files
                .edit_idempotently(&self.file, &commit_edit, op_id)
                .await
            {
                Ok(metadata) => break metadata,
                Err(error) => retry_backoff.wait_or_give_up(error).await?,
            }
        };

        // Another version may be current, in two cases: an earlier upload with the same idempotency
        // key has stored the file, or this version has already been replaced. The phase then
        // remains `CommitAttempted`, so that `drop` cleans up.
        if metadata.current.as_ref() == Some(version) {
            self.phase = UploadPhase::Finished;
        }
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.phase == UploadPhase::Finished {
            return;
        }
        self.files
            .health
            .aborted_uploads
            .fetch_add(1, Ordering::Relaxed);
        let files = Arc::clone(&self.files);
        let file = self.file.clone();
        let extent = UploadExtent {
            upload: self.id,
            chunks_max: chunk_count(self.received_bytes),
        };
        let is_uncommitted = self.phase == UploadPhase::Uncommitted;
        let permit = self.permit.take();

        worker::spawn("file-abort", async move {
            let _permit = permit;
            let abort_result = files.abort_upload(&file, extent.upload).await;
            if is_uncommitted
                || abort_result.is_ok_and(|metadata| !metadata.refers_to(extent.upload))
            {
                files.delete_or_defer(&file, vec![extent]).await;
            }
        });
    }
}
