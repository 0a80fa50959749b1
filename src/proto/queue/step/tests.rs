//! Tests the queue's limits, its handling of wrong clocks, and its stored format. The ordering of
//! queue operations is tested elsewhere, by the simulator.
//!
//! A *row* is the stored value that holds one group's jobs. A *take* leases the row's next job to a
//! worker. A *dead* job is no longer retried.

use super::*;
use crate::cluster::time::ClusterTime;
use crate::queue::archive;
use crate::queue::id::{JobId, Receipt};
use crate::queue::row::RowHeader;
use crate::queue::{ERROR_BYTES_MAX, GROUP_DEAD_JOBS_MAX, JOB_BYTES_MAX};
use ringfort_base::limits::VALUE_BYTES_MAX;

const YEAR_MS: u64 = 365 * 86_400_000;
const TAKE: QueueStep = QueueStep::Take { lease_ms: 100 };

fn job(body: &[u8]) -> NewJob {
    NewJob {
        content_type: String::new(),
        body: Body::from_bytes(body),
        enqueued_ms: None,
        delay_ms: 0,
        ttl_ms: None,
        attempts_max: 5,
        backoff_ms: 10,
        idempotency_key: None,
    }
}

/// Advances the row to `now_ms` and applies the step. A new job or lease gets `now_ms` as its id.
fn apply_at(row: &mut QueueRow, now_ms: u64, step: &QueueStep) -> Reply {
    row.advance(now_ms);
    row.apply(step, Tag(now_ms))
}

fn put(row: &mut QueueRow, now_ms: u64, job: NewJob) {
    apply_at(row, now_ms, &QueueStep::Put(job));
}

fn command_on_all_jobs(row: &mut QueueRow, now_ms: u64, command: JobCommand) -> Reply {
    apply_at(row, now_ms, &QueueStep::Command(command, TargetJobs::All))
}

/// A row whose only job was put at time 1 and has a single attempt.
fn row_with_one_attempt() -> QueueRow {
    let mut row = QueueRow::default();
    put(
        &mut row,
        1,
        NewJob {
            attempts_max: 1,
            ..job(b"")
        },
    );
    row
}

fn take_and_fail_next_job(row: &mut QueueRow, now_ms: u64, error: &str, should_retry: bool) {
    let Reply::Taken(LeasedJob {
        job_id, take_id, ..
    }) = apply_at(row, now_ms, &TAKE)
    else {
        panic!("{row:?}")
    };
    let report = Report::Fail {
        error: error.to_owned(),
        delay_ms: None,
        should_retry,
    };
    assert_eq!(
        apply_at(
            row,
            now_ms,
            &QueueStep::Report {
                job_id,
                take_id,
                report
            }
        ),
        Reply::ReportApplied
    );
}

#[test]
fn row_and_receipt_serialization_is_stable() {
    let mut row = QueueRow::default();
    put(&mut row, 1, job(&[255]));
    take_and_fail_next_job(&mut row, 2, "no", false);
    let job_with_type = NewJob {
        content_type: "text/plain".to_owned(),
        idempotency_key: Some(OpId(0)),
        ..job(b"a")
    };
    put(
        &mut row,
        9000,
        NewJob {
            delay_ms: 5,
            ttl_ms: Some(90_000),
            ..job_with_type
        },
    );
    row.advance(4);
    row.displaced_count = 3;
    let golden_json = include_str!("golden_v1.json").trim_end();
    assert_eq!(
        String::from_utf8(row.encode().unwrap()).unwrap(),
        golden_json
    );
    assert_eq!(QueueRow::decode(golden_json.as_bytes()), Some(row));
    assert_eq!(
        RowHeader::decode(golden_json.as_bytes()),
        Some(RowHeader {
            ready_at_ms: Some(9),
            time_ms: 4
        })
    );

    let receipt = Receipt {
        take_id: Tag(2),
        job_id: JobId {
            tag: Tag(1),
            row_key: "door.7".to_owned(),
        },
    };
    assert_eq!(
        receipt.to_string(),
        "0000000000000001.ZG9vci43.0000000000000002"
    );
    assert_eq!(Receipt::parse(&receipt.job_id.to_string()), None);
    assert_eq!(JobId::parse(&receipt.to_string()), None);
    assert_eq!(Receipt::parse(&receipt.to_string()), Some(receipt));
}

