//! Tests diverged Raft logs (forked histories): two of three voters are rolled back to older disk
//! images, and then reuse terms, indexes and ids.

use std::fs;

use crate::consensus::Consensus;
use crate::fork::Fork;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, append_request, bucket_names, copy_files, eventually, leader_ballot, put_bucket,
    recovery_params, send_request,
};
use crate::message::{Request, Response};
use crate::recover;
use ringfort_base::codec;
use ringfort_base::id::NodeId;
use ringfort_proto::control::history::LogSummary;

async fn start_and_create_bucket(cluster: &mut Cluster, nodes: &[u64], bucket: &str) {
    for node in nodes {
        cluster.start(*node, StartMode::Existing).await;
    }
    cluster
        .commit(cluster.wait_for_leader().await, put_bucket(bucket))
        .await;
    cluster.converged_state().await;
}

/// Returns a running cluster in which node 3 has the bucket `salaries`, and nodes 1 and 2 have the
/// bucket `notices` with the same id.
async fn forked_cluster() -> Cluster {
    let mut cluster = Cluster::with_nodes(3).await;
    cluster.raise_format_level().await;
    cluster.commit(1, put_bucket("first")).await;
    cluster.converged_state().await;
    for node in 1..=3 {
        cluster.kill(node).await;
        copy_files(&cluster.dir(node), &cluster.dir(node).with_extension("old"));
    }

    start_and_create_bucket(&mut cluster, &[1, 2, 3], "salaries").await;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    for dir in [1, 2].map(|node| cluster.dir(node)) {
        fs::remove_dir_all(&dir)
            .and_then(|()| fs::rename(dir.with_extension("old"), &dir))
            .unwrap();
    }
    start_and_create_bucket(&mut cluster, &[1, 2], "notices").await;
    cluster.commit(1, put_bucket("later")).await;

    cluster.start(3, StartMode::Existing).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_logs_are_not_merged_until_a_recovery_chooses_one() {
    let mut cluster = forked_cluster().await;
    let node_3 = cluster.node(3);
    let disputed_bucket_id = cluster.node(1).state().buckets["notices"].id.0;
    let (_, divergence) = eventually("a divergence", || node_3.divergences().pop_first()).await;
    assert_eq!(divergence.first_disputed_bucket, Some(disputed_bucket_id));
    assert_eq!(
        (
            bucket_names(&node_3.state()),
            bucket_names(&cluster.node(1).state()).len()
        ),
        (vec!["first", "salaries"], 3)
    );
    drop(node_3);

    cluster.kill(3).await;
    assert_eq!(
        bucket_names(&recover::read_state(&cluster.dir(3)).unwrap().0),
        ["first", "salaries"],
        "its log took entries"
    );
    recover::recover(
        &cluster.dir(3),
        &cluster.dir(3).with_extension("lost"),
        NodeId(3),
        recovery_params(1, &[]),
    )
    .unwrap();
    cluster.start(3, StartMode::Existing).await;
    let (candidates, live_nodes) = super::reconcile_arguments(&[1, 2, 3]);
    for node in [1, 2] {
        cluster
            .node(3)
            .reconcile_membership(&candidates, &live_nodes)
            .await
            .unwrap();
        let group = cluster.node(node);
        tokio::time::timeout(super::TIMEOUT, group.wait_until_restart_required())
            .await
            .unwrap();
        assert_eq!(
            Fork::read(&cluster.dir(node)).unwrap(),
            Some(Fork {
                generation: 1,
                first_bucket_to_drop: disputed_bucket_id
            })
        );
        assert!(
            group.state().buckets.contains_key("notices"),
            "the new state shows before the data is dropped"
        );

        cluster.net.nodes.lock().remove(&node).unwrap().close();
        cluster.start(node, StartMode::Existing).await;
    }

    cluster.reconcile_members(&[1, 2, 3]).await;
    for node in [1, 2, 1, 2] {
        cluster.restart(node).await;
        assert_eq!(
            bucket_names(&*cluster.converged_state().await),
            ["first", "salaries"]
        );
    }
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_rejects_entries_until_it_has_accepted_the_leaders_log_summary() {
    let cluster = Cluster::single_node().await;
    cluster.raise_format_level().await;
    let group = cluster.node(1);
    group.propose(put_bucket("a")).await.unwrap();
    let send = async |request| send_request(&group, 2, request).await;

    let ballot = leader_ballot(9, 2);
    let heartbeat = append_request(ballot, Vec::new());
    assert_eq!(send(heartbeat.clone()).await, Response::NeedsIntroduction);
    assert_eq!(
        send(Request::Introduce {
            ballot,
            log_summary: LogSummary::default()
        })
        .await,
        Response::Diverged
    );
    assert_eq!(send(heartbeat).await, Response::NeedsIntroduction);
    cluster.close();
}

#[test]
fn the_fork_file_matches_its_golden_bytes() {
    let dir = tempfile::tempdir().unwrap();
    Fork {
        generation: 2,
        first_bucket_to_drop: 300,
    }
    .write(&dir.path().join("control"))
    .unwrap();
    assert_eq!(
        codec::hex(&fs::read(dir.path().join("control.fork")).unwrap()),
        "0102ac02f3e212a5"
    );
}
