//! Random numbers for uses that must not fail, such as seeds and jitter. Do not use them as
//! secrets.

use ringfort_base::rng;
use ringfort_base::time::SteadyTime;

/// A random number. Falls back to the clock if there is no entropy.
pub fn random_u64() -> u64 {
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| SteadyTime::now().as_millis())
}
