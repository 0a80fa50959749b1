//! Decides what the end of a client's input means while its request runs. Both of the server's
//! HTTP/1 parsers (hyper and the fast path) use this rule.
//!
//! A client may close its sending side and still wait for the response (RFC 9112 §9.6), as `nc -N`
//! does. A client that timed out looks the same, but its request must be cancelled: a delayed write
//! could overwrite what the client writes next through another node. Only the timing tells the two
//! cases apart: a half-close follows the request at once.

use std::time::Duration;

use ringfort_base::limits::LINGER_TIMEOUT;

/// An end of input within this time is a half-close. It is long enough for TCP to resend a lost
/// FIN, and shorter than the usual timeouts of clients.
const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(500);

/// Returns how long the request may still run, given the `silence` between the client's last byte
/// and the end of its input. Returns `None` if the client has given up.
pub(super) fn grace_period(silence: Duration) -> Option<Duration> {
    (silence < HALF_CLOSE_WINDOW).then_some(LINGER_TIMEOUT)
}
