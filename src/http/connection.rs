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
/// The same for a file. At the minimum rate the socket's buffers take minutes to drain.
const FILE_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The minimum read rate once a client has kept a response waiting for [`ANSWER_STALL_TIMEOUT`] in
/// total.
const ANSWER_BYTES_PER_S_MIN: u64 = 1024;

/// Why a connection has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overstayed {
    /// It was idle for too long, and may close gracefully.
    Resting,
    /// Its client read too slowly, or its slot is needed.
    Cut,
}

pub struct OpenConnection {
    state: Mutex<State>,
    /// How often all pending output has been flushed.
    flushes: AtomicU64,
    sent_away: AtomicBool,
    changed: Notify,
}

struct State {
    next: u64,
    /// When the last request ended.
    rests_since: Instant,
    /// The value of [`OpenConnection::flushes`] at that time. `None` before the first request ends.
    ended_at: Option<u64>,
    /// The open requests: one, or several with HTTP/2.
    exchanges: Vec<(u64, Reader)>,
}

impl State {
    fn reader(&mut self, number: u64) -> Option<&mut Reader> {
        self.exchanges
            .iter_mut()
            .find(|(known, _)| *known == number)
            .map(|(_, reader)| reader)
    }
}

/// The client's progress in reading one response.
#[derive(Default)]
struct Reader {
    /// Since when bytes have been waiting for it.
    owes_since: Option<Instant>,
    /// The total of its earlier waits.
    waited: Duration,
    /// Bytes that it has read.
    taken: u64,
    /// Bytes handed to it.
    handed: u64,
    reads_file: bool,
}

