//! Tests how an app object moves its idempotency (`once`) keys from its stored row to its archive.
//! The row and the archive are each simulated by a compare-and-set register. A `Turn` is one method
//! call on the object.

use std::collections::BTreeMap;

use super::{ROW_CALLS_MAX, VERSION, archive_key, restored_archive_key};
use crate::app::once::OnceScope;
use crate::app::row::{Json, ObjectRow};
use crate::app::turn::{ObjectChange, Refusal, Trigger, Turn, TurnStep};
use crate::kv::bucket::COLOCATED_BIT;
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Action, Condition};
use ringfort_base::checksum;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::BucketId;

const DAY_MS: u64 = 86_400_000;

#[derive(Default)]
struct Register {
    value: Option<(Blob, String)>,
    write_count: u64,
    written_bytes: usize,
}

impl Register {
    fn write(&mut self, action: Action, condition: &Condition) -> Option<String> {
        let expected_etag = if let Condition::MatchesEtag(etags) = condition {
            etags.first()
        } else {
            None
        };
        if expected_etag != self.value.as_ref().map(|(_, etag)| etag) {
            return None;
        }

        self.write_count += 1;
        let etag = self.write_count.to_string();
        self.value = if let Action::Put { body, .. } = action {
            Some((body, etag.clone()))
        } else {
            None
        };
        self.written_bytes += self.value.as_ref().map_or(0, |(body, _)| body.0.len());
        Some(etag)
    }
}

/// A stored object that counts its calls. Each call returns the new count.
#[derive(Default)]
struct CounterObject {
    row: Register,
    archive: Register,
    removes_itself_on_call: bool,
    now_ms: u64,
}

fn start_call(once_key: u64, argument: &str) -> (Turn, TurnStep) {
    let trigger = Trigger::Call {
        method: "add".into(),
        argument: None,
        once: Some(once_key.to_string()),
    };
    (
        Turn::new(trigger, 1).with_once_scope(Some(OnceScope::new(b"van-1", Some(argument)))),
        TurnStep::Read,
    )
}

fn parse_count(json: &Json) -> u64 {
    json.get().parse().unwrap()
}

impl CounterObject {
    fn step(&mut self, turn: &mut Turn, step: TurnStep) -> TurnStep {
        let now_ms = self.now_ms;
        match step {
            TurnStep::Read | TurnStep::ConfirmRow => turn.on_read(
                self.row
                    .value
                    .as_ref()
                    .map(|(body, etag)| (&body.0[..], etag.clone())),
                now_ms,
            ),
            TurnStep::ReadArchive => turn.on_archive_read(self.archive.value.clone(), now_ms),
            TurnStep::Run { .. } => {
                let count = turn.row().state.as_ref().map_or(0, parse_count) + 1;
                let result = serde_json::value::to_raw_value(&count).unwrap();
                let state = (!self.removes_itself_on_call).then(|| result.clone());
                turn.on_method_result(
                    Ok(ObjectChange {
                        state,
                        result,
                        ..ObjectChange::default()
                    }),
                    now_ms,
                )
            }
            TurnStep::Write(action, condition) => match self.row.write(action, &condition) {
                Some(etag) => turn.on_row_written(etag, now_ms),
                None => turn.on_conflict(),
            },
            TurnStep::WriteArchive(action, condition) => {
                match self.archive.write(action, &condition) {
                    Some(etag) => turn.on_archive_written(etag, now_ms),
                    None => turn.on_conflict(),
                }
            }
            TurnStep::Deliver | TurnStep::End => TurnStep::End,
        }
    }

    fn run(&mut self, (mut turn, mut step): (Turn, TurnStep)) -> Result<Json, Refusal> {
        while !matches!(step, TurnStep::End) {
            step = self.step(&mut turn, step);
        }
        turn.take_response().unwrap()
    }

    /// Runs one method call with this idempotency key, and returns the count in its response.
    fn call(&mut self, once_key: u64) -> u64 {
        parse_count(&self.run(start_call(once_key, "1")).unwrap())
    }

    fn written_bytes(&self) -> usize {
        self.row.written_bytes + self.archive.written_bytes
    }

    fn row(&self) -> ObjectRow {
        ObjectRow::decode(&self.row.value.as_ref().unwrap().0.0).unwrap()
    }

    fn after_calls(call_count: u64) -> Self {
        let mut counter = Self {
            now_ms: 1 << 40,
            ..Self::default()
        };
        assert!((1..=call_count).all(|once_key| counter.call(once_key) == once_key));
        counter
    }
}

#[test]
fn a_busy_object_deduplicates_700_keys_and_writes_few_bytes_per_call() {
    let mut counter = CounterObject::after_calls(2000);
    let bytes_before = counter.written_bytes();
    assert!((2001..=2200).all(|once_key| counter.call(once_key) == once_key));
    let bytes_per_call = (counter.written_bytes() - bytes_before) / 200;
    assert!(bytes_per_call < 2000, "{bytes_per_call}");

    assert!((1501..=2200).all(|once_key| counter.call(once_key) == once_key));
    assert_eq!(
        counter.run(start_call(1501, "2")).unwrap_err(),
        Refusal::OnceKeyReused
    );
    assert_eq!(counter.call(1), 2201);
}

