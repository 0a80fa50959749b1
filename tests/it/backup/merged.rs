//! A backup restores whatever its cluster held, and no number names two contents afterwards.

use ringfort::base::codec;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::backup::{ask, values};
use crate::support::tasks::RARELY;
use crate::support::{Node, api, call, eventually, ringfort_in};

/// Written by release 0.3.0 on one of two linked sites. It is never made anew.
const MERGED: &[u8] = include_bytes!("../../fixtures/backup-2-merged.gz");

async fn restored(dir: &tempfile::TempDir, name: &str, file: &[u8]) -> (Node, Client) {
    let node = Node::start(&dir.path().join(name)).await;
    let owner = node.owner();
    let report = ask(&owner, "POST", "/v1/restore", file).await;
    assert_eq!(report.status, 200, "{report:?}");
    (node, owner)
}

async fn backup(client: &Client) -> Vec<u8> {
    ask(client, "GET", "/v1/backup", "").await.body
}

/// A plain backup of one bucket `b` with these rows.
fn file_with(kind: &str, rows: &[Value]) -> String {
    let head = json!({ "format": 2, "release": "0.3.0", "cluster": "0", "node": "n", "at": "2026-01-01T00:00:00Z" });
    let definition =
        json!({ "kind": kind, "n": 3, "r": 2, "w": 2, "ttl_ms": null, "class": "normal" });
    let parts = [
        json!({ "backup": head }),
        json!({ "access": { "users": {}, "tokens": [], "layout_commit": "auto" } }),
        json!({ "bucket": { "name": "b", "definition": definition, "columns": [] } }),
    ];
    let text: String = parts
        .iter()
        .chain(rows)
        .map(|line| format!("{line}\n"))
        .collect();
    let sum = codec::hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref());
    format!(
        "{text}{}\n",
        json!({ "end": { "lines": parts.len() + rows.len(), "sha256": sum } })
    )
}

async fn assert_holds_the_merged_rows(client: &Client) {
    let account = ask(client, "GET", "/v1/kv/accounts/ann", "").await.json();
    assert_eq!(
        (account.as_object().unwrap().len(), &account["balance"]),
        (1001, &json!(500))
    );
    let visitor = ask(client, "GET", "/v1/kv/visitors/ann", "").await.json();
    assert_eq!(
        visitor
            .as_object()
            .unwrap()
            .values()
            .filter(|count| **count == 1)
            .count(),
        1200
    );
    let photos = values(client, "photos").await;
    let siblings: Vec<_> = photos
        .iter()
        .map(|row| row["siblings"].as_array().unwrap().len())
        .collect();
    assert_eq!(siblings, [4, 80]);
    assert_eq!(
        ask(client, "GET", "/v1/kv/tickets/4711", "").await.text(),
        "7"
    );
}

#[tokio::test]
async fn records_and_siblings_beyond_the_limits_of_a_write_come_back_whole() {
    let dir = tempfile::tempdir().unwrap();
    let (_first, first) = restored(&dir, "first", MERGED).await;
    assert_holds_the_merged_rows(&first).await;
    let (_second, second) = restored(&dir, "second", &backup(&first).await).await;
    assert_holds_the_merged_rows(&second).await;
    assert_eq!(
        values(&second, "photos").await,
        values(&first, "photos").await
    );

    // They are ordinary keys afterwards.
    let add = json!({ "office0": { "add": 1 } }).to_string();
    assert_eq!(
        ask(&second, "PATCH", "/v1/kv/visitors/ann", add)
            .await
            .status,
        200
    );
    assert_eq!(
        ask(&second, "GET", "/v1/kv/visitors/ann", "").await.json()["office0"],
        2
    );
    let many = ask(&second, "GET", "/v1/kv/photos/many", "").await;
    let resolved = call(
        &second,
        "PUT",
        "/v1/kv/photos/many",
        &[("ringfort-context", many.context())],
        "one",
    )
    .await;
    assert_eq!(resolved.status, 200, "{resolved:?}");
    assert_eq!(
        ask(&second, "GET", "/v1/kv/photos/many", "").await.text(),
        "one"
    );
}

#[tokio::test]
async fn ten_large_siblings_and_two_equal_ones_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let large: Vec<_> = (0..10)
        .map(|fill| json!({ "value_b64": codec::base64(&vec![fill; 1 << 20]) }))
        .collect();
    let rows = [
        json!({ "key": "large", "siblings": large }),
        json!({ "key": "twins", "siblings": [{ "value": 1 }, { "value": 1 }] }),
    ];
    let (_node, owner) = restored(&dir, "new", file_with("siblings", &rows).as_bytes()).await;
    let rows = values(&owner, "b").await;
    assert_eq!(
        rows.iter()
            .map(|row| row["siblings"].as_array().unwrap().len())
            .collect::<Vec<_>>(),
        [10, 2]
    );
}

