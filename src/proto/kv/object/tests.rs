//! Tests how writes change a stored object: siblings (concurrent values), conditions, expiry,
//! deduplication and the stored format.

use proptest::prelude::*;

use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context};
use crate::kv::fixtures::dedup_clock_at;
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::apply::{ApplyOutcome, Refusal, apply, remint};
use crate::kv::object::merge::{KEYED_OPS_MAX, MERGED_KEYED_OPS_MAX, merge};
use crate::kv::object::{
    Action, Condition, Content, DedupClock, NewVersion, Object, ReplaceScope, Stamp, Update,
};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, Incarnation, NodeId, OpId};
use ringfort_base::limits::RANDOM_OP_IDS_MAX;

fn put(kind: Kind, text: &str, op_id: u128) -> Update {
    Update {
        kind,
        action: Action::Put {
            content_type: String::new(),
            body: Blob(text.to_owned().into()),
            ttl_ms: None,
        },
        replace_scope: ReplaceScope::ReadContext(Some(Context::new())),
        condition: Condition::None,
        op_id: OpId(op_id),
        has_idempotency_key: false,
        dedup_until_ms: Some(1_000_000),
    }
}

/// A put with an idempotency key.
fn keyed_put(kind: Kind, text: &str, op_id: u128) -> Update {
    Update {
        has_idempotency_key: true,
        ..put(kind, text, op_id)
    }
}

fn new_version(node: u64, counter: u64) -> NewVersion {
    NewVersion {
        actor: Actor {
            node: NodeId(node),
            incarnation: Incarnation(node * 7),
        },
        counter,
        cluster_time_ms: 1000 + counter,
        fixed_stamp: None,
        add_note_policy: crate::kv::map::AddNotePolicy::DropWithDedupRecord,
        now_ms: 1000 + counter,
        clock_lag_ms: 0,
        highest_purged_stamp: None,
        // The deduplication records of these tests expire at 1,000,000 ms, so they are still valid.
        dedup_clock: dedup_clock_at(900_000),
    }
}

fn with_cluster_time(cluster_time_ms: u64, version: NewVersion) -> NewVersion {
    NewVersion {
        cluster_time_ms,
        ..version
    }
}

fn expect_applied(old: Option<&Object>, update: &Update, version: NewVersion) -> (Object, Context) {
    match apply(old, update, version) {
        ApplyOutcome::Applied {
            object, context, ..
        } => (object, context),
        other @ (ApplyOutcome::Duplicate { .. } | ApplyOutcome::Refused(_)) => {
            panic!("not applied: {other:?}")
        }
    }
}

fn sibling_texts(object: &Object) -> Vec<String> {
    let to_text = |content: &Content| match content {
        Content::Value { body, .. } => String::from_utf8(body.0.to_vec()).unwrap(),
        Content::Tombstone => "†".to_owned(),
    };
    object
        .siblings
        .iter()
        .map(|sibling| to_text(&sibling.content))
        .collect()
}

#[test]
fn blind_writes_become_siblings_and_a_write_after_a_read_replaces_them() {
    let (after_a, context_a) =
        expect_applied(None, &put(Kind::Siblings, "a", 1), new_version(1, 1));
    let (after_b, context_b) = expect_applied(
        Some(&after_a),
        &put(Kind::Siblings, "b", 2),
        new_version(1, 2),
    );
    assert_eq!(sibling_texts(&after_b), ["a", "b"]);
    assert!(
        context_a.covers(after_b.siblings[0].dot),
        "the second writer read nothing"
    );
    assert!(
        !context_b.covers(after_b.siblings[0].dot),
        "the second writer read nothing"
    );
    let replace_b = Update {
        replace_scope: ReplaceScope::ReadContext(Some(context_b)),
        ..put(Kind::Siblings, "c", 4)
    };
    assert_eq!(
        sibling_texts(&expect_applied(Some(&after_b), &replace_b, new_version(1, 3)).0),
        ["a", "c"],
        "it replaces its own value only"
    );
    let replace_both = Update {
        replace_scope: ReplaceScope::ReadContext(Some(after_b.context.clone())),
        ..put(Kind::Siblings, "ab", 3)
    };
    assert_eq!(
        sibling_texts(&expect_applied(Some(&after_b), &replace_both, new_version(1, 3)).0),
        ["ab"]
    );
}

