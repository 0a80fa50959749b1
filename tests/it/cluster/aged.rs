//! Background work follows what changed, not what is stored. `tests/run --bench aged` measures that
//! at scale.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, kill};
use crate::support::console::Browser;
use crate::support::copies::{
    cluster, convergence, equal, is_ready, neighbours, put, restart, stop, total, write,
};
use crate::support::metrics::{metric, metric_sum};
use crate::support::timing::{TIMEOUT, eventually_within, until};
use crate::support::{Node, call, damage, eventually, members};
use ringfort::base::time::WallTime;

const SCRUBBED: &str = "ringfort_survey_bytes_total";
const SEARCHED: &str = "ringfort_repair_searched_bytes_total";
const LARGE_BYTES: usize = 500_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_kill_nor_writes_cause_a_scan_and_the_daily_scrub_confirms_the_trees() {
    let mut cluster = cluster().await;
    write(&cluster, &[0], 0..200, 200).await;
    equal(&cluster).await;

    kill(&cluster, 1).await;
    restart(&mut cluster, &[1]).await;
    write(&cluster, &[1], 200..300, 200).await;
    equal(&cluster).await;
    assert_eq!(metric(&cluster.client(1), SCRUBBED).await, 0);
    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 900);

    let scrub = async || Some(convergence(&cluster, 1).await?["scrub"].take());
    let first = scrub().await.unwrap();
    cluster.cut("clock=86500");
    let second = eventually("a pass", async || {
        scrub()
            .await
            .filter(|it| it["last_pass"] != first["last_pass"])
    })
    .await;
    assert!(first["last_pass"].is_string(), "{first} {second}");
    assert!(second["last_mismatch"].is_null(), "{first} {second}");
    assert!(metric(&cluster.client(1), SCRUBBED).await > 300 * 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_reads_only_the_differing_bucket_and_goes_on_over_many_pages() {
    let mut cluster = cluster().await;
    cluster.bucket("small", json!({})).await;
    let mut keys = neighbours(1);
    for key in keys.by_ref().take(45) {
        put(&cluster, &format!("t/{key}"), LARGE_BYTES).await;
    }
    equal(&cluster).await;

    let missed = [
        format!("small/{}", neighbours(2).next().unwrap()),
        format!("t/{}", keys.next().unwrap()),
    ];
    for (path, searched) in missed
        .iter()
        .zip([1..LARGE_BYTES, 90 * LARGE_BYTES..usize::MAX])
    {
        stop(&cluster, 2).await;
        put(&cluster, path, 1).await;
        until("a hint", async || {
            metric(&cluster.client(0), "ringfort_hints_bytes").await > 0
        })
        .await;
        stop(&cluster, 0).await;
        stop(&cluster, 1).await;
        std::fs::remove_dir_all(cluster.data(0).join("index/hints")).unwrap();

        restart(&mut cluster, &[0, 1, 2]).await;
        equal(&cluster).await;
        let bytes = total(&cluster, SEARCHED).await;
        assert!(
            searched.contains(&usize::try_from(bytes).unwrap()),
            "{path}: {bytes}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hints_outlast_a_restart_of_their_holder() {
    let mut cluster = cluster().await;
    stop(&cluster, 2).await;
    write(&cluster, &[0], 100..400, 10).await;
    let hints =
        async |cluster: &Cluster| metric(&cluster.client(0), "ringfort_hints_bytes").await / 11;
    until("the hints", async || hints(&cluster).await >= 300).await;

    stop(&cluster, 0).await;
    restart(&mut cluster, &[0]).await;
    assert!(hints(&cluster).await >= 300);

    restart(&mut cluster, &[2]).await;
    until("the delivery", async || {
        cluster
            .data(0)
            .join("index/hints")
            .read_dir()
            .unwrap()
            .count()
            == 0
    })
    .await;
    equal(&cluster).await;
    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 900);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_a_node_gives_up_share_their_syncs() {
    let cluster = cluster().await;
    let ops: Vec<_> = neighbours(1)
        .take(900)
        .map(|key| json!({ "op": "put", "bucket": "t", "key": key, "value": 1 }))
        .collect();
    let batch = json!({ "ops": ops }).to_string();
    assert_eq!(
        call(&cluster.client(0), "POST", "/v1/batch", &[], batch)
            .await
            .status,
        200
    );
    until("three copies", async || {
        total(&cluster, "ringfort_stored_keys").await == 2700
    })
    .await;

    let before = total(&cluster, "ringfort_journal_syncs_total").await;
    let fewer = json!({ "kind": "siblings", "n": 2, "r": 2, "w": 2 }).to_string();
    assert_eq!(
        call(&cluster.client(0), "PUT", "/v1/buckets/t", &[], fewer)
            .await
            .status,
        200
    );
    until("two copies", async || {
        total(&cluster, "ringfort_stored_keys").await == 1800
    })
    .await;

    let syncs = total(&cluster, "ringfort_journal_syncs_total").await - before;
    assert!(syncs < 200, "{syncs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_after_a_few_writes_flushes_nothing() {
    let cluster = cluster().await;
    let list_of_tables =
        || std::fs::read(cluster.data(0).join("index/db/keyspaces/1/current")).unwrap();
    let mut lists = Vec::new();
    for key in 0..3 {
        put(&cluster, &format!("t/{key}"), 1).await;
        // The pause is the input: the index counts as idle after 5 s.
        tokio::time::sleep(Duration::from_secs(7)).await;
        lists.push(list_of_tables());
    }
    // The first pause after a start does flush.
    lists.dedup();
    assert!(lists.len() < 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joined_node_trusts_the_time_of_the_others() {
    let cluster = cluster().await;
    eventually("a trusted time", async || {
        let clock = ringfort::store::clock::read(&cluster.data(2).join("journal")).unwrap()?;
        clock
            .trusted_ms()
            .filter(|ms| ms.abs_diff(WallTime::now().as_millis()) < 600_000)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_moved_partitions_are_dropped_after_a_fourth_node_has_joined() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = members::cluster(dir.path(), 3).await;
    members::owned_by(&nodes[0], &[1, 2, 3]).await;
    assert_eq!(
        call(&nodes[0].owner(), "PUT", "/v1/buckets/t", &[], "{}")
            .await
            .status,
        201
    );
    let ops: Vec<_> = (0..1000)
        .map(|n| json!({ "op": "put", "bucket": "t", "key": n.to_string(), "value": 1 }))
        .collect();
    assert_eq!(
        call(
            &nodes[0].owner(),
            "POST",
            "/v1/batch",
            &[],
            json!({ "ops": ops }).to_string()
        )
        .await
        .status,
        200
    );

    let invitation = members::invite(&nodes[0]).await;
    nodes.push(members::start(dir.path(), "n4", Some(&invitation)).await);
    let clients: Vec<_> = nodes.iter().map(Node::owner).collect();
    until("the new node has its share", async || {
        metric(&clients[3], "ringfort_stored_keys").await > 650
    })
    .await;
    until("three copies are left", async || {
        metric_sum(&clients, "ringfort_stored_keys").await == 3000
    })
    .await;

    let browser = Browser::signed_in(&nodes[0], "admin", &["admin"]).await;
    let cell = format!(
        r#"data-label="Keys" class="num">{}<"#,
        ringfort::base::units::count(1000)
    );
    eventually("the cluster's count in the console", async || {
        browser.page("/data").await.find(&cell)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_hints_nor_unowned_keys_on_a_restored_disk_bring_a_purged_value_back() {
    const KEYS: u64 = 900;
    const BALLAST_BUCKETS: u64 = 8;
    const BALLAST_KEYS: u64 = BALLAST_BUCKETS * KEYS;

    let mut cluster = Cluster::start(4).await;
    let copies = |n: u8| json!({ "kind": "lww", "n": n, "r": 2, "w": n - 1 });
    cluster.bucket("b", copies(4)).await;
    let batch = async |cluster: &Cluster, op: Value| {
        let keyed = |key: u64| {
            let mut op = op.clone();
            op["key"] = key.to_string().into();
            op
        };
        let ops: Vec<_> = (0..KEYS).map(keyed).collect();
        let body = json!({ "ops": ops }).to_string();
        eventually("a batch", async || {
            let response = call(&cluster.client(0), "POST", "/v1/batch", &[], body.clone())
                .await
                .json();
            response["results"]
                .as_array()?
                .iter()
                .all(|result| result["error"].is_null())
                .then_some(())
        })
        .await;
    };
    let until_stored = async |cluster: &Cluster, keys| {
        let is_reached =
            async || (total(cluster, "ringfort_stored_keys").await == keys).then_some(());
        eventually_within(3 * TIMEOUT, &format!("{keys} stored keys"), is_reached).await;
    };

    // The restored node must still be dropping its old keys when it retries the hints.
    let ballast = || (0..BALLAST_BUCKETS).map(|number| format!("ballast-{number}"));
    for name in ballast() {
        cluster.bucket(&name, copies(4)).await;
        batch(&cluster, json!({ "op": "put", "bucket": name, "value": 1 })).await;
    }
    until_stored(&cluster, 4 * BALLAST_KEYS).await;

    stop(&cluster, 2).await;
    batch(&cluster, json!({ "op": "put", "bucket": "b", "value": 1 })).await;
    until("hints", async || {
        metric(&cluster.client(0), "ringfort_hints_bytes").await > 8000
    })
    .await;
    stop(&cluster, 0).await;
    let snapshot = cluster.dir.path().join("snapshot");
    damage::copy(&cluster.data(0), &snapshot);
    restart(&mut cluster, &[0, 2]).await;
    until_stored(&cluster, 4 * (KEYS + BALLAST_KEYS)).await;

    // With three copies, a refill of the first node skips a quarter of the partitions.
    let fewer = copies(3).to_string();
    for name in ballast().chain(["b".to_owned()]) {
        let path = format!("/v1/buckets/{name}");
        let change = async || {
            (call(&cluster.client(0), "PUT", &path, &[], fewer.clone())
                .await
                .status
                == 200)
                .then_some(())
        };
        eventually("fewer copies", change).await;
    }
    until_stored(&cluster, 3 * (KEYS + BALLAST_KEYS)).await;
    batch(&cluster, json!({ "op": "delete", "bucket": "b" })).await;
    until_stored(&cluster, 3 * BALLAST_KEYS).await;

    stop(&cluster, 0).await;
    damage::damage("put back from a copy", &cluster.data(0), &snapshot);
    cluster.start_again(0);
    eventually_within(3 * TIMEOUT, "the refill", async || {
        is_ready(&cluster, 0).await.then_some(())
    })
    .await;

    // The node owns its old keys again as soon as it serves.
    let more = copies(4).to_string();
    until("more copies", async || {
        call(
            &cluster.client(0),
            "PUT",
            "/v1/buckets/b",
            &[],
            more.clone(),
        )
        .await
        .status
            == 200
    })
    .await;
    until("no hints", async || {
        metric(&cluster.client(0), "ringfort_hints_bytes").await == 0
    })
    .await;
    until_stored(&cluster, 3 * BALLAST_KEYS).await;
    assert_no_key_is_served(&cluster, KEYS).await;
}

async fn assert_no_key_is_served(cluster: &Cluster, keys: u64) {
    for key in 0..keys {
        assert_ne!(
            call(
                &cluster.client(1),
                "GET",
                &format!("/v1/kv/b/{key}"),
                &[],
                ""
            )
            .await
            .status,
            200,
            "{key}"
        );
    }
}

/// These reports take minutes. `tests/run --long converge` runs their tests.
mod long {
    use super::*;
    use crate::support::disk::{SmallDisk, has_alarm};
    use crate::support::queues::until_alarm;

    const TIMEOUT: Duration = Duration::from_secs(600);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn peers_that_cannot_be_compared_are_reported() {
        let cluster = cluster().await;
        for (lanes, count) in [("bulk", 2), ("", 0)] {
            cluster.cut(lanes);
            eventually_within(TIMEOUT, "the report", async || {
                let report = convergence(&cluster, 0).await?;
                let uncompared = report["nodes"]
                    .as_array()?
                    .iter()
                    .filter(|node| node["uncompared_s"].is_u64());
                (uncompared.count() == count).then_some(())
            })
            .await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_that_cannot_be_repaired_raises_an_alarm_until_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 200);
        let nodes = members::cluster(dir.path(), 2).await;
        let invitation = members::invite(&nodes[0]).await;
        let flags = [
            "--name",
            "n3",
            "--listen",
            "http://127.0.0.1:0",
            "--peer-listen",
            "127.0.0.1:0",
            "--join",
            &invitation,
        ];
        let full = Node::start_saying(
            &disk.data(),
            &["env", "RINGFORT_DISK_RESERVE=32MiB"],
            &flags,
        )
        .await;
        members::owned_by(&nodes[0], &[1, 2, 3]).await;
        assert_eq!(
            call(&nodes[0].owner(), "PUT", "/v1/buckets/t", &[], "{}")
                .await
                .status,
            201
        );

        disk.fill(1 << 20);
        until_alarm(&full.owner(), "disk_full", true).await;
        for key in 0..200 {
            let path = format!("/v1/kv/t/{key}");
            assert_eq!(
                call(&nodes[0].owner(), "PUT", &path, &[], "v".repeat(200_000))
                    .await
                    .status,
                200
            );
        }
        eventually_within(TIMEOUT, "the alarm", async || {
            has_alarm(&nodes[0], "copies_differ").await.then_some(())
        })
        .await;

        disk.make_room();
        until_alarm(&nodes[0].owner(), "copies_differ", false).await;
        until("the repair", async || {
            metric(&full.owner(), "ringfort_stored_keys").await == 200
        })
        .await;
    }
}
