//! Runs the index thread, which applies durable records from the journal (write-ahead log) to the
//! index (an LSM tree) in batches. Applied records are removed from the overlay, the in-memory map
//! of unindexed writes. The thread also maintains the secondary indexes on JSON fields (field
//! indexes).
//!
//! The thread periodically takes a checkpoint: it syncs the index, and reports to the journal where
//! replay may start. A watchdog checks the thread's progress.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::fields::indexer::Indexer;
use crate::index::{Index, IndexChange, IndexError};
use crate::journal::writer::RecordBytes;
use crate::journal::writer::Sequence;
use crate::journal::{Position, writer};
use crate::partition::record::JournalRecord;
use crate::partition::{Shared, record};
use ringfort_base::id::PartitionId;
use ringfort_base::limits::INDEX_STALL_TIMEOUT;
use ringfort_base::{allocator, time};
use ringfort_proto::kv::key::IndexKey;

/// A checkpoint is taken after this many bytes of journal records, or of field index rows. This
/// keeps replay to about a second.
const CHECKPOINT_BYTES: u64 = 64 * 1024 * 1024;
/// A pause in the writes triggers a checkpoint if at least this many bytes were written or freed. A
/// smaller checkpoint is not worthwhile: the data is already durable in the journal, and flushing
/// small tables wears the disk. See `is_worth_a_checkpoint` for the exceptions.
const WORTHWHILE_CHECKPOINT_BYTES: u64 = 1024 * 1024;
/// The thread frees its memory after it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A batch is applied when it reaches this size. It is applied earlier if [`INDEX_BATCH_DELAY`] has
/// passed, or if a scan waits for it.
const INDEX_BATCH_BYTES: u64 = 2 * 1024 * 1024;
const INDEX_BATCH_DELAY: Duration = Duration::from_millis(500);

/// A checkpoint is due this long after the last one if deleted values occupy at least
/// [`WORTHWHILE_CHECKPOINT_BYTES`], because only a checkpoint frees their disk space. Without this
/// timer, a slow, steady stream of writes could delay the checkpoint for days.
const SPACE_RECLAIM_DELAY_MAX: Duration = Duration::from_secs(240);

/// Why the index stopped accepting changes.
#[derive(Debug, Clone)]
pub struct IndexFailure {
    pub reason: String,
    /// The disk was full. The index is intact.
    pub is_disk_full: bool,
}

/// Durable records that have yet to be applied to the index, in the journal's order.
struct Batch {
    records: Vec<RecordBytes>,
    bytes: u64,
    last_sequence: Sequence,
    /// The journal position after the last record.
    end_position: Position,
    /// The latest time to apply the batch.
    deadline: Instant,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes >= INDEX_BATCH_BYTES
    }
}

/// The queued batches, and the index thread's other shared state, under one lock.
#[derive(Default)]
struct Queue {
    /// The overlay's size limit also bounds this queue, because every queued write is in the
    /// overlay too.
    batches: VecDeque<Batch>,
    /// The highest record sequence number that a reader has waited for. Batches are applied without
    /// delay until it is reached.
    awaited_sequence: Sequence,
    applied_sequence: Sequence,
    /// When the thread began its current step.
    busy_since: Option<Instant>,
    failure: Option<IndexFailure>,
    /// A requested checkpoint is taken once the record with this sequence number is applied.
    checkpoint_after_sequence: Option<Sequence>,
    /// The next checkpoint runs even if no records were applied since the last one.
    is_checkpoint_forced: bool,
    /// Whether checkpoints are suspended: see [`IndexThreadProgress::set_checkpoints_suspended`].
    are_checkpoints_suspended: bool,
    is_closed: bool,
    has_thread_ended: bool,
}

/// The index thread's work queue, progress and checkpoint requests. The thread shares them with
/// writers and waiting readers.
#[derive(Default)]
pub struct IndexThreadProgress {
    queue: Mutex<Queue>,
    work_available: Condvar,
    progress_made: Condvar,
}

