//! Reads the timeline entries and crash reports of releases up to 0.4.0, which stored plain
//! sentences instead of structured records. Only the `migrate` modules may branch on the wording of
//! Ringfort's own messages. The phrases here are stored formats: never change them to match a new
//! message.

#[cfg(test)]
mod tests;

use crate::access::audit::migrate::{number_after, record_from_text, resources_in_text};
use crate::access::audit::record::AuditAction;
use crate::diagnostics::facts::{CrashCause, EventFacts};
use ringfort_base::id::NodeId;

/// Derives the structured fields (facts) of a timeline entry from its text. `kind` is the name of
/// the entry's kind.
pub fn event_facts(kind: &str, text: &str) -> EventFacts {
    let mut facts = EventFacts {
        resources: resources_in_text(text),
        ..EventFacts::default()
    };
    match kind {
        "ordered" => {
            facts = record_from_text(
                text.split_once(": ")
                    .map_or(text, |(_author, description)| description),
            )
            .into()
        }
        "data_changed" => facts.action = Some(data_action(text)),
        "config_reloaded" => facts.action = Some(AuditAction::Change),
        "leader_changed" => facts.node = number_after(text, "instead of node ").map(NodeId),
        "crash" => facts.crash = Some(crash_cause(text)),
        _ => {}
    }
    facts
}

fn data_action(text: &str) -> AuditAction {
    if text.contains("` filled bucket `") {
        AuditAction::Create
    } else if text.starts_with("source `") && !text.contains(" 0 removed") {
        AuditAction::DeleteData
    } else {
        AuditAction::WriteData
    }
}

fn crash_cause(text: &str) -> CrashCause {
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    if has_any(&["it ended without a note on its disk"]) {
        CrashCause::Unrecorded
    } else if has_any(&["room", "No space left", "exit status 74", "exit status 75"]) {
        CrashCause::Disk
    } else if has_any(&["did not turn", "did not answer", "sync"]) {
        CrashCause::Hang
    } else {
        CrashCause::Other
    }
}

/// Returns the exit status in the reason of a crash report, as a shell shows it.
pub fn exit_status(reason: &str) -> Option<i32> {
    if reason.starts_with("SIGKILL") {
        return Some(128 + 9);
    }
    reason
        .strip_prefix("exit status ")?
        .split(':')
        .next()?
        .parse()
        .ok()
}
