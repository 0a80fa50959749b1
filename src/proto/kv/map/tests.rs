//! Tests the patches, merges and limits of map records: JSON objects in which concurrent writes
//! merge.

use std::cell::Cell;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use ringfort_base::codec;
use ringfort_base::id::OpId;
use serde_json::{Value, json};

use super::*;
use crate::kv::bucket::Kind;
use crate::kv::fixtures::dedup_clock_at;

const DAY_MS: u64 = 86_400_000;

thread_local! {
    /// How often the current test has read a field's shape (data type). This measures the work that
    /// a patch does.
    static SHAPE_READ_COUNT: Cell<usize> = const { Cell::new(0) };
}

pub(super) fn count_shape_read() {
    SHAPE_READ_COUNT.set(SHAPE_READ_COUNT.get() + 1);
}

/// A simulated owner (replica) of one key.
#[derive(Debug, Clone)]
struct Owner {
    actor: Actor,
    write_count: u64,
    now_ms: u64,
    object: Object,
}

fn patch_action(json: &Value) -> Action {
    Action::Patch(Patch::parse_operations(json.to_string().as_bytes()).unwrap())
}

fn put_action(json: &str) -> Action {
    Action::Put {
        content_type: String::new(),
        body: Blob(json.as_bytes().to_vec().into()),
        ttl_ms: None,
    }
}

fn unkeyed_update(action: Action) -> Update {
    Update {
        kind: Kind::Map,
        action,
        replace_scope: ReplaceScope::Current,
        condition: Condition::None,
        op_id: OpId(u128::MAX),
        has_idempotency_key: false,
        dedup_until_ms: None,
    }
}

/// An update that applies the patch `json`, with `op_id` as its idempotency key.
fn keyed_update(op_id: u128, json: &Value) -> Update {
    Update {
        op_id: OpId(op_id),
        has_idempotency_key: true,
        dedup_until_ms: Some(1000),
        ..unkeyed_update(patch_action(json))
    }
}

impl Owner {
    fn new(node: u64) -> Self {
        let actor = Actor {
            node: NodeId(node),
            incarnation: Incarnation(u64::MAX - node),
        };
        Self {
            actor,
            write_count: 0,
            now_ms: 20_000 * DAY_MS,
            object: Object::default(),
        }
    }

    fn apply(&mut self, update: &Update) -> Result<(), Refusal> {
        self.write_count += 1;

        let new_version = NewVersion {
            actor: self.actor,
            counter: self.write_count,
            cluster_time_ms: self.now_ms,
            fixed_stamp: None,
            add_note_policy: super::AddNotePolicy::DropWithDedupRecord,
            now_ms: self.now_ms,
            clock_lag_ms: 0,
            highest_purged_stamp: None,
            dedup_clock: dedup_clock_at(0),
        };
        match apply::apply(Some(&self.object), update, new_version) {
            ApplyOutcome::Applied { object, .. } => self.object = object,
            ApplyOutcome::Duplicate { .. } => {}
            ApplyOutcome::Refused(refusal) => return Err(refusal),
        }
        Ok(())
    }

    fn write(&mut self, action: Action) -> &mut Self {
        self.apply(&unkeyed_update(action)).unwrap();
        self
    }

    fn patch(&mut self, json: Value) -> &mut Self {
        self.write(patch_action(&json))
    }

    fn expect_fault(&mut self, action: Action) -> Fault {
        let Err(Refusal::InvalidMapWrite { fault, .. }) = self.apply(&unkeyed_update(action))
        else {
            panic!("it is not refused")
        };
        fault
    }

    fn merge_from(&mut self, other: &Self) -> &mut Self {
        self.object = merge(&self.object, &other.object);
        self
    }

    fn json_text(&self) -> &str {
        std::str::from_utf8(live_body(&self.object, self.now_ms).unwrap_or(b"null")).unwrap()
    }

    fn json_value(&self) -> Value {
        serde_json::from_str(self.json_text()).unwrap()
    }
}

/// Applies `earlier` and `later` concurrently on two owners, and returns the merged record. Both
/// owners start from the result of `initial_patch`. `later` gets the higher timestamp.
fn merge_concurrent_writes(initial_patch: Value, earlier: Action, later: Action) -> Value {
    let mut a = Owner::new(1);
    let mut b = Owner::new(2);
    b.merge_from(a.patch(initial_patch)).now_ms += 1000;
    a.write(earlier).merge_from(b.write(later)).json_value()
}

