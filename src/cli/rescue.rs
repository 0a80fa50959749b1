//! `ringfort rescue`: why a node does not come up and how to go on, through the control socket where a node or its rescue
//! console is there, else from the files of its directory, without any network.

use clap::Args;
use hyper::{Method, StatusCode};
use serde_json::Value;

use crate::client::{Client, Target};
use crate::cluster::cell;
use crate::output;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use ringfort_base::exit::Exit;
use ringfort_config::Config;
use ringfort_diagnostics::rescue::look::DataLocation;
use ringfort_net::client::full;
use ringfort_store::data_dir;

/// `ringfort rescue`.
#[derive(Args, Debug)]
pub struct RescueArguments {
    /// Where the machine is
    #[command(flatten)]
    place: RunArguments,
    /// Have the machine tried again now, instead of waiting for the next try
    #[arg(long)]
    again: bool,
    /// Take this machine back to the release that it ran before the last update
    #[arg(long, conflicts_with = "again")]
    back: bool,
}

/// Runs `ringfort rescue`.
///
/// # Errors
/// 66 where there is no node, 69 where none is there to be tried again, others of the way to it.
pub async fn rescue(arguments: &RescueArguments, as_json: bool) -> Done {
    let config = arguments.place.load()?;
    let seen = look(&config).await?;
    let state = cell(&seen, "/state");
    if arguments.back {
        return back(&arguments.place.load_to_write()?, &state).await;
    }
    if arguments.again {
        return again(&config, &state, as_json, &seen).await;
    }
    if as_json {
        output::json(&seen);
    } else {
        show(&seen, &state);
    }
    Ok(())
}

/// Who answers at the socket says it; where nobody does, the files.
async fn look(config: &Config) -> Result<Value, Failure> {
    let client = Client::new(Target::Socket(config.control_socket()), None);
    if config.control_socket().exists()
        && let Ok(answer) = client.send(Method::GET, "/v1/rescue", &[], full("")).await
        // A node of an older release knows no such path, and runs.
        && answer.head.status != StatusCode::NOT_FOUND
    {
        return answer.json().await;
    }
    let data = config.data();
    if !data.join("identity").is_dir() {
        return Err(Failure::new(
            Exit::NoInput,
            format!("there is no node in {}; name its directory with --data", data.display()),
        ));
    }
    let seen = DataLocation { data, reserve: config.disk_reserve() }.stopped();
    serde_json::to_value(seen).map_err(|error| Failure::new(Exit::Internal, error.to_string()))
}

async fn again(config: &Config, state: &str, as_json: bool, seen: &Value) -> Done {
    match state {
        "rescue" => {
            let client = Client::new(Target::Socket(config.control_socket()), None);
            client.ask(Method::POST, "/v1/rescue/again").await?;
            output::note("the node is tried again now; where it fails once more its rescue console is back at once");
            Ok(())
        }
        "well" => {
            if as_json {
                output::json(seen);
            } else {
                show(seen, state);
            }
            Ok(())
        }
        _ => Err(Failure::new(
            Exit::Unavailable,
            "nothing of this node runs, so there is nobody to try it again; nothing was changed; start it, as with \
             `systemctl start ringfort`",
        )),
    }
}

async fn back(config: &Config, state: &str) -> Done {
    let data = config.data();
    match state {
        "rescue" => {
            Client::new(Target::Socket(config.control_socket()), None).ask(Method::POST, "/v1/rescue/back").await?;
            output::note("this machine starts the previous release now");
        }
        "well" => {
            let instead = "this machine runs; nothing was changed; `ringfort update rollback` takes all machines back";
            return Err(Failure::new(Exit::BadData, instead));
        }
        _ => {
            data_dir::refuse_root(&data).map_err(|error| Failure::new(Exit::Denied, error.to_string()))?;
            let previous = DataLocation { data, reserve: 0 }.go_back();
            let previous = previous.map_err(|error| Failure::new(Exit::BadData, error.to_string()))?;
            output::note(format_args!("this machine runs release {previous} from its next start on"));
        }
    }
    Ok(())
}

fn show(seen: &Value, state: &str) {
    let text = |at: &str| cell(seen, at);
    match state {
        "well" => {
            output::line(format_args!("node {} ({}) runs; nothing has to be rescued", text("/node"), text("/name")));
            return;
        }
        "rescue" => output::line(format_args!(
            "RESCUE: node {} ({}) failed to start {} times in a row since {}; devices get no answer from it; the next try is \
             at {}",
            text("/node"),
            text("/name"),
            text("/ends"),
            text("/since"),
            text("/next_try")
        )),
        _ => output::line(format_args!(
            "nothing of node {} ({}) answers: it is stopped, or between two starts; this is from its files",
            text("/node"),
            text("/name")
        )),
    }
    if seen.pointer("/last").is_some_and(Value::is_object) {
        output::line(format_args!(
            "last end: {} at {}: {}",
            text("/last/kind"),
            text("/last/at"),
            text("/last/reason")
        ));
    }
    output::line(text("/means"));
    let rows = |at: &str| seen.pointer(at).and_then(Value::as_array).cloned().unwrap_or_default();
    section("How to go on", rows("/steps").iter().map(|step| join(&cell(step, "/words"), &cell(step, "/command"))));
    let check =
        |check: &Value| format!("{:<5} {}: {}", cell(check, "/verdict"), cell(check, "/name"), cell(check, "/detail"));
    section("Disk", rows("/checks").iter().map(check));
    let crash = |crash: &Value| {
        format!("{} {} {}: {}", cell(crash, "/at"), cell(crash, "/kind"), cell(crash, "/id"), cell(crash, "/reason"))
    };
    section("Crash reports, the newest first", rows("/crashes").iter().map(crash));
    section("What it said last", rows("/log").iter().filter_map(|line| line.as_str().map(str::to_owned)));
}

fn join(words: &str, command: &str) -> String {
    if command.is_empty() { words.to_owned() } else { format!("{words}\n    {command}") }
}

fn section(name: &str, lines: impl Iterator<Item = String>) {
    let lines: Vec<String> = lines.collect();
    if !lines.is_empty() {
        output::line(format_args!("\n{name}"));
        lines.iter().for_each(|line| output::line(format_args!("  {line}")));
    }
}
