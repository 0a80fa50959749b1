//! Rates beside other servers: a closed loop over 64 connections, 10,000 keys, random values of 1
//! KiB, interleaved rounds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use hyper::body::Bytes;
use ring::rand::{SecureRandom, SystemRandom};
use ringfort_bench::Channel;

use crate::clients::{Certificate, Http, Redis, VALUE_BYTES};
use crate::peers::{self, Peer};
use crate::process::Processes;
use crate::ringfort::Ringfort;
use crate::{compare, compare_all, median, setting};

const CLIENTS: usize = 64;
const KEYS: usize = 10_000;
const WARM_UP: Duration = Duration::from_millis(500);
/// New connections of one round.
const HANDSHAKES: usize = 3200;

/// Values are cut from it, so that no server can compress them.
pub static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut noise = vec![0; 1 << 20];
    SystemRandom::new().fill(&mut noise).unwrap();
    noise
});

#[derive(Clone, Copy)]
enum Server<'a> {
    Ringfort(&'a Ringfort),
    Etcd(&'a Peer),
    Redis(&'a Peer),
    Nginx(&'a Peer),
}

enum Client {
    Ringfort(Http),
    Etcd(Channel),
    Redis(Redis),
    Nginx(Http),
}

#[derive(Clone, Copy)]
enum Load {
    Writes,
    Reads,
    /// Each connection changes a strong key of its own.
    CompareAndSet,
}

struct Round {
    per_second: f64,
    /// The server's processor time for each request.
    processor_us: f64,
    median_us: f64,
}

fn value_of(key: usize) -> &'static [u8] {
    &NOISE[key * 7919 % (NOISE.len() - VALUE_BYTES)..][..VALUE_BYTES]
}

impl Client {
    async fn request(&mut self, load: Load, number: usize, key: usize) -> Option<()> {
        match (load, self) {
            (Load::Writes, client) => client.write(key).await,
            (Load::Reads, client) => client.read(key).await,
            (Load::CompareAndSet, Self::Ringfort(http)) => {
                http.compare_and_set(
                    &format!("/v1/kv/strong/k{number}"),
                    Bytes::from_static(value_of(key)),
                )
                .await
            }
            (Load::CompareAndSet, _) => None,
        }
    }

    async fn write(&mut self, key: usize) -> Option<()> {
        let value = value_of(key);
        match self {
            Self::Ringfort(http) => http
                .send(
                    Method::PUT,
                    &format!("/v1/kv/bench/k{key}"),
                    Bytes::from_static(value),
                )
                .await
                .map(drop),
            Self::Etcd(channel) => channel.put(&format!("k{key}"), value).await,
            Self::Redis(redis) => redis.set(&format!("k{key}"), value, 1).await,
            Self::Nginx(_) => None,
        }
    }

    async fn read(&mut self, key: usize) -> Option<()> {
        match self {
            Self::Ringfort(http) => http.read(&format!("/v1/kv/bench/k{key}")).await,
            Self::Etcd(channel) => (channel.get(&format!("k{key}")).await? == 1).then_some(()),
            Self::Nginx(http) => http.read(&format!("/value?k{key}")).await,
            Self::Redis(_) => None,
        }
    }
}

impl<'a> Server<'a> {
    fn name(self) -> &'a str {
        match self {
            Self::Ringfort(ours) => ours.name(),
            Self::Etcd(_) => "etcd",
            Self::Redis(_) => "Redis",
            Self::Nginx(_) => "nginx",
        }
    }

    fn processes(self) -> &'a Processes {
        match self {
            Self::Ringfort(ours) => &ours.processes,
            Self::Etcd(peer) | Self::Redis(peer) | Self::Nginx(peer) => &peer.processes,
        }
    }

    async fn open(self, number: usize) -> Option<Client> {
        let port = |ports: &[u16]| ports[number % ports.len()];
        Some(match self {
            Self::Ringfort(ours) => {
                Client::Ringfort(Http::open(port(&ours.ports), &ours.token, None).await?)
            }
            Self::Etcd(peer) => Client::Etcd(Channel::open(port(&peer.ports)).await?),
            Self::Redis(peer) => Client::Redis(Redis::open(port(&peer.ports)).await?),
            Self::Nginx(peer) => Client::Nginx(Http::open(port(&peer.ports), "none", None).await?),
        })
    }

    async fn fill(self) {
        join_all((0..CLIENTS).map(async |number| {
            let mut client = self.open(number).await.unwrap();
            for key in (number..KEYS).step_by(CLIENTS) {
                client.write(key).await.expect("a confirmed write");
            }
        }))
        .await;
    }

    /// Any failure ends the benchmark.
    async fn round(self, load: Load, clients: usize) -> Round {
        let clients = join_all((0..clients).map(|number| self.open(number))).await;
        let from = Instant::now() + WARM_UP;
        let span = Duration::from_secs(setting("SECONDS_EACH", 3));
        let start = |(number, client): (usize, Option<Client>)| {
            tokio::spawn(async move {
                let mut client = client.unwrap();
                let mut random = number;
                let mut times_us = Vec::new();
                loop {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1_442_695_040_888_963_407);
                    let key = (random >> 33) % KEYS;
                    let began = Instant::now();
                    client
                        .request(load, number, key)
                        .await
                        .expect("a good answer");
                    match Instant::now() {
                        now if now >= from + span => return times_us,
                        now => times_us
                            .extend((now >= from).then(|| (now - began).as_secs_f64() * 1e6)),
                    }
                }
            })
        };
        let tasks: Vec<_> = clients.into_iter().enumerate().map(start).collect();
        tokio::time::sleep_until(from.into()).await;
        let before = self.processes().processor_us();
        let times_us: Vec<f64> = join_all(tasks)
            .await
            .into_iter()
            .flat_map(Result::unwrap)
            .collect();
        let done = times_us.len() as f64;
        let processor_us = (self.processes().processor_us() - before) / done;
        Round {
            per_second: done / span.as_secs_f64(),
            processor_us,
            median_us: median(times_us),
        }
    }
}

