//! Fills a node with data to back up, and reads it back after a restore.

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::{Reply, call};

pub async fn ask(client: &Client, method: &str, path: &str, body: impl Into<Vec<u8>>) -> Reply {
    call(client, method, path, &[], body.into()).await
}

/// Everything that a backup has to bring back.
pub async fn fill(owner: &Client) {
    for (path, body) in [
        ("/v1/buckets/s", json!({ "kind": "siblings", "ttl": "30d" })),
        ("/v1/buckets/l", json!({ "n": 1 })),
        ("/v1/buckets/empty", json!({})),
        (
            "/v1/users/ann",
            json!({ "password": "correct horse battery", "scopes": ["data:read"] }),
        ),
    ] {
        assert_eq!(
            ask(owner, "PUT", path, body.to_string()).await.status,
            201,
            "{path}"
        );
    }
    for value in ["1", "2"] {
        assert_eq!(
            call(
                owner,
                "PUT",
                "/v1/kv/s/both",
                &[("ringfort-context", "none")],
                value
            )
            .await
            .status,
            200
        );
    }
    assert_eq!(
        call(
            owner,
            "PUT",
            "/v1/kv/l/%FF",
            &[("content-encoding", "br")],
            vec![0, 255]
        )
        .await
        .status,
        200
    );
    assert_eq!(
        ask(
            owner,
            "POST",
            "/v1/buckets/l/import?format=csv",
            "id,x\n1,one\n2,two\n"
        )
        .await
        .status,
        200
    );
}

/// The values of a bucket, without when they end.
pub async fn values(owner: &Client, bucket: &str) -> Vec<Value> {
    let export = ask(owner, "GET", &format!("/v1/buckets/{bucket}/export"), "").await;
    let mut lines: Vec<Value> = export
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    for line in &mut lines {
        let values = line["siblings"].as_array_mut().into_iter().flatten();
        values.for_each(|value| drop(value.as_object_mut().unwrap().remove("expires")));
        if let Some(siblings) = line["siblings"].as_array_mut() {
            siblings.sort_by_key(Value::to_string);
        }
    }
    lines
}

/// Waits until the backups have everything that was written so far, and returns a time that
/// restores it.
pub async fn saved_moment(client: &Client) -> String {
    let now = ringfort::base::time::rfc3339(ringfort::base::time::WallTime::now().as_millis() + 50);
    super::eventually("an increment", async || {
        let listed = ask(client, "GET", "/v1/restore-points", "").await.json();
        let mut spans = listed["spans"]
            .as_array()?
            .iter()
            .filter(|span| span["of_this_cluster"] == true);
        spans.find_map(|span| {
            span["until"]
                .as_str()
                .filter(|until| *until > now.as_str())
                .map(str::to_owned)
        })
    })
    .await
}
