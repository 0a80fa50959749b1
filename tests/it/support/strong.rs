//! Creates strong buckets, and records and checks their histories.

use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::api::ask;

pub mod checker;
pub mod recorder;

pub async fn create(client: &Client, bucket: &str) {
    let made = ask(
        client,
        "PUT",
        &format!("buckets/{bucket}"),
        json!({ "kind": "strong" }),
    )
    .await;
    assert_eq!(made.status, 201, "{made:?}");
}
