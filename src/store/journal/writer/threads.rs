//! The thread that owns a log and commits the records of all callers. It gathers queued records
//! into a commit group, writes the group and syncs once. A second thread prepares the next segment.
//!
//! After a sync, the writing thread publishes the sequence number of the last durable record,
//! notifies the [`Follower`] (the listener that the store registers) and sends the acks, in that
//! order. So an acked write is always readable.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, panic, thread};

use parking_lot::{Condvar, MutexGuard};
use tokio::sync::oneshot;

use super::{
    CommitError, Follower, JOURNAL_MARK_IDLE, JOURNAL_MARK_INTERVAL_MIN, OnPoison, Queue,
    QueuedRecord, Sequence, Shared,
};
use crate::disk::Disk;
use crate::journal::log::{FillMethod, LARGE_GROUP_BYTES, Log, Segment};
use crate::journal::{JournalError, Position, format, log};
use ringfort_base::limits::COMMIT_GROUP_BYTES_MAX;
use ringfort_base::time::{self, SteadyTime};
use ringfort_observe::alarm::detect::sync_bucket;

/// The longest time that a group waits for the callers of the previous group to submit again.
/// Larger groups share the cost of the sync: from 20 records on, its measured cost per write is
/// below that of handling the request.
const GROUP_GATHER_MAX: Duration = Duration::from_micros(1500);

/// The write rate from which new segments are zeroed in larger pieces ([`FillMethod::Folios`]).
const BUSY_BYTES_PER_MS: u64 = 4096;

/// Starts both threads, and returns the one that writes.
pub(super) fn spawn<D: Disk>(
    name: &str,
    log: Log<D>,
    shared: &Arc<Shared<D::File>>,
    follower: impl Follower,
    on_poison: OnPoison,
) -> io::Result<thread::JoinHandle<()>> {
    let (segment_requests, receiver) = mpsc::sync_channel(1);
    let segment_thread_shared = Arc::clone(shared);
    thread::Builder::new()
        .name(format!("{name}-segments"))
        .spawn(move || prepare_segments::<D>(&receiver, &segment_thread_shared))?;

    let writer = Writer {
        log,
        shared: Arc::clone(shared),
        follower,
        segment_requests,
        last_requested_segment: 0,
        write_volume: WriteVolume::new(),
        mark_lacked_space: false,
        next_mark_at: time::mono(),
        is_refusing: false,
        estimated_writers: 0,
        last_sequence: 0,
    };
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || writer.run(on_poison))
}

/// The disk, journal tag (its random id), number and size of a segment to prepare, and how to fill
/// it.
type SegmentRequest<D> = ((Arc<D>, u64, u64, u64), FillMethod);

/// What was written since the last segment was requested. It decides how the next segment is
/// filled.
struct WriteVolume {
    since: Instant,
    bytes: u64,
    large_group_bytes: u64,
}

