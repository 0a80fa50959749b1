//! Fault injection that disables a feature while its keyword is in the fault-injection file. Use it
//! to measure what a feature costs, or to see the effect of its absence. `no-box` stops the black
//! box (the recorder of logs and metrics), and `no-seats` stops changes to the set of Raft voters.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_BLACK_BOX_OFF: AtomicBool = AtomicBool::new(false);
static ARE_VOTER_CHANGES_OFF: AtomicBool = AtomicBool::new(false);

/// Disables the features whose keywords are in `text`, and enables the others.
pub(super) fn apply_keywords(text: &str) {
    let features = [
        ("no-box", "the black box", &IS_BLACK_BOX_OFF),
        (
            "no-seats",
            "the looks at who should vote",
            &ARE_VOTER_CHANGES_OFF,
        ),
    ];
    for (keyword, feature_label, is_off) in features {
        let has_keyword = text
            .split_whitespace()
            .any(|file_word| file_word == keyword);
        if is_off.swap(has_keyword, Ordering::Relaxed) != has_keyword {
            tracing::warn!(
                "a drill turned {feature_label} {}",
                if has_keyword { "off" } else { "on" }
            );
        }
    }
}

/// Whether the black box is disabled. It then neither sends logs to peers nor samples metrics.
pub fn is_black_box_off() -> bool {
    IS_BLACK_BOX_OFF.load(Ordering::Relaxed)
}

/// Whether changes to the set of voters are suspended.
pub fn skips_voter_changes() -> bool {
    ARE_VOTER_CHANGES_OFF.load(Ordering::Relaxed)
}
