//! Handles the requests that a running job makes. A put into a full group needs care: the group
//! must not deadlock on its own running job, and the job must not be retried for ever, repeating
//! its earlier puts each time.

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

/// How long a put waits for room in a full group whose [`Reserve`] (extra room for puts by jobs) is
/// used up too.
const GROUP_FULL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(200);
const CONCURRENT_CALLS_MAX: usize = 32;

/// One run of a job of the app.
pub struct JobRun {
    pub job: RunningJob,
    /// Limits the run's concurrent calls to app objects. Without a limit, every run could overload
    /// the same object.
    call_permits: Semaphore,
    /// A hash of each group to which this run has added a job.
    target_groups: Mutex<BTreeSet<Tag>>,
    /// The results that earlier runs of the job have saved.
    saved: JobProgress,
    progress: Mutex<JobProgress>,
    /// A hash of the argument of each `once` key that this run has used.
    arguments: Mutex<BTreeMap<Tag, Tag>>,
    has_cancelled: AtomicBool,
    written_bytes: AtomicU64,
}

impl JobRun {
    pub fn new(job: RunningJob, saved: JobProgress) -> Self {
        Self {
            job,
            call_permits: Semaphore::new(CONCURRENT_CALLS_MAX),
            target_groups: Mutex::default(),
            progress: Mutex::new(saved.clone()),
            saved,
            arguments: Mutex::default(),
            has_cancelled: false.into(),
            written_bytes: 0.into(),
        }
    }

    /// The progress to save, or `None` if this run has added no result.
    pub fn unsaved_progress(&self) -> Option<JobProgress> {
        Some(self.progress.lock().clone()).filter(|progress| *progress != self.saved)
    }

    pub fn add_written_bytes(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Records that this run has cancelled jobs. A cancel frees their idempotency keys, so later
    /// puts of this run must go to the group instead of returning a saved result.
    pub fn record_cancel(&self) {
        self.has_cancelled.store(true, Ordering::Relaxed);
    }

    /// Calls an app object, or returns the result that an earlier run has saved. `once` identifies
    /// the call by class, object id, method, idempotency key and perhaps argument. Only another run
    /// may repeat it with another `argument`.
    pub async fn call(
        &self,
        once: Option<Vec<String>>,
        argument: Option<&str>,
        call: impl Future<Output = Result<String, NodeError>>,
    ) -> Result<String, NodeError> {
        let request = once.map(|once| hash_of(&once));
        let argument = hash_of(&argument);
        if let Some(request) = request
            && *self.arguments.lock().entry(request).or_insert(argument) != argument
        {
            return Err(ObjectError::Refused(Refusal::OnceReused).into());
        }
        if let Some(result) = request.and_then(|request| self.saved.result_of(request)) {
            return Ok(result.to_owned());
        }

        let _permit = self.call_permits.acquire().await;
        let result = call.await?;
        if let Some(request) = request {
            self.progress.lock().add(request, &result);
        }
        Ok(result)
    }
}

fn hash_of(request: &impl Serialize) -> Tag {
    Tag(checksum::sha256_u64(&[
        &serde_json::to_vec(request).unwrap_or_default()
    ]))
}

impl Queues {
    /// Whether this job's group is so full that a put may be waiting for the job to end. For a
    /// worker outside the app the queue is unknown, so this is true of every job that has a group.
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
        self.read_row(&self.by_name(queue).await?.key(group)?)
            .await
            .map(Some)
    }

    pub(super) async fn read_row(&self, key: &IndexKey) -> Result<QueueRow, NodeError> {
        decode_stored_row(self.keys.strong().read(key).await?.as_ref())
    }

    /// Enqueues a job on behalf of a running job. A named put that an earlier run has made returns
    /// its saved id, and a put into a full group may use the group's reserve.
    pub(super) async fn put_from_job(
        &self,
        run: &JobRun,
        queue: &Queue,
        group: &str,
        job: NewJob,
    ) -> Result<Reply, NodeError> {
        let request = job
            .name
            .map(|name| hash_of(&(&queue.name, group, name.0, &job.body)));
        if let Some(id) = request.and_then(|request| run.saved.result_of(request))
            && !run.has_cancelled.load(Ordering::Relaxed)
        {
            return id
                .try_into()
                .map(Reply::Duplicate)
                .map_err(|_no_id| corrupt_row_error());
        }

        let key = queue.key(group)?;
        let group_hash = hash_of(&(&queue.name, group));
        let began = time::mono();
        let mut reserve = Reserve::None;

        let reply = loop {
            match self
                .apply_step(
                    &key,
                    QueueStep::PutByJob(job.clone(), run.job.id.job, reserve),
                )
                .await
            {
                Err(NodeError::GroupFull) if reserve == Reserve::None => {
                    reserve = self.choose_reserve(run, &key, group_hash).await?
                }
                // Return a permanent error. A transient one would refund the try, and the job would
                // retry for ever.
                Err(NodeError::GroupFull)
                    if began.elapsed() > GROUP_FULL_TIMEOUT
                        || run.job.blocks_group(&queue.name, Some(group)) =>
                {
                    return Err(Reason::Full
                        .because("this job puts more jobs into a group than its reserve holds")
                        .into());
                }
                Err(NodeError::GroupFull) => tokio::time::sleep(RETRY_AFTER).await,
                reply => break reply?,
            }
        };

        if reply.is_a_change() && !group.starts_with(UNGROUPED_PREFIX) {
            run.target_groups.lock().insert(group_hash);
        }
        if let (Some(request), Reply::Put(id) | Reply::Duplicate(id)) = (request, &reply) {
            run.progress.lock().add(request, &String::from(*id));
        }
        Ok(reply)
    }

    /// Chooses how far a put may overfill the group at `key`. Fails with [`NodeError::GroupFull`]
    /// if the job can simply run later.
    async fn choose_reserve(
        &self,
        run: &JobRun,
        key: &IndexKey,
        group_hash: Tag,
    ) -> Result<Reserve, NodeError> {
        if let Some(own_group) = self.read_group_row(&run.job).await?
            && own_group.fill_level() >= self.read_row(key).await?.fill_level()
        {
            return Ok(Reserve::Double);
        }
        if run.target_groups.lock().contains(&group_hash) {
            Ok(Reserve::Single)
        } else {
            Err(NodeError::GroupFull)
        }
    }
}
