//! `ringfort watch`: prints each change of a bucket.

use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use crate::client::{Client, Target, escape};
use crate::event_stream::{Event, EventStream};
use crate::output;
use crate::output::Done;
use ringfort_features::watch::event::ChangeEvent;

/// A stream counts as lost after three missed heartbeats.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// `ringfort watch`.
#[derive(Args, Debug)]
pub struct WatchArguments {
    /// The bucket
    bucket: String,
    /// Only keys that begin so
    #[arg(long, default_value = "")]
    prefix: String,
    /// Print each value of up to 64 KiB too
    #[arg(long)]
    values: bool,
}

/// Runs `ringfort watch` until its output is closed.
///
/// # Errors
/// Fails if the first connection fails, the bucket is removed, or the token is no longer valid.
pub async fn watch(mut client: Client, arguments: &WatchArguments, as_json: bool) -> Done {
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
                Some(moved) => (client, stream) = moved,
                None => stream.reopen(&client, &path).await?,
            },
            _ if output::raw(line(&event, as_json).as_bytes()).is_err() => return Ok(()),
            _ => {}
        }
    }
}

/// Opens a stream at one of the machines that an `end` event names.
async fn reconnect_to_other_node(
    client: &Client,
    end: &Value,
    path: &str,
) -> Option<(Client, EventStream)> {
    // A client of the control socket has no token, so no other machine would accept it.
    if matches!(client.target(), Target::Socket(_)) {
        return None;
    }

    let urls = end.get("nodes")?.as_array()?;
    for other in urls
        .iter()
        .filter_map(|url| Target::parse(url.as_str()?).ok())
        .map(|target| client.at(target))
    {
        if let Ok(stream) = EventStream::open(&other, path, "").await {
            return Some((other, stream));
        }
    }
    None
}

fn line(Event { name, data }: &Event, as_json: bool) -> String {
    if as_json && let Some(mut members) = data.as_object().cloned() {
        members.insert("event".to_owned(), name.as_str().into());
        return format!("{}\n", Value::Object(members));
    }

    let change = match ChangeEvent::deserialize(data) {
        Ok(change) if name == "change" => change,
        Ok(_) | Err(_) => return format!("{name}\n"),
    };

    let verb = if change.deleted { "deleted" } else { "changed" };
    // Keys and texts are quoted, so that an event is one line whatever they contain.
    let [key, text] = [
        change.key.or(change.key_b64.as_deref()),
        change.text.or(change.value_b64.as_deref()),
    ]
    .map(|text| text.map(|text| Value::from(text).to_string()));
    let json = change.content_type.map(|_| {
        change
            .value
            .map_or("null".to_owned(), |json| json.to_string())
    });

    let shown = key.into_iter().chain(text.or(json));
    shown.fold(verb.to_owned(), |line, member| format!("{line} {member}")) + "\n"
}
