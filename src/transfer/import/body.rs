//! Reads the rows below a table's header. Flags each row that may be a total, a comment or a
//! footer. The import reports such a row as an error, because silently storing or dropping it could
//! be wrong.

use std::collections::VecDeque;
use std::io::{self, BufRead};

use crate::import::table::{CsvReader, Fields, RowInfo};
use crate::import::text::content_error;
use ringfort_proto::sources::definition::FOOTER_ROWS_MAX;

/// The labels of a total row, in lower case and without a colon.
const TOTAL_LABELS: [&str; 25] = [
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "average",
    "mean",
    "durchschnitt",
    "mittelwert",
    "moyenne",
    "summe",
    "summa",
    "gesamt",
    "gesamtsumme",
    "gesamtergebnis",
    "zwischensumme",
    "totaal",
    "totale",
    "total général",
    "suma",
    "razem",
    "итого",
    "合计",
    "合計",
    "总计",
];
const TOTAL_LABEL_BYTES_MAX: usize = 24;
/// How many data rows are needed to establish a pattern in the first column.
const PATTERN_ROWS_MIN: u64 = 3;

/// The kind of a row that is suspected not to be data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspectedRowKind {
    Total,
    Comment,
    Footer,
    /// A further row of the header, such as units.
    ExtraHeaderRow,
    /// A subtotal, a section heading or a footer, where the exact kind is unknown.
    SubtotalOrHeading,
}

impl SuspectedRowKind {
    pub fn rejection_reason(self) -> String {
        let description = match self {
            Self::Total => "a total",
            Self::Comment => "a comment",
            Self::Footer => "a footer",
            Self::ExtraHeaderRow => "a part of the header",
            Self::SubtotalOrHeading => "a total, a heading or a footer",
        };
        format!(
            "this row may be {description}; say how many rows at the end are no data, even if none (`--skip-footer`)"
        )
    }
}

/// Reads the rows between a table's header and its footer.
pub struct TableBody<R> {
    csv_reader: CsvReader<R>,
    /// Rows that were read ahead, to check whether the end of the file is near.
    buffered_rows: VecDeque<(RowInfo, Fields)>,
    current_fields: Fields,
    /// The number of footer rows, if the user specified it. All other rows then count as data.
    footer_row_count: Option<usize>,
    /// The line numbers of rows that have words in numeric columns, and so may be extra header
    /// rows.
    suspected_header_lines: Vec<u64>,
    /// The lowest number of non-empty fields in any data row so far.
    min_value_count: usize,
    /// What the values in the first column of the data rows have in common.
    first_column_pattern: FirstColumnPattern,
    is_in_footer: bool,
    /// The line at which the header is first repeated, as happens when two files are concatenated.
    repeated_header_line: Option<u64>,
}

fn non_empty_values(fields: &Fields) -> impl Iterator<Item = &str> {
    fields
        .iter()
        .map(str::trim)
        .filter(|field| !field.is_empty())
}

/// Whether a row may be a total: its first value is a label such as "Total", and none of its other
/// values is a word (letters only).
fn may_be_total(fields: &Fields) -> bool {
    let mut values = non_empty_values(fields);
    let label = values
        .next()
        .filter(|first_field| first_field.len() <= TOTAL_LABEL_BYTES_MAX)
        .unwrap_or_default();
    label.starts_with(char::is_alphabetic)
        && TOTAL_LABELS.contains(&label.trim_end_matches([':', ' ']).to_lowercase().as_str())
        && values.all(|value| !value.chars().all(char::is_alphabetic))
}

/// Whether a row is a horizontal rule, such as `-----`.
fn is_horizontal_rule(fields: &Fields) -> bool {
    let is_rule_text =
        |value: &str| value.len() >= 3 && value.bytes().all(|byte| b"-=_*".contains(&byte));
    non_empty_values(fields).next().is_some() && non_empty_values(fields).all(is_rule_text)
}

/// Whether a row is the count that database shells print below a result, such as
/// `(20 rows affected)`.
fn is_row_count(fields: &Fields) -> bool {
    let text_in_parentheses = fields
        .get(0)
        .and_then(|first_field| first_field.trim().strip_prefix('(')?.strip_suffix(')'));
    let Some((count, count_noun)) = text_in_parentheses.and_then(|text| text.split_once(' '))
    else {
        return false;
    };
    count.parse::<u64>().is_ok()
        && count_noun.starts_with(char::is_alphabetic)
        && non_empty_values(fields).count() == 1
}

#[derive(Default)]
struct FirstColumnPattern {
    row_count: u64,
    some_lack_digits: bool,
    some_have_spaces: bool,
    some_follow_blank_line: bool,
}

impl FirstColumnPattern {
    fn add(&mut self, field: &str) {
        self.row_count += 1;
        self.some_lack_digits |= !field.bytes().any(|byte| byte.is_ascii_digit());
        self.some_have_spaces |= field.contains(' ');
    }

