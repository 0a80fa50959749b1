//! The Paxos proposer of one node for one strong (linearizable) key. Queued requests are batched
//! into one proposal, which has a prepare round and then an accept round. The proposer does no I/O:
//! its caller, the driver, performs the [`ProposerEffect`]s.
//!
//! Any node may propose, so a dead node delays no other. But concurrent proposers preempt each
//! other, so on contention a proposer forwards its requests to the key's first live owner
//! (replica), which retries them.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::PaxosQuorums;
use super::operation::{
    EarlierAttempts, OpRetention, Operation, OperationOutcome, ProposalContext, Request,
};
use crate::kv::causal::Dot;
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, Cell, CellState};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// The most requests in one proposal. The driver reserves this many dots (write ids) per proposal.
pub const BATCH_MAX: u64 = 64;
/// The timeout of one round. It doubles while proposals fail, because the disks may be slow.
const INITIAL_ROUND_TIMEOUT_MS: u64 = 250;
/// The pause after too few owners answered.
const NO_QUORUM_PAUSE_MS: u64 = 20;
const PAUSE_MS_MAX: u64 = 160;

/// The parameters that the driver supplies for a new proposal.
#[derive(Debug, Clone)]
pub struct ProposalParams {
    pub quorums: PaxosQuorums,
    /// The first of [`BATCH_MAX`] dots that the node has never used.
    pub first_dot: Dot,
    pub wall_ms: u64,
    /// The highest timestamp among the ballots that this node has promised and the tombstones that
    /// it has purged. A ballot above that timestamp avoids a rejection.
    pub stamp_lower_bound: Option<Stamp>,
    pub retention: OpRetention,
    pub context: ProposalContext,
    /// The result of [`Promise::redeem`](super::promise::Promise::redeem). If it is set, the
    /// proposal builds on this state and skips the prepare round.
    pub last_chosen: Option<Cell>,
}

/// An owner's answer.
#[derive(Debug, Clone)]
pub enum AcceptorResponse {
    /// The owner's durable cell (its Paxos state of the key), including the promise.
    Promised(Arc<Object>),
    Accepted,
    /// The owner has promised a ballot with this timestamp to another proposer.
    Rejected(Stamp),
    /// The owner cannot be reached, or cannot write to its disk.
    Failed,
    /// The owner knows a newer epoch (the key's owners have changed) or a higher purge floor
    /// (tombstones were purged). The driver catches up before the next proposal.
    Outdated,
}

/// The result of a request. Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalOutcome {
    Done(OperationOutcome),
    /// The request has had no effect, and will have none.
    Failed,
    /// The request may or may not have taken effect.
    Unknown,
}

/// An action for the driver to perform. `T` identifies the caller that waits for a request.
#[derive(Debug)]
pub enum ProposerEffect<T> {
    /// Call [`Proposer::start`].
    Start,
    Prepare {
        to: Owners,
        ballot: Ballot,
    },
    Accept {
        to: Owners,
        ballot: Ballot,
        proposal: Arc<Object>,
    },
    /// Forward the request to the first live owner, once. If that owner is this node, or the
    /// request certainly did not arrive, push the request again with `never_forward`.
    Forward {
        ticket: T,
        request: Request,
        deadline_ms: u64,
    },
    /// A majority has accepted this ballot, so the driver may keep a
    /// [`Promise`](super::promise::Promise).
    Chosen(Ballot),
    Respond(T, ProposalOutcome),
}

#[derive(Debug)]
struct QueuedRequest<T> {
    ticket: T,
    request: Request,
    deadline_ms: u64,
    /// The request must not be forwarded to another node.
    never_forward: bool,
    /// The result of the request if the current proposal is accepted.
    proposed: Option<ProposalOutcome>,
}

#[derive(Debug)]
struct Proposal {
    params: ProposalParams,
    ballot: Ballot,
    /// The lowest timestamp of the versions that the proposal writes.
    version_stamp: Stamp,
    skips_prepare: bool,
    /// During the prepare round, the cell with the highest accepted ballot so far. `None` during
    /// the accept round.
    highest_accepted: Option<Cell>,
    agreeing_owners: Owners,
    failed_owners: Owners,
    began_ms: u64,
}

