//! Joins the lasting changes, the alarms and the app's errors, so that the report states each cause
//! once.

use serde_json::Value;

use super::{Finding, parse_at};
use crate::bundle::documents::{Documents, items, list, number, text};
use crate::history::trends::view::Impact;
use ringfort_base::{time, units};
use ringfort_observe::outcomes::dependencies::RecentError;
use ringfort_observe::outcomes::faults::{FAILS, SLOWED};
use ringfort_observe::outcomes::{EXPORT, SERVER, Series, WAITING};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerName, Resource, ResourceKind};

/// An error without an alarm is a current problem if it has occurred this often, and this recently.
const ERROR_COUNT_MIN: u64 = 3;
const ERROR_AGE_S_MAX: u64 = 120;
/// The most errors that one finding shows. The most frequent come first, and the list can be long,
/// because some errors quote a time or an address that differs in each.
const ERRORS_SHOWN_MAX: usize = 5;
/// The last errors of a server and of its caller are at most this far apart, if one caused the
/// other.
const ERROR_GAP_S_MAX: u64 = 10;
/// The onset of an older cause is known only to five minutes.
const ONSET_SLACK_MS: u64 = 5 * 60_000;
/// An app raises its alarm about a silent device within this time.
const SILENCE_MS_MAX: u64 = 30 * 60_000;

/// A lasting change in the outcomes, as read from the bundle.
struct LastingChange {
    finding: Finding,
    series: Series,
    change: String,
    impact: Impact,
    is_fault: bool,
    affected: Vec<Resource>,
    /// The sources that fill the bucket, if the change is about missing keys.
    sources: Vec<Resource>,
}

/// Moves failures into `now`, each with the alarms that follow from it. Returns the changes that
/// may be intended.
pub(super) fn join(documents: &Documents, now: &mut Vec<Finding>) -> Vec<Finding> {
    let mut root_causes: Vec<Finding> = Vec::new();
    let mut trends = Vec::new();
    for change in list(documents, "outcomes", "/changes") {
        let mut cause = LastingChange::read(documents, change);
        if let Some(at) = now.iter().position(|alarm| cause.is_explained_by(alarm)) {
            root_causes.push(now.remove(at));
        }

        for alarm in Vec::from_iter(now.extract_if(.., |alarm| cause.explains(alarm))) {
            cause.finding.consequences.extend(consequence_lines(alarm));
            cause.is_fault = true;
        }

        let app_alarms =
            Vec::from_iter(now.extract_if(.., |alarm| cause.may_silence_objects(alarm)));
        cause.is_fault |= !app_alarms.is_empty();
        cause
            .finding
            .concurrent_changes
            .splice(..0, app_alarms.into_iter().map(|alarm| alarm.cause));

        match root_causes
            .iter_mut()
            .find(|alarm| cause.is_explained_by(alarm))
        {
            Some(alarm) => cause.attach_to(alarm),
            None if cause.is_fault => root_causes.push(cause.finding),
            None => trends.push(cause.finding),
        }
    }

    root_causes.extend(ended_server_failures(documents, now));

    // Critical findings come first, then the causes found here, then the rest.
    now.splice(..0, root_causes);
    let critical = Vec::from_iter(now.extract_if(.., |it| it.is_critical));
    now.splice(..0, critical);

    add_errors(documents, now);
    trends
}

