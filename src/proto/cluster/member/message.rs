//! Encodes gossip messages.
//!
//! ```text
//! version (1) ‖ cluster (16, LE) ‖ the sender's report on itself (postcard) ‖ a SWIM packet, or nothing
//! ```
//!
//! A node reports only on itself and directly to each peer, so no relay can forge a report.

use foca::Header;
use serde::{Deserialize, Serialize};

use crate::alarm_code::CodeSet;
use crate::cluster::durability::DurablePositions;
use crate::cluster::member::identity::Id;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{RELEASE_BYTES_MAX, SWIM_PACKET_BYTES};
use ringfort_base::release;

/// A SWIM packet plus the sender's report.
pub(crate) const MEMBER_MESSAGE_BYTES_MAX: usize = 1536;

const VERSION: u8 = 5;

/// Whether a node serves devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Serving {
    Yes,
    /// It finishes running requests and takes no new ones.
    Draining,
    /// It must first refill the data that it lost.
    Recovering,
    #[default]
    No,
}

/// A node's gossiped status.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct News {
    pub serving: Serving,
    pub release: String,
    /// The version of the layout that it knows.
    pub layout: u64,
    /// The last control command that it has applied.
    pub applied: u64,
    /// How busy its machine is, in per cent: a hint.
    pub load: u8,
    /// Requests a second that it answered in the last minute.
    pub requests_per_s: u32,
    pub disk: DiskNews,
    pub handoff: HandoffNews,
    /// `None` while the node is in doubt about its journals.
    pub durable_positions: Option<DurablePositions>,
    /// `None` before the first scan.
    pub digests: Option<Digests>,
    /// The node's wall clock when it sent the message, in milliseconds, or 0 before the first
    /// reading.
    pub wall_ms: u64,
    /// The alarms that the node raises about itself.
    pub alarms: CodeSet,
}

impl News {
    /// Whether the sender is too old to be a peer. A node's first report names no release, and is
    /// not rejected.
    pub fn is_unsupported(&self) -> bool {
        release::is_one(&self.release) && !release::is_supported(&self.release)
    }
}

/// Digests of a node's state, by which the others check that all nodes agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Digests {
    /// The last control command that `control` and `layout` include.
    pub applied: u64,
    /// The digest of the control state. Different digests at the same index mean different
    /// histories.
    pub control: u64,
    /// The digest of the layout, which is part of the control state.
    pub layout: u64,
    /// The digest of the members, and of whether this node sees each as up.
    pub members: u64,
    /// The digest of all data that the node owns, or `None` before the first full scan.
    pub data: Option<u64>,
    /// Pairs of a partition and another owner that differ.
    pub differing: u32,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// Owned partitions that it has not scanned since their last write.
    pub unsettled: u32,
    /// Estimated seconds until nothing differs. `None` if nothing differs, or one of those owners
    /// is down.
    pub heals_s: Option<u64>,
}

/// Bytes of a node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskNews {
    pub free: u64,
    pub total: u64,
    /// Stored bytes, including tombstones. Before the first scan, the size of the index.
    pub stored: u64,
}

/// The progress of handoff to this node. The layout shows how many partitions are left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HandoffNews {
    /// Bytes of objects received since the start.
    pub bytes: u64,
    /// Averaged over the last few seconds.
    pub bytes_per_s: u64,
    /// Estimated seconds to completion, at the rate so far.
    pub eta_s: Option<u64>,
}

/// Why a node leaves in an orderly way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goodbye {
    Restart,
    Stop,
}

/// A node's report on itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GossipRecord {
    pub(super) start: u64,
    /// This number rises with every change of the record.
    pub(super) seq: u64,
    pub(super) goodbye: Option<Goodbye>,
    pub(super) news: News,
}

/// Why a message was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Ignored {
    #[error("its length is not that of a message")]
    Size,
    #[error("its form is not known to this release")]
    Version,
    #[error("it belongs to another cluster")]
    Foreign,
    #[error("its sender is not known as a member")]
    Stranger,
    /// A copy of this node's directory is running.
    #[error("its sender has this node's own id")]
    Twin,
    #[error("it speaks for another node than its sender")]
    Impostor,
    #[error("it does not parse")]
    Malformed,
    #[error("the protocol refuses it")]
    Refused,
}

/// The first byte of a stamped message. An unstamped one begins with [`VERSION`].
const STAMPED: u8 = 0xf1;

/// Prefixes a message with the hybrid stamp of its sending.
pub fn stamp(stamp: u64, message: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.len() + 9);
    bytes.push(STAMPED);
    bytes.extend_from_slice(&stamp.to_le_bytes());
    bytes.extend_from_slice(message);
    bytes
}

