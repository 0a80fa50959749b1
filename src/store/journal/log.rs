//! An open journal (write-ahead log). It appends and syncs *groups* (batches of records) in segment
//! files. It *rotates* to a new segment when the current one is full, and removes old segments. It
//! also updates the *superblock*, a small file that records where replay starts. It starts no
//! threads.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::superblock::Superblock;
use crate::journal::{JournalError, Position, SegmentSizes, format, superblock};

/// A preallocated segment.
#[derive(Debug)]
pub struct Segment<F> {
    pub number: u64,
    /// The size of the file in bytes.
    pub size_bytes: u64,
    /// The end of the range that was filled with zeros in advance. The disk blocks after it were
    /// only reserved, so their first sync must also write file system metadata.
    pub filled_end_offset: u64,
    pub file: F,
}

/// How a new segment is filled with zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillMethod {
    /// Zeros are written page by page, which suits small groups. Larger writes would make Linux
    /// cache the file in large folios (runs of pages). Each sync would then write a whole folio,
    /// which quadrupled the bytes written in a measurement.
    Pages,
    /// Zeros are written in folio-sized pieces. This suits a busy journal, whose groups fill whole
    /// folios anyway. It takes half the CPU time of `Pages`, and is as fast as reusing an old
    /// segment file.
    Folios,
    /// The blocks are only reserved, and no zeros are written. This suits large groups: writing
    /// zeros first would double the bytes written, and would barely speed up their syncs.
    Reserve,
}

const PAGE_BYTES: usize = 4096;
const FOLIO_BYTES: usize = 32 * 1024;

/// A group of at least this size counts as large. Every group that holds a chunk of an uploaded
/// file is large.
pub(super) const LARGE_GROUP_BYTES: usize = 64 * 1024;
/// After this many small groups in a row, reserved blocks ahead of the write position are filled
/// with zeros.
const SMALL_GROUPS_BEFORE_FILL: u32 = 256;
/// The size of each step in which reserved blocks are filled.
const FILL_AHEAD_BYTES: u64 = 256 * 1024;

/// A torn (partially written) group is zeroed in pieces of this size, so that zeroing a large group
/// needs no large buffer.
const ZERO_PIECE_BYTES: usize = 256 * 1024;

/// A new segment is synced in steps of this size, because one large sync would delay the syncs of
/// groups.
const FILL_SYNC_BYTES: u64 = 1024 * 1024;

#[derive(Debug)]
pub struct Log<D: Disk> {
    pub(super) disk: Arc<D>,
    pub(super) sizes: SegmentSizes,
    pub(super) superblock_file: D::File,
    /// The superblock's file holds two copies, in slots 0 and 1. This is the slot to write first.
    /// The other slot is known to be intact, so an intact copy remains if that write fails.
    pub(super) superblock_slot: u64,
    pub(super) superblock: Superblock,
    pub(super) current_segment: Segment<D::File>,
    pub(super) next_segment: Option<Segment<D::File>>,
    /// Where the next group goes.
    pub(super) write_position: Position,
    /// Whether the last group is an idle mark (see [`Log::append_idle_mark`]). Also true if there
    /// is no group.
    pub(super) ends_with_idle_mark: bool,
    /// A group was written and not yet synced.
    pub(super) has_unsynced_group: bool,
    /// The superblock has not been written since the last rotation.
    pub(super) is_superblock_stale: bool,
    /// Overwrites that recovery or a failed append has left to do. They must complete before any
    /// other write, and stay pending while the disk is full.
    pub(super) pending_writes: Option<PendingWrites>,
    /// The number of groups since the last large group.
    pub(super) consecutive_small_groups: u32,
}

/// Overwrites that must wait while the disk is full. Even an overwrite needs new blocks under
/// copy-on-write: on btrfs, on ZFS, and in any file that shares its blocks with a snapshot.
#[derive(Debug)]
pub(super) struct PendingWrites {
    /// The bytes from the write position up to this offset hold a torn group, and must be zeroed.
    pub(super) zero_end_offset: u64,
    /// After an unclean shutdown, the current segment's content up to the end of its last group.
    /// Empty otherwise. It is rewritten because recovery may have read it from the page cache, and
    /// it may not be on disk yet.
    pub(super) bytes_to_rewrite: Vec<u8>,
    /// The superblock as recovery read it. `Some` if the superblock's file has yet to be rewritten
    /// after opening (see `superblock::write_after_open`).
    pub(super) stored_superblock: Option<superblock::StoredSuperblock>,
}

