//! The peer protocol defines the requests, responses and notices about data. `net` carries them, and `node` acts on
//! them.
//!
//! A request carries the partition's epoch, the control log index of the sender's view, the sender's steady clock and
//! the time left. The receiver uses the clock to rebase remembered operations. A response carries the index and the
//! clock of its own node. A version byte and a checksum wrap every message.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cache::{Ask, Job};
use crate::cluster::durability::{DurablePositions, Remembered};
use crate::cluster::exchange::Root;
use crate::cluster::merkle::Leaves;
use crate::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use crate::kv::causal::{Context, Dot};
use crate::kv::index::{IndexRequest, IndexResponse};
use crate::kv::key::IndexKey;
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Basis, Condition, Object, Stamp};
use crate::kv::rows;
use crate::kv::strong::operation;
use crate::kv::strong::wire::{Answer, Decided, Question};
use crate::log::request::{SinkRequest, SinkResponse};
use crate::site::exchange::News;
use crate::tasks::scheduler::{TaskRequest, TaskResponse};
use crate::watch::feed::{Cursor, Page};
use ringfort_base::codec;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::{BucketId, NodeId, OpId, PartitionId};

/// The format of questions and answers. With the second they carry a stamp.
const VERSION: u8 = 2;
/// Told apart from other sealed bytes.
const QUESTION: &[u8] = b"question";
/// See [`QUESTION`].
const ANSWER: &[u8] = b"answer";
/// See [`QUESTION`].
const WORD: &[u8] = b"word";
/// See [`QUESTION`].
const VOUCHED: &[u8] = b"vouched";

/// A place as it travels: checked before it is used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireKey(Blob);

impl From<&IndexKey> for WireKey {
    fn from(key: &IndexKey) -> Self {
        Self(Blob(bytes::Bytes::copy_from_slice(key.as_bytes())))
    }
}

impl WireKey {
    /// The place, where it is one.
    #[must_use]
    pub fn get(&self) -> Option<IndexKey> {
        IndexKey::parse(&self.0.0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.0.len()
    }
}

/// An object as it travels: sealed for its place, as on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed(Blob);

impl Sealed {
    /// Seals an object for its place.
    #[must_use]
    pub fn of(key: &IndexKey, object: &Object) -> Self {
        Self(Blob(object.encode(key).into()))
    }

    /// Opens it.
    ///
    /// # Errors
    /// It is not what was sealed for this place.
    pub fn open(&self, key: &IndexKey) -> Result<Object, DecodeError> {
        Object::decode(key, &self.0.0)
    }

    /// Its bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.0.len()
    }

    /// Never: an object has bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.0.is_empty()
    }
}

/// A write on its way to an owner that may mint for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarded {
    /// Names it for the node that forwards it: comes back with [`Notice::Ended`].
    pub job: u64,
    pub key: WireKey,
    pub action: Action,
    /// Which earlier values it replaces.
    pub basis: Basis,
    /// A condition on what is there.
    pub condition: Condition,
    pub op: OpId,
    /// Whether the client named it.
    pub keyed: bool,
    /// `?w=`.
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
    /// Its bytes on the wire, or a few more.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        self.key.0.0.len() + self.object.len() + 32
    }
}

/// What became of a [`Merge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Merged {
    /// It is durable. In an `lww` bucket, with the write that stands there now.
    Held(Option<(Stamp, Dot)>),
    /// See [`Why::Stale`].
    Stale,
    /// See [`Why::BelowFloor`]; with the owner's floor.
    BelowFloor(u64),
    Refused,
}

impl Merged {
    /// As the answer to a single [`Request::Merge`].
    #[must_use]
    pub fn response(self, round: u32) -> Response {
        match self {
            Self::Held(top) => Response::Held { top, round },
            Self::Stale => Response::Refused(Why::Stale),
            Self::BelowFloor(_) => Response::Refused(Why::BelowFloor),
            Self::Refused => Response::Refused(Why::NotYet),
        }
    }
}

