//! Turns the rows of a file into keys and values, or into the reason why a row is rejected.

use std::collections::BTreeMap;
use std::io;
use std::io::{BufRead, Read};
use std::path::Path;

use serde_json::Value;
use serde_json::value::RawValue;

use crate::import::body::Body;
use crate::import::columns::{KeyPart, ROW_NUMBER};
use crate::import::layout::{Layout, SKIP_ADVICE, Sample};
use crate::import::table::{CsvReader, Fields};
use crate::import::text::{Encoding, TextReader, ZIP_MAGIC, content_error};
use crate::import::values::JsonSplitter;
use crate::import::{columns, exported, layout, table, wrapper};
use ringfort_base::codec::Blob;
use ringfort_base::compressed;
use ringfort_base::limits::{EXPORTED_LINE_BYTES_MAX, IMPORT_ROW_BYTES_MAX, VALUE_BYTES_MAX};
use ringfort_proto::kv::key::{Key, KeyError};
use ringfort_proto::kv::object::Action;
use ringfort_proto::sources::definition::TableOptions;

const IMPORT_COLUMNS_MAX: usize = 1024;
/// Limits the total size of the column names. They go into the control state, which every node
/// holds in memory.
const IMPORT_HEADER_BYTES_MAX: usize = 64 * 1024;

/// A file is refused if fewer than one in this many of its rows can be stored.
const ROWS_PER_VALID_ROW_MAX: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Columns with a header row.
    Csv,
    /// One JSON value per line.
    Ndjson,
}

impl Format {
    /// The format that a file's extension stands for. A workbook is read as CSV.
    pub fn from_extension(path: &Path) -> Option<Self> {
        match compressed::inner_extension(path)?.as_str() {
            "csv" | "tsv" | "txt" | "xlsx" | "xlsm" => Some(Self::Csv),
            // Many programs give plain text these extensions. Real files of these formats are
            // refused later by their content, with advice.
            "xls" | "xlsb" | "ods" => Some(Self::Csv),
            "ndjson" | "jsonl" | "json" | "geojson" => Some(Self::Ndjson),
            _ => None,
        }
    }

    /// Detects the format from the first bytes of a file. Fails with advice if they are neither
    /// text nor a workbook.
    pub fn from_content(sample: &[u8]) -> io::Result<Self> {
        let head = compressed::head(compressed::gunzipped(sample)?)?;
        if head.starts_with(ZIP_MAGIC) {
            return Ok(Self::Csv);
        }
        TextReader::open(head.as_slice(), None)?;
        // Skips white space, byte order marks and the zero bytes of UTF-16.
        let first = head.iter().find(|byte| byte.is_ascii_graphic());
        Ok(if matches!(first, Some(b'{' | b'[')) {
            Self::Ndjson
        } else {
            Self::Csv
        })
    }
}