/// Finds each server whose errors have ended together with those of an export that calls it, and
/// makes that export's alarms its consequences. This is needed because alarms outlast their cause,
/// and a bundle is usually made after the cause has ended.
fn ended_server_failures(documents: &Documents, now: &mut Vec<Finding>) -> Vec<Finding> {
    let errors = list(documents, "outcomes", "/errors")
        .iter()
        .filter_map(|it| parse_at::<RecentError>(it, ""));
    let errors = Vec::from_iter(errors.filter(|it| it.count >= ERROR_COUNT_MIN));

    let mut found = Vec::new();
    for error in errors.iter().filter(|it| it.age_s > ERROR_GAP_S_MAX) {
        let [
            server @ Resource {
                kind: ResourceKind::Server,
                ..
            },
            callers @ ..,
        ] = &*error.resources
        else {
            continue;
        };

        let effects = errors.iter().filter(|effect| {
            effect
                .resources
                .first()
                .is_some_and(|export| callers.contains(export))
        });
        let effects = Vec::from_iter(
            effects.filter(|effect| effect.age_s.abs_diff(error.age_s) <= ERROR_GAP_S_MAX),
        );

        let is_effect = |alarm: &mut Finding| {
            let is_affected = |resource: &Resource| {
                *resource != Resource::APP
                    && effects
                        .iter()
                        .any(|error| error.resources.contains(resource))
            };
            matches!(
                alarm.code,
                Some(Code::AppFailing | Code::JobsDead | Code::TaskFailing)
            ) && alarm.resources.iter().any(is_affected)
        };

        let alarms = Vec::from_iter(now.extract_if(.., is_effect));
        let Some(since) = alarms.iter().map(|alarm| alarm.since.clone()).min() else {
            continue;
        };
        found.push(Finding {
            cause: format!(
                "Calls to {server} have failed {} times, most recently {} ago.",
                error.count,
                units::duration(error.age_s)
            ),
            since,
            errors: [error]
                .into_iter()
                .chain(effects)
                .map(|it| it.reason.clone())
                .collect(),
            to_do:
                "The app's errors ended with those of that server. Ask its operator what happened."
                    .to_owned(),
            consequences: alarms.into_iter().flat_map(consequence_lines).collect(),
            ..Finding::default()
        });
    }
    found
}

/// The lines that an alarm adds below its cause.
fn consequence_lines(alarm: Finding) -> impl Iterator<Item = String> {
    // Dead and parked work needs an action even after its cause is fixed.
    let outlasts_cause = matches!(alarm.code, Some(Code::JobsDead | Code::SinkParked));
    let line = if outlasts_cause {
        format!("{} {}", alarm.cause, alarm.to_do)
    } else {
        alarm.cause
    };
    [line].into_iter().chain(alarm.consequences)
}

/// Adds each recent error of the app to the alarm about its export, queue, task or sink.
fn add_errors(documents: &Documents, now: &mut Vec<Finding>) {
    for error in list(documents, "outcomes", "/errors") {
        let reason = text(error, "/reason");
        if now.iter().any(|finding| finding.errors.contains(&reason)) {
            continue;
        }

        let resources = known_resources(error, "/resources");
        // Every finding about the app names it, so match the app only for an error of its process.
        let is_shared = |resource: &Resource| {
            resources.first() == Some(resource)
                || (*resource != Resource::APP && resources.contains(resource))
        };
        let is_about_error = |finding: &&mut Finding| {
            finding.code != Some(Code::AppAlarm) && finding.resources.iter().any(is_shared)
        };

        // An error of a server gets no finding of its own, because any busy server sometimes drops
        // a connection.
        let concerns_app = resources
            .first()
            .is_some_and(|it| it.kind != ResourceKind::Server);
        let count = number(error, "/count").unwrap_or(0);
        if let Some(finding) = now.iter_mut().find(is_about_error) {
            // A lasting change already has the errors since its onset.
            let has_room = finding.code.is_some() && finding.errors.len() < ERRORS_SHOWN_MAX;
            if has_room {
                finding.errors.push(reason);
            }
        } else if concerns_app
            && count >= ERROR_COUNT_MIN
            && number(error, "/age_s").is_some_and(|age_s| age_s <= ERROR_AGE_S_MAX)
        {
            let component = resources.first().cloned().unwrap_or(Resource::APP);
            now.push(Finding {
                cause: format!(
                    "Some calls of {component} have failed with one error: {count} times, the last within two minutes."
                ),
                to_do: "The app's log at the site has the full errors.".to_owned(),
                errors: vec![reason],
                resources,
                ..Finding::default()
            });
        }
    }
}

