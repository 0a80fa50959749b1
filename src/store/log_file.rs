//! A log of lines in bounded segments, with an index of time, level and marks for each block of
//! lines. One [`Writer`] appends. A [`Reader`] works from any process, with or without a writer.
//! The caller defines what lines mean and supplies a [`Mark`] for each.
//!
//! A line's position is the total size of all lines ever written before it. Segments are named by
//! the position of their first line, so positions stay valid when the oldest segment is removed.
//!
//! ```text
//! 00000000000000000000.log   lines, each ended by a newline          00000000000000000000.idx   entries (block.rs)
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
pub struct Mark {
    /// Orders lines in time.
    pub stamp: u64,
    /// 0 is the most important. The index treats levels above 7 as 7.
    pub level: u8,
    /// Searchable bits. A search skips a block that lacks one of its bits.
    pub marks: u128,
}

/// Reads a line's mark; `None` for a line that is damaged.
pub type ReadMark = fn(&[u8]) -> Option<Mark>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub segment_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Debug)]
pub struct Writer {
    dir: PathBuf,
    bounds: Bounds,
    read: ReadMark,
    /// The position of the current segment's first line.
    base: u64,
    log: File,
    index: File,
    /// Lines that are not in the file yet.
    waiting: Vec<u8>,
    /// The block that is being filled.
    open: Block,
}

impl Writer {
    /// Opens or creates a log. Cuts off a torn last line and completes the index.
    pub fn open(dir: &Path, bounds: Bounds, read: ReadMark) -> io::Result<Self> {
        data_dir::make(dir)?;
        let bases = read::bases(dir)?;
        let (last, sealed) = bases
            .split_last()
            .map_or((0, [].as_slice()), |(last, sealed)| (*last, sealed));
        for base in sealed {
            complete(dir, *base, read)?;
        }

        let (log, index, open) = reopen(dir, last, read)?;
        let mut writer = Self {
            dir: dir.to_owned(),
            bounds,
            read,
            base: last,
            log,
            index,
            waiting: Vec::new(),
            open,
        };
        writer.make_room()?;
        Ok(writer)
    }

    /// Adds a line and returns its position. Readers see it after [`Self::flush`]. Fails with
    /// `InvalidInput` if the line is too long, empty or contains a newline. After another error the
    /// lines since the last flush may be lost.
    pub fn append(&mut self, mark: &Mark, line: &[u8]) -> io::Result<u64> {
        if line.is_empty() || line.len() > LOG_LINE_BYTES_MAX || line.contains(&b'\n') {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let length = line.len() + 1;
        if self.segment_bytes() + length as u64 > self.bounds.segment_bytes && self.open.end() > 0 {
            self.rotate()?;
        }
        if self.open.bytes as usize + length > LOG_BLOCK_BYTES && self.open.bytes > 0 {
            self.end_block()?;
        }

        let at = self.position();
        self.waiting.extend_from_slice(line);
        self.waiting.push(b'\n');
        self.open.add(length, Some(mark));
        Ok(at)
    }

    /// Makes appended lines visible to readers. An error drops the buffered lines.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let written = self.log.write_all(&self.waiting);
        self.waiting.clear();

        if written.is_err() {
            // The file may hold a partial line, and the block counts lines that were not written.
            self.recover()?;
        }
        written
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
        Reader::new(self.dir.clone(), self.read)
    }

    fn segment_bytes(&self) -> u64 {
        u64::from(self.open.end())
    }

    fn end_block(&mut self) -> io::Result<()> {
        self.flush()?;
        if self.open.bytes > 0 {
            self.index.write_all(&self.open.encode())?;
        }
        self.open = Block::at(self.open.end());
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.end_block()?;
        let base = self.position();
        let (log, index, open) = reopen(&self.dir, base, self.read)?;
        (self.base, self.log, self.index, self.open) = (base, log, index, open);
        self.make_room()
    }

    /// Removes the oldest segments until a whole new one has room.
    fn make_room(&mut self) -> io::Result<()> {
        let sealed: Vec<u64> = read::bases(&self.dir)?
            .into_iter()
            .filter(|base| *base < self.base)
            .collect();

        let limit = self
            .bounds
            .total_bytes
            .saturating_sub(self.bounds.segment_bytes);
        for base in sealed {
            if self.base.saturating_sub(base) <= limit {
                break;
            }
            fs::remove_file(log_path(&self.dir, base))?;
            let _missing = fs::remove_file(index_path(&self.dir, base));
        }
        Ok(())
    }

    /// Resumes after the last complete line in the file.
    fn recover(&mut self) -> io::Result<()> {
        let (log, index, open) = reopen(&self.dir, self.base, self.read)?;
        (self.log, self.index, self.open) = (log, index, open);
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _lost = self.flush();
    }
}

/// Opens a segment for appending, cuts off a torn line and completes its index. A last block that
/// is less than half full stays open.
fn reopen(dir: &Path, base: u64, read: ReadMark) -> io::Result<(File, File, Block)> {
    let log = options().read(true).open(log_path(dir, base))?;
    let mut blocks = read::blocks(dir, base, &log, read)?;
    let end = blocks.last().map_or(0, Block::end);
    if log.metadata()?.len() > u64::from(end) {
        log.set_len(u64::from(end))?;
    }

    let open = match blocks.last() {
        Some(last) if (last.bytes as usize) < LOG_BLOCK_BYTES / 2 => blocks.pop(),
        Some(_) | None => None,
    };
    let index = write_index(dir, base, &blocks)?;
    Ok((log, index, open.unwrap_or_else(|| Block::at(end))))
}

/// Rebuilds the index of a full segment if it is incomplete.
fn complete(dir: &Path, base: u64, read: ReadMark) -> io::Result<()> {
    let log = File::open(log_path(dir, base))?;
    let known = read::known_blocks(dir, base, log.metadata()?.len());
    if known.last().map_or(0, |last| u64::from(last.end())) == log.metadata()?.len() {
        return Ok(());
    }
    let blocks = read::blocks(dir, base, &log, read)?;
    write_index(dir, base, &blocks).map(|_index| ())
}

fn write_index(dir: &Path, base: u64, blocks: &[Block]) -> io::Result<File> {
    let path = index_path(dir, base);
    let bytes: Vec<u8> = blocks.iter().flat_map(Block::encode).collect();
    let mut index = options().read(true).open(&path)?;
    if fs::read(&path)? != bytes {
        index.set_len(0)?;
        index.write_all(&bytes)?;
    }
    Ok(index)
}

fn options() -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    options.create(true).append(true).mode(0o600);
    options
}

fn log_path(dir: &Path, base: u64) -> PathBuf {
    dir.join(format!("{base:020}.log"))
}

fn index_path(dir: &Path, base: u64) -> PathBuf {
    dir.join(format!("{base:020}.idx"))
}