#[test]
fn writes_that_never_repeat_neither_add_nor_evict_deduplication_records() {
    let forwarded_put = put(Kind::Lww, "forwarded", 1);
    let mut object = expect_applied(None, &forwarded_put, new_version(1, 1)).0;
    for counter in 2..100 {
        let mut update = put(Kind::Lww, "direct", counter.into());
        update.mark_as_never_repeated();
        object = expect_applied(Some(&object), &update, new_version(1, counter)).0;
    }
    assert_eq!(object.dedup_records.len(), 1);
    std::assert_matches!(
        apply(Some(&object), &forwarded_put, new_version(1, 100)),
        ApplyOutcome::Duplicate { .. }
    );
    let plain_put = put(Kind::Lww, "other", 100);
    for mut deduplicated_update in [
        Update {
            has_idempotency_key: true,
            ..plain_put.clone()
        },
        Update {
            action: Action::Delete,
            ..plain_put
        },
    ] {
        deduplicated_update.mark_as_never_repeated();
        assert_eq!(
            expect_applied(Some(&object), &deduplicated_update, new_version(1, 100))
                .0
                .dedup_records
                .len(),
            2
        );
    }
}

#[test]
fn two_clients_that_read_merge_and_write_a_hundred_times_leave_two_siblings() {
    // With plain version vectors instead of dotted ones, the number of siblings would grow without
    // bound.
    let mut object = Object::default();
    let mut contexts = [Context::new(), Context::new()];
    for round in 0..100_u64 {
        let client_index = usize::try_from(round % 2).unwrap();
        let update = Update {
            replace_scope: ReplaceScope::ReadContext(Some(contexts[client_index].clone())),
            ..put(Kind::Siblings, &round.to_string(), u128::from(round) + 1)
        };
        let (next_object, context) =
            expect_applied(Some(&object), &update, new_version(1, round + 1));
        contexts[client_index] = context;
        object = next_object;
        assert!(object.siblings.len() <= 2);
    }
}

#[test]
fn a_later_write_wins_even_if_the_clock_went_back() {
    let (after_a, _) = expect_applied(
        None,
        &put(Kind::Lww, "a", 1),
        with_cluster_time(9_000_000, new_version(1, 1)),
    );
    let (after_b, _) = expect_applied(
        Some(&after_a),
        &put(Kind::Lww, "b", 2),
        with_cluster_time(5, new_version(1, 2)),
    );
    assert_eq!(sibling_texts(&after_b), ["b"]);
    assert!(after_b.siblings[0].stamp > after_a.siblings[0].stamp);
}

#[test]
fn a_deletion_removes_only_the_values_that_its_writer_read() {
    let (after_a, context_a) =
        expect_applied(None, &put(Kind::Siblings, "a", 1), new_version(1, 1));
    let (after_b, _) = expect_applied(
        Some(&after_a),
        &put(Kind::Siblings, "b", 2),
        new_version(1, 2),
    );
    let delete = Update {
        replace_scope: ReplaceScope::ReadContext(Some(context_a)),
        action: Action::Delete,
        ..put(Kind::Siblings, "", 3)
    };
    let (after_delete, _) = expect_applied(Some(&after_b), &delete, new_version(1, 3));
    assert_eq!(sibling_texts(&after_delete), ["b", "†"]);
    assert_eq!(after_delete.live_siblings(0).count(), 1);
}

