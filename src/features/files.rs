//! The file service stores files of up to 1 GiB as chunks. Each file also has a strongly consistent
//! metadata record (`FileMetadata`, named `row` in identifiers), which lists its versions and its
//! uploads in progress. This module reads and edits these records. Its submodules upload, download
//! and delete the chunks. [`ringfort_proto::files`] explains how records and chunks work together.

pub mod collector;
mod download;
mod health;
pub mod sweeper;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::errors::{corrupt_error, out_of_range};
use crate::kv_requests::put_action;
use health::Health;
use ringfort_base::backoff::Backoff;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, OpId};
use ringfort_base::limits::{OPERATION_BUDGET, REPAIR_UNINDEXED_BYTES_MAX};
use ringfort_base::{checksum, time};
use ringfort_kv::Keys;
use ringfort_kv::list::ListRange;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::control::Bucket;
use ringfort_proto::files::{
    Chunk, Edit, EditError, FileMetadata, KEY_BYTES_MAX, Precondition, UploadExtent, Version,
};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Action, Condition, Object, Sibling, apply};
use ringfort_proto::kv::rows::RowDetail;
use ringfort_proto::paxos::operation;
use ringfort_proto::paxos::operation::Operation;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::budget::Budget;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_store::partition::open::DiskStore;

pub use download::Download;
pub use upload::{UPLOAD_STALL_TIMEOUT, Upload, UploadOptions};

/// The maximum number of concurrent chunk writes and deletes on this node. Concurrency lets the
/// writes share fsyncs. The limit ensures that other writes queue behind at most 2 MiB of chunks.
const CONCURRENT_WRITES_MAX: usize = 32;

pub struct Files {
    budget: Arc<Budget>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    kv: Keys,
    write_permits: Semaphore,
    download_limits: download::DownloadLimits,
    /// Discarded uploads whose chunks could not be deleted. The periodic cleanup in `sweeper`
    /// retries the deletion.
    pending_deletions: Mutex<Vec<(FileRef, UploadExtent)>>,
    health: Health,
}

/// A bucket of files. It is identified by id, not by name. So if the bucket is removed and
/// recreated under the same name, a running upload or download cannot reach the new bucket.
#[derive(Debug)]
pub struct FileBucket {
    name: String,
    /// The bucket that holds the metadata record of each file.
    rows_bucket_id: BucketId,
    chunks_bucket: Bucket,
}

/// Identifies a file by its bucket and key. The file need not exist.
#[derive(Debug, Clone)]
pub struct FileRef {
    bucket: Arc<FileBucket>,
    key: Key,
}

/// One page of a file listing. It may be short or empty even if more pages follow.
pub struct FilePage {
    pub files: Vec<(FileRef, Version)>,
    pub next_after: Option<Vec<u8>>,
}

impl FileBucket {
    pub fn file(self: &Arc<Self>, key: Key) -> FileRef {
        FileRef {
            bucket: Arc::clone(self),
            key,
        }
    }
}

impl FileRef {
    pub fn key(&self) -> &Key {
        &self.key
    }

    pub fn bucket_name(&self) -> &str {
        &self.bucket.name
    }

    fn row_key(&self) -> IndexKey {
        IndexKey::new(self.bucket.rows_bucket_id, &self.key)
    }

    fn check_key_length(&self) -> Result<(), NodeError> {
        let key_len = self.key.as_bytes().len();
        if key_len <= KEY_BYTES_MAX {
            return Ok(());
        }
        let reason =
            format!("it has {key_len} bytes, and the key of a file has at most {KEY_BYTES_MAX}");
        Err(out_of_range("key", reason))
    }
}

/// Decodes a file's metadata from its stored value. A missing value gives empty metadata.
pub fn decode_stored_row(value: Option<&Sibling>) -> Result<FileMetadata, NodeError> {
    value
        .and_then(|value| value.live_value(0))
        .map_or_else(|| Ok(FileMetadata::default()), |(_, body)| decode_row(body))
}

/// Hashes an idempotency key with the request's intended effect, such as the file's digest. A retry
/// gets the same operation id. A different request that reuses the key gets a new id.
///
/// The metadata to be written cannot serve as `effect`, because it differs between retries. For
/// example, each retry of an upload has a new upload id.
fn derive_operation_id(idempotency_key: &[u8], effect: &[u8]) -> OpId {
    OpId(u128::from_le_bytes(checksum::sha256_16(&[
        idempotency_key,
        b"\0",
        effect,
    ])))
}

fn decode_row(body: &Blob) -> Result<FileMetadata, NodeError> {
    FileMetadata::decode(&body.0)
        .map_err(|error| corrupt_error(format!("no row of a file: {error}")))
}

pub fn convert_edit_error(refusal: EditError) -> NodeError {
    match refusal {
        EditError::ConditionFailed => apply::Refusal::ConditionFailed.into(),
        EditError::TooManyUploads => Reason::Full.because(refusal.to_string()).into(),
        EditError::UploadDropped => Reason::Conflict.because(refusal.to_string()).into(),
    }
}

