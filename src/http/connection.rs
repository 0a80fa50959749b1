//! Tracks the requests and timeouts of one client connection. A connection times out if it idles
//! too long, or if its client does not read a ready response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use ringfort_base::limits::{KEEP_ALIVE_TIMEOUT, RESPONSE_STALL_TIMEOUT};
use ringfort_base::time;

/// The connection is aborted if the client reads nothing of a ready response for this long.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces [`CLIENT_READ_TIMEOUT`] for a file download. It is longer because a client that reads
/// at the minimum rate needs minutes to drain the socket's buffers.
const FILE_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// The minimum rate at which a client must read a response. It applies once the total time spent
/// waiting for the client exceeds [`CLIENT_READ_TIMEOUT`], or `FILE_READ_TIMEOUT` for a download.
const RESPONSE_BYTES_PER_S_MIN: u64 = 1024;

/// Why a connection has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The connection was idle for too long, and may close gracefully.
    Idle,
    /// The connection must be aborted: the client read too slowly, or the connection was evicted to
    /// free resources.
    Abort,
}

/// The state of one connection. It is shared by the connection's task and the connection table,
/// which limits the number of open connections.
pub struct OpenConnection {
    state: Mutex<ConnectionState>,
    /// Incremented each time all pending output has been flushed.
    flush_count: AtomicU64,
    is_evicted: AtomicBool,
    eviction_signal: Notify,
}

struct ConnectionState {
    next_request_id: u64,
    /// When the last request ended.
    idle_since: Instant,
    /// The value of [`OpenConnection::flush_count`] when the last request ended. `None` before the
    /// first request ends.
    flush_count_at_request_end: Option<u64>,
    /// The id and progress of each open request. Only HTTP/2 can have more than one.
    open_requests: Vec<(u64, ReadProgress)>,
}

impl ConnectionState {
    fn progress(&mut self, request_id: u64) -> Option<&mut ReadProgress> {
        self.open_requests
            .iter_mut()
            .find(|(open_id, _)| *open_id == request_id)
            .map(|(_, progress)| progress)
    }
}

/// The client's progress in reading one response.
#[derive(Default)]
struct ReadProgress {
    /// When the currently unread bytes became ready. `None` if the client has read all ready bytes.
    pending_since: Option<Instant>,
    /// The total time spent waiting for the client to read, excluding the current wait.
    total_wait: Duration,
    /// The number of bytes that the client has read.
    read_bytes: u64,
    /// The total number of bytes that have been ready for the client, read or not.
    total_ready_bytes: u64,
    is_file_download: bool,
}

impl ReadProgress {
    /// Returns how long the server may wait for the client's next read. This enforces the minimum
    /// rate: earlier waits shorten the timeout, and every `RESPONSE_BYTES_PER_S_MIN` bytes read
    /// lengthen it by one second. The result never exceeds the full timeout.
    fn stall_timeout(&self) -> Duration {
        let time_credit = Duration::from_secs(self.read_bytes / RESPONSE_BYTES_PER_S_MIN);
        let max_timeout = if self.is_file_download {
            FILE_READ_TIMEOUT
        } else {
            CLIENT_READ_TIMEOUT
        };
        max_timeout.min((max_timeout + time_credit).saturating_sub(self.total_wait))
    }
}

