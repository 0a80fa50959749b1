//! Sources on real nodes, with a real nginx.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cgroups::Group;
use crate::support::cluster::Cluster;
use crate::support::manual::code_blocks;
use crate::support::nginx::{Nginx, TOKEN};
use crate::support::sources::{server_that_says, settled};
use crate::support::tasks::RARELY;
use crate::support::timing::poll_fast;
use crate::support::{self, Node, airports, assert_speed, call, eventually, process};

const AIRPORTS: u64 = 28_298;

/// A node that may import what the nginx beside it serves, also as files.
struct Site {
    node: Node,
    client: Client,
    nginx: Nginx,
    dir: tempfile::TempDir,
}

impl Site {
    async fn start() -> Self {
        Self::start_with(&[]).await
    }

    async fn start_with(in_front: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let nginx = Nginx::start().await;
        let root = nginx.root();
        let environment = [("RINGFORT_IMPORT_DIR", root.to_str().unwrap())];
        let node = Node::start_with(&dir.path().join("d"), in_front, &environment).await;
        Self {
            client: node.owner(),
            node,
            nginx,
            dir,
        }
    }

    async fn alarm(&self) -> Option<String> {
        let alarms = self.node.status().await["alarms"]
            .as_array()
            .unwrap()
            .clone();
        alarms
            .iter()
            .find(|alarm| alarm["code"] == "source_failed")
            .map(Value::to_string)
    }

    /// Serves `s.csv` and runs the source `s`.
    async fn offer(&self, content: impl AsRef<[u8]>) -> Value {
        self.nginx.serve("s.csv", content);
        order(&self.client, "s", "run", Value::Null).await
    }
}

/// Defines a mirror whose bucket has its name.
async fn define(client: &Client, name: &str, from: &str, more: Value) {
    let mut document = json!({ "from": from, "bucket": name, "every": RARELY, "mode": "mirror" });
    document
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    let made = ask(client, "PUT", &format!("sources/{name}"), document).await;
    assert!(made.status < 300, "{made:?}");
}

async fn create(client: &Client, name: &str, from: &str, more: Value) -> Value {
    define(client, name, from, more).await;
    settled(client, name, 1).await
}

async fn order(client: &Client, name: &str, action: &str, body: Value) -> Value {
    let ordered = ask(client, "POST", &format!("sources/{name}/{action}"), body).await;
    assert_eq!(ordered.status, 200, "{ordered:?}");
    settled(client, name, 1).await
}

/// Of the last run: added, changed, removed, unchanged, rejected.
fn counts(source: &Value) -> [u64; 5] {
    ["added", "changed", "removed", "unchanged", "rejected"]
        .map(|count| source["runs"][0][count].as_u64().unwrap())
}

#[track_caller]
fn assert_fails(source: &Value, cause: &str) {
    let run = &source["runs"][0];
    assert!(source["failure"].is_string(), "{cause}: {source}");
    assert!(
        format!("{} {}", run["failure"], run["detail"]).contains(cause),
        "{cause}: {source}"
    );
}

fn rows(range: std::ops::Range<u64>) -> String {
    std::iter::once("id,name\n".to_owned())
        .chain(range.map(|id| format!("k{id},row {id}\n")))
        .collect()
}

fn records(text: &[u8]) -> BTreeSet<Vec<String>> {
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .from_reader(text);
    reader
        .records()
        .map(|record| record.unwrap().iter().map(str::to_owned).collect())
        .collect()
}

async fn assert_equals(client: &Client, bucket: &str, file: &str) {
    let exported = ask(
        client,
        "GET",
        &format!("buckets/{bucket}/export?format=csv"),
        Value::Null,
    )
    .await;
    let exported = records(&exported.body);
    let file = records(file.as_bytes());
    assert_eq!(
        exported
            .symmetric_difference(&file)
            .take(3)
            .collect::<Vec<_>>(),
        Vec::<&Vec<String>>::new()
    );
}

async fn journal_records(client: &Client) -> u64 {
    get(client, "status").await["journal"]["records"]
        .as_u64()
        .unwrap()
}

/// The airports with 100 rows changed and 100 others removed.
fn edited_airports() -> String {
    let mut writer = csv::Writer::from_writer(Vec::new());
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .from_path(airports())
        .unwrap();
    for (line, record) in reader.records().enumerate() {
        let mut fields: Vec<String> = record.unwrap().iter().map(str::to_owned).collect();
        match (line < 20_000).then_some(line % 200) {
            Some(1) => continue,
            Some(2) => fields[2] += " (closed)",
            _ => {}
        }
        writer.write_record(fields).unwrap();
    }
    String::from_utf8(writer.into_inner().unwrap()).unwrap()
}

