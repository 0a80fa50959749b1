//! Nodes at other addresses than before or than they know themselves: restarted elsewhere, and
//! behind a translator.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::Method;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{Ask, Node, call, eventually};

async fn start(dir: &Path, name: &str, peers: &str, more: &[&str]) -> Node {
    let mut node = spawn(dir, name, peers, more);
    node.get_ready().await;
    node
}

fn spawn(dir: &Path, name: &str, peers: &str, more: &[&str]) -> Node {
    let words = [
        "--name",
        name,
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        peers,
    ];
    Node::spawn_saying(&dir.join(name), &[], &[], &[&words[..], more].concat())
}

/// All at once, for none of them serves before it has met another.
fn spawn_all(dir: &Path, places: &[String; 3]) -> Vec<Node> {
    ["n1", "n2", "n3"]
        .iter()
        .zip(places)
        .map(|(name, place)| spawn(dir, name, place, &[]))
        .collect()
}

fn stop_all(nodes: Vec<Node>) {
    for mut node in nodes {
        node.stop();
    }
}

fn free_place() -> String {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    free.local_addr().unwrap().to_string()
}

/// Waits until each of them serves what was stored, and knows that they are at these addresses.
async fn are_whole(nodes: &mut [Node], places: &[String]) {
    for node in &mut *nodes {
        node.get_ready().await;
        eventually("it serves and knows where all are", async || {
            let read = call(&node.owner(), "GET", "/v1/kv/b/k?r=3", &[], "").await;
            let known = members(node).await.iter().map(address).collect::<Vec<_>>();
            (read.status == 200 && read.text() == "value" && known == places).then_some(())
        })
        .await;
    }
    all_see(nodes, 3).await;
}

async fn invite(node: &Node) -> String {
    eventually("an invite", async || {
        let made = call(&node.owner(), "POST", "/v1/invites", &[], "{}").await;
        (made.status == 201).then(|| made.json()["token"].as_str().unwrap().to_owned())
    })
    .await
}

async fn members(node: &Node) -> Vec<Value> {
    let members = call(&node.owner(), "GET", "/v1/members", &[], "")
        .await
        .json();
    members["members"].as_array().unwrap().clone()
}

/// Waits until each of these sees so many nodes, all of them up and reached.
async fn all_see(nodes: &[Node], count: usize) {
    for node in nodes {
        eventually("all are up and reached", async || {
            let seen = members(node).await;
            let good = seen
                .iter()
                .all(|member| member["state"] == "up" && member["link"] == "good");
            (seen.len() == count && good).then_some(())
        })
        .await;
    }
}

