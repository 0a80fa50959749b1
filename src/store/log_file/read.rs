//! Reads a log in pages, forward or backward. It shares no state with the writer, so it works in
//! another process and on the log of a stopped node. A line's position is its byte offset in the
//! whole log. The log consists of segment files, and a segment's `base` is the position of its
//! first line.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use crate::disk::{DiskFile, read_exact_at};
use crate::log_file::block::Block;
use crate::log_file::{LineProperties, ParseLine, block, index_path, log_path};
use ringfort_base::limits::{
    LOG_BLOCK_BYTES, LOG_LINE_BYTES_MAX, LOG_PAGE_BYTES_MAX, LOG_PAGE_LINES_MAX,
};
use ringfort_base::time;

#[derive(Debug, Clone)]
pub struct Reader {
    dir: PathBuf,
    parse_line: ParseLine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFrom {
    /// Lines from this position on, oldest first.
    From(u64),
    /// Lines before this position, newest first; `u64::MAX` starts at the end of the log.
    Before(u64),
}

/// The filter and limits of a page. The default matches everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageQuery {
    /// The lowest timestamp, inclusive.
    pub since: u64,
    /// The highest timestamp, inclusive.
    pub until: u64,
    /// The least severe level that matches. Level 0 is the most severe.
    pub level_max: u8,
    /// A line matches only if it has all of these [`LineProperties::search_bits`].
    pub search_bits: u128,
    pub lines_max: usize,
    /// A page may exceed this by its last line.
    pub bytes_max: usize,
    /// When to stop searching.
    pub deadline: Option<Instant>,
}

impl Default for PageQuery {
    fn default() -> Self {
        Self {
            since: 0,
            until: u64::MAX,
            level_max: u8::MAX,
            search_bits: 0,
            lines_max: LOG_PAGE_LINES_MAX,
            bytes_max: LOG_PAGE_BYTES_MAX,
            deadline: None,
        }
    }
}

/// Filters lines by content.
pub trait LineFilter {
    /// Whether a block may contain a match. `false` skips all its lines.
    fn may_be_in(&self, block: &[u8]) -> bool;
    fn takes(&self, line: &[u8]) -> bool;
}

#[derive(Debug, Clone, Copy)]
pub struct MatchAll;

impl LineFilter for MatchAll {
    fn may_be_in(&self, _block: &[u8]) -> bool {
        true
    }

    fn takes(&self, _line: &[u8]) -> bool {
        true
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub position: u64,
    pub properties: LineProperties,
    pub bytes: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    /// The lines are in the requested order.
    pub lines: Vec<Line>,
    /// The position of the next page in the same direction.
    pub next_position: u64,
    /// Whether the log's end, or its beginning, was reached.
    pub is_last: bool,
    /// How many of the scanned lines were unreadable.
    pub damaged_lines: u64,
    /// Whether lines are missing because the segment with the requested position was already
    /// removed.
    pub has_missed_lines: bool,
    /// The timestamp of the last line that was scanned or skipped, or 0.
    pub reached_timestamp: u64,
    bytes: usize,
}

impl Page {
    /// Merges `lines` into the page and keeps those with the highest timestamps.
    fn keep_newest(&mut self, mut lines: Vec<Line>, query: &PageQuery) {
        lines.append(&mut self.lines);
        lines.sort_by_key(|line| line.properties.timestamp);
        self.bytes = 0;
        while !self.is_full(query)
            && let Some(line) = lines.pop()
        {
            self.bytes += line.bytes.len();
            self.reached_timestamp = line.properties.timestamp;
            self.lines.push(line);
        }
    }

    fn is_full(&self, query: &PageQuery) -> bool {
        self.lines.len() >= query.lines_max
            || (!self.lines.is_empty() && self.bytes >= query.bytes_max)
    }

    /// Whether the page is full or the deadline has passed.
    fn must_end(&self, query: &PageQuery) -> bool {
        self.is_full(query)
            || query
                .deadline
                .is_some_and(|deadline| time::mono() >= deadline)
    }
}

impl Reader {
    /// A missing directory is an empty log.
    pub fn new(dir: PathBuf, parse_line: ParseLine) -> Self {
        Self { dir, parse_line }
    }

