//! Automatic backups with increments, and restores to a time.

use std::path::{Path, PathBuf};

use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::Client;
use ringfort::runtime::drill::DRILL_FILE_VAR;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, saved_moment, values};
use crate::support::cluster::{Cluster, kill};
use crate::support::files::{self, FILE, MIB};
use crate::support::manual::{code_blocks, shell};
use crate::support::metrics::{metric, metric_sum};
use crate::support::queues::until_alarm;
use crate::support::s3::Mock;
use crate::support::timing::until;
use crate::support::{Node, Reply, bundle, call, eventually, queues, sinks};

const MANUAL: &str = include_str!("../../../docs/operation/restore-to-a-time.md");
const GOLDEN_CHAIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-chain-1");

/// A lone node that saves an increment each second into the directory `backups`.
struct Site {
    node: Node,
    owner: Client,
    backups: PathBuf,
    dir: tempfile::TempDir,
}

impl Site {
    /// Starts the node. It makes no backup until `begin_chain`.
    async fn start() -> Self {
        let (dir, node) = files::start().await;
        let backups = dir.path().join("backups");
        std::fs::create_dir(&backups).unwrap();
        set(&node.owner(), "backup_increments", "1s").await;
        Self {
            owner: node.owner(),
            node,
            backups,
            dir,
        }
    }

    /// Returns a time that restores the base.
    async fn begin_chain(&self) -> String {
        set(&self.owner, "backup_dir", self.backups.to_str().unwrap()).await;
        saved_moment(&self.owner).await
    }

    /// A new cluster that sees the same backups.
    async fn spare(&self, name: &str) -> Node {
        let environment = [("RINGFORT_BACKUP_DIR", self.backups.to_str().unwrap())];
        Node::start_with(&self.dir.path().join(name), &[], &environment).await
    }

