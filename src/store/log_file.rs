//! A searchable log of text lines, stored in segment files of limited size. For each block of
//! lines, an index records the time range, the severity levels and a bit mask that searches can
//! filter by (see [`LineProperties`]). One [`Writer`] appends. A [`Reader`] works from any process,
//! with or without a writer. The caller defines what lines mean, and supplies each line's
//! properties.
//!
//! A line's position is the total size of all lines ever written before it. A segment's start
//! position is that of its first line. Segment files are named by start position, so positions stay
//! valid when the oldest segment is removed.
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
    /// Bits that the caller derives from the line, such as a Bloom filter of its fields. A block's
    /// mask is the union of its lines' bits. A search reads a block only if that mask has all the
    /// requested bits.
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
    /// The position of the current segment's first line.
    segment_start: u64,
    segment_file: File,
    index_file: File,
    /// Lines that are not in the file yet.
    buffer: Vec<u8>,
    /// The block that is being filled.
    open_block: Block,
}

impl Writer {
    /// Opens or creates a log. Truncates a torn last line, and adds any missing index entries.
    pub fn open(dir: &Path, limits: SizeLimits, parse_line: ParseLine) -> io::Result<Self> {
        data_dir::create_private_dir(dir)?;
        let segment_starts = read::segment_positions(dir)?;
        let (last_start, older_starts) = segment_starts
            .split_last()
            .map_or((0, [].as_slice()), |(last_start, older_starts)| {
                (*last_start, older_starts)
            });
        for segment_start in older_starts {
            complete_index(dir, *segment_start, parse_line)?;
        }

        let (segment_file, index_file, open_block) = open_segment(dir, last_start, parse_line)?;
        let mut writer = Self {
            dir: dir.to_owned(),
            limits,
            parse_line,
            segment_start: last_start,
            segment_file,
            index_file,
            buffer: Vec::new(),
            open_block,
        };
        writer.remove_oldest_segments()?;
        Ok(writer)
    }

    /// Adds a line and returns its position. Readers see it after [`Self::flush`]. Fails with
    /// `InvalidInput` if the line is too long, empty or contains a newline. After any other error,
    /// the lines appended since the last flush may be lost.
    pub fn append(&mut self, properties: &LineProperties, line: &[u8]) -> io::Result<u64> {
        if line.is_empty() || line.len() > LOG_LINE_BYTES_MAX || line.contains(&b'\n') {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let line_bytes = line.len() + 1;
        if self.segment_bytes() + line_bytes as u64 > self.limits.segment_bytes
            && self.open_block.end_offset() > 0
        {
            self.rotate()?;
        }
        if self.open_block.bytes as usize + line_bytes > LOG_BLOCK_BYTES
            && self.open_block.bytes > 0
        {
            self.finish_block()?;
        }

        let position = self.position();
        self.buffer.extend_from_slice(line);
        self.buffer.push(b'\n');
        self.open_block.add_line(line_bytes, Some(properties));
        Ok(position)
    }

    /// Makes appended lines visible to readers. An error drops the buffered lines.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let write_result = self.segment_file.write_all(&self.buffer);
        self.buffer.clear();

        if write_result.is_err() {
            // Reload the state from disk. The file may end in a partial line, and `open_block`
            // counts lines that were not written.
            self.reopen_segment()?;
        }
        write_result
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.segment_file.sync_data()
    }

    /// The position of the next line.
    pub fn position(&self) -> u64 {
        self.segment_start + self.segment_bytes()
    }

    pub fn reader(&self) -> Reader {
        Reader::new(self.dir.clone(), self.parse_line)
    }

    fn segment_bytes(&self) -> u64 {
        u64::from(self.open_block.end_offset())
    }

    fn finish_block(&mut self) -> io::Result<()> {
        self.flush()?;
        if self.open_block.bytes > 0 {
            self.index_file.write_all(&self.open_block.encode())?;
        }
        self.open_block = Block::empty_at(self.open_block.end_offset());
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.finish_block()?;
        let segment_start = self.position();
        let (segment_file, index_file, open_block) =
            open_segment(&self.dir, segment_start, self.parse_line)?;
        (
            self.segment_start,
            self.segment_file,
            self.index_file,
            self.open_block,
        ) = (segment_start, segment_file, index_file, open_block);
        self.remove_oldest_segments()
    }

