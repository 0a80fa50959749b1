//! The background work for scheduled tasks. Each node polls its schedulers, and competes with the
//! other nodes to run the tasks that have a `call` target. The target is the URL of an external
//! program, a function of the deployed app, or a source (a file import).
//!
//! A task has one run per scheduled time, and a run has one or more attempts. A node holds a lease
//! on each attempt that it executes.
//!
//! Until the cluster has its first task or program, this module sets no timer and sends no message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::app_jobs::{AppJob, JobError};
use crate::tasks::TaskService;
use ringfort_base::backoff;
use ringfort_base::limits::{
    NODE_HEARTBEAT_TIMEOUT_MS, RUNNER_POLL_DELAY_MS_MAX, TASK_POLL_INTERVAL, TASK_RETRY_AFTER_MAX,
};
use ringfort_base::time;
use ringfort_net::call::EndpointError;
use ringfort_proto::tasks::definition::{Definition, On};
use ringfort_proto::tasks::ledger::LedgerOutcome;
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_proto::tasks::scheduler::{self, Lease, time_limit_note};
use ringfort_proto::tasks::state::Tasks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::{LeaseRenewer, LeaseWatch};
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// The maximum back-off of a node that cannot connect to a task's program.
const CONNECT_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a stopping node keeps serving while it waits for its running attempts to finish.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How often a node sends a heartbeat to renew an attempt's lease. The lease lasts four intervals.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(NODE_HEARTBEAT_TIMEOUT_MS / 4);

/// Why a task's program was not called.
#[derive(Debug, thiserror::Error)]
enum CallSetupError {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Connect(#[from] CallError),
    #[error("it lost its turn before the call")]
    LeaseLost,
}

impl TaskService {
    /// Stops starting new attempts, and waits briefly for the running calls to finish. Another node
    /// repeats any call that is interrupted.
    pub async fn finish_calls(&self) {
        self.waiter_permits.close();
        let _timeout_result = timeout(SHUTDOWN_GRACE_PERIOD, self.running_calls.write()).await;
    }

    /// Polls this node's own scheduler, which handles the tasks that run on every node. Also keeps
    /// one [`Self::compete_for_attempts`] loop running for each task that has a `call` target.
    /// Never waits for Raft.
    async fn supervise_runners(self: &Arc<Self>) {
        let mut runners: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        loop {
            self.sync_local_definitions().await;
            self.local_dispatcher
                .poll(self.cluster.earliest_time_ms(), |name| {
                    self.is_on_hold(name)
                })
                .await;

            runners.retain(|_, runner| !runner.is_finished());

            for tasks in [
                self.cluster_dispatcher.tasks(),
                self.local_dispatcher.tasks(),
            ] {
                for (name, _) in tasks
                    .by_name
                    .iter()
                    .filter(|(_, task)| task.definition.call_target.is_some())
                {
                    runners.entry(name.clone()).or_insert_with(|| {
                        worker::spawn("task", Arc::clone(self).compete_for_attempts(name.clone()))
                    });
                }
            }

            sleep(TASK_POLL_INTERVAL).await;
        }
    }

    /// Whether the task must not run because this cluster is a copy restored from a backup. The
    /// hold ends when an operator promotes the copy to replace the original cluster.
    fn is_on_hold(&self, task_name: &str) -> bool {
        let state = self.control.state();
        state
            .tasks
            .by_name
            .get(task_name)
            .is_some_and(|task| state.task_awaits_promotion(&task.definition))
    }

    /// Returns the task's definition, if the task exists and has a `call` target.
    fn callable_definition(&self, task_name: &str) -> Option<Definition> {
        let tasks = self.dispatcher_for_task(task_name).tasks();
        Some(tasks.by_name.get(task_name)?.definition.clone())
            .filter(|definition| definition.call_target.is_some())
    }

