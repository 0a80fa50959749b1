//! Limits a node's concurrent work: running requests, memory for request bodies, key listings,
//! streams and long jobs. A permit is released when dropped. The task that does the work holds the
//! permit, so the work still counts after its client disconnects.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::caller::Caller;
use crate::connections::ConnectionLimits;
use crate::error::NodeError;
use crate::pool_sizes::{
    LARGE_BODY_BYTES_IN_FLIGHT_MAX, QUEUED_REQUESTS_MAX, REQUESTS_MAX,
    SMALL_BODY_BYTES_IN_FLIGHT_MAX, UPLOADS_MAX, downloads_max, long_poll_limit,
};
use crate::share::{Pool, Share, SharePermit, Shares};
use ringfort_base::limits::CONTROL_SOCKET_CONNECTIONS_MAX;
use ringfort_base::limits::{
    LIVE_STREAMS_MAX, OPERATION_BUDGET, PEER_ROWS_TIMEOUT, SMALL_BODY_BYTES_MAX,
};
use ringfort_base::pulse;
use ringfort_proto::access::audit::Via;

/// The limit on concurrent event streams. Operators' programs open these streams, and need only a
/// few. The console's live streams have a separate pool, so that neither kind starves the other.
pub const EVENT_STREAMS_MAX: usize = 64;
/// The limit on concurrent log searches. Each reads the disk and briefly uses a CPU core.
const LOG_SEARCHES_MAX: usize = 4;
/// The limit on streams (event streams and live streams together) on the local control socket. A
/// stream occupies a connection while it is open. The limit leaves half of the socket's connections
/// for other requests, including long jobs.
pub const CONTROL_SOCKET_STREAMS_MAX: usize = CONTROL_SOCKET_CONNECTIONS_MAX / 2;
/// How long a request is queued before it gets a 503. Without the queue, an overloaded node would
/// spend most of its time on refusals, because a refusal costs about as much as a write and many
/// clients retry immediately.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a request from a single client (a device, user or visitor) waits behind that client's
/// earlier requests. The wait is long, because a device may send its whole backlog after an outage.
const SINGLE_CLIENT_WAIT_MAX: Duration = Duration::from_secs(5);

/// The limit on concurrent key listings. Each scans all partitions and occupies a thread. Further
/// listings wait.
const KEY_LISTINGS_MAX: usize = 32;
/// The limit on concurrent requests from other nodes for the rows of their key listings. If these
/// shared the pool of key listings, two nodes with full pools would deadlock, each waiting for rows
/// from the other.
const PEER_ROW_REQUESTS_MAX: usize = 32;
/// The limit on concurrent exports, imports and integrity checks. Long jobs must leave threads for
/// short work.
const LONG_JOBS_MAX: usize = 16;

pub type Permit = OwnedSemaphorePermit;

/// The permits of a running request: one from the node's pool, and one from the caller's share (its
/// own quota on this node).
pub struct RequestSlot {
    _node_permit: Permit,
    _share_permit: Option<Permit>,
}

/// The permits of a long-lived request: a long poll, a stream or a file transfer.
pub struct LongRequestPermit {
    _node_permit: Permit,
    _share_permit: Option<SharePermit>,
}

pub struct Permits {
    pub connection_limits: ConnectionLimits,
    /// One permit per client connection.
    pub connection_permits: Arc<Semaphore>,
    /// The quota of each device or token on this node.
    pub shares: Shares,
    requests: Arc<Semaphore>,
    queued_requests: Arc<Semaphore>,
    small_body_bytes: Arc<Semaphore>,
    large_body_bytes: Arc<Semaphore>,
    key_listings: Arc<Semaphore>,
    peer_row_requests: Arc<Semaphore>,
    long_jobs: Arc<Semaphore>,
    live_streams: Arc<Semaphore>,
    event_streams: Arc<Semaphore>,
    control_socket_streams: Arc<Semaphore>,
    log_searches: Arc<Semaphore>,
    long_polls: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    uploads: Arc<Semaphore>,
}

