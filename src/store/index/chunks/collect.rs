//! Garbage collection of chunk files: append-only files of large objects, to which the LSM tree
//! holds pointers. A collection works on one bucket, and scans its keys twice:
//!
//! 1. Measure the live bytes of each file. Also move any large objects that are still in the tree
//!    to a chunk file.
//! 2. Copy the live objects out of the files with much garbage, so that those files can be deleted.
//!
//! A collection needs no persistent state and no write-ahead log, because an object's old copy
//! stays valid until its new pointer is flushed to a table.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::files::{self, FileId, Pointer};
use super::{BucketGarbage, ChunkedIndex, LARGE_OBJECT_BYTES_MIN};
use crate::index::fjall::from_io;
use crate::index::{Index, IndexError};
use crate::journal::writer::RecordBytes;
use crate::partition::scan::end_of_bucket;
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::key::IndexKey;

/// The size of a *page*: the data that one step of a collection processes. Pages are small, because
/// other writes to the index must wait while a step appends its objects to a chunk file.
const PAGE_BYTES: u64 = 2 * 1024 * 1024;
/// The fixed cost of visiting a key, in bytes, as counted towards [`PAGE_BYTES`].
const KEY_COST_BYTES: u64 = 1024;
/// The least garbage that justifies scanning a bucket or copying a file.
const GARBAGE_BYTES_MIN: u64 = 256 * 1024;
/// A bucket is scanned again once its new garbage reaches both `GARBAGE_BYTES_MIN` and
/// `bucket size / RESCAN_GARBAGE_DIVISOR`. While disk space is low, `GARBAGE_BYTES_MIN` alone is
/// enough.
const RESCAN_GARBAGE_DIVISOR: u64 = 20;
/// A file's live objects are copied out once its garbage reaches both [`GARBAGE_BYTES_MIN`] and
/// `file size / EMPTYING_GARBAGE_DIVISOR`. While disk space is low, `GARBAGE_BYTES_MIN` alone is
/// enough.
const EMPTYING_GARBAGE_DIVISOR: u64 = 4;
/// No objects are moved out of the tree while its garbage exceeds both this limit and a tenth of
/// its size, because each move adds to that garbage.
const TREE_GARBAGE_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// The free disk space, and how much of it should stay free (the reserve). These two amounts limit
/// how much a collection copies.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub free_bytes: u64,
    pub reserve_bytes: u64,
}

/// The state of one bucket's garbage collection. It advances in steps, each of which scans at most
/// one page of keys.
pub struct GarbageCollection {
    bucket: BucketId,
    /// Whether the bucket was removed. Its keys are then about to be deleted, so nothing is copied.
    is_bucket_removed: bool,
    /// The key at which the scan resumes, or `None` when the scan is complete.
    cursor: Option<Vec<u8>>,
    phase: Phase,
    /// Whether some work was skipped, because disk space was short or the tree had too much
    /// garbage.
    is_incomplete: bool,
    /// The error from the last corrupt object that could not be moved.
    damage_error: Option<IndexError>,
}

enum Phase {
    Measuring(BTreeMap<FileId, FileUsage>),
    Emptying(BTreeSet<FileId>),
}

#[derive(Clone, Copy)]
struct FileUsage {
    /// The size of the file when the collection began.
    bytes: u64,
    live_bytes: u64,
}

/// An object to append to its bucket's active chunk file. `tree_entry` is what the tree held for
/// the key during the scan. If the tree's entry has changed since, the move is skipped.
pub(crate) struct ObjectMove {
    key: Vec<u8>,
    tree_entry: RecordBytes,
    object: RecordBytes,
}

/// The result of one call of [`ChunkedIndex::collect_page`].
pub(crate) enum CollectionStep {
    /// The caller must pass these moves to [`ChunkedIndex::relocate`] before the next step, or drop
    /// the collection.
    Moves(Vec<ObjectMove>),
    /// The collection is complete. `needs_checkpoint` is true if it has emptied any files. They are
    /// deleted only at the next checkpoint, which flushes the new pointers to a table.
    Ended { needs_checkpoint: bool },
}

impl GarbageCollection {
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub(crate) fn check_not_damaged(&self) -> Result<(), IndexError> {
        self.damage_error.clone().map_or(Ok(()), Err)
    }
}

fn start_of_bucket(partition: u8, bucket: BucketId) -> Vec<u8> {
    IndexKey::in_partition(PartitionId(partition), bucket, &[])
        .as_bytes()
        .to_vec()
}

