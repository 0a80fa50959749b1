//! The decisions of a read, one by one.

use std::sync::Arc;

use super::{Answer, Fanout, HEDGE_MS, Input, Read, ReadEffect};
use crate::kv::bucket::Kind;
use crate::kv::causal::Context;
use crate::kv::fixtures::{dot, rule};
use crate::kv::object::{Content, Object, Sibling, Stamp};
use crate::kv::quorum::Quorum;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;

const DEADLINE: u64 = 2_000;

fn begun(read: Quorum, settle: Vec<Quorum>) -> Read {
    Read::new(Kind::Siblings, read, settle, Fanout::All, 0, DEADLINE)
}

/// R = W = 2 of three at rest.
fn usual() -> Read {
    begun(rule(1..=3, 2), vec![rule(1..=3, 2)])
}

/// One value by this node.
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

fn effects(read: &mut Read) -> Vec<ReadEffect> {
    std::iter::from_fn(|| read.poll_effect()).collect()
}

fn found(object: &Arc<Object>) -> ReadEffect {
    ReadEffect::Answer(Answer::Found(Some(Arc::clone(object))))
}

fn object(of: &Arc<Object>) -> Input {
    Input::Object(Some(Arc::clone(of)))
}

fn digest(of: &Arc<Object>) -> Input {
    Input::Digest(Some(of.context.clone()))
}

fn write_back(to: u64, object: &Arc<Object>) -> ReadEffect {
    ReadEffect::WriteBack {
        to: NodeId(to),
        object: Arc::clone(object),
        round: 1,
    }
}

#[test]
fn one_owner_is_asked_for_the_object_the_others_in_short_and_r_that_agree_are_enough() {
    let mut read = usual();
    let value = value(1);
    let ask = |id| ReadEffect::AskDigest { to: NodeId(id) };
    assert_eq!(
        effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(1) }, ask(2), ask(3)]
    );
    read.handle(NodeId(1), object(&value), 1);
    assert_eq!(effects(&mut read), [], "one is not enough");
    read.handle(NodeId(3), digest(&value), 2);
    assert_eq!(effects(&mut read), [found(&value)]);
    // Whoever is behind is brought up to date afterwards.
    read.handle(NodeId(2), Input::Digest(None), 3);
    assert_eq!(effects(&mut read), [write_back(2, &value)]);
    assert!(read.is_done());
}

#[test]
fn nothing_anywhere_is_an_answer_too() {
    let mut read = usual();
    let _asked = effects(&mut read);
    read.handle(NodeId(1), Input::Object(None), 1);
    read.handle(NodeId(2), Input::Digest(None), 1);
    assert_eq!(
        effects(&mut read),
        [ReadEffect::Answer(Answer::Found(None))]
    );
}

#[test]
fn a_value_that_only_one_owner_has_is_written_back_before_it_is_returned() {
    let mut read = usual();
    let value = value(2);
    let _asked = effects(&mut read);
    read.handle(NodeId(1), Input::Object(None), 1);
    read.handle(NodeId(2), digest(&value), 1);
    assert_eq!(
        effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object(&value), 2);

    assert_eq!(
        effects(&mut read),
        [write_back(1, &value), write_back(3, &value)]
    );
    read.handle(NodeId(1), Input::Held { round: 1 }, 3);
    assert_eq!(effects(&mut read), [found(&value)]);
}

