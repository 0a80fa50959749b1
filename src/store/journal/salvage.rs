//! Reads every intact commit group of a journal, including those before the checkpoint and those
//! after a damaged part. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::superblock::Superblock;
use crate::journal::{JournalError, format, recovery, superblock};

/// Records by group number.
type Groups = BTreeMap<u64, Vec<Vec<u8>>>;

#[derive(Debug)]
pub struct Salvage {
    /// The superblock, or `None` if both copies are damaged.
    pub superblock: Option<Superblock>,
    /// The records of every intact group, by group number.
    pub groups: Groups,
    /// Group numbers that are missing between the checkpoint and the last known group.
    pub missing_groups: Vec<u64>,
    /// The records of damaged groups, as far as their length prefixes can be followed. Any of these
    /// records may be damaged.
    pub damaged_groups: Groups,
    /// Whether a segment is shorter than its header says, and no later segment has a group.
    pub has_truncated_segment: bool,
}

/// Searches every segment for intact groups. The tag comes from the superblock or, failing that,
/// from a segment's header.
pub fn read<D: Disk>(disk: &Arc<D>) -> Result<Salvage, JournalError> {
    let io = || JournalError::io("reading the damaged journal");
    let superblock = disk
        .open(superblock::NAME)
        .ok()
        .and_then(|file| superblock::read(&file).ok())
        .map(|stored| stored.superblock);
    let mut groups = BTreeMap::new();
    let mut damaged_groups = BTreeMap::new();
    let mut has_cut_segment = false;

    let numbers: BTreeSet<_> = disk
        .list()
        .map_err(io())?
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();
    for number in numbers {
        let file = disk.open(&format::segment_name(number)).map_err(io())?;
        let len = usize::try_from(file.size().map_err(io())?).unwrap_or(usize::MAX);
        let bytes = disk::read_exact_at(&file, 0, len).map_err(io())?;

        let groups_before = groups.len();
        if let Some(tag) = superblock
            .map(|superblock| superblock.tag)
            .or_else(|| tag_of(&bytes))
        {
            read_segment(tag, &bytes, &mut groups, &mut damaged_groups);
        }
        let is_truncated = size_of_segment(&bytes).is_none_or(|size| size > bytes.len() as u64);
        has_cut_segment = is_truncated || (has_cut_segment && groups.len() == groups_before);
    }

    let first_group = superblock.map_or(1, |superblock| superblock.checkpoint.group);
    let durable_group = superblock.map_or(0, |superblock| superblock.durable_group);
    let last_group = groups
        .last_key_value()
        .map_or(0, |(group, _)| *group)
        .max(durable_group);
    let missing = (first_group..=last_group)
        .filter(|group| !groups.contains_key(group))
        .collect();
    Ok(Salvage {
        superblock,
        groups,
        missing_groups: missing,
        damaged_groups,
        has_truncated_segment: has_cut_segment,
    })
}

fn read_segment(tag: u64, bytes: &[u8], groups: &mut Groups, damaged_groups: &mut Groups) {
    let mut previous_end = format::SEGMENT_HEADER_BYTES;

    for (at, header) in recovery::headers(tag, bytes, 0) {
        // Bytes between two groups are the body of a group whose header is damaged. If several
        // groups are missing, their records cannot be distinguished.
        if let Some(body) = bytes.get(previous_end + format::GROUP_HEADER_BYTES..at)
            && header.group > 1
            && !groups.contains_key(&(header.group - 1))
        {
            damaged_groups
                .entry(header.group - 1)
                .or_insert_with(|| records_in(body));
        }

        let rest = bytes.get(at..).unwrap_or_default();
        let len = format::group_bytes(header.body_len as usize);
        if let Some(group) = format::decode_group(tag, rest) {
            groups.insert(
                header.group,
                group.records.iter().map(|record| record.to_vec()).collect(),
            );
        } else {
            let body = rest
                .get(format::GROUP_HEADER_BYTES..len.min(rest.len()))
                .unwrap_or_default();
            let mut records = records_in(body);
            records.resize(header.records as usize, Vec::new());
            damaged_groups.insert(header.group, records);
        }
        previous_end = at + len;
    }
}

/// Splits an unverified body into records. A remainder that cannot be split becomes one empty
/// record.
fn records_in(mut body: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    while let Some((len, rest)) = body.split_first_chunk::<{ format::RECORD_HEADER_BYTES }>() {
        let split = rest
            .split_at_checked(u32::from_le_bytes(*len) as usize)
            .filter(|(record, _)| !record.is_empty());
        let (record, rest) = split.unwrap_or_default();
        records.push(record.to_vec());
        body = rest;
    }
    records
}

/// The size in a segment's header, unchecked.
fn size_of_segment(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(24..)?.first_chunk()?))
}

/// Returns the tag in the header of the segment's first group if that is intact, or else the tag in
/// the segment's own header. A wrong tag is harmless, because no group matches it.
fn tag_of(bytes: &[u8]) -> Option<u64> {
    let u64_at = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let first_group = bytes.get(format::SEGMENT_HEADER_BYTES..)?;

    match u64_at(format::SEGMENT_HEADER_BYTES + 40) {
        Some(tag) if format::decode_header(tag, first_group).is_some() => Some(tag),
        Some(_) | None => u64_at(8),
    }
}
