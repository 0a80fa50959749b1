//! Coalesces catch-up queries, which fetch the latest metadata from the Raft leader. Without this,
//! client requests for an unknown bucket could flood the leader, because each needs a query.
//!
//! Only one query runs at a time. Callers that arrive during a query wait, and share the next
//! query. They cannot use the running query, because it may predate the change that they need.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct CatchUpCoalescer {
    /// The sequence number of the newest query that has started.
    last_started_seq: AtomicU64,
    /// The sequence number of the newest query that has finished. The holder of the lock runs the
    /// next query.
    last_finished_seq: Mutex<u64>,
}

impl CatchUpCoalescer {
    /// Returns once a query that started after this call has finished, successfully or not. Runs
    /// `query` unless another caller finishes such a query first.
    pub(crate) async fn wait_for_fresh_query(&self, query: impl Future<Output = ()>) {
        let seq_at_call = self.last_started_seq.load(Ordering::Acquire);
        let mut last_finished_seq = self.last_finished_seq.lock().await;
        if *last_finished_seq > seq_at_call {
            return;
        }

        // If this caller is cancelled, its query never finishes, and the next caller runs its own.
        let query_seq = self.last_started_seq.fetch_add(1, Ordering::AcqRel) + 1;
        query.await;
        *last_finished_seq = query_seq;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::join_all;
    use tokio::sync::Semaphore;

    use super::CatchUpCoalescer;

    #[tokio::test]
    async fn callers_that_arrive_during_a_query_share_the_next_query() {
        let coalescer = CatchUpCoalescer::default();
        let query_count = AtomicU64::new(0);
        let response_permits = Semaphore::new(0);
        let query = async || {
            query_count.fetch_add(1, Ordering::Relaxed);
            response_permits.acquire().await.unwrap().forget();
        };
        let mut first_caller = Box::pin(coalescer.wait_for_fresh_query(query()));
        assert!(futures_util::poll!(&mut first_caller).is_pending());
        let mut later_callers = Box::pin(join_all(
            (0..100).map(|_| coalescer.wait_for_fresh_query(query())),
        ));
        assert!(futures_util::poll!(&mut later_callers).is_pending());
        response_permits.add_permits(1);
        first_caller.await;
        // The result of the first query may predate these callers, so they keep waiting.
        assert!(futures_util::poll!(&mut later_callers).is_pending());
        response_permits.add_permits(1);
        later_callers.await;
        assert_eq!(query_count.into_inner(), 2);
    }

    #[tokio::test]
    async fn the_next_caller_runs_its_own_query_if_the_first_is_cancelled() {
        let coalescer = Arc::new(CatchUpCoalescer::default());
        let query_count = AtomicU64::new(0);
        let mut cancelled_caller = Box::pin(coalescer.wait_for_fresh_query(std::future::pending()));
        assert!(futures_util::poll!(&mut cancelled_caller).is_pending());
        let query = async || {
            query_count.fetch_add(1, Ordering::Relaxed);
        };
        let mut waiting_caller = Box::pin(coalescer.wait_for_fresh_query(query()));
        assert!(futures_util::poll!(&mut waiting_caller).is_pending());
        drop(cancelled_caller);
        waiting_caller.await;
        assert_eq!(query_count.into_inner(), 1);
    }
}
