//! Positions sort as values do, and a span with its test finds exactly the hits.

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
        content_type: map::JSON.to_owned(),
        body: Blob(json.to_string().into_bytes().into()),
    };
    cell::plain(Sibling {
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
    let rising = [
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
        rising
            .map(|text| number(text.trim()).unwrap())
            .is_sorted_by(|one, next| one < next)
    );
    assert!(
        [("-0", "0"), ("1e3", "1000"), ("+007", "7.0")]
            .iter()
            .all(|(one, same)| number(one) == number(same))
    );
    assert_eq!(
        ["", "NaN", "inf", "1,5", "1e999"].map(number),
        [None, None, None, None, None]
    );
}

#[test]
fn rows_are_the_same_as_ever() {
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
fn joined_candidates_end_where_the_first_owner_stopped() {
    let blob = |byte: u8| Blob(vec![byte].into());
    let of = |bytes: &[u8], reached: Option<u8>| Candidates {
        positions: bytes.iter().copied().map(blob).collect(),
        reached: reached.map(blob),
    };
    let joined = Candidates::join(
        vec![
            of(&[1, 3], Some(4)),
            of(&[1, 2, 4, 5], Some(5)),
            of(&[9], None),
        ],
        Way::Forward,
    );
    assert_eq!(joined, of(&[1, 2, 3, 4], Some(4)));
    assert_eq!(
        Candidates::join(vec![of(&[9, 5], Some(5)), of(&[7, 2], None)], Way::Back),
        of(&[9, 7, 5], Some(5))
    );
}

/// Short and long ones, with zeros, and with a common start that is longer than a term.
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
    fn each_fitting_key_is_a_hit_exactly_once(
        lists in prop::collection::vec(prop::collection::vec(text(), 0..4), 1..8),
        conditions in prop::array::uniform4(prop::option::weighted(0.3, text())),
        way in prop::sample::select(vec![Way::Forward, Way::Back]),
    ) {
        let [equals, starts, from, before] = conditions.clone().map(|text| text.map(String::into_bytes));
        let selection = Selection { equals, starts, from, before, prefix: vec![0] };
        let index = index(Type::Text);
        let span = selection.span(way);
        for (number, list) in (0..).zip(lists) {
            let fits = |text: &String| {
                let tests: [fn(&String, &String) -> bool; 4] = [|a, b| a == b, |a, b| a.starts_with(b), |a, b| a >= b, |a, b| a < b];
                conditions.iter().zip(tests).all(|(given, test)| given.as_ref().is_none_or(|given| test(text, given)))
            };
            let key = [0, 0, number];
            let object = object(&json!({ "f": list }));
            let rows = index.positions(&key, &object);
            prop_assert!(rows.iter().all(|row| key_of(row) == Some(&key)));
            let within = rows.iter().filter(|row| (&*span.from.0..&*span.to.0).contains(&row.as_slice()));
            let hits = |now_ms| within.clone().filter(|row| selection.is_hit(&index, row, &object, way, now_ms)).count();
            prop_assert_eq!((hits(9), hits(10)), (usize::from(list.iter().any(fits)), 0));
        }
    }
}

#[test]
fn the_position_of_a_time_gives_it_back() {
    for time_ms in [0, 1, 256, 1 << 40, 1_798_500_000_123] {
        assert_eq!(
            super::time_and_key_of(&super::position_of_time(time_ms, b"k")),
            Some((time_ms, Blob("k".into())))
        );
    }
}
