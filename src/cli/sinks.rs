//! `ringfort sink` manages sinks. A sink delivers every change in its buckets to another system,
//! the receiver. Each change is delivered as one event. An event that the receiver rejects or the
//! user sets aside is *parked*: like a dead letter, it is not sent until the user retries it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::definition::{hide_default, option_values_or, replaced_definition_warning};
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::{print_pairs, print_table, text_or_empty};
use crate::{output, secret};
use ringfort_api::sinks::{
    ParkRequest, ParkedEventsPage, ParkedSelection, ResendRequest, Sinks, WaitingEventsPage,
};
use ringfort_base::exit::Exit;
use ringfort_base::units;
use ringfort_features::sinks::view::{Affected, ParkedView, SinkView};
use ringfort_proto::change_log::sink::Document;
use ringfort_proto::secret::Secret;

mod balance;
mod ids;
mod pull;

/// The maximum number of event ids in one request.
const IDS_PER_REQUEST: usize = 10_000;

#[derive(Subcommand, Debug)]
pub enum SinkCommand {
    /// List all sinks, with their backlog
    #[command(visible_alias = "list")]
    Ls,
    /// Create a sink, or replace its definition; a new sink first sends all existing values
    Create(CreateArguments),
    /// Show one sink
    Show(SinkName),
    /// Change the given options of a sink; the other options are unchanged
    Set(SetArguments),
    /// Pause delivery; changes accumulate in the sink's change log
    Pause(SinkName),
    /// Resume delivery after a pause
    Resume(SinkName),
    /// Send all current values of the sink's buckets again
    Copy(SinkName),
    /// Fetch events into NDJSON files, from a sink that was created with `--to pull`
    Pull(pull::PullArguments),
    /// Show the number of events per hour, or list the delivered events that are missing at the
    /// receiver
    Balance(balance::BalanceArguments),
    /// Send delivered events again
    Resend(ResendArguments),
    /// List the oldest events that are not delivered yet
    Waiting {
        #[command(flatten)]
        sink: SinkName,
        /// Maximum number of events to list
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Set waiting events aside, so that they are not sent until you retry them
    Park {
        #[command(flatten)]
        sink: SinkName,
        /// The event ids, as `sink waiting` lists them
        #[arg(required = true)]
        id: Vec<String>,
    },
    /// List the parked events: those that the receiver rejected or `sink park` set aside
    Parked(SinkName),
    /// Send parked events again
    Retry(ParkedArguments),
    /// Discard parked events permanently
    Drop(ParkedArguments),
    /// Remove a sink, but not its buckets
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        sink: SinkName,
        /// Remove the sink even if events are waiting or parked; those events will never be
        /// delivered
        #[arg(long)]
        accept_loss: bool,
    },
}

#[derive(Args, Debug)]
pub struct SinkName {
    /// The name of the sink
    name: String,
}

#[derive(Args, Debug)]
pub struct CreateArguments {
    #[command(flatten)]
    sink: SinkName,
    /// A bucket whose changes the sink delivers; may be repeated
    #[arg(long, required = true)]
    bucket: Vec<String>,
    /// The receiver: a URL, `app:NAME` for a function that the app exports, or `pull` if the
    /// receiver fetches the events itself
    #[arg(long, value_name = "URL|pull")]
    to: String,
    #[command(flatten)]
    options: SinkOptions,
}

#[derive(Args, Debug)]
#[command(mut_args = hide_default)]
pub struct SetArguments {
    #[command(flatten)]
    sink: SinkName,
    /// Replace the sink's list of buckets; repeat the option for each bucket
    #[arg(long)]
    bucket: Vec<String>,
    /// The receiver: a URL, `app:NAME` or `pull`; changing to a URL on a different server removes
    /// the stored Authorization value
    #[arg(long, value_name = "URL|pull")]
    to: Option<String>,
    #[command(flatten)]
    options: SinkOptions,
    /// Send events in batches
    #[arg(long, conflicts_with = "single")]
    no_single: bool,
}

