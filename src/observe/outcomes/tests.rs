//! Tests which trends are reported for simulated request traffic.

use super::dependencies::Dependencies;
use super::history::{HISTORY_PARTS, History, MergedHistory, SERIES_MAX};
use super::traffic::Traffic;
use super::{Measure, Series, SeriesKind, SeriesResult, causes, trends};
use ringfort_base::codec;
use ringfort_test_deps::rounds;

// Durations, counted in sampling steps of ten seconds.
const MINUTE: u64 = 6;
const HOUR: u64 = 360;
const DAY: u64 = 24 * HOUR;

fn reads(result: SeriesResult) -> Series {
    Series {
        token: "fleet:m".to_owned(),
        ..Series::new("reads", (SeriesKind::Bucket, "b"), result, Measure::Count)
    }
}

fn present_devices() -> Series {
    Series::new(
        "devices",
        (SeriesKind::Bucket, "b"),
        SeriesResult::Present,
        Measure::ClusterLevel,
    )
}

/// A deterministic pseudo-random number below `bound`.
fn random_below(seed: [u64; 3], bound: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(seed.map(u64::to_le_bytes).as_flattened()) % bound
}

/// Varies a count randomly by up to 10 %.
fn noisy(step: u64, count: u64) -> u64 {
    count * (90 + random_below([step, 0, 0], 21)) / 100
}

fn trend_texts(histories: &[History]) -> Vec<String> {
    trends::find_trends(&MergedHistory::from_histories(histories))
        .into_iter()
        .map(|trend| trend.text)
        .collect()
}

fn history(step_count: u64, samples_at: impl Fn(u64) -> Vec<(Series, u64)>) -> History {
    let mut history = History::default();
    (0..step_count).for_each(|step| history.record_step(DAY + step, samples_at(step)));
    history
}

fn simulated_trends(
    step_count: u64,
    samples_at: impl Fn(u64) -> Vec<(Series, u64)>,
) -> Vec<String> {
    trend_texts(&[history(step_count, samples_at)])
}

/// The number of requests that a shop sends in one step. The shop is open on the first `open_days`
/// days of each week, from 8:00 to 18:00 with a break at noon.
fn shop_requests(step: u64, open_days: u64) -> u64 {
    let step_of_day = (step + random_below([step / DAY, 1, 0], 10 * MINUTE)) % DAY;
    let is_open = (8 * HOUR..12 * HOUR).contains(&step_of_day)
        || (12 * HOUR + 30 * MINUTE..18 * HOUR).contains(&step_of_day);
    if is_open && step / DAY % 7 < open_days {
        noisy(step, 200)
    } else {
        0
    }
}

#[test]
fn losing_half_of_the_devices_is_reported_as_one_group() {
    let samples_at = |step| {
        if step < 7 {
            vec![(present_devices(), 12), (reads(SeriesResult::Ok), 20)]
        } else {
            vec![(present_devices(), 6), (reads(SeriesResult::Ok), 10)]
        }
    };
    let machine_history = history(21, samples_at);
    let parts: Vec<History> = (0..3 * HISTORY_PARTS)
        .map(|part_index| machine_history.part(part_index % HISTORY_PARTS))
        .collect();
    let groups = causes::group_symptoms(
        &Traffic {
            counts: MergedHistory::from_histories(&parts),
            ..Traffic::default()
        },
        &Dependencies::default(),
    );
    assert_eq!((groups.len(), groups[0].lead.age_s), (1, 140));
    let expected = [
        "Devices in bucket `b` that are present fell from 12 to 6.",
        "Successful reads in bucket `b` by fleet `m` fell from 360 to 180 a minute.",
    ];
    assert_eq!(trend_texts(&parts), expected);
    assert_eq!(
        simulated_trends(14, samples_at),
        [""; 0],
        "it has not lasted yet"
    );
}

#[test]
fn devices_that_move_to_another_machine_are_not_reported() {
    let old_machine_history = history(40, |step| {
        vec![(reads(SeriesResult::Ok), if step < 20 { 100 } else { 0 })]
    });
    let new_machine_history = history(40, |step| {
        vec![(reads(SeriesResult::Ok), if step < 20 { 10 } else { 110 })]
    });
    assert_eq!(
        trend_texts(&[old_machine_history, new_machine_history]),
        [""; 0]
    );
}

#[test]
fn a_high_failure_share_is_reported_without_a_baseline_and_a_lower_one_is_not() {
    let samples_with_failures = |failed_count| {
        move |_| {
            vec![
                (reads(SeriesResult::Ok), 25),
                (reads(SeriesResult::ConditionFailed), failed_count),
            ]
        }
    };
    let expected_text =
        "Reads in bucket `b` by fleet `m` fail their condition (412): 450 a minute, 75 % of all.";
    assert_eq!(
        simulated_trends(12, samples_with_failures(75)),
        [expected_text]
    );
    assert_eq!(simulated_trends(100, samples_with_failures(25)), [""; 0]);
}

