//! Parses each row of a file into a key and its values, or into the reason why the row is rejected.

use std::collections::BTreeMap;
use std::io;
use std::io::{BufRead, Read};
use std::path::Path;

use serde_json::Value;
use serde_json::value::RawValue;

use crate::import::body::TableBody;
use crate::import::columns::{KeyPart, ROW_NUMBER_COLUMN};
use crate::import::layout::{Layout, SKIP_LINES_ADVICE, Sample};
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
/// Limits the total size of the column names. They are stored in the cluster's replicated metadata,
/// which every node holds in memory.
const IMPORT_HEADER_BYTES_MAX: usize = 64 * 1024;

/// A file is refused unless at least one in this many rows is valid.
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
            // Many programs save plain text with these extensions. A real workbook in one of these
            // formats is later recognized by its content and refused.
            "xls" | "xlsb" | "ods" => Some(Self::Csv),
            "ndjson" | "jsonl" | "json" | "geojson" => Some(Self::Ndjson),
            _ => None,
        }
    }

    /// Detects the format from the first bytes of a file. Fails if the file is neither text nor a
    /// workbook.
    pub fn from_content(sample: &[u8]) -> io::Result<Self> {
        let head = compressed::read_head(compressed::gunzip_reader(sample)?)?;
        if head.starts_with(ZIP_MAGIC) {
            return Ok(Self::Csv);
        }
        TextReader::open(head.as_slice(), None)?;
        // Skip white space, byte order marks and the zero bytes of UTF-16.
        let first_visible_byte = head.iter().find(|byte| byte.is_ascii_graphic());
        Ok(if matches!(first_visible_byte, Some(b'{' | b'[')) {
            Self::Ndjson
        } else {
            Self::Csv
        })
    }
}

/// The options that the user gives for parsing a file. Anything unspecified is detected.
#[derive(Debug, Clone)]
pub struct ParseOptions {
    pub format: Format,
    /// Selects each row's key: a field name, a comma-separated list of field names, or `:row` for
    /// the row number. In JSON, a form such as `results[].id` also names the array that holds the
    /// rows.
    ///
    /// If unset, a CSV row's key is its first column, and JSON is read as a Ringfort export.
    pub key: Option<String>,
    pub encoding: Option<Encoding>,
    pub separator: Option<u8>,
    /// The sheet of a workbook. The default is the first visible sheet that has data.
    pub sheet: Option<String>,
    /// The number of lines above the header. By default, title lines are skipped if they are
    /// unambiguous.
    pub skip_lines: Option<u32>,
    pub table_options: TableOptions,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportEntry {
    pub key: Key,
    /// The key's values. There are several if an exported key had concurrent values (siblings), and
    /// none if all its values have expired.
    pub values: Vec<Action>,
}

/// Why a row is not stored: the position in the row, and the reason. The position is a field number
/// for CSV, and a character number for JSON. Both start at 1.
pub type RowRejection = (u64, String);

#[derive(Debug)]
pub struct ImportRow {
    /// The row's first line, starting at 1. The header counts as a line.
    pub line: u64,
    pub entry: Result<ImportEntry, RowRejection>,
}

/// Reads a file row by row.
pub struct Rows<R> {
    source: RowSource<R>,
    /// The current time, for deciding which values of an export have expired.
    now_ms: u64,
    /// If the file is a Ringfort export, the definition of the exported bucket.
    source_bucket: Option<exported::SourceBucket>,
    /// The number of lines that were skipped before the JSON values. It is added to the JSON
    /// reader's line numbers, which do not count those lines.
    skipped_line_count: u64,
    /// The number of rows read so far, including rejected ones.
    row_count: u64,
}

enum RowSource<R> {
    Table {
        table: TableBody<TextReader<R>>,
        header: Header,
    },
    /// JSON objects. `key_spec` names the fields that hold each object's key.
    KeyedJson {
        values: JsonSplitter<TextReader<R>>,
        key_spec: String,
    },
    /// The lines of a Ringfort export.
    Exported {
        values: JsonSplitter<TextReader<R>>,
        is_first_line: bool,
    },
}

/// The columns of a table.
struct Header {
    columns: Vec<String>,
    key_parts: Vec<KeyPart>,
    /// Notes about the layout, for the report.
    notes: Vec<String>,
    /// The number of empty columns to the left of the table.
    left_margin_width: usize,
    /// The number of fields in the header row, including empty ones. `None` for a workbook's sheet.
    /// If it is set, a row with values beyond the named columns must have exactly this many fields.
    /// Otherwise the row is rejected, because a stray separator may have shifted its values.
    field_count: Option<usize>,
    /// Whether the file has a byte order mark, which suggests that it was written for a
    /// spreadsheet. A formula such as `="007"` is then read as the text `007`.
    has_bom: bool,
}

impl<R: Read> Rows<R> {
    /// Detects the layout and reads the header of a table.
    pub fn open(reader: R, options: &ParseOptions, now_ms: u64) -> io::Result<Self> {
        let (text, skipped_line_count) = open_text(reader, options)?;
        let source = match (options.format, &options.key) {
            (Format::Csv, _) => open_table(text, options)?,
            (Format::Ndjson, _) if options.table_options != TableOptions::default() => {
                return Err(content_error(
                    "`no_header` and `skip_footer` apply only to a table, and this file is JSON"
                        .to_owned(),
                ));
            }
            (Format::Ndjson, Some(key)) => match key.split_once(wrapper::ARRAY_PATH_SEPARATOR) {
                Some((path, key)) => RowSource::KeyedJson {
                    values: JsonSplitter::open_nested_array(text, IMPORT_ROW_BYTES_MAX, path),
                    key_spec: key.to_owned(),
                },
                None => RowSource::KeyedJson {
                    values: JsonSplitter::open(text, IMPORT_ROW_BYTES_MAX)?,
                    key_spec: key.clone(),
                },
            },
            (Format::Ndjson, None) => RowSource::Exported {
                values: JsonSplitter::open(text, EXPORTED_LINE_BYTES_MAX)?,
                is_first_line: true,
            },
        };
        Ok(Self {
            source,
            now_ms,
            source_bucket: None,
            skipped_line_count: skipped_line_count.into(),
            row_count: 0,
        })
    }

