//! Finds where the table in a CSV file begins: below title lines, right of empty columns, or with
//! an unnamed first column.
//!
//! A first row that fits the rows below it is the header. Any other layout is taken only if the
//! sample leaves no doubt, because a wrong guess stores wrong data without an error.

mod headless;
mod subheads;

use std::collections::BTreeSet;
use std::io;
use std::io::BufRead;

use crate::import::rows::ParseOptions;
use crate::import::table;
use crate::import::table::{CsvReader, SAMPLE_ROWS, SEPARATORS};
use crate::import::text::content_error;
use subheads::Subheads;

/// The most title lines that are skipped automatically, without `skip_lines`.
const TITLE_LINES_MAX: u32 = 30;
/// How programs write a missing value.
const MISSING_VALUE_MARKERS: [&str; 7] = ["", "-", "na", "n/a", "#n/a", "nan", "null"];
/// Names of counter columns. If a header starts with one, rising numbers in the first column are
/// its values, not unnamed row labels.
const COUNTER_COLUMN_NAMES: [&str; 8] = ["id", "key", "n", "no", "nr", "number", "index", "#"];

/// The advice for a file whose first row may not be its header.
pub const SKIP_ADVICE: &str =
    "if the header is further down, say how many lines are above it (`--skip-lines`)";

/// The beginning of a file.
#[derive(Clone, Copy)]
pub struct Sample<'t> {
    pub text: &'t [u8],
    /// The file ends here, so the last row is complete.
    pub is_whole: bool,
    /// The number of its first line.
    pub line: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Layout {
    pub separator: u8,
    /// Lines of the sample above the header.
    pub title_lines: u32,
    /// Empty columns left of the table.
    pub margin: usize,
    /// The header lacks the name of the first column, as R writes it.
    pub lacks_first_name: bool,
    /// Columns with values right of the header's last name.
    pub unnamed_columns: usize,
    pub subheads: Subheads,
}

/// A row of the sample.
struct SampleRow {
    line: u64,
    fields: Vec<String>,
    begins_quoted: bool,
    follows_blank_line: bool,
    /// The reader removed a space after each separator.
    is_spaced: bool,
}

impl SampleRow {
    /// The number of fields up to the last non-empty one.
    fn width(&self) -> usize {
        self.fields
            .iter()
            .rposition(|field| !field.is_empty())
            .map_or(0, |last| last + 1)
    }

    fn filled_count(&self) -> usize {
        self.fields.iter().filter(|field| !field.is_empty()).count()
    }

    fn field(&self, index: usize) -> &str {
        self.fields.get(index).map_or("", |field| field.trim())
    }

    /// Whether the row fits a header of this width: it has a field for each column, and no value
    /// beyond them.
    fn fits(&self, columns: usize) -> bool {
        self.fields.len() >= columns && self.width() <= columns
    }

    /// A space follows a separator, as in a sentence.
    fn is_prose(&self) -> bool {
        self.is_spaced
            || self
                .fields
                .iter()
                .skip(1)
                .any(|field| field.starts_with(' '))
    }

    /// Whether the row could be a header: it has two or more distinct names, no missing value, and
    /// no number outside a series. Only its first columns may be unnamed.
    fn could_be_header(&self) -> bool {
        let mut names = (0..self.width())
            .map(|index| self.field(index))
            .skip_while(|name| name.is_empty());
        let mut seen = BTreeSet::new();
        let has_series = headless::has_series(self);
        names.all(|name| !is_missing(name) && (has_series || !is_number(name)) && seen.insert(name))
            && seen.len() > 1
    }

    /// Whether a column has a name in this row, and only numbers in the rows below.
    fn has_numeric_column(&self, below: &[SampleRow]) -> bool {
        let width = self.width();
        (0..width)
            .filter(|index| !self.field(*index).is_empty())
            .any(|index| {
                let column = below
                    .iter()
                    .filter(|row| row.fits(width))
                    .map(|row| row.field(index));
                let mut values = column.filter(|value| !is_missing(value)).peekable();
                values.peek().is_some() && values.all(is_number)
            })
    }
}

fn is_missing(field: &str) -> bool {
    MISSING_VALUE_MARKERS
        .iter()
        .any(|missing| field.eq_ignore_ascii_case(missing))
}

