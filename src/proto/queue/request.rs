//! The requests between nodes about a queue. None of them changes a job. A row is the stored form
//! of one group of jobs, and is ready if its first job may run. Variants are appended, never
//! reordered.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::{JobStage, QueueRow};
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;

/// In the variants that have it, `now_ms` is the cluster time of the node that handles the worker's
/// dequeue. That node uses the same time for the dequeue itself, so it and the receiver of this
/// request agree on which jobs are ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueRequest {
    /// Requests the keys of up to `limit` ready rows.
    Offer { now_ms: u64, limit: usize },
    /// A long poll that returns when the node has a row to offer, or after a second.
    Wait { now_ms: u64 },
    /// Counts the jobs in these partitions. Unless a user is waiting for the result
    /// (`is_interactive`), an older cached count is acceptable.
    Count {
        partitions: Partitions,
        is_interactive: bool,
    },
    /// Charges the bytes that a job has written to the write quota of the device that enqueued the
    /// job.
    Charge { device: Tag, bytes: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueResponse {
    /// The node cannot serve the request at the moment.
    Unavailable,
    Offer(Offer),
    WaitEnded,
    Counted(JobCounts),
    Charged {
        /// The time until the device may write again at the responding node.
        wait_s: u64,
    },
}

/// Keys of rows that are ready in one node's replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Rows for which this node is the first owner, meaning the first live node among their
    /// replicas. The node briefly reserves them for the requester.
    pub own_rows: Vec<Blob>,
    /// Rows whose first owner is another node, included because that node may have missed the
    /// write. Each row comes with the time it became ready.
    pub other_rows: Vec<(Blob, u64)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    /// Jobs that have expired or failed for good.
    pub dead: u64,
    /// Dead jobs that an earlier release deleted to make room for newer dead jobs.
    pub displaced: u64,
    /// Rows that cannot be decoded.
    pub unreadable_rows: u64,
    /// When the oldest job that a worker could take became ready.
    pub oldest_ready_ms: Option<u64>,
    /// When a worker last polled for a job.
    pub last_poll_ms: Option<u64>,
}

impl JobCounts {
    /// Counts the jobs of one row by their state at the row's time, `row.at`.
    pub fn of(row: &QueueRow) -> Self {
        let count = |state| {
            row.job_stages()
                .filter(|job_state| *job_state == state)
                .count() as u64
        };
        Self {
            ready: count(JobStage::Ready),
            running: count(JobStage::Running),
            delayed: count(JobStage::Delayed),
            dead: row.dead.len() as u64,
            displaced: row.displaced.into(),
            oldest_ready_ms: row.ready.filter(|ready_ms| *ready_ms <= row.at),
            ..Self::default()
        }
    }

    pub fn add(&mut self, other: Self) {
        self.ready += other.ready;
        self.running += other.running;
        self.delayed += other.delayed;
        self.dead += other.dead;
        self.displaced += other.displaced;
        self.unreadable_rows += other.unreadable_rows;
        self.oldest_ready_ms = self
            .oldest_ready_ms
            .into_iter()
            .chain(other.oldest_ready_ms)
            .min();
        self.last_poll_ms = self.last_poll_ms.max(other.last_poll_ms);
    }
}
