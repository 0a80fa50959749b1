//! Rival turns of objects. Each actor drives a [`Turn`] as a node does, one request at a time, and
//! may die between any two. No actor queues behind another, so all is left to the ETag. Rows are
//! real strong keys. Values go to a set, and [`jobs`] to a queue.

mod jobs;

use std::collections::{BTreeMap, BTreeSet};

use super::{ROUGH, World};
use crate::check::{Promise, Violation};
use crate::history;
use crate::io::host_of;
use ringfort_base::codec::Blob;
use ringfort_base::id::OpId;
use ringfort_proto::app::row::{Json, ObjectRow, Put, Value};
use ringfort_proto::app::turn::{ObjectChange, Refusal, Trigger, Turn, TurnStep};
use ringfort_proto::due::{self, Cursor};
use ringfort_proto::kv::object::{Action, Condition, Object};
use ringfort_proto::paxos::operation::{Operation, OperationOutcome, etag};
use ringfort_proto::paxos::proposer::ProposalOutcome;
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::step::{LeasedJob, Reply};

const OBJECTS: usize = 3;
/// So that timers back off, and sweeps come, within a run.
const CLOCK_SPEED: u64 = 10;

#[derive(Debug, Clone, Copy, Default)]
pub struct ObjectCounts {
    pub calls: u64,
    pub conflicts: u64,
    /// Calls that were sent again under their `once` key.
    pub repeats: u64,
    pub wakes: u64,
    /// Deliveries that a timer made for a turn that had died.
    pub late_puts: u64,
    pub jobs: u64,
    /// Methods that ran while their object had a backlog.
    pub with_backlog: u64,
}

impl ObjectCounts {
    pub fn add(&mut self, more: Self) {
        self.calls += more.calls;
        self.conflicts += more.conflicts;
        self.repeats += more.repeats;
        self.wakes += more.wakes;
        self.late_puts += more.late_puts;
        self.jobs += more.jobs;
        self.with_backlog += more.with_backlog;
    }
}

/// The call that last changed it, its last put or 0, and when it expects `wake`.
type State = (u128, u128, Option<u64>);

#[derive(Debug)]
struct Actor {
    key: usize,
    trigger: Trigger,
    turn: Turn,
    /// `None` while a request is in flight.
    next: Option<TurnStep>,
    /// Until it is answered. Each call returns the value that it found.
    call: Option<history::Step>,
    /// A write of an earlier try may have taken effect, and one of this try.
    was_doubtful: bool,
    is_doubtful: bool,
    has_written: bool,
    has_started: bool,
    /// The job that makes this call.
    job: Option<LeasedJob>,
    /// How many puts the present delivery has completed.
    arrived: usize,
}

#[derive(Debug, Default)]
pub struct Objects {
    actors: BTreeMap<usize, Actor>,
    cursors: BTreeMap<usize, Cursor>,
    /// Each object's archive with its ETag.
    archives: BTreeMap<usize, (Blob, String)>,
    /// Puts whose state was seen in a row. Each run of a method has a put of its own.
    committed: BTreeSet<u128>,
    delivered: BTreeSet<u128>,
    jobs: jobs::Jobs,
    pub counts: ObjectCounts,
}

fn state_of(row: &ObjectRow) -> Option<State> {
    row.state
        .as_ref()
        .map(|it| serde_json::from_str(it.get()).unwrap_or_else(|error| unreachable!("{error}")))
}

fn row_of(cell: Option<&Object>) -> ObjectRow {
    let body = cell.and_then(|cell| cell.live_siblings(0).next()?.live_value(0));
    body.map(|(_, body)| ObjectRow::decode(&body.0).unwrap_or_else(|| unreachable!("no row")))
        .unwrap_or_default()
}

fn number_of(put: &Put) -> u128 {
    put.value_text()
        .parse()
        .unwrap_or_else(|error| unreachable!("{error}"))
}

impl Actor {
    fn new(key: usize, trigger: Trigger, call: Option<history::Step>) -> Self {
        let turn = Turn::new(trigger.clone(), 1);
        Self {
            key,
            trigger,
            turn,
            next: Some(TurnStep::Read),
            call,
            was_doubtful: false,
            is_doubtful: false,
            has_written: false,
            has_started: false,
            job: None,
            arrived: 0,
        }
    }

    fn may_repeat(&self) -> bool {
        self.call.is_some() && matches!(self.trigger, Trigger::Call { once: Some(_), .. })
    }
}

