//! Tests the encoding of an app object's stored row, and the rules for turns that involve longer
//! time spans than the cluster simulator covers.
//!
//! A *turn* is one method call or timer run of an object. A *put* is a write or a job that a method
//! requests. The puts that have not been delivered yet form a *backlog*.

use super::{Json, ObjectChange, ObjectRow, Refusal, Trigger, Turn, TurnStep};
use crate::app::row::REPEATED_FAILURE_ALARM;
use crate::kv::object::Action;
use crate::queue::id::{JobId, RunningJob, Tag};

fn call_trigger(idempotency_key: Option<u64>) -> Trigger {
    Trigger::Call {
        method: "m".into(),
        argument: None,
        once: idempotency_key.map(|key| key.to_string()),
    }
}

/// Runs one turn against `stored_row`. Returns whether the method ran, and the turn's refusal, if
/// any.
fn run_turn(
    stored_row: &mut Option<Vec<u8>>,
    trigger: Trigger,
    outcome: Result<ObjectChange, String>,
    now_ms: u64,
) -> (bool, Option<Refusal>) {
    let mut turn = Turn::new(trigger, 1);
    let mut step = turn.on_read(
        stored_row.as_deref().map(|bytes| (bytes, String::new())),
        now_ms,
    );
    if matches!(step, TurnStep::ReadArchive) {
        step = turn.on_archive_read(None, now_ms);
    }

    let has_run = matches!(step, TurnStep::Run { .. });
    if has_run {
        step = turn.on_method_result(outcome, now_ms);
    }

    if let TurnStep::Write(action, _) = step {
        *stored_row = if let Action::Put { body, .. } = action {
            Some(body.0.to_vec())
        } else {
            None
        };
        turn.on_row_written(String::new(), now_ms);
    }
    (has_run, turn.take_response().unwrap().err())
}

#[test]
fn a_row_matches_the_golden_json() {
    let golden = include_bytes!("golden_v1.json").trim_ascii();
    let mut row = ObjectRow::decode(golden).unwrap();
    row.prune_and_reschedule(9, None);
    assert_eq!(row.encode().unwrap(), golden);
}

#[test]
fn a_value_that_is_not_a_row_or_has_a_newer_schema_is_never_overwritten() {
    for value in [
        "",
        "{}",
        "[null,[],1,1]",
        r#"{"format":1,"more":1}"#,
        r#"{"format":2,"state":1}"#,
    ] {
        let mut stored_row = Some(value.into());
        std::assert_matches!(
            run_turn(
                &mut stored_row,
                call_trigger(Some(1)),
                Ok(ObjectChange::default()),
                0
            ),
            (false, Some(_)),
            "{value}"
        );
        assert_eq!(stored_row, Some(value.into()));
    }
}

#[test]
fn a_removed_object_retains_its_recent_calls_and_at_least_sixteen_for_up_to_a_day() {
    let mut stored_row = None;
    let mut runs_method = |idempotency_key, now_ms| {
        run_turn(
            &mut stored_row,
            call_trigger(Some(idempotency_key)),
            Ok(ObjectChange::default()),
            now_ms,
        )
        .0
    };
    assert!((0..100).all(|idempotency_key| runs_method(idempotency_key, 0)));
    assert!(!runs_method(0, 0));
    assert!((1..=5).all(|step| runs_method(99 + step, step * 120_000)));
    assert!(!runs_method(89, 600_000));
    assert!(runs_method(88, 600_000));

    for (now_ms, row_exists) in [(86_999_999, true), (87_000_000, false)] {
        assert_eq!(
            run_turn(
                &mut stored_row,
                Trigger::Timer,
                Ok(ObjectChange::default()),
                now_ms
            ),
            (false, None)
        );
        assert_eq!(stored_row.is_some(), row_exists);
    }
}

