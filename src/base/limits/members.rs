//! Limits of membership: nodes, invites and failure detection.

use std::time::Duration;

/// A sentence: why a node is drained.
pub const DRAIN_REASON_BYTES_MAX: usize = 200;
/// Nodes of a cluster that are not removed: gossip and layout are made for tens, and a list of owners has nine.
pub const NODES_MAX: usize = 64;
/// Removed nodes that are remembered by name; their ids are not given again in any case.
pub const REMOVED_NODES_MAX: usize = 256;
/// Addresses at which one node is reached: those of a machine with several networks, inside and outside.
pub const NODE_ADDRESSES_MAX: usize = 8;
/// Bytes of one: the longest DNS name, a colon and a port, and room for brackets and a zone.
pub const NODE_ADDRESS_BYTES_MAX: usize = 270;
/// Bytes of the URL at which devices reach a node.
pub const NODE_URL_BYTES_MAX: usize = 512;
/// Bytes in the name of a release.
pub const RELEASE_BYTES_MAX: usize = 64;
/// The share of a node of which nobody said another: enough for finer ones below it.
pub const NODE_WEIGHT_DEFAULT: u32 = 100;
/// The largest share: a million gibibytes of one machine.
pub const NODE_WEIGHT_MAX: u32 = 1_000_000;

/// Invites that wait to be used, or were used and have not expired.
pub const INVITES_MAX: usize = 64;
/// The longest that one may hold: a token that lies in a mailbox must not open the cluster for ever.
pub const INVITE_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Bytes of one packet of the membership protocol. A constant of the protocol, not a setting: nodes that differ in it would
/// hear each other in one direction only. Below what one packet of any network carries.
pub const SWIM_PACKET_BYTES: usize = 1100;
/// Bytes of one message between memberships: a packet and what the sender says of itself.
pub const MEMBER_MESSAGE_BYTES_MAX: usize = 1536;
/// Messages of a membership that wait to be sent: a few to every node. Beyond it the oldest goes, as a network would drop
/// it.
pub const MEMBER_MESSAGES_WAITING_MAX: usize = 4 * NODES_MAX;
/// How often a node asks one other whether it lives; each other is asked in turn.
pub const PROBE_EVERY: Duration = Duration::from_millis(500);
/// How long it waits for the answer before it asks others to ask: far above a round trip between sites.
pub const PROBE_ANSWER: Duration = Duration::from_millis(250);
/// How long a suspect may take to object, for an observer in good health; each point of bad health adds as much.
pub const SUSPICION: Duration = Duration::from_secs(3);
/// The worst that a node may think of its own health.
pub const HEALTH_SCORE_MAX: u8 = 7;
/// A turn of the loop that comes later than this is a sign of bad health: two missed answers.
pub const LAG_UNHEALTHY: Duration = Duration::from_millis(200);
/// A turn that comes later than this was a pause: what was due meanwhile is put off by as much.
pub const LAG_PAUSE: Duration = Duration::from_millis(500);
/// Healthy time that takes one point of bad health away.
pub const HEALTH_RECOVERS: Duration = Duration::from_secs(5);
/// The first and the longest wait between two knocks at a node that is not heard: it is knocked at for ever.
pub const KNOCK_FIRST: Duration = Duration::from_secs(1);
/// See [`KNOCK_FIRST`].
pub const KNOCK_LONGEST: Duration = Duration::from_secs(8);
/// How long a node that said that it restarts is not called down: a start replays its journal first.
pub const RESTART_PATIENCE: Duration = Duration::from_secs(60);
/// How long a node has to be away before it is taken for gone for good without a special word: longer than a reboot with
/// updates or a check of its file system, and than somebody needs to plug it in again.
pub const GONE_AFTER: Duration = Duration::from_secs(3600);
/// How long one is away before another machine takes its place without a further word: a restart takes less.
pub const REPLACED_AFTER: Duration = Duration::from_secs(600);
/// How often a node that goes says so, as long as it is there: the first time may get lost.
pub const GOODBYE_EVERY: Duration = Duration::from_millis(100);
/// How often a membership looks at itself where nothing else happens.
pub const MEMBER_BEAT: Duration = Duration::from_secs(1);

/// Characters of a join token: as many addresses as a node may have, each of the longest, in base64.
pub const JOIN_TOKEN_CHARS_MAX: usize = 4096;
