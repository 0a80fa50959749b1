//! The task service passes requests of operators and workers to the scheduler.
//! [`ringfort_proto::tasks`] defines the terms and makes the decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::app_jobs::AppJobs;
use crate::sources::Sources;
use crate::task_action::TaskAction;
use crate::tasks::dispatcher::Dispatcher;
use crate::tasks::saved::SavedTask;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_COMMIT_WAIT, CONTROL_TICK, CONTROL_TIMEOUT};
use ringfort_base::time::{self, BootTime, SteadyTime};
use ringfort_kv::Keys;
use ringfort_net::call::{Endpoint, EndpointError};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::refusal::Reason;
use ringfort_proto::register;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::definition::{Document, On};
use ringfort_proto::tasks::ledger::{End, LedgerOutcome};
use ringfort_proto::tasks::program::{Holder, Life, Program};
use ringfort_proto::tasks::scheduler::{Lease, TaskRequest, TaskResponse};
use ringfort_proto::tasks::state::{FENCE_JUMP, TaskChange, TaskCommand, Tasks};
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::stopping::Stopping;

mod dispatcher;
mod health;
pub mod ledger;
mod runner;
pub mod saved;
pub mod view;

/// The most workers that wait at one node. It is a quarter of the node's requests, so that devices
/// are still admitted.
const TASK_WAITERS_MAX: usize = 256;

pub struct TaskService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    /// Reads and writes the ledgers.
    keys: Keys,
    /// Runs the tasks that are sources.
    sources: Arc<Sources>,
    app: Arc<dyn AppJobs>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: Stopping,
    /// Schedules the tasks that run once for the cluster.
    shared: Dispatcher,
    /// Schedules the tasks that run on each node.
    local: Dispatcher,
    waiters: Semaphore,
    /// Each call to a program holds a read lock.
    calls: RwLock<()>,
    /// When and why this node last failed to connect to each task's program. A bundle needs this,
    /// because a ledger may quote the program.
    connect_errors: parking_lot::Mutex<BTreeMap<String, (SteadyTime, String)>>,
}

fn no_scheduler() -> NodeError {
    NodeError::NoControl {
        reason: "no leader is ready to schedule tasks".to_owned(),
    }
}

impl TaskService {
    pub fn open(
        runtime: &Runtime,
        keys: Keys,
        sources: Arc<Sources>,
        app: Arc<dyn AppJobs>,
    ) -> Self {
        Self {
            shared: Dispatcher::new(runtime.control.group.clone()),
            local: Dispatcher::open(runtime.disk.dir().to_owned()),
            waiters: Semaphore::new(TASK_WAITERS_MAX),
            calls: RwLock::default(),
            connect_errors: Default::default(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            keys,
            sources,
            app,
            settings: runtime.configuration.watch(),
            stopping: runtime.stopping.clone(),
        }
    }

    fn is_stopping(&self) -> bool {
        self.waiters.is_closed()
    }

    fn dispatcher_of(&self, name: &str) -> &Dispatcher {
        if self.local.tasks().all.contains_key(name) {
            &self.local
        } else {
            &self.shared
        }
    }

    fn endpoint(&self, url: &str) -> Result<Endpoint, EndpointError> {
        Endpoint::new(url, &self.settings.borrow().may_call)
    }

    /// Makes or replaces a task. Returns whether it is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: &Document,
    ) -> Result<bool, NodeError> {
        // The control state refuses this too, but the check of the source's internal `call` would
        // fail first.
        if self.control.state().source(name).is_ok() {
            let reason = format!("task `{name}` runs a source; use `ringfort source` to change it");
            return Err(Reason::Conflict.because(reason).into());
        }

        let definition = Box::new(document.parse()?);
        if let Some(url) = &definition.call
            && definition.export().is_none()
        {
            self.endpoint(url)
                .map_err(|reason| TaskError::invalid("call", reason))?;
        }

        let command = TaskCommand::Put {
            name: name.to_owned(),
            definition,
            fence_floor: 0,
            at_ms: self.cluster.time_ms(),
        };
        Ok(self.submit(caller, command).await? == Applied::Made)
    }

    /// Restores a task, with fences above those that the lost cluster issued after the backup. An
    /// existing task, such as that of an `alone` that started first, gets only the fences.
    pub async fn restore(
        &self,
        caller: &Caller,
        name: &str,
        saved: &SavedTask,
    ) -> Result<(), NodeError> {
        let known = self
            .control
            .state()
            .tasks
            .all
            .get(name)
            .map(|task| task.definition.clone());
        let is_paused = saved.paused && known.is_none();
        let fence_floor = register::floor_after_restore(saved.fence, self.cluster.time_ms())
            .saturating_add(FENCE_JUMP);
        let definition = Box::new(known.map_or_else(|| saved.definition.parse(), Ok)?);
        let command = TaskCommand::Put {
            name: name.to_owned(),
            definition,
            fence_floor,
            at_ms: self.cluster.time_ms(),
        };
        self.submit(caller, command).await?;
        if is_paused {
            self.act(caller, name, TaskAction::Pause).await
        } else {
            Ok(())
        }
    }

