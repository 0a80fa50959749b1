//! `ringfort kv` reads, writes, lists and deletes the values of a bucket.

use std::io::Read;

use clap::Subcommand;
use hyper::{Method, StatusCode};
use ringfort_proto::kv::embed;
use serde_json::Value;

use crate::client::{Client, escape, with_query, with_segments};
use crate::kv::fields::FieldCommand;
use crate::lists::{self, FindArguments, ListArguments};
use crate::output;
use crate::output::{CommandResult, Failure};
use ringfort_api::topics::AppendResponse;
use ringfort_base::exit::Exit;
use ringfort_kv::requests::Receipt;
use ringfort_net::client::full_body;

pub mod fields;

/// The subcommands of `ringfort kv`.
#[derive(Subcommand, Debug)]
pub enum KvCommand {
    /// Print a value as it is stored; on a terminal, control characters are escaped
    #[command(visible_alias = "show")]
    Get {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
        /// Print the ETag on a line before the value, for use with `--if-match`
        #[arg(long)]
        etag: bool,
    },
    /// Store a value, and wait until it is on disk
    Put {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
        /// The value; if it is missing or `-`, it is read from standard input
        value: Option<String>,
        /// The value's content type [default: application/json if the value is JSON, else
        /// application/octet-stream]
        #[arg(long)]
        content_type: Option<String>,
        /// Time to live, such as 1h
        #[arg(long)]
        ttl: Option<String>,
        /// Store this value in addition to the key's existing values, instead of replacing them. A
        /// bucket of kind `lww` still returns only the newest value
        #[arg(long)]
        blind: bool,
        /// Store the value only if the key still has this ETag, else exit with 65; for buckets of
        /// kind `strong`
        #[arg(long, value_name = "ETAG", value_parser = parse_etag)]
        if_match: Option<String>,
        /// Store the value only if the key has no value yet, else exit with 65; for buckets of kind
        /// `strong`
        #[arg(long, conflicts_with = "if_match")]
        if_absent: bool,
    },
    /// Store a value under a new key that sorts by time, and print the key
    Append {
        /// The bucket
        bucket: String,
        /// The value; if it is missing or `-`, it is read from standard input
        value: Option<String>,
        /// The prefix of the new key; the values with the same prefix form one time-ordered topic
        #[arg(long, default_value = "")]
        prefix: String,
        /// The value's content type [default: application/json if the value is JSON, else
        /// application/octet-stream]
        #[arg(long)]
        content_type: Option<String>,
        /// Time to live, such as 1h
        #[arg(long)]
        ttl: Option<String>,
    },
    /// Delete a value
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
        /// Delete the value only if it still has this ETag, else exit with 65; for buckets of kind
        /// `strong`
        #[arg(long, value_name = "ETAG", value_parser = parse_etag)]
        if_match: Option<String>,
    },
    /// List keys in byte order; control characters are escaped, and --json prints the exact keys
    #[command(visible_alias = "list")]
    Ls(ListArguments),
    /// Find keys through an index, sorted by the indexed field; --from and --before then apply to
    /// that field, not to the key
    Find(FindArguments),
    #[command(flatten)]
    Field(FieldCommand),
}

/// Parses an ETag argument, and restores the double quotes that a shell strips.
pub(crate) fn parse_etag(etag: &str) -> Result<String, &'static str> {
    match etag.trim_matches('"') {
        "" => Err("it is empty; `ringfort kv get --etag` prints a key's ETag"),
        "*" => Ok("*".to_owned()),
        unquoted_etag => Ok(format!("\"{unquoted_etag}\"")),
    }
}

/// Returns the content type to store with `value`, which clients need to decode it. Without an
/// `explicit_type`, JSON that every common parser accepts is labelled as JSON, and anything else as
/// binary.
fn content_type_of<'t>(value: &[u8], explicit_type: Option<&'t str>) -> &'t str {
    let is_json = || {
        embed::JsonPortability::classify(value)
            .as_portable()
            .is_some()
    };
    explicit_type.unwrap_or_else(|| {
        if is_json() {
            "application/json"
        } else {
            "application/octet-stream"
        }
    })
}

pub(crate) fn key_api_path(bucket: &str, key: &str) -> String {
    with_segments("/v1/kv", &[bucket, key])
}

