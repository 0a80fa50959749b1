//! Anti-entropy in this world: what the drivers of `node::cluster::repair` do. A node's content is
//! small, so its trees are made anew whenever they are asked for.

use std::collections::BTreeMap;

use crate::control::View;
use crate::disk::{KeyId, Record};
use crate::io::{Io, node_of};
use crate::node::coordinate::BUDGET;
use crate::node::job::{Job, Work};
use crate::node::{Node, Then};
use crate::queue::Us;
use crate::wire::{Ask, Tell, Why};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::cluster::exchange::ledger::ComparisonLedger;
use ringfort_proto::cluster::exchange::{
    ComparisonEffect, FingerprintPair, MerkleRoot, ReplicaComparison,
};
use ringfort_proto::cluster::merkle::{LeafSet, SearchScope, Tree};
use ringfort_proto::cluster::{exchange, merkle};
use ringfort_proto::kv::object::Object;
use ringfort_proto::mutant::Mutant;

/// How often roots are compared; sooner than in the product, for the world is short.
const ROOTS_EVERY: Us = 2_000_000;
/// Fingerprints in one page: few, so that a page is something that can fail in the middle.
const PAGE: usize = 2;

/// What a node knows of the others' copies.
#[derive(Debug, Default)]
pub struct Repairs {
    ledger: ComparisonLedger,
    comparing: BTreeMap<(NodeId, PartitionId), Comparing>,
    next_roots: Us,
}

#[derive(Debug)]
struct Comparing {
    core: ReplicaComparison<KeyId>,
    /// In which it was begun: in another one nobody answers.
    epoch: u64,
    /// What was asked last.
    asked: Asked,
    /// Of the objects on their way to one of both disks, so many are not there yet,
    waits: usize,
    /// and so many are.
    done: usize,
}

#[derive(Debug)]
enum Asked {
    Nothing,
    Leaves,
    Digests(LeafSet, Option<KeyId>),
    Again(Vec<KeyId>),
    Objects,
}

fn bytes(key: KeyId) -> [u8; 2] {
    key.to_le_bytes()
}

impl Node {
    /// Looks after comparisons.
    pub(super) fn repair(&mut self, io: &mut Io, view: &View) {
        let now_ms = io.now_ms();
        let due = self
            .repairs
            .comparing
            .iter()
            .filter(|(_, comparing)| comparing.core.poll_timeout() <= now_ms);
        for (other, partition) in due.map(|(pair, _)| *pair).collect::<Vec<_>>() {
            self.compare_on(io, other, partition, |core, now_ms| {
                core.handle_timeout(now_ms)
            });
        }
        if io.queue.now() < self.repairs.next_roots {
            return;
        }
        self.repairs.next_roots = io.queue.now() + ROOTS_EVERY;
        let me = self.id;
        for other in (0..io.lives.len())
            .map(node_of)
            .filter(|other| *other != me)
        {
            let asked = |number: &usize| {
                exchange::starts_comparison(me, other, io.partition_of[*number])
                    && self.shares(io, view, other, *number)
            };
            let mut partitions: Vec<_> = (0..io.partition_of.len())
                .filter(asked)
                .map(|number| {
                    (
                        io.partition_of[number],
                        Self::assignment(view, io.partition_of[number]).epoch,
                    )
                })
                .collect();
            if partitions.is_empty() {
                continue;
            }
            partitions.sort_unstable();
            partitions.dedup();
            let mut roots = Job::new(Work::Roots {
                other,
                partitions: partitions.clone(),
            });
            roots.given_up_at = io.queue.now() + BUDGET;
            let job = self.new_job(io, roots);
            self.ask(io, other, job, 0, Ask::Roots(partitions));
        }
    }

    /// Whether this node and another one both count for a key, and it is something of the same.
    fn shares(&self, io: &Io, view: &View, other: NodeId, number: usize) -> bool {
        let bucket = &view.buckets[io.bucket_of[number]];
        Self::assignment(view, io.partition_of[number]).are_co_owners(
            self.id,
            other,
            bucket.numbers,
        )
    }

