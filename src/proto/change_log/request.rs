//! The requests between nodes about sinks. Variants are appended, never reordered.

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
    /// Saves the progress that the node knows.
    Save,
    /// How many entries wait or are parked in the partitions that the node leads.
    Open {
        feed: SinkId,
        log: BucketId,
    },
    /// Which entries of these hours the node holds.
    Held {
        log: BucketId,
        first_hour: u64,
        last_hour: u64,
    },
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
    /// Takes the entries of these keys, each with its log, out of a lease.
    Withhold {
        sink: String,
        lease: u64,
        keys: Vec<(BucketId, Blob)>,
    },
    /// As [`Self::Parked`], for the entries that wait.
    Waiting {
        sink: String,
        after: Option<EntryId>,
        limit: usize,
    },
    /// As [`Self::Parked`], for the entries of a lease. It has none once it has ended.
    Leased {
        sink: String,
        lease: u64,
    },
    /// The next keys of a strong bucket that have an outbox in the node's copy.
    Outboxes {
        bucket: BucketId,
        after: Blob,
    },
    /// The progress that an operator's order has just saved. The node's own disk may get it only
    /// later.
    Learn {
        segment: Segment,
        progress: DeliveryProgress,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkResponse {
    /// The node does not know at the moment, or could not save.
    NotNow,
    Status(Status),
    /// The number of waiting and parked entries, and [`Status::up`].
    Open(u64, Vec<NodeId>),
    Held(Vec<(Segment, Tally)>),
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

/// The logs on one node, and the backlog of the partitions that it sends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub bytes: u64,
    pub bytes_max: u64,
    pub sinks: Vec<Backlog>,
    /// The members that this node sees as up. Each partition has exactly one sender only if all
    /// nodes agree on that.
    pub up: Vec<NodeId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub sink: String,
    pub waiting: u64,
    pub parked: u64,
    /// When the oldest waiting entry was logged, by the wall clock.
    pub oldest_ms: Option<u64>,
    pub hours_left: Option<u64>,
    pub last_error: Option<String>,
}