    /// The increments of all chains, the oldest first.
    fn increments(&self) -> Vec<PathBuf> {
        let folders = self
            .backups
            .join("increments")
            .read_dir()
            .unwrap()
            .map(|it| it.unwrap().path());
        let files = folders
            .filter(|it| it.is_dir())
            .flat_map(|it| it.read_dir().unwrap());
        let mut paths: Vec<_> = files.map(|it| it.unwrap().path()).collect();
        paths.retain(|path| file_name(path).contains(".increment."));
        paths.sort();
        paths
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

async fn restore(client: &Client, request: Value) -> Reply {
    let json = [("content-type", "application/json")];
    call(
        client,
        "POST",
        "/v1/restore-points/restore",
        &json,
        request.to_string(),
    )
    .await
}

async fn restored(client: &Client, request: Value) -> Value {
    let reply = restore(client, request).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()
}

async fn change(client: &Client, method: &str, path: &str, body: &str) {
    let reply = ask(client, method, path, body).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
}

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
async fn a_damaged_increment_is_named_and_earlier_times_still_restore() {
    let site = Site::start().await;
    let owner = &site.owner;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    let mut moments = Vec::new();
    for value in ["1", "2", "3"] {
        change(owner, "PUT", "/v1/kv/b/k", value).await;
        moments.push(saved_moment(owner).await);
    }

    let damaged = site.increments()[1].clone();
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[30] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();

    let refusal = restore(
        owner,
        json!({ "at": moments[2], "buckets": ["b"], "as": "late" }),
    )
    .await;
    assert_eq!(refusal.status, 422);
    assert!(refusal.text().contains(file_name(&damaged)), "{refusal:?}");
    until_alarm(owner, "backup_damaged", true).await;

    restored(
        owner,
        json!({ "at": moments[0], "buckets": ["b"], "as": "early" }),
    )
    .await;
    assert_eq!(ask(owner, "GET", "/v1/kv/early/k", "").await.text(), "1");

    // A new base has replaced the chain.
    let at = saved_moment(owner).await;
    restored(owner, json!({ "at": at, "buckets": ["b"], "as": "new" })).await;
    assert_eq!(ask(owner, "GET", "/v1/kv/new/k", "").await.text(), "3");
}

/// The first and last times of this cluster's restorable periods.
async fn periods(client: &Client) -> Vec<[String; 2]> {
    let listed = ask(client, "GET", "/v1/restore-points", "").await.json();
    let spans = listed["spans"].as_array().unwrap().iter();
    spans
        .map(|span| ["from", "until"].map(|end| span[end].as_str().unwrap().to_owned()))
        .collect()
}

#[tokio::test]
async fn damage_is_left_out_of_the_periods_and_is_remembered_after_a_restart() {
    let mut site = Site::start().await;
    change(&site.owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    change(&site.owner, "PUT", "/v1/kv/b/k", "1").await;
    let lost_moment = saved_moment(&site.owner).await;

    std::fs::write(&site.increments()[0], "overwritten").unwrap();
    let request = json!({ "at": lost_moment, "buckets": ["b"], "as": "copy" });
    assert_eq!(restore(&site.owner, request).await.status, 422);
    saved_moment(&site.owner).await;
    site.node.kill();
    let node = Node::start(&site.node.data).await;

    until_alarm(&node.owner(), "backup_damaged", true).await;
    let [[_, hole_start], [hole_end, _]] = &*periods(&node.owner()).await else {
        panic!("no hole in {:?}", periods(&node.owner()).await);
    };
    assert!(*hole_start < lost_moment, "{hole_start}");
    assert!(lost_moment < *hole_end, "{hole_end}");

    let (_, files) = bundle::unpacked(&node, json!({})).await;
    let (_, part) = files
        .iter()
        .find(|(name, _)| name.ends_with("/backups.json"))
        .unwrap();
    let part: Value = serde_json::from_slice(part).unwrap();
    assert_eq!(
        part["chains"][0]["holes"][0]["since"], *hole_start,
        "{part}"
    );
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
async fn a_lost_site_gets_its_newest_content_although_its_clock_was_once_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, drill) = (dir.path().join("backups"), dir.path().join("drill"));
    std::fs::create_dir(&backups).unwrap();
    let environment = [
        ("RINGFORT_BACKUP_DIR", backups.to_str().unwrap()),
        ("RINGFORT_BACKUP_INCREMENTS", "1s"),
        (DRILL_FILE_VAR, drill.to_str().unwrap()),
    ];
    let start = async |name: &str, ahead_s: u64| {
        std::fs::write(&drill, format!("age={ahead_s}")).unwrap();
        Node::start_with(&dir.path().join(name), &[], &environment).await
    };

    for (ahead_s, bucket) in [(3600, "misdated"), (0, "newest")] {
        let node = start("lost", ahead_s).await;
        let owner = node.owner();
        change(&owner, "PUT", &format!("/v1/buckets/{bucket}"), "{}").await;
        let created_s = WallTime::now().as_millis() / 1000 + ahead_s;
        until("an increment", async || {
            let current_s = metric(&owner, "ringfort_backup_current_timestamp_seconds").await;
            (created_s + 2..created_s + 600).contains(&current_s)
        })
        .await;

        let [_, last_time] = periods(&owner).await.pop().unwrap();
        assert!(
            last_time < time::rfc3339((created_s + 600) * 1000),
            "{last_time}"
        );
    }

    let successor = start("successor", 7200).await;
    let report = restored(&successor.owner(), json!({ "at": "now" })).await;
    assert_eq!(report["buckets"], json!(["misdated", "newest"]));
}

#[tokio::test]
async fn the_check_finds_a_missing_increment_and_a_new_base_follows() {
    let site = Site::start().await;
    let owner = &site.owner;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/b/k", "1").await;
    saved_moment(owner).await;

    std::fs::remove_file(&site.increments()[0]).unwrap();
    change(owner, "PUT", "/v1/kv/b/other", "2").await;

    until_alarm(owner, "backup_damaged", true).await;
    let at = saved_moment(owner).await;
    restored(owner, json!({ "at": at, "buckets": ["b"], "as": "copy" })).await;
    assert_eq!(values(owner, "copy").await.len(), 2);
}

#[tokio::test]
async fn the_check_takes_a_read_error_for_damage() {
    let site = Site::start().await;
    change(&site.owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;

    // The check may have read an increment before it is replaced, so repeat with new ones. A link
    // to a directory stands in for a file on a bad sector.
    let link = site.dir.path().join("link");
    eventually("the alarm", async || {
        change(&site.owner, "PUT", "/v1/kv/b/k", "changed").await;
        for path in site.increments().iter().filter(|path| path.is_file()) {
            std::os::unix::fs::symlink(site.dir.path(), &link).unwrap();
            std::fs::rename(&link, path).unwrap();
        }
        let alarms = ask(&site.owner, "GET", "/v1/alarms", "").await;
        alarms.text().contains("backup_damaged").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_restore_is_refused_if_a_finished_chain_has_lost_its_last_increment() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/l/k", "in the lost increment").await;
    let at = saved_moment(owner).await;
    let lost_increments = site.increments();
    set(owner, "backup_increments", "off").await;
    until("the end of the chain", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await == 0
    })
    .await;

    std::fs::remove_file(lost_increments.last().unwrap()).unwrap();

    let refusal = restore(owner, json!({ "at": at, "buckets": ["l"], "as": "copy" })).await;
    assert_eq!(refusal.status, 422, "{refusal:?}");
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
async fn a_restore_is_refused_if_the_newest_increment_is_missing() {
    let site = Site::start().await;
    let owner = &site.owner;
    set(owner, "backup_increments", "1h").await;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    until("the base", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await > 0
    })
    .await;

    // With this interval, only a restore causes increments.
    change(owner, "PUT", "/v1/kv/b/k", "1").await;
    restored(
        owner,
        json!({ "at": "now", "buckets": ["b"], "replace": true }),
    )
    .await;
    until("both increments", async || site.increments().len() == 2).await;
    std::fs::remove_file(site.increments().pop().unwrap()).unwrap();

    // The node records an increment just after it has stored the file.
    let request = json!({ "at": "now", "buckets": ["b"], "as": "copy" }).to_string();
    until("the refusal", async || {
        let json = [("content-type", "application/json")];
        call(
            owner,
            "POST",
            "/v1/restore-points/plan",
            &json,
            request.clone(),
        )
        .await
        .status
            == 422
    })
    .await;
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
async fn a_change_of_the_directory_is_not_taken_for_damage() {
    let site = Site::start().await;
    fill(&site.owner).await;
    site.begin_chain().await;
    change(&site.owner, "PUT", "/v1/kv/l/k", "not verified yet").await;
    saved_moment(&site.owner).await;

    set(&site.owner, "backup_dir", "backups").await;
    saved_moment(&site.owner).await;

    assert!(!site.node.log().contains("a backup is damaged"));
}

async fn start_with_s3() -> (Mock, tempfile::TempDir, Node) {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "page": 1000 })).await;
    let (dir, node) = files::start().await;
    fill(&node.owner()).await;
    set(&node.owner(), "backup_increments", "1s").await;
    (mock, dir, node)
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
async fn increments_that_keep_failing_raise_an_alarm_until_they_succeed() {
    let (mock, _dir, node) = start_with_s3().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    saved_moment(&owner).await;

    mock.plant(json!([{ "on": "put", "times": 10_000, "status": 403, "code": "AccessDenied" }]))
        .await;
    change(&owner, "PUT", "/v1/kv/l/k", "during the outage").await;
    until_alarm(&owner, "backup_failed", true).await;

    mock.plant(json!([])).await;
    until_alarm(&owner, "backup_failed", false).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_continues_the_chain_and_no_purged_key_comes_back() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "page": 1000 })).await;
    let mut cluster = Cluster::start(3).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    for key in 0..20 {
        change(&clients[0], "PUT", &format!("/v1/kv/b/{key}"), "old").await;
    }
    set(&clients[0], "backup_increments", "1s").await;
    mock.configure(&clients[0]).await;
    saved_moment(&clients[0]).await;

