//! Recovery opens a log from its files or refuses them. A bad group followed by a later one is
//! corruption, because the later one was written only after the bad one was durable. A bad last
//! group is an unfinished write. Recovery cuts it off whole and reports it.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::log::{Log, PendingWrites, Segment};
use crate::journal::superblock::Superblock;
use crate::journal::{Cut, JournalError, Position, Report, Sizes, format, log, superblock};
use ringfort_base::id::{ClusterId, NodeId};

/// The identity of a new journal.
#[derive(Debug, Clone, Copy)]
pub struct JournalIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The generation is 0 for a new node, and higher after an accepted loss.
    pub generation: u64,
    pub tag: u64,
}

/// Receives the records of each group and the position after it.
pub type Replay<'a> = dyn FnMut(&[&[u8]], Position) -> Result<(), JournalError> + 'a;

/// Opens a journal and passes each group after the checkpoint to `replay`. If the directory has no
/// journal, creates one with `identity`, or fails with `Corrupt` if that is `None`. After `Corrupt`
/// nothing was changed.
pub fn open<D: Disk>(
    disk: Arc<D>,
    sizes: Sizes,
    identity: Option<JournalIdentity>,
    replay: &mut Replay<'_>,
) -> Result<(Log<D>, Report), JournalError> {
    let names = remove_leftovers(&*disk)?;
    if !names.iter().any(|name| name == superblock::NAME) {
        let identity =
            identity.ok_or_else(|| JournalError::corrupt(superblock::NAME, "it is missing"))?;
        return Ok((create(disk, sizes, identity, &names)?, Report::default()));
    }

    // A process killed between a rename and its sync leaves names that a power cut would undo.
    disk.sync_dir()
        .map_err(JournalError::io("syncing the journal's directory"))?;

    let file = disk
        .open(superblock::NAME)
        .map_err(JournalError::io("opening the superblock"))?;
    let found = superblock::read(&file)?;
    let superblock = found.superblock;
    let mut report = Report {
        repairs: found.repair.iter().cloned().collect(),
        ..Report::default()
    };

    let numbers: BTreeSet<u64> = names
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();
    let mut scan = SegmentScan {
        disk: &*disk,
        superblock,
        numbers,
        report: &mut report,
    };
    let ScanEnd {
        at,
        marked,
        file: last,
        bytes,
    } = scan.run(replay)?;

    let renewed = Superblock {
        sequence: superblock.sequence + 1,
        durable_group: at.group - 1,
        clean: false,
        ..superblock
    };
    let size = bytes.len() as u64;
    let pending_writes = PendingWrites {
        found: Some(found),
        ..scan.cut(at, bytes)
    };

    let mut log = Log {
        disk: Arc::clone(&disk),
        sizes,
        superblock_file: file,
        superblock_slot: 0,
        superblock: renewed,
        current: Segment {
            number: at.segment,
            size,
            filled_to: size,
            file: last,
        },
        next: scan.reuse_next(at.segment + 1)?,
        at,
        marked,
        unsynced: false,
        rotated: false,
        pending_writes: Some(pending_writes),
        small_groups: 0,
    };

    match log.retry_pending_writes() {
        // Old segments are removed only after the superblock is renewed, because its older copy may
        // still need them.
        Ok(()) => scan.remove_before(superblock.proven.segment)?,
        Err(JournalError::NoSpace { source }) => {
            tracing::warn!(%source, "the journal is only read until there is room on its disk");
            // A sync needs no space and makes a killed process's writes durable. It cannot restore
            // what a failed sync lost.
            log.current
                .file
                .sync_data()
                .map_err(JournalError::io("syncing the last segment"))?;
        }
        Err(error) => return Err(error),
    }
    Ok((log, report))
}

/// Replays a journal from the checkpoint and checks its end like [`open`], without changing
/// anything.
pub fn examine<D: Disk>(
    disk: &D,
    replay: &mut Replay<'_>,
) -> Result<(Superblock, Report), JournalError> {
    let names = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?;
    let file = disk
        .open(superblock::NAME)
        .map_err(|error| JournalError::corrupt(superblock::NAME, error.to_string()))?;
    let superblock::Found {
        superblock, repair, ..
    } = superblock::read(&file)?;

    let mut report = Report {
        repairs: repair.into_iter().collect(),
        ..Report::default()
    };
    let numbers = names
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();

    SegmentScan {
        disk,
        superblock,
        numbers,
        report: &mut report,
    }
    .run(replay)?;
    Ok((superblock, report))
}

