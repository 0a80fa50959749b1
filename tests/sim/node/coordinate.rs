//! A node as a coordinator: a device's request becomes a core, and the core's effects become
//! questions to owners.

use std::sync::Arc;

use crate::check::body_of;
use crate::control::Bucket;
use crate::control::View;
use crate::disk::{KeyId, Record};
use crate::faults::Fault;
use crate::io::{Event, Io};
use crate::node::job::{Job, ReplyTo, Work};
use crate::node::log::Logged;
use crate::node::{Node, Then, tombstones};
use crate::queue::Us;
use crate::records::Edit;
use crate::wire::{Ask, Ended, Tell, Wanted, Why, Word};
use crate::words;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET};
use ringfort_proto::cluster::ring::layout;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Context, Dot};
use ringfort_proto::kv::forward;
use ringfort_proto::kv::forward::WriteForwarder;
use ringfort_proto::kv::map::AddNotePolicy;
use ringfort_proto::kv::object::apply::ApplyOutcome;
use ringfort_proto::kv::object::{
    Action, Condition, DedupRecord, NewVersion, Object, ReplaceScope, Stamp, Update, apply,
};
use ringfort_proto::kv::quorum::read::Read;
use ringfort_proto::kv::quorum::write::{PreWriteRead, Write};
use ringfort_proto::kv::quorum::{Quorum, read, write};
use ringfort_proto::mutant::Mutant;

/// How long a request may take here.
pub(super) const BUDGET: Us = 2_000_000;

/// A rule of the layout for a core.
pub(super) fn rule(rule: layout::Quorum<'_>) -> Quorum {
    Quorum {
        owners: rule.owners.into_owned(),
        needed_count: rule.required_count,
    }
}

fn can_do_without_a_read(bucket: &Bucket) -> bool {
    bucket.kind == Kind::Map && bucket.numbers.latest.w < bucket.numbers.latest.r
}

fn with_entry(entry: Option<Logged>, merge: Ask) -> Ask {
    match entry.filter(|_| !Mutant::AckWithoutChangeLogEntry.is_on()) {
        Some((key, entry)) => Ask::Logged(key, entry, Box::new(merge)),
        None => merge,
    }
}

