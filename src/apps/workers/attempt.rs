//! Runs one attempt of a job, and decides whether a failure is the job's own fault.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::{SettingsOf, Workers};
use crate::blame::Attempt;
use crate::call::{CallError, Role, Work};
use crate::manifest::WorkerSettings;
use crate::version::Version;
use ringfort_base::{pulse, time, units};
use ringfort_features::app_jobs::JobError;
use ringfort_features::queues::nested::JobRun;
use ringfort_features::queues::view::JobView;
use ringfort_proto::queue::id::{JobId, RunningJob};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;

const START_DEADLINE_MISSED: AttemptError = AttemptError::Interrupted("it could not start in time");

pub(super) enum AttemptError {
    /// The job itself failed. Only this variant uses up one of the job's attempts.
    Failed(String),
    /// Ringfort refused one of the job's requests, or a server was down.
    Refused(String),
    /// This machine could not run the job to completion.
    Interrupted(&'static str),
}

impl From<CallError> for AttemptError {
    fn from(error: CallError) -> Self {
        if let CallError::Failed(why) = error {
            return Self::Failed(why);
        }
        match error.into() {
            JobError::NotBegun(why) => Self::Interrupted(why),
            JobError::Failed(why) | JobError::Unknown(why) => Self::Failed(why.to_owned()),
        }
    }
}

/// Whether a run is charged to its device's write quota. A refused or interrupted run is not,
/// because it is repeated until the outage ends, and those repeats must not exhaust the device's
/// quota.
pub(super) fn is_charged(outcome: &Result<(), AttemptError>) -> bool {
    matches!(outcome, Ok(()) | Err(AttemptError::Failed(_)))
}

pub(super) fn new_job_run(queue: &str, job: &JobView) -> Result<Arc<JobRun>, NodeError> {
    let id = JobId::parse(&job.id).ok_or(NodeError::Unknown)?;
    Ok(Arc::new(JobRun::new(
        RunningJob {
            queue: Some(queue.to_owned()),
            id,
        },
        job.progress.clone(),
    )))
}

impl Workers {
    /// Passes a job to the exported function that handles the queue. Dropping the future cancels
    /// the call.
    pub(super) async fn run_attempt(
        &self,
        queue: &str,
        settings_of: SettingsOf,
        job: &JobView,
        run: &Arc<JobRun>,
        latest_start: Instant,
    ) -> Result<(), AttemptError> {
        // Wait for a pending version switch, so that a job from the new version is not passed to
        // the old version's code.
        self.host.wait_until_running().await?;
        let WorkerSettings {
            export, timeout_ms, ..
        } = self
            .export_settings(queue, settings_of)
            .ok_or(START_DEADLINE_MISSED)?;
        if time::mono() >= latest_start {
            return Err(START_DEADLINE_MISSED);
        }

        let version = self
            .host
            .running_app
            .borrow()
            .version
            .clone()
            .ok_or(CallError::NotRunning)?;

        let job_json =
            serde_json::to_string(job).map_err(|error| AttemptError::Failed(error.to_string()))?;
        let new_attempt = || Arc::new(Attempt::new(Arc::clone(run)));
        // Other jobs can delay the engine process, so the engine checks the start deadline again.
        let new_work = |attempt: &Arc<Attempt>, start_within_ms: u64| {
            let start_by = time::system_ms().saturating_add(start_within_ms);
            let input =
                format!(r#"{{"export":"{export}","start_by":{start_by},"job":{job_json}}}"#);
            Work::Job {
                role: Role::Workers,
                export: export.clone(),
                input,
                lease: None,
                attempt: Some(Arc::clone(attempt)),
            }
        };

        let time_limit = Duration::from_millis(timeout_ms);
        let start_within_ms = time::millis(latest_start.saturating_duration_since(time::mono()));
        let mut attempt = new_attempt();
        let revision = self.control.state().sections.app.revision;
        let queued = self
            .host
            .running_app
            .borrow()
            .enqueue(new_work(&attempt, start_within_ms), None)?;
        let mut outcome = timeout(time_limit, queued).await;

        // Another job in the same process may have caused a crash or a timeout. In that case, run
        // this job again in a process of its own.
        let needs_isolated_rerun = match &outcome {
            Ok(Err(CallError::Interrupted | CallError::Unknown)) => {
                !attempt.was_killed.load(Ordering::Relaxed)
            }
            Ok(_) => false,
            Err(_late) => attempt.has_shared_process.load(Ordering::Relaxed),
        };
        if needs_isolated_rerun {
            let expires_ms = if job.died_at.is_none() {
                job.expires_at.as_deref().and_then(time::parse_rfc3339)
            } else {
                None
            };
            let ttl_left_ms = expires_ms
                .unwrap_or(u64::MAX)
                .saturating_sub(self.cluster.latest_time_ms());
            attempt = new_attempt();
            let isolated = Box::pin(version.run_isolated(new_work(&attempt, ttl_left_ms))).await?;
            outcome = timeout(time_limit, async {
                isolated.await.unwrap_or(Err(CallError::Unknown))
            })
            .await;
        }

        match (outcome, attempt.dependency_error.get()) {
            (Ok(Ok(response)), _) if response.body() == "late" => Err(START_DEADLINE_MISSED),
            (Ok(Ok(_)), _) => Ok(()),
            (Ok(Err(CallError::Failed(why))), Some(refusal)) => {
                Err(AttemptError::Refused(format!("{refusal}; then {why}")))
            }
            (_, Some(refusal)) => Err(AttemptError::Refused(refusal.clone())),
            _ if attempt.was_killed.load(Ordering::Relaxed) => {
                Err(AttemptError::Interrupted("its process was killed"))
            }
            // The job may have called a method that the new version has removed.
            (Ok(Err(_)), None) if self.control.state().sections.app.revision != revision => Err(
                AttemptError::Interrupted("the app's version changed while it ran"),
            ),
            (Ok(Err(error)), None) => Err(error.into()),
            (Err(_late), None) if pulse::last_pause_within(time_limit) >= time_limit / 10 => {
                Err(AttemptError::Interrupted("the machine was frozen"))
            }
            (Err(_late), None) => Err(record_timeout(&version, &export, timeout_ms)),
        }
    }
}

/// Logs and counts an attempt that has exceeded its timeout, and returns its error.
fn record_timeout(version: &Version, export: &str, timeout_ms: u64) -> AttemptError {
    let why = format!(
        "the try took longer than {}",
        units::short_duration(timeout_ms)
    );
    version.log("error", &[&format!("the app failed: {export}: {why}")]);

    let mut stats = version.stats.lock();
    stats.count_unreported(format!("{export}: {why}"));
    stats.errors.record(
        ResourceKind::Export.named(export),
        format!("{export}: {why}"),
    );
    AttemptError::Failed(why)
}
