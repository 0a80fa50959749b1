//! An open journal (write-ahead log). It appends and syncs groups (batches of records), starts and
//! removes segment files, and updates the superblock, which records where replay starts. It starts
//! no threads.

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
    pub size: u64,
    /// The offset up to which the file was written. Later bytes are only reserved, so the first
    /// sync of each block there also writes the file system's metadata.
    pub filled_to: u64,
    pub file: F,
}

/// How a new segment gets its zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillMethod {
    /// Zeros are written page by page. Larger writes make Linux cache the file in large folios
    /// (runs of pages), and every sync of a small group then writes a whole folio. We measured four
    /// times as many bytes written.
    Pages,
    /// Zeros are written in larger pieces, for a busy journal whose groups are as large as a folio.
    /// This halves the CPU time to create a segment. Reusing old segment files would save no more.
    Folios,
    /// The blocks are only reserved. For large groups, zeros would double the bytes written for
    /// little gain.
    Reserve,
}

const PAGE_BYTES: usize = 4096;
const FOLIO_BYTES: usize = 32 * 1024;

/// A group of at least this size counts as large. Every group that holds a chunk of an uploaded
/// file is large.
pub(super) const LARGE_GROUP_BYTES: usize = 64 * 1024;
/// After this many small groups in a row, the reserved blocks ahead of them are filled with zeros.
const SMALL_GROUPS_BEFORE_FILL: u32 = 256;
/// The size of each step in which reserved blocks are filled.
const FILL_AHEAD_BYTES: u64 = 256 * 1024;

/// An unfinished group is zeroed in pieces of this size, so that a large group needs no large
/// buffer.
const ZERO_PIECE_BYTES: usize = 256 * 1024;

/// A new segment is synced in steps of this size, because one large sync would delay the syncs of
/// groups.
const FILL_SYNC_BYTES: u64 = 1024 * 1024;

#[derive(Debug)]
pub struct Log<D: Disk> {
    pub(super) disk: Arc<D>,
    pub(super) sizes: SegmentSizes,
    pub(super) superblock_file: D::File,
    /// Which of the superblock's two copies to write first, 0 or 1. The other copy is intact.
    pub(super) superblock_slot: u64,
    pub(super) superblock: Superblock,
    pub(super) current_segment: Segment<D::File>,
    pub(super) next_segment: Option<Segment<D::File>>,
    /// Where the next group goes.
    pub(super) write_position: Position,
    /// Whether the last group is an idle mark (an empty group, see [`Log::append_idle_mark`]), or there
    /// is no group.
    pub(super) ends_with_idle_mark: bool,
    /// A group was written and not yet synced.
    pub(super) has_unsynced_group: bool,
    /// The superblock has not been written since the last rotation.
    pub(super) is_superblock_stale: bool,
    /// Repairs of the current segment that must be written before anything else. They stay here
    /// while the disk is full.
    pub(super) pending_writes: Option<PendingWrites>,
    /// The number of groups since the last large group.
    pub(super) consecutive_small_groups: u32,
}

/// Writes that must wait while the disk is full, although they only overwrite bytes. A
/// copy-on-write file system (btrfs, ZFS, a file that a snapshot shares) needs new blocks for each
/// write, even into a segment that was already filled with zeros.
#[derive(Debug)]
pub(super) struct PendingWrites {
    /// The end offset of an unfinished group that must be zeroed.
    pub(super) zero_until: u64,
    /// After an unclean shutdown, the current segment's bytes up to the end of the last group. They
    /// are written again, because they may be only in the page cache.
    pub(super) bytes_to_rewrite: Vec<u8>,
    /// The superblock as recovery read it.
    pub(super) stored_superblock: Option<superblock::StoredSuperblock>,
}