#[tokio::test]
async fn a_mirror_of_the_airports_writes_only_what_changed() {
    let site = Site::start().await;
    site.nginx
        .serve("s.csv", std::fs::read(airports()).unwrap());
    let first = create(
        &site.client,
        "s",
        &site.nginx.url("s.csv"),
        json!({ "key": "icao" }),
    )
    .await;
    assert_eq!(counts(&first), [AIRPORTS, 0, 0, 0, 0]);
    // Each run also writes one row of its ledger.
    let written = async |least| {
        eventually("the ledger's row", async || {
            Some(journal_records(&site.client).await).filter(|it| *it >= least)
        })
        .await
    };
    assert_eq!(written(AIRPORTS + 1).await, AIRPORTS + 1);
    let edited = edited_airports();
    assert_eq!(
        counts(&site.offer(&edited).await),
        [0, 100, 100, AIRPORTS - 200, 0]
    );
    assert_eq!(written(AIRPORTS + 202).await, AIRPORTS + 202);
    assert_equals(&site.client, "s", &edited).await;
    let note = &get(&site.client, "tasks/s/runs").await["runs"][0]["note"];
    assert_eq!(
        note,
        "0 added, 100 changed, 100 removed, 28098 unchanged, 0 rejected"
    );
    let metrics = call(&site.client, "GET", "/metrics", &[], "").await;
    assert!(metrics.text().contains(&format!(
        "ringfort_source_rows_written_total {}\n",
        AIRPORTS + 200
    )));
}

#[tokio::test]
async fn another_machine_finishes_the_import_of_a_killed_one() {
    let cluster = Cluster::start(3).await;
    let nginx = Nginx::start().await;
    let client = cluster.client(0);
    let file = std::fs::read_to_string(airports()).unwrap();
    three_vote(&client).await;
    nginx.serve("s.csv", &file);
    define(&client, "s", &nginx.url("s.csv"), json!({ "key": "icao" })).await;
    let by = eventually("its runner", async || {
        get(&client, "sources/s").await["running_on"]
            .as_str()
            .map(str::to_owned)
    })
    .await;
    let runner = by[1..].parse::<usize>().unwrap() - 1;
    let other = cluster.client((runner + 1) % 3);
    poll_fast("the first rows", async || {
        (journal_records(&other).await > 100).then_some(())
    })
    .await;
    cluster.signal(runner, Signal::KILL);
    let source = settled(&other, "s", 1).await;
    let [added, changed, _, unchanged, _] = counts(&source);
    assert!(source["runs"][0]["by"] != by, "{source}");
    assert!(added > 0, "{source}");
    assert!(unchanged > 0, "{source}");
    assert_eq!(
        (added + changed + unchanged, &source["failure"]),
        (AIRPORTS, &Value::Null)
    );
    assert_equals(&other, "s", &file).await;
    nginx.serve("s.csv", rows(0..40));
    create(&other, "small", &nginx.url("s.csv"), Value::Null).await;
    let edited = rows(2..43).replace("row 7\n", "other\n");
    nginx.serve("s.csv", &edited);
    assert_eq!(
        counts(&order(&other, "small", "run", Value::Null).await),
        [3, 1, 2, 37, 0]
    );
    assert_equals(&other, "small", &edited).await;
}

#[tokio::test]
async fn a_mirror_holds_a_broken_file_back_until_it_is_approved() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..100));
    create(&site.client, "s", &site.nginx.url("s.csv"), Value::Null).await;
    let whole = rows(0..100);
    for (file, cause) in [
        (String::new(), "cannot be imported"),
        (rows(0..0), "has no rows"),
        (
            "<!DOCTYPE html>\n<html><body>Sign in, please</body></html>\n".to_owned(),
            "web page",
        ),
        (whole[..whole.len() - 2].to_owned(), "newline"),
        (rows(51..200), "lacks 51 of 100 rows"),
    ] {
        assert_fails(&site.offer(file).await, cause);
        assert!(site.alarm().await.is_some(), "{cause}");
        assert_equals(&site.client, "s", &whole).await;
    }
    let rejected = site.offer(rows(2..101) + "private-text\n").await;
    assert_fails(&rejected, "line 101");
    assert_eq!(counts(&rejected), [1, 0, 0, 98, 1]);
    assert_eq!(counts(&site.offer(rows(0..100)).await), [0, 0, 1, 100, 0]);
    assert_eq!(site.alarm().await, None);
    // The second time, the 12 vanished rows are less than a tenth of the bucket.
    for added in [50, 0] {
        let held = site.offer(rows(12..150)).await;
        assert_fails(&held, "max_removed");
        assert_eq!(counts(&held)[..3], [added, 0, 0]);
    }
    let wrong = ask(
        &site.client,
        "POST",
        "sources/s/approve",
        json!({ "sha256": rejected["held"] }),
    )
    .await;
    assert_eq!(wrong.status, 409);
    let held = get(&site.client, "sources/s").await["held"].clone();
    assert_eq!(
        counts(&order(&site.client, "s", "approve", json!({ "sha256": held })).await),
        [0, 0, 12, 138, 0]
    );
    assert_equals(&site.client, "s", &rows(12..150)).await;
    assert_eq!(site.alarm().await, None);
    assert_fails(&site.offer(rows(40..150)).await, "max_removed");
}

