//! Writes one sheet of an `.xlsx` workbook as CSV, cell by cell. Row N of the sheet becomes row N
//! of the CSV.

use std::borrow::Cow;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::io::{BufReader, Write};

use calamine::{DataRef, ExcelDateTime, ExcelDateTimeType, Reader, SheetType, SheetVisible, Xlsx};

use crate::import::rows::ParseOptions;
use crate::import::text::content_error;
use crate::import::{archive, digits};

/// The advice for a workbook that exceeds a limit.
pub const SAVE_AS_CSV_ADVICE: &str = "save the sheet as \"CSV UTF-8\"";
/// The most columns that an `.xlsx` sheet can have.
const COLUMNS_MAX: usize = 16_384;
/// Rows are padded to at most this many fields, so that one stray cell far to the right does not
/// inflate every row.
const PADDED_FIELDS_MAX: usize = 2048;
/// The size limit of one row's text, which is held in memory. A longer row would be too large to
/// import anyway.
const ROW_BYTES_MAX: usize = 16 << 20;
/// A sheet with more non-empty rows than this is not considered a cover page (a title sheet that
/// precedes the data).
const COVER_ROWS_MAX: usize = 30;
/// The maximum number of cells that are read for a [`SheetPreview`]. A preview is used to
/// distinguish a cover page from a table.
const PREVIEW_CELLS: usize = 10_000;
/// Each cell in a [`SheetPreview`] is truncated to this many characters.
const PREVIEW_CHARS: usize = 256;
/// The maximum number of sheets that are searched for data, or listed in a message.
const SHEETS_CONSIDERED_MAX: usize = 20;
/// The Gregorian calendar repeats after 400 years.
const DAYS_PER_400_YEARS: f64 = 146_097.0;
/// Spreadsheets store a date as a serial number, which counts days. This is the serial number of 1
/// January 10000, the first day that is out of range.
const DATE_SERIAL_END: f64 = 2_958_466.0;

type Workbook<'f> = Xlsx<BufReader<&'f File>>;

pub fn damaged_workbook_error(cause: impl Display) -> io::Error {
    content_error(format!(
        "the workbook is damaged ({cause}); open it and save it again"
    ))
}

/// Writes the sheet that `options` names, or by default the first visible sheet with data. Returns
/// the sheet's name and a note for the import report. Fails if the sheet is missing or empty, or if
/// the default choice is ambiguous.
pub fn write_csv(
    file: &File,
    options: &ParseOptions,
    output: &mut impl Write,
) -> io::Result<(String, Option<String>)> {
    let needs_recalculation = archive::requests_recalculation(file)?;
    let mut workbook = Xlsx::new(BufReader::new(file)).map_err(damaged_workbook_error)?;
    let sheets = workbook
        .sheets_metadata()
        .iter()
        .filter(|sheet| sheet.typ == SheetType::WorkSheet);
    let sheets: Vec<_> = sheets
        .map(|sheet| (sheet.name.clone(), sheet.visible == SheetVisible::Visible))
        .collect();
    let sheet_names = || sheets.iter().map(|(name, _)| name);

    if let Some(requested_name) = options.sheet.as_deref() {
        // Sheet names are case-insensitive in spreadsheets.
        let case_insensitive_match = sheet_names()
            .find(|name| name.trim().to_lowercase() == requested_name.trim().to_lowercase());
        let name = sheet_names()
            .find(|name| *name == requested_name)
            .or(case_insensitive_match);
        let missing_sheet_error = || {
            content_error(format!(
                "there is no sheet `{requested_name}`; the workbook has: {}",
                format_sheet_names(sheet_names())
            ))
        };
        let name = name.ok_or_else(missing_sheet_error)?;
        if !write_sheet(&mut workbook, name, needs_recalculation, output)? {
            return Err(content_error(format!(
                "sheet `{name}` is empty; the workbook has: {}",
                format_sheet_names(sheet_names())
            )));
        }
        return Ok((name.clone(), None));
    }

    // Limit the number of sheets that are tried. Many sheets can refer to the same XML file in the
    // archive, so a small workbook could make this loop read that file very many times.
    let visible_sheets = sheets
        .iter()
        .filter(|(_, is_visible)| *is_visible)
        .map(|(name, _)| name);
    let visible_sheets: Vec<_> = visible_sheets.take(SHEETS_CONSIDERED_MAX).collect();
    for (sheet_index, name) in visible_sheets.iter().copied().enumerate() {
        if let Some(later_sheets) = visible_sheets
            .get(sheet_index + 1..)
            .filter(|later_sheets| !later_sheets.is_empty())
        {
            check_sheet_is_unambiguous(&mut workbook, name, later_sheets, options.key.as_deref())?;
        }
        if write_sheet(&mut workbook, name, needs_recalculation, output)? {
            let other_names = format_sheet_names(sheet_names().filter(|other| *other != name));
            let note = format!("sheet `{name}` was read; the workbook also has: {other_names}");
            return Ok((name.clone(), (!other_names.is_empty()).then_some(note)));
        }
    }
    Err(content_error(format!(
        "found no visible sheet with data; name a sheet (`--sheet`): {}",
        format_sheet_names(sheet_names())
    )))
}