/// Creates a zero-filled segment, syncs it and renames it to its final name. `tag` is the journal's
/// random id. On most file systems later writes to it need no more space. If filling fails, the
/// partial file is removed.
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
    method: FillMethod,
) -> io::Result<Segment<D::File>> {
    let name = format::segment_name(number);
    let temporary_name = format!("{name}.new");
    let segment = match create_filled_segment(disk, &temporary_name, tag, number, size, method) {
        Ok(segment) => segment,
        Err(error) => {
            // Best effort: a leftover is removed at the next open as well.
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
    size: u64,
    method: FillMethod,
) -> io::Result<Segment<D::File>> {
    let piece_bytes = if method == FillMethod::Pages {
        PAGE_BYTES
    } else {
        FOLIO_BYTES
    };

    if disk.list()?.iter().any(|existing| existing == name) {
        disk.remove(name)?;
    }
    let file = disk.create(name)?;

    let mut first_piece = format::encode_segment_header(tag, number, size);
    first_piece.resize(
        piece_bytes.min(usize::try_from(size).unwrap_or(piece_bytes)),
        0,
    );
    disk::write_all_at(&file, &first_piece, 0)?;
    let mut offset = first_piece.len() as u64;

    // If reserving fails, fall back to zeros: not every file system can reserve blocks. If the disk
    // is full, writing the zeros reports that.
    if method == FillMethod::Reserve && file.allocate(size).is_ok() {
        file.sync_data()?;
        return Ok(Segment {
            number,
            size,
            filled_to: offset,
            file,
        });
    }

    loop {
        let to = size.min(offset + FILL_SYNC_BYTES);
        zero_in_pieces(&file, offset, to, piece_bytes)?;
        file.sync_data()?;
        if to == size {
            return Ok(Segment {
                number,
                size,
                filled_to: size,
                file,
            });
        }
        offset = to;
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

    /// The arguments of [`prepare_segment`] for the next segment: disk, tag, number and size. `None` if
    /// that segment is already prepared.
    pub fn next_segment_to_prepare(&self) -> Option<(Arc<D>, u64, u64, u64)> {
        let arguments = (
            Arc::clone(&self.disk),
            self.superblock.tag,
            self.current_segment.number + 1,
            self.sizes.later_bytes,
        );
        self.next_segment.is_none().then_some(arguments)
    }

    /// Whether a group with a body of `body_len` bytes fits into the current segment.
    pub fn fits(&self, body_len: usize) -> bool {
        self.write_position.offset + format::group_bytes(body_len) as u64
            <= self.current_segment.size
    }

    /// The size of the largest record that fits into an empty segment.
    pub fn record_bytes_max(&self) -> usize {
        let segment_bytes = usize::try_from(self.sizes.later_bytes).unwrap_or(usize::MAX);
        segment_bytes.saturating_sub(
            format::SEGMENT_HEADER_BYTES
                + format::group_bytes(format::record_bytes(format::GROUP_ALIGN)),
        )
    }

    /// Ensures that a group with a body of `body_len` bytes can be written, in the current segment
    /// or the next. Fails like [`Log::append`].
    pub fn make_room(&mut self, body_len: usize) -> Result<(), JournalError> {
        self.retry_pending_writes()?;
        if self.fits(body_len) {
            // Overwrite zeros with zeros, because only a write shows whether the file system has
            // free blocks.
            let end = self.write_position.offset + format::group_bytes(body_len) as u64;
            return write_zeros(&self.current_segment.file, self.write_position.offset, end)
                .map_err(classify_write_error);
        }
        if self.next_segment.is_none() {
            self.next_segment = Some(self.create_next_segment()?);
        }
        Ok(())
    }

    /// Retries the writes in `pending_writes`. They stay there after `NoSpace`. After `Poisoned`
    /// the process must exit.
    pub(super) fn retry_pending_writes(&mut self) -> Result<(), JournalError> {
        let Some(pending_writes) = &self.pending_writes else {
            return Ok(());
        };

        let file = &self.current_segment.file;
        write_zeros(file, self.write_position.offset, pending_writes.zero_until)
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
            self.sizes.later_bytes,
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

    /// Writes a group, rotating first if it does not fit, and returns the position after it. It is
    /// durable only after [`Log::sync`]. After `NoSpace`, recovery will not find the group. After
    /// `Poisoned` the process must exit.
    pub fn append<'a>(
        &mut self,
        records: impl IntoIterator<Item = &'a [u8]> + Clone,
    ) -> Result<Position, JournalError> {
        self.append_flagged(0, records)
    }

    fn append_flagged<'a>(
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

        if !self.fits(body_len) {
            self.rotate()?;
        }

        let (bytes, end) =
            format::encode_group(self.superblock.tag, self.write_position, flags, records);
        assert_eq!(
            end.group,
            self.write_position.group + 1,
            "groups are numbered without a gap"
        );
        assert_eq!(
            end.segment, self.current_segment.number,
            "a position names the segment that holds its group"
        );
        assert!(
            end.offset <= self.current_segment.size,
            "a group fits into an empty segment"
        );
        self.fill_ahead(body_len, end.offset)?;

        // Skip the group's trailing zeros, because the segment is already zero-filled. A partial
        // write then always lacks a nonzero byte and fails its checksum, so recovery cannot mistake
        // it for a complete group.
        let len = format::written_len(&bytes);
        if let Err(source) = disk::write_all_at(
            &self.current_segment.file,
            bytes.get(..len).unwrap_or_default(),
            self.write_position.offset,
        ) {
            let error = classify_write_error(source);
            if matches!(error, JournalError::NoSpace { .. }) {
                self.pending_writes = Some(PendingWrites {
                    zero_until: end.offset,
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

    /// Fills the blocks after offset `end` with zeros once groups have become small. Otherwise, in
    /// a segment whose blocks were only reserved, each small sync would also write file system
    /// metadata.
    fn fill_ahead(&mut self, body_len: usize, end: u64) -> Result<(), JournalError> {
        self.consecutive_small_groups = if body_len < LARGE_GROUP_BYTES {
            self.consecutive_small_groups.saturating_add(1)
        } else {
            0
        };
        if end <= self.current_segment.filled_to
            || self.consecutive_small_groups < SMALL_GROUPS_BEFORE_FILL
        {
            return Ok(());
        }

        let from = end.next_multiple_of(PAGE_BYTES as u64);
        self.current_segment.filled_to = self.current_segment.size.min(from + FILL_AHEAD_BYTES);
        zero_in_pieces(
            &self.current_segment.file,
            from,
            self.current_segment.filled_to,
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

    /// Writes and syncs an idle mark, which is an empty group. It lets recovery tell damage to the
    /// preceding group from an unfinished write.
    pub fn append_idle_mark(&mut self) -> Result<Position, JournalError> {
        let end = self.append_flagged(format::FLAG_IDLE_MARK, [])?;
        self.sync()?;
        Ok(end)
    }

    fn rotate(&mut self) -> Result<(), JournalError> {
        let next = match self.next_segment.take() {
            Some(next) => next,
            None => self.create_next_segment()?,
        };
        self.write_position = Position {
            segment: next.number,
            offset: format::SEGMENT_HEADER_BYTES as u64,
            ..self.write_position
        };
        self.current_segment = next;
        self.is_superblock_stale = true;
        Ok(())
    }

    /// Records a checkpoint: everything before `checkpoint` is durable elsewhere, such as in the
    /// index, and needs no replay. Removes the segments before it. Ignores a position below the
    /// current checkpoint. If only an idle mark follows, the checkpoint covers the mark too. `Io`
    /// means that only the removal failed.
    pub fn checkpoint(&mut self, checkpoint: Position) -> Result<(), JournalError> {
        let unneeded_segments = self.record_checkpoint(checkpoint)?;
        self.remove_segments(unneeded_segments)
    }

    /// The first half of [`Log::checkpoint`]. Returns the segments that the next open no longer
    /// needs. After `NoSpace` nothing was recorded. After `Poisoned` the process must exit.
    pub fn record_checkpoint(&mut self, checkpoint: Position) -> Result<Range<u64>, JournalError> {
        if checkpoint.group <= self.superblock.checkpoint.group {
            return Ok(0..0);
        }
        assert!(
            checkpoint.group <= self.write_position.group,
            "nothing can be proven that was not written"
        );

        let only_a_mark_follows =
            self.ends_with_idle_mark && checkpoint.group + 1 == self.write_position.group;
        let checkpoint = if only_a_mark_follows {
            self.write_position
        } else {
            checkpoint
        };
        let first_needed_segment = checkpoint.segment;
        let previous_checkpoint = std::mem::replace(&mut self.superblock.checkpoint, checkpoint);
        if let Err(error) = self.write_superblock() {
            self.superblock.checkpoint = previous_checkpoint;
            return Err(error);
        }
        Ok(previous_checkpoint.segment..first_needed_segment)
    }

    /// The second half of [`Log::checkpoint`]: removes the segments, skipping any that are already
    /// gone.
    pub fn remove_segments(&self, unneeded_segments: Range<u64>) -> Result<(), JournalError> {
        let is_empty = unneeded_segments.is_empty();
        for number in unneeded_segments {
            if let Err(error) = self.disk.remove(&format::segment_name(number))
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(JournalError::io("removing an old segment")(error));
            }
        }

        if !is_empty {
            self.disk
                .sync_dir()
                .map_err(JournalError::io("removing an old segment"))?;
        }
        Ok(())
    }

    /// The segments that the next open needs.
    pub fn needed_segments(&self) -> RangeInclusive<u64> {
        self.superblock.checkpoint.segment..=self.current_segment.number
    }

    /// Records a clean shutdown, so that the next open need not rewrite the last segment. After
    /// `NoSpace` the next open rewrites it, as after a crash.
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
            self.superblock.durable_group < self.write_position.group,
            "a durable group stays durable"
        );
        assert!(
            self.superblock.checkpoint.segment <= self.current_segment.number,
            "replay starts in a segment that exists"
        );
        self.retry_pending_writes()?;
        self.superblock.sequence += 1;
        self.superblock.durable_group = self.write_position.group - 1;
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
