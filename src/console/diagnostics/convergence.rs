//! `/convergence`: whether all copies of the data are equal, what differs since when, and when it
//! will be repaired. Any machine shows this for the whole cluster.

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::State;

use crate::members::{Light, Tone};
use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_base::id::NodeId;
use ringfort_base::limits::MEMBERS_ROWS_MAX;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{sort, units};
use ringfort_cluster::repair::nodes::NodeConvergence;
use ringfort_cluster::repair::scrub::ScrubProgress;
use ringfort_cluster::repair::view::{Convergence, Done, PartitionConvergence};
use ringfort_node::Node;
use ringfort_observe::agree::{AgreementVerdict, Part};

#[cfg(test)]
mod tests;

/// The partitions that the page lists, which take about 15 KiB. `/v1/convergence` has all of them.
const CONVERGENCE_ROWS_MAX: usize = 50;

pub const CONVERGENCE: &str = "/convergence";

#[derive(Template)]
#[template(path = "diagnostics/convergence.html")]
struct ConvergencePage {
    page: Page,
    view: ConvergenceView,
}

struct ConvergenceView {
    kind: &'static str,
    sentence: String,
    /// The name of the machine that renders the page.
    own_name: String,
    rows: Vec<NodeConvergence>,
    more_rows: usize,
    partitions: Vec<PartitionRow>,
    more_partitions: usize,
    owned_partitions: usize,
    done: Done,
    scrub: ScrubProgress,
    healed_s: Option<u64>,
}

/// A partition that differs, or that has no Merkle tree yet.
struct PartitionRow {
    id: u8,
    /// The owners from which it differs, by name, and for how many seconds.
    differs: Vec<(String, u64)>,
    keys: u64,
    /// The seconds since the partition was last found equal on all other owners, or `None` if it
    /// never was.
    same_s: Option<u64>,
}

/// Returns the colour, the icon and the label of a machine's state.
pub fn light(row: &NodeConvergence) -> Light {
    let is_split = row
        .differs_in
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    match row.verdict {
        AgreementVerdict::Same if row.scrub_failed => {
            Light::new(Tone::Warn, "warn", "damage found")
        }
        AgreementVerdict::Same if row.uncompared_s.is_some() => {
            Light::new(Tone::Warn, "clock", "not compared")
        }
        AgreementVerdict::Same => Light::new(Tone::Ok, "ok", "equal"),
        AgreementVerdict::Behind => Light::new(Tone::Warn, "clock", "behind"),
        AgreementVerdict::Differs if is_split => Light::new(Tone::Bad, "bad", "differs"),
        AgreementVerdict::Differs => Light::new(Tone::Warn, "warn", "differs"),
        AgreementVerdict::Silent => Light::new(Tone::Bad, "bad", "no answer"),
    }
}

/// Returns the explanation that follows the label of [`light`].
pub fn why(row: &NodeConvergence) -> String {
    let describe = |part: &Part| match part {
        Part::Control => "the settings of the cluster",
        Part::Layout => "where data is",
        Part::Members => "which machines are up",
        Part::Data => "data",
    };
    match row.verdict {
        AgreementVerdict::Same if row.scrub_failed => "see its alarms".to_owned(),
        AgreementVerdict::Same => row
            .uncompared_s
            .map(|since_s| format!("for {}", units::duration(since_s)))
            .unwrap_or_default(),
        AgreementVerdict::Behind => format!(
            "by {} of settings",
            show::plural(row.behind, "change", "changes")
        ),
        AgreementVerdict::Differs => format!(
            "in {}",
            row.differs_in
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
                .join("; ")
        ),
        AgreementVerdict::Silent => match row.said_s {
            Some(age_s) => format!("last heard {} ago", units::duration(age_s)),
            None => "no report yet".to_owned(),
        },
    }
}

/// Formats a duration, such as `14 s` or `3 min`.
pub fn seconds(seconds: &u64) -> String {
    units::duration(*seconds)
}

/// How long ago a time in RFC 3339 was.
pub fn ago(at: Option<&str>) -> String {
    match at.and_then(time::parse_rfc3339) {
        Some(at_ms) => format!(
            "{} ago",
            units::duration(WallTime::from_millis(at_ms).elapsed().as_secs())
        ),
        None => "none".to_owned(),
    }
}

fn view(node: &Node) -> ConvergenceView {
    let Convergence {
        nodes,
        partitions,
        done,
        scrub,
        healed_s,
        ..
    } = node.repair.convergence();
    let (kind, sentence) = sentence(&nodes);
    let names: BTreeMap<NodeId, &str> = nodes
        .iter()
        .map(|row| (row.id, row.name.as_str()))
        .collect();

    let needs_attention = |partition: &&PartitionConvergence| {
        partition.root.is_none()
            || partition
                .others
                .iter()
                .any(|other| other.differs_s.is_some())
    };
    let mut unsettled: Vec<PartitionRow> = partitions
        .iter()
        .filter(needs_attention)
        .map(|partition| partition_row(partition, &names))
        .collect();
    // Sort the differing partitions first, beginning with the oldest difference.
    sort::by_key(&mut unsettled, |row| {
        std::cmp::Reverse(row.differs.iter().map(|(_, since_s)| *since_s).max())
    });

    let node_count = nodes.len();
    let owned_partitions = partitions.len();
    let mut rows = nodes;
    if node_count > MEMBERS_ROWS_MAX {
        sort::by_key(&mut rows, |row| row.verdict == AgreementVerdict::Same);
        rows.truncate(MEMBERS_ROWS_MAX);
    }
    let more_partitions = unsettled.len().saturating_sub(CONVERGENCE_ROWS_MAX);
    unsettled.truncate(CONVERGENCE_ROWS_MAX);

    ConvergenceView {
        kind,
        sentence,
        own_name: node.cluster.who.name.clone(),
        more_rows: node_count.saturating_sub(MEMBERS_ROWS_MAX),
        rows,
        partitions: unsettled,
        more_partitions,
        owned_partitions,
        done,
        scrub,
        healed_s,
    }
}

