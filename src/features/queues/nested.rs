//! Handles the requests made by a job that runs in the deployed app. Such a job can call the app's
//! stateful objects, and can enqueue (*put*) further jobs.
//!
//! A group is a sequence of jobs that run in order, and has a size limit. When a job puts into a
//! full group, neither waiting nor failing is safe. Waiting deadlocks if the running job belongs to
//! that group. Failing may retry the job forever, and each retry repeats the job's earlier puts. A
//! group therefore has a [`Reserve`]: extra room that only puts by jobs may use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::orders::decode_stored_row;
use super::{Queue, Queues, corrupt_row_error};
use ringfort_base::{checksum, time};
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::turn::Refusal;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::queue::UNGROUPED_PREFIX;
use ringfort_proto::queue::id::{RunningJob, Tag};
use ringfort_proto::queue::progress::JobProgress;
use ringfort_proto::queue::row::QueueRow;
use ringfort_proto::queue::step::{NewJob, QueueStep, Reply, Reserve};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;

/// How long a put waits for room when both the group and its [`Reserve`] are full.
const GROUP_FULL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const CONCURRENT_CALLS_MAX: usize = 32;

/// The state of one attempt to run a job in the app.
pub struct JobRun {
    pub job: RunningJob,
    /// Limits the run's concurrent calls to app objects. Without a limit, many concurrent runs
    /// could overload one object.
    call_permits: Semaphore,
    /// Hashes that identify the groups in which this run has enqueued a job.
    target_group_hashes: Mutex<BTreeSet<Tag>>,
    /// The results of idempotent calls and puts, as saved by earlier runs of the job.
    saved_progress: JobProgress,
    /// The saved results, plus those that this run has added.
    progress: Mutex<JobProgress>,
    /// For each idempotent call of this run, maps the hash of its `call_identity` to the hash of
    /// its argument. See [`Self::call_object`].
    argument_hashes: Mutex<BTreeMap<Tag, Tag>>,
    has_cancelled_jobs: AtomicBool,
    written_bytes: AtomicU64,
}

impl JobRun {
    pub fn new(job: RunningJob, saved_progress: JobProgress) -> Self {
        Self {
            job,
            call_permits: Semaphore::new(CONCURRENT_CALLS_MAX),
            target_group_hashes: Mutex::default(),
            progress: Mutex::new(saved_progress.clone()),
            saved_progress,
            argument_hashes: Mutex::default(),
            has_cancelled_jobs: false.into(),
            written_bytes: 0.into(),
        }
    }

    /// The progress to save, or `None` if this run has added no result.
    pub fn unsaved_progress(&self) -> Option<JobProgress> {
        Some(self.progress.lock().clone()).filter(|progress| *progress != self.saved_progress)
    }

    pub fn add_written_bytes(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Records that this run has cancelled jobs. Cancelling a job frees its idempotency key, so a
    /// later put with that key must enqueue a new job. The run's later puts therefore ignore the
    /// job ids in `saved_progress`.
    pub fn record_cancel(&self) {
        self.has_cancelled_jobs.store(true, Ordering::Relaxed);
    }

    /// Calls an app object, or returns the result that an earlier run has saved.
    ///
    /// `call_identity` is set for an idempotent call. It holds the object's class and id, the
    /// method, the idempotency key and optionally the argument. Within one run, reusing an identity
    /// with a different `argument` is an error.
    pub async fn call_object(
        &self,
        call_identity: Option<Vec<String>>,
        argument: Option<&str>,
        call: impl Future<Output = Result<String, NodeError>>,
    ) -> Result<String, NodeError> {
        let identity_hash = call_identity.map(|call_identity| hash_of(&call_identity));
        let argument_hash = hash_of(&argument);
        if let Some(identity_hash) = identity_hash
            && *self
                .argument_hashes
                .lock()
                .entry(identity_hash)
                .or_insert(argument_hash)
                != argument_hash
        {
            return Err(ObjectError::Refused(Refusal::OnceKeyReused).into());
        }
        if let Some(result) =
            identity_hash.and_then(|identity_hash| self.saved_progress.result_of(identity_hash))
        {
            return Ok(result.to_owned());
        }

        let _permit = self.call_permits.acquire().await;
        let result = call.await?;
        if let Some(identity_hash) = identity_hash {
            self.progress.lock().add(identity_hash, &result);
        }
        Ok(result)
    }
}

fn hash_of(value: &impl Serialize) -> Tag {
    Tag(checksum::sha256_u64(&[
        &serde_json::to_vec(value).unwrap_or_default()
    ]))
}

impl Queues {
    /// Whether `job`'s group is nearly full, so that a put into it may have to wait for `job` to
    /// end. If `job` runs in an external worker, its queue is unknown, so its group is assumed to
    /// be nearly full.
    pub async fn may_block_puts(&self, job: &RunningJob) -> Result<bool, NodeError> {
        Ok(self
            .read_group_row(job)
            .await?
            .map_or(job.id.group().is_some(), |row| row.may_refuse_puts()))
    }

