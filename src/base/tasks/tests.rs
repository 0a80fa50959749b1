//! Each test uses its own task name, because the table of task statistics is global.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{TaskStats, snapshot, track_short_lived};
use crate::time;

fn stats_of(name: &str) -> TaskStats {
    snapshot()
        .into_iter()
        .find(|stats| stats.name == name)
        .unwrap()
}

/// A future that is pending for `remaining_polls` polls.
fn pending_for(mut remaining_polls: u32) -> impl Future<Output = ()> {
    std::future::poll_fn(move |_context| {
        let is_ready = remaining_polls == 0;
        remaining_polls = remaining_polls.saturating_sub(1);
        if is_ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
}

#[test]
fn polls_shorter_than_a_microsecond_are_measured_too() {
    const POLLS: u32 = 100_000;
    let mut context = Context::from_waker(Waker::noop());
    let mut task = pin!(track_short_lived("test-short", pending_for(POLLS)));
    let started_at = time::mono();
    (0..POLLS).for_each(|_| assert!(task.as_mut().poll(&mut context).is_pending()));
    let elapsed = started_at.elapsed();
    let stats = stats_of("test-short");
    assert_eq!(
        (stats.poll_count, stats.running_count),
        (u64::from(POLLS), 1)
    );
    assert!(
        stats.busy_time >= Duration::from_nanos(u64::from(POLLS)),
        "{stats:?}"
    );
    assert!(stats.busy_time <= elapsed, "{stats:?} in {elapsed:?}");
    assert!(task.as_mut().poll(&mut context).is_ready());
}
