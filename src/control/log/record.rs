//! The records of the journal (write-ahead log) that stores the Raft log. Each change to the Raft
//! log is one record.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, EntryId, LogEntry};
use ringfort_base::codec;
use ringfort_base::codec::DecodeError;

/// The version of the stored format. Adding a variant or command does not change it. Version 1 held
/// the bare commands of a single node without Raft.
pub const VERSION: u8 = 3;
/// The tag that is included in the checksum, so that other data does not decode as a record.
pub const CONTEXT: &[u8] = b"control record";

/// One change to the Raft log. Variants are encoded by position, so append new ones and never
/// reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRecord {
    /// An appended entry.
    Entry(LogEntry),
    /// This node's new vote.
    Ballot(Ballot),
    /// The entry at `from_index` and all later ones are removed.
    Truncate { from_index: u64 },
    /// The entries up to [`Base::last_purged`] are in a snapshot. The record repeats the vote and the
    /// commit index, so that the earlier records of the journal can be removed.
    Base(Base),
    /// The entries up to and including this one are committed.
    Committed(EntryId),
}

/// The state of the log at a purge (the removal of old entries that a snapshot covers). A replay of
/// the journal can start from this state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The last purged entry.
    pub last_purged: EntryId,
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub last_committed: Option<EntryId>,
}

impl RaftRecord {
    pub fn seal(&self) -> Vec<u8> {
        codec::seal(VERSION, CONTEXT, self)
    }

    pub fn unseal(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, CONTEXT, bytes)
    }
}
