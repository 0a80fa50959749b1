//! Tests of which node may continue alone.

use std::collections::BTreeMap;

use super::{PeerResponse, Refusal, find_lost_voters};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_control::recover::SurvivorState;
use ringfort_control::types::{EntryId, Members};
use ringfort_proto::control::history::Lineage;
use ringfort_proto::control::{ClusterIdentity, Command, State};

fn id(index: u64) -> Option<EntryId> {
    Some(EntryId {
        term: 2,
        node: 1,
        index,
    })
}

/// The state of node 1, whose last entry is 5, in a group of these voters.
fn known(voters: &[u64]) -> SurvivorState {
    let mut state = State::default();
    let identity = ClusterIdentity {
        cluster: ClusterId(1),
        node: NodeId(1),
        at_ms: 1,
        context_secret: [3; 32],
    };
    state.apply(Command::Begin(identity)).unwrap();
    let members = Members {
        voters: vec![voters.iter().copied().collect()],
        learners: [9].into(),
    };
    SurvivorState {
        last: id(5),
        committed: id(5),
        members,
        state,
        lineage: Lineage::default(),
    }
}

fn verdict(known: &SurvivorState, responses: &[(u64, PeerResponse)]) -> Result<Vec<u64>, Refusal> {
    let responses: BTreeMap<_, _> = responses
        .iter()
        .map(|(node, response)| (NodeId(*node), response.clone()))
        .collect();
    Ok(find_lost_voters(NodeId(1), true, known, &responses)?
        .into_iter()
        .map(|node| node.0)
        .collect())
}

fn silent() -> PeerResponse {
    PeerResponse::Silent("it is gone".to_owned())
}

#[test]
fn a_survivor_goes_on_without_the_voters_that_are_silent() {
    let three = known(&[1, 2, 3]);
    assert_eq!(
        verdict(&three, &[(2, silent()), (3, silent())]),
        Ok(vec![2, 3])
    );
    // A learner is never given up, up or silent, because it could not have continued alone.
    assert_eq!(
        verdict(&three, &[(2, silent()), (3, silent()), (9, silent())]),
        Ok(vec![2, 3])
    );
    assert_eq!(
        verdict(
            &three,
            &[(2, silent()), (3, silent()), (9, PeerResponse::Up(id(4)))]
        ),
        Ok(vec![2, 3])
    );
    let five = known(&[1, 2, 3, 4, 5]);
    let one_is_up = [
        (2, PeerResponse::Up(id(5))),
        (3, silent()),
        (4, silent()),
        (5, silent()),
    ];
    assert_eq!(verdict(&five, &one_is_up), Ok(vec![3, 4, 5]));
    // A learner may be all that is left.
    assert_eq!(
        verdict(
            &known(&[2, 3, 4]),
            &[(2, silent()), (3, silent()), (4, silent())]
        ),
        Ok(vec![2, 3, 4])
    );
}

#[test]
fn nobody_goes_on_alone_while_another_one_knows_more_or_a_majority_is_there() {
    let three = known(&[1, 2, 3]);
    for node in [2, 9] {
        assert_eq!(
            verdict(&three, &[(node, PeerResponse::Up(id(6))), (3, silent())]),
            Err(Refusal::PeerAhead { peer: NodeId(node) })
        );
    }
    assert_eq!(
        verdict(&three, &[(2, PeerResponse::Up(id(5))), (3, silent())]),
        Err(Refusal::HasMajority)
    );
    assert_eq!(
        verdict(&known(&[1]), &[]),
        Err(Refusal::HasMajority),
        "a lone node has lost nothing"
    );
    assert_eq!(
        verdict(&three, &[(2, PeerResponse::Later), (3, silent())]),
        Err(Refusal::LaterGeneration { peer: NodeId(2) })
    );
    assert_eq!(
        verdict(
            &three,
            &[(2, PeerResponse::Removed("gone".to_owned())), (3, silent())]
        ),
        Err(Refusal::Removed {
            peer: NodeId(2),
            why: "gone".to_owned()
        })
    );
}

#[test]
fn a_voter_that_has_lost_its_vote_makes_no_majority_and_stays_a_member() {
    let three = known(&[1, 2, 3]);
    let not_voting = |index| PeerResponse::NotVoting(id(index));
    assert_eq!(
        verdict(&three, &[(2, not_voting(4)), (3, not_voting(4))]),
        Ok(vec![])
    );
    assert_eq!(
        verdict(&three, &[(2, not_voting(4)), (3, silent())]),
        Ok(vec![3])
    );
    assert_eq!(
        verdict(&three, &[(2, not_voting(6)), (3, silent())]),
        Err(Refusal::PeerAhead { peer: NodeId(2) })
    );
    assert_eq!(
        verdict(&three, &[(2, not_voting(4)), (3, PeerResponse::Up(id(5)))]),
        Err(Refusal::HasMajority)
    );

    let one_votes = [(NodeId(2), PeerResponse::Up(id(5))), (NodeId(3), silent())].into();
    assert_eq!(
        find_lost_voters(NodeId(1), false, &three, &one_votes),
        Ok([NodeId(3)].into())
    );
}

#[test]
fn a_peer_with_another_history_allows_a_recovery_beside_a_majority_and_stays_a_member() {
    let diverged = PeerResponse::Diverged {
        own_buckets: Vec::new(),
        last_change: String::new(),
    };
    assert_eq!(
        verdict(
            &known(&[1, 2, 3]),
            &[(2, PeerResponse::Up(id(5))), (3, diverged)]
        ),
        Ok(vec![])
    );
}
