//! A searchable log of text lines, stored in segment files of limited size. For each block of
//! lines, an index records the time range, the severity levels and the search bits (see
//! [`LineProperties`]). One [`Writer`] appends. A [`Reader`] works from any process, with or
//! without a writer. The caller defines what lines mean, and supplies the indexed properties of
//! each line as a [`LineProperties`].
//!
//! A line's position is the total size of all lines ever written before it. Segments are named by
//! the position of their first line, so positions stay valid when the oldest segment is removed.
//!
//! ```text
//! 00000000000000000000.log   lines, each ended by a newline
//! 00000000000000000000.idx   index entries (block.rs)
//! ```
//!
//! The log is best effort: a line torn by a crash is cut off, an unreadable line is counted and
//! skipped, and a missing or damaged index is rebuilt.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::data_dir;
use ringfort_base::limits::{LOG_BLOCK_BYTES, LOG_LINE_BYTES_MAX};

pub mod block;
pub mod read;
#[cfg(test)]
mod tests;

use block::Block;
use read::Reader;

/// The indexed properties of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LineProperties {
    /// The line's timestamp, in any unit that orders lines by time.
    pub timestamp: u64,
    /// The severity, where 0 is the most severe. The index treats levels above 7 as 7.
    pub level: u8,
    /// Bits that the caller derives from the line, such as a Bloom filter of its fields. A search
    /// skips a block that lacks any of the requested bits.
    pub search_bits: u128,
}

/// Parses a line's indexed properties. Returns `None` for a damaged line.
pub type ParseLine = fn(&[u8]) -> Option<LineProperties>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeLimits {
    pub segment_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Debug)]
pub struct Writer {
    dir: PathBuf,
    limits: SizeLimits,
    parse_line: ParseLine,
    /// The base of the current segment: the position of its first line.
    base: u64,
    log: File,
    index: File,
    /// Lines that are not in the file yet.
    buffer: Vec<u8>,
    /// The block that is being filled.
    open_block: Block,
}

impl Writer {
    /// Opens or creates a log. Cuts off a torn last line and completes the index.
    pub fn open(dir: &Path, limits: SizeLimits, parse_line: ParseLine) -> io::Result<Self> {
        data_dir::create_private_dir(dir)?;
        let bases = read::segment_positions(dir)?;
        let (last_base, older_bases) = bases
            .split_last()
            .map_or((0, [].as_slice()), |(last_base, older_bases)| {
                (*last_base, older_bases)
            });
        for base in older_bases {
            complete_index(dir, *base, parse_line)?;
        }

        let (log, index, open_block) = open_segment(dir, last_base, parse_line)?;
        let mut writer = Self {
            dir: dir.to_owned(),
            limits,
            parse_line,
            base: last_base,
            log,
            index,
            buffer: Vec::new(),
            open_block,
        };
        writer.remove_oldest_segments()?;
        Ok(writer)
    }

    /// Adds a line and returns its position. Readers see it after [`Self::flush`]. Fails with
    /// `InvalidInput` if the line is too long, empty or contains a newline. After another error the
    /// lines since the last flush may be lost.
    pub fn append(&mut self, properties: &LineProperties, line: &[u8]) -> io::Result<u64> {
        if line.is_empty() || line.len() > LOG_LINE_BYTES_MAX || line.contains(&b'\n') {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let length = line.len() + 1;
        if self.segment_bytes() + length as u64 > self.limits.segment_bytes
            && self.open_block.end() > 0
        {
            self.rotate()?;
        }
        if self.open_block.bytes as usize + length > LOG_BLOCK_BYTES && self.open_block.bytes > 0 {
            self.end_block()?;
        }

        let position = self.position();
        self.buffer.extend_from_slice(line);
        self.buffer.push(b'\n');
        self.open_block.add_line(length, Some(properties));
        Ok(position)
    }

    /// Makes appended lines visible to readers. An error drops the buffered lines.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let write_result = self.log.write_all(&self.buffer);
        self.buffer.clear();

        if write_result.is_err() {
            // The file may hold a partial line, and the block counts lines that were not written.
            self.recover()?;
        }
        write_result
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.log.sync_data()
    }