    pub fn read_page(
        &self,
        start: ReadFrom,
        query: &PageQuery,
        filter: &dyn LineFilter,
    ) -> io::Result<Page> {
        let bases = segment_positions(&self.dir)?;
        let first_position = bases.first().copied().unwrap_or_default();
        let mut page = Page::default();

        match start {
            ReadFrom::From(from) => {
                page.has_missed_lines = from < first_position;
                page.next_position = from.max(first_position);
                // Start with the segment that contains the position.
                let first_segment = bases
                    .partition_point(|base| *base <= from)
                    .saturating_sub(1);
                for base in bases.get(first_segment..).unwrap_or_default() {
                    if !self.scan_forward(*base, query, filter, &mut page)? {
                        return Ok(page);
                    }
                }
            }
            ReadFrom::Before(before) => {
                page.has_missed_lines = before < first_position;
                page.next_position = before;
                for base in bases.iter().rev().filter(|base| **base < before) {
                    if !self.scan_backward(*base, query, filter, &mut page)? {
                        return Ok(page);
                    }
                }
            }
        }

        page.is_last = true;
        Ok(page)
    }

    /// Returns the lines with the highest timestamps. If the clock was set back, those are not the
    /// last lines of the log, and a caller that pages backward by [`Page::reached_timestamp`] would
    /// miss them if only the last lines were returned.
    pub fn read_newest(&self, query: &PageQuery, filter: &dyn LineFilter) -> io::Result<Page> {
        let mut page = self.read_page(ReadFrom::Before(u64::MAX), query, filter)?;
        let mut before = page.next_position;
        let mut is_at_log_start = page.is_last;

        // If the page ended at the deadline without being full, it is returned unchanged.
        while !is_at_log_start && page.is_full(query) {
            let Some(lowest_timestamp) = page
                .lines
                .iter()
                .map(|line| line.properties.timestamp)
                .min()
            else {
                break;
            };
            page.reached_timestamp = lowest_timestamp;
            // Search the rest of the log for higher timestamps. If the log is in order, the index
            // rules out all indexed blocks without reading them.
            let newer_query = PageQuery {
                since: lowest_timestamp.saturating_add(1),
                ..*query
            };
            let newer_page = self.read_page(ReadFrom::Before(before), &newer_query, filter)?;
            if newer_page.lines.is_empty() {
                break;
            }
            (before, is_at_log_start) = (newer_page.next_position, newer_page.is_last);
            page.keep_newest(newer_page.lines, query);
        }
        Ok(page)
    }

    /// The last lines, oldest first.
    pub fn tail(&self, lines_max: usize) -> io::Result<Vec<Line>> {
        let query = PageQuery {
            lines_max,
            ..PageQuery::default()
        };
        let mut page = self.read_page(ReadFrom::Before(u64::MAX), &query, &MatchAll)?;
        page.lines.reverse();
        Ok(page.lines)
    }

    /// The position after the last line, including a torn one.
    pub fn end_position(&self) -> io::Result<u64> {
        let Some(last) = segment_positions(&self.dir)?.pop() else {
            return Ok(0);
        };
        let bytes = fs::metadata(log_path(&self.dir, last)).map_or(0, |metadata| metadata.len());
        Ok(last.saturating_add(bytes))
    }

    /// Bytes of lines in the log.
    pub fn bytes(&self) -> io::Result<u64> {
        let sizes = segment_positions(&self.dir)?
            .into_iter()
            .map(|base| fs::metadata(log_path(&self.dir, base)));
        Ok(sizes
            .filter_map(Result::ok)
            .map(|metadata| metadata.len())
            .sum())
    }

