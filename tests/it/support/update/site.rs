//! Three machines that take updates, and devices that write to them meanwhile.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hyper::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::task::JoinHandle;

use crate::support::cluster::free_ports;
use crate::support::update::{ends, release, trusted};
use crate::support::wire::{Wire, prepare, read_all};
use crate::support::{Ask, Node, Reply, call, eventually};

const BUCKET: &str = "orders";

pub struct Site {
    pub nodes: Vec<Node>,
    pub dir: tempfile::TempDir,
    /// What stands in front of `ringfort run`.
    pub in_front: Vec<String>,
    ports: u16,
    token: String,
}

/// Where the next release fails.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Worker,
    WholeProgram,
}

pub struct Writers {
    stop: Arc<AtomicBool>,
    acked: Arc<AtomicUsize>,
    /// Each gives its acknowledged keys, and the responses to the writes that failed.
    tasks: Vec<JoinHandle<(Vec<String>, Vec<String>)>>,
}

impl Writers {
    pub async fn have_written(&self, count: usize) {
        eventually("writes", async || {
            (self.acked.load(Ordering::Relaxed) >= count).then_some(())
        })
        .await;
    }
}

impl Site {
    pub async fn start(in_front: &[&str]) -> Self {
        let in_front = in_front.iter().map(ToString::to_string).collect();
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(8);
        let mut site = Self {
            nodes: Vec::new(),
            dir,
            in_front,
            ports,
            token: String::new(),
        };
        for at in 0..3 {
            let join = if at == 0 {
                vec![]
            } else {
                vec!["--join".to_owned(), site.invite().await]
            };
            let mut node = site.spawn(at, &join);
            node.get_ready().await;
            site.nodes.push(node);
        }
        site.token = prepare(&site.nodes[0], BUCKET).await;
        eventually("all own their data", async || {
            let members = site.ask(0, "/v1/members").await?;
            members["members"]
                .as_array()?
                .iter()
                .all(|member| member["part"] == "member")
                .then_some(())
        })
        .await;
        site
    }

    pub fn spawn(&self, at: usize, more: &[String]) -> Node {
        let name = format!("n{}", at + 1);
        let keys = trusted(self.dir.path());
        let url = self.url(at);
        let peers = format!("127.0.0.1:{}", self.ports + 4 + at as u16);
        let words = ["--name", &name, "--listen", &url, "--peer-listen", &peers];
        let words: Vec<&str> = words
            .into_iter()
            .chain(more.iter().map(String::as_str))
            .collect();
        let environment = [
            ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
            ("RINGFORT_TEST_PROBATION", "5"),
        ];
        let in_front: Vec<&str> = self.in_front.iter().map(String::as_str).collect();
        Node::spawn_saying(
            &self.dir.path().join(&name),
            &in_front,
            &environment,
            &words,
        )
    }

