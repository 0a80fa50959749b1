//! Counts the repeats of a failure that already has a crash report. The code that runs the deployed
//! app increments the count. The count is periodically copied into the stored report.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of repeats of one failure. Clones share one count.
#[derive(Debug, Clone, Default)]
pub struct RepeatCounter(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    count: AtomicU64,
    last_repeat_ms: AtomicU64,
}

impl RepeatCounter {
    pub fn record_repeat(&self, now_ms: u64) {
        self.0.last_repeat_ms.store(now_ms, Ordering::Relaxed);
        self.0.count.fetch_add(1, Ordering::Release);
    }

    pub fn count(&self) -> u64 {
        self.0.count.load(Ordering::Acquire)
    }

    /// The wall time of the last repeat.
    pub fn last_repeat_ms(&self) -> u64 {
        self.0.last_repeat_ms.load(Ordering::Relaxed)
    }

    /// Whether this is the only remaining clone. If so, nothing else can increment the count.
    pub fn is_last_clone(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}
