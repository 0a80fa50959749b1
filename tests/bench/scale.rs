//! What many connections, keys and devices cost.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::clients::{Certificate, Http};
use crate::process::Processes;
use crate::ringfort::{Ringfort, output};
use crate::{compare, compare_all, peers, setting, speed};

const MILLION: u64 = 1_000_000;
const CONNECTIONS: usize = 15_000;

/// Each connection reads once, rests, and must then answer again.
pub async fn idle_connections(binary: &Path) {
    let tls = Certificate::new();
    let (ours, tokens) = speed::with_fleet(binary, &tls, CONNECTIONS).await;
    let nginx = peers::nginx(Some(&tls)).await;
    let kib_each = async |name, processes: &Processes, port, path| {
        let before = processes.memory_kib();
        let open = async |token: &String| {
            let mut http = Http::open(port, token, Some(&tls)).await?;
            http.read(path).await.map(|()| http)
        };
        let mut all: Vec<Option<Http>> = stream::iter(&tokens)
            .map(open)
            .buffer_unordered(64)
            .collect()
            .await;
        sleep(Duration::from_secs(3)).await;
        let grown = processes.memory_kib() - before;
        let mut held = 0;
        for http in all.iter_mut().flatten() {
            held += u32::from(http.read(path).await.is_some());
        }
        println!("{name} holds {held} of {CONNECTIONS} idle TLS connections");
        grown / f64::from(held)
    };
    let own = kib_each(
        "Ringfort",
        &ours.processes,
        ours.ports[0],
        "/v1/kv/bench/k0",
    )
    .await;
    // Until the files of the first connections are closed.
    sleep(Duration::from_secs(1)).await;
    compare(
        "KiB for each",
        &[own],
        "nginx",
        &[kib_each("nginx", &nginx.processes, nginx.ports[0], "/value").await],
    );
}

/// Waits until compactions have ended.
pub async fn until_idle(ours: &Ringfort) {
    ours.processes
        .until("rest", async || {
            let before = ours.processes.processor_us();
            sleep(Duration::from_secs(1)).await;
            (ours.processes.processor_us() - before < 100_000.0).then_some(())
        })
        .await;
}

/// 95 % reads of random keys, values of 100 bytes.
pub async fn many_keys(binary: &Path) {
    let mut nodes = Vec::new();
    for keys in [10 * MILLION, MILLION] {
        let ours = Ringfort::start(binary, 1, None).await;
        ours.load(&format!("--fill --devices {keys} --size 100 --seconds 1"));
        until_idle(&ours).await;
        nodes.push((ours, keys, Vec::new()));
    }
    for _ in 0..setting("ROUNDS", 5) {
        for (ours, keys, rates) in &mut nodes {
            let report = ours.load(&format!(
                "--rate 0 --devices {keys} --size 100 --mix 95 --connections 64 --seconds {}",
                setting("SECONDS_EACH", 3)
            ));
            assert_eq!(report["reads"]["absent"], 0);
            rates.push(report["rate_achieved"].as_f64().unwrap());
        }
    }
    compare(
        "one node: requests a second with 10 million keys",
        &nodes[0].2,
        "with 1 million",
        &nodes[1].2,
    );
    println!(
        "  MiB of memory: {:.0} and {:.0}",
        nodes[0].0.processes.memory_kib() / 1024.0,
        nodes[1].0.processes.memory_kib() / 1024.0
    );
}

pub fn seconds_of(ours: &Ringfort, line: &str) -> f64 {
    let began = Instant::now();
    ours.run(line);
    began.elapsed().as_secs_f64()
}

/// Imports a million small rows, and returns the seconds that it took.
fn import_million(ours: &Ringfort) -> f64 {
    let row = |id: u64| {
        format!(
            "{{\"id\":\"meter-{id}\",\"site\":\"site-{}\",\"reading\":{},\"unit\":\"kWh\"}}\n",
            id % 997,
            id * 7919 % 100_003
        )
    };
    fs::write(
        ours.processes.dir().join("rows.ndjson"),
        (0..MILLION).map(row).collect::<String>(),
    )
    .unwrap();
    seconds_of(ours, "import bench rows.ndjson --key id")
}

/// Each round has a new cluster.
pub async fn import(binaries: &[PathBuf]) {
    let mut series: Vec<_> = binaries
        .iter()
        .map(|binary| (binary.to_str().unwrap(), Vec::new()))
        .collect();
    for _ in 0..setting("ROUNDS", 3) {
        for (binary, seconds) in &mut series {
            seconds.push(import_million(
                &Ringfort::start(Path::new(binary), 3, None).await,
            ));
        }
    }
    compare_all(
        "three nodes: seconds to import a million rows",
        series.into_iter(),
    );
}

