//! Damaged control files, machines that come back from older disks, and start numbers that went
//! back.

use std::fs;
use std::path::Path;

use hyper::Method;
use ringfort::base::id::NodeId;
use ringfort::store::marks::MarksFile;
use ringfort::store::memory;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, kill};
use crate::support::copies::{restart, stop};
use crate::support::queues::until_alarm;
use crate::support::timing::{TIMEOUT, until};
use crate::support::{self, Ask, call, damage, eventually};

async fn create(cluster: &Cluster, node: usize, bucket: &str) {
    let (client, path) = (cluster.owner(node), format!("/v1/buckets/{bucket}"));
    until("a bucket", async || {
        call(&client, "PUT", &path, &[], "{}").await.status < 300
    })
    .await;
    write(cluster, node, &format!("{bucket}/k"), bucket).await;
}

async fn write(cluster: &Cluster, node: usize, key: &str, value: &str) {
    let (client, path) = (cluster.owner(node), format!("/v1/kv/{key}"));
    until("a write", async || {
        call(&client, "PUT", &path, &[], value.to_owned())
            .await
            .status
            == 200
    })
    .await;
}

async fn read(cluster: &Cluster, node: usize, key: &str) -> Option<String> {
    let path = format!("/v1/kv/{key}?r=3");
    let get = async || {
        Some(call(&cluster.owner(node), "GET", &path, &[], "").await).filter(|it| it.status < 500)
    };
    let response = eventually("a read", get).await;
    (response.status == 200).then(|| response.text().to_owned())
}

async fn status(cluster: &Cluster, node: usize) -> Option<Value> {
    cluster
        .owner(node)
        .ask(Method::GET, "/v1/status")
        .await
        .ok()
}

