//! `ringfort bucket`: creates, lists, changes and removes buckets.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, escape, parse_flag_value};
use crate::output::{CommandResult, Failure};
use crate::table::print_tuple_table;
use crate::{output, prompt};
use ringfort_api::bucket::{BucketView, Buckets, PutBucketRequest};
use ringfort_base::units;
use ringfort_proto::control::replace;
use ringfort_proto::kv::bucket::Kind;

/// `ringfort bucket`.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Create a bucket, or set the given options of an existing one
    Create(BucketArguments),
    /// List all buckets
    #[command(visible_alias = "list")]
    Ls,
    /// Show one bucket
    Show {
        /// The bucket's name
        name: String,
    },
    /// Change a bucket
    Set(BucketArguments),
    /// Remove a bucket and all its data. At a terminal, asks for confirmation unless the bucket is
    /// empty
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket's name
        name: String,
    },
}

/// A bucket's name and the options to set.
#[derive(Args, Debug)]
pub struct BucketArguments {
    /// The bucket's name
    name: String,
    /// The bucket's type, which decides how concurrent writes to a key are resolved. `lww` keeps
    /// the last write. `siblings` keeps all concurrent writes. `strong` orders them, so that
    /// compare-and-set works. `map` merges the fields of JSON objects. `register` assigns each
    /// unique id, such as a user name, to at most one owner at a time. `file` holds files of up to
    /// 1 GiB. `queue` distributes jobs to workers
    #[arg(long)]
    kind: Option<String>,
    /// How many machines store a replica of each value
    #[arg(long)]
    n: Option<u8>,
    /// How many replicas must answer a read; always a majority for `strong`, `register`, `file` and
    /// `queue`
    #[arg(long)]
    r: Option<u8>,
    /// How many replicas must have a write on disk before the write is acknowledged; always a
    /// majority for `strong`, `register`, `file` and `queue`
    #[arg(long)]
    w: Option<u8>,
    /// Time to live of values, such as 30d; `none` means that values never expire. Not available
    /// for `strong`, `register`, `file` and `queue`
    #[arg(long)]
    ttl: Option<String>,
    /// How important the data is: losable, normal or critical; only a label
    #[arg(long)]
    class: Option<String>,
    /// Make a field of a `map` bucket strongly consistent; reading or writing it then needs a
    /// majority of replicas. Repeat for more fields. Fixed once the bucket is created
    #[arg(long = "field", value_name = "NAME=strong", value_parser = parse_field)]
    fields: Vec<(String, String)>,
    /// With `prefix`, keys are stored together if they share the text before the first `/`. Listing
    /// such keys, for example one device's readings, is then fast. Fixed once the bucket is created
    /// [default: key]
    #[arg(long, value_name = "key|prefix")]
    partition_by: Option<String>,
}

fn parse_field(text: &str) -> Result<(String, String), &'static str> {
    let parts = text
        .rsplit_once('=')
        .filter(|(_, consistency)| ["strong", "merged"].contains(consistency));
    parts
        .map(|(name, consistency)| (name.to_owned(), consistency.to_owned()))
        .ok_or("write it as balance=strong")
}

impl BucketArguments {
    fn to_request(&self) -> Result<PutBucketRequest, Failure> {
        let fields: BTreeMap<_, _> = self.fields.iter().cloned().collect();
        Ok(PutBucketRequest {
            kind: self.kind.clone(),
            n: self.n,
            r: self.r,
            w: self.w,
            ttl: self.ttl.clone().map(|ttl| (ttl != "none").then_some(ttl)),
            class: parse_flag_value("--class", &self.class)?,
            partition_by: parse_flag_value("--partition-by", &self.partition_by)?,
            fields: parse_flag_value("--field", (!fields.is_empty()).then_some(fields))?,
        })
    }
}

pub(crate) fn url_path(name: &str) -> String {
    format!("/v1/buckets/{}", escape(name.as_bytes()))
}