#[tokio::test]
async fn a_restore_that_leaves_a_row_out_names_it_and_fails() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("new")).await;
    let rows = [
        json!({ "key": "no-record", "value": 7 }),
        json!({ "key": "record", "value": { "n": 1 } }),
    ];
    std::fs::write(dir.path().join("site.backup"), file_with("map", &rows)).unwrap();
    std::fs::write(
        dir.path().join("token"),
        node.token("admin", &["admin"]).await,
    )
    .unwrap();
    let ended = ringfort_in(
        dir.path(),
        &[
            "restore",
            "site.backup",
            "--url",
            &node.url().await,
            "--token-file",
            "token",
        ],
    );
    assert!(ended.code == 65, "{ended:?}");
    assert!(
        ended.err.contains("key `no-record` of bucket `b`"),
        "{ended:?}"
    );
    assert_eq!(
        ask(&node.owner(), "GET", "/v1/kv/b/record", "")
            .await
            .json(),
        json!({ "n": 1 })
    );
    let again = ask(
        &node.owner(),
        "POST",
        "/v1/restore?bucket=b&as=c",
        file_with("map", &rows),
    )
    .await;
    assert_eq!(again.problem(), (422, "restore_incomplete".to_owned()));
}

#[tokio::test]
async fn a_json_value_comes_back_byte_for_byte() {
    let dir = tempfile::tempdir().unwrap();
    let old = Node::start(&dir.path().join("old")).await;
    assert_eq!(
        ask(&old.owner(), "PUT", "/v1/buckets/b", "{}").await.status,
        201
    );
    let bodies = ["{ \"signed\": 1.50 }", " [1,\n 2]\n", "\"\\u00e4\""];
    for (key, body) in bodies.iter().enumerate() {
        let json = [("content-type", "application/json")];
        assert_eq!(
            call(
                &old.owner(),
                "PUT",
                &format!("/v1/kv/b/{key}"),
                &json,
                *body
            )
            .await
            .status,
            200
        );
    }
    let (_new, new) = restored(&dir, "new", &backup(&old.owner()).await).await;
    for (key, body) in bodies.iter().enumerate() {
        let read = ask(&new, "GET", &format!("/v1/kv/b/{key}"), "").await;
        assert_eq!(
            (read.text(), read.header("content-type")),
            (*body, Some("application/json"))
        );
    }
}

/// Stores a version of each document and runs each task. Returns the ETags and the fences.
async fn give_out_numbers(client: &Client, text: &str) -> Vec<String> {
    let mut numbers = Vec::new();
    for name in ["saved", "later"] {
        let document = format!("/v1/documents/{name}");
        assert!(ask(client, "PUT", &document, text).await.status < 300);
        let served =
            async || Some(ask(client, "GET", &document, "").await).filter(|it| it.text() == text);
        numbers.push(format!(
            "document {name} {}",
            eventually("the version", served)
                .await
                .header("etag")
                .unwrap()
        ));
        api::ask(
            client,
            "PUT",
            &format!("tasks/{name}"),
            json!({ "every": RARELY }),
        )
        .await;
        api::ask(client, "POST", &format!("tasks/{name}/run"), Value::Null).await;
        let lease = api::ask(
            client,
            "POST",
            &format!("tasks/{name}/take?as=1.60000.worker&wait=10s"),
            Value::Null,
        )
        .await;
        numbers.push(format!(
            "task {name} {}",
            lease.json()["fence"].as_u64().unwrap()
        ));
    }
    numbers
}

#[tokio::test]
async fn versions_and_fences_of_the_lost_cluster_and_of_an_earlier_restore_are_not_given_out_again()
{
    let dir = tempfile::tempdir().unwrap();
    let lost = Node::start(&dir.path().join("lost")).await;
    assert_eq!(
        ask(&lost.owner(), "PUT", "/v1/documents/saved", "in the backup")
            .await
            .status,
        201
    );
    api::ask(
        &lost.owner(),
        "PUT",
        "tasks/saved",
        json!({ "every": RARELY }),
    )
    .await;
    let mut file = backup(&lost.owner()).await;
    let mut numbers = give_out_numbers(&lost.owner(), "lost").await;
    for name in ["first", "second"] {
        let (_node, owner) = restored(&dir, name, &file).await;
        assert_eq!(
            ask(&owner, "GET", "/v1/documents/saved", "")
                .await
                .header("etag"),
            Some("\"1\"")
        );
        let new = give_out_numbers(&owner, name).await;
        assert!(
            new.iter().all(|number| !numbers.contains(number)),
            "{new:?} after {numbers:?}"
        );
        numbers.extend(new);
        if name == "second" {
            file = backup(&owner).await;
        }
    }
    // This backup has a gap in its version numbers.
    let (_node, owner) = restored(&dir, "third", &file).await;
    let saved = ask(&owner, "GET", "/v1/documents/saved", "").await;
    assert!(saved.text() == "second");
    assert!(numbers.contains(&format!("document saved {}", saved.header("etag").unwrap())));
}
