//! The byte layout of the journal (the write-ahead log). A segment is one file, and a group is a
//! batch of records that is written and synced together. Each field below is followed by its size
//! in bytes. All numbers are little-endian.
//!
//! ```text
//! segment        = segment header 64 · groups, back to back · zeros up to the preallocated size
//! segment header = "RFSEGM01" 8 · tag 8 · segment number 8 · size 8 · zeros 28 · header crc 4
//! group          = group header 64 · body · zeros up to a multiple of 8
//! group header   = "RFG1" 4 · body_len 4 · group number 8 · record count 4 · flags 4
//!                · chain hash 16 · tag 8 · body_crc 4 · zeros 8 · header crc 4
//! body           = records, each: len 4 · bytes
//! ```
//! The header crc is the CRC32C of the header's first 60 bytes.
//!
//! A group's *chain hash* is the first 16 bytes of the SHA-256 of the previous group's header. That
//! header contains the previous group's chain hash and body checksum, so by induction the hash
//! covers all earlier groups.
//!
//! The tag holds `journal_id`, the random id of the journal. Bytes that another journal left in
//! reused disk blocks have a different tag, and are rejected.

use crate::journal::Position;
use ringfort_base::checksum;
use ringfort_base::limits::{COMMIT_GROUP_BYTES_MAX, MERGED_RECORD_BYTES_MAX};

pub const SEGMENT_HEADER_BYTES: usize = 64;
pub const GROUP_HEADER_BYTES: usize = 64;
pub const RECORD_HEADER_BYTES: usize = 4;
/// Each group begins at a multiple of this many bytes.
pub const GROUP_ALIGN: usize = 8;

const SEGMENT_MAGIC: &[u8; 8] = b"RFSEGM01";
const GROUP_MAGIC: &[u8; 4] = b"RFG1";
const CRC_OFFSET: usize = 60;

/// The flag of an *idle mark*: an empty group that is appended when the journal becomes idle. Its
/// presence proves that the preceding group was written completely.
pub const FLAG_IDLE_MARK: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupHeader {
    /// Bytes of the body before padding.
    pub body_len: u32,
    pub group_number: u64,
    pub record_count: u32,
    /// [`FLAG_IDLE_MARK`] or 0.
    pub flags: u32,
    /// The hash over all earlier groups.
    pub chain_hash: [u8; 16],
    /// CRC32C of the padded body.
    pub body_crc: u32,
}

pub fn segment_name(segment_number: u64) -> String {
    format!("{segment_number:012}.seg")
}

pub fn parse_segment_name(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".seg")?.parse().ok()?;
    (segment_name(number) == name).then_some(number)
}

pub fn encode_segment_header(journal_id: u64, segment_number: u64, size_bytes: u64) -> Vec<u8> {
    let mut bytes = SEGMENT_MAGIC.to_vec();
    bytes.extend_from_slice(&journal_id.to_le_bytes());
    bytes.extend_from_slice(&segment_number.to_le_bytes());
    bytes.extend_from_slice(&size_bytes.to_le_bytes());
    finish_header(bytes)
}

fn finish_header(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(CRC_OFFSET, 0);
    let crc = checksum::crc32c(&[&bytes]);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// The size of a group with a body of `body_len` bytes, including header and padding.
pub fn group_bytes(body_len: usize) -> usize {
    GROUP_HEADER_BYTES + body_len.next_multiple_of(GROUP_ALIGN)
}

/// Bytes that one record adds to a group's body.
pub fn record_bytes(len: usize) -> usize {
    RECORD_HEADER_BYTES + len
}

/// Encodes a group to be written at `start`. Returns its bytes, and the position after it in the
/// same segment. Panics if the records exceed the size limit of a group.
pub fn encode_group<'a>(
    journal_id: u64,
    start: Position,
    flags: u32,
    records: impl IntoIterator<Item = &'a [u8]> + Clone,
) -> (Vec<u8>, Position) {
    let unpadded_bytes: usize = records
        .clone()
        .into_iter()
        .map(|record| record_bytes(record.len()))
        .sum();

    let mut bytes = Vec::with_capacity(GROUP_HEADER_BYTES + unpadded_bytes + GROUP_ALIGN);
    bytes.resize(GROUP_HEADER_BYTES, 0);
    let mut record_count: u32 = 0;
    for record in records {
        bytes.extend_from_slice(&checked_len(record.len()).to_le_bytes());
        bytes.extend_from_slice(record);
        record_count += 1;
    }

    let body_len = checked_len(bytes.len() - GROUP_HEADER_BYTES);
    bytes.resize(bytes.len().next_multiple_of(GROUP_ALIGN), 0);
    let body_crc = checksum::crc32c(&[bytes.get(GROUP_HEADER_BYTES..).unwrap_or_default()]);
    let header = GroupHeader {
        body_len,
        group_number: start.group_number,
        record_count,
        flags,
        chain_hash: start.chain_hash,
        body_crc,
    };

    let header_bytes = encode_group_header(journal_id, &header);
    if let Some(header_slot) = bytes.get_mut(..GROUP_HEADER_BYTES) {
        header_slot.copy_from_slice(&header_bytes);
    }

    let end = Position {
        segment_number: start.segment_number,
        offset: start.offset + bytes.len() as u64,
        group_number: start.group_number + 1,
        chain_hash: checksum::sha256_16(&[&header_bytes]),
    };
    (bytes, end)
}

