//! Sources and their runs as the API, the console and the CLI show them. A source imports a file
//! into a bucket on a schedule.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::sources::{Sources, health};
use crate::task_view::TaskState;
use crate::task_view::TaskView;
use ringfort_base::api_enum;
use ringfort_base::{codec, schema};
use ringfort_proto::control::State;
use ringfort_proto::sources::definition::Document;
use ringfort_proto::sources::state::{Counts, Run, Source};
use ringfort_proto::tasks::schedule::tick_text;
use ringfort_proto::tasks::state::Task;
use ringfort_runtime::error::NodeError;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Source")]
pub struct SourceView {
    pub name: String,
    pub definition: Document,
    pub has_secret: bool,
    /// The schedule as readable text.
    pub schedule: String,
    pub state: TaskState,
    pub paused: bool,
    /// The next scheduled run time.
    #[schemars(transform = schema::time)]
    pub next: Option<String>,
    /// The name of the node that is running the source now.
    pub running_on: Option<String>,
    /// Why the source is failing, if it needs an operator's attention.
    pub failure: Option<String>,
    /// The SHA-256 of a file that failed a safety check, and is blocked until an operator approves
    /// it.
    pub held: Option<String>,
    /// The source's runs, the latest first.
    pub runs: Vec<SourceRunView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SourceRun")]
pub struct SourceRunView {
    /// The time for which the run was scheduled.
    #[schemars(transform = schema::time)]
    pub tick: String,
    /// The name of the node that did the run.
    pub by: String,
    pub took_ms: u64,
    pub outcome: SourceOutcome,
    #[serde(flatten)]
    pub counts: Counts,
    /// Whether the file was unchanged since the last import, so that its rows were not read.
    pub same_file: bool,
    pub failure: Option<String>,
    /// Details of the run. They may quote the file, so only callers who may define sources see
    /// them.
    pub detail: Option<String>,
    /// How the file's columns differ from those of the rows that it replaced.
    #[serde(default)]
    pub columns: Option<String>,
}

api_enum! {
    pub enum SourceOutcome {
        Ok = "ok",
        Failed = "failed",
        Missed = "missed",
    }
}

impl SourceRunView {
    fn new(run: &Run, may_define: bool) -> Self {
        Self {
            tick: tick_text(run.tick_ms),
            by: run.node_name.clone(),
            took_ms: run.took_ms,
            outcome: SourceOutcome::from_name(run.outcome().name()),
            counts: run.counts,
            same_file: run.is_file_unchanged,
            failure: run.failure.map(|failure| failure.text().to_owned()),
            detail: Some(run.detail_and_columns().0.to_owned())
                .filter(|detail| may_define && !detail.is_empty()),
            columns: run.detail_and_columns().1.map(str::to_owned),
        }
    }

    /// Remarks to show beside the counts.
    pub fn remarks(&self) -> String {
        let parts = [
            self.same_file.then_some("the file is unchanged"),
            self.failure.as_deref(),
            self.columns.as_deref(),
            self.detail.as_deref(),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    pub fn took(&self) -> String {
        format!("{:.1} s", self.took_ms as f64 / 1000.0)
    }
}

impl Sources {
    /// Returns all sources in the order of their names, each with its latest `runs_max` runs.
    pub fn views(&self, runs_max: usize, may_define: bool) -> Vec<SourceView> {
        let state = self.control.state();
        state
            .sources()
            .map(|source| self.view_of(&state, source, runs_max, may_define))
            .collect()
    }

    pub async fn view(&self, name: &str, may_define: bool) -> Result<SourceView, NodeError> {
        let state = self.state_with_source(name).await?;
        let (source, task) = state.source(name)?;
        Ok(self.view_of(
            &state,
            (&name.to_owned(), source, task),
            usize::MAX,
            may_define,
        ))
    }

    /// Returns the cluster's metadata, or fails if it has no such source. If this node does not
    /// know the source, it first catches up with the Raft leader, because another node may just
    /// have created the source.
    pub(super) async fn state_with_source(&self, name: &str) -> Result<Arc<State>, NodeError> {
        if self.control.state().source(name).is_err() {
            let _catch_up_result = self.control.raft.catch_up().await;
        }
        let state = self.control.state();
        state.source(name)?;
        Ok(state)
    }

    fn view_of(
        &self,
        state: &State,
        (name, source, task): (&String, &Source, &Task),
        runs_max: usize,
        may_define: bool,
    ) -> SourceView {
        let TaskView {
            name,
            schedule,
            state: task_state,
            paused,
            next,
            ..
        } = TaskView::new(name, task, self.cluster.earliest_time_ms(), false);
        let from = if may_define {
            &source.definition.location
        } else {
            source.definition.location_without_query()
        };
        SourceView {
            name,
            definition: Document {
                from: from.to_owned(),
                ..source.definition.to_document(&task.definition)
            },
            has_secret: source.secret.is_some(),
            schedule,
            state: task_state,
            paused,
            next,
            running_on: task
                .current_attempt()
                .map(|current| current.holder.node.clone()),
            failure: health::current_failure(state, source, task)
                .map(|failure| failure.text().to_owned()),
            held: source
                .import_state
                .blocked_file
                .map(|hash| codec::hex(&hash)),
            runs: source
                .runs
                .iter()
                .rev()
                .take(runs_max)
                .map(|run| SourceRunView::new(run, may_define))
                .collect(),
        }
    }
}
