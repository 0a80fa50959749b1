//! Tests presence, which tracks the ids (usually devices) that are online. Covers the rows that
//! nodes store for an id, a node's table of renewals, and the roster (the set of online ids).

use super::roster::Roster;
use super::table::RenewalTable;
use super::*;
use crate::applied::Applied;
use crate::control::{Command, State};
use crate::kv::bucket::{Definition, Kind};
use crate::kv::fixtures::{actor, dedup_clock_at};
use crate::kv::map::AddNotePolicy;
use crate::kv::object::apply::{ApplyOutcome, apply};
use crate::kv::object::{Action, Condition, NewVersion, ReplaceScope, Update};
use crate::level::FormatLevel;
use ringfort_base::id::OpId;

fn row(node: u64, value: &'static str) -> PresenceClaim {
    PresenceClaim {
        node: NodeId(node),
        ttl_ms: 10_000,
        online_since_ms: 100 * node,
        value: Blob(value.into()),
    }
}

fn no_node_unreachable(_: NodeId) -> Option<u64> {
    None
}

fn node_one_unreachable_for(unreachable_ms: u64) -> impl Fn(NodeId) -> Option<u64> {
    move |node| (node == NodeId(1)).then_some(unreachable_ms)
}

fn apply_write(old_object: &Object, write: Option<PresenceWrite>) -> Object {
    let PresenceWrite { replaces, row } = write.unwrap();
    let put = |row: PresenceClaim| Action::Put {
        content_type: String::new(),
        body: Blob(row.encode().into()),
        ttl_ms: None,
    };
    let counter = old_object
        .siblings
        .iter()
        .map(|sibling| sibling.dot.counter)
        .max()
        .unwrap_or(0)
        + 1;
    let update = Update {
        kind: Kind::Siblings,
        action: row.map_or(Action::Delete, put),
        replace_scope: ReplaceScope::ReadContext(Some(replaces)),
        condition: Condition::None,
        op_id: OpId(counter.into()),
        has_idempotency_key: false,
        dedup_until_ms: None,
    };
    let version = NewVersion {
        actor: actor(9),
        counter,
        now_ms: 1,
        cluster_time_ms: 1,
        fixed_stamp: None,
        add_note_policy: AddNotePolicy::DropWithDedupRecord,
        clock_lag_ms: 0,
        highest_purged_stamp: None,
        dedup_clock: dedup_clock_at(0),
    };
    let ApplyOutcome::Applied { object, .. } = apply(Some(old_object), &update, version) else {
        panic!("refused")
    };
    object
}

fn apply_change(old_object: &Object, change: RowChange) -> Object {
    apply_write(
        old_object,
        plan_write(old_object, &change, no_node_unreachable),
    )
}

fn nodes_with_rows(object: &Object) -> Vec<u64> {
    PresenceClaim::decode_all(object)
        .iter()
        .map(|row| row.node.0)
        .collect()
}

#[test]
fn row_serialization_is_stable() {
    assert_eq!(
        codec::hex(&row(2, "hi").encode()),
        "0102904ec8010268691fa98c08"
    );
    assert_eq!(
        PresenceClaim::decode(&row(2, "hi").encode()),
        Some(row(2, "hi"))
    );
}

#[test]
fn move_between_nodes_keeps_the_arrival_time_and_causes_no_event() {
    let at_one_node = apply_change(&Object::default(), RowChange::Claim(row(1, "v")));
    let at_both_nodes = apply_change(&at_one_node, RowChange::Claim(row(2, "v")));
    assert_eq!(
        (
            nodes_with_rows(&at_both_nodes),
            plan_write(
                &at_both_nodes,
                &RowChange::Claim(row(1, "v")),
                no_node_unreachable
            )
        ),
        (vec![1, 2], None)
    );
    let after_move = apply_change(&at_both_nodes, RowChange::Release(NodeId(1)));
    assert_eq!(
        PresenceClaim::decode_all(&after_move),
        [PresenceClaim {
            online_since_ms: 100,
            ..row(2, "v")
        }]
    );
    assert_eq!(
        plan_write(
            &after_move,
            &RowChange::Release(NodeId(1)),
            no_node_unreachable
        ),
        None
    );
    let with_new_value = apply_change(&after_move, RowChange::Claim(row(3, "w")));
    assert_eq!(
        (
            nodes_with_rows(&with_new_value),
            with_new_value.siblings.len()
        ),
        (vec![3], 1),
        "the old value and the tombstone go"
    );
    let after_removal = apply_change(&with_new_value, RowChange::RemoveAll);
    let mut roster = Roster::default();
    let notifications = [
        at_one_node,
        at_both_nodes,
        after_move,
        with_new_value,
        after_removal,
    ]
    .map(|object| roster.update("a", &PresenceClaim::decode_all(&object)));
    assert_eq!(
        (notifications, roster.id_count()),
        ([true, false, false, true, true], 0)
    );
}

