//! A lease lets only one caller at a time compute a missing cache result. The lease is managed by
//! the result's owner, here meaning the first reachable node that replicates its key. The waiting
//! callers on a node form a queue, and only the caller at the front sends requests to that owner.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cache, CacheQuery, Lookup};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::SteadyTime;
use ringfort_proto::cache::{ComputationId, LeaseAction};
use ringfort_proto::message::{Request, Response};
use ringfort_runtime::error::NodeError;

/// How long an owner may delay its response to [`LeaseAction::Await`]. The caller then checks
/// whether the result's source keys have changed or the lease has expired.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The callers on this node that wait for one computation.
#[derive(Default)]
pub(super) struct WaitQueue {
    /// The caller at the front of the queue holds this lock.
    front_lock: tokio::sync::Mutex<()>,
    /// Signals that the computation has finished or is outdated.
    finished: Notify,
}

/// A caller in a [`WaitQueue`]. The last caller to leave removes the queue.
struct QueuedCaller<'c> {
    cache: &'c Cache,
    computation: ComputationId,
    queue: Arc<WaitQueue>,
}

impl Drop for QueuedCaller<'_> {
    fn drop(&mut self) {
        let mut wait_queues = self.cache.wait_queues.lock();
        // Drop the reference under the lock, so that if several callers leave together, the last of
        // them sees that the queue is unused.
        drop(std::mem::take(&mut self.queue));
        if wait_queues
            .get(&self.computation)
            .is_some_and(|queue| Arc::strong_count(queue) == 1)
        {
            wait_queues.remove(&self.computation);
        }
    }
}

impl Cache {
    /// Handles a lease request as the owner. Returns whether the lease was free.
    pub async fn handle_lease_request(
        &self,
        computation: ComputationId,
        action: LeaseAction,
    ) -> bool {
        let signal = self
            .lease_released
            .get(usize::from(computation.0.to_le_bytes()[0]) % self.lease_released.len());
        let released = signal.map(Notify::notified);

        let is_free = self
            .leases
            .lock()
            .apply(computation, action, SteadyTime::now().as_millis());

        match (action, signal.zip(released)) {
            (LeaseAction::Release, Some((signal, _))) => signal.notify_waiters(),
            (LeaseAction::Await, Some((_, released))) if !is_free => {
                drop(timeout(AWAIT_TIMEOUT, released).await)
            }
            _ => {}
        }
        is_free
    }

    /// Sends a lease request to the first owner that responds, and returns whether the lease was
    /// free. Owners do not share their leases, so after a failover a result may be computed twice.
    pub(super) async fn request_lease(
        &self,
        query: &CacheQuery,
        computation: ComputationId,
        action: LeaseAction,
    ) -> Result<bool, NodeError> {
        for owner in self.cluster.live_owners(&query.index_key) {
            if owner == self.cluster.identity.node {
                return Ok(self.handle_lease_request(computation, action).await);
            }

            let response = self
                .cluster
                .request(
                    owner,
                    Request::Lease {
                        computation_id: computation,
                        lease_action: action,
                    },
                    AWAIT_TIMEOUT + REPLICA_RESPONSE_TIMEOUT,
                )
                .await;
            if let Some(Response::Lease(is_free)) = response {
                return Ok(is_free);
            }
        }

        Err(NodeError::TooFewOwners {
            answered: 0,
            need: 1,
        })
    }

    pub(super) async fn release_lease(&self, query: &CacheQuery, computation: ComputationId) {
        // If the release fails, the lease expires by itself.
        let _release_result = self
            .request_lease(query, computation, LeaseAction::Release)
            .await;
    }

    /// Waits for the result of a computation, or for the ticket (the permission to compute and
    /// store it). Returns [`Lookup::Computing`] on timeout.
    pub async fn wait_for_result(
        &self,
        query: &CacheQuery,
        mut computation: ComputationId,
        wait_max: Duration,
    ) -> Result<Lookup, NodeError> {
        let deadline = Instant::now() + wait_max;
        loop {
            let queue = Arc::clone(self.wait_queues.lock().entry(computation).or_default());
            let caller = QueuedCaller {
                cache: self,
                computation,
                queue,
            };

            let front_guard = tokio::select! {
                front_guard = caller.queue.front_lock.lock() => Some(front_guard),
                () = caller.queue.finished.notified() => None,
                () = tokio::time::sleep_until(deadline) => return Ok(Lookup::Computing(computation)),
            };
            let lookup = match front_guard {
                Some(_front) => self.wait_at_front(query, &caller, deadline).await?,
                None => self.lookup(query).await?,
            };

            match lookup {
                Lookup::Computing(next_computation) if Instant::now() < deadline => {
                    computation = next_computation
                }
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(_) => return Ok(lookup),
            }
        }
    }

    /// Polls the owner on behalf of the whole queue. Wakes the other callers once they need no
    /// longer wait for this computation.
    async fn wait_at_front(
        &self,
        query: &CacheQuery,
        caller: &QueuedCaller<'_>,
        deadline: Instant,
    ) -> Result<Lookup, NodeError> {
        loop {
            let Ok(lease_response) = timeout_at(
                deadline,
                self.request_lease(query, caller.computation, LeaseAction::Await),
            )
            .await
            else {
                return Ok(Lookup::Computing(caller.computation));
            };
            lease_response?;

            let lookup = self.lookup(query).await?;
            match lookup {
                Lookup::Computing(computation) if computation == caller.computation => continue,
                // This caller got the ticket, so the others keep waiting.
                Lookup::Miss(Some(_)) => {}
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(None) => {
                    caller.queue.finished.notify_waiters()
                }
            }
            return Ok(lookup);
        }
    }
}