impl World {
    pub(super) fn object_turn(&mut self, client: usize) {
        if !self.objects.actors.contains_key(&client) && self.act_as_worker(client) {
            self.disturbed_at = self.disturbed_at.max(self.io.queue.now().min(4 * ROUGH));
            return;
        }

        let Some(mut actor) = self
            .objects
            .actors
            .remove(&client)
            .or_else(|| self.next_actor())
        else {
            return self.done(client);
        };
        self.disturbed_at = self.disturbed_at.max(self.io.queue.now().min(4 * ROUGH));
        loop {
            if self.goes_wrong(30_000) {
                return self.give_up(client, actor);
            }
            if let Some(answer) = actor.turn.take_response() {
                self.hear_answer(&mut actor, answer);
            }
            let now_ms = self.object_time_ms();
            self.io.trace(|| {
                format!(
                    "c{client}, object {}, {:?}: {:?}",
                    actor.key, actor.trigger, actor.next
                )
            });
            let is_first = !std::mem::replace(&mut actor.has_started, true);
            match actor.next.take() {
                // Any node's copy must be safe, however stale or uncommitted it is.
                Some(TurnStep::Read) if is_first && self.io.rng.chance(700_000) => {
                    let cell =
                        self.io.rng.pick(&self.nodes).disk.newest.objects[actor.key].as_deref();
                    let value = cell.and_then(|cell| cell.live_siblings(0).next());
                    let found =
                        value.and_then(|it| Some((&it.live_value(0)?.1.0[..], etag(it.dot))));
                    actor.next = Some(actor.turn.start_from_local_row(found, now_ms));
                }
                None | Some(TurnStep::End) => return self.give_up(client, actor),
                Some(TurnStep::Read | TurnStep::ConfirmRow) => {
                    break self.send_strong(client, actor.key, Operation::Read);
                }
                Some(TurnStep::Write(action, condition)) => {
                    actor.is_doubtful = true;
                    break self.send_strong(
                        client,
                        actor.key,
                        Operation::Write {
                            action,
                            condition,
                            idempotency_key: None,
                        },
                    );
                }
                Some(TurnStep::ReadArchive) => {
                    let archive = self.objects.archives.get(&actor.key).cloned();
                    actor.next = Some(actor.turn.on_archive_read(archive, now_ms));
                }
                Some(TurnStep::WriteArchive(action, condition)) => {
                    let etag = self.write_archive(actor.key, action, &condition);
                    actor.next = etag.map(|etag| actor.turn.on_archive_written(etag, now_ms));
                }
                Some(TurnStep::Deliver) => {
                    let Some(outcome) = self.deliver(client, &mut actor) else {
                        break;
                    };
                    actor
                        .turn
                        .remove_delivered(&(0..std::mem::take(&mut actor.arrived)).collect());
                    actor.next = Some(actor.turn.on_delivered(outcome, now_ms));
                }
                Some(TurnStep::Run { wake_at }) => {
                    actor.next = Some(
                        actor
                            .turn
                            .on_method_result(self.method(&actor, wake_at, now_ms), now_ms),
                    )
                }
            }
        }
        self.objects.actors.insert(client, actor);
    }

    /// Returns the new ETag, unless the condition fails.
    fn write_archive(
        &mut self,
        key: usize,
        action: Action,
        condition: &Condition,
    ) -> Option<String> {
        let expected = if let Condition::MatchesEtag(etags) = condition {
            etags.first()
        } else {
            None
        };
        if expected != self.objects.archives.get(&key).map(|(_, etag)| etag) {
            return None;
        }

        self.next_op += 1;
        self.objects.archives.remove(&key);
        if let Action::Put { body, .. } = action {
            self.objects
                .archives
                .insert(key, (body, self.next_op.to_string()));
        }
        Some(self.next_op.to_string())
    }

    fn goes_wrong(&mut self, per_million: u32) -> bool {
        !self.calm && self.io.rng.chance(per_million)
    }

    /// Clocks differ by up to four seconds.
    fn object_time_ms(&mut self) -> u64 {
        (self.io.now_ms() * CLOCK_SPEED)
            .saturating_add_signed(self.io.rng.pick(&self.nodes).clock_ms % 2000)
    }

    fn next_actor(&mut self) -> Option<Actor> {
        if let Some(key) = self.find_due() {
            return Some(Actor::new(key, Trigger::Timer, None));
        }
        if self.calm {
            if self.check_objects().is_err() {
                self.disturbed_at = self.disturbed_at.max(self.io.queue.now().min(4 * ROUGH));
            }
            return None;
        }
        // The last object is quiet, so that only a timer finds what a turn has left.
        let key = [0, 0, 0, 0, 1, 1, 1, 2][self.io.rng.below(8) as usize];
        Some(self.new_call(key))
    }

