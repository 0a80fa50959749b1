//! A cluster of one that never stored anything joins another cluster, as a machine does whose
//! package started the service. One that holds anything stays what it is.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use crate::support::{Node, call, eventually, fleets};

fn words(name: &str) -> [&str; 6] {
    [
        "--name",
        name,
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
    ]
}

async fn start(dir: &Path, name: &str) -> Node {
    Node::start_saying(&dir.join(name), &[], &words(name)).await
}

async fn invite(node: &Node) -> Value {
    let made = async || {
        let made = call(&node.owner(), "POST", "/v1/invites", &[], r#"{"ttl":"1h"}"#).await;
        (made.status == 201).then(|| made.json())
    };
    eventually("an invite", made).await
}

/// As `ringfort install --join` does.
fn leave_token(data: &Path, invite: &Value) {
    fs::write(data.join("join"), invite["token"].as_str().unwrap()).unwrap();
    fs::set_permissions(data.join("join"), fs::Permissions::from_mode(0o600)).unwrap();
}

async fn cluster_of(node: &Node) -> String {
    node.status().await["cluster"].as_str().unwrap().to_owned()
}

/// Starts it, and waits for its end with this code. Returns its log.
async fn ends(dir: &Path, name: &str, code: i32) -> String {
    let mut node = Node::spawn_saying(&dir.join(name), &[], &[], &words(name));
    let (status, log) = tokio::task::spawn_blocking(move || (node.wait(), node.log()))
        .await
        .unwrap();
    assert_eq!(status.code(), Some(code), "{log}");
    log
}

async fn all_are_up(node: &Node, count: usize) {
    eventually("all members are up", async || {
        let members = call(&node.owner(), "GET", "/v1/members", &[], "")
            .await
            .json();
        let members = members["members"].as_array()?;
        (members.len() == count && members.iter().all(|member| member["state"] == "up"))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_node_that_never_stored_anything_joins_and_serves() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "n1").await;
    assert_eq!(
        call(&first.owner(), "PUT", "/v1/buckets/b", &[], "{}")
            .await
            .status,
        201
    );
    assert_eq!(
        call(&first.owner(), "PUT", "/v1/kv/b/k", &[], "kept")
            .await
            .status,
        200
    );
    let mut second = start(dir.path(), "n2").await;
    second.stop();
    leave_token(&second.data, &invite(&first).await);

    let mut second = start(dir.path(), "n2").await;
    assert_eq!(cluster_of(&second).await, cluster_of(&first).await);
    all_are_up(&first, 2).await;
    eventually("it serves the cluster's data", async || {
        (call(&second.owner(), "GET", "/v1/kv/b/k", &[], "")
            .await
            .text()
            == "kept")
            .then_some(())
    })
    .await;
    for left in [
        "join",
        "joining",
        "identity/node.given-up",
        "identity/knock",
    ] {
        assert!(!second.data.join(left).exists(), "{left}");
    }
    second.stop();
    let second = start(dir.path(), "n2").await;
    assert_eq!(second.status().await["node"], 2);
}

#[tokio::test]
async fn a_node_that_holds_anything_stays_and_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "n1").await;
    let made = invite(&first).await;
    type Call<'a> = (&'a str, &'a str, &'a str);
    let fleet = fleets::definition(&fleets::factory()).to_string();
    let uses: [(&str, &[Call<'_>]); 5] = [
        ("fleets", &[("PUT", "/v1/fleets/meters", &fleet)]),
        (
            "buckets",
            &[
                ("PUT", "/v1/buckets/b", "{}"),
                ("DELETE", "/v1/buckets/b", ""),
            ],
        ),
        (
            "tokens",
            &[("POST", "/v1/tokens", r#"{"name":"t","scopes":["admin"]}"#)],
        ),
        (
            "users",
            &[(
                "PUT",
                "/v1/users/ann",
                r#"{"password":"a long one of ann's","scopes":["admin"]}"#,
            )],
        ),
        ("invites", &[]),
    ];
    for (name, requests) in uses {
        let mut node = start(dir.path(), name).await;
        for (method, path, body) in requests {
            let reply = call(&node.owner(), method, path, &[], (*body).to_owned()).await;
            assert!(reply.status < 300, "{reply:?}");
        }
        if requests.is_empty() {
            invite(&node).await;
        }
        let cluster = cluster_of(&node).await;
        node.stop();
        leave_token(&node.data, &made);
        let log = ends(dir.path(), name, 78).await;
        assert!(log.contains(&format!(" {name};")), "{log}");
        assert_eq!(cluster_of(&start(dir.path(), name).await).await, cluster);
    }
    all_are_up(&first, 1).await;
}

#[tokio::test]
async fn a_node_that_is_refused_stays_and_joins_with_the_next_invite() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "n1").await;
    let made = invite(&first).await;
    let removed = call(
        &first.owner(),
        "DELETE",
        &format!("/v1/invites/{}", made["id"]),
        &[],
        "",
    )
    .await;
    assert!(removed.status < 300, "{removed:?}");
    let mut second = start(dir.path(), "n2").await;
    let own = cluster_of(&second).await;
    second.stop();
    leave_token(&second.data, &made);
    ends(dir.path(), "n2", 77).await;

    let mut second = start(dir.path(), "n2").await;
    assert_eq!(cluster_of(&second).await, own);
    second.stop();
    leave_token(&second.data, &invite(&first).await);
    assert_eq!(
        cluster_of(&start(dir.path(), "n2").await).await,
        cluster_of(&first).await
    );
}

#[tokio::test]
async fn a_node_that_is_killed_while_it_changes_its_cluster_joins_at_the_next_start() {
    // Before the decision, among the removals, among the copies, and at the end.
    let steps = [
        ("rename", "identity/node.json"),
        ("unlink", "control/superblock"),
        ("rename", "identity/ca.pem.new"),
        ("unlink", "identity/node.given-up"),
    ];
    for (syscall, file) in steps {
        let dir = tempfile::tempdir().unwrap();
        let first = start(dir.path(), "n1").await;
        let mut second = start(dir.path(), "n2").await;
        second.stop();
        leave_token(&second.data, &invite(&first).await);
        let path = second.data.join(file);
        let inject = format!("inject=/^{syscall}:error=EIO:signal=KILL");
        let strace = [
            "strace",
            "-f",
            "-o",
            "/dev/null",
            "-P",
            path.to_str().unwrap(),
            "-e",
            &inject,
        ];
        let mut killed = Node::spawn_saying(&second.data, &strace, &[], &words("n2"));
        eventually(file, async || {
            killed.log().contains("status=signal: 9").then_some(())
        })
        .await;
        killed.kill();

        let second = start(dir.path(), "n2").await;
        assert_eq!(
            cluster_of(&second).await,
            cluster_of(&first).await,
            "{file}"
        );
        all_are_up(&first, 2).await;
    }
}
