//! Files on a lone node: the routes, ranges, conditions, access and the commands.

use std::fs;

use hyper::Method;
use ringfort_base::{checksum, codec};
use serde_json::json;

use crate::support::files::{
    self, FILE, MIB, OpenUpload, get, noise, put, rest_of, sha256, start, until_metric,
};
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::{self, Ended, Node, call, client, fleets, send};

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let out = run_manual(
        include_str!("../../../docs/guides/files.md"),
        &Node::start(&dir.path().join("d")).await,
    )
    .await;
    assert!(out.contains("meter/stable.img  2.8 MiB"), "{out}");
    assert!(out.contains("device.img: OK"), "{out}");
}

#[tokio::test]
async fn files_of_any_size_and_key_are_stored_listed_and_deleted() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let longest = "k".repeat(1000);
    for (key, size) in [
        ("a", 0),
        ("a/b", 1),
        ("b%00", 65_535),
        ("c", 65_536),
        (&longest, 65_537),
        ("%FF", 3 * MIB),
    ] {
        let path = format!("/v1/files/firmware/{key}");
        let bytes = noise(size);
        put(&owner, &path, &bytes).await;
        assert!(get(&owner, &path).await.body == bytes, "{size}");
        let head = call(&owner, "HEAD", &path, &[], "").await;
        assert_eq!(head.header("content-length"), Some(&*size.to_string()));
    }
    let page = get(&owner, "/v1/files/firmware?prefix=a&limit=1")
        .await
        .json();
    assert_eq!(
        (&page["files"][0]["sha256"], &page["next"]),
        (&json!(sha256(b"")), &json!("a"))
    );
    assert_eq!(
        get(&owner, "/v1/files/firmware?after=z").await.json()["files"][0]["key_b64"],
        "/w=="
    );
    for _twice in 0..2 {
        assert_eq!(
            call(&owner, "DELETE", "/v1/files/firmware/%FF", &[], "")
                .await
                .status,
            204
        );
    }
    assert_eq!(
        get(&owner, "/v1/files/firmware/%FF").await.problem(),
        (404, "no_such_key".to_owned())
    );
    until_metric(&owner, "ringfort_file_chunks_deleted_total", 48).await;
    assert_eq!(
        call(
            &owner,
            "PUT",
            &format!("/v1/files/firmware/{longest}k"),
            &[],
            "x"
        )
        .await
        .status,
        422
    );

    call(
        &owner,
        "PUT",
        FILE,
        &[("content-type", "text/html")],
        "<script>",
    )
    .await;
    assert_eq!(
        get(&owner, FILE).await.header("content-type"),
        Some("application/octet-stream")
    );
}

#[tokio::test]
async fn ranges_are_the_same_for_files_values_and_routes() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let bytes = noise(700_000);
    put(&owner, FILE, &bytes).await;
    call(&owner, "PUT", "/v1/buckets/values", &[], "{}").await;
    call(&owner, "PUT", "/v1/kv/values/a", &[], bytes.clone()).await;
    let rules = json!({ "rules": [{ "path": "/f/*", "to": "bucket:firmware" }, { "path": "/v/*", "to": "bucket:values" }] });
    assert_eq!(
        call(&owner, "PUT", "/v1/routes", &[], rules.to_string())
            .await
            .status,
        201
    );
    for path in [FILE, "/v1/kv/values/a", "/d/f/a.img", "/d/v/a"] {
        let head = call(&owner, "HEAD", path, &[("range", "bytes=0-0")], "").await;
        assert_eq!(
            (head.status, head.header("accept-ranges")),
            (200, Some("bytes")),
            "{path}"
        );
        let etag = head.header("etag").unwrap();
        let parts = [
            ("0-0", 0, 0),
            ("65535-65536", 65_535, 65_536),
            ("65536-", 65_536, 699_999),
            ("-9", 699_991, 699_999),
        ];
        for (range, first, last) in parts {
            let part = call(
                &owner,
                "GET",
                path,
                &[("range", &format!("bytes={range}")), ("if-range", etag)],
                "",
            )
            .await;
            assert_eq!(
                part.header("content-range"),
                Some(&*format!("bytes {first}-{last}/700000"))
            );
            assert!(part.status == 206, "{path} {range}");
            assert!(part.header("etag") == Some(etag), "{path} {range}");
            assert!(part.body == bytes[first..=last], "{path} {range}");
        }
        let beyond = ("range", "bytes=700000-");
        let refused = call(&owner, "GET", path, &[beyond], "").await;
        assert_eq!(
            (refused.status, refused.header("content-range")),
            (416, Some("bytes */700000"))
        );
        assert_eq!(
            call(
                &owner,
                "GET",
                path,
                &[("range", "bytes=1-"), ("if-match", "\"other\"")],
                ""
            )
            .await
            .status,
            412
        );
        let weak = format!("W/{etag}");
        for outdated in ["\"other\"", &weak, "Mon, 28 Dec 2026 10:00:00 GMT"] {
            let whole = call(&owner, "GET", path, &[beyond, ("if-range", outdated)], "").await;
            assert!(whole.status == 200, "{path} {outdated}");
            assert!(whole.body == bytes, "{path} {outdated}");
        }
        assert_eq!(
            call(&owner, "GET", path, &[beyond, ("if-none-match", &weak)], "")
                .await
                .status,
            304
        );
    }
}

