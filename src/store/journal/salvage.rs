//! Reads every intact group of a corrupt journal, without changing it. `doctor --accept-loss` uses this on a node that
//! has no peers to refill from.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::superblock::Superblock;
use crate::journal::{JournalError, format, recovery, superblock};

#[derive(Debug)]
pub struct Salvage {
    /// `None` if both copies are damaged.
    pub superblock: Option<Superblock>,
    /// The records of every intact group, by group number.
    pub groups: BTreeMap<u64, Vec<Vec<u8>>>,
    /// Group numbers that are missing between the checkpoint and the last known group.
    pub missing: Vec<u64>,
}

/// Searches every segment for intact groups. The tag comes from the superblock or, failing that, from a segment's
/// header.
pub fn read<D: Disk>(disk: &Arc<D>) -> Result<Salvage, JournalError> {
    let io = || JournalError::io("reading the damaged journal");
    let superblock =
        disk.open(superblock::NAME).ok().and_then(|file| superblock::read(&file).ok()).map(|found| found.superblock);
    let mut groups = BTreeMap::new();
    for name in disk.list().map_err(io())?.iter().filter(|name| format::parse_segment_name(name).is_some()) {
        let file = disk.open(name).map_err(io())?;
        let len = usize::try_from(file.size().map_err(io())?).unwrap_or(usize::MAX);
        let bytes = disk::read_exact_at(&file, 0, len).map_err(io())?;
        let tag = superblock.map(|known| known.tag).or_else(|| tag_of(&bytes));
        let Some(tag) = tag else { continue };
        for (at, header) in recovery::headers(tag, &bytes, 0) {
            if let Some(group) = bytes.get(at..).and_then(|bytes| format::decode_group(tag, bytes)) {
                groups.insert(header.group, group.records.iter().map(|record| record.to_vec()).collect());
            }
        }
    }
    let first = superblock.map_or(1, |known| known.proven.group);
    let durable = superblock.map_or(0, |known| known.durable_group);
    let last = groups.last_key_value().map_or(0, |(group, _)| *group).max(durable);
    let missing = (first..=last).filter(|group| !groups.contains_key(group)).collect();
    Ok(Salvage { superblock, groups, missing })
}

/// The tag in a segment's header, unchecked: a wrong one only finds nothing.
fn tag_of(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(8..)?.first_chunk()?))
}
