//! Garbage collection of chunk files: the append-only files that hold large objects, to which the
//! LSM tree has only pointers. A collection frees those files of one bucket that hold much garbage,
//! and moves the bucket's large objects out of the tree. It scans the pointers twice: first to
//! measure the live bytes of each file, then to copy the live objects out of the chosen files. It
//! keeps no state on disk and bypasses the journal, because the old copy stays valid until the new
//! pointer is flushed to a table.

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

/// The size of a page: the bytes that one step of a collection processes. Pages are small because
/// writes to the index block while a page is appended.
const PAGE_BYTES: u64 = 2 * 1024 * 1024;
/// The fixed cost of visiting a key, in bytes, as counted towards [`PAGE_BYTES`].
const KEY_COST_BYTES: u64 = 1024;
/// The least garbage that justifies scanning a bucket or copying a file.
const GARBAGE_BYTES_MIN: u64 = 256 * 1024;
/// A bucket is scanned again when its new garbage reaches its size divided by this number.
const MEASURE_GARBAGE_DIVISOR: u64 = 20;
/// A file is rewritten when its garbage reaches its size divided by this number. While disk space
/// is low, [`GARBAGE_BYTES_MIN`] is enough.
const COPY_GARBAGE_DIVISOR: u64 = 4;
/// Objects are not moved out of the tree while the tree's unreclaimed garbage exceeds both this
/// limit and a tenth of the tree's size, because each move adds to that garbage.
const TREE_GARBAGE_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// The free disk space and the reserve that should stay free, in bytes. They limit how much a step
/// copies.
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
    is_removed: bool,
    /// The key at which the scan resumes, or `None` when the scan is complete.
    cursor: Option<Vec<u8>>,
    phase: Phase,
    /// Whether some work was skipped for lack of disk space.
    is_incomplete: bool,
    /// The error of a damaged chunk that could not be moved.
    damage: Option<IndexError>,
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

/// An object to append to the active chunk file. The move is skipped if the key's tree entry no
/// longer equals `stored`, because the key was then written meanwhile.
pub(crate) struct ObjectMove {
    key: Vec<u8>,
    stored: RecordBytes,
    object: RecordBytes,
}

/// The result of one call of [`ChunkedIndex::collect_page`].
pub(crate) enum CollectionStep {
    /// The caller must pass these moves to [`ChunkedIndex::relocate`] before the next step, or drop
    /// the collection.
    Moves(Vec<ObjectMove>),
    /// The collection is complete. The files that it has emptied are deleted only at the next
    /// checkpoint.
    Ended { needs_checkpoint: bool },
}

impl GarbageCollection {
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub(crate) fn check_damage(&self) -> Result<(), IndexError> {
        self.damage.clone().map_or(Ok(()), Err)
    }
}

fn start_of_bucket(partition: u8, bucket: BucketId) -> Vec<u8> {
    IndexKey::in_partition(PartitionId(partition), bucket, &[])
        .as_bytes()
        .to_vec()
}