    /// Scans a segment. Returns whether to continue with the next.
    fn scan_forward(
        &self,
        base: u64,
        query: &PageQuery,
        filter: &dyn LineFilter,
        page: &mut Page,
    ) -> io::Result<bool> {
        let Some((log, blocks)) = self.open_segment(base)? else {
            return Ok(true);
        };
        for block in blocks {
            if base + u64::from(block.end()) <= page.next_position {
                continue;
            }
            if page.must_end(query) {
                return Ok(false);
            }
            if let Some(bytes) = self.read_block(&log, &block, query, filter)? {
                for (position, line) in split_lines(base + u64::from(block.offset), &bytes) {
                    if position < page.next_position {
                        continue;
                    }
                    if page.must_end(query) {
                        return Ok(false);
                    }
                    self.add_if_match(position, line, query, filter, page);
                    page.next_position = position + line.len() as u64 + 1;
                }
            }

            if block.timestamp_max > 0 {
                page.reached_timestamp = block.timestamp_max;
            }
            page.next_position = base + u64::from(block.end());
        }
        Ok(true)
    }

    fn scan_backward(
        &self,
        base: u64,
        query: &PageQuery,
        filter: &dyn LineFilter,
        page: &mut Page,
    ) -> io::Result<bool> {
        let Some((log, blocks)) = self.open_segment(base)? else {
            return Ok(true);
        };
        for block in blocks.into_iter().rev() {
            if base + u64::from(block.offset) >= page.next_position {
                continue;
            }
            if page.must_end(query) {
                return Ok(false);
            }
            if let Some(bytes) = self.read_block(&log, &block, query, filter)? {
                let block_lines: Vec<(u64, &[u8])> =
                    split_lines(base + u64::from(block.offset), &bytes).collect();
                for (position, line) in block_lines.into_iter().rev() {
                    if position >= page.next_position {
                        continue;
                    }
                    if page.must_end(query) {
                        return Ok(false);
                    }
                    self.add_if_match(position, line, query, filter, page);
                    page.next_position = position;
                }
            }

            if block.timestamp_min < u64::MAX {
                page.reached_timestamp = block.timestamp_min;
            }
            page.next_position = base + u64::from(block.offset);
        }
        Ok(true)
    }

    fn add_if_match(
        &self,
        position: u64,
        line: &[u8],
        query: &PageQuery,
        filter: &dyn LineFilter,
        page: &mut Page,
    ) {
        let Some(properties) = (self.parse_line)(line) else {
            page.damaged_lines += 1;
            return;
        };

        let is_match = (query.since..=query.until).contains(&properties.timestamp)
            && properties.level <= query.level_max
            && properties.search_bits & query.search_bits == query.search_bits;
        if is_match && filter.takes(line) {
            page.bytes += line.len();
            page.lines.push(Line {
                position,
                properties,
                bytes: line.to_vec(),
            });
        }
        page.reached_timestamp = properties.timestamp;
    }

