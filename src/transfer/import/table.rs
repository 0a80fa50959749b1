//! A CSV reader. The `csv` crate is not used here for two reasons. It silently accepts an unclosed
//! quote or text after a closing quote, and it reports wrong line numbers with CR LF.

use std::io;
use std::io::BufRead;

use crate::import::layout::SKIP_LINES_ADVICE;
use crate::import::text::content_error;
use ringfort_base::limits::IMPORT_ROW_BYTES_MAX;

pub const SEPARATORS: [u8; 4] = *b",;\t|";

/// How many rows are examined to detect the separator and the layout.
pub const SAMPLE_ROWS: usize = 50;

pub struct CsvReader<R> {
    reader: R,
    separator: u8,
    /// The line number of the next byte, starting at 1.
    line: u64,
    /// Whether a CR ended the last row. If an LF follows, it is skipped.
    is_after_cr: bool,
    /// Whether a space follows each separator. That space is not part of the field.
    has_space_after_separator: bool,
    /// Whether the input is a converted workbook sheet. `line` then counts rows, and ignores line
    /// breaks in cells.
    is_sheet: bool,
    fields: Fields,
}

/// The fields of one row, stored back to back in one buffer.
#[derive(Debug, Default)]
pub struct Fields {
    text: Vec<u8>,
    /// The offset in `text` at which each field ends.
    field_end_offsets: Vec<usize>,
    /// Whether the row's first field is in quotes.
    is_first_field_quoted: bool,
}

impl Fields {
    pub fn len(&self) -> usize {
        self.field_end_offsets.len()
    }

    pub fn get(&self, index: usize) -> Option<&str> {
        let start_offset = index.checked_sub(1).map_or(Some(0), |previous_index| {
            self.field_end_offsets.get(previous_index).copied()
        })?;
        std::str::from_utf8(
            self.text
                .get(start_offset..*self.field_end_offsets.get(index)?)?,
        )
        .ok()
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    pub fn is_first_field_quoted(&self) -> bool {
        self.is_first_field_quoted
    }

    fn clear(&mut self) {
        self.text.clear();
        self.field_end_offsets.clear();
        self.is_first_field_quoted = false;
    }

    fn end_field(&mut self) {
        self.field_end_offsets.push(self.text.len());
    }
}

/// The reader's position within a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReaderState {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote that either closes the field or begins an escaped quote.
    AfterQuote,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowInfo {
    /// The row's first line.
    pub line: u64,
    /// Whether the row exceeds the size limit. Its fields were then discarded.
    pub is_too_long: bool,
    pub follows_blank_line: bool,
}

impl<R: BufRead> CsvReader<R> {
    pub fn new(reader: R, separator: u8, line: u64) -> Self {
        Self {
            reader,
            separator,
            line,
            is_after_cr: false,
            has_space_after_separator: false,
            is_sheet: false,
            fields: Fields::default(),
        }
    }

    /// Creates a reader for a workbook sheet that was converted to CSV. `first_row_number` is the
    /// sheet's row number at which the input begins.
    pub fn from_sheet(reader: R, first_row_number: u64) -> Self {
        Self {
            is_sheet: true,
            ..Self::new(reader, b',', first_row_number)
        }
    }

    /// Like [`Self::new`], for input that begins with the header row. Detects from that row whether
    /// a space follows each separator.
    pub fn with_header(mut reader: R, separator: u8, first_line: u64) -> io::Result<Self> {
        let header = reader
            .fill_buf()?
            .split(|byte| matches!(byte, b'\n' | b'\r'))
            .next()
            .unwrap_or_default();
        let mut later_column_names = header.split(|byte| *byte == separator).skip(1).peekable();
        let has_space_after_separator = later_column_names.peek().is_some()
            && later_column_names.all(|name| name.starts_with(b" "));
        Ok(Self {
            has_space_after_separator,
            ..Self::new(reader, separator, first_line)
        })
    }

    pub fn separator(&self) -> u8 {
        self.separator
    }

    /// Whether a space follows each separator of the header row.
    pub fn has_space_after_separator(&self) -> bool {
        self.has_space_after_separator
    }

    /// The fields of the row that was read last.
    pub fn fields(&self) -> &Fields {
        &self.fields
    }

    /// Exchanges the fields of the row that was read last with `spare_buffer`. The reader reuses
    /// the spare buffer's memory for the next row, which avoids an allocation.
    pub fn swap_fields(&mut self, spare_buffer: &mut Fields) {
        std::mem::swap(&mut self.fields, spare_buffer);
    }

    /// Reads the next non-blank row. Fails on an unclosed quote, or on text after a closing quote.
    pub fn next_row(&mut self) -> io::Result<Option<RowInfo>> {
        let mut follows_blank_line = false;
        loop {
            let row = self.read_row()?;
            // Skip a row that holds only separators or spaces. Spreadsheets write such rows for
            // cleared cells.
            if row.is_none_or(|row| row.is_too_long) || !self.fields.text.trim_ascii().is_empty() {
                return Ok(row.map(|row| RowInfo {
                    follows_blank_line,
                    ..row
                }));
            }
            follows_blank_line = true;
        }
    }