impl IndexThreadProgress {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// The sequence number of the last record that was applied to the index.
    pub fn applied_sequence(&self) -> Sequence {
        self.lock().applied_sequence
    }

    /// How long the thread's current step has run since it began or last reported progress. Zero
    /// while the thread waits for work.
    pub fn step_duration(&self) -> Duration {
        self.lock().busy_since.map_or(Duration::ZERO, |started_at| {
            time::mono().saturating_duration_since(started_at)
        })
    }

    pub fn failure(&self) -> Option<IndexFailure> {
        self.lock().failure.clone()
    }

    /// Blocks until the index has everything up to `sequence`. Fails with `Stalled` after
    /// `deadline`, or with `Io` if the index has failed.
    pub fn wait_for(&self, sequence: Sequence, deadline: Instant) -> Result<(), IndexError> {
        let mut queue = self.lock();
        while queue.applied_sequence < sequence {
            if let Some(failure) = &queue.failure {
                return Err(IndexError::Io {
                    detail: failure.reason.clone(),
                });
            }

            let remaining = deadline.saturating_duration_since(time::mono());
            if remaining.is_zero() {
                return Err(IndexError::Stalled);
            }

            queue.awaited_sequence = queue.awaited_sequence.max(sequence);
            self.work_available.notify_one();
            self.progress_made.wait_for(&mut queue, remaining);
        }
        Ok(())
    }

    /// Requests a checkpoint as soon as the records queued so far are applied.
    pub fn request_checkpoint(&self) {
        let mut queue = self.lock();
        queue.checkpoint_after_sequence =
            Some(queue.batches.back().map_or(0, |batch| batch.last_sequence));
        self.work_available.notify_one();
    }

    pub(super) fn force_checkpoint(&self) {
        self.lock().is_checkpoint_forced = true;
        self.work_available.notify_one();
    }

    /// Suspends or resumes checkpoints. Suspend them while the disk has no room for one, because a
    /// checkpoint that runs out of space stops the index until the next start. The journal retains
    /// the records in the meantime.
    pub fn set_checkpoints_suspended(&self, is_suspended: bool) {
        let was_suspended =
            std::mem::replace(&mut self.lock().are_checkpoints_suspended, is_suspended);
        if was_suspended != is_suspended {
            self.work_available.notify_one();
        }
    }

    /// Wakes the index thread. Takes the lock, so that the thread cannot miss the wakeup between
    /// its check and its wait.
    pub(super) fn wake(&self) {
        let _queue = self.lock();
        self.work_available.notify_one();
    }

    /// Signals the thread to stop once its queue is empty, and waits for it to end.
    pub(super) fn close(&self) {
        let mut queue = self.lock();
        queue.is_closed = true;
        self.work_available.notify_one();
        while !queue.has_thread_ended {
            self.progress_made.wait(&mut queue);
        }
    }
}

/// Runs on the journal's thread and queues each durable batch of records for the index thread.
pub struct JournalListener<I> {
    pub(super) shared: Arc<Shared<I>>,
    pub(super) progress: Arc<IndexThreadProgress>,
}

impl<I: Index> writer::CommitListener for JournalListener<I> {
    fn on_commit(
        &mut self,
        records: Vec<RecordBytes>,
        last_sequence: Sequence,
        end_position: Position,
    ) {
        self.shared.change_feeds.on_committed(&records);
        self.shared.change_log_events.on_committed(&records);

        let bytes = records.iter().map(|record| record.len() as u64).sum();
        let mut queue = self.progress.lock();
        if let Some(batch) = queue.batches.back_mut()
            && !batch.is_full()
        {
            batch.records.extend(records);
            batch.bytes += bytes;
            batch.last_sequence = last_sequence;
            batch.end_position = end_position;
            if !batch.is_full() {
                // The index thread was woken when this batch was created.
                return;
            }
        } else {
            queue.batches.push_back(Batch {
                records,
                bytes,
                last_sequence,
                end_position,
                deadline: time::mono() + INDEX_BATCH_DELAY,
            });
        }
        self.progress.work_available.notify_one();
    }

