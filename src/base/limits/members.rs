//! Limits of membership: nodes, invites and failure detection.

use std::time::Duration;

/// The maximum size of the reason for draining a node, which is one sentence.
pub const DRAIN_REASON_BYTES_MAX: usize = 200;
/// The maximum number of nodes in a cluster, not counting removed ones. Gossip and the layout are
/// designed for tens of nodes, and a list of owners has nine.
pub const NODES_MAX: usize = 64;
/// The maximum number of addresses of one node. It suffices for a machine with several networks,
/// internal and external.
pub const NODE_ADDRESSES_MAX: usize = 8;
/// The maximum size of the name of a release.
pub const RELEASE_BYTES_MAX: usize = 64;
/// The default weight of a node. It leaves room for finer weights below it.
pub const NODE_WEIGHT_DEFAULT: u32 = 100;
/// The largest weight: a million gibibytes on one machine.
pub const NODE_WEIGHT_MAX: u32 = 1_000_000;

/// The size of one packet of the membership protocol. It fits into one packet on any network. It is
/// not a setting, because between nodes that differed in it, messages would arrive in one direction
/// only.
pub const SWIM_PACKET_BYTES: usize = 1100;
/// Queued membership messages: a few for every node. Beyond this the oldest is dropped, as a
/// network would drop it.
pub const MEMBER_MESSAGES_WAITING_MAX: usize = 4 * NODES_MAX;
/// How long a node must be away before it counts as gone for good without explicit confirmation. It
/// is longer than a reboot with updates or a file system check, and than it takes to plug the
/// machine in again.
pub const GONE_AFTER: Duration = Duration::from_secs(3600);

/// Characters of a join token: enough for the most addresses of a node, each of maximum length, in
/// base64.
pub const JOIN_TOKEN_CHARS_MAX: usize = 4096;
