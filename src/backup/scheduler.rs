//! Schedules the automatic full backups. Each destination has a [`BaseWriter`], which decides when
//! a backup is due and stores it. The scheduler runs the writer, retries after a failure, cancels a
//! backup whose settings have changed, and tracks failures for the alarm.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Backups;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::control::chains::Destination;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// Stores full backups in one destination. Each can become the base of a chain of increments.
pub trait BaseWriter: Send + Sync + 'static {
    /// The name of the scheduler's worker.
    const NAME: &'static str;
    const DESTINATION: Destination;

    /// A directory, or a folder in S3.
    type Location: Sync;
    /// The writer's state, which is kept between backup attempts.
    type State: Send;

    fn backups(&self) -> &Backups;

    /// Returns this destination's schedule, or `None` if the node writes no backups to it.
    fn schedule(settings: &Settings) -> Option<&Schedule<Self::Location>>;

    /// Whether any setting of this destination differs between `previous` and `current`.
    fn has_destination_changed(previous: &Settings, current: &Settings) -> bool;

    /// Creates a fresh writer state for the `current` settings. `previous` is `None` when the
    /// worker starts.
    fn reset(
        &self,
        previous: Option<&Settings>,
        current: &Settings,
    ) -> impl Future<Output = Self::State> + Send;

    /// The delay between a reset and the first check for a due backup.
    fn first_check_delay() -> Duration;

    fn check_interval() -> Duration;

    /// Waits for an event that may have made a backup due before the next check.
    fn wait_until_backup_needed(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Writes a backup if one is due, and prunes the old ones. The future may be cancelled.
    fn write_if_due(
        &self,
        schedule: &Schedule<Self::Location>,
        state: &mut Self::State,
        attempt: Attempt,
    ) -> impl Future<Output = Result<AttemptOutcome, NodeError>> + Send;

    /// Deletes what a failed or cancelled attempt has left at the destination.
    fn clean_up(&self, state: &mut Self::State) -> impl Future<Output = ()> + Send;

    /// Whether the destination has caused `error`. Such an error is reported immediately. Other
    /// errors are reported only from the second consecutive failure.
    fn is_destination_error(schedule: &Schedule<Self::Location>, error: &NodeError) -> bool;

    fn retry_delay(schedule: &Schedule<Self::Location>, failure: &Failure) -> Duration;
}

/// What the scheduler passes to the writer for one backup attempt.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// False during the delay after a failure, and during the restore of a whole cluster.
    pub may_write: bool,
    /// The number of consecutive failures before this attempt.
    pub failure_count: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// A backup was stored, or the cluster needs none. Resets the time until a backup is overdue.
    UpToDate,
    NotDue,
    /// A backup may be due, but this node must not write it now.
    Deferred,
}

pub struct Failure {
    pub error: NodeError,
    /// The number of consecutive failures, including this one.
    pub count: u32,
    /// How long the failed attempt took.
    pub duration: Duration,
}

/// The health of one destination's scheduled backups. It is reset when the destination's settings
/// change.
#[derive(Clone)]
pub(crate) struct ScheduleStatus {
    pub started_at: MonotonicTime,
    up_to_date_at: MonotonicTime,
    failure: Option<String>,
}

impl Default for ScheduleStatus {
    fn default() -> Self {
        Self {
            started_at: MonotonicTime::now(),
            up_to_date_at: MonotonicTime::now(),
            failure: None,
        }
    }
}

impl ScheduleStatus {
    pub fn record_up_to_date(&mut self) {
        self.up_to_date_at = MonotonicTime::now();
        self.failure = None;
    }
}

impl Backups {
    pub(crate) fn schedule_status(&self, destination: Destination) -> &Mutex<ScheduleStatus> {
        match destination {
            Destination::Directory => &self.directory_status,
            Destination::S3 => &self.s3_status,
        }
    }

    /// Describes why a destination's full backups or increments are failing or overdue. Returns
    /// `None` if there is no problem.
    pub(crate) fn schedule_failure<Location>(
        &self,
        destination: Destination,
        schedule: &Schedule<Location>,
    ) -> Option<String> {
        let status = self.schedule_status(destination).lock().clone();
        if status.failure.is_some() {
            return status.failure;
        }

        let now = MonotonicTime::now();
        if schedule.has_missed_backup(status.up_to_date_at.as_millis(), now.as_millis()) {
            let minutes = now.since(status.up_to_date_at).as_secs() / 60;
            return Some(format!("none was finished for {minutes} minutes"));
        }
        self.chain_failure(destination)
    }
}

pub struct Scheduler<W>(pub Arc<W>);

