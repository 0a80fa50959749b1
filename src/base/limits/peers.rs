//! Limits of traffic between nodes: connections, handoff (moving a partition to a new owner), hints
//! (writes held for an unreachable replica), membership and joining.

use std::time::Duration;

use crate::limits::MERGED_RECORD_BYTES_MAX;

/// How long a replica may take to respond to a read or write. It is longer than a slow disk sync,
/// and shorter than the timeout of a client's request.
pub const REPLICA_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many hinted writes are delivered to one node concurrently. They compete with client requests
/// for that node's capacity.
pub const CONCURRENT_HINTS_MAX: usize = 128;
/// The maximum number of objects or digests in one page of a handoff.
pub const HANDOFF_PAGE_OBJECTS: usize = 500;
/// How many partition handoffs a node runs at a time. The limit leaves the node capacity for other
/// work.
pub const CONCURRENT_HANDOFFS_MAX: usize = 4;
/// The delay before a node resends a status report, such as "handoff finished", to the Raft group
/// that holds the cluster's metadata.
pub const CONTROL_REPORT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a handoff pauses while the local store is busy: about one slow sync.
pub const HANDOFF_BUSY_PAUSE: Duration = Duration::from_millis(20);
/// The rate limit for the handoff of one partition. It is a fraction of a disk's or a link's
/// throughput, so that client requests have priority.
pub const HANDOFF_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// The maximum size of a frame from an unauthenticated sender. It is enough for a join request,
/// even one that includes a certificate.
pub const UNAUTHENTICATED_FRAME_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of a frame between authenticated nodes: the largest value plus the causal
/// contexts of its siblings (concurrent versions). Nearly every message fits into one frame.
pub const PEER_FRAME_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum size of a message of several frames: the largest possible object and its envelope.
pub const PEER_MESSAGE_BYTES_MAX: usize = MERGED_RECORD_BYTES_MAX + 1024 * 1024;
/// How many bytes of a frame's body are allocated at a time. The buffer grows only as data arrives,
/// so a header that overstates the length cannot force a large allocation.
pub const FRAME_ALLOCATION_STEP_BYTES: usize = 64 * 1024;

/// The maximum number of nodes to which a node keeps connections. No current installation comes
/// close to it. Each peer costs eight connections.
pub const PEERS_MAX: usize = 64;
/// The maximum size of one address that a peer announces: the longest host name and a port.
pub const PEER_ADDRESS_BYTES_MAX: usize = 260;
/// The maximum number of addresses of one peer. It suffices for all network interfaces of a
/// machine, plus a host name.
pub const PEER_ADDRESSES_MAX: usize = 16;

/// The timeout for each step of connecting to a peer: TCP, then TLS and Ringfort's own handshake.
pub const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection to a peer may be silent before it counts as dead: three missed pings.
pub const PEER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// How long a shutdown waits for the messages that are already queued for a peer.
pub const PEER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node runs its membership checks. The node also measures how late each tick fires, as
/// an estimate of its timer lag.
pub const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the web console caches a node's report of its internal state. The cache serves pages
/// that refresh automatically.
pub const INTERNAL_STATE_CACHE_TTL: Duration = Duration::from_millis(900);
