//! `ringfort rescue`: why a node does not come up and how to go on, through the control socket
//! where a node or its rescue console is there, else from the files of its directory, without any
//! network.

use clap::Args;
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, Target};
use crate::output;
use crate::output::{Done, Failure, read};
use crate::place::RunArguments;
use crate::table::shown;
use ringfort_api::rescue::RescueView;
use ringfort_base::exit::Exit;
use ringfort_config::Config;
use ringfort_diagnostics::rescue::look::{DataLocation, State, Well};
use ringfort_net::client::full_body;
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
    let state = match read(&seen)? {
        RescueView::Rescued(overview) => overview.state,
        RescueView::Well(well) => well.state,
    };
    if arguments.back {
        return back(&arguments.place.load_to_write()?, state).await;
    }
    if arguments.again && state != State::Well {
        return again(&config, state).await;
    }
    output::answer(&seen, as_json, show)
}

/// Who answers at the socket says it; where nobody does, the files.
async fn look(config: &Config) -> Result<Value, Failure> {
    let client = Client::new(Target::Socket(config.control_socket()), None);
    if config.control_socket().exists()
        && let Ok(answer) = client
            .send(Method::GET, "/v1/rescue", &[], full_body(""))
            .await
    {
        return answer.json().await;
    }
    let data = config.data();
    if !data.join("identity").is_dir() {
        return Err(Failure::new(
            Exit::NoInput,
            format!(
                "there is no node in {}; name its directory with --data",
                data.display()
            ),
        ));
    }
    let seen = DataLocation {
        data,
        reserve: config.disk_reserve(),
    }
    .stopped();
    serde_json::to_value(seen).map_err(|error| Failure::new(Exit::Internal, error.to_string()))
}

async fn again(config: &Config, state: State) -> Done {
    match state {
        State::Rescue => {
            let client = Client::new(Target::Socket(config.control_socket()), None);
            client.ask(Method::POST, "/v1/rescue/again").await?;
            output::note(
                "the node is tried again now; where it fails once more its rescue console is back at once",
            );
            Ok(())
        }
        State::Well | State::Stopped => Err(Failure::new(
            Exit::Unavailable,
            "nothing of this node runs, so there is nobody to try it again; nothing was changed; start it, as with \
             `systemctl start ringfort`",
        )),
    }
}

async fn back(config: &Config, state: State) -> Done {
    let data = config.data();
    match state {
        State::Rescue => {
            Client::new(Target::Socket(config.control_socket()), None)
                .ask(Method::POST, "/v1/rescue/back")
                .await?;
            output::note("this machine starts the previous release now");
        }
        State::Well => {
            let instead = "this machine runs; nothing was changed; `ringfort update rollback` takes all machines back";
            return Err(Failure::new(Exit::BadData, instead));
        }
        State::Stopped => {
            data_dir::refuse_root(&data)
                .map_err(|error| Failure::new(Exit::Denied, error.to_string()))?;
            let previous = DataLocation { data, reserve: 0 }.go_back();
            let previous =
                previous.map_err(|error| Failure::new(Exit::BadData, error.to_string()))?;
            output::note(format_args!(
                "this machine runs release {previous} from its next start on"
            ));
        }
    }
    Ok(())
}

fn show(seen: RescueView) {
    let seen = match seen {
        RescueView::Rescued(overview) => *overview,
        RescueView::Well(Well { name, .. }) => {
            return output::line(format_args!(
                "machine `{name}` runs; nothing has to be rescued"
            ));
        }
    };
    let who = format!("machine `{}`", seen.name);
    output::line(if seen.state == State::Rescue {
        let failed = format!(
            "failed to start {} times in a row since {}",
            seen.ends,
            shown(seen.since)
        );
        format!(
            "RESCUE: {who} {failed}; devices get no answer from it; the next try is at {}",
            shown(seen.next_try)
        )
    } else {
        format!(
            "nothing of {who} answers: it is stopped, or between two starts; this is from its files"
        )
    });
    if let Some(last) = seen.last {
        output::line(format_args!(
            "last end: {} at {}: {}",
            last.kind.name(),
            last.at,
            last.reason
        ));
    }
    output::line(seen.means);
    section(
        "How to go on",
        seen.steps
            .iter()
            .map(|step| join(&step.words, &step.command)),
    );
    section(
        "Disk",
        seen.checks
            .iter()
            .map(|it| format!("{:<5} {}: {}", shown(it.verdict), it.name, it.detail)),
    );
    let crashes = seen.crashes.iter().map(|it| {
        format!(
            "{} {} {}: {}",
            it.at,
            it.kind.name(),
            it.id.as_str(),
            it.reason
        )
    });
    section("Crash reports, the newest first", crashes);
    section("What it said last", seen.log.into_iter());
}

fn join(words: &str, command: &str) -> String {
    if command.is_empty() {
        words.to_owned()
    } else {
        format!("{words}\n    {command}")
    }
}

fn section(name: &str, lines: impl Iterator<Item = String>) {
    let lines: Vec<String> = lines.collect();
    if !lines.is_empty() {
        output::line(format_args!("\n{name}"));
        lines
            .iter()
            .for_each(|line| output::line(format_args!("  {line}")));
    }
}
