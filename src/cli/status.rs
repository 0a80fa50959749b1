//! `ringfort status` summarizes the cluster's health. `ringfort version` prints the release of this
//! program and of the running service.

use std::time::Duration;

use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, parse_response};
use crate::place::NodeArguments;
use crate::table::{format_cell, format_field};
use ringfort_api::cluster::Members;
use ringfort_api::rescue::RescueView;
use ringfort_base::id::NodeId;
use ringfort_base::listen::WILDCARD_URL;
use ringfort_base::time::{self, WallTime};
use ringfort_base::units::two_unit_duration;
use ringfort_base::{release, units};
use ringfort_cluster::members::{MemberView, ServingState};
use ringfort_diagnostics::alarms::AllAlarms;
use ringfort_diagnostics::history::trends::view::Impact;
use ringfort_diagnostics::status::Status;
use ringfort_diagnostics::verdict::{ClusterHealth, Verdict};
use ringfort_observe::alarm::AlarmDocument;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::program::{COMMIT, LINKAGE, TARGET};

/// How long `ringfort version` waits for the local service to report its release. The wait is
/// limited because the command must finish even if the service hangs.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
const CAUSES_SHOWN_MAX: usize = 3;

/// Runs `ringfort status`, which summarizes the cluster on one screen. With `verbose`, it prints
/// every alarm in full.
pub async fn status(client: &Client, as_json: bool, verbose: bool) -> CommandResult {
    let mut status = client.request(Method::GET, "/v1/status").await?;
    if as_json {
        // The verdict is the cluster's overall health. It is null if the node cannot provide it, as
        // in releases before 0.5.0.
        let verdict = client
            .request(Method::GET, "/v1/verdict")
            .await
            .unwrap_or_default();
        if let Some(fields) = status.as_object_mut() {
            fields.insert("verdict".to_owned(), verdict);
        }
        output::json(&status);
        return Ok(());
    }

    let status: Status = parse_response(&status)?;
    let Members { members } = client.get("/v1/members").await?;

    // If the request for all machines' alarms fails, only this machine's alarms are shown.
    let cluster_alarms = client
        .request(Method::GET, "/v1/alarms")
        .await
        .ok()
        .map(|cluster_alarms| parse_response::<AllAlarms>(&cluster_alarms))
        .transpose()?;
    let mut alarms: Vec<_> = cluster_alarms
        .iter()
        .flat_map(|cluster_alarms| &cluster_alarms.alarms)
        .map(|reported_alarm| &reported_alarm.alarm)
        .collect();
    if alarms.is_empty() {
        alarms.extend(&status.alarms);
    }
    let machine_name = |node| {
        members
            .iter()
            .find(|it| it.id == node)
            .map_or(format!("machine {node}"), |it| it.name.clone())
    };

    match client.get::<Verdict>("/v1/verdict").await {
        // Hide a verdict of "ok" if any alarm is raised. Such a verdict is stale: gossip has not
        // yet delivered another machine's new alarm to this machine.
        Ok(verdict) if verdict.state == ClusterHealth::Ok && !alarms.is_empty() => {}
        Ok(verdict) => print_verdict(&verdict),
        // Releases before 0.5.0 have no verdict.
        Err(failure) if failure.has_code("no_such_path") && alarms.is_empty() => {
            output::line("No alarm is raised.")
        }
        Err(failure) if failure.has_code("no_such_path") => {}
        Err(failure) => output::line(format_args!(
            "Whether requests succeed is unknown: {}",
            failure.message
        )),
    }

    let is_shown = |alarm: &AlarmDocument| {
        verbose || alarm.parent_code.is_none() || alarm.code == Code::NoQuorum.name()
    };
    for alarm in alarms.iter().filter(|alarm| is_shown(alarm)) {
        print_alarm(alarm, alarm.node.map(machine_name).as_deref(), verbose);
    }

    // Omit the table and the summary on a machine that was removed from the cluster. Such a machine
    // does not know the state of the members.
    if status
        .alarms
        .iter()
        .any(|alarm| alarm.code == Code::Removed.name())
    {
        return Ok(());
    }

    for (node, reason) in cluster_alarms
        .iter()
        .flat_map(|cluster_alarms| &cluster_alarms.errors_by_node)
    {
        if alarms.iter().all(|alarm| alarm.node != Some(*node)) {
            output::line(format_args!(
                "{} does not answer: {reason}.",
                machine_name(*node)
            ));
        }
    }

    output::line("");
    output::table(&machine_table(&members, NodeId(status.node)));
    output::line("");
    print_summary(&status);
    Ok(())
}

