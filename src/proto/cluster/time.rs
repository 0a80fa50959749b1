//! Derives the cluster's time from the wall clocks of the nodes that own data.
//!
//! While a majority of the clocks agree, the time is their median. Otherwise it is disputed, and
//! only its bounds are known. A deadline is then set by the latest clock and checked against the
//! earliest, so that nothing happens early.

use crate::mutant::Mutant;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;

/// How far clocks may differ and still agree, if all clocks are known. Clocks without NTP drift
/// apart by minutes a year, which must not stop a cluster. A wrong time zone is off by at least 30
/// minutes, and is still detected.
const DRIFT_MS_MAX: u64 = 25 * 60_000;
/// The longest expected delay of a gossiped clock report. A node uses its own clock as the
/// cluster's time while that clock is within this distance of the median.
pub const REPORT_LAG_MS: u64 = 1000;
/// The usual delay of a clock report. A node timestamps versions with its own clock only while that
/// clock is within this distance of the median.
const TIMESTAMP_TOLERANCE_MS: u64 = 2;

/// How far one report may lower the estimate of a peer's clock, if a delay can explain the
/// difference.
const REPORT_STEP_BACK_MS: u64 = 10;

/// Two reports that are behind the estimate are attributed to the same backward step of the clock
/// if their lags differ by at most this much.
const SAME_STEP_MS: u64 = 100;

/// Distinguishes a backward step of a peer's clock from a report that was delayed, for example
/// because either node was paused. Mistaking a delay for a step would give new versions timestamps
/// below those of acknowledged versions.
#[derive(Debug, Default)]
pub struct ClockReportFilter {
    /// The clock time in the previous report.
    previous_report_ms: u64,
    /// How far the latest reports were behind the estimate, and when the first of them arrived.
    lag: Option<(u64, u64)>,
}

