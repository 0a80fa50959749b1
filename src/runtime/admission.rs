//! What this node has a bounded number of: requests at work, room for bodies, turns for lists and long jobs. A permit is given
//! back when dropped; whoever does the work holds it, so that a client that went away frees nothing too early.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use self::share::{Part, Pool, Share, Shares};
use crate::caller::Caller;
use crate::connections::ConnectionLimits;
use crate::error::NodeError;
use ringfort_base::limits::OWNER_CONNECTIONS_MAX;
use ringfort_base::limits::{LIVE_STREAMS_MAX, OPERATION_BUDGET, ROWS_BUDGET, SMALL_BYTES};
use ringfort_base::pulse;
use ringfort_proto::access::audit::Via;

pub mod share;

/// Streams of events at once: a few programs of each operator. Apart from the console's, so that neither takes the other's.
pub const EVENT_STREAMS_MAX: usize = 64;
/// Logs that are looked through at a time on one node: each reads a disk and uses a core for a moment.
const LOG_SEARCHES_MAX: usize = 4;
/// Streams through the control socket, of events and of live pages. A stream holds its connection as long as somebody looks, so these leave
/// as many connections again to what the owner wants to know or do meanwhile, the long jobs among it.
pub const OWNER_STREAMS_MAX: usize = OWNER_CONNECTIONS_MAX / 2;
/// Requests at work at once. Further ones wait in line.
pub const REQUESTS_MAX: usize = 1024;
/// Requests that wait in line. Further ones get 503 at once, because their turn would not come in time.
const REQUESTS_WAITING_MAX: usize = 10_000;
/// How long a request waits in line before it gets 503. A refusal costs about as much as a write, and many clients ask again
/// at once: without the wait a node would do little else than refuse.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a request of a device waits for its own earlier ones. It may send all that it has at once, as after an outage.
const DEVICE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Lists being made at once: each asks all partitions and keeps a thread meanwhile; further ones wait for their turn.
const LISTS_MAX: usize = 32;
/// Questions of other nodes for rows that are answered at once, apart from lists of this node's own: were they to wait for
/// the same turns, two nodes full of lists would wait for each other.
const ROWS_ANSWERED_MAX: usize = 32;
/// Exports, imports and examinations at once: long work must not keep all threads from short work.
const LONG_JOBS_MAX: usize = 16;
/// Bytes of all small request bodies held in memory at once.
const SMALL_BODY_BYTES_IN_FLIGHT_MAX: usize = 32 * 1024 * 1024;
/// Bytes of all other request bodies held in memory at once.
const BODY_BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// A place, room or turn.
pub type Permit = OwnedSemaphorePermit;

/// The place of a request at work.
pub struct Slot {
    _of_all: Permit,
    _of_share: Option<Permit>,
}

/// The place of a long poll or a stream.
pub struct WaitPlace {
    _of_all: Permit,
    _of_share: Option<Part>,
}

/// All of them.
pub struct Permits {
    pub connections: ConnectionLimits,
    pub shares: Shares,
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
    long_polls: Arc<Semaphore>,
}

impl Permits {
    /// All free.
    #[must_use]
    pub fn new(connections: ConnectionLimits) -> Self {
        let free = |places| Arc::new(Semaphore::new(places));
        // They leave a twentieth of the connections to other requests.
        let waits = connections.all - connections.all.div_ceil(20);
        Self {
            shares: Shares::new(connections.all, waits),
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
            long_polls: free(waits),
            connections,
        }
    }

    /// `pauses` counts the pauses of the process. After one the client may have written a newer value through another node.
    async fn wait_in_line(&self, pauses: impl Fn() -> u64) -> Result<Permit, NodeError> {
        let _in_line = take(&self.waiting, 1)?;
        let before = pauses();
        let turn = timeout(REQUEST_WAIT_MAX, Arc::clone(&self.requests).acquire_owned());
        turn.await.ok().and_then(Result::ok).filter(|_| pauses() == before).ok_or(NodeError::Busy)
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

    /// A place for a long poll or a stream of changes.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken, and [`NodeError::ShareUsedUp`].
    pub fn enter_long_poll(&self, caller: &Caller) -> Result<WaitPlace, NodeError> {
        let of_share = caller.share.as_ref().map(|share| share.take(Pool::Waits, 1)).transpose()?;
        Ok(WaitPlace { _of_all: take(&self.long_polls, 1)?, _of_share: of_share })
    }

    /// A turn to look through a log.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub fn enter_log_search(&self) -> Result<Permit, NodeError> {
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

    pub fn inside_now(&self) -> usize {
        REQUESTS_MAX.saturating_sub(self.requests.available_permits())
    }

    /// A place for one request; none where it has to wait.
    #[must_use]
    pub fn enter(&self, share: Option<&Share>) -> Option<Slot> {
        let of_share = share.map(|share| take(&share.at_work, 1)).transpose().ok()?;
        Some(Slot { _of_all: take(&self.requests, 1).ok()?, _of_share: of_share })
    }

    /// The same after a short wait: first for the caller's own requests, then in the line of all.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where the line is full or too slow, and [`NodeError::ShareUsedUp`].
    pub async fn wait_to_enter(self: Arc<Self>, share: Option<Arc<Share>>) -> Result<Slot, NodeError> {
        let pauses = pulse::standstills();
        let mut of_share = None;
        if let Some(share) = share {
            let within = if share.is_of_device() { DEVICE_WAIT_MAX } else { REQUEST_WAIT_MAX };
            let turn = timeout(within, Arc::clone(&share.at_work).acquire_owned()).await;
            of_share = Some(turn.ok().and_then(Result::ok).ok_or_else(|| share.refuse_turn())?);
        }
        if pulse::standstills() != pauses {
            return Err(NodeError::Busy);
        }
        Ok(Slot { _of_all: self.wait_in_line(pulse::standstills).await?, _of_share: of_share })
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
    pub async fn list_turn(&self) -> Result<Permit, NodeError> {
        let turn = timeout(OPERATION_BUDGET, Arc::clone(&self.lists).acquire_owned());
        turn.await.ok().and_then(Result::ok).ok_or(NodeError::Busy)
    }

    /// A turn to tell another node rows, waited for.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where it does not come before the other node gives up.
    pub async fn rows_turn(&self) -> Result<Permit, NodeError> {
        let turn = timeout(ROWS_BUDGET, Arc::clone(&self.rows).acquire_owned());
        turn.await.ok().and_then(Result::ok).ok_or(NodeError::Busy)
    }

    /// A place for an export, an import or an examination.
    ///
    /// # Errors
    /// [`NodeError::Busy`] where all are taken.
    pub fn long_job(&self) -> Result<Permit, NodeError> {
        take(&self.long_jobs, 1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::{Permits, REQUEST_WAIT_MAX, REQUESTS_MAX, REQUESTS_WAITING_MAX, take, timeout};

    #[tokio::test(start_paused = true)]
    async fn requests_wait_in_order_for_a_while_and_in_a_bounded_line() {
        let permits = Permits::new(super::ConnectionLimits::of(1));
        let pauses = Cell::new(0);
        let wait = || permits.wait_in_line(|| pauses.get());
        let mut at_work = take(&permits.requests, REQUESTS_MAX).unwrap();
        let mut first = pin!(wait());
        let mut second = pin!(wait());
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
