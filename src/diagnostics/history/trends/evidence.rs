//! Adds evidence to each cause (a group of related symptoms): the errors of its components, and the
//! changes that were made when the symptoms began. A cause's lead is its root symptom.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::advice;
use super::view::{Impact, LastingChange, OutcomesView, SeriesView};
use crate::timeline::EntryView;
use crate::timeline::suspects::{DEFINITION_EFFECT_DELAY_MS, Onset, SuspectChange, Suspects};
use ringfort_base::{sort, time};
use ringfort_observe::outcomes::causes::Cause;
use ringfort_observe::outcomes::dependencies::{Dependencies, Obstacle};
use ringfort_observe::outcomes::faults::{FAILS, SLOWED};
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::traffic::{Period, Traffic};
use ringfort_observe::outcomes::trends::Trend;
use ringfort_observe::outcomes::{
    DELETES, EXPORT, HANDLER, JOB_PUTS, JOB_REPORTS, JOB_TAKES, JOB_TRIES, Measure, NEW_JOBS, OK,
    SERVER, Series, WAITING, WRITES,
};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerName, Resource, ResourceKind};

/// The maximum number of lasting changes to report. [`OutcomesView::series`] still lists every
/// series.
const FINDINGS_MAX: usize = 20;
/// The maximum number of effects listed for a change, and also of concurrent trends.
const RELATED_TRENDS_MAX: usize = 8;
const OTHER_SERIES_MAX: usize = 3;
const ERRORS_MAX: usize = 3;
/// An error of the app's process counts as evidence only if it occurred at least this often.
const PROCESS_ERRORS_MIN: u64 = 3;
/// Writes are suspected as a cause only if their caller wrote nothing for this long before.
const IDLE_BEFORE_WRITES_S: u64 = 60;
/// If client errors exceed this share of all requests, they count as a failure of the site.
/// Removing a fleet's key has this effect, for example.
const WIDESPREAD_SHARE: f64 = 0.2;
const MINUTE_S: u64 = 60;

/// The observations of the whole site, from which the evidence is drawn.
pub(super) struct SiteEvidence<'s> {
    pub(super) view: &'s OutcomesView,
    pub(super) traffic: &'s Traffic,
    pub(super) dependencies: &'s Dependencies,
    pub(super) now_ms: u64,
}

