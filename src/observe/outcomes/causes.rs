//! Groups symptoms by their cause. A symptom is a fault (calls that fail or are slow) or a lasting
//! change of a rate. Symptom B is an effect of symptom A if B's component uses A's component, and
//! their start times (onsets) are compatible. The symptom closest to the root cause is called the
//! lead of its group.
//!
//! A component is, for example, a bucket, an external server, or an export (a function of the
//! deployed app). The handler is the export that serves the app's HTTP requests.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::dependencies::Dependencies;
use super::faults::{self, FAILS, Faults, SLOWED};
use super::history::STEP_S;
use super::traffic::Traffic;
use super::trends::{self, Trend};
use super::{HTTP_HANDLER_EXPORT, JOB_ATTEMPTS, JOB_PUTS, JOB_TAKES, ResultCategory, SeriesKind};
use ringfort_base::sort;
use ringfort_proto::resource::{Resource, ResourceKind};

/// Symptoms that begin within this time of each other may belong together.
const RELATED_WITHIN_S: u64 = 60;
/// A failure and the failure that it causes are recorded at most two sampling steps apart.
const SAME_ONSET_S: u64 = 2 * STEP_S;
/// A rate that has fallen counts as recovered only if the latest sampling step has at least this
/// many calls.
const RECOVERY_CALLS_MIN: f64 = 10.0;

/// A group of symptoms that probably have one cause.
#[derive(Debug, Clone)]
pub struct SymptomGroup {
    /// The symptom that is closest to the cause.
    pub lead: Trend,
    /// The symptoms that follow from the lead, the nearest effect first.
    pub effects: Vec<Trend>,
    /// The symptoms that began at about the same time in related components.
    pub related: Vec<Trend>,
}

/// Groups the current symptoms by their cause. Groups with failures come first.
pub fn group_symptoms(traffic: &Traffic, dependencies: &Dependencies) -> Vec<SymptomGroup> {
    let explains = |cause: &Trend, effect: &Trend| explains(traffic, dependencies, cause, effect);
    let mut symptoms = find_symptoms(traffic, &explains);

    let mut causes: Vec<SymptomGroup> = Vec::new();
    while !symptoms.is_empty() {
        // Start at the most informative symptom and follow its causes. Remove each cause from
        // `symptoms`, because there can be a cycle: a worker may put jobs into its own queue.
        let mut chain = vec![symptoms.remove(0)];
        while let Some(index) = chain
            .first()
            .and_then(|lead| closest_cause(traffic, &symptoms, lead, &explains))
        {
            chain.insert(0, symptoms.remove(index));
        }

        // Add every symptom that a member of the chain explains.
        while let Some(index) = symptoms
            .iter()
            .position(|symptom| chain.iter().any(|member| explains(member, symptom)))
        {
            chain.push(symptoms.remove(index));
        }

        causes.push(SymptomGroup {
            lead: chain.remove(0),
            effects: chain,
            related: Vec::new(),
        });
    }

    // Merge two chains if they are related, even though neither explains the other.
    let mut groups = Vec::new();
    while !causes.is_empty() {
        let mut group = causes.remove(0);
        while let Some(index) = causes
            .iter()
            .position(|other| group.is_related_to(other, dependencies))
        {
            group.add_as_related(causes.remove(index));
        }
        groups.push(group);
    }
    groups
}

/// The index of the symptom that explains `effect` best. A fault is preferred, then the nearest
/// onset, and then the most similar count.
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
    let distance = |symptom: &Trend| {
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
    let ranked = candidates.map(|(index, symptom)| (index, !symptom.is_fault(), distance(symptom)));
    let closest = ranked.min_by(
        |(_, is_rate_change, rank), (_, other_is_rate_change, other_rank)| {
            (is_rate_change, rank.0)
                .cmp(&(other_is_rate_change, other_rank.0))
                .then(rank.1.total_cmp(&other_rank.1))
        },
    );
    closest.map(|(index, ..)| index)
}

