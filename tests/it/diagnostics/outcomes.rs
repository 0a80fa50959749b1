//! What reaches support without an alarm: outcomes, reasons of refusals, changes, and a program's
//! last output. `tests/run --long everyday` shows the lasting changes, which take minutes.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::api::ask;
use crate::support::apps::{SETUP, start_app};
use crate::support::bundle::{says, unpacked};
use crate::support::console::Browser;
use crate::support::fleets::{definition, factory};
use crate::support::manual::run_manual;
use crate::support::members::{self, cluster, get};
use crate::support::{self, Node, call, client, eventually};
use ringfort::base::time::{self, WallTime};

/// A text that only a device or a program knows.
const PLANTED: &str = "pl4nted";

async fn create(node: &Node, path: &str, definition: Value) {
    let made = ask(&node.owner(), "PUT", path, definition).await;
    assert!(made.status < 300, "{made:?}");
}

async fn assert_not_in_bundle(node: &Node, wish: Value, words: &[&str]) {
    for (path, bytes) in unpacked(node, wish).await.1 {
        let text = String::from_utf8_lossy(&bytes);
        assert_eq!(
            text.lines()
                .find(|line| words.iter().any(|word| line.contains(word))),
            None,
            "in {path}"
        );
    }
}

async fn has_all(node: &Node, path: &str, words: &[&str]) {
    for words in words {
        eventually(words, async || {
            call(&node.owner(), "GET", path, &[], "")
                .await
                .text()
                .contains(words)
                .then_some(())
        })
        .await;
    }
}

