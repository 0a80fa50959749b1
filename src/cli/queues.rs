//! `ringfort queue` enqueues, lists, retries and removes jobs. `ringfort queue work` runs a command
//! for each job. Jobs that were enqueued with the same `--group` run in order.
//!
//! A job is *dead* once it has failed permanently or expired, and *live* until then. A dead job
//! runs again only after `ringfort queue retry`.

mod manage;
mod work;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, NodeResponse, escape, with_query};
use crate::output::{self, CommandResult, Failure};
use crate::{kv, table};
use ringfort_base::exit::Exit;
use ringfort_features::queues::orders::{JobSelection, JobsChanged};
use ringfort_features::queues::view::{
    JobView, Jobs, PutJobResponse, QueueList, QueueView, guess_content_type,
};
use ringfort_net::client::full_body;

#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// Enqueue a job, and print its id
    Put(PutArguments),
    /// Run a command for each job, with the job on its standard input
    Work(work::WorkArguments),
    /// Count the jobs of all queues or of one queue; with --group, list the jobs of that group
    #[command(visible_alias = "list")]
    Ls {
        /// The queue
        queue: Option<String>,
        /// List the jobs of this group
        #[arg(long, requires = "queue")]
        group: Option<String>,
    },
    #[command(flatten)]
    Manage(manage::ManageCommand),
    /// List the jobs that are not dead, starting with jobs that are waiting for a retry
    Waiting {
        /// The queue
        queue: String,
    },
    /// End the wait of jobs that are delayed or waiting for a retry, so that they can run now
    RetryNow(LiveJobArguments),
    /// List dead jobs (permanently failed or expired) with their last errors
    Dead {
        /// The queue
        queue: String,
    },
    /// Requeue dead jobs at the end of their group, and reset their attempt count and TTL
    Retry(SelectionArguments),
    /// Remove dead jobs
    Drop(SelectionArguments),
    /// Remove jobs that are not dead
    Cancel(LiveJobArguments),
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["id", "group"]))]
pub struct LiveJobArguments {
    /// The queue
    queue: String,
    /// The job with this id
    #[arg(long)]
    id: Option<String>,
    /// The jobs of one group
    #[arg(long)]
    group: Option<String>,
}

impl From<&LiveJobArguments> for SelectionArguments {
    fn from(LiveJobArguments { queue, id, group }: &LiveJobArguments) -> Self {
        Self {
            queue: queue.clone(),
            id: id.clone(),
            group: group.clone(),
            all: false,
        }
    }
}

/// Which jobs of a queue to list.
#[derive(Clone, Copy)]
enum JobFilter<'g> {
    Group(&'g str),
    Waiting,
    Dead,
}

#[derive(Args, Debug)]
pub struct PutArguments {
    /// A bucket of kind `queue`
    queue: String,
    /// The job's body; if it is missing or `-`, it is read from standard input
    value: Option<String>,
    /// The job's group; jobs of the same group run in order
    #[arg(long)]
    group: Option<String>,
    /// How long to wait before the job may run, such as 10m
    #[arg(long, value_name = "DURATION")]
    delay: Option<String>,
    /// The job dies this long after the put
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// The maximum number of attempts [default: 5]
    #[arg(long)]
    tries: Option<String>,
    /// The delay before the first retry; it doubles with each further retry [default: 1s]
    #[arg(long, value_name = "DURATION")]
    backoff: Option<String>,
    /// An idempotency key: repeating the command with the same key does not enqueue a second job
    #[arg(long, value_name = "KEY")]
    once: Option<String>,
    /// The job's content type; by default it is detected as JSON, text or binary
    #[arg(long = "type", value_name = "TYPE")]
    content_type: Option<String>,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["id", "group", "all"]))]
pub struct SelectionArguments {
    /// The queue
    queue: String,
    /// The job with this id
    #[arg(long)]
    id: Option<String>,
    /// The jobs of one group
    #[arg(long)]
    group: Option<String>,
    /// All dead jobs
    #[arg(long)]
    all: bool,
}

fn queue_api_path(queue: &str, path_suffix: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let path = format!("/v1/queue/{}{path_suffix}", escape(queue.as_bytes()));
    with_query(&path, parameters)
}