impl Node {
    /// A device, or a node that may not mint, wants something written.
    pub(super) fn write(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        wanted: Wanted,
        budget: Option<Us>,
    ) {
        let view = self.view(io);
        let bucket = &view.buckets[io.bucket_of[usize::from(wanted.key)]];
        let assignment = Self::assignment(&view, io.partition_of[usize::from(wanted.key)]);
        let deadline = io.queue.now() + budget.unwrap_or(BUDGET);
        let owns = assignment.is_owner(self.id, bucket.numbers) && !self.refills;
        match (&reply, owns) {
            // Without the confirmation, a slow write is forwarded to a second owner.
            (ReplyTo::Node { .. }, true) if io.next_late_copy.is_some() => {}
            (ReplyTo::Node { node, job }, true) => self.tell(io, *node, *job, Tell::Received),
            (ReplyTo::Node { node, job }, false) => {
                return self.tell(io, *node, *job, Tell::Refused(Why::NotOwner));
            }
            (_, true) => {}
            (_, false) => {
                let owners = self.nearest(io, assignment.write_owners(bucket.numbers).collect());
                let core = WriteForwarder::new(owners, io.now_ms(), deadline / 1000);
                let core = if bucket.kind == Kind::Map {
                    core.at_most_once()
                } else {
                    core
                };
                let epoch = assignment.epoch;
                let work = Work::Forward {
                    core,
                    wanted: Box::new(wanted),
                    deadline,
                };
                let job = self.new_job(
                    io,
                    Job {
                        reply,
                        epoch,
                        ..Job::new(work)
                    },
                );
                return self.drive(io, job);
            }
        }
        let here = self.disk.newest.objects[usize::from(wanted.key)].as_ref();
        let misses = |seen: &Context| here.is_none_or(|here| !here.context.includes(seen));
        let reads_first = match bucket.kind {
            Kind::Siblings => wanted.replaces_all(),
            Kind::Map => true,
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                wanted.keyed || matches!(reply, ReplyTo::Node { .. })
            }
        };
        if reads_first || wanted.basis.as_ref().is_some_and(misses) {
            // The device has seen what has not come here, or replaces what the cluster has, or may
            // repeat what was done elsewhere.
            let key = wanted.key;
            let floor = self.floor(io.partition_of[usize::from(key)]);
            let read = PreWriteRead {
                started_at_ms: self.stamp_ms(io),
            };
            let reply = ReplyTo::Write {
                wanted: Box::new(wanted),
                floor,
                deadline,
                read,
                reply: Box::new(reply),
            };
            let until = if can_do_without_a_read(bucket) {
                deadline.min(io.queue.now() + 500_000)
            } else {
                deadline
            };
            return self.begin_read(io, reply, key, false, until);
        }
        self.mint(io, reply, &wanted, (deadline, None), &view);
    }

    /// What a write waited for is read, or cannot be.
    fn write_on(
        &mut self,
        io: &mut Io,
        wanted: &Wanted,
        (floor, deadline, read): (u64, Us, PreWriteRead),
        reply: ReplyTo,
        found: Result<Option<Arc<Object>>, String>,
    ) {
        let view = self.view(io);
        let bucket = &view.buckets[io.bucket_of[usize::from(wanted.key)]];
        let assignment = Self::assignment(&view, io.partition_of[usize::from(wanted.key)]);
        let found = match found {
            Ok(found) if assignment.is_owner(self.id, bucket.numbers) => found,
            Err(_)
                if assignment.is_owner(self.id, bucket.numbers)
                    && can_do_without_a_read(bucket) =>
            {
                io.reference
                    .records
                    .may_repeat
                    .extend(wanted.keyed.then_some(wanted.op));
                None
            }
            Ok(_) => return self.reply(io, &reply, Ended::Failed("no owner any more".to_owned())),
            Err(why) => return self.reply(io, &reply, Ended::Failed(why)),
        };
        let numbers = bucket.numbers.latest;
        let fixed = read.write_stamp(
            bucket.kind,
            numbers.r + numbers.w <= numbers.n,
            found.as_deref(),
        );
        if let Some(object) = found
            && !self.merge_here(io, wanted.key, &object, (bucket.kind, floor))
        {
            // It was purged meanwhile, perhaps: once more.
            return self.write(
                io,
                reply,
                wanted.clone(),
                Some(deadline.saturating_sub(io.queue.now())),
            );
        }
        self.mint(io, reply, wanted, (deadline, fixed), &view);
    }

    fn update_of(&self, io: &Io, wanted: &Wanted, reply: &ReplyTo, view: &View) -> Update {
        let kind = view.buckets[io.bucket_of[usize::from(wanted.key)]].kind;
        let action = if wanted.delete {
            Action::Delete
        } else if kind == Kind::Map {
            Action::Patch(Edit::of(wanted.op).patch())
        } else {
            Action::Put {
                content_type: String::new(),
                body: body_of(wanted.op),
                ttl_ms: None,
            }
        };
        let kept = if wanted.keyed {
            IDEMPOTENCY_KEY_TTL
        } else {
            OPERATION_BUDGET
        };
        let kept = if io.tombstones {
            tombstones::MEMORY_MS
        } else {
            u64::try_from(kept.as_millis()).unwrap_or(u64::MAX)
        };
        let mut update = Update {
            kind,
            action,
            replace_scope: if wanted.replaces_all() || kind == Kind::Map {
                ReplaceScope::Current
            } else {
                ReplaceScope::ReadContext(Some(wanted.basis.clone().unwrap_or_default()))
            },
            condition: Condition::None,
            op_id: wanted.op,
            has_idempotency_key: wanted.keyed,
            dedup_until_ms: Some(self.steady_ms(io) + kept),
        };
        if matches!(reply, ReplyTo::Client { .. }) {
            update.mark_as_never_repeated();
        }
        update
    }

    pub(super) fn next_mint(&self, io: &Io, key: KeyId) -> NewVersion {
        let partition = io.partition_of[usize::from(key)];
        let counter = self.minted.get(&partition).copied().unwrap_or(0) + 1;
        let above = self.highest.get(&partition).copied().flatten();
        let now_ms = self.wall_ms(io);
        let memory = self.memory(io);
        let (stamp_ms, keyed_adds) = (self.stamp_ms(io), AddNotePolicy::DropWithDedupRecord);
        NewVersion {
            actor: self.actor,
            counter,
            cluster_time_ms: stamp_ms,
            fixed_stamp: None,
            now_ms,
            clock_lag_ms: 0,
            highest_purged_stamp: above,
            dedup_clock: memory,
            add_note_policy: keyed_adds,
        }
    }

    /// The serial owner of a partition: read, decide, hand to the journal, all at once.
    fn mint(
        &mut self,
        io: &mut Io,
        reply: ReplyTo,
        wanted: &Wanted,
        (deadline, fixed): (Us, Option<Stamp>),
        view: &Arc<View>,
    ) {
        let key = wanted.key;
        let floor = self.floor(io.partition_of[usize::from(key)]);
        let old = self.disk.newest.objects[usize::from(key)].clone();
        let update = self.update_of(io, wanted, &reply, view);
        let mint = NewVersion {
            fixed_stamp: fixed,
            ..self.next_mint(io, key)
        };
        let is_forwarded = matches!(reply, ReplyTo::Node { .. });
        if update.kind == Kind::Lww && (wanted.keyed || is_forwarded) {
            self.strand_the_copy(io, wanted.keyed);
        }
        let (object, dot, stamp, fresh) = match apply::apply(old.as_deref(), &update, mint) {
            ApplyOutcome::Applied { object, stamp, .. } => {
                if let (ReplaceScope::Current, Some(old)) = (&update.replace_scope, &old) {
                    io.reference.replaces(usize::from(key), &old.context);
                }
                let dot = Dot {
                    actor: mint.actor,
                    counter: mint.counter,
                };
                if update.kind == Kind::Map {
                    let edit = if wanted.delete {
                        Edit::Delete
                    } else {
                        Edit::of(wanted.op)
                    };
                    let seen = old.map(|old| old.context.clone());
                    let checked = io.reference.records.applied(
                        usize::from(key),
                        (wanted.op, dot),
                        edit,
                        seen.unwrap_or_default(),
                    );
                    io.check(checked);
                }
                (Arc::new(object), dot, stamp, true)
            }
            ApplyOutcome::Duplicate { .. } => {
                let Some(old) = old else { return };
                let Some(seen) = old
                    .dedup_records
                    .iter()
                    .find(|seen| seen.op_id == wanted.op)
                    .cloned()
                else {
                    return;
                };
                (old, seen.dot, seen.stamp, false)
            }
            ApplyOutcome::Refused(refusal) => {
                return self.reply(io, &reply, Ended::Failed(refusal.to_string()));
            }
        };
        let record = if fresh {
            Record::Object(key, Arc::clone(&object))
        } else {
            Record::Barrier
        };
        let bucket = &view.buckets[io.bucket_of[usize::from(key)]];
        let assignment = Self::assignment(view, io.partition_of[usize::from(key)]);
        let wins = (update.kind == Kind::Lww && fixed.is_none()).then_some((stamp, dot));
        let rules = assignment.write_quorums(bucket.numbers).map(rule).collect();
        let core = Write::new(self.id, rules, object, wins, io.now_ms(), deadline / 1000);
        if fresh {
            self.count(io, wanted, mint);
        }
        let core = Box::new(core);
        let entry = self.log_change(io, key, wanted.op, dot);
        let work = Work::Write {
            core,
            key,
            wanted: Box::new(wanted.clone()),
            dot,
            is_repeat: !fresh,
            entry,
            own_syncs: 1,
        };
        let id = self.new_job(
            io,
            Job {
                reply,
                epoch: assignment.epoch,
                floor,
                ..Job::new(work)
            },
        );
        self.submit(io, record, Some(Then::OwnHeld { job: id, round: 0 }));
        self.drive(io, id);
    }

    fn count(&mut self, io: &mut Io, wanted: &Wanted, mint: NewVersion) {
        let bucket = io.bucket_of[usize::from(wanted.key)];
        if self.clock_ms != 0
            && io.log.last().buckets[bucket].kind == Kind::Lww
            && io.faults.has(Fault::Clock)
        {
            io.faults.hit(Fault::Clock);
        }
        let partition = io.partition_of[usize::from(wanted.key)];
        self.minted.insert(partition, mint.counter);
        let dot = Dot {
            actor: mint.actor,
            counter: mint.counter,
        };
        io.trace(|| {
            format!(
                "n{} mints {} for {:?} of k{}",
                self.id,
                words::dot(dot),
                wanted.op,
                wanted.key
            )
        });
        let checked = io
            .reference
            .minted(io.queue.now(), usize::from(wanted.key), wanted.op, dot);
        io.check(checked);
    }

    /// The own copy of a write is durable.
    pub(super) fn own_held(&mut self, io: &mut Io, job: u64, round: u32) {
        if let Some(Work::Write {
            own_syncs, entry, ..
        }) = self.jobs.get_mut(&job).map(|job| &mut job.work)
        {
            *own_syncs -= 1;
            if *own_syncs > 0 && entry.is_some() {
                return;
            }
        }
        self.feed(io, job, self.id, &Tell::Held(None, round));
    }

    /// A device wants to read.
    pub(super) fn read(&mut self, io: &mut Io, reply: ReplyTo, key: KeyId, all: bool) {
        let deadline = io.queue.now() + BUDGET;
        self.begin_read(io, reply, key, all, deadline);
    }

    fn begin_read(&mut self, io: &mut Io, reply: ReplyTo, key: KeyId, all: bool, deadline: Us) {
        let view = self.view(io);
        let bucket = &view.buckets[io.bucket_of[usize::from(key)]];
        let assignment = Self::assignment(&view, io.partition_of[usize::from(key)]);
        let mut read = rule(assignment.read_quorum(bucket.numbers));
        read.owners = self.nearest(io, read.owners);
        if all {
            read.needed_count = read.owners.len();
        }
        let settle = assignment
            .stable_read_quorums(bucket.numbers)
            .map(rule)
            .collect();
        let included = if let ReplyTo::Tracker { reporter, .. } = reply {
            reporter.filter(|owner| read.owners.contains(owner))
        } else {
            None
        };
        read.owners.sort_by_key(|owner| Some(*owner) != included);
        let core = Read::new(
            bucket.kind,
            read,
            settle,
            io.fanout,
            io.now_ms(),
            deadline / 1000,
        );
        let core = included.into_iter().fold(core, Read::with_required_owner);
        let work = Work::Read {
            core: Box::new(core),
            key,
        };
        let floor = self.floor(io.partition_of[usize::from(key)]);
        let job = self.new_job(
            io,
            Job {
                reply,
                epoch: assignment.epoch,
                floor,
                ..Job::new(work)
            },
        );
        self.drive(io, job);
    }

    /// The partition that a job pulls, if it does.
    pub(super) fn pulled_by(&self, job: u64) -> Option<PartitionId> {
        match self.jobs.get(&job)?.work {
            Work::StrongRequest { partition, .. } => Some(partition),
            _ => None,
        }
    }

    /// An answer of an owner.
    pub(super) fn told(&mut self, io: &mut Io, from: NodeId, job: u64, floor: u64, tell: Tell) {
        match self.jobs.get(&job).map(|job| &job.work) {
            Some(Work::StrongRequest {
                partition,
                question,
            }) => {
                let partition = *partition;
                let question = *question;
                self.jobs.remove(&job);
                self.told_of_partition(io, question, partition, floor, tell);
            }
            Some(Work::Poll { bucket, after }) => {
                let asked = (*bucket, *after);
                self.jobs.remove(&job);
                self.told_changes(io, from, asked, tell);
            }
            Some(Work::Hint { to, key }) => {
                let to = *to;
                let key = *key;
                self.jobs.remove(&job);
                if matches!(tell, Tell::Held(..)) {
                    self.hints.remove(&(to, key));
                } else {
                    self.raise_floor(io.partition_of[usize::from(key)], floor);
                }
            }
            Some(
                Work::Roots { .. } | Work::Compare { .. } | Work::Mend { .. } | Work::Purge { .. },
            ) => match self.jobs.remove(&job).map(|job| job.work) {
                Some(Work::Roots { other, partitions }) => {
                    self.told_roots(io, other, partitions, tell)
                }
                Some(Work::Compare {
                    other,
                    partition,
                    question,
                }) => {
                    self.told_comparison(io, other, partition, question, (floor, tell));
                }
                Some(Work::Mend {
                    other,
                    partition,
                    question,
                }) => {
                    self.mended(io, other, partition, question, (floor, &tell));
                }
                Some(Work::Purge { partition }) => {
                    self.told_of_tombstones(io, from, partition, (floor, &tell))
                }
                _ => {}
            },
            Some(Work::Propose { .. } | Work::FastRead { .. } | Work::HandOver { .. }) => {
                self.told_strong(io, job, Some((from, floor, tell)))
            }
            Some(_) if matches!(tell, Tell::Refused(Why::BelowFloor)) => {
                self.send_again(io, job, from, floor)
            }
            Some(_) => self.feed(io, job, from, &tell),
            None => {}
        }
    }

    /// A node is not there.
    pub(super) fn unreachable(&mut self, io: &mut Io, from: NodeId, job: u64) {
        self.told(io, from, job, 0, Tell::Refused(Why::NotYet));
    }

    /// Hands an answer to the core of a job.
    fn feed(&mut self, io: &mut Io, id: u64, from: NodeId, tell: &Tell) {
        let now_ms = io.now_ms();
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        match &mut job.work {
            Work::Write { core, .. } | Work::Own { core, .. } => match tell {
                Tell::Held(top, round) => core.handle(
                    from,
                    write::Input::Stored {
                        round: *round,
                        lww_winner: *top,
                    },
                    now_ms,
                ),
                Tell::Refused(Why::Stale) => core.handle(from, write::Input::StaleEpoch, now_ms),
                Tell::Refused(_) => core.handle(from, write::Input::Refused, now_ms),
                _ => {}
            },
            Work::Read { core, .. } => match tell {
                Tell::Held(_, round) => {
                    core.handle(from, read::Input::WriteBackStored { round: *round }, now_ms)
                }
                Tell::Digest(digest) => {
                    let context = digest.as_ref().map(|(context, _)| context.clone());
                    core.handle(from, read::Input::Digest(context), now_ms);
                }
                Tell::Object(object) => {
                    core.handle(from, read::Input::Object(object.clone()), now_ms)
                }
                Tell::Refused(Why::Stale) => core.handle(from, read::Input::StaleEpoch, now_ms),
                Tell::Refused(_) => core.handle(from, read::Input::Refused, now_ms),
                _ => {}
            },
            Work::Forward { core, .. } => match tell {
                Tell::Received => core.handle(from, forward::Input::Received, now_ms),
                Tell::Refused(_) => core.handle(from, forward::Input::Declined, now_ms),
                Tell::Ended(Ended::Failed(_)) => {
                    core.handle(from, forward::Input::Rejected, now_ms)
                }
                Tell::Ended(ended) => {
                    let ended = ended.clone();
                    let Some(job) = self.jobs.remove(&id) else {
                        return;
                    };
                    return self.reply(io, &job.reply, ended);
                }
                _ => {}
            },
            _ => {}
        }
        self.drive(io, id);
    }

    /// A job's time may be over.
    pub fn timer(&mut self, io: &mut Io, id: u64) {
        let now_ms = io.now_ms();
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.timer_at = Us::MAX;
        match &mut job.work {
            Work::Write { core, .. } | Work::Own { core, .. } => core.handle_timeout(now_ms),
            Work::Read { core, .. } => core.handle_timeout(now_ms),
            Work::Forward { core, .. } => core.handle_timeout(now_ms),
            Work::Propose { .. } | Work::FastRead { .. } | Work::HandOver { .. } => {
                return self.told_strong(io, id, None);
            }
            _ => {}
        }
        self.drive(io, id);
    }

    /// Does what the core of a job wants done.
    pub(super) fn drive(&mut self, io: &mut Io, id: u64) {
        loop {
            let Some(job) = self.jobs.get_mut(&id) else {
                return;
            };
            let more = match &mut job.work {
                Work::Write { core, key, .. } => {
                    let effect = core.poll_effect();
                    let key = *key;
                    effect.map(|effect| self.do_write(io, id, key, effect))
                }
                Work::Read { core, key } => {
                    let effect = core.poll_effect();
                    let key = *key;
                    effect.map(|effect| self.do_read(io, id, key, effect))
                }
                Work::Own {
                    core,
                    key,
                    purpose,
                    epoch,
                } => {
                    let effect = core.poll_effect();
                    let key = *key;
                    let purpose = purpose.clone();
                    let epoch = *epoch;
                    effect.map(|effect| self.do_own(io, (id, epoch), key, purpose, effect))
                }
                Work::Forward { core, .. } => core
                    .poll_effect()
                    .map(|effect| self.do_forward(io, id, effect)),
                _ => None,
            };
            if more.is_none() {
                break;
            }
        }
        let done = match self.jobs.get(&id).map(|job| &job.work) {
            Some(Work::Write { core, .. } | Work::Own { core, .. }) => core.is_done(),
            Some(Work::Read { core, .. }) => core.is_done(),
            _ => false,
        };
        if done {
            // A device gives up by itself. The watch relies on the product's reads, which always
            // end.
            let dropped = self
                .jobs
                .remove(&id)
                .filter(|job| job.begins_again)
                .map(|job| job.reply);
            if let Some(reply @ (ReplyTo::Tracker { .. } | ReplyTo::Program { .. })) = dropped {
                self.found(io, &reply, Err("the layout is too old".to_owned()));
            }
        } else {
            self.set_timer(io, id);
        }
    }

    fn do_write(&mut self, io: &mut Io, id: u64, key: KeyId, effect: write::WriteEffect) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let epoch = job.epoch;
        let floor = job.floor;
        let reply = job.reply.clone();
        let Work::Write {
            entry, wanted, dot, ..
        } = &job.work
        else {
            return;
        };
        match effect {
            write::WriteEffect::Send { to, object, round } => {
                let ask = with_entry(entry.clone(), Ask::Merge(key, object, round));
                self.ask_at(io, to, id, (epoch, floor), ask);
            }
            write::WriteEffect::StoreHint { to } => self.hints.extend(
                entry
                    .iter()
                    .map(|(entry, _)| (to, *entry))
                    .chain([(to, key)]),
            ),
            write::WriteEffect::Remint {
                stamp_to_beat: above,
            } => self.remint(io, id, key, above),
            // When this node's view has come as far as the owner's, all writes of older epochs
            // begin again.
            write::WriteEffect::RefreshRules if self.view >= job.ahead => {
                self.refresh_write(io, id, key)
            }
            write::WriteEffect::RefreshRules => {}
            write::WriteEffect::Answer(write::Answer::Ok { acked_by }) => {
                io.trace(|| format!("n{} acks k{key}: {acked_by:?}", self.id));
                io.changes.acked.push((key, wanted.op, *dot));
                let context = self.context_for_writer(id);
                self.reply(io, &reply, Ended::Ok(context));
            }
            write::WriteEffect::Answer(write::Answer::Unknown { acked_by }) => {
                let why = format!("only {acked_by:?} hold it");
                self.reply(io, &reply, Ended::Unknown(why));
            }
        }
    }

    /// What a device may say it has seen, after its write: what it had seen before and its own
    /// write.
    fn context_for_writer(&self, id: u64) -> Context {
        let Some(Work::Write {
            core, wanted, dot, ..
        }) = self.jobs.get(&id).map(|job| &job.work)
        else {
            return Context::new();
        };
        let mut context = wanted.basis.clone().unwrap_or_default();
        match core
            .object()
            .dedup_records
            .iter()
            .find(|seen| seen.op_id == wanted.op)
        {
            Some(DedupRecord {
                client_context: Some(answer),
                ..
            }) => context.merge(answer),
            Some(seen) => context.add(seen.dot),
            None => context.add(*dot),
        }
        context
    }

    fn remint(&mut self, io: &mut Io, id: u64, key: KeyId, above: Stamp) {
        let Some(Work::Write {
            wanted,
            dot,
            is_repeat,
            ..
        }) = self.jobs.get(&id).map(|job| &job.work)
        else {
            return;
        };
        let wanted = wanted.clone();
        let dot = *dot;
        let is_repeat = *is_repeat;
        let mint = self.next_mint(io, key);
        let floor = self.floor(io.partition_of[usize::from(key)]);
        let old = self.disk.newest.objects[usize::from(key)]
            .clone()
            .unwrap_or_default();
        let update = self.update_of(io, &wanted, &self.jobs[&id].reply, &self.view(io));
        let view = self.view(io);
        let number = usize::from(key);
        let owns = Self::assignment(&view, io.partition_of[number])
            .is_owner(self.id, view.buckets[io.bucket_of[number]].numbers);
        io.outlived_ownership += u64::from(!owns);
        if !owns || is_repeat && !apply::may_remint_duplicate(&old, &update, dot) {
            if let Some(Work::Write { core, .. }) = self.jobs.get_mut(&id).map(|job| &mut job.work)
            {
                core.handle(self.id, write::Input::Refused, io.now_ms());
            }
            return;
        }
        let (object, _, stamp) = apply::remint(&old, &update, above, mint);
        self.count(io, &wanted, mint);
        let dot = Dot {
            actor: mint.actor,
            counter: mint.counter,
        };
        let object = Arc::new(object);
        let mut round = 0;
        let logged = self.log_change(io, key, wanted.op, dot);
        if let Some(job) = self.jobs.get_mut(&id)
            && let Work::Write {
                core,
                dot: minted,
                entry,
                own_syncs,
                ..
            } = &mut job.work
        {
            (*entry, *own_syncs) = (logged, *own_syncs + 1);
            core.resend(Arc::clone(&object), (stamp, dot), io.now_ms());
            (round, *minted, job.floor) = (core.round(), dot, floor);
        }
        self.submit(
            io,
            Record::Object(key, object),
            Some(Then::OwnHeld { job: id, round }),
        );
    }

    /// Writes under way that speak of an older epoch than this node knows now begin again.
    pub(super) fn refresh_writes(&mut self, io: &mut Io) {
        let view = self.view(io);
        let is_current = |key: KeyId, epoch| {
            Self::assignment(&view, io.partition_of[usize::from(key)]).epoch == epoch
        };
        self.jobs.retain(
            |_, job| !matches!(job.work, Work::Own { key, epoch, .. } if !is_current(key, epoch)),
        );
        let stale = self.jobs.iter().filter_map(|(id, job)| match &job.work {
            Work::Write { key, .. } => {
                let assignment = Self::assignment(&view, io.partition_of[usize::from(*key)]);
                (assignment.epoch != job.epoch).then_some((*id, *key))
            }
            _ => None,
        });
        for (id, key) in stale.collect::<Vec<_>>() {
            self.refresh_write(io, id, key);
            self.drive(io, id);
        }
    }

    /// The rules of the newest epoch that this node knows.
    fn refresh_write(&mut self, io: &mut Io, id: u64, key: KeyId) {
        let view = self.view(io);
        let bucket = &view.buckets[io.bucket_of[usize::from(key)]];
        let assignment = Self::assignment(&view, io.partition_of[usize::from(key)]);
        let now_ms = io.now_ms();
        self.log_for_new_sinks(io, id);
        let again = self.object_again(io, id, key);
        if let Some(job) = self.jobs.get_mut(&id) {
            job.epoch = assignment.epoch;
            // New owners know no floor of before: they get what was read in their epoch.
            if let (Work::Write { core, .. }, Some(object)) = (&mut job.work, again) {
                core.restart(
                    assignment.write_quorums(bucket.numbers).map(rule).collect(),
                    object,
                    now_ms,
                );
            }
        }
    }

    /// A write that begins again after a sink was made may end after that sink's copy, so it needs
    /// an entry that names the sink.
    fn log_for_new_sinks(&mut self, io: &mut Io, id: u64) {
        let Some(Work::Write {
            key,
            wanted,
            dot,
            entry,
            ..
        }) = self.jobs.get(&id).map(|job| &job.work)
        else {
            return;
        };
        if entry
            .as_ref()
            .map(|(entry, _)| io.changes.entries[entry].addressees)
            == self.view(io).sinks.addressees()
        {
            return;
        }
        let logged = self.log_change(io, *key, wanted.op, *dot);
        let Some(Work::Write {
            core,
            entry,
            own_syncs,
            ..
        }) = self.jobs.get_mut(&id).map(|job| &mut job.work)
        else {
            return;
        };
        (*entry, *own_syncs) = (logged, *own_syncs + 1);
        core.discard_local_ack();
        let round = core.round();
        self.submit(io, Record::Barrier, Some(Then::OwnHeld { job: id, round }));
    }

    /// What stands here now of a write's key, with the write in it or what came after it; and notes
    /// the floor.
    fn object_again(&mut self, io: &Io, id: u64, key: KeyId) -> Option<Arc<Object>> {
        let floor = self.floor(io.partition_of[usize::from(key)]);
        let job = self.jobs.get_mut(&id)?;
        job.floor = floor;
        let Work::Write { dot, .. } = &job.work else {
            return None;
        };
        let newest = self.disk.newest.objects[usize::from(key)].clone();
        newest.filter(|object| object.context.covers(*dot))
    }

    /// An owner's floor is higher than that at which what was sent was read.
    fn send_again(&mut self, io: &mut Io, id: u64, to: NodeId, floor: u64) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let (epoch, key) = match &job.work {
            Work::Write { key, .. } => (job.epoch, *key),
            // Read once more, by the same rules.
            _ => {
                if let Work::Read { key, .. } = &job.work {
                    let partition = io.partition_of[usize::from(*key)];
                    self.raise_floor(partition, floor);
                }
                return self.feed(io, id, to, &Tell::Refused(Why::Stale));
            }
        };
        self.raise_floor(io.partition_of[usize::from(key)], floor);
        let again = self.object_again(io, id, key);
        let Some((object, job)) = again.zip(self.jobs.get(&id)) else {
            return self.feed(io, id, to, &Tell::Refused(Why::NotYet));
        };
        let Work::Write { core, entry, .. } = &job.work else {
            return;
        };
        let ask = with_entry(entry.clone(), Ask::Merge(key, object, core.round()));
        let floor = job.floor;
        self.ask_at(io, to, id, (epoch, floor), ask);
    }

    /// An owner has refused a job's question as of an older epoch.
    pub(super) fn behind(&mut self, job: u64, view: usize) {
        if let Some(job) = self.jobs.get_mut(&job) {
            job.ahead = job.ahead.max(view);
        }
    }

    /// Reads that wait for the view that this node has now begin again.
    pub(super) fn refresh_reads(&mut self, io: &mut Io) {
        let ready = self
            .jobs
            .iter()
            .filter(|(_, job)| job.begins_again && self.view >= job.ahead)
            .map(|(id, _)| *id);
        for id in ready.collect::<Vec<_>>() {
            self.read_again(io, id);
        }
    }

    fn read_again(&mut self, io: &mut Io, id: u64) {
        let Some(job) = self.jobs.remove(&id) else {
            return;
        };
        let deadline = job.timeout().map_or(0, |ms| ms.saturating_mul(1000));
        if let Work::Read { key, .. } = job.work {
            self.begin_read(io, job.reply, key, false, deadline);
        }
    }

    fn do_read(&mut self, io: &mut Io, id: u64, key: KeyId, effect: read::ReadEffect) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let epoch = job.epoch;
        let floor = job.floor;
        let reply = job.reply.clone();
        match effect {
            read::ReadEffect::RequestObject { to } => self.ask(io, to, id, epoch, Ask::Object(key)),
            read::ReadEffect::RequestDigest { to } => self.ask(io, to, id, epoch, Ask::Digest(key)),
            read::ReadEffect::WriteBack { to, object, round } => {
                self.ask_at(io, to, id, (epoch, floor), Ask::Merge(key, object, round));
            }
            read::ReadEffect::Restart if self.view >= job.ahead => self.read_again(io, id),
            read::ReadEffect::Restart => job.begins_again = true,
            read::ReadEffect::Answer(read::Answer::Found(found)) => {
                self.found(io, &reply, Ok(found))
            }
            read::ReadEffect::Answer(answer) => self.found(io, &reply, Err(format!("{answer:?}"))),
        }
    }

    fn do_forward(&mut self, io: &mut Io, id: u64, effect: forward::ForwardEffect) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let Work::Forward {
            wanted, deadline, ..
        } = &job.work
        else {
            return;
        };
        let left = deadline.saturating_sub(io.queue.now());
        match effect {
            forward::ForwardEffect::SendTo(to) => {
                let epoch = job.epoch;
                let wanted = wanted.clone();
                self.ask(io, to, id, epoch, Ask::Forward(wanted, left));
            }
            forward::ForwardEffect::GiveUp {
                may_be_applied: perhaps_done,
            } => {
                let Some(job) = self.jobs.remove(&id) else {
                    return;
                };
                let why = "no owner answered".to_owned();
                let ended = if perhaps_done {
                    Ended::Unknown(why)
                } else {
                    Ended::Failed(why)
                };
                self.reply(io, &job.reply, ended);
            }
        }
    }

    fn reply(&mut self, io: &mut Io, reply: &ReplyTo, ended: Ended) {
        match reply {
            ReplyTo::Node { node, job } => self.tell(io, *node, *job, Tell::Ended(ended)),
            ReplyTo::Client { client, turn } => {
                self.answer_client(io, *client, Word::Became { turn: *turn, ended })
            }
            ReplyTo::Write { .. }
            | ReplyTo::Tracker { .. }
            | ReplyTo::Program { .. }
            | ReplyTo::Copy { .. }
            | ReplyTo::Nobody => {}
        }
    }

    fn found(&mut self, io: &mut Io, reply: &ReplyTo, found: Result<Option<Arc<Object>>, String>) {
        match reply {
            ReplyTo::Client { client, turn } => {
                self.answer_client(io, *client, Word::Found { turn: *turn, found })
            }
            ReplyTo::Write {
                wanted,
                floor,
                deadline,
                read,
                reply,
            } => {
                self.write_on(
                    io,
                    wanted,
                    (*floor, *deadline, *read),
                    ReplyTo::clone(reply),
                    found,
                );
            }
            ReplyTo::Tracker { key: index_key, .. } => self.tracker_found(io, *index_key, found),
            ReplyTo::Program { key: index_key } => self.program_found(io, *index_key, found),
            ReplyTo::Copy { sink, key } => found
                .into_iter()
                .for_each(|found| self.copy(io, *sink, *key, found.as_deref())),
            ReplyTo::Node { .. } | ReplyTo::Nobody => {}
        }
    }

    pub(super) fn answer_client(&mut self, io: &mut Io, client: usize, word: Word) {
        if self.lives_on(io) {
            let to = io.lives.len() + client;
            let delay = io.rng.within(50, 500);
            io.queue.after(delay, Event::Word { to, life: 0, word });
        }
    }
}
