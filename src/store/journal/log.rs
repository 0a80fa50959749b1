//! The open journal: appends and syncs groups, rotates and purges segments, and updates the
//! superblock. It starts no threads.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::superblock::Superblock;
use crate::journal::{JournalError, Position, Sizes, format, superblock};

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
pub(super) enum Fill {
    /// Zeros are written page by page. Larger pieces make the page cache keep large folios, and
    /// every sync of a small group then writes a whole folio: four times the bytes, as measured.
    Pages,
    /// Zeros are written in larger pieces, for a busy journal whose groups are as large as a folio.
    /// This halves the CPU time per segment, as reusing old segments would.
    Folios,
    /// The blocks are only reserved. For large groups, zeros would double the bytes written to save
    /// little.
    Reserve,
}

const PAGE_BYTES: usize = 4096;
const FOLIO_BYTES: usize = 32 * 1024;

/// A group with a chunk of a file has at least this size.
pub(super) const LARGE_GROUP_BYTES: usize = 64 * 1024;
/// After this many small groups in a row, the reserved blocks ahead of them are filled with zeros.
const SMALL_GROUPS_BEFORE_FILL: u32 = 256;
/// The size of each step in which reserved blocks are filled.
const FILL_AHEAD_BYTES: u64 = 256 * 1024;

/// A cut is zeroed in pieces of this size, so that a large one needs no large buffer.
const ZERO_PIECE_BYTES: usize = 256 * 1024;

/// A new segment is synced in steps of this size, because one large sync would delay the syncs of
/// groups.
const FILL_SYNC_BYTES: u64 = 1024 * 1024;

#[derive(Debug)]
pub struct Log<D: Disk> {
    pub(super) disk: Arc<D>,
    pub(super) sizes: Sizes,
    pub(super) superblock_file: D::File,
    /// The slot to write first. The other one is intact.
    pub(super) superblock_slot: u64,
    pub(super) superblock: Superblock,
    pub(super) current: Segment<D::File>,
    pub(super) next: Option<Segment<D::File>>,
    /// Where the next group goes.
    pub(super) at: Position,
    /// The last group is a mark, or there is no group.
    pub(super) marked: bool,
    /// A group was written and not yet synced.
    pub(super) unsynced: bool,
    /// The superblock has not been written since the last rotation.
    pub(super) rotated: bool,
    /// Writes that failed on a full disk and must precede any other.
    pub(super) pending_writes: Option<PendingWrites>,
    /// Groups since the last large one.
    pub(super) small_groups: u32,
}

/// Writes that wait for disk space. A copy-on-write file system (btrfs, ZFS, a file that a snapshot
/// shares) needs new blocks for each write, even into a segment that was already filled with zeros.
#[derive(Debug)]
pub(super) struct PendingWrites {
    /// The end offset of an unfinished group that must be zeroed.
    pub(super) cut_to: u64,
    /// After an unclean shutdown, the current segment's bytes up to the last group. They may be
    /// only in the page cache.
    pub(super) rewrite: Vec<u8>,
    /// The superblock as recovery read it.
    pub(super) found: Option<superblock::Found>,
}

/// Creates a zero-filled segment, syncs it and renames it to its final name. On most file systems
/// later writes to it need no more space. If filling fails, the partial file is removed.
pub fn prepare<D: Disk>(
    disk: &D,
    tag: u64,
    number: u64,
    size: u64,
) -> io::Result<Segment<D::File>> {
    prepare_with(disk, tag, number, size, Fill::Pages)
}

pub(super) fn prepare_with<D: Disk>(
    disk: &D,
    tag: u64,
    number: u64,
    size: u64,
    method: Fill,
) -> io::Result<Segment<D::File>> {
    let name = format::segment_name(number);
    let temporary = format!("{name}.new");
    let segment = match fill(disk, &temporary, tag, number, size, method) {
        Ok(segment) => segment,
        Err(error) => {
            // Best effort: a leftover is removed at the next open as well.
            let _leftover = disk.remove(&temporary);
            return Err(error);
        }
    };

    disk.rename(&temporary, &name)?;
    disk.sync_dir()?;
    Ok(segment)
}

