//! One budget paces all background work that reads stored data. Each step of such work is charged
//! the wall-clock time that it took, so the work slows down when requests keep the processor or the
//! disk busy.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::NodeError;
use crate::worker;
use ringfort_base::time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Repairs a replica or frees disk space.
    Urgent,
    /// Checks data that should be intact. Routine work waits while urgent work has used up much of
    /// the urgent budget.
    Routine,
}

/// Each priority may work for 1/N of the time, where N is the priority's divisor below.
const URGENT_TIME_DIVISOR: u32 = 3;
const ROUTINE_TIME_DIVISOR: u32 = 50;
/// A priority may run this far ahead of its budget, so that small jobs never wait.
const BURST: Duration = Duration::from_secs(5);
/// The most that one step is charged. A longer step indicates a stalled disk or a suspended
/// machine.
const CHARGE_MAX: Duration = Duration::from_secs(1);

/// For each priority, the time up to which its budget is already spent.
#[derive(Debug)]
struct SpentUntil {
    urgent: Instant,
    routine: Instant,
}

impl SpentUntil {
    fn charge(&mut self, priority: Priority, started: Instant, elapsed: Duration) {
        let (until, time_divisor) = match priority {
            Priority::Urgent => (&mut self.urgent, URGENT_TIME_DIVISOR),
            Priority::Routine => (&mut self.routine, ROUTINE_TIME_DIVISOR),
        };
        *until = started.max(*until) + elapsed.min(CHARGE_MAX) * time_divisor;
    }

    fn required_wait(&self, priority: Priority, now: Instant) -> Duration {
        let until = match priority {
            Priority::Urgent => self.urgent,
            Priority::Routine => self.routine.max(self.urgent + BURST / 2),
        };
        until.saturating_duration_since(now + BURST)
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
        name: &'static str,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let delay = self.0.lock().required_wait(priority, time::mono());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.run_now(priority, name, step).await
    }

    /// Runs a step at once and charges it to the budget. This is for steps that a peer has
    /// requested, which cannot wait.
    pub async fn run_now<T: Send + 'static>(
        &self,
        priority: Priority,
        name: &'static str,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let timed_step = worker::block(name, move || {
            let started = time::mono();
            Ok((step(), started, started.elapsed()))
        });
        let (result, started, elapsed) = timed_step.await?;
        self.0.lock().charge(priority, started, elapsed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_priority_keeps_to_its_time_share_and_only_urgent_work_delays_the_other() {
        for (priority, other_priority, expected_seconds) in [
            (Priority::Urgent, Priority::Routine, 295),
            (Priority::Routine, Priority::Urgent, 4995),
        ] {
            let started = time::mono();
            let mut spent = SpentUntil {
                urgent: started,
                routine: started,
            };
            let mut now = started;
            for _ in 0..1000 {
                spent.charge(priority, now, Duration::from_millis(100));
                now += Duration::from_millis(100);
                now += spent.required_wait(priority, now);
            }

            assert_eq!((now - started).as_secs(), expected_seconds);
            assert_eq!(
                spent.required_wait(other_priority, now).is_zero(),
                other_priority == Priority::Urgent
            );
        }
    }
}
