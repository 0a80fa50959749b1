//! Limits on the resources that clients can occupy, such as concurrent requests and memory for
//! request bodies. The module `admission` enforces the limits for the whole node, and the module
//! `share` divides them among the callers.

/// The maximum number of requests that run at once. Further requests are queued.
pub const REQUESTS_MAX: usize = 1024;
/// The size of the request queue. Further requests get a 503 at once, because they would time out
/// in a longer queue.
pub(crate) const QUEUED_REQUESTS_MAX: usize = 10_000;
/// The total memory for small request bodies, which have at most `SMALL_BODY_BYTES_MAX` each.
pub(crate) const SMALL_BODY_BYTES_IN_FLIGHT_MAX: usize = 32 * 1024 * 1024;
/// The total memory for all larger request bodies.
pub(crate) const LARGE_BODY_BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// The maximum number of concurrent file uploads. Each uses about 256 KiB of memory.
pub(crate) const UPLOADS_MAX: usize = 256;

/// The maximum number of long polls and streams. The limit leaves a twentieth of the connections
/// for other requests.
pub(crate) fn long_poll_limit(connections_max: usize) -> usize {
    connections_max - connections_max.div_ceil(20)
}

/// The maximum number of concurrent file downloads. A download takes about as much memory as eight
/// idle connections, so the limit is an eighth of `connections_max`. The limit never falls below
/// the lesser of 1024 and half of `connections_max`.
pub(crate) fn downloads_max(connections_max: usize) -> usize {
    (connections_max / 8).max((connections_max / 2).clamp(1, 1024))
}
