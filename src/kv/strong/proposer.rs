//! Drives the [`Proposer`] of one key, for as long as requests wait for that key on this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringfort_proto::kv::bucket::Kind;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::batcher::{Heard, Letter, Reply};
use super::promises::CachedPromise;
use super::{CHECK_EVERY, NO_MAJORITY_WAIT, SLOW_MAJORITY_WAIT, Strong, count, orphans, rules_of};
use crate::coordinator::timer::Timer;
use crate::mint;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{ANSWER_BUDGET, KEYED_OP_TTL, OPERATION_BUDGET};
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::Rules;
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::kv::strong::operation::{Keeping, Request, Surroundings};
use ringfort_proto::kv::strong::promise::Promise;
use ringfort_proto::kv::strong::proposer::{BATCH_MAX, Effect, End, Input, Proposer, Start};
use ringfort_proto::kv::strong::wire::{Decided, Question, Step};
use ringfort_proto::message::WireKey;
use ringfort_proto::queue;
use ringfort_runtime::worker;

/// Requests that wait for one key. Further ones are refused.
const WAITING_MAX: usize = 4096;
/// The shortest pause between two read-only proposals.
const REST: Duration = Duration::from_millis(5);

pub(super) enum Mail {
    Push(Box<Push>),
    Reply(Reply),
}

pub(super) struct Push {
    pub(super) ticket: Ticket,
    pub(super) request: Request,
    /// The request must not be handed over.
    pub(super) stays: bool,
}

impl Push {
    fn refuse(self) {
        let end = if self.request.is_untried() {
            End::Failed
        } else {
            End::Unknown
        };
        let _client_gone = self.ticket.tell.send(Ending::Decided(Decided {
            end,
            accepted_by: Vec::new(),
            was_crowded: true,
        }));
    }
}

pub(super) struct Ticket {
    pub(super) tell: oneshot::Sender<Ending>,
    pub(super) began: SteadyTime,
    pub(super) writes: bool,
}

pub(super) enum Ending {
    Decided(Decided),
    HandOver(NodeId, Box<Request>),
}

/// What all messages of one proposal share.
#[derive(Default)]
struct Basis {
    epoch: u64,
    floor: u64,
    /// This node's cell, if it has accepted a state.
    known: Option<Arc<Object>>,
    ballot: Option<Ballot>,
    accepted_by: Vec<NodeId>,
    began: SteadyTime,
    only_reads: bool,
    is_ungrouped_job: bool,
    /// What to cache if the proposal is chosen.
    promise: Option<CachedPromise>,
}

struct Queue {
    strong: Arc<Strong>,
    key: IndexKey,
    core: Proposer<Ticket>,
    mailbox: mpsc::Receiver<Mail>,
    back: mpsc::Sender<Mail>,
    basis: Basis,
    /// The core waits for a start.
    is_due: bool,
    /// No read-only proposal starts before this time. Otherwise the reads of a busy key would keep
    /// each other in doubt.
    rests_until: SteadyTime,
    /// How many of the waiting requests are writes.
    writes: usize,
    was_crowded: bool,
    /// Owners whose last answer was a failure.
    failing: Owners,
    /// The highest view of an owner that found a proposal outdated.
    ahead: u64,
}

/// Adds a request to the queue of its key, and starts that queue if there is none.
pub(super) fn push(strong: &Arc<Strong>, key: &IndexKey, push: Push) {
    let mut queues = strong.queues.lock();
    let mut mail = Mail::Push(Box::new(push));
    if let Some(queue) = queues.get(key) {
        match queue.try_send(mail) {
            Err(TrySendError::Closed(returned)) => mail = returned,
            Err(TrySendError::Full(Mail::Push(push))) => return push.refuse(),
            Ok(()) | Err(TrySendError::Full(_)) => return,
        }
    }
    let (back, mailbox) = mpsc::channel(WAITING_MAX);
    let _receiver_is_here = back.try_send(mail);
    queues.insert(key.clone(), back.clone());
    drop(queues);
    let core = Default::default();
    let basis = Default::default();
    let failing = Default::default();
    let strong = Arc::clone(strong);
    let key = key.clone();
    let queue = Queue {
        strong,
        key,
        core,
        mailbox,
        back,
        basis,
        is_due: false,
        rests_until: SteadyTime::ZERO,
        writes: 0,
        was_crowded: false,
        failing,
        ahead: 0,
    };
    worker::spawn_for_request("proposer", queue.run());
}

