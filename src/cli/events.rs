//! `ringfort events` prints the cluster events that the connected node has recorded.

use clap::Args;

use crate::client::Client;
use crate::event_stream::EventStream;
use crate::output;
use crate::output::{CommandResult, parse_response};
use crate::table::format_field;
use ringfort_diagnostics::timeline::events::EventView;

/// `ringfort events`.
#[derive(Args, Debug)]
pub struct EventsArguments {
    /// Keep printing new events, and reconnect if the connection breaks
    #[arg(long)]
    follow: bool,
}

/// Runs `ringfort events`.
///
/// # Errors
/// Fails if a request fails. With `--follow`, a broken connection is not an error: the command
/// reconnects.
pub async fn events(client: &Client, arguments: &EventsArguments, as_json: bool) -> CommandResult {
    let path = if arguments.follow {
        "/v1/events"
    } else {
        "/v1/events?follow=false"
    };
    let mut stream = EventStream::open(client, path, "").await?;

    loop {
        match stream.next().await {
            Ok(Some(event)) if as_json => output::line(event.data),
            Ok(Some(event)) if event.name == "missed" => {
                output::note(format_field(event.data.get("text")))
            }
            Ok(Some(event)) => {
                let EventView { at, kind, text, .. } = parse_response(&event.data)?;
                output::line(format_args!("{at}  {kind:<16}  {text}"));
            }
            result if !arguments.follow => return result.map(drop),
            Ok(None) | Err(_) => stream.reopen(client, path).await?,
        }
    }
}
