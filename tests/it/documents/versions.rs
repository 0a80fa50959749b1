//! Documents and routes on real nodes: changeovers under faults, the sealed past, scopes, backups
//! and the manual.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, free_ports};
use crate::support::manual::run_manual;
use crate::support::{Ask, Node, Reply, assert_speed, call, client, eventually};

const TARIFF: &str = "/v1/documents/tariff";

async fn get(client: &Client, path: &str) -> Reply {
    call(client, "GET", path, &[], "").await
}

async fn put(client: &Client, path: &str, body: impl ToString) -> Value {
    let reply = call(client, "PUT", path, &[], body.to_string()).await;
    assert!(reply.status < 300, "{reply:?}");
    reply.json()
}

fn from(path: &str, ms: u64) -> String {
    format!("{path}?from={}", time::rfc3339(ms))
}

async fn all_serve(cluster: &Cluster, text: &str) {
    for node in 0..3 {
        eventually(text, async || {
            (get(&cluster.client(node), TARIFF).await.text() == text).then_some(())
        })
        .await;
    }
}

/// Stages a version, starts the fault, and lets a long poll at each node wait for the change.
async fn changes_over_under(cluster: &Cluster, fault: &str, text: &str) {
    let from_ms = WallTime::now().as_millis() + 5000;
    let staged = put(&cluster.client(0), &from(TARIFF, from_ms), text).await["version"]
        .as_u64()
        .unwrap();
    for node in 0..3 {
        eventually("it is staged", async || {
            get(&cluster.client(node), TARIFF)
                .await
                .header("ringfort-next")
                .map(drop)
        })
        .await;
    }
    cluster.cut(fault);
    let wait = async |node: usize| {
        let known = format!("\"{}\"", staged - 1);
        let reply = call(
            &cluster.client(node),
            "GET",
            &format!("{TARIFF}?wait=50s"),
            &[("if-none-match", &known)],
            "",
        )
        .await;
        let late_ms = WallTime::now()
            .as_millis()
            .checked_sub(from_ms)
            .expect("not before its time");
        eprintln!(
            "{fault}: n{} changed over {late_ms} ms after `from`",
            node + 1
        );
        assert_eq!((reply.status, reply.text()), (200, text));
        assert_speed(late_ms < 1000, late_ms);
    };
    tokio::join!(wait(0), wait(1), wait(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_changes_over_by_itself_also_cut_off_or_with_a_wrong_clock() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.client(1), TARIFF, "one").await;
    changes_over_under(&cluster, "clock=86400@2", "two").await;
    let cut_off = "control@3 gossip@3 requests@3 bulk@3";
    changes_over_under(&cluster, cut_off, "three").await;

    // Its question about the latest past cannot be sealed, and no clock takes it back, also after a
    // restart.
    let latest = get(
        &cluster.client(2),
        &format!("{TARIFF}?at={}", WallTime::now().rfc3339()),
    )
    .await;
    assert_eq!(
        (latest.text(), latest.header("ringfort-final")),
        ("three", Some("false"))
    );
    cluster.signal(2, Signal::KILL);
    cluster.cut(&format!("{cut_off} clock=-86400@3"));
    cluster.start_again(2);
    eventually("its socket", async || {
        cluster
            .client(2)
            .ask(hyper::Method::GET, "/v1/status")
            .await
            .ok()
    })
    .await;
    all_serve(&cluster, "three").await;
}

/// The status, version and body for each moment. All answers must be final.
async fn answers(client: &Client, moments: &[u64]) -> Vec<(u16, Option<String>, String)> {
    let ask = async |some: &[u64]| {
        let mut connection = client.open().await.unwrap();
        let mut all = Vec::new();
        for at_ms in some {
            let path = format!("{TARIFF}?at={}", time::rfc3339(*at_ms));
            let reply = Reply::read(
                connection
                    .send(
                        hyper::Method::GET,
                        &path,
                        &[],
                        ringfort::net::client::full_body(""),
                    )
                    .await
                    .unwrap(),
            )
            .await;
            assert_eq!(reply.header("ringfort-final"), Some("true"), "{reply:?}");
            let body = if reply.status == 200 {
                reply.text().to_owned()
            } else {
                String::new()
            };
            all.push((reply.status, reply.header("etag").map(str::to_owned), body));
        }
        all
    };
    stream::iter(moments.chunks(moments.len().div_ceil(8)))
        .map(ask)
        .buffered(8)
        .concat()
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_past_has_one_answer_after_a_restart_on_a_new_node_and_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let start = async |name: &str, at: u16, more: &[&str]| {
        let peers = format!("127.0.0.1:{}", ports + at);
        let words = [
            &[
                "--name",
                name,
                "--listen",
                "http://127.0.0.1:0",
                "--peer-listen",
                &peers,
            ],
            more,
        ]
        .concat();
        Node::start_saying(&dir.path().join(name), &[], &words).await
    };
    let mut first = start("n1", 0, &[]).await;
    let owner = first.owner();
    let began_ms = WallTime::now().as_millis();
    for number in 1..=30 {
        // Some are staged for a moment that the next ones overtake.
        let path = if number % 5 == 0 {
            from(TARIFF, WallTime::now().as_millis() + 40)
        } else {
            TARIFF.to_owned()
        };
        let ahead = eventually("a version", async || {
            let newest = get(&owner, "/v1/documents").await.json()["documents"][0].clone();
            let seen = newest["staged"][0]["version"]
                .as_u64()
                .or(newest["current"]["version"].as_u64())
                .unwrap_or(0);
            let reply = call(
                &owner,
                "PUT",
                &path,
                &[("if-match", &format!("\"{seen}\""))],
                format!("text {number}"),
            )
            .await;
            (reply.status != 412).then_some(reply)
        });
        assert_eq!(ahead.await.json()["version"], number);
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    let span_ms = WallTime::now().as_millis() - began_ms;
    let moments: Vec<u64> = (0..10_000)
        .map(|step| began_ms + span_ms * step / 10_000)
        .collect();
    let before = answers(&owner, &moments).await;
    let mut distinct = before.clone();
    distinct.dedup();
    assert!(distinct.len() > 24, "{distinct:?}");
    assert!(before[0].0 == 404, "{distinct:?}");

    first.kill();
    let first = start("n1", 0, &[]).await;
    assert!(
        answers(&first.owner(), &moments).await == before,
        "after a restart"
    );
    let invite = call(&first.owner(), "POST", "/v1/invites", &[], "{}")
        .await
        .json();
    let second = start("n2", 1, &["--join", invite["token"].as_str().unwrap()]).await;
    assert!(
        answers(&second.owner(), &moments).await == before,
        "on a node that joined"
    );

    let backup = get(&second.owner(), "/v1/backup").await;
    drop((first, second));
    let new = Node::start(&dir.path().join("new")).await;
    for _repeated in 0..2 {
        let restored = call(
            &new.owner(),
            "POST",
            "/v1/restore",
            &[],
            backup.body.clone(),
        )
        .await;
        assert_eq!(
            (restored.status, &restored.json()["kept"]),
            (200, &json!([])),
            "{restored:?}"
        );
    }
    let some: Vec<u64> = moments.iter().copied().step_by(10).collect();
    assert!(
        answers(&new.owner(), &some)
            .await
            .iter()
            .eq(before.iter().step_by(10)),
        "after a restore"
    );
    assert_eq!(
        get(&new.owner(), "/v1/buckets").await.json()["buckets"],
        json!([])
    );
    assert_eq!(get(&new.owner(), "/v1/kv/~documents").await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_of_3000_rules_holds_on_all_nodes_and_a_bad_one_changes_nothing() {
    let cluster = Cluster::start(3).await;
    let table = |host: &str| {
        let rule = |number| json!({ "path": format!("/stations/{number}/*"), "to": format!("https://{host}.plant.example:8443/api") });
        json!({ "rules": (0..3000).map(rule).collect::<Vec<_>>() })
    };
    for (version, host) in [("1", "old"), ("2", "new")] {
        let began = time::mono();
        put(
            &cluster.client(0),
            "/v1/routes",
            format!("{:#}", table(host)),
        )
        .await;
        for node in 0..3 {
            let ask = async || get(&cluster.client(node), "/d/stations/2999/a%20b?c=d").await;
            let reply = eventually("the table", async || {
                Some(ask().await).filter(|it| it.header("ringfort-routes") == Some(version))
            })
            .await;
            let location = format!("https://{host}.plant.example:8443/api/stations/2999/a%20b?c=d");
            assert_eq!(
                (reply.status, reply.header("location")),
                (307, Some(location.as_str()))
            );
        }
        eprintln!(
            "3,000 rules were in force on all nodes {:?} after the request began",
            began.elapsed()
        );
        assert_speed(
            began.elapsed() < Duration::from_secs(1),
            format!("{:?}", began.elapsed()),
        );
    }
    let mut bad = table("bad");
    bad["rules"][1233]["to"] = json!("ftp://x");
    let refused = call(
        &cluster.client(1),
        "PUT",
        "/v1/routes",
        &[],
        bad.to_string(),
    )
    .await;
    assert!(refused.status == 422, "{refused:?}");
    assert!(
        refused.text().contains("rule 1234 (`/stations/1233/*`)"),
        "{refused:?}"
    );
    assert_eq!(
        call(
            &cluster.client(1),
            "PUT",
            "/v1/routes",
            &[],
            r#"{"rules":[]}"#
        )
        .await
        .status,
        422
    );
    assert_eq!(
        get(&cluster.client(1), "/v1/routes").await.json(),
        table("new")
    );
}

#[tokio::test]
async fn a_report_is_redirected_to_a_server_and_never_written_to_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let rules = json!([{ "path": "/m/*", "to": "http://gate.example" }, { "path": "/s/*", "to": "bucket:b" }]);
    put(&node.owner(), "/v1/buckets/b", "{}").await;
    put(
        &node.owner(),
        "/v1/routes",
        json!({ "rules": rules }).to_string(),
    )
    .await;
    let meter = node.client("meter", &["device:write"]).await;
    let reader = node.client("reader", &["device:read"]).await;
    for method in ["POST", "PUT"] {
        let moved = call(&meter, method, "/d/m/7", &[], "x".repeat(20_000)).await;
        assert_eq!(
            (moved.status, moved.header("location")),
            (307, Some("http://gate.example/m/7"))
        );
        assert_eq!(
            call(&meter, method, "/d/s/7", &[], "1").await.problem(),
            (422, "unsuitable".to_owned())
        );
        assert_eq!(call(&reader, method, "/d/m/7", &[], "1").await.status, 403);
    }
    assert_eq!(get(&reader, "/d/s/7").await.status, 404);
}

#[tokio::test]
async fn scopes_and_limited_tokens_hold_under_every_path() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    let dispatch = node.client("dispatch", &["routes"]).await;
    let data = node.client("data", &["data"]).await;
    let table = json!({ "rules": [{ "path": "/s/*", "to": "bucket:b" }] }).to_string();
    assert!(
        put(&dispatch, "/v1/routes", &table).await["notes"][0]
            .as_str()
            .unwrap()
            .contains("no bucket `b`")
    );
    for (caller, path) in [
        (&data, "/v1/routes"),
        (&data, "/v1/documents/%72outes"),
        (&dispatch, TARIFF),
    ] {
        assert_eq!(
            call(caller, "PUT", path, &[], table.clone()).await.status,
            403,
            "{path}"
        );
    }
    assert_eq!(
        call(&owner, "PUT", "/v1/documents/%72outes", &[], "{}")
            .await
            .status,
        422
    );
    put(&data, "/v1/buckets/b", "{}").await;
    for path in ["/v1/kv/b/mine/1", "/v1/kv/b/other/1", TARIFF] {
        put(&data, path, "1").await;
    }
    let limited = json!({ "name": "meter", "scopes": ["device:read"], "only": ["b/mine/"] });
    let limited = client(
        &node.url().await,
        call(&owner, "POST", "/v1/tokens", &[], limited.to_string())
            .await
            .json()["token"]
            .as_str(),
    );
    for (path, status) in [
        ("/d/s/mine/1", 200),
        ("/d/s/other/1", 403),
        ("/d/s/mine/../other/1", 404),
        ("/d/x", 404),
        (TARIFF, 403),
    ] {
        assert_eq!(get(&limited, path).await.status, status, "{path}");
    }

    // A long poll ends with its token.
    let device = node.client("device", &["device:read"]).await;
    let waits = call(
        &device,
        "GET",
        "/v1/documents/tariff?wait=5m",
        &[("if-none-match", "\"1\"")],
        "",
    );
    let remove = async {
        assert_eq!(
            call(
                &device,
                "GET",
                TARIFF,
                &[("if-none-match", "\"1\""), ("prefer", "wait=1")],
                ""
            )
            .await
            .status,
            304
        );
        call(&owner, "DELETE", "/v1/tokens/device", &[], "").await
    };
    assert_eq!(tokio::join!(waits, remove).0.status, 403);
}

#[tokio::test]
async fn json_as_windows_saves_it_is_stored_as_utf8_and_broken_json_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let text = "{\"ort\":\"Köln\"}";
    let json = [("content-type", "application/json")];
    let wide: Vec<u8> = format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for saved in [
        text.as_bytes().to_vec(),
        format!("\u{feff}{text}").into_bytes(),
        wide,
    ] {
        assert_eq!(
            call(&node.owner(), "PUT", TARIFF, &json, saved)
                .await
                .json()["version"],
            1
        );
    }
    for (body, status) in [
        (b"{\"a\":".to_vec(), 422),
        (b"\"K\xf6ln\"".to_vec(), 422),
        (Vec::new(), 422),
        (vec![b'1'; 193 * 1024], 413),
    ] {
        assert_eq!(
            call(&node.owner(), "PUT", TARIFF, &json, body).await.status,
            status
        );
    }
    assert_eq!(get(&node.owner(), TARIFF).await.text(), text);
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let out = run_manual(
        include_str!("../../../docs/guides/timed-configuration.md"),
        &Node::start(&dir.path().join("a")).await,
    )
    .await;
    for expected in [
        "+\"cents_per_kwh\":34",
        "ringfort-next: 2 at 2099-01-04T01:00:00Z",
        "cancelled",
        "304",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
    let out = run_manual(
        include_str!("../../../docs/guides/device-routing.md"),
        &Node::start(&dir.path().join("b")).await,
    )
    .await;
    for expected in [
        "Location: https://10.1.0.5/api/stations/EDDF",
        "New York",
        "key `KJFK` of bucket stations, by rule 2",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
}
