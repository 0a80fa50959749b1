//! Finds calls that fail or have slowed down. Unlike a change of rate, a failure needs no baseline,
//! so it shows within half a minute.

use super::shift::DAY_S;
use super::traffic::{Period, Traffic, duration_text};
use super::trends::Trend;
use super::{
    APP_CALLS, EXPORT, JOB_PUTS, JOB_TRIES, Meaning, Measure, NO_ADDRESS, OBJECT_CALLS, OK, READS,
    SERVER, Series, WRITES,
};

pub const FAILS: &str = "fails";
pub const SLOWED: &str = "slowed";

/// The minimum share of failed calls for a fault. A lower share is reported only as a trend, if its
/// rate changes.
const FAILED_SHARE_MIN: f64 = 0.05;
/// The minimum share for job attempts. It is higher because jobs are retried, so a steady share of
/// failed attempts is normal.
const FAILED_ATTEMPTS_SHARE_MIN: f64 = 0.25;
/// The minimum number of failures for a fault. Fewer suffice if most calls fail in several sampling
/// steps, as with a task that seldom runs.
const FAILURES_MIN: f64 = 5.0;
/// A fault has ended after a run of successes in which this many failures would have been expected.
const EXPECTED_FAILURES: f64 = 4.0;
/// A fault has ended if there were no calls for this long, and also for three times their usual
/// interval.
const PAUSE_S_MAX: u64 = 60;
/// A fault of requests is over after this pause, however rare the requests are.
const REQUEST_PAUSE_S_MAX: u64 = 300;
/// The uncertainty of a fault's start time if there is no earlier success. A change made more than
/// this long before the first failure is then not taken as the cause.
const UNKNOWN_ONSET_S: u64 = 60;

const SLOWDOWN_FACTOR_MIN: f64 = 4.0;
/// The minimum rise of the mean duration. Load on the machine can cause a smaller rise.
const SLOWDOWN_MS_MIN: f64 = 300.0;
/// The minimum length of a slowdown, chosen to exceed a leader election or a compaction.
const SLOWDOWN_S_MIN: u64 = 50;
/// The minimum number of slow sampling steps for a slowdown to be certain. The baseline uses at
/// most ten times as many steps.
const SLOW_STEPS_MIN: usize = 3;
/// A call that has always taken this long may explain why its callers time out.
const ALWAYS_SLOW_MS: f64 = 1000.0;

#[derive(Debug, Default)]
pub struct Faults {
    /// Faults that are always reported.
    pub certain: Vec<Trend>,
    /// Results that may be routine, such as a missing key. They are reported only if they explain
    /// something else.
    pub possible: Vec<Trend>,
}

/// An ongoing sequence of periods with failures or slow calls.
struct FaultRun {
    total: Period,
    /// The number of periods in which the fault showed.
    steps: usize,
    /// How long ago the first of these periods began, in seconds.
    age_s: u64,
    /// How long before the first period the component was last seen to work.
    uncertainty_s: u64,
}

pub fn find(traffic: &Traffic) -> Faults {
    let counters = Vec::from_iter(
        traffic
            .series()
            .filter(|series| series.measure == Measure::Count),
    );
    let mut faults = Faults::default();
    for siblings in counters.chunk_by(|left, right| left.is_sibling_of(right)) {
        let Some(first_sibling) = siblings.first() else {
            continue;
        };
        faults
            .certain
            .extend(find_failure(traffic, siblings, &Series::is_failure));

        if first_sibling.is_nested() || first_sibling.kind == SERVER {
            let is_routine_failure = |series: &Series| {
                !series.is_failure()
                    && matches!(series.meaning(), Meaning::Failed | Meaning::Missed)
            };
            faults
                .possible
                .extend(find_failure(traffic, siblings, &is_routine_failure));
        }

        // The duration of other requests depends on their size or includes a wait, so it is not
        // checked.
        let is_timed = [EXPORT, SERVER].contains(&first_sibling.kind.as_str())
            || first_sibling.is_nested()
            || [APP_CALLS, OBJECT_CALLS, READS, WRITES, JOB_PUTS]
                .contains(&first_sibling.activity.as_str());
        if !is_timed {
            continue;
        }
        match find_slowdown(traffic, first_sibling) {
            Some((trend, true)) => faults.certain.push(trend),
            Some((trend, false)) => faults.possible.push(trend),
            None => {}
        }
    }
    faults
}

