//! Restores that devices write into, that are interrupted, and whose file has changed on its way.

use std::cell::Cell;
use std::io::{Read, Write};
use std::time::Duration;

use hyper::Method;
use ringfort::cli::client::{Client, NodeResponse};
use rustix::process::Signal;
use serde_json::json;

use crate::support::backup::{ask, fill, values};
use crate::support::cluster::Cluster;
use crate::support::{Node, Reply, client, eventually, send};

/// Enough that a restore outlasts the few requests that interrupt it.
const ROWS: usize = 30_000;
const LAST: &str = "/v1/kv/meters/m29999";

/// A backup of the bucket `meters` and a task, with the token of its devices.
async fn backup() -> (Vec<u8>, String) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("old")).await;
    let owner = node.owner();
    let rows: String = (0..ROWS)
        .map(|at| format!("{{\"key\":\"m{at:05}\",\"value\":1}}\n"))
        .collect();
    assert_eq!(
        ask(
            &owner,
            "POST",
            "/v1/buckets/meters/import?format=ndjson",
            rows
        )
        .await
        .status,
        200
    );
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "/v1/tasks/nightly",
            json!({ "cron": "@daily" }).to_string()
        )
        .await
        .status,
        201
    );
    let token = node.token("meters", &["device:read", "device:write"]).await;
    (ask(&owner, "GET", "/v1/backup", "").await.body, token)
}

/// Returns when the restore has created its bucket.
async fn begin(admin: &Client, query: &str, file: &[u8]) -> NodeResponse {
    let lines = [("accept", "application/x-ndjson")];
    let running = send(
        admin,
        Method::POST,
        &format!("/v1/restore{query}"),
        &lines,
        file.to_vec(),
    )
    .await;
    assert_eq!(running.head.status, 200);
    eventually("the bucket", async || {
        (ask(admin, "GET", "/v1/buckets/meters", "").await.status == 200).then_some(())
    })
    .await;
    running
}

