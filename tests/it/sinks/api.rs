//! Sinks on real nodes: rights, bad input and the manual.

use std::path::Path;
use std::process::Command;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::manual::fenced_blocks;
use crate::support::sinks::{self, Shop, create, id, park_one, put, settled, totals, until};
use crate::support::{self, Reply, call, client, receiver};

#[tokio::test]
async fn data_and_secrets_reach_only_who_may_see_them() {
    let shop = Shop::start().await;
    let made = create(
        &shop.client,
        "erp",
        &format!("{}?signature=hidden", shop.receiver.url),
        Value::Null,
    )
    .await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    put(&shop.client, "hidden", json!("hidden")).await;
    park_one(&shop.client, "queue").await;
    let limited = json!({ "name": "limited", "scopes": ["data"], "only": ["orders"] });
    let limited = ask(&shop.client, "POST", "tokens", limited).await.json();
    let callers = [
        client(
            &shop.node.url().await,
            Some(limited["token"].as_str().unwrap()),
        ),
        shop.node
            .client("device", &["device:read", "device:write"])
            .await,
        shop.node.client("reader", &["data:read"]).await,
        shop.node.client("consumer", &["data"]).await,
        shop.node.client("operator", &["operate"]).await,
    ];
    let [_, _, reader, _, operator] = &callers;
    let mut shown = shop.node.log() + &get(&shop.client, "audit").await.to_string();
    for path in [
        "/v1/sinks",
        "/v1/sinks/erp",
        "/sinks",
        "/sinks/erp",
        "/sinks/queue",
    ] {
        for caller in [reader, operator] {
            let reply = call(caller, "GET", path, &[], "").await;
            assert_eq!(reply.status, 200, "{reply:?}");
            shown += reply.text();
        }
    }
    for private in [
        "=hidden",
        "\"hidden\"",
        ">hidden<",
        "no such item",
        made["secret"].as_str().unwrap(),
    ] {
        assert!(
            !shown.replace("type=\"hidden\"", "").contains(private),
            "{private}"
        );
    }
    assert_eq!(get(&shop.client, "sinks/erp").await.get("secret"), None);
    check_status_by_caller(&callers).await;
    for action in ["copy", "drop", "resend", "remove"] {
        let fields = "id=all&from=2020-01-01&accept_loss=yes";
        assert_eq!(
            submit(operator, &format!("/sinks/queue/{action}"), fields)
                .await
                .status,
            403,
            "{action}"
        );
    }
    assert_eq!(
        submit(operator, "/sinks", "name=x&buckets=orders&to=pull")
            .await
            .status,
        403
    );
}

async fn check_status_by_caller(callers: &[Client; 5]) {
    for (method, path, body, expected) in [
        ("GET", "/balance", Value::Null, [403, 403, 200, 200, 200]),
        ("GET", "/parked", Value::Null, [403, 403, 403, 200, 403]),
        ("GET", "/waiting", Value::Null, [403, 403, 403, 200, 403]),
        (
            "POST",
            "/park",
            json!({ "ids": [] }),
            [403, 403, 403, 403, 200],
        ),
        ("POST", "/next", Value::Null, [403, 403, 403, 200, 403]),
        ("POST", "/parked/drop", json!({ "all": true }), [403; 5]),
        ("POST", "/resend", json!({ "from": "2020-01-01" }), [403; 5]),
        ("POST", "/copy", Value::Null, [403; 5]),
        (
            "PUT",
            "",
            json!({ "buckets": ["orders"], "to": "pull" }),
            [403; 5],
        ),
        ("DELETE", "?accept_loss=true", Value::Null, [403; 5]),
        (
            "POST",
            "/parked/retry",
            json!({ "all": true }),
            [403, 403, 403, 403, 200],
        ),
        ("POST", "/pause", Value::Null, [403, 403, 403, 403, 200]),
    ] {
        for (at, (caller, status)) in callers.iter().zip(expected).enumerate() {
            let reply = ask(caller, method, &format!("sinks/queue{path}"), body.clone()).await;
            assert_eq!(
                reply.status, status,
                "{method} {path} by caller {at}: {reply:?}"
            );
        }
    }
}

