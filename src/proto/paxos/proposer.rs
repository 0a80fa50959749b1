//! Proposes the requests that one node has for one strong key. They queue, and each proposal takes
//! all that wait.
//!
//! Any node may propose, so a dead node delays no other. But proposers that meet on one key only
//! defeat each other. So one that meets a rival hands its requests over to the key's first live
//! owner, which keeps trying.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Rules;
use super::operation::{
    EarlierTries, OpRetention, Operation, OperationOutcome, ProposalContext, Request,
};
use crate::kv::causal::Dot;
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, Cell, CellState};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// Requests in one proposal. The driver reserves this many dots for each.
pub const BATCH_MAX: u64 = 64;
/// The timeout of one round. It doubles while proposals fail, because the disks may be slow.
const FIRST_TIMEOUT_MS: u64 = 250;
/// The pause after too few owners answered.
const PAUSE_MS: u64 = 20;
const PAUSE_MS_MAX: u64 = 160;

/// What the driver gives a new proposal.
#[derive(Debug, Clone)]
pub struct Start {
    pub rules: Rules,
    /// The first of [`BATCH_MAX`] dots that the node has never used.
    pub dot: Dot,
    pub wall_ms: u64,
    /// The highest stamp that this node has promised or purged, which saves a rejection.
    pub above: Option<Stamp>,
    pub keeping: OpRetention,
    pub around: ProposalContext,
    /// The result of [`Promise::redeem`](super::promise::Promise::redeem), which replaces the first
    /// round.
    pub chosen: Option<Cell>,
}

/// An owner's answer.
#[derive(Debug, Clone)]
pub enum Input {
    /// The owner's durable cell, including the promise.
    Promised(Arc<Object>),
    Accepted,
    /// The owner has promised this stamp to another proposer.
    Rejected(Stamp),
    /// The owner cannot be reached or cannot store.
    Failed,
    /// The owner knows a newer epoch or floor. The driver catches up before the next proposal.
    Outdated,
}

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    Done(OperationOutcome),
    /// The request has had no effect, and will have none.
    Failed,
    Unknown,
}

/// `T` identifies who waits for a request.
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
    /// Send the request to the first live owner, once. If that is this node, or the request
    /// certainly did not arrive, push it again with `stays`.
    HandOver {
        ticket: T,
        request: Request,
        deadline_ms: u64,
    },
    /// A majority has accepted this ballot, so the driver may keep a
    /// [`Promise`](super::promise::Promise).
    Chosen(Ballot),
    End(T, End),
}

#[derive(Debug)]
struct QueuedRequest<T> {
    ticket: T,
    request: Request,
    deadline_ms: u64,
    /// The request is never handed over.
    stays: bool,
    /// The result of the request if the current proposal is accepted.
    proposed: Option<End>,
}

#[derive(Debug)]
struct Proposal {
    start: Start,
    ballot: Ballot,
    /// The lowest stamp of the versions that it writes.
    version_stamp: Stamp,
    skips_prepare: bool,
    /// In the first round: the cell with the highest accepted ballot so far. None in the second.
    best: Option<Cell>,
    agreed: Owners,
    failed: Owners,
    began_ms: u64,
}

#[derive(Debug)]
pub struct Proposer<T> {
    queue: VecDeque<QueuedRequest<T>>,
    proposal: Option<Proposal>,
    /// When the present round or pause ends. None while it is idle or waits for a start.
    until_ms: Option<u64>,
    is_starting: bool,
    /// The highest stamp that this proposer has used or seen.
    highest: Stamp,
    /// Consecutive failed proposals.
    failures: u32,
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
            highest: Stamp(0),
            failures: 0,
            effects,
        }
    }
}

impl<T> Proposer<T> {
    pub fn push(&mut self, ticket: T, request: Request, deadline_ms: u64, stays: bool) {
        self.queue.push_back(QueuedRequest {
            ticket,
            request,
            deadline_ms,
            stays,
            proposed: None,
        });
        self.start_if_idle();
    }

    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// The operations of the proposal that is in its second round, each with its end if that is
    /// chosen.
    #[cfg(feature = "mutants")]
    pub fn proposed(&self) -> impl Iterator<Item = (&Operation, &End)> {
        self.queue
            .iter()
            .filter_map(|waiting| Some((&waiting.request.operation, waiting.proposed.as_ref()?)))
    }

