//! Selects the changes in the cluster's event timeline that are shown as possible causes of a
//! problem. A change is linked to the problem only if it altered an affected resource, and the
//! problem began soon enough afterwards.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use ringfort_base::time;
use ringfort_observe::timeline::changes::{self, ActionEffects, Impact};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::resource::{Resource, ResourceKind};

/// How long a changed setting, such as a TTL or a paused sink, may take to cause a problem.
pub const DEFINITION_EFFECT_DELAY_MS: u64 = 3_600_000;
/// How long changed content may take to cause a problem. This is short, because content takes
/// effect at once.
const CONTENT_EFFECT_DELAY_MS: u64 = 20_000;
/// How long a change may take to reach all machines and to show in the sampled request counts.
const PROPAGATION_MS: u64 = 5_000;
/// A change with no known link to the problem is listed if it precedes the problem by at most this
/// long.
const SHORTLY_BEFORE_MS: u64 = 30_000;
const SUSPECTS_SHOWN_MAX: usize = 3;

/// The descriptions of the changes that may have caused a problem.
#[derive(Debug, Default)]
pub struct Suspects {
    /// Changes to a resource that the problem is about, newest first.
    pub linked_changes: Vec<String>,
    /// The resources that the changes in `linked` have altered.
    pub changed_resources: BTreeSet<Resource>,
    /// Changes made shortly before the problem began, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// How precisely the start of a problem is known.
#[derive(Clone, Copy)]
pub enum Onset {
    /// Calls succeeded right up to the start.
    Exact,
    /// A request rate was normal until roughly the start.
    Approximate,
    /// Only the time of the alarm is known, and an alarm may be raised long after its cause.
    AlarmTimeOnly,
}

/// A timeline entry about a change that a person or a schedule has made.
#[derive(Clone)]
pub struct SuspectChange {
    /// When the change was made, in RFC 3339 form.
    pub at: String,
    pub text: String,
    pub facts: EventFacts,
    pub effects: ActionEffects,
}

impl SuspectChange {
    /// Returns `None` if the entry records no action, for example because it is an alarm.
    pub fn new(at: String, text: String, facts: EventFacts) -> Option<Self> {
        Some(Self {
            at,
            text,
            effects: ActionEffects::of(facts.action?),
            facts,
        })
    }
}

impl Suspects {
    /// Selects the suspects from `history`, which is sorted newest first. `began_ms` is the time
    /// range in which the problem began, and `code` is the code of its alarm, if any.
    pub fn select_from(
        history: &[SuspectChange],
        affected_resources: &[Resource],
        code: Option<Code>,
        (began_ms, onset): (&RangeInclusive<u64>, Onset),
    ) -> Self {
        let mut suspects = Self::default();
        for SuspectChange {
            at,
            text,
            facts,
            effects,
        } in history
            .iter()
            .filter(|change| change.effects.alters_existing())
        {
            let Some(at_ms) = time::parse_rfc3339(at).filter(|at_ms| at_ms <= began_ms.end())
            else {
                continue;
            };
            let lead_time_ms = began_ms.start().saturating_sub(at_ms);
            let effect_delay_ms = match onset {
                // Values stay readable until their new TTL ends.
                _ if facts.action == Some(AuditAction::ChangeTtl) => DEFINITION_EFFECT_DELAY_MS,
                // Values that a task has renewed also stay readable for a while after it is paused.
                _ if is_lasting_pause_of_task(history, at, facts) => DEFINITION_EFFECT_DELAY_MS,
                Onset::AlarmTimeOnly if effects.impact == Impact::Delayed => {
                    DEFINITION_EFFECT_DELAY_MS
                }
                Onset::AlarmTimeOnly | Onset::Approximate => CONTENT_EFFECT_DELAY_MS,
                Onset::Exact => PROPAGATION_MS,
            };

            if lead_time_ms <= effect_delay_ms
                && let Some(resource) =
                    changes::find_implicated_resource(facts, affected_resources, code)
            {
                let timing = if lead_time_ms > 0 {
                    "after"
                } else {
                    "at about the time of"
                };
                let subject = if resource == Resource::CALL_SETTINGS {
                    resource.to_string()
                } else {
                    format!("the same {}", resource.kind.name())
                };
                if suspects.linked_changes.len() < SUSPECTS_SHOWN_MAX {
                    suspects.linked_changes.push(format!(
                        "It began {timing} a change of {subject}, at {at}: {text}"
                    ));
                    suspects.changed_resources.insert(resource);
                }
            } else if lead_time_ms <= SHORTLY_BEFORE_MS
                && at_ms < began_ms.start().midpoint(*began_ms.end())
            {
                suspects.shortly_before.push(format!("{at}: {text}"));
            }
        }

        // Unrelated changes are shown only if no change is linked to the problem.
        if suspects.linked_changes.is_empty() {
            suspects.shortly_before.truncate(SUSPECTS_SHOWN_MAX);
        } else {
            suspects.shortly_before.clear();
        }
        suspects
    }
}

/// Whether the change made at time `at` pauses only tasks, and no later change resumes them.
fn is_lasting_pause_of_task(history: &[SuspectChange], at: &str, facts: &EventFacts) -> bool {
    let resumes_tasks = |later: &SuspectChange| {
        later.facts.action == Some(AuditAction::Resume) && later.facts.resources == facts.resources
    };
    facts.action == Some(AuditAction::Pause)
        && facts
            .resources
            .iter()
            .all(|resource| resource.kind == ResourceKind::Task)
        && !history
            .iter()
            .take_while(|later| later.at.as_str() > at)
            .any(resumes_tasks)
}