/// The beginning of a sheet: the non-empty cell texts of each non-empty row.
struct SheetPreview(Vec<Vec<String>>);

impl SheetPreview {
    fn read(workbook: &mut Workbook<'_>, sheet_name: &str) -> io::Result<Self> {
        let mut cells = workbook
            .worksheet_cells_reader(sheet_name)
            .map_err(damaged_workbook_error)?;
        let mut rows: Vec<Vec<String>> = Vec::new();
        let mut previous_row_index = None;
        for _ in 0..PREVIEW_CELLS {
            let Some(cell) = cells.next_cell().map_err(damaged_workbook_error)? else {
                break;
            };
            let text: String = cell_text(cell.get_value(), "", false)
                .chars()
                .take(PREVIEW_CHARS)
                .collect();
            if text.is_empty() {
                continue;
            }

            let (row, _) = cell.get_position();
            let is_same_row = previous_row_index.replace(row) == Some(row);
            match rows.last_mut() {
                Some(texts) if is_same_row => texts.push(text),
                _ => rows.push(vec![text]),
            }
        }
        Ok(Self(rows))
    }

    /// Whether the sheet resembles a cover page: a title, followed by a few rows of at most two
    /// cells. A sheet that contains the key column's name is not a cover page.
    fn is_cover_page(&self, key_column: Option<&str>) -> bool {
        self.0.first().is_some_and(|title| title.len() == 1)
            && self.0.len() <= COVER_ROWS_MAX
            && self.0.iter().all(|row| row.len() <= 2)
            && !self.0.iter().flatten().any(|text| key_column == Some(text))
    }

    fn is_table(&self) -> bool {
        self.0.iter().filter(|row| row.len() >= 2).count() >= 2
    }

    /// The lower-case cell texts of the widest row, which is probably the header. In a tie, the
    /// first row wins.
    fn header(&self) -> Option<std::collections::BTreeSet<String>> {
        Some(
            self.0
                .iter()
                .rev()
                .max_by_key(|row| row.len())?
                .iter()
                .map(|name| name.to_lowercase())
                .collect(),
        )
    }
}

/// Fails if `sheet_name` may be the wrong sheet to import by default. That is the case if one of
/// `later_sheets` has a table, and `sheet_name` looks like a cover page or has the same columns.
fn check_sheet_is_unambiguous(
    workbook: &mut Workbook<'_>,
    sheet_name: &str,
    later_sheets: &[&String],
    key_column: Option<&str>,
) -> io::Result<()> {
    let chosen_preview = SheetPreview::read(workbook, sheet_name)?;
    for other_name in later_sheets {
        let preview = SheetPreview::read(workbook, other_name)?;
        let ambiguity = if !preview.is_table() {
            continue;
        } else if chosen_preview.is_cover_page(key_column) {
            format!(
                "the first sheet, `{sheet_name}`, looks like a cover page, and sheet `{other_name}` has a table"
            )
        } else if chosen_preview.header() == preview.header() {
            format!(
                "sheets `{sheet_name}` and `{other_name}` have the same columns, and an import reads only one"
            )
        } else {
            continue;
        };
        let names = format_sheet_names(later_sheets.iter().copied());
        return Err(content_error(format!(
            "{ambiguity}; name the sheet (`--sheet`): {sheet_name}, {names}"
        )));
    }
    Ok(())
}

