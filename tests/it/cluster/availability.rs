//! A cluster of real processes, and what becomes of it when one of them is killed, stopped, or
//! restarted: devices that go on to the next node, and every write that was acked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::base::time::WallTime;
use ringfort::cli::client::{Client, NodeResponse};
use ringfort::net::client::full_body;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::cluster::{Cluster, free_ports, rounds};
use crate::support::timing::poll_fast;
use crate::support::{self, Ask, assert_speed, call, client, eventually};

/// After so long a device asks the next node.
const OP_TIMEOUT: Duration = Duration::from_millis(500);

/// What one device saw.
#[derive(Debug, Default)]
struct Outcomes {
    /// Values by key, as acked.
    acked: BTreeMap<String, String>,
    /// The longest time between two answers.
    gap: Duration,
    /// Answers that were neither `ok` nor a refusal that nothing was stored.
    unknown: usize,
    /// Requests that failed on two nodes, with what each of them said.
    failed: Vec<String>,
}

/// Devices that write one key after the other, each with the next request only after the last one's
/// answer.
struct Devices {
    stop: Arc<AtomicBool>,
    /// How many wait for the victim's answer.
    at_victim: Arc<AtomicUsize>,
    done: Arc<AtomicUsize>,
    tasks: Vec<tokio::task::JoinHandle<Outcomes>>,
}

impl Devices {
    fn begin(cluster: &Cluster, count: usize, victim: usize, timeout: Duration) -> Self {
        let (stop, at_victim, done) =
            <(Arc<AtomicBool>, Arc<AtomicUsize>, Arc<AtomicUsize>)>::default();
        let urls = cluster.urls();
        let token = cluster.token().to_owned();
        let device = |number: usize| {
            let clients: Vec<Client> = urls.iter().map(|url| client(url, Some(&token))).collect();
            let stop = Arc::clone(&stop);
            let at_victim = Arc::clone(&at_victim);
            let done = Arc::clone(&done);
            tokio::spawn(async move {
                write_on(
                    number,
                    (&clients, timeout),
                    victim,
                    &stop,
                    &at_victim,
                    &done,
                )
                .await
            })
        };
        let tasks = (0..count).map(device).collect();
        Self {
            stop,
            at_victim,
            done,
            tasks,
        }
    }

    async fn after(&self, writes: usize) {
        let begun = self.done.load(Ordering::Relaxed);
        eventually("writes", async || {
            (self.done.load(Ordering::Relaxed) >= begun + writes).then_some(())
        })
        .await;
    }

    async fn victim_is_asked(&self) {
        poll_fast("a request at the victim", async || {
            (self.at_victim.load(Ordering::Relaxed) > 0).then_some(())
        })
        .await;
    }

    async fn end(self) -> Outcomes {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Outcomes::default();
        for task in self.tasks {
            let told = task.await.unwrap();
            all.acked.extend(told.acked);
            all.gap = all.gap.max(told.gap);
            all.unknown += told.unknown;
            all.failed.extend(told.failed);
        }
        all
    }
}

/// A refusal, as far as it arrives: its node may be killed meanwhile.
async fn describe_response(mut answer: NodeResponse) -> String {
    let mut text = format!("{} ", answer.head.status.as_u16());
    while let Ok(Ok(Some(piece))) = tokio::time::timeout(OP_TIMEOUT, answer.read_chunk()).await {
        text += &String::from_utf8_lossy(&piece);
    }
    text
}

async fn write_on(
    number: usize,
    (clients, timeout): (&[Client], Duration),
    victim: usize,
    stop: &AtomicBool,
    at_victim: &AtomicUsize,
    done: &AtomicUsize,
) -> Outcomes {
    let mut told = Outcomes::default();
    let mut at = number % clients.len();
    let mut last = Instant::now();
    for write in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("d{number}-{write}");
        let value = format!("{number}.{write}");
        let mut refusals = Vec::new();
        loop {
            at_victim.fetch_add(usize::from(at == victim), Ordering::Relaxed);
            let name = [
                ("idempotency-key", key.as_str()),
                ("content-type", "text/plain"),
            ];
            let path = format!("/v1/kv/t/{key}");
            let asked = clients[at].send(Method::PUT, &path, &name, full_body(value.clone()));
            let sent = Instant::now();
            let answer = tokio::time::timeout(timeout, asked).await;
            at_victim.fetch_sub(usize::from(at == victim), Ordering::Relaxed);
            let refusal = match answer {
                Ok(Ok(answer)) if answer.head.status == 200 => break,
                Ok(Ok(answer)) => {
                    told.unknown += usize::from(answer.head.status == 504);
                    describe_response(answer).await
                }
                Ok(Err(failure)) => failure.message,
                Err(elapsed) => elapsed.to_string(),
            };
            let now = WallTime::now().rfc3339();
            refusals.push(format!(
                "n{} at {now} after {:?}: {refusal}",
                at + 1,
                sent.elapsed()
            ));
            if refusals.len() == 2 {
                told.failed.push(format!("{key}: {}", refusals.join("; ")));
            }
            at = (at + 1) % clients.len();
            if stop.load(Ordering::Relaxed) && refusals.len() > 20 {
                return told;
            }
        }
        told.gap = told.gap.max(last.elapsed());
        last = Instant::now();
        told.acked.insert(key, value);
        done.fetch_add(1, Ordering::Relaxed);
    }
    told
}

