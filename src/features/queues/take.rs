//! Finds jobs for a worker. A take proposes only for a row that looks ready, so an empty poll costs no sync.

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
use super::{Queue, Queues, unreadable};
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_proto::due;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::queue::id::{JobId, Receipt};
use ringfort_proto::queue::options;
use ringfort_proto::queue::progress::Progress;
use ringfort_proto::queue::request::{QueueRequest, QueueResponse};
use ringfort_proto::queue::row::{Head, SKEW_MS};
use ringfort_proto::queue::step::{Reply, Report, Step};
use ringfort_proto::watch::feed::POLL_WAIT_MS;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

pub const LIMIT_MAX: usize = 64;
const POLL_WAIT: Duration = Duration::from_millis(POLL_WAIT_MS);
/// How long a take without `wait` goes on while rivals, or TTLs, take the rows that it finds.
const SEARCH_TIME: Duration = Duration::from_secs(2);

pub struct TakeOptions {
    pub group: Option<String>,
    pub lease_ms: u64,
    pub limit: usize,
    /// How long the taker will wait if no job is ready.
    pub wait: Duration,
    pub began: Instant,
    /// The taker is a worker of the app; see [`Step::Lease`].
    pub is_for_app: bool,
}

/// What the first waiting taker leaves to the next, so that many takers cost few messages.
pub(super) struct Line {
    /// Offered keys that no taker has tried yet.
    found: Vec<String>,
    /// Owners that had nothing, and have a poll open.
    polled: BTreeSet<NodeId>,
    end: mpsc::Sender<NodeId>,
    ended: mpsc::Receiver<NodeId>,
}

impl Default for Line {
    fn default() -> Self {
        let (end, ended) = mpsc::channel(64);
        Self { found: Vec::new(), polled: BTreeSet::new(), end, ended }
    }
}

