//! The decisions of a write, one by one, and that no order of answers acks too early.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::any;
use proptest::proptest;

use super::{Answer, Input, QUORUM_WAIT_MS, SILENT_MS, Write, WriteEffect};
use crate::kv::causal::Dot;
use crate::kv::fixtures::{dot, rule};
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::Quorum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_LEASE;

const DEADLINE: u64 = 5_000;

fn begun(rules: Vec<Quorum>, wins: Option<(Stamp, Dot)>) -> Write {
    Write::new(
        NodeId(1),
        rules,
        Arc::new(Object::default()),
        wins,
        0,
        DEADLINE,
    )
}

/// A write whose first requests have left.
fn sent(rules: Vec<Quorum>, wins: Option<(Stamp, Dot)>) -> Write {
    let mut write = begun(rules, wins);
    let _asked = effects(&mut write);
    write
}

fn effects(write: &mut Write) -> Vec<WriteEffect> {
    std::iter::from_fn(|| write.poll_effect()).collect()
}

fn asked(effects: &[WriteEffect]) -> Vec<u64> {
    let to = |effect: &WriteEffect| {
        if let WriteEffect::Send { to, .. } = effect {
            Some(to.0)
        } else {
            None
        }
    };
    effects.iter().filter_map(to).collect()
}

const fn held(round: u32, top: Option<(Stamp, Dot)>) -> Input {
    Input::Held { round, top }
}

const HELD: Input = held(0, None);

fn hint(to: u64) -> WriteEffect {
    WriteEffect::Hint { to: NodeId(to) }
}

fn ok(acked_by: &[u64]) -> WriteEffect {
    let acked_by = acked_by.iter().copied().map(NodeId).collect();
    WriteEffect::Answer(Answer::Ok { acked_by })
}

fn unknown(acked_by: &[u64]) -> WriteEffect {
    let acked_by = acked_by.iter().copied().map(NodeId).collect();
    WriteEffect::Answer(Answer::Unknown { acked_by })
}

#[test]
fn everyone_is_asked_at_once_and_w_of_them_are_enough() {
    let mut write = begun(vec![rule(1..=3, 2)], None);
    assert_eq!(asked(&effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), HELD, 1);
    assert_eq!(effects(&mut write), [], "one is not enough");
    write.handle(NodeId(3), HELD, 2);
    assert_eq!(effects(&mut write), [ok(&[1, 3])]);
    assert!(!write.is_done(), "the third may still answer");
    write.handle(NodeId(2), HELD, 3);
    assert!(write.is_done());
    assert!(effects(&mut write).is_empty());
}

#[test]
fn a_silent_owner_gets_a_hint_and_does_not_count() {
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), HELD, 1);
    let _answered = effects(&mut write);
    assert_eq!(write.poll_timeout(), Some(SILENT_MS));
    write.handle_timeout(SILENT_MS);
    assert_eq!(effects(&mut write), [hint(3)]);
    assert!(write.is_done());
    // And hints make no ack: with two silent ones nobody is told `ok`.
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), Input::Refused, 1);
    write.handle(NodeId(3), Input::Refused, 1);

    assert_eq!(effects(&mut write), [hint(2), hint(3), unknown(&[1])]);
}

#[test]
fn a_transition_needs_enough_of_both_lists_and_an_owner_in_both_counts_in_both() {
    let mut write = begun(vec![rule(1..=3, 2), rule(3..=5, 2)], None);
    assert_eq!(asked(&effects(&mut write)), [2, 3, 4, 5]);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), HELD, 1);
    assert_eq!(effects(&mut write), [], "none of the next list");
    write.handle(NodeId(3), HELD, 1);
    write.handle(NodeId(4), HELD, 1);
    assert_eq!(effects(&mut write), [ok(&[1, 2, 3, 4])]);
}

#[test]
fn a_stale_write_begins_again_under_the_newer_rules_and_keeps_what_is_held() {
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), Input::Stale, 1);
    assert_eq!(effects(&mut write), [WriteEffect::Refresh]);
    write.restart(vec![rule([1, 4, 5], 2)], Arc::default(), 2);
    assert_eq!(asked(&effects(&mut write)), [4, 5]);
    write.handle(NodeId(4), HELD, 3);
    assert_eq!(effects(&mut write), [ok(&[1, 4])]);
}

