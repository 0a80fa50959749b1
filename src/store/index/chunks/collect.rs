//! A collection frees the files of one bucket that hold much garbage, and moves its large objects out of the tree. It scans
//! the bucket's pointers twice: to measure each file, and to copy what is live in the chosen ones. It keeps no state on
//! disk, and bypasses the journal, because the old copy stays valid until the new pointer is in a table.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::files::{self, FileId, Pointer};
use super::{Backlog, ChunkedIndex, SEPARATE_BYTES_MIN};
use crate::index::fjall::from_io;
use crate::index::{Index, IndexError};
use crate::journal::writer::RecordBytes;
use crate::partition::scan::end_of_bucket;
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::key::IndexKey;

/// The index takes no writes while it appends a page.
const PAGE_BYTES: u64 = 2 * 1024 * 1024;
/// What a visited key counts towards a page.
const KEY_WEIGHT: u64 = 1024;
/// Less garbage is worth no scan and no copy.
const GARBAGE_BYTES_MIN: u64 = 256 * 1024;
/// A bucket is measured again when one part in so many has become garbage.
const MEASURE_SHARE: u64 = 20;
/// A file is copied when one part in so many is garbage. While space is short, any amount counts.
const COPY_SHARE: u64 = 4;
/// Moving pauses while the tree has yet to reclaim this much, and a tenth of its size.
const TREE_GARBAGE_BYTES: u64 = 1024 * 1024 * 1024;

/// The disk space that a step may use.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    pub free: u64,
    pub reserve: u64,
}

pub struct Collection {
    bucket: BucketId,
    /// The keys of a removed bucket are about to go, so nothing is copied.
    is_removed: bool,
    /// `None` at the end of a scan.
    cursor: Option<Vec<u8>>,
    phase: Phase,
    /// Work was left for lack of room.
    is_incomplete: bool,
    /// A damaged chunk has kept its place.
    damage: Option<IndexError>,
}

enum Phase {
    Measuring(BTreeMap<FileId, Usage>),
    Emptying(BTreeSet<FileId>),
}

#[derive(Clone, Copy)]
struct Usage {
    /// When the collection began.
    bytes: u64,
    live_bytes: u64,
}

/// An object that gets a new place, unless the tree has changed meanwhile.
pub(crate) struct Move {
    key: Vec<u8>,
    stored: RecordBytes,
    object: RecordBytes,
}

pub(crate) enum Step {
    /// The caller passes these to [`ChunkedIndex::relocate`] before the next step, or drops the collection.
    Moves(Vec<Move>),
    /// Only a checkpoint deletes the emptied files.
    Ended { needs_checkpoint: bool },
}

impl Collection {
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub(crate) fn check_damage(&self) -> Result<(), IndexError> {
        self.damage.clone().map_or(Ok(()), Err)
    }
}

fn start_of(partition: u8, bucket: BucketId) -> Vec<u8> {
    IndexKey::in_partition(PartitionId(partition), bucket, &[]).as_bytes().to_vec()
}

impl ChunkedIndex {
    /// Sends the large objects of these buckets to files from now on. Returns the buckets that need a collection.
    pub(crate) fn separate_buckets(&self, wanted: &BTreeSet<BucketId>, is_short: bool) -> Vec<BucketId> {
        let writer = &mut *self.writer.lock();
        let mut sizes = BTreeMap::<BucketId, u64>::new();
        for (id, file) in self.files.pin().iter() {
            *sizes.entry(id.bucket).or_default() += file.bytes();
        }

        writer.buckets.retain(|bucket, _| wanted.contains(bucket) || sizes.contains_key(bucket));
        for bucket in wanted {
            writer.buckets.entry(*bucket).or_default();
        }

        let is_due = |(bucket, backlog): &(&BucketId, &Backlog)| {
            let enough = match sizes.get(*bucket) {
                _ if !wanted.contains(*bucket) => 1,
                Some(bytes) if !is_short => GARBAGE_BYTES_MIN.max(bytes / MEASURE_SHARE),
                Some(_) | None => GARBAGE_BYTES_MIN,
            };
            !backlog.is_measured || backlog.garbage_bytes >= enough
        };
        writer.buckets.iter().filter(is_due).map(|(bucket, _)| *bucket).collect()
    }

    pub(crate) fn begin_collection(&self, bucket: BucketId, wanted: &BTreeSet<BucketId>) -> Collection {
        let writer = &mut *self.writer.lock();
        writer.buckets.insert(bucket, Backlog { garbage_bytes: 0, is_measured: true });

        let mut usage = BTreeMap::new();
        for (id, file) in self.files.pin().iter().filter(|(id, _)| id.bucket == bucket) {
            if !writer.obsolete.contains(id) && !writer.sealed_obsolete.contains(id) {
                usage.insert(*id, Usage { bytes: file.bytes(), live_bytes: 0 });
            }
        }

        Collection {
            bucket,
            is_removed: !wanted.contains(&bucket),
            cursor: Some(start_of(0, bucket)),
            phase: Phase::Measuring(usage),
            is_incomplete: false,
            damage: None,
        }
    }