impl OpenConnection {
    pub fn new(now: Instant) -> Self {
        let state = ConnectionState {
            next_request_id: 0,
            idle_since: now,
            flush_count_at_request_end: None,
            open_requests: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
            flush_count: AtomicU64::new(0),
            is_evicted: AtomicBool::new(false),
            eviction_signal: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock()
    }

    /// Begins a request, which ends when the result is dropped.
    #[must_use]
    pub fn begin_request(self: &Arc<Self>) -> OpenRequest {
        let mut state = self.state();
        let request_id = state.next_request_id;
        state.next_request_id += 1;
        state
            .open_requests
            .push((request_id, ReadProgress::default()));
        drop(state);
        OpenRequest {
            connection: Arc::clone(self),
            request_id,
        }
    }

    /// Returns the time at which the connection became idle, or `None` while a request is open.
    pub fn idle_since(&self) -> Option<Instant> {
        let state = self.state();
        state.open_requests.is_empty().then_some(state.idle_since)
    }

    /// Records that all pending output is flushed. Only the task that owns the connection may call
    /// this.
    pub fn record_flush(&self) {
        self.flush_count.store(
            self.flush_count.load(Ordering::Relaxed) + 1,
            Ordering::Relaxed,
        );
    }

    /// Whether every response has been flushed completely. If so, any new output comes from the
    /// HTTP library (hyper) and not from a request handler.
    pub fn is_flushed(&self) -> bool {
        let state = self.state();
        state.open_requests.is_empty()
            && state
                .flush_count_at_request_end
                .is_none_or(|flush_count| self.flush_count.load(Ordering::Relaxed) > flush_count)
    }

    /// Whether bytes of a response are waiting for the client to read them.
    pub fn is_sending(&self) -> bool {
        if self.idle_since().is_some() {
            return !self.is_flushed();
        }
        self.state()
            .open_requests
            .iter()
            .any(|(_, progress)| progress.pending_since.is_some())
    }

    /// Returns when the oldest unread response bytes became ready, if that is at least
    /// [`RESPONSE_STALL_TIMEOUT`] ago. The connection then counts as stalled.
    ///
    /// File downloads are ignored: they have their own timeout, and aborting one frees no response
    /// memory.
    pub fn stalled_since(&self, now: Instant) -> Option<Instant> {
        let state = self.state();
        let oldest_pending_since = state
            .open_requests
            .iter()
            .filter(|(_, progress)| !progress.is_file_download)
            .filter_map(|(_, progress)| progress.pending_since)
            .min();
        oldest_pending_since
            .filter(|since| now.saturating_duration_since(*since) >= RESPONSE_STALL_TIMEOUT)
    }

    /// Returns when the connection became idle or stalled, or `None` if it is active. Only an idle
    /// or stalled connection can be closed without losing work.
    pub fn evictable_since(&self, now: Instant) -> Option<Instant> {
        self.idle_since().or_else(|| self.stalled_since(now))
    }

    /// Signals the connection to close, to make room for another connection or to free memory.
    pub fn evict(&self) {
        self.is_evicted.store(true, Ordering::Relaxed);
        self.eviction_signal.notify_one();
    }

    pub fn is_evicted(&self) -> bool {
        self.is_evicted.load(Ordering::Relaxed)
    }

    /// Returns the time at which the connection times out if nothing happens, and the close reason.
    /// Returns `None` while requests are open but no response bytes are ready.
    fn deadline(&self) -> Option<(Instant, CloseReason)> {
        let state = self.state();
        if state.open_requests.is_empty() {
            return Some((state.idle_since + KEEP_ALIVE_TIMEOUT, CloseReason::Idle));
        }

        let deadlines = state
            .open_requests
            .iter()
            .filter_map(|(_, progress)| Some(progress.pending_since? + progress.stall_timeout()));
        deadlines
            .min()
            .map(|deadline| (deadline, CloseReason::Abort))
    }

    /// Waits until the connection has timed out or was evicted.
    pub async fn wait_for_close_reason(&self) -> CloseReason {
        loop {
            if self.is_evicted() {
                return CloseReason::Abort;
            }

            let now = time::mono();
            let sleep_time = match self.deadline() {
                Some((deadline, reason)) if deadline <= now => return reason,
                Some((deadline, CloseReason::Idle)) => deadline.saturating_duration_since(now),
                // Cap the sleep. A file download's deadline can be minutes away, and another
                // response may set an earlier deadline in the meantime.
                Some((deadline, CloseReason::Abort)) => deadline
                    .saturating_duration_since(now)
                    .min(CLIENT_READ_TIMEOUT),
                // No response bytes are ready, so there is no deadline. Poll, because nothing wakes
                // this task when bytes become ready.
                None => CLIENT_READ_TIMEOUT,
            };

            tokio::select! {
                () = self.eviction_signal.notified() => {}
                () = tokio::time::sleep(sleep_time) => {}
            }
        }
    }
}

/// The guard of an open request. A request is open from its start until the last byte of its
/// response is passed to the connection.
pub struct OpenRequest {
    connection: Arc<OpenConnection>,
    request_id: u64,
}

impl OpenRequest {
    pub fn mark_as_file_download(&self) {
        if let Some(progress) = self.connection.state().progress(self.request_id) {
            progress.is_file_download = true;
        }
    }

