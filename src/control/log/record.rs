//! The records of the control journal, one for each change to the Raft log.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Id, Line};
use ringfort_base::codec;
use ringfort_base::codec::DecodeError;

/// The stored format. A new variant or command does not change it. Format 1 held the bare commands
/// of a single node without Raft.
pub const VERSION: u8 = 3;
pub const CONTEXT: &[u8] = b"control record";

/// Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// An appended entry.
    Line(Line),
    Ballot(Ballot),
    /// This entry and all later ones are removed.
    Truncate {
        since: u64,
    },
    /// Entries up to here are in a snapshot. It repeats the vote and commit index, so that earlier
    /// records can be purged.
    Base(Base),
    /// Entries up to here are committed.
    Committed(Id),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The last purged entry.
    pub purged: Id,
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub committed: Option<Id>,
}

impl Record {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, CONTEXT, self)
    }

    pub fn unseal(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, CONTEXT, bytes)
    }
}