#[tokio::test]
async fn what_does_not_arrive_whole_stores_nothing_and_says_why() {
    let site = Site::start().await;
    let root = site.nginx.root();
    let file = rows(0..5);
    let says =
        async |head: &str| server_that_says(format!("HTTP/1.1 200 OK\r\n{head}\r\n{file}")).await;
    std::fs::write(site.dir.path().join("outside.csv"), &file).unwrap();
    std::os::unix::fs::symlink(site.dir.path().join("outside.csv"), root.join("link.csv")).unwrap();
    std::fs::File::create(root.join("huge.csv"))
        .unwrap()
        .set_len((1 << 30) + 1)
        .unwrap();
    let cases = [
        (says("content-length: 9999\r\n").await, "broke off"),
        (says("").await, "no length"),
        (site.nginx.url("huge.csv"), "1 GiB"),
        (site.nginx.url("moved"), "may_call"),
        (site.nginx.url("private/s.csv"), "check the source's secret"),
        (site.nginx.url("late.csv"), "404"),
        ("late.csv".to_owned(), "No such file"),
        ("huge.csv".to_owned(), "1 GiB"),
        ("link.csv".to_owned(), "not below `import_dir`"),
        ("private".to_owned(), "not a regular file"),
    ];
    for (at, (from, _)) in cases.iter().enumerate() {
        define(&site.client, &format!("s{at}"), from, Value::Null).await;
    }
    for (at, (_, cause)) in cases.iter().enumerate() {
        let failed = async || {
            Some(get(&site.client, &format!("sources/s{at}")).await)
                .filter(|it| it["failure"].is_string())
        };
        assert_fails(&eventually(cause, failed).await, cause);
    }
    assert_eq!(get(&site.client, "buckets").await, json!({ "buckets": [] }));
    assert!(site.alarm().await.unwrap().contains("5 more failed"));
    assert!(!site.nginx.requests().contains("elsewhere"));
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(file.as_bytes()).unwrap();
    site.nginx.serve("late.csv", gzip.finish().unwrap());
    let chunked = format!(
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{file}\r\n0\r\n\r\n",
        file.len()
    );
    define(
        &site.client,
        "chunked",
        &server_that_says(chunked).await,
        Value::Null,
    )
    .await;
    define(
        &site.client,
        "add",
        &says("").await,
        json!({ "mode": "add" }),
    )
    .await;
    assert_fails(&settled(&site.client, "add", 1).await, "sends no length");
    for name in ["chunked", "s5", "s6"] {
        let source = settled(&site.client, name, 1).await;
        assert_eq!(
            (counts(&source), &source["failure"]),
            ([5, 0, 0, 0, 0], &Value::Null),
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_scheduled_run_skips_an_unchanged_file_and_a_run_by_hand_does_not() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..5));
    for (name, from) in [
        ("url", site.nginx.url("s.csv")),
        ("file", "s.csv".to_owned()),
    ] {
        define(
            &site.client,
            name,
            &from,
            json!({ "every": "10s", "mode": "add" }),
        )
        .await;
    }
    for name in ["url", "file"] {
        let source = settled(&site.client, name, 2).await;
        assert_eq!(
            (counts(&source), &source["runs"][0]["same_file"]),
            ([0, 0, 0, 5, 0], &json!(true)),
            "{source}"
        );
    }
    assert!(site.nginx.requests().contains("\" 304 "));
    assert_eq!(
        ask(&site.client, "POST", "sources/url/pause", Value::Null)
            .await
            .status,
        200
    );
    for key in ["k1", "own"] {
        assert_eq!(
            ask(&site.client, "PUT", &format!("kv/url/{key}"), json!(1))
                .await
                .status,
            200
        );
    }
    assert_eq!(
        counts(&order(&site.client, "url", "run", Value::Null).await),
        [0, 1, 0, 4, 0]
    );
    assert_eq!(get(&site.client, "kv/url/own").await, 1);
}