impl Permits {
    pub fn new(connection_limits: ConnectionLimits) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));

        let long_polls_max = long_poll_limit(connection_limits.total);
        Self {
            shares: Shares::new(connection_limits.total, long_polls_max),
            connection_permits: semaphore(connection_limits.total),
            requests: semaphore(REQUESTS_MAX),
            queued_requests: semaphore(QUEUED_REQUESTS_MAX),
            small_body_bytes: semaphore(SMALL_BODY_BYTES_IN_FLIGHT_MAX),
            large_body_bytes: semaphore(LARGE_BODY_BYTES_IN_FLIGHT_MAX),
            key_listings: semaphore(KEY_LISTINGS_MAX),
            peer_row_requests: semaphore(PEER_ROW_REQUESTS_MAX),
            long_jobs: semaphore(LONG_JOBS_MAX),
            live_streams: semaphore(LIVE_STREAMS_MAX),
            event_streams: semaphore(EVENT_STREAMS_MAX),
            control_socket_streams: semaphore(CONTROL_SOCKET_STREAMS_MAX),
            log_searches: semaphore(LOG_SEARCHES_MAX),
            long_polls: semaphore(long_polls_max),
            downloads: semaphore(downloads_max(connection_limits.total)),
            uploads: semaphore(UPLOADS_MAX),
            connection_limits,
        }
    }

    /// Waits in the node-wide queue for a request permit.
    ///
    /// `pause_count` returns how often the process has been frozen, for example by a suspend. A
    /// request that waited through such a pause is refused. Its client may have given up and
    /// written a newer value through another node, and the old request could overwrite that value.
    async fn wait_in_queue(&self, pause_count: impl Fn() -> u64) -> Result<Permit, NodeError> {
        let _queue_permit = try_acquire(&self.queued_requests, 1)?;
        let pause_count_before = pause_count();

        match wait_for_permit(&self.requests, REQUEST_WAIT_MAX).await {
            Ok(permit) if pause_count() == pause_count_before => Ok(permit),
            _ => Err(NodeError::Busy),
        }
    }
}

/// Takes a permit from the caller's share (if the caller has a share), and then a permit from the
/// node's `semaphore`.
fn try_acquire_long_request(
    semaphore: &Arc<Semaphore>,
    caller: &Caller,
    share_pool: Pool,
) -> Result<LongRequestPermit, NodeError> {
    let share_permit = match &caller.share {
        Some(share) => Some(share.take(share_pool, 1)?),
        None => None,
    };

    Ok(LongRequestPermit {
        _node_permit: try_acquire(semaphore, 1)?,
        _share_permit: share_permit,
    })
}

async fn wait_for_permit(
    semaphore: &Arc<Semaphore>,
    wait_max: Duration,
) -> Result<Permit, NodeError> {
    match timeout(wait_max, Arc::clone(semaphore).acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(NodeError::Busy),
    }
}

fn try_acquire(semaphore: &Arc<Semaphore>, permit_count: usize) -> Result<Permit, NodeError> {
    let permit_count = u32::try_from(permit_count).unwrap_or(u32::MAX);
    Arc::clone(semaphore)
        .try_acquire_many_owned(permit_count)
        .map_err(|_no_permits| NodeError::Busy)
}

impl Permits {
    /// A permit for one live stream of the console.
    pub fn acquire_live_stream(&self, caller: &Caller) -> Result<Permit, NodeError> {
        try_acquire(self.stream_pool(caller, &self.live_streams), 1)
    }

    /// A permit for a long poll or a change stream. It also counts against the caller's share.
    pub fn acquire_long_poll(&self, caller: &Caller) -> Result<LongRequestPermit, NodeError> {
        try_acquire_long_request(&self.long_polls, caller, Pool::Waits)
    }

    pub fn acquire_download(&self, caller: &Caller) -> Result<LongRequestPermit, NodeError> {
        try_acquire_long_request(&self.downloads, caller, Pool::Downloads)
    }

    pub fn acquire_upload(&self, caller: &Caller) -> Result<LongRequestPermit, NodeError> {
        try_acquire_long_request(&self.uploads, caller, Pool::Uploads)
    }

    pub fn active_long_polls(&self) -> usize {
        long_poll_limit(self.connection_limits.total) - self.long_polls.available_permits()
    }

    pub fn active_downloads(&self) -> usize {
        downloads_max(self.connection_limits.total) - self.downloads.available_permits()
    }

    pub fn active_uploads(&self) -> usize {
        UPLOADS_MAX - self.uploads.available_permits()
    }

    pub fn acquire_log_search(&self) -> Result<Permit, NodeError> {
        try_acquire(&self.log_searches, 1)
    }

    /// A permit for one event stream.
    pub fn acquire_event_stream(&self, caller: &Caller) -> Result<Permit, NodeError> {
        try_acquire(self.stream_pool(caller, &self.event_streams), 1)
    }

