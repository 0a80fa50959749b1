//! Groups symptoms (faults and trends) by their cause. Symptom B is an effect of symptom A if B's
//! component uses A's component, and their start times are compatible. The symptom closest to the
//! root cause is the lead of its group.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::dependencies::Dependencies;
use super::faults::{self, FAILS, Faults, SLOWED};
use super::history::STEP_S;
use super::traffic::Traffic;
use super::trends::{self, Trend};
use super::{HANDLER, JOB_PUTS, JOB_TAKES, JOB_TRIES, Meaning, SERVER};
use ringfort_base::sort;
use ringfort_proto::resource::{Resource, ResourceKind};

/// Symptoms that begin within this time of each other may belong together.
const RELATED_WITHIN_S: u64 = 60;
/// A failure and the failure that it causes are recorded at most two sampling steps apart.
const SAME_ONSET_S: u64 = 2 * STEP_S;
/// The minimum number of calls in one sampling step that shows that a fallen rate has recovered.
const RECOVERY_CALLS_MIN: f64 = 10.0;

/// A group of symptoms that probably have one cause.
#[derive(Debug, Clone)]
pub struct Cause {
    /// The symptom that is closest to the cause.
    pub lead: Trend,
    /// The symptoms that follow from the lead, the nearest effect first.
    pub effects: Vec<Trend>,
    /// The symptoms that began at about the same time in related components.
    pub related: Vec<Trend>,
}

