//! Each test uses its own task name, because the process has one table.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{TaskStats, once, snapshot};
use crate::time;

fn stats_of(name: &str) -> TaskStats {
    snapshot()
        .into_iter()
        .find(|stats_of| stats_of.name == name)
        .unwrap()
}

/// A future that is pending for `left` polls.
fn turns(mut left: u32) -> impl Future<Output = ()> {
    std::future::poll_fn(move |_context| {
        let is_ready = left == 0;
        left = left.saturating_sub(1);
        if is_ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
}

#[test]
fn turns_shorter_than_a_microsecond_are_measured_too() {
    const TURNS: u32 = 100_000;
    let mut context = Context::from_waker(Waker::noop());
    let mut task = pin!(once("test-short", turns(TURNS)));
    let began = time::mono();
    (0..TURNS).for_each(|_| assert!(task.as_mut().poll(&mut context).is_pending()));
    let whole = began.elapsed();
    let stats_of = stats_of("test-short");
    assert_eq!((stats_of.turns, stats_of.running), (u64::from(TURNS), 1));
    assert!(
        stats_of.busy >= Duration::from_nanos(u64::from(TURNS)),
        "{stats_of:?}"
    );
    assert!(stats_of.busy <= whole, "{stats_of:?} in {whole:?}");
    assert!(task.as_mut().poll(&mut context).is_ready());
}