    /// Selects the pool for a stream. Streams on the local control socket have their own pool,
    /// which remote clients cannot exhaust. See [`CONTROL_SOCKET_STREAMS_MAX`].
    fn stream_pool<'a>(
        &'a self,
        caller: &Caller,
        remote_pool: &'a Arc<Semaphore>,
    ) -> &'a Arc<Semaphore> {
        if caller.via == Via::Local {
            &self.control_socket_streams
        } else {
            remote_pool
        }
    }

    pub fn active_connections(&self) -> usize {
        self.connection_limits.total - self.connection_permits.available_permits()
    }

    /// The name, the current usage and the limit of the main pools that clients can fill.
    pub fn pool_usage(&self) -> [(&'static str, usize, usize); 5] {
        let connections_max = self.connection_limits.total;
        [
            (
                "Connections (`connections_max`)",
                self.active_connections(),
                connections_max,
            ),
            ("Requests at once", self.active_requests(), REQUESTS_MAX),
            (
                "Waiting requests and streams",
                self.active_long_polls(),
                long_poll_limit(connections_max),
            ),
            (
                "Downloads",
                self.active_downloads(),
                downloads_max(connections_max),
            ),
            ("Uploads", self.active_uploads(), UPLOADS_MAX),
        ]
    }

    pub fn active_requests(&self) -> usize {
        REQUESTS_MAX.saturating_sub(self.requests.available_permits())
    }

    /// A slot for one request, or `None` if the request has to wait.
    #[must_use]
    pub fn try_acquire_slot(&self, share: Option<&Share>) -> Option<RequestSlot> {
        let share_permit = match share {
            Some(share) => Some(try_acquire(&share.request_slots, 1).ok()?),
            None => None,
        };

        Some(RequestSlot {
            _node_permit: try_acquire(&self.requests, 1).ok()?,
            _share_permit: share_permit,
        })
    }

    /// Waits briefly for a slot. The request first waits behind the same caller's earlier requests,
    /// and fails with [`NodeError::ShareUsedUp`] on a timeout. It then waits in the node-wide
    /// queue, and fails with [`NodeError::Busy`] on a timeout or if that queue is full.
    pub async fn wait_for_slot(
        self: Arc<Self>,
        share: Option<Arc<Share>>,
    ) -> Result<RequestSlot, NodeError> {
        let pause_count_before = pulse::pause_count();

        let mut share_permit = None;
        if let Some(share) = share {
            let wait_max = if share.is_single_client() {
                SINGLE_CLIENT_WAIT_MAX
            } else {
                REQUEST_WAIT_MAX
            };
            let Ok(permit) = wait_for_permit(&share.request_slots, wait_max).await else {
                return Err(share.queue_timeout_error());
            };
            share_permit = Some(permit);
        }

        // Refuse the request if the process was frozen during the wait for `share_permit`. See
        // `wait_in_queue` for the reason.
        if pulse::pause_count() != pause_count_before {
            return Err(NodeError::Busy);
        }

        Ok(RequestSlot {
            _node_permit: self.wait_in_queue(pulse::pause_count).await?,
            _share_permit: share_permit,
        })
    }

    /// Whether the request queue is full.
    pub fn is_queue_full(&self) -> bool {
        self.queued_requests.available_permits() == 0
    }

    /// Reserves `extra_bytes` for a request body that already has `bytes_held` in memory.
    pub fn reserve_body(&self, bytes_held: usize, extra_bytes: usize) -> Result<Permit, NodeError> {
        let pool = if bytes_held + extra_bytes <= SMALL_BODY_BYTES_MAX {
            &self.small_body_bytes
        } else {
            &self.large_body_bytes
        };
        try_acquire(pool, extra_bytes)
    }

    /// Waits for a permit to list keys.
    pub async fn wait_for_list_permit(&self) -> Result<Permit, NodeError> {
        wait_for_permit(&self.key_listings, OPERATION_BUDGET).await
    }

    /// Waits for a permit to serve another node's row request. Gives up when that node would time
    /// out.
    pub async fn wait_for_peer_rows_permit(&self) -> Result<Permit, NodeError> {
        wait_for_permit(&self.peer_row_requests, PEER_ROWS_TIMEOUT).await
    }

    /// A permit for a long job, such as an export, an import or an integrity check.
    pub fn acquire_long_job(&self) -> Result<Permit, NodeError> {
        try_acquire(&self.long_jobs, 1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::{
        Permits, QUEUED_REQUESTS_MAX, REQUEST_WAIT_MAX, REQUESTS_MAX, timeout, try_acquire,
    };

    #[tokio::test(start_paused = true)]
    async fn request_queue_is_ordered_bounded_and_times_out() {
        let permits = Permits::new(super::ConnectionLimits::with_total(1));
        let pause_count = Cell::new(0);
        let wait = || permits.wait_in_queue(|| pause_count.get());
        let mut running_permits = try_acquire(&permits.requests, REQUESTS_MAX).unwrap();
        let mut first_request = pin!(wait());
        let mut second_request = pin!(wait());
        assert!(first_request.as_mut().now_or_never().is_none());
        assert!(second_request.as_mut().now_or_never().is_none());
        let other_queue_permits =
            try_acquire(&permits.queued_requests, QUEUED_REQUESTS_MAX - 2).unwrap();
        assert!(wait().now_or_never().unwrap().is_err(), "the line is full");
        drop((other_queue_permits, running_permits.split(1)));
        assert!(
            try_acquire(&permits.requests, 1).is_err(),
            "a newcomer does not pass the line"
        );
        let first_request = first_request.await.unwrap();
        pause_count.set(1);
        drop(first_request);
        assert!(second_request.await.is_err(), "it waited through a pause");
        let _last_permit = wait().await.unwrap();
        assert!(
            timeout(2 * REQUEST_WAIT_MAX, wait())
                .await
                .unwrap()
                .is_err(),
            "no slot came free"
        );
    }
}
