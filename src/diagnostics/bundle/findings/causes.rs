//! Correlates alarms, app errors and lasting changes, so that a diagnostics bundle's report states
//! each cause once.
//!
//! A *lasting change* is a sustained shift in the rate, errors or latency of requests or background
//! work. The *app* is the customer's deployed code, and an *export* is one of its functions.

use serde_json::Value;

use super::{Finding, parse_at};
use crate::bundle::documents::{Documents, document_items, items_at, number_at, text_at};
use crate::history::trends::view::Impact;
use ringfort_base::{time, units};
use ringfort_observe::outcomes::Series;
use ringfort_observe::outcomes::dependencies::RecentError;
use ringfort_observe::outcomes::trends::ChangeKind;
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerLabel, Resource, ResourceKind};

/// An error without an alarm is reported as a problem only if it has occurred at least this often.
const ERROR_OCCURRENCES_MIN: u64 = 3;
/// An error without an alarm is reported as a current problem only if it last occurred within this
/// many seconds.
const ERROR_AGE_S_MAX: u64 = 120;
/// The maximum number of errors that one finding shows, most frequent first. The full list can be
/// long, because errors that quote a time or an address all count as different.
const ERRORS_SHOWN_MAX: usize = 5;
/// An app error is attributed to an external server's error only if their last occurrences are at
/// most this many seconds apart. A server counts as recovered once its last error is older than
/// this.
const RELATED_ERROR_GAP_S_MAX: u64 = 10;
/// The tolerance for comparing the start times of alarms and lasting changes. Unless a change is
/// recent, its start is known only to within five minutes.
const START_TIME_TOLERANCE_MS: u64 = 5 * 60_000;
/// The longest expected delay between a device's last call to the app and the app's alarm about the
/// missing calls.
const APP_ALARM_DELAY_MS_MAX: u64 = 30 * 60_000;

/// A lasting change in the outcomes of requests or background work, as read from the bundle.
struct LastingChange {
    finding: Finding,
    series: Series,
    change_kind: ChangeKind,
    impact: Impact,
    /// Whether the change is reported as a problem: it is a failure or a slowdown, or it may have
    /// caused alarms.
    is_fault: bool,
    affected_resources: Vec<Resource>,
    /// The import sources that load data into the affected bucket. Empty unless the change is about
    /// reads of missing keys.
    import_sources: Vec<Resource>,
}

/// Merges the bundle's lasting changes into `current_findings`:
/// - A change that an alarm explains is added to that alarm's finding.
/// - A change that is a failure or a slowdown, or that has caused alarms, becomes a new finding.
///
/// Returns the remaining changes, which may be intentional.
pub(super) fn correlate(
    documents: &Documents,
    current_findings: &mut Vec<Finding>,
) -> Vec<Finding> {
    let mut root_causes: Vec<Finding> = Vec::new();
    let mut remaining_changes = Vec::new();
    for change_json in document_items(documents, "outcomes", "/changes") {
        let mut change = LastingChange::read(documents, change_json);
        if let Some(index) = current_findings
            .iter()
            .position(|alarm| change.is_explained_by(alarm))
        {
            root_causes.push(current_findings.remove(index));
        }

        for alarm in Vec::from_iter(current_findings.extract_if(.., |alarm| change.explains(alarm)))
        {
            change.finding.consequences.extend(consequence_lines(alarm));
            change.is_fault = true;
        }

        let app_alarms = Vec::from_iter(
            current_findings.extract_if(.., |alarm| change.may_explain_app_alarm(alarm)),
        );
        change.is_fault |= !app_alarms.is_empty();
        change
            .finding
            .concurrent_changes
            .splice(..0, app_alarms.into_iter().map(|alarm| alarm.cause));

        match root_causes
            .iter_mut()
            .find(|alarm| change.is_explained_by(alarm))
        {
            Some(alarm) => change.attach_to(alarm),
            None if change.is_fault => root_causes.push(change.finding),
            None => remaining_changes.push(change.finding),
        }
    }

    root_causes.extend(recovered_server_findings(documents, current_findings));

    // Critical findings come first, then `root_causes`, then the rest.
    current_findings.splice(..0, root_causes);
    let critical_findings =
        Vec::from_iter(current_findings.extract_if(.., |finding| finding.is_critical));
    current_findings.splice(..0, critical_findings);

    add_errors(documents, current_findings);
    remaining_changes
}

