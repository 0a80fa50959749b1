//! Reads and writes strong keys with the cores of [`ringfort_proto::paxos`]. A key that has
//! requests on this node has a queue in `proposer`, which proposes them. The `batcher` sends the
//! messages of all keys to their owners, where the `acceptor` votes.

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
use promises::{CachedPromise, Promises};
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
use ringfort_proto::message::{Response, Why};
use ringfort_proto::paxos::Rules;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome, Request};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::End;
use ringfort_proto::paxos::read::{FastRead, ReadVerdict};
use ringfort_proto::paxos::wire::{Decided, PaxosStep, StrongRequest};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::{Lane, NotAnswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::{View, rule};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_store::partition::open::DiskStore;

/// How long a request waits for an unreachable majority.
const NO_MAJORITY_WAIT: Duration = Duration::from_millis(1500);
/// How long a request waits for a slow majority. A node that has handed the request over waits a
/// little longer.
const SLOW_MAJORITY_WAIT: Duration = Duration::from_secs(OPERATION_BUDGET.as_secs() - 1);
/// The bytes of large values that a node proposes at a time. With more, the rounds of all of them
/// would time out together.
const LARGE_BYTES_AT_ONCE: usize = 4 * 1024 * 1024;
/// A value of at least this size counts as large.
const LARGE_BYTES_MIN: usize = 16 * 1024;
/// How long a node hands over a key's requests immediately, after it has met a competing proposer.
const CONTENTION_TTL: Duration = Duration::from_secs(1);
/// A node that has sent nothing for this long is unreachable. Connections ping twice as often.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How often a waiting request checks that the nodes it waits for are reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A doubtful read usually means that a write is in progress. The read waits this long before it
/// tries again, because a proposal would preempt that write.
const DOUBT_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Reads and writes strong keys, and votes on them as an owner.
pub struct Strong {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    acceptor: Arc<Acceptor>,
    batcher: VoteBatcher,
    promises: Arc<Promises>,
    /// The mailbox of each key that has requests on this node.
    queues: Mutex<HashMap<IndexKey, mpsc::Sender<ProposerMessage>>>,
    /// The time until which the requests of a key are handed over to its first owner.
    contended: Mutex<HashMap<IndexKey, SteadyTime>>,
    /// The last dot that a proposal of this process has reserved.
    last_dot: AtomicU64,
    /// Limits the large values in flight, with one permit for each byte.
    large_value_bytes: Semaphore,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    proposals: AtomicU64,
    prepares: AtomicU64,
    rejections: AtomicU64,
    hand_overs: AtomicU64,
    failures: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// A write that the owners have agreed on.
pub struct Written {
    pub dot: Dot,
    pub stamp: Stamp,
    pub(crate) accepted_by: Vec<NodeId>,
}

/// Returns the quorum rules and the epoch of a key, or `None` if its bucket is gone.
fn rules_of(view: &View, key: &IndexKey) -> Option<(Rules, u64)> {
    let numbers = view.bucket(key.bucket())?.numbers;
    let assignment = view.assignment(key.partition());
    let rules = Rules {
        writes: assignment.writes(numbers).map(rule).collect(),
        reads: rule(assignment.reads(numbers)),
    };
    Some((rules, assignment.epoch))
}

impl Strong {
    pub fn new(runtime: &Runtime) -> Self {
        let acceptor = Arc::new(Acceptor::new(
            Arc::clone(&runtime.store),
            Arc::clone(&runtime.control),
            Arc::clone(&runtime.cluster),
        ));
        let promises = Arc::new(Promises::new());
        let batcher = VoteBatcher::new(Arc::clone(&acceptor), Arc::clone(&promises));

        Self {
            store: runtime.store.clone(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            acceptor,
            batcher,
            promises,
            queues: Default::default(),
            contended: Default::default(),
            last_dot: Default::default(),
            large_value_bytes: Semaphore::new(LARGE_BYTES_AT_ONCE),
            counts: Default::default(),
        }
    }

    /// Returns the chosen value of a key. The read is linearizable.
    pub async fn read(self: &Arc<Self>, key: &IndexKey) -> Result<Option<Sibling>, NodeError> {
        self.read_including(key, &[]).await
    }

    /// Like [`Self::read`], but also decides every earlier proposal, so that none takes effect
    /// later. That costs a proposal, because a read in one round misses a write that is still in
    /// the network or waiting for a disk.
    pub async fn read_settled(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        self.read_by_proposal(key, SteadyTime::now()).await
    }

    /// Like [`Self::read_settled`], but the owner that made the key's last proposal needs only a
    /// majority. No other node can have skipped a first round since then, and its own proposals
    /// show in its replica or its cache.
    pub async fn read_settled_as_writer(
        self: &Arc<Self>,
        key: &IndexKey,
    ) -> Result<Option<Sibling>, NodeError> {
        let is_own = |cell: Option<&Object>| {
            cell.is_none() || cell::ballots(cell).1.dot.actor == self.store.actor()
        };
        if self
            .local_cell(key)
            .is_some_and(|local| is_own(local.as_deref()))
            && !self.promises.is_spent(key)
            && let ReadVerdict::Chosen(chosen) =
                self.fast_read(key, &[self.cluster.who.node]).await?
            && is_own(chosen.as_deref())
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
        let numbers = view.bucket(key.bucket())?.numbers;
        if !self.cluster.is_serving()
            || !view
                .assignment(key.partition())
                .is_owner(self.cluster.who.node, numbers)
        {
            return None;
        }
        self.store.newest(key).ok()
    }

    /// Like [`Self::read`], but also decides the outcome of any proposal that these owners have
    /// accepted.
    pub(crate) async fn read_including(
        self: &Arc<Self>,
        key: &IndexKey,
        included: &[NodeId],
    ) -> Result<Option<Sibling>, NodeError> {
        let began = SteadyTime::now();
        let mut verdict = self.fast_read(key, included).await?;
        if verdict == ReadVerdict::Doubt && !self.is_contended(key) {
            sleep(DOUBT_RETRY_DELAY).await;
            verdict = self.fast_read(key, included).await?;
        }

        if let ReadVerdict::Chosen(object) = verdict {
            return Ok(object.and_then(|object| cell::value(&object).cloned()));
        }
        self.read_by_proposal(key, began).await
    }

    async fn read_by_proposal(
        self: &Arc<Self>,
        key: &IndexKey,
        began: SteadyTime,
    ) -> Result<Option<Sibling>, NodeError> {
        match Box::pin(self.decide(key, Operation::Read, began)).await? {
            (OperationOutcome::Found(value), _) => Ok(value),
            _ => Err(NodeError::Unknown),
        }
    }

    pub async fn write(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
    ) -> Result<Written, NodeError> {
        let began = SteadyTime::now();
        let _permit = match &operation {
            Operation::Write {
                action: Action::Put { body, .. },
                ..
            } if body.0.len() >= LARGE_BYTES_MIN => {
                Some(Box::pin(self.reserve_large_value(key, body.0.len(), began)).await?)
            }
            Operation::Write { .. }
            | Operation::Read
            | Operation::Trim(_)
            | Operation::Queue(_) => None,
        };

        match self.decide(key, operation, began).await? {
            (OperationOutcome::Written { dot, stamp }, accepted_by) => Ok(Written {
                dot,
                stamp,
                accepted_by,
            }),
            (OperationOutcome::Refused(refusal, _), _) => Err(refusal.into()),
            (OperationOutcome::OutboxFull, _) => Err(NodeError::OutboxFull),
            _ => Err(NodeError::Unknown),
        }
    }

    /// Lets the first write of a key take one round. The key must meet the terms of
    /// [`Promise::of_unused_key`].
    pub fn claim_unused_key(&self, key: &IndexKey) {
        let view = self.control.view();
        let assignment = view.assignment(key.partition());

        // Only a serving owner knows the stamps that were purged. A ballot below them would leave a
        // retry's outcome unknown.
        let is_owner = view
            .bucket(key.bucket())
            .is_some_and(|known| assignment.is_owner(self.cluster.who.node, known.numbers));

        if is_owner && self.cluster.is_serving() {
            let basis = (assignment.epoch, self.store.floor(key.partition()));
            self.promises.insert(
                key,
                CachedPromise {
                    promise: Promise::of_unused_key(basis),
                    cell: None,
                },
            );
        }
    }

    /// Applies one step to a key of a job queue.
    pub async fn step(
        self: &Arc<Self>,
        key: &IndexKey,
        step: step::QueueStep,
    ) -> Result<step::Reply, NodeError> {
        match self
            .decide(key, Operation::Queue(Box::new(step)), SteadyTime::now())
            .await?
        {
            (OperationOutcome::Stepped { reply, .. }, _) => Ok(*reply),
            _ => Err(NodeError::Unknown),
        }
    }

    /// Returns the chosen versions of a key that may not be in the log yet.
    pub async fn outbox(self: &Arc<Self>, key: &IndexKey) -> Result<Vec<Sibling>, NodeError> {
        // An owner calls this for the versions in its replica, which stay there until their
        // proposal is decided.
        let me = self.read_local(key).map(|_| self.cluster.who.node);
        match self.fast_read(key, me.as_slice()).await? {
            ReadVerdict::Chosen(object) => Ok(Cell::of(object.as_deref()).state.outbox.0),
            ReadVerdict::Doubt => self.trim(key, Trim::default()).await,
        }
    }

    /// Removes logged versions from a key's outbox.
    pub(crate) async fn trim(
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

    /// Waits behind other large values, but leaves a third of the request's time for the proposal.
    async fn reserve_large_value(
        &self,
        key: &IndexKey,
        bytes: usize,
        began: SteadyTime,
    ) -> Result<SemaphorePermit<'_>, NodeError> {
        let mut acquire = pin!(
            self.large_value_bytes
                .acquire_many(u32::try_from(bytes.min(LARGE_BYTES_AT_ONCE)).unwrap_or(0))
        );
        loop {
            if let Ok(permit) = timeout(CHECK_INTERVAL, &mut acquire).await {
                return permit.map_err(|_closed| NodeError::Stopping);
            }

            match began.elapsed() {
                waited if waited >= SLOW_MAJORITY_WAIT / 3 * 2 => return Err(NodeError::Busy),
                waited if waited >= NO_MAJORITY_WAIT && !self.reaches_majority(key, &[]) => {
                    return Err(self.failure_reason(key));
                }
                _ => {}
            }
        }
    }

    /// Reads in one round, without a proposal. The verdict is `Doubt` if the responses do not prove
    /// that a value is chosen.
    async fn fast_read(
        &self,
        key: &IndexKey,
        included: &[NodeId],
    ) -> Result<ReadVerdict, NodeError> {
        let (rules, epoch) = rules_of(&self.control.view(), key).ok_or(NodeError::BucketGone)?;
        let me = self.cluster.who.node;
        let owners = rules.owners();
        let mut core =
            FastRead::new(rules, SteadyTime::now().as_millis()).including(included.into());
        let mut known = None;

        if owners.contains(&me) {
            let verdict = match self.acceptor.read_locally(key, epoch) {
                Ok(own) => {
                    known = own.clone().filter(|own| cell::settled(Some(own)).is_some());
                    core.holds(me, own, SteadyTime::now().as_millis())
                }
                Err(damaged @ NodeError::Corrupt { .. }) if owners.len() == 1 => {
                    return Err(damaged);
                }
                Err(_) => core.fails(me, SteadyTime::now().as_millis()),
            };
            if let Some(verdict) = verdict {
                return Ok(verdict);
            }
        }

        let step = PaxosStep::Read {
            known: known.as_deref().and_then(|own| cell::settled(Some(own))),
        };
        let body = StrongRequest {
            key: WireKey::from(key),
            epoch,
            floor: 0,
            step,
        };

        let to = owners.into_iter().filter(|owner| *owner != me).collect();
        let (reply_to, mut replies) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.batcher.send(VoteRequest {
            to,
            body,
            ballot: Ballot::ZERO,
            known,
            reply_to,
        });
        while let Ok(Some(ProposerMessage::VoteReply(VoteReply { from, vote, .. }))) = timeout(
            SteadyTime::from_millis(core.until_ms()).remaining(),
            replies.recv(),
        )
        .await
        {
            let verdict = if let OwnerVote::Holds(object) = vote {
                core.holds(from, object, SteadyTime::now().as_millis())
            } else {
                core.fails(from, SteadyTime::now().as_millis())
            };
            if let Some(verdict) = verdict {
                return Ok(verdict);
            }
        }
        Ok(ReadVerdict::Doubt)
    }

    /// Runs an operation through a proposal, on this node or on the key's first owner. Also returns
    /// the owners that accepted the proposal.
    async fn decide(
        self: &Arc<Self>,
        key: &IndexKey,
        operation: Operation,
        began: SteadyTime,
    ) -> Result<(OperationOutcome, Vec<NodeId>), NodeError> {
        let mut result = self.enqueue(key, operation.into(), began, false).await;
        if let Some(RequestResult::HandOver(to, request)) = result {
            result = match Box::pin(self.hand_over(to, key, &request)).await {
                Ok(decided) => Some(RequestResult::Decided(decided)),
                // The silent owner may have applied the write, so its outcome is unknown.
                Err(NotAnswered::Silent) if request.operation != Operation::Read => None,
                Err(_) => self.enqueue(key, *request, began, true).await,
            };
        }

        let error = match result {
            Some(RequestResult::Decided(Decided {
                end: End::Done(outcome),
                accepted_by,
                ..
            })) => {
                return Ok((outcome, accepted_by));
            }
            Some(RequestResult::Decided(Decided {
                end: End::Failed, ..
            })) => self.failure_reason(key),
            _ if self.control.view().bucket(key.bucket()).is_none() => NodeError::BucketGone,
            Some(_) | None => NodeError::OutcomeUnknown {
                acked_by: Vec::new(),
            },
        };

        count(&self.counts.failures);
        Err(error)
    }

    fn failure_reason(&self, key: &IndexKey) -> NodeError {
        let Some((rules, _)) = rules_of(&self.control.view(), key) else {
            return NodeError::BucketGone;
        };

        let need = rules.reads.need;
        let reached = rules
            .reads
            .owners
            .iter()
            .filter(|owner| self.reaches(**owner))
            .count();

        match self.store.read(key) {
            Err(damaged) if rules.reads.owners == [self.cluster.who.node] => damaged.into(),
            // Reachable owners may have refused, so it is not known which of them failed.
            Ok(_) | Err(_) => NodeError::TooFewOwners {
                answered: reached.min(need.saturating_sub(1)),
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
        began: SteadyTime,
        must_stay_local: bool,
    ) -> Option<RequestResult> {
        let (sender, receiver) = oneshot::channel();
        let ticket = Ticket {
            sender,
            began,
            is_write: request.operation != Operation::Read,
        };
        proposer::push(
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
    async fn hand_over(
        &self,
        to: NodeId,
        key: &IndexKey,
        request: &Request,
    ) -> Result<Decided, NotAnswered> {
        count(&self.counts.hand_overs);
        let request = message::Request::HandOver {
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
                // Keep handing over, because a further proposal of this node would hide whether an
                // earlier attempt of the request took effect.
                Err(_) if self.reaches(to) => self.mark_contended(key),
                Err(_) => return Err(NotAnswered::Silent),
            }
        };

        let Response::Decided(decided) = frame.response else {
            return Err(NotAnswered::NotSent);
        };
        if decided.was_crowded {
            self.mark_contended(key);
        }
        Ok(*decided)
    }

    /// Proposes a request that another node has handed over.
    pub async fn take_over(self: &Arc<Self>, key: &WireKey, request: Request) -> Response {
        let lacks_time =
            matches!(request.operation, Operation::Queue(_)) && self.cluster.time().is_none();
        let Some(key) = key.get() else {
            return Response::Refused(Why::NotYet);
        };

        // After a pause of this process the sender has given up, and its client may have written
        // again.
        if pulse::just_stood_still() || lacks_time {
            return Response::Refused(Why::NotYet);
        }

        let decided = match self.enqueue(&key, request, SteadyTime::now(), true).await {
            Some(RequestResult::Decided(decided)) => decided,
            Some(RequestResult::HandOver(..)) | None => Decided {
                end: End::Unknown,
                accepted_by: Vec::new(),
                was_crowded: false,
            },
        };
        Response::Decided(Box::new(decided))
    }

    /// Votes on another node's requests. `sent_ms` is on the sender's steady clock.
    pub async fn answer(&self, mut requests: Vec<StrongRequest>, sent_ms: u64) -> Response {
        for request in &mut requests {
            if let PaxosStep::Accept(proposal) = &mut request.step {
                proposal.rebase(sent_ms, SteadyTime::now().as_millis());
            }
        }
        Response::Votes(self.acceptor.handle_requests(requests).await)
    }

    /// Whether `node` is this node, or has sent something within `SILENCE_MAX`.
    pub fn reaches(&self, node: NodeId) -> bool {
        node == self.cluster.who.node
            || self
                .cluster
                .wire()
                .and_then(|wire| wire.time_since_received(node))
                .is_some_and(|ago| ago < SILENCE_MAX)
    }

    fn reaches_majority(&self, key: &IndexKey, without: &[NodeId]) -> bool {
        rules_of(&self.control.view(), key)
            .is_some_and(|(rules, _)| self.reaches_quorums(&rules, without))
    }

    fn reaches_quorums(&self, rules: &Rules, without: &[NodeId]) -> bool {
        // An owner that sends to this node but cannot be called, as behind a firewall that blocks
        // one direction, counts as unreachable and not as slow.
        let is_down = |node| {
            node != self.cluster.who.node
                && self.cluster.wire().is_none_or(|wire| wire.is_down(node))
        };

        let mut owners = rules.owners();
        owners.retain(|owner| self.reaches(*owner) && !is_down(*owner) && !without.contains(owner));
        rules.can_read(&owners)
    }

    /// Returns the node that proposes for a contended key, and runs its calls and timers. Returns
    /// `None` if this node does, or if no owner is responsive.
    pub fn first_owner(&self, key: &IndexKey) -> Option<NodeId> {
        let me = self.cluster.who.node;
        self.responsive_owners(key)
            .first()
            .copied()
            .filter(|first| *first != me)
    }

    /// Returns the owners that would respond to this node at once, in the order in which they take
    /// work.
    pub fn responsive_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let Some((rules, _)) = rules_of(&self.control.view(), key) else {
            return Vec::new();
        };
        let peer_status = self.cluster.peer_status();
        let me = self.cluster.who.node;
        let is_up = |node| {
            peer_status
                .get(&node)
                .is_some_and(|peer| peer.status == Status::Up)
        };

        let mut owners = rules.reads.owners;
        owners.retain(|node| {
            *node == me || (is_up(*node) && self.reaches(*node) && !self.cluster.is_silent(*node))
        });
        self.cluster.by_fitness(owners)
    }

    fn is_contended(&self, key: &IndexKey) -> bool {
        self.contended
            .lock()
            .get(key)
            .is_some_and(|until| *until > SteadyTime::now())
    }

    fn mark_contended(&self, key: &IndexKey) {
        let mut contended = self.contended.lock();
        let now = SteadyTime::now();

        // Drop expired entries only when the map would otherwise have to grow.
        if contended.len() == contended.capacity() {
            contended.retain(|_, until| *until > now);
        }

        contended.insert(key.clone(), now + CONTENTION_TTL);
    }
}

impl Subsystem for Strong {
    fn gauges(&self) -> Vec<Gauge> {
        let Counts {
            proposals,
            prepares,
            rejections,
            hand_overs,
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
                hand_overs,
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
