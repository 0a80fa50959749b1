//! `ringfort alarms`: the active alarms of all machines.

use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::GlobalOptions;
use crate::client::Client;
use crate::output::{self, CommandResult, Failure};
use crate::table::{print_pairs, print_table, text_or_empty};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::id::NodeId;
use ringfort_cluster::members::MemberView;
use ringfort_diagnostics::alarms::AllAlarms;
use ringfort_observe::alarm::AlarmDocument;

#[derive(Subcommand, Debug)]
pub enum AlarmsCommand {
    /// List the active alarms, critical ones first (the default subcommand)
    #[command(visible_alias = "list")]
    Ls,
    /// Show the active alarms that have a given code, and what to do about them
    Show {
        /// The code, as `ringfort alarms` lists it
        code: String,
    },
}

pub async fn run(
    client: &Client,
    command: Option<&AlarmsCommand>,
    global: &GlobalOptions,
) -> CommandResult {
    let response = client.request(Method::GET, "/v1/alarms").await?;
    let (response, show_details) = match command {
        None | Some(AlarmsCommand::Ls) => (response, global.verbose),
        Some(AlarmsCommand::Show { code }) => (
            json!(select_by_code(output::parse_response(&response)?, code)?),
            true,
        ),
    };
    if global.json {
        output::json(&response);
        return Ok(());
    }

    let AllAlarms {
        alarms,
        errors_by_node,
    } = output::parse_response(&response)?;
    let Members { members } = client.get("/v1/members").await?;
    let mut alarms: Vec<_> = alarms.into_iter().map(|entry| entry.alarm).collect();
    alarms.sort_by_key(|alarm| (alarm.severity, alarm.parent_code.is_some()));

    if show_details && !alarms.is_empty() {
        print_details(&members, alarms);
    } else {
        let rows = alarms
            .into_iter()
            .map(|alarm| table_row(&members, alarm))
            .collect();
        let empty_message = if errors_by_node.is_empty() {
            "no alarm is active"
        } else {
            "the machines that answered have no alarm"
        };
        print_table(
            rows,
            ["SEVERITY", "CODE", "MACHINE", "SINCE", "CAUSE"],
            |row| row,
            empty_message,
        );
    }

    for (node, reason) in errors_by_node {
        output::warnings(&[format!(
            "the alarms of {} are missing: {reason}",
            machine_name(&members, node)
        )]);
    }
    Ok(())
}

fn select_by_code(mut all_alarms: AllAlarms, code: &str) -> Result<AllAlarms, Failure> {
    all_alarms.alarms.retain(|entry| entry.alarm.code == code);

    if !all_alarms.alarms.is_empty() {
        Ok(all_alarms)
    } else if all_alarms.errors_by_node.is_empty() {
        Err(Failure::not_found("active alarm", code))
    } else {
        Err(Failure::new(
            Exit::TryAgain,
            format!("some machines did not answer; the others have no alarm `{code}`"),
        ))
    }
}

fn table_row(members: &[MemberView], alarm: AlarmDocument) -> [String; 5] {
    let machine_names = affected_machine_names(members, &alarm);
    [
        alarm.severity.name().to_owned(),
        alarm.code,
        machine_names,
        alarm.since,
        alarm.cause,
    ]
}

fn print_details(members: &[MemberView], alarms: Vec<AlarmDocument>) {
    for (index, alarm) in alarms.into_iter().enumerate() {
        if index > 0 {
            output::line("");
        }

        let machine_names = affected_machine_names(members, &alarm);
        print_pairs(&[
            ("code", alarm.code),
            ("severity", alarm.severity.name().to_owned()),
            ("machine", machine_names),
            ("since", alarm.since),
            ("cause", alarm.cause.clone()),
            ("follows from", text_or_empty(alarm.parent_code)),
            ("to do", alarm.to_do.clone()),
        ]);
    }
}

fn affected_machine_names(members: &[MemberView], alarm: &AlarmDocument) -> String {
    let node_ids = alarm.node.iter().chain(&alarm.other_nodes);
    node_ids
        .map(|node| machine_name(members, *node))
        .collect::<Vec<_>>()
        .join(",")
}

fn machine_name(members: &[MemberView], node_id: NodeId) -> String {
    let member = members.iter().find(|member| member.id == node_id);
    member.map_or_else(
        || format!("machine {node_id}"),
        |member| member.name.clone(),
    )
}