#[tokio::test]
async fn a_source_that_is_no_mirror_holds_a_cut_file_back_and_a_restore_keeps_its_table_options() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", "a,129910\nTotal,129910\n");
    let options = json!({ "mode": "add", "no_header": "id,price", "skip_footer": 1 });
    assert_eq!(
        counts(&create(&site.client, "s", &site.nginx.url("s.csv"), options).await),
        [1, 0, 0, 0, 0]
    );

    assert!(site.offer("a,5\nb,12").await["failure"].is_string());
    assert_eq!(
        get(&site.client, "kv/s/a").await,
        json!({ "id": "a", "price": "129910" })
    );

    let restored = Node::start(&site.dir.path().join("restored")).await;
    let backup = call(&site.client, "GET", "/v1/backup", &[], "").await.body;
    assert_eq!(
        call(&restored.owner(), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    let source = get(&restored.owner(), "sources/s").await.to_string();
    assert!(source.contains(r#""no_header":"id,price""#), "{source}");
    assert!(source.contains(r#""skip_footer":1"#), "{source}");
}

#[tokio::test]
async fn a_source_that_is_no_mirror_reports_rejected_rows_and_holds_a_file_that_lacks_a_column() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..100));
    create(
        &site.client,
        "s",
        &site.nginx.url("s.csv"),
        json!({ "mode": "add" }),
    )
    .await;

    let rejected = site.offer(rows(0..101) + "private-text\n").await;
    assert_fails(&rejected, "line 103");
    assert_eq!(counts(&rejected), [1, 0, 0, 100, 1]);
    assert!(site.alarm().await.is_some());

    assert_fails(
        &site.offer("id,title\nk7,one row\n").await,
        "lacks a column",
    );
    assert_fails(
        &site.offer("name,id\nrow 7,k7\n").await,
        "another as its key",
    );
    let renamed = rows(0..101).replacen("name", "title", 1);
    let held = site.offer(&renamed).await;
    assert_fails(&held, "lacks a column");
    assert!(
        held["runs"][0]["columns"]
            .to_string()
            .contains("“name” is gone"),
        "{held}"
    );
    assert_equals(&site.client, "s", &rows(0..101)).await;

    let approved = order(
        &site.client,
        "s",
        "approve",
        json!({ "sha256": held["held"] }),
    )
    .await;
    assert_eq!(counts(&approved), [0, 101, 0, 0, 0]);
    assert_eq!(
        counts(&site.offer(renamed + "k101,new\n").await),
        [1, 0, 0, 101, 0]
    );
    assert_eq!(site.alarm().await, None);
}

#[tokio::test]
async fn another_key_column_is_held_although_its_values_are_keys_and_its_approval_lasts() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", "id,price\n2,20\n3,30\n");
    create(
        &site.client,
        "s",
        &site.nginx.url("s.csv"),
        json!({ "mode": "add" }),
    )
    .await;

    let held = site.offer("row,id,price\n1,2,20\n2,3,30\n").await;
    assert_fails(&held, "another as its key");
    assert_eq!(get(&site.client, "kv/s/2").await["price"], "20");

    order(
        &site.client,
        "s",
        "approve",
        json!({ "sha256": held["held"] }),
    )
    .await;
    assert_eq!(
        counts(&site.offer("row,id,price\n8,4,40\n9,5,50\n").await),
        [2, 0, 0, 0, 0]
    );
}

#[tokio::test]
async fn a_source_takes_the_options_of_an_import() {
    let site = Site::start().await;
    site.nginx.serve(
        "book",
        std::fs::read(airports().with_file_name("stations.xlsx")).unwrap(),
    );
    let book = create(
        &site.client,
        "book",
        &site.nginx.url("book"),
        json!({ "sheet": "Parts" }),
    )
    .await;
    assert!(
        get(&site.client, "kv/book/A-1")
            .await
            .to_string()
            .contains("north"),
        "{book}"
    );
    site.nginx
        .serve("old.json", b"a title\nname;id\nK\xf6ln, Dom;7\n");
    let options = json!({ "format": "csv", "key": "id", "encoding": "latin1", "separator": ";", "skip_lines": 1 });
    create(&site.client, "old", "old.json", options).await;
    assert_eq!(
        get(&site.client, "kv/old/7").await,
        json!({ "name": "Köln, Dom", "id": "7" })
    );
}

#[tokio::test]
async fn a_mirror_owns_its_bucket_and_a_wrong_definition_is_refused() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..5));
    create(&site.client, "s", "s.csv", Value::Null).await;
    for (method, path, body) in [
        ("PUT", "kv/s/k1", json!(1)),
        ("DELETE", "kv/s/k1", Value::Null),
        (
            "POST",
            "buckets/s/import?format=ndjson&key=id",
            json!({ "id": "x" }),
        ),
        ("PUT", "buckets/s", json!({ "ttl": "1h" })),
        ("DELETE", "buckets/s", Value::Null),
        ("PUT", "tasks/s", json!({ "every": "1h" })),
        ("DELETE", "tasks/s", Value::Null),
    ] {
        assert_eq!(
            ask(&site.client, method, path, body).await.problem(),
            (409, "conflict".to_owned()),
            "{method} {path}"
        );
    }
    for (field, value, cause) in [
        ("from", json!("https://data.example/x"), "may_call"),
        ("from", json!("ftp://data.example/x"), "http://"),
        ("from", json!("../x.csv"), "`..`"),
        ("from", json!(site.dir.path().join("x.csv")), "not below"),
        ("bucket", json!("~runs"), "bucket"),
        ("cron", json!("0 2 * * *"), "exactly one"),
        ("every", json!("1s"), "10s"),
        ("encoding", json!("runes"), "no encoding"),
        ("max_removed", json!(101), "percentage"),
        ("secret", json!("a\nb"), "one line"),
    ] {
        let mut document = json!({ "from": "s.csv", "bucket": "t", "every": "1h" });
        document[field] = value;
        let refused = ask(&site.client, "PUT", "sources/t", document).await;
        assert!(refused.status == 422, "{refused:?}");
        assert!(refused.text().contains(cause), "{refused:?}");
    }
    assert_eq!(
        ask(&site.client, "DELETE", "sources/s", Value::Null)
            .await
            .status,
        204
    );
    assert_equals(&site.client, "s", &rows(0..5)).await;
    assert_eq!(
        ask(&site.client, "PUT", "kv/s/k1", json!(1)).await.status,
        200
    );
    assert_eq!(get(&site.client, "tasks").await, json!({ "tasks": [] }));
}