/// What the sender specifies about a file. The rest is detected.
#[derive(Debug, Clone)]
pub struct ParseOptions {
    pub format: Format,
    /// The field that holds the key, a comma-separated list of fields, or `:row`. `results[].id`
    /// also names the array with the rows. By default CSV uses the first column, and JSON is read
    /// as a Ringfort export.
    pub key: Option<String>,
    pub encoding: Option<Encoding>,
    pub separator: Option<u8>,
    /// The sheet of a workbook. The default is the first visible sheet that has data.
    pub sheet: Option<String>,
    /// The number of lines above the header. By default, title lines are skipped if they are
    /// unambiguous.
    pub skip_lines: Option<u32>,
    pub table: TableOptions,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportEntry {
    pub key: Key,
    /// The key's values: several if an export had siblings, and none if all have expired.
    pub values: Vec<Action>,
}

/// The column (CSV: the field; JSON: the character; from 1) and the reason why a row is not stored.
pub type Rejection = (u64, String);

#[derive(Debug)]
pub struct ImportRow {
    /// The row's first line, from 1 and counting the header.
    pub line: u64,
    pub entry: Result<ImportEntry, Rejection>,
}

/// Reads a file row by row.
pub struct Rows<R> {
    source: Source<R>,
    /// The time against which exported values expire.
    now_ms: u64,
    /// The definition of the bucket that an export came from.
    definition: Option<exported::SourceBucket>,
    /// The lines skipped before the JSON values. They are added to the JSON reader's line numbers,
    /// which start at 1.
    skipped: u64,
    /// Rows so far, including rejected ones.
    count: u64,
}

enum Source<R> {
    Table {
        table: Body<TextReader<R>>,
        header: Header,
    },
    Keyed {
        values: JsonSplitter<TextReader<R>>,
        key: String,
    },
    Exported {
        values: JsonSplitter<TextReader<R>>,
        is_first: bool,
    },
}

/// The columns of a table.
struct Header {
    columns: Vec<String>,
    key: Vec<KeyPart>,
    /// Notes about the layout, for the report.
    notes: Vec<String>,
    /// Empty columns left of the table.
    margin: usize,
    /// The number of fields in the header row, including empty ones. `None` for a sheet, whose
    /// values are always aligned.
    fields: Option<usize>,
    /// The file has a byte order mark, as spreadsheets write it, so `="007"` means the text 007.
    has_bom: bool,
}

impl<R: Read> Rows<R> {
    /// Detects the layout and reads the header of a table.
    pub fn open(from: R, shape: &ParseOptions, now_ms: u64) -> io::Result<Self> {
        let (text, skipped) = open_text(from, shape)?;
        let source = match (shape.format, &shape.key) {
            (Format::Csv, _) => open_table(text, shape)?,
            (Format::Ndjson, _) if shape.table != TableOptions::default() => {
                return Err(content_error(
                    "`no_header` and `skip_footer` apply only to a table, and this file is JSON"
                        .to_owned(),
                ));
            }
            (Format::Ndjson, Some(key)) => match key.split_once(wrapper::ARRAY_PATH_SEPARATOR) {
                Some((path, key)) => Source::Keyed {
                    values: JsonSplitter::open_nested_array(text, IMPORT_ROW_BYTES_MAX, path),
                    key: key.to_owned(),
                },
                None => Source::Keyed {
                    values: JsonSplitter::open(text, IMPORT_ROW_BYTES_MAX)?,
                    key: key.clone(),
                },
            },
            (Format::Ndjson, None) => Source::Exported {
                values: JsonSplitter::open(text, EXPORTED_LINE_BYTES_MAX)?,
                is_first: true,
            },
        };
        Ok(Self {
            source,
            now_ms,
            definition: None,
            skipped: skipped.into(),
            count: 0,
        })
    }

    /// Notes for the report about the layout, and about the rows read so far.
    pub fn notes(&self) -> Vec<String> {
        let Source::Table { header, table } = &self.source else {
            return Vec::new();
        };
        header.notes.iter().cloned().chain(table.notes()).collect()
    }

    /// The names of a table's columns; none for JSON.
    pub fn columns(&self) -> &[String] {
        match &self.source {
            Source::Table { header, .. } => &header.columns,
            Source::Keyed { .. } | Source::Exported { .. } => &[],
        }
    }

    /// Takes the definition of the bucket that an export came from. `None` until the line that has
    /// it was read.
    pub fn take_definition(&mut self) -> Option<exported::SourceBucket> {
        self.definition.take()
    }

    /// The next row that is not empty. An error means that the rest of the file is unreadable.
    pub fn next_row(&mut self) -> io::Result<Option<ImportRow>> {
        let read = match &mut self.source {
            Source::Table { table, header } => table.next_row(&header.columns)?,
            Source::Keyed { values, .. } | Source::Exported { values, .. } => {
                values.next_value()?.map(|row| (row, None))
            }
        };
        let Some((
            table::RowInfo {
                line, is_too_long, ..
            },
            doubt,
        )) = read
        else {
            return Ok(None);
        };
        self.count += 1;

        let entry = match &mut self.source {
            _ if is_too_long => {
                let is_exported = matches!(self.source, Source::Exported { .. });
                let mib = if is_exported {
                    EXPORTED_LINE_BYTES_MAX
                } else {
                    IMPORT_ROW_BYTES_MAX
                } >> 20;
                Err((
                    1,
                    format!(
                        "the row has more than {mib} MiB; is a line end or a closing quote missing?"
                    ),
                ))
            }
            Source::Table { table, header } => match doubt {
                Some(doubt) => Err((1, doubt.reason())),
                None => table_entry(header, table.fields(), self.count),
            },
            Source::Keyed { values, key } => keyed_entry(key, values.text(), self.count),
            Source::Exported { values, is_first } => {
                if std::mem::take(is_first) {
                    exported::check_first_line(values.text())?;
                }
                exported::read(values.text(), self.now_ms).map(|(entry, definition)| {
                    self.definition = definition.or(self.definition.take());
                    entry
                })
            }
        };
        Ok(Some(ImportRow {
            line: line + self.skipped,
            entry: entry.and_then(check_value_sizes),
        }))
    }

