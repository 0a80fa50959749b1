//! JSON requests below `/v1` that are retried while the cluster has no leader.

use ringfort::cli::client::Client;
use serde_json::Value;

use crate::support::{Reply, call, eventually};

/// Repeats a request while the cluster has no leader.
pub async fn ask(client: &Client, method: &str, path: &str, document: Value) -> Reply {
    let body = if document.is_null() {
        String::new()
    } else {
        document.to_string()
    };
    let path = format!("/v1/{path}");
    eventually(&path, async || {
        Some(call(client, method, &path, &[], body.clone()).await).filter(|it| it.status != 503)
    })
    .await
}

pub async fn get(client: &Client, path: &str) -> Value {
    ask(client, "GET", path, Value::Null).await.json()
}

/// Waits until the loss of any one of three nodes leaves a majority.
pub async fn three_vote(client: &Client) {
    eventually("three voters that are up", async || {
        let members = get(client, "members").await;
        let voters = members["members"]
            .as_array()?
            .iter()
            .filter(|it| it["voter"] == true && it["state"] == "up");
        (voters.count() == 3).then_some(())
    })
    .await;
}
