//! Tracks the backups and restores that run on this node, so that the CLI and the console can show
//! their progress.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::{time, units};

/// How long a step must run before its rate is reliable enough to estimate the remaining time.
const TIME_ESTIMATE_DELAY: Duration = Duration::from_secs(1);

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
    /// For a backup, its file name. For the restore of one bucket, the bucket's name. Empty for the
    /// restore of a whole backup.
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
            .map(|seconds| format!(", about {} left", units::duration(seconds)))
            .unwrap_or_default();
        format!("{step}{percent}{time_left}")
    }
}

/// The progress of one backup or restore. [`Jobs`] lists the job until its last handle is dropped.
pub(super) struct Job {
    /// See [`BackupProgress::name`].
    name: String,
    step_progress: Mutex<StepProgress>,
    opened_buckets: Mutex<Vec<String>>,
}

#[derive(Clone, Copy)]
struct StepProgress {
    step: JobStep,
    started_at: Instant,
    work_done: u64,
    /// The estimated work of the whole step, in the unit of `work_done`; 0 if unknown.
    work_total: u64,
}

impl StepProgress {
    fn new(step: JobStep, work_total: u64) -> Self {
        Self {
            step,
            started_at: time::mono(),
            work_done: 0,
            work_total,
        }
    }
}

impl Job {
    pub fn begin_step(&self, step: JobStep, work_total: u64) {
        *self.step_progress.lock() = StepProgress::new(step, work_total);
    }

    /// Adds `amount` to the completed work of the current step.
    pub fn advance(&self, amount: u64) {
        self.step_progress.lock().work_done += amount;
    }

    /// Records that these buckets are restored and available to clients.
    pub fn record_opened(&self, buckets: impl IntoIterator<Item = String>) {
        self.opened_buckets.lock().extend(buckets);
    }

    /// Extrapolates a quantity, such as the elapsed time, from the work done so far to the whole
    /// step. `None` if no work is done yet, or if the work done exceeds the estimated total.
    fn extrapolate(&self, amount_so_far: u64) -> Option<u64> {
        let StepProgress {
            work_done,
            work_total,
            ..
        } = *self.step_progress.lock();
        if work_done > work_total {
            return None;
        }

        let extrapolated =
            (u128::from(amount_so_far) * u128::from(work_total)).checked_div(work_done.into())?;
        extrapolated.try_into().ok()
    }

    fn view(&self) -> BackupProgress {
        let StepProgress {
            step,
            started_at,
            work_done,
            work_total,
        } = *self.step_progress.lock();
        let elapsed_ms = time::millis(started_at.elapsed());
        let total_ms = if started_at.elapsed() >= TIME_ESTIMATE_DELAY {
            self.extrapolate(elapsed_ms)
        } else {
            None
        };
        BackupProgress {
            name: self.name.clone(),
            step,
            percent: work_done
                .saturating_mul(100)
                .checked_div(work_total)
                .map(|percent| percent.min(99)),
            seconds_left: total_ms
                .map(|total_ms| total_ms.saturating_sub(elapsed_ms).div_ceil(1000)),
            open: self.opened_buckets.lock().clone(),
        }
    }
}

/// The backups and restores that are running on this node.
#[derive(Default)]
pub(super) struct Jobs(Mutex<Vec<Weak<Job>>>);

impl Jobs {
    pub fn start(&self, name: String, step: JobStep, work_total: u64) -> Arc<Job> {
        let job = Arc::new(Job {
            name,
            step_progress: StepProgress::new(step, work_total).into(),
            opened_buckets: Mutex::default(),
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
