//! Finds where the table in a CSV file begins, from a sample of the file's first lines. The table
//! may be below title lines or to the right of empty columns. Its first column may have no name.
//!
//! The first row is the header if its width (its number of fields) matches the rows below it. Any
//! other layout is accepted only if the sample is unambiguous, because a wrong guess silently
//! stores wrong data.

mod headless;
mod subheads;

use std::collections::BTreeSet;
use std::io;
use std::io::BufRead;

use crate::import::rows::ParseOptions;
use crate::import::table;
use crate::import::table::{CsvReader, SAMPLE_ROWS, SEPARATORS};
use crate::import::text::content_error;
use subheads::Subheadings;

/// The maximum number of title lines that are skipped automatically, when the user has not set
/// `skip_lines`.
const TITLE_LINES_MAX: u32 = 30;
/// The texts that programs write for a missing value, in lower case.
const MISSING_VALUE_MARKERS: [&str; 7] = ["", "-", "na", "n/a", "#n/a", "nan", "null"];
/// Typical names of a column that numbers the rows. Ascending numbers in the first column usually
/// suggest row labels, for which the header has no name. That does not apply if the header begins
/// with one of these names.
const COUNTER_COLUMN_NAMES: [&str; 8] = ["id", "key", "n", "no", "nr", "number", "index", "#"];

/// The advice for a file whose first row may not be its header.
pub const SKIP_LINES_ADVICE: &str =
    "if the header is further down, say how many lines are above it (`--skip-lines`)";

/// The first lines of a file, or a range of those lines.
#[derive(Clone, Copy)]
pub struct Sample<'t> {
    pub text: &'t [u8],
    /// Whether the last row of `text` is known to be complete, for example because `text` reaches
    /// the end of the file.
    pub is_last_row_complete: bool,
    /// The line number of the sample's first line in the file.
    pub first_line: u64,
}

/// Where the table is in a file, and how its columns are separated.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    pub separator: u8,
    /// The number of lines in the sample above the header.
    pub title_line_count: u32,
    /// The number of empty columns to the left of the table.
    pub left_margin_width: usize,
    /// Whether the header lacks the name of the first column, as in files written by the R
    /// language.
    pub is_first_column_unnamed: bool,
    /// The number of non-empty columns to the right of the last named column.
    pub unnamed_column_count: usize,
    /// The rows directly below the header that may belong to it, such as a row of units.
    pub subheadings: Subheadings,
}

/// A row of the sample.
struct SampleRow {
    /// The row's line number in the file.
    line: u64,
    fields: Vec<String>,
    /// Whether the row's first field is in quotes.
    begins_quoted: bool,
    follows_blank_line: bool,
    /// Whether the reader removed a space after each separator.
    has_space_after_separator: bool,
}

impl SampleRow {
    /// The number of fields up to the last non-empty one.
    fn width(&self) -> usize {
        self.fields
            .iter()
            .rposition(|field| !field.is_empty())
            .map_or(0, |last| last + 1)
    }

    fn non_empty_count(&self) -> usize {
        self.fields.iter().filter(|field| !field.is_empty()).count()
    }

    fn field(&self, index: usize) -> &str {
        self.fields.get(index).map_or("", |field| field.trim())
    }

    /// Whether the row fits a header of this width: it has a field for each column, and no value
    /// beyond them.
    fn fits_width(&self, header_width: usize) -> bool {
        self.fields.len() >= header_width && self.width() <= header_width
    }

    /// Whether the row reads like a sentence: a space follows one of its separators.
    fn is_prose(&self) -> bool {
        self.has_space_after_separator
            || self
                .fields
                .iter()
                .skip(1)
                .any(|field| field.starts_with(' '))
    }

    /// Whether the row could be a header. It must have two or more names, all distinct, and none of
    /// them in `MISSING_VALUE_MARKERS`. Numbers are allowed only if they are consecutive, such as
    /// years. Leading columns may be unnamed.
    fn could_be_header(&self) -> bool {
        let mut names = (0..self.width())
            .map(|index| self.field(index))
            .skip_while(|name| name.is_empty());
        let mut seen_names = BTreeSet::new();
        let is_number_series = headless::has_consecutive_numbers(self);
        names.all(|name| {
            !is_missing(name)
                && (is_number_series || !is_number_or_date(name))
                && seen_names.insert(name)
        }) && seen_names.len() > 1
    }

