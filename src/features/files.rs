//! The file service stores values of up to 1 GiB in chunks. [`ringfort_proto::files`] explains the
//! protocol. Each stored file has a row: a strongly consistent record of its versions and running
//! uploads. This module reads and edits rows, and the submodules move the chunks.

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

use crate::errors::{corrupt, out_of_range};
use crate::kv_requests::put_action;
use health::Health;
use ringfort_base::backoff::Backoff;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, OpId};
use ringfort_base::limits::{OPERATION_BUDGET, REPAIR_UNINDEXED_BYTES_MAX};
use ringfort_base::{checksum, time};
use ringfort_kv::Keys;
use ringfort_kv::list::Range;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::control::Bucket;
use ringfort_proto::files::{
    Chunk, Edit, Extent, FileMetadata, KEY_BYTES_MAX, Precondition, Refusal, Version,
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

/// The most chunks that this node writes or deletes concurrently. Concurrent writes share fsyncs,
/// and the limit means that other writes queue behind at most 2 MiB of chunks.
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
    read_limits: download::DownloadLimits,
    /// Discarded uploads whose chunks could not be deleted. The periodic cleanup in `sweeper` tries
    /// again.
    pending_deletions: Mutex<Vec<(FileRef, Extent)>>,
    health: Health,
}

/// A file bucket, resolved to ids so that a transfer never reaches a recreated bucket of the same
/// name.
#[derive(Debug)]
pub struct FileBucket {
    name: String,
    /// The bucket that holds the row of each file.
    rows_bucket: BucketId,
    chunks_bucket: Bucket,
}

/// The address of a file, which need not exist.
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
        IndexKey::new(self.bucket.rows_bucket, &self.key)
    }

    fn check_key_length(&self) -> Result<(), NodeError> {
        let len = self.key.as_bytes().len();
        if len <= KEY_BYTES_MAX {
            return Ok(());
        }
        let reason =
            format!("it has {len} bytes, and the key of a file has at most {KEY_BYTES_MAX}");
        Err(out_of_range("key", reason))
    }
}

/// Decodes a file's row from its stored value. A missing value gives an empty row.
pub fn decode_stored_row(value: Option<&Sibling>) -> Result<FileMetadata, NodeError> {
    value
        .and_then(|value| value.live_value(0))
        .map_or_else(|| Ok(FileMetadata::default()), |(_, body)| decode_row(body))
}

/// Derives the id of a write from its idempotency key and its intended effect. A retry writes a
/// different row than the first attempt, so comparing rows cannot detect a key that is reused for
/// another request. Including the effect gives such a request its own id.
fn derive_operation_id(idempotency_key: &[u8], effect: &[u8]) -> OpId {
    OpId(u128::from_le_bytes(checksum::sha256_16(&[
        idempotency_key,
        b"\0",
        effect,
    ])))
}

fn decode_row(body: &Blob) -> Result<FileMetadata, NodeError> {
    FileMetadata::decode(&body.0).map_err(|error| corrupt(format!("no row of a file: {error}")))
}

