//! Reads a node's Prometheus metrics.

use ringfort::cli::client::Client;

use crate::support::call;

pub async fn metric(client: &Client, name: &str) -> u64 {
    let metrics = call(client, "GET", "/metrics", &[], "").await;
    metrics.text().lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
}