#[tokio::test]
async fn secrets_and_file_content_reach_only_who_may_define_and_a_restore_pauses() {
    let site = Site::start().await;
    let from = site.nginx.url("private/s.csv?signature=hidden");
    site.nginx.serve("private/s.csv", rows(0..5));
    assert_eq!(
        counts(&create(&site.client, "s", &from, json!({ "secret": TOKEN })).await),
        [5, 0, 0, 0, 0]
    );
    site.nginx.serve("private/s.csv", "hidden,name\na,b\n");
    define(&site.client, "s", &from, json!({ "key": "id" })).await;
    assert_fails(
        &order(&site.client, "s", "run", Value::Null).await,
        "hidden",
    );
    let operator = site.node.client("operator", &["operate"]).await;
    let document = json!({ "from": "s.csv", "bucket": "t", "every": "1h" });
    assert_eq!(
        ask(&operator, "PUT", "sources/t", document).await.status,
        403
    );
    assert_eq!(
        ask(
            &operator,
            "POST",
            "sources/s/approve",
            json!({ "sha256": "0".repeat(64) })
        )
        .await
        .status,
        403
    );
    let mut shown = site.node.log()
        + &site.alarm().await.unwrap()
        + &get(&site.client, "audit").await.to_string();
    for path in [
        "/v1/sources",
        "/v1/sources/s",
        "/v1/tasks/s/runs",
        "/sources",
        "/sources/s",
    ] {
        let reply = call(&operator, "GET", path, &[], "").await;
        assert_eq!(reply.status, 200, "{reply:?}");
        shown += reply.text();
    }
    let bundle = ask(&site.client, "POST", "debug/bundle", json!({}))
        .await
        .json();
    let part = get(
        &site.client,
        &format!(
            "debug/bundles/{}?file=data/sources.json",
            bundle["id"].as_str().unwrap()
        ),
    )
    .await;
    assert_eq!(
        part["sources"][0]["runs"][1]["what"],
        "5 added, 0 changed, 0 removed, 0 unchanged, 0 rejected"
    );
    let outcomes = get(&operator, "outcomes").await.to_string();
    assert!(
        outcomes.contains("the file lacks the key column `id`"),
        "{outcomes}"
    );
    assert!(!outcomes.contains("hidden"), "{outcomes}");
    shown += &part.to_string();
    assert!(
        !["=hidden", "has: hidden", TOKEN, "[not declared]"]
            .iter()
            .any(|text| shown.contains(text)),
        "{shown}"
    );

    let backup = ask(&site.client, "GET", "backup", Value::Null).await.body;
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&backup[..])).unwrap();
    assert!(!text.contains(TOKEN), "{text}");
    assert!(!text.contains("source:s"), "{text}");
    let other = Node::start(&site.dir.path().join("e")).await;
    assert_eq!(
        call(&other.owner(), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    let before = get(&site.client, "sources/s").await;
    let restored = get(&other.owner(), "sources/s").await;
    assert_eq!(
        restored["definition"].to_string(),
        before["definition"]
            .to_string()
            .replace("=hidden", "=REMOVED")
    );
    assert_eq!(
        json!([restored["state"], restored["has_secret"], restored["runs"]]),
        json!(["paused", false, []])
    );
    assert_equals(&other.owner(), "s", &rows(0..5)).await;
}

#[tokio::test]
async fn the_console_makes_changes_approves_and_removes_a_source() {
    let site = Site::start().await;
    let client = site.node.client("keeper", &["operate", "data"]).await;
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let post = async |path: &str, fields: &str| {
        call(&client, "POST", path, &form, fields.to_owned()).await
    };
    site.nginx.serve("private/s.csv", rows(0..10));
    let fields = format!(
        "name=s&from={}&bucket=s&key=&mode=mirror&cron=&skip_lines=",
        site.nginx.url("private/s.csv")
    );
    let wrong = post("/sources", &format!("{fields}&every=soon&secret={TOKEN}")).await;
    assert!(wrong.status == 422, "{wrong:?}");
    assert!(wrong.text().contains(r#"value="soon""#), "{wrong:?}");
    assert!(!wrong.text().contains(TOKEN), "{wrong:?}");
    for status in [303, 409] {
        assert_eq!(
            post(
                "/sources",
                &format!("{fields}&every={RARELY}&secret={TOKEN}")
            )
            .await
            .status,
            status
        );
    }
    settled(&client, "s", 1).await;
    assert_eq!(
        post(
            "/sources/s",
            &format!("{fields}&every={RARELY}&secret=&max_removed=20")
        )
        .await
        .status,
        303
    );
    site.nginx.serve("private/s.csv", rows(0..7));
    assert_eq!(post("/sources/s/run", "").await.status, 303);
    let source = settled(&client, "s", 2).await;
    assert_eq!(source["definition"]["max_removed"], 20);
    let held = source["held"].as_str().unwrap();
    let page = call(&client, "GET", "/sources/s", &[], "").await;
    assert!(
        page.text()
            .contains(&format!(r#"name="sha256" value="{held}""#)),
        "{}",
        page.text()
    );
    assert_eq!(
        post("/sources/s/approve", &format!("sha256={held}"))
            .await
            .status,
        303
    );
    assert_eq!(counts(&settled(&client, "s", 3).await), [0, 0, 3, 7, 0]);
    let mut live = support::send(
        &client,
        hyper::Method::GET,
        "/live?page=%2Fsources%2Fs",
        &[],
        "",
    )
    .await;
    let mut events = String::new();
    while !events.contains("event: beat") {
        events += &String::from_utf8_lossy(&live.read_chunk().await.ok().flatten().unwrap());
    }
    assert!(events.contains("event: main"), "{events}");
    assert!(events.contains("Table of runs"), "{events}");
    assert_eq!(post("/sources/s/remove", "").await.status, 303);
    assert_eq!(get(&client, "sources").await, json!({ "sources": [] }));
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let site = Site::start().await;
    for name in ["private/prices.csv", "meters.csv"] {
        site.nginx.serve(name, rows(0..3));
    }
    site.nginx.serve(
        "stations.csv",
        "icao,name\nEDDF,Frankfurt\nESSA,Arlanda\nLFPG,Roissy\n",
    );
    std::fs::write(site.dir.path().join("token.txt"), TOKEN).unwrap();
    let path = format!(
        "{}:{}",
        Path::new(support::BINARY).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let url = site.node.url().await;
    let token = site.node.token("manual", &["operate", "data"]).await;
    let mut printed = String::new();
    for block in code_blocks(include_str!("../../../docs/guides/sources.md"), "sh") {
        let script = block.replace("/prices.csv", "/private/prices.csv");
        if script.contains("approve") {
            site.nginx
                .serve("stations.csv", "icao,name\nEDDF,Frankfurt\n");
            assert_fails(
                &order(&site.client, "stations", "run", Value::Null).await,
                "lacks 2 of 3",
            );
        }
        let mut shell = std::process::Command::new("sh");
        shell
            .args([
                "-ec",
                &script.replace("https://data.example/", &site.nginx.url("")),
            ])
            .current_dir(site.dir.path());
        shell.envs([
            ("PATH", &path),
            ("RINGFORT_URL", &url),
            ("RINGFORT_TOKEN", &token),
        ]);
        let ended = support::ended(shell);
        assert_eq!(ended.code, 0, "{script}: {ended:?}");
        printed += &ended.out;
        for source in get(&site.client, "sources").await["sources"]
            .as_array()
            .unwrap()
        {
            assert_eq!(
                settled(&site.client, source["name"].as_str().unwrap(), 1).await["failure"],
                Value::Null,
                "{script}"
            );
        }
    }
    assert!(printed.contains("3 added, 0 changed"), "{printed}");
    assert!(printed.contains("REJECTED"), "{printed}");
    assert_equals(&site.client, "stations", "icao,name\nEDDF,Frankfurt\n").await;
    assert_equals(&site.client, "prices", &rows(0..3)).await;
    assert_equals(&site.client, "meters", &rows(0..3)).await;
}

/// Mirrors the airports `copies` times over on a new node, then the same with 100 rows changed and
/// 100 removed. Returns the worker's processor time in microseconds per row for both runs, and its
/// peak memory in MiB.
async fn measure(copies: u64) -> ([f64; 2], u64) {
    // The block cache follows the machine's memory, and only the larger file fills it. This limit
    // gives it 16 MiB everywhere.
    let group = Group::of("memory");
    group.allow(&["memory.limit_in_bytes", "memory.max"], "256M");
    let site = Site::start_with(&["sh", "-c", &group.launcher()]).await;
    let first = std::fs::read_to_string(airports()).unwrap();
    let edited = edited_airports();
    let (header, body) = first.split_once('\n').unwrap();
    let prefixed = |copy| {
        body.lines()
            .map(move |line| format!("{}\n", line.replacen('"', &format!("\"{copy}-"), 1)))
    };
    let more: String = (1..copies).flat_map(prefixed).collect();
    assert!(
        header.starts_with("\"icao\""),
        "the key is the first field, in quotes"
    );
    site.nginx.serve("s.csv", format!("{first}{more}"));

    // Wall time would mostly measure the disk.
    let worker = site.node.status().await["worker_pid"].as_u64().unwrap();
    let at_start = process::cpu_time(worker);
    let made = create(
        &site.client,
        "s",
        &site.nginx.url("s.csv"),
        json!({ "key": "icao" }),
    )
    .await;
    let after_first = process::cpu_time(worker);
    let changed = site.offer(format!("{edited}{more}")).await;
    let after_second = process::cpu_time(worker);

    let rows = AIRPORTS * copies;
    assert_eq!(
        [counts(&made), counts(&changed)],
        [[rows, 0, 0, 0, 0], [0, 100, 100, rows - 200, 0]]
    );
    let per_row = [after_first - at_start, after_second - after_first]
        .map(|cpu| cpu.as_secs_f64() * 1e6 / rows as f64);
    let peak = process::peak_mib(&site.node).await;
    eprintln!(
        "{rows} rows: first run {:.1} µs a row, second run {:.1} µs a row, peak {peak} MiB",
        per_row[0], per_row[1]
    );
    (per_row, peak)
}

#[tokio::test]
async fn a_mirror_removes_one_full_page_of_rows_and_more_than_one() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..15_000));
    create(&site.client, "s", &site.nginx.url("s.csv"), Value::Null).await;
    for (removed, left) in [(1_000, 14_000), (1_001, 12_999)] {
        assert_eq!(
            counts(&site.offer(rows(0..left)).await),
            [0, 0, removed, left, 0]
        );
        assert_equals(&site.client, "s", &rows(0..left)).await;
    }
}

#[tokio::test]
async fn each_run_renews_the_ttl_of_its_rows() {
    let site = Site::start().await;
    assert_eq!(
        ask(&site.client, "PUT", "buckets/s", json!({ "ttl": "1h" }))
            .await
            .status,
        201
    );
    site.nginx.serve("s.csv", rows(0..1));
    create(
        &site.client,
        "s",
        &site.nginx.url("s.csv"),
        json!({ "mode": "add" }),
    )
    .await;
    let expires = async || {
        get(&site.client, "buckets/s/export").await["expires"]
            .as_str()
            .map(str::to_owned)
    };
    let first = expires().await.unwrap();
    let is_renewed = async || {
        assert_eq!(
            counts(&order(&site.client, "s", "run", Value::Null).await)[..3],
            [0, 0, 0]
        );
        expires().await.filter(|later| *later > first)
    };
    eventually("a later expiry", is_renewed).await;
}

#[tokio::test]
async fn a_source_heeds_retry_after() {
    let site = Site::start().await;
    let url = server_that_says(
        "HTTP/1.1 429 X\r\nretry-after: 4\r\ncontent-length: 0\r\n\r\n".to_owned(),
    )
    .await;
    let began = std::time::Instant::now();
    define(&site.client, "s", &url, Value::Null).await;
    // The next try begins only when this one has ended.
    let failed =
        async || Some(get(&site.client, "sources/s").await).filter(|it| it["failure"].is_string());
    assert_fails(&eventually("the end of the try", failed).await, "429");
    assert!(began.elapsed().as_secs() >= 4, "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_source_follows_redirects_and_sends_its_secret_only_to_its_own_server() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..2));
    site.nginx.serve("private/s.csv", rows(0..3));
    let secret = json!({ "secret": TOKEN });
    assert_eq!(
        counts(
            &create(
                &site.client,
                "own",
                &site.nginx.url("private/moved"),
                secret.clone()
            )
            .await
        )[0],
        3
    );
    let to = async |path| {
        server_that_says(format!(
            "HTTP/1.1 302 Found\r\nlocation: {}\r\n\r\n",
            site.nginx.url(path)
        ))
        .await
    };
    assert_eq!(
        counts(
            &create(
                &site.client,
                "other",
                &to("s.csv#rows").await,
                secret.clone()
            )
            .await
        )[0],
        2
    );
    for (name, from, cause) in [
        ("leaks", to("private/s.csv").await, "401"),
        ("circle", site.nginx.url("circle"), "more than 5 times"),
    ] {
        define(&site.client, name, &from, secret.clone()).await;
        let failed = async || {
            Some(get(&site.client, &format!("sources/{name}")).await)
                .filter(|it| it["failure"].is_string())
        };
        assert_fails(&eventually(cause, failed).await, cause);
    }
}

#[tokio::test]
async fn the_charset_of_a_server_counts_for_a_file_that_is_not_utf_8() {
    let site = Site::start().await;
    for (name, file) in [
        ("windows", b"id,ort\n1,K\xf6ln\n".as_slice()),
        ("unicode", "id,ort\n1,Köln\n".as_bytes()),
    ] {
        let head = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: text/csv; Charset=\"windows-1252\"\r\ncontent-length: {}\r\n\r\n",
            file.len()
        );
        create(
            &site.client,
            name,
            &server_that_says([head.as_bytes(), file].concat()).await,
            Value::Null,
        )
        .await;
        assert_eq!(
            get(&site.client, &format!("kv/{name}/1")).await["ort"],
            "Köln"
        );
    }
}

#[tokio::test]
async fn a_backup_leaves_out_the_secret_of_an_address_and_a_restore_says_so() {
    let site = Site::start().await;
    site.nginx.serve("s.csv", rows(0..2));
    create(
        &site.client,
        "s",
        &site.nginx.url("s.csv?year=2026&X-Amz-Signature=s3cret"),
        Value::Null,
    )
    .await;
    let sink = json!({ "buckets": ["s"], "to": site.nginx.url("in?code=s3cret") });
    assert_eq!(
        ask(&site.client, "PUT", "sinks/erp", sink).await.status,
        201
    );
    let backup = call(&site.client, "GET", "/v1/backup", &[], "").await.body;
    let text = std::io::read_to_string(flate2::read::MultiGzDecoder::new(&backup[..])).unwrap();
    assert!(!text.contains("s3cret"), "{text}");
    assert!(text.contains("year=2026"), "{text}");
    let fresh = Node::start(&site.dir.path().join("fresh")).await;
    let notes = call(&fresh.owner(), "POST", "/v1/restore", &[], backup)
        .await
        .json()["notes"]
        .to_string();
    assert!(
        notes.contains("source s lacks the secret `X-Amz-Signature`"),
        "{notes}"
    );
    assert!(notes.contains("sink erp"), "{notes}");
}

mod long {
    use super::*;

    mod root {
        use super::*;

        /// Needs root: it makes a cgroup.
        #[tokio::test]
        async fn timed_ten_times_the_rows_cost_the_same_per_row() {
            let (small, small_mib) = measure(1).await;
            let (large, large_mib) = measure(10).await;
            let measured = format!("{large:.1?} µs against {small:.1?}");
            assert_speed(large[0] <= small[0] * 1.5, &measured);
            assert_speed(large[1] <= small[1] * 1.5, &measured);
            assert!(
                large_mib <= small_mib + 64,
                "{large_mib} MiB against {small_mib}"
            );
        }
    }
}