#[test]
fn a_stale_write_waits_for_the_newer_rules_although_all_other_owners_have_answered() {
    // The cluster grows from node 2 to three nodes, and node 2 has the next layout first.
    let waiting = || {
        let mut write = sent(vec![rule([2], 1), rule(1..=3, 2)], None);
        write.handle(NodeId(2), Input::Stale, 1);
        write.handle(NodeId(1), HELD, 2);
        write.handle(NodeId(3), HELD, 2);
        assert_eq!(effects(&mut write), [WriteEffect::Refresh]);
        write
    };
    let mut write = waiting();
    write.restart(vec![rule(1..=3, 2)], Arc::default(), 3);
    assert_eq!(asked(&effects(&mut write)), [2, 3]);
    write.handle(NodeId(2), HELD, 4);
    assert_eq!(effects(&mut write), [ok(&[1, 2])]);

    let mut write = waiting();
    write.handle_timeout(QUORUM_WAIT_MS);
    assert_eq!(effects(&mut write), []);
    write.handle_timeout(DEADLINE);
    assert_eq!(effects(&mut write), [hint(2), unknown(&[1, 3])]);
    assert!(write.is_done());
}

#[test]
fn an_owner_that_held_it_in_an_older_epoch_is_asked_again() {
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(3), HELD, 1);
    write.handle(NodeId(2), Input::Stale, 1);
    let _refresh = effects(&mut write);
    // The newer epoch may be that of the third, which has lost its disk.
    write.restart(vec![rule(1..=3, 2)], Arc::default(), 2);
    assert_eq!(asked(&effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), HELD, 3);
    assert_eq!(effects(&mut write), [], "this node alone");
}

#[test]
fn whoever_was_asked_and_does_not_hold_it_gets_a_hint() {
    // Stale after the answer, and asked again shortly before the deadline.
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), HELD, 1);
    let _answered = effects(&mut write);
    write.handle(NodeId(3), Input::Stale, 2);
    assert_eq!(effects(&mut write), [hint(3)]);
    let mut write = sent(vec![rule(1..=3, 3)], None);
    write.handle(NodeId(3), Input::Stale, DEADLINE - 1);
    let _refresh = effects(&mut write);
    write.restart(vec![rule(1..=3, 3)], Arc::default(), DEADLINE - 1);
    let _asked = effects(&mut write);
    write.handle_timeout(DEADLINE);
    let hints = effects(&mut write)
        .into_iter()
        .filter(|effect| matches!(effect, WriteEffect::Hint { .. }))
        .count();
    assert_eq!(hints, 2);
}

#[test]
fn an_owner_that_was_ahead_before_the_quorum_is_reported_later() {
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(3), Input::Stale, 1);
    assert_eq!(effects(&mut write), [WriteEffect::Refresh]);
    write.handle(NodeId(1), HELD, 2);
    write.handle(NodeId(2), HELD, 2);
    assert_eq!(effects(&mut write), [hint(3), ok(&[1, 2])]);
    // The rules of the newer epoch come too late to ask it again; where they come in time it is
    // asked.
    write.restart(vec![rule(1..=3, 2)], Arc::default(), 3);
    assert_eq!(effects(&mut write), []);
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(3), Input::Stale, 1);
    let _refresh = effects(&mut write);
    write.restart(vec![rule(1..=3, 2)], Arc::default(), 2);
    assert_eq!(asked(&effects(&mut write)), [2, 3]);
    write.handle(NodeId(1), HELD, 3);
    write.handle(NodeId(3), HELD, 3);
    assert_eq!(effects(&mut write), [ok(&[1, 3])]);
}

