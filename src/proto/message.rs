//! Defines the messages between nodes: requests, responses and one-way notices. The crate `net`
//! transports them, and the crate `node` handles them. Every message is encoded with a version byte
//! and a checksum. Enums are encoded by variant index, so add variants only at the end.
//!
//! These terms are used:
//! - A *frame* wraps a request or a response with metadata about its sender.
//! - An *owner* is a node that holds a replica of a partition.
//! - A partition's *epoch* is the version of its list of owners.
//! - A node's *view* is its copy of the cluster's configuration, which Raft replicates.
//! - A node's *journals* are its write-ahead logs.
//! - A partition's *purge floor* is the generation number of its latest tombstone purge. An owner
//!   refuses an object that was read under a lower floor than its own, because the object could
//!   bring back deleted values.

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
use crate::kv::increment::wire::{IncrementRequest, IncrementResponse};
use crate::kv::index::{IndexRequest, IndexResponse};
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Condition, ReplaceScope, Stamp};
use crate::kv::rows;
use crate::kv::wire::{EncodedObject, WireKey};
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

/// The format version of all messages. Version 2 added `log_stamp`, a hybrid logical clock (HLC)
/// timestamp that orders the diagnostic log lines of different nodes.
const FORMAT_VERSION: u8 = 2;
/// These tags are included in the checksum, so that one kind of message never decodes as another.
const REQUEST_TAG: &[u8] = b"question";
const RESPONSE_TAG: &[u8] = b"answer";
const NOTICE_TAG: &[u8] = b"word";
const RAFT_RESPONSE_TAG: &[u8] = b"vouched";

/// A write that is forwarded to an owner of its key, because only an owner may create a new version
/// of the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedWrite {
    /// The forwarding node's id for this write. [`Notice::WriteEnded`] repeats it.
    pub write_id: u64,
    pub key: WireKey,
    pub action: Action,
    /// Which earlier values the write replaces.
    pub replace_scope: ReplaceScope,
    pub condition: Condition,
    pub op_id: OpId,
    /// Whether `op_id` was derived from the client's `Idempotency-Key`.
    pub has_idempotency_key: bool,
    /// The write quorum, if the client chose one with `?w=`.
    pub write_quorum: Option<u8>,
}

/// One object for an owner to merge into its copy, as part of a [`Request::Merges`] batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    pub key: WireKey,
    pub object: EncodedObject,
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
    /// The merge is durable. In a last-write-wins (`lww`) bucket, the payload is the timestamp and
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

