//! Tracks whether one connection is idle and which side is waiting. A connection times out if it
//! idles too long, or if its client does not read a ready response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use ringfort_base::limits::{ANSWER_TIMEOUT, KEEP_ALIVE_TIMEOUT};
use ringfort_base::time;

/// How long a client may read nothing of a ready response before its connection is cut.
const ANSWER_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The stall timeout for a file. At the minimum rate the socket's buffers take minutes to drain.
const FILE_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The minimum read rate once a client has kept a response waiting for [`ANSWER_STALL_TIMEOUT`] in
/// total.
const ANSWER_BYTES_PER_S_MIN: u64 = 1024;

/// Why a connection has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The connection was idle for too long, and may close gracefully.
    Idle,
    /// The client read too slowly, or the connection's slot is needed.
    Cut,
}

/// The state of one connection, which its task shares with the connection table.
pub struct OpenConnection {
    state: Mutex<ConnectionState>,
    /// How often all pending output has been flushed.
    flushes: AtomicU64,
    is_evicted: AtomicBool,
    changed: Notify,
}

struct ConnectionState {
    next_number: u64,
    /// When the last request ended.
    idle_since: Instant,
    /// The value of [`OpenConnection::flushes`] at that time. `None` before the first request ends.
    flushes_at_last_end: Option<u64>,
    /// The open requests: one, or several with HTTP/2.
    exchanges: Vec<(u64, ReadProgress)>,
}

impl ConnectionState {
    fn progress(&mut self, number: u64) -> Option<&mut ReadProgress> {
        self.exchanges
            .iter_mut()
            .find(|(known, _)| *known == number)
            .map(|(_, progress)| progress)
    }
}

/// The client's progress in reading one response.
#[derive(Default)]
struct ReadProgress {
    /// The time since which bytes have been waiting for the client.
    pending_since: Option<Instant>,
    /// The total time for which earlier bytes have waited.
    waited: Duration,
    /// The number of bytes that the client has read.
    read_bytes: u64,
    /// The number of bytes that were made ready for the client.
    offered_bytes: u64,
    reads_file: bool,
}

impl ReadProgress {
    /// Returns how long the current wait may last. Bytes that were read earn more time.
    fn stall_timeout(&self) -> Duration {
        let earned = Duration::from_secs(self.read_bytes / ANSWER_BYTES_PER_S_MIN);
        let longest = if self.reads_file {
            FILE_STALL_TIMEOUT
        } else {
            ANSWER_STALL_TIMEOUT
        };
        longest.min((longest + earned).saturating_sub(self.waited))
    }
}

