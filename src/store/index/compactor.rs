//! The thread that writes the tables of the index: it flushes memtables, compacts, and reclaims space. It replaces fjall's
//! worker, which compacts without regard to free space and ends at the first full disk.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use lsm_tree::Table;
use parking_lot::{Condvar, Mutex};

use crate::index::IndexError;
use crate::index::fjall::from_lsm;
use crate::index::levels::{Levels, Outcome, bytes_of};
use crate::index::reclaim::Pass;
use ringfort_base::time;

/// A pass waits this long after its cause, because more removals often follow.
const PASS_DELAY: Duration = Duration::from_secs(1);
/// After a pass that freed nothing, the next one waits this many times as long as it worked.
const REST_FACTOR: u32 = 20;
/// Work that found no room is tried again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
struct State {
    is_woken: bool,
    is_short: bool,
    is_closed: bool,
    failure: Option<IndexError>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// The handle of the thread. Dropping it waits for the current step.
pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(super) fn spawn(levels: Levels) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut worker = Worker::new(levels, Arc::clone(&shared));
        let thread = thread::Builder::new().name("compactor".to_owned()).spawn(move || {
            let error = match catch_unwind(AssertUnwindSafe(|| worker.run())) {
                Ok(Ok(())) => return,
                Ok(Err(error)) => from_lsm(&error),
                Err(_reported) => IndexError::Io { detail: "the storage engine panicked".into() },
            };
            tracing::error!(%error, "the index cannot write its tables");
            worker.shared.state.lock().failure = Some(error);
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Tells the thread that a memtable was sealed.
    pub(super) fn wake(&self) {
        self.shared.state.lock().is_woken = true;
        self.shared.changed.notify_one();
    }

    pub(super) fn set_short_of_space(&self, is_short: bool) {
        let was_short = std::mem::replace(&mut self.shared.state.lock().is_short, is_short);
        if was_short != is_short {
            self.wake();
        }
    }

    /// The error that ended the thread, if any.
    pub(super) fn check(&self) -> Result<(), IndexError> {
        self.shared.state.lock().failure.clone().map_or(Ok(()), Err)
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.wake();
        let _panics_are_caught = self.thread.take().map(JoinHandle::join);
    }
}

struct Worker {
    levels: Levels,
    shared: Arc<Shared>,
    is_short: bool,
    compact_at: Option<Instant>,
    /// When the next pass begins, if one is wanted.
    pass_at: Option<Instant>,
    /// The pass under way, and how long it has worked.
    pass: Option<(Pass, Duration)>,
    rests_until: Instant,
}

fn has_removals(tables: &[Table]) -> bool {
    tables.iter().any(|table| table.tombstone_count() > 0)
}

impl Worker {
    fn new(levels: Levels, shared: Arc<Shared>) -> Self {
        let now = time::mono();
        // The last process may have ended before its pass.
        let pass_at = has_removals(&levels.tables()).then_some(now + PASS_DELAY);
        Self { levels, shared, is_short: false, compact_at: Some(now), pass_at, pass: None, rests_until: now }
    }

    fn run(&mut self) -> lsm_tree::Result<()> {
        while self.wait() {
            self.flush()?;
            if self.compact_at.is_some_and(|at| at <= time::mono()) {
                self.compact_at = match self.levels.compact()? {
                    Outcome::Done => Some(time::mono()),
                    Outcome::NothingToDo => None,
                    Outcome::NoRoom => Some(time::mono() + RETRY_AFTER),
                };
            } else if self.reclaim_at().is_some_and(|at| at <= time::mono()) {
                self.reclaim()?;
            }
        }
        Ok(())
    }

    /// Waits for work. Returns false when the index closes.
    fn wait(&mut self) -> bool {
        let mut state = self.shared.state.lock();
        if !state.is_woken {
            match self.compact_at.into_iter().chain(self.reclaim_at()).min() {
                Some(at) => _ = self.shared.changed.wait_until(&mut state, at),
                None => self.shared.changed.wait(&mut state),
            }
        }
        if state.is_short && !self.is_short {
            self.pass_at.get_or_insert(time::mono() + PASS_DELAY);
        }
        (state.is_woken, self.is_short) = (false, state.is_short);
        !state.is_closed
    }

    fn flush(&mut self) -> lsm_tree::Result<()> {
        let flushed = self.levels.flush()?;
        let now = time::mono();
        if flushed.is_empty() {
            return Ok(());
        }
        self.compact_at = Some(now);
        // A delete only replaces the value until its tombstone is purged. A full disk cannot wait for that.
        if self.is_short || has_removals(&flushed) {
            self.pass_at.get_or_insert(now + PASS_DELAY);
        }
        if self.is_short && has_removals(&flushed) {
            self.rests_until = now;
        }
        Ok(())
    }

    fn reclaim_at(&self) -> Option<Instant> {
        if self.pass.is_some() { Some(time::mono()) } else { self.pass_at.map(|at| at.max(self.rests_until)) }
    }

    fn reclaim(&mut self) -> lsm_tree::Result<()> {
        let (mut pass, worked) = self.pass.take().unwrap_or_else(|| {
            self.pass_at = None;
            (Pass::begin(&self.levels, self.is_short), Duration::ZERO)
        });
        let began = time::mono();
        let outcome = pass.step(&self.levels)?;
        let now = time::mono();
        let worked = worked + now.saturating_duration_since(began);
        match outcome {
            None => self.pass = Some((pass, worked)),
            Some(Outcome::Done) => {
                tracing::info!(index_bytes = bytes_of(&self.levels.tables()), "the index reclaimed disk space");
                // What is left may be small enough to merge in one go.
                if bytes_of(&self.levels.tables()) < pass.bytes_before() {
                    self.pass_at.get_or_insert(now);
                }
            }
            Some(Outcome::NothingToDo) => self.rests_until = now + worked * REST_FACTOR,
            Some(Outcome::NoRoom) => {
                tracing::warn!("the index needs more free space to reclaim space; delete other files on its disk");
                (self.pass_at, self.rests_until) = (Some(now), now + RETRY_AFTER + worked * REST_FACTOR);
            }
        }
        Ok(())
    }
}