#[derive(Debug)]
pub struct Proposer<T> {
    queue: VecDeque<QueuedRequest<T>>,
    proposal: Option<Proposal>,
    /// When the current round or pause ends. `None` while the proposer is idle or waits for
    /// [`Self::start`].
    until_ms: Option<u64>,
    /// [`ProposerEffect::Start`] was emitted, and the driver has not called [`Self::start`] yet.
    is_starting: bool,
    /// The highest timestamp that this proposer has used or seen.
    highest_stamp: Stamp,
    /// The number of proposals that have failed since the last success.
    consecutive_failures: u32,
    effects: VecDeque<ProposerEffect<T>>,
}

impl<T> Default for Proposer<T> {
    fn default() -> Self {
        let queue = Default::default();
        let effects = Default::default();
        Self {
            queue,
            proposal: None,
            until_ms: None,
            is_starting: false,
            highest_stamp: Stamp(0),
            consecutive_failures: 0,
            effects,
        }
    }
}

impl<T> Proposer<T> {
    pub fn push(&mut self, ticket: T, request: Request, deadline_ms: u64, never_forward: bool) {
        self.queue.push_back(QueuedRequest {
            ticket,
            request,
            deadline_ms,
            never_forward,
            proposed: None,
        });
        self.start_if_idle();
    }

    pub fn queue_len(&self) -> usize {
        self.queue.len()
    }

    /// The operations in the accept round, each with its result if the proposal is chosen.
    #[cfg(feature = "mutants")]
    pub fn proposed_operations(&self) -> impl Iterator<Item = (&Operation, &ProposalOutcome)> {
        self.queue
            .iter()
            .filter_map(|queued| Some((&queued.request.operation, queued.proposed.as_ref()?)))
    }

    fn start_if_idle(&mut self) {
        if !self.queue.is_empty() && self.until_ms.is_none() && !self.is_starting {
            self.is_starting = true;
            self.effects.push_back(ProposerEffect::Start);
        }
    }

    /// Begins a proposal. The driver must tag all its messages with the epoch of the quorums in
    /// `params`, and with the partition's purge floor as read at this call.
    pub fn start(&mut self, mut params: ProposalParams, now_ms: u64) {
        // A retry must not skip the prepare round, because only a higher ballot keeps an earlier
        // attempt from taking effect later.
        let has_no_retries = self
            .queue
            .iter()
            .all(|queued| queued.request.has_had_no_effect());
        let mut last_chosen_cell = params.last_chosen.take();
        if !has_no_retries {
            last_chosen_cell = None;
        }

        if let Some(Cell {
            accepted, state, ..
        }) = &last_chosen_cell
        {
            self.highest_stamp = self
                .highest_stamp
                .max(accepted.stamp)
                .max(state.ops.last().map_or(Stamp(0), |op| op.stamp));
        }

        let attempt_stamps = self
            .queue
            .iter()
            .flat_map(|queued| &queued.request.attempts)
            .map(|(ballot, _)| ballot.stamp);
        self.highest_stamp = Stamp::after(
            params.wall_ms,
            attempt_stamps
                .chain(params.stamp_lower_bound)
                .chain([self.highest_stamp])
                .max(),
        );
        let ballot = match last_chosen_cell
            .as_ref()
            .filter(|cell| cell.accepted != Ballot::ZERO)
        {
            Some(cell) if Mutant::ReuseABallot.is_on() => cell.accepted,
            Some(cell) => Ballot {
                stamp: cell.accepted.stamp,
                dot: params.first_dot,
            },
            None => Ballot {
                stamp: self.highest_stamp,
                dot: params.first_dot,
            },
        };

        let to = params.quorums.owners();
        let skips_prepare = last_chosen_cell.is_some();
        self.is_starting = false;
        self.proposal = Some(Proposal {
            params,
            ballot,
            version_stamp: self.highest_stamp,
            skips_prepare,
            highest_accepted: Some(last_chosen_cell.unwrap_or_else(|| Cell::of(None))),
            agreeing_owners: Owners::new(),
            failed_owners: Owners::new(),
            began_ms: now_ms,
        });

        if skips_prepare {
            self.propose(now_ms);
        } else {
            self.effects
                .push_back(ProposerEffect::Prepare { to, ballot });
            self.begin_round(now_ms);
        }
    }

    fn begin_round(&mut self, now_ms: u64) {
        self.until_ms =
            Some(now_ms + (INITIAL_ROUND_TIMEOUT_MS << self.consecutive_failures.min(3)));
    }

