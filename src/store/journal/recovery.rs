//! Opens a journal (write-ahead log) from its files, or rejects them as corrupt. Segment files hold
//! commit groups: batches of records that were synced together. The superblock file holds the
//! checkpoint, where replay starts.
//!
//! A group is written only after its predecessor is durable. So an invalid group in the middle of
//! the journal is corruption. An invalid last group is treated as a torn (unfinished) write, which
//! recovery truncates and reports.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::log::{Log, PendingWrites, Segment};
use crate::journal::superblock::Superblock;
use crate::journal::{
    JournalError, Position, RecoveryReport, SegmentSizes, TruncatedGroup, format, log, superblock,
};
use ringfort_base::id::{ClusterId, NodeId};

/// The identity of a new journal.
#[derive(Debug, Clone, Copy)]
pub struct JournalIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Starts at 0, and rises each time a repair or a disaster recovery replaces the journal.
    pub generation: u64,
    /// The journal's random id. Every segment and group carries it.
    pub journal_id: u64,
}

/// Called for each replayed group, with its records and its end position.
pub type ReplayFn<'a> = dyn FnMut(&[&[u8]], Position) -> Result<(), JournalError> + 'a;

/// Opens a journal and passes each group after the checkpoint to `replay`. If the directory has no
/// journal, creates one with `identity`, or fails with `Corrupt` if `identity` is `None`. A
/// `Corrupt` error leaves the journal unchanged.
pub fn open<D: Disk>(
    disk: Arc<D>,
    sizes: SegmentSizes,
    identity: Option<JournalIdentity>,
    replay: &mut ReplayFn<'_>,
) -> Result<(Log<D>, RecoveryReport), JournalError> {
    let file_names = remove_unfinished_files(&*disk)?;
    if !file_names.iter().any(|name| name == superblock::FILE_NAME) {
        let identity = identity
            .ok_or_else(|| JournalError::corrupt(superblock::FILE_NAME, "it is missing"))?;
        return Ok((
            create(disk, sizes, identity, &file_names)?,
            RecoveryReport::default(),
        ));
    }

    // The previous process may have been killed between a rename and the sync of the directory.
    // Sync it now, so that a power cut cannot undo that rename.
    disk.sync_dir()
        .map_err(JournalError::io("syncing the journal's directory"))?;

    let superblock_file = disk
        .open(superblock::FILE_NAME)
        .map_err(JournalError::io("opening the superblock"))?;
    let stored_superblock = superblock::read(&superblock_file)?;
    let superblock = stored_superblock.superblock;
    let mut report = RecoveryReport {
        repairs: stored_superblock.repair_message.iter().cloned().collect(),
        ..RecoveryReport::default()
    };

    let segment_numbers: BTreeSet<u64> = file_names
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();
    let mut scan = SegmentScan {
        disk: &*disk,
        superblock,
        segment_numbers,
        report: &mut report,
    };
    let ScanEnd {
        position: write_position,
        ends_with_idle_mark,
        file: segment_file,
        bytes,
    } = scan.run(replay)?;

    let updated_superblock = Superblock {
        sequence: superblock.sequence + 1,
        durable_group: write_position.group_number - 1,
        is_closed_cleanly: false,
        ..superblock
    };
    let segment_size = bytes.len() as u64;
    let pending_writes = PendingWrites {
        stored_superblock: Some(stored_superblock),
        ..scan.plan_truncation(write_position, bytes)
    };

    let mut log = Log {
        disk: Arc::clone(&disk),
        sizes,
        superblock_file,
        superblock_slot: 0,
        superblock: updated_superblock,
        current_segment: Segment {
            number: write_position.segment_number,
            size_bytes: segment_size,
            filled_end_offset: segment_size,
            file: segment_file,
        },
        next_segment: scan.reuse_spare_segment(write_position.segment_number + 1)?,
        write_position,
        ends_with_idle_mark,
        has_unsynced_group: false,
        is_superblock_stale: false,
        pending_writes: Some(pending_writes),
        consecutive_small_groups: 0,
    };

    match log.retry_pending_writes() {
        // Remove old segments only after the superblock is rewritten. Its file holds two copies,
        // and the older copy's checkpoint may still point into an old segment.
        Ok(()) => scan.remove_segments_before(superblock.checkpoint.segment_number)?,
        Err(JournalError::NoSpace { source }) => {
            tracing::warn!(%source, "the journal is only read until there is room on its disk");
            // There is no space to rewrite the segment, so only sync what a killed process left in
            // the page cache. Pages whose earlier sync failed stay at risk until the rewrite,
            // because the kernel does not write them again.
            log.current_segment
                .file
                .sync_data()
                .map_err(JournalError::io("syncing the last segment"))?;
        }
        Err(error) => return Err(error),
    }
    Ok((log, report))
}

