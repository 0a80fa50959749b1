//! Damage on one or two disks: the scrub, the salvage, the doctor and the refill.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::copies::{
    cluster, equal, is_ready, neighbours, put, restart, stop, total, write,
};
use crate::support::metrics::metric;
use crate::support::queues::until_alarm;
use crate::support::register::{self, Gate};
use crate::support::timing::{TIMEOUT, eventually_within, poll_fast, until};
use crate::support::{self, Ask, call, damage, eventually, files, sinks};

const DAMAGED_KEY: usize = 123;

fn accept_loss(cluster: &Cluster, node: usize) {
    let output = damage::doctor(&cluster.data(node), &["--accept-loss"], "accept loss\n");
    assert!(output.status.success(), "{}", damage::text(&output));
}

/// Fills the tables of the first node, and flips a bit in one after a read has cached its blocks.
async fn damage_a_table(cluster: &mut Cluster) {
    write(cluster, &[0], 0..300, 2000).await;
    damage::outgrow_the_first_segment(&cluster.client(0)).await;
    stop(cluster, 0).await;
    restart(cluster, &[0]).await;
    until("a list", async || {
        call(&cluster.client(0), "GET", "/v1/kv/t?limit=500", &[], "")
            .await
            .status
            == 200
    })
    .await;

    flip_a_bit(cluster, 0, DAMAGED_KEY);
}

/// In the value of this key of `write`.
fn flip_a_bit(cluster: &Cluster, node: usize, key: usize) {
    let value = format!("{key}.").repeat(8);
    let find = |table: PathBuf| {
        let at = std::fs::read(&table)
            .unwrap()
            .windows(value.len())
            .position(|window| window == value.as_bytes())?;
        Some((table, at))
    };
    let (table, at) = damage::tables(&cluster.data(node))
        .into_iter()
        .find_map(find)
        .unwrap();
    flip_at(&table, at);
}

fn flip_at(path: &Path, at: usize) {
    let byte = std::fs::read(path).unwrap()[at];
    std::fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(&[byte ^ 1], at as u64)
        .unwrap();
}

async fn until_salvaged(cluster: &Cluster, node: usize) {
    let client = cluster.client(node);
    until("a salvage", async || {
        metric(&client, "ringfort_salvaged_tables_total").await > 0
    })
    .await;
}

/// Waits until a node has lost no key, and all copies are equal.
async fn until_refilled(cluster: &Cluster, node: usize) {
    let client = cluster.client(node);
    until("a refill", async || {
        metric(&client, "ringfort_unreadable_partitions").await == 0
    })
    .await;
    equal(cluster).await;
    until_alarm(&client, "scrub_failed", false).await;
}

async fn worker_pid(cluster: &Cluster, node: usize) -> Value {
    call(&cluster.client(node), "GET", "/v1/status", &[], "")
        .await
        .json()["worker_pid"]
        .take()
}