/// All current faults and trends, the most informative first. A fault that may be routine is
/// included only if it explains another symptom.
fn find_symptoms(traffic: &Traffic, explains: &dyn Fn(&Trend, &Trend) -> bool) -> Vec<Trend> {
    let Faults {
        certain: mut symptoms,
        possible: mut possible_faults,
    } = faults::find(traffic);
    sort::by_key(&mut symptoms, |symptom| {
        (
            symptom.change != FAILS,
            !symptom.series.is_client_request(),
            std::cmp::Reverse(symptom.age_s),
        )
    });

    // Drop the trends that a failure already implies (more failures, fewer successes), and the
    // trends that have ended.
    let mut trends = trends::find_trends(&traffic.counts);
    trends.retain(|trend| {
        let has_fault = symptoms.iter().any(|symptom| {
            symptom.change == FAILS && symptom.series.counts_same_calls_as(&trend.series)
        });
        !(has_fault && (trend.series.is_failure() || trend.is_fall()) || is_over(traffic, trend))
    });

    // Sort a change in the request rate before a change in the work that those requests cause.
    sort::by_key(&mut trends, |symptom| {
        (
            symptom.series.result_category(),
            !symptom.is_fall(),
            symptom.series.processing_stage(),
            !symptom.series.is_client_request(),
        )
    });

    possible_faults.retain(|symptom| {
        symptom.change == SLOWED || trends.iter().all(|trend| trend.series != symptom.series)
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

/// Whether a trend has ended. This check is needed because trend detection lags, and would report
/// an outage for another minute after its end.
fn is_over(traffic: &Traffic, trend: &Trend) -> bool {
    if trend.series.is_failure() {
        return faults::has_ended(traffic, &trend.series);
    }

    let [latest, since_onset] = [STEP_S, trend.age_s]
        .map(|span_s| traffic.total(&|series| *series == trend.series, span_s));
    trend.is_fall()
        && latest.calls >= RECOVERY_CALLS_MIN
        && latest.calls_per_s() > 3.0 * since_onset.calls_per_s()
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
    if !is_timing_plausible || !(effect.is_bad() || is_backlog) {
        return false;
    }

    if cause_component == effect_component {
        return explains_within_component(traffic, cause, effect);
    }
    if !cause.is_bad() {
        return false;
    }

    // If an export writes a bucket, the export's failure can cause missing keys in that bucket, but
    // missing keys cannot cause the export's failure.
    let is_miss = |trend: &Trend| trend.series.result_category() == ResultCategory::Missed;
    if is_miss(effect)
        && dependencies
            .writers_of(&effect_component)
            .any(|export| *export == cause_component)
    {
        return cause.change == FAILS;
    }
    if is_miss(cause)
        && dependencies
            .writers_of(&cause_component)
            .any(|export| *export == effect_component)
    {
        return false;
    }

    // The series of a removed bucket has an empty name, so it matches any bucket.
    let is_used = |resource: &Resource| {
        resource.kind == cause_component.kind
            && (resource.name == cause_component.name || cause_component.name.is_empty())
    };

    let can_propagate = match cause_component.kind {
        // A failing worker affects the jobs of its queue, but not the puts into that queue.
        ResourceKind::Export => effect.series.activity != JOB_PUTS,
        ResourceKind::Server => true,
        // Only failures of the app's own requests affect the app. Those of other callers do not.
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

    // If the caller kept working after its dependency began to fail, that failure does not explain
    // the caller's own later failure.
    let last_success_age_s = effect.age_s + effect.uncertainty_s;
    if cause.change == FAILS
        && effect.change == FAILS
        && cause.age_s > last_success_age_s + SAME_ONSET_S
    {
        return false;
    }

    // A request with a refused token never reaches the handler, so no dependency explains it.
    if !can_propagate || effect.is_about_access() {
        return false;
    }

    // A 5xx response counts as a failed call of the app, but not as a failure of the handler. So
    // the handler's dependencies also count as direct dependencies of the app.
    let handler = ResourceKind::Export.named(HTTP_HANDLER_EXPORT);
    let is_dependency = dependencies.dependencies_of(&effect_component).any(is_used)
        || (effect_component == Resource::APP
            && dependencies.dependencies_of(&handler).any(is_used));

    // A backlog may begin long after its cause. Any other effect must begin together with it.
    is_dependency && (is_backlog || cause.began_with(effect))
}

fn explains_within_component(traffic: &Traffic, cause: &Trend, effect: &Trend) -> bool {
    let is_worker_failure = cause.series.activity != JOB_PUTS
        && cause.series.result_category() == ResultCategory::Failed;
    let workers_have_stopped = || {
        [JOB_TAKES, "pulls"].contains(&cause.series.activity.as_str())
            && cause.change == "stopped"
            && traffic
                .total(
                    &|series| series.has_same_object(&cause.series),
                    RELATED_WITHIN_S,
                )
                .calls
                == 0.0
    };

    match (
        effect.series.result_category(),
        effect.series.result.as_str(),
    ) {
        (ResultCategory::Backlog, _) => is_worker_failure || workers_have_stopped(),
        (_, "group_full") => {
            is_worker_failure || cause.series.result_category() == ResultCategory::Backlog
        }
        (_, "repeated") => {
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

    /// Whether something fails or is slow. Otherwise only rates have changed, which may be
    /// intended.
    pub fn is_fault(&self) -> bool {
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

    /// The resources in which a change could have caused these symptoms.
    pub fn suspected_resources(&self, dependencies: &Dependencies) -> Vec<Resource> {
        let series = &self.lead.series;
        let mut suspects = BTreeSet::from_iter(self.lead.resources.iter().cloned());
        let is_setup_error = series.result == "server_unavailable"
            || ["401", "403", "407"].contains(&series.detail.as_str());
        if series.kind == SeriesKind::Server && is_setup_error {
            // The app's code sees neither the server's address nor its secret, so the app cannot be
            // at fault.
            suspects.remove(&Resource::APP);
        } else if self.lead.is_bad() && !self.lead.is_about_access() {
            suspects.extend(
                series
                    .component()
                    .iter()
                    .flat_map(|resource| dependencies.reachable_from(resource)),
            );
        }

        let cannot_connect = series.result == "server_unavailable"
            || (series.kind == SeriesKind::Server && series.detail == "407");
        if cannot_connect || (series.kind == SeriesKind::Sink && series.result == "failed") {
            suspects.insert(Resource::CALL_SETTINGS);
        }

        // Keys go missing when the task that refreshes them no longer runs.
        if let Some(bucket) = series.component()
            && series.result_category() == ResultCategory::Missed
        {
            let users = dependencies
                .users_of(&bucket)
                .flat_map(|export| dependencies.users_of(export));
            suspects.extend(
                users
                    .filter(|resource| resource.kind == ResourceKind::Task)
                    .cloned(),
            );
        }

        // If a server rejects the content of a worker's request, that content may come from the
        // export that put the job. So suspect the configuration documents that this export reads.
        if let Some(server) = series.component()
            && series.kind == SeriesKind::Server
            && ["400", "422"].contains(&series.detail.as_str())
        {
            let queues = dependencies
                .users_of(&server)
                .flat_map(|worker| dependencies.users_of(worker));
            let producers = queues.flat_map(|queue| dependencies.writers_of(queue));
            let inputs = producers.flat_map(|producer| dependencies.dependencies_of(producer));
            suspects.extend(
                inputs
                    .filter(|resource| resource.kind == ResourceKind::Document)
                    .cloned(),
            );
        }

        // The series of a removed bucket has no name, so suspect every bucket that the affected
        // components use.
        if series.is_sent_by_app() && series.kind != SeriesKind::Server && series.object.is_empty()
        {
            let users = self
                .effects
                .iter()
                .filter_map(|effect| effect.series.component());
            let used = users.flat_map(|user| dependencies.reachable_from(&user));
            suspects
                .extend(used.filter(|resource| series.kind.resource_kind() == Some(resource.kind)));
        }

        // If only rates have changed, the origin may be a related trend instead of the lead, so
        // suspect the related trends' resources too. Skip a fall at a later processing stage than
        // the lead's, because such a fall can only be an effect.
        if !self.is_fault() {
            let origins = self.related.iter().filter(|trend| {
                !trend.is_fall() || trend.series.processing_stage() <= series.processing_stage()
            });
            suspects.extend(origins.flat_map(|trend| trend.resources.iter().cloned()));
        }
        suspects.into_iter().collect()
    }

    fn is_related_to(&self, other: &Self, dependencies: &Dependencies) -> bool {
        let (own_series, other_series) = (&self.lead.series, &other.lead.series);
        if other.lead.change == FAILS
            || (other.is_fault() && other_series.kind == SeriesKind::Server)
        {
            // Keep two failures in separate groups, unless they are the same error for the same
            // caller, or began together in the same component.
            let is_same_refusal = own_series.is_error_code()
                && own_series.is_client_request()
                && own_series.result == other_series.result;
            return (is_same_refusal && own_series.token == other_series.token)
                || (own_series.component() == other_series.component()
                    && self.lead.began_with(&other.lead));
        }

        // When requests fail, the work that they would have caused falls too, even in components
        // without a known dependency on those requests.
        let has_failing_requests = self
            .symptoms()
            .any(|trend| trend.change == FAILS && trend.series.is_client_request());
        // Background work also falls when an earlier stage changes without failing.
        let is_downstream = own_series.processing_stage() < other_series.processing_stage()
            && other_series.processing_stage() >= 2;
        if (has_failing_requests || is_downstream)
            && other.symptoms().all(Trend::is_fall)
            && self.lead.began_with(&other.lead)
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
        self.symptoms().any(|own_trend| {
            other
                .symptoms()
                .any(|trend| own_trend.began_with(trend) && are_related(own_trend, trend))
        })
    }
}

impl Trend {
    pub fn is_fault(&self) -> bool {
        [FAILS, SLOWED].contains(&self.change)
    }

    /// Whether the trend means that requests fail, find nothing or are slow.
    fn is_bad(&self) -> bool {
        self.is_fault()
            || matches!(
                self.series.result_category(),
                ResultCategory::Failed | ResultCategory::Missed
            )
    }

    /// Whether the trend counts client requests that were refused for their credentials or limits.
    pub fn is_about_access(&self) -> bool {
        [
            "unauthorized",
            "forbidden",
            "device_blocked",
            "too_many_requests",
        ]
        .contains(&self.series.result.as_str())
            && !self.series.is_sent_by_app()
    }

    /// Whether the two trends began at about the same time, allowing for the uncertainty of both.
    pub fn began_with(&self, other: &Self) -> bool {
        let age_s_max = |trend: &Self| trend.age_s + trend.uncertainty_s.max(RELATED_WITHIN_S);
        self.age_s <= age_s_max(other) && other.age_s <= age_s_max(self)
    }
}
