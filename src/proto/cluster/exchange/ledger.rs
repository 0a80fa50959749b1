//! Schedules anti-entropy: decides from their Merkle roots when two owners compare a partition key
//! by key, and records since when their copies have differed.

use std::collections::BTreeMap;

use super::{CompareMode, CompareTotals, MerkleRoot, starts_comparison};
use ringfort_base::id::{NodeId, PartitionId};

/// The interval between comparisons of a partition that is written constantly. The owners compute
/// their Merkle roots at different moments, so those differ even if nothing is wrong.
pub const BUSY_COMPARISON_INTERVAL_MS: u64 = 10_000;
/// While the roots keep differing, one in this many comparisons is [`CompareMode::Thorough`].
pub const THOROUGH_COMPARISON_PERIOD: u32 = 64;
/// A comparison that reads at least this many pages of key fingerprints and repairs nothing is
/// repeated only after a backoff.
pub const LONG_SEARCH_PAGES: u32 = 16;
const BACKOFF_MS_MAX: u64 = 3_600_000;
/// After this long without a root from the other owner, it is unknown whether the copies differ.
pub const UNCOMPARED_AFTER_MS: u64 = 60_000;

/// The state of one partition with respect to one other owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyState {
    /// When the roots last matched.
    pub last_matched_ms: Option<u64>,
    /// Since when the copies have differed by more than writes in flight.
    pub differs_since_ms: Option<u64>,
    /// When the roots last differed.
    last_differed_ms: u64,
    /// When the roots first differed after the last pause in their exchange, during which the other
    /// owner was absent.
    resumed_ms: u64,
    /// When the last comparison ended.
    last_compared_ms: Option<u64>,
    /// Complete comparisons since the roots last matched.
    comparison_count: u32,
    backoff_ms: u64,
    not_before_ms: u64,
    is_comparing: bool,
}

/// The [`CopyState`] of every partition and other owner.
#[derive(Debug, Default)]
pub struct ComparisonLedger {
    pairs: BTreeMap<(PartitionId, NodeId), CopyState>,
    last_difference_duration_ms: Option<u64>,
}

impl ComparisonLedger {
    /// Records the Merkle roots of both owners. Returns the mode of the comparison that the caller
    /// must start, if any, and marks that comparison as running.
    pub fn record_roots(
        &mut self,
        me: NodeId,
        other: NodeId,
        partition: PartitionId,
        (mine, theirs): (MerkleRoot, MerkleRoot),
        now_ms: u64,
    ) -> Option<CompareMode> {
        let copy = self.pairs.entry((partition, other)).or_default();
        if mine.hash == theirs.hash {
            if let Some(since_ms) = copy.differs_since_ms {
                self.last_difference_duration_ms = Some(now_ms.saturating_sub(since_ms));
            }
            *copy = CopyState {
                last_matched_ms: Some(now_ms),
                is_comparing: copy.is_comparing,
                ..CopyState::default()
            };
            return None;
        }

        if now_ms >= copy.last_differed_ms + UNCOMPARED_AFTER_MS {
            copy.resumed_ms = now_ms;
        }
        copy.last_differed_ms = now_ms;

        let settled = mine.is_settled && theirs.is_settled;
        if settled {
            copy.differs_since_ms.get_or_insert(now_ms);
        }

        let is_due = settled
            || copy
                .last_compared_ms
                .max(copy.last_matched_ms)
                .is_none_or(|last_checked_ms| {
                    now_ms >= last_checked_ms + BUSY_COMPARISON_INTERVAL_MS
                });
        if !is_due
            || now_ms < copy.not_before_ms
            || copy.is_comparing
            || !starts_comparison(me, other, partition)
        {
            return None;
        }

        copy.is_comparing = true;
        if settled {
            Some(CompareMode::Settled)
        } else if (copy.comparison_count + 1).is_multiple_of(THOROUGH_COMPARISON_PERIOD) {
            Some(CompareMode::Thorough)
        } else {
            Some(CompareMode::Busy)
        }
    }

    /// Records that a comparison has found a lasting difference, and is searching for the keys that
    /// differ.
    pub fn record_search_started(&mut self, other: NodeId, partition: PartitionId, now_ms: u64) {
        if let Some(copy) = self.pairs.get_mut(&(partition, other)) {
            copy.differs_since_ms.get_or_insert(now_ms);
        }
    }

    /// Records the end of a comparison that has read `pages` pages of fingerprints. `totals` is
    /// `None` if it was aborted.
    pub fn record_comparison_ended(
        &mut self,
        other: NodeId,
        partition: PartitionId,
        totals: Option<CompareTotals>,
        pages: u32,
        now_ms: u64,
    ) {
        let Some(copy) = self.pairs.get_mut(&(partition, other)) else {
            return;
        };
        copy.is_comparing = false;

        if pages >= LONG_SEARCH_PAGES && totals.is_none_or(|totals| totals.differing_keys == 0) {
            copy.backoff_ms =
                (2 * copy.backoff_ms).clamp(BUSY_COMPARISON_INTERVAL_MS, BACKOFF_MS_MAX);
            copy.not_before_ms = now_ms + copy.backoff_ms;
        }

        if totals.is_some() {
            copy.last_compared_ms = Some(now_ms);
            copy.comparison_count += 1;
            if pages == 0 {
                // The roots differed only because of writes in flight.
                copy.differs_since_ms = None;
                copy.backoff_ms = 0;
            }
        }
    }

    /// Forgets the pairs for which `should_keep` returns false, unless they are being compared.
    pub fn retain(&mut self, mut should_keep: impl FnMut(PartitionId, NodeId) -> bool) {
        self.pairs.retain(|(partition, other), copy| {
            copy.is_comparing || should_keep(*partition, *other)
        });
    }

    pub fn copy_states(&self) -> impl Iterator<Item = (PartitionId, NodeId, &CopyState)> {
        self.pairs
            .iter()
            .map(|((partition, other), copy)| (*partition, *other, copy))
    }

    /// Returns the pairs that have differed for at least `min_duration_ms` while both owners were
    /// exchanging roots.
    pub fn pairs_differing_for(
        &self,
        min_duration_ms: u64,
        now_ms: u64,
    ) -> Vec<(PartitionId, NodeId)> {
        let lasting_differences = self.pairs.iter().filter(|(_, copy)| {
            now_ms < copy.last_differed_ms + UNCOMPARED_AFTER_MS
                && copy.differs_since_ms.is_some_and(|since_ms| {
                    now_ms >= since_ms.max(copy.resumed_ms) + min_duration_ms
                })
        });
        lasting_differences.map(|(pair, _)| *pair).collect()
    }

    /// How long the most recently repaired difference lasted.
    pub fn last_difference_duration_ms(&self) -> Option<u64> {
        self.last_difference_duration_ms
    }
}
