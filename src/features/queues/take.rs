//! Serves *takes*: a worker's requests to lease jobs. A queue is stored as rows, one per job group.
//! The nodes that replicate a row are its *owners*.
//!
//! A take first requests an *offer* from the owners: the keys of rows that appear to have a ready
//! job. Only for those rows does it start the Paxos round that leases a job. Polling an empty queue
//! therefore costs no fsync.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ringfort_base::time;
use ringfort_proto::kv::strong::cell;
use ringfort_runtime::join::join_all;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::view::JobView;
use super::{Queue, Queues, corrupt_row_error};
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_observe::outcomes::SeriesResult;
use ringfort_proto::due;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::queue::id::{JobId, Receipt};
use ringfort_proto::queue::options::{check_group, check_lease};
use ringfort_proto::queue::progress::JobProgress;
use ringfort_proto::queue::request::{QueueRequest, QueueResponse};
use ringfort_proto::queue::row::{QueueRow, RowHeader, SKEW_MS};
use ringfort_proto::queue::step::{LeaseTerms, QueueStep, Reply, Report};
use ringfort_proto::watch::feed::POLL_WAIT_MS;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

pub const JOBS_PER_TAKE_MAX: usize = 64;
const POLL_WAIT: Duration = Duration::from_millis(POLL_WAIT_MS);
/// The time limit for a take's repeated searches. A take searches again if every job that it found
/// had expired, or had just been leased by another worker.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// In [`Queues::report_and_take`], the longest that the search for the next job may delay the
/// report.
const NEXT_JOB_SEARCH_TIMEOUT: Duration = Duration::from_millis(200);
/// A search normally starts at the owner of the next ready row in the local replica. That replica
/// may be stale, so every 17th search picks its first owner round-robin. The period is prime, so
/// that `search_number % owners.len()` cycles through all owners.
const ROUND_ROBIN_PERIOD: u64 = 17;

pub struct TakeOptions {
    pub group: Option<String>,
    pub lease_ms: u64,
    pub limit: usize,
    /// How long the worker will wait if no job is ready.
    pub wait_max: Duration,
    /// When the worker's request arrived. `JobView::start_within_ms` is measured from this time.
    pub requested_at: Instant,
    /// Whether the worker is the app that is deployed in the cluster. Leasing a job to the app does
    /// not use up one of the job's attempts; see [`QueueStep::UnchargedTake`].
    pub is_for_app: bool,
}

impl TakeOptions {
    fn check(&self) -> Result<(), NodeError> {
        if let Some(group) = self.group.as_deref() {
            check_group(group)?;
        }
        Ok(check_lease(self.lease_ms)?)
    }

    fn lease_terms(&self) -> LeaseTerms {
        LeaseTerms {
            lease_ms: self.lease_ms,
            uses_an_attempt: !self.is_for_app,
        }
    }
}

/// The polling state of one queue. All waiting takes share it, so that many workers cause few
/// messages.
pub(super) struct Poller {
    /// Offered row keys that no take has tried yet.
    offered_keys: Vec<String>,
    /// The owners with a long poll in flight. An owner is long-polled after it has offered nothing.
    polled_owners: BTreeSet<NodeId>,
    poll_done_tx: mpsc::Sender<NodeId>,
    poll_done_rx: mpsc::Receiver<NodeId>,
}

impl Default for Poller {
    fn default() -> Self {
        let (poll_done_tx, poll_done_rx) = mpsc::channel(64);
        Self {
            offered_keys: Vec::new(),
            polled_owners: BTreeSet::new(),
            poll_done_tx,
            poll_done_rx,
        }
    }
}

/// Decrements the number of waiting takes when dropped.
struct WaitingTakeGuard<'q>(&'q AtomicUsize);

