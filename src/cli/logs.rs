//! `ringfort logs` prints the logs of all nodes, which it fetches through one node.
//! `ringfort log-level` changes the log level for a limited time.

use clap::Args;
use serde_json::json;

use crate::client::{Client, with_query};
use crate::event_stream::EventStream;
use crate::output;
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::format_field;
use ringfort_api::logs::{SetLogLevelRequest, SetLogLevelResponse, UnresponsiveNodesEvent};
use ringfort_base::exit::Exit;
use ringfort_base::limits::LOG_PAGE_LINES_DEFAULT;
use ringfort_diagnostics::log_search::{LineView, LogPage, SilentView};
use ringfort_observe::logline::text;

/// The options of `ringfort logs`.
#[derive(Args, Debug)]
pub struct LogsArguments {
    /// The number or name of the machine whose log to print, or `all`
    #[arg(long, default_value = "all")]
    node: String,
    /// Only lines of this level or a more severe level: error, warn, info, debug, trace
    #[arg(long)]
    level: Option<String>,
    /// Only lines from this module and its submodules, such as ringfort::store
    #[arg(long)]
    target: Option<String>,
    /// Start time: a duration before now, such as 10m, or a timestamp such as 2026-11-20T15:36:30Z
    #[arg(long)]
    since: Option<String>,
    /// End time, in the same formats as --since
    #[arg(long)]
    until: Option<String>,
    /// Only lines that match this regular expression
    #[arg(long, value_name = "RE")]
    grep: Option<String>,
    /// Only lines that contain this text
    #[arg(long)]
    text: Option<String>,
    /// Maximum number of lines; if more lines match, the newest are printed
    #[arg(long, default_value_t = LOG_PAGE_LINES_DEFAULT)]
    lines: usize,
    /// Keep printing new lines as they are logged
    #[arg(long)]
    follow: bool,
}

/// The options of `ringfort log-level`.
#[derive(Args, Debug)]
pub struct LogLevelArguments {
    /// A module and its new log level, such as ringfort::store=debug
    #[arg(value_name = "TARGET=LEVEL")]
    change: String,
    /// How long the level applies, such as 10m; at most 24h
    #[arg(long = "for", default_value = "10m")]
    lasts: String,
    /// The machine to change, by number or name, or `all`
    #[arg(long, default_value = "all")]
    node: String,
}

/// Runs `ringfort logs`.
///
/// # Errors
/// Fails if a request fails. With `--follow`, a broken log stream is not an error: the stream is
/// reopened.
pub async fn logs(client: &Client, arguments: &LogsArguments, as_json: bool) -> CommandResult {
    let limit = arguments.lines.to_string();
    let query = [
        ("limit", Some(limit.as_str())),
        ("node", Some(arguments.node.as_str())),
        ("level", arguments.level.as_deref()),
        ("target", arguments.target.as_deref()),
        ("since", arguments.since.as_deref()),
        ("until", arguments.until.as_deref()),
        ("regex", arguments.grep.as_deref()),
        ("text", arguments.text.as_deref()),
    ];
    let path = with_query("/v1/logs", &query);

    let page: LogPage = client.get(&path).await?;
    page.unresponsive_nodes
        .iter()
        .for_each(warn_of_unresponsive_node);
    page.lines.iter().for_each(|line| print_line(line, as_json));
    if page.next_cursor.is_some() && !arguments.follow {
        output::note(
            "there are more lines before these; ask with --until, or for more with --lines",
        );
    }

    if arguments.follow {
        follow(
            client,
            &path,
            &page.newest_cursor.unwrap_or_default(),
            as_json,
        )
        .await
    } else {
        Ok(())
    }
}

async fn follow(client: &Client, path: &str, last_event_id: &str, as_json: bool) -> CommandResult {
    let path = format!("{path}&follow=true");
    let mut stream = EventStream::open(client, &path, last_event_id).await?;
    loop {
        match stream.next().await {
            Ok(Some(event)) if event.name == "silent" => {
                parse_response::<UnresponsiveNodesEvent>(&event.data)?
                    .unresponsive_nodes
                    .iter()
                    .for_each(warn_of_unresponsive_node)
            }
            Ok(Some(event)) => print_line(&parse_response(&event.data)?, as_json),
            Ok(None) | Err(_) => stream.reopen(client, &path).await?,
        }
    }
}

/// Prints a log line, escaped so that it cannot control the terminal.
fn print_line(line: &LineView, as_json: bool) {
    output::line(if as_json {
        json!(line).to_string()
    } else {
        text::format_line(&line.record, &line.name)
    });
}

fn warn_of_unresponsive_node(node: &SilentView) {
    let name = text::escape_single_line(&node.name);
    let reason = text::escape_single_line(&node.reason);
    // A node's black box is a flight recorder of its last log lines. If another node holds a copy
    // of the unresponsive node's black box, the printed lines come from that copy.
    let fallback_text = match &node.from_box_on_name {
        Some(copy_holder_name) => {
            let last_line_time = format_field(&node.box_until);
            format!(
                "its last lines, until {last_line_time}, come from the black box on {}",
                text::escape_single_line(copy_holder_name)
            )
        }
        None => "no other node has lines of it".to_owned(),
    };
    output::note(format_args!(
        "{name} did not answer: {reason}; {fallback_text}"
    ));
}

pub async fn log_level(
    client: &Client,
    arguments: &LogLevelArguments,
    as_json: bool,
) -> CommandResult {
    let Some((target, level)) = arguments.change.split_once('=') else {
        let message =
            "write it as TARGET=LEVEL, such as ringfort::store=debug; nothing was changed";
        return Err(Failure::usage(message));
    };

    let node = Some(json!(arguments.node));
    let request = SetLogLevelRequest {
        target: target.into(),
        level: level.into(),
        lasts: arguments.lasts.clone(),
        node,
    };
    let response = client.post("/v1/log-level", &request).await?;

    if as_json {
        output::json(&response);
    } else {
        output::line(format_args!(
            "{target} is logged as {level} for {}",
            arguments.lasts
        ));
    }

    let SetLogLevelResponse { failed_nodes, .. } = parse_response(&response)?;
    let node_failures: Vec<String> = failed_nodes
        .iter()
        .map(|failure| format!("machine {}: {}", failure.node, failure.reason))
        .collect();
    if node_failures.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Unavailable,
        format!("not on all nodes: {}", node_failures.join("; ")),
    ))
}