fn print_verdict(verdict: &Verdict) {
    output::line(format_cell(&verdict.text));
    if let Some(crash) = &verdict.crash {
        output::line(format_args!(
            "  `ringfort crashes show {}` has its report.",
            crash.id.as_str()
        ));
    }

    // If any cause is a fault, hide the causes that are only a change in a request rate
    // (`Impact::Changed`). A reader would otherwise blame them for the fault.
    let has_fault = verdict.causes.iter().any(|it| it.impact != Impact::Changed);
    let causes = verdict
        .causes
        .iter()
        .filter(|it| !has_fault || it.impact != Impact::Changed);
    for cause in causes.take(CAUSES_SHOWN_MAX) {
        output::line(format_args!(
            "  {}",
            format_cell(format!("{} {}", cause.headline(), cause.to_do).trim_end())
        ));
        if let Some(error) = cause.errors.first() {
            output::line(format_args!("    {}", format_cell(error)));
        }
    }
    if !verdict.causes.is_empty() {
        output::line("  `ringfort outcomes` has the details.");
    }
}

/// Prints an alarm's summary and advice. Also prints the cause with `verbose`, or if the alarm is
/// about the deployed app.
fn print_alarm(alarm: &AlarmDocument, machine_name: Option<&str>, verbose: bool) {
    let summary = Code::from_name(&alarm.code)
        .map_or_else(|| alarm.cause.clone(), |code| code.summary(machine_name));
    let severity = alarm.severity.name().to_uppercase();
    output::line(format_args!(
        "{severity}: {summary}, for {}.",
        format_age(&alarm.since)
    ));

    // Always print the cause of an alarm about the deployed app, because the summary is generic.
    if verbose || alarm.code.starts_with("app_") {
        output::line(format_args!("  {}", alarm.cause));
    }
    output::line(format_args!("  {}", alarm.to_do));
}

/// Builds the table of machines. `responder` is the machine that answered the request. Its row
/// shows its uptime. The other rows show how long ago the responder noticed each machine's current
/// state, because their uptimes are unknown.
fn machine_table(machines: &[MemberView], responder: NodeId) -> Vec<Vec<String>> {
    let headings = [
        "MACHINE",
        "STATE",
        "REQUESTS",
        "LOAD",
        "DISK FREE",
        "RELEASE",
    ]
    .map(str::to_owned)
    .to_vec();
    let to_row = |machine: &MemberView| {
        let is_reachable = machine.state.is_running();
        let metrics = if is_reachable {
            machine.figures.as_ref()
        } else {
            None
        };
        let serving_suffix = if is_reachable && machine.serving != ServingState::Yes {
            format!(", {}", machine.serving)
        } else {
            String::new()
        };
        let membership_suffix = match machine.membership_state {
            MemberState::Joining => ", joining",
            MemberState::Leaving => ", leaving",
            MemberState::Member | MemberState::Removed => "",
        };
        let age = format_age(&machine.since);
        let state_age_text = if machine.id == responder {
            format!("for {age}")
        } else {
            format!("(noticed {age} ago)")
        };

        vec![
            machine.name.clone(),
            format!(
                "{} {state_age_text}{serving_suffix}{membership_suffix}",
                machine.state.label()
            ),
            format_field(metrics.map(|it| format!("{}/s", it.requests_per_s))),
            format_field(metrics.map(|it| format!("{} %", it.load))),
            format_field(metrics.map(|it| units::size(it.disk_free))),
            machine.release.clone(),
        ]
    };

    std::iter::once(headings)
        .chain(machines.iter().map(to_row))
        .collect()
}

