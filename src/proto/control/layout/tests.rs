//! Tests that the layout (the assignment of partitions to nodes) follows changes of membership. The
//! module `properties` checks the invariants after random sequences of commands.

use std::collections::BTreeSet;

use proptest::prelude::{any, prop};
use proptest::proptest;
use proptest::test_runner::Config;

use crate::applied::Applied;
use crate::cluster::ring::transition;
use crate::control::members::tests::{admission, one_node_cluster};
use crate::control::members::{AdmissionRequest, ClusterChange, LayoutCommit, MemberState};
use crate::control::part::{Drain, NodeDeparture};
use crate::control::tests::fixtures::{new_invite, remove_node};
use crate::control::{Command, State};
use crate::kv::bucket::Definition;
use crate::refusal::Refused;
use ringfort_base::checksum;
use ringfort_base::id::NodeId;
use ringfort_test_deps::rounds;

mod properties;

fn apply_change(state: &mut State, change: ClusterChange) -> Result<Applied, Refused> {
    state.apply(Command::Cluster(change))
}

/// Builds the command for a node's departure (a leave, removal or replacement). The command skips
/// the check for concurrent departures.
fn depart_command(node_departure: NodeDeparture) -> ClusterChange {
    ClusterChange::Depart {
        departure: node_departure,
        seen_departure_count: None,
    }
}

fn join(state: &mut State) -> NodeId {
    join_replacing(state, None)
}

/// Invites and admits a node. If `replaced_node` is set, the new node is invited as its
/// replacement.
fn join_replacing(state: &mut State, replaced_node: Option<NodeId>) -> NodeId {
    let secret = u8::try_from(state.next_node_id).unwrap();
    apply_change(state, new_invite(secret, replaced_node)).unwrap();
    match apply_change(
        state,
        ClusterChange::Admit(Box::new(admission(secret, secret))),
    ) {
        Ok(Applied::Admitted(node)) => node,
        other => panic!("{other:?}"),
    }
}

fn commit_plan_command(version: u64) -> ClusterChange {
    ClusterChange::CommitPlan {
        version,
        accept_loss: BTreeSet::new(),
    }
}

/// Builds a node's report that it has adopted the layout and has all data for every preference list
/// (a partition's ordered list of owners).
fn full_progress_report(state: &State, node: NodeId) -> ClusterChange {
    let synced_lists = state
        .layout
        .assignments()
        .flat_map(|(partition, assignment)| {
            assignment
                .lists()
                .map(move |list| (partition, list.since_version))
        })
        .collect();
    ClusterChange::ReportProgress {
        node,
        adopted_version: state.layout.version,
        synced_lists,
    }
}

