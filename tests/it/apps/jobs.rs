//! Tasks and consumers that run in the app, and its calls to servers.

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::routing::any;
use serde_json::json;

use crate::support::apps::{apply, ctx, set};
use crate::support::http::get;
use crate::support::manual::run_manual;
use crate::support::objects::{pack, run, start, until};
use crate::support::{Node, call, eventually};

/// Returns its origin. It echoes the path and headers of a request that it has no route for.
async fn server() -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new()
        .route(
            "/api/orders",
            any(async |body: String| {
                (
                    StatusCode::UNPROCESSABLE_ENTITY,
                    format!("no article {body}"),
                )
            }),
        )
        .route(
            "/api/moved",
            any(async || (StatusCode::FOUND, [("location", "/api/prices")])),
        )
        .route("/api/huge", any(async || vec![0_u8; 3 << 20]))
        .fallback(async |uri: Uri, headers: HeaderMap| axum::Json([format!("{uri} {headers:?}")]));
    tokio::spawn(axum::serve(listener, router).into_future());
    origin
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    set(&owner, "app_unsigned", "true").await;
    run_manual(
        &include_str!("../../../docs/guides/app-jobs.md")
            .replace("http://127.0.0.1:8000", &server().await),
        &node,
    )
    .await;
    until(
        &owner,
        "/v1/kv/prices?values=true",
        "Bearer a-secret-of-the-erp",
        true,
    )
    .await;
    call(
        &owner,
        "PUT",
        "/v1/kv/orders/1",
        &[("content-type", "application/json")],
        "77",
    )
    .await;
    until(&owner, "/v1/sinks/erp/parked", "no article 77", true).await;
}

#[tokio::test]
async fn a_task_is_tried_again_with_a_higher_fence_and_stops_at_its_limit() {
    let tasks = "tasks.long = { every = '400d', call = 'app:task' }
        tasks.endless = { every = '400d', call = 'app:task', limit = '1s', tries = 1 }";
    let (_vendor, _node, owner) = start(tasks).await;
    let pids = async || get(&owner, "/v1/app").await.json()["machines"][0]["pids"].clone();
    let before = pids().await;
    call(&owner, "POST", "/v1/tasks/endless/run", &[], "").await;
    until(&owner, "/v1/app/logs", "the endless task ended", true).await;
    eventually("the end of its process", async || {
        (pids().await != before).then_some(())
    })
    .await;
    call(&owner, "POST", "/v1/tasks/long/run", &[], "").await;
    until(&owner, "/v1/tasks/long", "all done", true).await;
    let run = get(&owner, "/v1/kv/readings/run").await.json();
    assert!(run["try"] == 2, "{run}");
    assert!(run["fence"].as_u64() >= Some(2), "{run}");
}

#[tokio::test]
async fn a_consumer_parks_refusals_keeps_what_fails_and_pauses_with_its_version() {
    let (vendor, _node, owner) =
        start("sinks.sum = { buckets = ['out'], to = 'app:consume' }").await;
    for (key, value) in ["1", "\"bad\"", "2", "\"poison\"", "3"]
        .into_iter()
        .enumerate()
    {
        call(
            &owner,
            "PUT",
            &format!("/v1/kv/out/{key}"),
            &[("content-type", "application/json")],
            value,
        )
        .await;
    }
    eventually("the good ones", async || {
        (run(&owner, "sum", "read", ()).await == 3).then_some(())
    })
    .await;
    until(&owner, "/v1/sinks/sum/parked", "no good", true).await;
    until(&owner, "/v1/sinks/sum", "the app failed", true).await;
    assert!(
        apply(&owner, pack(&vendor, "")).await["changes"]
            .to_string()
            .contains("pauses `sink:sum`")
    );
    assert_eq!(get(&owner, "/v1/sinks/sum").await.json()["state"], "paused");
    call(&owner, "POST", "/v1/app/rollback", &[], "").await;
    assert_ne!(get(&owner, "/v1/sinks/sum").await.json()["state"], "paused");
}

#[tokio::test]
async fn the_app_reaches_only_the_address_that_an_admin_gave_a_declared_server() {
    let (_vendor, _node, owner) = start("").await;
    let origin = server().await;
    let fetch = async |server: &str, path: &str| ctx(&owner, json!(["fetch", server, path])).await;
    let point = async |name: &str, address: serde_json::Value| {
        call(
            &owner,
            "PUT",
            &format!("/v1/app/servers/{name}"),
            &[],
            address.to_string(),
        )
        .await
        .status
    };
    assert_eq!(fetch("erp", "/a").await["code"], "server_unavailable");
    assert_eq!(
        point("erp", json!({ "url": "https://erp.example" })).await,
        422
    );
    for name in ["erp", "other"] {
        assert_eq!(
            point(
                name,
                json!({ "url": format!("{origin}/api/"), "header": "X-Key", "secret": "hush-hush" })
            )
            .await,
            204
        );
    }
    assert_eq!(fetch("other", "/a").await["code"], "forbidden");
    for path in ["a", "/../a", "/%2E%2e%2Fa", "/a b", "/a#"] {
        assert_eq!(fetch("erp", path).await["code"], "bad_request", "{path}");
    }
    assert_eq!(fetch("erp", "/moved").await["status"], 302);
    assert_eq!(fetch("erp", "/huge").await["code"], "server_unfinished");
    for path in ["/v1/app", "/v1/audit"] {
        let shown = get(&owner, path).await;
        assert!(shown.text().contains(&origin), "{path}");
        assert!(!shown.text().contains("hush"), "{path}");
    }
    for (base, has_secret) in [("/api/", true), ("/new/", false)] {
        assert_eq!(
            point("erp", json!({ "url": format!("{origin}{base}") })).await,
            204
        );
        let seen = fetch("erp", "/a?b=..").await.to_string();
        assert!(seen.contains(&format!("{base}a?b=..")), "{seen}");
        assert!(seen.contains("hush-hush") == has_secret, "{seen}");
    }
}
