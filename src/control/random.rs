//! Random numbers for the Raft group. They only need to differ between nodes, and must not be used
//! as secrets.

use ringfort_base::rng;
use ringfort_base::time::Uptime;

/// Returns a random number for election timeouts and ids.
pub(crate) fn random_u64() -> u64 {
    // If the system has no entropy, fall back to the uptime, which differs enough between nodes.
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| Uptime::now().as_millis())
}
