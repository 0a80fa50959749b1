//! Injects faults into running nodes: failing or slow syncs, kills and network splits.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ringfort::cli::client::{Client, Connection};
use ringfort::net::client::full_body;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::sleep;

use crate::support::cluster::{Cluster, kill};
use crate::support::{Ask, eventually};

/// Every fdatasync of a running process fails from now on.
pub fn fail_syncs(worker: Pid) -> Child {
    let pid = worker.as_raw_nonzero().to_string();
    let words = [
        "-f",
        "-p",
        &pid,
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        "inject=fdatasync:error=EIO",
    ];
    Command::new("strace")
        .args(words)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Every positioned read of a request fails until the returned process ends. The store's own
/// threads are spared, because a failed compaction restarts the node.
pub fn fail_reads(worker: Pid) -> Child {
    let threads = std::fs::read_dir(format!("/proc/{}/task", worker.as_raw_nonzero()))
        .unwrap()
        .map(Result::unwrap);
    let ids: Vec<_> = threads
        .filter(|thread| {
            std::fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"worker\n")
        })
        .map(|thread| thread.file_name().into_string().unwrap())
        .collect();

    let args = [
        "-p",
        &ids.join(","),
        "-o",
        "/dev/null",
        "-e",
        "trace=pread64",
        "-e",
        "inject=pread64:error=EIO",
    ];
    Command::new("strace")
        .args(args)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// The machine that something happens to, and its number.
pub const VICTIM: usize = 1;

pub async fn worker(cluster: &Cluster) -> Pid {
    let client = cluster.client(VICTIM);
    eventually("the worker's number", async || {
        let status = client.ask(hyper::Method::GET, "/v1/status").await.ok()?;
        Pid::from_raw(i32::try_from(status["worker_pid"].as_i64()?).ok()?)
    })
    .await
}

/// Every fdatasync of a running process is delayed until this is ended.
pub fn delay_syncs(worker: Pid) -> Child {
    let pid = worker.as_raw_nonzero().to_string();
    let inject = "inject=fdatasync:delay_exit=900000";
    let words = [
        "-f",
        "-p",
        &pid,
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        inject,
    ];
    Command::new("strace")
        .args(words)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Waits until strace has attached to every thread.
pub async fn await_strace(worker: Pid) {
    let is_traced = |thread: std::io::Result<std::fs::DirEntry>| {
        let status =
            std::fs::read_to_string(thread.unwrap().path().join("status")).unwrap_or_default();
        !status.contains("TracerPid:\t0")
    };

    let threads = format!("/proc/{}/task", worker.as_raw_nonzero());
    eventually("strace", async || {
        std::fs::read_dir(&threads)
            .unwrap()
            .all(is_traced)
            .then_some(())
    })
    .await;
}

/// Ends a strace that injects errors and writes its output to `trace`. A system call during which
/// strace detaches fails with `ENOSYS`, not with the injected error. So the worker is stopped first.
pub async fn detach_strace(mut strace: Child, trace: &Path, worker: Pid) {
    kill_process(worker, Signal::STOP).unwrap();
    eventually("every thread has stopped", async || {
        let output = std::fs::read_to_string(trace).unwrap();
        let threads = std::fs::read_dir(format!("/proc/{}/task", worker.as_raw_nonzero())).unwrap();
        (output.matches("stopped by SIGSTOP").count() >= threads.count()).then_some(())
    })
    .await;

    kill_process(Pid::from_child(&strace), Signal::TERM).unwrap();
    strace.wait().unwrap();
    kill_process(worker, Signal::CONT).unwrap();
}

/// The cuts that leave a node alone.
pub fn apart(node: usize) -> String {
    ["requests", "bulk", "control", "gossip"]
        .map(|lane| format!("{lane}@{} ", node + 1))
        .concat()
}

/// Kills and cuts off one node after the other. The clock of the second is an hour ahead or behind.
pub async fn suffer(cluster: &mut Cluster, is_over: impl Fn() -> bool) -> usize {
    let mut round = 0;
    while round < 2 || !is_over() {
        let node = round % 3;
        let clock = format!("clock={}@2", if round / 4 % 2 == 0 { -3600 } else { 3600 });
        // The longest lasts until the others take the node for dead.
        let span = Duration::from_millis([300, 1500, 1000, 3000, 7000][round % 5]);
        cluster.cut(&clock);
        sleep(Duration::from_millis(if round < 2 { 300 } else { 2000 })).await;
        if round % 2 == 0 {
            kill(cluster, node).await;
            sleep(span).await;
            cluster.start_again(node);
            cluster.ready(node).await;
        } else {
            cluster.cut(&(apart(node) + &clock));
            sleep(span).await;
        }
        round += 1;
    }
    cluster.cut("");
    round
}

/// Keeps a connection, and goes to the next node after a failure and now and then.
pub struct Roamer<'r> {
    nodes: &'r [Client],
    at: usize,
    sent: u64,
    connection: Option<Connection>,
}

impl<'r> Roamer<'r> {
    pub fn new(nodes: &'r [Client], at: u64) -> Self {
        Self {
            nodes,
            at: at as usize,
            sent: 0,
            connection: None,
        }
    }

    /// No answer counts as a 504.
    pub async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (u16, Value) {
        self.sent += 1;
        let exchange = async {
            let mut connection = match self
                .connection
                .take()
                .filter(|_| !self.sent.is_multiple_of(50))
            {
                Some(connection) => connection,
                None => {
                    self.at += 1;
                    self.nodes[self.at % self.nodes.len()].open().await.ok()?
                }
            };
            let answer = connection
                .send(
                    method.parse().unwrap(),
                    path,
                    headers,
                    full_body(body.to_string()),
                )
                .await
                .ok()?;
            let status = answer.head.status.as_u16();
            let document = answer
                .json()
                .await
                .ok()
                .or((status >= 400).then_some(Value::Null))?;
            self.connection = (status < 500).then_some(connection);
            Some((status, document))
        };
        let answer = Box::pin(exchange).await.unwrap_or((504, Value::Null));
        if answer.0 >= 500 {
            assert!([503, 504].contains(&answer.0), "{path}: {answer:?}");
            sleep(Duration::from_millis(20)).await;
        }
        answer
    }

    pub async fn insist(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (u16, Value) {
        loop {
            if let answer @ (..500, _) = self.send(method, path, headers, body).await {
                return answer;
            }
        }
    }
}
