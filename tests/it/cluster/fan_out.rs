//! A coordinator sends its requests to all owners in parallel.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::cluster::free_ports;
use crate::support::line::Line;
use crate::support::members::invite;
use crate::support::{Node, call, eventually};

const OWNERS: u16 = 5;
/// Far above the cost of a request, and below the timeout of a gossip probe.
const ROUND_TRIP: Duration = Duration::from_millis(200);

/// Starts a cluster whose nodes reach each other only through the returned proxy.
async fn start_behind_proxy(dir: &Path) -> (Vec<Node>, Line) {
    let first_port = free_ports(OWNERS);
    let urls: Vec<_> = (first_port..first_port + OWNERS)
        .map(|port| format!("tcp://127.0.0.1:{port}"))
        .collect();
    let proxy = Line::to(&urls).await;
    proxy.set_round_trip(Duration::ZERO);

    let mut nodes = Vec::new();
    for (direct, proxied) in urls.iter().zip(&proxy.urls) {
        let name = format!("n{}", nodes.len() + 1);
        let mut args = vec!["--name", &name, "--listen", "http://127.0.0.1:0"];
        args.extend(["--peer-listen", direct.trim_start_matches("tcp://")]);
        args.extend(["--advertise", proxied.trim_start_matches("tcp://")]);

        let token;
        if let Some(founder) = nodes.first() {
            token = invite(founder).await;
            args.extend(["--join", &token]);
        }
        nodes.push(Node::start_saying(&dir.join(&name), &[], &args).await);
    }

    eventually("a settled ring with all nodes", async || {
        let ring = nodes[0].status().await["ring"].take();
        let is_settled = ring["moving"] == 0 && ring["behind"] == 0;
        (is_settled && ring["nodes"].as_array()?.len() == nodes.len()).then_some(())
    })
    .await;

    (nodes, proxy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_and_a_get_reach_five_owners_in_one_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let (nodes, proxy) = start_behind_proxy(dir.path()).await;
    let client = nodes[0].owner();
    let created = call(
        &client,
        "PUT",
        "/v1/buckets/b",
        &[],
        r#"{"kind":"lww","n":5}"#,
    )
    .await;
    assert_eq!(created.status, 201, "{created:?}");

    proxy.set_round_trip(ROUND_TRIP);

    // A coordinator that waits for one peer before it contacts another can never finish within two
    // round trips. Load only adds time, so a single fast response proves the claim, and slow ones
    // are retried.
    for (method, path, body) in [
        ("PUT", "/v1/kv/b/k?w=5", "value"),
        ("GET", "/v1/kv/b/k?r=5", ""),
    ] {
        let latency = eventually(&format!("a {method} within two round trips"), async || {
            let began = Instant::now();
            let response = call(&client, method, path, &[], body).await;
            let latency = began.elapsed();

            eprintln!(
                "{method} after {latency:?}: {} {}",
                response.status,
                response.text()
            );
            let is_complete = response.status == 200
                && (method == "GET"
                    || response.json()["acked_by"].as_array()?.len() == nodes.len());
            (is_complete && latency < 2 * ROUND_TRIP).then_some(latency)
        })
        .await;

        assert!(
            latency >= ROUND_TRIP,
            "the {method} bypassed the proxy: {latency:?}"
        );
    }
}
