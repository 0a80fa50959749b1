//! Anti-entropy finds and repairs the keys on which two owners of a partition differ. [`ledger`]
//! decides whom to compare with and when. [`Compare`] runs one comparison. The driver sets the pace
//! and accesses the data.
//!
//! The owners first compare Merkle roots, of many partitions in one request. They then compare the
//! leaves under differing roots (`merkle`), and the fingerprints of the keys in differing leaves. A
//! difference is checked again after a pause. Under writes it is repaired only if neither side has
//! changed, which leaves writes in flight and pending hints alone. A repair merges in both
//! directions and never overwrites.
//!
//! The same owner of a pair always starts ([`asks`]), so a pair never compares a partition twice at
//! once.
//!
//! Source: DeCandia 2007 §4.7.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::{Difference, Scope};
use ringfort_base::id::{NodeId, PartitionId};

pub mod heals;
pub mod ledger;

#[cfg(test)]
mod tests;

/// The pause before a difference is checked again. A write can be in flight for a second before its
/// owner counts as silent.
pub const LOOK_AGAIN_MS: u64 = 2_000;
/// How long the other owner may take for one answer.
pub const ANSWER_MS: u64 = 2_000;
/// The pause between two samples of the leaves.
pub const SAMPLE_AGAIN_MS: u64 = 1_000;
/// A search samples the leaves again after so many pages, because hints may have closed the
/// difference.
const PAGES_PER_SAMPLE: u32 = 4;
/// Differing keys that are repaired before the search continues. They are held in memory meanwhile.
pub const SUSPECTS_MAX: usize = 2_000;

/// Whether this owner starts the comparisons of a partition with `other`.
pub fn asks(me: NodeId, other: NodeId, partition: PartitionId) -> bool {
    // Each node of a pair starts for every second partition.
    let lower =
        me.0.wrapping_add(other.0)
            .wrapping_add(u64::from(partition.0))
            % 2
            == 0;
    me != other && (me < other) == lower
}

/// A node's Merkle root of a partition, over the buckets that the other node also owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    pub sum: u64,
    /// Nothing was written lately, so no write should be in flight.
    pub settled: bool,
}

/// Which differing leaves a comparison searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// All, because no writes are in flight.
    Settled,
    /// Those whose difference is the same in two samples. A write that reaches both owners does not
    /// change it.
    Busy,
    /// Those that differ in two samples. A key that always has a write in flight could hide a fault
    /// in its leaf.
    Thorough,
}