    fn new_call(&mut self, key: usize) -> Actor {
        self.next_op += 1;
        let is_once = self.io.rng.chance(400_000);
        let writes = match self.io.rng.below(10) {
            0 => Some(None),
            1..3 => None,
            _ => Some(Some(OpId(self.next_op))),
        };
        let trigger = Trigger::Call {
            method: String::new(),
            argument: None,
            once: is_once.then(|| self.next_op.to_string()),
        };
        Actor::new(
            key,
            trigger,
            Some(history::Step {
                began: self.io.queue.now(),
                ended: None,
                expects: None,
                writes,
            }),
        )
    }

    /// One node searches its own disk.
    fn find_due(&mut self) -> Option<usize> {
        let host = self.io.rng.below(self.nodes.len() as u64) as usize;
        let now_ms = self.object_time_ms();
        let cursor = self.objects.cursors.entry(host).or_default();
        let times = cursor.advance(now_ms);
        let view = self.io.log.last();
        let mut taken = Vec::new();
        for key in 0..OBJECTS {
            let owners = view
                .layout
                .assignment(self.io.partition_of[key])
                .write_owners(view.buckets[0].numbers);
            let due = row_of(self.nodes[host].disk.durable.objects[key].as_deref())
                .due_at_ms
                .filter(|due| times.contains(due));
            if let Some((due, place)) = due.zip(owners.map(host_of).position(|owner| owner == host))
            {
                cursor.rewind_to(due);
                taken.extend(due::should_handle(due, now_ms, place == 0).then_some(key));
            }
        }
        (!taken.is_empty() && self.io.rng.chance(500_000)).then(|| *self.io.rng.pick(&taken))
    }

    fn method(
        &mut self,
        actor: &Actor,
        wake_at: Option<u64>,
        now_ms: u64,
    ) -> Result<ObjectChange, String> {
        if self.goes_wrong(100_000) {
            return Err(String::new());
        }
        self.objects.counts.with_backlog += u64::from(!actor.turn.row().outbox.is_empty());
        let old = state_of(actor.turn.row());
        let result = serde_json::value::to_raw_value(&old.map(|it| it.0)).unwrap_or_default();
        let mut change = ObjectChange {
            wake_at,
            result,
            job_id_seed: Some(Tag(self.io.rng.below(u64::MAX))),
            ..ObjectChange::default()
        };
        let value = match actor.call.map(|call| call.writes) {
            Some(None) => {
                return Ok(ObjectChange {
                    state: actor.turn.row().state.clone(),
                    ..change
                });
            }
            Some(Some(new)) => new.map(|op| op.0),
            None => {
                self.objects.counts.wakes += 1;
                if old.and_then(|it| it.2).is_none_or(|at| at > now_ms + 4000) {
                    self.io.check(Err(Violation(
                        Promise::Woken,
                        format!("{old:?} is woken at {now_ms}"),
                    )));
                }
                old.map(|it| it.0)
            }
        };
        self.next_op += 1;
        let put = value
            .filter(|_| self.io.rng.chance(400_000))
            .map(|_| self.next_op);
        change.puts.extend(put.map(|it| Put {
            bucket: String::new(),
            key: it.to_string(),
            value: Value::Text(it.to_string()),
            job_options: self.io.rng.chance(500_000).then(jobs::options),
            commit: None,
        }));
        if self.goes_wrong(300_000) {
            change.wake_at = Some((now_ms + self.io.rng.below(8000)).saturating_sub(2000));
        }
        let new: Option<State> = value.map(|value| (value, put.unwrap_or(0), change.wake_at));
        Ok(ObjectChange {
            state: new.and_then(|new| serde_json::value::to_raw_value(&new).ok()),
            ..change
        })
    }

    /// `None` while a job is on its way to the queue.
    fn deliver(&mut self, client: usize, actor: &mut Actor) -> Option<Result<(), String>> {
        while let Some(put) = actor.turn.row().outbox.get(actor.arrived) {
            if self.goes_wrong(150_000)
                || (put.job_options.is_some() && !self.objects.jobs.has_room_for(number_of(put)))
            {
                return Some(Err(String::new()));
            }
            self.objects.counts.late_puts +=
                u64::from(actor.trigger == Trigger::Timer && !actor.is_doubtful);
            if put.job_options.is_some() {
                self.send_job(client, actor.key, put);
                return None;
            }

            self.objects.delivered.insert(number_of(put));
            if self.goes_wrong(50_000) {
                return Some(Err(String::new()));
            }
            actor.arrived += 1;
        }
        Some(Ok(()))
    }

