//! Encodes the gossip messages of the failure detector, which uses the SWIM protocol.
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
use crate::cluster::member::identity::SwimIdentity;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{RELEASE_NAME_BYTES_MAX, SWIM_PACKET_BYTES};
use ringfort_base::release;

/// The size limit of a whole message: a SWIM packet plus the sender's report.
pub(crate) const MEMBER_MESSAGE_BYTES_MAX: usize = 1536;

const VERSION: u8 = 5;

/// Whether a node serves client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Serving {
    Yes,
    /// The node finishes running requests and accepts no new requests.
    Draining,
    /// The node must first copy the data that it lost back from its peers.
    Recovering,
    #[default]
    No,
}

/// The status that a node reports about itself by gossip.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatusReport {
    pub serving: Serving,
    pub release: String,
    /// The version of the partition layout that the node knows.
    pub layout_version: u64,
    /// The index of the last Raft log entry that the node has applied.
    pub applied_index: u64,
    /// The approximate load of the node's machine, in per cent.
    pub load_percent: u8,
    /// The node's average rate of answered requests over the last minute.
    pub requests_per_s: u32,
    pub disk: DiskUsageReport,
    pub handoff: HandoffReport,
    /// `None` until the node has verified that its journals lost no durable writes.
    pub durable_positions: Option<DurablePositions>,
    /// `None` until the node has first scanned its data.
    pub digests: Option<StateDigests>,
    /// The node's wall clock when it sent the message, in milliseconds, or 0 before the first
    /// reading.
    pub wall_ms: u64,
    /// The alarms that the node raises about itself.
    pub alarms: CodeSet,
}

impl StatusReport {
    /// Whether the sender's release is too old for this cluster. A node's first report names no
    /// release, and is not rejected.
    pub fn is_unsupported(&self) -> bool {
        release::is_valid(&self.release) && !release::is_supported(&self.release)
    }
}

/// Digests of a node's state, by which the others check that all nodes agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StateDigests {
    /// The index of the last Raft log entry that the digests `control` and `layout` include.
    pub applied_index: u64,
    /// The digest of the Raft-replicated control state. Different digests at the same index mean
    /// that the nodes have applied different commands.
    pub control: u64,
    /// The digest of the layout, which is part of the control state.
    pub layout: u64,
    /// The digest of the members, and of whether this node sees each as up.
    pub members: u64,
    /// The digest of all data that the node owns, or `None` before the first full scan.
    pub data: Option<u64>,
    /// The number of partition copies on other owners that differ from this node's copies.
    pub differing_copies: u32,
    /// Seconds since the oldest of these differences was found.
    pub oldest_difference_age_s: Option<u64>,
    /// The number of this node's partitions that it has not scanned since their last write.
    pub unsettled_partitions: u32,
    /// The estimated seconds until all differences are repaired. `None` if nothing differs, or if
    /// an owner with a differing copy is down.
    pub repair_eta_s: Option<u64>,
}

/// The usage of a node's disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskUsageReport {
    pub free: u64,
    pub total: u64,
    /// The size of the stored data, including tombstones. Until the data has been scanned, this is
    /// the size of the storage index.
    pub stored: u64,
}

/// The progress of copying partitions to this node (handoff). The number of remaining partitions is
/// left out, because it can be derived from the layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HandoffReport {
    /// The bytes of objects received since the node started.
    pub bytes: u64,
    /// The transfer rate, averaged over the last few seconds.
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

/// A node's report on itself, with the numbers that order its reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GossipRecord {
    pub(super) incarnation: u64,
    /// This number rises with every change of the record.
    pub(super) seq: u64,
    pub(super) goodbye: Option<Goodbye>,
    pub(super) report: StatusReport,
}

/// Why a message was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IgnoredMessage {
    #[error("its length is not that of a message")]
    BadLength,
    #[error("its form is not known to this release")]
    UnknownVersion,
    #[error("it belongs to another cluster")]
    WrongCluster,
    #[error("its sender is not known as a member")]
    UnknownSender,
    /// Another process runs on a copy of this node's data directory.
    #[error("its sender has this node's own id")]
    DuplicateNodeId,
    #[error("it speaks for another node than its sender")]
    Impostor,
    #[error("it does not parse")]
    Malformed,
    #[error("the protocol refuses it")]
    Refused,
}

/// The first byte of a message with a timestamp prefix. A message without the prefix begins with
/// [`VERSION`].
const TIMESTAMP_MARKER: u8 = 0xf1;