    /// Notes for the report about the layout, and about the rows read so far.
    pub fn notes(&self) -> Vec<String> {
        let RowSource::Table { header, table } = &self.source else {
            return Vec::new();
        };
        header.notes.iter().cloned().chain(table.notes()).collect()
    }

    /// The names of a table's columns; none for JSON.
    pub fn columns(&self) -> &[String] {
        match &self.source {
            RowSource::Table { header, .. } => &header.columns,
            RowSource::KeyedJson { .. } | RowSource::Exported { .. } => &[],
        }
    }

    /// Takes the definition of the bucket that an export came from. `None` until the line with the
    /// definition has been read.
    pub fn take_source_bucket(&mut self) -> Option<exported::SourceBucket> {
        self.source_bucket.take()
    }

    /// The next row that is not empty. An error means that the rest of the file is unreadable.
    pub fn next_row(&mut self) -> io::Result<Option<ImportRow>> {
        let next_row = match &mut self.source {
            RowSource::Table { table, header } => table.next_row(&header.columns)?,
            RowSource::KeyedJson { values, .. } | RowSource::Exported { values, .. } => {
                values.next_value()?.map(|row| (row, None))
            }
        };
        let Some((
            table::RowInfo {
                line, is_too_long, ..
            },
            non_data_kind,
        )) = next_row
        else {
            return Ok(None);
        };
        self.row_count += 1;

        let entry = match &mut self.source {
            _ if is_too_long => {
                let is_exported = matches!(self.source, RowSource::Exported { .. });
                let limit_mib = if is_exported {
                    EXPORTED_LINE_BYTES_MAX
                } else {
                    IMPORT_ROW_BYTES_MAX
                } >> 20;
                Err((
                    1,
                    format!(
                        "the row has more than {limit_mib} MiB; is a line end or a closing quote missing?"
                    ),
                ))
            }
            RowSource::Table { table, header } => match non_data_kind {
                Some(non_data_kind) => Err((1, non_data_kind.rejection_reason())),
                None => table_entry(header, table.fields(), self.row_count),
            },
            RowSource::KeyedJson { values, key_spec } => {
                keyed_entry(key_spec, values.text(), self.row_count)
            }
            RowSource::Exported {
                values,
                is_first_line,
            } => {
                if std::mem::take(is_first_line) {
                    exported::check_first_line(values.text())?;
                }
                exported::parse_line(values.text(), self.now_ms).map(|(entry, source_bucket)| {
                    self.source_bucket = source_bucket.or(self.source_bucket.take());
                    entry
                })
            }
        };
        Ok(Some(ImportRow {
            line: line + self.skipped_line_count,
            entry: entry.and_then(check_value_sizes),
        }))
    }

