//! Creates sinks, writes to their buckets and consumes their events.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::cluster::Cluster;
use crate::support::faults::{Roamer, suffer};
use crate::support::receiver::Receiver;
use crate::support::{self, Ended, Node, call, eventually};

/// A lone node with the bucket `orders`, and a receiver beside it.
pub struct Shop {
    pub node: Node,
    pub client: Client,
    pub receiver: Receiver,
    pub dir: tempfile::TempDir,
}

impl Shop {
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    pub async fn start_with(environment: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start_with(&dir.path().join("d"), &[], environment).await;
        assert_eq!(
            ask(
                &node.owner(),
                "PUT",
                "buckets/orders",
                json!({ "kind": "lww" })
            )
            .await
            .status,
            201
        );
        Self {
            client: node.owner(),
            node,
            receiver: Receiver::start().await,
            dir,
        }
    }

    /// Makes the sink `erp`, which posts to the receiver, and waits for its first copy.
    pub async fn push(&self, more: Value) -> Value {
        create(&self.client, "erp", &self.receiver.url, more).await
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = support::command(self.dir.path(), &line.split(' ').collect::<Vec<_>>());
        command.env("RINGFORT_DATA", &self.node.data);
        command
    }

    #[track_caller]
    pub fn run(&self, line: &str, code: i32) -> Ended {
        let ended = support::ended(self.command(line));
        assert_eq!(ended.code, code, "{line}: {ended:?}");
        ended
    }

    pub async fn alarm(&self, code: &str) -> Option<String> {
        let status = self.node.status().await;
        status["alarms"]
            .as_array()
            .unwrap()
            .iter()
            .find(|alarm| alarm["code"] == code)
            .map(Value::to_string)
    }
}

/// Makes a sink of `orders` and waits until its first copy is in the log.
pub async fn create(client: &Client, name: &str, to: &str, more: Value) -> Value {
    let mut document = json!({ "buckets": ["orders"], "to": to });
    document
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    let made = ask(client, "PUT", &format!("sinks/{name}"), document).await;
    assert_eq!(made.status, 201, "{made:?}");
    until(client, name, "the first copy", |sink| {
        sink["copying"] == json!([])
    })
    .await;
    made.json()
}

