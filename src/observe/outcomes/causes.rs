//! Groups faults and trends by their cause. A symptom is an effect of another if its component uses
//! the other's, and their times fit. The deepest symptom leads its group.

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
/// A failure and the failure that it causes are counted at most two steps apart.
const SAME_ONSET_S: u64 = 2 * STEP_S;
/// Fewer successes in one step do not show that a fall is over.
const RECOVERY_CALLS_MIN: f64 = 10.0;

/// A group of symptoms that probably have one cause.
#[derive(Debug, Clone)]
pub struct Cause {
    /// The symptom that is closest to the cause.
    pub lead: Trend,
    /// The symptoms that follow from the lead, the nearest effect first.
    pub effects: Vec<Trend>,
    /// The symptoms that began at about the same time in related components.
    pub beside: Vec<Trend>,
}

/// Groups the current symptoms by their cause. Groups with failures come first.
pub fn find(traffic: &Traffic, dependencies: &Dependencies) -> Vec<Cause> {
    let explains = |cause: &Trend, effect: &Trend| explains(traffic, dependencies, cause, effect);
    let mut symptoms = symptoms(traffic, &explains);

    let mut causes: Vec<Cause> = Vec::new();
    while !symptoms.is_empty() {
        // Start at the most informative symptom and follow its causes. Each is removed from
        // `symptoms`, because there can be a cycle: a worker may put jobs into its own queue.
        let mut chain = vec![symptoms.remove(0)];
        while let Some(at) = chain
            .first()
            .and_then(|lead| closest_cause(traffic, &symptoms, lead, &explains))
        {
            chain.insert(0, symptoms.remove(at));
        }

        // Add every symptom that a member of the chain explains.
        while let Some(at) = symptoms
            .iter()
            .position(|symptom| chain.iter().any(|known| explains(known, symptom)))
        {
            chain.push(symptoms.remove(at));
        }

        causes.push(Cause {
            lead: chain.remove(0),
            effects: chain,
            beside: Vec::new(),
        });
    }

    // Merge the chains that are related although neither explains the other.
    let mut groups = Vec::new();
    while !causes.is_empty() {
        let mut group = causes.remove(0);
        while let Some(at) = causes
            .iter()
            .position(|other| group.is_related_to(other, dependencies))
        {
            group.absorb(causes.remove(at));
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
    let ranked = candidates.map(|(at, symptom)| (at, !symptom.is_fault(), distance(symptom)));
    let closest = ranked.min_by(
        |(_, is_rate_change, one), (_, other_is_rate_change, other)| {
            (is_rate_change, one.0)
                .cmp(&(other_is_rate_change, other.0))
                .then(one.1.total_cmp(&other.1))
        },
    );
    closest.map(|(at, ..)| at)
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

    // Drop the trends that a failure already implies (more failures, fewer successes), and those
    // that are over.
    let mut trends = trends::find(&traffic.counts);
    trends.retain(|trend| {
        let has_fault = symptoms
            .iter()
            .any(|symptom| symptom.change == FAILS && symptom.series.is_sibling_of(&trend.series));
        !(has_fault && (trend.series.is_failure() || trend.is_fall()) || is_over(traffic, trend))
    });

    // A change in the requests comes before the work that they cause.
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

    while let Some(at) = possible
        .iter()
        .position(|symptom| symptoms.iter().any(|effect| explains(symptom, effect)))
    {
        symptoms.push(possible.remove(at));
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
    let Some((used, user)) = cause.series.component().zip(effect.series.component()) else {
        return false;
    };
    let is_in_time = cause.age_s + cause.uncertainty_s + RELATED_WITHIN_S >= effect.age_s;
    let is_backlog = effect.series.meaning() == Meaning::Backlog;
    if !is_in_time || !(effect.is_bad() || is_backlog) {
        return false;
    }

    if used == user {
        return explains_within_component(traffic, cause, effect);
    }
    if !cause.is_bad() {
        return false;
    }

    // Keys go missing some time after the export that renews them has begun to fail, and not the
    // other way round.
    let is_miss = |trend: &Trend| trend.series.meaning() == Meaning::Missed;
    if is_miss(effect) && dependencies.fillers_of(&user).any(|export| *export == used) {
        return cause.change == FAILS;
    }
    if is_miss(cause) && dependencies.fillers_of(&used).any(|export| *export == user) {
        return false;
    }

    // A removed bucket has no name in its series.
    let is_used = |resource: &Resource| {
        resource.kind == used.kind && (resource.name == used.name || used.name.is_empty())
    };

    let can_propagate = match used.kind {
        // Only the jobs of a queue depend on its worker, and its puts do not.
        ResourceKind::Export => effect.series.activity != JOB_PUTS,
        ResourceKind::Server => true,
        // The results of other callers do not affect the app, so only its own requests count.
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

    // The caller went on working after its dependency had begun to fail, so it can do without it.
    let last_good_s = effect.age_s + effect.uncertainty_s;
    if cause.change == FAILS && effect.change == FAILS && cause.age_s > last_good_s + SAME_ONSET_S {
        return false;
    }

    // A refused token never reaches the handler, so no dependency explains it.
    if !can_propagate || effect.is_about_access() {
        return false;
    }

    // A handler that responds with a 5xx has not failed itself, so the app's calls also depend on
    // what it uses.
    let handler = ResourceKind::Export.named(HANDLER);
    let is_dependency = dependencies.used_by(&user).any(is_used)
        || (user == Resource::APP && dependencies.used_by(&handler).any(is_used));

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
            .chain(&self.beside)
    }

    /// Whether something fails or is slow. Otherwise only rates have changed, which may be
    /// intended.
    pub fn is_fault(&self) -> bool {
        self.symptoms().any(Trend::is_fault)
    }

    pub fn absorb(&mut self, other: Self) {
        self.beside.extend(
            [other.lead]
                .into_iter()
                .chain(other.effects)
                .chain(other.beside),
        );
    }

    /// The resources whose change could have caused this.
    pub fn suspects(&self, dependencies: &Dependencies) -> Vec<Resource> {
        let series = &self.lead.series;
        let mut suspects = BTreeSet::from_iter(self.lead.resources.iter().cloned());
        let is_setup_error = series.result == "server_unavailable"
            || ["401", "403", "407"].contains(&series.detail.as_str());
        if series.kind == SERVER && is_setup_error {
            // The app's code sees neither the address nor the secret.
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

        // Keys go missing when the task that renews them no longer runs.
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

        // A server that rejects the content of a job's request may get it from the export that has
        // put the job.
        if let Some(server) = series.component()
            && series.kind == SERVER
            && ["400", "422"].contains(&series.detail.as_str())
        {
            let queues = dependencies
                .users_of(&server)
                .flat_map(|worker| dependencies.users_of(worker));
            let producers = queues.flat_map(|queue| dependencies.fillers_of(queue));
            let inputs = producers.flat_map(|producer| dependencies.used_by(producer));
            suspects.extend(
                inputs
                    .filter(|resource| resource.kind == ResourceKind::Document)
                    .cloned(),
            );
        }

        // The series of a removed bucket does not name it, so any bucket of the failing export may
        // be the one.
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

        // Among changes of rate, the lead need not be the origin. A fall at a later stage is only
        // an effect.
        if !self.is_fault() {
            let origins = self
                .beside
                .iter()
                .filter(|trend| !trend.is_fall() || trend.series.stage() <= series.stage());
            suspects.extend(origins.flat_map(|trend| trend.resources.iter().cloned()));
        }
        suspects.into_iter().collect()
    }

    fn is_related_to(&self, other: &Self, dependencies: &Dependencies) -> bool {
        let (own, theirs) = (&self.lead.series, &other.lead.series);
        if other.lead.change == FAILS || (other.is_fault() && theirs.kind == SERVER) {
            // Two failures stay apart, unless they are one refusal of one caller or show in one
            // component.
            let is_same_refusal =
                own.is_refusal() && own.is_request() && own.result == theirs.result;
            return (is_same_refusal && own.token == theirs.token)
                || (own.component() == theirs.component() && self.lead.began_with(&other.lead));
        }

        // When requests fail, the work that they would have caused falls, also in components that
        // nothing links to them.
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
        let are_related = |one: &Trend, other: &Trend| {
            one.resources
                .iter()
                .any(|resource| other.resources.contains(resource))
                || (is_part_of_app(one) && is_part_of_app(other))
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

    /// Whether the periods in which the two may have begun are close together.
    pub fn began_with(&self, other: &Self) -> bool {
        let earliest_s = |trend: &Self| trend.age_s + trend.uncertainty_s.max(RELATED_WITHIN_S);
        self.age_s <= earliest_s(other) && other.age_s <= earliest_s(self)
    }
}
