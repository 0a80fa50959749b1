//! Lists the jobs of a queue, and applies operator commands (retry, drop, cancel) to them.
//!
//! A queue is stored as rows, one per job group. A job is *dead* once it has expired or failed
//! permanently. Older dead jobs move from their group's row to the *archive*, which has one row per
//! job.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::{JobView, Jobs};
use super::{Queue, Queues, check_access, corrupt_row_error};
use crate::indexes::query::Query;
use crate::kv_requests::all_keys;
use ringfort_base::codec;
use ringfort_base::search::Phrase;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::queue::id::JobId;
use ringfort_proto::queue::row::QueueRow;
use ringfort_proto::queue::step::{BACKOFF_MS_MAX, JobCommand, TargetJobs};
use ringfort_proto::queue::{DIED_FIELD, READY_FIELD, UNGROUPED_PREFIX, archive, options};
use ringfort_proto::refusal::Reason;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The maximum number of job groups in one page of a list.
pub const PAGE_GROUPS_MAX: usize = 100;

/// Selects jobs. Set exactly one of `id`, `group` and `all`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JobSelection {
    pub id: Option<String>,
    pub group: Option<String>,
    /// Selects all dead jobs. Allowed only on the routes `dead/retry` and `dead/drop`.
    pub all: bool,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct JobsChanged {
    /// The number of jobs that were changed.
    #[serde(rename = "jobs")]
    pub changed_count: usize,
    /// The number of dead jobs that could not be retried, because their group is full.
    #[serde(rename = "left")]
    pub still_dead_count: usize,
}

/// Decodes a row, which holds the jobs of one group. Returns an empty row for a missing value.
pub(super) fn decode_stored_row(value: Option<&Sibling>) -> Result<QueueRow, NodeError> {
    value
        .and_then(|sibling| sibling.live_value(0))
        .map_or(Some(QueueRow::default()), |(_, body)| {
            QueueRow::decode(&body.0)
        })
        .ok_or_else(corrupt_row_error)
}

fn invalid_request_error(reason: &str) -> NodeError {
    Reason::Invalid.because(reason).into()
}

fn invalid_cursor_error() -> NodeError {
    invalid_request_error("after: give the `next` of a page")
}

/// A position in the list that `list_waiting_jobs` returns, which has all jobs that are not dead.
struct WaitingCursor {
    /// The *horizon*: the time that splits the list into two parts. The first part has the groups
    /// that become ready before this time, and the second part has the rest. All pages use the same
    /// horizon, so that no group is listed twice or omitted.
    horizon_ms: u64,
    /// Whether the cursor is in the second part of the list.
    is_beyond_horizon: bool,
    /// The index position after which the list continues. `None` is the start of the part.
    after: Option<Vec<u8>>,
}

impl WaitingCursor {
    fn parse(text: &str) -> Option<Self> {
        let [horizon_ms, is_beyond_horizon, after] = *text.split('.').collect::<Vec<_>>() else {
            return None;
        };
        let after = Some(codec::from_base64url(after)?).filter(|after| !after.is_empty());
        Some(Self {
            horizon_ms: horizon_ms.parse().ok()?,
            is_beyond_horizon: is_beyond_horizon.parse().ok()?,
            after,
        })
    }

    fn encode(&self) -> String {
        format!(
            "{}.{}.{}",
            self.horizon_ms,
            self.is_beyond_horizon,
            codec::base64url(self.after.as_deref().unwrap_or_default())
        )
    }

    fn query(&self, limit: usize) -> Query {
        let horizon = Some(self.horizon_ms.to_string());
        let cursor = self.after.clone();
        let base_query = Query {
            index_name: READY_FIELD.to_owned(),
            cursor,
            limit,
            with_values: true,
            ..Query::default()
        };
        if self.is_beyond_horizon {
            Query {
                from: horizon,
                ..base_query
            }
        } else {
            Query {
                before: horizon,
                reverse: true,
                ..base_query
            }
        }
    }
}

impl JobsChanged {
    fn add(&mut self, other: &Self) {
        self.changed_count += other.changed_count;
        self.still_dead_count += other.still_dead_count;
    }
}

impl JobSelection {
    /// Returns `(group, row key, selected jobs in the row)`. The group is needed for the access
    /// check. The row key is `None` if all rows are selected.
    fn parse(
        self,
        command: JobCommand,
    ) -> Result<(Option<String>, Option<String>, TargetJobs), NodeError> {
        match (self.id, self.group, self.all) {
            (Some(id), None, false) => {
                let id = JobId::parse(&id)
                    .ok_or_else(|| invalid_request_error("id: this is not the id of a job"))?;
                Ok((
                    id.group().map(str::to_owned),
                    Some(id.row_key),
                    TargetJobs::One(id.tag),
                ))
            }
            (None, Some(group), false) => {
                options::check_group(&group)?;
                Ok((Some(group.clone()), Some(group), TargetJobs::All))
            }
            _ if command == JobCommand::Cancel => Err(invalid_request_error(
                "give either `id` or `group`; to cancel all jobs, remove the bucket",
            )),
            _ if command == JobCommand::RetryNow => {
                Err(invalid_request_error("give either `id` or `group`"))
            }
            (None, None, true) => Ok((None, None, TargetJobs::All)),
            _ => Err(invalid_request_error(
                "give exactly one of `id`, `group` and `all`",
            )),
        }
    }
}