#[derive(Args, Debug)]
struct SinkOptions {
    /// Send one event in each request, not a batch
    #[arg(long)]
    single: bool,
    /// How long delivered events are retained for `sink resend`, at most 30d [default: 1d]
    #[arg(long, value_name = "DURATION")]
    keep: Option<String>,
    /// Raise an alarm when a change remains undelivered for longer than this [default: 5m]
    #[arg(long, value_name = "DURATION")]
    behind: Option<String>,
    /// A file with the signing secret (whsec_…) in its first line [default: the stored secret, or
    /// else a newly generated secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// A file whose first line is a bearer token, or the whole Authorization header value, for the
    /// receiver's URL [default: keep the stored value, unless the receiver's server changes]
    #[arg(long, value_name = "FILE")]
    authorization_file: Option<PathBuf>,
    /// Remove the stored Authorization value
    #[arg(long, conflicts_with = "authorization_file")]
    no_authorization: bool,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("events").required(true).args(["from", "ids"])))]
pub struct ResendArguments {
    #[command(flatten)]
    sink: SinkName,
    /// Resend all events from this date or hour on, such as 2026-12-01 or 2026-12-01T14 (UTC)
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// Resend events up to and including this date or hour [default: now]
    #[arg(long, value_name = "TIME", conflicts_with = "ids")]
    to: Option<String>,
    /// A file with one event id per line, as `sink balance --have` prints them; `-` reads standard
    /// input
    #[arg(long, value_name = "FILE")]
    ids: Option<PathBuf>,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("events").required(true).args(["id", "all"])))]
#[command(
    override_usage = "ringfort sink retry|drop <NAME> <ID>...\n       ringfort sink retry|drop <NAME> --all"
)]
pub struct ParkedArguments {
    #[command(flatten)]
    sink: SinkName,
    /// The event ids, as `sink parked` lists them
    id: Vec<String>,
    /// All parked events
    #[arg(long)]
    all: bool,
}

impl SinkName {
    fn api_path(&self, suffix: &str) -> String {
        format!("/v1/sinks/{}{suffix}", escape(self.name.as_bytes()))
    }
}

impl SinkOptions {
    fn read_secrets(&self) -> Result<Secrets, Failure> {
        let read_secret_file = |file: &PathBuf| secret::read_for_storage(file);

        let authorization = self
            .authorization_file
            .as_ref()
            .map(read_secret_file)
            .transpose()?;
        // Sending an empty string makes the node remove the stored Authorization value.
        let empty_authorization = self.no_authorization.then(|| Secret::new(String::new()));
        Ok(Secrets {
            signing: self
                .secret_file
                .as_ref()
                .map(read_secret_file)
                .transpose()?,
            authorization: authorization.or(empty_authorization),
        })
    }

    /// Returns the sink definition `current`, overridden by the options that the user gave.
    fn apply_to(&self, current: Document, secrets: Secrets) -> Document {
        Document {
            buckets: current.buckets,
            to: current.to,
            single: self.single || current.single,
            keep: self.keep.clone().or(current.keep),
            behind: self.behind.clone().or(current.behind),
            secret: secrets.signing,
            authorization: secrets.authorization,
        }
    }
}

/// The secrets read from `--secret-file` and `--authorization-file`. They are read once and reused
/// if an update is retried, because a file may be a pipe, which cannot be read twice.
#[derive(Clone)]
struct Secrets {
    signing: Option<Secret>,
    authorization: Option<Secret>,
}