/// Finds an ongoing fault among `siblings`, which count the same calls by result. `is_bad` selects
/// the results that count as failures.
fn find_failure(
    traffic: &Traffic,
    siblings: &[&Series],
    is_bad: &dyn Fn(&Series) -> bool,
) -> Option<Trend> {
    let failing_series = siblings.iter().find(|series| is_bad(series))?;
    let mut periods =
        traffic.periods_with_failures(&|other| other.is_sibling_of(failing_series), is_bad);
    periods.retain(|period| period.calls > 0.0);

    // Requests with a wrong path or name never succeed. Consider only the latest burst, or
    // occasional typos would add up to one long fault.
    if failing_series.is_request() && siblings.iter().all(|series| is_bad(series)) {
        let burst = periods
            .chunk_by(|newer, older| older.age_s <= newer.began_s() + REQUEST_PAUSE_S_MAX)
            .next()?;
        periods.truncate(burst.len());
    }

    let run = failing_run(&periods)?;
    if failing_series.is_request() && run.total.age_s > REQUEST_PAUSE_S_MAX {
        return None;
    }
    if failing_series.activity == JOB_TRIES && run.total.failed_share() < FAILED_ATTEMPTS_SHARE_MIN
    {
        return None;
    }

    let Period {
        calls, failures, ..
    } = run.total;
    let is_frequent = failures >= FAILURES_MIN && run.steps >= 2;
    let is_constant =
        !failing_series.is_request() && run.steps >= 3 && run.total.failed_share() > 0.7;
    if !is_frequent && !is_constant {
        return None;
    }

    // Report the result that is most frequent now, which may differ from the result with which the
    // run began.
    let latest_s = periods
        .iter()
        .filter(|period| period.failures > 0.0)
        .take(2)
        .last()?
        .began_s();
    let count = |series: &Series, span_s| traffic.total(&|other| other == series, span_s).calls;
    let bad_series = siblings.iter().filter(|series| is_bad(series));
    let series = bad_series
        .max_by(|left, right| count(left, latest_s).total_cmp(&count(right, latest_s)))?;

    let predicate = match series.result.as_str() {
        "server_unavailable" if series.detail == NO_ADDRESS => {
            "are not sent, because it has no allowed address".to_owned()
        }
        "server_unavailable" => "cannot reach it".to_owned(),
        "server_unfinished" => "get no complete response".to_owned(),
        _ => series.predicate(),
    };
    let other_failures_note = if count(series, run.age_s) + 0.5 < failures {
        ", or fail in another way"
    } else {
        ""
    };
    let percent = run.total.failed_percent();
    let text = format!(
        "{} {predicate}{other_failures_note}: {failures:.0} of {calls:.0} ({percent}).",
        series.subject()
    );
    Some(run.to_trend(series, FAILS, text))
}

/// Whether the failures that `series` counts have stopped.
pub(super) fn has_ended(traffic: &Traffic, series: &Series) -> bool {
    let mut periods = traffic
        .periods_with_failures(&|other| other.is_sibling_of(series), &|other| {
            other == series
        });
    periods.retain(|period| period.calls > 0.0);
    let Some(last_failure_index) = periods.iter().position(|period| period.failures > 0.0) else {
        return true;
    };

    let (since_last_failure, earlier) = periods.split_at(last_failure_index);
    let latest: Period = earlier.iter().take(6).sum();
    let expected_failures = since_last_failure.iter().sum::<Period>().calls * latest.failed_share();

    let span_s = earlier
        .iter()
        .take(6)
        .next_back()
        .map_or(0, Period::began_s)
        - latest.age_s;
    let failing_steps = earlier
        .iter()
        .take(6)
        .filter(|period| period.failures > 0.0)
        .count() as u64;

    let has_paused =
        since_last_failure.is_empty() && latest.age_s > PAUSE_S_MAX.max(3 * span_s / failing_steps);
    expected_failures >= EXPECTED_FAILURES || has_paused
}

/// Finds the ongoing run of failures. `periods` holds only periods with calls, newest first.
fn failing_run(periods: &[Period]) -> Option<FaultRun> {
    let failing = || {
        periods
            .iter()
            .enumerate()
            .filter(|(_, period)| period.failures > 0.0)
    };
    let (last_failure_index, _) = failing().next()?;
    let (third_last_failure_index, _) = failing().take(3).last()?;

    // Estimate the failure share from the latest failures only. If an older burst or the successes
    // since the last failure diluted the share, a fault that has ended would seem to continue at a
    // lower rate.
    let last_three_failures: Period = periods
        .get(last_failure_index..=third_last_failure_index.min(last_failure_index + 30))?
        .iter()
        .sum();
    let last_two_periods: Period = periods.iter().skip(last_failure_index).take(2).sum();
    let share = if last_two_periods.failures >= FAILURES_MIN {
        last_two_periods.failed_share()
    } else {
        last_three_failures.failed_share()
    };

    // Walk back in time, and add up the failures in excess of a quarter of that share. The run
    // starts where this surplus peaks.
    let mut surplus = 0.0;
    let mut peak = (0.0, None);
    let mut last_good_s = periods.last()?.began_s() + UNKNOWN_ONSET_S;
    for (index, period) in periods.iter().enumerate() {
        surplus += period.failures - period.calls * share / 4.0;
        if surplus > peak.0 {
            peak = (surplus, Some(index));
        } else if peak.0 - surplus >= EXPECTED_FAILURES / 4.0 {
            last_good_s = period.began_s();
            break;
        }
    }

    let run = periods.get(..=peak.1?)?;
    let age_s = run.last()?.began_s();
    // If nearly every call fails now, the period before the run shows when the component still
    // worked.
    if share > 0.95
        && let Some(before) = periods.get(run.len())
    {
        last_good_s = before.began_s();
    }

    // In a complete outage, the successes in the run's first period came before the fault, so leave
    // them out.
    let mut total: Period = run.iter().sum();
    if run.len() > 3
        && run
            .iter()
            .rev()
            .skip(1)
            .all(|period| period.failures >= period.calls)
    {
        total.calls = total.failures;
    }

    let fault_run = FaultRun {
        total,
        steps: run.iter().filter(|period| period.failures > 0.0).count(),
        age_s,
        uncertainty_s: last_good_s.saturating_sub(age_s),
    };
    (share.min(fault_run.total.failed_share()) >= FAILED_SHARE_MIN && fault_run.is_ongoing())
        .then_some(fault_run)
}

