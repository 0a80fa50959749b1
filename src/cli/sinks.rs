//! `ringfort sink`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::definition::{given_or, hide_default, replaced_warning};
use crate::output::{Done, Failure, read};
use crate::table::{print_pairs, print_table, text};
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

/// The most ids that one request may contain.
const IDS_PER_REQUEST: usize = 10_000;

#[derive(Subcommand, Debug)]
pub enum SinkCommand {
    /// List all sinks, with their backlog
    #[command(visible_alias = "list")]
    Ls,
    /// Make a sink, which first sends what its buckets hold, or replace its definition
    Create(CreateArguments),
    /// Show one sink
    Show(SinkName),
    /// Change the given options of a sink, and keep the others
    Set(SetArguments),
    /// Deliver nothing; changes wait in the log
    Pause(SinkName),
    /// End a pause
    Resume(SinkName),
    /// Send all values of its buckets again
    Copy(SinkName),
    /// Fetch the events of a pull sink into NDJSON files
    Pull(pull::PullArguments),
    /// Count each hour's changes, and find the ids that a receiver lacks
    Balance(balance::BalanceArguments),
    /// Send delivered events again
    Resend(ResendArguments),
    /// List the oldest events that are not delivered yet
    Waiting {
        #[command(flatten)]
        sink: SinkName,
        /// List so many at most
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Set waiting events aside, so that they are not sent until you retry them
    Park {
        #[command(flatten)]
        sink: SinkName,
        /// The ids, as `sink waiting` lists them
        #[arg(required = true)]
        id: Vec<String>,
    },
    /// List the events that the receiver rejected, or that were set aside
    Parked(SinkName),
    /// Send parked events again
    Retry(ParkedArguments),
    /// Give up parked events for good
    Drop(ParkedArguments),
    /// Remove a sink; its buckets stay
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        sink: SinkName,
        /// Also if changes wait or are parked; they are never delivered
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
    /// A bucket whose changes it delivers; repeat it for each
    #[arg(long, required = true)]
    bucket: Vec<String>,
    /// The receiver's URL, `app:NAME` for an export of the app, or `pull` if consumers fetch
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
    /// Replace the list of buckets whose changes it delivers; repeat it for each
    #[arg(long)]
    bucket: Vec<String>,
    /// The receiver's URL, `app:NAME` or `pull`; a change of server removes the stored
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
    /// How long delivered events can be sent again, at most 30d [default: 1d]
    #[arg(long, value_name = "DURATION")]
    keep: Option<String>,
    /// Raise an alarm when a change has waited so long [default: 5m]
    #[arg(long, value_name = "DURATION")]
    behind: Option<String>,
    /// A file with the signing secret (whsec_…) in its first line [default: keep the stored one, or
    /// make one]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// A file with a token, or the whole Authorization value, in its first line [default: keep it
    /// while the server stays]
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
    /// All events from this hour on, such as 2026-12-01 or 2026-12-01T14 (UTC)
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// Up to and including this date or hour [default: now]
    #[arg(long, value_name = "TIME", conflicts_with = "ids")]
    to: Option<String>,
    /// A file with one id in each line, as `balance --have` prints them; - is standard input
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
    /// The ids, as `sink parked` lists them
    id: Vec<String>,
    /// All parked events
    #[arg(long)]
    all: bool,
}

impl SinkName {
    fn path(&self, rest: &str) -> String {
        format!("/v1/sinks/{}{rest}", escape(self.name.as_bytes()))
    }
}

impl SinkOptions {
    fn read_secrets(&self) -> Result<Secrets, Failure> {
        let read = |file: &PathBuf| secret::read_to_store(file);

        let authorization = self.authorization_file.as_ref().map(read).transpose()?;
        let removal = self.no_authorization.then(|| Secret::new(String::new()));
        Ok(Secrets {
            signing: self.secret_file.as_ref().map(read).transpose()?,
            authorization: authorization.or(removal),
        })
    }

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

/// The secrets that the options name. They are read once, because they may come from a pipe.
#[derive(Clone)]
struct Secrets {
    signing: Option<Secret>,
    authorization: Option<Secret>,
}

pub async fn sink(client: &Client, command: &SinkCommand, as_json: bool) -> Done {
    let response = match command {
        SinkCommand::Ls => return client.show("/v1/sinks", as_json, print_sinks).await,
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
            return waiting(client, sink, *limit as usize, as_json).await;
        }
        SinkCommand::Park { sink, id } => {
            let ids = distinct(id);
            return report(
                post_ids(client, &sink.path("/park"), &ids).await?,
                (ids.len(), "waiting"),
                "parked",
                as_json,
            );
        }
        SinkCommand::Parked(sink) => return parked(client, sink, as_json).await,
        SinkCommand::Retry(arguments) => {
            return change_parked(client, arguments, ("retry", "to send again"), as_json).await;
        }
        SinkCommand::Drop(arguments) => {
            return change_parked(client, arguments, ("drop", "dropped"), as_json).await;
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

    output::answer(&response, as_json, print_sink)
}

async fn create(client: &Client, arguments: &CreateArguments) -> Result<Value, Failure> {
    let CreateArguments {
        sink,
        bucket,
        to,
        options,
    } = arguments;
    let required = Document {
        buckets: bucket.clone(),
        to: to.clone(),
        ..Document::default()
    };
    let document = options.apply_to(required, options.read_secrets()?);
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

    let change = |current: SinkView| {
        let mut document = options.apply_to(current.definition, secrets.clone());
        document.buckets = given_or(bucket, document.buckets);
        document.to = to.clone().unwrap_or(document.to);
        if *no_single {
            document.single = false;
        }
        Ok(document)
    };
    let (replaced, response) = client.update(&sink.path(""), change).await?;

    if replaced.has_authorization
        && !options.no_authorization
        && !read::<SinkView>(&response)?.has_authorization
    {
        output::note(
            "warning: the Authorization value was removed because the server changed; --authorization-file sets it",
        );
    }
    Ok(response)
}

fn events(count: u64) -> String {
    format!("{count} event{}", if count == 1 { "" } else { "s" })
}

/// Posts these ids to `path` in as many requests as needed, and adds up the results.
async fn post_ids(client: &Client, path: &str, ids: &[&str]) -> Result<Affected, Failure> {
    let mut total = Affected::default();
    for ids in ids.chunks(IDS_PER_REQUEST) {
        let ids = ids.iter().map(|id| (*id).to_owned()).collect();
        let part: Affected = read(&client.post(path, &ParkRequest { ids }).await?)?;
        total = Affected {
            events: total.events + part.events,
            gone: total.gone + part.gone,
        };
    }
    Ok(total)
}

/// Prints how many events a request affected. Fails if some of the given ids are no longer in the
/// log, or were not in `required_state`.
fn report(
    affected: Affected,
    (id_count, required_state): (usize, &str),
    done: &str,
    as_json: bool,
) -> Done {
    if as_json {
        output::json(&json!(affected));
    } else {
        output::line(format_args!("{} {done}", events(affected.events)));
    }

    let others = (id_count as u64).saturating_sub(affected.events + affected.gone);
    let message = match (affected.gone, others) {
        (0, 0) => return Ok(()),
        (0, _) => format!("{others} of the ids named no {required_state} event of this sink"),
        (gone, _) => format!(
            "the log no longer keeps {}; `ringfort sink copy` sends all present values",
            events(gone)
        ),
    };
    Err(Failure::new(Exit::CheckFailed, message))
}

async fn resend(client: &Client, arguments: &ResendArguments, as_json: bool) -> Done {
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
        let span = ResendRequest {
            from: from.clone(),
            to: to.clone(),
            ids: None,
        };
        (read(&client.post(&sink.path("/resend"), &span).await?)?, 0)
    };

    report(affected, (id_count, "delivered"), "to send again", as_json)
}

fn distinct(ids: &[String]) -> Vec<&str> {
    ids.iter()
        .map(String::as_str)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

async fn change_parked(
    client: &Client,
    arguments: &ParkedArguments,
    (action, done): (&str, &str),
    as_json: bool,
) -> Done {
    let path = arguments.sink.path(&format!("/parked/{action}"));
    let ids = distinct(&arguments.id);

    let affected = if arguments.all {
        let selection = ParkedSelection {
            ids: None,
            all: true,
        };
        read(&client.post(&path, &selection).await?)?
    } else {
        post_ids(client, &path, &ids).await?
    };

    report(affected, (ids.len(), "parked"), done, as_json)
}

/// Returns the first `limit` parked or waiting events. `parts` splits a page into its events and
/// its cursor.
async fn list_events<Page: DeserializeOwned>(
    client: &Client,
    path: &str,
    limit: usize,
    parts: fn(Page) -> (Vec<ParkedView>, Option<String>),
) -> Result<Vec<ParkedView>, Failure> {
    let mut all = Vec::new();
    let mut after = String::new();
    while all.len() < limit {
        let (events, next) = parts(client.get(&format!("{path}{after}")).await?);
        all.extend(events);
        let Some(next) = next else { break };
        after = format!("?after={}", escape(next.as_bytes()));
    }

    all.truncate(limit);
    Ok(all)
}

fn events_to_json(events: &[ParkedView]) -> Result<Value, Failure> {
    serde_json::to_value(events).map_err(|error| Failure::bad_data(format!("an event: {error}")))
}

async fn waiting(client: &Client, sink: &SinkName, limit: usize, as_json: bool) -> Done {
    let all = list_events(
        client,
        &sink.path("/waiting"),
        limit,
        |it: WaitingEventsPage| (it.waiting, it.next),
    )
    .await?;
    output::answer(
        &json!({ "waiting": events_to_json(&all)? }),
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

async fn parked(client: &Client, sink: &SinkName, as_json: bool) -> Done {
    let all = list_events(
        client,
        &sink.path("/parked"),
        usize::MAX,
        |it: ParkedEventsPage| (it.parked, it.next),
    )
    .await?;
    output::answer(
        &json!({ "parked": events_to_json(&all)? }),
        as_json,
        |ParkedEventsPage { parked, .. }| {
            let head = ["ID", "BUCKET", "KEY", "WHY"];
            print_table(
                parked,
                head,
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
            text(sink.oldest),
            text(sink.last_error),
        ]
    };
    let head = [
        "NAME", "BUCKETS", "TO", "STATE", "WAITING", "PARKED", "OLDEST", "ERROR",
    ];
    print_table(
        sinks,
        head,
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
            text(secret.or(sink.has_secret.then_some("stored"))),
        ),
        (
            "authorization",
            text(sink.has_authorization.then_some("stored")),
        ),
        ("keep", text(sink.definition.keep)),
        ("behind", text(sink.definition.behind)),
        ("state", sink.state.to_string()),
        ("copying", sink.copying.join(", ")),
        ("waiting", sink.waiting.to_string()),
        ("oldest", text(sink.oldest)),
        ("parked", sink.parked.to_string()),
        ("error", text(sink.last_error)),
        (
            "log",
            format!(
                "{} of {}",
                units::size(sink.log_bytes),
                units::size(sink.log_bytes_max)
            ),
        ),
        ("full in", text(sink.hours_left.map(format_hours))),
        ("not counted", sink.silent.join(", ")),
    ]);

    if secret.is_some() {
        output::note("give the secret to the receiver now: it is not shown again");
    }
}
