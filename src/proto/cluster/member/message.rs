//! Encodes the gossip messages of the failure detector, which uses the SWIM protocol.
//!
//! ```text
//! version (1 byte) ‖ cluster id (16 bytes, LE) ‖ `GossipRecord` (postcard) ‖ optional SWIM packet
//! ```
//!
//! The record holds the sender's status report. A node sends only its own report, and sends it
//! directly to each peer. Reports are never relayed, so one node cannot forge another's report.

use foca::Header;
use serde::{Deserialize, Serialize};

use crate::alarm_code::CodeSet;
use crate::cluster::durability::DurablePositions;
use crate::cluster::member::identity::SwimIdentity;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{RELEASE_NAME_BYTES_MAX, SWIM_PACKET_BYTES_MAX};
use ringfort_base::release;

/// The size limit of a whole message: a SWIM packet plus the sender's report.
pub(crate) const MEMBER_MESSAGE_BYTES_MAX: usize = 1536;

pub const FORMAT_VERSION: u8 = 5;

/// Whether a node serves client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServingStatus {
    Yes,
    /// The node is being drained or is stopping, so clients should use other nodes.
    Draining,
    /// The node has lost data, and must restore it from its peers before it serves.
    Recovering,
    #[default]
    No,
}

/// The status that a node reports about itself by gossip.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatusReport {
    pub serving: ServingStatus,
    pub release: String,
    /// The version of the partition layout that the node knows.
    pub layout_version: u64,
    /// The index of the last Raft log entry that the node has applied.
    pub applied_index: u64,
    /// The approximate load of the node's machine, in per cent.
    pub load_percent: u8,
    /// The requests that the node answered per second, averaged over the last minute.
    pub requests_per_s: u32,
    pub disk: DiskUsageReport,
    pub handoff: HandoffReport,
    /// How far each of the node's journals (write-ahead logs) has been synced to disk. `None` until
    /// the node has verified that the journals lost no durable writes.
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
    /// Whether the sender's release is too old for this cluster. False for a node's first report,
    /// in which `release` is still empty.
    pub fn is_unsupported(&self) -> bool {
        release::is_valid(&self.release) && !release::is_supported(&self.release)
    }
}

/// Digests of a node's state. Peers compare them to check that all nodes agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StateDigests {
    /// The Raft log index at which `control_digest` and `layout_digest` were computed.
    pub applied_index: u64,
    /// The digest of the Raft-replicated control state. Different digests at the same index mean
    /// that the nodes have applied different commands.
    pub control_digest: u64,
    /// The digest of the partition layout, which is part of the control state.
    pub layout_digest: u64,
    /// The digest of the member list, including which members this node sees as up.
    pub members_digest: u64,
    /// The digest of all data that the node owns, or `None` before the first full scan.
    pub data_digest: Option<u64>,
    /// The number of partition copies on other nodes that differ from this node's copy. A partition
    /// counts once for each owner that differs.
    pub differing_copy_count: u32,
    /// Seconds since the oldest of these differences was found.
    pub oldest_difference_age_s: Option<u64>,
    /// The number of this node's partitions that cannot be compared yet, because they were just
    /// written or have no up-to-date Merkle tree.
    pub unstable_partition_count: u32,
    /// The estimated seconds until all differences are repaired. `None` if nothing differs, or if
    /// an owner with a differing copy is down.
    pub repair_eta_s: Option<u64>,
}

/// The usage of a node's disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskUsageReport {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The size of the stored data, including tombstones. Until the data has been scanned, this is
    /// the size of the storage index.
    pub stored_bytes: u64,
}

/// The progress of copying partitions to the reporting node (handoff). The number of remaining
/// partitions is left out, because it can be derived from the layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HandoffReport {
    /// The total size of the objects received since the node started.
    pub received_bytes: u64,
    /// The transfer rate, averaged over the last few seconds.
    pub bytes_per_s: u64,
    /// Estimated seconds to completion, at the rate so far.
    pub eta_s: Option<u64>,
}

/// A node's announcement that it is shutting down gracefully, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goodbye {
    Restart,
    Stop,
}

/// A node's status report, as it is gossiped. Of two records from one node, the record with the
/// higher `(incarnation, seq)` is newer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GossipRecord {
    /// Increases at every start of the process.
    pub(super) incarnation: u64,
    /// A sequence number that increases with every change of the record.
    pub(super) seq: u64,
    pub(super) goodbye: Option<Goodbye>,
    pub(super) report: StatusReport,
}

/// Why a message was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IgnoreReason {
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