/// The superblock of the journal in a directory, or `None` if there is no journal. Changes nothing.
pub fn read_superblock<D: Disk>(disk: &D) -> Result<Option<Superblock>, JournalError> {
    let names = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?;
    if !names.iter().any(|name| name == superblock::NAME) {
        return Ok(None);
    }

    let file = disk
        .open(superblock::NAME)
        .map_err(JournalError::io("opening the superblock"))?;
    Ok(Some(superblock::read(&file)?.superblock))
}

/// The owner of the journal in a directory, or `None` if there is no journal. Changes nothing.
pub fn owner<D: Disk>(disk: &D) -> Result<Option<(ClusterId, NodeId)>, JournalError> {
    Ok(read_superblock(disk)?.map(|superblock| (superblock.cluster, superblock.node)))
}

/// Removes files whose creation was interrupted, and returns the remaining names.
fn remove_leftovers<D: Disk>(disk: &D) -> Result<Vec<String>, JournalError> {
    let (leftovers, names): (Vec<_>, Vec<_>) = disk
        .list()
        .map_err(JournalError::io("listing the journal"))?
        .into_iter()
        .partition(|name| name.ends_with(".new"));

    for name in leftovers {
        disk.remove(&name)
            .map_err(JournalError::io("removing an unfinished file"))?;
    }
    Ok(names)
}

/// Creates the first segment, then the superblock. Nothing is acked until the superblock has its
/// final name.
fn create<D: Disk>(
    disk: Arc<D>,
    sizes: Sizes,
    identity: JournalIdentity,
    names: &[String],
) -> Result<Log<D>, JournalError> {
    for name in names {
        let number = format::parse_segment_name(name);
        if number != Some(1) || !is_unused(&*disk, name)? {
            return Err(JournalError::corrupt(
                superblock::NAME,
                "it is missing, though segments are there",
            ));
        }
        disk.remove(name)
            .map_err(JournalError::io("removing an unfinished segment"))?;
    }

    create_at(disk, sizes, identity, 1)
}

/// Creates a journal in an empty directory. Its groups are numbered from `first_group`.
pub fn create_at<D: Disk>(
    disk: Arc<D>,
    sizes: Sizes,
    identity: JournalIdentity,
    first_group: u64,
) -> Result<Log<D>, JournalError> {
    let no_space = |source| JournalError::NoSpace { source };
    let current = log::prepare(&*disk, identity.tag, 1, sizes.first_segment).map_err(no_space)?;

    let chain =
        ringfort_base::checksum::sha256_16(&[b"ringfort journal", &identity.tag.to_le_bytes()]);
    let start = Position {
        segment: 1,
        offset: format::SEGMENT_HEADER_BYTES as u64,
        group: first_group,
        chain,
    };

    let superblock = Superblock {
        sequence: 1,
        cluster: identity.cluster,
        node: identity.node,
        generation: identity.generation,
        tag: identity.tag,
        proven: start,
        durable_group: first_group - 1,
        clean: false,
    };

    let superblock_file = superblock::create(&*disk, &superblock)?;
    Ok(Log {
        disk,
        sizes,
        superblock_file,
        superblock_slot: 0,
        superblock,
        current,
        next: None,
        at: start,
        marked: true,
        unsynced: false,
        rotated: false,
        pending_writes: None,
        small_groups: 0,
    })
}

fn is_unused<D: Disk>(disk: &D, name: &str) -> Result<bool, JournalError> {
    let (_, bytes) = load(disk, name)?;
    Ok(is_zero(&bytes, format::SEGMENT_HEADER_BYTES as u64))
}

fn load<D: Disk>(disk: &D, name: &str) -> Result<(D::File, Vec<u8>), JournalError> {
    let io = || JournalError::io("reading a segment");
    let file = disk.open(name).map_err(io())?;
    let len = usize::try_from(file.size().map_err(io())?).unwrap_or(usize::MAX);
    let bytes = disk::read_exact_at(&file, 0, len).map_err(io())?;
    Ok((file, bytes))
}

