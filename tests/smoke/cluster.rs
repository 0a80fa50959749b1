//! Three nodes: the README's first command, and the loss of a node.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::cluster::{Cluster, kill};
use crate::support::manual::code_blocks;
use crate::support::{BINARY, Reply, call, client, eventually};

const README: &str = include_str!("../../README.md");

#[test]
fn the_readme_shows_the_app_that_it_runs() {
    let source = include_str!("../../docs/examples/sensors/app.js");
    let code: Vec<_> = source
        .lines()
        .filter(|line| !line.starts_with("/**"))
        .skip_while(|line| line.is_empty())
        .collect();

    assert_eq!(
        code_blocks(README, "js")[0].lines().collect::<Vec<_>>(),
        code
    );
}

#[tokio::test]
async fn the_first_command_of_the_readme_serves_the_airports_and_the_app() {
    let arguments = README
        .lines()
        .find_map(|line| line.strip_prefix("    cargo dev "))
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    for folder in ["docs", "tests"] {
        symlink(
            Path::new(env!("CARGO_MANIFEST_DIR")).join(folder),
            dir.path().join(folder),
        )
        .unwrap();
    }

    let cluster = Cluster::start_in(
        dir,
        Command::new(BINARY),
        &Vec::from_iter(arguments.split(' ')),
    )
    .await;
    assert_eq!(cluster.urls().len(), 3);

    // Each node reaches the same object, so the count continues from node to node.
    let (mut calls, mut count) = (0, 0);
    for url in &cluster.urls() {
        let device = client(url, cluster.document["device_token"].as_str());
        assert_eq!(
            request(&device, "GET", "airports/EDDF", "").await.json()["iata"],
            "FRA"
        );

        let sensor = client(url, cluster.document["app_tokens"]["sensors"].as_str());
        let reply = eventually("the app's response", async || {
            calls += 1;
            Some(call(&sensor, "GET", "/app/", &[], "").await)
                .filter(|reply| !matches!(reply.status, 503 | 504))
        })
        .await;

        // A call that timed out may have counted too.
        let possible = count + 1..=calls;
        count = reply.json().as_u64().unwrap_or_else(|| panic!("{reply:?}"));
        assert!(possible.contains(&count), "{count} is not in {possible:?}");
    }
}

#[tokio::test]
async fn three_nodes_lose_one_and_keep_every_acknowledged_write() {
    const KINDS: [&str; 2] = ["lww", "strong"];
    let mut cluster = Cluster::start(3).await;
    for kind in KINDS {
        cluster.bucket(kind, json!({ "kind": kind })).await;
        request(
            &cluster.client(0),
            "PUT",
            &format!("{kind}/before"),
            "before",
        )
        .await;
    }

    kill(&cluster, 0).await;
    for kind in KINDS {
        assert_eq!(
            request(&cluster.client(1), "GET", &format!("{kind}/before"), "")
                .await
                .text(),
            "before"
        );
        request(
            &cluster.client(1),
            "PUT",
            &format!("{kind}/during"),
            "during",
        )
        .await;
    }

    // The only quorum left includes the node that missed the second write.
    cluster.start_again(0);
    cluster.ready(0).await;
    kill(&cluster, 1).await;
    for kind in KINDS {
        for key in ["before", "during"] {
            assert_eq!(
                request(&cluster.client(0), "GET", &format!("{kind}/{key}"), "")
                    .await
                    .text(),
                key
            );
        }
    }
}

/// Retries after 503 and 504, as a device does. Any other response must be a success.
async fn request(client: &Client, method: &str, key: &str, body: &'static str) -> Reply {
    let path = format!("/v1/kv/{key}");
    let reply = eventually(&path, async || {
        let reply = call(client, method, &path, &[], body).await;
        (!matches!(reply.status, 503 | 504)).then_some(reply)
    })
    .await;

    assert_eq!(reply.status, 200, "{method} {path}: {reply:?}");
    reply
}
