//! Helpers for reading the JSON documents of a diagnostics bundle. Any document or field may be
//! missing: its collection may have failed, or the supplying node may run a different release.

use std::collections::BTreeMap;

use serde_json::Value;

/// The bundle's JSON documents by name. They are already redacted, so they may leave the customer's
/// site.
pub type Documents = BTreeMap<&'static str, Value>;

/// The value at a JSON pointer as text, or an empty string if it is missing.
pub fn text_at(value: &Value, pointer: &str) -> String {
    match value.pointer(pointer) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| text_at(item, ""))
            .collect::<Vec<_>>()
            .join(", "),
        Some(other) => other.to_string(),
    }
}

/// The unsigned integer at a JSON pointer.
pub fn number_at(value: &Value, pointer: &str) -> Option<u64> {
    value.pointer(pointer)?.as_u64()
}

/// Formats the byte count at a JSON pointer in MiB.
pub fn format_mib(value: &Value, pointer: &str) -> Option<String> {
    Some(format!(
        "{:.1} MiB",
        value.pointer(pointer)?.as_f64()? / f64::from(1 << 20)
    ))
}

/// The array at a JSON pointer, or an empty slice if it is missing.
pub fn items_at<'d>(value: &'d Value, pointer: &str) -> &'d [Value] {
    value
        .pointer(pointer)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

/// The array at a JSON pointer in the named document, or an empty slice if either is missing.
pub fn document_items<'d>(
    documents: &'d Documents,
    document_name: &str,
    pointer: &str,
) -> &'d [Value] {
    documents
        .get(document_name)
        .map_or(&[], |document| items_at(document, pointer))
}
