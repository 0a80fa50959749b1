//! Drives the Paxos [`Proposer`] of one strong (linearizable) key, for as long as requests wait for
//! that key on this node. The key's *owners* are its replicas. When several nodes compete for the
//! key, they forward its requests to its *first owner*: the first of its owners that is responsive.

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
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::paxos::PaxosQuorums;
use ringfort_proto::paxos::operation::{DedupRetention, ProposalContext, Request};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::{
    AcceptorResponse, BATCH_REQUESTS_MAX, ProposalOutcome, ProposalParams, Proposer, ProposerEffect,
};
use ringfort_proto::paxos::wire::{ForwardedResult, PaxosStep, StrongRequest};
use ringfort_proto::queue;
use ringfort_runtime::worker;

/// The most requests that may wait for one key. Further ones are refused.
const WAITING_REQUESTS_MAX: usize = 4096;
/// The shortest pause between two read-only proposals.
const READ_PAUSE_MIN: Duration = Duration::from_millis(5);

/// A message for a key's [`KeyQueue`]. A single-round read (a read without a proposal) also
/// receives its votes in this form.
pub(super) enum ProposerMessage {
    Request(Box<NewRequest>),
    VoteReply(VoteReply),
}

pub(super) struct NewRequest {
    pub(super) ticket: Ticket,
    pub(super) request: Request,
    /// If true, this node proposes the request itself, and never forwards it to the key's first
    /// owner.
    pub(super) must_propose_locally: bool,
}

impl NewRequest {
    /// Fails the request because the key's queue is full. If an earlier attempt may have taken
    /// effect, the outcome is reported as unknown.
    fn refuse(self) {
        let outcome = if self.request.has_had_no_effect() {
            ProposalOutcome::Failed
        } else {
            ProposalOutcome::Unknown
        };
        let _client_gone =
            self.ticket
                .result_sender
                .send(RequestResult::Decided(ForwardedResult {
                    outcome,
                    accepted_by: Vec::new(),
                    was_contended: true,
                }));
    }
}

/// A handle to the caller that waits for a request's result.
pub(super) struct Ticket {
    pub(super) result_sender: oneshot::Sender<RequestResult>,
    pub(super) started_at: MonotonicTime,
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
    /// The partition's purge floor when the proposal began. The floor is a counter that rises when
    /// tombstones are purged. An owner with a higher floor refuses the proposal.
    purge_floor: u64,
    /// This node's copy of the key's Paxos state (cell). `None` if that copy has no accepted
    /// proposal.
    known_cell: Option<Arc<Object>>,
    ballot: Option<Ballot>,
    accepted_by: Vec<NodeId>,
    started_at: MonotonicTime,
    is_read_only: bool,
    /// Whether the key belongs to a job queue, and holds a single job rather than an ordered group
    /// of jobs.
    is_ungrouped_job: bool,
    /// The Paxos promise to cache if the proposal is chosen. It lets the key's next proposal skip
    /// the prepare round.
    promise: Option<CachedPromise>,
}

/// The task that holds one key's waiting requests and runs their proposals.
struct KeyQueue {
    strong: Arc<Strong>,
    key: IndexKey,
    state_machine: Proposer<Ticket>,
    mailbox: mpsc::Receiver<ProposerMessage>,
    /// The sending end of `mailbox`, through which the owners' votes come back.
    reply_to: mpsc::Sender<ProposerMessage>,
    proposal: ProposalState,
    /// Whether the state machine is waiting for the next proposal to start.
    should_start_proposal: bool,
    /// No read-only proposal starts before this time. Without the pause, reads of a busy key would
    /// cause a cycle: a proposal makes concurrent single-round reads inconclusive, and those reads
    /// fall back to more proposals.
    reads_paused_until: MonotonicTime,
    /// How many of the waiting requests are writes.
    waiting_write_count: usize,
    /// Whether this queue has ever held more than one request at a time.
    was_contended: bool,
    /// The owners whose last vote was a failure.
    failing_owners: Owners,
    /// The highest Raft log index reported by an owner that refused a proposal as outdated, or 0.
    /// The next proposal waits up to `CHECK_INTERVAL` for this node to reach that index.
    required_view_index: u64,
}