    fn url(&self, at: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports + at as u16)
    }

    pub async fn invite(&self) -> String {
        eventually("an invite", async || {
            let made = call(&self.nodes[0].owner(), "POST", "/v1/invites", &[], "{}").await;
            (made.status == 201).then(|| made.json()["token"].as_str().unwrap().to_owned())
        })
        .await
    }

    /// `None` while the machine restarts.
    pub async fn ask(&self, at: usize, path: &str) -> Option<Value> {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let owner = self.nodes[at].owner();
        tokio::time::timeout(Duration::from_secs(5), owner.ask(Method::GET, path))
            .await
            .ok()?
            .ok()
    }

    /// Gives the first machine an order about the update. It waits for a leader, as an operator
    /// would.
    pub async fn order(&self, order: &str) -> Reply {
        let path = format!("/v1/update/{order}");
        let given = async || Some(call(&self.nodes[0].owner(), "POST", &path, &[], "").await);
        eventually("a leader", async || {
            given().await.filter(|reply| reply.status < 500)
        })
        .await
    }

    /// Updates all machines to this program under that name. It fails at every start once
    /// [`Self::break_on`] says so.
    pub async fn update(&self, name: &str) {
        let lines = r#"for data; do :; done
[ ! -e "$data.whole" ] || { echo out of luck >&2; kill -SEGV $$; }"#;
        let sent = call(
            &self.nodes[0].owner(),
            "POST",
            "/v1/update",
            &[],
            release(self.dir.path(), name, lines),
        )
        .await;
        assert_eq!(sent.status, 202, "{sent:?}");
        self.until_they_run(&[0, 1, 2], name).await;
        for node in &self.nodes {
            let view = ends(node, &["complete", "stopped"]).await;
            assert_eq!(
                view["update"]["state"],
                "complete",
                "{view}\n{}",
                node.log()
            );
        }
    }

    pub async fn until_they_run(&self, machines: &[usize], name: &str) {
        for at in machines {
            eventually(&format!("n{} runs {name}", at + 1), async || {
                let runs = self.ask(*at, "/v1/update").await?["release"] == name;
                (runs && self.nodes[*at].is_ready().await).then_some(())
            })
            .await;
        }
    }

    /// Makes this release crash on that machine, now and at every start, until another one runs
    /// there.
    pub async fn break_on(&self, at: usize, name: &str, fault: Fault) {
        let whole: PathBuf = self.nodes[at].data.with_extension("whole");
        if let Fault::WholeProgram = fault {
            fs::write(&whole, "").unwrap();
        }
        let mut crashed = Vec::new();
        eventually("another release runs", async || {
            let status = self.ask(at, "/v1/status").await?;
            if status["release"] != name {
                return Some(());
            }
            let worker = status["worker_pid"].as_i64()? as i32;
            let stat = fs::read_to_string(format!("/proc/{worker}/stat")).ok()?;
            let supervisor = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
            let (victim, signal) = match fault {
                Fault::Worker => (worker, Signal::ABORT),
                Fault::WholeProgram => (supervisor, Signal::KILL),
            };
            if !crashed.contains(&victim) {
                crashed.push(victim);
                let _gone = kill_process(Pid::from_raw(victim)?, signal);
            }
            None
        })
        .await;
        let _none = fs::remove_file(whole);
    }

    /// Devices that each write a new key every 50 ms, and try the other machines where one fails
    /// them.
    pub fn write(&self) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicUsize::new(0));
        let writer = |first: usize| {
            let urls = [0, 1, 2].map(|next| self.url((first + next) % 3));
            let stop = Arc::clone(&stop);
            let count = Arc::clone(&count);
            let token = self.token.clone();
            tokio::spawn(async move {
                let mut acked = Vec::new();
                let mut failed = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("{first}-{}", acked.len() + failed.len());
                    match put(&urls, &token, &key).await {
                        Ok(()) => {
                            acked.push(key);
                            count.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(responses) => failed.push(responses),
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                (acked, failed)
            })
        };
        Writers {
            tasks: (0..3).map(writer).collect(),
            stop: Arc::clone(&stop),
            acked: Arc::clone(&count),
        }
    }

    /// Stops them, and reads every acknowledged key back. Returns the writes that failed.
    pub async fn none_is_lost(&self, writers: Writers) -> Vec<String> {
        writers.stop.store(true, Ordering::Relaxed);
        let mut acked = Vec::new();
        let mut failed = Vec::new();
        for task in writers.tasks {
            let (good, bad) = task.await.unwrap();
            acked.extend(good);
            failed.extend(bad);
        }
        eprintln!(
            "{} writes acknowledged, {} failed",
            acked.len(),
            failed.len()
        );
        assert!(acked.len() > 30, "{failed:?}");
        eventually("every key is read", async || {
            let read = read_all(&self.nodes[0], &self.token, BUCKET, &acked).await;
            assert_eq!((read.absent, read.wrong), (0, 0));
            (read.right == acked.len()).then_some(())
        })
        .await;
        failed
    }
}

async fn put(urls: &[String], token: &str, key: &str) -> Result<(), String> {
    let mut responses = Vec::new();
    for url in urls {
        let put = async { Wire::try_open(url, token).await?.put(BUCKET, key).await };
        match tokio::time::timeout(Duration::from_secs(15), put).await {
            Ok(Some((200, _))) => return Ok(()),
            other => responses.push(other),
        }
    }
    Err(format!("{key}: {responses:?}"))
}
