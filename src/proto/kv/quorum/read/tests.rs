//! Tests a quorum read's state machine step by step. An owner is a replica of the key, and R and W
//! are the read and write quorums. A digest is the causal context of an owner's copy.

use std::sync::Arc;

use super::{Answer, Fanout, HEDGE_MS, Input, Read, ReadEffect};
use crate::kv::bucket::Kind;
use crate::kv::causal::Context;
use crate::kv::fixtures::{dot, quorum_rule};
use crate::kv::object::{Content, Object, Sibling, Stamp};
use crate::kv::quorum::Quorum;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;

const DEADLINE_MS: u64 = 2_000;

fn start_read(read_rule: Quorum, settle_rules: Vec<Quorum>) -> Read {
    Read::new(
        Kind::Siblings,
        read_rule,
        settle_rules,
        Fanout::All,
        0,
        DEADLINE_MS,
    )
}

/// A read with R = W = 2 of three owners, while the set of owners is not changing.
fn default_read() -> Read {
    start_read(quorum_rule(1..=3, 2), vec![quorum_rule(1..=3, 2)])
}

/// An object with one value, written by `node`.
fn value(node: u64) -> Arc<Object> {
    let dot = dot(node, 1);
    let mut context = Context::new();
    context.add_run(dot);
    let content = Content::Value {
        content_type: String::new(),
        body: Blob::default(),
    };
    Arc::new(Object {
        context,
        siblings: vec![Sibling {
            dot,
            stamp: Stamp(node),
            expires_ms: None,
            content,
        }],
        ops: vec![],
    })
}

fn drain_effects(read: &mut Read) -> Vec<ReadEffect> {
    std::iter::from_fn(|| read.poll_effect()).collect()
}

fn found_answer(object: &Arc<Object>) -> ReadEffect {
    ReadEffect::Answer(Answer::Found(Some(Arc::clone(object))))
}

fn object_input(stored: &Arc<Object>) -> Input {
    Input::Object(Some(Arc::clone(stored)))
}

fn digest_input(stored: &Arc<Object>) -> Input {
    Input::Digest(Some(stored.context.clone()))
}

fn write_back(to: u64, object: &Arc<Object>) -> ReadEffect {
    ReadEffect::WriteBack {
        to: NodeId(to),
        object: Arc::clone(object),
        round: 1,
    }
}

#[test]
fn a_read_asks_for_one_object_and_digests_and_answers_when_r_owners_agree() {
    let mut read = default_read();
    let value = value(1);
    let ask_digest = |id| ReadEffect::AskDigest { to: NodeId(id) };
    assert_eq!(
        drain_effects(&mut read),
        [
            ReadEffect::AskObject { to: NodeId(1) },
            ask_digest(2),
            ask_digest(3)
        ]
    );
    read.handle(NodeId(1), object_input(&value), 1);
    assert_eq!(drain_effects(&mut read), [], "one is not enough");
    read.handle(NodeId(3), digest_input(&value), 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&value)]);
    // An outdated owner is repaired after the answer.
    read.handle(NodeId(2), Input::Digest(None), 3);
    assert_eq!(drain_effects(&mut read), [write_back(2, &value)]);
    assert!(read.is_done());
}

#[test]
fn a_key_that_r_owners_lack_is_reported_as_absent() {
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), Input::Object(None), 1);
    read.handle(NodeId(2), Input::Digest(None), 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::Answer(Answer::Found(None))]
    );
}

#[test]
fn a_value_that_only_one_owner_has_is_written_back_before_it_is_returned() {
    let mut read = default_read();
    let value = value(2);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), Input::Object(None), 1);
    read.handle(NodeId(2), digest_input(&value), 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object_input(&value), 2);

    assert_eq!(
        drain_effects(&mut read),
        [write_back(1, &value), write_back(3, &value)]
    );
    read.handle(NodeId(1), Input::WriteBackStored { round: 1 }, 3);
    assert_eq!(drain_effects(&mut read), [found_answer(&value)]);
}

#[test]
fn concurrent_values_are_merged_and_written_back_together() {
    let mut read = default_read();
    let value_1 = value(1);
    let value_2 = value(2);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&value_1), 1);
    read.handle(NodeId(2), digest_input(&value_2), 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object_input(&value_2), 2);
    let write_backs = drain_effects(&mut read);
    assert_eq!(write_backs.len(), 3, "nobody has both: {write_backs:?}");
    // Acks for round 1 cover only the first value, not the merge of both.
    read.handle(NodeId(3), Input::WriteBackStored { round: 1 }, 3);
    read.handle(NodeId(1), Input::WriteBackStored { round: 1 }, 3);
    assert_eq!(drain_effects(&mut read), []);
    read.handle(NodeId(3), Input::WriteBackStored { round: 2 }, 3);
    read.handle(NodeId(1), Input::WriteBackStored { round: 2 }, 3);
    // A late, older digest does not undo the owner's ack.
    read.handle(NodeId(1), digest_input(&value_1), 3);
    let final_effects = drain_effects(&mut read);
    let Some(ReadEffect::Answer(Answer::Found(Some(merged)))) = final_effects.first() else {
        panic!("{final_effects:?}")
    };
    assert_eq!(merged.siblings.len(), 2);
}

