//! Drives the Paxos [`Proposer`] of one strong (linearizable) key, for as long as requests wait for
//! that key on this node. The key's *owners* are its replicas. When several nodes compete for the
//! key, they forward its requests to the first responsive owner.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringfort_proto::kv::bucket::Kind;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::batcher::{OwnerVote, VoteReply, VoteRequest};
use super::promises::CachedPromise;
use super::{
    CHECK_INTERVAL, NO_MAJORITY_WAIT, SLOW_MAJORITY_WAIT, Strong, increment, orphans,
    quorums_and_epoch,
};
use crate::coordinator::timer::Timer;
use crate::mint;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET, REPLICA_RESPONSE_TIMEOUT};
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::paxos::PaxosQuorums;
use ringfort_proto::paxos::operation::{OpRetention, ProposalContext, Request};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::{
    AcceptorResponse, BATCH_MAX, ProposalOutcome, ProposalParams, Proposer, ProposerEffect,
};
use ringfort_proto::paxos::wire::{ForwardedResult, PaxosStep, StrongRequest};
use ringfort_proto::queue;
use ringfort_runtime::worker;

/// The most requests that may wait for one key. Further ones are refused.
const WAITING_REQUESTS_MAX: usize = 4096;
/// The shortest pause between two read-only proposals.
const READ_PAUSE_MIN: Duration = Duration::from_millis(5);

/// A message for the queue of a key, or for a single-round read.
pub(super) enum ProposerMessage {
    Request(Box<NewRequest>),
    VoteReply(VoteReply),
}

pub(super) struct NewRequest {
    pub(super) ticket: Ticket,
    pub(super) request: Request,
    /// Whether this node must propose the request itself, and not forward it to the key's first
    /// owner.
    pub(super) must_stay_local: bool,
}

impl NewRequest {
    /// Fails the request because its queue is full. If the request was proposed before, its outcome
    /// is unknown.
    fn refuse(self) {
        let outcome = if self.request.has_had_no_effect() {
            ProposalOutcome::Failed
        } else {
            ProposalOutcome::Unknown
        };
        let _client_gone = self
            .ticket
            .sender
            .send(RequestResult::Decided(ForwardedResult {
                outcome,
                accepted_by: Vec::new(),
                was_contended: true,
            }));
    }
}

/// The caller that waits for the result of a request.
pub(super) struct Ticket {
    pub(super) sender: oneshot::Sender<RequestResult>,
    pub(super) started_at: SteadyTime,
    pub(super) is_write: bool,
}

pub(super) enum RequestResult {
    Decided(ForwardedResult),
    /// The caller must send the request to the given node, which is the key's first owner.
    ForwardTo(NodeId, Box<Request>),
}

/// The state that all messages of one proposal share.
#[derive(Default)]
struct ProposalState {
    /// The version of the partition's owner assignment.
    epoch: u64,
    /// The partition's purge floor, a number that rises when tombstones are purged.
    purge_floor: u64,
    /// This node's Paxos state (cell) of the key, if this node has accepted a proposal.
    known_cell: Option<Arc<Object>>,
    ballot: Option<Ballot>,
    accepted_by: Vec<NodeId>,
    started_at: SteadyTime,
    is_read_only: bool,
    /// Whether the key holds a single job of a job queue, not a group of ordered jobs.
    is_ungrouped_job: bool,
    /// The promise to cache if the proposal is chosen.
    promise: Option<CachedPromise>,
}

struct KeyQueue {
    strong: Arc<Strong>,
    key: IndexKey,
    state_machine: Proposer<Ticket>,
    mailbox: mpsc::Receiver<ProposerMessage>,
    reply_to: mpsc::Sender<ProposerMessage>,
    proposal: ProposalState,
    /// Whether the state machine is waiting for the next proposal to start.
    needs_start: bool,
    /// No read-only proposal starts before this time. A proposal makes concurrent single-round
    /// reads inconclusive, and those then need proposals too. The pause breaks that cycle on a busy
    /// key.
    reads_paused_until: SteadyTime,
    /// How many of the waiting requests are writes.
    waiting_writes: usize,
    /// Whether a request has ever found another request waiting in this queue.
    was_contended: bool,
    /// The owners whose last vote was a failure.
    failing_owners: Owners,
    /// The highest Raft log index of the cluster's configuration that an owner reported when it
    /// refused a proposal as outdated. The next proposal waits until this node has caught up.
    newest_view_index: u64,
}

