//! Chooses the audit entries that belong in the timeline, and says what each can bring about.

use super::Entry;
use crate::event::Kind;
use crate::mentions;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::alarm_code::Code;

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
    ("changes bucket", &[Kind::LayoutCommitted]),
    ("changes node", &[Kind::LayoutCommitted, Kind::PlanStaged]),
];

/// The first words of all other audit texts that enter the timeline. Sign-ins, downloads and the like change nothing.
const VERBS: &[&str] = &[
    "approves ",
    "asks node",
    "begins the update",
    "blocks ",
    "cancels ",
    "changes ",
    "defines ",
    "deletes ",
    "deploys ",
    "discards ",
    "drops ",
    "ends all fences",
    "finishes the update",
    "frees an id",
    "imports ",
    "links site",
    "parks ",
    "pauses ",
    "puts a job",
    "removes ",
    "resends ",
    "restores a ",
    "resumes ",
    "retries ",
    "rolls ",
    "sets ",
    "unblocks ",
    "uploads ",
];

/// These only add something, so they explain no failure.
const ADDITIONS: &[&str] =
    &["sets bucket", "sets fleet", "sets index", "sets task", "sets source", "defines sink", "resumes ", "lets node `"];

fn order(words: &str) -> Option<&'static [Kind]> {
    ORDERS.iter().find(|(begins, _)| words.starts_with(begins)).map(|(_, brings)| *brings)
}

/// Whether an audit text belongs in the timeline.
#[must_use]
pub fn is_told(words: &str) -> bool {
    let is_left_out = ["changes their own", "sets user", "sets what user", "sets alarms"]
        .iter()
        .any(|start| words.starts_with(start))
        || words.ends_with(" for CSV");
    order(words).is_some() || (VERBS.iter().any(|verb| words.starts_with(verb)) && !is_left_out)
}

/// Whether an entry, given as `NAME: WORDS` if somebody ordered it, changes something that was there before.
#[must_use]
pub fn alters(told: &str) -> bool {
    let words = told.split_once(": ").map_or(told, |(_, words)| words);
    let is_staged = words.starts_with("sets document") && words.contains("` from ");
    !ADDITIONS.iter().any(|start| words.starts_with(start)) && !is_staged && !told.contains("` filled bucket `")
}

/// The kind of thing that a change has altered, if the text of a problem names the same thing.
#[must_use]
pub fn link(told: &str, problem: &str, code: Option<Code>) -> Option<&'static str> {
    // No change of a bucket makes a token invalid.
    let matters = |kind: &&str| code != Some(Code::AccessRefused) || matches!(*kind, "token" | "fleet");
    let of_app =
        (problem.contains("he app") && (told.contains(": deploys app") || told.contains(" the app"))).then_some("app");
    // A blocked device raises no alarm.
    let is_other = code.is_some() && told.contains("blocks ");
    mentions::shared(told, problem).map(|(kind, _)| kind).find(matters).or(of_app).filter(|_| alters(told) && !is_other)
}

/// Whether the command, given as `NAME: WORDS`, caused this entry.
pub(super) fn is_ordered(effect: &Entry, told: &str) -> bool {
    if effect.kind() == Some(Kind::AlarmRaised) {
        return link(told, &effect.text, effect.code()).is_some();
    }
    let Some(words) = told.split_once(": ").map(|(_, words)| words) else { return false };
    let brings = order(words).is_some_and(|kinds| effect.kind().is_some_and(|kind| kinds.contains(&kind)));
    let names_it = |node: NodeId| {
        let name = format!("node {node}");
        words.match_indices(&name).any(|(at, found)| {
            !words.get(at + found.len()..).is_some_and(|rest| rest.starts_with(|next: char| next.is_ascii_digit()))
        })
    };
    // A node that is being admitted has no number yet.
    brings && (words.starts_with("lets node `") || effect.node.is_none_or(names_it))
}

/// Whether a command, given as `NAME: WORDS`, can take data or access away.
#[must_use]
pub fn takes_away(told: &str) -> bool {
    let words = told.split_once(": ").map_or(told, |(_, words)| words);
    let sets_ttl = words.split_once("ttl from ").is_some_and(|(_, rest)| !rest.contains(" to none"));
    // The report has its own finding for a removed machine.
    (words.starts_with("removes ") && !words.starts_with("removes node"))
        || ["changes user", "changes fleet", "blocks ", "deletes ", "drops dead", "drops parked"]
            .iter()
            .any(|start| words.starts_with(start))
        || (told.starts_with("source `") && !words.contains(" 0 removed"))
        || (words.starts_with("changes bucket") && sets_ttl)
}