async fn race(what: &str, load: Load, clients: usize, servers: &[Server<'_>]) {
    let mut series: Vec<_> = servers.iter().map(|server| (server, Vec::new())).collect();
    for _ in 0..setting("ROUNDS", 5) {
        for (server, rounds) in &mut series {
            rounds.push(server.round(load, clients).await);
        }
    }
    let print = |what: &str, figure: fn(&Round) -> f64| {
        compare_all(
            what,
            series
                .iter()
                .map(|(server, rounds)| (server.name(), rounds.iter().map(figure).collect())),
        );
    };
    if clients == 1 {
        return print(&format!("{what}, median µs"), |round| round.median_us);
    }
    print(&format!("{what} a second"), |round| round.per_second);
    print("  processor µs for each", |round| round.processor_us);
}

async fn peer(start: impl Future<Output = Peer>) -> Option<Peer> {
    if setting("PEERS", 1) == 0 {
        None
    } else {
        Some(start.await)
    }
}

async fn filled<'a>(
    ours: &'a [Ringfort],
    peers: impl IntoIterator<Item = Server<'a>>,
) -> Vec<Server<'a>> {
    let servers: Vec<_> = ours.iter().map(Server::Ringfort).chain(peers).collect();
    for server in &servers {
        server.fill().await;
    }
    servers
}

pub async fn writes(binaries: &[PathBuf]) {
    let ours = Ringfort::start_each(binaries, 3).await;
    let etcd = peer(peers::etcd()).await;
    let redis = peer(peers::redis()).await;
    let servers = filled(
        &ours,
        etcd.iter()
            .map(Server::Etcd)
            .chain(redis.iter().map(Server::Redis)),
    )
    .await;
    race(
        "three nodes: durable writes",
        Load::Writes,
        CLIENTS,
        &servers,
    )
    .await;
}

pub async fn reads(binaries: &[PathBuf]) {
    let ours = Ringfort::start_each(binaries, 3).await;
    let etcd = peer(peers::etcd()).await;
    race(
        "three nodes: quorum reads",
        Load::Reads,
        CLIENTS,
        &filled(&ours, etcd.iter().map(Server::Etcd)).await,
    )
    .await;
}

pub async fn compare_and_set(binaries: &[PathBuf]) {
    let ours = Ringfort::start_each(binaries, 3).await;
    for cluster in &ours {
        cluster.run("bucket create strong --kind strong");
    }
    let servers: Vec<_> = ours.iter().map(Server::Ringfort).collect();
    race(
        "three nodes: compare-and-sets",
        Load::CompareAndSet,
        CLIENTS,
        &servers,
    )
    .await;
}

