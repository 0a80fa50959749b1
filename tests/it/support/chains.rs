//! Sites that save increments, and restores to a time.

use std::path::{Path, PathBuf};

use ringfort::cli::client::Client;
use ringfort::runtime::drill::DRILL_FILE_VAR;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, saved_moment};
use crate::support::s3::Mock;
use crate::support::{Node, Reply, call, files};

/// A lone node that saves an increment each second into the directory `backups`.
pub struct Site {
    pub node: Node,
    pub owner: Client,
    pub backups: PathBuf,
    pub dir: tempfile::TempDir,
}

impl Site {
    /// Starts the node. It makes no backup until `begin_chain`.
    pub async fn start() -> Self {
        let (dir, node) = files::start().await;
        Self::of(dir, node).await
    }

    /// Like `start`, for a test that calls `set_clock_ahead`.
    pub async fn start_with_adjustable_clock() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let drill_file = dir.path().join("drill");
        // Only a node that listens for peers polls its drill file.
        let environment = [
            (DRILL_FILE_VAR, drill_file.to_str().unwrap()),
            ("RINGFORT_PEER_LISTEN", "127.0.0.1:0"),
        ];
        let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
        Self::of(dir, node).await
    }

    async fn of(dir: tempfile::TempDir, node: Node) -> Self {
        let backups = dir.path().join("backups");
        std::fs::create_dir(&backups).unwrap();
        set(&node.owner(), "backup_increments", "1s").await;
        Self {
            owner: node.owner(),
            node,
            backups,
            dir,
        }
    }

    /// Returns a time that restores the base.
    pub async fn begin_chain(&self) -> String {
        set(&self.owner, "backup_dir", self.backups.to_str().unwrap()).await;
        saved_moment(&self.owner).await
    }

    /// Moves the node's clock ahead of the real time.
    pub fn set_clock_ahead(&self, seconds: i64) {
        std::fs::write(self.dir.path().join("drill"), format!("clock={seconds}")).unwrap();
    }

    /// A new cluster that sees the same backups.
    pub async fn spare(&self, name: &str) -> Node {
        let environment = [("RINGFORT_BACKUP_DIR", self.backups.to_str().unwrap())];
        Node::start_with(&self.dir.path().join(name), &[], &environment).await
    }

    /// The increments of all chains, the oldest first.
    pub fn increments(&self) -> Vec<PathBuf> {
        let folders = self
            .backups
            .join("increments")
            .read_dir()
            .unwrap()
            .map(|it| it.unwrap().path());
        let files = folders
            .filter(|it| it.is_dir())
            .flat_map(|it| it.read_dir().unwrap());
        let mut paths: Vec<_> = files.map(|it| it.unwrap().path()).collect();
        paths.retain(|path| file_name(path).contains(".increment."));
        paths.sort();
        paths
    }
}

pub fn file_name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

pub async fn restore(client: &Client, request: Value) -> Reply {
    let json = [("content-type", "application/json")];
    call(
        client,
        "POST",
        "/v1/restore-points/restore",
        &json,
        request.to_string(),
    )
    .await
}

pub async fn restored(client: &Client, request: Value) -> Value {
    let reply = restore(client, request).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()
}

pub async fn change(client: &Client, method: &str, path: &str, body: &str) {
    let reply = ask(client, method, path, body).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
}

/// The first and last times of this cluster's restorable periods.
pub async fn periods(client: &Client) -> Vec<[String; 2]> {
    let listed = ask(client, "GET", "/v1/restore-points", "").await.json();
    let spans = listed["spans"].as_array().unwrap().iter();
    spans
        .map(|span| ["from", "until"].map(|end| span[end].as_str().unwrap().to_owned()))
        .collect()
}

pub async fn start_with_s3() -> (Mock, tempfile::TempDir, Node) {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "page": 1000 })).await;
    let (dir, node) = files::start().await;
    fill(&node.owner()).await;
    set(&node.owner(), "backup_increments", "1s").await;
    (mock, dir, node)
}

pub async fn plan(client: &Client, request: Value) -> Reply {
    let json = [("content-type", "application/json")];
    call(
        client,
        "POST",
        "/v1/restore-points/plan",
        &json,
        request.to_string(),
    )
    .await
}
