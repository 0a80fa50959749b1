//! Tests the growth of the Raft group from one node to several, the restart of all nodes, and the
//! recovery from a single surviving voter.

use std::time::Duration;

use crate::consensus::{Consensus, ProposeError};
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, bucket_names, eventually, put_bucket, recovery_params, remove_bucket, send_request,
    set_many_columns,
};
use crate::message::{ProposalOutcome, Request, Response, ResponseFrame, Role};
use crate::recover;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_LEASE;
use ringfort_base::time;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::{Announcement, ClusterChange};
use ringfort_proto::refusal::Refused;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_grows_to_three_that_accept_commands_and_survive_a_restart() {
    let mut cluster = Cluster::single_node().await;
    cluster.commit(1, put_bucket("alone")).await;
    cluster.restart(1).await;
    cluster.join(2).await;
    cluster.reconcile_members(&[1, 2]).await;
    let node_2 = cluster.node(2);
    eventually("its copy", || {
        node_2.state().buckets.contains_key("alone").then_some(())
    })
    .await;
    assert_eq!(
        (node_2.status().role, node_2.voters()),
        (Role::Learner, vec![NodeId(1)])
    );
    assert_eq!(
        node_2.propose(put_bucket("by a learner")).await,
        Err(bad_name_error())
    );
    assert_eq!(
        node_2.propose(put_bucket("by-a-learner")).await,
        Ok(Applied::Created)
    );
    assert!(
        node_2.state().buckets.contains_key("by-a-learner"),
        "shown where it was given"
    );
    cluster.join(3).await;
    cluster.reconcile_members(&[1, 2, 3]).await;
    for node in 1..=3 {
        let group = cluster.node(node);
        assert_eq!(
            group.propose(put_bucket(format!("by-{node}"))).await,
            Ok(Applied::Created)
        );
        assert_eq!(
            group.propose(put_bucket(format!("by-{node}"))).await,
            Ok(Applied::Unchanged)
        );
        assert_eq!(
            bucket_names(&group.state()).len(),
            2 + usize::try_from(node).unwrap()
        );
        let not_found = Refused::NotFound {
            what: "bucket".into(),
            name: "none".into(),
        };
        assert_eq!(
            group.propose(remove_bucket("none")).await,
            Err(ProposeError::Refused(not_found))
        );
        group.catch_up().await.unwrap();
        eventually("contact", || {
            group
                .contact_age()
                .filter(|age| *age < Duration::from_secs(2))
        })
        .await;
    }
    let state_before = cluster.converged_state().await;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    for node in 1..=3 {
        cluster.start(node, StartMode::Existing).await;
    }
    cluster.wait_for_leader().await;
    assert_eq!(
        cluster.node(2).propose(put_bucket("after")).await,
        Ok(Applied::Created)
    );
    let state_after = cluster.converged_state().await;
    assert_eq!(
        bucket_names(&state_after).len(),
        bucket_names(&state_before).len() + 1
    );
    cluster.close();
}

fn bad_name_error() -> ProposeError {
    let error = ringfort_proto::kv::key::check_bucket_name("by a learner").unwrap_err();
    ProposeError::Refused(Refused::BadName(error.to_string()))
}

#[tokio::test]
async fn a_sole_voter_keeps_its_state_and_leads_at_once_after_a_restart_or_recovery() {
    let mut cluster = Cluster::single_node().await;
    cluster.commit(1, put_bucket("a")).await;
    let state_before = cluster.node(1).state();
    cluster.kill(1).await;
    let started_at = time::mono();
    let group = cluster.start(1, StartMode::Existing).await;
    assert_eq!(group.state(), state_before);
    assert_eq!(group.contact_age(), Some(Duration::ZERO));
    let term = group.status().term;
    cluster.kill(1).await;
    // A disaster recovery leaves the node without leadership. As the sole voter, it must elect
    // itself without waiting for a timeout.
    let old_files_dir = cluster.dirs[&1].path().join("aside");
    recover::recover(
        &cluster.dir(1),
        &old_files_dir,
        NodeId(1),
        recovery_params(1, &[]),
    )
    .unwrap();
    let group = cluster.start(1, StartMode::Existing).await;
    assert!(group.status().term > term);
    assert!(group.status().role == Role::Leader);
    // The elapsed time depends on the speed of disk syncs, so it is checked only if
    // `RINGFORT_TIMED` is set, as in `tests/run --performance`.
    if std::env::var_os("RINGFORT_TIMED").is_some() {
        assert!(
            started_at.elapsed() < 2 * CONTROL_LEASE,
            "it waited for somebody: {:?}",
            started_at.elapsed()
        );
    }
    cluster.close();
}