/// Reverses [`stamp`]. A message from an earlier release has no stamp and gets 0.
pub fn stamped(bytes: &[u8]) -> (u64, &[u8]) {
    if let Some(rest) = bytes.strip_prefix(&[STAMPED])
        && let Some((stamp, message)) = rest.split_first_chunk::<8>()
    {
        (u64::from_le_bytes(*stamp), message)
    } else {
        (0, bytes)
    }
}

pub(super) fn encode(cluster: ClusterId, record: &GossipRecord, packet: &[u8]) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bytes.extend_from_slice(&cluster.0.to_le_bytes());
    ringfort_base::codec::append(&mut bytes, record);
    bytes.extend_from_slice(packet);
    bytes
}

/// Returns the sender's record and the SWIM packet.
pub(super) fn decode(
    cluster: ClusterId,
    from: NodeId,
    bytes: &[u8],
) -> Result<(GossipRecord, &[u8]), Ignored> {
    if bytes.len() > MEMBER_MESSAGE_BYTES_MAX {
        return Err(Ignored::Size);
    }

    let (version, rest) = bytes.split_first().ok_or(Ignored::Size)?;
    if *version != VERSION {
        return Err(Ignored::Version);
    }
    let (sender_cluster, rest) = rest.split_first_chunk::<16>().ok_or(Ignored::Size)?;
    if u128::from_le_bytes(*sender_cluster) != cluster.0 {
        return Err(Ignored::Foreign);
    }

    let Ok((record, packet)) = postcard::take_from_bytes::<GossipRecord>(rest) else {
        return Err(Ignored::Malformed);
    };
    let is_release_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '+');
    if record.news.release.len() > RELEASE_BYTES_MAX
        || !record.news.release.chars().all(is_release_char)
    {
        return Err(Ignored::Malformed);
    }

    if packet.len() > SWIM_PACKET_BYTES {
        return Err(Ignored::Size);
    }
    if !packet.is_empty() {
        let Ok((header, _)) = postcard::take_from_bytes::<Header<Id>>(packet) else {
            return Err(Ignored::Malformed);
        };
        if header.src.node != from {
            return Err(Ignored::Impostor);
        }
    }
    Ok((record, packet))
}

#[cfg(test)]
mod tests {
    use super::{
        Digests, DiskNews, Goodbye, GossipRecord, HandoffNews, MEMBER_MESSAGE_BYTES_MAX, News,
        Serving, decode, encode,
    };
    use crate::alarm_code::{CODES, CodeSet};
    use crate::cluster::durability::{DurablePositions, Reach};
    use ringfort_base::id::{ClusterId, NodeId};
    use ringfort_base::limits::{RELEASE_BYTES_MAX, SWIM_PACKET_BYTES};

    #[test]
    fn the_longest_record_and_the_longest_packet_are_one_message() {
        let reach = Reach {
            journal: u64::MAX,
            opened: u64::MAX,
            group: u64::MAX,
        };
        let news = News {
            serving: Serving::Recovering,
            release: "9".repeat(RELEASE_BYTES_MAX),
            layout: u64::MAX,
            applied: u64::MAX,
            load: u8::MAX,
            requests_per_s: u32::MAX,
            disk: DiskNews {
                free: u64::MAX,
                total: u64::MAX,
                stored: u64::MAX,
            },
            handoff: HandoffNews {
                bytes: u64::MAX,
                bytes_per_s: u64::MAX,
                eta_s: Some(u64::MAX),
            },
            durable_positions: Some(DurablePositions {
                start: u64::MAX,
                data: Some(reach),
                control: Some(reach),
            }),
            digests: Some(Digests {
                applied: u64::MAX,
                control: u64::MAX,
                layout: u64::MAX,
                members: u64::MAX,
                data: Some(u64::MAX),
                differing: u32::MAX,
                oldest_s: Some(u64::MAX),
                unsettled: u32::MAX,
                heals_s: Some(u64::MAX),
            }),
            wall_ms: u64::MAX,
            alarms: CodeSet::from_iter(CODES),
        };
        let record = GossipRecord {
            start: u64::MAX,
            seq: u64::MAX,
            goodbye: Some(Goodbye::Stop),
            news,
        };
        let message = encode(ClusterId(u128::MAX), &record, &[]);
        assert!(
            message.len() + SWIM_PACKET_BYTES <= MEMBER_MESSAGE_BYTES_MAX,
            "{} bytes",
            message.len()
        );
        assert_eq!(
            decode(ClusterId(u128::MAX), NodeId(1), &message),
            Ok((record, &[][..]))
        );
    }
}
