//! Backups of a real node and of a cluster that goes on serving, into another one; and files that
//! are none.

use std::io::{Read, Write};

use serde_json::{Value, json};

use crate::support::backup::{ask, fill, values};
use crate::support::cluster::Cluster;
use crate::support::{Node, client, eventually, ringfort_in};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_brings_everything_into_a_new_cluster_and_one_bucket_into_a_running_one() {
    let dir = tempfile::tempdir().unwrap();
    let from = Node::start(&dir.path().join("from")).await;
    let owner = from.owner();
    fill(&owner).await;
    let token = from.token("line-3", &["device:read"]).await;
    let socket = dir.path().join("from/ctl.sock");
    let made = ringfort_in(
        dir.path(),
        &["backup", "site.gz", "--url", &from.url().await],
    );
    assert_eq!(made.code, 77, "only an admin may: {made:?}");
    let admin = dir.path().join("admin");
    std::fs::write(&admin, from.token("admin", &["admin"]).await).unwrap();
    let url = from.url().await;
    let made = ringfort_in(
        dir.path(),
        &["backup", "site.gz", "--url", &url, "--token-file", "admin"],
    );
    assert_eq!(made.code, 0, "{made:?} {}", socket.display());
    let before = [values(&owner, "s").await, values(&owner, "l").await];
    let file = std::fs::read(dir.path().join("site.gz")).unwrap();

    let to = Node::start(&dir.path().join("to")).await;
    let there = to.owner();
    let report = ask(&there, "POST", "/v1/restore", file.clone()).await;
    assert_eq!(report.status, 200, "{report:?}");
    let report = report.json();
    assert_eq!(
        (&report["stored"], &report["users"], &report["buckets"]),
        (&json!(4), &json!(1), &json!(["empty", "l", "s"]))
    );
    assert_eq!(
        [values(&there, "s").await, values(&there, "l").await],
        before
    );
    assert_eq!(
        ask(&there, "GET", "/v1/buckets/s", "").await.json()["kind"],
        "siblings"
    );
    let device = client(&to.url().await, Some(&token));
    assert_eq!(
        ask(&device, "GET", "/v1/kv/l/1", "").await.json()["x"],
        "one",
        "the token opens the new cluster"
    );
    let users = ask(&there, "GET", "/v1/users", "").await.json();
    assert_eq!(users["users"][0]["name"], "ann");

    let again = ask(&there, "POST", "/v1/restore", file.clone()).await;
    assert!(again.problem().0 == 422, "{again:?}");
    for fact in ["`l`", "`--bucket`"] {
        assert!(again.text().contains(fact), "{again:?}");
    }
    let missing = ask(&there, "POST", "/v1/restore?bucket=x", file.clone()).await;
    assert!(missing.text().contains("`empty`, `l`, `s`"), "{missing:?}");
    std::fs::write(
        dir.path().join("admin"),
        to.token("admin-2", &["admin"]).await,
    )
    .unwrap();
    let url = to.url().await;
    let words = [
        "--json",
        "restore",
        "site.gz",
        "--bucket",
        "l",
        "--as",
        "monday",
        "--url",
        &url,
        "--token-file",
        "admin",
    ];
    let one = ringfort_in(dir.path(), &words);
    assert!(one.code == 0, "{one:?}");
    assert_eq!(one.json()["stored"], 3);
    assert_eq!(one.json()["buckets"], json!(["monday"]));
    assert_eq!(values(&there, "monday").await, before[1]);
}

