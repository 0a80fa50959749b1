//! Coalesces queries for the control leader's progress. One runs at a time. Requests that arrive
//! meanwhile share the next one, because the running one may be too old for them. So a flood of
//! unknown names causes no flood of queries, yet no request is answered without one.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct CatchUps {
    /// The number of queries that have started, which is also the number of the newest one.
    begun: AtomicU64,
    /// The number of the newest finished query. The holder of the lock runs the next one.
    ended: Mutex<u64>,
}

impl CatchUps {
    /// Returns once a query that started after this call has finished, successfully or not. An
    /// older query may predate the change that the caller needs. Runs `query` unless another caller
    /// has run such a query.
    pub(crate) async fn after_now(&self, query: impl Future<Output = ()>) {
        let begun = self.begun.load(Ordering::Acquire);
        let mut ended = self.ended.lock().await;
        if *ended > begun {
            return;
        }

        // If this caller is cancelled, its query never finishes, and the next caller runs its own.
        let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        query.await;
        *ended = number;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::join_all;
    use tokio::sync::Semaphore;

    use super::CatchUps;

    #[tokio::test]
    async fn callers_that_arrive_during_a_request_share_the_next_one() {
        let shared = CatchUps::default();
        let queries = AtomicU64::new(0);
        let responses = Semaphore::new(0);
        let query = async || {
            queries.fetch_add(1, Ordering::Relaxed);
            responses.acquire().await.unwrap().forget();
        };
        let mut first = Box::pin(shared.after_now(query()));
        assert!(futures_util::poll!(&mut first).is_pending());
        let mut others = Box::pin(join_all((0..100).map(|_| shared.after_now(query()))));
        assert!(futures_util::poll!(&mut others).is_pending());
        responses.add_permits(1);
        first.await;
        // The first answer may predate these callers.
        assert!(futures_util::poll!(&mut others).is_pending());
        responses.add_permits(1);
        others.await;
        assert_eq!(queries.into_inner(), 2);
    }

    #[tokio::test]
    async fn a_cancelled_caller_leaves_the_request_to_the_next() {
        let shared = Arc::new(CatchUps::default());
        let queries = AtomicU64::new(0);
        let mut gone = Box::pin(shared.after_now(std::future::pending()));
        assert!(futures_util::poll!(&mut gone).is_pending());
        let query = async || {
            queries.fetch_add(1, Ordering::Relaxed);
        };
        let mut waiting = Box::pin(shared.after_now(query()));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        drop(gone);
        waiting.await;
        assert_eq!(queries.into_inner(), 1);
    }
}
