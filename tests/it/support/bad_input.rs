//! A node that receives bad input, and a well-behaved client that it must keep serving.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::cli::client::Client;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::timing::throttle;
use crate::support::wire::Wire;
use crate::support::{self, Node, assert_speed, call, client};

pub const MIB: u64 = 1024 * 1024;

/// A node with something in it, and those who use it.
pub struct Bench {
    pub node: Node,
    /// Host and port.
    pub address: String,
    /// May do everything.
    pub token: String,
    pub client: Client,
    _dir: tempfile::TempDir,
}

impl Bench {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            ("RINGFORT_NAME", "n1"),
            ("RINGFORT_NAMES", "10.0.0.5,store.example"),
        ];
        let node = Node::start_with(&dir.path().join("data"), &[], &names).await;
        for (bucket, kind) in [("s", "siblings"), ("l", "lww"), ("good", "lww")] {
            let path = format!("/v1/buckets/{bucket}");
            let definition = json!({ "kind": kind }).to_string();
            let made = call(&node.owner(), "PUT", &path, &[], definition).await;
            assert_eq!(made.status, 201);
        }
        let url = node.url().await;
        let token = node.token("bench", &["admin", "data"]).await;
        let client = client(&url, Some(&token));
        for path in ["/v1/kv/s/k", "/v1/kv/l/k", "/v1/kv/s/two", "/v1/kv/s/two"] {
            assert_eq!(
                call(&client, "PUT", path, &[], path.to_owned())
                    .await
                    .status,
                200
            );
        }
        let address = url.strip_prefix("http://").unwrap().to_owned();
        Self {
            node,
            address,
            token,
            client,
            _dir: dir,
        }
    }

    /// Everything that a request could have changed. Bucket `good` belongs to the well-behaved.
    async fn state(&self) -> BTreeMap<String, String> {
        let owner = self.node.owner();
        let mut state = BTreeMap::new();
        for path in [
            "/v1/buckets",
            "/v1/tokens",
            "/v1/users",
            "/v1/buckets/s/export",
            "/v1/buckets/l/export",
        ] {
            let reply = call(&owner, "GET", path, &[], "").await;
            assert_eq!(reply.status, 200, "{reply:?}");
            state.insert(path.to_owned(), reply.text().to_owned());
        }
        state
    }

    /// Nothing has changed, and the process is the same.
    pub async fn unharmed(&self, what: &str, attack: impl AsyncFnOnce(&Self)) {
        let before = self.state().await;
        let worker = self.worker().await;
        attack(self).await;
        assert_eq!(self.state().await, before, "{what}");
        assert_eq!(
            self.worker().await,
            worker,
            "{what}: the process is the same"
        );
        assert!(
            !self.node.log().contains("panicked"),
            "{what}:\n{}",
            self.node.log()
        );
    }

    pub async fn worker(&self) -> u64 {
        self.node.status().await["worker_pid"].as_u64().unwrap()
    }

    /// Resident bytes of the process that serves.
    pub async fn resident(&self) -> u64 {
        self.memory("VmRSS:").await
    }

    /// The most that were resident so far.
    pub async fn peak(&self) -> u64 {
        self.memory("VmHWM:").await
    }

    async fn memory(&self, field: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.worker().await)).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// Resident bytes once the node has been idle and has given back what it does not need.
    pub async fn resident_at_rest(&self, at_most: u64) -> u64 {
        let stored = call(
            &self.client,
            "PUT",
            "/v1/kv/good/rest",
            &[],
            "so that there is something to flush",
        )
        .await;
        assert_eq!(stored.status, 200);
        let mut least = u64::MAX;
        let deadline = Instant::now() + support::TIMEOUT;
        while least > at_most && Instant::now() < deadline {
            least = least.min(self.resident().await);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        least
    }

    /// Sends bytes on a connection of their own and returns all that is answered until the node
    /// closes it. What waits for more is told after a while that there is none.
    pub async fn raw(&self, bytes: &[u8]) -> Answered {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        let (mut from, mut to) = stream.split();
        // The node may refuse before all is sent.
        let writing = async {
            let _refused = to.write_all(bytes).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let _closed = to.shutdown().await;
            std::future::pending::<()>().await;
        };
        let mut text = Vec::new();
        let reading = async { from.read_to_end(&mut text).await };
        let closed = tokio::select! {
            () = writing => false,
            _reset = reading => true,
            () = tokio::time::sleep(Duration::from_secs(30)) => false,
        };
        Answered {
            closed,
            text: String::from_utf8_lossy(&text).into_owned(),
        }
    }
}

/// What came back on a raw connection.
#[derive(Debug)]
pub struct Answered {
    pub closed: bool,
    pub text: String,
}

impl Answered {
    /// The statuses of all answers.
    pub fn statuses(&self) -> Vec<u16> {
        let lines = self
            .text
            .match_indices("HTTP/1.1 ")
            .map(|(at, _)| &self.text[at + 9..at + 12]);
        lines.map(|status| status.parse().unwrap()).collect()
    }
}

/// How those fared who did nothing wrong.
pub struct WellBehaved {
    micros: Vec<u64>,
    refused: usize,
}

impl WellBehaved {
    /// Stores and reads a small value again and again, on connections that are new now and then,
    /// until told to stop.
    pub async fn during(bench: &Bench, attack: impl Future<Output = ()>) -> Self {
        let url = format!("http://{}", bench.address);
        let mut seen = Self {
            micros: Vec::new(),
            refused: 0,
        };
        let mut attack = std::pin::pin!(attack);
        let mut wire = Wire::open(&url, &bench.token).await;
        for round in 0_u64.. {
            let began = Instant::now();
            let exchange = async {
                if round % 10 == 9 {
                    wire = Wire::try_open(&url, &bench.token).await?;
                }
                let key = format!("k{}", round % 100);
                let (stored, _) = wire.put("good", &key).await?;
                let (read, _) = wire
                    .ask(Method::GET, &format!("/v1/kv/good/{key}"), "")
                    .await?;
                Some((stored, read))
            };
            tokio::select! {
                answer = exchange => {
                    seen.micros.push(began.elapsed().as_micros() as u64);
                    seen.refused += usize::from(answer != Some((200, 200)));
                    if answer.is_none() {
                        wire = Wire::open(&url, &bench.token).await;
                    }
                }
                // However slow the machine is, one round is waited for.
                () = &mut attack, if !seen.micros.is_empty() => break,
                () = tokio::time::sleep(support::TIMEOUT) => panic!("round {round} has no answer"),
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
            throttle().await;
        }
        seen.micros.sort_unstable();
        seen
    }

    /// All of them were served, and none waited for long. A put and a get each; a write is on disk
    /// when it is answered.
    pub fn check(&self, what: &str) {
        let at = |share: usize| {
            self.micros[(self.micros.len() * share / 1000).min(self.micros.len() - 1)] as f64
                / 1000.0
        };
        let median = at(500);
        let p99 = at(990);
        let most = at(1000);
        eprintln!(
            "{what}: {} rounds, p50 {median:.1} ms, p99 {p99:.1} ms, max {most:.1} ms",
            self.micros.len()
        );
        assert!(!self.micros.is_empty(), "{what}: nobody was served");
        assert_eq!(self.refused, 0, "{what}: of {}", self.micros.len());
        assert_speed(p99 < 3000.0, format!("{what}: p99 {p99} ms"));
    }
}
