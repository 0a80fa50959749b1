//! Throttles a backup while the node is serving clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use ringfort_base::time;
use ringfort_runtime::admission::Permits;
use ringfort_store::partition::open::DiskStore;

/// How long a node counts as busy after a request or a write. Most requests are too short to be
/// seen in progress.
const BUSY_WINDOW: Duration = Duration::from_secs(1);
/// The longest pause. A chunk that took longer was waiting for another machine, not loading this
/// one.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Throttle {
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    /// The journal's durable position at the last check, and when the node was last seen busy.
    last_activity: Mutex<(u64, Option<Instant>)>,
}

impl Throttle {
    pub fn new(permits: Arc<Permits>, store: Arc<DiskStore>) -> Self {
        Self {
            last_activity: Mutex::new((store.journal().durable(), None)),
            permits,
            store,
        }
    }

    /// While the node serves requests or stores writes, pauses for as long as the last chunk took.
    pub async fn pause_if_busy(&self, took: Duration) {
        if self.is_busy() {
            sleep(took.min(PAUSE_MAX)).await;
        }
    }

    fn is_busy(&self) -> bool {
        let durable = self.store.journal().durable();
        let mut last_activity = self.last_activity.lock();
        if last_activity.0 != durable || self.permits.requests_now() > 0 {
            *last_activity = (durable, Some(time::mono()));
        }
        last_activity.1.is_some_and(|at| at.elapsed() < BUSY_WINDOW)
    }
}