impl Reader {
    /// How long its current wait may last.
    fn patience(&self) -> Duration {
        let earned = Duration::from_secs(self.taken / ANSWER_BYTES_PER_S_MIN);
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
        let state = State {
            next: 0,
            rests_since: now,
            ended_at: None,
            exchanges: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
            flushes: AtomicU64::new(0),
            sent_away: AtomicBool::new(false),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Begins a request, which ends when the result is dropped.
    #[must_use]
    pub fn begin(self: &Arc<Self>) -> Exchange {
        let mut state = self.state();
        let number = state.next;
        state.next += 1;
        state.exchanges.push((number, Reader::default()));
        drop(state);
        Exchange {
            connection: Arc::clone(self),
            number,
        }
    }

    /// Since when the connection has had no request. `None` while it has one.
    pub fn idle_since(&self) -> Option<Instant> {
        let state = self.state();
        state.exchanges.is_empty().then_some(state.rests_since)
    }

    /// Notes that all pending output is flushed. Only the task that owns the connection may call
    /// it.
    pub fn flushed(&self) {
        self.flushes
            .store(self.flushes.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Whether every response is flushed to its last byte, so that new output belongs to no request
    /// that has begun.
    pub fn is_answered(&self) -> bool {
        let state = self.state();
        state.exchanges.is_empty()
            && state
                .ended_at
                .is_none_or(|then| self.flushes.load(Ordering::Relaxed) > then)
    }

    /// Whether bytes of a response wait for the client to take them.
    pub fn is_sending(&self) -> bool {
        if self.idle_since().is_some() {
            return !self.is_answered();
        }
        self.state()
            .exchanges
            .iter()
            .any(|(_, reader)| reader.owes_since.is_some())
    }

    /// Since when a response has been waiting for the client, if that is at least
    /// [`ANSWER_TIMEOUT`]. Files do not count: they have their own limit, and cutting one frees no
    /// memory for responses.
    pub fn stalls_since(&self, now: Instant) -> Option<Instant> {
        let state = self.state();
        let oldest = state
            .exchanges
            .iter()
            .filter_map(|(_, reader)| reader.owes_since.filter(|_| !reader.reads_file))
            .min();
        oldest.filter(|since| now.saturating_duration_since(*since) >= ANSWER_TIMEOUT)
    }

    /// Since when the connection has been idle or stalled, so that closing it loses no work.
    pub fn rests_since(&self, now: Instant) -> Option<Instant> {
        self.idle_since().or_else(|| self.stalls_since(now))
    }

    /// Closes the connection because its slot or memory is needed.
    pub fn send_away(&self) {
        self.sent_away.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    pub fn is_sent_away(&self) -> bool {
        self.sent_away.load(Ordering::Relaxed)
    }

    /// When and how it times out if nothing happens. `None` while the client waits for the server.
    fn overstays_at(&self) -> Option<(Instant, Overstayed)> {
        let state = self.state();
        if state.exchanges.is_empty() {
            return Some((state.rests_since + KEEP_ALIVE_TIMEOUT, Overstayed::Resting));
        }
        let readers = state
            .exchanges
            .iter()
            .filter_map(|(_, reader)| Some(reader.owes_since? + reader.patience()));
        readers.min().map(|at| (at, Overstayed::Cut))
    }

    /// Returns when the connection has timed out or was sent away.
    pub async fn overstayed(&self) -> Overstayed {
        loop {
            if self.is_sent_away() {
                return Overstayed::Cut;
            }
            let now = time::mono();
            let wait = match self.overstays_at() {
                Some((at, how)) if at <= now => return how,
                Some((at, Overstayed::Resting)) => at.saturating_duration_since(now),
                // A response with less patience may follow a file.
                Some((at, Overstayed::Cut)) => {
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
        if let Some(reader) = self.connection.state().reader(self.number) {
            reader.reads_file = true;
        }
    }

    /// Notes that this many bytes are ready for the client.
    pub fn hand_out(&self, bytes: u64) {
        let now = time::mono();
        if let Some(reader) = self.connection.state().reader(self.number) {
            reader.owes_since = Some(now);
            reader.handed += bytes;
        }
    }

    /// Notes that the client has read them.
    pub fn taken(&self) {
        if let Some(reader) = self.connection.state().reader(self.number)
            && let Some(since) = reader.owes_since.take()
        {
            reader.waited += time::mono().saturating_duration_since(since);
            reader.taken = reader.handed;
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = time::mono();
        let mut state = self.connection.state();
        state.exchanges.retain(|(number, _)| *number != self.number);
        state.rests_since = now;
        // The last bytes may not be flushed yet.
        state.ended_at = Some(self.connection.flushes.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{ANSWER_STALL_TIMEOUT, OpenConnection, Overstayed};
    use ringfort_base::limits::KEEP_ALIVE_TIMEOUT;
    use ringfort_base::time;

    #[test]
    fn rest_has_an_end_and_work_has_none() {
        let now = time::mono();
        let connection = Arc::new(OpenConnection::new(now));
        assert_eq!(
            connection.overstays_at(),
            Some((now + KEEP_ALIVE_TIMEOUT, Overstayed::Resting))
        );
        let first = connection.begin();
        let second = connection.begin();
        assert_eq!(
            (connection.overstays_at(), connection.idle_since()),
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
        assert!(connection.is_answered(), "nothing was asked");
        let exchange = connection.begin();
        connection.flushed();
        assert!(!connection.is_answered());
        drop(exchange);
        assert!(!connection.is_answered(), "its last bytes wait");
        connection.flushed();
        assert!(connection.is_answered());
    }

    #[test]
    fn a_reader_that_takes_nothing_overstays_and_one_that_takes_little_too() {
        let connection = Arc::new(OpenConnection::new(time::mono()));
        let exchange = connection.begin();
        exchange.hand_out(1);
        let (at, how) = connection.overstays_at().unwrap();
        assert_eq!(how, Overstayed::Cut);
        assert!(at <= time::mono() + ANSWER_STALL_TIMEOUT);
        assert_eq!(connection.stalls_since(time::mono()), None, "not yet");
        assert!(
            connection
                .stalls_since(time::mono() + Duration::from_secs(2))
                .is_some()
        );
        exchange.taken();
        assert_eq!(connection.overstays_at(), None);

        // One byte every 20 seconds: no single stall is too long, but the rate is far too low.
        let mut reader = super::Reader::default();
        for _ in 0..3 {
            reader.waited += Duration::from_secs(20);
            reader.taken += 1;
        }
        assert_eq!(reader.patience(), Duration::ZERO);
        reader.taken += 100 * 1024;
        assert_eq!(reader.patience(), ANSWER_STALL_TIMEOUT);
    }
}
