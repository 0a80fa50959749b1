//! Tests the choice of Raft voters as members join, fail and leave.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Candidate, GroupMembership, VOTER_DOWN_TIMEOUT_MS, VoterChange, check_removal, is_majority,
    next_change,
};
use crate::control::State;
use ringfort_base::id::NodeId;

fn node_ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Builds the members from pairs of node id and zone.
fn members(node_zones: &[(u64, &str)]) -> BTreeMap<NodeId, Candidate> {
    let candidate = |zone: &str| Candidate {
        zone: zone.to_owned(),
        is_leaving: false,
    };
    node_zones
        .iter()
        .map(|(node, zone)| (NodeId(*node), candidate(zone)))
        .collect()
}

fn membership(voters: &[u64], learners: &[u64]) -> GroupMembership {
    GroupMembership {
        voter_sets: vec![node_ids(voters)],
        learners: node_ids(learners),
        caught_up_learners: node_ids(learners),
    }
}

/// Builds the downtimes from pairs of node id and milliseconds.
fn downtimes(nodes: &[(u64, u64)]) -> BTreeMap<NodeId, u64> {
    nodes
        .iter()
        .map(|(node, down_ms)| (NodeId(*node), *down_ms))
        .collect()
}

fn set_voters(voters: &[u64]) -> Option<VoterChange> {
    Some(VoterChange::SetVoters(node_ids(voters)))
}

/// The next change when node 1 is the leader and all members are up.
fn next_change_all_up(
    members: &BTreeMap<NodeId, Candidate>,
    membership: &GroupMembership,
) -> Option<VoterChange> {
    next_change(members, &downtimes(&[]), membership, NodeId(1))
}

const FOUR_MEMBERS: [(u64, &str); 4] = [(1, "a"), (2, "a"), (3, "b"), (4, "c")];

#[test]
fn a_second_member_stays_a_learner_and_a_third_makes_all_three_voters() {
    let two_members = members(&FOUR_MEMBERS[..2]);
    let add_learner = |node| Some(VoterChange::AddLearner(NodeId(node)));
    assert_eq!(
        next_change_all_up(&two_members, &membership(&[1], &[])),
        add_learner(2)
    );
    assert_eq!(
        next_change_all_up(&two_members, &membership(&[1], &[2])),
        None
    );
    let three_members = members(&FOUR_MEMBERS[..3]);
    assert_eq!(
        next_change_all_up(&three_members, &membership(&[1], &[2])),
        add_learner(3)
    );
    let third_not_caught_up = GroupMembership {
        caught_up_learners: node_ids(&[2]),
        ..membership(&[1], &[2, 3])
    };
    assert_eq!(
        next_change_all_up(&three_members, &third_not_caught_up),
        None,
        "3 has not caught up, and two survive nothing"
    );
    assert_eq!(
        next_change(
            &three_members,
            &downtimes(&[(3, 1)]),
            &membership(&[1], &[2, 3]),
            NodeId(1)
        ),
        None
    );
    assert_eq!(
        next_change_all_up(&three_members, &membership(&[1], &[2, 3])),
        set_voters(&[1, 2, 3])
    );
}

#[test]
fn zones_affect_the_choice_of_new_voters_but_replace_no_current_voter() {
    let four_members = members(&FOUR_MEMBERS);
    assert_eq!(
        next_change_all_up(&four_members, &membership(&[1], &[2, 3, 4])),
        set_voters(&[1, 3, 4])
    );
    assert_eq!(
        next_change_all_up(&four_members, &membership(&[1, 2, 3], &[4])),
        None
    );
    let one_zone = members(&[(1, "a"), (2, "a"), (3, "a")]);
    assert_eq!(
        next_change_all_up(&one_zone, &membership(&[1], &[2, 3])),
        set_voters(&[1, 2, 3])
    );
}

#[test]
fn a_voter_is_replaced_when_it_is_down_for_long_leaves_or_is_removed() {
    let four_members = members(&FOUR_MEMBERS);
    let three_voters = membership(&[1, 2, 3], &[4]);
    assert_eq!(
        next_change(
            &four_members,
            &downtimes(&[(3, VOTER_DOWN_TIMEOUT_MS - 1)]),
            &three_voters,
            NodeId(1)
        ),
        None
    );
    assert_eq!(
        next_change(
            &four_members,
            &downtimes(&[(3, VOTER_DOWN_TIMEOUT_MS)]),
            &three_voters,
            NodeId(1)
        ),
        set_voters(&[1, 2, 4])
    );
    assert_eq!(
        next_change(
            &four_members,
            &downtimes(&[(3, VOTER_DOWN_TIMEOUT_MS), (4, 1)]),
            &three_voters,
            NodeId(1)
        ),
        None,
        "nobody takes it"
    );
    let mut with_node_2_leaving = four_members.clone();
    with_node_2_leaving.get_mut(&NodeId(2)).unwrap().is_leaving = true;
    assert_eq!(
        next_change_all_up(&with_node_2_leaving, &three_voters),
        set_voters(&[1, 3, 4])
    );
    let with_node_2_removed = members(&[(1, "a"), (3, "b"), (4, "c")]);
    assert_eq!(
        next_change_all_up(&with_node_2_removed, &three_voters),
        set_voters(&[1, 3, 4])
    );
    let remove_learner = Some(VoterChange::RemoveLearner(NodeId(2)));
    assert_eq!(
        next_change_all_up(&with_node_2_removed, &membership(&[1, 3, 4], &[2])),
        remove_learner
    );
}