#[tokio::test]
async fn a_file_that_is_no_whole_backup_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    fill(&owner).await;
    let good = ask(&owner, "GET", "/v1/backup", "").await.body;
    let mut text = String::new();
    flate2::read::GzDecoder::new(&good[..])
        .read_to_string(&mut text)
        .unwrap();
    let packed = |text: &str| {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(text.as_bytes()).unwrap();
        gzip.finish().unwrap()
    };
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 4;
    let without_a_line = text
        .lines()
        .filter(|line| !line.contains("\"one\""))
        .map(|line| format!("{line}\n"))
        .collect::<String>();
    let files = [
        (good[..good.len() - 30].to_vec(), "ends too early"),
        (flipped, "damaged"),
        (packed(&without_a_line), "checksum"),
        (
            packed(&text.replacen("\"format\":4", "\"format\":6", 1)),
            "update this cluster first",
        ),
        (packed("hello\n"), "no backup of ringfort"),
        (b"id,name\n1,one\n".to_vec(), "no backup of ringfort"),
        (Vec::new(), "no backup of ringfort"),
    ];
    for (file, why) in files {
        let refused = ask(&owner, "POST", "/v1/restore?bucket=l&as=new", file).await;
        assert!(refused.problem().0 == 422, "{why}: {refused:?}");
        assert!(refused.text().contains(why), "{why}: {refused:?}");
        assert_eq!(
            ask(&owner, "GET", "/v1/buckets/new", "").await.status,
            404,
            "{why}"
        );
    }
    assert_eq!(
        ask(&owner, "GET", "/v1/buckets", "").await.json()["buckets"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(
        ask(&owner, "POST", "/v1/restore?bucket=l&as=new", good)
            .await
            .status,
        200
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_makes_backups_by_itself_and_an_alarm_says_why_it_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("backups");
    std::fs::create_dir(&place).unwrap();
    let environment = [("RINGFORT_BACKUP_DIR", place.to_str().unwrap())];
    let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
    let owner = node.owner();
    let kept = eventually("a backup", async || {
        let kept = ask(&owner, "GET", "/v1/backups", "").await.json()["backups"].clone();
        kept.get(0)
            .map(|first| first["name"].as_str().unwrap().to_owned())
    })
    .await;
    let file = ask(&owner, "GET", &format!("/v1/backups/{kept}"), "").await;
    assert_eq!(file.body, std::fs::read(place.join(&kept)).unwrap());
    assert_eq!(
        ask(&owner, "GET", "/v1/backups/..%2Fdata%2Fctl.sock", "")
            .await
            .problem()
            .0,
        422
    );
    drop(node);

    let blocked = dir.path().join("file");
    std::fs::write(&blocked, "").unwrap();
    let environment = [("RINGFORT_BACKUP_DIR", blocked.to_str().unwrap())];
    let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
    eventually("an alarm", async || {
        let status = node.status().await;
        status["alarms"]
            .as_array()?
            .iter()
            .any(|alarm| alarm["code"] == "backup_failed")
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_three_machines_under_writes_has_all_that_was_acknowledged_before() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({})).await;
    // So many that the backup goes on partition by partition.
    let rows: String = (0..8000)
        .map(|at| format!("{{\"key\":\"k{at:04}\",\"value\":{at}}}\n"))
        .collect();
    let one = cluster.client(0);
    assert_eq!(
        ask(&one, "POST", "/v1/buckets/b/import?format=ndjson", rows)
            .await
            .status,
        200
    );
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writer = cluster.client(1);
    let writing = tokio::spawn(async move {
        let mut count = 0;
        while !*stopped.borrow() {
            let put = ask(&writer, "PUT", &format!("/v1/kv/b/new{count}"), "1").await;
            assert_eq!(put.status, 200);
            count += 1;
        }
        count
    });
    let file = ask(&cluster.client(2), "GET", "/v1/backup", "").await.body;
    stop.send(true).unwrap();
    assert!(writing.await.unwrap() > 0);
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&file[..])).unwrap();
    let keys: Vec<&str> = text
        .lines()
        .filter(|line| line.starts_with("{\"key\":\"k"))
        .collect();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let report = ask(&node.owner(), "POST", "/v1/restore", file).await;
    assert_eq!(report.status, 200, "{report:?}");
    let lines = values(&node.owner(), "b").await;
    let old: Vec<_> = lines
        .iter()
        .filter(|line| line["key"].as_str().unwrap().starts_with('k'))
        .collect();
    assert_eq!(old.len(), 8000);
    assert!(!keys.is_sorted());
    assert!(keys.len() == 8000);
    assert!(
        old.iter()
            .enumerate()
            .all(|(at, line)| line["value"] == json!(at))
    );
}

/// A backup of format 1, as release 0.1.0 wrote it. It is never made anew: what it has must come
/// back from every later release.
#[tokio::test]
async fn a_backup_of_format_one_is_restored_for_ever() {
    const TOKEN: &str = "rf_OEuO91w_uptIx5xX7ZFr56oNotSjXXQUi-vqXfZ-cjg";
    let file = std::fs::read(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/backup-1.gz"
    ))
    .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let report = ask(&owner, "POST", "/v1/restore", file).await.json();
    assert_eq!(
        (&report["stored"], &report["users"], &report["tokens"]),
        (&json!(3), &json!(1), &json!(1))
    );
    let events = ask(&owner, "GET", "/v1/buckets/events", "").await.json();
    assert_eq!(
        (&events["ttl"], &events["n"], &events["w"]),
        (&json!("2592000000ms"), &json!(5), &json!(3))
    );
    let device = client(&node.url().await, Some(TOKEN));
    assert_eq!(
        ask(&device, "GET", "/v1/kv/meters/0001", "").await.text(),
        "007"
    );
    assert_eq!(
        ask(&device, "GET", "/v1/kv/readings/plain", "")
            .await
            .status,
        403
    );
    let readings = values(&owner, "readings").await;
    assert_eq!(
        readings[1]["siblings"],
        json!([{ "value": { "celsius": 21.5 } }, { "value": { "celsius": 22 } }])
    );
    assert_eq!(
        ask(&owner, "GET", "/v1/kv/readings/plain", "").await.text(),
        "Grüße"
    );
}

