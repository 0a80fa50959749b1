//! Turns parts off while the drill file names them, to show their cost and the effect of their
//! absence. `no-box` stops the black box, and `no-seats` the choice of voters.

use std::sync::atomic::{AtomicBool, Ordering};

static NO_BOX: AtomicBool = AtomicBool::new(false);
static NO_VOTER_CHANGES: AtomicBool = AtomicBool::new(false);

/// Turns off the parts that the text names, and turns on the others.
pub(super) fn apply(text: &str) {
    let parts = [
        ("no-box", "the black box", &NO_BOX),
        (
            "no-seats",
            "the looks at who should vote",
            &NO_VOTER_CHANGES,
        ),
    ];
    for (word, part, is_off) in parts {
        let named = text.split_whitespace().any(|given| given == word);
        if is_off.swap(named, Ordering::Relaxed) != named {
            tracing::warn!("a drill turned {part} {}", if named { "off" } else { "on" });
        }
    }
}

/// Whether the black box neither sends logs to peers nor samples figures.
pub fn skips_blackbox() -> bool {
    NO_BOX.load(Ordering::Relaxed)
}

/// Whether changes to the set of voters are suspended.
pub fn skips_voter_changes() -> bool {
    NO_VOTER_CHANGES.load(Ordering::Relaxed)
}