#[test]
fn the_back_off_doubles_up_to_an_hour() {
    let mut row = QueueRow::default();
    put(
        &mut row,
        0,
        NewJob {
            attempts_max: 100,
            backoff_ms: 1000,
            ..job(b"")
        },
    );
    for failure_index in 0..99 {
        let now_ms = row.ready_at_ms.unwrap();
        take_and_fail_next_job(&mut row, now_ms, "", true);
        assert_eq!(
            row.ready_at_ms.unwrap() - now_ms,
            if failure_index < 12 {
                1000 << failure_index
            } else {
                3_600_000
            }
        );
    }
}

#[test]
fn fullest_row_fits_the_value_size_limit_and_dead_jobs_block_no_put() {
    for (byte, body_len) in [
        (b'"', JOB_BYTES_MAX),
        (0, JOB_BYTES_MAX),
        (b'a', 1000),
        (b'a', 0),
    ] {
        let put_step = QueueStep::Put(job(&vec![byte; body_len]));
        let mut row = QueueRow::default();
        let mut archived_count = 0;
        for now_ms in 0..40 {
            assert_eq!(
                apply_at(&mut row, now_ms, &put_step),
                Reply::Put(Tag(now_ms))
            );
            take_and_fail_next_job(&mut row, now_ms, &"\0".repeat(ERROR_BYTES_MAX), false);
            let fingerprints_to_evict: Vec<_> =
                row.jobs_to_archive().iter().map(Job::fingerprint).collect();
            assert_eq!(row.due_at_ms.is_some(), !fingerprints_to_evict.is_empty());
            archived_count += fingerprints_to_evict.len();
            apply_at(&mut row, now_ms, &QueueStep::Evict(fingerprints_to_evict));
        }
        assert!((1..=GROUP_DEAD_JOBS_MAX).contains(&row.dead_jobs.len()));
        assert_eq!(row.dead_jobs.len() + archived_count, 40);
        assert!(
            (40..=40 + GROUP_JOBS_MAX as u64)
                .any(|now_ms| apply_at(&mut row, now_ms, &put_step) == Reply::Full)
        );
        assert!(row.encode().unwrap().len() < VALUE_BYTES_MAX * 3 / 4);
        let dead_job_count = row.dead_jobs.len();
        assert_eq!(
            command_on_all_jobs(&mut row, 999, JobCommand::Retry),
            Reply::CommandApplied {
                changed_count: 0,
                still_dead_count: dead_job_count
            }
        );
    }
}

#[test]
fn clock_that_was_ahead_neither_blocks_a_job_nor_extends_a_ttl() {
    let mut row = QueueRow::default();
    put(&mut row, 0, job(b"leased"));
    apply_at(&mut row, YEAR_MS, &TAKE);
    put(
        &mut row,
        YEAR_MS + 1,
        NewJob {
            ttl_ms: Some(60_000),
            ..job(b"of unknown age")
        },
    );
    assert_eq!(
        RowHeader::decode(&row.encode().unwrap())
            .unwrap()
            .ready_in_ms(50),
        Some(0)
    );
    assert_eq!(apply_at(&mut row, 50, &TAKE), Reply::NoChange);
    assert_eq!((row.ready_at_ms, row.dead_jobs.len()), (Some(150), 1));
}

#[test]
fn a_clock_that_was_behind_shortens_no_delay() {
    let mut row = QueueRow::default();
    put(
        &mut row,
        YEAR_MS,
        NewJob {
            delay_ms: 86_400_000,
            ..job(b"tomorrow")
        },
    );
    assert!(row.advance(0));
    assert!(row.advance(YEAR_MS + 60_000));
    assert_eq!(row.ready_at_ms, Some(YEAR_MS + 86_400_000));
}

#[test]
fn full_group_accepts_an_expired_job_and_a_retry_restarts_its_ttl() {
    let mut row = QueueRow::default();
    assert!(
        (0..999).any(|now_ms| apply_at(&mut row, now_ms, &QueueStep::Put(job(b""))) == Reply::Full)
    );
    put(
        &mut row,
        5000,
        NewJob {
            enqueued_ms: Some(0),
            ttl_ms: Some(3000),
            ..job(b"late")
        },
    );
    command_on_all_jobs(&mut row, 6000, JobCommand::Cancel);
    command_on_all_jobs(&mut row, 6000, JobCommand::Retry);
    assert_eq!(row.due_at_ms, Some(9000));
}