    fn start_if_idle(&mut self) {
        if !self.queue.is_empty() && self.until_ms.is_none() && !self.is_starting {
            self.is_starting = true;
            self.effects.push_back(ProposerEffect::Start);
        }
    }

    /// Begins a proposal. All of its messages must carry the epoch of these rules, and the floor of
    /// this moment.
    pub fn start(&mut self, mut start: Start, now_ms: u64) {
        // Only a higher ballot keeps an earlier try from taking effect later.
        let all_are_untried = self
            .queue
            .iter()
            .all(|waiting| waiting.request.is_untried());
        let mut chosen = start.chosen.take();
        if !all_are_untried {
            chosen = None;
        }

        if let Some(Cell {
            accepted, state, ..
        }) = &chosen
        {
            self.highest = self
                .highest
                .max(accepted.stamp)
                .max(state.ops.last().map_or(Stamp(0), |op| op.stamp));
        }

        let tried = self
            .queue
            .iter()
            .flat_map(|waiting| &waiting.request.tried)
            .map(|(ballot, _)| ballot.stamp);
        self.highest = Stamp::after(
            start.wall_ms,
            tried.chain(start.above).chain([self.highest]).max(),
        );
        let ballot = match chosen.as_ref().filter(|cell| cell.accepted != Ballot::ZERO) {
            Some(cell) if Mutant::ReuseABallot.is_on() => cell.accepted,
            Some(cell) => Ballot {
                stamp: cell.accepted.stamp,
                dot: start.dot,
            },
            None => Ballot {
                stamp: self.highest,
                dot: start.dot,
            },
        };

        let to = start.rules.owners();
        let skips_prepare = chosen.is_some();
        self.is_starting = false;
        self.proposal = Some(Proposal {
            start,
            ballot,
            version_stamp: self.highest,
            skips_prepare,
            best: Some(chosen.unwrap_or_else(|| Cell::of(None))),
            agreed: Owners::new(),
            failed: Owners::new(),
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
        self.until_ms = Some(now_ms + (FIRST_TIMEOUT_MS << self.failures.min(3)));
    }

    /// Handles an owner's response to a message of this ballot.
    pub fn handle(&mut self, from: NodeId, ballot: Ballot, input: Input, now_ms: u64) {
        let Some(proposal) = self
            .proposal
            .as_mut()
            .filter(|proposal| proposal.ballot == ballot)
        else {
            return;
        };
        match (input, &mut proposal.best) {
            (Input::Promised(object), Some(best)) => {
                let cell = Cell::of(Some(&object));
                let forgotten = cell.state.forgotten.max(best.state.forgotten);
                if cell.accepted > best.accepted {
                    *best = cell;
                } else if best.accepted == Ballot::ZERO {
                    best.state.forgotten = forgotten;
                }
                proposal.agreed.push(from);
            }
            (Input::Accepted, None) => proposal.agreed.push(from),
            (Input::Rejected(_), None) if Mutant::CountAnyAccept.is_on() => {
                proposal.agreed.push(from)
            }
            (Input::Promised(_), None) | (Input::Accepted, Some(_)) => return,
            (Input::Rejected(stamp), _) => return self.handle_rejection(stamp, now_ms),
            (Input::Outdated, _) => return self.abort_proposal(1, now_ms),
            (Input::Failed, _) => proposal.failed.push(from),
        }

        let rules = &proposal.start.rules;
        let is_first = proposal.best.is_some();
        let is_enough = |owners: &[NodeId]| {
            if is_first {
                rules.can_read(owners)
            } else {
                rules.can_accept(owners)
            }
        };
        match (
            is_enough(&proposal.agreed),
            is_enough(&rules.without(&proposal.failed)),
        ) {
            (true, _) if is_first => self.propose(now_ms),
            (true, _) => {
                self.effects.push_back(ProposerEffect::Chosen(ballot));
                self.finish();
            }
            (false, false) => self.abort_proposal(PAUSE_MS, now_ms),
            (false, true) => {}
        }
    }

    /// Applies the waiting requests to the newest known state, and begins the second round. That
    /// round also runs if nothing has changed, because it proves that the state was current.
    fn propose(&mut self, now_ms: u64) {
        let Some(Proposal {
            start,
            ballot,
            version_stamp,
            skips_prepare,
            best,
            agreed,
            began_ms,
            ..
        }) = &mut self.proposal
        else {
            return;
        };

        let Some(Cell { mut state, .. }) = best.take() else {
            return;
        };
        let ballot = *ballot;
        let version = if Mutant::VersionFromTheBallot.is_on() && !*skips_prepare {
            ballot
        } else {
            state.next_version(Ballot {
                stamp: *version_stamp,
                dot: start.dot,
            })
        };

        let has_retries = self
            .queue
            .iter()
            .any(|waiting| !waiting.request.is_untried());
        let found = has_retries.then(|| state.clone());
        let batch = select_batch(&mut self.queue, ballot);

        // Both clocks were read before the first round. By that time, an idempotency key that a
        // rival has stored since would seem to come from a clock that was far ahead, and be
        // forgotten.
        let (mut around, mut keeping) = (start.around, start.keeping);
        around.time.now_ms += now_ms.saturating_sub(*began_ms);
        keeping.memory.now_ms += now_ms.saturating_sub(*began_ms);

        let is_changed = apply_batch(&mut state, batch, found.as_ref(), version, keeping, around);
        if is_changed {
            state.note(version, keeping);
        } else if (if *skips_prepare {
            Mutant::AnswerFromTheCache
        } else {
            Mutant::RefuseWithoutAccept
        })
        .is_on()
        {
            return self.finish();
        }

        agreed.clear();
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
            to: start.rules.owners(),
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
            |waiting| waiting.proposed.is_some(),
            |waiting| ProposerEffect::End(waiting.ticket, waiting.proposed.unwrap_or(End::Unknown)),
        );
        self.proposal = None;
        self.until_ms = None;
        self.failures = 0;
        self.start_if_idle();
    }

    fn handle_rejection(&mut self, stamp: Stamp, now_ms: u64) {
        self.highest = self.highest.max(stamp);
        let took_ms = self
            .proposal
            .as_ref()
            .map_or(0, |proposal| now_ms.saturating_sub(proposal.began_ms));
        // The competing proposer needs about as long as this proposal took. The first rejection
        // gets no pause, because it may stem from an old promise.
        self.abort_proposal(if self.failures == 0 { 0 } else { took_ms + 1 }, now_ms);
        self.remove_requests(
            |waiting| !waiting.stays,
            |waiting| ProposerEffect::HandOver {
                ticket: waiting.ticket,
                request: waiting.request,
                deadline_ms: waiting.deadline_ms,
            },
        );
    }

    /// Ends the proposal. The next one follows after a random pause, which grows with the failures.
    fn abort_proposal(&mut self, pause_ms: u64, now_ms: u64) {
        let Some(Proposal { ballot, .. }) = self.proposal.take() else {
            return;
        };
        for waiting in &mut self.queue {
            waiting.proposed = None;
        }
        let pause_max_ms = (pause_ms << self.failures.min(6)).min(PAUSE_MS_MAX);
        self.until_ms = Some(now_ms + pseudo_random(ballot, BATCH_MAX) % (pause_max_ms + 1));
        self.failures += 1;
    }

    /// The next time at which to call [`Self::handle_timeout`], or `None` if no request waits. With
    /// no effect left, the driver may then drop the proposer.
    pub fn poll_timeout(&self) -> Option<u64> {
        let first_deadline = self.queue.iter().map(|waiting| waiting.deadline_ms).min()?;
        Some(
            self.until_ms
                .map_or(first_deadline, |until| until.min(first_deadline)),
        )
    }

    /// Gives each expired request the deadline that `new_deadline` returns. Call it before
    /// [`Self::handle_timeout`].
    pub fn postpone(&mut self, now_ms: u64, new_deadline: impl Fn(&T) -> u64) {
        for waiting in &mut self.queue {
            if waiting.deadline_ms <= now_ms {
                waiting.deadline_ms = new_deadline(&waiting.ticket);
            }
        }
    }

    /// Extends the current round. A new proposal would only add to the load of slow owners.
    pub fn prolong_round(&mut self, until_ms: u64) {
        if self.proposal.is_some() {
            self.until_ms = self.until_ms.max(Some(until_ms));
        }
    }

    /// The requests that [`Self::handle_timeout`] ends at this time.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = &Request> {
        self.queue
            .iter()
            .filter(move |waiting| waiting.deadline_ms <= now_ms)
            .map(|waiting| &waiting.request)
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        let end = |waiting: QueuedRequest<T>| {
            ProposerEffect::End(
                waiting.ticket,
                if waiting.request.is_untried() {
                    End::Failed
                } else {
                    End::Unknown
                },
            )
        };

        self.remove_requests(|waiting| waiting.deadline_ms <= now_ms, end);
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
    // A request that came with a higher ballot waits: that one could still take effect after
    // this proposal.
    let ready = queue.iter_mut().filter(|waiting| {
        waiting
            .request
            .tried
            .iter()
            .all(|(tried, _)| *tried < ballot)
    });
    let mut batch: Vec<_> = (0..BATCH_MAX).zip(ready).collect();

    // No request has a response yet, so every order is linearizable. In the order of arrival the
    // nearest client would win every compare-and-set. Reads come last, so that their clients get
    // the newest value. An undone take comes first, before any other step can find its lease
    // expired.
    batch.sort_by_cached_key(|(nth, waiting)| {
        let operation = &waiting.request.operation;
        (
            *operation == Operation::Read,
            !operation.is_undo_take(),
            pseudo_random(ballot, *nth),
        )
    });
    batch
}

/// Applies `batch` to `state`, and records how each request ends if the proposal is accepted.
/// `found` is the state before the batch, which shows what became of earlier tries. Returns whether
/// any request has taken effect, now or in an earlier try.
fn apply_batch<T>(
    state: &mut CellState,
    batch: Vec<(u64, &mut QueuedRequest<T>)>,
    found: Option<&CellState>,
    version: Ballot,
    keeping: OpRetention,
    around: ProposalContext,
) -> bool {
    let mut is_changed = false;

    // Versions rise in the order in which they take effect, because a sink's receiver keeps the
    // highest.
    for (nth, (_, waiting)) in (0..).zip(batch) {
        let QueuedRequest {
            request, proposed, ..
        } = waiting;
        let dot = Dot {
            counter: version.dot.counter + nth,
            ..version.dot
        };
        let (outcome, changes) = match found.map_or(EarlierTries::NoEffect, |found| {
            found.earlier_tries_of(request)
        }) {
            EarlierTries::NoEffect => state.apply(
                &request.operation,
                Ballot { dot, ..version },
                keeping,
                around,
            ),
            EarlierTries::TookEffect(outcome) => (outcome, true),
            EarlierTries::Unknown => {
                *proposed = Some(End::Unknown);
                continue;
            }
        };
        is_changed |= changes;
        // The state remembers only this node's last proposal, which would hide what became of
        // an earlier try.
        if changes || !request.is_untried() {
            request.tried.push((version, outcome.clone()));
        }
        *proposed = Some(End::Done(outcome));
    }

    is_changed
}

/// A number that looks random, and that a simulation repeats.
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
    use crate::kv::fixtures::{dot, memory, rule};
    use crate::kv::object::apply::Refusal;
    use crate::kv::object::{Action, Condition, SeenOp};
    use ringfort_base::id::OpId;
    use ringfort_base::limits::KEYED_OP_TTL;
    use ringfort_base::time;

