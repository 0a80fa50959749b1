//! The Paxos proposer of one node for one strong (linearizable) key. Queued requests are batched
//! into one proposal, which has a prepare round and then an accept round. The proposer does no I/O:
//! its caller, the driver, performs the [`ProposerEffect`]s.
//!
//! Any node may propose, so a dead node delays no other. But concurrent proposers preempt each
//! other. To end the contention, a preempted proposer forwards its requests to the first live
//! *owner*, a node that stores the key. That owner retries them in its own proposals.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::PaxosQuorums;
use super::operation::{
    DedupRetention, EarlierAttempts, Operation, OperationOutcome, ProposalContext, Request,
};
use crate::kv::causal::Dot;
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, Cell, CellState};
use crate::mutant::Mutant;
use ringfort_base::backoff;
use ringfort_base::id::NodeId;

/// The most requests in one proposal. The driver reserves this many dots (write ids) per proposal.
pub const BATCH_REQUESTS_MAX: u64 = 64;
/// The initial timeout of one round. The timeout doubles after each failed proposal, because the
/// disks may be slow. It grows to at most 8 times this value.
const INITIAL_ROUND_TIMEOUT_MS: u64 = 250;
/// The base for the random pause before a retry, after too few owners responded.
const NO_QUORUM_PAUSE_MS: u64 = 20;
const PAUSE_MS_MAX: u64 = 160;

/// The parameters that the driver supplies for a new proposal.
#[derive(Debug, Clone)]
pub struct ProposalParams {
    pub quorums: PaxosQuorums,
    /// The first of [`BATCH_REQUESTS_MAX`] dots that the node has never used.
    pub first_dot: Dot,
    pub wall_ms: u64,
    /// The highest timestamp among the ballots that this node has promised and the tombstones that
    /// it has purged. The new ballot must be higher to avoid a rejection.
    pub stamp_lower_bound: Option<Stamp>,
    pub retention: DedupRetention,
    pub context: ProposalContext,
    /// The key's state after this node's last chosen proposal, if the node still has a valid
    /// [`Promise`](super::promise::Promise). The new proposal can then build on this state and skip
    /// the prepare round.
    pub last_chosen_cell: Option<Cell>,
}

/// An owner's response to a prepare or accept message.
#[derive(Debug, Clone)]
pub enum AcceptorResponse {
    /// The owner's durable cell (its Paxos state of the key), including the promise.
    Promised(Arc<Object>),
    Accepted,
    /// The owner has promised a ballot with this timestamp to another proposer.
    Rejected(Stamp),
    /// The owner cannot be reached, or cannot write to its disk.
    Failed,
    /// The proposal carried an outdated epoch (the key's owners have changed) or an outdated purge
    /// floor (tombstones were purged). The driver updates both numbers before the next proposal.
    Outdated,
}

/// The result of a request. This enum is sent between nodes by variant index, so add variants only
/// at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalOutcome {
    Done(OperationOutcome),
    /// The request has had no effect, and will have none.
    Failed,
    /// The request may or may not have taken effect.
    Unknown,
}

/// An action for the driver to perform. `T` is a ticket, which identifies the client that waits for
/// a request's result.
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
    /// Forward the request to the first live owner, and send it at most once. If that owner is
    /// this node, or if the request certainly did not arrive there, pass the request back to
    /// [`Proposer::push`] with `never_forward` set.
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
    proposed_outcome: Option<ProposalOutcome>,
}

#[derive(Debug)]
struct Proposal {
    params: ProposalParams,
    ballot: Ballot,
    /// A lower bound for the timestamps of the versions that the proposal writes.
    version_stamp: Stamp,
    skips_prepare: bool,
    /// During the prepare round, the cell with the highest accepted ballot so far. `None` during
    /// the accept round.
    highest_accepted: Option<Cell>,
    agreeing_owners: Owners,
    failed_owners: Owners,
    started_at_ms: u64,
}