impl ClockReportFilter {
    /// Returns the estimate of the peer's clock after a report. `expected_ms` is the estimate
    /// before the report, and `now_ms` is the local steady time.
    pub fn estimate(&mut self, expected_ms: Option<u64>, reported_ms: u64, now_ms: u64) -> u64 {
        let previous_report_ms = std::mem::replace(&mut self.previous_report_ms, reported_ms);
        let earlier_lag = self.lag.take();
        let Some(expected_ms) = expected_ms else {
            return reported_ms;
        };

        // A delay can only make a report too low, so prefer the higher value.
        let behind_ms = expected_ms.saturating_sub(reported_ms);
        if behind_ms <= REPORT_LAG_MS {
            return reported_ms.max(expected_ms.saturating_sub(REPORT_STEP_BACK_MS));
        }

        // Reports arrive in order, so a delay cannot explain a report that is below its
        // predecessor.
        if reported_ms < previous_report_ms {
            return reported_ms;
        }

        // Delayed reports arrive in a burst with shrinking lags, whereas a step causes the same lag
        // in every report. So accept a lag only once it has persisted.
        match earlier_lag {
            Some((earlier_lag_ms, since_ms))
                if earlier_lag_ms.abs_diff(behind_ms) <= SAME_STEP_MS =>
            {
                if now_ms.saturating_sub(since_ms) >= REPORT_LAG_MS {
                    return reported_ms;
                }
                self.lag = earlier_lag;
            }
            Some(_) | None => self.lag = Some((behind_ms, now_ms)),
        }
        expected_ms
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterTime {
    /// The agreed time, or the earliest clock in a dispute.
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

    /// Derives the time from `clocks_ms`, the known clocks among the `node_count` nodes that own
    /// data. Returns `None` if too few clocks are known to reveal a wrong clock.
    pub fn from_clocks(own_ms: u64, clocks_ms: Vec<u64>, node_count: usize) -> Option<Self> {
        Self::derive_preferring_own_clock(own_ms, clocks_ms, node_count, REPORT_LAG_MS)
    }

    /// Returns the time for the timestamps that order new versions. All nodes must agree on it as
    /// closely as they can: a write that never reached a quorum can surface later, and only its
    /// timestamp keeps it from replacing what was written meanwhile.
    ///
    /// If the clocks disagree, the latest clock is used, because a wrong clock is usually behind,
    /// after a power cut has reset it.
    pub fn version_clock_ms(own_ms: u64, clocks_ms: Vec<u64>, node_count: usize) -> u64 {
        if Mutant::StampByTheOwnClock.is_on() {
            return own_ms;
        }
        Self::derive_preferring_own_clock(own_ms, clocks_ms, node_count, TIMESTAMP_TOLERANCE_MS)
            .map_or(own_ms, Self::latest_ms)
    }

    fn derive_preferring_own_clock(
        own_ms: u64,
        mut clocks_ms: Vec<u64>,
        node_count: usize,
        own_clock_tolerance_ms: u64,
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

        // The median of all clocks is stable. The median of a subset would jump when the missing
        // nodes return, so a subset must agree more closely.
        let is_stable = clocks_ms.len() == node_count && node_count > 2;
        let tolerance_ms = if is_stable {
            DRIFT_MS_MAX
        } else {
            millis(CLOCK_SKEW_MAX)
        };

        if clocks_ms
            .windows(clocks_ms.len() / 2 + 1)
            .all(|majority| spread_ms(majority) > tolerance_ms)
        {
            return Some(Self {
                now_ms: clocks_ms.first().copied().unwrap_or(own_ms),
                uncertainty_ms: spread_ms(&clocks_ms),
            });
        }

        let median_ms = *clocks_ms.get((clocks_ms.len() - 1) / 2)?;
        if own_ms.abs_diff(median_ms) <= own_clock_tolerance_ms {
            Some(Self::agreed(own_ms))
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
    fn bounds(clocks: &[u64], node_count: usize) -> Option<[u64; 2]> {
        let time = ClusterTime::from_clocks(
            0,
            clocks.iter().map(|minutes| minutes * 60_000).collect(),
            node_count,
        )?;
        Some([time.now_ms, time.latest_ms()].map(|ms| ms / 60_000))
    }

    #[test]
    fn a_majority_outvotes_a_wrong_clock_and_tolerates_drift() {
        assert_eq!(bounds(&[500], 1), Some([500, 500]));
        assert_eq!(bounds(&[500, 500], 3), Some([500, 500]));
        assert_eq!(bounds(&[500, 380, 500], 3), Some([500, 500]));
        assert_eq!(bounds(&[490, 500, 510], 3), Some([500, 500]));
    }

    #[test]
    fn without_a_majority_only_the_bounds_are_known() {
        assert_eq!(bounds(&[500], 3), None);
        assert_eq!(bounds(&[500, 499], 3), Some([499, 500]));
        assert_eq!(bounds(&[500, 620, 740], 3), Some([500, 740]));
        assert_eq!(bounds(&[380, 380, 500, 500], 4), Some([380, 500]));
    }

    #[test]
    fn timestamps_use_the_median_even_if_the_local_clock_is_only_slightly_off() {
        let stamp_ms = |own_ms| {
            super::ClusterTime::version_clock_ms(own_ms, vec![own_ms, 90_000_000, 90_000_000], 3)
        };
        assert_eq!(
            [90_000_900, 89_999_100, 1, 176_400_000].map(stamp_ms),
            [90_000_000; 4]
        );
        assert_eq!(
            super::ClusterTime::version_clock_ms(1, vec![1, 90_000_000], 3),
            90_000_000,
            "a dispute"
        );
    }

    /// Feeds reports to a filter, each as (arrival time, lag behind the true time). Returns the
    /// error of the estimate after each report.
    fn errors_ms<const N: usize>(reports: [(u64, i64); N]) -> [i64; N] {
        const EPOCH_MS: u64 = 1_700_000_000_000;
        let mut filter = super::ClockReportFilter::default();
        filter.estimate(None, EPOCH_MS, 0);

        let mut error_ms = 0;
        reports.map(|(now_ms, behind_ms)| {
            let true_ms = EPOCH_MS + now_ms;
            let expected_ms = true_ms.saturating_add_signed(error_ms);
            let reported_ms = true_ms.saturating_add_signed(-behind_ms);
            let estimate_ms = filter.estimate(Some(expected_ms), reported_ms, now_ms);
            error_ms = estimate_ms.cast_signed() - true_ms.cast_signed();
            error_ms
        })
    }

    #[test]
    fn a_late_report_barely_moves_the_estimate_but_a_jump_does() {
        let error_after_report = |behind_ms| errors_ms([(5000, behind_ms)])[0];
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
        assert_eq!(errors_ms(reports), [0; 5]);
    }

    #[test]
    fn a_small_step_back_counts_once_it_has_persisted() {
        let reports = [(5000, 3000), (5200, 3000), (10_000, 3000)];
        assert_eq!(errors_ms(reports), [0, 0, -3000]);
    }
}
