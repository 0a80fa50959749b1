//! Derives findings from recorded changes, for a diagnostics bundle's report. The findings cover
//! imports with changed columns, buckets removed from a sink, scheduled or paused work, and the
//! latest changes to data and settings.
//!
//! A *sink* streams changed values to an external system, its *receiver*.

use serde_json::Value;

use super::{Finding, PAST_EVENTS_MAX, alarm_facts, parse_at};
use crate::bundle::documents::{Documents, document_items, items_at, text_at};
use crate::timeline::suspects::{OnsetPrecision, SuspectChange, Suspects};
use ringfort_base::{time, units};
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::outcomes::{Series, SeriesResult, WRITES};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerLabel, Resource, ResourceKind};

/// An alarm about refused requests or a backlog is raised at most this long after the problem
/// began.
const ALARM_LAG_MS: u64 = 30_000;

/// The changes to data and settings in the timeline (the log of cluster events), newest first.
fn timeline_changes(bundle_files: &Documents) -> Vec<SuspectChange> {
    let parse_change = |entry: &Value| {
        let facts = parse_at(entry, "/facts")?;
        SuspectChange::new(text_at(entry, "/at"), text_at(entry, "/text"), facts)
    };
    document_items(bundle_files, "timeline", "/entries")
        .iter()
        .rev()
        .filter_map(parse_change)
        .collect()
}

/// Adds suspects and advice to `finding`. Suspects are recorded changes that may explain `alarm`.
/// Does nothing unless clients, the customer's app or the configuration may have caused the alarm.
pub(super) fn add_suspects_and_advice(
    bundle_files: &Documents,
    alarm: &Value,
    finding: &mut Finding,
) {
    if Code::from_name(&text_at(alarm, "/code")) == Some(Code::AppAlarm) {
        return add_deployment_suspect(bundle_files, finding);
    }

    let is_client_or_config_code = |code: &Code| {
        code.has_common_cause() || matches!(code, Code::JobsDead | Code::QueueUnattended)
    };
    let Some(code) = Code::from_name(&text_at(alarm, "/code")).filter(is_client_or_config_code)
    else {
        return;
    };

    let facts = alarm_facts(alarm);
    let remedy = Remedy::for_alarm(code, None, &facts);
    finding.to_do = format!(
        "{} In the site's console: {}.",
        remedy.adapt_instructions(&finding.to_do),
        remedy.place
    );

    let Some(since_ms) = time::parse_rfc3339(&finding.since) else {
        return;
    };
    let onsets_ms = facts.onsets_ms.iter().copied();
    let onset_range_ms = onsets_ms
        .clone()
        .min()
        .unwrap_or(since_ms.saturating_sub(ALARM_LAG_MS))
        ..=onsets_ms.fold(since_ms, u64::max) + 1000;
    let onset_precision = if code == Code::AppFailing && !facts.onsets_ms.is_empty() {
        OnsetPrecision::Exact
    } else {
        OnsetPrecision::AlarmTimeOnly
    };
    let mut changes = timeline_changes(bundle_files);

    // An `app_failing` alarm that names no machine reports a rollback of the app, and its text
    // names both versions. List no suspects, or else the rollback itself would be blamed for the
    // failure.
    if code == Code::AppFailing
        && facts.machine.is_none()
        && alarm.get("node").is_none_or(Value::is_null)
        && facts.resources == [Resource::APP]
    {
        changes.clear();
    }

    // A change did not cause the refusals if it was made well before the first refusal, and similar
    // requests still succeeded long after it.
    if matches!(code, Code::AccessRefused | Code::RequestsRefused)
        && let Some(success_ms) = last_success_ms(bundle_files, &facts.resources)
    {
        let last_working_ms = success_ms.min(*onset_range_ms.start());
        changes.retain(|change| {
            time::parse_rfc3339(&change.at)
                .is_some_and(|at_ms| at_ms + ALARM_LAG_MS >= last_working_ms)
        });
    }

    let Suspects {
        linked_changes,
        shortly_before,
        ..
    } = Suspects::select_from(
        &changes,
        &facts.resources,
        Some(code),
        (&onset_range_ms, onset_precision),
    );
    finding.linked_changes = linked_changes;
    finding.shortly_before = shortly_before;

    // If the problem began before its alarm was raised, report the earlier time.
    if let Some(onset_ms) = facts
        .onsets_ms
        .iter()
        .min()
        .filter(|onset_ms| **onset_ms < since_ms)
    {
        finding.since = time::rfc3339(*onset_ms);
    }
    if code == Code::SinkParked {
        finding
            .evidence
            .extend(describe_rejected_deliveries(bundle_files, &facts.resources));
    }
}