    /// Whether this row, taken as the header, names a column whose values in `rows_below` are all
    /// numbers or dates. Missing values are ignored.
    fn has_numeric_column(&self, rows_below: &[SampleRow]) -> bool {
        let width = self.width();
        (0..width)
            .filter(|index| !self.field(*index).is_empty())
            .any(|index| {
                let column = rows_below
                    .iter()
                    .filter(|row| row.fits_width(width))
                    .map(|row| row.field(index));
                let mut values = column.filter(|value| !is_missing(value)).peekable();
                values.peek().is_some() && values.all(is_number_or_date)
            })
    }
}

fn is_missing(field: &str) -> bool {
    MISSING_VALUE_MARKERS
        .iter()
        .any(|marker| field.eq_ignore_ascii_case(marker))
}

/// Whether a field is a number, date or time in a common notation.
pub fn is_number_or_date(field: &str) -> bool {
    field
        .trim_start_matches(['+', '-', '.'])
        .starts_with(|first: char| first.is_ascii_digit())
        && field
            .bytes()
            .all(|byte| byte.is_ascii_digit() || b"+-.,:/ %eETZ".contains(&byte))
}

impl Sample<'_> {
    /// Parses the first rows of the sample. Omits a last row that may be cut off.
    fn parse_rows(self, separator: u8) -> Vec<SampleRow> {
        let Ok(mut csv_reader) = CsvReader::with_header(self.text, separator, 1) else {
            return Vec::new();
        };
        let mut sample_rows = Vec::<SampleRow>::new();
        // Stop at a parse error. The import reports it when it reads that row.
        while sample_rows.len() <= SAMPLE_ROWS
            && let Ok(Some(row)) = csv_reader.next_row()
        {
            let fields = csv_reader.fields();
            let begins_quoted = fields.is_first_field_quoted();
            let has_space_after_separator = csv_reader.has_space_after_separator();
            sample_rows.push(SampleRow {
                line: self.first_line + row.line - 1,
                fields: fields.iter().map(str::to_owned).collect(),
                begins_quoted,
                follows_blank_line: row.follows_blank_line,
                has_space_after_separator,
            });
        }

        if !self.is_last_row_complete && sample_rows.len() > 1 {
            sample_rows.pop();
        }
        sample_rows
    }

    fn without_first_lines(mut self, line_count: u32, options: &ParseOptions) -> io::Result<Self> {
        skip_lines(&mut self.text, line_count, options)?;
        Ok(Self {
            first_line: self.first_line + u64::from(line_count),
            ..self
        })
    }
}

/// Skips lines, which end with LF, CR LF or CR. A line break within quotes counts in a CSV file,
/// but not in a converted workbook sheet, where each row is one line.
pub fn skip_lines(
    text: &mut impl BufRead,
    mut line_count: u32,
    options: &ParseOptions,
) -> io::Result<()> {
    let mut is_quoted = false;
    while line_count > 0
        && let Some(byte) = text.fill_buf()?.first().copied()
    {
        text.consume(1);
        match byte {
            b'"' if options.sheet.is_some() => is_quoted = !is_quoted,
            b'\r' if text.fill_buf()?.starts_with(b"\n") => {}
            b'\r' | b'\n' if !is_quoted => line_count -= 1,
            _ => {}
        }
    }
    Ok(())
}

