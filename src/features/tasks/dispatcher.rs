//! A dispatcher runs a task scheduler and commits its commands. A node has two dispatchers. The
//! first is for cluster-wide tasks. It commits through Raft, and works only while the node is the
//! Raft leader. The second is for tasks that run on each node. It commits to a local file, and so
//! needs no other node.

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
    /// The data directory. The lock is held for the whole of each change, which serializes the
    /// changes.
    dir: Mutex<PathBuf>,
    state: watch::Sender<LocalTasks>,
}

impl Dispatcher {
    pub(super) fn for_cluster(group: Group) -> Self {
        Self {
            backend: Backend::Raft(group),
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
            Backend::Raft(group) => group.state().tasks.clone(),
            Backend::File(file) => file.state.borrow().tasks.clone(),
        }
    }

    /// Waits until the tasks meet a condition, or the node shuts down.
    pub(super) async fn wait_until(&self, is_met: impl Fn(&Tasks) -> bool) {
        match &self.backend {
            Backend::Raft(group) => drop(
                group
                    .watch()
                    .wait_for(|view| is_met(&view.state.tasks))
                    .await,
            ),
            Backend::File(file) => drop(
                file.state
                    .subscribe()
                    .wait_for(|local_tasks| is_met(&local_tasks.tasks))
                    .await,
            ),
        }
    }

    pub(super) async fn commit(&self, command: TaskCommand) -> Result<(), NodeError> {
        match &self.backend {
            Backend::Raft(group) => Ok(group.propose(Command::Task(command)).await.map(drop)?),
            Backend::File(file) => {
                file.change(move |local_tasks| local_tasks.tasks.apply(command).map(drop))
                    .await
            }
        }
    }

    /// Updates the local copies of the tasks that run on each node to match the cluster's
    /// definitions.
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
        file.change(sync).await
    }

    /// If this node is the leader, returns its term and node id, and the milliseconds since a
    /// majority last confirmed it.
    pub(super) fn leadership(&self) -> Option<(Leader, u64)> {
        let Backend::Raft(group) = &self.backend else {
            return Some((Leader::default(), 0));
        };

        let (ballot, confirmation_age) = group.leadership()?;

        // Add the time for which the machine was suspended, because Raft's clock does not count it.
        Some((
            Leader {
                term: ballot.term,
                node: ballot.node,
            },
            time::millis(confirmation_age + pulse::last_pause_within(confirmation_age)),
        ))
    }

    fn with_scheduler<T>(
        &self,
        wall_ms: u64,
        run: impl FnOnce(&mut Scheduler, &Tasks, LeaderClocks) -> T,
    ) -> Option<T> {
        // Read the state and the clock under the lock, so that the scheduler never sees either go
        // backwards.
        let mut scheduler = self.scheduler.lock();
        let (leader, confirmed_ago_ms) = self.leadership()?;
        let tasks = self.tasks();
        let now = LeaderClocks {
            steady_ms: BootTime::now().as_millis(),
            wall_ms,
            confirmed_ago_ms,
        };
        scheduler.take_if(|scheduler| scheduler.leader() != leader);
        Some(run(
            scheduler.get_or_insert_with(|| Scheduler::new(leader, self.task_placement(), &tasks)),
            &tasks,
            now,
        ))
    }

    /// Asks the scheduler for its pending commands, and commits them. The scheduler repeats a
    /// failed command at the next poll. The commands for a task that is on hold (`is_on_hold`) are
    /// skipped, so its runs stay pending, as they do while the cluster is down.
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
            let (command, follow_up) = match self
                .with_scheduler(wall_ms, |scheduler, tasks, now| {
                    scheduler.handle(tasks, request, now)
                }) {
                Some(SchedulerStep::Propose {
                    command,
                    then: follow_up,
                }) => (command, follow_up),
                Some(SchedulerStep::Answer(response)) => return response,
                None => return TaskResponse::NotReady,
            };

            match self.commit(command).await {
                Ok(()) => request = follow_up,
                Err(NodeError::Control(Refused::Task(error))) if error != TaskError::Stale => {
                    return TaskResponse::Refused(error);
                }
                Err(_) => return TaskResponse::NotReady,
            }
        }
    }
}

impl LocalFile {
    async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&mut LocalTasks) -> Result<(), TaskError> + Send + 'static,
    ) -> Result<(), NodeError> {
        const DESCRIPTION: &str = "writing the state of tasks";
        let file = Arc::clone(self);
        let result = worker::block(DESCRIPTION, move || {
            let dir = file.dir.lock();
            let mut local_tasks = file.state.borrow().clone();
            change(&mut local_tasks)?;
            if local_tasks.tasks != file.state.borrow().tasks {
                store::tasks::write(&dir, &local_tasks).map_err(NodeError::io(DESCRIPTION))?;
            }

            file.state.send_replace(local_tasks);
            Ok(())
        })
        .await;

        if let Err(error @ NodeError::Io { .. }) = &result {
            tracing::warn!(%error, "tasks that run on each machine wait for this machine's disk");

            // Pause here, because every caller retries at once.
            tokio::time::sleep(DISK_RETRY_DELAY).await;
        }
        result
    }
}
