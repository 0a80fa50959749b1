//! The service for tasks, which are cron-like scheduled jobs. It passes the requests of operators
//! and workers to the scheduler. [`ringfort_proto::tasks`] has the scheduling logic.
//!
//! A program is an external process that executes tasks, and a worker is a program that polls for
//! them. A task has one run per scheduled time, and a run has one or more attempts. Each attempt
//! has a fencing token (`fence`), a number that increases with every attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::app_jobs::AppJobRunner;
use crate::sources::Sources;
use crate::task_action::TaskAction;
use crate::tasks::dispatcher::Dispatcher;
use crate::tasks::saved::SavedTask;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_COMMIT_TIMEOUT, CONTROL_LEADER_TIMEOUT, CONTROL_TICK};
use ringfort_base::time::{self, BootTime, MonotonicTime};
use ringfort_kv::Keys;
use ringfort_net::call::{Endpoint, EndpointError};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::refusal::Reason;
use ringfort_proto::register;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::definition::{Document, On};
use ringfort_proto::tasks::ledger::{LedgerOutcome, RunResult};
use ringfort_proto::tasks::program::{AttemptHolder, Program, ProgramSession};
use ringfort_proto::tasks::scheduler::{Lease, TaskRequest, TaskResponse};
use ringfort_proto::tasks::state::{FENCE_RECOVERY_INCREMENT, TaskChange, TaskCommand, Tasks};
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::stopping::ShutdownSignal;

mod dispatcher;
mod health;
pub mod ledger;
mod runner;
pub mod saved;
pub mod view;

/// The maximum number of workers that may wait for a task at one node. It is a quarter of the
/// node's limit on concurrent requests, so that waiting workers cannot crowd out other requests.
const TASK_WAITERS_MAX: usize = 256;

pub struct TaskService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    /// Reads and writes the ledgers, which are the tasks' run histories.
    kv: Keys,
    /// Runs the tasks that are sources (scheduled file imports).
    sources: Arc<Sources>,
    app: Arc<dyn AppJobRunner>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: ShutdownSignal,
    /// Schedules the tasks that run on only one node of the cluster at a time.
    cluster_dispatcher: Dispatcher,
    /// Schedules the tasks that run on each node.
    local_dispatcher: Dispatcher,
    waiter_permits: Semaphore,
    /// Each call to a program holds a read lock. Shutdown takes the write lock to wait for all
    /// calls.
    running_calls: RwLock<()>,
    /// When and why this node last failed to connect to a task's program, by task name. Unlike the
    /// run history, these errors never quote a program's response, so support bundles may include
    /// them.
    connect_errors: parking_lot::Mutex<BTreeMap<String, (MonotonicTime, String)>>,
}

fn no_scheduler_error() -> NodeError {
    NodeError::RaftUnavailable {
        reason: "no leader is ready to schedule tasks".to_owned(),
    }
}

impl TaskService {
    pub fn open(
        runtime: &Runtime,
        kv: Keys,
        sources: Arc<Sources>,
        app: Arc<dyn AppJobRunner>,
    ) -> Self {
        Self {
            cluster_dispatcher: Dispatcher::for_cluster(runtime.control.raft.clone()),
            local_dispatcher: Dispatcher::open_local(runtime.disk.dir().to_owned()),
            waiter_permits: Semaphore::new(TASK_WAITERS_MAX),
            running_calls: RwLock::default(),
            connect_errors: Default::default(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            sources,
            app,
            settings: runtime.configuration.watch(),
            stopping: runtime.stopping.clone(),
        }
    }

    fn is_stopping(&self) -> bool {
        self.waiter_permits.is_closed()
    }

    fn dispatcher_for_task(&self, name: &str) -> &Dispatcher {
        if self.local_dispatcher.tasks().by_name.contains_key(name) {
            &self.local_dispatcher
        } else {
            &self.cluster_dispatcher
        }
    }

    fn endpoint(&self, url: &str) -> Result<Endpoint, EndpointError> {
        Endpoint::new(url, &self.settings.borrow().outbound_allowlist)
    }

    /// Creates or replaces a task. Returns whether it is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: &Document,
    ) -> Result<bool, NodeError> {
        // A task that runs a source (a scheduled file import) cannot be changed directly. The Raft
        // state machine enforces this too, but without this check the validation below would fail
        // first, with a confusing error about the task's internal `call` value.
        if self.control.state().source(name).is_ok() {
            let reason = format!("task `{name}` runs a source; use `ringfort source` to change it");
            return Err(Reason::Conflict.because(reason).into());
        }

        let definition = Box::new(document.parse()?);
        if let Some(url) = &definition.call_target
            && definition.app_function().is_none()
        {
            self.endpoint(url)
                .map_err(|reason| TaskError::invalid("call", reason))?;
        }

        let command = TaskCommand::Put {
            name: name.to_owned(),
            definition,
            fence_floor: 0,
            at_ms: self.cluster.earliest_time_ms(),
        };
        Ok(self.submit(caller, command).await? == Applied::Created)
    }

