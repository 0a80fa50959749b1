//! Groups symptoms by their cause. A symptom ([`Trend`]) is either a fault or a lasting change of a
//! rate. A fault means that calls fail (`ChangeKind::Fails`) or are slow (`ChangeKind::Slowed`).
//!
//! Symptom A explains symptom B if B's component depends on A's, and A's onset (start time) is not
//! clearly later than B's. A group's `lead` is the symptom closest to the root cause.
//!
//! A component is, for example, a bucket, an external server, or an export (a function of the
//! deployed app). The handler is the export that serves the app's HTTP requests.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::dependencies::Dependencies;
use super::faults::{self, Faults};
use super::history::STEP_S;
use super::traffic::Traffic;
use super::trends::{self, ChangeKind, Trend};
use super::{
    HTTP_HANDLER_EXPORT, JOB_ATTEMPTS, JOB_PUTS, JOB_TAKES, ResultCategory, SeriesKind,
    SeriesResult,
};
use ringfort_base::sort;
use ringfort_proto::resource::{Resource, ResourceKind};

/// Symptoms that begin within this time of each other may belong together.
const RELATED_WITHIN_S: u64 = 60;
/// Onsets within this time count as simultaneous. A failure and its direct effect are recorded at
/// most two sampling steps apart.
const SAME_ONSET_S: u64 = 2 * STEP_S;
/// The minimum number of calls in the latest sampling step for a fallen rate to count as recovered.
const RECOVERY_CALLS_MIN: f64 = 10.0;

/// A group of symptoms that probably have one cause.
#[derive(Debug, Clone)]
pub struct SymptomGroup {
    /// The symptom that is closest to the cause.
    pub lead: Trend,
    /// The symptoms that the lead has caused, the most direct effect first.
    pub effects: Vec<Trend>,
    /// The symptoms that began at about the same time in related components.
    pub related: Vec<Trend>,
}

/// Groups the current symptoms by their cause. Groups with failures come first.
pub fn group_symptoms(traffic: &Traffic, dependencies: &Dependencies) -> Vec<SymptomGroup> {
    let explains = |cause: &Trend, effect: &Trend| explains(traffic, dependencies, cause, effect);
    let mut symptoms = find_symptoms(traffic, &explains);

    let mut unmerged_groups: Vec<SymptomGroup> = Vec::new();
    while !symptoms.is_empty() {
        // Start at the most informative symptom, and follow the chain of its causes. Causes can
        // form a cycle, for example if a worker enqueues jobs into its own queue. The loop ends
        // even then, because each cause that it finds is removed from `symptoms`.
        let mut chain = vec![symptoms.remove(0)];
        while let Some(index) = chain
            .first()
            .and_then(|lead| closest_cause(traffic, &symptoms, lead, &explains))
        {
            chain.insert(0, symptoms.remove(index));
        }

        // Add every symptom that a member of the chain explains.
        while let Some(index) = symptoms.iter().position(|symptom| {
            chain
                .iter()
                .any(|chain_symptom| explains(chain_symptom, symptom))
        }) {
            chain.push(symptoms.remove(index));
        }

        unmerged_groups.push(SymptomGroup {
            lead: chain.remove(0),
            effects: chain,
            related: Vec::new(),
        });
    }

    // Merge groups that are related, even though neither explains the other.
    let mut groups = Vec::new();
    while !unmerged_groups.is_empty() {
        let mut group = unmerged_groups.remove(0);
        while let Some(index) = unmerged_groups
            .iter()
            .position(|other| group.is_related_to(other, dependencies))
        {
            group.add_as_related(unmerged_groups.remove(index));
        }
        groups.push(group);
    }
    groups
}