    /// After an error the collection must be dropped.
    pub(crate) fn collect_page(&self, collection: &mut Collection, room: Room) -> Result<Step, IndexError> {
        if collection.cursor.is_some() {
            return self.scan_page(collection, room).map(Step::Moves);
        }

        let writer = &mut *self.writer.lock();
        match &collection.phase {
            Phase::Measuring(usage) => {
                let (chosen, has_all) = choose(usage, room, collection.is_removed);
                chosen.iter().for_each(|file| writer.appender.close(*file));
                collection.is_incomplete |= !has_all;
                collection.cursor = (!chosen.is_empty()).then(|| start_of(0, collection.bucket));
                collection.phase = Phase::Emptying(chosen);
                Ok(Step::Moves(Vec::new()))
            }
            Phase::Emptying(chosen) => {
                writer.obsolete.extend(chosen);
                Ok(Step::Ended { needs_checkpoint: !chosen.is_empty() })
            }
        }
    }

    fn scan_page(&self, collection: &mut Collection, room: Room) -> Result<Vec<Move>, IndexError> {
        let Collection { bucket, is_removed, cursor, phase, is_incomplete, damage } = collection;
        let may_leave_tree = room.free > 2 * room.reserve + PAGE_BYTES
            && self.tree.garbage_bytes() < TREE_GARBAGE_BYTES.max(self.tree.bytes() / 10);
        let mut found = Vec::new();
        let mut weight = 0;

        while let Some(from) = cursor.take_if(|_| weight < PAGE_BYTES) {
            let partition = IndexKey::of_record(&from).partition();
            *cursor = partition.0.checked_add(1).map(|next| start_of(next, *bucket));

            self.tree.scan(&from, &end_of_bucket(partition, *bucket), &mut |key, stored| {
                if weight >= PAGE_BYTES {
                    *cursor = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                weight += KEY_WEIGHT + stored.len() as u64;

                match (Pointer::decode(key, stored), &mut *phase) {
                    (Some(pointer), Phase::Measuring(usage)) => {
                        usage.entry(pointer.file).and_modify(|usage| usage.live_bytes += pointer.bytes());
                    }
                    (Some(pointer), Phase::Emptying(chosen)) if chosen.contains(&pointer.file) => {
                        weight += pointer.bytes();
                        found.push((key.to_vec(), RecordBytes::new(stored)));
                    }
                    (None, Phase::Measuring(_)) if stored.len() >= SEPARATE_BYTES_MIN && !*is_removed => {
                        *is_incomplete |= !may_leave_tree;
                        found.extend(may_leave_tree.then(|| (key.to_vec(), RecordBytes::new(stored))));
                    }
                    (_, Phase::Measuring(_) | Phase::Emptying(_)) => {}
                }
                ControlFlow::Continue(())
            })?;
        }

        let mut moves = Vec::new();
        for (key, stored) in found {
            let pointer = Pointer::decode(&key, &stored);
            match self.read_for_move(key, stored) {
                Ok(moved) => moves.push(moved),
                // Its file stays, and the others are still freed.
                Err(error @ IndexError::Corrupt { .. }) => {
                    if let (Some(pointer), Phase::Emptying(chosen)) = (pointer, &mut *phase) {
                        chosen.remove(&pointer.file);
                    }
                    *damage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(moves)
    }

    /// A read that fails once must not replace the only good copy.
    fn read_for_move(&self, key: Vec<u8>, stored: RecordBytes) -> Result<Move, IndexError> {
        let object = match Pointer::decode(&key, &stored) {
            Some(pointer) => files::read(&self.files.pin(), pointer)?,
            None => stored.clone(),
        };
        codec::verify(&key, &object).map_err(|error| IndexError::Corrupt { detail: format!("a chunk: {error}") })?;
        Ok(Move { key, stored, object })
    }

    /// Returns the bytes that have left the tree.
    pub(crate) fn relocate(&self, moves: &[Move]) -> Result<u64, IndexError> {
        let writer = &mut *self.writer.lock();
        writer.check()?;

        let mut freed_bytes = 0;
        for Move { key, stored, object } in moves {
            if self.tree.get_shared(key)?.as_ref() != Some(stored) {
                continue;
            }

            let appended = writer.appender.append(&self.files, IndexKey::bucket_of(key), object);
            let pointer = appended.map_err(|error| from_io(&error))?;
            self.tree.apply_shared(&[(key, Some(pointer.encode(key)))])?;
            self.tree.add_garbage(stored.len() as u64);
            freed_bytes += stored.len() as u64;
        }
        Ok(freed_bytes)
    }
}

/// The files to empty, and whether the room is enough for all that are worth it.
fn choose(usage: &BTreeMap<FileId, Usage>, room: Room, is_removed: bool) -> (BTreeSet<FileId>, bool) {
    let is_short = room.free < room.reserve;
    let is_worthwhile = |&(_, &Usage { bytes, live_bytes }): &(&FileId, &Usage)| {
        let enough = if is_short { GARBAGE_BYTES_MIN } else { GARBAGE_BYTES_MIN.max(bytes / COPY_SHARE) };
        live_bytes == 0 || (!is_removed && bytes.saturating_sub(live_bytes) >= enough)
    };
    let mut candidates: Vec<_> = usage.iter().filter(is_worthwhile).collect();
    candidates.sort_by_key(|(_, usage)| usage.live_bytes);

    // The copies must not be what makes the node refuse writes.
    let mut left = if is_short { room.free / 2 } else { (room.free - room.reserve) / 2 };
    let mut chosen = BTreeSet::new();
    for (file, usage) in candidates {
        let Some(rest) = left.checked_sub(usage.live_bytes) else { return (chosen, false) };
        left = rest;
        chosen.insert(*file);
    }
    (chosen, true)
}
