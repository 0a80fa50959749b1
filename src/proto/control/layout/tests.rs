//! Tests that layout plans follow changes of membership. `properties` checks the invariants after
//! random sequences of commands.

use std::collections::BTreeSet;

use proptest::prelude::{any, prop};
use proptest::proptest;
use proptest::test_runner::Config;

use crate::applied::Applied;
use crate::cluster::ring::transition;
use crate::control::members::tests::{admission, one_node_cluster};
use crate::control::members::{Admission, ClusterChange, LayoutCommit, MemberState};
use crate::control::part::{Drain, NodeDeparture};
use crate::control::tests::fixtures::{new_invite, remove_node};
use crate::control::{Command, State};
use crate::kv::bucket::Definition;
use crate::refusal::Refused;
use ringfort_base::checksum;
use ringfort_base::id::NodeId;
use ringfort_test_deps::rounds;

mod properties;

fn change(state: &mut State, change: ClusterChange) -> Result<Applied, Refused> {
    state.apply(Command::Cluster(change))
}

/// Builds a command to leave, remove or replace a node, without the check for concurrent
/// departures.
fn departure(part: NodeDeparture) -> ClusterChange {
    ClusterChange::Parting { part, seen: None }
}

fn join(state: &mut State) -> NodeId {
    join_in_place_of(state, None)
}

/// Admits a node, with an invite that may name a node to replace.
fn join_in_place_of(state: &mut State, old: Option<NodeId>) -> NodeId {
    let key = u8::try_from(state.next_node).unwrap();
    change(state, new_invite(key, old)).unwrap();
    match change(state, ClusterChange::Admit(Box::new(admission(key, key)))) {
        Ok(Applied::Admitted(node)) => node,
        other => panic!("{other:?}"),
    }
}

fn commit(version: u64) -> ClusterChange {
    ClusterChange::CommitPlan {
        version,
        accept_loss: BTreeSet::new(),
    }
}

/// A node's report that it has adopted the layout and is synced in all lists.
fn full_report(state: &State, node: NodeId) -> ClusterChange {
    let synced = state
        .layout
        .assignments()
        .flat_map(|(p, assignment)| assignment.lists().map(move |list| (p, list.since)))
        .collect();
    ClusterChange::Report {
        node,
        adopted: state.layout.version,
        synced,
    }
}

/// Lets every member report full progress, repeatedly, until the layout stops changing.
pub(in crate::control) fn finish_transitions(state: &mut State) {
    for _ in 0..20 {
        let before = state.clone();
        let nodes: Vec<NodeId> = state.members.keys().copied().collect();
        for node in nodes {
            let report = full_report(state, node);
            let _refused_if_removed: Result<_, _> = change(state, report);
        }
        if *state == before {
            return;
        }
    }
    panic!("it does not come to rest");
}

/// Returns a cluster of three nodes with no layout transition in progress.
pub(crate) fn three_node_cluster() -> State {
    let mut state = one_node_cluster();
    for _ in 0..2 {
        join(&mut state);
    }
    finish_transitions(&mut state);
    state
}

fn member_states(state: &State) -> Vec<(u64, MemberState)> {
    state
        .members
        .iter()
        .map(|(node, member)| (node.0, member.state))
        .collect()
}

fn owners(state: &State) -> BTreeSet<u64> {
    state
        .layout
        .assignments()
        .flat_map(|(_, assignment)| assignment.lists())
        .flat_map(|list| &list.owners)
        .map(|node| node.0)
        .collect()
}

/// The current owners of each partition.
pub(in crate::control) fn owner_lists(state: &State) -> Vec<Vec<NodeId>> {
    let assignments = state.layout.assignments();
    assignments
        .map(|(_, it)| it.current.owners.clone())
        .collect()
}

fn with_node_replaced(lists: &[Vec<NodeId>], old: NodeId, new: NodeId) -> Vec<Vec<NodeId>> {
    let substitute = |node: &NodeId| if *node == old { new } else { *node };
    lists
        .iter()
        .map(|list| list.iter().map(substitute).collect())
        .collect()
}

use MemberState::{Joining, Leaving, Member, Removed};

