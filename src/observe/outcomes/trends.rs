//! Finds trends: the lasting changes in request outcomes that matter to support staff. Each trend
//! is described in a sentence. Improvements, such as fewer failures, are left out.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{MergedHistory, Point, STEP_S, SlotMeans, mean};
use super::shift::{self, DAY_S, Direction, Shift, ShiftDetector};
use super::{JOB_TAKES, Measure, ResultCategory, Series};
use ringfort_base::sort;
use ringfort_proto::resource::{CallerName, Resource};

/// If more tokens than this use the same resource, a fall for a single token is not reported. Each
/// token then probably belongs to one device, which may just be switched off.
const MONITORED_TOKENS_MAX: usize = 3;

/// The minimum number of failures in a flood, which is when a large share of the requests gets the
/// same bad result.
const FLOOD_FAILURES_MIN: f64 = 20.0;
/// The minimum number of misses (requests for items that do not exist) in a flood. The threshold is
/// higher, because misses are often normal.
const FLOOD_MISSES_MIN: f64 = 60.0;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trend {
    pub series: Series,
    /// The kind of change: `rose`, `began`, `fell`, `stopped`, `fails`, `slowed`, or `floods` for a
    /// result that most requests get.
    pub change: &'static str,
    pub text: String,
    pub resources: Vec<Resource>,
    /// The change began this long ago, give or take `uncertainty_s`.
    pub age_s: u64,
    pub uncertainty_s: u64,
}

/// Finds the lasting changes of counters and gauges, the most informative first.
pub fn find_trends(merged: &MergedHistory) -> Vec<Trend> {
    let mut trends: Vec<Trend> = merged
        .series
        .iter()
        .filter_map(|(series, means)| series_trend(merged, series, means))
        .collect();
    trends.extend(trends_across_callers(merged, &trends));

    // Report a new kind of successful result only if another series of the same activity and
    // component has fallen, as when redirects get a new target.
    let fallen_series: Vec<Series> = trends
        .iter()
        .filter(|trend| trend.is_fall())
        .map(|trend| trend.series.clone())
        .collect();
    trends.retain(|trend| {
        trend.change != "began"
            || trend.series.result_category() != ResultCategory::Served
            || fallen_series
                .iter()
                .any(|series| series.has_same_object(&trend.series))
    });

    sort::by_key(&mut trends, |trend| {
        (
            trend.series.result_category(),
            !trend.is_fall(),
            std::cmp::Reverse(trend.age_s),
        )
    });
    trends
}

fn series_trend(merged: &MergedHistory, series: &Series, means: &SlotMeans) -> Option<Trend> {
    let series_of_same_object = || {
        merged
            .series
            .iter()
            .filter(|(other, _)| other.has_same_object(series))
    };
    let all_results = SlotMeans::sum(
        series_of_same_object()
            .filter(|(other, _)| other.counts_same_calls_as(series))
            .map(|(_, means)| means),
    );
    let tokens: BTreeSet<&str> = series_of_same_object()
        .map(|(other, _)| other.token.as_str())
        .collect();
    let is_one_of_many_tokens = tokens.len() > MONITORED_TOKENS_MAX && !series.token.contains(':');
    let meaning = series.result_category();

    let detector = |active_s| ShiftDetector {
        merged,
        means,
        measure: series.measure,
        active_s,
    };
    // For a backlog, the zeros before its first entry are a valid baseline. For a request result,
    // the baseline begins only with the first request.
    let in_use_s = if meaning == ResultCategory::Backlog {
        merged.covered_s()
    } else {
        shift::active_s(merged, &all_results)
    };
    let series_active_s = shift::active_s(merged, means);
    let rise = || detector(in_use_s).find_shift(Direction::Up);
    let fall = || detector(series_active_s).find_shift(Direction::Down);

    let shift = match meaning {
        ResultCategory::Failed | ResultCategory::Missed | ResultCategory::Load => rise(),
        ResultCategory::Served if is_one_of_many_tokens => {
            rise().filter(|shift| shift.mean_before > 0.0)
        }
        ResultCategory::Served => fall()
            .filter(|shift| !is_replaced(merged, series, shift))
            .or_else(rise),
        ResultCategory::Backlog => {
            let current_rise = rise().map(|shift| Shift {
                mean_after: mean(merged.points_of_tier(means, 0, 1).first()),
                ..shift
            });
            current_rise.filter(|shift| shift.mean_after > 2.0 * shift.mean_before)
        }
        ResultCategory::Present => fall(),
        ResultCategory::Ignored => None,
    };

    match shift {
        Some(shift) => Some(Trend::from_shift(series, &shift, series_active_s)),
        None => find_flood(merged, series, means, &all_results),
    }
}

