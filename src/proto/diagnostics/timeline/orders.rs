//! Chooses the audit entries that belong in the timeline, and says what each can bring about.

use super::Entry;
use crate::diagnostics::alarm::code::Code;
use crate::diagnostics::event::Kind;
use ringfort_base::id::NodeId;

/// The prefixes of audit texts that enter the timeline, each with the events that it can cause.
const ORDERS: &[(&str, &[Kind])] = &[
    ("sends devices away from node", &[Kind::MemberDrained]),
    ("sends devices to node", &[Kind::MemberUndrained]),
    ("lets node `", &[Kind::MemberJoined]),
    ("lets node ", &[Kind::MemberLeaving, Kind::PlanStaged]),
    ("removes node", &[Kind::MemberRemoved, Kind::PlanStaged]),
    ("replaces node", &[Kind::MemberLeaving, Kind::MemberRemoved, Kind::PlanStaged]),
    ("pauses handoff", &[Kind::HandoffPaused]),
    ("lets handoff go on", &[Kind::HandoffResumed]),
    ("stages a plan", &[Kind::PlanStaged]),
    ("drops the staged plan", &[Kind::PlanCleared]),
    ("commits plan", &[Kind::LayoutCommitted]),
    ("sets bucket", &[Kind::LayoutCommitted]),
    // These take access away from devices or people.
    ("removes bucket", &[Kind::AlarmRaised]),
    ("removes token", &[Kind::AlarmRaised]),
    ("removes fleet", &[Kind::AlarmRaised]),
    ("changes fleet", &[Kind::AlarmRaised]),
    ("sets fleet", &[]),
    ("blocks ", &[]),
    ("removes user", &[]),
    ("removes index", &[]),
    ("removes document", &[]),
    ("removes task", &[]),
    ("removes source", &[]),
    ("removes sink", &[]),
    ("removes the link", &[]),
    ("changes bucket", &[Kind::LayoutCommitted]),
    ("changes node", &[Kind::LayoutCommitted, Kind::PlanStaged]),
    ("changes user", &[]),
    ("changes task", &[]),
    ("changes source", &[]),
    ("changes sink", &[]),
    ("changes the setting", &[]),
    ("sets task", &[]),
    ("sets source", &[]),
    ("defines sink", &[]),
    ("pauses task", &[]),
    ("pauses sink", &[]),
    ("resumes task", &[]),
    ("resumes sink", &[]),
    ("asks node", &[]),
    ("deploys app", &[]),
    ("rolls the app back", &[]),
    ("removes the app", &[]),
];

fn order(words: &str) -> Option<&'static [Kind]> {
    ORDERS.iter().find(|(begins, _)| words.starts_with(begins)).map(|(_, brings)| *brings)
}

/// Whether an audit text belongs in the timeline.
#[must_use]
pub fn is_told(words: &str) -> bool {
    order(words).is_some()
}

/// Whether the command, given as `NAME: WORDS`, caused this entry.
pub(super) fn is_ordered(effect: &Entry, told: &str) -> bool {
    let Some(words) = told.split_once(": ").map(|(_, words)| words) else { return false };
    let brings = order(words).is_some_and(|kinds| effect.kind().is_some_and(|kind| kinds.contains(&kind)));
    // A removed token explains `access_refused`, and a removed bucket `requests_refused`.
    let is_refused_for = |code| {
        let wrong = [
            (Code::AccessRefused, "removes bucket"),
            (Code::RequestsRefused, "removes token"),
            (Code::RequestsRefused, "removes fleet"),
            (Code::RequestsRefused, "changes fleet"),
        ];
        !wrong.iter().any(|(alarm, order)| *alarm == code && words.starts_with(order))
    };
    let names_it = |node: NodeId| {
        let name = format!("node {node}");
        words.match_indices(&name).any(|(at, found)| {
            !words.get(at + found.len()..).is_some_and(|rest| rest.starts_with(|next: char| next.is_ascii_digit()))
        })
    };
    // A node that is being admitted has no number yet, and a token is valid on every node.
    brings
        && effect.code().is_none_or(is_refused_for)
        && (effect.kind() == Some(Kind::AlarmRaised)
            || words.starts_with("lets node `")
            || effect.node.is_none_or(names_it))
}

/// Whether a command, given as `NAME: WORDS`, can take data or access away.
#[must_use]
pub fn takes_away(told: &str) -> bool {
    let words = told.split_once(": ").map_or(told, |(_, words)| words);
    let sets_ttl = words.split_once("ttl from ").is_some_and(|(_, rest)| !rest.contains(" to none"));
    // The report has its own finding for a removed machine.
    (words.starts_with("removes ") && !words.starts_with("removes node"))
        || ["changes user", "changes fleet", "blocks "].iter().any(|start| words.starts_with(start))
        || (words.starts_with("changes bucket") && sets_ttl)
}
