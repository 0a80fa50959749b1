//! Marks the private parts of texts in logs, alarms and the audit log.

/// Wraps `text` in curly quotes, which mark it as private. Use this for text that may identify a
/// customer's location or a person. Pseudonymized support bundles hide the marked text.
pub fn mark_private(text: &str) -> String {
    format!("“{}”", text.replace(['“', '”'], "\""))
}
