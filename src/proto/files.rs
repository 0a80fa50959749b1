//! Defines how large values (files) are stored in chunks. Each file has one metadata *row*: a
//! [`FileMetadata`] value in a strongly consistent bucket. The chunks are in an internal
//! last-write-wins bucket. Each chunk belongs to one upload, and the row refers to uploads by id.
//!
//! 1. An uploader picks a random id and records it in the row ([`Edit::Begin`]). Each edit is a
//!    compare-and-set.
//! 2. The uploader writes the chunks. They never change, so no replica of a chunk can be stale.
//! 3. [`Edit::Commit`] makes the upload the current version, if the row still refers to the upload.
//!    The old version is retained, so that running downloads can finish.
//! 4. [`Edit::Expire`] drops old versions and stalled uploads from the row. The node that drops an
//!    upload also deletes its chunks.
//! 5. A sweeper deletes the chunks that a crash has orphaned. It first lists chunks, and only
//!    **then** reads their row. A chunk is orphaned if the row does not refer to its upload.
//!
//! The sweeper never deletes a chunk of a current file, even if clocks are wrong. An upload id is
//! added to its row before the first chunk is written, and a dropped id is never added again. So if
//! the row does not refer to a listed chunk's upload, that upload was permanently dropped.
//!
//! `features::files` performs these steps, and so does the simulator in `tests/sim/world/files.rs`.

use serde::{Deserialize, Serialize};

use crate::kv::key::{Key, KeyError};
use crate::mutant::Mutant;
use ringfort_base::codec::{self, DecodeError};
use ringfort_base::id::BucketId;

#[cfg(test)]
mod tests;

pub const FILE_BYTES_MAX: u64 = 1 << 30;
/// The chunk size, which is part of the stored format. It is small for two reasons:
/// - Each slow download holds one chunk in memory.
/// - A scan of any bucket reads one entry past that bucket's end, and that entry may be a chunk.
pub const CHUNK_BYTES: usize = 64 * 1024;
/// The longest file key. A chunk's key includes the file's key, and must fit into 1 KiB.
pub const KEY_BYTES_MAX: usize = 1000;
/// The maximum number of unfinished uploads of one key. The limit keeps the row small.
pub const UPLOADS_MAX: usize = 32;
/// The maximum number of replaced versions that one key retains. This bounds the space used by a
/// client that uploads in a loop. The same limit applies separately to pinned versions.
pub const REPLACED_VERSIONS_MAX: usize = 4;
/// How long a replaced or pinned version is retained, so that a download or a backup can finish
/// reading it.
pub const VERSION_RETENTION_MS: u64 = 60 * 60_000;
/// An upload is dropped after this long without an [`Edit::Renew`], because the uploading node has
/// presumably failed.
pub const UPLOAD_STALL_TIMEOUT_MS: u64 = 15 * 60_000;

const ROW_VERSION: u8 = 1;
const ROW_CHECKSUM_TAG: &[u8] = b"file";

/// The name of the internal bucket that holds the chunks of a file bucket.
pub fn chunks_bucket(file_bucket: BucketId) -> String {
    format!("~chunks.{}", file_bucket.0)
}

pub fn chunk_count(size_bytes: u64) -> u32 {
    u32::try_from(size_bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
}

/// The random id of an upload. It is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UploadId(pub u128);

/// Identifies one chunk of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    pub upload: UploadId,
    pub number: u32,
}

impl Chunk {
    /// The chunk's key: `[upload: 16 bytes][number: 4 bytes][the file's key]`, with big-endian
    /// numbers.
    pub fn key(self, file_key: &Key) -> Result<Key, KeyError> {
        Key::new(
            [
                &self.upload.0.to_be_bytes()[..],
                &self.number.to_be_bytes(),
                file_key.as_bytes(),
            ]
            .concat(),
        )
    }

    /// The inverse of [`Self::key`].
    pub fn parse(key: &[u8]) -> Option<(Self, Key)> {
        let (upload, rest) = key.split_first_chunk()?;
        let (number, file_key) = rest.split_first_chunk()?;
        let chunk = Self {
            upload: UploadId(u128::from_be_bytes(*upload)),
            number: u32::from_be_bytes(*number),
        };
        Some((chunk, Key::new(file_key.to_vec()).ok()?))
    }
}

