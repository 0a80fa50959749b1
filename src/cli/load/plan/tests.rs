//! Tests that the request schedule of `ringfort load` has the documented distribution.

use std::time::Duration;

use super::{Operation, Schedule, ScheduleOptions, ScheduledRequest};

const OPTIONS: ScheduleOptions = ScheduleOptions {
    requests_per_s: 10_000,
    duration: Duration::from_secs(20),
    read_percent: 95,
    device_count: 1_000_000,
    seed: 7,
    is_sequential: false,
};

fn all_requests(options: ScheduleOptions) -> Vec<ScheduledRequest> {
    let mut schedule = Schedule::new(options);
    std::iter::from_fn(|| schedule.next(Duration::ZERO)).collect()
}

#[test]
fn request_times_form_a_poisson_process_with_the_configured_rate() {
    let requests = all_requests(OPTIONS);
    // The expected count is 200,000. The range allows a difference of 2,236 (five standard
    // deviations) in either direction.
    assert!(
        (197_764..202_236).contains(&requests.len()),
        "{}",
        requests.len()
    );
    assert!(requests.is_sorted_by_key(|request| request.scheduled_at));
    assert!(
        requests
            .iter()
            .all(|request| request.scheduled_at < OPTIONS.duration)
    );
    // In a Poisson process, the number of requests per interval has a variance equal to its mean.
    // Here the mean is 10 requests per millisecond.
    let mut counts_per_ms = vec![0.0_f64; 20_000];
    requests
        .iter()
        .for_each(|request| counts_per_ms[request.scheduled_at.as_millis() as usize] += 1.0);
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
    let requests = all_requests(OPTIONS);
    let read_count = requests
        .iter()
        .filter(|request| request.operation == Operation::Read)
        .count();
    let read_share = read_count as f64 / requests.len() as f64;
    assert!((0.947..0.953).contains(&read_share), "{read_share}");
    assert!(
        requests
            .iter()
            .all(|request| request.device_number < OPTIONS.device_count)
    );
    let lowest_quarter_count = requests
        .iter()
        .filter(|request| request.device_number < OPTIONS.device_count / 4)
        .count();
    let lowest_quarter_share = lowest_quarter_count as f64 / requests.len() as f64;
    assert!(
        (0.245..0.255).contains(&lowest_quarter_share),
        "{lowest_quarter_share}"
    );
    for (read_percent, operation) in [(0, Operation::Write), (100, Operation::Read)] {
        assert!(
            all_requests(ScheduleOptions {
                read_percent,
                ..OPTIONS
            })
            .iter()
            .all(|request| request.operation == operation),
            "{read_percent}"
        );
    }
}

#[test]
fn the_seed_determines_the_schedule() {
    assert_eq!(all_requests(OPTIONS), all_requests(OPTIONS));
    assert_ne!(
        all_requests(OPTIONS),
        all_requests(ScheduleOptions { seed: 8, ..OPTIONS })
    );
}

#[test]
fn scheduled_requests_that_were_never_sent_count_as_missed() {
    let mut schedule = Schedule::new(OPTIONS);
    let taken_count = std::iter::from_fn(|| schedule.next(Duration::ZERO))
        .take(1000)
        .count();
    let total_count = all_requests(OPTIONS).len();
    assert_eq!(
        taken_count as u64 + schedule.end_and_count_missed(OPTIONS.duration),
        total_count as u64
    );
    assert_eq!(
        schedule.next(Duration::ZERO),
        None,
        "the schedule has ended"
    );
    let mut interrupted_schedule = Schedule::new(OPTIONS);
    let first_half_count = all_requests(OPTIONS)
        .iter()
        .filter(|request| request.scheduled_at < OPTIONS.duration / 2)
        .count();
    assert_eq!(
        interrupted_schedule.end_and_count_missed(OPTIONS.duration / 2),
        first_half_count as u64
    );
}

#[test]
fn at_rate_zero_each_request_is_scheduled_for_the_current_time() {
    let mut schedule = Schedule::new(ScheduleOptions {
        requests_per_s: 0,
        ..OPTIONS
    });
    assert_eq!(
        schedule.next(Duration::from_secs(3)).unwrap().scheduled_at,
        Duration::from_secs(3)
    );
    assert_eq!(schedule.next(OPTIONS.duration), None);
    assert_eq!(schedule.end_and_count_missed(OPTIONS.duration), 0);
}
