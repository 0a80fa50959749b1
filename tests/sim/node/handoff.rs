//! A node that becomes an owner: it merges its partitions from the old ones; and one that is no
//! owner any more forgets.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::control::View;
use crate::disk::{KeyId, Record};
use crate::io::Io;
use crate::marks::Note;
use crate::node::coordinate::BUDGET;
use crate::node::job::Work;
use crate::node::{Job, Node, Then};
use crate::wire::{Ask, Tell};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::cluster::handoff::{LocalCopy, Pull, PullEffect};
use ringfort_proto::cluster::ring::sources::MergeSources;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::strong::cell::Cell;
use ringfort_proto::mutant::Mutant;

/// A partition on its way here.
#[derive(Debug)]
pub struct Pulling {
    sources: MergeSources,
    pull: Pull<KeyId>,
}

/// The partitions on their way.
pub type Pulls = BTreeMap<PartitionId, Pulling>;

impl Node {
    /// Begins to merge the partitions that this node is to own, and gives up those that it is not
    /// to own any more.
    pub(super) fn pull_slots(&mut self, io: &mut Io, view: &View) {
        let numbers = view.numbers();
        for (partition, assignment) in view.layout.assignments() {
            let done = self
                .marks
                .newest
                .synced
                .get(&partition)
                .copied()
                .unwrap_or(0);
            let wanted = if self.refills {
                Vec::from_iter(self.refill_of(assignment, view))
            } else {
                assignment.sources(self.id, &numbers)
            };
            let Some(sources) = wanted
                .into_iter()
                .find(|sources| sources.target_list_id > done)
            else {
                self.pulls.remove(&partition);
                continue;
            };
            if self
                .pulls
                .get(&partition)
                .is_some_and(|pulling| pulling.sources == sources)
            {
                self.pull_on(io, partition, Pull::handle_timeout);
                continue;
            }
            if !io.partition_of.contains(&partition) {
                // Nothing can be in it.
                self.note(io, Note::Synced(partition, sources.target_list_id));
                continue;
            }
            let from = self.nearest(io, sources.nodes());
            let here = match self.pulls.get(&partition) {
                _ if assignment.current.is_synced(self.id) => LocalCopy::Complete,
                Some(before) => before.pull.local_copy(),
                None => LocalCopy::Nothing,
            };
            let pull = Pull::new(self.id, from, here);
            self.pulls.insert(partition, Pulling { sources, pull });
            if !self.see_whether_enough(io, partition) {
                self.pull_on(io, partition, |pull, now_ms| pull.start_next_source(now_ms));
            }
        }
    }

    /// Tells a pull something, and does what it wants done.
    fn pull_on(
        &mut self,
        io: &mut Io,
        partition: PartitionId,
        tell: impl FnOnce(&mut Pull<KeyId>, u64),
    ) {
        let now_ms = io.now_ms();
        let Some(pulling) = self.pulls.get_mut(&partition) else {
            return;
        };
        tell(&mut pulling.pull, now_ms);
        while let Some(pulling) = self.pulls.get_mut(&partition)
            && let Some(effect) = pulling.pull.poll_effect()
        {
            let epoch = pulling.sources.epoch;
            let (from, question, ask) = match effect {
                PullEffect::RequestObjects {
                    from,
                    request_id: question,
                    after,
                } => (from, question, Ask::PageOfObjects(partition, after)),
                PullEffect::RequestDigests {
                    from,
                    request_id: question,
                    after,
                } => (from, question, Ask::PageOfDigests(partition, after)),
                PullEffect::RequestDiffering {
                    from,
                    request_id: question,
                    keys,
                } => (from, question, Ask::These(partition, keys)),
                PullEffect::SourceMerged { .. } => {
                    if !self.see_whether_enough(io, partition)
                        && let Some(pulling) = self.pulls.get_mut(&partition)
                    {
                        pulling.pull.start_next_source(now_ms);
                    }
                    continue;
                }
            };
            let job = self.new_job(
                io,
                Job::new(Work::StrongRequest {
                    partition,
                    question,
                }),
            );
            self.ask(io, from, job, epoch, ask);
        }
    }

    fn see_whether_enough(&mut self, io: &mut Io, partition: PartitionId) -> bool {
        let Some(pulling) = self.pulls.get(&partition) else {
            return false;
        };
        if !pulling
            .sources
            .is_satisfied_by(pulling.pull.merged_sources())
        {
            return false;
        }
        let since = pulling.sources.target_list_id;
        self.pulls.remove(&partition);
        io.trace(|| {
            format!(
                "n{} has merged {partition:?} for the list of version {since}",
                self.id
            )
        });
        let highest = self.highest.get(&partition).copied().flatten();
        self.note(io, Note::Purged(partition, highest));
        self.note(io, Note::Synced(partition, since));
        true
    }

