//! The laws of objects.

use proptest::prelude::*;

use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context};
use crate::kv::fixtures::memory;
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::apply::{ApplyOutcome, Refusal, apply, remint};
use crate::kv::object::merge::{KEYED_OPS_MAX, KEYED_OPS_MERGED_MAX, merge};
use crate::kv::object::{
    Action, Basis, Condition, Content, Memory, NewVersion, Object, Stamp, Update,
};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, Incarnation, NodeId, OpId};
use ringfort_base::limits::RANDOM_OPS_MAX;

fn put(kind: Kind, text: &str, op: u128) -> Update {
    Update {
        kind,
        action: Action::Put {
            content_type: String::new(),
            body: Blob(text.to_owned().into()),
            ttl_ms: None,
        },
        basis: Basis::Read(Some(Context::new())),
        condition: Condition::None,
        op: OpId(op),
        keyed: false,
        op_until_ms: Some(1_000_000),
    }
}

/// A put with an idempotency key.
fn keyed_put(kind: Kind, text: &str, op: u128) -> Update {
    Update {
        keyed: true,
        ..put(kind, text, op)
    }
}

fn mint(node: u64, counter: u64) -> NewVersion {
    NewVersion {
        actor: Actor {
            node: NodeId(node),
            incarnation: Incarnation(node * 7),
        },
        counter,
        stamp_ms: 1000 + counter,
        fixed: None,
        keyed_adds: crate::kv::map::KeyedAdds::Noted,
        now_ms: 1000 + counter,
        behind_ms: 0,
        above: None,
        // The operations of these tests are remembered until 1,000,000.
        memory: memory(900_000),
    }
}

fn stamped(stamp_ms: u64, mint: NewVersion) -> NewVersion {
    NewVersion { stamp_ms, ..mint }
}

fn applied(old: Option<&Object>, update: &Update, mint: NewVersion) -> (Object, Context) {
    match apply(old, update, mint) {
        ApplyOutcome::Applied {
            object, context, ..
        } => (object, context),
        other @ (ApplyOutcome::Duplicate { .. } | ApplyOutcome::Refused(_)) => {
            panic!("not applied: {other:?}")
        }
    }
}

fn texts(object: &Object) -> Vec<String> {
    let text = |content: &Content| match content {
        Content::Value { body, .. } => String::from_utf8(body.0.to_vec()).unwrap(),
        Content::Tombstone => "†".to_owned(),
    };
    object
        .siblings
        .iter()
        .map(|sibling| text(&sibling.content))
        .collect()
}

#[test]
fn writers_that_did_not_read_become_siblings_and_one_that_read_replaces_them() {
    let (one, first) = applied(None, &put(Kind::Siblings, "a", 1), mint(1, 1));
    let (two, second) = applied(Some(&one), &put(Kind::Siblings, "b", 2), mint(1, 2));
    assert_eq!(texts(&two), ["a", "b"]);
    assert!(
        first.covers(two.siblings[0].dot),
        "the second writer read nothing"
    );
    assert!(
        !second.covers(two.siblings[0].dot),
        "the second writer read nothing"
    );
    let again = Update {
        basis: Basis::Read(Some(second)),
        ..put(Kind::Siblings, "c", 4)
    };
    assert_eq!(
        texts(&applied(Some(&two), &again, mint(1, 3)).0),
        ["a", "c"],
        "it replaces its own value only"
    );
    let merged = Update {
        basis: Basis::Read(Some(two.context.clone())),
        ..put(Kind::Siblings, "ab", 3)
    };
    assert_eq!(texts(&applied(Some(&two), &merged, mint(1, 3)).0), ["ab"]);
}

