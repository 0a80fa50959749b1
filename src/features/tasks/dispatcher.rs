//! A dispatcher runs a task scheduler, and commits the commands that the scheduler produces. A node
//! has two dispatchers.
//!
//! The cluster dispatcher handles cluster-wide tasks. It commits through Raft, and its scheduler
//! runs only while the node is the Raft leader. The local dispatcher handles per-node tasks, which
//! run on each node. It commits to a local file, and so needs no other node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use ringfort_base::pulse;
use ringfort_base::shared::Shared;
use ringfort_base::time::{self, BootTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_control::group::Group;
use ringfort_proto::control::Command;
use ringfort_proto::refusal::Refused;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::definition::On;
use ringfort_proto::tasks::scheduler::{
    LeaderClocks, Scheduler, SchedulerStep, TaskRequest, TaskResponse,
};
use ringfort_proto::tasks::state::{Leader, TaskCommand, Tasks};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker;
use ringfort_store as store;
use ringfort_store::tasks::LocalTasks;

const DISK_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Dispatcher {
    backend: Backend,
    scheduler: Mutex<Option<Scheduler>>,
}

/// Where commands are committed.
enum Backend {
    Raft(Group),
    File(Arc<LocalFile>),
}

struct LocalFile {
    /// The directory that contains the file. Each update of the file holds this lock throughout, so
    /// updates run one at a time.
    dir: Mutex<PathBuf>,
    state: watch::Sender<LocalTasks>,
}

impl Dispatcher {
    pub(super) fn for_cluster(raft_group: Group) -> Self {
        Self {
            backend: Backend::Raft(raft_group),
            scheduler: Mutex::default(),
        }
    }

    pub(super) fn open_local(dir: PathBuf) -> Self {
        let state = watch::Sender::new(store::tasks::read(&dir));
        Self {
            backend: Backend::File(Arc::new(LocalFile {
                dir: Mutex::new(dir),
                state,
            })),
            scheduler: Mutex::default(),
        }
    }

    pub(super) fn task_placement(&self) -> On {
        match self.backend {
            Backend::Raft(_) => On::One,
            Backend::File(_) => On::Each,
        }
    }

    pub(super) fn tasks(&self) -> Shared<Tasks> {
        match &self.backend {
            Backend::Raft(raft_group) => raft_group.state().tasks.clone(),
            Backend::File(file) => file.state.borrow().tasks.clone(),
        }
    }

    /// Waits until `condition` is true for the tasks, or until the node shuts down.
    pub(super) async fn wait_until(&self, condition: impl Fn(&Tasks) -> bool) {
        match &self.backend {
            Backend::Raft(raft_group) => drop(
                raft_group
                    .watch()
                    .wait_for(|view| condition(&view.state.tasks))
                    .await,
            ),
            Backend::File(file) => drop(
                file.state
                    .subscribe()
                    .wait_for(|local_tasks| condition(&local_tasks.tasks))
                    .await,
            ),
        }
    }

    pub(super) async fn commit(&self, command: TaskCommand) -> Result<(), NodeError> {
        match &self.backend {
            Backend::Raft(raft_group) => {
                Ok(raft_group.propose(Command::Task(command)).await.map(drop)?)
            }
            Backend::File(file) => {
                file.update(move |local_tasks| local_tasks.tasks.apply(command).map(drop))
                    .await
            }
        }
    }

    /// Copies the definitions of the per-node tasks from the cluster's state to the local file.
    pub(super) async fn sync_definitions(
        &self,
        cluster_tasks: Shared<Tasks>,
        wall_ms: u64,
    ) -> Result<(), NodeError> {
        let Backend::File(file) = &self.backend else {
            return Ok(());
        };

        if cluster_tasks.revision <= file.state.borrow().synced_revision {
            return Ok(());
        }

        let sync = move |local_tasks: &mut LocalTasks| {
            if cluster_tasks.revision > local_tasks.synced_revision {
                local_tasks.tasks.sync_from_cluster(&cluster_tasks, wall_ms);
                local_tasks.synced_revision = cluster_tasks.revision;
            }

            Ok(())
        };
        file.update(sync).await
    }

    /// Returns this node's identity as the leader, and the milliseconds since a majority last
    /// confirmed its leadership. Returns `None` if it is not the leader. The local dispatcher
    /// always counts as the leader.
    pub(super) fn leadership(&self) -> Option<(Leader, u64)> {
        let Backend::Raft(raft_group) = &self.backend else {
            return Some((Leader::default(), 0));
        };

        let (ballot, confirmation_age) = raft_group.leadership()?;

        // Add the time for which the machine was suspended, because Raft's clock does not count it.
        Some((
            Leader {
                term: ballot.term,
                node_id: ballot.node,
            },
            time::millis(confirmation_age + pulse::last_pause_within(confirmation_age)),
        ))
    }

    fn with_scheduler<T>(
        &self,
        wall_ms: u64,
        action: impl FnOnce(&mut Scheduler, &Tasks, LeaderClocks) -> T,
    ) -> Option<T> {
        // Read the state and the clock under the lock, so that the scheduler never sees either go
        // backwards.
        let mut scheduler = self.scheduler.lock();
        let (leader, confirmation_age_ms) = self.leadership()?;
        let tasks = self.tasks();
        let clocks = LeaderClocks {
            monotonic_ms: BootTime::now().as_millis(),
            wall_ms,
            confirmation_age_ms,
        };
        scheduler.take_if(|scheduler| scheduler.leader() != leader);
        Some(action(
            scheduler.get_or_insert_with(|| Scheduler::new(leader, self.task_placement(), &tasks)),
            &tasks,
            clocks,
        ))
    }

    /// Collects the scheduler's pending commands, and commits them. The scheduler repeats a failed
    /// command at the next poll.
    ///
    /// Drops the changes to each task for which `is_on_hold` returns true, so that none of its runs
    /// start.
    pub(super) async fn poll(&self, wall_ms: u64, is_on_hold: impl Fn(&str) -> bool) {
        if self.tasks().was_ever_used() {
            let mut commands = self
                .with_scheduler(wall_ms, Scheduler::poll)
                .unwrap_or_default();
            commands.retain(
                |command| !matches!(command, TaskCommand::Change { name, .. } if is_on_hold(name)),
            );
            join_all(commands.into_iter().map(|command| self.commit(command))).await;
        }
    }

    pub(super) async fn handle(&self, mut request: TaskRequest, wall_ms: u64) -> TaskResponse {
        loop {
            let (command, next_request) = match self
                .with_scheduler(wall_ms, |scheduler, tasks, clocks| {
                    scheduler.handle(tasks, request, clocks)
                }) {
                Some(SchedulerStep::Propose {
                    command,
                    next_request,
                }) => (command, next_request),
                Some(SchedulerStep::Respond(response)) => return response,
                None => return TaskResponse::NotReady,
            };

            match self.commit(command).await {
                Ok(()) => request = next_request,
                Err(NodeError::Control(Refused::Task(error)))
                    if error != TaskError::StaleDecision =>
                {
                    return TaskResponse::Refused(error);
                }
                Err(_) => return TaskResponse::NotReady,
            }
        }
    }
}

impl LocalFile {
    async fn update(
        self: &Arc<Self>,
        modify: impl FnOnce(&mut LocalTasks) -> Result<(), TaskError> + Send + 'static,
    ) -> Result<(), NodeError> {
        const WRITE_DESCRIPTION: &str = "writing the state of tasks";
        let file = Arc::clone(self);
        let result = worker::run_blocking(WRITE_DESCRIPTION, move || {
            let dir = file.dir.lock();
            let mut local_tasks = file.state.borrow().clone();
            modify(&mut local_tasks)?;
            if local_tasks.tasks != file.state.borrow().tasks {
                store::tasks::write(&dir, &local_tasks)
                    .map_err(NodeError::io(WRITE_DESCRIPTION))?;
            }

            file.state.send_replace(local_tasks);
            Ok(())
        })
        .await;

        if let Err(error @ NodeError::Io { .. }) = &result {
            tracing::warn!(%error, "tasks that run on each machine wait for this machine's disk");

            // Sleep before returning the error. Every caller retries immediately, which would
            // otherwise cause a busy loop.
            tokio::time::sleep(DISK_RETRY_DELAY).await;
        }
        result
    }
}