    /// Creates the task of `ringfort alone` if it is missing. Fails if a task with a schedule has
    /// that name.
    pub async fn ensure_always(&self, caller: &Caller, name: &str) -> Result<(), NodeError> {
        if !self
            .control
            .state()
            .tasks
            .named(name)
            .is_ok_and(|task| task.definition.is_always())
        {
            self.put(caller, name, &Document::always()).await?;
        }
        Ok(())
    }

    pub async fn act(
        &self,
        caller: &Caller,
        name: &str,
        action: TaskAction,
    ) -> Result<(), NodeError> {
        let at_ms = self.cluster.time_ms();
        let command = match action {
            TaskAction::Run => TaskChange::RunNow { at_ms }.of(name),
            TaskAction::Pause => TaskChange::Pause.of(name),
            TaskAction::Resume => TaskChange::Resume { at_ms }.of(name),
            TaskAction::Remove => TaskCommand::Remove {
                name: name.to_owned(),
            },
        };
        self.submit(caller, command).await.map(drop)
    }

    async fn submit(&self, caller: &Caller, command: TaskCommand) -> Result<Applied, NodeError> {
        let applied = self.control.submit(caller, Command::Task(command)).await?;
        self.follow_definitions().await;
        Ok(applied)
    }

    async fn follow_definitions(&self) {
        let cluster = &self.shared;
        let local = &self.local;
        let _retried_at_next_poll = local.follow(cluster.tasks(), self.cluster.time_ms()).await;
    }

    /// Begins a try for a worker. Returns `None` if none is due within `wait`.
    pub async fn take(
        &self,
        name: &str,
        session: Life,
        wait: Duration,
    ) -> Result<Option<Lease>, NodeError> {
        let permit = (!wait.is_zero()).then(|| self.waiters.try_acquire());
        let _permit = permit.transpose().map_err(|_full| NodeError::Busy)?;
        self.take_try(name, &self.holder(Some(session)), wait).await
    }

    fn holder(&self, session: Option<Life>) -> Holder {
        Holder {
            node: self.cluster.who.name.clone(),
            life: session,
            ticket: draw(),
        }
    }

    async fn take_try(
        &self,
        name: &str,
        holder: &Holder,
        wait: Duration,
    ) -> Result<Option<Lease>, NodeError> {
        let started_at = time::mono();
        let stamp = |tasks: &Tasks| (tasks.leader, tasks.all.get(name).map(|task| task.revision));
        let mut is_repeated = false;
        while !self.is_stopping() {
            let dispatcher = self.dispatcher_of(name);
            let seen = stamp(&dispatcher.tasks());
            let request = TaskRequest::Take {
                name: name.to_owned(),
                holder: holder.clone(),
                is_repeated,
            };
            let response = match self.request_scheduler(dispatcher, request).await {
                // The try may have begun, and only this holder gets it.
                Err(NodeError::NoControl { .. }) if started_at.elapsed() < wait => continue,
                response => response?,
            };
            if let TaskResponse::Lease(lease) = response {
                return Ok(Some(lease));
            }

            let TaskResponse::Wait { ms } = response else {
                break;
            };

            tokio::select! {
                () = sleep(Duration::from_millis(ms).min(wait.saturating_sub(started_at.elapsed()))) => {}
                () = dispatcher.wait_until(|tasks| stamp(tasks) != seen) => {}
                () = self.stopping.begun() => {}
            }

            if started_at.elapsed() >= wait {
                break;
            }

            is_repeated = true;
        }
        Ok(None)
    }

    /// Renews a try. Fails with [`TaskError::Fenced`] if it is over.
    pub async fn beat(&self, name: &str, fence: u64) -> Result<Lease, NodeError> {
        let request = TaskRequest::Beat {
            name: name.to_owned(),
            fence,
        };
        let response = self
            .request_scheduler(self.dispatcher_of(name), request)
            .await?;

        if let TaskResponse::Lease(lease) = response {
            Ok(lease)
        } else {
            Err(no_scheduler())
        }
    }

