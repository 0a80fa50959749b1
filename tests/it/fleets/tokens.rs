//! Devices with tokens of their own: who gets in, what each reaches, and how one is shut out.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use ringfort::cli::client::escape;
use ringfort::features::fleets::jwt::TokenIssuer;
use ringfort::features::fleets::keys;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::bundle::unpacked;
use crate::support::cli::run;
use crate::support::fleets::{definition, device, factory, set_up, write};
use crate::support::manual::run_manual;
use crate::support::members::{cluster, get};
use crate::support::settings::in_force;
use crate::support::timing::poll_fast;
use crate::support::{
    self, Node, Reply, assert_speed, call, client, command, ended, eventually, ringfort_in, send,
    timing,
};

#[tokio::test]
async fn tokens_of_pyjwt_work_and_no_bad_one_does() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    assert_eq!(ringfort_in(dir.path(), &["fleet", "keygen"]).code, 0);
    assert!(
        ringfort_in(dir.path(), &["fleet", "keygen"])
            .err
            .contains("exists")
    );
    let ours = ringfort_in(
        dir.path(),
        &["fleet", "token", "meters", "m1", "--ttl", "1h"],
    )
    .out;
    let mut python = support::python();
    python
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/it/fleets/fleets.py"
        ))
        .arg(dir.path().join("private.pem"))
        .arg(ours.trim());
    let made = ended(python).json();
    set_up(
        &node,
        json!({ "keys": made["keys"], "write": ["readings/{id}/"] }),
    )
    .await;
    assert_eq!(
        ask(
            &node.owner(),
            "PUT",
            "fleets/others",
            definition(&factory())
        )
        .await
        .status,
        201
    );
    // Twice, because the second answer comes from memory.
    for (kind, status) in [("good", 200), ("bad", 401)].repeat(2) {
        for (name, token) in made[kind].as_object().unwrap() {
            let reply = write(&client(&node.url().await, token.as_str()), "m1").await;
            assert_eq!(reply.status, status, "{name}: {reply:?}");
        }
    }
    let refused = get(&node, "/v1/refused").await;
    assert!(
        refused["refused"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["token"] == "fleet:meters" && it["token_state"] == "expired"),
        "{refused}"
    );
    let private = run(
        &node,
        &[
            "fleet",
            "create",
            "meters",
            "--key",
            "private.pem",
            "--read",
            "config",
        ],
    );
    assert!(private.code == 65, "{private:?}");
    assert!(private.err.contains("private key"), "{private:?}");
}

