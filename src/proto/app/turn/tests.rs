//! Tests the encoding of an app object's stored row, and the rules for turns (method calls and
//! timer runs) that span more time than the cluster simulator covers.

use super::{Json, ObjectChange, ObjectRow, Refusal, Trigger, Turn, TurnStep};
use crate::app::row::STUCK_ALARM;
use crate::kv::object::Action;
use crate::queue::id::{JobId, RunningJob, Tag};

fn call(once: Option<u64>) -> Trigger {
    Trigger::Call {
        method: "m".into(),
        argument: None,
        once: once.map(|key| key.to_string()),
    }
}

/// Runs one turn against `stored`. Returns whether the method ran, and the refusal if there was
/// one.
fn run_turn(
    stored: &mut Option<Vec<u8>>,
    trigger: Trigger,
    outcome: Result<ObjectChange, String>,
    now_ms: u64,
) -> (bool, Option<Refusal>) {
    let mut turn = Turn::new(trigger, 1);
    let mut step = turn.on_read(
        stored.as_deref().map(|bytes| (bytes, String::new())),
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
        *stored = if let Action::Put { body, .. } = action {
            Some(body.0.to_vec())
        } else {
            None
        };
        turn.on_written(String::new(), now_ms);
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
        let mut stored = Some(value.into());
        std::assert_matches!(
            run_turn(&mut stored, call(Some(1)), Ok(ObjectChange::default()), 0),
            (false, Some(_)),
            "{value}"
        );
        assert_eq!(stored, Some(value.into()));
    }
}

#[test]
fn recent_calls_and_the_last_sixteen_are_retained_until_a_day_after_removal() {
    let mut stored = None;
    let mut runs_method = |once, now_ms| {
        run_turn(
            &mut stored,
            call(Some(once)),
            Ok(ObjectChange::default()),
            now_ms,
        )
        .0
    };
    assert!((0..100).all(|once| runs_method(once, 0)));
    assert!(!runs_method(0, 0));
    assert!((1..=5).all(|step| runs_method(99 + step, step * 120_000)));
    assert!(!runs_method(89, 600_000));
    assert!(runs_method(88, 600_000));

    for (now_ms, row_exists) in [(86_999_999, true), (87_000_000, false)] {
        assert_eq!(
            run_turn(
                &mut stored,
                Trigger::Timer,
                Ok(ObjectChange::default()),
                now_ms
            ),
            (false, None)
        );
        assert_eq!(stored.is_some(), row_exists);
    }
}

