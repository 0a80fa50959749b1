//! Counts unreadable data where it is found, so that it can be reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::partition::StoreError;
use ringfort_base::id::PartitionId;

/// The damage found since the start.
#[derive(Debug, Default)]
pub struct Damage {
    met: Mutex<Met>,
    is_known: AtomicBool,
    repairs: AtomicU64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Met {
    pub times: u64,
    /// The partition and description of the latest damage.
    pub last: Option<(PartitionId, String)>,
}

impl Damage {
    /// Ignores errors other than `Corrupt`.
    pub fn note(&self, partition: PartitionId, error: &StoreError) {
        if let StoreError::Corrupt { detail } = error {
            self.is_known.store(true, Ordering::Relaxed);
            let mut met = self.met.lock();
            met.times += 1;
            met.last = Some((partition, detail.clone()));
        }
    }

    /// Counts damage that the start has repaired, and that belongs to no single partition.
    pub(crate) fn note_at_start(&self) {
        self.met.lock().times += 1;
    }

    pub(crate) fn count_repair(&self) {
        self.repairs.fetch_add(1, Ordering::Release);
    }

    /// Rises after each repair. Keys then become readable without an event, so whoever has skipped
    /// damaged keys must scan again.
    pub fn repairs(&self) -> u64 {
        self.repairs.load(Ordering::Acquire)
    }

    /// Records damage that no read has met yet, such as a deleted file.
    pub fn anticipate(&self) {
        self.is_known.store(true, Ordering::Relaxed);
    }

    /// Whether any was found.
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    pub fn met(&self) -> Met {
        self.met.lock().clone()
    }
}