/// Whether the failed operation had no effect, and may succeed on a retry.
fn is_transient(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Busy | NodeError::TooFewOwners { .. } | NodeError::ReadRepairFailed
    )
}

fn is_outcome_unknown(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Unconfirmed | NodeError::OutcomeUnknown { .. }
    )
}

/// The back-off and deadline for retrying one operation.
pub struct RetryBackoff {
    backoff: Backoff,
    deadline: std::time::Instant,
}

impl Default for RetryBackoff {
    fn default() -> Self {
        let backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(250));
        Self {
            backoff,
            deadline: time::mono() + OPERATION_BUDGET,
        }
    }
}

impl RetryBackoff {
    /// Sleeps until the next attempt is due. Returns `error` without sleeping if the error is
    /// permanent or the deadline has passed.
    pub async fn wait_or_give_up(&mut self, error: NodeError) -> Result<(), NodeError> {
        if !is_transient(&error) || time::mono() >= self.deadline {
            return Err(error);
        }
        sleep(self.backoff.next_delay(random_u64())).await;
        Ok(())
    }
}

impl Files {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            kv,
            write_permits: Semaphore::new(CONCURRENT_WRITES_MAX),
            download_limits: download::DownloadLimits::new(),
            budget: runtime.budget.clone(),
            pending_deletions: Mutex::default(),
            health: Health::default(),
        }
    }

    /// Resolves the bucket name in a client's request. Fails unless it is a file bucket.
    pub async fn bucket(&self, name: &str) -> Result<Arc<FileBucket>, NodeError> {
        let view = self.control.view_with_bucket(name).await?;
        let bucket = view.bucket_of_any_kind(name)?;
        self.bucket_by_id(name, bucket.id).ok_or_else(|| {
            let kind = bucket.definition.kind.name();
            Reason::Invalid
                .because(format!(
                    "bucket `{name}` is of kind {kind}; create one with `--kind file`"
                ))
                .into()
        })
    }

    /// Resolves a file bucket by id, without checking whether clients may access it. Returns `None`
    /// if the bucket was removed or is not a file bucket.
    pub fn bucket_by_id(&self, name: &str, id: BucketId) -> Option<Arc<FileBucket>> {
        let chunks_bucket = self.control.view().state.chunks_bucket_of(id)?.clone();
        Some(Arc::new(FileBucket {
            name: name.to_owned(),
            rows_bucket_id: id,
            chunks_bucket,
        }))
    }

    pub async fn current_version(&self, file: &FileRef) -> Result<Option<Version>, NodeError> {
        Ok(self.read_row(file).await?.current)
    }

    /// Like [`Self::current_version`], but also keeps that version readable for an hour, even if
    /// the file is replaced.
    pub async fn pin_current_version(
        self: &Arc<Self>,
        file: &FileRef,
    ) -> Result<Option<Version>, NodeError> {
        Ok(self.edit(file, &Edit::Pin).await?.current)
    }

    pub async fn delete(
        self: &Arc<Self>,
        file: &FileRef,
        precondition: Precondition,
        idempotency_key: Option<&[u8]>,
    ) -> Result<(), NodeError> {
        let op_id = idempotency_key.map(|key| derive_operation_id(key, b"delete"));
        self.edit_idempotently(file, &Edit::Delete(precondition), op_id)
            .await
            .map(drop)
    }

    pub async fn list(
        &self,
        bucket: &Arc<FileBucket>,
        range: ListRange,
        limit: usize,
    ) -> Result<FilePage, NodeError> {
        let (page, rows) = self
            .kv
            .list_bucket(bucket.rows_bucket_id, range, limit, RowDetail::Whole)
            .await?;

        let mut files = Vec::new();
        for (entry, row) in page.keys.into_iter().zip(rows) {
            let file = bucket.file(Key::new(entry.key)?);
            if let Some(version) = decode_row(&row.unwrap_or_default())?.current {
                files.push((file, version));
            }
        }
        Ok(FilePage {
            files,
            next_after: page.resume_after,
        })
    }

    /// Like [`Self::list`], but reads from `snapshot`.
    pub async fn list_in_snapshot(
        &self,
        snapshot: &Arc<Snapshot>,
        bucket: &Arc<FileBucket>,
        range: ListRange,
        limit: usize,
    ) -> Result<FilePage, NodeError> {
        let mut rows = Vec::new();
        let collect_row = |key: &[u8], object: &Object| {
            rows.push((
                key.to_vec(),
                decode_stored_row(object.live_siblings(0).next()),
            ));
            rows.len() < limit
        };
        self.kv
            .visit_objects_in_snapshot(
                Some(snapshot),
                bucket.rows_bucket_id,
                range,
                limit,
                collect_row,
            )
            .await?;

        let next_after = if rows.len() == limit {
            rows.last().map(|(key, _)| key.clone())
        } else {
            None
        };
        let mut files = Vec::new();
        for (key, row) in rows {
            let file = bucket.file(Key::new(key)?);
            if let Some(version) = row?.current {
                files.push((file, version));
            }
        }
        Ok(FilePage { files, next_after })
    }

    async fn read_row(&self, file: &FileRef) -> Result<FileMetadata, NodeError> {
        decode_stored_row(
            Box::pin(self.kv.strong().read(&file.row_key()))
                .await?
                .as_ref(),
        )
    }

    /// Edits a file's metadata, and returns the new metadata. If the edit removes uploads from it,
    /// their chunks are deleted in the background.
    async fn edit(
        self: &Arc<Self>,
        file: &FileRef,
        edit: &Edit,
    ) -> Result<FileMetadata, NodeError> {
        self.edit_idempotently(file, edit, None).await
    }

    /// Like [`Self::edit`], but changes nothing if an edit with the same `op_id` was already
    /// applied.
    async fn edit_idempotently(
        self: &Arc<Self>,
        file: &FileRef,
        edit: &Edit,
        op_id: Option<OpId>,
    ) -> Result<FileMetadata, NodeError> {
        let (old_row, new_row) = self.compare_and_set(file, edit, op_id).await?;
        self.delete_in_background(file, old_row.uploads_dropped_by(&new_row));
        Ok(new_row)
    }

    /// Applies an edit, and retries on conflicts. Returns the old and the new metadata. Free disk
    /// space is not checked, because deletes must work on a nearly full disk.
    async fn compare_and_set(
        &self,
        file: &FileRef,
        edit: &Edit,
        op_id: Option<OpId>,
    ) -> Result<(FileMetadata, FileMetadata), NodeError> {
        let key = file.row_key();
        let mut retry_backoff = RetryBackoff::default();
        loop {
            let stored_value = Box::pin(self.kv.strong().read(&key)).await?;
            let old_row = decode_stored_row(stored_value.as_ref())?;
            let new_row = old_row
                .with_edit(edit, self.cluster.earliest_time_ms())
                .map_err(convert_edit_error)?;

            // Skip the write of a no-op edit, unless the edit has an id. The id must be stored, so
            // that a retry is recognised.
            if new_row == old_row && op_id.is_none() {
                // An edit also looks like a no-op if it undoes an earlier edit that timed out and
                // is still in flight. `read_settled` commits or aborts all pending Paxos proposals
                // for the key, so the earlier edit cannot take effect afterwards.
                if Box::pin(self.kv.strong().read_settled(&key)).await? == stored_value {
                    return Ok((old_row, new_row));
                }
                retry_backoff.wait_or_give_up(NodeError::Busy).await?;
                continue;
            }

            let condition = match stored_value {
                Some(stored_value) => {
                    Condition::MatchesEtag(vec![operation::etag(stored_value.dot)])
                }
                None => Condition::Absent,
            };
            let action = new_row
                .encode()
                .map_or(Action::Delete, |bytes| put_action("", Blob(bytes.into())));
            let write = Operation::Write {
                action,
                condition,
                idempotency_key: op_id,
            };

            match Box::pin(self.kv.strong().write(&key, write)).await {
                Err(NodeError::Refused(apply::Refusal::ConditionFailed)) => {
                    retry_backoff.wait_or_give_up(NodeError::Busy).await?
                }
                // If an earlier request with this `op_id` was applied, `new_row` was not written.
                // So read the stored metadata to learn which uploads it still lists.
                Ok(_) | Err(NodeError::Refused(apply::Refusal::OpIdReused)) if op_id.is_some() => {
                    let stored_row = self
                        .read_row(file)
                        .await
                        .map_err(|_read_error| NodeError::Unconfirmed)?;
                    return Ok((old_row, stored_row));
                }
                write_result => return write_result.map(|_| (old_row, new_row)),
            }
        }
    }

    /// Stores or deletes a chunk. Both are safe to repeat.
    async fn write_chunk(
        &self,
        file: &FileRef,
        chunk: Chunk,
        action: Action,
    ) -> Result<(), NodeError> {
        let key = chunk.key(&file.key)?;
        let chunks_bucket = &file.bucket.chunks_bucket;
        let _permit = self.write_permits.acquire().await;
        let mut retry_backoff = RetryBackoff::default();
        loop {
            // The store rejects all writes when its index lags too far behind its write-ahead log.
            // So chunk writes back off well before that point.
            let write_result = if self.store.overlay_bytes() >= REPAIR_UNINDEXED_BYTES_MAX {
                Err(NodeError::Busy)
            } else {
                Box::pin(self.kv.put_internal(
                    &self.control.view(),
                    chunks_bucket,
                    &key,
                    action.clone(),
                ))
                .await
            };

            // No reader sees a chunk before its upload is committed, so a write with an unknown
            // outcome can be reported as failed.
            let error = match write_result {
                Ok(()) => return Ok(()),
                Err(NodeError::OutcomeUnknown { acked_by }) => NodeError::TooFewOwners {
                    answered: acked_by.len(),
                    need: chunks_bucket.definition.w.into(),
                },
                Err(NodeError::Unconfirmed) => NodeError::Stopping,
                Err(error) => error,
            };
            retry_backoff.wait_or_give_up(error).await?;
        }
    }
}