    /// Removes the oldest segments until a full new segment fits within the total size limit.
    fn remove_oldest_segments(&mut self) -> io::Result<()> {
        let older_starts: Vec<u64> = read::segment_positions(&self.dir)?
            .into_iter()
            .filter(|segment_start| *segment_start < self.segment_start)
            .collect();

        let older_bytes_max = self
            .limits
            .total_bytes
            .saturating_sub(self.limits.segment_bytes);
        for segment_start in older_starts {
            if self.segment_start.saturating_sub(segment_start) <= older_bytes_max {
                break;
            }
            fs::remove_file(log_path(&self.dir, segment_start))?;
            let _best_effort = fs::remove_file(index_path(&self.dir, segment_start));
        }
        Ok(())
    }

    /// Reopens the current segment after a failed write, and resumes after its last complete line.
    fn reopen_segment(&mut self) -> io::Result<()> {
        let (segment_file, index_file, open_block) =
            open_segment(&self.dir, self.segment_start, self.parse_line)?;
        (self.segment_file, self.index_file, self.open_block) =
            (segment_file, index_file, open_block);
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _best_effort = self.flush();
    }
}

/// Opens a segment for appending, truncates a torn line and adds any missing index entries. Returns
/// the segment file, the index file and the block to fill next. The segment's last block is reused
/// if it is less than half full; otherwise a new block starts.
fn open_segment(
    dir: &Path,
    segment_start: u64,
    parse_line: ParseLine,
) -> io::Result<(File, File, Block)> {
    let segment_file = open_options()
        .read(true)
        .open(log_path(dir, segment_start))?;
    let mut blocks = read::summarized_blocks(dir, segment_start, &segment_file, parse_line)?;
    let end = blocks.last().map_or(0, Block::end_offset);
    if segment_file.metadata()?.len() > u64::from(end) {
        segment_file.set_len(u64::from(end))?;
    }

    let open_block = match blocks.last() {
        Some(last_block) if (last_block.bytes as usize) < LOG_BLOCK_BYTES / 2 => blocks.pop(),
        Some(_) | None => None,
    };
    let index_file = write_index(dir, segment_start, &blocks)?;
    Ok((
        segment_file,
        index_file,
        open_block.unwrap_or_else(|| Block::empty_at(end)),
    ))
}

/// Adds any missing entries to the index of a full segment.
fn complete_index(dir: &Path, segment_start: u64, parse_line: ParseLine) -> io::Result<()> {
    let segment_file = File::open(log_path(dir, segment_start))?;
    let indexed_blocks = read::indexed_blocks(dir, segment_start, segment_file.metadata()?.len());
    if indexed_blocks
        .last()
        .map_or(0, |last_block| u64::from(last_block.end_offset()))
        == segment_file.metadata()?.len()
    {
        return Ok(());
    }
    let blocks = read::summarized_blocks(dir, segment_start, &segment_file, parse_line)?;
    write_index(dir, segment_start, &blocks).map(|_index_file| ())
}

fn write_index(dir: &Path, segment_start: u64, blocks: &[Block]) -> io::Result<File> {
    let path = index_path(dir, segment_start);
    let bytes: Vec<u8> = blocks.iter().flat_map(Block::encode).collect();
    let mut index_file = open_options().read(true).open(&path)?;
    if fs::read(&path)? != bytes {
        index_file.set_len(0)?;
        index_file.write_all(&bytes)?;
    }
    Ok(index_file)
}

fn open_options() -> fs::OpenOptions {
    let mut open_options = fs::OpenOptions::new();
    open_options.create(true).append(true).mode(0o600);
    open_options
}

fn log_path(dir: &Path, segment_start: u64) -> PathBuf {
    dir.join(format!("{segment_start:020}.log"))
}

fn index_path(dir: &Path, segment_start: u64) -> PathBuf {
    dir.join(format!("{segment_start:020}.idx"))
}