/// Prefixes a message with the hybrid logical clock (HLC) timestamp at which it is sent.
pub fn prepend_timestamp(timestamp: u64, message: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.len() + 9);
    bytes.push(TIMESTAMP_MARKER);
    bytes.extend_from_slice(&timestamp.to_le_bytes());
    bytes.extend_from_slice(message);
    bytes
}

/// Reverses [`prepend_timestamp`]. A message from an earlier release has no timestamp and gets 0.
pub fn split_timestamp(bytes: &[u8]) -> (u64, &[u8]) {
    if let Some(rest) = bytes.strip_prefix(&[TIMESTAMP_MARKER])
        && let Some((timestamp, message)) = rest.split_first_chunk::<8>()
    {
        (u64::from_le_bytes(*timestamp), message)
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
) -> Result<(GossipRecord, &[u8]), IgnoredMessage> {
    if bytes.len() > MEMBER_MESSAGE_BYTES_MAX {
        return Err(IgnoredMessage::BadLength);
    }

    let (version, rest) = bytes.split_first().ok_or(IgnoredMessage::BadLength)?;
    if *version != VERSION {
        return Err(IgnoredMessage::UnknownVersion);
    }
    let (sender_cluster, rest) = rest
        .split_first_chunk::<16>()
        .ok_or(IgnoredMessage::BadLength)?;
    if u128::from_le_bytes(*sender_cluster) != cluster.0 {
        return Err(IgnoredMessage::WrongCluster);
    }

    let Ok((record, packet)) = postcard::take_from_bytes::<GossipRecord>(rest) else {
        return Err(IgnoredMessage::Malformed);
    };
    let is_release_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '+');
    if record.report.release.len() > RELEASE_NAME_BYTES_MAX
        || !record.report.release.chars().all(is_release_char)
    {
        return Err(IgnoredMessage::Malformed);
    }

    if packet.len() > SWIM_PACKET_BYTES {
        return Err(IgnoredMessage::BadLength);
    }
    if !packet.is_empty() {
        let Ok((header, _)) = postcard::take_from_bytes::<Header<SwimIdentity>>(packet) else {
            return Err(IgnoredMessage::Malformed);
        };
        if header.src.node != from {
            return Err(IgnoredMessage::Impostor);
        }
    }
    Ok((record, packet))
}

#[cfg(test)]
mod tests {
    use super::{
        DiskUsageReport, Goodbye, GossipRecord, HandoffReport, MEMBER_MESSAGE_BYTES_MAX, Serving,
        StateDigests, StatusReport, decode, encode,
    };
    use crate::alarm_code::{ALL_CODES, CodeSet};
    use crate::cluster::durability::{DurablePositions, JournalPosition};
    use ringfort_base::id::{ClusterId, NodeId};
    use ringfort_base::limits::{RELEASE_NAME_BYTES_MAX, SWIM_PACKET_BYTES};

    #[test]
    fn the_largest_record_and_the_largest_packet_fit_in_one_message() {
        let reach = JournalPosition {
            journal_id: u64::MAX,
            group_at_start: u64::MAX,
            last_group: u64::MAX,
        };
        let report = StatusReport {
            serving: Serving::Recovering,
            release: "9".repeat(RELEASE_NAME_BYTES_MAX),
            layout_version: u64::MAX,
            applied_index: u64::MAX,
            load_percent: u8::MAX,
            requests_per_s: u32::MAX,
            disk: DiskUsageReport {
                free: u64::MAX,
                total: u64::MAX,
                stored: u64::MAX,
            },
            handoff: HandoffReport {
                bytes: u64::MAX,
                bytes_per_s: u64::MAX,
                eta_s: Some(u64::MAX),
            },
            durable_positions: Some(DurablePositions {
                incarnation: u64::MAX,
                data: Some(reach),
                control: Some(reach),
            }),
            digests: Some(StateDigests {
                applied_index: u64::MAX,
                control: u64::MAX,
                layout: u64::MAX,
                members: u64::MAX,
                data: Some(u64::MAX),
                differing_copies: u32::MAX,
                oldest_difference_age_s: Some(u64::MAX),
                unsettled_partitions: u32::MAX,
                repair_eta_s: Some(u64::MAX),
            }),
            wall_ms: u64::MAX,
            alarms: CodeSet::from_iter(ALL_CODES),
        };
        let record = GossipRecord {
            incarnation: u64::MAX,
            seq: u64::MAX,
            goodbye: Some(Goodbye::Stop),
            report,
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
