//! Implements the subcommands `show`, `create`, `set` and `rm` of `ringfort queue`. A queue is a
//! bucket of kind `queue`.

use clap::Subcommand;
use serde_json::json;

use super::queue_api_path;
use crate::client::{Client, IF_ABSENT};
use crate::output::{self, CommandResult, Failure};
use crate::table::{print_pairs, text_or_empty};
use crate::{bucket, prompt};
use ringfort_api::bucket::BucketView;
use ringfort_base::exit::Exit;
use ringfort_features::queues::view::QueueView;
use ringfort_proto::kv::bucket::Kind;

#[derive(Subcommand, Debug)]
pub enum ManageCommand {
    /// Show how many jobs a queue has in each state
    Show {
        /// The queue
        queue: String,
    },
    /// Create a queue
    Create {
        /// The queue
        queue: String,
        /// How many machines store a copy of each job [default: 3]
        #[arg(long)]
        n: Option<u8>,
    },
    /// Change how many machines store a copy of each job in a queue
    Set {
        /// The queue
        queue: String,
        /// How many machines store a copy of each job
        #[arg(long)]
        n: u8,
    },
    /// Remove a queue and all its jobs
    #[command(visible_alias = "remove")]
    Rm {
        /// The queue
        queue: String,
    },
}

pub(super) async fn run(client: &Client, command: &ManageCommand, as_json: bool) -> CommandResult {
    match command {
        ManageCommand::Show { queue } => {
            client
                .get_and_print(&queue_api_path(queue, "", &[]), as_json, print_queue)
                .await
        }
        ManageCommand::Create {
            queue,
            n: replica_count,
        } => {
            require_unused_name(client, queue).await?;
            let definition = json!({ "kind": Kind::Queue, "n": replica_count });
            let response = client
                .put_if(&bucket::url_path(queue), IF_ABSENT, &definition)
                .await?;
            output::print_response(&response, as_json, print_definition)
        }
        ManageCommand::Set {
            queue,
            n: replica_count,
        } => {
            require_queue(client, queue).await?;
            let definition = json!({ "kind": Kind::Queue, "n": replica_count });
            let response = client
                .put_existing(&bucket::url_path(queue), &definition)
                .await?;
            output::print_response(&response, as_json, print_definition)
        }
        ManageCommand::Rm { queue } => {
            require_queue(client, queue).await?;
            prompt::confirm(
                &format!("This removes queue {queue} and all its jobs."),
                queue,
            )?;

            client.delete(&bucket::url_path(queue)).await?;
            output::note(format_args!("queue {queue} and all its jobs are removed"));
            Ok(())
        }
    }
}

async fn require_unused_name(client: &Client, name: &str) -> CommandResult {
    match fetch_bucket_kind(client, name).await? {
        Some(kind) => {
            let message = format!(
                "`{name}` already exists as a bucket of kind {}; nothing was changed",
                kind.name()
            );
            Err(Failure::bad_data(message))
        }
        None => Ok(()),
    }
}

/// Fails unless `name` is a queue, so that a mistyped name cannot change or remove a bucket of
/// another kind.
async fn require_queue(client: &Client, name: &str) -> CommandResult {
    match fetch_bucket_kind(client, name).await? {
        Some(Kind::Queue) => Ok(()),
        Some(kind) => {
            let message = format!(
                "`{name}` is a bucket of kind {}, not a queue; nothing was changed",
                kind.name()
            );
            Err(Failure::bad_data(message))
        }
        None => Err(Failure::not_found("queue", name)),
    }
}

async fn fetch_bucket_kind(client: &Client, name: &str) -> Result<Option<Kind>, Failure> {
    match client.get::<BucketView>(&bucket::url_path(name)).await {
        Ok(bucket) => Ok(Some(bucket.kind)),
        Err(Failure {
            exit: Exit::NoInput,
            ..
        }) => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn print_definition(queue: BucketView) {
    print_pairs(&[("name", queue.name), ("copies", queue.n.to_string())]);
}

fn print_queue(queue: QueueView) {
    print_pairs(&[
        ("name", queue.name),
        ("ready", queue.ready.to_string()),
        ("running", queue.running.to_string()),
        ("delayed", queue.delayed.to_string()),
        ("dead", queue.dead.to_string()),
        (
            "displaced",
            text_or_empty((queue.displaced > 0).then_some(queue.displaced)),
        ),
        ("oldest", text_or_empty(queue.oldest)),
    ]);
}