async fn damaged_lone_node() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    cluster.bucket("t", json!({})).await;
    damage_a_table(&mut cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_finds_damage_behind_the_cache_and_the_doctor_removes_it() {
    let cluster = damaged_lone_node().await;
    cluster.cut("clock=86500");
    until_alarm(&cluster.client(0), "scrub_failed", true).await;
    until_advised(&cluster, 0, "--bucket NAME --replace").await;

    let status_of = async |key| {
        call(
            &cluster.client(0),
            "GET",
            &format!("/v1/kv/t/k{key}"),
            &[],
            "",
        )
        .await
        .status
    };
    let mut refused = Vec::new();
    for key in 0..300 {
        refused.extend((status_of(key).await != 200).then_some(key));
    }
    assert!(
        refused.contains(&DAMAGED_KEY),
        "only the keys of one block: {refused:?}"
    );
    assert!(
        refused.len() <= 3,
        "only the keys of one block: {refused:?}"
    );

    let index = json!({ "field": "/n", "type": "number" }).to_string();
    assert!(
        call(
            &cluster.client(0),
            "PUT",
            "/v1/buckets/t/indexes/n",
            &[],
            index
        )
        .await
        .status
            < 300
    );
    let query = call(
        &cluster.client(0),
        "GET",
        "/v1/kv/t?index=n&equals=1",
        &[],
        "",
    )
    .await;
    assert_eq!(query.problem(), (500, "corrupt".into()));

    stop(&cluster, 0).await;
    accept_loss(&cluster, 0);
    let examined = damage::doctor(&cluster.data(0), &[], "");
    assert!(examined.status.success(), "{}", damage::text(&examined));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_salvage_includes_a_damaged_table_of_other_partitions() {
    let mut cluster = Cluster::start(1).await;
    cluster.bucket("t", json!({})).await;
    let client = cluster.client(0);
    let mut keys = Vec::new();
    for key in ["t/a", "t/b"] {
        keys.push((
            call(&client, "GET", &format!("/v1/where/{key}"), &[], "")
                .await
                .json()["partition"]
                .as_u64(),
            key,
        ));
    }
    keys.sort();

    // Each stop writes a table, which begins at the partition of its key.
    for (_, key) in &keys {
        put(&cluster, key, 1).await;
        stop(&cluster, 0).await;
        restart(&mut cluster, &[0]).await;
    }
    damage::tables(&cluster.data(0))
        .iter()
        .for_each(|table| damage::cut(table, 10));

    let path = format!("/v1/kv/{}", keys[0].1);
    assert_eq!(
        call(&client, "GET", &path, &[], "").await.problem(),
        (500, "corrupt".into())
    );
    until("the value from the journal", async || {
        call(&client, "GET", &path, &[], "").await.status == 200
    })
    .await;
    until("both tables", async || {
        metric(&client, "ringfort_salvaged_tables_total").await == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_replace_their_damaged_tables_without_a_restart() {
    let mut cluster = cluster().await;
    damage_a_table(&mut cluster).await;
    stop(&cluster, 1).await;
    restart(&mut cluster, &[1]).await;
    flip_a_bit(&cluster, 1, 234);
    let workers = [worker_pid(&cluster, 0).await, worker_pid(&cluster, 1).await];

    cluster.cut("clock=86500");
    for node in [0, 1] {
        until_salvaged(&cluster, node).await;
    }
    for node in [0, 1] {
        until_refilled(&cluster, node).await;
    }

    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 900);
    assert_eq!(
        [worker_pid(&cluster, 0).await, worker_pid(&cluster, 1).await],
        workers
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_gaps_in_one_partition_refill_each_other_and_their_sink_goes_on() {
    const KEYS: usize = 1500;
    let mut cluster = cluster().await;
    cluster
        .bucket("orders", json!({ "partition_by": "prefix" }))
        .await;
    let client = cluster.client(0);
    sinks::create(&client, "archive", "pull", json!({})).await;

    let value = |key: usize| format!("{key}.").repeat(8);
    let rows: String = (0..KEYS)
        .map(|key| {
            format!(
                "{}\n",
                json!({ "key": format!("device/{key:04}"), "value": value(key) })
            )
        })
        .collect();
    assert_eq!(
        call(
            &client,
            "POST",
            "/v1/buckets/orders/import?format=ndjson",
            &[],
            rows
        )
        .await
        .status,
        200
    );
    damage::outgrow_the_first_segment(&client).await;
    equal(&cluster).await;

    // Each node loses other keys, and their entries in the change log.
    for (node, key) in [200, 700, 1200].into_iter().enumerate() {
        stop(&cluster, node).await;
        for table in damage::tables(&cluster.data(node)) {
            let bytes = std::fs::read(&table).unwrap();
            let wanted = value(key).into_bytes();
            let hits = bytes
                .windows(wanted.len())
                .enumerate()
                .filter(|(_, window)| *window == wanted);
            hits.for_each(|(at, _)| flip_at(&table, at));
        }
    }
    restart(&mut cluster, &[0, 1, 2]).await;
    for node in 0..3 {
        until_salvaged(&cluster, node).await;
    }
    for node in 0..3 {
        until_refilled(&cluster, node).await;
    }

    let client = cluster.client(0);
    let mut delivered = BTreeSet::new();
    while delivered.len() < KEYS {
        let batch = sinks::next(&client, "archive", "").await;
        delivered.extend(
            batch["events"]
                .as_array()
                .unwrap()
                .iter()
                .map(|event| event["subject"].to_string()),
        );
        sinks::post(&client, "archive/done", json!({ "batch": batch["batch"] })).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_replaces_a_damaged_chunk_by_itself_and_frees_deleted_ones() {
    let mut cluster = cluster().await;
    let client = cluster.client(0);
    let chunk_bytes = async || metric(&client, "ringfort_file_chunk_bytes").await;
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let image = files::noise(files::MIB / 2);
    files::put(&client, files::FILE, &image).await;
    until("the chunks in their file", async || {
        chunk_bytes().await >= 1 << 19
    })
    .await;
    let later = "/v1/files/firmware/later.img";
    files::put(&client, later, &files::noise(3 * files::MIB)).await;
    until("the later chunks", async || chunk_bytes().await >= 7 << 19).await;
    stop(&cluster, 0).await;
    restart(&mut cluster, &[0]).await;

    // The journal no longer has the chunks of the first file.
    let chunks = cluster
        .data(0)
        .join("index/chunks")
        .read_dir()
        .unwrap()
        .map(|file| file.unwrap().path());
    flip_at(
        &chunks
            .max_by_key(|file| file.metadata().unwrap().len())
            .unwrap(),
        1000,
    );
    assert!(
        files::get(&client, files::FILE).await.body == image,
        "the other owners have it"
    );
    cluster.cut("clock=86500");
    until_alarm(&client, "scrub_failed", true).await;
    until_refilled(&cluster, 0).await;

    for file in [files::FILE, later] {
        assert_eq!(call(&client, "DELETE", file, &[], "").await.status, 204);
    }
    until("the space", async || chunk_bytes().await < 256 << 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_member_serves_its_other_keys_while_a_peer_is_down() {
    let mut cluster = cluster().await;
    damage_a_table(&mut cluster).await;
    stop(&cluster, 0).await;
    stop(&cluster, 2).await;
    restart(&mut cluster, &[0]).await;

    // The failed read starts the salvage before the daily scrub.
    let path = format!("/v1/kv/t/k{DAMAGED_KEY}");
    assert_ne!(
        call(&cluster.client(1), "GET", &path, &[], "").await.status,
        200
    );
    until_salvaged(&cluster, 0).await;
    put(&cluster, "t/new", 1).await;
    for key in ["k7", "k290", "new"] {
        assert_eq!(
            call(
                &cluster.client(1),
                "GET",
                &format!("/v1/kv/t/{key}"),
                &[],
                ""
            )
            .await
            .status,
            200,
            "{key}"
        );
    }

    restart(&mut cluster, &[2]).await;
    assert_eq!(
        call(
            &cluster.client(0),
            "PUT",
            &path,
            &[],
            "another owner takes it"
        )
        .await
        .status,
        200
    );
    until_refilled(&cluster, 0).await;
    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 903);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_write_that_meets_damage_goes_to_another_owner() {
    let mut cluster = cluster().await;
    damage_a_table(&mut cluster).await;
    stop(&cluster, 0).await;
    restart(&mut cluster, &[0]).await;

    let client = cluster.client(0);
    assert_eq!(
        call(
            &client,
            "PUT",
            &format!("/v1/kv/t/k{DAMAGED_KEY}"),
            &[],
            "new"
        )
        .await
        .status,
        200
    );

    let spare = async || {
        call(&client, "GET", "/v1/status", &[], "").await.json()["survives"]["machines"] == 1
    };
    until("no spare machine during the refill", async || {
        !spare().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_newest_table_brings_no_older_value_back() {
    let mut cluster = cluster().await;
    write(&cluster, &[0], 0..100, 2000).await;
    stop(&cluster, 0).await;
    let older = damage::tables(&cluster.data(0));
    restart(&mut cluster, &[0]).await;

    put(&cluster, "t/k1", 1).await;
    assert!(
        call(&cluster.client(0), "DELETE", "/v1/kv/t/k2", &[], "")
            .await
            .status
            < 300
    );
    damage::outgrow_the_first_segment(&cluster.client(0)).await;
    stop(&cluster, 0).await;
    for table in damage::tables(&cluster.data(0))
        .iter()
        .filter(|table| !older.contains(table))
    {
        std::fs::remove_file(table).unwrap();
    }

    restart(&mut cluster, &[0]).await;
    until_alarm(&cluster.client(0), "scrub_failed", true).await;
    until_refilled(&cluster, 0).await;
    let local = async |key| {
        call(
            &cluster.client(0),
            "GET",
            &format!("/v1/kv/t/{key}?consistency=local"),
            &[],
            "",
        )
        .await
    };
    assert_eq!(
        (local("k1").await.text(), local("k2").await.status),
        ("v", 404)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_recovers_what_the_doctor_has_dropped_before_it_serves() {
    let mut cluster = cluster().await;
    damage_a_table(&mut cluster).await;
    stop(&cluster, 0).await;
    stop(&cluster, 1).await;
    accept_loss(&cluster, 0);

    // The stopped node may have the only other copy of a dropped key.
    cluster.start_again(0);
    until_alarm(&cluster.client(2), "recovering", true).await;
    assert!(!is_ready(&cluster, 0).await);

    restart(&mut cluster, &[1]).await;
    cluster.ready(0).await;
    until("all keys", async || {
        metric(&cluster.client(0), "ringfort_stored_keys").await == 300
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_that_have_accepted_a_loss_do_not_wait_for_each_other() {
    let mut cluster = cluster().await;
    write(&cluster, &[0], 0..300, 2000).await;
    equal(&cluster).await;
    for node in [0, 1] {
        stop(&cluster, node).await;
        flip_a_bit(&cluster, node, DAMAGED_KEY);
        accept_loss(&cluster, node);
    }

    restart(&mut cluster, &[0, 1]).await;
    until("all keys", async || {
        total(&cluster, "ringfort_stored_keys").await == 900
    })
    .await;
    assert!(
        !cluster.data(0).join("journal/loss-accepted").exists(),
        "a later loss needs a new decision"
    );
}

/// Stops all nodes. Returns the path of an acked key that the third node lacks, in a partition that
/// has had a purge.
async fn stop_with_a_key_on_two_nodes(cluster: &Cluster) -> String {
    let key = format!("t/{}", neighbours(1).next().unwrap());
    let path = format!("/v1/kv/{key}");
    put(cluster, &key, 1).await;
    assert!(
        call(&cluster.client(0), "DELETE", &path, &[], "")
            .await
            .status
            < 300
    );
    let is_purged =
        async || (total(cluster, "ringfort_purged_graves_total").await >= 3).then_some(());
    eventually_within(3 * TIMEOUT, "a purge", is_purged).await;

    stop(cluster, 2).await;
    put(cluster, &key, 2).await;
    stop(cluster, 0).await;
    stop(cluster, 1).await;
    path
}

/// Waits until a node's own alarm contains this text.
async fn until_advised(cluster: &Cluster, node: usize, advice: &str) {
    eventually(advice, async || {
        let status = cluster
            .client(node)
            .ask(Method::GET, "/v1/status")
            .await
            .ok()?;
        let is_own = |alarm: &&Value| alarm["node"] == node + 1;
        status["alarms"]
            .as_array()?
            .iter()
            .filter(is_own)
            .find_map(|alarm| alarm["text"].as_str()?.find(advice))
    })
    .await;
}

async fn read(cluster: &Cluster, path: &str) -> String {
    let get = async || {
        Some(call(&cluster.client(2), "GET", path, &[], "").await).filter(|it| it.status < 500)
    };
    eventually("a read", get).await.text().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refill_keeps_its_copy_while_a_source_is_down_and_ends_when_that_is_given_up() {
    let mut cluster = cluster().await;
    register::create(&cluster.client(0)).await;
    let held = Gate::begin(&cluster.client(0), "first", 3600)
        .await
        .hold("a")
        .await;
    let path = stop_with_a_key_on_two_nodes(&cluster).await;

    damage::damage("the marks gone", &cluster.data(0), cluster.dir.path());
    cluster.start_again(0);
    restart(&mut cluster, &[2]).await;
    until_alarm(&cluster.client(2), "recovering", true).await;
    // The pause is the input: the refill has only one of its two sources.
    tokio::time::sleep(Duration::from_secs(8)).await;

    let remove = |flags: &[&str]| {
        let mut remove = support::command(cluster.dir.path(), &["remove", "n2", "--gone-for-good"]);
        remove.args(flags).env("RINGFORT_DATA", cluster.data(2));
        support::ended(remove)
    };
    until_alarm(&cluster.client(0), "of 256 parts are back", true).await;
    eventually("a refusal", async || {
        remove(&[]).err.find("(would_lose_data,")
    })
    .await;
    until("the removal", async || remove(&["--accept-loss"]).code == 0).await;
    cluster.ready(0).await;
    assert_eq!(read(&cluster, &path).await, "vv");

    let save = async || Some(held.send(&cluster.client(2), "1").await).filter(|it| it.status < 500);
    register::is_refused(&eventually("a response", save).await, 409, "fenced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refill_holds_every_key_while_it_replaces_outdated_ones() {
    let mut cluster = cluster().await;
    let keys: Vec<_> = neighbours(1)
        .take(40)
        .map(|key| format!("t/{key}"))
        .collect();
    for key in &keys {
        put(&cluster, key, 1).await;
    }
    equal(&cluster).await;

    // The new values take several pages.
    stop(&cluster, 1).await;
    for key in &keys {
        put(&cluster, key, 200_000).await;
    }
    damage::damage("the marks gone", &cluster.data(1), cluster.dir.path());

    // The refill waits for its second source, so the count is watched from before its start.
    stop(&cluster, 2).await;
    cluster.start_again(1);
    until_alarm(&cluster.client(0), "recovering", true).await;
    let client = cluster.client(1);
    until("a count", async || {
        metric(&client, "ringfort_stored_keys").await == 40
    })
    .await;

    cluster.start_again(2);
    poll_fast("the refill", async || {
        assert_eq!(
            metric(&client, "ringfort_stored_keys").await,
            40,
            "a source could be lost now"
        );
        is_ready(&cluster, 1).await.then_some(())
    })
    .await;
    equal(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_recovering_members_ask_for_a_decision_and_then_merge_what_both_have_left() {
    let mut cluster = cluster().await;
    let path = stop_with_a_key_on_two_nodes(&cluster).await;
    damage::damage("the index gone", &cluster.data(0), cluster.dir.path());
    damage::damage("the marks gone", &cluster.data(1), cluster.dir.path());

    cluster.start_again(0);
    cluster.start_again(1);
    restart(&mut cluster, &[2]).await;
    until_advised(&cluster, 0, "doctor --accept-loss").await;
    assert!(!is_ready(&cluster, 0).await);

    stop(&cluster, 0).await;
    accept_loss(&cluster, 0);
    restart(&mut cluster, &[0]).await;
    cluster.ready(1).await;
    assert_eq!(read(&cluster, &path).await, "vv");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_voters_that_have_lost_their_journals_stay_members_after_the_control_group_is_recovered()
 {
    let mut cluster = cluster().await;
    write(&cluster, &[0], 0..100, 10).await;
    equal(&cluster).await;
    for node in [0, 1] {
        stop(&cluster, node).await;
        damage::damage("the journal gone", &cluster.data(node), cluster.dir.path());
    }
    for node in [0, 1] {
        cluster.start_again(node);
        until_advised(&cluster, node, "to elect a leader").await;
    }

    stop(&cluster, 2).await;
    let data = cluster.data(2);
    let args = [
        "recover",
        "control",
        "--accept-loss",
        "--json",
        "--data",
        data.to_str().unwrap(),
    ];
    assert_eq!(
        support::ringfort_in(cluster.dir.path(), &args).json()["lost"],
        json!([])
    );
    cluster.start_again(2);

    until_advised(&cluster, 0, "doctor --accept-loss").await;
    stop(&cluster, 0).await;
    accept_loss(&cluster, 0);
    restart(&mut cluster, &[0]).await;
    equal(&cluster).await;
    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 300);

    let audit = call(&cluster.client(1), "GET", "/v1/audit", &[], "")
        .await
        .json()
        .to_string();
    assert!(audit.contains("recovers from incomplete copies"), "{audit}");
}

/// The grace for a renamed file takes half a minute. `tests/run --long converge` runs its test.
mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_whose_journal_is_deleted_while_it_runs_restarts_and_recovers() {
        let cluster = cluster().await;
        write(&cluster, &[0], 0..100, 10).await;
        std::fs::remove_file(cluster.data(0).join("journal/superblock")).unwrap();

        let audit = async || {
            call(&cluster.client(1), "GET", "/v1/audit", &[], "")
                .await
                .text()
                .find("recover its missing")
        };
        eventually_within(2 * TIMEOUT, "a restart", audit).await;
        until("a new journal", async || {
            cluster.data(0).join("journal.lost-1").exists()
        })
        .await;
        cluster.ready(0).await;
        equal(&cluster).await;
        assert_eq!(total(&cluster, "ringfort_stored_keys").await, 300);
    }
}
