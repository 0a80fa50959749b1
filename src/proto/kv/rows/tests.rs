//! Tests that merging the rows of several owners (replicas) misses no acknowledged write and brings
//! back no deleted key. Also tests the choice of owners.

use std::collections::BTreeMap;

use super::{
    KeyedObject, Partitions, RowDetail, RowMerger, RowsStep, ScanOrder, TooFewOwners,
    UnexpectedRows, WireRow, assign_partitions,
};
use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Dot};
use crate::kv::fixtures::dot;
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Content, Object, Sibling, Stamp};
use crate::kv::quorum::Quorum;
use crate::kv::strong::cell::{Ballot, Cell};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, Incarnation, NodeId, PartitionId};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const BUCKET: BucketId = BucketId(7);
const NOW_MS: u64 = 1_000;

/// The object after write number `counter`, which has replaced all earlier writes. Its value has
/// `bytes` bytes, and 0 makes it a tombstone.
fn after_write(counter: u64, bytes: usize) -> Object {
    let mut object = Object::default();
    object.context.add_run(dot(A.0, counter));
    let content = match bytes {
        0 => Content::Tombstone,
        _ => Content::Value {
            content_type: "text/plain".into(),
            body: Blob(vec![7; bytes].into()),
        },
    };
    object.siblings.push(Sibling {
        dot: dot(A.0, counter),
        stamp: Stamp(counter << 16),
        expires_ms: None,
        content,
    });
    object
}

fn index_key(key: &str) -> IndexKey {
    IndexKey::new(BUCKET, &Key::new(key.into()).unwrap())
}

/// A row as it comes from a node.
fn row(key: &str, object: Object, kind: Kind) -> KeyedObject {
    WireRow::of(
        &KeyedObject::brief(index_key(key), object, kind),
        RowDetail::Brief,
    )
    .into_entry(BUCKET)
    .unwrap()
}

fn plan_for_a_and_b() -> BTreeMap<NodeId, Partitions> {
    BTreeMap::from([(A, Partitions::ALL), (B, Partitions::ALL)])
}

/// Steps the merger until it needs more rows or ends. Returns the live keys with their sizes, and
/// the step that stopped it.
fn drain_live_keys(merger: &mut RowMerger) -> (Vec<(String, u64)>, RowsStep) {
    let mut keys = Vec::new();
    loop {
        match merger.step() {
            RowsStep::Entry(entry) => {
                let live = entry
                    .size_and_modified_ms(NOW_MS)
                    .map(|(size, _)| (String::from_utf8(entry.key().to_vec()).unwrap(), size));
                keys.extend(live);
            }
            last_step @ (RowsStep::NeedsRows | RowsStep::End) => return (keys, last_step),
        }
    }
}

fn merge_lists(
    kind: Kind,
    order: ScanOrder,
    after: &str,
    a: &[(&str, Object)],
    b: &[(&str, Object)],
) -> Vec<(String, u64)> {
    let mut merger = RowMerger::new(plan_for_a_and_b(), order, kind, after.as_bytes());
    for (node, rows) in [(A, a), (B, b)] {
        let rows = rows
            .iter()
            .map(|(key, object)| row(key, object.clone(), kind))
            .collect();
        merger.add_rows(node, rows, false).unwrap();
    }
    let (keys, last_step) = drain_live_keys(&mut merger);
    assert_eq!(last_step, RowsStep::End);
    keys
}

fn owned_rows(rows: &[(&str, u64)]) -> Vec<(String, u64)> {
    rows.iter()
        .map(|(key, size)| ((*key).to_owned(), *size))
        .collect()
}

#[test]
fn each_key_is_listed_once_with_the_newest_value_of_any_owner() {
    for kind in [Kind::Siblings, Kind::Lww] {
        let value_a = after_write(1, 10);
        let value_b = after_write(2, 20);
        let newer_c = after_write(5, 50);
        // The stale owner lacks `b` and `d`, has an old `c`, and has missed the deletion of `e`.
        let stale = [
            ("a", value_a.clone()),
            ("c", after_write(3, 3)),
            ("e", after_write(4, 4)),
        ];
        let fresh = [
            ("a", value_a.clone()),
            ("b", value_b.clone()),
            ("c", newer_c),
            ("d", value_b.clone()),
            ("e", after_write(6, 0)),
        ];
        let expected = owned_rows(&[("a", 10), ("b", 20), ("c", 50), ("d", 20)]);
        assert_eq!(
            merge_lists(kind, ScanOrder::Forward, "", &stale, &fresh),
            expected,
            "{kind:?}"
        );
        assert_eq!(
            merge_lists(kind, ScanOrder::Forward, "", &fresh, &stale),
            expected,
            "{kind:?}"
        );
        let mut stale_reversed = stale.to_vec();
        let mut fresh_reversed = fresh.to_vec();
        let mut expected_reversed = expected;
        stale_reversed.reverse();
        fresh_reversed.reverse();
        expected_reversed.reverse();
        assert_eq!(
            merge_lists(
                kind,
                ScanOrder::Backward,
                "f",
                &stale_reversed,
                &fresh_reversed
            ),
            expected_reversed,
            "{kind:?}"
        );
    }
}

