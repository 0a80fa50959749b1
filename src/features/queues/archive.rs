//! Moves dead (expired or permanently failed) jobs into the [`archive`], and retries or deletes
//! archived jobs. A group is a sequence of jobs that share one row (stored value). The group's row
//! retains only its latest dead jobs. The archive stores each older dead job in a separate row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use futures_util::future::try_join_all;

use super::orders::{JobsChanged, decode_stored_row};
use super::{Queue, Queues, corrupt_row_error};
use crate::kv_requests::{forward_range, put_action};
use ringfort_base::codec::Blob;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map::JSON_CONTENT_TYPE;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Condition, Object, Sibling};
use ringfort_proto::paxos::operation::{Operation, etag};
use ringfort_proto::queue::id::{JobId, Tag};
use ringfort_proto::queue::row::{Job, QueueRow};
use ringfort_proto::queue::step::{JobCommand, QueueStep, Reply, TargetJobs};
use ringfort_proto::queue::{GROUP_JOBS_MAX, UNGROUPED_PREFIX, archive};
use ringfort_runtime::error::NodeError;

/// The most archive rows that are written concurrently.
const CONCURRENT_COPIES_MAX: usize = 32;
/// The most archive rows that a scan reads at once.
const PAGE_ROWS: usize = 256;

pub(super) struct ArchivedJob {
    key: IndexKey,
    version: Dot,
    job: Job,
}

impl ArchivedJob {
    fn decode(key: IndexKey, value: Option<&Sibling>) -> Result<Option<Self>, NodeError> {
        let job = decode_stored_row(value)?.dead_jobs.pop();
        let (Some(job), Some(value)) = (job, value) else {
            return Ok(None);
        };
        Ok(Some(Self {
            key,
            version: value.dot,
            job,
        }))
    }
}

impl Queues {
    /// If `key` holds a group, moves the group's excess dead jobs to the archive. If `key` holds an
    /// archived job, deletes the job once its retention period has ended.
    pub(super) async fn archive_or_purge(&self, key: &IndexKey) -> Result<(), NodeError> {
        let key_text = str::from_utf8(key.user_key()).map_err(|_not_utf8| corrupt_row_error())?;
        if key_text.starts_with(UNGROUPED_PREFIX) && archive::group_of_key(key_text).is_none() {
            return Ok(());
        }

        let value = self.kv.strong().read(key).await?;
        let row = decode_stored_row(value.as_ref())?;

        if self.has_outlived_retention(key, &row)
            && let Some(archived_job) = ArchivedJob::decode(key.clone(), value.as_ref())?
        {
            self.purged_job_count.fetch_add(
                self.delete_archived(&archived_job).await?.into(),
                Ordering::Relaxed,
            );
        }

        for jobs in row.jobs_to_archive().chunks(CONCURRENT_COPIES_MAX) {
            try_join_all(
                jobs.iter()
                    .map(|job| self.copy_to_archive(key, key_text, job)),
            )
            .await?;
            self.apply_step(
                key,
                QueueStep::Evict(jobs.iter().map(Job::fingerprint).collect()),
            )
            .await?;
        }
        Ok(())
    }

    /// Whether the row is an archived job whose retention period has ended.
    pub(super) fn has_outlived_retention(&self, key: &IndexKey, row: &QueueRow) -> bool {
        if !key
            .user_key()
            .starts_with(archive::ARCHIVE_KEY_PREFIX.as_bytes())
        {
            return false;
        }
        let Some(died_ms) = row.last_death_ms else {
            return false;
        };
        // Use the earlier of the cluster's shared time and this node's clock, not counting recent
        // forward jumps. A clock jump then deletes nothing early.
        archive::has_expired(
            died_ms,
            self.cluster
                .earliest_time_ms()
                .min(self.clock.time_for_removal().now_ms_for(died_ms)),
        )
    }

    /// Copies a dead job to the archive. Like completing or failing a job, this is allowed even
    /// when disk space is low.
    async fn copy_to_archive(
        &self,
        group_key: &IndexKey,
        group: &str,
        job: &Job,
    ) -> Result<(), NodeError> {
        let id = JobId {
            tag: job.id,
            row_key: group.to_owned(),
        };
        let key = Key::new(archive::job_key(&id).into())?;
        let row = archive::archive_row(job.clone());
        let body = Blob(row.encode().ok_or_else(corrupt_row_error)?.into());

        let write = Operation::Write {
            action: put_action(JSON_CONTENT_TYPE, body),
            condition: Condition::None,
            idempotency_key: None,
        };
        self.kv
            .strong()
            .write(&IndexKey::new(group_key.bucket(), &key), write)
            .await
            .map(drop)
    }