impl OpenConnection {
    pub fn new(now: Instant) -> Self {
        let state = ConnectionState {
            next_number: 0,
            idle_since: now,
            flushes_at_last_end: None,
            exchanges: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
            flushes: AtomicU64::new(0),
            is_evicted: AtomicBool::new(false),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock()
    }

    /// Begins a request, which ends when the result is dropped.
    #[must_use]
    pub fn begin(self: &Arc<Self>) -> Exchange {
        let mut state = self.state();
        let number = state.next_number;
        state.next_number += 1;
        state.exchanges.push((number, ReadProgress::default()));
        drop(state);
        Exchange {
            connection: Arc::clone(self),
            number,
        }
    }

    /// Returns since when the connection has had no request, or `None` while it has one.
    pub fn idle_since(&self) -> Option<Instant> {
        let state = self.state();
        state.exchanges.is_empty().then_some(state.idle_since)
    }

    /// Notes that all pending output is flushed. Only the task that owns the connection may call
    /// it.
    pub fn flushed(&self) {
        self.flushes
            .store(self.flushes.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Whether every response is flushed to its last byte, so that new output belongs to no request
    /// that has begun.
    pub fn is_flushed(&self) -> bool {
        let state = self.state();
        state.exchanges.is_empty()
            && state
                .flushes_at_last_end
                .is_none_or(|flushes| self.flushes.load(Ordering::Relaxed) > flushes)
    }

    /// Whether bytes of a response wait for the client to take them.
    pub fn is_sending(&self) -> bool {
        if self.idle_since().is_some() {
            return !self.is_flushed();
        }
        self.state()
            .exchanges
            .iter()
            .any(|(_, progress)| progress.pending_since.is_some())
    }

    /// Returns since when a response has been waiting for the client, if that is at least
    /// [`ANSWER_TIMEOUT`]. Files do not count: they have their own limit, and cutting one frees no
    /// memory for responses.
    pub fn stalls_since(&self, now: Instant) -> Option<Instant> {
        let state = self.state();
        let oldest = state
            .exchanges
            .iter()
            .filter(|(_, progress)| !progress.reads_file)
            .filter_map(|(_, progress)| progress.pending_since)
            .min();
        oldest.filter(|since| now.saturating_duration_since(*since) >= ANSWER_TIMEOUT)
    }

    /// Returns since when the connection has been idle or stalled, so that closing it loses no
    /// work.
    pub fn evictable_since(&self, now: Instant) -> Option<Instant> {
        self.idle_since().or_else(|| self.stalls_since(now))
    }

    /// Closes the connection because its slot or memory is needed.
    pub fn evict(&self) {
        self.is_evicted.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    pub fn is_evicted(&self) -> bool {
        self.is_evicted.load(Ordering::Relaxed)
    }

    /// Returns when and how the connection times out if nothing happens, or `None` while the client
    /// waits for the server.
    fn deadline(&self) -> Option<(Instant, CloseReason)> {
        let state = self.state();
        if state.exchanges.is_empty() {
            return Some((state.idle_since + KEEP_ALIVE_TIMEOUT, CloseReason::Idle));
        }

        let deadlines = state
            .exchanges
            .iter()
            .filter_map(|(_, progress)| Some(progress.pending_since? + progress.stall_timeout()));
        deadlines.min().map(|at| (at, CloseReason::Cut))
    }

    /// Waits until the connection has timed out or was evicted.
    pub async fn timed_out(&self) -> CloseReason {
        loop {
            if self.is_evicted() {
                return CloseReason::Cut;
            }

            let now = time::mono();
            let wait = match self.deadline() {
                Some((at, reason)) if at <= now => return reason,
                Some((at, CloseReason::Idle)) => at.saturating_duration_since(now),
                // A response with a shorter timeout may follow a file.
                Some((at, CloseReason::Cut)) => {
                    at.saturating_duration_since(now).min(ANSWER_STALL_TIMEOUT)
                }
                // No timeout that starts now can expire sooner.
                None => ANSWER_STALL_TIMEOUT,
            };

            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }
}

/// A request and its response, until the last byte is passed on.
pub struct Exchange {
    connection: Arc<OpenConnection>,
    number: u64,
}

impl Exchange {
    pub fn mark_as_file(&self) {
        if let Some(progress) = self.connection.state().progress(self.number) {
            progress.reads_file = true;
        }
    }

    /// Records that this many bytes are ready for the client.
    pub fn record_ready(&self, bytes: u64) {
        let now = time::mono();
        if let Some(progress) = self.connection.state().progress(self.number) {
            progress.pending_since = Some(now);
            progress.offered_bytes += bytes;
        }
    }

    /// Records that the client has read all bytes that were ready.
    pub fn record_read(&self) {
        if let Some(progress) = self.connection.state().progress(self.number)
            && let Some(since) = progress.pending_since.take()
        {
            progress.waited += time::mono().saturating_duration_since(since);
            progress.read_bytes = progress.offered_bytes;
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = time::mono();
        let mut state = self.connection.state();
        state.exchanges.retain(|(number, _)| *number != self.number);
        state.idle_since = now;
        // The last bytes may not be flushed yet.
        state.flushes_at_last_end = Some(self.connection.flushes.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{ANSWER_STALL_TIMEOUT, CloseReason, OpenConnection};
    use ringfort_base::limits::KEEP_ALIVE_TIMEOUT;
    use ringfort_base::time;

    #[test]
    fn rest_has_an_end_and_work_has_none() {
        let now = time::mono();
        let connection = Arc::new(OpenConnection::new(now));
        assert_eq!(
            connection.deadline(),
            Some((now + KEEP_ALIVE_TIMEOUT, CloseReason::Idle))
        );
        let first = connection.begin();
        let second = connection.begin();
        assert_eq!(
            (connection.deadline(), connection.idle_since()),
            (None, None)
        );
        drop(first);
        assert_eq!(connection.idle_since(), None);
        drop(second);
        assert!(connection.idle_since().is_some_and(|since| since >= now));
    }

    #[test]
    fn an_answer_is_out_when_everything_was_flushed_after_its_end() {
        let connection = Arc::new(OpenConnection::new(time::mono()));
        assert!(connection.is_flushed(), "nothing was asked");
        let exchange = connection.begin();
        connection.flushed();
        assert!(!connection.is_flushed());
        drop(exchange);
        assert!(!connection.is_flushed(), "its last bytes wait");
        connection.flushed();
        assert!(connection.is_flushed());
    }

    #[test]
    fn a_reader_that_takes_nothing_overstays_and_one_that_takes_little_too() {
        let connection = Arc::new(OpenConnection::new(time::mono()));
        let exchange = connection.begin();
        exchange.record_ready(1);
        let (at, reason) = connection.deadline().unwrap();
        assert_eq!(reason, CloseReason::Cut);
        assert!(at <= time::mono() + ANSWER_STALL_TIMEOUT);
        assert_eq!(connection.stalls_since(time::mono()), None, "not yet");
        assert!(
            connection
                .stalls_since(time::mono() + Duration::from_secs(2))
                .is_some()
        );
        exchange.record_read();
        assert_eq!(connection.deadline(), None);

        // One byte every 20 seconds: no single stall is too long, but the rate is far too low.
        let mut progress = super::ReadProgress::default();
        for _ in 0..3 {
            progress.waited += Duration::from_secs(20);
            progress.read_bytes += 1;
        }
        assert_eq!(progress.stall_timeout(), Duration::ZERO);
        progress.read_bytes += 100 * 1024;
        assert_eq!(progress.stall_timeout(), ANSWER_STALL_TIMEOUT);
    }
}
