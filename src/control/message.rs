//! Defines the requests and responses of the control lane. Each is versioned and bounded. Each carries the cluster's
//! generation, so messages from before a recovery no longer count.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Id, Line, Members, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::Blob;
use ringfort_proto::control::{Applied, Refused};

/// Bytes of one message of the control group: a piece, or one largest command, with all that is around it.
pub(crate) const CONTROL_WORD_BYTES_MAX: usize = 1024 * 1024;

/// The format: a new variant is no new format.
const VERSION: u8 = 2;
/// Told apart from other sealed bytes.
pub const QUESTION: &[u8] = b"control question";
/// See [`QUESTION`].
pub const ANSWER: &[u8] = b"control answer";

/// A question with the generation of who asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFrame {
    /// Of the cluster, as far as who asks knows.
    pub generation: u64,
    pub ask: Request,
}

/// What is asked. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Vote {
        /// For whom, in which term.
        ballot: Ballot,
        /// The candidate's last entry.
        last: Option<Id>,
    },
    /// To take entries, or none in a heartbeat.
    Append {
        ballot: Ballot,
        before: Option<Id>,
        lines: Vec<Line>,
        /// How far the log is committed.
        committed: Option<Id>,
    },
    /// To take a piece of a snapshot.
    Piece {
        ballot: Ballot,
        /// The last entry in the snapshot.
        last: Option<Id>,
        /// The last membership in it.
        membership: MembershipEntry,
        offset: u64,
        bytes: Blob,
        /// It is the last one.
        done: bool,
    },
    /// To commit a command. Never forwarded any further.
    Propose(Blob),
    /// Whether a leader is heard. Asked before an election.
    HearLeader {
        /// The last entry of who asks.
        last: Option<Id>,
    },
    /// How far everything acked is committed, as a majority confirms now.
    ReadIndex,
    /// When the leader last heard a majority, and how far it is.
    Contact,
    Status,
    /// No question: the leader still leads, its disk is slow.
    StillLeads(Ballot),
}

/// An answer with the generation of who gives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseFrame {
    /// Of the cluster, as far as who answers knows.
    pub generation: u64,
    pub answer: Response,
}

/// The answers. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Vote`].
    Vote {
        /// Whom the one asked votes for now.
        ballot: Ballot,
        /// Whether it is the one who asked.
        granted: bool,
        /// Its last entry.
        last: Option<Id>,
    },
    /// To [`Request::Append`].
    Appended(Appended),
    /// To [`Request::Piece`]: whom it votes for now.
    Piece(Ballot),
    /// To [`Request::Piece`]: it must begin from the start.
    PieceFromStart,
    /// To [`Request::Propose`].
    Proposed(Proposed),
    /// To [`Request::HearLeader`]: it hears none and would vote for who asks.
    HearNone(bool),
    /// To [`Request::ReadIndex`]: the next entry after all that are committed.
    ReadIndex(u64),
    /// To [`Request::Contact`].
    Contact {
        /// Milliseconds since a majority was heard.
        age_ms: u64,
        /// The next entry after all that are committed.
        next: u64,
    },
    /// To [`Request::Status`].
    Status(Box<Status>),
    Heard,
    /// The generation of who asks is over.
    Over,
    /// It cannot be answered now, for this reason.
    Unable(String),
}

/// What became of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    All,
    /// They are durable up to this one.
    UpTo(Option<Id>),
    /// The entry before them is not there.
    Conflict,
    /// Somebody else was voted for.
    Higher(Ballot),
}

/// What became of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposed {
    /// It is committed, or changes nothing; who has all entries before `next` shows it.
    Done {
        /// What it brought about.
        applied: Applied,
        next: u64,
    },
    /// It is refused; nothing changed.
    Refused(Refused),
    /// There is no room; nothing changed.
    NoSpace,
    /// The one asked does not lead; nothing changed.
    NotLeader,
    /// For this reason; nothing changed.
    Unavailable(String),
    /// It was logged, and is not known to be committed.
    Unknown,
}

/// What a node is in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It orders the commands.
    Leader,
    /// It stands for election.
    Candidate,
    Voter,
    Learner,
    /// It ended, and the process with it.
    Ended,
}

impl Role {
    /// For people.
    #[must_use]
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

/// How a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub role: Role,
    /// Of the last vote.
    pub term: u64,
    /// Its last entry.
    pub last: Option<Id>,
    /// The next entry after those that its state has.
    pub next: u64,
    /// Who is in the group, as far as it knows.
    pub members: Members,
    /// Whom it takes for the leader.
    pub leader: Option<u64>,
    /// Milliseconds since it had contact with a leader that holds a majority.
    pub contact_ms: Option<u64>,
    pub generation: u64,
}

impl RequestFrame {
    /// Its bytes.
    #[must_use]
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, QUESTION, self)
    }

    /// Reverses [`RequestFrame::seal`]; none for anything else, and for what is too large.
    #[must_use]
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        bounded(bytes).and_then(|bytes| codec::unseal(VERSION, QUESTION, bytes).ok())
    }
}

impl ResponseFrame {
    /// Its bytes.
    #[must_use]
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, ANSWER, self)
    }

    /// Reverses [`ResponseFrame::seal`]; none for anything else, and for what is too large.
    #[must_use]
    pub fn unseal(bytes: &[u8]) -> Option<Self> {
        bounded(bytes).and_then(|bytes| codec::unseal(VERSION, ANSWER, bytes).ok())
    }
}

fn bounded(bytes: &[u8]) -> Option<&[u8]> {
    (bytes.len() <= CONTROL_WORD_BYTES_MAX).then_some(bytes)
}