    /// What this node and another one both hold of a partition: places with fingerprints.
    fn shared(&self, io: &Io, other: NodeId, partition: PartitionId) -> Vec<(KeyId, u64)> {
        let view = io.log.view(self.view);
        let held = |number: usize| {
            let counts =
                io.partition_of[number] == partition && self.shares(io, view, other, number);
            let print = self.disk.durable.print(number).filter(|_| counts)?;
            Some((KeyId::try_from(number).unwrap_or(KeyId::MAX), print))
        };
        (0..io.partition_of.len()).filter_map(held).collect()
    }

    fn tree(&self, io: &Io, other: NodeId, partition: PartitionId) -> Tree {
        let mut tree = Tree::default();
        self.shared(io, other, partition)
            .iter()
            .for_each(|(key, print)| tree.add(&bytes(*key), *print));
        tree
    }

    fn in_leaves(
        &self,
        io: &Io,
        other: NodeId,
        partition: PartitionId,
        leaves: LeafSet,
        after: Option<KeyId>,
    ) -> Vec<(KeyId, u64)> {
        let mut all = self.shared(io, other, partition);
        all.retain(|(key, _)| {
            after.is_none_or(|after| *key > after) && leaves.contains_key(&bytes(*key))
        });
        all
    }

    fn root(
        &self,
        io: &Io,
        other: NodeId,
        partition: PartitionId,
        epoch: u64,
    ) -> Option<MerkleRoot> {
        let view = io.log.view(self.view);
        if Self::assignment(view, partition).epoch != epoch || !self.may_give(io, partition) {
            return None;
        }
        let mut root = MerkleRoot {
            hash: 0,
            is_settled: true,
        };
        for (number, of) in io.partition_of.iter().enumerate() {
            let key = KeyId::try_from(number).unwrap_or(KeyId::MAX);
            if *of != partition {
                continue;
            }
            root.is_settled &= self.disk.is_durable(key);
            if let Some(print) = self.disk.durable.print(number)
                && self.shares(io, view, other, number)
            {
                root.hash = root
                    .hash
                    .wrapping_add(merkle::entry_hash(&bytes(key), print));
            }
        }
        Some(root)
    }

    /// Answers what another owner wants to know for a comparison.
    pub(super) fn answer_comparison(&mut self, io: &mut Io, from: NodeId, job: u64, ask: Ask) {
        let tell = match ask {
            Ask::Roots(partitions) => Tell::Roots(
                partitions
                    .iter()
                    .map(|(partition, epoch)| self.root(io, from, *partition, *epoch))
                    .collect(),
            ),
            Ask::Leaves(partition) if self.may_give(io, partition) => {
                Tell::Leaves(self.tree(io, from, partition))
            }
            Ask::PageOfLeaves(partition, leaves, after) if self.may_give(io, partition) => {
                let mut page = self.in_leaves(io, from, partition, leaves, after);
                let more = page.len() > PAGE;
                page.truncate(PAGE);
                Tell::Digests(page, more)
            }
            Ask::DigestsOf(partition, keys) if self.may_give(io, partition) => {
                let digest = |key: KeyId| Some((key, self.newest_print(key)?));
                Tell::Digests(keys.into_iter().filter_map(digest).collect(), false)
            }
            _ => Tell::Refused(Why::NotYet),
        };
        self.tell(io, from, job, tell);
    }

    fn newest_print(&self, key: KeyId) -> Option<u64> {
        self.disk.newest.objects[usize::from(key)]
            .as_deref()
            .map(Object::fingerprint)
    }

    /// What another owner holds of partitions.
    pub(super) fn told_roots(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partitions: Vec<(PartitionId, u64)>,
        tell: Tell,
    ) {
        let Tell::Roots(roots) = tell else { return };
        let now_ms = io.now_ms();
        for ((partition, epoch), theirs) in partitions.into_iter().zip(roots) {
            let Some((mine, theirs)) = self.root(io, other, partition, epoch).zip(theirs) else {
                continue;
            };
            let Some(mode) =
                self.repairs
                    .ledger
                    .record_roots(self.id, other, partition, (mine, theirs), now_ms)
            else {
                continue;
            };
            io.compared_at = io.queue.now();
            let core = ReplicaComparison::begin(mode, now_ms);
            let comparing = Comparing {
                core,
                epoch,
                asked: Asked::Nothing,
                waits: 0,
                done: 0,
            };
            self.repairs.comparing.insert((other, partition), comparing);
            self.compare_on(io, other, partition, |_, _| {});
        }
    }

