//! The parts of the report's first section that need no alarm: lasting changes of outcomes, what is staged or paused, and
//! the latest changes to what devices get.

use serde_json::Value;

use super::{Finding, PAST_MAX};
use crate::bundle::documents::{Documents, items, list, text};
use crate::timeline::suspects::{self, Suspects};
use ringfort_base::{time, units};
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::mentions;
use ringfort_observe::timeline::orders;
use ringfort_proto::diagnostics::alarm_code::Code;

/// An alarm about refusals or a backlog is raised up to this long after its problem has begun.
const ALARM_LAG_MS: u64 = 30_000;

/// The changes in the timeline, the latest first.
fn told(documents: &Documents) -> Vec<(String, String)> {
    let entries = list(documents, "timeline", "/entries").iter().rev();
    entries
        .filter(|it| suspects::is_change(&text(it, "/kind")))
        .map(|it| (text(it, "/at"), text(it, "/text")))
        .collect()
}

/// Adds the changes that may explain an alarm about the cluster's use, and advice that support can pass on.
pub(super) fn explain_alarm(documents: &Documents, alarm: &Value, finding: &mut Finding) {
    let is_of_use = |code: &Code| code.is_shared() || matches!(code, Code::JobsDead | Code::QueueUnattended);
    let Some(code) = Code::named(&text(alarm, "/code")).filter(is_of_use) else { return };
    let remedy = Remedy::of(code, None, &finding.cause);
    finding.to_do = format!("{} In the site's console: {}.", remedy.to_do(&finding.to_do), remedy.place);
    let Some(since_ms) = time::parse_rfc3339(&finding.since) else { return };
    let all = [finding.cause.clone(), finding.evidence.join(" ")].join(" ");
    // An alarm may gain a further cause long after it was raised. Its text has the start of each.
    let starts = all.split("since ").filter_map(|rest| time::parse_rfc3339(rest.get(..24)?));
    let began_ms =
        starts.clone().min().unwrap_or(since_ms.saturating_sub(ALARM_LAG_MS))..=starts.fold(since_ms, u64::max) + 1000;
    let Suspects { linked, shortly_before } = Suspects::of(&told(documents), &all, Some(code), &began_ms);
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
        // The last name is the caller's, if there is one.
        let is_about_it = |alarm: &&mut Finding| {
            mentions::of(&cause).last().is_some_and(|it| mentions::of(&alarm.cause).any(|named| named == it))
        };
        let is_refusal = cause.contains(" get the answer `") || text(change, "/kind") == "sink";
        if let Some(alarm) = alarms.iter_mut().find(is_about_it).filter(|_| is_refusal) {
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
    let changes = told(documents).into_iter().filter_map(|(since, told)| {
        let (by, rest) = told.split_once(": changes the columns of ")?;
        let cause = format!("An import by {by} changed the columns of {rest}.");
        let to_do = "Ask whether the file's maker intended that, and whether devices and indexes expect it.".to_owned();
        seen.insert(rest.split(':').next()?.to_owned()).then(|| Finding { cause, since, to_do, ..Finding::default() })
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

pub(super) fn latest(documents: &Documents) -> Vec<String> {
    let others =
        told(documents).into_iter().filter(|(_, told)| !orders::takes_away(told) && !told.contains(": lets node `"));
    others.take(PAST_MAX).map(|(at, told)| format!("{at}: {told}")).collect()
}