#[test]
fn misses_that_replace_successful_reads_are_reported_until_they_end() {
    let samples_at = |step| {
        vec![(
            reads(if (HOUR..HOUR + 20 * MINUTE).contains(&step) {
                SeriesResult::NoSuchKey
            } else {
                SeriesResult::Ok
            }),
            50,
        )]
    };
    let expected = [
        "Reads in bucket `b` by fleet `m` now find no such key: 300 a minute.",
        "Successful reads in bucket `b` by fleet `m` have stopped. There were 300 a minute.",
    ];
    assert_eq!(simulated_trends(HOUR + 15, samples_at), expected);
    for minutes in [21, 23, 30, 45, 90, 200] {
        assert_eq!(
            simulated_trends(HOUR + minutes * MINUTE, samples_at),
            [""; 0],
            "after {minutes} minutes"
        );
    }
}

#[test]
fn token_rotation_and_client_caching_and_outage_recovery_are_not_reported() {
    for replacement in [
        Series {
            token: "new".to_owned(),
            ..reads(SeriesResult::Ok)
        },
        reads(SeriesResult::NotModified),
    ] {
        assert_eq!(
            simulated_trends(60, |step| vec![(
                if step < 30 {
                    reads(SeriesResult::Ok)
                } else {
                    replacement.clone()
                },
                50
            )]),
            [""; 0]
        );
    }
    let outage_samples = |step| {
        vec![(
            reads(SeriesResult::Ok),
            if (DAY..DAY + 5 * HOUR).contains(&step) {
                0
            } else {
                100
            },
        )]
    };
    assert_eq!(simulated_trends(DAY + 7 * HOUR, outage_samples), [""; 0]);
}

#[test]
fn a_growing_backlog_is_reported() {
    let waiting_jobs = Series::new(
        "jobs",
        (SeriesKind::Queue, "q"),
        SeriesResult::Waiting,
        Measure::ClusterLevel,
    );
    let texts = simulated_trends(24, |step| {
        vec![(waiting_jobs.clone(), step.saturating_sub(9) * 10)]
    });
    assert_eq!(texts, ["Jobs in queue `q` that wait rose from 0 to 140."]);
}

#[test]
fn stopped_traffic_is_still_reported_hours_and_days_later() {
    for steps_later in [2 * MINUTE, 29 * MINUTE, 2 * HOUR, 25 * HOUR, 4 * DAY] {
        let texts = simulated_trends(3 * DAY + steps_later, |step| {
            vec![(
                reads(SeriesResult::Ok),
                if step < 3 * DAY { noisy(step, 100) } else { 0 },
            )]
        });
        assert!(texts.len() == 1, "{steps_later}: {texts:?}");
        assert!(texts[0].contains("stopped"), "{steps_later}: {texts:?}");
    }
    let base_step = 8 * DAY + 11 * HOUR;
    for steps_later in [3 * MINUTE + 4 * HOUR, 6 * HOUR, DAY + 4 * HOUR, 3 * DAY] {
        let texts = simulated_trends(base_step + steps_later, |step| {
            vec![(
                reads(SeriesResult::Ok),
                if step < base_step + 4 * HOUR {
                    shop_requests(step, 5)
                } else {
                    0
                },
            )]
        });
        assert!(texts.len() == 1, "a shop, {steps_later}: {texts:?}");
        assert!(
            !texts[0].contains("rose"),
            "a shop, {steps_later}: {texts:?}"
        );
    }
    let nightly_job = |step| {
        vec![(
            reads(SeriesResult::Ok),
            if step % DAY == 2 * HOUR && step < 10 * DAY {
                5000
            } else {
                0
            },
        )]
    };
    assert!(simulated_trends(10 * DAY + 9 * HOUR, nightly_job)[0].contains("stopped"));
}

