//! Sources and their runs as the API, the console and the commands show them.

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
    /// The next tick.
    #[schemars(transform = schema::time)]
    pub next: Option<String>,
    /// The name of the node that runs it now.
    pub running_on: Option<String>,
    /// Why the source needs an operator.
    pub failure: Option<String>,
    /// The SHA-256 of the file that waits for an approval.
    pub held: Option<String>,
    /// The source's runs, the latest first.
    pub runs: Vec<SourceRunView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SourceRun")]
pub struct SourceRunView {
    #[schemars(transform = schema::time)]
    pub tick: String,
    pub by: String,
    pub took_ms: u64,
    pub outcome: SourceOutcome,
    #[serde(flatten)]
    pub counts: Counts,
    /// The file was the same as before, so its rows were not read.
    pub same_file: bool,
    pub failure: Option<String>,
    /// Details of the run. They may quote the file, so only callers who may define sources get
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
            by: run.by.clone(),
            took_ms: run.took_ms,
            outcome: SourceOutcome::from_name(run.outcome().name()),
            counts: run.counts,
            same_file: run.same_file,
            failure: run.trouble.map(|trouble| trouble.text().to_owned()),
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
    /// Returns all sources in the order of their names, each with its last `runs` runs.
    pub fn views(&self, runs: usize, may_define: bool) -> Vec<SourceView> {
        let state = self.control.state();
        state
            .sources()
            .map(|source| self.view_of(&state, source, runs, may_define))
            .collect()
    }

    pub async fn view(&self, name: &str, may_define: bool) -> Result<SourceView, NodeError> {
        let state = self.state_with(name).await?;
        let (source, task) = state.source(name)?;
        Ok(self.view_of(
            &state,
            (&name.to_owned(), source, task),
            usize::MAX,
            may_define,
        ))
    }

    /// Returns a control state that has the source. If this node lacks the source, it catches up
    /// first, because another node may just have created it.
    pub(super) async fn state_with(&self, name: &str) -> Result<Arc<State>, NodeError> {
        if self.control.state().source(name).is_err() {
            let _no_leader = self.control.group.catch_up().await;
        }
        let state = self.control.state();
        state.source(name)?;
        Ok(state)
    }

    fn view_of(
        &self,
        state: &State,
        (name, source, task): (&String, &Source, &Task),
        runs: usize,
        may_define: bool,
    ) -> SourceView {
        let TaskView {
            name,
            schedule,
            state: task_state,
            paused,
            next,
            ..
        } = TaskView::new(name, task, self.cluster.time_ms(), false);
        let from = if may_define {
            &source.definition.from
        } else {
            source.definition.public_from()
        };
        SourceView {
            name,
            definition: Document {
                from: from.to_owned(),
                ..source.definition.document(&task.definition)
            },
            has_secret: source.secret.is_some(),
            schedule,
            state: task_state,
            paused,
            next,
            running_on: task.current().map(|current| current.holder.node.clone()),
            failure: health::failure(state, source, task).map(|trouble| trouble.text().to_owned()),
            held: source.memory.held.map(|hash| codec::hex(&hash)),
            runs: source
                .runs
                .iter()
                .rev()
                .take(runs)
                .map(|run| SourceRunView::new(run, may_define))
                .collect(),
        }
    }
}
