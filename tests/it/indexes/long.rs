//! What an index costs and gives on three nodes (`tests/run --long indexes`). `RINGFORT_BINARY` names
//! another binary.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use ringfort::cli::client::Client;
use ringfort::net::client::full_body;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::indexes::{create, ready};
use crate::support::{BINARY, assert_speed, call};

async fn cluster() -> Cluster {
    Cluster::start_of(
        &std::env::var("RINGFORT_BINARY").unwrap_or(BINARY.to_owned()),
        3,
    )
    .await
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn reading(number: u64, group: u64) -> String {
    let level = xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()) % 100_000;
    json!({ "group": format!("g{group}"), "level": level, "note": "a reading of a meter, about as long as one is" })
        .to_string()
}

async fn fill(client: &Client, bucket: &str, keys: u64) {
    let line = |number| {
        format!(
            "{{\"key\":\"k{number}\",\"value\":{}}}\n",
            reading(number, number % (keys / 100))
        )
    };
    let path = format!("/v1/buckets/{bucket}/import?format=ndjson");
    assert_eq!(
        call(
            client,
            "POST",
            &path,
            &[],
            (0..keys).map(line).collect::<String>()
        )
        .await
        .json()["stored"],
        keys
    );
    let began = Instant::now();
    create(client, bucket, "group", "text").await;
    ready(client, bucket).await;
    eprintln!(
        "an index of {keys} keys is built in {:.1?}",
        began.elapsed()
    );
}

/// Two clusters, so that the small one does not pay for the large one's tables. Each page has other
/// keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_page_among_a_million_keys_takes_as_long_as_among_a_tenth() {
    let clusters = [cluster().await, cluster().await];
    let sizes = [100_000, 1_000_000];
    let mut times = [Vec::new(), Vec::new()];
    for (cluster, keys) in clusters.iter().zip(sizes) {
        fill(&cluster.client(0), "readings", keys).await;
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    for (page, at) in (0..500).flat_map(|page| [(page, 0), (page, 1)]) {
        let path = format!(
            "/v1/kv/readings?index=group&equals=g{}&values=true&limit=100",
            page * 7 % 1000
        );
        let began = Instant::now();
        let reply = call(&clusters[at].client(page % 3), "GET", &path, &[], "").await;
        times[at].push(began.elapsed().as_secs_f64() * 1000.0);
        assert_eq!(reply.json()["keys"].as_array().unwrap().len(), 100);
    }
    let [small, large] = times.map(median);
    eprintln!(
        "a page of 100 hits, median: {small:.1} ms among 100,000 keys, {large:.1} ms among 1,000,000; ratio {:.2}",
        large / small
    );
    assert_speed(large <= 2.0 * small, large / small);
}

/// 64 connections overwrite 100,000 keys, and each write changes both indexed fields.
async fn rate(cluster: &Cluster, bucket: &str, round: u64) -> f64 {
    let began = Instant::now();
    let time = Duration::from_secs(8);
    let write = async |lane: u64| {
        let client = cluster.client(lane as usize % 3);
        let mut count = 0;
        let mut connection = client.open().await.unwrap();
        while began.elapsed() < time {
            let number = (round << 40) + count * 64 + lane;
            let path = format!(
                "/v1/kv/{bucket}/k{}",
                xxhash_rust::xxh3::xxh3_64(&(!number).to_le_bytes()) % 100_000
            );
            connection
                .send(
                    Method::PUT,
                    &path,
                    &[],
                    full_body(reading(number, number % 997)),
                )
                .await
                .unwrap()
                .bytes()
                .await
                .unwrap();
            count += 1;
        }
        count
    };
    join_all((0..64).map(write)).await.iter().sum::<u64>() as f64 / began.elapsed().as_secs_f64()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_two_indexes_leave_most_of_the_write_rate() {
    let cluster = cluster().await;
    for bucket in ["plain", "indexed"] {
        cluster.bucket(bucket, json!({})).await;
    }
    create(&cluster.client(0), "indexed", "group", "text").await;
    create(&cluster.client(0), "indexed", "level", "number").await;
    let mut ratios = Vec::new();
    for round in 0..7 {
        let plain = rate(&cluster, "plain", round).await;
        let indexed = rate(&cluster, "indexed", round).await;
        eprintln!("round {round}: {plain:.0} writes/s without an index, {indexed:.0} with two");
        // The first two rounds create the keys.
        ratios.extend((round > 1).then_some(indexed / plain));
    }
    let ratio = median(ratios);
    eprintln!("durable writes with two indexes / with none, median: {ratio:.2}");
    assert_speed(ratio >= 0.6, ratio);
}
