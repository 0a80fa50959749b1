//! Passes each dead job (a job that its queue no longer retries) to the app function that the
//! queue's `dead` setting names. The job is deleted if that function succeeds.
//!
//! Only one node runs the function. However, every node polls for dead jobs, and raises an alarm if
//! a job stays unhandled for [`DEAD_JOB_ALARM_AGE_MS`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Workers;
use crate::manifest::Queue;
use ringfort_base::time;
use ringfort_features::queues::orders::{JobSelection, PAGE_GROUPS_MAX};
use ringfort_features::queues::view::JobView;
use ringfort_proto::queue::step::JobCommand;
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval after a failure, and on nodes that poll only for the alarm.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A dead job that is still unhandled after this time raises the alarm.
const DEAD_JOB_ALARM_AGE_MS: u64 = 60_000;

/// The Tokio tasks that handle dead jobs on this node, one per job group. A job group is a set of
/// jobs that run in order. With separate tasks, a slow group does not delay the others.
struct GroupTasks {
    concurrency: usize,
    permits: Arc<Semaphore>,
    by_group: BTreeMap<String, JoinHandle<()>>,
}

impl GroupTasks {
    fn new(concurrency: usize) -> Self {
        Self {
            concurrency,
            permits: Arc::new(Semaphore::new(concurrency)),
            by_group: BTreeMap::new(),
        }
    }
}

impl Drop for GroupTasks {
    fn drop(&mut self) {
        self.by_group.values().for_each(JoinHandle::abort);
    }
}

impl Workers {
    pub(super) async fn watch_dead_jobs(self: Arc<Self>, queue_name: String) {
        let mut app_version_changes = self.host.running_app.subscribe();
        let mut group_tasks = None::<GroupTasks>;
        loop {
            let is_handler_node = self.cluster.runs_singleton_work() && self.cluster.is_serving();
            let settings = self.handler_settings(&queue_name, Queue::dead_job_settings);
            let concurrency = if is_handler_node {
                settings.as_ref().map(|settings| settings.concurrency)
            } else {
                None
            };
            if concurrency != group_tasks.as_ref().map(|tasks| tasks.concurrency) {
                group_tasks = concurrency.map(GroupTasks::new);
            }

            let poll_result = if settings.is_some() {
                Box::pin(self.poll_dead_jobs(&queue_name, group_tasks.as_mut()))
                    .await
                    .ok()
            } else {
                None
            };
            let is_handler_keeping_up = poll_result.is_some_and(|oldest_died_at_ms| {
                oldest_died_at_ms.is_none_or(|died_at_ms| {
                    died_at_ms.abs_diff(self.cluster.earliest_time_ms()) < DEAD_JOB_ALARM_AGE_MS
                })
            });
            self.queues
                .set_app_handles_dead_jobs(&queue_name, is_handler_keeping_up);

            let interval = if is_handler_node && is_handler_keeping_up {
                POLL_INTERVAL
            } else {
                SLOW_POLL_INTERVAL
            };
            tokio::select! {
                () = self.stopping.wait_until_begun() => return,
                _ = app_version_changes.changed() => {}
                () = sleep(interval), if settings.is_some() => {}
            }
        }
    }