/// Counts a taker while it is in line.
struct InLine<'q>(&'q AtomicUsize);

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Queues {
    /// Takes jobs that are ready now, unless the taker can line up behind others.
    pub async fn take(self: &Arc<Self>, queue: &Queue, wish: &TakeOptions) -> Result<Vec<JobView>, NodeError> {
        wish.group.as_deref().map_or(Ok(()), options::check_group)?;
        options::check_lease(wish.lease_ms)?;
        queue.asked_ms.store(self.cluster.wait_for_time().await?.now_ms, Ordering::Relaxed);
        let began = time::mono();
        while began.elapsed() < SEARCH_TIME {
            let keys = match &wish.group {
                Some(group) => Vec::from_iter(self.looks_ready(queue, group).await?.then(|| group.clone())),
                None if wish.wait >= POLL_WAIT && queue.in_line.load(Ordering::Relaxed) > 0 => Vec::new(),
                None => self.candidates(queue, wish.limit, !wish.wait.is_zero(), &mut Vec::new()).await?,
            };
            let jobs = self.lease(queue, wish, &keys).await?;
            if keys.is_empty() || !jobs.is_empty() {
                return Ok(jobs);
            }
        }
        if wish.wait.is_zero() { Err(NodeError::TooSlow { budget: SEARCH_TIME }) } else { Ok(Vec::new()) }
    }

    /// The own copy is enough for a yes, because the step decides and also updates that copy.
    async fn looks_ready(&self, queue: &Queue, group: &str) -> Result<bool, NodeError> {
        let key = queue.key(group)?;
        let own = self.store.read(&key).ok().flatten().filter(|_| self.cluster.is_serving() && self.keys.owns(&key));
        Ok(self.ready_in(own.as_deref().and_then(cell::value))?.is_zero()
            || self.ready_in(self.keys.strong().read(&key).await?.as_ref())?.is_zero())
    }

    /// After an empty [`Self::take`], waits for jobs until `end`. That never interrupts a step, which would lose its job for a lease.
    pub async fn wait(
        self: &Arc<Self>,
        caller: &Caller,
        queue: &Queue,
        wish: &TakeOptions,
        end: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<Vec<JobView>, NodeError> {
        let mut end = pin!(end);
        loop {
            let found = async {
                match &wish.group {
                    Some(group) => {
                        Box::pin(self.wait_for_group(caller, queue, group)).await.map(|()| vec![group.clone()])
                    }
                    None => self.wait_for_any(queue, wish).await,
                }
            };
            let keys = tokio::select! {
                biased;
                ended = &mut end => return ended.map(|()| Vec::new()),
                keys = found => keys.map_err(|error| super::of_queue(&queue.name, error))?,
            };
            let jobs =
                Box::pin(self.lease(queue, wish, &keys)).await.map_err(|error| super::of_queue(&queue.name, error))?;
            if !jobs.is_empty() {
                return Ok(jobs);
            }
        }
    }

    fn ready_in(&self, value: Option<&Sibling>) -> Result<Duration, NodeError> {
        let head = value.and_then(|it| it.live(0)).map(|(_, body)| Head::decode(&body.0).ok_or_else(unreadable));
        let in_ms = head.transpose()?.and_then(|head| head.ready_in_ms(self.cluster.time_ms()));
        Ok(in_ms.map_or(Duration::MAX, Duration::from_millis))
    }

    async fn wait_for_group(&self, caller: &Caller, queue: &Queue, group: &str) -> Result<(), NodeError> {
        let key = Key::new(group.into())?;
        let mut waiter = self.watches.waiter(caller, &queue.name, &key).await?;
        let mut known = Box::pin(self.keys.get_watched(&queue.name, &key)).await?;
        loop {
            let left = self.ready_in(known.as_ref().and_then(|value| value.object.live(0).next()))?;
            if left.is_zero() || waiter.has_ended() {
                return Ok(());
            }
            if let Ok(changed) = timeout(left, waiter.changed(known.as_ref())).await {
                known = changed?;
            }
        }
    }

    async fn wait_for_any(self: &Arc<Self>, queue: &Queue, wish: &TakeOptions) -> Result<Vec<String>, NodeError> {
        queue.in_line.fetch_add(1, Ordering::Relaxed);
        let _in_line = InLine(&queue.in_line);
        let mut line = queue.line.lock().await;
        while line.found.is_empty() {
            while let Ok(node) = line.ended.try_recv() {
                line.polled.remove(&node);
            }
            let limit = (wish.limit - 1 + queue.in_line.load(Ordering::Relaxed)).min(LIMIT_MAX);
            let mut answered = Vec::from_iter(line.polled.iter().copied());
            line.found = Box::pin(self.candidates(queue, limit, true, &mut answered)).await?;
            if !line.found.is_empty() {
                break;
            }
            for node in answered {
                if line.polled.insert(node) {
                    self.poll(node, queue, line.end.clone());
                }
            }
            if let Ok(Some(node)) = timeout(2 * POLL_WAIT, line.ended.recv()).await {
                line.polled.remove(&node);
            }
        }
        let count = wish.limit.min(line.found.len());
        Ok(line.found.drain(..count).collect())
    }

    fn poll(self: &Arc<Self>, node: NodeId, &Queue { id, .. }: &Queue, end: mpsc::Sender<NodeId>) {
        let this = Arc::clone(self);
        worker::spawn_for_request("queue poll", async move {
            let request = QueueRequest::Wait { now_ms: this.cluster.time_ms() };
            if this.ask(node, id, request, POLL_WAIT + ANSWER_BUDGET).await != QueueResponse::Waited {
                sleep(POLL_WAIT / 4).await;
            }
            let _queue_is_gone = end.send(node).await;
        });
    }

    /// Keys of rows that look ready, from the owners that are not in `answered` yet.
    /// It is empty only if a read quorum of every partition has answered.
    async fn candidates(
        self: &Arc<Self>,
        queue: &Queue,
        limit: usize,
        waits: bool,
        answered: &mut Vec<NodeId>,
    ) -> Result<Vec<String>, NodeError> {
        let view = self.control.view();
        let mut owners: Vec<_> =
            self.owners(queue).leads.keys().map(|node| (!self.keys.strong().reaches(*node), *node)).collect();
        let turn = usize::try_from(queue.turn.fetch_add(1, Ordering::Relaxed)).unwrap_or(0) % owners.len().max(1);
        owners.rotate_left(turn);
        owners.sort_by_key(|(is_away, _)| *is_away);
        let now_ms = self.cluster.time_ms();
        let mut keys = Vec::new();
        let mut others = BTreeSet::new();

        for (is_away, node) in owners.iter().copied() {
            if keys.len() >= limit || is_away && view.check_read_quorums(queue.id, answered).is_ok() {
                break;
            }
            if answered.contains(&node) {
                continue;
            }
            let request = QueueRequest::Offer { now_ms, limit: limit - keys.len() };
            if let QueueResponse::Offer(offer) = self.ask(node, queue.id, request, ANSWER_BUDGET).await {
                keys.extend(offer.own);
                // The first owner's copy can be a moment behind a put. Only a taker that waits can leave it that moment.
                others
                    .extend(offer.others.into_iter().filter(|(_, since)| !waits || due::takes(*since, now_ms, false)));
                answered.push(node);
            }
        }
        if keys.is_empty() || !waits {
            others.retain(|(key, _)| !keys.contains(key));
            keys.extend(others.into_iter().map(|(key, _)| key).take(limit.saturating_sub(keys.len())));
        }
        if keys.is_empty() && (owners.is_empty() || owners.iter().any(|(_, node)| !answered.contains(node))) {
            view.check_read_quorums(queue.id, answered)?;
        }
        keys.into_iter().map(|key| String::from_utf8(key.0.into()).map_err(|_no_text| unreadable())).collect()
    }

    /// An error counts only if no job is taken, because the worker must get those that are.
    async fn lease(
        self: &Arc<Self>,
        queue: &Queue,
        wish: &TakeOptions,
        keys: &[String],
    ) -> Result<Vec<JobView>, NodeError> {
        let lease_ms = wish.lease_ms;
        let step = &if wish.is_for_app { Step::Lease { lease_ms } } else { Step::Take { lease_ms } };
        let take = |key| async move { self.step(&queue.key(key)?, step.clone()).await };
        let replies = join_all(keys.iter().map(String::as_str).map(take)).await;
        let now_ms = self.cluster.latest_time_ms();
        let mut jobs = Vec::new();
        let mut failure = None;
        for (key, reply) in keys.iter().zip(replies) {
            let (taken, progress, device) = match reply {
                Ok(Reply::Taken(taken)) => (taken, Progress::default(), None),
                Ok(Reply::TakenWith { taken, progress, device }) => (taken, progress, device),
                other => {
                    failure = failure.or(other.err());
                    continue;
                }
            };
            let receipt = Receipt { take: taken.take, id: JobId { job: taken.job, key: key.clone() } };
            if taken.expires_ms.is_some_and(|at_ms| at_ms <= now_ms) {
                self.give_up(queue, &receipt)?;
            } else {
                self.note_outcome(queue, "starts of jobs", if taken.nth_try > 1 { "repeated" } else { "first" }, 1);
                let good_ms = taken.expires_ms.map_or(u64::MAX, |at_ms| at_ms - now_ms).min(wish.lease_ms);
                let start_within_ms = Some(time::millis(wish.began.elapsed()) + good_ms);
                jobs.push(JobView {
                    receipt: Some(receipt.to_string()),
                    start_within_ms,
                    progress,
                    device,
                    ..JobView::of_taken(&receipt.id, taken)
                });
            }
        }
        self.takes.fetch_add(jobs.len() as u64, Ordering::Relaxed);
        failure.filter(|_| jobs.is_empty()).map_or(Ok(jobs), Err)
    }

    /// Frees the group of a job whose TTL has passed during a slow take. The delay lasts until every clock agrees.
    fn give_up(self: &Arc<Self>, queue: &Queue, Receipt { take, id }: &Receipt) -> Result<(), NodeError> {
        let report = Report::Fail {
            error: "it expired before it reached its worker".to_owned(),
            delay_ms: Some(SKEW_MS),
            retry: true,
        };
        let step = Step::Report { job: id.job, take: *take, report };
        let key = queue.key(&id.key)?;
        let this = Arc::clone(self);
        worker::spawn_for_request("expired job", async move {
            let _else_its_lease_ends = this.step(&key, step).await;
        });
        Ok(())
    }
}