#[tokio::test]
async fn wrong_input_is_refused_with_its_cause_and_changes_nothing() {
    let shop = Shop::start().await;
    for (field, value, status, cause) in [
        ("to", json!("https://erp.example/in"), 422, "may_call"),
        ("to", json!("ftp://127.0.0.1/in"), 422, "pull"),
        ("buckets", json!([]), 422, "bucket"),
        ("buckets", json!(["absent"]), 404, "absent"),
        ("keep", json!("31d"), 422, "30d"),
        ("behind", json!("soon"), 422, "behind"),
        ("secret", json!("short"), 422, "whsec_"),
        ("bucket", json!("orders"), 422, "unknown field"),
    ] {
        let mut document = json!({ "buckets": ["orders"], "to": shop.receiver.url });
        document[field] = value;
        let refused = ask(&shop.client, "PUT", "sinks/erp", document).await;
        assert!(refused.status == status, "{field}: {refused:?}");
        assert!(refused.text().contains(cause), "{field}: {refused:?}");
    }
    assert_eq!(get(&shop.client, "sinks").await, json!({ "sinks": [] }));
    shop.push(Value::Null).await;
    let wrong = submit(
        &shop.client,
        "/sinks",
        "name=b&buckets=orders&to=pull&keep=soon&secret=private",
    )
    .await;
    assert!(wrong.status == 422, "{wrong:?}");
    assert!(wrong.text().contains(r#"value="soon""#), "{wrong:?}");
    assert!(!wrong.text().contains("private"), "{wrong:?}");
    assert_eq!(
        submit(&shop.client, "/sinks", "name=erp&buckets=orders&to=pull")
            .await
            .status,
        409
    );
    create(&shop.client, "queue", "pull", Value::Null).await;
    put(&shop.client, "a", json!(1)).await;
    until(&shop.client, "queue", "the backlog", |sink| {
        sink["waiting"] == 1
    })
    .await;
    check_refused_operations(&shop).await;
    assert_eq!(totals(&shop.client, "queue").await[..3], [1, 0, 1]);
    settled(&shop.client, "erp").await;
    shop.run("sink rm erp", 0);
    shop.run("sink rm queue --accept-loss", 0);
    assert_eq!(
        ask(&shop.client, "DELETE", "buckets/orders", Value::Null)
            .await
            .status,
        204
    );
}

async fn check_refused_operations(shop: &Shop) {
    for (method, path, body, status, cause) in [
        ("GET", "sinks/~site", Value::Null, 404, "no sink"),
        ("GET", "sinks/absent/balance", Value::Null, 404, "absent"),
        ("POST", "sinks/erp/next", Value::Null, 409, "erp"),
        (
            "POST",
            "sinks/queue/next?limit=501",
            Value::Null,
            422,
            "500",
        ),
        ("POST", "sinks/queue/next?lease=2h", Value::Null, 422, "1h"),
        ("POST", "sinks/queue/next?wait=6m", Value::Null, 422, "5m"),
        (
            "POST",
            "sinks/queue/done",
            json!({ "batch": "nonsense" }),
            422,
            "batch",
        ),
        (
            "GET",
            "sinks/queue/balance?from=yesterday",
            Value::Null,
            422,
            "2026-12-20 14:05",
        ),
        ("GET", "sinks/queue/ids", Value::Null, 400, "hour"),
        ("GET", "sinks/queue/ids?hour=noon", Value::Null, 422, "hour"),
        ("POST", "sinks/queue/resend", json!({}), 422, "either"),
        (
            "POST",
            "sinks/queue/resend",
            json!({ "ids": ["nonsense"] }),
            422,
            "nonsense",
        ),
        (
            "POST",
            "sinks/queue/parked/drop",
            json!({ "all": false }),
            422,
            "either",
        ),
        ("DELETE", "sinks/queue", Value::Null, 409, "accept"),
        (
            "DELETE",
            "sinks/queue?accept_loss=perhaps",
            Value::Null,
            400,
            "accept_loss",
        ),
        ("DELETE", "buckets/orders", Value::Null, 409, "sink"),
    ] {
        let refused = ask(&shop.client, method, path, body).await;
        assert!(refused.status == status, "{method} {path}: {refused:?}");
        assert!(
            refused.text().contains(cause),
            "{method} {path}: {refused:?}"
        );
    }
}

async fn submit(client: &Client, path: &str, fields: &str) -> Reply {
    call(
        client,
        "POST",
        path,
        &[("content-type", "application/x-www-form-urlencoded")],
        fields.to_owned(),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_examples_of_the_manual_run() {
    let shop = Shop::start().await;
    assert_eq!(
        ask(&shop.client, "DELETE", "buckets/orders", Value::Null)
            .await
            .status,
        204
    );
    let path = format!(
        "{}:{}",
        Path::new(support::BINARY).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let url = shop.node.url().await;
    let token = shop.node.token("manual", &["operate", "data"]).await;
    let mut printed = String::new();
    for (language, script) in fenced_blocks(include_str!("../../../docs/guides/sinks.md")) {
        let (program, flag) = match language {
            "sh" => ("sh", "-ec"),
            "python" => ("python3", "-c"),
            _ => continue,
        };
        if language == "python" {
            put(&shop.client, "4712", json!(8)).await;
        }
        if script.contains("have.txt") {
            let events = shop.receiver.has(2).await;
            std::fs::write(
                shop.dir.path().join("have.txt"),
                format!(" id\n----\n {}\n(1 row)\n", id(&events[0])),
            )
            .unwrap();
        }
        let mut command = Command::new(program);
        command
            .args([
                flag,
                &script.replace("https://erp.example/in", &shop.receiver.url),
            ])
            .current_dir(shop.dir.path());
        command.envs([
            ("PATH", &path),
            ("RINGFORT_URL", &url),
            ("RINGFORT_TOKEN", &token),
        ]);
        let ended = support::ended(command);
        assert_eq!(ended.code, 0, "{script}: {ended:?}");
        printed += &ended.out;
        settled(&shop.client, "erp").await;
    }
    for expected in [
        "whsec_",
        "ringfort.put 4712 8",
        "DELIVERED",
        "1 event to send again",
        "2 events to send again",
        "1 event parked",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert_eq!(
        receiver::table(&sinks::files(&shop.dir.path().join("events")))["4711"],
        json!({ "item": 7 })
    );
    assert_eq!(shop.receiver.has(5).await.len(), 5);
}