#[test]
fn an_archive_is_deleted_when_its_keys_have_expired() {
    let mut counter = CounterObject::after_calls(100);
    for once_key in 101..=116 {
        assert_eq!(counter.call(100), 100, "one of the last sixteen");
        counter.now_ms += DAY_MS;
        counter.call(once_key);
    }
    assert!(counter.archive.value.is_none());
    assert!(counter.row().archive.is_none());
    assert_eq!((counter.call(101), counter.call(100)), (101, 117));
}

#[test]
fn a_removed_object_leaves_no_archive() {
    let mut counter = CounterObject::after_calls(39);
    counter.removes_itself_on_call = true;
    counter.call(40);
    assert!(counter.row().completed_calls.is_empty());
    assert_eq!(counter.row().due_at_ms, Some(counter.now_ms + DAY_MS));
    assert_eq!(counter.call(30), 30);

    counter.now_ms += DAY_MS;
    counter
        .run((Turn::new(Trigger::Timer, 1), TurnStep::Read))
        .unwrap();
    assert!(counter.row.value.is_none());
    assert!(counter.archive.value.is_none());
}

#[test]
fn a_new_row_does_not_inherit_the_archive_of_a_deleted_one() {
    let mut counter = CounterObject::after_calls(100);
    counter.row.value = None;
    assert!((1..=100).all(|count| counter.call(101 - count) == count));
}

#[test]
fn a_row_drops_its_reference_to_a_missing_archive() {
    let mut counter = CounterObject::after_calls(100);
    counter.archive.value = None;
    assert_eq!(counter.call(101), 101);
    assert!(counter.row().archive.is_none());
}

#[test]
fn calls_with_a_once_key_are_refused_if_the_archive_has_a_newer_format() {
    let mut counter = CounterObject::after_calls(100);
    counter.archive.value.as_mut().unwrap().0 =
        Blob(codec::encode_checked(VERSION + 1, &[], &0_u8).into());
    assert_eq!(
        counter.run(start_call(101, "1")).unwrap_err(),
        Refusal::Unreadable
    );
}

#[test]
fn concurrent_turns_that_stop_at_any_step_count_each_key_once() {
    for seed in 0..40_u64 {
        let mut draw_count = 0_u64;
        let mut random_below = |bound: u64| {
            draw_count += 1;
            checksum::sha256_u64(&[&seed.to_le_bytes(), &draw_count.to_le_bytes()]) % bound
        };
        let mut counter = CounterObject::default();
        let mut running_turns = BTreeMap::new();
        let mut counts_by_key = BTreeMap::new();
        let mut newest_key = 0;

        while newest_key < 150 {
            let turn_slot = random_below(3);
            let (once_key, (mut turn, step)) =
                running_turns.remove(&turn_slot).unwrap_or_else(|| {
                    newest_key += random_below(2);
                    let once_key = if random_below(3) == 0 {
                        random_below(newest_key + 1)
                    } else {
                        newest_key
                    };
                    (once_key, start_call(once_key, "1"))
                });
            let step = counter.step(&mut turn, step);
            if let Some(result) = turn.take_response() {
                let count = parse_count(&result.unwrap());
                assert_eq!(
                    *counts_by_key.entry(once_key).or_insert(count),
                    count,
                    "seed {seed}, key {once_key}"
                );
            }
            if !matches!(step, TurnStep::End) && random_below(20) != 0 {
                running_turns.insert(turn_slot, (once_key, (turn, step)));
            }
        }

        assert!(counter.archive.write_count > 2, "seed {seed}");
        assert!(
            counts_by_key
                .iter()
                .all(|(once_key, count)| counter.call(*once_key) == *count),
            "seed {seed}"
        );
        for once_key in 0..=newest_key {
            counter.call(once_key);
        }
        assert_eq!(
            counter.row().state.as_ref().map(parse_count),
            Some(newest_key + 1),
            "seed {seed}"
        );
    }
}

#[test]
fn an_archive_is_in_the_partition_of_its_row_even_after_a_restore() {
    let archives_bucket = BucketId(9 | COLOCATED_BIT);
    for id in 0..100 {
        let id = Key::new(format!("door-{id}").into_bytes()).unwrap();
        let [row_key, restored_row_key] =
            [3, 7].map(|bucket_id| IndexKey::new(BucketId(bucket_id), &id));
        let original_key = archive_key(&row_key).unwrap();
        let restored_key = restored_archive_key(&original_key, restored_row_key.bucket()).unwrap();

        assert_eq!(
            IndexKey::new(archives_bucket, &original_key).partition(),
            row_key.partition()
        );
        assert_eq!(
            IndexKey::new(archives_bucket, &restored_key).partition(),
            restored_row_key.partition()
        );
        assert_eq!(Some(restored_key), archive_key(&restored_row_key));
    }
}

#[test]
fn the_row_and_the_archive_match_the_golden_bytes() {
    let counter = CounterObject::after_calls(ROW_CALLS_MAX as u64);
    let (row, archive) = (
        counter.row.value.unwrap().0,
        counter.archive.value.unwrap().0,
    );

    assert_eq!(
        row.0,
        r#"{"format":1,"state":20,"archive":{"etag":"1","at":1099511627776}}"#
    );
    assert_eq!(codec::hex(&archive.0), include_str!("golden_v1.hex").trim());
}
