//! What a node has under way, and who waits for it.

use crate::disk::KeyId;
use crate::node::log::{Logged, Purpose};
use crate::queue::Us;
use crate::wire::Wanted;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::forward::WriteForwarder;
use ringfort_proto::kv::quorum::read::Read;
use ringfort_proto::kv::quorum::write::{PreWriteRead, Write};
use ringfort_proto::paxos::operation::Request;
use ringfort_proto::paxos::proposer::Proposer;
use ringfort_proto::paxos::read::FastRead;
use ringfort_proto::sink_id::SinkId;
use ringfort_proto::watch::feed::Cursor;

/// Who waits for a request.
#[derive(Debug, Clone)]
pub enum ReplyTo {
    /// A device.
    Client {
        /// Which.
        client: usize,
        /// Its turn.
        turn: u64,
    },
    /// A node that forwarded it.
    Node {
        /// Which.
        node: NodeId,
        /// Its job.
        job: u64,
    },
    /// A write that waits for what its device has seen to be here.
    Write {
        /// What is to be written.
        wanted: Box<Wanted>,
        /// The partition's floor before it was read.
        floor: u64,
        /// Until when.
        deadline: Us,
        read: PreWriteRead,
        /// Who waits for that.
        reply: Box<ReplyTo>,
    },
    /// The tracker of a watched bucket, which needs the reporter's copy included.
    Tracker {
        key: KeyId,
        reporter: Option<NodeId>,
    },
    /// The first copy of a key for a new sink.
    Copy { sink: SinkId, key: KeyId },
    /// The caching program.
    Program { key: KeyId },
    /// Nobody.
    Nobody,
}

/// What a job is about.
#[derive(Debug)]
pub enum Work {
    /// A write that this node minted.
    Write {
        /// The core.
        core: Box<Write>,
        /// The key.
        key: KeyId,
        /// What was asked for, to mint it again above a higher stamp.
        wanted: Box<Wanted>,
        /// What was minted, of which all that is sent has heard.
        dot: Dot,
        /// It is the same operation as an earlier one.
        is_repeat: bool,
        /// The log entry of what was minted last.
        entry: Option<Logged>,
        /// How many answers of the own journal are still to come. Only the last one covers the
        /// entry.
        own_syncs: u32,
    },
    /// A read.
    Read {
        /// The core.
        core: Box<Read>,
        /// The key.
        key: KeyId,
    },
    /// A write that an owner does.
    Forward {
        /// The core.
        core: WriteForwarder,
        /// What.
        wanted: Box<Wanted>,
        /// Until when.
        deadline: Us,
    },
    /// An owner is told what it missed.
    Hint {
        /// Who.
        to: NodeId,
        /// The key.
        key: KeyId,
    },
    /// A question about a partition on its way.
    StrongRequest {
        /// Which.
        partition: PartitionId,
        /// Its number there.
        question: u64,
    },
    /// A question about many partitions.
    Roots {
        /// Who.
        other: NodeId,
        /// With their epochs.
        partitions: Vec<(PartitionId, u64)>,
    },
    /// A question of a comparison.
    Compare {
        /// With whom.
        other: NodeId,
        /// Of what.
        partition: PartitionId,
        /// Its number there.
        question: u64,
    },
    /// The change log writes an object of its own.
    Own {
        core: Box<Write>,
        key: KeyId,
        purpose: Purpose,
        epoch: u64,
    },
    /// The proposer of a strong key.
    Propose {
        core: Box<Proposer<ReplyTo>>,
        key: KeyId,
    },
    /// The read of a strong key in one round.
    FastRead {
        core: FastRead,
        key: KeyId,
        deadline_ms: u64,
    },
    /// A request that another node proposes.
    HandOver {
        key: KeyId,
        request: Request,
        deadline_ms: u64,
    },
    /// A poll of an owner's feed.
    Poll {
        bucket: usize,
        after: Option<Cursor>,
    },
    /// A question about tombstones.
    Purge {
        /// Of which partition.
        partition: PartitionId,
    },
    /// Another owner is to merge what stands here.
    Mend {
        /// Who.
        other: NodeId,
        /// Of what.
        partition: PartitionId,
        /// The number that its comparison gave.
        question: u64,
    },
}

/// Something under way.
#[derive(Debug)]
pub struct Job {
    pub(super) work: Work,
    pub(super) reply: ReplyTo,
    /// The epoch in which it asks.
    pub(super) epoch: u64,
    /// The partition's floor before it read what it sends.
    pub(super) floor: u64,
    /// How far an owner's view has come by which it is of an older epoch.
    pub(super) ahead: usize,
    /// A read that begins again when this node's view has come as far.
    pub(super) begins_again: bool,
    /// For what is asked again by itself: when it counts as not answered.
    pub(super) given_up_at: Us,
    /// When its timer is set for.
    pub timer_at: Us,
}

impl Job {
    /// Nobody waits for it.
    pub fn new(work: Work) -> Self {
        Self {
            work,
            reply: ReplyTo::Nobody,
            epoch: 0,
            floor: 0,
            ahead: 0,
            begins_again: false,
            given_up_at: Us::MAX,
            timer_at: Us::MAX,
        }
    }

    /// When it wants to be called, in milliseconds.
    pub fn timeout(&self) -> Option<u64> {
        match &self.work {
            Work::Write { core, .. } | Work::Own { core, .. } => core.poll_timeout(),
            Work::Read { core, .. } => core.poll_timeout(),
            Work::Forward { core, .. } => core.poll_timeout(),
            Work::Propose { core, .. } => core.poll_timeout(),
            Work::FastRead { core, .. } => Some(core.deadline_ms()),
            Work::HandOver { deadline_ms, .. } => Some(*deadline_ms),
            _ => None,
        }
    }

    /// Whether it is a hint that nobody answered in time.
    pub fn is_given_up(&self, now: Us) -> bool {
        self.given_up_at <= now
    }

    /// Whether it delivers a hint.
    pub fn is_hint(&self) -> bool {
        matches!(self.work, Work::Hint { .. })
    }
}
