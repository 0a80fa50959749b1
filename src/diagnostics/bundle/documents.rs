//! Helpers for reading the JSON documents of a diagnostics bundle. Any document or field may be
//! missing, because collecting it failed or because a node with a different release supplied it.

use std::collections::BTreeMap;

use serde_json::Value;

/// The bundle's JSON documents by name, after the data that must not leave the customer's site was
/// removed.
pub type Documents = BTreeMap<&'static str, Value>;

/// The value at a JSON pointer as text, or an empty string if it is missing.
pub fn text(value: &Value, pointer: &str) -> String {
    match value.pointer(pointer) {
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

/// The unsigned integer at a JSON pointer.
pub fn number(value: &Value, pointer: &str) -> Option<u64> {
    value.pointer(pointer)?.as_u64()
}

/// Formats the byte count at a JSON pointer.
pub fn format_mib(value: &Value, pointer: &str) -> Option<String> {
    Some(format!(
        "{:.1} MiB",
        value.pointer(pointer)?.as_f64()? / f64::from(1 << 20)
    ))
}

/// The array at a JSON pointer, or an empty slice if it is missing.
pub fn items<'d>(value: &'d Value, pointer: &str) -> &'d [Value] {
    value
        .pointer(pointer)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

/// Like [`items`], but first finds the document named `document`.
pub fn document_items<'d>(documents: &'d Documents, document: &str, pointer: &str) -> &'d [Value] {
    documents
        .get(document)
        .map_or(&[], |document| items(document, pointer))
}
