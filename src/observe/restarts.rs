//! Limits how often a background task may fail before the whole process restarts. The task's first
//! restart is immediate, and later restarts use exponential backoff. Frequent failures suggest a
//! fault that restarting the task cannot fix.
//!
//! This follows the "restart intensity" limit of Erlang's supervisors.

use std::collections::VecDeque;
use std::time::Duration;

use ringfort_base::time;

/// The most restarts of one task within [`FAILURE_WINDOW`]. One more failure restarts the process.
/// The delays before the task's restarts add up to 1.5 s, enough for a transient fault to pass.
const RESTARTS_MAX: usize = 5;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartVerdict {
    /// Restart the task after this delay.
    RestartAfter(Duration),
    /// The task failed too often, so the process must restart.
    RestartProcess,
}

/// The recent failures of one task.
#[derive(Debug, Clone, Default)]
pub struct RestartLimiter {
    failure_times_ms: VecDeque<u64>,
}

impl RestartLimiter {
    /// Records a failure, and decides whether the task is restarted.
    pub fn record_failure(&mut self, now_ms: u64) -> RestartVerdict {
        let window_start_ms = now_ms.saturating_sub(time::millis(FAILURE_WINDOW));
        while self
            .failure_times_ms
            .front()
            .is_some_and(|time_ms| *time_ms < window_start_ms)
        {
            self.failure_times_ms.pop_front();
        }
        self.failure_times_ms.push_back(now_ms);

        let failure_count = self.failure_times_ms.len();
        if failure_count > RESTARTS_MAX {
            return RestartVerdict::RestartProcess;
        }

        // The first restart has no delay. Later restarts wait 100, 200, 400 and 800 ms.
        let doublings = u32::try_from(failure_count)
            .unwrap_or(u32::MAX)
            .checked_sub(2);
        RestartVerdict::RestartAfter(doublings.map_or(Duration::ZERO, |doublings| {
            Duration::from_millis(ringfort_base::backoff::doubled_ms(100, doublings, 1600))
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{FAILURE_WINDOW, RESTARTS_MAX, RestartLimiter, RestartVerdict};
    use ringfort_base::time;

    #[test]
    fn the_first_restart_is_immediate_and_frequent_failures_restart_the_process() {
        let mut limiter = RestartLimiter::default();
        let verdicts: Vec<_> = (0..=RESTARTS_MAX as u64)
            .map(|now_ms| limiter.record_failure(now_ms))
            .collect();
        assert_eq!(verdicts[0], RestartVerdict::RestartAfter(Duration::ZERO));
        let delayed_restarts =
            [100, 200, 400, 800].map(|ms| RestartVerdict::RestartAfter(Duration::from_millis(ms)));
        assert_eq!(verdicts[1..5], delayed_restarts);
        assert_eq!(verdicts[RESTARTS_MAX], RestartVerdict::RestartProcess);
    }

    #[test]
    fn failures_outside_the_window_do_not_count() {
        let mut limiter = RestartLimiter::default();
        let interval_ms = time::millis(FAILURE_WINDOW) + 1;
        for attempt in 0..20 {
            assert_eq!(
                limiter.record_failure(attempt * interval_ms),
                RestartVerdict::RestartAfter(Duration::ZERO),
                "{attempt}"
            );
        }
        // A failure that is exactly `FAILURE_WINDOW` old still counts.
        let mut limiter = RestartLimiter::default();
        for _ in 0..RESTARTS_MAX {
            limiter.record_failure(0);
        }
        assert_eq!(
            limiter.record_failure(time::millis(FAILURE_WINDOW)),
            RestartVerdict::RestartProcess
        );
    }
}