pub async fn latency(binaries: &[PathBuf]) {
    let ours = Ringfort::start_each(binaries, 3).await;
    let servers = filled(&ours, []).await;
    race(
        "three nodes, one client: a durable write",
        Load::Writes,
        1,
        &servers,
    )
    .await;
    race(
        "three nodes, one client: a quorum read",
        Load::Reads,
        1,
        &servers,
    )
    .await;
}

pub async fn node(binaries: &[PathBuf]) {
    let ours = Ringfort::start_each(binaries, 1).await;
    let nginx = peer(peers::nginx(None)).await;
    let writers = filled(&ours, []).await;
    let readers: Vec<_> = writers
        .iter()
        .copied()
        .chain(nginx.iter().map(Server::Nginx))
        .collect();
    race("one node: reads", Load::Reads, CLIENTS, &readers).await;
    race("one node: durable writes", Load::Writes, CLIENTS, &writers).await;
}

/// One node with TLS and one value, and the tokens of so many devices.
pub async fn with_fleet(
    binary: &Path,
    tls: &Certificate,
    devices: usize,
) -> (Ringfort, Vec<String>) {
    let ours = Ringfort::start(binary, 1, Some(tls)).await;
    Client::Ringfort(
        Http::open(ours.ports[0], &ours.token, Some(tls))
            .await
            .unwrap(),
    )
    .write(0)
    .await
    .unwrap();
    let tokens = ours.fleet(devices);
    (ours, tokens)
}

/// Each connection has a full handshake, a token that the node has never seen, and one GET.
pub async fn new_connections(binary: &Path) {
    let tls = Certificate::new();
    let (ours, tokens) = with_fleet(binary, &tls, HANDSHAKES * setting("ROUNDS", 5) as usize).await;
    let nginx = peers::nginx(Some(&tls)).await;
    let cost = async |processes: &Processes, port, path, tokens: &[String]| {
        let before = processes.processor_us();
        join_all(tokens.chunks(HANDSHAKES / CLIENTS).map(async |tokens| {
            for token in tokens {
                Http::open(port, token, Some(&tls))
                    .await
                    .unwrap()
                    .read(path)
                    .await
                    .expect("the value");
            }
        }))
        .await;
        (processes.processor_us() - before) / HANDSHAKES as f64
    };
    let mut own = Vec::new();
    let mut theirs = Vec::new();
    for tokens in tokens.chunks(HANDSHAKES) {
        own.push(cost(&ours.processes, ours.ports[0], "/v1/kv/bench/k0", tokens).await);
        theirs.push(cost(&nginx.processes, nginx.ports[0], "/value", tokens).await);
    }
    compare(
        "processor µs for a new TLS connection with a fleet's token and one GET",
        &own,
        "nginx",
        &theirs,
    );
}

/// Writers on three nodes send their next request at once, also after a refusal. The last round
/// shows the recovery.
pub async fn overload(binary: &Path) {
    const SPAN: Duration = Duration::from_secs(15);
    let ours = Ringfort::start(binary, 3, None).await;
    for writers in [640, 10_000, 640] {
        let mut clients = Vec::new();
        for number in 0..writers {
            clients.push(
                Http::open(ours.ports[number % 3], &ours.token, None)
                    .await
                    .unwrap(),
            );
        }
        let began = Instant::now();
        let write = |(number, mut client): (usize, Http)| {
            tokio::spawn(async move {
                let mut times = Vec::new();
                while began.elapsed() < SPAN {
                    let sent = Instant::now();
                    let key = (number + times.len() * writers) % KEYS;
                    let answer = client
                        .put(
                            &format!("/v1/kv/bench/k{key}"),
                            Bytes::from_static(value_of(key)),
                        )
                        .await;
                    times.push(answer.map(|()| sent.elapsed()));
                }
                times
            })
        };
        let all = join_all(clients.into_iter().enumerate().map(write)).await;
        let all: Vec<_> = all.into_iter().flat_map(Result::unwrap).collect();
        let mut acknowledged: Vec<_> = all.iter().flatten().collect();
        let rate = acknowledged.len() as f64 / began.elapsed().as_secs_f64();
        acknowledged.sort();
        let p99 = acknowledged[acknowledged.len() * 99 / 100];
        let mut failed = BTreeMap::new();
        for cause in all.iter().filter_map(|answer| answer.as_ref().err()) {
            *failed.entry(cause).or_insert(0) += 1;
        }
        println!(
            "{writers} writers: {rate:.0} a second, p99 {p99:.2?}; of {} failed {failed:?}",
            all.len()
        );
    }
}
