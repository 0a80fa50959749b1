//! Chooses the changes that are shown beside a problem. A change is presented as a possible cause
//! only if it altered a resource that the problem is about, and that resource did not go on working
//! afterwards.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use ringfort_base::time;
use ringfort_observe::timeline::changes::{self, Effects, Impact};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::resource::{Resource, ResourceKind};

/// How long a changed setting, such as a TTL or a paused sink, may take to cause a problem.
pub const DEFINITION_ACTS_MS: u64 = 3_600_000;
/// How long changed content may take to cause a problem. This is short, because content takes
/// effect at once.
const CONTENT_ACTS_MS: u64 = 20_000;
/// How long a change may take to reach all machines and to show in a step's counts.
const SPREADS_MS: u64 = 5_000;
/// An unrelated change is listed if it precedes the problem by at most this time.
const SHORTLY_MS: u64 = 30_000;
const SHOWN_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct Suspects {
    /// Changes to a resource that the problem is about, newest first.
    pub linked: Vec<String>,
    /// The resources that `linked` has changed.
    pub changed: BTreeSet<Resource>,
    /// Changes made shortly before the problem began, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// What is known about the time before a problem began.
#[derive(Clone, Copy)]
pub enum Onset {
    /// Calls succeeded until then.
    Exact,
    /// A rate was as usual until about then.
    Approximate,
    /// Nothing: an alarm may be raised long after its cause.
    Noticed,
}

/// A timeline entry about a change that a person or a schedule has made.
#[derive(Clone)]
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
        Some(Self {
            at,
            text,
            effects: Effects::of(facts.action?),
            facts,
        })
    }
}

impl Suspects {
    /// Selects the suspects from `all`, which is sorted newest first. The problem began within
    /// `began_ms`.
    pub fn of(
        all: &[Change],
        problem: &[Resource],
        code: Option<Code>,
        (began_ms, onset): (&RangeInclusive<u64>, Onset),
    ) -> Self {
        let mut found = Self::default();
        for Change {
            at,
            text,
            facts,
            effects,
        } in all.iter().filter(|change| change.effects.alters())
        {
            let Some(at_ms) = time::parse_rfc3339(at).filter(|at_ms| at_ms <= began_ms.end())
            else {
                continue;
            };
            let earlier_ms = began_ms.start().saturating_sub(at_ms);
            let acts_ms = match onset {
                // Values stay readable until their new TTL ends.
                _ if facts.action == Some(AuditAction::ChangeTtl) => DEFINITION_ACTS_MS,
                // So do those that a task has renewed.
                _ if is_lasting_pause_of_task(all, at, facts) => DEFINITION_ACTS_MS,
                Onset::Noticed if effects.impact == Impact::Delayed => DEFINITION_ACTS_MS,
                Onset::Noticed | Onset::Approximate => CONTENT_ACTS_MS,
                Onset::Exact => SPREADS_MS,
            };

            if earlier_ms <= acts_ms
                && let Some(resource) = changes::shared_resource(facts, problem, code)
            {
                let when = if earlier_ms > 0 {
                    "after"
                } else {
                    "at about the time of"
                };
                let what = if resource == Resource::CALL_SETTINGS {
                    resource.to_string()
                } else {
                    format!("the same {}", resource.kind.name())
                };
                if found.linked.len() < SHOWN_MAX {
                    found.linked.push(format!(
                        "It began {when} a change of {what}, at {at}: {text}"
                    ));
                    found.changed.insert(resource);
                }
            } else if earlier_ms <= SHORTLY_MS && at_ms < began_ms.start().midpoint(*began_ms.end())
            {
                found.shortly_before.push(format!("{at}: {text}"));
            }
        }

        found.shortly_before.truncate(if found.linked.is_empty() {
            SHOWN_MAX
        } else {
            0
        });
        found
    }
}

fn is_lasting_pause_of_task(all: &[Change], at: &str, facts: &EventFacts) -> bool {
    let resumes = |later: &Change| {
        later.facts.action == Some(AuditAction::Resume) && later.facts.resources == facts.resources
    };
    facts.action == Some(AuditAction::Pause)
        && facts
            .resources
            .iter()
            .all(|it| it.kind == ResourceKind::Task)
        && !all
            .iter()
            .take_while(|later| later.at.as_str() > at)
            .any(resumes)
}