    /// The text of the row that was read last.
    pub fn text(&self) -> String {
        match &self.source {
            Source::Table { table, .. } => {
                let mut line = csv::WriterBuilder::new()
                    .delimiter(table.separator())
                    .from_writer(Vec::new());
                let written = line
                    .write_record(table.fields().iter())
                    .and_then(|()| Ok(line.flush()?));
                let bytes = written
                    .ok()
                    .and_then(|()| line.into_inner().ok())
                    .unwrap_or_default();
                String::from_utf8_lossy(&bytes)
                    .trim_end_matches('\n')
                    .to_owned()
            }
            Source::Keyed { values, .. } | Source::Exported { values, .. } => {
                String::from_utf8_lossy(values.text()).into_owned()
            }
        }
    }
}

/// Opens a file as text. For JSON, also skips `shape.skip_lines` lines. Returns the text and the
/// number skipped.
pub(super) fn open_text<R: Read>(
    from: R,
    shape: &ParseOptions,
) -> io::Result<(TextReader<R>, u32)> {
    let mut text = TextReader::open(from, shape.encoding)?;
    let skipped = if shape.format == Format::Ndjson {
        shape.skip_lines.unwrap_or(0)
    } else {
        0
    };
    layout::skip_lines(&mut text, skipped, shape)?;
    text.sample()?;
    Ok((text, skipped))
}

fn check_value_sizes(entry: ImportEntry) -> Result<ImportEntry, Rejection> {
    let sizes = entry.values.iter().map(|value| match value {
        Action::Put { body, .. } => body.0.len(),
        Action::Delete | Action::Patch(_) => 0,
    });
    match sizes.max() {
        Some(len) if len > VALUE_BYTES_MAX => Err((
            1,
            format!("the value has {len} bytes; {VALUE_BYTES_MAX} are possible"),
        )),
        Some(_) | None => Ok(entry),
    }
}

/// If too few rows are valid, returns the text to append to the first row error when the file is
/// refused. Returns `None` if enough are valid.
pub(super) fn too_few_valid_message(rows: u64, rejected: u64, format: Format) -> Option<String> {
    let advice = if format == Format::Csv {
        format!("; {SKIP_ADVICE}")
    } else {
        String::new()
    };
    match rows - rejected {
        0 if rows == 1 => Some(String::new()),
        0 => Some(format!(
            "; the other {} rows cannot be stored either{advice}",
            rows.checked_sub(1)?
        )),
        fit if fit * ROWS_PER_VALID_ROW_MAX < rows => Some(format!(
            "; only {fit} of {rows} rows could be stored{advice}"
        )),
        _ => None,
    }
}

fn open_table<R: Read>(mut text: TextReader<R>, shape: &ParseOptions) -> io::Result<Source<R>> {
    let (named, named_len) = parse_separator_line(text.fill_buf()?);
    text.consume(named_len);
    let skipped = shape.skip_lines.unwrap_or(0).max(named.is_some().into());
    layout::skip_lines(&mut text, skipped - u32::from(named.is_some()), shape)?;
    let separator = shape.separator.or(named);

    shape
        .table
        .check()
        .map_err(|error| content_error(error.to_string()))?;
    if let Some(names) = &shape.table.no_header {
        return open_headless_table(text, names, (separator, u64::from(skipped) + 1), shape);
    }

    let (head, is_whole) = text.sample()?;
    let sample = Sample {
        text: head,
        is_whole,
        line: u64::from(skipped) + 1,
    };
    let comments = if shape.skip_lines.is_none() {
        layout::count_comment_lines(sample, separator, shape)?
    } else {
        0
    };
    layout::skip_lines(&mut text, comments, shape)?;

    let (head, is_whole) = text.sample()?;
    let sample = Sample {
        text: head,
        is_whole,
        line: u64::from(skipped) + u64::from(comments) + 1,
    };
    let layout = layout::find(sample, separator, shape)?;
    let line = sample.line + u64::from(layout.title_lines);
    layout::skip_lines(&mut text, layout.title_lines, shape)?;

    let has_bom = text.has_bom();
    let mut table = match shape.sheet {
        Some(_) => CsvReader::from_sheet(text, line),
        None => CsvReader::with_header(text, layout.separator, line)?,
    };
    if table.next_row()?.is_none_or(|row| row.is_too_long) {
        return Err(content_error(format!(
            "line {line}: the first row must have the names of the columns, and there is none"
        )));
    }

    let mut columns = column_names(table.fields(), &layout, has_bom);

    let mut notes = Vec::new();
    if layout.title_lines + comments > 0 {
        notes.push(format!(
            "line {line} is the header; the text above it was skipped"
        ));
    }
    if layout.lacks_first_name {
        notes.push(
            "the header has no name for the first column, so that column is stored under the name \"\"".to_owned(),
        );
    }
    if layout.unnamed_columns > 0 {
        let first = columns.len() + 1;
        notes.push(format!(
            "the header has no name for column {first}, so it is stored as `column_{first}`; check that the other \
             names stand above their values"
        ));
        columns.extend(
            (first..first + layout.unnamed_columns).map(|number| format!("column_{number}")),
        );
    }

    check_size(&columns)?;
    notes.extend(columns::make_distinct(&mut columns));
    check_header(&columns)?;
    let key = columns::key_parts(shape.key.as_deref(), &columns)?;
    let fields = shape.sheet.is_none().then_some(table.fields().len());

    notes.extend(layout.subheads.note());
    for _ in 0..layout.subheads.rows {
        table.next_row()?;
    }

    let header = Header {
        columns,
        key,
        notes,
        margin: layout.margin,
        fields,
        has_bom,
    };
    Ok(Source::Table {
        table: Body::new(
            table,
            shape.table.skip_footer,
            layout.subheads.doubtful_lines,
        ),
        header,
    })
}

/// Returns the names in the header row, without the empty columns on either side of the table.
fn column_names(header: &Fields, layout: &Layout, has_bom: bool) -> Vec<String> {
    let name = |name: &str| {
        if has_bom {
            displayed_text(name)
        } else {
            name.to_owned()
        }
    };
    let unnamed = layout.lacks_first_name.then(String::new);
    let mut columns: Vec<String> = unnamed
        .into_iter()
        .chain(header.iter().skip(layout.margin).map(name))
        .collect();

    // Drop trailing unnamed columns, which spreadsheets write for cells that were once used.
    while columns.last().is_some_and(String::is_empty) {
        columns.pop();
    }
    columns
}

/// Opens a table whose first row, at `line`, is data. `names` are its columns, separated by commas.
fn open_headless_table<R: Read>(
    mut text: TextReader<R>,
    names: &str,
    (separator, line): (Option<u8>, u64),
    shape: &ParseOptions,
) -> io::Result<Source<R>> {
    let columns: Vec<String> = names
        .split(',')
        .map(|name| name.trim().to_owned())
        .collect();
    check_header(&columns)?;
    let key = columns::key_parts(shape.key.as_deref(), &columns)?;

    let has_bom = text.has_bom();
    let table = match (&shape.sheet, separator) {
        (Some(_), _) => CsvReader::from_sheet(text, line),
        (None, Some(separator)) => CsvReader::with_header(text, separator, line)?,
        (None, None) => {
            let separator = table::detect_separator(text.sample()?.0, line)?;
            CsvReader::with_header(text, separator, line)?
        }
    };
    // A row with more values than names is rejected, also in a sheet.
    let header = Header {
        fields: Some(columns.len()),
        columns,
        key,
        notes: Vec::new(),
        margin: 0,
        has_bom,
    };
    Ok(Source::Table {
        table: Body::new(table, shape.table.skip_footer, Vec::new()),
        header,
    })
}

/// Parses the `sep=;` line that some programs write before the header. Returns the separator and
/// the line's length.
fn parse_separator_line(text: &[u8]) -> (Option<u8>, usize) {
    let Some((first, after)) = text.split_at_checked(4) else {
        return (None, 0);
    };
    match (first.eq_ignore_ascii_case(b"sep="), after) {
        (true, [separator, b'\r', b'\n', ..]) => (Some(*separator), 7),
        (true, [separator, b'\n', ..]) => (Some(*separator), 6),
        _ => (None, 0),
    }
}

fn check_size(columns: &[String]) -> io::Result<()> {
    let count = columns.len();
    let bytes = columns.iter().map(String::len).sum::<usize>();
    if count > IMPORT_COLUMNS_MAX {
        return Err(content_error(format!(
            "the header row has {count} columns; 1 to {IMPORT_COLUMNS_MAX} are possible"
        )));
    }
    if bytes > IMPORT_HEADER_BYTES_MAX {
        return Err(content_error(format!(
            "the header row has {bytes} bytes; {IMPORT_HEADER_BYTES_MAX} are possible"
        )));
    }
    Ok(())
}

/// Fails if the columns exceed the limits or repeat a name.
pub fn check_header(columns: &[String]) -> io::Result<()> {
    check_size(columns)?;
    let mut index_by_name = BTreeMap::new();
    for (at, column) in columns.iter().enumerate() {
        if let Some(before) = index_by_name.insert(column, at) {
            let first = before + 1;
            let second = at + 1;
            let duplicate = format!(
                "columns {first} and {second} of the header row have the same name, `{column}`"
            );
            return Err(content_error(format!("{duplicate}; {SKIP_ADVICE}")));
        }
    }
    Ok(())
}

/// A row as one JSON object of strings in header order.
fn table_entry(header: &Header, fields: &Fields, number: u64) -> Result<ImportEntry, Rejection> {
    let columns = &header.columns;
    let margin = header.margin;
    let width = margin + columns.len();
    let width_mismatch = |at: usize| {
        (
            to_u64(at) + 1,
            format!("the row has {} fields, the header {width}", fields.len()),
        )
    };
    let has_text = |at: &usize| fields.get(*at).is_some_and(|field| !field.is_empty());
    if fields.len() < width {
        return Err(width_mismatch(fields.len()));
    }

    // Keep a few values right of the last named column, such as a remark. But reject a row with
    // more fields than the header row, because it may have an unquoted separator.
    let unnamed: Vec<_> = (width..fields.len())
        .filter(has_text)
        .map(|at| (at, format!("column_{}", at - margin + 1)))
        .collect();
    let is_aligned = header.fields.is_none_or(|count| count == fields.len());
    let are_few = columns.len() >= unnamed.len().max(2)
        && !unnamed.iter().any(|(_, name)| columns.contains(name));
    if let Some((at, _)) = unnamed.first()
        && (!is_aligned || !are_few)
    {
        return Err(width_mismatch(*at));
    }
    if let Some(at) = (0..margin).find(has_text) {
        return Err((
            to_u64(at) + 1,
            "the header has no name for this column".to_owned(),
        ));
    }

    let text = |field: &str| {
        if header.has_bom {
            displayed_text(field)
        } else {
            field.to_owned()
        }
    };
    let mut body = vec![b'{'];
    let extra_fields = unnamed
        .iter()
        .filter_map(|(at, name)| Some((name, fields.get(*at)?)));
    for (at, (column, field)) in columns
        .iter()
        .zip(fields.iter().skip(margin))
        .chain(extra_fields)
        .enumerate()
    {
        let reject = |error: serde_json::Error| (to_u64(margin + at) + 1, error.to_string());
        if at > 0 {
            body.push(b',');
        }
        serde_json::to_writer(&mut body, column).map_err(reject)?;
        body.push(b':');
        serde_json::to_writer(&mut body, &text(field)).map_err(reject)?;
    }
    body.push(b'}');

    let part = |part: &KeyPart| match part {
        KeyPart::Column(at) => text(fields.get(margin + at).unwrap_or_default()),
        KeyPart::RowNumber => number.to_string(),
    };
    let key_at = if let Some(KeyPart::Column(at)) = header.key.first() {
        margin + at
    } else {
        0
    };
    let key = Key::new(columns::join(
        &header.key.iter().map(part).collect::<Vec<_>>(),
    ))
    .map_err(|error| (to_u64(key_at) + 1, error.to_string()))?;
    Ok(ImportEntry {
        key,
        values: vec![json_put_action(body)],
    })
}

/// What a spreadsheet shows for a field: the text of `="007"`, and every other field as it is.
fn displayed_text(field: &str) -> String {
    let Some(mut rest) = field
        .strip_prefix("=\"")
        .and_then(|field| field.strip_suffix('"'))
    else {
        return field.to_owned();
    };

    // From left to right, a quote either begins `"&"`, which joins two parts, or is written twice.
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once('"') {
        text.push_str(before);
        if let Some(next_part) = after.strip_prefix("&\"") {
            rest = next_part;
        } else {
            text.push('"');
            rest = after.strip_prefix('"').unwrap_or(after);
        }
    }
    text + rest
}

pub fn json_put_action(body: Vec<u8>) -> Action {
    Action::Put {
        content_type: "application/json".to_owned(),
        body: Blob(body.into()),
        ttl_ms: None,
    }
}

/// Makes an entry of a JSON object whose key is in one of its fields. The object is stored byte for
/// byte.
fn keyed_entry(key: &str, text: &[u8], number: u64) -> Result<ImportEntry, Rejection> {
    let key = key_of(&parse_fields(text)?, key, number).map_err(|error| (1, error.to_string()))?;
    Ok(ImportEntry {
        key,
        values: vec![json_put_action(text.to_vec())],
    })
}

/// Why a JSON row has no key.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowKeyError {
    #[error("there is no field `{name}`")]
    MissingField { name: String },
    #[error("the field `{name}` is neither text nor a number")]
    NotScalar { name: String },
    #[error(transparent)]
    Invalid(KeyError),
}

