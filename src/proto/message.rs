//! The peer protocol defines the requests, responses and notices about data. `net` carries them,
//! and `node` acts on them.
//!
//! A request carries the partition's epoch, the control log index of the sender's view, the
//! sender's steady clock and the time left. The receiver uses the clock to rebase remembered
//! operations. A response carries the index and the clock of its own node. A version byte and a
//! checksum wrap every message.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::app::call::{ObjectCall, ObjectResponse};
use crate::app::once::OnceScope;
use crate::cache::{Ask, ComputationId};
use crate::change_log::request::{SinkRequest, SinkResponse};
use crate::cluster::durability::{DurablePositions, Remembered};
use crate::cluster::exchange::Root;
use crate::cluster::merkle::{BucketTree, Scope};
use crate::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use crate::kv::causal::{Context, Dot};
use crate::kv::index::{IndexRequest, IndexResponse};
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Basis, Condition, Stamp};
use crate::kv::rows;
use crate::kv::wire::{Sealed, WireKey};
use crate::paxos::operation;
use crate::paxos::wire::{Answer, Decided, StrongRequest};
use crate::queue::request::{QueueRequest, QueueResponse};
use crate::retired::Retired;
use crate::site::exchange::News;
use crate::tasks::scheduler::{TaskRequest, TaskResponse};
use crate::watch::feed::{Cursor, Page};
use ringfort_base::codec;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::{BucketId, NodeId, OpId, PartitionId};

/// The format of requests and responses. Version 2 added the stamp.
const VERSION: u8 = 2;
/// These tags enter the checksum, so that one kind of message never decodes as another.
const REQUEST_TAG: &[u8] = b"question";
const RESPONSE_TAG: &[u8] = b"answer";
const NOTICE_TAG: &[u8] = b"word";
const VOUCHED_TAG: &[u8] = b"vouched";

/// A write that is forwarded to an owner, which may mint its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarded {
    /// The forwarding node's id for this write. [`Notice::Ended`] repeats it.
    pub job: u64,
    pub key: WireKey,
    pub action: Action,
    /// Which earlier values it replaces.
    pub basis: Basis,
    pub condition: Condition,
    pub op: OpId,
    /// Whether `op` comes from an `Idempotency-Key`.
    pub keyed: bool,
    /// The write quorum, if the client chose one with `?w=`.
    pub w: Option<u8>,
}

/// One object of [`Request::Merges`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    pub key: WireKey,
    pub object: Sealed,
    /// See [`RequestFrame::epoch`].
    pub epoch: u64,
    /// See [`RequestFrame::floor`].
    pub floor: u64,
}

impl Merge {
    /// An upper bound on its bytes on the wire.
    pub fn approx_size(&self) -> usize {
        self.key.len() + self.object.len() + 32
    }
}

/// The result of a [`Merge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Merged {
    /// The merge is durable. In an `lww` bucket this carries the winner.
    Held(Option<(Stamp, Dot)>),
    Stale,
    /// [`Why::BelowFloor`], with the owner's floor.
    BelowFloor(u64),
    Refused,
}

impl Merged {
    /// Converts this result into the response to a single [`Request::Merge`].
    pub fn response(self, round: u32) -> Response {
        match self {
            Self::Held(top) => Response::Held { top, round },
            Self::Stale => Response::Refused(Why::Stale),
            Self::BelowFloor(_) => Response::Refused(Why::BelowFloor),
            Self::Refused => Response::Refused(Why::NotYet),
        }
    }
}

