//! Derives events for scheduled data changes, which the audit log omits because no user acts at
//! that moment. There are two kinds: a staged (future-dated) version of a configuration document
//! takes effect, or a source (a recurring import) runs.

use super::{Event, Kind};
use ringfort_base::{checksum, time};
use ringfort_proto::access::audit::record::{AuditAction, AuditRecord};
use ringfort_proto::control::State;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::sources::state::Run;

/// A source gets at most one event per interval of this length, unless a later run changes
/// unusually many rows. Otherwise a source that runs every minute would fill the timeline (the
/// history of events).
const SOURCE_REPORT_INTERVAL_MS: u64 = 3_600_000;

/// The events for the scheduled data changes between two versions of the cluster's metadata.
pub fn events_between(before: &State, after: &State) -> Vec<Event> {
    let mut changes = Vec::new();
    add_document_changes(before, after, &mut changes);
    add_source_changes(before, after, &mut changes);

    // Every node produces the same text, so its hash can identify the change. The timeline merges
    // events with the same `change_id` into one entry. `| 1` avoids 0, which means "no id".
    let to_event = |(audit_record, text): (AuditRecord, String)| Event {
        facts: audit_record.into(),
        change_id: checksum::sha256_u64(&[text.as_bytes()]) | 1,
        ..Event::of_cluster(Kind::DataChanged, text)
    };
    changes.into_iter().map(to_event).collect()
}

/// Describes the staged versions of documents that took effect between the two states.
fn add_document_changes(before: &State, after: &State, changes: &mut Vec<(AuditRecord, String)>) {
    // `sealed_until_ms` is the time up to which the history of documents is final. A version counts
    // as having taken effect once `sealed_until_ms` reaches the version's `from_ms`.
    let newly_effective_range = before.sections.documents.sealed_until_ms.saturating_add(1)
        ..=after.sections.documents.sealed_until_ms;
    if newly_effective_range.is_empty() {
        return;
    }

    for (name, document) in after.sections.documents.all.iter() {
        let last_known_version_number = before
            .sections
            .documents
            .all
            .get(name)
            .and_then(|document| document.versions.last())
            .map_or(0, |last_version| last_version.number);

        for version in &document.versions {
            let was_staged =
                version.number <= last_known_version_number && version.from_ms > version.created_ms;
            if !was_staged
                || version.is_cancelled
                || !newly_effective_range.contains(&version.from_ms)
            {
                continue;
            }

            let verb = if version.content.is_some() {
                "came into force"
            } else {
                "removed it"
            };
            let time_text = time::rfc3339(version.from_ms);
            let text = format!(
                "the staged version {} of document `{name}` {verb} at {time_text}",
                version.number
            );
            changes.push((
                AuditAction::WriteData.on_resource(ResourceKind::Document, name),
                text,
            ));
        }
    }
}

/// Describes the latest run of each source, if it is new and [`should_report`] selects it.
fn add_source_changes(before: &State, after: &State, changes: &mut Vec<(AuditRecord, String)>) {
    for (name, source) in after.sections.sources.iter() {
        let Some((run, earlier_runs)) = source.runs.split_last() else {
            continue;
        };
        let is_new = before
            .sections
            .sources
            .get(name)
            .is_none_or(|old_source| old_source.runs.last() != Some(run));
        if !is_new || !should_report(run, earlier_runs) {
            continue;
        }

        let (action, verb) = match run.counts.removed {
            _ if earlier_runs.is_empty() => (AuditAction::Create, "filled"),
            0 => (AuditAction::WriteData, "changed"),
            _ => (AuditAction::DeleteData, "changed"),
        };
        let time_text = time::rfc3339(run.tick_ms);
        let bucket = &source.definition.bucket;
        let text = format!(
            "source `{name}` {verb} bucket `{bucket}` in its run of {time_text}: {}",
            run.counts
        );
        let audit_record = action
            .on_resource(ResourceKind::Source, name)
            .with_resources([ResourceKind::Bucket.named(bucket)]);
        changes.push((audit_record, text));
    }
}

/// Whether to create an event for `run`. True if its count of added, changed or removed rows
/// exceeds three times the highest such count among the earlier runs of the same hour. So the
/// hour's first run that affects any row is always reported.
fn should_report(run: &Run, earlier_runs: &[Run]) -> bool {
    let row_counters: [fn(&Run) -> u64; 3] = [
        |run| run.counts.added,
        |run| run.counts.changed,
        |run| run.counts.removed,
    ];
    // Skip the oldest run. It may have been the initial import of all rows, which is a bad
    // baseline.
    let runs_this_hour = || {
        earlier_runs.iter().skip(1).filter(|earlier_run| {
            earlier_run.tick_ms / SOURCE_REPORT_INTERVAL_MS
                == run.tick_ms / SOURCE_REPORT_INTERVAL_MS
        })
    };
    row_counters
        .iter()
        .any(|count_rows| count_rows(run) > 3 * runs_this_hour().map(count_rows).max().unwrap_or(0))
}
