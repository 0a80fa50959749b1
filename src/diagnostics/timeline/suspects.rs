//! Selects suspects: changes in the cluster's event timeline that may have caused a problem. A
//! change is linked to the problem if two conditions hold: it altered an affected resource, and the
//! problem began soon afterwards.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use ringfort_base::time;
use ringfort_observe::timeline::changes::{self, ActionEffects, Impact};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::resource::{Resource, ResourceKind};

/// How long a changed setting, such as a TTL or a paused sink, may take to cause a problem.
pub const SETTING_EFFECT_DELAY_MS: u64 = 3_600_000;
/// The longest time from a change to the start of a problem for the two to be linked, if that start
/// is known only roughly. Some changes with a delayed effect use `SETTING_EFFECT_DELAY_MS` instead.
const INEXACT_ONSET_WINDOW_MS: u64 = 20_000;
/// How long a change may take to reach all machines and to show in the sampled request counts.
const PROPAGATION_DELAY_MS: u64 = 5_000;
/// A change that is not linked to the problem is listed only if it was made at most this long
/// before the problem began.
const UNLINKED_CHANGE_WINDOW_MS: u64 = 30_000;
const SUSPECTS_SHOWN_MAX: usize = 3;

/// The descriptions of the changes that may have caused a problem.
#[derive(Debug, Default)]
pub struct Suspects {
    /// The changes that are linked to the problem, newest first.
    pub linked_changes: Vec<String>,
    /// The resources altered by `linked_changes`.
    pub changed_resources: BTreeSet<Resource>,
    /// Changes made shortly before the problem began, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// How precisely the start of a problem is known.
#[derive(Clone, Copy)]
pub enum OnsetPrecision {
    /// Calls succeeded until the moment when the problem began.
    Exact,
    /// A request rate became abnormal, which shows only roughly when the problem began.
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
    /// Selects the suspects from `history`, which is sorted newest first. The problem began within
    /// `onset_range_ms`. `alarm_code` is the code of the problem's alarm, if any.
    pub fn select_from(
        history: &[SuspectChange],
        affected_resources: &[Resource],
        alarm_code: Option<Code>,
        (onset_range_ms, precision): (&RangeInclusive<u64>, OnsetPrecision),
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
            let Some(at_ms) = time::parse_rfc3339(at).filter(|at_ms| at_ms <= onset_range_ms.end())
            else {
                continue;
            };
            let lead_time_ms = onset_range_ms.start().saturating_sub(at_ms);
            let lead_time_max_ms = match precision {
                // A changed TTL has no visible effect until values expire.
                _ if facts.action == Some(AuditAction::ChangeTtl) => SETTING_EFFECT_DELAY_MS,
                // Pausing a scheduled task also has a delayed effect. The task stops refreshing its
                // values, but they stay readable until their TTL expires.
                _ if is_unresumed_task_pause(history, at, facts) => SETTING_EFFECT_DELAY_MS,
                OnsetPrecision::AlarmTimeOnly if effects.impact == Impact::Delayed => {
                    SETTING_EFFECT_DELAY_MS
                }
                OnsetPrecision::AlarmTimeOnly | OnsetPrecision::Approximate => {
                    INEXACT_ONSET_WINDOW_MS
                }
                OnsetPrecision::Exact => PROPAGATION_DELAY_MS,
            };

            if lead_time_ms <= lead_time_max_ms
                && let Some(resource) =
                    changes::find_implicated_resource(facts, affected_resources, alarm_code)
            {
                let timing = if lead_time_ms > 0 {
                    "after"
                } else {
                    "at about the time of"
                };
                let subject = if resource == Resource::OUTGOING_CALL_SETTINGS {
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
            } else if lead_time_ms <= UNLINKED_CHANGE_WINDOW_MS
                && at_ms < onset_range_ms.start().midpoint(*onset_range_ms.end())
            {
                suspects.shortly_before.push(format!("{at}: {text}"));
            }
        }

        // Show the unlinked changes only if there is no linked change.
        if suspects.linked_changes.is_empty() {
            suspects.shortly_before.truncate(SUSPECTS_SHOWN_MAX);
        } else {
            suspects.shortly_before.clear();
        }
        suspects
    }
}

/// Whether the change made at `changed_at` paused only tasks, and no later change has resumed them.
fn is_unresumed_task_pause(
    history: &[SuspectChange],
    changed_at: &str,
    facts: &EventFacts,
) -> bool {
    let resumes_tasks = |later_change: &SuspectChange| {
        later_change.facts.action == Some(AuditAction::Resume)
            && later_change.facts.resources == facts.resources
    };
    facts.action == Some(AuditAction::Pause)
        && facts
            .resources
            .iter()
            .all(|resource| resource.kind == ResourceKind::Task)
        && !history
            .iter()
            .take_while(|later_change| later_change.at.as_str() > changed_at)
            .any(resumes_tasks)
}