#[test]
fn a_second_node_owns_nothing_until_a_third_comes() {
    let mut state = one_node_cluster();
    join(&mut state);
    finish_transitions(&mut state);
    assert_eq!(
        (member_states(&state), owners(&state)),
        (vec![(1, Member), (2, Joining)], [1].into())
    );
    let sole_owner_name = |state: &State, node| {
        state
            .only_owner_beside(NodeId(node))
            .map(|owner| owner.name.clone())
    };
    assert_eq!(
        (sole_owner_name(&state, 1), sole_owner_name(&state, 2)),
        (None, Some(state.members[&NodeId(1)].name.clone()))
    );
    join(&mut state);
    assert_eq!(
        [1, 2, 3].map(|node| sole_owner_name(&state, node)),
        [None, None, None]
    );
    assert_eq!(owners(&state), [1, 2, 3].into());
    assert_eq!(
        member_states(&state),
        [(1, Member), (2, Joining), (3, Joining)]
    );
    assert!(!state.layout.is_at_rest());
    finish_transitions(&mut state);
    assert!(state.layout.is_at_rest());
    assert_eq!(
        member_states(&state),
        [(1, Member), (2, Member), (3, Member)]
    );
    // A cluster that has grown to three owners can shrink to two on request.
    change(
        &mut state,
        departure(NodeDeparture::Leave { node: NodeId(1) }),
    )
    .unwrap();
    assert_eq!(member_states(&state)[0], (1, Leaving));
    finish_transitions(&mut state);
    assert_eq!(
        (member_states(&state)[0], owners(&state)),
        ((1, Removed), [2, 3].into())
    );
    change(
        &mut state,
        departure(NodeDeparture::Leave { node: NodeId(2) }),
    )
    .unwrap();
    finish_transitions(&mut state);
    assert_eq!(owners(&state), [3].into());
    let last_node = NodeId(3);
    assert_eq!(
        change(
            &mut state,
            departure(NodeDeparture::Leave { node: last_node })
        ),
        Err(Refused::LastNode(last_node))
    );
    assert_eq!(
        change(&mut state, remove_node(last_node, true)),
        Err(Refused::LastNode(last_node))
    );
    let set_zero_weight = ClusterChange::Alter {
        node: last_node,
        zone: None,
        weight: Some(0),
    };
    assert_eq!(
        change(&mut state, set_zero_weight),
        Err(Refused::LastNode(last_node))
    );
}

