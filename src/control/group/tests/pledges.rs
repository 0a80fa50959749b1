//! A voter whose journal went back: it has forgotten votes that it gave and entries that it acked,
//! and leads no more where it led.

use std::time::Duration;

use crate::consensus::Consensus;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, append, ask, copy_files, eventually, leader_ballot, names, put,
};
use crate::message::{Appended, Request, Response};
use crate::types::Ballot;
use ringfort_proto::cluster::durability::VoteGuard;

const WITHIN: Duration = Duration::from_secs(2);

/// Who led as its journal was copied gives out no number twice, and votes when it has all that it
/// may have acked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_went_back_is_caught_up_by_one_that_was_chosen_without_it() {
    let mut cluster = Cluster::of(3).await;
    let victim = cluster.leader().await;
    cluster.commit(victim, put("before")).await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != victim).collect();
    cluster.kill(victim).await;
    let kept = cluster.dirs[&victim].path().join("kept");
    copy_files(&cluster.dir(victim), &kept);
    let group = cluster.start(victim, StartMode::Known).await;
    cluster.agree().await;
    for number in 0..20 {
        let name = format!("b{number}");
        eventually("a leader", || group.leader()).await;
        group.propose(put(name)).await.unwrap();
    }
    drop(group);
    cluster.kill(victim).await;
    std::fs::remove_dir_all(cluster.dir(victim)).unwrap();
    std::fs::rename(&kept, cluster.dir(victim)).unwrap();
    let group = cluster
        .start_with(victim, StartMode::Known, VoteGuard::Broken)
        .await;
    // It promises nothing and says so, and its own word of before that it leads counts no more.
    assert_eq!(group.leader(), None);
    let from = others[0];
    let term = cluster.node(from).status().term;
    let ballot = Ballot {
        term: term + 5,
        node: from,
        committed: false,
    };
    let vote = || Request::Vote {
        ballot,
        last: cluster.node(from).0.last(),
    };
    std::assert_matches!(ask(&group, from, vote()).await, Response::Unable(_));
    assert_eq!(
        ask(
            &group,
            from,
            Request::PreVoteCheck {
                last: cluster.node(from).0.last()
            }
        )
        .await,
        Response::PreVoteGranted(false)
    );
    let heartbeat = |term| append(leader_ballot(term, from), Vec::new());
    std::assert_matches!(
        ask(&group, from, heartbeat(term)).await,
        Response::Unable(_)
    );
    let floor = loop {
        if let Some(floor) = group.term_floor(WITHIN).await {
            break floor;
        }
    };
    assert!(floor > term, "{floor} {term}");
    group.set_vote_guard(VoteGuard::CatchingUp { floor });
    let higher = Response::Appended(Appended::Higher(Ballot {
        term: floor,
        node: victim,
        committed: false,
    }));
    assert_eq!(ask(&group, from, heartbeat(floor - 1)).await, higher);
    eventually("a voter that is caught up", || {
        (group.vote_guard() == VoteGuard::Kept).then_some(())
    })
    .await;
    assert!(group.0.last().is_some_and(|last| last.term >= floor));
    let state = cluster.agree().await;
    let found = names(&state);
    assert!(found.contains(&"before"), "{found:?}");
    assert!(
        (0..20).all(|n| found.contains(&format!("b{n}").as_str())),
        "{found:?}"
    );
    cluster.close();
}

/// Two of three are not enough to say what the third had promised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_floor_is_known_when_all_other_voters_have_spoken() {
    let cluster = Cluster::of(3).await;
    let asking = cluster.node(1);
    let other = 3;
    assert!(asking.has_other_voters());
    let all = [2, 3].map(|node| cluster.node(node).status().term);
    assert!(
        asking
            .term_floor(WITHIN)
            .await
            .is_some_and(|floor| floor > all.into_iter().max().unwrap())
    );
    cluster.cut(1, other);
    assert_eq!(asking.term_floor(Duration::from_millis(200)).await, None);
    cluster.heal();
    cluster.close();
}