pub async fn run(client: &Client, command: &SinkCommand, as_json: bool) -> CommandResult {
    let response = match command {
        SinkCommand::Ls => {
            return client
                .get_and_print("/v1/sinks", as_json, print_sinks)
                .await;
        }
        SinkCommand::Create(arguments) => create(client, arguments).await?,
        SinkCommand::Set(arguments) => set(client, arguments).await?,
        SinkCommand::Show(sink) => client.request(Method::GET, &sink.api_path("")).await?,
        SinkCommand::Pause(sink) => {
            client
                .request(Method::POST, &sink.api_path("/pause"))
                .await?
        }
        SinkCommand::Resume(sink) => {
            client
                .request(Method::POST, &sink.api_path("/resume"))
                .await?
        }
        SinkCommand::Copy(sink) => {
            client
                .request(Method::POST, &sink.api_path("/copy"))
                .await?
        }
        SinkCommand::Pull(arguments) => return pull::run(client, arguments, as_json).await,
        SinkCommand::Balance(arguments) => {
            return balance::run(client, arguments, as_json).await;
        }
        SinkCommand::Resend(arguments) => return resend(client, arguments, as_json).await,
        SinkCommand::Waiting { sink, limit } => {
            return show_waiting(client, sink, *limit as usize, as_json).await;
        }
        SinkCommand::Park { sink, id } => {
            let ids = deduplicate(id);
            return report_affected(
                post_ids(client, &sink.api_path("/park"), &ids).await?,
                (ids.len(), "waiting"),
                "parked",
                as_json,
            );
        }
        SinkCommand::Parked(sink) => return show_parked(client, sink, as_json).await,
        SinkCommand::Retry(arguments) => {
            return retry_or_drop_parked(client, arguments, ("retry", "to send again"), as_json)
                .await;
        }
        SinkCommand::Drop(arguments) => {
            return retry_or_drop_parked(client, arguments, ("drop", "dropped"), as_json).await;
        }
        SinkCommand::Rm { sink, accept_loss } => {
            client
                .delete(&sink.api_path(&format!("?accept_loss={accept_loss}")))
                .await?;
            output::note(format_args!(
                "sink {} is removed; its buckets stay",
                sink.name
            ));
            return Ok(());
        }
    };

    output::print_response(&response, as_json, print_sink)
}

async fn create(client: &Client, arguments: &CreateArguments) -> Result<Value, Failure> {
    let CreateArguments {
        sink,
        bucket,
        to,
        options,
    } = arguments;
    let initial_definition = Document {
        buckets: bucket.clone(),
        to: to.clone(),
        ..Document::default()
    };
    let definition = options.apply_to(initial_definition, options.read_secrets()?);
    client
        .create_or_replace(
            &sink.api_path(""),
            &definition,
            replaced_definition_warning("sink", &sink.name),
        )
        .await
}

async fn set(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
    let SetArguments {
        sink,
        bucket,
        to,
        options,
        no_single,
    } = arguments;
    let secrets = options.read_secrets()?;

    let apply_options = |current_sink: SinkView| {
        let mut definition = options.apply_to(current_sink.definition, secrets.clone());
        definition.buckets = option_values_or(bucket, definition.buckets);
        definition.to = to.clone().unwrap_or(definition.to);
        if *no_single {
            definition.single = false;
        }
        Ok(definition)
    };
    let (previous_sink, response) = client.update(&sink.api_path(""), apply_options).await?;

    if previous_sink.has_authorization
        && !options.no_authorization
        && !parse_response::<SinkView>(&response)?.has_authorization
    {
        output::note(
            "warning: the Authorization value was removed because the server changed; --authorization-file sets it",
        );
    }
    Ok(response)
}

fn format_event_count(count: u64) -> String {
    units::plural(count, "event", "events")
}

/// Posts the event ids to `path` in as many requests as needed, and adds up the counts of affected
/// events.
async fn post_ids(client: &Client, path: &str, ids: &[&str]) -> Result<Affected, Failure> {
    let mut total_counts = Affected::default();
    for id_chunk in ids.chunks(IDS_PER_REQUEST) {
        let ids = id_chunk.iter().map(|id| (*id).to_owned()).collect();
        let chunk_counts: Affected =
            parse_response(&client.post(path, &ParkRequest { ids }).await?)?;
        total_counts = Affected {
            events: total_counts.events + chunk_counts.events,
            gone: total_counts.gone + chunk_counts.gone,
        };
    }
    Ok(total_counts)
}

