//! Tests a quorum write's state machine step by step, and checks that no order of responses
//! acknowledges a write too early.
//!
//! An *owner* is a replica of the key. A *rule* is a `Quorum`: a list of owners, and how many of
//! them must acknowledge. A *hint* is a stored reminder to repair an owner later. A last-write-wins
//! (`lww`) write is *reminted* (re-timestamped) if an owner has a higher timestamp.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::any;
use proptest::proptest;

use super::{Answer, HINT_AFTER_MS, Input, QUORUM_WAIT_MS, Write, WriteEffect};
use crate::kv::causal::Dot;
use crate::kv::fixtures::{dot, quorum_rule};
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::Quorum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_LEASE;

const DEADLINE_MS: u64 = 5_000;

fn start_write(rules: Vec<Quorum>, lww_version: Option<(Stamp, Dot)>) -> Write {
    Write::new(
        NodeId(1),
        rules,
        Arc::new(Object::default()),
        lww_version,
        0,
        DEADLINE_MS,
    )
}

/// Starts a write and discards its first requests.
fn start_and_drain(rules: Vec<Quorum>, lww_version: Option<(Stamp, Dot)>) -> Write {
    let mut write = start_write(rules, lww_version);
    let _requests = drain_effects(&mut write);
    write
}

fn drain_effects(write: &mut Write) -> Vec<WriteEffect> {
    std::iter::from_fn(|| write.poll_effect()).collect()
}

fn send_targets(effects: &[WriteEffect]) -> Vec<u64> {
    let target_of = |effect: &WriteEffect| {
        if let WriteEffect::Send { to, .. } = effect {
            Some(to.0)
        } else {
            None
        }
    };
    effects.iter().filter_map(target_of).collect()
}

const fn ack(round: u32, lww_winner: Option<(Stamp, Dot)>) -> Input {
    Input::Stored { round, lww_winner }
}

const ACK: Input = ack(0, None);

fn hint_for(owner: u64) -> WriteEffect {
    WriteEffect::StoreHint { to: NodeId(owner) }
}

fn ok_answer(acked_by: &[u64]) -> WriteEffect {
    let acked_by = acked_by.iter().copied().map(NodeId).collect();
    WriteEffect::Answer(Answer::Ok { acked_by })
}

fn unknown_answer(acked_by: &[u64]) -> WriteEffect {
    let acked_by = acked_by.iter().copied().map(NodeId).collect();
    WriteEffect::Answer(Answer::Unknown { acked_by })
}

#[test]
fn a_write_is_sent_to_all_owners_and_succeeds_with_a_quorum_of_acks() {
    let mut write = start_write(vec![quorum_rule(1..=3, 2)], None);
    assert_eq!(send_targets(&drain_effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), ACK, 1);
    assert_eq!(drain_effects(&mut write), [], "one is not enough");
    write.handle(NodeId(3), ACK, 2);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 3])]);
    assert!(!write.is_done(), "the third may still answer");
    write.handle(NodeId(2), ACK, 3);
    assert!(write.is_done());
    assert!(drain_effects(&mut write).is_empty());
}

#[test]
fn an_unresponsive_owner_gets_a_hint_and_hints_do_not_count_as_acks() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), ACK, 1);
    let _client_answer = drain_effects(&mut write);
    assert_eq!(write.poll_timeout(), Some(HINT_AFTER_MS));
    write.handle_timeout(HINT_AFTER_MS);
    assert_eq!(drain_effects(&mut write), [hint_for(3)]);
    assert!(write.is_done());
    // Hints do not count as acks: if two owners refuse, the client does not get `ok`.
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), Input::Refused, 1);
    write.handle(NodeId(3), Input::Refused, 1);

    assert_eq!(
        drain_effects(&mut write),
        [hint_for(2), hint_for(3), unknown_answer(&[1])]
    );
}

#[test]
fn a_change_of_owners_needs_both_quorums_and_a_shared_owner_counts_in_both() {
    let mut write = start_write(vec![quorum_rule(1..=3, 2), quorum_rule(3..=5, 2)], None);
    assert_eq!(send_targets(&drain_effects(&mut write)), [2, 3, 4, 5]);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), ACK, 1);
    assert_eq!(drain_effects(&mut write), [], "none of the next list");
    write.handle(NodeId(3), ACK, 1);
    write.handle(NodeId(4), ACK, 1);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 2, 3, 4])]);
}

#[test]
fn a_write_with_a_stale_epoch_restarts_under_new_rules_and_keeps_its_local_ack() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), Input::StaleEpoch, 1);
    assert_eq!(drain_effects(&mut write), [WriteEffect::RefreshRules]);
    write.restart(vec![quorum_rule([1, 4, 5], 2)], Arc::default(), 2);
    assert_eq!(send_targets(&drain_effects(&mut write)), [4, 5]);
    write.handle(NodeId(4), ACK, 3);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 4])]);
}