/// Creates a zero-filled segment, syncs it and renames it to its final name. `tag` is the journal's
/// random id. On most file systems, later writes to the segment need no more space. If filling
/// fails, the partial file is removed.
pub fn prepare_segment<D: Disk>(
    disk: &D,
    tag: u64,
    number: u64,
    size: u64,
) -> io::Result<Segment<D::File>> {
    prepare_segment_with(disk, tag, number, size, FillMethod::Pages)
}

pub(super) fn prepare_segment_with<D: Disk>(
    disk: &D,
    tag: u64,
    number: u64,
    size: u64,
    fill_method: FillMethod,
) -> io::Result<Segment<D::File>> {
    let name = format::segment_name(number);
    let temporary_name = format!("{name}.new");
    let segment = match create_filled_segment(disk, &temporary_name, tag, number, size, fill_method)
    {
        Ok(segment) => segment,
        Err(error) => {
            // If this removal fails, the next open of the journal removes the file.
            let _best_effort = disk.remove(&temporary_name);
            return Err(error);
        }
    };

    disk.rename(&temporary_name, &name)?;
    disk.sync_dir()?;
    Ok(segment)
}

fn create_filled_segment<D: Disk>(
    disk: &D,
    name: &str,
    tag: u64,
    number: u64,
    size_bytes: u64,
    fill_method: FillMethod,
) -> io::Result<Segment<D::File>> {
    let piece_bytes = if fill_method == FillMethod::Pages {
        PAGE_BYTES
    } else {
        FOLIO_BYTES
    };

    if disk
        .list()?
        .iter()
        .any(|existing_name| existing_name == name)
    {
        disk.remove(name)?;
    }
    let file = disk.create(name)?;

    let mut first_piece = format::encode_segment_header(tag, number, size_bytes);
    first_piece.resize(
        piece_bytes.min(usize::try_from(size_bytes).unwrap_or(piece_bytes)),
        0,
    );
    disk::write_all_at(&file, &first_piece, 0)?;
    let mut offset = first_piece.len() as u64;

    // If reserving fails, fall back to zeros: not every file system can reserve blocks. If the disk
    // is full, writing the zeros reports that.
    if fill_method == FillMethod::Reserve && file.allocate(size_bytes).is_ok() {
        file.sync_data()?;
        return Ok(Segment {
            number,
            size_bytes,
            filled_end_offset: offset,
            file,
        });
    }

    loop {
        let step_end = size_bytes.min(offset + FILL_SYNC_BYTES);
        zero_in_pieces(&file, offset, step_end, piece_bytes)?;
        file.sync_data()?;
        if step_end == size_bytes {
            return Ok(Segment {
                number,
                size_bytes,
                filled_end_offset: size_bytes,
                file,
            });
        }
        offset = step_end;
    }
}

pub fn write_zeros<F: DiskFile>(file: &F, from: u64, to: u64) -> io::Result<()> {
    zero_in_pieces(file, from, to, ZERO_PIECE_BYTES)
}

fn zero_in_pieces<F: DiskFile>(file: &F, from: u64, to: u64, piece_bytes: usize) -> io::Result<()> {
    let zeros = vec![0; piece_bytes];
    let mut offset = from;
    while offset < to {
        let len = usize::try_from(to - offset)
            .unwrap_or(piece_bytes)
            .min(piece_bytes);
        disk::write_all_at(file, zeros.get(..len).unwrap_or_default(), offset)?;
        offset += len as u64;
    }
    Ok(())
}

impl<D: Disk> Log<D> {
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Where the next group goes.
    pub fn position(&self) -> Position {
        self.write_position
    }

    /// Whether the last group still needs an idle mark after it: see [`Log::append_idle_mark`].
    pub fn needs_idle_mark(&self) -> bool {
        !self.ends_with_idle_mark
    }

