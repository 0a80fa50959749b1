//! Tests that merging the listings of several replicas loses no acknowledged write and restores no
//! deleted key. Also tests which replicas are queried for each partition. A *row* is a key with its
//! stored object, and an *owner* is a node that holds a replica.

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

const NODE_A: NodeId = NodeId(1);
const NODE_B: NodeId = NodeId(2);
const NODE_C: NodeId = NodeId(3);
const BUCKET: BucketId = BucketId(7);
const NOW_MS: u64 = 1_000;

/// Returns the object after write number `counter`, which has replaced all earlier writes. The
/// value is `value_len` bytes long. A length of 0 creates a tombstone.
fn object_after_write(counter: u64, value_len: usize) -> Object {
    let mut object = Object::default();
    object.context.add_run(dot(NODE_A.0, counter));
    let content = match value_len {
        0 => Content::Tombstone,
        _ => Content::Value {
            content_type: "text/plain".into(),
            body: Blob(vec![7; value_len].into()),
        },
    };
    object.siblings.push(Sibling {
        dot: dot(NODE_A.0, counter),
        stamp: Stamp(counter << 16),
        expires_ms: None,
        content,
    });
    object
}

fn index_key(key: &str) -> IndexKey {
    IndexKey::new(BUCKET, &Key::new(key.into()).unwrap())
}

/// Builds a row without value bodies, and passes it through the wire format.
fn received_row(key: &str, object: Object, kind: Kind) -> KeyedObject {
    WireRow::from_row(
        &KeyedObject::brief(index_key(key), object, kind),
        RowDetail::Brief,
    )
    .into_row(BUCKET)
    .unwrap()
}

fn two_node_assignment() -> BTreeMap<NodeId, Partitions> {
    BTreeMap::from([(NODE_A, Partitions::ALL), (NODE_B, Partitions::ALL)])
}

/// Runs the merger until it needs more rows or ends. Returns the live keys with their sizes, and
/// the final step.
fn drain_live_keys(merger: &mut RowMerger) -> (Vec<(String, u64)>, RowsStep) {
    let mut keys = Vec::new();
    loop {
        match merger.step() {
            RowsStep::Row(row) => {
                let live_key = row
                    .size_and_modified_ms(NOW_MS)
                    .map(|(size, _)| (String::from_utf8(row.key().to_vec()).unwrap(), size));
                keys.extend(live_key);
            }
            last_step @ (RowsStep::NeedsRows | RowsStep::End) => return (keys, last_step),
        }
    }
}

fn merge_lists(
    kind: Kind,
    order: ScanOrder,
    after_key: &str,
    rows_of_a: &[(&str, Object)],
    rows_of_b: &[(&str, Object)],
) -> Vec<(String, u64)> {
    let mut merger = RowMerger::new(two_node_assignment(), order, kind, after_key.as_bytes());
    for (node, rows) in [(NODE_A, rows_of_a), (NODE_B, rows_of_b)] {
        let rows = rows
            .iter()
            .map(|(key, object)| received_row(key, object.clone(), kind))
            .collect();
        merger.add_rows(node, rows, false).unwrap();
    }
    let (keys, last_step) = drain_live_keys(&mut merger);
    assert_eq!(last_step, RowsStep::End);
    keys
}

fn keys_with_sizes(rows: &[(&str, u64)]) -> Vec<(String, u64)> {
    rows.iter()
        .map(|(key, size)| ((*key).to_owned(), *size))
        .collect()
}