/// Whether a field is a number, date or time in a common notation.
pub fn is_number(field: &str) -> bool {
    field
        .trim_start_matches(['+', '-', '.'])
        .starts_with(|first: char| first.is_ascii_digit())
        && field
            .bytes()
            .all(|byte| byte.is_ascii_digit() || b"+-.,:/ %eETZ".contains(&byte))
}

impl Sample<'_> {
    /// Parses the first rows of the sample. Omits a last row that may be cut off.
    fn records(self, separator: u8) -> Vec<SampleRow> {
        let Ok(mut table) = CsvReader::with_header(self.text, separator, 1) else {
            return Vec::new();
        };
        let mut records = Vec::<SampleRow>::new();
        // Parse errors are reported when the rows are read.
        while records.len() <= SAMPLE_ROWS
            && let Ok(Some(row)) = table.next_row()
        {
            let fields = table.fields();
            let begins_quoted = fields.begins_quoted();
            let is_spaced = table.is_spaced();
            records.push(SampleRow {
                line: self.line + row.line - 1,
                fields: fields.iter().map(str::to_owned).collect(),
                begins_quoted,
                follows_blank_line: row.follows_blank_line,
                is_spaced,
            });
        }

        if !self.is_whole && records.len() > 1 {
            records.pop();
        }
        records
    }

    fn without_first_lines(mut self, lines: u32, shape: &ParseOptions) -> io::Result<Self> {
        skip_lines(&mut self.text, lines, shape)?;
        Ok(Self {
            line: self.line + u64::from(lines),
            ..self
        })
    }
}

/// Skips lines, which end with LF, CR LF or CR. In a CSV file, every line break counts, even within
/// quotes. In a converted sheet, quoted line breaks do not count, so each row is one line.
pub fn skip_lines(text: &mut impl BufRead, mut lines: u32, shape: &ParseOptions) -> io::Result<()> {
    let mut is_quoted = false;
    while lines > 0
        && let Some(byte) = text.fill_buf()?.first().copied()
    {
        text.consume(1);
        match byte {
            b'"' if shape.sheet.is_some() => is_quoted = !is_quoted,
            b'\r' if text.fill_buf()?.starts_with(b"\n") => {}
            b'\r' | b'\n' if !is_quoted => lines -= 1,
            _ => {}
        }
    }
    Ok(())
}

/// Finds the table in a sample, or fails if the layout is ambiguous. `separator` is the one that
/// the user or the file named.
pub fn find(sample: Sample<'_>, separator: Option<u8>, shape: &ParseOptions) -> io::Result<Layout> {
    let first = separator.map_or_else(|| table::detect_separator(sample.text, sample.line), Ok);
    let records = first
        .as_ref()
        .map(|separator| sample.records(*separator))
        .unwrap_or_default();
    let first_fits = first_row_fits(&records);
    let is_single_column = first_fits && records.first().is_some_and(|header| header.width() == 1);

    let separators = separator
        .as_ref()
        .map_or(SEPARATORS.as_slice(), std::slice::from_ref);
    let other = if first_fits && !is_single_column {
        None
    } else {
        find_irregular_layout(sample, separators, is_single_column, shape)?
    };
    let is_regular = other.is_none();
    let mut layout = match other {
        Some(layout) => layout,
        None => Layout {
            separator: first?,
            ..Layout::default()
        },
    };

    let records = sample
        .without_first_lines(layout.title_lines, shape)?
        .records(layout.separator);
    let margins = records.iter().map(|row| {
        row.fields
            .iter()
            .take_while(|field| field.is_empty())
            .count()
    });
    let margin = margins.min().unwrap_or(0);
    // Earlier releases stored a single empty column under the name "" if another column was the
    // key. Keep doing so, for compatibility.
    let keeps_margin = margin == 1 && shape.key.is_some() && shape.sheet.is_none() && is_regular;
    layout.margin = if keeps_margin { 0 } else { margin };
    if is_regular && !first_fits {
        layout.unnamed_columns = unnamed_columns(&records, shape);
    }

    if shape.skip_lines.is_none() && !layout.lacks_first_name {
        headless::check(&records)?;
    }
    layout.subheads = Subheads::find(&records, shape.skip_lines.is_none())?;
    Ok(layout)
}