/// Whether a fall is harmless because the same clients now use a new token or their own cache.
fn is_replaced(merged: &MergedHistory, series: &Series, fall: &Shift) -> bool {
    // Each job goes to only one worker. A second worker that takes a share of the jobs therefore
    // competes with the first, and does not replace it.
    if series.activity == JOB_TAKES && fall.mean_after > 0.0 {
        return false;
    }

    let may_replace = |other: &Series| {
        other.has_same_object(series)
            && other.detail == series.detail
            && (other.result == series.result || other.result == "not_modified")
    };
    merged
        .series
        .iter()
        .filter(|(other, _)| may_replace(other))
        .any(|(_, means)| {
            let curve = merged.points_of_all_tiers(means);
            let now = mean(curve.iter().filter(|point| point.age_s < fall.age_s));
            let before = mean(curve.iter().filter(|point| {
                (fall.age_s..fall.age_s + fall.uncertainty_s + fall.baseline_s)
                    .contains(&point.age_s)
            }));
            now > 2.0 * before && now - before > 0.6 * (fall.mean_before - fall.mean_after)
        })
}

/// Finds trends that show only in the sum over all callers: many callers stop, or a new caller
/// sends more than all others.
fn trends_across_callers(merged: &MergedHistory, reported_trends: &[Trend]) -> Vec<Trend> {
    let without_caller = |series: &Series| Series {
        token: String::new(),
        ..series.clone()
    };
    let mut sums: BTreeMap<Series, Vec<&SlotMeans>> = BTreeMap::new();
    for (series, means) in merged
        .series
        .iter()
        .filter(|(series, _)| series.result_category() == ResultCategory::Served)
    {
        sums.entry(without_caller(series)).or_default().push(means);
    }
    sums.retain(|series, caller_means| {
        caller_means.len() > 1
            && !reported_trends
                .iter()
                .any(|trend| without_caller(&trend.series) == *series)
    });

    let trend_of_sum = |(series, caller_means): (Series, Vec<&SlotMeans>)| {
        let means = &SlotMeans::sum(caller_means);
        let detector = ShiftDetector {
            merged,
            means,
            measure: series.measure,
            active_s: shift::active_s(merged, means),
        };
        let shift = detector
            .find_shift(Direction::Down)
            .filter(|shift| !is_replaced(merged, &series, shift))
            .or_else(|| detector.find_shift(Direction::Up))?;

        let mut trend = Trend::from_shift(&series, &shift, detector.active_s);
        let callers = merged
            .series
            .iter()
            .filter(|(other, _)| without_caller(other) == series && !other.token.is_empty());
        let sends_majority = |means: &SlotMeans| {
            mean(merged.points_of_tier(means, 0, 1).iter().take(9)) > shift.mean_after / 2.0
        };
        if let Some((top_caller, _)) = callers
            .into_iter()
            .find(|(_, means)| shift.direction == Direction::Up && sends_majority(means))
        {
            trend.text += &format!(" Most come from {}.", CallerName(&top_caller.token));
            trend
                .resources
                .push(CallerName(&top_caller.token).resource());
        }
        Some(trend)
    };
    sums.into_iter().filter_map(trend_of_sum).collect()
}

