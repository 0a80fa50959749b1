//! `ringfort crashes`: lists, shows and exports the cluster's crash reports.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, with_query};
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::{format_field, print_tuple_table};
use ringfort_diagnostics::crashes::view::{CrashView, CrashesView, SilentNode};
use ringfort_observe::crash::Report;

/// `ringfort crashes …`.
#[derive(Subcommand, Debug)]
pub enum CrashesCommand {
    /// List the cluster's crash reports, the newest first
    #[command(visible_alias = "list")]
    Ls(ListArguments),
    /// Show one crash report
    Show {
        /// The report's id, as `ringfort crashes ls` prints it
        id: String,
    },
    /// Print one crash report as JSON, for sharing
    Export {
        /// The report's id, as `ringfort crashes ls` prints it
        id: String,
    },
}

/// `ringfort crashes ls`.
#[derive(Args, Debug, Default)]
pub struct ListArguments {
    /// Only reports of this kind: panic, signal, oom, watchdog, exit, power or app
    #[arg(long)]
    kind: Option<String>,
    /// Only reports of this machine, by number or name
    #[arg(long)]
    node: Option<String>,
    /// Start time: a date (2026-11-29), a timestamp (2026-11-29T06:00:00Z), or a duration before
    /// now (10m)
    #[arg(long)]
    since: Option<String>,
    /// End time, in the same formats as --since; a date includes that whole day
    #[arg(long)]
    until: Option<String>,
    /// Only reports whose kind, reason, backtrace or log has a line that matches this regular
    /// expression
    #[arg(long, value_name = "RE")]
    grep: Option<String>,
    /// Only reports that contain this text, ignoring case
    #[arg(long)]
    text: Option<String>,
}

pub async fn crashes(
    client: &Client,
    command: Option<&CrashesCommand>,
    as_json: bool,
) -> CommandResult {
    match command {
        None => list(client, &ListArguments::default(), as_json).await,
        Some(CrashesCommand::Ls(arguments)) => list(client, arguments, as_json).await,
        Some(CrashesCommand::Show { id }) => {
            output::print_response(&fetch_report(client, id).await?, as_json, print_report)
        }
        Some(CrashesCommand::Export { id }) => {
            output::json(&fetch_report(client, id).await?);
            Ok(())
        }
    }
}

async fn list(client: &Client, arguments: &ListArguments, as_json: bool) -> CommandResult {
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
    output::print_response(
        &response,
        as_json,
        |CrashesView {
             crashes,
             unheard: unresponsive_nodes,
             damaged: damaged_files,
         }| {
            print_tuple_table(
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

            for SilentNode { node, reason } in unresponsive_nodes {
                output::note(format_args!(
                    "machine {node} sent an incomplete list ({reason}); what only it keeps is missing"
                ));
            }
            for file in damaged_files {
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
        name: machine_name,
        reason,
        at: crashed_at,
        release,
        build,
        fingerprint,
        thread,
        task,
        uptime_ms,
        ..
    } = report;

    output::line(format_args!(
        "{} on machine `{machine_name}`: {reason}",
        kind.name()
    ));
    output::line(format_args!(
        "{crashed_at}, release {release} ({build}), cause {fingerprint}"
    ));
    output::line(format_args!(
        "thread {}, task {}, had run {uptime_ms} ms",
        format_field(thread),
        format_field(task)
    ));

    let sections = [
        ("Backtrace, innermost first", report.backtrace),
        ("Threads", report.threads),
        ("Kernel", report.kernel_log),
        ("Members as it saw them", report.members),
        ("Last events", report.events),
        ("Last lines of its log", report.log),
        ("Cut", report.truncation_notes),
    ];
    for (heading, lines) in sections {
        output::section(heading, lines);
    }
}
