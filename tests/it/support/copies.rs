//! Three nodes with the bucket `t`, and whether their copies are equal.

use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::base::id::{BucketId, PartitionId};
use ringfort::net::client::full_body;
use ringfort::proto::kv::partition::partition_of;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::metrics::metric_sum;
use crate::support::timing::until;
use crate::support::{Ask, call, eventually};

/// Devices that write at a time.
const WRITERS: usize = 16;

pub async fn cluster() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster
        .bucket("t", json!({ "kind": "siblings", "n": 3, "r": 2, "w": 2 }))
        .await;
    cluster
}

/// Writes these keys at some of the nodes, each until it is acked.
pub async fn write(cluster: &Cluster, nodes: &[usize], keys: std::ops::Range<usize>, value: usize) {
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let clients: Vec<_> = nodes.iter().map(|node| cluster.client(*node)).collect();
        let keys: Vec<usize> = keys.clone().filter(|key| key % WRITERS == writer).collect();
        writers.push(tokio::spawn(async move {
            for key in keys {
                let body = format!("{key}.").repeat(value / format!("{key}.").len() + 1);
                let path = format!("/v1/kv/t/k{key}");
                let name = format!("once-{key}");
                let named = [("idempotency-key", name.as_str())];
                for client in clients.iter().cycle().take(60) {
                    let put = client
                        .send(Method::PUT, &path, &named, full_body(body.clone()))
                        .await;
                    if put.is_ok_and(|answer| answer.head.status == 200) {
                        break;
                    }
                }
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
}

pub async fn convergence(cluster: &Cluster, node: usize) -> Option<Value> {
    let answer = cluster
        .client(node)
        .ask(Method::GET, "/v1/convergence")
        .await;
    answer.ok()
}

/// Waits until all nodes say that all owners of all partitions hold the same; returns how long that
/// took.
pub async fn equal(cluster: &Cluster) -> Duration {
    let began = Instant::now();
    eventually("equal owners", async || {
        let mut digests = Vec::new();
        for node in 0..3 {
            let report = convergence(cluster, node).await?;
            let partitions = report["partitions"].as_array()?;
            let same = |other: &Value| {
                other["same_s"]
                    .as_u64()
                    .is_some_and(|s| s <= began.elapsed().as_secs())
            };
            let compared = |partition: &Value| {
                let others = partition["others"].as_array().unwrap();
                others.len() == 2 && others.iter().all(same)
            };
            if report["differing"] != 0
                || report["unsettled"] != 0
                || !partitions.iter().all(compared)
            {
                return None;
            }
            digests.push(report["digest"].as_str()?.to_owned());
        }
        digests
            .windows(2)
            .all(|pair| pair[0] == pair[1])
            .then_some(())
    })
    .await;
    began.elapsed()
}

/// Stops a node in order: all that it acked is in its index, and none of it is replayed.
pub async fn stop(cluster: &Cluster, node: usize) {
    rustix::process::kill_process(cluster.pid(node), Signal::TERM).unwrap();
    let socket = cluster.data(node).join("LOCK");
    eventually("a node that has stopped", async || {
        let lock = std::fs::File::open(&socket).ok()?;
        lock.try_lock().ok()
    })
    .await;
}

/// Keys of one partition, in order.
pub fn neighbours(bucket: u32) -> impl Iterator<Item = String> {
    let keys = (0..u32::MAX).map(|number| format!("{number:08}"));
    keys.filter(move |key| partition_of(BucketId(bucket), key.as_bytes()) == PartitionId(7))
}

pub async fn put(cluster: &Cluster, path: &str, bytes: usize) {
    let path = format!("/v1/kv/{path}");
    until("a write", async || {
        call(&cluster.client(0), "PUT", &path, &[], "v".repeat(bytes))
            .await
            .status
            == 200
    })
    .await;
}

pub async fn total(cluster: &Cluster, name: &str) -> u64 {
    let clients: Vec<_> = (0..cluster.urls().len())
        .map(|node| cluster.client(node))
        .collect();
    metric_sum(&clients, name).await
}

pub async fn is_ready(cluster: &Cluster, node: usize) -> bool {
    let response = cluster
        .client(node)
        .send(Method::GET, "/readyz", &[], full_body(""))
        .await;
    response.is_ok_and(|response| response.head.status == 200)
}

pub async fn restart(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.start_again(*node));
    for node in nodes {
        cluster.ready(*node).await;
    }
}