pub async fn run(client: &Client, command: &KvCommand, as_json: bool) -> CommandResult {
    match command {
        KvCommand::Get { bucket, key, etag } => get(client, bucket, key, *etag).await,
        KvCommand::Append {
            bucket,
            value,
            prefix,
            content_type,
            ttl,
        } => {
            let query = [("prefix", Some(prefix.as_str())), ("ttl", ttl.as_deref())];
            let path = with_query(&with_segments("/v1/kv", &[bucket]), &query);
            let value = argument_or_stdin(value.as_deref())?;
            let headers = [(
                "content-type",
                content_type_of(&value, content_type.as_deref()),
            )];

            let receipt = client
                .send(Method::POST, &path, &headers, full_body(value))
                .await?
                .json()
                .await?;
            output::print_response(&receipt, as_json, |append_response: AppendResponse| {
                output::line(append_response.key)
            })
        }
        KvCommand::Put {
            bucket,
            key,
            value,
            content_type,
            ttl,
            blind,
            if_match,
            if_absent,
        } => {
            let value = argument_or_stdin(value.as_deref())?;
            let ttl_query = ttl
                .as_ref()
                .map(|ttl| format!("?ttl={}", escape(ttl.as_bytes())))
                .unwrap_or_default();
            let mut headers = vec![(
                "content-type",
                content_type_of(&value, content_type.as_deref()),
            )];
            headers.extend(blind.then_some(("ringfort-context", "none")));
            headers.extend(if_match.as_deref().map(|etag| ("if-match", etag)));
            headers.extend(if_absent.then_some(("if-none-match", "*")));

            let path = format!("{}{ttl_query}", key_api_path(bucket, key));
            let receipt = client
                .send(Method::PUT, &path, &headers, full_body(value))
                .await?
                .json()
                .await?;
            print_receipt(&receipt, "stored", as_json)
        }
        KvCommand::Rm {
            bucket,
            key,
            if_match,
        } => {
            let headers = Vec::from_iter(if_match.as_deref().map(|etag| ("if-match", etag)));
            let receipt = client
                .send(
                    Method::DELETE,
                    &key_api_path(bucket, key),
                    &headers,
                    full_body(""),
                )
                .await?
                .json()
                .await?;
            print_receipt(&receipt, "deleted", as_json)
        }
        KvCommand::Ls(arguments) => lists::ls(client, arguments, as_json).await,
        KvCommand::Find(arguments) => lists::find(client, arguments, as_json).await,
        KvCommand::Field(command) => fields::run(client, command, as_json).await,
    }
}

fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    std::io::stdin()
        .read_to_end(&mut value)
        .map_err(|error| Failure::io("standard input", &error))?;
    Ok(value)
}

/// Returns the value from the command line, or reads standard input if it is missing or `-`.
pub(crate) fn argument_or_stdin(value: Option<&str>) -> Result<Vec<u8>, Failure> {
    match value {
        None | Some("-") => read_stdin(),
        Some(text) => Ok(text.as_bytes().to_vec()),
    }
}

async fn get(client: &Client, bucket: &str, key: &str, with_etag: bool) -> CommandResult {
    let response = client.send_get(&key_api_path(bucket, key)).await?;

    let has_siblings = response.head.status == StatusCode::MULTIPLE_CHOICES;
    let etag = if with_etag {
        response.header("etag").map(str::to_owned)
    } else {
        None
    };
    let unavailable_fields = response
        .header("ringfort-unavailable-fields")
        .map(str::to_owned);
    let bytes = response.bytes().await?;

    if let Some(etag) = etag {
        output::line(etag);
    }
    output::print_raw(&bytes)?;

    if let Some(fields) = unavailable_fields {
        return Err(Failure::new(
            Exit::CheckWarned,
            format!(
                "these strong fields need a majority of the machines, and are left out: {fields}"
            ),
        ));
    }
    if has_siblings {
        return Err(Failure::new(
            Exit::CheckWarned,
            "this key has several concurrent values; they are listed above",
        ));
    }
    Ok(())
}

/// Prints the node's response to a write. `past_tense_verb` describes the write, such as `stored`.
fn print_receipt(receipt: &Value, past_tense_verb: &str, as_json: bool) -> CommandResult {
    output::print_response(
        receipt,
        as_json,
        |Receipt {
             acked_by,
             etag,
             sibling_count,
             ..
         }| {
            let acking_node_ids = acked_by
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", ");
            let etag_suffix = etag
                .map(|etag| format!("; ETag {etag}"))
                .unwrap_or_default();

            output::note(format_args!(
                "{past_tense_verb}; on the disk of machine {acking_node_ids}{etag_suffix}"
            ));
            if let Some(sibling_count) = sibling_count {
                output::note(format_args!(
                    "this key has {sibling_count} values side by side now; the next plain write replaces them all"
                ));
            }
        },
    )
}