    /// Whether `field` differs from all earlier fields by lacking a digit or by containing a space.
    /// Always false until the pattern is established, and for an uppercase identifier such as
    /// `EDDF`.
    fn is_unusual(&self, field: &str) -> bool {
        let is_uppercase_id =
            field.bytes().all(|byte| byte.is_ascii_uppercase()) && !has_total_label(field);
        let lacks_digits =
            !self.some_lack_digits && !field.bytes().any(|byte| byte.is_ascii_digit());
        !is_uppercase_id
            && self.is_established()
            && (lacks_digits || (!self.some_have_spaces && field.contains(' ')))
    }

    fn is_established(&self) -> bool {
        self.row_count >= PATTERN_ROWS_MIN
    }
}

/// Whether a field contains a word such as "Total".
fn has_total_label(field: &str) -> bool {
    let mut words = field
        .split([' ', ':'])
        .filter(|word| word.chars().all(char::is_alphabetic));
    words.any(|word| {
        TOTAL_LABELS
            .iter()
            .any(|label| word.chars().flat_map(char::to_lowercase).eq(label.chars()))
    })
}

fn is_column_name(field: &str, column: &str) -> bool {
    field
        .trim_start_matches('\u{feff}')
        .trim()
        .eq_ignore_ascii_case(column.trim())
}

impl<R: BufRead> TableBody<R> {
    pub fn new(
        csv_reader: CsvReader<R>,
        footer_row_count: Option<u32>,
        suspected_header_lines: Vec<u64>,
    ) -> Self {
        Self {
            csv_reader,
            buffered_rows: VecDeque::new(),
            current_fields: Fields::default(),
            footer_row_count: footer_row_count.map(|rows| rows as usize),
            suspected_header_lines,
            min_value_count: usize::MAX,
            first_column_pattern: FirstColumnPattern::default(),
            is_in_footer: false,
            repeated_header_line: None,
        }
    }

    pub fn separator(&self) -> u8 {
        self.csv_reader.separator()
    }

    /// The fields of the row that was returned last.
    pub fn fields(&self) -> &Fields {
        &self.current_fields
    }

    /// Notes for the report about the rows that were left out. Call this after the last row.
    pub fn notes(&self) -> impl Iterator<Item = String> + use<R> {
        let repeated_header_note = self
            .repeated_header_line
            .map(|line| format!("line {line} repeats the header, so it was left out"));
        let first_footer_row = self
            .footer_row_count
            .as_ref()
            .and(self.buffered_rows.front());
        repeated_header_note.into_iter().chain(
            first_footer_row
                .map(|(row, _)| format!("the footer was left out, from line {}", row.line)),
        )
    }

    pub fn next_row(
        &mut self,
        columns: &[String],
    ) -> io::Result<Option<(RowInfo, Option<SuspectedRowKind>)>> {
        while let Some(row) = self.advance()? {
            if !self.is_header_row(columns) {
                return Ok(Some((row, self.classify_row(row, columns.len())?)));
            }
            if !self
                .current_fields
                .iter()
                .zip(columns)
                .all(|(field, column)| is_column_name(field, column))
            {
                return Err(content_error(format!(
                    "line {} repeats the header in another order; import the two tables separately",
                    row.line
                )));
            }
            self.repeated_header_line.get_or_insert(row.line);
        }
        Ok(None)
    }

    /// Whether the current row consists of the names of all columns, in any order.
    fn is_header_row(&self, columns: &[String]) -> bool {
        columns.len() > 1
            && self.current_fields.len() == columns.len()
            && self
                .current_fields
                .iter()
                .all(|field| columns.iter().any(|column| is_column_name(field, column)))
            && columns.iter().all(|column| {
                self.current_fields
                    .iter()
                    .any(|field| is_column_name(field, column))
            })
    }

    /// Moves to the next row, and returns `None` at the footer or the end of the file.
    fn advance(&mut self) -> io::Result<Option<RowInfo>> {
        let footer_rows = self.footer_row_count.unwrap_or(0);
        if footer_rows == 0 && self.buffered_rows.is_empty() {
            let row = self.csv_reader.next_row()?;
            self.csv_reader.swap_fields(&mut self.current_fields);
            return Ok(row);
        }

        let has_row_before_footer = self.read_ahead(footer_rows)?.is_some();
        let Some((row, fields)) = self.buffered_rows.pop_front_if(|_| has_row_before_footer) else {
            return Ok(None);
        };
        self.current_fields = fields;
        Ok(Some(row))
    }

    /// Peeks at an upcoming row. Index 0 is the next row.
    fn read_ahead(&mut self, index: usize) -> io::Result<Option<&Fields>> {
        while self.buffered_rows.len() <= index
            && let Some(row) = self.csv_reader.next_row()?
        {
            let mut fields = Fields::default();
            self.csv_reader.swap_fields(&mut fields);
            self.buffered_rows.push_back((row, fields));
        }
        Ok(self.buffered_rows.get(index).map(|(_, fields)| fields))
    }