/// Nodes of a cluster that gets no requests, with their supervisors.
pub async fn quiet(binaries: &[PathBuf]) {
    const ROUND: Duration = Duration::from_secs(12);
    let all = Ringfort::start_each(binaries, 3).await;
    let mut series: Vec<_> = all.iter().map(|ours| (ours.name(), Vec::new())).collect();
    sleep(ROUND).await;
    for _ in 0..setting("ROUNDS", 5) {
        let before: Vec<_> = all
            .iter()
            .map(|ours| ours.processes.processor_us())
            .collect();
        sleep(ROUND).await;
        for ((ours, before), (_, percents)) in all.iter().zip(before).zip(&mut series) {
            percents.push(
                100.0 * (ours.processes.processor_us() - before) / ROUND.as_micros() as f64 / 3.0,
            );
        }
    }
    compare_all("percent of a core for an idle node", series.into_iter());
}

pub async fn backup(binary: &Path) {
    let ours = Ringfort::start(binary, 3, None).await;
    let import = import_million(&ours);
    until_idle(&ours).await;
    let backup = seconds_of(&ours, "backup all.gz");
    compare(
        "three nodes: seconds for the backup of a million rows",
        &[backup],
        "their import",
        &[import],
    );
    assert_eq!(
        output(ours.processes.command("zgrep", "-c ^{.key all.gz")).trim(),
        MILLION.to_string()
    );
    let empty = Ringfort::start(binary, 3, None).await;
    empty.run("bucket rm bench");
    let restore = seconds_of(
        &empty,
        &format!("restore {}", ours.processes.dir().join("all.gz").display()),
    );
    compare(
        "three nodes: seconds for their restore",
        &[restore],
        "their import",
        &[import],
    );
}

/// Each device has a token of its own, and writes and reads 100 bytes once, over HTTPS connections
/// that stay.
pub async fn million_devices(binary: &Path) {
    let ours = Ringfort::start(binary, 1, Some(&Certificate::new())).await;
    let devices = setting("DEVICES", MILLION);
    let before = ours.processes.processor_us();
    let load = ours.remote(0, &format!("load --json --bucket bench --fleet --once --rate 0 --size 100 --connections 64 --seconds 3600 --devices {devices}"));
    let load = spawn_blocking(|| output(load));
    let mut mib = Vec::new();
    while !load.is_finished() {
        mib.push(ours.processes.memory_kib() / 1024.0);
        sleep(Duration::from_millis(500)).await;
    }
    let report: Value = serde_json::from_str(&load.await.unwrap()).unwrap();
    assert_eq!(
        [
            &report["answered"],
            &report["failed"],
            &report["reads"]["absent"]
        ],
        [2 * devices, 0, 0]
    );
    let cost = (ours.processes.processor_us() - before) / devices as f64;
    println!(
        "{devices} devices wrote and read once in {:.0} s, with {cost:.0} processor µs for each",
        report["elapsed_s"].as_f64().unwrap()
    );
    let peaks: Vec<f64> = mib
        .chunks(mib.len().div_ceil(10))
        .map(|tenth| tenth.iter().copied().fold(0.0, f64::max))
        .collect();
    println!("  most MiB of memory in each tenth of the run: {peaks:.0?}");
    sleep(Duration::from_secs(6)).await;
    until_idle(&ours).await;
    let bytes: f64 = output(ours.processes.command("du", "-sB1 n0/index"))
        .split_whitespace()
        .next()
        .unwrap()
        .parse()
        .unwrap();
    println!(
        "  bytes in the index for each value: {:.0}",
        bytes / devices as f64
    );
}

/// Devices connect to three nodes at the same moment, read, and wait in long polls.
pub async fn storm(binary: &Path) {
    let tls = Certificate::new();
    let ours = Ringfort::start(binary, 3, Some(&tls)).await;
    let before = ours.processes.memory_kib();
    let mut most = 0.0_f64;
    let line = format!(
        "load --json --bucket bench --fleet --waiting {} --rate 10 --connections 2 --seconds 25",
        CONNECTIONS / 3
    );
    let loads = [0, 1, 2]
        .map(|node| ours.remote(node, &line))
        .map(|load| spawn_blocking(|| output(load)));
    while !loads.iter().all(|load| load.is_finished()) {
        most = most.max(ours.processes.memory_kib());
        sleep(Duration::from_millis(500)).await;
    }
    for (node, load) in loads.into_iter().enumerate() {
        let report: Value = serde_json::from_str(&load.await.unwrap()).unwrap();
        let mut http = Http::open(ours.ports[node], &ours.token, Some(&tls))
            .await
            .unwrap();
        let events = http
            .send(Method::GET, "/v1/events?follow=false", "".into())
            .await
            .unwrap();
        let count = |kind| {
            String::from_utf8_lossy(&events)
                .matches(&format!("event: {kind}\n"))
                .count()
        };
        println!(
            "node {node}: {}; suspected others {} times",
            report["waiting"],
            count("member_suspect")
        );
        assert!(
            count("member_down") == 0 && count("node_started") > 0,
            "{}",
            String::from_utf8_lossy(&events)
        );
    }
    println!(
        "  no node was taken for dead; at most {:.1} KiB for each waiting device",
        (most - before) / CONNECTIONS as f64
    );
}