/// The fingerprints of one key on two owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    pub mine: Option<u64>,
    pub theirs: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect<P> {
    /// Ask for the other owner's trees, and compare them with the local ones: [`Compare::leaves`].
    AskLeaves {
        /// The request's number, which the response repeats.
        question: u64,
    },
    /// Ask for a page of fingerprints in this scope, and read the local ones up to its end:
    /// [`Compare::digests`].
    AskDigests {
        question: u64,
        scope: Scope,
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
    BetweenSamples,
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
    mode: Mode,
    /// `None` before the first sample.
    difference: Option<Difference>,
    pages: u32,
    after: Option<P>,
    at_end: bool,
    suspects: BTreeMap<P, Pair>,
    done: Ended,
    broken: bool,
    todo: Option<Effect<P>>,
}

impl<P: Clone + Ord> Compare<P> {
    #[must_use]
    pub fn begin(mode: Mode, now_ms: u64) -> Self {
        let step = Step::Leaves;
        let until_ms = now_ms + ANSWER_MS;
        let todo = Some(Effect::AskLeaves { question: 1 });
        Self {
            step,
            question: 1,
            until_ms,
            mode,
            difference: None,
            pages: 0,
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

    /// Takes a sample of the difference between the owners' trees.
    pub fn leaves(&mut self, question: u64, mut sample: Difference, now_ms: u64) {
        if !self.is_awaited(question, Step::Leaves) {
            return;
        }

        match &self.difference {
            Some(earlier) if self.mode == Mode::Busy && self.pages == 0 => {
                sample.keep_unchanged(earlier)
            }
            Some(earlier) => sample.keep_common(earlier),
            None => {}
        }
        if sample.is_empty() {
            self.step = Step::End;
            return;
        }

        let is_first = self.difference.replace(sample).is_none();
        if is_first && self.mode != Mode::Settled {
            (self.step, self.until_ms) = (Step::BetweenSamples, now_ms + SAMPLE_AGAIN_MS);
        } else {
            self.ask_digests(now_ms);
        }
    }

    fn ask_leaves(&mut self, now_ms: u64) {
        self.ask(Step::Leaves, now_ms, |_, question| Effect::AskLeaves {
            question,
        });
    }

    fn next_page(&mut self, now_ms: u64) {
        if self.pages.is_multiple_of(PAGES_PER_SAMPLE) {
            self.ask_leaves(now_ms)
        } else {
            self.ask_digests(now_ms)
        }
    }

    fn ask_digests(&mut self, now_ms: u64) {
        self.ask(Step::Digests, now_ms, |this, question| Effect::AskDigests {
            question,
            scope: this
                .difference
                .as_ref()
                .map(Difference::scope)
                .unwrap_or_default(),
            after: this.after.clone(),
        });
    }

    /// Takes both owners' fingerprints from the requested key up to `last`. `last` is `None` at the
    /// end of the partition.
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
        let mut page: BTreeMap<P, Pair> = mine
            .into_iter()
            .map(|(key, mine)| {
                (
                    key,
                    Pair {
                        mine: Some(mine),
                        theirs: None,
                    },
                )
            })
            .collect();
        for (key, theirs) in theirs {
            page.entry(key)
                .or_insert(Pair {
                    mine: None,
                    theirs: None,
                })
                .theirs = Some(theirs);
        }
        self.suspects.extend(
            page.into_iter()
                .filter(|(_, pair)| pair.mine != pair.theirs),
        );
        self.pages += 1;
        self.at_end = last.is_none();
        self.after = last.or(self.after.take());
        if !self.at_end && self.suspects.len() < SUSPECTS_MAX {
            return self.next_page(now_ms);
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

        // If one side has changed, that write may still be on its way to the other. In a settled
        // partition the change is usually a repair by a third owner, which nothing passes on.
        let is_settled = self.mode == Mode::Settled;
        self.suspects.retain(|key, pair| {
            let Some(current) = now.get(key) else {
                return false;
            };
            let is_unchanged = std::mem::replace(pair, *current) == *current;
            is_unchanged || (is_settled && current.mine != current.theirs)
        });
        self.done.differing += self.suspects.len();
        let there = |(key, pair): (&P, &Pair)| pair.theirs.is_some().then(|| key.clone());
        let keys: Vec<P> = self.suspects.iter().filter_map(there).collect();
        if keys.is_empty() {
            self.send(now_ms);
        } else {
            self.ask(Step::Bring, now_ms, |_, question| Effect::Bring {
                question,
                keys,
            });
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
        let here =
            |(key, pair): (&P, &Pair)| pair.mine.is_some().then(|| (key.clone(), pair.theirs));
        let keys: Vec<_> = self.suspects.iter().filter_map(here).collect();
        if keys.is_empty() {
            self.on_with_the_rest(now_ms);
        } else {
            self.ask(Step::Send, now_ms, |_, question| Effect::Send {
                question,
                keys,
            });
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
        if self.at_end {
            self.step = Step::End
        } else {
            self.next_page(now_ms)
        }
    }

    /// The other owner is silent or refuses, or a write to disk failed. A later comparison starts
    /// over.
    pub fn refused(&mut self, question: u64) {
        if question == self.question && !matches!(self.step, Step::Rest | Step::BetweenSamples) {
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
                self.ask(Step::LookAgain, now_ms, |_, question| Effect::LookAgain {
                    question,
                    keys,
                });
            }
            Step::BetweenSamples => self.ask_leaves(now_ms),
            Step::End => {}
            Step::Leaves | Step::Digests | Step::LookAgain | Step::Bring | Step::Send => {
                self.break_off()
            }
        }
    }

    /// The keys found to differ so far, in order.
    pub fn suspects(&self) -> impl Iterator<Item = (&P, &Pair)> {
        self.suspects.iter()
    }

    /// Pages of fingerprints that were compared so far.
    pub fn pages(&self) -> u32 {
        self.pages
    }

    pub fn has_ended(&self) -> bool {
        self.step == Step::End
    }

    /// `None` unless the comparison ran to its end.
    pub fn outcome(&self) -> Option<Ended> {
        (self.has_ended() && !self.broken).then_some(self.done)
    }
}
