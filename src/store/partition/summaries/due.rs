//! The due index lists tombstones and expiring objects by the time at which they are due to be
//! purged (permanently removed). A purge sweep reads it to avoid scanning the main index. Each
//! partition has two sections (key ranges): one for deleted objects and one for expiring objects.
//!
//! The due index is a separate LSM tree, created when the first row is written. The main index must
//! not wait for this tree's flushes, so some rows may be unflushed at a checkpoint. To survive a
//! crash, those rows are saved in the file `summaries`, together with the partition summaries
//! (Merkle trees).
//!
//! ```text
//! key   = partition u8 · section u8 · Unix seconds u64 big-endian · index key without partition
//! value = empty
//! ```

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;

use super::{KeyDelta, read_footprint};
use crate::disk::Disk;
use crate::index::fjall::{FjallIndex, from_io};
use crate::index::{Index, IndexChange, IndexError};
use crate::partition::{Store, StoreError};
use ringfort_base::codec::Blob;
use ringfort_base::id::PartitionId;
use ringfort_base::limits::PARTITIONS;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::cluster::purge::PurgeEligibility;
use ringfort_proto::cluster::purge::sweep::{DueRow, DueSection};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

const DIR_NAME: &str = "due";
/// The cache is small, because a purge sweep reads only a few blocks at the front of each
/// partition, however large the tree is.
const CACHE_BYTES: u64 = 8 * 1024 * 1024;
/// A flush starts when this many bytes of rows are unflushed.
const UNFLUSHED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long to wait for a flush when the summaries are saved. Rows that are flushed in time need
/// not be written to the `summaries` file.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
/// Below this many bytes, unflushed rows are cheaper to save with the summaries than to flush to a
/// table.
const FLUSH_BYTES_MIN: usize = 256 * 1024;

/// Changes of the due index, in order. The flag is `true` to add the row, and `false` to remove it.
#[derive(Default)]
pub(super) struct DueChanges(Vec<(DueRow, bool)>);

impl DueChanges {
    pub(super) fn record_delta(&mut self, delta: &KeyDelta) {
        let [old_row, new_row] = [delta.old, delta.new]
            .map(|footprint| Some(DueRow::new(&delta.key, footprint?.purge_eligibility?)));
        if old_row != new_row {
            self.0.extend(old_row.map(|row| (row, false)));
            self.0.extend(new_row.map(|row| (row, true)));
        } else if let Some(row) = new_row
            && row.due_second <= row.section.last_due_second(WallTime::now().as_millis())
        {
            // This write may have aborted a purge of the key, and the sweep may already be past its
            // row. So add the row again if it is due: `take_earliest_added` then sends the next
            // sweep back to it.
            self.0.push((row, true));
        }
    }
}

pub(super) fn encode(row: &DueRow) -> Vec<u8> {
    let key_without_partition = row.key.as_bytes().get(1..).unwrap_or_default();
    [
        &[row.key.partition().0, row.section as u8][..],
        &row.due_second.to_be_bytes(),
        key_without_partition,
    ]
    .concat()
}

fn decode(section: DueSection, bytes: &[u8]) -> Option<DueRow> {
    let ([partition, _section, due_second @ ..], key_without_partition) =
        bytes.split_first_chunk::<10>()?;
    let key = IndexKey::from_validated(&[&[*partition], key_without_partition].concat());
    Some(DueRow {
        section,
        due_second: u64::from_be_bytes(*due_second),
        key,
    })
}

/// The changes that may not be flushed to the tree's tables yet, in order. Applying them again is
/// harmless.
#[derive(Default)]
struct UnflushedChanges {
    /// The changes in postcard encoding. Each is a row and whether it is added.
    bytes: Vec<u8>,
    /// How many leading `bytes` belong to sealed memtables, whose flush has started.
    sealed_len: usize,
}

impl UnflushedChanges {
    /// Waits up to `timeout` for the running flush. If it finishes, drops the flushed changes from
    /// `bytes` and returns true.
    fn drop_flushed(&mut self, tree: &FjallIndex, timeout: Duration) -> Result<bool, IndexError> {
        match tree.wait_for_flush(time::mono() + timeout) {
            Err(IndexError::Stalled) => return Ok(false),
            flush_result => flush_result?,
        }
        if self.sealed_len > 0 {
            self.bytes = self.bytes.split_off(std::mem::take(&mut self.sealed_len));
        }
        Ok(true)
    }

