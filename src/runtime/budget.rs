//! One budget paces all background work that reads stored data. It charges the time that each step
//! took, so the work slows down when requests keep the processor or the disk busy.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::NodeError;
use crate::worker;
use ringfort_base::time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Repairs a copy or frees space.
    Urgent,
    /// Checks data that should be intact. It waits while urgent work uses up its share.
    Routine,
}

/// Each priority may work for 1/N of the time, where N is its constant here.
const URGENT_SHARE: u32 = 3;
const ROUTINE_SHARE: u32 = 50;
/// A priority may use its share of this much time at once, so that small jobs never wait.
const BURST: Duration = Duration::from_secs(5);
/// The most that one step is charged. A longer step points to a stalled disk or a suspend.
const CHARGE_MAX: Duration = Duration::from_secs(1);

/// The times until which each priority has used its share.
#[derive(Debug)]
struct SpentUntil {
    urgent: Instant,
    routine: Instant,
}

impl SpentUntil {
    fn charge(&mut self, priority: Priority, started: Instant, elapsed: Duration) {
        let (until, share) = match priority {
            Priority::Urgent => (&mut self.urgent, URGENT_SHARE),
            Priority::Routine => (&mut self.routine, ROUTINE_SHARE),
        };
        *until = started.max(*until) + elapsed.min(CHARGE_MAX) * share;
    }

    fn wait(&self, priority: Priority, now: Instant) -> Duration {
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
        let wait = self.0.lock().wait(priority, time::mono());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.run_now(priority, name, step).await
    }

    /// Charges a step that cannot wait, because a peer has requested it.
    pub async fn run_now<T: Send + 'static>(
        &self,
        priority: Priority,
        name: &'static str,
        step: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let timed = worker::block(name, move || {
            let started = time::mono();
            Ok((step(), started, started.elapsed()))
        });
        let (result, started, elapsed) = timed.await?;
        self.0.lock().charge(priority, started, elapsed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_work_keeps_to_its_share_and_only_urgent_work_delays_the_other_kind() {
        for (priority, other, seconds) in [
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
                now += spent.wait(priority, now);
            }

            assert_eq!((now - started).as_secs(), seconds);
            assert_eq!(spent.wait(other, now).is_zero(), other == Priority::Urgent);
        }
    }
}
