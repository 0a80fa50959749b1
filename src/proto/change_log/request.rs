//! The requests that nodes send each other about sinks. Variants are encoded by position, so append
//! new ones and never reorder.

use serde::{Deserialize, Serialize};

use super::change::LoggedChange;
use super::entry::{EntryId, Segment};
use super::progress::DeliveryProgress;
use super::tally::Tally;
use crate::sink_id::SinkId;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkRequest {
    Status,
    /// Writes the receiver's unsaved delivery progress to a quorum.
    Save,
    /// Asks how many entries wait or are parked in the partitions that the receiver delivers.
    CountOutstanding {
        feed: SinkId,
        log: BucketId,
    },
    /// Asks which entries of these hours the receiver stores.
    ListStored {
        log: BucketId,
        first_hour: u64,
        last_hour: u64,
    },
    /// Asks for a page of the parked entries: those set aside until an operator retries or drops
    /// them.
    Parked {
        sink: String,
        after: Option<EntryId>,
        limit: usize,
    },
    /// Leases waiting entries to a consumer.
    Take {
        sink: String,
        limit: usize,
        bytes_max: usize,
        lease_ms: u64,
    },
    /// Records the entries of a lease as delivered, except the refused ones.
    Confirm {
        sink: String,
        lease: u64,
        refused: Vec<(EntryId, String)>,
    },
    Release {
        sink: String,
        lease: u64,
    },
    /// Removes the entries of these keys from a lease, so that confirming the lease leaves them
    /// undelivered. Each key comes with the id of its log.
    Withhold {
        sink: String,
        lease: u64,
        keys: Vec<(BucketId, Blob)>,
    },
    /// Like [`Self::Parked`], but lists the entries that await delivery.
    Waiting {
        sink: String,
        after: Option<EntryId>,
        limit: usize,
    },
    /// Like [`Self::Parked`], but lists the entries of a lease. A lease that has ended has no
    /// entries.
    Leased {
        sink: String,
        lease: u64,
    },
    /// Asks for the next page of keys of a strong bucket whose outbox on the receiver holds changes
    /// that are yet to be logged.
    Outboxes {
        bucket: BucketId,
        after: Blob,
    },
    /// Passes on the progress that an operator's command has just saved, because that write may
    /// reach the receiver's own disk only later.
    MergeProgress {
        segment: Segment,
        progress: DeliveryProgress,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkResponse {
    /// The node cannot answer at the moment, or failed to save its progress.
    Unavailable,
    Status(Status),
    /// The number of waiting and parked entries, and the members that the node sees as up (see
    /// [`Status::up`]).
    OutstandingCount(u64, Vec<NodeId>),
    Stored(Vec<(Segment, Tally)>),
    /// The parked entries with their reasons.
    Parked(Vec<(EntryId, String)>),
    Taken {
        lease: u64,
        changes: Vec<(EntryId, LoggedChange)>,
    },
    Done,
    UnknownLease,
    /// The next keys that have an outbox. The list is empty at the end of the bucket.
    Outboxes(Vec<Blob>),
}

/// The size of the change logs on one node, and each sink's backlog in the partitions that the node
/// delivers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub bytes: u64,
    pub bytes_max: u64,
    pub sinks: Vec<Backlog>,
    /// The members that this node sees as up. Each partition has exactly one sender only if all
    /// nodes have the same list.
    pub up: Vec<NodeId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub sink: String,
    pub waiting: u64,
    pub parked: u64,
    /// When the oldest waiting entry was logged, by the wall clock.
    pub oldest_ms: Option<u64>,
    /// The estimated hours until the logs are full, if the backlog keeps growing.
    pub hours_left: Option<u64>,
    pub last_error: Option<String>,
}
