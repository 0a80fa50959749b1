//! A node as an owner that is asked: it merges, and answers from what is durable.

use std::sync::Arc;

use crate::disk::{KeyId, Record};
use crate::io::Io;
use crate::node::watch::Poll;
use crate::node::{Node, ReplyTo, Then};
use crate::wire::{Ask, Tell, Why};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::kv::bucket::Kind;

use ringfort_proto::kv::object::{Object, merge};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::mutant::Mutant;

/// Objects in one page of a partition: few, so that a page is something that can fail in the
/// middle.
const PAGE: usize = 2;

impl Node {
    /// Answers a question of another node, or of this one.
    pub(super) fn answer(
        &mut self,
        io: &mut Io,
        from: NodeId,
        job: u64,
        (epoch, floor): (u64, u64),
        ask: Ask,
    ) {
        if self.refills {
            return self.tell(io, from, job, Tell::Refused(Why::NotYet));
        }
        if let Ask::Changes(bucket, after) = ask {
            return self.polled(
                io,
                Poll {
                    from,
                    job,
                    bucket,
                    after,
                },
            );
        }
        let Some(partition) = partition_of(io, &ask) else {
            return self.answer_comparison(io, from, job, ask);
        };
        let view = self.view(io);
        let assignment = Self::assignment(&view, partition);
        match ask {
            Ask::Prepare(index_key, ballot) => {
                return self.vote(io, (from, job), (epoch, floor), index_key, ballot, None);
            }
            Ask::Accept(index_key, proposal) => {
                return self.vote(
                    io,
                    (from, job),
                    (epoch, floor),
                    index_key,
                    cell::ballots(Some(&proposal)).1,
                    Some(proposal),
                );
            }
            Ask::HandOver(index_key, request, left_ms) => {
                return self.take_over(
                    io,
                    ReplyTo::Node { node: from, job },
                    index_key,
                    *request,
                    left_ms,
                );
            }
            _ => {}
        }
        if assignment.is_stale_epoch(epoch) {
            return self.tell(io, from, job, Tell::Refused(Why::Stale));
        }
        match ask {
            Ask::Merge(index_key, object, round) => {
                let kind = view.buckets[io.bucket_of[usize::from(index_key)]].kind;
                let then = Then::Held {
                    epoch,
                    to: from,
                    job,
                    key: index_key,
                    round,
                    top: None,
                };
                if !self.merge_for(io, index_key, &object, (kind, floor), then) {
                    let mine = self.floors_of(partition);
                    self.tell_at(io, from, job, mine, Tell::Refused(Why::BelowFloor));
                }
            }
            Ask::Logged(index_key, entry, merge) => {
                let holds = |key: KeyId, value: &Object| {
                    self.disk.newest.objects[usize::from(key)]
                        .as_ref()
                        .is_some_and(|held| held.context.includes(&value.context))
                };
                let is_overtaken =
                    matches!(&*merge, Ask::Merge(key, value, _) if holds(*key, value));
                if !(is_overtaken && Mutant::SkipLoggingSupersededWrite.is_on()) {
                    // The journal keeps its order, so the answer to the merge covers the entry.
                    self.merge_here(io, index_key, &entry, (Kind::Siblings, floor));
                }
                self.answer(io, from, job, (epoch, floor), *merge);
            }
            Ask::Digest(index_key) => {
                let object = self.disk.durable.objects[usize::from(index_key)].as_ref();
                let digest =
                    object.map(|object| (object.context.clone(), object.highest_version()));
                self.tell(io, from, job, Tell::Digest(digest));
            }
            Ask::Object(index_key) => {
                let object = self.disk.durable.objects[usize::from(index_key)].clone();
                self.tell(io, from, job, Tell::Object(object));
            }
            Ask::Forward(wanted, budget) => {
                self.write(io, ReplyTo::Node { node: from, job }, *wanted, Some(budget));
            }
            Ask::Tombstones(partition, floor, tombstones) => {
                self.tell_agreed(io, from, job, partition, floor, &tombstones)
            }
            Ask::Purge(partition, floor, tombstones) => {
                self.tell_removed(io, from, job, partition, floor, &tombstones)
            }
            Ask::PageOfObjects(partition, after) => {
                self.raise_floor(partition, floor);
                self.page(io, from, job, partition, after, true);
            }
            Ask::PageOfDigests(partition, after) => {
                self.page(io, from, job, partition, after, false)
            }
            Ask::These(partition, keys) => {
                self.raise_floor(partition, floor);
                if !self.may_give(io, partition) {
                    return self.tell(io, from, job, Tell::Refused(Why::NotYet));
                }
                let object = |index_key: KeyId| {
                    Some((
                        index_key,
                        self.disk.durable.objects[usize::from(index_key)].clone()?,
                    ))
                };
                let objects = keys.into_iter().filter_map(object).collect();
                let mine = self.floors_of(partition);
                self.tell_at(io, from, job, mine, Tell::Objects(objects, false));
            }
            Ask::Prepare(..) | Ask::Accept(..) | Ask::HandOver(..) => {}
            Ask::Changes(..)
            | Ask::Roots(_)
            | Ask::Leaves(_)
            | Ask::PageOfLeaves(..)
            | Ask::DigestsOf(..) => {
                self.answer_comparison(io, from, job, ask);
            }
        }
    }

