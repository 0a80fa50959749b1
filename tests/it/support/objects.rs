//! Deploys and calls the `Counter` objects of `apps/js/objects.js`.

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::apps::{SETUP, Vendor, apply, ctx};
use crate::support::http::get;
use crate::support::{Node, eventually};

pub fn pack(vendor: &Vendor, more: &str) -> Vec<u8> {
    vendor.write("app.js", include_str!("../apps/js/objects.js"));
    vendor.pack_setup(
        "o",
        &format!("{SETUP}buckets.out = {{}}\nservers.erp = {{}}\nobjects.Counter.bucket = 'counters'\n{more}"),
    )
}

pub async fn start(more: &str) -> (Vendor, Node, Client) {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    let owner = node.owner();
    apply(&owner, pack(&vendor, more)).await;
    (vendor, node, owner)
}

pub async fn run(client: &Client, id: &str, method: &str, argument: impl Into<Value>) -> Value {
    ctx(
        client,
        json!(["call", "Counter", id, method, argument.into()]),
    )
    .await
}

/// Deploys the app, with one object `a`.
pub async fn furnish(owner: &Client) {
    let vendor = Vendor::new();
    vendor.be_trusted_by(owner).await;
    apply(owner, pack(&vendor, "")).await;
    assert_eq!(run(owner, "a", "add", ()).await, 1);
}

pub async fn until(client: &Client, path: &str, text: &str, is_there: bool) {
    eventually(text, async || {
        Some(get(client, path).await)
            .filter(|it| it.status == 200 && it.text().contains(text) == is_there)
    })
    .await;
}
