//! Takes jobs from the app's queues, and passes each job to an exported function of the app. For
//! each queue, the app's manifest names that function and sets the number of workers per node.
//!
//! A job has a limited number of attempts. An attempt counts only if the job's code fails. It does
//! not count if it is interrupted, or if Ringfort or an external server refuses a request that the
//! job has sent.

mod attempt;
/// Handles dead jobs, which their queue no longer retries.
mod dead;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::host::{Host, RunningApp};
use crate::manifest::{self, WorkerSettings};
use attempt::AttemptError;
use ringfort_base::time;
use ringfort_features::queues::take::TakeOptions;
use ringfort_features::queues::view::JobView;
use ringfort_features::queues::{Queue, Queues};
use ringfort_proto::queue::id::Receipt;
use ringfort_proto::queue::step::Report;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use tokio::sync::watch;

/// The length of a job's lease. If a machine dies, other machines can take its jobs after this
/// time.
const LEASE_DURATION: Duration = Duration::from_secs(20);
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a stopping node lets its running jobs continue.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum and maximum retry delay after Ringfort or an external server has refused one of a
/// job's requests.
const REFUSAL_DELAY_RANGE_MS: [u64; 2] = [1_000, 30_000];
/// How long a worker pauses after it has deferred a job. Without the pause, it would spin through a
/// backlog of jobs that cannot run.
const PAUSE_AFTER_DEFERRAL: Duration = Duration::from_millis(50);

pub struct Workers {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    stopping: ShutdownSignal,
    queues: Arc<Queues>,
    host: Arc<Host>,
    /// Each running job holds a read lock, so that shutdown can wait for all jobs by taking the
    /// write lock.
    running_jobs_lock: tokio::sync::RwLock<()>,
}

/// A job, with the time at which its worker requested it.
type TakenJob = (JobView, std::time::Instant);

/// Selects the settings of one of a queue's two handler functions. One function handles normal
/// jobs. The other handles dead jobs, which the queue no longer retries.
type SettingsSelector = fn(&manifest::Queue) -> Option<WorkerSettings>;

fn take_options() -> TakeOptions {
    TakeOptions {
        group: None,
        lease_ms: time::millis(LEASE_DURATION),
        limit: 1,
        wait_max: LONG_POLL_TIMEOUT,
        requested_at: time::mono(),
        is_for_app: true,
    }
}

/// Converts an attempt's outcome to a report for the queue. The app's error text is not redacted,
/// although it may contain user data: the queue stores it only in the job, beside the job's
/// payload.
fn outcome_to_report(outcome: Result<(), AttemptError>, job: &JobView, now_ms: u64) -> Report {
    let [min_ms, max_ms] = REFUSAL_DELAY_RANGE_MS;
    match outcome {
        Ok(()) => Report::Done,
        Err(AttemptError::Failed(error)) => Report::FailAndCountAttempt { error },
        Err(AttemptError::Interrupted(reason)) => Report::Defer {
            reason: reason.to_owned(),
            delay_ms: min_ms,
        },
        Err(AttemptError::DependencyFailed(reason)) => {
            // Base the back-off on the job's age. The attempt count cannot be used, because a
            // refusal does not increase it.
            let age_ms = time::parse_rfc3339(&job.put_at)
                .map_or(0, |enqueued_at_ms| now_ms.saturating_sub(enqueued_at_ms));
            Report::Defer {
                reason,
                delay_ms: (age_ms / 10).clamp(min_ms, max_ms),
            }
        }
    }
}