/// A request to a peer. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Merges this object into the owner's copy.
    Merge {
        key: WireKey,
        object: Sealed,
        /// The response repeats it.
        round: u32,
    },
    Retired1(Retired),
    Object {
        key: WireKey,
    },
    /// Asks the owner to coordinate this write. The result comes as a [`Notice`].
    Forward(Box<Forwarded>),
    /// The next page of a partition's objects.
    PageOfObjects {
        partition: PartitionId,
        /// Where the last page ended.
        after: Option<WireKey>,
    },
    /// The next page of a partition's fingerprints.
    PageOfDigests {
        partition: PartitionId,
        /// Where the last page ended.
        after: Option<WireKey>,
    },
    These {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Asks for a summary of the owner's copy, for display.
    Where {
        key: WireKey,
    },
    /// Rows of many partitions, in key order. The request's epoch is the version of the sender's
    /// layout, so a partition that changed since has a later one.
    Rows(Box<rows::RowsRequest>),
    /// The Merkle roots of these partitions, each with the sender's epoch, over the buckets that
    /// both nodes own.
    Roots {
        partitions: Vec<(PartitionId, u64)>,
    },
    Retired2(Retired),
    Retired3(Retired),
    /// The fingerprints of the newest objects under these keys.
    DigestsOf {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// Requests the journal positions that the node remembers of the sender. A node serves this
    /// request before it serves any other.
    Remember,
    /// Asks which of these tombstones may be purged. The node raises its floor, or refuses if it is
    /// already that high.
    Tombstones {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// All members have raised their floors, so the owner removes those of these tombstones that
    /// are unchanged.
    Purge {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// Requests diagnostic data. A node responds to this in every state.
    Diagnosis(Box<DiagnosisRequest>),
    /// For the scheduler of tasks, on the leader of the control group.
    Task(Box<TaskRequest>),
    /// Several merges, of any partitions. The response is always [`Response::Merged`].
    Merges(Vec<Merge>),
    /// Asks which keys of this bucket became durable after this position, and waits briefly for
    /// one.
    Changes {
        bucket: BucketId,
        after: Option<Cursor>,
    },
    /// A request for the lease on the computation of a cached result.
    Lease {
        job: ComputationId,
        ask: Ask,
    },
    /// Reports that the receiver's row for this present id was removed.
    SignedOff {
        bucket: BucketId,
        id: String,
    },
    Sink(Box<SinkRequest>),
    /// Paxos requests for strong keys of any partitions. The response is [`Response::Votes`].
    Votes(Vec<StrongRequest>),
    /// Asks the receiver to propose this request. The response is [`Response::Decided`].
    HandOver {
        key: WireKey,
        request: Box<operation::Request>,
    },
    /// A request for an index. Its epoch has the same meaning as in [`Request::Rows`].
    Index(Box<IndexRequest>),
    /// Asks for the contexts of the owner's copies, for keys of any partitions, each with the
    /// sender's epoch.
    Contexts(Vec<(WireKey, u64)>),
    /// A call of an object, with the app's revision at the sender.
    Call(u64, Box<ObjectCall>),
    Queue(BucketId, QueueRequest),
    /// A step of the snapshot with this id.
    Snapshot(u64, SnapshotRequest),
    /// The tree of each bucket that both nodes own.
    Trees {
        partition: PartitionId,
    },
    /// The response is [`Response::Received`] if the receiver has the same sum, and else a page of
    /// [`Response::Digests`]. If more follow, its last key is the cursor, and may lie in another
    /// leaf.
    Range {
        partition: PartitionId,
        range: Box<RangeSum>,
    },
    /// [`Self::Call`] with the scope of its `once` key. Only for a node that understands format
    /// level 4.
    ScopedCall(u64, Box<ObjectCall>, OnceScope),
}

/// The sum of the Merkle entries that a scope has in a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSum {
    pub scope: Scope,
    pub after: Option<WireKey>,
    /// The last key of the range, inclusive. `None` is the end of the partition.
    pub until: Option<WireKey>,
    pub sum: u64,
}

/// The steps of a snapshot, in their order. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Stop acknowledging writes, and keep the data of this moment.
    Freeze,
    /// Acknowledge writes again. Refused if the pause has timed out.
    Resume,
    Rows(Box<rows::RowsRequest>),
    KeepAlive,
    Release,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The partition's epoch in the sender's view.
    pub epoch: u64,
    /// The control log index of the sender's view.
    pub view: u64,
    /// The sender's steady clock.
    pub steady_ms: u64,
    /// How long the sender waits for the response.
    pub left_ms: u64,
    /// The sender's floor for the partition when it read the enclosed object, or its current floor
    /// if it asks for objects. See [`purge`](crate::cluster::purge).
    pub floor: u64,
    /// The hybrid stamp of the request. Whatever the receiver logs afterwards has a later one.
    pub stamp: u64,
    pub request: Request,
}

/// Why a node refused a request. It has done nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Why {
    /// The request has an older epoch.
    Stale,
    NotOwner,
    /// The node cannot do it at the moment.
    NotYet,
    /// The object was read below the floor that the response carries.
    BelowFloor,
    /// The request is malformed, or exceeds a limit.
    Invalid,
    /// The node could not read its data.
    Failed,
}

/// What an owner holds of a key, without the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holding {
    Nothing,
    Object {
        /// [`Object::fingerprint`](crate::kv::object::Object::fingerprint).
        digest: u64,
        /// Bytes of the readable values.
        size: u64,
        /// The number of readable values.
        values: u32,
    },
    Damaged,
}