/// The key of a JSON row. `key` is a field's name, or else a comma-separated list of names.
/// `number` is the value of `:row`.
pub(super) fn key_of(fields: &JsonFields<'_>, key: &str, number: u64) -> Result<Key, RowKeyError> {
    let part = |name: &str| match find(fields, name) {
        Some(value) => scalar_text(value).ok_or_else(|| RowKeyError::NotScalar {
            name: name.to_owned(),
        }),
        None if name == ROW_NUMBER => Ok(number.to_string()),
        None => Err(RowKeyError::MissingField {
            name: name.to_owned(),
        }),
    };
    let parts = if key.contains(',') && find(fields, key).is_none() {
        key.split(',')
            .map(str::trim)
            .map(part)
            .collect::<Result<_, _>>()?
    } else {
        vec![part(key)?]
    };
    Key::new(columns::join(&parts)).map_err(RowKeyError::Invalid)
}

type JsonFields<'t> = BTreeMap<String, &'t RawValue>;

pub fn parse_fields(text: &[u8]) -> Result<JsonFields<'_>, Rejection> {
    serde_json::from_slice(text).map_err(|error| {
        let what = if error.is_data() {
            "not a JSON object"
        } else {
            "not JSON"
        };
        (to_u64(error.column()).max(1), format!("{what}: {error}"))
    })
}

