//! A node with strong keys: it proposes, answers proposers, and reads in one round where it can.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::coordinate::{BUDGET, rule};
use super::job::Work;
use super::{Job, Node, ReplyTo, Then};
use crate::disk::{KeyId, Record};
use crate::io::{Io, host_of};
use crate::wire::{Ask, Tell, Word};
use ringfort_base::id::NodeId;
use ringfort_base::limits::IDEMPOTENCY_KEY_TTL;
use ringfort_proto::cluster::time::ClusterTime;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::strong::cell::{self, Ballot, Cell};
use ringfort_proto::mutant::Mutant;
use ringfort_proto::paxos::PaxosQuorums;
use ringfort_proto::paxos::operation::{
    DedupRetention, Operation, OperationOutcome, ProposalContext, Request,
};
use ringfort_proto::paxos::promise::Promise;
use ringfort_proto::paxos::proposer::{
    AcceptorResponse, BATCH_REQUESTS_MAX, ProposalOutcome, ProposalParams, ProposerEffect,
};
use ringfort_proto::paxos::read::{FastRead, ReadVerdict};

/// How long a node hands the requests of a key over at once, after it has met a rival there.
const CONTENDED_MS: u64 = 1000;

/// All of it is in memory, and dies with the process.
#[derive(Default)]
pub struct Proposers {
    jobs: BTreeMap<KeyId, u64>,
    contended_until_ms: BTreeMap<KeyId, u64>,
    dots: u64,
    /// The last proposal for each key that reached its second round.
    sent: BTreeMap<KeyId, Arc<Object>>,
    promises: BTreeMap<KeyId, Promise>,
    /// Of each outbox, with the time at which this node logs it.
    pub(super) oldest_versions: BTreeMap<KeyId, (Dot, u64)>,
}

impl Node {
    fn rules(&self, io: &Io, key: KeyId) -> (PaxosQuorums, u64) {
        let view = self.view(io);
        let number = usize::from(key);
        let assignment = Self::assignment(&view, io.partition_of[number]);
        let numbers = view.buckets[io.bucket_of[number]].numbers;
        (
            PaxosQuorums {
                write_quorums: assignment.write_quorums(numbers).map(rule).collect(),
                read_quorum: rule(assignment.read_quorum(numbers)),
            },
            assignment.epoch,
        )
    }

    /// A device's request.
    pub(super) fn strong_request(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        key: KeyId,
        operation: Operation,
    ) {
        let deadline_ms = io.now_ms() + BUDGET / 1000;
        // A write from before a sink has no outbox entry, so a proposal must decide it before the
        // sink's copy.
        let must_settle =
            matches!(reply, ReplyTo::Copy { .. }) && !Mutant::SinkCopySkipsProposal.is_on();
        if operation != Operation::Read || must_settle {
            return self.route(io, reply, key, operation.into(), deadline_ms);
        }
        let (rules, epoch) = self.rules(io, key);
        let owners = rules.owners();
        let core = FastRead::new(rules, io.now_ms());
        let job = self.new_job(
            io,
            Job {
                reply,
                ..Job::new(Work::FastRead {
                    core,
                    key,
                    deadline_ms,
                })
            },
        );
        owners
            .into_iter()
            .for_each(|owner| self.ask(io, owner, job, epoch, Ask::Object(key)));
    }

    fn route(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        key: KeyId,
        request: Request,
        deadline_ms: u64,
    ) {
        if self.proposers.contended_until_ms.get(&key) > Some(&io.now_ms()) {
            self.hand_over(io, reply, key, request, deadline_ms);
        } else {
            self.propose(io, reply, key, (request, deadline_ms), false);
        }
    }

    fn propose(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        key: KeyId,
        (request, deadline_ms): (Request, u64),
        stays: bool,
    ) {
        let id = match self.proposers.jobs.get(&key) {
            Some(id) => *id,
            None => self.new_job(
                io,
                Job::new(Work::Propose {
                    core: Box::default(),
                    key,
                }),
            ),
        };
        self.proposers.jobs.insert(key, id);
        if let Some(Work::Propose { core, .. }) = self.jobs.get_mut(&id).map(|job| &mut job.work) {
            core.push(reply, request, deadline_ms, stays);
        }
        self.drive_proposer(io, id);
    }