/// What is asked of an owner. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Merge this into what you hold.
    Merge {
        key: WireKey,
        object: Sealed,
        /// Comes back with the answer.
        round: u32,
    },
    /// What do you hold, in short?
    Digest {
        key: WireKey,
    },
    Object {
        key: WireKey,
    },
    /// Do this in my place; the result comes as a [`Notice`].
    Forward(Box<Forwarded>),
    /// A page of a partition's objects behind this place.
    PageOfObjects {
        partition: PartitionId,
        /// Where the last page ended.
        after: Option<WireKey>,
    },
    /// A page of their fingerprints.
    PageOfDigests {
        partition: PartitionId,
        /// Where the last page ended.
        after: Option<WireKey>,
    },
    These {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// What do you hold, for people to see?
    Where {
        key: WireKey,
    },
    /// Rows of many partitions, in key order. The question's epoch is the version of the sender's whole layout: whatever partition
    /// changed since has a later one.
    Rows(Box<rows::RowsRequest>),
    /// What do you hold of these partitions, each in the epoch that I know, of what I own too?
    Roots {
        partitions: Vec<(PartitionId, u64)>,
    },
    /// The leaves of a partition's tree, of what I own too.
    Leaves {
        partition: PartitionId,
    },
    /// A page of the fingerprints in some leaves.
    PageOfLeaves {
        partition: PartitionId,
        leaves: Leaves,
        /// Where the last page ended.
        after: Option<WireKey>,
    },
    /// The fingerprints of what is newest at these places.
    DigestsOf {
        partition: PartitionId,
        keys: Vec<WireKey>,
    },
    /// What do you remember of me? Answered also by a node that answers nothing else yet.
    Remember,
    /// Which of these tombstones may go, as far as you are concerned? Raise your floor, and refuse where it is as high already.
    Tombstones {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// All members have raised their floors: remove these, where they are unchanged.
    Purge {
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    },
    /// What do you know about what went wrong? Answered in every state.
    Diagnosis(Box<DiagnosisRequest>),
    /// For the scheduler of tasks, on the leader of the control group.
    Task(Box<TaskRequest>),
    /// Several merges, of any partitions. The answer is always [`Response::Merged`]. Release 0.1.0 refuses the message, and then
    /// gets each merge singly.
    Merges(Vec<Merge>),
    /// Which keys of this bucket became durable behind this position? It waits a moment for one. Needs format level 1.
    Changes {
        bucket: BucketId,
        after: Option<Cursor>,
    },
    /// About the computation of a cached result. Needs format level 1.
    Lease {
        job: Job,
        ask: Ask,
    },
    /// Your row of this present id was removed. Needs format level 1.
    SignedOff {
        bucket: BucketId,
        id: String,
    },
    Sink(Box<SinkRequest>),
    /// About strong keys of any partitions. The answer is [`Response::Votes`]. Needs format level 1, as does the next one.
    Votes(Vec<Question>),
    /// Propose this in my place. The answer is [`Response::Decided`].
    HandOver {
        key: WireKey,
        request: Box<operation::Request>,
    },
    /// Its epoch is that of [`Request::Rows`]. Needs format level 1.
    Index(Box<IndexRequest>),
}

/// A question.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The partition's epoch in the sender's view.
    pub epoch: u64,
    /// How far the sender's view has come.
    pub view: u64,
    /// The sender's steady clock.
    pub steady_ms: u64,
    /// How long an answer is waited for.
    pub left_ms: u64,
    /// Of the sender's partition when it read the object that it sends; of one that asks for objects, its floor now. See
    /// [`purge`](crate::cluster::purge).
    pub floor: u64,
    /// When it was asked, as a hybrid stamp: what the asked node logs afterwards is later.
    pub stamp: u64,
    pub request: Request,
}

/// Why a node does not do what it was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Why {
    /// The question is of an older epoch; nothing was done.
    Stale,
    /// This node may not do that; nothing was done.
    NotOwner,
    /// It cannot do it now; nothing was done.
    NotYet,
    /// What was sent was read below the floor that the answer tells; nothing was done.
    BelowFloor,
}

/// What an owner holds of a key, without the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holding {
    Nothing,
    Object {
        /// Of context and values: [`Object::fingerprint`].
        digest: u64,
        /// Bytes of the values that can be read.
        size: u64,
        /// How many of those there are.
        values: u32,
    },
    /// Something that cannot be read.
    Damaged,
}

