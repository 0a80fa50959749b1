//! Tests a Raft voter whose log on disk (its journal) was rolled back to an older copy. The voter
//! has lost votes that it cast and entries that it acknowledged. If it was the leader, it must not
//! resume leading.

use std::time::Duration;

use crate::consensus::Consensus;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, append_request, bucket_names, copy_files, eventually, leader_ballot, put_bucket,
    send_request,
};
use crate::message::{AppendOutcome, Request, Response};
use crate::types::Ballot;
use ringfort_proto::cluster::durability::VoteGuard;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader whose journal was rolled back must not reuse any log index. It votes again only after
/// it has received every entry that it may have acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_leader_catches_up_from_a_leader_elected_without_it() {
    let mut cluster = Cluster::with_nodes(3).await;
    let old_leader = cluster.wait_for_leader().await;
    cluster.commit(old_leader, put_bucket("before")).await;
    let peers: Vec<u64> = (1..=3).filter(|node| *node != old_leader).collect();
    cluster.kill(old_leader).await;
    let journal_backup = cluster.dirs[&old_leader].path().join("kept");
    copy_files(&cluster.dir(old_leader), &journal_backup);
    let group = cluster.start(old_leader, StartMode::Existing).await;
    cluster.converged_state().await;
    for bucket_number in 0..20 {
        let name = format!("b{bucket_number}");
        eventually("a leader", || group.leader()).await;
        group.propose(put_bucket(name)).await.unwrap();
    }
    drop(group);
    cluster.kill(old_leader).await;
    std::fs::remove_dir_all(cluster.dir(old_leader)).unwrap();
    std::fs::rename(&journal_backup, cluster.dir(old_leader)).unwrap();
    let group = cluster
        .start_with_vote_guard(old_leader, StartMode::Existing, VoteGuard::CollectingTerms)
        .await;
    // The node no longer considers itself the leader, and refuses votes, pre-votes and entries.
    assert_eq!(group.leader(), None);
    let peer = peers[0];
    let term = cluster.node(peer).status().term;
    let ballot = Ballot {
        term: term + 5,
        node: peer,
        is_committed: false,
    };
    let vote_request = || Request::Vote {
        ballot,
        last_entry: cluster.node(peer).0.last_entry(),
    };
    std::assert_matches!(
        send_request(&group, peer, vote_request()).await,
        Response::Unable(_)
    );
    assert_eq!(
        send_request(
            &group,
            peer,
            Request::PreVoteCheck {
                last_entry: cluster.node(peer).0.last_entry()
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
    let higher_vote_response = Response::Appended(AppendOutcome::HigherVote(Ballot {
        term: safe_term,
        node: old_leader,
        is_committed: false,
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

/// A node that has lost its votes must find the lowest term in which it cannot have voted. Asking
/// only a majority is not enough: it may have voted for a candidate outside that majority, in a
/// term that only the candidate knows.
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
    cluster.cut_link(1, unreachable_voter);
    assert_eq!(
        node_1.lowest_safe_term(Duration::from_millis(200)).await,
        None
    );
    cluster.heal_network();
    cluster.close();
}
