//! Tests that the request counts of `ringfort load` add up, and that the verdicts match
//! docs/operation/load-testing.md.

use std::time::Duration;

use super::{LoadVerdict, RequestError, Tally};
use crate::load::plan::Operation;

fn tally(answered: u64, failed: u64, missed: u64) -> Tally {
    let mut tally = Tally::new().map_err(|failure| failure.message).unwrap();
    for index in 0..answered {
        tally.record_sent();
        tally.record_success(Operation::Read, Duration::from_micros(100 + index), 10);
    }
    for _ in 0..failed {
        tally.record_sent();
        tally.record_failure(Operation::Write, RequestError::Status(503));
    }
    tally.missed = missed;
    tally
}

#[test]
fn one_unsuccessful_request_per_thousand_degrades_the_run_and_more_fail_it() {
    assert_eq!(tally(1000, 0, 0).verdict(), LoadVerdict::Good);
    assert_eq!(tally(999, 1, 0).verdict(), LoadVerdict::Degraded);
    assert_eq!(tally(999, 0, 1).verdict(), LoadVerdict::Degraded);
    assert_eq!(tally(998, 1, 1).verdict(), LoadVerdict::Failed);
    assert_eq!(tally(0, 1, 0).verdict(), LoadVerdict::Failed);
}

#[test]
fn json_counts_and_histogram_match_the_recorded_requests() {
    let mut tally = tally(500, 3, 2);
    tally.record_sent();
    tally.record_success(Operation::Write, Duration::from_secs(7200), 0);
    tally.record_sent();
    let document = tally.json();
    assert_eq!(document["due"], 500 + 3 + 2 + 1 + 1);
    assert_eq!(document["unanswered"], 1);
    assert_eq!(document["writes"]["errors"]["503"], 3);
    assert_eq!(document["reads"]["bytes"], 5000);
    let counts = document["reads"]["histogram_us"].as_array().unwrap();
    assert_eq!(
        counts
            .iter()
            .map(|pair| pair[1].as_u64().unwrap())
            .sum::<u64>(),
        500
    );
    assert!(
        counts
            .iter()
            .all(|pair| (100..=600).contains(&pair[0].as_u64().unwrap()))
    );
    let p50 = document["reads"]["latency_us"]["p50"].as_u64().unwrap();
    assert!((348..=350).contains(&p50), "{p50}");
    // A latency above the histogram's range is recorded as the maximum of one hour, not dropped.
    let max = document["writes"]["latency_us"]["max"].as_u64().unwrap();
    assert!(max >= 3_600_000_000, "{max}");
}
