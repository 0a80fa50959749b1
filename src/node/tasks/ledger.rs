//! The ledger in its bucket: rows are copied there, and read from there and from the task's state.
//!
//! A row's key is `TASK-ID/POSITION`, so two leaders that copy one row write one key.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::base::codec::Blob;
use crate::base::limits::LEDGER_ROWS_KEPT;
use crate::node::Node;
use crate::node::error::NodeError;
use crate::node::kv::list::Range;
use crate::node::tasks::dispatcher::Dispatcher;
use crate::node::tasks::view::RunView;
use crate::proto::kv::key::Key;
use crate::proto::kv::object::Action;
use crate::proto::kv::rows::{Depth, Way};
use crate::proto::tasks::definition::On;
use crate::proto::tasks::ledger::{BUCKET, Outcome, Row};
use crate::proto::tasks::schedule::tick_text;
use crate::proto::tasks::state::{Change, Task};

const COPY_EVERY: Duration = Duration::from_secs(1);

/// A page of a ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RunsView {
    /// The latest first.
    pub runs: Vec<RunView>,
    /// `before` of the next page.
    pub next: Option<String>,
    /// Why only the latest rows are there.
    pub incomplete: Option<String>,
}

impl Node {
    /// Where a row stands in its ledger, and whose it is where each node has its own.
    fn position(&self, task: &Task, row: &Row) -> (String, Option<String>) {
        let me = self.who();
        match task.definition.on {
            On::One => (format!("{:016x}", row.number), None),
            On::Each => (format!("{:016x}-{}-{}", row.ticks.first_ms, me.node, row.number), Some(me.name.clone())),
        }
    }

    /// Copies the rows of the tasks that this node schedules.
    pub(super) async fn keep_task_ledgers(&self) {
        // By the id of the task, the number of the last row that is copied.
        let mut copied: BTreeMap<u64, u64> = BTreeMap::new();
        loop {
            tokio::time::sleep(COPY_EVERY).await;
            let before = std::mem::take(&mut copied);
            for dispatcher in [&self.0.tasks.cluster, &self.0.tasks.local].into_iter().filter(|it| it.lead().is_some())
            {
                for (name, task) in &dispatcher.tasks().all {
                    let copied = copied.entry(task.id).or_insert(before.get(&task.id).copied().unwrap_or(0));
                    if let Err(error) = self.copy_rows(dispatcher, name, task, copied).await {
                        tracing::debug!(task = name, %error, "rows of the ledger are copied later");
                    }
                }
            }
        }
    }

    async fn copy_rows(
        &self,
        dispatcher: &Dispatcher,
        name: &str,
        task: &Task,
        copied: &mut u64,
    ) -> Result<(), NodeError> {
        let (view, after) = (self.view(), *copied);
        let Some(bucket) = view.state.buckets.get(BUCKET) else { return Ok(()) };
        for row in task.rows.settled().filter(|row| row.number > after) {
            let (position, node) = self.position(task, row);
            let key = Key::new(format!("{}/{position}", task.id).into_bytes())?;
            let body = Blob(row.encode(node.as_deref()).into());
            let action = Action::Put { content_type: "application/octet-stream".to_owned(), body, ttl_ms: None };
            Box::pin(self.put_internal(&view, bucket, &key, action)).await?;
            *copied = row.number;
            if !matches!(row.end.outcome, Outcome::Ok | Outcome::Skipped) {
                // Without the note: logs leave the site in bundles, and a program may answer anything.
                let (tick, outcome) = (tick_text(row.ticks.first_ms), row.end.outcome.name());
                tracing::warn!(task = name, tick, outcome, "a run did not succeed; `ringfort task runs` says why");
            }
        }
        // One command for several rows.
        if task.rows.all().len() >= 2 * LEDGER_ROWS_KEPT {
            dispatcher.commit(Change::Trim { copied: *copied }.of(name)).await?;
        }
        Ok(())
    }

    /// A page of a task's ledger.
    ///
    /// # Errors
    /// There is no such task, or a later page cannot be read.
    pub async fn task_runs(&self, name: &str, before: Option<&str>, limit: usize) -> Result<RunsView, NodeError> {
        // The state first: a row leaves it only after it is in the bucket.
        let task = self.known_task(name).await?;
        let mut rows = BTreeMap::new();
        for row in task.rows.all() {
            let (position, node) = self.position(&task, row);
            if before.is_none_or(|before| position.as_str() < before) {
                rows.insert(position, RunView::of_row(row, node));
            }
        }
        let (mut has_more, mut incomplete) = (false, None);
        if let Some(bucket) = self.state().buckets.get(BUCKET) {
            let prefix = format!("{}/", task.id);
            let after = format!("{prefix}{}", before.unwrap_or("~")).into_bytes();
            let range = Range { prefix: prefix.clone().into_bytes(), after, way: Way::Back };
            match self.list_bucket(bucket.id, range, limit, Depth::Whole).await {
                Ok((page, values)) => {
                    has_more = page.next.is_some();
                    rows.extend(page.keys.iter().zip(values).filter_map(|(listed, value)| {
                        let position = std::str::from_utf8(&listed.key).ok()?.strip_prefix(&prefix)?;
                        let (row, node) = Row::decode(&value?.0)?;
                        Some((position.to_owned(), RunView::of_row(&row, node)))
                    }));
                }
                Err(error) if before.is_none() => incomplete = Some(format!("older runs cannot be read now: {error}")),
                Err(error) => return Err(error),
            }
        }
        has_more |= rows.len() > limit;
        let (mut positions, runs): (Vec<_>, _) = rows.into_iter().rev().take(limit).unzip();
        Ok(RunsView { runs, next: positions.pop().filter(|_| has_more), incomplete })
    }
}
