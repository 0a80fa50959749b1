//! Decides whether to cancel a running request when the client's input reaches EOF. Both HTTP/1
//! parsers use this rule: hyper, and the fast path (this crate's own parser for simple requests).
//!
//! An EOF has two possible causes:
//! - The client has half-closed the connection (closed only its sending side), as `nc -N` does. It
//!   still waits for the response (RFC 9112 §9.6).
//! - The client has timed out. Its request must be cancelled: the client may send a newer write to
//!   another node, and the delayed request could overwrite that write.
//!
//! Only the timing distinguishes the two cases: a half-close follows the request at once.

use std::time::Duration;

use ringfort_base::limits::LINGER_TIMEOUT;

/// An EOF within this time of the client's last byte is a half-close. The window is long enough for
/// TCP to resend a lost FIN, and shorter than common client timeouts.
const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(500);

/// Returns how long the request may still run, or `None` if it must be cancelled. `eof_delay` is
/// the time between the client's last byte and the EOF.
pub(super) fn grace_period(eof_delay: Duration) -> Option<Duration> {
    (eof_delay < HALF_CLOSE_WINDOW).then_some(LINGER_TIMEOUT)
}
