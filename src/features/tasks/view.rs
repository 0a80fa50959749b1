//! Looks up scheduled tasks, and the external programs that execute them, for the API, the console
//! and the CLI.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::task_view::TaskView;
use crate::tasks::TaskService;
use ringfort_base::api_enum;
use ringfort_base::units;
use ringfort_proto::tasks::program::Program;
use ringfort_proto::tasks::scheduler::{TaskRequest, TaskResponse};
use ringfort_proto::tasks::state::Task;
use ringfort_runtime::error::NodeError;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProgramView {
    pub name: String,
    /// The name of the node to which the program sends its heartbeats.
    pub node: String,
    pub url: Option<String>,
    /// The heartbeat timeout. After this long without a heartbeat, the program's state is `silent`.
    pub patience: String,
    pub state: ProgramState,
    /// Milliseconds since the program's last heartbeat.
    pub silent_ms: u64,
    /// The tasks that the program is running.
    pub tasks: Vec<String>,
}

api_enum! {
    pub enum ProgramState {
        Up = "up",
        Silent = "silent",
    }
}

impl TaskService {
    /// Returns all tasks sorted by name. Only operators see the query string of a task's `call`
    /// URL.
    pub fn views(&self, may_operate: bool) -> Vec<TaskView> {
        let cluster_tasks = self.cluster_dispatcher.tasks();
        let local_tasks = self.local_dispatcher.tasks();
        let now_ms = self.cluster.earliest_time_ms();
        cluster_tasks
            .by_name
            .iter()
            .map(|(name, task)| {
                TaskView::new(
                    name,
                    local_tasks.by_name.get(name).unwrap_or(task),
                    now_ms,
                    may_operate,
                )
            })
            .collect()
    }

    pub async fn view(&self, name: &str, may_operate: bool) -> Result<TaskView, NodeError> {
        let mut task = self.find_task(name).await?;

        // Show the definition from the cluster's metadata, because this node's copy of a per-node
        // task may lag behind. A client that edited and saved a stale definition would undo the
        // latest change.
        if let Some(cluster_task) = self.cluster_dispatcher.tasks().by_name.get(name) {
            task.definition = cluster_task.definition.clone();
        }

        Ok(TaskView::new(
            name,
            &task,
            self.cluster.earliest_time_ms(),
            may_operate,
        ))
    }

    /// Returns the task `name`. Catches up with the Raft leader before failing, because another
    /// node may just have created the task.
    pub(super) async fn find_task(&self, name: &str) -> Result<Task, NodeError> {
        if !self
            .dispatcher_for_task(name)
            .tasks()
            .by_name
            .contains_key(name)
        {
            let _catch_up_result = self.control.raft.catch_up().await;
        }
        Ok(self.dispatcher_for_task(name).tasks().find(name)?.clone())
    }

    /// The programs that sent a heartbeat recently. Fails if there is no Raft leader.
    pub async fn programs(&self) -> Result<Vec<ProgramView>, NodeError> {
        let tasks = self.cluster_dispatcher.tasks();
        if !tasks.was_ever_used() {
            return Ok(Vec::new());
        }

        let response = self
            .send_to_scheduler(&self.cluster_dispatcher, TaskRequest::ListPrograms)
            .await?;

        let TaskResponse::Programs(programs) = response else {
            return Err(super::no_scheduler_error());
        };

        let to_view = |(
            Program {
                session,
                node_name,
                url,
            },
            heartbeat_age_ms,
        ): (Program, u64)| ProgramView {
            tasks: tasks
                .held_by(&session)
                .map(|(name, _)| name.clone())
                .collect(),
            state: if heartbeat_age_ms < session.timeout_ms {
                ProgramState::Up
            } else {
                ProgramState::Silent
            },
            patience: units::exact_duration(session.timeout_ms),
            name: session.name,
            node: node_name,
            url,
            silent_ms: heartbeat_age_ms,
        };
        Ok(programs.into_iter().map(to_view).collect())
    }
}