    /// Handles an owner's response to a message of this ballot.
    pub fn handle(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        response: AcceptorResponse,
        now_ms: u64,
    ) {
        let Some(proposal) = self
            .proposal
            .as_mut()
            .filter(|proposal| proposal.ballot == ballot)
        else {
            return;
        };
        match (response, &mut proposal.highest_accepted) {
            (AcceptorResponse::Promised(object), Some(highest_accepted)) => {
                let cell = Cell::of(Some(&object));
                let highest_pruned_stamp = cell
                    .state
                    .ops_dropped_through
                    .max(highest_accepted.state.ops_dropped_through);
                if cell.accepted > highest_accepted.accepted {
                    *highest_accepted = cell;
                } else if highest_accepted.accepted == Ballot::ZERO {
                    highest_accepted.state.ops_dropped_through = highest_pruned_stamp;
                }
                proposal.agreeing_owners.push(from);
            }
            (AcceptorResponse::Accepted, None) => proposal.agreeing_owners.push(from),
            (AcceptorResponse::Rejected(_), None) if Mutant::CountAnyAccept.is_on() => {
                proposal.agreeing_owners.push(from)
            }
            (AcceptorResponse::Promised(_), None) | (AcceptorResponse::Accepted, Some(_)) => return,
            (AcceptorResponse::Rejected(stamp), _) => return self.handle_rejection(stamp, now_ms),
            (AcceptorResponse::Outdated, _) => return self.abort_proposal(1, now_ms),
            (AcceptorResponse::Failed, _) => proposal.failed_owners.push(from),
        }

        let quorums = &proposal.params.quorums;
        let is_prepare_round = proposal.highest_accepted.is_some();
        let is_enough = |owners: &[NodeId]| {
            if is_prepare_round {
                quorums.can_read(owners)
            } else {
                quorums.can_accept(owners)
            }
        };
        match (
            is_enough(&proposal.agreeing_owners),
            is_enough(&quorums.owners_except(&proposal.failed_owners)),
        ) {
            (true, _) if is_prepare_round => self.propose(now_ms),
            (true, _) => {
                self.effects.push_back(ProposerEffect::Chosen(ballot));
                self.finish();
            }
            (false, false) => self.abort_proposal(NO_QUORUM_PAUSE_MS, now_ms),
            (false, true) => {}
        }
    }

    /// Applies the waiting requests to the newest known state, and begins the accept round. That
    /// round runs even if nothing has changed, because it proves that the state was current.
    fn propose(&mut self, now_ms: u64) {
        let Some(Proposal {
            params,
            ballot,
            version_stamp,
            skips_prepare,
            highest_accepted,
            agreeing_owners,
            began_ms,
            ..
        }) = &mut self.proposal
        else {
            return;
        };

        let Some(Cell { mut state, .. }) = highest_accepted.take() else {
            return;
        };
        let ballot = *ballot;
        let version = if Mutant::VersionFromTheBallot.is_on() && !*skips_prepare {
            ballot
        } else {
            state.next_version(Ballot {
                stamp: *version_stamp,
                dot: params.first_dot,
            })
        };

        let has_retries = self
            .queue
            .iter()
            .any(|queued| !queued.request.has_had_no_effect());
        let state_before_batch = has_retries.then(|| state.clone());
        let batch = select_batch(&mut self.queue, ballot);

        // Advance the cluster time and the retention clock by the duration of the prepare round.
        // Otherwise an idempotency key that another proposer stored meanwhile would seem to expire
        // too far in the future, and be dropped as the product of a wrong clock.
        let (mut context, mut retention) = (params.context, params.retention);
        context.time.now_ms += now_ms.saturating_sub(*began_ms);
        retention.clock.now_ms += now_ms.saturating_sub(*began_ms);

        let is_changed = apply_batch(
            &mut state,
            batch,
            state_before_batch.as_ref(),
            version,
            retention,
            context,
        );
        if is_changed {
            state.record_proposal(version, retention);
        } else if (if *skips_prepare {
            Mutant::AnswerFromTheCache
        } else {
            Mutant::RefuseWithoutAccept
        })
        .is_on()
        {
            return self.finish();
        }

        agreeing_owners.clear();
        let mut promised = ballot;
        promised.dot.counter += u64::from(Mutant::StoreTheNextPromise.is_on());
        let proposal = Arc::new(
            Cell {
                promised,
                accepted: ballot,
                state,
            }
            .into_object(),
        );
        self.effects.push_back(ProposerEffect::Accept {
            to: params.quorums.owners(),
            ballot,
            proposal,
        });
        self.begin_round(now_ms);
    }

