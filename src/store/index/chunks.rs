//! The storage index: an LSM tree with key-value separation, as in Lu 2016, "WiscKey". See ADR 45.
//!
//! Uploaded files are split into large objects called *chunks*. These are stored in append-only
//! *chunk files*, and the tree stores only a pointer to each. Compactions therefore move only a few
//! bytes per chunk. Buckets that hold no uploaded files keep all their objects in the tree.
//!
//! - The chunk files are synced before a memtable is sealed (closed for flushing), so no table
//!   points to bytes that a crash can lose.
//! - A chunk file is deleted only when no snapshot holds it, and the removal of its last pointer
//!   has been flushed.
//! - The garbage collector in [`collect`] frees the space of replaced and deleted objects. It also
//!   moves large objects that were left in the tree, for example after a failed append, to chunk
//!   files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use self::files::{Appender, ChunkFiles, FileId, Pointer};
use crate::index::fjall::{FjallIndex, PreparedSalvage, from_io};
use crate::index::position::IndexPosition;
use crate::index::snapshot::TreeSnapshot;
use crate::index::{Index, IndexChange, IndexError, ScanVisitor, SnapshotScan};
use crate::journal::writer::RecordBytes;
use ringfort_base::id::BucketId;
use ringfort_proto::kv::key::IndexKey;

pub mod check;
pub mod collect;
pub(crate) mod files;
#[cfg(test)]
mod tests;

/// The smallest object that is stored in a chunk file. Smaller objects stay in the tree, where they
/// share blocks.
const LARGE_OBJECT_BYTES_MIN: usize = 4096;

pub struct ChunkedIndex {
    tree: FjallIndex,
    files: ChunkFiles,
    writer: Mutex<ChunkWriter>,
}

#[derive(Default)]
struct ChunkWriter {
    appender: Appender,
    /// The buckets whose large objects are stored in chunk files, each with its garbage.
    garbage_by_bucket: BTreeMap<BucketId, BucketGarbage>,
    /// The bytes in chunk files that the last batch of changes made obsolete.
    /// [`Index::add_garbage`] subtracts them from its argument, because they are not in the tree.
    replaced_chunk_bytes: u64,
    /// Files that garbage collection has emptied of live objects. They cannot be deleted yet,
    /// because the pointers to the new copies may be only in the memtable.
    obsolete_files: Vec<FileId>,
    /// Obsolete files whose memtable is sealed. They are deleted once that memtable is flushed.
    sealed_obsolete_files: Vec<FileId>,
    /// The error of a failed fsync. An fsync is never retried, so all later writes fail with this
    /// error.
    sync_error: Option<IndexError>,
}

/// The garbage that has accumulated in a bucket since its last garbage collection began.
#[derive(Default)]
struct BucketGarbage {
    garbage_bytes: u64,
    /// Whether `garbage_bytes` is reliable. If false, the bucket needs a garbage collection. Set
    /// when a collection begins, and cleared if reading a replaced entry or appending a chunk
    /// fails.
    is_measured: bool,
}

impl ChunkedIndex {
    /// Opens the chunk files in `dir`. The directory is created only when the first file is
    /// written.
    pub(super) fn open(tree: FjallIndex, dir: &Path) -> Result<Self, IndexError> {
        tree.expect_salvage();
        let files = ChunkFiles::open(dir)?;
        let garbage_by_bucket = files
            .pin()
            .keys()
            .map(|file| (file.bucket, BucketGarbage::default()))
            .collect();
        Ok(Self {
            tree,
            files,
            writer: Mutex::new(ChunkWriter {
                garbage_by_bucket,
                ..ChunkWriter::default()
            }),
        })
    }

    /// The total size of all chunk files.
    pub fn chunk_bytes(&self) -> u64 {
        self.files
            .pin()
            .values()
            .map(|file| file.size_bytes())
            .sum()
    }

    pub(crate) fn tree(&self) -> &FjallIndex {
        &self.tree
    }

    /// Takes a snapshot with `pending` applied on top. Returns its tree, its chunk files, and a scan
    /// that reads both.
    pub(crate) fn snapshot(
        &self,
        pending: Vec<(Vec<u8>, Option<RecordBytes>)>,
    ) -> (Arc<TreeSnapshot>, files::PinnedFiles, SnapshotScan) {
        let (tree, pinned_files) = self.files.with_files_locked(|chunk_files| {
            (
                Arc::new(self.tree.snapshot(pending)),
                Arc::clone(chunk_files),
            )
        });

        let (scanned_tree, scanned_files) = (Arc::clone(&tree), Arc::clone(&pinned_files));
        let scan: SnapshotScan = Box::new(move |from, to, visit| {
            scan_resolved(
                |visit| scanned_tree.scan(from, to, visit),
                |_, pointer| files::read(&scanned_files, pointer).map(Some),
                visit,
            )
        });
        (tree, pinned_files, scan)
    }