#[test]
fn a_write_with_a_stale_epoch_waits_for_new_rules_even_if_no_owner_is_pending() {
    // The cluster grows from a single node (node 2) to three nodes. Node 2 learns of the new
    // partition layout first.
    let write_awaiting_rules = || {
        let mut write = start_and_drain(vec![quorum_rule([2], 1), quorum_rule(1..=3, 2)], None);
        write.handle(NodeId(2), Input::StaleEpoch, 1);
        write.handle(NodeId(1), ACK, 2);
        write.handle(NodeId(3), ACK, 2);
        assert_eq!(drain_effects(&mut write), [WriteEffect::RefreshRules]);
        write
    };
    let mut write = write_awaiting_rules();
    write.restart(vec![quorum_rule(1..=3, 2)], Arc::default(), 3);
    assert_eq!(send_targets(&drain_effects(&mut write)), [2, 3]);
    write.handle(NodeId(2), ACK, 4);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 2])]);

    let mut write = write_awaiting_rules();
    write.handle_timeout(QUORUM_WAIT_MS);
    assert_eq!(drain_effects(&mut write), []);
    write.handle_timeout(DEADLINE_MS);
    assert_eq!(
        drain_effects(&mut write),
        [hint_for(2), unknown_answer(&[1, 3])]
    );
    assert!(write.is_done());
}

#[test]
fn the_write_is_resent_to_an_owner_that_acked_in_an_older_epoch() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(3), ACK, 1);
    write.handle(NodeId(2), Input::StaleEpoch, 1);
    let _refresh_effects = drain_effects(&mut write);
    // A new epoch (ownership version) can mean that an owner has lost its disk. So the earlier ack
    // of owner 3 no longer counts.
    write.restart(vec![quorum_rule(1..=3, 2)], Arc::default(), 2);
    assert_eq!(send_targets(&drain_effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), ACK, 3);
    assert_eq!(drain_effects(&mut write), [], "this node alone");
}

#[test]
fn every_owner_that_has_not_acked_gets_a_hint() {
    // An owner reports a stale epoch after the client has been answered.
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), ACK, 1);
    let _client_answer = drain_effects(&mut write);
    write.handle(NodeId(3), Input::StaleEpoch, 2);
    assert_eq!(drain_effects(&mut write), [hint_for(3)]);
    // The write is resent just before its deadline, and no owner responds.
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 3)], None);
    write.handle(NodeId(3), Input::StaleEpoch, DEADLINE_MS - 1);
    let _refresh_effects = drain_effects(&mut write);
    write.restart(vec![quorum_rule(1..=3, 3)], Arc::default(), DEADLINE_MS - 1);
    let _requests = drain_effects(&mut write);
    write.handle_timeout(DEADLINE_MS);
    let hint_count = drain_effects(&mut write)
        .into_iter()
        .filter(|effect| matches!(effect, WriteEffect::StoreHint { .. }))
        .count();
    assert_eq!(hint_count, 2);
}

#[test]
fn an_owner_in_a_newer_epoch_gets_a_hint_unless_the_write_is_resent() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(3), Input::StaleEpoch, 1);
    assert_eq!(drain_effects(&mut write), [WriteEffect::RefreshRules]);
    write.handle(NodeId(1), ACK, 2);
    write.handle(NodeId(2), ACK, 2);
    assert_eq!(drain_effects(&mut write), [hint_for(3), ok_answer(&[1, 2])]);
    // The new rules arrive after the client was answered, so nothing is resent.
    write.restart(vec![quorum_rule(1..=3, 2)], Arc::default(), 3);
    assert_eq!(drain_effects(&mut write), []);
    // Here the new rules arrive before the client is answered, so the write is resent.
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(3), Input::StaleEpoch, 1);
    let _refresh_effects = drain_effects(&mut write);
    write.restart(vec![quorum_rule(1..=3, 2)], Arc::default(), 2);
    assert_eq!(send_targets(&drain_effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), ACK, 3);
    write.handle(NodeId(3), ACK, 3);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 3])]);
}