    /// Deletes an archived job. Returns false if its row has changed, for example because the job
    /// was retried and has died again.
    async fn delete_archived(&self, archived_job: &ArchivedJob) -> Result<bool, NodeError> {
        let condition = Condition::MatchesEtag(vec![etag(archived_job.version)]);
        let delete = Operation::Write {
            action: Action::Delete,
            condition,
            idempotency_key: None,
        };
        match self.kv.strong().write(&archived_job.key, delete).await {
            Err(NodeError::Refused(Refusal::ConditionFailed)) => Ok(false),
            result => result.map(|_| true),
        }
    }

    pub(super) async fn read_archived(
        &self,
        queue: &Queue,
        id: &JobId,
    ) -> Result<Option<ArchivedJob>, NodeError> {
        if id.group().is_none() {
            return Ok(None);
        }
        let key = queue.row_key(&archive::job_key(id))?;
        let value = self.kv.strong().read(&key).await?;
        ArchivedJob::decode(key, value.as_ref())
    }

    /// Calls `visit` with the group name and the job, for each archived job whose key starts with
    /// `prefix`. Stops when `visit` returns false.
    async fn visit_archive(
        &self,
        queue: &Queue,
        prefix: String,
        after_key: Vec<u8>,
        visit: &mut (dyn FnMut(&str, ArchivedJob) -> bool + Send),
    ) -> Result<(), NodeError> {
        let mut decode_result = Ok(());
        let visit_row = |key: &[u8], object: &Object| {
            let key = String::from_utf8_lossy(key);
            match queue
                .row_key(&key)
                .and_then(|key| ArchivedJob::decode(key, object.live_siblings(0).next()))
            {
                Ok(decoded) => match (archive::group_of_key(&key), decoded) {
                    (Some(group), Some(archived_job)) => visit(group, archived_job),
                    _ => true,
                },
                Err(error) => {
                    decode_result = Err(error);
                    false
                }
            }
        };
        self.kv
            .visit_objects(
                queue.id,
                forward_range(prefix, after_key),
                PAGE_ROWS,
                visit_row,
            )
            .await?;
        decode_result
    }

    pub(super) async fn groups_in_archive(
        &self,
        queue: &Queue,
    ) -> Result<BTreeSet<String>, NodeError> {
        let mut groups = BTreeSet::new();
        let mut collect_group = |group: &str, _| {
            groups.insert(group.to_owned());
            true
        };
        self.visit_archive(
            queue,
            archive::ARCHIVE_KEY_PREFIX.to_owned(),
            Vec::new(),
            &mut collect_group,
        )
        .await?;
        Ok(groups)
    }

    /// Applies a [`JobCommand`] to the row at `key` and to that group's archived jobs.
    pub(super) async fn apply_to_row_and_archive(
        &self,
        queue: &Queue,
        key: &str,
        command: JobCommand,
        target: TargetJobs,
    ) -> Result<JobsChanged, NodeError> {
        match (command, target) {
            (JobCommand::Cancel | JobCommand::RetryNow, _) => {
                self.apply_to_row(queue, key, command, target).await
            }
            (JobCommand::Retry, TargetJobs::All) => self.retry_group(queue, key).await,
            (JobCommand::DropDead, TargetJobs::All) => {
                let row_changes = self.apply_to_row(queue, key, command, target).await?;
                Ok(JobsChanged {
                    changed_count: row_changes.changed_count
                        + self.drop_archived(queue, key).await?,
                    still_dead_count: 0,
                })
            }
            (_, TargetJobs::One(job)) => self.apply_to_one_job(queue, key, job, command).await,
        }
    }

    /// Retries or drops one dead job, whether it is in its group's row or in the archive.
    async fn apply_to_one_job(
        &self,
        queue: &Queue,
        key: &str,
        job_tag: Tag,
        command: JobCommand,
    ) -> Result<JobsChanged, NodeError> {
        // Check the group's row before the archive. Archiving moves a job from the row to the
        // archive, so this order cannot miss a job that is being archived.
        let mut changes = self
            .apply_to_row(queue, key, command, TargetJobs::One(job_tag))
            .await?;
        let id = JobId {
            tag: job_tag,
            row_key: key.to_owned(),
        };
        let Some(archived_job) = self.read_archived(queue, &id).await? else {
            return Ok(changes);
        };

        if command == JobCommand::Retry {
            changes = self
                .apply_command_step(
                    queue,
                    key,
                    QueueStep::RetryArchived(archived_job.job.to_json()),
                )
                .await?;
        }
        if changes.still_dead_count == 0 && self.delete_archived(&archived_job).await? {
            changes.changed_count = 1;
        }
        Ok(changes)
    }

