//! Prints a node's responses as tables.

use serde::Serialize;
use serde_json::{Value, json};

use crate::output;

/// Formats a value for a table. An enum variant is shown by its name in the API, and a boolean as
/// `yes` or `no`. The items of a list are joined with commas. Null is shown as `-`.
pub(crate) fn format_field(field: impl Serialize) -> String {
    format_json(&json!(field))
}

fn format_json(field: &Value) -> String {
    match field {
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(format_json).collect::<Vec<_>>().join(","),
        Value::Bool(flag) => if *flag { "yes" } else { "no" }.to_owned(),
        Value::Null => "-".to_owned(),
        Value::Number(_) | Value::Object(_) => field.to_string(),
    }
}

/// Prints a table with one row per item. `to_row` returns the item's fields as a tuple.
pub(crate) fn print_tuple_table<T, R: Serialize>(
    items: Vec<T>,
    headings: &[&str],
    to_row: impl Fn(T) -> R,
) {
    let rows =
        std::iter::once(json!(headings)).chain(items.into_iter().map(|item| json!(to_row(item))));
    output::table(
        &rows
            .map(|row| {
                row.as_array()
                    .into_iter()
                    .flatten()
                    .map(format_json)
                    .collect()
            })
            .collect::<Vec<_>>(),
    );
}

/// Prints a table of strings, or `empty_message` if there are no items.
pub(crate) fn print_table<T, const N: usize>(
    items: Vec<T>,
    headings: [&str; N],
    to_row: fn(T) -> [String; N],
    empty_message: &str,
) {
    if items.is_empty() {
        return output::note(empty_message);
    }
    print_tuple_table(items, &headings, |item| {
        to_row(item).map(|text| format_cell(&text)).to_vec()
    });
}

/// Prints each name beside its value, and leaves out empty values.
pub(crate) fn print_pairs(pairs: &[(&str, String)]) {
    let nonempty_pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
    output::table(
        &nonempty_pairs
            .map(|(name, value)| vec![(*name).to_owned(), format_cell(value)])
            .collect::<Vec<_>>(),
    );
}

/// Formats a table cell. Empty text becomes `-`. Control characters become spaces, so that text
/// from users cannot break the table or control the terminal.
pub(crate) fn format_cell(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.replace(char::is_control, " ")
    }
}

/// Formats an optional value, with an empty string for `None`.
pub(crate) fn text_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