    fn on_refusal(&mut self, records: &[RecordBytes], last_sequence: Sequence) {
        // Remove only the refused versions from the overlay. Older versions of the same key may be
        // durable but not yet in the index.
        let previous_sequence = last_sequence - records.len() as u64;
        let has_changes = records.iter().any(|record| {
            record::decode(record).is_some_and(|record| record.key_and_object().is_some())
        });
        if has_changes {
            self.shared.is_actor_blocked.store(true, Ordering::Release);
        }

        for record in records {
            if let Some((key, _)) = record::decode(record)
                .as_ref()
                .and_then(JournalRecord::key_and_object)
            {
                evict_from_overlay(
                    &self.shared,
                    &IndexKey::from_validated(key),
                    EvictionReason::Refused,
                    |sequence| previous_sequence < sequence && sequence <= last_sequence,
                );
            }
        }
    }
}

/// Why versions of a key leave the overlay.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EvictionReason {
    /// The index has them.
    Applied,
    /// The journal refused them.
    Refused,
}

/// Removes versions of `key` from the overlay. `is_evicted` selects them by sequence number. If
/// `reason` is `Applied`, the newest removed version is put into the cache. The overlay and the
/// cache change under one lock, so no reader sees a stale value.
fn evict_from_overlay<I>(
    shared: &Shared<I>,
    key: &IndexKey,
    reason: EvictionReason,
    is_evicted: impl Fn(Sequence) -> bool,
) {
    let partition = &mut *shared.lock(key.partition());
    if let Some(entries) = partition.overlay.get_mut(key) {
        let newest_evicted = entries
            .iter()
            .rev()
            .find(|entry| is_evicted(entry.sequence))
            .map(|entry| entry.object.clone());
        if let (EvictionReason::Applied, Some(object)) = (reason, newest_evicted) {
            partition.index_change_count += 1;
            partition.cache.put(key, object);
        }

        let charged_bytes = entries
            .iter()
            .filter(|entry| is_evicted(entry.sequence))
            .map(|entry| entry.charged_bytes)
            .sum();
        shared
            .overlay_bytes
            .fetch_sub(charged_bytes, Ordering::Relaxed);

        entries.retain(|entry| !is_evicted(entry.sequence));
        if entries.is_empty() {
            partition.overlay.remove(key);
        }
    }
}

/// Keeps only the last change of each key. Also sorts the changes by key, because the index inserts
/// sorted keys faster.
pub(super) fn keep_newest_per_key(changes: &mut Vec<(&[u8], Option<RecordBytes>)>) {
    // After the reversal and the stable sort, each key's newest change comes first. `dedup_by_key`
    // keeps the first.
    changes.reverse();
    changes.sort_by_key(|(key, _)| *key);
    changes.dedup_by_key(|(key, _)| *key);
}

/// The state that the index thread owns.
pub(super) struct IndexWriter<I> {
    pub(super) shared: Arc<Shared<I>>,
    pub(super) progress: Arc<IndexThreadProgress>,
    /// Reports the position of a checkpoint to the journal.
    pub(super) report_checkpoint: Box<dyn Fn(Position) + Send>,
    pub(super) field_indexer: Indexer,
    /// The index holds every record before this journal position.
    pub(super) applied_position: Position,
    /// The journal position of the last checkpoint.
    pub(super) last_checkpoint: Position,
    pub(super) bytes_since_checkpoint: u64,
    /// Whether changes were applied since memory was last freed.
    pub(super) has_memory_to_free: bool,
    pub(super) last_checkpoint_at: Instant,
    /// True from startup until the first checkpoint. That checkpoint is taken even below
    /// `WORTHWHILE_CHECKPOINT_BYTES`, so that the next startup does not replay the same records.
    pub(super) needs_first_checkpoint: bool,
}

enum IndexWork {
    Apply(Batch),
    /// One step of work on the secondary indexes, such as building a new one.
    FieldIndexStep,
    Checkpoint,
    /// Writes have paused. Free memory, and take a checkpoint if it is worthwhile.
    Idle,
    Shutdown,
}