/// The index of the symptom that explains `effect` best. Prefers a fault, then the onset nearest to
/// that of `effect`, then the most similar number of recent calls.
fn closest_cause(
    traffic: &Traffic,
    symptoms: &[Trend],
    effect: &Trend,
    explains: &dyn Fn(&Trend, &Trend) -> bool,
) -> Option<usize> {
    let recent_calls = |trend: &Trend| {
        traffic
            .total(&|series| *series == trend.series, RELATED_WITHIN_S)
            .calls
    };
    let distance_to = |symptom: &Trend| {
        (
            symptom.age_s.abs_diff(effect.age_s) / SAME_ONSET_S,
            (recent_calls(symptom) - recent_calls(effect)).abs(),
        )
    };

    let candidates = symptoms
        .iter()
        .enumerate()
        .filter(|(_, symptom)| explains(symptom, effect));
    // A fault is stronger evidence than a change of rate.
    let ranked =
        candidates.map(|(index, symptom)| (index, !symptom.is_fault(), distance_to(symptom)));
    let closest = ranked.min_by(
        |(_, is_rate_change, distance), (_, other_is_rate_change, other_distance)| {
            (is_rate_change, distance.0)
                .cmp(&(other_is_rate_change, other_distance.0))
                .then(distance.1.total_cmp(&other_distance.1))
        },
    );
    closest.map(|(index, ..)| index)
}

/// Returns all current faults and rate changes, the most informative first. Some faults, such as
/// missing keys, may be routine. They are included only if they explain another symptom.
fn find_symptoms(traffic: &Traffic, explains: &dyn Fn(&Trend, &Trend) -> bool) -> Vec<Trend> {
    let Faults {
        certain: mut symptoms,
        possible: mut possible_faults,
    } = faults::find_faults(traffic);
    sort::by_key(&mut symptoms, |symptom| {
        (
            symptom.change != ChangeKind::Fails,
            !symptom.series.is_client_request(),
            std::cmp::Reverse(symptom.age_s),
        )
    });

    // Drop the trends that have ended, and those that duplicate a `Fails` fault: a change in the
    // failures of the same calls, or a fall in their successes.
    let mut trends = trends::find_trends(&traffic.counts);
    trends.retain(|trend| {
        let same_calls_are_failing = symptoms.iter().any(|symptom| {
            symptom.change == ChangeKind::Fails
                && symptom.series.counts_same_calls_as(&trend.series)
        });
        !(same_calls_are_failing && (trend.series.is_failure() || trend.is_fall())
            || has_ended(traffic, trend))
    });

    // Within one result category, put falling rates first. Then sort by processing stage, so that
    // client requests come before the work that they trigger.
    sort::by_key(&mut trends, |symptom| {
        (
            symptom.series.result_category(),
            !symptom.is_fall(),
            symptom.series.processing_stage(),
            !symptom.series.is_client_request(),
        )
    });

    possible_faults.retain(|symptom| {
        symptom.change == ChangeKind::Slowed
            || trends.iter().all(|trend| trend.series != symptom.series)
    });
    symptoms.extend(trends);

    while let Some(index) = possible_faults
        .iter()
        .position(|symptom| symptoms.iter().any(|effect| explains(symptom, effect)))
    {
        symptoms.push(possible_faults.remove(index));
    }
    symptoms
}

/// Whether a trend has ended. Trend detection lags: without this check, an outage would be reported
/// for another minute after its end.
fn has_ended(traffic: &Traffic, trend: &Trend) -> bool {
    if trend.series.is_failure() {
        return faults::has_ended(traffic, &trend.series);
    }

    let [latest_step, since_onset] = [STEP_S, trend.age_s]
        .map(|span_s| traffic.total(&|series| *series == trend.series, span_s));
    trend.is_fall()
        && latest_step.calls >= RECOVERY_CALLS_MIN
        && latest_step.calls_per_s() > 3.0 * since_onset.calls_per_s()
}