/// Finds the table in a sample, or fails if the layout is ambiguous. `separator` is set if the user
/// or the file's `sep=` line specified it.
pub fn find(
    sample: Sample<'_>,
    separator: Option<u8>,
    options: &ParseOptions,
) -> io::Result<Layout> {
    let first_row_separator = separator.map_or_else(
        || table::detect_separator(sample.text, sample.first_line),
        Ok,
    );
    let sample_rows = first_row_separator
        .as_ref()
        .map(|separator| sample.parse_rows(*separator))
        .unwrap_or_default();
    let first_row_fits_as_header = first_row_fits(&sample_rows);
    let is_single_column = first_row_fits_as_header
        && sample_rows
            .first()
            .is_some_and(|header| header.width() == 1);

    let separators = separator
        .as_ref()
        .map_or(SEPARATORS.as_slice(), std::slice::from_ref);
    let irregular_layout = if first_row_fits_as_header && !is_single_column {
        None
    } else {
        find_irregular_layout(sample, separators, is_single_column, options)?
    };
    let is_regular = irregular_layout.is_none();
    let mut layout = match irregular_layout {
        Some(layout) => layout,
        None => Layout {
            separator: first_row_separator?,
            ..Layout::default()
        },
    };

    let sample_rows = sample
        .without_first_lines(layout.title_line_count, options)?
        .parse_rows(layout.separator);
    let margin_widths = sample_rows.iter().map(|row| {
        row.fields
            .iter()
            .take_while(|field| field.is_empty())
            .count()
    });
    let margin_width = margin_widths.min().unwrap_or(0);
    // Empty columns left of the table are normally dropped. For compatibility with earlier
    // releases, a single one is kept, under the name "", if the file is a CSV file with a regular
    // layout and the user named the key column.
    let keeps_margin =
        margin_width == 1 && options.key.is_some() && options.sheet.is_none() && is_regular;
    layout.left_margin_width = if keeps_margin { 0 } else { margin_width };
    if is_regular && !first_row_fits_as_header {
        layout.unnamed_column_count = count_unnamed_columns(&sample_rows, options);
    }

    if options.skip_lines.is_none() && !layout.is_first_column_unnamed {
        headless::check_header_is_not_data(&sample_rows)?;
    }
    layout.subheadings = Subheadings::find(&sample_rows, options.skip_lines.is_none())?;
    Ok(layout)
}

/// Counts the columns to the right of the last named column, up to the last one with a value.
/// Returns 0 in these cases:
///
/// - The first row is not a plausible header, or names at most half of the columns.
/// - In a CSV file, a row's field count differs from the header's. An extra field may then come
///   from a separator inside an unquoted value.
fn count_unnamed_columns(sample_rows: &[SampleRow], options: &ParseOptions) -> usize {
    let Some((header, rows)) = sample_rows.split_first() else {
        return 0;
    };
    let max_width = rows.iter().map(SampleRow::width).max().unwrap_or(0);
    let is_aligned = options.sheet.is_some()
        || rows
            .iter()
            .all(|row| row.fields.len() == header.fields.len());
    let is_mostly_named = header.could_be_header() && header.non_empty_count() * 2 > max_width;
    if is_aligned && is_mostly_named {
        max_width.saturating_sub(header.width())
    } else {
        0
    }
}

/// Counts the comment lines above the header. Comments begin with `#`, but so do some headers.
/// Fails if both the last `#` line and the line below it could be the header.
pub fn count_comment_lines(
    sample: Sample<'_>,
    separator: Option<u8>,
    options: &ParseOptions,
) -> io::Result<u32> {
    let mut rest = sample;
    // Each comment line, with the number of lines above it.
    let mut comments = Vec::new();
    let mut line_count = 0;
    while !rest.text.is_empty() {
        let next = rest.without_first_lines(1, options)?;
        let text = rest
            .text
            .get(..rest.text.len() - next.text.len())
            .unwrap_or_default();
        if text.starts_with(b"#") || text.starts_with(b"\"#") {
            comments.push((
                line_count,
                Sample {
                    text,
                    is_last_row_complete: true,
                    ..rest
                },
            ));
        } else if !text
            .iter()
            .all(|byte| byte.is_ascii_whitespace() || SEPARATORS.contains(byte))
        {
            break;
        }
        rest = next;
        line_count += 1;
    }

    let Some((lines_above_last_comment, last_comment)) = comments.last().copied() else {
        return Ok(0);
    };
    if rest.text.is_empty() {
        return Ok(0);
    }
    let Some(separator) =
        separator.or_else(|| table::detect_separator(rest.text, rest.first_line).ok())
    else {
        return Ok(0);
    };
    let sample_rows = rest.parse_rows(separator);
    let Some((first_non_hash_row, rows)) = sample_rows.split_first() else {
        return Ok(0);
    };

    let comments: Vec<_> = comments
        .iter()
        .filter_map(|(_, line)| line.parse_rows(separator).into_iter().next())
        .collect();
    match locate_header(&comments, first_non_hash_row, rows, options.key.as_deref()) {
        Some(HeaderPosition::FirstLine) => Ok(0),
        Some(HeaderPosition::LastComment) => Ok(lines_above_last_comment),
        Some(HeaderPosition::BelowComments) => Ok(line_count),
        None => Err(content_error(format!(
            "line {} begins with `#`, and both it and line {} may be the header; say how many lines are above the \
             header (`--skip-lines {}` or `--skip-lines {}`)",
            last_comment.first_line,
            rest.first_line,
            last_comment.first_line - 1,
            rest.first_line - 1
        ))),
    }
}