#[test]
fn a_failing_timer_backs_off_to_ten_minutes_and_is_retried_forever() {
    let mut stored_row = Some(br#"{"due":0,"format":1,"state":1,"wake_at":0}"#.to_vec());
    let mut now_ms = 0;
    for attempt in 0..100 {
        assert!(run_turn(&mut stored_row, Trigger::Timer, Err("e".into()), now_ms).0);
        let row = ObjectRow::decode(stored_row.as_ref().unwrap()).unwrap();
        now_ms += if attempt < 10 {
            1000 << attempt
        } else {
            600_000
        };
        assert_eq!(
            (row.due_at_ms, row.alarms.contains(REPEATED_FAILURE_ALARM)),
            (Some(now_ms), attempt >= 3)
        );
    }

    let state = serde_json::from_str::<Json>("1").ok();
    run_turn(
        &mut stored_row,
        Trigger::Wake,
        Ok(ObjectChange {
            state,
            alarms: [REPEATED_FAILURE_ALARM.into()].into(),
            ..ObjectChange::default()
        }),
        0,
    );
    assert_eq!(stored_row.unwrap(), br#"{"format":1,"state":1}"#);
}

#[test]
fn a_retry_postponed_by_a_wrong_clock_runs_at_the_next_check() {
    let mut stored_row = Some(br#"{"due":0,"format":1,"state":1,"wake_at":0}"#.to_vec());
    let runs_method = |now_ms| run_turn(&mut stored_row, Trigger::Timer, Err("e".into()), now_ms).0;
    assert_eq!([1 << 40, 5, 6].map(runs_method), [true, true, false]);
}

fn change_with_job(group: &str, text: &str) -> ObjectChange {
    let put = format!(
        r#"{{"bucket":"q","key":"random","value":{{"text":"{text}"}},"job":{{"group":"{group}"}}}}"#
    );
    serde_json::from_str(&format!(
        r#"{{"state":1,"wake_at":5,"alarms":[],"out":[{put}],"result":null}}"#
    ))
    .unwrap()
}

#[test]
fn recent_calls_do_not_expire_during_a_long_outage() {
    let mut stored_row = None;
    let change = || ObjectChange {
        state: serde_json::from_str("1").ok(),
        ..ObjectChange::default()
    };
    let mut runs_method = |idempotency_key, now_ms| {
        run_turn(
            &mut stored_row,
            call_trigger(Some(idempotency_key)),
            Ok(change()),
            now_ms,
        )
        .0
    };
    assert!(runs_method(0, 0));
    assert!((1..50).all(|idempotency_key| runs_method(idempotency_key, 1 << 40)));
    assert!(!runs_method(0, 1 << 40));
}

#[test]
fn calls_that_extend_a_backlog_are_refused_unless_they_come_from_the_blocking_job() {
    let refusal_of_call = |backlog_bytes, group, calling_job_key: Option<&str>| {
        let row = ObjectRow {
            outbox: change_with_job("full", &"x".repeat(backlog_bytes)).puts,
            ..ObjectRow::default()
        };
        let calling_job = calling_job_key.map(|key| RunningJob {
            queue: None,
            id: JobId {
                tag: Tag(1),
                row_key: key.to_owned(),
            },
        });
        let mut turn = Turn::new(call_trigger(None), 1).with_calling_job(calling_job);
        turn.on_read(Some((&row.encode().unwrap(), String::new())), 0);
        std::assert_matches!(
            turn.on_delivered(Err(String::new()), 0),
            TurnStep::Run { .. }
        );

        turn.on_method_result(Ok(change_with_job(group, "new")), 0);
        assert_eq!(turn.row().outbox[0].value_text().len(), backlog_bytes);
        turn.take_response().and_then(Result::err)
    };

    assert_eq!(
        [
            refusal_of_call(1, "other", None),
            refusal_of_call(1, "full", Some("full"))
        ],
        [None, None]
    );
    std::assert_matches!(
        refusal_of_call(1, "full", None),
        Some(Refusal::PutsUndelivered(_))
    );
    assert_eq!(
        [
            refusal_of_call(1, "full", Some("other")),
            refusal_of_call(300 << 10, "full", Some("full"))
        ],
        [None, None]
    );
    std::assert_matches!(
        refusal_of_call(300 << 10, "full", Some("other")),
        Some(Refusal::PutsUndelivered(_))
    );
    std::assert_matches!(
        refusal_of_call(600 << 10, "full", Some("full")),
        Some(Refusal::MethodThrew(_))
    );
}

#[test]
fn a_repeated_timer_derives_the_same_job_keys_and_the_next_timer_does_not() {
    let fire_timer = |seed: Tag, text, now_ms| {
        let stored_row = format!(
            r#"{{"due":5,"format":1,"state":1,"wake_at":5,"seed":"{}"}}"#,
            String::from(seed)
        );
        let mut turn = Turn::new(Trigger::Timer, 1);
        turn.on_read(Some((stored_row.as_bytes(), String::new())), now_ms);
        turn.on_method_result(Ok(change_with_job("g", text)), now_ms);
        (
            turn.row().outbox[0].key.clone(),
            turn.row().job_id_seed.unwrap(),
        )
    };

    let (job_key, next_seed) = fire_timer(Tag(1), "invoice", 5);
    assert_eq!(
        fire_timer(Tag(1), "invoice", 9999),
        (job_key.clone(), next_seed)
    );
    assert_ne!(fire_timer(Tag(1), "another", 5).0, job_key);
    assert_ne!(fire_timer(next_seed, "invoice", 5).0, job_key);
}

#[test]
fn a_delivery_that_keeps_failing_is_retried_every_30_seconds() {
    let failure = Some(super::BackgroundFailure {
        failed_at_ms: 0,
        failure_count: 100,
        error: String::new(),
    });
    let mut row = ObjectRow {
        outbox: change_with_job("full", "job").puts,
        failure,
        ..ObjectRow::default()
    };
    row.prune_and_reschedule(0, None);
    assert_eq!(row.due_at_ms, Some(30_000));
}

#[test]
fn a_slow_clock_does_not_expire_the_calls_of_a_removed_object_early() {
    let mut stored_row = None;
    run_turn(
        &mut stored_row,
        call_trigger(Some(0)),
        Ok(ObjectChange {
            clock_uncertainty_ms: 1 << 40,
            ..ObjectChange::default()
        }),
        0,
    );
    run_turn(
        &mut stored_row,
        Trigger::Timer,
        Ok(ObjectChange::default()),
        1 << 40,
    );
    assert!(
        !run_turn(
            &mut stored_row,
            call_trigger(Some(0)),
            Ok(ObjectChange::default()),
            1 << 40
        )
        .0
    );
}

#[test]
fn a_method_error_based_on_the_local_row_is_returned_only_after_a_read_confirms_the_row() {
    let row = |etag: &str| Some((&br#"{"format":1,"state":1}"#[..], etag.to_owned()));
    let turn_after_error = || {
        let mut turn = Turn::new(call_trigger(None), 1);
        std::assert_matches!(
            turn.start_from_local_row(row("local"), 0),
            TurnStep::Run { .. }
        );
        std::assert_matches!(
            turn.on_method_result(Err("empty".into()), 0),
            TurnStep::ConfirmRow
        );
        assert!(turn.take_response().is_none());
        turn
    };

    let mut turn_on_current_row = turn_after_error();
    std::assert_matches!(turn_on_current_row.on_read(row("local"), 0), TurnStep::End);
    assert_eq!(
        turn_on_current_row.take_response().unwrap().err(),
        Some(Refusal::MethodThrew("empty".into()))
    );

    let mut turn_on_stale_row = turn_after_error();
    std::assert_matches!(
        turn_on_stale_row.on_read(row("newer"), 0),
        TurnStep::Run { .. }
    );
    assert!(turn_on_stale_row.take_response().is_none());
}

#[test]
fn a_delivered_put_stays_in_the_row_while_a_later_put_to_its_key_is_undelivered() {
    let put = |key, number| {
        format!(
            r#"{{"bucket":"b","key":"{key}","value":{{"json":{number}}},"committed":{{"bucket":1,"stamp":{number}}}}}"#
        )
    };
    let puts = [put("other", 1), put("k", 2), put("k", 3)].join(",");
    let change =
        format!(r#"{{"state":1,"wake_at":null,"alarms":[],"out":[{puts}],"result":null}}"#);
    let mut turn = Turn::new(call_trigger(None), 1);
    turn.on_read(None, 0);
    turn.on_method_result(Ok(serde_json::from_str(&change).unwrap()), 0);

    turn.remove_delivered(&[0, 1].into());
    let remaining_stamps: Vec<_> = turn
        .row()
        .outbox
        .iter()
        .map(|put| put.commit.unwrap().stamp.0)
        .collect();
    assert_eq!(remaining_stamps, [2, 3]);
    assert_eq!(
        [0, 1].map(|index| turn.earlier_puts_to_same_key(index).count()),
        [0, 1]
    );
}
