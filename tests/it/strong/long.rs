//! Benchmarks of a strong bucket beside etcd (`tests/run --long strong rate` and `gap`). Each has three
//! nodes on this machine. `RINGFORT_BINARY` names another binary, `ROUNDS` and `SECONDS_EACH` set
//! the length, and `etcd` comes from the `PATH`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use hyper::body::Bytes;
use ringfort::cli::client::{Client, Connection};
use ringfort::net::client::full_body;
use ringfort_bench::Channel;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::timing::setting;
use crate::support::{BINARY, Reply, assert_speed, strong};

const CLIENTS: usize = 64;
const KEYS_OF_A_CLIENT: usize = 16;
const VALUE: Bytes = Bytes::from_static(&[b'x'; 1024]);
/// etcd holds a write that it sent to a dead leader for 7 s. Clients that waited so long would
/// overstate its gap.
const TRIES_AGAIN_AFTER: Duration = Duration::from_millis(200);

async fn ringfort() -> Cluster {
    let cluster = Cluster::start_of(
        &std::env::var("RINGFORT_BINARY").unwrap_or(BINARY.to_owned()),
        3,
    )
    .await;
    strong::create(&cluster.client(0), "b").await;
    cluster
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

async fn put(connection: &mut Connection, key: &str, headers: &[(&str, &str)]) -> Option<Reply> {
    let answer = connection
        .send(
            Method::PUT,
            &format!("/v1/kv/b/{key}"),
            headers,
            full_body(VALUE),
        )
        .await
        .ok()?;
    Some(Reply::read(answer).await)
}

/// A client that knows the version of each of its keys from its last write.
enum Swapper {
    Ringfort(Connection, Box<[Option<String>; KEYS_OF_A_CLIENT]>),
    Etcd(Channel, [u64; KEYS_OF_A_CLIENT]),
}

impl Swapper {
    async fn swap(&mut self, key: &str, at: usize) {
        match self {
            Self::Ringfort(connection, etags) => {
                let condition = etags[at]
                    .as_deref()
                    .map_or(("if-none-match", "*"), |etag| ("if-match", etag));
                let reply = put(connection, key, &[condition]).await.unwrap();
                assert_eq!(reply.status, 200, "{reply:?}");
                etags[at] = Some(reply.header("etag").unwrap().to_owned());
            }
            Self::Etcd(channel, revisions) => {
                revisions[at] = channel
                    .swap(key, revisions[at], &VALUE)
                    .await
                    .expect("a transaction that succeeds");
            }
        }
    }
}

/// Successful swaps a second, after a second of warm-up. No two clients share a key.
async fn rate(name: String, open: impl AsyncFn(usize) -> Swapper) -> f64 {
    let swappers = join_all((0..CLIENTS).map(|number| open(number % 3))).await;
    let from = Instant::now() + Duration::from_secs(1);
    let span = Duration::from_secs(setting("SECONDS_EACH", 4));
    let clients = swappers
        .into_iter()
        .enumerate()
        .map(|(number, mut swapper)| {
            let prefix = format!("{name}-{number}");
            tokio::spawn(async move {
                let mut counted = 0_u32;
                for at in (0..KEYS_OF_A_CLIENT).cycle() {
                    swapper.swap(&format!("{prefix}-{at}"), at).await;
                    match Instant::now() {
                        now if now >= from + span => break,
                        now => counted += u32::from(now >= from),
                    }
                }
                counted
            })
        });
    f64::from(
        join_all(clients)
            .await
            .into_iter()
            .map(Result::unwrap)
            .sum::<u32>(),
    ) / span.as_secs_f64()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_of_compare_and_set() {
    let cluster = ringfort().await;
    let etcd = Etcd::start().await;
    let open = async |node: usize| Channel::open(etcd.ports[node]).await.unwrap();
    let shared = join_all([0, 1, 2].map(&open)).await;
    let mut probe = shared[0].clone();
    let revision = probe.swap("probe", 0, b"").await.unwrap();
    assert_eq!(
        probe.swap("probe", revision - 1, b"").await,
        None,
        "etcd compares"
    );
    let mut ratios = Vec::new();
    for round in 0..setting("ROUNDS", 5) {
        let connect = async |node| cluster.client(node).open().await.unwrap();
        let ours = rate(format!("r{round}"), async |node| {
            Swapper::Ringfort(connect(node).await, Default::default())
        })
        .await;
        // etcd's own client shares a connection. The better of both ways counts.
        let apart = rate(format!("a{round}"), async |node| {
            Swapper::Etcd(open(node).await, Default::default())
        })
        .await;
        let together = rate(format!("t{round}"), async |node| {
            Swapper::Etcd(shared[node].clone(), Default::default())
        })
        .await;
        eprintln!(
            "swaps a second: Ringfort {ours:.0}; etcd {apart:.0} over {CLIENTS} connections, {together:.0} over 3"
        );
        ratios.push(ours / apart.max(together));
    }
    let ratio = median(ratios);
    eprintln!("compare-and-set, {CLIENTS} clients: median {ratio:.2} x etcd");
    assert_speed(ratio >= 0.8, format!("{ratio:.2} x etcd"));
}

enum Writer {
    Ringfort(Client, Option<Connection>),
    Etcd(Channel),
}

impl Writer {
    async fn write(&mut self, key: &str) -> Option<()> {
        match self {
            Self::Ringfort(client, kept) => {
                let mut connection = match kept.take() {
                    Some(connection) => connection,
                    None => client.open().await.ok()?,
                };
                let reply = put(&mut connection, key, &[]).await?;
                *kept = Some(connection);
                (reply.status == 200).then_some(())
            }
            Self::Etcd(channel) => channel.put(key, &VALUE).await,
        }
    }
}

/// The longest time in ms that any one client went without a successful write. Each client stays
/// with one key, so writes to keys that the victim had no part in hide nothing.
async fn longest_gap(writers: Vec<Writer>, kill: impl FnOnce()) -> f64 {
    let kill_at = Instant::now() + Duration::from_secs(2);
    // Long enough for the others to take the victim for dead.
    let end = kill_at + Duration::from_secs(setting("SECONDS_EACH", 8));
    let clients = writers.into_iter().enumerate().map(|(number, mut writer)| {
        tokio::spawn(async move {
            let key = format!("k{number}");
            let mut last = Instant::now();
            let mut gap = Duration::ZERO;
            while last < end {
                assert!(
                    last.elapsed() < Duration::from_secs(30),
                    "writes do not go on"
                );
                if timeout(TRIES_AGAIN_AFTER, writer.write(&key))
                    .await
                    .is_ok_and(|done| done.is_some())
                {
                    gap = if Instant::now() > kill_at {
                        gap.max(last.elapsed())
                    } else {
                        gap
                    };
                    last = Instant::now();
                }
                sleep(Duration::from_millis(5)).await;
            }
            gap
        })
    });
    let clients: Vec<_> = clients.collect();
    tokio::time::sleep_until(kill_at.into()).await;
    kill();
    join_all(clients)
        .await
        .into_iter()
        .map(Result::unwrap)
        .max()
        .unwrap()
        .as_secs_f64()
        * 1000.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gap_after_a_kill() {
    let survivors = |victim: usize| (0..16).map(move |number| (victim + 1 + number % 2) % 3);
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for round in 0..setting("ROUNDS", 5) as usize {
        let cluster = ringfort().await;
        let victim = round % 3;
        let writers = survivors(victim)
            .map(|node| Writer::Ringfort(cluster.client(node), None))
            .collect();
        ours.push(longest_gap(writers, || cluster.signal(victim, Signal::KILL)).await);
        drop(cluster);
        let mut etcd = Etcd::start().await;
        let leader = etcd.leader().await;
        let channels =
            join_all(survivors(leader).map(|node| Channel::open(etcd.ports[node]))).await;
        let writers = channels
            .into_iter()
            .map(|channel| Writer::Etcd(channel.unwrap()))
            .collect();
        theirs.push(longest_gap(writers, || etcd.kill(leader)).await);
    }
    eprintln!("longest gap in ms, by round: Ringfort {ours:.0?}, etcd {theirs:.0?}");
    let ours = median(ours);
    let theirs = median(theirs);
    eprintln!("after kill -9: median {ours:.0} ms, etcd {theirs:.0} ms");
    assert_speed(ours < theirs, format!("{ours:.0} ms beside {theirs:.0} ms"));
}