#[test]
fn an_lww_write_is_reminted_above_a_higher_timestamp_before_the_ack() {
    let local_version = (Stamp(5), dot(1, 1));
    let higher_version = (Stamp(9), dot(2, 4));
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], Some(local_version));
    write.handle(NodeId(2), ack(0, Some(higher_version)), 1);
    assert_eq!(
        drain_effects(&mut write),
        [],
        "a write that was answered before may be at the others only, with a higher stamp"
    );
    write.handle(NodeId(3), ack(0, Some((Stamp(8), dot(3, 1)))), 1);
    assert_eq!(
        drain_effects(&mut write),
        [WriteEffect::Remint {
            stamp_to_beat: Stamp(9)
        }]
    );
    let reminted_version = (Stamp(10), dot(1, 2));
    write.resend(Arc::new(Object::default()), reminted_version, 2);
    assert_eq!(
        send_targets(&drain_effects(&mut write)),
        [2, 3],
        "all of them once more"
    );
    // Acks for round 0 do not count for the reminted version.
    write.handle(NodeId(3), ack(0, Some(local_version)), 3);
    write.handle(NodeId(1), ack(0, None), 3);
    write.handle(NodeId(2), ack(1, Some(reminted_version)), 3);
    assert_eq!(
        drain_effects(&mut write),
        [],
        "the own journal has synced the first minting only"
    );
    write.handle(NodeId(3), ack(1, Some((Stamp(11), dot(1, 3)))), 4);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[2, 3])]);
}

#[test]
fn an_lww_write_is_reminted_at_most_once_despite_concurrent_writers() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], Some((Stamp(5), dot(1, 1))));
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), ack(0, Some((Stamp(9), dot(2, 4)))), 1);
    assert_eq!(
        drain_effects(&mut write),
        [WriteEffect::Remint {
            stamp_to_beat: Stamp(9)
        }]
    );
    write.resend(Arc::new(Object::default()), (Stamp(10), dot(1, 2)), 2);
    let _requests = drain_effects(&mut write);
    // Owner 3 reports an even higher timestamp. It belongs to a concurrent write, which is allowed
    // to win, so the response counts as an ack.
    write.handle(NodeId(1), ack(1, None), 3);
    write.handle(NodeId(3), ack(1, Some((Stamp(12), dot(3, 7)))), 3);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 3])]);
}

#[test]
fn a_write_waits_for_its_quorum_longer_than_a_leader_election_takes() {
    // The Raft leader has died. Owner 3 cannot apply the write until a new leader sends it the
    // current cluster configuration.
    let election_end_ms = 2 * u64::try_from(CONTROL_LEASE.as_millis()).unwrap() + 100;
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 2)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), Input::Refused, 1);
    assert_eq!(drain_effects(&mut write), [hint_for(2)]);

    write.handle_timeout(election_end_ms);
    assert_eq!(drain_effects(&mut write), []);

    write.handle(NodeId(3), ACK, election_end_ms);
    assert_eq!(drain_effects(&mut write), [ok_answer(&[1, 3])]);
    assert!(write.is_done());
}

#[test]
fn a_write_without_a_quorum_in_time_has_an_unknown_outcome() {
    let mut write = start_and_drain(vec![quorum_rule(1..=3, 3)], None);
    write.handle(NodeId(1), ACK, 1);
    write.handle(NodeId(2), ACK, 1);
    write.handle_timeout(QUORUM_WAIT_MS);
    assert_eq!(
        drain_effects(&mut write),
        [hint_for(3), unknown_answer(&[1, 2])]
    );
}

proptest! {
    /// For any order of responses and timeouts, the write answers at most once. It answers `ok`
    /// only when enough owners of every rule hold it durably.
    #[test]
    fn no_order_of_responses_makes_the_write_succeed_without_a_quorum(
        owner_count in 1..6_u64, new_owner_offset in 0..6_u64, inputs in vec((1..12_u64, 0..4_u8, any::<bool>()), 0..40),
    ) {
        let rules = vec![quorum_rule(1..=owner_count, usize::try_from(owner_count / 2 + 1).unwrap()), quorum_rule(1 + new_owner_offset..=owner_count + new_owner_offset, usize::try_from(owner_count / 2 + 1).unwrap())];
        let mut write = start_write(rules.clone(), None);
        let mut acked_owners = Vec::new();
        let mut answer_count = 0;
        let mut now_ms = 0;
        for (sender, input_kind, is_delayed) in inputs {
            now_ms += if is_delayed { 700 } else { 1 };
            let sender = NodeId(sender);
            match input_kind {
                0 | 1 => {
                    write.handle(sender, ACK, now_ms);
                    acked_owners.push(sender);
                }
                2 => write.handle(sender, Input::Refused, now_ms),
                _ => write.handle_timeout(now_ms),
            }
            for effect in drain_effects(&mut write) {
                if let WriteEffect::Answer(answer) = effect {
                    answer_count += 1;
                    if let Answer::Ok { acked_by } = answer {
                        assert!(acked_by.iter().all(|owner| acked_owners.contains(owner)));
                        for rule in &rules {
                            let ack_count = rule.owners.iter().filter(|owner| acked_by.contains(owner)).count();
                            assert!(ack_count >= rule.needed_count);
                        }
                    }
                }
            }
        }
        assert!(answer_count <= 1);
    }
}