/// A read-only [`open`]: replays the journal from the checkpoint, and checks that no groups are
/// missing at its end.
pub fn replay_read_only<D: Disk>(
    disk: &D,
    replay: &mut ReplayFn<'_>,
) -> Result<(Superblock, RecoveryReport), JournalError> {
    let file_names = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?;
    let file = disk
        .open(superblock::FILE_NAME)
        .map_err(|error| JournalError::corrupt(superblock::FILE_NAME, error.to_string()))?;
    let superblock::StoredSuperblock {
        superblock,
        repair_message,
        ..
    } = superblock::read(&file)?;

    let mut report = RecoveryReport {
        repairs: repair_message.into_iter().collect(),
        ..RecoveryReport::default()
    };
    let segment_numbers = file_names
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();

    SegmentScan {
        disk,
        superblock,
        segment_numbers,
        report: &mut report,
    }
    .run(replay)?;
    Ok((superblock, report))
}

/// The superblock of the journal in a directory, or `None` if there is no journal. Changes nothing.
pub fn read_superblock<D: Disk>(disk: &D) -> Result<Option<Superblock>, JournalError> {
    let file_names = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?;
    if !file_names.iter().any(|name| name == superblock::FILE_NAME) {
        return Ok(None);
    }

    let file = disk
        .open(superblock::FILE_NAME)
        .map_err(JournalError::io("opening the superblock"))?;
    Ok(Some(superblock::read(&file)?.superblock))
}

/// The owner of the journal in a directory, or `None` if there is no journal. Changes nothing.
pub fn read_owner<D: Disk>(disk: &D) -> Result<Option<(ClusterId, NodeId)>, JournalError> {
    Ok(read_superblock(disk)?.map(|superblock| (superblock.cluster, superblock.node)))
}

/// Removes files whose creation was interrupted, and returns the remaining names.
fn remove_unfinished_files<D: Disk>(disk: &D) -> Result<Vec<String>, JournalError> {
    let (leftovers, file_names): (Vec<_>, Vec<_>) = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?
        .into_iter()
        .partition(|name| name.ends_with(".new"));

    for name in leftovers {
        disk.remove(&name)
            .map_err(JournalError::io("removing an unfinished file"))?;
    }
    Ok(file_names)
}

/// Creates the first segment, then the superblock. No record is acked before the superblock exists,
/// so an interrupted attempt leaves at most an empty segment 1. This function removes that segment,
/// and fails with `Corrupt` if it finds any other file.
fn create<D: Disk>(
    disk: Arc<D>,
    sizes: SegmentSizes,
    identity: JournalIdentity,
    file_names: &[String],
) -> Result<Log<D>, JournalError> {
    for name in file_names {
        let number = format::parse_segment_name(name);
        if number != Some(1) || !is_unused_segment(&*disk, name)? {
            return Err(JournalError::corrupt(
                superblock::FILE_NAME,
                "it is missing, though segments are there",
            ));
        }
        disk.remove(name)
            .map_err(JournalError::io("removing an unfinished segment"))?;
    }

    create_with_first_group(disk, sizes, identity, 1)
}

