//! Tests secondary indexes. A *position* is an index row: an encoded field value followed by the
//! key. Positions must sort like their values, and a query must find exactly the matching keys.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use ringfort_base::codec;
use serde_json::{Value, json};

use super::*;
use crate::kv::map;
use crate::kv::object::{Content, Sibling, Stamp};
use crate::kv::strong::cell::{self, Ballot};

fn object_with_value(json: &Value) -> Object {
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

fn index_on_field_f(value_type: Type) -> Index {
    Index::new(
        BucketId(7),
        &Definition {
            field: "/f".to_owned(),
            of_type: value_type,
        },
    )
}

#[test]
fn numbers_sort_by_their_value() {
    let ascending_numbers = [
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
        ascending_numbers
            .map(|text| encode_number(text.trim()).unwrap())
            .is_sorted_by(|previous, next| previous < next)
    );
    assert!(
        [("-0", "0"), ("1e3", "1000"), ("+007", "7.0")]
            .iter()
            .all(|(text, equal_text)| encode_number(text) == encode_number(equal_text))
    );
    assert_eq!(
        ["", "NaN", "inf", "1,5", "1e999"].map(encode_number),
        [None, None, None, None, None]
    );
}

#[test]
fn the_encoding_of_index_rows_is_stable() {
    let rows = |value_type| {
        index_on_field_f(value_type).positions(
            b"k",
            &object_with_value(&json!({ "f": ["a\0", 1, "1", true, null, [2], { "f": 3 }] })),
        )
    };
    let hex_rows = |value_type| {
        rows(value_type)
            .iter()
            .map(|row| codec::hex(row))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        hex_rows(Type::Text),
        ["3100006b", "6100ff00006b", "7472756500006b"]
    );
    assert_eq!(
        hex_rows(Type::Number),
        ["bff000ff00ff00ff00ff00ff00ff8000ff00006b"]
    );
    assert_eq!(index_on_field_f(Type::Text).id(), 5_967_801_072_771_043_468);
}

#[test]
fn merged_candidates_end_at_the_earliest_position_where_an_owner_stopped() {
    let blob = |byte: u8| Blob(vec![byte].into());
    let candidates = |bytes: &[u8], scanned_through: Option<u8>| Candidates {
        positions: bytes.iter().copied().map(blob).collect(),
        scanned_through: scanned_through.map(blob),
    };
    let merged = Candidates::merge(
        vec![
            candidates(&[1, 3], Some(4)),
            candidates(&[1, 2, 4, 5], Some(5)),
            candidates(&[9], None),
        ],
        ScanOrder::Forward,
    );
    assert_eq!(merged, candidates(&[1, 2, 3, 4], Some(4)));
    assert_eq!(
        Candidates::merge(
            vec![candidates(&[9, 5], Some(5)), candidates(&[7, 2], None)],
            ScanOrder::Backward
        ),
        candidates(&[9, 7, 5], Some(5))
    );
}

/// Generates short and long strings, some with zero bytes. The long strings share a prefix of 255
/// or 256 bytes, because the index truncates values at 256 bytes.
fn arbitrary_text() -> impl Strategy<Value = String> {
    (
        prop::sample::select(vec![0, 0, 255, 256]),
        prop::collection::vec(prop::sample::select(vec!['\0', 'a', 'b']), 0..3),
    )
        .prop_map(|(prefix_len, suffix)| "a".repeat(prefix_len).chars().chain(suffix).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(38), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_query_finds_each_matching_key_exactly_once(
        values_by_key in prop::collection::vec(prop::collection::vec(arbitrary_text(), 0..4), 1..8),
        conditions in prop::array::uniform4(prop::option::weighted(0.3, arbitrary_text())),
        order in prop::sample::select(vec![ScanOrder::Forward, ScanOrder::Backward]),
    ) {
        let [equals, starts_with, lower_bound, upper_bound] = conditions.clone().map(|text| text.map(String::into_bytes));
        let selection = Selection { equals, starts_with, lower_bound, upper_bound, key_prefix: vec![0] };
        let index = index_on_field_f(Type::Text);
        let range = selection.position_range(order);
        for (key_number, field_values) in (0..).zip(values_by_key) {
            let meets_conditions = |text: &String| {
                let predicates: [fn(&String, &String) -> bool; 4] = [|a, b| a == b, |a, b| a.starts_with(b), |a, b| a >= b, |a, b| a < b];
                conditions.iter().zip(predicates).all(|(operand, predicate)| operand.as_ref().is_none_or(|operand| predicate(text, operand)))
            };
            let key = [0, 0, key_number];
            let object = object_with_value(&json!({ "f": field_values }));
            let rows = index.positions(&key, &object);
            prop_assert!(rows.iter().all(|row| key_of(row) == Some(&key)));
            let rows_in_range = rows.iter().filter(|row| (&*range.from.0..&*range.to.0).contains(&row.as_slice()));
            let count_hits = |now_ms| rows_in_range.clone().filter(|row| selection.is_hit(&index, row, &object, order, now_ms)).count();
            prop_assert_eq!((count_hits(9), count_hits(10)), (usize::from(field_values.iter().any(meets_conditions)), 0));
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
