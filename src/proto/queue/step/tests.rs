//! Limits, clocks and the stored format. The simulator checks the order of steps against a model.

use super::*;
use crate::queue::id::{JobId, Receipt};
use crate::queue::row::Head;
use crate::queue::{DEAD_MAX, ERROR_BYTES_MAX, JOB_BYTES_MAX};
use ringfort_base::limits::VALUE_BYTES_MAX;

const YEAR: u64 = 365 * 86_400_000;
const TAKE: Step = Step::Take { lease_ms: 100 };

fn job(body: &[u8]) -> NewJob {
    NewJob {
        content_type: String::new(),
        body: Body::of(body),
        since_ms: None,
        delay_ms: 0,
        ttl_ms: None,
        tries: 5,
        backoff_ms: 10,
        name: None,
    }
}

/// The time is also the tag.
fn at(row: &mut Row, now_ms: u64, step: &Step) -> Reply {
    row.advance(now_ms);
    row.apply(step, Tag(now_ms))
}

fn fail_next(row: &mut Row, now_ms: u64, error: &str, retry: bool) {
    let Reply::Taken(Taken { job, take, .. }) = at(row, now_ms, &TAKE) else { panic!("{row:?}") };
    let report = Report::Fail { error: error.to_owned(), delay_ms: None, retry };
    assert_eq!(at(row, now_ms, &Step::Report { job, take, report }), Reply::Noted);
}

#[test]
fn a_row_and_a_receipt_keep_their_bytes() {
    let mut row = Row::default();
    at(&mut row, 1, &Step::Put(job(&[255])));
    fail_next(&mut row, 2, "no", false);
    let typed = NewJob { content_type: "text/plain".to_owned(), name: Some(OpId(0)), ..job(b"a") };
    at(&mut row, 9000, &Step::Put(NewJob { delay_ms: 5, ttl_ms: Some(90_000), ..typed }));
    row.advance(4);
    row.displaced = 3;
    let golden = include_str!("golden_v1.json").trim_end();
    assert_eq!(String::from_utf8(row.encode().unwrap()).unwrap(), golden);
    assert_eq!(Row::decode(golden.as_bytes()), Some(row));
    assert_eq!(Head::decode(golden.as_bytes()), Some(Head { ready: Some(9), at: 4 }));

    let receipt = Receipt { take: Tag(2), id: JobId { job: Tag(1), key: "door.7".to_owned() } };
    assert_eq!(receipt.to_string(), "0000000000000001.ZG9vci43.0000000000000002");
    assert_eq!(Receipt::parse(&receipt.id.to_string()), None);
    assert_eq!(JobId::parse(&receipt.to_string()), None);
    assert_eq!(Receipt::parse(&receipt.to_string()), Some(receipt));
}

#[test]
fn the_back_off_doubles_up_to_an_hour() {
    let mut row = Row::default();
    at(&mut row, 0, &Step::Put(NewJob { tries: 100, backoff_ms: 1000, ..job(b"") }));
    for nth in 0..99 {
        let now_ms = row.ready.unwrap();
        fail_next(&mut row, now_ms, "", true);
        assert_eq!(row.ready.unwrap() - now_ms, if nth < 12 { 1000 << nth } else { 3_600_000 });
    }
}

#[test]
fn the_fullest_row_fits_into_a_value_and_dead_jobs_block_no_put() {
    for (byte, bytes) in [(b'"', JOB_BYTES_MAX), (0, JOB_BYTES_MAX), (b'a', 1000), (b'a', 0)] {
        let put = Step::Put(job(&vec![byte; bytes]));
        let mut row = Row::default();
        for now_ms in 0..40 {
            assert_eq!(at(&mut row, now_ms, &put), Reply::Put(Tag(now_ms)));
            fail_next(&mut row, now_ms, &"\0".repeat(ERROR_BYTES_MAX), false);
        }
        assert!((1..=DEAD_MAX).contains(&row.dead.len()));
        assert_eq!(row.dead.len() + row.displaced as usize, 40);
        assert!((40..=40 + GROUP_JOBS_MAX as u64).any(|now_ms| at(&mut row, now_ms, &put) == Reply::Full));
        assert!(row.encode().unwrap().len() < VALUE_BYTES_MAX * 3 / 4);
        let left = row.dead.len();
        assert_eq!(at(&mut row, 999, &Step::Order(Order::Retry, Which::All)), Reply::Ordered { jobs: 0, left });
    }
}

#[test]
fn a_clock_that_was_ahead_parks_no_job_and_revives_none() {
    let mut row = Row::default();
    at(&mut row, 0, &Step::Put(job(b"leased")));
    at(&mut row, YEAR, &TAKE);
    at(&mut row, YEAR + 1, &Step::Put(NewJob { ttl_ms: Some(60_000), ..job(b"of unknown age") }));
    assert_eq!(Head::decode(&row.encode().unwrap()).unwrap().ready_in_ms(50), Some(0));
    assert_eq!(at(&mut row, 50, &TAKE), Reply::Nothing);
    assert_eq!((row.ready, row.dead.len()), (Some(150), 1));
}

#[test]
fn a_clock_that_was_behind_shortens_no_delay() {
    let mut row = Row::default();
    at(&mut row, YEAR, &Step::Put(NewJob { delay_ms: 86_400_000, ..job(b"tomorrow") }));
    assert!(row.advance(0));
    assert!(row.advance(YEAR + 60_000));
    assert_eq!(row.ready, Some(YEAR + 86_400_000));
}

#[test]
fn a_job_that_arrives_expired_needs_no_room_and_a_retry_gives_it_its_whole_ttl() {
    let mut row = Row::default();
    assert!((0..999).any(|now_ms| at(&mut row, now_ms, &Step::Put(job(b""))) == Reply::Full));
    at(&mut row, 5000, &Step::Put(NewJob { since_ms: Some(0), ttl_ms: Some(3000), ..job(b"late") }));
    at(&mut row, 6000, &Step::Order(Order::Cancel, Which::All));
    at(&mut row, 6000, &Step::Order(Order::Retry, Which::All));
    assert_eq!(row.due, Some(9000));
}

#[test]
fn a_release_gives_the_try_back_once() {
    let mut row = Row::default();
    at(&mut row, 1, &Step::Put(NewJob { tries: 1, ..job(b"") }));
    at(&mut row, 2, &TAKE);
    let release = Step::Report { job: Tag(1), take: Tag(2), report: Report::Release };
    assert_eq!([3, 4].map(|now_ms| at(&mut row, now_ms, &release)), [Reply::Noted, Reply::Stale]);
    assert!(matches!(at(&mut row, 2000, &TAKE), Reply::Taken(Taken { nth_try: 1, .. })));
}
