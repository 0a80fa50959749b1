//! Runs an examination when an operator requests it in the rescue console. An examination is a
//! read-only integrity check of all stored data (see [`crate::doctor::offline`]). It runs on its
//! own thread, has a time limit, and reports its progress.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use crate::doctor::offline::ExaminationProgress;
use crate::doctor::{Check, DamagedKey, Examination, offline};
use ringfort_base::limits::RESCUE_EXAMINE_MAX;
use ringfort_base::time;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// The progress and the results of an examination.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct ExaminationView {
    pub running: bool,
    /// The part of the data directory that is being read, or was read last.
    pub part: &'static str,
    /// The number of journal batches and stored objects that have been read so far.
    pub read: u64,
    /// How long the examination has run so far.
    pub seconds: u64,
    pub checks: Vec<Check>,
    pub damaged: Vec<DamagedKey>,
}

/// Runs one examination at a time, and retains the results of the latest one.
#[derive(Default)]
pub(super) struct Examiner(Option<Arc<ExaminationTask>>);

/// The state that an examination's thread shares with the console.
struct ExaminationTask {
    started_at: Instant,
    is_stop_requested: AtomicBool,
    state: Mutex<ExaminationView>,
}

impl ExaminationTask {
    fn state(&self) -> MutexGuard<'_, ExaminationView> {
        self.state.lock()
    }

    /// Records one step of the examination, and returns `Break` if the examination was stopped or
    /// has reached its time limit.
    fn record_step(&self, step: &ExaminationProgress<'_>) -> ControlFlow<()> {
        let mut state = self.state();
        match step {
            ExaminationProgress::PartStarted(part) => state.part = part,
            ExaminationProgress::ItemRead => state.read += 1,
            ExaminationProgress::CheckFinished(check) => state.checks.push((*check).clone()),
        }
        state.seconds = self.started_at.elapsed().as_secs();

        let should_stop = self.is_stop_requested.load(Ordering::Relaxed)
            || self.started_at.elapsed() >= RESCUE_EXAMINE_MAX;
        if should_stop {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    fn run(&self, data_dir: &Path) {
        let examination = match data_dir::lock(data_dir) {
            // Hold the lock until the end, so that no other process changes the directory.
            Ok(_lock) => offline::examine_locked(data_dir, &mut |step| self.record_step(&step)),
            Err(error) => Examination {
                checks: vec![Check::warn("directory", error.to_string())],
                damaged: Vec::new(),
            },
        };

        let mut state = self.state();
        state.checks = examination.checks;
        state.damaged = examination.damaged;
        state.running = false;
    }
}

impl Examiner {
    /// Starts an examination of the directory `data_dir`, unless one is already running.
    pub(super) fn start(&mut self, data_dir: &Path) {
        if self.view().is_some_and(|view| view.running) {
            return;
        }

        let state = Mutex::new(ExaminationView {
            running: true,
            ..ExaminationView::default()
        });
        let task = Arc::new(ExaminationTask {
            started_at: time::mono(),
            is_stop_requested: AtomicBool::new(false),
            state,
        });
        self.0 = Some(Arc::clone(&task));

        let data_dir: PathBuf = data_dir.to_owned();
        worker::spawn("examining", async move {
            let thread_task = Arc::clone(&task);
            let result = worker::run_blocking("examining the store", move || {
                thread_task.run(&data_dir);
                Ok(())
            });
            if let Err(error) = result.await {
                let mut state = task.state();
                state
                    .checks
                    .push(Check::fail("examination", error.to_string()));
                state.running = false;
            }
        });
    }

    /// Signals the examination to stop. Returns whether it was running.
    pub(super) fn stop(&self) -> bool {
        let Some(task) = &self.0 else {
            return false;
        };
        task.is_stop_requested.store(true, Ordering::Relaxed);
        task.state().running
    }

    pub(super) fn view(&self) -> Option<ExaminationView> {
        Some(self.0.as_ref()?.state().clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::Examiner;
    use ringfort_store::identity;

    #[tokio::test]
    async fn only_one_examination_runs_at_a_time_and_its_result_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let identity_dir = data_dir.join("identity");
        std::fs::create_dir_all(&identity_dir).unwrap();
        identity::mark_initialized(
            &identity_dir,
            &identity::create(&identity_dir, "n1").unwrap(),
        )
        .unwrap();
        let mut examiner = Examiner::default();
        assert!(examiner.view().is_none());
        assert!(!examiner.stop());

        // This runtime has one thread, so the first examination cannot finish before the test
        // yields.
        examiner.start(&data_dir);
        let first_task = examiner.0.clone().unwrap();
        examiner.start(&data_dir);
        assert!(first_task.state().running);
        assert!(Arc::ptr_eq(&first_task, examiner.0.as_ref().unwrap()));

        while examiner.view().unwrap().running {
            tokio::task::yield_now().await;
        }
        assert!(!examiner.view().unwrap().checks.is_empty());
        assert!(!examiner.stop());
    }
}
