//! Collects requests into batches. The caller that adds the first request opens a batch, and must
//! later start it. Later requests join the batch until it starts.
//!
//! Sending a message costs as much as handling several requests. So, as in a group commit, a batch
//! waits until most of the recently active clients have added a request. A single client does not
//! wait.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use ringfort_base::tasks::request_queue;

/// The number of batches that can hold a permit to run at once. The limit is soft: a batch waits at
/// most `WAIT_MAX` for a permit, and keeps collecting requests meanwhile.
const CONCURRENT_BATCHES_MAX: usize = 2;
/// The longest time that a batch waits for more requests and for a permit. After that it starts
/// without a permit, so that batches stuck on a slow replica do not block it.
const WAIT_MAX: Duration = Duration::from_millis(2);
/// A batch waits for at most this many requests. That is enough to amortize the cost of its
/// messages.
const TARGET_LEN_MAX: usize = 16;

pub(crate) struct Batcher<T> {
    /// The batch that still accepts requests. The reference is weak, so that the requests are
    /// dropped if the Tokio runtime drops the batch's task at shutdown. Otherwise their callers
    /// would wait forever.
    open_batch: Mutex<Weak<OpenBatch<T>>>,
    load: Arc<LoadTracker>,
}

struct OpenBatch<T> {
    /// The collected requests. `None` once the batch has started.
    requests: Mutex<Option<Vec<T>>>,
    /// The number of requests that the batch waits for.
    target_len: usize,
    target_reached: Notify,
}

struct LoadTracker {
    permits: Arc<Semaphore>,
    /// The number of requests in the batches that hold a [`BatchPermit`].
    running_request_count: AtomicUsize,
    /// An estimate of the number of active clients: the recent peak of the requests in open and
    /// running batches.
    estimated_client_count: AtomicUsize,
}

/// The handle of a newly opened batch, whose holder must call `start`. Dropping the handle drops
/// the batch's requests.
pub struct NewBatch<T> {
    batch: Arc<OpenBatch<T>>,
    load: Arc<LoadTracker>,
}

/// A batch's permit to run (see [`CONCURRENT_BATCHES_MAX`]). The holder releases it by setting it
/// to `None`, which lets the next batch start.
pub type BatchPermit = Option<RunningBatch>;

/// The guard of a started batch. Until it is dropped, the batch's requests count as running.
pub struct RunningBatch {
    /// `None` if the batch started after [`WAIT_MAX`] without a permit.
    _permit: Option<OwnedSemaphorePermit>,
    request_count: usize,
    load: Arc<LoadTracker>,
}

impl Drop for RunningBatch {
    fn drop(&mut self) {
        self.load
            .running_request_count
            .fetch_sub(self.request_count, Ordering::Relaxed);
    }
}

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(CONCURRENT_BATCHES_MAX));
        Self {
            open_batch: Mutex::default(),
            load: Arc::new(LoadTracker {
                permits,
                running_request_count: 0.into(),
                estimated_client_count: 0.into(),
            }),
        }
    }
}

impl<T> Batcher<T> {
    /// Adds a request to the open batch. If there is none, opens one and returns its [`NewBatch`].
    pub fn push(&self, request: T) -> Option<NewBatch<T>> {
        let mut open_batch = self.open_batch.lock();
        if let Some(batch) = open_batch.upgrade()
            && let Some(requests) = &mut *batch.requests.lock()
        {
            requests.push(request);
            self.load.update_estimate(requests.len());
            if requests.len() == batch.target_len {
                batch.target_reached.notify_one();
            }
            return None;
        }

        let target_len = (self.load.update_estimate(1) * 3 / 4).min(TARGET_LEN_MAX);
        let batch = Arc::new(OpenBatch {
            requests: Mutex::new(Some(vec![request])),
            target_len,
            target_reached: Notify::new(),
        });
        *open_batch = Arc::downgrade(&batch);
        Some(NewBatch {
            batch,
            load: Arc::clone(&self.load),
        })
    }
}

impl LoadTracker {
    /// Raises the estimate of active clients to at least the current number of requests, and
    /// returns the estimate.
    fn update_estimate(&self, open_request_count: usize) -> usize {
        let active_request_count =
            open_request_count + self.running_request_count.load(Ordering::Relaxed);
        self.estimated_client_count
            .fetch_max(active_request_count, Ordering::Relaxed)
            .max(active_request_count)
    }
}

impl<T> NewBatch<T> {
    /// Waits for more requests and for a permit, then closes the batch and returns its requests.
    pub async fn start(self) -> (Vec<T>, BatchPermit) {
        let Self { batch, load } = self;
        let wait_until_ready = async {
            if batch.target_len > 1 {
                batch.target_reached.notified().await;
            }
            Arc::clone(&load.permits).acquire_owned().await.ok()
        };
        let permit = timeout(WAIT_MAX, wait_until_ready).await.ok().flatten();

        // Let requests that have already arrived join the batch.
        request_queue::yield_to_ready_tasks().await;
        let requests = batch.requests.lock().take().unwrap_or_default();
        let running_count = load
            .running_request_count
            .fetch_add(requests.len(), Ordering::Relaxed)
            + requests.len();

        // Update the estimated client count. If this batch got fewer than `target_len` requests,
        // the load has fallen, so drop the estimate to the batch's length. Otherwise let it decay
        // slowly.
        let decay_estimate = |client_count: usize| {
            if requests.len() < batch.target_len {
                requests.len()
            } else {
                running_count.max(client_count - client_count.div_ceil(16))
            }
        };
        load.estimated_client_count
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
    async fn unfinished_batches_delay_the_next_batch_only_briefly() {
        let batcher = Batcher::default();
        let started_at = tokio::time::Instant::now();
        let mut running_batches = Vec::new();
        for request in 0..CONCURRENT_BATCHES_MAX {
            running_batches.push(batcher.push(request).unwrap().start().await);
        }
        assert!(started_at.elapsed().is_zero());
        let new_batch = batcher.push(7).unwrap();
        assert!(batcher.push(8).is_none());
        assert_eq!(new_batch.start().await.0, [7, 8]);
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&started_at.elapsed()));
    }

    /// Returns a batcher that has just served `client_count` requests in one batch.
    async fn batcher_after_serving(client_count: usize) -> Batcher<usize> {
        let batcher = Batcher::default();
        let mut new_batches: Vec<_> = (0..client_count)
            .filter_map(|request| batcher.push(request))
            .collect();
        assert_eq!(new_batches.remove(0).start().await.0.len(), client_count);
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
        let request = Arc::new(());
        drop([
            batcher.push(Arc::clone(&request)),
            batcher.push(Arc::clone(&request)),
        ]);
        assert_eq!(Arc::strong_count(&request), 1);
        assert!(batcher.push(request).is_some());
    }
}
