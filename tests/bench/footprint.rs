//! What a small site takes: the time to start and to import, its memory, and its disk after a
//! removal.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use hyper::Method;
use hyper::body::Bytes;
use serde_json::Value;
use tokio::time::sleep;

use crate::clients::Http;
use crate::process::{Processes, free_ports, status_mib};
use crate::ringfort::{Ringfort, output};
use crate::scale::{seconds_of, until_idle};
use crate::{median, setting, speed};

/// From an empty directory until `/readyz` answers 200.
async fn start_ms(binary: &Path) -> f64 {
    let ports = free_ports(2);
    let mut processes = Processes::new();
    let line = format!(
        "run --data n0 --listen http://127.0.0.1:{} --peer-listen 127.0.0.1:{}",
        ports[0], ports[1]
    );
    let ready = async || {
        Http::open(ports[0], "none", None)
            .await?
            .send(Method::GET, "/readyz", Bytes::new())
            .await
    };
    let began = Instant::now();
    processes.spawn(processes.command(binary, &line));
    while ready().await.is_none() {
        assert!(began.elapsed().as_secs() < 30, "the node does not start");
        sleep(Duration::from_millis(1)).await;
    }
    began.elapsed().as_secs_f64() * 1000.0
}

pub async fn start(binary: &Path) {
    println!(
        "MB of the binary: {:.1}",
        fs::metadata(binary).unwrap().len() as f64 / 1e6
    );
    let mut times = Vec::new();
    for _ in 0..setting("ROUNDS", 5) {
        times.push(start_ms(binary).await);
    }
    println!(
        "ms from the start until a node is ready: {:.0} {times:.0?}",
        median(times.clone())
    );
    let with_airports = async |nodes| {
        let ours = Ringfort::start(binary, nodes, None).await;
        let airports = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/airports.csv");
        fs::copy(airports, ours.processes.dir().join("airports.csv")).unwrap();
        let seconds = seconds_of(&ours, "import airports airports.csv --key icao");
        println!("seconds to import the airports into a cluster of {nodes}: {seconds:.2}");
        ours
    };
    drop(with_airports(1).await);
    let ours = with_airports(3).await;
    sleep(Duration::from_secs(60)).await;
    for node in 0..3 {
        let status: Value =
            serde_json::from_str(&output(ours.as_owner(node, "status --json"))).unwrap();
        let mib = |field| status_mib(&status["worker_pid"].to_string(), field);
        println!(
            "  MiB of a worker a minute later: {:.0} resident, {:.0} anonymous",
            mib("VmRSS:"),
            mib("RssAnon:")
        );
    }
}

/// One node stores 250 MiB and removes them.
pub async fn reclaim(binary: &Path) {
    const VALUES: usize = 2560;
    for way in ["bucket rm", "deletes"] {
        let ours = Ringfort::start(binary, 1, None).await;
        let to_each_key = async |method: Method, body: &'static [u8]| {
            let mut http = Http::open(ours.ports[0], &ours.token, None).await.unwrap();
            for key in 0..VALUES {
                http.send(
                    method.clone(),
                    &format!("/v1/kv/bench/k{key}"),
                    Bytes::from_static(body),
                )
                .await
                .unwrap();
            }
        };
        // `du` fails if a file vanishes while it counts.
        let mib = || {
            let counted = ours
                .processes
                .command("du", "-sm n0")
                .output()
                .ok()
                .filter(|du| du.status.success())?;
            String::from_utf8(counted.stdout)
                .ok()?
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        };
        to_each_key(Method::PUT, &speed::NOISE[..100 * 1024]).await;
        // Until the index has taken everything from the journal.
        sleep(Duration::from_secs(10)).await;
        until_idle(&ours).await;
        let before = ours.processes.until("size", async || mib()).await;
        match way {
            "deletes" => to_each_key(Method::DELETE, b"").await,
            _ => drop(ours.run("bucket rm bench")),
        }
        let began = Instant::now();
        let after = ours
            .processes
            .until("free space", async || {
                mib().filter(|now| now + 200 <= before)
            })
            .await;
        println!(
            "{way}: from {before} to {after} MiB in {:.0} s",
            began.elapsed().as_secs_f64()
        );
    }
}
