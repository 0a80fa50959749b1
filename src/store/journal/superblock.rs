//! The superblock records the node that owns the journal, where replay starts, and the last durable
//! group (batch of records). Its file holds two copies, in slots of 4 KiB. The slots are written
//! and synced one after the other, so one is always intact.
//!
//! Either slot alone is enough to open the journal, because old segment files are removed only
//! after both slots are written.
//!
//! ```text
//! slot = "RFSUPR01" · `Superblock` as postcard · zeros · CRC32C of the first 4092 bytes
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
    /// Rises each time a repair or a disaster recovery replaces the journal.
    pub generation: u64,
    /// The journal's random id. Every segment and group carries it.
    pub tag: u64,
    /// Where replay starts. All earlier records are already durable in the index (the LSM tree).
    pub checkpoint: Position,
    /// The number of the last durable group when this superblock was written. A journal that ends
    /// before that group has lost acked records.
    pub durable_group: u64,
    /// Whether the journal was closed cleanly. If so, no group follows `durable_group`.
    pub is_closed_cleanly: bool,
}

impl Superblock {
    fn encode(&self) -> Vec<u8> {
        let mut slot_bytes = MAGIC.to_vec();
        ringfort_base::codec::append(&mut slot_bytes, self);
        slot_bytes.resize(SLOT_BYTES - 4, 0);
        let crc = checksum::crc32c(&[&slot_bytes]);
        slot_bytes.extend_from_slice(&crc.to_le_bytes());
        slot_bytes
    }

    fn decode(slot_bytes: &[u8]) -> Option<Self> {
        let (body, crc) = slot_bytes.split_last_chunk::<4>()?;
        if checksum::crc32c(&[body]) != u32::from_le_bytes(*crc) {
            return None;
        }
        let (superblock, _) = postcard::take_from_bytes(body.strip_prefix(MAGIC)?).ok()?;
        Some(superblock)
    }
}

/// Creates the file atomically.
pub fn create<D: Disk>(disk: &D, superblock: &Superblock) -> Result<D::File, JournalError> {
    let to_journal_error = || JournalError::io("making the superblock");
    let file = disk.create(TEMPORARY_NAME).map_err(to_journal_error())?;
    let slot_bytes = superblock.encode();
    disk::write_all_at(&file, &[slot_bytes.as_slice(), &slot_bytes].concat(), 0)
        .map_err(to_journal_error())?;
    file.sync_data().map_err(to_journal_error())?;
    disk.rename(TEMPORARY_NAME, FILE_NAME)
        .map_err(to_journal_error())?;
    disk.sync_dir().map_err(to_journal_error())?;
    Ok(file)
}

/// Writes and syncs slot `first_slot`, then the other slot, which must be intact before the call.
/// After an error, `first_slot` names the slot that failed, and the other is intact.
///
/// For a file that was just opened, use [`write_after_open`].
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

/// Like [`write()`], for a file that was just opened. Its slots may differ, or one may be damaged.
/// At least one slot stays intact throughout the call, which may be retried after `NoSpace`.
pub fn write_after_open<F: DiskFile>(
    file: &F,
    stored: &StoredSuperblock,
    superblock: &Superblock,
) -> Result<(), JournalError> {
    // First rewrite the intact slot unchanged. If an earlier process failed to sync that slot, its
    // content may be only in the page cache.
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
    /// A message for the recovery report, if the other slot is damaged or older.
    pub repair_message: Option<String>,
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
    let (first_slot_bytes, second_slot_bytes) = bytes.split_at(SLOT_BYTES);
    let (superblock, slot, problem) = match (
        Superblock::decode(first_slot_bytes),
        Superblock::decode(second_slot_bytes),
    ) {
        (Some(first_copy), Some(second_copy)) if first_copy == second_copy => (first_copy, 0, None),
        (Some(first_copy), Some(second_copy)) if first_copy.sequence >= second_copy.sequence => {
            (first_copy, 0, Some("second copy was older"))
        }
        (Some(_), Some(second_copy)) => (second_copy, 1, Some("first copy was older")),
        (Some(intact_copy), None) => (intact_copy, 0, Some("second copy was damaged")),
        (None, Some(intact_copy)) => (intact_copy, 1, Some("first copy was damaged")),
        (None, None) => return Err(JournalError::corrupt(FILE_NAME, "both copies are damaged")),
    };

    Ok(StoredSuperblock {
        superblock,
        slot,
        repair_message: problem.map(|problem| format!("the superblock's {problem}; it is renewed")),
    })
}
