//! Job queues. This file enqueues jobs and handles the workers' reports on them.
//! [`ringfort_proto::queue`] explains the protocol.
//!
//! - A *group* is a sequence of jobs that run in order.
//! - A *row* is the stored value that holds the jobs of one group.
//! - A *step* is one atomic change of a row.
//! - A *put* enqueues a job, and a *take* is a worker's request to lease jobs.
//! - A *dead* job has expired or failed permanently.
//!
//! Among the submodules, `take` leases jobs, `offers` finds the rows with ready jobs, `counts`
//! counts jobs for the console and the alarms, and `orders` applies operator commands.

mod archive;
mod blocked;
mod charges;
mod counts;
// Handles the requests that a running job makes, such as enqueuing further jobs.
pub mod nested;
mod offers;
pub mod orders;
pub mod take;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::due::DueRowIndex;
use crate::errors::corrupt_error;
use crate::indexes::Indexes;
use crate::watch::Watches;
use nested::JobRun;
use ringfort_base::id::{BucketId, NodeId, OpId};
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::{checksum, rng};
use ringfort_kv::Keys;
use ringfort_observe::outcomes::{JOB_ATTEMPTS, NEW_JOBS, SeriesKind, SeriesResult};
use ringfort_proto::access::fleet::AccessTarget;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::message::{Request, Response};
use ringfort_proto::queue::id::{JobId, Receipt, Tag};
use ringfort_proto::queue::options::{self, JobOptions};
use ringfort_proto::queue::request::{JobCounts, QueueRequest, QueueResponse};
use ringfort_proto::queue::row::QueueRow;
use ringfort_proto::queue::step::{LeaseTerms, NewJob, QueueStep, Reply, Report};
use ringfort_proto::queue::{ERROR_BYTES_MAX, UNGROUPED_PREFIX};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes::Outcome;
use ringfort_runtime::outcomes::OutcomeCounters;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use view::PutJobResponse;

/// This many bytes of a row do not count against the write quota of a client device. The rest of
/// the row does, because each step rewrites the whole row.
pub const UNCHARGED_ROW_BYTES: usize = 16 << 10;

pub struct Queues {
    control: Arc<Control>,
    outcome_metrics: Arc<OutcomeCounters>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    clock: Arc<WallClock>,
    permits: Arc<Permits>,
    stopping: ShutdownSignal,
    kv: Keys,
    watches: Arc<Watches>,
    indexes: Arc<Indexes>,
    /// Finds the rows that have an expired timer, such as a lease timeout.
    due_row_index: DueRowIndex,
    queues_by_id: Mutex<BTreeMap<BucketId, Arc<Queue>>>,
    /// The latest cluster-wide job counts of each queue.
    latest_counts: Mutex<BTreeMap<String, JobCounts>>,
    /// For each queue, the group in which a delayed first job blocks the most other jobs. Covers
    /// only the partitions whose jobs this node counts.
    blocked_groups: Mutex<BTreeMap<String, blocked::BlockedGroup>>,
    /// The queues that raise no dead-job alarm, because the deployed app handles their dead jobs
    /// promptly.
    queues_with_dead_handler: Mutex<BTreeSet<String>>,
    /// The client devices that have exceeded their write quota. Their waiting jobs are deferred.
    over_quota_devices: charges::Debtors,
    enqueued_job_count: AtomicU64,
    leased_job_count: AtomicU64,
    failed_attempt_count: AtomicU64,
    released_lease_count: AtomicU64,
    /// The number of archived jobs that this node has deleted after their retention period.
    purged_job_count: AtomicU64,
}

/// What this node keeps in memory for one queue. None of this state has to survive a restart.
pub struct Queue {
    name: String,
    id: BucketId,
    /// The state with which this node finds ready rows to offer to workers.
    offer_state: tokio::sync::Mutex<offers::OfferState>,
    /// The nodes that replicate the queue.
    owners: Mutex<Arc<offers::Owners>>,
    /// Only one waiting take at a time polls the replicas. That take holds this lock, and the other
    /// takes wait for the lock.
    poller: tokio::sync::Mutex<take::Poller>,
    waiting_take_count: AtomicUsize,
    /// Spreads takes over the replicas.
    round_robin_counter: AtomicU64,
    /// When a worker last polled this node for a job, by the cluster's shared clock.
    last_poll_ms: AtomicU64,
    cached_scan: Arc<tokio::sync::Mutex<Option<counts::CachedScan>>>,
}