#[test]
fn a_removal_deletes_earlier_writes_but_not_a_concurrent_write() {
    let initial_patch =
        json!({ "n": { "add": 10 }, "tags": { "put": ["a", "b"] }, "in": { "x": { "set": 1 } } });
    let cases = [
        (
            json!({ "n": { "add": 1 } }),
            json!({ "n": { "add": 2 } }),
            "/n",
            json!(13),
        ),
        (
            json!({ "n": { "add": 1 } }),
            json!({ "n": { "remove": true } }),
            "/n",
            json!(1),
        ),
        (
            json!({ "n": { "add": 1 } }),
            json!({ "n": { "set": 100 } }),
            "/n",
            json!(101),
        ),
        (
            json!({ "n": { "set": 1 } }),
            json!({ "n": { "set": "later" } }),
            "/n",
            json!("later"),
        ),
        (
            json!({ "tags": { "put": ["a"] } }),
            json!({ "tags": { "remove": ["a", "b"] } }),
            "/tags",
            json!(["a"]),
        ),
        (
            json!({ "tags": { "put": ["c"] } }),
            json!({ "tags": { "remove": true } }),
            "/tags",
            json!(["c"]),
        ),
        (
            json!({ "in": { "y": { "add": 2 } } }),
            json!({ "in": { "remove": true } }),
            "/in",
            json!({ "y": 2 }),
        ),
        (
            json!({ "new": { "add": 1 } }),
            json!({ "new": { "put": [1] } }),
            "/new",
            json!([1]),
        ),
    ];
    for (earlier, later, field, expected) in cases {
        let merged = merge_concurrent_writes(
            initial_patch.clone(),
            patch_action(&earlier),
            patch_action(&later),
        );
        assert_eq!(
            merged.pointer(field),
            Some(&expected),
            "{earlier} beside {later}"
        );
    }
    assert_eq!(
        merge_concurrent_writes(
            initial_patch,
            patch_action(&json!({ "n": { "add": 1 } })),
            Action::Delete
        ),
        json!({ "n": 1 })
    );
}