/// Prints how many events a request affected, followed by `action_text`.
///
/// `id_count` is the number of event ids that the request named, if any. `required_state` is the
/// state that those events had to be in, such as "parked".
///
/// Fails if a selected event is no longer in the change log, or if an id matched no event in that
/// state.
fn report_affected(
    affected_counts: Affected,
    (id_count, required_state): (usize, &str),
    action_text: &str,
    as_json: bool,
) -> CommandResult {
    if as_json {
        output::json(&json!(affected_counts));
    } else {
        output::line(format_args!(
            "{} {action_text}",
            format_event_count(affected_counts.events)
        ));
    }

    let unmatched_count =
        (id_count as u64).saturating_sub(affected_counts.events + affected_counts.gone);
    let message = match (affected_counts.gone, unmatched_count) {
        (0, 0) => return Ok(()),
        (0, _) => {
            format!("{unmatched_count} of the ids named no {required_state} event of this sink")
        }
        (unavailable_count, _) => format!(
            "the log no longer keeps {}; `ringfort sink copy` sends all present values",
            format_event_count(unavailable_count)
        ),
    };
    Err(Failure::new(Exit::CheckFailed, message))
}

async fn resend(client: &Client, arguments: &ResendArguments, as_json: bool) -> CommandResult {
    let ResendArguments {
        sink,
        from,
        to,
        ids,
    } = arguments;
    let (affected_counts, id_count) = if let Some(ids_path) = ids {
        let id_file = ids::IdFile::read(ids_path)?;
        let ids: Vec<&str> = id_file.ids()?.into_iter().collect();
        (
            post_ids(client, &sink.api_path("/resend"), &ids).await?,
            ids.len(),
        )
    } else {
        let time_range = ResendRequest {
            from: from.clone(),
            to: to.clone(),
            ids: None,
        };
        (
            parse_response(&client.post(&sink.api_path("/resend"), &time_range).await?)?,
            0,
        )
    };

    report_affected(
        affected_counts,
        (id_count, "delivered"),
        "to send again",
        as_json,
    )
}

