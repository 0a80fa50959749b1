//! The parts of the report's first section that need no alarm: lasting changes of outcomes, what is staged or paused, and
//! the latest changes to what devices get.

use serde_json::Value;

use super::{Finding, PAST_MAX, alarm_facts, typed};
use crate::bundle::documents::{Documents, items, list, text};
use crate::timeline::suspects::{Change, Suspects};
use ringfort_base::{time, units};
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::outcomes::Series;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::legacy;
use ringfort_proto::resource::Resource;

/// An alarm about refusals or a backlog is raised up to this long after its problem has begun.
const ALARM_LAG_MS: u64 = 30_000;

/// The changes in the timeline, the latest first.
fn timeline_changes(documents: &Documents) -> Vec<Change> {
    let change = |entry: &Value| {
        let facts =
            typed(entry, "/facts").unwrap_or_else(|| legacy::event_facts(&text(entry, "/kind"), &text(entry, "/text")));
        Change::new(text(entry, "/at"), text(entry, "/text"), facts)
    };
    list(documents, "timeline", "/entries").iter().rev().filter_map(change).collect()
}

/// Adds the changes that may explain an alarm about the cluster's use, and advice that support can pass on.
pub(super) fn explain_alarm(documents: &Documents, alarm: &Value, finding: &mut Finding) {
    let is_of_use = |code: &Code| code.is_shared() || matches!(code, Code::JobsDead | Code::QueueUnattended);
    let Some(code) = Code::named(&text(alarm, "/code")).filter(is_of_use) else { return };
    let facts = alarm_facts(alarm);
    let remedy = Remedy::of(code, None, &facts);
    finding.to_do = format!("{} In the site's console: {}.", remedy.to_do(&finding.to_do), remedy.place);

    let Some(since_ms) = time::parse_rfc3339(&finding.since) else { return };
    let starts = facts.onsets_ms.iter().copied();
    let began_ms =
        starts.clone().min().unwrap_or(since_ms.saturating_sub(ALARM_LAG_MS))..=starts.fold(since_ms, u64::max) + 1000;
    let Suspects { linked, shortly_before } =
        Suspects::of(&timeline_changes(documents), &facts.resources, Some(code), &began_ms);
    finding.evidence.extend(linked);
    finding.shortly_before = shortly_before;
}

/// A change whose object and caller an alarm names too is shown with that alarm.
pub(super) fn trends(documents: &Documents, alarms: &mut [Finding]) -> Vec<Finding> {
    let caveat = documents.get("outcomes").map(|it| text(it, "/caveat")).unwrap_or_default();
    let mut found = Vec::new();
    for change in list(documents, "outcomes", "/changes") {
        let texts = |at| items(change, at).iter().map(|it| text(it, "")).collect::<Vec<_>>();
        let cause = text(change, "/text");
        let resources: Vec<Resource> = typed(change, "/resources").unwrap_or_default();

        // The last resource is the caller, if there is one.
        if typed::<Series>(change, "").is_some_and(|series| series.is_refusal() || series.kind == "sink")
            && let Some(last) = resources.last()
            && let Some(alarm) = alarms.iter_mut().find(|alarm| alarm.resources.contains(last))
        {
            alarm.beside.extend([cause].into_iter().chain(texts("/beside")));
            continue;
        }

        let mut evidence = texts("/linked");
        evidence.extend(hot_key(documents, change));
        evidence.extend(texts("/meanwhile").into_iter().map(|it| format!("Meanwhile: {it}")));
        found.push(Finding {
            cause,
            since: text(change, "/since"),
            evidence,
            unknown: if text(change, "/change") == "floods" { String::new() } else { caveat.clone() },
            to_do: text(change, "/to_do"),
            beside: texts("/beside"),
            shortly_before: texts("/shortly_before"),
            follow: Vec::new(),
            resources,
        });
    }

    let is_told = |it: &Finding| found.iter().flat_map(|known| &known.evidence).any(|told| told.contains(&it.since));
    let of_columns: Vec<_> = of_columns(documents).into_iter().filter(|it| !is_told(it)).collect();
    found.extend(of_columns);
    found
}

/// The key that has most of the sampled requests to the bucket of a rise.
fn hot_key(documents: &Documents, change: &Value) -> Option<String> {
    let keys = list(documents, "requests", "/busiest").iter().filter(|it| it.get("bucket") == change.get("object"));
    let requests = |key: &Value| key.get("requests").and_then(Value::as_u64).unwrap_or(0);
    // Keys are counted whatever their result, so the busiest may not be the one that is missing.
    let result = text(change, "/result");
    let is_of_load = ["condition_failed", "siblings"].contains(&result.as_str())
        || (result == "ok" && text(change, "/change") == "rose");
    let first = keys.clone().next().filter(|_| is_of_load)?;
    let is_hot = requests(first) >= 500 && requests(first) * 2 > keys.map(requests).sum::<u64>();
    is_hot.then(|| {
        format!(
            "One key of that bucket stands out, with about {} recent requests. Its hash is {}.",
            requests(first),
            text(first, "/hash")
        )
    })
}

/// An import that changes the columns breaks readers without any error. Only the latest of each bucket counts.
fn of_columns(documents: &Documents) -> Vec<Finding> {
    let mut seen = std::collections::BTreeSet::new();
    let mut changes = timeline_changes(documents);
    changes.retain(|change| {
        change.facts.action == Some(AuditAction::ChangeColumns) && seen.insert(change.facts.resources.clone())
    });

    let changes = changes.into_iter().map(|change| Finding {
        cause: format!("An import has changed the columns of its bucket. By {}.", change.text),
        since: change.at,
        to_do: "Ask whether the file's maker intended that, and whether devices and indexes expect it.".to_owned(),
        ..Finding::default()
    });
    changes.take(PAST_MAX).collect()
}

pub(super) fn pending(documents: &Documents) -> Vec<String> {
    let staged = list(documents, "documents", "/staged").iter().take(2 * PAST_MAX).map(|it| {
        let [name, version, from, at, by] = ["/name", "/version", "/from", "/at", "/by"].map(|at| text(it, at));
        let ahead_ms =
            time::parse_rfc3339(&from).zip(time::parse_rfc3339(&at)).map_or(0, |(from, at)| from.saturating_sub(at));
        format!(
            "Version {version} of document `{name}` is staged for {from}. {by} staged it at {at}, {} ahead.",
            units::duration(ahead_ms / 1000)
        )
    });
    let paused =
        [("Task", "tasks"), ("Source", "sources"), ("Sink", "sinks")].into_iter().flat_map(|(kind, document)| {
            let paused =
                list(documents, document, &format!("/{document}")).iter().filter(|it| text(it, "/state") == "paused");
            paused.map(move |it| format!("{kind} `{}` is paused.", text(it, "/name")))
        });
    staged.chain(paused).collect()
}

/// The latest changes that removed data or access.
pub(super) fn removals(documents: &Documents) -> Vec<String> {
    let removals = timeline_changes(documents).into_iter().filter(|change| change.effects.is_destructive);
    removals.take(2 * PAST_MAX).map(|change| format!("{}: {}", change.at, change.text)).collect()
}

/// The latest other changes.
pub(super) fn latest(documents: &Documents) -> Vec<String> {
    let is_other =
        |change: &Change| !change.effects.is_destructive && change.facts.action != Some(AuditAction::AdmitNode);
    let others = timeline_changes(documents).into_iter().filter(is_other);
    others.take(PAST_MAX).map(|change| format!("{}: {}", change.at, change.text)).collect()
}