fn put_back(old: &Path, to: &Path) {
    fs::remove_dir_all(to).unwrap();
    damage::copy(old, to);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_heals_its_control_directory_at_its_start() {
    let mut cluster = Cluster::start(3).await;
    let (control, old) = (
        cluster.data(0).join("control"),
        cluster.dir.path().join("old"),
    );
    stop(&cluster, 0).await;
    damage::copy(&control, &old);
    restart(&mut cluster, &[0]).await;

    let damages: [&dyn Fn(); 3] = [
        &|| put_back(&old, &control),
        &|| fs::write(control.join("snapshot"), "damaged").unwrap(),
        &|| fs::remove_dir_all(&control).unwrap(),
    ];
    for (round, damage) in (1..).zip(damages) {
        create(&cluster, 0, &format!("before-{round}")).await;
        stop(&cluster, 0).await;
        damage();
        if round == 3 {
            assert!(
                damage::doctor(&cluster.data(0), &["--accept-loss"], "accept loss\n")
                    .status
                    .success()
            );
        }

        restart(&mut cluster, &[0]).await;
        assert!(
            cluster
                .data(0)
                .join(format!("control.lost-{round}"))
                .exists()
        );
        assert_eq!(
            read(&cluster, 0, &format!("before-{round}/k")).await,
            Some(format!("before-{round}"))
        );
    }

    for run in 0..2 {
        create(&cluster, 0, &format!("after-{run}")).await;
        stop(&cluster, 0).await;
        restart(&mut cluster, &[0]).await;
    }

    // It votes again.
    create(&cluster, 0, "with-all").await;
    stop(&cluster, 1).await;
    create(&cluster, 0, "without-the-second").await;
    assert_eq!(
        status(&cluster, 0).await.unwrap()["control"]["generation"],
        0
    );
}

/// The third machine has the bucket `salaries`, and the first two have `notices` with the same id.
/// Only they still have the bucket `removed`.
async fn fork(cluster: &mut Cluster) {
    create(cluster, 0, "first").await;
    create(cluster, 0, "removed").await;
    let old = |cluster: &Cluster, node| cluster.dir.path().join(format!("old-{node}"));
    for node in [0, 1] {
        stop(cluster, node).await;
        // The supervisor removes this file last, which must not happen during the copy.
        let marker = cluster.data(node).join("blackbox/running.json");
        until("the end of the supervisor", async || !marker.exists()).await;
        damage::copy(&cluster.data(node), &old(cluster, node));
    }
    restart(cluster, &[0, 1]).await;
    create(cluster, 2, "salaries").await;
    assert!(
        call(&cluster.owner(2), "DELETE", "/v1/buckets/removed", &[], "")
            .await
            .status
            < 300
    );
    assert!(read(cluster, 2, "salaries/k").await.is_some());

    // Otherwise the third machine would not know that the others have lost writes.
    for (node, id) in [(0, NodeId(1)), (1, NodeId(2))] {
        let old_start = MarksFile::open(&old(cluster, node).join("journal"))
            .unwrap()
            .read(|marks| marks.last_incarnation);
        let remembered = || {
            memory::read(&cluster.data(2).join("journal"))
                .unwrap()
                .unwrap()
                .peer_positions
                .positions_of(id)
                .data
        };
        until("a stored position", async || {
            remembered().is_some_and(|claim| claim.incarnation > old_start)
        })
        .await;
    }

    for node in 0..3 {
        kill(cluster, node).await;
    }
    for node in [0, 1] {
        put_back(&old(cluster, node), &cluster.data(node));
    }
    restart(cluster, &[0, 1]).await;
    create(cluster, 0, "notices").await;
    write(cluster, 0, "notices/other", "notices").await;
    write(cluster, 0, "first/later", "first").await;
    cluster.start_again(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_value_crosses_between_two_histories_and_a_recovery_keeps_one() {
    for (survivor, kept, dropped) in [(2, "salaries", "notices"), (0, "notices", "salaries")] {
        let mut cluster = Cluster::start(3).await;
        fork(&mut cluster).await;
        until("the third machine", async || {
            status(&cluster, 2).await.is_some()
        })
        .await;
        until_alarm(&cluster.owner(2), "control_diverged", true).await;
        assert_eq!(
            call(&cluster.owner(2), "GET", "/v1/kv/salaries/other", &[], "")
                .await
                .status
                / 100,
            5
        );
        until_alarm(&cluster.owner(1), "recovering", true).await;
        until_alarm(&cluster.owner(0), "recovering", true).await;

        stop(&cluster, survivor).await;
        let data = cluster.data(survivor);
        let args = [
            "recover",
            "control",
            "--accept-loss",
            "--json",
            "--data",
            data.to_str().unwrap(),
        ];
        let recovered = support::ringfort_in(cluster.dir.path(), &args).json();
        let dropped_buckets = if survivor == 2 {
            json!([dropped, "removed"])
        } else {
            json!([dropped])
        };
        assert_eq!(
            (&recovered["lost"], &recovered["dropped_buckets"]),
            (&json!([]), &dropped_buckets)
        );
        cluster.start_again(survivor);
        for node in 0..3 {
            let has_followed = async || {
                status(&cluster, node)
                    .await
                    .is_some_and(|it| it["control"]["generation"] == 1)
            };
            let followed =
                tokio::time::timeout(TIMEOUT * 9 / 10, until("the new generation", has_followed))
                    .await;
            let log = || fs::read_to_string(cluster.dir.path().join("log")).unwrap();
            assert!(
                followed.is_ok(),
                "machine {node} does not follow the recovery at machine {survivor}:\n{}",
                log()
            );
        }

        // Two owners have lost writes, so their refill needs an operator.
        stop(&cluster, 1).await;
        assert!(
            damage::doctor(&cluster.data(1), &["--accept-loss"], "accept loss\n")
                .status
                .success()
        );
        restart(&mut cluster, &[1]).await;

        for _ in 0..2 {
            for node in 0..3 {
                cluster.ready(node).await;
            }
            assert_eq!(read(&cluster, 2, &format!("{kept}/k")).await.unwrap(), kept);
            assert_eq!(
                read(&cluster, 2, &format!("{kept}/other")).await.is_some(),
                kept == "notices"
            );
            assert_eq!(read(&cluster, 2, &format!("{dropped}/k")).await, None);
            assert_eq!(read(&cluster, 2, "first/later").await.unwrap(), "first");
            for node in 0..3 {
                kill(&cluster, node).await;
            }
            restart(&mut cluster, &[0, 1, 2]).await;
        }
        create(&cluster, 1, "after").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_rejoins_after_its_start_number_went_back() {
    let mut cluster = Cluster::start(3).await;
    let journal = cluster.data(2).join("journal");
    let set_start = |start| {
        MarksFile::open(&journal)
            .unwrap()
            .update(|marks| marks.last_incarnation = start)
            .unwrap()
    };
    stop(&cluster, 2).await;
    set_start(1 << 60);
    restart(&mut cluster, &[2]).await;
    create(&cluster, 2, "before").await;
    assert!(read(&cluster, 0, "before/k").await.is_some());

    stop(&cluster, 2).await;
    set_start(0);
    // A peer that kept running would take it for a copy during the first minute.
    stop(&cluster, 0).await;
    restart(&mut cluster, &[0, 2]).await;

    until("a higher start number", async || {
        MarksFile::open(&journal)
            .unwrap()
            .read(|it| it.last_incarnation)
            > (1 << 60) + 1
    })
    .await;
    let is_up = async || {
        call(&cluster.owner(1), "GET", "/v1/members", &[], "")
            .await
            .json()["members"][2]["state"]
            == "up"
    };
    until("the third machine", is_up).await;
}
