//! Turns groups of related symptoms into findings ([`LastingChange`]), by adding evidence: the
//! errors of the affected components, and suspects.
//!
//! - A *symptom* is a `Trend`: a sustained shift in a metric series, such as a rise in failed
//!   requests. A symptom that is a failure or a slowdown is called a *fault*.
//! - A `SymptomGroup` holds the symptoms of one cause. Its `lead` is the root symptom, and its
//!   `effects` follow from the lead.
//! - A *suspect* is a change to configuration or data that was made when the symptoms began.
//! - The *app* is the customer's deployed code, and an *export* is one of its functions.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::advice;
use super::view::{Impact, LastingChange, OutcomesView, SeriesView};
use crate::timeline::EntryView;
use crate::timeline::suspects::{OnsetPrecision, SETTING_EFFECT_DELAY_MS, SuspectChange, Suspects};
use ringfort_base::{sort, time};
use ringfort_observe::outcomes::causes::SymptomGroup;
use ringfort_observe::outcomes::dependencies::{BlockingCondition, Dependencies};
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::traffic::{Period, Traffic};
use ringfort_observe::outcomes::trends::{ChangeKind, Trend};
use ringfort_observe::outcomes::{
    DELETES, HTTP_HANDLER_EXPORT, JOB_ATTEMPTS, JOB_PUTS, JOB_REPORTS, JOB_TAKES, Measure,
    NEW_JOBS, Series, SeriesKind, SeriesResult, WRITES,
};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerLabel, Resource, ResourceKind};

/// The maximum number of findings to report. [`OutcomesView::series`] still lists every series.
const FINDINGS_MAX: usize = 20;
/// A finding lists at most this many of its group's `effects`, and as many of its `related` trends.
const RELATED_TRENDS_MAX: usize = 8;
/// The maximum number of series that `describe_other_series` lists.
const OTHER_SERIES_MAX: usize = 3;
/// The maximum number of error messages in a finding.
const ERRORS_MAX: usize = 3;
/// A crash of the app's process counts as evidence only if it occurred at least this many times.
const CRASH_COUNT_MIN: u64 = 3;
/// A client's writes to a bucket are a suspect only if they began together with the symptom, after
/// a pause of at least this many seconds.
const IDLE_BEFORE_WRITES_S: u64 = 60;
/// If client errors exceed this share of all requests, they rank as high as failures of the
/// cluster. This happens, for example, if a whole group of devices loses its sign-in key.
const WIDESPREAD_ERROR_SHARE: f64 = 0.2;
const MINUTE_S: u64 = 60;

/// The cluster-wide data from which the evidence is drawn.
pub(super) struct ClusterEvidence<'s> {
    pub(super) view: &'s OutcomesView,
    pub(super) traffic: &'s Traffic,
    pub(super) dependencies: &'s Dependencies,
    pub(super) now_ms: u64,
}