#[test]
fn a_failing_timer_backs_off_to_ten_minutes_and_is_retried_forever() {
    let mut stored = Some(br#"{"due":0,"format":1,"state":1,"wake_at":0}"#.to_vec());
    let mut now_ms = 0;
    for attempt in 0..100 {
        assert!(run_turn(&mut stored, Trigger::Timer, Err("e".into()), now_ms).0);
        let row = ObjectRow::decode(stored.as_ref().unwrap()).unwrap();
        now_ms += if attempt < 10 {
            1000 << attempt
        } else {
            600_000
        };
        assert_eq!(
            (row.due, row.alarms.contains(STUCK_ALARM)),
            (Some(now_ms), attempt >= 3)
        );
    }

    let state = serde_json::from_str::<Json>("1").ok();
    run_turn(
        &mut stored,
        Trigger::Wake,
        Ok(ObjectChange {
            state,
            alarms: [STUCK_ALARM.into()].into(),
            ..ObjectChange::default()
        }),
        0,
    );
    assert_eq!(stored.unwrap(), br#"{"format":1,"state":1}"#);
}

#[test]
fn a_retry_postponed_by_a_wrong_clock_runs_at_the_next_check() {
    let mut stored = Some(br#"{"due":0,"format":1,"state":1,"wake_at":0}"#.to_vec());
    let runs_method = |now_ms| run_turn(&mut stored, Trigger::Timer, Err("e".into()), now_ms).0;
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
    let mut stored = None;
    let change = || ObjectChange {
        state: serde_json::from_str("1").ok(),
        ..ObjectChange::default()
    };
    let mut runs_method =
        |once, now_ms| run_turn(&mut stored, call(Some(once)), Ok(change()), now_ms).0;
    assert!(runs_method(0, 0));
    assert!((1..50).all(|once| runs_method(once, 1 << 40)));
    assert!(!runs_method(0, 1 << 40));
}

#[test]
fn a_backlog_refuses_only_calls_that_add_to_it_except_from_the_job_it_waits_for() {
    let refusal_of_call = |waiting_bytes, group, job: Option<&str>| {
        let row = ObjectRow {
            out: change_with_job("full", &"x".repeat(waiting_bytes)).out,
            ..ObjectRow::default()
        };
        let job = job.map(|key| RunningJob {
            queue: None,
            id: JobId {
                job: Tag(1),
                key: key.to_owned(),
            },
        });
        let mut turn = Turn::new(call(None), 1).with_calling_job(job);
        turn.on_read(Some((&row.encode().unwrap(), String::new())), 0);
        std::assert_matches!(
            turn.on_delivered(Err(String::new()), 0),
            TurnStep::Run { .. }
        );

        turn.on_method_result(Ok(change_with_job(group, "new")), 0);
        assert_eq!(turn.row().out[0].value_text().len(), waiting_bytes);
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
        let stored = format!(
            r#"{{"due":5,"format":1,"state":1,"wake_at":5,"seed":"{}"}}"#,
            String::from(seed)
        );
        let mut turn = Turn::new(Trigger::Timer, 1);
        turn.on_read(Some((stored.as_bytes(), String::new())), now_ms);
        turn.on_method_result(Ok(change_with_job("g", text)), now_ms);
        (turn.row().out[0].key.clone(), turn.row().seed.unwrap())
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
fn an_old_backlog_is_retried_twice_a_minute() {
    let failure = Some(super::BackgroundFailure {
        at: 0,
        tries: 100,
        error: String::new(),
    });
    let mut row = ObjectRow {
        out: change_with_job("full", "job").out,
        failure,
        ..ObjectRow::default()
    };
    row.prune_and_reschedule(0, None);
    assert_eq!(row.due, Some(30_000));
}

#[test]
fn a_slow_clock_does_not_expire_the_calls_of_a_removed_object_early() {
    let mut stored = None;
    run_turn(
        &mut stored,
        call(Some(0)),
        Ok(ObjectChange {
            doubt_ms: 1 << 40,
            ..ObjectChange::default()
        }),
        0,
    );
    run_turn(
        &mut stored,
        Trigger::Timer,
        Ok(ObjectChange::default()),
        1 << 40,
    );
    assert!(
        !run_turn(
            &mut stored,
            call(Some(0)),
            Ok(ObjectChange::default()),
            1 << 40
        )
        .0
    );
}

#[test]
fn an_error_from_the_local_row_counts_only_if_a_read_confirms_that_row() {
    let row = |etag: &str| Some((&br#"{"format":1,"state":1}"#[..], etag.to_owned()));
    let turn_after_error = || {
        let mut turn = Turn::new(call(None), 1);
        std::assert_matches!(
            turn.start_from_local_row(row("local"), 0),
            TurnStep::Run { .. }
        );
        std::assert_matches!(
            turn.on_method_result(Err("empty".into()), 0),
            TurnStep::Confirm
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
    let out = [put("other", 1), put("k", 2), put("k", 3)].join(",");
    let change = format!(r#"{{"state":1,"wake_at":null,"alarms":[],"out":[{out}],"result":null}}"#);
    let mut turn = Turn::new(call(None), 1);
    turn.on_read(None, 0);
    turn.on_method_result(Ok(serde_json::from_str(&change).unwrap()), 0);

    turn.remove_delivered(&[0, 1].into());
    let waiting: Vec<_> = turn
        .row()
        .out
        .iter()
        .map(|put| put.committed.unwrap().stamp.0)
        .collect();
    assert_eq!(waiting, [2, 3]);
    assert_eq!(
        [0, 1].map(|index| turn.earlier_puts_to_same_key(index).count()),
        [0, 1]
    );
}