/// Deserializes the jobs directly from the response body. Converting the body to a
/// `serde_json::Value` first would reorder the fields of a job's JSON body and round its numbers.
async fn parse_jobs(response: NodeResponse) -> Result<Jobs, Failure> {
    output::parse_body(&response.bytes().await?)
}

pub async fn run(
    connect: &dyn Fn() -> Result<Client, Failure>,
    command: &QueueCommand,
    as_json: bool,
) -> CommandResult {
    match command {
        QueueCommand::Put(arguments) => enqueue(&connect()?, arguments, as_json).await,
        QueueCommand::Work(options) => Box::pin(work::run(connect, options)).await,
        QueueCommand::Ls {
            queue: Some(queue),
            group: Some(group),
        } => list_jobs(&connect()?, queue, JobFilter::Group(group), as_json).await,
        QueueCommand::Ls { queue, .. } => {
            print_counts(&connect()?, queue.as_deref(), as_json).await
        }
        QueueCommand::Manage(command) => manage::run(&connect()?, command, as_json).await,
        QueueCommand::Waiting { queue } => {
            list_jobs(&connect()?, queue, JobFilter::Waiting, as_json).await
        }
        QueueCommand::RetryNow(arguments) => {
            change_jobs(
                &connect()?,
                &arguments.into(),
                ("/waiting/retry", "retried"),
                as_json,
            )
            .await
        }
        QueueCommand::Dead { queue } => {
            list_jobs(&connect()?, queue, JobFilter::Dead, as_json).await
        }
        QueueCommand::Retry(arguments) => {
            change_jobs(&connect()?, arguments, ("/dead/retry", "retried"), as_json).await
        }
        QueueCommand::Drop(arguments) => {
            change_jobs(&connect()?, arguments, ("/dead/drop", "dropped"), as_json).await
        }
        QueueCommand::Cancel(arguments) => {
            change_jobs(
                &connect()?,
                &arguments.into(),
                ("/cancel", "cancelled"),
                as_json,
            )
            .await
        }
    }
}

async fn enqueue(client: &Client, arguments: &PutArguments, as_json: bool) -> CommandResult {
    let PutArguments {
        queue,
        value,
        group,
        delay,
        ttl,
        tries,
        backoff,
        once,
        content_type,
    } = arguments;
    let query_parameters = [
        ("group", group),
        ("delay", delay),
        ("ttl", ttl),
        ("tries", tries),
        ("backoff", backoff),
    ];

    let path = queue_api_path(
        queue,
        "",
        &query_parameters.map(|(name, value)| (name, value.as_deref())),
    );

    let body = kv::argument_or_stdin(value.as_deref())?;
    let mut headers = vec![(
        "content-type",
        content_type.as_deref().unwrap_or(guess_content_type(&body)),
    )];
    headers.extend(once.as_deref().map(|key| ("idempotency-key", key)));

    let response = client
        .send(Method::POST, &path, &headers, full_body(body))
        .await?
        .json()
        .await?;
    output::print_response(&response, as_json, |PutJobResponse { id, is_duplicate }| {
        output::line(id);
        if is_duplicate {
            output::note("this job was put before");
        }
    })
}

async fn print_counts(client: &Client, queue: Option<&str>, as_json: bool) -> CommandResult {
    let response = match queue {
        Some(queue) => {
            json!({ "queues": [client.request(Method::GET, &queue_api_path(queue, "", &[])).await?] })
        }
        None => client.request(Method::GET, "/v1/queue").await?,
    };

    let to_row = |queue: QueueView| {
        let displaced_text = if queue.displaced > 0 {
            format!(" (and {} displaced)", queue.displaced)
        } else {
            String::new()
        };
        let [ready, running, delayed, dead] =
            [queue.ready, queue.running, queue.delayed, queue.dead].map(|count| count.to_string());
        [
            queue.name,
            ready,
            running,
            delayed,
            dead + &displaced_text,
            table::text_or_empty(queue.oldest),
        ]
    };
    let empty_message = "There is no queue. Create one with `ringfort queue create NAME`.";
    output::print_response(&response, as_json, |QueueList { queues, uncounted }| {
        let empty_message = if uncounted.is_empty() {
            empty_message
        } else {
            ""
        };
        table::print_table(
            queues,
            ["QUEUE", "READY", "RUNNING", "DELAYED", "DEAD", "OLDEST"],
            to_row,
            empty_message,
        );
    })?;

    let uncounted_queues = output::parse_response::<QueueList>(&response)?.uncounted;
    let error_lines: Vec<_> = uncounted_queues
        .iter()
        .map(|(name, reason)| format!("queue `{name}` cannot be counted: {reason}"))
        .collect();
    if error_lines.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(Exit::TryAgain, error_lines.join("\n")))
    }
}