#[test]
fn a_write_without_a_context_replaces_all_current_values() {
    let (after_a, _) = expect_applied(None, &put(Kind::Siblings, "a", 1), new_version(1, 1));
    let (after_b, _) = expect_applied(
        Some(&after_a),
        &put(Kind::Siblings, "b", 2),
        new_version(1, 2),
    );
    for replace_scope in [ReplaceScope::Current, ReplaceScope::ReadContext(None)] {
        let plain_put = Update {
            replace_scope,
            ..put(Kind::Siblings, "c", 3)
        };
        assert_eq!(
            sibling_texts(&expect_applied(Some(&after_b), &plain_put, new_version(1, 3)).0),
            ["c"]
        );
        let conditional_put = Update {
            condition: Condition::MatchesEtag(vec![after_b.etag(0)]),
            ..plain_put.clone()
        };
        assert_eq!(
            sibling_texts(&expect_applied(Some(&after_b), &conditional_put, new_version(1, 3)).0),
            ["c"]
        );
        let delete = Update {
            action: Action::Delete,
            ..plain_put
        };
        assert_eq!(
            sibling_texts(&expect_applied(Some(&after_b), &delete, new_version(1, 3)).0),
            ["†"]
        );
    }
}

#[test]
fn an_lww_write_can_get_a_new_version_after_another_write_replaced_it() {
    let put_a = put(Kind::Lww, "a", 1);
    let (after_a, _) = expect_applied(None, &put_a, new_version(1, 1));
    let (after_b, _) = expect_applied(Some(&after_a), &put(Kind::Lww, "b", 2), new_version(2, 1));
    let stamp_to_beat = Stamp(after_b.siblings[0].stamp.0 + 1_000_000);
    let (reminted, context, stamp) = remint(&after_b, &put_a, stamp_to_beat, new_version(1, 2));
    assert_eq!(sibling_texts(&reminted), ["a"]);
    assert!(stamp > stamp_to_beat);
    assert!(context.covers(after_b.siblings[0].dot));
    std::assert_matches!(apply(Some(&reminted), &put_a, new_version(1, 3)), ApplyOutcome::Duplicate { stamp: reported_stamp, .. } if reported_stamp == stamp);
}