#[test]
fn writes_that_never_repeat_leave_no_id_and_push_out_none() {
    let forwarded = put(Kind::Lww, "forwarded", 1);
    let mut object = applied(None, &forwarded, mint(1, 1)).0;
    for counter in 2..100 {
        let mut update = put(Kind::Lww, "direct", counter.into());
        update.never_repeats();
        object = applied(Some(&object), &update, mint(1, counter)).0;
    }
    assert_eq!(object.ops.len(), 1);
    std::assert_matches!(
        apply(Some(&object), &forwarded, mint(1, 100)),
        ApplyOutcome::Duplicate { .. }
    );
    let other = put(Kind::Lww, "other", 100);
    for mut kept in [
        Update {
            keyed: true,
            ..other.clone()
        },
        Update {
            action: Action::Delete,
            ..other
        },
    ] {
        kept.never_repeats();
        assert_eq!(applied(Some(&object), &kept, mint(1, 100)).0.ops.len(), 2);
    }
}

#[test]
fn two_clients_that_read_merge_and_write_a_hundred_times_leave_two_siblings() {
    // Without dots the set explodes.
    let mut object = Object::default();
    let mut contexts = [Context::new(), Context::new()];
    for round in 0..100_u64 {
        let client = usize::try_from(round % 2).unwrap();
        let update = Update {
            basis: Basis::Read(Some(contexts[client].clone())),
            ..put(Kind::Siblings, &round.to_string(), u128::from(round) + 1)
        };
        let (next, context) = applied(Some(&object), &update, mint(1, round + 1));
        contexts[client] = context;
        object = next;
        assert!(object.siblings.len() <= 2);
    }
}

#[test]
fn the_last_writer_wins_whatever_the_clock_shows() {
    let (one, _) = applied(
        None,
        &put(Kind::Lww, "a", 1),
        stamped(9_000_000, mint(1, 1)),
    );
    let (two, _) = applied(Some(&one), &put(Kind::Lww, "b", 2), stamped(5, mint(1, 2)));
    assert_eq!(texts(&two), ["b"]);
    assert!(two.siblings[0].stamp > one.siblings[0].stamp);
}

#[test]
fn a_deletion_removes_what_its_writer_read_and_keeps_what_it_did_not() {
    let (one, first) = applied(None, &put(Kind::Siblings, "a", 1), mint(1, 1));
    let (two, _) = applied(Some(&one), &put(Kind::Siblings, "b", 2), mint(1, 2));
    let delete = Update {
        basis: Basis::Read(Some(first)),
        action: Action::Delete,
        ..put(Kind::Siblings, "", 3)
    };
    let (three, _) = applied(Some(&two), &delete, mint(1, 3));
    assert_eq!(texts(&three), ["b", "†"]);
    assert_eq!(three.live(0).count(), 1);
}

#[test]
fn a_write_that_names_no_read_replaces_what_is_there_now() {
    let (one, _) = applied(None, &put(Kind::Siblings, "a", 1), mint(1, 1));
    let (two, _) = applied(Some(&one), &put(Kind::Siblings, "b", 2), mint(1, 2));
    for basis in [Basis::Current, Basis::Read(None)] {
        let plain = Update {
            basis,
            ..put(Kind::Siblings, "c", 3)
        };
        assert_eq!(texts(&applied(Some(&two), &plain, mint(1, 3)).0), ["c"]);
        let matching = Update {
            condition: Condition::Matches(vec![two.etag(0)]),
            ..plain.clone()
        };
        assert_eq!(texts(&applied(Some(&two), &matching, mint(1, 3)).0), ["c"]);
        let delete = Update {
            action: Action::Delete,
            ..plain
        };
        assert_eq!(texts(&applied(Some(&two), &delete, mint(1, 3)).0), ["†"]);
    }
}

#[test]
fn an_lww_write_is_minted_again_also_where_another_has_replaced_it() {
    let first = put(Kind::Lww, "a", 1);
    let (one, _) = applied(None, &first, mint(1, 1));
    let (two, _) = applied(Some(&one), &put(Kind::Lww, "b", 2), mint(2, 1));
    let above = Stamp(two.siblings[0].stamp.0 + 1_000_000);
    let (again, context, stamp) = remint(&two, &first, above, mint(1, 2));
    assert_eq!(texts(&again), ["a"]);
    assert!(stamp > above);
    assert!(context.covers(two.siblings[0].dot));
    std::assert_matches!(apply(Some(&again), &first, mint(1, 3)), ApplyOutcome::Duplicate { stamp: then, .. } if then == stamp);
}

