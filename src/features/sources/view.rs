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
use ringfort_proto::tasks::schedule::format_tick;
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
    /// The SHA-256 of the blocked file, if any. A file that fails a safety check is blocked until
    /// an operator approves it.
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
    /// The name of the node that executed the run.
    pub by: String,
    pub took_ms: u64,
    pub outcome: SourceOutcome,
    #[serde(flatten)]
    pub counts: Counts,
    /// Whether the file was unchanged since the last import. The rows of an unchanged file are not
    /// read.
    #[serde(rename = "same_file")]
    pub is_file_unchanged: bool,
    pub failure: Option<String>,
    /// Details of the run. They may quote the file, so only callers who may define sources see
    /// them.
    pub detail: Option<String>,
    /// How the file's columns differ from the columns of the previously stored rows.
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
    fn new(run: &Run, may_define_sources: bool) -> Self {
        Self {
            tick: format_tick(run.tick_ms),
            by: run.node_name.clone(),
            took_ms: run.duration_ms,
            outcome: SourceOutcome::from_name(run.outcome().name()),
            counts: run.counts,
            is_file_unchanged: run.is_file_unchanged,
            failure: run.failure.map(|failure| failure.description().to_owned()),
            detail: Some(run.detail_and_columns().0.to_owned())
                .filter(|detail| may_define_sources && !detail.is_empty()),
            columns: run.detail_and_columns().1.map(str::to_owned),
        }
    }

    /// Returns the remarks to show beside the run's row counts.
    pub fn remarks(&self) -> String {
        let parts = [
            self.is_file_unchanged.then_some("the file is unchanged"),
            self.failure.as_deref(),
            self.columns.as_deref(),
            self.detail.as_deref(),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    /// The run's duration as text, such as `1.5 s`.
    pub fn took(&self) -> String {
        format!("{:.1} s", self.took_ms as f64 / 1000.0)
    }
}

impl Sources {
    /// Returns all sources in the order of their names, each with its latest `runs_max` runs.
    pub fn views(&self, runs_max: usize, may_define_sources: bool) -> Vec<SourceView> {
        let state = self.control.state();
        state
            .sources()
            .map(|source| self.build_view(&state, source, runs_max, may_define_sources))
            .collect()
    }

    pub async fn view(
        &self,
        name: &str,
        may_define_sources: bool,
    ) -> Result<SourceView, NodeError> {
        let state = self.state_with_source(name).await?;
        let (source, task) = state.source(name)?;
        Ok(self.build_view(
            &state,
            (&name.to_owned(), source, task),
            usize::MAX,
            may_define_sources,
        ))
    }

    /// Returns the cluster's metadata, or fails if it has no source `name`. Catches up with the
    /// Raft leader before failing, because another node may just have created the source.
    pub(super) async fn state_with_source(&self, name: &str) -> Result<Arc<State>, NodeError> {
        if self.control.state().source(name).is_err() {
            let _catch_up_result = self.control.raft.catch_up().await;
        }
        let state = self.control.state();
        state.source(name)?;
        Ok(state)
    }

    fn build_view(
        &self,
        state: &State,
        (name, source, task): (&String, &Source, &Task),
        runs_max: usize,
        may_define_sources: bool,
    ) -> SourceView {
        let TaskView {
            name,
            schedule,
            state: task_state,
            paused,
            next,
            ..
        } = TaskView::new(name, task, self.cluster.earliest_time_ms(), false);
        let location = if may_define_sources {
            &source.definition.location
        } else {
            source.definition.location_without_query()
        };
        SourceView {
            name,
            definition: Document {
                from: location.to_owned(),
                ..source.definition.to_document(&task.definition)
            },
            has_secret: source.secret.is_some(),
            schedule,
            state: task_state,
            paused,
            next,
            running_on: task
                .current_attempt()
                .map(|attempt| attempt.holder.node_name.clone()),
            failure: health::current_failure(state, source, task)
                .map(|failure| failure.description().to_owned()),
            held: source
                .import_state
                .blocked_file
                .map(|hash| codec::hex(&hash)),
            runs: source
                .runs
                .iter()
                .rev()
                .take(runs_max)
                .map(|run| SourceRunView::new(run, may_define_sources))
                .collect(),
        }
    }
}
