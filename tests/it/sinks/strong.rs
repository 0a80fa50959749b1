//! Sinks of strong buckets. `long` sends the same writes to PostgreSQL.

use std::cell::RefCell;
use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::apps::set_disk_full;
use crate::support::cluster::{Cluster, kill};
use crate::support::faults::Roamer;
use crate::support::metrics::metric;
use crate::support::queues::until_alarm;
use crate::support::receiver::{Receiver, table};
use crate::support::sinks::{create, exported, next, post, put, settled, write_under_faults};
use crate::support::{Node, call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_write_arrives_under_faults_and_no_refused_one() {
    let mut cluster = Cluster::start(3).await;
    let receiver = Receiver::start().await;
    cluster.bucket("orders", json!({ "kind": "strong" })).await;
    put(&cluster.client(0), "before", json!("the sink")).await;
    create(&cluster.client(0), "erp", &receiver.url, Value::Null).await;
    let writes = write_under_faults(&mut cluster, 500, 8).await;
    let arrived = || {
        receiver
            .events()
            .iter()
            .filter_map(|event| event["data"].as_u64())
            .collect::<BTreeSet<_>>()
    };
    eventually("all writes", async || {
        arrived().is_superset(&writes.acked).then_some(())
    })
    .await;
    eventually("an equal table", async || {
        (table(&receiver.events()) == exported(&cluster).await?).then_some(())
    })
    .await;
    assert!(!writes.refused.is_empty());
    assert!(arrived().is_disjoint(&writes.refused));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_highest_version_is_the_value_also_among_writes_of_one_proposal_and_large_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let admin = node.client("admin", &["admin"]).await;
    let receiver = Receiver::start().await;
    ask(&admin, "PUT", "buckets/orders", json!({ "kind": "strong" })).await;
    create(&admin, "erp", &receiver.url, Value::Null).await;
    let ops = (0..100).map(
        |it| json!({ "op": "put", "bucket": "orders", "key": format!("k{}", it % 5), "value": it }),
    );
    ask(
        &admin,
        "POST",
        "batch",
        json!({ "ops": Vec::from_iter(ops) }),
    )
    .await;
    for letter in ["a", "b", "c"] {
        put(&admin, "large", json!(letter.repeat((1 << 20) - 2))).await;
    }
    assert_eq!(
        call(&admin, "DELETE", "/v1/kv/orders/large", &[], "")
            .await
            .status,
        200
    );
    let versions = || {
        receiver
            .events()
            .iter()
            .map(|event| event["version"].to_string())
            .collect::<BTreeSet<_>>()
    };
    eventually("all versions", async || {
        (versions().len() == 104).then_some(())
    })
    .await;
    let table = table(&receiver.events());
    assert_eq!(table.len(), 5);
    for (key, value) in table {
        assert_eq!(
            call(&admin, "GET", &format!("/v1/kv/orders/{key}"), &[], "")
                .await
                .json(),
            value
        );
    }
    settled(&admin, "erp").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outboxes_that_a_kill_has_left_reach_the_log_and_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("d");
    let mut node = Node::start(&data).await;
    ask(
        &node.owner(),
        "PUT",
        "buckets/orders",
        json!({ "kind": "strong" }),
    )
    .await;
    create(&node.owner(), "erp", "pull", Value::Null).await;
    let nodes = [node.client("admin", &["admin"]).await];
    let acked = RefCell::new(BTreeSet::new());
    let write = async |writer: u64| {
        let mut roamer = Roamer::new(&nodes, 0);
        for value in (writer..).step_by(64) {
            let status = roamer
                .send(
                    "PUT",
                    &format!("/v1/kv/orders/k{writer}"),
                    &[],
                    &json!(value),
                )
                .await
                .0;
            acked.borrow_mut().extend((status == 200).then_some(value));
            if acked.borrow().len() >= 200 {
                return;
            }
        }
    };
    // The kill follows an answer at once, while the other writers are still at work.
    let at_work =
        futures_util::future::select_all((0..64).map(|writer| Box::pin(write(writer)))).await;
    node.kill();
    drop(at_work);
    eventually("its end", async || {
        ringfort::store::data_dir::DataDir::open(&data)
            .ok()
            .map(drop)
    })
    .await;
    let node = Node::start(&data).await;
    let backup = call(&node.owner(), "GET", "/v1/backup", &[], "").await.body;
    let new = Node::start(&dir.path().join("new")).await;
    assert_eq!(
        call(&new.owner(), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    post(&new.owner(), "erp/resume", Value::Null).await;
    for owner in [new.owner(), node.owner()] {
        let mut missing = acked.borrow().clone();
        while !missing.is_empty() {
            let batch = next(&owner, "erp", "").await;
            for event in batch["events"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|event| event["copy"] != true)
            {
                missing.remove(&event["data"].as_u64().unwrap());
            }
        }
    }
    eprintln!(
        "{} versions were left",
        metric(&node.owner(), "ringfort_sink_leftovers_total").await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_only_one_owner_accepted_takes_no_effect_after_the_copy() {
    let mut cluster = Cluster::start(3).await;
    let receiver = Receiver::start().await;
    cluster.bucket("orders", json!({ "kind": "strong" })).await;
    put(&cluster.client(2), "k", json!(1)).await;

    // The repeated write has no first round, so the frozen owners keep no trace of it.
    cluster.signal(0, Signal::STOP);
    cluster.signal(1, Signal::STOP);
    let lost = call(&cluster.client(2), "PUT", "/v1/kv/orders/k", &[], "2").await;
    assert!([503, 504].contains(&lost.status), "{lost:?}");
    for node in 0..3 {
        kill(&cluster, node).await;
    }

    cluster.start_again(0);
    cluster.start_again(1);
    cluster.ready(0).await;
    cluster.ready(1).await;
    cluster.has_one_history(&[0, 1]).await;
    create(&cluster.client(0), "erp", &receiver.url, Value::Null).await;
    let copied = eventually("the copy", async || receiver.events().pop()).await;

    cluster.start_again(2);
    cluster.ready(2).await;
    kill(&cluster, 0).await;
    let read = async || {
        Some(call(&cluster.client(2), "GET", "/v1/kv/orders/k", &[], "").await)
            .filter(|it| it.status == 200)
    };
    assert_eq!(eventually("a read", read).await.json(), copied["data"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_waits_while_a_disk_is_full() {
    let cluster = Cluster::start(3).await;
    let receiver = Receiver::start().await;
    cluster.bucket("orders", json!({ "kind": "strong" })).await;
    put(&cluster.client(0), "k", json!(1)).await;
    set_disk_full(&cluster.owner(2), &cluster.data(2), true).await;
    until_alarm(&cluster.owner(0), r#""code":"disk_full""#, true).await;

    // The first machine copies, and sees the third one's alarm in its gossip.
    let sink = json!({ "buckets": ["orders"], "to": receiver.url });
    assert_eq!(
        ask(&cluster.client(0), "PUT", "sinks/erp", sink)
            .await
            .status,
        201
    );
    put(&cluster.client(0), "later", json!(2)).await;
    eventually("the later write", async || {
        receiver
            .events()
            .into_iter()
            .find(|it| it["subject"] == "later")
    })
    .await;
    assert_eq!(
        ask(&cluster.client(0), "GET", "sinks/erp", Value::Null)
            .await
            .json()["copying"],
        json!(["orders"])
    );
    assert!(receiver.events().iter().all(|it| it["subject"] != "k"));

    set_disk_full(&cluster.owner(2), &cluster.data(2), false).await;
    eventually("the copy", async || {
        receiver
            .events()
            .into_iter()
            .find(|it| it["subject"] == "k")
    })
    .await;
}
