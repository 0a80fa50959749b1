//! Chooses the lasting changes that matter to support staff, and describes each in a sentence.
//! Improvements, such as fewer failures, are left out.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Means, Merged, Point, STEP_S, mean};
use super::shift::{self, DAY_S, Direction, Shift, ShiftDetector};
use super::{JOB_TAKES, Meaning, Measure, Series};
use ringfort_base::sort;
use ringfort_proto::resource::{CallerName, Resource};

/// If more tokens than this use one resource, a fall for a single token is not reported. Each token
/// then probably belongs to one device, which may just be switched off.
const MONITORED_TOKENS_MAX: usize = 3;

/// The minimum number of failures in a flood. A flood means that a large share of the requests gets
/// the same bad result.
const FLOOD_FAILURES_MIN: f64 = 20.0;
/// The minimum number of misses in a flood. The threshold is higher, because misses are often
/// normal.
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
pub fn find(merged: &Merged) -> Vec<Trend> {
    let mut trends: Vec<Trend> = merged
        .series
        .iter()
        .filter_map(|(series, means)| series_trend(merged, series, means))
        .collect();
    trends.extend(trends_across_callers(merged, &trends));

    // Report a new kind of successful result only if another kind has fallen, as when redirects get
    // a new target.
    let fallen_series: Vec<Series> = trends
        .iter()
        .filter(|trend| trend.is_fall())
        .map(|trend| trend.series.clone())
        .collect();
    trends.retain(|trend| {
        trend.change != "began"
            || trend.series.meaning() != Meaning::Served
            || fallen_series
                .iter()
                .any(|series| series.has_same_object(&trend.series))
    });

    sort::by_key(&mut trends, |trend| {
        (
            trend.series.meaning(),
            !trend.is_fall(),
            std::cmp::Reverse(trend.age_s),
        )
    });
    trends
}

fn series_trend(merged: &Merged, series: &Series, means: &Means) -> Option<Trend> {
    let same_object = || {
        merged
            .series
            .iter()
            .filter(|(other, _)| other.has_same_object(series))
    };
    let all_results = Means::sum(
        same_object()
            .filter(|(other, _)| other.is_sibling_of(series))
            .map(|(_, means)| means),
    );
    let tokens: BTreeSet<&str> = same_object()
        .map(|(other, _)| other.token.as_str())
        .collect();
    let is_one_of_many_tokens = tokens.len() > MONITORED_TOKENS_MAX && !series.token.contains(':');
    let meaning = series.meaning();

    let detector = |active_s| ShiftDetector {
        merged,
        means,
        measure: series.measure,
        active_s,
    };
    // For a backlog, the zeros before its first entry are a valid baseline. For a request result,
    // the baseline begins only with the first request.
    let in_use_s = if meaning == Meaning::Backlog {
        merged.covered_s()
    } else {
        shift::active_s(merged, &all_results)
    };
    let series_active_s = shift::active_s(merged, means);
    let rise = || detector(in_use_s).shift(Direction::Up);
    let fall = || detector(series_active_s).shift(Direction::Down);

    let shift = match meaning {
        Meaning::Failed | Meaning::Missed | Meaning::Load => rise(),
        Meaning::Served if is_one_of_many_tokens => rise().filter(|shift| shift.before > 0.0),
        Meaning::Served => fall()
            .filter(|shift| !is_replaced(merged, series, shift))
            .or_else(rise),
        Meaning::Backlog => {
            let current = rise().map(|shift| Shift {
                now: mean(merged.points(means, 0, 1).first()),
                ..shift
            });
            current.filter(|shift| shift.now > 2.0 * shift.before)
        }
        Meaning::Present => fall(),
        Meaning::Ignored => None,
    };

    match shift {
        Some(shift) => Some(Trend::from_shift(series, &shift, series_active_s)),
        None => find_flood(merged, series, means, &all_results),
    }
}

/// Whether a fall is harmless because the same clients now use a new token or their own cache.
fn is_replaced(merged: &Merged, series: &Series, fall: &Shift) -> bool {
    // Each job goes to only one worker. A second worker that takes a share of the jobs therefore
    // competes with the first, and does not replace it.
    if series.activity == JOB_TAKES && fall.now > 0.0 {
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
            let curve = merged.curve(means);
            let now = mean(curve.iter().filter(|point| point.age_s < fall.age_s));
            let before = mean(curve.iter().filter(|point| {
                (fall.age_s..fall.age_s + fall.uncertainty_s + fall.baseline_s)
                    .contains(&point.age_s)
            }));
            now > 2.0 * before && now - before > 0.6 * (fall.before - fall.now)
        })
}

