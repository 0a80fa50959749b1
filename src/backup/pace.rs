//! Throttles a backup while the node is serving clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use ringfort_base::time;
use ringfort_runtime::admission::Permits;
use ringfort_store::partition::open::DiskStore;

/// How long a node counts as busy after a request or a write. Requests are so short that a check
/// for active requests alone would miss most of them.
const BUSY_WINDOW: Duration = Duration::from_secs(1);
/// The maximum pause after each chunk of the backup. A pause normally lasts as long as the chunk
/// took to produce. A chunk that took longer than this limit has mostly waited for another node,
/// which puts no load on this node.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Throttle {
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    /// The first value is the durable position of the store's journal (write-ahead log) at the last
    /// check. It advances with each write. The second value is when the node was last seen busy.
    last_activity: Mutex<(u64, Option<Instant>)>,
}

impl Throttle {
    pub fn new(permits: Arc<Permits>, store: Arc<DiskStore>) -> Self {
        Self {
            last_activity: Mutex::new((store.journal().durable_sequence(), None)),
            permits,
            store,
        }
    }

    /// While the node serves requests or stores writes, pauses for as long as the last chunk took,
    /// but at most for `PAUSE_MAX`.
    pub async fn pause_if_busy(&self, chunk_duration: Duration) {
        if self.is_busy() {
            sleep(chunk_duration.min(PAUSE_MAX)).await;
        }
    }

    fn is_busy(&self) -> bool {
        let durable_position = self.store.journal().durable_sequence();
        let mut last_activity = self.last_activity.lock();
        if last_activity.0 != durable_position || self.permits.active_requests() > 0 {
            *last_activity = (durable_position, Some(time::mono()));
        }
        last_activity
            .1
            .is_some_and(|busy_at| busy_at.elapsed() < BUSY_WINDOW)
    }
}