fn fill<D: Disk>(
    disk: &D,
    name: &str,
    tag: u64,
    number: u64,
    size: u64,
    method: Fill,
) -> io::Result<Segment<D::File>> {
    let piece = if method == Fill::Pages {
        PAGE_BYTES
    } else {
        FOLIO_BYTES
    };

    if disk.list()?.iter().any(|known| known == name) {
        disk.remove(name)?;
    }
    let file = disk.create(name)?;

    let mut first = format::segment_header(tag, number, size);
    first.resize(piece.min(usize::try_from(size).unwrap_or(piece)), 0);
    disk::write_all_at(&file, &first, 0)?;
    let mut at = first.len() as u64;

    // Not every file system can reserve blocks. On a full disk the zeros fail too.
    if method == Fill::Reserve && file.allocate(size).is_ok() {
        file.sync_data()?;
        return Ok(Segment {
            number,
            size,
            filled_to: at,
            file,
        });
    }

    loop {
        let to = size.min(at + FILL_SYNC_BYTES);
        zero_in_pieces(&file, at, to, piece)?;
        file.sync_data()?;
        if to == size {
            return Ok(Segment {
                number,
                size,
                filled_to: size,
                file,
            });
        }
        at = to;
    }
}

pub fn zero<F: DiskFile>(file: &F, from: u64, to: u64) -> io::Result<()> {
    zero_in_pieces(file, from, to, ZERO_PIECE_BYTES)
}

fn zero_in_pieces<F: DiskFile>(file: &F, from: u64, to: u64, piece: usize) -> io::Result<()> {
    let zeros = vec![0; piece];
    let mut at = from;
    while at < to {
        let len = usize::try_from(to - at).unwrap_or(piece).min(piece);
        disk::write_all_at(file, zeros.get(..len).unwrap_or_default(), at)?;
        at += len as u64;
    }
    Ok(())
}

impl<D: Disk> Log<D> {
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Where the next group goes.
    pub fn position(&self) -> Position {
        self.at
    }

    /// Whether the last group still needs a mark after it.
    pub fn wants_mark(&self) -> bool {
        !self.marked
    }

    /// The arguments of [`prepare`] for the next segment, unless it is ready: disk, tag, number and
    /// size.
    pub fn wants_next(&self) -> Option<(Arc<D>, u64, u64, u64)> {
        let arguments = (
            Arc::clone(&self.disk),
            self.superblock.tag,
            self.current.number + 1,
            self.sizes.segment,
        );
        self.next.is_none().then_some(arguments)
    }

    /// Whether a group with this body fits into the current segment.
    pub fn fits(&self, body_len: usize) -> bool {
        self.at.offset + format::group_bytes(body_len) as u64 <= self.current.size
    }

    /// The size of the largest record that fits into an empty segment.
    pub fn record_bytes_max(&self) -> usize {
        let segment = usize::try_from(self.sizes.segment).unwrap_or(usize::MAX);
        segment.saturating_sub(
            format::SEGMENT_HEADER_BYTES + format::group_bytes(format::record_bytes(format::ALIGN)),
        )
    }

    /// Ensures that a group with this body can be written, in the current segment or the next.
    /// Fails like [`Log::append`].
    pub fn make_room(&mut self, body_len: usize) -> Result<(), JournalError> {
        self.retry_pending_writes()?;
        if self.fits(body_len) {
            // Overwrite zeros with zeros, because only a write shows whether the file system has
            // free blocks.
            let end = self.at.offset + format::group_bytes(body_len) as u64;
            return zero(&self.current.file, self.at.offset, end).map_err(classify_write_error);
        }
        if self.next.is_none() {
            self.next = Some(self.make_next()?);
        }
        Ok(())
    }

