//! The long runs of sinks (`tests/run --long sinks`): a million changes into PostgreSQL under faults,
//! and what a sink costs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use ringfort::cli::client::Client;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::api::get;
use crate::support::cluster::{Cluster, free_ports, kill};
use crate::support::sinks::{self, create};
use crate::support::{self, Ask, Ended, assert_speed, eventually, spawn_logged};

const KILL_EVERY: Duration = Duration::from_secs(20);
const CHANGES_A_SECOND: u64 = 5000;
const BATCH: u64 = 100;

fn changes() -> u64 {
    std::env::var("RINGFORT_CHANGES").map_or(1_000_000, |changes| changes.parse().unwrap())
}

#[track_caller]
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Debian's server, with a socket in its own directory.
struct Postgres(tempfile::TempDir);

impl Postgres {
    fn start() -> Self {
        let this = Self(tempfile::tempdir().unwrap());
        fs::set_permissions(this.0.path(), fs::Permissions::from_mode(0o777)).unwrap();
        output(
            this.tool("initdb")
                .args(["-A", "trust", "-U", "postgres", "-E", "UTF8", "-D", "data"]),
        );
        let options = format!("-c listen_addresses='' -k {}", this.0.path().display());
        output(
            this.tool("pg_ctl")
                .args(["-D", "data", "-l", "log", "-w", "-o", &options, "start"]),
        );
        this
    }

    /// The server refuses to run as root.
    fn tool(&self, name: &str) -> Command {
        let version = fs::read_dir("/usr/lib/postgresql")
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .max()
            .unwrap();
        let in_front: &[&str] = if rustix::process::geteuid().is_root() {
            &["runuser", "-u", "postgres", "--"]
        } else {
            &[]
        };
        let mut command = Command::new("env");
        command
            .args(in_front)
            .arg(version.join("bin").join(name))
            .current_dir(self.0.path());
        command
    }

    fn url(&self) -> String {
        format!(
            "postgresql:///postgres?user=postgres&host={}",
            self.0.path().display()
        )
    }

    fn items(&self) -> BTreeMap<String, Value> {
        let table = self.ask("SELECT key, value FROM items WHERE value IS NOT NULL");
        let pairs = table.lines().filter_map(|line| line.split_once('|'));
        pairs
            .map(|(key, value)| (key.to_owned(), serde_json::from_str(value).unwrap()))
            .collect()
    }

    fn ask(&self, query: &str) -> String {
        output(self.tool("psql").args([&self.url(), "-XAtqc", query]))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        drop(
            self.tool("pg_ctl")
                .args(["-D", "data", "-m", "immediate", "stop"])
                .output(),
        );
    }
}

