//! Owners that do not hold the same become equal by themselves, and then nothing more is repaired:
//! after a partition was lost on one disk, after a node was away and those who knew what it missed
//! forgot it, after half of all messages was lost. And tombstones go. `tests/run --long converge` does
//! it with 100 MiB and watches for ten minutes.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use ringfort::base::id::{BucketId, PartitionId};
use ringfort::proto::kv::partition::partition_of;
use ringfort::store::index::{Index, IndexChange, directory};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, kill};
use crate::support::copies::{cluster, convergence, equal, stop, write};
use crate::support::damage::copy;
use crate::support::metrics::metric_sum;
use crate::support::timing::setting;
use crate::support::{assert_speed, call, eventually};

/// The one bucket of these tests, the first that was made.
const BUCKET: BucketId = BucketId(1);

/// How much there is, and how long it has to stay quiet.
struct Size {
    keys: usize,
    value: usize,
    quiet: Duration,
}

impl Size {
    fn wanted() -> Self {
        let mib = usize::try_from(setting("RINGFORT_CONVERGE_MIB", 0)).unwrap();
        let quiet = Duration::from_secs(setting("RINGFORT_CONVERGE_QUIET", 6));
        match mib {
            0 => Self {
                keys: 600,
                value: 200,
                quiet,
            },
            mib => Self {
                keys: mib * 100,
                value: 1024 * 1024 / 100,
                quiet,
            },
        }
    }

    /// The bar: 30 s, and 10 s for each 100 MB.
    fn bound(&self) -> Duration {
        Duration::from_secs(30)
            + Duration::from_secs(10) * u32::try_from(self.keys * self.value / 100_000_000).unwrap()
    }
}

/// What all nodes have repaired so far.
async fn repaired(cluster: &Cluster) -> u64 {
    let mut sum = 0;
    for node in 0..3 {
        let said = convergence(cluster, node).await.unwrap();
        sum += ["differing", "brought", "sent"]
            .iter()
            .map(|name| said["done"][name].as_u64().unwrap())
            .sum::<u64>();
    }
    sum
}

/// Every owner holds the same of some keys, as operators see it.
async fn held_by_all(cluster: &Cluster, keys: impl Iterator<Item = usize>) {
    for key in keys {
        let said = call(
            &cluster.client(0),
            "GET",
            &format!("/v1/where/t/k{key}"),
            &[],
            "",
        )
        .await
        .json();
        let holds: Vec<&Value> = said["owners"]
            .as_array()
            .unwrap()
            .iter()
            .map(|owner| &owner["holds"])
            .collect();
        assert_eq!(holds.len(), 3, "{said}");
        assert!(holds.iter().all(|held| *held == holds[0]), "k{key}: {said}");
        assert_eq!(holds[0]["values"], 1, "k{key}: {said}");
    }
}

/// Nothing is repaired while nothing goes wrong.
async fn quiet(cluster: &Cluster, size: &Size) {
    let before = repaired(cluster).await;
    let compared = async || {
        convergence(cluster, 0).await.unwrap()["done"]["compared"]
            .as_u64()
            .unwrap()
    };
    let began = Instant::now();
    let first = compared().await;
    while began.elapsed() < size.quiet || compared().await == first {
        tokio::time::sleep(Duration::from_secs(1).min(size.quiet)).await;
        assert_eq!(repaired(cluster).await, before, "repaired without a fault");
    }
    eprintln!(
        "  then 0 repairs in {:?}, {} roots compared by one node",
        began.elapsed(),
        compared().await - first
    );
}

