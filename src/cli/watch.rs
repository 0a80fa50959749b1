//! `ringfort watch`: prints each change of a bucket.

use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use crate::client::{Client, Target, escape};
use crate::event_stream::{Event, EventStream};
use crate::output;
use crate::output::CommandResult;
use ringfort_features::watch::event::ChangeEvent;

/// The connection is considered lost after this long without an event. The server sends heartbeats
/// (`beat` events), and this timeout is three heartbeat intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The arguments of `ringfort watch`.
#[derive(Args, Debug)]
pub struct WatchArguments {
    /// The bucket
    bucket: String,
    /// Only keys with this prefix
    #[arg(long, default_value = "")]
    prefix: String,
    /// Also print each value of up to 64 KiB
    #[arg(long)]
    values: bool,
}

/// Runs `ringfort watch` until its output is closed.
///
/// # Errors
/// Fails if the first connection fails, the bucket is removed, or the token is no longer valid.
pub async fn watch(mut client: Client, arguments: &WatchArguments, as_json: bool) -> CommandResult {
    let WatchArguments {
        bucket,
        prefix,
        values,
    } = arguments;
    let path = format!(
        "/v1/changes/{}?prefix={}&values={values}",
        escape(bucket.as_bytes()),
        escape(prefix.as_bytes())
    );

    let mut stream = EventStream::open(&client, &path, "").await?;
    loop {
        let Ok(Ok(Some(event))) = tokio::time::timeout(IDLE_TIMEOUT, stream.next()).await else {
            output::note("the connection to the machine is lost; trying again");
            stream.reopen(&client, &path).await?;
            continue;
        };

        match event.name.as_str() {
            "beat" => {}
            "end" => match reconnect_to_other_node(&client, &event.data, &path).await {
                Some(new_connection) => (client, stream) = new_connection,
                None => stream.reopen(&client, &path).await?,
            },
            _ if output::write_raw(format_event(&event, as_json).as_bytes()).is_err() => {
                return Ok(());
            }
            _ => {}
        }
    }
}

/// Opens a stream on another machine. A server that closes a stream first sends an `end` event,
/// which lists the machines to try. `end_event` is that event's data.
async fn reconnect_to_other_node(
    client: &Client,
    end_event: &Value,
    path: &str,
) -> Option<(Client, EventStream)> {
    // A client that uses the local Unix socket has no access token, so every other machine would
    // refuse its requests.
    if matches!(client.target(), Target::Socket(_)) {
        return None;
    }

    let urls = end_event.get("nodes")?.as_array()?;
    for other_client in urls
        .iter()
        .filter_map(|url| Target::parse(url.as_str()?).ok())
        .map(|target| client.with_target(target))
    {
        if let Ok(stream) = EventStream::open(&other_client, path, "").await {
            return Some((other_client, stream));
        }
    }
    None
}

fn format_event(Event { name, data }: &Event, as_json: bool) -> String {
    if as_json && let Some(mut json_fields) = data.as_object().cloned() {
        json_fields.insert("event".to_owned(), name.as_str().into());
        return format!("{}\n", Value::Object(json_fields));
    }

    let change = match ChangeEvent::deserialize(data) {
        Ok(change) if name == "change" => change,
        Ok(_) | Err(_) => return format!("{name}\n"),
    };

    let verb = if change.deleted { "deleted" } else { "changed" };
    // Keys and text values are quoted as JSON, so that each event stays on one line.
    let [quoted_key, quoted_value] = [
        change.key.or(change.key_b64.as_deref()),
        change.text.or(change.value_b64.as_deref()),
    ]
    .map(|key_or_value| key_or_value.map(|text| Value::from(text).to_string()));
    let json_value_text = change.content_type.map(|_| {
        change
            .value
            .map_or("null".to_owned(), |json| json.to_string())
    });

    let fields = quoted_key
        .into_iter()
        .chain(quoted_value.or(json_value_text));
    fields.fold(verb.to_owned(), |line, field| format!("{line} {field}")) + "\n"
}
