//! Plans follow members; every sequence of commands leaves a state that holds together and is the
//! same from a snapshot.

use std::collections::BTreeSet;

use proptest::prelude::{any, prop};
use proptest::proptest;
use proptest::test_runner::Config;

use crate::applied::Applied;
use crate::cluster::ring::transition;
use crate::control::members::tests::{admission, begun};
use crate::control::members::{Admission, ClusterChange, LayoutCommit, MemberState};
use crate::control::part::{Drain, Part};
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

/// An order to go, whatever happened meanwhile.
fn gone(part: Part) -> ClusterChange {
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

/// Everybody who is alive adopts and syncs until nothing is left to do.
pub(in crate::control) fn finish(state: &mut State) {
    for _ in 0..20 {
        let before = state.clone();
        let nodes: Vec<NodeId> = state.members.keys().copied().collect();
        for node in nodes {
            let report = full_report(state, node);
            let _removed: Result<_, _> = change(state, report);
        }
        if *state == before {
            return;
        }
    }
    panic!("it does not come to rest");
}

/// Three nodes that own everything.
pub(crate) fn grown() -> State {
    let mut state = begun();
    for _ in 0..2 {
        join(&mut state);
    }
    finish(&mut state);
    state
}

fn states(state: &State) -> Vec<(u64, MemberState)> {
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
    assignments.map(|(_, it)| it.now.owners.clone()).collect()
}

fn replaced(lists: &[Vec<NodeId>], old: NodeId, new: NodeId) -> Vec<Vec<NodeId>> {
    let substitute = |node: &NodeId| if *node == old { new } else { *node };
    lists
        .iter()
        .map(|list| list.iter().map(substitute).collect())
        .collect()
}

use MemberState::{Joining, Leaving, Member, Removed};

#[test]
fn a_second_node_owns_nothing_until_a_third_comes() {
    let mut state = begun();
    join(&mut state);
    finish(&mut state);
    assert_eq!(
        (states(&state), owners(&state)),
        (vec![(1, Member), (2, Joining)], [1].into())
    );
    let waits = |state: &State, node| {
        state
            .only_owner_beside(NodeId(node))
            .map(|owner| owner.name.clone())
    };
    assert_eq!(
        (waits(&state, 1), waits(&state, 2)),
        (None, Some(state.members[&NodeId(1)].name.clone()))
    );
    join(&mut state);
    assert_eq!(
        [1, 2, 3].map(|node| waits(&state, node)),
        [None, None, None]
    );
    assert_eq!(owners(&state), [1, 2, 3].into());
    assert_eq!(states(&state), [(1, Member), (2, Joining), (3, Joining)]);
    assert!(!state.layout.is_at_rest());
    finish(&mut state);
    assert!(state.layout.is_at_rest());
    assert_eq!(states(&state), [(1, Member), (2, Member), (3, Member)]);
    // Grown once, it shrinks to two where that is asked for.
    change(&mut state, gone(Part::Leave { node: NodeId(1) })).unwrap();
    assert_eq!(states(&state)[0], (1, Leaving));
    finish(&mut state);
    assert_eq!(
        (states(&state)[0], owners(&state)),
        ((1, Removed), [2, 3].into())
    );
    change(&mut state, gone(Part::Leave { node: NodeId(2) })).unwrap();
    finish(&mut state);
    assert_eq!(owners(&state), [3].into());
    let last = NodeId(3);
    assert_eq!(
        change(&mut state, gone(Part::Leave { node: last })),
        Err(Refused::LastNode(last))
    );
    assert_eq!(
        change(&mut state, remove_node(last, true)),
        Err(Refused::LastNode(last))
    );
    let weight = ClusterChange::Alter {
        node: last,
        zone: None,
        weight: Some(0),
    };
    assert_eq!(change(&mut state, weight), Err(Refused::LastNode(last)));
}

#[test]
fn an_operator_may_insist_on_two() {
    let mut state = begun();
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
        Err(Refused::NoPlan {
            given: 9,
            staged: Some(1)
        })
    );
    change(&mut state, commit(1)).unwrap();
    finish(&mut state);
    assert_eq!(
        (owners(&state), states(&state)[1]),
        ([1, 2].into(), (2, Member))
    );
    assert!(state.staged.is_none());
}