/// Lets every member report full progress, repeatedly, until the layout stops changing.
pub(in crate::control) fn finish_transitions(state: &mut State) {
    for _ in 0..20 {
        let state_before = state.clone();
        let nodes: Vec<NodeId> = state.members.keys().copied().collect();
        for node in nodes {
            let report = full_progress_report(state, node);
            // Ignore the result: a report from a removed node is refused.
            let _report_result: Result<_, _> = apply_change(state, report);
        }
        if *state == state_before {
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

fn owner_ids(state: &State) -> BTreeSet<u64> {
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
        .map(|(_, assignment)| assignment.current.owners.clone())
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
fn a_second_node_owns_nothing_until_a_third_joins() {
    let mut state = one_node_cluster();
    join(&mut state);
    finish_transitions(&mut state);
    assert_eq!(
        (member_states(&state), owner_ids(&state)),
        (vec![(1, Member), (2, Joining)], [1].into())
    );
    let sole_owner_name = |state: &State, node| {
        state
            .sole_owner_while_waiting(NodeId(node))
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
    assert_eq!(owner_ids(&state), [1, 2, 3].into());
    assert_eq!(
        member_states(&state),
        [(1, Member), (2, Joining), (3, Joining)]
    );
    assert!(!state.layout.has_no_transitions());
    finish_transitions(&mut state);
    assert!(state.layout.has_no_transitions());
    assert_eq!(
        member_states(&state),
        [(1, Member), (2, Member), (3, Member)]
    );
    // A cluster that has grown to three owners can shrink to two on request.
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Leave { node: NodeId(1) }),
    )
    .unwrap();
    assert_eq!(member_states(&state)[0], (1, Leaving));
    finish_transitions(&mut state);
    assert_eq!(
        (member_states(&state)[0], owner_ids(&state)),
        ((1, Removed), [2, 3].into())
    );
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Leave { node: NodeId(2) }),
    )
    .unwrap();
    finish_transitions(&mut state);
    assert_eq!(owner_ids(&state), [3].into());
    let last_node = NodeId(3);
    assert_eq!(
        apply_change(
            &mut state,
            depart_command(NodeDeparture::Leave { node: last_node })
        ),
        Err(Refused::LastDataNode(last_node))
    );
    assert_eq!(
        apply_change(&mut state, remove_node(last_node, true)),
        Err(Refused::LastDataNode(last_node))
    );
    let set_zero_weight = ClusterChange::SetZoneOrWeight {
        node: last_node,
        zone: None,
        weight: Some(0),
    };
    assert_eq!(
        apply_change(&mut state, set_zero_weight),
        Err(Refused::LastDataNode(last_node))
    );
}

#[test]
fn an_operator_can_commit_a_plan_with_two_owners() {
    let mut state = one_node_cluster();
    join(&mut state);
    assert_eq!(
        apply_change(&mut state, ClusterChange::StagePlan),
        Ok(Applied::Changed)
    );
    assert!(
        state.sole_owner_while_waiting(NodeId(2)).is_none(),
        "it waits for the operator"
    );
    assert_eq!(owner_ids(&state), [1].into());
    let live_nodes = [NodeId(1), NodeId(2)].into();
    assert_eq!(
        state.preview_staged_plan(&live_nodes).unwrap().moves.len(),
        256
    );
    let wrong_version_commit = commit_plan_command(9);
    assert_eq!(
        apply_change(&mut state, wrong_version_commit),
        Err(Refused::PlanNotStaged {
            given: 9,
            staged: Some(1)
        })
    );
    apply_change(&mut state, commit_plan_command(1)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(
        (owner_ids(&state), member_states(&state)[1]),
        ([1, 2].into(), (2, Member))
    );
    assert!(state.staged_plan.is_none());
}

#[test]
fn with_manual_commits_joins_and_leaves_wait_for_the_operator() {
    let mut state = one_node_cluster();
    apply_change(
        &mut state,
        ClusterChange::SetLayoutCommit(LayoutCommit::Manual),
    )
    .unwrap();
    join(&mut state);
    assert!(state.staged_plan.is_none());
    join(&mut state);
    let version = state.staged_plan.as_ref().as_ref().unwrap().version;
    assert_eq!(owner_ids(&state), [1].into());
    apply_change(&mut state, commit_plan_command(version)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(owner_ids(&state), [1, 2, 3].into());
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Leave { node: NodeId(2) }),
    )
    .unwrap();
    assert_eq!(
        (member_states(&state)[1], owner_ids(&state).len()),
        ((2, Leaving), 3)
    );
    apply_change(&mut state, ClusterChange::ClearPlan).unwrap();
    assert_eq!(member_states(&state)[1], (2, Member));
    assert_eq!(
        apply_change(&mut state, ClusterChange::ClearPlan),
        Ok(Applied::Unchanged)
    );
}

#[test]
fn a_removal_that_loses_data_is_refused_unless_the_loss_is_accepted() {
    let mut state = one_node_cluster();
    join(&mut state);
    let node = NodeId(1);
    let remove = |accept_loss| remove_node(node, accept_loss);
    let state_before = state.clone();
    assert_eq!(
        apply_change(&mut state, remove(false)),
        Err(Refused::WouldLoseData {
            node,
            partitions: 256
        })
    );
    assert!(state == state_before);
    assert_eq!(apply_change(&mut state, remove(true)), Ok(Applied::Removed));
    finish_transitions(&mut state);
    assert_eq!(
        (owner_ids(&state), state.accepted_lost_nodes.is_empty()),
        ([2].into(), true)
    );
    // Removing one of three synced nodes loses no data.
    let mut state = three_node_cluster();
    assert_eq!(
        apply_change(&mut state, remove(false)),
        Ok(Applied::Removed)
    );
    finish_transitions(&mut state);
    assert_eq!(
        (owner_ids(&state), member_states(&state)[0]),
        ([2, 3].into(), (1, Removed))
    );
}

#[test]
fn a_join_completes_after_a_dead_owner_is_removed() {
    let mut state = three_node_cluster();
    let fourth_node = join(&mut state);
    assert!(!state.layout.has_no_transitions());
    assert_eq!(
        apply_change(&mut state, remove_node(NodeId(2), false)),
        Ok(Applied::Removed)
    );
    finish_transitions(&mut state);
    assert!(state.layout.has_no_transitions());
    assert_eq!(owner_ids(&state), [1, 3, fourth_node.0].into());
}

#[test]
fn a_third_node_takes_over_when_all_old_and_new_owners_are_removed() {
    let mut state = one_node_cluster();
    let old = NodeId(1);
    let new = join(&mut state);
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Replace { old, new }),
    )
    .unwrap();
    let synced_lists = state
        .layout
        .assignments()
        .map(|(partition, assignment)| (partition, assignment.target_list().since_version))
        .collect();
    let adopted_version = state.layout.version;
    apply_change(
        &mut state,
        ClusterChange::ReportProgress {
            node: new,
            adopted_version,
            synced_lists,
        },
    )
    .unwrap();
    assert!(state.layout.assignments().all(|(_, assignment)| {
        assignment
            .next
            .as_ref()
            .is_some_and(|next| next.reads_since_version.is_some())
    }));
    let third_node = join(&mut state);
    for node in [old, new] {
        apply_change(&mut state, remove_node(node, true)).unwrap();
    }
    finish_transitions(&mut state);
    assert_eq!(
        (owner_ids(&state), state.layout.has_no_transitions()),
        ([third_node.0].into(), true)
    );
}