impl<I: Index> IndexWriter<I> {
    pub(super) fn run(mut self) {
        loop {
            let work = self.next_work();
            self.progress.lock().busy_since = Some(time::mono());
            let is_last_step = matches!(work, IndexWork::Shutdown);

            let result = catch_unwind(AssertUnwindSafe(|| self.step(work)));
            let result = result.unwrap_or_else(|_panic| {
                Err(IndexError::Io {
                    detail: "the storage engine panicked".into(),
                })
            });

            let mut queue = self.progress.lock();
            queue.busy_since = None;
            if let Err(error) = &result {
                tracing::error!(%error, "the index does not follow; reads go on, the journal keeps what it misses");
                queue.failure = Some(IndexFailure {
                    reason: error.to_string(),
                    is_disk_full: matches!(error, IndexError::Full { .. }),
                });
            }

            if is_last_step || result.is_err() {
                queue.has_thread_ended = true;
                self.progress.progress_made.notify_all();
                return;
            }
        }
    }

    fn step(&mut self, work: IndexWork) -> Result<(), IndexError> {
        match work {
            IndexWork::Apply(batch) => self.apply(&batch),
            IndexWork::FieldIndexStep => self.field_indexer.step(&self.shared.index),
            IndexWork::Idle => self.handle_idle(),
            IndexWork::Shutdown if self.progress.lock().are_checkpoints_suspended => Ok(()),
            IndexWork::Checkpoint | IndexWork::Shutdown => self.checkpoint(),
        }
    }

    fn has_changes_since_checkpoint(&self) -> bool {
        self.applied_position.group_number != self.last_checkpoint.group_number
            || self.shared.summaries.freed_bytes() > 0
            || self.field_indexer.unflushed_bytes() > 0
    }

    fn is_worth_a_checkpoint(&self) -> bool {
        let pending_bytes = self.bytes_since_checkpoint
            + self.shared.summaries.freed_bytes()
            + self.field_indexer.unflushed_bytes();
        let is_short_of_space = self.shared.is_short_of_space.load(Ordering::Relaxed);
        self.has_changes_since_checkpoint()
            && (pending_bytes >= WORTHWHILE_CHECKPOINT_BYTES
                || is_short_of_space
                || self.needs_first_checkpoint)
    }

    fn is_space_reclaim_due(&self) -> bool {
        self.shared.summaries.freed_bytes() >= WORTHWHILE_CHECKPOINT_BYTES
            && self.last_checkpoint_at.elapsed() >= SPACE_RECLAIM_DELAY_MAX
    }

    /// Returns whether a checkpoint is due. Clears any checkpoint request that this call handles.
    fn take_due_checkpoint(&self, queue: &mut Queue) -> bool {
        let applied_sequence = queue.applied_sequence;
        let request = queue
            .checkpoint_after_sequence
            .take_if(|requested_sequence| *requested_sequence <= applied_sequence);
        if request.is_some() && self.has_changes_since_checkpoint() {
            return true;
        }
        if std::mem::take(&mut queue.is_checkpoint_forced) {
            return true;
        }

        let pending_bytes = self
            .bytes_since_checkpoint
            .max(self.field_indexer.unflushed_bytes());
        pending_bytes >= CHECKPOINT_BYTES || self.is_space_reclaim_due()
    }