fn address(member: &Value) -> String {
    member["addresses"][0].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_come_back_at_other_addresses_find_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = vec![start(dir.path(), "n1", "127.0.0.1:0", &[]).await];
    for name in ["n2", "n3"] {
        let token = invite(&nodes[0]).await;
        nodes.push(start(dir.path(), name, "127.0.0.1:0", &["--join", &token]).await);
    }
    all_see(&nodes, 3).await;
    eventually("three own all", async || {
        let ring = nodes[0].status().await["ring"].clone();
        let at_rest = ring["moving"] == 0 && ring["behind"] == 0;
        (at_rest && ring["nodes"].as_array().unwrap().len() == 3).then_some(())
    })
    .await;
    assert_eq!(
        call(&nodes[0].owner(), "PUT", "/v1/buckets/b", &[], "{\"n\":3}")
            .await
            .status,
        201
    );
    assert_eq!(
        call(&nodes[0].owner(), "PUT", "/v1/kv/b/k", &[], "value")
            .await
            .status,
        200
    );
    let before: Vec<String> = members(&nodes[0]).await.iter().map(address).collect();
    stop_all(nodes);
    // The one that stayed is called by the others.
    let moved = [free_place(), before[1].clone(), free_place()];
    let mut nodes = spawn_all(dir.path(), &moved);
    are_whole(&mut nodes, &moved).await;

    // Each has the address that the next one had.
    stop_all(nodes);
    let dealt = [moved[1].clone(), moved[2].clone(), moved[0].clone()];
    let mut nodes = spawn_all(dir.path(), &dealt);
    are_whole(&mut nodes, &dealt).await;

    // None has an address that any of them ever had: on one of them somebody says where the others
    // are.
    stop_all(nodes);
    let new = [free_place(), free_place(), free_place()];
    let mut nodes = spawn_all(dir.path(), &new);
    let wish = json!({ "addresses": new[1..] });
    let found = eventually("two are found", async || {
        let found = nodes[0]
            .owner()
            .tell(Method::POST, "/v1/members/find", &wish)
            .await
            .ok()?["addresses"]
            .clone();
        (found[0]["node"] == 2 && found[1]["node"] == 3).then_some(found)
    })
    .await;
    assert_eq!(
        (&found[0]["name"], &found[1]["address"]),
        (&json!("n2"), &json!(new[2]))
    );
    are_whole(&mut nodes, &new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_node_that_is_to_join_its_cluster_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let place = free_place();
    start(dir.path(), "n1", &place, &[]).await.stop();
    let copied = Command::new("cp")
        .arg("-r")
        .args([dir.path().join("n1"), dir.path().join("copy")])
        .status()
        .unwrap();
    assert!(copied.success());
    let refused = |token: &str, says: &str| {
        let mut copy = spawn(dir.path(), "copy", "127.0.0.1:0", &["--join", token]);
        assert_eq!(copy.wait().code(), Some(65), "{}", copy.log());
        assert!(copy.log().contains(says), "{says}: {}", copy.log());
    };
    let mut first = start(dir.path(), "n1", &place, &[]).await;
    let token = invite(&first).await;
    refused(&token, &format!("machine 1 runs at {place} already"));
    let mut second = start(dir.path(), "n2", "127.0.0.1:0", &["--join", &token]).await;
    let both = eventually("the second one is named in an invite", async || {
        let made = call(&first.owner(), "POST", "/v1/invites", &[], "{}")
            .await
            .json();
        (made["seeds"].as_array()?.len() == 2).then(|| made["token"].as_str().unwrap().to_owned())
    })
    .await;
    first.stop();
    refused(&both, "such as machine 2");
    // The command that a node joined by starts it again, whoever is there.
    second.stop();
    let mut second = spawn(dir.path(), "n2", "127.0.0.1:0", &["--join", &token]);
    let first = start(dir.path(), "n1", &place, &["--join", &both]).await;
    second.get_ready().await;
    all_see(&[first, second], 2).await;
}

/// Passes connections on, and counts them.
async fn translator(to: &str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let to = to.to_owned();
    let count = Arc::new(AtomicUsize::new(0));
    let passed = Arc::clone(&count);
    tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            let Ok(mut onward) = TcpStream::connect(&to).await else {
                continue;
            };
            passed.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let _ended = tokio::io::copy_bidirectional(&mut from, &mut onward).await;
            });
        }
    });
    (at, count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_a_translator_is_reached_where_it_says() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_place();
    let (outside, passed) = translator(&port).await;
    let first = start(dir.path(), "n1", &port, &["--advertise", &outside]).await;
    let token = invite(&first).await;
    // A name without a port is one with the port where it listens.
    let second = start(
        dir.path(),
        "n2",
        "0.0.0.0:0",
        &["--join", &token, "--advertise", "127.0.0.2"],
    )
    .await;
    let nodes = [first, second];
    all_see(&nodes, 2).await;
    let seen = members(&nodes[1]).await;
    assert_eq!(address(&seen[0]), outside);
    assert!(address(&seen[1]).starts_with("127.0.0.2:"), "{seen:?}");
    assert!(
        passed.load(Ordering::Relaxed) >= 5,
        "one to join, then a lane each: {passed:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_that_cannot_be_reached_stops_when_it_is_told_to() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "n1", &free_place(), &[]).await;
    let token = invite(&first).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unreachable = silent.local_addr().unwrap().to_string();

    let mut second = spawn(
        dir.path(),
        "n2",
        &free_place(),
        &["--join", &token, "--advertise", &unreachable],
    );
    eventually("it waits for the cluster's state", async || {
        second.log().contains("did not come yet").then_some(())
    })
    .await;
    assert!(second.stop().success(), "{}", second.log());

    drop(silent);
    let second = start(dir.path(), "n2", &unreachable, &[]).await;
    all_see(&[first, second], 2).await;
}
