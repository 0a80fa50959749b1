//! Collects the requests for the next batch. The first one claims the batch, and the others join it
//! until it starts.
//!
//! A message costs as much as several requests. So a batch waits for most of the clients that were
//! lately at work at the same time, as the journal does. A lone client waits for nobody.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use ringfort_base::tasks::request_queue;

/// Batches that run at once. The next one waits for one of them, and grows meanwhile.
const BATCHES_AT_ONCE: usize = 2;
/// The longest wait for a turn and for further requests, so that a slow or distant owner does not
/// hold up others.
const WAIT_MAX: Duration = Duration::from_millis(2);
/// A batch does not wait for more requests than these. They share the cost of its messages well
/// enough.
const WORTHWHILE_MAX: usize = 16;

pub(crate) struct Batcher<T> {
    /// The claim owns the requests. A runtime that ends drops them with its task, so no thread
    /// waits for their answers.
    next: Mutex<Weak<Open<T>>>,
    load: Arc<Load>,
}

struct Open<T> {
    /// `None` once the batch has started.
    requests: Mutex<Option<Vec<T>>>,
    worthwhile: usize,
    has_enough: Notify,
}

struct Load {
    turns: Arc<Semaphore>,
    /// Requests in the batches that hold a [`Turn`].
    running: AtomicUsize,
    /// The most requests that were lately open or running at once.
    clients: AtomicUsize,
}

/// Its holder must start the batch.
pub struct Claim<T> {
    open: Arc<Open<T>>,
    load: Arc<Load>,
}

/// A batch holds it until its clients have their answers. The next one grows meanwhile.
pub type Turn = Option<Running>;

pub struct Running {
    _permit: Option<OwnedSemaphorePermit>,
    requests: usize,
    load: Arc<Load>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.load
            .running
            .fetch_sub(self.requests, Ordering::Relaxed);
    }
}

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        let turns = Arc::new(Semaphore::new(BATCHES_AT_ONCE));
        Self {
            next: Mutex::default(),
            load: Arc::new(Load {
                turns,
                running: 0.into(),
                clients: 0.into(),
            }),
        }
    }
}

impl<T> Batcher<T> {
    pub fn push(&self, request: T) -> Option<Claim<T>> {
        let mut next = self.next.lock();
        if let Some(open) = next.upgrade()
            && let Some(requests) = &mut *open.requests.lock()
        {
            requests.push(request);
            self.load.note(requests.len());
            if requests.len() == open.worthwhile {
                open.has_enough.notify_one();
            }
            return None;
        }
        let worthwhile = (self.load.note(1) * 3 / 4).min(WORTHWHILE_MAX);
        let open = Arc::new(Open {
            requests: Mutex::new(Some(vec![request])),
            worthwhile,
            has_enough: Notify::new(),
        });
        *next = Arc::downgrade(&open);
        Some(Claim {
            open,
            load: Arc::clone(&self.load),
        })
    }
}

impl Load {
    /// Returns the new estimate of the clients.
    fn note(&self, open: usize) -> usize {
        let now = open + self.running.load(Ordering::Relaxed);
        self.clients.fetch_max(now, Ordering::Relaxed).max(now)
    }
}

impl<T> Claim<T> {
    pub async fn start(self) -> (Vec<T>, Turn) {
        let Self { open, load } = self;
        let wait = async {
            if open.worthwhile > 1 {
                open.has_enough.notified().await;
            }
            Arc::clone(&load.turns).acquire_owned().await.ok()
        };
        let permit = timeout(WAIT_MAX, wait).await.ok().flatten();
        // Let requests that have already arrived join the batch.
        request_queue::after_ready_tasks().await;
        let requests = open.requests.lock().take().unwrap_or_default();
        let running = load.running.fetch_add(requests.len(), Ordering::Relaxed) + requests.len();
        // The estimate sinks slowly, but at once if it made this batch wait in vain.
        let lower = |clients: usize| {
            if requests.len() < open.worthwhile {
                requests.len()
            } else {
                running.max(clients - clients.div_ceil(16))
            }
        };
        load.clients
            .update(Ordering::Relaxed, Ordering::Relaxed, lower);
        let turn = Running {
            _permit: permit,
            requests: requests.len(),
            load,
        };
        (requests, Some(turn))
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
        for write in 0..BATCHES_AT_ONCE {
            unanswered.push(batcher.push(write).unwrap().start().await);
        }
        assert!(began.elapsed().is_zero());
        let claim = batcher.push(7).unwrap();
        assert!(batcher.push(8).is_none());
        assert_eq!(claim.start().await.0, [7, 8]);
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&began.elapsed()));
    }

    /// A batcher that has just served so many clients at once.
    async fn after(clients: usize) -> Batcher<usize> {
        let batcher = Batcher::default();
        let mut claims: Vec<_> = (0..clients)
            .filter_map(|request| batcher.push(request))
            .collect();
        assert_eq!(claims.remove(0).start().await.0.len(), clients);
        batcher
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_most_of_the_recent_clients_and_no_longer() {
        let batcher = after(8).await;
        let began = tokio::time::Instant::now();
        let others = async {
            for request in 1..6 {
                tokio::task::yield_now().await;
                assert!(batcher.push(request).is_none());
            }
        };
        let ((requests, _turn), ()) = tokio::join!(batcher.push(0).unwrap().start(), others);
        assert_eq!((requests.len(), began.elapsed()), (6, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_remains_alone_waits_only_once() {
        let batcher = after(1000).await;
        let began = tokio::time::Instant::now();
        for request in 0..10 {
            batcher.push(request).unwrap().start().await;
        }
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&began.elapsed()));
    }

    #[test]
    fn a_batch_that_never_starts_drops_its_writes() {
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