    /// Returns the arguments of [`prepare_segment`] for the next segment: disk, tag, segment number
    /// and size. `None` if that segment is already prepared.
    pub fn next_segment_to_prepare(&self) -> Option<(Arc<D>, u64, u64, u64)> {
        let arguments = (
            Arc::clone(&self.disk),
            self.superblock.tag,
            self.current_segment.number + 1,
            self.sizes.later_segment_bytes,
        );
        self.next_segment.is_none().then_some(arguments)
    }

    /// Whether a group with a body of `body_len` bytes fits into the current segment.
    pub fn fits_current_segment(&self, body_len: usize) -> bool {
        self.write_position.offset + format::group_bytes(body_len) as u64
            <= self.current_segment.size_bytes
    }

    /// The size of the largest record that fits into an empty segment.
    pub fn record_bytes_max(&self) -> usize {
        let segment_bytes = usize::try_from(self.sizes.later_segment_bytes).unwrap_or(usize::MAX);
        segment_bytes.saturating_sub(
            format::SEGMENT_HEADER_BYTES
                + format::group_bytes(format::record_bytes(format::GROUP_ALIGN)),
        )
    }

    /// Ensures that a group with a body of `body_len` bytes can be written, in the current segment
    /// or the next. Fails like [`Log::append`].
    pub fn make_room(&mut self, body_len: usize) -> Result<(), JournalError> {
        self.retry_pending_writes()?;
        if self.fits_current_segment(body_len) {
            // Test for space by writing zeros to the range that the group will occupy. Only an
            // actual write shows whether the file system has free blocks.
            let end_offset = self.write_position.offset + format::group_bytes(body_len) as u64;
            return write_zeros(
                &self.current_segment.file,
                self.write_position.offset,
                end_offset,
            )
            .map_err(classify_write_error);
        }
        if self.next_segment.is_none() {
            self.next_segment = Some(self.create_next_segment()?);
        }
        Ok(())
    }

    /// Retries the writes in `pending_writes`. After a `NoSpace` error they stay pending. After a
    /// `Poisoned` error the process must exit.
    pub(super) fn retry_pending_writes(&mut self) -> Result<(), JournalError> {
        let Some(pending_writes) = &self.pending_writes else {
            return Ok(());
        };

        let file = &self.current_segment.file;
        write_zeros(
            file,
            self.write_position.offset,
            pending_writes.zero_end_offset,
        )
        .and_then(|()| disk::write_all_at(file, &pending_writes.bytes_to_rewrite, 0))
        .map_err(classify_write_error)?;
        file.sync_data()
            .map_err(|source| JournalError::Poisoned { source })?;

        if let Some(stored_superblock) = &pending_writes.stored_superblock {
            superblock::write_after_open(
                &self.superblock_file,
                stored_superblock,
                &self.superblock,
            )?;
        }
        self.pending_writes = None;
        Ok(())
    }

    fn create_next_segment(&self) -> Result<Segment<D::File>, JournalError> {
        prepare_segment(
            &*self.disk,
            self.superblock.tag,
            self.current_segment.number + 1,
            self.sizes.later_segment_bytes,
        )
        .map_err(|source| JournalError::NoSpace { source })
    }

    pub fn set_next_segment(&mut self, segment: Segment<D::File>) {
        assert_eq!(
            segment.number,
            self.current_segment.number + 1,
            "segments are numbered without a gap"
        );
        self.next_segment = Some(segment);
    }