#[test]
fn an_lww_write_that_meets_a_higher_stamp_is_minted_above_it_before_the_ack() {
    let low = (Stamp(5), dot(1, 1));
    let high = (Stamp(9), dot(2, 4));
    let mut write = sent(vec![rule(1..=3, 2)], Some(low));
    write.handle(NodeId(2), held(0, Some(high)), 1);
    assert_eq!(
        effects(&mut write),
        [],
        "a write that was answered before may be at the others only, with a higher stamp"
    );
    write.handle(NodeId(3), held(0, Some((Stamp(8), dot(3, 1)))), 1);
    assert_eq!(
        effects(&mut write),
        [WriteEffect::Remint { above: Stamp(9) }]
    );
    let again = (Stamp(10), dot(1, 2));
    write.resend(Arc::new(Object::default()), again, 2);
    assert_eq!(asked(&effects(&mut write)), [2, 3], "all of them once more");
    // An answer to what was sent before says nothing of what was sent now.
    write.handle(NodeId(3), held(0, Some(low)), 3);
    write.handle(NodeId(1), held(0, None), 3);
    write.handle(NodeId(2), held(1, Some(again)), 3);
    assert_eq!(
        effects(&mut write),
        [],
        "the own journal has synced the first minting only"
    );
    write.handle(NodeId(3), held(1, Some((Stamp(11), dot(1, 3)))), 4);
    assert_eq!(effects(&mut write), [ok(&[2, 3])]);
}

#[test]
fn an_lww_write_is_minted_again_once_however_many_write_the_key() {
    let mut write = sent(vec![rule(1..=3, 2)], Some((Stamp(5), dot(1, 1))));
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), held(0, Some((Stamp(9), dot(2, 4)))), 1);
    assert_eq!(
        effects(&mut write),
        [WriteEffect::Remint { above: Stamp(9) }]
    );
    write.resend(Arc::new(Object::default()), (Stamp(10), dot(1, 2)), 2);
    let _asked = effects(&mut write);
    // Others have written meanwhile: they were under way when this one was, and may count as later.
    write.handle(NodeId(1), held(1, None), 3);
    write.handle(NodeId(3), held(1, Some((Stamp(12), dot(3, 7)))), 3);
    assert_eq!(effects(&mut write), [ok(&[1, 3])]);
}

#[test]
fn a_write_without_a_quorum_waits_out_an_election() {
    // The control leader has died. The third owner lacks the coordinator's view until a new leader
    // sends it.
    let elected_ms = 2 * u64::try_from(CONTROL_LEASE.as_millis()).unwrap() + 100;
    let mut write = sent(vec![rule(1..=3, 2)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), Input::Refused, 1);
    assert_eq!(effects(&mut write), [hint(2)]);

    write.handle_timeout(elected_ms);
    assert_eq!(effects(&mut write), []);

    write.handle(NodeId(3), HELD, elected_ms);
    assert_eq!(effects(&mut write), [ok(&[1, 3])]);
    assert!(write.is_done());
}

#[test]
fn what_is_not_held_in_time_is_unknown() {
    let mut write = sent(vec![rule(1..=3, 3)], None);
    write.handle(NodeId(1), HELD, 1);
    write.handle(NodeId(2), HELD, 1);
    write.handle_timeout(QUORUM_WAIT_MS);
    assert_eq!(effects(&mut write), [hint(3), unknown(&[1, 2])]);
}

proptest! {
    /// Whatever comes in whichever order, `ok` is said only with enough durable owners of every
    /// rule, and only once.
    #[test]
    fn no_order_of_answers_acks_too_early(
        n in 1..6_u64, shift in 0..6_u64, inputs in vec((1..12_u64, 0..4_u8, any::<bool>()), 0..40),
    ) {
        let rules = vec![rule(1..=n, usize::try_from(n / 2 + 1).unwrap()), rule(1 + shift..=n + shift, usize::try_from(n / 2 + 1).unwrap())];
        let mut write = begun(rules.clone(), None);
        let mut held = Vec::new();
        let mut answers = 0;
        let mut now = 0;
        for (from, what, late) in inputs {
            now += if late { 700 } else { 1 };
            let from = NodeId(from);
            match what {
                0 | 1 => {
                    write.handle(from, HELD, now);
                    held.push(from);
                }
                2 => write.handle(from, Input::Refused, now),
                _ => write.handle_timeout(now),
            }
            for effect in effects(&mut write) {
                if let WriteEffect::Answer(answer) = effect {
                    answers += 1;
                    if let Answer::Ok { acked_by } = answer {
                        assert!(acked_by.iter().all(|owner| held.contains(owner)));
                        for rule in &rules {
                            let counted = rule.owners.iter().filter(|owner| acked_by.contains(owner)).count();
                            assert!(counted >= rule.need);
                        }
                    }
                }
            }
        }
        assert!(answers <= 1);
    }
}
