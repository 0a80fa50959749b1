//! Collects requests into batches. The first request opens a batch, and its caller must start that
//! batch. Later requests join the batch until it starts.
//!
//! Sending a message costs as much as handling several requests. A batch therefore waits until most
//! of the recently active clients have added a request, like the journal's group commit. A single
//! client does not wait.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use ringfort_base::tasks::request_queue;

/// The number of batches that run at once. A further batch waits for a permit, and collects more
/// requests meanwhile.
const CONCURRENT_BATCHES_MAX: usize = 2;
/// The longest wait for a permit and for further requests, so that a batch with a slow or distant
/// replica does not hold up the next batches.
const WAIT_MAX: Duration = Duration::from_millis(2);
/// A batch waits for at most this many requests, which are enough to amortize the cost of its
/// messages.
const TARGET_LEN_MAX: usize = 16;

pub(crate) struct Batcher<T> {
    /// The batch that still accepts requests. The reference is weak, so that only the [`NewBatch`]
    /// owns the requests. A Tokio runtime that shuts down then drops the requests with the batch's
    /// task, and no thread waits forever for a response.
    open_batch: Mutex<Weak<OpenBatch<T>>>,
    load: Arc<BatchLoad>,
}

struct OpenBatch<T> {
    /// The collected requests. `None` once the batch has started.
    requests: Mutex<Option<Vec<T>>>,
    /// The number of requests that the batch waits for.
    target_len: usize,
    has_enough: Notify,
}

struct BatchLoad {
    permits: Arc<Semaphore>,
    /// The number of requests in the batches that hold a [`BatchPermit`].
    running_requests: AtomicUsize,
    /// An estimate of the number of active clients: the recent peak of the requests in open and
    /// running batches.
    estimated_clients: AtomicUsize,
}

/// The handle of a newly opened batch, whose holder must call `start`. Dropping the handle drops
/// the batch's requests.
pub struct NewBatch<T> {
    open: Arc<OpenBatch<T>>,
    load: Arc<BatchLoad>,
}

/// A batch's place among the [`CONCURRENT_BATCHES_MAX`] that run at once. The batch sets it to
/// `None` once its clients have their responses. Until then, the next batch collects requests.
pub type BatchPermit = Option<RunningBatch>;

pub struct RunningBatch {
    /// `None` if the batch started after [`WAIT_MAX`] without a permit.
    _permit: Option<OwnedSemaphorePermit>,
    request_count: usize,
    load: Arc<BatchLoad>,
}

impl Drop for RunningBatch {
    fn drop(&mut self) {
        self.load
            .running_requests
            .fetch_sub(self.request_count, Ordering::Relaxed);
    }
}

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(CONCURRENT_BATCHES_MAX));
        Self {
            open_batch: Mutex::default(),
            load: Arc::new(BatchLoad {
                permits,
                running_requests: 0.into(),
                estimated_clients: 0.into(),
            }),
        }
    }
}

impl<T> Batcher<T> {
    /// Adds a request to the open batch. If there is none, opens one and returns its [`NewBatch`].
    pub fn push(&self, request: T) -> Option<NewBatch<T>> {
        let mut open_batch = self.open_batch.lock();
        if let Some(open) = open_batch.upgrade()
            && let Some(requests) = &mut *open.requests.lock()
        {
            requests.push(request);
            self.load.update_estimate(requests.len());
            if requests.len() == open.target_len {
                open.has_enough.notify_one();
            }
            return None;
        }

        let target_len = (self.load.update_estimate(1) * 3 / 4).min(TARGET_LEN_MAX);
        let open = Arc::new(OpenBatch {
            requests: Mutex::new(Some(vec![request])),
            target_len,
            has_enough: Notify::new(),
        });
        *open_batch = Arc::downgrade(&open);
        Some(NewBatch {
            open,
            load: Arc::clone(&self.load),
        })
    }
}

impl BatchLoad {
    /// Raises the estimate of active clients to the current number of requests, and returns the
    /// estimate.
    fn update_estimate(&self, open_requests: usize) -> usize {
        let active_requests = open_requests + self.running_requests.load(Ordering::Relaxed);
        self.estimated_clients
            .fetch_max(active_requests, Ordering::Relaxed)
            .max(active_requests)
    }
}

impl<T> NewBatch<T> {
    /// Waits for more requests and for a permit, then closes the batch and returns its requests.
    pub async fn start(self) -> (Vec<T>, BatchPermit) {
        let Self { open, load } = self;
        let wait = async {
            if open.target_len > 1 {
                open.has_enough.notified().await;
            }
            Arc::clone(&load.permits).acquire_owned().await.ok()
        };
        let permit = timeout(WAIT_MAX, wait).await.ok().flatten();

        // Let requests that have already arrived join the batch.
        request_queue::yield_to_ready_tasks().await;
        let requests = open.requests.lock().take().unwrap_or_default();
        let running_count = load
            .running_requests
            .fetch_add(requests.len(), Ordering::Relaxed)
            + requests.len();

        // The estimate decays slowly, but drops at once if this batch did not reach its target
        // length.
        let decay_estimate = |clients: usize| {
            if requests.len() < open.target_len {
                requests.len()
            } else {
                running_count.max(clients - clients.div_ceil(16))
            }
        };
        load.estimated_clients
            .update(Ordering::Relaxed, Ordering::Relaxed, decay_estimate);

        let running_batch = RunningBatch {
            _permit: permit,
            request_count: requests.len(),
            load,
        };
        (requests, Some(running_batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unanswered_batches_delay_the_next_one_only_briefly() {
        let batcher = Batcher::default();
        let started_at = tokio::time::Instant::now();
        let mut running_batches = Vec::new();
        for write in 0..CONCURRENT_BATCHES_MAX {
            running_batches.push(batcher.push(write).unwrap().start().await);
        }
        assert!(started_at.elapsed().is_zero());
        let new_batch = batcher.push(7).unwrap();
        assert!(batcher.push(8).is_none());
        assert_eq!(new_batch.start().await.0, [7, 8]);
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&started_at.elapsed()));
    }

    /// Returns a batcher that has just served `clients` requests in one batch.
    async fn batcher_after_serving(clients: usize) -> Batcher<usize> {
        let batcher = Batcher::default();
        let mut new_batches: Vec<_> = (0..clients)
            .filter_map(|request| batcher.push(request))
            .collect();
        assert_eq!(new_batches.remove(0).start().await.0.len(), clients);
        batcher
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_most_of_the_recent_clients_and_no_longer() {
        let batcher = batcher_after_serving(8).await;
        let started_at = tokio::time::Instant::now();
        let other_clients = async {
            for request in 1..6 {
                tokio::task::yield_now().await;
                assert!(batcher.push(request).is_none());
            }
        };
        let ((requests, _permit), ()) =
            tokio::join!(batcher.push(0).unwrap().start(), other_clients);
        assert_eq!((requests.len(), started_at.elapsed()), (6, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_client_waits_only_once_after_the_load_drops() {
        let batcher = batcher_after_serving(1000).await;
        let started_at = tokio::time::Instant::now();
        for request in 0..10 {
            batcher.push(request).unwrap().start().await;
        }
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&started_at.elapsed()));
    }

    #[test]
    fn a_batch_that_never_starts_drops_its_requests() {
        let batcher = Batcher::default();
        let write = Arc::new(());
        drop([
            batcher.push(Arc::clone(&write)),
            batcher.push(Arc::clone(&write)),
        ]);
        assert_eq!(Arc::strong_count(&write), 1);
        assert!(batcher.push(write).is_some());
    }
}
