//! `ringfort logs` reads the log of all nodes through any one of them, and `ringfort log-level`
//! changes the log level for a limited time.

use clap::Args;
use serde_json::json;

use crate::client::{Client, with_query};
use crate::event_stream::EventStream;
use crate::output;
use crate::output::{Done, Failure, read};
use crate::table::shown;
use ringfort_api::logs::{SetLogLevelRequest, SetLogLevelResponse, UnresponsiveNodesEvent};
use ringfort_base::exit::Exit;
use ringfort_base::limits::LOG_PAGE_LINES;
use ringfort_diagnostics::log_search::{LineView, LogPage, SilentView};
use ringfort_observe::logline::text;

/// `ringfort logs`.
#[derive(Args, Debug)]
pub struct LogsArguments {
    /// Of this machine, by number or name, or of all
    #[arg(long, default_value = "all")]
    node: String,
    /// This level and more important ones: error, warn, info, debug, trace
    #[arg(long)]
    level: Option<String>,
    /// This part of the program and all under it, such as ringfort::store
    #[arg(long)]
    target: Option<String>,
    /// From then on: how long ago, such as 10m, or an instant such as 2026-11-20T15:36:30Z
    #[arg(long)]
    since: Option<String>,
    /// Up to then, written as for --since
    #[arg(long)]
    until: Option<String>,
    /// Lines that this expression fits
    #[arg(long, value_name = "RE")]
    grep: Option<String>,
    /// Lines with this text
    #[arg(long)]
    text: Option<String>,
    /// How many lines: the last ones, or with --since the first ones
    #[arg(long, default_value_t = LOG_PAGE_LINES)]
    lines: usize,
    /// Go on with new lines as they come
    #[arg(long)]
    follow: bool,
}

/// `ringfort log-level`.
#[derive(Args, Debug)]
pub struct LogLevelArguments {
    /// A part of the program and its level, such as ringfort::store=debug
    #[arg(value_name = "TARGET=LEVEL")]
    change: String,
    /// How long, such as 10m, 24h at most
    #[arg(long = "for", default_value = "10m")]
    lasts: String,
    /// On this machine, by number or name, or on all
    #[arg(long, default_value = "all")]
    node: String,
}

/// Runs `ringfort logs`.
///
/// # Errors
/// Fails if a request fails. With `--follow`, a connection that breaks later is reopened.
pub async fn logs(client: &Client, arguments: &LogsArguments, as_json: bool) -> Done {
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
    page.silent.iter().for_each(warn_of_unresponsive_node);
    page.lines.iter().for_each(|line| show(line, as_json));
    if page.next.is_some() && !arguments.follow {
        output::note(
            "there are more lines before these; ask with --until, or for more with --lines",
        );
    }

    if arguments.follow {
        follow(client, &path, &page.newest.unwrap_or_default(), as_json).await
    } else {
        Ok(())
    }
}

async fn follow(client: &Client, path: &str, last: &str, as_json: bool) -> Done {
    let path = format!("{path}&follow=true");
    let mut stream = EventStream::open(client, &path, last).await?;
    loop {
        match stream.next().await {
            Ok(Some(event)) if event.name == "silent" => {
                read::<UnresponsiveNodesEvent>(&event.data)?
                    .silent
                    .iter()
                    .for_each(warn_of_unresponsive_node)
            }
            Ok(Some(event)) => show(&read(&event.data)?, as_json),
            Ok(None) | Err(_) => stream.reopen(client, &path).await?,
        }
    }
}

/// Prints a log line, escaped so that it cannot control the terminal.
fn show(line: &LineView, as_json: bool) {
    output::line(if as_json {
        json!(line).to_string()
    } else {
        text::line(&line.record, &line.name)
    });
}

fn warn_of_unresponsive_node(silent: &SilentView) {
    let name = text::one_line(&silent.name);
    let reason = text::one_line(&silent.reason);
    let from = match &silent.from_box_on_name {
        Some(holder) => {
            let until = shown(&silent.box_until);
            format!(
                "its last lines, until {until}, come from the black box on {}",
                text::one_line(holder)
            )
        }
        None => "no other node has lines of it".to_owned(),
    };
    output::note(format_args!("{name} did not answer: {reason}; {from}"));
}

pub async fn log_level(client: &Client, arguments: &LogLevelArguments, as_json: bool) -> Done {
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

    let SetLogLevelResponse { refused, .. } = read(&response)?;
    let refused: Vec<String> = refused
        .iter()
        .map(|it| format!("machine {}: {}", it.node, it.reason))
        .collect();
    if refused.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Unavailable,
        format!("not on all nodes: {}", refused.join("; ")),
    ))
}
