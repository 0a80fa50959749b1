//! Exponential backoff with jitter. The caller supplies the randomness.

use std::time::Duration;

/// Returns `initial_ms` doubled `doublings` times, up to `max_ms`. Use this instead of [`Backoff`]
/// if the caller already counts the failures.
pub fn doubled_ms(initial_ms: u64, doublings: u32, max_ms: u64) -> u64 {
    let factor = 2_u64.saturating_pow(doublings);
    initial_ms.saturating_mul(factor).min(max_ms)
}

/// Returns the delay that follows `previous_ms`, or `initial_ms` if `previous_ms` is 0. Use this
/// instead of [`Backoff`] if the caller needs no jitter, or adds its own.
pub fn next_ms(previous_ms: u64, initial_ms: u64, max_ms: u64) -> u64 {
    doubled_ms(previous_ms, 1, max_ms).max(initial_ms)
}

/// Computes the delays between the attempts of one operation that is retried forever.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    upcoming_delay: Duration,
}

impl Backoff {
    /// Starts at `initial_delay` and doubles up to `max_delay`.
    pub fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self {
            initial_delay,
            max_delay,
            upcoming_delay: initial_delay,
        }
    }

    /// Returns the next delay, and does not sleep. Jitter shortens the delay by up to half.
    pub fn next_delay(&mut self, random: u64) -> Duration {
        let delay = self.upcoming_delay;
        self.upcoming_delay = (delay * 2).min(self.max_delay);

        let half_us = u64::try_from(delay.as_micros() / 2).unwrap_or(u64::MAX);
        delay - Duration::from_micros(random % (half_us + 1))
    }

    pub fn reset(&mut self) {
        self.upcoming_delay = self.initial_delay;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::any;
    use proptest::proptest;

    use super::Backoff;

    #[test]
    fn delays_double_up_to_the_maximum_and_restart_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(300));
        let delays_ms: Vec<u128> = (0..5).map(|_| backoff.next_delay(0).as_millis()).collect();
        assert_eq!(delays_ms, [50, 100, 200, 300, 300]);
        backoff.reset();
        assert_eq!(
            backoff.next_delay(25_000),
            Duration::from_millis(25),
            "half is the least"
        );
        assert_eq!(backoff.next_delay(50_001), Duration::from_millis(100));
    }

    proptest! {
        #[test]
        fn jitter_shortens_a_delay_by_at_most_half(random in any::<u64>(), failures in 0..10) {
            let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
            for _ in 0..failures {
                backoff.next_delay(0);
            }
            let mut backoff_copy = backoff;
            let full_delay = backoff_copy.next_delay(0);
            let jittered_delay = backoff.next_delay(random);
            assert!(jittered_delay <= full_delay);
            assert!(jittered_delay >= full_delay / 2);
        }
    }
}
