//! Splits a JSON file into values. Accepts three forms: one value per line (NDJSON), concatenated
//! multi-line values, and an array of values. The array may be nested in an object.

use std::io;
use std::io::BufRead;

use serde::de::IgnoredAny;

use crate::import::table::RowInfo;
use crate::import::text::content_error;
use crate::import::wrapper::OuterObjectScanner;

/// How the values of a file are delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ValueFraming {
    /// Each line is one value, so an invalid line does not affect other values.
    Lines,
    /// A value ends where its brackets close. Commas and white space between values are skipped.
    Brackets,
}

pub struct JsonSplitter<R> {
    reader: R,
    /// The size limit of one value.
    value_bytes_max: usize,
    framing: ValueFraming,
    /// Whether the opening bracket of the top-level array has yet to be skipped.
    must_skip_array_start: bool,
    /// Whether the closing bracket of the top-level array has yet to be read.
    is_array_open: bool,
    /// The line number of the next byte, starting at 1.
    line: u64,
    /// The text of the value that was read last.
    text: Vec<u8>,
    nested_array: Option<NestedArray>,
}

/// The splitter's state if the values are the elements of an array inside an object.
struct NestedArray {
    /// The path of the array within the object, such as `data.items`.
    path: String,
    outer_object_scanner: OuterObjectScanner,
    /// Whether the reader is inside the array.
    is_open: bool,
    /// Whether an array has been found at `path` so far.
    was_found: bool,
}

impl<R: BufRead> JsonSplitter<R> {
    /// Detects how values are delimited, from the beginning of the file.
    pub fn open(mut reader: R, value_bytes_max: usize) -> io::Result<Self> {
        let sample = reader.fill_buf()?;
        let must_skip_array_start = sample.trim_ascii_start().starts_with(b"[");
        let framing = if must_skip_array_start || first_value_spans_lines(sample) {
            ValueFraming::Brackets
        } else {
            ValueFraming::Lines
        };
        Ok(Self {
            reader,
            value_bytes_max,
            framing,
            must_skip_array_start,
            is_array_open: must_skip_array_start,
            line: 1,
            text: Vec::new(),
            nested_array: None,
        })
    }

    /// Creates a splitter that returns the elements of the array at `path`. If the file has several
    /// top-level objects, such as the pages of an API response, the array in each of them is read.
    pub fn open_nested_array(reader: R, value_bytes_max: usize, path: &str) -> Self {
        let nested_array = NestedArray {
            path: path.to_owned(),
            outer_object_scanner: OuterObjectScanner::default(),
            is_open: false,
            was_found: false,
        };
        Self {
            reader,
            value_bytes_max,
            framing: ValueFraming::Brackets,
            must_skip_array_start: false,
            is_array_open: false,
            line: 1,
            text: Vec::new(),
            nested_array: Some(nested_array),
        }
    }

    /// Advances to the next element of the nested array, and returns whether there is one. If the
    /// splitter does not read a nested array, does nothing and returns true.
    fn advance_to_element(&mut self) -> io::Result<bool> {
        let Some(nested_array) = &mut self.nested_array else {
            return Ok(true);
        };
        loop {
            if nested_array.is_open {
                match self.reader.fill_buf()?.first().copied() {
                    None => {
                        return Err(content_error(format!(
                            "the file ends inside the array `{}`",
                            nested_array.path
                        )));
                    }
                    Some(b']') => nested_array.is_open = false,
                    Some(byte) if byte == b',' || byte.is_ascii_whitespace() => {
                        self.line += u64::from(byte == b'\n')
                    }
                    Some(_) => return Ok(true),
                }
                self.reader.consume(1);
                continue;
            }

            match nested_array
                .outer_object_scanner
                .next_array(&mut self.reader, &mut self.line)?
            {
                Some(path) if path == nested_array.path => {
                    nested_array.is_open = true;
                    nested_array.was_found = true;
                }
                Some(_) => nested_array.outer_object_scanner.skip_array(),
                None if nested_array.was_found => return Ok(false),
                None => {
                    return Err(content_error(format!(
                        "the file has no array `{}`",
                        nested_array.path
                    )));
                }
            }
        }
    }

    /// The text of the value that was read last.
    pub fn text(&self) -> &[u8] {
        self.text.trim_ascii()
    }

