//! Leases ensure that only one caller at a time computes a missing cache result. A lease is managed
//! by the first reachable replica of the result's key. On each node, the callers that wait for the
//! result form a queue, and only the caller at its front polls that replica.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cache, CacheQuery, Lookup};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::cache::{ComputationId, LeaseAction};
use ringfort_proto::message::{Request, Response};
use ringfort_runtime::error::NodeError;

/// How long the node that manages a lease may delay its response to [`LeaseAction::Await`]. The
/// waiting caller then repeats its lookup, to notice an expired lease or a change in the keys from
/// which the result is computed.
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
    computation_id: ComputationId,
    queue: Arc<WaitQueue>,
}

impl Drop for QueuedCaller<'_> {
    fn drop(&mut self) {
        let mut wait_queues = self.cache.wait_queues.lock();
        // Drop this reference while holding the lock. If several callers leave at once, the last of
        // them then sees that the queue is unused.
        drop(std::mem::take(&mut self.queue));
        if wait_queues
            .get(&self.computation_id)
            .is_some_and(|queue| Arc::strong_count(queue) == 1)
        {
            wait_queues.remove(&self.computation_id);
        }
    }
}

impl Cache {
    /// Handles a lease request on the node that manages the lease. Returns whether the lease was
    /// free.
    pub async fn handle_lease_request(
        &self,
        computation_id: ComputationId,
        action: LeaseAction,
    ) -> bool {
        let release_signal = self
            .lease_released
            .get(usize::from(computation_id.0.to_le_bytes()[0]) % self.lease_released.len());
        let release_notification = release_signal.map(Notify::notified);

        let is_free =
            self.leases
                .lock()
                .apply(computation_id, action, MonotonicTime::now().as_millis());

        match (action, release_signal.zip(release_notification)) {
            (LeaseAction::Release, Some((release_signal, _))) => release_signal.notify_waiters(),
            (LeaseAction::Await, Some((_, release_notification))) if !is_free => {
                drop(timeout(AWAIT_TIMEOUT, release_notification).await)
            }
            _ => {}
        }
        is_free
    }

    /// Sends a lease request to the first replica that responds, and returns whether the lease was
    /// free. Replicas do not share their leases, so after a failover a result may be computed
    /// twice.
    pub(super) async fn request_lease(
        &self,
        query: &CacheQuery,
        computation_id: ComputationId,
        action: LeaseAction,
    ) -> Result<bool, NodeError> {
        for owner in self.cluster.live_owners(&query.index_key) {
            if owner == self.cluster.identity.node {
                return Ok(self.handle_lease_request(computation_id, action).await);
            }

            let response = self
                .cluster
                .request(
                    owner,
                    Request::Lease {
                        computation_id,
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

    pub(super) async fn release_lease(&self, query: &CacheQuery, computation_id: ComputationId) {
        // If the release fails, the lease expires by itself.
        let _release_result = self
            .request_lease(query, computation_id, LeaseAction::Release)
            .await;
    }

    /// Waits until the result is stored or the lease is free. In the second case, a caller with
    /// write access acquires the lease and gets a ticket to store the result. Returns
    /// [`Lookup::Computing`] on timeout.
    pub async fn wait_for_result(
        &self,
        query: &CacheQuery,
        mut computation_id: ComputationId,
        wait_max: Duration,
    ) -> Result<Lookup, NodeError> {
        let deadline = Instant::now() + wait_max;
        loop {
            let queue = Arc::clone(self.wait_queues.lock().entry(computation_id).or_default());
            let queued_caller = QueuedCaller {
                cache: self,
                computation_id,
                queue,
            };

            let front_guard = tokio::select! {
                front_guard = queued_caller.queue.front_lock.lock() => Some(front_guard),
                () = queued_caller.queue.finished.notified() => None,
                () = tokio::time::sleep_until(deadline) => return Ok(Lookup::Computing(computation_id)),
            };
            let lookup = match front_guard {
                Some(_front_guard) => self.wait_at_front(query, &queued_caller, deadline).await?,
                None => self.lookup(query).await?,
            };

            match lookup {
                Lookup::Computing(next_computation_id) if Instant::now() < deadline => {
                    computation_id = next_computation_id
                }
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(_) => return Ok(lookup),
            }
        }
    }

    /// Polls the node that manages the lease, on behalf of the whole queue. Wakes the other callers
    /// when the computation has finished or is outdated.
    async fn wait_at_front(
        &self,
        query: &CacheQuery,
        queued_caller: &QueuedCaller<'_>,
        deadline: Instant,
    ) -> Result<Lookup, NodeError> {
        loop {
            let Ok(lease_response) = timeout_at(
                deadline,
                self.request_lease(query, queued_caller.computation_id, LeaseAction::Await),
            )
            .await
            else {
                return Ok(Lookup::Computing(queued_caller.computation_id));
            };
            lease_response?;

            let lookup = self.lookup(query).await?;
            match lookup {
                Lookup::Computing(computation_id)
                    if computation_id == queued_caller.computation_id =>
                {
                    continue;
                }
                // This caller has acquired the lease, so the others keep waiting.
                Lookup::Miss(Some(_)) => {}
                Lookup::Computing(_) | Lookup::Hit(..) | Lookup::Miss(None) => {
                    queued_caller.queue.finished.notify_waiters()
                }
            }
            return Ok(lookup);
        }
    }
}
