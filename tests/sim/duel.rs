//! One strong key under a network that is far worse than that of a whole world: a quarter of the
//! messages may be lost, and many are overtaken by dozens of later ones. It has the shipped cores,
//! but a purge's agreement and a refill are one step each. A run takes about a millisecond, so it
//! finds what needs several coincidences.

pub mod schedules;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::check::body_of;
use crate::history::{Step, Value, find_flaw};
use crate::io::node_of;
use crate::queue::{Queue, Us};
use crate::rng::Rng;
use crate::world::strong::value_of;
use ringfort_base::id::{Incarnation, OpId};
use ringfort_proto::cluster::purge::PurgeFloor;
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::object::{Action, Condition, DedupClock, Object, Stamp};
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::mutant::Mutant;
use ringfort_proto::paxos::PaxosQuorums;
use ringfort_proto::paxos::operation::{
    DedupRetention, Operation, OperationOutcome, Request, etag,
};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::{
    AcceptorResponse, BATCH_REQUESTS_MAX, ProposalOutcome, ProposalParams, Proposer, ProposerEffect,
};
use ringfort_proto::paxos::read::{FastRead, ReadVerdict};

const REQUESTS: usize = 80;
/// Such a key stays deleted, so a longer run would add little.
const REQUESTS_OF_UNUSED_KEY: usize = 16;
/// Time counts in milliseconds here.
const TIMEOUT: Us = 700;

type Held = Option<Arc<Object>>;
/// The epoch and the floor of a message.
type Basis = (u64, u64);

#[derive(Clone)]
enum Message {
    Prepare(Basis, Ballot),
    Accept(Basis, Arc<Object>),
    Vote(Basis, Ballot, AcceptorResponse),
    Look(u64, usize),
    Seen(usize, Held),
    HandOver(usize, Request, u64),
    Copy(Basis, Arc<Object>),
    Remove(u64),
}

enum Event {
    Message {
        from: usize,
        to: usize,
        message: Message,
    },
    Sync(usize),
    Timer(usize),
    Request,
    /// The device of this request stops waiting.
    GiveUp(usize),
    /// The read of this request has waited long enough at this node.
    Doubt(usize, usize),
}

#[derive(Default)]
struct Owner {
    durable: Held,
    newest: Held,
    /// Votes that wait for the next sync.
    votes: Vec<(usize, u64, Ballot, AcceptorResponse)>,
    epoch: u64,
    floor: PurgeFloor,
    /// Until then it hears of no newer epoch, and so takes no message of one.
    lags_until: Us,
    /// In a split: an owner without a side reaches both.
    side: Option<bool>,
    purged: Option<Stamp>,
    life: u64,
    clock_ms: u64,
    proposer: Proposer<usize>,
    /// Of the present proposal.
    basis: Basis,
    proposed: Held,
    /// With its cell, as a node without a replica keeps it. Such a node cannot see that the cell is
    /// stale.
    promise: Option<(Promise, Held)>,
}

/// Chances are per million.
#[derive(Default)]
struct Weather {
    loss: u32,
    late: u32,
    copies: u32,
    crashes: u32,
    wipes: u32,
    splits: u32,
    hand_overs: u32,
    /// A request goes to the same node as the previous one.
    repeats: u32,
    think: Us,
    sync: Us,
}

struct Duel {
    rng: Rng,
    weather: Weather,
    queue: Queue<Event>,
    owners: Vec<Owner>,
    /// Each request, and whether its device has stopped waiting.
    steps: Vec<(Step, bool)>,
    fast_reads: BTreeMap<usize, FastRead>,
    last_seen: Option<(OpId, Dot)>,
    dots: u64,
    has_promised: Option<usize>,
    last_node: usize,
    /// Only the first request creates the key, and it skips the first round.
    is_unused_key: bool,
    prepares: usize,
    accepts: usize,
}

/// Returns how many requests were answered, or the flaw in what the devices saw.
pub fn run(seed: u64, mutant: Option<Mutant>) -> Result<usize, String> {
    Mutant::set_active(mutant);
    Ok(run_one(seed, false)? + run_one(seed, true)?)
}

