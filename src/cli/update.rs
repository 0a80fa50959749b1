//! `ringfort update`: brings another release to all machines, and follows it there.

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
use ringfort_admin::update::view::{RolloutView, UpdateView};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::user_file;
use ringfort_net::client::full_body;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::{Channel, Vendor};
use ringfort_runtime::worker;

/// How often the machines are asked how far they are.
const TICK: Duration = Duration::from_secs(1);
/// Tries in a row without an answer: the machine that is asked restarts too.
const SILENT_MAX: u32 = 120;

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
    let (view, follows) = match command {
        None | Some(UpdateCommand::Status) => (client.ask(Method::GET, "/v1/update").await?, false),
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
        Some(UpdateCommand::Pause) => (order(client, "pause").await?, false),
        Some(UpdateCommand::Resume) => (order(client, "resume").await?, true),
        Some(UpdateCommand::Cancel) => (order(client, "cancel").await?, false),
        Some(UpdateCommand::Rollback) => (roll_back(client).await?, true),
        Some(UpdateCommand::Raise) => (order(client, "raise").await?, false),
        Some(UpdateCommand::Finish) => (order(client, "finish").await?, false),
    };
    if follows {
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
        .is_some_and(|it| it.state == "stopped")
    {
        return Err(Failure::new(
            Exit::CheckFailed,
            "the update has stopped; the table names the cause",
        ));
    }
    Ok(())
}

async fn order(client: &Client, order: &str) -> Result<Value, Failure> {
    client
        .ask(Method::POST, &format!("/v1/update/{order}"))
        .await
}

/// A release that waits would take the order for itself.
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
    order(client, "rollback").await
}

async fn apply(client: &Client, from: Option<&Path>, channel: Channel) -> Result<Value, Failure> {
    let Some(from) = from else {
        return order(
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
        .filter(|from| from.starts_with("https://") || from.starts_with("http://"))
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

/// Gets the newest release from a list; the machine checks it like any file.
async fn download(url: String, channel: Channel) -> Result<Vec<u8>, Failure> {
    let (proxy, authorities) = RunArguments::default().load()?.way_out();
    let vendor = Vendor {
        url,
        proxy,
        authorities,
        ignored: None,
    };
    let fetched = worker::block("downloading the release", move || {
        let failed = |source| NodeError::Io {
            doing: "storing the release",
            source,
        };
        let fetched = vendor
            .fetch_newest_release("", channel, None)
            .map_err(NodeError::Unsuitable)?;

        let Some(mut file) = fetched else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(failed)?;
        Ok(Some(bytes))
    });
    let fetched = fetched
        .await
        .map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))?;
    fetched.ok_or_else(|| {
        Failure::new(
            Exit::NoInput,
            "the list has no release; `--pre-releases` takes those too",
        )
    })
}

/// Tells of every step, and of what it waits for, until the update is over.
async fn follow(client: &Client, mut view: Value) -> Result<Value, Failure> {
    let mut told = Vec::new();
    let mut silent = 0;
    while let Some(update) = read::<UpdateView>(&view)?
        .update
        .filter(|it| matches!(&*it.state, "going" | "waiting"))
    {
        let steps = update
            .machines
            .iter()
            .map(|machine| format!("{}: {}", machine.name, machine.state));
        let waits_for = update.waits_for.as_ref();
        // A restart is news already.
        let restarts = update
            .machines
            .iter()
            .any(|machine| machine.state == "restarting");
        for line in steps.chain(
            waits_for
                .filter(|_| !restarts)
                .map(|what| format!("waiting for {what}")),
        ) {
            if !told.contains(&line) {
                output::note(&line);
                told.push(line);
            }
        }
        if let Some(down) = left_out_of_rollback(client, &update).await {
            output::note(format_args!(
                "the rollback is done, except on {down}; a machine that is down follows when it returns"
            ));
            break;
        }
        tokio::time::sleep(TICK).await;
        match client.ask(Method::GET, "/v1/update").await {
            Ok(next) => (view, silent) = (next, 0),
            Err(_restarting) if silent < SILENT_MAX => silent += 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(view)
}

/// The names of the machines that are down, once all others have gone back.
async fn left_out_of_rollback(client: &Client, update: &RolloutView) -> Option<String> {
    if !update.is_rollback {
        return None;
    }
    let Members { members } = client.get("/v1/members").await.ok()?;
    let is_down = |name: &&str| {
        members
            .iter()
            .any(|it| it.name == *name && matches!(&*it.state, "down" | "gone"))
    };
    let left: Vec<&str> = update
        .machines
        .iter()
        .filter(|it| it.state != "updated")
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
    if state == "complete" {
        output::line(format_args!(
            "The way back to {before} is open until `ringfort update finish`."
        ));
    }
    if let Some(what) = waits_for.filter(|_| state == "going") {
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
    print_fields(machines, &head, |it| {
        (
            it.name,
            it.release,
            it.state,
            it.away_ms,
            it.failed_requests,
            it.reason,
        )
    });
}
