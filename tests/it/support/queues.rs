//! Puts, takes and completes jobs.

use ringfort::cli::client::Client;
use serde_json::Value;

use crate::support::api::{ask, get};
use crate::support::{call, eventually};

pub const MANUAL: &str = include_str!("../../../docs/guides/queues.md");

pub async fn put(client: &Client, query: &str, job: impl Into<hyper::body::Bytes>) -> Value {
    let put = call(client, "POST", &format!("/v1/queue/q?{query}"), &[], job).await;
    assert_eq!(put.status, 200, "{put:?}");
    put.json()["id"].clone()
}

/// The first job, or null.
pub async fn take(client: &Client, query: &str) -> Value {
    let taken = ask(
        client,
        "POST",
        &format!("queue/q/take?{query}"),
        Value::Null,
    )
    .await;
    assert_eq!(taken.status, 200, "{taken:?}");
    taken.json()["jobs"][0].clone()
}

pub async fn report(client: &Client, verb: &str, job: &Value, mut more: Value) -> u16 {
    more["receipt"] = job["receipt"].clone();
    ask(client, "POST", &format!("queue/q/{verb}"), more)
        .await
        .status
}

pub async fn until_alarm(client: &Client, code: &str, is_raised: bool) {
    let look = async || {
        (get(client, "status").await["alarms"]
            .to_string()
            .contains(code)
            == is_raised)
            .then_some(())
    };
    eventually(code, look).await;
}

/// Waits until all jobs are done. None may die.
pub async fn until_drained(client: &Client) {
    eventually("an empty queue", async || {
        let counts = get(client, "queue/q").await;
        assert_eq!(counts["dead"], 0, "{}", get(client, "queue/q/dead").await);
        ["ready", "running", "delayed"]
            .iter()
            .all(|state| counts[state] == 0)
            .then_some(())
    })
    .await;
}
