//! The interface for submitting records to the journal: a bounded queue. Each record has an ack
//! channel that reports whether it became durable. The writer thread (module `threads`) writes the
//! queued records to disk in *groups*: batches that share one sync.

pub(super) mod threads;

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{panic, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::disk::Disk;
use crate::journal::log::{Log, Segment};
use crate::journal::needed::NeededSegments;
use crate::journal::{JournalError, Position};
use ringfort_base::limits::MERGED_RECORD_BYTES_MAX;
use ringfort_base::time;
use ringfort_observe::alarm::detect::SYNC_BUCKET_COUNT;

type AckSender = oneshot::Sender<Result<(), CommitError>>;

/// The limit on queued bytes. Beyond it, new writes are refused, and clients get HTTP 503.
const JOURNAL_QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How long the journal must be idle before it writes an idle mark. An idle mark is an empty group.
/// It proves to recovery that the preceding group was written completely.
pub(crate) const IDLE_MARK_DELAY: Duration = Duration::from_millis(10);
/// The minimum interval between two idle marks. A mark after each write would double the disk
/// writes of a lightly loaded node.
const IDLE_MARK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The reference-counted bytes of a record. The journal shares them with the store's in-memory maps
/// and with the LSM tree's memtable.
pub type RecordBytes = byteview::ByteView;

thread_local! {
    /// Whether this thread is inside [`Journal::batch_submissions`], which defers waking the
    /// writer.
    static IS_BATCHING: Cell<bool> = const { Cell::new(false) };
}

/// A record's sequence number. It restarts at 1 each time the journal is opened.
pub type Sequence = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The record was refused, and will not reappear after a restart.
    #[error("the disk is full; nothing was written")]
    NoSpace,
    #[error("the journal ended before it could say whether the record is durable")]
    Unknown,
}

/// Why a record was not queued. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    #[error("{JOURNAL_QUEUE_BYTES_MAX} bytes are waiting for the disk already")]
    Busy,
    /// The record is too large for a group, or for one of the journal's segment files.
    #[error("the record has {len} bytes, more than this journal takes")]
    TooLarge { len: usize },
    /// The journal is closing, or poisoned (a write or sync failed).
    #[error("the journal is closed")]
    Closed,
}

/// A listener for committed and refused groups, which it receives in order. It runs on the writer's
/// thread and must be fast.
pub trait CommitListener: Send + 'static {
    /// Called after a group is durable. `last_sequence` is the sequence number of its last record,
    /// and `end` is the position after the group.
    fn on_commit(&mut self, records: Vec<RecordBytes>, last_sequence: Sequence, end: Position);
    /// Called for records that will never be durable, up to `last_sequence`. The listener must
    /// discard any in-memory state that includes them.
    fn on_refusal(&mut self, records: &[RecordBytes], last_sequence: Sequence);
}

#[derive(Debug, Default)]
pub struct Stats {
    /// The number of groups made durable, excluding idle marks.
    pub groups: AtomicU64,
    /// The number of records made durable.
    pub records: AtomicU64,
    /// Bytes of records made durable.
    pub bytes: AtomicU64,
    /// Nanoseconds spent in write and sync.
    pub busy_ns: AtomicU64,
    /// A histogram of the time to write and sync a group. `detect::sync_bucket` maps a duration to
    /// its index.
    pub duration_histogram: [AtomicU64; SYNC_BUCKET_COUNT],
    /// When the writer began its current disk operation, in milliseconds of the monotonic clock, or
    /// 0 while idle.
    pub busy_since_ms: AtomicU64,
}

struct QueuedRecord {
    record: RecordBytes,
    ack: AckSender,
}