/// Finds a flood: a failure or a miss that a large share of the requests gets. No change of rate is
/// required, so this also finds clients that have failed since their first request.
fn find_flood(
    merged: &MergedHistory,
    series: &Series,
    means: &SlotMeans,
    all_results: &SlotMeans,
) -> Option<Trend> {
    let (share_min, count_min) = match series.result_category() {
        // A client that tries to create a key before each update normally fails half of its writes.
        ResultCategory::Failed if series.result == "condition_failed" => (0.6, FLOOD_FAILURES_MIN),
        ResultCategory::Failed => (0.45, FLOOD_FAILURES_MIN),
        // Misses that began more than a day ago count as normal polling for an item that seldom
        // exists.
        ResultCategory::Missed if shift::active_s(merged, means) < DAY_S => {
            (0.95, FLOOD_MISSES_MIN)
        }
        ResultCategory::Missed
        | ResultCategory::Backlog
        | ResultCategory::Present
        | ResultCategory::Served
        | ResultCategory::Load
        | ResultCategory::Ignored => {
            return None;
        }
    };

    // The latest consecutive points in which the result has at least `share_min` of all results.
    let run_at_resolution = |(tier, slots_per_point)| -> Vec<(Point, Point)> {
        let pairs = merged
            .points_of_tier(means, tier, slots_per_point)
            .into_iter()
            .zip(merged.points_of_tier(all_results, tier, slots_per_point));
        pairs
            .take_while(|(point, all_results)| {
                point.value > 0.0 && point.value >= share_min * all_results.value
            })
            .collect()
    };
    let total_count = |run: &[(Point, Point)]| {
        run.iter()
            .map(|(point, _)| point.value * (point.span_s / STEP_S) as f64)
            .sum::<f64>()
    };

    // Each pair selects a resolution: a tier of the history, and the number of its time slots per
    // point. The points span 30 s, 2 min, 5 min and 1 h.
    let runs = [(0, 3), (0, 12), (1, 1), (2, 1)].map(run_at_resolution);
    let is_ongoing = !runs[0].is_empty()
        || (!runs[1].is_empty() && total_count(runs[1].get(..1)?) < FLOOD_FAILURES_MIN);
    let lasting_runs = runs
        .iter()
        .filter(|run| is_ongoing && run.len() >= 3 && total_count(run) >= count_min);
    let run = lasting_runs.max_by_key(|run| run.last().map(|(oldest, _)| oldest.age_s))?;
    let (oldest, _) = run.last()?;

    let mean_per_step = mean(run.iter().map(|(point, _)| point));
    let percent = 100.0 * mean_per_step / mean(run.iter().map(|(_, all_results)| all_results));
    let (rate, unit) = format_with_unit(series.measure, mean_per_step, mean_per_step);

    // These activities have no other results, so their share would always be 100 %.
    let share_text = if matches!(
        series.result.as_str(),
        "no_room" | "no_such_path" | "no_such_method"
    ) {
        String::new()
    } else {
        format!(", {percent:.0} % of all")
    };
    let text = format!(
        "{} {}: {rate}{unit}{share_text}.",
        series.subject(),
        series.result_phrase()
    );
    Some(Trend {
        series: series.clone(),
        resources: series.resources(),
        change: "floods",
        text,
        // A coarse slot may begin before the history does.
        age_s: oldest.start_age_s().min(merged.covered_s()),
        uncertainty_s: oldest.span_s,
    })
}

impl Trend {
    fn from_shift(series: &Series, shift: &Shift, active_s: u64) -> Self {
        let larger_value = shift.mean_before.max(shift.mean_after);
        let (before, unit) = format_with_unit(series.measure, shift.mean_before, larger_value);
        let (now, _) = format_with_unit(series.measure, shift.mean_after, larger_value);
        let is_count = series.measure == Measure::Count;
        let description = series.describe();

        let (change, text) = match shift.direction {
            Direction::Down if shift.mean_after == 0.0 && is_count => (
                "stopped",
                format!("{description} have stopped. There were {before}{unit}."),
            ),
            Direction::Down => (
                "fell",
                format!("{description} fell from {before} to {now}{unit}."),
            ),
            Direction::Up if active_s <= shift.age_s + shift.uncertainty_s && is_count => (
                "began",
                format!(
                    "{} now {}: {now}{unit}.",
                    series.subject(),
                    series.result_phrase()
                ),
            ),
            Direction::Up => (
                "rose",
                format!("{description} rose from {before} to {now}{unit}."),
            ),
        };

        Self {
            series: series.clone(),
            resources: series.resources(),
            change,
            text,
            age_s: shift.age_s,
            uncertainty_s: shift.uncertainty_s,
        }
    }

    pub(super) fn is_fall(&self) -> bool {
        matches!(self.change, "fell" | "stopped")
    }
}

/// Formats a mean per sampling step as a number and its unit. The unit is chosen to suit
/// `larger_value`, so that two compared values get the same unit.
fn format_with_unit(measure: Measure, per_step: f64, larger_value: f64) -> (String, &'static str) {
    let (factor, unit) = match measure {
        Measure::Count if measure.in_display_unit(larger_value) >= 5.0 => (1.0, " a minute"),
        Measure::Count if measure.in_display_unit(larger_value) * 60.0 >= 5.0 => (60.0, " an hour"),
        Measure::Count => (1440.0, " a day"),
        Measure::Level | Measure::ClusterLevel => (1.0, ""),
    };
    (
        format!("{:.0}", measure.in_display_unit(per_step) * factor),
        unit,
    )
}
