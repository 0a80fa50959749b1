//! Runs one attempt of a job from one of the app's queues, and decides whether a failure is the
//! job's own fault.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::{SettingsSelector, Workers};
use crate::blame::JobAttempt;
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
    /// A dependency of the job failed: Ringfort refused a request that the job made, or an external
    /// server was down.
    DependencyFailed(String),
    /// This machine could not run the job to completion.
    Interrupted(&'static str),
}

impl From<CallError> for AttemptError {
    fn from(error: CallError) -> Self {
        if let CallError::CodeFailed(reason) = error {
            return Self::Failed(reason);
        }
        match error.into() {
            JobError::NotStarted(reason) => Self::Interrupted(reason),
            JobError::Failed(reason) | JobError::OutcomeUnknown(reason) => {
                Self::Failed(reason.to_owned())
            }
        }
    }
}

/// Whether an attempt's writes count against the write quota of the device that caused the job. A
/// refused or interrupted attempt does not count, because its retries during an outage could
/// exhaust the quota.
pub(super) fn counts_against_quota(outcome: &Result<(), AttemptError>) -> bool {
    matches!(outcome, Ok(()) | Err(AttemptError::Failed(_)))
}

pub(super) fn new_job_run(queue_name: &str, job: &JobView) -> Result<Arc<JobRun>, NodeError> {
    let id = JobId::parse(&job.id).ok_or(NodeError::Unconfirmed)?;
    Ok(Arc::new(JobRun::new(
        RunningJob {
            queue: Some(queue_name.to_owned()),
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
        queue_name: &str,
        select_settings: SettingsSelector,
        job: &JobView,
        job_run: &Arc<JobRun>,
        start_deadline: Instant,
    ) -> Result<(), AttemptError> {
        // Wait for any pending switch to a new app version. The old version's code must not receive
        // a job that the new version enqueued.
        self.host.wait_until_running().await?;
        let WorkerSettings {
            export, timeout_ms, ..
        } = self
            .handler_settings(queue_name, select_settings)
            .ok_or(START_DEADLINE_MISSED)?;
        if time::mono() >= start_deadline {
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
        let new_attempt = || Arc::new(JobAttempt::new(Arc::clone(job_run)));
        // Pass the start deadline to the app's process, which checks it again before it runs the
        // job. The second check is needed because other jobs may keep that process busy beyond the
        // deadline.
        let new_work = |attempt: &Arc<JobAttempt>, start_within_ms: u64| {
            let start_by_ms = time::system_clock_ms().saturating_add(start_within_ms);
            let input =
                format!(r#"{{"export":"{export}","start_by":{start_by_ms},"job":{job_json}}}"#);
            Work::Job {
                role: Role::QueueWorkers,
                export: export.clone(),
                input,
                lease: None,
                attempt: Some(Arc::clone(attempt)),
            }
        };

        let time_limit = Duration::from_millis(timeout_ms);
        let start_within_ms = time::millis(start_deadline.saturating_duration_since(time::mono()));
        let mut attempt = new_attempt();
        let initial_revision = self.control.state().sections.app.revision;
        let queued_call = self
            .host
            .running_app
            .borrow()
            .enqueue(new_work(&attempt, start_within_ms), None)?;
        let mut outcome = timeout(time_limit, queued_call).await;

        // A crash or a timeout may be the fault of another job in the same process. To find out,
        // run this job again in a process of its own.
        let needs_isolated_rerun = match &outcome {
            Ok(Err(CallError::Interrupted | CallError::OutcomeUnknown)) => {
                !attempt.was_killed.load(Ordering::Relaxed)
            }
            Ok(_) => false,
            Err(_elapsed) => attempt.has_shared_process.load(Ordering::Relaxed),
        };
        if needs_isolated_rerun {
            let expires_at_ms = if job.died_at.is_none() {
                job.expires_at.as_deref().and_then(time::parse_rfc3339)
            } else {
                None
            };
            let ttl_left_ms = expires_at_ms
                .unwrap_or(u64::MAX)
                .saturating_sub(self.cluster.latest_time_ms());
            attempt = new_attempt();
            let isolated_call =
                Box::pin(version.run_isolated(new_work(&attempt, ttl_left_ms))).await?;
            outcome = timeout(time_limit, async {
                isolated_call
                    .await
                    .unwrap_or(Err(CallError::OutcomeUnknown))
            })
            .await;
        }

        match (outcome, attempt.dependency_error.get()) {
            // The app's process responds with "late" if the start deadline has passed.
            (Ok(Ok(response)), _) if response.body() == "late" => Err(START_DEADLINE_MISSED),
            (Ok(Ok(_)), _) => Ok(()),
            (Ok(Err(CallError::CodeFailed(reason))), Some(dependency_error)) => Err(
                AttemptError::DependencyFailed(format!("{dependency_error}; then {reason}")),
            ),
            (_, Some(dependency_error)) => {
                Err(AttemptError::DependencyFailed(dependency_error.clone()))
            }
            _ if attempt.was_killed.load(Ordering::Relaxed) => {
                Err(AttemptError::Interrupted("its process was killed"))
            }
            // The app version changed during the attempt, so do not blame the job. It may have
            // called a method that the new version has removed.
            (Ok(Err(_)), None)
                if self.control.state().sections.app.revision != initial_revision =>
            {
                Err(AttemptError::Interrupted(
                    "the app's version changed while it ran",
                ))
            }
            (Ok(Err(error)), None) => Err(error.into()),
            (Err(_elapsed), None) if pulse::last_pause_within(time_limit) >= time_limit / 10 => {
                Err(AttemptError::Interrupted("the machine was frozen"))
            }
            (Err(_elapsed), None) => Err(record_timeout(&version, &export, timeout_ms)),
        }
    }
}

/// Logs and counts an attempt that has exceeded its timeout, and returns its error.
fn record_timeout(version: &Version, export: &str, timeout_ms: u64) -> AttemptError {
    let reason = format!(
        "the try took longer than {}",
        units::exact_duration(timeout_ms)
    );
    version.log("error", &[&format!("the app failed: {export}: {reason}")]);

    let mut stats = version.stats.lock();
    stats.count_unreported_failure(format!("{export}: {reason}"));
    stats.recent_errors.record(
        ResourceKind::Export.named(export),
        format!("{export}: {reason}"),
    );
    AttemptError::Failed(reason)
}