    const OWNER: NodeId = NodeId(9);

    fn create() -> Request {
        let action = Action::Put {
            content_type: String::new(),
            body: Default::default(),
            ttl_ms: None,
        };
        Operation::Write {
            action,
            condition: Condition::Absent,
            name: None,
        }
        .into()
    }

    fn effects(proposer: &mut Proposer<char>) -> Vec<ProposerEffect<char>> {
        std::iter::from_fn(|| proposer.poll_effect()).collect()
    }

    /// Runs a proposal of `node` whose first round finds `held`, and whose second gets `vote`.
    /// Returns the proposed cell. The first round takes 10 ms.
    fn propose(
        proposer: &mut Proposer<char>,
        node: u64,
        now_ms: u64,
        held: &Arc<Object>,
        vote: Input,
    ) -> Arc<Object> {
        let quorum = rule([OWNER.0], 1);
        let start = Start {
            rules: Rules {
                writes: vec![quorum.clone()],
                reads: quorum,
            },
            dot: dot(node, now_ms),
            wall_ms: now_ms,
            above: None,
            keeping: OpRetention {
                memory: memory(now_ms),
                proposal_ms: 60_000,
                name_ms: 0,
            },
            around: ProposalContext::default(),
            chosen: None,
        };
        proposer.start(start, now_ms);
        let Some(ProposerEffect::Prepare { ballot, .. }) = effects(proposer).pop() else {
            panic!("no first round")
        };
        proposer.handle(
            OWNER,
            ballot,
            Input::Promised(Arc::clone(held)),
            now_ms + 10,
        );
        let Some(ProposerEffect::Accept { proposal, .. }) = effects(proposer).pop() else {
            panic!("no second round")
        };
        proposer.handle(OWNER, ballot, vote, now_ms + 10);
        proposal
    }