impl Queue {
    async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            while let Ok(mail) = self.mailbox.try_recv() {
                self.handle(mail);
            }
            self.handle_time();
            self.perform();
            let Some(mut until) = self.core.poll_timeout().map(SteadyTime::from_millis) else {
                if self.close() {
                    return;
                }
                continue;
            };
            if self.is_due && self.writes == 0 && SteadyTime::now() < self.rests_until {
                until = until.min(self.rests_until);
            } else if self.is_due {
                if self.ahead > 0 {
                    Box::pin(self.strong.control.wait_for_index(
                        std::mem::take(&mut self.ahead),
                        SteadyTime::now() + CHECK_EVERY,
                    ))
                    .await;
                }
                if self.start().is_none() {
                    self.strong.queues.lock().remove(&self.key);
                    return;
                }
                continue;
            }
            tokio::select! {
                biased;
                Some(mail) = self.mailbox.recv() => self.handle(mail),
                () = timer.until(until) => {}
            }
        }
    }

    /// Removes the queue if its mailbox is empty. Requests are sent under the same lock, so none is
    /// lost.
    fn close(&self) -> bool {
        let mut queues = self.strong.queues.lock();
        let is_idle = self.mailbox.is_empty();
        if is_idle {
            queues.remove(&self.key);
        }
        is_idle
    }

    fn handle(&mut self, mail: Mail) {
        match mail {
            Mail::Push(push) if self.core.waiting() >= WAITING_MAX => push.refuse(),
            Mail::Push(push) => {
                let Push {
                    ticket,
                    request,
                    stays,
                } = *push;
                self.was_crowded |= self.core.waiting() > 0;
                self.writes += usize::from(ticket.writes);
                // A request that returns from a silent owner still gets time for a few tries here.
                let deadline =
                    (ticket.began + NO_MAJORITY_WAIT).max(SteadyTime::now() + CHECK_EVERY);
                if !stays && self.strong.is_contended(&self.key) {
                    self.hand_over(ticket, request, deadline);
                } else {
                    self.core.push(ticket, request, deadline.as_millis(), stays);
                }
            }
            Mail::Reply(reply) => self.hear(reply),
        }
        // A competing proposer must be noted before the next request is taken.
        self.perform();
    }

    fn hear(
        &mut self,
        Reply {
            from,
            ballot,
            heard,
        }: Reply,
    ) {
        self.failing.retain(|owner| *owner != from);
        let input = match heard {
            Heard::Holds(Some(object)) => Input::Promised(object),
            Heard::Accepted => {
                self.basis
                    .accepted_by
                    .extend((self.basis.ballot == Some(ballot)).then_some(from));
                Input::Accepted
            }
            Heard::Rejected(stamp) => {
                count(&self.strong.counts.rejections);
                Input::Rejected(stamp)
            }
            Heard::Outdated { view, floor } => {
                self.ahead = self.ahead.max(view);
                self.strong.store.raise_floor(self.key.partition(), floor);
                Input::Outdated
            }
            Heard::Silent => Input::Failed,
            Heard::Holds(None) | Heard::Failed => {
                self.failing.push(from);
                Input::Failed
            }
        };
        self.core
            .handle(from, ballot, input, SteadyTime::now().as_millis());
    }

    fn handle_time(&mut self) {
        let now = SteadyTime::now();
        if self
            .core
            .poll_timeout()
            .is_none_or(|until_ms| now < SteadyTime::from_millis(until_ms))
        {
            return;
        }
        if self.strong.reaches_majority(&self.key, &self.failing) {
            let later = |it: &Ticket| {
                if it.tell.is_closed() {
                    0
                } else {
                    (now + CHECK_EVERY)
                        .min(it.began + SLOW_MAJORITY_WAIT)
                        .as_millis()
                }
            };
            self.core.postpone(now.as_millis(), later);
            self.core.prolong_round(
                (now + CHECK_EVERY)
                    .min(self.basis.began + 2 * ANSWER_BUDGET)
                    .as_millis(),
            );
        }

        for step in self
            .core
            .expired(now.as_millis())
            .flat_map(Request::releases)
        {
            orphans::release(&self.strong, &self.key, step);
        }
        self.core.handle_timeout(now.as_millis());
    }

    /// None if the bucket is gone.
    fn start(&mut self) -> Option<()> {
        let Strong {
            store,
            control,
            cluster,
            dots,
            counts,
            ..
        } = &*self.strong;
        let view = control.view();
        let (rules, epoch) = rules_of(&view, &self.key)?;
        let is_queue = view.bucket(self.key.bucket())?.kind == Kind::Queue;
        let around = Surroundings {
            sink: view
                .logs
                .get(&self.key.bucket())
                .and_then(|log| log.sinks.last()),
            time: if is_queue {
                cluster.time_or_own()
            } else {
                Default::default()
            },
        };

        let partition = self.key.partition();
        let floor = store.floor(partition);
        // The local cell only suggests a ballot. If it is unreadable, the first round finds the
        // right one.
        let own = store.newest(&self.key).ok().flatten();
        let (promised, accepted) = cell::ballots(own.as_deref());
        let actor = store.actor();
        let memory = mint::memory();
        let start = Start {
            chosen: self.redeem_promise(&rules, own.as_deref(), actor, (epoch, floor)),
            rules,
            around,
            dot: Dot {
                actor,
                counter: dots.fetch_add(BATCH_MAX, Ordering::Relaxed) + BATCH_MAX,
            },
            wall_ms: cluster.stamp_ms(),
            above: store
                .purged(partition)
                .max(Some(promised.stamp))
                .max(view.state.stamp_floor(self.key.bucket())),
            keeping: Keeping {
                memory,
                proposal_ms: 2 * time::millis(OPERATION_BUDGET),
                name_ms: time::millis(KEYED_OP_TTL),
            },
        };

        count(&counts.proposals);
        let known = own.filter(|_| accepted != Ballot::ZERO);
        // The core advances `memory` by the time since this instant.
        let began = SteadyTime::from_millis(memory.now_ms);
        self.basis = Basis {
            epoch,
            floor,
            known,
            began,
            only_reads: self.writes == 0,
            is_ungrouped_job: is_queue && queue::is_ungrouped(self.key.user_key()),
            ..Basis::default()
        };
        self.is_due = false;
        self.core.start(start, began.as_millis());
        Some(())
    }

    /// Removes the key's promise from the cache. Returns its cell if the proposal may skip the
    /// first round.
    fn redeem_promise(
        &self,
        rules: &Rules,
        own: Option<&Object>,
        actor: Actor,
        basis: (u64, u64),
    ) -> Option<Cell> {
        let CachedPromise { promise, cell } = self.strong.promises.take(&self.key)?;
        // Without a majority, a first round fails with no effect, but an accept leaves the outcome
        // unknown.
        if !self
            .strong
            .reaches_quorums(rules, &self.strong.promises.failing_voters())
        {
            return None;
        }

        match cell {
            Some((_, expiry)) if expiry <= SteadyTime::now() => None,
            Some((encoded, _)) => promise.redeem(
                Some(&Object::decode(&self.key, &encoded).ok()?),
                actor,
                basis,
            ),
            None => promise.redeem(own, actor, basis),
        }
    }

    fn promise_for(
        &self,
        owners: &Owners,
        ballot: Ballot,
        proposal: &Object,
    ) -> Option<CachedPromise> {
        let Basis {
            epoch,
            floor,
            is_ungrouped_job,
            ..
        } = self.basis;
        // The key of a finished job is not written again, and would only displace others.
        if is_ungrouped_job && cell::value(proposal).is_none() {
            return None;
        }

        let is_owner = owners.contains(&self.strong.cluster.who.node);
        // The key remembers the proposals of rivals for longer than this. After that, a retry could
        // not tell that a rejected proposal had no effect.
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
                floor,
            },
            cell,
        })
    }

    fn perform(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Start => self.is_due = true,
                Effect::Prepare { to, ballot } => {
                    count(&self.strong.counts.prepares);
                    let known = self
                        .basis
                        .known
                        .as_deref()
                        .map(|own| cell::ballots(Some(own)).1);
                    self.send(to, ballot, Step::Prepare { ballot, known });
                }
                Effect::Accept {
                    to,
                    ballot,
                    proposal,
                } => {
                    self.basis.promise = self.promise_for(&to, ballot, &proposal);
                    self.send(to, ballot, Step::Accept(Arc::unwrap_or_clone(proposal)));
                }
                Effect::Chosen(ballot) => {
                    match self.basis.promise.take_if(|it| it.promise.ballot == ballot) {
                        Some(promise) => self.strong.promises.insert(&self.key, promise),
                        None => self.strong.promises.remove(&self.key),
                    }
                }
                Effect::HandOver {
                    ticket,
                    request,
                    deadline_ms,
                } => {
                    self.strong.note_rival(&self.key);
                    self.hand_over(ticket, request, SteadyTime::from_millis(deadline_ms));
                }
                Effect::End(ticket, end) => self.end(ticket, end),
            }
        }
    }

    fn send(&mut self, to: Owners, ballot: Ballot, step: Step) {
        self.basis.ballot = Some(ballot);
        let Basis { epoch, floor, .. } = self.basis;
        let question = Question {
            key: WireKey::from(&self.key),
            epoch,
            floor,
            step,
        };
        self.strong.batcher.send(Letter {
            to,
            question,
            ballot,
            known: self.basis.known.take(),
            back: self.back.clone(),
        });
    }

    fn hand_over(&mut self, ticket: Ticket, request: Request, deadline: SteadyTime) {
        match self.strong.first_owner(&self.key) {
            Some(first) => self.tell(ticket, Ending::HandOver(first, Box::new(request))),
            None => self.core.push(ticket, request, deadline.as_millis(), true),
        }
    }

    fn end(&mut self, ticket: Ticket, end: End) {
        if self.basis.only_reads {
            let now = SteadyTime::now();
            self.rests_until = now + (2 * now.since(self.basis.began)).clamp(REST, CHECK_EVERY);
        }
        let decided = Decided {
            end,
            accepted_by: self.basis.accepted_by.clone(),
            was_crowded: self.was_crowded,
        };
        self.tell(ticket, Ending::Decided(decided));
    }

    fn tell(&mut self, ticket: Ticket, ending: Ending) {
        self.writes -= usize::from(ticket.writes);
        let _client_gone = ticket.tell.send(ending);
    }
}
