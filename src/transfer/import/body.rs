//! Reads the rows below a table's header. A row that may be a total, a comment or a footer is
//! marked as doubtful, and the import rejects it: storing it and leaving it out could both be
//! wrong.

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
const LABEL_BYTES_MAX: usize = 24;
/// Fewer rows do not show what a table's first fields look like.
const PATTERN_ROWS_MIN: u64 = 3;

/// What a row may be instead of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    Total,
    Comment,
    Footer,
    Heading,
    Label,
}

impl Doubt {
    pub fn reason(self) -> String {
        let what = match self {
            Self::Total => "a total",
            Self::Comment => "a comment",
            Self::Footer => "a footer",
            Self::Heading => "a part of the header",
            Self::Label => "a total, a heading or a footer",
        };
        format!(
            "this row may be {what}; say how many rows at the end are no data, even if none (`--skip-footer`)"
        )
    }
}

pub struct Body<R> {
    table: CsvReader<R>,
    /// Rows that were read to find the end of the file.
    ahead: VecDeque<(RowInfo, Fields)>,
    current: Fields,
    /// The user has said how many rows at the end are no data, so all others are.
    skip_footer: Option<usize>,
    /// The lines that have words above columns of numbers.
    headings: Vec<u64>,
    /// The fewest values that a row of data has had.
    fewest_values: usize,
    /// What the first fields of the rows of data have in common.
    first_fields: FirstFields,
    is_in_footer: bool,
    /// The line of the first repeated header, as in two files that were joined.
    repeated_header: Option<u64>,
}

fn values(fields: &Fields) -> impl Iterator<Item = &str> {
    fields
        .iter()
        .map(str::trim)
        .filter(|field| !field.is_empty())
}

/// Whether a row's only text is the label of a total.
fn may_be_total(fields: &Fields) -> bool {
    let mut values = values(fields);
    let label = values
        .next()
        .filter(|first| first.len() <= LABEL_BYTES_MAX)
        .unwrap_or_default();
    label.starts_with(char::is_alphabetic)
        && TOTAL_LABELS.contains(&label.trim_end_matches([':', ' ']).to_lowercase().as_str())
        && values.all(|value| !value.chars().all(char::is_alphabetic))
}

/// Whether a row is a ruled line, such as `-----`.
fn is_rule(fields: &Fields) -> bool {
    let is_line =
        |value: &str| value.len() >= 3 && value.bytes().all(|byte| b"-=_*".contains(&byte));
    values(fields).next().is_some() && values(fields).all(is_line)
}

/// Whether a row is the count that database shells print below a result, such as
/// `(20 rows affected)`.
fn is_row_count(fields: &Fields) -> bool {
    let inner = fields
        .get(0)
        .and_then(|first| first.trim().strip_prefix('(')?.strip_suffix(')'));
    let Some((count, unit)) = inner.and_then(|inner| inner.split_once(' ')) else {
        return false;
    };
    count.parse::<u64>().is_ok()
        && unit.starts_with(char::is_alphabetic)
        && values(fields).count() == 1
}

#[derive(Default)]
struct FirstFields {
    rows: u64,
    some_lack_digits: bool,
    some_have_spaces: bool,
    some_follow_blank_line: bool,
}

impl FirstFields {
    fn add(&mut self, field: &str) {
        self.rows += 1;
        self.some_lack_digits |= !field.bytes().any(|byte| byte.is_ascii_digit());
        self.some_have_spaces |= field.contains(' ');
    }

    /// Whether a field is words below ids. A code in capitals, such as `EDDF`, is an id.
    fn is_unusual(&self, field: &str) -> bool {
        let is_code = field.bytes().all(|byte| byte.is_ascii_uppercase()) && !names_total(field);
        let lacks_digits =
            !self.some_lack_digits && !field.bytes().any(|byte| byte.is_ascii_digit());
        !is_code
            && self.show_pattern()
            && (lacks_digits || (!self.some_have_spaces && field.contains(' ')))
    }

    fn show_pattern(&self) -> bool {
        self.rows >= PATTERN_ROWS_MIN
    }
}

/// Whether a field has a word such as "Total".
fn names_total(field: &str) -> bool {
    let mut words = field
        .split([' ', ':'])
        .filter(|word| word.chars().all(char::is_alphabetic));
    words.any(|word| {
        TOTAL_LABELS
            .iter()
            .any(|label| word.chars().flat_map(char::to_lowercase).eq(label.chars()))
    })
}

fn is_same_name(field: &str, column: &str) -> bool {
    field
        .trim_start_matches('\u{feff}')
        .trim()
        .eq_ignore_ascii_case(column.trim())
}

impl<R: BufRead> Body<R> {
    pub fn new(table: CsvReader<R>, skip_footer: Option<u32>, headings: Vec<u64>) -> Self {
        Self {
            table,
            ahead: VecDeque::new(),
            current: Fields::default(),
            skip_footer: skip_footer.map(|rows| rows as usize),
            headings,
            fewest_values: usize::MAX,
            first_fields: FirstFields::default(),
            is_in_footer: false,
            repeated_header: None,
        }
    }

    pub fn separator(&self) -> u8 {
        self.table.separator()
    }

    /// The fields of the row that was returned last.
    pub fn fields(&self) -> &Fields {
        &self.current
    }

    /// Call this after the last row.
    pub fn notes(&self) -> impl Iterator<Item = String> + use<R> {
        let repeated = self
            .repeated_header
            .map(|line| format!("line {line} repeats the header, so it was left out"));
        let footer = self.skip_footer.as_ref().and(self.ahead.front());
        repeated.into_iter().chain(
            footer.map(|(row, _)| format!("the footer was left out, from line {}", row.line)),
        )
    }

