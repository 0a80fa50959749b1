//! Looks up tasks and programs for the API, the console and the commands.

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
    pub patience: String,
    pub state: ProgramState,
    /// Milliseconds since the program's last heartbeat.
    pub silent_ms: u64,
    /// The tasks that it runs.
    pub tasks: Vec<String>,
}

api_enum! {
    pub enum ProgramState {
        Up = "up",
        Silent = "silent",
    }
}

impl TaskService {
    /// Returns all tasks in the order of their names. Only operators see the query of a `call`.
    pub fn views(&self, may_operate: bool) -> Vec<TaskView> {
        let cluster = self.shared.tasks();
        let local = self.local.tasks();
        let now_ms = self.cluster.time_ms();
        cluster
            .all
            .iter()
            .map(|(name, task)| {
                TaskView::new(
                    name,
                    local.all.get(name).unwrap_or(task),
                    now_ms,
                    may_operate,
                )
            })
            .collect()
    }

    pub async fn view(&self, name: &str, may_operate: bool) -> Result<TaskView, NodeError> {
        let mut task = self.find_task(name).await?;

        // This node's copy of a task with `on: each` follows a change a moment later. An edit that
        // is based on its definition would undo that change.
        if let Some(shared) = self.shared.tasks().all.get(name) {
            task.definition = shared.definition.clone();
        }

        Ok(TaskView::new(
            name,
            &task,
            self.cluster.time_ms(),
            may_operate,
        ))
    }

    /// Returns a task. If this node lacks it, the node catches up first, because another node may
    /// just have created it.
    pub(super) async fn find_task(&self, name: &str) -> Result<Task, NodeError> {
        if !self.dispatcher_of(name).tasks().all.contains_key(name) {
            let _no_leader = self.control.group.catch_up().await;
        }
        Ok(self.dispatcher_of(name).tasks().named(name)?.clone())
    }

    /// The programs that sent a heartbeat recently. Fails if the control group has no leader.
    pub async fn programs(&self) -> Result<Vec<ProgramView>, NodeError> {
        let tasks = self.shared.tasks();
        if !tasks.is_used() {
            return Ok(Vec::new());
        }

        let response = self
            .request_scheduler(&self.shared, TaskRequest::Programs)
            .await?;

        let TaskResponse::Programs(programs) = response else {
            return Err(super::no_scheduler());
        };

        let view = |(Program { life, node, url }, silent_ms): (Program, u64)| ProgramView {
            tasks: tasks.held_by(&life).map(|(name, _)| name.clone()).collect(),
            state: if silent_ms < life.timeout_ms {
                ProgramState::Up
            } else {
                ProgramState::Silent
            },
            patience: units::short_duration(life.timeout_ms),
            name: life.name,
            node,
            url,
            silent_ms,
        };
        Ok(programs.into_iter().map(view).collect())
    }
}
