//! Anti-entropy finds and repairs the keys on which two owners of a partition differ. [`ledger`]
//! decides whom to compare with and when. [`ReplicaComparison`] runs one comparison, without I/O.
//! Its caller limits the rate and accesses the data.
//!
//! The owners first compare Merkle roots, of many partitions in one request. They then compare the
//! leaves under differing roots (`merkle`), and the fingerprints (hashes of the stored objects) of
//! the keys in differing leaves. A difference is checked again after a pause. While the partition
//! is being written, a key is repaired only if neither side has changed it during the pause, so
//! writes that are still on their way are not mistaken for faults. A repair merges in both
//! directions and never overwrites.
//!
//! For each partition, the same owner of a pair always starts the comparison
//! ([`starts_comparison`]), so a pair never compares a partition twice at once.
//!
//! Source: DeCandia 2007 §4.7.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::{Difference, SearchScope};
use ringfort_base::id::{NodeId, PartitionId};

pub mod heals;
pub mod ledger;

#[cfg(test)]
mod tests;

/// The pause before a difference is checked again. It outlasts a write in flight, which waits up to
/// a second for an owner to respond.
pub const RECHECK_DELAY_MS: u64 = 2_000;
/// How long the other owner may take for one response.
pub const RESPONSE_TIMEOUT_MS: u64 = 2_000;
/// The pause between two samples. A sample is one comparison of the Merkle leaves.
pub const SAMPLE_INTERVAL_MS: u64 = 1_000;
/// The leaves are sampled again after this many pages of fingerprints, because hinted handoff (the
/// delivery of writes that an owner missed) may have removed the difference meanwhile.
const PAGES_PER_SAMPLE: u32 = 4;
/// Once this many differing keys are held in memory, they are repaired before the search continues.
pub const DIFFERING_KEYS_MAX: usize = 2_000;

/// Whether `me`, rather than `other`, starts the comparisons of a partition between the two owners.
pub fn starts_comparison(me: NodeId, other: NodeId, partition: PartitionId) -> bool {
    // The two nodes alternate by partition, so each starts half of the comparisons.
    let lower_id_starts =
        me.0.wrapping_add(other.0)
            .wrapping_add(u64::from(partition.0))
            % 2
            == 0;
    me != other && (me < other) == lower_id_starts
}

/// A node's Merkle root of a partition, over the buckets that the other node also owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MerkleRoot {
    pub hash: u64,
    /// Whether the partition has had no recent writes, so that no write should be in flight.
    pub is_settled: bool,
}

/// Which differing leaves a comparison searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareMode {
    /// All differing leaves, because no writes are in flight.
    Settled,
    /// The leaves whose difference is the same in two samples. A write that reaches both owners
    /// does not change the difference.
    Busy,
    /// The leaves that differ in both of two samples, by any amount. This finds a fault that `Busy`
    /// misses because another key in its leaf always has a write in flight.
    Thorough,
}

/// The fingerprints of one key on two owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FingerprintPair {
    pub mine: Option<u64>,
    pub theirs: Option<u64>,
}

/// An action that the caller performs for a [`ReplicaComparison`]. `P` is the type of the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExchangeEffect<P> {
    /// Ask for the other owner's trees, and compare them with the local trees. Pass the result to
    /// [`ReplicaComparison::handle_leaves`].
    RequestLeaves {
        /// The request's number, which the response repeats.
        request_id: u64,
    },
    /// Ask for a page of fingerprints in this scope, and read the local fingerprints of the same
    /// key range. Pass both to [`ReplicaComparison::handle_fingerprints`].
    RequestFingerprints {
        request_id: u64,
        scope: SearchScope,
        /// The key after which the page begins, or `None` for the first page.
        after: Option<P>,
    },
    /// Read the current fingerprints of these keys on both owners, and pass them to
    /// [`ReplicaComparison::handle_recheck`].
    Recheck {
        request_id: u64,
        /// Sorted in ascending order.
        keys: Vec<P>,
    },
    /// Fetch and merge these objects. Call [`ReplicaComparison::handle_fetched`] when they are
    /// durable.
    Fetch {
        request_id: u64,
        /// Sorted in ascending order.
        keys: Vec<P>,
    },
    /// Send the current local objects that differ from the other owner's, then call
    /// [`ReplicaComparison::handle_sent`].
    Send {
        request_id: u64,
        /// Each key with the other owner's fingerprint.
        keys: Vec<(P, Option<u64>)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ComparePhase {
    Leaves,
    BetweenSamples,
    Fingerprints,
    BeforeRecheck,
    Recheck,
    Fetch,
    Send,
    End,
}

/// The totals of a completed comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompareTotals {
    /// The keys that still differed at the recheck.
    pub differing_keys: usize,
    /// Fetched objects that changed the local copy.
    pub fetched_objects: usize,
    /// Objects that the other owner merged.
    pub sent_objects: usize,
}

