//! The superblock records the node that owns the journal, where replay starts, and the last durable
//! group (batch of records). Its file holds two copies, in slots of 4 KiB. The slots are written
//! and synced one after the other, so one is always intact. No segment is removed, even by
//! recovery, until both slots are written, so either slot alone is enough.
//!
//! ```text
//! slot = "RFSUPR01" · `Superblock` as postcard · zeros · crc32c of the 4092 bytes before
//! ```

use serde::{Deserialize, Serialize};

use crate::disk;
use crate::disk::{Disk, DiskFile};
use crate::journal::{JournalError, Position, log};
use ringfort_base::checksum;
use ringfort_base::id::{ClusterId, NodeId};

pub const FILE_NAME: &str = "superblock";
/// The temporary name during creation.
pub const TEMPORARY_NAME: &str = "superblock.new";

const SLOT_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"RFSUPR01";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superblock {
    /// Rises with each write of the superblock, so the slot with the higher number is newer.
    pub sequence: u64,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Rises each time an operator accepts a data loss.
    pub generation: u64,
    /// A random number that every segment and group of this journal carries.
    pub tag: u64,
    /// The checkpoint. Replay starts here, because everything before it is durable in the index.
    pub checkpoint: Position,
    /// The number of the last group known to be durable when this was written; a journal that ends
    /// before it has lost acked records.
    pub durable_group: u64,
    /// The journal was closed cleanly, so nothing follows `durable_group`.
    pub is_closed_cleanly: bool,
}

impl Superblock {
    fn encode(&self) -> Vec<u8> {
        let mut slot = MAGIC.to_vec();
        ringfort_base::codec::append(&mut slot, self);
        slot.resize(SLOT_BYTES - 4, 0);
        let crc = checksum::crc32c(&[&slot]);
        slot.extend_from_slice(&crc.to_le_bytes());
        slot
    }

    fn decode(slot: &[u8]) -> Option<Self> {
        let (rest, crc) = slot.split_last_chunk::<4>()?;
        if checksum::crc32c(&[rest]) != u32::from_le_bytes(*crc) {
            return None;
        }
        let (superblock, _) = postcard::take_from_bytes(rest.strip_prefix(MAGIC)?).ok()?;
        Some(superblock)
    }
}

/// Creates the file atomically.
pub fn create<D: Disk>(disk: &D, superblock: &Superblock) -> Result<D::File, JournalError> {
    let io = || JournalError::io("making the superblock");
    let file = disk.create(TEMPORARY_NAME).map_err(io())?;
    let slot = superblock.encode();
    disk::write_all_at(&file, &[slot.as_slice(), &slot].concat(), 0).map_err(io())?;
    file.sync_data().map_err(io())?;
    disk.rename(TEMPORARY_NAME, FILE_NAME).map_err(io())?;
    disk.sync_dir().map_err(io())?;
    Ok(file)
}

/// Writes and syncs slot `first_slot`, then the other slot, which must be intact. After an error at
/// least one slot is intact, and `first_slot` is the slot that failed. For a file that was just
/// opened, use [`write_after_open`].
pub fn write<F: DiskFile>(
    file: &F,
    first_slot: &mut u64,
    superblock: &Superblock,
) -> Result<(), JournalError> {
    for _slot in 0..2 {
        write_slot(file, *first_slot, superblock)?;
        *first_slot = 1 - *first_slot;
    }
    Ok(())
}

/// Like [`write()`], for a file that was just opened. Its slots may differ, one may be damaged, and
/// after a failed sync the page cache may hold data that never reached the disk. So this first
/// rewrites the slot that `stored` was read from, unchanged. It then updates the other slot, and
/// finally the slot that was read. At least one slot is always intact. Retry after `NoSpace`.
pub fn write_after_open<F: DiskFile>(
    file: &F,
    stored: &StoredSuperblock,
    superblock: &Superblock,
) -> Result<(), JournalError> {
    write_slot(file, stored.slot, &stored.superblock)?;
    write_slot(file, 1 - stored.slot, superblock)?;
    write_slot(file, stored.slot, superblock)
}

fn write_slot<F: DiskFile>(
    file: &F,
    slot: u64,
    superblock: &Superblock,
) -> Result<(), JournalError> {
    disk::write_all_at(file, &superblock.encode(), slot * SLOT_BYTES as u64)
        .map_err(log::classify_write_error)?;
    file.sync_data()
        .map_err(|source| JournalError::Poisoned { source })
}

/// The superblock as it was read from its file.
#[derive(Debug)]
pub struct StoredSuperblock {
    /// The content of the newer intact slot.
    pub superblock: Superblock,
    /// The slot that holds `superblock`, 0 or 1.
    slot: u64,
    /// If the other slot is damaged or older, a description of that for the recovery report.
    pub repair: Option<String>,
}

/// Reads both slots and returns the newer one. Fails with `Corrupt` if neither is intact or the
/// file has the wrong size.
pub fn read<F: DiskFile>(file: &F) -> Result<StoredSuperblock, JournalError> {
    let len = file
        .size()
        .map_err(JournalError::io("reading the superblock"))?;
    if len != 2 * SLOT_BYTES as u64 {
        return Err(JournalError::corrupt(
            FILE_NAME,
            format!("it has {len} bytes instead of {}", 2 * SLOT_BYTES),
        ));
    }

    let bytes = disk::read_exact_at(file, 0, 2 * SLOT_BYTES)
        .map_err(JournalError::io("reading the superblock"))?;
    let (first, second) = bytes.split_at(SLOT_BYTES);
    let (superblock, slot, problem) = match (Superblock::decode(first), Superblock::decode(second))
    {
        (Some(first_copy), Some(second_copy)) if first_copy == second_copy => (first_copy, 0, None),
        (Some(first_copy), Some(second_copy)) if first_copy.sequence >= second_copy.sequence => {
            (first_copy, 0, Some("second copy was older"))
        }
        (Some(_), Some(second_copy)) => (second_copy, 1, Some("first copy was older")),
        (Some(intact), None) => (intact, 0, Some("second copy was damaged")),
        (None, Some(intact)) => (intact, 1, Some("first copy was damaged")),
        (None, None) => return Err(JournalError::corrupt(FILE_NAME, "both copies are damaged")),
    };

    Ok(StoredSuperblock {
        superblock,
        slot,
        repair: problem.map(|problem| format!("the superblock's {problem}; it is renewed")),
    })
}