    /// Returns `None` if the segment was removed.
    fn open_segment(&self, base: u64) -> io::Result<Option<(File, Vec<Block>)>> {
        let log = match File::open(log_path(&self.dir, base)) {
            Ok(log) => log,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let blocks = block_bounds(&self.dir, base, &log)?;
        Ok(Some((log, blocks)))
    }

    /// Returns `None` if the block cannot contain a match.
    fn read_block(
        &self,
        log: &File,
        block: &Block,
        query: &PageQuery,
        filter: &dyn LineFilter,
    ) -> io::Result<Option<Vec<u8>>> {
        // A block that is not indexed has `lines == 0` and must be read.
        if block.line_count > 0 && !may_match(block, query) {
            return Ok(None);
        }
        let bytes = read_exact_at(log, u64::from(block.offset), block.bytes as usize)?;
        Ok(filter.may_be_in(&bytes).then_some(bytes))
    }
}

fn may_match(block: &Block, query: &PageQuery) -> bool {
    // A block with only damaged lines has no level. The block is read anyway, so that those lines
    // are counted.
    if block.level_mask == 0 {
        return true;
    }

    let requested_levels = match query.level_max {
        7.. => u8::MAX,
        level_max => (block::level_bit(level_max) << 1).wrapping_sub(1),
    };
    let has_level = block.level_mask & requested_levels != 0;
    let overlaps_in_time = block.timestamp_min <= query.until && block.timestamp_max >= query.since;
    let has_search_bits = block.search_bits & query.search_bits == query.search_bits;
    has_level && overlaps_in_time && has_search_bits
}

/// Splits bytes into lines with their positions.
fn split_lines(position: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines.scan(position, |next, line| {
        let at = *next;
        *next += line.len() as u64;
        Some((at, line.strip_suffix(b"\n").unwrap_or(line)))
    })
}

/// The start positions of all segments, in order. A missing directory has none.
pub fn segment_positions(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut bases = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let base = name
            .to_str()
            .and_then(|name| name.strip_suffix(".log"))
            .filter(|name| name.len() == 20);
        bases.extend(base.and_then(|base| base.parse::<u64>().ok()));
    }
    bases.sort_unstable();
    Ok(bases)
}

/// The blocks that are in the index.
pub fn indexed_blocks(dir: &Path, base: u64, segment_bytes: u64) -> Vec<Block> {
    // Do not load a file that is too large to be this segment's index.
    let path = index_path(dir, base);
    let has_plausible_size =
        fs::metadata(&path).is_ok_and(|metadata| metadata.len() <= segment_bytes.max(1) * 2);
    let bytes = if has_plausible_size {
        fs::read(path).unwrap_or_default()
    } else {
        Vec::new()
    };
    block::decode_all(&bytes, segment_bytes)
}

/// The blocks of a segment up to its last complete line. Blocks that are not indexed have only an
/// offset and a size.
fn block_bounds(dir: &Path, base: u64, log: &File) -> io::Result<Vec<Block>> {
    // Read the log's size first, because the index is written after the log.
    let size = log.size()?;
    let mut blocks = indexed_blocks(dir, base, size);

    let mut offset = blocks.last().map_or(0, Block::end);
    while let Some(bytes) = next_block_bytes(log, offset, size)? {
        blocks.push(Block {
            bytes,
            ..Block::empty_at(offset)
        });
        offset = offset.saturating_add(bytes);
    }
    Ok(blocks)
}

/// Like `block_bounds`, but also summarizes the blocks that are not indexed.
pub fn summarized_blocks(
    dir: &Path,
    base: u64,
    log: &File,
    parse_line: ParseLine,
) -> io::Result<Vec<Block>> {
    let mut blocks = block_bounds(dir, base, log)?;
    for block in blocks.iter_mut().filter(|block| block.line_count == 0) {
        let bytes = read_exact_at(log, u64::from(block.offset), block.bytes as usize)?;
        let mut summary = Block::empty_at(block.offset);
        for (_, line) in split_lines(0, &bytes) {
            summary.add_line(line.len() + 1, parse_line(line).as_ref());
        }
        // A run of damaged bytes has no final newline, so the sum above may be one byte too large.
        summary.bytes = block.bytes;
        *block = summary;
    }
    Ok(blocks)
}

/// The size of the next block of complete lines, or `None` if no complete line is left. A run
/// without a newline that is longer than any valid line is damaged, and becomes its own block.
fn next_block_bytes(log: &File, offset: u32, size: u64) -> io::Result<Option<u32>> {
    let remaining_bytes =
        usize::try_from(size.saturating_sub(u64::from(offset))).unwrap_or(usize::MAX);
    let mut bytes = vec![0; remaining_bytes.min(LOG_BLOCK_BYTES.max(LOG_LINE_BYTES_MAX + 1))];

    let mut bytes_read = 0;
    while let Some(rest) = bytes.get_mut(bytes_read..)
        && !rest.is_empty()
    {
        match log.read_at(rest, u64::from(offset) + bytes_read as u64)? {
            0 => break,
            read => bytes_read += read,
        }
    }
    bytes.truncate(bytes_read);

    let block_bytes = match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(last_newline) => last_newline + 1,
        None if bytes_read > LOG_LINE_BYTES_MAX => bytes_read,
        None => return Ok(None),
    };
    Ok(u32::try_from(block_bytes).ok())
}
