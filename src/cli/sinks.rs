//! `ringfort sink` manages sinks, which deliver every change of their buckets to another system.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::definition::{hide_default, option_values_or, replaced_warning};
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
    /// Change the given options of a sink, and keep the others
    Set(SetArguments),
    /// Pause delivery; changes wait in the change log
    Pause(SinkName),
    /// Resume delivery after a pause
    Resume(SinkName),
    /// Send all current values of the sink's buckets again
    Copy(SinkName),
    /// Fetch the events of a pull sink into NDJSON files
    Pull(pull::PullArguments),
    /// Show the number of events per hour, or list the delivered events that the receiver lacks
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
    /// Remove a sink; its buckets stay
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        sink: SinkName,
        /// Remove the sink even if events are waiting or parked; they are never delivered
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
    /// The receiver's URL, `app:NAME` for a function that the app exports, or `pull` if consumers
    /// fetch the events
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
    /// The receiver's URL, `app:NAME` or `pull`; a URL on a different server removes the stored
    /// Authorization value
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
    /// Raise an alarm when a change has waited longer than this [default: 5m]
    #[arg(long, value_name = "DURATION")]
    behind: Option<String>,
    /// A file with the signing secret (whsec_…) in its first line [default: keep the stored one, or
    /// generate one]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// A file with a token, or the whole Authorization value, in its first line [default: keep the
    /// stored value, unless the receiver's server changes]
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
    /// Up to and including this date or hour [default: now]
    #[arg(long, value_name = "TIME", conflicts_with = "ids")]
    to: Option<String>,
    /// A file with one event id per line, as `balance --have` prints them; - is standard input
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
    fn path(&self, suffix: &str) -> String {
        format!("/v1/sinks/{}{suffix}", escape(self.name.as_bytes()))
    }
}

