//! `ringfort update` upgrades all machines to another release, one at a time, and shows the
//! progress. Such a rolling upgrade is called a rollout.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, Failure, parse_response};
use crate::place::NodeArguments;
use crate::table::{print_tuple_table, text_or_empty};
use ringfort_admin::update::view::{MachineState, RolloutState};
use ringfort_admin::update::view::{RolloutView, UpdateView};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::user_file;
use ringfort_cluster::members::Liveness;
use ringfort_net::client::full_body;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::{ReleaseChannel, VendorServer};
use ringfort_runtime::worker;

/// How often the progress of a rollout is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive polls may fail. Some failures are expected, because the rollout also
/// restarts the polled machine.
const FAILED_POLLS_MAX: u32 = 120;

/// The subcommands of `ringfort update`.
#[derive(Subcommand, Debug)]
pub enum UpdateCommand {
    /// Update all machines, one after the other
    Apply {
        /// The signed release file (`-` reads standard input), or the URL of a list of releases
        /// [default: the setting `update_url`]
        #[arg(value_name = "FILE|URL")]
        from: Option<PathBuf>,
        /// Return at once, without waiting for the machines
        #[arg(long)]
        no_wait: bool,
        /// Use the newest release in the list of releases, even if it is a pre-release
        #[arg(long)]
        pre_releases: bool,
    },
    /// Show each machine's release, and the state of the last update
    #[command(visible_alias = "show")]
    Status,
    /// Pause the update, so that no further machine restarts
    Pause,
    /// Continue the update, and retry it on any machine where it failed
    Resume,
    /// Cancel an update that was previewed in the console but has not begun
    Cancel,
    /// Return all machines to the previous release
    Rollback,
    /// Finalize the update, which makes a rollback impossible; this happens automatically after
    /// seven days
    Finish,
    /// Switch to this release's data formats now, instead of at the first use of a new feature;
    /// machines can then no longer run an older release
    Raise,
}

pub async fn update(
    client: &Client,
    command: Option<&UpdateCommand>,
    as_json: bool,
) -> CommandResult {
    let (update_status, should_wait) = match command {
        None | Some(UpdateCommand::Status) => {
            (client.request(Method::GET, "/v1/update").await?, false)
        }
        Some(UpdateCommand::Apply {
            from,
            no_wait,
            pre_releases,
        }) => {
            let channel = if *pre_releases {
                ReleaseChannel::PreReleases
            } else {
                ReleaseChannel::Stable
            };
            (
                start_rollout(client, from.as_deref(), channel).await?,
                !no_wait,
            )
        }
        Some(UpdateCommand::Pause) => (send_action(client, "pause").await?, false),
        Some(UpdateCommand::Resume) => (send_action(client, "resume").await?, true),
        Some(UpdateCommand::Cancel) => (send_action(client, "cancel").await?, false),
        Some(UpdateCommand::Rollback) => (roll_back(client).await?, true),
        Some(UpdateCommand::Raise) => (send_action(client, "raise").await?, false),
        Some(UpdateCommand::Finish) => (send_action(client, "finish").await?, false),
    };

    if should_wait {
        follow_rollout(client, update_status, as_json).await
    } else {
        output::print_response(&update_status, as_json, print_update)
    }
}

/// Prints each step of a running rollout, and then its result. Fails if the rollout stopped before
/// it was complete.
pub(crate) async fn follow_rollout(
    client: &Client,
    update_status: Value,
    as_json: bool,
) -> CommandResult {
    let update_status = poll_rollout(client, update_status).await?;
    output::print_response(&update_status, as_json, print_update)?;

    if parse_response::<UpdateView>(&update_status)?
        .update
        .is_some_and(|rollout| rollout.state == RolloutState::Stopped)
    {
        return Err(Failure::new(
            Exit::CheckFailed,
            "the update has stopped; the table names the cause",
        ));
    }
    Ok(())
}

async fn send_action(client: &Client, action: &str) -> Result<Value, Failure> {
    client
        .request(Method::POST, &format!("/v1/update/{action}"))
        .await
}

/// Requests a rollback. If a rollout has been previewed in the console but has not begun, the
/// request only cancels it, and a note tells the user so.
async fn roll_back(client: &Client) -> Result<Value, Failure> {
    let UpdateView {
        update: rollout,
        way_back: rollback_release,
        ..
    } = client.get("/v1/update").await?;
    if let Some(RolloutView {
        is_preview: true,
        release,
        ..
    }) = rollout
    {
        let rollback_hint = text_or_empty(
            rollback_release.map(|target| format!("; run this again to go back to {target}")),
        );
        output::note(format_args!(
            "this cancels the update to {release}, which has not begun{rollback_hint}"
        ));
    }

    send_action(client, "rollback").await
}

async fn start_rollout(
    client: &Client,
    location: Option<&Path>,
    channel: ReleaseChannel,
) -> Result<Value, Failure> {
    let Some(location) = location else {
        return send_action(
            client,
            if channel == ReleaseChannel::Stable {
                "fetch"
            } else {
                "fetch?pre_releases=true"
            },
        )
        .await;
    };

    let bytes = match location
        .to_str()
        .filter(|location| ringfort_base::address::is_http(location))
    {
        Some(url) => download_release(url.to_owned(), channel).await?,
        None => {
            user_file::read(location).map_err(|error| Failure::io(location.display(), &error))?
        }
    };

    client
        .send(Method::POST, "/v1/update", &[], full_body(bytes))
        .await?
        .json()
        .await
}

