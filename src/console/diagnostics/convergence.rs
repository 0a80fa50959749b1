//! `/convergence`: shows whether all copies of the data are equal, and if not, how long they have
//! differed and when they will be repaired.
//!
//! The headline and the list of machines cover the whole cluster. The list of partitions covers
//! only those that the local machine owns.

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
    css_class: &'static str,
    headline: String,
    /// The name of the machine that renders the page.
    local_name: String,
    machines: Vec<NodeConvergence>,
    /// The number of machines that are not listed.
    omitted_machine_count: usize,
    partitions: Vec<PartitionRow>,
    /// The number of rows that are omitted from `partitions` because of `CONVERGENCE_ROWS_MAX`.
    omitted_partition_count: usize,
    owned_partition_count: usize,
    /// The work that repair has done since this machine started.
    repair_totals: Done,
    scrub: ScrubProgress,
    /// How many seconds the most recently repaired difference lasted.
    last_difference_duration_s: Option<u64>,
}

/// A partition whose copies differ, or whose local copy has no Merkle tree yet and so cannot be
/// compared.
struct PartitionRow {
    id: u8,
    /// The other owners (machines with a replica) whose copy differs from the local copy. Each
    /// entry is the owner's name and the age of the difference in seconds.
    differing_owners: Vec<(String, u64)>,
    key_count: u64,
    /// The longest time, in seconds, since the copy of any other owner last matched the local copy.
    /// `None` if there is no other owner, or if some owner's copy has never matched.
    last_match_age_s: Option<u64>,
}