/// Adds a request to the queue of its key, and starts that queue if there is none.
pub(super) fn push_request(strong: &Arc<Strong>, key: &IndexKey, request: NewRequest) {
    let mut queues = strong.proposer_queues.lock();
    let mut message = ProposerMessage::Request(Box::new(request));
    if let Some(queue) = queues.get(key) {
        match queue.try_send(message) {
            Err(TrySendError::Closed(unsent_message)) => message = unsent_message,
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
        should_start_proposal: false,
        reads_paused_until: MonotonicTime::ZERO,
        waiting_write_count: 0,
        was_contended: false,
        failing_owners: Owners::default(),
        required_view_index: 0,
    };
    worker::spawn_for_request("proposer", queue.run());
}

impl KeyQueue {
    async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            while let Ok(message) = self.mailbox.try_recv() {
                self.handle_message(message);
            }
            self.handle_timeout();
            self.perform_effects();

            let Some(mut wake_at) = self
                .state_machine
                .poll_timeout()
                .map(MonotonicTime::from_millis)
            else {
                if self.close_if_idle() {
                    return;
                }
                continue;
            };

            if self.should_start_proposal
                && self.waiting_write_count == 0
                && MonotonicTime::now() < self.reads_paused_until
            {
                wake_at = wake_at.min(self.reads_paused_until);
            } else if self.should_start_proposal {
                if self.required_view_index > 0 {
                    Box::pin(self.strong.control.wait_for_index(
                        std::mem::take(&mut self.required_view_index),
                        MonotonicTime::now() + CHECK_INTERVAL,
                    ))
                    .await;
                }
                if self.start_proposal().is_none() {
                    self.strong.proposer_queues.lock().remove(&self.key);
                    return;
                }
                continue;
            }

            tokio::select! {
                biased;
                Some(message) = self.mailbox.recv() => self.handle_message(message),
                () = timer.until(wake_at) => {}
            }
        }
    }

    /// Unregisters the queue if its mailbox is empty, and returns whether it did. No request is
    /// lost, because [`push_request`] holds the same lock while it sends.
    fn close_if_idle(&self) -> bool {
        let mut queues = self.strong.proposer_queues.lock();
        let is_idle = self.mailbox.is_empty();
        if is_idle {
            queues.remove(&self.key);
        }
        is_idle
    }

    fn handle_message(&mut self, message: ProposerMessage) {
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
                    must_propose_locally,
                } = *new_request;
                self.was_contended |= self.state_machine.queue_len() > 0;
                self.waiting_write_count += usize::from(ticket.is_write);

                // A request may have used up its time while it was forwarded to an unresponsive
                // owner. Leave it at least `CHECK_INTERVAL`, which is enough for a few local
                // attempts.
                let deadline = (ticket.started_at + NO_MAJORITY_WAIT)
                    .max(MonotonicTime::now() + CHECK_INTERVAL);
                if !must_propose_locally && self.strong.is_contended(&self.key) {
                    self.forward_to_first_owner(ticket, request, deadline);
                } else {
                    self.state_machine.push(
                        ticket,
                        request,
                        deadline.as_millis(),
                        must_propose_locally,
                    );
                }
            }
            ProposerMessage::VoteReply(reply) => self.handle_vote_reply(reply),
        }

        // Perform the effects now. One of them may mark the key as contended, which decides whether
        // the next request is forwarded.
        self.perform_effects();
    }

    fn handle_vote_reply(&mut self, VoteReply { from, ballot, vote }: VoteReply) {
        self.failing_owners.retain(|owner| *owner != from);
        let response = match vote {
            OwnerVote::CurrentCell(Some(object)) => AcceptorResponse::Promised(object),
            OwnerVote::Accepted => {
                if self.proposal.ballot == Some(ballot) {
                    self.proposal.accepted_by.push(from);
                }
                AcceptorResponse::Accepted
            }
            OwnerVote::Rejected(stamp) => {
                increment(&self.strong.counters.rejections);
                AcceptorResponse::Rejected(stamp)
            }
            OwnerVote::Outdated {
                view_index,
                purge_floor,
            } => {
                self.required_view_index = self.required_view_index.max(view_index);
                self.strong
                    .store
                    .raise_purge_floor(self.key.partition(), purge_floor);
                AcceptorResponse::Outdated
            }
            OwnerVote::NoResponse => AcceptorResponse::Failed,
            OwnerVote::CurrentCell(None) | OwnerVote::Failed => {
                self.failing_owners.push(from);
                AcceptorResponse::Failed
            }
        };

        self.state_machine
            .handle(from, ballot, response, MonotonicTime::now().as_millis());
    }

    /// Notifies the state machine if its timeout has elapsed. If a majority is still reachable,
    /// first extends the deadlines of the requests and of the current Paxos round.
    fn handle_timeout(&mut self) {
        let now = MonotonicTime::now();
        if self
            .state_machine
            .poll_timeout()
            .is_none_or(|timeout_at_ms| now < MonotonicTime::from_millis(timeout_at_ms))
        {
            return;
        }

        if self
            .strong
            .can_reach_majority(&self.key, &self.failing_owners)
        {
            let extended_deadline_ms = |ticket: &Ticket| {
                if ticket.result_sender.is_closed() {
                    0
                } else {
                    (now + CHECK_INTERVAL)
                        .min(ticket.started_at + SLOW_MAJORITY_WAIT)
                        .as_millis()
                }
            };
            self.state_machine
                .postpone_expired_requests(now.as_millis(), extended_deadline_ms);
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
            counters,
            ..
        } = &*self.strong;
        let view = control.view();
        let (quorums, epoch) = quorums_and_epoch(&view, &self.key)?;
        let is_job_queue = view.bucket_info(self.key.bucket())?.kind == Kind::Queue;

        let proposal_context = ProposalContext {
            newest_sink: view
                .change_logs
                .get(&self.key.bucket())
                .and_then(|log| log.sinks.newest_current()),
            time: if is_job_queue {
                cluster.time_or_local()
            } else {
                Default::default()
            },
        };

        let partition = self.key.partition();
        let purge_floor = store.purge_floor(partition);
        // The local copy of the key's Paxos state (cell) is only a hint for choosing the ballot. If
        // the copy is unreadable, the prepare round finds the right ballot.
        let local_cell = store.read_newest(&self.key).ok().flatten();
        let (promised_ballot, accepted_ballot) = cell::ballots(local_cell.as_deref());
        let actor = store.actor();
        let dedup_clock = mint::current_dedup_clock();

        let params = ProposalParams {
            last_chosen_cell: self.take_promised_cell(
                &quorums,
                local_cell.as_deref(),
                actor,
                (epoch, purge_floor),
            ),
            quorums,
            context: proposal_context,
            first_dot: Dot {
                actor,
                counter: last_dot_counter.fetch_add(BATCH_REQUESTS_MAX, Ordering::Relaxed)
                    + BATCH_REQUESTS_MAX,
            },
            wall_ms: cluster.version_timestamp_ms(),
            stamp_lower_bound: store
                .highest_purged_timestamp(partition)
                .max(Some(promised_ballot.stamp))
                .max(view.state.timestamp_floor(self.key.bucket())),
            retention: DedupRetention {
                clock: dedup_clock,
                proposal_ms: 2 * time::millis(OPERATION_BUDGET),
                idempotency_key_ms: time::millis(IDEMPOTENCY_KEY_TTL),
            },
        };

        increment(&counters.proposals);
        let known_cell = if accepted_ballot == Ballot::ZERO {
            None
        } else {
            local_cell
        };
        // Take the start time from `dedup_clock`, because the state machine derives later readings
        // of that clock by adding the time since the start.
        let started_at = MonotonicTime::from_millis(dedup_clock.now_ms);
        self.proposal = ProposalState {
            epoch,
            purge_floor,
            known_cell,
            started_at,
            is_read_only: self.waiting_write_count == 0,
            is_ungrouped_job: is_job_queue && queue::is_ungrouped(self.key.user_key()),
            ..ProposalState::default()
        };

        self.should_start_proposal = false;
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
        epoch_and_purge_floor: (u64, u64),
    ) -> Option<Cell> {
        let CachedPromise { promise, cell } = self.strong.promises.take(&self.key)?;
        // Skip the prepare round only if a majority is reachable. A failed prepare has no effect,
        // but a failed accept leaves the outcome unknown.
        if !self
            .strong
            .can_reach_quorums(quorums, &self.strong.promises.failing_owners())
        {
            return None;
        }

        match cell {
            Some((_, expires_at)) if expires_at <= MonotonicTime::now() => None,
            Some((encoded_cell, _)) => promise.into_base_cell(
                Some(&Object::decode(&self.key, &encoded_cell).ok()?),
                actor,
                epoch_and_purge_floor,
            ),
            None => promise.into_base_cell(local_cell, actor, epoch_and_purge_floor),
        }
    }

    /// Builds the promise that will be cached once this proposal is chosen.
    fn build_promise(
        &self,
        owners: &Owners,
        ballot: Ballot,
        proposed_cell: &Object,
    ) -> Option<CachedPromise> {
        let ProposalState {
            epoch,
            purge_floor,
            is_ungrouped_job,
            ..
        } = self.proposal;
        // A finished job's key is never written again, so caching its promise would only evict
        // other keys.
        if is_ungrouped_job && cell::value(proposed_cell).is_none() {
            return None;
        }

        let is_local_node_owner = owners.contains(&self.strong.cluster.identity.node);
        // A non-owner has no replica, so it caches a copy of the key's Paxos state (cell). The copy
        // must expire before the owners' deduplication records do. If a proposal built on a stale
        // copy is rejected, its retry needs those records to rule out that it took effect.
        let cell = (!is_local_node_owner).then(|| {
            (
                proposed_cell.encode(&self.key),
                MonotonicTime::now() + OPERATION_BUDGET,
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
                ProposerEffect::Start => self.should_start_proposal = true,
                ProposerEffect::Prepare { to, ballot } => {
                    increment(&self.strong.counters.prepares);
                    let known_ballot = self
                        .proposal
                        .known_cell
                        .as_deref()
                        .map(|local_cell| cell::ballots(Some(local_cell)).1);
                    self.send_to_owners(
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
                    self.proposal.promise = self.build_promise(&to, ballot, &proposal);
                    self.send_to_owners(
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
                        MonotonicTime::from_millis(deadline_ms),
                    );
                }
                ProposerEffect::Respond(ticket, outcome) => self.finish_request(ticket, outcome),
            }
        }
    }

    fn send_to_owners(&mut self, recipients: Owners, ballot: Ballot, step: PaxosStep) {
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
            recipients,
            body,
            ballot,
            known_cell: self.proposal.known_cell.take(),
            reply_to: self.reply_to.clone(),
        });
    }

    fn forward_to_first_owner(
        &mut self,
        ticket: Ticket,
        request: Request,
        deadline: MonotonicTime,
    ) {
        match self.strong.remote_first_owner(&self.key) {
            Some(first_owner) => self.respond(
                ticket,
                RequestResult::ForwardTo(first_owner, Box::new(request)),
            ),
            None => self
                .state_machine
                .push(ticket, request, deadline.as_millis(), true),
        }
    }

    fn finish_request(&mut self, ticket: Ticket, mut outcome: ProposalOutcome) {
        // The last snapshot before a switch may have missed a proposal that is chosen after this node
        // has closed.
        if matches!(outcome, ProposalOutcome::Done(_))
            && !self
                .strong
                .control
                .state()
                .accepts_writes_to(self.key.bucket())
        {
            outcome = ProposalOutcome::Unknown;
        }

        if self.proposal.is_read_only {
            let now = MonotonicTime::now();
            self.reads_paused_until = now
                + (2 * now.since(self.proposal.started_at)).clamp(READ_PAUSE_MIN, CHECK_INTERVAL);
        }
        let result = ForwardedResult {
            outcome,
            accepted_by: self.proposal.accepted_by.clone(),
            was_contended: self.was_contended,
        };
        self.respond(ticket, RequestResult::Decided(result));
    }

    fn respond(&mut self, ticket: Ticket, result: RequestResult) {
        self.waiting_write_count -= usize::from(ticket.is_write);
        let _client_gone = ticket.result_sender.send(result);
    }
}
