//! Reads the documents of a bundle. Any of them, and any field, may be missing: a collector failed,
//! or another release answered.

use std::collections::BTreeMap;

use serde_json::Value;

/// The documents by name, without the data that must not leave the site.
pub type Documents = BTreeMap<&'static str, Value>;

/// The text at a JSON pointer, or an empty string if it is missing.
pub fn text(value: &Value, at: &str) -> String {
    match value.pointer(at) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| text(item, ""))
            .collect::<Vec<_>>()
            .join(", "),
        Some(other) => other.to_string(),
    }
}

pub fn number(value: &Value, at: &str) -> Option<u64> {
    value.pointer(at)?.as_u64()
}

/// Formats the byte count at a JSON pointer.
pub fn mib(value: &Value, at: &str) -> Option<String> {
    Some(format!(
        "{:.1} MiB",
        value.pointer(at)?.as_f64()? / f64::from(1 << 20)
    ))
}

pub fn items<'d>(value: &'d Value, at: &str) -> &'d [Value] {
    value
        .pointer(at)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

pub fn list<'d>(documents: &'d Documents, document: &str, at: &str) -> &'d [Value] {
    documents
        .get(document)
        .map_or(&[], |document| items(document, at))
}
