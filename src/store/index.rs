//! The storage index is a sorted map from keys to objects. An object holds a key's encoded values
//! and a checksum. Each change is first made durable in the journal (the write-ahead log), so
//! writers need not wait for the index to be flushed to disk. Only a checkpoint waits for a flush,
//! because it discards old journal records.
//!
//! The module [`fjall`] implements the index as an LSM tree. [`chunks`] stores the chunks of
//! uploaded files outside that tree. [`memory`] replaces both in tests.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Instant;

use crate::index::position::IndexPosition;
use crate::journal::writer::RecordBytes;
use ringfort_base::limits::KEY_BYTES_MAX;

mod blocks;
mod bulk;
pub mod chunks;
mod compactor;
pub mod directory;
pub mod fjall;
// The compaction filter.
mod guard;
mod levels;
mod manifest;
pub mod memory;
mod migrate;
pub mod position;
mod reclaim;
mod runs;
pub mod salvage;
mod settings;
pub mod snapshot;
pub mod table_check;
mod tables;
mod view;
// Forwards the storage engine's log messages to `tracing`.
mod voice;

/// This key sorts above the key of every object.
pub(crate) const END_OF_KEYS: [u8; 2 * KEY_BYTES_MAX] = [u8::MAX; _];

#[derive(Debug, Clone, thiserror::Error)]
pub enum IndexError {
    /// A block is damaged. Other keys may still be readable.
    #[error("a part of the index is damaged: {detail}")]
    Corrupt { detail: String },
    /// The disk is full. The index is intact and can be reopened once there is space.
    #[error("the index found no room: {detail}")]
    Full { detail: String },
    /// An I/O operation on the index's files failed, either in this call or in an earlier write.
    #[error("the index's files cannot be used: {detail}")]
    Io { detail: String },
    #[error("the index made no progress within its time")]
    Stalled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexChange<'a> {
    pub key: &'a [u8],
    /// The checksummed object, or `None` to remove the key.
    pub object: Option<&'a [u8]>,
}

impl<'a> IndexChange<'a> {
    pub fn borrow_all(changes: &'a [(&[u8], Option<RecordBytes>)]) -> Vec<Self> {
        changes
            .iter()
            .map(|(key, object)| Self {
                key,
                object: object.as_deref(),
            })
            .collect()
    }
}

/// Called with each key and object of a scan.
pub type ScanVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Works like [`Index::scan`], but on a snapshot of the index.
pub type SnapshotScan =
    Box<dyn Fn(&[u8], &[u8], &mut ScanVisitor<'_>) -> Result<(), IndexError> + Send + Sync>;

/// A sorted map on disk. Any thread may read, but only one thread at a time may write.
pub trait Index: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError>;
    /// Like [`Self::get`], but may return a large object without copying it.
    fn get_shared(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        Ok(self.get(key)?.map(Into::into))
    }
    /// Reads a large object without filling the main cache. `None` does not prove that the key is
    /// absent, so the caller must then fall back to an ordinary read.
    fn get_bulk(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        self.get_shared(key)
    }
    /// Applies changes in order. They are visible immediately, and become durable later.
    fn apply(&self, changes: &[IndexChange<'_>]) -> Result<(), IndexError>;
    /// Stores one checksummed object, or removes the key if `object` is `None`.
    fn apply_one(&self, key: &[u8], object: Option<&[u8]>) -> Result<(), IndexError> {
        self.apply(&[IndexChange { key, object }])
    }
    /// Like [`Self::apply`], but the index may retain the objects instead of copying them. This
    /// method starts no flush, so the caller must call [`Self::seal`] once [`Self::needs_flush`]
    /// returns true.
    fn apply_shared(&self, changes: &[(&[u8], Option<RecordBytes>)]) -> Result<(), IndexError> {
        self.apply(&IndexChange::borrow_all(changes))
    }
    /// Visits the keys in `from..to` in order until `visit` breaks.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), IndexError>;
    /// Like [`Self::scan`], in reverse order.
    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), IndexError>;
    /// Takes a snapshot of the index with `pending` applied on top. The snapshot's files stay on
    /// disk until the result is dropped.
    fn snapshot_with(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> SnapshotScan;
    /// Whether the memtable (the changes in memory) is large enough to be flushed.
    fn needs_flush(&self) -> bool;
    /// Whether there are changes since the last call of [`Self::seal`].
    fn has_unsealed_changes(&self) -> bool;
    /// Records the position up to which the journal has been applied to the index. The position is
    /// written like any other change. The caller must call [`Self::seal`] next.
    fn record_position(&self, position: IndexPosition);
    /// Returns the recorded journal position, or `None` if it is missing or older than the index's
    /// newest change. For example, releases before 0.6.0 change the index without recording one.
    fn position(&self) -> Result<Option<IndexPosition>, IndexError>;
    /// Seals all changes so far: closes the memtable, and starts to flush it.
    fn seal(&self);
    /// Waits until all sealed changes are durable: their tables are synced, and listed in the
    /// index's manifest.
    fn wait_for_flush(&self, deadline: Instant) -> Result<(), IndexError>;
    /// Flushes all changes so far, and waits until they are durable.
    fn flush_all(&self, deadline: Instant) -> Result<(), IndexError> {
        self.seal();
        self.wait_for_flush(deadline)
    }
    /// The sequence number of the newest change that the index holds. Each change gets a higher
    /// number.
    fn last_seqno(&self) -> Option<u64>;
    /// Reports new garbage: the size of the values that the latest changes have made obsolete. Once
    /// there is enough garbage, the index reclaims space.
    fn add_garbage(&self, bytes: u64);
    /// The garbage that was added since the index last reclaimed space.
    fn garbage_bytes(&self) -> u64;
    /// Restores the [`Self::garbage_bytes`] of the previous process. Without this call, an index
    /// that contains any tombstone would scan all its tables after startup to measure the garbage.
    fn restore_garbage(&self, bytes: u64);
    /// Tells the index whether disk space is short. If it is, the index reclaims even small amounts
    /// of garbage.
    fn set_short_of_space(&self, is_short: bool);
    /// Bytes on disk.
    fn disk_bytes(&self) -> u64;
    /// The files that are needed to open the index again. The index may delete one of them at any
    /// time, so a missing file is lost only if a later call still lists it.
    fn files(&self) -> Vec<PathBuf>;
}