#[tokio::test]
async fn a_refused_or_broken_upload_changes_nothing_and_its_chunks_are_deleted() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let late = OpenUpload::begin(&owner, FILE, &[("if-none-match", "*")], noise(4 * MIB)).await;
    let broken = OpenUpload::begin(&owner, FILE, &[], noise(4 * MIB)).await;
    files::until_chunks(&owner, "8.0 MiB").await;
    assert_eq!(
        (
            get(&owner, FILE).await.status,
            &get(&owner, "/v1/files/firmware").await.json()["files"]
        ),
        (404, &json!([]))
    );
    let bytes = noise(100);
    let etag = put(&owner, FILE, &bytes).await;
    assert_eq!(late.finish().await.status, 412);
    broken.break_off().await;
    let digest = format!("sha-256=:{}:", codec::base64(&checksum::sha256(&[&bytes])));
    for (header, status) in [
        (("content-digest", &*digest), 422),
        (("content-digest", "md5=:AAAA:"), 400),
        (("content-encoding", "gzip"), 415),
        (("content-range", "bytes 0-4/9"), 400),
        (("if-match", "\"other\""), 412),
    ] {
        assert_eq!(
            call(&owner, "PUT", FILE, &[header], "other").await.status,
            status,
            "{header:?}"
        );
    }
    let huge = OpenUpload::begin(&owner, FILE, &[("content-length", "1073741825")], noise(1)).await;
    assert_eq!(huge.answer.await.unwrap().unwrap().status, 413);
    for method in ["GET", "DELETE"] {
        assert_eq!(
            call(&owner, method, FILE, &[("if-match", "\"other\"")], "")
                .await
                .status,
            412
        );
    }
    assert_eq!(get(&owner, FILE).await.body, bytes);
    files::until_chunks(&owner, "100 B").await;
    assert_eq!(
        call(
            &owner,
            "PUT",
            FILE,
            &[("if-match", &etag), ("content-digest", &digest)],
            bytes
        )
        .await
        .status,
        200
    );
}

#[tokio::test]
async fn a_download_of_a_replaced_file_gets_the_old_one_whole_or_an_error() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let old = noise(8 * MIB);
    put(&owner, FILE, &old).await;
    let early = send(&owner, Method::GET, FILE, &[], "").await;
    let late = send(&owner, Method::GET, FILE, &[], "").await;
    put(&owner, FILE, &noise(8 * MIB)).await;
    assert!(rest_of(early).await.unwrap() == old);
    for _ in 0..4 {
        put(&owner, FILE, &noise(10)).await;
    }
    until_metric(&owner, "ringfort_file_chunks_deleted_total", 128).await;
    assert!(rest_of(late).await.is_none());
    assert!(
        !get(&owner, "/v1/alarms")
            .await
            .text()
            .contains("file_bucket_failing")
    );
}

