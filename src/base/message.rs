//! Shortens an error message so that it can be quoted in another message. Error messages have the
//! form `CAUSE; OUTCOME; ADVICE`. Both functions remove the outcome "nothing was changed", because
//! it can be true of the step that failed but false of the whole operation. The results are for
//! display only.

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