    /// Reads the next value into `text`, without validating it. Returns the value's line number and
    /// whether it is too long, or `None` at the end of the file.
    pub fn next_value(&mut self) -> io::Result<Option<RowInfo>> {
        loop {
            if !self.advance_to_element()? {
                return Ok(None);
            }
            let row = match self.framing {
                ValueFraming::Lines => self.read_line()?,
                ValueFraming::Brackets => self.read_bracketed_value()?,
            };
            if row.is_none_or(|row| row.is_too_long) || !self.text().is_empty() {
                return Ok(row);
            }
        }
    }

    fn read_line(&mut self) -> io::Result<Option<RowInfo>> {
        self.text.clear();
        let mut row = RowInfo {
            line: self.line,
            is_too_long: false,
            follows_blank_line: false,
        };
        let mut has_read_bytes = false;
        loop {
            let chunk = self.reader.fill_buf()?;
            if chunk.is_empty() {
                return Ok(has_read_bytes.then_some(row));
            }

            has_read_bytes = true;
            let newline_offset = chunk.iter().position(|byte| *byte == b'\n');
            let consumed_bytes = newline_offset.map_or(chunk.len(), |offset| offset + 1);
            self.text
                .extend_from_slice(chunk.get(..consumed_bytes).unwrap_or_default());
            self.reader.consume(consumed_bytes);

            if self.text.len() > self.value_bytes_max {
                row.is_too_long = true;
                self.text.clear();
            }
            if newline_offset.is_some() {
                self.line += 1;
                return Ok(Some(row));
            }
        }
    }

    fn read_bracketed_value(&mut self) -> io::Result<Option<RowInfo>> {
        self.text.clear();
        let mut bracket_depth = 0_usize;
        let mut is_in_string = false;
        let mut is_escaped = false;
        let mut row = None::<RowInfo>;

        loop {
            let chunk = self.reader.fill_buf()?;
            if chunk.is_empty() && self.is_array_open {
                return Err(content_error(
                    "the file ends inside its array, so it may be cut off".to_owned(),
                ));
            }
            if chunk.is_empty() {
                return Ok(row);
            }

            let mut consumed_bytes = 0;
            let mut is_value_complete = false;
            for byte in chunk {
                let is_separator = bracket_depth == 0
                    && !is_in_string
                    && (byte.is_ascii_whitespace() || b",]".contains(byte));
                // In a nested array, do not consume the byte after an element. It may be the
                // array's closing bracket, which `advance_to_element` must see.
                if is_separator && self.nested_array.is_some() {
                    is_value_complete = true;
                    break;
                }
                consumed_bytes += 1;
                self.is_array_open &= !(is_separator && *byte == b']');
                self.line += u64::from(*byte == b'\n');
                if row.is_none()
                    && (is_separator
                        || *byte == b'[' && std::mem::take(&mut self.must_skip_array_start))
                {
                    continue;
                }
                if is_separator {
                    is_value_complete = true;
                    break;
                }

                row.get_or_insert(RowInfo {
                    line: self.line,
                    is_too_long: false,
                    follows_blank_line: false,
                });
                self.text.push(*byte);
                match byte {
                    _ if is_escaped => is_escaped = false,
                    b'\\' if is_in_string => is_escaped = true,
                    b'"' => is_in_string = !is_in_string,
                    b'{' | b'[' if !is_in_string => bracket_depth += 1,
                    b'}' | b']' if !is_in_string => bracket_depth = bracket_depth.saturating_sub(1),
                    _ => {}
                }
            }

            self.reader.consume(consumed_bytes);
            if self.text.len() > self.value_bytes_max {
                row = row.map(|row| RowInfo {
                    is_too_long: true,
                    ..row
                });
                self.text.clear();
            }
            if is_value_complete {
                return Ok(row);
            }
        }
    }
}

/// Whether the first line begins a value that continues on the next lines.
fn first_value_spans_lines(sample: &[u8]) -> bool {
    let mut lines = sample.trim_ascii_start().split(|byte| *byte == b'\n');
    let first_line = lines.next().unwrap_or_default();
    let second_line = lines.next();
    let is_incomplete =
        serde_json::from_slice::<IgnoredAny>(first_line).is_err_and(|error| error.is_eof());
    // If the second line is a complete object, the file is NDJSON with a damaged first line.
    is_incomplete
        && second_line.is_some_and(|line| {
            !(line.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(line).is_ok())
        })
}