    /// Starts a flush if at least `bytes_min` bytes are unflushed and no flush is running, and
    /// waits up to `timeout` for it.
    fn flush(
        &mut self,
        tree: &FjallIndex,
        bytes_min: usize,
        timeout: Duration,
    ) -> Result<(), IndexError> {
        if self.drop_flushed(tree, Duration::ZERO)? && self.bytes.len() >= bytes_min {
            tree.seal();
            self.sealed_len = self.bytes.len();
            self.drop_flushed(tree, timeout)?;
        }
        Ok(())
    }

    fn apply(&mut self, tree: &FjallIndex, encoded: &[u8]) -> Result<(), IndexError> {
        let mut changes = Vec::new();
        let mut rest = encoded;
        while !rest.is_empty() {
            let ((key, is_added), tail) =
                postcard::take_from_bytes::<(&[u8], bool)>(rest).map_err(malformed_change_error)?;
            changes.push(IndexChange {
                key,
                object: is_added.then_some(&[]),
            });
            rest = tail;
        }

        tree.apply(&changes)?;
        self.bytes.extend_from_slice(encoded);
        self.flush(tree, UNFLUSHED_BYTES_MAX, Duration::ZERO)
    }
}

fn malformed_change_error(error: impl std::fmt::Display) -> IndexError {
    IndexError::Corrupt {
        detail: format!("a change of the due index: {error}"),
    }
}

pub struct DueIndex {
    unflushed: Mutex<UnflushedChanges>,
    dir: Option<PathBuf>,
    tree: Mutex<Option<Arc<FjallIndex>>>,
    /// For each partition and section, the earliest due time (Unix seconds) among the rows added
    /// since the last [`Self::take_earliest_added`]. `u64::MAX` if there are none.
    earliest_due_seconds: Vec<[AtomicU64; 2]>,
}

impl DueIndex {
    pub(super) fn new(parent_dir: Option<&Path>) -> Self {
        let earliest_due_seconds = (0..PARTITIONS)
            .map(|_| [u64::MAX; 2].map(AtomicU64::new))
            .collect();
        Self {
            dir: parent_dir.map(|parent_dir| parent_dir.join(DIR_NAME)),
            tree: Mutex::default(),
            unflushed: Mutex::default(),
            earliest_due_seconds,
        }
    }

    /// Opens the tree, and restores the state that was saved with the summaries: the count of
    /// reclaimable bytes, and the unflushed changes. Returns whether the due index is usable.
    pub(super) fn open(&self, garbage_bytes: Option<u64>, unflushed_changes: &[u8]) -> bool {
        // Without `garbage_bytes`, no due index existed when the summaries were saved. Remove any
        // tree created since, because the journal replay adds all its rows again.
        let Some((dir, garbage_bytes)) = self.dir.as_ref().zip(garbage_bytes) else {
            return self.remove().is_ok();
        };

        let Ok(Ok(tree)) =
            std::panic::catch_unwind(|| FjallIndex::open_with_cache(dir, CACHE_BYTES))
        else {
            return false;
        };
        tree.restore_garbage(garbage_bytes);
        let apply_result = self.unflushed.lock().apply(&tree, unflushed_changes);
        *self.tree.lock() = Some(Arc::new(tree));
        apply_result.is_ok()
    }

    pub(super) fn tree(&self) -> Option<Arc<FjallIndex>> {
        self.tree.lock().clone()
    }

    fn earliest_added(&self, partition: PartitionId, section: DueSection) -> Option<&AtomicU64> {
        self.earliest_due_seconds
            .get(usize::from(partition.0))?
            .get(section as usize)
    }

    /// The earliest due time (Unix seconds) among the rows added since the last call.
    pub fn take_earliest_added(&self, partition: PartitionId, section: DueSection) -> Option<u64> {
        let due_second = self
            .earliest_added(partition, section)?
            .swap(u64::MAX, Ordering::AcqRel);
        (due_second < u64::MAX).then_some(due_second)
    }

    pub(super) fn write(&self, DueChanges(rows): &DueChanges) -> Result<(), IndexError> {
        let tree = match (self.tree(), &self.dir) {
            (Some(tree), _) => tree,
            (None, Some(dir)) if !rows.is_empty() => {
                let tree = Arc::new(FjallIndex::create_with_cache(dir, CACHE_BYTES)?);
                self.tree.lock().insert(tree).clone()
            }
            (None, _) => return Ok(()),
        };

        let mut encoded = Vec::new();
        for (row, is_added) in rows {
            ringfort_base::codec::append(&mut encoded, &(Blob(encode(row).into()), is_added));
        }
        self.unflushed.lock().apply(&tree, &encoded)?;

        // Update `earliest_due_seconds` only after the write. Otherwise a purge sweep could see the
        // row's due time before the row exists, and scan past it.
        for (row, _) in rows.iter().filter(|(_, is_added)| *is_added) {
            if let Some(earliest_due_seconds) =
                self.earliest_added(row.key.partition(), row.section)
            {
                earliest_due_seconds.fetch_min(row.due_second, Ordering::AcqRel);
            }
        }
        Ok(())
    }