fn run_one(seed: u64, is_unused_key: bool) -> Result<usize, String> {
    let mut rng = Rng::new(seed);
    let skew_ms = *rng.pick(&[1, 500, 50_000]);
    let owners = (0..*rng.pick(&[3, 5]))
        .map(|_| Owner {
            clock_ms: rng.below(skew_ms),
            ..Owner::default()
        })
        .collect();
    let weather = Weather {
        loss: *rng.pick(&[0, 50_000, 250_000]),
        late: *rng.pick(&[0, 50_000, 200_000]),
        copies: *rng.pick(&[10_000, 100_000, 300_000]),
        crashes: *rng.pick(&[0, 10_000]),
        wipes: *rng.pick(&[0, 10_000]),
        splits: *rng.pick(&[0, 10_000]),
        hand_overs: 500_000,
        repeats: *rng.pick(&[0, 0, 800_000]),
        think: *rng.pick(&[30, 150]),
        sync: *rng.pick(&[2, 40]),
    };
    let mut duel = Duel {
        is_unused_key,
        ..Duel::new(rng, owners, weather)
    };
    (0..3).for_each(|_| duel.queue.after(1, Event::Request));
    while let Some(event) = duel.queue.next() {
        duel.handle(event);
        if duel.has_requests_left() {
            duel.disturb();
        }
    }
    duel.verdict()
        .map_err(|flaw| format!("seed {seed}: {flaw}"))
}

impl Duel {
    fn new(rng: Rng, owners: Vec<Owner>, weather: Weather) -> Self {
        let steps = Default::default();
        let fast_reads = Default::default();
        let last_seen = Default::default();
        let dots = Default::default();
        let has_promised = Default::default();
        Self {
            rng,
            weather,
            queue: Queue::new(),
            owners,
            steps,
            fast_reads,
            last_seen,
            dots,
            has_promised,
            last_node: 0,
            is_unused_key: false,
            prepares: 0,
            accepts: 0,
        }
    }

    fn has_requests_left(&self) -> bool {
        self.steps.len()
            < if self.is_unused_key {
                REQUESTS_OF_UNUSED_KEY
            } else {
                REQUESTS
            }
    }

    fn verdict(&self) -> Result<usize, String> {
        let steps: Vec<Step> = self.steps.iter().map(|(step, _)| *step).collect();
        find_flaw(&steps).map_or(
            Ok(steps.iter().filter(|step| step.ended.is_some()).count()),
            Err,
        )
    }

    fn rules(&self) -> PaxosQuorums {
        let majority = Quorum {
            owners: (0..self.owners.len()).map(node_of).collect(),
            needed_count: self.owners.len() / 2 + 1,
        };
        PaxosQuorums {
            write_quorums: vec![majority.clone()],
            read_quorum: majority,
        }
    }

    fn basis(&self, at: usize) -> Basis {
        (self.owners[at].epoch, self.owners[at].floor.get())
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        self.send_after(0, from, to, message);
    }

    fn send_after(&mut self, pause: Us, from: usize, to: usize, message: Message) {
        if let Message::Vote(_, _, AcceptorResponse::Promised(_)) = message {
            self.has_promised = Some(from);
        }
        let is_doubled = !matches!(message, Message::HandOver(..)) && self.rng.chance(30_000);
        for _ in 0..=u8::from(is_doubled) {
            let most = if self.rng.chance(self.weather.late) {
                400
            } else {
                10
            };
            let is_cut = self.owners[from]
                .side
                .zip(self.owners[to].side)
                .is_some_and(|(one, other)| one != other);
            if !is_cut && !self.rng.chance(self.weather.loss) {
                self.queue.after(
                    pause + self.rng.within(1, most),
                    Event::Message {
                        from,
                        to,
                        message: message.clone(),
                    },
                );
            }
        }
    }

    fn send_all(&mut self, from: usize, message: &Message) {
        // A process that stands still delays all of them.
        let pause = if matches!(message, Message::Accept(..)) && self.rng.chance(self.weather.late)
        {
            self.rng.below(300)
        } else {
            0
        };
        (0..self.owners.len()).for_each(|to| self.send_after(pause, from, to, message.clone()));
    }