/// A field by its name, or by a path such as `device.serial`.
fn find<'t>(fields: &JsonFields<'t>, path: &str) -> Option<&'t RawValue> {
    if let Some(value) = fields.get(path) {
        return Some(value);
    }
    let (name, rest) = path.split_once('.')?;
    find(&serde_json::from_str(fields.get(name)?.get()).ok()?, rest)
}

/// Converts a string or number to a key. Also accepts the objects that MongoDB writes for its
/// types, such as `{"$oid": "…"}`.
fn scalar_text(value: &RawValue) -> Option<String> {
    match serde_json::from_str(value.get()).ok()? {
        Value::String(text) => Some(text),
        // Keep the digits as written, because the number may not fit an integer type.
        Value::Number(_) if value.get().bytes().all(|byte| byte.is_ascii_digit()) => {
            Some(value.get().to_owned())
        }
        Value::Number(number) => Some(number.to_string()),
        Value::Object(object) => match object.into_iter().next()? {
            (name, Value::String(text)) if name.starts_with('$') => Some(text),
            _ => None,
        },
        Value::Null | Value::Bool(_) | Value::Array(_) => None,
    }
}

/// Lists up to ten fields that could be the key, for an error message.
pub fn key_candidates(fields: &JsonFields<'_>) -> String {
    let names = fields
        .iter()
        .filter(|(_, value)| scalar_text(value).is_some())
        .map(|(name, _)| name.as_str());
    names.take(10).collect::<Vec<_>>().join(", ")
}

pub(super) fn to_u64(number: usize) -> u64 {
    number as u64
}

#[cfg(test)]
mod tests {
    use super::displayed_text;
    use crate::export::table::as_formula;

    #[test]
    fn text_that_was_exported_as_a_formula_is_imported_unchanged() {
        for text in ["007", r#"1"&"2"#, &"\"&".repeat(400), &"\"".repeat(600)] {
            assert_eq!(displayed_text(&as_formula(text)), text);
        }
    }
}
