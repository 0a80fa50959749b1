//! Reads and writes strong (linearizable) keys with the Paxos state machines of
//! [`ringfort_proto::paxos`].
//!
//! - `proposer` queues and proposes this node's requests, with one queue for each key.
//! - `batcher` sends the Paxos messages of all keys to their owners (replicas).
//! - `acceptor` votes on those messages.
//!
//! A *cell* is the stored Paxos state of one key: its ballots and its value. A key is *contended*
//! if several nodes propose for it at once. The nodes then forward the key's requests to one owner,
//! its *first owner* (see [`Strong::remote_first_owner`]).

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
use ringfort_base::time::{self, MonotonicTime};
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
/// How long a request waits for a majority that is reachable but slow. It is a little shorter than
/// `OPERATION_BUDGET`, so that the result of a forwarded request arrives before the forwarding node
/// times out.
const SLOW_MAJORITY_WAIT: Duration = Duration::from_secs(OPERATION_BUDGET.as_secs() - 1);
/// The maximum total size of the large values that a node proposes concurrently. Beyond it, the
/// proposals would slow each other down until all of them time out.
const LARGE_BYTES_IN_FLIGHT_MAX: usize = 4 * 1024 * 1024;
/// A value of at least this size counts as large.
const LARGE_BYTES_MIN: usize = 16 * 1024;
/// How long a key counts as contended after this node detects a competing proposer. During that
/// time, this node forwards the key's requests to the first owner instead of proposing them.
const CONTENTION_TTL: Duration = Duration::from_secs(1);
/// A node that has sent nothing for this long counts as unreachable. Connections send a ping at
/// half this interval.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// How often a waiting request checks that its owners are still reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before the one retry of an inconclusive `fast_read`. The usual cause is a write in
/// progress, and falling back to a proposal at once would preempt that write.
const UNCERTAIN_READ_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Reads and writes strong keys, and votes on them as an owner.
pub struct Strong {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    acceptor: Arc<Acceptor>,
    batcher: VoteBatcher,
    promises: Arc<PromiseCache>,
    /// For each key with pending requests on this node, the channel to the key's proposer queue.
    proposer_queues: Mutex<HashMap<IndexKey, mpsc::Sender<ProposerMessage>>>,
    /// For each contended key, the time until which its requests are forwarded to
    /// [`Self::remote_first_owner`].
    contended_until: Mutex<HashMap<IndexKey, MonotonicTime>>,
    /// The highest counter that this process has reserved for a dot. A dot is a write id: a writer
    /// and a counter.
    last_dot_counter: AtomicU64,
    /// Limits the large values in flight, with one permit for each byte.
    large_value_permits: Semaphore,
    counters: Counters,
}

