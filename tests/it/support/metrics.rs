//! Reads a node's Prometheus metrics.

use ringfort::cli::client::Client;

use crate::support::call;

/// Returns the value of a counter or gauge. `name` includes the labels, if the series has any.
pub async fn metric(client: &Client, name: &str) -> u64 {
    let response = call(client, "GET", "/metrics", &[], "").await;
    let value = response
        .text()
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));

    value
        .unwrap_or_else(|| panic!("no metric {name} in {response:?}"))
        .parse()
        .unwrap()
}

/// Returns the sum of a metric over several nodes.
pub async fn metric_sum(clients: &[Client], name: &str) -> u64 {
    let mut sum = 0;
    for client in clients {
        sum += metric(client, name).await;
    }
    sum
}
