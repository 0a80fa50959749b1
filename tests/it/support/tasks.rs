//! Controls tasks and reads their runs.

use std::time::Duration;

use ringfort::cli::client::Client;
use serde_json::Value;

use crate::support::api::{ask, get};
use crate::support::{eventually, timing};

/// A schedule that leaves all runs to the test.
pub const RARELY: &str = "400d";

/// How often a takeover is measured. With more than one round the machine is the test's own, and
/// the bounds are exact.
pub fn rounds() -> u64 {
    timing::setting("RINGFORT_TAKEOVERS", 1)
}

pub fn bound(promised: Duration) -> Duration {
    if rounds() > 1 { promised } else { promised * 3 }
}

pub async fn order(client: &Client, name: &str, action: &str) {
    let ordered = ask(
        client,
        "POST",
        &format!("tasks/{name}/{action}"),
        Value::Null,
    )
    .await;
    assert_eq!(ordered.status, 200, "{ordered:?}");
}

/// The ledger, the latest row first, once it has so many rows.
pub async fn rows(client: &Client, name: &str, count: usize) -> Vec<Value> {
    let read = async || {
        get(client, &format!("tasks/{name}/runs")).await["runs"]
            .as_array()
            .cloned()
    };
    eventually("rows of the ledger", async || {
        read().await.filter(|rows| rows.len() >= count)
    })
    .await
}
