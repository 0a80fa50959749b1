//! The journal's two threads. The writer thread owns the log: it gathers queued records into a
//! commit group, writes the group and syncs once. The segment thread preallocates the next segment
//! file.
//!
//! After a sync, the writer first publishes the sequence number of the last durable record. It then
//! notifies the store's commit listener, and sends the acks last. Reads see only the records up to
//! the published number, so this order ensures that an acked write is always readable.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, panic, thread};

use parking_lot::{Condvar, MutexGuard};
use tokio::sync::oneshot;

use super::{
    CommitError, CommitListener, IDLE_MARK_DELAY, IDLE_MARK_INTERVAL_MIN, OnPoison, Queue,
    QueuedRecord, Sequence, Shared,
};
use crate::disk::Disk;
use crate::journal::log::{FillMethod, LARGE_GROUP_BYTES, Log, Segment};
use crate::journal::{JournalError, Position, format, log};
use ringfort_base::limits::COMMIT_GROUP_BYTES_MAX;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_observe::alarm::detect::sync_bucket;

/// The longest time that the writer delays a group so that more records share its sync. In
/// measurements with 20 or more records per group, the sync cost less per record than handling the
/// record's request.
const GATHER_DELAY_MAX: Duration = Duration::from_micros(1500);

/// At or above this write rate, new segments are zeroed in larger pieces ([`FillMethod::Folios`]).
const BUSY_BYTES_PER_MS: u64 = 4096;

/// Starts both threads, and returns the writer thread's handle.
pub(super) fn spawn<D: Disk>(
    thread_name: &str,
    log: Log<D>,
    shared: &Arc<Shared<D::File>>,
    listener: impl CommitListener,
    on_poison: OnPoison,
) -> io::Result<thread::JoinHandle<()>> {
    let (segment_requests, receiver) = mpsc::sync_channel(1);
    let segment_thread_shared = Arc::clone(shared);
    thread::Builder::new()
        .name(format!("{thread_name}-segments"))
        .spawn(move || prepare_segments::<D>(&receiver, &segment_thread_shared))?;

    let writer = Writer {
        log,
        shared: Arc::clone(shared),
        listener,
        segment_requests,
        last_requested_segment: 0,
        write_volume: WriteVolume::new(),
        idle_mark_lacked_space: false,
        next_idle_mark_at: time::mono(),
        is_refusing_writes: false,
        estimated_callers: 0,
        last_sequence: 0,
    };
    thread::Builder::new()
        .name(thread_name.to_owned())
        .spawn(move || writer.run(on_poison))
}

/// A request to the segment thread: `((disk, journal id, segment number, size), fill method)`.
type SegmentRequest<D> = ((Arc<D>, u64, u64, u64), FillMethod);

/// The bytes written since the last segment was requested. They determine the next segment's
/// [`FillMethod`].
struct WriteVolume {
    started_at: Instant,
    bytes: u64,
    large_group_bytes: u64,
}

impl WriteVolume {
    fn new() -> Self {
        Self {
            started_at: time::mono(),
            bytes: 0,
            large_group_bytes: 0,
        }
    }

    fn add_group(&mut self, group_bytes: u64) {
        self.bytes += group_bytes;
        if group_bytes >= LARGE_GROUP_BYTES as u64 {
            self.large_group_bytes += group_bytes;
        }
    }

    fn fill_method(&self) -> FillMethod {
        if self.large_group_bytes > self.bytes / 4 * 3 {
            FillMethod::Reserve
        } else if self.bytes / time::millis(self.started_at.elapsed()).max(1) >= BUSY_BYTES_PER_MS {
            FillMethod::Folios
        } else {
            FillMethod::Pages
        }
    }
}

fn prepare_segments<D: Disk>(
    requests: &mpsc::Receiver<SegmentRequest<D>>,
    shared: &Shared<D::File>,
) {
    while let Ok(((disk, journal_id, number, size), fill_method)) = requests.recv() {
        let prepared = log::prepare_segment_with(&*disk, journal_id, number, size, fill_method)
            // Only log the error. The writer creates the segment itself when it needs it, and
            // reports a second failure to its clients.
            .inspect_err(|error| tracing::warn!(%error, segment = number, "the next journal segment is not prepared"))
            .ok();

        let mut queue = shared.lock();
        queue.prepared_segment = prepared;
        queue.is_preparing_segment = false;
        drop(queue);
        shared.writer_wakeup.notify_one();
    }
}