/// Creates a journal in an empty directory. Its groups are numbered from `first_group`.
pub fn create_with_first_group<D: Disk>(
    disk: Arc<D>,
    sizes: SegmentSizes,
    identity: JournalIdentity,
    first_group: u64,
) -> Result<Log<D>, JournalError> {
    let to_no_space_error = |source| JournalError::NoSpace { source };
    let first_segment =
        log::prepare_segment(&*disk, identity.journal_id, 1, sizes.first_segment_bytes)
            .map_err(to_no_space_error)?;

    let initial_chain_hash = ringfort_base::checksum::sha256_16(&[
        b"ringfort journal",
        &identity.journal_id.to_le_bytes(),
    ]);
    let start = Position {
        segment_number: 1,
        offset: format::SEGMENT_HEADER_BYTES as u64,
        group_number: first_group,
        chain_hash: initial_chain_hash,
    };

    let superblock = Superblock {
        sequence: 1,
        cluster: identity.cluster,
        node: identity.node,
        generation: identity.generation,
        tag: identity.journal_id,
        checkpoint: start,
        durable_group: first_group - 1,
        is_closed_cleanly: false,
    };

    let superblock_file = superblock::create(&*disk, &superblock)?;
    Ok(Log {
        disk,
        sizes,
        superblock_file,
        superblock_slot: 0,
        superblock,
        current_segment: first_segment,
        next_segment: None,
        write_position: start,
        ends_with_idle_mark: true,
        has_unsynced_group: false,
        is_superblock_stale: false,
        pending_writes: None,
        consecutive_small_groups: 0,
    })
}

fn is_unused_segment<D: Disk>(disk: &D, name: &str) -> Result<bool, JournalError> {
    let (_, bytes) = read_segment(disk, name)?;
    Ok(is_zero_from(&bytes, format::SEGMENT_HEADER_BYTES as u64))
}

fn read_segment<D: Disk>(disk: &D, name: &str) -> Result<(D::File, Vec<u8>), JournalError> {
    let to_journal_error = || JournalError::io("reading a segment");
    let file = disk.open(name).map_err(to_journal_error())?;
    let len = usize::try_from(file.size().map_err(to_journal_error())?).unwrap_or(usize::MAX);
    let bytes = disk::read_exact_at(&file, 0, len).map_err(to_journal_error())?;
    Ok((file, bytes))
}

/// Reads the segments from the checkpoint onward.
struct SegmentScan<'a, D: Disk> {
    disk: &'a D,
    superblock: Superblock,
    segment_numbers: BTreeSet<u64>,
    report: &'a mut RecoveryReport,
}

/// Where a scan ended.
struct ScanEnd<F> {
    position: Position,
    /// Whether the last replayed group is an idle mark: an empty group whose presence proves that
    /// the preceding group was written completely. Also true if no group was replayed.
    ends_with_idle_mark: bool,
    file: F,
    /// The last segment's bytes.
    bytes: Vec<u8>,
}

