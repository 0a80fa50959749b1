//! Keeps a backup out of the way of devices.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use ringfort_base::time;
use ringfort_runtime::admission::Permits;
use ringfort_store::partition::open::DiskStore;

/// A node counts as busy for so long after a request or a write. Most requests are too short to be seen in progress.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// A longer piece has waited for another machine.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Pace {
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    /// The journal's last record, and when the node was last seen busy.
    seen: Mutex<(u64, Option<Instant>)>,
}

impl Pace {
    pub fn new(permits: Arc<Permits>, store: Arc<DiskStore>) -> Self {
        Self { seen: Mutex::new((store.journal().durable(), None)), permits, store }
    }

    /// While the node serves requests or stores writes, pauses for as long as the last piece took.
    pub async fn yield_after(&self, took: Duration) {
        if self.is_busy() {
            sleep(took.min(PAUSE_MAX)).await;
        }
    }

    fn is_busy(&self) -> bool {
        let durable = self.store.journal().durable();
        let mut seen = self.seen.lock();
        if seen.0 != durable || self.permits.inside_now() > 0 {
            *seen = (durable, Some(time::mono()));
        }
        seen.1.is_some_and(|at| at.elapsed() < BUSY_FOR)
    }
}
