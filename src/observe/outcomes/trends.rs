//! Finds trends: the lasting changes in request outcomes that matter to support staff. Each trend
//! is described in a sentence. Improvements, such as fewer failures, are omitted.
//!
//! A series is the history of one counter or gauge. Its "object" is the component that it concerns,
//! such as a bucket. A step is one sampling interval of ten seconds.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{MergedHistory, Point, STEP_S, SlotMeans, mean};
use super::shift::{self, DAY_S, Direction, Shift, ShiftDetector};
use super::{JOB_TAKES, Measure, ResultCategory, Series, SeriesResult};
use ringfort_base::sort;
use ringfort_proto::resource::{CallerLabel, Resource};

/// A fall in one access token's requests is reported only if at most this many tokens use the
/// resource. With more tokens, each token probably belongs to a single device, and a fall may just
/// mean that this device was switched off.
const MONITORED_TOKENS_MAX: usize = 3;

/// A high share of failures is reported only if it comprises at least this many failures.
const HIGH_SHARE_FAILURES_MIN: f64 = 20.0;
/// Like `HIGH_SHARE_FAILURES_MIN`, for misses (requests for items that do not exist). It is higher,
/// because misses are often normal.
const HIGH_SHARE_MISSES_MIN: f64 = 60.0;

ringfort_base::api_enum! {
    pub enum ChangeKind {
        Rose = "rose",
        Began = "began",
        Fell = "fell",
        Stopped = "stopped",
        /// A large share of the requests gets the same failure or miss.
        Floods = "floods",
        Fails = "fails",
        Slowed = "slowed",
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trend {
    pub series: Series,
    pub change: ChangeKind,
    pub text: String,
    pub resources: Vec<Resource>,
    /// The change began this long ago, give or take `uncertainty_s`.
    pub age_s: u64,
    pub uncertainty_s: u64,
}

/// Finds the lasting changes of counters and gauges, the most informative first.
pub fn find_trends(history: &MergedHistory) -> Vec<Trend> {
    let mut trends: Vec<Trend> = history
        .series
        .iter()
        .filter_map(|(series, means)| series_trend(history, series, means))
        .collect();
    trends.extend(trends_across_callers(history, &trends));

    // Report a new series of successes only if another series with the same activity and object has
    // fallen, because the new one may have replaced it. That happens, for example, when redirects
    // get a new target.
    let fallen_series: Vec<Series> = trends
        .iter()
        .filter(|trend| trend.is_fall())
        .map(|trend| trend.series.clone())
        .collect();
    trends.retain(|trend| {
        trend.change != ChangeKind::Began
            || trend.series.result_category() != ResultCategory::Succeeded
            || fallen_series
                .iter()
                .any(|series| series.has_same_activity_and_object(&trend.series))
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

fn series_trend(history: &MergedHistory, series: &Series, means: &SlotMeans) -> Option<Trend> {
    let series_of_same_object = || {
        history
            .series
            .iter()
            .filter(|(other, _)| other.has_same_activity_and_object(series))
    };
    let all_results_means = SlotMeans::sum(
        series_of_same_object()
            .filter(|(other, _)| other.counts_same_calls_as(series))
            .map(|(_, means)| means),
    );
    let callers: BTreeSet<&str> = series_of_same_object()
        .map(|(other, _)| other.token.as_str())
        .collect();
    let is_one_of_many_tokens = callers.len() > MONITORED_TOKENS_MAX && !series.token.contains(':');
    let category = series.result_category();

    let detector_for = |in_use_s| ShiftDetector {
        history,
        means,
        measure: series.measure,
        in_use_s,
    };
    // Limit how far back the baseline for a rise may reach. For requests, it starts at the first
    // request with any result. For a backlog, it may cover the whole history, because the zeros
    // before the first item are real measurements.
    let baseline_limit_s = if category == ResultCategory::Backlog {
        history.covered_s()
    } else {
        shift::time_in_use_s(history, &all_results_means)
    };
    let series_in_use_s = shift::time_in_use_s(history, means);
    let find_rise = || detector_for(baseline_limit_s).find_shift(Direction::Up);
    let find_fall = || detector_for(series_in_use_s).find_shift(Direction::Down);

    let shift = match category {
        ResultCategory::Failed | ResultCategory::NotFound | ResultCategory::Load => find_rise(),
        ResultCategory::Succeeded if is_one_of_many_tokens => {
            find_rise().filter(|shift| shift.mean_before > 0.0)
        }
        ResultCategory::Succeeded => find_fall()
            .filter(|shift| !has_traffic_moved(history, series, shift))
            .or_else(find_rise),
        ResultCategory::Backlog => {
            let current_rise = find_rise().map(|shift| Shift {
                mean_after: mean(history.points_of_tier(means, 0, 1).first()),
                ..shift
            });
            current_rise.filter(|shift| shift.mean_after > 2.0 * shift.mean_before)
        }
        ResultCategory::Present => find_fall(),
        ResultCategory::Ignored => None,
    };

    match shift {
        Some(shift) => Some(Trend::from_shift(series, &shift, series_in_use_s)),
        None => find_high_failure_share(history, series, means, &all_results_means),
    }
}

/// Whether a fall is harmless because the same clients now use a new token or their own cache.
fn has_traffic_moved(history: &MergedHistory, series: &Series, fall: &Shift) -> bool {
    // Each job is delivered to only one worker. If this worker still takes some jobs, a second
    // worker competes with it rather than replacing it.
    if series.activity == JOB_TAKES && fall.mean_after > 0.0 {
        return false;
    }

    let may_replace = |other: &Series| {
        other.has_same_activity_and_object(series)
            && other.detail == series.detail
            && (other.result == series.result || other.result == SeriesResult::NotModified)
    };
    history
        .series
        .iter()
        .filter(|(other, _)| may_replace(other))
        .any(|(_, means)| {
            let points = history.points_of_all_tiers(means);
            let mean_after = mean(points.iter().filter(|point| point.age_s < fall.age_s));
            let mean_before = mean(points.iter().filter(|point| {
                (fall.age_s..fall.age_s + fall.uncertainty_s + fall.baseline_s)
                    .contains(&point.age_s)
            }));
            mean_after > 2.0 * mean_before
                && mean_after - mean_before > 0.6 * (fall.mean_before - fall.mean_after)
        })
}

/// Finds trends that are visible only in the sum over all callers, for example when many callers
/// stop or a new caller sends most of the requests.
fn trends_across_callers(history: &MergedHistory, reported_trends: &[Trend]) -> Vec<Trend> {
    let without_caller = |series: &Series| Series {
        token: String::new(),
        ..series.clone()
    };
    let mut means_by_series: BTreeMap<Series, Vec<&SlotMeans>> = BTreeMap::new();
    for (series, means) in history
        .series
        .iter()
        .filter(|(series, _)| series.result_category() == ResultCategory::Succeeded)
    {
        means_by_series
            .entry(without_caller(series))
            .or_default()
            .push(means);
    }
    means_by_series.retain(|series, caller_means| {
        caller_means.len() > 1
            && !reported_trends
                .iter()
                .any(|trend| without_caller(&trend.series) == *series)
    });

    let trend_of_sum = |(series, caller_means): (Series, Vec<&SlotMeans>)| {
        let means = &SlotMeans::sum(caller_means);
        let detector = ShiftDetector {
            history,
            means,
            measure: series.measure,
            in_use_s: shift::time_in_use_s(history, means),
        };
        let shift = detector
            .find_shift(Direction::Down)
            .filter(|shift| !has_traffic_moved(history, &series, shift))
            .or_else(|| detector.find_shift(Direction::Up))?;

        let mut trend = Trend::from_shift(&series, &shift, detector.in_use_s);
        let caller_series = history
            .series
            .iter()
            .filter(|(other, _)| without_caller(other) == series && !other.token.is_empty());
        let sends_majority = |means: &SlotMeans| {
            mean(history.points_of_tier(means, 0, 1).iter().take(9)) > shift.mean_after / 2.0
        };
        if let Some((top_caller, _)) = caller_series
            .into_iter()
            .find(|(_, means)| shift.direction == Direction::Up && sends_majority(means))
        {
            trend.text += &format!(" Most come from {}.", CallerLabel(&top_caller.token));
            trend
                .resources
                .push(CallerLabel(&top_caller.token).resource());
        }
        Some(trend)
    };
    means_by_series
        .into_iter()
        .filter_map(trend_of_sum)
        .collect()
}

/// Finds a high share of requests that get the same failure or miss. The rate need not have
/// changed, so this also finds clients that have failed since their first request.
fn find_high_failure_share(
    history: &MergedHistory,
    series: &Series,
    means: &SlotMeans,
    all_results_means: &SlotMeans,
) -> Option<Trend> {
    let (share_min, count_min) = match series.result_category() {
        // Some clients try a create-if-absent write before each update. For an existing key, that
        // write fails and the update succeeds. So half of their writes normally fail.
        ResultCategory::Failed if series.result == SeriesResult::ConditionFailed => {
            (0.6, HIGH_SHARE_FAILURES_MIN)
        }
        ResultCategory::Failed => (0.45, HIGH_SHARE_FAILURES_MIN),
        // Report only misses that began in the last day. Older misses count as normal polling for
        // an item that seldom exists.
        ResultCategory::NotFound if shift::time_in_use_s(history, means) < DAY_S => {
            (0.95, HIGH_SHARE_MISSES_MIN)
        }
        ResultCategory::NotFound
        | ResultCategory::Backlog
        | ResultCategory::Present
        | ResultCategory::Succeeded
        | ResultCategory::Load
        | ResultCategory::Ignored => {
            return None;
        }
    };

    // Returns the latest consecutive points in which this series makes up at least `share_min` of
    // the requests. Each pair holds this series' point and the total over all results.
    let run_at_resolution = |(tier, slots_per_point)| -> Vec<(Point, Point)> {
        let point_pairs = history
            .points_of_tier(means, tier, slots_per_point)
            .into_iter()
            .zip(history.points_of_tier(all_results_means, tier, slots_per_point));
        point_pairs
            .take_while(|(point, total_point)| {
                point.value > 0.0 && point.value >= share_min * total_point.value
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
        || (!runs[1].is_empty() && total_count(runs[1].get(..1)?) < HIGH_SHARE_FAILURES_MIN);
    let lasting_runs = runs
        .iter()
        .filter(|run| is_ongoing && run.len() >= 3 && total_count(run) >= count_min);
    let run =
        lasting_runs.max_by_key(|run| run.last().map(|(oldest_point, _)| oldest_point.age_s))?;
    let (oldest_point, _) = run.last()?;

    let mean_per_step = mean(run.iter().map(|(point, _)| point));
    let percent = 100.0 * mean_per_step / mean(run.iter().map(|(_, total_point)| total_point));
    let (rate, unit) = format_with_unit(series.measure, mean_per_step, mean_per_step);

    // Each of these results is the only result of its activity, so its share would always be 100 %.
    let share_text = if matches!(
        series.result,
        SeriesResult::Evicted | SeriesResult::NoSuchPath | SeriesResult::NoSuchMethod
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
        change: ChangeKind::Floods,
        text,
        // A coarse slot may begin before the history does.
        age_s: oldest_point.start_age_s().min(history.covered_s()),
        uncertainty_s: oldest_point.span_s,
    })
}

impl Trend {
    fn from_shift(series: &Series, shift: &Shift, in_use_s: u64) -> Self {
        let larger_value = shift.mean_before.max(shift.mean_after);
        let (before_text, unit) = format_with_unit(series.measure, shift.mean_before, larger_value);
        let (after_text, _) = format_with_unit(series.measure, shift.mean_after, larger_value);
        let is_count = series.measure == Measure::Count;
        let description = series.describe();

        let (change, text) = match shift.direction {
            Direction::Down if shift.mean_after == 0.0 && is_count => (
                ChangeKind::Stopped,
                format!("{description} have stopped. There were {before_text}{unit}."),
            ),
            Direction::Down => (
                ChangeKind::Fell,
                format!("{description} fell from {before_text} to {after_text}{unit}."),
            ),
            Direction::Up if in_use_s <= shift.age_s + shift.uncertainty_s && is_count => (
                ChangeKind::Began,
                format!(
                    "{} now {}: {after_text}{unit}.",
                    series.subject(),
                    series.result_phrase()
                ),
            ),
            Direction::Up => (
                ChangeKind::Rose,
                format!("{description} rose from {before_text} to {after_text}{unit}."),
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

    pub fn is_fall(&self) -> bool {
        matches!(self.change, ChangeKind::Fell | ChangeKind::Stopped)
    }
}

/// Formats a mean per step as a number and a unit. The unit depends on `larger_value`, the larger
/// of two compared values, so that both values get the same unit.
fn format_with_unit(
    measure: Measure,
    mean_per_step: f64,
    larger_value: f64,
) -> (String, &'static str) {
    let (factor, unit) = match measure {
        Measure::Count if measure.in_display_unit(larger_value) >= 5.0 => (1.0, " a minute"),
        Measure::Count if measure.in_display_unit(larger_value) * 60.0 >= 5.0 => (60.0, " an hour"),
        Measure::Count => (1440.0, " a day"),
        Measure::Level | Measure::ClusterLevel => (1.0, ""),
    };
    (
        format!("{:.0}", measure.in_display_unit(mean_per_step) * factor),
        unit,
    )
}