/// Where the header is in a file whose first lines begin with `#`.
enum HeaderPosition {
    /// The first line is the header.
    FirstLine,
    /// The last line that begins with `#` is the header.
    LastComment,
    /// The header is below all lines that begin with `#`.
    BelowComments,
}

/// Locates the header, or returns `None` if its position is ambiguous. `hash_lines` are the lines
/// that begin with `#`. They are followed by `first_non_hash_row`, and then by `rows`.
fn locate_header(
    hash_lines: &[SampleRow],
    first_non_hash_row: &SampleRow,
    rows: &[SampleRow],
    key_column: Option<&str>,
) -> Option<HeaderPosition> {
    let Some((last_hash_line, earlier_hash_lines)) = hash_lines.split_last() else {
        return Some(HeaderPosition::BelowComments);
    };
    let names_key_column = |row: &SampleRow| {
        row.fields
            .iter()
            .any(|field| Some(field.trim()) == key_column)
    };
    let has_table_width = |line: &SampleRow| first_non_hash_row.fits_width(line.width());
    let begins_like_comment = |line: &SampleRow| line.field(0).starts_with("# ");
    let is_sentence = |line: &SampleRow| {
        begins_like_comment(line) && line.is_prose() && !first_non_hash_row.is_prose()
    };

    if names_key_column(first_non_hash_row) && !hash_lines.iter().any(names_key_column) {
        return Some(HeaderPosition::BelowComments);
    }
    // The `#` lines may be table rows. For example, `#rgb,name` may be a header, and `#f00,red` a
    // data row.
    let are_table_rows = hash_lines.iter().all(has_table_width)
        && !hash_lines.iter().skip(1).any(begins_like_comment);
    if are_table_rows
        && hash_lines.first().is_some_and(|first_line| {
            !begins_like_comment(first_line) || !earlier_hash_lines.is_empty()
        })
    {
        return Some(HeaderPosition::FirstLine);
    }
    if !has_table_width(last_hash_line)
        || is_sentence(last_hash_line) && first_non_hash_row.could_be_header()
    {
        return Some(HeaderPosition::BelowComments);
    }

    if first_non_hash_row.width() == 1 {
        return match (
            is_number_or_date(first_non_hash_row.field(0)) || names_key_column(last_hash_line),
            earlier_hash_lines.is_empty(),
        ) {
            (true, _) => Some(HeaderPosition::LastComment),
            (false, false) => Some(HeaderPosition::BelowComments),
            (false, true) => None,
        };
    }

    let is_last_hash_line_header = names_key_column(last_hash_line)
        || !first_non_hash_row.could_be_header()
        || earlier_hash_lines.is_empty() && !first_non_hash_row.has_numeric_column(rows);
    is_last_hash_line_header.then_some(HeaderPosition::LastComment)
}

/// Whether the first row fits as the header: at least half of the other rows have its width, and at
/// most one field between its first and last name is empty.
fn first_row_fits(sample_rows: &[SampleRow]) -> bool {
    let Some((header, rows)) = sample_rows.split_first() else {
        return false;
    };
    let width = header.width();
    let empty_names = header
        .fields
        .iter()
        .take(width)
        .skip_while(|name| name.is_empty())
        .filter(|name| name.is_empty());
    empty_names.count() < 2
        && rows.iter().filter(|row| row.fits_width(width)).count() * 2 >= rows.len()
}

