//! Splits, frozen leaders, lanes that carry one way, and processes that are killed: one history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::consensus::{Consensus, ProposeError};
use crate::group::StartMode;
use crate::group::tests::{Cluster, Net, ask, eventually, is_refusal, names, open_with, put};
use crate::message::Request;
use crate::task::spawn;
use crate::types::Ballot;
use ringfort_base::limits::CONTROL_LEASE;
use ringfort_base::time::{self, Uptime};
use ringfort_proto::applied::Applied;
use ringfort_store::journal::JournalError;

type Outcomes = BTreeMap<String, Result<Applied, ProposeError>>;

/// Gives commands to one node after the other until it is told to stop; what each was told.
async fn write(net: Arc<Net>, writer: u64, stop: Arc<AtomicBool>) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let Some(group) = net.node(1 + (writer + round) % 3) else {
            tokio::task::yield_now().await;
            continue;
        };
        let name = format!("w{writer}-{round}");
        let outcome = group.propose(put(name.clone())).await;
        outcomes.insert(name, outcome);
    }
    outcomes
}

/// Some more commands are committed, by whoever can.
async fn goes_on(cluster: &Cluster, from: &[u64]) {
    let groups: Vec<_> = from.iter().map(|node| cluster.node(*node)).collect();
    let before = groups
        .iter()
        .map(|group| group.watch().borrow().next)
        .max()
        .unwrap();
    eventually("more commands", || {
        groups
            .iter()
            .all(|it| it.watch().borrow().next > before + 5)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn there_is_one_history_through_splits_kills_frozen_leaders_and_one_way_lanes() {
    let mut cluster = Cluster::of(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|writer| {
            spawn(
                "control command",
                write(Arc::clone(&cluster.net), writer, Arc::clone(&stop)),
            )
        })
        .collect();
    goes_on(&cluster, &[1, 2, 3]).await;
    let mut hit = 0;
    for fault in 0..4 {
        let leader = cluster.leader().await;
        let others: Vec<_> = (1..=3).filter(|node| *node != leader).collect();
        match fault {
            0 => cluster.isolate(leader),
            1 => cluster.freeze(leader),
            2 => others.iter().for_each(|to| cluster.cut(leader, *to)),
            _ => cluster.kill(leader).await,
        }
        goes_on(&cluster, &others).await;
        hit += u32::from(
            cluster
                .node(others[0])
                .leader()
                .is_some_and(|now| now.0 != leader),
        );
        cluster.heal();
        if fault == 3 {
            cluster.start(leader, StartMode::Known).await;
        }
        goes_on(&cluster, &[1, 2, 3]).await;
    }
    assert_eq!(hit, 4, "every fault took the lead from a leader");
    stop.store(true, Ordering::Relaxed);
    let mut outcomes = Outcomes::new();
    for writer in writers {
        outcomes.extend(writer.await.unwrap());
    }
    let state = cluster.agree().await;
    let mut acked = 0;
    for (name, outcome) in &outcomes {
        let there = state.buckets.contains_key(name);
        match outcome {
            Ok(Applied::Made) => {
                assert!(there, "{name} was acked and is lost");
                acked += 1;
            }
            Err(ProposeError::Unknown) => {}
            outcome if is_refusal(outcome) => {
                assert!(!there, "{name} was refused and is there: {outcome:?}")
            }
            outcome => panic!("{name}: {outcome:?}"),
        }
    }
    assert!(acked > 50, "{acked} acked");
    assert!(names(&state).len() >= acked, "{acked} acked");
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_was_cut_off_or_receives_nothing_does_not_depose_the_leader() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let led = cluster.node(leader);
    let quiet = if leader == 3 { 2 } else { 3 };
    let term = led.status().term;
    let cut_off = cluster.node(quiet);
    let still = || (led.status().term, led.leader()) == (term, Some(led.0.me));
    for one_way in [false, true] {
        if one_way {
            // It is heard, and hears nothing from the leader.
            cluster.cut(leader, quiet);
        } else {
            cluster.isolate(quiet);
        }
        eventually("it hears no leader", || {
            (!cut_off.0.has_live_leader()).then_some(())
        })
        .await;
        // Long enough for several attempts.
        let until = time::mono() + 4 * CONTROL_LEASE;
        eventually("time to try", || (time::mono() > until).then_some(())).await;
        assert_eq!(cut_off.status().term, term, "it raised its term");
        let name = format!("meanwhile-{one_way}");
        led.propose(put(name.clone())).await.unwrap();
        cluster.heal();
        eventually("it is back", || {
            cut_off.state().buckets.contains_key(&name).then_some(())
        })
        .await;
        assert!(still(), "the leader was deposed: {:?}", led.status());
    }
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_all_lanes_cut_every_node_refuses_within_two_seconds_with_a_reason() {
    let cluster = Cluster::of(3).await;
    cluster.leader().await;
    (1..=3).for_each(|node| cluster.isolate(node));
    let leader = cluster
        .all()
        .into_iter()
        .find(|group| group.0.leader_ballot().is_some())
        .unwrap();
    // `timeout` polls the proposal before its own timer, so a stalled machine cannot fail this.
    let outcome = tokio::time::timeout(Duration::from_secs(2), leader.propose(put("cut")))
        .await
        .unwrap();
    assert!(is_refusal(&outcome), "{outcome:?}");

    // When their lease is over, all of them know.
    for group in cluster.all() {
        eventually("no contact", || {
            group
                .contact_age()
                .is_none_or(|age| age > Duration::from_secs(2))
                .then_some(())
        })
        .await;
        assert_eq!(group.leader(), None);
        let outcome = tokio::time::timeout(Duration::from_secs(2), group.propose(put("late")))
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
    cluster.heal();
    assert_eq!(
        cluster.node(2).propose(put("healed")).await,
        Ok(Applied::Made)
    );
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_slow_disk_sends_heartbeats_for_two_seconds_and_then_steps_down() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let led = cluster.node(leader);
    eventually("it is heard", || led.0.has_live_leader().then_some(())).await;
    led.0.log.pretend_stalled(1000);
    assert!(led.0.has_live_leader());
    // Its word counts as a heartbeat: here instead of those that would not come.
    let follower = cluster.node(if leader == 1 { 2 } else { 1 });
    let ballot = led.0.leader_ballot().unwrap();
    cluster.isolate(follower.0.me.0);
    eventually("it hears nobody", || {
        (!follower.0.has_live_leader()).then_some(())
    })
    .await;
    let outdated = Ballot { term: 0, ..ballot };
    ask(&follower, leader, Request::StillLeads(outdated)).await;
    assert!(!follower.0.has_live_leader(), "of an earlier term");
    ask(&follower, leader, Request::StillLeads(ballot)).await;
    assert!(follower.0.has_live_leader());
    // What lasts for two seconds did not begin before the clock did.
    eventually("time to stall", || {
        (Uptime::now().as_millis() > 2001).then_some(())
    })
    .await;
    led.0.log.pretend_stalled(2001);
    assert!(!led.0.has_live_leader());
    cluster.close();
}

#[tokio::test]
async fn a_group_that_ends_by_itself_ends_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let on_poison = Box::new(move |error: &JournalError| sender.send(error.to_string()).unwrap());
    let group = open_with(dir.path(), on_poison).await;
    group.0.raft.shutdown().await.unwrap();
    assert!(receiver.await.unwrap().contains("the control group ended"));
    assert!(is_refusal(&group.propose(put("late")).await));
    group.close();
}
