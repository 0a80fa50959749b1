//! What the black box costs: processor time with it and without it, in rounds that take turns.
//! `tests/run --long black-box` measures for minutes and holds the figures against what they may be.

use std::path::{Path, PathBuf};

use ringfort::diagnostics::logs;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::{command, ended, eventually};

/// Per cent of a core that the black box may take on each node.
const BOX_PERCENT_MAX: f64 = 1.0;

/// Pairs of rounds, one with it and one without it.
const PAIRS: usize = 8;
/// Seconds of each round.
const SECONDS: u64 = 20;

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 {
        sorted[middle]
    } else {
        f64::midpoint(sorted[middle - 1], sorted[middle])
    }
}

/// Seconds of a processor that a process has had so far.
fn processor_s(pid: &Value) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let words: Vec<&str> = stat
        .rsplit_once(')')
        .unwrap()
        .1
        .split_whitespace()
        .collect();
    // Fields 14 and 15 of the line, in hundredths of a second; the state is the third.
    words[11..13]
        .iter()
        .map(|ticks| ticks.parse::<f64>().unwrap())
        .sum::<f64>()
        / 100.0
}

/// `ringfort load` to its end, beside others.
async fn load(dir: &Path, url: &str, token: &Path, words: &[&str]) -> Value {
    let common = [
        "load",
        "--json",
        "--devices",
        "1000",
        "--url",
        url,
        "--token-file",
        token.to_str().unwrap(),
    ];
    let command = command(dir, &[&common[..], words].concat());
    let run = tokio::task::spawn_blocking(move || ended(command))
        .await
        .unwrap();
    // On a busy machine some come late.
    assert!([0, 3, 4].contains(&run.code), "{}", run.err);
    run.json()
}

fn token_file(dir: &Path, token: &str) -> PathBuf {
    let path = dir.join("token");
    std::fs::write(&path, token).unwrap();
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    path
}

/// Per cent of a core that each of three nodes takes under 1,000 requests a second.
async fn busy(cluster: &Cluster, token: &Path, seconds: u64) -> Vec<f64> {
    let pids: Vec<Value> = (0..3)
        .map(|node| cluster.document["nodes"][node]["worker_pid"].clone())
        .collect();
    let seconds = seconds.to_string();
    let words = ["--rate", "334", "--seconds", &seconds, "--mix", "50"];
    let before: Vec<f64> = pids.iter().map(processor_s).collect();
    let began = std::time::Instant::now();
    let urls = cluster.urls();
    let loads = urls
        .iter()
        .map(|url| load(cluster.dir.path(), url, token, &words));
    let reports = futures_util::future::join_all(loads).await;
    let took = began.elapsed().as_secs_f64();
    let answered: u64 = reports
        .iter()
        .map(|report| report["answered"].as_u64().unwrap())
        .sum();
    assert!(answered > 0, "{reports:?}");
    pids.iter()
        .zip(before)
        .map(|(pid, before)| (processor_s(pid) - before) / took * 100.0)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_said_while_a_drill_turns_the_black_box_off_comes_when_it_is_on_again() {
    let cluster = Cluster::start(3).await;
    let has = |said: &str| {
        let lines = logs::reader(cluster.data(1).join("blackbox/peers/1/log"))
            .tail(1000)
            .unwrap_or_default();
        lines
            .iter()
            .any(|line| String::from_utf8_lossy(&line.bytes).contains(said))
    };
    cluster
        .bucket("seen", serde_json::json!({ "kind": "lww" }))
        .await;
    eventually("the box is filled", async || {
        has("\"bucket\":\"seen\"").then_some(())
    })
    .await;
    cluster.cut("no-box");
    let log = cluster.dir.path().join("log");
    eventually("it is off everywhere", async || {
        let said = std::fs::read_to_string(&log).unwrap();
        (said.matches("a drill turned the black box off").count() == 3).then_some(())
    })
    .await;
    cluster
        .bucket("later", serde_json::json!({ "kind": "lww" }))
        .await;
    // The next look at the figures would have filled it.
    let figures = || {
        logs::reader(cluster.data(0).join("blackbox/figures"))
            .tail(1000)
            .unwrap_or_default()
            .len()
    };
    assert!(!has("\"bucket\":\"later\""));
    let before = figures();
    cluster.cut("");
    eventually("it comes", async || {
        has("\"bucket\":\"later\"").then_some(())
    })
    .await;
    eventually("figures too", async || (figures() > before).then_some(())).await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn timed_the_black_box_takes_one_per_cent_of_a_core_at_the_most() {
        let cluster = Cluster::start(3).await;
        let token = token_file(cluster.dir.path(), cluster.token());
        let _warm = busy(&cluster, &token, 5).await;
        let mut with = vec![Vec::new(); 3];
        let mut without = vec![Vec::new(); 3];
        for pair in 0..PAIRS {
            // The first of a pair is with it in one, without it in the next.
            for is_on in [pair % 2 == 0, pair % 2 == 1] {
                cluster.cut(if is_on { "" } else { "no-box" });
                let percent = busy(&cluster, &token, SECONDS).await;
                let told = if is_on { &mut with } else { &mut without };
                told.iter_mut()
                    .zip(&percent)
                    .for_each(|(told, percent)| told.push(*percent));
                eprintln!(
                    "black box {}: {percent:.1?} % of a core",
                    if is_on { "on " } else { "off" }
                );
            }
        }
        for node in 0..3 {
            let differences: Vec<f64> = with[node]
                .iter()
                .zip(&without[node])
                .map(|(with, without)| with - without)
                .collect();
            let difference = median(&differences);
            eprintln!(
                "node {}: {:.2} % of a core with it, {:.2} % without it; differences {differences:.2?}, the middle one {difference:.2}",
                node + 1,
                median(&with[node]),
                median(&without[node]),
            );
            assert!(
                difference <= BOX_PERCENT_MAX,
                "node {}: {difference:.2} % of a core",
                node + 1
            );
        }
    }
}