pub async fn until(
    client: &Client,
    name: &str,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Value {
    eventually(what, async || {
        Some(get(client, &format!("sinks/{name}")).await).filter(&holds)
    })
    .await
}

pub async fn settled(client: &Client, name: &str) -> Value {
    until(client, name, "an empty backlog", |sink| {
        sink["state"] == "idle" && sink["silent"] == json!([])
    })
    .await
}

pub async fn put(client: &Client, key: &str, value: Value) {
    let json = [("content-type", "application/json")];
    let stored = call(
        client,
        "PUT",
        &format!("/v1/kv/orders/{key}"),
        &json,
        value.to_string(),
    )
    .await;
    assert_eq!(stored.status, 200, "{stored:?}");
}

/// Writes `k0`, `k1` … with their number as the value.
pub async fn put_many(client: &Client, keys: std::ops::Range<u64>) {
    let ops: Vec<Value> = keys
        .map(|n| json!({ "op": "put", "bucket": "orders", "key": format!("k{n}"), "value": n }))
        .collect();
    let answers = ask(client, "POST", "batch", json!({ "ops": ops }))
        .await
        .json();
    assert!(
        answers["results"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["status"] == 200),
        "{answers}"
    );
}

pub async fn post(client: &Client, path: &str, document: Value) -> Value {
    let answer = ask(client, "POST", &format!("sinks/{path}"), document).await;
    assert!(answer.status < 300, "{path}: {answer:?}");
    if answer.body.is_empty() {
        Value::Null
    } else {
        answer.json()
    }
}

/// The next batch that has events.
pub async fn next(client: &Client, name: &str, query: &str) -> Value {
    let path = format!("{name}/next?wait=5s{query}");
    eventually("a batch", async || {
        Some(post(client, &path, Value::Null).await).filter(|it| it["batch"].is_string())
    })
    .await
}

pub fn id(event: &Value) -> &str {
    event["id"].as_str().unwrap()
}

/// Changes, delivered, waiting, parked, dropped and the sum, over all hours.
pub async fn totals(client: &Client, name: &str) -> [u64; 6] {
    let balance = get(client, &format!("sinks/{name}/balance")).await;
    let hours = balance["hours"]
        .as_array()
        .unwrap_or_else(|| panic!("{balance}"));
    let number = |value: &Value| {
        value
            .as_u64()
            .unwrap_or_else(|| value.as_str().unwrap().parse().unwrap())
    };
    [
        "changes",
        "delivered",
        "waiting",
        "parked",
        "dropped",
        "sum",
    ]
    .map(|field| hours.iter().map(|it| number(&it[field])).sum())
}

/// The sum as the manual defines it.
pub fn sum(events: &[Value]) -> u64 {
    let hash = |event| ring::digest::digest(&ring::digest::SHA256, id(event).as_bytes());
    events
        .iter()
        .map(|event| {
            u64::from(u32::from_be_bytes(
                hash(event).as_ref()[..4].try_into().unwrap(),
            ))
        })
        .sum()
}

/// Refuses the next event of a pull sink, and returns its id.
pub async fn park_one(client: &Client, name: &str) -> String {
    let batch = next(client, name, "&limit=1").await;
    let id = id(&batch["events"][0]).to_owned();
    let refused = json!([{ "id": id, "why": "<b>no such item</b>" }]);
    post(
        client,
        &format!("{name}/done"),
        json!({ "batch": batch["batch"], "refused": refused }),
    )
    .await;
    id
}

/// The events in the finished files of a directory.
pub fn files(directory: &Path) -> Vec<Value> {
    let paths = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let finished = paths.filter(|path| path.extension().is_some_and(|it| it == "ndjson"));
    let text: String = finished
        .map(|path| std::fs::read_to_string(path).unwrap())
        .collect();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Each write has a number of its own as its value.
#[derive(Default)]
pub struct Writes {
    pub acked: BTreeSet<u64>,
    pub refused: BTreeSet<u64>,
    pub unknown: BTreeSet<u64>,
    pub faults: usize,
}

/// Every fourth write goes to one of five busy keys, and every fifth needs its key to be absent.
pub async fn write_under_faults(cluster: &mut Cluster, count: usize, writers: u64) -> Writes {
    let nodes = [0, 1, 2].map(|node| cluster.client(node));
    let writes = RefCell::new(Writes::default());
    let is_over = || writes.borrow().acked.len() >= count;
    let write = async |writer: u64| {
        let mut roamer = Roamer::new(&nodes, writer);
        for nth in (0..).take_while(|_| !is_over()) {
            let value = nth * writers + writer;
            let path = format!(
                "/v1/kv/orders/k{}",
                value % if nth % 4 == 0 { 5 } else { 10_000 }
            );
            let headers = [("content-type", "application/json"), ("if-none-match", "*")];
            match roamer
                .send(
                    "PUT",
                    &path,
                    &headers[..1 + usize::from(nth % 5 == 0)],
                    &json!(value),
                )
                .await
                .0
            {
                200 => writes.borrow_mut().acked.insert(value),
                412 | 503 => writes.borrow_mut().refused.insert(value),
                504 => writes.borrow_mut().unknown.insert(value),
                status => panic!("{path}: {status}"),
            };
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (_, faults) = tokio::join!(join_all((0..writers).map(write)), suffer(cluster, is_over));
    Writes {
        faults,
        ..writes.into_inner()
    }
}

pub async fn exported(cluster: &Cluster) -> Option<BTreeMap<String, Value>> {
    let export = support::send(
        &cluster.client(0),
        hyper::Method::GET,
        "/v1/buckets/orders/export",
        &[],
        "",
    )
    .await;
    let lines = String::from_utf8(export.bytes().await.ok()?).unwrap();
    let rows = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    Some(
        rows.filter_map(|row| Some((row["key"].as_str()?.to_owned(), row["value"].clone())))
            .collect(),
    )
}