impl Queues {
    pub async fn list_group_jobs(&self, queue: &Queue, group: &str) -> Result<Jobs, NodeError> {
        options::check_group(group)?;
        let mut row = self.read_row(&queue.row_key(group)?).await?;
        row.advance_to_cluster_time(self.cluster.time_or_local());

        let stages: Vec<_> = row.job_stages().collect();
        let all_jobs = row.jobs.into_iter().chain(row.dead_jobs).enumerate();
        Ok(Jobs {
            jobs: all_jobs
                .map(|(index, job)| JobView::from_stored(group, job, stages.get(index).copied()))
                .collect(),
            next: None,
        })
    }

    pub async fn is_job_dead(&self, queue: &Queue, id: &str) -> Result<bool, NodeError> {
        let id = JobId::parse(id).ok_or_else(corrupt_row_error)?;
        let row = self.read_row(&queue.row_key(&id.row_key)?).await?;
        Ok(row.dead_jobs.iter().any(|job| job.id == id.tag)
            || self.read_archived(queue, &id).await?.is_some())
    }

    /// Returns the group names that contain the phrase, and whether the search stopped early.
    pub async fn find_groups(
        &self,
        queue: &Queue,
        phrase: &Phrase,
    ) -> Result<(BTreeSet<String>, bool), NodeError> {
        let group_of = |key: &[u8]| {
            let key = std::str::from_utf8(key).ok()?;
            let group = archive::group_of_key(key).unwrap_or(key);
            (!group.starts_with(UNGROUPED_PREFIX) && phrase.is_in(group)).then(|| group.to_owned())
        };

        let (page, _) = self
            .kv
            .scan_values(&queue.name, all_keys(), PAGE_GROUPS_MAX, |key, _| {
                group_of(key).is_some()
            })
            .await?;
        Ok((
            page.rows
                .iter()
                .filter_map(|(listed_key, _)| group_of(&listed_key.key))
                .collect(),
            page.resume_after.is_some(),
        ))
    }

