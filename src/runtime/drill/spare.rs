//! Turns parts off while the drill file says so, to show their cost and the effect of their absence. `no-box` stops the
//! black box, and `no-seats` the choice of voters.

use std::sync::atomic::{AtomicBool, Ordering};

static NO_BOX: AtomicBool = AtomicBool::new(false);
static NO_VOTER_CHANGES: AtomicBool = AtomicBool::new(false);

/// Turns off what these words name, and all else on.
pub(super) fn look(text: &str) {
    let parts = [("no-box", "the black box", &NO_BOX), ("no-seats", "the looks at who should vote", &NO_VOTER_CHANGES)];
    for (word, part, is_off) in parts {
        let named = text.split_whitespace().any(|said| said == word);
        if is_off.swap(named, Ordering::Relaxed) != named {
            tracing::warn!("a drill turned {part} {}", if named { "off" } else { "on" });
        }
    }
}

/// Whether nothing is sent to those who keep this node's logs, and no figures are looked at.
#[must_use]
pub fn skips_blackbox() -> bool {
    NO_BOX.load(Ordering::Relaxed)
}

/// Whether nobody brings it about that others vote.
#[must_use]
pub fn skips_voter_changes() -> bool {
    NO_VOTER_CHANGES.load(Ordering::Relaxed)
}