    /// See [`FjallIndex::are_merges_suspended`].
    pub(crate) fn are_merges_suspended(&self) -> bool {
        self.tree.are_merges_suspended()
    }

    pub(crate) fn resume_merges(&self) {
        self.tree.resume_merges();
    }

    /// See [`FjallIndex::prepare_salvage`].
    pub(crate) fn prepare_salvage(
        &self,
        damaged_table_ids: &BTreeSet<u64>,
    ) -> Result<PreparedSalvage<'_>, IndexError> {
        self.tree.prepare_salvage(damaged_table_ids)
    }

    /// See [`FjallIndex::finish_salvage`].
    pub(crate) fn finish_salvage(&self, salvage: &PreparedSalvage<'_>) -> Result<(), IndexError> {
        self.tree.finish_salvage(salvage)
    }

    /// Returns the object for a tree entry. If the entry is a pointer, reads the object from its
    /// chunk file. Returns `None` if the key was removed concurrently.
    fn resolve(
        &self,
        key: &[u8],
        mut tree_entry: RecordBytes,
    ) -> Result<Option<RecordBytes>, IndexError> {
        while let Some(pointer) = Pointer::decode(key, &tree_entry) {
            if let Some(file) = self.files.pin().get(&pointer.file_id) {
                return file.read(pointer).map(Some);
            }

            // The pointer's file is gone. Either garbage collection has just moved the object, or
            // the file is lost.
            match self.tree.get_shared(key)? {
                Some(current_entry) if current_entry == tree_entry => {
                    return Ok(Some(files::lost_object_placeholder()));
                }
                Some(current_entry) => tree_entry = current_entry,
                None => return Ok(None),
            }
        }
        Ok(Some(tree_entry))
    }

    /// Appends `object` to a chunk file if it is large and its bucket uses chunk files. Returns the
    /// entry for the tree: a pointer, the object itself, or `None` for a deletion.
    fn offload_if_large(
        &self,
        writer: &mut ChunkWriter,
        key: &[u8],
        object: Option<&RecordBytes>,
    ) -> Option<RecordBytes> {
        let bucket = IndexKey::bucket_of(key);
        let Some(bucket_garbage) = writer.garbage_by_bucket.get_mut(&bucket) else {
            return object.cloned();
        };

        match self.tree.get_shared(key) {
            Ok(old_entry) => {
                let old_chunk_bytes = old_entry
                    .and_then(|old_entry| Pointer::decode(key, &old_entry))
                    .map_or(0, Pointer::object_bytes);
                bucket_garbage.garbage_bytes += old_chunk_bytes;
                writer.replaced_chunk_bytes += old_chunk_bytes;
            }
            Err(_) => bucket_garbage.is_measured = false,
        }

        let Some(large_object) = object.filter(|object| object.len() >= LARGE_OBJECT_BYTES_MIN)
        else {
            return object.cloned();
        };
        match writer.appender.append(&self.files, bucket, large_object) {
            Ok(pointer) => Some(pointer.encode(key)),
            // Leave the object in the tree: on a full disk, the index must still accept changes
            // until its next flush. If the error persists, the next garbage collection reports it.
            Err(error) => {
                tracing::debug!(%error, "a chunk stays in the tree");
                bucket_garbage.is_measured = false;
                object.cloned()
            }
        }
    }
}

impl ChunkWriter {
    fn check_not_failed(&self) -> Result<(), IndexError> {
        self.sync_error.clone().map_or(Ok(()), Err)
    }
}