impl ClusterEvidence<'_> {
    /// Turns symptom groups into findings, the worst impact first. `timeline` holds the cluster's
    /// events, oldest first.
    pub(super) fn build_findings(
        &self,
        mut groups: Vec<SymptomGroup>,
        timeline: Vec<EntryView>,
    ) -> Vec<LastingChange> {
        groups.retain_mut(|group| {
            let is_real = |trend: &Trend| !is_caused_by_lost_machine(trend, &timeline, self.now_ms);
            group.related.retain(is_real);
            if !is_real(&group.lead) && group.effects.is_empty() && !group.related.is_empty() {
                group.lead = group.related.remove(0);
            }
            is_real(&group.lead) || !group.effects.is_empty()
        });

        let changes = Vec::from_iter(
            timeline
                .into_iter()
                .rev()
                .filter_map(|entry| SuspectChange::new(entry.at, entry.text, entry.facts?)),
        );

        // Merge groups that have the same suspects. A change that breaks several components then
        // yields a single finding.
        let mut merged_groups: Vec<(SymptomGroup, Suspects)> = Vec::new();
        for mut group in groups.into_iter().take(FINDINGS_MAX) {
            let mut suspects = self.select_suspects(&group, &changes);
            // If the app has just changed, do not use "not found" results as the lead. The new
            // version may read an optional key that is absent, and fail for an unrelated reason.
            // The first effect becomes the lead instead.
            let may_be_harmless_miss =
                group.lead.change == ChangeKind::Fails && !group.lead.series.is_failure();
            if may_be_harmless_miss
                && suspects.changed_resources.contains(&Resource::APP)
                && !group.effects.is_empty()
            {
                let miss = std::mem::replace(&mut group.lead, group.effects.remove(0));
                group.related.push(miss);
                suspects = self.select_suspects(&group, &changes);
            }

            let has_same_suspects = |(other, other_suspects): &&mut (SymptomGroup, Suspects)| {
                !other_suspects.changed_resources.is_empty()
                    && other_suspects.changed_resources == suspects.changed_resources
                    && other.lead.has_similar_onset(&group.lead)
            };
            match merged_groups.iter_mut().find(has_same_suspects) {
                Some((existing_group, _)) => existing_group.add_as_related(group),
                None => merged_groups.push((group, suspects)),
            }
        }

        let mut findings = Vec::from_iter(
            merged_groups
                .into_iter()
                .map(|(group, suspects)| self.build_finding(&group, suspects)),
        );
        sort::by_key(&mut findings, |finding| {
            (
                std::cmp::Reverse(finding.impact),
                finding.series.is_client_error(),
            )
        });

        // `shortly_before` is for timeline entries that have no known link to a symptom. So remove
        // every entry that any finding lists in `linked`.
        let linked_entries =
            Vec::from_iter(findings.iter().flat_map(|finding| finding.linked.clone()));
        for finding in &mut findings {
            finding.shortly_before.retain(|nearby_entry| {
                !linked_entries
                    .iter()
                    .any(|linked_entry| linked_entry.ends_with(nearby_entry))
            });
        }
        findings
    }

    /// Converts an age (seconds before now) to a wall-clock time in milliseconds.
    fn age_to_wall_ms(&self, age_s: u64) -> u64 {
        self.now_ms.saturating_sub(age_s * 1000)
    }

    /// Selects the entries of `changes` that may explain `group`.
    fn select_suspects(&self, group: &SymptomGroup, changes: &[SuspectChange]) -> Suspects {
        let lead = &group.lead;
        if lead.series.result.is_outage() {
            return Suspects::default();
        }

        let onset_age_range_s = onset_ages_s(lead);
        let onset_range_ms = self.age_to_wall_ms(*onset_age_range_s.end())
            ..=self.age_to_wall_ms(*onset_age_range_s.start());
        let onset = if lead.is_fault() {
            OnsetPrecision::Exact
        } else {
            OnsetPrecision::Approximate
        };
        let alarm_code = lead
            .series
            .result
            .is_access_denied()
            .then_some(Code::AccessRefused);

        // Requests that the app itself sends get their permissions from its manifest, not from a
        // token. If they are refused, suspect a change to the app.
        let mut resources = group.suspected_resources(self.dependencies);
        if alarm_code.is_some() && lead.series.is_sent_by_app() {
            resources.extend([Resource::APP]);
        }
        let alarm_code = if lead.series.is_sent_by_app() {
            None
        } else {
            alarm_code
        };

        // Do not suspect a write to a document if requests for that document are refused. Its
        // content never causes a refusal, so the write was merely the last request to succeed.
        let is_refused_by_document = lead.series.kind == SeriesKind::Document
            && lead.series.is_client_request()
            && lead.series.is_error_code();
        let cannot_be_the_cause = |change: &&SuspectChange| {
            is_refused_by_document && change.facts.action == Some(AuditAction::WriteData)
        };
        let changes = Vec::from_iter(
            changes
                .iter()
                .filter(|change| !cannot_be_the_cause(change))
                .cloned(),
        );

        let mut suspects =
            Suspects::select_from(&changes, &resources, alarm_code, (&onset_range_ms, onset));
        if suspects.linked_changes.is_empty() && alarm_code.is_none() {
            self.add_write_burst(group, &resources, &mut suspects);
        }
        if suspects.linked_changes.is_empty() && lead.series.is_miss() {
            self.add_changed_task(lead, &resources, &changes, &mut suspects);
        }

        // If the export or external server had no calls before the fault, it may never have worked,
        // so do not claim that a change broke it. Keep only `linked_changes`, and only if nearly
        // all of its calls have failed.
        if lead.is_fault() && lead.series.kind.belongs_to_app() {
            let periods = self.traffic.periods(&|series| {
                series.kind == lead.series.kind && series.object == lead.series.object
            });
            let has_calls_before_onset =
                |period: &Period| period.start_age_s() > lead.age_s && period.calls > 0.0;
            if !periods.iter().any(has_calls_before_onset) {
                suspects.shortly_before.clear();
                suspects.changed_resources.clear();
                if periods.iter().sum::<Period>().failed_share() < 0.95 {
                    suspects.linked_changes.clear();
                }
            }
        }
        suspects
    }

    /// Adds a suspect for reads of missing keys: a change to a scheduled task, if the bucket's
    /// writes stopped when that change was made. The task may have been refreshing keys that have a
    /// TTL, so the misses can begin a whole TTL after the change.
    fn add_changed_task(
        &self,
        miss_trend: &Trend,
        resources: &[Resource],
        changes: &[SuspectChange],
        suspects: &mut Suspects,
    ) {
        let is_write =
            |series: &Series| series.activity == WRITES && series.result == SeriesResult::Ok;
        let write_periods = self.traffic.periods(&|series| {
            is_write(series) && series.component() == miss_trend.series.component()
        });

        for SuspectChange {
            at, text, facts, ..
        } in changes
            .iter()
            .filter(|change| change.effects.alters_existing())
        {
            let task = facts.resources.iter().find(|resource| {
                resource.kind == ResourceKind::Task && resources.contains(resource)
            });
            let change_age_s =
                time::parse_rfc3339(at).map(|at_ms| self.now_ms.saturating_sub(at_ms) / 1000);
            let Some((task, change_age_s)) = task.zip(change_age_s) else {
                continue;
            };

            let is_within_window = (miss_trend.age_s
                ..=miss_trend.age_s + SETTING_EFFECT_DELAY_MS / 1000)
                .contains(&change_age_s);
            if is_within_window
                && have_calls_stopped_at_change(&write_periods, change_age_s, miss_trend.age_s)
            {
                suspects.linked_changes.push(format!(
                    "The writes to this bucket stopped with a change of {task}, at {at}: {text}"
                ));
                suspects.changed_resources.insert(task.clone());
                suspects.shortly_before.clear();
                return;
            }
        }
    }

    /// Adds a burst of writes as a suspect if it coincided with the symptom's onset and has not
    /// recurred. The burst is detected in the request counts, because the timeline does not record
    /// writes by client programs.
    fn add_write_burst(
        &self,
        group: &SymptomGroup,
        resources: &[Resource],
        suspects: &mut Suspects,
    ) {
        let onset_age_range_s = onset_ages_s(&group.lead);
        let is_candidate = |series: &&Series| {
            [WRITES, DELETES, "uploads"].contains(&series.activity.as_str())
                && series.result == SeriesResult::Ok
                && CallerLabel(&series.token).resource().kind == ResourceKind::Token
                && group.symptoms().all(|trend| trend.series != **series)
        };

        for series in self.traffic.series().filter(is_candidate) {
            let Some(bucket) = series
                .component()
                .filter(|resource| resources.contains(resource))
            else {
                continue;
            };
            let mut periods = self.traffic.periods(&|other| other == series);
            periods.retain(|period| {
                period.calls > 0.0 && period.age_s <= onset_age_range_s.end() + IDLE_BEFORE_WRITES_S
            });

            if let Some(first_period) = periods.last()
                && periods
                    .iter()
                    .all(|period| onset_age_range_s.contains(&period.age_s))
            {
                let subject = series.lowercase_subject();
                let write_count: f64 = periods.iter().map(|period| period.calls).sum();
                let started_at =
                    time::rfc3339(self.age_to_wall_ms(first_period.start_age_s()) / 1000 * 1000);

                if may_cause(series, &group.lead.series) {
                    suspects.linked_changes.push(format!(
                        "It began with {subject}: {write_count:.0} at about {started_at}, and none since."
                    ));
                    suspects.changed_resources.insert(bucket);
                } else {
                    suspects
                        .shortly_before
                        .push(format!("About {started_at}: {subject}: {write_count:.0}"));
                }
            }
        }
    }

    fn build_finding(
        &self,
        group: &SymptomGroup,
        Suspects {
            linked_changes,
            changed_resources,
            shortly_before,
        }: Suspects,
    ) -> LastingChange {
        let lead = &group.lead;
        let texts = |trends: &[Trend]| {
            trends
                .iter()
                .take(RELATED_TRENDS_MAX)
                .map(|trend| trend.text.clone())
                .collect()
        };
        let is_external_server_change = lead.series.kind == SeriesKind::Server
            && changed_resources.iter().all(|resource| {
                resource.kind != ResourceKind::Document
                    && *resource != Resource::OUTGOING_CALL_SETTINGS
            });
        let changed_names =
            Vec::from_iter(changed_resources.iter().map(ToString::to_string)).join(" and of ");

        let faults = Vec::from_iter(group.symptoms().filter(|trend| trend.is_fault()));
        let symptoms = [lead]
            .into_iter()
            .chain(&group.effects)
            .chain(faults.iter().copied());
        let mut affected =
            BTreeSet::from_iter(symptoms.filter_map(|trend| trend.series.component()));
        // Tasks and timers have no outcome counts of their own, so they never appear as symptoms.
        // Count them as affected if they call an export that fails or is slow.
        for export in faults
            .iter()
            .filter(|trend| trend.series.kind == SeriesKind::Export)
            .filter_map(|trend| trend.series.component())
        {
            affected.extend(self.dependencies.dependents_of(&export).cloned());
        }

        let errors = self.view.errors.iter().filter(|error| {
            // Ignore rare crashes of the app's process, which are probably unrelated. Without this
            // check, they would be listed for every fault in the app's code.
            let is_rare_crash =
                error.resources.first() == Some(&Resource::APP) && error.count < CRASH_COUNT_MIN;
            group.has_fault()
                && !is_rare_crash
                && error.age_s <= lead.age_s
                && error
                    .resources
                    .first()
                    .is_some_and(|resource| affected.contains(resource))
        });
        let errors = errors
            .take(ERRORS_MAX)
            .map(|error| error.reason.clone())
            .collect();

        let next_step = if changed_names.is_empty() || is_external_server_change {
            advice::for_trend(lead, &self.view.series)
        } else if group.has_fault() {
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

        let finding = LastingChange {
            series: lead.series.clone(),
            change: lead.change.clone(),
            text: lead.text.clone(),
            resources: lead.resources.clone(),
            since: time::rfc3339(self.age_to_wall_ms(lead.age_s) / 1000 * 1000),
            beside: texts(&group.related),
            other_series: self.describe_other_series(group),
            to_do: next_step.to_owned(),
            linked: linked_changes,
            shortly_before,
            impact: group
                .symptoms()
                .map(|trend| impact(trend, self.traffic))
                .max()
                .unwrap_or_default(),
            trigger,
            effects: texts(&group.effects),
            affected: affected.into_iter().collect(),
            errors,
        };

        match self.blocking_condition(group) {
            Some(BlockingCondition {
                text,
                advice: to_do,
                ..
            }) => LastingChange {
                trigger: text,
                to_do,
                impact: finding.impact.max(Impact::WorkSlow),
                other_series: Vec::new(),
                shortly_before: Vec::new(),
                ..finding
            },
            None => finding,
        }
    }

    /// If the lead is a drop in throughput or a growing backlog, returns the condition that
    /// explains it. Such a condition, for example a hung worker, blocks work without causing
    /// errors.
    fn blocking_condition(&self, group: &SymptomGroup) -> Option<BlockingCondition> {
        let series = &group.lead.series;
        let is_stalled =
            group.lead.is_fall() && ![JOB_PUTS, NEW_JOBS].contains(&series.activity.as_str());
        let has_backlog = matches!(
            series.result,
            SeriesResult::Delayed | SeriesResult::Waiting | SeriesResult::GroupFull
        );

        if !is_stalled && !has_backlog {
            return None;
        }

        let component = series.component()?;
        let known_condition = self
            .dependencies
            .blocking_conditions
            .iter()
            .find(|condition| condition.resource == component)
            .cloned();
        known_condition.or_else(|| self.detect_hung_workers(component))
    }

    /// Detects queue workers that hang in a job. Workers send a report either to finish an attempt
    /// or to extend a lease. If reports arrive while no attempt finishes and no job is taken, the
    /// workers are only extending leases.
    fn detect_hung_workers(&self, queue: Resource) -> Option<BlockingCondition> {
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
        let only_extends_leases = has_recent_calls(&|series| {
            series.activity == JOB_REPORTS && series.result == SeriesResult::Ok
        }) && !has_recent_calls(&|series| {
            series.activity == JOB_ATTEMPTS
                || (series.activity == JOB_TAKES && series.result == SeriesResult::Ok)
        });

        only_extends_leases.then(|| BlockingCondition {
            resource: queue,
            text: "A worker holds a job and keeps extending its lease, and has finished none in the last minute."
                .to_owned(),
            advice: "Find out what that job waits for. The option `--timeout` of `ringfort queue work` ends a command \
                that hangs."
                .to_owned(),
        })
    }

    /// Describes the busiest other series of the root symptom's object (such as a bucket). Returns
    /// an empty list if the symptom is a failure or slowdown, because the symptom's text already
    /// states the share of affected calls.
    fn describe_other_series(&self, group: &SymptomGroup) -> Vec<String> {
        let object = &group.lead.series.object;
        if group.lead.is_fault() || object.is_empty() {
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
                && group.symptoms().all(|trend| trend.series != view.series)
        });
        sort::by(&mut others, |one, other| {
            other.last_minute.total_cmp(&one.last_minute)
        });
        let describe = |view: &&SeriesView| {
            let period_text = if view.series.measure == Measure::Count {
                ""
            } else {
                " on average in the last minute"
            };
            format!(
                "{}: {}{period_text}",
                view.text,
                view.describe(view.last_minute)
            )
        };
        others.iter().take(OTHER_SERIES_MAX).map(describe).collect()
    }
}

