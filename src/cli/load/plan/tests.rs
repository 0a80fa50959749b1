//! Tests that the request schedule of `ringfort load` has the documented distribution.

use std::time::Duration;

use super::{Arrival, Operation, Plan, PlanOptions};

const OPTIONS: PlanOptions = PlanOptions {
    requests_per_s: 10_000,
    duration: Duration::from_secs(20),
    read_percent: 95,
    device_count: 1_000_000,
    seed: 7,
    is_sequential: false,
};

fn all_arrivals(options: PlanOptions) -> Vec<Arrival> {
    let mut plan = Plan::new(options);
    std::iter::from_fn(|| plan.next(Duration::ZERO)).collect()
}

#[test]
fn arrivals_are_a_poisson_process_of_the_configured_rate() {
    let arrivals = all_arrivals(OPTIONS);
    // The expected count is 200,000. The range allows five standard deviations (2,236) to either
    // side.
    assert!(
        (197_764..202_236).contains(&arrivals.len()),
        "{}",
        arrivals.len()
    );
    assert!(arrivals.is_sorted_by_key(|arrival| arrival.scheduled_at));
    assert!(
        arrivals
            .iter()
            .all(|arrival| arrival.scheduled_at < OPTIONS.duration)
    );
    // In a Poisson process, the variance of the arrivals per interval equals their mean, which here
    // is 10 per millisecond.
    let mut counts_per_ms = vec![0.0_f64; 20_000];
    arrivals
        .iter()
        .for_each(|arrival| counts_per_ms[arrival.scheduled_at.as_millis() as usize] += 1.0);
    let mean = counts_per_ms.iter().sum::<f64>() / 20_000.0;
    let variance = counts_per_ms
        .iter()
        .map(|count| (count - mean).powi(2))
        .sum::<f64>()
        / 20_000.0;
    assert!(
        (0.94..1.06).contains(&(variance / mean)),
        "{}",
        variance / mean
    );
}

#[test]
fn operations_and_devices_are_drawn_as_configured() {
    let arrivals = all_arrivals(OPTIONS);
    let read_count = arrivals
        .iter()
        .filter(|arrival| arrival.operation == Operation::Read)
        .count();
    let share = read_count as f64 / arrivals.len() as f64;
    assert!((0.947..0.953).contains(&share), "{share}");
    assert!(
        arrivals
            .iter()
            .all(|arrival| arrival.device < OPTIONS.device_count)
    );
    let lowest_quarter_count = arrivals
        .iter()
        .filter(|arrival| arrival.device < OPTIONS.device_count / 4)
        .count();
    let share = lowest_quarter_count as f64 / arrivals.len() as f64;
    assert!((0.245..0.255).contains(&share), "{share}");
    for (read_percent, operation) in [(0, Operation::Write), (100, Operation::Read)] {
        assert!(
            all_arrivals(PlanOptions {
                read_percent,
                ..OPTIONS
            })
            .iter()
            .all(|arrival| arrival.operation == operation),
            "{read_percent}"
        );
    }
}

#[test]
fn the_seed_determines_the_schedule() {
    assert_eq!(all_arrivals(OPTIONS), all_arrivals(OPTIONS));
    assert_ne!(
        all_arrivals(OPTIONS),
        all_arrivals(PlanOptions { seed: 8, ..OPTIONS })
    );
}

#[test]
fn scheduled_requests_that_were_never_sent_count_as_missed() {
    let mut plan = Plan::new(OPTIONS);
    let taken_count = std::iter::from_fn(|| plan.next(Duration::ZERO))
        .take(1000)
        .count();
    let total_count = all_arrivals(OPTIONS).len();
    assert_eq!(
        taken_count as u64 + plan.end_and_count_missed(OPTIONS.duration),
        total_count as u64
    );
    assert_eq!(plan.next(Duration::ZERO), None, "the schedule has ended");
    let mut interrupted_plan = Plan::new(OPTIONS);
    let due_in_first_half = all_arrivals(OPTIONS)
        .iter()
        .filter(|arrival| arrival.scheduled_at < OPTIONS.duration / 2)
        .count();
    assert_eq!(
        interrupted_plan.end_and_count_missed(OPTIONS.duration / 2),
        due_in_first_half as u64
    );
}

#[test]
fn at_rate_zero_each_request_is_scheduled_for_the_current_time() {
    let mut plan = Plan::new(PlanOptions {
        requests_per_s: 0,
        ..OPTIONS
    });
    assert_eq!(
        plan.next(Duration::from_secs(3)).unwrap().scheduled_at,
        Duration::from_secs(3)
    );
    assert_eq!(plan.next(OPTIONS.duration), None);
    assert_eq!(plan.end_and_count_missed(OPTIONS.duration), 0);
}