/// Downloads the newest release from the list of releases at `url`. The node verifies the release
/// later, like any uploaded release file.
async fn download_release(url: String, channel: ReleaseChannel) -> Result<Vec<u8>, Failure> {
    let (proxy, ca_certificates) = NodeArguments::default()
        .load_config()?
        .vendor_proxy_and_ca();
    let vendor = VendorServer {
        url,
        proxy,
        ca_certificates,
        ignored_setting: None,
    };

    let download_task = worker::run_blocking("downloading the release", move || {
        let to_io_error = NodeError::io("storing the release");
        let release_file = vendor
            .fetch_newest_release("", channel, None)
            .map_err(|error| NodeError::Unprocessable(error.to_string()))?;

        let Some(mut file) = release_file else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(to_io_error)?;
        Ok(Some(bytes))
    });

    let release_bytes = download_task
        .await
        .map_err(|error| Failure::new(Exit::Unavailable, error))?;
    release_bytes.ok_or_else(|| {
        Failure::new(
            Exit::NoInput,
            "the list has no release; `--pre-releases` takes those too",
        )
    })
}

/// Polls a rollout, and prints each step and what the rollout waits for. Returns once the rollout
/// is neither running nor waiting, or once a rollback waits only for machines that are down.
async fn poll_rollout(client: &Client, mut update_status: Value) -> Result<Value, Failure> {
    let mut printed_lines = Vec::new();
    let mut failed_poll_count = 0;
    while let Some(rollout) = parse_response::<UpdateView>(&update_status)?
        .update
        .filter(|rollout| matches!(rollout.state, RolloutState::Running | RolloutState::Waiting))
    {
        let step_lines = rollout
            .machines
            .iter()
            .map(|machine| format!("{}: {}", machine.name, machine.state));
        // A restart is already printed as a step, so no "waiting for" line is added for it.
        let is_any_restarting = rollout
            .machines
            .iter()
            .any(|machine| machine.state == MachineState::Restarting);
        let waits_for = if is_any_restarting {
            None
        } else {
            rollout.waits_for.as_ref()
        };
        for line in step_lines.chain(waits_for.map(|awaited| format!("waiting for {awaited}"))) {
            if !printed_lines.contains(&line) {
                output::note(&line);
                printed_lines.push(line);
            }
        }

        if let Some(down_machines) = down_machines_awaiting_rollback(client, &rollout).await {
            output::note(format_args!(
                "the rollback is done, except on {down_machines}; a machine that is down follows when it returns"
            ));
            break;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        match client.request(Method::GET, "/v1/update").await {
            Ok(new_status) => (update_status, failed_poll_count) = (new_status, 0),
            Err(_restarting) if failed_poll_count < FAILED_POLLS_MAX => failed_poll_count += 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(update_status)
}

/// If `rollout` is a rollback that waits only for machines that are down, returns their names.
async fn down_machines_awaiting_rollback(client: &Client, rollout: &RolloutView) -> Option<String> {
    if !rollout.is_rollback {
        return None;
    }

    let Members { members } = client.get("/v1/members").await.ok()?;
    let is_down = |name: &&str| {
        members.iter().any(|member| {
            member.name == *name && matches!(member.state, Liveness::Down | Liveness::Gone)
        })
    };
    let pending_machines: Vec<&str> = rollout
        .machines
        .iter()
        .filter(|machine| machine.state != MachineState::Updated)
        .map(|machine| &*machine.name)
        .collect();
    let are_all_down = !pending_machines.is_empty() && pending_machines.iter().all(is_down);
    are_all_down.then(|| pending_machines.join(", "))
}

fn print_update(
    UpdateView {
        release,
        update: rollout,
        level: format_level,
        ..
    }: UpdateView,
) {
    output::note(format_args!("the format level is {format_level}"));
    let Some(rollout) = rollout else {
        return output::line(format_args!(
            "This machine runs release {release}. There was no update yet."
        ));
    };

    let rollout_kind = if rollout.is_rollback {
        "Rollback"
    } else {
        "Update"
    };
    let RolloutView {
        before: previous_release,
        release,
        state,
        is_preview,
        waits_for,
        machines,
        ..
    } = rollout;
    output::line(format_args!(
        "{rollout_kind} from {previous_release} to {release}: {state}"
    ));

    if is_preview {
        return output::line(
            "It has not begun. `ringfort update resume` begins it, and `ringfort update cancel` drops it.",
        );
    }
    if state == RolloutState::Complete {
        output::line(format_args!(
            "The way back to {previous_release} is open until `ringfort update finish`."
        ));
    }
    if let Some(awaited) = waits_for
        && state == RolloutState::Running
    {
        output::line(format_args!("It waits for {awaited}."));
    }

    let headings = [
        "MACHINE",
        "RELEASE",
        "STATE",
        "AWAY MS",
        "FAILED REQUESTS",
        "REASON",
    ];
    print_tuple_table(machines, &headings, |machine| {
        (
            machine.name,
            machine.release,
            machine.state,
            machine.away_ms,
            machine.failed_requests,
            machine.reason,
        )
    });
}
