//! Turns the reports of a bucket's owners into events, or into a reset where it cannot be sure to
//! have all.
//!
//! An acknowledged write is on W owners. So while n − W + 1 owners of each partition are heard
//! without a gap, one of them reports it. A report is kept until a quorum read has included what
//! its owner holds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::feed::{Cursor, KEY_WEIGHT, Page};
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::BucketNumbers;
use crate::kv::causal::Context;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, PartitionId};

/// An owner is heard for this long after an answer: a poll's wait, and time for one that is lost.
const HEARD_FOR_MS: u64 = 3500;
/// The first reset waits this long for owners that have not answered yet, because each first answer
/// causes another.
const START_WAIT_MS: u64 = 1000;
/// While changes may go unnoticed, clients get a reset this often.
const RESET_EVERY_MS: u64 = 5000;
/// Keys that wait for their read; about 250,000 short ones. Beyond it a reset is cheaper than
/// catching up.
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;
const READS_MAX: usize = 128;
/// Keys in each of two generations whose last event is remembered, so that the other owners'
/// reports need no read.
const SETTLED_KEYS: usize = 8192;
/// How often the driver calls [`Tracker::tick`].
pub const TICK_MS: u64 = 250;

/// The owners that must be heard for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    epoch: u64,
    /// Those that reads ask. A new owner that is still being filled would report every old key.
    owners: Vec<NodeId>,
    need: usize,
}

#[derive(Debug, Default)]
struct Owner {
    cursor: Option<Cursor>,
    heard_ms: Option<u64>,
}

/// What is known of a key that waits for its read.
#[derive(Debug, Clone, Default)]
struct Pending {
    reports: Vec<(NodeId, Context)>,
    /// It is read also without a report.
    is_forced: bool,
    failing_since_ms: Option<u64>,
}

/// The last read of a key.
#[derive(Debug)]
struct Settled {
    found: Context,
    /// The last report for which a read found nothing. A strong or purged deletion leaves no
    /// context, so only its report distinguishes it from the previous deletion.
    gone: Context,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Read this key by quorum. The read must fail unless it includes the reporter's copy.
    Read {
        key: Blob,
        reporter: Option<NodeId>,
    },
    Reset,
}

#[derive(Debug)]
pub struct Tracker {
    me: NodeId,
    layout: u64,
    rules: Vec<Rule>,
    owners: BTreeMap<NodeId, Owner>,
    pending: BTreeMap<Blob, Pending>,
    pending_bytes: usize,
    /// The keys of `pending` that may be read now, oldest first.
    queue: VecDeque<Blob>,
    /// Those that wait for the next tick.
    resting: BTreeSet<Blob>,
    reading: BTreeMap<Blob, (Pending, Option<NodeId>)>,
    settled: [BTreeMap<Blob, Settled>; 2],
    began_ms: u64,
    last_reset_ms: Option<u64>,
    owes_reset: bool,
}

fn weight(key: &Blob) -> usize {
    key.0.len() + 2 * KEY_WEIGHT
}

impl Tracker {
    pub fn new(me: NodeId, layout: &Layout, numbers: BucketNumbers, now_ms: u64) -> Self {
        let mut tracker = Self {
            me,
            layout: 0,
            rules: Vec::new(),
            owners: BTreeMap::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            queue: VecDeque::new(),
            resting: BTreeSet::new(),
            reading: BTreeMap::new(),
            settled: Default::default(),
            began_ms: now_ms,
            last_reset_ms: None,
            owes_reset: true,
        };
        tracker.follow(layout, numbers);
        tracker
    }

    /// Adopts the current layout.
    pub fn follow(&mut self, layout: &Layout, numbers: BucketNumbers) {
        let rules = layout.assignments().map(|(_, assignment)| Rule {
            epoch: assignment.epoch,
            owners: assignment.reads(numbers).owners.into_owned(),
            need: assignment.holders_of_all(numbers),
        });
        let rules: Vec<Rule> = rules.collect();
        self.layout = layout.version;
        if rules != self.rules {
            let owners: BTreeSet<NodeId> = rules
                .iter()
                .flat_map(|rule| &rule.owners)
                .copied()
                .collect();
            let known = |node| (node, self.owners.remove(&node).unwrap_or_default());
            self.owners = owners.into_iter().map(known).collect();
            self.rules = rules;
            self.owes_reset = true;
        }
    }

    /// The nodes to poll, each with the position to name.
    pub fn owners(&self) -> impl Iterator<Item = (NodeId, Option<Cursor>)> {
        self.owners
            .iter()
            .map(|(node, owner)| (*node, owner.cursor))
    }