impl Queue {
    fn row_key(&self, group_name: &str) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(self.id, &Key::new(group_name.into())?))
    }
}

/// Checks the caller's access, treating the group's name as a key. A request needs access to the
/// whole queue if it has no group or comes from the deployed app.
pub fn check_access(
    caller: &Caller,
    required_permission: Need,
    queue_name: &str,
    group: Option<&str>,
) -> Result<(), NodeError> {
    let (target, reason) = match group {
        _ if caller.is_app() => (AccessTarget::Prefix(b""), "this queue is outside"),
        Some(group) => (AccessTarget::Key(group.as_bytes()), "this group is outside"),
        None => (
            AccessTarget::Prefix(b""),
            "without a `group` this needs the whole queue",
        ),
    };

    caller.check(required_permission)?;
    if caller.may_access(required_permission, queue_name, target) {
        Ok(())
    } else {
        Err(caller.outside_areas_error(reason))
    }
}

/// Converts `NoSuchBucket` to `NoSuchQueue`. A queue is a bucket, but the `NoSuchBucket` message
/// would advise creating an ordinary bucket.
fn as_queue_error(name: &str, error: NodeError) -> NodeError {
    if matches!(error, NodeError::NoSuchBucket { .. }) {
        NodeError::NoSuchQueue {
            name: name.to_owned(),
        }
    } else {
        error
    }
}

fn corrupt_row_error() -> NodeError {
    corrupt_error("a value in this queue is not a group of jobs")
}

impl Queues {
    pub fn new(runtime: &Runtime, kv: Keys, watches: Arc<Watches>, indexes: Arc<Indexes>) -> Self {
        Self {
            control: runtime.control.clone(),
            outcome_metrics: runtime.request_outcomes.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            disk: runtime.disk.clone(),
            clock: runtime.clock.clone(),
            permits: runtime.permits.clone(),
            stopping: runtime.stopping.clone(),
            due_row_index: DueRowIndex::new(runtime, kv.clone(), |_, value| {
                QueueRow::decode(value).is_some()
            }),
            kv,
            watches,
            indexes,
            queues_by_id: Mutex::default(),
            latest_counts: Mutex::default(),
            blocked_groups: Mutex::default(),
            queues_with_dead_handler: Mutex::default(),
            over_quota_devices: charges::Debtors::default(),
            enqueued_job_count: AtomicU64::new(0),
            leased_job_count: AtomicU64::new(0),
            failed_attempt_count: AtomicU64::new(0),
            released_lease_count: AtomicU64::new(0),
            purged_job_count: AtomicU64::new(0),
        }
    }

    /// Returns the queue with this name. Fails if the bucket is missing or of another kind.
    pub async fn find_queue(&self, name: &str) -> Result<Arc<Queue>, NodeError> {
        let view = self
            .control
            .view_with_bucket(name)
            .await
            .map_err(|error| as_queue_error(name, error))?;
        let bucket = view.bucket_of_any_kind(name)?;
        if bucket.definition.kind != Kind::Queue {
            let kind = bucket.definition.kind.name();
            let reason = format!(
                "bucket `{name}` is of kind {kind}; create a queue with `ringfort queue create NAME`"
            );
            return Err(Reason::Conflict.because(reason).into());
        }
        Ok(self.get_or_init_queue(name, bucket.id))
    }

    fn get_or_init_queue(&self, name: &str, id: BucketId) -> Arc<Queue> {
        let new_queue = || Queue {
            name: name.to_owned(),
            id,
            offer_state: Default::default(),
            owners: Mutex::default(),
            poller: Default::default(),
            waiting_take_count: AtomicUsize::new(0),
            round_robin_counter: AtomicU64::new(0),
            last_poll_ms: AtomicU64::new(self.cluster.earliest_time_ms()),
            cached_scan: Arc::default(),
        };
        Arc::clone(
            self.queues_by_id
                .lock()
                .entry(id)
                .or_insert_with(|| Arc::new(new_queue())),
        )
    }

    /// All queues except those that are being restored.
    fn available_queues(&self) -> Vec<Arc<Queue>> {
        let view = self.control.view();
        let queues = view
            .state
            .visible_buckets()
            .filter(|(_, bucket)| bucket.definition.kind == Kind::Queue);
        queues
            .filter(|(name, _)| view.check_not_restoring(name).is_ok())
            .map(|(name, bucket)| self.get_or_init_queue(name, bucket.id))
            .collect()
    }