#[test]
fn an_operator_can_commit_a_plan_with_two_owners() {
    let mut state = one_node_cluster();
    join(&mut state);
    assert_eq!(
        change(&mut state, ClusterChange::StagePlan),
        Ok(Applied::Changed)
    );
    assert!(
        state.only_owner_beside(NodeId(2)).is_none(),
        "it waits for the operator"
    );
    assert_eq!(owners(&state), [1].into());
    let live = [NodeId(1), NodeId(2)].into();
    assert_eq!(state.preview(&live).unwrap().moves.len(), 256);
    let stale = commit(9);
    assert_eq!(
        change(&mut state, stale),
        Err(Refused::PlanNotStaged {
            given: 9,
            staged: Some(1)
        })
    );
    change(&mut state, commit(1)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(
        (owners(&state), member_states(&state)[1]),
        ([1, 2].into(), (2, Member))
    );
    assert!(state.staged.is_none());
}

#[test]
fn with_manual_commits_everything_waits_for_the_operator() {
    let mut state = one_node_cluster();
    change(
        &mut state,
        ClusterChange::SetLayoutCommit(LayoutCommit::Manual),
    )
    .unwrap();
    join(&mut state);
    assert!(state.staged.is_none());
    join(&mut state);
    let version = state.staged.as_ref().as_ref().unwrap().version;
    assert_eq!(owners(&state), [1].into());
    change(&mut state, commit(version)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(owners(&state), [1, 2, 3].into());
    change(
        &mut state,
        departure(NodeDeparture::Leave { node: NodeId(2) }),
    )
    .unwrap();
    assert_eq!(
        (member_states(&state)[1], owners(&state).len()),
        ((2, Leaving), 3)
    );
    change(&mut state, ClusterChange::ClearPlan).unwrap();
    assert_eq!(member_states(&state)[1], (2, Member));
    assert_eq!(
        change(&mut state, ClusterChange::ClearPlan),
        Ok(Applied::Unchanged)
    );
}

#[test]
fn a_removal_reports_its_loss_and_proceeds_only_if_that_is_accepted() {
    let mut state = one_node_cluster();
    join(&mut state);
    let node = NodeId(1);
    let remove = |accept_loss| remove_node(node, accept_loss);
    let before = state.clone();
    assert_eq!(
        change(&mut state, remove(false)),
        Err(Refused::WouldLoseData {
            node,
            partitions: 256
        })
    );
    assert!(state == before);
    assert_eq!(change(&mut state, remove(true)), Ok(Applied::Removed));
    finish_transitions(&mut state);
    assert_eq!((owners(&state), state.gone.is_empty()), ([2].into(), true));
    // Removing one of three synced nodes loses no data.
    let mut state = three_node_cluster();
    assert_eq!(change(&mut state, remove(false)), Ok(Applied::Removed));
    finish_transitions(&mut state);
    assert_eq!(
        (owners(&state), member_states(&state)[0]),
        ([2, 3].into(), (1, Removed))
    );
}

#[test]
fn a_join_completes_after_a_dead_owner_is_removed() {
    let mut state = three_node_cluster();
    let fourth = join(&mut state);
    assert!(!state.layout.is_at_rest());
    assert_eq!(
        change(&mut state, remove_node(NodeId(2), false)),
        Ok(Applied::Removed)
    );
    finish_transitions(&mut state);
    assert!(state.layout.is_at_rest());
    assert_eq!(owners(&state), [1, 3, fourth.0].into());
}

#[test]
fn a_third_node_takes_over_when_all_old_and_new_owners_are_removed() {
    let mut state = one_node_cluster();
    let old = NodeId(1);
    let new = join(&mut state);
    change(&mut state, departure(NodeDeparture::Replace { old, new })).unwrap();
    let synced = state
        .layout
        .assignments()
        .map(|(p, assignment)| (p, assignment.target().since))
        .collect();
    let adopted = state.layout.version;
    change(
        &mut state,
        ClusterChange::Report {
            node: new,
            adopted,
            synced,
        },
    )
    .unwrap();
    assert!(state.layout.assignments().all(|(_, assignment)| {
        assignment
            .next
            .as_ref()
            .is_some_and(|next| next.reads_since.is_some())
    }));
    let third = join(&mut state);
    for node in [old, new] {
        change(&mut state, remove_node(node, true)).unwrap();
    }
    finish_transitions(&mut state);
    assert_eq!(
        (owners(&state), state.layout.is_at_rest()),
        ([third.0].into(), true)
    );
}

#[test]
fn a_replacement_takes_the_old_nodes_positions_in_the_preference_lists() {
    let mut state = three_node_cluster();
    let before = owner_lists(&state);
    // With automatic commits, the new node gets partitions as soon as it joins, so it can no longer
    // replace another node.
    let mut auto_commit_state = state.clone();
    let old = NodeId(2);
    let new = join(&mut auto_commit_state);
    assert_eq!(
        change(
            &mut auto_commit_state,
            departure(NodeDeparture::Replace { old, new })
        ),
        Err(Refused::UnfitReplacement { old, new })
    );
    change(
        &mut state,
        ClusterChange::SetLayoutCommit(LayoutCommit::Manual),
    )
    .unwrap();
    assert_eq!(join(&mut state), new);
    change(&mut state, departure(NodeDeparture::Replace { old, new })).unwrap();
    let version = state.staged.as_ref().as_ref().unwrap().version;
    change(&mut state, commit(version)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(owner_lists(&state), with_node_replaced(&before, old, new));
    assert_eq!(member_states(&state)[1], (2, Removed));
}

#[test]
fn a_node_invited_as_a_replacement_takes_exactly_the_old_nodes_positions() {
    let mut state = three_node_cluster();
    let before = owner_lists(&state);
    let old = NodeId(2);
    let new = join_in_place_of(&mut state, Some(old));
    assert_eq!(
        (member_states(&state)[1].1, state.members[&new].replaces),
        (Leaving, None)
    );
    finish_transitions(&mut state);
    assert_eq!(owner_lists(&state), with_node_replaced(&before, old, new));
    assert_eq!(
        (member_states(&state)[1], member_states(&state)[3]),
        ((2, Removed), (new.0, Member))
    );
}

#[test]
fn a_replacement_for_an_already_removed_node_joins_normally() {
    let mut state = three_node_cluster();
    let old = NodeId(2);
    change(&mut state, new_invite(9, Some(old))).unwrap();
    change(&mut state, remove_node(old, false)).unwrap();
    finish_transitions(&mut state);
    let Ok(Applied::Admitted(new)) =
        change(&mut state, ClusterChange::Admit(Box::new(admission(9, 9))))
    else {
        panic!()
    };
    finish_transitions(&mut state);
    assert_eq!(owners(&state), [1, 3, new.0].into());
    let invite_for_removed_node = new_invite(8, Some(old));
    std::assert_matches!(
        change(&mut state, invite_for_removed_node),
        Err(Refused::NotFound { .. })
    );
}

#[test]
fn a_replacement_waits_for_the_running_layout_transition() {
    let mut state = three_node_cluster();
    let fourth = join(&mut state);
    // Advance the transition until reads use the new preference lists, which no plan may then
    // change.
    let report = full_report(&state, fourth);
    change(&mut state, report).unwrap();
    assert!(!state.layout.is_at_rest());
    let new = join_in_place_of(&mut state, Some(NodeId(1)));
    finish_transitions(&mut state);
    assert_eq!(
        (owners(&state), state.members[&new].replaces),
        ([2, 3, fourth.0, new.0].into(), None)
    );
    assert_eq!(member_states(&state)[0], (1, Removed));
}

#[test]
fn the_second_of_two_concurrent_leaves_is_checked_again() {
    let mut state = three_node_cluster();
    let seen = Some(state.partings);
    let leave = |node, seen| ClusterChange::Parting {
        part: NodeDeparture::Leave { node: NodeId(node) },
        seen,
    };
    change(&mut state, leave(2, seen)).unwrap();
    assert_eq!(
        change(&mut state, leave(3, seen)),
        Err(Refused::ConcurrentLeave)
    );
    assert_eq!(member_states(&state)[2], (3, Member));
    let seen = Some(state.partings);
    assert_eq!(change(&mut state, leave(3, seen)), Ok(Applied::Changed));
}

#[test]
fn a_drain_records_its_reason_and_can_be_ended() {
    let mut state = three_node_cluster();
    let node = NodeId(2);
    let drain = |reason: &str| ClusterChange::Drain {
        node,
        drain: Some(Drain {
            reason: reason.into(),
            until_ms: Some(7),
        }),
    };
    assert_eq!(
        change(&mut state, drain("a new disk")),
        Ok(Applied::Changed)
    );
    assert_eq!(
        change(&mut state, drain("a new disk")),
        Ok(Applied::Unchanged)
    );
    assert_eq!(
        state.members[&node]
            .drain
            .as_ref()
            .map(|drain| drain.reason.as_str()),
        Some("a new disk")
    );
    for invalid_reason in ["a\nb", &"x".repeat(201)] {
        std::assert_matches!(
            change(&mut state, drain(invalid_reason)),
            Err(Refused::BadName(_))
        );
    }
    assert_eq!(
        change(&mut state, ClusterChange::Drain { node, drain: None }),
        Ok(Applied::Changed)
    );
    assert_eq!(
        (state.members[&node].drain.clone(), owners(&state).len()),
        (None, 3)
    );
}

#[test]
fn a_quorum_change_needs_a_transition_only_with_several_owners() {
    let mut state = one_node_cluster();
    let put = |n, r, w| Command::PutBucket {
        name: "a".into(),
        definition: Definition {
            n,
            r,
            w,
            ..Definition::default()
        },
    };
    state.apply(put(3, 2, 2)).unwrap();
    // On a single node all values of `n`, `r` and `w` behave alike, so the change needs no
    // transition.
    assert_eq!(state.apply(put(3, 3, 1)), Ok(Applied::Changed));
    assert_eq!(
        (state.buckets["a"].numbers.old, state.layout.is_at_rest()),
        (None, true)
    );
    for _ in 0..2 {
        join(&mut state);
    }
    finish_transitions(&mut state);
    assert_eq!(state.apply(put(3, 2, 2)), Ok(Applied::Changed));
    assert!(state.buckets["a"].numbers.old.is_some());
    assert!(!state.layout.is_at_rest());
    let before = state.clone();
    assert_eq!(
        state.apply(put(3, 1, 3)),
        Err(Refused::Layout(transition::Refused::Changing))
    );
    assert!(state == before);
    finish_transitions(&mut state);
    assert_eq!(
        (state.buckets["a"].numbers.old, state.layout.is_at_rest()),
        (None, true)
    );
}

#[test]
fn a_recovery_must_raise_the_generation() {
    let mut state = one_node_cluster();
    assert_eq!(
        change(&mut state, ClusterChange::Recovered { generation: 2 }),
        Ok(Applied::Changed)
    );
    let refused = Refused::OldGeneration { given: 2, known: 2 };
    assert_eq!(
        change(&mut state, ClusterChange::Recovered { generation: 2 }),
        Err(refused)
    );
}

#[test]
fn the_preference_lists_of_a_fixed_command_sequence_match_a_golden_digest() {
    // The digest must never change: a node of a later release applies the same commands, and must
    // compute the same owners.
    let mut state = one_node_cluster();
    for _ in 0..6 {
        join(&mut state);
        finish_transitions(&mut state);
    }
    change(
        &mut state,
        departure(NodeDeparture::Leave { node: NodeId(3) }),
    )
    .unwrap();
    finish_transitions(&mut state);
    let lists = owner_lists(&state);
    let digest = checksum::sha256_u64(&[&postcard::to_vec(&lists).unwrap()]);
    assert_eq!(format!("{digest:016x}"), "c2db87c4b66b2204");
}