    /// Takes an owner's answer to a poll at `asked`. `wanted` gives the partition of each key that
    /// a client waits for.
    pub fn report(
        &mut self,
        from: NodeId,
        asked: Option<Cursor>,
        page: Page,
        wanted: impl Fn(&[u8]) -> Option<PartitionId>,
        now_ms: u64,
    ) {
        let Some(owner) = self
            .owners
            .get_mut(&from)
            .filter(|owner| owner.cursor == asked)
        else {
            return;
        };
        owner.cursor = Some(page.next);
        // With an old layout this node may be polling the wrong owners.
        if page.layout <= self.layout {
            owner.heard_ms = Some(now_ms);
        }
        self.owes_reset |= page.has_gap;
        for (key, context) in page.changes {
            let rule =
                wanted(&key.0).and_then(|partition| self.rules.get(usize::from(partition.0)));
            if rule.is_some_and(|rule| rule.owners.contains(&from))
                && !self.is_settled(&key, &context)
            {
                self.add(
                    key,
                    Pending {
                        reports: vec![(from, context)],
                        ..Pending::default()
                    },
                );
            }
        }
        if self.pending_bytes > PENDING_BYTES_MAX {
            (self.pending, self.queue, self.resting, self.pending_bytes) = Default::default();
            self.owes_reset = true;
        }
    }

    /// Reads a key without a report: after a reset, for clients that wait for exactly this key.
    pub fn recheck(&mut self, key: Blob) {
        self.add(
            key,
            Pending {
                is_forced: true,
                ..Pending::default()
            },
        );
    }

    fn add(&mut self, key: Blob, more: Pending) {
        let was_resting = self.resting.remove(&key);
        if (was_resting || !self.pending.contains_key(&key)) && !self.reading.contains_key(&key) {
            self.queue.push_back(key.clone());
        }
        self.keep(key, more);
    }

    fn keep(&mut self, key: Blob, more: Pending) {
        if !self.pending.contains_key(&key) {
            self.pending_bytes += weight(&key);
        }
        let pending = self.pending.entry(key).or_default();
        for (from, context) in more.reports {
            match pending.reports.iter_mut().find(|(node, _)| *node == from) {
                Some((_, known)) => known.merge(&context),
                None => pending.reports.push((from, context)),
            }
        }
        pending.is_forced |= more.is_forced;
        pending.failing_since_ms = pending.failing_since_ms.or(more.failing_since_ms);
    }

    fn last_settled(&self, key: &Blob) -> Option<&Settled> {
        self.settled
            .iter()
            .find_map(|generation| generation.get(key))
    }

    fn is_settled(&self, key: &Blob, context: &Context) -> bool {
        self.last_settled(key)
            .is_some_and(|settled| settled.found.includes(context))
    }

    fn hears(&self, node: NodeId, now_ms: u64) -> bool {
        self.owners
            .get(&node)
            .and_then(|owner| owner.heard_ms)
            .is_some_and(|heard_ms| now_ms < heard_ms + HEARD_FOR_MS)
    }

    /// Whether a change may go unnoticed now.
    pub fn is_blind(&self, now_ms: u64) -> bool {
        let heard: BTreeSet<NodeId> = self
            .owners
            .keys()
            .copied()
            .filter(|node| self.hears(*node, now_ms))
            .collect();
        let lacks_owners = |rule: &Rule| {
            rule.owners
                .iter()
                .filter(|owner| heard.contains(owner))
                .count()
                < rule.need
        };
        let failing = self
            .resting
            .iter()
            .filter_map(|key| self.pending.get(key))
            .chain(self.reading.values().map(|(pending, _)| pending));
        self.rules.iter().any(lacks_owners)
            || failing
                .filter_map(|it| it.failing_since_ms)
                .any(|since_ms| now_ms >= since_ms + RESET_EVERY_MS)
    }

    /// Call it every [`TICK_MS`].
    pub fn tick(&mut self, now_ms: u64) {
        let is_due = self
            .last_reset_ms
            .is_some_and(|last_ms| now_ms >= last_ms + RESET_EVERY_MS);
        self.owes_reset |= is_due && self.is_blind(now_ms);
        self.queue.extend(std::mem::take(&mut self.resting));
    }