/// A scheduler's progress under one version of the settings.
pub struct SchedulerRun<State> {
    settings: Arc<Settings>,
    writer_state: State,
    failure_count: u32,
    retry_at: Instant,
}

impl<W: BaseWriter> Scheduler<W> {
    fn status(&self) -> &Mutex<ScheduleStatus> {
        self.0.backups().schedule_status(W::DESTINATION)
    }

    fn must_reset(previous: &Settings, current: &Settings) -> bool {
        W::has_destination_changed(previous, current)
            || current.backup_excluded_buckets != previous.backup_excluded_buckets
            || current.backup_keys.is_empty() != previous.backup_keys.is_empty()
    }

    async fn wait_for_settings_change(&self, previous: &Settings) {
        let mut settings = self.0.backups().configuration.watch();
        let settings_change = settings.wait_for(|current| Self::must_reset(previous, current));
        let _configuration_outlives_workers = settings_change.await.is_ok();
    }

    async fn run_attempt(
        &self,
        schedule: &Schedule<W::Location>,
        run: &mut SchedulerRun<W::State>,
    ) {
        // A restore of the whole cluster defers the backup, but the alarm for an overdue backup can
        // still be raised. The alarm is needed because the restored buckets may already accept
        // writes, which no backup covers.
        let is_restoring = self
            .0
            .backups()
            .control
            .state()
            .is_full_restore_unfinished();
        let started_at = time::mono();
        let attempt = Attempt {
            may_write: run.retry_at <= started_at && !is_restoring,
            failure_count: run.failure_count,
        };

        let write = Box::pin(
            self.0
                .write_if_due(schedule, &mut run.writer_state, attempt),
        );
        let result = tokio::select! {
            result = write => result,
            () = self.wait_for_settings_change(&run.settings) => Ok(AttemptOutcome::Deferred),
        };
        self.0.clean_up(&mut run.writer_state).await;

        match result {
            Ok(AttemptOutcome::UpToDate) => {
                run.failure_count = 0;
                self.status().lock().record_up_to_date();
            }
            Ok(AttemptOutcome::NotDue) => {
                run.failure_count = 0;
                self.status().lock().failure = None;
            }
            Ok(AttemptOutcome::Deferred) => {}
            Err(error) => {
                run.failure_count += 1;
                let failure = Failure {
                    error,
                    count: run.failure_count,
                    duration: started_at.elapsed(),
                };
                run.retry_at = time::mono() + W::retry_delay(schedule, &failure);
                self.report_failure(schedule, &failure);
            }
        }
    }

    fn report_failure(
        &self,
        schedule: &Schedule<W::Location>,
        Failure { error, count, .. }: &Failure,
    ) {
        // A first attempt may fail only because the nodes are starting together, and cannot reach
        // each other yet.
        if *count == 1 && !W::is_destination_error(schedule, error) {
            return;
        }

        tracing::error!(%error, destination = ?W::DESTINATION, "no backup was made");
        worker::record_error(error);
        self.status().lock().failure = Some(error.to_string());
    }
}

impl<W: BaseWriter> Worker<Option<SchedulerRun<W::State>>> for Scheduler<W> {
    const NAME: &str = W::NAME;
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, current_run: &mut Option<SchedulerRun<W::State>>) -> Wake {
        let backups = self.0.backups();
        let settings = backups.configuration.current();

        if let Some(run) = current_run
            && !Self::must_reset(&run.settings, &settings)
        {
            let Some(schedule) = W::schedule(&settings) else {
                return Wake::Signal;
            };
            self.run_attempt(schedule, run).await;
            return Wake::After(W::check_interval());
        }

        *self.status().lock() = ScheduleStatus::default();
        backups.coverage.request_poll();
        let previous_settings = current_run.as_ref().map(|run| &*run.settings);
        let writer_state = self.0.reset(previous_settings, &settings).await;
        *current_run = Some(SchedulerRun {
            settings,
            writer_state,
            failure_count: 0,
            retry_at: time::mono(),
        });
        Wake::After(W::first_check_delay())
    }

    async fn signal(&self, current_run: &mut Option<SchedulerRun<W::State>>) {
        let Some(run) = current_run else { return };
        tokio::select! {
            () = self.wait_for_settings_change(&run.settings) => {}
            () = self.0.wait_until_backup_needed() => {}
        }
    }

    async fn finish(self: &Arc<Self>, current_run: &mut Option<SchedulerRun<W::State>>) {
        if let Some(run) = current_run {
            self.0.clean_up(&mut run.writer_state).await;
        }
    }
}
