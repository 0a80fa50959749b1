//! Defines the Raft requests and responses that nodes exchange over the control lane (their
//! connection for Raft traffic). Each message is versioned and limited in size. It also carries the
//! cluster's generation, a number that rises each time an operator recovers the cluster. So a node
//! can reject messages from before a recovery.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, EntryId, LogEntry, Members, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::refusal::Refused;

/// The size limit of a message: a snapshot chunk or the largest command, plus framing.
pub(crate) const CONTROL_MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// The version of the wire format. Adding a variant does not change it.
const VERSION: u8 = 2;
/// The tag that is included in a request's checksum. Responses have another tag, so that a request
/// never decodes as a response, or the reverse. Both are part of the wire format.
pub const REQUEST_CONTEXT: &[u8] = b"control question";
pub const RESPONSE_CONTEXT: &[u8] = b"control answer";

/// A request as it is sent over the lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The cluster's generation, as the sender knows it.
    pub generation: u64,
    pub request: Request,
}

/// A request to another node of the Raft group. Variants are encoded by position, so append new
/// ones and never reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Requests the receiver's vote in an election.
    Vote {
        /// The candidate and its term.
        ballot: Ballot,
        /// The candidate's last entry.
        last_entry: Option<EntryId>,
    },
    /// Appends entries. A heartbeat has none.
    Append {
        ballot: Ballot,
        /// The entry that precedes the new ones in the leader's log.
        previous_entry: Option<EntryId>,
        entries: Vec<LogEntry>,
        /// The last entry that the leader has committed.
        last_committed: Option<EntryId>,
    },
    SnapshotChunk {
        ballot: Ballot,
        /// The last entry in the snapshot.
        last_entry: Option<EntryId>,
        /// The last membership in the snapshot.
        membership: MembershipEntry,
        offset: u64,
        bytes: Blob,
        is_last_chunk: bool,
    },
    /// Forwards an encoded command to the leader. The receiver never forwards it again.
    Propose(Blob),
    /// Requests a pre-vote: asks whether the receiver would vote for the sender, without raising
    /// any term.
    PreVoteCheck {
        /// The sender's last entry.
        last_entry: Option<EntryId>,
    },
    /// Requests the commit index, after a majority has confirmed the leader again.
    ReadIndex,
    /// Requests the leader's commit index and the age of its last contact with a majority.
    LeaderContact,
    /// Requests the receiver's [`Status`].
    Status,
    /// A heartbeat from a leader whose disk is slow.
    SlowDiskHeartbeat(Ballot),
    /// Asks whether the receiver is barred from voting because it has lost a part of its Raft log.
    /// Releases before 0.5.0 respond `Unable`.
    HasLostVote,
    /// A part of a large request. All parts of one request have the same transfer id. Releases
    /// before 0.6.0 know neither this variant nor those below it.
    Fragment {
        transfer_id: u64,
        offset: u32,
        bytes: Blob,
    },
    /// Makes the receiver handle the request that it has assembled from the fragments of this
    /// transfer.
    FinishTransfer { transfer_id: u64 },
    /// Sends a summary of the leader's log (its lineage) before the leader's first entries, so that
    /// the receiver can check that their logs have not diverged.
    Introduce { ballot: Ballot, lineage: LogSummary },
    /// Sends the sender's lineage and requests the receiver's, to find out whether their logs
    /// (histories) have diverged.
    CompareHistory(LogSummary),
}

/// A response as it is sent over the lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// The cluster's generation, as the responder knows it.
    pub generation: u64,
    pub response: Response,
}

/// The response to a [`Request`]. Variants are encoded by position, so append new ones and never
/// reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Vote {
        /// The responder's current vote.
        ballot: Ballot,
        granted: bool,
        /// The responder's last entry.
        last_entry: Option<EntryId>,
    },
    Appended(AppendOutcome),
    /// Responds to [`Request::SnapshotChunk`] with the responder's current vote.
    SnapshotChunk(Ballot),
    /// The leader must send the snapshot again from its first chunk.
    ResendSnapshot,
    Proposed(ProposalOutcome),
    /// Whether the pre-vote is granted: the responder has no live leader, and would vote for the
    /// sender.
    PreVoteGranted(bool),
    /// The commit index plus one.
    ReadIndex(u64),
    LeaderContact {
        /// Milliseconds since a majority last confirmed the leader.
        age_ms: u64,
        /// The commit index plus one.
        next_index: u64,
    },
    Status(Box<Status>),
    /// Acknowledges a request that has no other result.
    Ack,
    /// The sender's generation is outdated.
    OutdatedGeneration,
    /// The request cannot be served now, for this reason.
    Unable(String),
    HasLostVote(bool),
    /// The leader must send [`Request::Introduce`] first.
    NeedsIntroduction,
    /// Rejects [`Request::Introduce`], because the responder has applied entries that the leader
    /// lacks.
    Diverged,
    HistoryComparison(Box<Comparison>),
}

/// The responder's history and buckets, in response to [`Request::CompareHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub lineage: LogSummary,
    /// The buckets that the responder has created since the histories forked. Empty if they have
    /// not forked.
    pub buckets_since_fork: Vec<String>,
    /// The names and ids of all the responder's buckets. Some of them may be removed or replaced in
    /// the requester's history.
    pub buckets: Vec<(String, BucketId)>,
    /// A description of the responder's last audit entry.
    pub last_change: String,
}

/// The result of [`Request::Append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// All entries of the request are durable.
    All,
    /// The entries are durable up to this one.
    UpTo(Option<EntryId>),
    /// The responder's log lacks the entry that precedes the new ones.
    Conflict,
    /// The responder has voted in a later term, or for a leader that supersedes the sender.
    HigherVote(Ballot),
}

/// The outcome of a command. Every variant except `Done` and `Unknown` means that nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalOutcome {
    /// The command is committed, or changes nothing. Its effect is visible on a node that has
    /// applied all entries before `next_index`.
    Done {
        applied: Applied,
        next_index: u64,
    },
    Refused(Refused),
    NoSpace,
    NotLeader,
    Unavailable(String),
    /// The command may be in the log, but is not known to be committed.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Leader,
    Candidate,
    /// A follower that is a voter.
    Voter,
    Learner,
    /// Raft has stopped, and the process is about to exit.
    Ended,
}

impl Role {
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Candidate => "candidate",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Ended => "ended",
        }
    }
}

/// A node's report of its Raft state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub role: Role,
    /// The term of the node's last vote.
    pub term: u64,
    /// The last entry in the node's log.
    pub last_entry: Option<EntryId>,
    /// The index of the node's last applied entry plus one.
    pub next_index: u64,
    pub members: Members,
    pub leader: Option<u64>,
    /// Milliseconds since the node had contact with a leader that holds a majority.
    pub contact_age_ms: Option<u64>,
    pub generation: u64,
}

impl Request {
    /// Encodes this request in a frame of the given generation.
    pub(crate) fn seal(self, generation: u64) -> Vec<u8> {
        RequestFrame {
            generation,
            request: self,
        }
        .seal()
    }
}

impl RequestFrame {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, REQUEST_CONTEXT, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > CONTROL_MESSAGE_BYTES_MAX {
            return None;
        }
        codec::unseal(VERSION, REQUEST_CONTEXT, bytes).ok()
    }
}

impl ResponseFrame {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, RESPONSE_CONTEXT, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > CONTROL_MESSAGE_BYTES_MAX {
            return None;
        }
        codec::unseal(VERSION, RESPONSE_CONTEXT, bytes).ok()
    }
}
