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

/// Each priority works for one part in so many of the time.
const URGENT_SHARE: u32 = 3;
const ROUTINE_SHARE: u32 = 50;
/// The share of so much time may be used at once, so that small jobs never wait.
const BURST: Duration = Duration::from_secs(5);
/// A longer step has met a stalled disk or a suspended machine.
const CHARGE_MAX: Duration = Duration::from_secs(1);

/// The times until which each priority has used its share.
#[derive(Debug)]
struct Spent {
    urgent: Instant,
    routine: Instant,
}

impl Spent {
    fn charge(&mut self, priority: Priority, began: Instant, took: Duration) {
        let (until, share) = match priority {
            Priority::Urgent => (&mut self.urgent, URGENT_SHARE),
            Priority::Routine => (&mut self.routine, ROUTINE_SHARE),
        };
        *until = began.max(*until) + took.min(CHARGE_MAX) * share;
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
pub struct Budget(Mutex<Spent>);

impl Default for Budget {
    fn default() -> Self {
        Self(Mutex::new(Spent {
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
            let began = time::mono();
            Ok((step(), began, began.elapsed()))
        });
        let (result, began, took) = timed.await?;
        self.0.lock().charge(priority, began, took);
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
            let began = time::mono();
            let mut spent = Spent {
                urgent: began,
                routine: began,
            };
            let mut now = began;
            for _ in 0..1000 {
                spent.charge(priority, now, Duration::from_millis(100));
                now += Duration::from_millis(100);
                now += spent.wait(priority, now);
            }

            assert_eq!((now - began).as_secs(), seconds);
            assert_eq!(spent.wait(other, now).is_zero(), other == Priority::Urgent);
        }
    }
}