    /// Applies a step to a row through consensus, and turns rejections into errors.
    async fn apply_step(&self, key: &IndexKey, step: QueueStep) -> Result<Reply, NodeError> {
        self.cluster.wait_for_time().await?;
        match self.kv.strong().apply_queue_step(key, step).await? {
            Reply::Full => Err(NodeError::JobGroupFull),
            Reply::StaleReceipt => Err(NodeError::StaleReceipt),
            Reply::IdempotencyKeyReused => Err(Refusal::OpIdReused.into()),
            Reply::Unreadable => Err(corrupt_row_error()),
            reply @ (Reply::Put(_)
            | Reply::Duplicate(_)
            | Reply::Taken(_)
            | Reply::TakenWithExtras { .. }
            | Reply::ReportApplied
            | Reply::CommandApplied { .. }
            | Reply::NoChange) => Ok(reply),
        }
    }

    /// Charges a row's bytes beyond `UNCHARGED_ROW_BYTES` to the caller's write quota, because each
    /// step rewrites the whole row. Does nothing unless the quota belongs to a single client, such
    /// as a device.
    ///
    /// `completed_lease` is set if the request reports a job as done. Such a request is free if the
    /// job still has that lease.
    pub async fn charge_row_rewrite(
        &self,
        caller: &Caller,
        queue_name: &str,
        group_name: &str,
        completed_lease: Option<Tag>,
    ) -> Result<(), NodeError> {
        let Some(quota) = caller
            .share
            .as_ref()
            .filter(|quota| quota.is_single_client())
        else {
            return Ok(());
        };
        if caller.is_app() && completed_lease.is_none() {
            return match Box::pin(self.chargeable_row_bytes(queue_name, group_name)).await? {
                0 => Ok(()),
                bytes => quota.admit_write(bytes),
            };
        }

        let value = Box::pin(
            self.kv
                .strong()
                .read(&self.find_queue(queue_name).await?.row_key(group_name)?),
        )
        .await?;
        let row_bytes = value
            .as_ref()
            .and_then(|sibling| sibling.live_value(0))
            .map_or(&[][..], |(_, body)| &body.0);
        let completes_job = |row: QueueRow| {
            row.jobs.iter().any(|job| {
                completed_lease.is_some() && job.take_id == completed_lease && !job.has_failed
            })
        };
        if row_bytes.len() <= UNCHARGED_ROW_BYTES
            || QueueRow::decode(row_bytes).is_some_and(completes_job)
        {
            return Ok(());
        }
        quota.admit_write(row_bytes.len() - UNCHARGED_ROW_BYTES)
    }

    /// Returns the size of a group's row, minus [`UNCHARGED_ROW_BYTES`]. Prefers the local replica,
    /// which is accurate enough and saves a quorum read.
    pub async fn chargeable_row_bytes(
        &self,
        queue_name: &str,
        group: &str,
    ) -> Result<usize, NodeError> {
        let key = self.find_queue(queue_name).await?.row_key(group)?;
        let excess_bytes = |value: Option<&Sibling>| {
            value
                .and_then(|sibling| sibling.live_value(0))
                .map_or(0, |(_, row)| {
                    row.0.len().saturating_sub(UNCHARGED_ROW_BYTES)
                })
        };

        if self.kv.owns(&key)
            && let Ok(local_object) = self.store.read(&key)
        {
            return Ok(excess_bytes(local_object.as_deref().and_then(cell::value)));
        }
        Ok(excess_bytes(self.kv.strong().read(&key).await?.as_ref()))
    }

