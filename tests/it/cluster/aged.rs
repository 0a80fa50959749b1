//! Background work follows what changed, not what is stored. `tests/run --bench aged` measures that at scale.

use std::time::Duration;

use ringfort::base::id::{BucketId, PartitionId};
use ringfort::proto::cluster::ring::partition_of;
use serde_json::json;

use crate::support::cluster::{Cluster, kill};
use crate::support::copies::{cluster, convergence, equal, stop, write};
use crate::support::metrics::{metric, metric_sum};
use crate::support::timing::until;
use crate::support::{Node, call, eventually, members};

const SCRUBBED: &str = "ringfort_survey_bytes_total";
const SEARCHED: &str = "ringfort_repair_searched_bytes_total";
const LARGE_BYTES: usize = 500_000;

/// Keys of one partition, in order.
fn neighbours(bucket: u32) -> impl Iterator<Item = String> {
    let keys = (0..u32::MAX).map(|number| format!("{number:08}"));
    keys.filter(move |key| partition_of(BucketId(bucket), key.as_bytes()) == PartitionId(7))
}

async fn put(cluster: &Cluster, path: &str, bytes: usize) {
    let path = format!("/v1/kv/{path}");
    until("a write", async || call(&cluster.client(0), "PUT", &path, &[], "v".repeat(bytes)).await.status == 200).await;
}

async fn total(cluster: &Cluster, name: &str) -> u64 {
    metric_sum(&[0, 1, 2].map(|node| cluster.client(node)), name).await
}

async fn restart(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.start_again(*node));
    for node in nodes {
        cluster.ready(*node).await;
    }
}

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
    let second = eventually("a pass", async || scrub().await.filter(|it| it["last_pass"] != first["last_pass"])).await;
    assert!(first["last_pass"].is_string() && second["last_mismatch"].is_null(), "{first} {second}");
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

    let missed = [format!("small/{}", neighbours(2).next().unwrap()), format!("t/{}", keys.next().unwrap())];
    for (path, searched) in missed.iter().zip([1..LARGE_BYTES, 90 * LARGE_BYTES..usize::MAX]) {
        stop(&cluster, 2).await;
        put(&cluster, path, 1).await;
        until("a hint", async || metric(&cluster.client(0), "ringfort_hints_bytes").await > 0).await;
        stop(&cluster, 0).await;
        stop(&cluster, 1).await;
        std::fs::remove_dir_all(cluster.data(0).join("index/hints")).unwrap();

        restart(&mut cluster, &[0, 1, 2]).await;
        equal(&cluster).await;
        let bytes = total(&cluster, SEARCHED).await;
        assert!(searched.contains(&usize::try_from(bytes).unwrap()), "{path}: {bytes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hints_outlast_a_restart_of_their_holder() {
    let mut cluster = cluster().await;
    stop(&cluster, 2).await;
    write(&cluster, &[0], 100..400, 10).await;
    let hints = async |cluster: &Cluster| metric(&cluster.client(0), "ringfort_hints_bytes").await / 11;
    until("the hints", async || hints(&cluster).await >= 300).await;

    stop(&cluster, 0).await;
    restart(&mut cluster, &[0]).await;
    assert!(hints(&cluster).await >= 300);

    restart(&mut cluster, &[2]).await;
    until("the delivery", async || cluster.data(0).join("index/hints").read_dir().unwrap().count() == 0).await;
    equal(&cluster).await;
    assert_eq!(total(&cluster, "ringfort_stored_keys").await, 900);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_a_node_gives_up_share_their_syncs() {
    let cluster = cluster().await;
    let ops: Vec<_> =
        neighbours(1).take(900).map(|key| json!({ "op": "put", "bucket": "t", "key": key, "value": 1 })).collect();
    let batch = json!({ "ops": ops }).to_string();
    assert_eq!(call(&cluster.client(0), "POST", "/v1/batch", &[], batch).await.status, 200);
    until("three copies", async || total(&cluster, "ringfort_stored_keys").await == 2700).await;

    let before = total(&cluster, "ringfort_journal_syncs_total").await;
    let fewer = json!({ "kind": "siblings", "n": 2, "r": 2, "w": 2 }).to_string();
    assert_eq!(call(&cluster.client(0), "PUT", "/v1/buckets/t", &[], fewer).await.status, 200);
    until("two copies", async || total(&cluster, "ringfort_stored_keys").await == 1800).await;

    let syncs = total(&cluster, "ringfort_journal_syncs_total").await - before;
    assert!(syncs < 200, "{syncs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_after_a_few_writes_flushes_nothing_and_a_joined_node_trusts_the_time() {
    let cluster = cluster().await;
    let list_of_tables = || std::fs::read(cluster.data(0).join("index/db/keyspaces/1/current")).unwrap();
    let mut lists = Vec::new();
    for key in 0..3 {
        put(&cluster, &format!("t/{key}"), 1).await;
        tokio::time::sleep(Duration::from_secs(7)).await;
        lists.push(list_of_tables());
    }
    // The first pause after a start does flush.
    lists.dedup();
    assert!(lists.len() < 3);

    stop(&cluster, 2).await;
    let clock = ringfort::store::clock::read(&cluster.data(2).join("journal")).unwrap().unwrap();
    assert!(clock.trusted_ms().unwrap().abs_diff(ringfort::base::time::wall_ms()) < 600_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_moved_partitions_are_dropped_after_a_fourth_node_has_joined() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = members::cluster(dir.path(), 3).await;
    members::owned_by(&nodes[0], &[1, 2, 3]).await;
    assert_eq!(call(&nodes[0].owner(), "PUT", "/v1/buckets/t", &[], "{}").await.status, 201);
    let ops: Vec<_> =
        (0..1000).map(|n| json!({ "op": "put", "bucket": "t", "key": n.to_string(), "value": 1 })).collect();
    assert_eq!(call(&nodes[0].owner(), "POST", "/v1/batch", &[], json!({ "ops": ops }).to_string()).await.status, 200);

    let invitation = members::invite(&nodes[0]).await;
    nodes.push(members::start(dir.path(), "n4", Some(&invitation)).await);
    let clients: Vec<_> = nodes.iter().map(Node::owner).collect();
    until("the new node has its share", async || metric(&clients[3], "ringfort_stored_keys").await > 650).await;
    until("three copies are left", async || metric_sum(&clients, "ringfort_stored_keys").await == 3000).await;
}