/// Sends the head of a request, and leaves the rest to the caller.
async fn begin(node: &Node, token: &str, line: &str, length: usize) -> TcpStream {
    let host = node.url().await.replace("http://", "");
    let mut stream = TcpStream::connect(&host).await.unwrap();
    let head = format!(
        "{line} HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

#[tokio::test]
async fn outcomes_are_counted_without_the_texts_of_devices_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(dir.path()).await;
    create(&node, "buckets/seats", json!({ "kind": "strong" })).await;
    create(&node, "buckets/online", json!({ "kind": "lww" })).await;
    create(
        &node,
        "routes",
        json!({ "rules": [{ "path": "/fw/*", "to": format!("https://cdn.example/{PLANTED}") }] }),
    )
    .await;
    let token = node.token("kiosk", &["device:read", "device:write"]).await;
    let kiosk = client(&node.url().await, Some(&token));
    for (method, path, status) in [
        ("PUT", "/v1/kv/seats/", 200),
        ("PUT", "/v1/kv/seats/", 412),
        ("GET", "/v1/kv/seats?prefix=no-", 200),
        ("GET", "/v1/documents/", 404),
        ("GET", "/d/fw/", 307),
        ("GET", "/v2/", 404),
    ] {
        let reply = call(
            &kiosk,
            method,
            &format!("{path}{PLANTED}"),
            &[("if-none-match", "*")],
            "",
        )
        .await;
        assert_eq!(reply.status, status, "{path}: {reply:?}");
    }
    assert!(
        call(
            &kiosk,
            "PUT",
            &format!("/v1/presence/online/{PLANTED}?ttl=5m"),
            &[],
            ""
        )
        .await
        .status
            < 300
    );
    assert_eq!(
        call(
            &client(&node.url().await, None),
            "GET",
            "/v1/kv/seats/k",
            &[],
            ""
        )
        .await
        .status,
        401
    );
    let waiting = begin(&node, &token, "GET /v1/kv/online/none?wait=60s", 0).await;
    has_all(&node, "/metrics", &["ringfort_long_polls 1"]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(waiting);

    let expected = [
        "Writes in bucket `seats` by token `kiosk` that fail their condition",
        "Lists in bucket `seats` by token `kiosk` that come back empty",
        "Fetches of a document that does not exist by token `kiosk`",
        "that get redirected (target “https://cdn.example”)",
        "Requests by token `kiosk` that get the answer `no_such_path`",
        "Devices in bucket `online` that are present",
        "Requests that have no token of this cluster",
        "Waits for a change in bucket `online` by token `kiosk` that get broken off",
    ];
    has_all(&node, "/v1/outcomes", &expected).await;
    let counted = r#"ringfort_outcomes_total{activity="writes",object="seats",token="kiosk",result="ok",detail=""} 1"#;
    has_all(
        &node,
        "/metrics",
        &[
            counted,
            "\nprocess_resident_memory_bytes ",
            "\nprocess_cpu_seconds_total ",
        ],
    )
    .await;
    says(&node, "outcomes", &expected).await;
    assert_not_in_bundle(&node, json!({}), &[PLANTED]).await;
    assert_not_in_bundle(
        &node,
        json!({ "hide_names": true }),
        &["kiosk", "seats", "cdn.example"],
    )
    .await;

    node.stop();
    let node = Node::start(dir.path()).await;
    let out = run_manual(include_str!("../../../docs/operation/outcomes.md"), &node).await;
    assert!(out.contains("There is no lasting change."), "{out}");
    assert!(out.contains(expected[0]), "{out}");
}

#[tokio::test]
async fn a_slow_body_and_a_busy_key_are_listed_and_only_readers_see_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    create(&node, "buckets/seats", json!({})).await;
    let token = node.token("kiosk", &["data"]).await;
    let mut slow = begin(&node, &token, "PUT /v1/kv/seats/slow", 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    slow.write_all(b"1").await.unwrap();
    slow.read_u8().await.unwrap();
    let slowest = &get(&node, "/v1/requests").await["slowest"];
    let write = slowest
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["activity"] == "writes")
        .unwrap();
    let [all, slot, body, work] =
        ["time_us", "admission_us", "body_us", "work_us"].map(|it| write[it].as_u64().unwrap());
    assert!(body > 0, "{write}");
    assert!(all == slot + body + work, "{write}");

    let busiest = eventually("a sample", async || {
        for _ in 0..100 {
            call(
                &node.owner(),
                "GET",
                &format!("/v1/kv/seats/{PLANTED}"),
                &[],
                "",
            )
            .await;
        }
        get(&node, "/v1/requests").await["busiest"].get(0).cloned()
    })
    .await;
    assert_eq!(busiest["key"], PLANTED);
    let observer = Browser::signed_in(&node, "observer", &["support"])
        .await
        .page("/requests")
        .await;
    let hash = busiest["hash"].as_str().unwrap();
    assert!(observer.contains(hash));
    assert!(!observer.contains(PLANTED));
    says(&node, "busiest", &[hash]).await;
    says(&node, "resources", &["Connections", "Memory", "Open files"]).await;
    assert_not_in_bundle(&node, json!({}), &[PLANTED]).await;
}

#[tokio::test]
async fn the_report_has_reasons_staged_versions_and_changed_columns() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let owner = node.owner();
    create(&node, "fleets/meters", definition(&factory())).await;
    for fleet in ["meters", PLANTED] {
        let device = client(
            &node.url().await,
            Some(&factory().issue_token(fleet, PLANTED, None).unwrap()),
        );
        assert_eq!(
            call(&device, "GET", "/v1/kv/config/k", &[], "")
                .await
                .status,
            401
        );
    }
    says(
        &node,
        "refused",
        &[
            "fleet:meters",
            "has signed this token",
            "a fleet that this cluster does not have",
        ],
    )
    .await;

    for (name, ahead_ms) in [("tariff", 300 * 86_400_000), ("hours", 6_000)] {
        let from = time::rfc3339((WallTime::now().as_millis() + ahead_ms) / 1000 * 1000);
        create(
            &node,
            &format!("documents/{name}?from={from}"),
            json!(PLANTED),
        )
        .await;
    }
    for header in ["id,price", "id,cost"] {
        let file = format!("{header}\na,{PLANTED}\nb,{PLANTED}\nc,{PLANTED}\n");
        assert_eq!(
            call(
                &owner,
                "POST",
                "/v1/buckets/prices/import?format=csv",
                &[],
                file
            )
            .await
            .status,
            200
        );
    }
    create(&node, "buckets/firmware", json!({ "kind": "file" })).await;
    create(&node, &format!("files/firmware/{PLANTED}"), json!(1)).await;
    assert_eq!(
        call(
            &owner,
            "DELETE",
            &format!("/v1/files/firmware/{PLANTED}"),
            &[],
            ""
        )
        .await
        .status,
        204
    );
    let expected = [
        "deletes a file in bucket `firmware`",
        "Version 1 of document `tariff` is staged for",
        "the staged version 1 of document `hours` came into force",
        "An import has changed the columns of its bucket.",
        "changes the columns of bucket `prices`: “price” is gone, “cost” is new.",
    ];
    says(&node, "problems", &expected).await;
    assert_not_in_bundle(&node, json!({}), &[PLANTED]).await;
    assert_not_in_bundle(
        &node,
        json!({ "hide_names": true }),
        &["tariff", "price", "fleet:meters"],
    )
    .await;
}