#[test]
fn concurrent_values_are_merged_and_settled_together() {
    let mut read = usual();
    let one = value(1);
    let two = value(2);
    let _asked = effects(&mut read);
    read.handle(NodeId(1), object(&one), 1);
    read.handle(NodeId(2), digest(&two), 1);
    assert_eq!(
        effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
    read.handle(NodeId(2), object(&two), 2);
    let sent = effects(&mut read);
    assert_eq!(sent.len(), 3, "nobody has both: {sent:?}");
    // That they hold the one value says nothing of both.
    read.handle(NodeId(3), Input::Held { round: 1 }, 3);
    read.handle(NodeId(1), Input::Held { round: 1 }, 3);
    assert_eq!(effects(&mut read), []);
    read.handle(NodeId(3), Input::Held { round: 2 }, 3);
    read.handle(NodeId(1), Input::Held { round: 2 }, 3);
    // An older answer that comes late takes nothing back.
    read.handle(NodeId(1), digest(&one), 3);
    let last = effects(&mut read);
    let Some(ReadEffect::Answer(Answer::Found(Some(both)))) = last.first() else {
        panic!("{last:?}")
    };
    assert_eq!(both.siblings.len(), 2);
}

#[test]
fn while_owners_change_a_value_is_returned_only_when_the_next_list_has_it_too() {
    let value = value(1);
    let mut read = begun(rule(1..=3, 2), vec![rule(1..=3, 2), rule(4..=6, 2)]);
    let _asked = effects(&mut read);
    read.handle(NodeId(1), object(&value), 1);
    read.handle(NodeId(2), digest(&value), 1);
    let sent = effects(&mut read);
    assert!(
        !sent.contains(&found(&value)),
        "two of the old list agree, but no read of the next one would see it"
    );
    read.handle(NodeId(4), digest(&value), 2);
    read.handle(NodeId(5), Input::Held { round: 1 }, 2);
    assert_eq!(effects(&mut read), [found(&value)]);
}

#[test]
fn a_slow_owner_is_hedged_and_one_that_is_not_there_makes_room() {
    let mut read = usual();
    let value = value(1);
    let _asked = effects(&mut read);
    read.handle(NodeId(2), digest(&value), 1);
    read.handle(NodeId(3), digest(&value), 1);
    // Their objects are fetched: nobody waits for the first.
    assert!(effects(&mut read).contains(&ReadEffect::AskObject { to: NodeId(2) }));
    read.handle(NodeId(2), object(&value), 2);
    assert_eq!(effects(&mut read), [found(&value)]);
    let mut read = usual();
    let _asked = effects(&mut read);
    assert_eq!(read.poll_timeout(), Some(HEDGE_MS));
    read.handle_timeout(HEDGE_MS);
    assert_eq!(
        effects(&mut read),
        [ReadEffect::AskObject { to: NodeId(2) }]
    );
}

#[test]
fn too_few_owners_and_a_value_that_cannot_be_settled_are_reported() {
    let mut read = usual();
    let _asked = effects(&mut read);
    read.handle(NodeId(1), Input::Refused, 1);
    read.handle(NodeId(2), Input::Refused, 1);
    assert_eq!(
        effects(&mut read),
        [ReadEffect::Answer(Answer::NoQuorum {
            answered: 0,
            need: 2
        })]
    );
    // One of two synced owners has it, the third is away: it is not told before the other holds it.
    let value = value(1);
    let mut read = usual();
    let _asked = effects(&mut read);
    read.handle(NodeId(3), Input::Refused, 1);
    read.handle(NodeId(1), object(&value), 1);
    read.handle(NodeId(2), Input::Digest(None), 1);
    assert_eq!(effects(&mut read), [write_back(2, &value)]);
    read.handle_timeout(DEADLINE);
    assert_eq!(effects(&mut read), [ReadEffect::Answer(Answer::NotSettled)]);
}

#[test]
fn a_read_of_an_older_epoch_restarts_without_a_result() {
    let mut read = usual();
    let _asked = effects(&mut read);
    read.handle(NodeId(1), object(&value(1)), 1);
    read.handle(NodeId(2), Input::Stale, 1);
    assert_eq!(effects(&mut read), [ReadEffect::Refresh]);
    read.handle(NodeId(3), digest(&value(1)), 2);
    assert!(
        !effects(&mut read)
            .iter()
            .any(|effect| matches!(effect, ReadEffect::Answer(_)))
    );
}

/// A read of a busy node, after the first owner's answer.
fn narrow(value: &Arc<Object>) -> Read {
    let mut read = Read::new(
        Kind::Siblings,
        rule(1..=3, 2),
        vec![rule(1..=3, 2)],
        Fanout::Quorum,
        0,
        DEADLINE,
    );
    read.handle(NodeId(1), object(value), 0);
    assert_eq!(
        effects(&mut read),
        [
            ReadEffect::AskObject { to: NodeId(1) },
            ReadEffect::AskDigest { to: NodeId(2) }
        ]
    );
    read
}

#[test]
fn a_narrow_read_ends_when_r_owners_agree() {
    let mut read = narrow(&value(1));
    read.handle(NodeId(2), digest(&value(1)), 1);
    assert_eq!(effects(&mut read), [found(&value(1))]);
    assert!(read.is_done());
}

#[test]
fn a_narrow_read_asks_the_rest_when_an_owner_refuses_differs_or_is_late() {
    for input in [
        Some(Input::Refused),
        Some(Input::Digest(None)),
        Some(digest(&value(2))),
        None,
    ] {
        let mut read = narrow(&value(1));
        match input.clone() {
            Some(input) => read.handle(NodeId(2), input, 1),
            None => read.handle_timeout(HEDGE_MS),
        }
        assert!(
            effects(&mut read).contains(&ReadEffect::AskDigest { to: NodeId(3) }),
            "{input:?}"
        );
    }
}
