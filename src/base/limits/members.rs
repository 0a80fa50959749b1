//! Limits of membership: nodes, invites and failure detection.

use std::time::Duration;

/// The maximum size of the reason that an operator gives for draining a node. It fits one sentence.
pub const DRAIN_REASON_BYTES_MAX: usize = 200;
/// The maximum number of nodes in a cluster, not counting removed nodes. Gossip and the partition
/// layout are designed for tens of nodes. However large the cluster is, a partition has at most
/// nine owners (replicas).
pub const NODES_MAX: usize = 64;
/// The maximum number of addresses of one node. It suffices for a machine with several networks,
/// internal and external.
pub const NODE_ADDRESSES_MAX: usize = 8;
/// The maximum size of the name of a release.
pub const RELEASE_NAME_BYTES_MAX: usize = 64;
/// The default weight of a node. A node's share of the partitions is proportional to its weight.
/// Weights are integers, so the default is 100 and not 1, to allow lower weights for smaller nodes.
pub const NODE_WEIGHT_DEFAULT: u32 = 100;
/// The largest weight. If weights are disk sizes in GiB, it allows a million GiB on one machine.
pub const NODE_WEIGHT_MAX: u32 = 1_000_000;

/// The maximum size of a message of the SWIM membership protocol. It fits into one packet on any
/// network. It is not configurable, because a node with a lower limit would reject the messages of
/// a node with a higher one.
pub const SWIM_PACKET_BYTES_MAX: usize = 1100;
/// The maximum number of queued membership messages: a few for every node. Beyond this the oldest
/// message is dropped, as a network might drop it.
pub const QUEUED_MEMBER_MESSAGES_MAX: usize = 4 * NODES_MAX;
/// A node that has been unreachable for this long may be treated as permanently lost, without an
/// operator's confirmation. Ordinary outages are shorter: a reboot with updates, a file system
/// check, or an unplugged cable.
pub const NODE_LOST_AFTER: Duration = Duration::from_secs(3600);

/// The maximum length of a join token. It suffices for [`NODE_ADDRESSES_MAX`] addresses of maximum
/// length, in base64.
pub const JOIN_TOKEN_CHARS_MAX: usize = 4096;
