//! The findings of a bundle's report that do not come from alarms: changed columns, buckets that a
//! sink has lost, what is staged or paused, and the latest changes to data and settings.

use serde_json::Value;

use super::{Finding, PAST_EVENTS_MAX, alarm_facts, parse_at};
use crate::bundle::documents::{Documents, items, list, text};
use crate::timeline::suspects::{Onset, SuspectChange, Suspects};
use ringfort_base::{time, units};
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::outcomes::{OK, Series, WRITES};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::{CallerName, Resource, ResourceKind};

/// An alarm about refusals or a backlog is raised up to this long after its problem has begun.
const ALARM_LAG_MS: u64 = 30_000;

/// The changes in the timeline, the latest first.
fn timeline_changes(documents: &Documents) -> Vec<SuspectChange> {
    let change = |entry: &Value| {
        let facts = parse_at(entry, "/facts")?;
        SuspectChange::new(text(entry, "/at"), text(entry, "/text"), facts)
    };
    list(documents, "timeline", "/entries")
        .iter()
        .rev()
        .filter_map(change)
        .collect()
}

/// For an alarm about how the cluster is used, adds the changes that may explain it, and advice
/// that support staff can pass on to the site.
pub(super) fn explain_alarm(documents: &Documents, alarm: &Value, finding: &mut Finding) {
    if Code::named(&text(alarm, "/code")) == Some(Code::AppAlarm) {
        return link_deployment(documents, finding);
    }

    let is_usage_alarm =
        |code: &Code| code.is_shared() || matches!(code, Code::JobsDead | Code::QueueUnattended);
    let Some(code) = Code::named(&text(alarm, "/code")).filter(is_usage_alarm) else {
        return;
    };

    let facts = alarm_facts(alarm);
    let remedy = Remedy::of(code, None, &facts);
    finding.to_do = format!(
        "{} In the site's console: {}.",
        remedy.to_do(&finding.to_do),
        remedy.place
    );

    let Some(since_ms) = time::parse_rfc3339(&finding.since) else {
        return;
    };
    let onsets_ms = facts.onsets_ms.iter().copied();
    let began_ms = onsets_ms
        .clone()
        .min()
        .unwrap_or(since_ms.saturating_sub(ALARM_LAG_MS))
        ..=onsets_ms.fold(since_ms, u64::max) + 1000;
    let onset = if code == Code::AppFailing && !facts.onsets_ms.is_empty() {
        Onset::Exact
    } else {
        Onset::Noticed
    };
    let mut changes = timeline_changes(documents);

    // Of the `app_failing` alarms, only the one about a rollback is about the whole cluster. It
    // already names both versions, and the rollback is not its cause, so link no change to it.
    if code == Code::AppFailing
        && facts.machine.is_none()
        && alarm.get("node").is_none_or(Value::is_null)
        && facts.resources == [Resource::APP]
    {
        changes.clear();
    }

    // A change is not the cause if requests like the refused ones succeeded well after it.
    if matches!(code, Code::AccessRefused | Code::RequestsRefused)
        && let Some(success_ms) = last_success_ms(documents, &facts.resources)
    {
        let worked_ms = success_ms.min(*began_ms.start());
        changes.retain(|change| {
            time::parse_rfc3339(&change.at).is_some_and(|at_ms| at_ms + ALARM_LAG_MS >= worked_ms)
        });
    }

    let Suspects {
        linked,
        shortly_before,
        ..
    } = Suspects::of(&changes, &facts.resources, Some(code), (&began_ms, onset));
    finding.linked = linked;
    finding.shortly_before = shortly_before;

    // The problem began before its alarm was raised.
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
            .extend(rejected_deliveries(documents, &facts.resources));
    }
}

/// When a request like the refused ones last succeeded. It must come from the same caller, and be
/// for the same bucket if `refused` names one.
fn last_success_ms(documents: &Documents, refused: &[Resource]) -> Option<u64> {
    let names_bucket = refused.iter().any(|it| it.kind == ResourceKind::Bucket);
    let is_alike = |series: &Series| {
        series.result == OK
            && series.is_request()
            && refused.contains(&CallerName(&series.token).resource())
            && (!names_bucket || series.component().is_some_and(|it| refused.contains(&it)))
    };

    let all = list(documents, "outcomes", "/series").iter();
    let alike = all.filter(|it| parse_at(it, "").is_some_and(|series: Series| is_alike(&series)));
    alike
        .filter_map(|it| time::parse_rfc3339(&text(it, "/last")))
        .max()
}

/// Reports that the receiver of a parked sink has rejected changes. The alarm does not distinguish
/// that from an operator's decision.
fn rejected_deliveries(documents: &Documents, sinks: &[Resource]) -> Option<String> {
    let is_rejection = |series: &&Value| {
        let sink = ResourceKind::Sink.named(&text(series, "/object"));
        text(series, "/kind") == "sink"
            && text(series, "/result") == "rejected"
            && sinks.contains(&sink)
    };
    let series = list(documents, "outcomes", "/series")
        .iter()
        .find(is_rejection)?;
    Some(format!(
        "The receiver has rejected changes, most recently at about {}.",
        text(series, "/last")
    ))
}