#[test]
fn each_key_is_listed_once_with_the_newest_value_of_any_owner() {
    for kind in [Kind::Siblings, Kind::Lww] {
        let value_a = object_after_write(1, 10);
        let value_b = object_after_write(2, 20);
        let newer_c = object_after_write(5, 50);
        // The stale owner lacks `b` and `d`, has an old `c`, and has missed the deletion of `e`.
        let stale_rows = [
            ("a", value_a.clone()),
            ("c", object_after_write(3, 3)),
            ("e", object_after_write(4, 4)),
        ];
        let fresh_rows = [
            ("a", value_a.clone()),
            ("b", value_b.clone()),
            ("c", newer_c),
            ("d", value_b.clone()),
            ("e", object_after_write(6, 0)),
        ];
        let expected = keys_with_sizes(&[("a", 10), ("b", 20), ("c", 50), ("d", 20)]);
        assert_eq!(
            merge_lists(kind, ScanOrder::Forward, "", &stale_rows, &fresh_rows),
            expected,
            "{kind:?}"
        );
        assert_eq!(
            merge_lists(kind, ScanOrder::Forward, "", &fresh_rows, &stale_rows),
            expected,
            "{kind:?}"
        );
        let mut stale_reversed = stale_rows.to_vec();
        let mut fresh_reversed = fresh_rows.to_vec();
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
    let mut concurrent_object = object_after_write(1, 5);
    concurrent_object.siblings[0].dot.actor.node = NODE_B;
    concurrent_object.context = Object::default().context;
    concurrent_object
        .context
        .add_run(concurrent_object.siblings[0].dot);
    let mut expired_object = object_after_write(3, 9);
    expired_object.siblings[0].expires_ms = Some(NOW_MS);
    let keys = merge_lists(
        Kind::Siblings,
        ScanOrder::Forward,
        "",
        &[("k", object_after_write(1, 10)), ("x", expired_object)],
        &[("k", concurrent_object)],
    );
    assert_eq!(keys, keys_with_sizes(&[("k", 15)]));
}

#[test]
fn a_key_is_emitted_only_after_every_owner_has_reached_it() {
    let mut merger = RowMerger::new(two_node_assignment(), ScanOrder::Forward, Kind::Lww, b"");
    let lww_row = |key, counter, value_len| {
        received_row(key, object_after_write(counter, value_len), Kind::Lww)
    };
    assert_eq!(merger.step(), RowsStep::NeedsRows);
    assert_eq!(
        merger
            .owners_needing_rows()
            .map(|(node, _, _)| node)
            .collect::<Vec<_>>(),
        [NODE_A, NODE_B]
    );
    merger
        .add_rows(
            NODE_A,
            vec![lww_row("a", 1, 1), lww_row("b", 2, 2), lww_row("c", 3, 3)],
            false,
        )
        .unwrap();
    merger
        .add_rows(NODE_B, vec![lww_row("a", 4, 0)], true)
        .unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (Vec::new(), RowsStep::NeedsRows),
        "B may know that `b` was deleted"
    );
    let pending_requests: Vec<_> = merger
        .owners_needing_rows()
        .map(|(node, _, after_key)| (node, after_key.to_vec()))
        .collect();
    assert_eq!(pending_requests, [(NODE_B, b"a".to_vec())]);
    merger
        .add_rows(NODE_B, vec![lww_row("b", 5, 0)], true)
        .unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (Vec::new(), RowsStep::NeedsRows)
    );
    merger.add_rows(NODE_B, Vec::new(), false).unwrap();
    assert_eq!(
        drain_live_keys(&mut merger),
        (keys_with_sizes(&[("c", 3)]), RowsStep::End)
    );
}

#[test]
fn unordered_rows_unrequested_rows_and_an_empty_non_final_page_are_refused() {
    let lww_row = |key| received_row(key, object_after_write(1, 1), Kind::Lww);
    let is_refused = |order, rows: Vec<KeyedObject>, has_more| {
        let mut merger = RowMerger::new(two_node_assignment(), order, Kind::Lww, b"b");
        let is_refused = merger.add_rows(NODE_A, rows, has_more) == Err(UnexpectedRows);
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
        BTreeMap::from([(NODE_A, other_partitions)]),
        ScanOrder::Forward,
        Kind::Lww,
        b"",
    );
    assert_eq!(
        merger.add_rows(NODE_A, vec![lww_row("c")], false),
        Err(UnexpectedRows)
    );
    assert_eq!(
        merger.add_rows(NODE_B, Vec::new(), false),
        Err(UnexpectedRows),
        "nobody asked it"
    );
}

fn same_quorum_everywhere(owners: &[NodeId], needed_count: usize) -> Vec<(PartitionId, Quorum)> {
    let quorum = Quorum {
        owners: owners.to_vec(),
        needed_count,
    };
    PartitionId::all()
        .map(|partition| (partition, quorum.clone()))
        .collect()
}

#[test]
fn a_quorum_of_two_assigns_all_partitions_to_the_same_two_nodes() {
    let mut partition_quorums = same_quorum_everywhere(&[NODE_A, NODE_B, NODE_C], 2);
    for (_, quorum) in partition_quorums.iter_mut().skip(100) {
        quorum.owners.rotate_left(1);
    }
    let assignment = assign_partitions(
        &partition_quorums,
        &[vec![NODE_A], vec![NODE_C, NODE_B], vec![]],
        &BTreeMap::new(),
    )
    .unwrap();
    assert_eq!(
        assignment,
        BTreeMap::from([(NODE_A, Partitions::ALL), (NODE_C, Partitions::ALL)])
    );
    let assignment = assign_partitions(
        &partition_quorums,
        &[vec![NODE_A], vec![NODE_B], vec![NODE_C]],
        &BTreeMap::new(),
    )
    .unwrap();
    assert_eq!(
        assignment,
        BTreeMap::from([(NODE_A, Partitions::ALL), (NODE_B, Partitions::ALL)]),
        "the silent one is left alone"
    );
}

