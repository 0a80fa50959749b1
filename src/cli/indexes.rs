//! `ringfort index` manages secondary indexes, which find keys by a field of their JSON values.

use std::time::Duration;

use clap::Subcommand;
use hyper::{Method, StatusCode};
use ringfort_base::exit::Exit;
use ringfort_features::indexes::IndexState;
use ringfort_observe::logline::text::escape_single_line;
use ringfort_proto::control::schemas;
use ringfort_proto::kv::index::{Definition, Type};
use serde_json::json;

use crate::client::{Client, escape};
use crate::output::{self, CommandResult, Failure, parse_response};
use crate::table::print_tuple_table;
use ringfort_api::indexes::Indexes;
use ringfort_features::indexes::{IndexView, MachineView};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Subcommand, Debug)]
pub enum IndexCommand {
    /// Index a field of a bucket's JSON values, and wait until all machines have built the index
    Create {
        /// The bucket
        bucket: String,
        /// The field: a name such as country, or a JSON pointer such as /address/city
        field: String,
        /// Compare the values as numbers, including numbers that are stored as strings
        #[arg(long)]
        number: bool,
        /// Compare the values as numbers, and read a comma as the decimal mark: 1,250 is 1.25
        #[arg(long)]
        decimal_comma: bool,
        /// The name of the index, for use in queries; by default it is derived from the field
        #[arg(long)]
        name: Option<String>,
        /// Do not wait; the machines build the index in the background
        #[arg(long)]
        no_wait: bool,
    },
    /// List the indexes of a bucket, with their build progress
    #[command(visible_alias = "list")]
    Ls {
        /// The bucket
        bucket: String,
    },
    /// Show one index, with its build progress
    Show {
        /// The bucket
        bucket: String,
        /// The name of the index
        name: String,
    },
    /// Remove an index; the bucket's values are not deleted
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket
        bucket: String,
        /// The name of the index
        name: String,
    },
}

fn index_path(bucket: &str, name: Option<&str>) -> String {
    let name_segment = name
        .map(|name| format!("/{}", escape(name.as_bytes())))
        .unwrap_or_default();
    format!(
        "/v1/buckets/{}/indexes{name_segment}",
        escape(bucket.as_bytes())
    )
}

fn first_build_error(index: &IndexView) -> Option<String> {
    let mut unfinished_machines = index
        .machines
        .iter()
        .filter(|machine| machine.percent != Some(100));
    unfinished_machines.find_map(|machine| {
        Some(format!(
            "{}: {}",
            machine.name,
            escape_single_line(machine.error.as_ref()?)
        ))
    })
}

pub async fn run(client: &Client, command: &IndexCommand, as_json: bool) -> CommandResult {
    match command {
        IndexCommand::Create {
            bucket,
            field,
            number,
            decimal_comma,
            name,
            no_wait,
        } => {
            let name = name
                .clone()
                .unwrap_or_else(|| schemas::index_name_for(field));
            let path = index_path(bucket, Some(&name));
            let field_type = match (decimal_comma, number) {
                (true, _) => Type::NumberWithComma,
                (false, true) => Type::Number,
                (false, false) => Type::Text,
            };
            let definition = Definition {
                field: field.clone(),
                of_type: field_type,
            };

            // Status 200 means that the index already existed. That needs only a note, not a
            // warning: running `create` again is the normal way to change an index.
            let response = client.send_json(Method::PUT, &path, &definition).await?;
            if response.head.status == StatusCode::OK {
                output::note(format_args!(
                    "index `{name}` already existed, and now has the given definition"
                ));
            }

            let mut index: IndexView = parse_response(&response.json().await?)?;
            output::warnings(&index.warnings);

            let mut reported_progress_tenths = 0;
            while !no_wait && index.state != IndexState::Ready {
                if let Some(error) = first_build_error(&index) {
                    return Err(Failure::new(
                        Exit::CheckWarned,
                        format!("{error}; that machine keeps trying to build the index"),
                    ));
                }

                let progress_tenths = index.percent / 10;
                if progress_tenths > reported_progress_tenths {
                    output::note(format_args!("building: {progress_tenths}0 %"));
                }
                reported_progress_tenths = progress_tenths;

                tokio::time::sleep(POLL_INTERVAL).await;
                index = client.get(&path).await?;
            }

            if as_json {
                output::json(&json!(index))
            } else {
                print_indexes(&[index])
            }
        }
        IndexCommand::Ls { bucket } => match client
            .get::<Indexes>(&index_path(bucket, None))
            .await?
            .indexes
            .as_slice()
        {
            indexes if as_json => output::json(&json!(indexes)),
            [] => output::note(format_args!(
                "bucket {bucket} has no index; `ringfort index create {bucket} FIELD` makes one"
            )),
            indexes => print_indexes(indexes),
        },
        IndexCommand::Show { bucket, name } => {
            let index = client
                .request(Method::GET, &index_path(bucket, Some(name)))
                .await?;
            output::print_response(&index, as_json, |index| print_indexes(&[index]))?;
        }
        IndexCommand::Rm { bucket, name } => {
            client.delete(&index_path(bucket, Some(name))).await?;
            output::note(format_args!("index {name} is removed"));
        }
    }
    Ok(())
}

fn print_indexes(indexes: &[IndexView]) {
    let describe_progress = |MachineView { name, percent, .. }: &MachineView| match percent {
        Some(percent) => format!("{name} {percent} %"),
        None => format!("{name} does not answer"),
    };
    print_tuple_table(
        indexes.iter().collect(),
        &["NAME", "FIELD", "TYPE", "STATE", "MACHINES"],
        |index| {
            let progress = index
                .machines
                .iter()
                .map(describe_progress)
                .collect::<Vec<_>>()
                .join(", ");
            (
                &index.name,
                escape_single_line(&index.definition.field).to_string(),
                index.definition.of_type,
                &index.state,
                progress,
            )
        },
    );

    if let Some(error) = indexes.iter().find_map(first_build_error) {
        output::note(error);
    }
}
