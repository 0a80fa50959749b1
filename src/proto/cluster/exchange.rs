//! Anti-entropy finds and repairs the keys on which two owners of a partition differ. [`Ledger`] decides whom to
//! compare with and when. [`Compare`] runs one comparison. The driver sets the pace and accesses the data.
//!
//! The owners first compare Merkle roots, of many partitions in one request. They then compare the leaves under
//! differing roots (`merkle`), and the fingerprints of the keys in differing leaves. A difference is checked again
//! after a pause, and repaired only if neither side has changed. That leaves writes in flight and pending hints alone.
//! A repair merges in both directions and never overwrites.
//!
//! The same owner of a pair always starts ([`asks`]), so a pair never compares a partition twice at once.
//!
//! Source: DeCandia 2007 §4.7.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::Leaves;
use ringfort_base::id::{NodeId, PartitionId};

pub mod heals;

#[cfg(test)]
mod tests;

/// The pause before a difference is checked again. A write can be in flight for a second before its owner counts as
/// silent.
pub const LOOK_AGAIN_MS: u64 = 2_000;
/// How long the other owner may take for one answer.
pub const ANSWER_MS: u64 = 2_000;
/// The interval between comparisons of a partition under constant writes. Its roots come from different moments, so
/// they differ even if nothing is wrong.
pub const BUSY_ROOT_MS: u64 = 10_000;
/// Differing keys that are repaired before the search continues. They are held in memory meanwhile.
pub const SUSPECTS_MAX: usize = 2_000;

/// Whether this owner starts the comparisons of a partition with `other`.
#[must_use]
pub fn asks(me: NodeId, other: NodeId, partition: PartitionId) -> bool {
    // Each node of a pair starts for every second partition.
    let lower = me.0.wrapping_add(other.0).wrapping_add(u64::from(partition.0)) % 2 == 0;
    me != other && (me < other) == lower
}

/// A node's Merkle root of a partition, over the buckets that the other node also owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    pub sum: u64,
    /// Nothing was written since it was computed.
    pub settled: bool,
}

/// The state of one partition with respect to one other owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyState {
    /// When the roots last matched.
    pub same_ms: Option<u64>,
    /// Since when two settled roots have differed.
    pub differs_since_ms: Option<u64>,
    /// When the last comparison ended.
    compared_ms: Option<u64>,
    /// If a root was outdated at the last complete comparison: this node's root, and the other's if only that one was.
    compared_sums: Option<(u64, Option<u64>)>,
    comparing: bool,
}

/// The [`CopyState`] of every partition and other owner.
#[derive(Debug, Default)]
pub struct Ledger {
    pairs: BTreeMap<(PartitionId, NodeId), CopyState>,
    healed_ms: Option<u64>,
}

impl Ledger {
    /// Records two roots. Returns whether to start a comparison, which then counts as started.
    pub fn roots(
        &mut self,
        me: NodeId,
        other: NodeId,
        partition: PartitionId,
        (mine, theirs): (Root, Root),
        now_ms: u64,
    ) -> bool {
        let copy = self.pairs.entry((partition, other)).or_default();
        if mine.sum == theirs.sum {
            if let Some(since_ms) = copy.differs_since_ms {
                self.healed_ms = Some(now_ms.saturating_sub(since_ms));
            }
            (copy.same_ms, copy.differs_since_ms) = (Some(now_ms), None);
            return false;
        }
        let settled = mine.settled && theirs.settled;
        if settled {
            copy.differs_since_ms.get_or_insert(now_ms);
        }
        let last_ms = copy.compared_ms.max(copy.same_ms);
        // A comparison reads the partition on both owners, so a busy one gets no more than one for each scan.
        let sums = (mine.sum, mine.settled.then_some(theirs.sum));
        let is_new = copy.compared_sums != Some(sums);
        let due = settled || is_new && last_ms.is_none_or(|last| now_ms >= last + BUSY_ROOT_MS);
        let begins = due && !copy.comparing && asks(me, other, partition);
        if begins {
            copy.comparing = true;
            copy.compared_sums = (!settled).then_some(sums);
        }
        begins
    }

    /// `ended` is `None` if the comparison was aborted.
    pub fn ended(&mut self, other: NodeId, partition: PartitionId, ended: Option<Ended>, now_ms: u64) {
        let Some(copy) = self.pairs.get_mut(&(partition, other)) else { return };
        copy.comparing = false;
        if let Some(ended) = ended {
            copy.compared_ms = Some(now_ms);
            if ended.differing == 0 {
                // The roots differed only because of writes in flight.
                copy.differs_since_ms = None;
            }
        } else {
            copy.compared_sums = None;
        }
    }