impl ChunkedIndex {
    /// Sets the buckets whose large objects are stored in chunk files. Returns the buckets that
    /// need a collection.
    pub(crate) fn set_chunk_buckets(
        &self,
        chunk_buckets: &BTreeSet<BucketId>,
        is_low_on_space: bool,
    ) -> Vec<BucketId> {
        let writer = &mut *self.writer.lock();
        let mut bytes_by_bucket = BTreeMap::<BucketId, u64>::new();
        for (id, file) in self.files.pin().iter() {
            *bytes_by_bucket.entry(id.bucket).or_default() += file.size_bytes();
        }

        writer.garbage_by_bucket.retain(|bucket, _| {
            chunk_buckets.contains(bucket) || bytes_by_bucket.contains_key(bucket)
        });
        for bucket in chunk_buckets {
            writer.garbage_by_bucket.entry(*bucket).or_default();
        }

        let needs_collection = |(bucket, bucket_garbage): &(&BucketId, &BucketGarbage)| {
            let garbage_threshold = match bytes_by_bucket.get(*bucket) {
                _ if !chunk_buckets.contains(*bucket) => 1,
                Some(bytes) if !is_low_on_space => {
                    GARBAGE_BYTES_MIN.max(bytes / RESCAN_GARBAGE_DIVISOR)
                }
                Some(_) | None => GARBAGE_BYTES_MIN,
            };
            !bucket_garbage.is_measured || bucket_garbage.garbage_bytes >= garbage_threshold
        };
        writer
            .garbage_by_bucket
            .iter()
            .filter(needs_collection)
            .map(|(bucket, _)| *bucket)
            .collect()
    }

    pub(crate) fn begin_collection(
        &self,
        bucket: BucketId,
        chunk_buckets: &BTreeSet<BucketId>,
    ) -> GarbageCollection {
        let writer = &mut *self.writer.lock();
        writer.garbage_by_bucket.insert(
            bucket,
            BucketGarbage {
                garbage_bytes: 0,
                is_measured: true,
            },
        );

        let mut usage = BTreeMap::new();
        for (id, file) in self
            .files
            .pin()
            .iter()
            .filter(|(id, _)| id.bucket == bucket)
        {
            if !writer.obsolete_files.contains(id) && !writer.sealed_obsolete_files.contains(id) {
                usage.insert(
                    *id,
                    FileUsage {
                        bytes: file.size_bytes(),
                        live_bytes: 0,
                    },
                );
            }
        }

        GarbageCollection {
            bucket,
            is_bucket_removed: !chunk_buckets.contains(&bucket),
            cursor: Some(start_of_bucket(0, bucket)),
            phase: Phase::Measuring(usage),
            is_incomplete: false,
            damage_error: None,
        }
    }

    /// Runs the next step of a collection. After an error the collection must be dropped.
    pub(crate) fn collect_page(
        &self,
        collection: &mut GarbageCollection,
        space: DiskSpace,
    ) -> Result<CollectionStep, IndexError> {
        if collection.cursor.is_some() {
            return self.scan_page(collection, space).map(CollectionStep::Moves);
        }

        let writer = &mut *self.writer.lock();
        match &collection.phase {
            Phase::Measuring(usage) => {
                let (files_to_empty, has_enough_space) =
                    choose_files_to_empty(usage, space, collection.is_bucket_removed);
                for file in &files_to_empty {
                    writer.appender.close_file(*file);
                }

                collection.is_incomplete |= !has_enough_space;
                collection.cursor =
                    (!files_to_empty.is_empty()).then(|| start_of_bucket(0, collection.bucket));
                collection.phase = Phase::Emptying(files_to_empty);
                Ok(CollectionStep::Moves(Vec::new()))
            }
            Phase::Emptying(files_to_empty) => {
                writer.obsolete_files.extend(files_to_empty);
                Ok(CollectionStep::Ended {
                    needs_checkpoint: !files_to_empty.is_empty(),
                })
            }
        }
    }

