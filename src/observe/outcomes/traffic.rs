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
    /// How far back all machines have recorded durations. A machine that ran an older release has
    /// counts without durations.
    pub durations_covered_s: u64,
}

/// The totals of `span_s` seconds that ended `age_s` ago.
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
    pub fn periods(&self, select: &dyn Fn(&Series) -> bool) -> Vec<Period> {
        self.periods_with_failures(select, &Series::is_failure)
    }

    /// The totals of the selected counters over the last `span_s` seconds.
    pub fn total(&self, select: &dyn Fn(&Series) -> bool, span_s: u64) -> Period {
        self.periods(select)
            .iter()
            .take_while(|period| period.age_s < span_s)
            .sum()
    }

    /// The history of the sum of the selected gauges, newest first.
    pub fn gauge_points(&self, select: &dyn Fn(&Series) -> bool) -> Vec<Point> {
        self.counts
            .points_of_all_tiers(&sum_series(&self.counts, &|series| {
                series.measure != Measure::Count && select(series)
            }))
    }

    pub(super) fn periods_with_failures(
        &self,
        select: &dyn Fn(&Series) -> bool,
        is_failure: &dyn Fn(&Series) -> bool,
    ) -> Vec<Period> {
        let select = |series: &Series| series.measure == Measure::Count && select(series);
        let calls = self
            .counts
            .points_of_all_tiers(&sum_series(&self.counts, &select));
        let failures = self
            .counts
            .points_of_all_tiers(&sum_series(&self.counts, &|series| {
                select(series) && is_failure(series)
            }));
        // Use the time slots of the counts, so that the three curves line up.
        let times = self
            .counts
            .points_of_all_tiers(&sum_series(&self.durations, &select));

        let period = |((calls, failures), time): ((Point, Point), Point)| {
            let steps = (calls.span_s / STEP_S) as f64;
            let timed_steps = if time.value > 0.0 && calls.start_age_s() <= self.durations_covered_s
            {
                steps
            } else {
                0.0
            };
            Period {
                age_s: calls.age_s,
                span_s: calls.span_s,
                calls: calls.value * steps,
                failures: failures.value * steps,
                timed_calls: calls.value * timed_steps,
                total_duration_ms: time.value * timed_steps,
            }
        };
        calls
            .into_iter()
            .zip(failures)
            .zip(times)
            .map(period)
            .collect()
    }
}

fn sum_series(merged: &MergedHistory, select: &dyn Fn(&Series) -> bool) -> SlotMeans {
    SlotMeans::sum(
        merged
            .series
            .iter()
            .filter(|(series, _)| select(series))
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

    /// [`Self::failed_share`] as a percentage. A share between the extremes is never rounded to 0 %
    /// or 100 %.
    pub fn failed_percent(&self) -> String {
        match 100.0 * self.failed_share() {
            percent if percent > 0.0 && percent < 1.0 => "under 1 %".to_owned(),
            percent if percent > 99.0 && self.calls - self.failures >= 0.5 => "99 %".to_owned(),
            percent => format!("{percent:.0} %"),
        }
    }

    pub fn mean_ms(&self) -> Option<f64> {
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
pub fn duration_text(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        ..1000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1000.0),
    }
}