impl SinkOptions {
    fn read_secrets(&self) -> Result<Secrets, Failure> {
        let read_file = |file: &PathBuf| secret::read_for_storage(file);

        let authorization = self
            .authorization_file
            .as_ref()
            .map(read_file)
            .transpose()?;
        // An empty value makes the server remove the stored one.
        let empty_authorization = self.no_authorization.then(|| Secret::new(String::new()));
        Ok(Secrets {
            signing: self.secret_file.as_ref().map(read_file).transpose()?,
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

/// The secrets from the files that the options name. Each file is read only once, because it may be
/// a pipe.
#[derive(Clone)]
struct Secrets {
    signing: Option<Secret>,
    authorization: Option<Secret>,
}

pub async fn sink(client: &Client, command: &SinkCommand, as_json: bool) -> CommandResult {
    let response = match command {
        SinkCommand::Ls => {
            return client
                .get_and_print("/v1/sinks", as_json, print_sinks)
                .await;
        }
        SinkCommand::Create(arguments) => create(client, arguments).await?,
        SinkCommand::Set(arguments) => set(client, arguments).await?,
        SinkCommand::Show(sink) => client.request(Method::GET, &sink.path("")).await?,
        SinkCommand::Pause(sink) => client.request(Method::POST, &sink.path("/pause")).await?,
        SinkCommand::Resume(sink) => client.request(Method::POST, &sink.path("/resume")).await?,
        SinkCommand::Copy(sink) => client.request(Method::POST, &sink.path("/copy")).await?,
        SinkCommand::Pull(arguments) => return pull::pull(client, arguments, as_json).await,
        SinkCommand::Balance(arguments) => {
            return balance::balance(client, arguments, as_json).await;
        }
        SinkCommand::Resend(arguments) => return resend(client, arguments, as_json).await,
        SinkCommand::Waiting { sink, limit } => {
            return show_waiting(client, sink, *limit as usize, as_json).await;
        }
        SinkCommand::Park { sink, id } => {
            let ids = deduplicate(id);
            return report_affected(
                post_ids(client, &sink.path("/park"), &ids).await?,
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
                .delete(&sink.path(&format!("?accept_loss={accept_loss}")))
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
    let base_document = Document {
        buckets: bucket.clone(),
        to: to.clone(),
        ..Document::default()
    };
    let document = options.apply_to(base_document, options.read_secrets()?);
    client
        .create(
            &sink.path(""),
            &document,
            replaced_warning("sink", &sink.name),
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

    let apply_options = |current: SinkView| {
        let mut document = options.apply_to(current.definition, secrets.clone());
        document.buckets = option_values_or(bucket, document.buckets);
        document.to = to.clone().unwrap_or(document.to);
        if *no_single {
            document.single = false;
        }
        Ok(document)
    };
    let (previous_sink, response) = client.update(&sink.path(""), apply_options).await?;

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
    format!("{count} event{}", if count == 1 { "" } else { "s" })
}

/// Posts the event ids to `path` in as many requests as needed, and adds up the counts of affected
/// events.
async fn post_ids(client: &Client, path: &str, ids: &[&str]) -> Result<Affected, Failure> {
    let mut total = Affected::default();
    for ids in ids.chunks(IDS_PER_REQUEST) {
        let ids = ids.iter().map(|id| (*id).to_owned()).collect();
        let chunk_result: Affected =
            parse_response(&client.post(path, &ParkRequest { ids }).await?)?;
        total = Affected {
            events: total.events + chunk_result.events,
            gone: total.gone + chunk_result.gone,
        };
    }
    Ok(total)
}

/// Prints how many events a request affected. Fails if some of the given ids are no longer in the
/// change log, or were not in `required_state`.
fn report_affected(
    affected: Affected,
    (id_count, required_state): (usize, &str),
    action_text: &str,
    as_json: bool,
) -> CommandResult {
    if as_json {
        output::json(&json!(affected));
    } else {
        output::line(format_args!(
            "{} {action_text}",
            format_event_count(affected.events)
        ));
    }

    let unmatched_count = (id_count as u64).saturating_sub(affected.events + affected.gone);
    let message = match (affected.gone, unmatched_count) {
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
    let (affected, id_count) = if let Some(file) = ids {
        let file = ids::IdFile::read(file)?;
        let ids: Vec<&str> = file.ids()?.into_iter().collect();
        (
            post_ids(client, &sink.path("/resend"), &ids).await?,
            ids.len(),
        )
    } else {
        let time_range = ResendRequest {
            from: from.clone(),
            to: to.clone(),
            ids: None,
        };
        (
            parse_response(&client.post(&sink.path("/resend"), &time_range).await?)?,
            0,
        )
    };

    report_affected(affected, (id_count, "delivered"), "to send again", as_json)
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
    let path = arguments.sink.path(&format!("/parked/{action}"));
    let ids = deduplicate(&arguments.id);

    let affected = if arguments.all {
        let selection = ParkedSelection {
            ids: None,
            all: true,
        };
        parse_response(&client.post(&path, &selection).await?)?
    } else {
        post_ids(client, &path, &ids).await?
    };

    report_affected(affected, (ids.len(), "parked"), action_text, as_json)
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
        &sink.path("/waiting"),
        limit,
        |it: WaitingEventsPage| (it.waiting, it.next),
    )
    .await?;
    output::print_response(
        &json!({ "waiting": events_to_json(&waiting_events)? }),
        as_json,
        |WaitingEventsPage { waiting, .. }| {
            print_table(
                waiting,
                ["ID", "BUCKET", "KEY"],
                |it| [it.id, it.bucket, it.key],
                "no event waits",
            );
        },
    )
}

async fn show_parked(client: &Client, sink: &SinkName, as_json: bool) -> CommandResult {
    let parked_events = list_events(
        client,
        &sink.path("/parked"),
        usize::MAX,
        |it: ParkedEventsPage| (it.parked, it.next),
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
                |it| [it.id, it.bucket, it.key, it.why],
                "no event is parked",
            );
        },
    )
}

fn print_sinks(Sinks { sinks }: Sinks) {
    let row = |sink: SinkView| {
        let buckets = sink.definition.buckets.join(",");
        let waiting = sink.waiting.to_string();
        let parked = sink.parked.to_string();
        [
            sink.name,
            buckets,
            sink.definition.to,
            sink.state.to_string(),
            waiting,
            parked,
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
        row,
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
