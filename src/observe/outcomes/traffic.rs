//! Sums selected time series into totals of calls, failures and durations per time period. The
//! charts and the fault detection both use these totals.

use std::iter::Sum;

use super::history::{MergedHistory, Point, STEP_S, SlotMeans};
use super::{Measure, Series};

/// The history of request counts and durations of the whole cluster.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    pub counts: MergedHistory,
    /// The summed durations of each series, in milliseconds.
    pub durations: MergedHistory,
    /// How many seconds into the past all machines have recorded durations. The counts may reach
    /// back further, because older releases recorded no durations.
    pub durations_covered_s: u64,
}

/// The totals for a period that is `span_s` seconds long and ended `age_s` seconds ago.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Period {
    pub age_s: u64,
    pub span_s: u64,
    pub calls: f64,
    pub failures: f64,
    /// The number of calls whose duration was recorded.
    timed_calls: f64,
    total_duration_ms: f64,
}

impl Traffic {
    /// All series, sorted.
    pub fn series(&self) -> impl Iterator<Item = &Series> {
        self.counts.series.keys()
    }

    /// The history of the selected counters, newest first.
    pub fn periods(&self, is_selected: &dyn Fn(&Series) -> bool) -> Vec<Period> {
        self.periods_with_failures(is_selected, &Series::is_failure)
    }

    /// The totals of the selected counters over the periods that ended in the last `span_s`
    /// seconds.
    pub fn total(&self, is_selected: &dyn Fn(&Series) -> bool, span_s: u64) -> Period {
        self.periods(is_selected)
            .iter()
            .take_while(|period| period.age_s < span_s)
            .sum()
    }

    /// The history of the sum of the selected gauges, newest first.
    pub fn gauge_points(&self, is_selected: &dyn Fn(&Series) -> bool) -> Vec<Point> {
        self.counts
            .points_of_all_tiers(&sum_series(&self.counts, &|series| {
                series.measure != Measure::Count && is_selected(series)
            }))
    }

    pub(super) fn periods_with_failures(
        &self,
        is_selected: &dyn Fn(&Series) -> bool,
        is_failure: &dyn Fn(&Series) -> bool,
    ) -> Vec<Period> {
        let is_selected = |series: &Series| series.measure == Measure::Count && is_selected(series);
        let call_points = self
            .counts
            .points_of_all_tiers(&sum_series(&self.counts, &is_selected));
        let failure_points = self
            .counts
            .points_of_all_tiers(&sum_series(&self.counts, &|series| {
                is_selected(series) && is_failure(series)
            }));
        // `self.counts` is used deliberately: splitting the durations into its time slots makes the
        // three lists of points line up.
        let duration_points = self
            .counts
            .points_of_all_tiers(&sum_series(&self.durations, &is_selected));

        let to_period = |((call_point, failure_point), duration_point): ((Point, Point), Point)| {
            let step_count = (call_point.span_s / STEP_S) as f64;
            let timed_step_count = if duration_point.value > 0.0
                && call_point.start_age_s() <= self.durations_covered_s
            {
                step_count
            } else {
                0.0
            };
            Period {
                age_s: call_point.age_s,
                span_s: call_point.span_s,
                calls: call_point.value * step_count,
                failures: failure_point.value * step_count,
                timed_calls: call_point.value * timed_step_count,
                total_duration_ms: duration_point.value * timed_step_count,
            }
        };
        call_points
            .into_iter()
            .zip(failure_points)
            .zip(duration_points)
            .map(to_period)
            .collect()
    }
}

fn sum_series(history: &MergedHistory, is_selected: &dyn Fn(&Series) -> bool) -> SlotMeans {
    SlotMeans::sum(
        history
            .series
            .iter()
            .filter(|(series, _)| is_selected(series))
            .map(|(_, means)| means),
    )
}

impl Period {
    /// How many seconds ago the period began.
    pub fn start_age_s(&self) -> u64 {
        self.age_s + self.span_s
    }

    pub fn calls_per_s(&self) -> f64 {
        self.calls / self.span_s.max(1) as f64
    }

    pub fn failures_per_s(&self) -> f64 {
        self.failures / self.span_s.max(1) as f64
    }

    /// The share of the calls that failed, from 0 to 1. It is 0 without calls.
    pub fn failed_share(&self) -> f64 {
        if self.calls > 0.0 {
            self.failures / self.calls
        } else {
            0.0
        }
    }

    /// Formats [`Self::failed_share`] as a percentage. The text is "0 %" only if no call failed,
    /// and "100 %" only if every call failed.
    pub fn failed_percent(&self) -> String {
        match 100.0 * self.failed_share() {
            percent if percent > 0.0 && percent < 1.0 => "under 1 %".to_owned(),
            percent if percent > 99.0 && self.calls - self.failures >= 0.5 => "99 %".to_owned(),
            percent => format!("{percent:.0} %"),
        }
    }

    pub fn mean_duration_ms(&self) -> Option<f64> {
        (self.timed_calls > 0.0).then(|| self.total_duration_ms / self.timed_calls)
    }
}

impl<'p> Sum<&'p Self> for Period {
    fn sum<I: Iterator<Item = &'p Self>>(periods: I) -> Self {
        let add = |left: Self, right: Self| Self {
            age_s: left.age_s.min(right.age_s),
            span_s: left.span_s + right.span_s,
            calls: left.calls + right.calls,
            failures: left.failures + right.failures,
            timed_calls: left.timed_calls + right.timed_calls,
            total_duration_ms: left.total_duration_ms + right.total_duration_ms,
        };
        periods.copied().reduce(add).unwrap_or_default()
    }
}

/// Formats a mean duration.
pub fn format_duration(duration_ms: f64) -> String {
    match duration_ms {
        ..10.0 => format!("{duration_ms:.1} ms"),
        ..1000.0 => format!("{duration_ms:.0} ms"),
        _ => format!("{:.1} s", duration_ms / 1000.0),
    }
}