impl WriteVolume {
    fn new() -> Self {
        Self {
            since: time::mono(),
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
        } else if self.bytes / time::millis(self.since.elapsed()).max(1) >= BUSY_BYTES_PER_MS {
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
    while let Ok(((disk, tag, number, size), fill_method)) = requests.recv() {
        let prepared = log::prepare_segment_with(&*disk, tag, number, size, fill_method)
            // The writer retries when it needs the segment, and reports a failure to its clients.
            .inspect_err(|error| tracing::warn!(%error, segment = number, "the next journal segment is not prepared"))
            .ok();

        let mut queue = shared.lock();
        queue.prepared_segment = prepared;
        queue.is_preparing_segment = false;
        drop(queue);
        shared.wake.notify_one();
    }
}

struct Writer<D: Disk, W: Follower> {
    log: Log<D>,
    shared: Arc<Shared<D::File>>,
    follower: W,
    segment_requests: mpsc::SyncSender<SegmentRequest<D>>,
    /// The number of the last segment that was requested.
    last_requested_segment: u64,
    write_volume: WriteVolume,
    /// The last idle mark (an empty group, see [`Log::append_mark`]) failed for lack of disk space.
    /// Each attempt to create a segment for it uses up all free space, so there is no retry until
    /// another group is committed.
    mark_lacked_space: bool,
    /// The earliest time for the next idle mark.
    next_mark_at: Instant,
    /// The last group was refused for lack of space. Only the first refusal in a row is logged.
    is_refusing: bool,
    /// The estimated number of callers that submit records concurrently.
    estimated_writers: usize,
    /// The sequence of the last record that was committed or refused.
    last_sequence: Sequence,
}

/// The next thing that the writer's thread does.
enum WriterAction<F> {
    CommitGroup(Vec<QueuedRecord>),
    AppendMark,
    Checkpoint(Position),
    Reserve(Vec<(usize, oneshot::Sender<bool>)>),
    AdoptSegment(Segment<F>),
    Close,
}

impl<D: Disk, W: Follower> Writer<D, W> {
    /// A panic ends the process like a failed sync, so that no client waits for a dead writer.
    fn run(self, on_poison: OnPoison) {
        let shared = Arc::clone(&self.shared);
        let result = panic::catch_unwind(AssertUnwindSafe(|| self.work()));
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

    fn work(mut self) -> Result<(), JournalError> {
        loop {
            self.request_next_segment();
            let action = self.next_action();

            // Every action counts as busy time, because any of them can hang on the disk, and all
            // writes then wait behind it.
            self.shared
                .stats
                .busy_since_ms
                .store(SteadyTime::now().as_millis().max(1), Ordering::Relaxed);
            match action {
                WriterAction::CommitGroup(group) => self.commit(group)?,
                WriterAction::AppendMark => self.append_mark()?,
                WriterAction::Checkpoint(position) => match self.checkpoint(position) {
                    Err(error @ (JournalError::Io { .. } | JournalError::NoSpace { .. })) => {
                        tracing::warn!(%error, "old journal segments stay for now");
                    }
                    other => other?,
                },
                WriterAction::Reserve(requests) => self.make_room(requests)?,
                WriterAction::AdoptSegment(segment) => self.adopt_prepared_segment(segment),
                WriterAction::Close => return self.close(),
            }

            self.shared.stats.busy_since_ms.store(0, Ordering::Relaxed);
        }
    }

    fn adopt_prepared_segment(&mut self, segment: Segment<D::File>) {
        // The segment is stale if the writer had to create it itself.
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

    /// Waits for the segment being prepared, if a group with a body of `body_len` bytes needs it.
    /// If both threads created the same file, each would remove the other's.
    fn wait_for_next_segment(&mut self, body_len: usize) {
        if !self.log.fits(body_len)
            && let Some(segment) = self.wait_for_prepared_segment()
        {
            self.adopt_prepared_segment(segment);
        }
    }

    fn wait_for_prepared_segment(&self) -> Option<Segment<D::File>> {
        let mut queue = self.shared.lock();
        while queue.is_preparing_segment {
            wait(&self.shared.wake, &mut queue, None);
        }
        queue.prepared_segment.take()
    }

    /// Sleeps until there is work. A group waits briefly for most of the recent concurrent callers,
    /// so that one sync serves many of them. A single caller causes no wait.
    fn next_action(&mut self) -> WriterAction<D::File> {
        let mut queue = self.shared.lock();
        // Wait for three quarters of the callers. The rest submit while this group syncs.
        let target_records = self.estimated_writers - self.estimated_writers / 4;
        let mut gather_until: Option<Instant> = None;

        loop {
            if let Some(segment) = queue.prepared_segment.take() {
                return WriterAction::AdoptSegment(segment);
            }
            if let Some(position) = queue.pending_checkpoint.take() {
                return WriterAction::Checkpoint(position);
            }
            if !queue.reservations.is_empty() {
                return WriterAction::Reserve(std::mem::take(&mut queue.reservations));
            }

            if !queue.records.is_empty() {
                let until = *gather_until.get_or_insert_with(|| time::mono() + GROUP_GATHER_MAX);
                let remaining = until.saturating_duration_since(time::mono());
                if queue.is_closed || queue.records.len() >= target_records || remaining.is_zero() {
                    return WriterAction::CommitGroup(take_group(&mut queue));
                }
                queue.wake_threshold = target_records;
                wait(&self.shared.wake, &mut queue, Some(remaining));
                queue.wake_threshold = 1;
                continue;
            }

            if queue.is_closed {
                return WriterAction::Close;
            }

            let mark_timeout = if self.log.needs_idle_mark() && !self.mark_lacked_space {
                let until_mark = self.next_mark_at.saturating_duration_since(time::mono());
                Some(until_mark.max(JOURNAL_MARK_IDLE))
            } else {
                None
            };
            wait(&self.shared.wake, &mut queue, mark_timeout);
            if mark_timeout.is_some()
                && queue.records.is_empty()
                && !queue.is_closed
                && queue.pending_checkpoint.is_none()
                && queue.reservations.is_empty()
            {
                return WriterAction::AppendMark;
            }
        }
    }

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

    fn append_mark(&mut self) -> Result<(), JournalError> {
        self.wait_for_next_segment(0);
        match self.log.append_idle_mark() {
            Ok(_) => {
                self.next_mark_at = time::mono() + JOURNAL_MARK_INTERVAL_MIN;
                self.publish_group();
            }
            // An idle mark is only a precaution, so its failure is not logged. Refused writes
            // report the full disk.
            Err(JournalError::NoSpace { .. }) => self.mark_lacked_space = true,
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

    /// Publishes the needed segments and the last durable group. Call it before acking the group.
    fn publish_group(&self) {
        self.shared
            .needed_segments
            .update(&self.log.needed_segments());
        self.shared
            .durable_group
            .store(self.log.position().group - 1, Ordering::Release);
    }

    fn commit(&mut self, group: Vec<QueuedRecord>) -> Result<(), JournalError> {
        let started_at = time::mono();
        let body_len = group
            .iter()
            .map(|queued| format::record_bytes(queued.record.len()))
            .sum();
        self.wait_for_next_segment(body_len);

        let append_result = self.log.append(group.iter().map(|queued| &*queued.record));
        let end = match append_result {
            Ok(end) => end,
            Err(JournalError::NoSpace { source }) => {
                if !std::mem::replace(&mut self.is_refusing, true) {
                    tracing::warn!(%source, "no room in the journal: writes are refused");
                }
                self.refuse(group);
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        self.is_refusing = false;
        self.log.sync()?;
        self.mark_lacked_space = false;
        self.update_writer_estimate(group.len());
        self.last_sequence += group.len() as u64;

        let stats = &self.shared.stats;
        stats.groups.fetch_add(1, Ordering::Relaxed);
        stats
            .records
            .fetch_add(group.len() as u64, Ordering::Relaxed);
        stats
            .busy_ns
            .fetch_add(nanos(started_at.elapsed()), Ordering::Relaxed);
        // The follower's time must not count as time spent on the disk.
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
        self.follower.committed(records, self.last_sequence, end);
        for ack in acks {
            // The write is durable even if its client has gone.
            let _receiver_dropped = ack.send(Ok(()));
        }
        Ok(())
    }

    /// Advances the durable sequence once all pauses have ended. The queue's lock is held
    /// throughout, except during the waits, so that no new pause begins between the check and the
    /// update.
    fn publish_durable_sequence(&self) {
        let mut queue = self.shared.lock();
        while let Some(&(_, deadline)) = queue.pauses.first() {
            self.shared.wake.wait_until(&mut queue, deadline);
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
    fn update_writer_estimate(&mut self, group_records: usize) {
        let observed_writers = group_records + self.shared.lock().records.len();
        self.estimated_writers = estimate_writers(self.estimated_writers, observed_writers);
    }

    /// Fails an unwritten group and everything submitted after it, because a later record may
    /// depend on a refused record. Ends when the queue is empty, at which point the follower has
    /// discarded every refused record.
    fn refuse(&mut self, mut group: Vec<QueuedRecord>) {
        let mut refused_acks = Vec::new();
        while !group.is_empty() {
            self.last_sequence += group.len() as u64;
            let (records, acks): (Vec<_>, Vec<_>) = group
                .into_iter()
                .map(|queued| (queued.record, queued.ack))
                .unzip();
            self.follower.refused(&records, self.last_sequence);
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
        // The next open must not find a half-made segment.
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

/// Estimates the number of concurrent callers. The estimate decays by an eighth per group, and by
/// at least one, so that a single caller soon causes no wait.
pub(in crate::journal) fn estimate_writers(
    previous_estimate: usize,
    observed_writers: usize,
) -> usize {
    observed_writers.max(previous_estimate - previous_estimate.div_ceil(8))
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
            queue.bytes -= queued.record.len();
            group.push(queued);
        }
    }
    group
}

fn wait<F>(wake: &Condvar, queue: &mut MutexGuard<'_, Queue<F>>, timeout: Option<Duration>) {
    match timeout {
        None => wake.wait(queue),
        Some(timeout) => drop(wake.wait_for(queue, timeout)),
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