/// Whether `writes` may have caused `symptom` in the same bucket. The written keys are unknown, so
/// this assumes that they did, except in two cases:
/// - The symptom is refused requests, which writes never explain.
/// - The writes are uploads, which may only have added files that nobody reads. An upload that
///   replaces a file in use is already a suspect, because the timeline records it.
fn may_cause(writes: &Series, symptom: &Series) -> bool {
    let is_refused = symptom.is_client_request()
        && symptom.kind == SeriesKind::Bucket
        && symptom.is_error_code();
    writes.activity != "uploads" && !is_refused
}

/// Whether the calls in `periods` stopped when a change was made. That requires calls shortly
/// before the change, and none between the change and the symptom's onset. Both ages are in seconds
/// before now.
fn have_calls_stopped_at_change(periods: &[Period], change_age_s: u64, onset_age_s: u64) -> bool {
    let last_before_onset = periods
        .iter()
        .find(|period| period.calls > 0.0 && period.age_s >= onset_age_s);
    // The time from the change to the onset estimates the keys' TTL. A task that kept the keys
    // alive must have written within one TTL before the change. Allow at least a minute.
    last_before_onset.is_some_and(|period| {
        period.start_age_s() >= change_age_s
            && period.age_s <= change_age_s + (change_age_s - onset_age_s).max(MINUTE_S)
    })
}