#[test]
fn an_expired_value_is_not_there() {
    let mut update = put(Kind::Siblings, "a", 1);
    if let Action::Put { ttl_ms, .. } = &mut update.action {
        *ttl_ms = Some(50);
    }
    let (object, _) = applied(None, &update, mint(1, 1));
    assert_eq!(
        (object.live(1050).count(), object.live(1051).count()),
        (1, 0)
    );
    let (slow, _) = applied(
        None,
        &update,
        NewVersion {
            behind_ms: 5000,
            ..mint(1, 1)
        },
    );
    assert_eq!(
        (slow.live(6050).count(), slow.live(6051).count()),
        (1, 0),
        "it ends by the clocks of the others"
    );
    let absent = Update {
        condition: Condition::Absent,
        ..put(Kind::Siblings, "b", 2)
    };
    let early = NewVersion {
        now_ms: 1040,
        ..mint(1, 2)
    };
    assert_eq!(
        apply(Some(&object), &absent, early),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    let late = NewVersion {
        now_ms: 1051,
        ..mint(1, 2)
    };
    std::assert_matches!(
        apply(Some(&object), &absent, late),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn conditions_hold_or_refuse_and_an_lww_bucket_takes_none() {
    let (one, _) = applied(None, &put(Kind::Siblings, "a", 1), mint(1, 1));
    let when = |etag: String| Update {
        condition: Condition::Matches(vec![etag]),
        ..put(Kind::Siblings, "b", 2)
    };
    std::assert_matches!(
        apply(Some(&one), &when(one.etag(1)), mint(1, 2)),
        ApplyOutcome::Applied { .. }
    );
    std::assert_matches!(
        apply(Some(&one), &when("*".into()), mint(1, 2)),
        ApplyOutcome::Applied { .. }
    );
    assert_eq!(
        apply(None, &when("*".into()), mint(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    assert_eq!(
        apply(Some(&one), &when("\"x\"".into()), mint(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    assert_eq!(
        apply(None, &when(one.etag(1)), mint(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    let lww = Update {
        condition: Condition::Absent,
        ..put(Kind::Lww, "b", 2)
    };
    assert_eq!(
        apply(None, &lww, mint(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionOnLww)
    );
}

#[test]
fn an_operation_is_applied_once_and_answers_twice_the_same() {
    let keyed = keyed_put(Kind::Siblings, "a", 1);
    let (one, context) = applied(None, &keyed, mint(1, 1));
    // Also after its value was overwritten.
    let over = Update {
        basis: Basis::Current,
        ..put(Kind::Siblings, "b", 2)
    };
    let (two, _) = applied(Some(&one), &over, mint(1, 2));
    let again = apply(Some(&two), &keyed, mint(1, 3));
    std::assert_matches!(again, ApplyOutcome::Duplicate { context: ref then, .. } if *then == context, "{again:?}");
    let other = keyed_put(Kind::Siblings, "c", 1);
    assert_eq!(
        apply(Some(&two), &other, mint(1, 3)),
        ApplyOutcome::Refused(Refusal::OpReused)
    );
    let later = NewVersion {
        memory: memory(1_000_000),
        ..mint(1, 3)
    };
    std::assert_matches!(
        apply(Some(&two), &other, later),
        ApplyOutcome::Applied { .. },
        "forgotten after its time"
    );
}

#[test]
fn siblings_and_remembered_operations_are_bounded() {
    let mut object = Object::default();
    for i in 1..=64 {
        object = applied(
            Some(&object),
            &put(Kind::Siblings, "x", i.into()),
            mint(1, i),
        )
        .0;
    }
    let more = put(Kind::Siblings, "x", 99);
    assert_eq!(
        apply(Some(&object), &more, mint(1, 65)),
        ApplyOutcome::Refused(Refusal::TooManySiblings)
    );
    assert_eq!(object.ops.len(), RANDOM_OPS_MAX);
}

/// Write `number` of a device with idempotency keys, sent at this time.
fn keyed_at(object: &Object, kind: Kind, number: u64, now_ms: u64) -> ApplyOutcome {
    let op_until_ms = Some(now_ms + 600_000);
    let update = Update {
        keyed: true,
        basis: Basis::Current,
        op_until_ms,
        ..put(kind, "x", number.into())
    };
    apply(
        Some(object),
        &update,
        NewVersion {
            now_ms,
            stamp_ms: now_ms,
            memory: memory(now_ms),
            ..mint(1, number)
        },
    )
}

#[test]
fn a_steady_writer_is_never_refused_and_its_retries_are_done_once_on_every_replica() {
    for (kind, every_ms, retry_after) in [
        (Kind::Lww, 1000, 30),
        (Kind::Siblings, 500, 60),
        (Kind::Lww, 10_000, 59),
    ] {
        let mut coordinator = Object::default();
        let mut replica = Object::default();
        for number in 1..700 {
            let now_ms = number * every_ms;
            let ApplyOutcome::Applied { object, .. } = keyed_at(&coordinator, kind, number, now_ms)
            else {
                panic!("write {number} of one every {every_ms} ms");
            };
            replica = merge(&replica, &object, kind);
            coordinator = object;
            assert!(coordinator.ops.len() <= KEYED_OPS_MAX);
            assert!(replica.ops.len() <= KEYED_OPS_MERGED_MAX);
            for holder in [&coordinator, &replica] {
                let retry = keyed_at(
                    holder,
                    kind,
                    number.saturating_sub(retry_after).max(1),
                    now_ms,
                );
                std::assert_matches!(retry, ApplyOutcome::Duplicate { .. }, "at write {number}");
            }
        }
    }
}

#[test]
fn a_burst_is_refused_before_it_pushes_out_a_young_idempotency_key() {
    let mut stored = Object::default();
    for number in 1..=64 {
        let ApplyOutcome::Applied { object, .. } = keyed_at(&stored, Kind::Lww, number, number)
        else {
            panic!("{number}")
        };
        stored = object;
    }
    assert_eq!(
        keyed_at(&stored, Kind::Lww, 65, 30_001),
        ApplyOutcome::Refused(Refusal::TooManyOps)
    );
    std::assert_matches!(
        keyed_at(&stored, Kind::Lww, 1, 30_001),
        ApplyOutcome::Duplicate { .. }
    );
    std::assert_matches!(
        keyed_at(&stored, Kind::Lww, 65, 30_002),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn what_an_earlier_life_noted_is_not_applied_again_and_counts_towards_no_limit() {
    let keyed = |op: u128| Update {
        basis: Basis::Current,
        ..keyed_put(Kind::Siblings, "x", op)
    };
    let mut object = Object::default();
    for i in 1..=64 {
        object = applied(Some(&object), &keyed(i.into()), mint(1, i)).0;
    }
    // Long after their time by the clock of the new life, which may be another one.
    let begun = NewVersion {
        memory: Memory {
            now_ms: 9_000_000,
            has_just_started: true,
        },
        ..mint(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed(7), begun),
        ApplyOutcome::Duplicate { .. }
    );
    std::assert_matches!(
        apply(Some(&object), &keyed(99), begun),
        ApplyOutcome::Applied { .. }
    );
    let later = NewVersion {
        memory: memory(9_000_000),
        ..mint(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed(7), later),
        ApplyOutcome::Applied { .. }
    );
    // Noted while the clock was far ahead: nothing is remembered for so long.
    let behind = NewVersion {
        memory: memory(5),
        ..mint(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed(99), behind),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn decoding_without_a_copy_gives_the_same_object() {
    let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
    let (mut object, _) = applied(None, &keyed_put(Kind::Siblings, "hi", 5), mint(1, 1));
    let empty = super::Content::Value {
        content_type: "text/plain".to_owned(),
        body: Default::default(),
    };
    for content in [super::Content::Tombstone, empty] {
        object.siblings.push(super::Sibling {
            content,
            expires_ms: Some(7),
            ..object.siblings[0].clone()
        });
    }
    let bytes = bytes::Bytes::from(object.encode(&key));
    assert_eq!(
        super::verified::context(&bytes).as_ref(),
        Ok(&object.context)
    );
    assert_eq!(super::verified::object(&bytes), Ok(object));
    assert!((0..bytes.len()).all(|cut| super::verified::object(&bytes.slice(..cut)).is_err()));
}

#[test]
fn the_stored_format_is_frozen() {
    // Golden: data on customers' disks. A change here needs a new version and a migration.
    let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
    let (object, _) = applied(None, &keyed_put(Kind::Siblings, "hi", 5), mint(1, 1));
    let bytes = object.encode(&key);
    assert_eq!(Object::decode(&key, &bytes), Ok(object));
    assert_eq!(
        ringfort_base::codec::hex(&bytes),
        include_str!("golden_v1.hex").trim()
    );
}

proptest! {
    #[test]
    fn every_history_keeps_the_invariants(
        kind in prop_oneof![Just(Kind::Siblings), Just(Kind::Lww)],
        steps in proptest::collection::vec((0..4_u8, any::<proptest::sample::Index>()), 1..40),
    ) {
        let mut object = Object::default();
        let mut contexts = vec![Context::new()];
        for (counter, (step, read)) in (1..).zip(steps) {
            let basis = if step == 3 { Basis::Current } else { Basis::Read(Some(read.get(&contexts).clone())) };
            let action = if step == 0 { Action::Delete } else { put(kind, &counter.to_string(), 0).action };
            let update = Update { basis: basis.clone(), action, ..put(kind, "", counter.into()) };
            let ApplyOutcome::Applied { object: next, context, .. } = apply(Some(&object), &update, mint(1, counter)) else {
                continue;
            };
            let dots: Vec<_> = next.siblings.iter().map(|sibling| sibling.dot).collect();
            prop_assert!(dots.is_sorted() && dots.windows(2).all(|pair| pair[0] != pair[1]));
            prop_assert!(dots.iter().all(|dot| next.context.covers(*dot)));
            prop_assert!(next.context.is_canonical() && context.is_canonical());
            prop_assert!(object.siblings.iter().all(|sibling| next.context.covers(sibling.dot)));
            prop_assert!(kind == Kind::Siblings || next.siblings.len() == 1);
            // Nothing the writer had not read is dropped.
            if let (Kind::Siblings, Basis::Read(read)) = (kind, basis) {
                let read = read.unwrap_or_default();
                let unread = object.siblings.iter().filter(|sibling| !read.covers(sibling.dot));
                prop_assert!(unread.into_iter().all(|sibling| next.siblings.contains(sibling)));
            }
            object = next;
            contexts.push(context);
            contexts.push(object.context.clone());
        }
    }
}

#[test]
fn what_is_minted_on_nothing_stands_above_what_was_purged_there() {
    let above = |stamp| NewVersion {
        stamp_ms: 5,
        above: Some(Stamp(stamp)),
        ..mint(1, 1)
    };
    let stamp_of = |old: Option<&Object>, mint| {
        applied(old, &put(Kind::Lww, "a", 1), mint).0.siblings[0].stamp
    };
    assert_eq!(
        stamp_of(None, above(9 << 16)),
        Stamp((9 << 16) + 1),
        "the clock is behind"
    );
    assert_eq!(stamp_of(None, above(3 << 16)), Stamp(5 << 16));
    let (old, _) = applied(None, &put(Kind::Lww, "b", 2), stamped(4, mint(1, 1)));
    assert_eq!(
        stamp_of(Some(&old), above(9 << 16)),
        Stamp(5 << 16),
        "of what is there all is known"
    );
}