/// Detects title lines or an unnamed first column. Returns `None` if the file has neither, and
/// fails if the layout is ambiguous.
///
/// Called if the first row does not fit the rows below it, or has only one column
/// (`is_single_column`).
fn find_irregular_layout(
    sample: Sample<'_>,
    separators: &[u8],
    is_single_column: bool,
    options: &ParseOptions,
) -> io::Result<Option<Layout>> {
    let candidate = if options.skip_lines.is_none() {
        find_header_below_titles(sample, separators, is_single_column, options)?
    } else {
        None
    };
    if let Some(HeaderCandidate {
        layout,
        is_certain: true,
    }) = &candidate
    {
        return Ok(Some(layout.clone()));
    }

    // Check for a header that lacks the name of the first column. That cannot happen in a
    // workbook's sheet, where each name is above its own column.
    for separator in separators.iter().copied() {
        if options.sheet.is_some() {
            break;
        }

        let sample_rows = sample.parse_rows(separator);
        let Some((header_row, rows)) = sample_rows.split_first() else {
            continue;
        };
        let name_count = header_row.fields.len();
        if rows.len() < 2 || !rows.iter().all(|row| row.fields.len() == name_count + 1) {
            continue;
        }

        if has_row_labels(header_row, rows, separator) {
            return Ok(Some(Layout {
                separator,
                is_first_column_unnamed: true,
                ..Layout::default()
            }));
        }
        if name_count > 1 {
            let line_number = sample.first_line;
            let field_count = name_count + 1;
            return Err(content_error(format!(
                "line {line_number} has {name_count} names, and the rows below it have {field_count} fields; add the missing name, or \
                 put quotes around values that contain {}; {SKIP_LINES_ADVICE}",
                table::describe_separator(separator)
            )));
        }
    }

    let Some(HeaderCandidate { layout, .. }) = candidate else {
        return Ok(None);
    };
    let first_line = sample.first_line;
    let line_number = sample.first_line + u64::from(layout.title_line_count);
    Err(content_error(format!(
        "line {first_line} does not fit the rows below it, and line {line_number} may be the header; say how many lines are above \
         the header (`--skip-lines {}`)",
        line_number - 1
    )))
}

/// A possible header: a row of names whose width matches the rows below it.
struct HeaderCandidate {
    layout: Layout,
    is_certain: bool,
}

/// Finds the first possible header below the first row.
fn find_header_below_titles(
    sample: Sample<'_>,
    separators: &[u8],
    is_single_column: bool,
    options: &ParseOptions,
) -> io::Result<Option<HeaderCandidate>> {
    let mut lines_above = Vec::new();
    let mut rest = sample;
    for title_line_count in 1..=TITLE_LINES_MAX {
        let next = rest.without_first_lines(1, options)?;
        let text = rest
            .text
            .get(..rest.text.len() - next.text.len())
            .unwrap_or_default();
        lines_above.push(Sample {
            text,
            is_last_row_complete: true,
            ..rest
        });
        rest = next;

        let next_line = rest
            .text
            .split(|byte| matches!(byte, b'\r' | b'\n'))
            .next()
            .unwrap_or_default();
        if next_line
            .iter()
            .all(|byte| byte.is_ascii_whitespace() || separators.contains(byte))
        {
            continue;
        }

        let mut candidates = separators.iter().filter_map(|separator| {
            let value_counts: Vec<_> = lines_above
                .iter()
                .map(|line| count_non_empty_fields(*line, *separator))
                .collect();
            let is_certain = header_certainty(
                &value_counts,
                &rest.parse_rows(*separator),
                is_single_column,
            )?;
            Some(HeaderCandidate {
                layout: Layout {
                    separator: *separator,
                    title_line_count,
                    ..Layout::default()
                },
                is_certain,
            })
        });
        if let Some(candidate) = candidates.next() {
            return Ok(Some(HeaderCandidate {
                is_certain: candidate.is_certain && candidates.next().is_none(),
                ..candidate
            }));
        }
    }
    Ok(None)
}

/// Counts the non-empty fields of one line. A line with stray quotes counts as one field.
fn count_non_empty_fields(line: Sample<'_>, separator: u8) -> usize {
    line.parse_rows(separator).first().map_or_else(
        || usize::from(line.text.contains(&b'"')),
        SampleRow::non_empty_count,
    )
}

