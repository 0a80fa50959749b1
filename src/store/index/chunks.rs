//! The storage index: an LSM tree in which the large objects of selected buckets are replaced by
//! pointers into append-only files. Those objects are the *chunks* into which users' files are
//! split. Compactions then move only a few bytes per chunk (key-value separation, as in Lu 2016,
//! "WiscKey"; see ADR 45).
//!
//! - The files are synced before a memtable is sealed (closed for flushing), so no table points to
//!   bytes that a crash can lose.
//! - A file is deleted only after the changes that removed its last pointer are flushed, and no
//!   snapshot holds it.
//! - It is always valid for a large object to stay in the tree instead. The garbage collector in
//!   [`collect`] moves it to a file later, and frees the space of replaced and deleted objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use self::files::{Appender, ChunkFiles, FileId, Pointer};
use crate::index::fjall::{FjallIndex, PreparedSalvage, from_io};
use crate::index::position::IndexPosition;
use crate::index::{Index, IndexChange, IndexError, ScanVisitor, SnapshotScan};
use crate::journal::writer::RecordBytes;
use ringfort_base::id::BucketId;
use ringfort_proto::kv::key::IndexKey;

pub mod check;
pub mod collect;
pub(super) mod files;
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
    /// The buckets whose large objects go into files.
    buckets: BTreeMap<BucketId, BucketGarbage>,
    /// The bytes in chunk files that the last batch of changes made obsolete. They are subtracted
    /// from the garbage that the caller reports next, because they are not in the tree.
    replaced_bytes: u64,
    /// Files that garbage collection has emptied, but to which tables on disk may still point. They
    /// move to the list below when the memtable is next sealed, and are deleted after that memtable
    /// is flushed.
    obsolete_files: Vec<FileId>,
    sealed_obsolete_files: Vec<FileId>,
    /// The error of a failed fsync. An fsync is never retried, so all later writes fail with this
    /// error.
    failure: Option<IndexError>,
}

/// The garbage that has accumulated in a bucket since its last garbage collection began.
#[derive(Default)]
struct BucketGarbage {
    garbage_bytes: u64,
    /// Whether a collection has scanned the bucket. False after startup, and while large objects
    /// may be in the tree.
    is_measured: bool,
}

impl ChunkedIndex {
    /// Opens the chunk files in `dir`. The directory is created only when the first file is
    /// written.
    pub(super) fn open(tree: FjallIndex, dir: &Path) -> Result<Self, IndexError> {
        tree.expect_salvage();
        let files = ChunkFiles::open(dir)?;
        let buckets = files
            .pin()
            .keys()
            .map(|file| (file.bucket, BucketGarbage::default()))
            .collect();
        Ok(Self {
            tree,
            files,
            writer: Mutex::new(ChunkWriter {
                buckets,
                ..ChunkWriter::default()
            }),
        })
    }

