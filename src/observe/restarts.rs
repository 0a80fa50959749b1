//! Limits how often a task may fail before the whole process restarts. The first restart is
//! immediate, and later ones back off. Frequent failures point to a cause that restarting the task
//! cannot fix.
//!
//! Source: the restart intensity of Erlang's supervisors.

use std::collections::VecDeque;
use std::time::Duration;

use ringfort_base::time;

/// How often a task may fail within [`RESTARTS_WITHIN`] before the process restarts. The pauses
/// between these restarts add up to 1.5 s, which is enough for a transient fault to pass.
const RESTARTS_MAX: usize = 5;
const RESTARTS_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartVerdict {
    /// Restart the task after this pause.
    RestartAfter(Duration),
    /// The task failed too often, so the process must restart.
    GiveUp,
}

/// The recent failures of one task.
#[derive(Debug, Clone, Default)]
pub struct Restarts {
    failure_times_ms: VecDeque<u64>,
}

impl Restarts {
    /// Records a failure, and decides whether the task is restarted.
    pub fn record_failure(&mut self, now_ms: u64) -> RestartVerdict {
        let window_start_ms = now_ms.saturating_sub(time::millis(RESTARTS_WITHIN));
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
            return RestartVerdict::GiveUp;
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

    use super::{RESTARTS_MAX, RESTARTS_WITHIN, RestartVerdict, Restarts};
    use ringfort_base::time;

    #[test]
    fn the_first_restart_is_immediate_and_frequent_failures_give_up() {
        let mut restarts = Restarts::default();
        let verdicts: Vec<_> = (0..=RESTARTS_MAX as u64)
            .map(|now_ms| restarts.record_failure(now_ms))
            .collect();
        assert_eq!(verdicts[0], RestartVerdict::RestartAfter(Duration::ZERO));
        let pauses =
            [100, 200, 400, 800].map(|ms| RestartVerdict::RestartAfter(Duration::from_millis(ms)));
        assert_eq!(verdicts[1..5], pauses);
        assert_eq!(verdicts[RESTARTS_MAX], RestartVerdict::GiveUp);
    }

    #[test]
    fn failures_outside_the_window_do_not_count() {
        let mut restarts = Restarts::default();
        let interval_ms = time::millis(RESTARTS_WITHIN) + 1;
        for attempt in 0..20 {
            assert_eq!(
                restarts.record_failure(attempt * interval_ms),
                RestartVerdict::RestartAfter(Duration::ZERO),
                "{attempt}"
            );
        }
        // Failures at the very edge of the window count.
        let mut restarts = Restarts::default();
        for _ in 0..RESTARTS_MAX {
            restarts.record_failure(0);
        }
        assert_eq!(
            restarts.record_failure(time::millis(RESTARTS_WITHIN)),
            RestartVerdict::GiveUp
        );
    }
}
