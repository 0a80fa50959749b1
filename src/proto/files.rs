//! Defines how large values (files) are stored in chunks. A file has two parts. Its *row* is a
//! [`FileMetadata`] in a strongly consistent bucket, and refers to an upload. The chunks of that
//! upload are in an internal last-write-wins bucket.
//!
//! 1. An uploader picks a random id and records it in the row ([`Edit::Begin`]). Each edit is a
//!    compare-and-set.
//! 2. The uploader writes the chunks. They never change, so no replica of a chunk can be stale.
//! 3. [`Edit::Commit`] makes the upload current, if the row still refers to it. The old version is
//!    retained, so that running downloads can finish.
//! 4. [`Edit::Expire`] drops old versions and stalled uploads. Whoever drops an upload deletes its
//!    chunks.
//! 5. A sweeper finds the chunks that a crash orphaned: it lists chunks, **then** reads their row,
//!    and deletes those that the row does not refer to.
//!
//! An upload id is added to its row before its first chunk exists, and is never added again once it
//! was dropped. So no chunk of a current file is deleted, even if clocks are wrong.
//! `features::files` performs these steps, and so does the simulator in `tests/sim/world/files.rs`.

use serde::{Deserialize, Serialize};

use crate::kv::key::{Key, KeyError};
use crate::mutant::Mutant;
use ringfort_base::codec::{self, DecodeError};
use ringfort_base::id::BucketId;

#[cfg(test)]
mod tests;

pub const FILE_BYTES_MAX: u64 = 1 << 30;
/// The chunk size, which is part of the stored format. It is small because each slow download holds
/// one chunk in memory, and because a scan of a neighbouring bucket in the index also reads one
/// chunk.
pub const CHUNK_BYTES: usize = 64 * 1024;
/// The longest file key. A chunk's key includes the file's key, and must fit into 1 KiB.
pub const KEY_BYTES_MAX: usize = 1000;
/// The maximum number of unfinished uploads of one key. The limit keeps the row small.
pub const UPLOADS_MAX: usize = 32;
/// The maximum number of replaced versions that one key retains. This bounds the space used by a
/// client that uploads in a loop.
pub const REPLACED_VERSIONS_MAX: usize = 4;
/// How long a download or a backup can go on reading a replaced version.
pub const VERSION_RETENTION_MS: u64 = 60 * 60_000;
/// An upload that was not renewed for this long is dropped, because its node has presumably failed.
pub const UPLOAD_STALL_TIMEOUT_MS: u64 = 15 * 60_000;

const ROW_VERSION: u8 = 1;
const ROW_CHECKSUM_TAG: &[u8] = b"file";

/// The name of the internal bucket that holds the chunks of a file bucket.
pub fn chunks_bucket(file_bucket: BucketId) -> String {
    format!("~chunks.{}", file_bucket.0)
}

pub fn chunk_count(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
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
    /// `[upload: 16 bytes][number: 4 bytes][the file's key]`, with big-endian numbers.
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

/// A finished upload.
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

    fn extent(&self) -> Extent {
        Extent {
            upload: self.upload,
            chunks_max: chunk_count(self.size),
        }
    }
}

/// An upload, with an upper bound on its number of chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub upload: UploadId,
    pub chunks_max: u32,
}

impl Extent {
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
    extent: Extent,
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
    pub fn check(&self, current: Option<&Version>) -> Result<(), Refusal> {
        let matches_current =
            |etag: &String| current.is_some_and(|version| etag == "*" || *etag == version.etag());
        let matches = self
            .if_match
            .as_ref()
            .is_none_or(|etags| etags.iter().any(matches_current));
        if matches && !(self.if_absent && current.is_some()) {
            Ok(())
        } else {
            Err(Refusal::ConditionFailed)
        }
    }
}