impl Drop for WaitingTakeGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Queues {
    /// Leases jobs that are ready now.
    ///
    /// For fairness, a take that can wait does not overtake the takes that are already waiting. It
    /// gets no jobs here, and must queue behind them in [`Self::wait_for_jobs`]. This applies only
    /// to a take that has no `group` and a `wait_max` of at least `POLL_WAIT`.
    pub async fn take(
        self: &Arc<Self>,
        queue: &Queue,
        options: &TakeOptions,
    ) -> Result<Vec<JobView>, NodeError> {
        options.check()?;
        queue.last_poll_ms.store(
            self.cluster.wait_for_time().await?.now_ms,
            Ordering::Relaxed,
        );

        let started_at = time::mono();
        while started_at.elapsed() < SEARCH_TIMEOUT {
            let keys = match &options.group {
                Some(group) => {
                    if self.appears_ready(queue, group).await? {
                        vec![group.clone()]
                    } else {
                        Vec::new()
                    }
                }
                None if options.wait_max >= POLL_WAIT
                    && queue.waiting_take_count.load(Ordering::Relaxed) > 0 =>
                {
                    Vec::new()
                }
                None => {
                    self.find_candidate_rows(
                        queue,
                        options.limit,
                        !options.wait_max.is_zero(),
                        &mut Vec::new(),
                    )
                    .await?
                }
            };

            let jobs = self.lease_from_rows(queue, options, &keys).await?;
            if keys.is_empty() || !jobs.is_empty() {
                return Ok(jobs);
            }
        }

        if options.wait_max.is_zero() {
            Err(NodeError::TooSlow {
                budget: SEARCH_TIMEOUT,
            })
        } else {
            Ok(Vec::new())
        }
    }

    /// Applies a worker's report on its current job (such as "done"), and then tries once to lease
    /// the next job. `None` does not mean that the queue is empty. After `None`, the worker calls
    /// [`Self::take`], which also reports any persistent error.
    pub async fn report_and_take(
        self: &Arc<Self>,
        queue: &Queue,
        receipt: &Receipt,
        report: Report,
        options: &TakeOptions,
    ) -> Result<Option<JobView>, NodeError> {
        options.check()?;
        queue.last_poll_ms.store(
            self.cluster.wait_for_time().await?.now_ms,
            Ordering::Relaxed,
        );

        let search = timeout(
            NEXT_JOB_SEARCH_TIMEOUT,
            self.find_next_row(queue, receipt, options),
        );
        let next_row_key = search.await.unwrap_or(Err(NodeError::TooSlow {
            budget: NEXT_JOB_SEARCH_TIMEOUT,
        }));

        let is_same_row = matches!(&next_row_key, Ok(Some(key)) if *key == receipt.job_id.row_key);
        let proposed_at = time::mono();
        let reply = self
            .apply_report(
                queue,
                receipt,
                report,
                is_same_row.then(|| options.lease_terms()),
            )
            .await?;

        let lease_result = match next_row_key {
            Ok(Some(key)) if is_same_row => {
                self.jobs_from_replies(queue, options, proposed_at, &[key], vec![Ok(reply)])
            }
            Ok(Some(key)) => self.lease_from_rows(queue, options, &[key]).await,
            Ok(None) => return Ok(None),
            Err(error) => Err(error),
        };
        match lease_result {
            Ok(mut jobs) => Ok(jobs.pop()),
            // The next job may or may not have been leased, so return the error. The worker can
            // safely repeat its report.
            Err(unknown_outcome @ NodeError::OutcomeUnknown { .. }) => Err(unknown_outcome),
            Err(error) => {
                tracing::debug!(%error, "no job could be leased after a report");
                Ok(None)
            }
        }
    }

    /// Returns the key of the row that should supply the worker's next job. `receipt` identifies
    /// the worker's current job.
    async fn find_next_row(
        self: &Arc<Self>,
        queue: &Queue,
        receipt: &Receipt,
        options: &TakeOptions,
    ) -> Result<Option<String>, NodeError> {
        let finished_job = &receipt.job_id;
        if let Some(group) = &options.group {
            let is_worth_trying =
                *group == finished_job.row_key || self.appears_ready(queue, group).await?;
            return Ok(is_worth_trying.then(|| group.clone()));
        }

        // Do not search if the receipt is stale, because the report will probably be refused and no
        // job will be leased. An owner reserves an offered job for one second, so the search would
        // needlessly hide a job from all workers for that time.
        if self.is_receipt_stale(queue, receipt).await? {
            return Ok(None);
        }

        // For fairness, prefer any other ready row to the finished job's row. A lagging replica may
        // still offer the finished job's row; if so, search once more.
        for _ in 0..2 {
            match self
                .find_candidate_rows(queue, 1, true, &mut Vec::new())
                .await?
                .pop()
            {
                Some(key) if key == finished_job.row_key => {}
                Some(key) => return Ok(Some(key)),
                None => return Ok(finished_job.group().map(str::to_owned)),
            }
        }
        Ok(None)
    }

