//! Counts unreadable data where it is found, so that it can be reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::partition::StoreError;
use ringfort_base::id::PartitionId;

/// The damage found since the process started.
#[derive(Debug, Default)]
pub struct Damage {
    summary: Mutex<DamageSummary>,
    is_known: AtomicBool,
    repairs: AtomicU64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageSummary {
    pub times: u64,
    /// The partition and description of the latest damage.
    pub last: Option<(PartitionId, String)>,
}

impl Damage {
    /// Records a `Corrupt` error, and ignores all others.
    pub fn note(&self, partition: PartitionId, error: &StoreError) {
        if let StoreError::Corrupt { detail } = error {
            self.is_known.store(true, Ordering::Relaxed);
            let mut summary = self.summary.lock();
            summary.times += 1;
            summary.last = Some((partition, detail.clone()));
        }
    }

    /// Counts damage that the start has repaired, and that belongs to no single partition.
    pub(crate) fn note_at_start(&self) {
        self.summary.lock().times += 1;
    }

    pub(crate) fn count_repair(&self) {
        self.repairs.fetch_add(1, Ordering::Release);
    }

    /// Counts the repairs. A repair makes keys readable without an event, so a caller that has
    /// skipped damaged keys must scan again when the count rises.
    pub fn repairs(&self) -> u64 {
        self.repairs.load(Ordering::Acquire)
    }

    /// Records damage that no read has encountered yet, such as a deleted file.
    pub fn anticipate(&self) {
        self.is_known.store(true, Ordering::Relaxed);
    }

    /// Whether any damage was found or is anticipated.
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    pub fn summary(&self) -> DamageSummary {
        self.summary.lock().clone()
    }
}
