//! `ringfort update`: brings another release to all machines, and follows it there.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, full};
use crate::cluster::{cell, rows};
use crate::output;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use ringfort_base::exit::Exit;
use ringfort_base::{rng, user_file};
use ringfort_node::error::NodeError;
use ringfort_node::update::download::Vendor;
use ringfort_node::worker;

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
    },
    /// Which release runs where, and how the last update stands
    Status,
    /// Let no further machine restart
    Pause,
    /// Go on, and try again where a machine failed
    Resume,
    /// Bring the release back that ran before, on all machines
    Rollback,
    /// Close the way back; it closes by itself after seven days
    Finish,
}

/// Runs `ringfort update`.
///
/// # Errors
/// Of the machine, the way to it, or the update.
pub async fn update(client: &Client, command: Option<&UpdateCommand>, as_json: bool) -> Done {
    let (view, follows) = match command {
        None | Some(UpdateCommand::Status) => (client.ask(Method::GET, "/v1/update").await?, false),
        Some(UpdateCommand::Apply { from, no_wait }) => (apply(client, from.as_deref()).await?, !no_wait),
        Some(UpdateCommand::Pause) => (order(client, "pause").await?, false),
        Some(UpdateCommand::Resume) => (order(client, "resume").await?, true),
        Some(UpdateCommand::Rollback) => (order(client, "rollback").await?, true),
        Some(UpdateCommand::Finish) => (order(client, "finish").await?, false),
    };
    let view = if follows { follow(client, view).await? } else { view };
    if as_json {
        output::json(&view);
    } else {
        show(&view);
    }
    if follows && cell(&view, "/update/state") == "stopped" {
        return Err(Failure::new(Exit::CheckFailed, "the update has stopped; the machine runs what it ran before"));
    }
    Ok(())
}

async fn order(client: &Client, order: &str) -> Result<Value, Failure> {
    client.ask(Method::POST, &format!("/v1/update/{order}")).await
}

async fn apply(client: &Client, from: Option<&Path>) -> Result<Value, Failure> {
    let Some(from) = from else { return order(client, "fetch").await };
    let path = match from.to_str().filter(|from| from.starts_with("https://") || from.starts_with("http://")) {
        Some(url) => download(url.to_owned()).await?,
        None => from.to_owned(),
    };
    let bytes = user_file::read(&path).map_err(|error| Failure::io(path.display(), &error))?;
    let sent = client.send(Method::POST, "/v1/update", &[], full(bytes)).await?.json().await;
    if from != path {
        let _gone = std::fs::remove_file(path);
    }
    sent
}

/// Gets the newest release from a list; this machine checks it like any file.
async fn download(url: String) -> Result<PathBuf, Failure> {
    let config = RunArguments::default().load()?;
    let (proxy, authorities) = config.way_out();
    // Another user could put a link under a name that can be guessed.
    let name = rng::u128().map_err(|error| Failure::io("naming a temporary file", &error))?;
    let to = std::env::temp_dir().join(format!("ringfort-update-{name:032x}"));
    let path = to.clone();
    let vendor = Vendor { url, proxy, authorities };
    let fetched =
        worker::block("downloading the release", move || vendor.fetch("", &path).map_err(NodeError::Unsuitable));
    match fetched.await.map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))? {
        Some(_release) => Ok(to),
        None => Err(Failure::new(Exit::NoInput, "the list has no release")),
    }
}

/// Tells of every step until the update is over.
async fn follow(client: &Client, mut view: Value) -> Result<Value, Failure> {
    let (mut told, mut silent) = (Vec::new(), 0);
    while ["going", "waiting"].contains(&cell(&view, "/update/state").as_str()) {
        for machine in view.pointer("/update/machines").and_then(Value::as_array).into_iter().flatten() {
            let line = format!("{}: {}", cell(machine, "/name"), cell(machine, "/state"));
            if !told.contains(&line) {
                output::note(&line);
                told.push(line);
            }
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

fn show(view: &Value) {
    let text = |at: &str| cell(view, at);
    if view.get("update").is_none_or(Value::is_null) {
        output::line(format_args!("This machine runs release {}. There was no update yet.", text("/release")));
        return;
    }
    output::line(format_args!(
        "Update from {} to {}: {}",
        text("/update/before"),
        text("/update/release"),
        text("/update/state")
    ));
    if text("/update/state") == "going" && text("/update/waits_for") != "-" {
        output::line(format_args!("The next machine waits for {}.", text("/update/waits_for")));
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
