//! Counts unreadable data where it is found, so that it can be reported.

use parking_lot::Mutex;

use crate::partition::StoreError;
use ringfort_base::id::PartitionId;

/// The damage found since the start.
#[derive(Debug, Default)]
pub struct Damage {
    met: Mutex<Met>,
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
            let mut met = self.met.lock();
            met.times += 1;
            met.last = Some((partition, detail.clone()));
        }
    }

    #[must_use]
    pub fn met(&self) -> Met {
        self.met.lock().clone()
    }
}