#[test]
fn while_owners_change_a_value_is_returned_only_when_the_new_owners_have_it_too() {
    let value = value(1);
    let mut read = start_read(
        quorum_rule(1..=3, 2),
        vec![quorum_rule(1..=3, 2), quorum_rule(4..=6, 2)],
    );
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&value), 1);
    read.handle(NodeId(2), digest_input(&value), 1);
    let effects = drain_effects(&mut read);
    assert!(
        !effects.contains(&found_answer(&value)),
        "two of the old list agree, but no read of the next one would see it"
    );
    read.handle(NodeId(4), digest_input(&value), 2);
    read.handle(NodeId(5), Input::WriteBackStored { round: 1 }, 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&value)]);
}

#[test]
fn the_object_is_fetched_from_another_owner_if_the_first_is_slow() {
    let mut read = default_read();
    let value = value(1);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(2), digest_input(&value), 1);
    read.handle(NodeId(3), digest_input(&value), 1);
    // The read fetches the object from the owners that answered, without waiting for owner 1.
    assert!(drain_effects(&mut read).contains(&ReadEffect::AskObject { to: NodeId(2) }));
    read.handle(NodeId(2), object_input(&value), 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&value)]);
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    assert_eq!(read.poll_timeout(), Some(HEDGE_MS));
    read.handle_timeout(HEDGE_MS);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
}

#[test]
fn a_read_fails_if_too_few_owners_answer_or_the_write_back_times_out() {
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), Input::Refused, 1);
    read.handle(NodeId(2), Input::Refused, 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::Answer(Answer::NoQuorum {
            answered: 0,
            need: 2
        })]
    );
    // Only one of the two reachable owners has the value. The client does not get it until the
    // other owner holds it too.
    let value = value(1);
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(3), Input::Refused, 1);
    read.handle(NodeId(1), object_input(&value), 1);
    read.handle(NodeId(2), Input::Digest(None), 1);
    assert_eq!(drain_effects(&mut read), [write_back(2, &value)]);
    read.handle_timeout(DEADLINE_MS);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::Answer(Answer::NotSettled)]
    );
}

#[test]
fn a_read_of_an_older_epoch_restarts_without_a_result() {
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&value(1)), 1);
    read.handle(NodeId(2), Input::StaleEpoch, 1);
    assert_eq!(drain_effects(&mut read), [ReadEffect::Restart]);
    read.handle(NodeId(3), digest_input(&value(1)), 2);
    assert!(
        !drain_effects(&mut read)
            .iter()
            .any(|effect| matches!(effect, ReadEffect::Answer(_)))
    );
}

/// A read that asks only R owners, as on a busy node. The first owner has already answered.
fn quorum_fanout_read(value: &Arc<Object>) -> Read {
    let mut read = Read::new(
        Kind::Siblings,
        quorum_rule(1..=3, 2),
        vec![quorum_rule(1..=3, 2)],
        Fanout::Quorum,
        0,
        DEADLINE_MS,
    );
    read.handle(NodeId(1), object_input(value), 0);
    assert_eq!(
        drain_effects(&mut read),
        [
            ReadEffect::AskObject { to: NodeId(1) },
            ReadEffect::AskDigest { to: NodeId(2) }
        ]
    );
    read
}

#[test]
fn a_read_that_asks_only_r_owners_ends_when_they_agree() {
    let mut read = quorum_fanout_read(&value(1));
    read.handle(NodeId(2), digest_input(&value(1)), 1);
    assert_eq!(drain_effects(&mut read), [found_answer(&value(1))]);
    assert!(read.is_done());
}

#[test]
fn a_read_of_r_owners_asks_the_rest_when_an_owner_refuses_differs_or_is_late() {
    for input in [
        Some(Input::Refused),
        Some(Input::Digest(None)),
        Some(digest_input(&value(2))),
        None,
    ] {
        let mut read = quorum_fanout_read(&value(1));
        match input.clone() {
            Some(input) => read.handle(NodeId(2), input, 1),
            None => read.handle_timeout(HEDGE_MS),
        }
        assert!(
            drain_effects(&mut read).contains(&ReadEffect::AskDigest { to: NodeId(3) }),
            "{input:?}"
        );
    }
}
