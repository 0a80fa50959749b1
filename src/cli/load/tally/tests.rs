//! Tests that the request counts of `ringfort load` add up, and that the verdicts match
//! docs/operation/load-testing.md.

use std::time::Duration;

use super::{LoadStats, LoadVerdict, RequestError};
use crate::load::plan::Operation;

fn stats_with(success_count: u64, failure_count: u64, missed_count: u64) -> LoadStats {
    let mut stats = LoadStats::new().map_err(|failure| failure.message).unwrap();
    for index in 0..success_count {
        stats.record_sent();
        stats.record_success(Operation::Read, Duration::from_micros(100 + index), 10);
    }
    for _ in 0..failure_count {
        stats.record_sent();
        stats.record_failure(Operation::Write, RequestError::Status(503));
    }
    stats.missed_count = missed_count;
    stats
}

#[test]
fn a_run_is_degraded_at_one_unsuccessful_request_per_thousand_and_failed_above_that() {
    assert_eq!(stats_with(1000, 0, 0).verdict(), LoadVerdict::Good);
    assert_eq!(stats_with(999, 1, 0).verdict(), LoadVerdict::Degraded);
    assert_eq!(stats_with(999, 0, 1).verdict(), LoadVerdict::Degraded);
    assert_eq!(stats_with(998, 1, 1).verdict(), LoadVerdict::Failed);
    assert_eq!(stats_with(0, 1, 0).verdict(), LoadVerdict::Failed);
}

#[test]
fn json_counts_and_histogram_match_the_recorded_requests() {
    let mut stats = stats_with(500, 3, 2);
    stats.record_sent();
    stats.record_success(Operation::Write, Duration::from_secs(7200), 0);
    stats.record_sent();
    let document = stats.json();
    assert_eq!(document["due"], 500 + 3 + 2 + 1 + 1);
    assert_eq!(document["unanswered"], 1);
    assert_eq!(document["writes"]["errors"]["503"], 3);
    assert_eq!(document["reads"]["bytes"], 5000);
    let histogram_bins = document["reads"]["histogram_us"].as_array().unwrap();
    assert_eq!(
        histogram_bins
            .iter()
            .map(|bin| bin[1].as_u64().unwrap())
            .sum::<u64>(),
        500
    );
    assert!(
        histogram_bins
            .iter()
            .all(|bin| (100..=600).contains(&bin[0].as_u64().unwrap()))
    );
    let p50_us = document["reads"]["latency_us"]["p50"].as_u64().unwrap();
    assert!((348..=350).contains(&p50_us), "{p50_us}");
    // A latency above the histogram's range is recorded as the maximum of one hour, not dropped.
    let max_latency_us = document["writes"]["latency_us"]["max"].as_u64().unwrap();
    assert!(max_latency_us >= 3_600_000_000, "{max_latency_us}");
}
