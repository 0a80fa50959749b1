//! Limits of membership: nodes, invites and failure detection.

use std::time::Duration;

/// A sentence: why a node is drained.
pub const DRAIN_REASON_BYTES_MAX: usize = 200;
/// Nodes of a cluster that are not removed: gossip and layout are made for tens, and a list of owners has nine.
pub const NODES_MAX: usize = 64;
/// Addresses at which one node is reached: those of a machine with several networks, inside and outside.
pub const NODE_ADDRESSES_MAX: usize = 8;
/// Bytes in the name of a release.
pub const RELEASE_BYTES_MAX: usize = 64;
/// The share of a node of which nobody said another: enough for finer ones below it.
pub const NODE_WEIGHT_DEFAULT: u32 = 100;
/// The largest share: a million gibibytes of one machine.
pub const NODE_WEIGHT_MAX: u32 = 1_000_000;

/// Bytes of one packet of the membership protocol. A constant of the protocol, not a setting: nodes that differ in it would
/// hear each other in one direction only. Below what one packet of any network carries.
pub const SWIM_PACKET_BYTES: usize = 1100;
/// Messages of a membership that wait to be sent: a few to every node. Beyond it the oldest goes, as a network would drop
/// it.
pub const MEMBER_MESSAGES_WAITING_MAX: usize = 4 * NODES_MAX;
/// How long a node has to be away before it is taken for gone for good without a special word: longer than a reboot with
/// updates or a check of its file system, and than somebody needs to plug it in again.
pub const GONE_AFTER: Duration = Duration::from_secs(3600);

/// Characters of a join token: as many addresses as a node may have, each of the longest, in base64.
pub const JOIN_TOKEN_CHARS_MAX: usize = 4096;