/// When a request similar to the refused ones last succeeded. A similar request has the same
/// caller, and the same bucket if `refused_resources` names a bucket.
fn last_success_ms(bundle_files: &Documents, refused_resources: &[Resource]) -> Option<u64> {
    let includes_bucket = refused_resources
        .iter()
        .any(|resource| resource.kind == ResourceKind::Bucket);
    let is_similar_success = |series: &Series| {
        series.result == SeriesResult::Ok
            && series.is_client_request()
            && refused_resources.contains(&CallerLabel(&series.token).resource())
            && (!includes_bucket
                || series
                    .component()
                    .is_some_and(|resource| refused_resources.contains(&resource)))
    };

    let all_series = document_items(bundle_files, "outcomes", "/series").iter();
    let successes = all_series.filter(|entry| {
        parse_at(entry, "").is_some_and(|series: Series| is_similar_success(&series))
    });
    successes
        .filter_map(|entry| time::parse_rfc3339(&text_at(entry, "/last")))
        .max()
}

/// Returns a line of evidence if the receiver of one of `sinks` has rejected deliveries. The alarm
/// `sink_parked` alone does not prove that, because an operator can also park (dead-letter)
/// deliveries.
fn describe_rejected_deliveries(bundle_files: &Documents, sinks: &[Resource]) -> Option<String> {
    let is_rejection = |series: &&Value| {
        let sink = ResourceKind::Sink.named(&text_at(series, "/object"));
        text_at(series, "/kind") == "sink"
            && parse_at(series, "/result") == Some(SeriesResult::Rejected)
            && sinks.contains(&sink)
    };
    let series = document_items(bundle_files, "outcomes", "/series")
        .iter()
        .find(is_rejection)?;
    Some(format!(
        "The receiver has rejected changes, most recently at about {}.",
        text_at(series, "/last")
    ))
}

/// If a deployment came just before an alarm from the app, adds the deployment to `finding` as a
/// possible cause. The new version may raise the alarm by mistake.
fn add_deployment_suspect(bundle_files: &Documents, finding: &mut Finding) {
    let Some(since_ms) = time::parse_rfc3339(&finding.since) else {
        return;
    };
    // The first version of an app is not a suspect, because no earlier version is known to work.
    if document_items(bundle_files, "app", "/app/versions").len() < 2 {
        return;
    }

    let mut deployments = timeline_changes(bundle_files);
    deployments.retain(|change| change.facts.action == Some(AuditAction::Deploy));

    let onset_range_ms = since_ms.saturating_sub(ALARM_LAG_MS)..=since_ms;
    finding.linked_changes = Suspects::select_from(
        &deployments,
        &[Resource::APP],
        None,
        (&onset_range_ms, OnsetPrecision::Approximate),
    )
    .linked_changes;
    if !finding.linked_changes.is_empty() {
        finding.cause += " This follows a new version of the app.";
        finding.to_do = format!(
            "Check whether that version raises the alarm wrongly. If not: {}",
            finding.to_do
        );
    }
}

/// Reports, for each bucket, the latest import that changed the bucket's columns. Such an import
/// can break the bucket's readers although it reports no error.
pub(super) fn column_change_findings(bundle_files: &Documents) -> Vec<Finding> {
    let mut reported_buckets = std::collections::BTreeSet::new();
    let mut changes = timeline_changes(bundle_files);
    changes.retain(|change| {
        change.facts.action == Some(AuditAction::ChangeColumns)
            && reported_buckets.insert(change.facts.resources.clone())
    });

    let findings = changes.into_iter().map(|change| Finding {
        cause: format!(
            "An import has changed the columns of its bucket. By {}.",
            change.text
        ),
        since: change.at,
        to_do:
            "Ask whether the file's maker intended that, and whether devices and indexes expect it."
                .to_owned(),
        ..Finding::default()
    });
    findings.take(PAST_EVENTS_MAX).collect()
}