impl ChunkedIndex {
    /// From now on, stores the large objects of these buckets in chunk files. Returns the buckets
    /// that need a collection.
    pub(crate) fn set_chunk_buckets(
        &self,
        chunk_buckets: &BTreeSet<BucketId>,
        is_low_on_space: bool,
    ) -> Vec<BucketId> {
        let writer = &mut *self.writer.lock();
        let mut bytes_by_bucket = BTreeMap::<BucketId, u64>::new();
        for (id, file) in self.files.pin().iter() {
            *bytes_by_bucket.entry(id.bucket).or_default() += file.bytes();
        }

        writer.buckets.retain(|bucket, _| {
            chunk_buckets.contains(bucket) || bytes_by_bucket.contains_key(bucket)
        });
        for bucket in chunk_buckets {
            writer.buckets.entry(*bucket).or_default();
        }

        let needs_collection = |(bucket, backlog): &(&BucketId, &BucketGarbage)| {
            let threshold = match bytes_by_bucket.get(*bucket) {
                _ if !chunk_buckets.contains(*bucket) => 1,
                Some(bytes) if !is_low_on_space => {
                    GARBAGE_BYTES_MIN.max(bytes / MEASURE_GARBAGE_DIVISOR)
                }
                Some(_) | None => GARBAGE_BYTES_MIN,
            };
            !backlog.is_measured || backlog.garbage_bytes >= threshold
        };
        writer
            .buckets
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
        writer.buckets.insert(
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
                        bytes: file.bytes(),
                        live_bytes: 0,
                    },
                );
            }
        }

        GarbageCollection {
            bucket,
            is_removed: !chunk_buckets.contains(&bucket),
            cursor: Some(start_of_bucket(0, bucket)),
            phase: Phase::Measuring(usage),
            is_incomplete: false,
            damage: None,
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
                let (files_to_empty, all_fit) = choose_files(usage, space, collection.is_removed);
                for file in &files_to_empty {
                    writer.appender.close_file(*file);
                }

                collection.is_incomplete |= !all_fit;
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

    /// Scans the next page of keys, and returns the objects to move. While measuring, these are the
    /// large objects still in the tree. While emptying, they are the live objects of the chosen
    /// files.
    fn scan_page(
        &self,
        collection: &mut GarbageCollection,
        space: DiskSpace,
    ) -> Result<Vec<ObjectMove>, IndexError> {
        let GarbageCollection {
            bucket,
            is_removed,
            cursor,
            phase,
            is_incomplete,
            damage,
        } = collection;
        let may_leave_tree = space.free_bytes > 2 * space.reserve_bytes + PAGE_BYTES
            && self.tree.garbage_bytes() < TREE_GARBAGE_BYTES_MAX.max(self.tree.bytes() / 10);
        let mut entries_to_move = Vec::new();
        let mut page_bytes = 0;

        while page_bytes < PAGE_BYTES
            && let Some(from) = cursor.take()
        {
            let partition = IndexKey::from_validated(&from).partition();
            *cursor = partition
                .0
                .checked_add(1)
                .map(|next| start_of_bucket(next, *bucket));

            self.tree.scan(
                &from,
                &end_of_bucket(partition, *bucket),
                &mut |key, stored| {
                    if page_bytes >= PAGE_BYTES {
                        *cursor = Some(key.to_vec());
                        return ControlFlow::Break(());
                    }
                    page_bytes += KEY_COST_BYTES + stored.len() as u64;

                    match (Pointer::decode(key, stored), &mut *phase) {
                        (Some(pointer), Phase::Measuring(usage)) => {
                            usage
                                .entry(pointer.file)
                                .and_modify(|usage| usage.live_bytes += pointer.bytes());
                        }
                        (Some(pointer), Phase::Emptying(files_to_empty))
                            if files_to_empty.contains(&pointer.file) =>
                        {
                            page_bytes += pointer.bytes();
                            entries_to_move.push((key.to_vec(), RecordBytes::new(stored)));
                        }
                        (None, Phase::Measuring(_))
                            if stored.len() >= LARGE_OBJECT_BYTES_MIN && !*is_removed =>
                        {
                            if may_leave_tree {
                                entries_to_move.push((key.to_vec(), RecordBytes::new(stored)));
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
        for (key, stored) in entries_to_move {
            let pointer = Pointer::decode(&key, &stored);
            match self.read_for_move(key, stored) {
                Ok(object_move) => moves.push(object_move),
                // Keep the file with the damaged chunk, but still free the other files.
                Err(error @ IndexError::Corrupt { .. }) => {
                    if let (Some(pointer), Phase::Emptying(files_to_empty)) = (pointer, &mut *phase)
                    {
                        files_to_empty.remove(&pointer.file);
                    }
                    *damage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(moves)
    }

    /// Reads an object and verifies its checksum, so that a transient bad read cannot replace the
    /// only good copy.
    fn read_for_move(&self, key: Vec<u8>, stored: RecordBytes) -> Result<ObjectMove, IndexError> {
        let object = match Pointer::decode(&key, &stored) {
            Some(pointer) => files::read(&self.files.pin(), pointer)?,
            None => stored.clone(),
        };
        codec::verify(&key, &object).map_err(|error| IndexError::Corrupt {
            detail: format!("a chunk: {error}"),
        })?;
        Ok(ObjectMove {
            key,
            stored,
            object,
        })
    }

    /// Appends the objects to chunk files and updates their pointers. Returns the size of the
    /// replaced tree entries.
    pub(crate) fn relocate(&self, moves: &[ObjectMove]) -> Result<u64, IndexError> {
        let writer = &mut *self.writer.lock();
        writer.check_not_failed()?;

        let mut freed_bytes = 0;
        for ObjectMove {
            key,
            stored,
            object,
        } in moves
        {
            if self.tree.get_shared(key)?.as_ref() != Some(stored) {
                continue;
            }

            let appended = writer
                .appender
                .append(&self.files, IndexKey::bucket_of(key), object);
            let pointer = appended.map_err(|error| from_io(&error))?;
            self.tree
                .apply_shared(&[(key, Some(pointer.encode(key)))])?;
            self.tree.add_garbage(stored.len() as u64);
            freed_bytes += stored.len() as u64;
        }
        Ok(freed_bytes)
    }
}

/// Returns the files to empty, and whether there is enough disk space for every file that is worth
/// emptying.
fn choose_files(
    usage: &BTreeMap<FileId, FileUsage>,
    space: DiskSpace,
    is_removed: bool,
) -> (BTreeSet<FileId>, bool) {
    let is_low_on_space = space.free_bytes < space.reserve_bytes;
    let is_worthwhile = |&(_, &FileUsage { bytes, live_bytes }): &(&FileId, &FileUsage)| {
        let threshold = if is_low_on_space {
            GARBAGE_BYTES_MIN
        } else {
            GARBAGE_BYTES_MIN.max(bytes / COPY_GARBAGE_DIVISOR)
        };
        live_bytes == 0 || (!is_removed && bytes.saturating_sub(live_bytes) >= threshold)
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
