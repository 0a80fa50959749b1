//! Automatic backups with increments, and restores to a time.

use std::path::Path;
use std::time::Instant;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, saved_moment, values};
use crate::support::chains::{Site, change, restore, restored, start_with_s3};
use crate::support::files::{self, FILE, MIB};
use crate::support::manual::{code_blocks, shell};
use crate::support::metrics::metric;
use crate::support::timing::until;
use crate::support::{Node, objects, queues, sinks};

const MANUAL: &str = include_str!("../../../docs/operation/restore-to-a-time.md");
const GOLDEN_CHAIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-chain-1");

/// The lines of a manual backup, without those that differ between clusters or runs.
async fn contents(client: &Client) -> Vec<String> {
    let file = ask(client, "GET", "/v1/backup", "").await.body;
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&file[..])).unwrap();

    let mut bucket = String::new();
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut line: Value = serde_json::from_str(line).unwrap();
        if let Some(name) = line["bucket"]["name"].as_str() {
            bucket = name.to_owned();
        }
        if let Some(siblings) = line["siblings"].as_array_mut() {
            // A restore stores the remaining lifetime, which can move the expiry by milliseconds.
            for expires in siblings.iter_mut().filter_map(|it| it.get_mut("expires")) {
                *expires = true.into();
            }
            siblings.sort_by_key(Value::to_string);
        }

        if line["access"].is_object() {
            lines.push(format!(
                "{} {}",
                line["access"]["users"], line["access"]["tokens"]
            ));
        } else if line["version"].is_object() {
            lines.push(format!(
                "{} {}",
                line["version"]["document"], line["version"]["content"]
            ));
        } else if ["backup", "versions", "end", "undelivered"]
            .iter()
            .all(|kind| line.get(kind).is_none())
        {
            lines.push(format!("{bucket} {line}"));
        }
    }
    lines.sort();
    lines
}