/// Reports external servers that were failing and have recovered. The app's alarms usually outlast
/// such a failure, and would otherwise appear with no cause.
///
/// If an export calls such a server and their errors stopped at about the same time, the export's
/// alarms move from `current_findings` to the consequences of the server's finding.
fn recovered_server_findings(
    documents: &Documents,
    current_findings: &mut Vec<Finding>,
) -> Vec<Finding> {
    let errors = document_items(documents, "outcomes", "/errors")
        .iter()
        .filter_map(|error| parse_at::<RecentError>(error, ""));
    let errors = Vec::from_iter(errors.filter(|error| error.count >= ERROR_OCCURRENCES_MIN));

    let mut findings = Vec::new();
    for error in errors
        .iter()
        .filter(|error| error.age_s > RELATED_ERROR_GAP_S_MAX)
    {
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

        let caller_errors = errors.iter().filter(|caller_error| {
            caller_error
                .resources
                .first()
                .is_some_and(|export| callers.contains(export))
        });
        let caller_errors = Vec::from_iter(caller_errors.filter(|caller_error| {
            caller_error.age_s.abs_diff(error.age_s) <= RELATED_ERROR_GAP_S_MAX
        }));

        let is_consequence = |alarm: &mut Finding| {
            let is_affected = |resource: &Resource| {
                *resource != Resource::APP
                    && caller_errors
                        .iter()
                        .any(|error| error.resources.contains(resource))
            };
            matches!(
                alarm.code,
                Some(Code::AppFailing | Code::JobsDead | Code::TaskFailing)
            ) && alarm.resources.iter().any(is_affected)
        };

        let alarms = Vec::from_iter(current_findings.extract_if(.., is_consequence));
        let Some(since) = alarms.iter().map(|alarm| alarm.since.clone()).min() else {
            continue;
        };
        findings.push(Finding {
            cause: format!(
                "Calls to {server} have failed {} times, most recently {} ago.",
                error.count,
                units::duration(error.age_s)
            ),
            since,
            errors: [error]
                .into_iter()
                .chain(caller_errors)
                .map(|error| error.reason.clone())
                .collect(),
            to_do:
                "The app's errors ended with those of that server. Ask its operator what happened."
                    .to_owned(),
            consequences: alarms.into_iter().flat_map(consequence_lines).collect(),
            ..Finding::default()
        });
    }
    findings
}

/// The lines that describe `alarm` when it is listed as a consequence of another finding.
fn consequence_lines(alarm: Finding) -> impl Iterator<Item = String> {
    // Keep the advice for dead-lettered jobs and sink deliveries. They need an operator's action
    // even after the cause is fixed.
    let outlasts_cause = matches!(alarm.code, Some(Code::JobsDead | Code::SinkParked));
    let line = if outlasts_cause {
        format!("{} {}", alarm.cause, alarm.to_do)
    } else {
        alarm.cause
    };
    [line].into_iter().chain(alarm.consequences)
}

