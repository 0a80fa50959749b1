//! `ringfort crashes`: lists the cluster's crash reports, and shows or exports one.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, with_query};
use crate::output;
use crate::output::{Done, Failure};
use crate::table::{print_fields, shown};
use ringfort_diagnostics::crashes::view::{CrashView, CrashesView, SilentNode};
use ringfort_observe::crash::Report;

/// `ringfort crashes …`.
#[derive(Subcommand, Debug)]
pub enum CrashesCommand {
    /// Crash reports that the cluster keeps, the newest first
    #[command(visible_alias = "list")]
    Ls(ListArguments),
    /// One report, to read
    Show {
        /// Of the list
        id: String,
    },
    /// One report as JSON, to send to somebody
    Export {
        /// Of the list
        id: String,
    },
}

/// `ringfort crashes ls`.
#[derive(Args, Debug, Default)]
pub struct ListArguments {
    /// Only of this kind: panic, signal, oom, watchdog, exit or power
    #[arg(long)]
    kind: Option<String>,
    /// Only of this machine, by number or name
    #[arg(long)]
    node: Option<String>,
    /// Only from this time on: a day (2026-11-29), a time (2026-11-29T06:00:00Z), or how long ago
    /// (10m)
    #[arg(long)]
    since: Option<String>,
    /// Up to then, written as for --since; a day is meant whole
    #[arg(long)]
    until: Option<String>,
    /// Only reports in which a line of kind, reason, backtrace or log matches this regular
    /// expression
    #[arg(long, value_name = "RE")]
    grep: Option<String>,
    /// Reports that say this somewhere, whatever the case of its letters
    #[arg(long)]
    text: Option<String>,
}

pub async fn crashes(client: &Client, command: Option<&CrashesCommand>, as_json: bool) -> Done {
    match command {
        None => list(client, &ListArguments::default(), as_json).await,
        Some(CrashesCommand::Ls(arguments)) => list(client, arguments, as_json).await,
        Some(CrashesCommand::Show { id }) => {
            output::answer(&fetch_report(client, id).await?, as_json, print_report)
        }
        Some(CrashesCommand::Export { id }) => {
            output::json(&fetch_report(client, id).await?);
            Ok(())
        }
    }
}

async fn list(client: &Client, arguments: &ListArguments, as_json: bool) -> Done {
    let filters = [
        ("kind", &arguments.kind),
        ("node", &arguments.node),
        ("since", &arguments.since),
        ("until", &arguments.until),
        ("regex", &arguments.grep),
        ("text", &arguments.text),
    ];
    let path = with_query(
        "/v1/crashes",
        &filters.map(|(name, value)| (name, value.as_deref())),
    );

    let response = client.request(Method::GET, &path).await?;
    output::answer(
        &response,
        as_json,
        |CrashesView {
             crashes,
             unheard,
             damaged,
         }| {
            print_fields(
                crashes,
                &["WHEN", "NODE", "KIND", "CAUSE", "ID", "REASON"],
                |CrashView { crash, .. }| {
                    (
                        crash.at,
                        crash.name,
                        crash.kind,
                        crash.fingerprint,
                        crash.id,
                        crash.reason,
                    )
                },
            );

            for SilentNode { node, reason } in unheard {
                output::note(format_args!(
                    "machine {node} sent an incomplete list ({reason}); what only it keeps is missing"
                ));
            }
            for file in damaged {
                output::note(format_args!(
                    "{file:?} on the node that was asked is damaged and not shown"
                ));
            }
        },
    )
}

async fn fetch_report(client: &Client, id: &str) -> Result<Value, Failure> {
    if id.is_empty()
        || !id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    {
        return Err(Failure::usage(
            "an id is as `ringfort crashes ls` shows it; nothing was asked",
        ));
    }

    client
        .request(Method::GET, &format!("/v1/crashes/{id}"))
        .await
}

fn print_report(report: Report) {
    let Report {
        kind,
        name,
        reason,
        at,
        release,
        build,
        fingerprint,
        thread,
        task,
        uptime_ms,
        ..
    } = report;

    output::line(format_args!(
        "{} on machine `{name}`: {reason}",
        kind.name()
    ));
    output::line(format_args!(
        "{at}, release {release} ({build}), cause {fingerprint}"
    ));
    output::line(format_args!(
        "thread {}, task {}, had run {uptime_ms} ms",
        shown(thread),
        shown(task)
    ));

    let sections = [
        ("Backtrace, innermost first", report.backtrace),
        ("Threads", report.threads),
        ("Kernel", report.kernel),
        ("Members as it saw them", report.members),
        ("Last events", report.events),
        ("Last lines of its log", report.log),
        ("Cut", report.cut),
    ];
    for (name, lines) in sections {
        output::section(name, lines);
    }
}
