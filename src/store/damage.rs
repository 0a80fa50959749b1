//! Counts the unreadable data that the store encounters, so that it can be reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::partition::StoreError;
use ringfort_base::id::PartitionId;

/// The damage found since the process started.
#[derive(Debug, Default)]
pub struct DamageTracker {
    summary: Mutex<DamageSummary>,
    is_damaged: AtomicBool,
    repair_count: AtomicU64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageSummary {
    pub occurrence_count: u64,
    /// The partition and the error message of the most recently found damage.
    pub latest_damage: Option<(PartitionId, String)>,
}

impl DamageTracker {
    /// Records the error if it is `Corrupt`, and ignores any other error.
    pub fn record(&self, partition: PartitionId, error: &StoreError) {
        if let StoreError::Corrupt { detail } = error {
            self.is_damaged.store(true, Ordering::Relaxed);
            let mut summary = self.summary.lock();
            summary.occurrence_count += 1;
            summary.latest_damage = Some((partition, detail.clone()));
        }
    }

    /// Counts damage that was repaired at startup, and that belongs to no single partition.
    pub(crate) fn count_startup_damage(&self) {
        self.summary.lock().occurrence_count += 1;
    }

    pub(crate) fn count_repair(&self) {
        self.repair_count.fetch_add(1, Ordering::Release);
    }

    /// The number of repairs. A caller that has skipped damaged keys must scan again when this
    /// count rises, because nothing else signals that those keys may be readable again.
    pub fn repair_count(&self) -> u64 {
        self.repair_count.load(Ordering::Acquire)
    }

    /// Records damage that no read has encountered yet, such as a deleted file.
    pub fn mark_damaged(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
    }

    /// Whether `record` has received a `Corrupt` error, or `mark_damaged` was called.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub fn summary(&self) -> DamageSummary {
        self.summary.lock().clone()
    }
}
