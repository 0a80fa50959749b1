//! From one node to several, through restarts of all, and from a survivor on.

use std::time::Duration;

use crate::consensus::{Consensus, ProposeError};
use crate::group::StartMode;
use crate::group::tests::{Cluster, ask, eventually, many_columns, names, put, recovery, remove};
use crate::message::{Proposed, Request, Response, ResponseFrame, Role};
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
async fn a_lone_directory_grows_to_three_and_every_node_takes_commands_before_and_after_a_restart_of_all()
 {
    let mut cluster = Cluster::of_one().await;
    cluster.commit(1, put("alone")).await;
    cluster.restart(1).await;
    cluster.join(2).await;
    cluster.set_members(&[1, 2]).await;
    let second = cluster.node(2);
    eventually("its copy", || {
        second.state().buckets.contains_key("alone").then_some(())
    })
    .await;
    assert_eq!(
        (second.status().role, second.voters()),
        (Role::Learner, vec![NodeId(1)])
    );
    assert_eq!(second.propose(put("by a learner")).await, Err(bad_name()));
    assert_eq!(second.propose(put("by-a-learner")).await, Ok(Applied::Made));
    assert!(
        second.state().buckets.contains_key("by-a-learner"),
        "shown where it was given"
    );
    cluster.join(3).await;
    cluster.set_members(&[1, 2, 3]).await;
    for node in 1..=3 {
        let group = cluster.node(node);
        assert_eq!(
            group.propose(put(format!("by-{node}"))).await,
            Ok(Applied::Made)
        );
        assert_eq!(
            group.propose(put(format!("by-{node}"))).await,
            Ok(Applied::Unchanged)
        );
        assert_eq!(
            names(&group.state()).len(),
            2 + usize::try_from(node).unwrap()
        );
        let missing = Refused::NotFound {
            what: "bucket",
            name: "none".into(),
        };
        assert_eq!(
            group.propose(remove("none")).await,
            Err(ProposeError::Refused(missing))
        );
        group.catch_up().await.unwrap();
        eventually("contact", || {
            group
                .contact_age()
                .filter(|age| *age < Duration::from_secs(2))
        })
        .await;
    }
    let before = cluster.agree().await;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    for node in 1..=3 {
        cluster.start(node, StartMode::Known).await;
    }
    cluster.leader().await;
    assert_eq!(
        cluster.node(2).propose(put("after")).await,
        Ok(Applied::Made)
    );
    let after = cluster.agree().await;
    assert_eq!(names(&after).len(), names(&before).len() + 1);
    cluster.close();
}

fn bad_name() -> ProposeError {
    let error = ringfort_proto::kv::key::check_bucket_name("by a learner").unwrap_err();
    ProposeError::Refused(Refused::BadName(error.to_string()))
}

#[tokio::test]
async fn a_sole_voter_stands_at_once_and_has_its_state_when_it_is_open() {
    let mut cluster = Cluster::of_one().await;
    cluster.commit(1, put("a")).await;
    let before = cluster.node(1).state();
    cluster.kill(1).await;
    let began = time::mono();
    let group = cluster.start(1, StartMode::Known).await;
    assert_eq!(group.state(), before);
    assert_eq!(group.contact_age(), Some(Duration::ZERO));
    let term = group.status().term;
    cluster.kill(1).await;
    // Its vote of that life is not for a lead: it must stand, and does so at once.
    let aside = cluster.dirs[&1].path().join("aside");
    recover::recover(&cluster.dir(1), &aside, NodeId(1), recovery(1, &[])).unwrap();
    let group = cluster.start(1, StartMode::Known).await;
    assert!(group.status().term > term);
    assert!(group.status().role == Role::Leader);
    // The time includes disk syncs, so only `tests/run --performance` bounds it.
    if std::env::var_os("RINGFORT_TIMED").is_some() {
        assert!(
            began.elapsed() < 2 * CONTROL_LEASE,
            "it waited for somebody: {:?}",
            began.elapsed()
        );
    }
    cluster.close();
}