#[tokio::test]
async fn a_device_reaches_only_its_own_part_by_any_route() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    set_up(&node, definition(&factory)).await;
    let owner = node.owner();
    let m1 = device(&node, &factory, "m1").await;
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "buckets/config/indexes/a",
            json!({ "field": "/a" })
        )
        .await
        .status,
        201
    );
    for key in [
        "config/m1/k",
        "config/m10/s3cret",
        "config/m0/s3cret",
        "online/m10",
    ] {
        assert_eq!(
            call(
                &owner,
                "PUT",
                &format!("/v1/kv/{key}"),
                &[("content-type", "application/json")],
                r#"{"a":"x"}"#
            )
            .await
            .status,
            200
        );
    }
    for (method, path, status) in [
        ("GET", "kv/config/m1/k", 200),
        ("PUT", "kv/readings/m1/k", 200),
        ("POST", "kv/readings?prefix=m1/", 201),
        ("PUT", "presence/online/m1", 200),
        ("GET", "kv/config?prefix=m1/&values=true", 200),
        ("GET", "kv/config?prefix=m1/&from=a&before=z", 200),
        ("GET", "kv/config?prefix=m1/&after=z&reverse=true", 200),
        ("GET", "kv/config?prefix=m1/&index=a&equals=x", 200),
        ("GET", "nodes", 200),
        ("GET", "kv/config/m1/../m10/s3cret", 404),
        ("PUT", "kv/config/m1/k", 403),
        ("DELETE", "kv/config/m1/k", 403),
        ("GET", "kv/readings/m1/k", 403),
        ("GET", "kv/config/m10/s3cret", 403),
        ("GET", "kv/config?prefix=m1", 403),
        ("GET", "kv/config?index=a&equals=x", 403),
        ("GET", "kv/online?prefix=m1", 403),
        ("GET", "kv/online/m10", 403),
        ("POST", "kv/online?prefix=m1", 403),
        ("GET", "changes/online?prefix=m1", 403),
        ("GET", "changes/readings?prefix=m1/", 403),
        ("PUT", "presence/online/m10", 403),
        ("GET", "presence/online", 403),
        ("POST", "register/readings/m1%2Fx?as=1.10000.a", 403),
        ("GET", "cache/config/m1/c?of=config/m10/s3cret", 403),
        ("GET", "buckets", 403),
        ("GET", "status", 403),
        ("GET", "fleets", 403),
    ] {
        let reply = ask(&m1, method, path, Value::Null).await;
        assert!(reply.status == status, "{method} {path}: {reply:?}");
        assert!(
            status != 200 || !reply.text().contains("s3cret"),
            "{method} {path}: {reply:?}"
        );
    }
    let ops = [
        ("get", "config", "m1/k"),
        ("delete", "config", "m1/k"),
        ("get", "readings", "m1/k"),
        ("delete", "readings", "m1/k"),
        ("get", "online", "m10"),
    ];
    let batch = ask(
        &m1,
        "POST",
        "batch",
        json!({ "ops": ops.map(|(op, bucket, key)| json!({ "op": op, "bucket": bucket, "key": key })) }),
    )
    .await
    .json();
    assert_eq!(
        [0, 1, 2, 3, 4].map(|op| batch["results"][op]["status"].clone()),
        [200, 403, 403, 200, 403]
    );
}