/// Returns the status indicator of a machine: its colour, icon and label.
pub fn light(row: &NodeConvergence) -> StatusIndicator {
    let has_diverged_settings = row
        .differs_in
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    match row.verdict {
        AgreementVerdict::Same if row.scrub_failed => {
            StatusIndicator::new(Tone::Warn, "warn", "damage found")
        }
        AgreementVerdict::Same if row.uncompared_for_s.is_some() => {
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

/// Returns the explanation of a machine's status. It is displayed after the label from [`light`].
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
            .uncompared_for_s
            .map(|duration_s| format!("for {}", units::duration(duration_s)))
            .unwrap_or_default(),
        AgreementVerdict::Behind => format!(
            "by {} of settings",
            show::plural(row.log_entries_behind, "change", "changes")
        ),
        AgreementVerdict::Differs => format!(
            "in {}",
            row.differs_in
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
                .join("; ")
        ),
        AgreementVerdict::Silent => match row.report_age_s {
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
pub fn ago(timestamp: Option<&str>) -> String {
    match timestamp.and_then(time::parse_rfc3339) {
        Some(timestamp_ms) => format!(
            "{} ago",
            units::duration(WallTime::from_millis(timestamp_ms).elapsed().as_secs())
        ),
        None => "none".to_owned(),
    }
}

fn build_view(node: &Node) -> ConvergenceView {
    let Convergence {
        nodes,
        partitions,
        done,
        scrub,
        healed_s,
        ..
    } = node.repair.convergence();
    let (css_class, headline) = build_headline(&nodes);
    let names: BTreeMap<NodeId, &str> = nodes
        .iter()
        .map(|row| (row.id, row.name.as_str()))
        .collect();

    let needs_attention = |partition: &&PartitionConvergence| {
        partition.merkle_root.is_none()
            || partition
                .other_owners
                .iter()
                .any(|other| other.difference_age_s.is_some())
    };
    let mut partition_rows: Vec<PartitionRow> = partitions
        .iter()
        .filter(needs_attention)
        .map(|partition| partition_row(partition, &names))
        .collect();
    // Sort the differing partitions first, beginning with the oldest difference.
    sort::by_key(&mut partition_rows, |row| {
        std::cmp::Reverse(
            row.differing_owners
                .iter()
                .map(|(_, duration_s)| *duration_s)
                .max(),
        )
    });

    let node_count = nodes.len();
    let owned_partition_count = partitions.len();
    let mut machines = nodes;
    if node_count > MEMBERS_ROWS_MAX {
        sort::by_key(&mut machines, |row| row.verdict == AgreementVerdict::Same);
        machines.truncate(MEMBERS_ROWS_MAX);
    }
    let omitted_partition_count = partition_rows.len().saturating_sub(CONVERGENCE_ROWS_MAX);
    partition_rows.truncate(CONVERGENCE_ROWS_MAX);

    ConvergenceView {
        css_class,
        headline,
        local_name: node.cluster.identity.name.clone(),
        omitted_machine_count: node_count.saturating_sub(MEMBERS_ROWS_MAX),
        machines,
        partitions: partition_rows,
        omitted_partition_count,
        owned_partition_count,
        repair_totals: done,
        scrub,
        last_difference_duration_s: healed_s,
    }
}

fn partition_row(partition: &PartitionConvergence, names: &BTreeMap<NodeId, &str>) -> PartitionRow {
    let name_of = |id: &NodeId| {
        names
            .get(id)
            .map_or_else(|| "removed".to_owned(), |name| (*name).to_owned())
    };
    let match_ages_s: Option<Vec<u64>> = partition
        .other_owners
        .iter()
        .map(|other| other.same_s)
        .collect();
    PartitionRow {
        id: partition.id.0,
        differing_owners: partition
            .other_owners
            .iter()
            .filter_map(|other| Some((name_of(&other.node), other.difference_age_s?)))
            .collect(),
        key_count: partition.keys,
        last_match_age_s: match_ages_s.and_then(|match_ages_s| match_ages_s.into_iter().max()),
    }
}

/// Returns the CSS class and the text of the page's headline, which states the most serious
/// finding.
fn build_headline(nodes: &[NodeConvergence]) -> (&'static str, String) {
    let machines_where = |predicate: &dyn Fn(&NodeConvergence) -> bool| -> Option<String> {
        let names: Vec<&str> = nodes
            .iter()
            .filter(|row| predicate(row))
            .map(|row| row.name.as_str())
            .collect();
        match names.as_slice() {
            [] => None,
            [name] => Some(format!("Machine {name}")),
            [leading_names @ .., last] => {
                Some(format!("Machines {} and {last}", leading_names.join(", ")))
            }
        }
    };
    let singular_or_plural = |names: &str, singular: &'static str, plural: &'static str| {
        if names.starts_with("Machines") {
            plural
        } else {
            singular
        }
    };
    let differs_in_part = |part: Part| move |row: &NodeConvergence| row.differs_in.contains(&part);

    if let Some(names) = machines_where(&|row| {
        differs_in_part(Part::Control)(row) || differs_in_part(Part::Layout)(row)
    }) {
        let verb = singular_or_plural(&names, "has", "have");
        return (
            "bad",
            format!(
                "{names} {verb} different settings from the rest. This is an error in Ringfort: report it."
            ),
        );
    }

    if let Some(names) = machines_where(&|row| row.verdict == AgreementVerdict::Silent) {
        let verb_phrase = singular_or_plural(
            &names,
            "does not answer: its copies are",
            "do not answer: their copies are",
        );
        return ("warn", format!("{names} {verb_phrase} not compared."));
    }

    if let Some(names) = machines_where(&|row| row.scrub_failed) {
        return (
            "warn",
            format!(
                "{names} {} found damaged data on the disk.",
                singular_or_plural(&names, "has", "have")
            ),
        );
    }

    if let Some(names) = machines_where(&|row| row.uncompared_for_s.is_some()) {
        return (
            "warn",
            format!("{names} cannot be compared with this one, so the copies may differ."),
        );
    }

    if let Some(sentence) = describe_data_difference(nodes) {
        return ("warn", sentence);
    }

    if let Some(names) = machines_where(&|row| row.verdict == AgreementVerdict::Behind) {
        let lag_entries_max = nodes
            .iter()
            .map(|row| row.log_entries_behind)
            .max()
            .unwrap_or(0);
        let verb = singular_or_plural(&names, "does not have", "do not have");
        return (
            "warn",
            format!(
                "{names} {verb} the last {} of settings yet.",
                show::plural(lag_entries_max, "change", "changes")
            ),
        );
    }

    if let Some(names) = machines_where(&|row| row.verdict == AgreementVerdict::Differs) {
        let verb = singular_or_plural(&names, "does", "do");
        return (
            "warn",
            format!("{names} {verb} not see the same machines as the others."),
        );
    }

    if let Some(names) = machines_where(&|row| row.data.is_none()) {
        let verb = singular_or_plural(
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
    let differing_nodes: Vec<&NodeConvergence> = nodes
        .iter()
        .filter(|row| row.differs_in.contains(&Part::Data))
        .collect();
    // If two copies differ, both of their machines count that difference, so halve the sum. Round
    // up, because one machine may not have noticed the difference yet.
    let differing_pair_count = differing_nodes
        .iter()
        .filter_map(|row| row.differing)
        .map(u64::from)
        .sum::<u64>()
        .div_ceil(2);
    let oldest_difference_age_s = differing_nodes.iter().filter_map(|row| row.oldest_s).max();
    if differing_pair_count == 0 {
        return None;
    }

    let repair_estimates_s = differing_nodes
        .iter()
        .map(|row| row.heals_s)
        .collect::<Option<Vec<u64>>>();
    let (noun, verb) = if differing_pair_count == 1 {
        ("pair", "differs")
    } else {
        ("pairs", "differ")
    };
    let duration_text = oldest_difference_age_s
        .map(|duration_s| format!(" for {}", units::duration(duration_s)))
        .unwrap_or_default();
    let eta_text = match repair_estimates_s
        .and_then(|repair_estimates_s| repair_estimates_s.into_iter().max())
    {
        Some(eta_s) => format!("in about {}", units::duration(eta_s)),
        None => "when all machines with their data are up".to_owned(),
    };
    Some(format!(
        "{} {noun} of copies {verb}{duration_text}. They will be equal {eta_text}.",
        units::count(differing_pair_count)
    ))
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let page = Page::live(&node, &context, Section::Machines, "Copies");
    page::render(&ConvergencePage {
        page,
        view: build_view(&node),
    })
}