#[test]
fn a_replacement_takes_the_old_nodes_positions_in_the_preference_lists() {
    let mut state = three_node_cluster();
    let lists_before = owner_lists(&state);
    // With automatic commits, the new node is assigned partitions as soon as it joins. After that,
    // it cannot replace another node.
    let mut auto_commit_state = state.clone();
    let old = NodeId(2);
    let new = join(&mut auto_commit_state);
    assert_eq!(
        apply_change(
            &mut auto_commit_state,
            depart_command(NodeDeparture::Replace { old, new })
        ),
        Err(Refused::InvalidReplacement { old, new })
    );
    apply_change(
        &mut state,
        ClusterChange::SetLayoutCommit(LayoutCommit::Manual),
    )
    .unwrap();
    assert_eq!(join(&mut state), new);
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Replace { old, new }),
    )
    .unwrap();
    let version = state.staged_plan.as_ref().as_ref().unwrap().version;
    apply_change(&mut state, commit_plan_command(version)).unwrap();
    finish_transitions(&mut state);
    assert_eq!(
        owner_lists(&state),
        with_node_replaced(&lists_before, old, new)
    );
    assert_eq!(member_states(&state)[1], (2, Removed));
}

#[test]
fn a_node_invited_as_a_replacement_takes_exactly_the_old_nodes_positions() {
    let mut state = three_node_cluster();
    let lists_before = owner_lists(&state);
    let old = NodeId(2);
    let new = join_replacing(&mut state, Some(old));
    assert_eq!(
        (member_states(&state)[1].1, state.members[&new].replaces),
        (Leaving, None)
    );
    finish_transitions(&mut state);
    assert_eq!(
        owner_lists(&state),
        with_node_replaced(&lists_before, old, new)
    );
    assert_eq!(
        (member_states(&state)[1], member_states(&state)[3]),
        ((2, Removed), (new.0, Member))
    );
}

#[test]
fn a_replacement_for_an_already_removed_node_joins_normally() {
    let mut state = three_node_cluster();
    let old = NodeId(2);
    apply_change(&mut state, new_invite(9, Some(old))).unwrap();
    apply_change(&mut state, remove_node(old, false)).unwrap();
    finish_transitions(&mut state);
    let Ok(Applied::Admitted(new)) =
        apply_change(&mut state, ClusterChange::Admit(Box::new(admission(9, 9))))
    else {
        panic!()
    };
    finish_transitions(&mut state);
    assert_eq!(owner_ids(&state), [1, 3, new.0].into());
    let invite_for_removed_node = new_invite(8, Some(old));
    std::assert_matches!(
        apply_change(&mut state, invite_for_removed_node),
        Err(Refused::NotFound { .. })
    );
}

#[test]
fn a_replacement_waits_for_the_running_layout_transition() {
    let mut state = three_node_cluster();
    let fourth_node = join(&mut state);
    // Advance the transition until reads use the new preference lists. From then on, no plan may
    // change those lists.
    let report = full_progress_report(&state, fourth_node);
    apply_change(&mut state, report).unwrap();
    assert!(!state.layout.has_no_transitions());
    let new = join_replacing(&mut state, Some(NodeId(1)));
    finish_transitions(&mut state);
    assert_eq!(
        (owner_ids(&state), state.members[&new].replaces),
        ([2, 3, fourth_node.0, new.0].into(), None)
    );
    assert_eq!(member_states(&state)[0], (1, Removed));
}

