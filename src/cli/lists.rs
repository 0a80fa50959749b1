//! `ringfort kv ls` lists the keys of a bucket, and `ringfort kv find` searches them through a
//! secondary index. Both fetch the results page by page.

use clap::Args;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_observe::logline::text::escape_single_line;
use serde_json::value::RawValue;

use crate::client::{Client, escape, with_query, with_segments};
use crate::output::{self, CommandResult, Failure};
use ringfort_api::batch::EncodedValue;
use ringfort_api::lists::{ListPage, ListRow};

#[derive(Args, Debug)]
pub struct ListArguments {
    /// The bucket
    bucket: String,
    /// Only keys with this prefix
    #[arg(long, default_value = "")]
    prefix: String,
    /// Start at this key, or with `kv find` at this indexed value (inclusive)
    #[arg(long, allow_negative_numbers = true)]
    from: Option<String>,
    /// Stop before this key, or with `kv find` before this indexed value
    #[arg(long, allow_negative_numbers = true)]
    before: Option<String>,
    /// List in descending order
    #[arg(long)]
    reverse: bool,
    /// Also print each value, after its key and a tab
    #[arg(long)]
    values: bool,
    /// Maximum number of keys to print
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
}

#[derive(Args, Debug)]
pub struct FindArguments {
    #[command(flatten)]
    list: ListArguments,
    /// The name of the index
    index: String,
    /// Only keys whose indexed field has this value; the same as --equals
    #[arg(conflicts_with = "equals", allow_negative_numbers = true)]
    value: Option<String>,
    /// Only keys whose indexed field has this value
    #[arg(long, allow_negative_numbers = true)]
    equals: Option<String>,
    /// Only keys whose indexed field starts with this text
    #[arg(long)]
    starts: Option<String>,
}

fn print_row(row: &RawValue, with_value: bool, as_json: bool) {
    let to_single_line = |json: &RawValue| json.get().replace(['\n', '\r', '\t'], " ");
    let key = if as_json {
        None
    } else {
        serde_json::from_str(row.get())
            .ok()
            .and_then(|row: ListRow| row.key)
    };
    let value = serde_json::from_str(row.get())
        .ok()
        .and_then(|encoded_value: EncodedValue| {
            encoded_value
                .value
                .as_deref()
                .map(to_single_line)
                .or(encoded_value.text)
        });

    match (key, value) {
        (Some(key), _) if !with_value => output::line(escape_single_line(&key)),
        (Some(key), Some(value)) => output::line(format_args!(
            "{}\t{}",
            escape_single_line(&key),
            escape_single_line(&value)
        )),
        _ => output::line(to_single_line(row)),
    }
}

async fn print_keys(
    client: &Client,
    arguments: &ListArguments,
    extra_parameters: &[(&str, Option<&str>)],
    as_json: bool,
) -> CommandResult {
    let ListArguments {
        bucket,
        prefix,
        from,
        before,
        reverse,
        values,
        limit,
    } = arguments;

    let true_if_set = |is_on: &bool| is_on.then_some("true");
    let query = [
        ("prefix", Some(prefix.as_str())),
        ("from", from.as_deref()),
        ("before", before.as_deref()),
        ("reverse", true_if_set(reverse)),
        ("values", true_if_set(values)),
    ];
    let query = [query.as_slice(), extra_parameters].concat();
    let path = with_query(&with_segments("/v1/kv", &[bucket]), &query);

    let mut cursor_query = String::new();
    let mut remaining_key_count = limit.unwrap_or(usize::MAX);
    while remaining_key_count > 0 {
        let path = format!(
            "{path}&limit={}{cursor_query}",
            remaining_key_count.min(LIST_PAGE_MAX)
        );
        let bytes = client.get_bytes(&path).await?;
        let page: ListPage<&RawValue> = serde_json::from_slice(&bytes)
            .map_err(|error| Failure::io("the list", &error.into()))?;

        for row in &page.keys {
            print_row(row, *values, as_json);
        }

        remaining_key_count = remaining_key_count.saturating_sub(page.keys.len());
        cursor_query = match (page.next, page.next_b64) {
            (Some(cursor), _) => format!("&after={}", escape(cursor.as_bytes())),
            (None, Some(cursor_b64)) => format!("&after_b64={}", escape(cursor_b64.as_bytes())),
            (None, None) => break,
        };
    }
    Ok(())
}

pub async fn ls(client: &Client, arguments: &ListArguments, as_json: bool) -> CommandResult {
    print_keys(client, arguments, &[], as_json).await
}

pub async fn find(client: &Client, arguments: &FindArguments, as_json: bool) -> CommandResult {
    let equals = arguments.equals.as_deref().or(arguments.value.as_deref());
    let extra_parameters = [
        ("index", Some(arguments.index.as_str())),
        ("equals", equals),
        ("starts", arguments.starts.as_deref()),
    ];
    print_keys(client, &arguments.list, &extra_parameters, as_json).await
}