/// Groups the current symptoms by their cause. Groups with failures come first.
pub fn find(traffic: &Traffic, dependencies: &Dependencies) -> Vec<Cause> {
    let explains = |cause: &Trend, effect: &Trend| explains(traffic, dependencies, cause, effect);
    let mut symptoms = symptoms(traffic, &explains);

    let mut causes: Vec<Cause> = Vec::new();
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

        causes.push(Cause {
            lead: chain.remove(0),
            effects: chain,
            related: Vec::new(),
        });
    }

    // Merge the chains that are related although neither explains the other.
    let mut groups = Vec::new();
    while !causes.is_empty() {
        let mut group = causes.remove(0);
        while let Some(index) = causes
            .iter()
            .position(|other| group.is_related_to(other, dependencies))
        {
            group.absorb(causes.remove(index));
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
    let count = |trend: &Trend| {
        traffic
            .total(&|series| *series == trend.series, RELATED_WITHIN_S)
            .calls
    };
    let distance = |symptom: &Trend| {
        (
            symptom.age_s.abs_diff(effect.age_s) / SAME_ONSET_S,
            (count(symptom) - count(effect)).abs(),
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

fn symptoms(traffic: &Traffic, explains: &dyn Fn(&Trend, &Trend) -> bool) -> Vec<Trend> {
    let Faults {
        certain: mut symptoms,
        mut possible,
    } = faults::find(traffic);
    sort::by_key(&mut symptoms, |symptom| {
        (
            symptom.change != FAILS,
            !symptom.series.is_request(),
            std::cmp::Reverse(symptom.age_s),
        )
    });

    // Drop the trends that a failure already implies (more failures, fewer successes), and the
    // trends that have ended.
    let mut trends = trends::find(&traffic.counts);
    trends.retain(|trend| {
        let has_fault = symptoms
            .iter()
            .any(|symptom| symptom.change == FAILS && symptom.series.is_sibling_of(&trend.series));
        !(has_fault && (trend.series.is_failure() || trend.is_fall()) || is_over(traffic, trend))
    });

    // Sort a change in the request rate before a change in the work that those requests cause.
    sort::by_key(&mut trends, |symptom| {
        (
            symptom.series.meaning(),
            !symptom.is_fall(),
            symptom.series.stage(),
            !symptom.series.is_request(),
        )
    });

    possible.retain(|symptom| {
        symptom.change == SLOWED || trends.iter().all(|trend| trend.series != symptom.series)
    });
    symptoms.extend(trends);

    while let Some(index) = possible
        .iter()
        .position(|symptom| symptoms.iter().any(|effect| explains(symptom, effect)))
    {
        symptoms.push(possible.remove(index));
    }
    symptoms
}

/// Whether a trend has ended. The comparison of rates lags, and would report an outage for another
/// minute after its end.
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
    let is_backlog = effect.series.meaning() == Meaning::Backlog;
    if !is_timing_plausible || !(effect.is_bad() || is_backlog) {
        return false;
    }

    if cause_component == effect_component {
        return explains_within_component(traffic, cause, effect);
    }
    if !cause.is_bad() {
        return false;
    }

    // Missing keys are an effect, never the cause, of a failure of the export that refreshes them.
    let is_miss = |trend: &Trend| trend.series.meaning() == Meaning::Missed;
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
            cause.series.is_nested()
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

    // If the caller kept working after its dependency began to fail, it does not need that
    // dependency.
    let last_good_s = effect.age_s + effect.uncertainty_s;
    if cause.change == FAILS && effect.change == FAILS && cause.age_s > last_good_s + SAME_ONSET_S {
        return false;
    }

    // A request with a refused token never reaches the handler, so no dependency explains it.
    if !can_propagate || effect.is_about_access() {
        return false;
    }

    // A 5xx response counts as a failed call of the app, but not as a failure of the handler. So
    // the handler's dependencies also count as direct dependencies of the app.
    let handler = ResourceKind::Export.named(HANDLER);
    let is_dependency = dependencies.used_by(&effect_component).any(is_used)
        || (effect_component == Resource::APP && dependencies.used_by(&handler).any(is_used));

    // A backlog builds up over time, but a call fails together with its dependency.
    is_dependency && (is_backlog || cause.began_with(effect))
}

fn explains_within_component(traffic: &Traffic, cause: &Trend, effect: &Trend) -> bool {
    let is_worker_failure =
        cause.series.activity != JOB_PUTS && cause.series.meaning() == Meaning::Failed;
    let workers_have_left = || {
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

    match (effect.series.meaning(), effect.series.result.as_str()) {
        (Meaning::Backlog, _) => is_worker_failure || workers_have_left(),
        (_, "group_full") => is_worker_failure || cause.series.meaning() == Meaning::Backlog,
        (_, "repeated") => {
            is_worker_failure && (cause.series.activity == JOB_TRIES || cause.series.is_refusal())
        }
        _ => false,
    }
}

impl Cause {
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

    pub fn absorb(&mut self, other: Self) {
        self.related.extend(
            [other.lead]
                .into_iter()
                .chain(other.effects)
                .chain(other.related),
        );
    }

    /// The resources in which a change could have caused these symptoms.
    pub fn suspects(&self, dependencies: &Dependencies) -> Vec<Resource> {
        let series = &self.lead.series;
        let mut suspects = BTreeSet::from_iter(self.lead.resources.iter().cloned());
        let is_setup_error = series.result == "server_unavailable"
            || ["401", "403", "407"].contains(&series.detail.as_str());
        if series.kind == SERVER && is_setup_error {
            // The app's code sees neither the server's address nor its secret, so the app is not a
            // suspect.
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
            || (series.kind == SERVER && series.detail == "407");
        if cannot_connect || (series.kind == "sink" && series.result == "failed") {
            suspects.insert(Resource::CALL_SETTINGS);
        }

        // Keys go missing when the task that refreshes them no longer runs.
        if let Some(bucket) = series.component()
            && series.meaning() == Meaning::Missed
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
        // export that put the job. So suspect the documents which that export reads.
        if let Some(server) = series.component()
            && series.kind == SERVER
            && ["400", "422"].contains(&series.detail.as_str())
        {
            let queues = dependencies
                .users_of(&server)
                .flat_map(|worker| dependencies.users_of(worker));
            let producers = queues.flat_map(|queue| dependencies.writers_of(queue));
            let inputs = producers.flat_map(|producer| dependencies.used_by(producer));
            suspects.extend(
                inputs
                    .filter(|resource| resource.kind == ResourceKind::Document)
                    .cloned(),
            );
        }

        // The series of a removed bucket has no name, so suspect every bucket that the failing
        // export uses.
        if series.is_nested() && series.kind != SERVER && series.object.is_empty() {
            let users = self
                .effects
                .iter()
                .filter_map(|effect| effect.series.component());
            let used = users.flat_map(|user| dependencies.reachable_from(&user));
            suspects.extend(
                used.filter(|resource| ResourceKind::parse(&series.kind) == Some(resource.kind)),
            );
        }

        // If only rates have changed, a related trend may be the origin rather than the lead. The
        // exception is a fall at a later stage of processing, which is only an effect.
        if !self.is_fault() {
            let origins = self
                .related
                .iter()
                .filter(|trend| !trend.is_fall() || trend.series.stage() <= series.stage());
            suspects.extend(origins.flat_map(|trend| trend.resources.iter().cloned()));
        }
        suspects.into_iter().collect()
    }

    fn is_related_to(&self, other: &Self, dependencies: &Dependencies) -> bool {
        let (own, theirs) = (&self.lead.series, &other.lead.series);
        if other.lead.change == FAILS || (other.is_fault() && theirs.kind == SERVER) {
            // Keep two failures in separate groups, unless they are the same error for the same
            // caller, or began together in the same component.
            let is_same_refusal =
                own.is_refusal() && own.is_request() && own.result == theirs.result;
            return (is_same_refusal && own.token == theirs.token)
                || (own.component() == theirs.component() && self.lead.began_with(&other.lead));
        }

        // When requests fail, the work that they would have caused falls too, even in components
        // without a known dependency on those requests.
        let fails_requests = self
            .symptoms()
            .any(|trend| trend.change == FAILS && trend.series.is_request());
        // Background work also falls when an earlier stage changes without failing.
        let is_downstream = own.stage() < theirs.stage() && theirs.stage() >= 2;
        if (fails_requests || is_downstream)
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
        self.symptoms().any(|own| {
            other
                .symptoms()
                .any(|theirs| own.began_with(theirs) && are_related(own, theirs))
        })
    }
}

impl Trend {
    pub fn is_fault(&self) -> bool {
        [FAILS, SLOWED].contains(&self.change)
    }

    /// Whether the trend means that requests fail, find nothing or are slow.
    fn is_bad(&self) -> bool {
        self.is_fault() || matches!(self.series.meaning(), Meaning::Failed | Meaning::Missed)
    }

    pub fn is_about_access(&self) -> bool {
        [
            "unauthorized",
            "forbidden",
            "device_blocked",
            "too_many_requests",
        ]
        .contains(&self.series.result.as_str())
            && !self.series.is_nested()
    }

    /// Whether the two trends began at about the same time, allowing for the uncertainty of both.
    pub fn began_with(&self, other: &Self) -> bool {
        let earliest_s = |trend: &Self| trend.age_s + trend.uncertainty_s.max(RELATED_WITHIN_S);
        self.age_s <= earliest_s(other) && other.age_s <= earliest_s(self)
    }
}