#[derive(Default)]
struct Queue<F> {
    records: VecDeque<QueuedRecord>,
    queued_bytes: usize,
    next_sequence: Sequence,
    /// The writer sleeps until this many records are queued.
    wake_threshold: usize,
    /// A checkpoint from [`Journal::checkpoint`] that the writer has yet to record.
    pending_checkpoint: Option<Position>,
    /// Pending [`Journal::reserve`] requests, each with its record size.
    reservations: Vec<(usize, oneshot::Sender<bool>)>,
    prepared_segment: Option<Segment<F>>,
    /// Whether the preallocation thread is creating the next segment. If so, the writer must not
    /// create it too.
    is_preparing_segment: bool,
    /// The id and the deadline of each pause that [`Journal::pause`] has started.
    pauses: Vec<(u64, Instant)>,
    is_closed: bool,
}

/// The state that a [`Journal`] shares with its threads.
struct Shared<F> {
    queue: Mutex<Queue<F>>,
    writer_wakeup: Condvar,
    durable_sequence: AtomicU64,
    durable_group: AtomicU64,
    needed_segments: NeededSegments,
    stats: Stats,
}

impl<F> Shared<F> {
    fn lock(&self) -> MutexGuard<'_, Queue<F>> {
        self.queue.lock()
    }

    fn wake_writer_if_enough_records(&self, queue: MutexGuard<'_, Queue<F>>) {
        let has_enough_records = queue.records.len() >= queue.wake_threshold;
        drop(queue);
        if has_enough_records {
            self.writer_wakeup.notify_one();
        }
    }

    /// Closes the queue and returns its records. Dropping a record closes its ack channel, so the
    /// submitter sees an unknown outcome.
    fn close_and_drain(&self) -> VecDeque<QueuedRecord> {
        let mut queue = self.lock();
        queue.is_closed = true;
        queue.reservations.clear();
        std::mem::take(&mut queue.records)
    }
}

/// A handle to the running writer. Dropping it closes the journal without waiting;
/// [`Journal::close`] waits.
pub struct Journal<D: Disk> {
    record_bytes_max: usize,
    shared: Arc<Shared<D::File>>,
    writer_thread: Mutex<Option<thread::JoinHandle<()>>>,
}

/// Called when the journal is poisoned (a write or sync failed). In production it exits the
/// process; tests only record the call.
pub type OnPoison = Box<dyn FnOnce(&JournalError) + Send>;

