//! Tests that the schedule has the documented distribution.

use std::time::Duration;

use super::{Arrival, Operation, Plan, PlanOptions};

const OPTIONS: PlanOptions = PlanOptions {
    rate: 10_000,
    length: Duration::from_secs(20),
    mix: 95,
    devices: 1_000_000,
    seed: 7,
    is_sequential: false,
};

fn all(options: PlanOptions) -> Vec<Arrival> {
    let mut plan = Plan::new(options);
    std::iter::from_fn(|| plan.next(Duration::ZERO)).collect()
}

#[test]
fn arrivals_are_a_poisson_process_of_the_configured_rate() {
    let arrivals = all(OPTIONS);
    // 200,000 expected; five standard deviations are 2,236.
    assert!(
        (197_764..202_236).contains(&arrivals.len()),
        "{}",
        arrivals.len()
    );
    assert!(arrivals.is_sorted_by_key(|arrival| arrival.due));
    assert!(arrivals.iter().all(|arrival| arrival.due < OPTIONS.length));
    // In a Poisson process the variance of counts equals their mean, here 10 a millisecond.
    let mut counts = vec![0.0_f64; 20_000];
    arrivals
        .iter()
        .for_each(|arrival| counts[arrival.due.as_millis() as usize] += 1.0);
    let mean = counts.iter().sum::<f64>() / 20_000.0;
    let variance = counts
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
    let arrivals = all(OPTIONS);
    let reads = arrivals
        .iter()
        .filter(|arrival| arrival.operation == Operation::Read)
        .count();
    let share = reads as f64 / arrivals.len() as f64;
    assert!((0.947..0.953).contains(&share), "{share}");
    assert!(
        arrivals
            .iter()
            .all(|arrival| arrival.device < OPTIONS.devices)
    );
    let low = arrivals
        .iter()
        .filter(|arrival| arrival.device < OPTIONS.devices / 4)
        .count();
    let share = low as f64 / arrivals.len() as f64;
    assert!((0.245..0.255).contains(&share), "{share}");
    for (mix, operation) in [(0, Operation::Write), (100, Operation::Read)] {
        assert!(
            all(PlanOptions { mix, ..OPTIONS })
                .iter()
                .all(|arrival| arrival.operation == operation),
            "{mix}"
        );
    }
}

#[test]
fn a_seed_is_a_schedule() {
    assert_eq!(all(OPTIONS), all(OPTIONS));
    assert_ne!(all(OPTIONS), all(PlanOptions { seed: 8, ..OPTIONS }));
}

#[test]
fn what_was_not_taken_is_counted() {
    let mut plan = Plan::new(OPTIONS);
    let taken = std::iter::from_fn(|| plan.next(Duration::ZERO))
        .take(1000)
        .count();
    let total = all(OPTIONS).len();
    assert_eq!(taken as u64 + plan.rest(OPTIONS.length), total as u64);
    assert_eq!(plan.next(Duration::ZERO), None, "the schedule has ended");
    let mut early = Plan::new(OPTIONS);
    let half = all(OPTIONS)
        .iter()
        .filter(|arrival| arrival.due < OPTIONS.length / 2)
        .count();
    assert_eq!(early.rest(OPTIONS.length / 2), half as u64);
}

#[test]
fn a_closed_loop_request_is_due_when_it_is_taken() {
    let mut plan = Plan::new(PlanOptions { rate: 0, ..OPTIONS });
    assert_eq!(
        plan.next(Duration::from_secs(3)).unwrap().due,
        Duration::from_secs(3)
    );
    assert_eq!(plan.next(OPTIONS.length), None);
    assert_eq!(plan.rest(OPTIONS.length), 0);
}