/// Whether `cause` can have led to `effect`, given their onsets and the dependencies between their
/// components.
fn explains(traffic: &Traffic, dependencies: &Dependencies, cause: &Trend, effect: &Trend) -> bool {
    let Some((cause_component, effect_component)) =
        cause.series.component().zip(effect.series.component())
    else {
        return false;
    };
    let is_timing_plausible = cause.age_s + cause.uncertainty_s + RELATED_WITHIN_S >= effect.age_s;
    let is_backlog = effect.series.result_category() == ResultCategory::Backlog;
    if !is_timing_plausible || !(effect.is_harmful() || is_backlog) {
        return false;
    }

    if cause_component == effect_component {
        return explains_within_component(traffic, cause, effect);
    }
    if !cause.is_harmful() {
        return false;
    }

    // If an export only writes to a bucket, its failure explains missing keys in that bucket.
    let is_not_found = |trend: &Trend| trend.series.result_category() == ResultCategory::NotFound;
    if is_not_found(effect)
        && dependencies
            .write_only_users_of(&effect_component)
            .any(|export| *export == cause_component)
    {
        return cause.change == ChangeKind::Fails;
    }
    // Missing keys cannot affect an export that only writes to the bucket.
    if is_not_found(cause)
        && dependencies
            .write_only_users_of(&cause_component)
            .any(|export| *export == effect_component)
    {
        return false;
    }

    // The series of a removed bucket has an empty bucket name. Let the empty name match any bucket.
    let is_cause_component = |resource: &Resource| {
        resource.kind == cause_component.kind
            && (resource.name == cause_component.name || cause_component.name.is_empty())
    };

    let can_propagate = match cause_component.kind {
        // A failing queue worker affects the processing of jobs, but not their enqueuing.
        ResourceKind::Export => effect.series.activity != JOB_PUTS,
        ResourceKind::Server => true,
        // A failed request to one of these components can affect the app only if the app sent that
        // request.
        ResourceKind::Bucket | ResourceKind::Document | ResourceKind::Class => {
            cause.series.is_sent_by_app()
        }
        ResourceKind::Index
        | ResourceKind::Token
        | ResourceKind::User
        | ResourceKind::Fleet
        | ResourceKind::Sink
        | ResourceKind::Source
        | ResourceKind::Task
        | ResourceKind::App
        | ResourceKind::Site => false,
    };

    // A failing dependency does not explain its caller's failure if the caller kept working for a
    // while after the dependency began to fail.
    let last_success_age_s = effect.age_s + effect.uncertainty_s;
    if cause.change == ChangeKind::Fails
        && effect.change == ChangeKind::Fails
        && cause.age_s > last_success_age_s + SAME_ONSET_S
    {
        return false;
    }

    // A request with a refused token never reaches the handler, so no dependency explains it.
    if !can_propagate || effect.is_access_refusal() {
        return false;
    }

    // Treat the handler's dependencies as dependencies of the app too. When the handler returns a
    // 5xx status, the failure is recorded only for the app. The handler then has no symptom, which
    // would break the chain from the app through the handler to the failing dependency.
    let handler = ResourceKind::Export.named(HTTP_HANDLER_EXPORT);
    let is_dependency = dependencies
        .dependencies_of(&effect_component)
        .any(is_cause_component)
        || (effect_component == Resource::APP
            && dependencies
                .dependencies_of(&handler)
                .any(is_cause_component));

    // A backlog may begin long after its cause. Any other effect must begin at about the same time
    // as its cause.
    is_dependency && (is_backlog || cause.has_similar_onset(effect))
}

fn explains_within_component(traffic: &Traffic, cause: &Trend, effect: &Trend) -> bool {
    let is_worker_failure = cause.series.activity != JOB_PUTS
        && cause.series.result_category() == ResultCategory::Failed;
    let workers_have_stopped = || {
        [JOB_TAKES, "pulls"].contains(&cause.series.activity.as_str())
            && cause.change == ChangeKind::Stopped
            && traffic
                .total(
                    &|series| series.has_same_activity_and_object(&cause.series),
                    RELATED_WITHIN_S,
                )
                .calls
                == 0.0
    };

    match (effect.series.result_category(), &effect.series.result) {
        (ResultCategory::Backlog, _) => is_worker_failure || workers_have_stopped(),
        (_, SeriesResult::GroupFull) => {
            is_worker_failure || cause.series.result_category() == ResultCategory::Backlog
        }
        (_, SeriesResult::Retry) => {
            is_worker_failure
                && (cause.series.activity == JOB_ATTEMPTS || cause.series.is_error_code())
        }
        _ => false,
    }
}