fn print_summary(status: &Status) {
    match status.survives.machines {
        1 => output::line("If any one machine fails, nothing is lost."),
        0 => output::line(format_args!(
            "The cluster cannot do without any of its machines now. To change that: {}.",
            status.survives.next_step
        )),
        count => output::line(format_args!(
            "If any {count} machines fail, nothing is lost."
        )),
    }

    let bucket_sentence = match status.bucket_count {
        0 => "There is no bucket yet.".to_owned(),
        1 => "There is 1 bucket.".to_owned(),
        count => format!("There are {count} buckets."),
    };
    output::line(format_args!(
        "{bucket_sentence} Devices and browsers connect to {}",
        status.addresses.join(", ")
    ));
    if status.loopback_only {
        output::line(format_args!(
            "Only programs on this machine reach it: `--listen {WILDCARD_URL}` opens it to others."
        ));
    }
}

fn format_age(since: &str) -> String {
    two_unit_duration(
        WallTime::now()
            .as_millis()
            .saturating_sub(time::parse_rfc3339(since).unwrap_or_default()),
    )
}

/// Returns the release that the service on this machine runs. After an upgrade, the service may run
/// a different release than this program.
async fn running_release() -> Option<String> {
    let client = Client::for_socket(
        NodeArguments::default()
            .load_config()
            .ok()?
            .control_socket(),
    );
    match tokio::time::timeout(VERSION_TIMEOUT, client.get("/v1/rescue"))
        .await
        .ok()?
        .ok()?
    {
        RescueView::Rescued(overview) => Some(overview.release),
        RescueView::Well(healthy_node) => Some(healthy_node.release),
    }
}

pub async fn version(as_json: bool) {
    let service_release = running_release().await;
    if as_json {
        let program_release = release::own();
        output::json(
            &json!({ "release": program_release, "running": service_release, "commit": COMMIT, "linked": LINKAGE, "target": TARGET }),
        );
    } else {
        let linking_note = if LINKAGE == "static" {
            ""
        } else {
            ", linked dynamically: it runs only on systems like this one"
        };
        output::line(format_args!(
            "ringfort {} ({COMMIT}){linking_note}",
            release::own()
        ));
        if let Some(service_release) =
            service_release.filter(|service_release| service_release != release::own())
        {
            output::line(format_args!(
                "the service on this machine runs {service_release}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_base::time::WallTime;

    use std::time::Duration;

    use serde_json::json;

    /// Returns the STATE column for two machines: the responder, and a second machine in the given
    /// state.
    fn state_column(second_state: &str) -> Vec<String> {
        let since = (WallTime::now() - Duration::from_secs(59)).rfc3339();
        let machine = |id: u64, state: &str| {
            let machine = json!({ "id": id, "state": state, "serving": "yes", "since": since, "name": "", "zone": "",
                "weight": 1, "part": "member", "link": "good", "release": "", "reason": "", "addresses": [], "voter": true });
            serde_json::from_value(machine).unwrap()
        };
        super::machine_table(
            &[machine(1, "up"), machine(2, second_state)],
            super::NodeId(1),
        )
        .iter()
        .skip(1)
        .map(|row| row[1].clone())
        .collect()
    }

    #[test]
    fn only_the_responding_machine_is_shown_with_an_uptime() {
        let states = state_column("up");
        assert!(states[0].starts_with("up for "), "{states:?}");
        assert!(states[1].starts_with("up (noticed "), "{states:?}");
        assert!(states[1].ends_with(" ago)"), "{states:?}");
    }

    #[test]
    fn a_machine_that_announced_its_stop_is_shown_as_stopped() {
        for state in ["leaving", "gone"] {
            assert!(
                state_column(state)[1].starts_with("stopped "),
                "{:?}",
                state_column(state)
            );
        }
    }
}
