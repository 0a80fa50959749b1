//! The records of the journal (write-ahead log) that stores the Raft log. Each change to the Raft
//! log is one record.

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, EntryId, LogEntry};
use ringfort_base::codec;
use ringfort_base::codec::DecodeError;

/// The version of the record format. Adding a variant to [`RaftRecord`] or to the state machine's
/// commands does not change the version. Version 1 predates Raft.
pub const VERSION: u8 = 3;
/// The tag that is included in the checksum, so that other data does not decode as a record.
pub const CHECKSUM_TAG: &[u8] = b"control record";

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
    /// The entries up to `last_purged` are in a snapshot. The record repeats the vote and the
    /// commit index, so that the journal's earlier records can be removed.
    PurgeCheckpoint(PurgeCheckpoint),
    /// The entries up to and including this one are committed.
    Committed(EntryId),
}

/// The state of the log at a purge (the removal of old entries that a snapshot covers). A replay of
/// the journal can start from this state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeCheckpoint {
    /// The last purged entry.
    pub last_purged: EntryId,
    /// This node's vote at the time of the purge.
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub last_committed: Option<EntryId>,
}

impl RaftRecord {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(VERSION, CHECKSUM_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_checked(VERSION, CHECKSUM_TAG, bytes)
    }
}
