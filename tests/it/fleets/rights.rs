//! Tokens for one document or one sink, and what a device may not learn.

use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::cli::run;
use crate::support::fleets::{definition, device, factory, set_up};
use crate::support::{Node, call, client};

#[tokio::test]
async fn a_device_reads_only_its_document_and_only_what_is_or_was_in_force() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    for path in ["hours", "prices", "hours?from=2099-01-04T00:00:00Z"] {
        assert!(
            ask(
                &node.owner(),
                "PUT",
                &format!("documents/{path}"),
                json!({ "of": path })
            )
            .await
            .status
                < 300
        );
    }
    set_up(
        &node,
        json!({ "keys": definition(&factory)["keys"], "read": ["document:hours"] }),
    )
    .await;
    let token = run(
        &node,
        &[
            "token",
            "create",
            "locker",
            "--scope",
            "device:read",
            "--only",
            "document:hours",
        ],
    );
    assert!(token.code == 0, "{token:?}");
    assert!(!token.err.contains("warning"), "{token:?}");
    for reader in [
        device(&node, &factory, "m1").await,
        client(&node.url().await, Some(token.out.trim())),
    ] {
        for (method, path, status) in [
            ("GET", "documents/hours", 200),
            ("GET", "documents/hours?at=2098-01-01T00:00:00Z", 200),
            ("GET", "documents/hours?at=2099-06-01T00:00:00Z", 403),
            ("GET", "documents/hours/versions/2", 403),
            ("PUT", "documents/hours", 403),
            ("GET", "documents/prices", 403),
            ("GET", "documents", 403),
            ("GET", "kv/config/m1/k", 403),
        ] {
            assert_eq!(
                ask(&reader, method, path, Value::Null).await.status,
                status,
                "{method} {path}"
            );
        }
    }
    let staged = "documents/hours?at=2099-06-01T00:00:00Z";
    assert_eq!(
        ask(
            &node.client("meter", &["device:read"]).await,
            "GET",
            staged,
            Value::Null
        )
        .await
        .status,
        403
    );
    assert_eq!(
        ask(
            &node.client("office", &["data:read"]).await,
            "GET",
            staged,
            Value::Null
        )
        .await
        .status,
        200
    );
}

#[tokio::test]
async fn a_token_for_one_sink_pulls_it_and_does_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    assert_eq!(
        ask(
            &node.owner(),
            "PUT",
            "buckets/orders",
            json!({ "kind": "lww" })
        )
        .await
        .status,
        201
    );
    for sink in ["office", "other"] {
        let pulled = json!({ "buckets": ["orders"], "to": "pull" });
        assert_eq!(
            ask(&node.owner(), "PUT", &format!("sinks/{sink}"), pulled)
                .await
                .status,
            201
        );
    }
    assert_eq!(
        call(&node.owner(), "PUT", "/v1/kv/orders/1", &[], "1")
            .await
            .status,
        200
    );
    let token = run(
        &node,
        &[
            "token",
            "create",
            "office",
            "--scope",
            "data",
            "--only",
            "sink:office",
        ],
    );
    let office = client(&node.url().await, Some(token.out.trim()));
    let pulled = ask(&office, "POST", "sinks/office/next?wait=20s", Value::Null)
        .await
        .json();
    assert_eq!(pulled["events"][0]["subject"], "1");
    assert!(
        ask(
            &office,
            "POST",
            "sinks/office/done",
            json!({ "batch": pulled["batch"] })
        )
        .await
        .status
            < 300
    );

    let openapi = call(&node.owner(), "GET", "/v1/openapi.json", &[], "")
        .await
        .json();
    let nobody = client(&node.url().await, None);
    let mut allowed = Vec::new();
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        let name = if path.starts_with("/v1/sinks/") {
            "other"
        } else {
            "orders"
        };
        let segments = path.split('/').map(|segment| {
            if segment.starts_with('{') {
                name
            } else {
                segment
            }
        });
        let target = segments.collect::<Vec<_>>().join("/");
        for method in methods
            .as_object()
            .unwrap()
            .keys()
            .filter(|key| *key != "parameters")
        {
            let opens = async |caller| {
                call(caller, &method.to_uppercase(), &target, &[], "")
                    .await
                    .status
                    < 400
            };
            if opens(&office).await && !opens(&nobody).await {
                allowed.push(format!("{method} {path}"));
            }
        }
    }
    allowed.retain(|route| !route.starts_with("head "));
    assert_eq!(allowed, ["get /v1/nodes"]);
}

#[tokio::test]
async fn a_pattern_that_opens_nothing_gets_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    set_up(&node, definition(&factory)).await;
    for (area, warning) in [
        ("documents/hours", "write `document:NAME`"),
        ("document:hours", "there is no document `hours`"),
        ("readings/*", "`*` is no wildcard"),
        ("readings/{id}/", "only a fleet fills in"),
    ] {
        let name = format!("t{}", area.len());
        let made = run(
            &node,
            &[
                "token",
                "create",
                &format!("{name}-{}", warning.len()),
                "--scope",
                "data",
                "--only",
                area,
            ],
        );
        assert!(made.code == 0, "{area}: {made:?}");
        assert!(made.err.contains(warning), "{area}: {made:?}");
    }
    let fleet =
        json!({ "keys": definition(&factory)["keys"], "read": ["confg/{id}/", "config/{id}/"] });
    let warnings = ask(&node.owner(), "PUT", "fleets/meters", fleet)
        .await
        .json()["warnings"]
        .take();
    assert!(warnings.as_array().unwrap().len() == 1, "{warnings}");
    assert!(warnings.to_string().contains("`confg`"), "{warnings}");
}

#[tokio::test]
async fn a_device_that_only_writes_learns_no_number_from_a_bound() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    let accounts = json!({ "kind": "map", "fields": { "balance": "strong" } });
    assert_eq!(
        ask(&node.owner(), "PUT", "buckets/accounts", accounts)
            .await
            .status,
        201
    );
    set_up(
        &node,
        json!({ "keys": definition(&factory)["keys"], "write": ["accounts/{id}"] }),
    )
    .await;
    let m1 = device(&node, &factory, "m1").await;
    assert_eq!(
        ask(
            &m1,
            "PATCH",
            "kv/accounts/m1",
            json!({ "balance": { "add": 5 } })
        )
        .await
        .status,
        200
    );
    for least in [1, 9] {
        let probe = json!({ "balance": { "add": 0, "least": least } });
        assert_eq!(ask(&m1, "PATCH", "kv/accounts/m1", probe).await.status, 403);
    }
}
