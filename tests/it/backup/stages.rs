//! A restore opens objects and small buckets first, and keeps them through an interruption.

use hyper::Method;
use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::apps::set;
use crate::support::backup::{ask, values};
use crate::support::objects::{self, run};
use crate::support::timing::{poll_fast, until};
use crate::support::{Node, send, sinks};

/// Enough to open after the first stage, and to outlast the kill.
const ROWS: usize = 60_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_serve_while_a_history_is_closed_and_a_second_attempt_keeps_their_work() {
    let (vendor, _old, saved) = objects::start("buckets.orders = {}").await;
    import_rows(&saved).await;
    assert_eq!(run(&saved, "a", "add", ()).await, 1);
    let other_file = ask(&saved, "GET", "/v1/backup", "").await.body;
    define_sink_and_task(&saved).await;
    let file = ask(&saved, "GET", "/v1/backup", "").await.body;
    assert_eq!(
        ask(&saved, "DELETE", "/v1/sinks/office?accept_loss=true", "")
            .await
            .status,
        204
    );

    let mut node = vendor.site("new").await;
    let owner = node.owner();
    let _running = send(
        &owner,
        Method::POST,
        "/v1/restore",
        &[("accept", "application/x-ndjson")],
        file.clone(),
    )
    .await;
    poll_fast("the first stage", async || {
        let running =
            ask(&owner, "GET", "/v1/backups", "").await.json()["machines"][0]["running"][0].take();
        running["open"]
            .as_array()?
            .contains(&json!("counters"))
            .then_some(())
    })
    .await;
    node.kill();

    let node = Node::start(&node.data).await;
    let owner = node.owner();
    assert_objects_serve_while_puts_wait(&owner).await;

    run(&owner, "reader", "arm", 0).await;
    objects::until(&owner, "/v1/kv/counters/reader", "during a restore", true).await;

    sinks::put(&owner, "meanwhile", json!(1)).await;
    sinks::until(&owner, "office", "the new change", |sink| {
        sink["waiting"].as_u64() > Some(0)
    })
    .await;
    assert_eq!(
        ask(&owner, "DELETE", "/v1/tasks/nightly", "").await.status,
        204
    );
    assert!(
        ask(&owner, "POST", "/v1/restore", other_file)
            .await
            .text()
            .contains("partly restored")
    );

    let report = ask(&owner, "POST", "/v1/restore?hold_app=true", file.clone())
        .await
        .json();
    assert_eq!(ask(&owner, "GET", "/app/", "").await.status, 503);
    assert!(ask(&owner, "POST", "/v1/app/start", "").await.status < 300);
    assert_eq!(
        (&report["buckets"], &report["stored"]),
        (&json!(["out"]), &json!(ROWS)),
        "{report}"
    );
    assert_eq!(
        ask(&owner, "GET", "/v1/tasks/nightly", "").await.status,
        404
    );
    assert_eq!(values(&owner, "orders").await.len(), 1);
    assert!(
        ask(&owner, "GET", "/v1/sinks/office", "")
            .await
            .text()
            .contains(r#"["orders","out"]"#)
    );
    assert_eq!(
        ask(&owner, "DELETE", "/v1/sinks/office?accept_loss=true", "")
            .await
            .status,
        204
    );
    until_waiting_puts_arrive(&owner).await;

    assert!(ask(&owner, "DELETE", "/v1/app", "").await.status < 300);
    assert_eq!(
        ask(&owner, "DELETE", "/v1/buckets/orders", "").await.status,
        204
    );
    assert!(
        ask(&owner, "POST", "/v1/restore?bucket=orders", file)
            .await
            .text()
            .contains("no longer feeds sink `office`")
    );
}

async fn import_rows(owner: &Client) {
    let rows: String = (0..ROWS)
        .map(|at| format!("{{\"key\":\"m/{at}\",\"value\":1}}\n"))
        .collect();
    assert_eq!(
        ask(owner, "POST", "/v1/buckets/out/import?format=ndjson", rows)
            .await
            .status,
        200
    );
}

async fn define_sink_and_task(owner: &Client) {
    let sink = json!({ "buckets": ["orders", "out"], "to": "pull" });
    assert_eq!(
        ask(owner, "PUT", "/v1/sinks/office", sink.to_string())
            .await
            .status,
        201
    );
    assert_eq!(
        ask(
            owner,
            "PUT",
            "/v1/tasks/nightly",
            json!({ "cron": "@daily" }).to_string()
        )
        .await
        .status,
        201
    );
}

async fn assert_objects_serve_while_puts_wait(owner: &Client) {
    assert_eq!(
        ask(owner, "GET", "/v1/kv/out/m/1", "").await.problem(),
        (503, "restoring".into())
    );
    until("the app", async || run(owner, "a", "read", ()).await == 1).await;
    for count in 2..5 {
        run(owner, "a", "emit", 1).await;
        assert_eq!(run(owner, "a", "read", ()).await, count);
    }
    let row = async || ask(owner, "GET", "/v1/kv/counters/a", "").await.json();
    let due = row().await["due"].as_u64();
    until("a look at the waiting puts", async || {
        row().await["due"].as_u64() > due
    })
    .await;
    assert_eq!(
        (
            row().await["out"].as_array().unwrap().len(),
            row().await.get("failure")
        ),
        (3, None)
    );
}

async fn until_waiting_puts_arrive(owner: &Client) {
    for key in ["a/2", "a/3", "a/4"] {
        until("a waiting put", async || {
            ask(owner, "GET", &format!("/v1/kv/out/{key}"), "")
                .await
                .status
                == 200
        })
        .await;
    }
}

#[tokio::test]
async fn objects_are_never_left_out() {
    let (_vendor, _node, owner) = objects::start("").await;
    set(&owner, "backup_without", "counters,out").await;
    assert_eq!(
        ask(&owner, "GET", "/v1/backups", "").await.json()["machines"][0]["without"],
        json!(["out"])
    );
}
