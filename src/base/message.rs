//! Shortens error messages for display inside other messages. An error message has the form `CAUSE;
//! OUTCOME; ADVICE`, and the outcome of one step may not hold for the whole operation. The results
//! are for display only: no logic depends on them.

use std::fmt::Display;

const UNCHANGED: &str = "; nothing was changed";

/// Returns the first clause of a message, which is its cause.
pub fn cause(error: impl Display) -> String {
    let mut text = error.to_string();
    text.truncate(text.find("; ").unwrap_or(text.len()));
    text
}

/// Returns a message without the outcome "nothing was changed", which leaves its cause and advice.
pub fn without_outcome(error: impl Display) -> String {
    error.to_string().replace(UNCHANGED, "")
}