/// Refuses a sheet with a formula whose result was not saved. A program that cannot evaluate
/// formulas either omits the results, or writes 0 for all of them and flags the workbook for
/// recalculation (`needs_recalculation`).
fn check_formula_results(
    workbook: &mut Workbook<'_>,
    sheet_name: &str,
    needs_recalculation: bool,
) -> io::Result<()> {
    let missing_result_error = |(row, column): (u32, u32)| {
        content_error(format!(
            "the formula in row {}, column {} has no saved result; open the workbook in a spreadsheet and save it",
            u64::from(row) + 1,
            u64::from(column) + 1
        ))
    };

    let mut cells = workbook
        .worksheet_cells_reader(sheet_name)
        .map_err(damaged_workbook_error)?;
    let mut first_formula_position = None;
    let mut are_results_placeholders = needs_recalculation;
    while let Some(cell) = cells
        .next_cell_with_formula_metadata()
        .map_err(damaged_workbook_error)?
    {
        if cell.formula.is_none() {
            continue;
        }
        if cell.value == DataRef::Empty {
            return Err(missing_result_error(cell.pos));
        }
        first_formula_position.get_or_insert(cell.pos);
        are_results_placeholders &= is_zero(&cell.value);
    }

    match first_formula_position {
        Some(position) if are_results_placeholders => Err(missing_result_error(position)),
        Some(_) | None => Ok(()),
    }
}

fn is_zero(value: &DataRef<'_>) -> bool {
    *value == DataRef::Float(0.0)
        || matches!(value, DataRef::DateTime(time) if time.as_f64() == 0.0)
}

fn format_sheet_names<'n>(mut names: impl Iterator<Item = &'n String>) -> String {
    let listed_names: Vec<_> = names
        .by_ref()
        .take(SHEETS_CONSIDERED_MAX)
        .map(String::as_str)
        .collect();
    match names.count() {
        0 => listed_names.join(", "),
        unlisted_count => format!("{} and {unlisted_count} more", listed_names.join(", ")),
    }
}

/// Writes a sheet as CSV. Returns false, and writes nothing, if the sheet is empty.
fn write_sheet(
    workbook: &mut Workbook<'_>,
    sheet_name: &str,
    needs_recalculation: bool,
    output: &mut impl Write,
) -> io::Result<bool> {
    let has_1904_epoch = workbook.has_1904_epoch();
    let mut cells = workbook
        .worksheet_cells_reader(sheet_name)
        .map_err(damaged_workbook_error)?;
    let mut row_index = 0;
    let mut row_bytes = 0;
    let mut fields = Vec::new();
    let mut widest_row_len = 0;
    let mut has_empty_cells = false;
    let mut has_zeros = false;

    while let Some((cell, style_id)) = cells
        .next_cell_with_style_id()
        .map_err(damaged_workbook_error)?
    {
        let format = cells
            .styles()
            .get(style_id)
            .and_then(|style| style.number_format.as_ref());
        let text = cell_text(
            cell.get_value(),
            format.map_or("", |format| &format.format_code),
            has_1904_epoch,
        );
        if text.is_empty() {
            has_empty_cells = true;
            continue;
        }

        has_zeros |= is_zero(cell.get_value());

        let (cell_row_index, column) = cell.get_position();
        let column = column as usize;
        if cell_row_index < row_index || column >= COLUMNS_MAX {
            return Err(damaged_workbook_error(format!(
                "a cell of row {} is out of place",
                u64::from(cell_row_index) + 1
            )));
        }
        if cell_row_index > row_index {
            write_row(&fields, widest_row_len, output)?;
            fields.clear();
            (row_index + 1..cell_row_index).try_for_each(|_| output.write_all(b"\n"))?;
            row_index = cell_row_index;
            row_bytes = 0;
        }

        row_bytes += text.len();
        if row_bytes > ROW_BYTES_MAX {
            return Err(content_error(format!(
                "row {} has more than {} MiB",
                u64::from(row_index) + 1,
                ROW_BYTES_MAX >> 20
            )));
        }
        fields.resize(fields.len().max(column + 1), Cow::Borrowed(""));
        widest_row_len = widest_row_len.max(fields.len());
        if let Some(field) = fields.get_mut(column) {
            *field = text;
        }
    }

    if widest_row_len > 0 {
        write_row(&fields, widest_row_len, output)?;
    }

    // The cell reader above does not report formulas, so checking their results takes a second
    // pass. That pass is needed only if an empty cell or a zero may stand for a missing result.
    drop((cells, fields));
    if has_empty_cells || (needs_recalculation && has_zeros) {
        check_formula_results(workbook, sheet_name, needs_recalculation)?;
    }
    Ok(widest_row_len > 0)
}

