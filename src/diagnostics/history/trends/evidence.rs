//! Adds evidence to each cause (a group of related symptoms, such as failing or slow requests): the
//! errors of the affected components, and the changes to configuration or data that were made when
//! the symptoms began. A cause's `lead` is its root symptom. A finding is a cause with its
//! evidence, reported as a [`LastingChange`].

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::advice;
use super::view::{Impact, LastingChange, OutcomesView, SeriesView};
use crate::timeline::EntryView;
use crate::timeline::suspects::{DEFINITION_EFFECT_DELAY_MS, Onset, SuspectChange, Suspects};
use ringfort_base::{sort, time};
use ringfort_observe::outcomes::causes::SymptomGroup;
use ringfort_observe::outcomes::dependencies::{BlockingCondition, Dependencies};
use ringfort_observe::outcomes::faults::{FAILS, SLOWED};
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::traffic::{Period, Traffic};
use ringfort_observe::outcomes::trends::Trend;
use ringfort_observe::outcomes::{
    DELETES, HTTP_HANDLER_EXPORT, JOB_ATTEMPTS, JOB_PUTS, JOB_REPORTS, JOB_TAKES, Measure,
    NEW_JOBS, OK, Series, SeriesKind, WAITING, WRITES,
};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerName, Resource, ResourceKind};

/// The maximum number of lasting changes to report. [`OutcomesView::series`] still lists every
/// series.
const FINDINGS_MAX: usize = 20;
/// The maximum length of each of a finding's two lists of other trends: its effects, and the trends
/// that began at about the same time.
const RELATED_TRENDS_MAX: usize = 8;
const OTHER_SERIES_MAX: usize = 3;
const ERRORS_MAX: usize = 3;
/// An error of the app's process counts as evidence only if it occurred at least this often.
const PROCESS_ERRORS_MIN: u64 = 3;
/// Writes are suspected as a cause only if the same client had written nothing to the bucket during
/// this period before the symptom began.
const IDLE_BEFORE_WRITES_S: u64 = 60;
/// If client errors exceed this share of all requests, they count as a failure of the whole
/// cluster. This happens, for example, when the key that a fleet of devices signs in with is
/// removed.
const WIDESPREAD_ERROR_SHARE: f64 = 0.2;
const MINUTE_S: u64 = 60;

/// The observations of the whole site (this cluster), from which the evidence is drawn.
pub(super) struct SiteEvidence<'s> {
    pub(super) view: &'s OutcomesView,
    pub(super) traffic: &'s Traffic,
    pub(super) dependencies: &'s Dependencies,
    pub(super) now_ms: u64,
}

