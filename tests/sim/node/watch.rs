//! The watch on a node: its feeds for the others, and for each bucket a tracker with one client,
//! the caching program of `docs/guides/watch.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::coordinate::BUDGET;
use super::job::Work;
use super::{Job, Node, ReplyTo};
use crate::check::{Promise, Violation};
use crate::disk::KeyId;
use crate::io::Io;
use crate::queue::Us;
use crate::wire::{Ask, Tell};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::object::Object;
use ringfort_proto::watch::audience::{NextEvent, WatchEventBuffer};
use ringfort_proto::watch::feed::{Cursor, Feed, FeedPage, POLL_WAIT_MS};
use ringfort_proto::watch::tracker::{Tracker, TrackerEffect};

type Found = Option<Arc<Object>>;

/// All of it is in memory, and dies with the process.
#[derive(Default)]
pub struct Watch {
    feeds: BTreeMap<usize, Feed>,
    /// Polls that wait for a change, and until when.
    waiting: Vec<(Poll, Us)>,
    buckets: Vec<Watched>,
    pub program: Program,
}

#[derive(Clone, Copy)]
pub struct Poll {
    pub from: NodeId,
    pub job: u64,
    pub bucket: usize,
    pub after: Option<Cursor>,
}

struct Watched {
    tracker: Tracker,
    /// The job of the open poll at each owner.
    polls: BTreeMap<NodeId, u64>,
    audience: WatchEventBuffer<(KeyId, Context), ()>,
    seen: Option<u64>,
}

/// It keeps what it has read until an event drops it, and reads again at once.
#[derive(Default)]
pub struct Program {
    pub cache: BTreeMap<KeyId, Found>,
    /// How often each key was dropped. A read that an event overtakes is not kept.
    drops: BTreeMap<KeyId, u64>,
    /// The keys that it reads now, each with what had been announced when that read began.
    reading: BTreeMap<KeyId, (u64, Context)>,
    announced: BTreeMap<KeyId, Context>,
}

impl Program {
    fn drop_key(&mut self, key: KeyId) {
        self.cache.remove(&key);
        *self.drops.entry(key).or_default() += 1;
    }
}

fn key_of(key: KeyId) -> Blob {
    Blob(key.to_be_bytes().to_vec().into())
}

fn index_key_of(key: &[u8]) -> KeyId {
    KeyId::from_be_bytes(key.try_into().expect("a key of this world"))
}

fn places(io: &Io, bucket: usize) -> Vec<KeyId> {
    (0..)
        .zip(&io.bucket_of)
        .filter(|(_, of)| **of == bucket)
        .map(|(key, _)| key)
        .collect()
}

impl Node {
    pub(super) fn start_watch(&mut self, io: &Io) {
        let view = self.view(io);
        let watched = view.buckets.iter().filter(|_| io.is_watched).map(|bucket| {
            let mut audience = WatchEventBuffer::default();
            audience.join(b"");
            let tracker = Tracker::new(self.id, &view.layout, bucket.numbers, io.now_ms());
            Watched {
                tracker,
                polls: BTreeMap::new(),
                audience,
                seen: None,
            }
        });
        self.watch = Watch {
            buckets: watched.collect(),
            ..Watch::default()
        };
    }

    /// These keys have become durable.
    pub(super) fn feed_keys(&mut self, io: &mut Io, keys: &[KeyId]) {
        for key in keys {
            if let Some(feed) = self.watch.feeds.get_mut(&io.bucket_of[usize::from(*key)]) {
                feed.push(key_of(*key));
            }
        }
        self.answer_waiting_polls(io);
    }

    fn answer_waiting_polls(&mut self, io: &mut Io) {
        for (poll, until) in std::mem::take(&mut self.watch.waiting) {
            self.answer_poll(io, poll, until);
        }
    }

    pub(super) fn polled(&mut self, io: &mut Io, poll: Poll) {
        self.answer_poll(io, poll, io.queue.now() + POLL_WAIT_MS * 1000);
    }

    fn answer_poll(&mut self, io: &mut Io, poll: Poll, until: Us) {
        let feed = self
            .watch
            .feeds
            .entry(poll.bucket)
            .or_insert_with(|| Feed::new(io.queue.now()));
        let (keys, next, has_gap) = feed.poll(poll.from, poll.after, io.now_ms());
        if keys.is_empty() && !has_gap && io.queue.now() < until {
            return self.watch.waiting.push((poll, until));
        }
        let mut page = FeedPage {
            changes: Vec::new(),
            next_cursor: next,
            has_gap,
            layout_version: self.view(io).layout.version,
        };
        for key in keys {
            let held = self.disk.durable.objects[usize::from(index_key_of(&key.0))].as_ref();
            io.purged_before_poll += u64::from(held.is_none());
            page.add(key, held.map(|object| object.context.clone()));
        }
        self.tell(io, poll.from, poll.job, Tell::Changes(Box::new(page)));
    }

    /// The answer to a poll. After a refusal the next tick polls again.
    pub(super) fn told_changes(
        &mut self,
        io: &mut Io,
        from: NodeId,
        (bucket, after): (usize, Option<Cursor>),
        tell: Tell,
    ) {
        let Tell::Changes(page) = tell else { return };
        let partition = |key: &[u8]| Some(io.partition_of[usize::from(index_key_of(key))]);
        self.watch.buckets[bucket]
            .tracker
            .handle_page(from, after, *page, partition, io.now_ms());
        self.drive_watch(io, bucket);
    }

