//! Derives the cluster's time from the wall clocks of the nodes that own data.
//!
//! While a majority of the clocks agree, the time is their median. Otherwise it is disputed, and
//! only its bounds are known. A deadline is then set by the latest clock and checked against the
//! earliest, so that nothing happens early.

use crate::mutant::Mutant;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;

/// Clocks without NTP drift apart by minutes a year, which must not stop a site. A wrong time zone
/// is at least 30 minutes.
const DRIFT_MS_MAX: u64 = 25 * 60_000;
/// Clock reports arrive by gossip up to this late. A node prefers its own clock while that is this
/// close to the median.
pub const REPORT_LAG_MS: u64 = 1000;
/// The usual delay of a clock report. A node stamps versions by its own clock only while that is
/// this close to the median.
const STAMP_TOLERANCE_MS: u64 = 2;

/// How far one report may turn a peer's clock back, if a delay can explain the difference.
const REPORT_STEP_BACK_MS: u64 = 10;

/// Two reports that are behind by amounts this close may show the same step of a clock.
const SAME_STEP_MS: u64 = 100;

/// Tells a step of a peer's clock from a report that was delayed, as by a freeze of either node.
/// Taking a delay for a step would stamp new versions in the past, below acknowledged ones.
#[derive(Debug, Default)]
pub struct ReportFilter {
    /// The clock in the previous report.
    previous_ms: u64,
    /// How far the latest reports were behind the estimate, and when the first of them arrived.
    behind: Option<(u64, u64)>,
}

impl ReportFilter {
    /// Estimates the peer's clock after a report. `expected_ms` is the estimate before it, and
    /// `now_ms` is steady time.
    pub fn estimate(&mut self, expected_ms: Option<u64>, reported_ms: u64, now_ms: u64) -> u64 {
        let previous_ms = std::mem::replace(&mut self.previous_ms, reported_ms);
        let earlier = self.behind.take();
        let Some(expected_ms) = expected_ms else {
            return reported_ms;
        };

        // A delay only ever makes a report too low, so the higher estimate is the better one.
        let behind_ms = expected_ms.saturating_sub(reported_ms);
        if behind_ms <= REPORT_LAG_MS {
            return reported_ms.max(expected_ms.saturating_sub(REPORT_STEP_BACK_MS));
        }

        // Reports arrive in order, so no delay explains one that is below its predecessor.
        if reported_ms < previous_ms {
            return reported_ms;
        }

        // A backlog arrives all at once, whereas a step persists.
        match earlier {
            Some((earlier_ms, since_ms)) if earlier_ms.abs_diff(behind_ms) <= SAME_STEP_MS => {
                if now_ms.saturating_sub(since_ms) >= REPORT_LAG_MS {
                    return reported_ms;
                }
                self.behind = earlier;
            }
            Some(_) | None => self.behind = Some((behind_ms, now_ms)),
        }
        expected_ms
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterTime {
    /// The agreed time, or the earliest clock in a dispute.
    pub now_ms: u64,
    /// How much later than `now_ms` the time may be. It is 0 unless the time is disputed.
    pub doubt_ms: u64,
}

impl ClusterTime {
    pub fn agreed(now_ms: u64) -> Self {
        Self {
            now_ms,
            doubt_ms: 0,
        }
    }

    /// Derives the time from `known_ms`, the clocks of some of the `voters`. Returns `None` if they
    /// are too few to reveal a wrong one.
    pub fn of(own_ms: u64, known_ms: Vec<u64>, voters: usize) -> Option<Self> {
        Self::preferring_own(own_ms, known_ms, voters, REPORT_LAG_MS)
    }

    /// The time that orders new versions. All nodes must agree on it as closely as they can: a
    /// write that never reached a quorum can surface later, and only its stamp keeps it from
    /// replacing what was written meanwhile.
    ///
    /// In a dispute it is the latest clock, because the usual wrong clock is one that a power cut
    /// has reset.
    pub fn stamp_ms(own_ms: u64, known_ms: Vec<u64>, voters: usize) -> u64 {
        if Mutant::StampByTheOwnClock.is_on() {
            return own_ms;
        }
        Self::preferring_own(own_ms, known_ms, voters, STAMP_TOLERANCE_MS)
            .map_or(own_ms, Self::latest_ms)
    }

    fn preferring_own(
        own_ms: u64,
        mut known_ms: Vec<u64>,
        voters: usize,
        within_ms: u64,
    ) -> Option<Self> {
        if known_ms.len() < voters.min(2) {
            return None;
        }

        known_ms.sort_unstable();
        let spread_ms = |clocks: &[u64]| {
            clocks
                .last()
                .zip(clocks.first())
                .map_or(0, |(last, first)| last - first)
        };

        // The median of all clocks is stable. That of only some jumps when the others return.
        let is_stable = known_ms.len() == voters && voters > 2;
        let tolerance_ms = if is_stable {
            DRIFT_MS_MAX
        } else {
            millis(CLOCK_SKEW_MAX)
        };

        if known_ms
            .windows(known_ms.len() / 2 + 1)
            .all(|majority| spread_ms(majority) > tolerance_ms)
        {
            return Some(Self {
                now_ms: known_ms.first().copied().unwrap_or(own_ms),
                doubt_ms: spread_ms(&known_ms),
            });
        }

        let median_ms = *known_ms.get((known_ms.len() - 1) / 2)?;
        if own_ms.abs_diff(median_ms) <= within_ms {
            Some(Self::agreed(own_ms))
        } else {
            Some(Self::agreed(median_ms))
        }
    }

    pub fn latest_ms(self) -> u64 {
        self.now_ms.saturating_add(self.doubt_ms)
    }

    /// Whether a TTL that begins now would outlast any outcome of the dispute.
    pub fn can_measure(self, ttl_ms: u64) -> bool {
        self.doubt_ms < ttl_ms
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterTime;

    /// The bounds of the time, with all clocks in minutes.
    fn bounds(known: &[u64], voters: usize) -> Option<[u64; 2]> {
        let time = ClusterTime::of(
            0,
            known.iter().map(|minutes| minutes * 60_000).collect(),
            voters,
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
    fn versions_are_stamped_by_the_median_even_if_the_own_clock_is_only_a_little_off() {
        let stamp_ms =
            |own_ms| super::ClusterTime::stamp_ms(own_ms, vec![own_ms, 90_000_000, 90_000_000], 3);
        assert_eq!(
            [90_000_900, 89_999_100, 1, 176_400_000].map(stamp_ms),
            [90_000_000; 4]
        );
        assert_eq!(
            super::ClusterTime::stamp_ms(1, vec![1, 90_000_000], 3),
            90_000_000,
            "a dispute"
        );
    }

    /// The errors of the estimates for reports that arrive at these times, and are so far behind.
    fn errors_ms<const N: usize>(reports: [(u64, i64); N]) -> [i64; N] {
        const EPOCH_MS: u64 = 1_700_000_000_000;
        let mut filter = super::ReportFilter::default();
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
    fn a_late_report_hardly_moves_a_clock_and_a_jump_does() {
        let after = |behind_ms| errors_ms([(5000, behind_ms)])[0];
        assert_eq!([-700, 5, 800, 10_000].map(after), [700, -5, -10, -10_000]);
    }

    #[test]
    fn the_backlog_of_a_freeze_moves_no_clock() {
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