    /// Forgets the idle pairs that `still` rejects.
    pub fn keep(&mut self, mut still: impl FnMut(PartitionId, NodeId) -> bool) {
        self.pairs.retain(|(partition, other), copy| copy.comparing || still(*partition, *other));
    }

    pub fn copies(&self) -> impl Iterator<Item = (PartitionId, NodeId, &CopyState)> {
        self.pairs.iter().map(|((partition, other), copy)| (*partition, *other, copy))
    }

    /// How long the most recently repaired difference lasted.
    #[must_use]
    pub fn healed_ms(&self) -> Option<u64> {
        self.healed_ms
    }
}

/// The fingerprints of one key on two owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    pub mine: Option<u64>,
    pub theirs: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect<P> {
    /// Ask for the other owner's tree and build the local one over the same buckets: [`Compare::leaves`].
    AskLeaves {
        /// The request's number, which the response repeats.
        question: u64,
    },
    /// Ask for a page of fingerprints in these leaves, and read the local ones up to its end: [`Compare::digests`].
    AskDigests {
        question: u64,
        leaves: Leaves,
        /// `None` starts at the beginning.
        after: Option<P>,
    },
    /// Read the current fingerprints of these keys on both owners: [`Compare::looked_again`].
    LookAgain {
        question: u64,
        /// In order.
        keys: Vec<P>,
    },
    /// Fetch and merge these objects. Call [`Compare::brought`] when they are durable.
    Bring {
        question: u64,
        /// In order.
        keys: Vec<P>,
    },
    /// Send the current local objects that differ from the other owner's: [`Compare::sent`].
    Send {
        question: u64,
        /// Each key with the other owner's fingerprint.
        keys: Vec<(P, Option<u64>)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Leaves,
    Digests,
    Rest,
    LookAgain,
    Bring,
    Send,
    End,
}

/// The totals of a completed comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Ended {
    /// Keys that differed both times.
    pub differing: usize,
    /// Fetched objects that changed the local copy.
    pub brought: usize,
    /// Objects that the other owner merged.
    pub sent: usize,
}

/// One comparison of one partition with one other owner.
#[derive(Debug)]
pub struct Compare<P> {
    step: Step,
    question: u64,
    until_ms: u64,
    leaves: Leaves,
    after: Option<P>,
    at_end: bool,
    suspects: BTreeMap<P, Pair>,
    done: Ended,
    broken: bool,
    todo: Option<Effect<P>>,
}

impl<P: Clone + Ord> Compare<P> {
    #[must_use]
    pub fn begin(now_ms: u64) -> Self {
        let step = Step::Leaves;
        let until_ms = now_ms + ANSWER_MS;
        let todo = Some(Effect::AskLeaves { question: 1 });
        Self {
            step,
            question: 1,
            until_ms,
            leaves: Leaves::default(),
            after: None,
            at_end: false,
            suspects: BTreeMap::new(),
            done: Ended::default(),
            broken: false,
            todo,
        }
    }

    fn ask(&mut self, step: Step, now_ms: u64, effect: impl FnOnce(&Self, u64) -> Effect<P>) {
        self.step = step;
        self.question += 1;
        self.until_ms = now_ms + ANSWER_MS;
        self.todo = Some(effect(self, self.question));
    }

    fn is_awaited(&self, question: u64, step: Step) -> bool {
        question == self.question && step == self.step
    }

    /// Takes the leaves in which the two trees differ.
    pub fn leaves(&mut self, question: u64, differing: Leaves, now_ms: u64) {
        if !self.is_awaited(question, Step::Leaves) {
            return;
        }
        self.leaves = differing;
        if differing.is_empty() { self.step = Step::End } else { self.ask_digests(now_ms) }
    }

    fn ask_digests(&mut self, now_ms: u64) {
        self.ask(Step::Digests, now_ms, |this, question| Effect::AskDigests {
            question,
            leaves: this.leaves,
            after: this.after.clone(),
        });
    }

