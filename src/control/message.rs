//! Defines the requests and responses that the nodes of the Raft group exchange. Each message is
//! versioned and limited in size. It also carries the cluster's generation, which each disaster
//! recovery increments. A node can therefore reject messages from before a recovery.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, EntryId, LogEntry, Members, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::refusal::Refused;

/// The size limit of a message. It leaves room for a snapshot chunk or the largest command, plus
/// framing.
pub(crate) const CONTROL_MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// The version of the wire format. Adding a request or response variant does not change the
/// version.
const WIRE_VERSION: u8 = 2;
/// The tag that is included in a request's checksum. Responses use a different tag, so a request
/// never decodes as a response, or the reverse. Both tags are part of the wire format.
pub const REQUEST_CHECKSUM_TAG: &[u8] = b"control question";
pub const RESPONSE_CHECKSUM_TAG: &[u8] = b"control answer";

/// A request with the sender's generation, as it is sent on the wire.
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
    /// Requests the read index for a linearizable read: the commit index plus one. The leader first
    /// confirms with a majority that it still leads.
    ReadIndex,
    /// Requests the leader's commit index and the age of its last contact with a majority.
    LeaderContact,
    /// Requests the receiver's [`Status`].
    Status,
    /// A heartbeat from a leader whose disk is slow. It only resets the receiver's election timer.
    SlowDiskHeartbeat(Ballot),
    /// Asks whether the receiver is barred from voting because it has lost a part of its Raft log.
    /// Releases before 0.5.0 respond `Unable`.
    HasLostVote,
    /// A fragment of a large request. All fragments of one request have the same transfer id.
    ///
    /// This variant and all later ones were added in release 0.6.0.
    Fragment {
        transfer_id: u64,
        offset: u32,
        bytes: Blob,
    },
    /// Ends a transfer. The receiver joins its fragments, and handles the resulting request.
    FinishTransfer { transfer_id: u64 },
    /// Sends a summary of the leader's log, before the leader sends any entries. The receiver uses
    /// the summary to check that the two logs have not diverged.
    Introduce {
        ballot: Ballot,
        log_summary: LogSummary,
    },
    /// Exchanges log summaries with the receiver, to detect whether the two logs have diverged.
    CompareHistory(LogSummary),
}

/// A response with the responder's generation, as it is sent on the wire.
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
        is_granted: bool,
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
    /// The request carried an outdated generation.
    OutdatedGeneration,
    /// The responder cannot serve the request now. The string is the reason.
    Unable(String),
    /// Whether the responder is barred from voting because it has lost a part of its Raft log.
    HasLostVote(bool),
    /// The leader must send its log summary ([`Request::Introduce`]) before it sends entries.
    NeedsIntroduction,
    /// Rejects [`Request::Introduce`], because the responder has applied entries that the leader
    /// lacks.
    Diverged,
    HistoryComparison(Box<HistoryComparison>),
}

/// The responder's log summary and buckets, in response to [`Request::CompareHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryComparison {
    pub log_summary: LogSummary,
    /// The names of the buckets that the responder has created since the two logs diverged. Empty
    /// if the logs have not diverged.
    pub buckets_since_fork: Vec<String>,
    /// The names and ids of all the responder's buckets. The requester uses them to find buckets
    /// that it has removed or replaced, but that the responder still has.
    pub buckets: Vec<(String, BucketId)>,
    /// A description of the responder's last audit entry.
    pub last_change_description: String,
}

/// The result of [`Request::Append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// All entries of the request are durable.
    All,
    /// Only the entries up to the given entry are durable.
    UpTo(Option<EntryId>),
    /// The responder's log lacks the entry that precedes the new ones.
    Conflict,
    /// The responder has voted in a later term, or for a leader that supersedes the sender.
    HigherVote(Ballot),
}

/// The outcome of a proposed command. Every variant except `Done` and `Unknown` means that nothing
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalOutcome {
    /// The command is committed, or would not change the state. Its effect is visible on a node
    /// that has applied all entries before `next_index`.
    Done {
        applied: Applied,
        next_index: u64,
    },
    Refused(Refused),
    /// The leader has no disk space for the log entry.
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
    /// Raft has shut down, or has stopped with a fatal error.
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
    /// The index of the next entry that the node will apply.
    pub next_index: u64,
    pub members: Members,
    pub leader: Option<u64>,
    /// Milliseconds since the node's last contact with a leader that was supported by a majority.
    pub contact_age_ms: Option<u64>,
    pub generation: u64,
}

impl Request {
    /// Encodes this request in a frame of the given generation.
    pub(crate) fn encode(self, generation: u64) -> Vec<u8> {
        RequestFrame {
            generation,
            request: self,
        }
        .encode()
    }
}

impl RequestFrame {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(WIRE_VERSION, REQUEST_CHECKSUM_TAG, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > CONTROL_MESSAGE_BYTES_MAX {
            return None;
        }
        codec::decode_checked(WIRE_VERSION, REQUEST_CHECKSUM_TAG, bytes).ok()
    }
}

impl ResponseFrame {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(WIRE_VERSION, RESPONSE_CHECKSUM_TAG, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > CONTROL_MESSAGE_BYTES_MAX {
            return None;
        }
        codec::decode_checked(WIRE_VERSION, RESPONSE_CHECKSUM_TAG, bytes).ok()
    }
}
