//! Schedules anti-entropy. Two owners (replicas) of a partition exchange Merkle roots. From these
//! roots, this module decides when the owners compare the partition key by key. It also records how
//! long their copies have differed.

use std::collections::BTreeMap;

use super::{CompareMode, CompareTotals, MerkleRoot, starts_comparison};
use ringfort_base::id::{NodeId, PartitionId};

/// The interval between comparisons of a partition that is written constantly. Its Merkle roots
/// differ even if nothing is wrong, because the owners compute them at different moments.
pub const BUSY_COMPARISON_INTERVAL_MS: u64 = 10_000;
/// While a partition is written constantly and its roots keep differing, one in this many
/// comparisons is [`CompareMode::Thorough`].
pub const THOROUGH_COMPARISON_PERIOD: u32 = 64;
/// A comparison that reads at least this many pages of key fingerprints (hashes) is expensive. If
/// it is aborted or finds nothing to repair, a backoff delays the next comparison.
pub const LONG_SEARCH_PAGES: u32 = 16;
const BACKOFF_MS_MAX: u64 = 3_600_000;
/// After this long without a root from the other owner, it is unknown whether the copies differ.
pub const UNCOMPARED_AFTER_MS: u64 = 60_000;

/// The result of comparing this node's copy of one partition with one other owner's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyState {
    /// When the roots last matched.
    pub last_matched_ms: Option<u64>,
    /// Since when the copies have had a difference that writes in flight do not explain.
    pub differs_since_ms: Option<u64>,
    /// When the roots last differed.
    last_differed_ms: u64,
    /// When differing roots last arrived after a gap of at least [`UNCOMPARED_AFTER_MS`].
    /// `pairs_differing_for` ignores the time before this, so that an owner's downtime does not
    /// count.
    exchange_resumed_ms: u64,
    /// When the last comparison ended.
    last_compared_ms: Option<u64>,
    /// The number of completed comparisons since the roots last matched.
    comparison_count: u32,
    backoff_ms: u64,
    backoff_until_ms: u64,
    is_comparing: bool,
}

/// The [`CopyState`] of every (partition, other owner) pair.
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
        local_node: NodeId,
        peer: NodeId,
        partition: PartitionId,
        (local_root, remote_root): (MerkleRoot, MerkleRoot),
        now_ms: u64,
    ) -> Option<CompareMode> {
        let state = self.pairs.entry((partition, peer)).or_default();
        if local_root.hash == remote_root.hash {
            if let Some(since_ms) = state.differs_since_ms {
                self.last_difference_duration_ms = Some(now_ms.saturating_sub(since_ms));
            }
            *state = CopyState {
                last_matched_ms: Some(now_ms),
                is_comparing: state.is_comparing,
                ..CopyState::default()
            };
            return None;
        }

        if now_ms >= state.last_differed_ms + UNCOMPARED_AFTER_MS {
            state.exchange_resumed_ms = now_ms;
        }
        state.last_differed_ms = now_ms;

        // A root is settled if its partition has had no recent writes. Writes in flight then cannot
        // explain the difference.
        let are_both_settled = local_root.is_settled && remote_root.is_settled;
        if are_both_settled {
            state.differs_since_ms.get_or_insert(now_ms);
        }

        let is_due = are_both_settled
            || state
                .last_compared_ms
                .max(state.last_matched_ms)
                .is_none_or(|last_checked_ms| {
                    now_ms >= last_checked_ms + BUSY_COMPARISON_INTERVAL_MS
                });
        if !is_due
            || now_ms < state.backoff_until_ms
            || state.is_comparing
            || !starts_comparison(local_node, peer, partition)
        {
            return None;
        }

        state.is_comparing = true;
        if are_both_settled {
            Some(CompareMode::Settled)
        } else if (state.comparison_count + 1).is_multiple_of(THOROUGH_COMPARISON_PERIOD) {
            Some(CompareMode::Thorough)
        } else {
            Some(CompareMode::Busy)
        }
    }

    /// Records that a comparison has found a lasting difference, and is searching for the keys that
    /// differ.
    pub fn record_search_started(&mut self, peer: NodeId, partition: PartitionId, now_ms: u64) {
        if let Some(state) = self.pairs.get_mut(&(partition, peer)) {
            state.differs_since_ms.get_or_insert(now_ms);
        }
    }

    /// Records the end of a comparison that has read `page_count` pages of fingerprints. `totals`
    /// is `None` if the comparison was aborted.
    pub fn record_comparison_ended(
        &mut self,
        peer: NodeId,
        partition: PartitionId,
        totals: Option<CompareTotals>,
        page_count: u32,
        now_ms: u64,
    ) {
        let Some(state) = self.pairs.get_mut(&(partition, peer)) else {
            return;
        };
        state.is_comparing = false;

        if page_count >= LONG_SEARCH_PAGES
            && totals.is_none_or(|totals| totals.differing_key_count == 0)
        {
            state.backoff_ms =
                (2 * state.backoff_ms).clamp(BUSY_COMPARISON_INTERVAL_MS, BACKOFF_MS_MAX);
            state.backoff_until_ms = now_ms + state.backoff_ms;
        }

        if totals.is_some() {
            state.last_compared_ms = Some(now_ms);
            state.comparison_count += 1;
            if page_count == 0 {
                // The roots differed only because of writes in flight.
                state.differs_since_ms = None;
                state.backoff_ms = 0;
            }
        }
    }

    /// Forgets the pairs for which `should_keep` returns false, unless they are being compared.
    pub fn retain(&mut self, mut should_keep: impl FnMut(PartitionId, NodeId) -> bool) {
        self.pairs.retain(|(partition, peer), state| {
            state.is_comparing || should_keep(*partition, *peer)
        });
    }

    pub fn copy_states(&self) -> impl Iterator<Item = (PartitionId, NodeId, &CopyState)> {
        self.pairs
            .iter()
            .map(|((partition, peer), state)| (*partition, *peer, state))
    }

    /// Returns the pairs that have differed for at least `min_duration_ms` while both owners were
    /// exchanging roots.
    pub fn pairs_differing_for(
        &self,
        min_duration_ms: u64,
        now_ms: u64,
    ) -> Vec<(PartitionId, NodeId)> {
        let lasting_differences = self.pairs.iter().filter(|(_, state)| {
            now_ms < state.last_differed_ms + UNCOMPARED_AFTER_MS
                && state.differs_since_ms.is_some_and(|since_ms| {
                    now_ms >= since_ms.max(state.exchange_resumed_ms) + min_duration_ms
                })
        });
        lasting_differences.map(|(pair, _)| *pair).collect()
    }

    /// How long the most recently repaired difference lasted.
    pub fn last_difference_duration_ms(&self) -> Option<u64> {
        self.last_difference_duration_ms
    }
}
