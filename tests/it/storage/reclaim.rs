//! Disk space returns after data is removed, without new writes.

use std::path::Path;

use ringfort::base::time;
use ringfort::store::index::fjall::FjallIndex;
use ringfort::store::index::{Index, IndexChange};
use serde_json::json;

use crate::support::cluster::{self, Cluster};
use crate::support::disk::{RESERVE, SmallDisk, has_alarm};
use crate::support::wire::{self, Wire};
use crate::support::{Node, TIMEOUT, call, timing};

const MIB: u64 = 1024 * 1024;

/// Half a MiB that cannot be compressed.
fn value(seed: u64) -> Vec<u8> {
    (0..MIB / 16)
        .flat_map(|n| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed).to_le_bytes())
        .collect()
}

fn table_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("index/db/keyspaces/1/tables")).unwrap();
    files
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
        .sum()
}

/// Writes 12 MiB into the bucket `photos`, and waits until the tables of these nodes hold them.
async fn fill(wire: &mut Wire, nodes: &[impl AsRef<Path>]) {
    for n in 0..24 {
        assert_eq!(
            wire.ask(hyper::Method::PUT, &format!("/v1/kv/photos/{n}"), value(n))
                .await
                .unwrap()
                .0,
            200
        );
    }
    timing::until("the values are in tables", async || {
        nodes
            .iter()
            .all(|data| table_bytes(data.as_ref()) > 12 * MIB)
    })
    .await;
}

#[tokio::test]
async fn a_removed_bucket_frees_every_node_also_one_that_was_killed() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("photos", json!({ "w": 3 })).await;
    let nodes = [0, 1, 2].map(|node| cluster.data(node));
    fill(
        &mut Wire::open(&cluster.urls()[0], cluster.token()).await,
        &nodes,
    )
    .await;
    assert_eq!(
        call(&cluster.client(0), "DELETE", "/v1/buckets/photos", &[], "")
            .await
            .status,
        204
    );
    cluster::kill(&cluster, 2).await;
    cluster.start_again(2);
    timing::until("the space is free", async || {
        nodes.iter().all(|data| table_bytes(data) < MIB)
    })
    .await;
}

mod root {
    use super::*;

    /// Needs root: it mounts a file system.
    #[tokio::test]
    async fn deletes_free_a_disk_below_its_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 192);
        let data = disk.data();
        let node = Node::start_with(&data, &[], &[RESERVE]).await;
        let token = wire::prepare(&node, "photos").await;
        let mut wire = Wire::open(&node.url().await, &token).await;
        fill(&mut wire, &[&data]).await;
        disk.fill(26 * MIB);
        timing::until("the alarm is raised", async || {
            has_alarm(&node, "disk_full").await
        })
        .await;
        for n in 1..24 {
            assert_eq!(
                call(
                    &node.owner(),
                    "DELETE",
                    &format!("/v1/kv/photos/{n}"),
                    &[],
                    ""
                )
                .await
                .status,
                200
            );
        }
        timing::until("writes are taken again", async || {
            wire.put("photos", "new").await.unwrap().0 == 200
        })
        .await;
        assert!(wire.get("photos", "0").await.unwrap().1 == value(0));
    }

    /// Needs root: it mounts a file system.
    #[tokio::test]
    async fn space_returns_after_a_restart_when_the_disk_has_no_room_for_a_copy_of_the_live_data() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 512);
        let db = disk.data().join("db");
        let mut index = FjallIndex::create(&db).unwrap();
        let set = |index: &FjallIndex, n: u64, object: Option<&[u8]>| {
            index
                .apply(&[IndexChange {
                    key: &n.to_be_bytes(),
                    object,
                }])
                .unwrap();
        };
        // In no order, so that tables overlap.
        (0..300)
            .map(|n| n * 7 % 300)
            .for_each(|n| set(&index, n, Some(&value(n))));
        index.flush_all(time::mono() + TIMEOUT).unwrap();
        drop(index);
        disk.fill(48 * MIB);
        index = FjallIndex::open(&db).unwrap();
        (0..300).step_by(2).for_each(|n| set(&index, n, None));
        index.flush_all(time::mono() + TIMEOUT).unwrap();
        drop(index);
        index = FjallIndex::open(&db).unwrap();
        timing::until("the space is free", async || {
            assert!(disk.free() > 4 * MIB, "a compaction filled the disk");
            disk.free() > (48 + 70) * MIB
        })
        .await;
        for n in 0..300_u64 {
            assert!(
                index.get(&n.to_be_bytes()).unwrap() == (n % 2 == 1).then(|| value(n)),
                "key {n}"
            );
        }
    }
}
