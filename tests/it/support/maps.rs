//! Creates and patches map buckets.

use std::collections::BTreeMap;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::{Reply, call};

pub async fn create(client: &Client, bucket: &str, mut more: Value) {
    more["kind"] = "map".into();
    let made = ask(client, "PUT", &format!("buckets/{bucket}"), more).await;
    assert_eq!(made.status, 201, "{made:?}");
}

pub async fn send(client: &Client, key: &str, headers: &[(&str, &str)], patch: Value) -> Reply {
    call(
        client,
        "PATCH",
        &format!("/v1/kv/{key}"),
        headers,
        patch.to_string(),
    )
    .await
}

pub async fn patch(client: &Client, key: &str, patch: Value) {
    let reply = send(client, key, &[], patch).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

/// The bucket `visitors` with the strong field `balance`, and the record `ann`.
pub async fn furnish(client: &Client) {
    create(
        client,
        "visitors",
        json!({ "fields": { "balance": "strong" } }),
    )
    .await;
    let ann = json!({ "visits": { "add": 3 }, "tags": { "put": ["vip", "new"] }, "name": { "set": "<b>Ann</b>" }, "address": { "city": { "set": "Bonn" } } });
    patch(client, "visitors/ann", ann).await;
    patch(client, "visitors/ann", json!({ "balance": { "add": 12 } })).await;
}

/// Confirms all events of a pull sink, and keeps the one with the highest version of each key.
pub async fn drain(client: &Client, sink: &str, table: &mut BTreeMap<String, Value>) -> Value {
    let batch = ask(
        client,
        "POST",
        &format!("sinks/{sink}/next?wait=200ms&lease=2s"),
        Value::Null,
    )
    .await
    .json();
    for event in batch["events"].as_array().into_iter().flatten() {
        let known = table
            .entry(event["subject"].as_str().unwrap().to_owned())
            .or_default();
        if known["version"].as_str() < event["version"].as_str() {
            *known = event.clone();
        }
    }
    if batch["batch"].is_string() {
        ask(
            client,
            "POST",
            &format!("sinks/{sink}/done"),
            json!({ "batch": batch["batch"] }),
        )
        .await;
    }
    table
        .iter()
        .filter(|(_, event)| event["type"] == "ringfort.put")
        .map(|(key, event)| (key, event["data"].clone()))
        .collect()
}