    /// Records that this many bytes are ready for the client.
    pub fn record_ready_bytes(&self, bytes: u64) {
        let now = time::mono();
        if let Some(progress) = self.connection.state().progress(self.request_id) {
            progress.pending_since = Some(now);
            progress.total_ready_bytes += bytes;
        }
    }

    /// Records that the client has read all bytes that were ready.
    pub fn record_read(&self) {
        if let Some(progress) = self.connection.state().progress(self.request_id)
            && let Some(since) = progress.pending_since.take()
        {
            progress.total_wait += time::mono().saturating_duration_since(since);
            progress.read_bytes = progress.total_ready_bytes;
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let now = time::mono();
        let mut state = self.connection.state();
        state
            .open_requests
            .retain(|(request_id, _)| *request_id != self.request_id);
        state.idle_since = now;
        // The response's last bytes may not be flushed yet. Save the flush count, so that
        // `is_flushed` can detect the next flush.
        state.flush_count_at_request_end =
            Some(self.connection.flush_count.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{CLIENT_READ_TIMEOUT, CloseReason, OpenConnection};
    use ringfort_base::limits::KEEP_ALIVE_TIMEOUT;
    use ringfort_base::time;

    #[test]
    fn idle_connection_has_a_deadline_and_a_busy_one_has_none() {
        let now = time::mono();
        let connection = Arc::new(OpenConnection::new(now));
        assert_eq!(
            connection.deadline(),
            Some((now + KEEP_ALIVE_TIMEOUT, CloseReason::Idle))
        );
        let first_request = connection.begin_request();
        let second_request = connection.begin_request();
        assert_eq!(
            (connection.deadline(), connection.idle_since()),
            (None, None)
        );
        drop(first_request);
        assert_eq!(connection.idle_since(), None);
        drop(second_request);
        assert!(connection.idle_since().is_some_and(|since| since >= now));
    }

    #[test]
    fn response_counts_as_flushed_only_after_a_flush_that_follows_its_end() {
        let connection = Arc::new(OpenConnection::new(time::mono()));
        assert!(connection.is_flushed(), "nothing was asked");
        let request = connection.begin_request();
        connection.record_flush();
        assert!(!connection.is_flushed());
        drop(request);
        assert!(!connection.is_flushed(), "its last bytes wait");
        connection.record_flush();
        assert!(connection.is_flushed());
    }

    #[test]
    fn client_that_reads_nothing_or_too_slowly_times_out() {
        let connection = Arc::new(OpenConnection::new(time::mono()));
        let request = connection.begin_request();
        request.record_ready_bytes(1);
        let (deadline, reason) = connection.deadline().unwrap();
        assert_eq!(reason, CloseReason::Abort);
        assert!(deadline <= time::mono() + CLIENT_READ_TIMEOUT);
        assert_eq!(connection.stalled_since(time::mono()), None, "not yet");
        assert!(
            connection
                .stalled_since(time::mono() + Duration::from_secs(2))
                .is_some()
        );
        request.record_read();
        assert_eq!(connection.deadline(), None);

        // One byte every 20 seconds: no single stall is too long, but the rate is far too low.
        let mut progress = super::ReadProgress::default();
        for _ in 0..3 {
            progress.total_wait += Duration::from_secs(20);
            progress.read_bytes += 1;
        }
        assert_eq!(progress.stall_timeout(), Duration::ZERO);
        progress.read_bytes += 100 * 1024;
        assert_eq!(progress.stall_timeout(), CLIENT_READ_TIMEOUT);
    }
}
