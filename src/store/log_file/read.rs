//! Reads a log in pages, forward or backward. A reader shares no state with the writer, so it works
//! in another process and on the log of a stopped node. A line's position is its byte offset in the
//! whole log. The log consists of segment files, and a segment's start is the position of its first
//! line. Each segment has an index that summarizes its blocks (runs of lines).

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
    /// A mask for the search terms, such as their Bloom filter bits. A line matches only if all of
    /// these bits are set in its own mask, [`LineProperties::search_bits`].
    pub search_bits: u128,
    pub lines_max: usize,
    /// The limit on the total size of the lines. The line that crosses the limit is still included.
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
    fn may_match_block(&self, block: &[u8]) -> bool;
    fn matches_line(&self, line: &[u8]) -> bool;
}

#[derive(Debug, Clone, Copy)]
pub struct MatchAll;

impl LineFilter for MatchAll {
    fn may_match_block(&self, _block: &[u8]) -> bool {
        true
    }

    fn matches_line(&self, _line: &[u8]) -> bool {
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
    /// The position at which the next page in the same direction starts.
    pub next_position: u64,
    /// Whether the read reached the log's end, or its beginning when reading backward.
    pub is_last: bool,
    /// How many of the scanned lines were unreadable.
    pub damaged_lines: u64,
    /// Whether lines are missing because the segment with the requested position was already
    /// removed.
    pub has_missed_lines: bool,
    /// The timestamp of the last line that the read scanned or skipped, or 0 if there was none. For
    /// a full page of `read_newest`, it is the page's lowest timestamp instead.
    pub reached_timestamp: u64,
    total_bytes: usize,
}

impl Page {
    /// Merges `lines` into the page and keeps those with the highest timestamps.
    fn keep_newest(&mut self, mut lines: Vec<Line>, query: &PageQuery) {
        lines.append(&mut self.lines);
        lines.sort_by_key(|line| line.properties.timestamp);
        self.total_bytes = 0;
        while !self.is_full(query)
            && let Some(line) = lines.pop()
        {
            self.total_bytes += line.bytes.len();
            self.reached_timestamp = line.properties.timestamp;
            self.lines.push(line);
        }
    }

    fn is_full(&self, query: &PageQuery) -> bool {
        self.lines.len() >= query.lines_max
            || (!self.lines.is_empty() && self.total_bytes >= query.bytes_max)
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
        let segment_starts = segment_positions(&self.dir)?;
        let first_position = segment_starts.first().copied().unwrap_or_default();
        let mut page = Page::default();

        match start {
            ReadFrom::From(start_position) => {
                page.has_missed_lines = start_position < first_position;
                page.next_position = start_position.max(first_position);
                // Start with the segment that contains the position.
                let first_segment_index = segment_starts
                    .partition_point(|segment_start| *segment_start <= start_position)
                    .saturating_sub(1);
                for segment_start in segment_starts
                    .get(first_segment_index..)
                    .unwrap_or_default()
                {
                    if !self.scan_forward(*segment_start, query, filter, &mut page)? {
                        return Ok(page);
                    }
                }
            }
            ReadFrom::Before(end_position) => {
                page.has_missed_lines = end_position < first_position;
                page.next_position = end_position;
                for segment_start in segment_starts
                    .iter()
                    .rev()
                    .filter(|segment_start| **segment_start < end_position)
                {
                    if !self.scan_backward(*segment_start, query, filter, &mut page)? {
                        return Ok(page);
                    }
                }
            }
        }

        page.is_last = true;
        Ok(page)
    }