    /// Lists the live (not dead) jobs of up to `limit` groups, in two parts:
    ///
    /// 1. the groups that are ready now or within the maximum retry back-off, latest ready time
    ///    first;
    /// 2. all other groups, earliest ready time first.
    ///
    /// Jobs that wait for a retry thus appear before an old backlog, and before jobs that are
    /// scheduled for later days.
    pub async fn list_waiting_jobs(
        &self,
        queue: &Queue,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Jobs, NodeError> {
        let mut cursor = Some(match after.filter(|text| !text.is_empty()) {
            Some(text) => WaitingCursor::parse(text).ok_or_else(invalid_cursor_error)?,
            None => WaitingCursor {
                horizon_ms: self.cluster.earliest_time_ms() + BACKOFF_MS_MAX,
                is_beyond_horizon: false,
                after: None,
            },
        });

        let mut rows = Vec::new();
        while let Some(current_cursor) = cursor.take_if(|_| rows.len() < limit) {
            let page = self
                .indexes
                .query(&queue.name, &current_cursor.query(limit - rows.len()))
                .await?;
            rows.extend(page.rows);

            if page.resume_after.is_some() {
                cursor = Some(WaitingCursor {
                    after: page.resume_after,
                    ..current_cursor
                });
                break;
            }
            cursor = (!current_cursor.is_beyond_horizon).then_some(WaitingCursor {
                is_beyond_horizon: true,
                after: None,
                ..current_cursor
            });
        }

        let mut jobs = Vec::new();
        for (listed_key, object) in &rows {
            let mut row = decode_stored_row(
                object
                    .as_ref()
                    .and_then(|object| object.live_siblings(0).next()),
            )?;
            row.advance_to_cluster_time(self.cluster.time_or_local());

            let key = String::from_utf8_lossy(&listed_key.key);
            let stages: Vec<_> = row.job_stages().collect();
            jobs.extend(
                row.jobs
                    .into_iter()
                    .zip(stages)
                    .map(|(job, stage)| JobView::from_stored(&key, job, Some(stage))),
            );
        }
        Ok(Jobs {
            jobs,
            next: cursor.map(|cursor| cursor.encode()),
        })
    }

    /// Lists the dead jobs of up to `limit` rows, the most recent deaths first.
    pub async fn list_dead_jobs(
        &self,
        queue: &Queue,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Jobs, NodeError> {
        let cursor = cursor.filter(|text| !text.is_empty());
        let cursor = cursor
            .map(|text| codec::from_base64url(text).ok_or_else(invalid_cursor_error))
            .transpose()?;
        let query = Query {
            index_name: DIED_FIELD.to_owned(),
            cursor,
            reverse: true,
            limit,
            with_values: true,
            ..Query::default()
        };
        let page = self.indexes.query(&queue.name, &query).await?;

        let mut jobs = Vec::new();
        for (listed_key, object) in &page.rows {
            let dead_jobs = decode_stored_row(
                object
                    .as_ref()
                    .and_then(|object| object.live_siblings(0).next()),
            )?
            .dead_jobs;
            let key = String::from_utf8_lossy(&listed_key.key);
            let group = archive::group_of_key(&key).unwrap_or(&key);
            jobs.extend(
                dead_jobs
                    .into_iter()
                    .rev()
                    .map(|job| JobView::from_stored(group, job, None)),
            );
        }

        // Remove duplicates: a job is briefly in two rows while it moves to the archive.
        let mut seen_ids = BTreeSet::new();
        jobs.retain(|job| seen_ids.insert(job.id.clone()));
        Ok(Jobs {
            jobs,
            next: page.resume_after.map(|next| codec::base64url(&next)),
        })
    }

    /// Retries, drops or cancels the selected jobs, after checking the caller's access.
    pub async fn apply_command(
        &self,
        caller: &Caller,
        queue_name: &str,
        command: JobCommand,
        selection: JobSelection,
    ) -> Result<JobsChanged, NodeError> {
        let (group, key, target) = selection.parse(command)?;
        check_access(caller, Need::Data, queue_name, group.as_deref())?;
        let queue = self.find_queue(queue_name).await?;
        if command == JobCommand::RetryNow {
            Box::pin(self.control.ensure_format_level(caller, FormatLevel::FOUR)).await?;
        }

        // Audit every command from a console session. For other callers, do not audit cancellations
        // or the deployed app's commands. Programs may cancel jobs as often as they enqueue them,
        // which would flood the audit log.
        if command != JobCommand::Cancel && !caller.is_app() || caller.session.is_some() {
            let (action, description) = match command {
                JobCommand::Retry => (AuditAction::WriteData, "retries dead jobs"),
                JobCommand::DropDead => (AuditAction::DeleteData, "drops dead jobs"),
                JobCommand::Cancel => (AuditAction::DeleteData, "cancels jobs"),
                JobCommand::RetryNow => (AuditAction::WriteData, "retries waiting jobs"),
            };
            // Omit the group's name, which may be personal data.
            let scope_text = match target {
                TargetJobs::One(job) => format!("job {}", String::from(job)),
                TargetJobs::All => key.as_ref().map_or("all", |_| "one group").to_owned(),
            };
            self.control
                .record_audit(
                    caller,
                    action.on_resource(ResourceKind::Bucket, queue_name),
                    format!("{description} of bucket `{queue_name}`: {scope_text}"),
                )
                .await?;
        }

        let result = match key {
            Some(key) => {
                Box::pin(self.apply_to_row_and_archive(&queue, &key, command, target)).await
            }
            None => Box::pin(self.apply_to_all_dead_jobs(&queue, command)).await,
        };
        match result {
            // A retry or drop needs several writes, so it may have been partly applied.
            Err(error)
                if matches!(command, JobCommand::Retry | JobCommand::DropDead)
                    && !matches!(error, NodeError::Corrupt { .. }) =>
            {
                Err(NodeError::OutcomeUnknown {
                    acked_by: Vec::new(),
                })
            }
            result => result,
        }
    }

    /// Retries or drops all dead jobs of the queue, including archived ones.
    async fn apply_to_all_dead_jobs(
        &self,
        queue: &Queue,
        command: JobCommand,
    ) -> Result<JobsChanged, NodeError> {
        let mut total_changes = JobsChanged::default();
        let archived_groups = self.groups_in_archive(queue).await?;
        for group in &archived_groups {
            total_changes.add(
                &self
                    .apply_to_row_and_archive(queue, group, command, TargetJobs::All)
                    .await?,
            );
        }

        // Scan from the newest death to the oldest. A retried job that dies again is then behind
        // the scan's position, so it is not retried twice.
        let mut query = Query {
            index_name: DIED_FIELD.to_owned(),
            reverse: true,
            limit: PAGE_GROUPS_MAX,
            ..Query::default()
        };
        loop {
            let page = self.indexes.query(&queue.name, &query).await?;
            let mut keys: Vec<_> = page
                .rows
                .iter()
                .map(|(listed_key, _)| String::from_utf8_lossy(&listed_key.key).into_owned())
                .collect();
            keys.retain(|key| {
                !archived_groups.contains(key) && archive::group_of_key(key).is_none()
            });

            let row_updates = keys
                .iter()
                .map(|key| self.apply_to_row(queue, key, command, TargetJobs::All));
            for row_changes in &try_join_all(row_updates).await? {
                total_changes.add(row_changes);
            }

            query.cursor = page.resume_after;
            if query.cursor.is_none() {
                return Ok(total_changes);
            }
        }
    }
}