/// Returns the range of ages at which a trend may have begun.
fn onset_ages_s(trend: &Trend) -> RangeInclusive<u64> {
    // A fault began within the first time slot that shows it. Slots are `STEP_S` long for about
    // half an hour, and are then merged into longer ones.
    let slot_s = if trend.is_fault() && trend.age_s <= 25 * 60 {
        STEP_S
    } else {
        trend.uncertainty_s.min(3600)
    };
    trend.age_s.saturating_sub(slot_s)..=trend.age_s + trend.uncertainty_s
}

fn impact(trend: &Trend, traffic: &Traffic) -> Impact {
    // Client errors rank low unless they are widespread. A large site always has some misconfigured
    // device, whose errors must not outrank a real outage.
    let recent_calls = |select: &dyn Fn(&Series) -> bool| traffic.total(select, MINUTE_S).calls;
    let is_widespread = || {
        recent_calls(&|series| series.is_client_error() && series.is_failure())
            > WIDESPREAD_ERROR_SHARE * recent_calls(&Series::is_client_request)
    };
    let is_caused_by_client =
        || trend.series.is_operator_error() || (trend.series.is_client_error() && !is_widespread());
    if trend.change == ChangeKind::Fails && is_caused_by_client() {
        return Impact::ClientRefused;
    }

    // Count calls of the app's HTTP handler as client requests, because a fault may show only in
    // the handler's series. If each device has its own token, the devices' own series are each too
    // small to show it.
    let is_handler =
        trend.series.kind == SeriesKind::Export && trend.series.object == HTTP_HANDLER_EXPORT;
    match (
        &trend.change,
        trend.series.is_client_request() || is_handler,
    ) {
        (ChangeKind::Fails, true) => Impact::RequestsFail,
        (ChangeKind::Slowed, true) => Impact::RequestsSlow,
        (ChangeKind::Fails, false) => Impact::WorkFails,
        (ChangeKind::Slowed, false) => Impact::WorkSlow,
        _ => Impact::Changed,
    }
}