    fn remove_requests(
        &mut self,
        should_remove: impl Fn(&QueuedRequest<T>) -> bool,
        effect: impl Fn(QueuedRequest<T>) -> ProposerEffect<T>,
    ) {
        if self.queue.iter().any(&should_remove) {
            let (removed, remaining): (VecDeque<_>, _) = std::mem::take(&mut self.queue)
                .into_iter()
                .partition(should_remove);
            self.queue = remaining;
            self.effects.extend(removed.into_iter().map(effect));
        }
    }

    fn finish(&mut self) {
        self.remove_requests(
            |queued| queued.proposed.is_some(),
            |queued| {
                ProposerEffect::Respond(
                    queued.ticket,
                    queued.proposed.unwrap_or(ProposalOutcome::Unknown),
                )
            },
        );
        self.proposal = None;
        self.until_ms = None;
        self.consecutive_failures = 0;
        self.start_if_idle();
    }

    fn handle_rejection(&mut self, stamp: Stamp, now_ms: u64) {
        self.highest_stamp = self.highest_stamp.max(stamp);
        let took_ms = self
            .proposal
            .as_ref()
            .map_or(0, |proposal| now_ms.saturating_sub(proposal.began_ms));
        // The competing proposer needs about as long as this proposal took. The first rejection
        // gets no pause, because it may stem from an old promise rather than from an active
        // competitor.
        self.abort_proposal(
            if self.consecutive_failures == 0 {
                0
            } else {
                took_ms + 1
            },
            now_ms,
        );
        self.remove_requests(
            |queued| !queued.never_forward,
            |queued| ProposerEffect::Forward {
                ticket: queued.ticket,
                request: queued.request,
                deadline_ms: queued.deadline_ms,
            },
        );
    }

    /// Ends the proposal. The next proposal follows after a random pause, which grows with the
    /// failures.
    fn abort_proposal(&mut self, pause_ms: u64, now_ms: u64) {
        let Some(Proposal { ballot, .. }) = self.proposal.take() else {
            return;
        };
        for queued in &mut self.queue {
            queued.proposed = None;
        }
        let pause_max_ms = (pause_ms << self.consecutive_failures.min(6)).min(PAUSE_MS_MAX);
        self.until_ms = Some(now_ms + pseudo_random(ballot, BATCH_MAX) % (pause_max_ms + 1));
        self.consecutive_failures += 1;
    }

    /// The next time at which to call [`Self::handle_timeout`], or `None` if no request waits. In
    /// that case the driver may drop the proposer once it has polled all effects.
    pub fn poll_timeout(&self) -> Option<u64> {
        let first_deadline = self.queue.iter().map(|queued| queued.deadline_ms).min()?;
        Some(
            self.until_ms
                .map_or(first_deadline, |until| until.min(first_deadline)),
        )
    }

    /// Gives each expired request the deadline that `new_deadline` returns. Call it before
    /// [`Self::handle_timeout`].
    pub fn postpone_expired_requests(&mut self, now_ms: u64, new_deadline: impl Fn(&T) -> u64) {
        for queued in &mut self.queue {
            if queued.deadline_ms <= now_ms {
                queued.deadline_ms = new_deadline(&queued.ticket);
            }
        }
    }

    /// Extends the timeout of the current round, because a new proposal would only add to the load
    /// of slow owners.
    pub fn prolong_round(&mut self, until_ms: u64) {
        if self.proposal.is_some() {
            self.until_ms = self.until_ms.max(Some(until_ms));
        }
    }

    /// The requests whose deadline has passed, which [`Self::handle_timeout`] will fail.
    pub fn expired_requests(&self, now_ms: u64) -> impl Iterator<Item = &Request> {
        self.queue
            .iter()
            .filter(move |queued| queued.deadline_ms <= now_ms)
            .map(|queued| &queued.request)
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        let timeout_effect = |queued: QueuedRequest<T>| {
            ProposerEffect::Respond(
                queued.ticket,
                if queued.request.has_had_no_effect() {
                    ProposalOutcome::Failed
                } else {
                    ProposalOutcome::Unknown
                },
            )
        };

        self.remove_requests(|queued| queued.deadline_ms <= now_ms, timeout_effect);
        if self.until_ms.is_some_and(|until| until <= now_ms) {
            self.abort_proposal(0, now_ms);
            self.until_ms = None;
            self.start_if_idle();
        }
    }

    pub fn poll_effect(&mut self) -> Option<ProposerEffect<T>> {
        self.effects.pop_front()
    }
}

