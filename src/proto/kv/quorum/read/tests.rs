//! Tests a quorum read's state machine step by step. An owner is a replica of the key, and R and W
//! are the read and write quorums. A digest is the causal context of an owner's copy.

use std::sync::Arc;

use super::{Answer, Fanout, HEDGE_DELAY_MS, Input, Read, ReadEffect};
use crate::kv::bucket::Kind;
use crate::kv::causal::Context;
use crate::kv::fixtures::{dot, quorum_rule};
use crate::kv::object::{Content, Object, Sibling, Stamp};
use crate::kv::quorum::Quorum;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;

const DEADLINE_MS: u64 = 2_000;

/// Starts a read that contacts all owners. It answers only once the owners that hold the value
/// satisfy all `settle_rules`.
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

/// Starts a read with three owners and R = W = 2, while no change of owners is in progress.
fn default_read() -> Read {
    start_read(quorum_rule(1..=3, 2), vec![quorum_rule(1..=3, 2)])
}

/// An object with one value, written by `node`.
fn object_written_by(node: u64) -> Arc<Object> {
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
        dedup_records: vec![],
    })
}

fn drain_effects(read: &mut Read) -> Vec<ReadEffect> {
    std::iter::from_fn(|| read.poll_effect()).collect()
}

fn found_answer(object: &Arc<Object>) -> ReadEffect {
    ReadEffect::Answer(Answer::Found(Some(Arc::clone(object))))
}

fn object_input(object: &Arc<Object>) -> Input {
    Input::Object(Some(Arc::clone(object)))
}

fn digest_input(object: &Arc<Object>) -> Input {
    Input::Digest(Some(object.context.clone()))
}

fn write_back_effect(owner: u64, object: &Arc<Object>) -> ReadEffect {
    ReadEffect::WriteBack {
        to: NodeId(owner),
        object: Arc::clone(object),
        round: 1,
    }
}

#[test]
fn a_read_requests_one_object_and_two_digests_and_answers_when_a_quorum_agrees() {
    let mut read = default_read();
    let object = object_written_by(1);
    let digest_request = |id| ReadEffect::RequestDigest { to: NodeId(id) };
    assert_eq!(
        drain_effects(&mut read),
        [
            ReadEffect::RequestObject { to: NodeId(1) },
            digest_request(2),
            digest_request(3)
        ]
    );
    read.handle(NodeId(1), object_input(&object), 1);
    assert_eq!(drain_effects(&mut read), [], "one is not enough");
    read.handle(NodeId(3), digest_input(&object), 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&object)]);
    // An outdated owner is repaired after the answer.
    read.handle(NodeId(2), Input::Digest(None), 3);
    assert_eq!(drain_effects(&mut read), [write_back_effect(2, &object)]);
    assert!(read.is_done());
}

#[test]
fn a_key_is_reported_as_absent_if_a_quorum_lacks_it() {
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
    let object = object_written_by(2);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), Input::Object(None), 1);
    read.handle(NodeId(2), digest_input(&object), 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::RequestObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object_input(&object), 2);

    assert_eq!(
        drain_effects(&mut read),
        [write_back_effect(1, &object), write_back_effect(3, &object)]
    );
    read.handle(NodeId(1), Input::WriteBackStored { round: 1 }, 3);
    assert_eq!(drain_effects(&mut read), [found_answer(&object)]);
}

#[test]
fn concurrent_values_are_merged_and_written_back_together() {
    let mut read = default_read();
    let object_1 = object_written_by(1);
    let object_2 = object_written_by(2);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&object_1), 1);
    read.handle(NodeId(2), digest_input(&object_2), 1);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::RequestObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object_input(&object_2), 2);
    let write_backs = drain_effects(&mut read);
    assert_eq!(write_backs.len(), 3, "nobody has both: {write_backs:?}");
    // Acknowledgements of write-back round 1 cover only the first value, not the merge of both.
    read.handle(NodeId(3), Input::WriteBackStored { round: 1 }, 3);
    read.handle(NodeId(1), Input::WriteBackStored { round: 1 }, 3);
    assert_eq!(drain_effects(&mut read), []);
    read.handle(NodeId(3), Input::WriteBackStored { round: 2 }, 3);
    read.handle(NodeId(1), Input::WriteBackStored { round: 2 }, 3);
    // An older digest that arrives late does not undo the owner's acknowledgement.
    read.handle(NodeId(1), digest_input(&object_1), 3);
    let final_effects = drain_effects(&mut read);
    let Some(ReadEffect::Answer(Answer::Found(Some(merged)))) = final_effects.first() else {
        panic!("{final_effects:?}")
    };
    assert_eq!(merged.siblings.len(), 2);
}

