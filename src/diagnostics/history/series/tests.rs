//! Tests the size of the ring buffers, the accuracy of quantiles, the stored format and the disk
//! forecast.

use std::time::Duration;

use super::{Counters, DiskForecast, OperationSample, Range, Sample, SampleBuffers, kept};
use crate::history::series::{FINE_SAMPLES_MAX, MINUTE_SAMPLES_MAX};
use ringfort_base::codec;
use ringfort_runtime::telemetry::{Operation, Telemetry};

const MIB: u64 = 1024 * 1024;

fn counters_at(uptime_s: u64, telemetry: &Telemetry) -> Counters {
    Counters {
        wall_ms: 1_795_188_990_000 + uptime_s * 1000,
        monotonic_ms: uptime_s * 1000,
        operations: telemetry.counts(),
        journal_records: uptime_s * 10,
        journal_syncs: uptime_s,
        sync_histogram: [0; _],
        disk_free_bytes: Some(100_000 * MIB),
        disk_reclaimable_bytes: 0,
    }
}

#[test]
fn sample_is_the_difference_between_two_counter_snapshots() {
    let telemetry = Telemetry::default();
    telemetry.record_response(Operation::Get, 200, Duration::from_secs(7));
    let start_counters = counters_at(0, &telemetry);
    for latency_us in 1..=1000 {
        telemetry.record_response(Operation::Get, 200, Duration::from_micros(latency_us));
    }
    telemetry.record_response(Operation::Put, 503, Duration::from_millis(40));
    let sample = Sample::between(&start_counters, &counters_at(10, &telemetry));
    let [get, put, delete, ..] = sample.operations;
    assert_eq!(
        (
            get.request_count,
            get.failed_count,
            put.request_count,
            put.failed_count
        ),
        (1000, 0, 1, 1)
    );
    let is_near =
        |actual: Option<u32>, expected: u32| actual.unwrap().abs_diff(expected) <= expected / 8;
    assert!(is_near(get.p50_us, 500), "{get:?} {put:?}");
    assert!(is_near(get.p99_us, 990), "{get:?} {put:?}");
    assert!(is_near(put.p99_us, 40_000), "{get:?} {put:?}");
    assert_eq!((delete.request_count, delete.p50_us), (0, None));
    assert!((sample.per_second(u64::from(get.request_count)) - 100.0).abs() < 1e-9);
    assert_eq!((sample.journal_records, sample.journal_syncs), (100, 10));
}

#[test]
fn ring_buffers_never_reallocate() {
    let telemetry = Telemetry::default();
    let mut buffers = SampleBuffers::default();
    let capacity = |buffers: &SampleBuffers| {
        (
            buffers.fine_samples.capacity(),
            buffers.minute_samples.capacity(),
            buffers.recent_counters.capacity(),
        )
    };
    let initial_capacity = capacity(&buffers);
    for tick in 0..=30_000 {
        buffers.record_counters(counters_at(tick * 5, &telemetry));
    }
    assert_eq!(
        (buffers.fine_samples.len(), buffers.minute_samples.len()),
        (FINE_SAMPLES_MAX, MINUTE_SAMPLES_MAX)
    );
    assert_eq!(
        capacity(&buffers),
        initial_capacity,
        "no memory was asked for while it ran"
    );
    let last_minute = buffers.last_minute().unwrap();
    assert_eq!(
        (last_minute.span_ms, last_minute.journal_records),
        (60_000, 600)
    );
    assert!(
        buffers
            .minute_samples
            .iter()
            .all(|sample| sample.span_ms == 60_000)
    );
}

#[test]
fn minute_samples_are_merged_into_hours_and_both_survive_a_restart() {
    let telemetry = Telemetry::default();
    let mut before_restart = SampleBuffers::default();
    (0..=5 * 720)
        .for_each(|tick| before_restart.record_counters(counters_at(tick * 5, &telemetry)));
    assert_eq!(before_restart.hour_samples.len(), 5);
    let bytes = codec::encode_checked(1, b"history", &before_restart.to_stored());
    let mut after_restart = SampleBuffers::default();
    after_restart.restore(
        codec::decode_checked(1, b"history", &bytes).unwrap(),
        counters_at(5 * 3600 + 120, &telemetry).wall_ms,
    );
    (0..=24).for_each(|tick| {
        after_restart.record_counters(Counters {
            wall_ms: counters_at(5 * 3600 + 120 + tick * 5, &telemetry).wall_ms,
            ..counters_at(tick * 5, &telemetry)
        })
    });
    assert_eq!(
        after_restart.minute_samples.len(),
        before_restart.minute_samples.len() + 2
    );
    assert!(
        after_restart
            .minute_samples
            .iter()
            .zip(after_restart.minute_samples.iter().skip(1))
            .all(|(sample, next)| sample.monotonic_ms < next.monotonic_ms)
    );
    let week_samples = after_restart.samples(Range::Week);
    assert_eq!(
        (
            week_samples.len(),
            week_samples[1].span_ms,
            week_samples[1].journal_records
        ),
        (6, 3_600_000, 36_000)
    );
}

