//! Feeds histories with made-up sites, and reads the findings.

use super::dependencies::Dependencies;
use super::history::{History, Merged, PARTS, SERIES_MAX};
use super::traffic::Traffic;
use super::{Measure, OK, PRESENT, Series, WAITING, causes, trends};
use ringfort_base::codec;
use ringfort_test_deps::rounds;

const MINUTE: u64 = 6;
const HOUR: u64 = 360;
const DAY: u64 = 24 * HOUR;

fn reads(result: &str) -> Series {
    Series {
        token: "fleet:m".to_owned(),
        ..Series::new("reads", ("bucket", "b"), result, Measure::Count)
    }
}

fn devices() -> Series {
    Series::new("devices", ("bucket", "b"), PRESENT, Measure::ClusterLevel)
}

/// A seeded number below `bound`.
fn roll(seed: [u64; 3], bound: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(seed.map(u64::to_le_bytes).as_flattened()) % bound
}

/// Varies a count by a tenth.
fn noisy(step: u64, count: u64) -> u64 {
    count * (90 + roll([step, 0, 0], 21)) / 100
}

fn texts(histories: &[History]) -> Vec<String> {
    trends::find(&Merged::of(histories))
        .into_iter()
        .map(|trend| trend.text)
        .collect()
}

fn history(steps: u64, site: impl Fn(u64) -> Vec<(Series, u64)>) -> History {
    let mut history = History::default();
    (0..steps).for_each(|step| history.add(DAY + step, site(step)));
    history
}

fn found(steps: u64, site: impl Fn(u64) -> Vec<(Series, u64)>) -> Vec<String> {
    texts(&[history(steps, site)])
}

/// Open from 8 to 18 with a break at noon, on the first `days` of each week.
fn shop(step: u64, days: u64) -> u64 {
    let time = (step + roll([step / DAY, 1, 0], 10 * MINUTE)) % DAY;
    let is_open = (8 * HOUR..12 * HOUR).contains(&time)
        || (12 * HOUR + 30 * MINUTE..18 * HOUR).contains(&time);
    if is_open && step / DAY % 7 < days {
        noisy(step, 200)
    } else {
        0
    }
}

#[test]
fn half_of_the_devices_fall_silent() {
    let site = |step| {
        if step < 7 {
            vec![(devices(), 12), (reads(OK), 20)]
        } else {
            vec![(devices(), 6), (reads(OK), 10)]
        }
    };
    let machine = history(21, site);
    let parts: Vec<History> = (0..3 * PARTS)
        .map(|number| machine.part(number % PARTS))
        .collect();
    let groups = causes::find(
        &Traffic {
            counts: Merged::of(&parts),
            ..Traffic::default()
        },
        &Dependencies::default(),
    );
    assert_eq!((groups.len(), groups[0].lead.age_s), (1, 140));
    let expected = [
        "Devices in bucket `b` that are present fell from 12 to 6.",
        "Successful reads in bucket `b` by fleet `m` fell from 360 to 180 a minute.",
    ];
    assert_eq!(texts(&parts), expected);
    assert_eq!(found(14, site), [""; 0], "it has not lasted yet");
}

#[test]
fn devices_that_move_to_another_machine_are_no_finding() {
    let one = history(40, |step| {
        vec![(reads(OK), if step < 20 { 100 } else { 0 })]
    });
    let other = history(40, |step| {
        vec![(reads(OK), if step < 20 { 10 } else { 110 })]
    });
    assert_eq!(texts(&[one, other]), [""; 0]);
}

#[test]
fn a_flood_needs_no_past_and_a_few_failures_are_none() {
    let site = |failed| move |_| vec![(reads(OK), 25), (reads("condition_failed"), failed)];
    let flood =
        "Reads in bucket `b` by fleet `m` fail their condition (412): 450 a minute, 75 % of all.";
    assert_eq!(found(12, site(75)), [flood]);
    assert_eq!(found(100, site(25)), [""; 0]);
}

#[test]
fn a_result_that_replaces_another_is_reported_with_it_until_it_ends() {
    let site = |step| {
        vec![(
            reads(if (HOUR..HOUR + 20 * MINUTE).contains(&step) {
                "no_such_key"
            } else {
                OK
            }),
            50,
        )]
    };
    let expected = [
        "Reads in bucket `b` by fleet `m` now find no such key: 300 a minute.",
        "Successful reads in bucket `b` by fleet `m` have stopped. There were 300 a minute.",
    ];
    assert_eq!(found(HOUR + 15, site), expected);
    for minutes in [21, 23, 30, 45, 90, 200] {
        assert_eq!(
            found(HOUR + minutes * MINUTE, site),
            [""; 0],
            "after {minutes} minutes"
        );
    }
}

#[test]
fn a_new_token_a_cache_and_the_end_of_a_long_outage_are_no_findings() {
    for next in [
        Series {
            token: "new".to_owned(),
            ..reads(OK)
        },
        reads("not_modified"),
    ] {
        assert_eq!(
            found(60, |step| vec![(
                if step < 30 { reads(OK) } else { next.clone() },
                50
            )]),
            [""; 0]
        );
    }
    let outage = |step| {
        vec![(
            reads(OK),
            if (DAY..DAY + 5 * HOUR).contains(&step) {
                0
            } else {
                100
            },
        )]
    };
    assert_eq!(found(DAY + 7 * HOUR, outage), [""; 0]);
}