fn partition_row(partition: &PartitionConvergence, names: &BTreeMap<NodeId, &str>) -> PartitionRow {
    let name = |id: &NodeId| {
        names
            .get(id)
            .map_or_else(|| "removed".to_owned(), |name| (*name).to_owned())
    };
    let same: Option<Vec<u64>> = partition.others.iter().map(|other| other.same_s).collect();
    PartitionRow {
        id: partition.id.0,
        differs: partition
            .others
            .iter()
            .filter_map(|other| Some((name(&other.node), other.differs_s?)))
            .collect(),
        keys: partition.keys,
        same_s: same.and_then(|same| same.into_iter().max()),
    }
}

/// Returns the CSS class and one sentence for the most serious finding.
fn sentence(nodes: &[NodeConvergence]) -> (&'static str, String) {
    let names_matching = |predicate: &dyn Fn(&NodeConvergence) -> bool| -> Option<String> {
        let names: Vec<&str> = nodes
            .iter()
            .filter(|row| predicate(row))
            .map(|row| row.name.as_str())
            .collect();
        match names.as_slice() {
            [] => None,
            [one] => Some(format!("Machine {one}")),
            [first @ .., last] => Some(format!("Machines {} and {last}", first.join(", "))),
        }
    };
    let conjugate = |names: &str, one: &'static str, many: &'static str| {
        if names.starts_with("Machines") {
            many
        } else {
            one
        }
    };
    let in_part = |part: Part| move |row: &NodeConvergence| row.differs_in.contains(&part);

    if let Some(names) =
        names_matching(&|row| in_part(Part::Control)(row) || in_part(Part::Layout)(row))
    {
        let has = conjugate(&names, "has", "have");
        return (
            "bad",
            format!(
                "{names} {has} different settings from the rest. This is an error in Ringfort: report it."
            ),
        );
    }

    if let Some(names) = names_matching(&|row| row.verdict == AgreementVerdict::Silent) {
        let does = conjugate(
            &names,
            "does not answer: its copies are",
            "do not answer: their copies are",
        );
        return ("warn", format!("{names} {does} not compared."));
    }

    if let Some(names) = names_matching(&|row| row.scrub_failed) {
        return (
            "warn",
            format!(
                "{names} {} found damaged data on the disk.",
                conjugate(&names, "has", "have")
            ),
        );
    }

    if let Some(names) = names_matching(&|row| row.uncompared_s.is_some()) {
        return (
            "warn",
            format!("{names} cannot be compared with this one, so the copies may differ."),
        );
    }

    if let Some(sentence) = describe_data_difference(nodes) {
        return ("warn", sentence);
    }

    if let Some(names) = names_matching(&|row| row.verdict == AgreementVerdict::Behind) {
        let furthest = nodes.iter().map(|row| row.behind).max().unwrap_or(0);
        let misses = conjugate(&names, "does not have", "do not have");
        return (
            "warn",
            format!(
                "{names} {misses} the last {} of settings yet.",
                show::plural(furthest, "change", "changes")
            ),
        );
    }

    if let Some(names) = names_matching(&|row| row.verdict == AgreementVerdict::Differs) {
        let sees = conjugate(&names, "does", "do");
        return (
            "warn",
            format!("{names} {sees} not see the same machines as the others."),
        );
    }

    if let Some(names) = names_matching(&|row| row.data.is_none()) {
        let compares = conjugate(
            &names,
            "is still comparing its",
            "are still comparing their",
        );
        return ("info", format!("{names} {compares} data."));
    }

    let all = if nodes.len() > 1 {
        "All copies are equal."
    } else {
        "This is the only machine: there is one copy."
    };
    ("ok", all.to_owned())
}

/// Describes how much data differs, since when, and when it will be equal. Returns `None` if
/// nothing differs.
fn describe_data_difference(nodes: &[NodeConvergence]) -> Option<String> {
    let differing: Vec<&NodeConvergence> = nodes
        .iter()
        .filter(|row| row.differs_in.contains(&Part::Data))
        .collect();
    // Both nodes of a pair count a difference, but not at the same moment, so round up.
    let pairs = differing
        .iter()
        .filter_map(|row| row.differing)
        .map(u64::from)
        .sum::<u64>()
        .div_ceil(2);
    let since = differing.iter().filter_map(|row| row.oldest_s).max();
    if pairs == 0 {
        return None;
    }

    let heals = differing
        .iter()
        .map(|row| row.heals_s)
        .collect::<Option<Vec<u64>>>();
    let (noun, verb) = if pairs == 1 {
        ("pair", "differs")
    } else {
        ("pairs", "differ")
    };
    let since = since
        .map(|since_s| format!(" for {}", units::duration(since_s)))
        .unwrap_or_default();
    let ends = match heals.and_then(|heals| heals.into_iter().max()) {
        Some(heals_s) => format!("in about {}", units::duration(heals_s)),
        None => "when all machines with their data are up".to_owned(),
    };
    Some(format!(
        "{} {noun} of copies {verb}{since}. They will be equal {ends}.",
        units::count(pairs)
    ))
}

pub async fn show(State(node): State<Node>, visit: Visit) -> Answer {
    let page = Page::live(&node, &visit, Section::Machines, "Copies");
    page::render(&ConvergencePage {
        page,
        view: view(&node),
    })
}
