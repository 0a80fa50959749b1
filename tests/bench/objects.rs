//! Objects on three nodes: a million idle ones, and the lag of their timers.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::clients::Http;
use crate::ringfort::Ringfort;
use crate::scale::until_idle;
use crate::{compare, setting};

pub const CLIENTS: usize = 64;
/// Objects that one request calls. Their timers are 2 ms apart, which gives 500 a second.
const BATCH: usize = 50;

async fn start(binary: &Path) -> Ringfort {
    let ours = Ringfort::start(binary, 3, None).await;
    deploy(&ours);
    ours
}

pub fn deploy(ours: &Ringfort) {
    let manifest = "name = 'bench'\nversion = '1'\nobjects.Counter.bucket = 'counters'\nbuckets.strong.kind = 'strong'";
    fs::write(ours.processes.dir().join("app.toml"), manifest).unwrap();
    fs::write(
        ours.processes.dir().join("app.js"),
        include_str!("../it/apps/js/bench-objects.js"),
    )
    .unwrap();
    ours.run("config set app_unsigned true");
    ours.run("app pack --unsigned --output app.tar.gz");
    ours.run("app apply app.tar.gz");
}

/// Requests a second through the last three nodes.
pub async fn rate(ours: &Ringfort, ask: impl AsyncFn(&mut Http, usize) -> Option<()>) -> f64 {
    rate_with_finish(ours, ask, async |_, _| {}).await
}

/// Like [`rate`]. Each client ends with `finish`, whose time counts too.
pub async fn rate_with_finish(
    ours: &Ringfort,
    ask: impl AsyncFn(&mut Http, usize) -> Option<()>,
    finish: impl AsyncFn(&mut Http, usize),
) -> f64 {
    let began = Instant::now();
    let time = Duration::from_secs(setting("SECONDS_EACH", 3));
    let work = async |number: usize| {
        let mut client = Http::open(
            ours.ports[ours.ports.len() - 3 + number % 3],
            &ours.token,
            None,
        )
        .await
        .unwrap();
        let mut done = 0.0;
        while began.elapsed() < time {
            assert!(
                ask(&mut client, number).await.is_some(),
                "{}: {:?}",
                ours.name(),
                client.last_refusal
            );
            done += 1.0;
        }
        finish(&mut client, number).await;
        done
    };
    join_all((0..CLIENTS).map(work))
        .await
        .into_iter()
        .sum::<f64>()
        / began.elapsed().as_secs_f64()
}

/// Calls so many objects through the first two nodes, and returns all results.
pub async fn call_all(ours: &Ringfort, objects: usize, wish: Value) -> Vec<Value> {
    const LANES: usize = 8;
    let lane = async |lane: usize| {
        let mut client = Http::open(ours.ports[lane % 2], &ours.token, None)
            .await
            .unwrap();
        let mut wish = wish.clone();
        let mut results = Vec::new();
        for from in (lane * BATCH..objects).step_by(LANES * BATCH) {
            wish["from"] = from.into();
            wish["count"] = BATCH.into();
            let answer = client
                .post_patiently("/app/", wish.to_string().into())
                .await;
            results.extend(serde_json::from_slice::<Vec<Value>>(&answer).unwrap());
        }
        results
    };
    join_all((0..LANES).map(lane)).await.concat()
}

fn now_ms() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}

pub async fn million(binary: &Path) {
    const ROUND: Duration = Duration::from_secs(15);
    let mut all = Vec::new();
    for objects in [1_000_000, 100_000] {
        let ours = start(binary).await;
        let began = Instant::now();
        call_all(
            &ours,
            objects,
            json!({ "method": "arm", "at": now_ms() + 86_400_000, "every": 1 }),
        )
        .await;
        println!(
            "{objects} objects with timers in {:.0?}; MiB of each node: {:.0?}",
            began.elapsed(),
            ours.processes.memory_mib_of_each()
        );
        until_idle(&ours).await;
        all.push((ours, Vec::new()));
    }
    for _ in 0..setting("ROUNDS", 5) {
        let before: Vec<_> = all
            .iter()
            .map(|(ours, _)| ours.processes.processor_us())
            .collect();
        sleep(ROUND).await;
        for ((ours, percents), before) in all.iter_mut().zip(before) {
            percents.push(
                100.0 * (ours.processes.processor_us() - before) / ROUND.as_micros() as f64 / 3.0,
            );
        }
    }
    compare(
        "percent of a core for an idle node with 1,000,000",
        &all[0].1,
        "with 100,000",
        &all[1].1,
    );
    println!(
        "  MiB of each node: {:.0?}",
        all.iter()
            .map(|(ours, _)| ours.processes.memory_mib_of_each())
            .collect::<Vec<_>>()
    );
}

/// 5,000 objects wake every ten seconds. After half of the time the third machine is killed.
pub async fn timers(binary: &Path) {
    const OBJECTS: usize = 5000;
    const HALF_MS: u64 = 30_000;
    let ours = start(binary).await;
    let first_ms = now_ms() + 5000;
    call_all(
        &ours,
        OBJECTS,
        json!({ "method": "arm", "at": first_ms, "every": 10_000 }),
    )
    .await;
    sleep(Duration::from_millis(first_ms + HALF_MS - now_ms())).await;
    ours.processes.kill(2);
    sleep(Duration::from_millis(HALF_MS + 10_000)).await;
    let fired: Vec<(u64, u64)> = serde_json::from_value(
        call_all(&ours, OBJECTS, json!({ "method": "lags", "at": 0 }))
            .await
            .into(),
    )
    .unwrap();
    // The timers of the last second before the kill meet it.
    let kill_ms = first_ms + HALF_MS - 1000;
    for (what, times) in [
        ("all machines up", first_ms..kill_ms),
        ("one killed", kill_ms..kill_ms + HALF_MS),
    ] {
        let mut lags: Vec<u64> = fired
            .iter()
            .filter(|(at, _)| times.contains(at))
            .map(|(_, lag)| *lag)
            .collect();
        lags.sort_unstable();
        assert_eq!(lags.len(), times.count() / 2, "each timer counts once");
        let [half, most, all] = [50, 99, 100].map(|percent| lags[(lags.len() - 1) * percent / 100]);
        println!(
            "{what}: ms of lag of {} timers: median {half}, p99 {most}, longest {all}",
            lags.len()
        );
    }
}