/// What an owner answers. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Held {
        /// In an lww bucket, what stands there now.
        top: Option<(Stamp, Dot)>,
        round: u32,
    },
    /// In short; `None` = nothing.
    Digest(Option<Context>),
    Object(Option<Sealed>),
    Received,
    Refused(Why),
    Objects {
        /// With their places, in order.
        objects: Vec<(WireKey, Sealed)>,
        more: bool,
    },
    Digests {
        /// With their places, in order.
        digests: Vec<(WireKey, u64)>,
        more: bool,
    },
    /// What is held, for people.
    Where(Holding),
    Rows {
        /// In the order asked for.
        rows: Vec<rows::Row>,
        more: bool,
        /// Partitions of which this node can tell nothing; where there are any, the rows do not count.
        without: rows::Partitions,
    },
    /// What is held of partitions, in the order asked for; none where it cannot be said now.
    Roots(Vec<Option<Root>>),
    /// The leaves of a tree, in order.
    Leaves(Vec<u64>),
    /// What is remembered of the node that asks.
    Remembered(Remembered),
    /// The floor is raised; and of each tombstone, in the order asked for, whether it may go.
    Agreed(Vec<bool>),
    Removed,
    /// What is known of it.
    Diagnosis(Box<DiagnosisResponse>),
    Task(Box<TaskResponse>),
    /// In the order of [`Request::Merges`].
    Merged(Vec<Merged>),
    Changes(Box<Page>),
    /// Whether it was free.
    Lease(bool),
    Sink(Box<SinkResponse>),
    /// In the order of [`Request::Votes`].
    Votes(Vec<Answer>),
    Decided(Box<Decided>),
    Index(Box<IndexResponse>),
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// How far this node's view has come.
    pub view: u64,
    pub steady_ms: u64,
    /// How far its journals are durable; none where it is in doubt about them.
    pub durable_positions: Option<DurablePositions>,
    /// Its floor of the partition that was asked about, before it read what it tells.
    pub floor: u64,
    /// The highest stamp of what was purged there, as far as it knows.
    pub purged: Option<Stamp>,
    /// When it was answered, as in a [`RequestFrame`].
    pub stamp: u64,
    pub response: Response,
}

/// Why nothing was stored, as it is told to the node that forwarded a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    Refused(Refusal),
    /// Too much is under way.
    Busy,
    /// No room on the owner's disk.
    DiskFull {
        /// MiB that it keeps free.
        reserve_mib: u64,
    },
    /// The values together are too large.
    TooLarge {
        /// Bytes.
        len: u64,
    },
    /// What is stored there is damaged.
    Corrupt(String),
    /// Too few owners could be asked.
    NoQuorum {
        answered: u8,
        need: u8,
    },
    /// The log of the bucket is full on the owner.
    LogFull,
}

/// How a write ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ended {
    Ok {
        /// For whoever saw this write only.
        context: Context,
        stamp: Stamp,
        /// Owners on whose disk it is.
        acked_by: Vec<NodeId>,
    },
    Failed(Failure),
    Unknown {
        /// Owners on whose disk it is for sure.
        acked_by: Vec<NodeId>,
    },
}

/// What is said without an answer. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    Ended {
        /// Of [`Forwarded`].
        job: u64,
        ended: Ended,
    },
    /// I am here, and do not reach who leads: perhaps nobody knows where I am, nor I where that one is.
    IAmHere {
        /// Where others reach the sender.
        addresses: Vec<String>,
    },
    /// The answer to that: where nodes are, as far as the sender knows. Whoever is there has to prove who it is.
    TheyAreHere { nodes: Vec<(NodeId, Vec<String>)> },
    /// This is remembered of you, and you speak of less: you have lost something.
    YouHad(Remembered),
    LastWords {
        /// Why, for people.
        reason: String,
    },
    /// About the link to a second site. Needs format level 1.
    Site(Box<News>),
}

macro_rules! travels {
    ($type:ty, $context:expr, $body_bytes:expr) => {
        impl $type {
            /// Bytes for the wire.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                let body_bytes: fn(&Self) -> usize = $body_bytes;
                codec::seal_about(VERSION, $context, self, 128 + body_bytes(self))
            }

            /// Reverses [`Self::encode`].
            ///
            /// # Errors
            /// The bytes are not one of these.
            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                read($context, bytes)
            }
        }
    };
}

