//! Counts unreadable data where it is found, so that it can be reported.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::partition::StoreError;
use ringfort_base::id::PartitionId;

/// The damage found since the start.
#[derive(Debug, Default)]
pub struct Damage {
    met: Mutex<Met>,
    is_known: AtomicBool,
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
    pub(crate) fn note_repair(&self) {
        self.met.lock().times += 1;
    }

    /// Whether any was found.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn met(&self) -> Met {
        self.met.lock().clone()
    }
}