    /// Restores a task from a backup. Its next fencing token is set higher than any token that the
    /// original cluster may have issued since the backup.
    ///
    /// If the task already exists, keeps its definition and only raises its next fencing token. The
    /// task may exist because `ringfort alone`, for example, created it before the restore.
    pub async fn restore(
        &self,
        caller: &Caller,
        name: &str,
        saved_task: &SavedTask,
    ) -> Result<(), NodeError> {
        let existing_definition = self
            .control
            .state()
            .tasks
            .by_name
            .get(name)
            .map(|task| task.definition.clone());
        let should_pause = saved_task.paused && existing_definition.is_none();
        let fence_floor =
            register::floor_after_restore(saved_task.fence, self.cluster.earliest_time_ms())
                .saturating_add(FENCE_RECOVERY_INCREMENT);
        let definition =
            Box::new(existing_definition.map_or_else(|| saved_task.definition.parse(), Ok)?);
        let command = TaskCommand::Put {
            name: name.to_owned(),
            definition,
            fence_floor,
            at_ms: self.cluster.earliest_time_ms(),
        };
        self.submit(caller, command).await?;
        if should_pause {
            self.apply_action(caller, name, TaskAction::Pause).await
        } else {
            Ok(())
        }
    }

    /// Creates a continuously running task, unless it already exists. `ringfort alone` uses such a
    /// task to run a command on one machine at a time. Fails if `name` belongs to a task with a
    /// schedule.
    pub async fn ensure_always_running_task(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<(), NodeError> {
        if !self
            .control
            .state()
            .tasks
            .find(name)
            .is_ok_and(|task| task.definition.runs_continuously())
        {
            self.put(caller, name, &Document::continuous()).await?;
        }
        Ok(())
    }

    pub async fn apply_action(
        &self,
        caller: &Caller,
        name: &str,
        action: TaskAction,
    ) -> Result<(), NodeError> {
        let at_ms = self.cluster.earliest_time_ms();
        let command = match action {
            TaskAction::RunNow => TaskChange::RunNow { at_ms }.into_command(name),
            TaskAction::Pause => TaskChange::Pause.into_command(name),
            TaskAction::Resume => TaskChange::Resume { at_ms }.into_command(name),
            TaskAction::Remove => TaskCommand::Remove {
                name: name.to_owned(),
            },
        };
        self.submit(caller, command).await.map(drop)
    }

    async fn submit(&self, caller: &Caller, command: TaskCommand) -> Result<Applied, NodeError> {
        let applied = self.control.submit(caller, Command::Task(command)).await?;
        self.sync_local_definitions().await;
        Ok(applied)
    }

    async fn sync_local_definitions(&self) {
        let cluster_dispatcher = &self.cluster_dispatcher;
        let local_dispatcher = &self.local_dispatcher;
        // Ignore a failure, because `supervise_runners` repeats the sync periodically.
        let _sync_result = local_dispatcher
            .sync_definitions(cluster_dispatcher.tasks(), self.cluster.earliest_time_ms())
            .await;
    }

    /// Starts an attempt for a worker. Returns `None` if no attempt becomes available within
    /// `wait_limit`.
    pub async fn take_attempt(
        &self,
        name: &str,
        session: ProgramSession,
        wait_limit: Duration,
    ) -> Result<Option<Lease>, NodeError> {
        let permit = (!wait_limit.is_zero()).then(|| self.waiter_permits.try_acquire());
        let _permit = permit.transpose().map_err(|_no_permit| NodeError::Busy)?;
        self.acquire_attempt(name, &self.new_holder(Some(session)), wait_limit)
            .await
    }

    fn new_holder(&self, session: Option<ProgramSession>) -> AttemptHolder {
        AttemptHolder {
            node_name: self.cluster.identity.name.clone(),
            session,
            poll_id: random_u64(),
        }
    }

    async fn acquire_attempt(
        &self,
        name: &str,
        holder: &AttemptHolder,
        wait_limit: Duration,
    ) -> Result<Option<Lease>, NodeError> {
        let started_at = time::mono();
        let leader_and_revision = |tasks: &Tasks| {
            (
                tasks.leader,
                tasks.by_name.get(name).map(|task| task.revision),
            )
        };
        let mut is_repeated = false;
        while !self.is_stopping() {
            let dispatcher = self.dispatcher_for_task(name);
            let seen_version = leader_and_revision(&dispatcher.tasks());
            let request = TaskRequest::TakeAttempt {
                name: name.to_owned(),
                holder: holder.clone(),
                is_repeated,
            };
            let response = match self.send_to_scheduler(dispatcher, request).await {
                // The attempt may have started even though the request failed. The scheduler then
                // reserves it for `holder`, so repeat the request to claim it.
                Err(NodeError::RaftUnavailable { .. }) if started_at.elapsed() < wait_limit => {
                    continue;
                }
                response => response?,
            };
            if let TaskResponse::Lease(lease) = response {
                return Ok(Some(lease));
            }

            let TaskResponse::Wait { delay_ms } = response else {
                break;
            };

            tokio::select! {
                () = sleep(Duration::from_millis(delay_ms).min(wait_limit.saturating_sub(started_at.elapsed()))) => {}
                () = dispatcher.wait_until(|tasks| leader_and_revision(tasks) != seen_version) => {}
                () = self.stopping.wait_until_begun() => {}
            }

            if started_at.elapsed() >= wait_limit {
                break;
            }

            is_repeated = true;
        }
        Ok(None)
    }

    /// Renews the lease of an attempt. Fails with [`TaskError::Fenced`] if the attempt is over.
    pub async fn renew_attempt(&self, name: &str, fence: u64) -> Result<Lease, NodeError> {
        let request = TaskRequest::RenewLease {
            name: name.to_owned(),
            fence,
        };
        let response = self
            .send_to_scheduler(self.dispatcher_for_task(name), request)
            .await?;

        if let TaskResponse::Lease(lease) = response {
            Ok(lease)
        } else {
            Err(no_scheduler_error())
        }
    }

    /// Records the end of an attempt. Repeating the report changes nothing. Fails with
    /// [`TaskError::Fenced`] if the caller has lost the attempt's lease.
    pub async fn end_attempt(
        &self,
        name: &str,
        fence: u64,
        outcome: LedgerOutcome,
        note: &str,
    ) -> Result<(), NodeError> {
        let run_result = RunResult::new(outcome, note, self.cluster.earliest_time_ms());
        self.dispatcher_for_task(name)
            .commit(
                TaskChange::Report {
                    fence,
                    result: run_result,
                }
                .into_command(name),
            )
            .await
    }

    /// Handles a program's heartbeat, which renews the leases of the program's session and
    /// attempts. Returns the lease duration in milliseconds, and the program's fencing tokens by
    /// task name. May fail with [`TaskError::ProgramNameTaken`].
    pub async fn handle_program_heartbeat(
        &self,
        session: ProgramSession,
        url: Option<String>,
        is_new: bool,
    ) -> Result<(u64, BTreeMap<String, u64>), NodeError> {
        let cluster_dispatcher = &self.cluster_dispatcher;
        let local_dispatcher = &self.local_dispatcher;
        let request = TaskRequest::ProgramHeartbeat {
            program: Program {
                session,
                node_name: self.cluster.identity.name.clone(),
                url,
            },
            is_new,
        };
        let started_at = time::mono();
        let mut lease_ms = u64::MAX;
        let mut fences_by_task = BTreeMap::new();
        let dispatchers: &[&Dispatcher] = if !is_new && local_dispatcher.tasks().was_ever_used() {
            &[local_dispatcher, cluster_dispatcher]
        } else {
            &[cluster_dispatcher]
        };

        for dispatcher in dispatchers {
            match self.send_to_scheduler(dispatcher, request.clone()).await {
                Ok(TaskResponse::HeartbeatAccepted {
                    lease_ms: granted_lease_ms,
                    fences,
                }) => {
                    lease_ms = lease_ms.min(granted_lease_ms);
                    fences_by_task.extend(fences);
                }
                // There is no Raft leader, but the local scheduler has renewed some attempts.
                // Report success, because tasks that run on each node need no leader.
                Err(NodeError::RaftUnavailable { .. }) if !fences_by_task.is_empty() => {}
                failure => return Err(failure.err().unwrap_or_else(no_scheduler_error)),
            }
        }

        Ok((
            lease_ms.saturating_sub(time::millis(started_at.elapsed())),
            fences_by_task,
        ))
    }

    /// Sends a request about programs and their sessions to the cluster's scheduler.
    pub(crate) async fn send_to_cluster_scheduler(
        &self,
        request: TaskRequest,
    ) -> Result<TaskResponse, NodeError> {
        self.send_to_scheduler(&self.cluster_dispatcher, request)
            .await
    }

    /// Sends a request to the scheduler. If no scheduler is ready, retries until
    /// `CONTROL_LEADER_TIMEOUT` has passed. A returned lease is shortened by the request's
    /// round-trip time.
    async fn send_to_scheduler(
        &self,
        dispatcher: &Dispatcher,
        request: TaskRequest,
    ) -> Result<TaskResponse, NodeError> {
        let started_at = time::mono();

        while started_at.elapsed() < CONTROL_LEADER_TIMEOUT {
            let sent_at = BootTime::now();
            let remote_leader = self.control.raft.leader().filter(|leader| {
                *leader != self.cluster.identity.node && dispatcher.task_placement() == On::One
            });

            let mut response = match remote_leader {
                Some(leader) => self.send_to_leader(leader, request.clone()).await,
                None => self.dispatch(dispatcher, request.clone()).await,
            };
            if let TaskResponse::Refused(error) = response {
                return Err(error.into());
            }

            if let TaskResponse::Lease(lease) = &mut response {
                lease.valid_for_ms = lease
                    .valid_for_ms
                    .saturating_sub(time::millis(sent_at.elapsed()));
            }

            if response != TaskResponse::NotReady {
                return Ok(response);
            }

            sleep(CONTROL_TICK).await;
        }

        Err(no_scheduler_error())
    }

    async fn send_to_leader(&self, leader: NodeId, request: TaskRequest) -> TaskResponse {
        let response_timeout = CONTROL_LEADER_TIMEOUT + CONTROL_COMMIT_TIMEOUT;
        let frame = self
            .cluster
            .request_frame(Request::Task(Box::new(request)), response_timeout);
        let body = RequestFrame {
            view_index: 0,
            ..frame
        }
        .encode();

        let mut response =
            self.cluster
                .send_request(leader, Lane::Foreground, body, response_timeout);

        // Stop waiting when the leader changes. A frozen leader never responds, and a program's
        // heartbeat must reach the new leader before the program's lease expires.
        while self
            .control
            .raft
            .leader()
            .is_none_or(|current_leader| current_leader == leader)
        {
            match timeout(CONTROL_TICK, &mut response).await {
                Ok(Ok(ResponseFrame {
                    response: Response::Task(response),
                    ..
                })) => return *response,
                Ok(_) => break,
                Err(_timed_out) => {}
            }
        }

        TaskResponse::NotReady
    }

    pub async fn handle_request(&self, request: TaskRequest) -> TaskResponse {
        self.dispatch(&self.cluster_dispatcher, request).await
    }

    async fn dispatch(&self, dispatcher: &Dispatcher, request: TaskRequest) -> TaskResponse {
        if self.cluster.has_waited_for_clocks() {
            dispatcher
                .handle(request, self.cluster.earliest_time_ms())
                .await
        } else {
            TaskResponse::NotReady
        }
    }
}
