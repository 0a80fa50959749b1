//! A lone node: imports, `kill -9`, queues, the console, bundles and backups.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::console::Browser;
use crate::support::{Node, bundle, call, cli, client, queues};

#[tokio::test]
async fn an_imported_table_is_served_by_key() {
    let (dir, node) = start().await;
    fs::write(
        dir.path().join("sites.csv"),
        "\u{feff}city,id\r\n\"Köln, Nord\",a\r\nCork,b\r\n",
    )
    .unwrap();

    run(&node, &["import", "sites", "sites.csv", "--key", "id"]);

    let device = node.client("device", &["device:read"]).await;
    for (id, city) in [("a", "Köln, Nord"), ("b", "Cork")] {
        let row = call(&device, "GET", &format!("/v1/kv/sites/{id}"), &[], "").await;
        assert_eq!(row.json(), json!({ "city": city, "id": id }));
    }
}

#[tokio::test]
async fn acknowledged_writes_and_deletes_survive_kill_9() {
    let (_dir, mut node) = start().await;
    let path = |key: u32| format!("/v1/kv/readings/{key}");
    let owner = node.owner();
    for key in 0..100 {
        assert_eq!(
            call(&owner, "PUT", &path(key), &[], key.to_string())
                .await
                .status,
            200
        );
    }
    assert_eq!(call(&owner, "DELETE", &path(0), &[], "").await.status, 200);

    node.kill();
    let node = Node::start(&node.data).await;

    let owner = node.owner();
    assert_eq!(call(&owner, "GET", &path(0), &[], "").await.status, 404);
    for key in 1..100 {
        assert_eq!(
            call(&owner, "GET", &path(key), &[], "").await.text(),
            key.to_string()
        );
    }
}

#[tokio::test]
async fn a_queue_hands_out_the_jobs_of_a_group_in_order() {
    let (_dir, node) = start().await;
    run(&node, &["bucket", "create", "q", "--kind", "queue"]);
    let worker = node.owner();
    let first = queues::put(&worker, "group=door", "open").await;
    let second = queues::put(&worker, "group=door", "close").await;

    for id in [first, second] {
        let job = queues::take(&worker, "wait=30s&lease=5m").await;
        assert_eq!(job["id"], id);
        assert_eq!(
            queues::take(&worker, "").await,
            Value::Null,
            "a leased job blocks its group"
        );
        assert_eq!(queues::report(&worker, "done", &job, json!({})).await, 204);
    }

    assert_eq!(queues::take(&worker, "").await, Value::Null);
}

#[tokio::test]
async fn the_console_requires_a_sign_in_and_escapes_stored_text() {
    let (_dir, node) = start().await;
    run(&node, &["kv", "put", "readings", "<i>pump", "21"]);
    assert_eq!(
        Browser::new(&node)
            .await
            .get("/data")
            .await
            .header("location"),
        Some("/sign-in?next=%2Fdata")
    );

    let browser = Browser::signed_in(&node, "operator", &["admin"]).await;
    for path in [
        "/",
        "/members",
        "/ring",
        "/data",
        "/queues",
        "/application",
        "/logs",
        "/support",
        "/settings",
    ] {
        let page = browser.page(path).await;
        assert!(
            page.contains("Signed in as <strong>operator</strong>"),
            "{path}: {page}"
        );
        assert!(
            page.contains(&format!("<a href=\"{path}\" aria-current=\"page\">")),
            "{path}: {page}"
        );
    }

    let keys = browser.page("/data/readings").await;
    assert!(keys.contains("&#60;i&#62;pump"), "{keys}");
    assert!(!keys.contains("<i>pump"), "{keys}");
}

#[tokio::test]
async fn a_bundle_has_a_report_and_no_stored_value() {
    let (_dir, node) = start().await;
    run(
        &node,
        &["kv", "put", "readings", "pump", "confidential reading"],
    );

    let (_, files) = bundle::unpacked(&node, json!({})).await;

    let (_, report) = files
        .iter()
        .find(|(name, _)| name == "report.html")
        .unwrap();
    assert!(
        String::from_utf8_lossy(report).contains(node.status().await["name"].as_str().unwrap())
    );
    for (name, content) in &files {
        assert!(
            !String::from_utf8_lossy(content).contains("confidential reading"),
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_new_node_restores_values_and_tokens_from_a_backup() {
    let (dir, node) = start().await;
    let token = node.token("device", &["device:read"]).await;
    run(&node, &["kv", "put", "readings", "pump", "21"]);
    run(&node, &["backup", "site.backup.gz"]);
    drop(node);

    let restored = Node::start(&dir.path().join("restored")).await;
    run(&restored, &["restore", "site.backup.gz"]);

    let device = client(&restored.url().await, Some(&token));
    assert_eq!(
        call(&device, "GET", "/v1/kv/readings/pump", &[], "")
            .await
            .text(),
        "21"
    );
}

/// Starts a node that has the bucket `readings`.
async fn start() -> (TempDir, Node) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    run(&node, &["bucket", "create", "readings"]);
    (dir, node)
}

/// Runs a command that must succeed.
#[track_caller]
fn run(node: &Node, arguments: &[&str]) {
    let result = cli::run(node, arguments);
    assert_eq!(result.code, 0, "{result:?}");
}