    /// Tells a comparison something, and does what it wants done.
    fn compare_on(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        tell: impl FnOnce(&mut ReplicaComparison<KeyId>, u64),
    ) {
        let pair = (other, partition);
        let now_ms = io.now_ms();
        let Some(comparing) = self.repairs.comparing.get_mut(&pair) else {
            return;
        };
        tell(&mut comparing.core, now_ms);
        while let Some(effect) = self
            .repairs
            .comparing
            .get_mut(&pair)
            .and_then(|comparing| comparing.core.poll_effect())
        {
            self.perform(io, other, partition, effect);
        }
        if let Some(comparing) = self.repairs.comparing.get(&pair)
            && comparing.core.has_ended()
        {
            let outcome = comparing.core.outcome();
            let pages = comparing.core.pages_compared();
            self.repairs.comparing.remove(&pair);
            self.repairs
                .ledger
                .record_comparison_ended(other, partition, outcome, pages, now_ms);
            io.trace(|| {
                format!(
                    "n{} has compared {partition:?} with n{other}: {outcome:?}",
                    self.id
                )
            });
        }
    }

    fn perform(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        effect: ComparisonEffect<KeyId>,
    ) {
        let (question, asked, ask) = match effect {
            ComparisonEffect::RequestLeaves {
                request_id: question,
            } => (question, Asked::Leaves, Ask::Leaves(partition)),
            ComparisonEffect::RequestFingerprints {
                request_id: question,
                scope: SearchScope { leaves, .. },
                after,
            } => (
                question,
                Asked::Digests(leaves, after),
                Ask::PageOfLeaves(partition, leaves, after),
            ),
            ComparisonEffect::Recheck {
                request_id: question,
                keys,
            } => (
                question,
                Asked::Again(keys.clone()),
                Ask::DigestsOf(partition, keys),
            ),
            ComparisonEffect::Fetch {
                request_id: question,
                keys,
            } => (question, Asked::Objects, Ask::These(partition, keys)),
            ComparisonEffect::Send {
                request_id: question,
                keys,
            } => {
                return self.send_differing(io, other, partition, question, keys);
            }
        };
        let Some(comparing) = self.repairs.comparing.get_mut(&(other, partition)) else {
            return;
        };
        comparing.asked = asked;
        let epoch = comparing.epoch;
        let job = self.compare_job(
            io,
            Work::Compare {
                other,
                partition,
                question,
            },
        );
        self.ask(io, other, job, epoch, ask);
    }

    fn compare_job(&mut self, io: &mut Io, work: Work) -> u64 {
        let mut job = Job::new(work);
        job.given_up_at = io.queue.now() + BUDGET;
        self.new_job(io, job)
    }

