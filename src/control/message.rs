//! Defines the requests and responses of the control lane. Each is versioned and bounded. Each
//! carries the cluster's generation, so messages from before a recovery no longer count.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Id, Line, Members, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_proto::control::history::Lineage;
use ringfort_proto::control::{Applied, Refused};

/// The size limit of a message: a snapshot chunk or the largest command, plus framing.
pub(crate) const CONTROL_WORD_BYTES_MAX: usize = 1024 * 1024;

/// A new variant does not change the format.
const VERSION: u8 = 2;
pub const QUESTION: &[u8] = b"control question";
pub const ANSWER: &[u8] = b"control answer";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// The cluster's generation, as the sender knows it.
    pub generation: u64,
    pub ask: Request,
}

/// Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Vote {
        /// The candidate and its term.
        ballot: Ballot,
        /// The candidate's last entry.
        last: Option<Id>,
    },
    /// Appends entries. A heartbeat has none.
    Append {
        ballot: Ballot,
        before: Option<Id>,
        lines: Vec<Line>,
        committed: Option<Id>,
    },
    /// A chunk of a snapshot.
    Piece {
        ballot: Ballot,
        /// The last entry in the snapshot.
        last: Option<Id>,
        /// The last membership in it.
        membership: MembershipEntry,
        offset: u64,
        bytes: Blob,
        /// This is the last chunk.
        done: bool,
    },
    /// A command to commit. It is never forwarded again.
    Propose(Blob),
    /// The pre-vote: asks whether the receiver still hears from a leader.
    HearLeader {
        /// The sender's last entry.
        last: Option<Id>,
    },
    /// Asks for the commit index, freshly confirmed by a majority.
    ReadIndex,
    /// Asks when the leader last heard from a majority, and for its commit index.
    Contact,
    Status,
    /// A heartbeat from a leader whose disk is slow.
    StillLeads(Ballot),
    /// Asks whether the receiver has lost its vote with a part of its journal. Releases before
    /// 0.5.0 respond `Unable`.
    HasLostVote,
    /// A part of a large request. Releases before 0.6.0 do not know this variant, or the later
    /// ones.
    Fragment {
        transfer: u64,
        offset: u32,
        bytes: Blob,
    },
    /// Stands for the request that the fragments of this transfer make up.
    Assembled {
        transfer: u64,
    },
    /// Precedes a leader's entries, so that the receiver can check that they continue its history.
    Introduce {
        ballot: Ballot,
        lineage: Lineage,
    },
    /// Asks how the receiver's history relates to the sender's.
    Compare(Lineage),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// The cluster's generation, as the responder knows it.
    pub generation: u64,
    pub answer: Response,
}

/// Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Vote {
        /// The responder's current vote.
        ballot: Ballot,
        granted: bool,
        /// The responder's last entry.
        last: Option<Id>,
    },
    Appended(Appended),
    /// To [`Request::Piece`]: the responder's current vote.
    Piece(Ballot),
    /// To [`Request::Piece`]: the transfer must restart.
    PieceFromStart,
    Proposed(Proposed),
    /// To [`Request::HearLeader`]: whether the responder hears no leader and would vote for the
    /// sender.
    HearNone(bool),
    /// The commit index plus one.
    ReadIndex(u64),
    Contact {
        /// Milliseconds since the leader heard from a majority.
        age_ms: u64,
        /// The commit index plus one.
        next: u64,
    },
    Status(Box<Status>),
    Heard,
    /// The sender's generation is outdated.
    Over,
    /// The request cannot be served now, for this reason.
    Unable(String),
    HasLostVote(bool),
    /// The leader must send [`Request::Introduce`] first.
    NotIntroduced,
    /// To [`Request::Introduce`]: the responder has applied entries that the leader lacks.
    Diverged,
    Compared(Box<Comparison>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub lineage: Lineage,
    /// The responder's buckets that it has created since the histories forked, if they did.
    pub own_buckets: Vec<String>,
    /// The names and ids of all its buckets. The requester's history may have removed or replaced
    /// some.
    pub buckets: Vec<(String, BucketId)>,
    /// Its last audit entry, as a phrase.
    pub last_change: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    All,
    /// The entries are durable up to this one.
    UpTo(Option<Id>),
    /// The preceding entry is missing.
    Conflict,
    /// The responder has a higher vote.
    Higher(Ballot),
}

/// The outcome of a command. After anything but `Done` and `Unknown`, nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposed {
    /// It is committed, or changes nothing. It is visible on a node that has applied all entries
    /// before `next`.
    Done {
        applied: Applied,
        next: u64,
    },
    Refused(Refused),
    NoSpace,
    NotLeader,
    Unavailable(String),
    /// It was logged, and is not known to be committed.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Leader,
    Candidate,
    Voter,
    Learner,
    /// Raft has stopped, and the process is about to exit.
    Ended,
}

impl Role {
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Candidate => "candidate",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Ended => "ended",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub role: Role,
    /// The term of its last vote.
    pub term: u64,
    /// Its last entry.
    pub last: Option<Id>,
    /// The index of its last applied entry plus one.
    pub next: u64,
    pub members: Members,
    pub leader: Option<u64>,
    /// Milliseconds since it had contact with a leader that holds a majority.
    pub contact_ms: Option<u64>,
    pub generation: u64,
}

impl RequestFrame {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, QUESTION, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        bounded(bytes).and_then(|bytes| codec::unseal(VERSION, QUESTION, bytes).ok())
    }
}

impl ResponseFrame {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, ANSWER, self)
    }

    /// Returns `None` for an invalid or oversized frame.
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        bounded(bytes).and_then(|bytes| codec::unseal(VERSION, ANSWER, bytes).ok())
    }
}

fn bounded(bytes: &[u8]) -> Option<&[u8]> {
    (bytes.len() <= CONTROL_WORD_BYTES_MAX).then_some(bytes)
}