impl SiteEvidence<'_> {
    /// Turns causes into lasting changes with their evidence, the worst impact first. `entries` is
    /// the timeline, oldest first.
    pub(super) fn explain(
        &self,
        mut causes: Vec<Cause>,
        entries: Vec<EntryView>,
    ) -> Vec<LastingChange> {
        causes.retain_mut(|cause| {
            let is_real = |trend: &Trend| !is_caused_by_lost_machine(trend, &entries, self.now_ms);
            cause.related.retain(is_real);
            if !is_real(&cause.lead) && cause.effects.is_empty() && !cause.related.is_empty() {
                cause.lead = cause.related.remove(0);
            }
            is_real(&cause.lead) || !cause.effects.is_empty()
        });

        let changes = Vec::from_iter(
            entries
                .into_iter()
                .rev()
                .filter_map(|it| SuspectChange::new(it.at, it.text, it.facts?)),
        );

        // One change that breaks several components is one finding.
        let mut merged: Vec<(Cause, Suspects)> = Vec::new();
        for mut cause in causes.into_iter().take(FINDINGS_MAX) {
            let mut suspects = self.suspects(&cause, &changes);
            // A new version of the app may read an optional key that is missing, and then fail for
            // another reason. So the first effect becomes the lead, in place of the miss.
            let may_be_routine = cause.lead.change == FAILS && !cause.lead.series.is_failure();
            if may_be_routine
                && suspects.changed_resources.contains(&Resource::APP)
                && !cause.effects.is_empty()
            {
                let miss = std::mem::replace(&mut cause.lead, cause.effects.remove(0));
                cause.related.push(miss);
                suspects = self.suspects(&cause, &changes);
            }

            let is_same_change = |(other, other_suspects): &&mut (Cause, Suspects)| {
                !other_suspects.changed_resources.is_empty()
                    && other_suspects.changed_resources == suspects.changed_resources
                    && other.lead.began_with(&cause.lead)
            };
            match merged.iter_mut().find(is_same_change) {
                Some((existing_cause, _)) => existing_cause.absorb(cause),
                None => merged.push((cause, suspects)),
            }
        }

        let mut findings = Vec::from_iter(
            merged
                .into_iter()
                .map(|(cause, suspects)| self.describe(&cause, suspects)),
        );
        sort::by_key(&mut findings, |change| {
            (
                std::cmp::Reverse(change.impact),
                change.series.is_client_error(),
            )
        });

        // A timeline entry that explains one change is not listed again as a coincidence beside the
        // other changes.
        let linked = Vec::from_iter(findings.iter().flat_map(|change| change.linked.clone()));
        for change in &mut findings {
            change
                .shortly_before
                .retain(|nearby| !linked.iter().any(|line| line.ends_with(nearby)));
        }
        findings
    }

    /// Converts an age to a wall-clock time in milliseconds.
    fn time_ms(&self, age_s: u64) -> u64 {
        self.now_ms.saturating_sub(age_s * 1000)
    }

    /// Selects the changes that may explain `cause`.
    fn suspects(&self, cause: &Cause, changes: &[SuspectChange]) -> Suspects {
        let lead = &cause.lead;
        if lead.series.is_outage() {
            return Suspects::default();
        }

        let ages_s = onset_ages_s(lead);
        let began_ms = self.time_ms(*ages_s.end())..=self.time_ms(*ages_s.start());
        let onset = if lead.is_fault() {
            Onset::Exact
        } else {
            Onset::Approximate
        };
        let code = ["unauthorized", "forbidden"]
            .contains(&lead.series.result.as_str())
            .then_some(Code::AccessRefused);

        // The app's rights come from its manifest, and not from a token.
        let mut resources = cause.suspects(self.dependencies);
        if code.is_some() && lead.series.is_nested() {
            resources.extend([Resource::APP]);
        }
        let code = if lead.series.is_nested() { None } else { code };

        // A document's content never makes Ringfort refuse a request. The last write before the
        // refusals is merely the last one that succeeded.
        let is_refused_by_document =
            lead.series.kind == "document" && lead.series.is_request() && lead.series.is_refusal();
        let is_harmless = |change: &&SuspectChange| {
            is_refused_by_document && change.facts.action == Some(AuditAction::WriteData)
        };
        let changes = Vec::from_iter(
            changes
                .iter()
                .filter(|change| !is_harmless(change))
                .cloned(),
        );

        let mut suspects = Suspects::of(&changes, &resources, code, (&began_ms, onset));
        if suspects.linked.is_empty() && code.is_none() {
            self.add_isolated_writes(cause, &resources, &mut suspects);
        }
        if suspects.linked.is_empty() && lead.series.is_miss() {
            self.add_changed_task(lead, &resources, &changes, &mut suspects);
        }

        // If an export or a server has failed since its first call, the suspected changes created
        // it and did not break it.
        if lead.is_fault() && [EXPORT, SERVER].contains(&lead.series.kind.as_str()) {
            let periods = self
                .traffic
                .periods(&|it| it.kind == lead.series.kind && it.object == lead.series.object);
            let has_worked = |it: &Period| it.began_s() > lead.age_s && it.calls > 0.0;
            if !periods.iter().any(has_worked) {
                suspects.shortly_before.clear();
                suspects.changed_resources.clear();
                if periods.iter().sum::<Period>().failed_share() < 0.95 {
                    suspects.linked.clear();
                }
            }
        }
        suspects
    }

    /// Adds a change to a task's definition as a suspect for missing keys. Keys that a task
    /// rewrites expire one TTL after the task has changed, so this searches further back than for
    /// other changes. The change is evidence only if the writes to the bucket stopped at the same
    /// time.
    fn add_changed_task(
        &self,
        misses: &Trend,
        resources: &[Resource],
        changes: &[SuspectChange],
        suspects: &mut Suspects,
    ) {
        let is_write = |it: &Series| it.activity == WRITES && it.result == OK;
        let writes = self
            .traffic
            .periods(&|it| is_write(it) && it.component() == misses.series.component());

        for SuspectChange {
            at, text, facts, ..
        } in changes.iter().filter(|it| it.effects.alters_existing())
        {
            let task = facts
                .resources
                .iter()
                .find(|it| it.kind == ResourceKind::Task && resources.contains(it));
            let age_s =
                time::parse_rfc3339(at).map(|at_ms| self.now_ms.saturating_sub(at_ms) / 1000);
            let Some((task, age_s)) = task.zip(age_s) else {
                continue;
            };

            let is_within_window =
                (misses.age_s..=misses.age_s + DEFINITION_EFFECT_DELAY_MS / 1000).contains(&age_s);
            if is_within_window && has_ended_at(&writes, age_s, misses.age_s) {
                suspects.linked.push(format!(
                    "The writes to this bucket stopped with a change of {task}, at {at}: {text}"
                ));
                suspects.changed_resources.insert(task.clone());
                suspects.shortly_before.clear();
                return;
            }
        }
    }

    /// Suspects writes that occurred only when the symptom began. Such writes are found in the
    /// series, because the timeline does not record the writes of programs.
    fn add_isolated_writes(&self, cause: &Cause, resources: &[Resource], suspects: &mut Suspects) {
        let ages_s = onset_ages_s(&cause.lead);
        let is_candidate = |series: &&Series| {
            [WRITES, DELETES, "uploads"].contains(&series.activity.as_str())
                && series.result == OK
                && CallerName(&series.token).resource().kind == ResourceKind::Token
                && cause.symptoms().all(|trend| trend.series != **series)
        };

        for series in self.traffic.series().filter(is_candidate) {
            let Some(bucket) = series.component().filter(|it| resources.contains(it)) else {
                continue;
            };
            let mut periods = self.traffic.periods(&|it| it == series);
            periods.retain(|it| it.calls > 0.0 && it.age_s <= ages_s.end() + IDLE_BEFORE_WRITES_S);

            if let Some(first_period) = periods.last()
                && periods.iter().all(|period| ages_s.contains(&period.age_s))
            {
                let writes = series.lowercase_subject();
                let count: f64 = periods.iter().map(|it| it.calls).sum();
                let at = time::rfc3339(self.time_ms(first_period.began_s()) / 1000 * 1000);

                if may_cause(series, &cause.lead.series) {
                    suspects.linked.push(format!(
                        "It began with {writes}: {count:.0} at about {at}, and none since."
                    ));
                    suspects.changed_resources.insert(bucket);
                } else {
                    suspects
                        .shortly_before
                        .push(format!("About {at}: {writes}: {count:.0}"));
                }
            }
        }
    }

    fn describe(
        &self,
        cause: &Cause,
        Suspects {
            linked,
            changed_resources: changed,
            shortly_before,
        }: Suspects,
    ) -> LastingChange {
        let lead = &cause.lead;
        let texts = |trends: &[Trend]| {
            trends
                .iter()
                .take(RELATED_TRENDS_MAX)
                .map(|trend| trend.text.clone())
                .collect()
        };
        let is_server_change = lead.series.kind == SERVER
            && changed
                .iter()
                .all(|it| it.kind != ResourceKind::Document && *it != Resource::CALL_SETTINGS);
        let changed = Vec::from_iter(changed.iter().map(ToString::to_string)).join(" and of ");

        // A task or a timer has no series of its own, so add the users of each export that fails or
        // is slow.
        let faults = Vec::from_iter(cause.symptoms().filter(|it| it.is_fault()));
        let symptoms = [lead]
            .into_iter()
            .chain(&cause.effects)
            .chain(faults.iter().copied());
        let mut affected = BTreeSet::from_iter(symptoms.filter_map(|it| it.series.component()));
        for export in faults
            .iter()
            .filter(|it| it.series.kind == EXPORT)
            .filter_map(|it| it.series.component())
        {
            affected.extend(self.dependencies.users_of(&export).cloned());
        }

        let errors = self.view.errors.iter().filter(|error| {
            // Every fault within the app lists the app as affected, so a single death of its
            // process is no evidence for that fault.
            let is_isolated_crash =
                error.resources.first() == Some(&Resource::APP) && error.count < PROCESS_ERRORS_MIN;
            cause.is_fault()
                && !is_isolated_crash
                && error.age_s <= lead.age_s
                && error
                    .resources
                    .first()
                    .is_some_and(|it| affected.contains(it))
        });
        let errors = errors
            .take(ERRORS_MAX)
            .map(|error| error.reason.clone())
            .collect();

        let to_do = if changed.is_empty() || is_server_change {
            advice::for_trend(lead, &self.view.series)
        } else if cause.is_fault() {
            "Check that change, and undo it if it was a mistake."
        } else {
            "Check whether that change was meant to have this effect."
        };
        let trigger_sentence = if changed.is_empty() {
            changed
        } else {
            format!("This follows a change of {changed}.")
        };
        let trigger = format!(
            "{} {trigger_sentence}",
            advice::explain_result(&lead.series)
        )
        .trim()
        .to_owned();

        let change = LastingChange {
            series: lead.series.clone(),
            change: lead.change.to_owned(),
            text: lead.text.clone(),
            resources: lead.resources.clone(),
            since: time::rfc3339(self.time_ms(lead.age_s) / 1000 * 1000),
            beside: texts(&cause.related),
            meanwhile: self.describe_other_series(cause),
            to_do: to_do.to_owned(),
            linked,
            shortly_before,
            impact: cause
                .symptoms()
                .map(|it| impact(it, self.traffic))
                .max()
                .unwrap_or_default(),
            trigger,
            effects: texts(&cause.effects),
            affected: affected.into_iter().collect(),
            errors,
        };

        match self.obstacle(cause) {
            Some(Obstacle { text, to_do, .. }) => LastingChange {
                trigger: text,
                to_do,
                impact: change.impact.max(Impact::WorkSlow),
                meanwhile: Vec::new(),
                shortly_before: Vec::new(),
                ..change
            },
            None => change,
        }
    }

    /// Returns the obstacle that explains why work has fallen off or piles up. An obstacle does not
    /// explain work that runs and fails.
    fn obstacle(&self, cause: &Cause) -> Option<Obstacle> {
        let Trend { series, change, .. } = &cause.lead;
        let is_stalled = ["fell", "stopped"].contains(change)
            && ![JOB_PUTS, NEW_JOBS].contains(&series.activity.as_str());
        let piles_up = ["delayed", WAITING, "group_full"].contains(&series.result.as_str());

        if !is_stalled && !piles_up {
            return None;
        }

        let component = series.component()?;
        let known_obstacle = self
            .dependencies
            .obstacles
            .iter()
            .find(|it| it.resource == component)
            .cloned();
        known_obstacle.or_else(|| self.hung_workers(component))
    }

    /// Detects workers that hang in a job. If they send reports, but finish no attempt and take no
    /// other job, they can only be extending their leases.
    fn hung_workers(&self, queue: Resource) -> Option<Obstacle> {
        let has_recent = |select: &dyn Fn(&Series) -> bool| {
            self.traffic
                .total(
                    &|series| {
                        series.kind == "queue" && series.object == queue.name && select(series)
                    },
                    MINUTE_S,
                )
                .calls
                > 0.0
        };
        let only_extends =
            has_recent(&|series| series.activity == JOB_REPORTS && series.result == OK)
                && !has_recent(&|series| {
                    series.activity == JOB_TRIES
                        || (series.activity == JOB_TAKES && series.result == OK)
                });

        only_extends.then(|| Obstacle {
            resource: queue,
            text: "A worker holds a job and keeps extending its lease, and has finished none in the last minute."
                .to_owned(),
            to_do: "Find out what that job waits for. The option `--timeout` of `ringfort queue work` ends a command \
                that hangs."
                .to_owned(),
        })
    }

    /// Describes the busiest other series of the object that the root symptom is about. Returns
    /// nothing for a fault, whose text already states the share of affected calls.
    fn describe_other_series(&self, cause: &Cause) -> Vec<String> {
        let object = &cause.lead.series.object;
        if cause.lead.is_fault() || object.is_empty() {
            return Vec::new();
        }

        let mut others = Vec::from_iter(
            self.view
                .series
                .iter()
                .filter(|view| view.last_minute > 0.0),
        );
        others.retain(|view| {
            view.series.object == *object
                && cause.symptoms().all(|trend| trend.series != view.series)
        });
        sort::by(&mut others, |one, other| {
            other.last_minute.total_cmp(&one.last_minute)
        });
        let describe = |view: &&SeriesView| {
            let period = if view.series.measure == Measure::Count {
                ""
            } else {
                " on average in the last minute"
            };
            format!("{}: {}{period}", view.text, view.describe(view.last_minute))
        };
        others.iter().take(OTHER_SERIES_MAX).map(describe).collect()
    }
}