struct Writer<D: Disk, L: CommitListener> {
    log: Log<D>,
    shared: Arc<Shared<D::File>>,
    listener: L,
    segment_requests: mpsc::SyncSender<SegmentRequest<D>>,
    /// The number of the last segment that was requested.
    last_requested_segment: u64,
    write_volume: WriteVolume,
    /// Whether the last [`Log::append_idle_mark`] failed for lack of disk space. If so, it is not
    /// retried until after the next commit, because each attempt tries to create a segment and so
    /// briefly uses up all free space.
    idle_mark_lacked_space: bool,
    /// The earliest time for the next idle mark: an empty group, which proves that the group before
    /// it was written completely.
    next_idle_mark_at: Instant,
    /// Whether the last group was refused for lack of space. Only the first of consecutive refusals
    /// is logged.
    is_refusing_writes: bool,
    /// The estimated number of callers that submit records concurrently.
    estimated_callers: usize,
    /// The sequence number of the last record that was committed or refused.
    last_sequence: Sequence,
}

/// The next thing that the writer's thread does.
enum WriterAction<F> {
    CommitGroup(Vec<QueuedRecord>),
    AppendIdleMark,
    Checkpoint(Position),
    MakeRoom(Vec<(usize, oneshot::Sender<bool>)>),
    AdoptSegment(Segment<F>),
    Close,
}

impl<D: Disk, L: CommitListener> Writer<D, L> {
    /// Runs the writer. A panic poisons the journal, just as a failed sync does, so that no client
    /// waits for a dead writer.
    fn run(self, on_poison: OnPoison) {
        let shared = Arc::clone(&self.shared);
        let result = panic::catch_unwind(AssertUnwindSafe(|| self.run_loop()));
        shared.stats.busy_since_ms.store(0, Ordering::Relaxed);
        let error = match result {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_panic) => JournalError::Poisoned {
                source: io::Error::other("its thread panicked"),
            },
        };