    // The deletions are old enough to be purged before an increment can save them.
    mock.plant(json!([{ "on": "put", "times": 10_000, "status": 403, "code": "AccessDenied" }]))
        .await;
    for key in 0..10 {
        change(&clients[0], "DELETE", &format!("/v1/kv/b/{key}"), "").await;
    }
    until("many failed increments", async || {
        metric_sum(&clients, "ringfort_backup_increment_failures_total").await >= 40
    })
    .await;
    assert_eq!(
        metric_sum(&clients, "ringfort_purged_graves_total").await,
        0
    );
    mock.plant(json!([])).await;
    until("the purge", async || {
        metric_sum(&clients, "ringfort_purged_graves_total").await >= 30
    })
    .await;

    for victim in 0..3 {
        kill(&cluster, victim).await;
        let survivor = &clients[(victim + 1) % 3];
        until("a write", async || {
            ask(survivor, "PUT", &format!("/v1/kv/b/1{victim}"), "new")
                .await
                .status
                == 200
        })
        .await;
        saved_moment(survivor).await;
        cluster.start_again(victim);
        cluster.ready(victim).await;
    }

    cluster.bucket("has-a-leader", json!({})).await;
    restored(
        &clients[0],
        json!({ "at": "now", "buckets": ["b"], "as": "copy" }),
    )
    .await;
    assert_eq!(
        values(&clients[0], "copy").await,
        values(&clients[0], "b").await
    );
    assert_eq!(
        mock.state().await["completed"].as_array().unwrap().len(),
        1,
        "one base"
    );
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