async fn list_jobs(
    client: &Client,
    queue: &str,
    filter: JobFilter<'_>,
    as_json: bool,
) -> CommandResult {
    let (path_suffix, group, empty_message) = match filter {
        JobFilter::Group(group) => ("/jobs", Some(group), "This group has no job."),
        JobFilter::Waiting => ("/waiting", None, "No job waits."),
        JobFilter::Dead => ("/dead", None, "No job is dead."),
    };

    let mut all_pages = Jobs::default();
    loop {
        let path = queue_api_path(
            queue,
            path_suffix,
            &[("group", group), ("after", all_pages.next.as_deref())],
        );
        let page = parse_jobs(client.send_get(&path).await?).await?;
        all_pages.jobs.extend(page.jobs);
        all_pages.next = page.next;
        if all_pages.next.is_none() {
            break;
        }
    }

    let to_row = |job: JobView| {
        let body = String::from_utf8_lossy(&job.body().unwrap_or_default()).into_owned();
        let body_preview = body
            .chars()
            .take(40)
            .chain(body.chars().nth(40).map(|_| '…'))
            .collect();
        let state_suffix = job
            .cause
            .map(|cause| format!(": {cause}"))
            .or(job.until.map(|until| format!(" until {until}")));
        let state = job
            .state
            .map(|state| format!("{state}{}", state_suffix.unwrap_or_default()));
        let attempts_text = format!("{} of {}", job.nth_try, job.tries);
        [
            job.id,
            table::text_or_empty(job.group),
            table::text_or_empty(state),
            attempts_text,
            job.put_at,
            table::text_or_empty(job.expires_at),
            body_preview,
            table::text_or_empty(job.error),
        ]
    };

    if as_json {
        output::line(
            serde_json::to_string(&all_pages)
                .unwrap_or_default()
                .replace(['\n', '\r', '\t'], " "),
        );
    } else {
        table::print_table(
            all_pages.jobs,
            [
                "ID",
                "GROUP",
                "STATE",
                "TRIES",
                "PUT",
                "EXPIRES",
                "JOB",
                "LAST ERROR",
            ],
            to_row,
            empty_message,
        );
    }
    Ok(())
}

/// Retries, drops or cancels the selected jobs. `path_suffix` chooses the action.
async fn change_jobs(
    client: &Client,
    arguments: &SelectionArguments,
    (path_suffix, past_tense_verb): (&str, &str),
    as_json: bool,
) -> CommandResult {
    let selection = JobSelection {
        id: arguments.id.clone(),
        group: arguments.group.clone(),
        all: arguments.all,
    };
    let response = client
        .post(
            &queue_api_path(&arguments.queue, path_suffix, &[]),
            &selection,
        )
        .await?;
    output::print_response(
        &response,
        as_json,
        |JobsChanged {
             changed_count: job_count,
             ..
         }| {
            output::line(format_args!(
                "{job_count} {} {past_tense_verb}",
                if job_count == 1 { "job" } else { "jobs" }
            ));
        },
    )?;

    match output::parse_response(&response)? {
        JobsChanged {
            still_dead_count: still_dead_count @ 1..,
            ..
        } => Err(Failure::new(
            Exit::TryAgain,
            format!("{still_dead_count} stay dead, because their group is full"),
        )),
        JobsChanged {
            changed_count: 0, ..
        } if arguments.id.is_some() => Err(Failure::new(
            Exit::NoInput,
            format!("no job with this id can be {past_tense_verb}"),
        )),
        JobsChanged { .. } => Ok(()),
    }
}