/// Links an alarm of the app to a deployment just before it. The app raises these alarms itself, so
/// the new version may be at fault.
fn link_deployment(documents: &Documents, finding: &mut Finding) {
    let Some(since_ms) = time::parse_rfc3339(&finding.since) else {
        return;
    };
    // A first version is not suspected, because no earlier one has worked.
    if list(documents, "app", "/app/versions").len() < 2 {
        return;
    }

    let mut deployments = timeline_changes(documents);
    deployments.retain(|change| change.facts.action == Some(AuditAction::Deploy));

    let began_ms = since_ms.saturating_sub(ALARM_LAG_MS)..=since_ms;
    finding.linked = Suspects::of(
        &deployments,
        &[Resource::APP],
        None,
        (&began_ms, Onset::Approximate),
    )
    .linked;
    if !finding.linked.is_empty() {
        finding.cause += " This follows a new version of the app.";
        finding.to_do = format!(
            "Check whether that version raises the alarm wrongly. If not: {}",
            finding.to_do
        );
    }
}

/// Reports the latest import of each bucket that changed its columns. Such an import breaks readers
/// without any error.
pub(super) fn column_changes(documents: &Documents) -> Vec<Finding> {
    let mut seen = std::collections::BTreeSet::new();
    let mut changes = timeline_changes(documents);
    changes.retain(|change| {
        change.facts.action == Some(AuditAction::ChangeColumns)
            && seen.insert(change.facts.resources.clone())
    });

    let changes = changes.into_iter().map(|change| Finding {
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
    changes.take(PAST_EVENTS_MAX).collect()
}

/// Reports each bucket that was taken from its last sink and is still written. Its receiver then
/// misses changes, although nothing fails.
pub(super) fn dropped_feeds(documents: &Documents) -> Vec<Finding> {
    let sinks = list(documents, "sinks", "/sinks");
    let has_sink = |bucket: &str| {
        sinks
            .iter()
            .flat_map(|sink| items(sink, "/bucket"))
            .any(|it| it == bucket)
    };
    let is_written = |bucket: &str| {
        list(documents, "outcomes", "/series").iter().any(|series| {
            ["/activity", "/object", "/result"].map(|at| text(series, at)) == [WRITES, bucket, OK]
                && parse_at(series, "/last_minute").is_some_and(|rate: f64| rate > 0.0)
        })
    };

    let mut seen = std::collections::BTreeSet::new();
    let mut found = Vec::new();
    for change in timeline_changes(documents)
        .into_iter()
        .filter(|it| it.facts.action == Some(AuditAction::Change))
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
        if !sinks.iter().any(|it| text(it, "/name") == sink.name) {
            continue;
        }

        for bucket in buckets {
            let is_dropped = !has_sink(&bucket.name) && is_written(&bucket.name);
            if !is_dropped || !seen.insert(bucket.name.clone()) {
                continue;
            }

            found.push(Finding {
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
    found
}

/// Describes staged document versions, and paused tasks, sources and sinks.
pub(super) fn pending(documents: &Documents) -> Vec<String> {
    let staged = list(documents, "documents", "/staged")
        .iter()
        .take(2 * PAST_EVENTS_MAX)
        .map(describe_staged);

    let paused = [("Task", "tasks"), ("Source", "sources"), ("Sink", "sinks")]
        .into_iter()
        .flat_map(|(kind, document)| {
            let paused = list(documents, document, &format!("/{document}"))
                .iter()
                .filter(|it| text(it, "/state") == "paused");
            paused.map(move |it| format!("{kind} `{}` is paused.", text(it, "/name")))
        });
    staged.chain(paused).collect()
}

fn describe_staged(staged: &Value) -> String {
    let [name, version, from, at, by] =
        ["/name", "/version", "/from", "/at", "/by"].map(|pointer| text(staged, pointer));
    let ahead_ms = time::parse_rfc3339(&from)
        .zip(time::parse_rfc3339(&at))
        .map_or(0, |(from_ms, at_ms)| from_ms.saturating_sub(at_ms));

    format!(
        "Version {version} of document `{name}` is staged for {from}. {by} staged it at {at}, {} ahead.",
        units::duration(ahead_ms / 1000)
    )
}

/// The latest changes that can remove data or access.
pub(super) fn removals(documents: &Documents) -> Vec<String> {
    let removals = timeline_changes(documents)
        .into_iter()
        .filter(|change| change.effects.is_destructive);
    removals
        .take(2 * PAST_EVENTS_MAX)
        .map(|change| format!("{}: {}", change.at, change.text))
        .collect()
}

/// The latest changes, except for [`removals`] and admitted nodes.
pub(super) fn latest(documents: &Documents) -> Vec<String> {
    let is_other = |change: &SuspectChange| {
        !change.effects.is_destructive && change.facts.action != Some(AuditAction::AdmitNode)
    };
    let others = timeline_changes(documents).into_iter().filter(is_other);
    others
        .take(PAST_EVENTS_MAX)
        .map(|change| format!("{}: {}", change.at, change.text))
        .collect()
}