    fn hand_over(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        key: KeyId,
        request: Request,
        deadline_ms: u64,
    ) {
        let (rules, epoch) = self.rules(io, key);
        let is_live = |owner: &NodeId| {
            io.lives[host_of(*owner)].1 && io.net.is_up(host_of(*owner), self.host)
        };
        let Some(first) = rules
            .read_quorum
            .owners
            .into_iter()
            .find(is_live)
            .filter(|first| *first != self.id)
        else {
            return self.propose(io, reply, key, (request, deadline_ms), true);
        };
        io.strong.handed_over += 1;
        let ask = Ask::HandOver(
            key,
            Box::new(request.clone()),
            deadline_ms.saturating_sub(io.now_ms()),
        );
        let job = self.new_job(
            io,
            Job {
                reply,
                ..Job::new(Work::HandOver {
                    key,
                    request,
                    deadline_ms,
                })
            },
        );
        self.ask(io, first, job, epoch, ask);
    }

    pub(super) fn take_over(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        key: KeyId,
        request: Request,
        left_ms: u64,
    ) {
        self.propose(io, reply, key, (request, io.now_ms() + left_ms), true);
    }

    fn start_of(&mut self, io: &Io, id: u64, key: KeyId) -> ProposalParams {
        let (rules, epoch) = self.rules(io, key);
        let (floor, purged) = self.floors_of(io.partition_of[usize::from(key)]);
        self.jobs
            .entry(id)
            .and_modify(|job| (job.epoch, job.floor) = (epoch, floor));
        self.proposers.dots += BATCH_REQUESTS_MAX;
        let promised = cell::ballots(self.disk.newest.objects[usize::from(key)].as_deref())
            .0
            .stamp;
        let name_ms = if io.tombstones {
            super::tombstones::MEMORY_MS
        } else {
            IDEMPOTENCY_KEY_TTL.as_millis() as u64
        };

        let held = if rules.owners().contains(&self.id) {
            self.disk.newest.objects[usize::from(key)].as_ref()
        } else {
            self.proposers.sent.get(&key)
        };
        let promise = self.proposers.promises.remove(&key);
        ProposalParams {
            last_chosen_cell: promise.and_then(|promise| {
                promise.into_base_cell(held.map(Arc::as_ref), self.actor, (epoch, floor))
            }),
            quorums: rules,
            first_dot: Dot {
                actor: self.actor,
                counter: self.proposers.dots,
            },
            wall_ms: self.wall_ms(io),
            stamp_lower_bound: purged.max(Some(promised)),
            retention: DedupRetention {
                clock: self.memory(io),
                proposal_ms: io.strong.proposal_ms,
                idempotency_key_ms: name_ms,
            },
            context: ProposalContext {
                newest_sink: self.view(io).sinks.newest_current(),
                time: ClusterTime::agreed(self.wall_ms(io)),
            },
        }
    }

