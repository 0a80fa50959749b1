//! Limits how often a background task may fail before the whole process restarts. The task's first
//! restart is immediate, and later ones back off. Frequent failures point to a cause that
//! restarting the task cannot fix.
//!
//! This follows the "restart intensity" limit of Erlang's supervisors.

use std::collections::VecDeque;
use std::time::Duration;

use ringfort_base::time;

/// How often a task may fail within [`FAILURE_WINDOW`] before the process restarts. The pauses
/// between these restarts add up to 1.5 s, which is enough for a transient fault to pass.
const RESTARTS_MAX: usize = 5;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartVerdict {
    /// Restart the task after this pause.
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

        let failures = self.failure_times_ms.len();
        if failures > RESTARTS_MAX {
            return RestartVerdict::RestartProcess;
        }

        // The first restart has no pause, and the next ones wait 100, 200, 400 and 800 ms.
        let doublings = u32::try_from(failures).unwrap_or(u32::MAX).checked_sub(2);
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
        let mut restarts = RestartLimiter::default();
        let verdicts: Vec<_> = (0..=RESTARTS_MAX as u64)
            .map(|now_ms| restarts.record_failure(now_ms))
            .collect();
        assert_eq!(verdicts[0], RestartVerdict::RestartAfter(Duration::ZERO));
        let pauses =
            [100, 200, 400, 800].map(|ms| RestartVerdict::RestartAfter(Duration::from_millis(ms)));
        assert_eq!(verdicts[1..5], pauses);
        assert_eq!(verdicts[RESTARTS_MAX], RestartVerdict::RestartProcess);
    }

    #[test]
    fn failures_outside_the_window_do_not_count() {
        let mut restarts = RestartLimiter::default();
        let interval_ms = time::millis(FAILURE_WINDOW) + 1;
        for attempt in 0..20 {
            assert_eq!(
                restarts.record_failure(attempt * interval_ms),
                RestartVerdict::RestartAfter(Duration::ZERO),
                "{attempt}"
            );
        }
        // Failures at the very edge of the window count.
        let mut restarts = RestartLimiter::default();
        for _ in 0..RESTARTS_MAX {
            restarts.record_failure(0);
        }
        assert_eq!(
            restarts.record_failure(time::millis(FAILURE_WINDOW)),
            RestartVerdict::RestartProcess
        );
    }
}