impl SiteEvidence<'_> {
    /// Turns causes into findings, the worst impact first. `entries` is the cluster's timeline of
    /// events, oldest first.
    pub(super) fn explain(
        &self,
        mut causes: Vec<SymptomGroup>,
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

        // Merge causes that have the same suspects, so that one change which breaks several
        // components gives one finding.
        let mut merged: Vec<(SymptomGroup, Suspects)> = Vec::new();
        for mut cause in causes.into_iter().take(FINDINGS_MAX) {
            let mut suspects = self.suspects(&cause, &changes);
            // A "not found" result is weak evidence after the app has changed: the new version may
            // read an optional key that is missing, and then fail for an unrelated reason. So the
            // first effect replaces the "not found" symptom as the lead.
            let may_be_harmless_miss =
                cause.lead.change == FAILS && !cause.lead.series.is_failure();
            if may_be_harmless_miss
                && suspects.changed_resources.contains(&Resource::APP)
                && !cause.effects.is_empty()
            {
                let miss = std::mem::replace(&mut cause.lead, cause.effects.remove(0));
                cause.related.push(miss);
                suspects = self.suspects(&cause, &changes);
            }

            let is_same_change = |(other, other_suspects): &&mut (SymptomGroup, Suspects)| {
                !other_suspects.changed_resources.is_empty()
                    && other_suspects.changed_resources == suspects.changed_resources
                    && other.lead.began_with(&cause.lead)
            };
            match merged.iter_mut().find(is_same_change) {
                Some((existing_cause, _)) => existing_cause.add_as_related(cause),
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

        // A timeline entry that is linked to one finding is not listed again as a coincidence under
        // the other findings.
        let linked_entries =
            Vec::from_iter(findings.iter().flat_map(|change| change.linked.clone()));
        for change in &mut findings {
            change
                .shortly_before
                .retain(|nearby| !linked_entries.iter().any(|line| line.ends_with(nearby)));
        }
        findings
    }

    /// Converts an age to a wall-clock time in milliseconds.
    fn time_ms(&self, age_s: u64) -> u64 {
        self.now_ms.saturating_sub(age_s * 1000)
    }

    /// Selects the entries of `changes` that may explain `cause`.
    fn suspects(&self, cause: &SymptomGroup, changes: &[SuspectChange]) -> Suspects {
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
        let alarm_code = ["unauthorized", "forbidden"]
            .contains(&lead.series.result.as_str())
            .then_some(Code::AccessRefused);

        // The app's own ("nested") requests get their permissions from its manifest, not from a
        // token. So if they are refused, suspect a change to the app.
        let mut resources = cause.suspected_resources(self.dependencies);
        if alarm_code.is_some() && lead.series.is_sent_by_app() {
            resources.extend([Resource::APP]);
        }
        let alarm_code = if lead.series.is_sent_by_app() {
            None
        } else {
            alarm_code
        };

        // A write to a document is no suspect when requests for that document are refused, because
        // the content never causes a refusal. That write was merely the last one to succeed.
        let is_refused_by_document = lead.series.kind == SeriesKind::Document
            && lead.series.is_client_request()
            && lead.series.is_error_code();
        let is_harmless = |change: &&SuspectChange| {
            is_refused_by_document && change.facts.action == Some(AuditAction::WriteData)
        };
        let changes = Vec::from_iter(
            changes
                .iter()
                .filter(|change| !is_harmless(change))
                .cloned(),
        );

        let mut suspects =
            Suspects::select_from(&changes, &resources, alarm_code, (&began_ms, onset));
        if suspects.linked_changes.is_empty() && alarm_code.is_none() {
            self.add_isolated_writes(cause, &resources, &mut suspects);
        }
        if suspects.linked_changes.is_empty() && lead.series.is_miss() {
            self.add_changed_task(lead, &resources, &changes, &mut suspects);
        }

        // If calls to an export (a function of the app) or to an external server have never worked,
        // the suspected changes created it and did not break it.
        if lead.is_fault() && lead.series.kind.belongs_to_app() {
            let periods = self
                .traffic
                .periods(&|it| it.kind == lead.series.kind && it.object == lead.series.object);
            let has_worked = |it: &Period| it.start_age_s() > lead.age_s && it.calls > 0.0;
            if !periods.iter().any(has_worked) {
                suspects.shortly_before.clear();
                suspects.changed_resources.clear();
                if periods.iter().sum::<Period>().failed_share() < 0.95 {
                    suspects.linked_changes.clear();
                }
            }
        }
        suspects
    }

    /// Adds a change to a task's definition as a suspect for missing keys. If a task stops
    /// rewriting its keys, they expire only one TTL later, so this searches further back than for
    /// other changes. The change counts as evidence only if the writes to the bucket stopped at the
    /// same time.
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
            if is_within_window && have_calls_stopped_at_change(&writes, age_s, misses.age_s) {
                suspects.linked_changes.push(format!(
                    "The writes to this bucket stopped with a change of {task}, at {at}: {text}"
                ));
                suspects.changed_resources.insert(task.clone());
                suspects.shortly_before.clear();
                return;
            }
        }
    }

    /// Adds a burst of writes as a suspect if it occurred only when the symptom began. Such writes
    /// must be found in the request counts, because the timeline does not record writes by client
    /// programs.
    fn add_isolated_writes(
        &self,
        cause: &SymptomGroup,
        resources: &[Resource],
        suspects: &mut Suspects,
    ) {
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
                let at = time::rfc3339(self.time_ms(first_period.start_age_s()) / 1000 * 1000);

                if may_cause(series, &cause.lead.series) {
                    suspects.linked_changes.push(format!(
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
        cause: &SymptomGroup,
        Suspects {
            linked_changes,
            changed_resources,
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
        let is_server_change = lead.series.kind == SeriesKind::Server
            && changed_resources
                .iter()
                .all(|it| it.kind != ResourceKind::Document && *it != Resource::CALL_SETTINGS);
        let changed_names =
            Vec::from_iter(changed_resources.iter().map(ToString::to_string)).join(" and of ");

        // Tasks and timers have no series of their own, so they never appear as symptoms. Count
        // them as affected if they use an export that fails or is slow.
        let faults = Vec::from_iter(cause.symptoms().filter(|it| it.is_fault()));
        let symptoms = [lead]
            .into_iter()
            .chain(&cause.effects)
            .chain(faults.iter().copied());
        let mut affected = BTreeSet::from_iter(symptoms.filter_map(|it| it.series.component()));
        for export in faults
            .iter()
            .filter(|it| it.series.kind == SeriesKind::Export)
            .filter_map(|it| it.series.component())
        {
            affected.extend(self.dependencies.users_of(&export).cloned());
        }

        let errors = self.view.errors.iter().filter(|error| {
            // Every fault in the app's code lists the app as affected, so every crash of the app's
            // process would match. Ignore rare crashes, which are probably unrelated.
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

        let next_step = if changed_names.is_empty() || is_server_change {
            advice::for_trend(lead, &self.view.series)
        } else if cause.is_fault() {
            "Check that change, and undo it if it was a mistake."
        } else {
            "Check whether that change was meant to have this effect."
        };
        let trigger_sentence = if changed_names.is_empty() {
            changed_names
        } else {
            format!("This follows a change of {changed_names}.")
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
            to_do: next_step.to_owned(),
            linked: linked_changes,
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
            Some(BlockingCondition { text, to_do, .. }) => LastingChange {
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

    /// Returns the obstacle (a condition that blocks work without causing errors, such as a hung
    /// worker) that explains why throughput has fallen or work piles up. Returns `None` for work
    /// that runs and fails.
    fn obstacle(&self, cause: &SymptomGroup) -> Option<BlockingCondition> {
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

    /// Detects queue workers that hang in a job. If workers send job reports, but finish no attempt
    /// and take no other job, those reports can only be lease extensions.
    fn hung_workers(&self, queue: Resource) -> Option<BlockingCondition> {
        let has_recent_calls = |select: &dyn Fn(&Series) -> bool| {
            self.traffic
                .total(
                    &|series| {
                        series.kind == SeriesKind::Queue
                            && series.object == queue.name
                            && select(series)
                    },
                    MINUTE_S,
                )
                .calls
                > 0.0
        };
        let only_extends_leases =
            has_recent_calls(&|series| series.activity == JOB_REPORTS && series.result == OK)
                && !has_recent_calls(&|series| {
                    series.activity == JOB_ATTEMPTS
                        || (series.activity == JOB_TAKES && series.result == OK)
                });

        only_extends_leases.then(|| BlockingCondition {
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
    fn describe_other_series(&self, cause: &SymptomGroup) -> Vec<String> {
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

/// Whether `writes` may have caused `symptom` in the same bucket, given that the written keys are
/// unknown. Writes never explain refused requests. Uploads are excluded too: an upload may have
/// added a file that nobody reads, and the timeline already records uploads that replace a file
/// which devices download.
fn may_cause(writes: &Series, symptom: &Series) -> bool {
    let is_refused = symptom.is_client_request()
        && symptom.kind == SeriesKind::Bucket
        && symptom.is_error_code();
    writes.activity != "uploads" && !is_refused
}

/// Whether the calls in `periods` stopped at a change: there are calls shortly before it, and none
/// between it and the symptom's onset. `change_age_s` and `onset_age_s` count seconds before now.
fn have_calls_stopped_at_change(periods: &[Period], change_age_s: u64, onset_age_s: u64) -> bool {
    let last_before_onset = periods
        .iter()
        .find(|period| period.calls > 0.0 && period.age_s >= onset_age_s);
    // The keys expired `change_age_s - onset_age_s` after the change, so the task must have
    // rewritten them at least that often.
    last_before_onset.is_some_and(|period| {
        period.start_age_s() >= change_age_s
            && period.age_s <= change_age_s + (change_age_s - onset_age_s).max(MINUTE_S)
    })
}

/// Returns the range of ages at which a trend may have begun.
fn onset_ages_s(trend: &Trend) -> RangeInclusive<u64> {
    // A fault began within the first history slot that shows it. Recent slots are one step long;
    // only slots that are about half an hour old are merged into longer ones.
    let slot_s = if trend.is_fault() && trend.age_s <= 25 * 60 {
        STEP_S
    } else {
        trend.uncertainty_s.min(3600)
    };
    trend.age_s.saturating_sub(slot_s)..=trend.age_s + trend.uncertainty_s
}

fn impact(trend: &Trend, traffic: &Traffic) -> Impact {
    // Errors that clients cause rank low unless they are widespread. A large site always has some
    // misconfigured device, which must not outrank a real outage.
    let calls = |select: &dyn Fn(&Series) -> bool| traffic.total(select, MINUTE_S).calls;
    let is_widespread = || {
        calls(&|it| it.is_client_error() && it.is_failure())
            > WIDESPREAD_ERROR_SHARE * calls(&Series::is_client_request)
    };
    let is_caused_by_client =
        || trend.series.is_operator_error() || (trend.series.is_client_error() && !is_widespread());
    if trend.change == FAILS && is_caused_by_client() {
        return Impact::ClientRefused;
    }

    // Treat the app's HTTP handler like requests. If each device has its own token, the requests
    // are split over many small series, and only the handler's series has enough calls to show a
    // fault.
    let is_handler =
        trend.series.kind == SeriesKind::Export && trend.series.object == HTTP_HANDLER_EXPORT;
    match (trend.change, trend.series.is_client_request() || is_handler) {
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
    use super::SeriesKind;
    use super::{
        DELETES, Measure, OK, Period, Series, WRITES, have_calls_stopped_at_change, may_cause,
    };

    #[test]
    fn a_change_of_a_task_explains_missing_keys_only_if_the_writes_ended_with_it() {
        let has_ended_with_writes_at = |ages_s: &[u64]| {
            let period = |age_s: &u64| {
                let mut period = Period::default();
                (period.age_s, period.span_s, period.calls) = (*age_s, 10, 1.0);
                period
            };
            have_calls_stopped_at_change(&Vec::from_iter(ages_s.iter().map(period)), 220, 160)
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
            ..Series::new(activity, (SeriesKind::Bucket, "b"), result, Measure::Count)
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