    /// Competes with the other nodes for the attempts of a task, for as long as the task has a
    /// `call`.
    async fn compete_for_attempts(self: Arc<Self>, name: String) {
        let mut backoff_ms = 0;
        let mut holder = self.new_holder(None);
        while !self.is_stopping() && self.callable_definition(&name).is_some() {
            if self.is_on_hold(&name) {
                sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }

            let calls_app_on_one_node = self
                .callable_definition(&name)
                .is_some_and(|it| it.app_function().is_some() && it.runs_on == On::One);
            if calls_app_on_one_node && self.cluster.should_hand_over_work() {
                sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }

            // A drained or stopping node polls only occasionally, so that other nodes get the
            // attempts first.
            let (long_poll_ms, retry_delay) = if self.cluster.is_draining_or_stopping() {
                (0, HEARTBEAT_INTERVAL)
            } else {
                (RUNNER_POLL_DELAY_MS_MAX, TASK_POLL_INTERVAL)
            };
            let Ok(Some(lease)) = self
                .acquire_attempt(&name, &holder, Duration::from_millis(long_poll_ms))
                .await
            else {
                sleep(retry_delay).await;
                continue;
            };

            holder = self.new_holder(None);
            let renewer = LeaseRenewer::new(lease.valid_for_ms);
            let lease_watch = renewer.watch();
            let outcome = tokio::select! {
                biased;
                outcome = Box::pin(self.run_attempt(&name, lease, lease_watch)) => outcome,
                () = self.keep_renewing_lease(&name, lease.fence, renewer) => None,
            };

            if let Some(outcome) = outcome
                && outcome != LedgerOutcome::Ok
            {
                // Leave the attempt's note (its result text) out of the error, because it may quote
                // a program's response.
                let error = format!("task `{name}`: an attempt ended as `{}`", outcome.name());
                ringfort_base::tasks::record_error(Self::NAME, error);
            }

            // Back off after a failure, so that another node takes the next attempt and calls its
            // own instance of the program.
            backoff_ms = match outcome {
                None | Some(LedgerOutcome::Ok) => 0,
                Some(LedgerOutcome::Missed) => backoff::next_ms(
                    backoff_ms,
                    time::millis(HEARTBEAT_INTERVAL),
                    time::millis(CONNECT_BACKOFF_MAX),
                ),
                Some(_) => {
                    scheduler::retry_delay_ms(lease.attempt_number)
                        + time::millis(HEARTBEAT_INTERVAL / 2)
                }
            };
            let is_run_over = |tasks: &Tasks| {
                tasks
                    .by_name
                    .get(&name)
                    .and_then(|task| task.run.as_ref())
                    .is_none_or(|run| run.tick_ms != lease.tick_ms)
            };
            if timeout(
                Duration::from_millis(backoff_ms),
                self.dispatcher_for_task(&name).wait_until(is_run_over),
            )
            .await
            .is_ok()
            {
                backoff_ms = 0;
            }
        }
    }

    /// Renews the attempt's lease until the attempt is over.
    ///
    /// Keeps retrying while there is no Raft leader, so that the attempt can continue. Its result
    /// is still accepted later, unless another node has taken over the run.
    async fn keep_renewing_lease(&self, task_name: &str, fence: u64, renewer: LeaseRenewer) {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            match self.renew_attempt(task_name, fence).await {
                Ok(lease) => renewer.renew(lease.valid_for_ms),
                Err(NodeError::Control(_)) => {
                    drop(renewer);

                    // The lease has ended, and returning cancels the attempt. Wait one more
                    // interval first, because the attempt's result or the program's response may be
                    // in flight.
                    return sleep(HEARTBEAT_INTERVAL).await;
                }
                Err(_no_leader) => {}
            }
        }
    }

    async fn run_attempt(
        &self,
        name: &str,
        lease: Lease,
        lease_watch: LeaseWatch,
    ) -> Option<LedgerOutcome> {
        let Ok(_call_guard) = self.running_calls.try_read() else {
            return self
                .end_attempt(
                    name,
                    lease.fence,
                    LedgerOutcome::Missed,
                    "its machine stopped",
                )
                .await
                .ok()
                .map(|()| LedgerOutcome::Missed);
        };

        // This node's copy of the task may lag behind the scheduler's. Wait until it shows the
        // attempt's fencing token, so that the attempt does not use an outdated definition.
        self.dispatcher_for_task(name)
            .wait_until(|tasks| {
                tasks
                    .by_name
                    .get(name)
                    .is_none_or(|task| task.fence >= lease.fence)
            })
            .await;

        let definition = self.callable_definition(name)?;
        let time_limit = Duration::from_millis(definition.time_limit_ms);
        let call_result = if self.control.state().source(name).is_ok() {
            match timeout(
                time_limit,
                Box::pin(self.sources.run_attempt(name, lease, lease_watch)),
            )
            .await
            {
                // A source reports its own result, together with its row counts.
                Ok(outcome) => return outcome,
                Err(timed_out) => Err(timed_out),
            }
        } else if let Some(export_name) = definition.app_function() {
            let idempotency_key = self.idempotency_key(name, &definition, lease);
            let run_json = json!({ "name": name, "tick": format_tick(lease.tick_ms), "fence": lease.fence, "try": lease.attempt_number, "key": idempotency_key });
            timeout(
                time_limit,
                self.call_app(AppJob {
                    name,
                    export_name,
                    input: run_json.to_string(),
                    lease: Some(lease_watch),
                }),
            )
            .await
        } else {
            timeout(time_limit, self.call_program(name, &definition, lease)).await
        };
        let (outcome, note) = call_result.unwrap_or_else(|_timed_out| {
            (
                LedgerOutcome::Unknown,
                time_limit_note(definition.time_limit_ms),
            )
        });

        loop {
            match self.end_attempt(name, lease.fence, outcome, &note).await {
                Ok(()) | Err(NodeError::Control(_)) => return Some(outcome),
                Err(_transient_error) => sleep(TASK_POLL_INTERVAL).await,
            }
        }
    }

