//! Derives the cluster's time from the wall clocks of the nodes that own data.
//!
//! While a majority of the clocks agree, the cluster's time is the median clock. Without such a
//! majority the time is *disputed*, and only a lower and an upper bound are known. Deadlines are
//! then computed from the latest clock and checked against the earliest clock, so that none expires
//! early.

use crate::mutant::Mutant;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;

/// The largest difference at which clocks still agree, if there are at least three nodes and all
/// their clocks are known. Otherwise the stricter `CLOCK_SKEW_MAX` applies.
///
/// This limit tolerates clocks without NTP, which drift apart by minutes a year. It still detects a
/// wrong time zone, which is off by at least 30 minutes.
const DRIFT_MS_MAX: u64 = 25 * 60_000;
/// The longest expected delay of a gossiped clock report. A node uses its local clock as the
/// cluster's time if that clock is at most this far from the median.
pub const REPORT_DELAY_MS_MAX: u64 = 1000;
/// A node timestamps writes with its local clock only if that clock is at most this far from the
/// median. 2 ms is the usual delay of a clock report.
const TIMESTAMP_TOLERANCE_MS: u64 = 2;

/// Limits how much a slightly late report lowers this node's estimate of a peer's clock. A report
/// is slightly late if it is at most `REPORT_DELAY_MS_MAX` behind the estimate.
const ESTIMATE_DECREASE_MS_MAX: u64 = 10;

/// A report's *lag* is how far it is behind the estimate of the peer's clock. If the lags of two
/// reports differ by at most this much, both are attributed to the same backward clock step.
const SAME_STEP_TOLERANCE_MS: u64 = 100;

/// Distinguishes a backward step of a peer's clock from a delayed report. A report can be delayed
/// because either node was paused, for example. Mistaking a delay for a step would set the
/// cluster's time back, so that new writes would get lower timestamps than acknowledged ones.
#[derive(Debug, Default)]
pub struct ClockReportFilter {
    /// The clock time in the previous report.
    previous_report_ms: u64,
    /// A lag that may be a backward clock step: its size, and the monotonic time at which it was
    /// first seen. Both are in milliseconds.
    suspected_step: Option<(u64, u64)>,
}

