//! Defines the messages that nodes exchange about data: requests, responses and one-way notices.
//! The crate `net` carries them, and the crate `node` acts on them.
//!
//! A request carries the partition's *epoch* (the version of its ownership), the Raft log index of
//! the sender's *view* (its copy of the cluster's configuration), the sender's steady (monotonic)
//! clock and the time left. The receiver uses that clock to convert the expiry times of
//! deduplication records to its own clock. A response carries the responder's log index and clock.
//! A version byte and a checksum wrap every message.
//!
//! An *owner* is a node that holds a replica of a partition. A partition's *purge floor* is a
//! number that rises whenever tombstones are purged. An object that was read under a lower floor is
//! refused, because it could bring back deleted values.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::app::call::{ObjectCall, ObjectResponse};
use crate::app::once::OnceScope;
use crate::cache::{ComputationId, LeaseAction};
use crate::change_log::request::{SinkRequest, SinkResponse};
use crate::cluster::durability::{DurablePositions, RecordedPositions};
use crate::cluster::exchange::MerkleRoot;
use crate::cluster::merkle::{BucketTree, SearchScope};
use crate::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use crate::kv::causal::{Context, Dot};
use crate::kv::index::{IndexRequest, IndexResponse};
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Basis, Condition, Stamp};
use crate::kv::rows;
use crate::kv::wire::{SealedObject, WireKey};
use crate::paxos::operation;
use crate::paxos::wire::{ForwardedResult, StrongRequest, StrongResponse};
use crate::queue::request::{QueueRequest, QueueResponse};
use crate::retired::Retired;
use crate::site::exchange::SiteBroadcast;
use crate::tasks::scheduler::{TaskRequest, TaskResponse};
use crate::watch::feed::{Cursor, FeedPage};
use ringfort_base::codec;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::{BucketId, NodeId, OpId, PartitionId};

/// The format version of requests and responses. Version 2 added the hybrid logical clock (HLC)
/// timestamp that orders log lines.
const VERSION: u8 = 2;
/// These tags are included in the checksum, so that one kind of message never decodes as another.
const REQUEST_TAG: &[u8] = b"question";
const RESPONSE_TAG: &[u8] = b"answer";
const NOTICE_TAG: &[u8] = b"word";
const CONTROL_RESPONSE_TAG: &[u8] = b"vouched";

/// A write that is forwarded to an owner (a replica) of its key, because only an owner may create a
/// new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedWrite {
    /// The forwarding node's id for this write. [`Notice::WriteEnded`] repeats it.
    pub write_id: u64,
    pub key: WireKey,
    pub action: Action,
    /// Which earlier values the write replaces.
    pub basis: Basis,
    pub condition: Condition,
    pub op_id: OpId,
    /// Whether `op` comes from an `Idempotency-Key`.
    pub has_idempotency_key: bool,
    /// The write quorum, if the client chose one with `?w=`.
    pub write_quorum: Option<u8>,
}

/// One object of [`Request::Merges`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    pub key: WireKey,
    pub object: SealedObject,
    /// See [`RequestFrame::epoch`].
    pub epoch: u64,
    /// See [`RequestFrame::purge_floor`].
    pub purge_floor: u64,
}

impl Merge {
    /// An upper bound on the encoded size in bytes.
    pub fn approx_size(&self) -> usize {
        self.key.len() + self.object.len() + 32
    }
}

/// The result of a [`Merge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MergeResult {
    /// The merge is durable. In a last-write-wins (`lww`) bucket, this carries the timestamp and
    /// dot (write id) of the winning version.
    Stored(Option<(Stamp, Dot)>),
    StaleEpoch,
    /// See [`RefusalReason::BelowPurgeFloor`]. Carries the owner's purge floor.
    BelowPurgeFloor(u64),
    Refused,
}

impl MergeResult {
    /// Converts this result into the response to a single [`Request::Merge`].
    pub fn into_response(self, round: u32) -> Response {
        match self {
            Self::Stored(lww_winner) => Response::Stored { lww_winner, round },
            Self::StaleEpoch => Response::Refused(RefusalReason::StaleEpoch),
            Self::BelowPurgeFloor(_) => Response::Refused(RefusalReason::BelowPurgeFloor),
            Self::Refused => Response::Refused(RefusalReason::Unavailable),
        }
    }
}