    /// Applies a [`JobCommand`] only to the row at `key`. Archived jobs are unaffected.
    pub(super) async fn apply_to_row(
        &self,
        queue: &Queue,
        key: &str,
        command: JobCommand,
        target: TargetJobs,
    ) -> Result<JobsChanged, NodeError> {
        self.apply_command_step(queue, key, QueueStep::Command(command, target))
            .await
    }

    /// Applies a step (one atomic change) that retries, drops or cancels jobs in the row at `key`.
    async fn apply_command_step(
        &self,
        queue: &Queue,
        key: &str,
        step: QueueStep,
    ) -> Result<JobsChanged, NodeError> {
        let Reply::CommandApplied {
            changed_count,
            still_dead_count,
        } = self.apply_step(&queue.row_key(key)?, step).await?
        else {
            return Err(NodeError::Unconfirmed);
        };
        Ok(JobsChanged {
            changed_count,
            still_dead_count,
        })
    }

    async fn drop_archived(&self, queue: &Queue, group: &str) -> Result<usize, NodeError> {
        let mut dropped_count = 0;
        let mut after_key = Vec::new();
        loop {
            let mut page = Vec::new();
            let mut add_to_page = |job_group: &str, archived_job| {
                if job_group == group {
                    page.push(archived_job);
                }
                page.len() < PAGE_ROWS
            };
            self.visit_archive(
                queue,
                archive::group_prefix(group),
                after_key,
                &mut add_to_page,
            )
            .await?;

            let delete_results = try_join_all(
                page.iter()
                    .map(|archived_job| self.delete_archived(archived_job)),
            )
            .await?;
            dropped_count += delete_results
                .into_iter()
                .filter(|is_deleted| *is_deleted)
                .count();
            let Some(last_job) = page.get(PAGE_ROWS - 1) else {
                return Ok(dropped_count);
            };
            after_key = last_job.key.user_key().to_vec();
        }
    }

    /// Retries a group's dead jobs in their original enqueue order, until the group is full.
    async fn retry_group(&self, queue: &Queue, group: &str) -> Result<JobsChanged, NodeError> {
        // Finish any pending archiving first. A job that moved to the archive during the retry
        // would be retried out of order.
        let key = queue.row_key(group)?;
        self.archive_or_purge(&key).await?;

        let mut oldest_jobs = BTreeMap::new();
        let mut dead_count = 0;
        let mut keep_if_among_oldest = |job_group: &str, archived_job: ArchivedJob| {
            if job_group == group {
                dead_count += 1;
                oldest_jobs.insert(
                    (
                        archived_job.job.enqueued_ms,
                        archived_job.job.sequence_number,
                        archived_job.job.id,
                    ),
                    Some(archived_job),
                );
            }
            if oldest_jobs.len() > GROUP_JOBS_MAX {
                oldest_jobs.pop_last();
            }
            true
        };
        self.visit_archive(
            queue,
            archive::group_prefix(group),
            Vec::new(),
            &mut keep_if_among_oldest,
        )
        .await?;
        if oldest_jobs.is_empty() {
            return self
                .apply_to_row(queue, group, JobCommand::Retry, TargetJobs::All)
                .await;
        }

        for job in self.read_row(&key).await?.dead_jobs {
            // A job may be in both the row and the archive. Count it only once.
            let archived_job = oldest_jobs
                .entry((job.enqueued_ms, job.sequence_number, job.id))
                .or_default();
            if archived_job.is_none() {
                dead_count += 1;
            }
        }

        let mut retried_count = 0;
        for ((.., job_tag), archived_job) in oldest_jobs.into_iter().take(GROUP_JOBS_MAX) {
            let changes = match &archived_job {
                Some(archived_job) => {
                    self.apply_command_step(
                        queue,
                        group,
                        QueueStep::RetryArchived(archived_job.job.to_json()),
                    )
                    .await?
                }
                None => {
                    self.apply_to_one_job(queue, group, job_tag, JobCommand::Retry)
                        .await?
                }
            };
            if changes.still_dead_count > 0 {
                break;
            }

            retried_count += 1;
            if let Some(archived_job) = &archived_job {
                self.delete_archived(archived_job).await?;
            }
        }
        Ok(JobsChanged {
            changed_count: retried_count,
            still_dead_count: dead_count - retried_count,
        })
    }
}