/// Writes one CSV row. A sheet omits empty cells, so the row is padded to the width of the widest
/// row so far, up to `PADDED_FIELDS_MAX` fields.
fn write_row(
    fields: &[Cow<'_, str>],
    widest_row_len: usize,
    output: &mut impl Write,
) -> io::Result<()> {
    for column in 0..fields.len().max(widest_row_len.min(PADDED_FIELDS_MAX)) {
        if column > 0 {
            output.write_all(b",")?;
        }
        // Quote every non-empty field. The CSV reader then cannot mistake a cell's content for a
        // separator, or for the magic bytes of a file format.
        if let Some(field) = fields.get(column).filter(|field| !field.is_empty()) {
            write!(output, "\"{}\"", field.replace('"', "\"\""))?;
        }
    }
    output.write_all(b"\n")
}

fn cell_text<'w>(value: &DataRef<'w>, format: &str, has_1904_epoch: bool) -> Cow<'w, str> {
    match value {
        DataRef::Empty => "".into(),
        DataRef::SharedString(text) => (*text).into(),
        DataRef::String(text) | DataRef::DurationIso(text) => text.clone().into(),
        DataRef::Bool(true) => "TRUE".into(),
        DataRef::Bool(false) => "FALSE".into(),
        DataRef::Int(value) => value.to_string().into(),
        DataRef::Float(value) => {
            let number = format_number(*value);
            digits::format_as_code(&number, format)
                .unwrap_or(number)
                .into()
        }
        DataRef::DateTime(value) if value.is_duration() => format_duration(value.as_f64()).into(),
        DataRef::DateTime(value) => {
            format_date(value.as_f64(), format.contains(':'), has_1904_epoch).into()
        }
        DataRef::DateTimeIso(text) => text.replacen('T', " ", 1).into(),
        DataRef::Error(error) => error.to_string().into(),
    }
}

/// Rounds to the 15 significant digits that a spreadsheet shows, so that 0.1 + 0.2 is 0.3.
fn format_number(value: f64) -> String {
    let rounded = format!("{value:.14e}").parse().unwrap_or(value);
    if rounded == 0.0 {
        "0".to_owned()
    } else if (1e-9..1e21).contains(&rounded.abs()) {
        rounded.to_string()
    } else {
        format!("{rounded:E}")
    }
}

/// Formats a duration, such as `36:00:00` for a day and a half.
fn format_duration(days: f64) -> String {
    let Ok(ms) = format!("{:.0}", days.abs() * 86_400_000.0).parse::<u64>() else {
        return format_number(days);
    };
    let sign = if days < 0.0 { "-" } else { "" };
    format!("{sign}{}", format_time(ms))
}

fn format_time(ms: u64) -> String {
    let time = format!(
        "{:02}:{:02}:{:02}",
        ms / 3_600_000,
        ms / 60_000 % 60,
        ms / 1000 % 60
    );
    match ms % 1000 {
        0 => time,
        fraction_ms => format!("{time}.{fraction_ms:03}"),
    }
}

/// Formats a spreadsheet's date serial number as a date, a time of day, or both. The time
/// `00:00:00` is written only if the cell's format shows a time.
fn format_date(serial: f64, shows_time: bool, has_1904_epoch: bool) -> String {
    if !(-DAYS_PER_400_YEARS + 366.0..DATE_SERIAL_END).contains(&serial) {
        return format_number(serial);
    }

    // LibreOffice writes dates before 1900 as negative numbers, which calamine does not convert. So
    // shift such a date forward by 400 years, and shift the resulting year back.
    let (shift_days, shift_years) = if serial < 0.0 {
        (DAYS_PER_400_YEARS, 400)
    } else {
        (0.0, 0)
    };
    let date_time = ExcelDateTime::new(
        serial + shift_days,
        ExcelDateTimeType::DateTime,
        has_1904_epoch,
    );
    let (year, month, day, hour, minute, second, millisecond) = date_time.to_ymd_hms_milli();
    let time_of_day_ms = ((u64::from(hour) * 60 + u64::from(minute)) * 60 + u64::from(second))
        * 1000
        + u64::from(millisecond);

    let date = format!("{:04}-{month:02}-{day:02}", year - shift_years);
    match (
        shows_time || time_of_day_ms > 0,
        (0.0..1.0).contains(&serial),
    ) {
        (false, _) => date,
        (true, true) => format_time(time_of_day_ms),
        (true, false) => format!("{date} {}", format_time(time_of_day_ms)),
    }
}