/// One comparison of one partition with one other owner.
#[derive(Debug)]
pub struct ReplicaComparison<P> {
    phase: ComparePhase,
    request_id: u64,
    deadline_ms: u64,
    mode: CompareMode,
    /// The leaves that still differ, or `None` before the first sample.
    difference: Option<Difference>,
    pages: u32,
    /// The last key whose fingerprints were compared.
    cursor: Option<P>,
    is_last_page: bool,
    /// The keys that differ, and await their recheck or repair.
    differing_keys: BTreeMap<P, FingerprintPair>,
    totals: CompareTotals,
    is_aborted: bool,
    pending_effect: Option<ExchangeEffect<P>>,
}

impl<P: Clone + Ord> ReplicaComparison<P> {
    #[must_use]
    pub fn begin(mode: CompareMode, now_ms: u64) -> Self {
        let phase = ComparePhase::Leaves;
        let deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        let pending_effect = Some(ExchangeEffect::RequestLeaves { request_id: 1 });
        Self {
            phase,
            request_id: 1,
            deadline_ms,
            mode,
            difference: None,
            pages: 0,
            cursor: None,
            is_last_page: false,
            differing_keys: BTreeMap::new(),
            totals: CompareTotals::default(),
            is_aborted: false,
            pending_effect,
        }
    }

    fn request(
        &mut self,
        phase: ComparePhase,
        now_ms: u64,
        build_effect: impl FnOnce(&Self, u64) -> ExchangeEffect<P>,
    ) {
        self.phase = phase;
        self.request_id += 1;
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.pending_effect = Some(build_effect(self, self.request_id));
    }

    fn is_awaited(&self, request_id: u64, phase: ComparePhase) -> bool {
        request_id == self.request_id && phase == self.phase
    }

    /// Handles a sample of the difference between the owners' trees.
    pub fn handle_leaves(&mut self, request_id: u64, mut sample: Difference, now_ms: u64) {
        if !self.is_awaited(request_id, ComparePhase::Leaves) {
            return;
        }

        match &self.difference {
            Some(earlier) if self.mode == CompareMode::Busy && self.pages == 0 => {
                sample.keep_unchanged(earlier)
            }
            Some(earlier) => sample.keep_common(earlier),
            None => {}
        }
        if sample.is_empty() {
            self.phase = ComparePhase::End;
            return;
        }

        let is_first_sample = self.difference.replace(sample).is_none();
        if is_first_sample && self.mode != CompareMode::Settled {
            (self.phase, self.deadline_ms) =
                (ComparePhase::BetweenSamples, now_ms + SAMPLE_INTERVAL_MS);
        } else {
            self.request_fingerprints(now_ms);
        }
    }

    fn request_leaves(&mut self, now_ms: u64) {
        self.request(ComparePhase::Leaves, now_ms, |_, request_id| {
            ExchangeEffect::RequestLeaves { request_id }
        });
    }

    fn request_next_page(&mut self, now_ms: u64) {
        if self.pages.is_multiple_of(PAGES_PER_SAMPLE) {
            self.request_leaves(now_ms)
        } else {
            self.request_fingerprints(now_ms)
        }
    }

    fn request_fingerprints(&mut self, now_ms: u64) {
        self.request(ComparePhase::Fingerprints, now_ms, |this, request_id| {
            ExchangeEffect::RequestFingerprints {
                request_id,
                scope: this
                    .difference
                    .as_ref()
                    .map(Difference::search_scope)
                    .unwrap_or_default(),
                after: this.cursor.clone(),
            }
        });
    }

    /// Handles both owners' fingerprints from the requested key up to `last_key`, which is `None`
    /// at the end of the partition.
    pub fn handle_fingerprints(
        &mut self,
        request_id: u64,
        mine: impl IntoIterator<Item = (P, u64)>,
        theirs: impl IntoIterator<Item = (P, u64)>,
        last_key: Option<P>,
        now_ms: u64,
    ) {
        if !self.is_awaited(request_id, ComparePhase::Fingerprints) {
            return;
        }

        let mut page: BTreeMap<P, FingerprintPair> = mine
            .into_iter()
            .map(|(key, mine)| {
                let pair = FingerprintPair {
                    mine: Some(mine),
                    theirs: None,
                };
                (key, pair)
            })
            .collect();
        for (key, theirs) in theirs {
            page.entry(key)
                .or_insert(FingerprintPair {
                    mine: None,
                    theirs: None,
                })
                .theirs = Some(theirs);
        }
        self.differing_keys.extend(
            page.into_iter()
                .filter(|(_, pair)| pair.mine != pair.theirs),
        );

        self.pages += 1;
        self.is_last_page = last_key.is_none();
        self.cursor = last_key.or(self.cursor.take());

        if !self.is_last_page && self.differing_keys.len() < DIFFERING_KEYS_MAX {
            return self.request_next_page(now_ms);
        }
        if self.differing_keys.is_empty() {
            return self.continue_search(now_ms);
        }
        (self.phase, self.deadline_ms) = (ComparePhase::BeforeRecheck, now_ms + RECHECK_DELAY_MS);
    }