    /// Returns a key that is the same for all attempts of a run.
    fn idempotency_key(&self, name: &str, definition: &Definition, lease: Lease) -> String {
        let scheduled_time = format_tick(lease.tick_ms);
        match definition.runs_on {
            On::One => format!("{name}/{scheduled_time}"),
            On::Each => format!("{name}/{scheduled_time}/{}", self.cluster.identity.node),
        }
    }

    async fn call_app(&self, job: AppJob<'_>) -> (LedgerOutcome, String) {
        match self.app.run_job(job).await {
            Ok(note) => (LedgerOutcome::Ok, note),
            Err(JobError::NotStarted(reason)) => (
                LedgerOutcome::Missed,
                format!("on {}, {reason}", self.cluster.identity.name),
            ),
            Err(JobError::Failed(reason)) => (LedgerOutcome::Failed, reason.to_owned()),
            Err(JobError::OutcomeUnknown(reason)) => (LedgerOutcome::Unknown, reason.to_owned()),
        }
    }

    async fn call_program(
        &self,
        name: &str,
        definition: &Definition,
        lease: Lease,
    ) -> (LedgerOutcome, String) {
        let started_at = time::mono();
        let connect = async {
            let mut endpoint =
                self.endpoint(definition.call_target.as_deref().unwrap_or_default())?;
            let connector = Arc::clone(&self.settings.borrow().outbound);
            let stream = connector.connect(&mut endpoint).await;
            self.record_connect_result(name, stream.as_ref().err());
            let stream = stream?;

            // Verify the lease by renewing it. The lease may have expired if this machine was
            // suspended after acquiring it.
            self.renew_attempt(name, lease.fence)
                .await
                .map_err(|_renew_error| CallSetupError::LeaseLost)?;
            Ok::<_, CallSetupError>((endpoint, stream))
        };
        let (endpoint, stream) = match connect.await {
            Ok(connection) => connection,
            Err(reason) => {
                return (
                    LedgerOutcome::Missed,
                    format!(
                        "{} did not reach the program: {reason}",
                        self.cluster.identity.name
                    ),
                );
            }
        };
        let headers = [
            ("ringfort-tick", format_tick(lease.tick_ms)),
            ("ringfort-fence", lease.fence.to_string()),
            ("ringfort-try", lease.attempt_number.to_string()),
            (
                "idempotency-key",
                self.idempotency_key(name, definition, lease),
            ),
        ];
        let (status, response_text, retry_after) = match endpoint.post_empty(stream, &headers).await
        {
            Ok(response) => response,
            Err(error) => {
                let reason = format!("the program sent no complete response: {error}");
                return (LedgerOutcome::Unknown, reason);
            }
        };

        if status == StatusCode::ACCEPTED {
            // With status 202, the program reports the result itself later. Wait until the caller
            // drops this future, at the end of the lease or the time limit.
            return std::future::pending().await;
        }

        if status.is_success() {
            return (LedgerOutcome::Ok, response_text);
        }

        // Wait for the `Retry-After` delay before reporting the failure, so that no other node
        // starts the next attempt early. The attempt must still end within the task's time limit.
        let time_left = Duration::from_millis(definition.time_limit_ms)
            .saturating_sub(started_at.elapsed() + HEARTBEAT_INTERVAL);
        sleep(
            retry_after
                .unwrap_or_default()
                .min(TASK_RETRY_AFTER_MAX)
                .min(time_left),
        )
        .await;

        (
            LedgerOutcome::Failed,
            if response_text.is_empty() {
                status.to_string()
            } else {
                format!("{status}: {response_text}")
            },
        )
    }
}

impl Worker for TaskService {
    const NAME: &str = "tasks";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        if !self.local_dispatcher.tasks().was_ever_used()
            && !self.cluster_dispatcher.tasks().was_ever_used()
        {
            return Wake::Signal;
        }
        while !self.cluster.has_waited_for_clocks() {
            sleep(TASK_POLL_INTERVAL).await;
        }

        let poll_cluster_scheduler = async {
            loop {
                let is_on_hold = |name: &str| self.is_on_hold(name);
                self.cluster_dispatcher
                    .poll(self.cluster.earliest_time_ms(), is_on_hold)
                    .await;
                sleep(TASK_POLL_INTERVAL).await;
            }
        };
        Box::pin(async {
            tokio::join!(
                poll_cluster_scheduler,
                self.supervise_runners(),
                self.run_ledger_copy_loop()
            )
        })
        .await;
        Wake::Never
    }

    async fn signal(&self, _: &mut ()) {
        self.cluster_dispatcher
            .wait_until(Tasks::was_ever_used)
            .await;
    }
}