    fn hear_answer(&mut self, actor: &mut Actor, answer: Result<Json, Refusal>) {
        if let Some(job) = actor.job.take() {
            self.objects.jobs.end(&job, answer.is_ok());
        }
        let Some(call) = actor.call.take() else {
            return;
        };
        let steps = self.io.strong.steps.entry(actor.key).or_default();
        let Ok(found) = answer else {
            return steps.extend(actor.was_doubtful.then_some(call));
        };
        let expects = Some(found.get().parse().ok().map(OpId));
        steps.push(history::Step {
            ended: Some(self.io.queue.now()),
            expects,
            ..call
        });
        self.objects.counts.calls += 1;
        self.io.reference.checked += 1;
    }

    fn give_up(&mut self, client: usize, actor: Actor) {
        let was_doubtful = actor.was_doubtful || actor.is_doubtful;
        if actor.may_repeat() {
            self.objects.counts.repeats += u64::from(was_doubtful);
            let again = Actor::new(actor.key, actor.trigger, actor.call);
            self.objects.actors.insert(
                client,
                Actor {
                    was_doubtful,
                    ..again
                },
            );
        } else {
            self.io
                .strong
                .steps
                .entry(actor.key)
                .or_default()
                .extend(actor.call.filter(|_| was_doubtful));
        }
        self.done(client);
    }

    pub(super) fn object_end(&mut self, client: usize, end: ProposalOutcome) {
        let Some(mut actor) = self.objects.actors.remove(&client) else {
            return self.worker_end(client, end);
        };
        let now_ms = self.object_time_ms();
        let is_chosen = matches!(
            end,
            ProposalOutcome::Done(OperationOutcome::Found(_) | OperationOutcome::Written { .. })
        );
        actor.is_doubtful &= is_chosen || end == ProposalOutcome::Unknown || actor.has_written;
        actor.has_written |= matches!(end, ProposalOutcome::Done(OperationOutcome::Written { .. }));
        actor.next = match end {
            ProposalOutcome::Done(OperationOutcome::Found(value)) => {
                let found = value
                    .as_ref()
                    .and_then(|it| Some((&it.live_value(0)?.1.0[..], etag(it.dot))));
                Some(actor.turn.on_read(found, now_ms))
            }
            ProposalOutcome::Done(OperationOutcome::Written { dot, .. }) => {
                Some(actor.turn.on_row_written(etag(dot), now_ms))
            }
            ProposalOutcome::Done(OperationOutcome::Refused(..)) => {
                self.objects.counts.conflicts += 1;
                Some(actor.turn.on_conflict())
            }
            ProposalOutcome::Done(OperationOutcome::QueueReply { reply, .. })
                if matches!(*reply, Reply::Put(_) | Reply::Duplicate(_)) =>
            {
                let put = number_of(&actor.turn.row().outbox[actor.arrived]);
                self.objects.delivered.insert(put);
                self.objects.jobs.note_acked(put);
                actor.arrived += 1;
                Some(TurnStep::Deliver)
            }
            ProposalOutcome::Done(_) | ProposalOutcome::Failed | ProposalOutcome::Unknown => None,
        };
        let row = actor.turn.row();
        if let Some((_, put, expected)) = state_of(row).filter(|_| is_chosen) {
            self.objects.committed.extend((put > 0).then_some(put));
            if expected.is_some() && (row.wake_at != expected || row.due_at_ms.is_none()) {
                self.io.check(Err(Violation(
                    Promise::Woken,
                    format!("{row:?} has lost its timer"),
                )));
            }
        }
        self.objects.actors.insert(client, actor);
        self.done(client);
    }

    /// In the end each timer has fired, and exactly the committed puts are delivered.
    pub(super) fn check_objects(&self) -> Result<(), Violation> {
        let Objects {
            committed,
            delivered,
            ..
        } = &self.objects;
        if let Some(put) = committed.symmetric_difference(delivered).next() {
            return Err(Violation(
                Promise::Delivered,
                format!("put {put} is committed or delivered, but not both"),
            ));
        }
        self.objects.jobs.check()?;

        let view = self.io.log.last();
        for key in 0..OBJECTS {
            for owner in view
                .layout
                .assignment(self.io.partition_of[key])
                .write_owners(view.buckets[0].numbers)
            {
                let row = row_of(self.nodes[host_of(owner)].disk.durable.objects[key].as_deref());
                if !row.outbox.is_empty() || state_of(&row).is_some_and(|it| it.2.is_some()) {
                    return Err(Violation(Promise::Woken, format!("{row:?} still waits")));
                }
            }
        }
        Ok(())
    }
}