/// One version of a file, which is a finished upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub upload: UploadId,
    pub size: u64,
    pub sha256: [u8; 32],
    pub content_type: String,
    pub uploaded_ms: u64,
}

impl Version {
    pub fn etag(&self) -> String {
        format!("\"{}\"", codec::hex(&self.sha256))
    }

    fn extent(&self) -> UploadExtent {
        UploadExtent {
            upload: self.upload,
            chunks_max: chunk_count(self.size),
        }
    }
}

/// An upload, with an upper bound on its number of chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadExtent {
    pub upload: UploadId,
    pub chunks_max: u32,
}

impl UploadExtent {
    pub fn iter_chunks(self) -> impl Iterator<Item = Chunk> {
        (0..self.chunks_max).map(move |number| Chunk {
            upload: self.upload,
            number,
        })
    }
}

/// The metadata of one file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileMetadata {
    pub current: Option<Version>,
    /// Unfinished, replaced and pinned uploads whose chunks must be retained, oldest first.
    retained: Vec<RetainedUpload>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct RetainedUpload {
    extent: UploadExtent,
    reason: RetentionReason,
    since_ms: u64,
}

/// Why an upload is retained. This is stored on disk, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum RetentionReason {
    Uploading,
    Replaced,
    Pinned,
}

/// The HTTP conditions of a write: `If-Match` and `If-None-Match: *`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Precondition {
    pub if_match: Option<Vec<String>>,
    pub if_absent: bool,
}

impl Precondition {
    pub fn check(&self, current: Option<&Version>) -> Result<(), EditError> {
        let matches_current =
            |etag: &String| current.is_some_and(|version| etag == "*" || *etag == version.etag());
        let satisfies_if_match = self
            .if_match
            .as_ref()
            .is_none_or(|etags| etags.iter().any(matches_current));
        if satisfies_if_match && !(self.if_absent && current.is_some()) {
            Ok(())
        } else {
            Err(EditError::ConditionFailed)
        }
    }
}

/// A change to a file's row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Registers an upload. Do not retry this edit after an unknown outcome: a delayed first
    /// attempt could add the upload's id to the row again after it was dropped.
    Begin(UploadExtent, Precondition),
    /// A heartbeat that keeps a running upload from expiring.
    Renew(UploadId),
    /// Makes a finished upload the current version.
    Commit(Version, Precondition),
    /// Drops an upload unless it was committed.
    Abort(UploadId),
    /// Drops the current version and the replaced ones.
    Delete(Precondition),
    /// Pins the current version: it is retained for [`VERSION_RETENTION_MS`], even if the file is
    /// replaced or deleted. Only the latest `REPLACED_VERSIONS_MAX` pins are kept.
    Pin,
    /// Drops the retained uploads whose retention has ended.
    Expire,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error("the condition does not hold")]
    ConditionFailed,
    #[error("this file has {UPLOADS_MAX} unfinished uploads, which is the most")]
    TooManyUploads,
    #[error("the cluster took this upload for a broken one and dropped it; send the file again")]
    UploadDropped,
}