/// How many columns right of the last name have values. The header of a CSV file must have empty
/// fields for them, because a row that is longer than its header may have an unquoted separator.
fn unnamed_columns(records: &[SampleRow], shape: &ParseOptions) -> usize {
    let Some((header, rows)) = records.split_first() else {
        return 0;
    };
    let widest = rows.iter().map(SampleRow::width).max().unwrap_or(0);
    let is_aligned = shape.sheet.is_some()
        || rows
            .iter()
            .all(|row| row.fields.len() == header.fields.len());
    let is_mostly_named = header.could_be_header() && header.filled_count() * 2 > widest;
    if is_aligned && is_mostly_named {
        widest.saturating_sub(header.width())
    } else {
        0
    }
}

/// Counts the leading comment lines. They begin with `#`, but so do some headers. Fails if both the
/// last such line and the line below it could be the header.
pub fn count_comment_lines(
    sample: Sample<'_>,
    separator: Option<u8>,
    shape: &ParseOptions,
) -> io::Result<u32> {
    let mut rest = sample;
    // Each comment line, with the number of lines above it.
    let mut comments = Vec::new();
    let mut lines = 0;
    while !rest.text.is_empty() {
        let next = rest.without_first_lines(1, shape)?;
        let text = rest
            .text
            .get(..rest.text.len() - next.text.len())
            .unwrap_or_default();
        if text.starts_with(b"#") || text.starts_with(b"\"#") {
            comments.push((
                lines,
                Sample {
                    text,
                    is_whole: true,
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
        lines += 1;
    }

    let Some((above_last, last)) = comments.last().copied() else {
        return Ok(0);
    };
    if rest.text.is_empty() {
        return Ok(0);
    }
    let Some(separator) = separator.or_else(|| table::detect_separator(rest.text, rest.line).ok())
    else {
        return Ok(0);
    };
    let records = rest.records(separator);
    let Some((first, rows)) = records.split_first() else {
        return Ok(0);
    };

    let comments: Vec<_> = comments
        .iter()
        .filter_map(|(_, line)| line.records(separator).into_iter().next())
        .collect();
    match locate_header(&comments, first, rows, shape.key.as_deref()) {
        Some(HeaderPosition::Top) => Ok(0),
        Some(HeaderPosition::LastComment) => Ok(above_last),
        Some(HeaderPosition::Below) => Ok(lines),
        None => Err(content_error(format!(
            "line {} begins with `#`, and both it and line {} may be the header; say how many lines are above the \
             header (`--skip-lines {}` or `--skip-lines {}`)",
            last.line,
            rest.line,
            last.line - 1,
            rest.line - 1
        ))),
    }
}

/// Where the header is in a file whose first lines begin with `#`.
enum HeaderPosition {
    Top,
    LastComment,
    Below,
}

/// Locates the header, or returns `None` if that is ambiguous. `marked` are the lines that begin
/// with `#`, and `first` is the row below them.
fn locate_header(
    marked: &[SampleRow],
    first: &SampleRow,
    rows: &[SampleRow],
    key: Option<&str>,
) -> Option<HeaderPosition> {
    let Some((last, earlier)) = marked.split_last() else {
        return Some(HeaderPosition::Below);
    };
    let has_key = |row: &SampleRow| row.fields.iter().any(|field| Some(field.trim()) == key);
    let is_as_wide = |line: &SampleRow| first.fits(line.width());
    let begins_as_text = |line: &SampleRow| line.field(0).starts_with("# ");
    let is_sentence =
        |line: &SampleRow| begins_as_text(line) && line.is_prose() && !first.is_prose();

    if has_key(first) && !marked.iter().any(has_key) {
        return Some(HeaderPosition::Below);
    }
    // The `#` may be part of a column name and of its values, as in `#rgb,name` above `#f00,red`.
    let are_rows = marked.iter().all(is_as_wide) && !marked.iter().skip(1).any(begins_as_text);
    if are_rows
        && marked
            .first()
            .is_some_and(|top| !begins_as_text(top) || !earlier.is_empty())
    {
        return Some(HeaderPosition::Top);
    }
    if !is_as_wide(last) || is_sentence(last) && first.could_be_header() {
        return Some(HeaderPosition::Below);
    }

    if first.width() == 1 {
        return match (
            is_number(first.field(0)) || has_key(last),
            earlier.is_empty(),
        ) {
            (true, _) => Some(HeaderPosition::LastComment),
            (false, false) => Some(HeaderPosition::Below),
            (false, true) => None,
        };
    }

    let is_header = has_key(last)
        || !first.could_be_header()
        || earlier.is_empty() && !first.has_numeric_column(rows);
    is_header.then_some(HeaderPosition::LastComment)
}

/// Whether the first row can be the header of at least half of the rows.
fn first_row_fits(records: &[SampleRow]) -> bool {
    let Some((header, rows)) = records.split_first() else {
        return false;
    };
    let width = header.width();
    let gaps = header
        .fields
        .iter()
        .take(width)
        .skip_while(|name| name.is_empty())
        .filter(|name| name.is_empty());
    gaps.count() < 2 && rows.iter().filter(|row| row.fits(width)).count() * 2 >= rows.len()
}

/// Looks for title lines or an unnamed first column, in a file whose first row does not fit the
/// rows below it or has one column (`is_single_column`). Returns `None` if it finds neither, and
/// fails if the layout is ambiguous.
fn find_irregular_layout(
    sample: Sample<'_>,
    separators: &[u8],
    is_single_column: bool,
    shape: &ParseOptions,
) -> io::Result<Option<Layout>> {
    let header = if shape.skip_lines.is_none() {
        find_header_below_titles(sample, separators, is_single_column, shape)?
    } else {
        None
    };
    if let Some(Candidate {
        layout,
        is_certain: true,
    }) = &header
    {
        return Ok(Some(layout.clone()));
    }

    // Check for a header that lacks its first name. A sheet cannot have one, because each name is
    // above its own column.
    for separator in separators.iter().copied() {
        if shape.sheet.is_some() {
            break;
        }

        let records = sample.records(separator);
        let Some((names, rows)) = records.split_first() else {
            continue;
        };
        let count = names.fields.len();
        if rows.len() < 2 || !rows.iter().all(|row| row.fields.len() == count + 1) {
            continue;
        }

        if has_row_names(names, rows, separator) {
            return Ok(Some(Layout {
                separator,
                lacks_first_name: true,
                ..Layout::default()
            }));
        }
        if count > 1 {
            let line = sample.line;
            let fields = count + 1;
            return Err(content_error(format!(
                "line {line} has {count} names, and the rows below it have {fields} fields; add the missing name, or \
                 put quotes around values that contain {}; {SKIP_ADVICE}",
                table::describe_separator(separator)
            )));
        }
    }

    let Some(Candidate { layout, .. }) = header else {
        return Ok(None);
    };
    let first = sample.line;
    let line = sample.line + u64::from(layout.title_lines);
    Err(content_error(format!(
        "line {first} does not fit the rows below it, and line {line} may be the header; say how many lines are above \
         the header (`--skip-lines {}`)",
        line - 1
    )))
}

/// A possible header: a row of names whose width matches the rows below it.
struct Candidate {
    layout: Layout,
    is_certain: bool,
}

/// Finds the first possible header below the first row.
fn find_header_below_titles(
    sample: Sample<'_>,
    separators: &[u8],
    is_single_column: bool,
    shape: &ParseOptions,
) -> io::Result<Option<Candidate>> {
    let mut above = Vec::new();
    let mut rest = sample;
    for title_lines in 1..=TITLE_LINES_MAX {
        let next = rest.without_first_lines(1, shape)?;
        let text = rest
            .text
            .get(..rest.text.len() - next.text.len())
            .unwrap_or_default();
        above.push(Sample {
            text,
            is_whole: true,
            ..rest
        });
        rest = next;

        let first = rest
            .text
            .split(|byte| matches!(byte, b'\r' | b'\n'))
            .next()
            .unwrap_or_default();
        if first
            .iter()
            .all(|byte| byte.is_ascii_whitespace() || separators.contains(byte))
        {
            continue;
        }

        let mut found = separators.iter().filter_map(|separator| {
            let widths: Vec<_> = above
                .iter()
                .map(|line| count_filled_fields(*line, *separator))
                .collect();
            let is_certain =
                header_certainty(&widths, &rest.records(*separator), is_single_column)?;
            Some(Candidate {
                layout: Layout {
                    separator: *separator,
                    title_lines,
                    ..Layout::default()
                },
                is_certain,
            })
        });
        if let Some(candidate) = found.next() {
            return Ok(Some(Candidate {
                is_certain: candidate.is_certain && found.next().is_none(),
                ..candidate
            }));
        }
    }
    Ok(None)
}

/// Counts the non-empty fields of one line. A line with stray quotes counts as one field.
fn count_filled_fields(line: Sample<'_>, separator: u8) -> usize {
    line.records(separator).first().map_or_else(
        || usize::from(line.text.contains(&b'"')),
        SampleRow::filled_count,
    )
}

/// Whether the first record is the header: `Some(true)` if certainly, `Some(false)` if possibly,
/// and `None` if not. `above` has the number of non-empty fields of each line above it.
fn header_certainty(
    above: &[usize],
    records: &[SampleRow],
    is_single_column: bool,
) -> Option<bool> {
    let (header, rows) = records.split_first()?;
    let width = header.width();
    // A footer below an empty line may be longer than a short table.
    let is_footer = |at: &usize| {
        rows.get(*at..)
            .is_some_and(|rest| rest.iter().all(|row| !row.fits(width)))
    };
    let footer_at = rows
        .iter()
        .position(|row| row.follows_blank_line)
        .filter(|at| *at > 1)
        .filter(is_footer);
    let rows = rows.get(..footer_at.unwrap_or(rows.len()))?;
    let names = header.filled_count();
    let fitting = rows.iter().filter(|row| row.fits(width)).count();
    let titles = above.iter().filter(|filled| **filled > 0).count();
    if !header.could_be_header() || titles == 0 || fitting == 0 || fitting * 4 < rows.len() * 3 {
        return None;
    }

    let outnumbers_titles = records.len() >= titles;
    let has_numbers = header.has_numeric_column(rows);
    if is_single_column && (!outnumbers_titles || header.is_prose() && !has_numbers) {
        return None;
    }
    // A line of the same width above it may be the real header.
    if above.contains(&names) {
        return outnumbers_titles.then_some(false);
    }

    let is_narrower = above
        .iter()
        .all(|filled| filled * 2 <= names && filled + 2 <= names);
    let follows_blank_line = above.last() == Some(&0) && above.iter().all(|filled| *filled < names);
    let is_named = |index: &usize| !header.field(*index).is_empty();
    let repeats = rows.iter().any(|row| {
        (0..width)
            .filter(is_named)
            .any(|index| row.field(index) == header.field(index))
    });
    let has_rival = (0..rows.len())
        .filter_map(|index| rows.get(index..)?.split_first())
        .any(|(row, below)| {
            below.len() > 2 && row.could_be_header() && row.has_numeric_column(below)
        });
    let is_certain = has_numbers
        || (is_narrower || follows_blank_line) && !header.is_prose() && !repeats && !has_rival;
    (is_certain || outnumbers_titles).then_some(is_certain)
}

/// Whether the extra field of each row is certainly a row name in front, and not the result of an
/// unquoted separator.
fn has_row_names(names: &SampleRow, rows: &[SampleRow], separator: u8) -> bool {
    let numbers: Option<Vec<u64>> = rows.iter().map(|row| row.field(0).parse().ok()).collect();
    let is_rising = numbers.is_some_and(|numbers| numbers.is_sorted_by(|a, b| a < b));
    let is_distinct = rows
        .iter()
        .map(|row| row.field(0))
        .collect::<BTreeSet<_>>()
        .len()
        == rows.len();
    let is_quoted = names.begins_quoted && rows.iter().all(|row| row.begins_quoted);
    let has_decimal_points = rows
        .iter()
        .flat_map(|row| &row.fields)
        .any(|field| field.contains('.') && is_number(field));
    let is_split = |index: usize| {
        rows.iter().all(|row| {
            row.field(index).parse::<i64>().is_ok() && row.field(index + 1).parse::<u64>().is_ok()
        })
    };
    let count = names.fields.len();
    let may_be_decimal =
        separator == b',' && !has_decimal_points && (usize::from(is_quoted)..count).any(is_split);

    if names.filled_count() < count || !is_distinct {
        false
    } else if is_quoted {
        // One name above two columns of text could also be a title.
        is_rising
            || !may_be_decimal && (count > 1 || rows.iter().all(|row| is_number(row.field(1))))
    } else {
        let is_counter = COUNTER_COLUMN_NAMES
            .iter()
            .any(|name| names.field(0).eq_ignore_ascii_case(name));
        count > 1
            && is_rising
            && !may_be_decimal
            && !is_counter
            && !rows.iter().any(SampleRow::is_prose)
    }
}