    /// Records the end of a try. Repeating the report changes nothing. Fails with
    /// [`TaskError::Fenced`] if the try was taken away.
    pub async fn end_try(
        &self,
        name: &str,
        fence: u64,
        outcome: LedgerOutcome,
        note: &str,
    ) -> Result<(), NodeError> {
        let end = End::new(outcome, note, self.cluster.time_ms());
        self.dispatcher_of(name)
            .commit(TaskChange::Report { fence, end }.of(name))
            .await
    }

    /// Renews a program and its tries. Returns the milliseconds of its lease, and its fences by
    /// task. May fail with [`TaskError::NameTaken`].
    pub async fn beat_program(
        &self,
        session: Life,
        url: Option<String>,
        is_new: bool,
    ) -> Result<(u64, BTreeMap<String, u64>), NodeError> {
        let cluster = &self.shared;
        let local = &self.local;
        let request = TaskRequest::Program {
            program: Program {
                life: session,
                node: self.cluster.who.name.clone(),
                url,
            },
            is_new,
        };
        let started_at = time::mono();
        let mut lease_ms = u64::MAX;
        let mut all = BTreeMap::new();
        let dispatchers: &[&Dispatcher] = if !is_new && local.tasks().is_used() {
            &[local, cluster]
        } else {
            &[cluster]
        };

        for dispatcher in dispatchers {
            match self.request_scheduler(dispatcher, request.clone()).await {
                Ok(TaskResponse::Program {
                    good_for_ms,
                    fences,
                }) => {
                    lease_ms = lease_ms.min(good_for_ms);
                    all.extend(fences);
                }
                // Tries of tasks on each machine go on without a leader.
                Err(NodeError::NoControl { .. }) if !all.is_empty() => {}
                other => return Err(other.err().unwrap_or_else(no_scheduler)),
            }
        }

        Ok((
            lease_ms.saturating_sub(time::millis(started_at.elapsed())),
            all,
        ))
    }

    /// Sends a request about programs and their sessions to the cluster's scheduler.
    pub(crate) async fn request_shared_scheduler(
        &self,
        request: TaskRequest,
    ) -> Result<TaskResponse, NodeError> {
        self.request_scheduler(&self.shared, request).await
    }

    /// Repeats a request until a scheduler is ready, for as long as an election takes. The time of
    /// a lease in the response is reduced by the time that the request took.
    async fn request_scheduler(
        &self,
        dispatcher: &Dispatcher,
        request: TaskRequest,
    ) -> Result<TaskResponse, NodeError> {
        let started_at = time::mono();

        while started_at.elapsed() < CONTROL_TIMEOUT {
            let sent_at = BootTime::now();
            let other =
                self.control.group.leader().filter(|leader| {
                    *leader != self.cluster.who.node && dispatcher.on() == On::One
                });

            let mut response = match other {
                Some(leader) => self.request_leader(leader, request.clone()).await,
                None => self.dispatch(dispatcher, request.clone()).await,
            };
            if let TaskResponse::Refused(error) = response {
                return Err(error.into());
            }

            if let TaskResponse::Lease(lease) = &mut response {
                lease.good_for_ms = lease
                    .good_for_ms
                    .saturating_sub(time::millis(sent_at.elapsed()));
            }

            if response != TaskResponse::NotReady {
                return Ok(response);
            }

            sleep(CONTROL_TICK).await;
        }

        Err(no_scheduler())
    }

    async fn request_leader(&self, leader: NodeId, request: TaskRequest) -> TaskResponse {
        let leader_timeout = CONTROL_TIMEOUT + CONTROL_COMMIT_WAIT;
        let frame = self
            .cluster
            .frame(Request::Task(Box::new(request)), leader_timeout);
        let body = RequestFrame { view: 0, ..frame }.encode();

        let mut response = self
            .cluster
            .send_request(leader, Lane::Requests, body, leader_timeout);

        // Stop waiting when the leader changes. A frozen leader never responds, and heartbeats must
        // reach its successor in time.
        while self.control.group.leader().is_none_or(|now| now == leader) {
            match timeout(CONTROL_TICK, &mut response).await {
                Ok(Ok(ResponseFrame {
                    response: Response::Task(response),
                    ..
                })) => return *response,
                Ok(_) => break,
                Err(_not_yet) => {}
            }
        }

        TaskResponse::NotReady
    }

    pub async fn handle_request(&self, request: TaskRequest) -> TaskResponse {
        self.dispatch(&self.shared, request).await
    }

    async fn dispatch(&self, dispatcher: &Dispatcher, request: TaskRequest) -> TaskResponse {
        if self.cluster.knows_time() {
            dispatcher.handle(request, self.cluster.time_ms()).await
        } else {
            TaskResponse::NotReady
        }
    }
}