    /// An answer to a comparison's question.
    pub(super) fn told_comparison(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        question: u64,
        (floor, tell): (u64, Tell),
    ) {
        let Some(comparing) = self.repairs.comparing.get_mut(&(other, partition)) else {
            return;
        };
        match (
            std::mem::replace(&mut comparing.asked, Asked::Nothing),
            tell,
        ) {
            (Asked::Leaves, Tell::Leaves(theirs)) => {
                let differing = self.tree(io, other, partition).difference(&theirs);
                self.compare_on(io, other, partition, |core, now_ms| {
                    core.handle_leaves(question, differing, now_ms)
                });
            }
            (Asked::Digests(leaves, after), Tell::Digests(theirs, more)) => {
                let last = theirs.last().map(|(key, _)| *key).filter(|_| more);
                let mut mine = self.in_leaves(io, other, partition, leaves, after);
                mine.retain(|(key, _)| last.is_none_or(|last| *key <= last));
                self.compare_on(io, other, partition, |core, now_ms| {
                    core.handle_fingerprints(question, mine, theirs, last, now_ms)
                });
            }
            (Asked::Again(keys), Tell::Digests(theirs, _)) => {
                let theirs: BTreeMap<KeyId, u64> = theirs.into_iter().collect();
                let pair = |key: &KeyId| FingerprintPair {
                    local: self.newest_print(*key),
                    remote: theirs.get(key).copied(),
                };
                let now: BTreeMap<KeyId, FingerprintPair> =
                    keys.iter().map(|key| (*key, pair(key))).collect();
                self.compare_on(io, other, partition, |core, now_ms| {
                    core.handle_recheck(question, &now, now_ms)
                });
            }
            (Asked::Objects, Tell::Objects(objects, _)) => {
                comparing.waits = objects.len();
                comparing.done = 0;
                let view = self.view(io);
                for (key, object) in objects {
                    let then = Then::Repaired {
                        other,
                        partition,
                        question,
                    };
                    io.repaired += u64::from(self.newest_print(key) != Some(object.fingerprint()));
                    if Mutant::RepairOverwrites.is_on() {
                        self.submit(io, Record::Object(key, object), Some(then));
                    } else {
                        let kind = view.buckets[io.bucket_of[usize::from(key)]].kind;
                        if !self.merge_for(io, key, &object, (kind, floor), then) {
                            return self.compare_on(io, other, partition, |core, _| {
                                core.handle_failure(question)
                            });
                        }
                    }
                }
            }
            _ => self.compare_on(io, other, partition, |core, _| {
                core.handle_failure(question)
            }),
        }
    }

    /// An object of the other owner is durable here.
    pub(super) fn repaired(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        question: u64,
    ) {
        let Some(comparing) = self.repairs.comparing.get_mut(&(other, partition)) else {
            return;
        };
        comparing.waits = comparing.waits.saturating_sub(1);
        comparing.done += 1;
        if comparing.waits == 0 {
            let done = comparing.done;
            self.compare_on(io, other, partition, |core, now_ms| {
                core.handle_fetched(question, done, now_ms)
            });
        }
    }

    fn send_differing(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        question: u64,
        keys: Vec<(KeyId, Option<u64>)>,
    ) {
        let here = |key: KeyId| self.disk.durable.objects[usize::from(key)].clone();
        let differing: Vec<_> = keys
            .into_iter()
            .filter_map(|(key, theirs)| {
                Some((
                    key,
                    here(key).filter(|mine| Some(mine.fingerprint()) != theirs)?,
                ))
            })
            .collect();
        let Some(comparing) = self.repairs.comparing.get_mut(&(other, partition)) else {
            return;
        };
        (comparing.waits, comparing.done) = (differing.len(), 0);
        let epoch = comparing.epoch;
        if differing.is_empty() {
            return comparing.core.handle_sent(question, 0, io.now_ms());
        }
        for (key, object) in differing {
            io.repaired += 1;
            let job = self.compare_job(
                io,
                Work::Mend {
                    other,
                    partition,
                    question,
                },
            );
            self.ask(io, other, job, epoch, Ask::Merge(key, object, 0));
        }
    }

    /// The other owner has merged an object, or not.
    pub(super) fn mended(
        &mut self,
        io: &mut Io,
        other: NodeId,
        partition: PartitionId,
        question: u64,
        (floor, tell): (u64, &Tell),
    ) {
        let Some(comparing) = self.repairs.comparing.get_mut(&(other, partition)) else {
            return;
        };
        if !matches!(tell, Tell::Held(..)) {
            self.raise_floor(partition, floor);
            return self.compare_on(io, other, partition, |core, _| {
                core.handle_failure(question)
            });
        }
        comparing.waits = comparing.waits.saturating_sub(1);
        comparing.done += 1;
        if comparing.waits == 0 {
            let done = comparing.done;
            self.compare_on(io, other, partition, |core, now_ms| {
                core.handle_sent(question, done, now_ms)
            });
        }
    }
}
