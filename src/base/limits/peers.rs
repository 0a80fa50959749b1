//! Limits of what goes between nodes: lanes, handoff, hints, membership, joining.

use std::time::Duration;

use crate::limits::MERGED_BYTES_MAX;

/// How long an owner may take to answer a question of the data path: longer than a slow sync, shorter than a request.
pub const ANSWER_BUDGET: Duration = Duration::from_secs(2);
/// Hints delivered to one node at a time, beside the requests of devices.
pub const HINTS_AT_ONCE: usize = 32;
/// Objects or digests in one page of a handoff: 40 bytes and a key each.
pub const HANDOFF_PAGE_OBJECTS: usize = 500;
/// Partitions that a node merges at a time: it should not be all that it does.
pub const HANDOFFS_AT_ONCE: usize = 4;
/// How long a report is given before it is said again.
pub const REPORT_AGAIN: Duration = Duration::from_secs(1);
/// How long what moves between nodes waits where the own store is busy: about what a slow sync takes.
pub const HANDOFF_BUSY_PAUSE: Duration = Duration::from_millis(20);
/// Bytes of objects a second that come for one partition: a part of what a disk and a line can do, so that devices go first.
pub const HANDOFF_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// Bytes of a frame between nodes before it is known who sends it: a request to join with a certificate's worth of text.
pub const GUEST_FRAME_BYTES_MAX: usize = 64 * 1024;
/// Bytes of a frame between admitted nodes: a largest value with its siblings' contexts around it, which is nearly all that
/// is ever said at once.
pub const PEER_FRAME_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Bytes of what is said in several frames: the largest object there can be, and words around it.
pub const PEER_MESSAGE_BYTES_MAX: usize = MERGED_BYTES_MAX + 1024 * 1024;
/// Bytes of a frame's body that are made room for at once; more only as they arrive, so that a claimed length costs nothing.
pub const FRAME_STEP_BYTES: usize = 64 * 1024;

/// Nodes that a node keeps connections to: far above any site of today, and each is eight connections.
pub const PEERS_MAX: usize = 64;
/// Bytes of one address that a peer says: the longest name there is, and a port.
pub const PEER_ADDRESS_BYTES_MAX: usize = 260;
/// Addresses of one peer: every interface of a machine and a name.
pub const PEER_ADDRESSES_MAX: usize = 16;

/// Time for each step of a call to a peer: TCP, then TLS and the first words.
pub const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection to a peer may be silent before it is taken for dead: three signs of life late.
pub const PEER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// How long a stop waits for what is already queued for a peer.
pub const PEER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node looks after its members, and whether it is late itself.
pub const MEMBERS_TICK: Duration = Duration::from_millis(250);

/// For so long what was seen is shown to all who watch.
pub const INSIDE_FRESH: Duration = Duration::from_millis(900);