    pub fn next_row(&mut self, columns: &[String]) -> io::Result<Option<(RowInfo, Option<Doubt>)>> {
        while let Some(row) = self.advance()? {
            if !self.has_column_names(columns) {
                return Ok(Some((row, self.doubt(row, columns.len())?)));
            }
            if !self
                .current
                .iter()
                .zip(columns)
                .all(|(field, column)| is_same_name(field, column))
            {
                return Err(content_error(format!(
                    "line {} repeats the header in another order; import the two tables separately",
                    row.line
                )));
            }
            self.repeated_header.get_or_insert(row.line);
        }
        Ok(None)
    }

    /// Whether the current row consists of the names of all columns, in any order.
    fn has_column_names(&self, columns: &[String]) -> bool {
        columns.len() > 1
            && self.current.len() == columns.len()
            && self
                .current
                .iter()
                .all(|field| columns.iter().any(|column| is_same_name(field, column)))
            && columns
                .iter()
                .all(|column| self.current.iter().any(|field| is_same_name(field, column)))
    }

    /// Makes the next row above the footer the current one.
    fn advance(&mut self) -> io::Result<Option<RowInfo>> {
        let footer_rows = self.skip_footer.unwrap_or(0);
        if footer_rows == 0 && self.ahead.is_empty() {
            let row = self.table.next_row()?;
            self.table.swap_fields(&mut self.current);
            return Ok(row);
        }

        let has_row = self.read_ahead(footer_rows)?.is_some();
        let Some((row, fields)) = self.ahead.pop_front_if(|_| has_row) else {
            return Ok(None);
        };
        self.current = fields;
        Ok(Some(row))
    }

    /// The row that lies this far beyond the next one.
    fn read_ahead(&mut self, index: usize) -> io::Result<Option<&Fields>> {
        while self.ahead.len() <= index
            && let Some(row) = self.table.next_row()?
        {
            let mut fields = Fields::default();
            self.table.swap_fields(&mut fields);
            self.ahead.push_back((row, fields));
        }
        Ok(self.ahead.get(index).map(|(_, fields)| fields))
    }

    fn doubt(&mut self, row: RowInfo, columns: usize) -> io::Result<Option<Doubt>> {
        Ok(if self.skip_footer.is_some() || row.is_too_long {
            None
        } else if self
            .current
            .get(0)
            .is_some_and(|first| first.starts_with("# ") || first.starts_with("// "))
            || is_rule(&self.current)
        {
            Some(Doubt::Comment)
        } else if may_be_total(&self.current) {
            Some(Doubt::Total)
        } else if self.headings.contains(&row.line) {
            Some(Doubt::Heading)
        } else {
            self.doubt_of_shape(row, columns)?
        })
    }

    /// Compares the row with those above it. Only a row of data becomes part of that comparison.
    fn doubt_of_shape(&mut self, row: RowInfo, columns: usize) -> io::Result<Option<Doubt>> {
        self.is_in_footer = self.is_in_footer || self.begins_footer(row, columns)?;
        if self.is_in_footer || is_row_count(&self.current) {
            return Ok(Some(Doubt::Footer));
        }
        if self.is_labelled(columns)? {
            return Ok(Some(Doubt::Label));
        }

        self.first_fields
            .add(self.current.get(0).unwrap_or_default().trim());
        self.first_fields.some_follow_blank_line |= row.follows_blank_line;
        self.fewest_values = self.fewest_values.min(values(&self.current).count());
        Ok(None)
    }

    /// Whether the row looks like a subtotal or a section's heading. One sign alone is common in
    /// data, so it takes two.
    fn is_labelled(&mut self, columns: usize) -> io::Result<bool> {
        let first = self.current.get(0).unwrap_or_default().trim();
        let is_sparse = values(&self.current).count() < self.fewest_values.min(columns);
        let is_unusual = self.first_fields.is_unusual(first);
        if !names_total(first) {
            return Ok(is_unusual && is_sparse);
        }
        Ok(is_sparse
            || is_unusual
            || (self.first_fields.show_pattern() && self.read_ahead(0)?.is_none()))
    }

    /// No row of one column is emptier than another. There a footer consists of sentences below a
    /// list of single words, or below an empty line.
    fn begins_footer_of_list(&mut self, row: RowInfo) -> io::Result<bool> {
        let is_sentence = |fields: &Fields| values(fields).any(|text| text.contains(' '));
        let fields = &self.first_fields;
        let words = values(&self.current)
            .flat_map(str::split_whitespace)
            .count();
        // Two words below single ones are often a name, such as `New York`.
        let is_unusual = fields.show_pattern()
            && !fields.some_have_spaces
            && (words > 2 || !fields.some_lack_digits);
        if !is_sentence(&self.current)
            || !(is_unusual
                || is_row_count(&self.current)
                || (row.follows_blank_line && !fields.some_follow_blank_line))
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

    /// Whether the file ends with rows that are emptier than all above, and begin with a sentence
    /// or below an empty line.
    fn begins_footer(&mut self, row: RowInfo, columns: usize) -> io::Result<bool> {
        let count = values(&self.current).count();
        let fewest = self.fewest_values;
        if columns == 1 && fewest == 1 {
            return self.begins_footer_of_list(row);
        }
        if count >= fewest || fewest == usize::MAX {
            return Ok(false);
        }

        let is_sentence = count == 1 && values(&self.current).all(|text| text.contains(' '));
        let stands_apart = row.follows_blank_line && count < columns;
        if !is_sentence && !stands_apart {
            return Ok(false);
        }
        for index in 0..FOOTER_ROWS_MAX as usize {
            match self.read_ahead(index)? {
                None => return Ok(true),
                Some(fields) if values(fields).count() >= fewest => break,
                Some(_) => {}
            }
        }
        Ok(false)
    }
}