/// Scans the tree, and resolves each pointer to its object before calling `visit`.
fn scan_resolved(
    scan: impl FnOnce(&mut ScanVisitor<'_>) -> Result<(), IndexError>,
    resolve: impl Fn(&[u8], Pointer) -> Result<Option<RecordBytes>, IndexError>,
    visit: &mut ScanVisitor<'_>,
) -> Result<(), IndexError> {
    let mut result = Ok(());
    scan(
        &mut |key, tree_entry| match Pointer::decode(key, tree_entry)
            .map(|pointer| resolve(key, pointer))
        {
            None => visit(key, tree_entry),
            Some(Ok(Some(object))) => visit(key, &object),
            Some(Ok(None)) => ControlFlow::Continue(()),
            Some(Err(error)) => {
                result = Err(error);
                ControlFlow::Break(())
            }
        },
    )?;
    result
}

impl Index for ChunkedIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.get_shared(key)?.map(|object| object.to_vec()))
    }

    fn get_shared(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        self.tree
            .get_shared(key)?
            .map_or(Ok(None), |tree_entry| self.resolve(key, tree_entry))
    }

    fn get_bulk(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        self.tree
            .get_bulk(key)?
            .map_or(Ok(None), |tree_entry| self.resolve(key, tree_entry))
    }

    fn apply(&self, changes: &[IndexChange<'_>]) -> Result<(), IndexError> {
        for change in changes {
            self.apply_shared(&[(change.key, change.object.map(RecordBytes::new))])?;
            if self.needs_flush() {
                self.seal();
            }
        }
        Ok(())
    }

    fn apply_shared(&self, changes: &[(&[u8], Option<RecordBytes>)]) -> Result<(), IndexError> {
        let writer = &mut *self.writer.lock();
        writer.check_not_failed()?;
        writer.replaced_chunk_bytes = 0;

        if !changes.iter().any(|(key, _)| {
            writer
                .garbage_by_bucket
                .contains_key(&IndexKey::bucket_of(key))
        }) {
            return self.tree.apply_shared(changes);
        }

        let tree_entries: Vec<_> = changes
            .iter()
            .map(|(key, object)| (*key, self.offload_if_large(writer, key, object.as_ref())))
            .collect();
        self.tree.apply_shared(&tree_entries)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), IndexError> {
        let resolve = |key: &[u8], pointer: Pointer| self.resolve(key, pointer.encode(key));
        scan_resolved(|visit| self.tree.scan(from, to, visit), resolve, visit)
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), IndexError> {
        let resolve = |key: &[u8], pointer: Pointer| self.resolve(key, pointer.encode(key));
        scan_resolved(|visit| self.tree.scan_back(from, to, visit), resolve, visit)
    }

    fn snapshot_with(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> SnapshotScan {
        self.snapshot(pending).2
    }

    fn needs_flush(&self) -> bool {
        self.tree.needs_flush() || self.writer.lock().appender.needs_sync()
    }

    fn has_unsealed_changes(&self) -> bool {
        self.tree.has_unsealed_changes()
    }

    fn record_position(&self, position: IndexPosition) {
        self.tree.record_position(position);
    }

    fn position(&self) -> Result<Option<IndexPosition>, IndexError> {
        self.tree.position()
    }

    fn seal(&self) {
        let writer = &mut *self.writer.lock();
        match writer
            .check_not_failed()
            .and_then(|()| writer.appender.sync().map_err(|error| from_io(&error)))
        {
            Ok(()) => {
                self.tree.seal();
                writer
                    .sealed_obsolete_files
                    .append(&mut writer.obsolete_files);
            }
            Err(error) => writer.sync_error = Some(error),
        }
    }

    fn wait_for_flush(&self, deadline: Instant) -> Result<(), IndexError> {
        let files_to_delete = {
            let writer = self.writer.lock();
            writer.check_not_failed()?;
            writer.sealed_obsolete_files.clone()
        };
        self.tree.wait_for_flush(deadline)?;

        if !files_to_delete.is_empty() {
            self.files.remove(&files_to_delete);
            self.writer
                .lock()
                .sealed_obsolete_files
                .retain(|file| !files_to_delete.contains(file));
        }
        Ok(())
    }

    fn last_seqno(&self) -> Option<u64> {
        self.tree.last_seqno()
    }

    fn add_garbage(&self, bytes: u64) {
        self.tree.add_garbage(
            bytes.saturating_sub(std::mem::take(&mut self.writer.lock().replaced_chunk_bytes)),
        );
    }

    fn garbage_bytes(&self) -> u64 {
        self.tree.garbage_bytes()
    }

    fn restore_garbage(&self, bytes: u64) {
        self.tree.restore_garbage(bytes);
    }

    fn set_short_of_space(&self, is_short: bool) {
        self.tree.set_short_of_space(is_short);
    }

    fn disk_bytes(&self) -> u64 {
        self.tree.disk_bytes() + self.chunk_bytes()
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files = self.tree.files();
        files.extend(self.files.pin().values().map(|file| file.path.clone()));
        files
    }
}