#[test]
fn the_sizes_of_concurrent_values_add_up_and_expired_values_are_omitted() {
    let mut concurrent_object = after_write(1, 5);
    concurrent_object.siblings[0].dot.actor.node = B;
    concurrent_object.context = Object::default().context;
    concurrent_object
        .context
        .add_run(concurrent_object.siblings[0].dot);
    let mut expired = after_write(3, 9);
    expired.siblings[0].expires_ms = Some(NOW_MS);
    let keys = merge_lists(
        Kind::Siblings,
        ScanOrder::Forward,
        "",
        &[("k", after_write(1, 10)), ("x", expired)],
        &[("k", concurrent_object)],
    );
    assert_eq!(keys, owned_rows(&[("k", 15)]));
}

#[test]
fn a_key_is_emitted_only_after_every_owner_has_reached_it() {
    let mut merger = RowMerger::new(plan_for_a_and_b(), ScanOrder::Forward, Kind::Lww, b"");
    let lww_row = |key, counter, bytes| row(key, after_write(counter, bytes), Kind::Lww);
    assert_eq!(merger.step(), RowsStep::NeedsRows);
    assert_eq!(
        merger
            .owners_needing_rows()
            .map(|(node, _, _)| node)
            .collect::<Vec<_>>(),
        [A, B]
    );
    merger
        .add_rows(
            A,
            vec![lww_row("a", 1, 1), lww_row("b", 2, 2), lww_row("c", 3, 3)],
            false,
        )
        .unwrap();
    merger.add_rows(B, vec![lww_row("a", 4, 0)], true).unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (Vec::new(), RowsStep::NeedsRows),
        "B may know that `b` was deleted"
    );
    let needed_rows: Vec<_> = merger
        .owners_needing_rows()
        .map(|(node, _, after)| (node, after.to_vec()))
        .collect();
    assert_eq!(needed_rows, [(B, b"a".to_vec())]);
    merger.add_rows(B, vec![lww_row("b", 5, 0)], true).unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (Vec::new(), RowsStep::NeedsRows)
    );
    merger.add_rows(B, Vec::new(), false).unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (owned_rows(&[("c", 3)]), RowsStep::End)
    );
}

#[test]
fn unordered_rows_unrequested_rows_and_an_empty_non_final_page_are_refused() {
    let lww_row = |key| row(key, after_write(1, 1), Kind::Lww);
    let is_refused = |order, rows: Vec<KeyedObject>, has_more| {
        let mut merger = RowMerger::new(plan_for_a_and_b(), order, Kind::Lww, b"b");
        let is_refused = merger.add_rows(A, rows, has_more) == Err(UnexpectedRows);
        assert_eq!(
            merger.owners_needing_rows().count(),
            if is_refused { 2 } else { 1 },
            "nothing of it counts"
        );
        is_refused
    };
    assert!(!is_refused(
        ScanOrder::Forward,
        vec![lww_row("c"), lww_row("d")],
        true
    ));
    assert!(!is_refused(
        ScanOrder::Backward,
        vec![lww_row("az"), lww_row("a")],
        true
    ));
    assert!(is_refused(
        ScanOrder::Forward,
        vec![lww_row("d"), lww_row("c")],
        false
    ));
    assert!(
        is_refused(ScanOrder::Forward, vec![lww_row("c"), lww_row("c")], false),
        "twice"
    );
    assert!(
        is_refused(ScanOrder::Forward, vec![lww_row("b")], false),
        "not beyond where it began"
    );
    assert!(is_refused(ScanOrder::Backward, vec![lww_row("c")], false));
    assert!(
        is_refused(ScanOrder::Forward, Vec::new(), true),
        "it would be asked for ever"
    );
    let other_partitions = Partitions::from_iter(
        Partitions::ALL
            .iter()
            .filter(|partition| *partition != index_key("c").partition()),
    );
    let mut merger = RowMerger::new(
        BTreeMap::from([(A, other_partitions)]),
        ScanOrder::Forward,
        Kind::Lww,
        b"",
    );
    assert_eq!(
        merger.add_rows(A, vec![lww_row("c")], false),
        Err(UnexpectedRows)
    );
    assert_eq!(
        merger.add_rows(B, Vec::new(), false),
        Err(UnexpectedRows),
        "nobody asked it"
    );
}

fn rules(owners: &[NodeId], needed_count: usize) -> Vec<(PartitionId, Quorum)> {
    let rule = Quorum {
        owners: owners.to_vec(),
        needed_count,
    };
    PartitionId::all()
        .map(|partition| (partition, rule.clone()))
        .collect()
}

