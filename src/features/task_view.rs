//! Scheduled tasks and their runs as the API, the console and the CLI show them. The views of
//! sources (scheduled file imports) use these types too. A *tick* is a time for which a run is
//! scheduled.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::api_enum;
use ringfort_base::{schema, time};
use ringfort_proto::tasks::definition::{Document, On};
use ringfort_proto::tasks::ledger::{LedgerRow, TaskAttempt};
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_proto::tasks::state::{Run, Task};

/// The maximum number of tasks or sources that one alarm lists.
const LISTED_FAILURES_MAX: usize = 5;

/// A scheduled task. If the task runs on each node, the runs shown are those of the node that
/// answers the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Task")]
pub struct TaskView {
    pub name: String,
    pub definition: Document,
    /// The schedule as readable text.
    pub schedule: String,
    pub state: TaskState,
    pub paused: bool,
    /// The next scheduled run time.
    #[schemars(transform = schema::time)]
    pub next: Option<String>,
    /// The run that is in progress.
    pub run: Option<RunView>,
    /// The latest entry in the task's run history.
    pub last: Option<RunView>,
}

api_enum! {
    pub enum TaskState {
        Running = "running",
        Retrying = "retrying",
        Due = "due",
        Paused = "paused",
        Idle = "idle",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Run")]
pub struct RunView {
    /// The time for which the run was scheduled.
    #[schemars(transform = schema::time)]
    pub tick: String,
    /// The number of consecutive scheduled times that this entry covers. It exceeds 1 if, for
    /// example, several runs in a row were missed.
    #[serde(rename = "ticks")]
    pub tick_count: u64,
    /// The last of the scheduled times that this entry covers.
    #[schemars(transform = schema::time)]
    pub last_tick: String,
    /// Whether the run was started manually.
    #[serde(rename = "by_hand")]
    pub is_manual: bool,
    /// Who ran the task: a node's name, or `PROGRAM on NODE` for an external program.
    pub by: Option<String>,
    /// The fencing token of the last attempt, a number that increases with every attempt.
    pub fence: Option<u64>,
    /// The number of the run's last attempt, counted from 1.
    #[serde(rename = "try")]
    pub try_number: Option<u32>,
    /// If the last attempt took over the run: the node or program that was running it before.
    pub taken_over_from: Option<String>,
    #[schemars(transform = schema::time)]
    #[serde(rename = "began")]
    pub started_at: Option<String>,
    #[schemars(transform = schema::time)]
    #[serde(rename = "ended")]
    pub ended_at: Option<String>,
    pub took_ms: Option<u64>,
    /// How the run ended. Null while it is in progress.
    pub outcome: Option<RunOutcome>,
    /// A short text about the outcome, such as an error or the program's response.
    pub note: String,
    /// The end of the command's output, if `ringfort alone` ran the task as a command. Present only
    /// in the run history, and only for callers with the scope `data`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

api_enum! {
    pub enum RunOutcome {
        Ok = "ok",
        Failed = "failed",
        Unknown = "unknown",
        Missed = "missed",
        Skipped = "skipped",
    }
}

impl RunView {
    fn new(tick_ms: u64, is_manual: bool, attempt: Option<&TaskAttempt>) -> Self {
        Self {
            tick: format_tick(tick_ms),
            tick_count: 1,
            last_tick: format_tick(tick_ms),
            is_manual,
            by: attempt.map(|attempt| attempt.holder.to_string()),
            fence: attempt.map(|attempt| attempt.fence),
            try_number: attempt.map(|attempt| attempt.number),
            taken_over_from: attempt
                .and_then(|attempt| attempt.taken_over_from.as_ref())
                .map(ToString::to_string),
            started_at: attempt.map(|attempt| time::rfc3339(attempt.began_ms)),
            ended_at: None,
            took_ms: None,
            outcome: None,
            note: String::new(),
            output: None,
        }
    }

    fn from_run_in_progress(run: &Run) -> Self {
        let note = if run.current_attempt.is_some() {
            String::new()
        } else {
            run.result.note_and_output().0.to_owned()
        };
        Self {
            note,
            ..Self::new(
                run.tick_ms,
                run.is_manual,
                run.current_attempt.as_ref().or(run.last_attempt.as_ref()),
            )
        }
    }

    /// Builds the view of an entry in the run history (the ledger). `node_name` fills `by` if the
    /// entry records no attempt.
    pub(crate) fn from_ledger_row(row: &LedgerRow, node_name: Option<String>) -> Self {
        let base_view = Self::new(row.ticks.first_ms, row.is_manual, row.last_attempt.as_ref());
        Self {
            tick_count: row.ticks.count,
            last_tick: format_tick(row.ticks.last_ms),
            by: base_view.by.or(node_name),
            ended_at: Some(time::rfc3339(row.result.at_ms)),
            took_ms: row
                .last_attempt
                .as_ref()
                .map(|attempt| row.result.at_ms.saturating_sub(attempt.began_ms)),
            outcome: Some(RunOutcome::from_name(row.result.outcome.name())),
            note: row.result.note_and_output().0.to_owned(),
            ..base_view
        }
    }

    /// The outcome as text, such as `missed, 23 ticks`.
    pub fn result(&self) -> String {
        let outcome = self.outcome.as_ref().map_or("running", RunOutcome::name);
        if self.tick_count > 1 {
            format!("{outcome}, {} ticks", self.tick_count)
        } else {
            outcome.to_owned()
        }
    }

    /// How long the last attempt took, as text.
    pub fn took(&self) -> Option<String> {
        self.took_ms.map(|duration_ms| match duration_ms {
            0..1000 => format!("{duration_ms} ms"),
            1000..120_000 => format!("{:.1} s", duration_ms as f64 / 1000.0),
            120_000..7_200_000 => format!("{} min", duration_ms / 60_000),
            _ => format!("{} h", duration_ms / 3_600_000),
        })
    }

    /// Returns the run's note, preceded by a remark if the run was started manually or taken over.
    pub fn remarks(&self) -> String {
        let manual_remark = self.is_manual.then(|| "started by hand".to_owned());
        let takeover_remark = self
            .taken_over_from
            .as_ref()
            .map(|previous_holder| format!("taken over from {previous_holder}"));
        let note = Some(self.note.clone()).filter(|note| !note.is_empty());
        [manual_remark, takeover_remark, note]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join("; ")
    }
}

impl TaskView {
    /// Builds a task's view. The query string of the URL that the task calls may hold a secret, so
    /// it is shown only if `may_operate` is set.
    pub fn new(name: &str, task: &Task, now_ms: u64, may_operate: bool) -> Self {
        let Task {
            definition,
            is_paused,
            ..
        } = task;
        let next_tick_ms = if *is_paused {
            None
        } else {
            definition.schedule.next_tick_after(
                task.effective_cursor_ms(now_ms)
                    .max(task.resumed_at_ms.min(now_ms)),
            )
        };
        let state = match &task.run {
            Some(Run {
                current_attempt: Some(_),
                ..
            }) => TaskState::Running,
            Some(_) => TaskState::Retrying,
            None if task.pending_manual_run_ms().is_some()
                || next_tick_ms.is_some_and(|next_tick_ms| next_tick_ms <= now_ms) =>
            {
                TaskState::Due
            }
            None if *is_paused => TaskState::Paused,
            None => TaskState::Idle,
        };
        let call_target = if may_operate {
            definition.call_target.as_deref()
        } else {
            definition.call_without_query()
        };
        let each_node_suffix = if definition.runs_on == On::Each {
            ", on each machine"
        } else {
            ""
        };
        Self {
            name: name.to_owned(),
            definition: Document {
                call: call_target.map(str::to_owned),
                ..definition.to_document()
            },
            schedule: format!("{}{each_node_suffix}", definition.schedule),
            state,
            paused: *is_paused,
            next: next_tick_ms.map(format_tick),
            run: task.run.as_ref().map(RunView::from_run_in_progress),
            last: task
                .ledger_rows
                .as_slice()
                .last()
                .map(|row| RunView::from_ledger_row(row, None)),
        }
    }

    /// The node or program that is running the task, or that ran it last.
    pub fn by(&self) -> Option<&str> {
        self.run.as_ref().or(self.last.as_ref())?.by.as_deref()
    }
}

/// Builds an alarm's text from one sentence per failed task or source. Includes the first few
/// sentences, and counts the rest.
pub(crate) fn describe_failures(sentences: impl ExactSizeIterator<Item = String>) -> String {
    let failure_count = sentences.len();
    let omitted_note = (failure_count > LISTED_FAILURES_MAX)
        .then(|| format!("{} more failed.", failure_count - LISTED_FAILURES_MAX));
    Vec::from_iter(sentences.take(LISTED_FAILURES_MAX).chain(omitted_note)).join(" ")
}
