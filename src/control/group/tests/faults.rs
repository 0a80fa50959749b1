//! Tests that all nodes of the Raft group keep the same log through network partitions, frozen
//! leaders, one-way links and killed processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::consensus::{Consensus, ProposeError};
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, SimulatedNetwork, bucket_names, eventually, is_unavailable, open_with_error_callback,
    put_bucket, send_request,
};
use crate::message::Request;
use crate::task::spawn;
use crate::types::Ballot;
use ringfort_base::limits::CONTROL_LEASE;
use ringfort_base::time::{self, Uptime};
use ringfort_proto::applied::Applied;
use ringfort_store::journal::JournalError;

type OutcomesByBucket = BTreeMap<String, Result<Applied, ProposeError>>;

/// Creates buckets through the nodes in round-robin order until `should_stop` is set. Returns the
/// outcome for each bucket name.
async fn create_buckets(
    net: Arc<SimulatedNetwork>,
    writer_index: u64,
    should_stop: Arc<AtomicBool>,
) -> OutcomesByBucket {
    let mut outcomes = OutcomesByBucket::new();
    for round in 0.. {
        if should_stop.load(Ordering::Relaxed) {
            break;
        }
        let Some(group) = net.node(1 + (writer_index + round) % 3) else {
            tokio::task::yield_now().await;
            continue;
        };
        let bucket_name = format!("w{writer_index}-{round}");
        let outcome = group.propose(put_bucket(bucket_name.clone())).await;
        outcomes.insert(bucket_name, outcome);
    }
    outcomes
}