impl<D: Disk> SegmentScan<'_, D> {
    /// Replays every group from the checkpoint onward, then calls [`Self::check_end`].
    fn run(&mut self, replay: &mut ReplayFn<'_>) -> Result<ScanEnd<D::File>, JournalError> {
        let mut position = self.superblock.checkpoint;
        let mut ends_with_idle_mark = true;
        loop {
            let name = format::segment_name(position.segment_number);
            if !self.segment_numbers.contains(&position.segment_number) {
                return Err(JournalError::corrupt(name, "it is missing"));
            }
            let (file, bytes) = read_segment(self.disk, &name)?;
            self.check_segment_header(&name, position.segment_number, &bytes)?;

            while let Some(group) = self.expected_group(&bytes, position) {
                let group_end = Position {
                    offset: position.offset + group.encoded_len as u64,
                    group_number: position.group_number + 1,
                    chain_hash: group.next_chain_hash,
                    segment_number: position.segment_number,
                };
                replay(&group.records, group_end)?;
                ends_with_idle_mark = group.header.flags & format::FLAG_IDLE_MARK != 0;
                self.report.replayed_groups += 1;
                self.report.replayed_records += group.records.len() as u64;
                position = group_end;
            }

            let next_segment_start = Position {
                segment_number: position.segment_number + 1,
                offset: format::SEGMENT_HEADER_BYTES as u64,
                ..position
            };
            if self.was_in_use(next_segment_start.segment_number)? {
                if is_zero_from(&bytes, position.offset) {
                    position = next_segment_start;
                    continue;
                }
                if self.has_expected_group_at(next_segment_start)? {
                    self.report.repairs.push(format!(
                        "{name} has stray bytes behind its last group; none is missing"
                    ));
                    position = next_segment_start;
                    continue;
                }
            }

            self.check_end(&name, &bytes, position)?;
            self.report.last_group = position.group_number - 1;
            return Ok(ScanEnd {
                position,
                ends_with_idle_mark,
                file,
                bytes,
            });
        }
    }

    fn check_segment_header(
        &self,
        segment_file_name: &str,
        number: u64,
        bytes: &[u8],
    ) -> Result<(), JournalError> {
        let header = format::encode_segment_header(self.superblock.tag, number, bytes.len() as u64);
        if bytes.starts_with(&header) {
            Ok(())
        } else {
            Err(JournalError::corrupt(
                segment_file_name,
                "its header does not fit its name, length or journal",
            ))
        }
    }

    /// The group at `position`, if it is intact and has the expected number and chain hash (the
    /// hash over all earlier groups).
    fn expected_group<'b>(&self, bytes: &'b [u8], position: Position) -> Option<format::Group<'b>> {
        let rest = bytes.get(usize::try_from(position.offset).ok()?..)?;
        let group = format::decode_group(self.superblock.tag, rest)?;
        (group.header.group_number == position.group_number
            && group.header.chain_hash == position.chain_hash)
            .then_some(group)
    }

    /// Whether a segment exists and is not a preallocated spare. Only the last segment can be a
    /// spare. An empty segment before it was in use: a recovery truncated its first group.
    fn was_in_use(&self, number: u64) -> Result<bool, JournalError> {
        if !self.segment_numbers.contains(&number) {
            return Ok(false);
        }
        Ok(self.segment_numbers.contains(&(number + 1))
            || !is_unused_segment(self.disk, &format::segment_name(number))?)
    }

    /// Whether the expected group is at `position`, the start of a segment. If so, no group is
    /// missing between the previous segment and this one.
    fn has_expected_group_at(&self, position: Position) -> Result<bool, JournalError> {
        let (_, bytes) = read_segment(self.disk, &format::segment_name(position.segment_number))?;
        Ok(self.expected_group(&bytes, position).is_some())
    }

    /// Checks that the journal may end at `position`, where no valid group was found. An unfinished
    /// write is accepted. Any sign of lost groups fails with `Corrupt`.
    fn check_end(
        &self,
        segment_file_name: &str,
        bytes: &[u8],
        position: Position,
    ) -> Result<(), JournalError> {
        let location = format!("{segment_file_name} at byte {}", position.offset);
        let end_offset = usize::try_from(position.offset).unwrap_or(usize::MAX);
        let mut later_groups = group_headers(self.superblock.tag, bytes, end_offset)
            .filter(|(_, header)| header.group_number > position.group_number);
        if let Some((offset, header)) = later_groups.next() {
            let reason = format!(
                "group {} is bad, but group {} follows at byte {offset}",
                position.group_number, header.group_number
            );
            return Err(JournalError::corrupt(location, reason));
        }

        for number in self.segment_numbers.range(position.segment_number + 1..) {
            let (_, bytes) = read_segment(self.disk, &format::segment_name(*number))?;
            let is_beyond_spare = *number > position.segment_number + 1;
            if is_beyond_spare
                || group_headers(self.superblock.tag, &bytes, 0)
                    .any(|(_, header)| header.group_number >= position.group_number)
            {
                let reason = format!(
                    "group {} is bad or missing, but segment {number} follows",
                    position.group_number
                );
                return Err(JournalError::corrupt(location, reason));
            }
        }

        if position.group_number <= self.superblock.durable_group {
            let reason = format!(
                "it ends before group {}, but group {} was durable: acked records are missing",
                position.group_number, self.superblock.durable_group
            );
            return Err(JournalError::corrupt(location, reason));
        }

        if self.report.replayed_groups == 0
            && !self.superblock.is_closed_cleanly
            && self.ends_before_checkpoint(bytes, end_offset)
        {
            let reason = "it ends before the checkpoint, as an older copy does: acked records may be missing";
            return Err(JournalError::corrupt(location, reason));
        }

        let rest = bytes.get(end_offset..).unwrap_or_default();
        match format::decode_group_header(self.superblock.tag, rest) {
            // The header is valid, but its number or chain hash shows that it is not the successor
            // of the previous group.
            Some(header)
                if header.group_number != position.group_number
                    || header.chain_hash != position.chain_hash =>
            {
                Err(JournalError::corrupt(
                    location,
                    format!(
                        "a group {} is there that does not follow",
                        header.group_number
                    ),
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the segment's data ends before the checkpoint, and only zeros follow. That suggests
    /// that the file was replaced with an older copy of itself. Other damage before the checkpoint
    /// is harmless, because those groups are not replayed.
    fn ends_before_checkpoint(&self, bytes: &[u8], checkpoint_offset: usize) -> bool {
        let last_header = group_headers(self.superblock.tag, bytes, 0).last();
        let end = last_header.map_or(format::SEGMENT_HEADER_BYTES, |(header_offset, header)| {
            header_offset + format::group_bytes(header.body_len as usize)
        });
        end < checkpoint_offset && is_zero_from(bytes, end as u64)
    }

    /// Plans the repair of the last segment: zero the unfinished group at `position`, and rewrite
    /// the valid groups before it.
    fn plan_truncation(&mut self, position: Position, mut bytes: Vec<u8>) -> PendingWrites {
        let end_offset = usize::try_from(position.offset).unwrap_or(usize::MAX);
        let tail = bytes.get(end_offset..).unwrap_or_default();
        let unfinished_bytes = format::len_without_trailing_zeros(tail) as u64;
        if unfinished_bytes > 0 {
            let record_count = format::decode_group_header(self.superblock.tag, tail)
                .map(|header| header.record_count);
            self.report.truncated_group = Some(TruncatedGroup {
                group_number: position.group_number,
                zeroed_bytes: unfinished_bytes,
                record_count,
            });
        }

        // Unless the shutdown was clean, rewrite the valid groups: after a failed fsync the page
        // cache may hold data that never reached the disk.
        bytes.truncate(if self.superblock.is_closed_cleanly {
            0
        } else {
            end_offset
        });
        PendingWrites {
            zero_end_offset: position.offset + unfinished_bytes,
            bytes_to_rewrite: bytes,
            stored_superblock: None,
        }
    }

    /// Returns the spare (preallocated, still empty) segment `number` if it exists and is intact. A
    /// damaged spare is removed.
    fn reuse_spare_segment(
        &mut self,
        number: u64,
    ) -> Result<Option<Segment<D::File>>, JournalError> {
        if !self.segment_numbers.contains(&number) {
            return Ok(None);
        }

        let name = format::segment_name(number);
        let (file, bytes) = read_segment(self.disk, &name)?;
        let is_intact = self.check_segment_header(&name, number, &bytes).is_ok()
            && is_zero_from(&bytes, format::SEGMENT_HEADER_BYTES as u64);
        if is_intact {
            let size_bytes = bytes.len() as u64;
            return Ok(Some(Segment {
                number,
                size_bytes,
                filled_end_offset: size_bytes,
                file,
            }));
        }

        self.report.repairs.push(format!(
            "the prepared segment {name} was damaged before its use; it is made again"
        ));
        self.disk
            .remove(&name)
            .map_err(JournalError::io("removing a damaged spare segment"))?;
        Ok(None)
    }

    /// Removes the segments before the checkpoint, in case a crash interrupted their removal.
    fn remove_segments_before(&self, first_needed_number: u64) -> Result<(), JournalError> {
        for number in self.segment_numbers.range(..first_needed_number) {
            self.disk
                .remove(&format::segment_name(*number))
                .map_err(JournalError::io("removing an old segment"))?;
        }
        Ok(())
    }
}

fn is_zero_from(bytes: &[u8], offset: u64) -> bool {
    format::len_without_trailing_zeros(bytes) as u64 <= offset
}

/// Every valid group header at or after `start`, with its offset.
pub(super) fn group_headers(
    journal_id: u64,
    bytes: &[u8],
    start: usize,
) -> impl Iterator<Item = (usize, format::GroupHeader)> + '_ {
    let first_offset = start.next_multiple_of(format::GROUP_ALIGN);

    // A header starts with nonzero magic bytes, so no header starts in the trailing zeros.
    (first_offset..format::len_without_trailing_zeros(bytes))
        .step_by(format::GROUP_ALIGN)
        .filter_map(move |offset| {
            Some((
                offset,
                format::decode_group_header(journal_id, bytes.get(offset..)?)?,
            ))
        })
}