#[test]
fn while_owners_change_a_value_is_returned_only_when_the_new_owners_have_it_too() {
    let object = object_written_by(1);
    let mut read = start_read(
        quorum_rule(1..=3, 2),
        vec![quorum_rule(1..=3, 2), quorum_rule(4..=6, 2)],
    );
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&object), 1);
    read.handle(NodeId(2), digest_input(&object), 1);
    let effects = drain_effects(&mut read);
    assert!(
        !effects.contains(&found_answer(&object)),
        "two of the old list agree, but no read of the next one would see it"
    );
    read.handle(NodeId(4), digest_input(&object), 2);
    read.handle(NodeId(5), Input::WriteBackStored { round: 1 }, 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&object)]);
}

#[test]
fn the_object_is_fetched_from_another_owner_if_the_first_is_slow() {
    let mut read = default_read();
    let object = object_written_by(1);
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(2), digest_input(&object), 1);
    read.handle(NodeId(3), digest_input(&object), 1);
    // The read fetches the object from the owners that answered, without waiting for owner 1.
    assert!(drain_effects(&mut read).contains(&ReadEffect::RequestObject { to: NodeId(2) }));
    read.handle(NodeId(2), object_input(&object), 2);
    assert_eq!(drain_effects(&mut read), [found_answer(&object)]);
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    assert_eq!(read.poll_timeout(), Some(HEDGE_DELAY_MS));
    read.handle_timeout(HEDGE_DELAY_MS);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::RequestObject { to: NodeId(2) }]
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
            response_count: 0,
            needed_count: 2
        })]
    );
    // Only one of the two reachable owners has the value. The read withholds the value until the
    // other owner holds it too.
    let object = object_written_by(1);
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(3), Input::Refused, 1);
    read.handle(NodeId(1), object_input(&object), 1);
    read.handle(NodeId(2), Input::Digest(None), 1);
    assert_eq!(drain_effects(&mut read), [write_back_effect(2, &object)]);
    read.handle_timeout(DEADLINE_MS);
    assert_eq!(
        drain_effects(&mut read),
        [ReadEffect::Answer(Answer::NotSettled)]
    );
}

#[test]
fn a_read_with_a_stale_epoch_restarts_without_an_answer() {
    let mut read = default_read();
    let _first_requests = drain_effects(&mut read);
    read.handle(NodeId(1), object_input(&object_written_by(1)), 1);
    read.handle(NodeId(2), Input::StaleEpoch, 1);
    assert_eq!(drain_effects(&mut read), [ReadEffect::Restart]);
    read.handle(NodeId(3), digest_input(&object_written_by(1)), 2);
    assert!(
        !drain_effects(&mut read)
            .iter()
            .any(|effect| matches!(effect, ReadEffect::Answer(_)))
    );
}

/// Starts a read that contacts only R owners, as on a busy node. Owner 1 has already responded with
/// `object`.
fn quorum_fanout_read(object: &Arc<Object>) -> Read {
    let mut read = Read::new(
        Kind::Siblings,
        quorum_rule(1..=3, 2),
        vec![quorum_rule(1..=3, 2)],
        Fanout::Quorum,
        0,
        DEADLINE_MS,
    );
    read.handle(NodeId(1), object_input(object), 0);
    assert_eq!(
        drain_effects(&mut read),
        [
            ReadEffect::RequestObject { to: NodeId(1) },
            ReadEffect::RequestDigest { to: NodeId(2) }
        ]
    );
    read
}

#[test]
fn a_quorum_fanout_read_ends_when_its_owners_agree() {
    let mut read = quorum_fanout_read(&object_written_by(1));
    read.handle(NodeId(2), digest_input(&object_written_by(1)), 1);
    assert_eq!(
        drain_effects(&mut read),
        [found_answer(&object_written_by(1))]
    );
    assert!(read.is_done());
}

#[test]
fn a_quorum_fanout_read_contacts_all_owners_after_a_refusal_mismatch_or_timeout() {
    for input in [
        Some(Input::Refused),
        Some(Input::Digest(None)),
        Some(digest_input(&object_written_by(2))),
        None,
    ] {
        let mut read = quorum_fanout_read(&object_written_by(1));
        match input.clone() {
            Some(input) => read.handle(NodeId(2), input, 1),
            None => read.handle_timeout(HEDGE_DELAY_MS),
        }
        assert!(
            drain_effects(&mut read).contains(&ReadEffect::RequestDigest { to: NodeId(3) }),
            "{input:?}"
        );
    }
}
