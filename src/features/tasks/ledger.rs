//! A ledger is the run history of a scheduled task. Its latest rows are stored in the `Task`
//! itself, next to the definition. This module copies those rows into an internal bucket for
//! long-term storage. To read a ledger, it merges the rows from the `Task` and from the bucket.
//!
//! A row's key in the bucket is `TASK-ID/POSITION`, where the position is a string that orders the
//! task's rows. Copying is idempotent: if two successive Raft leaders copy the same row, they write
//! the same key.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kv_requests::put_action;
use crate::task_view::RunView;
use crate::tasks::TaskService;
use crate::tasks::dispatcher::Dispatcher;
use ringfort_base::codec::Blob;
use ringfort_base::limits::LEDGER_ROWS_IN_METADATA;
use ringfort_kv::list::ListRange;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::rows::{RowDetail, ScanOrder};
use ringfort_proto::tasks::definition::On;
use ringfort_proto::tasks::ledger::{LEDGER_BUCKET, LedgerOutcome, LedgerRow};
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_proto::tasks::state::{CLOCK_STEP_MS_MAX, Task, TaskChange};
use ringfort_runtime::error::NodeError;

const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// A bound that sorts after every position.
const POSITION_END: &str = "~";

/// A page of a task's run history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Runs")]
pub struct RunsView {
    /// The runs, the latest first.
    pub runs: Vec<RunView>,
    /// The cursor for the next page. Pass it as the `before` parameter.
    pub next: Option<String>,
    /// Why older rows are missing, if they could not be read.
    pub incomplete: Option<String>,
}

/// Consecutive rows of a ledger with their positions, in descending order of position.
#[derive(Default)]
struct LedgerPage {
    rows: Vec<(String, RunView)>,
    has_more: bool,
    /// The error that prevented reading the rows in the bucket.
    error: Option<NodeError>,
}

impl TaskService {
    /// Returns the string that orders a row within its ledger. For a task that runs on each node,
    /// also returns this node's name.
    fn position_and_node(&self, task: &Task, row: &LedgerRow) -> (String, Option<String>) {
        let identity = &self.cluster.identity;
        match task.definition.runs_on {
            On::One => (format!("{:016x}", row.sequence_number), None),
            On::Each => (
                format!(
                    "{:016x}-{}-{}",
                    row.ticks.first_ms, identity.node, row.sequence_number
                ),
                Some(identity.name.clone()),
            ),
        }
    }

    /// Periodically copies new ledger rows into the bucket. Covers only the tasks that this node
    /// schedules.
    pub(super) async fn run_ledger_copy_loop(&self) {
        // Maps the id of each task to the number of its last copied row.
        let mut last_copied_rows: BTreeMap<u64, u64> = BTreeMap::new();
        loop {
            tokio::time::sleep(COPY_INTERVAL).await;
            let previous_row_numbers = std::mem::take(&mut last_copied_rows);

            for dispatcher in [&self.cluster_dispatcher, &self.local_dispatcher]
                .into_iter()
                .filter(|dispatcher| dispatcher.leadership().is_some())
            {
                for (task_name, task) in &dispatcher.tasks().by_name {
                    let last_copied_row = last_copied_rows
                        .entry(task.id)
                        .or_insert(previous_row_numbers.get(&task.id).copied().unwrap_or(0));
                    if let Err(error) = self
                        .copy_rows(dispatcher, task_name, task, last_copied_row)
                        .await
                    {
                        tracing::debug!(task = task_name, %error, "rows of the ledger are copied later");
                    }
                }
            }
        }
    }

    async fn copy_rows(
        &self,
        dispatcher: &Dispatcher,
        task_name: &str,
        task: &Task,
        last_copied_row: &mut u64,
    ) -> Result<(), NodeError> {
        let view = self.control.view();
        let previously_copied_row = *last_copied_row;
        let Some(bucket) = view.state.buckets.get(LEDGER_BUCKET) else {
            return Ok(());
        };

        for row in task
            .ledger_rows
            .final_rows()
            .filter(|row| row.sequence_number > previously_copied_row)
        {
            let (position, node_name) = self.position_and_node(task, row);
            let key = Key::new(format!("{}/{position}", task.id).into_bytes())?;
            let body = Blob(row.encode(node_name.as_deref()).into());
            let action = put_action("application/octet-stream", body);
            Box::pin(self.kv.put_internal(&view, bucket, &key, action)).await?;
            *last_copied_row = row.sequence_number;
            if !matches!(
                row.result.outcome,
                LedgerOutcome::Ok | LedgerOutcome::Skipped
            ) {
                // Do not log the run's note, which may quote the response of the called program.
                // Logs are sent to third parties in support bundles.
                let scheduled_time = format_tick(row.ticks.first_ms);
                let outcome = row.result.outcome.name();
                tracing::warn!(
                    task = task_name,
                    tick = scheduled_time,
                    outcome,
                    "a run did not succeed; `ringfort task runs` says why"
                );
            }
        }

        // Remove copied rows from the `Task` only once several have accumulated, because each
        // removal costs a commit.
        if task.ledger_rows.as_slice().len() >= 2 * LEDGER_ROWS_IN_METADATA {
            dispatcher
                .commit(
                    TaskChange::TrimLedger {
                        last_copied_row: *last_copied_row,
                    }
                    .into_command(task_name),
                )
                .await?;
        }
        Ok(())
    }