fn python() -> String {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/python-tools");
    output(Command::new(tools).arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/python")))
}

/// The receiver of the manual.
struct Program(Child);

impl Program {
    fn start(python: &str, database: &Postgres, secret: &str, port: u16) -> Self {
        let mut command = Command::new(python);
        command.args([
            concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/docs/examples/sink_receiver.py"
            ),
            &port.to_string(),
        ]);
        command
            .env("SINK_SECRET", secret)
            .env("DATABASE_URL", database.url());
        Self(spawn_logged(command, &database.0.path().join("receiver")))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

/// Each key is written three times, and then deleted or written once more. So key and value name
/// one change.
fn operation(key: u64, round: u64) -> Value {
    if round == 3 && key.is_multiple_of(2) {
        json!({ "op": "delete", "bucket": "orders", "key": format!("k{key}") })
    } else {
        json!({ "op": "put", "bucket": "orders", "key": format!("k{key}"), "value": { "round": round } })
    }
}

/// Repeats each operation, at the next node, until it is acknowledged.
async fn acknowledge(clients: &[Client], mut node: usize, mut ops: Vec<Value>) {
    loop {
        let answer = clients[node % clients.len()]
            .tell(Method::POST, "/v1/batch", &json!({ "ops": ops }))
            .await;
        let mut results = answer
            .iter()
            .flat_map(|answer| answer["results"].as_array().unwrap());
        ops.retain(|_| results.next().is_none_or(|result| result["status"] != 200));
        if ops.is_empty() {
            return;
        }
        node += 1;
        sleep(Duration::from_millis(50)).await;
    }
}

/// Writes these keys four times each, at most `rate` changes a second. `name` maps a number to its
/// key.
async fn write(
    clients: &[Client],
    groups: u64,
    rate: u64,
    name: impl Fn(u64) -> u64,
    acked: &AtomicU64,
) {
    let next = AtomicU64::new(0);
    let began = Instant::now();
    let writer = async |node: usize| {
        while let group = next.fetch_add(1, Ordering::SeqCst)
            && group < groups
        {
            sleep(
                Duration::from_millis(group * 4 * BATCH * 1000 / rate)
                    .saturating_sub(began.elapsed()),
            )
            .await;
            for round in 0..4 {
                let ops =
                    (group * BATCH..(group + 1) * BATCH).map(|key| operation(name(key), round));
                acknowledge(clients, node + round as usize, ops.collect()).await;
                acked.fetch_add(BATCH, Ordering::SeqCst);
            }
        }
    };
    join_all((0..6).map(writer)).await;
}

async fn is_drained(client: &Client) -> bool {
    let sink = client.ask(Method::GET, "/v1/sinks/erp").await;
    sink.is_ok_and(|sink| sink["state"] == "idle" && sink["silent"] == json!([]))
}

/// Kills one node after the other, and wipes the data of the third.
async fn keep_killing(cluster: &mut Cluster, until: &AtomicBool) -> usize {
    let mut next = Instant::now() + KILL_EVERY;
    for kills in 0.. {
        while Instant::now() < next {
            if until.load(Ordering::SeqCst) {
                return kills;
            }
            sleep(Duration::from_millis(100)).await;
        }
        next += KILL_EVERY;
        kill(cluster, kills % 3).await;
        for part in ["journal", "index"].into_iter().filter(|_| kills == 2) {
            fs::remove_dir_all(cluster.data(2).join(part)).unwrap();
        }
        // Every other time the others notice, and take its partitions over.
        sleep(Duration::from_secs(kills as u64 % 2 * 8)).await;
        cluster.start_again(kills % 3);
        cluster.ready(kills % 3).await;
    }
    unreachable!()
}

fn token_file(cluster: &Cluster) -> PathBuf {
    let file = cluster.dir.path().join("token");
    fs::write(&file, cluster.token()).unwrap();
    file
}

async fn run(cluster: &Cluster, line: &str) -> Ended {
    let mut command = support::command(cluster.dir.path(), &line.split(' ').collect::<Vec<_>>());
    command
        .args(["--url", &cluster.urls()[0], "--token-file"])
        .arg(token_file(cluster));
    tokio::task::spawn_blocking(move || support::ended(command))
        .await
        .unwrap()
}

/// The receiver's own count and sum of each hour must be those of the balance.
async fn balance_closes(client: &Client, database: &Postgres) -> bool {
    let theirs = database.ask(
        "SELECT left(id, 13), count(*), sum(('x' || left(encode(sha256(id::bytea), 'hex'), 8))::bit(32)::bigint) \
         FROM events GROUP BY 1 ORDER BY 1",
    );
    let balance = get(client, "sinks/erp/balance").await;
    let line = |it: &Value| {
        format!(
            "{}|{}|{}",
            it["hour"].as_str().unwrap(),
            it["changes"],
            it["sum"].as_str().unwrap()
        )
    };
    balance["hours"]
        .as_array()
        .unwrap()
        .iter()
        .map(line)
        .eq(theirs.lines())
}

async fn check_receiver(cluster: &Cluster, database: &Postgres) {
    let client = cluster.client(0);
    let dir = cluster.dir.path();
    let bucket = sinks::exported(cluster).await.unwrap();
    assert!(
        bucket.len() as u64 == changes() / 8,
        "{} keys",
        bucket.len()
    );
    assert!(bucket == database.items(), "{} keys", bucket.len());
    assert!(balance_closes(&client, database).await);

    let lost =
        database.ask("DELETE FROM events WHERE id = (SELECT id FROM events ORDER BY md5(id) LIMIT 1) RETURNING id");
    assert!(!balance_closes(&client, database).await);
    fs::write(dir.join("have"), database.ask("SELECT id FROM events")).unwrap();
    let compared = run(cluster, "sink balance erp --have have").await;
    assert!(compared.code != 0, "{lost}: {compared:?}");
    assert!(compared.out.trim() == lost, "{lost}: {compared:?}");
    fs::write(dir.join("missing"), compared.out).unwrap();
    assert_eq!(run(cluster, "sink resend erp --ids missing").await.code, 0);
    eventually("the resent event", async || {
        balance_closes(&client, database).await.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_change_reaches_postgresql_through_kills_a_wiped_disk_and_a_dead_receiver() {
    let mut cluster = Cluster::start(3).await;
    let database = Postgres::start();
    let port = free_ports(1);
    let python = python();
    cluster.bucket("orders", json!({ "kind": "lww" })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let made = create(
        &clients[0],
        "erp",
        &format!("http://127.0.0.1:{port}/in"),
        Value::Null,
    )
    .await;
    let start = || Program::start(&python, &database, made["secret"].as_str().unwrap(), port);
    let acked = AtomicU64::new(0);
    let has_ended = AtomicBool::new(false);
    let began = Instant::now();
    let share_is = async |eighths: u64| {
        while acked.load(Ordering::SeqCst) < changes() * eighths / 8 {
            sleep(Duration::from_millis(100)).await;
        }
        Instant::now()
    };
    let receive = async {
        let first = start();
        let down_at = share_is(1).await;
        drop(first);
        let down = share_is(7).await - down_at;
        let second = start();
        share_is(8).await;
        while !is_drained(&clients[0]).await {
            sleep(Duration::from_secs(1)).await;
        }
        has_ended.store(true, Ordering::SeqCst);
        (second, down)
    };
    let writing = write(
        &clients,
        changes() / 4 / BATCH,
        CHANGES_A_SECOND,
        |key| key,
        &acked,
    );
    let ((), kills, (_receiver, down)) =
        tokio::join!(writing, keep_killing(&mut cluster, &has_ended), receive);
    let took = began.elapsed();
    // A node that was killed last may still get entries by repair.
    eventually("a closed balance", async || {
        balance_closes(&clients[0], &database).await.then_some(())
    })
    .await;

    let number = |query| database.ask(query).parse::<u64>().unwrap();
    let arrived =
        number("SELECT count(*) FROM (SELECT DISTINCT key, value FROM events) AS changes");
    let ids = number("SELECT count(*) FROM events");
    let received = number("SELECT sum(times) FROM events");
    eprintln!(
        "{} changes in {took:.0?}, {kills} kills, receiver down for {down:.0?}: {arrived} arrived, as {ids} ids in {received} events",
        changes()
    );
    assert_eq!(arrived, changes());
    assert!(
        (received - arrived) * 100 <= arrived * 2,
        "too many repeats"
    );
    check_receiver(&cluster, &database).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_writes_reach_postgresql_through_kills_splits_and_a_wrong_clock() {
    let mut cluster = Cluster::start(3).await;
    let database = Postgres::start();
    let port = free_ports(1);
    let client = cluster.client(0);
    cluster.bucket("orders", json!({ "kind": "strong" })).await;
    let made = create(
        &client,
        "erp",
        &format!("http://127.0.0.1:{port}/in"),
        Value::Null,
    )
    .await;
    let _receiver = Program::start(&python(), &database, made["secret"].as_str().unwrap(), port);
    let sinks::Writes {
        acked,
        refused,
        unknown,
        faults,
    } = sinks::write_under_faults(&mut cluster, changes() as usize / 10, 48).await;
    let arrived = || -> BTreeSet<u64> {
        database
            .ask("SELECT value FROM events")
            .lines()
            .map(|it| it.parse().unwrap())
            .collect()
    };
    eventually("all writes", async || {
        (is_drained(&client).await && arrived().is_superset(&acked)).then_some(())
    })
    .await;
    eventually("an equal table", async || {
        (sinks::exported(&cluster).await? == database.items()).then_some(())
    })
    .await;
    eventually("a closed balance", async || {
        balance_closes(&client, &database).await.then_some(())
    })
    .await;
    let arrived = arrived();
    let [acked, refused, unknown] =
        [acked, refused, unknown].map(|it| (it.intersection(&arrived).count(), it.len()));
    let events = database.ask("SELECT sum(times) FROM events");
    eprintln!(
        "{faults} faults, {events} events; arrived and sent: acknowledged {acked:?}, refused {refused:?}, unknown {unknown:?}"
    );
    assert_eq!(acked.0 + unknown.0, arrived.len());
}

/// A receiver that takes everything while the flag is set, and reads nothing.
async fn bin(is_up: Arc<AtomicBool>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/in", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let status = if is_up.load(Ordering::SeqCst) {
                204
            } else {
                503
            };
            let service = service_fn(move |request: Request<Incoming>| async move {
                drop(request.into_body().collect().await);
                Response::builder()
                    .status(status)
                    .body(Empty::<Bytes>::new())
            });
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
    url
}

/// Durable writes a second: 64 connections, 10,000 keys, values of 1 KiB.
async fn write_rate(cluster: &Cluster, bucket: &str) -> f64 {
    let report = run(
        cluster,
        &format!("load --json --mix 0 --rate 0 --seconds 4 --size 1024 --bucket {bucket}"),
    )
    .await
    .json();
    assert_eq!(report["failed"], 0, "{report}");
    report["answered"].as_f64().unwrap() / 4.0
}

/// Of the largest worker, once it rests.
async fn resident_mib(clients: &[Client]) -> u64 {
    sleep(Duration::from_secs(20)).await;
    let mut most = 0;
    for client in clients {
        let status = fs::read_to_string(format!(
            "/proc/{}/status",
            get(client, "status").await["worker_pid"]
        ))
        .unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap();
        most = most.max(line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024);
    }
    most
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_takes_no_memory_and_drains_faster_than_writes_come() {
    let cluster = Cluster::start(3).await;
    let is_up = Arc::new(AtomicBool::new(false));
    cluster.bucket("orders", json!({ "kind": "lww" })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    create(
        &clients[0],
        "erp",
        &bin(Arc::clone(&is_up)).await,
        Value::Null,
    )
    .await;
    let mut memory = vec![resident_mib(&clients).await];
    let mut writing = Duration::ZERO;
    let acked = AtomicU64::new(0);
    for count in [changes() / 10, changes() / 10 * 9] {
        let began = Instant::now();
        write(
            &clients,
            count / 4 / BATCH,
            u64::MAX,
            |key| key % 10_000,
            &acked,
        )
        .await;
        writing += began.elapsed();
        memory.push(resident_mib(&clients).await);
    }
    let sink = get(&clients[0], "sinks/erp").await;
    assert!(sink["waiting"].as_u64().unwrap() >= changes(), "{sink}");
    is_up.store(true, Ordering::SeqCst);
    // That ends the senders' pause.
    for verb in ["pause", "resume"] {
        sinks::post(&clients[0], &format!("erp/{verb}"), Value::Null).await;
        sleep(Duration::from_millis(200)).await;
    }
    let began = Instant::now();
    while !is_drained(&clients[0]).await {
        sleep(Duration::from_millis(200)).await;
    }
    let draining = began.elapsed();
    let told = format!(
        "MiB with none, a tenth and all of {} waiting: {memory:?}; written in {writing:.1?}, drained in {draining:.1?}",
        changes()
    );
    eprintln!("{told}; the log has {} bytes", sink["log_bytes"]);
    assert_speed(memory[2] <= memory[1] + 50, &told);
    assert_speed(draining < writing, &told);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_with_a_sink_keep_half_of_their_speed() {
    let cluster = Cluster::start(3).await;
    for bucket in ["orders", "plain"] {
        cluster.bucket(bucket, json!({ "kind": "lww" })).await;
    }
    create(
        &cluster.client(0),
        "erp",
        &bin(Arc::new(AtomicBool::new(true))).await,
        Value::Null,
    )
    .await;
    let mut rounds = Vec::new();
    for _ in 0..7 {
        let without = write_rate(&cluster, "plain").await;
        let with = write_rate(&cluster, "orders").await;
        eventually("an empty backlog", async || {
            is_drained(&cluster.client(0)).await.then_some(())
        })
        .await;
        sleep(Duration::from_secs(3)).await;
        rounds.push((with / without, with, without));
    }
    rounds.sort_by(|one, other| one.0.total_cmp(&other.0));
    eprintln!("ratio, writes a second with a sink and without: {rounds:.2?}");
    assert_speed(rounds[rounds.len() / 2].0 >= 0.5, format!("{rounds:.2?}"));
}