    fn read_row(&mut self) -> io::Result<Option<RowInfo>> {
        self.fields.clear();
        let mut state = ReaderState::FieldStart;
        let mut is_too_long = false;
        let mut opening_quote_line = self.line;
        let mut first_line = None;

        loop {
            let chunk = self.reader.fill_buf()?;
            if chunk.is_empty() {
                if state == ReaderState::Quoted {
                    return Err(content_error(format!(
                        "line {opening_quote_line}: a quote is opened and never closed"
                    )));
                }
                self.fields.end_field();
                return Ok(first_line.map(|line| RowInfo {
                    line,
                    is_too_long,
                    follows_blank_line: false,
                }));
            }

            let mut consumed_bytes = 0;
            let mut is_row_complete = false;
            for byte in chunk {
                consumed_bytes += 1;
                if std::mem::take(&mut self.is_after_cr) && *byte == b'\n' {
                    continue;
                }
                first_line.get_or_insert(self.line);
                match (state, *byte) {
                    (ReaderState::Quoted, b'"') => state = ReaderState::AfterQuote,
                    (ReaderState::Quoted, byte) => {
                        self.line += u64::from(byte == b'\n' && !self.is_sheet);
                        self.fields.text.push(byte);
                    }
                    (ReaderState::FieldStart, b' ') if self.has_space_after_separator => {}
                    (ReaderState::FieldStart, b'"') => {
                        (state, opening_quote_line) = (ReaderState::Quoted, self.line);
                        self.fields.is_first_field_quoted |=
                            self.fields.field_end_offsets.is_empty();
                    }
                    (ReaderState::AfterQuote, b'"') => {
                        state = ReaderState::Quoted;
                        self.fields.text.push(b'"');
                    }
                    (_, byte) if byte == self.separator => {
                        state = ReaderState::FieldStart;
                        self.fields.end_field();
                    }
                    (_, b'\n' | b'\r') => {
                        self.line += 1;
                        self.is_after_cr = *byte == b'\r';
                        is_row_complete = true;
                        break;
                    }
                    (ReaderState::AfterQuote, _) => {
                        let problem = "text follows the closing quote of a field; a quote within a field is written twice";
                        return Err(content_error(format!("line {}: {problem}", self.line)));
                    }
                    (ReaderState::FieldStart | ReaderState::Unquoted, byte) => {
                        state = ReaderState::Unquoted;
                        self.fields.text.push(byte);
                    }
                }
            }

            self.reader.consume(consumed_bytes);
            // Separators count toward the limit too, because each field takes memory even if it is
            // empty.
            if self.fields.text.len() + self.fields.len() > IMPORT_ROW_BYTES_MAX {
                is_too_long = true;
                self.fields.clear();
            }
            if is_row_complete {
                self.fields.end_field();
                return Ok(first_line.map(|line| RowInfo {
                    line,
                    is_too_long,
                    follows_blank_line: false,
                }));
            }
        }
    }
}

/// Detects the separator: the one that splits the header, or a comma if none does. If several do,
/// exactly one of them must give every row the same number of fields, or the call fails.
///
/// Also fails if the first row looks like a title: it has one field, and the rows below it have
/// several.
pub fn detect_separator(sample: &[u8], first_line: u64) -> io::Result<u8> {
    // Each candidate is (separator, the header's field count, whether all rows have that count).
    let mut candidates: Vec<(u8, usize, bool)> = Vec::new();
    let mut column_count_below_title = None;
    for separator in SEPARATORS {
        let mut csv_reader = CsvReader::new(sample, separator, 1);
        let mut field_counts = Vec::new();
        // Stop at a parse error, since the sample may end within a row. The import reports any real
        // error when it reads that row.
        while let Ok(Some(_)) = csv_reader.next_row()
            && field_counts.len() < SAMPLE_ROWS
        {
            field_counts.push(csv_reader.fields().len());
        }
        if field_counts.len() > 1 && !sample.ends_with(b"\n") {
            field_counts.pop();
        }

        match field_counts.as_slice() {
            [header_field_count, other_counts @ ..] if *header_field_count > 1 => {
                candidates.push((
                    separator,
                    *header_field_count,
                    other_counts
                        .iter()
                        .all(|column_count| column_count == header_field_count),
                ));
            }
            [_, field_count, other_counts @ ..]
                if *field_count > 1
                    && other_counts
                        .iter()
                        .all(|column_count| column_count == field_count) =>
            {
                column_count_below_title = Some(*field_count);
            }
            _ => {}
        }
    }

    if let (Some(column_count), []) = (column_count_below_title, candidates.as_slice()) {
        return Err(content_error(format!(
            "line {first_line} has one column, and the rows below it have {column_count}; {SKIP_LINES_ADVICE}"
        )));
    }

    let consistent_candidates: Vec<_> = candidates
        .iter()
        .filter(|(_, _, is_consistent)| *is_consistent)
        .collect();
    match (candidates.as_slice(), consistent_candidates.as_slice()) {
        ([], _) => Ok(b','),
        ([(separator, ..)], _) | (_, [(separator, ..)]) => Ok(*separator),
        (all_candidates, _) => {
            let descriptions: Vec<_> = all_candidates
                .iter()
                .map(|(separator, column_count, _)| {
                    format!("{column_count} with {}", describe_separator(*separator))
                })
                .collect();
            let advice = "say what stands between the columns (`--separator`)";
            Err(content_error(format!(
                "line {first_line}: the header has {}; {advice}",
                descriptions.join(", ")
            )))
        }
    }
}

/// A separator as shown in messages.
pub fn describe_separator(separator: u8) -> String {
    match separator {
        b'\t' => "tab".to_owned(),
        other => format!("`{}`", char::from(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_count_towards_the_size_limit_of_a_row() {
        let text = format!("a{}\nb,c\n", ",".repeat(IMPORT_ROW_BYTES_MAX));
        let mut csv_reader = CsvReader::new(text.as_bytes(), b',', 1);

        assert_eq!(
            csv_reader.next_row().unwrap(),
            Some(RowInfo {
                line: 1,
                is_too_long: true,
                follows_blank_line: false
            })
        );
        assert_eq!(
            csv_reader.next_row().unwrap(),
            Some(RowInfo {
                line: 2,
                is_too_long: false,
                follows_blank_line: false
            })
        );
    }
}
