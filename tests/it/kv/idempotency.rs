//! Retries with an `Idempotency-Key`.

use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::cluster::Cluster;
use crate::support::{Node, call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_key_forgets_old_idempotency_keys_and_still_knows_recent_ones() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "w": 3 })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let put = async |node: usize, number: usize| {
        let text = number.to_string();
        call(
            &clients[node % 3],
            "PUT",
            "/v1/kv/b/k",
            &[("idempotency-key", &text)],
            text.clone(),
        )
        .await
        .status
    };
    for number in 0..64 {
        assert_eq!(put(number, number).await, 200, "write {number}");
    }
    for number in 64..70 {
        eventually("an old key to give way", async || {
            (put(number, number).await == 200).then_some(())
        })
        .await;
    }
    for node in 0..3 {
        assert_eq!(put(node, 10).await, 200, "a write that has been replaced");
        assert_eq!(put(node, 69).await, 200);
    }
    assert_eq!(
        call(&clients[0], "GET", "/v1/kv/b/k", &[], "").await.text(),
        "69",
        "a retry writes nothing"
    );
}

#[tokio::test]
async fn a_retried_batch_counts_once_and_replaces_no_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let owner = node.owner();
    for kind in ["lww", "strong"] {
        ask(
            &owner,
            "PUT",
            &format!("buckets/{kind}"),
            json!({ "kind": kind }),
        )
        .await;
        let put = |key, value| json!({ "op": "put", "bucket": kind, "key": key, "value": value });
        let batch = json!({ "ops": [put("a", 1), put("b", 2), put("b", 3)] }).to_string();
        let send = async || {
            let sent = call(
                &owner,
                "POST",
                "/v1/batch",
                &[("idempotency-key", "1")],
                batch.clone(),
            )
            .await
            .json();
            assert!(
                sent["results"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|result| result["status"] == 200),
                "{sent}"
            );
        };

        send().await;
        ask(&owner, "PUT", &format!("kv/{kind}/a"), json!("later")).await;
        send().await;
        assert_eq!(
            get(&owner, &format!("kv/{kind}/a")).await,
            "later",
            "{kind}"
        );
    }
}