travels!(RequestFrame, QUESTION, |frame| if let Request::Merge { object, .. } = &frame.request {
    object.len() + 64
} else if let Request::Merges(merges) = &frame.request {
    merges.iter().map(Merge::bytes_about).sum()
} else if let Request::Votes(questions) = &frame.request {
    questions.iter().map(Question::bytes_about).sum()
} else {
    0
});
travels!(ResponseFrame, ANSWER, |frame| if let Response::Object(Some(object)) = &frame.response {
    object.len()
} else {
    0
});
travels!(Notice, WORD, |_| 0);

/// What is answered on the control lane, with what the node says of itself: that layer knows of the group only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vouched {
    /// See [`ResponseFrame::durable_positions`].
    pub durable_positions: Option<DurablePositions>,
    pub body: Blob,
}

travels!(Vouched, VOUCHED, |vouched| vouched.body.0.len());

fn read<T: DeserializeOwned>(context: &[u8], bytes: &[u8]) -> Result<T, DecodeError> {
    codec::unseal(VERSION, context, bytes)
}

impl RequestFrame {
    /// The partition that it is about; `None` where a place is not one, and where it is about many.
    #[must_use]
    pub fn partition(&self) -> Option<PartitionId> {
        match &self.request {
            Request::Merge { key, .. } | Request::Digest { key } | Request::Object { key } | Request::Where { key } => {
                key.get().map(|key| key.partition())
            }
            Request::Forward(forwarded) => forwarded.key.get().map(|key| key.partition()),
            Request::PageOfObjects { partition, .. }
            | Request::PageOfDigests { partition, .. }
            | Request::These { partition, .. }
            | Request::Leaves { partition }
            | Request::PageOfLeaves { partition, .. }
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
            | Request::Merges(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Holding, Request, RequestFrame, Response, ResponseFrame, Sealed, WireKey};
    use crate::kv::key::{IndexKey, Key};
    use crate::kv::object::{Object, Stamp};
    use ringfort_base::id::BucketId;

    #[test]
    fn a_word_is_read_as_it_was_said_and_no_other_is() {
        let key = IndexKey::new(BucketId(7), &Key::new(b"k".to_vec()).unwrap());
        let object = Object::default();
        let request = Request::Merge { key: WireKey::from(&key), object: Sealed::of(&key, &object), round: 3 };
        let question = RequestFrame { epoch: 1, view: 2, steady_ms: 3, left_ms: 4, floor: 5, stamp: 6, request };
        let bytes = question.encode();
        assert_eq!(RequestFrame::decode(&bytes), Ok(question.clone()));
        assert_eq!(question.partition(), Some(key.partition()));
        assert!(ResponseFrame::decode(&bytes).is_err(), "a question is no answer");
        let Request::Merge { object: sealed, .. } = &question.request else { unreachable!() };
        assert_eq!(sealed.open(&key), Ok(object));
        let other = IndexKey::new(BucketId(8), &Key::new(b"k".to_vec()).unwrap());
        assert!(sealed.open(&other).is_err(), "sealed for its place");
        let answer = ResponseFrame {
            view: 1,
            steady_ms: 2,
            durable_positions: None,
            floor: 3,
            purged: None,
            stamp: 4,
            response: Response::Received,
        };
        assert_eq!(ResponseFrame::decode(&answer.encode()), Ok(answer));
        let asked = RequestFrame { request: Request::Where { key: WireKey::from(&key) }, ..question };
        assert_eq!(asked.partition(), Some(key.partition()));
        assert_eq!(RequestFrame::decode(&asked.encode()), Ok(asked));
        let told = Response::Where(Holding::Object { digest: 1, size: 2, values: 3 });
        let answer = ResponseFrame {
            view: 1,
            steady_ms: 2,
            durable_positions: None,
            floor: 3,
            purged: Some(Stamp(4)),
            stamp: 5,
            response: told,
        };
        assert_eq!(ResponseFrame::decode(&answer.encode()), Ok(answer));
        for cut in 0..bytes.len() {
            assert!(RequestFrame::decode(&bytes[..cut]).is_err());
        }
    }
}
