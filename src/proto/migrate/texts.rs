//! Parses the timeline entries and crash reports of releases up to 0.4.0, which stored free text
//! instead of structured records.
//!
//! The phrases matched here are part of that stored format, so never update them to match a new
//! message. Outside the `migrate` modules, no code may depend on the wording of Ringfort's
//! messages.

#[cfg(test)]
mod tests;

use crate::access::audit::migrate::{number_after, record_from_text, resources_in_text};
use crate::access::audit::record::AuditAction;
use crate::diagnostics::facts::{CrashCause, EventFacts};
use ringfort_base::id::NodeId;

/// Derives the structured fields (facts) of a timeline entry from its text. `kind` is the entry's
/// stored type, such as `crash`, or `ordered` for an operator's command.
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
        "data_changed" => facts.action = Some(data_change_action(text)),
        "config_reloaded" => facts.action = Some(AuditAction::Change),
        "leader_changed" => facts.node = number_after(text, "instead of node ").map(NodeId),
        "crash" => facts.crash = Some(crash_cause(text)),
        _ => {}
    }
    facts
}

fn data_change_action(text: &str) -> AuditAction {
    if text.contains("` filled bucket `") {
        AuditAction::Create
    } else if text.starts_with("source `") && !text.contains(" 0 removed") {
        AuditAction::DeleteData
    } else {
        AuditAction::WriteData
    }
}

fn crash_cause(text: &str) -> CrashCause {
    let contains_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    if contains_any(&["it ended without a note on its disk"]) {
        CrashCause::Unrecorded
    } else if contains_any(&["room", "No space left", "exit status 74", "exit status 75"]) {
        CrashCause::Disk
    } else if contains_any(&["did not turn", "did not answer", "sync"]) {
        CrashCause::Hang
    } else {
        CrashCause::Other
    }
}

/// Extracts the process's exit status from the `reason` text of a crash report. As in a shell,
/// SIGKILL counts as 128 + 9.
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