#[test]
fn sweep_removes_only_the_expired_row_of_an_unreachable_node() {
    let at_one_node = apply_change(&Object::default(), RowChange::Claim(row(1, "")));
    assert_eq!(
        plan_write(
            &at_one_node,
            &RowChange::RemoveAbandoned,
            node_one_unreachable_for(10_999)
        ),
        None
    );
    let sweep_write = plan_write(
        &at_one_node,
        &RowChange::RemoveAbandoned,
        node_one_unreachable_for(11_000),
    );
    assert_eq!(
        nodes_with_rows(&apply_write(&at_one_node, sweep_write.clone())),
        [0; 0]
    );
    assert_eq!(
        nodes_with_rows(&apply_write(
            &apply_change(&at_one_node, RowChange::Claim(row(2, ""))),
            sweep_write
        )),
        [2],
        "it moved during the sweep"
    );
    assert_eq!(
        nodes_with_rows(&apply_write(
            &at_one_node,
            plan_write(
                &at_one_node,
                &RowChange::Claim(row(2, "")),
                node_one_unreachable_for(0)
            )
        )),
        [2]
    );
}

#[test]
fn renewal_needs_no_write_unless_the_row_differs_or_is_unverified() {
    let mut table = RenewalTable::default();
    let local_row = row(1, "v");
    let simulate_write = |table: &mut RenewalTable, during_write: fn(&mut RenewalTable)| {
        table.begin_check("a");
        during_write(table);
        table.mark_stored("a", &local_row);
    };
    assert!(!table.renew("a", &local_row, 0));
    simulate_write(&mut table, |table| table.observe_local_row("a", None, 0));
    assert!(
        !table.renew("a", &local_row, 0),
        "a removal may have followed the write"
    );
    simulate_write(&mut table, |_| {});
    assert!(table.renew(
        "a",
        &PresenceClaim {
            online_since_ms: 7,
            ..local_row.clone()
        },
        0
    ));
    assert!(!table.renew("a", &row(1, "w"), 0));
    assert!(!table.renew(
        "a",
        &PresenceClaim {
            ttl_ms: 5000,
            ..local_row.clone()
        },
        0
    ));
    table.mark_all_unverified();
    assert!(!table.renew("a", &local_row, 0));
}

#[test]
fn entry_expires_after_its_ttl_and_a_row_from_before_a_restart_gets_a_new_ttl() {
    let mut table = RenewalTable::default();
    table.renew("a", &row(1, ""), 0);
    table.observe_local_row("a", Some(&row(1, "")), 5000);
    table.observe_local_row("old", Some(&row(1, "")), 5000);
    assert!(table.expired_ids(9999).is_empty());
    assert_eq!(table.expired_ids(10_000), ["a".into()]);
    table.renew("a", &row(1, ""), 10_001);
    table.record_row_removed("a", 10_002);
    assert_eq!(table.expired_ids(15_000), ["old".into()]);
    assert_eq!(
        table.expired_ids(15_001),
        ["old".into()],
        "until its row is removed"
    );
    table.record_row_removed("old", 15_001);
    assert_eq!((table.id_count(), table.contains("a")), (1, true));
}

#[test]
fn the_roster_counts_an_id_once_and_finds_abandoned_rows() {
    let mut roster = Roster::default();
    roster.update("a/1", &[row(1, "")]);
    roster.update("a/2", &[row(1, ""), row(2, "")]);
    roster.update("b/1", &[row(2, "")]);
    let roster_counts = roster.count("a/", |node| node != NodeId(1));
    assert_eq!(
        (
            roster_counts.id_count,
            roster_counts.unreachable_id_count,
            roster_counts.by_node
        ),
        (2, 1, [(NodeId(1), 2), (NodeId(2), 1)].into())
    );
    assert!(
        roster
            .abandoned_ids(node_one_unreachable_for(10_000))
            .is_empty()
    );
    assert_eq!(
        roster.abandoned_ids(node_one_unreachable_for(11_000)),
        ["a/1".into(), "a/2".into()]
    );
}

#[test]
fn starting_presence_is_idempotent_and_limited_and_bucket_removal_frees_a_slot() {
    let mut state = State::default();
    let start_presence = |bucket_index: usize| Command::StartPresence {
        bucket: format!("b{bucket_index}"),
    };
    for bucket_index in 0..=BUCKETS_MAX {
        state
            .apply(Command::PutBucket {
                name: format!("b{bucket_index}"),
                definition: Definition::default(),
            })
            .unwrap();
    }
    state.sections.format = FormatLevel::OLDEST.to_stored();
    assert!(state.apply(start_presence(99)).is_err());
    (0..BUCKETS_MAX).for_each(|bucket_index| {
        assert_eq!(
            state.apply(start_presence(bucket_index)),
            Ok(Applied::Created)
        )
    });
    assert_eq!(state.apply(start_presence(0)), Ok(Applied::Unchanged));
    assert!(state.apply(start_presence(BUCKETS_MAX)).is_err());
    state
        .apply(Command::RemoveBucket {
            name: "b0".to_owned(),
        })
        .unwrap();
    assert_eq!(
        state.apply(start_presence(BUCKETS_MAX)),
        Ok(Applied::Created)
    );
}
