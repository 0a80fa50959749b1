//! Tests that index positions sort like their values, and that scanning a range of positions and
//! checking each candidate finds exactly the matching keys.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use ringfort_base::codec;
use serde_json::{Value, json};

use super::*;
use crate::kv::map;
use crate::kv::object::{Content, Sibling, Stamp};
use crate::kv::strong::cell::{self, Ballot};

fn object(json: &Value) -> Object {
    let content = Content::Value {
        content_type: map::JSON_CONTENT_TYPE.to_owned(),
        body: Blob(json.to_string().into_bytes().into()),
    };
    cell::value_to_object(Sibling {
        dot: Ballot::ZERO.dot,
        stamp: Stamp(1),
        expires_ms: Some(10),
        content,
    })
}

fn index(of_type: Type) -> Index {
    Index::new(
        BucketId(7),
        &Definition {
            field: "/f".to_owned(),
            of_type,
        },
    )
}

#[test]
fn numbers_sort_by_their_value() {
    let ascending = [
        "-1e300",
        "-9007199254740993",
        "-9007199254740992",
        "-2.5",
        "-1e-9",
        "0",
        "0.1",
        " 9 ",
        "10",
        "9007199254740992",
        "9007199254740993",
        "18446744073709551614",
        "18446744073709551615",
        "1e300",
    ];
    assert!(
        ascending
            .map(|text| encode_number(text.trim()).unwrap())
            .is_sorted_by(|one, next| one < next)
    );
    assert!(
        [("-0", "0"), ("1e3", "1000"), ("+007", "7.0")]
            .iter()
            .all(|(one, same)| encode_number(one) == encode_number(same))
    );
    assert_eq!(
        ["", "NaN", "inf", "1,5", "1e999"].map(encode_number),
        [None, None, None, None, None]
    );
}

#[test]
fn the_encoding_of_index_rows_is_stable() {
    let rows = |of_type| {
        index(of_type).positions(
            b"k",
            &object(&json!({ "f": ["a\0", 1, "1", true, null, [2], { "f": 3 }] })),
        )
    };
    let hex = |of_type| {
        rows(of_type)
            .iter()
            .map(|row| codec::hex(row))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        hex(Type::Text),
        ["3100006b", "6100ff00006b", "7472756500006b"]
    );
    assert_eq!(
        hex(Type::Number),
        ["bff000ff00ff00ff00ff00ff00ff8000ff00006b"]
    );
    assert_eq!(index(Type::Text).id(), 5_967_801_072_771_043_468);
}

#[test]
fn merged_candidates_end_at_the_earliest_position_where_an_owner_stopped() {
    let blob = |byte: u8| Blob(vec![byte].into());
    let candidates = |bytes: &[u8], reached: Option<u8>| Candidates {
        positions: bytes.iter().copied().map(blob).collect(),
        scanned_through: reached.map(blob),
    };
    let joined = Candidates::merge(
        vec![
            candidates(&[1, 3], Some(4)),
            candidates(&[1, 2, 4, 5], Some(5)),
            candidates(&[9], None),
        ],
        ScanOrder::Forward,
    );
    assert_eq!(joined, candidates(&[1, 2, 3, 4], Some(4)));
    assert_eq!(
        Candidates::merge(
            vec![candidates(&[9, 5], Some(5)), candidates(&[7, 2], None)],
            ScanOrder::Backward
        ),
        candidates(&[9, 7, 5], Some(5))
    );
}

/// Generates short and long strings. Some contain zero bytes, and some share a prefix that is at
/// least as long as the part of a value that the index stores.
fn text() -> impl Strategy<Value = String> {
    (
        prop::sample::select(vec![0, 0, 255, 256]),
        prop::collection::vec(prop::sample::select(vec!['\0', 'a', 'b']), 0..3),
    )
        .prop_map(|(length, end)| "a".repeat(length).chars().chain(end).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(38), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn each_matching_key_is_a_hit_exactly_once(
        lists in prop::collection::vec(prop::collection::vec(text(), 0..4), 1..8),
        conditions in prop::array::uniform4(prop::option::weighted(0.3, text())),
        order in prop::sample::select(vec![ScanOrder::Forward, ScanOrder::Backward]),
    ) {
        let [equals, starts_with, from, before] = conditions.clone().map(|text| text.map(String::into_bytes));
        let selection = Selection { equals, starts_with, from, before, key_prefix: vec![0] };
        let index = index(Type::Text);
        let span = selection.position_range(order);
        for (key_number, list) in (0..).zip(lists) {
            let meets_conditions = |text: &String| {
                let tests: [fn(&String, &String) -> bool; 4] = [|a, b| a == b, |a, b| a.starts_with(b), |a, b| a >= b, |a, b| a < b];
                conditions.iter().zip(tests).all(|(operand, test)| operand.as_ref().is_none_or(|operand| test(text, operand)))
            };
            let key = [0, 0, key_number];
            let object = object(&json!({ "f": list }));
            let rows = index.positions(&key, &object);
            prop_assert!(rows.iter().all(|row| key_of(row) == Some(&key)));
            let rows_in_span = rows.iter().filter(|row| (&*span.from.0..&*span.to.0).contains(&row.as_slice()));
            let count_hits = |now_ms| rows_in_span.clone().filter(|row| selection.is_hit(&index, row, &object, order, now_ms)).count();
            prop_assert_eq!((count_hits(9), count_hits(10)), (usize::from(list.iter().any(meets_conditions)), 0));
        }
    }
}

#[test]
fn a_time_and_key_round_trip_through_their_position() {
    for time_ms in [0, 1, 256, 1 << 40, 1_798_500_000_123] {
        assert_eq!(
            super::time_and_key_of(&super::position_of_time(time_ms, b"k")),
            Some((time_ms, Blob("k".into())))
        );
    }
}