async fn wait_for_alarm(admin: &Client, is_raised: bool) {
    eventually("the alarm of a restore to change", async || {
        let status = ask(admin, "GET", "/v1/status", "").await.json();
        let raised = status["alarms"]
            .as_array()?
            .iter()
            .any(|alarm| alarm["code"] == "restore_unfinished");
        (raised == is_raised).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_whose_machine_dies_is_finished_on_another_and_keeps_acknowledged_writes() {
    let (file, token) = backup().await;
    let cluster = Cluster::start(3).await;
    let _running = begin(&cluster.client(0), "", &file).await;
    cluster.signal(0, Signal::KILL);
    let admin = cluster.client(1);
    wait_for_alarm(&admin, true).await;
    // The third machine may lack the last changes of the dead leader, and gets them from the next
    // one.
    let other = async || ask(&admin, "PUT", "/v1/buckets/other", "{}").await.status;
    eventually("a new leader", async || (other().await < 300).then_some(())).await;
    let device = client(&cluster.urls()[2], Some(&token));
    for (method, path) in [("GET", LAST), ("PUT", LAST), ("DELETE", LAST)] {
        assert_eq!(
            ask(&device, method, path, "").await.problem(),
            (503, "restoring".into()),
            "{method}"
        );
    }
    for path in ["/v1/kv/meters", "/v1/buckets/meters/export", "/v1/backup"] {
        assert_eq!(
            ask(&admin, "GET", path, "").await.problem(),
            (503, "restoring".into()),
            "{path}"
        );
    }
    let import = ask(
        &admin,
        "POST",
        "/v1/buckets/meters/import?format=csv",
        "id,x\n1,one\n",
    )
    .await;
    assert_eq!(import.problem(), (503, "restoring".into()));
    assert_eq!(
        ask(&admin, "GET", "/v1/buckets", "").await.json()["buckets"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    let report = restore_while_a_device_writes(&admin, &device, file).await;
    assert_eq!(
        (&report.json()["stored"], &report.json()["tokens"]),
        (&json!(ROWS), &json!(1)),
        "{report:?}"
    );
    assert_eq!(ask(&device, "GET", LAST, "").await.text(), "2");
    assert_eq!(values(&admin, "meters").await.len(), ROWS);
    assert_eq!(
        ask(&admin, "GET", "/v1/tasks/nightly", "").await.status,
        200
    );
    wait_for_alarm(&admin, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_outlasts_a_restart_and_ends_when_its_bucket_is_removed() {
    let (file, _) = backup().await;
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("new")).await;
    let _running = begin(&node.owner(), "?bucket=meters", &file).await;
    node.kill();
    let node = Node::start(&dir.path().join("new")).await;
    let owner = node.owner();
    assert_eq!(
        ask(&owner, "GET", LAST, "").await.problem(),
        (503, "restoring".into())
    );
    wait_for_alarm(&owner, true).await;
    let saved = unpacked(&ask(&owner, "GET", "/v1/backup", "").await.body);
    assert!(
        !saved.contains("\"bucket\""),
        "a backup leaves half a bucket out: {saved}"
    );
    assert_eq!(
        ask(&owner, "DELETE", "/v1/buckets/meters", "").await.status,
        204
    );
    wait_for_alarm(&owner, false).await;
    assert_eq!(
        ask(&owner, "GET", LAST, "").await.problem(),
        (404, "no_such_bucket".into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_restore_stops_when_its_token_is_removed() {
    let (file, _) = backup().await;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("new")).await;
    let owner = node.owner();
    let admin = node.client("leaked", &["admin"]).await;
    let remove = async {
        eventually("the restore", async || {
            (ask(&owner, "GET", LAST, "").await.status == 503).then_some(())
        })
        .await;
        assert_eq!(
            ask(&owner, "DELETE", "/v1/tokens/leaked", "").await.status,
            204
        );
    };
    let (report, ()) = tokio::join!(ask(&admin, "POST", "/v1/restore", file), remove);
    assert_eq!(report.status, 403, "{report:?}");
    assert_eq!(
        ask(&owner, "GET", "/v1/tasks/nightly", "").await.status,
        404
    );
}

fn unpacked(file: &[u8]) -> String {
    let mut text = String::new();
    flate2::read::GzDecoder::new(file)
        .read_to_string(&mut text)
        .unwrap();
    text
}

#[tokio::test]
async fn a_backup_that_was_unpacked_or_compressed_again_gives_the_same_values() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    fill(&owner).await;
    // The values are older than this lifetime, and must not get it.
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "/v1/buckets/l",
            json!({ "ttl": "1h" }).to_string()
        )
        .await
        .status,
        200
    );
    let file = ask(&owner, "GET", "/v1/backup", "").await.body;
    let mut twice = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    twice.write_all(&file).unwrap();
    let windows = format!("\u{feff}{}", unpacked(&file).replace('\n', "\r\n"));
    let files = [
        ("plain", unpacked(&file).into()),
        ("twice", twice.finish().unwrap()),
        ("windows", windows.into()),
    ];
    for (name, file) in files {
        let report = ask(
            &owner,
            "POST",
            &format!("/v1/restore?bucket=l&as={name}"),
            file,
        )
        .await;
        assert_eq!(report.status, 200, "{name}: {report:?}");
        assert_eq!(values(&owner, name).await, values(&owner, "l").await);
    }
    let all_into_one = ask(&owner, "POST", "/v1/restore?as=one", file).await;
    assert!(all_into_one.status == 422, "{all_into_one:?}");
    for option in ["`--as`", "`--bucket`"] {
        assert!(all_into_one.text().contains(option), "{all_into_one:?}");
    }
}

/// Returns when the restore has ended and the device has written [`LAST`], which it never finds
/// absent.
async fn restore_while_a_device_writes(admin: &Client, device: &Client, file: Vec<u8>) -> Reply {
    let has_ended = Cell::new(false);
    let restore = async {
        let report = ask(admin, "POST", "/v1/restore", file).await;
        has_ended.set(true);
        report
    };
    let write = async || {
        assert_ne!(ask(device, "GET", LAST, "").await.status, 404);
        (ask(device, "PUT", LAST, "2").await.status == 200).then_some(())
    };
    // The bucket opens at the end of the restore, which may take longer than `eventually` waits.
    let writes = async {
        while !has_ended.get() {
            if write().await.is_some() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        eventually("an acknowledged write", write).await;
    };
    tokio::join!(restore, writes).0
}
