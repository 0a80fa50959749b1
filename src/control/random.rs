//! Random numbers that make the nodes of the group differ. They are no secrets.

use ringfort_base::rng;
use ringfort_base::time::Uptime;

/// Returns a random number for election timeouts and ids.
pub(crate) fn random_u64() -> u64 {
    // Without entropy the clock is enough to make nodes differ.
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| Uptime::now().as_millis())
}
