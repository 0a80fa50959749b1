//! Builds a cluster from separate nodes by invitation, and waits for its layout.

use std::path::Path;

use serde_json::{Value, json};

use crate::support::{Node, call, eventually};

/// Starts a node that others can reach.
pub async fn start(dir: &Path, name: &str, join: Option<&str>) -> Node {
    let words = [
        "--name",
        name,
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
    ];
    let join: Vec<&str> = join.iter().flat_map(|token| ["--join", *token]).collect();
    Node::start_saying(&dir.join(name), &[], &[&words[..], &join].concat()).await
}

pub async fn invite(node: &Node) -> String {
    // It serves a moment before the cluster knows where it is.
    eventually("its address is known", async || {
        let members = get(node, "/v1/members").await;
        members["members"]
            .as_array()
            .unwrap()
            .iter()
            .all(|member| member["addresses"][0].is_string())
            .then_some(())
    })
    .await;
    let made = call(
        &node.owner(),
        "POST",
        "/v1/invites",
        &[],
        json!({ "ttl": "1h" }).to_string(),
    )
    .await;
    assert_eq!(made.status, 201, "{made:?}");
    made.json()["token"].as_str().unwrap().to_owned()
}

/// So many nodes, named n1, n2 and so on, of which each sees all as up.
pub async fn cluster(dir: &Path, count: usize) -> Vec<Node> {
    let mut nodes = vec![start(dir, "n1", None).await];
    for number in 2..=count {
        let token = invite(&nodes[0]).await;
        nodes.push(start(dir, &format!("n{number}"), Some(&token)).await);
    }
    for node in &nodes {
        eventually("all are up", async || {
            (states(node).await == vec!["up"; count]).then_some(())
        })
        .await;
    }
    nodes
}

pub async fn get(node: &Node, path: &str) -> Value {
    let reply = call(&node.owner(), "GET", path, &[], "").await;
    assert_eq!(reply.status, 200, "{path}: {reply:?}");
    reply.json()
}

pub async fn states(node: &Node) -> Vec<String> {
    let members = get(node, "/v1/members").await;
    let members = members["members"].as_array().unwrap().iter();
    members
        .map(|member| member["state"].as_str().unwrap().to_owned())
        .collect()
}

/// Waits until every partition rests with these owners, all synced, as this node knows it.
pub async fn owned_by(node: &Node, owners: &[u64]) {
    eventually("the layout is at rest with its owners", async || {
        let ring = get(node, "/v1/ring").await;
        let all = ring["partitions"].as_array().unwrap();
        assert_eq!(all.len(), 256);
        let sorted = |list: &Value| {
            let mut list: Vec<u64> = list
                .as_array()
                .unwrap()
                .iter()
                .map(|node| node.as_u64().unwrap())
                .collect();
            list.sort_unstable();
            list
        };
        let is_there = |one: &Value| {
            sorted(&one["now"]["owners"]) == owners && sorted(&one["now"]["synced"]) == owners
        };
        (ring["at_rest"] == true && ring["phases"]["settled"] == 256 && all.iter().all(is_there))
            .then_some(())
    })
    .await;
}

/// Waits until every machine votes and has its data.
pub async fn settled(nodes: &[Node]) {
    for node in nodes {
        eventually("a settled cluster", async || {
            (node.status().await["survives"]["machines"] == 1).then_some(())
        })
        .await;
    }
}