pub fn refusal_to_error(refusal: Refusal) -> NodeError {
    match refusal {
        Refusal::ConditionFailed => apply::Refusal::ConditionFailed.into(),
        Refusal::TooManyUploads => Reason::Full.because(refusal.to_string()).into(),
        Refusal::UploadDropped => Reason::Conflict.because(refusal.to_string()).into(),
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
    matches!(error, NodeError::Unknown | NodeError::OutcomeUnknown { .. })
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
    /// Sleeps until the next attempt. Returns the error instead if it is permanent or the deadline
    /// has passed.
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
            read_limits: download::DownloadLimits::new(),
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

    /// Resolves a file bucket by id, even if it is closed to clients. Returns `None` if the bucket
    /// was removed or is of another kind.
    pub fn bucket_by_id(&self, name: &str, id: BucketId) -> Option<Arc<FileBucket>> {
        let chunks_bucket = self.control.view().state.chunks_bucket_of(id)?.clone();
        Some(Arc::new(FileBucket {
            name: name.to_owned(),
            rows_bucket: id,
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
        self.edit_once(file, &Edit::Delete(precondition), op_id)
            .await
            .map(drop)
    }

    pub async fn list(
        &self,
        bucket: &Arc<FileBucket>,
        range: Range,
        limit: usize,
    ) -> Result<FilePage, NodeError> {
        let (page, rows) = self
            .kv
            .list_bucket(bucket.rows_bucket, range, limit, RowDetail::Whole)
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

    /// Like [`Self::list`], at the moment of the snapshot.
    pub async fn list_at(
        &self,
        snapshot: &Arc<Snapshot>,
        bucket: &Arc<FileBucket>,
        range: Range,
        limit: usize,
    ) -> Result<FilePage, NodeError> {
        let mut rows = Vec::new();
        let collect = |key: &[u8], object: &Object| {
            rows.push((
                key.to_vec(),
                decode_stored_row(object.live_siblings(0).next()),
            ));
            rows.len() < limit
        };
        self.kv
            .visit_objects_in_snapshot(Some(snapshot), bucket.rows_bucket, range, limit, collect)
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

    /// Edits a row. The chunks of uploads that the edit removes are deleted in the background.
    /// Returns the new row.
    async fn edit(
        self: &Arc<Self>,
        file: &FileRef,
        edit: &Edit,
    ) -> Result<FileMetadata, NodeError> {
        self.edit_once(file, edit, None).await
    }

    /// Like [`Self::edit`], but changes nothing if an edit with the same `op_id` was already
    /// applied.
    async fn edit_once(
        self: &Arc<Self>,
        file: &FileRef,
        edit: &Edit,
        op_id: Option<OpId>,
    ) -> Result<FileMetadata, NodeError> {
        let (old_row, new_row) = self.compare_and_set(file, edit, op_id).await?;
        self.delete_in_background(file, old_row.uploads_dropped_by(&new_row));
        Ok(new_row)
    }

    /// Applies an edit, retrying on conflicts, and returns the row before and after the edit. Free
    /// space is not checked, because deletes must work on a nearly full disk.
    async fn compare_and_set(
        &self,
        file: &FileRef,
        edit: &Edit,
        op_id: Option<OpId>,
    ) -> Result<(FileMetadata, FileMetadata), NodeError> {
        let key = file.row_key();
        let mut retries = RetryBackoff::default();
        loop {
            let value = Box::pin(self.kv.strong().read(&key)).await?;
            let old_row = decode_stored_row(value.as_ref())?;
            let new_row = old_row
                .with_edit(edit, self.cluster.earliest_time_ms())
                .map_err(refusal_to_error)?;

            // An edit with an id is written even if it changes nothing, so that its retry is
            // recognised.
            if new_row == old_row && op_id.is_none() {
                // The edit changes nothing, but first decide all pending Paxos proposals for the
                // row. Otherwise an earlier edit that timed out could still take effect after this
                // edit, which may be meant to undo it.
                if Box::pin(self.kv.strong().read_settled(&key)).await? == value {
                    return Ok((old_row, new_row));
                }
                retries.wait_or_give_up(NodeError::Busy).await?;
                continue;
            }

            let condition = match value {
                Some(value) => Condition::MatchesEtag(vec![operation::etag(value.dot)]),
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
                    retries.wait_or_give_up(NodeError::Busy).await?
                }
                // The retry of an already applied edit succeeds without writing `new_row`, so only
                // a read shows which uploads remain in the row.
                Ok(_) | Err(NodeError::Refused(apply::Refusal::OpReused)) if op_id.is_some() => {
                    let stored_row = self
                        .read_row(file)
                        .await
                        .map_err(|_read_error| NodeError::Unknown)?;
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
        let mut retries = RetryBackoff::default();
        loop {
            // The store rejects all writes when its index lags too far behind the journal, so chunk
            // writes back off well before that.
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
                Err(NodeError::Unknown) => NodeError::Stopping,
                Err(error) => error,
            };
            retries.wait_or_give_up(error).await?;
        }
    }
}
