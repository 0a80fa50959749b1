//! Sinks whose consumers fetch: leases, confirmations, and `ringfort sink pull`.

use std::collections::BTreeSet;
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::faults::{await_strace, delay_syncs, fail_reads, worker};
use crate::support::receiver::table;
use crate::support::sinks::{
    Shop, create, files, id, next, post, put, put_many, settled, sum, totals, until,
};
use crate::support::{self, Node, eventually};

fn ids(batch: &Value) -> BTreeSet<&str> {
    batch["events"].as_array().unwrap().iter().map(id).collect()
}

fn receipt(batch: &Value) -> Value {
    json!({ "batch": batch["batch"] })
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended_already = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
async fn a_lease_ends_and_a_confirmation_survives_a_kill() {
    let mut shop = Shop::start().await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    let late = async {
        settled(&shop.client, "queue").await;
        put_many(&shop.client, 0..10).await;
    };
    let (held, ()) = tokio::join!(next(&shop.client, "queue", "&limit=1&lease=1h"), late);
    let abandoned = next(&shop.client, "queue", "&lease=1s").await;
    assert!(ids(&held).len() == 1);
    assert!(ids(&held).is_disjoint(&ids(&abandoned)));
    let mut confirmed = BTreeSet::new();
    while confirmed.len() < 9 {
        let batch = next(&shop.client, "queue", "&limit=4").await;
        for _repeat in 0..2 {
            post(&shop.client, "queue/done", receipt(&batch)).await;
        }
        assert!(
            ids(&batch)
                .into_iter()
                .all(|id| confirmed.insert(id.to_owned())),
            "a confirmed event came again"
        );
    }
    assert!(ids(&abandoned).iter().all(|id| confirmed.contains(*id)));
    shop.node.kill();
    shop.node = Node::start(&shop.node.data.clone()).await;
    assert_eq!(
        ask(&shop.client, "POST", "sinks/queue/done", receipt(&held))
            .await
            .status,
        409
    );
    assert_eq!(ids(&next(&shop.client, "queue", "").await), ids(&held));
    assert_eq!(totals(&shop.client, "queue").await[..3], [10, 9, 1]);
}

#[tokio::test]
async fn two_commands_share_the_work_and_a_dead_machine_holds_up_no_consumer() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    three_vote(&client).await;
    cluster.bucket("orders", json!({ "kind": "lww" })).await;
    create(&client, "queue", "pull", Value::Null).await;
    for part in 0..4 {
        put_many(&client, part * 200..(part + 1) * 200).await;
    }
    let consumers = [1, 2].map(|node| {
        let mut command = support::command(
            cluster.dir.path(),
            &["--json", "sink", "pull", "queue", "--into", "in/new"],
        );
        command.envs([
            ("RINGFORT_URL", cluster.urls()[node].as_str()),
            ("RINGFORT_TOKEN", cluster.token()),
        ]);
        std::thread::spawn(|| support::ended(command))
    });
    let written =
        consumers.map(|consumer| consumer.join().unwrap().json()["events"].as_u64().unwrap());
    let mut events = files(&cluster.dir.path().join("in/new"));
    assert_eq!(written[0] + written[1], events.len() as u64);
    assert_eq!(
        table(&events),
        (0..800).map(|n| (format!("k{n}"), json!(n))).collect()
    );
    events.sort_by(|a, b| id(a).cmp(id(b)));
    events.dedup();
    let count = events.len() as u64;
    assert_eq!(
        totals(&client, "queue").await,
        [count, count, 0, 0, 0, sum(&events)]
    );
    put_many(&client, 0..100).await;
    until(&client, "queue", "the backlog", |sink| {
        sink["waiting"] == 100
    })
    .await;
    let batch = next(&client, "queue", "").await;
    cluster.signal(2, Signal::KILL);
    assert_eq!(
        ask(&client, "POST", "sinks/queue/done", receipt(&batch))
            .await
            .status,
        409
    );
    assert!(ids(&next(&client, "queue", "").await).is_subset(&ids(&batch)));
}

