//! The subcommands of `ringfort kv` that change individual fields of a record. A record is the JSON
//! object stored under one key in a bucket of kind `map`.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::client::Client;
use crate::kv;
use crate::output::CommandResult;
use ringfort_net::client::full_body;

#[derive(Subcommand, Debug)]
pub enum FieldCommand {
    /// Add to a counter field of a record in a `map` bucket
    Add {
        #[command(flatten)]
        field: FieldArguments,
        /// The integer to add, which may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        amount: i64,
        /// Refuse if the result would be below this minimum; only for a strongly consistent field
        #[arg(long, allow_negative_numbers = true)]
        least: Option<i64>,
        /// Refuse if the result would be above this maximum; only for a strongly consistent field
        #[arg(long, allow_negative_numbers = true)]
        most: Option<i64>,
    },
    /// Add strings to a field that holds a set
    Tag(TagsArguments),
    /// Remove strings from a field that holds a set
    Untag(TagsArguments),
    /// Assign a value to a field
    Set {
        #[command(flatten)]
        field: FieldArguments,
        /// A JSON value such as 5 or true; anything else is stored as a string
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Store the value as a string, even if it is valid JSON
        #[arg(long)]
        text: bool,
    },
    /// Remove a field
    Unset(FieldArguments),
    /// Change several fields at once
    Patch {
        #[command(flatten)]
        record: RecordArguments,
        /// The changes, such as {"visits":{"add":1}}; if they are missing or `-`, they are read
        /// from standard input
        patch: Option<String>,
        /// Treat the changes as a JSON merge patch, such as {"name":"Ann","nickname":null}
        #[arg(long)]
        merge: bool,
    },
}

#[derive(Args, Debug)]
pub struct RecordArguments {
    /// The bucket
    bucket: String,
    /// The key
    key: String,
    /// An id for this change; retries that use the same id apply the change only once
    #[arg(long, value_name = "ID")]
    idempotency_key: Option<String>,
}

#[derive(Args, Debug)]
pub struct FieldArguments {
    #[command(flatten)]
    record: RecordArguments,
    /// The field's name, or a JSON pointer such as /address/city
    field: String,
}

#[derive(Args, Debug)]
pub struct TagsArguments {
    #[command(flatten)]
    field: FieldArguments,
    /// One or more strings
    #[arg(required = true)]
    texts: Vec<String>,
}

impl FieldArguments {
    /// Returns the arguments that identify the record, and a JSON request body that applies
    /// `operation` to this field.
    fn record_and_patch(&self, operation: impl std::fmt::Display) -> (&RecordArguments, Vec<u8>) {
        (
            &self.record,
            format!("{{{}:{operation}}}", json!(self.field)).into_bytes(),
        )
    }
}

pub async fn run(client: &Client, command: &FieldCommand, as_json: bool) -> CommandResult {
    let (record, patch) = match command {
        FieldCommand::Add {
            field,
            amount,
            least,
            most,
        } => {
            let operands = [("add", Some(*amount)), ("least", *least), ("most", *most)];
            let specified_operands = operands
                .into_iter()
                .filter_map(|(name, number)| Some((name.to_owned(), number?.into())));
            field.record_and_patch(Value::Object(specified_operands.collect::<Map<_, _>>()))
        }
        FieldCommand::Tag(TagsArguments { field, texts }) => {
            field.record_and_patch(json!({ "put": texts }))
        }
        FieldCommand::Untag(TagsArguments { field, texts }) => {
            field.record_and_patch(json!({ "remove": texts }))
        }
        FieldCommand::Set {
            field,
            value,
            text: false,
        } if serde_json::from_str::<&RawValue>(value).is_ok() => {
            field.record_and_patch(format_args!("{{\"set\":{value}}}"))
        }
        FieldCommand::Set { field, value, .. } => field.record_and_patch(json!({ "set": value })),
        FieldCommand::Unset(field) => field.record_and_patch(json!({ "remove": true })),
        FieldCommand::Patch { record, patch, .. } => {
            (record, kv::argument_or_stdin(patch.as_deref())?)
        }
    };

    let is_merge = matches!(command, FieldCommand::Patch { merge: true, .. });
    let mut headers = vec![(
        "content-type",
        if is_merge {
            "application/merge-patch+json"
        } else {
            "application/json"
        },
    )];
    headers.extend(
        record
            .idempotency_key
            .as_deref()
            .map(|id| ("idempotency-key", id)),
    );

    let response = client
        .send(
            Method::PATCH,
            &kv::key_api_path(&record.bucket, &record.key),
            &headers,
            full_body(patch),
        )
        .await?;
    kv::print_receipt(&response.json().await?, "changed", as_json)
}
