//! The driver of the scheduler. A node has two: one for the cluster's tasks, which works while the
//! node leads the control group, and one for the tasks that run on each node, which commits to a
//! file and so needs no other node.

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
use ringfort_proto::tasks::scheduler::{Now, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use ringfort_proto::tasks::state::{Leader, TaskCommand, Tasks};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker;
use ringfort_store as store;
use ringfort_store::tasks::LocalTasks;

const DISK_RETRY: Duration = Duration::from_secs(5);

pub(super) struct Dispatcher {
    backend: Backend,
    scheduler: Mutex<Option<Scheduler>>,
}

/// Where commands are committed.
enum Backend {
    Group(Group),
    File(Arc<File>),
}

struct File {
    /// The data directory. Its lock is held for a whole change, which serializes the changes.
    dir: Mutex<PathBuf>,
    state: watch::Sender<LocalTasks>,
}

impl Dispatcher {
    pub(super) fn new(group: Group) -> Self {
        Self {
            backend: Backend::Group(group),
            scheduler: Mutex::default(),
        }
    }

    pub(super) fn open(dir: PathBuf) -> Self {
        let state = watch::Sender::new(store::tasks::read(&dir));
        Self {
            backend: Backend::File(Arc::new(File {
                dir: Mutex::new(dir),
                state,
            })),
            scheduler: Mutex::default(),
        }
    }

    pub(super) fn on(&self) -> On {
        match self.backend {
            Backend::Group(_) => On::One,
            Backend::File(_) => On::Each,
        }
    }

    pub(super) fn tasks(&self) -> Shared<Tasks> {
        match &self.backend {
            Backend::Group(group) => group.state().tasks.clone(),
            Backend::File(file) => file.state.borrow().tasks.clone(),
        }
    }

    /// Returns when the tasks meet a condition, or the node closes.
    pub(super) async fn wait_until(&self, is_met: impl Fn(&Tasks) -> bool) {
        match &self.backend {
            Backend::Group(group) => drop(
                group
                    .watch()
                    .wait_for(|view| is_met(&view.state.tasks))
                    .await,
            ),
            Backend::File(file) => drop(
                file.state
                    .subscribe()
                    .wait_for(|local| is_met(&local.tasks))
                    .await,
            ),
        }
    }

    pub(super) async fn commit(&self, command: TaskCommand) -> Result<(), NodeError> {
        match &self.backend {
            Backend::Group(group) => Ok(group.propose(Command::Task(command)).await.map(drop)?),
            Backend::File(file) => {
                file.change(move |local| local.tasks.apply(command).map(drop))
                    .await
            }
        }
    }

    /// Applies the changes in the cluster's definitions of tasks that run on each node.
    pub(super) async fn follow(
        &self,
        cluster: Shared<Tasks>,
        wall_ms: u64,
    ) -> Result<(), NodeError> {
        let Backend::File(file) = &self.backend else {
            return Ok(());
        };

        if cluster.revision <= file.state.borrow().followed {
            return Ok(());
        }

        let follow = move |local: &mut LocalTasks| {
            if cluster.revision > local.followed {
                local.tasks.follow(&cluster, wall_ms);
                local.followed = cluster.revision;
            }

            Ok(())
        };
        file.change(follow).await
    }

    /// Returns this node as the leader with the milliseconds since a majority confirmed it, or
    /// `None` if it does not lead.
    pub(super) fn leadership(&self) -> Option<(Leader, u64)> {
        let Backend::Group(group) = &self.backend else {
            return Some((Leader::default(), 0));
        };

        let (ballot, age) = group.leadership()?;

        // Add the time for which the machine slept, because the group's clock stops meanwhile.
        Some((
            Leader {
                term: ballot.term,
                node: ballot.node,
            },
            time::millis(age + pulse::stood_still_within(age)),
        ))
    }

    fn schedule<T>(
        &self,
        wall_ms: u64,
        run: impl FnOnce(&mut Scheduler, &Tasks, Now) -> T,
    ) -> Option<T> {
        // State and clock are read under the lock, so the scheduler never sees either go back.
        let mut scheduler = self.scheduler.lock();
        let (leader, confirmed_ago_ms) = self.leadership()?;
        let tasks = self.tasks();
        let now = Now {
            steady_ms: BootTime::now().as_millis(),
            wall_ms,
            confirmed_ago_ms,
        };
        scheduler.take_if(|scheduler| scheduler.leader() != leader);
        Some(run(
            scheduler.get_or_insert_with(|| Scheduler::new(leader, self.on(), &tasks)),
            &tasks,
            now,
        ))
    }

    /// Commits what is due. A command that fails is due again at the next poll. The ticks of a held
    /// task stay due, as while the cluster is down.
    pub(super) async fn poll(&self, wall_ms: u64, is_held: impl Fn(&str) -> bool) {
        if self.tasks().is_used() {
            let mut commands = self.schedule(wall_ms, Scheduler::poll).unwrap_or_default();
            commands.retain(
                |command| !matches!(command, TaskCommand::Change { name, .. } if is_held(name)),
            );
            join_all(commands.into_iter().map(|command| self.commit(command))).await;
        }
    }

    pub(super) async fn handle(&self, mut request: TaskRequest, wall_ms: u64) -> TaskResponse {
        loop {
            let (command, then) = match self.schedule(wall_ms, |scheduler, tasks, now| {
                scheduler.handle(tasks, request, now)
            }) {
                Some(SchedulerStep::Propose { command, then }) => (command, then),
                Some(SchedulerStep::Answer(response)) => return response,
                None => return TaskResponse::NotReady,
            };

            match self.commit(command).await {
                Ok(()) => request = then,
                Err(NodeError::Control(Refused::Task(error))) if error != TaskError::Stale => {
                    return TaskResponse::Refused(error);
                }
                Err(_) => return TaskResponse::NotReady,
            }
        }
    }
}

impl File {
    async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&mut LocalTasks) -> Result<(), TaskError> + Send + 'static,
    ) -> Result<(), NodeError> {
        const DOING: &str = "writing the state of tasks";
        let file = Arc::clone(self);
        let changed = worker::block(DOING, move || {
            let dir = file.dir.lock();
            let mut local = file.state.borrow().clone();
            change(&mut local)?;
            if local.tasks != file.state.borrow().tasks {
                store::tasks::write(&dir, &local).map_err(NodeError::io(DOING))?;
            }

            file.state.send_replace(local);
            Ok(())
        })
        .await;

        if let Err(error @ NodeError::Io { .. }) = &changed {
            tracing::warn!(%error, "tasks that run on each machine wait for this machine's disk");

            // Pause here, because every caller retries at once.
            tokio::time::sleep(DISK_RETRY).await;
        }
        changed
    }
}
