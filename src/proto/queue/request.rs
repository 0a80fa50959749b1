//! The requests between nodes about a queue. None changes a job. Variants are appended, never
//! reordered.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::{JobStage, QueueRow};
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;

/// In each variant, `now_ms` is the cluster time of the node that handles the worker's dequeue. The
/// dequeue uses the same time, so both nodes agree on which jobs are ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueRequest {
    Offer {
        now_ms: u64,
        limit: usize,
    },
    /// A long poll that returns when the node has a row to offer, or after a second.
    Wait {
        now_ms: u64,
    },
    /// Counts the jobs in these partitions. Unless `is_wanted_now` is set, an older cached count is
    /// acceptable.
    Count {
        partitions: Partitions,
        is_wanted_now: bool,
    },
    /// Charges the bytes that a job has written to its device's write quota.
    Charge {
        device: Tag,
        bytes: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueResponse {
    /// The node cannot serve the request at the moment.
    NotNow,
    Offer(Offer),
    Waited,
    Counted(Counts),
    Charged {
        /// The time until the device may write again at that node.
        wait_s: u64,
    },
}

/// Keys of rows that are ready in one node's replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Rows for which this node is the first owner, meaning the first live replica. It briefly
    /// reserves them for the requester.
    pub own: Vec<Blob>,
    /// Rows with a different first owner, which may have missed the write. Each comes with the time
    /// it became ready.
    pub others: Vec<(Blob, u64)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    pub dead: u64,
    pub displaced: u64,
    pub unreadable: u64,
    /// When the oldest job that a worker could take became ready.
    pub oldest_ms: Option<u64>,
    /// When a worker last polled for a job.
    pub asked_ms: Option<u64>,
}

impl Counts {
    /// Counts the jobs of one row by their state at `row.at`.
    pub fn of(row: &QueueRow) -> Self {
        let count = |state| row.states().filter(|other| *other == state).count() as u64;
        Self {
            ready: count(JobStage::Ready),
            running: count(JobStage::Running),
            delayed: count(JobStage::Delayed),
            dead: row.dead.len() as u64,
            displaced: row.displaced.into(),
            oldest_ms: row.ready.filter(|ready| *ready <= row.at),
            ..Self::default()
        }
    }

    pub fn add(&mut self, other: Self) {
        self.ready += other.ready;
        self.running += other.running;
        self.delayed += other.delayed;
        self.dead += other.dead;
        self.displaced += other.displaced;
        self.unreadable += other.unreadable;
        self.oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
        self.asked_ms = self.asked_ms.max(other.asked_ms);
    }
}