#[tokio::test]
async fn the_last_output_of_a_program_is_only_for_those_with_data() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let script = format!(r"seq 20000 >&2; printf '\033[31m{PLANTED}\033[0m\n' >&2; exit 3");
    let mut command =
        support::command(dir.path(), &["alone", "printer", "--", "sh", "-c", &script]);
    command
        .env("RINGFORT_URL", node.url().await)
        .env("RINGFORT_TOKEN", node.token("app", &["data"]).await);
    let ended = support::ended(command);
    assert!(ended.code == 3);
    assert!(ended.err.lines().count() > 20_000);
    assert!(ended.err.contains(PLANTED));

    let run = &get(&node, "/v1/tasks/printer/runs").await["runs"][0];
    assert_eq!(run["note"], "exit status: 3");
    assert!(
        run["output"]
            .as_str()
            .unwrap()
            .ends_with(&format!("20000\n{PLANTED}")),
        "{run}"
    );
    has_all(&node, "/tasks/printer", &[PLANTED]).await;
    let observer = node.client("observer", &["support"]).await;
    for path in [
        "/v1/tasks",
        "/v1/tasks/printer",
        "/v1/tasks/printer/runs",
        "/tasks",
        "/tasks/printer",
    ] {
        let reply = call(&observer, "GET", path, &[], "").await;
        assert!(reply.status == 200, "{path}");
        assert!(!reply.text().contains(PLANTED), "{path}");
    }
    let mut dump = support::command(dir.path(), &["alone", "dump", "--", "echo", "rows"]);
    dump.env("RINGFORT_URL", node.url().await)
        .env("RINGFORT_TOKEN", node.token("dump", &["data"]).await);
    let full = std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .unwrap();
    assert_eq!(dump.stdout(full).output().unwrap().status.code(), Some(74));
    assert_eq!(
        get(&node, "/v1/tasks/dump").await["last"]["outcome"],
        "failed"
    );
    says(&node, "tasks", &["ended with exit status 3"]).await;
    assert_not_in_bundle(&node, json!({}), &[PLANTED]).await;
}

