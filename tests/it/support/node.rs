//! Runs real nodes. Each has its own directory, process group and port, and is killed when dropped.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use ringfort::cli::client::{Client, Target};
use ringfort::net::client::full_body;
use ringfort::node::open;
use ringfort::node::open::OpenNode;
use ringfort::node::options::NodeOptions;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags};
use serde_json::{Value, json};

use crate::support::process::has_thread_in;
use crate::support::{Ask, BINARY, TIMEOUT, client};

/// What a node logs when connections outlast its shutdown grace period.
pub const GRACE_EXPIRED: &str = "some requests did not finish in time";

/// Starts a process in a group of its own, with everything it prints at the end of a file.
pub fn spawn_logged(mut command: Command, log: &Path) -> Child {
    use std::os::unix::process::CommandExt;
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(log)
        .unwrap();
    let started = command
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
    started.unwrap()
}

/// A running node.
pub struct Node {
    pub data: PathBuf,
    child: Child,
}

impl Node {
    /// Starts `ringfort run` on a directory and returns when it is ready.
    pub async fn start(data: &Path) -> Self {
        Self::start_with(data, &[], &[]).await
    }

    /// The same with a program in front (such as strace) and environment variables.
    pub async fn start_with(data: &Path, in_front: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut node = Self::spawn(data, in_front, environment);
        node.get_ready().await;
        node
    }

    /// Starts `ringfort run` with these words behind it and returns when it is ready.
    pub async fn start_saying(data: &Path, in_front: &[&str], words: &[&str]) -> Self {
        let mut node = Self::spawn_saying(data, in_front, &[], words);
        node.get_ready().await;
        node
    }

    /// Waits until it takes requests.
    pub async fn get_ready(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.is_ready().await {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("the node ended with {status}:\n{}", self.log());
            }
            assert!(
                Instant::now() < deadline,
                "the node is not ready:\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts it without waiting.
    pub fn spawn(data: &Path, in_front: &[&str], environment: &[(&str, &str)]) -> Self {
        Self::spawn_at(data, in_front, environment, 0)
    }

    /// The same on a port of the test's choice, for a node that must come back where it was.
    pub fn spawn_at(
        data: &Path,
        in_front: &[&str],
        environment: &[(&str, &str)],
        port: u16,
    ) -> Self {
        Self::spawn_saying(
            data,
            in_front,
            environment,
            &["--listen", &format!("http://127.0.0.1:{port}")],
        )
    }

    pub fn spawn_saying(
        data: &Path,
        in_front: &[&str],
        environment: &[(&str, &str)],
        words: &[&str],
    ) -> Self {
        std::fs::create_dir_all(data).unwrap();
        let words: Vec<&str> = [in_front, &[BINARY, "run"], words, &["--data"]].concat();
        let mut command = Command::new(words[0]);
        // A node that is to meet others says where.
        command
            .args(&words[1..])
            .arg(data)
            .env("RINGFORT_PEER_LISTEN", "none")
            .envs(environment.iter().copied());
        let child = spawn_logged(command, &data.with_extension("log"));
        Self {
            data: data.to_owned(),
            child,
        }
    }

    /// Everything it logged, over restarts too.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.data.with_extension("log")).unwrap_or_default()
    }

    /// Talks through the control socket, as its owner.
    pub fn owner(&self) -> Client {
        Client::new(Target::Socket(self.data.join("ctl.sock")), None)
    }

    pub async fn is_ready(&self) -> bool {
        let asked = self
            .owner()
            .send(Method::GET, "/readyz", &[], full_body(""))
            .await;
        asked.is_ok_and(|answer| answer.head.status == StatusCode::OK)
    }

    pub async fn status(&self) -> Value {
        self.owner()
            .ask(Method::GET, "/v1/status")
            .await
            .map_err(|failure| failure.message)
            .unwrap()
    }

    /// Its address, such as `http://127.0.0.1:41234`.
    pub async fn url(&self) -> String {
        self.status().await["addresses"][0]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// A new token of these scopes; its name must be new to the node.
    pub async fn token(&self, name: &str, scopes: &[&str]) -> String {
        let document = json!({ "name": name, "scopes": scopes });
        let made = self
            .owner()
            .tell(Method::POST, "/v1/tokens", &document)
            .await
            .map_err(|f| f.message)
            .unwrap();
        made["token"].as_str().unwrap().to_owned()
    }

    /// A client over TCP with a new token of these scopes.
    pub async fn client(&self, name: &str, scopes: &[&str]) -> Client {
        let token = self.token(name, scopes).await;
        client(&self.url().await, Some(&token))
    }

    /// The process group's leader: the supervisor, or the program in front of it.
    pub fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).unwrap()
    }

    /// Kills the whole process group, as a power cut of the process (not of the disk) would.
    pub fn kill(&mut self) {
        let group = rustix::process::Pid::from_raw(self.pid()).unwrap();
        let _gone = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        let _reaped = self.child.wait();

        // The worker can outlive its supervisor for a moment, and its control socket accepts
        // connections until then. The deadline is for a thread that waits on a frozen file system.
        let deadline = Instant::now() + Duration::from_secs(5);
        while has_thread_in(group, &["R", "S", "D"]) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Asks the supervisor to stop and waits for its end.
    pub fn stop(&mut self) -> ExitStatus {
        let pid = rustix::process::Pid::from_raw(self.pid()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.child.wait().unwrap()
    }

    /// Asserts that a stopped node closed all connections before its shutdown grace period expired.
    #[track_caller]
    pub fn assert_drained(&self) {
        let log = self.log();
        assert!(
            !log.contains(GRACE_EXPIRED),
            "a connection held up the shutdown:\n{log}"
        );
    }

    /// Waits for its end until then; `None` where it still runs.
    pub fn wait_until(&mut self, deadline: Instant) -> Option<ExitStatus> {
        let pid = Pid::from_raw(self.pid()).unwrap();
        let process = rustix::process::pidfd_open(pid, PidfdFlags::empty()).unwrap();
        let left = deadline.saturating_duration_since(Instant::now());
        // Readable as soon as the process has ended.
        poll(
            &mut [PollFd::new(&process, PollFlags::IN)],
            Some(&left.try_into().unwrap()),
        )
        .unwrap();
        self.child.try_wait().unwrap()
    }

    /// Waits for its end.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.wait().unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

pub async fn open_in_process(dir: &Path) -> OpenNode {
    let options = NodeOptions {
        data_dir: dir.join("data"),
        name: "n1".to_owned(),
        disk_reserve_bytes: 0,
        peer_listen_address: None,
        advertised_addresses: Vec::new(),
        zone: None,
        weight: None,
        is_layout_commit_manual: None,
        config: Default::default(),
        join_token: None,
    };
    open::open(options, || Box::new(|error| panic!("{error}")))
        .await
        .unwrap()
}

pub async fn start_nodes<const N: usize>(dir: &tempfile::TempDir, names: [&str; N]) -> [Node; N] {
    let mut nodes = names.map(|name| Node::spawn(&dir.path().join(name), &[], &[]));
    for node in &mut nodes {
        node.get_ready().await;
    }
    nodes
}