impl<D: Disk> Journal<D> {
    pub fn spawn(
        name: &str,
        log: Log<D>,
        listener: impl CommitListener,
        on_poison: OnPoison,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue {
                records: VecDeque::new(),
                queued_bytes: 0,
                next_sequence: 1,
                wake_threshold: 1,
                pending_checkpoint: None,
                reservations: Vec::new(),
                prepared_segment: None,
                is_preparing_segment: false,
                pauses: Vec::new(),
                is_closed: false,
            }),
            writer_wakeup: Condvar::new(),
            durable_sequence: AtomicU64::new(0),
            durable_group: AtomicU64::new(log.position().group_number - 1),
            needed_segments: NeededSegments::new(&log.needed_segments()),
            stats: Stats::default(),
        });

        let record_bytes_max = log.record_bytes_max().min(MERGED_RECORD_BYTES_MAX);
        let writer = threads::spawn(name, log, &shared, listener, on_poison)?;
        Ok(Self {
            record_bytes_max,
            shared,
            writer_thread: Mutex::new(Some(writer)),
        })
    }

    /// Queues a record and returns its sequence number. `ack` receives the outcome.
    pub fn submit(
        &self,
        record: impl Into<RecordBytes>,
        ack: AckSender,
    ) -> Result<Sequence, SubmitError> {
        self.submit_all([(record.into(), ack)])
    }

    /// Queues all of these records in order, or none. Returns the last record's sequence number.
    pub fn submit_all<const N: usize>(
        &self,
        records: [(RecordBytes, AckSender); N],
    ) -> Result<Sequence, SubmitError> {
        let lengths = records.each_ref().map(|(record, _)| record.len());
        if let Some(len) = lengths.into_iter().find(|len| *len > self.record_bytes_max) {
            return Err(SubmitError::TooLarge { len });
        }

        let mut queue = self.shared.lock();
        let total_bytes = lengths.iter().sum::<usize>();
        if queue.is_closed {
            return Err(SubmitError::Closed);
        }
        if queue.queued_bytes + total_bytes > JOURNAL_QUEUE_BYTES_MAX {
            return Err(SubmitError::Busy);
        }

        queue.queued_bytes += total_bytes;
        queue.next_sequence += N as u64;
        let sequence = queue.next_sequence - 1;
        for (record, ack) in records {
            queue.records.push_back(QueuedRecord { record, ack });
        }

        if !IS_BATCHING.get() {
            self.shared.wake_writer_if_enough_records(queue);
        }
        Ok(sequence)
    }

    /// Runs `submit` without waking the writer until the end, so that the records it queues can
    /// share one sync. `submit` must not use another journal, and must not wait for any journal.
    pub fn batch_submissions<T>(&self, submit: impl FnOnce() -> T) -> T {
        IS_BATCHING.set(true);
        let result = panic::catch_unwind(AssertUnwindSafe(submit));
        IS_BATCHING.set(false);
        self.shared
            .wake_writer_if_enough_records(self.shared.lock());
        result.unwrap_or_else(|panic| panic::resume_unwind(panic))
    }

    /// Pauses commits so that a snapshot can be taken: [`Self::durable_sequence`] stops advancing,
    /// and acks are delayed. The pause lasts until [`Self::resume`] is called with `id`, or until
    /// the deadline.
    pub fn pause(&self, id: u64, deadline: Instant) {
        self.shared.lock().pauses.push((id, deadline));
    }

    /// Ends a pause. Returns false if the pause had already expired.
    pub fn resume(&self, id: u64) -> bool {
        let removed_pause = self
            .shared
            .lock()
            .pauses
            .extract_if(.., |(pause_id, _)| *pause_id == id)
            .last();
        let was_paused = removed_pause.is_some_and(|(_, deadline)| time::mono() < deadline);
        self.shared.writer_wakeup.notify_one();
        was_paused
    }

    /// The sequence number of the last durable record.
    pub fn durable_sequence(&self) -> Sequence {
        self.shared.durable_sequence.load(Ordering::Acquire)
    }

    /// The number of the last durable group. It is updated before that group's acks are sent.
    pub fn durable_group(&self) -> u64 {
        self.shared.durable_group.load(Ordering::Acquire)
    }

    pub fn needed_segments(&self) -> &NeededSegments {
        &self.shared.needed_segments
    }

    /// Asks the writer to record a checkpoint at `position`, and then to remove the older segments.
    /// Everything before `position` must be durable elsewhere, such as in the LSM tree, because it
    /// will not be replayed.
    pub fn checkpoint(&self, position: Position) {
        self.shared.lock().pending_checkpoint = Some(position);
        self.shared.writer_wakeup.notify_one();
    }

    /// Asks the writer to secure disk space for a record of `len` bytes, and reports whether that
    /// succeeded. Concurrent requests are handled together: space is secured for the largest record
    /// only, and every request gets that result. If the journal closes, the receiver gets an error.
    #[must_use]
    pub fn reserve(&self, len: usize) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        let mut queue = self.shared.lock();
        if !queue.is_closed {
            queue.reservations.push((len, sender));
        }
        drop(queue);
        self.shared.writer_wakeup.notify_one();
        receiver
    }

    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    /// Writes the queued records, closes the journal cleanly and waits for the thread.
    pub fn close(&self) {
        self.shared.lock().is_closed = true;
        self.shared.writer_wakeup.notify_one();
        let writer = self.writer_thread.lock().take();
        if let Some(writer) = writer
            && writer.join().is_err()
        {
            tracing::error!("the journal's writer ended in a panic");
        }
    }
}

impl<D: Disk> Drop for Journal<D> {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.writer_wakeup.notify_one();
    }
}