    /// The text of the row that was read last.
    pub fn last_row_text(&self) -> String {
        match &self.source {
            RowSource::Table { table, .. } => {
                let mut writer = csv::WriterBuilder::new()
                    .delimiter(table.separator())
                    .from_writer(Vec::new());
                let write_result = writer
                    .write_record(table.fields().iter())
                    .and_then(|()| Ok(writer.flush()?));
                let bytes = write_result
                    .ok()
                    .and_then(|()| writer.into_inner().ok())
                    .unwrap_or_default();
                String::from_utf8_lossy(&bytes)
                    .trim_end_matches('\n')
                    .to_owned()
            }
            RowSource::KeyedJson { values, .. } | RowSource::Exported { values, .. } => {
                String::from_utf8_lossy(values.text()).into_owned()
            }
        }
    }
}

/// Opens a file as text. For JSON, also skips `options.skip_lines` lines. Returns the text and the
/// number of skipped lines.
pub(super) fn open_text<R: Read>(
    reader: R,
    options: &ParseOptions,
) -> io::Result<(TextReader<R>, u32)> {
    let mut text = TextReader::open(reader, options.encoding)?;
    let skipped_line_count = if options.format == Format::Ndjson {
        options.skip_lines.unwrap_or(0)
    } else {
        0
    };
    layout::skip_lines(&mut text, skipped_line_count, options)?;
    text.peek_sample()?;
    Ok((text, skipped_line_count))
}

fn check_value_sizes(entry: ImportEntry) -> Result<ImportEntry, RowRejection> {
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

/// Checks whether the file has too few valid rows. If so, returns text for the caller to append to
/// the error message of the first invalid row.
pub(super) fn too_few_valid_message(
    row_count: u64,
    rejected_count: u64,
    format: Format,
) -> Option<String> {
    let advice = if format == Format::Csv {
        format!("; {SKIP_LINES_ADVICE}")
    } else {
        String::new()
    };
    match row_count - rejected_count {
        0 if row_count == 1 => Some(String::new()),
        0 => Some(format!(
            "; the other {} rows cannot be stored either{advice}",
            row_count.checked_sub(1)?
        )),
        valid_count if valid_count * ROWS_PER_VALID_ROW_MAX < row_count => Some(format!(
            "; only {valid_count} of {row_count} rows could be stored{advice}"
        )),
        _ => None,
    }
}

fn open_table<R: Read>(
    mut text: TextReader<R>,
    options: &ParseOptions,
) -> io::Result<RowSource<R>> {
    let (declared_separator, separator_line_len) = parse_separator_line(text.fill_buf()?);
    text.consume(separator_line_len);
    let skipped_line_count = options
        .skip_lines
        .unwrap_or(0)
        .max(declared_separator.is_some().into());
    let lines_left_to_skip = skipped_line_count - u32::from(declared_separator.is_some());
    layout::skip_lines(&mut text, lines_left_to_skip, options)?;
    let separator = options.separator.or(declared_separator);

    options
        .table_options
        .check()
        .map_err(|error| content_error(error.to_string()))?;
    if let Some(names) = &options.table_options.column_names {
        let first_line = u64::from(skipped_line_count) + 1;
        return open_table_without_header(text, names, (separator, first_line), options);
    }

    let (head, is_whole_file) = text.peek_sample()?;
    let sample = Sample {
        text: head,
        is_last_row_complete: is_whole_file,
        first_line: u64::from(skipped_line_count) + 1,
    };
    let comment_line_count = if options.skip_lines.is_none() {
        layout::count_comment_lines(sample, separator, options)?
    } else {
        0
    };
    layout::skip_lines(&mut text, comment_line_count, options)?;

    let (head, is_whole_file) = text.peek_sample()?;
    let sample = Sample {
        text: head,
        is_last_row_complete: is_whole_file,
        first_line: u64::from(skipped_line_count) + u64::from(comment_line_count) + 1,
    };
    let layout = layout::find(sample, separator, options)?;
    let header_line = sample.first_line + u64::from(layout.title_line_count);
    layout::skip_lines(&mut text, layout.title_line_count, options)?;

    let has_bom = text.has_bom();
    let mut table = match options.sheet {
        Some(_) => CsvReader::from_sheet(text, header_line),
        None => CsvReader::with_header(text, layout.separator, header_line)?,
    };
    if table.next_row()?.is_none_or(|row| row.is_too_long) {
        return Err(content_error(format!(
            "line {header_line}: the first row must have the names of the columns, and there is none"
        )));
    }

    let mut columns = column_names(table.fields(), &layout, has_bom);

    let mut notes = Vec::new();
    if layout.title_line_count + comment_line_count > 0 {
        notes.push(format!(
            "line {header_line} is the header; the text above it was skipped"
        ));
    }
    if layout.is_first_column_unnamed {
        notes.push(
            "the header has no name for the first column, so that column is stored under the name \"\"".to_owned(),
        );
    }
    if layout.unnamed_column_count > 0 {
        let first_unnamed = columns.len() + 1;
        notes.push(format!(
            "the header has no name for column {first_unnamed}, so it is stored as `column_{first_unnamed}`; check that the other \
             names stand above their values"
        ));
        columns.extend(
            (first_unnamed..first_unnamed + layout.unnamed_column_count)
                .map(|number| format!("column_{number}")),
        );
    }

    check_header_size(&columns)?;
    notes.extend(columns::make_names_unique(&mut columns));
    check_header(&columns)?;
    let key_parts = columns::parse_key_parts(options.key.as_deref(), &columns)?;
    let field_count = options.sheet.is_none().then_some(table.fields().len());

    notes.extend(layout.subheadings.note());
    for _ in 0..layout.subheadings.row_count {
        table.next_row()?;
    }

    let header = Header {
        columns,
        key_parts,
        notes,
        left_margin_width: layout.left_margin_width,
        field_count,
        has_bom,
    };
    Ok(RowSource::Table {
        table: TableBody::new(
            table,
            options.table_options.footer_row_count,
            layout.subheadings.ambiguous_lines,
        ),
        header,
    })
}

/// Returns the names in the header row, without the empty columns on either side of the table.
fn column_names(header: &Fields, layout: &Layout, has_bom: bool) -> Vec<String> {
    let to_name = |name: &str| {
        if has_bom {
            displayed_text(name)
        } else {
            name.to_owned()
        }
    };
    let empty_first_name = layout.is_first_column_unnamed.then(String::new);
    let mut columns: Vec<String> = empty_first_name
        .into_iter()
        .chain(header.iter().skip(layout.left_margin_width).map(to_name))
        .collect();

    // Drop trailing unnamed columns. Spreadsheets write them for cells that have been cleared.
    while columns.last().is_some_and(String::is_empty) {
        columns.pop();
    }
    columns
}

/// Opens a table that has no header row. `line` is the line number of its first row. `column_list`
/// holds the column names that the user gave, separated by commas.
fn open_table_without_header<R: Read>(
    mut text: TextReader<R>,
    column_list: &str,
    (separator, line): (Option<u8>, u64),
    options: &ParseOptions,
) -> io::Result<RowSource<R>> {
    let columns: Vec<String> = column_list
        .split(',')
        .map(|name| name.trim().to_owned())
        .collect();
    check_header(&columns)?;
    let key_parts = columns::parse_key_parts(options.key.as_deref(), &columns)?;

    let has_bom = text.has_bom();
    let table = match (&options.sheet, separator) {
        (Some(_), _) => CsvReader::from_sheet(text, line),
        (None, Some(separator)) => CsvReader::with_header(text, separator, line)?,
        (None, None) => {
            let separator = table::detect_separator(text.peek_sample()?.0, line)?;
            CsvReader::with_header(text, separator, line)?
        }
    };
    // Always set `field_count`, even for a workbook's sheet, so that a row with more values than
    // `columns` is rejected.
    let header = Header {
        field_count: Some(columns.len()),
        columns,
        key_parts,
        notes: Vec::new(),
        left_margin_width: 0,
        has_bom,
    };
    Ok(RowSource::Table {
        table: TableBody::new(table, options.table_options.footer_row_count, Vec::new()),
        header,
    })
}

/// Parses the `sep=;` line that some programs write before the header. Returns the separator and
/// the line's length.
fn parse_separator_line(text: &[u8]) -> (Option<u8>, usize) {
    let Some((prefix, rest)) = text.split_at_checked(4) else {
        return (None, 0);
    };
    match (prefix.eq_ignore_ascii_case(b"sep="), rest) {
        (true, [separator, b'\r', b'\n', ..]) => (Some(*separator), 7),
        (true, [separator, b'\n', ..]) => (Some(*separator), 6),
        _ => (None, 0),
    }
}

fn check_header_size(columns: &[String]) -> io::Result<()> {
    let column_count = columns.len();
    let total_bytes = columns.iter().map(String::len).sum::<usize>();
    if column_count > IMPORT_COLUMNS_MAX {
        return Err(content_error(format!(
            "the header row has {column_count} columns; 1 to {IMPORT_COLUMNS_MAX} are possible"
        )));
    }
    if total_bytes > IMPORT_HEADER_BYTES_MAX {
        return Err(content_error(format!(
            "the header row has {total_bytes} bytes; {IMPORT_HEADER_BYTES_MAX} are possible"
        )));
    }
    Ok(())
}

/// Fails if the columns exceed the limits or repeat a name.
pub fn check_header(columns: &[String]) -> io::Result<()> {
    check_header_size(columns)?;
    let mut index_by_name = BTreeMap::new();
    for (index, column) in columns.iter().enumerate() {
        if let Some(earlier_index) = index_by_name.insert(column, index) {
            let first_position = earlier_index + 1;
            let second_position = index + 1;
            let message = format!(
                "columns {first_position} and {second_position} of the header row have the same name, `{column}`"
            );
            return Err(content_error(format!("{message}; {SKIP_LINES_ADVICE}")));
        }
    }
    Ok(())
}

/// Converts a table row into an entry whose value is a JSON object of strings, in header order.
fn table_entry(
    header: &Header,
    fields: &Fields,
    row_number: u64,
) -> Result<ImportEntry, RowRejection> {
    let columns = &header.columns;
    let left_margin_width = header.left_margin_width;
    let width = left_margin_width + columns.len();
    let width_error = |index: usize| {
        (
            to_u64(index) + 1,
            format!("the row has {} fields, the header {width}", fields.len()),
        )
    };
    let has_text = |index: &usize| fields.get(*index).is_some_and(|field| !field.is_empty());
    if fields.len() < width {
        return Err(width_error(fields.len()));
    }

    // Values to the right of the last named column, such as remarks, are stored as `column_N`. The
    // row is rejected instead if:
    // - its field count differs from the header's, which suggests an unquoted separator;
    // - the table has only one named column, or fewer named columns than such values;
    // - a column already has that name.
    let unnamed_columns: Vec<_> = (width..fields.len())
        .filter(has_text)
        .map(|index| (index, format!("column_{}", index - left_margin_width + 1)))
        .collect();
    let matches_header_field_count = header.field_count.is_none_or(|count| count == fields.len());
    let can_keep_unnamed = columns.len() >= unnamed_columns.len().max(2)
        && !unnamed_columns
            .iter()
            .any(|(_, name)| columns.contains(name));
    if let Some((index, _)) = unnamed_columns.first()
        && (!matches_header_field_count || !can_keep_unnamed)
    {
        return Err(width_error(*index));
    }
    if let Some(index) = (0..left_margin_width).find(has_text) {
        return Err((
            to_u64(index) + 1,
            "the header has no name for this column".to_owned(),
        ));
    }

    let cell_text = |field: &str| {
        if header.has_bom {
            displayed_text(field)
        } else {
            field.to_owned()
        }
    };
    let mut body = vec![b'{'];
    let extra_fields = unnamed_columns
        .iter()
        .filter_map(|(index, name)| Some((name, fields.get(*index)?)));
    for (index, (column, field)) in columns
        .iter()
        .zip(fields.iter().skip(left_margin_width))
        .chain(extra_fields)
        .enumerate()
    {
        let to_rejection =
            |error: serde_json::Error| (to_u64(left_margin_width + index) + 1, error.to_string());
        if index > 0 {
            body.push(b',');
        }
        serde_json::to_writer(&mut body, column).map_err(to_rejection)?;
        body.push(b':');
        serde_json::to_writer(&mut body, &cell_text(field)).map_err(to_rejection)?;
    }
    body.push(b'}');

    let part_text = |part: &KeyPart| match part {
        KeyPart::Column(index) => {
            cell_text(fields.get(left_margin_width + index).unwrap_or_default())
        }
        KeyPart::RowNumber => row_number.to_string(),
    };
    let key_field_index = if let Some(KeyPart::Column(index)) = header.key_parts.first() {
        left_margin_width + index
    } else {
        0
    };
    let key = Key::new(columns::join_key_parts(
        &header.key_parts.iter().map(part_text).collect::<Vec<_>>(),
    ))
    .map_err(|error| (to_u64(key_field_index) + 1, error.to_string()))?;
    Ok(ImportEntry {
        key,
        values: vec![json_put_action(body)],
    })
}

/// The text that a spreadsheet shows for a field: `007` for the formula `="007"`. Any other field
/// is returned unchanged.
fn displayed_text(field: &str) -> String {
    let Some(mut rest) = field
        .strip_prefix("=\"")
        .and_then(|field| field.strip_suffix('"'))
    else {
        return field.to_owned();
    };

    // Inside the formula, `"&"` joins two strings, and a doubled quote is a literal quote.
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

/// Creates an entry from a JSON object that contains its own key. The object is stored byte for
/// byte.
fn keyed_entry(key_spec: &str, text: &[u8], row_number: u64) -> Result<ImportEntry, RowRejection> {
    let key = key_of(&parse_fields(text)?, key_spec, row_number)
        .map_err(|error| (1, error.to_string()))?;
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

/// The key of a JSON row. `key_spec` is a field's name, or else a comma-separated list of names.
/// The pseudo-field `:row` stands for `row_number`.
pub(super) fn key_of(
    fields: &JsonFields<'_>,
    key_spec: &str,
    row_number: u64,
) -> Result<Key, RowKeyError> {
    let key_part = |name: &str| match find_field(fields, name) {
        Some(value) => scalar_text(value).ok_or_else(|| RowKeyError::NotScalar {
            name: name.to_owned(),
        }),
        None if name == ROW_NUMBER_COLUMN => Ok(row_number.to_string()),
        None => Err(RowKeyError::MissingField {
            name: name.to_owned(),
        }),
    };
    let parts = if key_spec.contains(',') && find_field(fields, key_spec).is_none() {
        key_spec
            .split(',')
            .map(str::trim)
            .map(key_part)
            .collect::<Result<_, _>>()?
    } else {
        vec![key_part(key_spec)?]
    };
    Key::new(columns::join_key_parts(&parts)).map_err(RowKeyError::Invalid)
}

type JsonFields<'t> = BTreeMap<String, &'t RawValue>;

pub fn parse_fields(text: &[u8]) -> Result<JsonFields<'_>, RowRejection> {
    serde_json::from_slice(text).map_err(|error| {
        let problem = if error.is_data() {
            "not a JSON object"
        } else {
            "not JSON"
        };
        (to_u64(error.column()).max(1), format!("{problem}: {error}"))
    })
}

/// A field by its name, or by a path such as `device.serial`.
fn find_field<'t>(fields: &JsonFields<'t>, path: &str) -> Option<&'t RawValue> {
    if let Some(value) = fields.get(path) {
        return Some(value);
    }
    let (name, rest) = path.split_once('.')?;
    find_field(&serde_json::from_str(fields.get(name)?.get()).ok()?, rest)
}

/// The text of a string or number, for use in a key. Also accepts MongoDB's Extended JSON wrappers,
/// such as `{"$oid": "…"}`.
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
