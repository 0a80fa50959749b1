//! `/convergence`: shows whether all copies of the data are equal, and if not, which copies differ,
//! since when, and when they will be repaired. Every machine shows this for the whole cluster.

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::State;

use crate::members::{StatusIndicator, Tone};
use crate::page::{HandlerResult, Page, RequestContext, Section};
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

/// The maximum number of partitions that the page lists. That many rows take about 15 KiB.
/// `/v1/convergence` returns all partitions.
const CONVERGENCE_ROWS_MAX: usize = 50;

pub const CONVERGENCE_PATH: &str = "/convergence";

#[derive(Template)]
#[template(path = "diagnostics/convergence.html")]
struct ConvergencePage {
    page: Page,
    view: ConvergenceView,
}

struct ConvergenceView {
    /// The CSS class of the headline.
    kind: &'static str,
    /// The headline.
    sentence: String,
    /// The name of the machine that renders the page.
    own_name: String,
    rows: Vec<NodeConvergence>,
    /// The number of machines that are not listed.
    more_rows: usize,
    partitions: Vec<PartitionRow>,
    /// The number of partitions that differ or have no Merkle tree yet, and are not listed.
    more_partitions: usize,
    owned_partitions: usize,
    /// The work that repair has done since this machine started.
    done: Done,
    scrub: ScrubProgress,
    /// How many seconds the most recently repaired difference lasted.
    healed_s: Option<u64>,
}

/// A partition whose copies differ, or that has no Merkle tree yet.
struct PartitionRow {
    id: u8,
    /// Each owner whose copy differs from this machine's: its name, and for how many seconds.
    differs: Vec<(String, u64)>,
    keys: u64,
    /// The seconds since the partition was last found equal on all other owners, or `None` if that
    /// never happened.
    same_s: Option<u64>,
}

/// Returns the colour, the icon and the label of a machine's state.
pub fn light(row: &NodeConvergence) -> StatusIndicator {
    let has_diverged_settings = row
        .differs_in
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    match row.verdict {
        AgreementVerdict::Same if row.scrub_failed => {
            StatusIndicator::new(Tone::Warn, "warn", "damage found")
        }
        AgreementVerdict::Same if row.uncompared_s.is_some() => {
            StatusIndicator::new(Tone::Warn, "clock", "not compared")
        }
        AgreementVerdict::Same => StatusIndicator::new(Tone::Ok, "ok", "equal"),
        AgreementVerdict::Behind => StatusIndicator::new(Tone::Warn, "clock", "behind"),
        AgreementVerdict::Differs if has_diverged_settings => {
            StatusIndicator::new(Tone::Bad, "bad", "differs")
        }
        AgreementVerdict::Differs => StatusIndicator::new(Tone::Warn, "warn", "differs"),
        AgreementVerdict::Silent => StatusIndicator::new(Tone::Bad, "bad", "no answer"),
    }
}

/// Returns the text that follows the label from [`light`] and explains the machine's state.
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

/// Formats how long ago an RFC 3339 timestamp was.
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
    let mut attention_rows: Vec<PartitionRow> = partitions
        .iter()
        .filter(needs_attention)
        .map(|partition| partition_row(partition, &names))
        .collect();
    // Sort the differing partitions first, beginning with the oldest difference.
    sort::by_key(&mut attention_rows, |row| {
        std::cmp::Reverse(row.differs.iter().map(|(_, since_s)| *since_s).max())
    });

    let node_count = nodes.len();
    let owned_partitions = partitions.len();
    let mut rows = nodes;
    if node_count > MEMBERS_ROWS_MAX {
        sort::by_key(&mut rows, |row| row.verdict == AgreementVerdict::Same);
        rows.truncate(MEMBERS_ROWS_MAX);
    }
    let more_partitions = attention_rows.len().saturating_sub(CONVERGENCE_ROWS_MAX);
    attention_rows.truncate(CONVERGENCE_ROWS_MAX);

    ConvergenceView {
        kind,
        sentence,
        own_name: node.cluster.identity.name.clone(),
        more_rows: node_count.saturating_sub(MEMBERS_ROWS_MAX),
        rows,
        partitions: attention_rows,
        more_partitions,
        owned_partitions,
        done,
        scrub,
        healed_s,
    }
}

