//! The requests that nodes send each other about a job queue. No request changes a job. The enums
//! are encoded by variant index, so add variants only at the end.
//!
//! A *row* stores one group of jobs, and is *ready* if its first job may run.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::{JobStage, QueueRow};
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;

/// A request about one queue. A node sends `Offer` and `Wait` to find a job for a worker.
///
/// `now_ms` is the time that the sender will use to dequeue the job. Sending it makes both nodes
/// agree on which jobs are ready.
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
    /// Deducts `bytes`, the amount that a job wrote, from the write quota of `device`, the client
    /// device that enqueued the job.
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
    /// Rows for which the responding node is the primary (the first live replica). That node
    /// briefly reserves them for the requester.
    pub primary_rows: Vec<Blob>,
    /// Rows whose primary is another node, each with the time at which it became ready. They are
    /// included in case the primary has missed a write.
    pub fallback_rows: Vec<(Blob, u64)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    /// Jobs that have expired or permanently failed.
    pub dead: u64,
    /// Dead jobs that were deleted to make room for newer ones. Only earlier Ringfort releases did
    /// this.
    pub displaced: u64,
    /// Rows that cannot be decoded.
    pub unreadable_rows: u64,
    /// When the longest-waiting ready job became ready.
    pub oldest_ready_ms: Option<u64>,
    /// When a worker last polled for a job.
    pub last_poll_ms: Option<u64>,
}

impl JobCounts {
    /// Counts the jobs of one row by stage, as of the row's own timestamp.
    pub fn from_row(row: &QueueRow) -> Self {
        let count_in_stage = |stage| {
            row.job_stages()
                .filter(|job_stage| *job_stage == stage)
                .count() as u64
        };
        Self {
            ready: count_in_stage(JobStage::Ready),
            running: count_in_stage(JobStage::Running),
            delayed: count_in_stage(JobStage::Delayed),
            dead: row.dead_jobs.len() as u64,
            displaced: row.displaced_count.into(),
            oldest_ready_ms: row.ready_at_ms.filter(|ready_ms| *ready_ms <= row.time_ms),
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
