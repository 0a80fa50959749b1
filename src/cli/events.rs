//! `ringfort events`: what happened in the cluster, as one node saw it.

use clap::Args;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::cell;
use crate::event_stream::EventStream;
use crate::output;
use crate::output::Done;

/// `ringfort events`.
#[derive(Args, Debug)]
pub struct EventsArguments {
    /// Wait for new events and print them; if the connection breaks, it is made again
    #[arg(long)]
    follow: bool,
}

/// Runs `ringfort events`.
///
/// # Errors
/// Of the node or the way to it; with `--follow` only where there is no way at the beginning.
pub async fn events(client: &Client, arguments: &EventsArguments, as_json: bool) -> Done {
    let path = if arguments.follow { "/v1/events" } else { "/v1/events?follow=false" };
    let mut stream = EventStream::open(client, path, "").await?;
    loop {
        match stream.next().await {
            Ok(Some(event)) => show(&event.data, as_json),
            ended if !arguments.follow => return ended.map(drop),
            Ok(None) | Err(_) => stream.reopen(client, path).await?,
        }
    }
}

fn show(event: &Value, as_json: bool) {
    let text = |at: &str| cell(event, at);
    if as_json {
        output::line(event);
    } else if event.get("id").is_none() {
        output::note(text("/text"));
    } else {
        output::line(format_args!("{}  {:<16}  {}", text("/at"), text("/kind"), text("/text")));
    }
}
