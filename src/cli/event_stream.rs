//! Reads a node's server-sent events.

use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use serde_json::Value;

use crate::client::{Client, NodeResponse};
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_net::client::full_body;

/// The maximum length of one line. A stored value of 64 KiB fits in a line, even if JSON escapes
/// every byte.
const LINE_BYTES_MAX: usize = 512 * 1024;

#[derive(Debug)]
pub struct Event {
    /// The event's name, or the empty string for an unnamed event.
    pub name: String,
    pub data: Value,
}

pub struct EventStream {
    response: NodeResponse,
    unparsed_bytes: Bytes,
    /// The part of the current line that has been read so far.
    partial_line: Vec<u8>,
    event_name: String,
    /// The id of the event that is being read.
    pending_event_id: String,
    /// The id of the last complete event. A reopened stream continues after it.
    pub last_event_id: String,
}

impl EventStream {
    pub async fn open(client: &Client, path: &str, last_event_id: &str) -> Result<Self, Failure> {
        let resume_headers = [("last-event-id", last_event_id)];
        let response = client
            .send(
                Method::GET,
                path,
                if last_event_id.is_empty() {
                    &[]
                } else {
                    &resume_headers
                },
                full_body(""),
            )
            .await?;

        if response.head.status != StatusCode::OK {
            let message = format!("the node answered {}", response.head.status);
            return response
                .bytes()
                .await
                .and(Err(Failure::new(Exit::Internal, message)));
        }

        let pending_event_id = last_event_id.to_owned();
        let last_event_id = last_event_id.to_owned();
        Ok(Self {
            response,
            unparsed_bytes: Bytes::new(),
            partial_line: Vec::new(),
            event_name: String::new(),
            pending_event_id,
            last_event_id,
        })
    }

    /// Returns the next event that has data, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection breaks, if a line is too long, or if an event's data is not JSON.
    pub async fn next(&mut self) -> Result<Option<Event>, Failure> {
        while let Some(line) = self.read_line().await? {
            if let Some(id) = line.strip_prefix("id: ") {
                id.clone_into(&mut self.pending_event_id);
            } else if let Some(name) = line.strip_prefix("event: ") {
                name.clone_into(&mut self.event_name);
            } else if let Some(data) = line.strip_prefix("data: ") {
                let to_failure = |error| {
                    Failure::bad_data(format!("the node sent an event that is no JSON: {error}"))
                };
                let data = serde_json::from_str(data).map_err(to_failure)?;
                self.last_event_id.clone_from(&self.pending_event_id);
                return Ok(Some(Event {
                    name: std::mem::take(&mut self.event_name),
                    data,
                }));
            } else if line.is_empty() {
                self.last_event_id.clone_from(&self.pending_event_id);
            }
        }
        Ok(None)
    }

    async fn read_line(&mut self) -> Result<Option<String>, Failure> {
        loop {
            let newline_index = self.unparsed_bytes.iter().position(|byte| *byte == b'\n');
            self.partial_line.extend_from_slice(
                &self
                    .unparsed_bytes
                    .split_to(newline_index.map_or(self.unparsed_bytes.len(), |index| index + 1)),
            );

            if self.partial_line.pop_if(|byte| *byte == b'\n').is_some() {
                return Ok(Some(
                    String::from_utf8_lossy(&std::mem::take(&mut self.partial_line)).into_owned(),
                ));
            }
            if self.partial_line.len() > LINE_BYTES_MAX {
                return Err(Failure::bad_data(
                    "the node's answer is no stream of events",
                ));
            }

            let Some(chunk) = self.response.read_chunk().await? else {
                return Ok(None);
            };
            self.unparsed_bytes = chunk;
        }
    }

    /// Reconnects, and resumes after the last complete event. Retries once a second, because the
    /// node may be restarting.
    ///
    /// # Errors
    /// Fails if the node refuses the request with an error that a retry cannot fix.
    pub async fn reopen(&mut self, client: &Client, path: &str) -> Result<(), Failure> {
        loop {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            match Self::open(client, path, &self.last_event_id).await {
                Err(failure)
                    if matches!(failure.exit, Exit::Unavailable | Exit::TryAgain | Exit::Io) => {}
                result => return result.map(|stream| *self = stream),
            }
        }
    }
}
