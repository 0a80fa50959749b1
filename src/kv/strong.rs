//! Reads and writes strong (linearizable) keys with the Paxos state machines of
//! [`ringfort_proto::paxos`]. Each key with requests on this node has a queue in `proposer`, which
//! proposes those requests. `batcher` sends the messages of all keys to their owners (replicas),
//! where `acceptor` votes. A *cell* is the stored Paxos state of one key: its ballots and its
//! value. When several nodes compete for a key, they forward its requests to its *first owner* (see
//! [`Strong::first_owner`]).

mod acceptor;
mod batcher;
mod orphans;
mod promises;
mod proposer;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_proto::kv::strong::outbox::Trim;
use ringfort_proto::queue::step;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use acceptor::Acceptor;
use batcher::{OwnerVote, VoteBatcher, VoteReply, VoteRequest};
use promises::{CachedPromise, PromiseCache};
use proposer::{NewRequest, ProposerMessage, RequestResult, Ticket};
use ringfort_base::id::NodeId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::limits::REPLICAS_MAX;
use ringfort_base::pulse;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Action, Object, Sibling, Stamp};
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message;
use ringfort_proto::message::{RefusalReason, Response};
use ringfort_proto::paxos::PaxosQuorums;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome, Request};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::ProposalOutcome;
use ringfort_proto::paxos::read::{FastRead, ReadVerdict};
use ringfort_proto::paxos::wire::{ForwardedResult, PaxosStep, StrongRequest};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::{Lane, NoResponse};
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::{View, to_owned_quorum};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_store::partition::open::DiskStore;

