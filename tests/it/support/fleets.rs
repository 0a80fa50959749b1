//! Creates fleets, and clients for their devices.

use ringfort::cli::client::{Client, escape};
use ringfort::features::fleets::jwt::TokenIssuer;
use ringfort::features::fleets::keys;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::{Node, Reply, call, client};

pub fn factory() -> TokenIssuer {
    TokenIssuer::new(keys::generate_private_key().unwrap().reveal().as_bytes()).unwrap()
}

pub fn definition(factory: &TokenIssuer) -> Value {
    json!({ "keys": [keys::public_key_to_pem(&factory.public_key)], "read": ["config/{id}/", "online/{id}"], "write": ["readings/{id}/", "online/{id}"] })
}

/// A fleet for the pages and the OpenAPI document.
pub async fn furnish(owner: &Client) {
    let fleet = json!({ "keys": definition(&factory())["keys"], "read": ["airports/{id}", "void/{id}/"], "write": ["airports/{id}"] });
    assert_eq!(
        ask(owner, "PUT", "fleets/airports", fleet).await.status,
        201
    );
    assert_eq!(
        ask(
            owner,
            "POST",
            "fleets/airports/block",
            json!({ "ids": ["<script>", "x".repeat(128)] })
        )
        .await
        .status,
        200
    );
}

pub async fn set_up(node: &Node, definition: Value) {
    for bucket in ["config", "readings", "online"] {
        assert_eq!(
            ask(
                &node.owner(),
                "PUT",
                &format!("buckets/{bucket}"),
                json!({ "kind": "lww" })
            )
            .await
            .status,
            201
        );
    }
    let made = ask(&node.owner(), "PUT", "fleets/meters", definition).await;
    assert_eq!(made.status, 201, "{made:?}");
}

pub async fn device(node: &Node, factory: &TokenIssuer, id: &str) -> Client {
    client(
        &node.url().await,
        Some(&factory.issue_token("meters", id, None).unwrap()),
    )
}

pub async fn write(device: &Client, id: &str) -> Reply {
    call(
        device,
        "PUT",
        &format!("/v1/kv/readings/{}/now", escape(id.as_bytes())),
        &[],
        "1",
    )
    .await
}
