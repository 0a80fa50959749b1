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
    repairs: AtomicU64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageSummary {
    pub count: u64,
    /// The partition and description of the latest damage.
    pub latest_damage: Option<(PartitionId, String)>,
}

impl DamageTracker {
    /// Records a `Corrupt` error, and ignores all others.
    pub fn record(&self, partition: PartitionId, error: &StoreError) {
        if let StoreError::Corrupt { detail } = error {
            self.is_damaged.store(true, Ordering::Relaxed);
            let mut summary = self.summary.lock();
            summary.count += 1;
            summary.latest_damage = Some((partition, detail.clone()));
        }
    }

    /// Counts damage that was repaired at startup, and that belongs to no single partition.
    pub(crate) fn record_at_startup(&self) {
        self.summary.lock().count += 1;
    }

    pub(crate) fn count_repair(&self) {
        self.repairs.fetch_add(1, Ordering::Release);
    }

    /// The number of repairs. A repair makes keys readable without notifying anyone, so a caller
    /// that has skipped damaged keys must scan again when the number rises.
    pub fn repair_count(&self) -> u64 {
        self.repairs.load(Ordering::Acquire)
    }

    /// Records damage that no read has encountered yet, such as a deleted file.
    pub fn mark_damaged(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
    }

    /// Whether any damage has been recorded, even if no read has encountered it.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub fn summary(&self) -> DamageSummary {
        self.summary.lock().clone()
    }
}
