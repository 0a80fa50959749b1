//! The name of a log entry, and the sinks that it is for.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::causal::Dot;
use ringfort_base::id::{BucketId, PartitionId};

const HOUR_MS: u64 = 3_600_000;

/// The part of a log that one [`Progress`](super::progress::Progress) covers. With the hour in it, no progress grows for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    pub bucket: BucketId,
    pub partition: PartitionId,
    /// Since 1970, by the writer's clock. A wrong clock only files an entry under another hour.
    pub hour: u64,
}

impl Segment {
    #[must_use]
    pub fn at(bucket: BucketId, partition: PartitionId, wall_ms: u64) -> Self {
        Self { bucket, partition, hour: wall_ms / HOUR_MS }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    pub segment: Segment,
    /// The writer, and its count of entries in this bucket and partition. The dot of the version would leave gaps, because
    /// it counts other buckets too.
    pub number: Dot,
}

/// Sinks are numbered as they are made, and no number is used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

/// The sinks that are to get an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Addressees {
    /// A change is for all sinks that its writer knew. A later sink gets the value through its copy.
    UpTo(SinkId),
    /// A part of this sink's copy.
    Only(SinkId),
}

impl Addressees {
    #[must_use]
    pub fn include(self, sink: SinkId) -> bool {
        match self {
            Self::UpTo(newest) => sink <= newest,
            Self::Only(one) => sink == one,
        }
    }
}

/// The sinks of a bucket, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sinks {
    /// It may be removed already.
    newest: Option<SinkId>,
    present: BTreeSet<SinkId>,
}

impl Sinks {
    /// The caller must raise all epochs in the same step.
    pub fn add(&mut self, sink: SinkId) {
        self.newest = self.newest.max(Some(sink));
        self.present.insert(sink);
    }

    pub fn remove(&mut self, sink: SinkId) {
        self.present.remove(&sink);
    }

    pub fn iter(&self) -> impl Iterator<Item = SinkId> {
        self.present.iter().copied()
    }

    /// Of a change that is made now; none if it needs no entry.
    #[must_use]
    pub fn addressees(&self) -> Option<Addressees> {
        self.present.last().copied().map(Addressees::UpTo)
    }

    /// Whether this node has heard of all of them. If not, it cannot tell who still needs the entry.
    pub(super) fn know(&self, addressees: Addressees) -> bool {
        let (Addressees::UpTo(newest) | Addressees::Only(newest)) = addressees;
        Some(newest) <= self.newest
    }
}
