//! Collects the writes for the next batch. The first write claims the batch, and the others join it until it starts.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Batches of writes that a node starts without delay. The next one waits for one of them, and grows meanwhile.
const WRITE_BATCHES_AT_ONCE: usize = 2;
/// The longest wait for a turn, so that a slow or distant owner does not hold up other writes.
const WRITE_BATCH_WAIT_MAX: Duration = Duration::from_millis(2);

/// `None` once the batch has started.
type Open<T> = Mutex<Option<Vec<T>>>;

pub(crate) struct Batcher<T> {
    /// The claim owns the writes. A runtime that ends drops them with its task, so no thread waits for their answers.
    next: Mutex<Weak<Open<T>>>,
    turns: Arc<Semaphore>,
}

/// Its holder must start the batch.
pub struct Claim<T> {
    open: Arc<Open<T>>,
    turns: Arc<Semaphore>,
}

/// A batch holds it until its clients have their answers. The next one grows meanwhile.
pub type Turn = Option<OwnedSemaphorePermit>;

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        Self { next: Mutex::default(), turns: Arc::new(Semaphore::new(WRITE_BATCHES_AT_ONCE)) }
    }
}

impl<T> Batcher<T> {
    pub fn push(&self, write: T) -> Option<Claim<T>> {
        let mut next = self.next.lock();
        if let Some(open) = next.upgrade()
            && let Some(writes) = &mut *open.lock()
        {
            writes.push(write);
            return None;
        }
        let open = Arc::new(Mutex::new(Some(vec![write])));
        *next = Arc::downgrade(&open);
        Some(Claim { open, turns: Arc::clone(&self.turns) })
    }
}

impl<T> Claim<T> {
    pub async fn start(self) -> (Vec<T>, Turn) {
        let turn = tokio::time::timeout(WRITE_BATCH_WAIT_MAX, self.turns.acquire_owned()).await;
        // Let requests that have already arrived join the batch.
        tokio::task::yield_now().await;
        (self.open.lock().take().unwrap_or_default(), turn.ok().and_then(Result::ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unanswered_batches_delay_the_next_one_only_briefly() {
        let batcher = Batcher::default();
        let began = tokio::time::Instant::now();
        let mut unanswered = Vec::new();
        for write in 0..WRITE_BATCHES_AT_ONCE {
            unanswered.push(batcher.push(write).unwrap().start().await);
        }
        assert!(began.elapsed().is_zero());
        let claim = batcher.push(7).unwrap();
        assert!(batcher.push(8).is_none());
        assert_eq!(claim.start().await.0, [7, 8]);
        assert!((WRITE_BATCH_WAIT_MAX..2 * WRITE_BATCH_WAIT_MAX).contains(&began.elapsed()));
    }

    #[test]
    fn a_batch_that_never_starts_drops_its_writes() {
        let batcher = Batcher::default();
        let write = Arc::new(());
        drop([batcher.push(Arc::clone(&write)), batcher.push(Arc::clone(&write))]);
        assert_eq!(Arc::strong_count(&write), 1);
        assert!(batcher.push(write).is_some());
    }
}