/// Whether writes can be evidence for a symptom in their bucket, although the written keys are
/// unknown. Uploads cannot: an upload may have added a file that nobody reads, and the timeline
/// already records uploads that replace a fleet's file.
fn may_cause(writes: &Series, symptom: &Series) -> bool {
    let is_refused = symptom.is_request() && symptom.kind == "bucket" && symptom.is_refusal();
    writes.activity != "uploads" && !is_refused
}

/// Whether `periods` have calls shortly before a change, and none from the change until the later
/// onset of a symptom. `change_age_s` and `onset_age_s` count seconds before now.
fn has_ended_at(periods: &[Period], change_age_s: u64, onset_age_s: u64) -> bool {
    let last_before_onset = periods
        .iter()
        .find(|period| period.calls > 0.0 && period.age_s >= onset_age_s);
    // The keys expired `change_age_s - onset_age_s` after the change, so the task must have
    // rewritten them at least that often.
    last_before_onset.is_some_and(|period| {
        period.began_s() >= change_age_s
            && period.age_s <= change_age_s + (change_age_s - onset_age_s).max(MINUTE_S)
    })
}

/// Returns the range of ages at which a trend may have begun.
fn onset_ages_s(trend: &Trend) -> RangeInclusive<u64> {
    // A fault began within its first time slot of the history. A slot covers more than one step
    // only once it is about half an hour old.
    let slot_s = if trend.is_fault() && trend.age_s <= 25 * 60 {
        STEP_S
    } else {
        trend.uncertainty_s.min(3600)
    };
    trend.age_s.saturating_sub(slot_s)..=trend.age_s + trend.uncertainty_s
}