    /// Writes a group, and returns the position after it. Rotates to the next segment first if the
    /// group does not fit. The group is durable only after [`Log::sync`]. After a `NoSpace` error,
    /// recovery will not find the group. After a `Poisoned` error the process must exit.
    pub fn append<'a>(
        &mut self,
        records: impl IntoIterator<Item = &'a [u8]> + Clone,
    ) -> Result<Position, JournalError> {
        self.append_with_flags(0, records)
    }

    fn append_with_flags<'a>(
        &mut self,
        flags: u32,
        records: impl IntoIterator<Item = &'a [u8]> + Clone,
    ) -> Result<Position, JournalError> {
        assert!(
            !self.has_unsynced_group,
            "one group in flight: the one before must be synced first"
        );

        self.retry_pending_writes()?;
        let body_len: usize = records
            .clone()
            .into_iter()
            .map(|record| format::record_bytes(record.len()))
            .sum();

        if !self.fits_current_segment(body_len) {
            self.rotate()?;
        }

        let (bytes, end) =
            format::encode_group(self.superblock.tag, self.write_position, flags, records);
        assert_eq!(
            end.group_number,
            self.write_position.group_number + 1,
            "groups are numbered without a gap"
        );
        assert_eq!(
            end.segment_number, self.current_segment.number,
            "a position names the segment that holds its group"
        );
        assert!(
            end.offset <= self.current_segment.size_bytes,
            "a group fits into an empty segment"
        );
        self.fill_ahead(body_len, end.offset)?;

        // Skip the group's trailing zeros, which the segment already holds. Otherwise a write that
        // failed within those zeros would leave a complete group on disk, and recovery would replay
        // a group that was reported as failed.
        let len = format::len_without_trailing_zeros(&bytes);
        if let Err(source) = disk::write_all_at(
            &self.current_segment.file,
            bytes.get(..len).unwrap_or_default(),
            self.write_position.offset,
        ) {
            let error = classify_write_error(source);
            if matches!(error, JournalError::NoSpace { .. }) {
                self.pending_writes = Some(PendingWrites {
                    zero_end_offset: end.offset,
                    bytes_to_rewrite: Vec::new(),
                    stored_superblock: None,
                });
            }
            return Err(error);
        }

        self.write_position = end;
        self.ends_with_idle_mark = flags & format::FLAG_IDLE_MARK != 0;
        self.has_unsynced_group = true;
        Ok(end)
    }

    /// After many small groups in a row, fills the reserved blocks after `end_offset` with zeros.
    /// Without the zeros, the sync of each small group would also write file system metadata.
    fn fill_ahead(&mut self, body_len: usize, end_offset: u64) -> Result<(), JournalError> {
        self.consecutive_small_groups = if body_len < LARGE_GROUP_BYTES {
            self.consecutive_small_groups.saturating_add(1)
        } else {
            0
        };
        if end_offset <= self.current_segment.filled_end_offset
            || self.consecutive_small_groups < SMALL_GROUPS_BEFORE_FILL
        {
            return Ok(());
        }

        let from = end_offset.next_multiple_of(PAGE_BYTES as u64);
        self.current_segment.filled_end_offset =
            self.current_segment.size_bytes.min(from + FILL_AHEAD_BYTES);
        zero_in_pieces(
            &self.current_segment.file,
            from,
            self.current_segment.filled_end_offset,
            PAGE_BYTES,
        )
        .map_err(classify_write_error)
    }

    /// Makes the last group durable. After `Poisoned` the process must exit and never retry.
    pub fn sync(&mut self) -> Result<(), JournalError> {
        self.current_segment
            .file
            .sync_data()
            .map_err(|source| JournalError::Poisoned { source })?;
        self.has_unsynced_group = false;

        if self.is_superblock_stale {
            match self.write_superblock() {
                // The group is still durable. The next sync retries the superblock.
                Err(JournalError::NoSpace { .. }) => {}
                result => {
                    result?;
                    self.is_superblock_stale = false;
                }
            }
        }
        Ok(())
    }

    /// Writes and syncs an idle mark, which is an empty group. The mark proves that the preceding
    /// group was written completely. If recovery finds the preceding group invalid, the cause must
    /// be corruption, not a torn write.
    pub fn append_idle_mark(&mut self) -> Result<Position, JournalError> {
        let end = self.append_with_flags(format::FLAG_IDLE_MARK, [])?;
        self.sync()?;
        Ok(end)
    }

    fn rotate(&mut self) -> Result<(), JournalError> {
        let next_segment = match self.next_segment.take() {
            Some(next_segment) => next_segment,
            None => self.create_next_segment()?,
        };
        self.write_position = Position {
            segment_number: next_segment.number,
            offset: format::SEGMENT_HEADER_BYTES as u64,
            ..self.write_position
        };
        self.current_segment = next_segment;
        self.is_superblock_stale = true;
        Ok(())
    }

    /// Records a checkpoint (the position where replay starts), and removes the segments before it.
    /// All earlier records must be durable elsewhere, such as in the store's LSM tree. An `Io`
    /// error means that only the removal failed.
    ///
    /// A position at or before the current checkpoint is ignored. If only an idle mark follows the
    /// position, the checkpoint is placed after the mark.
    pub fn checkpoint(&mut self, checkpoint: Position) -> Result<(), JournalError> {
        let unneeded_segments = self.record_checkpoint(checkpoint)?;
        self.remove_segments(unneeded_segments)
    }

    /// The first half of [`Log::checkpoint`]. Returns the numbers of the segments that are no
    /// longer needed. After `NoSpace` the previous checkpoint stays in effect. After `Poisoned` the
    /// process must exit.
    pub fn record_checkpoint(&mut self, checkpoint: Position) -> Result<Range<u64>, JournalError> {
        if checkpoint.group_number <= self.superblock.checkpoint.group_number {
            return Ok(0..0);
        }
        assert!(
            checkpoint.group_number <= self.write_position.group_number,
            "nothing can be proven that was not written"
        );

        let is_before_final_idle_mark = self.ends_with_idle_mark
            && checkpoint.group_number + 1 == self.write_position.group_number;
        let checkpoint = if is_before_final_idle_mark {
            self.write_position
        } else {
            checkpoint
        };
        let first_needed_segment = checkpoint.segment_number;
        let previous_checkpoint = std::mem::replace(&mut self.superblock.checkpoint, checkpoint);
        if let Err(error) = self.write_superblock() {
            self.superblock.checkpoint = previous_checkpoint;
            return Err(error);
        }
        Ok(previous_checkpoint.segment_number..first_needed_segment)
    }

    /// The second half of [`Log::checkpoint`]: removes the segments, skipping any that are already
    /// gone.
    pub fn remove_segments(&self, unneeded_segments: Range<u64>) -> Result<(), JournalError> {
        let has_nothing_to_remove = unneeded_segments.is_empty();
        for segment_number in unneeded_segments {
            if let Err(error) = self.disk.remove(&format::segment_name(segment_number))
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(JournalError::io("removing an old segment")(error));
            }
        }

        if !has_nothing_to_remove {
            self.disk
                .sync_dir()
                .map_err(JournalError::io("removing an old segment"))?;
        }
        Ok(())
    }

    /// The numbers of the segments that are needed to reopen the journal.
    pub fn needed_segments(&self) -> RangeInclusive<u64> {
        self.superblock.checkpoint.segment_number..=self.current_segment.number
    }

    /// Records a clean shutdown, so that the next open need not rewrite the last segment. After a
    /// `NoSpace` error, the next open rewrites the segment, as after a crash.
    pub fn close(mut self) -> Result<(), JournalError> {
        self.superblock.is_closed_cleanly = true;
        self.write_superblock()
    }

    fn write_superblock(&mut self) -> Result<(), JournalError> {
        assert!(
            !self.has_unsynced_group,
            "the superblock only speaks of what is durable"
        );
        assert!(
            self.superblock.durable_group < self.write_position.group_number,
            "a durable group stays durable"
        );
        assert!(
            self.superblock.checkpoint.segment_number <= self.current_segment.number,
            "replay starts in a segment that exists"
        );
        self.retry_pending_writes()?;
        self.superblock.sequence += 1;
        self.superblock.durable_group = self.write_position.group_number - 1;
        superblock::write(
            &self.superblock_file,
            &mut self.superblock_slot,
            &self.superblock,
        )
    }
}

/// Classifies a failed write. A write to a full disk damages no stored data, but after any other
/// error the state of the disk is unknown.
pub(super) fn classify_write_error(source: io::Error) -> JournalError {
    if crate::data_dir::is_disk_full(source.kind()) {
        JournalError::NoSpace { source }
    } else {
        JournalError::Poisoned { source }
    }
}