    /// The position of the next line.
    pub fn position(&self) -> u64 {
        self.base + self.segment_bytes()
    }

    pub fn reader(&self) -> Reader {
        Reader::new(self.dir.clone(), self.parse_line)
    }

    fn segment_bytes(&self) -> u64 {
        u64::from(self.open_block.end())
    }

    fn end_block(&mut self) -> io::Result<()> {
        self.flush()?;
        if self.open_block.bytes > 0 {
            self.index.write_all(&self.open_block.encode())?;
        }
        self.open_block = Block::empty_at(self.open_block.end());
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.end_block()?;
        let base = self.position();
        let (log, index, open_block) = open_segment(&self.dir, base, self.parse_line)?;
        (self.base, self.log, self.index, self.open_block) = (base, log, index, open_block);
        self.remove_oldest_segments()
    }

    /// Removes the oldest segments until a full new segment fits within the total size limit.
    fn remove_oldest_segments(&mut self) -> io::Result<()> {
        let older_bases: Vec<u64> = read::segment_positions(&self.dir)?
            .into_iter()
            .filter(|base| *base < self.base)
            .collect();

        let older_bytes_max = self
            .limits
            .total_bytes
            .saturating_sub(self.limits.segment_bytes);
        for base in older_bases {
            if self.base.saturating_sub(base) <= older_bytes_max {
                break;
            }
            fs::remove_file(log_path(&self.dir, base))?;
            let _best_effort = fs::remove_file(index_path(&self.dir, base));
        }
        Ok(())
    }

    /// Resumes after the last complete line in the file.
    fn recover(&mut self) -> io::Result<()> {
        let (log, index, open_block) = open_segment(&self.dir, self.base, self.parse_line)?;
        (self.log, self.index, self.open_block) = (log, index, open_block);
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _best_effort = self.flush();
    }
}

/// Opens a segment for appending, cuts off a torn line and completes its index. A last block that
/// is less than half full is returned, so that the writer continues to fill it.
fn open_segment(dir: &Path, base: u64, parse_line: ParseLine) -> io::Result<(File, File, Block)> {
    let log = open_options().read(true).open(log_path(dir, base))?;
    let mut blocks = read::summarized_blocks(dir, base, &log, parse_line)?;
    let end = blocks.last().map_or(0, Block::end);
    if log.metadata()?.len() > u64::from(end) {
        log.set_len(u64::from(end))?;
    }

    let open_block = match blocks.last() {
        Some(last) if (last.bytes as usize) < LOG_BLOCK_BYTES / 2 => blocks.pop(),
        Some(_) | None => None,
    };
    let index = write_index(dir, base, &blocks)?;
    Ok((
        log,
        index,
        open_block.unwrap_or_else(|| Block::empty_at(end)),
    ))
}

/// Rebuilds the index of a full segment if it is incomplete.
fn complete_index(dir: &Path, base: u64, parse_line: ParseLine) -> io::Result<()> {
    let log = File::open(log_path(dir, base))?;
    let indexed_blocks = read::indexed_blocks(dir, base, log.metadata()?.len());
    if indexed_blocks
        .last()
        .map_or(0, |last| u64::from(last.end()))
        == log.metadata()?.len()
    {
        return Ok(());
    }
    let blocks = read::summarized_blocks(dir, base, &log, parse_line)?;
    write_index(dir, base, &blocks).map(|_index| ())
}

fn write_index(dir: &Path, base: u64, blocks: &[Block]) -> io::Result<File> {
    let path = index_path(dir, base);
    let bytes: Vec<u8> = blocks.iter().flat_map(Block::encode).collect();
    let mut index = open_options().read(true).open(&path)?;
    if fs::read(&path)? != bytes {
        index.set_len(0)?;
        index.write_all(&bytes)?;
    }
    Ok(index)
}

fn open_options() -> fs::OpenOptions {
    let mut open_options = fs::OpenOptions::new();
    open_options.create(true).append(true).mode(0o600);
    open_options
}

fn log_path(dir: &Path, base: u64) -> PathBuf {
    dir.join(format!("{base:020}.log"))
}

fn index_path(dir: &Path, base: u64) -> PathBuf {
    dir.join(format!("{base:020}.idx"))
}
