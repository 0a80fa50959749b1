//! Reads the intact data blocks of a damaged SSTable. This needs neither the table's block index
//! nor its trailer: the data blocks come first in the file, in key order, and each has a header
//! with its length and checksum.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use lsm_tree::coding::Decode;
use lsm_tree::file::MAGIC_BYTES;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{CompressionType, InternalValue};
use rustix::io::Errno;

/// The size of a disk sector. A read error affects a whole sector.
const SECTOR_BYTES: usize = 4096;

pub(super) enum TablePiece {
    /// The entries of one intact block.
    Entries(Vec<InternalValue>),
    /// Damaged bytes that may have held entries.
    Damaged,
}

/// Reads a whole file. Unreadable sectors are returned as zeros, and a missing file is returned as
/// empty.
pub(super) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };

    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    for (offset, sector) in (0..)
        .step_by(SECTOR_BYTES)
        .zip(bytes.chunks_mut(SECTOR_BYTES))
    {
        match file.read_exact_at(sector, offset) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => sector.fill(0),
            read_result => read_result?,
        }
    }
    Ok(bytes)
}

/// Splits the data section of a table file into intact blocks and damaged parts, in file order.
pub(super) fn read_pieces(file_bytes: &[u8]) -> impl Iterator<Item = TablePiece> {
    let mut unread_bytes = Some(file_bytes);
    std::iter::from_fn(move || {
        let block_and_rest = unread_bytes.take()?;
        let Ok(header) = Header::decode_from(&mut &*block_and_rest) else {
            unread_bytes = find_next_header(block_and_rest);
            return Some(TablePiece::Damaged);
        };
        if header.block_type != BlockType::Data {
            return None;
        }

        let Some((block, after_block)) =
            block_and_rest.split_at_checked(Header::serialized_len() + header.data_length as usize)
        else {
            return Some(TablePiece::Damaged);
        };
        unread_bytes = Some(after_block);
        Some(decode_block(block).map_or(TablePiece::Damaged, TablePiece::Entries))
    })
}

fn find_next_header(bytes: &[u8]) -> Option<&[u8]> {
    let mut candidates = (1..bytes.len()).filter_map(|offset| bytes.get(offset..));
    candidates
        .find(|rest| rest.starts_with(&MAGIC_BYTES) && Header::decode_from(&mut &**rest).is_ok())
}

fn decode_block(block: &[u8]) -> Option<Vec<InternalValue>> {
    // The compression type is stored only in the table's metadata, which may be lost. So infer the
    // type from the block's first byte. An uncompressed block begins with the type of its first
    // entry, which is below 16. In an LZ4 block, the upper four bits of the first byte count the
    // initial literals. There is at least one literal, so that byte is at least 16.
    let first_byte = *block.get(Header::serialized_len())?;
    let compression = if first_byte < 16 {
        CompressionType::None
    } else {
        CompressionType::Lz4
    };

    let block = DataBlock::new(Block::from_reader(&mut &*block, compression).ok()?);
    Some(
        block
            .iter()
            .map(|entry| entry.materialize(block.as_slice()))
            .collect(),
    )
}