#[test]
fn an_expired_value_counts_as_absent() {
    let mut update = put(Kind::Siblings, "a", 1);
    if let Action::Put { ttl_ms, .. } = &mut update.action {
        *ttl_ms = Some(50);
    }
    let (object, _) = expect_applied(None, &update, new_version(1, 1));
    assert_eq!(
        (
            object.live_siblings(1050).count(),
            object.live_siblings(1051).count()
        ),
        (1, 0)
    );
    let (object_from_slow_clock, _) = expect_applied(
        None,
        &update,
        NewVersion {
            clock_lag_ms: 5000,
            ..new_version(1, 1)
        },
    );
    assert_eq!(
        (
            object_from_slow_clock.live_siblings(6050).count(),
            object_from_slow_clock.live_siblings(6051).count()
        ),
        (1, 0),
        "it ends by the clocks of the others"
    );
    let put_if_absent = Update {
        condition: Condition::Absent,
        ..put(Kind::Siblings, "b", 2)
    };
    let before_expiry = NewVersion {
        now_ms: 1040,
        ..new_version(1, 2)
    };
    assert_eq!(
        apply(Some(&object), &put_if_absent, before_expiry),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    let at_expiry = NewVersion {
        now_ms: 1051,
        ..new_version(1, 2)
    };
    std::assert_matches!(
        apply(Some(&object), &put_if_absent, at_expiry),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn conditions_are_enforced_and_an_lww_bucket_rejects_them() {
    let (after_a, _) = expect_applied(None, &put(Kind::Siblings, "a", 1), new_version(1, 1));
    let put_if_match = |etag: String| Update {
        condition: Condition::MatchesEtag(vec![etag]),
        ..put(Kind::Siblings, "b", 2)
    };
    std::assert_matches!(
        apply(
            Some(&after_a),
            &put_if_match(after_a.etag(1)),
            new_version(1, 2)
        ),
        ApplyOutcome::Applied { .. }
    );
    std::assert_matches!(
        apply(Some(&after_a), &put_if_match("*".into()), new_version(1, 2)),
        ApplyOutcome::Applied { .. }
    );
    assert_eq!(
        apply(None, &put_if_match("*".into()), new_version(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    assert_eq!(
        apply(
            Some(&after_a),
            &put_if_match("\"x\"".into()),
            new_version(1, 2)
        ),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    assert_eq!(
        apply(None, &put_if_match(after_a.etag(1)), new_version(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionFailed)
    );
    let conditional_lww_put = Update {
        condition: Condition::Absent,
        ..put(Kind::Lww, "b", 2)
    };
    assert_eq!(
        apply(None, &conditional_lww_put, new_version(1, 2)),
        ApplyOutcome::Refused(Refusal::ConditionOnLww)
    );
}

#[test]
fn a_retried_operation_is_applied_once_and_gets_the_same_response() {
    let keyed_update = keyed_put(Kind::Siblings, "a", 1);
    let (after_a, context) = expect_applied(None, &keyed_update, new_version(1, 1));
    // The retry is detected even after its value was overwritten.
    let overwrite = Update {
        replace_scope: ReplaceScope::Current,
        ..put(Kind::Siblings, "b", 2)
    };
    let (after_b, _) = expect_applied(Some(&after_a), &overwrite, new_version(1, 2));
    let retry = apply(Some(&after_b), &keyed_update, new_version(1, 3));
    std::assert_matches!(retry, ApplyOutcome::Duplicate { context: ref reported_context, .. } if *reported_context == context, "{retry:?}");
    let put_with_reused_id = keyed_put(Kind::Siblings, "c", 1);
    assert_eq!(
        apply(Some(&after_b), &put_with_reused_id, new_version(1, 3)),
        ApplyOutcome::Refused(Refusal::OpIdReused)
    );
    let after_expiry = NewVersion {
        dedup_clock: dedup_clock_at(1_000_000),
        ..new_version(1, 3)
    };
    std::assert_matches!(
        apply(Some(&after_b), &put_with_reused_id, after_expiry),
        ApplyOutcome::Applied { .. },
        "forgotten after its time"
    );
}

#[test]
fn siblings_and_deduplication_records_are_bounded() {
    let mut object = Object::default();
    for write_number in 1..=64 {
        object = expect_applied(
            Some(&object),
            &put(Kind::Siblings, "x", write_number.into()),
            new_version(1, write_number),
        )
        .0;
    }
    let extra_put = put(Kind::Siblings, "x", 99);
    assert_eq!(
        apply(Some(&object), &extra_put, new_version(1, 65)),
        ApplyOutcome::Refused(Refusal::TooManySiblings)
    );
    assert_eq!(object.dedup_records.len(), RANDOM_OP_IDS_MAX);
}

/// Applies a put at `now_ms`. `write_number` serves as both its idempotency key and its write
/// counter.
fn apply_keyed_at(object: &Object, kind: Kind, write_number: u64, now_ms: u64) -> ApplyOutcome {
    let dedup_until_ms = Some(now_ms + 600_000);
    let update = Update {
        has_idempotency_key: true,
        replace_scope: ReplaceScope::Current,
        dedup_until_ms,
        ..put(kind, "x", write_number.into())
    };
    apply(
        Some(object),
        &update,
        NewVersion {
            now_ms,
            cluster_time_ms: now_ms,
            dedup_clock: dedup_clock_at(now_ms),
            ..new_version(1, write_number)
        },
    )
}

#[test]
fn a_constant_rate_writer_is_never_refused_and_every_replica_deduplicates_its_retries() {
    for (kind, interval_ms, writes_before_retry) in [
        (Kind::Lww, 1000, 30),
        (Kind::Siblings, 500, 60),
        (Kind::Lww, 10_000, 59),
    ] {
        let mut coordinator = Object::default();
        let mut replica = Object::default();
        for write_number in 1..700 {
            let now_ms = write_number * interval_ms;
            let ApplyOutcome::Applied { object, .. } =
                apply_keyed_at(&coordinator, kind, write_number, now_ms)
            else {
                panic!("write {write_number} of one every {interval_ms} ms");
            };
            replica = merge(&replica, &object, kind);
            coordinator = object;
            assert!(coordinator.dedup_records.len() <= KEYED_OPS_MAX);
            assert!(replica.dedup_records.len() <= MERGED_KEYED_OPS_MAX);
            for copy in [&coordinator, &replica] {
                let retry = apply_keyed_at(
                    copy,
                    kind,
                    write_number.saturating_sub(writes_before_retry).max(1),
                    now_ms,
                );
                std::assert_matches!(
                    retry,
                    ApplyOutcome::Duplicate { .. },
                    "at write {write_number}"
                );
            }
        }
    }
}

#[test]
fn a_burst_is_refused_before_it_evicts_a_recent_idempotency_key() {
    let mut stored_object = Object::default();
    for write_number in 1..=64 {
        let ApplyOutcome::Applied { object, .. } =
            apply_keyed_at(&stored_object, Kind::Lww, write_number, write_number)
        else {
            panic!("{write_number}")
        };
        stored_object = object;
    }
    assert_eq!(
        apply_keyed_at(&stored_object, Kind::Lww, 65, 30_001),
        ApplyOutcome::Refused(Refusal::TooManyIdempotencyKeys)
    );
    std::assert_matches!(
        apply_keyed_at(&stored_object, Kind::Lww, 1, 30_001),
        ApplyOutcome::Duplicate { .. }
    );
    std::assert_matches!(
        apply_keyed_at(&stored_object, Kind::Lww, 65, 30_002),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn operations_from_before_a_restart_are_deduplicated_but_do_not_block_new_writes() {
    let keyed_update = |op_id: u128| Update {
        replace_scope: ReplaceScope::Current,
        ..keyed_put(Kind::Siblings, "x", op_id)
    };
    let mut object = Object::default();
    for write_number in 1..=64 {
        object = expect_applied(
            Some(&object),
            &keyed_update(write_number.into()),
            new_version(1, write_number),
        )
        .0;
    }
    // A restart may change the node's monotonic clock. By the new clock, the deduplication records
    // expired long ago.
    let just_restarted = NewVersion {
        dedup_clock: DedupClock {
            now_ms: 9_000_000,
            has_just_started: true,
        },
        ..new_version(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed_update(7), just_restarted),
        ApplyOutcome::Duplicate { .. }
    );
    std::assert_matches!(
        apply(Some(&object), &keyed_update(99), just_restarted),
        ApplyOutcome::Applied { .. }
    );
    let long_after_restart = NewVersion {
        dedup_clock: dedup_clock_at(9_000_000),
        ..new_version(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed_update(7), long_after_restart),
        ApplyOutcome::Applied { .. }
    );
    // This clock was set back, so the records appear to have more than their maximum lifetime left.
    // Such records count as expired.
    let clock_set_back = NewVersion {
        dedup_clock: dedup_clock_at(5),
        ..new_version(1, 65)
    };
    std::assert_matches!(
        apply(Some(&object), &keyed_update(99), clock_set_back),
        ApplyOutcome::Applied { .. }
    );
}

#[test]
fn zero_copy_decoding_returns_the_same_object() {
    let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
    let (mut object, _) =
        expect_applied(None, &keyed_put(Kind::Siblings, "hi", 5), new_version(1, 1));
    let empty_value = super::Content::Value {
        content_type: "text/plain".to_owned(),
        body: Default::default(),
    };
    for content in [super::Content::Tombstone, empty_value] {
        object.siblings.push(super::Sibling {
            content,
            expires_ms: Some(7),
            ..object.siblings[0].clone()
        });
    }
    let bytes = bytes::Bytes::from(object.encode(&key));
    assert_eq!(
        super::verified::decode_context(&bytes).as_ref(),
        Ok(&object.context)
    );
    assert_eq!(super::verified::decode_object(&bytes), Ok(object));
    assert!(
        (0..bytes.len())
            .all(|length| super::verified::decode_object(&bytes.slice(..length)).is_err())
    );
}

#[test]
fn the_stored_format_is_frozen() {
    // This format is on customers' disks. A change needs a new format version and a migration.
    let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
    let (object, _) = expect_applied(None, &keyed_put(Kind::Siblings, "hi", 5), new_version(1, 1));
    let bytes = object.encode(&key);
    assert_eq!(Object::decode(&key, &bytes), Ok(object));
    assert_eq!(
        ringfort_base::codec::hex(&bytes),
        include_str!("golden_v1.hex").trim()
    );
}

proptest! {
    #[test]
    fn every_write_history_preserves_the_object_invariants(
        kind in prop_oneof![Just(Kind::Siblings), Just(Kind::Lww)],
        steps in proptest::collection::vec((0..4_u8, any::<proptest::sample::Index>()), 1..40),
    ) {
        let mut object = Object::default();
        let mut contexts = vec![Context::new()];
        for (counter, (step_kind, context_index)) in (1..).zip(steps) {
            let replace_scope = if step_kind == 3 { ReplaceScope::Current } else { ReplaceScope::ReadContext(Some(context_index.get(&contexts).clone())) };
            let action = if step_kind == 0 { Action::Delete } else { put(kind, &counter.to_string(), 0).action };
            let update = Update { replace_scope: replace_scope.clone(), action, ..put(kind, "", counter.into()) };
            let ApplyOutcome::Applied { object: next_object, context, .. } = apply(Some(&object), &update, new_version(1, counter)) else {
                continue;
            };
            let dots: Vec<_> = next_object.siblings.iter().map(|sibling| sibling.dot).collect();
            prop_assert!(dots.is_sorted() && dots.windows(2).all(|pair| pair[0] != pair[1]));
            prop_assert!(dots.iter().all(|dot| next_object.context.covers(*dot)));
            prop_assert!(next_object.context.is_canonical() && context.is_canonical());
            prop_assert!(object.siblings.iter().all(|sibling| next_object.context.covers(sibling.dot)));
            prop_assert!(kind == Kind::Siblings || next_object.siblings.len() == 1);
            // Every sibling that the writer had not read must survive.
            if let (Kind::Siblings, ReplaceScope::ReadContext(read_context)) = (kind, replace_scope) {
                let read_context = read_context.unwrap_or_default();
                let unread_siblings = object.siblings.iter().filter(|sibling| !read_context.covers(sibling.dot));
                prop_assert!(unread_siblings.into_iter().all(|sibling| next_object.siblings.contains(sibling)));
            }
            object = next_object;
            contexts.push(context);
            contexts.push(object.context.clone());
        }
    }
}

#[test]
fn a_write_to_an_empty_key_gets_a_timestamp_above_all_purged_tombstones() {
    let version_after_purge = |stamp| NewVersion {
        cluster_time_ms: 5,
        highest_purged_stamp: Some(Stamp(stamp)),
        ..new_version(1, 1)
    };
    let stamp_of = |old: Option<&Object>, version| {
        expect_applied(old, &put(Kind::Lww, "a", 1), version)
            .0
            .siblings[0]
            .stamp
    };
    assert_eq!(
        stamp_of(None, version_after_purge(9 << 16)),
        Stamp((9 << 16) + 1),
        "the clock is behind"
    );
    assert_eq!(stamp_of(None, version_after_purge(3 << 16)), Stamp(5 << 16));
    let (old, _) = expect_applied(
        None,
        &put(Kind::Lww, "b", 2),
        with_cluster_time(4, new_version(1, 1)),
    );
    assert_eq!(
        stamp_of(Some(&old), version_after_purge(9 << 16)),
        Stamp(5 << 16),
        "of what is there all is known"
    );
}
