//! `ringfort rescue` explains why a node does not start, and what to do. It needs no network.
//!
//! The command requests a report through the node's local control socket. After repeated failed
//! starts, a minimal rescue process answers there in place of the node. If nothing answers, the
//! command builds the report from the data directory.

use clap::Args;
use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, Failure, parse_response};
use crate::place::NodeArguments;
use crate::table::format_field;
use ringfort_api::rescue::RescueView;
use ringfort_base::exit::Exit;
use ringfort_config::Config;
use ringfort_diagnostics::rescue::summary::{RescueState, StoppedNodeDir, Well};
use ringfort_store::data_dir;

/// The options of `ringfort rescue`.
#[derive(Args, Debug)]
pub struct RescueArguments {
    /// The options that locate the node
    #[command(flatten)]
    place: NodeArguments,
    /// Try to start the node now, instead of waiting for the next automatic attempt
    #[arg(long)]
    again: bool,
    /// Roll this machine back to the release that it ran before the last upgrade
    #[arg(long, conflicts_with = "again")]
    back: bool,
}

/// Runs `ringfort rescue`.
///
/// # Errors
/// The exit status is 66 if the data directory holds no node, and 69 if `--again` is given while
/// neither the node nor its rescue process is running. Other errors have their own statuses.
pub async fn rescue(arguments: &RescueArguments, as_json: bool) -> CommandResult {
    let config = arguments.place.load_config()?;
    let report_json = fetch_report(&config).await?;
    let state = match parse_response(&report_json)? {
        RescueView::Rescued(overview) => overview.state,
        RescueView::Well(running_node) => running_node.state,
    };

    if arguments.back {
        return roll_back(&arguments.place.load_config_for_writing()?, state).await;
    }
    if arguments.again && state != RescueState::Well {
        return retry_start(&config, state).await;
    }

    output::print_response(&report_json, as_json, print_report)
}

/// Requests the node's rescue report through the control socket. If nothing responds, builds the
/// report from the files in the data directory.
async fn fetch_report(config: &Config) -> Result<Value, Failure> {
    let client = Client::for_socket(config.control_socket());
    if config.control_socket().exists()
        && let Ok(response) = client.send_get("/v1/rescue").await
    {
        return response.json().await;
    }

    let data_dir = config.data_dir();
    if !data_dir.join("identity").is_dir() {
        return Err(Failure::new(
            Exit::NoInput,
            format!(
                "there is no node in {}; name its directory with --data",
                data_dir.display()
            ),
        ));
    }

    let overview = StoppedNodeDir {
        data_dir,
        reserve_bytes: config.disk_reserve(),
    }
    .overview_of_stopped_node();
    serde_json::to_value(overview).map_err(|error| Failure::new(Exit::Internal, error))
}

async fn retry_start(config: &Config, state: RescueState) -> CommandResult {
    match state {
        RescueState::Rescue => {
            let client = Client::for_socket(config.control_socket());
            client.request(Method::POST, "/v1/rescue/again").await?;
            output::note(
                "the node is tried again now; where it fails once more its rescue console is back at once",
            );
            Ok(())
        }
        RescueState::Well | RescueState::Stopped => Err(Failure::new(
            Exit::Unavailable,
            "nothing of this node runs, so there is nobody to try it again; nothing was changed; start it, as with \
             `systemctl start ringfort`",
        )),
    }
}

async fn roll_back(config: &Config, state: RescueState) -> CommandResult {
    let data_dir = config.data_dir();
    match state {
        RescueState::Rescue => {
            Client::for_socket(config.control_socket())
                .request(Method::POST, "/v1/rescue/back")
                .await?;
            output::note("this machine starts the previous release now");
        }
        RescueState::Well => {
            let message = "this machine runs; nothing was changed; `ringfort update rollback` takes all machines back";
            return Err(Failure::bad_data(message));
        }
        RescueState::Stopped => {
            data_dir::refuse_root_in_foreign_dir(&data_dir)
                .map_err(|error| Failure::new(Exit::Denied, error))?;
            let rollback_result = StoppedNodeDir {
                data_dir,
                reserve_bytes: 0,
            }
            .roll_back_release();
            let previous_release = rollback_result.map_err(Failure::bad_data)?;
            output::note(format_args!(
                "this machine runs release {previous_release} from its next start on"
            ));
        }
    }
    Ok(())
}

fn print_report(report: RescueView) {
    let overview = match report {
        RescueView::Rescued(overview) => *overview,
        RescueView::Well(Well { name, .. }) => {
            return output::line(format_args!(
                "machine `{name}` runs; nothing has to be rescued"
            ));
        }
    };

    let machine_label = format!("machine `{}`", overview.name);
    output::line(if overview.state == RescueState::Rescue {
        let failure_text = format!(
            "failed to start {} times in a row since {}",
            overview.ends,
            format_field(overview.since)
        );
        format!(
            "RESCUE: {machine_label} {failure_text}; devices get no answer from it; the next try is at {}",
            format_field(overview.next_try)
        )
    } else {
        format!(
            "nothing of {machine_label} answers: it is stopped, or between two starts; this is from its files"
        )
    });

    if let Some(last_exit) = overview.last {
        output::line(format_args!(
            "last end: {} at {}: {}",
            last_exit.kind.name(),
            last_exit.at,
            last_exit.reason
        ));
    }
    output::line(overview.means);

    output::section(
        "How to go on",
        overview
            .steps
            .iter()
            .map(|step| format_step(&step.words, &step.command)),
    );
    output::section(
        "Disk",
        overview.checks.iter().map(|check| {
            format!(
                "{:<5} {}: {}",
                format_field(check.verdict),
                check.name,
                check.detail
            )
        }),
    );

    let crash_lines = overview.crashes.iter().map(|crash| {
        format!(
            "{} {} {}: {}",
            crash.at,
            crash.kind.name(),
            crash.id.as_str(),
            crash.reason
        )
    });
    output::section("Crash reports, the newest first", crash_lines);
    output::section("Its last log lines", overview.log);
}

fn format_step(description: &str, command: &str) -> String {
    if command.is_empty() {
        description.to_owned()
    } else {
        format!("{description}\n    {command}")
    }
}