/// Adds a request to the queue of its key, and starts that queue if there is none.
pub(super) fn push_request(strong: &Arc<Strong>, key: &IndexKey, request: NewRequest) {
    let mut queues = strong.queues.lock();
    let mut message = ProposerMessage::Request(Box::new(request));
    if let Some(queue) = queues.get(key) {
        match queue.try_send(message) {
            Err(TrySendError::Closed(returned)) => message = returned,
            Err(TrySendError::Full(ProposerMessage::Request(request))) => return request.refuse(),
            Ok(()) | Err(TrySendError::Full(_)) => return,
        }
    }

    let (reply_to, mailbox) = mpsc::channel(WAITING_REQUESTS_MAX);
    let _cannot_fail = reply_to.try_send(message);
    queues.insert(key.clone(), reply_to.clone());
    drop(queues);

    let queue = KeyQueue {
        strong: Arc::clone(strong),
        key: key.clone(),
        state_machine: Proposer::default(),
        mailbox,
        reply_to,
        proposal: ProposalState::default(),
        needs_start: false,
        reads_paused_until: SteadyTime::ZERO,
        waiting_writes: 0,
        was_contended: false,
        failing_owners: Owners::default(),
        newest_view_index: 0,
    };
    worker::spawn_for_request("proposer", queue.run());
}

impl KeyQueue {
    async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            while let Ok(message) = self.mailbox.try_recv() {
                self.handle(message);
            }
            self.handle_timeout();
            self.perform_effects();

            let Some(mut wake_at) = self
                .state_machine
                .poll_timeout()
                .map(SteadyTime::from_millis)
            else {
                if self.close_if_idle() {
                    return;
                }
                continue;
            };

            if self.needs_start
                && self.waiting_writes == 0
                && SteadyTime::now() < self.reads_paused_until
            {
                wake_at = wake_at.min(self.reads_paused_until);
            } else if self.needs_start {
                if self.newest_view_index > 0 {
                    Box::pin(self.strong.control.wait_for_index(
                        std::mem::take(&mut self.newest_view_index),
                        SteadyTime::now() + CHECK_INTERVAL,
                    ))
                    .await;
                }
                if self.start_proposal().is_none() {
                    self.strong.queues.lock().remove(&self.key);
                    return;
                }
                continue;
            }

