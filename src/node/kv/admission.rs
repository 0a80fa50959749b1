//! What this node has a bounded number of: requests at work, room for bodies, turns for lists and long jobs. A permit is given
//! back when dropped; whoever does the work holds it, so that a client that went away frees nothing too early.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::access::Caller;
use crate::error::NodeError;
use ringfort_base::limits::{
    BODY_BYTES_IN_FLIGHT_MAX, EVENT_STREAMS_MAX, LISTS_MAX, LIVE_STREAMS_MAX, LOG_SEARCHES_MAX, LONG_JOBS_MAX,
    OPERATION_BUDGET, OWNER_STREAMS_MAX, REQUEST_WAIT_MAX, REQUESTS_MAX, REQUESTS_WAITING_MAX, ROWS_ANSWERED_MAX,
    ROWS_BUDGET, SMALL_BODY_BYTES_IN_FLIGHT_MAX, SMALL_BYTES,
};
use ringfort_base::pulse;
use ringfort_proto::access::audit::Via;

/// A place, room or turn.
pub type Permit = OwnedSemaphorePermit;

/// All of them.
pub struct Permits {
    requests: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    small_bodies: Arc<Semaphore>,
    bodies: Arc<Semaphore>,
    lists: Arc<Semaphore>,
    rows: Arc<Semaphore>,
    long_jobs: Arc<Semaphore>,
    live: Arc<Semaphore>,
    events: Arc<Semaphore>,
    owner_streams: Arc<Semaphore>,
    log_searches: Arc<Semaphore>,
}

impl Permits {
    /// All free.
    #[must_use]
    pub fn new() -> Self {
        let free = |places| Arc::new(Semaphore::new(places));
        Self {
            requests: free(REQUESTS_MAX),
            waiting: free(REQUESTS_WAITING_MAX),
            small_bodies: free(SMALL_BODY_BYTES_IN_FLIGHT_MAX),
            bodies: free(BODY_BYTES_IN_FLIGHT_MAX),
            lists: free(LISTS_MAX),
            rows: free(ROWS_ANSWERED_MAX),
            long_jobs: free(LONG_JOBS_MAX),
            live: free(LIVE_STREAMS_MAX),
            events: free(EVENT_STREAMS_MAX),
            owner_streams: free(OWNER_STREAMS_MAX),
            log_searches: free(LOG_SEARCHES_MAX),
        }
    }

    /// `pauses` counts the pauses of the process. After one the client may have written a newer value through another node.
    async fn wait_in_line(&self, pauses: impl Fn() -> u64) -> Result<Permit, NodeError> {
        let (_in_line, before) = (take(&self.waiting, 1)?, pauses());
        let turn = timeout(REQUEST_WAIT_MAX, Arc::clone(&self.requests).acquire_owned());
        turn.await.ok().and_then(Result::ok).filter(|_| pauses() == before).ok_or(NodeError::Busy)
    }
}

impl Default for Permits {
    fn default() -> Self {
        Self::new()
    }
}

fn take(places: &Arc<Semaphore>, many: usize) -> Result<Permit, NodeError> {
    let many = u32::try_from(many).unwrap_or(u32::MAX);
    Arc::clone(places).try_acquire_many_owned(many).map_err(|_full| NodeError::Busy)
}

impl Permits {
    /// A place for one live stream of the console.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub fn enter_live(&self, caller: &Caller) -> Result<Permit, NodeError> {
        take(self.streams_of(caller, &self.live), 1)
    }

    /// A turn to look through a book.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub(crate) fn enter_log_search(&self) -> Result<Permit, NodeError> {
        take(&self.log_searches, 1)
    }

    /// A place for one stream of events.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub fn enter_events(&self, caller: &Caller) -> Result<Permit, NodeError> {
        take(self.streams_of(caller, &self.events), 1)
    }

    /// The owner's streams are apart: nobody takes the owner's, and the owner's leave room on the control socket.
    fn streams_of<'a>(&'a self, caller: &Caller, others: &'a Arc<Semaphore>) -> &'a Arc<Semaphore> {
        if caller.via == Via::Local { &self.owner_streams } else { others }
    }

    pub(crate) fn inside_now(&self) -> usize {
        REQUESTS_MAX.saturating_sub(self.requests.available_permits())
    }

    /// A place for one request.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub fn enter(&self) -> Result<Permit, NodeError> {
        take(&self.requests, 1)
    }

    /// The same after a short wait in line.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where the line is full or too slow.
    pub async fn wait_to_enter(self: Arc<Self>) -> Result<Permit, NodeError> {
        self.wait_in_line(pulse::standstills).await
    }

    /// Whether the line is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.waiting.available_permits() == 0
    }

    /// Room for so many more bytes of a request's body, of which there are `before` in memory.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all of it is taken.
    pub fn reserve_body(&self, before: usize, more: usize) -> Result<Permit, NodeError> {
        take(if before + more <= SMALL_BYTES { &self.small_bodies } else { &self.bodies }, more)
    }

    /// A turn to list keys, waited for.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where it does not come in time.
    pub(crate) async fn list_turn(&self) -> Result<Permit, NodeError> {
        let turn = timeout(OPERATION_BUDGET, Arc::clone(&self.lists).acquire_owned());
        turn.await.ok().and_then(Result::ok).ok_or(NodeError::Busy)
    }

    /// A turn to tell another node rows, waited for.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where it does not come before the other node gives up.
    pub(crate) async fn rows_turn(&self) -> Result<Permit, NodeError> {
        let turn = timeout(ROWS_BUDGET, Arc::clone(&self.rows).acquire_owned());
        turn.await.ok().and_then(Result::ok).ok_or(NodeError::Busy)
    }

    /// A place for an export, an import or an examination.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub(crate) fn long_job(&self) -> Result<Permit, NodeError> {
        take(&self.long_jobs, 1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::{Permits, take, timeout};
    use ringfort_base::limits::{REQUEST_WAIT_MAX, REQUESTS_MAX, REQUESTS_WAITING_MAX};

    #[tokio::test(start_paused = true)]
    async fn requests_wait_in_order_for_a_while_and_in_a_bounded_line() {
        let (permits, pauses) = (Permits::new(), Cell::new(0));
        let wait = || permits.wait_in_line(|| pauses.get());
        let mut at_work = take(&permits.requests, REQUESTS_MAX).unwrap();
        let (mut first, mut second) = (pin!(wait()), pin!(wait()));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        let others = take(&permits.waiting, REQUESTS_WAITING_MAX - 2).unwrap();
        assert!(wait().now_or_never().unwrap().is_err(), "the line is full");
        drop((others, at_work.split(1)));
        assert!(take(&permits.requests, 1).is_err(), "a newcomer does not pass the line");
        let first = first.await.unwrap();
        pauses.set(1);
        drop(first);
        assert!(second.await.is_err(), "it waited through a pause");
        let _last = wait().await.unwrap();
        assert!(timeout(2 * REQUEST_WAIT_MAX, wait()).await.unwrap().is_err(), "no slot came free");
    }
}
