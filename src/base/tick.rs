//! Timers for periodic checks. Each timer fires at multiples of its period, counted from a common
//! origin, so that an idle process wakes only once for all timers that are due. A wake-up costs
//! more than most checks do.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// Sleeps until the next tick, which is at most `period` away.
pub fn next(period: Duration) -> Sleep {
    tokio::time::sleep_until(next_tick_instant(period))
}

/// Like [`next`], but blocks the calling thread. It may return early.
pub fn park(period: Duration) {
    std::thread::park_timeout(next_tick_instant(period).saturating_duration_since(Instant::now()));
}

fn next_tick_instant(period: Duration) -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();

    let now = Instant::now();
    let origin = *ORIGIN.get_or_init(|| now);
    now + time_to_next_tick(period, now.saturating_duration_since(origin))
}

fn time_to_next_tick(period: Duration, elapsed: Duration) -> Duration {
    period - Duration::from_nanos_u128(elapsed.as_nanos() % period.as_nanos())
}

/// A periodic timer that fires at the same times as [`next`]. Use it in a `select!` loop: it does
/// not lose a tick if its wait is cancelled. The first tick is immediate, and missed ticks are
/// merged into one.
pub struct Ticks {
    period: Duration,
    next_tick_at: Instant,
}

impl Ticks {
    pub fn every(period: Duration) -> Self {
        Self {
            period,
            next_tick_at: Instant::now(),
        }
    }

    /// Waits for the next tick, and returns how late it is.
    pub async fn tick(&mut self) -> Duration {
        tokio::time::sleep_until(self.next_tick_at).await;
        std::mem::replace(&mut self.next_tick_at, next_tick_instant(self.period)).elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, time_to_next_tick};

    #[test]
    fn timers_started_at_different_times_fire_together() {
        let ms = Duration::from_millis;
        for (period, elapsed) in [(250, 2750), (250, 2999), (500, 2600), (1000, 2000)] {
            assert_eq!(
                ms(elapsed) + time_to_next_tick(ms(period), ms(elapsed)),
                ms(3000)
            );
        }
    }
}
