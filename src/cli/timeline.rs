//! `ringfort timeline` shows the events that the nodes have recorded, such as raised and cleared
//! alarms, each with its cause.

use clap::Args;
use hyper::Method;

use crate::client::{Client, with_query};
use crate::cluster::find_member;
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::format_field;
use ringfort_diagnostics::timeline::{EntryView, TimelineView};
use ringfort_observe::event::Kind;

/// The arguments of `ringfort timeline`.
#[derive(Args, Debug)]
pub struct TimelineArguments {
    /// Start time: an RFC 3339 timestamp, or a duration before now, such as 2h
    #[arg(long)]
    since: Option<String>,
    /// End time: an RFC 3339 timestamp, or a duration before now
    #[arg(long)]
    until: Option<String>,
    /// Only entries about the machine with this name or number
    #[arg(long)]
    node: Option<String>,
    /// Only entries of this kind, such as alarm_raised
    #[arg(long)]
    kind: Option<String>,
    /// Maximum number of entries; the newest are shown
    #[arg(long)]
    limit: Option<u32>,
}

pub async fn timeline(
    client: &Client,
    arguments: &TimelineArguments,
    as_json: bool,
) -> CommandResult {
    let node_number = match &arguments.node {
        Some(node) => Some(resolve_node_number(client, node).await?),
        None => None,
    };

    let limit = arguments.limit.map(|limit| limit.to_string());
    let query = [
        ("since", arguments.since.as_deref()),
        ("until", arguments.until.as_deref()),
        ("node", node_number.as_deref()),
        ("kind", arguments.kind.as_deref()),
        ("limit", limit.as_deref()),
    ];
    let path = with_query("/v1/timeline", &query);

    let response = client.request(Method::GET, &path).await?;
    output::print_response(
        &response,
        as_json,
        |TimelineView {
             entries,
             more: has_older_entries,
             unanswered: unresponsive_nodes,
         }| {
            if has_older_entries {
                output::note("older entries that fit are not shown");
            }
            entries.iter().for_each(print_entry);
            for (node, reason) in &unresponsive_nodes {
                output::note(format_args!("machine {node} does not answer: {reason}"));
            }
        },
    )
}

/// Resolves a machine's name to its number. A `node` that is already a number is returned without a
/// lookup. The user can therefore select a former member by its number.
async fn resolve_node_number(client: &Client, node: &str) -> Result<String, Failure> {
    if node.parse::<u64>().is_ok() {
        return Ok(node.to_owned());
    }

    let unknown_name_error = || {
        Failure::usage(format!(
            "no machine is named {node}; for one that has left, give its number"
        ))
    };
    Ok(find_member(client, node)
        .await?
        .ok_or_else(unknown_name_error)?
        .id
        .to_string())
}

fn print_entry(entry: &EntryView) {
    let marker = match Kind::from_name(&entry.kind) {
        Some(Kind::AlarmRaised) => "! ",
        Some(Kind::AlarmCleared) => "ok ",
        Some(_) | None => "",
    };
    let reporting_nodes = format!("[{}]", format_field(&entry.told_by));
    let kind_label = format!("{marker}{}", entry.code.as_ref().unwrap_or(&entry.kind));

    output::line(format_args!(
        "{}  {reporting_nodes:<8} {kind_label:<18}  {}",
        entry.at, entry.text
    ));
    if let Some(cause) = &entry.cause_text {
        output::line(format_args!("{:>36}because {cause}", ""));
    }
}