impl Workers {
    pub fn new(runtime: &Runtime, queues: Arc<Queues>, host: Arc<Host>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            stopping: runtime.stopping.clone(),
            queues,
            host,
            running_jobs_lock: Default::default(),
        }
    }

    /// Waits briefly for running jobs to report their outcomes before this node stops.
    pub async fn wait_for_running_jobs(&self) {
        // After a timeout, the leases of the remaining jobs simply expire.
        let _timeout_result =
            timeout(STOP_TIMEOUT + RETRY_DELAY, self.running_jobs_lock.write()).await;
    }

    /// Reads the settings of a queue's handler function from the manifest of the running app
    /// version.
    fn handler_settings(
        &self,
        queue_name: &str,
        select_settings: SettingsSelector,
    ) -> Option<WorkerSettings> {
        select_settings(
            self.host
                .running_package()?
                .manifest
                .queues
                .get(queue_name)?,
        )
    }

    fn is_worker_needed(&self, queue_name: &str, worker_index: usize) -> bool {
        self.handler_settings(queue_name, manifest::Queue::worker_settings)
            .is_some_and(|settings| worker_index < settings.concurrency)
    }

    async fn run_worker(self: Arc<Self>, queue_name: String, worker_index: usize) {
        let mut version_changes = self.host.running_app.subscribe();
        while !self.stopping.has_begun() {
            version_changes.mark_unchanged();
            let is_worker_needed = self.is_worker_needed(&queue_name, worker_index);
            let wake_signal = async {
                tokio::select! {
                    () = self.stopping.wait_until_begun() => {}
                    _ = version_changes.changed() => {}
                    () = sleep(LONG_POLL_TIMEOUT), if is_worker_needed => {}
                }
            };

            if !is_worker_needed {
                wake_signal.await;
            } else if let Err(error) =
                Box::pin(self.process_jobs(&queue_name, worker_index, wake_signal)).await
            {
                tracing::debug!(%error, "the app cannot work on a queue now");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Whether this node should take no jobs for now, for example because the app is suspended or
    /// has failed to load.
    fn is_on_standby(&self) -> bool {
        let has_failed_to_start = self.host.running_app.borrow().start_failure.is_some();
        has_failed_to_start
            || self.control.state().is_app_blocked_by_restore()
            || self.cluster.is_draining_or_stopping()
            || self.cluster.should_hand_over_work()
    }

    /// Waits for a job, runs it and reports its outcome. The queue may respond to the report with
    /// another job. In that case, runs that job too, and so on.
    async fn process_jobs(
        &self,
        queue_name: &str,
        worker_index: usize,
        wake_signal: impl Future<Output = ()>,
    ) -> Result<(), NodeError> {
        if self.is_on_standby() {
            return Err(NodeError::Busy);
        }

        let queue = self.queues.find_queue(queue_name).await?;
        let options = take_options();
        let mut jobs = self.queues.take(&queue, &options).await?;
        if jobs.is_empty() {
            jobs = self
                .queues
                .wait_for_jobs(
                    &Caller::local(),
                    &queue,
                    &options,
                    futures_util::FutureExt::map(wake_signal, Ok),
                )
                .await?;
        }

        let Some(job) = jobs.pop() else { return Ok(()) };
        let _running_job_guard = self.running_jobs_lock.read().await;
        let mut next_job = Some((job, options.requested_at));
        while let Some(taken_job) = next_job {
            next_job =
                Box::pin(self.process_job(queue_name, worker_index, &queue, taken_job)).await?;
        }
        Ok(())
    }

    /// Runs a job and reports its outcome. Returns the next job if one was leased together with the
    /// report.
    async fn process_job(
        &self,
        queue_name: &str,
        worker_index: usize,
        queue: &Queue,
        (mut job, requested_at): TakenJob,
    ) -> Result<Option<TakenJob>, NodeError> {
        let receipt = job
            .receipt
            .take()
            .and_then(|text| Receipt::parse(&text))
            .ok_or(NodeError::Unconfirmed)?;
        let start_deadline =
            requested_at + Duration::from_millis(job.start_within_ms.take().unwrap_or(0));

        if let Some(quota_delay) = job
            .device
            .and_then(|device| self.queues.delay_for_debt(&receipt.job_id, device))
        {
            let reason = "its device has used up its volume".to_owned();
            let report = Report::Defer {
                reason,
                delay_ms: time::millis(quota_delay),
            };
            return self
                .report_with_retries(queue, &receipt, report, Instant::now() + LEASE_DURATION)
                .await
                .map(|()| None);
        }

        let job_run = attempt::new_job_run(queue_name, &job)?;
        let attempt_future = async {
            // Check again, because the node's state may have changed during the long poll.
            if self.is_on_standby() {
                return Err(AttemptError::Interrupted("the machine left it to others"));
            }
            let select_settings = manifest::Queue::worker_settings;
            self.run_attempt(queue_name, select_settings, &job, &job_run, start_deadline)
                .await
        };
        let outcome = tokio::select! {
            outcome = attempt_future => outcome,
            () = self.renew_lease_until_lost(queue, &receipt) => {
                Err(AttemptError::Interrupted("the machine could not extend the lease"))
            }
            () = async { self.stopping.wait_until_begun().await; sleep(STOP_TIMEOUT).await } => {
                Err(AttemptError::Interrupted("the machine stopped"))
            }
        };

        if let Some(device) = job.device
            && attempt::counts_against_quota(&outcome)
        {
            self.queues.charge_run(queue, &job_run, device);
        }
        if outcome.is_err()
            && let Some(progress) = job_run.unsaved_progress()
        {
            self.report_with_retries(
                queue,
                &receipt,
                Report::SaveProgress(progress),
                Instant::now() + LEASE_DURATION,
            )
            .await?;
        }

        let report = outcome_to_report(outcome, &job, self.cluster.earliest_time_ms());
        let is_deferred = matches!(report, Report::Defer { .. });
        let is_queue_accessible = self.control.view().check_not_restoring(queue_name).is_ok();
        if !is_deferred
            && is_queue_accessible
            && self.is_worker_needed(queue_name, worker_index)
            && !self.is_on_standby()
            && !self.stopping.has_begun()
        {
            let options = take_options();
            // `report_and_take` may lease a job even if it returns an error, so repeating it could
            // lease several jobs. After an error, retry only the report (below).
            if let Ok(next_job) = self
                .queues
                .report_and_take(queue, &receipt, report.clone(), &options)
                .await
            {
                return Ok(next_job.map(|job| (job, options.requested_at)));
            }
        }

        self.report_with_retries(queue, &receipt, report, Instant::now() + LEASE_DURATION)
            .await?;
        if is_deferred {
            sleep(PAUSE_AFTER_DEFERRAL).await;
        }
        Ok(None)
    }

    /// Sends a report to the queue. Retries until the report is accepted or permanently rejected,
    /// or the deadline passes.
    async fn report_with_retries(
        &self,
        queue: &Queue,
        receipt: &Receipt,
        report: Report,
        deadline: Instant,
    ) -> Result<(), NodeError> {
        let retry_loop = async {
            loop {
                match self.queues.report(queue, receipt, report.clone()).await {
                    final_result @ (Ok(())
                    | Err(
                        NodeError::StaleReceipt
                        | NodeError::NoSuchBucket { .. }
                        | NodeError::BucketGone,
                    )) => {
                        return final_result;
                    }
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };
        timeout_at(deadline, retry_loop)
            .await
            .unwrap_or(Err(NodeError::Unconfirmed))
    }

    /// Keeps extending a job's lease. Returns when the lease is lost or about to expire.
    async fn renew_lease_until_lost(&self, queue: &Queue, receipt: &Receipt) {
        let mut last_renewal_sent_at = Instant::now();
        loop {
            sleep(LEASE_DURATION / 4).await;
            let deadline = std::mem::replace(&mut last_renewal_sent_at, Instant::now())
                + LEASE_DURATION
                - RETRY_DELAY;
            if self
                .report_with_retries(queue, receipt, Report::Extend { lease_ms: None }, deadline)
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

/// The Tokio tasks that have been spawned for each queue.
#[derive(Default)]
pub struct StartedTasks {
    workers: BTreeMap<(String, usize), JoinHandle<()>>,
    dead_job_watchers: BTreeMap<String, JoinHandle<()>>,
    version_changes: Option<watch::Receiver<RunningApp>>,
}

/// Starts the workers that the manifest declares. A worker keeps running across a deployment, so
/// that its current job can finish. A worker that the new manifest does not need stays idle.
impl Worker<StartedTasks> for Workers {
    const NAME: &str = "app workers";

    async fn work(self: &Arc<Self>, tasks: &mut StartedTasks) -> Wake {
        tasks.version_changes = Some(self.host.running_app.subscribe());
        for (name, queue) in self
            .host
            .running_package()
            .iter()
            .flat_map(|package| &package.manifest.queues)
        {
            if queue.dead_job_settings().is_some() {
                let this = Arc::clone(self);
                let name = name.clone();
                let entry = tasks.dead_job_watchers.entry(name.clone());
                entry.or_insert_with(|| {
                    worker::spawn_supervised("dead jobs", move || {
                        Arc::clone(&this).watch_dead_jobs(name.clone())
                    })
                });
            }

            for worker_index in 0..queue
                .worker_settings()
                .map_or(0, |settings| settings.concurrency)
            {
                let this = Arc::clone(self);
                let name = name.clone();
                let entry = tasks.workers.entry((name.clone(), worker_index));
                entry.or_insert_with(|| {
                    worker::spawn_supervised("queue worker", move || {
                        Arc::clone(&this).run_worker(name.clone(), worker_index)
                    })
                });
            }
        }

        Wake::Signal
    }

    async fn signal(&self, tasks: &mut StartedTasks) {
        if let Some(version_changes) = &mut tasks.version_changes {
            let _change_result = version_changes.changed().await;
        }
    }
}