    pub fn poll_effect(&mut self, now_ms: u64) -> Option<Effect> {
        let has_begun = self.last_reset_ms.is_some()
            || now_ms >= self.began_ms + START_WAIT_MS
            || self.owners.values().all(|owner| owner.cursor.is_some());
        if has_begun && std::mem::take(&mut self.owes_reset) {
            self.last_reset_ms = Some(now_ms);
            return Some(Effect::Reset);
        }
        while self.reading.len() < READS_MAX {
            let key = self.queue.pop_front()?;
            let Some(mut pending) = self.pending.remove(&key) else {
                continue;
            };
            self.pending_bytes -= weight(&key);
            let owns = |node: &NodeId| self.owners.contains_key(node);
            pending
                .reports
                .retain(|(node, context)| owns(node) && !self.is_settled(&key, context));
            let heard = pending
                .reports
                .iter()
                .map(|(node, _)| *node)
                .filter(|node| self.hears(*node, now_ms));
            // This node's copy costs no message. After a failure it is the turn of the next
            // reporter.
            let reporter =
                heard.min_by_key(|node| *node != self.me || pending.failing_since_ms.is_some());
            if reporter.is_some() || pending.is_forced {
                self.reading.insert(key.clone(), (pending, reporter));
                return Some(Effect::Read { key, reporter });
            }
            // Only silent owners hold it. It may still be acknowledged, so it waits for their
            // return.
            if !pending.reports.is_empty() {
                self.resting.insert(key.clone());
                self.keep(
                    key,
                    Pending {
                        failing_since_ms: None,
                        ..pending
                    },
                );
            }
        }
        None
    }

    /// Takes the context that a read found: empty for no object, `None` if the read failed. Returns
    /// whether that is a change.
    pub fn read_ended(&mut self, key: &Blob, found: Option<&Context>, now_ms: u64) -> bool {
        let Some((mut pending, reporter)) = self.reading.remove(key) else {
            return false;
        };
        let mut is_news = false;
        let came_meanwhile = self.pending.contains_key(key);
        if let Some(found) = found {
            // A read without a reporter is no event, so it must not make the reports of that change
            // look old.
            if let Some((_, reported)) = pending
                .reports
                .iter()
                .find(|(node, _)| Some(*node) == reporter)
            {
                is_news = self.remember(key, found, reported);
                pending
                    .reports
                    .retain(|(node, context)| Some(*node) != reporter && !found.includes(context));
            }
            (pending.is_forced, pending.failing_since_ms) = (false, None);
        } else {
            pending.failing_since_ms.get_or_insert(now_ms);
            pending
                .reports
                .sort_by_key(|(node, _)| Some(*node) == reporter);
        }
        let is_left = pending.is_forced || !pending.reports.is_empty();
        if found.is_none() {
            self.resting.insert(key.clone());
        } else if is_left || came_meanwhile {
            self.queue.push_back(key.clone());
        }
        if is_left {
            self.keep(key.clone(), pending);
        }
        is_news
    }

    /// Returns whether it differs from the last read.
    fn remember(&mut self, key: &Blob, found: &Context, reported: &Context) -> bool {
        let same = self.last_settled(key).filter(|last| last.found == *found);
        let mut is_news = same.is_none();
        let mut gone = same.map(|last| last.gone.clone()).unwrap_or_default();
        if *found == Context::new() && !gone.includes(reported) {
            (is_news, gone) = (true, reported.clone());
        }
        let [young, old] = &mut self.settled;
        if young.len() >= SETTLED_KEYS {
            *old = std::mem::take(young);
        }
        young.insert(
            key.clone(),
            Settled {
                found: found.clone(),
                gone,
            },
        );
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ring::layout::Candidate;
    use crate::kv::causal::{Actor, Dot};
    use ringfort_base::id::Incarnation;

    #[test]
    fn each_deletion_is_news_once_although_the_read_finds_no_tombstone() {
        let me = NodeId(1);
        let key = Blob(b"k".to_vec().into());
        let layout = Layout::first(
            me,
            Candidate {
                zone: String::new(),
                weight: 1,
            },
        );
        let mut tracker = Tracker::new(me, &layout, BucketNumbers::default(), 0);
        let mut is_news = |counter| {
            let mut context = Context::new();
            context.add(Dot {
                actor: Actor {
                    node: me,
                    incarnation: Incarnation(1),
                },
                counter,
            });
            let next = Cursor {
                feed: 1,
                position: counter,
            };
            let page = Page {
                changes: vec![(key.clone(), context)],
                next,
                has_gap: false,
                layout: 0,
            };
            let asked = tracker.owners().next().unwrap().1;
            tracker.report(me, asked, page, |_| Some(PartitionId(0)), 0);
            while tracker.poll_effect(0).is_some() {}
            tracker.read_ended(&key, Some(&Context::new()), 0)
        };
        assert_eq!([2, 4, 4].map(&mut is_news), [true, true, false]);
    }
}