#[tokio::test]
async fn a_wait_ends_only_for_other_bytes() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let old = noise(10);
    let new = noise(MIB);
    let etag = put(&owner, FILE, &old).await;
    let wait = async |time| {
        call(
            &owner,
            "GET",
            &format!("{FILE}?wait={time}"),
            &[("if-none-match", &etag)],
            "",
        )
        .await
    };
    assert_eq!(wait("100ms").await.status, 304);
    let (woken, _) = tokio::join!(wait("5m"), async {
        until_metric(&owner, "ringfort_long_polls", 1).await;
        put(&owner, FILE, &old).await;
        put(&owner, FILE, &new).await
    });
    assert!(woken.body == new, "{}", woken.status);
}

#[tokio::test]
async fn what_works_only_on_values_refuses_a_file_bucket() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    put(&owner, FILE, &noise(10)).await;
    for (method, path, body) in [
        ("GET", "kv/firmware/a.img", ""),
        ("GET", "kv/firmware/a.img?wait=1s", ""),
        ("PUT", "kv/firmware/a.img", "x"),
        ("DELETE", "kv/firmware/a.img", ""),
        ("GET", "kv/firmware", ""),
        ("POST", "kv/firmware", "x"),
        ("GET", "changes/firmware", ""),
        ("GET", "cache/firmware/a.img", ""),
        ("PUT", "presence/firmware/a", ""),
        ("GET", "buckets/firmware/export", ""),
        ("POST", "buckets/firmware/import?format=csv", "id,a\n1,2\n"),
        ("PUT", "buckets/firmware/indexes/a", r#"{"field":"/a"}"#),
        (
            "PUT",
            "sinks/erp",
            r#"{"buckets":["firmware"],"to":"pull"}"#,
        ),
    ] {
        let refused = call(&owner, method, &format!("/v1/{path}"), &[], body).await;
        assert!(refused.status == 409, "{method} {path}: {refused:?}");
        assert!(
            refused.text().contains("/v1/files/firmware"),
            "{method} {path}: {refused:?}"
        );
    }
    call(&owner, "PUT", "/v1/buckets/values", &[], "{}").await;
    assert_eq!(
        call(&owner, "PUT", "/v1/files/values/a", &[], "x")
            .await
            .status,
        422
    );
    assert_eq!(
        call(
            &owner,
            "PUT",
            "/v1/buckets/firmware",
            &[],
            r#"{"ttl":"1h"}"#
        )
        .await
        .status,
        422
    );
}

#[tokio::test]
async fn a_device_stays_within_its_patterns_its_share_and_its_volume() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let factory = fleets::factory();
    let keys = &fleets::definition(&factory)["keys"];
    let fleet = json!({ "keys": keys, "read": ["firmware/all/"], "write": ["firmware/of/{id}/"], "volume": 20 * MIB, "rate": 1000 });
    assert_eq!(
        call(&owner, "PUT", "/v1/fleets/meters", &[], fleet.to_string())
            .await
            .status,
        201
    );
    let device = client(
        &node.url().await,
        Some(&factory.issue_token("meters", "m1", None).unwrap()),
    );
    let shared = "/v1/files/firmware/all/a";
    let own = "/v1/files/firmware/of/m1/log";
    // This is more than a device's share of bodies, and that type has its own check of access.
    let large = noise(17 * MIB);
    call(
        &owner,
        "PUT",
        shared,
        &[("content-type", "text/event-stream")],
        large.clone(),
    )
    .await;
    for (method, path) in [
        ("PUT", shared),
        ("DELETE", shared),
        ("GET", own),
        ("GET", "/v1/files/firmware"),
    ] {
        assert_eq!(
            call(&device, method, path, &[], "").await.status,
            403,
            "{method} {path}"
        );
    }
    assert_eq!(
        get(&device, "/v1/files/firmware?prefix=all/").await.json()["files"][0]["key"],
        "all/a"
    );
    let excessive =
        OpenUpload::begin(&device, own, &[("content-length", "30000000")], noise(1)).await;
    assert_eq!(excessive.answer.await.unwrap().unwrap().status, 422);
    put(&device, own, &large).await;
    let early = OpenUpload::begin(&device, own, &[("content-length", "13000000")], noise(1))
        .await
        .answer
        .await
        .unwrap()
        .unwrap();
    assert!(early.status == 429, "{early:?}");
    assert!(
        early.header("retry-after").unwrap().parse::<u32>().unwrap() > 1500,
        "{early:?}"
    );
    put(&device, own, &noise(MIB)).await;
    assert_eq!(
        get(&owner, "/v1/fleets/meters/devices/m1").await.json()["parts"][0]["keys"][0]["size"],
        MIB
    );
    let without_length = OpenUpload::begin(&device, own, &[], noise(4 * MIB)).await;
    assert_eq!(
        without_length.finish().await.problem(),
        (429, "volume_used_up".to_owned())
    );

    let mut open = Vec::new();
    for _ in 0..32 {
        open.push(send(&device, Method::GET, shared, &[], "").await);
    }
    assert_eq!(
        get(&device, shared).await.problem(),
        (429, "share_used_up".to_owned())
    );
    call(
        &owner,
        "POST",
        "/v1/fleets/meters/block",
        &[],
        r#"{"ids":["m1"]}"#,
    )
    .await;
    assert!(rest_of(open.remove(0)).await.is_none());
    drop(open);
    until_metric(&owner, "ringfort_file_downloads_open", 0).await;
}