#[test]
fn the_second_of_two_concurrent_leaves_is_refused_until_it_is_revalidated() {
    let mut state = three_node_cluster();
    let seen_departure_count = Some(state.departure_count);
    let leave = |node, seen_departure_count| ClusterChange::Depart {
        departure: NodeDeparture::Leave { node: NodeId(node) },
        seen_departure_count,
    };
    apply_change(&mut state, leave(2, seen_departure_count)).unwrap();
    assert_eq!(
        apply_change(&mut state, leave(3, seen_departure_count)),
        Err(Refused::ConcurrentLeave)
    );
    assert_eq!(member_states(&state)[2], (3, Member));
    let seen_departure_count = Some(state.departure_count);
    assert_eq!(
        apply_change(&mut state, leave(3, seen_departure_count)),
        Ok(Applied::Changed)
    );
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
        apply_change(&mut state, drain("a new disk")),
        Ok(Applied::Changed)
    );
    assert_eq!(
        apply_change(&mut state, drain("a new disk")),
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
            apply_change(&mut state, drain(invalid_reason)),
            Err(Refused::BadName(_))
        );
    }
    assert_eq!(
        apply_change(&mut state, ClusterChange::Drain { node, drain: None }),
        Ok(Applied::Changed)
    );
    assert_eq!(
        (state.members[&node].drain.clone(), owner_ids(&state).len()),
        (None, 3)
    );
}

#[test]
fn a_quorum_change_needs_a_transition_only_with_several_owners() {
    let mut state = one_node_cluster();
    let put_bucket = |n, r, w| Command::PutBucket {
        name: "a".into(),
        definition: Definition {
            n,
            r,
            w,
            ..Definition::default()
        },
    };
    state.apply(put_bucket(3, 2, 2)).unwrap();
    // On a single node all values of `n`, `r` and `w` behave alike, so the change needs no layout
    // transition.
    assert_eq!(state.apply(put_bucket(3, 3, 1)), Ok(Applied::Changed));
    assert_eq!(
        (
            state.buckets["a"].replication.previous,
            state.layout.has_no_transitions()
        ),
        (None, true)
    );
    for _ in 0..2 {
        join(&mut state);
    }
    finish_transitions(&mut state);
    assert_eq!(state.apply(put_bucket(3, 2, 2)), Ok(Applied::Changed));
    assert!(state.buckets["a"].replication.previous.is_some());
    assert!(!state.layout.has_no_transitions());
    let state_before = state.clone();
    assert_eq!(
        state.apply(put_bucket(3, 1, 3)),
        Err(Refused::Layout(
            transition::LayoutChangeError::ReplicationChangePending
        ))
    );
    assert!(state == state_before);
    finish_transitions(&mut state);
    assert_eq!(
        (
            state.buckets["a"].replication.previous,
            state.layout.has_no_transitions()
        ),
        (None, true)
    );
}

#[test]
fn a_recovery_must_raise_the_generation() {
    let mut state = one_node_cluster();
    assert_eq!(
        apply_change(&mut state, ClusterChange::Recovered { generation: 2 }),
        Ok(Applied::Changed)
    );
    let expected_refusal = Refused::StaleGeneration { given: 2, known: 2 };
    assert_eq!(
        apply_change(&mut state, ClusterChange::Recovered { generation: 2 }),
        Err(expected_refusal)
    );
}

#[test]
fn the_preference_lists_of_a_fixed_command_sequence_match_a_golden_digest() {
    // The digest of the owner lists must never change: a node of a later release applies the same
    // commands, and must compute the same owners.
    let mut state = one_node_cluster();
    for _ in 0..6 {
        join(&mut state);
        finish_transitions(&mut state);
    }
    apply_change(
        &mut state,
        depart_command(NodeDeparture::Leave { node: NodeId(3) }),
    )
    .unwrap();
    finish_transitions(&mut state);
    let lists = owner_lists(&state);
    let digest = checksum::sha256_u64(&[&postcard::to_vec(&lists).unwrap()]);
    assert_eq!(format!("{digest:016x}"), "c2db87c4b66b2204");
}