/// Finds a rise of the mean duration. The flag is true if the slowdown is certain, and false if it
/// may be routine.
fn find_slowdown(traffic: &Traffic, series: &Series) -> Option<(Trend, bool)> {
    let mut periods = traffic.periods(&|other| other.is_sibling_of(series));
    periods.retain(|period| period.mean_ms().is_some());

    let latest_ms = periods
        .iter()
        .take(SLOW_STEPS_MIN)
        .sum::<Period>()
        .mean_ms()?;
    let steps = periods
        .iter()
        .take_while(|period| period.mean_ms() >= Some(latest_ms / 3.0))
        .count();
    let (slow, earlier) = periods.split_at(steps);
    let age_s = slow.last()?.began_s();

    // Leave the step just before the run out of the baseline. Calls are counted when they end, so
    // the first slow calls may have begun in that step.
    let earlier = earlier
        .get(1..)
        .filter(|rest| !rest.is_empty())
        .unwrap_or(earlier);
    let last_good_s = earlier
        .first()
        .map_or(age_s + UNKNOWN_ONSET_S, Period::began_s);
    let run = FaultRun {
        total: slow.iter().sum(),
        steps,
        age_s,
        uncertainty_s: last_good_s.saturating_sub(age_s),
    };
    if steps < 2 || !run.is_ongoing() {
        return None;
    }

    let now_ms = run.total.mean_ms()?;
    let series = Series {
        result: OK.to_owned(),
        detail: String::new(),
        ..series.clone()
    };
    let text = format!(
        "{} are slow: they take {} on average",
        series.subject(),
        duration_text(now_ms)
    );

    // Leave periods with failures out of the baseline. Failed calls return quickly, so every
    // recovery would look like a slowdown.
    let baseline = earlier
        .iter()
        .filter(|period| period.failed_share() < FAILED_SHARE_MIN)
        .take(10 * SLOW_STEPS_MIN);
    let Some(before_ms) = baseline.sum::<Period>().mean_ms() else {
        return (now_ms >= ALWAYS_SLOW_MS)
            .then(|| (run.to_trend(&series, SLOWED, format!("{text}.")), false));
    };

    let is_slow =
        |ms: f64| ms >= SLOWDOWN_FACTOR_MIN * before_ms && ms - before_ms >= SLOWDOWN_MS_MIN;
    if !is_slow(now_ms) || !is_slow(latest_ms) {
        return None;
    }

    // A slowdown that has lasted a day counts as normal. So does one that also occurred at this
    // time yesterday.
    let yesterday = DAY_S - 3600..DAY_S + 3600;
    let is_daily = earlier
        .iter()
        .any(|period| yesterday.contains(&period.age_s) && period.mean_ms() >= Some(now_ms / 2.0));
    let is_certain = steps >= SLOW_STEPS_MIN
        && (SLOWDOWN_S_MIN..DAY_S).contains(&(age_s - run.total.age_s))
        && !is_daily;
    let text = format!("{text}, and took {} before.", duration_text(before_ms));
    Some((run.to_trend(&series, SLOWED, text), is_certain))
}

impl FaultRun {
    fn is_ongoing(&self) -> bool {
        let interval_s = (self.age_s - self.total.age_s) / self.steps.max(1) as u64;
        self.total.age_s <= PAUSE_S_MAX.max(3 * interval_s)
    }

    fn to_trend(&self, series: &Series, change: &'static str, text: String) -> Trend {
        Trend {
            series: series.clone(),
            change,
            text,
            resources: series.resources(),
            age_s: self.age_s,
            uncertainty_s: self.uncertainty_s,
        }
    }
}
