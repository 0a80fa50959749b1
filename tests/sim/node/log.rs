//! A node with a change log: it makes entries, sends those of its partitions, saves its progress,
//! and removes what is done.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::coordinate::{BUDGET, rule};
use super::job::Work;
use super::{Job, Node, ReplyTo, Then};
use crate::control::{Change, View};
use crate::disk::{KeyId, Record};
use crate::io::{Event, Io, host_of};
use crate::log::{About, Entry, progress_in};
use crate::queue::Us;
use crate::wire::Ask;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, OpId, PartitionId};
use ringfort_proto::change_log::delivery::{Delivery, ReceiverResponse};
use ringfort_proto::change_log::entry::{Addressees, EntryId, Segment};
use ringfort_proto::change_log::progress::{DeliveryProgress, ProgressLedger};
use ringfort_proto::change_log::tally::EntryNumberSet;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Actor, Dot};
use ringfort_proto::kv::object::apply::{self, ApplyOutcome};
use ringfort_proto::kv::object::{Action, Condition, Object, ReplaceScope, Update};
use ringfort_proto::kv::quorum::write::{self, Write};
use ringfort_proto::kv::strong::outbox::Trim;
use ringfort_proto::paxos::operation::Operation;
use ringfort_proto::sink_id::SinkId;

const SAVE_EVERY: Us = 1_000_000;
const BATCH_ENTRIES: usize = 16;
const POSTS_IN_A_TICK: usize = 8;

/// All of it is in memory, and dies with the process.
#[derive(Default)]
pub struct Sender {
    numbers: BTreeMap<(Actor, usize, PartitionId, Addressees), u64>,
    ledger: ProgressLedger,
    /// With the answer that is on its way.
    deliveries: BTreeMap<SinkId, (Delivery<KeyId>, Option<ReceiverResponse>)>,
    next_save: Us,
}

/// Why the log writes an object of its own.
#[derive(Debug, Clone)]
pub enum Purpose {
    Save(Segment, DeliveryProgress),
    Copy(SinkId, KeyId),
    Trim(KeyId, Trim),
}

/// The entry that goes with a write.
pub type Logged = (KeyId, Arc<Object>);

impl Node {
    /// A new version of a place of the log, which replaces all that this node holds there.
    fn version_of(&mut self, io: &Io, key: KeyId, body: Blob) -> Arc<Object> {
        let mint = self.next_mint(io, key);
        let action = Action::Put {
            content_type: String::new(),
            body,
            ttl_ms: None,
        };
        let update = Update {
            kind: Kind::Siblings,
            action,
            replace_scope: ReplaceScope::Current,
            condition: Condition::None,
            op_id: OpId(0),
            has_idempotency_key: false,
            dedup_until_ms: None,
        };
        self.minted
            .insert(io.partition_of[usize::from(key)], mint.counter);
        match apply::apply(
            self.disk.newest.objects[usize::from(key)].as_deref(),
            &update,
            mint,
        ) {
            ApplyOutcome::Applied { object, .. } => Arc::new(object),
            other => unreachable!("{other:?}"),
        }
    }

    pub(super) fn new_entry(
        &mut self,
        io: &mut Io,
        key: KeyId,
        addressees: Addressees,
        about: About,
    ) -> Logged {
        let bucket = io.bucket_of[usize::from(key)];
        let partition = io.partition_of[usize::from(key)];
        let counter = self
            .sender
            .numbers
            .entry((self.actor, bucket, partition, addressees))
            .or_default();
        *counter += 1;
        let number = addressees.entry_number(self.actor, *counter);
        let id = EntryId {
            segment: Segment::at_time(BucketId(bucket as u32), partition, self.wall_ms(io)),
            number,
        };
        if !io.changes.progress.contains_key(&id.segment) {
            let index_key = io.new_place(key);
            io.changes.progress.insert(id.segment, index_key);
        }
        let index_key = io.new_place(key);
        io.trace(|| format!("n{} logs k{index_key} for k{key}: {addressees:?}", self.id));
        io.changes.entries.insert(
            index_key,
            Entry {
                id,
                addressees,
                key,
                about,
            },
        );
        (index_key, self.version_of(io, index_key, Blob::default()))
    }

