//! `ringfort events`: what happened in the cluster, as one node saw it.

use clap::Args;

use crate::client::Client;
use crate::event_stream::EventStream;
use crate::output;
use crate::output::{Done, read};
use crate::table::shown;
use ringfort_diagnostics::timeline::events::EventView;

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
/// Fails if a request fails. With `--follow`, a broken connection is reopened instead.
pub async fn events(client: &Client, arguments: &EventsArguments, as_json: bool) -> Done {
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
                output::note(shown(event.data.get("text")))
            }
            Ok(Some(event)) => {
                let EventView { at, kind, text, .. } = read(&event.data)?;
                output::line(format_args!("{at}  {kind:<16}  {text}"));
            }
            ended if !arguments.follow => return ended.map(drop),
            Ok(None) | Err(_) => stream.reopen(client, path).await?,
        }
    }
}