#[tokio::test]
async fn a_receiver_that_takes_nothing_is_one_alarm_that_leads_to_its_sink() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 3).await;
    let first = &nodes[0];
    members::settled(&nodes).await;
    create(first, "buckets/orders", json!({ "kind": "lww" })).await;
    create(
        first,
        "sinks/erp",
        json!({ "buckets": ["orders"], "to": "pull", "behind": "1s" }),
    )
    .await;
    for key in 0..40 {
        create(&nodes[1], &format!("kv/orders/{key}"), json!(1)).await;
    }
    let has_one = |alarms: Vec<&Value>| {
        let of_sink: Vec<_> = alarms
            .into_iter()
            .filter(|it| it["code"] == "sink_behind")
            .collect();
        assert!(of_sink.len() <= 1, "{of_sink:?}");
        (of_sink.first()?["also_on"].as_array()?.len() == 2).then_some(())
    };
    eventually("one alarm of three machines", async || {
        has_one(first.status().await["alarms"].as_array()?.iter().collect())
    })
    .await;
    has_one(
        get(first, "/v1/alarms").await["alarms"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| &it["alarm"])
            .collect(),
    )
    .unwrap();

    let overview = call(&first.owner(), "GET", "/", &[], "").await;
    assert_eq!(
        overview
            .text()
            .matches(r#"href="/sinks/erp">Open Data › Sinks"#)
            .count(),
        1
    );
    assert!(!overview.text().contains("ringfort sink"));
    has_all(
        first,
        "/metrics",
        &[
            r#"{code="sink_behind",severity="warning"} 1"#,
            "ringfort_members_up 3",
        ],
    )
    .await;
    for wanted in [
        ["writes", "bucket", "orders", "ok"],
        ["changes", "sink", "erp", "waiting"],
    ] {
        eventually(wanted[0], async || {
            let outcomes = get(first, "/v1/outcomes").await;
            outcomes["series"]
                .as_array()?
                .iter()
                .any(|it| {
                    ["activity", "kind", "object", "result"].map(|field| it[field].as_str())
                        == wanted.map(Some)
                })
                .then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn the_work_of_the_app_is_counted_with_its_time() {
    let code = r#"export const Clock = { start(me) { me.state = {}; me.wakeAt = me.now + 1; me.enqueue("q", 1); }, wake() {} };
        export async function work(_job, ctx) {
          await ctx.fetch("erp", "/v1/status");
          for (const end = Date.now() + 50; Date.now() < end; );
        }
        export default { fetch: async (_request, ctx) => Response.json([await ctx.call("Clock", "a", "start")]) };"#;
    let setup = format!(
        "{SETUP}objects.Clock.bucket = 'clocks'\nqueues.q.to = 'app:work'\nservers.erp = {{}}"
    );
    let (vendor, node, owner) = start_app(&setup, code).await;
    let url = node.url().await;
    assert!(
        ask(&owner, "PUT", "app/servers/erp", json!({ "url": url }))
            .await
            .status
            < 300
    );
    assert_eq!(
        call(&vendor.device(&url, "a"), "POST", "/app/", &[], "")
            .await
            .status,
        200
    );

    for (activity, object, result, least_ms) in [
        ("calls of the app", "", "ok", 1.0),
        ("handler calls", "fetch", "ok", 1.0),
        ("method calls", "Clock.start", "ok", 1.0),
        ("timers", "Clock.wake", "ok", 1.0),
        ("job runs", "work", "ok", 50.0),
        ("outgoing calls", "erp", "status", 1.0),
    ] {
        let is_wanted = |it: &&Value| {
            it["activity"] == activity && it["object"] == object && it["result"] == result
        };
        let mean_ms = async || {
            get(&node, "/v1/outcomes").await["series"]
                .as_array()?
                .iter()
                .find(is_wanted)?["mean_ms"]
                .as_f64()
        };
        assert!(
            eventually(activity, mean_ms).await >= least_ms,
            "{activity}"
        );
    }
}

#[tokio::test]
async fn an_uncaught_error_of_a_method_fails_its_handler_too() {
    let code = r#"export const Box = { open() { throw new Error("stuck"); } };
        export default { fetch: (_request, ctx) => ctx.call("Box", "a", "open") };"#;
    let (vendor, node, _owner) =
        start_app(&format!("{SETUP}objects.Box.bucket = 'boxes'"), code).await;
    assert_eq!(
        call(
            &vendor.device(&node.url().await, "a"),
            "POST",
            "/app/",
            &[],
            ""
        )
        .await
        .status,
        500
    );

    assert_eq!(series_of(&node, "handler calls").await["result"], "failed");
}

async fn series_of(node: &Node, activity: &str) -> Value {
    let is_wanted = |series: &&Value| series["activity"] == activity;
    let find = async || {
        get(node, "/v1/outcomes").await["series"]
            .as_array()?
            .iter()
            .find(is_wanted)
            .cloned()
    };
    eventually(activity, find).await
}

#[tokio::test]
async fn a_call_of_a_server_without_an_address_is_counted() {
    let code = r#"export default { fetch: (_request, ctx) => ctx.fetch("erp", "/") };"#;
    let (vendor, node, _owner) = start_app(&format!("{SETUP}servers.erp = {{}}"), code).await;
    call(
        &vendor.device(&node.url().await, "a"),
        "POST",
        "/app/",
        &[],
        "",
    )
    .await;

    let series = series_of(&node, "outgoing calls").await;
    assert!(series["object"] == "erp", "{series}");
    assert!(series["result"] != "ok", "{series}");
}

#[tokio::test]
async fn a_stop_saves_the_outcomes_of_its_last_seconds() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(dir.path()).await;
    create(&node, "buckets/seats", json!({})).await;
    create(&node, "kv/seats/a", json!(1)).await;
    node.stop();

    let node = Node::start(dir.path()).await;
    assert_eq!(series_of(&node, "writes").await["object"], "seats");
}

#[tokio::test]
async fn the_timeline_links_a_sink_to_its_buckets() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    create(&node, "buckets/orders", json!({})).await;
    create(
        &node,
        "sinks/erp",
        json!({ "buckets": ["orders"], "to": "pull" }),
    )
    .await;

    let timeline = get(&node, "/v1/timeline").await;
    let mut resources = timeline["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["facts"]["resources"].to_string());
    assert!(
        resources.any(|names| names.contains("erp") && names.contains("orders")),
        "{timeline}"
    );
}