    /// Journals the entry of a version, if its bucket has a sink. The version's own record must
    /// follow at once.
    pub(super) fn log_change(
        &mut self,
        io: &mut Io,
        key: KeyId,
        op: OpId,
        dot: Dot,
    ) -> Option<Logged> {
        let addressees = self.view(io).sinks.addressees()?;
        let (index_key, object) = self.new_entry(io, key, addressees, About::Change(op, dot));
        self.disk
            .submit(Record::Object(index_key, Arc::clone(&object)));
        Some((index_key, object))
    }

    fn stored_progress(&self, io: &Io, segment: Segment) -> DeliveryProgress {
        progress_in(
            self.disk.durable.objects[usize::from(io.changes.progress[&segment])].as_deref(),
        )
    }

    /// Whether this node is the first owner that it believes alive. Two may believe so.
    pub(super) fn sends(&self, io: &Io, view: &View, key: KeyId) -> bool {
        let numbers = view.buckets[io.bucket_of[usize::from(key)]].numbers;
        let owners = Self::assignment(view, io.partition_of[usize::from(key)])
            .read_quorum(numbers)
            .owners;
        owners
            .iter()
            .find(|owner| io.lives[host_of(**owner)].1 && io.net.is_up(host_of(**owner), self.host))
            == Some(&self.id)
    }

    pub(super) fn tick_log(&mut self, io: &mut Io, view: &View) {
        let is_held = |key: &&KeyId| {
            self.disk.durable.objects[usize::from(**key)].is_some() && self.disk.is_durable(**key)
        };
        let held: Vec<KeyId> = io.changes.entries.keys().filter(is_held).copied().collect();
        let mut stored = BTreeMap::new();
        let mut mine = Vec::new();
        for key in held {
            let id = io.changes.entries[&key].id;
            let progress: &DeliveryProgress = stored
                .entry(id.segment)
                .or_insert_with(|| self.stored_progress(io, id.segment));
            if progress.removable().contains(id.number) {
                self.submit(io, Record::Forgotten(key), None);
            } else if self.sends(io, view, key) {
                mine.push(key);
            }
        }
        let segments: BTreeSet<Segment> = mine
            .iter()
            .map(|key| io.changes.entries[key].id.segment)
            .collect();
        let mut ledger = std::mem::take(&mut self.sender.ledger);
        ledger.retain(|segment, is_unsaved| {
            segments.contains(&segment)
                || is_unsaved && self.sends(io, view, io.changes.progress[&segment])
        });
        segments
            .iter()
            .for_each(|segment| ledger.merge_stored(*segment, &stored[segment]));
        self.sender.ledger = ledger;
        view.sinks
            .iter()
            .for_each(|sink| self.deliver(io, sink, &mine));
        if io.queue.now() >= self.sender.next_save {
            self.sender.next_save = io.queue.now() + SAVE_EVERY;
            self.save_and_copy(io, view, &mine);
        }
    }

    fn deliver(&mut self, io: &mut Io, sink: SinkId, mine: &[KeyId]) {
        let Sender {
            ledger, deliveries, ..
        } = &mut self.sender;
        let (delivery, on_its_way) = deliveries.entry(sink).or_default();
        let now_ms = io.now_ms();
        for _ in 0..POSTS_IN_A_TICK {
            if let Some(answer) = on_its_way.take() {
                for (key, outcome) in delivery.handle_response(answer, now_ms) {
                    ledger.record_outcome(sink, io.changes.entries[&key].id, outcome, "");
                }
                io.changes.busy_until = io.changes.busy_until.max(delivery.next_post_ms() * 1000);
            }
            let waits = |key: &KeyId| {
                let EntryId { segment, number } = io.changes.entries[key].id;
                !ledger
                    .waiting_entries(sink, segment, &EntryNumberSet::from_iter([number]))
                    .is_empty()
            };
            let Some(batch) = delivery.next_batch(now_ms, || {
                mine.iter()
                    .copied()
                    .filter(waits)
                    .take(BATCH_ENTRIES)
                    .collect()
            }) else {
                return;
            };
            *on_its_way = Some(io.changes.post(&mut io.rng, io.queue.now(), sink, batch));
            if io.rng.chance(300_000) {
                return;
            }
        }
    }