    /// Blocks until the thread has something to do.
    fn next_work(&self) -> IndexWork {
        let mut queue = self.progress.lock();
        loop {
            if !queue.are_checkpoints_suspended && self.take_due_checkpoint(&mut queue) {
                return IndexWork::Checkpoint;
            }

            let is_urgent = queue.awaited_sequence > queue.applied_sequence
                || queue.checkpoint_after_sequence.is_some()
                || queue.is_closed;
            if let Some(batch) = queue.batches.pop_front_if(|batch| {
                is_urgent || batch.is_full() || batch.deadline <= time::mono()
            }) {
                return IndexWork::Apply(batch);
            }
            if queue.is_closed {
                return IndexWork::Shutdown;
            }

            let next_field_work_at = self
                .field_indexer
                .next_work_at(!queue.are_checkpoints_suspended);
            if next_field_work_at.is_some_and(|deadline| deadline <= time::mono()) {
                return IndexWork::FieldIndexStep;
            }

            if let Some(deadline) = queue.batches.front().map(|batch| batch.deadline) {
                self.progress
                    .work_available
                    .wait_until(&mut queue, deadline);
            } else if self.has_memory_to_free || self.is_worth_a_checkpoint() {
                let wait_result = self
                    .progress
                    .work_available
                    .wait_for(&mut queue, IDLE_TIMEOUT);
                if wait_result.timed_out()
                    && !queue.are_checkpoints_suspended
                    && queue.batches.is_empty()
                    && !queue.is_closed
                {
                    return IndexWork::Idle;
                }
            } else if let Some(deadline) = next_field_work_at {
                self.progress
                    .work_available
                    .wait_until(&mut queue, deadline);
            } else {
                self.progress.work_available.wait(&mut queue);
            }
        }
    }

    fn apply(&mut self, batch: &Batch) -> Result<(), IndexError> {
        let mut changes = Vec::with_capacity(batch.records.len());
        for bytes in &batch.records {
            if let Some((key, _)) = record::decode(bytes)
                .as_ref()
                .and_then(JournalRecord::key_and_object)
            {
                changes.push((key, record::encoded_object_in(bytes)));
            }
        }
        keep_newest_per_key(&mut changes);

        // Reset the watchdog's timer (`busy_since`) whenever some field index rows have been
        // written. Writing the rows of a whole batch can exceed the watchdog's timeout.
        let on_progress = || self.progress.lock().busy_since = Some(time::mono());
        self.field_indexer.apply_changes(
            &self.shared.index,
            &IndexChange::borrow_all(&changes),
            false,
            &on_progress,
        )?;
        self.shared.summaries.apply(
            &self.shared.index,
            &changes,
            |key| self.shared.indexed_version(key),
            Some(batch.end_position.group_number),
        )?;

        // Evict only after the index is updated. A reader that no longer finds a version in the
        // overlay must find it in the index.
        for (key, _) in &changes {
            evict_from_overlay(
                &self.shared,
                &IndexKey::from_validated(key),
                EvictionReason::Applied,
                |sequence| sequence <= batch.last_sequence,
            );
        }

        self.bytes_since_checkpoint += batch.bytes;
        self.applied_position = batch.end_position;
        self.has_memory_to_free = true;
        self.progress.lock().applied_sequence = batch.last_sequence;
        self.progress.progress_made.notify_all();
        Ok(())
    }

    fn checkpoint(&mut self) -> Result<(), IndexError> {
        self.field_indexer.flush()?;
        self.shared
            .summaries
            .start_checkpoint(&self.shared.index, self.field_indexer.manifest_version())?;
        self.shared
            .index
            .wait_for_flush(time::mono() + INDEX_STALL_TIMEOUT)?;

        self.last_checkpoint = self.applied_position;
        self.last_checkpoint_at = time::mono();
        self.bytes_since_checkpoint = 0;
        self.needs_first_checkpoint = false;
        (self.report_checkpoint)(self.last_checkpoint);

        // A burst of writes leaves the overlay's hash tables large. Shrink them here, because a
        // node with steady writes never reaches `handle_idle`.
        for partition in PartitionId::all() {
            self.shared.lock(partition).overlay.shrink_to_fit();
        }
        Ok(())
    }

    fn handle_idle(&mut self) -> Result<(), IndexError> {
        if self.is_worth_a_checkpoint() {
            self.checkpoint()?;
        }

        self.has_memory_to_free = false;
        for partition in PartitionId::all() {
            self.shared.clear_cache(partition);
        }
        allocator::release_free_memory();
        Ok(())
    }
}
