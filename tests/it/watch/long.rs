//! The time from a write's acknowledgement to its event, beside etcd's where `ETCD` names that
//! program.

use std::collections::BTreeMap;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use parking_lot::Mutex;
use ringfort::base::codec::{base64, from_base64};
use ringfort::cli::client::Client;
use ringfort::net::client::full_body;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, free_ports};
use crate::support::watch::watch;
use crate::support::{Ask, Reply, assert_speed, client, eventually, spawn_logged};

const WRITES: u32 = 10_000;
const WRITERS: u32 = 50;

/// When the event of each write came.
type Heard = Arc<Mutex<BTreeMap<u32, Instant>>>;

/// Writes 1,000 keys a second, prints the delays, and returns the 99th percentile of those after
/// the acknowledgement.
async fn measure(
    name: &str,
    client: &Client,
    request: fn(u32) -> (Method, String, String),
    heard: &Heard,
) -> Duration {
    let began = Instant::now();
    let writer = async |first: u32| {
        let mut connection = client.open().await.unwrap();
        let mut times = Vec::new();
        for number in (first..WRITES).step_by(WRITERS as usize) {
            tokio::time::sleep_until((began + Duration::from_millis(number.into())).into()).await;
            let (method, path, body) = request(number);
            let sent = Instant::now();
            assert_eq!(
                Reply::read(
                    connection
                        .send(method, &path, &[], full_body(body))
                        .await
                        .unwrap()
                )
                .await
                .status,
                200
            );
            times.push((number, sent, Instant::now()));
        }
        times
    };
    let times = join_all((0..WRITERS).map(writer)).await.concat();
    let rate = f64::from(WRITES) / began.elapsed().as_secs_f64();
    eventually("all events", async || {
        (heard.lock().len() == times.len()).then_some(())
    })
    .await;
    let delays = |since: fn(&(u32, Instant, Instant)) -> Instant| {
        let mut all: Vec<_> = times
            .iter()
            .map(|one| heard.lock()[&one.0].saturating_duration_since(since(one)))
            .collect();
        all.sort();
        [all[all.len() / 2], all[all.len() * 99 / 100]]
    };
    let acked = delays(|one| one.2);
    let sent = delays(|one| one.1);
    eprintln!(
        "{name}, {rate:.0} writes/s: median and p99 {acked:.1?} after the acknowledgement, {sent:.1?} after the request"
    );
    acked[1]
}

struct Etcd(Vec<Child>);

impl Drop for Etcd {
    fn drop(&mut self) {
        self.0
            .iter_mut()
            .for_each(|member| drop(member.kill().and_then(|()| member.wait())));
    }
}

/// Three members, used through their JSON gateway.
async fn measure_etcd(program: &str) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(6);
    let url = |offset: u16| format!("http://127.0.0.1:{}", port + offset);
    let all = [0, 1, 2]
        .map(|member| format!("e{member}={}", url(3 + member)))
        .join(",");
    let start = |member| {
        let mut command = Command::new(program);
        let clients = url(member);
        let peers = url(3 + member);
        command
            .args([
                "--name",
                &format!("e{member}"),
                "--initial-cluster",
                &all,
                "--log-level",
                "error",
            ])
            .current_dir(dir.path());
        command.args([
            "--listen-client-urls",
            &clients,
            "--advertise-client-urls",
            &clients,
        ]);
        command.args([
            "--listen-peer-urls",
            &peers,
            "--initial-advertise-peer-urls",
            &peers,
        ]);
        spawn_logged(command, &dir.path().join("log"))
    };
    let _members = Etcd((0..3).map(start).collect());
    let writer = client(&url(0), None);
    let watcher = client(&url(1), None);
    let heard = Heard::default();
    eventually("etcd", async || {
        watcher
            .tell(
                Method::POST,
                "/v3/kv/put",
                &json!({ "key": base64(b"ready") }),
            )
            .await
            .ok()
    })
    .await;
    let wish = json!({ "create_request": { "key": base64(b"0"), "range_end": base64(b":") } });
    let mut stream = watcher
        .send(Method::POST, "/v3/watch", &[], full_body(wish.to_string()))
        .await
        .unwrap();
    let mut unread = stream.read_chunk().await.unwrap().unwrap().to_vec();
    let noted = heard.clone();
    tokio::spawn(async move {
        while let Ok(Some(piece)) = stream.read_chunk().await {
            unread.extend(piece);
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Value = serde_json::from_slice(unread.drain(..=end).as_slice()).unwrap();
                for event in line["result"]["events"].as_array().into_iter().flatten() {
                    let key = from_base64(event["kv"]["key"].as_str().unwrap()).unwrap();
                    noted.lock().insert(
                        String::from_utf8(key).unwrap().parse().unwrap(),
                        Instant::now(),
                    );
                }
            }
        }
    });
    let put = |number: u32| {
        (
            Method::POST,
            "/v3/kv/put".to_owned(),
            json!({ "key": base64(number.to_string().as_bytes()), "value": base64(&[b'x'; 100]) })
                .to_string(),
        )
    };
    measure("etcd", &writer, put, &heard).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_an_event_follows_its_write_within_100_ms() {
    if let Ok(program) = std::env::var("ETCD") {
        measure_etcd(&program).await;
    }
    let cluster = Cluster::start(3).await;
    let heard = Heard::default();
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let mut stream = watch(&cluster.client(1), "b?values=true").await;
    let noted = heard.clone();
    tokio::spawn(async move {
        while let Ok(Some(event)) = stream.next().await {
            if let Some(key) = event.data["key"].as_str() {
                noted
                    .lock()
                    .entry(key.parse().unwrap())
                    .or_insert_with(Instant::now);
            }
        }
    });
    let put = |number| (Method::PUT, format!("/v1/kv/b/{number}"), "x".repeat(100));
    let p99 = measure("Ringfort", &cluster.client(0), put, &heard).await;
    assert_speed(p99.as_millis() <= 100, p99.as_millis());
}