#[derive(Debug)]
pub struct Proposer<T> {
    queue: VecDeque<QueuedRequest<T>>,
    proposal: Option<Proposal>,
    /// When the current round or pause ends. `None` while the proposer is idle or waits for
    /// [`Self::start`].
    phase_end_ms: Option<u64>,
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
            phase_end_ms: None,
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
            proposed_outcome: None,
        });
        self.start_if_idle();
    }

    pub fn queue_len(&self) -> usize {
        self.queue.len()
    }

    /// The operations in the current accept round, each with the result that it gets if the
    /// proposal is chosen.
    #[cfg(feature = "mutants")]
    pub fn proposed_operations(&self) -> impl Iterator<Item = (&Operation, &ProposalOutcome)> {
        self.queue.iter().filter_map(|queued| {
            Some((&queued.request.operation, queued.proposed_outcome.as_ref()?))
        })
    }

    fn start_if_idle(&mut self) {
        if !self.queue.is_empty() && self.phase_end_ms.is_none() && !self.is_starting {
            self.is_starting = true;
            self.effects.push_back(ProposerEffect::Start);
        }
    }

    /// Begins a proposal. The driver must tag all of the proposal's messages with the same epoch
    /// and purge floor: the epoch of `params.quorums`, and the partition's purge floor at the time
    /// of this call.
    pub fn start(&mut self, mut params: ProposalParams, now_ms: u64) {
        // A retry must not skip the prepare round, because only a higher ballot keeps an earlier
        // attempt from taking effect later.
        let has_no_retries = self
            .queue
            .iter()
            .all(|queued| queued.request.has_had_no_effect());
        let mut last_chosen_cell = params.last_chosen_cell.take();
        if !has_no_retries {
            last_chosen_cell = None;
        }

        if let Some(Cell {
            accepted, state, ..
        }) = &last_chosen_cell
        {
            self.highest_stamp = self.highest_stamp.max(accepted.stamp).max(
                state
                    .dedup_records
                    .last()
                    .map_or(Stamp(0), |record| record.stamp),
            );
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
            highest_accepted: Some(last_chosen_cell.unwrap_or_else(|| Cell::from_object(None))),
            agreeing_owners: Owners::new(),
            failed_owners: Owners::new(),
            started_at_ms: now_ms,
        });

        if skips_prepare {
            self.begin_accept_round(now_ms);
        } else {
            self.effects
                .push_back(ProposerEffect::Prepare { to, ballot });
            self.start_round_timer(now_ms);
        }
    }

    fn start_round_timer(&mut self, now_ms: u64) {
        self.phase_end_ms =
            Some(now_ms + (INITIAL_ROUND_TIMEOUT_MS << self.consecutive_failures.min(3)));
    }

    /// Handles an owner's response to the prepare or accept message for `ballot`.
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
                let cell = Cell::from_object(Some(&object));
                let highest_pruned_stamp = cell
                    .state
                    .dedup_dropped_through
                    .max(highest_accepted.state.dedup_dropped_through);
                if cell.accepted > highest_accepted.accepted {
                    *highest_accepted = cell;
                } else if highest_accepted.accepted == Ballot::ZERO {
                    highest_accepted.state.dedup_dropped_through = highest_pruned_stamp;
                }
                proposal.agreeing_owners.push(from);
            }
            (AcceptorResponse::Accepted, None) => proposal.agreeing_owners.push(from),
            (AcceptorResponse::Rejected(_), None) if Mutant::CountRejectionAsAccept.is_on() => {
                proposal.agreeing_owners.push(from)
            }
            (AcceptorResponse::Promised(_), None) | (AcceptorResponse::Accepted, Some(_)) => return,
            (AcceptorResponse::Rejected(stamp), _) => return self.handle_rejection(stamp, now_ms),
            (AcceptorResponse::Outdated, _) => return self.abort_proposal(1, now_ms),
            (AcceptorResponse::Failed, _) => proposal.failed_owners.push(from),
        }

        let quorums = &proposal.params.quorums;
        let is_prepare_round = proposal.highest_accepted.is_some();
        let is_quorum = |owners: &[NodeId]| {
            if is_prepare_round {
                quorums.can_read(owners)
            } else {
                quorums.can_accept(owners)
            }
        };
        match (
            is_quorum(&proposal.agreeing_owners),
            is_quorum(&quorums.owners_except(&proposal.failed_owners)),
        ) {
            (true, _) if is_prepare_round => self.begin_accept_round(now_ms),
            (true, _) => {
                self.effects.push_back(ProposerEffect::Chosen(ballot));
                self.complete_proposal();
            }
            (false, false) => self.abort_proposal(NO_QUORUM_PAUSE_MS, now_ms),
            (false, true) => {}
        }
    }

    /// Applies the waiting requests to the newest known state, and begins the accept round. That
    /// round runs even if nothing has changed, because it proves that the state was current.
    fn begin_accept_round(&mut self, now_ms: u64) {
        let Some(Proposal {
            params,
            ballot,
            version_stamp,
            skips_prepare,
            highest_accepted,
            agreeing_owners,
            started_at_ms,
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

        // Advance the clocks in `params` by the duration of the prepare round. Otherwise an
        // idempotency key that another proposer stored during that round would seem to expire too
        // far in the future, and would be pruned as invalid.
        let (mut context, mut retention) = (params.context, params.retention);
        context.time.now_ms += now_ms.saturating_sub(*started_at_ms);
        retention.clock.now_ms += now_ms.saturating_sub(*started_at_ms);

        let any_took_effect = apply_batch(
            &mut state,
            batch,
            state_before_batch.as_ref(),
            version,
            retention,
            context,
        );
        if any_took_effect {
            state.record_proposal(version, retention);
        } else if (if *skips_prepare {
            Mutant::AnswerFromTheCache
        } else {
            Mutant::AnswerWithoutAcceptRound
        })
        .is_on()
        {
            return self.complete_proposal();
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
        self.start_round_timer(now_ms);
    }

    fn remove_requests(
        &mut self,
        should_remove: impl Fn(&QueuedRequest<T>) -> bool,
        to_effect: impl Fn(QueuedRequest<T>) -> ProposerEffect<T>,
    ) {
        if self.queue.iter().any(&should_remove) {
            let (removed, remaining): (VecDeque<_>, _) = std::mem::take(&mut self.queue)
                .into_iter()
                .partition(should_remove);
            self.queue = remaining;
            self.effects.extend(removed.into_iter().map(to_effect));
        }
    }

    fn complete_proposal(&mut self) {
        self.remove_requests(
            |queued| queued.proposed_outcome.is_some(),
            |queued| {
                ProposerEffect::Respond(
                    queued.ticket,
                    queued.proposed_outcome.unwrap_or(ProposalOutcome::Unknown),
                )
            },
        );
        self.proposal = None;
        self.phase_end_ms = None;
        self.consecutive_failures = 0;
        self.start_if_idle();
    }

    fn handle_rejection(&mut self, stamp: Stamp, now_ms: u64) {
        self.highest_stamp = self.highest_stamp.max(stamp);
        let elapsed_ms = self
            .proposal
            .as_ref()
            .map_or(0, |proposal| now_ms.saturating_sub(proposal.started_at_ms));
        // Pause to let the competing proposer finish, which takes about as long as this proposal
        // took. Do not pause after the first rejection, because it may stem from an old promise
        // rather than from an active competitor.
        self.abort_proposal(
            if self.consecutive_failures == 0 {
                0
            } else {
                elapsed_ms + 1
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

    /// Aborts the proposal, and schedules a retry after a random pause. The pause's upper bound is
    /// `base_pause_ms`, doubled for each consecutive failure and capped at `PAUSE_MS_MAX`.
    fn abort_proposal(&mut self, base_pause_ms: u64, now_ms: u64) {
        let Some(Proposal { ballot, .. }) = self.proposal.take() else {
            return;
        };
        for queued in &mut self.queue {
            queued.proposed_outcome = None;
        }
        let pause_max_ms = backoff::doubled_ms(
            base_pause_ms,
            self.consecutive_failures.min(6),
            PAUSE_MS_MAX,
        );
        self.phase_end_ms =
            Some(now_ms + pseudo_random(ballot, BATCH_REQUESTS_MAX) % (pause_max_ms + 1));
        self.consecutive_failures += 1;
    }

    /// The next time at which to call [`Self::handle_timeout`], or `None` if no request waits.
    /// After `None`, the driver may poll the remaining effects and drop the proposer.
    pub fn poll_timeout(&self) -> Option<u64> {
        let earliest_deadline_ms = self.queue.iter().map(|queued| queued.deadline_ms).min()?;
        Some(self.phase_end_ms.map_or(earliest_deadline_ms, |end_ms| {
            end_ms.min(earliest_deadline_ms)
        }))
    }

    /// Sets the deadline of each expired request to `new_deadline(ticket)`. Call this before
    /// [`Self::handle_timeout`].
    pub fn postpone_expired_requests(&mut self, now_ms: u64, new_deadline: impl Fn(&T) -> u64) {
        for queued in &mut self.queue {
            if queued.deadline_ms <= now_ms {
                queued.deadline_ms = new_deadline(&queued.ticket);
            }
        }
    }

    /// Extends the current round until `until_ms`. Use this when the owners are slow, because a new
    /// proposal would only add to their load.
    pub fn prolong_round(&mut self, until_ms: u64) {
        if self.proposal.is_some() {
            self.phase_end_ms = self.phase_end_ms.max(Some(until_ms));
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
        if self.phase_end_ms.is_some_and(|end_ms| end_ms <= now_ms) {
            self.abort_proposal(0, now_ms);
            self.phase_end_ms = None;
            self.start_if_idle();
        }
    }

    pub fn poll_effect(&mut self) -> Option<ProposerEffect<T>> {
        self.effects.pop_front()
    }
}

/// Selects the requests for the proposal with `ballot`, in the order in which to apply them. Each
/// request is paired with its arrival index.
fn select_batch<T>(
    queue: &mut VecDeque<QueuedRequest<T>>,
    ballot: Ballot,
) -> Vec<(u64, &mut QueuedRequest<T>)> {
    // Skip a request if one of its attempts may have had a higher ballot, because that attempt
    // could still be chosen after this proposal.
    let eligible_requests = queue.iter_mut().filter(|queued| {
        queued
            .request
            .attempts
            .iter()
            .all(|(attempt_ballot, _)| *attempt_ballot < ballot)
    });
    let mut batch: Vec<_> = (0..BATCH_REQUESTS_MAX).zip(eligible_requests).collect();

    // No request has a response yet, so every order is linearizable. Use this order:
    // - `UndoTake`, which cancels a worker's lease on a queued job. It comes first, so that no
    //   other operation treats that lease as expired.
    // - Other writes, shuffled. In arrival order, the client with the lowest latency would win
    //   every compare-and-set.
    // - Reads, so that they return the newest value.
    batch.sort_by_cached_key(|(arrival_index, queued)| {
        let operation = &queued.request.operation;
        (
            *operation == Operation::Read,
            !operation.is_undo_take(),
            pseudo_random(ballot, *arrival_index),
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
    retention: DedupRetention,
    context: ProposalContext,
) -> bool {
    let mut any_took_effect = false;

    // Give each request a higher version than the one before, so that the last write has the
    // highest version. External systems that receive the changes keep only a key's highest version.
    for (dot_offset, (_, queued)) in (0..).zip(batch) {
        let QueuedRequest {
            request,
            proposed_outcome,
            ..
        } = queued;
        let dot = Dot {
            counter: version.dot.counter + dot_offset,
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
                *proposed_outcome = Some(ProposalOutcome::Unknown);
                continue;
            }
        };
        any_took_effect |= took_effect;
        // Record a retry in `attempts` even if it changes nothing, so that a further retry can
        // determine the outcome. `state` records only this node's latest proposal, so the current
        // proposal may overwrite the record of the earlier attempt.
        if took_effect || !request.has_had_no_effect() {
            request.attempts.push((version, outcome.clone()));
        }
        *proposed_outcome = Some(ProposalOutcome::Done(outcome));
    }

    any_took_effect
}

/// A deterministic pseudo-random number, so that simulations are reproducible.
fn pseudo_random(ballot: Ballot, salt: u64) -> u64 {
    let seed = [
        ballot.stamp.0,
        ballot.dot.actor.node.0,
        ballot.dot.counter,
        salt,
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

    /// Runs a proposal of `node` against a single owner, and returns the proposed cell. The owner
    /// responds with `owner_cell` in the prepare round, which takes 10 ms, and with
    /// `accept_response` in the accept round.
    fn run_proposal(
        proposer: &mut Proposer<char>,
        node: u64,
        now_ms: u64,
        owner_cell: &Arc<Object>,
        accept_response: AcceptorResponse,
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
            retention: DedupRetention {
                clock: dedup_clock_at(now_ms),
                proposal_ms: 60_000,
                idempotency_key_ms: 0,
            },
            context: ProposalContext::default(),
            last_chosen_cell: None,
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
        proposer.handle(OWNER, ballot, accept_response, now_ms + 10);
        proposal
    }

    #[test]
    fn idempotency_key_stored_by_another_proposer_during_prepare_is_not_pruned() {
        let mut first_proposer = Proposer::default();
        first_proposer.push('a', create_if_absent(), u64::MAX, true);
        let empty_cell = Arc::new(Cell::from_object(None).into_object());
        let mut cell = Cell::from_object(Some(&run_proposal(
            &mut first_proposer,
            1,
            100,
            &empty_cell,
            AcceptorResponse::Accepted,
        )));

        // The next proposal reads its clock at 200, and this idempotency key is stored 5 ms later.
        let valid_until_ms = 205 + time::millis(IDEMPOTENCY_KEY_TTL);
        let idempotency_record = DedupRecord {
            op_id: OpId(7),
            valid_until_ms,
            client_context: Some(Context::new()),
            ..cell.state.dedup_records[0].clone()
        };
        cell.state.dedup_records.insert(0, idempotency_record);

        let mut second_proposer = Proposer::default();
        let delete = Operation::Write {
            action: Action::Delete,
            condition: Condition::None,
            idempotency_key: None,
        };
        second_proposer.push('b', delete.into(), u64::MAX, true);
        let proposed_cell = Cell::from_object(Some(&run_proposal(
            &mut second_proposer,
            2,
            200,
            &Arc::new(cell.into_object()),
            AcceptorResponse::Accepted,
        )));
        assert!(
            proposed_cell
                .state
                .dedup_records
                .iter()
                .any(|record| record.op_id == OpId(7))
        );
    }

    #[test]
    fn losing_conditional_write_is_refused_even_after_preempted_proposals() {
        let empty_cell = Arc::new(Cell::from_object(None).into_object());
        let rejection = || AcceptorResponse::Rejected(Stamp(0));
        let mut first_owner_proposer = Proposer::default();
        first_owner_proposer.push('a', create_if_absent(), u64::MAX, true);
        run_proposal(&mut first_owner_proposer, 1, 100, &empty_cell, rejection());

        let mut rival = Proposer::default();
        rival.push('b', create_if_absent(), u64::MAX, false);
        let rival_cell = run_proposal(&mut rival, 2, 200, &empty_cell, rejection());
        let Some(ProposerEffect::Forward { request, .. }) = drain_effects(&mut rival).pop() else {
            panic!("no hand-over")
        };
        first_owner_proposer.push('b', request, u64::MAX, true);

        let cell_with_both_requests =
            run_proposal(&mut first_owner_proposer, 1, 300, &rival_cell, rejection());
        run_proposal(
            &mut first_owner_proposer,
            1,
            400,
            &cell_with_both_requests,
            AcceptorResponse::Accepted,
        );
        let final_effects = drain_effects(&mut first_owner_proposer);
        let [
            ProposerEffect::Chosen(_),
            ProposerEffect::Respond('a', loser_outcome),
            ProposerEffect::Respond('b', winner_outcome),
        ] = &final_effects[..]
        else {
            panic!("{final_effects:?}")
        };
        std::assert_matches!(
            loser_outcome,
            ProposalOutcome::Done(OperationOutcome::Refused(Refusal::ConditionFailed, _)),
            "{loser_outcome:?}"
        );
        std::assert_matches!(
            winner_outcome,
            ProposalOutcome::Done(OperationOutcome::Written { .. }),
            "{winner_outcome:?}"
        );
    }
}
