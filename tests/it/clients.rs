//! Real HTTP and TLS clients against a node. Their programs are in `clients/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Node, ended};
use crate::wire::prepare;

mod paths;
mod small_tls;

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/clients").join(name)
}

/// Runs a program that puts, gets, revalidates, batches, lists, deletes and reads an error.
async fn tour(interpreter: &str, program: &str) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let mut command = Command::new(interpreter);
    command.arg(source(program)).arg(node.url().await).arg(prepare(&node, "tour").await);
    let ended = ended(command);
    assert_eq!((ended.code, ended.out.trim()), (0, "done"), "{}", ended.err);
}

#[tokio::test]
async fn nodes_fetch_uses_the_data_routes() {
    tour("node", "tour.mjs").await;
}

#[tokio::test]
async fn python_uses_the_data_routes() {
    tour("python3", "tour.py").await;
}