    pub(super) fn follow_layout(&mut self, io: &Io) {
        let view = self.view(io);
        for (watched, bucket) in self.watch.buckets.iter_mut().zip(&view.buckets) {
            watched.tracker.adopt_layout(&view.layout, bucket.numbers);
        }
    }

    pub(super) fn tick_watch(&mut self, io: &mut Io) {
        self.watch
            .feeds
            .retain(|_, feed| feed.prune_and_has_pollers(io.now_ms()));
        self.answer_waiting_polls(io);
        for bucket in 0..self.watch.buckets.len() {
            self.watch.buckets[bucket].tracker.tick(io.now_ms());
            self.drive_watch(io, bucket);
            places(io, bucket)
                .into_iter()
                .for_each(|key| self.fill(io, key));
        }
    }

    fn drive_watch(&mut self, io: &mut Io, bucket: usize) {
        let watched = &self.watch.buckets[bucket];
        let is_open = |owner: &NodeId| {
            watched
                .polls
                .get(owner)
                .is_some_and(|job| self.jobs.contains_key(job))
        };
        let idle: Vec<_> = watched
            .tracker
            .owners()
            .filter(|(owner, _)| !is_open(owner))
            .collect();
        for (owner, after) in idle {
            let mut job = Job::new(Work::Poll { bucket, after });
            job.given_up_at = io.queue.now() + POLL_WAIT_MS * 1000 + BUDGET;
            let job = self.new_job(io, job);
            self.watch.buckets[bucket].polls.insert(owner, job);
            self.ask(io, owner, job, 0, Ask::Changes(bucket, after));
        }
        while let Some(effect) = self.watch.buckets[bucket].tracker.poll_effect(io.now_ms()) {
            match effect {
                TrackerEffect::Reset => self.watch.buckets[bucket].audience.reset(|()| ()),
                TrackerEffect::Read { key, reporter } => {
                    let index_key = index_key_of(&key.0);
                    self.read(
                        io,
                        ReplyTo::Tracker {
                            key: index_key,
                            reporter,
                        },
                        index_key,
                        false,
                    );
                }
            }
        }
        self.run_program(io, bucket);
    }

    pub(super) fn tracker_found(
        &mut self,
        io: &mut Io,
        index_key: KeyId,
        found: Result<Found, String>,
    ) {
        let bucket = io.bucket_of[usize::from(index_key)];
        let key = key_of(index_key);
        let context = found.ok().map(|found| {
            found
                .map(|object| object.context.clone())
                .unwrap_or_default()
        });
        let watched = &mut self.watch.buckets[bucket];
        if watched
            .tracker
            .finish_read(&key, context.as_ref(), io.now_ms())
        {
            watched.audience.publish(
                &key.0,
                (index_key, context.unwrap_or_default()),
                1,
                io.now_ms(),
                |()| (),
            );
        }
        self.drive_watch(io, bucket);
    }

    fn run_program(&mut self, io: &mut Io, bucket: usize) {
        loop {
            let Watch {
                buckets, program, ..
            } = &mut self.watch;
            let watched = &mut buckets[bucket];
            match watched.audience.next(b"", watched.seen) {
                None => return,
                Some(NextEvent::Reset(number)) => {
                    io.trace(|| format!("n{} resets bucket {bucket}", self.id));
                    watched.seen = Some(number);
                    places(io, bucket)
                        .into_iter()
                        .for_each(|key| program.drop_key(key));
                }
                Some(NextEvent::Event(number, (key, context))) => {
                    io.trace(|| format!("n{} announces k{key} {context:?}", self.id));
                    watched.seen = Some(number);
                    io.announced += 1;
                    program.drop_key(key);
                    program.announced.insert(key, context);
                    self.fill(io, key);
                }
            }
        }
    }

    fn fill(&mut self, io: &mut Io, key: KeyId) {
        let program = &mut self.watch.program;
        if !program.cache.contains_key(&key) && !program.reading.contains_key(&key) {
            let began = (
                program.drops.get(&key).copied().unwrap_or(0),
                program.announced.remove(&key).unwrap_or_default(),
            );
            program.reading.insert(key, began);
            self.read(io, ReplyTo::Program { key }, key, false);
        }
    }

    pub(super) fn program_found(&mut self, io: &mut Io, key: KeyId, found: Result<Found, String>) {
        let program = &mut self.watch.program;
        let (Some((drops, announced)), Ok(found)) = (program.reading.remove(&key), found) else {
            return;
        };
        let context = found
            .as_ref()
            .map(|object| object.context.clone())
            .unwrap_or_default();
        // A purge forgets the context of a deleted key.
        if !context.includes(&announced) && !io.purged_at.contains_key(&usize::from(key)) {
            let text = format!(
                "n{} announced k{key} {announced:?}, and a read after it gave {context:?}",
                self.id
            );
            io.check(Err(Violation(Promise::Announced, text)));
        }
        if program.drops.get(&key).copied().unwrap_or(0) == drops {
            program.cache.insert(key, found);
        }
    }
}
