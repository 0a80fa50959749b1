//! Tests a voter whose journal was rolled back. It has lost votes that it cast and entries that it
//! acknowledged, and must not resume a leadership that it had.

use std::time::Duration;

use crate::consensus::Consensus;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, append_request, bucket_names, copy_files, eventually, leader_ballot, put_bucket,
    send_request,
};
use crate::message::{Appended, Request, Response};
use crate::types::Ballot;
use ringfort_proto::cluster::durability::VoteGuard;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader that is rolled back to a copy of its journal reuses no log index. It votes again only
/// when it has every entry that it may have acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_leader_catches_up_from_a_leader_elected_without_it() {
    let mut cluster = Cluster::with_nodes(3).await;
    let victim = cluster.leader().await;
    cluster.commit(victim, put_bucket("before")).await;
    let peers: Vec<u64> = (1..=3).filter(|node| *node != victim).collect();
    cluster.kill(victim).await;
    let journal_backup = cluster.dirs[&victim].path().join("kept");
    copy_files(&cluster.dir(victim), &journal_backup);
    let group = cluster.start(victim, StartMode::Existing).await;
    cluster.converged_state().await;
    for number in 0..20 {
        let name = format!("b{number}");
        eventually("a leader", || group.leader()).await;
        group.propose(put_bucket(name)).await.unwrap();
    }
    drop(group);
    cluster.kill(victim).await;
    std::fs::remove_dir_all(cluster.dir(victim)).unwrap();
    std::fs::rename(&journal_backup, cluster.dir(victim)).unwrap();
    let group = cluster
        .start_with(victim, StartMode::Existing, VoteGuard::CollectingTerms)
        .await;
    // The node no longer considers itself the leader, and refuses votes, pre-votes and entries.
    assert_eq!(group.leader(), None);
    let peer = peers[0];
    let term = cluster.node(peer).status().term;
    let ballot = Ballot {
        term: term + 5,
        node: peer,
        committed: false,
    };
    let vote = || Request::Vote {
        ballot,
        last: cluster.node(peer).0.last_entry(),
    };
    std::assert_matches!(
        send_request(&group, peer, vote()).await,
        Response::Unable(_)
    );
    assert_eq!(
        send_request(
            &group,
            peer,
            Request::PreVoteCheck {
                last: cluster.node(peer).0.last_entry()
            }
        )
        .await,
        Response::PreVoteGranted(false)
    );
    let heartbeat = |term| append_request(leader_ballot(term, peer), Vec::new());
    std::assert_matches!(
        send_request(&group, peer, heartbeat(term)).await,
        Response::Unable(_)
    );
    let safe_term = loop {
        if let Some(safe_term) = group.lowest_safe_term(STATUS_TIMEOUT).await {
            break safe_term;
        }
    };
    assert!(safe_term > term, "{safe_term} {term}");
    group.set_vote_guard(VoteGuard::CatchingUp { safe_term });
    let higher_vote_response = Response::Appended(Appended::HigherVote(Ballot {
        term: safe_term,
        node: victim,
        committed: false,
    }));
    assert_eq!(
        send_request(&group, peer, heartbeat(safe_term - 1)).await,
        higher_vote_response
    );
    eventually("a voter that is caught up", || {
        (group.vote_guard() == VoteGuard::Unrestricted).then_some(())
    })
    .await;
    assert!(
        group
            .0
            .last_entry()
            .is_some_and(|last| last.term >= safe_term)
    );
    let state = cluster.converged_state().await;
    let buckets = bucket_names(&state);
    assert!(buckets.contains(&"before"), "{buckets:?}");
    assert!(
        (0..20).all(|n| buckets.contains(&format!("b{n}").as_str())),
        "{buckets:?}"
    );
    cluster.close();
}

/// A majority of responses is not enough to determine in which terms a node may have voted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lowest_safe_term_needs_a_response_from_every_other_voter() {
    let cluster = Cluster::with_nodes(3).await;
    let node_1 = cluster.node(1);
    let unreachable_voter = 3;
    assert!(node_1.has_other_voters());
    let peer_terms = [2, 3].map(|node| cluster.node(node).status().term);
    assert!(
        node_1
            .lowest_safe_term(STATUS_TIMEOUT)
            .await
            .is_some_and(|safe_term| safe_term > peer_terms.into_iter().max().unwrap())
    );
    cluster.cut(1, unreachable_voter);
    assert_eq!(
        node_1.lowest_safe_term(Duration::from_millis(200)).await,
        None
    );
    cluster.heal();
    cluster.close();
}
