//! A time budget that throttles all background work that reads stored data. Each step of such work
//! is charged its elapsed time. When requests keep the processor or the disk busy, steps take
//! longer and cost more, so fewer of them run.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::NodeError;
use crate::worker;
use ringfort_base::time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Repairs a replica or frees disk space.
    Urgent,
    /// Checks data that should be intact. Routine work also waits while urgent work has overspent
    /// its own budget by more than `BURST / 2`.
    Routine,
}

/// Each priority may work for a fraction of the time: 1/3 for urgent work, and 1/50 for routine
/// work.
const URGENT_TIME_DIVISOR: u32 = 3;
const ROUTINE_TIME_DIVISOR: u32 = 50;
/// A priority may overspend its budget by this much, so that small jobs never wait.
const BURST: Duration = Duration::from_secs(5);
/// The maximum charge for one step. A longer step indicates a stalled disk or a suspended machine.
const CHARGE_MAX: Duration = Duration::from_secs(1);

/// For each priority, the time up to which its budget is already spent. For example, 10 ms of
/// urgent work advance `urgent` by 30 ms.
#[derive(Debug)]
struct SpentUntil {
    urgent: Instant,
    routine: Instant,
}

impl SpentUntil {
    fn charge(&mut self, priority: Priority, started_at: Instant, elapsed: Duration) {
        let (spent_until, time_divisor) = match priority {
            Priority::Urgent => (&mut self.urgent, URGENT_TIME_DIVISOR),
            Priority::Routine => (&mut self.routine, ROUTINE_TIME_DIVISOR),
        };
        *spent_until = started_at.max(*spent_until) + elapsed.min(CHARGE_MAX) * time_divisor;
    }

    fn required_wait(&self, priority: Priority, now: Instant) -> Duration {
        let spent_until = match priority {
            Priority::Urgent => self.urgent,
            Priority::Routine => self.routine.max(self.urgent + BURST / 2),
        };
        spent_until.saturating_duration_since(now + BURST)
    }
}

#[derive(Debug)]
pub struct Budget(Mutex<SpentUntil>);

impl Default for Budget {
    fn default() -> Self {
        Self(Mutex::new(SpentUntil {
            urgent: time::mono(),
            routine: time::mono(),
        }))
    }
}

impl Budget {
    /// Waits until the budget allows a step, and runs it on a blocking thread.
    pub async fn run<T: Send + 'static>(
        &self,
        priority: Priority,
        task_name: &'static str,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let delay = self.0.lock().required_wait(priority, time::mono());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.run_now(priority, task_name, step).await
    }

    /// Runs a step at once and charges it to the budget. This is for steps that a peer has
    /// requested, which cannot wait.
    pub async fn run_now<T: Send + 'static>(
        &self,
        priority: Priority,
        task_name: &'static str,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let timed_step = worker::run_blocking(task_name, move || {
            let started_at = time::mono();
            Ok((step(), started_at, started_at.elapsed()))
        });
        let (result, started_at, elapsed) = timed_step.await?;
        self.0.lock().charge(priority, started_at, elapsed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_priority_is_throttled_and_only_urgent_work_delays_the_other_priority() {
        for (priority, other_priority, expected_seconds) in [
            (Priority::Urgent, Priority::Routine, 295),
            (Priority::Routine, Priority::Urgent, 4995),
        ] {
            let started_at = time::mono();
            let mut spent_until = SpentUntil {
                urgent: started_at,
                routine: started_at,
            };
            let mut now = started_at;
            for _ in 0..1000 {
                spent_until.charge(priority, now, Duration::from_millis(100));
                now += Duration::from_millis(100);
                now += spent_until.required_wait(priority, now);
            }

            assert_eq!((now - started_at).as_secs(), expected_seconds);
            assert_eq!(
                spent_until.required_wait(other_priority, now).is_zero(),
                other_priority == Priority::Urgent
            );
        }
    }
}
