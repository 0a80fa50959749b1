//! Limits of HTTP connections, requests and responses.

use std::time::Duration;

use crate::limits::LIST_PAGE_MAX;

/// How long an HTTP/1 connection may idle between two requests, and an HTTP/2 one without any. Most
/// devices report each minute, and many proxies keep a connection for a minute. Closing it just
/// then would lose the next request.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a reader may stall a response while other responses need its memory.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes of responses held in memory at once, small ones not counted: four of the largest batches.
pub const ANSWER_BYTES_IN_FLIGHT_MAX: usize = 96 * 1024 * 1024;

/// Bytes of a response passed to an HTTP/1 connection at a time. The rest stays accounted for and
/// can be cut off.
pub const ANSWER_PIECE_BYTES: usize = 64 * 1024;

/// Bodies and responses up to this size have their own budget, so that slow large ones cannot block
/// them.
pub const SMALL_BYTES: usize = 16 * 1024;

/// How long a refused client may keep sending before its connection is closed. This gives it time
/// to notice the response.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of concurrent connections of one machine, however much memory it has.
pub const CONNECTIONS_MAX: usize = 1_000_000;

/// Concurrent connections of one address (one /64 for IPv6) by default, so that no single address
/// takes them all. Beyond it, that address's idlest connection is closed. Loopback has no such
/// limit: its clients are on this machine already, and proxies connect from there.
pub const CONNECTIONS_PER_ADDRESS: usize = 1000;

/// The maximum number of concurrent connections of the machine owner through the control socket.
/// They are counted separately, so the socket always works.
pub const OWNER_CONNECTIONS_MAX: usize = 64;

/// Bytes of one HTTP/2 stream's response handed to the connection at a time: one frame.
pub const H2_PIECE_BYTES: usize = 16 * 1024;

/// The maximum number of rows in one response to another node: a full page and the tombstones in
/// it. A longer response would be held for longer.
pub const ROWS_MAX: usize = 2 * LIST_PAGE_MAX;
/// How long an owner may take for a response with rows, because its index may have to catch up with
/// its journal first. A dead owner is detected sooner, by its connection, and the next owner gets
/// the same time.
pub const ROWS_BUDGET: Duration = Duration::from_secs(4);