/// Format 4 with `partition_by` and `left_out`. The file is never regenerated.
#[tokio::test]
async fn a_backup_with_a_prefix_bucket_and_one_left_out_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();

    let report = ask(
        &owner,
        "POST",
        "/v1/restore",
        include_bytes!("../../fixtures/backup-4-prefix.gz").to_vec(),
    )
    .await;
    assert!(
        report.text().contains("no values of bucket `raw`"),
        "{report:?}"
    );
    assert_eq!(
        ask(&owner, "GET", "/v1/buckets/readings", "").await.json()["partition_by"],
        "prefix"
    );
    assert_eq!(
        ask(&owner, "GET", "/v1/kv/readings?prefix=m1/&reverse=true", "")
            .await
            .json()["keys"][0]["key"],
        "m1/2"
    );
}

/// Format 2 with a strong bucket, a register with a refused state, and a sink with an undelivered
/// change. It is never made anew.
#[tokio::test]
async fn a_backup_with_a_register_and_a_sink_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let file = include_bytes!("../../fixtures/backup-2-register.gz").to_vec();
    let report = ask(&owner, "POST", "/v1/restore", file).await.json();
    // The refused state expires.
    let rows = report["stored"]
        .as_u64()
        .zip(report["expired"].as_u64())
        .map(|(stored, expired)| stored + expired);
    assert_eq!(rows, Some(5), "{report}");
    let get = async |path: &str| ask(&owner, "GET", &format!("/v1/{path}"), "").await;
    assert_eq!(get("buckets/accounts").await.json()["kind"], "strong");
    assert_eq!(get("kv/accounts/balance").await.text(), "100");
    assert_eq!(
        get("register/devices/a/state").await.text(),
        r#"{"messages":1}"#
    );
    assert_eq!(get("register/devices/b/state").await.text(), "plain text");
    assert_eq!(
        get("register/devices/b").await.json()["holder"],
        Value::Null
    );
    let waits = async || {
        get("sinks/erp").await.json()["waiting"]
            .as_u64()
            .filter(|waiting| *waiting > 0)
    };
    eventually("the undelivered change", waits).await;
}

/// A backup of format 2, as release 0.3.0 wrote it. It is never made anew either.
#[tokio::test]
async fn a_backup_of_format_two_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let report = ask(
        &owner,
        "POST",
        "/v1/restore",
        include_bytes!("../../fixtures/backup-2.gz").to_vec(),
    )
    .await;
    assert_eq!(report.status, 200, "{report:?}");
    for (at, cents) in [
        ("2026-12-25T22:49:42Z", 31),
        ("2026-12-25T22:49:43Z", 34),
        ("2099-02-01T00:00:00Z", 36),
    ] {
        assert_eq!(
            ask(&owner, "GET", &format!("/v1/documents/tariff?at={at}"), "")
                .await
                .json()["cents"],
            cents
        );
    }
    assert_eq!(
        ask(&owner, "GET", "/d/stations/EDDF", "").await.text(),
        "Frankfurt"
    );
    let source = ask(&owner, "GET", "/v1/sources/feed", "").await.json();
    assert_eq!(
        (&source["definition"]["mode"], &source["state"]),
        (&json!("mirror"), &json!("paused")),
        "{source}"
    );
}

/// A backup of format 3, as release 0.4.0 wrote it after a restore. It is never made anew either.
#[tokio::test]
async fn a_backup_of_format_three_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let report = ask(
        &owner,
        "POST",
        "/v1/restore",
        include_bytes!("../../fixtures/backup-3.gz").to_vec(),
    )
    .await;
    assert_eq!(report.status, 200, "{report:?}");
    for (number, cents) in [("1", 29), ("1798354652548", 31)] {
        let version = ask(
            &owner,
            "GET",
            &format!("/v1/documents/tariff/versions/{number}"),
            "",
        )
        .await;
        assert_eq!(version.json()["cents"], cents);
    }
    assert_eq!(
        ask(&owner, "GET", "/v1/kv/orders/4711", "").await.text(),
        r#"{ "pallets": 2 }"#
    );
}
