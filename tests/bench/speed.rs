//! Rates beside other servers: a closed loop over 64 connections, 10,000 keys, random values of 1 KiB, interleaved rounds.

use std::path::Path;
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
use crate::{compare, setting};

const CLIENTS: usize = 64;
const KEYS: usize = 10_000;
const WARM_UP: Duration = Duration::from_millis(500);
/// New connections of one round.
const HANDSHAKES: usize = 3200;

/// Values are cut from it, so that no server can compress them.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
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

impl Client {
    async fn write(&mut self, key: usize) -> Option<()> {
        let value = &NOISE[key * 7919 % (NOISE.len() - VALUE_BYTES)..][..VALUE_BYTES];
        match self {
            Self::Ringfort(http) => {
                http.send(Method::PUT, &format!("/v1/kv/bench/k{key}"), Bytes::from_static(value)).await.map(drop)
            }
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
    fn processes(self) -> &'a Processes {
        match self {
            Self::Ringfort(ours) => &ours.processes,
            Self::Etcd(peer) | Self::Redis(peer) | Self::Nginx(peer) => &peer.processes,
        }
    }

    async fn open(self, number: usize) -> Option<Client> {
        let port = |ports: &[u16]| ports[number % ports.len()];
        Some(match self {
            Self::Ringfort(ours) => Client::Ringfort(Http::open(port(&ours.ports), &ours.token, None).await?),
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

    /// Requests a second, and the server's processor time for each. Any failure ends the benchmark.
    async fn round(self, writes: bool) -> (f64, f64) {
        let clients = join_all((0..CLIENTS).map(|number| self.open(number))).await;
        let from = Instant::now() + WARM_UP;
        let span = Duration::from_secs(setting("SECONDS_EACH", 3));
        let start = |(number, client): (usize, Option<Client>)| {
            tokio::spawn(async move {
                let mut client = client.unwrap();
                let mut random = number;
                let mut counted = 0.0;
                loop {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    let key = (random >> 33) % KEYS;
                    if writes { client.write(key).await } else { client.read(key).await }.expect("a good answer");
                    match Instant::now() {
                        now if now >= from + span => return counted,
                        now => counted += f64::from(now >= from),
                    }
                }
            })
        };
        let tasks: Vec<_> = clients.into_iter().enumerate().map(start).collect();
        tokio::time::sleep_until(from.into()).await;
        let before = self.processes().processor_us();
        let done: f64 = join_all(tasks).await.into_iter().map(Result::unwrap).sum();
        (done / span.as_secs_f64(), (self.processes().processor_us() - before) / done)
    }
}

async fn race(what: &str, writes: bool, ours: &Ringfort, peers: &[(&str, Server<'_>)]) {
    let servers: Vec<_> = [Server::Ringfort(ours)].into_iter().chain(peers.iter().map(|(_, peer)| *peer)).collect();
    let mut series = vec![(Vec::new(), Vec::new()); servers.len()];
    for _ in 0..setting("ROUNDS", 5) {
        for (server, figures) in servers.iter().zip(&mut series) {
            figures.extend([server.round(writes).await]);
        }
    }
    for ((name, _), (rates, costs)) in peers.iter().zip(&series[1..]) {
        compare(&format!("{what} a second"), &series[0].0, name, rates);
        compare("  processor µs for each", &series[0].1, name, costs);
    }
}

pub async fn cluster(binary: &Path) {
    let ours = Ringfort::start(binary, 3, None).await;
    let etcd = peers::etcd().await;
    let redis = peers::redis().await;
    let peers = [("etcd", Server::Etcd(&etcd)), ("Redis", Server::Redis(&redis))];
    for server in [Server::Ringfort(&ours), peers[0].1, peers[1].1] {
        server.fill().await;
    }
    race("three nodes: durable writes", true, &ours, &peers).await;
    race("three nodes: quorum reads", false, &ours, &peers[..1]).await;
}

pub async fn node(binary: &Path) {
    let ours = Ringfort::start(binary, 1, None).await;
    let nginx = peers::nginx(None).await;
    Server::Ringfort(&ours).fill().await;
    race("one node: reads", false, &ours, &[("nginx", Server::Nginx(&nginx))]).await;
    let (rate, cost) = Server::Ringfort(&ours).round(true).await;
    println!("one node: durable writes a second: {rate:.0}, with {cost:.1} processor µs for each");
}

/// The same loads beside other binaries of Ringfort.
pub async fn releases(binary: &Path, others: &[&str]) {
    for nodes in [3, 1].into_iter().filter(|nodes| setting("NODES", *nodes) == *nodes) {
        let ours = Ringfort::start(binary, nodes as usize, None).await;
        let mut clusters = Vec::new();
        Server::Ringfort(&ours).fill().await;
        for other in others {
            clusters.push(Ringfort::start(&Path::new(other).canonicalize().unwrap(), nodes as usize, None).await);
            Server::Ringfort(clusters.last().unwrap()).fill().await;
        }
        let peers: Vec<_> = others.iter().copied().zip(clusters.iter().map(Server::Ringfort)).collect();
        race(&format!("{nodes} nodes: reads"), false, &ours, &peers).await;
        race(&format!("{nodes} nodes: durable writes"), true, &ours, &peers).await;
    }
}

/// One node with TLS and one value, and the tokens of so many devices.
pub async fn with_fleet(binary: &Path, tls: &Certificate, devices: usize) -> (Ringfort, Vec<String>) {
    let ours = Ringfort::start(binary, 1, Some(tls)).await;
    Client::Ringfort(Http::open(ours.ports[0], &ours.token, Some(tls)).await.unwrap()).write(0).await.unwrap();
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
                Http::open(port, token, Some(&tls)).await.unwrap().read(path).await.expect("the value");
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
    compare("processor µs for a new TLS connection with a fleet's token and one GET", &own, "nginx", &theirs);
}
