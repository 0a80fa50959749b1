//! Chooses the changes that are shown beside a problem. A change is presented as a possible cause only if it altered a
//! resource that the problem is about.

use std::ops::RangeInclusive;

use ringfort_base::time;
use ringfort_observe::timeline::changes::{self, Effects, Impact};
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::resource::Resource;

/// How long a changed setting, such as a TTL or a paused sink, may take to cause a problem.
const DEFINITION_ACTS_MS: u64 = 3_600_000;
/// How long changed content may take to cause a problem. This is short, because content takes effect at once.
const CONTENT_ACTS_MS: u64 = 20_000;
/// An unrelated change is listed if it precedes the problem by at most this time.
const SHORTLY_MS: u64 = 30_000;
const SHOWN_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct Suspects {
    /// Changes to a resource that the problem is about, newest first.
    pub linked: Vec<String>,
    /// Changes made shortly before the problem began, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// A timeline entry about a change that a person or a schedule has made.
pub struct Change {
    /// When the change was made, in RFC 3339 form.
    pub at: String,
    pub text: String,
    pub facts: EventFacts,
    pub effects: Effects,
}

impl Change {
    /// Returns `None` if the entry records no action, as with an alarm.
    pub fn new(at: String, text: String, facts: EventFacts) -> Option<Self> {
        Some(Self { at, text, effects: Effects::of(facts.action?), facts })
    }
}

impl Suspects {
    /// Selects the suspects from `all`, which is sorted newest first. The problem began within `began_ms`.
    pub fn of(all: &[Change], problem: &[Resource], code: Option<Code>, began_ms: &RangeInclusive<u64>) -> Self {
        let mut found = Self::default();
        for Change { at, text, facts, effects } in all.iter().filter(|change| change.effects.alters()) {
            let Some(at_ms) = time::parse_rfc3339(at).filter(|at_ms| at_ms <= began_ms.end()) else { continue };
            let earlier_ms = began_ms.start().saturating_sub(at_ms);
            let acts_ms = if effects.impact == Impact::Delayed { DEFINITION_ACTS_MS } else { CONTENT_ACTS_MS };

            if earlier_ms <= acts_ms
                && let Some(kind) = changes::shared_resource(facts, problem, code)
            {
                let when = if earlier_ms > 0 { "after" } else { "at about the time of" };
                found.linked.push(format!("It began {when} a change of the same {}, at {at}: {text}", kind.name()));
            } else if earlier_ms <= SHORTLY_MS && at_ms < began_ms.start().midpoint(*began_ms.end()) {
                found.shortly_before.push(format!("{at}: {text}"));
            }
        }

        found.linked.truncate(SHOWN_MAX);
        found.shortly_before.truncate(if found.linked.is_empty() { SHOWN_MAX } else { 0 });
        found
    }
}
