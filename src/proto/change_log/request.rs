//! The requests and responses that nodes exchange about sinks. A sink delivers the entries of a
//! bucket's change log to another system. Each partition's entries are delivered by one node. An
//! undelivered entry is either *waiting* for delivery, or *parked* until an operator retries or
//! drops it.
//!
//! A `log` field is the id of the internal bucket that holds a change log. A `lease` field is a
//! lease id.
//!
//! The enums are encoded by variant index, so add variants only at the end.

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
    /// Writes the responding node's unsaved delivery progress to a quorum.
    SaveProgress,
    /// Counts the waiting and parked entries in the partitions that the responding node delivers.
    CountOutstanding {
        /// The id of one sink's subscription to one bucket.
        feed: SinkId,
        log: BucketId,
    },
    /// Lists the entries that the responding node stores from `first_hour` through `last_hour`
    /// (hours since 1970).
    ListStored {
        log: BucketId,
        first_hour: u64,
        last_hour: u64,
    },
    /// Lists a page of parked entries.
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
    /// Records the entries of a lease as delivered, except those in `refused`. Each refused entry
    /// is paired with the consumer's reason.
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
    /// undelivered. Each key is paired with the bucket id of its change log.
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
    /// Lists the entries of a lease, with the same response as [`Self::ListParked`]. A lease that
    /// has ended has no entries.
    ListLeased {
        sink: String,
        lease: u64,
    },
    /// Lists the next page of the responding node's keys that have an outbox. In a strongly
    /// consistent bucket, a key's outbox holds the key's changes until they are written to the
    /// change log.
    ListOutboxKeys {
        bucket: BucketId,
        after: Blob,
    },
    /// Makes the responding node merge delivery progress that an operator's command has just saved
    /// to a quorum. The request carries the progress, because that node's replica may not have it
    /// yet.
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
    /// The total number of waiting or parked entries, followed by the members that the node sees as
    /// up (see [`NodeSinkStatus::members_up`]).
    OutstandingCount(u64, Vec<NodeId>),
    StoredEntries(Vec<(Segment, EntryNumberSet)>),
    /// The parked entries with their reasons. Also the response to `ListWaiting` and `ListLeased`,
    /// where the reasons are empty.
    EntryList(Vec<(EntryId, String)>),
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
    pub backlogs: Vec<SinkBacklog>,
    /// The members that this node sees as up. This list determines which node delivers each
    /// partition. If nodes have different lists, a partition may have several senders or none.
    pub members_up: Vec<NodeId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkBacklog {
    pub sink: String,
    pub waiting_count: u64,
    pub parked_count: u64,
    /// When the oldest waiting entry was logged, by the wall clock.
    pub oldest_waiting_ms: Option<u64>,
    /// The estimated hours until the logs are full, if the backlog keeps growing.
    pub hours_until_full: Option<u64>,
    pub last_error: Option<String>,
}
