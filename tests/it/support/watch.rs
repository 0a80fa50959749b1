//! Opens watches and reads their events.

use std::time::Duration;

use ringfort::cli::client::Client;
use ringfort::cli::event_stream::{Event, EventStream};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::manual::code_blocks;
use crate::support::{Node, call};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The next event that is no beat.
pub async fn next(stream: &mut EventStream) -> Event {
    let skip_beats = async {
        loop {
            let event = stream.next().await.unwrap().expect("an open stream");
            if event.name != "beat" {
                return event;
            }
        }
    };
    timeout(TIMEOUT, skip_beats).await.expect("an event")
}

pub async fn change(stream: &mut EventStream) -> Value {
    let event = next(stream).await;
    assert_eq!(event.name, "change", "{event:?}");
    event.data
}

/// A stream behind its first reset.
pub async fn watch(client: &Client, what: &str) -> EventStream {
    let mut stream = EventStream::open(client, &format!("/v1/changes/{what}"), "")
        .await
        .unwrap();
    assert_eq!(next(&mut stream).await.name, "reset");
    stream
}

pub async fn done(client: &Client, method: &str, path: &str, body: impl ToString) -> Value {
    let reply = call(client, method, path, &[], body.to_string()).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
    serde_json::from_slice(&reply.body).unwrap_or_default()
}

pub async fn lone_node() -> (tempfile::TempDir, Node, Client) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let admin = node.client("admin", &["admin"]).await;
    done(&admin, "PUT", "/v1/buckets/b", json!({ "kind": "lww" })).await;
    (dir, node, admin)
}

pub const MANUAL: &str = include_str!("../../../docs/guides/watch.md");

pub fn example(language: &str) -> &'static str {
    code_blocks(MANUAL, language)[0]
}
