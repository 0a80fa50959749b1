//! Reads a node's server-sent events.

use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use serde_json::Value;

use crate::client::{Answer, Client};
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_net::client::full_body;

/// Bytes of one line: above a value of 64 KiB in which every byte is escaped.
const LINE_BYTES_MAX: usize = 512 * 1024;

#[derive(Debug)]
pub struct Event {
    /// Empty for an event without a name.
    pub name: String,
    pub data: Value,
}

pub struct EventStream {
    answer: Answer,
    unread: Bytes,
    line: Vec<u8>,
    name: String,
    /// Of the event that is being read.
    id: String,
    /// Of the last whole event; a new stream goes on behind it.
    pub last_id: String,
}

impl EventStream {
    pub async fn open(client: &Client, path: &str, last_id: &str) -> Result<Self, Failure> {
        let header = [("last-event-id", last_id)];
        let answer = client
            .send(
                Method::GET,
                path,
                if last_id.is_empty() { &[] } else { &header },
                full_body(""),
            )
            .await?;
        if answer.head.status != StatusCode::OK {
            let message = format!("the node answered {}", answer.head.status);
            return answer
                .bytes()
                .await
                .and(Err(Failure::new(Exit::Internal, message)));
        }
        let id = last_id.to_owned();
        let last_id = last_id.to_owned();
        Ok(Self {
            answer,
            unread: Bytes::new(),
            line: Vec::new(),
            name: String::new(),
            id,
            last_id,
        })
    }

    /// The next event with JSON data; none at the end.
    ///
    /// # Errors
    /// The connection broke, or this is no stream of events.
    pub async fn next(&mut self) -> Result<Option<Event>, Failure> {
        while let Some(line) = self.line().await? {
            if let Some(id) = line.strip_prefix("id: ") {
                id.clone_into(&mut self.id);
            } else if let Some(name) = line.strip_prefix("event: ") {
                name.clone_into(&mut self.name);
            } else if let Some(data) = line.strip_prefix("data: ") {
                let unreadable = |error| {
                    Failure::new(
                        Exit::BadData,
                        format!("the node sent an event that is no JSON: {error}"),
                    )
                };
                let data = serde_json::from_str(data).map_err(unreadable)?;
                self.last_id.clone_from(&self.id);
                return Ok(Some(Event {
                    name: std::mem::take(&mut self.name),
                    data,
                }));
            } else if line.is_empty() {
                self.last_id.clone_from(&self.id);
            }
        }
        Ok(None)
    }

    async fn line(&mut self) -> Result<Option<String>, Failure> {
        loop {
            let end = self.unread.iter().position(|byte| *byte == b'\n');
            self.line.extend_from_slice(
                &self
                    .unread
                    .split_to(end.map_or(self.unread.len(), |end| end + 1)),
            );
            if self.line.pop_if(|byte| *byte == b'\n').is_some() {
                return Ok(Some(
                    String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned(),
                ));
            }
            if self.line.len() > LINE_BYTES_MAX {
                return Err(Failure::new(
                    Exit::BadData,
                    "the node's answer is no stream of events",
                ));
            }
            let Some(piece) = self.answer.piece().await? else {
                return Ok(None);
            };
            self.unread = piece;
        }
    }

    /// Asks again until the node, which may be away for a restart, answers.
    ///
    /// # Errors
    /// The node refuses for good.
    pub async fn reopen(&mut self, client: &Client, path: &str) -> Result<(), Failure> {
        loop {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            match Self::open(client, path, &self.last_id).await {
                Err(failure)
                    if matches!(failure.exit, Exit::Unavailable | Exit::TryAgain | Exit::Io) => {}
                opened => return opened.map(|stream| *self = stream),
            }
        }
    }
}