#[test]
fn with_manual_commits_everything_waits_for_the_operator() {
    let mut state = begun();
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
    finish(&mut state);
    assert_eq!(owners(&state), [1, 2, 3].into());
    change(&mut state, gone(Part::Leave { node: NodeId(2) })).unwrap();
    assert_eq!((states(&state)[1], owners(&state).len()), ((2, Leaving), 3));
    change(&mut state, ClusterChange::ClearPlan).unwrap();
    assert_eq!(states(&state)[1], (2, Member));
    assert_eq!(
        change(&mut state, ClusterChange::ClearPlan),
        Ok(Applied::Unchanged)
    );
}

#[test]
fn a_removal_reports_its_loss_and_proceeds_only_if_that_is_accepted() {
    let mut state = begun();
    join(&mut state);
    let node = NodeId(1);
    let remove = |accept_loss| remove_node(node, accept_loss);
    let before = state.clone();
    assert_eq!(
        change(&mut state, remove(false)),
        Err(Refused::WouldLose {
            node,
            partitions: 256
        })
    );
    assert!(state == before);
    assert_eq!(change(&mut state, remove(true)), Ok(Applied::Removed));
    finish(&mut state);
    assert_eq!((owners(&state), state.gone.is_empty()), ([2].into(), true));
    // Of three that are synced one is not missed.
    let mut state = grown();
    assert_eq!(change(&mut state, remove(false)), Ok(Applied::Removed));
    finish(&mut state);
    assert_eq!(
        (owners(&state), states(&state)[0]),
        ([2, 3].into(), (1, Removed))
    );
}

#[test]
fn who_died_in_the_middle_of_a_join_is_removed_and_the_join_ends() {
    let mut state = grown();
    let fourth = join(&mut state);
    assert!(!state.layout.is_at_rest());
    assert_eq!(
        change(&mut state, remove_node(NodeId(2), false)),
        Ok(Applied::Removed)
    );
    finish(&mut state);
    assert!(state.layout.is_at_rest());
    assert_eq!(owners(&state), [1, 3, fourth.0].into());
}

#[test]
fn where_all_old_and_all_new_owners_are_gone_another_takes_over() {
    let mut state = begun();
    let old = NodeId(1);
    let new = join(&mut state);
    change(&mut state, gone(Part::Replace { old, new })).unwrap();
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
            .is_some_and(|next| next.reads.is_some())
    }));
    let third = join(&mut state);
    for node in [old, new] {
        change(&mut state, remove_node(node, true)).unwrap();
    }
    finish(&mut state);
    assert_eq!(
        (owners(&state), state.layout.is_at_rest()),
        ([third.0].into(), true)
    );
}

#[test]
fn a_replacement_takes_the_same_places() {
    let mut state = grown();
    let before = owner_lists(&state);
    // Or the newcomer would own some of it as soon as it is in, and be no replacement.
    let mut joined = state.clone();
    let old = NodeId(2);
    let new = join(&mut joined);
    assert_eq!(
        change(&mut joined, gone(Part::Replace { old, new })),
        Err(Refused::Unfit { old, new })
    );
    change(
        &mut state,
        ClusterChange::SetLayoutCommit(LayoutCommit::Manual),
    )
    .unwrap();
    assert_eq!(join(&mut state), new);
    change(&mut state, gone(Part::Replace { old, new })).unwrap();
    let version = state.staged.as_ref().as_ref().unwrap().version;
    change(&mut state, commit(version)).unwrap();
    finish(&mut state);
    assert_eq!(owner_lists(&state), replaced(&before, old, new));
    assert_eq!(states(&state)[1], (2, Removed));
}

#[test]
fn who_is_invited_in_anothers_place_takes_it_and_no_other() {
    let mut state = grown();
    let before = owner_lists(&state);
    let old = NodeId(2);
    let new = join_in_place_of(&mut state, Some(old));
    assert_eq!(
        (states(&state)[1].1, state.members[&new].replaces),
        (Leaving, None)
    );
    finish(&mut state);
    assert_eq!(owner_lists(&state), replaced(&before, old, new));
    assert_eq!(
        (states(&state)[1], states(&state)[3]),
        ((2, Removed), (new.0, Member))
    );
}

