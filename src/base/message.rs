//! Shortens an error message so that it can be quoted in another message. The results are for
//! display only.
//!
//! Error messages have the form `CAUSE; OUTCOME; ADVICE`. A quote must not include the outcome
//! "nothing was changed", which can be true of the failed step but false of the whole operation.

use std::fmt::Display;

const UNCHANGED_OUTCOME: &str = "; nothing was changed";

/// Returns the first clause of a message, which is its cause.
pub fn cause(error: impl Display) -> String {
    let mut text = error.to_string();
    text.truncate(text.find("; ").unwrap_or(text.len()));
    text
}

/// Returns a message without the outcome "nothing was changed", which leaves its cause and advice.
pub fn without_outcome(error: impl Display) -> String {
    error.to_string().replace(UNCHANGED_OUTCOME, "")
}
