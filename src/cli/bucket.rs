//! `ringfort bucket`.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Map, Value};

use crate::client::{Client, escape};
use crate::output;
use crate::output::Done;
use ringfort_base::units;

/// `ringfort bucket`.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Make a bucket; the same again changes nothing
    Create(DefinitionArguments),
    /// List all buckets
    #[command(visible_alias = "list")]
    Ls,
    /// Show one bucket
    Show {
        /// Its name
        name: String,
    },
    /// Change a bucket
    Set(DefinitionArguments),
    /// Remove a bucket and all its data
    #[command(visible_alias = "remove")]
    Rm {
        /// Its name
        name: String,
    },
}

/// A bucket and what is wanted of it.
#[derive(Args, Debug)]
pub struct DefinitionArguments {
    /// Its name
    name: String,
    /// If a key is written twice at the same moment: `lww` keeps the last write, `siblings` keeps both, `strong` puts
    /// them in one order, so compare-and-set holds. `map` merges the fields of JSON objects. `register` gives each id one holder
    #[arg(long)]
    kind: Option<String>,
    /// How many machines keep a copy of each value
    #[arg(long)]
    n: Option<u8>,
    /// How many of these copies must answer a read; always a majority for `strong` and `register`
    #[arg(long)]
    r: Option<u8>,
    /// How many of these copies must be on disk before a write is confirmed; always a majority for `strong` and `register`
    #[arg(long)]
    w: Option<u8>,
    /// Time to live of values, such as 30d; `none` for ever. Not for `strong` and `register`
    #[arg(long)]
    ttl: Option<String>,
    /// losable, normal or critical
    #[arg(long)]
    class: Option<String>,
    /// Make a field of a `map` bucket strong: exact, but only where a majority is. Repeat it for more; it cannot change later
    #[arg(long = "field", value_name = "NAME=strong", value_parser = field)]
    fields: Vec<(String, String)>,
}

fn field(given: &str) -> Result<(String, String), &'static str> {
    let parts = given.rsplit_once('=').filter(|(_, how)| ["strong", "merged"].contains(how));
    parts.map(|(name, how)| (name.to_owned(), how.to_owned())).ok_or("write it as balance=strong")
}

impl DefinitionArguments {
    fn document(&self) -> Value {
        let mut document = Map::new();
        let fields = [
            ("kind", self.kind.clone().map(Value::from)),
            ("n", self.n.map(Value::from)),
            ("r", self.r.map(Value::from)),
            ("w", self.w.map(Value::from)),
            ("ttl", self.ttl.clone().map(|ttl| if ttl == "none" { Value::Null } else { ttl.into() })),
            ("class", self.class.clone().map(Value::from)),
            ("fields", (!self.fields.is_empty()).then(|| self.fields.iter().cloned().collect())),
        ];
        for (name, value) in fields {
            if let Some(value) = value {
                document.insert(name.to_owned(), value);
            }
        }
        document.into()
    }
}

fn path(name: &str) -> String {
    format!("/v1/buckets/{}", escape(name.as_bytes()))
}

/// Runs `ringfort bucket`.
pub async fn bucket(client: &Client, command: &BucketCommand, as_json: bool) -> Done {
    match command {
        BucketCommand::Create(arguments) => {
            let made = client.tell(Method::PUT, &path(&arguments.name), &arguments.document()).await?;
            show(&[made], as_json);
        }
        BucketCommand::Set(arguments) => {
            client.ask(Method::GET, &path(&arguments.name)).await?;
            let changed = client.tell(Method::PUT, &path(&arguments.name), &arguments.document()).await?;
            show(&[changed], as_json);
        }
        BucketCommand::Show { name } => show(&[client.ask(Method::GET, &path(name)).await?], as_json),
        BucketCommand::Ls => {
            let all = client.ask(Method::GET, "/v1/buckets").await?;
            show(all.get("buckets").and_then(Value::as_array).map_or(&[], Vec::as_slice), as_json);
        }
        BucketCommand::Rm { name } => {
            client.ask(Method::DELETE, &path(name)).await?;
            output::note(format_args!("bucket {name} and all its data are removed"));
        }
    }
    Ok(())
}

fn show(buckets: &[Value], as_json: bool) {
    if as_json {
        output::json(&buckets.to_vec().into());
        return;
    }
    let columns = ["name", "kind", "n", "r", "w", "ttl", "class"];
    let cell = |bucket: &Value, column: &str| match bucket.get(column) {
        Some(Value::String(text)) if column == "ttl" => shortened(text),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Null) | None => "-".to_owned(),
        Some(other) => other.to_string(),
    };
    let mut rows = vec![columns.map(str::to_uppercase).to_vec()];
    rows.extend(buckets.iter().map(|bucket| columns.map(|column| cell(bucket, column)).to_vec()));
    output::table(&rows);
    for bucket in buckets {
        let strong: Vec<&str> =
            bucket["fields"].as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
        if !strong.is_empty() {
            output::line(format_args!("strong fields of {}: {}", cell(bucket, "name"), strong.join(", ")));
        }
    }
}

/// A lifetime in the largest unit that says it whole, as it can be typed again.
fn shortened(ttl: &str) -> String {
    units::parse_duration_ms(ttl).map_or_else(|_| ttl.to_owned(), units::short_duration)
}

#[cfg(test)]
mod tests {
    use super::shortened;

    #[test]
    fn a_lifetime_is_shown_as_somebody_would_type_it() {
        let of =
            [("2592000000ms", "30d"), ("90000000ms", "25h"), ("90000ms", "90s"), ("1500ms", "1500ms"), ("0ms", "0ms")];
        for (ttl, shown) in of.into_iter().chain([("none", "none")]) {
            assert_eq!(shortened(ttl), shown);
        }
    }
}
