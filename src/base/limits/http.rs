//! Limits of HTTP connections, requests and answers.

use std::time::Duration;

use crate::limits::LIST_PAGE_MAX;

/// How long an HTTP/1 connection may rest between two requests, and an HTTP/2 one without any. Most devices report each
/// minute, and many proxies keep a connection for one: closed just then, it takes the next request with it.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a reader may keep an answer waiting while others need its room.
pub const ANSWER_PATIENCE: Duration = Duration::from_secs(1);

/// Bytes of answers held in memory at once, small ones not counted: four of the largest batches.
pub const ANSWER_BYTES_IN_FLIGHT_MAX: usize = 96 * 1024 * 1024;

/// Bytes of an answer handed to an HTTP/1 connection at a time: what is not yet handed on is counted and can be cut.
pub const ANSWER_PIECE_BYTES: usize = 64 * 1024;

/// Bodies and answers up to this size have room of their own, so that slow large ones cannot stop small ones.
pub const SMALL_BYTES: usize = 16 * 1024;

/// How long a refused sender may go on sending before its connection is cut: time to notice the answer.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections of one machine at once, however much memory it has.
pub const CONNECTIONS_MAX: usize = 1_000_000;

/// Connections of one address (of IPv6: one /64) at once, unless configured: few enough that no single one fills the house.
/// Past it, its own idlest makes room. Loopback has no such limit: who is there is on this machine already, and it is where
/// a proxy stands.
pub const CONNECTIONS_PER_ADDRESS: usize = 1000;

/// Connections of the node's owner at once, through the control socket, beside all others: it always works.
pub const OWNER_CONNECTIONS_MAX: usize = 64;

/// Bytes of one HTTP/2 stream's answer handed to the connection at a time: one frame.
pub const H2_PIECE_BYTES: usize = 16 * 1024;

/// Rows in one answer to another node: a full page and the dead among it; a longer one would be held for longer.
pub const ROWS_MAX: usize = 2 * LIST_PAGE_MAX;
/// How long an owner may take for an answer with rows: its index may have to follow its journal first. Whoever is dead is
/// noticed sooner, by its connection, and another owner has as long again.
pub const ROWS_BUDGET: Duration = Duration::from_secs(4);