/// Enough for a snapshot, in a few commands of which nothing but their own bytes is left.
async fn fill(cluster: &Cluster, node: u64) {
    cluster.commit(node, put("a")).await;
    for round in 0..20 {
        let command = many_columns(round);
        assert_eq!(
            cluster.node(node).propose(command).await,
            Ok(Applied::Changed)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_lacks_what_is_purged_takes_a_snapshot_and_keeps_it() {
    let mut cluster = Cluster::of_one().await;
    fill(&cluster, 1).await;
    for round in 0..100 {
        cluster
            .node(1)
            .propose(put(format!("b{round}")))
            .await
            .unwrap();
    }
    fill(&cluster, 1).await;
    let first = cluster.node(1);
    eventually("a purge", || first.0.metrics().purged).await;
    cluster.join(2).await;
    cluster.set_members(&[1, 2]).await;
    let second = cluster.node(2);
    let state = cluster.node(1).state();
    eventually("its copy", || (second.state() == state).then_some(())).await;
    assert!(second.0.metrics().snapshot.is_some());
    drop(second);
    // What it took is what it starts from, also where nobody is there.
    cluster.isolate(2);
    let second = cluster.restart(2).await;
    assert!(second.state().buckets.contains_key("b99"));
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_two_of_three_voters_are_lost_a_survivor_goes_on_and_what_is_old_counts_no_more() {
    let mut cluster = Cluster::of(3).await;
    cluster.join(4).await;
    cluster.set_members(&[1, 2, 3, 4]).await;
    let survivor = if cluster.leader().await == 3 { 2 } else { 3 };
    cluster.commit(survivor, put("kept")).await;
    cluster.agree().await;
    // A learner knows more than the survivor.
    cluster.isolate(survivor);
    cluster.commit(4, put("only-elsewhere")).await;
    let knows_more = cluster.node(4).status().last;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    cluster.heal();
    let dir = cluster.dir(survivor);
    let known = recover::read_survivor(&dir).unwrap();
    assert!(known.last < knows_more, "whoever asks can tell");
    assert!(known.state.generation == 0, "whoever asks can tell");
    assert_eq!(known.members.voters, [[1, 2, 3].into()]);
    assert!(known.committed <= known.last);
    assert!(known.committed.is_some());
    let aside = cluster.dirs[&survivor].path().join("aside");
    assert!(
        recover::recover(&dir, &aside, NodeId(survivor), recovery(0, &[])).is_err(),
        "that generation has begun"
    );
    recover::recover(&dir, &aside, NodeId(survivor), recovery(7, &[])).unwrap();
    let group = cluster.start(survivor, StartMode::Known).await;
    assert_eq!(
        (group.voters(), group.state().generation),
        (vec![NodeId(survivor)], 7)
    );
    assert_eq!(group.propose(put("after")).await, Ok(Applied::Made));
    let asked = group.status_of(NodeId(4), Duration::from_secs(5)).await;
    assert!(asked.is_err(), "what it says is of an old generation");
    // The learner is taken in again, and gives up what only it knew.
    cluster.set_members(&[survivor, 4]).await;
    let state = cluster.agree().await;
    assert_eq!(
        (names(&state), state.generation),
        (vec!["after", "kept"], 7)
    );
    let asked = group
        .status_of(NodeId(4), Duration::from_secs(5))
        .await
        .unwrap();
    assert_eq!((asked.generation, asked.role), (7, Role::Learner));
    // A lost voter that turns up is not heard, whatever it says.
    for request in [
        Request::Status,
        Request::PreVoteCheck { last: knows_more },
        Request::Propose(Blob(put("old").to_bytes().into())),
    ] {
        let frame = request.seal(6);
        let reply = ResponseFrame::unseal(&group.handle(NodeId(1), frame).await).unwrap();
        assert_eq!((reply.answer, reply.generation), (Response::Over, 7));
    }
    let lost = (1..=3).find(|node| *node != survivor).unwrap();
    cluster.start(lost, StartMode::Known).await;
    assert!(cluster.node(lost).propose(put("old")).await.is_err());
    assert!(!group.state().buckets.contains_key("old"));
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_speaks_for_itself_only() {
    let cluster = Cluster::of_one().await;
    let leader = cluster.node(1);
    let me = NodeId(1);
    let by = Attribution {
        name: "ann".into(),
        via: Via::Token,
        from: None,
        at_ms: 1,
    };
    let announcement = Announcement {
        addresses: vec!["a:1".into()],
        url: None,
        release: "9.9.9".into(),
        name: None,
    };
    let report = Command::Cluster(ClusterChange::Report {
        node: me,
        adopted: 1,
        synced: Vec::new(),
    });
    let lost = Command::Cluster(ClusterChange::Lost { node: me });
    let announce = Command::Cluster(ClusterChange::Announce {
        node: me,
        announcement,
    });
    let ordered = |command: &Command| Command::Ordered {
        by: by.clone(),
        what: "does it".into(),
        command: Box::new(command.clone()),
    };
    let give = async |command: &Command, from: NodeId| {
        let request = Request::Propose(Blob(command.to_bytes().into()));
        ask(&leader, from.0, request).await
    };
    let before = leader.state();
    for command in [&report, &ordered(&report), &lost, &announce] {
        let refused = Response::Proposed(Proposed::Unavailable(
            "a node speaks for itself only".into(),
        ));
        assert_eq!(give(command, NodeId(2)).await, refused, "{command:?}");
    }
    assert_eq!(leader.state(), before);
    // Of itself it may, an admin may through any node, and what is no word of a node may come from
    // anywhere.
    for (command, from) in [
        (&report, me),
        (&announce, me),
        (&ordered(&lost), NodeId(2)),
        (&put("b"), NodeId(2)),
    ] {
        let answer = give(command, from).await;
        std::assert_matches!(
            answer,
            Response::Proposed(Proposed::Done { .. }),
            "{command:?}: {answer:?}"
        );
    }
    assert_eq!(leader.state().member(me).unwrap().release, "9.9.9");
    cluster.close();
}