    /// An answer to a question about a partition.
    pub(super) fn told_of_partition(
        &mut self,
        io: &mut Io,
        question: u64,
        partition: PartitionId,
        floor: u64,
        tell: Tell,
    ) {
        match tell {
            Tell::Objects(objects, more) => {
                let count = objects.len();
                let last = objects.last().map(|(key, _)| *key);
                self.pull_on(io, partition, |pull, now_ms| {
                    pull.handle_objects(question, count, last, more, now_ms)
                });
                let view = self.view(io);
                for (key, object) in objects {
                    let kind = view.buckets[io.bucket_of[usize::from(key)]].kind;
                    let object = if Mutant::RefillWithoutPromise.is_on() {
                        let cell = Cell::from_object(Some(&object));
                        Arc::new(
                            Cell {
                                promised: cell.accepted,
                                ..cell
                            }
                            .into_object(),
                        )
                    } else {
                        object
                    };
                    if !self.merge_for(
                        io,
                        key,
                        &object,
                        (kind, floor),
                        Then::Pulled {
                            partition,
                            question,
                        },
                    ) {
                        return self.pull_on(io, partition, |pull, now_ms| {
                            pull.handle_refusal(question, now_ms)
                        });
                    }
                }
            }
            Tell::Digests(digests, more) => {
                let last = digests.last().map(|(key, _)| *key);
                let mine = |key: KeyId| {
                    self.disk.newest.objects[usize::from(key)]
                        .as_deref()
                        .map(Object::fingerprint)
                };
                let differs = |(key, theirs): &(KeyId, u64)| mine(*key) != Some(*theirs);
                let (differing, same): (Vec<_>, Vec<_>) =
                    digests.iter().partition(|digest| differs(digest));
                let differing = differing.into_iter().map(|(key, _)| key).collect();
                // What is the same here may be on its way to the disk still; the partition counts
                // as merged only behind it.
                let waits = same.iter().any(|(key, _)| !self.disk.is_durable(*key));
                if waits && !Mutant::ReportSyncedBeforeDurable.is_on() {
                    let then = Then::Compared {
                        partition,
                        question,
                        differing,
                        last,
                        more,
                    };
                    return self.submit(io, Record::Barrier, Some(then));
                }
                self.compared(io, partition, question, differing, last, more);
            }
            _ => self.pull_on(io, partition, |pull, now_ms| {
                pull.handle_refusal(question, now_ms)
            }),
        }
    }

    /// What a source has is compared with what is durable here.
    pub(super) fn compared(
        &mut self,
        io: &mut Io,
        partition: PartitionId,
        question: u64,
        differing: Vec<KeyId>,
        last: Option<KeyId>,
        more: bool,
    ) {
        self.pull_on(io, partition, |pull, now_ms| {
            pull.handle_digests(question, differing, last, more, now_ms)
        });
    }

    /// An object of a partition is stored.
    pub(super) fn pulled(&mut self, io: &mut Io, partition: PartitionId, question: u64) {
        self.pull_on(io, partition, |pull, now_ms| {
            pull.handle_stored(question, now_ms)
        });
    }

    /// Removes what this node has no business with any more.
    pub(super) fn forget(&mut self, io: &mut Io, view: &View) {
        let mut forgot = false;
        for number in 0..io.bucket_of.len() {
            let partition = io.partition_of[number];
            let bucket = &view.buckets[io.bucket_of[number]];
            if self.disk.newest.objects[number].is_none() {
                continue;
            }
            if view
                .layout
                .may_delete_data(self.id, partition, bucket.numbers)
            {
                io.trace(|| format!("n{} forgets k{number}", self.id));
                self.submit(
                    io,
                    Record::Forgotten(KeyId::try_from(number).unwrap_or_default()),
                    None,
                );
                forgot = true;
            }
        }
        if forgot {
            self.begin_incarnation();
        }
    }

    /// An owner that was silent is told what it missed.
    pub(super) fn deliver_hint(&mut self, io: &mut Io, view: &View, to: NodeId, key: KeyId) {
        let assignment = Self::assignment(view, io.partition_of[usize::from(key)]);
        let bucket = &view.buckets[io.bucket_of[usize::from(key)]];
        let object = self.disk.durable.objects[usize::from(key)].clone();
        let owns = [to, self.id]
            .iter()
            .all(|node| assignment.is_owner(*node, bucket.numbers));
        let Some(object) = object.filter(|_| owns) else {
            self.hints.remove(&(to, key));
            return;
        };
        let epoch = assignment.epoch;
        let given_up_at = io.queue.now() + BUDGET;
        let mut hint = Job::new(Work::Hint { to, key });
        hint.given_up_at = given_up_at;
        let job = self.new_job(io, hint);
        self.ask(io, to, job, epoch, Ask::Merge(key, object, 0));
    }
}