/// The first byte of a message that has a timestamp prefix. A message without the prefix begins
/// with [`FORMAT_VERSION`].
const TIMESTAMP_MARKER: u8 = 0xf1;

/// Prefixes a message with the hybrid logical clock (HLC) timestamp at which it is sent.
pub fn prepend_timestamp(timestamp: u64, message: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.len() + 9);
    bytes.push(TIMESTAMP_MARKER);
    bytes.extend_from_slice(&timestamp.to_le_bytes());
    bytes.extend_from_slice(message);
    bytes
}

/// Reverses [`prepend_timestamp`]. Returns timestamp 0 for a message from an older release, which
/// has no prefix.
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
    let mut bytes = vec![FORMAT_VERSION];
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
) -> Result<(GossipRecord, &[u8]), IgnoreReason> {
    if bytes.len() > MEMBER_MESSAGE_BYTES_MAX {
        return Err(IgnoreReason::BadLength);
    }

    let (version, rest) = bytes.split_first().ok_or(IgnoreReason::BadLength)?;
    if *version != FORMAT_VERSION {
        return Err(IgnoreReason::UnknownVersion);
    }
    let (sender_cluster, rest) = rest
        .split_first_chunk::<16>()
        .ok_or(IgnoreReason::BadLength)?;
    if u128::from_le_bytes(*sender_cluster) != cluster.0 {
        return Err(IgnoreReason::WrongCluster);
    }

    let Ok((record, packet)) = postcard::take_from_bytes::<GossipRecord>(rest) else {
        return Err(IgnoreReason::Malformed);
    };
    let is_release_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '+');
    if record.report.release.len() > RELEASE_NAME_BYTES_MAX
        || !record.report.release.chars().all(is_release_char)
    {
        return Err(IgnoreReason::Malformed);
    }

    if packet.len() > SWIM_PACKET_BYTES_MAX {
        return Err(IgnoreReason::BadLength);
    }
    if !packet.is_empty() {
        let Ok((header, _)) = postcard::take_from_bytes::<Header<SwimIdentity>>(packet) else {
            return Err(IgnoreReason::Malformed);
        };
        if header.src.node != from {
            return Err(IgnoreReason::Impostor);
        }
    }
    Ok((record, packet))
}

#[cfg(test)]
mod tests {
    use super::{
        DiskUsageReport, Goodbye, GossipRecord, HandoffReport, MEMBER_MESSAGE_BYTES_MAX,
        ServingStatus, StateDigests, StatusReport, decode, encode,
    };
    use crate::alarm_code::{ALL_CODES, CodeSet};
    use crate::cluster::durability::{DurablePositions, JournalPosition};
    use ringfort_base::id::{ClusterId, NodeId};
    use ringfort_base::limits::{RELEASE_NAME_BYTES_MAX, SWIM_PACKET_BYTES_MAX};

    #[test]
    fn the_largest_record_and_the_largest_packet_fit_in_one_message() {
        let position = JournalPosition {
            journal_id: u64::MAX,
            group_at_start: u64::MAX,
            last_group: u64::MAX,
        };
        let report = StatusReport {
            serving: ServingStatus::Recovering,
            release: "9".repeat(RELEASE_NAME_BYTES_MAX),
            layout_version: u64::MAX,
            applied_index: u64::MAX,
            load_percent: u8::MAX,
            requests_per_s: u32::MAX,
            disk: DiskUsageReport {
                free_bytes: u64::MAX,
                total_bytes: u64::MAX,
                stored_bytes: u64::MAX,
            },
            handoff: HandoffReport {
                received_bytes: u64::MAX,
                bytes_per_s: u64::MAX,
                eta_s: Some(u64::MAX),
            },
            durable_positions: Some(DurablePositions {
                incarnation: u64::MAX,
                data: Some(position),
                control: Some(position),
            }),
            digests: Some(StateDigests {
                applied_index: u64::MAX,
                control_digest: u64::MAX,
                layout_digest: u64::MAX,
                members_digest: u64::MAX,
                data_digest: Some(u64::MAX),
                differing_copy_count: u32::MAX,
                oldest_difference_age_s: Some(u64::MAX),
                unstable_partition_count: u32::MAX,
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
            message.len() + SWIM_PACKET_BYTES_MAX <= MEMBER_MESSAGE_BYTES_MAX,
            "{} bytes",
            message.len()
        );
        assert_eq!(
            decode(ClusterId(u128::MAX), NodeId(1), &message),
            Ok((record, &[][..]))
        );
    }
}