#[test]
fn a_plan_for_two_of_three_owners_uses_the_same_two_nodes_for_all_partitions() {
    let mut rules = rules(&[A, B, C], 2);
    for (_, rule) in rules.iter_mut().skip(100) {
        rule.owners.rotate_left(1);
    }
    let assignment =
        assign_partitions(&rules, &[vec![A], vec![C, B], vec![]], &BTreeMap::new()).unwrap();
    assert_eq!(
        assignment,
        BTreeMap::from([(A, Partitions::ALL), (C, Partitions::ALL)])
    );
    let assignment =
        assign_partitions(&rules, &[vec![A], vec![B], vec![C]], &BTreeMap::new()).unwrap();
    assert_eq!(
        assignment,
        BTreeMap::from([(A, Partitions::ALL), (B, Partitions::ALL)]),
        "the silent one is left alone"
    );
}

#[test]
fn a_third_node_is_asked_only_for_the_partitions_that_a_node_cannot_serve() {
    let unavailable = Partitions::from_iter([PartitionId(0), PartitionId(255)]);
    let assignment = assign_partitions(
        &rules(&[A, B, C], 2),
        &[vec![A], vec![B, C]],
        &BTreeMap::from([(A, unavailable)]),
    )
    .unwrap();
    assert_eq!(assignment[&B], Partitions::ALL);
    assert_eq!(assignment[&C], unavailable);
    assert_eq!(assignment[&A].len(), 254);
    assert!(assignment[&A].intersection(unavailable).is_empty());
}

#[test]
fn planning_fails_if_one_partition_has_too_few_owners() {
    let mut rules = rules(&[A, B], 2);
    let tiers = [vec![A, B, C]];
    assert!(assign_partitions(&rules, &tiers, &BTreeMap::new()).is_ok());
    let unavailable = BTreeMap::from([(B, Partitions::from_iter([PartitionId(9)]))]);
    assert_eq!(
        assign_partitions(&rules, &tiers, &unavailable),
        Err(TooFewOwners {
            available: 1,
            need: 2
        })
    );
    rules[77].1.owners.clear();
    assert_eq!(
        assign_partitions(&rules, &tiers, &BTreeMap::new()),
        Err(TooFewOwners {
            available: 0,
            need: 2
        })
    );
}

#[test]
fn a_row_has_the_requested_detail_and_fits_its_size_bound() {
    let mut object = after_write(u64::MAX, 300);
    for number in 1..40 {
        let mut sibling = object.siblings[0].clone();
        sibling.dot = Dot {
            actor: Actor {
                node: NodeId(u64::MAX),
                incarnation: Incarnation(u64::MAX - number),
            },
            counter: 9,
        };
        sibling.expires_ms = Some(u64::MAX);
        object.context.add_run(sibling.dot);
        object.siblings.push(sibling);
    }
    let whole = KeyedObject::whole(index_key("k"), object.clone());
    assert_eq!(
        WireRow::of(&whole, RowDetail::Whole)
            .into_entry(BUCKET)
            .unwrap()
            .object,
        object
    );
    assert_eq!(
        WireRow::of(&whole, RowDetail::Whole).into_entry(BucketId(8)),
        None,
        "sealed for its place"
    );
    let brief = KeyedObject::brief(index_key("k"), object, Kind::Siblings);
    assert_eq!(
        brief.size_and_modified_ms(NOW_MS).map(|(size, _)| size),
        Some(40 * 300)
    );
    for (entry, detail) in [(brief, RowDetail::Brief), (whole, RowDetail::Whole)] {
        let bytes = postcard::to_vec(&WireRow::of(&entry, detail)).unwrap();
        assert!(
            entry.max_encoded_bytes() >= bytes.len(),
            "{detail:?}: {} for {}",
            entry.max_encoded_bytes(),
            bytes.len()
        );
    }
}

#[test]
fn a_strong_row_is_unconfirmed_if_owners_differ_or_have_a_newer_promise() {
    let ballot = |counter| Ballot {
        stamp: Stamp(counter),
        dot: dot(A.0, counter),
    };
    let is_unconfirmed = |ballots_a: Option<(u64, u64)>, ballots_b| {
        let mut merger = RowMerger::new(plan_for_a_and_b(), ScanOrder::Forward, Kind::Strong, b"");
        for (owner, ballots) in [(A, ballots_a), (B, ballots_b)] {
            let cell = ballots.map(|(promised, accepted)| Cell {
                promised: ballot(promised),
                accepted: ballot(accepted),
                ..Cell::of(None)
            });
            merger
                .add_rows(
                    owner,
                    cell.map(|cell| row("k", cell.into_object(), Kind::Strong))
                        .into_iter()
                        .collect(),
                    false,
                )
                .unwrap();
        }
        matches!(merger.step(), RowsStep::Entry(entry) if entry.is_unconfirmed)
    };
    assert!(!is_unconfirmed(Some((2, 2)), Some((2, 2))));
    for other_ballots in [None, Some((1, 1)), Some((2, 1)), Some((3, 2)), Some((3, 3))] {
        assert!(
            is_unconfirmed(Some((2, 2)), other_ballots),
            "{other_ballots:?}"
        );
        assert!(
            is_unconfirmed(other_ballots, Some((2, 2))),
            "{other_ballots:?}"
        );
    }
    assert!(is_unconfirmed(Some((3, 2)), Some((3, 2))));
}
