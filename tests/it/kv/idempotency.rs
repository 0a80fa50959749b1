//! A device that writes one key again and again, each time with a new `Idempotency-Key`.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::{call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_key_forgets_old_idempotency_keys_and_still_knows_recent_ones() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "w": 3 })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let put = async |node: usize, number: usize| {
        let text = number.to_string();
        call(&clients[node % 3], "PUT", "/v1/kv/b/k", &[("idempotency-key", &text)], text.clone()).await.status
    };
    for number in 0..64 {
        assert_eq!(put(number, number).await, 200, "write {number}");
    }
    for number in 64..70 {
        eventually("an old key to give way", async || (put(number, number).await == 200).then_some(())).await;
    }
    for node in 0..3 {
        assert_eq!(put(node, 10).await, 200, "a write that has been replaced");
        assert_eq!(put(node, 69).await, 200);
    }
    assert_eq!(call(&clients[0], "GET", "/v1/kv/b/k", &[], "").await.text(), "69", "a retry writes nothing");
}