/// The response to a [`Request`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Held {
        /// The winner after the merge, in an `lww` bucket.
        top: Option<(Stamp, Dot)>,
        round: u32,
    },
    Retired1(Retired),
    Object(Option<Sealed>),
    Received,
    Refused(Why),
    Objects {
        /// In key order.
        objects: Vec<(WireKey, Sealed)>,
        more: bool,
    },
    Digests {
        /// In key order.
        digests: Vec<(WireKey, u64)>,
        more: bool,
    },
    Where(Holding),
    Rows {
        /// In the requested order.
        rows: Vec<rows::WireRow>,
        more: bool,
        /// Partitions that this node cannot serve. If there are any, the rows must be ignored.
        without: rows::Partitions,
    },
    /// In request order. `None` for a root that is not available at the moment.
    Roots(Vec<Option<Root>>),
    Retired2(Retired),
    /// What the node remembers of the sender's journals.
    Remembered(Remembered),
    /// The floor is raised. For each tombstone, in request order, whether it may be purged.
    Agreed(Vec<bool>),
    Removed,
    Diagnosis(Box<DiagnosisResponse>),
    Task(Box<TaskResponse>),
    /// In the order of [`Request::Merges`].
    Merged(Vec<Merged>),
    Changes(Box<Page>),
    /// Whether the lease was free.
    Lease(bool),
    Sink(Box<SinkResponse>),
    /// In the order of [`Request::Votes`].
    Votes(Vec<Answer>),
    Decided(Box<Decided>),
    Index(Box<IndexResponse>),
    /// In the order of [`Request::Contexts`].
    Contexts(Vec<Result<Option<Context>, Why>>),
    Called(Box<ObjectResponse>),
    Queue(Box<QueueResponse>),
    Trees(Vec<BucketTree>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// The control log index of this node's view.
    pub view: u64,
    pub steady_ms: u64,
    /// `None` while the node is in doubt about its journals.
    pub durable_positions: Option<DurablePositions>,
    /// The node's floor for the partition before it read the data in the response.
    pub floor: u64,
    /// The highest stamp that the node knows to be purged in the partition.
    pub purged: Option<Stamp>,
    /// The hybrid stamp of the response.
    pub stamp: u64,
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
    /// The bucket's log is full on the owner.
    LogFull,
}

/// How a write ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ended {
    Ok {
        /// The context of a client that has seen only this write.
        context: Context,
        stamp: Stamp,
        /// The owners that hold it durably.
        acked_by: Vec<NodeId>,
    },
    Failed(ForwardFailure),
    Unknown {
        /// The owners that are known to hold it durably.
        acked_by: Vec<NodeId>,
    },
}

/// A message without a response. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    Ended {
        /// [`Forwarded::job`].
        job: u64,
        ended: Ended,
    },
    /// The sender cannot reach the leader, and its address or the leader's may have changed.
    IAmHere {
        /// The sender's addresses.
        addresses: Vec<String>,
    },
    /// The reply to [`Notice::IAmHere`]: the addresses that the sender knows. A node found at one
    /// must still authenticate.
    TheyAreHere {
        nodes: Vec<(NodeId, Vec<String>)>,
    },
    /// The receiver has reported less than the sender remembers of it, so it has lost data.
    YouHad(Remembered),
    LastWords {
        reason: String,
    },
    /// An update on the link to a second site.
    Site(Box<News>),
    /// An earlier run of the receiver had this start number, which is higher than that of its
    /// current run. Releases before 0.6.0 do not know this variant.
    EarlierStart(u64),
}

macro_rules! impl_codec {
    ($type:ty, $context:expr, $body_bytes:expr) => {
        impl $type {
            pub fn encode(&self) -> Vec<u8> {
                let body_bytes: fn(&Self) -> usize = $body_bytes;
                codec::seal_about(VERSION, $context, self, 128 + body_bytes(self))
            }

            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                read($context, bytes)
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
    } else if let Request::Votes(requests) = &frame.request {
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

/// A response on the control lane with the node's journal positions, which the control layer itself
/// does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vouched {
    /// See [`ResponseFrame::durable_positions`].
    pub durable_positions: Option<DurablePositions>,
    pub body: Blob,
}

impl_codec!(Vouched, VOUCHED_TAG, |vouched| vouched.body.0.len());

fn read<T: DeserializeOwned>(context: &[u8], bytes: &[u8]) -> Result<T, DecodeError> {
    codec::unseal(VERSION, context, bytes)
}

impl RequestFrame {
    /// `None` if the key is invalid or the request is not about a single partition.
    pub fn partition(&self) -> Option<PartitionId> {
        match &self.request {
            Request::Merge { key, .. } | Request::Object { key } | Request::Where { key } => {
                key.get().map(|key| key.partition())
            }
            Request::Forward(forwarded) => forwarded.key.get().map(|key| key.partition()),
            Request::PageOfObjects { partition, .. }
            | Request::PageOfDigests { partition, .. }
            | Request::These { partition, .. }
            | Request::Trees { partition }
            | Request::Range { partition, .. }
            | Request::DigestsOf { partition, .. }
            | Request::Tombstones { partition, .. }
            | Request::Purge { partition, .. } => Some(*partition),
            Request::Rows(_)
            | Request::Roots { .. }
            | Request::Remember
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Changes { .. }
            | Request::Lease { .. }
            | Request::SignedOff { .. }
            | Request::Sink(_)
            | Request::Votes(_)
            | Request::HandOver { .. }
            | Request::Index(_)
            | Request::Contexts(_)
            | Request::Call(..)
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
