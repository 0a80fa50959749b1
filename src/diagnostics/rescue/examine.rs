//! Runs [`crate::doctor::offline`] over all stored data when an operator asks. The check has its
//! own thread and a time limit, and reports its progress. It changes nothing.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use crate::doctor::offline::CheckStep;
use crate::doctor::{Check, DamagedKey, Examination, offline};
use ringfort_base::limits::RESCUE_EXAMINE_MAX;
use ringfort_base::time;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExaminingView {
    pub running: bool,
    /// The part that is being read, or was read last.
    pub part: &'static str,
    /// Groups and objects read so far.
    pub read: u64,
    /// The duration so far.
    pub seconds: u64,
    pub checks: Vec<Check>,
    pub damaged: Vec<DamagedKey>,
}

/// Runs one examination at a time, and remembers the last.
#[derive(Default)]
pub(super) struct Examining(Option<Arc<Progress>>);

struct Progress {
    began: Instant,
    stop: AtomicBool,
    seen: Mutex<SeenSoFar>,
}

#[derive(Default)]
struct SeenSoFar {
    running: bool,
    part: &'static str,
    read: u64,
    seconds: u64,
    found: Examination,
}

impl Progress {
    fn seen(&self) -> MutexGuard<'_, SeenSoFar> {
        self.seen.lock()
    }

    fn note(&self, seen: &CheckStep<'_>) -> ControlFlow<()> {
        let mut so_far = self.seen();
        match seen {
            CheckStep::Begins(part) => so_far.part = part,
            CheckStep::Read => so_far.read += 1,
            CheckStep::Done(check) => so_far.found.checks.push((*check).clone()),
        }
        so_far.seconds = self.began.elapsed().as_secs();
        let over = self.stop.load(Ordering::Relaxed) || self.began.elapsed() >= RESCUE_EXAMINE_MAX;
        if over {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    fn run(&self, data: &Path) {
        let found = match data_dir::lock(data) {
            // Hold the lock to the end, so that the directory cannot change.
            Ok(_held) => offline::examine_held(data, &mut |seen| self.note(&seen)),
            Err(error) => Examination {
                checks: vec![Check::warn("directory", error.to_string())],
                damaged: Vec::new(),
            },
        };
        let mut so_far = self.seen();
        (so_far.found, so_far.running) = (found, false);
    }
}

impl Examining {
    /// Does nothing if one is running.
    pub(super) fn begin(&mut self, data: &Path) {
        if self.view().is_some_and(|view| view.running) {
            return;
        }
        let seen = Mutex::new(SeenSoFar {
            running: true,
            ..SeenSoFar::default()
        });
        let progress = Arc::new(Progress {
            began: time::mono(),
            stop: AtomicBool::new(false),
            seen,
        });
        self.0 = Some(Arc::clone(&progress));
        let data: PathBuf = data.to_owned();
        worker::spawn("examining", async move {
            let reads = Arc::clone(&progress);
            let done = worker::block("examining the store", move || {
                reads.run(&data);
                Ok(())
            });
            if let Err(error) = done.await {
                let mut so_far = progress.seen();
                so_far
                    .found
                    .checks
                    .push(Check::fail("examination", error.to_string()));
                so_far.running = false;
            }
        });
    }

    /// Asks the examination to stop. Returns whether one was running.
    pub(super) fn stop(&self) -> bool {
        let Some(progress) = &self.0 else {
            return false;
        };
        progress.stop.store(true, Ordering::Relaxed);
        progress.seen().running
    }

    pub(super) fn view(&self) -> Option<ExaminingView> {
        let so_far = self.0.as_ref()?.seen();
        let Examination { checks, damaged } = so_far.found.clone();
        let running = so_far.running;
        let part = so_far.part;
        let read = so_far.read;
        let seconds = so_far.seconds;
        Some(ExaminingView {
            running,
            part,
            read,
            seconds,
            checks,
            damaged,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::Examining;
    use ringfort_store::identity;

    #[tokio::test]
    async fn one_goes_on_at_a_time_and_the_last_one_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let dir = data.join("identity");
        std::fs::create_dir_all(&dir).unwrap();
        identity::confirm(&dir, &identity::create(&dir, "n1").unwrap()).unwrap();
        let mut examining = Examining::default();
        assert!(examining.view().is_none() && !examining.stop());

        // This runtime has one thread, so the first examination cannot finish before the test
        // yields.
        examining.begin(&data);
        let first = examining.0.clone().unwrap();
        examining.begin(&data);
        assert!(first.seen().running);
        assert!(Arc::ptr_eq(&first, examining.0.as_ref().unwrap()));

        while examining.view().unwrap().running {
            tokio::task::yield_now().await;
        }
        assert!(!examining.view().unwrap().checks.is_empty() && !examining.stop());
    }
}