    #[test]
    fn an_idempotency_key_that_a_rival_stored_during_the_first_round_is_remembered() {
        let mut first = Proposer::default();
        first.push('a', create(), u64::MAX, true);
        let empty = Arc::new(Cell::of(None).into_object());
        let mut cell = Cell::of(Some(&propose(&mut first, 1, 100, &empty, Input::Accepted)));

        // The next proposal reads its clock at 200, and this key is stored 5 ms later.
        let until_ms = 205 + time::millis(KEYED_OP_TTL);
        let stored = SeenOp {
            id: OpId(7),
            until_ms,
            answer: Some(Context::new()),
            ..cell.state.ops[0].clone()
        };
        cell.state.ops.insert(0, stored);

        let mut next = Proposer::default();
        let delete = Operation::Write {
            action: Action::Delete,
            condition: Condition::None,
            name: None,
        };
        next.push('b', delete.into(), u64::MAX, true);
        let proposed = Cell::of(Some(&propose(
            &mut next,
            2,
            200,
            &Arc::new(cell.into_object()),
            Input::Accepted,
        )));
        assert!(proposed.state.ops.iter().any(|seen| seen.id == OpId(7)));
    }

    #[test]
    fn a_write_that_lost_to_a_rival_is_refused_although_the_deciding_proposal_was_defeated() {
        let empty = Arc::new(Cell::of(None).into_object());
        let defeat = || Input::Rejected(Stamp(0));
        let mut first_owner = Proposer::default();
        first_owner.push('a', create(), u64::MAX, true);
        propose(&mut first_owner, 1, 100, &empty, defeat());

        let mut rival = Proposer::default();
        rival.push('b', create(), u64::MAX, false);
        let of_the_rival = propose(&mut rival, 2, 200, &empty, defeat());
        let Some(ProposerEffect::HandOver { request, .. }) = effects(&mut rival).pop() else {
            panic!("no hand-over")
        };
        first_owner.push('b', request, u64::MAX, true);

        let with_both = propose(&mut first_owner, 1, 300, &of_the_rival, defeat());
        propose(&mut first_owner, 1, 400, &with_both, Input::Accepted);
        let ends = effects(&mut first_owner);
        let [
            ProposerEffect::Chosen(_),
            ProposerEffect::End('a', loser),
            ProposerEffect::End('b', winner),
        ] = &ends[..]
        else {
            panic!("{ends:?}")
        };
        std::assert_matches!(
            loser,
            End::Done(OperationOutcome::Refused(Refusal::ConditionFailed, _)),
            "{loser:?}"
        );
        std::assert_matches!(
            winner,
            End::Done(OperationOutcome::Written { .. }),
            "{winner:?}"
        );
    }
}