#[tokio::test]
async fn a_new_cluster_gets_exactly_the_state_of_each_moment() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    files::put(owner, FILE, &files::noise(100_000)).await;
    for (name, definition) in [
        ("c", r#"{"kind":"strong"}"#),
        ("m", r#"{"kind":"map","fields":{"stock":"strong"}}"#),
    ] {
        change(owner, "PUT", &format!("/v1/buckets/{name}"), definition).await;
    }
    let mut moments = vec![(site.begin_chain().await, contents(owner).await)];

    let rounds: [&[(&str, &str, &str)]; 4] = [
        &[
            ("PUT", "/v1/kv/l/1", "changed"),
            ("DELETE", "/v1/kv/l/%FF", ""),
            ("PUT", "/v1/kv/l/a%22b%0A", "odd key"),
            ("PUT", "/v1/kv/c/k", "strong"),
            ("PATCH", "/v1/kv/m/r", r#"{"name":{"set":"bolt"}}"#),
            ("PATCH", "/v1/kv/m/r", r#"{"stock":{"add":5}}"#),
            ("PUT", "/v1/documents/tariff", "one"),
            ("PUT", "/v1/files/firmware/b.img", "second file"),
        ],
        &[
            ("PATCH", "/v1/kv/m/r", r#"{"stock":{"add":-1}}"#),
            ("PUT", "/v1/documents/tariff", "two"),
            ("DELETE", FILE, ""),
            ("DELETE", "/v1/buckets/s", ""),
            ("DELETE", "/v1/users/ann", ""),
            ("PUT", "/v1/buckets/new", "{}"),
            ("PUT", "/v1/kv/new/k", "in a new bucket"),
        ],
        &[
            ("PATCH", "/v1/kv/m/r", r#"{"name":{"set":"nut"}}"#),
            ("DELETE", "/v1/kv/c/k", ""),
            ("PUT", "/v1/files/firmware/b.img", "replaced"),
            ("PUT", "/v1/buckets/s", r#"{"kind":"lww"}"#),
            ("PUT", "/v1/kv/s/other", "the name is reused"),
            ("PUT", "/v1/kv/new/k", "changed"),
        ],
        &[("PUT", "/v1/kv/l/%FF", "back again")],
    ];
    for round in rounds {
        for (method, path, body) in round {
            change(owner, method, path, body).await;
        }
        moments.push((saved_moment(owner).await, contents(owner).await));
    }

    for (number, (at, expected)) in moments.into_iter().enumerate() {
        let spare = site.spare(&format!("spare-{number}")).await;
        restored(&spare.owner(), json!({ "at": at })).await;
        assert_eq!(contents(&spare.owner()).await, expected, "moment {number}");
    }
}

#[tokio::test]
async fn the_manual_undoes_an_import_and_then_the_restore() {
    let site = Site::start().await;
    let owner = &site.owner;
    for bucket in ["prices", "orders"] {
        change(
            owner,
            "PUT",
            &format!("/v1/buckets/{bucket}"),
            r#"{"kind":"lww"}"#,
        )
        .await;
    }
    change(
        owner,
        "POST",
        "/v1/buckets/prices/import?format=csv",
        "id,eur\na,1\nb,2\n",
    )
    .await;
    let before = site.begin_chain().await;
    let right = values(owner, "prices").await;

    change(
        owner,
        "POST",
        "/v1/buckets/prices/import?format=csv",
        "id,eur\nb,200\nc,300\n",
    )
    .await;
    change(owner, "PUT", "/v1/kv/orders/later", "kept").await;
    let wrong = values(owner, "prices").await;

    let example = code_blocks(MANUAL, "sh")[0].replace("2026-12-20T14:05+01:00", &before);
    let output = shell(&site.node, &example, 0);
    assert!(
        output.contains("it replaces the content of `prices`"),
        "{output}"
    );
    assert_eq!(values(owner, "prices").await, right);
    assert_eq!(
        ask(owner, "GET", "/v1/kv/orders/later", "").await.text(),
        "kept"
    );

    let undo = output
        .split('`')
        .find(|part| part.starts_with("ringfort restore --at"))
        .unwrap();
    let undo_time = undo.split(' ').nth(3).unwrap();
    let audit = shell(&site.node, "ringfort audit", 0);
    assert!(audit.contains(&format!("as of {undo_time}")), "{audit}");

    shell(&site.node, undo, 0);
    assert_eq!(values(owner, "prices").await, wrong);
}

#[tokio::test]
async fn a_request_that_cannot_be_met_changes_nothing() {
    let site = Site::start().await;
    fill(&site.owner).await;
    let at = site.begin_chain().await;

    for (request, status) in [
        (
            json!({ "at": "2026-12-20 14:05", "buckets": ["l"], "replace": true }),
            422,
        ),
        (
            json!({ "at": "2999-01-01T00:00Z", "buckets": ["l"], "replace": true }),
            422,
        ),
        (
            json!({ "at": "1h", "buckets": ["l"], "replace": true }),
            404,
        ),
        (json!({ "at": at, "buckets": ["l"] }), 422),
        (json!({ "at": at }), 422),
        (
            json!({ "at": at, "buckets": ["l", "never"], "replace": true }),
            422,
        ),
        (json!({ "at": at, "buckets": ["l", "s"], "as": "one" }), 422),
    ] {
        let reply = restore(&site.owner, request.clone()).await;
        assert_eq!(reply.status, status, "{request}: {reply:?}");
    }

    let audit = shell(&site.node, "ringfort audit", 0);
    assert!(!audit.contains("restor"), "{audit}");
}

#[tokio::test]
async fn jobs_and_undelivered_changes_are_those_of_the_moment() {
    let site = Site::start().await;
    let owner = &site.owner;
    change(owner, "PUT", "/v1/buckets/orders", r#"{"kind":"lww"}"#).await;
    change(owner, "PUT", "/v1/buckets/q", r#"{"kind":"queue"}"#).await;
    sinks::create(owner, "erp", "pull", json!({})).await;
    sinks::put(owner, "in-the-base", json!(1)).await;
    queues::put(owner, "", "done later").await;
    site.begin_chain().await;

    sinks::put(owner, "in-an-increment", json!(2)).await;
    saved_moment(owner).await;
    let mut delivered_count = 0;
    while delivered_count < 2 {
        let batch = sinks::next(owner, "erp", "").await;
        delivered_count += batch["events"].as_array().unwrap().len();
        sinks::post(owner, "erp/done", json!({ "batch": batch["batch"] })).await;
    }
    assert_eq!(
        queues::report(owner, "done", &queues::take(owner, "").await, json!({})).await,
        204
    );
    sinks::put(owner, "waiting", json!(3)).await;
    queues::put(owner, "", "waiting").await;
    let at = saved_moment(owner).await;

    let spare = site.spare("spare").await;
    restored(&spare.owner(), json!({ "at": at })).await;

    assert_eq!(values(&spare.owner(), "q").await.len(), 1);
    let saved = shell(
        &spare,
        "ringfort backup - 2>/dev/null | gunzip | grep -c undelivered",
        0,
    );
    assert_eq!(saved.trim(), "1");
}

#[tokio::test]
async fn no_bucket_is_replaced_if_a_later_one_cannot_be() {
    let site = Site::start().await;
    let owner = &site.owner;
    for name in ["a", "b"] {
        change(
            owner,
            "PUT",
            &format!("/v1/buckets/{name}"),
            r#"{"kind":"lww"}"#,
        )
        .await;
    }
    let at = site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/a/k", "newer").await;
    change(owner, "DELETE", "/v1/buckets/b", "").await;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"strong"}"#).await;

    let refusal = restore(
        owner,
        json!({ "at": at, "buckets": ["a", "b"], "replace": true }),
    )
    .await;

    assert_eq!(refusal.status, 422, "{refusal:?}");
    assert_eq!(ask(owner, "GET", "/v1/kv/a/k", "").await.text(), "newer");
}

#[tokio::test]
async fn a_restore_in_place_is_saved_at_once() {
    let site = Site::start().await;
    let owner = &site.owner;
    set(owner, "backup_increments", "1h").await;
    fill(owner).await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    until("the base", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await > 0
    })
    .await;
    change(owner, "PUT", "/v1/kv/l/k", "a mistake").await;

    restored(
        owner,
        json!({ "at": "now", "buckets": ["l"], "replace": true }),
    )
    .await;

    until(
        "an increment before the restore and one after",
        async || site.increments().len() == 2,
    )
    .await;
}

#[tokio::test]
async fn a_site_that_has_removed_its_only_bucket_restores_its_own_data() {
    let lost = Site::start().await;
    change(&lost.owner, "DELETE", "/v1/buckets/firmware", "").await;
    change(&lost.owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    change(&lost.owner, "PUT", "/v1/kv/b/k", "of the lost site").await;
    lost.begin_chain().await;
    let successor = lost.spare("successor").await;
    let owner = successor.owner();
    restored(&owner, json!({ "at": "now", "promote": true })).await;
    set(&owner, "backup_every", "1h").await;
    change(&owner, "PUT", "/v1/kv/b/k", "of the successor").await;
    let at = saved_moment(&owner).await;

    change(&owner, "DELETE", "/v1/buckets/b", "").await;
    restored(&owner, json!({ "at": at, "buckets": ["b"] })).await;

    assert_eq!(
        ask(&owner, "GET", "/v1/kv/b/k", "").await.text(),
        "of the successor"
    );
}

#[tokio::test]
async fn each_change_of_the_settings_starts_a_chain_at_once() {
    let site = Site::start().await;
    fill(&site.owner).await;
    site.begin_chain().await;
    let chain_count = || {
        site.backups
            .join("increments")
            .read_dir()
            .unwrap()
            .filter(|it| it.as_ref().unwrap().path().is_dir())
            .count()
    };

    for (buckets, count) in [("l", 2), ("s", 3)] {
        set(&site.owner, "backup_without", buckets).await;
        until("a new chain", async || chain_count() == count).await;
    }
}

#[tokio::test]
async fn encrypted_increments_catch_up_after_an_outage_of_s3_and_restore_a_lost_site() {
    let (mock, dir, old) = start_with_s3().await;
    shell(
        &old,
        "age-keygen -o backup.key; ringfort config set backup_key $(age-keygen -y backup.key)",
        0,
    );
    mock.configure(&old.owner()).await;
    saved_moment(&old.owner()).await;

    let outage = ["put", "create"]
        .map(|on| json!({ "on": on, "times": 10_000, "status": 503, "code": "SlowDown" }));
    mock.plant(json!(outage)).await;
    let image = files::noise(12 * MIB);
    files::put(&old.owner(), FILE, &image).await;
    change(&old.owner(), "DELETE", "/v1/kv/l/1", "").await;
    mock.plant(json!([])).await;
    saved_moment(&old.owner()).await;
    let expected = values(&old.owner(), "l").await;
    drop(old);

    let new = Node::start(&dir.path().join("new")).await;
    mock.configure(&new.owner()).await;
    let example = code_blocks(MANUAL, "sh")[1];
    shell(&new, &example.replace("--key backup.key", ""), 65);
    shell(&new, example, 0);
    assert_eq!(values(&new.owner(), "l").await, expected);
    assert!(files::get(&new.owner(), FILE).await.body == image);
}

#[tokio::test]
async fn an_idle_site_sends_no_requests_to_s3() {
    let (mock, _dir, node) = start_with_s3().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    until("the check of the base", async || {
        metric(&owner, "ringfort_backup_checked_bytes_total").await > 0
    })
    .await;

    let requests = mock.state().await["requests"].clone();
    let current_s = metric(&owner, "ringfort_backup_current_timestamp_seconds").await;
    until("a further round of checks", async || {
        metric(&owner, "ringfort_backup_current_timestamp_seconds").await > current_s + 11
    })
    .await;

    assert_eq!(mock.state().await["requests"], requests);
}

#[tokio::test]
async fn the_check_of_s3_does_not_run_after_every_increment() {
    let (mock, _dir, node) = start_with_s3().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    until("the check of the base", async || {
        metric(&owner, "ringfort_backup_checked_bytes_total").await > 0
    })
    .await;
    let request_count = async || mock.state().await["requests"].as_u64().unwrap();
    let (count_before, started_at) = (request_count().await, Instant::now());

    for number in 1..=8 {
        change(&owner, "PUT", "/v1/kv/l/k", &number.to_string()).await;
        until("an increment", async || {
            metric(&owner, "ringfort_backup_increments_total").await >= number
        })
        .await;
    }

    // Each increment is written and read back. Each round of checks has two listings.
    let round_count = started_at.elapsed().as_secs() / 9 + 1;
    let count = request_count().await - count_before;
    assert!(count <= 2 * (8 + round_count), "{count} requests");
}

#[tokio::test]
async fn several_buckets_of_an_app_are_restored_only_while_it_is_held() {
    let (_vendor, _node, owner) = objects::start("buckets.orders = {}").await;
    change(&owner, "PUT", "/v1/kv/orders/k", "right").await;
    set(&owner, "backup_increments", "1s").await;
    set(&owner, "backup_dir", "backups").await;
    let at = saved_moment(&owner).await;
    let mut request = json!({ "at": at, "buckets": ["orders", "out"], "replace": true });

    assert_eq!(restore(&owner, request.clone()).await.status, 422);

    request["hold_app"] = true.into();
    let report = restored(&owner, request).await;
    assert_eq!(report["buckets"], json!(["orders", "out"]));
    assert_eq!(ask(&owner, "GET", "/app/", "").await.status, 503);
}

#[tokio::test]
async fn a_bucket_that_was_created_later_stays_while_the_others_are_restored() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    let at = site.begin_chain().await;
    change(owner, "PUT", "/v1/buckets/later", r#"{"kind":"lww"}"#).await;
    change(owner, "PUT", "/v1/kv/later/k", "kept").await;

    let report = restored(
        owner,
        json!({ "at": at, "buckets": ["l", "later"], "replace": true }),
    )
    .await;

    assert_eq!(report["buckets"], json!(["l"]));
    assert_eq!(ask(owner, "GET", "/v1/kv/later/k", "").await.text(), "kept");
}

#[tokio::test]
async fn the_undo_of_a_restore_of_objects_runs_under_the_restarted_app() {
    let (_vendor, node, owner) = objects::start("").await;
    assert_eq!(objects::run(&owner, "a", "add", ()).await, 1);
    set(&owner, "backup_increments", "1s").await;
    set(&owner, "backup_dir", "backups").await;
    let at = saved_moment(&owner).await;
    assert_eq!(objects::run(&owner, "a", "add", ()).await, 2);
    let request = json!({ "at": at, "buckets": ["counters"], "replace": true, "hold_app": true });
    let report = restored(&owner, request).await;
    change(&owner, "POST", "/v1/app/start", "").await;

    let notes = report["notes"].to_string();
    let undo = notes
        .split('`')
        .find(|part| part.starts_with("ringfort restore --at"));
    shell(&node, undo.unwrap(), 0);

    change(&owner, "POST", "/v1/app/start", "").await;
    assert_eq!(objects::run(&owner, "a", "add", ()).await, 3);
}

/// The files are never regenerated. The increments change and delete keys, add a bucket and a
/// document, and replace a file.
#[tokio::test]
async fn a_chain_of_format_one_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().join("backups");
    crate::support::damage::copy(&Path::new(GOLDEN_CHAIN).join("."), &backups);
    let environment = [("RINGFORT_BACKUP_DIR", backups.to_str().unwrap())];
    let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
    let owner = node.owner();

    restored(&owner, json!({ "at": "now" })).await;

    for (path, text) in [
        ("/v1/kv/orders/kept", "1"),
        ("/v1/kv/orders/changed", "2"),
        ("/v1/kv/later/k", "3"),
        ("/v1/files/firmware/a.img", "new"),
    ] {
        assert_eq!(ask(&owner, "GET", path, "").await.text(), text, "{path}");
    }
    assert_eq!(
        ask(&owner, "GET", "/v1/kv/orders/deleted", "").await.status,
        404
    );
    let saved = shell(
        &node,
        "ringfort backup - 2>/dev/null | gunzip | grep -c -e undelivered -e tariff",
        0,
    );
    assert_eq!(saved.trim(), "2");
}