    /// Takes both owners' fingerprints from the requested key up to `last`. `last` is `None` at the end of the
    /// partition.
    pub fn digests(
        &mut self,
        question: u64,
        mine: impl IntoIterator<Item = (P, u64)>,
        theirs: impl IntoIterator<Item = (P, u64)>,
        last: Option<P>,
        now_ms: u64,
    ) {
        if !self.is_awaited(question, Step::Digests) {
            return;
        }
        let mut page: BTreeMap<P, Pair> =
            mine.into_iter().map(|(key, mine)| (key, Pair { mine: Some(mine), theirs: None })).collect();
        for (key, theirs) in theirs {
            page.entry(key).or_insert(Pair { mine: None, theirs: None }).theirs = Some(theirs);
        }
        self.suspects.extend(page.into_iter().filter(|(_, pair)| pair.mine != pair.theirs));
        self.at_end = last.is_none();
        self.after = last.or(self.after.take());
        if !self.at_end && self.suspects.len() < SUSPECTS_MAX {
            return self.ask_digests(now_ms);
        }
        if self.suspects.is_empty() {
            return self.on_with_the_rest(now_ms);
        }
        (self.step, self.until_ms) = (Step::Rest, now_ms + LOOK_AGAIN_MS);
    }

    /// Takes the current fingerprints of the keys that differed.
    pub fn looked_again(&mut self, question: u64, now: &BTreeMap<P, Pair>, now_ms: u64) {
        if !self.is_awaited(question, Step::LookAgain) {
            return;
        }
        // If one side has changed, that write may still be on its way to the other.
        self.suspects.retain(|key, pair| now.get(key) == Some(pair));
        self.done.differing += self.suspects.len();
        let there = |(key, pair): (&P, &Pair)| pair.theirs.is_some().then(|| key.clone());
        let keys: Vec<P> = self.suspects.iter().filter_map(there).collect();
        if keys.is_empty() {
            self.send(now_ms);
        } else {
            self.ask(Step::Bring, now_ms, |_, question| Effect::Bring { question, keys });
        }
    }

    /// The fetched objects are merged and durable. `changed` of them changed the local copy.
    pub fn brought(&mut self, question: u64, changed: usize, now_ms: u64) {
        if self.is_awaited(question, Step::Bring) {
            self.done.brought += changed;
            self.send(now_ms);
        }
    }

    fn send(&mut self, now_ms: u64) {
        let here = |(key, pair): (&P, &Pair)| pair.mine.is_some().then(|| (key.clone(), pair.theirs));
        let keys: Vec<_> = self.suspects.iter().filter_map(here).collect();
        if keys.is_empty() {
            self.on_with_the_rest(now_ms);
        } else {
            self.ask(Step::Send, now_ms, |_, question| Effect::Send { question, keys });
        }
    }

    /// The other owner has merged `count` objects.
    pub fn sent(&mut self, question: u64, count: usize, now_ms: u64) {
        if self.is_awaited(question, Step::Send) {
            self.done.sent += count;
            self.on_with_the_rest(now_ms);
        }
    }

    fn on_with_the_rest(&mut self, now_ms: u64) {
        self.suspects.clear();
        if self.at_end { self.step = Step::End } else { self.ask_digests(now_ms) }
    }

    /// The other owner is silent or refuses, or a write to disk failed. A later comparison starts over.
    pub fn refused(&mut self, question: u64) {
        if question == self.question && self.step != Step::Rest {
            self.break_off();
        }
    }

    fn break_off(&mut self) {
        (self.step, self.broken, self.todo) = (Step::End, true, None);
        self.suspects.clear();
    }

    pub fn poll_effect(&mut self) -> Option<Effect<P>> {
        self.todo.take()
    }

    #[must_use]
    pub fn poll_timeout(&self) -> u64 {
        self.until_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if now_ms < self.until_ms {
            return;
        }
        match self.step {
            Step::Rest => {
                let keys = self.suspects.keys().cloned().collect();
                self.ask(Step::LookAgain, now_ms, |_, question| Effect::LookAgain { question, keys });
            }
            Step::End => {}
            Step::Leaves | Step::Digests | Step::LookAgain | Step::Bring | Step::Send => self.break_off(),
        }
    }

    /// The keys found to differ so far, in order.
    pub fn suspects(&self) -> impl Iterator<Item = (&P, &Pair)> {
        self.suspects.iter()
    }

    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.step == Step::End
    }

    /// `None` unless the comparison ran to its end.
    #[must_use]
    pub fn outcome(&self) -> Option<Ended> {
        (self.has_ended() && !self.broken).then_some(self.done)
    }
}
