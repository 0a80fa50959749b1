//! Records that both sites change merge on both, and reach a sink as they have merged.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::maps::{drain, patch};
use crate::support::site::{create, invite, link, reaches};
use crate::support::{Node, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_of_both_sites_add_up() {
    let dir = tempfile::tempdir().unwrap();
    let words = [
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
    ];
    let nodes = [
        Node::start_saying(&dir.path().join("a"), &[], &words).await,
        Node::start_saying(&dir.path().join("b"), &[], &words).await,
    ];
    let [office, plant] = nodes.each_ref().map(Node::owner);
    for (site, name) in [(&office, "office"), (&plant, "plant")] {
        create(site, "visitors", "map").await;
        patch(
            site,
            "visitors/ann",
            json!({ "n": { "add": 10 }, "seen": { "put": [name] } }),
        )
        .await;
        patch(
            site,
            &format!("visitors/{name}"),
            json!({ "n": { "add": 1 } }),
        )
        .await;
    }
    assert_eq!(
        ask(
            &plant,
            "PUT",
            "sinks/erp",
            json!({ "buckets": ["visitors"], "to": "pull" })
        )
        .await
        .status,
        201
    );
    let line = invite(
        &office,
        json!({ "buckets": ["visitors"], "addresses": [nodes[0].url().await] }),
    )
    .await;
    assert_eq!(link(&plant, &line, true).await.status, 201);
    for site in [&office, &plant].into_iter().cycle().take(20) {
        patch(site, "visitors/ann", json!({ "n": { "add": 1 } })).await;
    }
    assert_eq!(
        ask(&office, "DELETE", "kv/visitors/office", Value::Null)
            .await
            .status,
        200
    );

    let ann = json!({ "n": 40, "seen": ["office", "plant"] });
    let mut table = BTreeMap::new();
    let all = json!({ "ann": ann, "plant": { "n": 1 } });
    eventually("the sink", async || {
        (drain(&plant, "erp", &mut table).await == all).then_some(())
    })
    .await;
    reaches(&plant, "idle").await;
    eventually("equal sites", async || {
        (ask(&plant, "POST", "site/compare", Value::Null)
            .await
            .json()["equal"]
            == true)
            .then_some(())
    })
    .await;
    assert_eq!(get(&office, "kv/visitors/ann").await, ann);
}