/// A request to a peer. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Merges this object into the owner's copy.
    Merge {
        key: WireKey,
        object: SealedObject,
        /// The response repeats this number, so that the sender can ignore responses to an earlier
        /// round.
        round: u32,
    },
    Retired1(Retired),
    /// Asks for the owner's copy of this key.
    Object {
        key: WireKey,
    },
    /// Asks the owner to coordinate this write. The result comes as a [`Notice`].
    Forward(Box<ForwardedWrite>),
    /// Asks for the next page of a partition's objects.
    PageOfObjects {
        partition: PartitionId,
        /// The last key of the previous page.
        after: Option<WireKey>,
    },
    /// Asks for the next page of a partition's keys, each with the fingerprint (digest) of its
    /// object.
    PageOfDigests {
        partition: PartitionId,
        /// The last key of the previous page.
        after: Option<WireKey>,
    },
    /// Asks for the objects with these keys.
    ObjectsByKey {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Asks for a summary of the owner's copy, for display.
    ReplicaSummary {
        key: WireKey,
    },
    /// Asks for the rows of many partitions, in key order. Here the frame's epoch is the version of
    /// the sender's whole partition layout. A partition whose epoch is higher has changed since
    /// that layout.
    Rows(Box<rows::RowsRequest>),
    /// Asks for the Merkle roots of these partitions, over the buckets that both nodes own. Each
    /// partition comes with its epoch in the sender's view.
    MerkleRoots {
        partitions: Vec<(PartitionId, u64)>,
    },
    Retired2(Retired),
    Retired3(Retired),
    /// Asks for the fingerprints of the newest objects under these keys.
    DigestsByKey {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Asks for the journal positions that the sender last reported to the receiver. If they are
    /// ahead of its journals, the sender has lost data. A starting node serves this request before
    /// any other.
    LastSeenPositions,
    /// Asks which of these tombstones, each given as a key and a fingerprint, may be purged. The
    /// receiver raises its purge floor to `floor`, or refuses if its floor is already that high.
    CheckTombstones {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// Removes each of these tombstones that is unchanged. Sent after all members have raised their
    /// purge floors.
    Purge {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// Requests diagnostic data. A node responds to this in every state.
    Diagnosis(Box<DiagnosisRequest>),
    /// A request for the task scheduler, which runs on the Raft leader.
    Task(Box<TaskRequest>),
    /// Several merges, of any partitions. The response is always [`Response::Merged`].
    Merges(Vec<Merge>),
    /// Asks which keys of this bucket became durable after this position, and waits briefly if
    /// there are none yet.
    Changes {
        bucket: BucketId,
        after: Option<Cursor>,
    },
    /// A request for the lease on the computation of a cached result.
    Lease {
        computation_id: ComputationId,
        lease_action: LeaseAction,
    },
    /// Reports that the receiver's presence record for this id was removed.
    PresenceRemoved {
        bucket: BucketId,
        id: String,
    },
    Sink(Box<SinkRequest>),
    /// Paxos requests for strongly consistent keys of any partitions. The response is
    /// [`Response::Paxos`].
    Paxos(Vec<StrongRequest>),
    /// Asks the receiver to run Paxos for this operation. The response is [`Response::ForwardedResult`].
    ForwardProposal {
        key: WireKey,
        request: Box<operation::Request>,
    },
    /// A request about a secondary index. Its epoch has the same meaning as in [`Request::Rows`].
    Index(Box<IndexRequest>),
    /// Asks for the causal contexts of the owner's copies, for keys of any partitions, each with
    /// the sender's epoch.
    Contexts(Vec<(WireKey, u64)>),
    /// Calls a method of a stateful object of the deployed app. The number is the app's revision at
    /// the sender.
    CallObject(u64, Box<ObjectCall>),
    Queue(BucketId, QueueRequest),
    /// A step of the snapshot with this id.
    Snapshot(u64, SnapshotRequest),
    /// Asks for the partition's Merkle tree of each bucket that both nodes own.
    MerkleTrees {
        partition: PartitionId,
    },
    /// Compares the checksum of a key range. The response is [`Response::Received`] on a match, and
    /// otherwise a page of [`Response::Digests`]. If more pages follow, the page's last key is the
    /// next cursor, and may lie outside the requested Merkle leaf.
    CompareRange {
        partition: PartitionId,
        range: Box<RangeChecksum>,
    },
    /// [`Self::CallObject`] with hashes of the caller and the argument to which its idempotency key is
    /// bound. Needs a receiver of release 0.6.0 or later (format level 4).
    ScopedCall(u64, Box<ObjectCall>, OnceScope),
}

/// The checksum of a key range: the sum of the Merkle entries of the keys that are both in the
/// range and in `scope`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeChecksum {
    pub scope: SearchScope,
    pub after: Option<WireKey>,
    /// The last key of the range, inclusive. `None` is the end of the partition.
    pub last_key: Option<WireKey>,
    pub sum: u64,
}

/// The steps of a snapshot, in their order. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Stop acknowledging writes, and retain the current data for the snapshot.
    Freeze,
    /// Acknowledge writes again. Refused if the pause has timed out.
    Resume,
    Rows(Box<rows::RowsRequest>),
    /// Keep the snapshot from timing out.
    KeepAlive,
    /// Discard the snapshot.
    Release,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The partition's epoch in the sender's view.
    pub epoch: u64,
    /// The Raft log index of the sender's view.
    pub view_index: u64,
    /// The sender's steady clock.
    pub steady_ms: u64,
    /// How long the sender waits for the response.
    pub time_left_ms: u64,
    /// The sender's purge floor for the partition when it read the enclosed object, or its current
    /// floor if it asks for objects. See [`purge`](crate::cluster::purge).
    pub purge_floor: u64,
    /// The request's HLC timestamp. The receiver's later log lines have higher timestamps.
    pub log_stamp: u64,
    pub request: Request,
}

/// Why a node refused a request. The node has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalReason {
    /// The request's epoch is older than the partition's epoch at the receiver.
    StaleEpoch,
    NotOwner,
    /// The node cannot serve the request at the moment.
    Unavailable,
    /// The sender read the object under a lower purge floor than the one in the response, so the
    /// object may contain values that were purged since.
    BelowPurgeFloor,
    /// The request is malformed, or exceeds a limit.
    Invalid,
    /// The node could not read its data.
    ReadFailed,
}

