//! Refuses a table that seems to have no header, because its first row resembles data. Without this
//! check, that row's values would become the column names.

use std::io;

use super::{SampleRow, is_missing, is_number_or_date};
use crate::import::text::content_error;

const YEAR_RANGE: std::ops::RangeInclusive<i64> = 1900..=2100;
/// A row of consecutive numbers (1, 2, 3, …) counts as a header if it has at least this many
/// numbers. If they all lie in `YEAR_RANGE`, two are enough.
const CONSECUTIVE_NUMBERS_MIN: usize = 5;
/// A field of the first row that has no `value_pattern` counts as data if it recurs at least this
/// often in its column. An example is `DE` at the top of a column of country codes.
const RECURRENCES_MIN: usize = 2;
/// The minimum length of a hexadecimal id. Such ids mix digits and letters at random, so
/// [`value_pattern`] treats their letters as digits.
const HEX_ID_BYTES_MIN: usize = 8;

/// Whether the row's numbers count up by one, as years or hours do in a header.
pub(super) fn has_consecutive_numbers(row: &SampleRow) -> bool {
    let fields = (0..row.width())
        .map(|index| row.field(index))
        .filter(|field| is_number_or_date(field));
    let Some(numbers) = fields
        .map(|field| field.parse().ok())
        .collect::<Option<Vec<i64>>>()
    else {
        return false;
    };
    let is_long_enough = numbers.len() >= CONSECUTIVE_NUMBERS_MIN
        || (numbers.len() > 1 && numbers.iter().all(|number| YEAR_RANGE.contains(number)));
    is_long_enough && numbers.is_sorted_by(|a, b| a.checked_add(1) == Some(*b))
}

/// Reduces a field to a pattern that similar values share:
/// - A URL becomes `://`, and an email address becomes `@`.
/// - A number such as `-1.5` becomes `9`.
/// - In other text, each run of digits becomes `9`, so `M-0001` becomes `M-9`.
///
/// Returns `None` for any other text without digits.
fn value_pattern(field: &str) -> Option<String> {
    if let Some(marker) = ["://", "@"]
        .into_iter()
        .find(|marker| field.find(marker).is_some_and(|offset| offset > 0))
    {
        return Some(marker.to_owned());
    }
    if !field.contains(|c: char| c.is_ascii_digit()) {
        return None;
    }
    if field
        .trim_start_matches(['+', '-'])
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b".,".contains(&byte))
    {
        return Some("9".to_owned());
    }

    let is_hex = field.len() >= HEX_ID_BYTES_MIN
        && field
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit() || b"-:".contains(&byte));
    let counts_as_digit = |c: char| {
        if is_hex {
            c.is_ascii_hexdigit()
        } else {
            c.is_ascii_digit()
        }
    };
    let mut pattern: Vec<char> = field
        .chars()
        .map(|c| if counts_as_digit(c) { '9' } else { c })
        .collect();
    pattern.dedup_by(|a, b| a == b && *a == '9');
    Some(String::from_iter(pattern))
}

/// Fails if the first of `sample_rows`, the supposed header, looks like data.
pub(super) fn check_header_is_not_data(sample_rows: &[SampleRow]) -> io::Result<()> {
    let Some((header, rows)) = sample_rows.split_first() else {
        return Ok(());
    };
    let rows: Vec<&SampleRow> = rows
        .iter()
        .filter(|row| row.fields != header.fields)
        .collect();
    if has_consecutive_numbers(header) && !rows.iter().any(|row| has_consecutive_numbers(row)) {
        return Ok(());
    }

    let name_resembles_values = |column: &usize| {
        let column_name = header.field(*column);
        let values: Vec<&str> = rows
            .iter()
            .map(|row| row.field(*column))
            .filter(|value| !is_missing(value))
            .collect();
        let Some(name_pattern) = value_pattern(column_name) else {
            return values.iter().filter(|value| **value == column_name).count() >= RECURRENCES_MIN;
        };
        let matching_count = values
            .iter()
            .filter(|value| value_pattern(value).as_ref() == Some(&name_pattern))
            .count();
        if rows.is_empty() {
            is_number_or_date(column_name)
        } else {
            matching_count * 2 > values.len()
        }
    };
    let Some(column) = (0..header.width()).find(name_resembles_values) else {
        return Ok(());
    };

    Err(content_error(format!(
        "line {} looks like data, because its field {} has the form of a value; name the columns if the file has no \
         header (`--no-header id,name`), or confirm that this line is the header (`--skip-lines {}`)",
        header.line,
        column + 1,
        header.line - 1
    )))
}