    /// Merges an object, read elsewhere at a floor, into what is here; `then` follows when the
    /// result is durable. False where the floor refuses it.
    pub(super) fn merge_for(
        &mut self,
        io: &mut Io,
        key: KeyId,
        object: &Arc<Object>,
        (kind, floor): (Kind, u64),
        mut then: Then,
    ) -> bool {
        if self.is_below_floor(io, key, floor) {
            return false;
        }
        let held = self.disk.newest.objects[usize::from(key)].as_ref();
        let merged = held.map_or_else(
            || Object::clone(object),
            |held| merge::merge(held, object, kind),
        );
        if let Then::Held { top, .. } = &mut then {
            *top = merged.highest_version().filter(|_| kind == Kind::Lww);
        }
        // An answer may come after this node has given the key up. Nothing would remove that copy.
        let view = self.view(io);
        let number = usize::from(key);
        let is_given_up = !matches!(then, Then::Held { .. })
            && view.layout.may_delete_data(
                self.id,
                io.partition_of[number],
                view.buckets[io.bucket_of[number]].numbers,
            );
        let record = if is_given_up || held.is_some_and(|held| **held == merged) {
            Record::Barrier
        } else {
            Record::Object(key, Arc::new(merged))
        };
        if Mutant::SkipTheFsync.is_on()
            && let Then::Held {
                epoch,
                to,
                job,
                key,
                round,
                top,
            } = then
        {
            self.submit(io, record, None);
            self.tell_held(io, epoch, to, job, key, Tell::Held(top, round));
            return true;
        }
        self.submit(io, record, Some(then));
        true
    }

    pub(super) fn is_below_floor(&self, io: &Io, key: KeyId, floor: u64) -> bool {
        let holds_key = self.disk.newest.objects[usize::from(key)].is_some();
        self.floors
            .get(&io.partition_of[usize::from(key)])
            .is_some_and(|own| own.refuses(floor, holds_key))
    }

    /// Merges an object into what is here; nobody waits for it. False as with [`Node::merge_for`].
    pub(super) fn merge_here(
        &mut self,
        io: &mut Io,
        key: KeyId,
        object: &Arc<Object>,
        (kind, floor): (Kind, u64),
    ) -> bool {
        if self.is_below_floor(io, key, floor) {
            return false;
        }
        let held = self.disk.newest.objects[usize::from(key)].as_ref();
        let merged = held.map_or_else(
            || Object::clone(object),
            |held| merge::merge(held, object, kind),
        );
        if held.is_none_or(|held| **held != merged) {
            self.submit(io, Record::Object(key, Arc::new(merged)), None);
        }
        true
    }

    /// What was asked to be merged is durable.
    pub(super) fn tell_held(
        &mut self,
        io: &mut Io,
        epoch: u64,
        to: NodeId,
        job: u64,
        key: KeyId,
        held: Tell,
    ) {
        // While it became durable this node may have given the partition's new owners all that it
        // had.
        if Self::assignment(io.log.view(self.view), io.partition_of[usize::from(key)])
            .is_too_late_to_ack(epoch)
        {
            return self.tell(io, to, job, Tell::Refused(Why::Stale));
        }
        self.tell(io, to, job, held);
    }

    /// Whether this node may be a source of a partition: it is synced itself, and its adoption is
    /// durable.
    pub(super) fn may_give(&self, io: &Io, partition: PartitionId) -> bool {
        let view = io.log.view(self.view);
        let assignment = Self::assignment(view, partition);
        assignment.may_be_source(self.id, self.marks.durable.adopted)
    }

    fn page(
        &mut self,
        io: &mut Io,
        to: NodeId,
        job: u64,
        partition: PartitionId,
        after: Option<KeyId>,
        whole: bool,
    ) {
        if !self.may_give(io, partition) {
            return self.tell(io, to, job, Tell::Refused(Why::NotYet));
        }
        let view = self.view(io);
        let assignment = Self::assignment(&view, partition);
        let mut found = Vec::new();
        for (number, object) in self.disk.durable.objects.iter().enumerate() {
            let key = KeyId::try_from(number).unwrap_or(KeyId::MAX);
            if let Some(object) = object
                && io.partition_of[number] == partition
                && after.is_none_or(|after| key > after)
                && assignment.sends_bucket(self.id, to, view.buckets[io.bucket_of[number]].numbers)
            {
                found.push((key, Arc::clone(object)));
            }
        }
        let more = found.len() > PAGE;
        found.truncate(PAGE);
        let tell = if whole {
            Tell::Objects(found, more)
        } else {
            Tell::Digests(
                found
                    .iter()
                    .map(|(key, object)| (*key, object.fingerprint()))
                    .collect(),
                more,
            )
        };
        let mine = self.floors_of(partition);
        self.tell_at(io, to, job, mine, tell);
    }
}

/// None of a question about many.
pub(super) fn partition_of(io: &Io, ask: &Ask) -> Option<PartitionId> {
    let of = |key: KeyId| io.partition_of[usize::from(key)];
    Some(match ask {
        Ask::Prepare(key, _)
        | Ask::Accept(key, _)
        | Ask::HandOver(key, ..)
        | Ask::Logged(key, ..)
        | Ask::Merge(key, _, _)
        | Ask::Digest(key)
        | Ask::Object(key) => of(*key),
        Ask::Forward(wanted, _) => of(wanted.key),
        Ask::PageOfObjects(partition, _)
        | Ask::PageOfDigests(partition, _)
        | Ask::These(partition, _)
        | Ask::Leaves(partition)
        | Ask::PageOfLeaves(partition, ..)
        | Ask::DigestsOf(partition, _)
        | Ask::Tombstones(partition, ..)
        | Ask::Purge(partition, ..) => *partition,
        Ask::Changes(..) | Ask::Roots(_) => return None,
    })
}