#[derive(Default)]
struct Counters {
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
            proposer_queues: Default::default(),
            contended_until: Default::default(),
            last_dot_counter: Default::default(),
            large_value_permits: Semaphore::new(LARGE_BYTES_IN_FLIGHT_MAX),
            counters: Default::default(),
        }
    }

    /// Returns the chosen value of a key. The read is linearizable.
    pub async fn read(self: &Arc<Self>, key: &IndexKey) -> Result<Option<Sibling>, NodeError> {
        self.read_including_owners(key, &[]).await
    }

    /// Like [`Self::read`], but also completes or aborts every earlier proposal, so that none can
    /// take effect later. It does so by running a proposal. A single-round read would miss a write
    /// that is still in the network or waiting for a disk sync.
    pub async fn read_settled(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        self.read_by_proposal(key, MonotonicTime::now()).await
    }

    /// Like [`Self::read_settled`], but uses a single-round read if this node is an owner and made
    /// the key's last proposal. That is safe, because any proposal in flight is detected:
    /// - Another node must first run a prepare round, and the read sees the resulting promises.
    /// - A proposal from this node is either in the local replica already, or has taken the key's
    ///   cached promise, which `self.promises` records.
    pub async fn read_settled_as_writer(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        let is_local_proposal = |cell: Option<&Object>| {
            cell.is_none() || cell::ballots(cell).1.dot.actor == self.store.actor()
        };
        if self
            .local_cell(key)
            .is_some_and(|local_cell| is_local_proposal(local_cell.as_deref()))
            && !self.promises.is_taken_or_revoked(key)
            && let ReadVerdict::Chosen(chosen) =
                self.fast_read(key, &[self.cluster.identity.node]).await?
            && is_local_proposal(chosen.as_deref())
        {
            return Ok(chosen.as_deref().and_then(cell::value).cloned());
        }

        Box::pin(self.read_settled(key)).await
    }

    /// Returns the newest value in this node's replica, which may be stale or may never be chosen.
    /// The outer `None` means that this node has no readable replica.
    pub fn read_local(&self, key: &IndexKey) -> Option<Option<Sibling>> {
        let local_cell = self.local_cell(key)?;
        Some(local_cell.as_deref().and_then(cell::value).cloned())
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

    /// Like [`Self::read`], but also decides the outcome of any proposal that one of
    /// `required_owners` has accepted.
    pub(crate) async fn read_including_owners(
        self: &Arc<Self>,
        key: &IndexKey,
        required_owners: &[NodeId],
    ) -> Result<Option<Sibling>, NodeError> {
        let started_at = MonotonicTime::now();
        let mut verdict = self.fast_read(key, required_owners).await?;
        if verdict == ReadVerdict::Uncertain && !self.is_contended(key) {
            sleep(UNCERTAIN_READ_RETRY_DELAY).await;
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
        started_at: MonotonicTime,
    ) -> Result<Option<Sibling>, NodeError> {
        match Box::pin(self.propose_operation(key, Operation::Read, started_at)).await? {
            (OperationOutcome::Found(value), _) => Ok(value),
            _ => Err(NodeError::Unconfirmed),
        }
    }

    pub async fn write(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
    ) -> Result<StrongWrite, NodeError> {
        let started_at = MonotonicTime::now();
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

        match self.propose_operation(key, operation, started_at).await? {
            (OperationOutcome::Written { dot, stamp }, accepted_by) => Ok(StrongWrite {
                dot,
                stamp,
                accepted_by,
            }),
            (OperationOutcome::Refused(refusal, _), _) => Err(refusal.into()),
            (OperationOutcome::OutboxFull, _) => Err(NodeError::OutboxFull),
            _ => Err(NodeError::Unconfirmed),
        }
    }

    /// Caches a Paxos promise for a new key, so that its first write can skip the prepare round.
    /// The key must meet the conditions of [`Promise::for_unused_key`].
    pub fn claim_unused_key(&self, key: &IndexKey) {
        let view = self.control.view();
        let assignment = view.assignment(key.partition());

        // The first write's ballot must exceed the timestamps of the partition's purged tombstones,
        // or a retry could not tell whether the write took effect. Only an owner that is ready to
        // serve knows those timestamps, so no other node caches the promise.
        let is_owner = view.bucket_info(key.bucket()).is_some_and(|bucket_info| {
            assignment.is_owner(self.cluster.identity.node, bucket_info.replication)
        });

        if is_owner && self.cluster.is_serving() {
            let epoch_and_floor = (assignment.epoch, self.store.purge_floor(key.partition()));
            self.promises.insert(
                key,
                CachedPromise {
                    promise: Promise::for_unused_key(epoch_and_floor),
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
            .propose_operation(key, Operation::Queue(Box::new(step)), MonotonicTime::now())
            .await?
        {
            (OperationOutcome::QueueReply { reply, .. }, _) => Ok(*reply),
            _ => Err(NodeError::Unconfirmed),
        }
    }

    /// Returns a key's outbox: the chosen versions that may not be in the change log yet.
    pub async fn read_outbox(self: &Arc<Self>, key: &IndexKey) -> Result<Vec<Sibling>, NodeError> {
        // Include this node's replica in the read, to force a decision on any proposal that it has
        // accepted. Otherwise the versions of an undecided proposal would stay in its outbox.
        let local_owner = self.read_local(key).map(|_| self.cluster.identity.node);
        match self.fast_read(key, local_owner.as_slice()).await? {
            ReadVerdict::Chosen(object) => Ok(Cell::from_object(object.as_deref()).state.outbox.0),
            ReadVerdict::Uncertain => self.trim_outbox(key, Trim::default()).await,
        }
    }

    /// Removes the versions in `trim` from a key's outbox. They must already be in the change log.
    ///
    /// An empty `trim` reads the outbox instead, and returns its versions. Otherwise the result is
    /// an empty list.
    pub(crate) async fn trim_outbox(
        self: &Arc<Self>,
        key: &IndexKey,
        trim: Trim,
    ) -> Result<Vec<Sibling>, NodeError> {
        match self
            .propose_operation(key, Operation::Trim(trim), MonotonicTime::now())
            .await?
        {
            (OperationOutcome::Outbox(versions), _) => Ok(versions),
            _ => Err(NodeError::Unconfirmed),
        }
    }

    /// Waits for the permits to propose a large value. Fails early if no majority is reachable.
    /// Otherwise gives up after two thirds of [`SLOW_MAJORITY_WAIT`], to leave the last third for
    /// the proposal.
    async fn reserve_large_value(
        &self,
        key: &IndexKey,
        value_bytes: usize,
        started_at: MonotonicTime,
    ) -> Result<SemaphorePermit<'_>, NodeError> {
        let mut acquire_permits =
            pin!(self.large_value_permits.acquire_many(
                u32::try_from(value_bytes.min(LARGE_BYTES_IN_FLIGHT_MAX)).unwrap_or(0)
            ));
        loop {
            if let Ok(permit) = timeout(CHECK_INTERVAL, &mut acquire_permits).await {
                return permit.map_err(|_closed| NodeError::Stopping);
            }

            match started_at.elapsed() {
                elapsed if elapsed >= SLOW_MAJORITY_WAIT / 3 * 2 => return Err(NodeError::Busy),
                elapsed if elapsed >= NO_MAJORITY_WAIT && !self.can_reach_majority(key, &[]) => {
                    return Err(self.no_majority_error(key));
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
        let local_node = self.cluster.identity.node;
        let owners = quorums.owners();
        let mut state_machine = FastRead::new(quorums, MonotonicTime::now().as_millis())
            .with_required_owners(required_owners.into());
        let mut known_cell = None;

        if owners.contains(&local_node) {
            let verdict = match self.acceptor.read_locally(key, epoch) {
                Ok(local_cell) => {
                    known_cell = local_cell
                        .clone()
                        .filter(|local_cell| cell::settled_ballot(Some(local_cell)).is_some());
                    state_machine.handle_response(
                        local_node,
                        local_cell,
                        MonotonicTime::now().as_millis(),
                    )
                }
                Err(read_error @ NodeError::Corrupt { .. }) if owners.len() == 1 => {
                    return Err(read_error);
                }
                Err(_) => {
                    state_machine.handle_failure(local_node, MonotonicTime::now().as_millis())
                }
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

        let remote_owners = owners
            .into_iter()
            .filter(|owner| *owner != local_node)
            .collect();
        let (reply_to, mut replies) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.batcher.send(VoteRequest {
            recipients: remote_owners,
            body,
            ballot: Ballot::ZERO,
            known_cell,
            reply_to,
        });
        while let Ok(Some(ProposerMessage::VoteReply(VoteReply { from, vote, .. }))) = timeout(
            MonotonicTime::from_millis(state_machine.deadline_ms()).remaining(),
            replies.recv(),
        )
        .await
        {
            let verdict = if let OwnerVote::CurrentCell(object) = vote {
                state_machine.handle_response(from, object, MonotonicTime::now().as_millis())
            } else {
                state_machine.handle_failure(from, MonotonicTime::now().as_millis())
            };
            if let Some(verdict) = verdict {
                return Ok(verdict);
            }
        }
        Ok(ReadVerdict::Uncertain)
    }

    /// Runs an operation through a proposal, on this node or on the key's first owner. Also returns
    /// the owners that accepted the proposal.
    async fn propose_operation(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
        started_at: MonotonicTime,
    ) -> Result<(OperationOutcome, Vec<NodeId>), NodeError> {
        let mut result = self.enqueue(key, operation.into(), started_at, false).await;
        if let Some(RequestResult::ForwardTo(first_owner, request)) = result {
            result = match Box::pin(self.forward_to_owner(first_owner, key, &request)).await {
                Ok(forwarded_result) => Some(RequestResult::Decided(forwarded_result)),
                // The owner did not respond but may have applied the write, so the outcome is
                // unknown.
                Err(NoResponse::Unanswered) if request.operation != Operation::Read => None,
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
            })) => self.no_majority_error(key),
            _ if self.control.view().bucket_info(key.bucket()).is_none() => NodeError::BucketGone,
            Some(_) | None => NodeError::OutcomeUnknown {
                acked_by: Vec::new(),
            },
        };

        increment(&self.counters.failures);
        Err(error)
    }

    /// The error to report for a request whose proposal found no majority.
    fn no_majority_error(&self, key: &IndexKey) -> NodeError {
        let Some((quorums, _)) = quorums_and_epoch(&self.control.view(), key) else {
            return NodeError::BucketGone;
        };

        let needed_count = quorums.read_quorum.needed_count;
        let reachable_count = quorums
            .read_quorum
            .owners
            .iter()
            .filter(|owner| self.is_reachable(**owner))
            .count();

        match self.store.read(key) {
            Err(read_error) if quorums.read_quorum.owners == [self.cluster.identity.node] => {
                read_error.into()
            }
            // `reachable_count` may overstate the responses, because a reachable owner may have
            // refused. Cap it, so that a `TooFewOwners` error never reports a full quorum.
            Ok(_) | Err(_) => NodeError::TooFewOwners {
                answered: reachable_count.min(needed_count.saturating_sub(1)),
                need: needed_count,
            },
        }
    }

    /// Adds a request to its key's proposer queue, and waits for the result. Returns `None` if the
    /// proposer stopped without sending a result.
    async fn enqueue(
        self: &Arc<Self>,
        key: &IndexKey,
        request: Request,
        started_at: MonotonicTime,
        must_propose_locally: bool,
    ) -> Option<RequestResult> {
        let (result_sender, receiver) = oneshot::channel();
        let ticket = Ticket {
            result_sender,
            started_at,
            is_write: request.operation != Operation::Read,
        };
        proposer::push_request(
            self,
            key,
            NewRequest {
                ticket,
                request,
                must_propose_locally,
            },
        );
        receiver.await.ok()
    }

    /// Sends a request to the key's first owner, and waits for as long as that owner is reachable.
    async fn forward_to_owner(
        &self,
        first_owner: NodeId,
        key: &IndexKey,
        request: &Request,
    ) -> Result<ForwardedResult, NoResponse> {
        increment(&self.counters.forwarded_requests);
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

        let mut response =
            self.cluster
                .send_request(first_owner, Lane::Foreground, body, OPERATION_BUDGET);
        let frame = loop {
            match timeout(CHECK_INTERVAL, &mut response).await {
                Ok(frame) => break frame?,
                // Keep the key marked as contended, so that this node makes no new proposal for it
                // while it waits. The cell records only each node's latest proposal, so a new one
                // would erase the evidence of whether this node's earlier attempt at the request
                // took effect.
                Err(_) if self.is_reachable(first_owner) => self.mark_contended(key),
                Err(_) => return Err(NoResponse::Unanswered),
            }
        };

        let Response::ForwardedResult(forwarded_result) = frame.response else {
            return Err(NoResponse::NotSent);
        };
        if forwarded_result.was_contended {
            self.mark_contended(key);
        }
        Ok(*forwarded_result)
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

        // Refuse if this process was just suspended or stalled: the sender has given up, and this
        // old request could overwrite a newer write. Also refuse a job queue operation while this
        // node lacks the cluster's shared time.
        if pulse::has_just_resumed() || lacks_cluster_time {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let forwarded_result = match self
            .enqueue(&key, request, MonotonicTime::now(), true)
            .await
        {
            Some(RequestResult::Decided(forwarded_result)) => forwarded_result,
            Some(RequestResult::ForwardTo(..)) | None => ForwardedResult {
                outcome: ProposalOutcome::Unknown,
                accepted_by: Vec::new(),
                was_contended: false,
            },
        };
        Response::ForwardedResult(Box::new(forwarded_result))
    }

    /// Votes on another node's requests. `sent_ms` is the send time on the sender's monotonic
    /// clock.
    pub async fn handle_vote_requests(
        &self,
        mut requests: Vec<StrongRequest>,
        sent_ms: u64,
    ) -> Response {
        for request in &mut requests {
            if let PaxosStep::Accept(proposal) = &mut request.step {
                proposal.convert_dedup_expiry(sent_ms, MonotonicTime::now().as_millis());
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
                .is_some_and(|idle_time| idle_time < UNREACHABLE_AFTER)
    }

    fn can_reach_majority(&self, key: &IndexKey, excluded_owners: &[NodeId]) -> bool {
        quorums_and_epoch(&self.control.view(), key)
            .is_some_and(|(quorums, _)| self.can_reach_quorums(&quorums, excluded_owners))
    }

    fn can_reach_quorums(&self, quorums: &PaxosQuorums, excluded_owners: &[NodeId]) -> bool {
        // An owner that this node cannot connect to counts as unreachable, even if its messages
        // still arrive. A firewall, for example, may block only one direction.
        let cannot_connect = |node| {
            node != self.cluster.identity.node
                && self
                    .cluster
                    .transport()
                    .is_none_or(|transport| transport.has_connect_failed(node))
        };

        let mut owners = quorums.owners();
        owners.retain(|owner| {
            self.is_reachable(*owner) && !cannot_connect(*owner) && !excluded_owners.contains(owner)
        });
        quorums.can_read(&owners)
    }

    /// Returns the key's first responsive owner. Returns `None` if that owner is this node, or if
    /// no owner is responsive.
    ///
    /// The first owner proposes for a contended key. If the key holds the state of a JavaScript
    /// object of the deployed app, the first owner also runs that object's methods and timers.
    pub fn remote_first_owner(&self, key: &IndexKey) -> Option<NodeId> {
        let local_node = self.cluster.identity.node;
        self.responsive_owners(key)
            .first()
            .copied()
            .filter(|owner| *owner != local_node)
    }

    /// Returns the key's owners that are up and responsive, in order of preference.
    pub fn responsive_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let Some((quorums, _)) = quorums_and_epoch(&self.control.view(), key) else {
            return Vec::new();
        };
        let peer_status = self.cluster.peer_status();
        let local_node = self.cluster.identity.node;
        let is_up = |node| {
            peer_status
                .get(&node)
                .is_some_and(|peer| peer.status == Status::Up)
        };

        let mut owners = quorums.read_quorum.owners;
        owners.retain(|node| {
            *node == local_node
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
            .is_some_and(|expires_at| *expires_at > MonotonicTime::now())
    }

    fn mark_contended(&self, key: &IndexKey) {
        let mut contended_until = self.contended_until.lock();
        let now = MonotonicTime::now();

        // Drop expired entries only when the map would otherwise have to grow.
        if contended_until.len() == contended_until.capacity() {
            contended_until.retain(|_, expires_at| *expires_at > now);
        }

        contended_until.insert(key.clone(), now + CONTENTION_TTL);
    }
}

impl Subsystem for Strong {
    fn gauges(&self) -> Vec<Gauge> {
        let Counters {
            proposals,
            prepares,
            rejections,
            forwarded_requests,
            failures,
        } = &self.counters;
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
