//! The requests that nodes send each other about sinks, which deliver the entries of a bucket's
//! change log to other systems. "The receiver" is the node that gets the request. Variants are
//! encoded by position, so append new ones and never reorder.

use serde::{Deserialize, Serialize};

use super::change::LoggedChange;
use super::entry::{EntryId, Segment};
use super::progress::DeliveryProgress;
use super::tally::EntryNumberSet;
use crate::sink_id::SinkId;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkRequest {
    Status,
    /// Writes the receiver's unsaved delivery progress to a quorum.
    SaveProgress,
    /// Asks how many entries wait or are parked in the partitions that the receiver delivers.
    CountOutstanding {
        /// The subscription of one sink to one bucket.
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
    ListParked {
        sink: String,
        after: Option<EntryId>,
        limit: usize,
    },
    /// Leases waiting entries to a consumer.
    LeaseEntries {
        sink: String,
        limit: usize,
        bytes_max: usize,
        lease_ms: u64,
    },
    /// Records the entries of a lease as delivered, except those in `refused`, each of which comes
    /// with the consumer's reason.
    ConfirmLease {
        sink: String,
        lease: u64,
        refused: Vec<(EntryId, String)>,
    },
    /// Ends a lease and leaves its entries undelivered.
    ReleaseLease {
        sink: String,
        lease: u64,
    },
    /// Removes the entries of these keys from a lease, so that confirming the lease leaves them
    /// undelivered. Each key comes with the id of its log.
    WithholdKeys {
        sink: String,
        lease: u64,
        keys: Vec<(BucketId, Blob)>,
    },
    /// Like [`Self::ListParked`], but lists the entries that await delivery.
    ListWaiting {
        sink: String,
        after: Option<EntryId>,
        limit: usize,
    },
    /// Like [`Self::ListParked`], but lists the entries of a lease. A lease that has ended has no
    /// entries.
    ListLeased {
        sink: String,
        lease: u64,
    },
    /// Asks for the next page of the receiver's keys that have an outbox. In a strongly consistent
    /// bucket, a key's outbox holds its changes that are yet to be written to the change log.
    ListOutboxKeys {
        bucket: BucketId,
        after: Blob,
    },
    /// Passes on the delivery progress that an operator's command has just saved to a quorum. The
    /// receiver's own replica may get that write only later.
    MergeProgress {
        segment: Segment,
        progress: DeliveryProgress,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkResponse {
    /// The node cannot answer at the moment, or failed to save its progress.
    Unavailable,
    Status(NodeSinkStatus),
    /// The number of waiting and parked entries, and the members that the node sees as up (see
    /// [`NodeSinkStatus::members_up`]).
    OutstandingCount(u64, Vec<NodeId>),
    StoredEntries(Vec<(Segment, EntryNumberSet)>),
    /// The parked entries with their reasons.
    Parked(Vec<(EntryId, String)>),
    Leased {
        lease: u64,
        changes: Vec<(EntryId, LoggedChange)>,
    },
    Done,
    UnknownLease,
    /// The next keys that have an outbox. The list is empty at the end of the bucket.
    OutboxKeys(Vec<Blob>),
}

/// The size of the change logs on one node, and each sink's backlog in the partitions that the node
/// delivers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSinkStatus {
    pub log_bytes: u64,
    pub log_bytes_max: u64,
    pub sinks: Vec<SinkBacklog>,
    /// The members that this node sees as up. The list decides which node delivers each partition,
    /// so a partition has exactly one sender only if all nodes have the same list.
    pub members_up: Vec<NodeId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkBacklog {
    pub sink: String,
    pub waiting: u64,
    pub parked: u64,
    /// When the oldest waiting entry was logged, by the wall clock.
    pub oldest_waiting_ms: Option<u64>,
    /// The estimated hours until the logs are full, if the backlog keeps growing.
    pub hours_until_full: Option<u64>,
    pub last_error: Option<String>,
}
