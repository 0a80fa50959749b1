//! The requests between nodes about a queue. None changes a job. Variants are appended, never reordered.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::{Row, State};
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;

/// `now_ms` is the taker's time, which also decides its step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueRequest {
    Offer {
        now_ms: u64,
        limit: usize,
    },
    /// Answers when the node has a row to offer, or after a second.
    Wait {
        now_ms: u64,
    },
    /// Unless `is_wanted_now`, an older count will do.
    Count {
        partitions: Partitions,
        is_wanted_now: bool,
    },
    /// Counts what a job has written against the volume of its device. Needs format level 3.
    Charge {
        device: Tag,
        bytes: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueResponse {
    /// The node cannot tell.
    NotNow,
    Offer(Offer),
    Waited,
    Counted(Counts),
    Charged,
}

/// Keys of rows that are ready in one node's copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The node is their first owner, and offers them to nobody else for a moment.
    pub own: Vec<Blob>,
    /// With the time since when they are ready. Their first owner may have missed them.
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
    /// Since when the oldest job has waited that a worker could take.
    pub oldest_ms: Option<u64>,
    /// When a worker last asked for a job.
    pub asked_ms: Option<u64>,
}

impl Counts {
    /// At the row's time.
    #[must_use]
    pub fn of(row: &Row) -> Self {
        let count = |state| row.states().filter(|it| *it == state).count() as u64;
        Self {
            ready: count(State::Ready),
            running: count(State::Running),
            delayed: count(State::Delayed),
            dead: row.dead.len() as u64,
            displaced: row.displaced.into(),
            oldest_ms: row.ready.filter(|ready| *ready <= row.at),
            ..Self::default()
        }
    }

    pub fn add(&mut self, more: Self) {
        self.ready += more.ready;
        self.running += more.running;
        self.delayed += more.delayed;
        self.dead += more.dead;
        self.displaced += more.displaced;
        self.unreadable += more.unreadable;
        self.oldest_ms = self.oldest_ms.into_iter().chain(more.oldest_ms).min();
        self.asked_ms = self.asked_ms.max(more.asked_ms);
    }
}