fn partition_row(partition: &PartitionConvergence, names: &BTreeMap<NodeId, &str>) -> PartitionRow {
    let name_of = |id: &NodeId| {
        names
            .get(id)
            .map_or_else(|| "removed".to_owned(), |name| (*name).to_owned())
    };
    let equal_ages_s: Option<Vec<u64>> =
        partition.others.iter().map(|other| other.same_s).collect();
    PartitionRow {
        id: partition.id.0,
        differs: partition
            .others
            .iter()
            .filter_map(|other| Some((name_of(&other.node), other.differs_s?)))
            .collect(),
        keys: partition.keys,
        same_s: equal_ages_s.and_then(|equal_ages_s| equal_ages_s.into_iter().max()),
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
            [leading_names @ .., last] => {
                Some(format!("Machines {} and {last}", leading_names.join(", ")))
            }
        }
    };
    let conjugate = |names: &str, singular: &'static str, plural: &'static str| {
        if names.starts_with("Machines") {
            plural
        } else {
            singular
        }
    };
    let differs_in_part = |part: Part| move |row: &NodeConvergence| row.differs_in.contains(&part);

    if let Some(names) = names_matching(&|row| {
        differs_in_part(Part::Control)(row) || differs_in_part(Part::Layout)(row)
    }) {
        let verb = conjugate(&names, "has", "have");
        return (
            "bad",
            format!(
                "{names} {verb} different settings from the rest. This is an error in Ringfort: report it."
            ),
        );
    }

    if let Some(names) = names_matching(&|row| row.verdict == AgreementVerdict::Silent) {
        let predicate_text = conjugate(
            &names,
            "does not answer: its copies are",
            "do not answer: their copies are",
        );
        return ("warn", format!("{names} {predicate_text} not compared."));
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
        let behind_max = nodes.iter().map(|row| row.behind).max().unwrap_or(0);
        let verb = conjugate(&names, "does not have", "do not have");
        return (
            "warn",
            format!(
                "{names} {verb} the last {} of settings yet.",
                show::plural(behind_max, "change", "changes")
            ),
        );
    }

    if let Some(names) = names_matching(&|row| row.verdict == AgreementVerdict::Differs) {
        let verb = conjugate(&names, "does", "do");
        return (
            "warn",
            format!("{names} {verb} not see the same machines as the others."),
        );
    }

    if let Some(names) = names_matching(&|row| row.data.is_none()) {
        let verb = conjugate(
            &names,
            "is still comparing its",
            "are still comparing their",
        );
        return ("info", format!("{names} {verb} data."));
    }

    let text = if nodes.len() > 1 {
        "All copies are equal."
    } else {
        "This is the only machine: there is one copy."
    };
    ("ok", text.to_owned())
}

/// Describes how much data differs, since when, and when it will be equal. Returns `None` if
/// nothing differs.
fn describe_data_difference(nodes: &[NodeConvergence]) -> Option<String> {
    let differing: Vec<&NodeConvergence> = nodes
        .iter()
        .filter(|row| row.differs_in.contains(&Part::Data))
        .collect();
    // Both nodes of a pair report the same difference, so halve the sum. Round up, because one of
    // them may not have noticed it yet.
    let differing_pairs = differing
        .iter()
        .filter_map(|row| row.differing)
        .map(u64::from)
        .sum::<u64>()
        .div_ceil(2);
    let oldest_difference_s = differing.iter().filter_map(|row| row.oldest_s).max();
    if differing_pairs == 0 {
        return None;
    }

    let repair_estimates_s = differing
        .iter()
        .map(|row| row.heals_s)
        .collect::<Option<Vec<u64>>>();
    let (noun, verb) = if differing_pairs == 1 {
        ("pair", "differs")
    } else {
        ("pairs", "differ")
    };
    let duration_text = oldest_difference_s
        .map(|since_s| format!(" for {}", units::duration(since_s)))
        .unwrap_or_default();
    let when_equal = match repair_estimates_s
        .and_then(|repair_estimates_s| repair_estimates_s.into_iter().max())
    {
        Some(heals_s) => format!("in about {}", units::duration(heals_s)),
        None => "when all machines with their data are up".to_owned(),
    };
    Some(format!(
        "{} {noun} of copies {verb}{duration_text}. They will be equal {when_equal}.",
        units::count(differing_pairs)
    ))
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let page = Page::live(&node, &context, Section::Machines, "Copies");
    page::render(&ConvergencePage {
        page,
        view: view(&node),
    })
}
