//! Marks the private parts of texts in logs, alarms and the audit log.

/// Marks text that may name a place or a person of the customer. A pseudonymized support bundle
/// hides the marked text.
pub fn mark_private(text: &str) -> String {
    format!("“{}”", text.replace(['“', '”'], "\""))
}