/// Whether the first of `sample_rows` is the header: `Some(true)` if certainly, `Some(false)` if
/// possibly, and `None` if not. `value_counts_above` has the number of non-empty fields in each
/// line above that row.
fn header_certainty(
    value_counts_above: &[usize],
    sample_rows: &[SampleRow],
    is_single_column: bool,
) -> Option<bool> {
    let (header, rows) = sample_rows.split_first()?;
    let width = header.width();
    // Ignore a footer that follows an empty line. In a short table, the footer rows could otherwise
    // outnumber the data rows.
    let is_footer = |row_index: &usize| {
        rows.get(*row_index..)
            .is_some_and(|rest| rest.iter().all(|row| !row.fits_width(width)))
    };
    let footer_index = rows
        .iter()
        .position(|row| row.follows_blank_line)
        .filter(|row_index| *row_index > 1)
        .filter(is_footer);
    let rows = rows.get(..footer_index.unwrap_or(rows.len()))?;
    let name_count = header.non_empty_count();
    let fitting_count = rows.iter().filter(|row| row.fits_width(width)).count();
    let title_count = value_counts_above
        .iter()
        .filter(|value_count| **value_count > 0)
        .count();
    if !header.could_be_header()
        || title_count == 0
        || fitting_count == 0
        || fitting_count * 4 < rows.len() * 3
    {
        return None;
    }

    let rows_outnumber_titles = sample_rows.len() >= title_count;
    let has_numbers = header.has_numeric_column(rows);
    if is_single_column && (!rows_outnumber_titles || header.is_prose() && !has_numbers) {
        return None;
    }
    // If an earlier line has as many non-empty fields as this row, that line may be the real
    // header.
    if value_counts_above.contains(&name_count) {
        return rows_outnumber_titles.then_some(false);
    }

    let are_titles_narrower = value_counts_above
        .iter()
        .all(|value_count| value_count * 2 <= name_count && value_count + 2 <= name_count);
    let follows_blank_line = value_counts_above.last() == Some(&0)
        && value_counts_above
            .iter()
            .all(|value_count| *value_count < name_count);
    let is_named_column = |index: &usize| !header.field(*index).is_empty();
    let header_name_recurs = rows.iter().any(|row| {
        (0..width)
            .filter(is_named_column)
            .any(|index| row.field(index) == header.field(index))
    });
    let has_other_candidate = (0..rows.len())
        .filter_map(|index| rows.get(index..)?.split_first())
        .any(|(row, rows_below)| {
            rows_below.len() > 2 && row.could_be_header() && row.has_numeric_column(rows_below)
        });
    let is_certain = has_numbers
        || (are_titles_narrower || follows_blank_line)
            && !header.is_prose()
            && !header_name_recurs
            && !has_other_candidate;
    (is_certain || rows_outnumber_titles).then_some(is_certain)
}

/// Whether the first column certainly holds row labels, for which the header has no name. Each of
/// `rows` has one field more than the header. That alone is no proof, because an unquoted separator
/// in a value also adds a field.
fn has_row_labels(header_row: &SampleRow, rows: &[SampleRow], separator: u8) -> bool {
    let numbers: Option<Vec<u64>> = rows.iter().map(|row| row.field(0).parse().ok()).collect();
    let is_ascending = numbers.is_some_and(|numbers| numbers.is_sorted_by(|a, b| a < b));
    let is_distinct = rows
        .iter()
        .map(|row| row.field(0))
        .collect::<BTreeSet<_>>()
        .len()
        == rows.len();
    let is_quoted = header_row.begins_quoted && rows.iter().all(|row| row.begins_quoted);
    let has_decimal_points = rows
        .iter()
        .flat_map(|row| &row.fields)
        .any(|field| field.contains('.') && is_number_or_date(field));
    let may_be_split_decimal = |index: usize| {
        rows.iter().all(|row| {
            row.field(index).parse::<i64>().is_ok() && row.field(index + 1).parse::<u64>().is_ok()
        })
    };
    let name_count = header_row.fields.len();
    let may_have_decimal_commas = separator == b','
        && !has_decimal_points
        && (usize::from(is_quoted)..name_count).any(may_be_split_decimal);

    if header_row.non_empty_count() < name_count || !is_distinct {
        false
    } else if is_quoted {
        // A single name above two columns of text could be a title. So accept a single name as the
        // header only if the second column holds numbers.
        is_ascending
            || !may_have_decimal_commas
                && (name_count > 1 || rows.iter().all(|row| is_number_or_date(row.field(1))))
    } else {
        let has_counter_name = COUNTER_COLUMN_NAMES
            .iter()
            .any(|name| header_row.field(0).eq_ignore_ascii_case(name));
        name_count > 1
            && is_ascending
            && !may_have_decimal_commas
            && !has_counter_name
            && !rows.iter().any(SampleRow::is_prose)
    }
}