/// Finds trends that show only in the sum over all callers: many callers stop, or a new caller
/// sends more than all others.
fn trends_across_callers(merged: &Merged, reported_trends: &[Trend]) -> Vec<Trend> {
    let without_caller = |series: &Series| Series {
        token: String::new(),
        ..series.clone()
    };
    let mut sums: BTreeMap<Series, Vec<&Means>> = BTreeMap::new();
    for (series, means) in merged
        .series
        .iter()
        .filter(|(series, _)| series.meaning() == Meaning::Served)
    {
        sums.entry(without_caller(series)).or_default().push(means);
    }
    sums.retain(|series, caller_means| {
        caller_means.len() > 1
            && !reported_trends
                .iter()
                .any(|trend| without_caller(&trend.series) == *series)
    });

    let trend = |(series, caller_means): (Series, Vec<&Means>)| {
        let means = &Means::sum(caller_means);
        let detector = ShiftDetector {
            merged,
            means,
            measure: series.measure,
            active_s: shift::active_s(merged, means),
        };
        let shift = detector
            .shift(Direction::Down)
            .filter(|shift| !is_replaced(merged, &series, shift))
            .or_else(|| detector.shift(Direction::Up))?;

        let mut trend = Trend::from_shift(&series, &shift, detector.active_s);
        let callers = merged
            .series
            .iter()
            .filter(|(other, _)| without_caller(other) == series && !other.token.is_empty());
        let sends_majority =
            |means: &Means| mean(merged.points(means, 0, 1).iter().take(9)) > shift.now / 2.0;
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
    sums.into_iter().filter_map(trend).collect()
}

/// Finds a flood: a failure or a miss that a large share of the requests gets. No change of rate is
/// required, so this also finds clients that have failed since their first request.
fn find_flood(
    merged: &Merged,
    series: &Series,
    means: &Means,
    all_results: &Means,
) -> Option<Trend> {
    let (share_min, count_min) = match series.meaning() {
        // A client that tries to create a key before each update normally fails half of its writes.
        Meaning::Failed if series.result == "condition_failed" => (0.6, FLOOD_FAILURES_MIN),
        Meaning::Failed => (0.45, FLOOD_FAILURES_MIN),
        // Misses that began more than a day ago count as normal polling for an item that seldom
        // exists.
        Meaning::Missed if shift::active_s(merged, means) < DAY_S => (0.95, FLOOD_MISSES_MIN),
        Meaning::Missed
        | Meaning::Backlog
        | Meaning::Present
        | Meaning::Served
        | Meaning::Load
        | Meaning::Ignored => {
            return None;
        }
    };

    let run = |(tier, slots_per_point)| -> Vec<(Point, Point)> {
        let pairs = merged
            .points(means, tier, slots_per_point)
            .into_iter()
            .zip(merged.points(all_results, tier, slots_per_point));
        pairs
            .take_while(|(point, all_results)| {
                point.value > 0.0 && point.value >= share_min * all_results.value
            })
            .collect()
    };
    let count = |run: &[(Point, Point)]| {
        run.iter()
            .map(|(point, _)| point.value * (point.span_s / STEP_S) as f64)
            .sum::<f64>()
    };

    // Each pair is a tier and its slots per point: 30 s, 2 min, 5 min and 1 h.
    let runs = [(0, 3), (0, 12), (1, 1), (2, 1)].map(run);
    let is_ongoing = !runs[0].is_empty()
        || (!runs[1].is_empty() && count(runs[1].get(..1)?) < FLOOD_FAILURES_MIN);
    let lasting = runs
        .iter()
        .filter(|run| is_ongoing && run.len() >= 3 && count(run) >= count_min);
    let run = lasting.max_by_key(|run| run.last().map(|(oldest, _)| oldest.age_s))?;
    let (oldest, _) = run.last()?;

    let now = mean(run.iter().map(|(point, _)| point));
    let percent = 100.0 * now / mean(run.iter().map(|(_, all_results)| all_results));
    let (rate, unit) = format_with_unit(series.measure, now, now);

    // These activities have no other results, so their share would always be 100 %.
    let share = if matches!(
        series.result.as_str(),
        "no_room" | "no_such_path" | "no_such_method"
    ) {
        String::new()
    } else {
        format!(", {percent:.0} % of all")
    };
    let text = format!(
        "{} {}: {rate}{unit}{share}.",
        series.subject(),
        series.predicate()
    );
    Some(Trend {
        series: series.clone(),
        resources: series.resources(),
        change: "floods",
        text,
        // A coarse slot may begin before the history does.
        age_s: oldest.began_s().min(merged.covered_s()),
        uncertainty_s: oldest.span_s,
    })
}

impl Trend {
    fn from_shift(series: &Series, shift: &Shift, active_s: u64) -> Self {
        let larger = shift.before.max(shift.now);
        let (before, unit) = format_with_unit(series.measure, shift.before, larger);
        let (now, _) = format_with_unit(series.measure, shift.now, larger);
        let is_count = series.measure == Measure::Count;
        let description = series.describe();

        let (change, text) = match shift.direction {
            Direction::Down if shift.now == 0.0 && is_count => (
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
                    series.predicate()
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

/// Formats a mean per step as a number and its unit. The unit is chosen to suit `larger`, so that
/// two compared values get the same unit.
fn format_with_unit(measure: Measure, per_step: f64, larger: f64) -> (String, &'static str) {
    let (factor, unit) = match measure {
        Measure::Count if measure.in_display_unit(larger) >= 5.0 => (1.0, " a minute"),
        Measure::Count if measure.in_display_unit(larger) * 60.0 >= 5.0 => (60.0, " an hour"),
        Measure::Count => (1440.0, " a day"),
        Measure::Level | Measure::ClusterLevel => (1.0, ""),
    };
    (
        format!("{:.0}", measure.in_display_unit(per_step) * factor),
        unit,
    )
}