impl FileMetadata {
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_checked(ROW_VERSION, ROW_CHECKSUM_TAG, bytes)
    }

    /// Encodes the row. Returns `None` if the row refers to no upload; the caller then deletes the
    /// row.
    pub fn encode(&self) -> Option<Vec<u8>> {
        (*self != Self::default())
            .then(|| codec::encode_checked(ROW_VERSION, ROW_CHECKSUM_TAG, self))
    }

    /// Whether the row refers to this upload, which protects its chunks from deletion.
    pub fn refers_to(&self, upload: UploadId) -> bool {
        self.extents().any(|extent| extent.upload == upload)
    }

    fn extents(&self) -> impl Iterator<Item = UploadExtent> {
        self.current
            .iter()
            .map(Version::extent)
            .chain(self.retained.iter().map(|retained| retained.extent))
    }

    /// The uploads whose chunks may be deleted once `next_row` has replaced this row.
    pub fn uploads_dropped_by(&self, next_row: &Self) -> Vec<UploadExtent> {
        self.extents()
            .filter(|extent| !next_row.refers_to(extent.upload))
            .collect()
    }

    /// Whether [`Edit::Expire`] would change the row.
    pub fn has_expired_uploads(&self, now_ms: u64) -> bool {
        self.retained
            .iter()
            .any(|retained| retained.has_expired(now_ms))
    }

    pub fn has_retained_uploads(&self) -> bool {
        !self.retained.is_empty()
    }

    /// Returns a copy of the row with `edit` applied.
    pub fn with_edit(&self, edit: &Edit, now_ms: u64) -> Result<Self, EditError> {
        let mut row = self.clone();
        let retain_from_now = |extent, reason| RetainedUpload {
            extent,
            reason,
            since_ms: now_ms,
        };
        let current = self.current.as_ref();

        match edit {
            Edit::Begin(extent, precondition) => {
                precondition.check(current)?;
                if self.count_retained(RetentionReason::Uploading) >= UPLOADS_MAX {
                    return Err(EditError::TooManyUploads);
                }
                row.retained
                    .push(retain_from_now(*extent, RetentionReason::Uploading));
            }
            Edit::Renew(upload) => {
                let extent = row
                    .take_unfinished_upload(*upload)
                    .ok_or(EditError::UploadDropped)?;
                row.retained
                    .push(retain_from_now(extent, RetentionReason::Uploading));
            }
            Edit::Commit(version, precondition) => {
                if row.take_unfinished_upload(version.upload).is_none()
                    && !Mutant::CommitADroppedUpload.is_on()
                {
                    return Err(EditError::UploadDropped);
                }
                precondition.check(current)?;
                row.current = Some(version.clone());
                row.retained.extend(
                    current.map(|old| retain_from_now(old.extent(), RetentionReason::Replaced)),
                );
                row.drop_oldest_over_limit(RetentionReason::Replaced);
            }
            Edit::Abort(upload) => _ = row.take_unfinished_upload(*upload),
            Edit::Delete(precondition) => {
                precondition.check(current)?;
                row.current = None;
                row.retained
                    .retain(|retained| retained.reason != RetentionReason::Replaced);
            }
            Edit::Pin => {
                row.retained.extend(
                    current
                        .map(|version| retain_from_now(version.extent(), RetentionReason::Pinned)),
                );
                row.drop_oldest_over_limit(RetentionReason::Pinned);
            }
            Edit::Expire => row
                .retained
                .retain(|retained| !retained.has_expired(now_ms)),
        }
        Ok(row)
    }

    fn count_retained(&self, reason: RetentionReason) -> usize {
        self.retained
            .iter()
            .filter(|retained| retained.reason == reason)
            .count()
    }

    fn take_unfinished_upload(&mut self, upload: UploadId) -> Option<UploadExtent> {
        let index = self.retained.iter().position(|retained| {
            retained.reason == RetentionReason::Uploading && retained.extent.upload == upload
        })?;
        Some(self.retained.remove(index).extent)
    }

    /// If more than [`REPLACED_VERSIONS_MAX`] uploads are retained for `reason`, drops the oldest
    /// of them.
    fn drop_oldest_over_limit(&mut self, reason: RetentionReason) {
        if self.count_retained(reason) > REPLACED_VERSIONS_MAX
            && let Some(oldest_index) = self
                .retained
                .iter()
                .position(|retained| retained.reason == reason)
        {
            self.retained.remove(oldest_index);
        }
    }
}

impl RetainedUpload {
    /// Whether the retention has ended. A `since_ms` far in the future also counts as expired,
    /// because otherwise a wrong clock could keep the chunks on disk too long.
    fn has_expired(&self, now_ms: u64) -> bool {
        let retention_ms = if self.reason == RetentionReason::Uploading {
            UPLOAD_STALL_TIMEOUT_MS
        } else {
            VERSION_RETENTION_MS
        };
        now_ms.abs_diff(self.since_ms) >= retention_ms
    }
}
