//! `ringfort update`: brings another release to all machines, and follows it there.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::{cell, rows};
use crate::output;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use ringfort_base::exit::Exit;
use ringfort_base::{release, user_file};
use ringfort_net::client::full;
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
        /// The signed file (`-` reads standard input), or the address of a vendor's list of releases [default: the list that `update_url` names]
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
    /// Use this release's formats now, instead of at the first use of a new feature; older programs are then refused
    Raise,
}

/// Runs `ringfort update`.
///
/// # Errors
/// Of the machine, the way to it, or the update.
pub async fn update(client: &Client, command: Option<&UpdateCommand>, as_json: bool) -> Done {
    let (view, follows) = match command {
        None | Some(UpdateCommand::Status) => (client.ask(Method::GET, "/v1/update").await?, false),
        Some(UpdateCommand::Apply { from, no_wait, pre_releases }) => {
            let channel = if *pre_releases { Channel::PreReleases } else { Channel::Stable };
            (apply(client, from.as_deref(), channel).await?, !no_wait)
        }
        Some(UpdateCommand::Pause) => (order(client, "pause").await?, false),
        Some(UpdateCommand::Resume) => (order(client, "resume").await?, true),
        Some(UpdateCommand::Cancel) => (order(client, "cancel").await?, false),
        Some(UpdateCommand::Rollback) => (roll_back(client).await?, true),
        Some(UpdateCommand::Raise) => (order(client, "raise").await?, false),
        Some(UpdateCommand::Finish) => (order(client, "finish").await?, false),
    };
    let view = if follows { follow(client, view).await? } else { view };
    if as_json {
        output::json(&view);
    } else {
        show(&view);
    }
    if follows && cell(&view, "/update/state") == "stopped" {
        return Err(Failure::new(Exit::CheckFailed, "the update has stopped; the table names the cause"));
    }
    Ok(())
}

async fn order(client: &Client, order: &str) -> Result<Value, Failure> {
    client.ask(Method::POST, &format!("/v1/update/{order}")).await
}

/// A release that waits would take the order for itself.
async fn roll_back(client: &Client) -> Result<Value, Failure> {
    let view = client.ask(Method::GET, "/v1/update").await?;
    if view.pointer("/update/is_preview") == Some(&Value::Bool(true)) {
        let release = cell(&view, "/update/release");
        let way_back = cell(&view, "/way_back");
        let again = if way_back == "-" { String::new() } else { format!("; run this again to go back to {way_back}") };
        output::note(format_args!("this cancels the update to {release}, which has not begun{again}"));
    }
    order(client, "rollback").await
}

async fn apply(client: &Client, from: Option<&Path>, channel: Channel) -> Result<Value, Failure> {
    let Some(from) = from else {
        return order(client, if channel == Channel::Stable { "fetch" } else { "fetch?pre_releases=true" }).await;
    };
    let bytes = match from.to_str().filter(|from| from.starts_with("https://") || from.starts_with("http://")) {
        Some(url) => download(url.to_owned(), channel).await?,
        None => user_file::read(from).map_err(|error| Failure::io(from.display(), &error))?,
    };
    client.send(Method::POST, "/v1/update", &[], full(bytes)).await?.json().await
}

/// Gets the newest release from a list; the machine checks it like any file.
async fn download(url: String, channel: Channel) -> Result<Vec<u8>, Failure> {
    let (proxy, authorities) = RunArguments::default().load()?.way_out();
    let vendor = Vendor { url, proxy, authorities, ignored: None };
    let fetched = worker::block("downloading the release", move || {
        let mut bytes = Vec::new();
        Ok(vendor.fetch("", channel, &mut bytes).map_err(NodeError::Unsuitable)?.map(|_release| bytes))
    });
    let fetched = fetched.await.map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))?;
    fetched.ok_or_else(|| Failure::new(Exit::NoInput, "the list has no release; `--pre-releases` takes those too"))
}

/// Tells of every step, and of what it waits for, until the update is over.
async fn follow(client: &Client, mut view: Value) -> Result<Value, Failure> {
    let mut told = Vec::new();
    let mut silent = 0;
    while ["going", "waiting"].contains(&cell(&view, "/update/state").as_str()) {
        let steps = machines(&view).map(|machine| format!("{}: {}", cell(machine, "/name"), cell(machine, "/state")));
        let waits_for = view.pointer("/update/waits_for").and_then(Value::as_str);
        // A restart is news already.
        let restarts = machines(&view).any(|machine| cell(machine, "/state") == "restarting");
        for line in steps.chain(waits_for.filter(|_| !restarts).map(|what| format!("waiting for {what}"))) {
            if !told.contains(&line) {
                output::note(&line);
                told.push(line);
            }
        }
        if let Some(down) = left_out_of_rollback(client, &view).await {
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

fn machines(view: &Value) -> impl Iterator<Item = &Value> {
    view.pointer("/update/machines").and_then(Value::as_array).into_iter().flatten()
}

/// Judged by the releases, because 0.2.0 may be the one that answers by now.
fn is_rollback(view: &Value) -> bool {
    release::is_newer(&cell(view, "/update/before"), &cell(view, "/update/release"))
}

/// The names of the machines that are down, once all others have gone back.
async fn left_out_of_rollback(client: &Client, view: &Value) -> Option<String> {
    if !is_rollback(view) {
        return None;
    }
    let members = client.ask(Method::GET, "/v1/members").await.ok()?;
    let is_down = |name: &String| {
        let mut all = members.get("members").and_then(Value::as_array).into_iter().flatten();
        all.any(|member| cell(member, "/name") == *name && ["down", "gone"].contains(&cell(member, "/state").as_str()))
    };
    let left = machines(view).filter(|machine| cell(machine, "/state") != "updated");
    let left: Vec<String> = left.map(|machine| cell(machine, "/name")).collect();
    left.iter().all(is_down).then(|| left.join(", "))
}

fn show(view: &Value) {
    let text = |at: &str| cell(view, at);
    if view.get("update").is_none_or(Value::is_null) {
        output::line(format_args!("This machine runs release {}. There was no update yet.", text("/release")));
        return;
    }
    let what = if is_rollback(view) { "Rollback" } else { "Update" };
    let state = text("/update/state");
    output::line(format_args!("{what} from {} to {}: {state}", text("/update/before"), text("/update/release")));
    if view.pointer("/update/is_preview") == Some(&Value::Bool(true)) {
        return output::line(
            "It has not begun. `ringfort update resume` begins it, and `ringfort update cancel` drops it.",
        );
    }
    if state == "complete" {
        output::line(format_args!(
            "The way back to {} is open until `ringfort update finish`.",
            text("/update/before")
        ));
    }
    if text("/update/state") == "going" && text("/update/waits_for") != "-" {
        output::line(format_args!("It waits for {}.", text("/update/waits_for")));
    }
    let columns = [
        ("MACHINE", "/name"),
        ("RELEASE", "/release"),
        ("STATE", "/state"),
        ("AWAY MS", "/away_ms"),
        ("FAILED REQUESTS", "/failed_requests"),
        ("REASON", "/reason"),
    ];
    output::table(&rows(view, "/update/machines", &columns));
}