    fn drive_proposer(&mut self, io: &mut Io, id: u64) {
        while let Some(Job {
            work: Work::Propose { core, key },
            epoch,
            floor,
            ..
        }) = self.jobs.get_mut(&id)
        {
            let key = *key;
            let basis = (*epoch, *floor);
            match core.poll_effect() {
                Some(ProposerEffect::Start) => {
                    let start = self.start_of(io, id, key);
                    io.strong
                        .lineage
                        .begin(start.first_dot, start.context.newest_sink);
                    if let Some(Work::Propose { core, .. }) =
                        self.jobs.get_mut(&id).map(|job| &mut job.work)
                    {
                        let (dot, parent) = (
                            start.first_dot,
                            start.last_chosen_cell.as_ref().map(|cell| cell.accepted),
                        );
                        core.start(start, io.now_ms());
                        if let Some(parent) =
                            parent.filter(|_| core.proposed_operations().next().is_some())
                        {
                            io.strong.lineage.promised(dot, parent);
                        }
                    }
                }
                Some(ProposerEffect::Prepare { to, ballot }) => {
                    to.into_iter().for_each(|owner| {
                        self.ask_at(io, owner, id, basis, Ask::Prepare(key, ballot))
                    });
                }
                Some(ProposerEffect::Accept { to, proposal, .. }) => {
                    let checked = io.strong.lineage.send(
                        &Cell::from_object(Some(&proposal)),
                        core.proposed_operations(),
                    );
                    io.check(checked);
                    self.proposers.sent.insert(key, Arc::clone(&proposal));
                    io.strong.writers.extend(
                        cell::value(&proposal)
                            .and_then(|it| Some((it.dot, crate::world::strong::value_of(it)?))),
                    );
                    io.trace(|| {
                        format!(
                            "n{} proposes for k{key} {}",
                            self.id,
                            crate::words::object(Some(&proposal))
                        )
                    });
                    to.into_iter().for_each(|owner| {
                        self.ask_at(
                            io,
                            owner,
                            id,
                            basis,
                            Ask::Accept(key, Arc::clone(&proposal)),
                        )
                    });
                }
                Some(ProposerEffect::Forward {
                    ticket,
                    request,
                    deadline_ms,
                }) => {
                    self.proposers
                        .contended_until_ms
                        .insert(key, io.now_ms() + CONTENDED_MS);
                    self.hand_over(io, ticket, key, request, deadline_ms);
                }
                Some(ProposerEffect::Chosen(ballot)) => {
                    io.strong.lineage.choose(ballot.dot);
                    self.proposers.promises.insert(
                        key,
                        Promise {
                            ballot,
                            epoch: basis.0,
                            purge_floor: basis.1,
                        },
                    );
                }
                Some(ProposerEffect::Respond(ticket, end)) => {
                    self.end_request(io, &ticket, key, end)
                }
                None if core.poll_timeout().is_some() => return self.set_timer(io, id),
                None => {
                    self.proposers.jobs.remove(&key);
                    self.jobs.remove(&id);
                }
            }
        }
    }

    fn end_request(&mut self, io: &mut Io, reply: &ReplyTo, key: KeyId, end: ProposalOutcome) {
        if let ProposalOutcome::Done(outcome) = &end {
            self.after_strong(io, reply, key, outcome);
        }
        match reply {
            ReplyTo::Node { node, job } => self.tell(io, *node, *job, Tell::Decided(Box::new(end))),
            ReplyTo::Client { client, turn } => self.answer_client(
                io,
                *client,
                Word::Decided {
                    turn: *turn,
                    end: Box::new(end),
                },
            ),
            _ => {}
        }
    }