/// A change to a file's row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Registers an upload. It must not be retried after an unknown outcome, because a delayed
    /// first attempt could bring a dropped id back.
    Begin(Extent, Precondition),
    /// A heartbeat that keeps a running upload from expiring.
    Renew(UploadId),
    /// Makes a finished upload the current version.
    Commit(Version, Precondition),
    /// Drops an upload unless it was committed.
    Abort(UploadId),
    /// Drops the current version and the replaced ones.
    Delete(Precondition),
    /// Keeps the current version for [`VERSION_RETENTION_MS`], however often the file changes.
    Pin,
    /// Drops the retained uploads whose retention has ended.
    Expire,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the condition does not hold")]
    ConditionFailed,
    #[error("this file has {UPLOADS_MAX} unfinished uploads, which is the most")]
    TooManyUploads,
    #[error("the cluster took this upload for a broken one and dropped it; send the file again")]
    UploadDropped,
}

impl FileMetadata {
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(ROW_VERSION, ROW_CHECKSUM_TAG, bytes)
    }

    /// Returns `None` if the row refers to no upload, in which case its key is deleted.
    pub fn encode(&self) -> Option<Vec<u8>> {
        (*self != Self::default()).then(|| codec::seal(ROW_VERSION, ROW_CHECKSUM_TAG, self))
    }

    /// Whether the row refers to this upload, which protects its chunks from deletion.
    pub fn refers_to(&self, upload: UploadId) -> bool {
        self.extents().any(|extent| extent.upload == upload)
    }

    fn extents(&self) -> impl Iterator<Item = Extent> {
        self.current
            .iter()
            .map(Version::extent)
            .chain(self.retained.iter().map(|retained| retained.extent))
    }

    /// The uploads whose chunks may be deleted once `next_row` has replaced this row.
    pub fn uploads_dropped_by(&self, next_row: &Self) -> Vec<Extent> {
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
    pub fn with_edit(&self, edit: &Edit, now_ms: u64) -> Result<Self, Refusal> {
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
                    return Err(Refusal::TooManyUploads);
                }
                row.retained
                    .push(retain_from_now(*extent, RetentionReason::Uploading));
            }
            Edit::Renew(upload) => {
                let extent = row.take_unfinished(*upload).ok_or(Refusal::UploadDropped)?;
                row.retained
                    .push(retain_from_now(extent, RetentionReason::Uploading));
            }
            Edit::Commit(version, precondition) => {
                if row.take_unfinished(version.upload).is_none()
                    && !Mutant::CommitADroppedUpload.is_on()
                {
                    return Err(Refusal::UploadDropped);
                }
                precondition.check(current)?;
                row.current = Some(version.clone());
                row.retained.extend(
                    current.map(|old| retain_from_now(old.extent(), RetentionReason::Replaced)),
                );
                row.drop_excess(RetentionReason::Replaced);
            }
            Edit::Abort(upload) => _ = row.take_unfinished(*upload),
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
                row.drop_excess(RetentionReason::Pinned);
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

    fn take_unfinished(&mut self, upload: UploadId) -> Option<Extent> {
        let index = self.retained.iter().position(|retained| {
            retained.reason == RetentionReason::Uploading && retained.extent.upload == upload
        })?;
        Some(self.retained.remove(index).extent)
    }

    /// Drops the oldest upload that is retained for `reason`, if there are more than
    /// [`REPLACED_VERSIONS_MAX`] of them.
    fn drop_excess(&mut self, reason: RetentionReason) {
        if self.count_retained(reason) > REPLACED_VERSIONS_MAX
            && let Some(oldest) = self
                .retained
                .iter()
                .position(|retained| retained.reason == reason)
        {
            self.retained.remove(oldest);
        }
    }
}

impl RetainedUpload {
    /// Whether the retention has ended. A `since_ms` far in the future also counts as expired.
    /// Otherwise an entry written by a wrong clock would hold its space until that time.
    fn has_expired(&self, now_ms: u64) -> bool {
        let limit_ms = if self.reason == RetentionReason::Uploading {
            UPLOAD_STALL_TIMEOUT_MS
        } else {
            VERSION_RETENTION_MS
        };
        now_ms.abs_diff(self.since_ms) >= limit_ms
    }
}