fn deduplicate(ids: &[String]) -> Vec<&str> {
    ids.iter()
        .map(String::as_str)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

async fn retry_or_drop_parked(
    client: &Client,
    arguments: &ParkedArguments,
    (action, action_text): (&str, &str),
    as_json: bool,
) -> CommandResult {
    let path = arguments.sink.api_path(&format!("/parked/{action}"));
    let ids = deduplicate(&arguments.id);

    let affected_counts = if arguments.all {
        let selection = ParkedSelection {
            ids: None,
            selects_all: true,
        };
        parse_response(&client.post(&path, &selection).await?)?
    } else {
        post_ids(client, &path, &ids).await?
    };

    report_affected(affected_counts, (ids.len(), "parked"), action_text, as_json)
}

/// Returns the first `limit` parked or waiting events at `path`. `split_page` splits a response
/// into its events and the cursor of the next page.
async fn list_events<Page: DeserializeOwned>(
    client: &Client,
    path: &str,
    limit: usize,
    split_page: fn(Page) -> (Vec<ParkedView>, Option<String>),
) -> Result<Vec<ParkedView>, Failure> {
    let mut listed_events = Vec::new();
    let mut cursor_query = String::new();
    while listed_events.len() < limit {
        let (events, next_cursor) = split_page(client.get(&format!("{path}{cursor_query}")).await?);
        listed_events.extend(events);
        let Some(next_cursor) = next_cursor else {
            break;
        };
        cursor_query = format!("?after={}", escape(next_cursor.as_bytes()));
    }

    listed_events.truncate(limit);
    Ok(listed_events)
}

fn events_to_json(events: &[ParkedView]) -> Result<Value, Failure> {
    serde_json::to_value(events).map_err(|error| Failure::bad_data(format!("an event: {error}")))
}

async fn show_waiting(
    client: &Client,
    sink: &SinkName,
    limit: usize,
    as_json: bool,
) -> CommandResult {
    let waiting_events = list_events(
        client,
        &sink.api_path("/waiting"),
        limit,
        |page: WaitingEventsPage| (page.waiting, page.next),
    )
    .await?;
    output::print_response(
        &json!({ "waiting": events_to_json(&waiting_events)? }),
        as_json,
        |WaitingEventsPage { waiting, .. }| {
            print_table(
                waiting,
                ["ID", "BUCKET", "KEY"],
                |event| [event.id, event.bucket, event.key],
                "no event waits",
            );
        },
    )
}

async fn show_parked(client: &Client, sink: &SinkName, as_json: bool) -> CommandResult {
    let parked_events = list_events(
        client,
        &sink.api_path("/parked"),
        usize::MAX,
        |page: ParkedEventsPage| (page.parked, page.next),
    )
    .await?;
    output::print_response(
        &json!({ "parked": events_to_json(&parked_events)? }),
        as_json,
        |ParkedEventsPage { parked, .. }| {
            let headings = ["ID", "BUCKET", "KEY", "WHY"];
            print_table(
                parked,
                headings,
                |event| [event.id, event.bucket, event.key, event.why],
                "no event is parked",
            );
        },
    )
}

fn print_sinks(Sinks { sinks }: Sinks) {
    let to_row = |sink: SinkView| {
        let buckets = sink.definition.buckets.join(",");
        let waiting_count = sink.waiting.to_string();
        let parked_count = sink.parked.to_string();
        [
            sink.name,
            buckets,
            sink.definition.to,
            sink.state.to_string(),
            waiting_count,
            parked_count,
            text_or_empty(sink.oldest),
            text_or_empty(sink.last_error),
        ]
    };
    let headings = [
        "NAME", "BUCKETS", "TO", "STATE", "WAITING", "PARKED", "OLDEST", "ERROR",
    ];
    print_table(
        sinks,
        headings,
        to_row,
        "there are no sinks; `ringfort sink create` makes one",
    )
}

fn print_sink(sink: SinkView) {
    let secret = sink.secret.as_deref();
    let format_hours = |hours: u64| {
        if hours < 48 {
            format!("{hours} hours")
        } else {
            format!("{} days", hours / 24)
        }
    };

    print_pairs(&[
        ("name", sink.name),
        ("buckets", sink.definition.buckets.join(", ")),
        (
            "to",
            sink.definition.to
                + if sink.definition.single {
                    ", one event a request"
                } else {
                    ""
                },
        ),
        (
            "secret",
            text_or_empty(secret.or(sink.has_secret.then_some("stored"))),
        ),
        (
            "authorization",
            text_or_empty(sink.has_authorization.then_some("stored")),
        ),
        ("keep", text_or_empty(sink.definition.keep)),
        ("behind", text_or_empty(sink.definition.behind)),
        ("state", sink.state.to_string()),
        ("copying", sink.copying.join(", ")),
        ("waiting", sink.waiting.to_string()),
        ("oldest", text_or_empty(sink.oldest)),
        ("parked", sink.parked.to_string()),
        ("error", text_or_empty(sink.last_error)),
        (
            "log",
            format!(
                "{} of {}",
                units::size(sink.log_bytes),
                units::size(sink.log_bytes_max)
            ),
        ),
        ("full in", text_or_empty(sink.hours_left.map(format_hours))),
        ("not counted", sink.silent.join(", ")),
    ]);

    if secret.is_some() {
        output::note("give the secret to the receiver now: it is not shown again");
    }
}
