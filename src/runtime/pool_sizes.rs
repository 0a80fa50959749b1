//! Limits on the resources that clients can occupy, such as request slots and body memory. The
//! module `admission` enforces them for the whole node, and the module `share` gives each caller a
//! part of them.

/// The maximum number of requests that run at once. Further requests are queued.
pub const REQUESTS_MAX: usize = 1024;
/// The size of the request queue. Further requests get 503 at once, because they would time out.
pub(crate) const REQUESTS_WAITING_MAX: usize = 10_000;
/// The most bytes that all small request bodies together may hold in memory.
pub(crate) const SMALL_BODY_BYTES_IN_FLIGHT_MAX: usize = 32 * 1024 * 1024;
/// The most bytes that all larger request bodies together may hold in memory.
pub(crate) const BODY_BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// The maximum number of concurrent file uploads. Each holds about 256 KiB.
pub(crate) const UPLOADS_MAX: usize = 256;

/// The maximum number of long polls and streams. They leave a twentieth of the connections to other
/// requests.
pub(crate) fn waits_max(connections: usize) -> usize {
    connections - connections.div_ceil(20)
}

/// The maximum number of concurrent file downloads. Each takes about as much memory as eight idle
/// connections.
pub(crate) fn downloads_max(connections: usize) -> usize {
    (connections / 8).max((connections / 2).clamp(1, 1024))
}
