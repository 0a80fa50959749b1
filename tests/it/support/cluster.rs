//! Runs a cluster through `ringfort dev`, and kills, stops or cuts off its nodes.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Instant;

use hyper::Method;
use ringfort::cli::client::{Client, Target};
use ringfort::net::client::full_body;
use ringfort::store::data_dir::DataDir;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::{Value, json};

use crate::support::process::has_thread_in;
use crate::support::timing::{TIMEOUT, backoff, eventually_within};
use crate::support::{self, call, client, eventually, spawn_logged};

/// Cuts lanes of all nodes: it names a file that lists them.
const CUT_FILE: &str = "RINGFORT_TEST_CUT_FILE";

/// `ringfort dev` with several nodes.
pub struct Cluster {
    pub dir: tempfile::TempDir,
    dev: Child,
    pub document: Value,
    /// Nodes that were started again, outside of `dev`.
    again: Vec<Child>,
}

/// The first of up to 31 free ports. No other test gets them before this one ends.
pub fn free_ports(count: u16) -> u16 {
    const BLOCK: u16 = 32;
    assert!(count < BLOCK);
    // A socket on the last port of a block marks it as taken, also while the test has no server on
    // the others.
    let reserve = |base: &u16| {
        TcpListener::bind(("127.0.0.1", base + BLOCK - 1))
            .map(std::mem::forget)
            .is_ok()
    };
    let fits = |base: &u16| {
        (*base..base + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    // Below those that the system gives to clients: theirs stay taken for a while.
    let first = 10_000 + u16::try_from(std::process::id() % 625).unwrap() * BLOCK;
    (first..32_000)
        .step_by(BLOCK.into())
        .filter(reserve)
        .find(fits)
        .unwrap()
}

impl Cluster {
    pub async fn start(nodes: u16) -> Self {
        Self::start_of(support::BINARY, nodes).await
    }

    pub async fn start_of(binary: &str, nodes: u16) -> Self {
        Self::start_by(Command::new(binary), nodes).await
    }

    async fn start_by(command: Command, nodes: u16) -> Self {
        Self::start_in(
            tempfile::tempdir().unwrap(),
            command,
            &["--nodes", &nodes.to_string()],
        )
        .await
    }

    /// Runs `dev` in `dir` with these arguments.
    pub async fn start_in(
        dir: tempfile::TempDir,
        mut command: Command,
        arguments: &[&str],
    ) -> Self {
        // Cuts nothing as long as it is not there.
        let cuts = dir.path().join("cuts");
        // What the nodes print is looked for in its log.
        command.args(["dev", "-v"]).args(arguments).args([
            "--port",
            &free_ports(18).to_string(),
            "--data",
        ]);
        command
            .arg(dir.path().join("d"))
            .current_dir(dir.path())
            .env(CUT_FILE, cuts);
        let mut dev = spawn_logged(command, &dir.path().join("log"));
        let file = dir.path().join("d/dev.json");
        let log = dir.path().join("log");
        // An unoptimised binary on a busy machine needs minutes to import the airports.
        let timeout = if arguments.contains(&"--import") {
            10 * TIMEOUT
        } else {
            TIMEOUT
        };
        let document = eventually_within(timeout, "dev.json", async || {
            let ended = dev.try_wait().unwrap();
            assert!(
                ended.is_none(),
                "{ended:?}: {}",
                std::fs::read_to_string(&log).unwrap_or_default()
            );
            std::fs::read(&file)
                .ok()
                .map(|text| serde_json::from_slice::<Value>(&text).unwrap())
        })
        .await;
        Self {
            dir,
            dev,
            document,
            again: Vec::new(),
        }
    }

    pub fn urls(&self) -> Vec<String> {
        self.document["endpoints"]
            .as_array()
            .unwrap()
            .iter()
            .map(|url| url.as_str().unwrap().to_owned())
            .collect()
    }

    /// Cuts these lanes between all nodes; none: heals them.
    pub fn cut(&self, lanes: &str) {
        let file = self.dir.path().join("cuts");
        let next = self.dir.path().join("cuts.next");
        std::fs::write(&next, lanes).unwrap();
        std::fs::rename(next, file).unwrap();
    }

    pub fn token(&self) -> &str {
        self.document["admin_token"].as_str().unwrap()
    }

    pub fn client(&self, node: usize) -> Client {
        client(&self.urls()[node], Some(self.token()))
    }

    pub fn pid(&self, node: usize) -> Pid {
        let pid = self.document["nodes"][node]["pid"].as_i64().unwrap();
        Pid::from_raw(i32::try_from(pid).unwrap()).unwrap()
    }

    pub fn data(&self, node: usize) -> PathBuf {
        PathBuf::from(self.document["nodes"][node]["data"].as_str().unwrap())
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        kill_process_group(self.pid(node), signal).unwrap();
        // A process stops only when one of its threads gets a processor. Until then the others may
        // still answer.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(2);
        while signal == Signal::STOP
            && has_thread_in(self.pid(node), &["R", "S"])
            && std::time::Instant::now() < deadline
        {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// Starts a node again with what its directory remembers.
    pub fn start_again(&mut self, node: usize) {
        let mut command = Command::new(support::BINARY);
        command.args(["run", "--data"]);
        command
            .arg(self.data(node))
            .env(CUT_FILE, self.dir.path().join("cuts"));
        let child = spawn_logged(command, &self.dir.path().join("log"));
        self.document["nodes"][node]["pid"] = json!(child.id());
        self.again.push(child);
    }

    pub async fn bucket(&self, name: &str, definition: Value) {
        let path = format!("/v1/buckets/{name}");
        let made = call(&self.client(0), "PUT", &path, &[], definition.to_string()).await;
        assert_eq!(made.status, 201, "{made:?}");
    }

    pub async fn ready(&self, node: usize) {
        let client = self.client(node);
        let began = Instant::now();
        loop {
            let problem = match client
                .send(Method::GET, "/readyz", &[], full_body(""))
                .await
            {
                Ok(answer) if answer.head.status == 200 => return,
                Ok(answer) => format!(
                    "{:?}",
                    answer.json().await.map_err(|failure| failure.message)
                ),
                Err(failure) => failure.message,
            };

            assert!(
                began.elapsed() < TIMEOUT,
                "node {} is not ready: {problem}",
                node + 1
            );
            tokio::time::sleep(backoff(began.elapsed())).await;
        }
    }

    /// Through the control socket of a node.
    pub fn owner(&self, node: usize) -> Client {
        Client::new(Target::Socket(self.data(node).join("ctl.sock")), None)
    }

    /// The whole audit as a node has it: the history of the control state, as far as somebody gave
    /// it.
    async fn audit(&self, node: usize) -> Option<Vec<Value>> {
        let mut entries: Vec<Value> = Vec::new();
        loop {
            let after = entries
                .last()
                .map_or(0, |entry| entry["seq"].as_u64().unwrap());
            let page = call(
                &self.owner(node),
                "GET",
                &format!("/v1/audit?after={after}"),
                &[],
                "",
            )
            .await;
            let more = (page.status == 200).then(|| page.json())?["entries"]
                .as_array()?
                .clone();
            if more.is_empty() {
                return Some(entries);
            }
            entries.extend(more);
        }
    }

    /// Waits until every node tells the same audit up to its last entry. Each carries a hash of all
    /// before it.
    pub async fn has_one_history(&self, nodes: &[usize]) -> Vec<Value> {
        eventually("one history", async || {
            let mut told = Vec::new();
            for node in nodes {
                told.push(self.audit(*node).await?);
            }
            told.windows(2)
                .all(|pair| pair[0] == pair[1])
                .then(|| told.remove(0))
        })
        .await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 0..self.urls().len() {
            // A stopped one would not hear it.
            let _gone = kill_process_group(self.pid(node), Signal::KILL);
        }
        let _gone = kill_process(
            Pid::from_raw(i32::try_from(self.dev.id()).unwrap()).unwrap(),
            Signal::TERM,
        );
        let _reaped = self.dev.wait();
        for child in &mut self.again {
            let _reaped = child.wait();
        }
    }
}

/// Rounds of each fault; the bench behind a flag of `tests/run` has more.
pub fn rounds() -> usize {
    std::env::var("RINGFORT_FAULT_ROUNDS")
        .ok()
        .and_then(|rounds| rounds.parse().ok())
        .unwrap_or(1)
}

/// Ends a node and waits until its directory is free.
pub async fn kill(cluster: &Cluster, node: usize) {
    cluster.signal(node, Signal::KILL);
    let data = cluster.data(node);
    eventually("the end of the node", async || {
        DataDir::open(&data).is_ok().then_some(())
    })
    .await;
}

/// Where a node listens to others, as another one has noted it for its crash senders, once all
/// have.
pub async fn peer_address(cluster: &Cluster, of: u64) -> String {
    for node in 0..3 {
        eventually("whom a crash sender calls is noted", async || {
            let list =
                std::fs::read_to_string(cluster.data(node).join("blackbox/peers.json")).ok()?;
            (list.matches("\"node\"").count() == 2).then_some(())
        })
        .await;
    }
    let list = std::fs::read(cluster.data(0).join("blackbox/peers.json")).unwrap();
    let list: Value = serde_json::from_slice(&list).unwrap();
    let peer = list["peers"]
        .as_array()
        .unwrap()
        .iter()
        .find(|peer| peer["node"] == of)
        .unwrap();
    peer["addresses"][0].as_str().unwrap().to_owned()
}

/// A node's end in order, and that it is over.
pub async fn stopped(cluster: &Cluster, node: usize) {
    eventually("its run is marked", async || {
        cluster
            .data(node)
            .join("blackbox/running.json")
            .exists()
            .then_some(())
    })
    .await;
    kill_process(cluster.pid(node), Signal::TERM).unwrap();
    eventually("it has stopped", async || {
        let is_marked = cluster.data(node).join("blackbox/running.json").exists();
        (!is_marked && !cluster.data(node).join("ctl.sock").exists()).then_some(())
    })
    .await;
}