pub async fn bucket(client: &Client, command: &BucketCommand, as_json: bool) -> CommandResult {
    let buckets = match command {
        BucketCommand::Create(arguments) => {
            let warning = format!(
                "bucket `{}` already existed; it keeps its data and takes the given options",
                arguments.name
            );
            vec![
                client
                    .create_or_replace(
                        &url_path(&arguments.name),
                        &arguments.to_request()?,
                        warning,
                    )
                    .await?,
            ]
        }
        BucketCommand::Set(arguments) => {
            // Check that the bucket exists. `put_existing` relies on `If-Match`, but a node of
            // release 0.5.0 ignores that header and would create a missing bucket.
            let path = url_path(&arguments.name);
            client.request(Method::GET, &path).await?;

            vec![client.put_existing(&path, &arguments.to_request()?).await?]
        }
        BucketCommand::Show { name } => vec![client.request(Method::GET, &url_path(name)).await?],
        BucketCommand::Ls => client.get::<Buckets<Value>>("/v1/buckets").await?.buckets,
        BucketCommand::Rm { name } => {
            if prompt::is_interactive() && may_have_values(client, name).await? {
                prompt::confirm(
                    &format!("This deletes bucket `{name}` with all its values."),
                    name,
                )?;
            }

            client.delete(&url_path(name)).await?;
            if replace::is_staging_bucket(name) {
                output::note(
                    "the restore is given up, and the bucket that it was to replace keeps its content",
                );
            } else {
                output::note(format_args!("bucket {name} and all its data are removed"));
            }
            return Ok(());
        }
    };

    output::print_response(&buckets.into(), as_json, print_buckets)
}

/// Whether removing the bucket might delete values. Returns false only if the bucket is known to be
/// empty, does not exist, or is the target of an unfinished restore.
async fn may_have_values(client: &Client, name: &str) -> Result<bool, Failure> {
    let kind = match client.get::<BucketView>(&url_path(name)).await {
        Err(failure) if failure.has_code("no_such_bucket") => return Ok(false),
        Err(failure) if failure.has_code("restoring") => return Ok(false),
        bucket => bucket?.kind,
    };

    let (route, list_field) = if kind == Kind::File {
        ("files", "files")
    } else {
        ("kv", "keys")
    };
    let page = client
        .request(
            Method::GET,
            &format!("/v1/{route}/{}?limit=1", escape(name.as_bytes())),
        )
        .await;

    let is_empty = |page: Value| {
        page.get(list_field)
            .and_then(Value::as_array)
            .is_some_and(Vec::is_empty)
            && page.get("next") == Some(&Value::Null)
    };
    Ok(!page.is_ok_and(is_empty))
}

fn print_buckets(buckets: Vec<BucketView>) {
    print_tuple_table(
        buckets.iter().collect(),
        &["NAME", "KIND", "N", "R", "W", "TTL"],
        |bucket| {
            (
                &bucket.name,
                bucket.kind.name(),
                bucket.n,
                bucket.r,
                bucket.w,
                bucket.ttl.as_deref().map(format_ttl),
            )
        },
    );

    for bucket in buckets
        .iter()
        .filter(|bucket| !bucket.partition_by.is_key())
    {
        output::line(format_args!("{} is partitioned by prefix", bucket.name));
    }
    for bucket in buckets
        .into_iter()
        .filter(|bucket| !bucket.fields.is_empty())
    {
        let strong_fields: Vec<String> = bucket.fields.into_keys().collect();
        output::line(format_args!(
            "strong fields of {}: {}",
            bucket.name,
            strong_fields.join(", ")
        ));
    }
}

/// Formats a TTL in the largest unit that divides it, such as `30d`. The result is exact, so it can
/// be passed to `--ttl` again.
fn format_ttl(ttl: &str) -> String {
    units::parse_duration_ms(ttl).map_or_else(|_| ttl.to_owned(), units::exact_duration)
}

#[cfg(test)]
mod tests {
    use super::format_ttl;

    #[test]
    fn a_ttl_is_shown_in_the_largest_unit_that_divides_it() {
        let cases = [
            ("2592000000ms", "30d"),
            ("90000000ms", "25h"),
            ("90000ms", "90s"),
            ("1500ms", "1500ms"),
            ("0ms", "0ms"),
        ];
        for (ttl, expected) in cases.into_iter().chain([("none", "none")]) {
            assert_eq!(format_ttl(ttl), expected);
        }
    }
}
