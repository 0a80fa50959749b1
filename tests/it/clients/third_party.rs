//! Real HTTP and TLS clients against a node. Their programs are in `clients/`.

use std::process::Command;

use crate::support::fixtures::client_program;
use crate::support::wire::prepare;
use crate::support::{Node, ended};

/// Runs a program that puts, gets, revalidates, batches, lists, deletes and reads an error.
async fn tour(interpreter: &str, program: &str) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let mut command = Command::new(interpreter);
    command
        .arg(client_program(program))
        .arg(node.url().await)
        .arg(prepare(&node, "tour").await);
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