/// Every acked write is there, once, whichever node is asked.
async fn all_there(cluster: &Cluster, told: &Outcomes, nodes: &[usize]) {
    const READERS: usize = 16;
    let acked: Vec<_> = told
        .acked
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let mut readers = Vec::new();
    for node in nodes {
        for some in acked.chunks(acked.len().div_ceil(READERS).max(1)) {
            let client = cluster.client(*node);
            let some = some.to_vec();
            let name = node + 1;
            readers.push(tokio::spawn(async move {
                for (key, value) in some {
                    let read = call(&client, "GET", &format!("/v1/kv/t/{key}"), &[], "").await;
                    assert_eq!(
                        (read.status, read.text()),
                        (200, value.as_str()),
                        "{key} on node {name}"
                    );
                }
            }));
        }
    }
    for reader in readers {
        reader.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_comes_again_does_not_bring_back_what_was_replaced() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("l", json!({ "kind": "lww" })).await;
    let put = async |node: usize, value: &str, name: &str| {
        let named = [("idempotency-key", name)];
        call(
            &cluster.client(node),
            "PUT",
            "/v1/kv/l/k",
            &named,
            value.to_owned(),
        )
        .await
        .status
    };
    assert_eq!(
        (put(0, "a", "one").await, put(1, "b", "two").await),
        (200, 200)
    );
    assert_eq!(put(0, "a", "one").await, 200, "as the first time");
    // Another node does not know whether the first one was answered.
    assert!([200, 504].contains(&put(2, "a", "one").await));
    for node in 0..3 {
        assert_eq!(
            call(&cluster.client(node), "GET", "/v1/kv/l/k", &[], "")
                .await
                .text(),
            "b"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_put_on_one_node_is_read_on_each_other() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("t", json!({ "n": 3 })).await;
    cluster.bucket("l", json!({ "kind": "lww" })).await;
    for bucket in ["t", "l"] {
        for writer in 0..3 {
            let path = format!("/v1/kv/{bucket}/from-{writer}");
            let put = call(&cluster.client(writer), "PUT", &path, &[], "value").await;
            assert_eq!(put.status, 200, "{put:?}");
            let receipt = put.json();
            assert_eq!(receipt["owners"].as_array().unwrap().len(), 3);
            assert!(
                receipt["acked_by"].as_array().unwrap().len() >= 2,
                "{receipt}"
            );
            for reader in 0..3 {
                for how in ["", "?consistency=all", "?r=3"] {
                    let read = call(
                        &cluster.client(reader),
                        "GET",
                        &format!("{path}{how}"),
                        &[],
                        "",
                    )
                    .await;
                    assert_eq!(
                        (read.status, read.text()),
                        (200, "value"),
                        "{bucket} {writer} {reader} {how}"
                    );
                }
            }
            // One of several owners may be behind, and does not say that it is not.
            let local = call(
                &cluster.client(0),
                "GET",
                &format!("{path}?consistency=local"),
                &[],
                "",
            )
            .await;
            assert_eq!(local.header("ringfort-age-ms"), None, "{local:?}");
            // What one read another replaces, and deletes.
            let seen = call(&cluster.client((writer + 1) % 3), "GET", &path, &[], "").await;
            let context = [("ringfort-context", seen.context())];
            let put = call(
                &cluster.client((writer + 2) % 3),
                "PUT",
                &path,
                &context,
                "other",
            )
            .await;
            assert_eq!(put.status, 200, "{put:?}");
            let seen = call(&cluster.client(writer), "GET", &path, &[], "").await;
            assert_eq!((seen.status, seen.text()), (200, "other"));
            let context = [("ringfort-context", seen.context())];
            assert_eq!(
                call(
                    &cluster.client((writer + 1) % 3),
                    "DELETE",
                    &path,
                    &context,
                    ""
                )
                .await
                .status,
                200
            );
            for reader in 0..3 {
                assert_eq!(
                    call(&cluster.client(reader), "GET", &path, &[], "")
                        .await
                        .status,
                    404
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_was_just_made_on_one_node_is_there_on_each_other() {
    const ASKED_AT_ONCE: usize = 32;
    let cluster = Cluster::start(3).await;
    for round in 0..10 {
        let made = call(
            &cluster.client(round % 3),
            "PUT",
            &format!("/v1/buckets/b{round}"),
            &[],
            "{}",
        )
        .await;
        assert_eq!(made.status, 201, "{made:?}");
        // All at once, as devices begin that were told of it.
        let asked = (0..ASKED_AT_ONCE).map(|number| {
            let client = cluster.client((round + 1 + number % 2) % 3);
            let path = format!("/v1/kv/b{round}/k");
            tokio::spawn(async move { call(&client, "GET", &path, &[], "").await })
        });
        for read in asked.collect::<Vec<_>>() {
            let read = read.await.unwrap();
            assert_eq!(read.problem(), (404, "no_such_key".into()), "{read:?}");
        }
    }
    let missing = call(&cluster.client(0), "GET", "/v1/kv/nothing/k", &[], "").await;
    assert_eq!(missing.problem(), (404, "no_such_bucket".into()));
}

/// The figures of the bench; beside other tests the machine itself takes longer.
fn at_most(figure: Duration) -> Duration {
    if rounds() > 1 {
        figure
    } else {
        figure.max(Duration::from_secs(4))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_costs_its_devices_one_timeout_and_no_acked_write() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("t", json!({ "n": 3 })).await;
    for round in 0..rounds() {
        let victim = round % 3;
        let devices = Devices::begin(&cluster, 64, victim, OP_TIMEOUT);
        devices.after(500).await;
        devices.victim_is_asked().await;
        cluster.signal(victim, Signal::KILL);
        devices.after(500).await;
        let told = devices.end().await;
        println!(
            "killed n{}: {} acked, gap {:?}, {} unknown",
            victim + 1,
            told.acked.len(),
            told.gap,
            told.unknown
        );
        let others: Vec<usize> = (0..3).filter(|node| *node != victim).collect();
        all_there(&cluster, &told, &others).await;
        assert_speed(
            told.gap <= at_most(Duration::from_millis(750)),
            format!("{:?}", told.gap),
        );
        cluster.start_again(victim);
        cluster.ready(victim).await;
        all_there(&cluster, &told, &[victim]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_costs_its_devices_one_timeout_and_applies_nothing_twice_when_it_thaws() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("t", json!({ "n": 3 })).await;
    for round in 0..rounds() {
        let victim = round % 3;
        let devices = Devices::begin(&cluster, 64, victim, OP_TIMEOUT);
        devices.after(300).await;
        devices.victim_is_asked().await;
        cluster.signal(victim, Signal::STOP);
        let frozen = Instant::now();
        // Longer than the gap that is allowed below, or a cluster that waits for it would pass.
        let span = Duration::from_secs(if rounds() > 1 { 8 } else { 6 });
        eventually("the end of the frost", async || {
            (frozen.elapsed() > span).then_some(())
        })
        .await;
        // The other two must keep acknowledging writes while it is still frozen.
        devices.after(100).await;
        cluster.signal(victim, Signal::CONT);
        devices.after(300).await;
        let told = devices.end().await;
        println!(
            "froze n{}: {} acked, gap {:?}, {} unknown",
            victim + 1,
            told.acked.len(),
            told.gap,
            told.unknown
        );
        cluster.ready(victim).await;
        all_there(&cluster, &told, &[0, 1, 2]).await;
        assert_speed(
            told.gap <= at_most(Duration::from_secs(1)),
            format!("{:?}", told.gap),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_restarted_in_turn_fail_no_request_that_is_tried_once_elsewhere() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("t", json!({ "n": 3 })).await;
    let devices = Devices::begin(&cluster, 16, 0, at_most(OP_TIMEOUT));
    for _ in 0..rounds() {
        for node in 0..3 {
            devices.after(200).await;
            kill_process(cluster.pid(node), Signal::TERM).unwrap();
            // It waits for the directory until the one before has stopped in order.
            cluster.start_again(node);
            let data = cluster.data(node);
            let pid = cluster.document["nodes"][node]["pid"].clone();
            eventually("the next one", async || {
                let owner = Client::new(
                    ringfort::cli::client::Target::Socket(data.join("ctl.sock")),
                    None,
                );
                let status = owner.ask(Method::GET, "/v1/status").await.ok()?;
                let worker = Pid::from_raw(i32::try_from(status["worker_pid"].as_i64()?).ok()?)?;
                let group = rustix::process::getpgid(Some(worker)).ok()?;
                (json!(group.as_raw_nonzero().get()) == pid && status["serving"] == "yes")
                    .then_some(())
            })
            .await;
        }
    }
    devices.after(200).await;
    let told = devices.end().await;
    println!(
        "restarted: {} acked, gap {:?}, {} failed twice",
        told.acked.len(),
        told.gap,
        told.failed.len()
    );
    assert_eq!((&told.failed, told.unknown), (&Vec::new(), 0));
    all_there(&cluster, &told, &[0, 1, 2]).await;
}

#[tokio::test]
async fn growing_to_three_nodes_takes_no_thread_for_each_partition() {
    let cluster = Cluster::start(3).await;
    let inside = call(&cluster.client(0), "GET", "/v1/members/1/inside", &[], "")
        .await
        .json();
    let threads = std::fs::read_dir(format!("/proc/{}/task", inside["process"]["pid"]))
        .unwrap()
        .count();
    assert!(
        threads < 64 + std::thread::available_parallelism().unwrap().get(),
        "{threads}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_outlasts_a_cut_from_both_other_owners_and_reaches_their_disks() {
    const ROWS: usize = 3_000;
    let cluster = Cluster::start(3).await;
    cluster.bucket("l", json!({ "kind": "lww" })).await;
    let client = cluster.client(0);
    assert_eq!(
        call(&client, "PUT", "/v1/kv/l/k0?w=3", &[], "old")
            .await
            .status,
        200
    );
    // Some rows are larger than a message of a batch.
    let text = |n: usize| "x".repeat(if n.is_multiple_of(1000) { 200_000 } else { 20 });
    let lines: String = (0..ROWS)
        .map(|n| json!({ "id": format!("k{n}"), "text": text(n) }).to_string() + "\n")
        .collect();
    cluster.cut("requests");
    eventually("the cut", async || {
        (call(&client, "PUT", "/v1/kv/l/k0", &[], "old").await.status != 200).then_some(())
    })
    .await;
    let mend = async {
        // The first try of each row ends after a second of silence.
        tokio::time::sleep(Duration::from_millis(1800)).await;
        cluster.cut("");
    };
    let import = call(
        &client,
        "POST",
        "/v1/buckets/l/import?key=id&format=ndjson",
        &[],
        lines,
    );
    let (imported, ()) = tokio::join!(import, mend);
    assert_eq!(
        (imported.status, &imported.json()["stored"]),
        (200, &json!(ROWS)),
        "{imported:?}"
    );
    cluster.signal(0, Signal::KILL);
    let rows = eventually("an export by the two others", async || {
        let export = call(&cluster.client(1), "GET", "/v1/buckets/l/export", &[], "").await;
        (export.status == 200).then(|| {
            export
                .text()
                .lines()
                .filter(|line| line.contains("\"key\""))
                .count()
        })
    });
    assert_eq!(rows.await, ROWS);
}

#[test]
fn dev_refuses_another_port_also_after_a_start_that_failed() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("b.csv"), "id,name\n1,a\n").unwrap();
    let dev = || {
        let port = free_ports(18).to_string();
        support::ringfort_in(
            dir.path(),
            &[
                "dev",
                "--nodes",
                "2",
                "--port",
                &port,
                "--import",
                "b=b.csv:missing",
            ],
        )
    };
    assert!(dev().err.contains("missing"));
    let moved = dev();
    assert!(moved.code == 64, "{moved:?}");
    assert!(moved.err.contains("give that --port"), "{moved:?}");
}

#[tokio::test]
async fn a_bucket_with_one_copy_serves_when_its_owner_has_missed_a_transition() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("changed", json!({ "r": 1 })).await;
    cluster.signal(2, Signal::KILL);
    let client = cluster.client(0);
    let succeeds = async |method: &str, path: &str, body: &'static str| {
        eventually(path, async || {
            (call(&client, method, path, &[], body).await.status < 300).then_some(())
        })
        .await;
    };
    succeeds("PUT", "/v1/buckets/changed", r#"{"r":2}"#).await;
    // The dead node might still answer reads of that bucket, so the transition ends only without
    // it.
    succeeds("DELETE", "/v1/buckets/changed", "").await;
    let rests = async || call(&client, "GET", "/v1/ring", &[], "").await.json()["at_rest"] == true;
    eventually("the end of the transition", async || {
        rests().await.then_some(())
    })
    .await;
    succeeds("PUT", "/v1/buckets/single", r#"{"n":1}"#).await;
    cluster.start_again(2);
    succeeds("GET", "/v1/kv/single", "").await;
}
