//! The thread that writes the tables of the storage index, an LSM tree. It replaces the worker
//! thread of the library fjall, which ignores free disk space and exits when the disk is full.
//!
//! The thread flushes memtables and runs *merges*. A merge is an ordinary compaction, or one step
//! of a *reclaim pass*. A reclaim pass frees the space of *garbage*: removed and replaced values.
//!
//! If a merge reads a damaged table, merges are suspended until that table is replaced. Flushes
//! continue.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use lsm_tree::Table;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::index::IndexError;
use crate::index::chunks::files;
use crate::index::fjall::from_lsm;
use crate::index::levels::{CompactionOutcome, Levels, MERGE_BYTES_MAX, total_file_bytes};
use crate::index::reclaim::{self, ReclaimPass};
use ringfort_base::time;

/// New garbage triggers a [`ReclaimPass`] only after this delay, because more removals often
/// follow.
const RECLAIM_DELAY: Duration = Duration::from_secs(1);
/// Reclaiming pauses after each step of a throttled pass, and after a pass that freed nothing. The
/// pause is the duration of that step or pass, multiplied by this factor.
const PAUSE_FACTOR: u32 = 20;
/// After this much work, a reclaim pass is throttled: it pauses after each step, unless disk space
/// is short.
const UNTHROTTLED_WORK_MAX: Duration = Duration::from_secs(10);
/// The delay before retrying a merge that lacked disk space, or could not read its input.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
struct CompactorState {
    is_wake_requested: bool,
    is_short_of_space: bool,
    should_stop: bool,
    failure: Option<IndexError>,
    /// Why merges are suspended: the error of a merge that could not read its input, or the cause
    /// passed to `Compactor::suspend_merges`.
    suspension_cause: Option<IndexError>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<CompactorState>,
    state_changed: Condvar,
    garbage_bytes: AtomicU64,
    /// Held during each merge, and during a salvage (the replacement of damaged tables).
    merge_lock: Mutex<()>,
}