/// Takes all rows of these partitions out of a stopped node's index; how many there were.
fn lose(cluster: &Cluster, node: usize, partitions: &[PartitionId]) -> usize {
    let index = directory::open(&cluster.data(node).join("index"), None)
        .unwrap()
        .index;
    let mut keys = Vec::new();
    for partition in partitions {
        let end = partition
            .0
            .checked_add(1)
            .map_or(vec![255; 2000], |next| vec![next]);
        index
            .scan(&[partition.0], &end, &mut |key, _| {
                keys.push(key.to_vec());
                ControlFlow::Continue(())
            })
            .unwrap();
    }
    let changes: Vec<_> = keys
        .iter()
        .map(|key| IndexChange { key, object: None })
        .collect();
    index.apply(&changes).unwrap();
    index
        .flush_all(Instant::now() + Duration::from_secs(30))
        .unwrap();
    keys.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_lost_on_one_disk_comes_back_from_the_others() {
    let mut cluster = cluster().await;
    let size = Size::wanted();
    write(&cluster, &[0, 1, 2], 0..size.keys, size.value).await;
    println!(
        "{} keys, {} MiB; equal after {:?}",
        size.keys,
        (size.keys * size.value) >> 20,
        equal(&cluster).await
    );
    let of = |key: &usize| partition_of(BUCKET, format!("k{key}").as_bytes());
    let lost = of(&0);
    // With much data all of it: the worst that there is.
    let partitions: Vec<_> = if size.keys > 1_000 {
        PartitionId::all().collect()
    } else {
        vec![lost]
    };
    stop(&cluster, 1).await;
    let rows = lose(&cluster, 1, &partitions);
    assert!(rows > 0);
    cluster.start_again(1);
    cluster.ready(1).await;
    let took = equal(&cluster).await;
    println!("{rows} rows lost on one disk: equal after {took:?}");
    assert_speed(took <= size.bound(), format!("{took:?}"));
    held_by_all(&cluster, (0..size.keys).filter(|key| of(key) == lost)).await;
    let done = repaired(&cluster).await;
    assert!(done >= rows as u64, "{done} of {rows}");
    // Whoever was first to find it says how long it lasted; the other pair may have been the same
    // by its next round.
    let mut healed = Vec::new();
    for node in 0..3 {
        let said = convergence(&cluster, node).await.unwrap();
        assert_eq!(
            said["heals_s"],
            Value::Null,
            "nothing differs any more: {}",
            said["nodes"]
        );
        healed.extend(said["healed_s"].as_u64());
    }
    assert!(!healed.is_empty(), "{healed:?} of {took:?}");
    assert!(
        healed.iter().all(|s| *s <= took.as_secs() + 1),
        "{healed:?} of {took:?}"
    );
    quiet(&cluster, &size).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_node_missed_comes_to_it_also_where_those_who_knew_forgot() {
    let mut cluster = cluster().await;
    let size = Size::wanted();
    cluster.signal(2, Signal::KILL);
    write(&cluster, &[0, 1], 0..size.keys, size.value).await;
    for node in [0, 1] {
        cluster.signal(node, Signal::KILL);
        eventually("a killed node", async || {
            std::fs::File::open(cluster.data(node).join("LOCK"))
                .ok()?
                .try_lock()
                .ok()
        })
        .await;
        let hints = cluster.data(node).join("index/hints");
        assert!(std::fs::remove_dir_all(&hints).is_ok() || !hints.exists());
    }
    for node in 0..3 {
        cluster.start_again(node);
    }
    for node in 0..3 {
        cluster.ready(node).await;
    }
    let took = equal(&cluster).await;
    println!(
        "{} keys missed and forgotten: equal after {took:?}",
        size.keys
    );
    assert_speed(took <= size.bound(), format!("{took:?}"));
    held_by_all(&cluster, (0..size.keys).step_by(size.keys / 50)).await;
    quiet(&cluster, &size).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_are_equal_after_half_of_all_messages_was_lost() {
    let cluster = cluster().await;
    let size = Size::wanted();
    cluster.cut("loss=50");
    // Each takes some seconds.
    write(
        &cluster,
        &[0, 1, 2],
        0..(size.keys / 5).min(1_000),
        size.value,
    )
    .await;
    cluster.cut("");
    let took = equal(&cluster).await;
    println!("half of all messages lost: equal after {took:?}");
    assert_speed(took <= size.bound(), format!("{took:?}"));
    quiet(&cluster, &size).await;
}

/// How many tombstones all nodes have let go.
async fn purged(cluster: &Cluster) -> u64 {
    metric_sum(
        &[0, 1, 2].map(|node| cluster.client(node)),
        "ringfort_purged_graves_total",
    )
    .await
}

/// What owners hold of a key, as operators see it; none where one cannot say.
async fn held(cluster: &Cluster, key: &str) -> Option<Vec<Value>> {
    let said = call(
        &cluster.client(0),
        "GET",
        &format!("/v1/where/t/{key}"),
        &[],
        "",
    )
    .await
    .json();
    let owners = said["owners"].as_array()?;
    owners
        .iter()
        .map(|owner| Some(owner["holds"].clone()).filter(|held| !held.is_null()))
        .collect()
}

async fn delete(cluster: &Cluster, key: &str) {
    let read = call(
        &cluster.client(0),
        "GET",
        &format!("/v1/kv/t/{key}"),
        &[],
        "",
    )
    .await;
    let context = [("ringfort-context", read.context())];
    let deleted = call(
        &cluster.client(0),
        "DELETE",
        &format!("/v1/kv/t/{key}"),
        &context,
        "",
    )
    .await;
    assert_eq!(deleted.status, 200, "{deleted:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstones_go_when_all_hold_them_and_not_before_and_nothing_comes_back() {
    let mut cluster = cluster().await;
    put_initial_keys(&cluster).await;
    // Beside a tombstone in the same partition, with hours to live, while the clocks of all
    // machines are a day ahead.
    let partition = async |key: &str| {
        call(
            &cluster.client(0),
            "GET",
            &format!("/v1/where/t/{key}"),
            &[],
            "",
        )
        .await
        .json()["partition"]
            .clone()
    };
    let gone = partition("gone").await;
    let mut lives = "lives-0".to_owned();
    for number in 1.. {
        if partition(&lives).await == gone {
            break;
        }
        lives = format!("lives-{number}");
    }
    let lives = format!("/v1/kv/t/{lives}");
    let put = call(
        &cluster.client(0),
        "PUT",
        &format!("{lives}?ttl=6h&w=3"),
        &[],
        "v",
    )
    .await;
    assert_eq!(put.status, 200, "{put:?}");
    cluster.cut("clock=86400");
    eventually("a value that seems to be over", async || {
        (call(&cluster.client(0), "GET", &lives, &[], "")
            .await
            .status
            == 404)
            .then_some(())
    })
    .await;
    delete(&cluster, "gone").await;
    let nothing = json!({ "context": null, "size": 0, "values": 0 });
    eventually("a tombstone that went", async || {
        held(&cluster, "gone")
            .await?
            .iter()
            .all(|held| *held == nothing)
            .then_some(())
    })
    .await;
    assert_eq!(purged(&cluster).await, 3, "one on each owner");
    cluster.cut("");
    eventually("a value that lives", async || {
        (call(&cluster.client(0), "GET", &lives, &[], "")
            .await
            .status
            == 200)
            .then_some(())
    })
    .await;
    // One owner is away and misses a deletion: its tombstone stays for as long.
    cluster.signal(2, Signal::KILL);
    delete(&cluster, "missed").await;
    let kept = Instant::now();
    eventually("time in which it would have gone", async || {
        (kept.elapsed() > Duration::from_secs(25)).then_some(())
    })
    .await;
    let tombstone = |held: &Value| held["values"] == 0 && !held["context"].is_null();
    let said = call(&cluster.client(0), "GET", "/v1/where/t/missed", &[], "")
        .await
        .json();
    let holds = said["owners"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|owner| tombstone(&owner["holds"]))
        .count();
    assert_eq!(holds, 2, "{said}");
    cluster.start_again(2);
    cluster.ready(2).await;
    eventually("a tombstone that all hold, and that went", async || {
        held(&cluster, "missed")
            .await?
            .iter()
            .all(|held| *held == nothing)
            .then_some(())
    })
    .await;
    assert_deleted_keys_stay_deleted(&cluster).await;
    // A key whose tombstone went is a key like any other.
    let put = call(&cluster.client(1), "PUT", "/v1/kv/t/gone", &[], "again").await;
    assert_eq!(put.status, 200, "{put:?}");
    equal(&cluster).await;
}

async fn put_initial_keys(cluster: &Cluster) {
    for key in ["gone", "missed", "stays"] {
        let put = call(
            &cluster.client(0),
            "PUT",
            &format!("/v1/kv/t/{key}"),
            &[],
            "v",
        )
        .await;
        assert_eq!(put.status, 200, "{put:?}");
    }
}

async fn assert_deleted_keys_stay_deleted(cluster: &Cluster) {
    for node in 0..3 {
        for (key, status) in [("gone", 404), ("missed", 404), ("stays", 200)] {
            let read = call(
                &cluster.client(node),
                "GET",
                &format!("/v1/kv/t/{key}?consistency=all"),
                &[],
                "",
            )
            .await;
            assert_eq!(read.status, status, "{key} at node {node}: {read:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purged_partition_is_not_searched_again_and_again_while_it_takes_writes() {
    let cluster = cluster().await;
    let client = cluster.client(0);
    let put = async |key: &str| {
        let path = format!("/v1/kv/t/{key}");
        eventually("a write", async || {
            (call(&client, "PUT", &path, &[], "v").await.status == 200).then_some(())
        })
        .await;
    };
    let is_beside =
        |key: &String| partition_of(BUCKET, key.as_bytes()) == partition_of(BUCKET, b"gone");
    let mut keys = (0..u32::MAX)
        .map(|number| format!("k{number}"))
        .filter(is_beside);
    for key in keys.by_ref().take(700).chain(["gone".to_owned()]) {
        put(&key).await;
    }
    delete(&cluster, "gone").await;
    eventually("a scan", async || {
        let all =
            futures_util::future::join_all((0..3).map(|node| convergence(&cluster, node))).await;
        all.into_iter()
            .all(|said| said.is_some_and(|said| said["unsettled"] == 0))
            .then_some(())
    })
    .await;
    let searches = async || {
        let mut sum = 0;
        for member in 1..=3 {
            let inside = call(
                &client,
                "GET",
                &format!("/v1/members/{member}/inside"),
                &[],
                "",
            )
            .await
            .json();
            let task = inside["tasks"]
                .as_array()
                .unwrap()
                .iter()
                .find(|task| task["name"] == "looking for tombstones");
            sum += task.map_or(0, |task| task["begun"].as_u64().unwrap());
        }
        sum
    };
    let mut trickle = async || {
        put(&keys.next().unwrap()).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let began = Instant::now();
    while purged(&cluster).await < 3 {
        assert!(
            began.elapsed() < Duration::from_secs(90),
            "the tombstone stays"
        );
        trickle().await;
    }
    let before = searches().await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(24) {
        trickle().await;
    }
    let after = searches().await;
    assert!(
        before > 0,
        "{before} searches until the purge, and then {after}"
    );
    assert!(
        after <= before + 1,
        "{before} searches until the purge, and then {after}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_went_back_behind_a_purge_brings_nothing_back() {
    const VICTIM: usize = 2;
    const EACH: u64 = 8;
    let mut cluster = cluster().await;
    let keys: Vec<String> = (0..EACH)
        .flat_map(|n| [format!("gone-{n}"), format!("stays-{n}")])
        .collect();
    for key in &keys {
        let put = call(
            &cluster.client(0),
            "PUT",
            &format!("/v1/kv/t/{key}?w=3"),
            &[],
            "v",
        )
        .await;
        assert_eq!(put.status, 200, "{put:?}");
    }
    kill(&cluster, VICTIM).await;
    let kept = cluster.dir.path().join("kept");
    copy(&cluster.data(VICTIM), &kept);
    cluster.start_again(VICTIM);
    cluster.ready(VICTIM).await;
    for key in keys.iter().filter(|key| key.starts_with("gone")) {
        delete(&cluster, key).await;
    }
    eventually("tombstones that went", async || {
        (purged(&cluster).await == 3 * EACH).then_some(())
    })
    .await;
    kill(&cluster, VICTIM).await;
    std::fs::remove_dir_all(cluster.data(VICTIM)).unwrap();
    copy(&kept, &cluster.data(VICTIM));
    cluster.start_again(VICTIM);
    cluster.ready(VICTIM).await;
    equal(&cluster).await;
    let nothing = json!({ "context": null, "size": 0, "values": 0 });
    for key in &keys {
        let gone = key.starts_with("gone");
        let path = format!("/v1/kv/t/{key}");
        for node in 0..3 {
            for how in ["?consistency=all", "?consistency=local"] {
                let read = call(
                    &cluster.client(node),
                    "GET",
                    &format!("{path}{how}"),
                    &[],
                    "",
                )
                .await;
                assert_eq!(
                    read.status,
                    if gone { 404 } else { 200 },
                    "{key}{how} at node {node}: {read:?}"
                );
            }
        }
        let held = eventually("what all owners hold", async || held(&cluster, key).await).await;
        assert!(
            held.iter().all(|held| (*held == nothing) == gone),
            "{key}: {held:?}"
        );
    }
}
