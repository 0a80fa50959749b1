//! Two of three voters go back to older disks, and issue terms, indexes and ids again.

use std::fs;

use crate::consensus::Consensus;
use crate::fork::Fork;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, append, ask, copy_files, eventually, leader_ballot, names, put, recovery,
};
use crate::message::{Request, Response};
use crate::recover;
use ringfort_base::codec;
use ringfort_base::id::NodeId;
use ringfort_proto::control::history::Lineage;

async fn start_and_create(cluster: &mut Cluster, nodes: &[u64], bucket: &str) {
    for node in nodes {
        cluster.start(*node, StartMode::Known).await;
    }
    cluster.commit(cluster.leader().await, put(bucket)).await;
    cluster.agree().await;
}

/// Node 3 has `salaries`, and the others have `notices` with the same id. All run.
async fn forked() -> Cluster {
    let mut cluster = Cluster::of(3).await;
    cluster.raise_level().await;
    cluster.commit(1, put("first")).await;
    cluster.agree().await;
    for node in 1..=3 {
        cluster.kill(node).await;
        copy_files(&cluster.dir(node), &cluster.dir(node).with_extension("old"));
    }

    start_and_create(&mut cluster, &[1, 2, 3], "salaries").await;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    for dir in [1, 2].map(|node| cluster.dir(node)) {
        fs::remove_dir_all(&dir)
            .and_then(|()| fs::rename(dir.with_extension("old"), &dir))
            .unwrap();
    }
    start_and_create(&mut cluster, &[1, 2], "notices").await;
    cluster.commit(1, put("later")).await;

    cluster.start(3, StartMode::Known).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_histories_stay_apart_until_a_recovery_chooses_one() {
    let mut cluster = forked().await;
    let third = cluster.node(3);
    let disputed = cluster.node(1).state().buckets["notices"].id.0;
    let (_, divergence) = eventually("a divergence", || third.divergences().pop_first()).await;
    assert_eq!(divergence.first_disputed_bucket, Some(disputed));
    assert_eq!(
        (names(&third.state()), names(&cluster.node(1).state()).len()),
        (vec!["first", "salaries"], 3)
    );
    drop(third);

    cluster.kill(3).await;
    assert_eq!(
        names(&recover::examine(&cluster.dir(3)).unwrap().0),
        ["first", "salaries"],
        "its log took entries"
    );
    recover::recover(
        &cluster.dir(3),
        &cluster.dir(3).with_extension("lost"),
        NodeId(3),
        recovery(1, &[]),
    )
    .unwrap();
    cluster.start(3, StartMode::Known).await;
    let (candidates, live) = super::candidates(&[1, 2, 3]);
    for node in [1, 2] {
        cluster.node(3).reconcile(&candidates, &live).await.unwrap();
        let group = cluster.node(node);
        tokio::time::timeout(super::TIMEOUT, group.must_restart())
            .await
            .unwrap();
        assert_eq!(
            Fork::read(&cluster.dir(node)).unwrap(),
            Some(Fork {
                generation: 1,
                first_bucket: disputed
            })
        );
        assert!(
            group.state().buckets.contains_key("notices"),
            "the new state shows before the data is dropped"
        );

        cluster.net.nodes.lock().remove(&node).unwrap().close();
        cluster.start(node, StartMode::Known).await;
    }

    cluster.set_members(&[1, 2, 3]).await;
    for node in [1, 2, 1, 2] {
        cluster.restart(node).await;
        assert_eq!(names(&*cluster.agree().await), ["first", "salaries"]);
    }
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_history_takes_no_entries_from_a_leader_that_has_not_shown_its_own() {
    let cluster = Cluster::of_one().await;
    cluster.raise_level().await;
    let group = cluster.node(1);
    group.propose(put("a")).await.unwrap();
    let send = async |request| ask(&group, 2, request).await;

    let ballot = leader_ballot(9, 2);
    let heartbeat = append(ballot, Vec::new());
    assert_eq!(send(heartbeat.clone()).await, Response::NotIntroduced);
    assert_eq!(
        send(Request::Introduce {
            ballot,
            lineage: Lineage::default()
        })
        .await,
        Response::Diverged
    );
    assert_eq!(send(heartbeat).await, Response::NotIntroduced);
    cluster.close();
}

#[test]
fn a_fork_is_stored_in_these_bytes() {
    let dir = tempfile::tempdir().unwrap();
    Fork {
        generation: 2,
        first_bucket: 300,
    }
    .write(&dir.path().join("control"))
    .unwrap();
    assert_eq!(
        codec::hex(&fs::read(dir.path().join("control.fork")).unwrap()),
        "0102ac02f3e212a5"
    );
}