#[test]
fn samples_taken_with_a_wrong_clock_are_omitted_and_the_rest_remain() {
    const YEAR_MS: i64 = 365 * 86_400_000;
    let telemetry = Telemetry::default();
    for (clock_error_ms, minutes) in [
        (YEAR_MS, 15),
        (YEAR_MS, 200),
        (-5 * YEAR_MS, 15),
        (-5 * YEAR_MS, 200),
    ] {
        let mut buffers = SampleBuffers::default();
        for minute in 0..=minutes {
            let correct_counters = counters_at(minute * 60, &telemetry);
            let offset_ms = if (6..=10).contains(&minute) {
                clock_error_ms
            } else {
                0
            };
            buffers.record_counters(Counters {
                wall_ms: correct_counters.wall_ms.saturating_add_signed(offset_ms),
                ..correct_counters
            });
        }
        for range in [Range::Day, Range::Week] {
            let shown_samples = buffers
                .samples(range)
                .into_iter()
                .filter(|sample| sample.ended_at_ms > counters_at(0, &telemetry).wall_ms);
            assert_eq!(
                shown_samples.map(|sample| sample.span_ms).sum::<u64>(),
                (minutes - 5) * 60_000,
                "{clock_error_ms} {range:?}"
            );
        }
    }
}

/// All releases share this encoding of samples, so its bytes must not change.
#[test]
fn history_format_1_matches_the_golden_bytes() {
    let operation = OperationSample {
        request_count: 300,
        failed_count: 1,
        p50_us: Some(200),
        p99_us: None,
    };
    let operations = [operation; 6];
    let sample = Sample {
        ended_at_ms: 1,
        monotonic_ms: 2,
        span_ms: 3,
        operations,
        journal_records: 4,
        journal_syncs: 5,
        disk_free_bytes: Some(6),
    };
    let golden = "0101010203ac020101c80100ac020101c80100ac020101c80100ac020101c80100ac020101c80100ac020101c801000405010687ea0be0";
    assert_eq!(codec::hex(&kept::encode_samples(&[sample])), golden);
    assert_eq!(
        kept::decode_samples(&kept::encode_samples(&[sample])),
        [sample]
    );
    assert_eq!(kept::decode_samples(b"not it"), []);
}

fn forecast_of(minutes: u64, free_at_minute: impl Fn(u64) -> u64) -> DiskForecast {
    let telemetry = Telemetry::default();
    let counters_of_minute = |minute| Counters {
        disk_free_bytes: Some(free_at_minute(minute)),
        ..counters_at(minute * 60, &telemetry)
    };
    let mut buffers = SampleBuffers::default();
    (0..=minutes).for_each(|minute| buffers.record_counters(counters_of_minute(minute)));
    buffers.forecast(1000 * MIB)
}

#[test]
fn forecast_predicts_a_time_only_with_enough_history_and_shrinking_free_space() {
    assert_eq!(
        forecast_of(5, |_| 9000 * MIB),
        DiskForecast::NotEnoughHistory {
            available_s: 240,
            needed_s: 2700
        }
    );
    assert_eq!(
        forecast_of(60, |_| 9000 * MIB),
        DiskForecast::Steady { history_s: 59 * 60 }
    );
    assert_eq!(
        forecast_of(60, |minute| (9000 + minute) * MIB),
        DiskForecast::Steady { history_s: 59 * 60 }
    );
    assert_eq!(forecast_of(60, |_| 900 * MIB), DiskForecast::ReserveReached);
    // Free space is 7,400 MiB above the reserve and shrinks by 10 MiB a minute, so it lasts 740
    // minutes.
    let DiskForecast::ReachesReserve {
        remaining_s,
        bytes_per_day,
        ..
    } = forecast_of(60, |minute| (9000 - 10 * minute) * MIB)
    else {
        panic!("no forecast");
    };
    assert!(
        remaining_s.abs_diff(740 * 60) <= 1,
        "{remaining_s} {bytes_per_day}"
    );
    assert!(
        bytes_per_day.abs_diff(14_400 * MIB) < MIB,
        "{remaining_s} {bytes_per_day}"
    );
    // Old history is ignored: free space shrank fast at first, but has been constant for the last
    // seven hours.
    let steady_forecast = forecast_of(1000, |minute| (90_000 - 10 * minute.min(560)) * MIB);
    assert_eq!(
        steady_forecast,
        DiskForecast::Steady {
            history_s: 6 * 3600
        }
    );
}