fn checked_len(len: usize) -> u32 {
    // A group holds at most `COMMIT_GROUP_BYTES_MAX`, or one larger record of up to
    // `MERGED_RECORD_BYTES_MAX`. Panic, so that an oversized group never reaches the disk.
    match u32::try_from(len) {
        Ok(len_u32) if len <= COMMIT_GROUP_BYTES_MAX + MERGED_RECORD_BYTES_MAX => len_u32,
        Ok(_) | Err(_) => {
            unreachable!("a group of {len} bytes was gathered, more than the limit")
        }
    }
}

fn encode_group_header(journal_id: u64, header: &GroupHeader) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(GROUP_HEADER_BYTES);
    bytes.extend_from_slice(GROUP_MAGIC.as_slice());
    bytes.extend_from_slice(&header.body_len.to_le_bytes());
    bytes.extend_from_slice(&header.group_number.to_le_bytes());
    bytes.extend_from_slice(&header.record_count.to_le_bytes());
    bytes.extend_from_slice(&header.flags.to_le_bytes());
    bytes.extend_from_slice(&header.chain_hash);
    bytes.extend_from_slice(&journal_id.to_le_bytes());
    bytes.extend_from_slice(&header.body_crc.to_le_bytes());
    finish_header(bytes)
}

/// Returns the length of `bytes` without its trailing zeros.
pub fn len_without_trailing_zeros(mut bytes: &[u8]) -> usize {
    // Most of a new segment is zeros, and `memcmp` skips them far faster than a loop over bytes.
    while let Some(rest) = bytes.strip_suffix(&[0; 512]) {
        bytes = rest;
    }

    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last_nonzero_index| last_nonzero_index + 1)
}

/// Returns `None` unless the bytes are a valid group header of the journal with this id.
pub fn decode_group_header(journal_id: u64, bytes: &[u8]) -> Option<GroupHeader> {
    let bytes: &[u8; GROUP_HEADER_BYTES] = bytes.first_chunk()?;
    if !bytes.starts_with(GROUP_MAGIC) {
        return None;
    }

    let header = GroupHeader {
        body_len: u32_at(bytes, 4)?,
        group_number: u64_at(bytes, 8)?,
        record_count: u32_at(bytes, 16)?,
        flags: u32_at(bytes, 20)?,
        chain_hash: *bytes.get(24..)?.first_chunk()?,
        body_crc: u32_at(bytes, 48)?,
    };
    // Re-encode the header and compare it. This verifies the tag, the zero padding and the
    // checksum.
    (encode_group_header(journal_id, &header).as_slice() == bytes).then_some(header)
}

/// A group that passed all checks.
#[derive(Debug)]
pub struct Group<'a> {
    pub header: GroupHeader,
    pub records: Vec<&'a [u8]>,
    /// The encoded size in bytes.
    pub encoded_len: usize,
    /// The chain hash that the next group's header must carry.
    pub next_chain_hash: [u8; 16],
}

/// Decodes the group at the start of `bytes`, or returns `None` if it is invalid. The caller must
/// check the group's number and chain hash.
pub fn decode_group(journal_id: u64, bytes: &[u8]) -> Option<Group<'_>> {
    let header = decode_group_header(journal_id, bytes)?;
    let body_len = usize::try_from(header.body_len).ok()?;
    let padded_body = bytes
        .get(GROUP_HEADER_BYTES..GROUP_HEADER_BYTES + body_len.next_multiple_of(GROUP_ALIGN))?;
    if checksum::crc32c(&[padded_body]) != header.body_crc {
        return None;
    }

    let mut rest = padded_body.get(..body_len)?;
    let mut records = Vec::new();
    for _ in 0..header.record_count {
        let (record_len, tail) = rest.split_first_chunk::<RECORD_HEADER_BYTES>()?;
        let record_len = usize::try_from(u32::from_le_bytes(*record_len)).ok()?;
        let (record, tail) = tail.split_at_checked(record_len)?;
        records.push(record);
        rest = tail;
    }

    let next_chain_hash = checksum::sha256_16(&[bytes.get(..GROUP_HEADER_BYTES)?]);
    rest.is_empty().then_some(Group {
        header,
        records,
        encoded_len: GROUP_HEADER_BYTES + padded_body.len(),
        next_chain_hash,
    })
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}