/// Reads the segments from the checkpoint onward.
struct SegmentScan<'a, D: Disk> {
    disk: &'a D,
    superblock: Superblock,
    numbers: BTreeSet<u64>,
    report: &'a mut Report,
}

/// Where a scan ended.
struct ScanEnd<F> {
    at: Position,
    marked: bool,
    file: F,
    /// The last segment's bytes.
    bytes: Vec<u8>,
}

impl<D: Disk> SegmentScan<'_, D> {
    /// Replays from the checkpoint to the end, and checks the end.
    fn run(&mut self, replay: &mut Replay<'_>) -> Result<ScanEnd<D::File>, JournalError> {
        let mut at = self.superblock.proven;
        let mut marked = true;
        loop {
            let name = format::segment_name(at.segment);
            if !self.numbers.contains(&at.segment) {
                return Err(JournalError::corrupt(name, "it is missing"));
            }
            let (file, bytes) = load(self.disk, &name)?;
            self.check_segment(&name, at.segment, &bytes)?;

            while let Some(group) = self.expected_group(&bytes, at) {
                let end = Position {
                    offset: at.offset + group.len as u64,
                    group: at.group + 1,
                    chain: group.chain,
                    segment: at.segment,
                };
                replay(&group.records, end)?;
                marked = group.header.flags & format::FLAG_MARK != 0;
                self.report.groups += 1;
                self.report.records += group.records.len() as u64;
                at = end;
            }

            let next = Position {
                segment: at.segment + 1,
                offset: format::SEGMENT_HEADER_BYTES as u64,
                ..at
            };
            if self.continues_in(next.segment)? {
                if is_zero(&bytes, at.offset) {
                    at = next;
                    continue;
                }
                if self.follows(next)? {
                    self.report.repairs.push(format!(
                        "{name} has stray bytes behind its last group; none is missing"
                    ));
                    at = next;
                    continue;
                }
            }

            self.check_end(&name, &bytes, at)?;
            self.report.last = at.group - 1;
            return Ok(ScanEnd {
                at,
                marked,
                file,
                bytes,
            });
        }
    }

    fn check_segment(&self, name: &str, number: u64, bytes: &[u8]) -> Result<(), JournalError> {
        let header = format::segment_header(self.superblock.tag, number, bytes.len() as u64);
        if bytes.starts_with(&header) {
            Ok(())
        } else {
            Err(JournalError::corrupt(
                name,
                "its header does not fit its name, length or journal",
            ))
        }
    }

    /// The group at `at`, if it is intact and has the expected number and chain.
    fn expected_group<'b>(&self, bytes: &'b [u8], at: Position) -> Option<format::Group<'b>> {
        let rest = bytes.get(usize::try_from(at.offset).ok()?..)?;
        let group = format::decode_group(self.superblock.tag, rest)?;
        (group.header.group == at.group && group.header.chain == at.chain).then_some(group)
    }

    /// Whether a segment exists and was in use, not just prepared. An empty segment was in use if
    /// its successor exists: its first group was cut.
    fn continues_in(&self, number: u64) -> Result<bool, JournalError> {
        if !self.numbers.contains(&number) {
            return Ok(false);
        }
        Ok(self.numbers.contains(&(number + 1))
            || !is_unused(self.disk, &format::segment_name(number))?)
    }

    /// Whether the expected group is at `at` in the next segment, which shows that none is missing
    /// before it.
    fn follows(&self, at: Position) -> Result<bool, JournalError> {
        let (_, bytes) = load(self.disk, &format::segment_name(at.segment))?;
        Ok(self.expected_group(&bytes, at).is_some())
    }

    /// Decides whether the lack of a valid group at `at` is an unfinished write or corruption.
    fn check_end(&self, name: &str, bytes: &[u8], at: Position) -> Result<(), JournalError> {
        let place = format!("{name} at byte {}", at.offset);
        let start = usize::try_from(at.offset).unwrap_or(usize::MAX);
        let mut later = headers(self.superblock.tag, bytes, start)
            .filter(|(_, header)| header.group > at.group);
        if let Some((offset, header)) = later.next() {
            let reason = format!(
                "group {} is bad, but group {} follows at byte {offset}",
                at.group, header.group
            );
            return Err(JournalError::corrupt(place, reason));
        }

        for number in self.numbers.range(at.segment + 1..) {
            let (_, bytes) = load(self.disk, &format::segment_name(*number))?;
            let is_past_next = *number > at.segment + 1;
            if is_past_next
                || headers(self.superblock.tag, &bytes, 0)
                    .any(|(_, header)| header.group >= at.group)
            {
                let reason = format!(
                    "group {} is bad or missing, but segment {number} follows",
                    at.group
                );
                return Err(JournalError::corrupt(place, reason));
            }
        }

        if at.group <= self.superblock.durable_group {
            let reason = format!(
                "it ends before group {}, but group {} was durable: acked records are missing",
                at.group, self.superblock.durable_group
            );
            return Err(JournalError::corrupt(place, reason));
        }

        if self.report.groups == 0 && !self.superblock.clean && self.ends_before(bytes, start) {
            let reason = "it ends before the checkpoint, as an older copy does: acked records may be missing";
            return Err(JournalError::corrupt(place, reason));
        }

        let rest = bytes.get(start..).unwrap_or_default();
        match format::decode_header(self.superblock.tag, rest) {
            // A valid header with the wrong number or chain was not written after the preceding
            // group.
            Some(header) if header.group != at.group || header.chain != at.chain => {
                Err(JournalError::corrupt(
                    place,
                    format!("a group {} is there that does not follow", header.group),
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a segment has only zeros after a group that ends before `offset`. Other damage to
    /// the groups before the checkpoint is harmless.
    fn ends_before(&self, bytes: &[u8], offset: usize) -> bool {
        let last = headers(self.superblock.tag, bytes, 0).last();
        let end = last.map_or(format::SEGMENT_HEADER_BYTES, |(at, header)| {
            at + format::group_bytes(header.body_len as usize)
        });
        end < offset && is_zero(bytes, end as u64)
    }

    /// Plans the repair of the last segment: zero the unfinished group and rewrite the rest.
    fn cut(&mut self, at: Position, mut bytes: Vec<u8>) -> PendingWrites {
        let start = usize::try_from(at.offset).unwrap_or(usize::MAX);
        let tail = bytes.get(start..).unwrap_or_default();
        let unfinished = format::written_len(tail) as u64;
        if unfinished > 0 {
            let records =
                format::decode_header(self.superblock.tag, tail).map(|header| header.records);
            self.report.cut = Some(Cut {
                group: at.group,
                bytes: unfinished,
                records,
            });
        }

        // After a failed fsync the page cache may hold data that never reached the disk.
        bytes.truncate(if self.superblock.clean { 0 } else { start });
        PendingWrites {
            cut_to: at.offset + unfinished,
            rewrite: bytes,
            found: None,
        }
    }

    /// Returns a prepared, unused segment if it is intact.
    fn reuse_next(&mut self, number: u64) -> Result<Option<Segment<D::File>>, JournalError> {
        if !self.numbers.contains(&number) {
            return Ok(None);
        }

        let name = format::segment_name(number);
        let (file, bytes) = load(self.disk, &name)?;
        let is_intact = self.check_segment(&name, number, &bytes).is_ok()
            && is_zero(&bytes, format::SEGMENT_HEADER_BYTES as u64);
        if is_intact {
            let size = bytes.len() as u64;
            return Ok(Some(Segment {
                number,
                size,
                filled_to: size,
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

    /// Finishes a purge that a crash interrupted.
    fn remove_before(&self, first: u64) -> Result<(), JournalError> {
        for number in self.numbers.range(..first) {
            self.disk
                .remove(&format::segment_name(*number))
                .map_err(JournalError::io("removing an old segment"))?;
        }
        Ok(())
    }
}

fn is_zero(bytes: &[u8], from: u64) -> bool {
    format::written_len(bytes) as u64 <= from
}

/// Every valid group header at or after `start`, with its offset.
pub(super) fn headers(
    tag: u64,
    bytes: &[u8],
    start: usize,
) -> impl Iterator<Item = (usize, format::GroupHeader)> + '_ {
    let first = start.next_multiple_of(format::ALIGN);

    // A header starts with its magic, so none starts in the trailing zeros.
    (first..format::written_len(bytes))
        .step_by(format::ALIGN)
        .filter_map(move |at| Some((at, format::decode_header(tag, bytes.get(at..)?)?)))
}