/// Reports each bucket that was removed from a sink, is in no other sink, and still receives
/// writes. The sink's receiver then misses those writes, although nothing fails.
pub(super) fn buckets_dropped_from_sinks(bundle_files: &Documents) -> Vec<Finding> {
    let sinks = document_items(bundle_files, "sinks", "/sinks");
    let has_sink = |bucket: &str| {
        sinks
            .iter()
            .flat_map(|sink| items_at(sink, "/bucket"))
            .any(|name| name == bucket)
    };
    let receives_writes = |bucket: &str| {
        document_items(bundle_files, "outcomes", "/series")
            .iter()
            .any(|series| {
                ["/activity", "/object", "/result"].map(|pointer| text_at(series, pointer))
                    == [WRITES, bucket, SeriesResult::Ok.name()]
                    && parse_at(series, "/last_minute").is_some_and(|rate: f64| rate > 0.0)
            })
    };

    let mut reported_buckets = std::collections::BTreeSet::new();
    let mut findings = Vec::new();
    for change in timeline_changes(bundle_files)
        .into_iter()
        .filter(|change| change.facts.action == Some(AuditAction::Change))
    {
        let [
            sink @ Resource {
                kind: ResourceKind::Sink,
                ..
            },
            buckets @ ..,
        ] = &*change.facts.resources
        else {
            continue;
        };
        if !sinks
            .iter()
            .any(|listed_sink| text_at(listed_sink, "/name") == sink.name)
        {
            continue;
        }

        for bucket in buckets {
            let is_dropped = !has_sink(&bucket.name) && receives_writes(&bucket.name);
            if !is_dropped || !reported_buckets.insert(bucket.name.clone()) {
                continue;
            }

            findings.push(Finding {
                cause: format!(
                    "Changes of {bucket} no longer reach {sink}, although the bucket is still written."
                ),
                since: change.at.clone(),
                evidence: vec![change.text.clone()],
                to_do: "If that was not intended, add the bucket to the sink again.".to_owned(),
                ..Finding::default()
            });
        }
    }
    findings
}

/// Describes the document versions that are staged (scheduled to take effect later), and the paused
/// tasks, import sources and sinks.
pub(super) fn describe_staged_and_paused(bundle_files: &Documents) -> Vec<String> {
    let staged = document_items(bundle_files, "documents", "/staged")
        .iter()
        .take(2 * PAST_EVENTS_MAX)
        .map(describe_staged);

    let paused = [("Task", "tasks"), ("Source", "sources"), ("Sink", "sinks")]
        .into_iter()
        .flat_map(|(kind, file_name)| {
            let paused = document_items(bundle_files, file_name, &format!("/{file_name}"))
                .iter()
                .filter(|item| text_at(item, "/state") == "paused");
            paused.map(move |item| format!("{kind} `{}` is paused.", text_at(item, "/name")))
        });
    staged.chain(paused).collect()
}

fn describe_staged(staged_version: &Value) -> String {
    let [name, version, effective_at, staged_at, author] =
        ["/name", "/version", "/from", "/at", "/by"]
            .map(|pointer| text_at(staged_version, pointer));
    let lead_time_ms = time::parse_rfc3339(&effective_at)
        .zip(time::parse_rfc3339(&staged_at))
        .map_or(0, |(effective_ms, staged_ms)| {
            effective_ms.saturating_sub(staged_ms)
        });

    format!(
        "Version {version} of document `{name}` is staged for {effective_at}. {author} staged it at {staged_at}, {} ahead.",
        units::duration(lead_time_ms / 1000)
    )
}

/// The latest changes that can remove data or access.
pub(super) fn destructive_changes(bundle_files: &Documents) -> Vec<String> {
    let changes = timeline_changes(bundle_files)
        .into_iter()
        .filter(|change| change.effects.is_destructive);
    changes
        .take(2 * PAST_EVENTS_MAX)
        .map(|change| format!("{}: {}", change.at, change.text))
        .collect()
}

/// The latest changes, except for [`destructive_changes`] and the admission of new nodes to the
/// cluster.
pub(super) fn latest_other_changes(bundle_files: &Documents) -> Vec<String> {
    let is_listed = |change: &SuspectChange| {
        !change.effects.is_destructive && change.facts.action != Some(AuditAction::AdmitNode)
    };
    let changes = timeline_changes(bundle_files).into_iter().filter(is_listed);
    changes
        .take(PAST_EVENTS_MAX)
        .map(|change| format!("{}: {}", change.at, change.text))
        .collect()
}
