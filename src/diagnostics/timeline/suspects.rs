//! Chooses the changes that are shown beside a problem. Only a change of something that the problem names may be its cause.

use std::ops::RangeInclusive;

use ringfort_base::time;
use ringfort_observe::timeline::orders;
use ringfort_proto::diagnostics::alarm_code::Code;

/// A changed TTL or a paused sink may show only this much later.
const DEFINITION_ACTS_MS: u64 = 3_600_000;
/// New content takes effect at once.
const CONTENT_ACTS_MS: u64 = 20_000;
const SHORTLY_MS: u64 = 30_000;
const SHOWN_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct Suspects {
    /// Changes of something that the problem names, the latest first.
    pub linked: Vec<String>,
    /// Changes that are only near in time.
    pub shortly_before: Vec<String>,
}

/// Whether entries of this kind are changes by people or their schedules.
pub fn is_change(kind: &str) -> bool {
    matches!(kind, "ordered" | "data_changed" | "config_reloaded")
}

impl Suspects {
    /// `changes` are times and texts, the latest first. The problem began within `began_ms`.
    pub fn of(changes: &[(String, String)], problem: &str, code: Option<Code>, began_ms: &RangeInclusive<u64>) -> Self {
        let mut found = Self::default();
        for (at, told) in changes.iter().filter(|(_, told)| orders::alters(told)) {
            let Some(at_ms) = time::parse_rfc3339(at).filter(|at_ms| at_ms <= began_ms.end()) else { continue };
            let earlier_ms = began_ms.start().saturating_sub(at_ms);
            let is_of_definition =
                [": changes ", ": pauses ", ": removes ", ": sets the "].iter().any(|verb| told.contains(verb))
                    && !told.contains(" by hand");
            let acts_ms = if is_of_definition { DEFINITION_ACTS_MS } else { CONTENT_ACTS_MS };
            match orders::link(told, problem, code).filter(|_| earlier_ms <= acts_ms) {
                Some(kind) => {
                    let when = if earlier_ms > 0 { "after" } else { "at about the time of" };
                    found.linked.push(format!("It began {when} a change of the same {kind}, at {at}: {told}"));
                }
                None if earlier_ms <= SHORTLY_MS && at_ms < began_ms.start().midpoint(*began_ms.end()) => {
                    found.shortly_before.push(format!("{at}: {told}"))
                }
                None => {}
            }
        }
        found.linked.truncate(SHOWN_MAX);
        found.shortly_before.truncate(if found.linked.is_empty() { SHOWN_MAX } else { 0 });
        found
    }
}