#[test]
fn release_refunds_the_attempt_only_once() {
    let mut row = row_with_one_attempt();
    apply_at(&mut row, 2, &TAKE);
    let release = QueueStep::Report {
        job_id: Tag(1),
        take_id: Tag(2),
        report: Report::Release,
    };
    assert_eq!(
        [3, 4].map(|now_ms| apply_at(&mut row, now_ms, &release)),
        [Reply::ReportApplied, Reply::NoChange]
    );
    std::assert_matches!(
        apply_at(&mut row, 2000, &TAKE),
        Reply::Taken(LeasedJob {
            attempt_number: 1,
            ..
        })
    );
}

#[test]
fn expired_take_can_be_undone_until_the_job_is_marked_dead() {
    let mut row = row_with_one_attempt();
    let undo = TAKE.release_step(&apply_at(&mut row, 2, &TAKE)).unwrap();

    let mut advanced_row = row.clone();
    advanced_row.advance(9000);
    assert!(!advanced_row.undo_take(&undo));

    assert!(row.undo_take(&undo));
    assert!(!row.undo_take(&undo));
    std::assert_matches!(
        apply_at(&mut row, 9000, &TAKE),
        Reply::Taken(LeasedJob {
            attempt_number: 1,
            ..
        })
    );
}

#[test]
fn row_fits_the_value_size_limit_and_loses_no_job_while_archiving_fails() {
    for body_len in [8 << 10, JOB_BYTES_MAX] {
        let put_step = QueueStep::Put(NewJob {
            ttl_ms: Some(YEAR_MS),
            ..job(&vec![b'a'; body_len])
        });
        let mut row = QueueRow::default();
        let mut put_count = 0;
        while row.apply(&put_step, Tag(put_count)) != Reply::Full || !row.jobs.is_empty() {
            if row
                .jobs
                .last()
                .is_some_and(|last| last.id == Tag(put_count))
            {
                put_count += 1;
            } else {
                take_and_fail_next_job(&mut row, 1, &"\0".repeat(ERROR_BYTES_MAX), false);
            }
        }
        assert_eq!(row.dead_jobs.len() as u64, put_count);
        assert!(row.encode().unwrap().len() < VALUE_BYTES_MAX);
    }
}

#[test]
fn delayed_eviction_does_not_remove_a_job_that_was_retried_and_died_again() {
    let mut row = QueueRow::default();
    put(&mut row, 1, job(b""));
    take_and_fail_next_job(&mut row, 2, "", false);
    let archived_job = archive::archive_row(row.dead_jobs[0].clone())
        .dead_jobs
        .remove(0);
    assert_eq!(
        archive::job_key(&JobId {
            tag: archived_job.id,
            row_key: "a/b".into()
        }),
        "~dead/a/b/0000000000000001"
    );

    for now_ms in [3, 4] {
        apply_at(
            &mut row,
            now_ms,
            &QueueStep::RetryArchived(archived_job.to_json()),
        );
        assert_eq!((row.jobs.len(), row.dead_jobs.len()), (1, 0));
    }
    take_and_fail_next_job(&mut row, 5, "", false);
    assert_eq!(
        apply_at(
            &mut row,
            6,
            &QueueStep::Evict(vec![archived_job.fingerprint()])
        ),
        Reply::CommandApplied {
            changed_count: 0,
            still_dead_count: 0
        }
    );
}

#[test]
fn each_reserve_level_raises_the_job_limit_of_a_group() {
    let mut row = QueueRow::default();
    let job_counts = [Reserve::None, Reserve::Single, Reserve::Double].map(|reserve| {
        while apply_at(&mut row, 1, &QueueStep::PutByJob(job(b""), Tag(2), reserve)) != Reply::Full
        {
        }
        row.jobs.len()
    });
    assert_eq!(job_counts, [256, 288, 320]);
}

#[test]
fn uncharged_take_uses_an_attempt_only_when_a_failure_is_reported() {
    let mut row = row_with_one_attempt();
    for now_ms in [1000, 2000] {
        std::assert_matches!(
            apply_at(
                &mut row,
                now_ms,
                &QueueStep::UnchargedTake { lease_ms: 100 }
            ),
            Reply::Taken(LeasedJob {
                attempt_number: 1,
                ..
            })
        );
    }

    let failure_report = QueueStep::Report {
        job_id: Tag(1),
        take_id: Tag(2000),
        report: Report::FailAndCountAttempt {
            error: String::new(),
        },
    };
    assert_eq!(
        [2001, 2002].map(|now_ms| apply_at(&mut row, now_ms, &failure_report)),
        [Reply::ReportApplied, Reply::NoChange]
    );
    assert_eq!(row.dead_jobs[0].attempts_used, 1);
}

