//! `ringfort timeline` shows the changes that all nodes recorded, each with its cause.

use clap::Args;
use hyper::Method;

use crate::client::{Client, with_query};
use crate::cluster::find_member;
use crate::output;
use crate::output::{Done, Failure};
use crate::table::shown;
use ringfort_diagnostics::timeline::{EntryView, TimelineView};

/// `ringfort timeline`.
#[derive(Args, Debug)]
pub struct TimelineArguments {
    /// From this time on (RFC 3339), or from so long ago (2h)
    #[arg(long)]
    since: Option<String>,
    /// Up to this time, or so long ago
    #[arg(long)]
    until: Option<String>,
    /// Only entries about this machine, by its name or number
    #[arg(long)]
    node: Option<String>,
    /// Only of this kind, such as alarm_raised
    #[arg(long)]
    kind: Option<String>,
    /// Entries at most: the newest ones
    #[arg(long)]
    limit: Option<u32>,
}

pub async fn timeline(client: &Client, arguments: &TimelineArguments, as_json: bool) -> Done {
    let node = match &arguments.node {
        Some(node) => Some(number_of(client, node).await?),
        None => None,
    };

    let limit = arguments.limit.map(|limit| limit.to_string());
    let query = [
        ("since", arguments.since.as_deref()),
        ("until", arguments.until.as_deref()),
        ("node", node.as_deref()),
        ("kind", arguments.kind.as_deref()),
        ("limit", limit.as_deref()),
    ];
    let path = with_query("/v1/timeline", &query);

    let response = client.request(Method::GET, &path).await?;
    output::answer(
        &response,
        as_json,
        |TimelineView {
             entries,
             more,
             unanswered,
         }| {
            if more {
                output::note("older entries that fit are not shown");
            }
            entries.iter().for_each(line);
            for (node, why) in &unanswered {
                output::note(format_args!("machine {node} does not answer: {why}"));
            }
        },
    )
}

/// Resolves a machine's name to its number. A number is not checked, because a machine that has
/// left is known only by its number.
async fn number_of(client: &Client, node: &str) -> Result<String, Failure> {
    if node.parse::<u64>().is_ok() {
        return Ok(node.to_owned());
    }

    let unknown = || {
        Failure::usage(format!(
            "no machine is named {node}; for one that has left, give its number"
        ))
    };
    Ok(find_member(client, node)
        .await?
        .ok_or_else(unknown)?
        .id
        .to_string())
}

fn line(entry: &EntryView) {
    let marker = match entry.kind.as_str() {
        "alarm_raised" => "! ",
        "alarm_cleared" => "ok ",
        _ => "",
    };
    let reporters = format!("[{}]", shown(&entry.told_by));
    let kind = format!("{marker}{}", entry.code.as_ref().unwrap_or(&entry.kind));

    output::line(format_args!(
        "{}  {reporters:<8} {kind:<18}  {}",
        entry.at, entry.text
    ));
    if let Some(cause) = &entry.cause_text {
        output::line(format_args!("{:>36}because {cause}", ""));
    }
}
