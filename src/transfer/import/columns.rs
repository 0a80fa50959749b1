//! The names of a table's columns, and which of them make the key.

use std::collections::BTreeSet;
use std::io;

use crate::import::layout;
use crate::import::refusal::summarized_error;

/// The pseudo-column that stands for the row's number in `--key`.
pub const ROW_NUMBER: &str = ":row";
/// Separates the parts of a key.
const KEY_SEPARATOR: &str = "/";
/// The most renamed columns that a note lists.
const RENAMES_LISTED_MAX: usize = 5;

/// Appends the column's number to each repeated name, and returns a note for the report. A row that
/// does not look like a header is left unchanged, so that the file is refused later.
pub fn make_distinct(columns: &mut [String]) -> Option<String> {
    let named = columns.iter().filter(|name| !name.is_empty()).count();
    let mut taken: BTreeSet<String> = columns.iter().cloned().collect();
    let mut seen = BTreeSet::new();
    let repeats_number = columns
        .iter()
        .any(|name| !seen.insert(name) && layout::is_number(name));
    if repeats_number || named * 2 <= columns.len() {
        return None;
    }

    let mut seen = BTreeSet::new();
    let mut renamed = Vec::new();
    for (number, name) in (1..).zip(columns.iter_mut()) {
        if seen.insert(name.clone()) {
            continue;
        }

        let mut new = format!(
            "{}_{number}",
            if name.is_empty() {
                "column"
            } else {
                name.as_str()
            }
        );
        while !taken.insert(new.clone()) {
            new.push('_');
        }
        let problem = if name.is_empty() {
            "has no name".to_owned()
        } else {
            format!("repeats the name `{name}`")
        };
        renamed.push(format!(
            "column {number} {problem}, so it is stored as `{new}`"
        ));
        *name = new;
    }

    let more = renamed
        .len()
        .checked_sub(RENAMES_LISTED_MAX)
        .filter(|more| *more > 0);
    renamed.truncate(RENAMES_LISTED_MAX);
    renamed.extend(more.map(|more| format!("{more} more columns are renamed in the same way")));
    (!renamed.is_empty()).then(|| {
        format!(
            "{}; if these are values, the file lacks a header row",
            renamed.join("; ")
        )
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPart {
    Column(usize),
    RowNumber,
}

/// Parses `--key`: the name of a column, or else several names separated by commas. Fails if the
/// header lacks one.
pub fn key_parts(key: Option<&str>, columns: &[String]) -> io::Result<Vec<KeyPart>> {
    let Some(key) = key else {
        return Ok(vec![KeyPart::Column(0)]);
    };
    let part = |name: &str| {
        // Also match trimmed names, because a user cannot see surrounding spaces in a spreadsheet.
        let exact = columns.iter().position(|column| column == name);
        let column = exact
            .or_else(|| columns.iter().position(|column| column.trim() == name))
            .map(KeyPart::Column);
        column.or((name == ROW_NUMBER).then_some(KeyPart::RowNumber))
    };

    if let Some(whole) = part(key) {
        return Ok(vec![whole]);
    }
    let missing = |name: &str| {
        let count = columns.len();
        summarized_error(
            format!(
                "there is no column `{name}` for `--key`; the header row has: {}",
                columns.join(", ")
            ),
            format!("the file lacks the key column `{name}`; columns in its header row: {count}"),
        )
    };
    key.split(',')
        .map(|name| {
            part(name)
                .or_else(|| part(name.trim()))
                .ok_or_else(|| missing(name.trim()))
        })
        .collect()
}

/// Joins the parts of a row's key. If all parts are empty, the key is empty too, so that the row is
/// rejected.
pub fn join(parts: &[String]) -> Vec<u8> {
    if parts.iter().all(String::is_empty) {
        Vec::new()
    } else {
        parts.join(KEY_SEPARATOR).into_bytes()
    }
}