fn impact(trend: &Trend, traffic: &Traffic) -> Impact {
    // A large site always has some misconfigured device, which must not hide a real outage.
    let calls = |select: &dyn Fn(&Series) -> bool| traffic.total(select, MINUTE_S).calls;
    let is_widespread = || {
        calls(&|it| it.is_client_error() && it.is_failure())
            > WIDESPREAD_SHARE * calls(&Series::is_request)
    };
    let is_caused_by_client =
        || trend.series.is_operator_error() || (trend.series.is_client_error() && !is_widespread());
    if trend.change == FAILS && is_caused_by_client() {
        return Impact::ClientRefused;
    }

    // If each device has its own token, only the series of the app's HTTP handler has enough calls
    // to show a fault.
    let is_handler = trend.series.kind == EXPORT && trend.series.object == HANDLER;
    match (trend.change, trend.series.is_request() || is_handler) {
        (FAILS, true) => Impact::RequestsFail,
        (SLOWED, true) => Impact::RequestsSlow,
        (FAILS, false) => Impact::WorkFails,
        (SLOWED, false) => Impact::WorkSlow,
        _ => Impact::Changed,
    }
}

/// Whether a rise coincides with the loss of a machine. The lost machine's clients move to the
/// other machines while its own history is missing, so the total only appears to rise.
fn is_caused_by_lost_machine(trend: &Trend, entries: &[EntryView], now_ms: u64) -> bool {
    let since_ms = now_ms.saturating_sub(trend.age_s * 1000);
    let losses = entries.iter().filter(|entry| {
        matches!(
            entry.kind.as_str(),
            "member_down" | "member_gone" | "member_leaving" | "member_drained"
        )
    });
    let mut times = losses.filter_map(|entry| time::parse_rfc3339(&entry.at));
    trend.change == "rose"
        && trend.series.result != WAITING
        && times.any(|at_ms| at_ms.abs_diff(since_ms) <= (trend.uncertainty_s + 60) * 1000)
}