#[test]
fn plain_numbers_and_lists_can_be_patched_as_counters_and_sets() {
    let initial_patch = json!({ "n": { "set": 3 }, "tags": { "set": ["z", "y", "x"] } });
    let earlier = json!({ "n": { "add": 1 }, "tags": { "remove": ["z"] } });
    let later = json!({ "n": { "add": 1 }, "tags": { "remove": ["y"], "put": ["a"] } });
    assert_eq!(
        merge_concurrent_writes(initial_patch, patch_action(&earlier), patch_action(&later)),
        json!({ "n": 5, "tags": ["x", "a"] })
    );
    let irregular_json = "\u{feff} {\"z\": [2, 1, 2, {\"a b\": null}],\r\n \"big\": 1.10e400, \"text\": \"a \\\" \\\\\", \"none\": {}}";
    let mut owner = Owner::new(1);
    assert_eq!(
        owner.write(put_action(irregular_json)).json_text(),
        r#"{"big":1.10e400,"none":{},"text":"a \" \\","z":[2,1,2,{"a b":null}]}"#
    );
    owner
        .write(put_action(r#"{"tags":["\u00e4","b"]}"#))
        .patch(json!({ "tags": { "remove": ["ä", "b"] } }));
    assert_eq!(owner.json_value(), json!({ "tags": [] }));
}

#[test]
fn a_delete_with_a_context_keeps_what_was_written_after_the_read() {
    let mut owner = Owner::new(1);
    let read_context =
        client_context(&owner.patch(json!({ "tags": { "put": ["a", "b"] } })).object);
    owner.patch(json!({ "tags": { "put": ["a"] }, "name": { "set": "Ann" } }));
    owner
        .apply(&Update {
            replace_scope: ReplaceScope::ReadContext(Some(read_context)),
            ..unkeyed_update(Action::Delete)
        })
        .unwrap();
    assert_eq!(owner.json_value(), json!({ "tags": ["a"], "name": "Ann" }));
}

#[test]
fn a_merge_patch_follows_the_examples_of_the_rfc() {
    let examples = [
        (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
        (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
        (
            r#"{"a":{"b":"c"}}"#,
            r#"{"a":{"b":"d","c":null}}"#,
            r#"{"a":{"b":"d"}}"#,
        ),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
        (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"a":1,"e":null}"#),
        ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
        (
            r#"{"a":5,"b":{"c":1}}"#,
            r#"{"a":{"x":1},"b":{"c":null}}"#,
            r#"{"a":{"x":1},"b":{}}"#,
        ),
    ];
    for (old_json, patch, expected_json) in examples {
        let patch = Action::Patch(Patch::parse_merge_patch(patch.as_bytes()).unwrap());
        assert_eq!(
            Owner::new(1)
                .write(put_action(old_json))
                .write(patch)
                .json_text(),
            expected_json
        );
    }
}

#[test]
fn an_invalid_patch_is_refused_and_changes_nothing() {
    let mut owner = Owner::new(1);
    let object_before = owner
        .patch(
            json!({ "name": { "set": "Ann" }, "n": { "add": i64::MAX }, "half": { "set": 0.5 } }),
        )
        .object
        .clone();
    let cases = [
        (
            json!({ "a": { "add": 1 }, "name": { "add": 1 } }),
            Fault::NotACounter,
        ),
        (json!({ "half": { "add": 1 } }), Fault::NotACounter),
        (json!({ "n": { "put": [1] } }), Fault::NotASet),
        (
            json!({ "name": { "first": { "set": 1 } } }),
            Fault::ParentNotAMap,
        ),
        (json!({ "n": { "add": 1 } }), Fault::Overflow),
        (json!({ "new": { "add": -1, "least": 0 } }), Fault::TooLow),
        (json!({ "new": { "add": 2, "most": 1 } }), Fault::TooHigh),
        (
            json!({ "tags": { "put": (3..ITEMS_MAX).collect::<Vec<_>>() } }),
            Fault::TooManyItems,
        ),
        (
            json!({ "long": { "set": "x".repeat(BYTES_MAX) } }),
            Fault::TooLarge,
        ),
        (
            json!({ "/1/2/3/4/5/6/7/8": { "set": { "9": 1 } } }),
            Fault::TooDeep,
        ),
    ];
    for (patch, fault) in cases {
        assert_eq!(
            (owner.expect_fault(patch_action(&patch)), &owner.object),
            (fault, &object_before),
            "{patch:.80}"
        );
    }
    assert_eq!(owner.expect_fault(put_action("[1]")), Fault::NoObject);
    let invalid_patches = [
        r#"[]"#,
        r#"{"a":1}"#,
        r#"{"a":{}}"#,
        r#"{"a":{"add":1.5}}"#,
        r#"{"a":{"least":1}}"#,
        r#"{"a":{"add":1,"set":1}}"#,
        r#"{"a":{"put":[[1]]}}"#,
        r#"{"a":{"remove":false}}"#,
    ];
    assert_eq!(
        invalid_patches
            .iter()
            .find(|text| Patch::parse_operations(text.as_bytes()).is_ok()),
        None
    );
}

#[test]
fn a_record_that_exceeds_its_limits_after_a_merge_can_shrink_but_not_grow() {
    let mut a = Owner::new(1);
    let mut b = Owner::new(2);
    a.patch(json!({ "n": { "add": i64::MAX }, "tags": { "put": (0..900).collect::<Vec<_>>() } }));
    a.merge_from(b.patch(
        json!({ "n": { "add": i64::MAX }, "tags": { "put": (900..1800).collect::<Vec<_>>() } }),
    ));
    assert!(a.json_text().starts_with(r#"{"n":18446744073709551614,"#));
    assert_eq!(
        a.expect_fault(patch_action(&json!({ "tags": { "put": ["more"] } }))),
        Fault::TooManyItems
    );
    a.patch(json!({ "n": { "add": -1 }, "tags": { "remove": [0] } }));
}

#[test]
fn the_cost_of_a_patch_is_linear_in_its_number_of_fields() {
    const FIELD_COUNT: usize = ITEMS_MAX - patch::DEPTH_MAX;
    let mut owner = Owner::new(1);
    for operation in [
        json!({ "add": 1 }),
        json!({ "remove": true }),
        json!({ "add": 2 }),
    ] {
        let edits =
            (0..FIELD_COUNT).map(|number| (format!("/a/b/c/d/e/f/g/{number}"), operation.clone()));
        SHAPE_READ_COUNT.set(0);
        owner.patch(edits.collect());
        assert!(
            SHAPE_READ_COUNT.get() < 50 * FIELD_COUNT,
            "{operation}: {} visits",
            SHAPE_READ_COUNT.get()
        );
    }
    assert_eq!(
        owner.json_value().pointer("/a/b/c/d/e/f/g/7"),
        Some(&json!(2))
    );
}

#[test]
fn a_record_stays_small_after_ten_years_of_weekly_restarts() {
    let mut owner = Owner::new(1);
    for incarnation in 0..3 * 520 {
        owner.actor = Actor {
            node: NodeId(incarnation % 3),
            incarnation: Incarnation(u64::MAX - incarnation),
        };
        owner.patch(json!({ "visits": { "add": 1 }, "name": { "set": incarnation } }));
    }
    assert_eq!(owner.json_value(), json!({ "visits": 1560, "name": 1559 }));
    assert!(owner.object.approx_size() < 64 * 1024);
    assert!(client_context(&owner.object).entry_count() == 1);
}

#[test]
fn removed_counters_take_no_space_after_a_month() {
    let mut owner = Owner::new(1);
    let mut sizes = (1000..1200).map(|day| {
        owner.now_ms += DAY_MS;
        owner
            .patch(json!({ format!("d{day}"): { "add": 1 }, format!("d{}", day - 1): { "remove": true } }))
            .object
            .approx_size()
    });
    let early_size = sizes.nth(40).unwrap();
    let late_size = sizes.last().unwrap();
    assert!(late_size < early_size + 100, "{early_size} {late_size}");
}

#[test]
fn the_names_of_removed_counters_take_bounded_space() {
    let mut owner = Owner::new(1);
    for round in 0..20 {
        let path = |number| format!("/{round}-{number:0>240}").repeat(patch::DEPTH_MAX);
        owner.patch(
            (0..100)
                .map(|number| (path(number), json!({ "add": 1 })))
                .collect(),
        );
        owner.write(Action::Delete);
    }
    assert!(
        owner.object.approx_size() < 3 * BYTES_MAX,
        "{} bytes",
        owner.object.approx_size()
    );
}

#[test]
fn a_write_to_an_expired_record_starts_from_an_empty_record() {
    let mut owner = Owner::new(1);
    let add = patch_action(&json!({ "n": { "add": 1 } })).with_ttl(Some(1000));
    assert_eq!(
        owner.write(add.clone()).write(add.clone()).json_value(),
        json!({ "n": 2 })
    );
    owner.now_ms += 1000;
    assert_eq!(owner.json_value(), Value::Null);
    assert_eq!(owner.write(add).json_value(), json!({ "n": 1 }));
}

#[test]
fn the_oldest_idempotency_keys_are_evicted_and_the_latest_still_deduplicate() {
    let mut owner = Owner::new(1);
    let keyed_add = |op_id, amount: i64| keyed_update(op_id, &json!({ "n": { "add": amount } }));
    (0..300)
        .chain(300 - 256..300)
        .for_each(|op_id| owner.apply(&keyed_add(op_id, 1)).unwrap());
    assert_eq!(
        (owner.json_value(), owner.apply(&keyed_add(299, 2))),
        (json!({ "n": 300 }), Err(Refusal::OpIdReused))
    );
}

/// Returns two owners that have each applied the patch `json` with the same idempotency key.
fn owners_with_duplicate_write(json: &Value) -> [Owner; 2] {
    let request = keyed_update(1, json);
    [1, 2].map(|node| {
        let mut owner = Owner::new(node);
        owner.apply(&request).unwrap();
        owner
    })
}

#[test]
fn an_add_that_two_owners_applied_counts_once_even_after_its_key_expires() {
    let [mut a, b] = owners_with_duplicate_write(&json!({ "n": { "add": 5 } }));
    assert_eq!(a.merge_from(&b).json_value(), json!({ "n": 5 }));

    // Once the record has dropped the idempotency key, the same request counts as a new request.
    a.object.dedup_records.clear();
    a.patch(json!({ "n": { "add": 1 } }));
    a.apply(&keyed_update(1, &json!({ "n": { "add": 5 } })))
        .unwrap();
    assert_eq!(a.merge_from(&b).json_value(), json!({ "n": 11 }));
}

#[test]
fn a_duplicate_of_a_write_does_not_undo_a_later_removal() {
    let [mut a, mut b] = owners_with_duplicate_write(
        &json!({ "n": { "add": 5 }, "name": { "set": 1 }, "tags": { "put": [7] } }),
    );
    a.now_ms -= 900;
    a.patch(
        json!({ "n": { "remove": true }, "name": { "remove": true }, "tags": { "remove": [7] } }),
    );
    let merged = b.merge_from(&a).json_value();
    assert_eq!(
        (
            merged["n"].as_i64().unwrap_or(0),
            &merged["name"],
            &merged["tags"]
        ),
        (0, &Value::Null, &json!([]))
    );
}

#[test]
fn the_note_of_a_keyed_add_has_a_stable_encoding_and_can_be_stripped() {
    // An add that has an idempotency key also stores a *note*, with which a merge counts a
    // duplicate of the add only once.
    let [with_note, _] = owners_with_duplicate_write(&json!({ "n": { "add": 5 } }));
    let mut without_note = Owner::new(1);
    without_note.patch(json!({ "n": { "add": 5 } }));
    assert_eq!(
        codec::hex(&postcard::to_vec(&with_note.object).unwrap()),
        "0101feffffffffffffffff010100020083bc80cfe88192df7fe2eeb392f484d0a0ce0180808080b89a95c9010000106170706c696361\
         74696f6e2f6a736f6e077b226e223a357d01feffffffffffffffff010180808080b89a95c901010000004d010200000001016e028080\
         8080b89a95c90101feffffffffffffffff010103010a80808080b89a95c90101feffffffffffffffff010105d4dd908487cbfe941e01\
         0a0180808080b89a95c90100010101feffffffffffffffff010180808080b89a95c9019acbfbd7b89da88de901e807010100000100"
    );
    assert_eq!(
        super::without_add_notes(with_note.object).siblings,
        without_note.object.siblings
    );
}

#[test]
fn the_stored_format_is_stable() {
    let mut owner = Owner::new(1);
    owner.patch(json!({ "n": { "add": 7 }, "tags": { "set": [1] } }));
    owner
        .patch(json!({ "n": { "remove": true }, "in": { "n": { "add": -2 } }, "tags": { "put": [2], "remove": [1] } }));
    assert_eq!(
        codec::hex(&postcard::to_vec(&owner.object).unwrap()),
        "0101feffffffffffffffff0102000200b1c1a3f3b3be9984af01ecefa086f2dce1911f81808080b89a95c9010000106170706c696361\
         74696f6e2f6a736f6e1a7b22696e223a7b226e223a2d327d2c2274616773223a5b325d7d01feffffffffffffffff010281808080b89a\
         95c90101000000b60101050000000102696e0002016e0181808080b89a95c90101feffffffffffffffff010203020301016e01818080\
         80b89a95c90101feffffffffffffffff01020401feffffffffffffffff0101010e0104746167730380808080b89a95c90101feffffff\
         ffffffffff010100035b315d81808080b89a95c90101feffffffffffffffff010201013281808080b89a95c90101feffffffffffffff\
         ff01020201feffffffffffffffff010101310181808080b89a95c9010000"
    );
    assert_eq!(
        owner.json_value(),
        json!({ "in": { "n": -2 }, "tags": [2] })
    );
}

#[derive(Debug, Clone)]
enum Step {
    /// The owner with this index applies the action.
    Write(usize, Action),
    /// The owner with the first index merges the record of the owner with the second index.
    MergeFrom(usize, usize),
}

fn arbitrary_steps() -> impl Strategy<Value = Vec<Step>> {
    let field = prop::sample::select(vec!["/a", "/b", "/a/x", "/a/x/y"]);
    let operation = prop_oneof![
        (-3..4_i64).prop_map(|amount| json!({ "add": amount })),
        (0..3_u8).prop_map(|tag| json!({ "put": [tag] })),
        (0..3_u8).prop_map(|tag| json!({ "remove": [tag] })),
        prop::sample::select(vec![
            json!(5),
            json!("text"),
            json!([2, 0]),
            json!({ "x": 1 }),
            json!({})
        ])
        .prop_map(|value| json!({ "set": value })),
        Just(json!({ "remove": true })),
    ];
    let action = prop_oneof![
        12 => (field, operation).prop_map(|(field, operation)| patch_action(&json!({ field: operation }))),
        1 => Just(Action::Delete),
        1 => Just(put_action(r#"{"a":1}"#).with_ttl(Some(DAY_MS))),
    ];
    let step = prop_oneof![
        3 => (0..3_usize, action).prop_map(|(owner_index, action)| Step::Write(owner_index, action)),
        1 => (0..3_usize, 0..3_usize).prop_map(|(owner_index, source_index)| Step::MergeFrom(owner_index, source_index)),
    ];
    prop::collection::vec(step, 0..40)
}

fn run_steps(steps: Vec<Step>) -> [Owner; 3] {
    let mut owners = [1, 2, 3].map(Owner::new);
    for (op_id, step) in (0..).zip(steps) {
        match step {
            Step::Write(owner_index, action) => {
                let update = Update {
                    op_id: OpId(op_id),
                    has_idempotency_key: op_id % 3 == 0,
                    dedup_until_ms: Some(1000),
                    ..unkeyed_update(action)
                };
                let _apply_result = owners[owner_index].apply(&update);
            }
            Step::MergeFrom(owner_index, source_index) => {
                let source = owners[source_index].clone();
                owners[owner_index].merge_from(&source);
            }
        }
    }
    owners
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, rng_seed: RngSeed::Fixed(38), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn merge_is_commutative_associative_and_idempotent(steps in arbitrary_steps()) {
        let [a, b, c] = run_steps(steps).map(|owner| owner.object);
        let merged_ab = merge(&a, &b);
        let merged_abc = merge(&a, &merge(&b, &c));
        prop_assert_eq!(&merged_ab, &merge(&b, &a));
        prop_assert_eq!(&merge(&merged_ab, &c), &merged_abc);
        prop_assert_eq!(&merge(&a, &a), &a);
        prop_assert_eq!(&merge(&merged_ab, &b), &merged_ab);
        prop_assert!(merged_abc.siblings.is_empty() || is_valid(&merged_abc));
        let sink_order = |object| sink_version(object).map(|version| (version.stamp, version.dot));
        prop_assert!(a.context == merged_abc.context || sink_order(&a) < sink_order(&merged_abc));
    }

    /// A patch has the same effect on a record as on the record's plain JSON. This holds after any
    /// history, even one in which concurrent writes gave a field different types.
    #[test]
    fn patching_a_record_equals_patching_its_plain_json(steps in arbitrary_steps(), later_steps in arbitrary_steps()) {
        let [mut a, b, c] = run_steps(steps);
        a.merge_from(&b).merge_from(&c);
        for step in later_steps {
            let Step::Write(_, Action::Patch(patch)) = step else { continue };
            let expected = patch_plain_json(live_body(&a.object, a.now_ms), &patch).map(|json| json.unwrap_or("{}".to_owned()));
            let actual = a.apply(&unkeyed_update(Action::Patch(patch))).map(|()| a.json_text().to_owned());
            // Sort the bytes of each JSON text, because the order of set elements can differ. A
            // record puts the elements of an assigned list before the added ones, while plain JSON
            // cannot tell them apart.
            let sorted_bytes = |json: String| { let mut bytes = json.into_bytes(); bytes.sort_unstable(); bytes };
            prop_assert_eq!(actual.clone().map(sorted_bytes), expected.clone().map(sorted_bytes), "{:?} {:?}", actual, expected);
        }
    }
}

#[test]
fn a_record_supersedes_one_that_had_expired_when_it_was_written() {
    let merged_after = |pause_ms| {
        let (mut old, mut new) = (Owner::new(1), Owner::new(2));
        old.write(put_action(r#"{"admin":true}"#).with_ttl(Some(1000)));
        new.now_ms += pause_ms;
        new.patch(json!({ "uses": { "add": 1 } }));

        supersede_expired(&mut new.object, &old.object);
        old.merge_from(&new).json_value()
    };

    assert_eq!(merged_after(999), json!({ "admin": true, "uses": 1 }));
    assert_eq!(merged_after(1000), json!({ "uses": 1 }));
}
