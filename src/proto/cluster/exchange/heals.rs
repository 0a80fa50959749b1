//! Estimates when anti-entropy will have repaired the known differences between owners. The
//! estimate is for display only. A repair has these steps:
//!
//! ```text
//! found ─ search ─ pause before the recheck ─ fetch and send ─ no writes ─ next round of roots: equal
//! ```
//!
//! Each step assumes that the whole partition is transferred, so the estimate errs on the long
//! side. A repair takes longer if its comparison fails (a lost response, a full disk), because it
//! restarts only at the next exchange of Merkle roots.

use crate::cluster::exchange::RECHECK_DELAY_MS;
use ringfort_base::limits::{
    ACTIVE_COMPARISONS_MAX, COMPARISONS_AT_ONCE, HANDOFF_BYTES_PER_SECOND,
    ROOT_COMPARISON_INTERVAL, SEARCH_BYTES_PER_SECOND, SETTLED_AFTER,
};
use ringfort_base::time::millis;

/// The differences that await repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog {
    /// The number of differing pairs of a partition and another owner.
    pub pairs: usize,
    /// The total size of the differing partitions, each counted once for every owner that differs.
    pub pair_bytes: u64,
    /// The total size of the differing partitions, each counted once.
    pub bytes: u64,
    /// When the newest difference was found.
    pub since_ms: u64,
}

impl Backlog {
    /// The time until all roots are seen to match, if nothing else fails. `next_round_ms` is the
    /// time until roots are next exchanged.
    pub fn heals_in_ms(&self, now_ms: u64, next_round_ms: u64) -> u64 {
        let repair_ms = self.repair_duration_ms();
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let remaining_ms = match repair_ms.checked_sub(elapsed_ms) {
            Some(remaining_ms) => remaining_ms,
            None => next_round_ms.saturating_add(repair_ms),
        };

        // The end of a repair is noticed only when roots are exchanged, so round up to that time.
        let after_round_ms = remaining_ms.saturating_sub(next_round_ms);
        let round_ms = millis(ROOT_COMPARISON_INTERVAL);
        next_round_ms.saturating_add(after_round_ms.div_ceil(round_ms).saturating_mul(round_ms))
    }

    /// The time from finding a difference until its repair has settled.
    fn repair_duration_ms(&self) -> u64 {
        let extra_rounds = self.pairs.div_ceil(COMPARISONS_AT_ONCE).saturating_sub(1) as u64;
        let concurrency = self.pairs.clamp(1, ACTIVE_COMPARISONS_MAX) as u64;
        let transfer_ms = |bytes: u64, bytes_per_s: u64| bytes.saturating_mul(1000) / bytes_per_s;
        [
            // Comparisons without a free slot start in a later round.
            extra_rounds.saturating_mul(millis(ROOT_COMPARISON_INTERVAL)),
            RECHECK_DELAY_MS,
            transfer_ms(self.pair_bytes, HANDOFF_BYTES_PER_SECOND * concurrency),
            millis(SETTLED_AFTER),
            transfer_ms(self.bytes, SEARCH_BYTES_PER_SECOND),
        ]
        .into_iter()
        .fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::Backlog;
    use ringfort_base::limits::{HANDOFF_BYTES_PER_SECOND, SEARCH_BYTES_PER_SECOND};

    const SMALL_BACKLOG: Backlog = Backlog {
        pairs: 1,
        pair_bytes: 0,
        bytes: 0,
        since_ms: 1_000,
    };

    #[test]
    fn a_small_difference_is_healed_at_the_first_round_after_its_repair() {
        assert_eq!(
            SMALL_BACKLOG.heals_in_ms(1_000, 5_000),
            5_000,
            "2 s and 1 s fit before it"
        );
        assert_eq!(SMALL_BACKLOG.heals_in_ms(1_000, 2_500), 7_500);
        assert_eq!(
            SMALL_BACKLOG.heals_in_ms(3_000, 3_000),
            3_000,
            "part of it is done"
        );
    }

    #[test]
    fn more_bytes_and_more_pairs_take_longer() {
        let bytes = 10 * SEARCH_BYTES_PER_SECOND;
        let large = Backlog {
            pair_bytes: 10 * HANDOFF_BYTES_PER_SECOND,
            bytes,
            ..SMALL_BACKLOG
        };
        assert_eq!(
            large.heals_in_ms(1_000, 5_000),
            25_000,
            "23 s, and up to a round"
        );
        let four_pairs = Backlog { pairs: 4, ..large };
        assert_eq!(
            four_pairs.heals_in_ms(1_000, 5_000),
            20_000,
            "four work at a time"
        );
        let many_pairs = Backlog {
            pairs: 512,
            ..SMALL_BACKLOG
        };
        assert_eq!(
            many_pairs.heals_in_ms(1_000, 5_000),
            40_000,
            "eight times as many as have a place at a time"
        );
        let largest = Backlog {
            pairs: usize::MAX,
            pair_bytes: u64::MAX,
            bytes: u64::MAX,
            since_ms: 0,
        };
        assert!(largest.heals_in_ms(0, 0) > 0);
    }

    #[test]
    fn an_overdue_repair_is_assumed_to_restart_at_the_next_round() {
        assert_eq!(
            SMALL_BACKLOG.heals_in_ms(4_000, 2_000),
            2_000,
            "now it should be"
        );
        assert_eq!(
            SMALL_BACKLOG.heals_in_ms(60_000, 2_000),
            7_000,
            "the next round begins, the one behind it finds it done"
        );
    }
}