    async fn read_group_row(&self, job: &RunningJob) -> Result<Option<QueueRow>, NodeError> {
        let Some((queue, group)) = job.queue.as_deref().zip(job.id.group()) else {
            return Ok(None);
        };
        self.read_row(&self.find_queue(queue).await?.row_key(group)?)
            .await
            .map(Some)
    }

    pub(super) async fn read_row(&self, key: &IndexKey) -> Result<QueueRow, NodeError> {
        decode_stored_row(self.kv.strong().read(key).await?.as_ref())
    }

    /// Enqueues a job on behalf of a running job. A put into a full group may use the group's
    /// reserve.
    ///
    /// If an earlier run performed the same idempotent put, returns the saved job id instead,
    /// unless this run has cancelled jobs.
    pub(super) async fn put_from_job(
        &self,
        run: &JobRun,
        queue: &Queue,
        group: &str,
        new_job: NewJob,
    ) -> Result<Reply, NodeError> {
        let request_hash = new_job
            .idempotency_key
            .map(|op_id| hash_of(&(&queue.name, group, op_id.0, &new_job.body)));
        if let Some(id) =
            request_hash.and_then(|request_hash| run.saved_progress.result_of(request_hash))
            && !run.has_cancelled_jobs.load(Ordering::Relaxed)
        {
            return id
                .try_into()
                .map(Reply::Duplicate)
                .map_err(|_parse_error| corrupt_row_error());
        }

        let key = queue.row_key(group)?;
        let group_hash = hash_of(&(&queue.name, group));
        let started_at = time::mono();
        let mut reserve = Reserve::None;

        let reply = loop {
            match self
                .apply_step(
                    &key,
                    QueueStep::PutByJob(new_job.clone(), run.job.id.tag, reserve),
                )
                .await
            {
                Err(NodeError::JobGroupFull) if reserve == Reserve::None => {
                    reserve = self.choose_reserve(run, &key, group_hash).await?
                }
                // Return a permanent error, not the transient `JobGroupFull`. A run that fails with
                // a transient error does not count as an attempt, so the job would be retried
                // forever.
                Err(NodeError::JobGroupFull)
                    if started_at.elapsed() > GROUP_FULL_TIMEOUT
                        || run.job.blocks_group(&queue.name, Some(group)) =>
                {
                    return Err(Reason::Full
                        .because("this job puts more jobs into a group than its reserve holds")
                        .into());
                }
                Err(NodeError::JobGroupFull) => tokio::time::sleep(RETRY_DELAY).await,
                reply => break reply?,
            }
        };

        if reply.is_a_change() && !group.starts_with(UNGROUPED_PREFIX) {
            run.target_group_hashes.lock().insert(group_hash);
        }
        if let (Some(request_hash), Reply::Put(id) | Reply::Duplicate(id)) = (request_hash, &reply)
        {
            run.progress.lock().add(request_hash, &String::from(*id));
        }
        Ok(reply)
    }

    /// Chooses how much reserve a put may use in the full target group at `key`.
    ///
    /// If the running job can safely be retried later, grants no reserve and fails with
    /// [`NodeError::JobGroupFull`].
    async fn choose_reserve(
        &self,
        run: &JobRun,
        key: &IndexKey,
        group_hash: Tag,
    ) -> Result<Reserve, NodeError> {
        if let Some(running_job_row) = self.read_group_row(&run.job).await?
            && running_job_row.fill_level() >= self.read_row(key).await?.fill_level()
        {
            // The running job's own group is at least as full as the target. Without this reserve,
            // jobs in two full groups could deadlock, each waiting for room in the other's group.
            return Ok(Reserve::Double);
        }
        if run.target_group_hashes.lock().contains(&group_hash) {
            // This run has already put into the group, and a retry would repeat that put.
            Ok(Reserve::Single)
        } else {
            Err(NodeError::JobGroupFull)
        }
    }
}