    fn read(
        &self,
        from: &DueRow,
        until_second: u64,
        limit: usize,
    ) -> Result<Vec<DueRow>, IndexError> {
        let Some(tree) = self.tree() else {
            return Ok(Vec::new());
        };

        let mut rows = Vec::new();
        tree.scan(
            &encode(from),
            &[from.key.partition().0, from.section as u8 + 1],
            &mut |bytes, _| {
                let row = decode(from.section, bytes);
                let is_due = row
                    .as_ref()
                    .is_some_and(|row| row.due_second <= until_second);
                rows.push(row);
                if is_due && rows.len() <= limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            },
        )?;

        let rows: Option<_> = rows.into_iter().collect();
        rows.ok_or_else(|| IndexError::Corrupt {
            detail: "a row of the due index is too short".to_owned(),
        })
    }

    /// Flushes the tree if enough rows are unflushed, so that fewer must be saved with the
    /// summaries.
    pub(super) fn flush(&self) -> Result<(), IndexError> {
        let Some(tree) = self.tree() else {
            return Ok(());
        };
        self.unflushed
            .lock()
            .flush(&tree, FLUSH_BYTES_MIN, FLUSH_TIMEOUT)
    }

    pub(super) fn unflushed_changes(&self) -> Blob {
        Blob(self.unflushed.lock().bytes.clone().into())
    }

    pub(super) fn remove(&self) -> Result<(), IndexError> {
        // Drop the tree only after releasing the lock, because closing the tree waits for its
        // compactor.
        let tree = self.tree.lock().take();
        drop(tree);
        *self.unflushed.lock() = UnflushedChanges::default();

        match self.dir.as_ref().map(fs::remove_dir_all) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(from_io(&error)),
            Some(_) | None => Ok(()),
        }
    }

    /// The reclaimable bytes in the tree, or `None` if there is no tree.
    pub(super) fn garbage_bytes(&self) -> Option<u64> {
        self.tree().map(|tree| tree.garbage_bytes())
    }

    /// Bytes on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.tree().map_or(0, |tree| tree.disk_bytes())
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Returns up to `limit` rows that are due by `until_second`. The next row, if any, is returned
    /// too, due or not. The scan starts at `from`, and stays within its partition and section.
    pub fn due_rows(
        &self,
        from: &DueRow,
        until_second: u64,
        limit: usize,
    ) -> Result<Vec<DueRow>, StoreError> {
        let summaries = &self.shared.summaries;
        let rows = summaries.due_index.read(from, until_second, limit);
        if let Err(error @ IndexError::Corrupt { .. }) = &rows {
            summaries.discard_on_error(&mut summaries.writer.lock(), Err(error.clone()))?;
        }
        Ok(rows?)
    }

    /// Returns the newest durable version of the object that `row` refers to. Returns `None` if
    /// that version is absent, or has a different section or due time.
    ///
    /// In that case the row may be stale, for example because the disk has lost the object. The row
    /// is then deleted, unless it matches an older version that the main index still holds.
    pub fn due_object(&self, row: &DueRow) -> Result<Option<Arc<Object>>, StoreError> {
        let matches_row = |eligibility: Option<PurgeEligibility>| {
            eligibility.is_some_and(|eligibility| DueRow::new(&row.key, eligibility) == *row)
        };
        let object = self.read(&row.key)?;
        if matches_row(object.as_deref().and_then(PurgeEligibility::of)) {
            return Ok(object);
        }

        let summaries = &self.shared.summaries;
        let mut writer = summaries.writer.lock();
        let stored_footprint = read_footprint(&self.shared.index, &row.key)?;
        if !matches_row(stored_footprint.and_then(|footprint| footprint.purge_eligibility)) {
            summaries.discard_on_error(
                &mut writer,
                summaries
                    .due_index
                    .write(&DueChanges(vec![(row.clone(), false)])),
            )?;
        }
        Ok(None)
    }
}
