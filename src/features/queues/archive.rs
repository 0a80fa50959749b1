//! Moves dead jobs (those that have failed for good) into the [`archive`] and out of it. The jobs
//! of a group, which run in order, share one row (stored value). That row keeps only the latest
//! dead jobs; the archive stores each older dead job in a separate row.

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
const PAGE_ROWS: usize = 256;

pub(super) struct ArchivedJob {
    key: IndexKey,
    version: Dot,
    job: Job,
}

impl ArchivedJob {
    fn decode(key: IndexKey, value: Option<&Sibling>) -> Result<Option<Self>, NodeError> {
        let job = decode_stored_row(value)?.dead.pop();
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
    /// Archives the excess dead jobs of the group at `key`. If `key` holds an archived job instead,
    /// deletes that job once its retention period has ended.
    pub(super) async fn archive_or_purge(&self, key: &IndexKey) -> Result<(), NodeError> {
        let name = str::from_utf8(key.user_key()).map_err(|_not_utf8| corrupt_row_error())?;
        if name.starts_with(UNGROUPED_PREFIX) && archive::group_of(name).is_none() {
            return Ok(());
        }

        let value = self.kv.strong().read(key).await?;
        let row = decode_stored_row(value.as_ref())?;

        if self.has_outlived_retention(key, &row)
            && let Some(archived_job) = ArchivedJob::decode(key.clone(), value.as_ref())?
        {
            self.purged_jobs.fetch_add(
                self.delete_archived(&archived_job).await?.into(),
                Ordering::Relaxed,
            );
        }

        for jobs in row.jobs_to_archive().chunks(CONCURRENT_COPIES_MAX) {
            try_join_all(jobs.iter().map(|job| self.copy_to_archive(key, name, job))).await?;
            self.apply_step(
                key,
                QueueStep::Evict(jobs.iter().map(Job::fingerprint).collect()),
            )
            .await?;
        }
        Ok(())
    }

    /// Whether the row is an archived job whose retention period has ended. Both the cluster time
    /// and the recent history of this node's clock must confirm that, so that a clock jump deletes
    /// nothing early.
    pub(super) fn has_outlived_retention(&self, key: &IndexKey, row: &QueueRow) -> bool {
        if !key
            .user_key()
            .starts_with(archive::ARCHIVE_KEY_PREFIX.as_bytes())
        {
            return false;
        }
        let Some(died_ms) = row.died else {
            return false;
        };
        archive::has_expired(
            died_ms,
            self.cluster
                .earliest_time_ms()
                .min(self.clock.time_for_removal().now_ms_for(died_ms)),
        )
    }

    /// Copies a dead job to the archive. This write is allowed even when disk space is low, as is a
    /// worker's report on a job.
    async fn copy_to_archive(
        &self,
        group_key: &IndexKey,
        group: &str,
        job: &Job,
    ) -> Result<(), NodeError> {
        let id = JobId {
            job: job.id,
            key: group.to_owned(),
        };
        let key = Key::new(archive::key_of(&id).into())?;
        let row = archive::row_of(job.clone());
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
            outcome => outcome.map(|_| true),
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
        let key = queue.row_key(&archive::key_of(id))?;
        let value = self.kv.strong().read(&key).await?;
        ArchivedJob::decode(key, value.as_ref())
    }

    /// Visits each archived job whose key starts with `prefix`, together with its group, until
    /// `visit` returns false.
    async fn visit_archive(
        &self,
        queue: &Queue,
        prefix: String,
        after: Vec<u8>,
        visit: &mut (dyn FnMut(&str, ArchivedJob) -> bool + Send),
    ) -> Result<(), NodeError> {
        let mut outcome = Ok(());
        let visit_row = |key: &[u8], object: &Object| {
            let key = String::from_utf8_lossy(key);
            match queue
                .row_key(&key)
                .and_then(|key| ArchivedJob::decode(key, object.live_siblings(0).next()))
            {
                Ok(decoded) => match (archive::group_of(&key), decoded) {
                    (Some(group), Some(archived_job)) => visit(group, archived_job),
                    _ => true,
                },
                Err(error) => {
                    outcome = Err(error);
                    false
                }
            }
        };
        self.kv
            .visit_objects(queue.id, forward_range(prefix, after), PAGE_ROWS, visit_row)
            .await?;
        outcome
    }

    pub(super) async fn groups_in_archive(
        &self,
        queue: &Queue,
    ) -> Result<BTreeSet<String>, NodeError> {
        let mut groups = BTreeSet::new();
        let mut collect = |group: &str, _| {
            groups.insert(group.to_owned());
            true
        };
        self.visit_archive(
            queue,
            archive::ARCHIVE_KEY_PREFIX.to_owned(),
            Vec::new(),
            &mut collect,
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
            (JobCommand::Drop, TargetJobs::All) => {
                let row_changes = self.apply_to_row(queue, key, command, target).await?;
                Ok(JobsChanged {
                    jobs: row_changes.jobs + self.drop_archived(queue, key).await?,
                    left: 0,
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
        job: Tag,
        command: JobCommand,
    ) -> Result<JobsChanged, NodeError> {
        // Try the group's row first, so that a job which is archived concurrently is not missed.
        let mut changes = self
            .apply_to_row(queue, key, command, TargetJobs::One(job))
            .await?;
        let id = JobId {
            job,
            key: key.to_owned(),
        };
        let Some(archived_job) = self.read_archived(queue, &id).await? else {
            return Ok(changes);
        };

        if command == JobCommand::Retry {
            changes = self
                .apply_command_step(queue, key, QueueStep::Revive(archived_job.job.to_json()))
                .await?;
        }
        if changes.left == 0 && self.delete_archived(&archived_job).await? {
            changes.jobs = 1;
        }
        Ok(changes)
    }

    /// Applies a [`JobCommand`] to the row at `key`, and not to the archive.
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
        let Reply::CommandApplied { jobs, still_dead } =
            self.apply_step(&queue.row_key(key)?, step).await?
        else {
            return Err(NodeError::Unknown);
        };
        Ok(JobsChanged {
            jobs,
            left: still_dead,
        })
    }

    async fn drop_archived(&self, queue: &Queue, group: &str) -> Result<usize, NodeError> {
        let mut dropped_count = 0;
        let mut after = Vec::new();
        loop {
            let mut page = Vec::new();
            let mut collect = |job_group: &str, archived_job| {
                if job_group == group {
                    page.push(archived_job);
                }
                page.len() < PAGE_ROWS
            };
            self.visit_archive(queue, archive::prefix_of(group), after, &mut collect)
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
            let Some(last) = page.get(PAGE_ROWS - 1) else {
                return Ok(dropped_count);
            };
            after = last.key.user_key().to_vec();
        }
    }

    /// Retries as many dead jobs as fit into the group, in the order in which they were enqueued.
    async fn retry_group(&self, queue: &Queue, group: &str) -> Result<JobsChanged, NodeError> {
        // Finish archiving first, because jobs that are archived during the retry would be retried
        // out of order.
        let key = queue.row_key(group)?;
        self.archive_or_purge(&key).await?;

        let mut oldest_jobs = BTreeMap::new();
        let mut dead_count = 0;
        let mut collect = |job_group: &str, archived_job: ArchivedJob| {
            if job_group == group {
                dead_count += 1;
                oldest_jobs.insert(
                    (
                        archived_job.job.put,
                        archived_job.job.place,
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
        self.visit_archive(queue, archive::prefix_of(group), Vec::new(), &mut collect)
            .await?;
        if oldest_jobs.is_empty() {
            return self
                .apply_to_row(queue, group, JobCommand::Retry, TargetJobs::All)
                .await;
        }

        for job in self.read_row(&key).await?.dead {
            // A job whose archived copy is in `oldest_jobs` was already counted above.
            let archived_job = oldest_jobs.entry((job.put, job.place, job.id)).or_default();
            if archived_job.is_none() {
                dead_count += 1;
            }
        }

        let mut retried_count = 0;
        for ((.., id), archived_job) in oldest_jobs.into_iter().take(GROUP_JOBS_MAX) {
            let changes = match &archived_job {
                Some(archived_job) => {
                    self.apply_command_step(
                        queue,
                        group,
                        QueueStep::Revive(archived_job.job.to_json()),
                    )
                    .await?
                }
                None => {
                    self.apply_to_one_job(queue, group, id, JobCommand::Retry)
                        .await?
                }
            };
            if changes.left > 0 {
                break;
            }

            retried_count += 1;
            if let Some(archived_job) = &archived_job {
                self.delete_archived(archived_job).await?;
            }
        }
        Ok(JobsChanged {
            jobs: retried_count,
            left: dead_count - retried_count,
        })
    }
}