/// Selects the requests for the proposal with `ballot`, in the order in which to apply them. Each
/// comes with its rank in the order of arrival.
fn select_batch<T>(
    queue: &mut VecDeque<QueuedRequest<T>>,
    ballot: Ballot,
) -> Vec<(u64, &mut QueuedRequest<T>)> {
    // Skip a request that was already attempted under a higher ballot, because that attempt could
    // still be chosen after this proposal.
    let eligible_requests = queue.iter_mut().filter(|queued| {
        queued
            .request
            .attempts
            .iter()
            .all(|(attempt_ballot, _)| *attempt_ballot < ballot)
    });
    let mut batch: Vec<_> = (0..BATCH_MAX).zip(eligible_requests).collect();

    // No request has a response yet, so every order is linearizable. Shuffle the batch, because in
    // the order of arrival the nearest client would win every compare-and-set. Reads come last, so
    // that their clients get the newest value. An operation that undoes a job's lease comes first,
    // before another operation can see that lease as expired.
    batch.sort_by_cached_key(|(nth, queued)| {
        let operation = &queued.request.operation;
        (
            *operation == Operation::Read,
            !operation.is_undo_take(),
            pseudo_random(ballot, *nth),
        )
    });
    batch
}

/// Applies `batch` to `state`, and records the result that each request gets if the proposal is
/// accepted. `state_before_batch` shows whether earlier attempts took effect. Returns whether any
/// request has taken effect, now or in an earlier attempt.
fn apply_batch<T>(
    state: &mut CellState,
    batch: Vec<(u64, &mut QueuedRequest<T>)>,
    state_before_batch: Option<&CellState>,
    version: Ballot,
    retention: OpRetention,
    context: ProposalContext,
) -> bool {
    let mut is_changed = false;

    // Versions must rise in the order in which they take effect, because an external system that
    // receives the changes (through a sink) keeps the highest version.
    for (nth, (_, queued)) in (0..).zip(batch) {
        let QueuedRequest {
            request, proposed, ..
        } = queued;
        let dot = Dot {
            counter: version.dot.counter + nth,
            ..version.dot
        };
        let (outcome, took_effect) = match state_before_batch
            .map_or(EarlierAttempts::NoEffect, |earlier_state| {
                earlier_state.earlier_attempts_of(request)
            }) {
            EarlierAttempts::NoEffect => state.apply(
                &request.operation,
                Ballot { dot, ..version },
                retention,
                context,
            ),
            EarlierAttempts::TookEffect(outcome) => (outcome, true),
            EarlierAttempts::Unknown => {
                *proposed = Some(ProposalOutcome::Unknown);
                continue;
            }
        };
        is_changed |= took_effect;
        // Record a retry even if it changes nothing: the state keeps only this node's latest
        // proposal, so this proposal would erase the evidence of the earlier attempt.
        if took_effect || !request.has_had_no_effect() {
            request.attempts.push((version, outcome.clone()));
        }
        *proposed = Some(ProposalOutcome::Done(outcome));
    }

    is_changed
}