            tokio::select! {
                biased;
                Some(message) = self.mailbox.recv() => self.handle(message),
                () = timer.until(wake_at) => {}
            }
        }
    }

    /// Removes the queue if its mailbox is empty, and returns whether it did. Requests are sent
    /// under the same lock, so none is lost.
    fn close_if_idle(&self) -> bool {
        let mut queues = self.strong.queues.lock();
        let is_idle = self.mailbox.is_empty();
        if is_idle {
            queues.remove(&self.key);
        }
        is_idle
    }

    fn handle(&mut self, message: ProposerMessage) {
        match message {
            ProposerMessage::Request(new_request)
                if self.state_machine.queue_len() >= WAITING_REQUESTS_MAX =>
            {
                new_request.refuse()
            }
            ProposerMessage::Request(new_request) => {
                let NewRequest {
                    ticket,
                    request,
                    must_stay_local,
                } = *new_request;
                self.was_contended |= self.state_machine.queue_len() > 0;
                self.waiting_writes += usize::from(ticket.is_write);

                // A request that was forwarded to an unresponsive owner and has come back still
                // gets time for a few attempts on this node.
                let deadline =
                    (ticket.started_at + NO_MAJORITY_WAIT).max(SteadyTime::now() + CHECK_INTERVAL);
                if !must_stay_local && self.strong.is_contended(&self.key) {
                    self.forward_to_first_owner(ticket, request, deadline);
                } else {
                    self.state_machine
                        .push(ticket, request, deadline.as_millis(), must_stay_local);
                }
            }
            ProposerMessage::VoteReply(reply) => self.handle_reply(reply),
        }

        // Perform the effects now, so that a competing proposer is recorded before the next request
        // is handled.
        self.perform_effects();
    }

    fn handle_reply(&mut self, VoteReply { from, ballot, vote }: VoteReply) {
        self.failing_owners.retain(|owner| *owner != from);
        let input = match vote {
            OwnerVote::Holds(Some(object)) => AcceptorResponse::Promised(object),
            OwnerVote::Accepted => {
                if self.proposal.ballot == Some(ballot) {
                    self.proposal.accepted_by.push(from);
                }
                AcceptorResponse::Accepted
            }
            OwnerVote::Rejected(stamp) => {
                increment(&self.strong.counts.rejections);
                AcceptorResponse::Rejected(stamp)
            }
            OwnerVote::Outdated {
                view_index,
                purge_floor,
            } => {
                self.newest_view_index = self.newest_view_index.max(view_index);
                self.strong
                    .store
                    .raise_purge_floor(self.key.partition(), purge_floor);
                AcceptorResponse::Outdated
            }
            OwnerVote::NoResponse => AcceptorResponse::Failed,
            OwnerVote::Holds(None) | OwnerVote::Failed => {
                self.failing_owners.push(from);
                AcceptorResponse::Failed
            }
        };

        self.state_machine
            .handle(from, ballot, input, SteadyTime::now().as_millis());
    }

    /// Passes an elapsed timeout to the state machine. While a majority is reachable, it first
    /// extends the deadlines of the requests and of the round.
    fn handle_timeout(&mut self) {
        let now = SteadyTime::now();
        if self
            .state_machine
            .poll_timeout()
            .is_none_or(|until_ms| now < SteadyTime::from_millis(until_ms))
        {
            return;
        }

        if self
            .strong
            .reaches_majority(&self.key, &self.failing_owners)
        {
            let extended_deadline = |ticket: &Ticket| {
                if ticket.sender.is_closed() {
                    0
                } else {
                    (now + CHECK_INTERVAL)
                        .min(ticket.started_at + SLOW_MAJORITY_WAIT)
                        .as_millis()
                }
            };
            self.state_machine
                .postpone_expired_requests(now.as_millis(), extended_deadline);
            self.state_machine.prolong_round(
                (now + CHECK_INTERVAL)
                    .min(self.proposal.started_at + 2 * REPLICA_RESPONSE_TIMEOUT)
                    .as_millis(),
            );
        }

        for step in self
            .state_machine
            .expired_requests(now.as_millis())
            .flat_map(Request::release_steps)
        {
            orphans::release_in_background(&self.strong, &self.key, step);
        }
        self.state_machine.handle_timeout(now.as_millis());
    }

    /// Starts the next proposal. Returns `None` if the bucket is gone.
    fn start_proposal(&mut self) -> Option<()> {
        let Strong {
            store,
            control,
            cluster,
            last_dot_counter,
            counts,
            ..
        } = &*self.strong;
        let view = control.view();
        let (quorums, epoch) = quorums_and_epoch(&view, &self.key)?;
        let is_queue = view.bucket_info(self.key.bucket())?.kind == Kind::Queue;

        let proposal_context = ProposalContext {
            newest_sink: view
                .change_logs
                .get(&self.key.bucket())
                .and_then(|log| log.sinks.newest_present()),
            time: if is_queue {
                cluster.time_or_own()
            } else {
                Default::default()
            },
        };

        let partition = self.key.partition();
        let purge_floor = store.purge_floor(partition);
        // This node's Paxos state (cell) of the key only suggests a ballot. If it is unreadable,
        // the prepare round finds the right ballot.
        let local_cell = store.read_newest(&self.key).ok().flatten();
        let (promised, accepted) = cell::ballots(local_cell.as_deref());
        let actor = store.actor();
        let expiry_clock = mint::op_expiry_clock();

        let params = ProposalParams {
            last_chosen: self.take_promised_cell(
                &quorums,
                local_cell.as_deref(),
                actor,
                (epoch, purge_floor),
            ),
            quorums,
            context: proposal_context,
            first_dot: Dot {
                actor,
                counter: last_dot_counter.fetch_add(BATCH_MAX, Ordering::Relaxed) + BATCH_MAX,
            },
            wall_ms: cluster.version_time_ms(),
            stamp_lower_bound: store
                .highest_purged(partition)
                .max(Some(promised.stamp))
                .max(view.state.timestamp_floor(self.key.bucket())),
            retention: OpRetention {
                clock: expiry_clock,
                proposal_ms: 2 * time::millis(OPERATION_BUDGET),
                idempotency_key_ms: time::millis(IDEMPOTENCY_KEY_TTL),
            },
        };

        increment(&counts.proposals);
        let known_cell = if accepted == Ballot::ZERO {
            None
        } else {
            local_cell
        };
        // The proposal starts at the instant of `expiry_clock`, because the state machine advances
        // that clock by the time since the start.
        let started_at = SteadyTime::from_millis(expiry_clock.now_ms);
        self.proposal = ProposalState {
            epoch,
            purge_floor,
            known_cell,
            started_at,
            is_read_only: self.waiting_writes == 0,
            is_ungrouped_job: is_queue && queue::is_ungrouped(self.key.user_key()),
            ..ProposalState::default()
        };

        self.needs_start = false;
        self.state_machine.start(params, started_at.as_millis());
        Some(())
    }

    /// Removes the key's promise from the cache. If the promise lets the proposal skip the prepare
    /// round, returns the last chosen Paxos state, on which the proposal builds.
    fn take_promised_cell(
        &self,
        quorums: &PaxosQuorums,
        local_cell: Option<&Object>,
        actor: Actor,
        epoch_and_floor: (u64, u64),
    ) -> Option<Cell> {
        let CachedPromise { promise, cell } = self.strong.promises.take(&self.key)?;
        // Do not skip the prepare round without a reachable majority: a failed prepare has no
        // effect, but a failed accept leaves the outcome unknown.
        if !self
            .strong
            .reaches_quorums(quorums, &self.strong.promises.failing_voters())
        {
            return None;
        }

        match cell {
            Some((_, expiry)) if expiry <= SteadyTime::now() => None,
            Some((encoded, _)) => promise.redeem(
                Some(&Object::decode(&self.key, &encoded).ok()?),
                actor,
                epoch_and_floor,
            ),
            None => promise.redeem(local_cell, actor, epoch_and_floor),
        }
    }

    /// Builds the promise to cache if this proposal is chosen.
    fn promise_for(
        &self,
        owners: &Owners,
        ballot: Ballot,
        proposal: &Object,
    ) -> Option<CachedPromise> {
        let ProposalState {
            epoch,
            purge_floor,
            is_ungrouped_job,
            ..
        } = self.proposal;
        // The key of a finished job is not written again, and would only evict other keys from the
        // cache.
        if is_ungrouped_job && cell::value(proposal).is_none() {
            return None;
        }

        let is_owner = owners.contains(&self.strong.cluster.identity.node);
        // The cached cell must expire before the key's record of competing proposals does. Without
        // that record, a retry could not determine that a rejected proposal had no effect.
        let cell = (!is_owner).then(|| {
            (
                proposal.encode(&self.key),
                SteadyTime::now() + OPERATION_BUDGET,
            )
        });
        Some(CachedPromise {
            promise: Promise {
                ballot,
                epoch,
                purge_floor,
            },
            cell,
        })
    }

    fn perform_effects(&mut self) {
        while let Some(effect) = self.state_machine.poll_effect() {
            match effect {
                ProposerEffect::Start => self.needs_start = true,
                ProposerEffect::Prepare { to, ballot } => {
                    increment(&self.strong.counts.prepares);
                    let known_ballot = self
                        .proposal
                        .known_cell
                        .as_deref()
                        .map(|local_cell| cell::ballots(Some(local_cell)).1);
                    self.send(
                        to,
                        ballot,
                        PaxosStep::Prepare {
                            ballot,
                            known_ballot,
                        },
                    );
                }
                ProposerEffect::Accept {
                    to,
                    ballot,
                    proposal,
                } => {
                    self.proposal.promise = self.promise_for(&to, ballot, &proposal);
                    self.send(
                        to,
                        ballot,
                        PaxosStep::Accept(Arc::unwrap_or_clone(proposal)),
                    );
                }
                ProposerEffect::Chosen(ballot) => {
                    match self
                        .proposal
                        .promise
                        .take_if(|cached| cached.promise.ballot == ballot)
                    {
                        Some(promise) => self.strong.promises.insert(&self.key, promise),
                        None => self.strong.promises.remove(&self.key),
                    }
                }
                ProposerEffect::Forward {
                    ticket,
                    request,
                    deadline_ms,
                } => {
                    self.strong.mark_contended(&self.key);
                    self.forward_to_first_owner(
                        ticket,
                        request,
                        SteadyTime::from_millis(deadline_ms),
                    );
                }
                ProposerEffect::Respond(ticket, outcome) => self.finish_request(ticket, outcome),
            }
        }
    }

    fn send(&mut self, to: Owners, ballot: Ballot, step: PaxosStep) {
        self.proposal.ballot = Some(ballot);
        let ProposalState {
            epoch, purge_floor, ..
        } = self.proposal;

        let body = StrongRequest {
            key: WireKey::from(&self.key),
            epoch,
            purge_floor,
            step,
        };
        self.strong.batcher.send(VoteRequest {
            to,
            body,
            ballot,
            known_cell: self.proposal.known_cell.take(),
            reply_to: self.reply_to.clone(),
        });
    }

    fn forward_to_first_owner(&mut self, ticket: Ticket, request: Request, deadline: SteadyTime) {
        match self.strong.first_owner(&self.key) {
            Some(first_owner) => self.respond(
                ticket,
                RequestResult::ForwardTo(first_owner, Box::new(request)),
            ),
            None => self
                .state_machine
                .push(ticket, request, deadline.as_millis(), true),
        }
    }

    fn finish_request(&mut self, ticket: Ticket, outcome: ProposalOutcome) {
        if self.proposal.is_read_only {
            let now = SteadyTime::now();
            self.reads_paused_until = now
                + (2 * now.since(self.proposal.started_at)).clamp(READ_PAUSE_MIN, CHECK_INTERVAL);
        }
        let decided = ForwardedResult {
            outcome,
            accepted_by: self.proposal.accepted_by.clone(),
            was_contended: self.was_contended,
        };
        self.respond(ticket, RequestResult::Decided(decided));
    }

    fn respond(&mut self, ticket: Ticket, result: RequestResult) {
        self.waiting_writes -= usize::from(ticket.is_write);
        let _client_gone = ticket.sender.send(result);
    }
}
