//! Infallible random numbers, for uses such as seeds and jitter. Do not use them as secrets.

use ringfort_base::rng;
use ringfort_base::time::MonotonicTime;

/// A random number. Falls back to the clock if there is no entropy.
pub fn random_u64() -> u64 {
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| MonotonicTime::now().as_millis())
}
