//! Reads every intact commit group (batch of records) of a damaged journal, so that a repair can
//! use them. Unlike recovery, it also reads groups before the checkpoint (where replay starts) and
//! after a damaged part. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::superblock::Superblock;
use crate::journal::{JournalError, format, recovery, superblock};

/// Records by group number.
type RecordsByGroup = BTreeMap<u64, Vec<Vec<u8>>>;

#[derive(Debug)]
pub struct Salvage {
    /// The superblock, or `None` if both copies are damaged.
    pub superblock: Option<Superblock>,
    /// The records of every intact group, by group number.
    pub groups: RecordsByGroup,
    /// Group numbers that are missing between the checkpoint and the last known group.
    pub missing_groups: Vec<u64>,
    /// The records of damaged groups, split by their unverified length prefixes. Any of these
    /// records may be damaged.
    pub damaged_groups: RecordsByGroup,
    /// Whether the journal's end may be cut off: a segment is shorter than its header states, and
    /// no later segment has a group.
    pub has_truncated_segment: bool,
}

/// Searches every segment for intact groups. Groups are recognized by the journal's tag (its random
/// id). The tag comes from the superblock, or from the segment itself if the superblock is
/// unreadable.
pub fn read<D: Disk>(disk: &Arc<D>) -> Result<Salvage, JournalError> {
    let to_journal_error = || JournalError::io("reading the damaged journal");
    let superblock = disk
        .open(superblock::FILE_NAME)
        .ok()
        .and_then(|file| superblock::read(&file).ok())
        .map(|stored| stored.superblock);
    let mut groups = BTreeMap::new();
    let mut damaged_groups = BTreeMap::new();
    let mut has_truncated_segment = false;

    let segment_numbers: BTreeSet<_> = disk
        .list()
        .map_err(to_journal_error())?
        .iter()
        .filter_map(|name| format::parse_segment_name(name))
        .collect();
    for number in segment_numbers {
        let file = disk
            .open(&format::segment_name(number))
            .map_err(to_journal_error())?;
        let len = usize::try_from(file.size().map_err(to_journal_error())?).unwrap_or(usize::MAX);
        let bytes = disk::read_exact_at(&file, 0, len).map_err(to_journal_error())?;

        let previous_group_count = groups.len();
        if let Some(tag) = superblock
            .map(|superblock| superblock.tag)
            .or_else(|| read_segment_tag(&bytes))
        {
            read_segment(tag, &bytes, &mut groups, &mut damaged_groups);
        }
        let is_truncated =
            declared_segment_size(&bytes).is_none_or(|size| size > bytes.len() as u64);
        has_truncated_segment =
            is_truncated || (has_truncated_segment && groups.len() == previous_group_count);
    }

    let first_group = superblock.map_or(1, |superblock| superblock.checkpoint.group_number);
    let durable_group = superblock.map_or(0, |superblock| superblock.durable_group);
    let last_group = groups
        .last_key_value()
        .map_or(0, |(group, _)| *group)
        .max(durable_group);
    let missing_groups = (first_group..=last_group)
        .filter(|group| !groups.contains_key(group))
        .collect();
    Ok(Salvage {
        superblock,
        groups,
        missing_groups,
        damaged_groups,
        has_truncated_segment,
    })
}

fn read_segment(
    tag: u64,
    bytes: &[u8],
    groups: &mut RecordsByGroup,
    damaged_groups: &mut RecordsByGroup,
) {
    let mut previous_group_end = format::SEGMENT_HEADER_BYTES;

    for (offset, header) in recovery::group_headers(tag, bytes, 0) {
        // Any bytes between the previous group and this header belong to one or more groups with
        // damaged headers. Store their records under the group number that precedes this header's.
        if let Some(body) = bytes.get(previous_group_end + format::GROUP_HEADER_BYTES..offset)
            && header.group_number > 1
            && !groups.contains_key(&(header.group_number - 1))
        {
            damaged_groups
                .entry(header.group_number - 1)
                .or_insert_with(|| split_records(body));
        }

        let rest = bytes.get(offset..).unwrap_or_default();
        let len = format::group_bytes(header.body_len as usize);
        if let Some(group) = format::decode_group(tag, rest) {
            groups.insert(
                header.group_number,
                group.records.iter().map(|record| record.to_vec()).collect(),
            );
        } else {
            let body = rest
                .get(format::GROUP_HEADER_BYTES..len.min(rest.len()))
                .unwrap_or_default();
            let mut records = split_records(body);
            records.resize(header.record_count as usize, Vec::new());
            damaged_groups.insert(header.group_number, records);
        }
        previous_group_end = offset + len;
    }
}

/// Splits an unverified body into records. A remainder that cannot be split becomes one empty
/// record.
fn split_records(mut body: &[u8]) -> Vec<Vec<u8>> {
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

/// The file size that a segment's header states. The header's checksum is not verified.
fn declared_segment_size(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(24..)?.first_chunk()?))
}

/// Reads the journal's tag from the segment's first group header. If that is invalid, takes the tag
/// from the segment header, unverified. A wrong tag is harmless, because no group matches it.
fn read_segment_tag(bytes: &[u8]) -> Option<u64> {
    let u64_at = |offset: usize| Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
    let first_group_bytes = bytes.get(format::SEGMENT_HEADER_BYTES..)?;

    match u64_at(format::SEGMENT_HEADER_BYTES + 40) {
        Some(tag) if format::decode_group_header(tag, first_group_bytes).is_some() => Some(tag),
        Some(_) | None => u64_at(8),
    }
}