impl LastingChange {
    fn read(documents: &Documents, value: &Value) -> Self {
        let texts = |at| {
            items(value, at)
                .iter()
                .map(|it| text(it, ""))
                .collect::<Vec<_>>()
        };
        let change = text(value, "/change");

        // Older bundles have no impact. An impact that only a newer release knows counts as a
        // failure, so that it does not appear harmless.
        let impact = value.get("impact").map_or(Impact::Changed, |impact| {
            parse_at(impact, "").unwrap_or(Impact::WorkFails)
        });
        let is_fault = impact != Impact::Changed;
        let needs_caveat = !is_fault && change != "floods";

        let mut evidence = Vec::from_iter(hot_key(documents, value));
        evidence.extend(missing_secret(documents, value));
        evidence.extend(
            texts("/meanwhile")
                .into_iter()
                .map(|it| format!("Meanwhile: {it}")),
        );

        let finding = Finding {
            cause: format!("{} {}", text(value, "/text"), text(value, "/trigger"))
                .trim_end()
                .to_owned(),
            code: None,
            is_critical: false,
            resources: known_resources(value, "/resources"),
            since: text(value, "/since"),
            linked: texts("/linked"),
            errors: texts("/errors")
                .into_iter()
                .chain(sink_error(documents, value))
                .collect(),
            evidence,
            unknown: match documents.get("outcomes") {
                Some(outcomes) if needs_caveat => text(outcomes, "/caveat"),
                Some(_) | None => String::new(),
            },
            to_do: text(value, "/to_do"),
            consequences: texts("/effects"),
            concurrent_changes: texts("/beside"),
            shortly_before: texts("/shortly_before"),
        };

        let affected = known_resources(value, "/affected");
        let series: Series = parse_at(value, "").unwrap_or_default();
        let sources = sources_of_missing_keys(documents, &series);
        Self {
            finding,
            series,
            change,
            impact,
            is_fault,
            affected,
            sources,
        }
    }

    /// Whether the alarm is a deeper cause of this change, or reports the same problem more
    /// exactly.
    fn is_explained_by(&self, alarm: &Finding) -> bool {
        let Some(code) = alarm.code else {
            return false;
        };
        if self.series.kind == SERVER {
            return false;
        }

        let result = self.series.result.as_str();
        let names_component = self
            .series
            .component()
            .is_some_and(|it| alarm.resources.contains(&it));

        if matches!(code, Code::AccessRefused | Code::RequestsRefused) {
            // The last resource is the caller.
            let names_caller = self
                .finding
                .resources
                .last()
                .is_some_and(|it| alarm.resources.contains(it));
            let is_same_kind =
                (code == Code::AccessRefused) == ["unauthorized", "forbidden"].contains(&result);
            return is_same_kind
                && self.series.is_refusal()
                && self.series.is_request()
                && names_caller;
        }

        if matches!(code, Code::AppFailing | Code::AppBehind) {
            return result == "app_unavailable" && alarm.resources == [Resource::APP];
        }
        if code == Code::SourceFailed && self.sources.iter().any(|it| alarm.resources.contains(it))
        {
            return self.finding.linked.is_empty() && alarm.since <= self.finding.since;
        }
        if matches!(
            code,
            Code::SinkBehind | Code::SinkParked | Code::SiteFailing | Code::SourceFailed
        ) {
            return names_component && matches!(self.series.kind.as_str(), "sink" | "source");
        }
        if code == Code::QueueUnattended {
            return names_component && (result == WAITING || result == "group_full");
        }

        let slows = matches!(
            code,
            Code::Starved | Code::MemoryShort | Code::SlowDisk | Code::IndexSlow | Code::LinkSlow
        );
        let is_down = matches!(
            code,
            Code::MemberDown | Code::MemberVanished | Code::CrashLoop | Code::LinkBroken
        );
        match result {
            _ if self.change == SLOWED => {
                slows && self.finding.linked.is_empty() && !self.is_much_older(alarm)
            }
            "busy" | "too_slow" => slows || code == Code::IndexBehind,
            "no_quorum" | "no_contact" | "outcome_unknown" | "app_unavailable"
            | "object_unavailable" => is_down || code == Code::NoQuorum,
            "disk_full" => matches!(code, Code::DiskFull | Code::DiskForecast),
            _ => result == code.name(),
        }
    }