impl SymptomGroup {
    pub fn symptoms(&self) -> impl Iterator<Item = &Trend> {
        [&self.lead]
            .into_iter()
            .chain(&self.effects)
            .chain(&self.related)
    }

    /// Whether any call in the group fails or is slow. If none does, only rates have changed, which
    /// may be intended.
    pub fn has_fault(&self) -> bool {
        self.symptoms().any(Trend::is_fault)
    }

    pub fn add_as_related(&mut self, other: Self) {
        self.related.extend(
            [other.lead]
                .into_iter()
                .chain(other.effects)
                .chain(other.related),
        );
    }

    /// The resources whose modification could have caused these symptoms.
    pub fn suspected_resources(&self, dependencies: &Dependencies) -> Vec<Resource> {
        let series = &self.lead.series;
        let mut suspects = BTreeSet::from_iter(self.lead.resources.iter().cloned());
        let is_config_error = series.result == SeriesResult::ServerUnavailable
            || ["401", "403", "407"].contains(&series.detail.as_str());
        if series.kind == SeriesKind::Server && is_config_error {
            // These errors point to the server's configured address or secret. The app's code sees
            // neither, so the app cannot be at fault.
            suspects.remove(&Resource::APP);
        } else if self.lead.is_harmful() && !self.lead.is_access_refusal() {
            suspects.extend(
                series
                    .component()
                    .iter()
                    .flat_map(|resource| dependencies.reachable_from(resource)),
            );
        }

        let cannot_connect = series.result == SeriesResult::ServerUnavailable
            || (series.kind == SeriesKind::Server && series.detail == "407");
        if cannot_connect
            || (series.kind == SeriesKind::Sink && series.result == SeriesResult::Failed)
        {
            suspects.insert(Resource::OUTGOING_CALL_SETTINGS);
        }

        // Keys can go missing because the task that refreshes them has stopped running. So suspect
        // the tasks whose exports use the bucket.
        if let Some(bucket) = series.component()
            && series.result_category() == ResultCategory::NotFound
        {
            let dependents = dependencies
                .dependents_of(&bucket)
                .flat_map(|export| dependencies.dependents_of(export));
            suspects.extend(
                dependents
                    .filter(|resource| resource.kind == ResourceKind::Task)
                    .cloned(),
            );
        }

        // A status of 400 or 422 means that the server rejected a request's content. If a queue
        // worker sent the request, the content may come from the export that enqueued the job. So
        // suspect the configuration documents that this producer reads.
        if let Some(server) = series.component()
            && series.kind == SeriesKind::Server
            && ["400", "422"].contains(&series.detail.as_str())
        {
            let queues = dependencies
                .dependents_of(&server)
                .flat_map(|worker| dependencies.dependents_of(worker));
            let producers = queues.flat_map(|queue| dependencies.write_only_users_of(queue));
            let producer_inputs =
                producers.flat_map(|producer| dependencies.dependencies_of(producer));
            suspects.extend(
                producer_inputs
                    .filter(|resource| resource.kind == ResourceKind::Document)
                    .cloned(),
            );
        }

        // A removed bucket has an empty name in its series. So suspect every bucket that the
        // affected components use.
        if series.is_sent_by_app() && series.kind != SeriesKind::Server && series.object.is_empty()
        {
            let dependents = self
                .effects
                .iter()
                .filter_map(|effect| effect.series.component());
            let used_resources =
                dependents.flat_map(|dependent| dependencies.reachable_from(&dependent));
            suspects.extend(
                used_resources
                    .filter(|resource| series.kind.resource_kind() == Some(resource.kind)),
            );
        }

        // If only rates have changed, a related trend may be the cause, so suspect its resources
        // too. Skip a falling rate at a later processing stage than `lead`, because it can only be
        // an effect.
        if !self.has_fault() {
            let possible_origins = self.related.iter().filter(|trend| {
                !trend.is_fall() || trend.series.processing_stage() <= series.processing_stage()
            });
            suspects.extend(possible_origins.flat_map(|trend| trend.resources.iter().cloned()));
        }
        suspects.into_iter().collect()
    }

