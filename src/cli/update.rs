//! `ringfort update` rolls out another release to all machines, and shows the progress.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output;
use crate::output::{Done, Failure, read};
use crate::place::RunArguments;
use crate::table::{print_fields, text};
use ringfort_admin::update::view::{MachineState, RolloutState};
use ringfort_admin::update::view::{RolloutView, UpdateView};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::user_file;
use ringfort_cluster::members::Liveness;
use ringfort_net::client::full_body;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::{Channel, Vendor};
use ringfort_runtime::worker;

/// How often the progress of a rollout is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many polls in a row may fail. Some do, because the polled machine restarts too.
const FAILED_POLLS_MAX: u32 = 120;

/// `ringfort update …`.
#[derive(Subcommand, Debug)]
pub enum UpdateCommand {
    /// Update all machines, one after the other
    Apply {
        /// The signed file (`-` reads standard input), or the address of a vendor's list of
        /// releases [default: the list that `update_url` names]
        #[arg(value_name = "FILE|URL")]
        from: Option<PathBuf>,
        /// Return at once, without waiting for the machines
        #[arg(long)]
        no_wait: bool,
        /// Take the newest release of a vendor's list even if it is a pre-release
        #[arg(long)]
        pre_releases: bool,
    },
    /// Which release runs where, and how the last update stands
    #[command(visible_alias = "show")]
    Status,
    /// Let no further machine restart
    Pause,
    /// Go on, and try again where a machine failed
    Resume,
    /// Drop a release that was checked in the console, but not begun
    Cancel,
    /// Bring the release back that ran before, on all machines
    Rollback,
    /// Close the way back; it closes by itself after seven days
    Finish,
    /// Use this release's formats now, instead of at the first use of a new feature; older programs
    /// are then refused
    Raise,
}

pub async fn update(client: &Client, command: Option<&UpdateCommand>, as_json: bool) -> Done {
    let (view, should_follow) = match command {
        None | Some(UpdateCommand::Status) => {
            (client.request(Method::GET, "/v1/update").await?, false)
        }
        Some(UpdateCommand::Apply {
            from,
            no_wait,
            pre_releases,
        }) => {
            let channel = if *pre_releases {
                Channel::PreReleases
            } else {
                Channel::Stable
            };
            (apply(client, from.as_deref(), channel).await?, !no_wait)
        }
        Some(UpdateCommand::Pause) => (send_action(client, "pause").await?, false),
        Some(UpdateCommand::Resume) => (send_action(client, "resume").await?, true),
        Some(UpdateCommand::Cancel) => (send_action(client, "cancel").await?, false),
        Some(UpdateCommand::Rollback) => (roll_back(client).await?, true),
        Some(UpdateCommand::Raise) => (send_action(client, "raise").await?, false),
        Some(UpdateCommand::Finish) => (send_action(client, "finish").await?, false),
    };

    if should_follow {
        follow_to_end(client, view, as_json).await
    } else {
        output::answer(&view, as_json, show)
    }
}