    /// Whether the alarm is a consequence of this change.
    fn explains(&self, alarm: &Finding) -> bool {
        let Some(code) = alarm.code else { return false };
        let of_kind = |kind| alarm.resources.iter().filter(move |it| it.kind == kind);
        let covers = |kind| {
            of_kind(kind).next().is_some() && of_kind(kind).all(|it| self.affected.contains(it))
        };

        // These alarms can stay raised for a long time, and a mere slowdown causes none of them.
        let needs_failure = matches!(
            code,
            Code::JobsDead | Code::SinkParked | Code::RequestsRefused
        );
        if needs_failure && (self.impact == Impact::WorkSlow || self.is_much_older(alarm)) {
            return false;
        }

        if code == Code::RequestsRefused {
            let concerns_app = alarm
                .resources
                .iter()
                .all(|it| it.kind != ResourceKind::Bucket);
            let is_underlying_cause = [EXPORT, SERVER].contains(&self.series.kind.as_str())
                || !self.finding.consequences.is_empty();
            return is_underlying_cause
                && (covers(ResourceKind::Bucket)
                    || (concerns_app
                        && self.impact == Impact::RequestsFail
                        && self.affected.contains(&Resource::APP)));
        }

        let kinds = [
            (Code::AppFailing, ResourceKind::Export),
            (Code::AppBehind, ResourceKind::Class),
            (Code::JobsDead, ResourceKind::Bucket),
            (Code::QueueUnattended, ResourceKind::Bucket),
            (Code::TaskFailing, ResourceKind::Task),
            (Code::SinkBehind, ResourceKind::Sink),
            (Code::SinkParked, ResourceKind::Sink),
        ];
        (self.is_fault || !self.finding.consequences.is_empty())
            && kinds
                .into_iter()
                .any(|(it, kind)| it == code && covers(kind))
    }

    /// Whether the calls of devices began to fail shortly before their objects raised this alarm.
    /// The app cannot know that, so its own advice does not mention it.
    fn may_silence_objects(&self, alarm: &Finding) -> bool {
        // The refusal of a single device must not replace an alarm about other devices as the
        // reported cause.
        let is_fleet_refused = ["unauthorized", "device_blocked"]
            .contains(&self.series.result.as_str())
            && (self.impact == Impact::RequestsFail || !self.finding.linked.is_empty())
            && CallerName(&self.series.token).resource().kind == ResourceKind::Fleet;
        let fails_app_calls =
            self.impact == Impact::RequestsFail && self.affected.contains(&Resource::APP);
        let concerns_objects = alarm.code == Some(Code::AppAlarm)
            && alarm
                .resources
                .iter()
                .any(|it| it.kind == ResourceKind::Class);

        let times = time::parse_rfc3339(&alarm.since).zip(time::parse_rfc3339(&self.finding.since));
        let is_soon_after = times.is_some_and(|(raised_ms, began_ms)| {
            (began_ms..began_ms + SILENCE_MS_MAX).contains(&raised_ms)
        });
        (is_fleet_refused || fails_app_calls) && concerns_objects && is_soon_after
    }

    /// Whether the alarm was raised clearly before this change began.
    fn is_much_older(&self, alarm: &Finding) -> bool {
        let times = time::parse_rfc3339(&alarm.since).zip(time::parse_rfc3339(&self.finding.since));
        times.is_some_and(|(raised_ms, began_ms)| raised_ms + ONSET_SLACK_MS < began_ms)
    }

