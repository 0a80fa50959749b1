//! Marks the private parts of texts in logs, alarms and the audit.

/// Marks text that may name a place or a person of the customer. A bundle with pseudonyms hides all
/// of it.
pub fn private(text: &str) -> String {
    format!("“{}”", text.replace(['“', '”'], "\""))
}