#[cfg(test)]
mod tests {
    use super::{DELETES, Measure, OK, Period, Series, WRITES, has_ended_at, may_cause};

    #[test]
    fn a_change_of_a_task_explains_missing_keys_only_if_the_writes_ended_with_it() {
        let has_ended_with_writes_at = |ages_s: &[u64]| {
            let period = |age_s: &u64| {
                let mut period = Period::default();
                (period.age_s, period.span_s, period.calls) = (*age_s, 10, 1.0);
                period
            };
            has_ended_at(&Vec::from_iter(ages_s.iter().map(period)), 220, 160)
        };

        assert!(has_ended_with_writes_at(&[220, 240]));
        assert!(
            has_ended_with_writes_at(&[20, 230]),
            "the new schedule has run since the onset"
        );
        assert!(
            !has_ended_with_writes_at(&[180, 200, 220]),
            "the writes went on"
        );
        assert!(
            !has_ended_with_writes_at(&[900]),
            "the writes had ended long before"
        );
        assert!(!has_ended_with_writes_at(&[]));
    }

    #[test]
    fn neither_a_new_file_nor_a_write_is_blamed_for_refused_requests() {
        let series = |activity, result| Series {
            token: "t".to_owned(),
            ..Series::new(activity, ("bucket", "b"), result, Measure::Count)
        };

        assert!(!may_cause(
            &series("uploads", OK),
            &series("downloads", "unfinished")
        ));
        assert!(!may_cause(
            &series(WRITES, OK),
            &series("reads", "range_not_satisfiable")
        ));
        assert!(may_cause(
            &series(DELETES, OK),
            &series("reads", "no_such_key")
        ));
    }
}