/// How long a request waits while no majority of the owners is reachable.
const NO_MAJORITY_WAIT: Duration = Duration::from_millis(1500);
/// How long a request waits for a majority that is reachable but slow. A node that forwarded the
/// request here waits a little longer, so that it still gets the result.
const SLOW_MAJORITY_WAIT: Duration = Duration::from_secs(OPERATION_BUDGET.as_secs() - 1);
/// The bytes of large values that a node proposes at a time. With more, the proposals would slow
/// each other down until all of them time out.
const LARGE_BYTES_IN_FLIGHT_MAX: usize = 4 * 1024 * 1024;
/// A value of at least this size counts as large.
const LARGE_BYTES_MIN: usize = 16 * 1024;
/// After a node detects a competing proposer for a key, it forwards the key's requests to the first
/// owner for this long, without proposing them.
const CONTENTION_TTL: Duration = Duration::from_secs(1);
/// A node that has sent nothing for this long counts as unreachable. Connections send a ping at
/// half this interval.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// How often a waiting request checks that the nodes that it waits for are reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// An inconclusive read usually means that a write is in progress. The read retries after this
/// delay before it falls back to a proposal, which would preempt that write.
const INCONCLUSIVE_READ_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Reads and writes strong keys, and votes on them as an owner.
pub struct Strong {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    acceptor: Arc<Acceptor>,
    batcher: VoteBatcher,
    promises: Arc<PromiseCache>,
    /// The mailbox of each key that has requests on this node.
    queues: Mutex<HashMap<IndexKey, mpsc::Sender<ProposerMessage>>>,
    /// The time until which the requests of a key are forwarded to its first owner (see
    /// [`Self::first_owner`]).
    contended_until: Mutex<HashMap<IndexKey, SteadyTime>>,
    /// The highest counter that a proposal of this process has reserved for its dots (write ids).
    last_dot_counter: AtomicU64,
    /// Limits the large values in flight, with one permit for each byte.
    large_value_permits: Semaphore,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    proposals: AtomicU64,
    prepares: AtomicU64,
    rejections: AtomicU64,
    forwarded_requests: AtomicU64,
    failures: AtomicU64,
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// A write that the owners have agreed on.
pub struct StrongWrite {
    pub dot: Dot,
    pub stamp: Stamp,
    pub(crate) accepted_by: Vec<NodeId>,
}

/// Returns the quorums of a key and its partition's epoch (the version of the owner assignment), or
/// `None` if its bucket is gone.
fn quorums_and_epoch(view: &View, key: &IndexKey) -> Option<(PaxosQuorums, u64)> {
    let replication = view.bucket_info(key.bucket())?.replication;
    let assignment = view.assignment(key.partition());
    let quorums = PaxosQuorums {
        write_quorums: assignment
            .write_quorums(replication)
            .map(to_owned_quorum)
            .collect(),
        read_quorum: to_owned_quorum(assignment.read_quorum(replication)),
    };
    Some((quorums, assignment.epoch))
}

impl Strong {
    pub fn new(runtime: &Runtime) -> Self {
        let acceptor = Arc::new(Acceptor::new(
            Arc::clone(&runtime.store),
            Arc::clone(&runtime.control),
            Arc::clone(&runtime.cluster),
        ));
        let promises = Arc::new(PromiseCache::new());
        let batcher = VoteBatcher::new(Arc::clone(&acceptor), Arc::clone(&promises));

        Self {
            store: runtime.store.clone(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            acceptor,
            batcher,
            promises,
            queues: Default::default(),
            contended_until: Default::default(),
            last_dot_counter: Default::default(),
            large_value_permits: Semaphore::new(LARGE_BYTES_IN_FLIGHT_MAX),
            counts: Default::default(),
        }
    }

    /// Returns the chosen value of a key. The read is linearizable.
    pub async fn read(self: &Arc<Self>, key: &IndexKey) -> Result<Option<Sibling>, NodeError> {
        self.read_including(key, &[]).await
    }

    /// Like [`Self::read`], but also settles every earlier proposal, so that none takes effect
    /// later. This needs a proposal of its own, because a single-round read misses a write that is
    /// still in the network or waiting for a disk.
    pub async fn read_settled(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        self.read_by_proposal(key, SteadyTime::now()).await
    }

    /// Like [`Self::read_settled`], but uses a single-round read if this node is an owner and made
    /// the key's last proposal. That is safe because no other node can have skipped the prepare
    /// round since then, and this node's own proposals are visible in its replica or its promise
    /// cache.
    pub async fn read_settled_as_writer(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        let is_own_proposal = |cell: Option<&Object>| {
            cell.is_none() || cell::ballots(cell).1.dot.actor == self.store.actor()
        };
        if self
            .local_cell(key)
            .is_some_and(|local| is_own_proposal(local.as_deref()))
            && !self.promises.is_spent(key)
            && let ReadVerdict::Chosen(chosen) =
                self.fast_read(key, &[self.cluster.identity.node]).await?
            && is_own_proposal(chosen.as_deref())
        {
            return Ok(chosen.as_deref().and_then(cell::value).cloned());
        }

        Box::pin(self.read_settled(key)).await
    }

    /// Returns the newest value in this node's replica, which may be stale or may never be chosen.
    /// The outer `None` means that this node has no readable replica.
    pub fn read_local(&self, key: &IndexKey) -> Option<Option<Sibling>> {
        let local = self.local_cell(key)?;
        Some(local.as_deref().and_then(cell::value).cloned())
    }

    fn local_cell(&self, key: &IndexKey) -> Option<Option<Arc<Object>>> {
        let view = self.control.view();
        let replication = view.bucket_info(key.bucket())?.replication;
        if !self.cluster.is_serving()
            || !view
                .assignment(key.partition())
                .is_owner(self.cluster.identity.node, replication)
        {
            return None;
        }
        self.store.read_newest(key).ok()
    }

    /// Like [`Self::read`], but also decides the outcome of any proposal that these owners have
    /// accepted.
    pub(crate) async fn read_including(
        self: &Arc<Self>,
        key: &IndexKey,
        required_owners: &[NodeId],
    ) -> Result<Option<Sibling>, NodeError> {
        let started_at = SteadyTime::now();
        let mut verdict = self.fast_read(key, required_owners).await?;
        if verdict == ReadVerdict::Uncertain && !self.is_contended(key) {
            sleep(INCONCLUSIVE_READ_RETRY_DELAY).await;
            verdict = self.fast_read(key, required_owners).await?;
        }

        if let ReadVerdict::Chosen(object) = verdict {
            return Ok(object.and_then(|object| cell::value(&object).cloned()));
        }
        self.read_by_proposal(key, started_at).await
    }

    async fn read_by_proposal(
        self: &Arc<Self>,
        key: &IndexKey,
        started_at: SteadyTime,
    ) -> Result<Option<Sibling>, NodeError> {
        match Box::pin(self.decide(key, Operation::Read, started_at)).await? {
            (OperationOutcome::Found(value), _) => Ok(value),
            _ => Err(NodeError::Unknown),
        }
    }

    pub async fn write(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
    ) -> Result<StrongWrite, NodeError> {
        let started_at = SteadyTime::now();
        let _permit = match &operation {
            Operation::Write {
                action: Action::Put { body, .. },
                ..
            } if body.0.len() >= LARGE_BYTES_MIN => {
                Some(Box::pin(self.reserve_large_value(key, body.0.len(), started_at)).await?)
            }
            Operation::Write { .. }
            | Operation::Read
            | Operation::Trim(_)
            | Operation::Queue(_) => None,
        };

        match self.decide(key, operation, started_at).await? {
            (OperationOutcome::Written { dot, stamp }, accepted_by) => Ok(StrongWrite {
                dot,
                stamp,
                accepted_by,
            }),
            (OperationOutcome::Refused(refusal, _), _) => Err(refusal.into()),
            (OperationOutcome::OutboxFull, _) => Err(NodeError::OutboxFull),
            _ => Err(NodeError::Unknown),
        }
    }

    /// Lets the first write of a new key skip the prepare round. The key must meet the conditions
    /// of [`Promise::of_unused_key`].
    pub fn claim_unused_key(&self, key: &IndexKey) {
        let view = self.control.view();
        let assignment = view.assignment(key.partition());

        // The promise is cached only on an owner that is ready to serve, because only such a node
        // knows the timestamps of purged tombstones. If the ballot were below those timestamps, the
        // outcome of a retry could not be determined.
        let is_owner = view.bucket_info(key.bucket()).is_some_and(|bucket_info| {
            assignment.is_owner(self.cluster.identity.node, bucket_info.replication)
        });

        if is_owner && self.cluster.is_serving() {
            let epoch_and_floor = (assignment.epoch, self.store.purge_floor(key.partition()));
            self.promises.insert(
                key,
                CachedPromise {
                    promise: Promise::of_unused_key(epoch_and_floor),
                    cell: None,
                },
            );
        }
    }

    /// Applies one step to a key of a job queue.
    pub async fn apply_queue_step(
        self: &Arc<Self>,
        key: &IndexKey,
        step: step::QueueStep,
    ) -> Result<step::Reply, NodeError> {
        match self
            .decide(key, Operation::Queue(Box::new(step)), SteadyTime::now())
            .await?
        {
            (OperationOutcome::QueueReply { reply, .. }, _) => Ok(*reply),
            _ => Err(NodeError::Unknown),
        }
    }

    /// Returns a key's outbox: the chosen versions that may not be in the change log yet.
    pub async fn read_outbox(self: &Arc<Self>, key: &IndexKey) -> Result<Vec<Sibling>, NodeError> {
        // Include this node's replica in the read. An owner calls this function because it found
        // versions in its own replica, and they stay there until their proposal is decided.
        let local_owner = self.read_local(key).map(|_| self.cluster.identity.node);
        match self.fast_read(key, local_owner.as_slice()).await? {
            ReadVerdict::Chosen(object) => Ok(Cell::of(object.as_deref()).state.outbox.0),
            ReadVerdict::Uncertain => self.trim_outbox(key, Trim::default()).await,
        }
    }

    /// Removes the versions that are now in the change log from a key's outbox. An empty `trim`
    /// only reads the outbox, and only then are its versions returned.
    pub(crate) async fn trim_outbox(
        self: &Arc<Self>,
        key: &IndexKey,
        trim: Trim,
    ) -> Result<Vec<Sibling>, NodeError> {
        match self
            .decide(key, Operation::Trim(trim), SteadyTime::now())
            .await?
        {
            (OperationOutcome::Outbox(versions), _) => Ok(versions),
            _ => Err(NodeError::Unknown),
        }
    }

    /// Waits for permits to propose a large value. Gives up in time to leave a third of the
    /// request's time for the proposal.
    async fn reserve_large_value(
        &self,
        key: &IndexKey,
        bytes: usize,
        started_at: SteadyTime,
    ) -> Result<SemaphorePermit<'_>, NodeError> {
        let mut acquire = pin!(
            self.large_value_permits
                .acquire_many(u32::try_from(bytes.min(LARGE_BYTES_IN_FLIGHT_MAX)).unwrap_or(0))
        );
        loop {
            if let Ok(permit) = timeout(CHECK_INTERVAL, &mut acquire).await {
                return permit.map_err(|_closed| NodeError::Stopping);
            }

            match started_at.elapsed() {
                waited if waited >= SLOW_MAJORITY_WAIT / 3 * 2 => return Err(NodeError::Busy),
                waited if waited >= NO_MAJORITY_WAIT && !self.reaches_majority(key, &[]) => {
                    return Err(self.failure_reason(key));
                }
                _ => {}
            }
        }
    }

