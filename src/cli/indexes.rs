//! `ringfort index`.

use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use ringfort_base::exit::Exit;
use ringfort_proto::control::schemas;
use ringfort_proto::diagnostics::logline::text::one_line;
use ringfort_proto::kv::index::Type;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::output::{self, Done, Failure};

const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Subcommand, Debug)]
pub enum IndexCommand {
    /// Index a field of a bucket's JSON values, and wait until all machines have built it
    Create {
        /// The bucket
        bucket: String,
        /// A name such as country, or a JSON pointer such as /address/city
        field: String,
        /// Compare as numbers, also those that are stored as text
        #[arg(long)]
        number: bool,
        /// Compare as numbers whose comma is always the decimal mark, also in 1,250
        #[arg(long)]
        decimal_comma: bool,
        /// The name for queries; by default that of the field
        #[arg(long)]
        name: Option<String>,
        /// Return at once; the machines build it in the background
        #[arg(long)]
        no_wait: bool,
    },
    /// List the indexes of a bucket, and how far they are built
    #[command(visible_alias = "list")]
    Ls {
        /// The bucket
        bucket: String,
    },
    /// Remove an index; the values stay
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket
        bucket: String,
        /// The name of the index
        name: String,
    },
}

fn path(bucket: &str, name: Option<&str>) -> String {
    let name = name.map(|name| format!("/{}", escape(name.as_bytes()))).unwrap_or_default();
    format!("/v1/buckets/{}/indexes{name}", escape(bucket.as_bytes()))
}

fn text(of: &Value, name: &str) -> String {
    of.get(name)
        .map(|value| value.as_str().map_or_else(|| value.to_string(), |text| one_line(text).to_string()))
        .unwrap_or_default()
}

fn machines(index: &Value) -> impl Iterator<Item = &Value> {
    index.get("machines").and_then(Value::as_array).into_iter().flatten()
}

fn error_of(index: &Value) -> Option<String> {
    let failing = machines(index).find(|machine| machine["error"].is_string() && machine["percent"] != 100)?;
    Some(format!("{}: {}", text(failing, "name"), text(failing, "error")))
}

/// # Errors
/// Of the node or the way to it; a machine cannot build the index.
pub async fn run(client: &Client, command: &IndexCommand, as_json: bool) -> Done {
    match command {
        IndexCommand::Create { bucket, field, number, decimal_comma, name, no_wait } => {
            let path = path(bucket, Some(&name.clone().unwrap_or_else(|| schemas::name_for(field))));
            let of_type = match (decimal_comma, number) {
                (true, _) => Type::NumberWithComma,
                (false, true) => Type::Number,
                (false, false) => Type::Text,
            };
            let mut index = client.tell(Method::PUT, &path, &json!({ "field": field, "type": of_type })).await?;
            output::warnings(&index);
            let mut told = 0;
            while !no_wait && text(&index, "state") != "ready" {
                if let Some(error) = error_of(&index) {
                    return Err(Failure::new(
                        Exit::CheckWarned,
                        format!("{error}; that machine keeps trying to build the index"),
                    ));
                }
                let tenths = index.get("percent").and_then(Value::as_u64).unwrap_or(0) / 10;
                if tenths > std::mem::replace(&mut told, tenths) {
                    output::note(format_args!("building: {tenths}0 %"));
                }
                tokio::time::sleep(ASK_EVERY).await;
                index = client.ask(Method::GET, &path).await?;
            }
            if as_json { output::json(&index) } else { table(&[index]) }
        }
        IndexCommand::Ls { bucket } => {
            let all = client.ask(Method::GET, &path(bucket, None)).await?;
            match all.get("indexes").and_then(Value::as_array).map_or(&[][..], Vec::as_slice) {
                all if as_json => output::json(&all.into()),
                [] => output::note(format_args!(
                    "bucket {bucket} has no index; `ringfort index create {bucket} FIELD` makes one"
                )),
                all => table(all),
            }
        }
        IndexCommand::Rm { bucket, name } => {
            client.ask(Method::DELETE, &path(bucket, Some(name))).await?;
            output::note(format_args!("index {name} is removed"));
        }
    }
    Ok(())
}

fn table(indexes: &[Value]) {
    let columns = ["name", "field", "type", "state"];
    let machine = |machine: &Value| match machine["percent"].as_u64() {
        Some(percent) => format!("{} {percent} %", text(machine, "name")),
        None => format!("{} does not answer", text(machine, "name")),
    };
    let mut rows = vec![columns.iter().chain(&["machines"]).map(|column| column.to_uppercase()).collect()];
    for index in indexes {
        let progress = machines(index).map(machine).collect::<Vec<_>>().join(", ");
        rows.push(columns.iter().map(|column| text(index, column)).chain([progress]).collect());
    }
    output::table(&rows);
    indexes.iter().filter_map(error_of).take(1).for_each(output::note);
}