    /// The total size of all chunk files.
    pub fn chunk_bytes(&self) -> u64 {
        self.files.pin().values().map(|file| file.bytes()).sum()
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
        damaged: &BTreeSet<u64>,
    ) -> Result<PreparedSalvage<'_>, IndexError> {
        self.tree.prepare_salvage(damaged)
    }

    /// See [`FjallIndex::finish_salvage`].
    pub(crate) fn finish_salvage(&self, salvage: &PreparedSalvage<'_>) -> Result<(), IndexError> {
        self.tree.finish_salvage(salvage)
    }

    /// Returns the object for a tree entry, following it if it is a pointer. `None` if the key was
    /// removed meanwhile.
    fn resolve(
        &self,
        key: &[u8],
        mut tree_entry: RecordBytes,
    ) -> Result<Option<RecordBytes>, IndexError> {
        while let Some(pointer) = Pointer::decode(key, &tree_entry) {
            if let Some(file) = self.files.pin().get(&pointer.file) {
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

    /// Appends a large object to a chunk file. Returns the entry for the tree: a pointer, the
    /// object itself, or `None` for a deletion.
    fn offload_if_large(
        &self,
        writer: &mut ChunkWriter,
        key: &[u8],
        object: Option<&RecordBytes>,
    ) -> Option<RecordBytes> {
        let bucket = IndexKey::bucket_of(key);
        let Some(backlog) = writer.buckets.get_mut(&bucket) else {
            return object.cloned();
        };

        match self.tree.get_shared(key) {
            Ok(old_entry) => {
                let bytes = old_entry
                    .and_then(|old_entry| Pointer::decode(key, &old_entry))
                    .map_or(0, Pointer::bytes);
                backlog.garbage_bytes += bytes;
                writer.replaced_bytes += bytes;
            }
            Err(_) => backlog.is_measured = false,
        }

        let Some(large_object) = object.filter(|object| object.len() >= LARGE_OBJECT_BYTES_MIN)
        else {
            return object.cloned();
        };
        match writer.appender.append(&self.files, bucket, large_object) {
            Ok(pointer) => Some(pointer.encode(key)),
            // Keep the object in the tree, because a full disk must not stop the index before its
            // next flush. If the error persists, the next collection reports it.
            Err(error) => {
                tracing::debug!(%error, "a chunk stays in the tree");
                backlog.is_measured = false;
                object.cloned()
            }
        }
    }
}

impl ChunkWriter {
    fn check_not_failed(&self) -> Result<(), IndexError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Runs a scan of the tree, and visits objects in place of pointers.
fn scan_resolved(
    scan: impl FnOnce(&mut ScanVisitor<'_>) -> Result<(), IndexError>,
    resolve: impl Fn(&[u8], Pointer) -> Result<Option<RecordBytes>, IndexError>,
    visit: &mut ScanVisitor<'_>,
) -> Result<(), IndexError> {
    let mut result = Ok(());
    scan(
        &mut |key, stored| match Pointer::decode(key, stored).map(|pointer| resolve(key, pointer)) {
            None => visit(key, stored),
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
            .map_or(Ok(None), |stored| self.resolve(key, stored))
    }

    fn get_bulk(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        self.tree
            .get_bulk(key)?
            .map_or(Ok(None), |stored| self.resolve(key, stored))
    }

    fn apply(&self, changes: &[IndexChange<'_>]) -> Result<(), IndexError> {
        for change in changes {
            self.apply_shared(&[(change.key, change.object.map(RecordBytes::new))])?;
            if self.is_full() {
                self.seal();
            }
        }
        Ok(())
    }

    fn apply_shared(&self, changes: &[(&[u8], Option<RecordBytes>)]) -> Result<(), IndexError> {
        let writer = &mut *self.writer.lock();
        writer.check_not_failed()?;
        writer.replaced_bytes = 0;

        if !changes
            .iter()
            .any(|(key, _)| writer.buckets.contains_key(&IndexKey::bucket_of(key)))
        {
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

    fn freeze(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> SnapshotScan {
        let (scan, pinned_files) = self
            .files
            .with_files_locked(|chunk_files| (self.tree.freeze(pending), Arc::clone(chunk_files)));
        Box::new(move |from, to, visit| {
            scan_resolved(
                |visit| scan(from, to, visit),
                |_, pointer| files::read(&pinned_files, pointer).map(Some),
                visit,
            )
        })
    }

    fn is_full(&self) -> bool {
        self.tree.is_full() || self.writer.lock().appender.needs_sync()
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
            Err(error) => writer.failure = Some(error),
        }
    }

    fn wait_for_flush(&self, deadline: Instant) -> Result<(), IndexError> {
        let obsolete = {
            let writer = self.writer.lock();
            writer.check_not_failed()?;
            writer.sealed_obsolete_files.clone()
        };
        self.tree.wait_for_flush(deadline)?;

        if !obsolete.is_empty() {
            self.files.remove(&obsolete);
            self.writer
                .lock()
                .sealed_obsolete_files
                .retain(|file| !obsolete.contains(file));
        }
        Ok(())
    }

    fn last_change(&self) -> Option<u64> {
        self.tree.last_change()
    }

    fn add_garbage(&self, bytes: u64) {
        self.tree.add_garbage(
            bytes.saturating_sub(std::mem::take(&mut self.writer.lock().replaced_bytes)),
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

    fn bytes(&self) -> u64 {
        self.tree.bytes() + self.chunk_bytes()
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files = self.tree.files();
        files.extend(self.files.pin().values().map(|file| file.path.clone()));
        files
    }
}