    /// Reads in one round, without a proposal. The verdict is `Uncertain` if the responses do not
    /// prove that a value is chosen.
    async fn fast_read(
        &self,
        key: &IndexKey,
        required_owners: &[NodeId],
    ) -> Result<ReadVerdict, NodeError> {
        let (quorums, epoch) =
            quorums_and_epoch(&self.control.view(), key).ok_or(NodeError::BucketGone)?;
        let me = self.cluster.identity.node;
        let owners = quorums.owners();
        let mut state_machine = FastRead::new(quorums, SteadyTime::now().as_millis())
            .with_required_owners(required_owners.into());
        let mut known_cell = None;

        if owners.contains(&me) {
            let verdict = match self.acceptor.read_locally(key, epoch) {
                Ok(local_cell) => {
                    known_cell = local_cell
                        .clone()
                        .filter(|local_cell| cell::settled_ballot(Some(local_cell)).is_some());
                    state_machine.handle_response(me, local_cell, SteadyTime::now().as_millis())
                }
                Err(damaged @ NodeError::Corrupt { .. }) if owners.len() == 1 => {
                    return Err(damaged);
                }
                Err(_) => state_machine.handle_failure(me, SteadyTime::now().as_millis()),
            };
            if let Some(verdict) = verdict {
                return Ok(verdict);
            }
        }

        let step = PaxosStep::Read {
            known_ballot: known_cell
                .as_deref()
                .and_then(|local_cell| cell::settled_ballot(Some(local_cell))),
        };
        let body = StrongRequest {
            key: WireKey::from(key),
            epoch,
            purge_floor: 0,
            step,
        };

        let to = owners.into_iter().filter(|owner| *owner != me).collect();
        let (reply_to, mut replies) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.batcher.send(VoteRequest {
            to,
            body,
            ballot: Ballot::ZERO,
            known_cell,
            reply_to,
        });
        while let Ok(Some(ProposerMessage::VoteReply(VoteReply { from, vote, .. }))) = timeout(
            SteadyTime::from_millis(state_machine.deadline_ms()).remaining(),
            replies.recv(),
        )
        .await
        {
            let verdict = if let OwnerVote::Holds(object) = vote {
                state_machine.handle_response(from, object, SteadyTime::now().as_millis())
            } else {
                state_machine.handle_failure(from, SteadyTime::now().as_millis())
            };
            if let Some(verdict) = verdict {
                return Ok(verdict);
            }
        }
        Ok(ReadVerdict::Uncertain)
    }