#[test]
fn whose_place_was_given_up_before_another_came_leaves_it_to_the_others() {
    let mut state = grown();
    let old = NodeId(2);
    change(&mut state, new_invite(9, Some(old))).unwrap();
    change(&mut state, remove_node(old, false)).unwrap();
    finish(&mut state);
    let Ok(Applied::Admitted(new)) =
        change(&mut state, ClusterChange::Admit(Box::new(admission(9, 9))))
    else {
        panic!()
    };
    finish(&mut state);
    assert_eq!(owners(&state), [1, 3, new.0].into());
    let unknown = new_invite(8, Some(old));
    std::assert_matches!(change(&mut state, unknown), Err(Refused::NotFound { .. }));
}

#[test]
fn a_replacement_that_comes_in_the_middle_of_a_change_waits_for_its_end() {
    let mut state = grown();
    let fourth = join(&mut state);
    // Far enough that the lists which reads ask cannot be changed any more.
    let report = full_report(&state, fourth);
    change(&mut state, report).unwrap();
    assert!(!state.layout.is_at_rest());
    let new = join_in_place_of(&mut state, Some(NodeId(1)));
    finish(&mut state);
    assert_eq!(
        (owners(&state), state.members[&new].replaces),
        ([2, 3, fourth.0, new.0].into(), None)
    );
    assert_eq!(states(&state)[0], (1, Removed));
}

#[test]
fn the_second_of_two_concurrent_leaves_is_checked_again() {
    let mut state = grown();
    let seen = Some(state.partings);
    let leave = |node, seen| ClusterChange::Parting {
        part: Part::Leave { node: NodeId(node) },
        seen,
    };
    change(&mut state, leave(2, seen)).unwrap();
    assert_eq!(change(&mut state, leave(3, seen)), Err(Refused::Outrun));
    assert_eq!(states(&state)[2], (3, Member));
    let seen = Some(state.partings);
    assert_eq!(change(&mut state, leave(3, seen)), Ok(Applied::Changed));
}

#[test]
fn a_drain_is_noted_with_its_reason_and_ends() {
    let mut state = grown();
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
    for bad in ["a\nb", &"x".repeat(201)] {
        std::assert_matches!(change(&mut state, drain(bad)), Err(Refused::BadName(_)));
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
fn other_numbers_are_a_transition_once_there_are_owners_enough() {
    let mut state = begun();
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
    // A lone node has one rule for all of them: at once, as ever.
    assert_eq!(state.apply(put(3, 3, 1)), Ok(Applied::Changed));
    assert_eq!(
        (state.buckets["a"].numbers.old, state.layout.is_at_rest()),
        (None, true)
    );
    for _ in 0..2 {
        join(&mut state);
    }
    finish(&mut state);
    assert_eq!(state.apply(put(3, 2, 2)), Ok(Applied::Changed));
    assert!(state.buckets["a"].numbers.old.is_some());
    assert!(!state.layout.is_at_rest());
    let before = state.clone();
    assert_eq!(
        state.apply(put(3, 1, 3)),
        Err(Refused::Layout(transition::Refused::Changing))
    );
    assert!(state == before);
    finish(&mut state);
    assert_eq!(
        (state.buckets["a"].numbers.old, state.layout.is_at_rest()),
        (None, true)
    );
}

#[test]
fn a_cluster_goes_back_to_no_earlier_generation() {
    let mut state = begun();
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
fn the_lists_that_a_log_leads_to_are_the_same_for_ever() {
    // Golden: a node of a later release applies the same commands, and must come to the same
    // owners.
    let mut state = begun();
    for _ in 0..6 {
        join(&mut state);
        finish(&mut state);
    }
    change(&mut state, gone(Part::Leave { node: NodeId(3) })).unwrap();
    finish(&mut state);
    let lists = owner_lists(&state);
    let digest = checksum::sha256_u64(&[&postcard::to_vec(&lists).unwrap()]);
    assert_eq!(format!("{digest:016x}"), "c2db87c4b66b2204");
}