    /// Whether the receipt's job has been leased again since the receipt was issued. Reads the
    /// local replica if there is one.
    async fn is_receipt_stale(
        &self,
        queue: &Queue,
        Receipt { take_id, job_id }: &Receipt,
    ) -> Result<bool, NodeError> {
        let key = queue.row_key(&job_id.row_key)?;
        let value = match self.kv.strong().read_local(&key) {
            Some(value) => value,
            None => Box::pin(self.kv.strong().read(&key)).await?,
        };
        let Some((_, body)) = value.as_ref().and_then(|sibling| sibling.live_value(0)) else {
            return Ok(false);
        };

        let row = QueueRow::decode(&body.0).ok_or_else(corrupt_row_error)?;
        Ok(row.jobs.iter().any(|job| {
            job.id == job_id.tag
                && job
                    .take_id
                    .is_some_and(|latest_take_id| latest_take_id != *take_id)
        }))
    }

    /// Whether the group has a ready job. Checks the local replica first, and then a quorum. A
    /// false positive from a stale local replica is harmless: the Paxos round rechecks the row and
    /// updates the replica.
    async fn appears_ready(&self, queue: &Queue, group: &str) -> Result<bool, NodeError> {
        let key = queue.row_key(group)?;
        let local_row = match self.store.read(&key) {
            Ok(Some(stored)) if self.cluster.is_serving() && self.kv.owns(&key) => Some(stored),
            _ => None,
        };
        if self
            .time_until_ready(local_row.as_deref().and_then(cell::value))?
            .is_zero()
        {
            return Ok(true);
        }

        let value = self.kv.strong().read(&key).await?;
        Ok(self.time_until_ready(value.as_ref())?.is_zero())
    }