/// What an owner holds of a key, without the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaSummary {
    Nothing,
    Object {
        /// [`Object::fingerprint`](crate::kv::object::Object::fingerprint).
        fingerprint: u64,
        /// Bytes of the readable values.
        value_bytes: u64,
        /// The number of readable values.
        value_count: u32,
    },
    Damaged,
}

/// The response to a [`Request`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The merge is durable.
    Stored {
        /// In an `lww` bucket, the timestamp and dot of the winning version after the merge.
        lww_winner: Option<(Stamp, Dot)>,
        round: u32,
    },
    Retired1(Retired),
    Object(Option<SealedObject>),
    /// A plain acknowledgement.
    Received,
    Refused(RefusalReason),
    Objects {
        /// In key order.
        objects: Vec<(WireKey, SealedObject)>,
        has_more: bool,
    },
    Digests {
        /// In key order.
        digests: Vec<(WireKey, u64)>,
        has_more: bool,
    },
    ReplicaSummary(ReplicaSummary),
    Rows {
        /// In the requested order.
        rows: Vec<rows::WireRow>,
        has_more: bool,
        /// Partitions that this node cannot serve. If there are any, the rows must be ignored.
        unavailable_partitions: rows::Partitions,
    },
    /// In request order. `None` for a root that is not available at the moment.
    MerkleRoots(Vec<Option<MerkleRoot>>),
    Retired2(Retired),
    /// The journal positions that the requester last reported to this node.
    LastSeenPositions(RecordedPositions),
    /// The node has raised its purge floor. Holds one flag for each tombstone, in request order,
    /// which is true if the tombstone may be purged.
    Purgeable(Vec<bool>),
    Purged,
    Diagnosis(Box<DiagnosisResponse>),
    Task(Box<TaskResponse>),
    /// In the order of [`Request::Merges`].
    Merged(Vec<MergeResult>),
    Changes(Box<FeedPage>),
    /// Whether the lease was free.
    Lease(bool),
    Sink(Box<SinkResponse>),
    /// In the order of [`Request::Paxos`].
    Paxos(Vec<StrongResponse>),
    Decided(Box<ForwardedResult>),
    Index(Box<IndexResponse>),
    /// In the order of [`Request::Contexts`].
    Contexts(Vec<Result<Option<Context>, RefusalReason>>),
    CallResult(Box<ObjectResponse>),
    Queue(Box<QueueResponse>),
    MerkleTrees(Vec<BucketTree>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// The Raft log index of the responder's view.
    pub view_index: u64,
    pub steady_ms: u64,
    /// How far the responder's journals are durable. `None` until the node has verified that its
    /// journals lost no durable writes.
    pub durable_positions: Option<DurablePositions>,
    /// The node's purge floor for the partition before it read the data in the response.
    pub purge_floor: u64,
    /// The highest version timestamp that the node knows to be purged in the partition.
    pub highest_purged: Option<Stamp>,
    /// The response's HLC timestamp, which orders log lines.
    pub log_stamp: u64,
    pub response: Response,
}

/// Why a forwarded write stored nothing, as reported to the node that forwarded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardFailure {
    Refused(Refusal),
    Busy,
    DiskFull {
        reserve_mib: u64,
    },
    /// The key's values together are too large.
    TooLarge {
        len: u64,
    },
    Corrupt(String),
    /// Too few owners could be asked.
    NoQuorum {
        answered: u8,
        need: u8,
    },
    /// The bucket's change log is full on the owner.
    LogFull,
}

