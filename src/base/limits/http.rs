//! Limits of HTTP connections, requests and answers.

use std::time::Duration;

use crate::limits::LIST_PAGE_MAX;

/// How long an HTTP/1 connection may rest between two requests, and an HTTP/2 one without any. Most devices report each
/// minute, and many proxies keep a connection for one: closed just then, it takes the next request with it.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Time between two pieces of a request's body; a slower sender holds memory for nothing.
pub const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request's body may take before its rate is judged: small ones over a bad radio come in bursts.
pub const BODY_GRACE: Duration = Duration::from_secs(20);

/// Bytes a second of a request's body after [`BODY_GRACE`]: a third of what the slowest radio in use (NB-IoT) sends.
pub const BODY_BYTES_PER_S_MIN: u64 = 1024;

/// How long a reader may take nothing of an answer that is ready for it before its connection is cut.
pub const ANSWER_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes a second that a reader must take of an answer once it has kept it waiting for [`ANSWER_STALL_TIMEOUT`] in all.
pub const ANSWER_BYTES_PER_S_MIN: u64 = 1024;

/// How long a reader may keep an answer waiting while others need its room.
pub const ANSWER_PATIENCE: Duration = Duration::from_secs(1);

/// Bytes of an answer handed to an HTTP/1 connection at a time: what is not yet handed on is counted and can be cut.
pub const ANSWER_PIECE_BYTES: usize = 64 * 1024;

/// Bytes of answers held in memory at once, small ones not counted: four of the largest batches.
pub const ANSWER_BYTES_IN_FLIGHT_MAX: usize = 96 * 1024 * 1024;

/// Answers waiting at once for room among those in flight; each is in memory already.
pub const ANSWERS_WAITING_MAX: usize = 32;

/// Bodies and answers up to this size have room of their own, so that slow large ones cannot stop small ones.
pub const SMALL_BYTES: usize = 16 * 1024;

/// Bytes the kernel may hold of one connection's unsent answer (it takes twice this): enough for 1 MiB/s over 50 ms; a
/// thousand readers that stopped hold 128 MiB and not the 4 GiB that it would let them have.
pub const SEND_BUFFER_BYTES: u32 = 64 * 1024;

/// How long a refused sender may go on sending before its connection is cut: time to notice the answer.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections served at once. Each idle one costs about 20 KiB, over TLS 32; past this the ones that rested longest make
/// room.
pub const CONNECTIONS_MAX: usize = 10_000;

/// Connections of one address (of IPv6: one /64) at once: a tenth of all, so that no single one can fill the house, and
/// enough for a site behind one address. Past it, its own idlest makes room. Loopback has no such limit: who is there
/// is on this machine already, and it is where a proxy stands.
pub const CONNECTIONS_PER_ADDRESS_MAX: usize = 1000;

/// Connections waiting to be accepted: as many as may begin while a burst is worked off.
pub const LISTEN_QUEUE: u32 = 4096;

/// Open files that are not connections: segments, tables of the index, sockets of our own.
pub const OPEN_FILES_RESERVE: usize = 512;

/// Connections of the node's owner at once, through the control socket, beside all others: it always works.
pub const OWNER_CONNECTIONS_MAX: usize = 64;
/// Streams among them, of events and of live pages. A stream holds its connection as long as somebody looks, so these leave
/// as many connections again to what the owner wants to know or do meanwhile, the long jobs among it.
pub const OWNER_STREAMS_MAX: usize = OWNER_CONNECTIONS_MAX / 2;

/// Requests at work at once. Further ones wait in line.
pub const REQUESTS_MAX: usize = 1024;
/// Requests that wait in line, one for each connection there may be. Further ones get 503 at once.
pub const REQUESTS_WAITING_MAX: usize = CONNECTIONS_MAX;
/// How long a request waits in line before it gets 503. A refusal costs about as much as a write, and many clients ask again
/// at once: without the wait a node would do little else than refuse.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(1);

/// HTTP/2 streams of one connection.
pub const H2_STREAMS_MAX: u32 = 128;

/// HTTP/2 streams that a client may open and take back before they are served, before its connection is closed: an honest
/// one that gives up has a few.
pub const H2_RESETS_MAX: usize = 16;

/// HTTP/2 streams that may be reset for an error of the client's while its connection lasts; then it is closed. Also counted is
/// what still comes of an upload that was refused before its end, so an honest connection of days has hundreds. Each costs an
/// attacker as much as a request.
pub const H2_ERRORS_MAX: usize = 1024;

/// HTTP/2 frames of the kinds PING and SETTINGS that a client may send within [`H2_CONTROL_FRAMES_EVERY`]; past it the
/// connection ends. Each costs an answer and asks for nothing. An honest client sends one every few seconds, a proxy
/// one with each request that it takes back: all streams of a connection every second are some 1,300; a flood is a
/// hundred thousand.
pub const H2_CONTROL_FRAMES_MAX: u32 = 4000;
/// See [`H2_CONTROL_FRAMES_MAX`].
pub const H2_CONTROL_FRAMES_EVERY: Duration = Duration::from_secs(10);

/// Bytes that one HTTP/2 stream, and one HTTP/2 connection, may send ahead of being read.
pub const H2_STREAM_WINDOW_BYTES: u32 = 128 * 1024;
/// See [`H2_STREAM_WINDOW_BYTES`].
pub const H2_CONNECTION_WINDOW_BYTES: u32 = 512 * 1024;
/// Bytes of one HTTP/2 stream's answer handed to the connection at a time: one frame.
pub const H2_PIECE_BYTES: usize = 16 * 1024;

/// Lists being made at once: each asks all partitions and keeps a thread meanwhile; further ones wait for their turn.
pub const LISTS_MAX: usize = 32;
/// Questions of other nodes for rows that are answered at once, apart from lists of this node's own: were they to wait for
/// the same turns, two nodes full of lists would wait for each other.
pub const ROWS_ANSWERED_MAX: usize = 32;
/// Rows in one answer to such a question: a full page and the dead among it; a longer one would be held for longer.
pub const ROWS_MAX: usize = 2 * LIST_PAGE_MAX;
/// Bytes of them: a quarter of a frame, so that they hold up little on a lane. A row that is larger goes alone.
pub const ROWS_BYTES: usize = 512 * 1024;
/// How long an owner may take for an answer with rows: its index may have to follow its journal first. Whoever is dead is
/// noticed sooner, by its connection, and another owner has as long again.
pub const ROWS_BUDGET: Duration = Duration::from_secs(4);
/// How often one step of a list begins again because the layout has moved on: each time it has come as far as the owner
/// that refused.
pub const ROWS_STALE_MAX: usize = 8;

/// Exports, imports and examinations at once: long work must not keep all threads from short work.
pub const LONG_JOBS_MAX: usize = 16;

/// Bytes of all small request bodies held in memory at once.
pub const SMALL_BODY_BYTES_IN_FLIGHT_MAX: usize = 32 * 1024 * 1024;

/// Bytes of all other request bodies held in memory at once.
pub const BODY_BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// Bytes of a JSON request document (bucket, token, user): far above any honest one.
pub const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// Nesting of a JSON request document.
pub const JSON_DEPTH_MAX: usize = 64;

/// Bytes of a batch request: sixteen largest values with their base64 and JSON around them would not fit, 5 do.
pub const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Bytes of values in the answer of one batch: a thousand largest values would be gigabytes.
pub const BATCH_ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Operations of one batch.
pub const BATCH_OPS_MAX: usize = 1000;
