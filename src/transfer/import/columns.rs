//! Makes a table's column names unique, and determines which columns form the key.

use std::collections::BTreeSet;
use std::io;

use crate::import::layout;
use crate::import::refusal::summarized_error;

/// A pseudo-column whose value is the row number. It can be used in `--key`, the option that names
/// the key columns.
pub const ROW_NUMBER_COLUMN: &str = ":row";
/// Separates the parts of a key.
const KEY_SEPARATOR: &str = "/";
/// The maximum number of renamed columns that the import report lists.
const RENAMES_LISTED_MAX: usize = 5;

/// Appends the column number to each repeated name. Returns a note for the import report if any
/// column was renamed.
///
/// Renames nothing if `columns` looks like a data row instead of a header: a number or date occurs
/// twice, or at least half of the names are empty. Any repeated name then makes the import refuse
/// the file.
pub fn make_names_unique(columns: &mut [String]) -> Option<String> {
    let named_count = columns.iter().filter(|name| !name.is_empty()).count();
    let mut used_names: BTreeSet<String> = columns.iter().cloned().collect();
    let mut seen_names = BTreeSet::new();
    let has_repeated_number = columns
        .iter()
        .any(|name| !seen_names.insert(name) && layout::is_number_or_date(name));
    if has_repeated_number || named_count * 2 <= columns.len() {
        return None;
    }

    let mut seen_names = BTreeSet::new();
    let mut rename_notes = Vec::new();
    for (column_number, name) in (1..).zip(columns.iter_mut()) {
        if seen_names.insert(name.clone()) {
            continue;
        }

        let mut new_name = format!(
            "{}_{column_number}",
            if name.is_empty() {
                "column"
            } else {
                name.as_str()
            }
        );
        while !used_names.insert(new_name.clone()) {
            new_name.push('_');
        }
        let problem = if name.is_empty() {
            "has no name".to_owned()
        } else {
            format!("repeats the name `{name}`")
        };
        rename_notes.push(format!(
            "column {column_number} {problem}, so it is stored as `{new_name}`"
        ));
        *name = new_name;
    }

    let unlisted_count = rename_notes
        .len()
        .checked_sub(RENAMES_LISTED_MAX)
        .filter(|unlisted_count| *unlisted_count > 0);
    rename_notes.truncate(RENAMES_LISTED_MAX);
    rename_notes.extend(unlisted_count.map(|unlisted_count| {
        format!("{unlisted_count} more columns are renamed in the same way")
    }));
    (!rename_notes.is_empty()).then(|| {
        format!(
            "{}; if these are values, the file lacks a header row",
            rename_notes.join("; ")
        )
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPart {
    Column(usize),
    RowNumber,
}

/// Parses `--key`: the name of a column, or else several names separated by commas. Fails if a name
/// is not in the header.
pub fn parse_key_parts(key_spec: Option<&str>, columns: &[String]) -> io::Result<Vec<KeyPart>> {
    let Some(key_spec) = key_spec else {
        return Ok(vec![KeyPart::Column(0)]);
    };
    let find_part = |name: &str| {
        // Also match trimmed names, because a user cannot see surrounding spaces in a spreadsheet.
        let exact_match = columns.iter().position(|column| column == name);
        let column_part = exact_match
            .or_else(|| columns.iter().position(|column| column.trim() == name))
            .map(KeyPart::Column);
        column_part.or((name == ROW_NUMBER_COLUMN).then_some(KeyPart::RowNumber))
    };

    if let Some(single_part) = find_part(key_spec) {
        return Ok(vec![single_part]);
    }
    let missing_column_error = |name: &str| {
        let column_count = columns.len();
        summarized_error(
            format!(
                "there is no column `{name}` for `--key`; the header row has: {}",
                columns.join(", ")
            ),
            format!(
                "the file lacks the key column `{name}`; columns in its header row: {column_count}"
            ),
        )
    };
    key_spec
        .split(',')
        .map(|name| {
            find_part(name)
                .or_else(|| find_part(name.trim()))
                .ok_or_else(|| missing_column_error(name.trim()))
        })
        .collect()
}

/// Joins the parts of a row's key. If all parts are empty, the key is empty too, so that the row is
/// rejected.
pub fn join_key_parts(parts: &[String]) -> Vec<u8> {
    if parts.iter().all(String::is_empty) {
        Vec::new()
    } else {
        parts.join(KEY_SEPARATOR).into_bytes()
    }
}
