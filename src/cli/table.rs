//! Prints the answers of a node as tables.

use serde::Serialize;
use serde_json::{Value, json};

use crate::output;

/// Formats a field for a table: the API's name for an enum variant, `yes` or `no`, a list with
/// commas, or `-` for none.
pub(crate) fn shown(field: impl Serialize) -> String {
    of_json(&json!(field))
}

fn of_json(field: &Value) -> String {
    match field {
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(of_json).collect::<Vec<_>>().join(","),
        Value::Bool(flag) => if *flag { "yes" } else { "no" }.to_owned(),
        Value::Null => "-".to_owned(),
        Value::Number(_) | Value::Object(_) => field.to_string(),
    }
}

/// Prints a head, and for each item the tuple of fields that `row` gives.
pub(crate) fn print_fields<T, R: Serialize>(items: Vec<T>, head: &[&str], row: impl Fn(T) -> R) {
    let rows = std::iter::once(json!(head)).chain(items.into_iter().map(|item| json!(row(item))));
    output::table(
        &rows
            .map(|row| row.as_array().into_iter().flatten().map(of_json).collect())
            .collect::<Vec<_>>(),
    );
}

/// Prints a table of texts, or the note `none` if there are no items.
pub(crate) fn print_table<T, const N: usize>(
    items: Vec<T>,
    head: [&str; N],
    row: fn(T) -> [String; N],
    none: &str,
) {
    if items.is_empty() {
        return output::note(none);
    }
    print_fields(items, &head, |item| {
        row(item).map(|text| cell(&text)).to_vec()
    });
}

/// Prints each name beside its value, and leaves out empty values.
pub(crate) fn print_pairs(pairs: &[(&str, String)]) {
    let given = pairs.iter().filter(|(_, value)| !value.is_empty());
    output::table(
        &given
            .map(|(name, value)| vec![(*name).to_owned(), cell(value)])
            .collect::<Vec<_>>(),
    );
}

/// Formats a table cell. Control characters become spaces, so that text from users cannot break the
/// table or control the terminal.
pub(crate) fn cell(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.replace(char::is_control, " ")
    }
}

/// Formats an optional value, with an empty text for `None`.
pub(crate) fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
