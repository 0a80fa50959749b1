//! Estimates when anti-entropy will have repaired the known differences between the owners of
//! partitions. Owners find differences by exchanging Merkle roots in periodic rounds. The estimate
//! is for display only. A repair has these steps:
//!
//! ```text
//! roots differ → find the differing keys → pause → compare those keys again
//!   → exchange their values → quiet period → roots match in the next round
//! ```
//!
//! The pause lets writes in flight arrive. The quiet period is the time without writes after which
//! a Merkle root is considered stable.
//!
//! The estimate is usually too high, because it assumes that each step handles the whole partition.
//! It is too low if a comparison fails, because the repair then restarts in the next round.

use crate::cluster::exchange::RECHECK_DELAY_MS;
use ringfort_base::limits::{
    ACTIVE_COMPARISONS_MAX, HANDOFF_BYTES_PER_SECOND, PARTITION_QUIET_AFTER,
    PENDING_COMPARISONS_MAX, REPAIR_SCAN_BYTES_PER_SECOND, ROOT_COMPARISON_INTERVAL,
};
use ringfort_base::time::millis;

/// The differences that await repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairBacklog {
    /// The number of (partition, other owner) pairs whose copies differ.
    pub pair_count: usize,
    /// The sum of the partition sizes over those pairs. A partition that differs on two other
    /// owners counts twice.
    pub pair_bytes: u64,
    /// The total size of the differing partitions, each counted once.
    pub partition_bytes: u64,
    /// When the newest difference was found.
    pub last_found_ms: u64,
}

impl RepairBacklog {
    /// Estimates the time until a round finds that all roots match, assuming no further failure.
    /// `until_next_round_ms` is the time until the next exchange of roots.
    pub fn time_to_repair_ms(&self, now_ms: u64, until_next_round_ms: u64) -> u64 {
        let repair_ms = self.repair_duration_ms();
        let elapsed_ms = now_ms.saturating_sub(self.last_found_ms);
        let remaining_ms = match repair_ms.checked_sub(elapsed_ms) {
            Some(remaining_ms) => remaining_ms,
            None => until_next_round_ms.saturating_add(repair_ms),
        };

        // The end of a repair is noticed only when roots are exchanged, so round up to that time.
        let remaining_after_round_ms = remaining_ms.saturating_sub(until_next_round_ms);
        let round_interval_ms = millis(ROOT_COMPARISON_INTERVAL);
        until_next_round_ms.saturating_add(
            remaining_after_round_ms
                .div_ceil(round_interval_ms)
                .saturating_mul(round_interval_ms),
        )
    }

    /// The time from finding a difference until the end of the quiet period after its repair.
    fn repair_duration_ms(&self) -> u64 {
        let extra_rounds = self
            .pair_count
            .div_ceil(PENDING_COMPARISONS_MAX)
            .saturating_sub(1) as u64;
        let concurrency = self.pair_count.clamp(1, ACTIVE_COMPARISONS_MAX) as u64;
        let duration_at_rate_ms =
            |bytes: u64, bytes_per_s: u64| bytes.saturating_mul(1000) / bytes_per_s;
        [
            // Only `PENDING_COMPARISONS_MAX` comparisons start per round. The rest wait.
            extra_rounds.saturating_mul(millis(ROOT_COMPARISON_INTERVAL)),
            RECHECK_DELAY_MS,
            duration_at_rate_ms(self.pair_bytes, HANDOFF_BYTES_PER_SECOND * concurrency),
            millis(PARTITION_QUIET_AFTER),
            duration_at_rate_ms(self.partition_bytes, REPAIR_SCAN_BYTES_PER_SECOND),
        ]
        .into_iter()
        .fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::RepairBacklog;
    use ringfort_base::limits::{HANDOFF_BYTES_PER_SECOND, REPAIR_SCAN_BYTES_PER_SECOND};

    const SMALL_BACKLOG: RepairBacklog = RepairBacklog {
        pair_count: 1,
        pair_bytes: 0,
        partition_bytes: 0,
        last_found_ms: 1_000,
    };

    #[test]
    fn the_estimate_is_rounded_up_to_the_first_round_after_the_repair() {
        assert_eq!(
            SMALL_BACKLOG.time_to_repair_ms(1_000, 5_000),
            5_000,
            "2 s and 1 s fit before it"
        );
        assert_eq!(SMALL_BACKLOG.time_to_repair_ms(1_000, 2_500), 7_500);
        assert_eq!(
            SMALL_BACKLOG.time_to_repair_ms(3_000, 3_000),
            3_000,
            "part of it is done"
        );
    }

    #[test]
    fn more_bytes_and_more_pairs_take_longer() {
        let partition_bytes = 10 * REPAIR_SCAN_BYTES_PER_SECOND;
        let large_backlog = RepairBacklog {
            pair_bytes: 10 * HANDOFF_BYTES_PER_SECOND,
            partition_bytes,
            ..SMALL_BACKLOG
        };
        assert_eq!(
            large_backlog.time_to_repair_ms(1_000, 5_000),
            25_000,
            "23 s, and up to a round"
        );
        let four_pairs = RepairBacklog {
            pair_count: 4,
            ..large_backlog
        };
        assert_eq!(
            four_pairs.time_to_repair_ms(1_000, 5_000),
            20_000,
            "four work at a time"
        );
        let many_pairs = RepairBacklog {
            pair_count: 512,
            ..SMALL_BACKLOG
        };
        assert_eq!(
            many_pairs.time_to_repair_ms(1_000, 5_000),
            40_000,
            "eight times as many as have a place at a time"
        );
        let largest_backlog = RepairBacklog {
            pair_count: usize::MAX,
            pair_bytes: u64::MAX,
            partition_bytes: u64::MAX,
            last_found_ms: 0,
        };
        assert!(largest_backlog.time_to_repair_ms(0, 0) > 0);
    }

    #[test]
    fn an_overdue_repair_is_assumed_to_restart_at_the_next_round() {
        assert_eq!(
            SMALL_BACKLOG.time_to_repair_ms(4_000, 2_000),
            2_000,
            "now it should be"
        );
        assert_eq!(
            SMALL_BACKLOG.time_to_repair_ms(60_000, 2_000),
            7_000,
            "the next round begins, the one behind it finds it done"
        );
    }
}