    /// Waits for jobs and leases them. Call this after [`Self::take`] has found none. Returns no
    /// jobs once `stop` completes.
    ///
    /// `stop` never interrupts a lease write. An interrupted write could still succeed, which would
    /// leave the job without a worker until its lease expired.
    pub async fn wait_for_jobs(
        self: &Arc<Self>,
        caller: &Caller,
        queue: &Queue,
        options: &TakeOptions,
        stop: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<Vec<JobView>, NodeError> {
        let mut stop = pin!(stop);
        loop {
            let ready_keys = async {
                match &options.group {
                    Some(group) => Box::pin(self.wait_for_group(caller, queue, group))
                        .await
                        .map(|()| vec![group.clone()]),
                    None => self.wait_for_any_row(queue, options).await,
                }
            };
            let keys = tokio::select! {
                biased;
                result = &mut stop => return result.map(|()| Vec::new()),
                keys = ready_keys => keys.map_err(|error| super::as_queue_error(&queue.name, error))?,
            };

            let jobs = Box::pin(self.lease_from_rows(queue, options, &keys))
                .await
                .map_err(|error| super::as_queue_error(&queue.name, error))?;
            if !jobs.is_empty() {
                return Ok(jobs);
            }
        }
    }

    /// Returns the time until the stored row has a job to lease, or `Duration::MAX` if no job is
    /// pending.
    fn time_until_ready(&self, value: Option<&Sibling>) -> Result<Duration, NodeError> {
        let Some((_, body)) = value.and_then(|value| value.live_value(0)) else {
            return Ok(Duration::MAX);
        };

        let header = RowHeader::decode(&body.0).ok_or_else(corrupt_row_error)?;
        let ready_in_ms = header.ready_in_ms(self.cluster.earliest_time_ms());
        Ok(ready_in_ms.map_or(Duration::MAX, Duration::from_millis))
    }

    async fn wait_for_group(
        &self,
        caller: &Caller,
        queue: &Queue,
        group: &str,
    ) -> Result<(), NodeError> {
        let key = Key::new(group.into())?;
        let mut waiter = self
            .watches
            .create_waiter(caller, &queue.name, &key)
            .await?;
        let mut stored_row = Box::pin(self.kv.get_for_watch(&queue.name, &key)).await?;
        loop {
            let time_until_ready = self.time_until_ready(
                stored_row
                    .as_ref()
                    .and_then(|value| value.object.live_siblings(0).next()),
            )?;
            if time_until_ready.is_zero() || waiter.has_ended() {
                return Ok(());
            }
            if let Ok(new_row) = timeout(
                time_until_ready,
                waiter.wait_for_change(stored_row.as_ref()),
            )
            .await
            {
                stored_row = new_row?;
            }
        }
    }

    /// Waits until an owner offers ready rows, and returns up to `options.limit` of their keys.
    async fn wait_for_any_row(
        self: &Arc<Self>,
        queue: &Queue,
        options: &TakeOptions,
    ) -> Result<Vec<String>, NodeError> {
        queue.waiting_take_count.fetch_add(1, Ordering::Relaxed);
        let _waiting_guard = WaitingTakeGuard(&queue.waiting_take_count);
        let mut poller = queue.poller.lock().await;

        while poller.offered_keys.is_empty() {
            while let Ok(node) = poller.poll_done_rx.try_recv() {
                poller.polled_owners.remove(&node);
            }

            let limit = (options.limit - 1 + queue.waiting_take_count.load(Ordering::Relaxed))
                .min(JOBS_PER_TAKE_MAX);
            let mut responders = Vec::from_iter(poller.polled_owners.iter().copied());
            poller.offered_keys =
                Box::pin(self.find_candidate_rows(queue, limit, true, &mut responders)).await?;
            if !poller.offered_keys.is_empty() {
                break;
            }

            for node in responders {
                if poller.polled_owners.insert(node) {
                    self.spawn_long_poll(node, queue, poller.poll_done_tx.clone());
                }
            }
            if let Ok(Some(node)) = timeout(2 * POLL_WAIT, poller.poll_done_rx.recv()).await {
                poller.polled_owners.remove(&node);
            }
        }

        let key_count = options.limit.min(poller.offered_keys.len());
        Ok(poller.offered_keys.drain(..key_count).collect())
    }

    fn spawn_long_poll(
        self: &Arc<Self>,
        node: NodeId,
        &Queue { id, .. }: &Queue,
        poll_done_tx: mpsc::Sender<NodeId>,
    ) {
        let this = Arc::clone(self);
        worker::spawn_for_request("queue poll", async move {
            let request = QueueRequest::Wait {
                now_ms: this.cluster.earliest_time_ms(),
            };
            if this
                .send_request(node, id, request, POLL_WAIT + REPLICA_RESPONSE_TIMEOUT)
                .await
                != QueueResponse::WaitEnded
            {
                sleep(POLL_WAIT / 4).await;
            }
            let _send_result = poll_done_tx.send(node).await;
        });
    }

    /// Requests offers from the owners, and returns the offered row keys. Skips the owners that are
    /// already in `responders`, and adds each owner that responds. If no row is offered, the call
    /// fails unless a read quorum of every partition has responded.
    async fn find_candidate_rows(
        self: &Arc<Self>,
        queue: &Queue,
        limit: usize,
        defer_fallback_offers: bool,
        responders: &mut Vec<NodeId>,
    ) -> Result<Vec<String>, NodeError> {
        let control_view = self.control.view();
        let now_ms = self.cluster.earliest_time_ms();
        let search_number = queue.round_robin_counter.fetch_add(1, Ordering::Relaxed);
        let preferred_node = if search_number.is_multiple_of(ROUND_ROBIN_PERIOD) {
            None
        } else {
            self.preferred_owner(queue, now_ms).await
        };

        let mut owners: Vec<_> = self
            .owners(queue)
            .primary_partitions
            .keys()
            .map(|node| (!self.kv.strong().is_reachable(*node), *node))
            .collect();
        let rotation = usize::try_from(search_number).unwrap_or(0) % owners.len().max(1);
        owners.rotate_left(rotation);
        owners
            .sort_by_key(|(is_unreachable, node)| (*is_unreachable, Some(*node) != preferred_node));

        let mut keys = Vec::new();
        let mut fallback_offers = BTreeSet::new();

        for (is_unreachable, node) in owners.iter().copied() {
            if keys.len() >= limit
                || is_unreachable
                    && control_view
                        .check_read_quorums(queue.id, responders)
                        .is_ok()
            {
                break;
            }
            if responders.contains(&node) {
                continue;
            }

            let request = QueueRequest::Offer {
                now_ms,
                limit: limit - keys.len(),
            };
            if let QueueResponse::Offer(offer) = self
                .send_request(node, queue.id, request, REPLICA_RESPONSE_TIMEOUT)
                .await
            {
                keys.extend(offer.primary_rows);
                // A row is normally offered by its primary (its first reachable owner). The other
                // owners offer it as a fallback, because the primary may not have received a new
                // job yet. With `defer_fallback_offers`, a fallback offer is ignored until the
                // primary has had time to offer the row.
                fallback_offers.extend(offer.fallback_rows.into_iter().filter(|(_, ready_ms)| {
                    !defer_fallback_offers || due::should_handle(*ready_ms, now_ms, false)
                }));
                responders.push(node);
            }
        }

        if keys.is_empty() || !defer_fallback_offers {
            fallback_offers.retain(|(key, _)| !keys.contains(key));
            keys.extend(
                fallback_offers
                    .into_iter()
                    .map(|(key, _)| key)
                    .take(limit.saturating_sub(keys.len())),
            );
        }
        if keys.is_empty()
            && (owners.is_empty() || owners.iter().any(|(_, node)| !responders.contains(node)))
        {
            control_view.check_read_quorums(queue.id, responders)?;
        }
        keys.into_iter()
            .map(|key| String::from_utf8(key.0.into()).map_err(|_not_utf8| corrupt_row_error()))
            .collect()
    }

    /// Tries to lease the first job of each of these rows.
    async fn lease_from_rows(
        self: &Arc<Self>,
        queue: &Queue,
        options: &TakeOptions,
        keys: &[String],
    ) -> Result<Vec<JobView>, NodeError> {
        let lease_from_row = |key| async move {
            self.apply_step(&queue.row_key(key)?, options.lease_terms().into())
                .await
        };
        let proposed_at = time::mono();
        let replies = join_all(keys.iter().map(String::as_str).map(lease_from_row)).await;
        self.jobs_from_replies(queue, options, proposed_at, keys, replies)
    }

    /// Builds the worker's jobs from the replies to lease attempts, one reply per row in `keys`.
    /// `proposed_at` is a time just before the attempts began.
    fn jobs_from_replies(
        self: &Arc<Self>,
        queue: &Queue,
        options: &TakeOptions,
        proposed_at: Instant,
        keys: &[String],
        replies: Vec<Result<Reply, NodeError>>,
    ) -> Result<Vec<JobView>, NodeError> {
        let now_ms = self.cluster.latest_time_ms();
        let mut jobs = Vec::new();
        let mut first_error = None;
        for (key, reply) in keys.iter().zip(replies) {
            let (leased_job, progress, device) = match reply {
                Ok(Reply::Taken(leased_job)) => (leased_job, JobProgress::default(), None),
                Ok(Reply::TakenWithExtras {
                    leased_job,
                    progress,
                    device,
                }) => (leased_job, progress, device),
                other => {
                    first_error = first_error.or(other.err());
                    continue;
                }
            };

            let receipt = Receipt {
                take_id: leased_job.take_id,
                job_id: JobId {
                    tag: leased_job.job_id,
                    row_key: key.clone(),
                },
            };
            if leased_job
                .expires_ms
                .is_some_and(|expires_ms| expires_ms <= now_ms)
            {
                self.fail_expired_job(queue, &receipt)?;
            } else {
                self.record_outcome(
                    queue,
                    "starts of jobs",
                    if leased_job.attempt_number > 1 {
                        SeriesResult::Retry
                    } else {
                        SeriesResult::FirstAttempt
                    },
                    1,
                );

                // Measure the lease from `proposed_at`, not from now. The lease already runs while
                // its write commits, which can take seconds.
                let request_to_lease_end_ms =
                    time::millis(proposed_at.saturating_duration_since(options.requested_at))
                        + options.lease_ms;
                let request_to_expiry_ms = leased_job.expires_ms.map(|expires_ms| {
                    time::millis(options.requested_at.elapsed()) + (expires_ms - now_ms)
                });
                let start_within_ms =
                    Some(request_to_lease_end_ms.min(request_to_expiry_ms.unwrap_or(u64::MAX)));
                jobs.push(JobView {
                    receipt: Some(receipt.to_string()),
                    start_within_ms,
                    progress,
                    device,
                    ..JobView::from_leased(&receipt.job_id, leased_job)
                });
            }
        }
        self.leased_job_count
            .fetch_add(jobs.len() as u64, Ordering::Relaxed);

        // The jobs in `jobs` are already leased, so return them even if leasing from another row
        // failed.
        match first_error {
            Some(error) if jobs.is_empty() => Err(error),
            _ => Ok(jobs),
        }
    }

    /// Reports a job as failed because its TTL ended while it was being leased. Without the report,
    /// the lease would block the job's group. The retry delay is the allowed clock skew, so every
    /// node sees the job as expired before it could be retried.
    fn fail_expired_job(
        self: &Arc<Self>,
        queue: &Queue,
        Receipt { take_id, job_id }: &Receipt,
    ) -> Result<(), NodeError> {
        let report = Report::Fail {
            error: "it expired before it reached its worker".to_owned(),
            delay_ms: Some(SKEW_MS),
            should_retry: true,
        };
        let step = QueueStep::Report {
            job_id: job_id.tag,
            take_id: *take_id,
            report,
        };
        let key = queue.row_key(&job_id.row_key)?;
        let this = Arc::clone(self);
        worker::spawn_for_request("expired job", async move {
            // If the report fails, the group is unblocked when the lease expires.
            let _report_result = this.apply_step(&key, step).await;
        });
        Ok(())
    }
}
