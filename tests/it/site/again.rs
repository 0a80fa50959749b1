//! Links of buckets that have a past: removed and linked again, emptied, copied by hand, or with a
//! TTL.

use ringfort::cli::client::Client;
use ringfort::proto::site::TTL_FORBIDDEN_REASON;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::http::assert_refused;
use crate::support::maps::patch;
use crate::support::node::start_nodes;
use crate::support::site::{arrives, create, link_buckets, reaches, write};
use crate::support::{Node, call};

const KEYS: usize = 20;

async fn unlink(sites: [&Client; 2]) {
    for site in sites {
        assert_eq!(
            ask(site, "DELETE", "site?accept_loss=true", Value::Null)
                .await
                .status,
            204
        );
    }
}

async fn remove(site: &Client, bucket: &str) {
    assert_eq!(
        ask(site, "DELETE", &format!("buckets/{bucket}"), Value::Null)
            .await
            .status,
        204
    );
}

#[tokio::test]
async fn a_bucket_that_is_removed_and_linked_again_keeps_new_writes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let buckets = ["map", "siblings"];
    let write_all = async |round: u64| {
        for (key, bucket) in (0..KEYS).flat_map(|key| buckets.map(|bucket| (key, bucket))) {
            write(&office, bucket, &key.to_string(), json!({ "round": round })).await;
        }
    };
    for kind in buckets {
        create(&office, kind, kind).await;
    }
    for round in 0..3 {
        write_all(round).await;
    }
    assert_eq!(
        link_buckets(&office, &plant, &buckets, false).await.status,
        201
    );
    let all_have = async |site: &Client, round: u64| {
        for (key, bucket) in (0..KEYS).flat_map(|key| buckets.map(|bucket| (key, bucket))) {
            arrives(site, &format!("{bucket}/{key}"), &json!({ "round": round })).await;
        }
    };
    all_have(&plant, 2).await;
    unlink([&office, &plant]).await;
    for bucket in buckets {
        remove(&office, bucket).await;
    }
    assert_eq!(
        link_buckets(&office, &plant, &buckets, false).await.status,
        201
    );
    all_have(&office, 2).await;
    write_all(3).await;
    all_have(&plant, 3).await;
    all_have(&office, 3).await;
}

#[tokio::test]
async fn a_bucket_with_only_deleted_keys_is_not_linked_to_one_with_values() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    for site in [&office, &plant] {
        create(site, "prices", "lww").await;
        write(site, "prices", "k", json!(1)).await;
    }
    // The key keeps the tombstone for ten minutes.
    assert_eq!(
        call(
            &plant,
            "DELETE",
            "/v1/kv/prices/k",
            &[("idempotency-key", "a")],
            ""
        )
        .await
        .status,
        200
    );
    for merge in [false, true] {
        assert_refused(
            &link_buckets(&office, &plant, &["prices"], merge).await,
            409,
            "bucket rm prices` on this site",
        );
        assert_refused(
            &link_buckets(&plant, &office, &["prices"], merge).await,
            409,
            "on the other site",
        );
    }
    remove(&plant, "prices").await;
    assert_eq!(
        link_buckets(&office, &plant, &["prices"], false)
            .await
            .status,
        201
    );
    arrives(&plant, "prices/k", &json!(1)).await;
    assert_eq!(get(&office, "kv/prices/k").await, 1);
}

#[tokio::test]
async fn a_copied_counter_is_not_merged_with_its_original() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    for site in [&office, &plant] {
        create(site, "visitors", "map").await;
    }
    patch(&office, "visitors/ann", json!({ "visits": { "add": 100 } })).await;
    let export = ask(&office, "GET", "buckets/visitors/export", Value::Null)
        .await
        .body;
    assert_eq!(
        call(
            &plant,
            "POST",
            "/v1/buckets/visitors/import?format=ndjson",
            &[],
            export
        )
        .await
        .status,
        200
    );
    for merge in [false, true] {
        assert_refused(
            &link_buckets(&office, &plant, &["visitors"], merge).await,
            409,
            "count twice",
        );
    }
    for site in [&office, &plant] {
        assert_eq!(get(site, "kv/visitors/ann").await, json!({ "visits": 100 }));
    }
}

#[tokio::test]
async fn a_linked_map_has_no_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let with_ttl = json!({ "kind": "map", "ttl": "1h" });
    let add = json!({ "n": { "add": 1 } });
    assert_eq!(
        ask(&office, "PUT", "buckets/tries", with_ttl.clone())
            .await
            .status,
        201
    );
    assert_refused(
        &link_buckets(&office, &plant, &["tries"], false).await,
        409,
        TTL_FORBIDDEN_REASON,
    );
    create(&office, "visits", "map").await;
    patch(&office, "visits/ann?ttl=1h", add.clone()).await;
    assert_refused(
        &link_buckets(&office, &plant, &["visits"], false).await,
        409,
        "records that expire",
    );

    write(&office, "visits", "ann", Value::Null).await;
    assert_eq!(
        link_buckets(&office, &plant, &["visits"], false)
            .await
            .status,
        201
    );
    for site in [&office, &plant] {
        assert_refused(
            &ask(site, "PATCH", "kv/visits/bob?ttl=1h", add.clone()).await,
            422,
            TTL_FORBIDDEN_REASON,
        );
        assert_refused(
            &ask(site, "PUT", "buckets/visits", with_ttl.clone()).await,
            409,
            TTL_FORBIDDEN_REASON,
        );
    }
    reaches(&plant, "idle").await;
    unlink([&office, &plant]).await;
    patch(&office, "visits/bob?ttl=1h", add).await;
}

#[tokio::test]
async fn a_retry_through_the_other_site_counts_once() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    // The map then has another number on each site.
    create(&plant, "local", "lww").await;
    create(&office, "visitors", "map").await;
    assert_eq!(
        link_buckets(&office, &plant, &["visitors"], false)
            .await
            .status,
        201
    );
    for node in &nodes {
        let device = node.client("gate", &["device:read", "device:write"]).await;
        let add = json!({ "visits": { "add": 1 } }).to_string();
        assert_eq!(
            call(
                &device,
                "PATCH",
                "/v1/kv/visitors/ann",
                &[("idempotency-key", "a")],
                add
            )
            .await
            .status,
            200
        );
        arrives(&plant, "visitors/ann", &json!({ "visits": 1 })).await;
    }
}