    /// Retries the writes in `pending_writes`. They stay there after `NoSpace`. After `Poisoned`
    /// the process must exit.
    pub(super) fn retry_pending_writes(&mut self) -> Result<(), JournalError> {
        let Some(pending_writes) = &self.pending_writes else {
            return Ok(());
        };

        let file = &self.current.file;
        zero(file, self.at.offset, pending_writes.cut_to)
            .and_then(|()| disk::write_all_at(file, &pending_writes.rewrite, 0))
            .map_err(classify_write_error)?;
        file.sync_data()
            .map_err(|source| JournalError::Poisoned { source })?;

        if let Some(found) = &pending_writes.found {
            superblock::renew(&self.superblock_file, found, &self.superblock)?;
        }
        self.pending_writes = None;
        Ok(())
    }

    fn make_next(&self) -> Result<Segment<D::File>, JournalError> {
        prepare(
            &*self.disk,
            self.superblock.tag,
            self.current.number + 1,
            self.sizes.segment,
        )
        .map_err(|source| JournalError::NoSpace { source })
    }

    pub fn set_next(&mut self, segment: Segment<D::File>) {
        assert_eq!(
            segment.number,
            self.current.number + 1,
            "segments are numbered without a gap"
        );
        self.next = Some(segment);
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
            !self.unsynced,
            "one group in flight: the one before must be synced first"
        );

        self.retry_pending_writes()?;
        let body: usize = records
            .clone()
            .into_iter()
            .map(|record| format::record_bytes(record.len()))
            .sum();

        if !self.fits(body) {
            self.rotate()?;
        }

        let (bytes, end) = format::encode_group(self.superblock.tag, self.at, flags, records);
        assert_eq!(
            end.group,
            self.at.group + 1,
            "groups are numbered without a gap"
        );
        assert_eq!(
            end.segment, self.current.number,
            "a position names the segment that holds its group"
        );
        assert!(
            end.offset <= self.current.size,
            "a group fits into an empty segment"
        );
        self.fill_ahead(body, end.offset)?;

        // Skip trailing zeros, which are already on disk. A partial write then always lacks a
        // nonzero byte and fails its checksum, so recovery cannot take it for complete.
        let len = format::written_len(&bytes);
        if let Err(source) = disk::write_all_at(
            &self.current.file,
            bytes.get(..len).unwrap_or_default(),
            self.at.offset,
        ) {
            let error = classify_write_error(source);
            if matches!(error, JournalError::NoSpace { .. }) {
                self.pending_writes = Some(PendingWrites {
                    cut_to: end.offset,
                    rewrite: Vec::new(),
                    found: None,
                });
            }
            return Err(error);
        }

