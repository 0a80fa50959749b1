//! Shortens an error message that is shown inside another message. An error message has the form
//! `CAUSE; OUTCOME; ADVICE`. The outcome of one step, such as "nothing was changed", may be false
//! for the whole operation, so these functions remove it. The results are for display only: no
//! logic depends on them.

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