impl ClockReportFilter {
    /// Processes a report, and returns the new estimate of the peer's clock. `expected_ms` is the
    /// estimate without this report. `monotonic_ms` is this node's monotonic time.
    pub fn estimate(
        &mut self,
        expected_ms: Option<u64>,
        reported_ms: u64,
        monotonic_ms: u64,
    ) -> u64 {
        let previous_report_ms = std::mem::replace(&mut self.previous_report_ms, reported_ms);
        let earlier_step = self.suspected_step.take();
        let Some(expected_ms) = expected_ms else {
            return reported_ms;
        };

        // A delay can only make a report too low. So accept a higher report at once, but let a
        // slightly lower report reduce the estimate only a little.
        let lag_ms = expected_ms.saturating_sub(reported_ms);
        if lag_ms <= REPORT_DELAY_MS_MAX {
            return reported_ms.max(expected_ms.saturating_sub(ESTIMATE_DECREASE_MS_MAX));
        }

        // The caller passes reports in the order in which they were sent. So a report below the
        // previous one means that the peer's clock has stepped back.
        if reported_ms < previous_report_ms {
            return reported_ms;
        }

        // Delayed reports arrive in a burst with shrinking lags. A backward step causes the same
        // lag in every report. So treat a lag as a step only once it has persisted.
        match earlier_step {
            Some((earlier_lag_ms, first_seen_ms))
                if earlier_lag_ms.abs_diff(lag_ms) <= SAME_STEP_TOLERANCE_MS =>
            {
                if monotonic_ms.saturating_sub(first_seen_ms) >= REPORT_DELAY_MS_MAX {
                    return reported_ms;
                }
                self.suspected_step = earlier_step;
            }
            Some(_) | None => self.suspected_step = Some((lag_ms, monotonic_ms)),
        }
        expected_ms
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterTime {
    /// The agreed time. If the time is disputed, this is the earliest clock.
    pub now_ms: u64,
    /// How much later than `now_ms` the time may be. It is 0 unless the time is disputed.
    pub uncertainty_ms: u64,
}

impl ClusterTime {
    pub fn agreed(now_ms: u64) -> Self {
        Self {
            now_ms,
            uncertainty_ms: 0,
        }
    }

    /// Derives the cluster's time. `node_count` is the number of nodes that own data, and
    /// `clocks_ms` has one entry for each such node whose clock is known. Returns `None` if too few
    /// clocks are known to detect a wrong clock.
    pub fn from_clocks(local_ms: u64, clocks_ms: Vec<u64>, node_count: usize) -> Option<Self> {
        Self::derive_preferring_local_clock(local_ms, clocks_ms, node_count, REPORT_DELAY_MS_MAX)
    }

    /// Returns the timestamp for a new version of a value. All nodes must agree on this time as
    /// closely as possible, because it orders the versions. For example, a write that never reached
    /// a quorum can reappear later. Only its older timestamp keeps it from replacing newer writes.
    ///
    /// If the time is disputed, returns the latest clock. That clock is the most likely to be
    /// right, because a wrong clock has usually been reset by a power cut and is behind. If too few
    /// clocks are known, returns `local_ms`.
    pub fn version_timestamp_ms(local_ms: u64, clocks_ms: Vec<u64>, node_count: usize) -> u64 {
        if Mutant::StampByTheOwnClock.is_on() {
            return local_ms;
        }
        Self::derive_preferring_local_clock(local_ms, clocks_ms, node_count, TIMESTAMP_TOLERANCE_MS)
            .map_or(local_ms, Self::latest_ms)
    }

    fn derive_preferring_local_clock(
        local_ms: u64,
        mut clocks_ms: Vec<u64>,
        node_count: usize,
        local_tolerance_ms: u64,
    ) -> Option<Self> {
        if clocks_ms.len() < node_count.min(2) {
            return None;
        }

        clocks_ms.sort_unstable();
        let spread_ms = |clocks: &[u64]| {
            clocks
                .last()
                .zip(clocks.first())
                .map_or(0, |(last, first)| last - first)
        };

        // If some clocks are unknown, the median can jump when their nodes return. To keep that
        // jump small, the known clocks must then agree more closely.
        let is_median_stable = clocks_ms.len() == node_count && node_count > 2;
        let tolerance_ms = if is_median_stable {
            DRIFT_MS_MAX
        } else {
            millis(CLOCK_SKEW_MAX)
        };

        if clocks_ms
            .windows(clocks_ms.len() / 2 + 1)
            .all(|majority| spread_ms(majority) > tolerance_ms)
        {
            return Some(Self {
                now_ms: clocks_ms.first().copied().unwrap_or(local_ms),
                uncertainty_ms: spread_ms(&clocks_ms),
            });
        }

        let median_ms = *clocks_ms.get((clocks_ms.len() - 1) / 2)?;
        if local_ms.abs_diff(median_ms) <= local_tolerance_ms {
            Some(Self::agreed(local_ms))
        } else {
            Some(Self::agreed(median_ms))
        }
    }

    pub fn latest_ms(self) -> u64 {
        self.now_ms.saturating_add(self.uncertainty_ms)
    }

    /// Whether a TTL that begins now is longer than the uncertainty of the time.
    pub fn can_measure_ttl(self, ttl_ms: u64) -> bool {
        self.uncertainty_ms < ttl_ms
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterTime;

    /// Returns the earliest and the latest possible time. All times are in minutes.
    fn time_bounds(clocks: &[u64], node_count: usize) -> Option<[u64; 2]> {
        let time = ClusterTime::from_clocks(
            0,
            clocks.iter().map(|minutes| minutes * 60_000).collect(),
            node_count,
        )?;
        Some([time.now_ms, time.latest_ms()].map(|ms| ms / 60_000))
    }

    #[test]
    fn a_majority_outvotes_a_wrong_clock_and_tolerates_drift() {
        assert_eq!(time_bounds(&[500], 1), Some([500, 500]));
        assert_eq!(time_bounds(&[500, 500], 3), Some([500, 500]));
        assert_eq!(time_bounds(&[500, 380, 500], 3), Some([500, 500]));
        assert_eq!(time_bounds(&[490, 500, 510], 3), Some([500, 500]));
    }

    #[test]
    fn without_a_majority_only_the_bounds_are_known() {
        assert_eq!(time_bounds(&[500], 3), None);
        assert_eq!(time_bounds(&[500, 499], 3), Some([499, 500]));
        assert_eq!(time_bounds(&[500, 620, 740], 3), Some([500, 740]));
        assert_eq!(time_bounds(&[380, 380, 500, 500], 4), Some([380, 500]));
    }

    #[test]
    fn timestamps_use_the_median_even_if_the_local_clock_is_only_slightly_off() {
        let timestamp_ms = |local_ms| {
            super::ClusterTime::version_timestamp_ms(
                local_ms,
                vec![local_ms, 90_000_000, 90_000_000],
                3,
            )
        };
        assert_eq!(
            [90_000_900, 89_999_100, 1, 176_400_000].map(timestamp_ms),
            [90_000_000; 4]
        );
        assert_eq!(
            super::ClusterTime::version_timestamp_ms(1, vec![1, 90_000_000], 3),
            90_000_000,
            "a dispute"
        );
    }

    /// Feeds reports to a filter. Each report is a pair: its arrival time, and its lag behind the
    /// true time. Returns the estimate's error after each report.
    fn estimate_errors_ms<const N: usize>(reports: [(u64, i64); N]) -> [i64; N] {
        const START_MS: u64 = 1_700_000_000_000;
        let mut filter = super::ClockReportFilter::default();
        filter.estimate(None, START_MS, 0);

        let mut error_ms = 0;
        reports.map(|(arrival_ms, lag_ms)| {
            let true_ms = START_MS + arrival_ms;
            let expected_ms = true_ms.saturating_add_signed(error_ms);
            let reported_ms = true_ms.saturating_add_signed(-lag_ms);
            let estimate_ms = filter.estimate(Some(expected_ms), reported_ms, arrival_ms);
            error_ms = estimate_ms.cast_signed() - true_ms.cast_signed();
            error_ms
        })
    }

    #[test]
    fn a_delayed_report_barely_moves_the_estimate_but_a_clock_jump_moves_it_fully() {
        let error_after_report = |lag_ms| estimate_errors_ms([(5000, lag_ms)])[0];
        assert_eq!(
            [-700, 5, 800, 10_000].map(error_after_report),
            [700, -5, -10, -10_000]
        );
    }

    #[test]
    fn a_burst_of_delayed_reports_does_not_move_the_estimate() {
        let reports = [
            (5000, 3000),
            (5001, 2950),
            (5002, 1500),
            (5400, 0),
            (20_000, 3000),
        ];
        assert_eq!(estimate_errors_ms(reports), [0; 5]);
    }

    #[test]
    fn a_small_backward_step_is_accepted_once_it_has_persisted() {
        let reports = [(5000, 3000), (5200, 3000), (10_000, 3000)];
        assert_eq!(estimate_errors_ms(reports), [0, 0, -3000]);
    }
}
