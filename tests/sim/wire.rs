//! What travels: questions and answers between nodes, and between devices and nodes. As in the
//! product each question carries the partition's epoch and how far its sender's copy of the control
//! state has come.

use std::sync::Arc;

use crate::disk::KeyId;
use crate::queue::Us;
use ringfort_base::id::{NodeId, OpId, PartitionId};
use ringfort_proto::cluster::exchange::MerkleRoot;
use ringfort_proto::cluster::merkle::{LeafSet, Tree};
use ringfort_proto::kv::causal::{Context, Dot};
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::strong::cell::Ballot;
use ringfort_proto::paxos::operation::{Operation, Request};
use ringfort_proto::paxos::proposer::{AcceptorResponse, ProposalOutcome};
use ringfort_proto::watch::feed::{Cursor, FeedPage};

/// A write as a device sends it.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The key.
    pub key: KeyId,
    /// The operation, the same in every try.
    pub op: OpId,
    /// Whether the device named it.
    pub keyed: bool,
    /// What it has seen; `None` = nothing.
    pub basis: Option<Context>,
    /// A new value, or none.
    pub delete: bool,
}

impl Wanted {
    /// Some of the devices that have read nothing want to replace whatever is there; the others
    /// leave it beside their value.
    pub fn replaces_all(&self) -> bool {
        self.basis.is_none() && self.op.0.is_multiple_of(4)
    }
}

/// A question of one node to another.
#[derive(Debug, Clone)]
pub enum Ask {
    /// Merge this into what you hold; the number comes back with the answer.
    Merge(KeyId, Arc<Object>, u32),
    /// What do you hold, in short?
    Digest(KeyId),
    /// What do you hold?
    Object(KeyId),
    /// Do this in my place.
    Forward(Box<Wanted>, Us),
    /// A page of a partition's objects behind this place.
    PageOfObjects(PartitionId, Option<KeyId>),
    /// A page of their fingerprints.
    PageOfDigests(PartitionId, Option<KeyId>),
    /// These objects.
    These(PartitionId, Vec<KeyId>),
    /// What do you hold of these partitions, each in the epoch that I know, of what I own too?
    Roots(Vec<(PartitionId, u64)>),
    /// The leaves of a partition's tree, of what I own too.
    Leaves(PartitionId),
    /// A page of the fingerprints in some leaves.
    PageOfLeaves(PartitionId, LeafSet, Option<KeyId>),
    /// The fingerprints of what is newest at these places.
    DigestsOf(PartitionId, Vec<KeyId>),
    /// Which of these tombstones may go? Raise your floor to this, and refuse where it is as high
    /// already.
    Tombstones(PartitionId, u64, Vec<(KeyId, u64)>),
    /// All members have raised their floors: remove these, where they are unchanged.
    Purge(PartitionId, u64, Vec<(KeyId, u64)>),
    /// Which keys of this bucket became durable behind this position?
    Changes(usize, Option<Cursor>),
    /// A merge, with the log entry that the owner must hold too.
    Logged(KeyId, Arc<Object>, Box<Self>),
    /// Promise this ballot.
    Prepare(KeyId, Ballot),
    /// Accept this cell.
    Accept(KeyId, Arc<Object>),
    /// Propose this in my place, within so many milliseconds.
    HandOver(KeyId, Box<Request>, u64),
}

/// Why a node does not answer a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// The question is of an older epoch; nothing was done.
    Stale,
    /// This node may not do that; nothing was done.
    NotOwner,
    /// It cannot do it yet; nothing was done.
    NotYet,
    /// What was sent was read below the floor that the answer tells.
    BelowFloor,
}

/// How a write ended for whoever forwarded it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// On enough disks.
    Ok(Context),
    /// Nothing was stored anywhere.
    Failed(String),
    /// It may be stored.
    Unknown(String),
}

/// An answer.
#[derive(Debug, Clone)]
pub enum Tell {
    /// Merged and durable; in an lww bucket this is what stands there now.
    Held(Option<(Stamp, Dot)>, u32),
    /// In short.
    Digest(Option<(Context, Option<(Stamp, Dot)>)>),
    /// What is held.
    Object(Option<Arc<Object>>),
    /// A forward has come.
    Received,
    /// A forward has ended.
    Ended(Ended),
    /// No.
    Refused(Why),
    /// Objects, and whether more follow.
    Objects(Vec<(KeyId, Arc<Object>)>, bool),
    /// Fingerprints, and whether more follow.
    Digests(Vec<(KeyId, u64)>, bool),
    /// What is held of partitions, in the order asked for.
    Roots(Vec<Option<MerkleRoot>>),
    /// A tree.
    Leaves(Tree),
    /// The floor is raised; and of each tombstone whether it may go.
    Agreed(Vec<bool>),
    /// Tombstones are removed.
    Removed,
    /// The answer to a poll.
    Changes(Box<FeedPage>),
    /// An answer to a proposer.
    Vote(Ballot, AcceptorResponse),
    /// A request that was handed over has ended.
    Decided(Box<ProposalOutcome>),
}

/// Everything that travels.
#[derive(Debug, Clone)]
pub enum Word {
    /// A node asks.
    Ask {
        /// Who.
        from: NodeId,
        /// Which of its jobs.
        job: u64,
        /// The partition's epoch in its view.
        epoch: u64,
        /// How far its view has come.
        view: usize,
        /// Its steady clock.
        steady_ms: u64,
        /// The partition's floor when it read what it sends; of one that asks for objects, its
        /// floor now.
        floor: u64,
        /// What.
        ask: Ask,
    },
    /// A node answers.
    Tell {
        /// Who.
        from: NodeId,
        /// The job that asked.
        job: u64,
        /// How far its view has come.
        view: usize,
        /// Its steady clock.
        steady_ms: u64,
        /// Its floor of the partition that was asked about, before it read what it tells.
        floor: u64,
        /// The highest stamp of what was purged there, as far as it knows.
        purged: Option<Stamp>,
        /// What.
        tell: Tell,
    },
    /// The node is not there: its machine says so.
    Unreachable {
        /// Who.
        from: NodeId,
        /// The job that asked.
        job: u64,
    },
    /// A device reads.
    Read {
        /// The device.
        client: usize,
        /// Its turn.
        turn: u64,
        /// The key.
        key: KeyId,
        /// All owners' answers are wanted.
        all: bool,
    },
    /// A device writes.
    Write {
        /// The device.
        client: usize,
        /// Its turn.
        turn: u64,
        /// What.
        wanted: Box<Wanted>,
    },
    /// A device asks about a strong key.
    Strong {
        client: usize,
        turn: u64,
        key: KeyId,
        operation: Operation,
    },
    /// It gets the answer.
    Decided {
        turn: u64,
        end: Box<ProposalOutcome>,
    },
    /// A device gets what it read.
    Found {
        /// Its turn.
        turn: u64,
        /// What is there; an error is why nobody knows.
        found: Result<Option<Arc<Object>>, String>,
    },
    /// A device learns what became of its write.
    Became {
        /// Its turn.
        turn: u64,
        /// What.
        ended: Ended,
    },
}

impl Word {
    /// For an answer to a device: its turn.
    pub fn turn(&self) -> Option<u64> {
        match self {
            Self::Found { turn, .. } | Self::Became { turn, .. } | Self::Decided { turn, .. } => {
                Some(*turn)
            }
            _ => None,
        }
    }
}