        drop(shared.close_and_drain());
        on_poison(&error);
    }

    fn run_loop(mut self) -> Result<(), JournalError> {
        loop {
            self.request_next_segment();
            let action = self.next_action();

            // Every action counts as busy time, because any action can hang on the disk and block
            // all writes.
            self.shared
                .stats
                .busy_since_ms
                .store(MonotonicTime::now().as_millis().max(1), Ordering::Relaxed);
            match action {
                WriterAction::CommitGroup(group) => self.commit(group)?,
                WriterAction::AppendIdleMark => self.append_idle_mark()?,
                WriterAction::Checkpoint(position) => match self.checkpoint(position) {
                    Err(error @ (JournalError::Io { .. } | JournalError::NoSpace { .. })) => {
                        tracing::warn!(%error, "old journal segments stay for now");
                    }
                    other => other?,
                },
                WriterAction::MakeRoom(requests) => self.make_room(requests)?,
                WriterAction::AdoptSegment(segment) => self.adopt_prepared_segment(segment),
                WriterAction::Close => return self.close(),
            }

            self.shared.stats.busy_since_ms.store(0, Ordering::Relaxed);
        }
    }

    fn adopt_prepared_segment(&mut self, segment: Segment<D::File>) {
        // Use the segment only if the log still needs it. The writer may have created the same
        // segment in the meantime.
        if self
            .log
            .next_segment_to_prepare()
            .is_some_and(|(_, _, number, _)| number == segment.number)
        {
            self.log.set_next_segment(segment);
        }
    }

    fn request_next_segment(&mut self) {
        let Some(segment @ (_, _, number, _)) = self.log.next_segment_to_prepare() else {
            return;
        };
        if number <= self.last_requested_segment {
            return;
        }

        // If the segment thread is busy, a later iteration sends the request.
        let mut queue = self.shared.lock();
        if !queue.is_preparing_segment {
            let fill_method =
                std::mem::replace(&mut self.write_volume, WriteVolume::new()).fill_method();
            queue.is_preparing_segment = self
                .segment_requests
                .try_send((segment, fill_method))
                .is_ok();
            self.last_requested_segment = number;
        }
    }

    /// If a group body of `body_len` bytes needs the next segment, waits until the segment thread
    /// has finished creating it. Without the wait, the writer would create the same segment
    /// concurrently, and each thread would remove the other's file.
    fn wait_for_next_segment(&mut self, body_len: usize) {
        if !self.log.fits_current_segment(body_len)
            && let Some(segment) = self.wait_for_prepared_segment()
        {
            self.adopt_prepared_segment(segment);
        }
    }

    fn wait_for_prepared_segment(&self) -> Option<Segment<D::File>> {
        let mut queue = self.shared.lock();
        while queue.is_preparing_segment {
            wait(&self.shared.writer_wakeup, &mut queue, None);
        }
        queue.prepared_segment.take()
    }

    /// Sleeps until there is work. Before a commit, waits briefly until most of the concurrent
    /// callers have submitted a record, so that they share one sync. With a single caller there is
    /// no wait.
    fn next_action(&mut self) -> WriterAction<D::File> {
        let mut queue = self.shared.lock();
        // Wait for three quarters of the callers. The rest submit while this group syncs.
        let target_record_count = self.estimated_callers - self.estimated_callers / 4;
        let mut gather_deadline: Option<Instant> = None;

        loop {
            if let Some(segment) = queue.prepared_segment.take() {
                return WriterAction::AdoptSegment(segment);
            }
            if let Some(position) = queue.pending_checkpoint.take() {
                return WriterAction::Checkpoint(position);
            }
            if !queue.reservations.is_empty() {
                return WriterAction::MakeRoom(std::mem::take(&mut queue.reservations));
            }

            if !queue.records.is_empty() {
                let deadline =
                    *gather_deadline.get_or_insert_with(|| time::mono() + GATHER_DELAY_MAX);
                let remaining = deadline.saturating_duration_since(time::mono());
                if queue.is_closed
                    || queue.records.len() >= target_record_count
                    || remaining.is_zero()
                {
                    return WriterAction::CommitGroup(take_group(&mut queue));
                }
                queue.wake_threshold = target_record_count;
                wait(&self.shared.writer_wakeup, &mut queue, Some(remaining));
                queue.wake_threshold = 1;
                continue;
            }

            if queue.is_closed {
                return WriterAction::Close;
            }

            let idle_mark_timeout = if self.log.needs_idle_mark() && !self.idle_mark_lacked_space {
                let time_to_idle_mark = self
                    .next_idle_mark_at
                    .saturating_duration_since(time::mono());
                Some(time_to_idle_mark.max(IDLE_MARK_DELAY))
            } else {
                None
            };
            wait(&self.shared.writer_wakeup, &mut queue, idle_mark_timeout);
            if idle_mark_timeout.is_some()
                && queue.records.is_empty()
                && !queue.is_closed
                && queue.pending_checkpoint.is_none()
                && queue.reservations.is_empty()
            {
                return WriterAction::AppendIdleMark;
            }
        }
    }

    /// Makes room in the log for the largest of the requested record lengths, and reports to every
    /// requester whether that succeeded.
    fn make_room(
        &mut self,
        requests: Vec<(usize, oneshot::Sender<bool>)>,
    ) -> Result<(), JournalError> {
        let largest_record_bytes = requests
            .iter()
            .map(|(len, _)| format::record_bytes(*len))
            .max()
            .unwrap_or_default();
        self.wait_for_next_segment(largest_record_bytes);
        let has_room = match self.log.make_room(largest_record_bytes) {
            Ok(()) => true,
            Err(JournalError::NoSpace { .. }) => false,
            Err(error) => return Err(error),
        };

        for (_, sender) in requests {
            let _receiver_dropped = sender.send(has_room);
        }
        Ok(())
    }

    fn append_idle_mark(&mut self) -> Result<(), JournalError> {
        self.wait_for_next_segment(0);
        match self.log.append_idle_mark() {
            Ok(_) => {
                self.next_idle_mark_at = time::mono() + IDLE_MARK_INTERVAL_MIN;
                self.publish_group();
            }
            // An idle mark is only a precaution, so its failure is not logged. The next refused
            // write logs that the disk is full.
            Err(JournalError::NoSpace { .. }) => self.idle_mark_lacked_space = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn checkpoint(&mut self, position: Position) -> Result<(), JournalError> {
        let unneeded_segments = self.log.record_checkpoint(position)?;
        self.shared
            .needed_segments
            .update(&self.log.needed_segments());
        self.log.remove_segments(unneeded_segments)
    }

    /// Publishes the range of segments needed to reopen the journal, and the number of the last
    /// durable group. Call this before acking the group.
    fn publish_group(&self) {
        self.shared
            .needed_segments
            .update(&self.log.needed_segments());
        self.shared
            .durable_group
            .store(self.log.position().group_number - 1, Ordering::Release);
    }

    fn commit(&mut self, group: Vec<QueuedRecord>) -> Result<(), JournalError> {
        let started_at = time::mono();
        let body_len = group
            .iter()
            .map(|queued| format::record_bytes(queued.record.len()))
            .sum();
        self.wait_for_next_segment(body_len);

        let append_result = self.log.append(group.iter().map(|queued| &*queued.record));
        let end_position = match append_result {
            Ok(end_position) => end_position,
            Err(JournalError::NoSpace { source }) => {
                if !std::mem::replace(&mut self.is_refusing_writes, true) {
                    tracing::warn!(%source, "no room in the journal: writes are refused");
                }
                self.refuse(group);
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        self.is_refusing_writes = false;
        self.log.sync()?;
        self.idle_mark_lacked_space = false;
        self.update_caller_estimate(group.len());
        self.last_sequence += group.len() as u64;

        let stats = &self.shared.stats;
        stats.groups.fetch_add(1, Ordering::Relaxed);
        stats
            .records
            .fetch_add(group.len() as u64, Ordering::Relaxed);
        stats
            .busy_ns
            .fetch_add(nanos(started_at.elapsed()), Ordering::Relaxed);
        // Time spent in the listener must not count as disk time.
        stats.busy_since_ms.store(0, Ordering::Relaxed);
        if let Some(bucket) = stats
            .duration_histogram
            .get(sync_bucket(time::millis(started_at.elapsed())))
        {
            bucket.fetch_add(1, Ordering::Relaxed);
        }

        let (records, acks): (Vec<_>, Vec<_>) = group
            .into_iter()
            .map(|queued| (queued.record, queued.ack))
            .unzip();
        let bytes = records.iter().map(|record| record.len() as u64).sum();
        stats.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.write_volume.add_group(bytes);

        self.publish_group();
        self.publish_durable_sequence();
        self.listener
            .on_commit(records, self.last_sequence, end_position);
        for ack in acks {
            // The write is durable even if its client no longer waits for the ack.
            let _receiver_dropped = ack.send(Ok(()));
        }
        Ok(())
    }

    /// Publishes the sequence number of the last durable record. If a snapshot has paused commits
    /// (`Journal::pause`), first waits until all pauses have ended. The queue's lock keeps a new
    /// pause from beginning between that wait and the update.
    fn publish_durable_sequence(&self) {
        let mut queue = self.shared.lock();
        while let Some(&(_, deadline)) = queue.pauses.first() {
            self.shared.writer_wakeup.wait_until(&mut queue, deadline);
            queue
                .pauses
                .retain(|(_, deadline)| time::mono() < *deadline);
        }
        self.shared
            .durable_sequence
            .store(self.last_sequence, Ordering::Release);
    }

    /// Estimates the number of concurrent callers from this group and the queue. The estimate
    /// decays slowly, so that a short pause of some callers does not shrink the groups.
    fn update_caller_estimate(&mut self, group_record_count: usize) {
        let observed_callers = group_record_count + self.shared.lock().records.len();
        self.estimated_callers = estimate_callers(self.estimated_callers, observed_callers);
    }

    /// Fails an unwritten group and everything submitted after it, because a later record may
    /// depend on a refused record. Returns once the queue is empty and the listener has discarded
    /// every refused record.
    fn refuse(&mut self, mut group: Vec<QueuedRecord>) {
        let mut refused_acks = Vec::new();
        while !group.is_empty() {
            self.last_sequence += group.len() as u64;
            let (records, acks): (Vec<_>, Vec<_>) = group
                .into_iter()
                .map(|queued| (queued.record, queued.ack))
                .unzip();
            self.listener.on_refusal(&records, self.last_sequence);
            refused_acks.extend(acks);
            group = take_group(&mut self.shared.lock());
        }

        // Send the errors last. Otherwise clients that retry at once could keep the loop above
        // running forever.
        for ack in refused_acks {
            let _receiver_dropped = ack.send(Err(CommitError::NoSpace));
        }
    }

    fn close(mut self) -> Result<(), JournalError> {
        // The next open must not find a partially created segment.
        drop(self.wait_for_prepared_segment());

        let checkpoint = self.shared.lock().pending_checkpoint.take();
        if let Some(position) = checkpoint
            && let Err(error) = self.checkpoint(position)
        {
            tracing::warn!(%error, "the proven position could not be saved");
        }

        match self.log.close() {
            Err(error @ JournalError::NoSpace { .. }) => {
                tracing::warn!(%error, "the next start reads the journal as after a power cut");
                Ok(())
            }
            result => result,
        }
    }
}

/// Estimates the number of concurrent callers. The estimate rises to `observed_callers` at once,
/// but falls by at most an eighth per group, rounded up. Rounding down would keep the estimate
/// above 1 after a burst, which would delay every commit of a single caller.
pub(in crate::journal) fn estimate_callers(
    previous_estimate: usize,
    observed_callers: usize,
) -> usize {
    observed_callers.max(previous_estimate - previous_estimate.div_ceil(8))
}

fn take_group<F>(queue: &mut Queue<F>) -> Vec<QueuedRecord> {
    let mut group = Vec::with_capacity(queue.records.len());
    let mut bytes = 0;
    while let Some(queued) = queue.records.front() {
        bytes += format::record_bytes(queued.record.len());
        if bytes > COMMIT_GROUP_BYTES_MAX && !group.is_empty() {
            break;
        }
        if let Some(queued) = queue.records.pop_front() {
            queue.queued_bytes -= queued.record.len();
            group.push(queued);
        }
    }
    group
}

fn wait<F>(
    writer_wakeup: &Condvar,
    queue: &mut MutexGuard<'_, Queue<F>>,
    timeout: Option<Duration>,
) {
    match timeout {
        None => writer_wakeup.wait(queue),
        Some(timeout) => drop(writer_wakeup.wait_for(queue, timeout)),
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