#[test]
fn a_growing_backlog_is_a_finding() {
    let jobs = Series::new("jobs", ("queue", "q"), WAITING, Measure::ClusterLevel);
    let reported = found(24, |step| vec![(jobs.clone(), step.saturating_sub(9) * 10)]);
    assert_eq!(
        reported,
        ["Jobs in queue `q` that wait rose from 0 to 140."]
    );
}

#[test]
fn a_stop_is_still_found_hours_and_days_later() {
    for later in [2 * MINUTE, 29 * MINUTE, 2 * HOUR, 25 * HOUR, 4 * DAY] {
        let reported = found(3 * DAY + later, |step| {
            vec![(reads(OK), if step < 3 * DAY { noisy(step, 100) } else { 0 })]
        });
        assert!(reported.len() == 1, "{later}: {reported:?}");
        assert!(reported[0].contains("stopped"), "{later}: {reported:?}");
    }
    let ends = 8 * DAY + 11 * HOUR;
    for later in [3 * MINUTE + 4 * HOUR, 6 * HOUR, DAY + 4 * HOUR, 3 * DAY] {
        let reported = found(ends + later, |step| {
            vec![(
                reads(OK),
                if step < ends + 4 * HOUR {
                    shop(step, 5)
                } else {
                    0
                },
            )]
        });
        assert!(reported.len() == 1, "a shop, {later}: {reported:?}");
        assert!(
            !reported[0].contains("rose"),
            "a shop, {later}: {reported:?}"
        );
    }
    let nightly = |step| {
        vec![(
            reads(OK),
            if step % DAY == 2 * HOUR && step < 10 * DAY {
                5000
            } else {
                0
            },
        )]
    };
    assert!(found(10 * DAY + 9 * HOUR, nightly)[0].contains("stopped"));
}

#[test]
fn rhythms_are_no_finding_once_they_have_been_seen() {
    type Site = fn(u64) -> u64;
    let sites: [(&str, u64, Site); 6] = [
        ("a daily shop", 2 * DAY, |step| shop(step, 7)),
        ("a shop with weekends", 8 * DAY, |step| shop(step, 5)),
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
            u64::from(roll([step, 2, 0], 20) == 0)
        }),
    ];
    let stride = rounds(7 * 53, 53);
    for (name, learnt, site) in sites {
        let mut history = [History::default()];
        for step in 0..learnt + 8 * DAY {
            history[0].add(DAY + step, [(reads(OK), site(step))]);
            if step >= learnt && step % stride == 0 {
                assert_eq!(
                    texts(&history),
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
fn devices_that_come_and_go_are_no_finding() {
    for seed in 0..40 {
        let mut is_on = [true; 24];
        let mut history = [History::default()];
        for step in 0..30 * MINUTE {
            for (device, is_on) in (0..).zip(&mut is_on) {
                *is_on ^= roll([seed, step, device], if *is_on { 18 } else { 6 }) == 0;
            }
            let count = is_on.iter().filter(|is_on| **is_on).count() as u64;
            history[0].add(DAY + step, [(devices(), count), (reads(OK), 5 * count)]);
            assert_eq!(texts(&history), [""; 0], "seed {seed}, step {step}");
        }
    }
}

#[test]
fn chance_in_small_counts_is_no_finding_and_the_end_of_bursts_is_one() {
    for seed in 0..rounds(30, 300) {
        let mut history = [History::default()];
        for step in 0..15 * MINUTE {
            let count = (0..40)
                .filter(|client| roll([seed, step, *client], 10 + seed % 10 * 10) == 0)
                .count();
            history[0].add(DAY + step, [(reads(OK), count as u64)]);
            assert_eq!(texts(&history), [""; 0], "seed {seed}, step {step}");
        }
    }
    let reported = found(22, |step| {
        vec![(reads(OK), if step < 7 { 4 + step % 2 * 16 } else { 0 })]
    });
    assert!(reported[0].contains("have stopped"));
}

#[test]
fn the_time_that_no_machine_ran_is_not_silence() {
    let mut history = [history(HOUR, |_| vec![(reads(OK), 50)])];
    // The clock is a year ahead for the second of these starts.
    for start in [DAY + 3 * HOUR, 366 * DAY, DAY + 4 * HOUR] {
        for step in start..start + 5 * MINUTE {
            history[0].add(step, [(reads(OK), 50)]);
            assert_eq!(texts(&history), [""; 0]);
        }
    }
    assert!(Merged::of(&history).known_s() > 3 * 3600);
}

#[test]
fn many_series_do_not_push_out_a_steady_one() {
    let history = history(20, |step| {
        let others = (0..100).map(|number| {
            (
                Series {
                    token: format!("t{step}-{number}"),
                    ..reads(OK)
                },
                1,
            )
        });
        others.chain([(reads(OK), 5)]).collect()
    });
    assert_eq!(history.latest().count(), SERIES_MAX + 1);
    assert_eq!(
        history.latest().map(|(_, total)| total).sum::<u64>(),
        20 * 105
    );
    assert!(history.latest().any(|it| it == (&reads(OK), 100)));
}

#[test]
fn the_golden_history_stays_readable() {
    let history = history(2, |_| vec![(reads(OK), 300), (devices(), 12)]);
    assert_eq!(
        codec::hex(&history.encode()),
        include_str!("golden_v1.hex").trim()
    );
    let read = History::decode(&history.encode()).unwrap();
    assert_eq!(
        Vec::from_iter(read.latest()),
        [(&devices(), 12), (&reads(OK), 0)]
    );
}
