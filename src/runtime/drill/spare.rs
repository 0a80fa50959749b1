//! Fault injection that turns features off while the fault-injection file names them, to show their
//! cost and the effect of their absence. `no-box` stops the black box (the recorder of logs and
//! metrics), and `no-seats` stops changes to the set of Raft voters.

use std::sync::atomic::{AtomicBool, Ordering};

static NO_BLACK_BOX: AtomicBool = AtomicBool::new(false);
static NO_VOTER_CHANGES: AtomicBool = AtomicBool::new(false);

/// Turns off the features that the text names, and turns on the others.
pub(super) fn apply_keywords(text: &str) {
    let features = [
        ("no-box", "the black box", &NO_BLACK_BOX),
        (
            "no-seats",
            "the looks at who should vote",
            &NO_VOTER_CHANGES,
        ),
    ];
    for (word, feature, is_off) in features {
        let is_named = text.split_whitespace().any(|file_word| file_word == word);
        if is_off.swap(is_named, Ordering::Relaxed) != is_named {
            tracing::warn!(
                "a drill turned {feature} {}",
                if is_named { "off" } else { "on" }
            );
        }
    }
}

/// Whether the black box is off, so that it neither sends logs to peers nor samples metrics.
pub fn skips_blackbox() -> bool {
    NO_BLACK_BOX.load(Ordering::Relaxed)
}

/// Whether changes to the set of voters are suspended.
pub fn skips_voter_changes() -> bool {
    NO_VOTER_CHANGES.load(Ordering::Relaxed)
}