/// Adds each recent error to the alarm finding about the affected export, queue, task or sink. A
/// recurring app error that matches no finding gets a new one.
fn add_errors(documents: &Documents, current_findings: &mut Vec<Finding>) {
    for error in document_items(documents, "outcomes", "/errors") {
        let reason = text_at(error, "/reason");
        if current_findings
            .iter()
            .any(|finding| finding.errors.contains(&reason))
        {
            continue;
        }

        let resources = known_resources(error, "/resources");
        // An error matches a finding if they share a resource. `Resource::APP` counts only if it is
        // the error's first resource, which is the component that failed. Without this restriction,
        // the error would match every finding about the app.
        let is_error_resource = |resource: &Resource| {
            resources.first() == Some(resource)
                || (*resource != Resource::APP && resources.contains(resource))
        };
        let matches_error = |finding: &&mut Finding| {
            finding.code != Some(Code::AppAlarm) && finding.resources.iter().any(is_error_resource)
        };

        // An external server's error gets no finding of its own, because any busy server sometimes
        // drops a connection.
        let concerns_app = resources
            .first()
            .is_some_and(|resource| resource.kind != ResourceKind::Server);
        let error_count = number_at(error, "/count").unwrap_or(0);
        if let Some(finding) = current_findings.iter_mut().find(matches_error) {
            // A finding without an alarm code is a lasting change, which already lists its errors.
            let should_add_error =
                finding.code.is_some() && finding.errors.len() < ERRORS_SHOWN_MAX;
            if should_add_error {
                finding.errors.push(reason);
            }
        } else if concerns_app
            && error_count >= ERROR_OCCURRENCES_MIN
            && number_at(error, "/age_s").is_some_and(|age_s| age_s <= ERROR_AGE_S_MAX)
        {
            let component = resources.first().cloned().unwrap_or(Resource::APP);
            current_findings.push(Finding {
                cause: format!(
                    "Some calls of {component} have failed with one error: {error_count} times, the last within two minutes."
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
    fn read(documents: &Documents, change_json: &Value) -> Self {
        let texts_at = |pointer| {
            items_at(change_json, pointer)
                .iter()
                .map(|item| text_at(item, ""))
                .collect::<Vec<_>>()
        };
        let change_kind = ChangeKind::from_name(&text_at(change_json, "/change"));

        // Older releases omit `impact`, which then defaults to `Changed`. A newer release may send
        // an unknown value. Treat that as a fault, so that it does not appear harmless.
        let impact = change_json.get("impact").map_or(Impact::Changed, |impact| {
            parse_at(impact, "").unwrap_or(Impact::WorkFails)
        });
        let is_fault = impact != Impact::Changed;
        let may_be_intentional = !is_fault && change_kind != ChangeKind::Floods;

        let mut evidence = Vec::from_iter(describe_hot_key(documents, change_json));
        evidence.extend(describe_missing_secret(documents, change_json));
        evidence.extend(
            texts_at("/meanwhile")
                .into_iter()
                .map(|line| format!("Meanwhile: {line}")),
        );

        let finding = Finding {
            cause: format!(
                "{} {}",
                text_at(change_json, "/text"),
                text_at(change_json, "/trigger")
            )
            .trim_end()
            .to_owned(),
            code: None,
            is_critical: false,
            resources: known_resources(change_json, "/resources"),
            since: text_at(change_json, "/since"),
            linked_changes: texts_at("/linked"),
            errors: texts_at("/errors")
                .into_iter()
                .chain(sink_error(documents, change_json))
                .collect(),
            evidence,
            unknown: match documents.get("outcomes") {
                Some(outcomes) if may_be_intentional => text_at(outcomes, "/caveat"),
                Some(_) | None => String::new(),
            },
            to_do: text_at(change_json, "/to_do"),
            consequences: texts_at("/effects"),
            concurrent_changes: texts_at("/beside"),
            shortly_before: texts_at("/shortly_before"),
        };

        let affected_resources = known_resources(change_json, "/affected");
        let series: Series = parse_at(change_json, "").unwrap_or_default();
        let import_sources = import_sources_for_missing_keys(documents, &series);
        Self {
            finding,
            series,
            change_kind,
            impact,
            is_fault,
            affected_resources,
            import_sources,
        }
    }

    /// Whether the alarm is a deeper cause of this change, or reports the same problem more
    /// precisely.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other results match the alarm of their name"
    )]
    fn is_explained_by(&self, alarm: &Finding) -> bool {
        let Some(code) = alarm.code else {
            return false;
        };
        if self.series.kind == SeriesKind::Server {
            return false;
        }

        let result = &self.series.result;
        let is_same_component = self
            .series
            .component()
            .is_some_and(|resource| alarm.resources.contains(&resource));

        if matches!(code, Code::AccessRefused | Code::RequestsRefused) {
            // A lasting change lists the caller, such as a token, last among its resources.
            let is_same_caller = self
                .finding
                .resources
                .last()
                .is_some_and(|resource| alarm.resources.contains(resource));
            let is_same_refusal_kind = (code == Code::AccessRefused) == result.is_access_denied();
            return is_same_refusal_kind
                && self.series.is_error_code()
                && self.series.is_client_request()
                && is_same_caller;
        }

        if matches!(code, Code::AppFailing | Code::AppBehind) {
            return *result == SeriesResult::AppUnavailable && alarm.resources == [Resource::APP];
        }
        if code == Code::SourceFailed
            && self
                .import_sources
                .iter()
                .any(|resource| alarm.resources.contains(resource))
        {
            return self.finding.linked_changes.is_empty() && alarm.since <= self.finding.since;
        }
        if matches!(
            code,
            Code::SinkBehind | Code::SinkParked | Code::SiteFailing | Code::SourceFailed
        ) {
            return is_same_component
                && matches!(self.series.kind, SeriesKind::Sink | SeriesKind::Source);
        }
        if code == Code::QueueUnattended {
            return is_same_component
                && matches!(result, SeriesResult::Waiting | SeriesResult::GroupFull);
        }

        let is_slowness_alarm = matches!(
            code,
            Code::Starved | Code::MemoryShort | Code::SlowDisk | Code::IndexSlow | Code::LinkSlow
        );
        let is_outage_alarm = matches!(
            code,
            Code::MemberDown | Code::MemberVanished | Code::CrashLoop | Code::LinkBroken
        );
        match result {
            _ if self.change_kind == ChangeKind::Slowed => {
                is_slowness_alarm
                    && self.finding.linked_changes.is_empty()
                    && !self.began_long_after(alarm)
            }
            SeriesResult::Busy | SeriesResult::TooSlow => {
                is_slowness_alarm || code == Code::IndexBehind
            }
            _ if result.is_outage() || *result == SeriesResult::AppUnavailable => {
                is_outage_alarm || code == Code::NoQuorum
            }
            SeriesResult::DiskFull => matches!(code, Code::DiskFull | Code::DiskForecast),
            _ => result.name() == code.name(),
        }
    }

    /// Whether the alarm is a consequence of this change.
    fn explains(&self, alarm: &Finding) -> bool {
        let Some(code) = alarm.code else { return false };
        let resources_of_kind = |kind| {
            alarm
                .resources
                .iter()
                .filter(move |resource| resource.kind == kind)
        };
        let affects_all_of_kind = |kind| {
            resources_of_kind(kind).next().is_some()
                && resources_of_kind(kind)
                    .all(|resource| self.affected_resources.contains(resource))
        };

        // These alarms report failures, so a slowdown does not explain them. They can stay raised
        // for a long time, so a change that began much later does not explain them either.
        let is_failure_alarm = matches!(
            code,
            Code::JobsDead | Code::SinkParked | Code::RequestsRefused
        );
        if is_failure_alarm && (self.impact == Impact::WorkSlow || self.began_long_after(alarm)) {
            return false;
        }

        if code == Code::RequestsRefused {
            let concerns_app = alarm
                .resources
                .iter()
                .all(|resource| resource.kind != ResourceKind::Bucket);
            let is_underlying_cause =
                self.series.kind.belongs_to_app() || !self.finding.consequences.is_empty();
            return is_underlying_cause
                && (affects_all_of_kind(ResourceKind::Bucket)
                    || (concerns_app
                        && self.impact == Impact::RequestsFail
                        && self.affected_resources.contains(&Resource::APP)));
        }

        let resource_kinds_by_code = [
            (Code::AppFailing, ResourceKind::Export),
            (Code::AppBehind, ResourceKind::Class),
            (Code::JobsDead, ResourceKind::Bucket),
            (Code::QueueUnattended, ResourceKind::Bucket),
            (Code::TaskFailing, ResourceKind::Task),
            (Code::SinkBehind, ResourceKind::Sink),
            (Code::SinkParked, ResourceKind::Sink),
        ];
        (self.is_fault || !self.finding.consequences.is_empty())
            && resource_kinds_by_code
                .into_iter()
                .any(|(alarm_code, kind)| alarm_code == code && affects_all_of_kind(kind))
    }

    /// Whether this change may have caused an alarm that one of the app's stateful objects raised.
    /// This is the case if devices' calls to the app began to fail shortly before the alarm. The
    /// alarm cannot name that cause itself, because the failed calls never reach the app.
    fn may_explain_app_alarm(&self, alarm: &Finding) -> bool {
        // The refusals must affect a whole fleet (a group of devices). One refused device cannot
        // explain an alarm about the other devices.
        let is_fleet_refused = matches!(
            self.series.result,
            SeriesResult::Unauthorized | SeriesResult::DeviceBlocked
        ) && (self.impact == Impact::RequestsFail
            || !self.finding.linked_changes.is_empty())
            && CallerLabel(&self.series.token).resource().kind == ResourceKind::Fleet;
        let do_app_calls_fail =
            self.impact == Impact::RequestsFail && self.affected_resources.contains(&Resource::APP);
        let concerns_objects = alarm.code == Some(Code::AppAlarm)
            && alarm
                .resources
                .iter()
                .any(|resource| resource.kind == ResourceKind::Class);

        let times = time::parse_rfc3339(&alarm.since).zip(time::parse_rfc3339(&self.finding.since));
        let is_soon_after = times.is_some_and(|(raised_ms, began_ms)| {
            (began_ms..began_ms + APP_ALARM_DELAY_MS_MAX).contains(&raised_ms)
        });
        (is_fleet_refused || do_app_calls_fail) && concerns_objects && is_soon_after
    }

    /// Whether this change began more than [`START_TIME_TOLERANCE_MS`] after the alarm was raised.
    fn began_long_after(&self, alarm: &Finding) -> bool {
        let times = time::parse_rfc3339(&alarm.since).zip(time::parse_rfc3339(&self.finding.since));
        times.is_some_and(|(raised_ms, began_ms)| raised_ms + START_TIME_TOLERANCE_MS < began_ms)
    }

    /// Adds this change to the finding of the alarm that explains it.
    fn attach_to(self, alarm: &mut Finding) {
        // `linked_changes` lists the edits of data or settings that may have caused a problem. This
        // lasting change's list replaces the alarm's, and is more precise because a lasting change
        // records when calls last succeeded. If another lasting change is already attached to the
        // alarm, the lists are merged instead.
        if self.change_kind == ChangeKind::Fails && alarm.code.is_some_and(Code::is_about_usage) {
            if alarm.concurrent_changes.is_empty() {
                alarm.linked_changes.clear();
            }
            let new_linked_changes = Vec::from_iter(
                self.finding
                    .linked_changes
                    .into_iter()
                    .filter(|line| !alarm.linked_changes.contains(line)),
            );
            alarm.linked_changes.extend(new_linked_changes);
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

/// Parses the resources at `pointer`. Skips those of an unknown kind, which a newer release may
/// send.
fn known_resources(value: &Value, pointer: &str) -> Vec<Resource> {
    items_at(value, pointer)
        .iter()
        .filter_map(|item| parse_at(item, ""))
        .collect()
}

fn import_sources_for_missing_keys(documents: &Documents, series: &Series) -> Vec<Resource> {
    let fills_bucket = |source: &&Value| {
        series.is_miss()
            && series.kind == SeriesKind::Bucket
            && text_at(source, "/bucket") == series.object
    };
    let sources = document_items(documents, "sources", "/sources")
        .iter()
        .filter(fills_bucket);
    sources
        .map(|source| ResourceKind::Source.named(&text_at(source, "/name")))
        .collect()
}

/// Returns a line of evidence if an external server refuses calls with 401 or 403, and no secret
/// (credential) is configured for it.
fn describe_missing_secret(documents: &Documents, change: &Value) -> Option<String> {
    let is_refused = text_at(change, "/kind") == SeriesKind::Server.name()
        && ["401", "403"].contains(&text_at(change, "/detail").as_str());
    let lacks_secret = |server: &Value| {
        server.get("name") == change.get("object") && text_at(server, "/has_secret") == "false"
    };
    let servers = document_items(documents, "app", "/app/servers");

    if is_refused && servers.iter().any(lacks_secret) {
        Some("No secret is set for this server.".to_owned())
    } else {
        None
    }
}

/// If the change concerns a sink, the error of that sink's last request.
fn sink_error(documents: &Documents, change: &Value) -> Option<String> {
    let is_same_sink = |sink: &&Value| {
        text_at(change, "/kind") == "sink" && sink.get("name") == change.get("object")
    };
    let sink = document_items(documents, "sinks", "/sinks")
        .iter()
        .find(is_same_sink)?;
    Some(sink.get("failure")?.as_str()?.to_owned())
}

/// Describes the hot key of the change's bucket, if it could explain the change. A key is hot if it
/// has at least 500 requests, and more than all other busy keys of the bucket together.
fn describe_hot_key(documents: &Documents, change: &Value) -> Option<String> {
    let busiest_keys = document_items(documents, "requests", "/busiest")
        .iter()
        .filter(|key| key.get("bucket") == change.get("object"));
    let request_count = |key: &Value| key.get("requests").and_then(Value::as_u64).unwrap_or(0);

    // Requests are counted per key regardless of their result. The busiest key therefore explains
    // conflicts or a rise in load, but not reads of missing keys.
    let result: SeriesResult = parse_at(change, "/result")?;
    let is_load_related = matches!(
        result,
        SeriesResult::ConditionFailed | SeriesResult::Siblings
    ) || (result == SeriesResult::Ok
        && parse_at(change, "/change") == Some(ChangeKind::Rose));
    if !is_load_related {
        return None;
    }

    let busiest_key = busiest_keys.clone().next()?;
    let is_hot = request_count(busiest_key) >= 500
        && request_count(busiest_key) * 2 > busiest_keys.map(request_count).sum::<u64>();
    if !is_hot {
        return None;
    }

    Some(format!(
        "One key of that bucket stands out, with about {} recent requests. Its hash is {}.",
        request_count(busiest_key),
        text_at(busiest_key, "/hash")
    ))
}
