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

/// Waits until a lone node has run an internal task `times` more, to show what it does not do.
pub async fn until_task_has_run(client: &Client, name: &str, times: u64) {
    let mut first = None;
    eventually(name, async || {
        let inside = get(client, "members/1/inside").await;
        let task = inside["tasks"]
            .as_array()?
            .iter()
            .find(|it| it["name"] == name)?;
        let polls = task["polls"].as_u64()?;
        let has_run = polls >= *first.get_or_insert(polls) + times;
        (has_run && task["state"] != "active").then_some(())
    })
    .await;
}