    fn is_related_to(&self, other: &Self, dependencies: &Dependencies) -> bool {
        let (lead_series, other_series) = (&self.lead.series, &other.lead.series);
        if other.lead.change == ChangeKind::Fails
            || (other.has_fault() && other_series.kind == SeriesKind::Server)
        {
            // `other` has a `Fails` fault as its lead, or has a fault and is led by an external
            // server. Merge such a group only if the two leads have the same error code and client
            // token, or began together in the same component.
            let has_same_error_code = lead_series.is_error_code()
                && lead_series.is_client_request()
                && lead_series.result == other_series.result;
            return (has_same_error_code && lead_series.token == other_series.token)
                || (lead_series.component() == other_series.component()
                    && self.lead.has_similar_onset(&other.lead));
        }

        // Failed requests trigger no further work, so other rates fall. This can affect even
        // components that have no known dependency on those requests.
        let has_failing_requests = self
            .symptoms()
            .any(|trend| trend.change == ChangeKind::Fails && trend.series.is_client_request());
        // A rate of background work (processing stage 2 or later) can also fall without any
        // failure. For example, fewer client requests enqueue fewer jobs.
        let is_downstream = lead_series.processing_stage() < other_series.processing_stage()
            && other_series.processing_stage() >= 2;
        if (has_failing_requests || is_downstream)
            && other.symptoms().all(Trend::is_fall)
            && self.lead.has_similar_onset(&other.lead)
        {
            return true;
        }

        let is_part_of_app = |trend: &Trend| {
            trend
                .series
                .component()
                .is_some_and(|component| dependencies.contains(&component))
        };
        let are_related = |trend: &Trend, other: &Trend| {
            trend
                .resources
                .iter()
                .any(|resource| other.resources.contains(resource))
                || (is_part_of_app(trend) && is_part_of_app(other))
        };
        self.symptoms().any(|group_trend| {
            other.symptoms().any(|trend| {
                group_trend.has_similar_onset(trend) && are_related(group_trend, trend)
            })
        })
    }
}

impl Trend {
    pub fn is_fault(&self) -> bool {
        matches!(self.change, ChangeKind::Fails | ChangeKind::Slowed)
    }

    /// Whether the trend means that requests fail, find nothing or are slow.
    fn is_harmful(&self) -> bool {
        self.is_fault()
            || matches!(
                self.series.result_category(),
                ResultCategory::Failed | ResultCategory::NotFound
            )
    }

    /// Whether the trend counts client requests that were refused because of credentials,
    /// permissions or rate limits.
    pub fn is_access_refusal(&self) -> bool {
        let result = &self.series.result;
        let is_refused = result.is_access_denied()
            || matches!(
                result,
                SeriesResult::DeviceBlocked | SeriesResult::TooManyRequests
            );
        is_refused && !self.series.is_sent_by_app()
    }

    /// Whether the two trends began at about the same time, allowing for the uncertainty of both.
    pub fn has_similar_onset(&self, other: &Self) -> bool {
        let age_s_max = |trend: &Self| trend.age_s + trend.uncertainty_s.max(RELATED_WITHIN_S);
        self.age_s <= age_s_max(other) && other.age_s <= age_s_max(self)
    }
}