/// Prints each step of an update that has begun, and its result.
pub(crate) async fn follow_to_end(client: &Client, view: Value, as_json: bool) -> Done {
    let view = follow(client, view).await?;
    output::answer(&view, as_json, show)?;

    if read::<UpdateView>(&view)?
        .update
        .is_some_and(|it| it.state == RolloutState::Stopped)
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

/// Requests a rollback. If an update is staged but has not begun, the request cancels that update
/// instead, so the user is warned.
async fn roll_back(client: &Client) -> Result<Value, Failure> {
    let UpdateView {
        update, way_back, ..
    } = client.get("/v1/update").await?;
    if let Some(RolloutView {
        is_preview: true,
        release,
        ..
    }) = update
    {
        let again =
            text(way_back.map(|way_back| format!("; run this again to go back to {way_back}")));
        output::note(format_args!(
            "this cancels the update to {release}, which has not begun{again}"
        ));
    }

    send_action(client, "rollback").await
}

async fn apply(client: &Client, from: Option<&Path>, channel: Channel) -> Result<Value, Failure> {
    let Some(from) = from else {
        return send_action(
            client,
            if channel == Channel::Stable {
                "fetch"
            } else {
                "fetch?pre_releases=true"
            },
        )
        .await;
    };

    let bytes = match from
        .to_str()
        .filter(|from| ringfort_base::address::is_http(from))
    {
        Some(url) => download(url.to_owned(), channel).await?,
        None => user_file::read(from).map_err(|error| Failure::io(from.display(), &error))?,
    };

    client
        .send(Method::POST, "/v1/update", &[], full_body(bytes))
        .await?
        .json()
        .await
}

/// Downloads the newest release from a vendor's list. The machine verifies it like any uploaded
/// file.
async fn download(url: String, channel: Channel) -> Result<Vec<u8>, Failure> {
    let (proxy, authorities) = RunArguments::default().load()?.vendor_proxy_and_ca();
    let vendor = Vendor {
        url,
        proxy,
        authorities,
        ignored: None,
    };

    let fetched = worker::block("downloading the release", move || {
        let failed = NodeError::io("storing the release");
        let fetched = vendor
            .fetch_newest_release("", channel, None)
            .map_err(|error| NodeError::Unsuitable(error.to_string()))?;

        let Some(mut file) = fetched else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(failed)?;
        Ok(Some(bytes))
    });

    let fetched = fetched
        .await
        .map_err(|error| Failure::new(Exit::Unavailable, error))?;
    fetched.ok_or_else(|| {
        Failure::new(
            Exit::NoInput,
            "the list has no release; `--pre-releases` takes those too",
        )
    })
}

/// Prints each step of an update, and what it waits for, until the update is over.
async fn follow(client: &Client, mut view: Value) -> Result<Value, Failure> {
    let mut printed = Vec::new();
    let mut failed_polls = 0;
    while let Some(update) = read::<UpdateView>(&view)?
        .update
        .filter(|it| matches!(it.state, RolloutState::Running | RolloutState::Waiting))
    {
        let steps = update
            .machines
            .iter()
            .map(|machine| format!("{}: {}", machine.name, machine.state));
        // A restart is already printed as a step, so the wait for it is not.
        let restarts = update
            .machines
            .iter()
            .any(|machine| machine.state == MachineState::Restarting);
        let waits_for = if restarts {
            None
        } else {
            update.waits_for.as_ref()
        };
        for line in steps.chain(waits_for.map(|what| format!("waiting for {what}"))) {
            if !printed.contains(&line) {
                output::note(&line);
                printed.push(line);
            }
        }

        if let Some(down) = left_out_of_rollback(client, &update).await {
            output::note(format_args!(
                "the rollback is done, except on {down}; a machine that is down follows when it returns"
            ));
            break;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        match client.request(Method::GET, "/v1/update").await {
            Ok(next) => (view, failed_polls) = (next, 0),
            Err(_restarting) if failed_polls < FAILED_POLLS_MAX => failed_polls += 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(view)
}

/// Returns the names of the machines that are down, once all others have rolled back.
async fn left_out_of_rollback(client: &Client, update: &RolloutView) -> Option<String> {
    if !update.is_rollback {
        return None;
    }

    let Members { members } = client.get("/v1/members").await.ok()?;
    let is_down = |name: &&str| {
        members
            .iter()
            .any(|it| it.name == *name && matches!(it.state, Liveness::Down | Liveness::Gone))
    };
    let left: Vec<&str> = update
        .machines
        .iter()
        .filter(|it| it.state != MachineState::Updated)
        .map(|it| &*it.name)
        .collect();
    left.iter().all(is_down).then(|| left.join(", "))
}

fn show(
    UpdateView {
        release,
        update,
        level,
        ..
    }: UpdateView,
) {
    output::note(format_args!("the format level is {level}"));
    let Some(update) = update else {
        return output::line(format_args!(
            "This machine runs release {release}. There was no update yet."
        ));
    };

    let what = if update.is_rollback {
        "Rollback"
    } else {
        "Update"
    };
    let RolloutView {
        before,
        release,
        state,
        is_preview,
        waits_for,
        machines,
        ..
    } = update;
    output::line(format_args!("{what} from {before} to {release}: {state}"));

    if is_preview {
        return output::line(
            "It has not begun. `ringfort update resume` begins it, and `ringfort update cancel` drops it.",
        );
    }
    if state == RolloutState::Complete {
        output::line(format_args!(
            "The way back to {before} is open until `ringfort update finish`."
        ));
    }
    if let Some(what) = waits_for
        && state == RolloutState::Running
    {
        output::line(format_args!("It waits for {what}."));
    }

    let head = [
        "MACHINE",
        "RELEASE",
        "STATE",
        "AWAY MS",
        "FAILED REQUESTS",
        "REASON",
    ];
    print_fields(machines, &head, |machine| {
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