    fn store(&mut self, at: usize, object: Held) {
        self.owners[at].newest = object;
        self.queue
            .after(self.rng.within(1, self.weather.sync), Event::Sync(at));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Message { from, to, message } => self.receive(from, to, message),
            Event::Sync(at) => {
                let owner = &mut self.owners[at];
                owner.durable.clone_from(&owner.newest);
                for (to, epoch, ballot, input) in std::mem::take(&mut owner.votes) {
                    let input = if epoch < self.owners[at].epoch {
                        AcceptorResponse::Outdated
                    } else {
                        input
                    };
                    self.send(at, to, Message::Vote(self.basis(at), ballot, input));
                }
            }
            Event::Timer(at)
                if self.owners[at]
                    .proposer
                    .poll_timeout()
                    .is_some_and(|due| due <= self.queue.now()) =>
            {
                self.owners[at].proposer.handle_timeout(self.queue.now());
                self.drive(at);
            }
            Event::Request if self.has_requests_left() => self.request(),
            Event::GiveUp(ticket) => self.end(ticket, ProposalOutcome::Unknown),
            Event::Doubt(ticket, at) if self.fast_reads.remove(&ticket).is_some() => self.push(
                at,
                ticket,
                Operation::Read.into(),
                self.queue.now() + TIMEOUT,
                false,
            ),
            Event::Timer(_) | Event::Request | Event::Doubt(..) => {}
        }
    }

    fn request(&mut self) {
        if !self.rng.chance(self.weather.repeats) {
            self.last_node = self.rng.below(self.owners.len() as u64) as usize;
        }
        let at = self.last_node;
        let kind = self.rng.below(20);
        let value = OpId(self.steps.len() as u128);

        if self.is_unused_key && self.steps.is_empty() {
            self.owners[at].promise = Some((Promise::for_unused_key(self.basis(at)), None));
            self.write(at, Some(value), true);
        } else if kind < 8 {
            self.read(at);
        } else if self.is_unused_key && self.last_seen.is_none() {
            // A proposal that finds no value, as a take does that outruns the put.
            let ticket = self.begin(None, None);
            self.push(
                at,
                ticket,
                Operation::Read.into(),
                self.queue.now() + TIMEOUT,
                false,
            );
        } else {
            self.write(
                at,
                (kind >= 13).then_some(value),
                self.is_unused_key || kind.is_multiple_of(2),
            );
        }
    }

    fn begin(&mut self, expects: Option<Value>, writes: Option<Value>) -> usize {
        self.queue
            .after(TIMEOUT + 1, Event::GiveUp(self.steps.len()));
        self.steps.push((
            Step {
                began: self.queue.now(),
                ended: None,
                expects,
                writes,
            },
            false,
        ));
        self.steps.len() - 1
    }

    fn read(&mut self, at: usize) {
        let ticket = self.begin(None, None);
        let fast_read = FastRead::new(self.rules(), self.queue.now());
        self.queue.after(
            fast_read.deadline_ms() - self.queue.now(),
            Event::Doubt(ticket, at),
        );
        self.fast_reads.insert(ticket, fast_read);
        self.send_all(at, &Message::Look(self.owners[at].epoch, ticket));
    }

    fn write(&mut self, at: usize, value: Value, if_unchanged: bool) {
        let ticket = self.begin(
            if_unchanged.then_some(self.last_seen.map(|(op, _)| op)),
            Some(value),
        );
        let unchanged = self.last_seen.map_or(Condition::Absent, |(_, dot)| {
            Condition::MatchesEtag(vec![etag(dot)])
        });
        let condition = if if_unchanged {
            unchanged
        } else {
            Condition::None
        };
        let action = value.map_or(Action::Delete, |op| Action::Put {
            content_type: String::new(),
            body: body_of(op),
            ttl_ms: None,
        });
        self.push(
            at,
            ticket,
            Operation::Write {
                action,
                condition,
                idempotency_key: None,
            }
            .into(),
            self.queue.now() + TIMEOUT,
            false,
        );
    }

    fn push(&mut self, at: usize, ticket: usize, request: Request, deadline_ms: u64, stays: bool) {
        self.owners[at]
            .proposer
            .push(ticket, request, deadline_ms, stays);
        self.drive(at);
    }

    fn end(&mut self, ticket: usize, end: ProposalOutcome) {
        let (step, has_ended) = &mut self.steps[ticket];
        if std::mem::replace(has_ended, true) {
            return;
        }
        step.ended = (end != ProposalOutcome::Unknown).then(|| self.queue.now());
        match end {
            ProposalOutcome::Done(OperationOutcome::Found(found)) => {
                self.last_seen = found.and_then(|sibling| Some((value_of(&sibling)?, sibling.dot)));
                step.expects = Some(self.last_seen.map(|(op, _)| op));
            }
            ProposalOutcome::Done(OperationOutcome::Written { dot, .. }) => {
                self.last_seen = step.writes.flatten().map(|op| (op, dot))
            }
            ProposalOutcome::Done(OperationOutcome::Refused(_, None)) => {
                (step.expects, step.writes) = (Some(None), None)
            }
            ProposalOutcome::Done(OperationOutcome::Refused(..)) | ProposalOutcome::Failed => {
                (step.expects, step.writes) = (None, None)
            }
            ProposalOutcome::Done(other) => unreachable!("{other:?}"),
            ProposalOutcome::Unknown => {}
        }
        self.queue
            .after(self.rng.within(1, self.weather.think), Event::Request);
    }

    fn drive(&mut self, at: usize) {
        let now = self.queue.now();
        while let Some(effect) = self.owners[at].proposer.poll_effect() {
            let basis = self.owners[at].basis;
            match effect {
                ProposerEffect::Start => {
                    self.dots += BATCH_REQUESTS_MAX;
                    let rules = self.rules();
                    let basis = self.basis(at);
                    let owner = &mut self.owners[at];
                    let memory = DedupClock {
                        now_ms: now,
                        has_just_started: false,
                    };
                    let dot = Dot {
                        actor: Actor {
                            node: node_of(at),
                            incarnation: Incarnation(owner.life),
                        },
                        counter: self.dots,
                    };
                    let keeping = DedupRetention {
                        clock: memory,
                        proposal_ms: self.weather.think,
                        idempotency_key_ms: 0,
                    };
                    owner.basis = basis;
                    let promise = if Mutant::PromiseOutlivesATimeout.is_on() {
                        owner.promise.clone()
                    } else {
                        owner.promise.take()
                    };
                    owner.proposer.start(
                        ProposalParams {
                            last_chosen_cell: promise.and_then(|(promise, held)| {
                                promise.into_base_cell(held.as_deref(), dot.actor, basis)
                            }),
                            quorums: rules,
                            first_dot: dot,
                            wall_ms: now + owner.clock_ms,
                            stamp_lower_bound: None,
                            retention: keeping,
                            context: Default::default(),
                        },
                        now,
                    );
                }
                ProposerEffect::Prepare { ballot, .. } => {
                    self.prepares += 1;
                    self.send_all(at, &Message::Prepare(basis, ballot));
                }
                ProposerEffect::Accept { proposal, .. } => {
                    self.accepts += 1;
                    self.owners[at].proposed = Some(Arc::clone(&proposal));
                    self.send_all(at, &Message::Accept(basis, proposal));
                }
                ProposerEffect::Chosen(ballot) => {
                    let promise = Promise {
                        ballot,
                        epoch: basis.0,
                        purge_floor: basis.1,
                    };
                    self.owners[at].promise = Some((promise, self.owners[at].proposed.take()));
                }
                ProposerEffect::Forward {
                    ticket,
                    request,
                    deadline_ms,
                } if !self.rng.chance(self.weather.hand_overs) => {
                    self.push(at, ticket, request, deadline_ms, true)
                }
                ProposerEffect::Forward {
                    ticket,
                    request,
                    deadline_ms,
                } => self.send(at, 0, Message::HandOver(ticket, request, deadline_ms)),
                ProposerEffect::Respond(ticket, end) => self.end(ticket, end),
            }
        }
        if let Some(due) = self.owners[at].proposer.poll_timeout() {
            self.queue.after(due.saturating_sub(now), Event::Timer(at));
        }
    }

    /// Adopts the message's epoch, and says whether the message is refused.
    fn refuses(&mut self, at: usize, (epoch, floor): Basis) -> bool {
        let owner = &mut self.owners[at];
        if owner.lags_until <= self.queue.now() {
            owner.epoch = owner.epoch.max(epoch);
        }
        epoch != owner.epoch || owner.floor.refuses(floor, owner.newest.is_some())
    }

    fn receive(&mut self, from: usize, at: usize, message: Message) {
        let now = self.queue.now();
        let held = self.owners[at].newest.clone();
        let purged = self.owners[at].purged;
        match message {
            Message::Prepare(basis, ballot) => {
                let promised = cell::promise(held.as_deref(), ballot, purged).map(Arc::new);
                self.vote(
                    from,
                    at,
                    basis,
                    ballot,
                    promised
                        .map(|object| (Arc::clone(&object), AcceptorResponse::Promised(object))),
                );
            }
            Message::Accept(basis, proposal) => {
                let accepted = cell::accept(held.as_deref(), &proposal)
                    .map(|()| (Arc::clone(&proposal), AcceptorResponse::Accepted));
                self.vote(from, at, basis, cell::ballots(Some(&proposal)).1, accepted);
            }
            Message::Vote((epoch, floor), ballot, input) => {
                let owner = &mut self.owners[at];
                if matches!(input, AcceptorResponse::Outdated) {
                    owner.epoch = owner.epoch.max(epoch);
                    owner.floor.raise_and_enforce(floor);
                }
                owner.proposer.handle(node_of(from), ballot, input, now);
                self.drive(at);
            }
            Message::Look(epoch, ticket) if !self.refuses(at, (epoch, u64::MAX)) => {
                self.send(
                    at,
                    from,
                    Message::Seen(ticket, self.owners[at].durable.clone()),
                );
            }
            Message::Seen(ticket, object) => {
                let Some(fast_read) = self.fast_reads.get_mut(&ticket) else {
                    return;
                };
                let Some(verdict) = fast_read
                    .handle_response(node_of(from), object, now)
                    .or((fast_read.deadline_ms() <= now).then_some(ReadVerdict::Uncertain))
                else {
                    return;
                };
                self.fast_reads.remove(&ticket);
                match verdict {
                    ReadVerdict::Chosen(object) => self.end(
                        ticket,
                        ProposalOutcome::Done(OperationOutcome::Found(
                            Cell::from_object(object.as_deref()).state.value,
                        )),
                    ),
                    ReadVerdict::Uncertain => {
                        self.push(at, ticket, Operation::Read.into(), now + TIMEOUT, false)
                    }
                }
            }
            Message::HandOver(ticket, request, deadline_ms) => {
                self.push(at, ticket, request, deadline_ms, true)
            }
            Message::Copy(basis, object) if !self.refuses(at, basis) => {
                self.store(
                    at,
                    Some(held.map_or(Arc::clone(&object), |held| {
                        Arc::new(cell::merge(&held, &object))
                    })),
                );
            }
            Message::Remove(print) if held.is_some_and(|held| held.fingerprint() == print) => {
                self.owners[at].floor.enforce();
                self.store(at, None);
            }
            Message::Look(..) | Message::Copy(..) | Message::Remove(_) => {}
        }
    }

    fn vote(
        &mut self,
        to: usize,
        at: usize,
        basis: Basis,
        ballot: Ballot,
        decided: Result<(Arc<Object>, AcceptorResponse), Stamp>,
    ) {
        let input = match decided {
            _ if self.refuses(at, basis) => AcceptorResponse::Outdated,
            Err(stamp) => AcceptorResponse::Rejected(stamp),
            Ok((object, input)) => {
                self.store(at, Some(object));
                if !(Mutant::UnsyncedPromise.is_on()
                    && matches!(input, AcceptorResponse::Promised(_)))
                {
                    return self.owners[at].votes.push((to, basis.0, ballot, input));
                }
                input
            }
        };
        self.send(at, to, Message::Vote(self.basis(at), ballot, input));
    }

    fn disturb(&mut self) {
        let count = self.owners.len();
        let at = self.rng.below(count as u64) as usize;
        // The worst moment to lose memory or a disk is just after a promise.
        match self.has_promised.take() {
            Some(at) if self.rng.chance(self.weather.crashes * 10) => self.crash(at),
            Some(at) if self.rng.chance(self.weather.wipes * 10) => self.wipe(at),
            _ => {}
        }
        if let Some(object) = self.owners[at]
            .durable
            .clone()
            .filter(|_| self.rng.chance(self.weather.copies / 2))
        {
            let to = (at + self.rng.within(1, count as u64) as usize) % count;
            self.send(at, to, Message::Copy(self.basis(at), object));
        }
        if self.rng.chance(self.weather.splits) {
            let is_healed = self.rng.chance(400_000);
            for (nth, owner) in self.owners.iter_mut().enumerate() {
                owner.side =
                    (!is_healed && nth != at).then_some((nth + count - at) % count > count / 2);
            }
        }
        if self.rng.chance(self.weather.crashes / 10) {
            self.crash(at);
        } else if self.rng.chance(self.weather.wipes / 10) {
            self.wipe(at);
        } else if self.rng.chance(200_000) {
            self.purge(at);
        }
    }

    fn crash(&mut self, at: usize) {
        let owner = &mut self.owners[at];
        owner.newest.clone_from(&owner.durable);
        (owner.votes, owner.proposer, owner.life) =
            (Vec::new(), Proposer::default(), owner.life + 1);

        owner.promise = None;
        let (_, ballot) = cell::ballots(owner.durable.as_deref());
        if Mutant::PromiseOutlivesARestart.is_on() && ballot.dot.actor.node == node_of(at) {
            let promise = Promise {
                ballot,
                epoch: owner.epoch,
                purge_floor: owner.floor.get(),
            };
            owner.promise = Some((promise, owner.durable.clone()));
        }
    }

    fn wipe(&mut self, at: usize) {
        let mut sources: Vec<usize> = (0..self.owners.len())
            .filter(|source| *source != at)
            .collect();
        while sources.len() > self.owners.len() - self.owners.len() / 2 {
            let other = sources.remove(self.rng.below(sources.len() as u64) as usize);
            self.owners[other].lags_until = self.queue.now() + self.rng.below(600);
        }
        self.refill(at, &sources);
    }

    /// The sources adopt the new epoch first. The others hear of it later.
    fn refill(&mut self, at: usize, sources: &[usize]) {
        self.crash(at);
        let epoch = self.owners.iter().map(|it| it.epoch + 1).max().unwrap_or(0);
        let mut new = Owner {
            epoch,
            life: self.owners[at].life,
            clock_ms: self.owners[at].clock_ms,
            ..Owner::default()
        };
        for source in sources {
            let source = &mut self.owners[*source];
            (source.epoch, new.purged) = (epoch, new.purged.max(source.purged));
            new.floor.raise_and_enforce(source.floor.get());
            let Some(mut cell) = source
                .durable
                .as_deref()
                .map(|object| Cell::from_object(Some(object)))
            else {
                continue;
            };
            cell.promised = if Mutant::RefillWithoutPromise.is_on() {
                cell.accepted
            } else {
                cell.promised
            };
            let object = cell.into_object();
            new.newest = Some(Arc::new(
                new.newest
                    .map_or(object.clone(), |held| cell::merge(&held, &object)),
            ));
        }
        new.durable.clone_from(&new.newest);
        self.owners[at] = new;
    }

    fn purge(&mut self, at: usize) {
        let epoch = self.owners[at].epoch;
        let floor = self
            .owners
            .iter()
            .map(|it| it.floor.get() + 1)
            .max()
            .unwrap_or(0);
        let Some(tombstone) = self.owners[at]
            .durable
            .clone()
            .filter(|it| it.live_siblings(0).next().is_none())
        else {
            return;
        };
        let holds = |held: &Held| {
            held.as_ref()
                .is_some_and(|held| held.siblings == tombstone.siblings)
        };
        if self
            .owners
            .iter()
            .all(|it| it.epoch == epoch && holds(&it.durable) && holds(&it.newest))
        {
            for owner in &mut self.owners {
                owner.floor.agree_to(floor);
                owner.purged = owner.purged.max(tombstone.highest_stamp());
            }
            self.send_all(at, &Message::Remove(tombstone.fingerprint()));
        }
    }
}