#[test]
fn clock_disagreement_neither_expires_a_job_nor_ends_its_lease() {
    let mut initial_row = QueueRow::default();
    put(
        &mut initial_row,
        YEAR_MS,
        NewJob {
            ttl_ms: Some(60_000),
            attempts_max: 1,
            ..job(b"")
        },
    );

    // The clocks disagree by a year. In the first case the wrong clock is behind, so neither clock
    // shows the job as expired, and the job may start. In the second case the wrong clock is ahead
    // and shows the job as expired, so the job must not start.
    for (now_ms, should_start) in [(0, true), (YEAR_MS, false)] {
        let mut row = initial_row.clone();
        row.advance_to_cluster_time(ClusterTime {
            now_ms,
            uncertainty_ms: YEAR_MS,
        });
        assert_eq!(
            matches!(row.apply(&TAKE, Tag(1)), Reply::Taken(_)),
            should_start
        );
        row.advance_to_cluster_time(ClusterTime::agreed(YEAR_MS + 50));
        assert_eq!((row.jobs.len(), row.dead_jobs.len()), (1, 0));
    }
}

#[test]
fn a_slow_clock_does_not_shorten_the_retention_of_a_dead_job() {
    let mut row = QueueRow::default();
    put(&mut row, YEAR_MS, job(b""));
    row.advance_to_cluster_time(ClusterTime {
        now_ms: 0,
        uncertainty_ms: YEAR_MS,
    });
    row.apply(&TAKE, Tag(1));

    let report = Report::Fail {
        error: String::new(),
        delay_ms: None,
        should_retry: false,
    };
    row.apply(
        &QueueStep::Report {
            job_id: Tag(YEAR_MS),
            take_id: Tag(1),
            report,
        },
        Tag(2),
    );
    assert_eq!(row.last_death_ms, Some(YEAR_MS));
}

#[test]
fn job_progress_is_bounded_and_survives_the_retry_of_a_dead_job() {
    let mut progress = JobProgress::default();
    progress.add(Tag(7), "42");
    progress.add(Tag(8), &"x".repeat(32 << 10));

    let mut row = row_with_one_attempt();
    apply_at(&mut row, 2, &TAKE);
    apply_at(
        &mut row,
        3,
        &QueueStep::Report {
            job_id: Tag(1),
            take_id: Tag(2),
            report: Report::SaveProgress(progress.clone()),
        },
    );
    let row_json = String::from_utf8(row.encode().unwrap()).unwrap();
    assert!(
        row_json.contains(r#""progress":{"0000000000000007":"42"}"#),
        "{row_json}"
    );

    let mut row = QueueRow::decode(row_json.as_bytes()).unwrap();
    assert_eq!(
        command_on_all_jobs(&mut row, YEAR_MS, JobCommand::Retry),
        Reply::CommandApplied {
            changed_count: 1,
            still_dead_count: 0
        }
    );
    std::assert_matches!(apply_at(&mut row, YEAR_MS, &TAKE), Reply::TakenWithExtras { progress: saved_progress, .. } if saved_progress == progress);
}

#[test]
fn group_moves_to_the_back_of_the_queue_after_each_job() {
    let mut row = QueueRow::default();
    for now_ms in [1, 2] {
        put(&mut row, now_ms, job(b""));
    }
    let Reply::Taken(LeasedJob {
        job_id, take_id, ..
    }) = apply_at(&mut row, 50, &TAKE)
    else {
        panic!("{row:?}")
    };
    apply_at(
        &mut row,
        60,
        &QueueStep::Report {
            job_id,
            take_id,
            report: Report::Done,
        },
    );

    assert_eq!(row.ready_at_ms, Some(60));
    std::assert_matches!(apply_at(&mut row, 60, &TAKE), Reply::Taken(_));
}

#[test]
fn a_job_keeps_its_device_in_the_stored_row() {
    let mut row = QueueRow::default();
    apply_at(&mut row, 1, &QueueStep::PutByDevice(job(b""), Tag(0xab)));
    let row_json = String::from_utf8(row.encode().unwrap()).unwrap();
    assert!(
        row_json.contains(r#""device":"00000000000000ab""#),
        "{row_json}"
    );

    let reply = apply_at(
        &mut QueueRow::decode(row_json.as_bytes()).unwrap(),
        2,
        &QueueStep::UnchargedTake { lease_ms: 1000 },
    );
    std::assert_matches!(
        reply,
        Reply::TakenWithExtras {
            device: Some(Tag(0xab)),
            ..
        },
        "{reply:?}"
    );
}
