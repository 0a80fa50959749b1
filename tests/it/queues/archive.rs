//! Dead jobs beyond the limit of their group stay in the queue's archive.

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::cluster::Cluster;
use crate::support::queues::{put, report, take};
use crate::support::timing::until;

const JOBS: usize = 40;

/// Returns the ids, once the oldest jobs have left the row of their group.
async fn bury(client: &Client, group: &str) -> Vec<Value> {
    let mut ids = Vec::new();
    for number in 0..JOBS {
        ids.push(
            put(
                client,
                &format!("group={group}&tries=1"),
                number.to_string(),
            )
            .await,
        );
        report(
            client,
            "fail",
            &take(client, &format!("group={group}")).await,
            json!({}),
        )
        .await;
    }

    let path = format!("queue/q/jobs?group={group}");
    until("the eviction", async || {
        get(client, &path).await["jobs"].as_array().unwrap().len() == 32
    })
    .await;
    ids
}

async fn order(client: &Client, verb: &str, selection: Value) -> Value {
    ask(client, "POST", &format!("queue/q/dead/{verb}"), selection)
        .await
        .json()["jobs"]
        .clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archived_jobs_keep_their_ids_and_their_order_and_outlast_a_wrong_clock() {
    let cluster = Cluster::start(1).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let client = cluster.client(0);
    let ids = bury(&client, "a").await;
    bury(&client, "a/b").await;

    cluster.cut("clock=31536000");
    until("the jump", async || {
        get(&client, "alarms")
            .await
            .to_string()
            .contains("clock_skew")
    })
    .await;
    until("the count", async || {
        get(&client, "queue/q").await["dead"] == 2 * JOBS
    })
    .await;
    until("the alarm", async || {
        get(&client, "alarms")
            .await
            .to_string()
            .contains(r#""code":"jobs_dead""#)
    })
    .await;
    let listed = get(&client, "queue/q/dead").await.to_string();
    assert!(ids.iter().all(|id| listed.contains(&id.to_string())));

    assert_eq!(order(&client, "drop", json!({ "id": ids[0] })).await, 1);
    assert_eq!(order(&client, "retry", json!({ "id": ids[1] })).await, 1);
    assert_eq!(
        order(&client, "retry", json!({ "group": "a" })).await,
        JOBS - 2
    );
    let group = get(&client, "queue/q/jobs?group=a").await;
    assert!(
        group["jobs"]
            .as_array()
            .unwrap()
            .iter()
            .map(|job| &job["id"])
            .eq(&ids[1..]),
        "{group}"
    );

    assert_eq!(order(&client, "drop", json!({ "all": true })).await, JOBS);
    assert_eq!(get(&client, "queue/q/dead").await["jobs"], json!([]));
}