    /// Adds this change to the finding of the alarm that explains it.
    fn attach_to(self, alarm: &mut Finding) {
        // Prefer the changes that are linked to a failure. Unlike an alarm, it records when calls
        // last succeeded.
        if self.change == FAILS && alarm.code.is_some_and(Code::is_of_use) {
            if alarm.concurrent_changes.is_empty() {
                alarm.linked.clear();
            }
            let new = Vec::from_iter(
                self.finding
                    .linked
                    .into_iter()
                    .filter(|line| !alarm.linked.contains(line)),
            );
            alarm.linked.extend(new);
        }

        alarm.concurrent_changes.extend(
            [self.finding.cause]
                .into_iter()
                .chain(self.finding.concurrent_changes),
        );
        alarm.consequences.extend(self.finding.consequences);
        alarm.errors.extend(self.finding.errors);
    }
}

/// Parses the resources at `pointer`, and skips the kinds that only a newer release knows.
fn known_resources(value: &Value, pointer: &str) -> Vec<Resource> {
    items(value, pointer)
        .iter()
        .filter_map(|it| parse_at(it, ""))
        .collect()
}

fn sources_of_missing_keys(documents: &Documents, series: &Series) -> Vec<Resource> {
    let fills_bucket = |source: &&Value| {
        series.is_miss() && series.kind == "bucket" && text(source, "/bucket") == series.object
    };
    let sources = list(documents, "sources", "/sources")
        .iter()
        .filter(fills_bucket);
    sources
        .map(|source| ResourceKind::Source.named(&text(source, "/name")))
        .collect()
}

/// Notes that no secret is set for a server which refuses calls with 401 or 403.
fn missing_secret(documents: &Documents, change: &Value) -> Option<String> {
    let is_refused = text(change, "/kind") == SERVER
        && ["401", "403"].contains(&text(change, "/detail").as_str());
    let lacks_secret = |server: &Value| {
        server.get("name") == change.get("object") && text(server, "/has_secret") == "false"
    };
    let servers = list(documents, "app", "/app/servers");

    if is_refused && servers.iter().any(lacks_secret) {
        Some("No secret is set for this server.".to_owned())
    } else {
        None
    }
}

/// Why the last request of the change's sink has failed.
fn sink_error(documents: &Documents, change: &Value) -> Option<String> {
    let is_same_sink =
        |sink: &&Value| text(change, "/kind") == "sink" && sink.get("name") == change.get("object");
    let sink = list(documents, "sinks", "/sinks")
        .iter()
        .find(is_same_sink)?;
    Some(sink.get("failure")?.as_str()?.to_owned())
}

/// Describes the key that gets most of the sampled requests to the change's bucket, if there is
/// such a key.
fn hot_key(documents: &Documents, change: &Value) -> Option<String> {
    let keys = list(documents, "requests", "/busiest")
        .iter()
        .filter(|it| it.get("bucket") == change.get("object"));
    let requests = |key: &Value| key.get("requests").and_then(Value::as_u64).unwrap_or(0);

    // Requests are counted per key regardless of their result. The busiest key therefore explains
    // conflicts or a rise in load, but not misses.
    let result = text(change, "/result");
    let is_load_related = ["condition_failed", "siblings"].contains(&result.as_str())
        || (result == "ok" && text(change, "/change") == "rose");
    if !is_load_related {
        return None;
    }

    let first = keys.clone().next()?;
    let is_hot = requests(first) >= 500 && requests(first) * 2 > keys.map(requests).sum::<u64>();
    if !is_hot {
        return None;
    }

    Some(format!(
        "One key of that bucket stands out, with about {} recent requests. Its hash is {}.",
        requests(first),
        text(first, "/hash")
    ))
}