    fn classify_row(
        &mut self,
        row: RowInfo,
        column_count: usize,
    ) -> io::Result<Option<SuspectedRowKind>> {
        Ok(if self.footer_row_count.is_some() || row.is_too_long {
            None
        } else if self.current_fields.get(0).is_some_and(|first_field| {
            first_field.starts_with("# ") || first_field.starts_with("// ")
        }) || is_horizontal_rule(&self.current_fields)
        {
            Some(SuspectedRowKind::Comment)
        } else if may_be_total(&self.current_fields) {
            Some(SuspectedRowKind::Total)
        } else if self.suspected_header_lines.contains(&row.line) {
            Some(SuspectedRowKind::ExtraHeaderRow)
        } else {
            self.classify_by_rows_above(row, column_count)?
        })
    }

    /// Classifies the current row by comparing it with the data rows above it. Returns `None` for a
    /// data row, and adds that row to the statistics that later rows are compared with.
    fn classify_by_rows_above(
        &mut self,
        row: RowInfo,
        column_count: usize,
    ) -> io::Result<Option<SuspectedRowKind>> {
        self.is_in_footer = self.is_in_footer || self.begins_footer(row, column_count)?;
        if self.is_in_footer || is_row_count(&self.current_fields) {
            return Ok(Some(SuspectedRowKind::Footer));
        }
        if self.is_subtotal_or_heading(column_count)? {
            return Ok(Some(SuspectedRowKind::SubtotalOrHeading));
        }

        self.first_column_pattern
            .add(self.current_fields.get(0).unwrap_or_default().trim());
        self.first_column_pattern.some_follow_blank_line |= row.follows_blank_line;
        self.min_value_count = self
            .min_value_count
            .min(non_empty_values(&self.current_fields).count());
        Ok(None)
    }

    /// Whether the current row resembles a subtotal or a section heading. This requires two
    /// indicators, such as a "Total" label and empty fields. One indicator alone is common in data
    /// rows.
    fn is_subtotal_or_heading(&mut self, column_count: usize) -> io::Result<bool> {
        let first_field = self.current_fields.get(0).unwrap_or_default().trim();
        let is_sparse =
            non_empty_values(&self.current_fields).count() < self.min_value_count.min(column_count);
        let is_unusual = self.first_column_pattern.is_unusual(first_field);
        if !has_total_label(first_field) {
            return Ok(is_unusual && is_sparse);
        }
        Ok(is_sparse
            || is_unusual
            || (self.first_column_pattern.is_established() && self.read_ahead(0)?.is_none()))
    }

    /// Like [`Self::begins_footer`], for a single-column table, where every row has one value. Here
    /// a footer is a run of sentences (values with spaces) that ends the file. Its first row must
    /// also meet one of these conditions:
    ///
    /// - It follows the table's first empty line.
    /// - It stands out from a column of single words (see `stands_out` below).
    /// - It is a row count, such as `(20 rows affected)`.
    fn begins_single_column_footer(&mut self, row: RowInfo) -> io::Result<bool> {
        let is_sentence = |fields: &Fields| non_empty_values(fields).any(|text| text.contains(' '));
        let pattern = &self.first_column_pattern;
        let word_count = non_empty_values(&self.current_fields)
            .flat_map(str::split_whitespace)
            .count();
        // In a column of single words, a value of three or more words stands out. A value of two
        // words stands out only if all earlier values had digits. Otherwise it may be just another
        // name, such as `New York`.
        let stands_out = pattern.is_established()
            && !pattern.some_have_spaces
            && (word_count > 2 || !pattern.some_lack_digits);
        if !is_sentence(&self.current_fields)
            || !(stands_out
                || is_row_count(&self.current_fields)
                || (row.follows_blank_line && !pattern.some_follow_blank_line))
        {
            return Ok(false);
        }

        for index in 0..FOOTER_ROWS_MAX as usize {
            match self.read_ahead(index)? {
                None => return Ok(true),
                Some(fields) if !is_sentence(fields) => break,
                Some(_) => {}
            }
        }
        Ok(false)
    }

    /// Whether the current row begins a footer. In a table with several columns, all of these must
    /// hold:
    ///
    /// - The row is a sentence (a single value that contains a space), or follows an empty line.
    /// - This row and all later rows have fewer values than every data row so far.
    /// - There are at most `FOOTER_ROWS_MAX` such rows.
    fn begins_footer(&mut self, row: RowInfo, column_count: usize) -> io::Result<bool> {
        let value_count = non_empty_values(&self.current_fields).count();
        let min_value_count = self.min_value_count;
        if column_count == 1 && min_value_count == 1 {
            return self.begins_single_column_footer(row);
        }
        if value_count >= min_value_count || min_value_count == usize::MAX {
            return Ok(false);
        }

        let is_sentence = value_count == 1
            && non_empty_values(&self.current_fields).all(|text| text.contains(' '));
        let is_short_after_blank_line = row.follows_blank_line && value_count < column_count;
        if !is_sentence && !is_short_after_blank_line {
            return Ok(false);
        }
        for index in 0..FOOTER_ROWS_MAX as usize {
            match self.read_ahead(index)? {
                None => return Ok(true),
                Some(fields) if non_empty_values(fields).count() >= min_value_count => break,
                Some(_) => {}
            }
        }
        Ok(false)
    }
}
