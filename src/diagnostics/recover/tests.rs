//! Tests whether a surviving node may continue alone after Raft voters are lost, and which voters
//! count as lost.

use std::collections::BTreeMap;

use super::{PeerResponse, Refusal, find_lost_voters};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_control::recover::SurvivorState;
use ringfort_control::types::{EntryId, Members};
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::control::{ClusterIdentity, Command, State};

fn entry_id(index: u64) -> Option<EntryId> {
    Some(EntryId {
        term: 2,
        node: 1,
        index,
    })
}

/// Builds the state of the survivor, node 1. Its last log entry has index 5. Its Raft group has the
/// given voters, and node 9 as a learner.
fn survivor_with_voters(voters: &[u64]) -> SurvivorState {
    let mut state = State::default();
    let identity = ClusterIdentity {
        cluster: ClusterId(1),
        first_node: NodeId(1),
        created_ms: 1,
        context_secret: [3; 32],
    };
    state.apply(Command::Bootstrap(identity)).unwrap();
    let members = Members {
        voters: vec![voters.iter().copied().collect()],
        learners: [9].into(),
    };
    SurvivorState {
        last_entry: entry_id(5),
        last_committed: entry_id(5),
        members,
        state,
        log_summary: LogSummary::default(),
    }
}

fn lost_voters(
    survivor: &SurvivorState,
    responses: &[(u64, PeerResponse)],
) -> Result<Vec<u64>, Refusal> {
    let responses: BTreeMap<_, _> = responses
        .iter()
        .map(|(node, response)| (NodeId(*node), response.clone()))
        .collect();
    Ok(find_lost_voters(NodeId(1), true, survivor, &responses)?
        .into_iter()
        .map(|node| node.0)
        .collect())
}

fn unresponsive() -> PeerResponse {
    PeerResponse::Unresponsive("it is gone".to_owned())
}

#[test]
fn unresponsive_voters_count_as_lost() {
    let survivor_of_three = survivor_with_voters(&[1, 2, 3]);
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, unresponsive()), (3, unresponsive())]
        ),
        Ok(vec![2, 3])
    );
    // A learner never counts as lost, whether it responds or not, because it has no vote.
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[
                (2, unresponsive()),
                (3, unresponsive()),
                (9, unresponsive())
            ]
        ),
        Ok(vec![2, 3])
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[
                (2, unresponsive()),
                (3, unresponsive()),
                (9, PeerResponse::Up(entry_id(4)))
            ]
        ),
        Ok(vec![2, 3])
    );
    let survivor_of_five = survivor_with_voters(&[1, 2, 3, 4, 5]);
    let only_node_2_is_up = [
        (2, PeerResponse::Up(entry_id(5))),
        (3, unresponsive()),
        (4, unresponsive()),
        (5, unresponsive()),
    ];
    assert_eq!(
        lost_voters(&survivor_of_five, &only_node_2_is_up),
        Ok(vec![3, 4, 5])
    );
    // The survivor itself need not be a voter.
    assert_eq!(
        lost_voters(
            &survivor_with_voters(&[2, 3, 4]),
            &[
                (2, unresponsive()),
                (3, unresponsive()),
                (4, unresponsive())
            ]
        ),
        Ok(vec![2, 3, 4])
    );
}

#[test]
fn recovery_is_refused_if_a_peer_is_ahead_or_a_majority_is_up() {
    let survivor_of_three = survivor_with_voters(&[1, 2, 3]);
    for node in [2, 9] {
        assert_eq!(
            lost_voters(
                &survivor_of_three,
                &[(node, PeerResponse::Up(entry_id(6))), (3, unresponsive())]
            ),
            Err(Refusal::PeerAhead { peer: NodeId(node) })
        );
    }
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, PeerResponse::Up(entry_id(5))), (3, unresponsive())]
        ),
        Err(Refusal::HasMajority)
    );
    assert_eq!(
        lost_voters(&survivor_with_voters(&[1]), &[]),
        Err(Refusal::HasMajority),
        "a lone node has lost nothing"
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, PeerResponse::NewerGeneration), (3, unresponsive())]
        ),
        Err(Refusal::LaterGeneration { peer: NodeId(2) })
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[
                (2, PeerResponse::Removed("gone".to_owned())),
                (3, unresponsive())
            ]
        ),
        Err(Refusal::Removed {
            peer: NodeId(2),
            why: "gone".to_owned()
        })
    );
}

#[test]
fn non_voting_peer_is_neither_part_of_the_majority_nor_lost() {
    let survivor_of_three = survivor_with_voters(&[1, 2, 3]);
    let not_voting = |index| PeerResponse::NotVoting(entry_id(index));
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, not_voting(4)), (3, not_voting(4))]
        ),
        Ok(vec![])
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, not_voting(4)), (3, unresponsive())]
        ),
        Ok(vec![3])
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, not_voting(6)), (3, unresponsive())]
        ),
        Err(Refusal::PeerAhead { peer: NodeId(2) })
    );
    assert_eq!(
        lost_voters(
            &survivor_of_three,
            &[(2, not_voting(4)), (3, PeerResponse::Up(entry_id(5)))]
        ),
        Err(Refusal::HasMajority)
    );

    let only_node_2_votes = [
        (NodeId(2), PeerResponse::Up(entry_id(5))),
        (NodeId(3), unresponsive()),
    ]
    .into();
    assert_eq!(
        find_lost_voters(NodeId(1), false, &survivor_of_three, &only_node_2_votes),
        Ok([NodeId(3)].into())
    );
}

#[test]
fn diverged_peer_allows_recovery_despite_a_majority_and_is_not_lost() {
    let diverged = PeerResponse::Diverged {
        peer_only_buckets: Vec::new(),
        last_change: String::new(),
    };
    assert_eq!(
        lost_voters(
            &survivor_with_voters(&[1, 2, 3]),
            &[(2, PeerResponse::Up(entry_id(5))), (3, diverged)]
        ),
        Ok(vec![])
    );
}