#[tokio::test]
async fn odd_ids_and_equal_idempotency_keys_do_not_join_two_devices() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    set_up(&node, definition(&factory)).await;
    for id in ["..", "m1%2F", "m1 ", "*", "{id}", "Zähler\u{202e}", "m1\\"] {
        let odd = device(&node, &factory, id).await;
        assert_eq!(
            [write(&odd, id).await.status, write(&odd, "m1").await.status],
            [200, 403],
            "{id}"
        );
    }
    // Two devices that choose the same idempotency key are two requests.
    let mut names = Vec::new();
    let shared = json!({ "keys": definition(&factory)["keys"], "write": ["readings"] });
    assert_eq!(
        ask(&node.owner(), "PUT", "fleets/meters", shared)
            .await
            .status,
        200
    );
    for id in ["m1", "m2"] {
        let key = [("idempotency-key", "0190c8a2-7b3e-7c11-8d2f-3a4b5c6d7e8f")];
        names.push(
            call(
                &device(&node, &factory, id).await,
                "POST",
                "/v1/kv/readings",
                &key,
                "1",
            )
            .await
            .json()["key"]
                .take(),
        );
    }
    assert!(names[0].is_string(), "{names:?}");
    assert!(names[0] != names[1], "{names:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_shuts_one_device_out_on_all_machines_and_ends_its_streams() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let nodes = cluster(dir.path(), 3).await;
    set_up(&nodes[0], definition(&factory)).await;
    let count = timing::setting("RINGFORT_BLOCKED", 1500);
    block_ids_from_files(dir.path(), &nodes[1], count);

    let mut open = Vec::new();
    for node in &nodes {
        let m1 = device(node, &factory, "m1").await;
        eventually("the fleet", async || {
            (write(&m1, "m1").await.status == 200).then_some(())
        })
        .await;
        let stream = send(
            &m1,
            hyper::Method::GET,
            "/v1/changes/config?prefix=m1/",
            &[],
            "",
        )
        .await;
        open.push((
            tokio::spawn(Reply::read(stream)),
            tokio::spawn(
                async move { call(&m1, "GET", "/v1/kv/config/m1/k?wait=50s", &[], "").await },
            ),
        ));
    }
    let began = Instant::now();
    assert_eq!(
        ask(
            &nodes[2].owner(),
            "POST",
            "fleets/meters/block",
            json!({ "ids": ["m1"] })
        )
        .await
        .status,
        200
    );
    for (node, (stream, poll)) in nodes.iter().zip(open) {
        assert!(
            stream
                .await
                .unwrap()
                .text()
                .contains(r#"{"reason":"access"}"#)
        );
        assert!([401, 403].contains(&poll.await.unwrap().status));
        assert_eq!(
            write(&device(node, &factory, "m1").await, "m1")
                .await
                .problem(),
            (401, "device_blocked".to_owned())
        );
    }
    eprintln!(
        "shut out on all machines after {:?}, beside {count} blocked ids",
        began.elapsed()
    );
    assert_speed(
        began.elapsed() < Duration::from_secs(2),
        format!("{:?}", began.elapsed()),
    );
    assert_eq!(
        write(&device(&nodes[0], &factory, "m2").await, "m2")
            .await
            .status,
        200
    );
    let page = call(
        &nodes[0].owner(),
        "GET",
        "/fleets/meters/device?id=m1",
        &[],
        "",
    )
    .await;
    assert!(page.text().contains("Unblock"), "{page:?}");
    assert!(page.text().contains("m1/now"), "{page:?}");
    check_bundle_hides_names(&nodes[0]).await;

    check_blocks_survive_a_restore(dir.path(), &nodes[0], &factory, count).await;
}

fn block_ids_from_files(dir: &Path, node: &Node, count: u64) {
    // As Windows saves a list.
    let text: String = (0..count).map(|n| format!("stolen-{n:012} \r\n")).collect();
    fs::write(
        dir.join("ids"),
        format!("\u{feff}{text}\r\n")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>(),
    )
    .unwrap();
    assert_eq!(
        run(
            node,
            &["fleet", "block", "meters", "--ids", "ids", "--json"]
        )
        .json()["blocked"],
        count
    );
    fs::write(dir.join("table"), "m1;Berlin\n").unwrap();
    assert!(
        run(node, &["fleet", "block", "meters", "--ids", "table"])
            .err
            .contains("line 1: this looks like a table")
    );
}

async fn check_bundle_hides_names(node: &Node) {
    for (path, bytes) in unpacked(node, json!({ "hide_names": true })).await.1 {
        let text = String::from_utf8_lossy(&bytes);
        assert_eq!(
            text.lines()
                .find(|line| ["meters", "“m1”", "readings/", "[not declared]"]
                    .iter()
                    .any(|word| line.contains(word))),
            None,
            "{path}"
        );
    }
}

async fn check_blocks_survive_a_restore(
    dir: &Path,
    node: &Node,
    factory: &TokenIssuer,
    count: u64,
) {
    let backup = call(&node.owner(), "GET", "/v1/backup", &[], "").await.body;
    let mut fresh = Node::start(&dir.join("fresh")).await;
    assert_eq!(
        call(&fresh.owner(), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    fresh.kill();
    fresh = Node::start(&fresh.data).await;
    assert_eq!(
        run(&fresh, &["fleet", "blocked", "meters"])
            .out
            .lines()
            .count() as u64,
        count + 1
    );
    let m1 = device(&fresh, factory, "m1").await;
    assert_eq!(
        [
            write(&m1, "m1").await.status,
            write(&device(&fresh, factory, "m2").await, "m2")
                .await
                .status
        ],
        [401, 200]
    );
    let form = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(
        call(
            &fresh.owner(),
            "POST",
            "/fleets/meters/device",
            &form,
            "id=m1&do=unblock"
        )
        .await
        .status,
        303
    );
    assert_eq!(write(&m1, "m1").await.status, 200);
}

#[tokio::test]
async fn a_key_is_rotated_and_a_device_in_a_tight_loop_is_slowed_alone() {
    let dir = tempfile::tempdir().unwrap();
    let old = factory();
    let new = factory();
    let node = Node::start(&dir.path().join("data")).await;
    set_up(&node, definition(&old)).await;
    let of_old = device(&node, &old, "m1").await;
    let of_new = device(&node, &new, "m1").await;
    for (factories, statuses) in [
        (&[&old][..], [200, 401]),
        (&[&new, &old], [200, 200]),
        (&[&new], [401, 200]),
    ] {
        let keys: String = factories
            .iter()
            .map(|it| keys::public_key_to_pem(&it.public_key).replace('\n', "\r\n"))
            .collect();
        let form = format!(
            "keys={}&write=readings/{{id}}/&rate=2",
            escape(keys.as_bytes())
        );
        let changed = call(
            &node.owner(),
            "POST",
            "/fleets/meters",
            &[("content-type", "application/x-www-form-urlencoded")],
            form,
        )
        .await;
        assert_eq!(
            [
                changed.status,
                write(&of_old, "m1").await.status,
                write(&of_new, "m1").await.status
            ],
            [303, statuses[0], statuses[1]]
        );
    }
    let slowed = poll_fast("429", async || {
        Some(write(&of_new, "m1").await).filter(|it| it.status != 200)
    })
    .await;
    assert_eq!(
        (slowed.problem(), slowed.header("retry-after")),
        ((429, "too_many_requests".to_owned()), Some("1"))
    );
    let other = device(&node, &new, "m2").await;
    let batch =
        json!({ "ops": vec![json!({ "op": "delete", "bucket": "readings", "key": "m2/k" }); 200] });
    // The bodies follow only when the node has let both requests in.
    let body = batch.to_string();
    let token = new.issue_token("meters", "m2", None).unwrap();
    let head = format!(
        "POST /v1/batch HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\nexpect: 100-continue\r\n\
         connection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let address = node.url().await.replace("http://", "");
    let let_in = [(); 2].map(|()| {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        stream
            .read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()])
            .unwrap();
        stream
    });
    let statuses = let_in.map(|mut stream| {
        stream.write_all(body.as_bytes()).unwrap();
        io::read_to_string(stream)
            .unwrap()
            .split(' ')
            .nth(1)
            .unwrap()
            .to_owned()
    });
    assert_eq!(statuses, ["200", "429"]);
    let wait_s = write(&other, "m2")
        .await
        .header("retry-after")
        .unwrap()
        .parse::<u64>()
        .unwrap();
    assert!(
        (30..=96).contains(&wait_s),
        "each operation counts: {wait_s}"
    );
    eventually("it may go on", async || {
        (write(&of_new, "m1").await.status == 200).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_load_run_acts_as_a_fleet_over_https_within_the_configured_connections() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_saying(
        &dir.path().join("data"),
        &["env", "RINGFORT_CONNECTIONS_MAX=40"],
        &["--listen", "https://127.0.0.1:0"],
    )
    .await;
    fs::write(
        dir.path().join("ca.pem"),
        call(&node.owner(), "GET", "/v1/ca", &[], "").await.body,
    )
    .unwrap();
    let url = node.url().await;
    let token = node.token("chief", &["admin"]).await;
    let load = |words: &[&str]| {
        let mut load = command(
            dir.path(),
            &[
                &[
                    "load",
                    "--fleet",
                    "--json",
                    "--connections",
                    "2",
                    "--ca",
                    "ca.pem",
                    "--url",
                    &url,
                ],
                words,
            ]
            .concat(),
        );
        load.env("RINGFORT_TOKEN", &token);
        ended(load).json()
    };
    let once = load(&[
        "--once",
        "--new-connections",
        "--devices",
        "30",
        "--rate",
        "0",
        "--seconds",
        "60",
    ]);
    assert_eq!(
        [&once["answered"], &once["failed"], &once["reads"]["absent"]],
        [60, 0, 0],
        "{once}"
    );
    assert!(
        call(&node.owner(), "GET", "/metrics", &[], "")
            .await
            .text()
            .contains("ringfort_fleet_checks_total 30\n")
    );
    let waited = load(&[
        "--waiting",
        "20",
        "--devices",
        "20",
        "--mix",
        "0",
        "--rate",
        "20",
        "--seconds",
        "4",
    ]);
    assert!(waited["waiting"]["served"] == 20, "{waited}");
    assert!(waited["waiting"]["answered"] != 0, "{waited}");
    assert!(waited["waiting"]["retries"] == 0, "{waited}");
    // A run ends with its last request, which this seed puts near the end of the time.
    assert_ne!(
        load(&[
            "--waiting",
            "60",
            "--rate",
            "1",
            "--seconds",
            "4",
            "--seed",
            "1"
        ])["waiting"]["retries"],
        0
    );
    assert_eq!(get(&node, "/v1/fleets").await["fleets"], json!([]));
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let out = run_manual(
        include_str!("../../../docs/guides/fleets.md"),
        &Node::start(&dir.path().join("data")).await,
    )
    .await;
    for expected in [
        "meter-7/2026-12-26",
        "403",
        "meter-7 is present",
        "device_blocked",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
}

#[tokio::test]
async fn a_backup_with_a_fleet_and_a_setting_is_restored_as_it_was_written() {
    // Signed with the key of the fleet in that file.
    const METER_7: &str = "eyJ0eXAiOiJKV1QiLCJhbGciOiJFZERTQSJ9.eyJpc3MiOiJtZXRlcnMiLCJzdWIiOiJtZXRlci03In0.rm96vQ78KiY0xddYqdyPzJHQg9JasCocs1CyqKOS1VBrvwcSsXttm80PPeL2yBY9ruhaXNfLM6AbDAsJQnZKDw";
    const METER_8: &str = "eyJ0eXAiOiJKV1QiLCJhbGciOiJFZERTQSJ9.eyJpc3MiOiJtZXRlcnMiLCJzdWIiOiJtZXRlci04In0.7fpHynH5cRZh9V8DHew_5zzX7e970v-HRTb-7CW4ISUNeI6BL7xPiqUAU9VsKHVSP2bEAVXxzUL-r1U92XZ7CA";
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let restore = async || {
        call(
            &node.owner(),
            "POST",
            "/v1/restore",
            &[],
            &include_bytes!("../../fixtures/backup-2-fleet.gz")[..],
        )
        .await
    };
    let clashing = json!({ "keys": definition(&factory())["keys"], "read": ["config/shared/"] });
    assert_eq!(
        ask(&node.owner(), "PUT", "fleets/others", clashing)
            .await
            .status,
        201
    );
    let refused = restore().await;
    assert!(refused.status == 422, "{refused:?}");
    assert!(refused.text().contains("`config/shared/`"), "{refused:?}");
    assert_eq!(
        refused.text().matches("nothing was changed").count(),
        1,
        "{refused:?}"
    );
    assert_eq!(get(&node, "/v1/buckets").await["buckets"], json!([]));
    assert!(
        ask(&node.owner(), "DELETE", "fleets/others", Value::Null)
            .await
            .status
            < 300
    );

    let restored = restore().await;
    assert_eq!(restored.status, 200, "{restored:?}");
    let url = node.url().await;
    let read = async |token| {
        call(
            &client(&url, Some(token)),
            "GET",
            "/v1/kv/config/meter-7/interval",
            &[],
            "",
        )
        .await
    };
    assert_eq!(read(METER_7).await.text(), "60");
    assert_eq!(
        read(METER_8).await.problem(),
        (401, "device_blocked".to_owned())
    );
    eventually("the setting", async || {
        (in_force(&node, "backup_keep").await == "3").then_some(())
    })
    .await;
}