    /// An answer for a job of this file; none: its time may be over.
    pub(super) fn told_strong(
        &mut self,
        io: &mut Io,
        id: u64,
        answer: Option<(NodeId, u64, Tell)>,
    ) {
        let now_ms = io.now_ms();
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let reply = job.reply.clone();
        match (&mut job.work, answer) {
            (Work::Propose { core, .. }, None) => core.handle_timeout(now_ms),
            (Work::Propose { core, key }, Some((from, floor, tell))) => {
                // An owner that does not serve names no ballot. The patience of the round covers
                // that.
                let Tell::Vote(ballot, input) = tell else {
                    return;
                };
                if let AcceptorResponse::Promised(held) = &input {
                    io.strong
                        .lineage
                        .promised(ballot.dot, cell::ballots(Some(held)).1);
                }
                core.handle(from, ballot, input, now_ms);
                let partition = io.partition_of[usize::from(*key)];
                self.raise_floor(partition, floor);
            }
            (
                Work::FastRead {
                    core,
                    key,
                    deadline_ms,
                },
                answer,
            ) => {
                let key = *key;
                let deadline_ms = *deadline_ms;
                let verdict = match answer {
                    Some((from, _, Tell::Object(object))) => {
                        core.handle_response(from, object, now_ms)
                    }
                    Some((from, ..)) => core.handle_failure(from, now_ms),
                    None => (core.deadline_ms() <= now_ms).then_some(ReadVerdict::Uncertain),
                };
                let Some(verdict) = verdict else {
                    return self.set_timer(io, id);
                };
                self.jobs.remove(&id);
                let ReadVerdict::Chosen(object) = verdict else {
                    return self.route(io, reply, key, Operation::Read.into(), deadline_ms);
                };
                io.strong.short_reads += 1;
                io.strong
                    .lineage
                    .choose(cell::ballots(object.as_deref()).1.dot);
                return self.end_request(
                    io,
                    &reply,
                    key,
                    ProposalOutcome::Done(OperationOutcome::Found(
                        Cell::from_object(object.as_deref()).state.value,
                    )),
                );
            }
            (
                Work::HandOver {
                    key,
                    request,
                    deadline_ms,
                },
                answer,
            ) => {
                let key = *key;
                let again = (request.clone(), *deadline_ms);
                self.jobs.remove(&id);
                return match answer {
                    Some((.., Tell::Decided(end))) => self.end_request(io, &reply, key, *end),
                    Some(_) => self.propose(io, reply, key, again, true),
                    None => self.end_request(io, &reply, key, ProposalOutcome::Unknown),
                };
            }
            _ => return,
        }
        self.drive_proposer(io, id);
    }

    /// Answers a proposer: with a proposal in the second round, without one in the first.
    pub(super) fn vote(
        &mut self,
        io: &mut Io,
        (to, job): (NodeId, u64),
        (epoch, floor): (u64, u64),
        key: KeyId,
        ballot: Ballot,
        proposal: Option<Arc<Object>>,
    ) {
        let partition = io.partition_of[usize::from(key)];
        let (own_floor, purged) = self.floors_of(partition);
        if self.rules(io, key).1 > epoch || self.is_below_floor(io, key, floor) {
            return self.tell_at(
                io,
                to,
                job,
                (own_floor, purged),
                Tell::Vote(ballot, AcceptorResponse::Outdated),
            );
        }
        let held = self.disk.newest.objects[usize::from(key)].as_deref();
        let decided: Result<(Arc<Object>, AcceptorResponse), Stamp> = match proposal {
            Some(proposal) => {
                cell::accept(held, &proposal).map(|()| (proposal, AcceptorResponse::Accepted))
            }
            None => cell::promise(held, ballot, purged)
                .map(Arc::new)
                .map(|object| (Arc::clone(&object), AcceptorResponse::Promised(object))),
        };
        match decided {
            Err(stamp) => self.tell(
                io,
                to,
                job,
                Tell::Vote(ballot, AcceptorResponse::Rejected(stamp)),
            ),
            Ok((object, input @ AcceptorResponse::Promised(_)))
                if Mutant::UnsyncedPromise.is_on() =>
            {
                self.submit(io, Record::Object(key, object), None);
                self.tell(io, to, job, Tell::Vote(ballot, input));
            }
            Ok((object, input)) => self.submit(
                io,
                Record::Object(key, object),
                Some(Then::Voted {
                    epoch,
                    to,
                    job,
                    key,
                    ballot,
                    input,
                }),
            ),
        }
    }

    /// A vote is durable.
    pub(super) fn tell_vote(
        &mut self,
        io: &mut Io,
        (to, job): (NodeId, u64),
        epoch: u64,
        key: KeyId,
        ballot: Ballot,
        input: AcceptorResponse,
    ) {
        let is_late = Self::assignment(&self.view(io), io.partition_of[usize::from(key)])
            .is_too_late_to_ack(epoch);
        self.tell(
            io,
            to,
            job,
            Tell::Vote(
                ballot,
                if is_late {
                    AcceptorResponse::Outdated
                } else {
                    input
                },
            ),
        );
    }
}