    fn save_and_copy(&mut self, io: &mut Io, view: &View, mine: &[KeyId]) {
        for entry in mine.iter().map(|index_key| &io.changes.entries[index_key]) {
            self.sender.ledger.mark_removable(
                entry.id.segment,
                &EntryNumberSet::from_iter([entry.id.number]),
                &view.sinks,
            );
        }
        let unsaved: Vec<_> = self
            .sender
            .ledger
            .unsaved_progress()
            .map(|(segment, progress)| (segment, progress.clone()))
            .collect();
        for (segment, mut progress) in unsaved {
            let index_key = io.changes.progress[&segment];
            progress.merge(&progress_in(
                self.disk.newest.objects[usize::from(index_key)].as_deref(),
            ));
            let object = self.version_of(io, index_key, progress.encode());
            self.write_own(io, (index_key, object), Purpose::Save(segment, progress));
        }
        for (sink, key) in view.to_copy.iter().copied() {
            if self.sends(io, view, key) && key < io.changes.strong_keys {
                self.strong_request(io, ReplyTo::Copy { sink, key }, key, Operation::Read);
            } else if self.sends(io, view, key) {
                self.read(io, ReplyTo::Copy { sink, key }, key, false);
            }
        }
    }

    /// A quorum read of a key for a new sink has ended.
    pub(super) fn copy(&mut self, io: &mut Io, sink: SinkId, key: KeyId, found: Option<&Object>) {
        if self.sends(io, &self.view(io), key) {
            let about = About::Copy(
                found
                    .map(|object| object.context.clone())
                    .unwrap_or_default(),
            );
            let entry = self.new_entry(io, key, Addressees::Only(sink), about);
            self.write_own(io, entry, Purpose::Copy(sink, key));
        }
    }

    pub(super) fn write_own(&mut self, io: &mut Io, (key, object): Logged, purpose: Purpose) {
        let view = self.view(io);
        let now = io.queue.now();
        let assignment = Self::assignment(&view, io.partition_of[usize::from(key)]);
        let rules = assignment
            .write_quorums(view.buckets[io.bucket_of[usize::from(key)]].numbers)
            .map(rule)
            .collect();
        let core = Box::new(Write::new(
            self.id,
            rules,
            Arc::clone(&object),
            None,
            io.now_ms(),
            (now + BUDGET) / 1000,
        ));
        let job = self.new_job(
            io,
            Job::new(Work::Own {
                core,
                key,
                purpose,
                epoch: assignment.epoch,
            }),
        );
        io.changes.busy_until = io.changes.busy_until.max(now);
        self.submit(
            io,
            Record::Object(key, object),
            Some(Then::OwnHeld { job, round: 0 }),
        );
        self.drive(io, job);
    }

    /// What does not succeed is written again a second later.
    pub(super) fn do_own(
        &mut self,
        io: &mut Io,
        (job, epoch): (u64, u64),
        index_key: KeyId,
        purpose: Purpose,
        effect: write::WriteEffect,
    ) {
        match (effect, purpose) {
            (write::WriteEffect::Send { to, object, round }, _) => {
                self.ask(io, to, job, epoch, Ask::Merge(index_key, object, round))
            }
            (write::WriteEffect::StoreHint { to }, _) => drop(self.hints.insert((to, index_key))),
            (
                write::WriteEffect::Answer(write::Answer::Ok { .. }),
                Purpose::Save(segment, progress),
            ) => self.sender.ledger.mark_saved(segment, &progress),
            (write::WriteEffect::Answer(write::Answer::Ok { .. }), Purpose::Trim(key, trim)) => {
                self.strong_request(io, ReplyTo::Nobody, key, Operation::Trim(trim))
            }
            (write::WriteEffect::Answer(write::Answer::Ok { .. }), Purpose::Copy(sink, key)) => io
                .queue
                .after(1000, Event::Change(Change::Copied(sink, key))),
            _ => {}
        }
    }
}
