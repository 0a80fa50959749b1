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

/// Three beats.
const SILENCE: Duration = Duration::from_secs(15);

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
/// There is no way to the node at the beginning, the bucket is gone, or the token has ended.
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
        let Ok(Ok(Some(event))) = tokio::time::timeout(SILENCE, stream.next()).await else {
            output::note("the connection to the machine is lost; trying again");
            stream.reopen(&client, &path).await?;
            continue;
        };
        match event.name.as_str() {
            "beat" => {}
            "end" => match elsewhere(&client, &event.data, &path).await {
                Some(moved) => (client, stream) = moved,
                None => stream.reopen(&client, &path).await?,
            },
            _ if output::raw(line(&event, as_json).as_bytes()).is_err() => return Ok(()),
            _ => {}
        }
    }
}

/// A stream at one of the machines that an `end` names.
async fn elsewhere(client: &Client, end: &Value, path: &str) -> Option<(Client, EventStream)> {
    // The control socket needs no token, and no other machine would accept that.
    let urls = end
        .get("nodes")?
        .as_array()
        .filter(|_| !matches!(client.target(), Target::Socket(_)))?;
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
    if let Some(mut members) = data.as_object().filter(|_| as_json).cloned() {
        members.insert("event".to_owned(), name.as_str().into());
        return format!("{}\n", Value::Object(members));
    }
    let Some(change) = ChangeEvent::deserialize(data)
        .ok()
        .filter(|_| name == "change")
    else {
        return format!("{name}\n");
    };
    let word = if change.deleted { "deleted" } else { "changed" };
    // Keys and texts stand in quotes, so that one event is one line whatever they contain.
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
    shown.fold(word.to_owned(), |line, member| format!("{line} {member}")) + "\n"
}
