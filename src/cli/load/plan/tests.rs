//! Tests that the schedule has the documented distribution.

use std::time::Duration;

use super::{Arrival, Operation, Plan, PlanOptions};

const OPTIONS: PlanOptions = PlanOptions {
    rate: 10_000,
    length: Duration::from_secs(20),
    read_percent: 95,
    devices: 1_000_000,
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
    // The expected count is 200,000. The range allows five standard deviations, which is 2,236.
    assert!(
        (197_764..202_236).contains(&arrivals.len()),
        "{}",
        arrivals.len()
    );
    assert!(arrivals.is_sorted_by_key(|arrival| arrival.due));
    assert!(arrivals.iter().all(|arrival| arrival.due < OPTIONS.length));
    // In a Poisson process, the variance of the arrivals per interval equals their mean, which here
    // is 10 per millisecond.
    let mut counts_per_ms = vec![0.0_f64; 20_000];
    arrivals
        .iter()
        .for_each(|arrival| counts_per_ms[arrival.due.as_millis() as usize] += 1.0);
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
    let lowest_quarter_count = arrivals
        .iter()
        .filter(|arrival| arrival.device < OPTIONS.devices / 4)
        .count();
    let share = lowest_quarter_count as f64 / arrivals.len() as f64;
    assert!((0.245..0.255).contains(&share), "{share}");
    for (mix, operation) in [(0, Operation::Write), (100, Operation::Read)] {
        assert!(
            all_arrivals(PlanOptions {
                read_percent: mix,
                ..OPTIONS
            })
            .iter()
            .all(|arrival| arrival.operation == operation),
            "{mix}"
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
fn due_requests_that_were_never_sent_count_as_missed() {
    let mut plan = Plan::new(OPTIONS);
    let taken = std::iter::from_fn(|| plan.next(Duration::ZERO))
        .take(1000)
        .count();
    let total = all_arrivals(OPTIONS).len();
    assert_eq!(
        taken as u64 + plan.end_and_count_missed(OPTIONS.length),
        total as u64
    );
    assert_eq!(plan.next(Duration::ZERO), None, "the schedule has ended");
    let mut interrupted_plan = Plan::new(OPTIONS);
    let due_in_first_half = all_arrivals(OPTIONS)
        .iter()
        .filter(|arrival| arrival.due < OPTIONS.length / 2)
        .count();
    assert_eq!(
        interrupted_plan.end_and_count_missed(OPTIONS.length / 2),
        due_in_first_half as u64
    );
}

#[test]
fn a_closed_loop_request_is_due_when_it_is_taken() {
    let mut plan = Plan::new(PlanOptions { rate: 0, ..OPTIONS });
    assert_eq!(
        plan.next(Duration::from_secs(3)).unwrap().due,
        Duration::from_secs(3)
    );
    assert_eq!(plan.next(OPTIONS.length), None);
    assert_eq!(plan.end_and_count_missed(OPTIONS.length), 0);
}
