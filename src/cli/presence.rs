//! `ringfort presence` shows and changes which ids are present (online). An id usually names a
//! device. An id stays present until its TTL expires, unless it is renewed.

use clap::Subcommand;
use hyper::Method;

use crate::client::{Client, with_query, with_segments};
use crate::output;
use crate::output::{CommandResult, parse_response};
use crate::table::print_table;
use ringfort_api::presence::PresenceReceipt;
use ringfort_features::presence::view::{Listing, Present};
use ringfort_net::client::full_body;

#[derive(Subcommand, Debug)]
pub enum PresenceCommand {
    /// List the ids that are present
    #[command(visible_alias = "list")]
    Ls {
        /// The bucket
        bucket: String,
        /// Only ids with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Only ids that sort after this id, for paging
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// Print how many ids are present
    Count {
        /// The bucket
        bucket: String,
        /// Only ids with this prefix
        #[arg(long)]
        prefix: Option<String>,
    },
    /// Show one id; fails if it is not present
    Show {
        /// The bucket
        bucket: String,
        /// The id
        id: String,
    },
    /// Mark an id as present, or restart its TTL if it is already present
    #[command(visible_alias = "set")]
    Put {
        /// The bucket
        bucket: String,
        /// The id
        id: String,
        /// JSON or text that is shown with the id
        value: Option<String>,
        /// How long the id stays present without a renewal [default: 90s]
        #[arg(long)]
        ttl: Option<String>,
    },
    /// Mark an id as absent, without waiting for its TTL
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket
        bucket: String,
        /// The id
        id: String,
    },
}

fn presence_api_path(path_segments: &[&str]) -> String {
    with_segments("/v1/presence", path_segments)
}

fn print_entries(entries: Vec<Present>) {
    let to_row = |entry: Present| {
        let value_text = entry.shown();
        [
            entry.id,
            entry.state.to_string(),
            entry.machines.join(", "),
            entry.since,
            entry.ttl,
            value_text,
        ]
    };
    print_table(
        entries,
        ["ID", "STATE", "MACHINE", "SINCE", "TTL", "VALUE"],
        to_row,
        "no id is present",
    )
}

pub async fn run(client: &Client, command: &PresenceCommand, as_json: bool) -> CommandResult {
    let (method, path, body) = match command {
        PresenceCommand::Ls {
            bucket,
            prefix,
            after,
        } => (
            Method::GET,
            with_query(
                &presence_api_path(&[bucket]),
                &[("prefix", prefix.as_deref()), ("after", after.as_deref())],
            ),
            None,
        ),
        PresenceCommand::Count { bucket, prefix } => (
            Method::GET,
            with_query(
                &presence_api_path(&[bucket]),
                &[("prefix", prefix.as_deref()), ("count", Some("true"))],
            ),
            None,
        ),
        PresenceCommand::Show { bucket, id } => {
            (Method::GET, presence_api_path(&[bucket, id]), None)
        }
        PresenceCommand::Put {
            bucket,
            id,
            value,
            ttl,
        } => (
            Method::PUT,
            with_query(
                &presence_api_path(&[bucket, id]),
                &[("ttl", ttl.as_deref())],
            ),
            value.clone(),
        ),
        PresenceCommand::Rm { bucket, id } => {
            (Method::DELETE, presence_api_path(&[bucket, id]), None)
        }
    };

    let response = client
        .send(method, &path, &[], full_body(body.unwrap_or_default()))
        .await?
        .json()
        .await?;

    match command {
        PresenceCommand::Rm { id, .. } => output::note(format_args!("{id} has departed")),
        _ if as_json => output::json(&response),
        PresenceCommand::Ls { .. } => {
            let Listing { ids, next, .. } = parse_response(&response)?;
            print_entries(ids);
            if let Some(next_cursor) = next {
                output::note(format_args!("more ids: add --after {next_cursor}"));
            }
        }
        PresenceCommand::Count { .. } => output::line(parse_response::<Listing>(&response)?.count),
        PresenceCommand::Show { .. } => print_entries(vec![parse_response(&response)?]),
        PresenceCommand::Put { id, .. } => output::note(format_args!(
            "{id} is present for {}",
            parse_response::<PresenceReceipt>(&response)?.ttl
        )),
    }
    Ok(())
}
