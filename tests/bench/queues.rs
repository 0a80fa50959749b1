//! A queue on three nodes: waiting workers, and a million delayed jobs.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::clients::Http;
use crate::ringfort::Ringfort;
use crate::scale::until_idle;
use crate::{compare, median, setting};

pub const JOB: &str = r#"{"command":"open","door":7,"by":"reception","reason":"a delivery waits at the back entrance"}"#;

pub async fn start(binary: &Path) -> Ringfort {
    let ours = Ringfort::start(binary, 3, None).await;
    ours.run("bucket create q --kind queue");
    ours
}

async fn open(ours: &Ringfort, number: usize) -> Http {
    Http::open(ours.ports[number % 3], &ours.token, None)
        .await
        .unwrap()
}

pub async fn put(client: &mut Http, query: &str) {
    client
        .post_patiently(&format!("/v1/queue/q?{query}"), JOB.into())
        .await;
}

/// Takes one job and reports it as done. Returns when the job arrived.
pub async fn work(client: &mut Http, query: &str) -> Option<Instant> {
    let taken = client
        .send(
            Method::POST,
            &format!("/v1/queue/q/take?wait=5m&{query}"),
            "".into(),
        )
        .await?;
    let arrived = Instant::now();
    let done = json!({ "receipt": serde_json::from_slice::<Value>(&taken).ok()?["jobs"][0]["receipt"].as_str()? });
    client
        .send(Method::POST, "/v1/queue/q/done", done.to_string().into())
        .await
        .map(|_| arrived)
}

async fn sum_of(ours: &Ringfort, metric: &str) -> u64 {
    let mut sum = 0;
    for node in 0..3 {
        sum += open(ours, node).await.metric(metric).await;
    }
    sum
}

/// The time runs from before the put until a worker at another node has the job.
pub async fn waiters(binary: &Path) {
    let ours = start(binary).await;
    let mut producer = open(&ours, 0).await;
    let mut worker = open(&ours, 1).await;
    for (what, is_grouped) in [("any job", false), ("its group", true)] {
        let mut times = Vec::new();
        for nth in 0..1000 {
            let query = if is_grouped {
                format!("group={nth}")
            } else {
                String::new()
            };
            let (arrived, began) = tokio::join!(work(&mut worker, &query), async {
                sleep(Duration::from_millis(10)).await;
                let began = Instant::now();
                put(&mut producer, &query).await;
                began
            });
            times.push(arrived.unwrap() - began);
        }
        times.sort_unstable();
        println!(
            "from a put to a worker that waits for {what}: median {:.1?}, p99 {:.1?}",
            times[500], times[990]
        );
    }
    // A new cluster, because this one still has tombstones to purge.
    drop(ours);
    let ours = start(binary).await;
    let mut all = Vec::new();
    for nth in 0..5000 {
        let mut client = open(&ours, nth).await;
        let query = if nth % 2 == 0 {
            format!("group={nth}")
        } else {
            String::new()
        };
        all.push(tokio::spawn(async move { work(&mut client, &query).await }));
    }
    sleep(Duration::from_secs(5)).await;
    let before_us = ours.processes.processor_us();
    sleep(Duration::from_secs(20)).await;
    assert!(
        !all.iter().any(tokio::task::JoinHandle::is_finished),
        "all still wait"
    );
    println!(
        "5,000 idle waiters: {} syncs since the nodes began, {:.1} % of a core for each node, MiB {:.0?}",
        sum_of(&ours, "ringfort_journal_syncs_total").await,
        (ours.processes.processor_us() - before_us) / 600_000.0,
        ours.processes.memory_mib_of_each()
    );
}

/// No job has a group, so each is a row of its own.
pub async fn delayed(binary: &Path) {
    const LANES: usize = 200;
    let mut all = Vec::new();
    for jobs in [1_000_000, 100_000] {
        let ours = start(binary).await;
        let empty = ours.processes.memory_mib_of_each();
        let began = Instant::now();
        let lane = async |lane| {
            let mut client = open(&ours, lane).await;
            for _ in 0..jobs / LANES {
                put(&mut client, "delay=1d").await;
            }
        };
        join_all((0..LANES).map(lane)).await;
        println!(
            "{jobs} delayed jobs in {:.0?}; MiB of each node before: {empty:.0?}",
            began.elapsed()
        );
        until_idle(&ours).await;
        all.push((ours, Vec::new()));
    }
    for _ in 0..setting("ROUNDS", 5) {
        for (ours, rounds) in &mut all {
            let mut client = open(ours, 0).await;
            let mut times = Vec::new();
            for _ in 0..200 {
                put(&mut client, "").await;
                let began = Instant::now();
                times.push((work(&mut client, "").await.unwrap() - began).as_secs_f64() * 1000.0);
            }
            rounds.push(median(times));
        }
    }
    compare(
        "ms of a take among 1,000,000 delayed jobs",
        &all[0].1,
        "among 100,000",
        &all[1].1,
    );
    for (ours, _) in &all {
        let began = Instant::now();
        let counts = ours.run("queue ls q");
        println!(
            "{counts}  counted in {:.1?}; MiB of each node: {:.0?}",
            began.elapsed(),
            ours.processes.memory_mib_of_each()
        );
    }
}