        self.at = end;
        self.marked = flags & format::FLAG_MARK != 0;
        self.unsynced = true;
        Ok(end)
    }

    /// Keeps the syncs of small groups cheap in a segment that was reserved for large ones.
    fn fill_ahead(&mut self, body_len: usize, end: u64) -> Result<(), JournalError> {
        self.small_groups = if body_len < LARGE_GROUP_BYTES {
            self.small_groups.saturating_add(1)
        } else {
            0
        };
        if end <= self.current.filled_to || self.small_groups < SMALL_GROUPS_BEFORE_FILL {
            return Ok(());
        }

        let from = end.next_multiple_of(PAGE_BYTES as u64);
        self.current.filled_to = self.current.size.min(from + FILL_AHEAD_BYTES);
        zero_in_pieces(&self.current.file, from, self.current.filled_to, PAGE_BYTES)
            .map_err(classify_write_error)
    }

    /// Makes the last group durable. After `Poisoned` the process must exit and never retry.
    pub fn sync(&mut self) -> Result<(), JournalError> {
        self.current
            .file
            .sync_data()
            .map_err(|source| JournalError::Poisoned { source })?;
        self.unsynced = false;

        if self.rotated {
            match self.write_superblock() {
                // The group is still durable. The next sync retries the superblock.
                Err(JournalError::NoSpace { .. }) => {}
                written => {
                    written?;
                    self.rotated = false;
                }
            }
        }
        Ok(())
    }

    /// Writes and syncs a mark after the last group, so that recovery can tell damage to that group
    /// from an unfinished write.
    pub fn mark(&mut self) -> Result<Position, JournalError> {
        let end = self.append_flagged(format::FLAG_MARK, [])?;
        self.sync()?;
        Ok(end)
    }

    fn rotate(&mut self) -> Result<(), JournalError> {
        let next = match self.next.take() {
            Some(next) => next,
            None => self.make_next()?,
        };
        self.at = Position {
            segment: next.number,
            offset: format::SEGMENT_HEADER_BYTES as u64,
            ..self.at
        };
        self.current = next;
        self.rotated = true;
        Ok(())
    }

    /// Records that everything before `proven` is durable elsewhere, and removes the segments
    /// before it. Ignores a position below the current checkpoint. If only a mark follows, the
    /// checkpoint covers it too. `Io` means that only the removal failed.
    pub fn prove(&mut self, proven: Position) -> Result<(), JournalError> {
        let unneeded = self.note_proven(proven)?;
        self.purge(unneeded)
    }

    /// The first half of [`Log::prove`]. Returns the segments that the next open no longer needs.
    /// After `NoSpace` nothing was recorded. After `Poisoned` the process must exit.
    pub fn note_proven(&mut self, proven: Position) -> Result<Range<u64>, JournalError> {
        if proven.group <= self.superblock.proven.group {
            return Ok(0..0);
        }
        assert!(
            proven.group <= self.at.group,
            "nothing can be proven that was not written"
        );

        let only_a_mark_follows = self.marked && proven.group + 1 == self.at.group;
        let proven = if only_a_mark_follows { self.at } else { proven };
        let first_kept = proven.segment;
        let before = std::mem::replace(&mut self.superblock.proven, proven);
        if let Err(error) = self.write_superblock() {
            self.superblock.proven = before;
            return Err(error);
        }
        Ok(before.segment..first_kept)
    }

    /// The second half of [`Log::prove`]: removes the segments, skipping any that are already gone.
    pub fn purge(&self, unneeded: Range<u64>) -> Result<(), JournalError> {
        let is_empty = unneeded.is_empty();
        for number in unneeded {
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
    pub fn needed(&self) -> RangeInclusive<u64> {
        self.superblock.proven.segment..=self.current.number
    }

    /// Records a clean shutdown, so that the next open can be strict and fast. After `NoSpace` the
    /// next open takes the slow path.
    pub fn close(mut self) -> Result<(), JournalError> {
        self.superblock.clean = true;
        self.write_superblock()
    }

    fn write_superblock(&mut self) -> Result<(), JournalError> {
        assert!(
            !self.unsynced,
            "the superblock only speaks of what is durable"
        );
        assert!(
            self.superblock.durable_group < self.at.group,
            "a durable group stays durable"
        );
        assert!(
            self.superblock.proven.segment <= self.current.number,
            "replay starts in a segment that exists"
        );
        self.retry_pending_writes()?;
        self.superblock.sequence += 1;
        self.superblock.durable_group = self.at.group - 1;
        superblock::write(
            &self.superblock_file,
            &mut self.superblock_slot,
            &self.superblock,
        )
    }
}

/// Classifies a failed write. A write to a full disk changes nothing that matters, but after any
/// other error the state of the disk is unknown.
pub(super) fn classify_write_error(source: io::Error) -> JournalError {
    if crate::data_dir::is_disk_full(source.kind()) {
        JournalError::NoSpace { source }
    } else {
        JournalError::Poisoned { source }
    }
}