/// Whether `trend` is only an apparent rise, caused by the loss of a machine. Other machines now
/// count the requests of its clients, but the earlier counts were lost with the machine.
fn is_caused_by_lost_machine(trend: &Trend, timeline: &[EntryView], now_ms: u64) -> bool {
    let onset_ms = now_ms.saturating_sub(trend.age_s * 1000);
    let losses = timeline.iter().filter(|entry| {
        matches!(
            entry.kind.as_str(),
            "member_down" | "member_gone" | "member_leaving" | "member_drained"
        )
    });
    let mut loss_times_ms = losses.filter_map(|entry| time::parse_rfc3339(&entry.at));
    trend.change == ChangeKind::Rose
        && trend.series.result != SeriesResult::Waiting
        && loss_times_ms.any(|at_ms| at_ms.abs_diff(onset_ms) <= (trend.uncertainty_s + 60) * 1000)
}

#[cfg(test)]
mod tests {
    use super::SeriesKind;
    use super::{
        DELETES, Measure, Period, Series, SeriesResult, WRITES, have_calls_stopped_at_change,
        may_cause,
    };

    #[test]
    fn a_change_of_a_task_explains_missing_keys_only_if_the_writes_ended_with_it() {
        let writes_stopped_at_change = |write_ages_s: &[u64]| {
            let period = |age_s: &u64| {
                let mut period = Period::default();
                (period.age_s, period.span_s, period.calls) = (*age_s, 10, 1.0);
                period
            };
            have_calls_stopped_at_change(&Vec::from_iter(write_ages_s.iter().map(period)), 220, 160)
        };

        assert!(writes_stopped_at_change(&[220, 240]));
        assert!(
            writes_stopped_at_change(&[20, 230]),
            "the new schedule has run since the onset"
        );
        assert!(
            !writes_stopped_at_change(&[180, 200, 220]),
            "the writes went on"
        );
        assert!(
            !writes_stopped_at_change(&[900]),
            "the writes had ended long before"
        );
        assert!(!writes_stopped_at_change(&[]));
    }

    #[test]
    fn uploads_are_never_blamed_and_writes_are_not_blamed_for_refused_requests() {
        let series = |activity, result| Series {
            token: "t".to_owned(),
            ..Series::new(activity, (SeriesKind::Bucket, "b"), result, Measure::Count)
        };

        assert!(!may_cause(
            &series("uploads", SeriesResult::Ok),
            &series("downloads", SeriesResult::Unfinished)
        ));
        assert!(!may_cause(
            &series(WRITES, SeriesResult::Ok),
            &series("reads", SeriesResult::RangeNotSatisfiable)
        ));
        assert!(may_cause(
            &series(DELETES, SeriesResult::Ok),
            &series("reads", SeriesResult::NoSuchKey)
        ));
    }
}
