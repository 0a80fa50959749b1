//! The journal is a node's write-ahead log and its durable source of truth. It consists of
//! preallocated, append-only *segment* files, which hold commit groups. A *commit group* (or just
//! *group*) is a batch of records that is written and synced together. Each group carries a hash of
//! all earlier groups. Only one group is in flight at a time, and it is acknowledged after its
//! `fdatasync`. The caller defines what the records mean.
//!
//! - [`mod@format`]: the byte layout of segments and groups.
//! - [`superblock`]: records which node owns the journal, and where replay starts.
//! - [`log`]: appends and syncs groups, and starts and removes segments.
//! - [`recovery`]: opens a log from its files, or rejects them as corrupt.
//! - [`writer`]: the thread that owns a log and commits the submitted records.
//! - [`needed`]: tracks the segments that are needed to reopen the journal.
//! - [`salvage`]: reads the intact groups of a damaged journal, for a repair.

pub mod format;
pub mod log;
pub mod needed;
pub mod recovery;
pub mod salvage;
pub mod superblock;
#[cfg(test)]
mod tests;
pub mod writer;

use std::io;

use serde::{Deserialize, Serialize};

/// A position in the journal, at the boundary between two groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The segment's number, from 1.
    pub segment_number: u64,
    /// Bytes from the segment's start.
    pub offset: u64,
    /// The number of the group that begins here, from 1.
    pub group_number: u64,
    /// The hash over all earlier groups. The group that begins here must carry this hash in its
    /// header.
    pub chain_hash: [u8; 16],
}

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A read failed, or a write failed before the journal was in use. No stored data changed.
    #[error("the journal failed while {doing}: {source}")]
    Io {
        /// The operation that failed, as a phrase that follows "while".
        doing: &'static str,
        source: io::Error,
    },
    /// A write or sync failed, so the state of the disk is unknown. The process must exit.
    #[error(
        "the journal could not be made durable: {source}; what of the last group is on disk is unknown"
    )]
    Poisoned { source: io::Error },
    /// The write did not happen and may be retried.
    #[error("the disk has no room for the journal: {source}; nothing was stored")]
    NoSpace { source: io::Error },
    /// The files no longer hold the data that was synced to them. `place` names the damaged file or
    /// part. Nothing was changed.
    #[error("the journal is corrupt in {place}: {reason}; nothing was changed")]
    Corrupt { place: String, reason: String },
}

impl JournalError {
    pub fn io(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            doing: operation,
            source,
        }
    }

    fn corrupt(place: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Corrupt {
            place: place.into(),
            reason: reason.into(),
        }
    }
}

/// What recovery found and repaired when it opened a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub replayed_groups: u64,
    pub replayed_records: u64,
    /// The number of the last complete group.
    pub last_group: u64,
    /// A partially written (torn) last group that recovery removed. This is normal after a power
    /// cut during a write.
    pub truncated_group: Option<TruncatedGroup>,
    /// Descriptions of the repaired damage, other than the normal effects of a power cut.
    pub repairs: Vec<String>,
}

/// A partially written (torn) last group that recovery removed by overwriting it with zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TruncatedGroup {
    pub group_number: u64,
    /// The number of bytes that were zeroed.
    pub zeroed_bytes: u64,
    /// The record count, if the header is readable. None of these records was acknowledged.
    pub record_count: Option<u32>,
}

/// The sizes of a journal's first segment and of all later segments.
#[derive(Debug, Clone, Copy)]
pub struct SegmentSizes {
    pub first_segment_bytes: u64,
    pub later_segment_bytes: u64,
}