    /// Lists the queue's dead jobs. If `group_tasks` is given, also starts tasks that handle them.
    /// Returns the time at which the oldest dead job died.
    async fn poll_dead_jobs(
        self: &Arc<Self>,
        queue_name: &str,
        mut group_tasks: Option<&mut GroupTasks>,
    ) -> Result<Option<u64>, NodeError> {
        if self.control.state().is_app_blocked_by_restore() {
            return Err(NodeError::Busy);
        }

        let queue = self.queues.find_queue(queue_name).await?;
        let mut oldest_died_at_ms = None;
        let mut page_cursor = None;
        loop {
            let page = self
                .queues
                .list_dead_jobs(&queue, page_cursor.as_deref(), PAGE_GROUPS_MAX)
                .await?;
            oldest_died_at_ms = page
                .jobs
                .iter()
                .filter_map(|job| time::parse_rfc3339(job.died_at.as_ref()?))
                .chain(oldest_died_at_ms)
                .min();
            // If a dead job is overdue, raise the alarm now. Processing the remaining pages can
            // take a long time if the handler fails for many jobs.
            if oldest_died_at_ms.is_some_and(|died_at_ms| {
                died_at_ms + DEAD_JOB_ALARM_AGE_MS < self.cluster.earliest_time_ms()
            }) {
                self.queues.set_app_handles_dead_jobs(queue_name, false);
            }

            if let Some(group_tasks) = &mut group_tasks {
                self.spawn_group_tasks(queue_name, page.jobs, group_tasks)
                    .await?;
            }
            page_cursor = page.next;
            if page_cursor.is_none() {
                return Ok(oldest_died_at_ms);
            }
        }
    }

    async fn spawn_group_tasks(
        self: &Arc<Self>,
        queue_name: &str,
        jobs: Vec<JobView>,
        group_tasks: &mut GroupTasks,
    ) -> Result<(), NodeError> {
        let mut jobs_by_group = BTreeMap::<String, Vec<JobView>>::new();
        for job in jobs.into_iter().rev() {
            jobs_by_group
                .entry(job.group.clone().unwrap_or_else(|| job.id.clone()))
                .or_default()
                .push(job);
        }

        group_tasks.by_group.retain(|_, task| !task.is_finished());
        jobs_by_group.retain(|group, _| !group_tasks.by_group.contains_key(group));
        for (group, jobs) in jobs_by_group {
            let permit = Arc::clone(&group_tasks.permits)
                .acquire_owned()
                .await
                .map_err(|_closed| NodeError::Busy)?;
            let task = Box::pin(Arc::clone(self).handle_group(queue_name.to_owned(), jobs, permit));
            group_tasks
                .by_group
                .insert(group, worker::spawn("dead jobs of a group", task));
        }
        Ok(())
    }

    /// Handles a group's jobs in the order in which they died. The permit is released after each
    /// job, so that other groups can run.
    async fn handle_group(
        self: Arc<Self>,
        queue_name: String,
        jobs: Vec<JobView>,
        permit: OwnedSemaphorePermit,
    ) {
        let permits = Arc::clone(permit.semaphore());
        let mut first_permit = Some(permit);
        let mut has_failed = false;
        for job in jobs {
            let _permit = match first_permit.take() {
                Some(permit) => Ok(permit),
                None => Arc::clone(&permits).acquire_owned().await,
            };
            has_failed |= self.handle_dead_job(&queue_name, job).await.is_err();
        }

        if has_failed {
            sleep(SLOW_POLL_INTERVAL).await;
        }
    }

    async fn handle_dead_job(&self, queue_name: &str, job: JobView) -> Result<(), NodeError> {
        // An operator may have retried or dropped the job since it was listed.
        let queue = self.queues.find_queue(queue_name).await?;
        if !self.queues.is_job_dead(&queue, &job.id).await? {
            return Ok(());
        }

        let job_run = super::attempt::new_job_run(queue_name, &job)?;
        let outcome = self
            .run_attempt(
                queue_name,
                Queue::dead_job_settings,
                &job,
                &job_run,
                time::mono() + SLOW_POLL_INTERVAL,
            )
            .await;
        if let Some(device) = job.device
            && super::attempt::counts_against_quota(&outcome)
        {
            self.queues.charge_run(&queue, &job_run, device);
        }
        outcome.map_err(|_already_logged| NodeError::Busy)?;

        // Delete the job with the app as the caller. That keeps the deletion out of the audit log,
        // which omits the app's commands.
        let app_caller = Caller {
            name: APP_PREFIX.into(),
            ..Caller::local()
        };
        let selection = JobSelection {
            id: Some(job.id),
            ..JobSelection::default()
        };
        self.queues
            .apply_command(&app_caller, queue_name, JobCommand::DropDead, selection)
            .await
            .map(drop)
    }
}