#[test]
fn periodic_patterns_are_not_reported_once_they_have_been_seen() {
    type CountAtStep = fn(u64) -> u64;
    let traffic_patterns: [(&str, u64, CountAtStep); 6] = [
        ("a daily shop", 2 * DAY, |step| shop_requests(step, 7)),
        ("a shop with weekends", 8 * DAY, |step| {
            shop_requests(step, 5)
        }),
        ("a smooth day", 0, |step| {
            noisy(step, 20 + (step % DAY).abs_diff(DAY / 2) / 10)
        }),
        ("an hourly job", 2 * HOUR, |step| {
            if step % HOUR < 10 * MINUTE {
                noisy(step, 500)
            } else {
                0
            }
        }),
        ("a nightly job", 2 * DAY, |step| {
            noisy(
                step,
                if (HOUR..HOUR + 40 * MINUTE).contains(&(step % DAY)) {
                    900
                } else {
                    30
                },
            )
        }),
        ("rare requests", 0, |step| {
            u64::from(random_below([step, 2, 0], 20) == 0)
        }),
    ];
    let check_interval_steps = rounds(7 * 53, 53);
    for (name, learning_steps, count_at_step) in traffic_patterns {
        let mut history = [History::default()];
        for step in 0..learning_steps + 8 * DAY {
            history[0].record_step(DAY + step, [(reads(SeriesResult::Ok), count_at_step(step))]);
            if step >= learning_steps && step % check_interval_steps == 0 {
                assert_eq!(
                    trend_texts(&history),
                    [""; 0],
                    "{name}, day {}, minute {}",
                    step / DAY,
                    step % DAY / MINUTE
                );
            }
        }
    }
}

#[test]
fn devices_that_switch_on_and_off_randomly_are_not_reported() {
    for seed in 0..40 {
        let mut is_on = [true; 24];
        let mut history = [History::default()];
        for step in 0..30 * MINUTE {
            for (device, is_on) in (0..).zip(&mut is_on) {
                *is_on ^= random_below([seed, step, device], if *is_on { 18 } else { 6 }) == 0;
            }
            let online_count = is_on.iter().filter(|is_on| **is_on).count() as u64;
            history[0].record_step(
                DAY + step,
                [
                    (present_devices(), online_count),
                    (reads(SeriesResult::Ok), 5 * online_count),
                ],
            );
            assert_eq!(trend_texts(&history), [""; 0], "seed {seed}, step {step}");
        }
    }
}

#[test]
fn noise_in_small_counts_is_not_reported_but_a_stop_of_bursty_traffic_is() {
    for seed in 0..rounds(30, 300) {
        let mut history = [History::default()];
        for step in 0..15 * MINUTE {
            let count = (0..40)
                .filter(|client| random_below([seed, step, *client], 10 + seed % 10 * 10) == 0)
                .count();
            history[0].record_step(DAY + step, [(reads(SeriesResult::Ok), count as u64)]);
            assert_eq!(trend_texts(&history), [""; 0], "seed {seed}, step {step}");
        }
    }
    let texts = simulated_trends(22, |step| {
        vec![(
            reads(SeriesResult::Ok),
            if step < 7 { 4 + step % 2 * 16 } else { 0 },
        )]
    });
    assert!(texts[0].contains("have stopped"));
}

#[test]
fn cluster_downtime_is_not_reported_as_a_fall() {
    let mut history = [history(HOUR, |_| vec![(reads(SeriesResult::Ok), 50)])];
    // The cluster restarts three times. At the second restart, the clock is a year ahead.
    for start_step in [DAY + 3 * HOUR, 366 * DAY, DAY + 4 * HOUR] {
        for step in start_step..start_step + 5 * MINUTE {
            history[0].record_step(step, [(reads(SeriesResult::Ok), 50)]);
            assert_eq!(trend_texts(&history), [""; 0]);
        }
    }
    assert!(MergedHistory::from_histories(&history).covered_s() > 3 * 3600);
}

#[test]
fn many_short_lived_series_do_not_evict_a_continuously_used_series() {
    let history = history(20, |step| {
        let short_lived_samples = (0..100).map(|number| {
            (
                Series {
                    token: format!("t{step}-{number}"),
                    ..reads(SeriesResult::Ok)
                },
                1,
            )
        });
        short_lived_samples
            .chain([(reads(SeriesResult::Ok), 5)])
            .collect()
    });
    assert_eq!(history.current_values().count(), SERIES_MAX + 1);
    assert_eq!(
        history
            .current_values()
            .map(|(_, total)| total)
            .sum::<u64>(),
        20 * 105
    );
    assert!(
        history
            .current_values()
            .any(|entry| entry == (&reads(SeriesResult::Ok), 100))
    );
}

#[test]
fn the_golden_history_stays_readable() {
    let history = history(2, |_| {
        vec![(reads(SeriesResult::Ok), 300), (present_devices(), 12)]
    });
    assert_eq!(
        codec::hex(&history.encode()),
        include_str!("golden_v1.hex").trim()
    );
    let decoded_history = History::decode(&history.encode()).unwrap();
    assert_eq!(
        Vec::from_iter(decoded_history.current_values()),
        [(&present_devices(), 12), (&reads(SeriesResult::Ok), 0)]
    );
}
