//! Links two clusters and waits for their replication.

use std::time::{Duration, Instant};

use ringfort::cli::client::Client;
use ringfort::proto::site::exchange::{self, Call, ChangedKey, Frame};
use ringfort::proto::site::invite::{self, SiteInviteCode};
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::metrics::metric;
use crate::support::node::start_nodes;
use crate::support::{self, Reply, TIMEOUT, call, eventually};

pub async fn invite(site: &Client, document: Value) -> String {
    let made = ask(site, "POST", "site/invite", document).await;
    assert_eq!(made.status, 201, "{made:?}");
    made.json()["line"].as_str().unwrap().to_owned()
}

pub async fn link(site: &Client, line: &str, merge: bool) -> Reply {
    let (buckets, direction, code) = invite::split_link_command(line).unwrap();
    ask(
        site,
        "POST",
        "site/link",
        json!({ "invite": code, "buckets": buckets, "direction": direction, "merge": merge }),
    )
    .await
}

pub async fn create(site: &Client, bucket: &str, kind: &str) {
    assert_eq!(
        ask(
            site,
            "PUT",
            &format!("buckets/{bucket}"),
            json!({ "kind": kind })
        )
        .await
        .status,
        201
    );
}

/// The office invites, and the plant calls.
pub async fn link_buckets(office: &Client, plant: &Client, buckets: &[&str], merge: bool) -> Reply {
    link(
        plant,
        &invite(office, json!({ "buckets": buckets })).await,
        merge,
    )
    .await
}

pub async fn arrives(site: &Client, key: &str, value: &Value) {
    let path = format!("kv/{key}");
    let has_it = async || {
        let read = ask(site, "GET", &path, Value::Null).await;
        (read.status == 200 && read.json() == *value).then_some(())
    };
    eventually(&format!("{key} is {value}"), has_it).await;
}

/// Null deletes the key.
pub async fn write(site: &Client, bucket: &str, key: &str, value: Value) {
    let method = if value.is_null() { "DELETE" } else { "PUT" };
    let path = format!("kv/{bucket}/{key}");
    eventually(&path, async || {
        (ask(site, method, &path, value.clone()).await.status < 300).then_some(())
    })
    .await;
}

pub async fn has_alarm(site: &Client, code: &str) -> bool {
    get(site, "status").await["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .any(|alarm| alarm["code"] == code)
}

/// Waits for a state of the link, for as long as its backlog keeps changing.
pub async fn reaches(site: &Client, state: &str) {
    let mut backlog = Value::Null;
    let mut moved = Instant::now();
    loop {
        let link = get(site, "site").await["link"].take();
        if link["state"] == state {
            return;
        }
        let now = json!([link["outgoing"]["waiting"], link["incoming"]["waiting"]]);
        if now != backlog {
            (backlog, moved) = (now, Instant::now());
        }
        assert!(moved.elapsed() < TIMEOUT, "not {state}: {link}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The test plays the calling site, whose secret opens only the linked buckets.
pub async fn a_late_parcel_is_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let [node] = start_nodes(&dir, ["office"]).await;
    let office = node.owner();
    let url = node.url().await;
    for bucket in ["orders", "private"] {
        create(&office, bucket, "lww").await;
        write(&office, bucket, "k", json!(1)).await;
    }
    let line = invite(&office, json!({ "buckets": ["orders"] })).await;
    let first = SiteInviteCode::parse(invite::split_link_command(&line).unwrap().2)
        .unwrap()
        .dial_config
        .secret;
    let say =
        async |secret: &str, cluster, body: Call| send_call(&url, secret, cluster, body).await;
    let reply = async |body| {
        Frame::<exchange::Reply>::decode(&say("lasting", 2, body).await.body)
            .unwrap()
            .body
    };
    let read = |bucket: &str| {
        let key = ringfort::base::codec::Blob("k".into());
        Call::Read(vec![ChangedKey {
            bucket: bucket.to_owned(),
            key,
            dots: Vec::new(),
        }])
    };
    assert_eq!(say(first.reveal(), 2, read("orders")).await.status, 403);
    let accept = Call::AcceptInvite {
        secret_hash: invite::hash_secret("lasting"),
        caller_buckets: Default::default(),
        is_caller_unlinked: true,
    };
    assert_eq!(say(first.reveal(), 2, accept).await.status, 200);
    assert_eq!(say(first.reveal(), 2, Call::GetOffer).await.status, 401);
    assert_eq!(say("lasting", 3, read("orders")).await.status, 409);
    assert_eq!(say("lasting", 2, read("private")).await.status, 403);
    assert_only_frames_are_accepted(&url, "lasting").await;
    reply(Call::Status(exchange::SiteStatusReport {
        skew_ms: 60_000,
        ..Default::default()
    }))
    .await;
    eventually("the alarm", async || {
        has_alarm(&office, "site_clock_skew").await.then_some(())
    })
    .await;

    let exchange::Reply::Delivered { floors, .. } = reply(Call::Deliver(None)).await else {
        panic!()
    };
    let exchange::Reply::Objects {
        object_batch: parcel,
        ..
    } = reply(read("orders")).await
    else {
        panic!()
    };
    write(&office, "orders", "k", Value::Null).await;
    let mut done = None;
    eventually("the purge", async || {
        let exchange::Reply::Objects {
            batch_id: batch, ..
        } = reply(Call::Fetch {
            acked_batch: done.take(),
            lease_ms: 60_000,
        })
        .await
        else {
            panic!()
        };
        done = batch;
        (metric(&office, "ringfort_purged_graves_total").await == 1).then_some(())
    })
    .await;
    let exchange::Reply::Delivered {
        keys_to_resend: again,
        ..
    } = reply(Call::Deliver(Some((floors, parcel)))).await
    else {
        panic!()
    };
    assert_eq!(
        (
            again.len(),
            ask(&office, "GET", "kv/orders/k", Value::Null).await.status
        ),
        (1, 404)
    );
}

/// Sends a call to the node at `url` as the site `cluster` would.
async fn send_call(url: &str, secret: &str, cluster: u128, body: Call) -> Reply {
    let frame = Frame {
        sender_cluster: ringfort::base::id::ClusterId(cluster),
        level: Default::default(),
        body,
        sinks: exchange::SinkFingerprints::new(),
    };
    call(
        &support::client(url, Some(secret)),
        "POST",
        exchange::EXCHANGE_PATH,
        &[],
        frame.encode(),
    )
    .await
}

/// Checks that a site's secret neither opens the key-value API nor lets a malformed frame through.
async fn assert_only_frames_are_accepted(url: &str, secret: &str) {
    assert_eq!(
        call(
            &support::client(url, Some(secret)),
            "GET",
            "/v1/kv/orders/k",
            &[],
            ""
        )
        .await
        .status,
        401
    );
    assert_eq!(
        call(
            &support::client(url, Some(secret)),
            "POST",
            exchange::EXCHANGE_PATH,
            &[],
            "x"
        )
        .await
        .status,
        422
    );
}