/// A request to a peer. Only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Tells the owner to merge this object into its copy.
    Merge {
        key: WireKey,
        object: EncodedObject,
        /// Numbers the versions of the object that one operation sends. The response repeats the
        /// number, so that the sender can ignore responses about an earlier version.
        round: u32,
    },
    /// Like every `Retired` variant, this is no longer sent. It preserves the later indexes.
    Retired1(Retired),
    /// Requests the owner's copy of this key.
    Object {
        key: WireKey,
    },
    /// Tells the owner to coordinate this write. The result arrives later, as
    /// [`Notice::WriteEnded`].
    Forward(Box<ForwardedWrite>),
    /// Requests the next page of a partition's objects.
    PageOfObjects {
        partition: PartitionId,
        /// The last key of the previous page.
        after_key: Option<WireKey>,
    },
    /// Requests the next page of a partition's keys, each with its digest: the fingerprint (hash)
    /// of its object.
    PageOfDigests {
        partition: PartitionId,
        /// The last key of the previous page.
        after_key: Option<WireKey>,
    },
    /// Requests the objects with these keys.
    ObjectsByKey {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Requests a summary of the owner's copy, to show to an operator.
    ReplicaSummary {
        key: WireKey,
    },
    /// Requests the rows (keys with their objects) of many partitions, in key order.
    ///
    /// For this request, [`RequestFrame::epoch`] is the version of the sender's layout, which
    /// assigns all partitions to owners. If a partition's epoch is higher, the sender's list of
    /// that partition's owners is outdated.
    Rows(Box<rows::RowsRequest>),
    /// Requests the Merkle roots of these partitions. A root covers only the buckets that both
    /// nodes replicate. The number beside each partition is its epoch in the sender's view.
    MerkleRoots {
        partitions: Vec<(PartitionId, u64)>,
    },
    Retired2(Retired),
    Retired3(Retired),
    /// Requests the digests of the current objects of these keys.
    DigestsByKey {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Asks the receiver which journal positions the sender last reported to it. If the sender's
    /// journals now end before these positions, the sender has lost data. A node responds to this
    /// even during its startup or recovery.
    LastSeenPositions,
    /// Asks which of these tombstones may be purged. Each is given as a key and its digest. The
    /// receiver raises its purge floor to `purge_floor`, and refuses if its floor is already that
    /// high.
    CheckTombstones {
        partition: PartitionId,
        purge_floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// Tells the receiver to remove each of these tombstones, if its digest still matches. Sent
    /// after all members have raised their purge floors.
    Purge {
        partition: PartitionId,
        purge_floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// Requests diagnostic data. A node responds to this in every state.
    Diagnosis(Box<DiagnosisRequest>),
    /// A request for the task scheduler, which runs on the Raft leader.
    Task(Box<TaskRequest>),
    /// Several merges, of any partitions. The response is always [`Response::Merged`].
    Merges(Vec<Merge>),
    /// Long-polls for the keys of this bucket that have changed durably since `cursor`.
    Changes {
        bucket: BucketId,
        cursor: Option<Cursor>,
    },
    /// An operation on the lease that lets one node at a time compute a cached result.
    Lease {
        computation_id: ComputationId,
        lease_action: LeaseAction,
    },
    /// Reports that the presence (online status) of the device `id` was removed from storage. The
    /// receiver must also mark the device as offline in memory.
    PresenceRemoved {
        bucket: BucketId,
        id: String,
    },
    /// A request about a sink, which delivers a bucket's changes to an external system.
    Sink(Box<SinkRequest>),
    /// Paxos requests for strongly consistent keys of any partitions. The response is
    /// [`Response::Paxos`].
    Paxos(Vec<StrongRequest>),
    /// Tells the receiver to run Paxos for this operation. The response is
    /// [`Response::ForwardedResult`].
    ForwardProposal {
        key: WireKey,
        request: Box<operation::Request>,
    },
    /// A request about a secondary index. The frame's epoch has the same meaning as for
    /// [`Request::Rows`].
    Index(Box<IndexRequest>),
    /// Requests the causal context (the set of seen writes) of the owner's copy of each key. The
    /// keys may be in any partitions. The number beside each key is its partition's epoch in the
    /// sender's view.
    Contexts(Vec<(WireKey, u64)>),
    /// Calls a method on an instance of a class in the user's deployed app. The number is the app
    /// revision that the sender knows.
    CallObject(u64, Box<ObjectCall>),
    Queue(BucketId, QueueRequest),
    /// A step in taking a consistent snapshot of the cluster's data. The number is the snapshot's
    /// id.
    Snapshot(u64, SnapshotRequest),
    /// Requests one Merkle tree of this partition for each bucket that both nodes replicate.
    MerkleTrees {
        partition: PartitionId,
    },
    /// Asks the receiver to compare the checksum of a key range with its own. The response is
    /// [`Response::Received`] on a match, and otherwise a page of [`Response::Digests`].
    ///
    /// If that page has `has_more` set, its last key is the cursor for the next page. This key may
    /// lie outside the range's `scope`.
    CompareRange {
        partition: PartitionId,
        range: Box<RangeChecksum>,
    },
    /// Like [`Self::CallObject`], but the call's idempotency key is valid only for one caller and
    /// one argument. The [`OnceScope`] holds their hashes. Requires data format level 4 (release
    /// 0.6.0).
    ScopedCall(u64, Box<ObjectCall>, OnceScope),
}

/// A key range with its checksum. `scope` selects the part of the Merkle tree that is being
/// compared. `sum` adds up the hashes of the keys that are in both the range and the scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeChecksum {
    pub scope: SearchScope,
    /// The range starts after this key. `None` is the start of the partition.
    pub after_key: Option<WireKey>,
    /// The last key of the range, inclusive. `None` is the end of the partition.
    pub last_key: Option<WireKey>,
    pub sum: u64,
}

/// The steps of taking and reading a snapshot. Only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Stop acknowledging writes, and retain the current data for the snapshot.
    Freeze,
    /// Acknowledge writes again. Refused if the freeze has already timed out.
    Resume,
    /// Read rows from the snapshot.
    Rows(Box<rows::RowsRequest>),
    /// Keep the snapshot from timing out.
    KeepAlive,
    /// Discard the snapshot.
    Discard,
    /// Read from the snapshot for an incremental backup.
    Increment(Box<IncrementRequest>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The partition's epoch in the sender's view.
    pub epoch: u64,
    /// The Raft log index of the sender's view.
    pub view_index: u64,
    /// The sender's monotonic clock. The deduplication records of objects in the request expire by
    /// this clock, so the receiver needs it to convert their expiry times.
    pub monotonic_ms: u64,
    /// How long the sender waits for the response.
    pub time_left_ms: u64,
    /// The sender's purge floor for the partition. If the request contains an object, this is the
    /// floor at the time when the sender read that object. See [`purge`](crate::cluster::purge).
    pub purge_floor: u64,
    /// The request's HLC timestamp. The receiver advances its log clock past it, so that log lines
    /// sort causally across nodes.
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
    /// The sender read the object under an outdated purge floor, so the object may contain values
    /// that were purged since. The response frame carries the current floor.
    BelowPurgeFloor,
    /// The request is malformed, or exceeds a limit.
    Invalid,
    /// The node could not read its data.
    ReadFailed,
}

/// A summary of an owner's copy of a key, without the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaSummary {
    Absent,
    Object {
        /// [`Object::fingerprint`](crate::kv::object::Object::fingerprint).
        fingerprint: u64,
        /// The total size of the values that are neither deleted nor expired.
        value_bytes: u64,
        /// The number of values that are neither deleted nor expired.
        value_count: u32,
    },
    Damaged,
}

/// The response to a [`Request`]. Only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The merge is durable.
    Stored {
        /// In an `lww` bucket, the timestamp and dot of the winning version after the merge.
        lww_winner: Option<(Stamp, Dot)>,
        round: u32,
    },
    Retired1(Retired),
    Object(Option<EncodedObject>),
    /// A plain acknowledgement.
    Received,
    Refused(RefusalReason),
    Objects {
        /// In key order.
        objects: Vec<(WireKey, EncodedObject)>,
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
    /// One root for each requested partition, in request order. `None` if that root is not
    /// available at the moment.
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
    /// One result for each entry of [`Request::Merges`], in the same order.
    Merged(Vec<MergeResult>),
    Changes(Box<FeedPage>),
    /// Whether the lease that `Request::Lease` names was free.
    Lease(bool),
    Sink(Box<SinkResponse>),
    /// One response for each entry of [`Request::Paxos`], in the same order.
    Paxos(Vec<StrongResponse>),
    ForwardedResult(Box<ForwardedResult>),
    Index(Box<IndexResponse>),
    /// One result for each key of [`Request::Contexts`], in the same order.
    Contexts(Vec<Result<Option<Context>, RefusalReason>>),
    CallResult(Box<ObjectResponse>),
    Queue(Box<QueueResponse>),
    MerkleTrees(Vec<BucketTree>),
    /// The response to a request for an incremental backup.
    Increment(Box<IncrementResponse>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// The Raft log index of the responder's view.
    pub view_index: u64,
    /// The responder's monotonic clock.
    pub monotonic_ms: u64,
    /// The positions up to which the responder's journals are synced to disk. `None` until the
    /// responder has verified that its journals lost no durable writes.
    pub durable_positions: Option<DurablePositions>,
    /// The responder's purge floor for the partition, taken before it read the data in the
    /// response.
    pub purge_floor: u64,
    /// The highest timestamp of any tombstone that the responder knows to be purged from the
    /// partition.
    pub highest_purged_stamp: Option<Stamp>,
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
    /// The combined size of the key's concurrent values is too large.
    TooLarge {
        total_bytes: u64,
    },
    Corrupt(String),
    /// Too few owners were available for a quorum.
    NoQuorum {
        response_count: u8,
        needed_count: u8,
    },
    /// The bucket's change log is full on the owner.
    ChangeLogFull,
}

/// How a write ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    Ok {
        /// The causal context to return to the client. It covers this write, but no concurrent
        /// value that the client has not read.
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

/// A message without a response. Only append new variants.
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
    /// The reply to [`Notice::AnnounceAddresses`]: each node's addresses, as far as the sender
    /// knows them. The receiver still authenticates any node that it reaches at these addresses.
    KnownAddresses { nodes: Vec<(NodeId, Vec<String>)> },
    /// Warns the receiver that it has lost data: its latest journal positions are lower than those
    /// that it reported earlier. The payload holds the earlier positions.
    DataLossDetected(RecordedPositions),
    /// The sender's process is about to exit.
    Exiting { reason: String },
    /// A status message about the replication to a second cluster (site).
    Site(Box<SiteBroadcast>),
    /// Warns the receiver that its incarnation number has gone down, although it must rise with
    /// each restart. The payload is the earlier, higher number. Releases before 0.6.0 cannot decode
    /// this variant.
    EarlierIncarnation(u64),
}

macro_rules! impl_codec {
    ($type:ty, $tag:expr, $estimate_body_len:expr) => {
        impl $type {
            pub fn encode(&self) -> Vec<u8> {
                let estimate_body_len: fn(&Self) -> usize = $estimate_body_len;
                codec::encode_checked_with_capacity(
                    FORMAT_VERSION,
                    $tag,
                    self,
                    128 + estimate_body_len(self),
                )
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

/// Wraps an encoded Raft response (`body`) together with the responder's journal positions, which
/// the Raft layer does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftResponseFrame {
    /// See [`ResponseFrame::durable_positions`].
    pub durable_positions: Option<DurablePositions>,
    pub body: Blob,
}

impl_codec!(RaftResponseFrame, RAFT_RESPONSE_TAG, |frame| frame
    .body
    .0
    .len());

fn decode_tagged<T: DeserializeOwned>(tag: &[u8], bytes: &[u8]) -> Result<T, DecodeError> {
    codec::decode_checked(FORMAT_VERSION, tag, bytes)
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