/// The handle of the thread. Dropping it waits for the current flush or merge.
#[derive(Default)]
pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Compactor {
    /// Starts the thread, which must not be running.
    pub(super) fn start(&self, levels: Levels) -> io::Result<()> {
        self.shared.state.lock().should_stop = false;
        let mut worker = Worker::new(levels, Arc::clone(&self.shared));
        let thread = thread::Builder::new()
            .name("compactor".to_owned())
            .spawn(move || {
                let error = match catch_unwind(AssertUnwindSafe(|| worker.run())) {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => from_lsm(&error),
                    Err(_panic) => IndexError::Io {
                        detail: "the storage engine panicked".into(),
                    },
                };
                tracing::error!(%error, "the index cannot write its tables");
                worker.shared.state.lock().failure = Some(error);
            })?;
        *self.thread.lock() = Some(thread);
        Ok(())
    }

    /// Waits for the current flush or merge, and ends the thread.
    pub(super) fn stop(&self) {
        self.shared.state.lock().should_stop = true;
        self.wake();
        let _panics_are_caught = self.thread.lock().take().map(JoinHandle::join);
    }

    /// Makes all later writes fail.
    pub(super) fn fail(&self, error: IndexError) {
        self.shared.state.lock().failure = Some(error);
    }

    /// Why merges are suspended, if they are.
    pub(super) fn suspension_cause(&self) -> Option<IndexError> {
        self.shared.state.lock().suspension_cause.clone()
    }

    /// Waits for the current merge. No further merge begins until the returned guard is dropped and
    /// [`Self::resume_merges`] is called.
    pub(super) fn suspend_merges(&self, cause: IndexError) -> MutexGuard<'_, ()> {
        self.shared
            .state
            .lock()
            .suspension_cause
            .get_or_insert(cause);
        self.shared.merge_lock.lock()
    }

    pub(super) fn resume_merges(&self) {
        self.shared.state.lock().suspension_cause = None;
        self.wake();
    }

    /// Wakes the thread, for example because a memtable was sealed (closed to writes) and needs a
    /// flush.
    pub(super) fn wake(&self) {
        self.shared.state.lock().is_wake_requested = true;
        self.shared.state_changed.notify_one();
    }

    pub(super) fn set_short_of_space(&self, is_short_of_space: bool) {
        let was_short_of_space = std::mem::replace(
            &mut self.shared.state.lock().is_short_of_space,
            is_short_of_space,
        );
        if was_short_of_space != is_short_of_space {
            self.wake();
        }
    }

    /// The counter of garbage bytes since the last reclaim pass. A change is counted once its
    /// memtable is sealed.
    pub(super) fn garbage_bytes(&self) -> &AtomicU64 {
        &self.shared.garbage_bytes
    }

    /// Fails if the thread has ended with an error, or [`Self::fail`] was called.
    pub(super) fn check_failure(&self) -> Result<(), IndexError> {
        self.shared.state.lock().failure.clone().map_or(Ok(()), Err)
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Worker {
    levels: Levels,
    shared: Arc<Shared>,
    is_short_of_space: bool,
    next_compaction_at: Option<Instant>,
    /// When the next reclaim pass begins, if one is scheduled.
    next_pass_at: Option<Instant>,
    /// The reclaim pass in progress, and its total work time so far.
    pass: Option<(ReclaimPass, Duration)>,
    /// The part of `Shared::garbage_bytes` that stems from changes already flushed to tables.
    flushed_garbage_bytes: u64,
    /// The value of `flushed_garbage_bytes` when the current pass began. It is subtracted from the
    /// garbage counters when the pass completes.
    pass_garbage_bytes: u64,
    /// Whether the next pass runs regardless of the amount of garbage.
    is_pass_forced: bool,
    reclaim_paused_until: Instant,
}

fn has_tombstones(tables: &[Table]) -> bool {
    tables.iter().any(|table| table.tombstone_count() > 0)
}

/// Whether a merge failed because its input is damaged. `EIO` always counts as damage. If it came
/// from writing the output instead, the next flush fails too, and ends the thread.
fn is_damage(error: &lsm_tree::Error) -> bool {
    if let lsm_tree::Error::Io(error) = error {
        files::is_damage(error)
    } else {
        true
    }
}

impl Worker {
    fn new(levels: Levels, shared: Arc<Shared>) -> Self {
        let now = time::mono();
        // If any table has tombstones, the previous process may have left garbage behind. The
        // amount is unknown, so count all table bytes as garbage.
        let tables = levels.tables();
        if has_tombstones(&tables) {
            shared
                .garbage_bytes
                .store(total_file_bytes(&tables), Ordering::Release);
        }

        Self {
            levels,
            shared,
            is_short_of_space: false,
            next_compaction_at: Some(now),
            next_pass_at: None,
            pass: None,
            flushed_garbage_bytes: 0,
            pass_garbage_bytes: 0,
            is_pass_forced: false,
            reclaim_paused_until: now,
        }
    }

    fn run(&mut self) -> lsm_tree::Result<()> {
        let shared = Arc::clone(&self.shared);
        while self.wait_for_work() {
            self.flush()?;

            let Some(_merge_guard) = shared.merge_lock.try_lock() else {
                continue;
            };
            if shared.state.lock().suspension_cause.is_some() {
                continue;
            }

            match self.run_due_merge() {
                Err(error) if is_damage(&error) => {
                    let error = from_lsm(&error);
                    tracing::warn!(%error, "a merge cannot read its tables; merges are suspended");
                    shared.state.lock().suspension_cause = Some(error);
                    self.next_compaction_at = Some(time::mono() + RETRY_DELAY);
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Runs the next compaction, or the next step of a pass, if one is due.
    fn run_due_merge(&mut self) -> lsm_tree::Result<()> {
        if self
            .next_compaction_at
            .is_some_and(|due_at| due_at <= time::mono())
        {
            self.next_compaction_at = match self.levels.compact()? {
                CompactionOutcome::Done => Some(time::mono()),
                CompactionOutcome::NothingToDo => None,
                CompactionOutcome::NoDiskSpace => Some(time::mono() + RETRY_DELAY),
            };
        } else if self
            .next_reclaim_at()
            .is_some_and(|due_at| due_at <= time::mono())
        {
            self.run_reclaim_step()?;

            // During a long reclaim step, a helper thread flushes the memtables. Those flushes may
            // have filled level 0, which then needs a compaction.
            if self.levels.is_level_0_full() {
                self.next_compaction_at.get_or_insert_with(time::mono);
            }
        }
        Ok(())
    }

    /// Waits for work. Returns false if the thread should stop.
    fn wait_for_work(&mut self) -> bool {
        let mut state = self.shared.state.lock();
        if !state.is_wake_requested {
            let next_merge_at = self
                .next_compaction_at
                .into_iter()
                .chain(self.next_reclaim_at())
                .min();
            match next_merge_at {
                Some(due_at) if state.suspension_cause.is_none() => {
                    self.shared.state_changed.wait_until(&mut state, due_at);
                }
                Some(_) | None => self.shared.state_changed.wait(&mut state),
            }
        }

        if state.is_short_of_space && !self.is_short_of_space {
            self.next_pass_at
                .get_or_insert(time::mono() + RECLAIM_DELAY);
            self.reclaim_paused_until = time::mono();
        }

        state.is_wake_requested = false;
        self.is_short_of_space = state.is_short_of_space;
        !state.should_stop
    }

    fn flush(&mut self) -> lsm_tree::Result<()> {
        let garbage_bytes = self.shared.garbage_bytes.load(Ordering::Acquire);
        let new_tables = self.levels.flush()?;
        let now = time::mono();
        if std::mem::replace(&mut self.flushed_garbage_bytes, garbage_bytes) < garbage_bytes {
            self.next_pass_at.get_or_insert(now + RECLAIM_DELAY);
        }

        if new_tables.is_empty() {
            return Ok(());
        }

        self.next_compaction_at = Some(now);
        if self.is_short_of_space {
            self.next_pass_at.get_or_insert(now + RECLAIM_DELAY);
        }
        if self.is_short_of_space && has_tombstones(&new_tables) {
            self.reclaim_paused_until = now;
        }
        Ok(())
    }

    fn next_reclaim_at(&self) -> Option<Instant> {
        if self.pass.is_some() {
            Some(self.reclaim_paused_until)
        } else {
            self.next_pass_at
                .map(|due_at| due_at.max(self.reclaim_paused_until))
        }
    }

    /// Begins a reclaim pass if it is worthwhile. A pass reads all tables, so it normally begins
    /// only once the garbage is a certain fraction of their total size.
    fn begin_pass(&mut self) -> Option<(ReclaimPass, Duration)> {
        self.next_pass_at = None;
        self.pass_garbage_bytes = self.flushed_garbage_bytes;

        let is_needed = std::mem::take(&mut self.is_pass_forced)
            || self.is_short_of_space
            || reclaim::is_worth_measuring(
                self.pass_garbage_bytes,
                total_file_bytes(&self.levels.tables()),
            );
        is_needed.then(|| {
            (
                ReclaimPass::begin(&self.levels, self.is_short_of_space),
                Duration::ZERO,
            )
        })
    }

    fn run_reclaim_step(&mut self) -> lsm_tree::Result<()> {
        let Some((mut pass, work_time)) = self.pass.take().or_else(|| self.begin_pass()) else {
            return Ok(());
        };

        let started_at = time::mono();
        let outcome = pass.step(&self.levels)?;
        let now = time::mono();
        let work_time = work_time + now.saturating_duration_since(started_at);
        if work_time > UNTHROTTLED_WORK_MAX && !self.is_short_of_space {
            self.reclaim_paused_until =
                now + now.saturating_duration_since(started_at) * PAUSE_FACTOR;
        }

        if matches!(
            outcome,
            Some(CompactionOutcome::Done | CompactionOutcome::NothingToDo)
        ) {
            let subtract_pass_garbage = |bytes: u64| bytes.saturating_sub(self.pass_garbage_bytes);
            self.shared.garbage_bytes.update(
                Ordering::AcqRel,
                Ordering::Acquire,
                subtract_pass_garbage,
            );
            self.flushed_garbage_bytes = subtract_pass_garbage(self.flushed_garbage_bytes);
        }

        match outcome {
            None => self.pass = Some((pass, work_time)),
            Some(CompactionOutcome::Done) => {
                tracing::info!(
                    index_bytes = total_file_bytes(&self.levels.tables()),
                    "the index reclaimed disk space"
                );
                // The index may now be small enough to be rewritten in a single merge, which also
                // drops its tombstones. So run another pass.
                if total_file_bytes(&self.levels.tables())
                    < pass.index_bytes_at_start().min(MERGE_BYTES_MAX)
                {
                    self.is_pass_forced = true;
                    self.next_pass_at.get_or_insert(now);
                }
            }
            Some(CompactionOutcome::NothingToDo) => {
                self.reclaim_paused_until = now + work_time * PAUSE_FACTOR
            }
            Some(CompactionOutcome::NoDiskSpace) => {
                tracing::warn!(
                    "the index needs more free space to reclaim space; delete other files on its disk"
                );
                self.next_pass_at = Some(now);
                self.reclaim_paused_until = now + RETRY_DELAY + work_time * PAUSE_FACTOR;
            }
        }
        Ok(())
    }
}
