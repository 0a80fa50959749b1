//! A link makes progress over a line that carries no full batch, and past keys that cannot be read.

use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::line::{Line, State};
use crate::support::node::start_nodes;
use crate::support::site::{arrives, create, invite, link, reaches, write};
use crate::support::{Node, call, eventually};

const ROWS: usize = 200;

async fn import(site: &Client, prefix: &str) {
    let row = |key| {
        format!(
            "{}\n",
            json!({ "key": format!("{prefix}{key}"), "value": "x".repeat(1000) })
        )
    };
    let rows: String = (0..ROWS).map(row).collect();
    assert_eq!(
        call(
            site,
            "POST",
            "/v1/buckets/orders/import?format=ndjson",
            &[],
            rows
        )
        .await
        .status,
        200
    );
}

#[tokio::test]
async fn batches_shrink_until_they_fit_the_line_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let line = Line::to(&[nodes[0].url().await]).await;
    line.set(State::Narrow);
    create(&office, "orders", "lww").await;
    let text = invite(
        &office,
        json!({ "buckets": ["orders"], "addresses": line.urls }),
    )
    .await;
    assert_eq!(link(&plant, &text, false).await.status, 201);
    line.set(State::Cut);
    import(&office, "office").await;
    import(&plant, "plant").await;
    line.set(State::Narrow);
    for site in [&office, &plant] {
        reaches(site, "idle").await;
    }
    for site in [&office, &plant] {
        let keys = async || {
            get(site, "kv/orders?limit=1000").await["keys"]
                .as_array()
                .unwrap()
                .len()
        };
        eventually("all keys", async || {
            (keys().await == 2 * ROWS).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_key_that_never_fits_the_line_holds_up_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let line = Line::to(&[nodes[0].url().await]).await;
    line.set(State::Narrow);
    create(&office, "orders", "lww").await;
    let text = invite(
        &office,
        json!({ "buckets": ["orders"], "addresses": line.urls }),
    )
    .await;
    assert_eq!(link(&plant, &text, false).await.status, 201);
    write(&plant, "orders", "large", json!("x".repeat(1_000_000))).await;
    // So many that some share the partition of the large one.
    let rows: String = (0..1000)
        .map(|key| format!("{}\n", json!({ "key": key.to_string(), "value": 1 })))
        .collect();
    assert_eq!(
        call(
            &plant,
            "POST",
            "/v1/buckets/orders/import?format=ndjson",
            &[],
            rows
        )
        .await
        .status,
        200
    );
    let waiting = async || {
        get(&plant, "site").await["link"]["outgoing"]["waiting"]
            .as_u64()
            .unwrap()
    };
    let keys = async || {
        ask(&office, "GET", "buckets/orders/export", Value::Null)
            .await
            .text()
            .lines()
            .count()
    };
    eventually("most keys", async || (keys().await > 900).then_some(())).await;
    eventually("all other keys", async || {
        (waiting().await == 1).then_some(())
    })
    .await;
}

/// A record of a map with w = 1 is read from all its owners, so it cannot be read while one is
/// down.
async fn other_buckets_pass_an_unreadable_map(is_cluster_the_caller: bool) {
    let mut cluster = Cluster::start(3).await;
    let lone = Cluster::start(1).await;
    let sender = cluster.client(0);
    let receiver = lone.client(0);
    three_vote(&sender).await;
    create(&sender, "orders", "lww").await;
    assert_eq!(
        ask(
            &sender,
            "PUT",
            "buckets/weak",
            json!({ "kind": "map", "r": 1, "w": 1 })
        )
        .await
        .status,
        201
    );
    let (inviter, caller) = if is_cluster_the_caller {
        (&lone, &sender)
    } else {
        (&cluster, &receiver)
    };
    let terms = json!({ "buckets": ["orders", "weak"], "addresses": inviter.urls()[..1] });
    assert_eq!(
        link(caller, &invite(&inviter.client(0), terms).await, false)
            .await
            .status,
        201
    );
    reaches(&sender, "idle").await;

    cluster.signal(2, Signal::KILL);
    for key in 0..10 {
        write(&sender, "weak", &key.to_string(), json!({ "n": key })).await;
        write(&sender, "orders", &key.to_string(), json!(key)).await;
    }
    for key in 0..10 {
        arrives(&receiver, &format!("orders/{key}"), &json!(key)).await;
    }
    assert_eq!(
        ask(&receiver, "GET", "kv/weak/0", Value::Null).await.status,
        404
    );
    cluster.start_again(2);
    for key in 0..10 {
        arrives(&receiver, &format!("weak/{key}"), &json!({ "n": key })).await;
    }
}

#[tokio::test]
async fn a_calling_site_sends_the_keys_that_it_can_read() {
    other_buckets_pass_an_unreadable_map(true).await;
}

#[tokio::test]
async fn a_called_site_sends_the_keys_that_it_can_read() {
    other_buckets_pass_an_unreadable_map(false).await;
}