    /// Enqueues a job. `idempotency_key` must already be scoped to its client, so that the keys of
    /// different clients cannot collide. `parent_run` is set if the request comes from a job that
    /// runs in the deployed app.
    pub async fn put(
        &self,
        queue_name: &str,
        options: &JobOptions,
        (content_type, body): (String, &[u8]),
        idempotency_key: Option<&[u8]>,
        parent_run: Option<&JobRun>,
    ) -> Result<PutJobResponse, NodeError> {
        let queue = self.find_queue(queue_name).await?;
        let op_id = idempotency_key.map(|idempotency_key| {
            OpId(u128::from_le_bytes(checksum::sha256_16(&[idempotency_key])))
        });
        let job = NewJob {
            idempotency_key: op_id,
            ..options.build_job(content_type, body)?
        };

        self.disk.check_accepts_writes()?;
        if let Some(ttl_ms) = job.ttl_ms
            && job.enqueued_ms.is_none()
            && !self.cluster.wait_for_time().await?.can_measure_ttl(ttl_ms)
        {
            return Err(NodeError::ClockDisputed);
        }

        let random_id = || rng::u128().map_err(NodeError::io("naming a job"));
        let group_name = match &options.group {
            Some(group) => group.clone(),
            None => format!(
                "{UNGROUPED_PREFIX}{:032x}",
                op_id.map_or_else(random_id, |op_id| Ok(op_id.0))?
            ),
        };

        let row_key = queue.row_key(&group_name)?;
        if options.group.is_none() && op_id.is_none() {
            self.kv.strong().claim_unused_key(&row_key);
        }

        let reply = match (parent_run, options.device) {
            (Some(run), _) => Box::pin(self.put_from_job(run, &queue, &group_name, job)).await?,
            (None, Some(device)) => {
                self.apply_step(&row_key, QueueStep::PutByDevice(job, device))
                    .await?
            }
            (None, None) => self.apply_step(&row_key, QueueStep::Put(job)).await?,
        };

        let (Reply::Put(job_id) | Reply::Duplicate(job_id)) = reply else {
            return Err(NodeError::Unconfirmed);
        };
        self.enqueued_job_count
            .fetch_add(reply.is_a_change().into(), Ordering::Relaxed);
        self.record_outcome(
            &queue,
            NEW_JOBS,
            if reply.is_a_change() {
                SeriesResult::Ok
            } else {
                SeriesResult::Duplicate
            },
            1,
        );

        Ok(PutJobResponse {
            id: JobId {
                tag: job_id,
                row_key: group_name,
            }
            .to_string(),
            is_duplicate: !reply.is_a_change(),
        })
    }

    /// Applies a worker's report (for example "done", "failed" or "extend the lease") to a job. The
    /// receipt identifies the job and its lease.
    pub async fn report(
        &self,
        queue: &Queue,
        receipt: &Receipt,
        report: Report,
    ) -> Result<(), NodeError> {
        self.apply_report(queue, receipt, report, None)
            .await
            .map(drop)
    }

    /// Applies a report to its job's row. If `next_lease` is set, the same step also leases the
    /// next job of the group.
    async fn apply_report(
        &self,
        queue: &Queue,
        Receipt { take_id, job_id }: &Receipt,
        mut report: Report,
        next_lease: Option<LeaseTerms>,
    ) -> Result<Reply, NodeError> {
        match &mut report {
            Report::Fail {
                error, delay_ms, ..
            } => {
                options::check_duration("delay", *delay_ms)?;
                error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
            }
            Report::FailAndCountAttempt { error } | Report::Defer { reason: error, .. } => {
                error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
            }
            Report::Extend { lease_ms } => {
                if let Some(lease_ms) = *lease_ms {
                    options::check_lease(lease_ms)?;
                }
            }
            Report::Done | Report::Release | Report::SaveProgress(_) => {}
        }

        let is_failure = matches!(
            report,
            Report::Fail { .. } | Report::FailAndCountAttempt { .. }
        );
        let is_release = matches!(report, Report::Release | Report::Defer { .. });
        let ends_attempt = is_failure || matches!(report, Report::Done);
        let step = match next_lease {
            Some(next_lease) => QueueStep::ReportAndTake {
                job_id: job_id.tag,
                take_id: *take_id,
                report,
                next_lease,
            },
            None => QueueStep::Report {
                job_id: job_id.tag,
                take_id: *take_id,
                report,
            },
        };
        let reply = self
            .apply_step(&queue.row_key(&job_id.row_key)?, step)
            .await?;

        self.released_lease_count.fetch_add(
            (is_release && reply.is_a_change()).into(),
            Ordering::Relaxed,
        );
        self.failed_attempt_count.fetch_add(
            (is_failure && reply.is_a_change()).into(),
            Ordering::Relaxed,
        );
        self.record_outcome(
            queue,
            JOB_ATTEMPTS,
            if is_failure {
                SeriesResult::Failed
            } else {
                SeriesResult::Ok
            },
            (ends_attempt && reply.is_a_change()).into(),
        );
        Ok(reply)
    }

    /// Sets whether the deployed app handles this queue's dead jobs. If it does, the queue raises
    /// no dead-job alarm.
    pub fn set_app_handles_dead_jobs(&self, name: &str, is_handled_by_app: bool) {
        let mut app_handled_queues = self.queues_with_dead_handler.lock();
        if is_handled_by_app {
            app_handled_queues.insert(name.to_owned());
        } else {
            app_handled_queues.remove(name);
        }
    }