/// Logs enough bytes to trigger a snapshot, while the state stays small.
async fn fill_log(cluster: &Cluster, node: u64) {
    cluster.commit(node, put_bucket("a")).await;
    for round in 0..20 {
        let command = set_many_columns(round);
        assert_eq!(
            cluster.node(node).propose(command).await,
            Ok(Applied::Changed)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lacks_purged_entries_receives_and_stores_a_snapshot() {
    let mut cluster = Cluster::single_node().await;
    fill_log(&cluster, 1).await;
    for round in 0..100 {
        cluster
            .node(1)
            .propose(put_bucket(format!("b{round}")))
            .await
            .unwrap();
    }
    fill_log(&cluster, 1).await;
    let node_1 = cluster.node(1);
    eventually("a purge", || node_1.0.metrics().purged).await;
    cluster.join(2).await;
    cluster.reconcile_members(&[1, 2]).await;
    let node_2 = cluster.node(2);
    let state = cluster.node(1).state();
    eventually("its copy", || (node_2.state() == state).then_some(())).await;
    assert!(node_2.0.metrics().snapshot.is_some());
    drop(node_2);
    // After a restart, the node loads the snapshot that it received, without needing a peer.
    cluster.isolate(2);
    let node_2 = cluster.restart(2).await;
    assert!(node_2.state().buckets.contains_key("b99"));
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_recovers_from_a_lost_majority_and_rejects_the_old_generation() {
    let mut cluster = Cluster::with_nodes(3).await;
    cluster.join(4).await;
    cluster.reconcile_members(&[1, 2, 3, 4]).await;
    let survivor = if cluster.wait_for_leader().await == 3 {
        2
    } else {
        3
    };
    cluster.commit(survivor, put_bucket("kept")).await;
    cluster.converged_state().await;
    // Give the learner (node 4) an entry that the survivor lacks.
    cluster.isolate(survivor);
    cluster.commit(4, put_bucket("only-elsewhere")).await;
    let learner_last_entry = cluster.node(4).status().last_entry;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    cluster.heal_network();
    let dir = cluster.dir(survivor);
    let survivor_state = recover::read_survivor(&dir).unwrap();
    assert!(
        survivor_state.last_entry < learner_last_entry,
        "whoever asks can tell"
    );
    assert!(
        survivor_state.state.generation == 0,
        "whoever asks can tell"
    );
    assert_eq!(survivor_state.members.voters, [[1, 2, 3].into()]);
    assert!(survivor_state.last_committed <= survivor_state.last_entry);
    assert!(survivor_state.last_committed.is_some());
    let old_files_dir = cluster.dirs[&survivor].path().join("aside");
    assert!(
        recover::recover(
            &dir,
            &old_files_dir,
            NodeId(survivor),
            recovery_params(0, &[])
        )
        .is_err(),
        "that generation has begun"
    );
    recover::recover(
        &dir,
        &old_files_dir,
        NodeId(survivor),
        recovery_params(7, &[]),
    )
    .unwrap();
    let group = cluster.start(survivor, StartMode::Existing).await;
    assert_eq!(
        (group.voters(), group.state().generation),
        (vec![NodeId(survivor)], 7)
    );
    assert_eq!(
        group.propose(put_bucket("after")).await,
        Ok(Applied::Created)
    );
    let status = group
        .request_status(NodeId(4), Duration::from_secs(5))
        .await;
    assert!(status.is_err(), "what it says is of an old generation");
    // The learner is added again, and discards the entry that the survivor lacked.
    cluster.reconcile_members(&[survivor, 4]).await;
    let state = cluster.converged_state().await;
    assert_eq!(
        (bucket_names(&state), state.generation),
        (vec!["after", "kept"], 7)
    );
    let status = group
        .request_status(NodeId(4), Duration::from_secs(5))
        .await
        .unwrap();
    assert_eq!((status.generation, status.role), (7, Role::Learner));
    // Each disaster recovery increases the cluster's generation. If a lost voter returns, its
    // requests are rejected because they carry the old generation.
    for request in [
        Request::Status,
        Request::PreVoteCheck {
            last_entry: learner_last_entry,
        },
        Request::Propose(Blob(put_bucket("old").to_bytes().into())),
    ] {
        let encoded_request = request.encode(6);
        let response_frame =
            ResponseFrame::decode(&group.handle_request(NodeId(1), encoded_request).await).unwrap();
        assert_eq!(
            (response_frame.response, response_frame.generation),
            (Response::OutdatedGeneration, 7)
        );
    }
    let lost_voter = (1..=3).find(|node| *node != survivor).unwrap();
    cluster.start(lost_voter, StartMode::Existing).await;
    assert!(
        cluster
            .node(lost_voter)
            .propose(put_bucket("old"))
            .await
            .is_err()
    );
    assert!(!group.state().buckets.contains_key("old"));
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_may_not_send_reports_about_another_node() {
    let cluster = Cluster::single_node().await;
    let leader = cluster.node(1);
    let leader_id = NodeId(1);
    let attribution = Attribution {
        name: "ann".into(),
        via: Via::Token,
        address: None,
        at_ms: 1,
    };
    let announcement = Announcement {
        addresses: vec!["a:1".into()],
        url: None,
        release: "9.9.9".into(),
        name: None,
    };
    let progress_report = Command::Cluster(ClusterChange::ReportProgress {
        node: leader_id,
        adopted_version: 1,
        synced_lists: Vec::new(),
    });
    let loss_report = Command::Cluster(ClusterChange::DataLost { node: leader_id });
    let announce_command = Command::Cluster(ClusterChange::Announce {
        node: leader_id,
        announcement,
    });
    let as_operator = |command: &Command| Command::LegacyAudited {
        by: attribution.clone(),
        audit_text: "does it".into(),
        command: Box::new(command.clone()),
    };
    let propose_from = async |command: &Command, from: NodeId| {
        let request = Request::Propose(Blob(command.to_bytes().into()));
        send_request(&leader, from.0, request).await
    };
    let state_before = leader.state();
    for command in [
        &progress_report,
        &as_operator(&progress_report),
        &loss_report,
        &announce_command,
    ] {
        let expected_refusal = Response::Proposed(ProposalOutcome::Unavailable(
            "a node speaks for itself only".into(),
        ));
        assert_eq!(
            propose_from(command, NodeId(2)).await,
            expected_refusal,
            "{command:?}"
        );
    }
    assert_eq!(leader.state(), state_before);
    // A node may report on itself. It may also relay an operator's command about another node, and
    // send any command that is not a report.
    for (command, from) in [
        (&progress_report, leader_id),
        (&announce_command, leader_id),
        (&as_operator(&loss_report), NodeId(2)),
        (&put_bucket("b"), NodeId(2)),
    ] {
        let response = propose_from(command, from).await;
        std::assert_matches!(
            response,
            Response::Proposed(ProposalOutcome::Done { .. }),
            "{command:?}: {response:?}"
        );
    }
    assert_eq!(leader.state().member(leader_id).unwrap().release, "9.9.9");
    cluster.close();
}