    /// Runs an operation through a proposal, on this node or on the key's first owner. Also returns
    /// the owners that accepted the proposal.
    async fn decide(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
        started_at: SteadyTime,
    ) -> Result<(OperationOutcome, Vec<NodeId>), NodeError> {
        let mut result = self.enqueue(key, operation.into(), started_at, false).await;
        if let Some(RequestResult::ForwardTo(to, request)) = result {
            result = match Box::pin(self.forward_to_owner(to, key, &request)).await {
                Ok(decided) => Some(RequestResult::Decided(decided)),
                // The owner did not respond but may have applied the write, so the outcome is
                // unknown.
                Err(NoResponse::Silent) if request.operation != Operation::Read => None,
                Err(_) => self.enqueue(key, *request, started_at, true).await,
            };
        }

        let error = match result {
            Some(RequestResult::Decided(ForwardedResult {
                outcome: ProposalOutcome::Done(outcome),
                accepted_by,
                ..
            })) => {
                return Ok((outcome, accepted_by));
            }
            Some(RequestResult::Decided(ForwardedResult {
                outcome: ProposalOutcome::Failed,
                ..
            })) => self.failure_reason(key),
            _ if self.control.view().bucket_info(key.bucket()).is_none() => NodeError::BucketGone,
            Some(_) | None => NodeError::OutcomeUnknown {
                acked_by: Vec::new(),
            },
        };

        increment(&self.counts.failures);
        Err(error)
    }

