//! Files in a cluster: rival uploads, a split, changed numbers, and the return of space after a
//! crash.

use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::files::{self, FILE, MIB, OpenUpload, get, noise, put, until_chunks};
use crate::support::metrics::metric;
use crate::support::{call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_old_versions_and_of_a_dead_machines_upload_returns() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let first = cluster.client(0);
    let versions: Vec<_> = (0..9).map(|_| noise(MIB)).collect();
    join_all(
        versions
            .iter()
            .enumerate()
            .map(async |(at, bytes)| put(&cluster.client(at % 3), FILE, bytes).await),
    )
    .await;
    let current = get(&first, FILE).await.body;
    assert!(versions.iter().any(|bytes| *bytes == current));
    let _open = OpenUpload::begin(
        &cluster.client(2),
        FILE,
        &[("content-length", "3000000")],
        noise(2 * MIB),
    )
    .await;
    until_chunks(&first, "7.0 MiB").await;
    cluster.signal(2, Signal::KILL);
    // The dead machine's clock must not count, and another must sweep in its place.
    eventually("one is down", async || {
        get(&first, "/v1/members")
            .await
            .text()
            .contains("\"down\"")
            .then_some(())
    })
    .await;
    cluster.cut("clock=3700");
    until_chunks(&first, "1.0 MiB").await;
    assert!(get(&cluster.client(1), FILE).await.body == current);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sweeper_finds_chunks_that_no_row_names() {
    let mut cluster = Cluster::start(1).await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let client = cluster.client(0);
    let bytes = noise(MIB);
    put(&client, FILE, &noise(1)).await;
    put(&client, FILE, &bytes).await;
    // The first sweep of a process searches, and would find the chunks below too early.
    cluster.cut("clock=4000");
    files::until_metric(&client, "ringfort_file_chunks_deleted_total", 1).await;
    let open = OpenUpload::begin(&client, FILE, &[("content-length", "9000000")], noise(MIB)).await;
    until_chunks(&client, "2.0 MiB").await;
    cluster.cut("clock=5000");
    files::until_metric(&client, "ringfort_file_chunks_deleted_total", 1 + 138).await;
    // The row has dropped the upload, and its node writes on.
    open.body
        .send(Ok(hyper::body::Frame::data(noise(2 * MIB))))
        .await
        .unwrap();
    until_chunks(&client, "3.0 MiB").await;
    cluster.signal(0, Signal::KILL);
    assert!(open.answer.await.unwrap().is_none());
    cluster.start_again(0);
    cluster.ready(0).await;
    cluster.cut("clock=6000");
    files::until_metric(&client, "ringfort_file_chunks_deleted_total", 32).await;
    assert!(get(&client, FILE).await.body == bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sweep_that_expires_and_searches_deletes_each_chunk_once() {
    let cluster = Cluster::start(1).await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let client = cluster.client(0);
    put(&client, FILE, &noise(6 * MIB)).await;
    put(&client, FILE, &noise(MIB)).await;
    until_chunks(&client, "7.0 MiB").await;
    cluster.cut("clock=4000");
    until_chunks(&client, "1.0 MiB").await;
    // The work of a second sweep shows that the first has ended.
    put(&client, FILE, &noise(2 * MIB)).await;
    until_chunks(&client, "3.0 MiB").await;
    cluster.cut("clock=8000");
    until_chunks(&client, "2.0 MiB").await;
    files::until_metric(&client, "ringfort_file_chunks_deleted_total", 96 + 16).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_come_from_other_machines_and_follow_a_change_of_n() {
    let cluster = Cluster::start(3).await;
    cluster
        .bucket("firmware", json!({ "kind": "file", "n": 1 }))
        .await;
    let first = cluster.client(0);
    let bytes = noise(3 * MIB);
    put(&first, FILE, &bytes).await;
    assert!(get(&cluster.client(1), FILE).await.body == bytes);
    assert_eq!(
        call(&first, "PUT", "/v1/buckets/firmware", &[], r#"{"n":3}"#)
            .await
            .status,
        200
    );
    eventually("all is copied", async || {
        let status = get(&first, "/v1/status").await.json();
        ["moving", "behind", "to_merge"]
            .iter()
            .all(|it| status["ring"][it] == 0)
            .then_some(())
    })
    .await;
    cluster.signal(2, Signal::KILL);
    assert!(get(&first, FILE).await.body == bytes);
    cluster.signal(1, Signal::KILL);
    for method in ["GET", "PUT", "DELETE"] {
        assert_eq!(
            call(&first, method, FILE, &[], "").await.problem(),
            (503, "no_quorum".to_owned()),
            "{method}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_broke_during_a_split_is_removed_when_the_split_ends() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let client = cluster.client(0);
    let open = OpenUpload::begin(&client, FILE, &[], noise(MIB)).await;
    until_chunks(&client, "1.0 MiB").await;
    cluster.cut("requests");
    eventually("the split", async || {
        (get(&client, FILE).await.status == 503).then_some(())
    })
    .await;
    open.break_off().await;
    files::until_metric(&client, "ringfort_file_uploads_broken_total", 1).await;
    // By the end of this request the first try to abort has failed too.
    assert_eq!(get(&client, FILE).await.status, 503);
    cluster.cut("");
    eventually("no row is left", async || {
        get(&client, "/data")
            .await
            .text()
            .contains("\"Keys\" class=\"num\">0<")
            .then_some(())
    })
    .await;
    until_chunks(&client, "0 B").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_chunks_raise_an_alarm_until_each_damaged_file_is_gone() {
    let mut cluster = Cluster::start(3).await;
    cluster
        .bucket("firmware", json!({ "kind": "file", "n": 1 }))
        .await;
    let client = cluster.client(0);
    let paths: Vec<_> = (0..16).map(|number| format!("{FILE}{number}")).collect();
    for path in &paths {
        put(&client, path, &noise(MIB)).await;
    }
    cluster.signal(2, Signal::KILL);
    for part in ["journal", "index"] {
        std::fs::remove_dir_all(cluster.data(2).join(part)).unwrap();
    }
    cluster.start_again(2);
    cluster.ready(2).await;

    // Until then the keys of a bucket with one copy answer `corrupt`, also to a delete.
    crate::support::copies::stop(&cluster, 2).await;
    assert!(
        crate::support::damage::doctor(&cluster.data(2), &["--accept-loss"], "accept loss\n")
            .status
            .success()
    );
    cluster.start_again(2);
    cluster.ready(2).await;

    let mut damaged = Vec::new();
    for path in &paths {
        let answer = client
            .send(
                hyper::Method::GET,
                path,
                &[],
                ringfort_net::client::full_body(""),
            )
            .await;
        let is_damaged = match answer {
            Ok(answer) => answer.head.status == 500 || files::rest_of(answer).await.is_none(),
            Err(_broke_off) => true,
        };
        damaged.extend(is_damaged.then_some(path));
    }
    let alarms = async || get(&client, "/v1/alarms").await.text().to_owned();
    assert!(damaged.len() > 1);
    for (round, path) in damaged.into_iter().enumerate() {
        let digest = call(&client, "HEAD", path, &[], "")
            .await
            .header("etag")
            .unwrap()[1..13]
            .to_owned();
        if round < 2 {
            cluster.cut(&format!("clock={}", 100 * round));
            eventually("the alarm names the file", async || {
                alarms().await.contains(&digest).then_some(())
            })
            .await;
        }
        assert_eq!(call(&client, "DELETE", path, &[], "").await.status, 204);
    }
    cluster.cut("clock=300");
    eventually("the alarm ends", async || {
        (!alarms().await.contains("file_bucket_failing")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_below_its_reserve_takes_deletes_but_no_chunks() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let settings = cluster.data(2).join("ringfort.toml");
    std::fs::write(
        &settings,
        std::fs::read_to_string(&settings).unwrap() + "disk_reserve = \"1000000GiB\"\n",
    )
    .unwrap();
    cluster.signal(2, Signal::KILL);
    cluster.start_again(2);
    let first = cluster.client(0);
    let full = cluster.client(2);
    eventually("it is full", async || {
        get(&first, "/v1/alarms")
            .await
            .text()
            .contains("disk_full")
            .then_some(())
    })
    .await;
    let bytes = noise(4 * MIB);
    put(&first, FILE, &bytes).await;
    assert!(get(&full, FILE).await.body == bytes);
    assert!(metric(&full, "ringfort_journal_bytes_total").await < MIB as u64 / 4);
    cluster.signal(1, Signal::KILL);
    assert_eq!(call(&first, "DELETE", FILE, &[], "").await.status, 204);
    files::until_metric(&first, "ringfort_file_chunks_deleted_total", 64).await;
}