    fn record_outcome(
        &self,
        queue: &Queue,
        activity: &'static str,
        result: SeriesResult,
        count: u64,
    ) {
        self.outcome_metrics.add(
            &Outcome::new(activity, (SeriesKind::Queue, &queue.name), result),
            count,
        );
    }

    /// Applies a row's expired timers, such as lease timeouts and TTLs. Then archives or purges the
    /// row's dead jobs.
    async fn advance_row(self: Arc<Self>, key: IndexKey) {
        if self.apply_step(&key, QueueStep::Advance).await.is_ok() {
            // Ignore a failure: the next search for expired timers finds the row again.
            let _archive_result = Box::pin(self.archive_or_purge(&key)).await;
        }
    }

    async fn send_request(
        self: &Arc<Self>,
        node: NodeId,
        queue_id: BucketId,
        request: QueueRequest,
        timeout: Duration,
    ) -> QueueResponse {
        if node == self.cluster.identity.node {
            return self.handle_request(queue_id, request).await;
        }
        match self
            .cluster
            .request(node, Request::Queue(queue_id, request), timeout)
            .await
        {
            Some(Response::Queue(response)) => *response,
            _ => QueueResponse::Unavailable,
        }
    }

    /// Handles a queue request from a peer or from this node itself.
    pub async fn handle_request(
        self: &Arc<Self>,
        id: BucketId,
        request: QueueRequest,
    ) -> QueueResponse {
        let cached_queue = self.queues_by_id.lock().get(&id).cloned();
        let queue = cached_queue.or_else(|| {
            self.available_queues()
                .into_iter()
                .find(|queue| queue.id == id)
        });
        let Some(queue) = queue else {
            return QueueResponse::Unavailable;
        };
        if !self.cluster.is_serving() {
            return QueueResponse::Unavailable;
        }

        let response = match request {
            QueueRequest::Offer { now_ms, limit } => self
                .offer_rows(&queue, now_ms, limit)
                .await
                .map(QueueResponse::Offer),
            QueueRequest::Wait { now_ms } => self
                .wait_for_offer(&queue, now_ms)
                .await
                .map(|()| QueueResponse::WaitEnded),
            QueueRequest::Charge { device, bytes } => Ok(self.handle_charge(device, bytes)),
            QueueRequest::Count {
                partitions,
                is_interactive,
            } => {
                // Respond before the requester times out, or this node would appear unresponsive.
                // If the count takes longer, it continues in the background, and its cached result
                // serves the next request.
                let budget = OPERATION_BUDGET * 4 / 5;
                let count_task = worker::spawn(
                    "counting jobs",
                    Arc::clone(self).count_locally(queue, partitions, is_interactive),
                );
                let counts = tokio::time::timeout(budget, count_task)
                    .await
                    .ok()
                    .and_then(Result::ok);
                counts
                    .unwrap_or(Err(NodeError::TooSlow { budget }))
                    .map(QueueResponse::Counted)
            }
        };
        response
            .inspect_err(|error| tracing::debug!(%error, "a queue cannot be read here"))
            .unwrap_or(QueueResponse::Unavailable)
    }
}

/// Applies the rows' expired timers, and counts jobs periodically. Each call of `work` runs until
/// the set of queues changes.
impl Worker for Queues {
    const NAME: &str = "queues";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let mut control_changes = self.control.watch_index();
        let queues = self.available_queues();
        self.queues_by_id
            .lock()
            .retain(|id, _| queues.iter().any(|queue| queue.id == *id));
        self.latest_counts
            .lock()
            .retain(|name, _| queues.iter().any(|queue| queue.name == *name));
        self.blocked_groups
            .lock()
            .retain(|name, _| queues.iter().any(|queue| queue.name == *name));

        if queues.is_empty() {
            return Wake::ControlChange;
        }

        let due_row_finders: Vec<_> = queues
            .iter()
            .map(|queue| self.due_row_index.finder_for(queue.id))
            .collect();
        let due_row_searches = due_row_finders
            .iter()
            .map(|finder| finder.run(|key| Arc::clone(self).advance_row(key.clone())));
        let are_queues_unchanged = || {
            self.available_queues()
                .iter()
                .map(|queue| queue.id)
                .eq(queues.iter().map(|queue| queue.id))
        };
        tokio::select! {
            () = async { while are_queues_unchanged() && control_changes.changed().await.is_ok() {} } => {}
            _ = join_all(due_row_searches) => {}
            () = Box::pin(self.count_periodically(&queues)) => {}
        }
        Wake::Now
    }
}