    /// Returns a page of a task's ledger. If the bucket cannot be read, the first page is marked as
    /// incomplete, and a request for a later page fails.
    pub async fn run_history(
        &self,
        task_name: &str,
        before: Option<&str>,
        limit: usize,
        may_see_output: bool,
    ) -> Result<RunsView, NodeError> {
        // Read the `Task` before the bucket. In the opposite order, both reads could miss a row
        // that moves from the `Task` to the bucket.
        let task = self.find_task(task_name).await?;

        // The rows of a task that runs on each node are ordered by scheduled time, and a wrong
        // clock may have dated some in the future. List those last. Otherwise they would stay at
        // the top, above the latest runs.
        let first_future_position = format!(
            "{:016x}",
            self.cluster.earliest_time_ms() + CLOCK_STEP_MS_MAX
        );
        let ranges = match (task.definition.runs_on, before) {
            (On::One, _) => vec![""..before.unwrap_or(POSITION_END)],
            (On::Each, Some(before)) if before > first_future_position.as_str() => {
                vec![first_future_position.as_str()..before]
            }
            (On::Each, _) => vec![
                ""..before.unwrap_or(&first_future_position),
                first_future_position.as_str()..POSITION_END,
            ],
        };

        let mut page = LedgerPage::default();
        for range in ranges {
            if !page.has_more && page.error.is_none() {
                self.read_rows(&task, range, limit, &mut page).await;
            }
        }

        let incomplete = match page.error {
            Some(error) if before.is_some() => return Err(error),
            error => error.map(|error| format!("older runs cannot be read now: {error}")),
        };
        let (mut positions, mut runs): (Vec<_>, Vec<RunView>) =
            page.rows.into_iter().take(limit).unzip();
        if !may_see_output {
            for run in &mut runs {
                run.output = None;
            }
        }

        Ok(RunsView {
            runs,
            next: if page.has_more { positions.pop() } else { None },
            incomplete,
        })
    }

    /// Appends the rows within `positions` to `ledger_page`, in descending order of position.
    async fn read_rows(
        &self,
        task: &Task,
        positions: std::ops::Range<&str>,
        limit: usize,
        ledger_page: &mut LedgerPage,
    ) {
        let mut rows = BTreeMap::new();
        for row in task.ledger_rows.as_slice() {
            let (position, node_name) = self.position_and_node(task, row);
            rows.insert(position, run_view_with_output(row, node_name));
        }

        if let Some(bucket) = self.control.state().buckets.get(LEDGER_BUCKET) {
            let prefix = format!("{}/", task.id);
            let [lowest_key, end_key] = [positions.start, positions.end]
                .map(|position| format!("{prefix}{position}").into_bytes());
            let range = ListRange {
                prefix: prefix.clone().into_bytes(),
                after: end_key,
                direction: ScanOrder::Backward,
            };
            match self
                .kv
                .list_bucket(bucket.id, range, limit, RowDetail::Whole)
                .await
            {
                Ok((key_page, values)) => {
                    ledger_page.has_more = key_page.resume_after.is_some()
                        && key_page.keys.iter().all(|entry| *entry.key >= *lowest_key);
                    rows.extend(
                        key_page
                            .keys
                            .iter()
                            .zip(values)
                            .filter_map(|(entry, value)| {
                                let position = std::str::from_utf8(&entry.key)
                                    .ok()?
                                    .strip_prefix(&prefix)?;
                                let (row, node_name) = LedgerRow::decode(&value?.0)?;
                                Some((position.to_owned(), run_view_with_output(&row, node_name)))
                            }),
                    );
                }
                Err(error) => ledger_page.error = Some(error),
            }
        }

        ledger_page.rows.extend(
            rows.into_iter()
                .rev()
                .filter(|(position, _)| positions.contains(&position.as_str())),
        );
        ledger_page.has_more |= ledger_page.rows.len() > limit;
    }
}

fn run_view_with_output(row: &LedgerRow, node_name: Option<String>) -> RunView {
    RunView {
        output: row.result.note_and_output().1.map(str::to_owned),
        ..RunView::from_ledger_row(row, node_name)
    }
}
