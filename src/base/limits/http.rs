//! Limits of HTTP connections, requests and responses.

use std::time::Duration;

use crate::limits::LIST_PAGE_MAX;

/// How long a connection may be idle. It must exceed a minute: most devices send a request once a
/// minute, and many proxies reuse a connection that has been idle for that long. A request would be
/// lost if the node closed the connection just as the request was sent.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a client may stop reading its response while other responses wait for memory.
pub const RESPONSE_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum total size of the responses in memory, not counting small responses. It is enough
/// for four batch responses of maximum size.
pub const RESPONSE_BYTES_IN_FLIGHT_MAX: usize = 96 * 1024 * 1024;

/// How many bytes of a response are passed to an HTTP/1 connection at a time. The unsent rest still
/// counts against [`RESPONSE_BYTES_IN_FLIGHT_MAX`], and can be dropped if the client stalls.
pub const H1_CHUNK_BYTES: usize = 64 * 1024;

/// Request and response bodies up to this size have their own memory budget, so that slow transfers
/// of large bodies cannot block them.
pub const SMALL_BODY_BYTES_MAX: usize = 16 * 1024;

/// How long a connection stays open after a request is refused, while the client is still sending.
/// This gives the client time to read the error response.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of concurrent connections of one machine, however much memory it has.
pub const CONNECTIONS_MAX: usize = 1_000_000;

/// The default limit on concurrent connections from one IP address (one /64 for IPv6), so that no
/// single address takes all connections. Beyond the limit, that address's longest-idle connection
/// is closed. Loopback is exempt, because its clients already have access to this machine, and
/// because a local proxy connects on behalf of many clients.
pub const CONNECTIONS_PER_ADDRESS_DEFAULT: usize = 1000;

/// The maximum number of concurrent connections to the local Unix socket for administration. They
/// are counted separately, so that an operator can connect even when all other connections are in
/// use.
pub const CONTROL_SOCKET_CONNECTIONS_MAX: usize = 64;

/// How many bytes of a response are passed to an HTTP/2 connection at a time: one frame.
pub const H2_CHUNK_BYTES: usize = 16 * 1024;

/// The maximum number of rows in one response to another node. It is twice the largest page of a
/// key listing, because the response also holds tombstones. A higher limit would keep each response
/// in memory for longer.
pub const PEER_ROWS_MAX: usize = 2 * LIST_PAGE_MAX;
/// How long each replica may take to return rows. The timeout is long because the replica may first
/// have to apply recent writes to its index. A dead replica does not cause this long a wait,
/// because its connection fails sooner.
pub const PEER_ROWS_TIMEOUT: Duration = Duration::from_secs(4);