/// A deterministic pseudo-random number, so that simulations are reproducible.
fn pseudo_random(ballot: Ballot, nth: u64) -> u64 {
    let seed = [
        ballot.stamp.0,
        ballot.dot.actor.node.0,
        ballot.dot.counter,
        nth,
    ]
    .map(u64::to_le_bytes);
    xxhash_rust::xxh3::xxh3_64(seed.as_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::causal::Context;
    use crate::kv::fixtures::{dedup_clock_at, dot, quorum_rule};
    use crate::kv::object::apply::Refusal;
    use crate::kv::object::{Action, Condition, DedupRecord};
    use ringfort_base::id::OpId;
    use ringfort_base::limits::IDEMPOTENCY_KEY_TTL;
    use ringfort_base::time;

    const OWNER: NodeId = NodeId(9);

    fn create_if_absent() -> Request {
        let action = Action::Put {
            content_type: String::new(),
            body: Default::default(),
            ttl_ms: None,
        };
        Operation::Write {
            action,
            condition: Condition::Absent,
            idempotency_key: None,
        }
        .into()
    }

    fn drain_effects(proposer: &mut Proposer<char>) -> Vec<ProposerEffect<char>> {
        std::iter::from_fn(|| proposer.poll_effect()).collect()
    }

    /// Runs a proposal of `node` that finds `owner_cell` in its prepare round and gets `vote` in
    /// its accept round. Returns the proposed cell. The prepare round takes 10 ms.
    fn propose(
        proposer: &mut Proposer<char>,
        node: u64,
        now_ms: u64,
        owner_cell: &Arc<Object>,
        vote: AcceptorResponse,
    ) -> Arc<Object> {
        let quorum = quorum_rule([OWNER.0], 1);
        let params = ProposalParams {
            quorums: PaxosQuorums {
                write_quorums: vec![quorum.clone()],
                read_quorum: quorum,
            },
            first_dot: dot(node, now_ms),
            wall_ms: now_ms,
            stamp_lower_bound: None,
            retention: OpRetention {
                clock: dedup_clock_at(now_ms),
                proposal_ms: 60_000,
                idempotency_key_ms: 0,
            },
            context: ProposalContext::default(),
            last_chosen: None,
        };
        proposer.start(params, now_ms);
        let Some(ProposerEffect::Prepare { ballot, .. }) = drain_effects(proposer).pop() else {
            panic!("no first round")
        };
        proposer.handle(
            OWNER,
            ballot,
            AcceptorResponse::Promised(Arc::clone(owner_cell)),
            now_ms + 10,
        );
        let Some(ProposerEffect::Accept { proposal, .. }) = drain_effects(proposer).pop() else {
            panic!("no second round")
        };
        proposer.handle(OWNER, ballot, vote, now_ms + 10);
        proposal
    }

    #[test]
    fn idempotency_key_stored_by_another_proposer_during_prepare_is_not_pruned() {
        let mut first_proposer = Proposer::default();
        first_proposer.push('a', create_if_absent(), u64::MAX, true);
        let empty_cell = Arc::new(Cell::of(None).into_object());
        let mut cell = Cell::of(Some(&propose(
            &mut first_proposer,
            1,
            100,
            &empty_cell,
            AcceptorResponse::Accepted,
        )));

        // The next proposal reads its clock at 200, and this key is stored 5 ms later.
        let until_ms = 205 + time::millis(IDEMPOTENCY_KEY_TTL);
        let idempotency_record = DedupRecord {
            id: OpId(7),
            until_ms,
            client_context: Some(Context::new()),
            ..cell.state.ops[0].clone()
        };
        cell.state.ops.insert(0, idempotency_record);

        let mut second_proposer = Proposer::default();
        let delete = Operation::Write {
            action: Action::Delete,
            condition: Condition::None,
            idempotency_key: None,
        };
        second_proposer.push('b', delete.into(), u64::MAX, true);
        let proposed = Cell::of(Some(&propose(
            &mut second_proposer,
            2,
            200,
            &Arc::new(cell.into_object()),
            AcceptorResponse::Accepted,
        )));
        assert!(proposed.state.ops.iter().any(|record| record.id == OpId(7)));
    }

    #[test]
    fn losing_conditional_write_is_refused_even_after_preempted_proposals() {
        let empty_cell = Arc::new(Cell::of(None).into_object());
        let rejection = || AcceptorResponse::Rejected(Stamp(0));
        let mut first_owner = Proposer::default();
        first_owner.push('a', create_if_absent(), u64::MAX, true);
        propose(&mut first_owner, 1, 100, &empty_cell, rejection());

        let mut rival = Proposer::default();
        rival.push('b', create_if_absent(), u64::MAX, false);
        let rival_cell = propose(&mut rival, 2, 200, &empty_cell, rejection());
        let Some(ProposerEffect::Forward { request, .. }) = drain_effects(&mut rival).pop() else {
            panic!("no hand-over")
        };
        first_owner.push('b', request, u64::MAX, true);

        let cell_with_both_requests = propose(&mut first_owner, 1, 300, &rival_cell, rejection());
        propose(
            &mut first_owner,
            1,
            400,
            &cell_with_both_requests,
            AcceptorResponse::Accepted,
        );
        let final_effects = drain_effects(&mut first_owner);
        let [
            ProposerEffect::Chosen(_),
            ProposerEffect::Respond('a', loser),
            ProposerEffect::Respond('b', winner),
        ] = &final_effects[..]
        else {
            panic!("{final_effects:?}")
        };
        std::assert_matches!(
            loser,
            ProposalOutcome::Done(OperationOutcome::Refused(Refusal::ConditionFailed, _)),
            "{loser:?}"
        );
        std::assert_matches!(
            winner,
            ProposalOutcome::Done(OperationOutcome::Written { .. }),
            "{winner:?}"
        );
    }
}
