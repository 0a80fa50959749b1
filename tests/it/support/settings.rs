//! Changes and reads the cluster's settings.

use serde_json::{Value, json};

use crate::support::Node;
use crate::support::api::ask;
use crate::support::members::get;

pub async fn set(node: &Node, key: &str, value: impl Into<Value>) -> Value {
    let reply = ask(
        &node.owner(),
        "PUT",
        &format!("settings/{key}"),
        json!({ "value": value.into() }),
    )
    .await;
    assert_eq!(reply.status, 200, "{key}: {reply:?}");
    reply.json()
}

pub async fn in_force(node: &Node, key: &str) -> String {
    let config = get(node, "/v1/config").await;
    config["config"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["key"] == key)
        .unwrap()["value"]
        .as_str()
        .unwrap()
        .to_owned()
}