/// How a write ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    Ok {
        /// The context of a client that has seen only this write.
        context: Context,
        stamp: Stamp,
        /// The owners that hold the write durably.
        acked_by: Vec<NodeId>,
    },
    Failed(ForwardFailure),
    Unknown {
        /// The owners that are known to hold the write durably.
        acked_by: Vec<NodeId>,
    },
}

/// A message without a response. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    WriteEnded {
        /// The id that the forwarding node gave the write.
        write_id: u64,
        outcome: WriteOutcome,
    },
    /// Announces the sender's addresses. A node sends this when it cannot reach the Raft leader,
    /// because its own address or the leader's may have changed.
    AnnounceAddresses {
        /// The sender's addresses.
        addresses: Vec<String>,
    },
    /// The reply to [`Notice::AnnounceAddresses`]: the addresses that the sender knows. A node at such an
    /// address must still authenticate.
    KnownAddresses { nodes: Vec<(NodeId, Vec<String>)> },
    /// The receiver has reported lower journal positions than it did before, so it has lost data.
    /// Carries the earlier positions.
    DataLossDetected(RecordedPositions),
    /// The sender's process is about to exit.
    Exiting { reason: String },
    /// An update on the replication link to a second cluster (site).
    Site(Box<SiteBroadcast>),
    /// The receiver once had this incarnation number (the number of a process run), which is higher
    /// than its current one. Releases before 0.6.0 do not know this variant.
    EarlierIncarnation(u64),
}

macro_rules! impl_codec {
    ($type:ty, $tag:expr, $body_bytes:expr) => {
        impl $type {
            pub fn encode(&self) -> Vec<u8> {
                let body_bytes: fn(&Self) -> usize = $body_bytes;
                codec::seal_with_capacity(VERSION, $tag, self, 128 + body_bytes(self))
            }

            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                decode_tagged($tag, bytes)
            }
        }
    };
}

impl_codec!(
    RequestFrame,
    REQUEST_TAG,
    |frame| if let Request::Merge { object, .. } = &frame.request {
        object.len() + 64
    } else if let Request::Merges(merges) = &frame.request {
        merges.iter().map(Merge::approx_size).sum()
    } else if let Request::Paxos(requests) = &frame.request {
        requests.iter().map(StrongRequest::approx_size).sum()
    } else if let Request::Contexts(keys) = &frame.request {
        keys.iter().map(|(key, _)| key.len() + 4).sum()
    } else {
        0
    }
);
impl_codec!(
    ResponseFrame,
    RESPONSE_TAG,
    |frame| if let Response::Object(Some(object)) = &frame.response {
        object.len()
    } else if let Response::Contexts(contexts) = &frame.response {
        48 * contexts.len()
    } else {
        0
    }
);
impl_codec!(Notice, NOTICE_TAG, |_| 0);

/// Wraps a Raft response with the node's journal positions, which the Raft layer itself does not
/// know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlResponseFrame {
    /// See [`ResponseFrame::durable_positions`].
    pub durable_positions: Option<DurablePositions>,
    pub body: Blob,
}

impl_codec!(ControlResponseFrame, CONTROL_RESPONSE_TAG, |frame| frame
    .body
    .0
    .len());

fn decode_tagged<T: DeserializeOwned>(tag: &[u8], bytes: &[u8]) -> Result<T, DecodeError> {
    codec::unseal(VERSION, tag, bytes)
}

impl RequestFrame {
    /// The partition that the request is about. `None` if the key is invalid or the request is not
    /// about a single partition.
    pub fn partition(&self) -> Option<PartitionId> {
        match &self.request {
            Request::Merge { key, .. }
            | Request::Object { key }
            | Request::ReplicaSummary { key } => key.to_index_key().map(|key| key.partition()),
            Request::Forward(forwarded) => forwarded.key.to_index_key().map(|key| key.partition()),
            Request::PageOfObjects { partition, .. }
            | Request::PageOfDigests { partition, .. }
            | Request::ObjectsByKey { partition, .. }
            | Request::MerkleTrees { partition }
            | Request::CompareRange { partition, .. }
            | Request::DigestsByKey { partition, .. }
            | Request::CheckTombstones { partition, .. }
            | Request::Purge { partition, .. } => Some(*partition),
            Request::Rows(_)
            | Request::MerkleRoots { .. }
            | Request::LastSeenPositions
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Changes { .. }
            | Request::Lease { .. }
            | Request::PresenceRemoved { .. }
            | Request::Sink(_)
            | Request::Paxos(_)
            | Request::ForwardProposal { .. }
            | Request::Index(_)
            | Request::Contexts(_)
            | Request::CallObject(..)
            | Request::ScopedCall(..)
            | Request::Queue(..)
            | Request::Snapshot(..)
            | Request::Merges(_) => None,
            Request::Retired1(never) | Request::Retired2(never) | Request::Retired3(never) => {
                match *never {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