    /// Scans the next page of keys, and returns the objects to move. In the `Measuring` phase,
    /// those are the large objects that are still in the tree. In the `Emptying` phase, they are
    /// the live objects of the files to empty.
    fn scan_page(
        &self,
        collection: &mut GarbageCollection,
        space: DiskSpace,
    ) -> Result<Vec<ObjectMove>, IndexError> {
        let GarbageCollection {
            bucket,
            is_bucket_removed,
            cursor,
            phase,
            is_incomplete,
            damage_error,
        } = collection;
        let may_move_from_tree = space.free_bytes > 2 * space.reserve_bytes + PAGE_BYTES
            && self.tree.garbage_bytes() < TREE_GARBAGE_BYTES_MAX.max(self.tree.disk_bytes() / 10);
        let mut entries_to_move = Vec::new();
        let mut page_bytes = 0;

        while page_bytes < PAGE_BYTES
            && let Some(from) = cursor.take()
        {
            let partition = IndexKey::from_validated(&from).partition();
            *cursor = partition
                .0
                .checked_add(1)
                .map(|next_partition| start_of_bucket(next_partition, *bucket));

            self.tree.scan(
                &from,
                &end_of_bucket(partition, *bucket),
                &mut |key, tree_entry| {
                    if page_bytes >= PAGE_BYTES {
                        *cursor = Some(key.to_vec());
                        return ControlFlow::Break(());
                    }
                    page_bytes += KEY_COST_BYTES + tree_entry.len() as u64;

                    match (Pointer::decode(key, tree_entry), &mut *phase) {
                        (Some(pointer), Phase::Measuring(usage)) => {
                            usage
                                .entry(pointer.file_id)
                                .and_modify(|usage| usage.live_bytes += pointer.object_bytes());
                        }
                        (Some(pointer), Phase::Emptying(files_to_empty))
                            if files_to_empty.contains(&pointer.file_id) =>
                        {
                            page_bytes += pointer.object_bytes();
                            entries_to_move.push((key.to_vec(), RecordBytes::new(tree_entry)));
                        }
                        (None, Phase::Measuring(_))
                            if tree_entry.len() >= LARGE_OBJECT_BYTES_MIN
                                && !*is_bucket_removed =>
                        {
                            if may_move_from_tree {
                                entries_to_move.push((key.to_vec(), RecordBytes::new(tree_entry)));
                            } else {
                                *is_incomplete = true;
                            }
                        }
                        (_, Phase::Measuring(_) | Phase::Emptying(_)) => {}
                    }
                    ControlFlow::Continue(())
                },
            )?;
        }

        let mut moves = Vec::new();
        for (key, tree_entry) in entries_to_move {
            let pointer = Pointer::decode(&key, &tree_entry);
            match self.read_for_move(key, tree_entry) {
                Ok(object_move) => moves.push(object_move),
                // Retain the file that holds the damaged object, but continue to empty the other
                // files.
                Err(error @ IndexError::Corrupt { .. }) => {
                    if let (Some(pointer), Phase::Emptying(files_to_empty)) = (pointer, &mut *phase)
                    {
                        files_to_empty.remove(&pointer.file_id);
                    }
                    *damage_error = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(moves)
    }

    /// Reads an object and verifies its checksum, so that a transient bad read cannot replace the
    /// only good copy.
    fn read_for_move(
        &self,
        key: Vec<u8>,
        tree_entry: RecordBytes,
    ) -> Result<ObjectMove, IndexError> {
        let object = match Pointer::decode(&key, &tree_entry) {
            Some(pointer) => files::read(&self.files.pin(), pointer)?,
            None => tree_entry.clone(),
        };
        codec::verify(&key, &object).map_err(|error| IndexError::Corrupt {
            detail: format!("a chunk: {error}"),
        })?;
        Ok(ObjectMove {
            key,
            tree_entry,
            object,
        })
    }

    /// Appends the objects to chunk files and updates their pointers. Returns the total size of the
    /// tree entries that the new pointers replace.
    pub(crate) fn relocate(&self, moves: &[ObjectMove]) -> Result<u64, IndexError> {
        let writer = &mut *self.writer.lock();
        writer.check_not_failed()?;

        let mut freed_bytes = 0;
        for ObjectMove {
            key,
            tree_entry,
            object,
        } in moves
        {
            if self.tree.get_shared(key)?.as_ref() != Some(tree_entry) {
                continue;
            }

            let append_result =
                writer
                    .appender
                    .append(&self.files, IndexKey::bucket_of(key), object);
            let pointer = append_result.map_err(|error| from_io(&error))?;
            self.tree
                .apply_shared(&[(key, Some(pointer.encode(key)))])?;
            self.tree.add_garbage(tree_entry.len() as u64);
            freed_bytes += tree_entry.len() as u64;
        }
        Ok(freed_bytes)
    }
}

/// Returns the files to empty, and whether there is enough disk space for every file that is worth
/// emptying.
fn choose_files_to_empty(
    usage: &BTreeMap<FileId, FileUsage>,
    space: DiskSpace,
    is_bucket_removed: bool,
) -> (BTreeSet<FileId>, bool) {
    let is_low_on_space = space.free_bytes < space.reserve_bytes;
    let is_worthwhile = |&(_, &FileUsage { bytes, live_bytes }): &(&FileId, &FileUsage)| {
        let garbage_threshold = if is_low_on_space {
            GARBAGE_BYTES_MIN
        } else {
            GARBAGE_BYTES_MIN.max(bytes / EMPTYING_GARBAGE_DIVISOR)
        };
        live_bytes == 0
            || (!is_bucket_removed && bytes.saturating_sub(live_bytes) >= garbage_threshold)
    };
    let mut candidates: Vec<_> = usage.iter().filter(is_worthwhile).collect();
    candidates.sort_by_key(|(_, usage)| usage.live_bytes);

    // Use only half of the available space, so that the copies do not make the node reject writes.
    let mut budget_bytes = if is_low_on_space {
        space.free_bytes / 2
    } else {
        (space.free_bytes - space.reserve_bytes) / 2
    };
    let mut files_to_empty = BTreeSet::new();
    for (file, usage) in candidates {
        let Some(remaining_budget) = budget_bytes.checked_sub(usage.live_bytes) else {
            return (files_to_empty, false);
        };
        budget_bytes = remaining_budget;
        files_to_empty.insert(*file);
    }
    (files_to_empty, true)
}
