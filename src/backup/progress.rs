//! Tracks the backups and restores that run on this node, so that the CLI and the console can show
//! their progress.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::{time, units};

/// How long a step must run before its rate is reliable enough to estimate the remaining time.
const ESTIMATE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "BackupStep")]
pub enum JobStep {
    Saving,
    Receiving,
    Checking,
    Restoring,
}

/// A backup or restore in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RunningBackup")]
pub struct BackupProgress {
    /// For a backup, its file name. For a restore, the bucket's name, or empty if the whole backup
    /// is restored.
    pub name: String,
    pub step: JobStep,
    /// The progress of this step; null if its size is unknown.
    pub percent: Option<u64>,
    pub seconds_left: Option<u64>,
    /// The buckets that a restore has completed and opened to clients.
    pub open: Vec<String>,
}

impl BackupProgress {
    /// A one-line description, such as `restoring: 40 %, about 3 min left`.
    pub fn summary(&self) -> String {
        let step = match self.step {
            JobStep::Saving => "backing up",
            JobStep::Receiving => "receiving the backup",
            JobStep::Checking => "checking the backup",
            JobStep::Restoring => "restoring",
        };
        let percent = self
            .percent
            .map(|percent| format!(": {percent} %"))
            .unwrap_or_default();
        let time_left = self
            .seconds_left
            .map(|time_left| format!(", about {} left", units::duration(time_left)))
            .unwrap_or_default();
        format!("{step}{percent}{time_left}")
    }
}

/// The progress of one backup or restore. [`Jobs`] lists the job until its last handle is dropped.
pub(super) struct Job {
    name: String,
    step_progress: Mutex<StepProgress>,
    open: Mutex<Vec<String>>,
}

#[derive(Clone, Copy)]
struct StepProgress {
    step: JobStep,
    started_at: Instant,
    done: u64,
    /// The estimated work of the whole step, in the unit of `done`; 0 if unknown.
    total: u64,
}

impl StepProgress {
    fn start_of(step: JobStep, total: u64) -> Self {
        Self {
            step,
            started_at: time::mono(),
            done: 0,
            total,
        }
    }
}

impl Job {
    pub fn begin_step(&self, step: JobStep, total: u64) {
        *self.step_progress.lock() = StepProgress::start_of(step, total);
    }

    pub fn advance(&self, amount: u64) {
        self.step_progress.lock().done += amount;
    }

    /// Records that these buckets are restored and available to clients.
    pub fn record_opened(&self, buckets: impl IntoIterator<Item = String>) {
        self.open.lock().extend(buckets);
    }

    /// Scales `so_far`, such as the elapsed time, to the whole step. `None` before any progress, or
    /// once the estimated total is exceeded.
    fn extrapolate(&self, so_far: u64) -> Option<u64> {
        let StepProgress { done, total, .. } = *self.step_progress.lock();
        if done > total {
            return None;
        }

        let extrapolated = (u128::from(so_far) * u128::from(total)).checked_div(done.into())?;
        extrapolated.try_into().ok()
    }

    fn view(&self) -> BackupProgress {
        let StepProgress {
            step,
            started_at,
            done,
            total,
        } = *self.step_progress.lock();
        let elapsed_ms = time::millis(started_at.elapsed());
        let total_ms = if started_at.elapsed() >= ESTIMATE_AFTER {
            self.extrapolate(elapsed_ms)
        } else {
            None
        };
        BackupProgress {
            name: self.name.clone(),
            step,
            percent: done
                .saturating_mul(100)
                .checked_div(total)
                .map(|percent| percent.min(99)),
            seconds_left: total_ms
                .map(|total_ms| total_ms.saturating_sub(elapsed_ms).div_ceil(1000)),
            open: self.open.lock().clone(),
        }
    }
}

#[derive(Default)]
pub(super) struct Jobs(Mutex<Vec<Weak<Job>>>);

impl Jobs {
    pub fn start(&self, name: String, step: JobStep, total: u64) -> Arc<Job> {
        let job = Arc::new(Job {
            name,
            step_progress: StepProgress::start_of(step, total).into(),
            open: Mutex::default(),
        });
        let mut jobs = self.0.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&job));
        job
    }

    pub fn running(&self) -> Vec<BackupProgress> {
        self.0
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|job| job.view())
            .collect()
    }
}