#[tokio::test]
async fn the_command_follows_across_a_restart_and_confirms_nothing_that_it_cannot_write() {
    let mut shop = Shop::start().await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    let pretty = support::call(
        &shop.client,
        "PUT",
        "/v1/kv/orders/a",
        &[("content-type", "application/json")],
        "[\n1\n]",
    );
    assert_eq!(pretty.await.status, 200);
    std::fs::write(shop.dir.path().join("file"), "").unwrap();
    shop.run("sink pull queue --into file", 74);
    shop.run("sink pull absent --into in", 66);
    shop.run("sink pause queue", 0);
    assert!(
        shop.run("sink pull queue --into in", 75)
            .err
            .contains("paused")
    );
    shop.run("sink resume queue", 0);
    let _following = Running(
        shop.command("sink pull queue --into in --follow")
            .spawn()
            .unwrap(),
    );
    settled(&shop.client, "queue").await;
    shop.node.kill();
    shop.node = Node::start(&shop.node.data.clone()).await;
    put(&shop.client, "b", json!(2)).await;
    // The first event comes twice if the kill came before its confirmation was durable.
    let arrived =
        async || Some(files(&shop.dir.path().join("in"))).filter(|events| table(events).len() >= 2);
    let events = eventually("both keys", arrived).await;
    assert_eq!(json!(table(&events)), json!({ "a": [1], "b": 2 }));
}

mod root {
    use super::*;

    /// Needs root: it attaches strace to a running process.
    #[tokio::test]
    async fn a_sender_with_a_slow_disk_gives_no_event_that_was_just_parked() {
        let cluster = Cluster::start(3).await;
        let client = cluster.client(0);
        three_vote(&client).await;
        cluster.bucket("orders", json!({ "kind": "lww" })).await;
        create(&client, "queue", "pull", Value::Null).await;
        // A sender reads the progress by quorum only before its first event of a partition.
        put_many(&client, 0..60).await;
        let mut confirmed = BTreeSet::new();
        while confirmed.len() < 60 {
            let batch = next(&client, "queue", "").await;
            post(&client, "queue/done", receipt(&batch)).await;
            confirmed.extend(ids(&batch).into_iter().map(str::to_owned));
        }
        put_many(&client, 0..60).await;
        until(&client, "queue", "the backlog", |sink| {
            sink["waiting"] == 60
        })
        .await;
        let waiting = get(&client, "sinks/queue/waiting?limit=100").await;
        let waiting: Vec<_> = waiting["waiting"]
            .as_array()
            .unwrap()
            .iter()
            .map(id)
            .collect();

        let slow = worker(&cluster).await;
        let _strace = Running(delay_syncs(slow));
        await_strace(slow).await;
        assert_eq!(
            post(&client, "queue/park", json!({ "ids": waiting })).await["events"],
            60
        );
        assert_eq!(
            post(&client, "queue/next?wait=0s", Value::Null).await["events"],
            json!([])
        );
    }
}

#[tokio::test]
async fn a_transient_read_error_skips_no_change() {
    // The log is several times as large as the caches, so a pull must read the disk.
    let changes = 200;
    let shop = Shop::start_with(&[("RINGFORT_TEST_SMALL_CACHES", "1")]).await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    for number in 0..changes {
        put(
            &shop.client,
            &format!("k{number}"),
            json!("x".repeat(200_000)),
        )
        .await;
    }

    let worker = shop.node.status().await["worker_pid"].as_i64().unwrap();
    let mut strace = Running(fail_reads(
        Pid::from_raw(worker.try_into().unwrap()).unwrap(),
    ));
    let mut keys = (0..changes).cycle();
    eventually("a failed read", async || {
        let path = format!("/v1/kv/orders/k{}", keys.next()?);
        (support::call(&shop.client, "GET", &path, &[], "")
            .await
            .status
            >= 500)
            .then_some(())
    })
    .await;
    for _ in 0..10 {
        post(&shop.client, "queue/next?lease=1s", Value::Null).await;
    }
    kill_process(Pid::from_child(&strace.0), Signal::TERM).unwrap();
    strace.0.wait().unwrap();

    let mut delivered = BTreeSet::new();
    while delivered.len() < changes {
        let batch = next(&shop.client, "queue", "").await;
        delivered.extend(ids(&batch).into_iter().map(str::to_owned));
        post(&shop.client, "queue/done", receipt(&batch)).await;
    }
}

#[tokio::test]
async fn a_consumer_refuses_an_event_by_its_id_alone() {
    let shop = Shop::start().await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    settled(&shop.client, "queue").await;
    put_many(&shop.client, 0..1).await;
    let batch = next(&shop.client, "queue", "").await;

    let confirmation = json!({ "batch": batch["batch"], "refused": [batch["events"][0]["id"]] });
    post(&shop.client, "queue/done", confirmation).await;

    let parked = ask(&shop.client, "GET", "sinks/queue/parked", Value::Null).await;
    assert!(
        parked
            .text()
            .contains(batch["events"][0]["id"].as_str().unwrap()),
        "{parked:?}"
    );
}