    /// Returns the lines with the highest timestamps, wherever they are in the log. After the clock
    /// was set back, these may not be the log's last lines.
    ///
    /// To page backward by time, call this again for the timestamps below
    /// [`Page::reached_timestamp`].
    pub fn read_newest(&self, query: &PageQuery, filter: &dyn LineFilter) -> io::Result<Page> {
        let mut page = self.read_page(ReadFrom::Before(u64::MAX), query, filter)?;
        let mut end_position = page.next_position;
        let mut is_at_log_start = page.is_last;

        // A page that the deadline cut short is not full, and is returned unchanged.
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
            // Search the rest of the log for higher timestamps. If the log is in timestamp order,
            // this is cheap: every indexed block is skipped unread.
            let newer_query = PageQuery {
                since: lowest_timestamp.saturating_add(1),
                ..*query
            };
            let newer_page =
                self.read_page(ReadFrom::Before(end_position), &newer_query, filter)?;
            if newer_page.lines.is_empty() {
                break;
            }
            (end_position, is_at_log_start) = (newer_page.next_position, newer_page.is_last);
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

    /// The position after the log's last byte, even if the last line is torn (incomplete).
    pub fn end_position(&self) -> io::Result<u64> {
        let Some(last_start) = segment_positions(&self.dir)?.pop() else {
            return Ok(0);
        };
        let bytes =
            fs::metadata(log_path(&self.dir, last_start)).map_or(0, |metadata| metadata.len());
        Ok(last_start.saturating_add(bytes))
    }

    /// The total size of all segments, excluding their indexes.
    pub fn total_bytes(&self) -> io::Result<u64> {
        let metadata_results = segment_positions(&self.dir)?
            .into_iter()
            .map(|segment_start| fs::metadata(log_path(&self.dir, segment_start)));
        Ok(metadata_results
            .filter_map(Result::ok)
            .map(|metadata| metadata.len())
            .sum())
    }

    /// Adds a segment's matching lines to `page`. Returns whether to continue with the next
    /// segment.
    fn scan_forward(
        &self,
        segment_start: u64,
        query: &PageQuery,
        filter: &dyn LineFilter,
        page: &mut Page,
    ) -> io::Result<bool> {
        let Some((segment_file, blocks)) = self.open_segment(segment_start)? else {
            return Ok(true);
        };
        for block in blocks {
            if segment_start + u64::from(block.end_offset()) <= page.next_position {
                continue;
            }
            if page.must_end(query) {
                return Ok(false);
            }
            if let Some(bytes) = self.read_block(&segment_file, &block, query, filter)? {
                for (position, line) in split_lines(segment_start + u64::from(block.offset), &bytes)
                {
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
            page.next_position = segment_start + u64::from(block.end_offset());
        }
        Ok(true)
    }

    fn scan_backward(
        &self,
        segment_start: u64,
        query: &PageQuery,
        filter: &dyn LineFilter,
        page: &mut Page,
    ) -> io::Result<bool> {
        let Some((segment_file, blocks)) = self.open_segment(segment_start)? else {
            return Ok(true);
        };
        for block in blocks.into_iter().rev() {
            if segment_start + u64::from(block.offset) >= page.next_position {
                continue;
            }
            if page.must_end(query) {
                return Ok(false);
            }
            if let Some(bytes) = self.read_block(&segment_file, &block, query, filter)? {
                let block_lines: Vec<(u64, &[u8])> =
                    split_lines(segment_start + u64::from(block.offset), &bytes).collect();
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
            page.next_position = segment_start + u64::from(block.offset);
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
        if is_match && filter.matches_line(line) {
            page.total_bytes += line.len();
            page.lines.push(Line {
                position,
                properties,
                bytes: line.to_vec(),
            });
        }
        page.reached_timestamp = properties.timestamp;
    }

    /// Returns `None` if the segment was removed.
    fn open_segment(&self, segment_start: u64) -> io::Result<Option<(File, Vec<Block>)>> {
        let segment_file = match File::open(log_path(&self.dir, segment_start)) {
            Ok(segment_file) => segment_file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let blocks = list_blocks(&self.dir, segment_start, &segment_file)?;
        Ok(Some((segment_file, blocks)))
    }

    /// Returns `None` if the block cannot contain a match.
    fn read_block(
        &self,
        segment_file: &File,
        block: &Block,
        query: &PageQuery,
        filter: &dyn LineFilter,
    ) -> io::Result<Option<Vec<u8>>> {
        // A block that is not indexed has `line_count == 0` and must be read.
        if block.line_count > 0 && !may_match(block, query) {
            return Ok(None);
        }
        let bytes = read_exact_at(segment_file, u64::from(block.offset), block.bytes as usize)?;
        Ok(filter.may_match_block(&bytes).then_some(bytes))
    }
}

fn may_match(block: &Block, query: &PageQuery) -> bool {
    // A block with only damaged lines has an empty level mask. Read it, so that its lines are
    // counted in `Page::damaged_lines`.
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

/// Splits `bytes`, which start at `position` in the log, into lines. Yields each line with its
/// position.
fn split_lines(position: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines.scan(position, |next_position, line| {
        let line_position = *next_position;
        *next_position += line.len() as u64;
        Some((line_position, line.strip_suffix(b"\n").unwrap_or(line)))
    })
}

/// The start positions of all segments, in order. A missing directory has none.
pub fn segment_positions(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut segment_starts = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let segment_start = name
            .to_str()
            .and_then(|name| name.strip_suffix(".log"))
            .filter(|name| name.len() == 20);
        segment_starts
            .extend(segment_start.and_then(|segment_start| segment_start.parse::<u64>().ok()));
    }
    segment_starts.sort_unstable();
    Ok(segment_starts)
}

/// The blocks that are in the index.
pub fn indexed_blocks(dir: &Path, segment_start: u64, segment_bytes: u64) -> Vec<Block> {
    // Do not load a file that is too large to be this segment's index.
    let path = index_path(dir, segment_start);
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
fn list_blocks(dir: &Path, segment_start: u64, segment_file: &File) -> io::Result<Vec<Block>> {
    // The writer may append lines and index entries concurrently. Read the segment's size once,
    // before its index, and ignore index entries that extend past that size.
    let segment_size = segment_file.size()?;
    let mut blocks = indexed_blocks(dir, segment_start, segment_size);

    let mut offset = blocks.last().map_or(0, Block::end_offset);
    while let Some(block_len) = next_block_len(segment_file, offset, segment_size)? {
        blocks.push(Block {
            bytes: block_len,
            ..Block::empty_at(offset)
        });
        offset = offset.saturating_add(block_len);
    }
    Ok(blocks)
}

/// Like `list_blocks`, but also summarizes the blocks that are not indexed.
pub fn summarized_blocks(
    dir: &Path,
    segment_start: u64,
    segment_file: &File,
    parse_line: ParseLine,
) -> io::Result<Vec<Block>> {
    let mut blocks = list_blocks(dir, segment_start, segment_file)?;
    for block in blocks.iter_mut().filter(|block| block.line_count == 0) {
        let bytes = read_exact_at(segment_file, u64::from(block.offset), block.bytes as usize)?;
        let mut summary = Block::empty_at(block.offset);
        for (_, line) in split_lines(0, &bytes) {
            summary.add_line(line.len() + 1, parse_line(line).as_ref());
        }
        // The loop counts a newline for every line, but a damaged block may lack its final newline.
        // So use the block's actual size.
        summary.bytes = block.bytes;
        *block = summary;
    }
    Ok(blocks)
}

/// The size of the next block of complete lines, or `None` if no complete line is left. If no
/// newline occurs within the maximum line length, the bytes are damaged and form a block of their
/// own.
fn next_block_len(segment_file: &File, offset: u32, segment_size: u64) -> io::Result<Option<u32>> {
    let remaining_bytes =
        usize::try_from(segment_size.saturating_sub(u64::from(offset))).unwrap_or(usize::MAX);
    let mut bytes = vec![0; remaining_bytes.min(LOG_BLOCK_BYTES.max(LOG_LINE_BYTES_MAX + 1))];

    let mut bytes_read = 0;
    while let Some(rest) = bytes.get_mut(bytes_read..)
        && !rest.is_empty()
    {
        match segment_file.read_at(rest, u64::from(offset) + bytes_read as u64)? {
            0 => break,
            len => bytes_read += len,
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