    fn failure_reason(&self, key: &IndexKey) -> NodeError {
        let Some((quorums, _)) = quorums_and_epoch(&self.control.view(), key) else {
            return NodeError::BucketGone;
        };

        let need = quorums.read_quorum.needed_count;
        let reachable_count = quorums
            .read_quorum
            .owners
            .iter()
            .filter(|owner| self.is_reachable(**owner))
            .count();

        match self.store.read(key) {
            Err(damaged) if quorums.read_quorum.owners == [self.cluster.identity.node] => {
                damaged.into()
            }
            // An owner may be reachable and still have refused, so report at most `need - 1`
            // responses.
            Ok(_) | Err(_) => NodeError::TooFewOwners {
                answered: reachable_count.min(need.saturating_sub(1)),
                need,
            },
        }
    }

    /// Adds a request to its key's queue, and waits for the result. Returns `None` if the queue has
    /// ended without one.
    async fn enqueue(
        self: &Arc<Self>,
        key: &IndexKey,
        request: Request,
        started_at: SteadyTime,
        must_stay_local: bool,
    ) -> Option<RequestResult> {
        let (sender, receiver) = oneshot::channel();
        let ticket = Ticket {
            sender,
            started_at,
            is_write: request.operation != Operation::Read,
        };
        proposer::push_request(
            self,
            key,
            NewRequest {
                ticket,
                request,
                must_stay_local,
            },
        );
        receiver.await.ok()
    }

    /// Sends a request to the key's first owner, and waits for as long as that owner is reachable.
    async fn forward_to_owner(
        &self,
        to: NodeId,
        key: &IndexKey,
        request: &Request,
    ) -> Result<ForwardedResult, NoResponse> {
        increment(&self.counts.forwarded_requests);
        let request = message::Request::ForwardProposal {
            key: WireKey::from(key),
            request: Box::new(request.clone()),
        };

        let body = self.cluster.encode_request(
            &self.control.view(),
            key.partition(),
            0,
            time::millis(CHECK_INTERVAL),
            request,
        );

        let mut response = self
            .cluster
            .send_request(to, Lane::Requests, body, OPERATION_BUDGET);
        let frame = loop {
            match timeout(CHECK_INTERVAL, &mut response).await {
                Ok(frame) => break frame?,
                // Keep forwarding the key's requests. A new proposal from this node would make it
                // impossible to determine whether an earlier attempt of this request took effect.
                Err(_) if self.is_reachable(to) => self.mark_contended(key),
                Err(_) => return Err(NoResponse::Silent),
            }
        };

        let Response::Decided(decided) = frame.response else {
            return Err(NoResponse::NotSent);
        };
        if decided.was_contended {
            self.mark_contended(key);
        }
        Ok(*decided)
    }

    /// Proposes a request that another node has forwarded.
    pub async fn handle_forwarded_request(
        self: &Arc<Self>,
        key: &WireKey,
        request: Request,
    ) -> Response {
        let lacks_cluster_time =
            matches!(request.operation, Operation::Queue(_)) && self.cluster.time().is_none();
        let Some(key) = key.to_index_key() else {
            return Response::Refused(RefusalReason::Unavailable);
        };

        // If this process was just suspended or stalled, the sender has given up, and its client
        // may have written again.
        if pulse::has_just_resumed() || lacks_cluster_time {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let decided = match self.enqueue(&key, request, SteadyTime::now(), true).await {
            Some(RequestResult::Decided(decided)) => decided,
            Some(RequestResult::ForwardTo(..)) | None => ForwardedResult {
                outcome: ProposalOutcome::Unknown,
                accepted_by: Vec::new(),
                was_contended: false,
            },
        };
        Response::Decided(Box::new(decided))
    }

    /// Votes on another node's requests. `sent_ms` is the time of sending on the sender's steady
    /// (monotonic) clock.
    pub async fn handle_vote_requests(
        &self,
        mut requests: Vec<StrongRequest>,
        sent_ms: u64,
    ) -> Response {
        for request in &mut requests {
            if let PaxosStep::Accept(proposal) = &mut request.step {
                proposal.convert_op_expiry(sent_ms, SteadyTime::now().as_millis());
            }
        }
        Response::Paxos(self.acceptor.handle_requests(requests).await)
    }

    /// Whether `node` is this node, or has sent something within `UNREACHABLE_AFTER`.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.cluster.identity.node
            || self
                .cluster
                .transport()
                .and_then(|transport| transport.time_since_received(node))
                .is_some_and(|silence| silence < UNREACHABLE_AFTER)
    }