#[test]
fn voters_are_replaced_one_at_a_time_starting_with_the_longest_down() {
    let five_members = members(&[(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e")]);
    let down_ms = downtimes(&[(2, VOTER_DOWN_TIMEOUT_MS), (3, 2 * VOTER_DOWN_TIMEOUT_MS)]);
    assert_eq!(
        next_change(
            &five_members,
            &down_ms,
            &membership(&[1, 2, 3], &[4, 5]),
            NodeId(1)
        ),
        set_voters(&[1, 2, 4])
    );
    // A change that a former leader left unfinished is completed before any other.
    let joint_membership = GroupMembership {
        voter_sets: vec![node_ids(&[1, 2, 3]), node_ids(&[1, 2, 4])],
        ..membership(&[], &[5])
    };
    assert_eq!(
        next_change(&five_members, &down_ms, &joint_membership, NodeId(1)),
        set_voters(&[1, 2, 4])
    );
}

#[test]
fn the_leader_becomes_the_only_voter_when_two_members_remain() {
    let two_members = members(&FOUR_MEMBERS[1..3]);
    assert_eq!(
        next_change(
            &two_members,
            &downtimes(&[]),
            &membership(&[1, 2, 3], &[]),
            NodeId(3)
        ),
        set_voters(&[3])
    );
    assert_eq!(
        next_change(
            &two_members,
            &downtimes(&[]),
            &membership(&[3], &[1, 2]),
            NodeId(3)
        ),
        Some(VoterChange::RemoveLearner(NodeId(1)))
    );
}

#[test]
fn removing_one_of_three_voters_is_refused_while_another_is_down() {
    let error = check_removal(
        &State::default(),
        NodeId(2),
        &node_ids(&[1, 2, 3]),
        &node_ids(&[3]),
    )
    .unwrap_err()
    .to_string();
    assert!(error.contains("machine 2 is one of 3 voters"), "{error}");
    assert!(error.contains("machine 3 is down"), "{error}");
    assert!(
        error.contains("1 would be left of the 2 that a change needs"),
        "{error}"
    );
    assert_eq!(
        check_removal(
            &State::default(),
            NodeId(3),
            &node_ids(&[1, 2, 3]),
            &node_ids(&[3])
        ),
        Ok(()),
        "the one that is down may go"
    );
    assert_eq!(
        check_removal(
            &State::default(),
            NodeId(2),
            &node_ids(&[1, 2, 3]),
            &node_ids(&[])
        ),
        Ok(())
    );
    assert_eq!(
        check_removal(
            &State::default(),
            NodeId(4),
            &node_ids(&[1, 2, 3]),
            &node_ids(&[3])
        ),
        Ok(()),
        "it has no vote"
    );
}

#[test]
fn a_majority_is_more_than_half_of_every_voter_set() {
    let voters = [node_ids(&[1, 2, 3]), node_ids(&[3, 4, 5])];
    let are_majority = |nodes: &'static [u64]| is_majority(&voters, |node| nodes.contains(&node.0));
    assert!(!are_majority(&[1, 2]));
    assert!(!are_majority(&[1, 2, 4]));
    assert!(are_majority(&[1, 3, 4]));
    assert!(are_majority(&[2, 3, 5]));
    assert!(!is_majority(&[node_ids(&[1, 2])], |node| node.0 == 1));
}

#[test]
fn a_removed_voter_loses_its_vote_even_without_a_successor() {
    let remaining_members = members(&[(1, "a"), (2, "a"), (4, "a")]);
    let change_for =
        |membership, down_ms| next_change(&remaining_members, &down_ms, &membership, NodeId(2));
    assert_eq!(
        change_for(membership(&[1, 2, 3], &[4]), downtimes(&[(4, 1)])),
        set_voters(&[2])
    );
    assert_eq!(
        change_for(membership(&[2], &[1, 3, 4]), downtimes(&[(4, 1)])),
        Some(VoterChange::RemoveLearner(NodeId(3)))
    );
    assert_eq!(
        change_for(membership(&[2], &[1, 4]), downtimes(&[])),
        set_voters(&[1, 2, 4])
    );
}
