//! Decides when two owners compare a partition, and remembers since when their copies differ.

use std::collections::BTreeMap;

use super::{CompareTotals, Mode, Root, starts_comparison};
use ringfort_base::id::{NodeId, PartitionId};

/// The interval between comparisons of a partition under constant writes. Its roots come from
/// different moments, so they differ even if nothing is wrong.
pub const BUSY_ROOT_MS: u64 = 10_000;
/// While the roots never match, one comparison in so many is [`Mode::Thorough`].
pub const THOROUGH_EVERY: u32 = 64;
/// A search of so many pages is not repeated at once if it repaired nothing.
pub const LONG_SEARCH_PAGES: u32 = 16;
const BACKOFF_MS_MAX: u64 = 3_600_000;
/// After so long without a root from the other owner, it is unknown whether the copies differ.
pub const UNCOMPARED_AFTER_MS: u64 = 60_000;

/// The state of one partition with respect to one other owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyState {
    /// When the roots last matched.
    pub same_ms: Option<u64>,
    /// Since when the copies have differed by more than writes in flight.
    pub differs_since_ms: Option<u64>,
    /// When the roots last differed, and when they first did after the other owner's last absence.
    roots_ms: u64,
    resumed_ms: u64,
    /// When the last comparison ended.
    compared_ms: Option<u64>,
    /// Complete comparisons since the roots last matched.
    comparisons: u32,
    backoff_ms: u64,
    not_before_ms: u64,
    comparing: bool,
}

/// The [`CopyState`] of every partition and other owner.
#[derive(Debug, Default)]
pub struct Ledger {
    pairs: BTreeMap<(PartitionId, NodeId), CopyState>,
    healed_ms: Option<u64>,
}

impl Ledger {
    /// Records two roots. Returns the comparison to start, if any, which then counts as started.
    pub fn roots(
        &mut self,
        me: NodeId,
        other: NodeId,
        partition: PartitionId,
        (mine, theirs): (Root, Root),
        now_ms: u64,
    ) -> Option<Mode> {
        let copy = self.pairs.entry((partition, other)).or_default();
        if mine.sum == theirs.sum {
            if let Some(since_ms) = copy.differs_since_ms {
                self.healed_ms = Some(now_ms.saturating_sub(since_ms));
            }
            *copy = CopyState {
                same_ms: Some(now_ms),
                comparing: copy.comparing,
                ..CopyState::default()
            };
            return None;
        }

        if now_ms >= copy.roots_ms + UNCOMPARED_AFTER_MS {
            copy.resumed_ms = now_ms;
        }
        copy.roots_ms = now_ms;

        let settled = mine.settled && theirs.settled;
        if settled {
            copy.differs_since_ms.get_or_insert(now_ms);
        }

        let is_due = settled
            || copy
                .compared_ms
                .max(copy.same_ms)
                .is_none_or(|last| now_ms >= last + BUSY_ROOT_MS);
        if !is_due
            || now_ms < copy.not_before_ms
            || copy.comparing
            || !starts_comparison(me, other, partition)
        {
            return None;
        }

        copy.comparing = true;
        if settled {
            Some(Mode::Settled)
        } else if (copy.comparisons + 1).is_multiple_of(THOROUGH_EVERY) {
            Some(Mode::Thorough)
        } else {
            Some(Mode::Busy)
        }
    }

    /// Records that a comparison has found a lasting difference, and searches for its keys.
    pub fn searching(&mut self, other: NodeId, partition: PartitionId, now_ms: u64) {
        if let Some(copy) = self.pairs.get_mut(&(partition, other)) {
            copy.differs_since_ms.get_or_insert(now_ms);
        }
    }

    /// Records the end of a comparison that has read so many pages. `ended` is `None` if it was
    /// aborted.
    pub fn ended(
        &mut self,
        other: NodeId,
        partition: PartitionId,
        ended: Option<CompareTotals>,
        pages: u32,
        now_ms: u64,
    ) {
        let Some(copy) = self.pairs.get_mut(&(partition, other)) else {
            return;
        };
        copy.comparing = false;

        if pages >= LONG_SEARCH_PAGES && ended.is_none_or(|ended| ended.differing == 0) {
            copy.backoff_ms = (2 * copy.backoff_ms).clamp(BUSY_ROOT_MS, BACKOFF_MS_MAX);
            copy.not_before_ms = now_ms + copy.backoff_ms;
        }

        if ended.is_some() {
            copy.compared_ms = Some(now_ms);
            copy.comparisons += 1;
            if pages == 0 {
                // The roots differed only because of writes in flight.
                copy.differs_since_ms = None;
                copy.backoff_ms = 0;
            }
        }
    }

    /// Forgets the idle pairs that `should_keep` rejects.
    pub fn keep(&mut self, mut should_keep: impl FnMut(PartitionId, NodeId) -> bool) {
        self.pairs
            .retain(|(partition, other), copy| copy.comparing || should_keep(*partition, *other));
    }

    pub fn copies(&self) -> impl Iterator<Item = (PartitionId, NodeId, &CopyState)> {
        self.pairs
            .iter()
            .map(|((partition, other), copy)| (*partition, *other, copy))
    }

    /// The pairs that have differed for at least this long while both owners took part in
    /// comparisons.
    pub fn differing_for(&self, ms: u64, now_ms: u64) -> Vec<(PartitionId, NodeId)> {
        let lasting = self.pairs.iter().filter(|(_, copy)| {
            now_ms < copy.roots_ms + UNCOMPARED_AFTER_MS
                && copy
                    .differs_since_ms
                    .is_some_and(|at| now_ms >= at.max(copy.resumed_ms) + ms)
        });
        lasting.map(|(pair, _)| *pair).collect()
    }

    /// How long the most recently repaired difference lasted.
    pub fn healed_ms(&self) -> Option<u64> {
        self.healed_ms
    }
}
