//! A JSON handler on one node, beside workerd with the same bundle, in interleaved rounds. Only
//! Ringfort checks the token.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use serde_json::Value;

use crate::clients::Http;
use crate::process::Processes;
use crate::ringfort::{Ringfort, output};
use crate::{compare, peers, setting};

/// The handlers, with esbuild and their packages; from the root of the repository.
const SOURCES: &str = "tests/it/apps/js";
const MANIFEST: &str = r#"
name = "bench"
version = "1"
fleets.bench = { keys = ["public.pem"], rate = 1_000_000 }
"#;
/// Each connection is a device of its own, because one may have only 16 open calls.
const DEVICES: usize = 64;

/// Returns the bundle that is in the package.
fn deploy(ours: &Ringfort, handler: &str) -> String {
    let dir = ours.processes.dir();
    let sources = Path::new(SOURCES).canonicalize().expect(SOURCES);
    symlink(sources.join("node_modules"), dir.join("node_modules")).unwrap();
    fs::copy(sources.join(handler), dir.join("app.js")).unwrap();
    fs::write(dir.join("app.toml"), MANIFEST).unwrap();
    ours.run("app keygen vendor.key vendor.pub");
    ours.run("config set update_keys vendor.pub");
    ours.run("app pack --key vendor.key --output app.tar.gz");
    ours.run("app apply app.tar.gz");
    output(ours.processes.command("tar", "-xzOf app.tar.gz app.js"))
}

/// The server's processor time for each request, in µs. A wrong answer ends the benchmark.
async fn round(processes: &Processes, port: u16, tokens: &[String]) -> f64 {
    let clients = join_all(tokens.iter().map(|token| Http::open(port, token, None))).await;
    let before = processes.processor_us();
    let end = Instant::now() + Duration::from_secs(setting("SECONDS_EACH", 3));
    let call = async |(device, client): (usize, Option<Http>)| {
        let mut client = client.unwrap();
        let mut done: u32 = 0;
        while Instant::now() < end {
            let reading = format!(r#"{{"room":"{device}-{done}","celsius":21.5}}"#);
            let answer = client
                .send(Method::POST, "/app/readings", reading.into())
                .await
                .expect("a good answer");
            assert_eq!(
                answer,
                format!(r#"{{"room":"{device}-{done}","isWarm":true}}"#)
            );
            done += 1;
        }
        done
    };
    let done: u32 = join_all(clients.into_iter().enumerate().map(call))
        .await
        .into_iter()
        .sum();
    (processes.processor_us() - before) / f64::from(done)
}

pub async fn run(binary: &Path) {
    for (what, handler) in [
        ("a JSON handler", "bench-plain.js"),
        ("with Hono and zod", "bench-hono.js"),
    ] {
        let ours = Ringfort::start(binary, 1, None).await;
        let tokens = ours.fleet(DEVICES);
        let workerd = peers::workerd(&deploy(&ours, handler)).await;
        for clients in [1, DEVICES] {
            let mut own = Vec::new();
            let mut theirs = Vec::new();
            for _ in 0..=setting("ROUNDS", 5) {
                own.push(round(&ours.processes, ours.ports[0], &tokens[..clients]).await);
                theirs.push(round(&workerd.processes, workerd.ports[0], &tokens[..clients]).await);
            }
            // The first round lets workerd compile its hot code.
            compare(
                &format!("{what}, {clients} at once, processor µs for each"),
                &own[1..],
                "workerd",
                &theirs[1..],
            );
        }
        let status: Value = serde_json::from_str(&ours.run("app status --json")).unwrap();
        assert_eq!(
            status["machines"][0]["restarts"], 0,
            "the time of an engine that has ended is not counted"
        );
    }
}
