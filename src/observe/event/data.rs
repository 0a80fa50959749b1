//! Finds the changes to what devices get that nobody orders at that moment, so the audit has no entry for them.

use super::{Event, Kind};
use ringfort_base::{checksum, time};
use ringfort_proto::access::audit::record::{AuditAction, AuditRecord};
use ringfort_proto::control::State;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::sources::state::Run;

/// A source that runs every minute would fill the timeline, so its usual changes are told once in this time.
const SOURCE_TOLD_EVERY_MS: u64 = 3_600_000;

#[must_use]
pub fn between(before: &State, after: &State) -> Vec<Event> {
    let sealed = before.sections.documents.sealed_ms.saturating_add(1)..=after.sections.documents.sealed_ms;
    let mut changes = Vec::new();
    for (name, document) in after.sections.documents.all.iter().filter(|_| !sealed.is_empty()) {
        let known =
            before.sections.documents.all.get(name).and_then(|it| it.versions.last()).map_or(0, |last| last.number);
        for version in document.versions.iter().filter(|it| it.number <= known && !it.is_cancelled) {
            if version.from_ms > version.made_ms && sealed.contains(&version.from_ms) {
                let does = if version.content.is_some() { "came into force" } else { "removed it" };
                let at = time::rfc3339(version.from_ms);
                let text = format!("the staged version {} of document `{name}` {does} at {at}", version.number);
                changes.push((AuditAction::WriteData.on(ResourceKind::Document, name), text));
            }
        }
    }

    for (name, source) in after.sections.sources.iter() {
        let Some((run, earlier)) = source.runs.split_last() else { continue };
        let is_new = before.sections.sources.get(name).is_none_or(|old| old.runs.last() != Some(run));
        if is_new && is_told(run, earlier) {
            let (action, does) = match run.counts.removed {
                _ if earlier.is_empty() => (AuditAction::Create, "filled"),
                0 => (AuditAction::WriteData, "changed"),
                _ => (AuditAction::DeleteData, "changed"),
            };
            let at = time::rfc3339(run.tick_ms);
            let bucket = &source.definition.bucket;
            let text = format!("source `{name}` {does} bucket `{bucket}` in its run of {at}: {}", run.counts);
            changes.push((action.on(ResourceKind::Source, name).using([ResourceKind::Bucket.named(bucket)]), text));
        }
    }

    // Every node finds the same text, and the epoch makes one entry of them.
    let event = |(record, text): (AuditRecord, String)| Event {
        facts: record.into(),
        epoch: checksum::sha256_u64(&[text.as_bytes()]) | 1,
        ..Event::of_all(Kind::DataChanged, text)
    };
    changes.into_iter().map(event).collect()
}

/// The first change of each hour is told, and any with far more added, changed or removed rows than the runs before it.
fn is_told(run: &Run, earlier: &[Run]) -> bool {
    let sizes: [fn(&Run) -> u64; 3] = [|it| it.counts.added, |it| it.counts.changed, |it| it.counts.removed];
    // The oldest run may have filled the bucket, which is no measure for later ones.
    let of_hour =
        || earlier.iter().skip(1).filter(|it| it.tick_ms / SOURCE_TOLD_EVERY_MS == run.tick_ms / SOURCE_TOLD_EVERY_MS);
    sizes.iter().any(|size| size(run) > 3 * of_hour().map(size).max().unwrap_or(0))
}