/// Waits until each of `nodes` has applied more than five further entries.
async fn wait_for_progress(cluster: &Cluster, nodes: &[u64]) {
    let groups: Vec<_> = nodes.iter().map(|node| cluster.node(*node)).collect();
    let highest_end_index = groups
        .iter()
        .map(|group| group.watch().borrow().applied_end_index)
        .max()
        .unwrap();
    eventually("more commands", || {
        groups
            .iter()
            .all(|group| group.watch().borrow().applied_end_index > highest_end_index + 5)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commands_survive_partitions_kills_and_frozen_leaders() {
    let mut cluster = Cluster::with_nodes(3).await;
    let should_stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|writer_index| {
            spawn(
                "control command",
                create_buckets(
                    Arc::clone(&cluster.net),
                    writer_index,
                    Arc::clone(&should_stop),
                ),
            )
        })
        .collect();
    wait_for_progress(&cluster, &[1, 2, 3]).await;
    let mut leader_changes = 0;
    for fault_index in 0..4 {
        let leader = cluster.wait_for_leader().await;
        let followers: Vec<_> = (1..=3).filter(|node| *node != leader).collect();
        match fault_index {
            0 => cluster.isolate(leader),
            1 => cluster.drop_all_traffic_of(leader),
            2 => followers
                .iter()
                .for_each(|to| cluster.cut_link(leader, *to)),
            _ => cluster.kill(leader).await,
        }
        wait_for_progress(&cluster, &followers).await;
        leader_changes += u32::from(
            cluster
                .node(followers[0])
                .leader()
                .is_some_and(|new_leader| new_leader.0 != leader),
        );
        cluster.heal_network();
        if fault_index == 3 {
            cluster.start(leader, StartMode::Existing).await;
        }
        wait_for_progress(&cluster, &[1, 2, 3]).await;
    }
    assert_eq!(leader_changes, 4, "every fault took the lead from a leader");
    should_stop.store(true, Ordering::Relaxed);
    let mut outcomes = OutcomesByBucket::new();
    for writer in writers {
        outcomes.extend(writer.await.unwrap());
    }
    let state = cluster.converged_state().await;
    let mut acked_count = 0;
    for (bucket_name, outcome) in &outcomes {
        let exists = state.buckets.contains_key(bucket_name);
        match outcome {
            Ok(Applied::Created) => {
                assert!(exists, "{bucket_name} was acked and is lost");
                acked_count += 1;
            }
            Err(ProposeError::Unknown) => {}
            outcome if is_unavailable(outcome) => {
                assert!(
                    !exists,
                    "{bucket_name} was refused and is there: {outcome:?}"
                )
            }
            outcome => panic!("{bucket_name}: {outcome:?}"),
        }
    }
    assert!(acked_count > 50, "{acked_count} acked");
    assert!(
        bucket_names(&state).len() >= acked_count,
        "{acked_count} acked"
    );
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_was_cut_off_or_receives_nothing_does_not_depose_the_leader() {
    let cluster = Cluster::with_nodes(3).await;
    let leader = cluster.wait_for_leader().await;
    let leader_group = cluster.node(leader);
    let follower_id = if leader == 3 { 2 } else { 3 };
    let term = leader_group.status().term;
    let follower = cluster.node(follower_id);
    let is_leader_unchanged = || {
        (leader_group.status().term, leader_group.leader()) == (term, Some(leader_group.0.local_id))
    };
    for is_one_way in [false, true] {
        if is_one_way {
            // The follower can send, but receives nothing from the leader.
            cluster.cut_link(leader, follower_id);
        } else {
            cluster.isolate(follower_id);
        }
        eventually("it hears no leader", || {
            (!follower.0.has_live_leader()).then_some(())
        })
        .await;
        // Wait long enough for several pre-vote attempts.
        let wait_until = time::mono() + 4 * CONTROL_LEASE;
        eventually("time to try", || (time::mono() > wait_until).then_some(())).await;
        assert_eq!(follower.status().term, term, "it raised its term");
        let bucket_name = format!("meanwhile-{is_one_way}");
        leader_group
            .propose(put_bucket(bucket_name.clone()))
            .await
            .unwrap();
        cluster.heal_network();
        eventually("it is back", || {
            follower
                .state()
                .buckets
                .contains_key(&bucket_name)
                .then_some(())
        })
        .await;
        assert!(
            is_leader_unchanged(),
            "the leader was deposed: {:?}",
            leader_group.status()
        );
    }
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_nodes_refuse_commands_within_two_seconds_with_a_reason() {
    let cluster = Cluster::with_nodes(3).await;
    cluster.wait_for_leader().await;
    (1..=3).for_each(|node| cluster.isolate(node));
    let leader = cluster
        .running_nodes()
        .into_iter()
        .find(|group| group.0.leader_ballot().is_some())
        .unwrap();
    // `timeout` polls the proposal before it checks its timer, so a finished proposal is accepted
    // even if the whole test machine has paused past the deadline.
    let outcome = tokio::time::timeout(Duration::from_secs(2), leader.propose(put_bucket("cut")))
        .await
        .unwrap();
    assert!(is_unavailable(&outcome), "{outcome:?}");

    // Once the lease has expired, every node knows that there is no leader.
    for group in cluster.running_nodes() {
        eventually("no contact", || {
            group
                .contact_age()
                .is_none_or(|age| age > Duration::from_secs(2))
                .then_some(())
        })
        .await;
        assert_eq!(group.leader(), None);
        let outcome =
            tokio::time::timeout(Duration::from_secs(2), group.propose(put_bucket("late")))
                .await
                .unwrap();
        let Err(ProposeError::Unavailable { reason }) = &outcome else {
            panic!("{outcome:?}")
        };
        assert!(
            reason.contains("leader") || reason.contains("majority"),
            "{reason}"
        );
    }
    cluster.heal_network();
    assert_eq!(
        cluster.node(2).propose(put_bucket("healed")).await,
        Ok(Applied::Created)
    );
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_slow_disk_sends_heartbeats_for_two_seconds_and_then_steps_down() {
    let cluster = Cluster::with_nodes(3).await;
    let leader = cluster.wait_for_leader().await;
    let leader_group = cluster.node(leader);
    eventually("it is heard", || {
        leader_group.0.has_live_leader().then_some(())
    })
    .await;
    leader_group.0.log.pretend_stalled(1000);
    assert!(leader_group.0.has_live_leader());
    // Check that a follower accepts `SlowDiskHeartbeat` as a heartbeat. Isolate the follower first,
    // so that it receives only the heartbeats that this test injects.
    let follower = cluster.node(if leader == 1 { 2 } else { 1 });
    let ballot = leader_group.0.leader_ballot().unwrap();
    cluster.isolate(follower.0.local_id.0);
    eventually("it hears nobody", || {
        (!follower.0.has_live_leader()).then_some(())
    })
    .await;
    let outdated_ballot = Ballot { term: 0, ..ballot };
    send_request(
        &follower,
        leader,
        Request::SlowDiskHeartbeat(outdated_ballot),
    )
    .await;
    assert!(!follower.0.has_live_leader(), "of an earlier term");
    send_request(&follower, leader, Request::SlowDiskHeartbeat(ballot)).await;
    assert!(follower.0.has_live_leader());
    // `pretend_stalled` backdates the start of a write on the uptime clock, which cannot go below
    // 0. So a stall of over two seconds can be simulated only after two seconds of uptime.
    eventually("time to stall", || {
        (Uptime::now().as_millis() > 2001).then_some(())
    })
    .await;
    leader_group.0.log.pretend_stalled(2001);
    assert!(!leader_group.0.has_live_leader());
    cluster.close();
}

#[tokio::test]
async fn an_unexpected_raft_shutdown_runs_the_fatal_error_callback() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let on_fatal_error =
        Box::new(move |error: &JournalError| sender.send(error.to_string()).unwrap());
    let group = open_with_error_callback(dir.path(), on_fatal_error).await;
    group.0.raft.shutdown().await.unwrap();
    assert!(receiver.await.unwrap().contains("the control group ended"));
    assert!(is_unavailable(&group.propose(put_bucket("late")).await));
    group.close();
}