    /// Handles the current fingerprints of the keys that differed.
    pub fn handle_recheck(
        &mut self,
        request_id: u64,
        fingerprints: &BTreeMap<P, FingerprintPair>,
        now_ms: u64,
    ) {
        if !self.is_awaited(request_id, ComparePhase::Recheck) {
            return;
        }

        // If one side has changed, that write may still be on its way to the other side, so the key
        // is skipped. In a partition without recent writes, the change is usually a repair by a
        // third owner. No node forwards such a repair, so the key is still repaired here.
        let is_settled = self.mode == CompareMode::Settled;
        self.differing_keys.retain(|key, pair| {
            let Some(current) = fingerprints.get(key) else {
                return false;
            };
            let is_unchanged = std::mem::replace(pair, *current) == *current;
            is_unchanged || (is_settled && current.mine != current.theirs)
        });
        self.totals.differing_keys += self.differing_keys.len();

        let keys: Vec<P> = self
            .differing_keys
            .iter()
            .filter(|(_, pair)| pair.theirs.is_some())
            .map(|(key, _)| key.clone())
            .collect();
        if keys.is_empty() {
            self.send_differing_objects(now_ms);
        } else {
            self.request(ComparePhase::Fetch, now_ms, |_, request_id| {
                ExchangeEffect::Fetch { request_id, keys }
            });
        }
    }

    /// Records that the fetched objects are merged and durable. `changed_count` is how many of them
    /// changed the local copy.
    pub fn handle_fetched(&mut self, request_id: u64, changed_count: usize, now_ms: u64) {
        if self.is_awaited(request_id, ComparePhase::Fetch) {
            self.totals.fetched_objects += changed_count;
            self.send_differing_objects(now_ms);
        }
    }

    fn send_differing_objects(&mut self, now_ms: u64) {
        let keys: Vec<_> = self
            .differing_keys
            .iter()
            .filter(|(_, pair)| pair.mine.is_some())
            .map(|(key, pair)| (key.clone(), pair.theirs))
            .collect();
        if keys.is_empty() {
            self.continue_search(now_ms);
        } else {
            self.request(ComparePhase::Send, now_ms, |_, request_id| {
                ExchangeEffect::Send { request_id, keys }
            });
        }
    }

    /// Records that the other owner has merged `count` objects.
    pub fn handle_sent(&mut self, request_id: u64, count: usize, now_ms: u64) {
        if self.is_awaited(request_id, ComparePhase::Send) {
            self.totals.sent_objects += count;
            self.continue_search(now_ms);
        }
    }

    fn continue_search(&mut self, now_ms: u64) {
        self.differing_keys.clear();
        if self.is_last_page {
            self.phase = ComparePhase::End
        } else {
            self.request_next_page(now_ms)
        }
    }

    /// Aborts the comparison, because the other owner is silent or refuses, or a write to disk
    /// failed. A later comparison starts over.
    pub fn handle_failure(&mut self, request_id: u64) {
        if request_id == self.request_id
            && !matches!(
                self.phase,
                ComparePhase::BeforeRecheck | ComparePhase::BetweenSamples
            )
        {
            self.abort();
        }
    }

    fn abort(&mut self) {
        (self.phase, self.is_aborted, self.pending_effect) = (ComparePhase::End, true, None);
        self.differing_keys.clear();
    }

    pub fn poll_effect(&mut self) -> Option<ExchangeEffect<P>> {
        self.pending_effect.take()
    }

    pub fn poll_timeout(&self) -> u64 {
        self.deadline_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if now_ms < self.deadline_ms {
            return;
        }

        match self.phase {
            ComparePhase::BeforeRecheck => {
                let keys = self.differing_keys.keys().cloned().collect();
                self.request(ComparePhase::Recheck, now_ms, |_, request_id| {
                    ExchangeEffect::Recheck { request_id, keys }
                });
            }
            ComparePhase::BetweenSamples => self.request_leaves(now_ms),
            ComparePhase::End => {}
            ComparePhase::Leaves
            | ComparePhase::Fingerprints
            | ComparePhase::Recheck
            | ComparePhase::Fetch
            | ComparePhase::Send => self.abort(),
        }
    }

    /// The keys found to differ so far, in order.
    pub fn differing_keys(&self) -> impl Iterator<Item = (&P, &FingerprintPair)> {
        self.differing_keys.iter()
    }

    /// Returns how many pages of fingerprints have been compared so far.
    pub fn pages_compared(&self) -> u32 {
        self.pages
    }

    pub fn has_ended(&self) -> bool {
        self.phase == ComparePhase::End
    }

    /// Returns the totals, or `None` unless the comparison ran to its end.
    pub fn outcome(&self) -> Option<CompareTotals> {
        (self.has_ended() && !self.is_aborted).then_some(self.totals)
    }
}
