//! The index of a log segment (one file of text lines). Each entry summarizes a block of lines, so
//! that a search can skip the block. The entries are stored in a file beside the segment. Each
//! entry has 64 bytes, including its own checksum. The index can always be rebuilt from the lines.
//!
//! ```text
//! offset u32 │ bytes u32 │ line_count u32 │ level_mask u8 │ 11 zero bytes │ timestamp_min u64
//! │ timestamp_max u64 │ search_bits u128 │ 4 zero bytes │ crc32c u32
//! ```

use crate::log_file::LineProperties;
use ringfort_base::checksum;

pub const ENTRY_BYTES: usize = 64;
/// The bytes that the checksum covers.
const BODY_BYTES: usize = ENTRY_BYTES - 4;

/// The index entry for a run of consecutive, complete lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Block {
    /// The offset within the segment.
    pub offset: u32,
    /// The total length of the lines, including their newlines.
    pub bytes: u32,
    pub line_count: u32,
    /// One bit for each severity level that occurs in the block.
    pub level_mask: u8,
    pub timestamp_min: u64,
    pub timestamp_max: u64,
    /// The bitwise OR of all lines' [`LineProperties::search_bits`], a caller-defined mask such as
    /// a Bloom filter. A search reads the block only if all the requested bits are set here.
    pub search_bits: u128,
}

impl Block {
    /// An empty block that starts at `offset`.
    pub fn empty_at(offset: u32) -> Self {
        Self {
            offset,
            bytes: 0,
            line_count: 0,
            level_mask: 0,
            timestamp_min: u64::MAX,
            timestamp_max: 0,
            search_bits: 0,
        }
    }

    pub fn end_offset(&self) -> u32 {
        self.offset.saturating_add(self.bytes)
    }

    /// Adds a line of `line_len` bytes to the summary. `properties` is `None` for an unreadable
    /// line.
    pub fn add_line(&mut self, line_len: usize, properties: Option<&LineProperties>) {
        self.bytes = self
            .bytes
            .saturating_add(u32::try_from(line_len).unwrap_or(u32::MAX));
        self.line_count = self.line_count.saturating_add(1);
        if let Some(properties) = properties {
            self.level_mask |= level_bit(properties.level);
            self.timestamp_min = self.timestamp_min.min(properties.timestamp);
            self.timestamp_max = self.timestamp_max.max(properties.timestamp);
            self.search_bits |= properties.search_bits;
        }
    }

    pub fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = Vec::with_capacity(ENTRY_BYTES);
        bytes.extend_from_slice(&self.offset.to_le_bytes());
        bytes.extend_from_slice(&self.bytes.to_le_bytes());
        bytes.extend_from_slice(&self.line_count.to_le_bytes());
        bytes.push(self.level_mask);
        bytes.extend_from_slice(&[0; 11]);
        bytes.extend_from_slice(&self.timestamp_min.to_le_bytes());
        bytes.extend_from_slice(&self.timestamp_max.to_le_bytes());
        bytes.extend_from_slice(&self.search_bits.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        let crc = checksum::crc32c(&[&bytes]);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes.try_into().unwrap_or([0; ENTRY_BYTES])
    }

    /// Returns `None` for a damaged entry.
    pub fn decode(entry: &[u8]) -> Option<Self> {
        let (body, crc) = entry.split_at_checked(BODY_BYTES)?;
        if checksum::crc32c(&[body]).to_le_bytes() != crc {
            return None;
        }

        let u32_at = |offset: usize| {
            Some(u32::from_le_bytes(
                body.get(offset..offset + 4)?.try_into().ok()?,
            ))
        };
        let u64_at = |offset: usize| {
            Some(u64::from_le_bytes(
                body.get(offset..offset + 8)?.try_into().ok()?,
            ))
        };
        let search_bits = u128::from_le_bytes(body.get(40..56)?.try_into().ok()?);
        Some(Self {
            offset: u32_at(0)?,
            bytes: u32_at(4)?,
            line_count: u32_at(8)?,
            level_mask: *body.get(12)?,
            timestamp_min: u64_at(24)?,
            timestamp_max: u64_at(32)?,
            search_bits,
        })
    }
}

/// Decodes an index file. Stops at the first entry that is damaged, is empty, does not start where
/// the previous block ends, or extends past the segment's end.
pub fn decode_all(index_bytes: &[u8], segment_len: u64) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut previous_end = 0;
    for entry in index_bytes.as_chunks::<ENTRY_BYTES>().0 {
        let Some(block) = Block::decode(entry) else {
            break;
        };
        if block.offset != previous_end
            || block.bytes == 0
            || u64::from(block.end_offset()) > segment_len
        {
            break;
        }

        previous_end = block.end_offset();
        blocks.push(block);
    }
    blocks
}

/// The bit for a level in [`Block::level_mask`]. Levels above 7 share the bit of level 7.
pub fn level_bit(level: u8) -> u8 {
    1 << level.min(7)
}