    fn reaches_majority(&self, key: &IndexKey, excluded: &[NodeId]) -> bool {
        quorums_and_epoch(&self.control.view(), key)
            .is_some_and(|(quorums, _)| self.reaches_quorums(&quorums, excluded))
    }

    fn reaches_quorums(&self, quorums: &PaxosQuorums, excluded: &[NodeId]) -> bool {
        // An owner may send to this node although this node cannot reach it, as behind a firewall
        // that blocks one direction. Such an owner counts as unreachable, not as slow.
        let is_down = |node| {
            node != self.cluster.identity.node
                && self
                    .cluster
                    .transport()
                    .is_none_or(|transport| transport.is_down(node))
        };

        let mut owners = quorums.owners();
        owners.retain(|owner| {
            self.is_reachable(*owner) && !is_down(*owner) && !excluded.contains(owner)
        });
        quorums.can_read(&owners)
    }

    /// Returns the key's first responsive owner. That node proposes for the key when it is
    /// contended, and runs the calls and timers of an app's object with that key. Returns `None` if
    /// it is this node, or if no owner is responsive.
    pub fn first_owner(&self, key: &IndexKey) -> Option<NodeId> {
        let me = self.cluster.identity.node;
        self.responsive_owners(key)
            .first()
            .copied()
            .filter(|owner| *owner != me)
    }

    /// Returns the owners that would respond to this node at once, with the preferred owner first.
    pub fn responsive_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let Some((quorums, _)) = quorums_and_epoch(&self.control.view(), key) else {
            return Vec::new();
        };
        let peer_status = self.cluster.peer_status();
        let me = self.cluster.identity.node;
        let is_up = |node| {
            peer_status
                .get(&node)
                .is_some_and(|peer| peer.status == Status::Up)
        };

        let mut owners = quorums.read_quorum.owners;
        owners.retain(|node| {
            *node == me
                || (is_up(*node)
                    && self.is_reachable(*node)
                    && !self.cluster.is_unresponsive(*node))
        });
        self.cluster.live_by_fitness(owners)
    }

    fn is_contended(&self, key: &IndexKey) -> bool {
        self.contended_until
            .lock()
            .get(key)
            .is_some_and(|until| *until > SteadyTime::now())
    }

    fn mark_contended(&self, key: &IndexKey) {
        let mut contended_until = self.contended_until.lock();
        let now = SteadyTime::now();

        // Drop expired entries only when the map would otherwise have to grow.
        if contended_until.len() == contended_until.capacity() {
            contended_until.retain(|_, until| *until > now);
        }

        contended_until.insert(key.clone(), now + CONTENTION_TTL);
    }
}

impl Subsystem for Strong {
    fn gauges(&self) -> Vec<Gauge> {
        let Counts {
            proposals,
            prepares,
            rejections,
            forwarded_requests,
            failures,
        } = &self.counts;
        [
            (
                "ringfort_strong_proposals_total",
                "Proposals for strong keys.",
                proposals,
            ),
            (
                "ringfort_strong_prepares_total",
                "Proposals that needed two rounds instead of one.",
                prepares,
            ),
            (
                "ringfort_strong_rejections_total",
                "Votes against a proposal, because another came later.",
                rejections,
            ),
            (
                "ringfort_strong_hand_overs_total",
                "Requests that went to the first owner of a contended key.",
                forwarded_requests,
            ),
            (
                "ringfort_strong_failures_total",
                "Requests for strong keys that found no majority in time.",
                failures,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }
}