#[test]
fn a_third_node_is_assigned_only_the_partitions_that_another_node_cannot_serve() {
    let unavailable = Partitions::from_iter([PartitionId(0), PartitionId(255)]);
    let assignment = assign_partitions(
        &same_quorum_everywhere(&[NODE_A, NODE_B, NODE_C], 2),
        &[vec![NODE_A], vec![NODE_B, NODE_C]],
        &BTreeMap::from([(NODE_A, unavailable)]),
    )
    .unwrap();
    assert_eq!(assignment[&NODE_B], Partitions::ALL);
    assert_eq!(assignment[&NODE_C], unavailable);
    assert_eq!(assignment[&NODE_A].len(), 254);
    assert!(assignment[&NODE_A].intersection(unavailable).is_empty());
}

#[test]
fn assignment_fails_if_one_partition_has_too_few_owners() {
    let mut partition_quorums = same_quorum_everywhere(&[NODE_A, NODE_B], 2);
    let nodes_by_preference = [vec![NODE_A, NODE_B, NODE_C]];
    assert!(assign_partitions(&partition_quorums, &nodes_by_preference, &BTreeMap::new()).is_ok());
    let unavailable = BTreeMap::from([(NODE_B, Partitions::from_iter([PartitionId(9)]))]);
    assert_eq!(
        assign_partitions(&partition_quorums, &nodes_by_preference, &unavailable),
        Err(TooFewOwners {
            available_count: 1,
            needed_count: 2
        })
    );
    partition_quorums[77].1.owners.clear();
    assert_eq!(
        assign_partitions(&partition_quorums, &nodes_by_preference, &BTreeMap::new()),
        Err(TooFewOwners {
            available_count: 0,
            needed_count: 2
        })
    );
}

#[test]
fn a_row_has_the_requested_detail_and_fits_its_size_bound() {
    let mut object = object_after_write(u64::MAX, 300);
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
    let whole_row = KeyedObject::whole(index_key("k"), object.clone());
    assert_eq!(
        WireRow::from_row(&whole_row, RowDetail::Whole)
            .into_row(BUCKET)
            .unwrap()
            .object,
        object
    );
    assert_eq!(
        WireRow::from_row(&whole_row, RowDetail::Whole).into_row(BucketId(8)),
        None,
        "sealed for its place"
    );
    let brief_row = KeyedObject::brief(index_key("k"), object, Kind::Siblings);
    assert_eq!(
        brief_row.size_and_modified_ms(NOW_MS).map(|(size, _)| size),
        Some(40 * 300)
    );
    for (row, detail) in [(brief_row, RowDetail::Brief), (whole_row, RowDetail::Whole)] {
        let bytes = postcard::to_vec(&WireRow::from_row(&row, detail)).unwrap();
        assert!(
            row.max_encoded_bytes() >= bytes.len(),
            "{detail:?}: {} for {}",
            row.max_encoded_bytes(),
            bytes.len()
        );
    }
}

#[test]
fn a_strongly_consistent_row_is_unconfirmed_if_ballots_differ_or_a_promise_is_pending() {
    let ballot = |counter| Ballot {
        stamp: Stamp(counter),
        dot: dot(NODE_A.0, counter),
    };
    let is_unconfirmed = |ballots_a: Option<(u64, u64)>, ballots_b| {
        let mut merger =
            RowMerger::new(two_node_assignment(), ScanOrder::Forward, Kind::Strong, b"");
        for (owner, ballots) in [(NODE_A, ballots_a), (NODE_B, ballots_b)] {
            let cell = ballots.map(|(promised, accepted)| Cell {
                promised: ballot(promised),
                accepted: ballot(accepted),
                ..Cell::from_object(None)
            });
            merger
                .add_rows(
                    owner,
                    cell.map(|cell| received_row("k", cell.into_object(), Kind::Strong))
                        .into_iter()
                        .collect(),
                    false,
                )
                .unwrap();
        }
        matches!(merger.step(), RowsStep::Row(row) if row.is_unconfirmed)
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