fn file_command(node: &Node, words: &[&str]) -> Ended {
    let mut command = support::command(node.data.parent().unwrap(), &["file"]);
    command.args(words).env("RINGFORT_DATA", &node.data);
    support::ended(command)
}

#[tokio::test]
async fn get_resumes_a_part_of_the_same_version_and_discards_any_other() {
    let (dir, node) = start().await;
    let owner = node.owner();
    let bytes = noise(MIB);
    put(&owner, FILE, &bytes).await;
    let part = dir.path().join("a.img.part");
    for (left, fetched) in [
        (bytes.slice(..MIB - 5), 5),
        (bytes.clone(), 0),
        (noise(MIB - 5), MIB + 5),
        (noise(MIB + 1), MIB),
    ] {
        fs::write(&part, left).unwrap();
        let before = metric(&owner, "ringfort_file_read_bytes_total").await;
        let ended = file_command(&node, &["get", "firmware", "a.img"]);
        assert!(ended.code == 0, "{ended:?}");
        assert!(
            fs::read(dir.path().join("a.img")).unwrap() == bytes,
            "{ended:?}"
        );
        assert!(!part.exists(), "{ended:?}");
        assert_eq!(
            metric(&owner, "ringfort_file_read_bytes_total").await - before,
            fetched as u64
        );
    }
    assert_eq!(
        file_command(&node, &["get", "firmware", "none", "a.img"]).code,
        66
    );
    assert_eq!(file_command(&node, &["rm", "firmware", "none"]).code, 66);
    assert!(
        file_command(&node, &["ls", "none"])
            .err
            .contains("create none --kind file`")
    );
    assert!(fs::read(dir.path().join("a.img")).unwrap() == bytes);
    assert!(!part.exists());
    assert_eq!(
        file_command(&node, &["put", "firmware", "a.img", "a.img", "--if-absent"]).code,
        65
    );
    assert_eq!(
        file_command(
            &node,
            &["put", "firmware", "b", "a.img", "--sha256", &sha256(b"")]
        )
        .code,
        65
    );
    assert_eq!(
        file_command(&node, &["ls", "firmware", "--json"]).json()["sha256"],
        sha256(&bytes)
    );
}

#[tokio::test]
async fn a_retried_upload_or_deletion_leaves_a_later_file_alone() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let later = noise(200_000);
    for (method, key, status) in [
        ("DELETE", "of no file", 204),
        ("PUT", "upload", 200),
        ("DELETE", "deletion", 204),
    ] {
        let send = async || {
            call(&owner, method, FILE, &[("idempotency-key", key)], "first")
                .await
                .status
        };
        assert_eq!(send().await, status, "{key}");
        put(&owner, FILE, &later).await;

        assert_eq!(send().await, status, "{key}");
        assert!(get(&owner, FILE).await.body == later, "{key}");
    }

    call(
        &owner,
        "PUT",
        FILE,
        &[("idempotency-key", "upload")],
        "other",
    )
    .await;
    assert_eq!(get(&owner, FILE).await.text(), "other");
}
